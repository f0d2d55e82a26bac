//! Derives the health check targets from the replicated state.

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use komainu_cluster::state::{ServiceState, State};
use komainu_health::schedule::CheckTarget;
use komainu_packet::lane::TunnelTarget;
use komainu_packet::plan::Mode;
use komainu_proto::domain::{Backend, BackendId, Health, NodeId, Service, ServiceId};

use crate::planner;

/// The services whose backends are being health checked. When the state changes, only the services
/// that differ are examined.
#[derive(Default)]
pub struct HealthCheckedServices(HashMap<ServiceId, Arc<ServiceState>>);

impl HealthCheckedServices {
    /// Compares `state` with the previous state. Returns the health check targets of all changed
    /// services, and the IDs of the removed backends. `own` is the ID of this node.
    pub fn update_from_state(&mut self, state: &State, own: NodeId) -> (Vec<CheckTarget>, Vec<BackendId>) {
        let (mut changed, mut gone) = (Vec::new(), Vec::new());
        let mut before = std::mem::take(&mut self.0);
        for service in &state.services {
            let old = before.remove(&service.id);
            if old.as_ref().is_none_or(|old| !Arc::ptr_eq(old, service)) {
                let is_removed = |id: &BackendId| service.configured_backends().all(|b| b.id != *id);
                gone.extend(
                    old.iter().flat_map(|old| old.configured_backends()).map(|b| b.id).filter(is_removed),
                );
                let owner = state.group(service.group).and_then(|group| group.owner);
                changed.extend(check_targets(service, owner.is_some_and(|owner| owner != own)));
            }
            self.0.insert(service.id, service.clone());
        }
        gone.extend(before.values().flat_map(|old| old.configured_backends()).map(|b| b.id));
        (changed, gone)
    }
}

/// Returns a health check target for every configured backend. Disabled backends are checked too,
/// so that an operator can see whether they are ready to be enabled.
fn check_targets(service: &ServiceState, decided_elsewhere: bool) -> impl Iterator<Item = CheckTarget> + '_ {
    service.configured_backends().map(move |b| CheckTarget {
        backend: b.id,
        initial_health: b.health,
        other_node_decides_health: decided_elsewhere,
        ..check_target(&service.config, &b.config)
    })
}

/// Returns the health check target of any backend, even one that is not in the replicated state.
pub fn check_target(service: &Service, backend: &Backend) -> CheckTarget {
    let port = service.health.port.unwrap_or(backend.port);
    let tunnel = tunnel_endpoint(service, backend.address);
    let check_address = if tunnel.is_some() { service.vip } else { backend.address };
    CheckTarget {
        backend: BackendId(0),
        name: format!("{}/{}", service.name, backend.name),
        address: SocketAddr::new(check_address, port),
        tunnel,
        // Send the PROXY protocol header only to the backend's traffic port, because a separate
        // health check port does not expect it.
        proxy_protocol: port == backend.port
            && service.http.as_ref().is_some_and(|http| http.backend_proxy_protocol),
        check_settings: service.health.clone(),
        initial_health: Health::Unknown,
        other_node_decides_health: false,
    }
}

/// Returns the tunnel endpoint of a backend in mode `tunnel`. Health checks go through the tunnel,
/// as client traffic does, so that they detect a broken tunnel.
fn tunnel_endpoint(service: &Service, address: IpAddr) -> Option<TunnelTarget> {
    match planner::forwarding_mode(service) {
        Some(Mode::Tunnel(encapsulation)) => Some(TunnelTarget { address, encapsulation }),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use komainu_cluster::state::{Change, Command};

    use super::*;
    use komainu_config::document;

    fn service_toml(name: &str, port: u16, backends: &[u8]) -> String {
        let backends = backends.iter().map(|b| {
            format!("[[service.backend]]\nname = \"be{b}\"\naddress = \"192.0.2.{b}\"\nport = 80\n")
        });
        let backends: String = backends.collect();
        format!(
            "[[service]]\nname = \"{name}\"\ngroup = \"web\"\nvip = \"192.0.2.100\"\nport = \
             {port}\nmode = \"nat\"\n{backends}"
        )
    }

    #[test]
    fn only_changed_services_produce_new_targets() {
        let mut state = State::default();
        let mut followed = HealthCheckedServices::default();
        let mut apply = |index, services: &[String]| {
            let group = "[[group]]\nname = \"web\"\nvips = [\"192.0.2.100\"]\nsnat = [\"192.0.2.101\"]\n";
            let document = document::parse("t", &(group.to_owned() + &services.concat())).unwrap().document;
            let change = Change::Apply { document, if_revision: None, confirm_within_ms: None };
            state.apply(index, &Command::from_leader(0, change)).unwrap();
            let (changed, gone) = followed.update_from_state(&state, NodeId(1));
            let names: Vec<String> = changed.into_iter().map(|target| target.name).collect();
            (names.join(" "), gone.len())
        };
        let (one, two) = (service_toml("one", 80, &[1, 2]), service_toml("two", 81, &[3]));
        assert_eq!(apply(1, &[one.clone(), two.clone()]), ("one/be1 one/be2 two/be3".to_owned(), 0));
        assert_eq!(apply(2, &[one.clone(), two.clone()]), (String::new(), 0));
        assert_eq!(apply(3, &[service_toml("one", 80, &[2]), two]), ("one/be2".to_owned(), 1));
        assert_eq!(apply(4, &[service_toml("two", 81, &[3, 4])]), ("two/be3 two/be4".to_owned(), 1));
    }
}
