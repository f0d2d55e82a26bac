//! Builds the Komainu services of one Service: one for each port and address family.

use std::net::IpAddr;

use komainu_proto::domain::{Backend, CheckType, DeadBackend, Group, HealthCheck, Mode, Protocol, Service};
use komainu_proto::network::Network;
use komainu_proto::network_entry::NetworkEntry;

use super::Options;
use super::addresses::Applicant;
use super::names::{self, MAX_NAME_LEN};
use super::nodes::NodeChooser;
use super::request::{Port, Request};

/// The port on which kube-proxy reports its own health.
pub const KUBE_PROXY_HEALTH_PORT: u16 = 10256;

pub(super) fn services(
    options: &Options<'_>,
    group: &Group,
    applicant: &Applicant<'_>,
    vips: &[IpAddr],
    chooser: &NodeChooser<'_>,
) -> Result<Vec<Service>, String> {
    let request = applicant.request.as_ref().map_err(String::clone)?;
    let mut services = Vec::new();
    for &vip in vips {
        let nodes = chooser.choose(applicant, vip.is_ipv4(), request)?;
        // When all checks fail, only regular backends get clients. The nodes without a serving pod are therefore
        // backups, which still take over by their checks while the controller is down.
        let can_serve =
            |node: &str| request.health_node_port.is_none() || chooser.has_serving_pod(applicant, node);
        let fail_open = nodes.iter().any(|(_, name)| can_serve(name));
        let ranges = request.source_ranges.iter().filter(|range| range.address().is_ipv4() == vip.is_ipv4());
        let allow: Vec<NetworkEntry> = ranges.copied().map(Into::into).collect();
        // An empty `allow` permits all clients. If all ranges are in the other family, all must be denied.
        let admits_nobody = allow.is_empty() && !request.source_ranges.is_empty();
        let deny = Vec::from_iter(
            Network::containing_address(vip, 0).filter(|_| admits_nobody).map(NetworkEntry::from),
        );
        for port in &request.ports {
            let (protocol, number) = port.endpoint;
            let backend = |(address, name): &(IpAddr, &str)| Backend {
                name: names::shorten(name, MAX_NAME_LEN),
                address: *address,
                port: port.node_port.filter(|_| request.mode == Mode::Nat).unwrap_or(number),
                backup: fail_open && !can_serve(name),
                ..Backend::default()
            };
            services.push(Service {
                name: names::service_name(&applicant.key, port.endpoint, vip.is_ipv4(), options.cluster_id),
                group: group.name.clone(),
                vip,
                port: number,
                protocol,
                mode: request.mode,
                // A node fails its check as soon as its last pod terminates, and that pod may still be
                // finishing its connections. UDP has nothing to finish.
                dead_backend: if protocol == Protocol::Tcp { DeadBackend::Keep } else { DeadBackend::Rehash },
                // Nodes without a pod are down by design, and Kubernetes reports failed nodes itself.
                expected_backends: Some(1),
                fail_open,
                persistence_ms: request.affinity_ms,
                allow: allow.clone(),
                deny: deny.clone(),
                health: health_check(options, request, port),
                backends: nodes.iter().map(backend).collect(),
                ..Service::default()
            });
        }
    }
    Ok(services)
}

fn health_check(options: &Options<'_>, request: &Request, port: &Port) -> HealthCheck {
    // A node must be up before the previous pod exits, and kube-proxy's response does not flap.
    let usual = HealthCheck { rise: 1, fall: 2, timeout_ms: 1000, ..HealthCheck::default() };
    let kube_proxy = (!options.check_node_ports).then_some(KUBE_PROXY_HEALTH_PORT);
    match (request.health_node_port.or(kube_proxy), port.endpoint.0, port.node_port) {
        (port @ Some(_), ..) => {
            HealthCheck { kind: CheckType::Http, port, path: "/healthz".to_owned(), ..usual }
        }
        (None, Protocol::Tcp, port @ Some(_)) => HealthCheck { kind: CheckType::Tcp, port, ..usual },
        (None, ..) => HealthCheck { kind: CheckType::Icmp, ..usual },
    }
}
