//! Builds cluster configurations for the lab.

use std::fmt::Write as _;
use std::net::{IpAddr, SocketAddr};

/// A builder for a cluster configuration. [`ClusterConfigBuilder::to_toml`] renders the file.
#[derive(Clone, Debug, Default)]
pub struct ClusterConfigBuilder {
    groups: Vec<Group>,
    services: Vec<Service>,
}

/// A VIP group.
#[derive(Clone, Debug, Default)]
pub struct Group {
    /// Name of the group.
    pub name: String,
    /// VIPs on the service network.
    pub vips: Vec<IpAddr>,
    /// VIPs on the inside network.
    pub inside_vips: Vec<IpAddr>,
    /// SNAT addresses.
    pub snat_addresses: Vec<IpAddr>,
    /// Name of the preferred owner.
    pub preferred_owner: Option<String>,
    /// Extra TOML lines for the group's table, e.g. `announce = "route"`.
    pub extra_toml: String,
}

/// A virtual service.
#[derive(Clone, Debug)]
pub struct Service {
    /// Name of the service.
    pub name: String,
    /// Name of the service's VIP group.
    pub group: String,
    /// VIP and port. For a port range, this is the first port.
    pub address: SocketAddr,
    /// Last port, if the service has a port range.
    pub port_range_end: Option<u16>,
    /// The transport protocol: `tcp` or `udp`.
    pub protocol: &'static str,
    /// Forwarding mode.
    pub mode: &'static str,
    /// Extra TOML lines for the service's table, e.g. `dead_backend = "keep"`.
    pub extra_toml: String,
    /// TOML lines of the `[service.health]` table.
    pub health_toml: String,
    /// Name and address of each backend. Port 0 omits the backend's `port` key.
    pub backends: Vec<(String, SocketAddr)>,
}

/// Returns the TOML for an HTTP health check that requests `/healthz` on `port` every
/// `interval_ms`. Three consecutive failures mark a backend down. A healthy backend can therefore
/// appear dead if the machine stalls for three intervals.
pub fn http_check_toml(port: u16, interval_ms: u32) -> String {
    format!(
        "type = \"http\"\npath = \"/healthz\"\nport = {port}\ninterval_ms = {interval_ms}\ntimeout_ms = {interval_ms}\nrise = 2\nfall = 3\n"
    )
}

impl ClusterConfigBuilder {
    /// Returns the services.
    pub fn services(&self) -> &[Service] {
        &self.services
    }

    /// Returns the services for modification.
    pub fn services_mut(&mut self) -> &mut [Service] {
        &mut self.services
    }

    /// Adds a group.
    #[must_use]
    pub fn with_group(mut self, group: Group) -> ClusterConfigBuilder {
        self.groups.push(group);
        self
    }

    /// Adds a service.
    #[must_use]
    pub fn with_service(mut self, service: Service) -> ClusterConfigBuilder {
        self.services.push(service);
        self
    }

    /// Renders the configuration as TOML.
    pub fn to_toml(&self) -> String {
        let mut t = String::new();
        let list = |ips: &[IpAddr]| {
            let quoted: Vec<String> = ips.iter().map(|ip| format!("\"{ip}\"")).collect();
            format!("[{}]", quoted.join(", "))
        };
        for g in &self.groups {
            let _ = writeln!(t, "[[group]]\nname = \"{}\"\nvips = {}", g.name, list(&g.vips));
            if !g.inside_vips.is_empty() {
                let _ = writeln!(t, "inside_vips = {}", list(&g.inside_vips));
            }
            if !g.snat_addresses.is_empty() {
                let _ = writeln!(t, "snat = {}", list(&g.snat_addresses));
            }
            if let Some(prefer) = &g.preferred_owner {
                let _ = writeln!(t, "prefer = \"{prefer}\"");
            }
            let _ = writeln!(t, "{}", g.extra_toml);
        }
        for s in &self.services {
            let port = match (s.address.port(), s.port_range_end) {
                (port, None) => port.to_string(),
                (1, Some(u16::MAX)) => "\"all\"".to_owned(),
                (first, Some(last)) => format!("\"{first}-{last}\""),
            };
            let _ = writeln!(
                t,
                "[[service]]\nname = \"{}\"\ngroup = \"{}\"\nvip = \"{}\"\nport = {}\nprotocol = \"{}\"\nmode = \"{}\"\n{}",
                s.name,
                s.group,
                s.address.ip(),
                port,
                s.protocol,
                s.mode,
                s.extra_toml
            );
            let _ = writeln!(t, "[service.health]\n{}", s.health_toml);
            for (name, at) in &s.backends {
                let _ = writeln!(t, "[[service.backend]]\nname = \"{name}\"\naddress = \"{}\"", at.ip());
                if at.port() != 0 {
                    let _ = writeln!(t, "port = {}", at.port());
                }
            }
        }
        t
    }
}
