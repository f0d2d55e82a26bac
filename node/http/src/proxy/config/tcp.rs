//! Renders the frontends and backends of services in mode `tcp`.
//!
//! Only `sticky_by` waits for data from the client, so protocols in which the server speaks first, such as
//! SMTP and MySQL, work without a delay.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use komainu_proto::affinity::StickyBy;
use komainu_proto::http::{DEFAULT_QUEUE_TIMEOUT_MS, DEFAULT_RETRIES};

use super::tls::ignored_verify_errors;
use super::{
    CONNECT_TIMEOUT_MS, HaproxyConfigPaths, connect_timeout_ms, rejected_client_conditions,
    render_backend_section_start,
};
use crate::proxy::limits::rules;
use crate::proxy::model::{HaproxyConfigModel, Pool, RouteTarget};
use crate::proxy::quote::quote;
use crate::proxy::routes::target_name;
use crate::proxy::servers::{self, BackendSectionFilePaths, HaproxyServers};
use crate::proxy::{passthrough, stick_table};

/// Minimum time in ms that a client gets for its PROXY header and TLS handshake.
const HANDSHAKE_TIMEOUT_MS: u32 = 10_000;
/// HAProxy's pause in ms before it tries the same backend again.
const RETRY_PAUSE_MS: u32 = 1000;
/// Sends TCP keepalives to idle clients, so that the session of a client that has vanished ends
/// after 90 s. The backend's own keepalives reach only the proxy. Six probes let a session survive a
/// minute without network.
const CLIENT_KEEPALIVE_OPTIONS: &str =
    "  option clitcpka\n  clitcpka-idle 30s\n  clitcpka-intvl 10s\n  clitcpka-cnt 6\n";
/// Waits for an RDP client's first message, and follows its routing token. The token names the backend's
/// address and port.
const RDP_TOKEN_RULES: &str =
    "  tcp-request inspect-delay 5s\n  tcp-request content accept if RDP_COOKIE\n  persist rdp-cookie\n";
/// The fields of an access log line that follow the time and the service.
const ACCESS_LOG_FIELDS: &str = r#""server":"%s","client":"%ci","client_port":%cp,"received_bytes":%U,"bytes":%B,"queue_ms":%Tw,"connect_ms":%Tc,"total_ms":%Tt,"end":"%ts""#;

/// Writes all HAProxy sections for the services in mode `tcp`. These sections must come last,
/// because they start a new `defaults` section.
pub fn render_services(
    out: &mut String,
    model: &HaproxyConfigModel,
    locations: &HaproxyConfigPaths,
    servers: &HaproxyServers,
) {
    let no_files = BackendSectionFilePaths::default();
    let pools = model.pools.iter().enumerate().filter(|(_, pool)| pool.is_tcp());
    let pools: BTreeMap<&str, (&Pool, &BackendSectionFilePaths)> = pools
        .map(|(i, pool)| (pool.name.as_str(), (pool, locations.pool_paths.get(i).unwrap_or(&no_files))))
        .collect();
    if pools.is_empty() {
        return;
    }
    // Without `contstats`, the bytes of a connection are counted only when it closes.
    let _ = write!(
        out,
        "defaults\n  mode tcp\n  timeout connect {CONNECT_TIMEOUT_MS}ms\n  timeout client-fin 30s\n  \
         option redispatch 1\n  retries {DEFAULT_RETRIES}\n  option contstats\n{CLIENT_KEEPALIVE_OPTIONS}"
    );
    for (i, ((vip, listener), own)) in model.listeners.iter().zip(&locations.listener_paths).enumerate() {
        let Some((pool, files)) = listener.tcp_service.as_deref().and_then(|name| pools.get(name)) else {
            continue;
        };
        let _ = write!(out, "frontend listener-{i}\n  bind {}", own.bind_address);
        if listener.terminates_tls {
            let errors = ignored_verify_errors(listener);
            let _ = write!(out, " ssl crt-list {}{}{errors}", locations.certificate_list, own.tls_options);
        }
        out.push('\n');
        passthrough::render_connection_rules(out, listener, *vip);
        render_client_policy(out, pool, files);
        render_log(out, pool);
        let backend = quote(&target_name(&RouteTarget::Pool(pool.name.clone())));
        let _ = writeln!(
            out,
            "  timeout client {}ms\n  default_backend {backend}",
            connection_setup_timeout_ms(pool)
        );
    }
    for (pool, files) in pools.into_values() {
        render_backend(out, pool, files, servers);
    }
}

/// Returns the client timeout for connection setup, which ends when the backend accepts the
/// connection. The timeout must cover the time in the queue and all connection retries.
fn connection_setup_timeout_ms(pool: &Pool) -> u32 {
    let attempts = pool.proxy_settings.retries.unwrap_or(DEFAULT_RETRIES) + 1;
    HANDSHAKE_TIMEOUT_MS
        + pool.proxy_settings.queue_ms.unwrap_or(DEFAULT_QUEUE_TIMEOUT_MS)
        + attempts * (connect_timeout_ms(pool) + RETRY_PAUSE_MS)
}

/// Writes the frontend rules for blocks, `allow`, `deny` and `client_rate`.
fn render_client_policy(out: &mut String, pool: &Pool, files: &BackendSectionFilePaths) {
    // Connection rules run before the TLS handshake, but also before the PROXY header is read.
    let rule = if pool.proxy_settings.proxy_protocol_from.is_empty() {
        "tcp-request connection"
    } else {
        "tcp-request session"
    };
    for condition in rejected_client_conditions(out, pool, files, rule) {
        let _ = writeln!(out, "  {rule} reject if {condition}");
    }
    rules::render_connection_rate(out, pool, rule, &rate_limit_stick_table_name(pool));
}

fn rate_limit_stick_table_name(pool: &Pool) -> String {
    quote(&format!("rate:{}", pool.name))
}

fn render_log(out: &mut String, pool: &Pool) {
    // Service names need no escaping in JSON or in a log format, because validation restricts their
    // characters.
    let json = format!(r#"{{"at_unix_ms":%Ts%ms,"service":"{}",{ACCESS_LOG_FIELDS}}}"#, pool.name);
    let access_log = pool.proxy_settings.access_log.then_some(json.as_str());
    super::render_log_settings(out, &pool.name, false, access_log);
}

fn render_backend(out: &mut String, pool: &Pool, files: &BackendSectionFilePaths, servers: &HaproxyServers) {
    if pool.client_policy.rate_limit.is_some() {
        // The frontends of all VIPs of the service share this table.
        let _ = writeln!(
            out,
            "backend {}\n  {}",
            rate_limit_stick_table_name(pool),
            rules::connection_rate_table()
        );
    }
    render_backend_section_start(out, pool);
    if let Some(idle_ms) = pool.tcp_idle_ms {
        // The tunnel timeout replaces the client timeout once the backend has accepted the
        // connection.
        let _ = writeln!(out, "  timeout server {idle_ms}ms\n  timeout tunnel {idle_ms}ms");
    }
    if let Some(maintenance) = &pool.maintenance {
        maintenance.render_tcp_rule(out);
    }
    stick_table::render_stick_rules(out, pool, "tcp-request content", files);
    if pool.sticky_by() == Some(StickyBy::RdpToken) {
        *out += RDP_TOKEN_RULES;
    }
    servers::render(out, pool, files, servers);
}
