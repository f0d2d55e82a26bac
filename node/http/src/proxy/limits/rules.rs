//! Renders the stick table and the rules that limit clients.
//!
//! Times are the lower 32 bits of the Unix time in ms. No expression adds two negative numbers, which HAProxy 2.6.12
//! takes for an overflow.

use std::fmt::Write as _;

use komainu_proto::http::DEFAULT_QUEUE_TIMEOUT_MS;

use super::window::{WindowLimit, password_limit, request_limits, window_limits};
use crate::proxy::address_lists;
use crate::proxy::model::{Pool, RouteTarget};
use crate::proxy::quote::quote;
use crate::proxy::routes::target_name;
use komainu_state::paths::PathPattern;

/// The most clients in the table of a service, as in the data path's rate limiter. A full table drops the clients
/// that have been idle longest. If all have requests in progress, a further client is served without limits.
const MAX_CLIENTS: u32 = 65_536;
/// The shortest time for which a table keeps an idle client, in ms.
const MIN_EXPIRY_MS: u32 = 10_000;
const LOWER_32_BITS: u32 = u32::MAX;
/// A value in the map of inherited windows has the count above these bits, and the end in them.
pub(super) const INHERITED_COUNT_FACTOR: u64 = 1 << 32;

/// Returns the name of the table, which is part of the service's `backend` section.
pub fn table_name(service: &str) -> String {
    target_name(&RouteTarget::Pool(service.to_owned()))
}

/// Returns the line that declares the table for [`render_connection_rate`].
pub fn connection_rate_table() -> String {
    format!("stick-table type ipv6 size {MAX_CLIENTS} expire {MIN_EXPIRY_MS}ms store gpc0,gpc0_rate(1s)")
}

/// Writes the rules for `client_rate` in a service whose requests the proxy cannot read. `rule_set` is a kind of
/// `tcp-request`, and `table` is the quoted name of a table.
pub fn render_connection_rate(out: &mut String, pool: &Pool, rule_set: &str, table: &str) {
    let Some(rate) = pool.client_policy.rate_limit else { return };
    let unless_exempt: &str = render_exemption(out, pool);
    // Only accepted connections count, so a client that exceeds the limit is still served at the allowed rate.
    let _ = write!(
        out,
        "  {rule_set} track-sc0 src,ipmask(32,64) table {table}{unless_exempt}\n  \
         {rule_set} reject if {{ sc_gpc0_rate(0) ge {rate} }}\n  \
         {rule_set} sc-inc-gpc0(0)\n"
    );
}

/// Writes the ACL for `no_limit_from`, and returns the end of a rule that skips those clients.
fn render_exemption(out: &mut String, pool: &Pool) -> &'static str {
    match address_lists::render_acl(out, "has-no-limit", "src", &pool.client_policy.no_limit_from) {
        true => " if !has-no-limit",
        false => "",
    }
}

/// Writes the table and the rules of a service in mode `http`. `inherited` is the path of the map with the windows
/// that began in other processes, and `path_condition` returns the condition for a path.
pub fn render_request_limits(
    out: &mut String,
    pool: &Pool,
    inherited: &str,
    path_condition: impl Fn(PathPattern<'_>) -> String,
) {
    let http = &pool.proxy_settings;
    let rate: Option<u32> = pool.client_policy.rate_limit;
    let limits = request_limits(&pool.name, http);
    render_table(out, pool);
    if limits.is_empty() && rate.is_none() && http.client_requests.is_none() {
        return;
    }
    // The other rules do nothing for an exempt client, because it has no key and no entry.
    let unless_exempt: &str = render_exemption(out, pool);
    render_client_key(out, pool, unless_exempt);
    render_held_requests(out, pool);
    *out += "  http-request track-sc0 var(txn.client_key)\n";
    if let Some(rate) = rate {
        // HAProxy rounds a rate of 1 up for a further second.
        let seconds: u32 = if rate == 1 { 2 } else { 1 };
        let _ = writeln!(
            out,
            "  http-request set-var(txn.retry_after) int({seconds}) if {{ sc_gpc_rate(0,0) ge {rate} }} {}",
            name_rejection("client_rate")
        );
    }
    if !limits.is_empty() {
        render_clock(out, "");
    }
    for (limit, entry) in &limits {
        // Some applications ignore the case of the method, and they handle HEAD as GET.
        let method = entry.method.map(|name| if name == "GET" { "GET HEAD" } else { name });
        let method: Option<String> = method.map(|names| format!("{{ method -m str -i {names} }}"));
        let conditions: Vec<String> = method.into_iter().chain(entry.path.map(&path_condition)).collect();
        let when: String =
            if conditions.is_empty() { String::new() } else { format!(" if {}", conditions.join(" ")) };
        render_window(out, *limit, inherited, &when);
    }
    render_rejection(out, "too many requests");
    // Only accepted requests count, so one limit does not use up another.
    if rate.is_some() {
        *out += "  http-request sc-inc-gpc(0,0)\n";
    }
    for (limit, _) in &limits {
        let position: usize = limit.position;
        let _ = writeln!(
            out,
            "  http-request sc-inc-gpc({},0) if {{ var(txn.end_{position}) -m found }}",
            limit.counter()
        );
    }
}

/// Writes the rules that reject a client which has sent too many wrong passwords. `when` ends a rule that applies to
/// attempts to log in. Returns the action that counts a wrong password.
pub fn render_lock_out(out: &mut String, pool: &Pool, inherited: &str, when: &str) -> String {
    let limit: WindowLimit = password_limit(&pool.name, &pool.proxy_settings);
    render_client_key(out, pool, when);
    let _ = writeln!(out, "  http-request track-sc0 var(txn.client_key){when}");
    render_clock(out, when);
    render_window(out, limit, inherited, when);
    render_rejection(out, "too many wrong passwords");
    format!("sc-inc-gpc({},0)", limit.counter())
}

fn render_table(out: &mut String, pool: &Pool) {
    let limits: Vec<WindowLimit> = window_limits(&pool.name, &pool.proxy_settings);
    let has_rate: bool = pool.client_policy.rate_limit.is_some();
    let counts_held_requests: bool = pool.proxy_settings.client_requests.is_some();
    if limits.is_empty() && !has_rate && !counts_held_requests {
        return;
    }
    let expiry_ms: u32 = limits.iter().map(|limit| limit.window_ms).fold(MIN_EXPIRY_MS, u32::max);
    let counters: usize = limits.last().map_or(0, |last| last.counter()) + 1;
    let _ =
        write!(out, "  stick-table type ipv6 size {MAX_CLIENTS} expire {expiry_ms}ms store gpc({counters})");
    if let Some(last) = limits.last() {
        let _ = write!(out, ",gpt({})", last.base_tag() + 1);
    }
    *out += if has_rate { ",gpc_rate(1,1s)" } else { "" };
    *out += if counts_held_requests { ",conn_cur\n" } else { "\n" };
}

fn render_client_key(out: &mut String, pool: &Pool, when: &str) {
    let _ = writeln!(out, "  http-request set-var(txn.client_key) src,ipmask(32,64){when}");
    if pool.has_indirect_clients {
        // Some proxies report IPv4 clients as `::ffff:192.0.2.7`, and those are all in one /64.
        *out += "  http-request set-var(txn.client_key) src,field(4,:),ipmask(32) if { var(txn.client_key) -m ip ::/128 }\n";
    }
}

fn render_clock(out: &mut String, when: &str) {
    let _ = writeln!(out, "  http-request set-var(txn.now_ms) date(0,ms),and({LOWER_32_BITS}){when}");
}

/// Returns a condition that always holds, and that stores the name of a limit for the log.
fn name_rejection(code: &str) -> String {
    format!("{{ str({code}),set-var(txn.rejected_by) -m found }}")
}

fn render_rejection(out: &mut String, text: &str) {
    let _ = writeln!(
        out,
        "  http-request deny deny_status 429 content-type text/plain string \"{text}\" \
         hdr Retry-After %[var(txn.retry_after,1)] if {{ var(txn.rejected_by) -m found }}"
    );
}

/// Returns the name of the table that counts WebSockets and event streams.
fn stream_table_name(pool: &Pool) -> String {
    format!("streams:{}", pool.name)
}

/// Writes the section with that table, which must precede the service's `backend` section.
pub fn render_stream_table(out: &mut String, pool: &Pool) {
    if pool.proxy_settings.client_requests.is_some() {
        let _ = writeln!(
            out,
            "backend {}\n  stick-table type ipv6 size {MAX_CLIENTS} expire {MIN_EXPIRY_MS}ms store conn_cur",
            quote(&stream_table_name(pool))
        );
    }
}

/// Writes the rules that make a request wait while its client holds `client_requests` others, apart from streams.
/// They precede the tracking, so a waiting request is not held.
fn render_held_requests(out: &mut String, pool: &Pool) {
    let Some(most) = pool.proxy_settings.client_requests else { return };
    let table: String = table_name(&pool.name);
    let streams: String = stream_table_name(pool);
    let timeout_ms: u32 = pool.proxy_settings.queue_ms.unwrap_or(DEFAULT_QUEUE_TIMEOUT_MS);
    let _ = write!(
        out,
        "  acl asks-for-stream req.hdr(upgrade) -m found\n  \
         acl asks-for-stream req.hdr(accept) -m beg text/event-stream\n  \
         http-request set-var(txn.streams) {}\n  \
         http-request lua.wait_for_turn {} {} {most} {timeout_ms} if {{ {} -m int ge {most} }} !asks-for-stream {}\n",
        quote(&format!("var(txn.client_key),table_conn_cur({streams})")),
        quote(&table),
        quote(&streams),
        quote(&format!("var(txn.client_key),table_conn_cur({table}),sub(txn.streams)")),
        name_rejection("client_requests")
    );
}

/// Writes the rules that give WebSockets and event streams their own `client_requests`, so that they block no page.
/// They follow the login, which needs the same counter for a wrong password.
pub fn render_stream_limit(out: &mut String, pool: &Pool) {
    let Some(most) = pool.proxy_settings.client_requests else { return };
    let table: String = stream_table_name(pool);
    let track = format!("track-sc2 var(txn.client_key) table {}", quote(&table));
    // An exempt client lacks `txn.streams`.
    let is_limited = "{ var(txn.streams) -m found }";
    let open: String = quote(&format!("var(txn.client_key),table_conn_cur({table})"));
    let _ = writeln!(
        out,
        "  http-request set-var(txn.rejected_by) str(client_requests) if asks-for-stream {is_limited} {{ {open} -m int ge {most} }}"
    );
    render_rejection(out, "too many open streams");
    // Some clients do not announce an event stream. Beyond the number, such a stream stays an ordinary request.
    let _ = write!(
        out,
        "  http-request {track} if asks-for-stream {is_limited}\n  \
         http-response {track} if {{ res.hdr(content-type) -m beg text/event-stream }} {is_limited} {{ {open} -m int lt {most} }}\n"
    );
}

/// Writes the rules that begin a window if the client has none, and that mark the request for rejection if the window
/// is full. `when` ends the rule that selects the requests.
fn render_window(out: &mut String, limit: WindowLimit, inherited: &str, when: &str) {
    let WindowLimit { id, position, allowed, window_ms } = limit;
    let (end_tag, base_tag, counter) = (limit.end_tag(), limit.base_tag(), limit.counter());
    let (end, next) = (format!("txn.end_{position}"), format!("txn.next_{position}"));
    // This is 1 ms less than the time until an end, so that a division rounds up.
    let left = format!("and({LOWER_32_BITS}),add({LOWER_32_BITS}),sub(txn.now_ms),and({LOWER_32_BITS})");
    let has_ended = |name: &str| {
        format!("{{ var({name}) -m int 0 }} || {{ var({name}),{left} -m int ge {} }}", limit.max_left_ms())
    };
    let begins = format!("{{ var({next}) -m found }}");
    let seconds = format!("sc_get_gpt({end_tag},0),{left},div(1000),add(1)");
    // The base is read before the counter, because another thread may begin a window meanwhile.
    let is_full = format!(
        "{{ var({end}) -m found }} {{ sc_get_gpt({base_tag},0),set-var(txn.base) -m found }} \
         {{ sc_get_gpc({counter},0),sub(txn.base),and({LOWER_32_BITS}) -m int ge {allowed} }}"
    );
    let _ = write!(
        out,
        "  http-request set-var({end}) sc_get_gpt({end_tag},0){when}\n  \
         http-request set-var({next}) var(txn.client_key),concat(/{id:x}),map_str_int({inherited},0) if {}\n  \
         http-request set-var({next}) var(txn.now_ms),add({window_ms}),and({LOWER_32_BITS}) if {}\n  \
         http-request sc-set-gpt({base_tag},0) sc_get_gpc({counter},0),sub(txn.base) \
         if {{ var({next}),div({INHERITED_COUNT_FACTOR}),set-var(txn.base) -m found }}\n  \
         http-request sc-set-gpt({end_tag},0) var({next}),and({LOWER_32_BITS}) if {begins}\n  \
         http-request set-var(txn.retry_after) {seconds} if {is_full} !{{ {seconds},sub(txn.retry_after) -m int lt 0 }} {}\n",
        has_ended(&end),
        has_ended(&next),
        name_rejection(&format!("{id:x}"))
    );
}
