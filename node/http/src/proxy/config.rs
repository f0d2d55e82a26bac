//! Renders HAProxy's configuration.
//!
//! User text appears in only three forms. Names, cookies, paths and headers are quoted words
//! ([`quote`]). Hosts and paths are lines of map files ([`routes::render_routing_map`]). Sorry
//! pages and certificates are separate files. None of these can end a line of the configuration, so
//! user text never becomes a directive. Custom lines have their own parser ([`custom_lines`]).

mod access;
mod content;
pub mod custom_lines;
mod headers;
mod identity;
pub(super) mod ordinary_requests;
mod path_redirects;
mod paths;
mod request;
mod service_paths;
mod tcp;
pub mod tls;

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::net::SocketAddr;

use komainu_proto::domain::Scheduler;
use komainu_proto::http::{
    DEFAULT_CLIENT_TIMEOUT_MS, DEFAULT_QUEUE_TIMEOUT_MS, DEFAULT_RESPONSE_TIMEOUT_MS, DEFAULT_RETRIES, is_url,
};

use self::tls::{CIPHERS, deny_client_ca_mismatch, ignored_verify_errors, require_matching_sni};
use super::address_lists::{self, MapName, RankedAccess};
use super::model::{ClientPolicy, HaproxyConfigModel, Listener, Pool, RouteTarget, ServiceSuspensionReason};
use super::quote::quote;
use super::redirect::render_redirect;
use super::routes::target_name;
use super::servers::{self, BackendSectionFilePaths, HaproxyServers};
use super::{
    abandoned_requests, blocked_clients, failure_log, limits, passthrough, persistence, response_times,
    routes, sample_rate, stick_table,
};

/// Maximum number of file descriptors of a HAProxy process. A connection takes two, and about 40
/// KiB with TLS. Without this limit HAProxy allocates memory for as many descriptors as the system
/// allows, which may be a billion.
const MAX_FILE_DESCRIPTORS: u32 = 65_536;
/// HTTP/2 flow control window in bytes. HAProxy's default of 64 KiB limits an upload to 1.3 MB/s at
/// a round-trip time of 50 ms.
const H2_WINDOW_BYTES: u32 = 1 << 20;
/// Maximum number of headers in a request or response. Some applications exceed HAProxy's default
/// of 101.
const MAX_HEADERS: u32 = 256;
/// The idle timeout of the runtime API, which is close to the longest that HAProxy accepts. After a
/// reload, the daemon keeps one connection to the old process until that process exits.
const RUNTIME_API_TIMEOUT: &str = "24d";
/// The default time limit in ms for one connection attempt to a backend. HAProxy has one limit for all
/// attempts, so a shorter one would also make the proxy give up sooner. It covers two lost SYNs.
pub(super) const CONNECT_TIMEOUT_MS: u32 = 5000;

/// Maximum length in bytes of the host, the path and the user agent in the access log. HAProxy
/// truncates long log lines. This limit keeps a line short enough even after escaping.
const MAX_LOG_FIELD_BYTES: usize = 1024;
/// HAProxy's `log-format` for the JSON access log. The `txn.log_*` variables that contain text from
/// the client are already JSON-escaped.
const ACCESS_LOG_FORMAT: &str = r#"{"at_unix_ms":%Ts%ms,"service":"%[var(txn.log_service)]","server":"%s","client":"%ci","client_port":%cp,"method":"%HM","host":"%[var(txn.log_host)]","path":"%[var(txn.log_path)]","version":"HTTP/%[var(txn.log_version)]","status":%ST,"bytes":%B,"queue_ms":%Tw,"connect_ms":%Tc,"response_ms":%Tr,"total_ms":%Ta,"end":"%ts","user_agent":"%[var(txn.log_agent)]"}"#;

/// The path that every HTTP frontend answers itself, with [`VISIT_STATUS`], so that a visit through the VIP reaches no
/// service. Requests below the path of ACME challenges are never ordinary, so other requests do not pay for the rule.
pub const VISIT_PATH: &str = "/.well-known/acme-challenge/komainu-visit";
/// The status of the response to [`VISIT_PATH`].
pub const VISIT_STATUS: u16 = 204;

/// The Lua script that implements the `lua.*` actions.
pub const LUA_SCRIPT: &str = include_str!("script.lua");

/// The sockets and files that the configuration refers to.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HaproxyConfigPaths {
    /// The socket of the runtime API, as an argument of `stats socket`.
    pub runtime_api_socket: Option<String>,
    /// Path of the certificate list (`crt-list`).
    pub certificate_list: String,
    /// Path of the map from URL paths to ACME challenge responses.
    pub acme_challenge_map: String,
    /// Path of [`LUA_SCRIPT`], if any service needs it.
    pub lua_script: Option<String>,
    /// The path of each map of address lists.
    pub address_maps: BTreeMap<MapName, String>,
    /// The sockets and files of each listener, in the order of [`HaproxyConfigModel::listeners`].
    pub listener_paths: Vec<ListenerSocketsAndFiles>,
    /// The files of each service, in the order of [`HaproxyConfigModel::pools`].
    pub pool_paths: Vec<BackendSectionFilePaths>,
}

/// The socket and files of a listener.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ListenerSocketsAndFiles {
    /// The listening socket, as an argument of `bind`.
    pub bind_address: String,
    /// Path of the listener's routing map ([`routes::render_routing_map`]).
    pub routing_map: String,
    /// Path of the listener's map of the hosts that alone select a service.
    pub host_map: String,
    /// Path of the listener's map of server names ([`passthrough::render_passthrough_map`]), if it
    /// has TLS passthrough.
    pub passthrough_map: Option<String>,
    /// The internal socket that connects the SNI frontend to the HTTP frontend. The first string is
    /// the argument of `bind`, and the second is the address for the `server` line.
    pub internal_http_frontend_socket: Option<(String, String)>,
    /// Additional TLS arguments of `bind`.
    pub tls_options: String,
    /// Path of the listener's own certificate list, if its hosts have different TLS settings.
    pub certificate_list: Option<String>,
}

/// Returns the complete HAProxy configuration.
pub fn render(
    model: &HaproxyConfigModel,
    locations: &HaproxyConfigPaths,
    servers: &HaproxyServers,
) -> String {
    let mut out = format!(
        "global\n  fd-hard-limit {MAX_FILE_DESCRIPTORS}\n  no strict-limits\n  \
         tune.bufsize 32768\n  tune.maxrewrite 8192\n  tune.http.maxhdr {MAX_HEADERS}\n  tune.h2.initial-window-size {H2_WINDOW_BYTES}\n  \
         ssl-default-bind-options ssl-min-ver TLSv1.2 no-tls-tickets prefer-client-ciphers\n  \
         ssl-default-bind-ciphers {CIPHERS}\n  tune.ssl.default-dh-param 2048\n  ssl-default-server-options ssl-min-ver TLSv1.2\n"
    );
    if model.listeners.values().any(Listener::requires_client_certificates) {
        // Disable TLS session resumption on all listeners. They share one session cache, and a
        // resumed session would skip the client certificate check.
        out += "  tune.ssl.cachesize 0\n";
    }
    let normalises_paths = |pool: &Pool| service_paths::normalises_paths(&pool.proxy_settings);
    if model.listeners.values().any(Listener::routes_by_path) || model.pools.iter().any(normalises_paths) {
        // `normalize-uri` is experimental in both HAProxy 2.6 and 3.0.
        out += "  expose-experimental-directives\n";
    }
    if let Some(script) = &locations.lua_script {
        // Newer releases warn if this setting is missing, and older ones reject it.
        out += ".if version_atleast(3.2)\n  tune.lua.bool-sample-conversion normal\n.endif\n";
        let _ = writeln!(out, "  lua-load-per-thread {script}");
    }
    sample_rate::render_variable(&mut out);
    address_lists::render_paths(&mut out, &locations.address_maps);
    headers::render_header_case_adjustments(&mut out, model);
    if let Some(control) = &locations.runtime_api_socket {
        let _ = writeln!(out, "  stats socket {control} level admin\n  stats timeout {RUNTIME_API_TIMEOUT}");
    }
    // A client has 10 s to send the request headers. The tunnel timeout applies to WebSockets. A
    // failed connection attempt is retried on another server. A request whose connection the server
    // closes without a response is retried only if its method is safe (RFC 9110 §9.2.1; see
    // `render_repetition_rules`). `retry-on` must not include `response-timeout`: the server still works on
    // such a request, and HAProxy would also send first requests over idle connections. Once a frontend
    // is closed, it answers one more request on an idle connection before closing it,
    // because not every client retries. HAProxy 3.3 turns on `abortonclose`, which fails clients that
    // close their sending side after the request.
    let _ = write!(
        out,
        "defaults\n  mode http\n  timeout http-request 10s\n  timeout http-keep-alive 60s\n  timeout client {DEFAULT_CLIENT_TIMEOUT_MS}ms\n  \
         timeout client-fin 10s\n  timeout connect {CONNECT_TIMEOUT_MS}ms\n  timeout tunnel 1h\n  \
         option idle-close-on-response\n  no option abortonclose\n  option redispatch 1\n  retries {DEFAULT_RETRIES}\n  retry-on conn-failure empty-response\n  \
         option h1-case-adjust-bogus-client\n  option h1-case-adjust-bogus-server\n"
    );
    let count = model.listeners.values().filter(|listener| listener.has_passthrough()).count();
    for (i, ((at, listener), own)) in model.listeners.iter().zip(&locations.listener_paths).enumerate() {
        if listener.tcp_service.is_some() {
            continue;
        }
        if let Some(names) = &own.passthrough_map {
            let proxy = own
                .internal_http_frontend_socket
                .as_ref()
                .map(|(_, address)| address.as_str())
                .filter(|_| listener.terminates_tls);
            let way = passthrough::SniFrontend {
                listener_index: i,
                vip: *at,
                bind_address: &own.bind_address,
                passthrough_map: names,
                http_frontend_address: proxy,
                total_sni_frontends: count,
            };
            passthrough::render_sni_frontend(&mut out, listener, &way);
            if proxy.is_none() {
                continue;
            }
        }
        let _ = writeln!(out, "frontend listener-{i}");
        render_frontend(&mut out, listener, *at, own, locations);
    }
    for (i, pool) in model.pools.iter().enumerate().filter(|(_, pool)| !pool.is_tcp()) {
        render_backend(
            &mut out,
            model,
            (i, pool),
            locations.pool_paths.get(i).unwrap_or(&BackendSectionFilePaths::default()),
            servers,
        );
    }
    abandoned_requests::render_table(&mut out, model);
    tcp::render_services(&mut out, model, locations, servers);
    out
}

fn render_frontend(
    out: &mut String,
    listener: &Listener,
    vip: SocketAddr,
    own: &ListenerSocketsAndFiles,
    locations: &HaproxyConfigPaths,
) {
    let ListenerSocketsAndFiles {
        bind_address: listen,
        routing_map: file,
        tls_options: options,
        internal_http_frontend_socket: hop,
        ..
    } = own;
    let mut tls = String::new();
    if listener.terminates_tls {
        let certificates = own.certificate_list.as_deref().unwrap_or(&locations.certificate_list);
        tls = format!(
            " ssl crt-list {certificates} alpn h2,http/1.1{options}{}",
            ignored_verify_errors(listener)
        );
    }
    match hop {
        Some((listen, _)) => _ = writeln!(out, "  bind {listen} accept-proxy{tls}"),
        None => {
            let _ = writeln!(out, "  bind {listen}{tls}");
            passthrough::render_connection_rules(out, listener, vip);
        }
    }
    *out += "  option http-no-delay\n";
    if let Some(ms) = listener.client_timeout_ms {
        let _ = writeln!(out, "  timeout client {ms}ms");
    }
    let access_log = listener.access_log.then_some(ACCESS_LOG_FORMAT);
    render_log_settings(out, &vip.to_string(), true, access_log);
    if listener.access_log {
        // Services with `access_log` replace this name for their own requests.
        let unlogged = quote(&format!("str({})", failure_log::UNLOGGED_SERVICE));
        let _ = writeln!(out, "  http-request set-var(txn.log_service) {unlogged}");
    }
    identity::render_connection_rules(out, listener);
    request::render_acls(out, listener);
    routes::render_acls(out, listener);
    ordinary_requests::render_rules(out, listener, vip.port(), own);
    request::render_initial_request_rules(out, listener);
    // ACME challenges take precedence over redirects and access rules.
    let response = format!("path,map({})", locations.acme_challenge_map);
    let _ = writeln!(
        out,
        "  http-request return status 200 content-type text/plain lf-string %[{response}] if {{ {response} -m found }}"
    );
    let _ = writeln!(out, "  http-request return status {VISIT_STATUS} if {{ path {VISIT_PATH} }}");
    headers::render_frontend_rules(out, listener.terminates_tls);
    identity::render_frontend_rules(out, listener, vip.port());
    routes::render_routing_rules(out, listener, file);
}

/// Returns the end of a rule that applies if all `conditions` hold. Empty conditions are left out.
pub(super) fn if_all(conditions: &[&str]) -> String {
    let conditions: Vec<&str> =
        conditions.iter().copied().filter(|condition| !condition.is_empty()).collect();
    if conditions.is_empty() { String::new() } else { format!(" if {}", conditions.join(" ")) }
}

/// Makes a frontend log its failures, or every client if there is a format for the access log.
fn render_log_settings(out: &mut String, name: &str, is_http: bool, access_log: Option<&str>) {
    let format = quote(&failure_log::log_format(name, is_http, access_log));
    let _ = writeln!(
        out,
        "  log stderr len 16384 format raw daemon\n  log-format {format}\n  error-log-format {format}"
    );
    if access_log.is_none() {
        *out += "  option dontlog-normal\n  option dontlognull\n";
    }
}

/// Returns the HAProxy conditions that match blocked and denied clients. It first writes the rules that those
/// conditions depend on, which begin with `rule`.
fn rejected_client_conditions(
    out: &mut String,
    pool: &Pool,
    files: &BackendSectionFilePaths,
    rule: &str,
) -> Vec<String> {
    let blocks = files.blocked_clients.as_deref().filter(|_| pool.has_indirect_clients);
    let clients: &ClientPolicy = &pool.client_policy;
    let own_map: Option<&str> = files.client_acl_map.as_deref();
    let other = if clients.allowed_networks.is_empty() { "allow" } else { "deny" };
    let denied = match RankedAccess::new(&clients.allowed_networks, &clients.denied_networks) {
        Some(access) => Some(access.render_rules(out, rule, own_map)),
        None => own_map.map(|map| format!("{{ src,map_ip({map},{other}) -m str deny }}")),
    };
    blocks.map(blocked_clients::condition).into_iter().chain(denied).collect()
}

/// Writes the rules for blocks, `allow`, `deny` and `client_rate` in a service with TLS passthrough.
fn render_passthrough_client_policy(out: &mut String, pool: &Pool, files: &BackendSectionFilePaths) {
    let rule = "tcp-request content";
    for condition in rejected_client_conditions(out, pool, files, rule) {
        let _ = writeln!(out, "  {rule} reject if {condition}");
    }
    if pool.client_policy.rate_limit.is_some() {
        let _ = writeln!(out, "  {}", limits::rules::connection_rate_table());
        limits::rules::render_connection_rate(
            out,
            pool,
            rule,
            &quote(&limits::rules::table_name(&pool.name)),
        );
    }
}

/// Writes the rules for `forwarded_only`, blocks, `allow`, `deny` and the limits.
fn render_client_policy(out: &mut String, pool: &Pool, files: &BackendSectionFilePaths) {
    let http = &pool.proxy_settings;
    // The listener also trusts the proxies of its other services.
    let proxy = "var(txn.proxy_address),ipmask(32,128)";
    if http.forwarded_only && address_lists::render_acl(out, "via-own-proxy", proxy, &http.forwarded_from) {
        *out += "  http-request deny deny_status 403 if !via-own-proxy\n";
    }
    for condition in rejected_client_conditions(out, pool, files, "http-request") {
        let _ = writeln!(out, "  http-request deny deny_status 403 if {condition}");
    }
    let inherited: &str = files.inherited_windows.as_deref().unwrap_or_default();
    limits::rules::render_request_limits(out, pool, inherited, |path| {
        service_paths::guard_condition(path.ignoring_case(http.paths_ignore_case))
    });
}

/// Opens the `backend` section of a service, with the settings that all modes share.
fn render_backend_section_start(out: &mut String, pool: &Pool) {
    stick_table::render_table(out, pool);
    let _ = writeln!(out, "backend {}", quote(&target_name(&RouteTarget::Pool(pool.name.clone()))));
    let balance = match pool.scheduler {
        // Requests without the value take turns.
        Scheduler::RoundRobin if pool.sticky_by().is_some_and(|by| by.is_hashed()) => {
            "hash var(txn.affinity)\n  hash-type consistent"
        }
        Scheduler::RoundRobin | Scheduler::ActiveBackup => "roundrobin",
        Scheduler::LeastConn => "leastconn",
        Scheduler::Maglev | Scheduler::SourceIp | Scheduler::SourceIpShared => {
            "source\n  hash-type consistent"
        }
    };
    let queue_ms = pool.proxy_settings.queue_ms.unwrap_or(DEFAULT_QUEUE_TIMEOUT_MS);
    let _ = writeln!(out, "  balance {balance}\n  timeout queue {queue_ms}ms");
    let _ = writeln!(out, "  timeout connect {}ms", connect_timeout_ms(pool));
    if pool.proxy_settings.cookie.is_some() || ties_addresses_to_backends(pool) {
        // Another backend costs a client its session, so only the last retry goes there. HAProxy does
        // not wait for that if the backend is down.
        *out += "  option redispatch -1\n";
    }
    if let Some(retries) = pool.proxy_settings.retries {
        let _ = writeln!(out, "  retries {retries}");
    }
}

/// Returns whether a client's address, or the value of `sticky_by`, decides its backend.
fn ties_addresses_to_backends(pool: &Pool) -> bool {
    pool.persistence.is_some()
        || pool.sticky_by().is_some()
        || matches!(pool.scheduler, Scheduler::Maglev | Scheduler::SourceIp | Scheduler::SourceIpShared)
}

/// Writes the lines that decide which requests are repeated if their backend closes the connection.
fn render_repetition_rules(out: &mut String, pool: &Pool) {
    // A repeated request can end on another backend, so the requests of sticky clients are not repeated. HAProxy
    // would copy every request and response for a repetition, even with `retries 0`.
    if ties_addresses_to_backends(pool) || pool.proxy_settings.retries == Some(0) {
        *out += "  retry-on conn-failure\n";
        return;
    }
    *out += "  http-request disable-l7-retry if !{ method GET HEAD OPTIONS }\n";
    if let Some(cookie) = &pool.proxy_settings.cookie {
        let sample: String = quote(&format!("req.cook({cookie})"));
        let _ = writeln!(out, "  http-request disable-l7-retry if {{ {sample} -m found }}");
    }
}

fn connect_timeout_ms(pool: &Pool) -> u32 {
    pool.proxy_settings.connect_ms.unwrap_or(CONNECT_TIMEOUT_MS)
}

fn render_backend(
    out: &mut String,
    model: &HaproxyConfigModel,
    (index, pool): (usize, &Pool),
    locations: &BackendSectionFilePaths,
    servers: &HaproxyServers,
) {
    let http = &pool.proxy_settings;
    access::render_auth_sections(out, pool);
    limits::rules::render_stream_table(out, pool);
    render_backend_section_start(out, pool);
    let _ = writeln!(out, "  timeout server {}ms", http.response_ms.unwrap_or(DEFAULT_RESPONSE_TIMEOUT_MS));
    if http.tls_passthrough {
        *out += "  mode tcp\n  retry-on conn-failure\n";
        if let Some(maintenance) = &pool.maintenance {
            maintenance.render_tcp_rule(out);
        }
        render_passthrough_client_policy(out, pool, locations);
        stick_table::render_stick_rules(out, pool, "tcp-request content", locations);
        return servers::render(out, pool, locations, servers);
    }
    // HAProxy 3.1 renamed the option that tolerates invalid header names in responses.
    *out += ".if version_atleast(3.1)\n  option accept-unsafe-violations-in-http-response\n\
             .else\n  option accept-invalid-http-response\n.endif\n  option http-no-delay\n";
    render_repetition_rules(out, pool);
    failure_log::render_only_client_rules(out, index, pool.has_indirect_clients);
    response_times::render_rules(out);
    if let Some(file) = &locations.sorry_page {
        let _ = writeln!(out, "  errorfile 503 {file}");
    }
    if http.access_log {
        let name = quote(&format!("str({})", pool.name));
        let _ = writeln!(
            out,
            "  http-request set-var(txn.log_service) {name}\n  \
             http-request set-var(txn.log_version) req.ver\n  \
             http-request set-var(txn.log_host) req.hdr(host),bytes(0,{MAX_LOG_FIELD_BYTES}),json(utf8s)\n  \
             http-request set-var(txn.log_path) pathq,bytes(0,{MAX_LOG_FIELD_BYTES}),json(utf8s)\n  \
             http-request set-var(txn.log_agent) req.fhdr(user-agent),bytes(0,{MAX_LOG_FIELD_BYTES}),json(utf8s)"
        );
    }
    // If one custom HAProxy line of a service is invalid, use none of them. The lines depend on
    // each other and may be access rules.
    let custom_lines: Result<Vec<String>, String> =
        custom_lines::translate_custom_lines(&http.haproxy).into_iter().collect();
    let suspension = pool
        .suspension_reason
        .or(custom_lines.is_err().then_some(ServiceSuspensionReason::InvalidCustomLine));
    if let Some(suspension) = suspension {
        let text = match suspension {
            ServiceSuspensionReason::InvalidCustomLine => "the configuration of this service is invalid",
            ServiceSuspensionReason::LoadingPasswordHashes => "this service is starting",
        };
        let _ = writeln!(
            out,
            "  http-request return status 503 content-type text/plain string \"{text}\" hdr Retry-After 30"
        );
        return servers::render(out, pool, locations, servers);
    }
    if pool.shares_hostname_with_protected_service || !http.no_login_from.is_empty() {
        identity::render_user_header_removal_rules(out);
    }
    if pool.requires_matching_sni {
        require_matching_sni(out);
        if http.client_ca.is_some() {
            // Deny requests that have no client certificate. The handshake may not have required
            // one: HAProxy uses the default TLS settings for any server name (SNI) outside its
            // certificate list.
            if !http.client_certificate_optional {
                *out += "  http-request deny deny_status 403 if !{ ssl_c_used }\n";
            }
            deny_client_ca_mismatch(out, model, pool);
        }
    }
    service_paths::render_normalisation(out, http);
    render_client_policy(out, pool, locations);
    if let Some(maintenance) = &pool.maintenance {
        maintenance.render_http_rule(out, locations.sorry_page.is_some());
    }
    identity::render_certificate_header_rule(out, http);
    access::render_auth_rules(out, pool, locations);
    limits::rules::render_stream_limit(out, pool);
    content::render_body_limit(out, http);
    path_redirects::render_rules(out, http);
    content::render_fixed_responses(out, http);
    service_paths::render_ambiguous_path_rules(out, http);
    content::render_compression(out, http);
    if let Some(url) = &http.redirect_to {
        render_redirect(out, &quote(&url.replace('%', "%%")), "");
    }
    if http.rewrite_redirects {
        paths::render_redirect_rewrite_rules(out);
    }
    paths::render_path_rewrite_rules(out, http);
    access::render_auth_cookie_rule(out, http);
    headers::render_configured_header_rules(out, http);
    for line in custom_lines.unwrap_or_default() {
        let _ = writeln!(out, "  {line}");
    }
    identity::render_header_variant_removal_rules(out, http);
    if let Some(cookie) = &http.cookie {
        persistence::render_sticky_cookie_rules(out, cookie, http.tls);
    }
    stick_table::render_stick_rules(out, pool, "http-request", locations);
    stick_table::render_rules_for_other_services(out, pool, &model.pools);
    abandoned_requests::render_filter(out, pool);
    servers::render(out, pool, locations, servers);
}

/// Returns the raw HTTP response that clients get while a service has no available backend. It is a
/// redirect if `text` is a URL, and otherwise a 503 page with `text` as its body.
pub fn sorry_page_response(text: &str) -> String {
    if is_url(text) {
        return format!(
            "HTTP/1.1 302 Found\r\nLocation: {text}\r\nCache-Control: no-store\r\nContent-Length: 0\r\n\r\n"
        );
    }
    let kind = if text.trim_start().starts_with('<') { "html" } else { "plain" };
    format!(
        "HTTP/1.1 503 Service Unavailable\r\nContent-Type: text/{kind}; charset=utf-8\r\nCache-Control: no-store\r\nContent-Length: {}\r\n\r\n{text}",
        text.len()
    )
}

/// Returns the map from each network to `allow` or `deny`, or `None` if there is no such network. Beside
/// address lists, the values are ranks instead.
pub fn client_acl_map(clients: &ClientPolicy) -> Option<String> {
    match RankedAccess::new(&clients.allowed_networks, &clients.denied_networks) {
        Some(access) => access.own_map(),
        None => address_lists::unranked_map(&clients.allowed_networks, &clients.denied_networks),
    }
}

#[cfg(test)]
mod tests {
    use komainu_proto::domain::{BackendTls, Http};

    use komainu_proto::login::Login;

    use super::super::model::Route;
    use super::super::servers::HaproxyServer;
    use super::*;

    const INJECTION_STRINGS: [&str; 9] = [
        "a\nglobal\n  insecure-fork-wanted",
        "a\r\nbackend evil",
        "a' server x 127.0.0.1:1 #",
        "\" ssl verify none",
        "a\\",
        "${HOME}",
        "%[env(HOME)]",
        "a b",
        "# a",
    ];

    /// Returns a model that has `text` in every text field.
    fn model_with_injected_text(text: &str) -> HaproxyConfigModel {
        let server: SocketAddr = ([192, 0, 2, 1], 80).into();
        let header = ((text.to_owned(), text.to_owned()), RouteTarget::Pool(text.to_owned()));
        // Remove the hyphens from the header name. Otherwise the configuration would contain extra
        // rules for the name's underscore variants.
        let header_line = format!("{}: {text}", text.replace('-', ""));
        let routes = BTreeMap::from([
            (
                (text.to_owned(), format!("/{text}")),
                Route {
                    header_based_route_targets: vec![header],
                    default_target: Some(RouteTarget::Pool(text.to_owned())),
                },
            ),
            (
                (text.to_owned(), "/".to_owned()),
                Route {
                    header_based_route_targets: vec![],
                    default_target: Some(RouteTarget::Passthrough(text.to_owned())),
                },
            ),
        ]);
        HaproxyConfigModel {
            listeners: BTreeMap::from([(
                server,
                Listener { terminates_tls: true, routes, ..Listener::default() },
            )]),
            pools: vec![Pool {
                name: text.to_owned(),
                scheduler: Scheduler::RoundRobin,
                tcp_idle_ms: None,
                persistence: None,
                shared_hash_map: None,
                maintenance: None,
                proxy_settings: Http {
                    paths: vec![text.to_owned()],
                    backend_path: Some(text.to_owned()),
                    users: vec![Login::new(format!("{text}:{text}"))],
                    auth_url: Some(text.to_owned()),
                    client_certificate_header: Some(text.to_owned()),
                    haproxy: vec!["http-request deny".to_owned()],
                    cookie: Some(text.to_owned()),
                    request_headers: vec![header_line.clone()],
                    response_headers: vec![header_line],
                    backend_tls: Some(BackendTls::Verified),
                    backend_tls_name: Some(text.to_owned()),
                    access_log: true,
                    redirect_to: Some(text.to_owned()),
                    ..Http::default()
                },
                client_policy: ClientPolicy::default(),
                has_indirect_clients: false,
                requires_matching_sni: true,
                shares_hostname_with_protected_service: true,
                suspension_reason: None,
            }],
            ..HaproxyConfigModel::default()
        }
    }

    fn servers_with_injected_text(text: &str) -> HaproxyServers {
        let server =
            HaproxyServer { address: ([192, 0, 2, 1], 80).into(), hash_ring_id: Some(1), weight: Some(1) };
        HaproxyServers::from([((text.to_owned(), text.to_owned()), server)])
    }

    /// Returns the first word of every line.
    fn directive_keywords(config: &str) -> Vec<&str> {
        config.lines().filter_map(|line| line.split_whitespace().next()).collect()
    }

    #[test]
    fn user_text_never_becomes_a_directive() {
        let own = ListenerSocketsAndFiles {
            bind_address: "127.0.0.1:1".to_owned(),
            passthrough_map: Some("names".to_owned()),
            internal_http_frontend_socket: Some(("fd@8".to_owned(), "unix@a".to_owned())),
            ..ListenerSocketsAndFiles::default()
        };
        let locations = HaproxyConfigPaths { listener_paths: vec![own], ..HaproxyConfigPaths::default() };
        for text in INJECTION_STRINGS {
            let config =
                render(&model_with_injected_text(text), &locations, &servers_with_injected_text(text));
            // A URL path that contains `#` produces different HAProxy rules, so the harmless text
            // for the comparison must contain `#` too.
            let plain = if text.contains('#') { "a#" } else { "a" };
            let harmless =
                render(&model_with_injected_text(plain), &locations, &servers_with_injected_text(plain));
            assert_eq!(directive_keywords(&config), directive_keywords(&harmless), "{text:?}");
            let listener = model_with_injected_text(text).listeners.into_values().next().unwrap();
            let (table, names) = (
                routes::render_routing_map(&listener),
                passthrough::render_passthrough_map(&listener).unwrap(),
            );
            assert!(table.lines().count() <= 3 && names.lines().count() <= 1, "{table:?} {names:?}");
        }
    }

    #[test]
    fn one_invalid_custom_line_disables_all_lines_and_the_service() {
        let mut model = model_with_injected_text("a");
        let lines = ["acl staff src -f /etc/staff", "http-request deny unless staff"];
        model.pools[0].proxy_settings.haproxy = lines.map(str::to_owned).to_vec();
        let config = render(&model, &HaproxyConfigPaths::default(), &servers_with_injected_text("a"));
        assert!(config.contains("this service is invalid") && !config.contains("staff"), "{config}");
    }

    #[test]
    fn service_without_retries_keeps_no_copy_of_its_requests() {
        let mut model = model_with_injected_text("a");
        for (retries, has_copy) in [(None, true), (Some(1), true), (Some(0), false)] {
            model.pools[0].proxy_settings.retries = retries;
            let config = render(&model, &HaproxyConfigPaths::default(), &servers_with_injected_text("a"));
            let last_setting = config.lines().rfind(|line| line.starts_with("  retry-on")).unwrap();
            assert_eq!(last_setting.contains("empty-response"), has_copy, "{retries:?}");
        }
    }

    #[test]
    fn sorry_page_is_a_503_response_or_a_redirect() {
        assert!(sorry_page_response("<h1>Soon</h1>").ends_with(
            "text/html; charset=utf-8\r\nCache-Control: no-store\r\nContent-Length: 13\r\n\r\n<h1>Soon</h1>"
        ));
        assert!(
            sorry_page_response("Wir sind gleich zurück")
                .contains("text/plain; charset=utf-8\r\nCache-Control: no-store\r\nContent-Length: 23\r\n")
        );
        assert!(
            sorry_page_response("https://status.example/")
                .starts_with("HTTP/1.1 302 Found\r\nLocation: https://status.example/\r\n")
        );
    }
}
