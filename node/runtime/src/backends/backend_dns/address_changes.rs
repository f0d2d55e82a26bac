//! Updates the address of a backend when its `dns_name` no longer resolves to the current address.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::Instant;

use komainu_proto::diagnostics::Warning;
use komainu_proto::domain::Health;
use komainu_state::{BackendState, Change, ServiceState, State};

use super::address_choice::{can_forward_to, choose_address};
use super::diff::{BackendDnsDiff, BackendUpdate, DnsNameStates, EndpointsInUse};
use super::lookup::DnsLookupTarget;

/// Returns each backend that has a DNS name, with its service and that name.
fn backends_with_dns_names(state: &State) -> Vec<(&ServiceState, &BackendState, &String)> {
    let mut named = Vec::new();
    for service in &state.services {
        let backends = service.configured_backends();
        named.extend(backends.filter_map(|b| Some((&**service, b, b.config.dns_name.as_ref()?))));
    }
    named
}

/// Adds the address of each backend that has a `dns_name` to `in_use`. The port does not matter
/// here, so it is set to 0.
pub(super) fn add_endpoints_in_use(state: &State, in_use: &mut EndpointsInUse) {
    for (_, backend, name) in backends_with_dns_names(state) {
        let endpoint = SocketAddr::new(backend.config.address, 0);
        in_use.entry(DnsLookupTarget::Host(name.clone(), 0)).or_default().insert(endpoint);
    }
}

/// Finds the backends whose DNS name no longer resolves to their address, and chooses new
/// addresses.
pub(super) fn find_backends_with_stale_address(
    state: &State,
    names: &DnsNameStates,
    now: Instant,
    findings: &mut BackendDnsDiff,
) {
    let backends = backends_with_dns_names(state);
    // A backend address counts as down only if it is down in all services, because an address
    // change applies to all of them.
    let working = backends.iter().filter(|(service, backend, _)| service.health(backend) != Health::Down);
    let working: BTreeSet<IpAddr> = working.map(|(_, backend, _)| backend.config.address).collect();
    let mut moves: BTreeMap<(&String, IpAddr), IpAddr> = BTreeMap::new();
    for (service, backend, name) in backends {
        let Some(known) = names.get(&DnsLookupTarget::Host(name.clone(), 0)) else { continue };
        let (from, subject) =
            (backend.config.address, format!("{}/{}", service.config.name, backend.config.name));
        let unresolved = |reason: &str| Warning::BackendNameUnresolved {
            backend: subject.clone(),
            address: from.to_string(),
            name: name.clone(),
            reason: reason.to_owned(),
        };
        let records = match &known.latest_records {
            Ok(records) => records,
            Err(reason) => {
                findings.warnings.insert(unresolved(reason));
                continue;
            }
        };
        let endpoint = SocketAddr::new(from, 0);
        if records.contains_key(&endpoint)
            || known.history.is_in_grace_period(endpoint, !working.contains(&from), now)
        {
            continue;
        }
        let key = (name, from);
        let others: BTreeSet<IpAddr> = service.configured_backends().map(|b| b.config.address).collect();
        // Do not give two backends the same new address. A backend that several services share gets
        // the same new address in all of them.
        let taken = |at: &IpAddr| moves.iter().any(|(other, to)| *other != key && to == at);
        let usable = |at: &IpAddr| can_forward_to(&service.config, *at) && !others.contains(at) && !taken(at);
        let usable = |at: &IpAddr| usable(at) && findings.nodes.allows_move(from, *at);
        let chosen: Vec<IpAddr> = moves.get(&key).copied().into_iter().collect();
        let Some(to) = choose_address(&records.keys().map(SocketAddr::ip).collect(), usable, &chosen) else {
            let (backend, address, name) = (subject.clone(), from.to_string(), name.clone());
            findings.warnings.insert(Warning::BackendNameUnusable { backend, address, name });
            continue;
        };
        if moves.insert(key, to).is_none() {
            let change = Change::ServerMoved { dns_name: name.clone(), from, to };
            findings.backend_updates.push(BackendUpdate { change, unresolved_name_warning: unresolved("") });
        }
    }
}
