//! The services, and their configuration for each balancer. All services share the VIP and the backends' hosts.

use std::fmt::{self, Write as _};

use anyhow::Result;
use komainu_tests::haproxy::DEBIAN_DEFAULTS;

use super::BACKENDS;
use crate::komainu::{PERSISTENCE_MS, check_toml};
use crate::model::{HealthCheck, Mode, Site, Stickiness};
use crate::network::{SNAT_ADDRESS, VIP, backend_address, backend_host};
use crate::plain::haproxy::{server_lines, stickiness_lines};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Service {
    pub mode: Mode,
    pub stickiness: Stickiness,
    /// The port on the VIP and on the backends.
    pub port: u16,
}

/// The README's service in each mode, and then the same with sticky users.
pub const SERVICES: [Service; 8] = [
    Service { mode: Mode::Nat, stickiness: Stickiness::None, port: 8080 },
    Service { mode: Mode::Dsr, stickiness: Stickiness::None, port: 8081 },
    Service { mode: Mode::Tcp, stickiness: Stickiness::None, port: 8082 },
    Service { mode: Mode::Http, stickiness: Stickiness::None, port: 8083 },
    Service { mode: Mode::Nat, stickiness: Stickiness::Persistence, port: 8084 },
    Service { mode: Mode::Dsr, stickiness: Stickiness::Persistence, port: 8085 },
    Service { mode: Mode::Tcp, stickiness: Stickiness::Persistence, port: 8086 },
    Service { mode: Mode::Http, stickiness: Stickiness::Cookie, port: 8087 },
];

impl Service {
    pub fn is_sticky(self) -> bool {
        self.stickiness != Stickiness::None
    }
}

impl fmt::Display for Service {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", self.mode.keyword(), if self.is_sticky() { "-sticky" } else { "" })
    }
}

pub fn komainu_configuration(check: HealthCheck) -> Result<String> {
    let mut toml = format!("[[group]]\nname = \"web\"\nvips = [\"{VIP}\"]\nsnat = [\"{SNAT_ADDRESS}\"]\n");
    for service @ Service { mode, stickiness, port } in SERVICES {
        writeln!(toml, "[[service]]\nname = \"{service}\"\ngroup = \"web\"\nvip = \"{VIP}\"")?;
        writeln!(toml, "port = {port}\nmode = \"{}\"\n{}", mode.keyword(), check_toml(check))?;
        match stickiness {
            Stickiness::None => {}
            Stickiness::Cookie => writeln!(toml, "http.cookie = \"SERVER\"")?,
            Stickiness::Persistence => writeln!(toml, "persistence_ms = {PERSISTENCE_MS}")?,
        }
        for index in 0..BACKENDS {
            writeln!(toml, "[[service.backend]]\nname = \"{}\"", backend_host(index))?;
            writeln!(toml, "address = \"{}\"\nport = {port}", backend_address(mode, index))?;
        }
    }
    Ok(toml)
}

pub fn haproxy_configuration(mut site: Site) -> Result<String> {
    let mut text = DEBIAN_DEFAULTS.to_owned();
    for service @ Service { mode, stickiness, port } in SERVICES {
        let mode = if mode.is_proxy() { mode } else { Mode::Tcp };
        site.config.stickiness = stickiness;
        writeln!(text, "listen {service}\n  bind {VIP}:{port}\n  mode {}", mode.keyword())?;
        text += stickiness_lines(stickiness);
        text += &server_lines(&site, port)?;
    }
    Ok(text)
}
