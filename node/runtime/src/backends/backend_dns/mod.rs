//! Resolves backends that are configured by DNS name, and the pools of `backend_dns`.
//!
//! The node that receives a configuration change resolves the names of its backends. After that,
//! every balancer resolves all names periodically, and one of them proposes the updates to the
//! cluster ([`BackendResolver`]).

mod address_changes;
mod address_choice;
mod diff;
mod history;
mod lookup;
mod pools;
pub mod preview;
mod refresh;
mod srv;

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use komainu_proto::domain::{Backend, Document, Health, Service};
use komainu_proto::keys::FieldPath;
use komainu_state::{BackendState, Change, ConfigProblem, State};

use self::address_choice::{can_forward_to, choose_address};
use self::lookup::look_up_hosts;
pub use self::refresh::BackendResolver;

/// Resolves the backend DNS names in a configuration and fills in the addresses. An existing
/// backend changes its address only if it is down and DNS offers another address. Only
/// [`BackendResolver`] moves a working backend, because a single DNS response may be partial.
///
/// # Errors
/// Returns a problem for each backend that gets no address.
pub async fn resolve_backend_names(state: &State, document: &mut Document) -> Result<(), Vec<ConfigProblem>> {
    let services = document.services.iter_mut().enumerate();
    assign_backend_addresses(
        state,
        services.map(|(i, s)| (FieldPath::of("service").index(i).named(&s.name), s)).collect(),
    )
    .await
}

/// Gives each unresolved backend a unique placeholder address from the benchmarking ranges (RFC
/// 2544, RFC 5180), so that the rest of the configuration can be validated.
pub fn assign_placeholder_addresses(document: &mut Document) {
    let mut count = 0;
    for service in &mut document.services {
        let is_ipv4 = service.vip.is_ipv4();
        let both =
            !service.mode.is_proxied() && service.addresses().iter().any(|vip| vip.is_ipv4() != is_ipv4);
        for backend in
            service.backends.iter_mut().filter(|b| b.dns_name.is_some() && b.address.is_unspecified())
        {
            count += 1;
            let v4 = Ipv4Addr::from_bits(Ipv4Addr::new(198, 18, 0, 0).to_bits() + count).into();
            let v6 = Ipv6Addr::new(0x2001, 2, 0, 0, 0, 0, 0, 0).to_bits() + u128::from(count);
            let v6 = Ipv6Addr::from_bits(v6).into();
            let (own, other) = if is_ipv4 { (v4, v6) } else { (v6, v4) };
            backend.address = own;
            if both {
                backend.addresses = vec![own, other];
            }
        }
    }
}

/// Resolves the backend DNS names in a change that adds a service or a backend. See
/// [`resolve_backend_names`].
///
/// # Errors
/// Returns a problem for each backend that gets no address.
pub async fn resolve_names_in_config_change(
    state: &State,
    change: &mut Change,
) -> Result<(), Vec<ConfigProblem>> {
    match change {
        Change::ServiceAdd { service } => {
            assign_backend_addresses(
                state,
                vec![(FieldPath::of("service").named(&service.name), service.as_mut())],
            )
            .await
        }
        Change::BackendAdd { service, backend } if backend.dns_name.is_some() => {
            let Some(known) = state.service_named(service) else { return Ok(()) };
            let mut alone = Service { backends: vec![backend.clone()], ..known.config.clone() };
            assign_backend_addresses(state, vec![(FieldPath::of("service").named(service), &mut alone)])
                .await?;
            if let Some(resolved) = alone.backends.pop() {
                *backend = resolved;
            }
            Ok(())
        }
        _ => Ok(()),
    }
}

async fn assign_backend_addresses(
    state: &State,
    mut services: Vec<(FieldPath, &mut Service)>,
) -> Result<(), Vec<ConfigProblem>> {
    let names = services.iter().flat_map(|(_, s)| &s.backends).filter_map(|b| b.dns_name.clone());
    let names: BTreeSet<String> = names.collect();
    if names.is_empty() {
        return Ok(());
    }
    let found = look_up_hosts(names).await;
    let mut problems = Vec::new();
    for (path, service) in &mut services {
        let known = state.service_named(&service.name);
        let written = service.backends.iter().filter(|b| b.dns_name.is_none());
        let each = written.flat_map(|b| b.all_addresses().iter().map(|address| (*address, b.port)));
        let mut taken: BTreeSet<(IpAddr, u16)> = each.collect();
        let second_family = service.addresses().iter().find(|vip| vip.is_ipv4() != service.vip.is_ipv4());
        let second_family = second_family.copied().filter(|_| !service.mode.is_proxied());
        let existing = |backend: &Backend| {
            known?.backend_named(&backend.name).filter(|b| b.config.dns_name == backend.dns_name)
        };
        let is_working = |b: &BackendState| known.is_some_and(|s| s.health(b) != Health::Down);
        let mut order: Vec<usize> = (0..service.backends.len()).collect();
        // Start with the backends that can keep their current address. Otherwise a new backend
        // earlier in the list could take that address.
        order.sort_by_key(|at| {
            let backend = &service.backends[*at];
            let all = backend.dns_name.as_ref().and_then(|name| found.get(name)?.as_ref().ok());
            let is_listed = |b: &BackendState| all.is_some_and(|all| all.contains(&b.config.address));
            !existing(backend).is_some_and(|b| is_working(b) || is_listed(b))
        });
        for at in order {
            let backend = &service.backends[at];
            let Some(name) = &backend.dns_name else { continue };
            let existing = existing(backend);
            let before = existing.map(|b| b.config.all_addresses()).unwrap_or_default();
            let given = backend.all_addresses().iter().filter(|address| !address.is_unspecified());
            let wanted: Vec<IpAddr> = before.iter().chain(given).copied().collect();
            let free = |address: &IpAddr| !taken.contains(&(*address, backend.port));
            let kept = |is_compatible: &dyn Fn(&IpAddr) -> bool| {
                before.iter().copied().find(|at| is_compatible(at) && free(at))
            };
            let chosen = |is_compatible: &dyn Fn(&IpAddr) -> bool| match found.get(name) {
                Some(Ok(found)) => {
                    let stays = existing.is_some_and(is_working) && found.iter().any(is_compatible);
                    let listed = choose_address(found, |at| is_compatible(at) && free(at), &wanted);
                    let address = kept(is_compatible).filter(|_| stays).or(listed);
                    (address, "the DNS name has no address that this service can use")
                }
                Some(Err(why)) => (wanted.iter().copied().find(is_compatible), why.as_str()),
                None => (wanted.iter().copied().find(is_compatible), "the DNS lookup did not complete"),
            };
            let is_usable = |address: &IpAddr| can_forward_to(service, *address);
            let (address, why) = chosen(&is_usable);
            // Fall back to the backend's current address, so that an unchanged configuration stays
            // valid even if the DNS name no longer has enough addresses.
            let address = address.or_else(|| kept(&is_usable));
            // The second address is optional, because a name may have addresses of only one family.
            let second_family =
                second_family.and_then(|vip| chosen(&|address| address.is_ipv4() == vip.is_ipv4()).0);
            match address {
                Some(address) => {
                    let port = backend.port;
                    taken.extend([Some(address), second_family].into_iter().flatten().map(|at| (at, port)));
                    let backend = &mut service.backends[at];
                    backend.address = address;
                    backend.addresses =
                        second_family.map_or_else(Vec::new, |second_family| vec![address, second_family]);
                }
                None => problems.push(ConfigProblem {
                    path: path.key("backend").named(&backend.name).key("address"),
                    value: name.clone(),
                    reason: format!(
                        "the DNS name cannot be resolved to a backend address on this node: {why}"
                    ),
                    action: "correct the DNS name, or use an IP address".to_owned(),
                }),
            }
        }
    }
    if problems.is_empty() { Ok(()) } else { Err(problems) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backend_keeps_its_address_while_its_name_resolves_to_it() {
        let ip = |last: u8| IpAddr::from([192, 0, 2, last]);
        let found = BTreeSet::from([ip(1), ip(2), ip(3), "2001:db8::1".parse().unwrap()]);
        let v4 = |at: &IpAddr| at.is_ipv4();
        assert_eq!(choose_address(&found, v4, &[ip(9), ip(3), ip(2)]), Some(ip(3)));
        assert_eq!(choose_address(&found, v4, &[ip(9)]), Some(ip(1)));
        assert_eq!(
            choose_address(&found, |at| v4(at) && *at != ip(1), &[]),
            Some(ip(2)),
            "each backend gets a different address"
        );
        assert_eq!(choose_address(&found, |_| false, &[ip(3)]), None);
    }

    #[tokio::test]
    async fn lookup_resolves_localhost_and_fails_for_an_invalid_name() {
        let found = look_up_hosts(["localhost", "no name at all"].map(str::to_owned).into()).await;
        assert!(found["localhost"].as_ref().unwrap().iter().all(IpAddr::is_loopback));
        assert!(found["no name at all"].is_err());
    }
}
