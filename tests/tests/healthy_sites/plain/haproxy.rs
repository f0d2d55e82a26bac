//! HAProxy with an ordinary configuration, and with its default timing of health checks.

use std::fmt::Write as _;

use anyhow::Result;
use komainu_lab::{Lab, Process};

use crate::message::CHECK_PATH;
use crate::model::{HealthCheck, Mode, Scheduler, Site, Stickiness};
use crate::network::{BALANCER_HOST, SERVICE_PORT, VIP, backend_address, backend_host};

/// Komainu's default for `response_ms` and `client_ms`.
const DEFAULT_HTTP_TIMEOUT_MS: u64 = 60_000;
/// Komainu's default for `tcp_idle_ms`.
const DEFAULT_TCP_IDLE_MS: u64 = 7_440_000;

/// One failure marks a backend down until it has passed its first check, so the first checks run at once.
pub const GLOBAL_SECTION: &str = "global\n  max-spread-checks 10ms\n";

/// Starts HAProxy on the balancer. `text` continues the section `global`.
pub fn start(lab: &Lab, text: &str) -> Result<Process> {
    komainu_tests::haproxy::start(lab, BALANCER_HOST, &format!("{GLOBAL_SECTION}{text}"))
}

/// Returns the proxy for a site in mode `http` or `tcp`.
pub fn listen_section(site: &Site) -> Result<String> {
    let config = &site.config;
    let mut text = format!(
        "listen site\n  bind {VIP}:{SERVICE_PORT}\n  mode {}\n  \
         timeout connect 5s\n  retries 3\n  option redispatch\n",
        config.mode.keyword()
    );
    let (client_ms, server_ms) = if config.mode == Mode::Http {
        writeln!(text, "  option forwardfor\n  timeout tunnel 1h")?;
        (DEFAULT_HTTP_TIMEOUT_MS, config.response_ms.unwrap_or(DEFAULT_HTTP_TIMEOUT_MS))
    } else {
        let idle_ms = config.tcp_idle_ms.unwrap_or(DEFAULT_TCP_IDLE_MS);
        (idle_ms, idle_ms)
    };
    writeln!(text, "  timeout client {client_ms}\n  timeout server {server_ms}")?;
    let algorithm = match config.scheduler {
        Scheduler::RoundRobin | Scheduler::ActiveBackup => "roundrobin",
        Scheduler::LeastConn => "leastconn",
        Scheduler::SourceIp => "source",
        Scheduler::Maglev => "random(1)",
    };
    writeln!(text, "  balance {algorithm}")?;
    Ok(text + stickiness_lines(config.stickiness) + &server_lines(site, SERVICE_PORT)?)
}

pub fn stickiness_lines(stickiness: Stickiness) -> &'static str {
    match stickiness {
        Stickiness::None => "",
        Stickiness::Cookie => "  cookie SERVER insert indirect nocache\n",
        Stickiness::Persistence => "  stick-table type ip size 1k expire 10m\n  stick on src\n",
    }
}

/// Returns the backends and their health check.
pub fn server_lines(site: &Site, port: u16) -> Result<String> {
    let config = &site.config;
    let mut text = String::new();
    if site.check == HealthCheck::Http {
        writeln!(text, "  option httpchk GET {CHECK_PATH}")?;
    }
    for index in 0..config.all_backends() {
        let name = backend_host(index);
        write!(text, "  server {name} {}:{port} check", backend_address(config.mode, index))?;
        if config.stickiness == Stickiness::Cookie {
            write!(text, " cookie {name}")?;
        }
        writeln!(text, "{}", if index < config.active_backends() { "" } else { " backup" })?;
    }
    Ok(text)
}
