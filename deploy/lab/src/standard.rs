//! Default backends and services for the standard topology.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use crate::cluster::document::{Group, Service, http_check_toml};
use crate::error::Result;
use crate::lab::Lab;
use crate::topology::{INSIDE_SEGMENT, SERVICE_SEGMENT, addr};
use crate::traffic::server::{ListenSpec, Server};

/// HTTP port on the backends' own addresses.
pub const BACKEND_HTTP_PORT: u16 = 8080;
/// The HTTP port of the virtual services. The backends also listen on this port, at their own
/// addresses and at the VIP. Direct server return (`dsr`) requires this.
pub const HTTP_PORT: u16 = 80;
/// Echo port, TCP and UDP (RFC 862).
pub const ECHO_PORT: u16 = 7;
/// Health check interval. Backends have taken up to 390 ms to respond while other tests loaded the
/// machine, so the interval is longer than that.
pub const CHECK_INTERVAL_MS: u32 = 400;

/// Starts a test server on every backend host (`be1`, `bi1` and so on), and returns the servers by
/// host name. Each server listens on its host's addresses, with HTTP on ports 8080 and 80 and echo
/// on port 7. Backends on the service network (`be…`) also listen on the VIPs on their loopback
/// interface, on ports 80 and 7.
///
/// # Errors
/// Fails if an address cannot be bound.
pub fn start_backend_servers(lab: &Lab) -> Result<BTreeMap<String, Server>> {
    let mut servers = BTreeMap::new();
    for (name, host) in lab.hosts().filter(|(name, _)| name.starts_with("be") || name.starts_with("bi")) {
        let on_service = name.starts_with("be");
        let segment = if on_service { SERVICE_SEGMENT } else { INSIDE_SEGMENT };
        let mut listens = Vec::new();
        let own = [host.ipv4_address(segment), host.ipv6_address(segment)];
        let vips = if on_service {
            addr::service_segment_addresses(addr::FIRST_VIP_HOST_NUMBER).to_vec()
        } else {
            Vec::new()
        };
        for ip in own {
            listens.push(ListenSpec::Http((ip, BACKEND_HTTP_PORT).into()));
        }
        for ip in own.into_iter().chain(vips) {
            listens.push(ListenSpec::Http((ip, HTTP_PORT).into()));
            listens.push(ListenSpec::TcpEcho((ip, ECHO_PORT).into()));
            listens.push(ListenSpec::UdpEcho((ip, ECHO_PORT).into()));
        }
        servers.insert(name.to_owned(), Server::start(host, name, &listens)?);
    }
    Ok(servers)
}

/// Returns the group `web` with IPv4 and IPv6 VIPs and SNAT addresses. If the lab has an inside
/// network, the group also has VIPs on that network.
pub fn web_group(lab: &Lab) -> Group {
    let inside = lab.segments().iter().any(|s| s == INSIDE_SEGMENT);
    Group {
        name: "web".to_owned(),
        vips: addr::service_segment_addresses(addr::FIRST_VIP_HOST_NUMBER).to_vec(),
        inside_vips: if inside {
            addr::inside_segment_addresses(addr::FIRST_VIP_HOST_NUMBER).to_vec()
        } else {
            Vec::new()
        },
        snat_addresses: addr::service_segment_addresses(addr::FIRST_SNAT_HOST_NUMBER).to_vec(),
        ..Group::default()
    }
}

/// Returns a service that belongs to the VIP group `web` and has an HTTP health check. The service
/// uses every lab backend that supports the forwarding mode `mode`. Each backend gets the port
/// `backend_port`.
pub fn standard_service(
    lab: &Lab,
    name: &str,
    vip: IpAddr,
    port: u16,
    protocol: &'static str,
    mode: &'static str,
    backend_port: u16,
) -> Service {
    let (prefix, segment) =
        if mode == "nat-transparent" { ("bi", INSIDE_SEGMENT) } else { ("be", SERVICE_SEGMENT) };
    let backends = lab
        .hosts()
        .filter(|(host, _)| host.starts_with(prefix))
        .map(|(host, h)| {
            let ip = if vip.is_ipv4() { h.ipv4_address(segment) } else { h.ipv6_address(segment) };
            (host.to_owned(), SocketAddr::new(ip, backend_port))
        })
        .collect();
    Service {
        name: name.to_owned(),
        group: "web".to_owned(),
        address: (vip, port).into(),
        port_range_end: None,
        protocol,
        mode,
        extra_toml: String::new(),
        health_toml: http_check_toml(BACKEND_HTTP_PORT, CHECK_INTERVAL_MS),
        backends,
    }
}
