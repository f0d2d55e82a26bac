-- Functions that HAProxy's own rules lack, or have only with regular expressions. HAProxy compiles
-- those to machine code, which the systemd unit forbids.

-- Returns the rest of `path` after `base`, or nil if `path` is neither `base` nor below it.
local function below(path, base)
  local rest = path:sub(#base + 1)
  if path:sub(1, #base) == base and (rest == "" or rest:find("^[/?#]")) then return rest end
end

-- Rewrites the paths in a response's Location and Set-Cookie headers from the backend's prefix
-- (`backend_path`) to the client's prefix (`txn.prefix`).
core.register_action("paths", { "http-res" }, function(txn, backend_path)
  if backend_path == "/" then backend_path = "" end
  local headers, prefix = txn.http:res_get_headers(), txn:get_var("txn.prefix") or ""
  local function public_path(path)
    -- An application that reads X-Forwarded-Prefix has already added the prefix.
    if backend_path == "" and below(path, prefix) then return nil end
    local rest = below(path, backend_path)
    local new = rest and prefix .. rest
    -- A browser would read a path that starts with two slashes as another host.
    return new and "/" .. new:gsub("^[/\\]+", "")
  end

  local location = headers["location"] and headers["location"][0]
  if location then
    local path = location:find("^/") and not location:find("^//") and location
    local host, rest = location:match("^[Hh][Tt][Tt][Pp][Ss]?://([^/?#]*)(.*)$")
    if host then
      -- A backend redirects to its own address, or to the requested host with its own port.
      local asked = (txn:get_var("txn.asked_host") or ""):lower()
      local name, port = asked:gsub(":%d+$", ""), ":" .. txn.f:bc_dst_port()
      for _, own in ipairs({ asked, name, name .. port, txn.f:bc_dst() .. port }) do
        if host:lower() == own then path = rest:find("^/") and rest or "/" .. rest end
      end
    end
    local new = path and public_path(path)
    if new then txn.http:res_set_header("location", new) end
  end

  local cookies = headers["set-cookie"]
  if not cookies then return end
  txn.http:res_del_header("set-cookie")
  for i = 0, #cookies do
    local cookie = cookies[i]:gsub("(;%s*[Pp][Aa][Tt][Hh]%s*=%s*)([^;]*)", function(name, path)
      local new = path:find("^/") and public_path(path)
      -- A cookie for `/app` is also sent to `/app/x`, but one for `/app/` is not sent to `/app`.
      return new and name .. (path == "/" and #new > 1 and new:sub(1, -2) or new)
    end)
    txn.http:res_add_header("set-cookie", cookie)
  end
end, 1)

-- Headers in which the authentication service identifies the user. Clients must not supply them.
-- LOGIN_PREFIXES in config/identity.rs must match.
local IDENTITY = { "^remote%-", "^x%-authentik%-", "^x%-auth%-request%-", "^x%-forwarded%-user", "^x%-forwarded%-email", "^x%-forwarded%-groups", "^x%-forwarded%-preferred%-username" }
-- Headers that are not sent to the authentication service, because they concern the client's own
-- connection, body or cache.
local NOT_FORWARDED = { "^host$", "^connection$", "^keep%-alive$", "^proxy%-", "^te$", "^trailer$", "^transfer%-", "^upgrade", "^expect$", "^content%-", "^if%-", "^range$", "^sec%-websocket%-", "^http2%-" }
-- Timeout in ms for the authentication service. HAProxy makes up to four attempts.
local TIMEOUT = 3000

local function is_one_of(name, patterns)
  -- CGI and WSGI applications treat an underscore as a hyphen.
  name = name:lower():gsub("_", "-")
  for _, pattern in ipairs(patterns) do
    if name:find(pattern) then return true end
  end
end

-- Sends the request's headers to the authentication service at `url`. Sets `txn.passed` on a 2xx
-- response, and relays a 3xx or 4xx response to the client. Otherwise a later rule responds with 503.
core.register_action("ask", { "http-req" }, function(txn, url)
  local headers = {}
  for name, values in pairs(txn.http:req_get_headers()) do
    if is_one_of(name, IDENTITY) then
      txn.http:req_del_header(name)
    elseif not is_one_of(name, NOT_FORWARDED) then
      headers[name] = {}
      for i = 0, #values do headers[name][i + 1] = values[i] end
    end
  end
  local asked, method = txn.f:pathq(), txn.f:method()
  headers["x-forwarded-uri"], headers["x-forwarded-method"] = { asked }, { method }
  headers["x-original-method"] = { method }
  headers["x-original-url"] = { headers["x-forwarded-proto"][1] .. "://" .. headers["x-forwarded-host"][1] .. asked }

  local response = core.httpclient():get({ url = url, headers = headers, timeout = TIMEOUT })
  local status = response and response.status or 0
  if status >= 200 and status < 300 then
    for name, values in pairs(response.headers) do
      for i = 0, #values do
        if is_one_of(name, IDENTITY) then txn.http:req_add_header(name, values[i]) end
      end
    end
    txn:set_priv(response.headers["set-cookie"])
    txn:set_var("txn.passed", true)
  elseif status >= 300 and status < 500 then
    local reply = txn:reply({ status = status, body = response.body })
    for name, values in pairs(response.headers) do
      if not is_one_of(name, { "^connection$", "^keep%-alive$", "^transfer%-", "^content%-length$" }) then
        for i = 0, #values do reply:add_header(name, values[i]) end
      end
    end
    txn:done(reply)
  end
end, 1)

-- Adds the cookies with which the authentication service has renewed the session.
core.register_action("renewed", { "http-res" }, function(txn)
  local cookies = txn:get_priv()
  for i = 0, cookies and #cookies or -1 do txn.http:res_add_header("set-cookie", cookies[i]) end
end)

-- The data path's hash of a client address, which is given in hexadecimal. It must equal `hash_client` in
-- packet/src/hash.rs.
core.register_converters("client_hash", function(address)
  local sum = (#address // 8) << 32 | 0x6b6d696e
  sum = sum + tonumber(address:sub(1, 16), 16) * 0xbb67ae8584caa73b
  if #address > 16 then sum = sum + tonumber(address:sub(17), 16) * 0x3c6ef372fe94f82b end
  local mixed = (sum ~ sum >> 32) * 0xff51afd7ed558ccd
  return ((mixed ~ mixed >> 32) * 0xc4ceb9fe1a85ec53) >> 32
end)

local function now_ms()
  local now = core.now()
  return now.sec * 1000 + now.usec // 1000
end

-- The value of `txn.rejected_by` for a request whose client has left. `ABANDONED` in failure_log.rs must match.
local ABANDONED = "abandoned"
-- The most requests that wait for their turn in one thread: of one client, and of all clients.
local MAX_WAITING_PER_CLIENT, MAX_WAITING = 256, 4096
-- The waiting requests. The count begins again every second, because an aborted request cannot take itself off it.
local census = {}

-- Waits until the client holds fewer than `most` requests besides its streams, and then withdraws the rejection that
-- the rule has prepared. HAProxy cannot wake an action, so this one polls at random times.
core.register_action("wait_for_turn", { "http-req" }, function(txn, all_table, stream_table, most, timeout_ms)
  local client, started, counted_in = txn:get_var("txn.client_key"), now_ms(), nil
  -- HAProxy converts an IPv4 address to a key of the table, but not its text.
  if not client:find(":") then client = "::ffff:" .. client end
  local has_turn, waited = false, 0
  while not has_turn and waited < tonumber(timeout_ms) do
    local second = core.now().sec
    if census.second ~= second then census = { second = second, all = 0 } end
    if counted_in ~= census then
      if (census[client] or 0) >= MAX_WAITING_PER_CLIENT or census.all >= MAX_WAITING then break end
      counted_in, census[client], census.all = census, (census[client] or 0) + 1, census.all + 1
    end
    -- A cancelled request does not return from the sleep.
    txn:set_var("txn.rejected_by", ABANDONED)
    -- This gives at most about 1000 polls per second for one client, and 8000 for all.
    core.msleep(math.random(math.max(20, 2 * census[client], census.all // 4)))
    local held = (txn.c:table_conn_cur(client, all_table) or 0) - (txn.c:table_conn_cur(client, stream_table) or 0)
    has_turn, waited = held < tonumber(most), now_ms() - started
  end
  if counted_in then counted_in[client], counted_in.all = counted_in[client] - 1, counted_in.all - 1 end
  if not has_turn then
    txn:set_var("txn.rejected_by", "client_requests")
    return
  end
  txn:unset_var("txn.rejected_by")
  -- The wait says nothing about the speed of the backend.
  local timing = txn:get_var("txn.timing")
  if timing then txn:set_var("txn.timing", timing + waited * 1000) end
end, 4)

-- The filter for `drop_abandoned`, which abandoned_requests.rs describes. Only a filter runs while its request is
-- queued, and it does so by delaying the end of the request.
local Queue = { id = "queue", flags = filter.FLT_CFG_FL_HTX }
Queue.__index = Queue
-- The limits in ms of the time between two checks of a request. A long queue is checked less often.
local MIN_QUEUE_PAUSE, MAX_QUEUE_PAUSE = 20, 1000
-- The daemon watches the connections once a request has been queued for this many ms.
local NOTICEABLE_QUEUE_TIME = 200

core.register_filter("queue", Queue, function(instance, args)
  -- All services pass the same arguments.
  Queue.stick_table, Queue.variable = args[1], args[2]
  Queue.half_close_ms, Queue.lifetime_ms = tonumber(args[3]), tonumber(args[4])
  return instance
end)

function Queue:new()
  return setmetatable({}, Queue)
end

function Queue:http_headers(txn, message)
  -- The filter stays out of tunnels, such as WebSockets.
  if message:is_resp() or txn.f:req_hdr("upgrade") then return end
  self.admitted = now_ms()
  filter.register_data_filter(self, message.channel)
end

-- Without this method, HAProxy holds the body back.
function Queue:http_payload() end

-- Returns how many ms after the end of its request the client has closed its connection, or nil.
function Queue:time_until_close(txn, message)
  -- HAProxy itself notices the end of an HTTP/2 connection, and of one that has ended with the request.
  if not message.channel:may_recv() then return now_ms() - self.completed end
  -- Behind the frontend for TLS passthrough, the connection has no address of its own.
  local address = txn.f:fc_src() or txn:get_var("txn.proxy_address") or txn.f:src()
  local port = txn.f:fc_src_port() or txn.f:src_port()
  local closed = address and port and txn.c:table_gpt0(address .. ":" .. port, self.stick_table)
  if not closed or closed == 0 then return nil end
  local time = (closed - txn:get_var("txn.admitted_ms") - (self.completed - self.admitted)) & 0xffffffff
  -- An earlier time belongs to a close before the request had been admitted, or to a former user of the port.
  return time < 0x80000000 and time or nil
end

-- HAProxy can repeat a request only if the filter has released it before it is sent. The filter therefore holds only
-- requests that must wait, and releases them when their turn has come.
function Queue:http_end(txn, message)
  if message:is_resp() then return filter.CONTINUE end
  -- A filter cannot cancel its timer, and HAProxy 3 loops on a timer that expires after the filter has finished.
  filter.wake_time(self.lifetime_ms)
  if txn.f:bc_dst() then return filter.CONTINUE end
  local service = txn.f:be_name()
  if not self.completed and txn.f:queue(service) == 0 and txn.f:be_conn_free(service) ~= 0 then return filter.CONTINUE end
  local now, now_us = now_ms(), core.now().usec
  self.completed = self.completed or now
  -- An early call on an open connection is a repeated one, or means that the request has been given a free slot.
  -- HAProxy would not pass that slot on if the request ended now.
  if self.next_check and now < self.next_check and message.channel:may_recv() then
    if now_us ~= self.checked_us then return filter.CONTINUE end
    filter.wake_time(self.next_check - now)
    return filter.WAIT
  end
  local time = self:time_until_close(txn, message)
  -- An HTTP/2 client must keep sending while it receives, so it does not half-close.
  if time and time < self.half_close_ms and txn.f:fc_http_major() < 2 then return filter.CONTINUE end
  if time then
    txn:set_var("txn.rejected_by", ABANDONED)
    return filter.ERROR
  end
  local pause = NOTICEABLE_QUEUE_TIME
  if now - self.completed >= NOTICEABLE_QUEUE_TIME then
    txn:set_var(self.variable, os.time())
    pause = math.max(MIN_QUEUE_PAUSE, math.min(txn.f:queue(service) // 2, MAX_QUEUE_PAUSE))
  end
  self.next_check, self.checked_us = now + pause, now_us
  filter.wake_time(pause)
  return filter.WAIT
end
