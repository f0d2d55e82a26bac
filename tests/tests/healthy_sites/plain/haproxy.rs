//! HAProxy with an ordinary configuration, for the modes `http` and `tcp`.

use std::fmt::Write as _;
use std::process::Command;

use anyhow::Result;
use komainu_lab::{Lab, Process};

use crate::model::{Mode, Scheduler, Site, Stickiness};
use crate::network::{BALANCER_HOST, MANAGEMENT_PORT, SERVICE_PORT, VIP, backend_address, backend_host};

/// Komainu's default for `response_ms` and `client_ms`.
const DEFAULT_HTTP_TIMEOUT_MS: u64 = 60_000;
/// Komainu's default for `tcp_idle_ms`.
const DEFAULT_TCP_IDLE_MS: u64 = 7_440_000;

pub fn start(lab: &Lab, site: &Site) -> Result<Process> {
    let path = lab.dir().join("haproxy.cfg");
    std::fs::write(&path, configuration(site)?)?;
    let mut command = Command::new("haproxy");
    command.arg("-db").arg("-f").arg(path);
    Ok(lab.host(BALANCER_HOST).start_process("haproxy", command, &lab.dir().join("haproxy.log"))?)
}

fn configuration(site: &Site) -> Result<String> {
    let (config, check) = (&site.config, site.health_check());
    let mut text = format!(
        "global\n  maxconn 2000\nlisten site\n  bind {VIP}:{SERVICE_PORT}\n  mode {}\n  \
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
    match config.stickiness {
        Stickiness::None => {}
        Stickiness::Cookie => writeln!(text, "  cookie SERVER insert indirect nocache")?,
        Stickiness::Persistence => {
            writeln!(text, "  stick-table type ip size 1k expire 10m\n  stick on src")?
        }
    }
    let port = if check.has_own_port { MANAGEMENT_PORT } else { SERVICE_PORT };
    writeln!(
        text,
        "  default-server check port {port} inter {} rise 2 fall {}",
        check.interval_ms, check.fall
    )?;
    for index in 0..config.all_backends() {
        let name = backend_host(index);
        write!(text, "  server {name} {}:{SERVICE_PORT}", backend_address(config.mode, index))?;
        if config.stickiness == Stickiness::Cookie {
            write!(text, " cookie {name}")?;
        }
        writeln!(text, "{}", if index < config.active_backends() { "" } else { " backup" })?;
    }
    Ok(text)
}
