//! Compares the discovered backends of each service with the records of its `backend_dns`.

use std::time::Instant;

use komainu_proto::diagnostics::Warning;
use komainu_proto::domain::{Health, Service};
use komainu_state::{Change, PoolName, PoolRecord, ServiceState, State, max_dns_backends};

use super::diff::{BackendDnsDiff, BackendUpdate, DnsNameState, DnsNameStates, EndpointsInUse};
use super::lookup::{DnsLookupTarget, RecordsByEndpoint};

/// Returns each service that discovers backends through DNS. Each item also holds the `backend_dns`
/// setting, as text and in parsed form.
fn services_with_dns_discovery(
    state: &State,
) -> impl Iterator<Item = (&ServiceState, &String, DnsLookupTarget)> {
    state.services.iter().filter(|service| !service.is_further).filter_map(|service| {
        let name = service.config.backend_dns.as_ref()?;
        let source = match PoolName::parse(name).ok()? {
            PoolName::Addresses { host, port } => DnsLookupTarget::Host(host.to_owned(), port),
            PoolName::Srv(name) => {
                DnsLookupTarget::Srv { name: name.to_owned(), needs_ipv4: service.config.vip.is_ipv4() }
            }
        };
        Some((&**service, name, source))
    })
}

/// Adds the endpoints of the backends that were discovered through DNS to `in_use`.
pub(super) fn add_endpoints_in_use(state: &State, in_use: &mut EndpointsInUse) {
    for (service, _, source) in services_with_dns_discovery(state) {
        in_use.entry(source).or_default().extend(service.pool_records().iter().map(|record| record.endpoint));
    }
}

/// Finds the services whose discovered backends no longer match the DNS records.
pub(super) fn find_changed_dns_pools(
    state: &State,
    names: &DnsNameStates,
    now: Instant,
    findings: &mut BackendDnsDiff,
) {
    for (service, name, source) in services_with_dns_discovery(state) {
        let Some(known) = names.get(&source) else { continue };
        let unresolved = |reason: String| Warning::BackendPoolUnresolved {
            service: service.config.name.clone(),
            name: name.clone(),
            reason,
        };
        match desired_pool_records(state, service, name, known, now, findings) {
            Ok(records) if records == service.pool_records() => {}
            Ok(records) => findings.backend_updates.push(BackendUpdate {
                change: Change::PoolResolved { service: service.id, name: name.clone(), records },
                unresolved_name_warning: unresolved(String::new()),
            }),
            Err(reason) => _ = findings.warnings.insert(unresolved(reason)),
        }
    }
}

/// Returns the DNS records that a service's backends should match. Adds warnings about unusable
/// records to `findings`.
///
/// # Errors
/// Fails if DNS has no usable record. The service then keeps its backends.
fn desired_pool_records(
    state: &State,
    service: &ServiceState,
    name: &str,
    known: &DnsNameState,
    now: Instant,
    findings: &mut BackendDnsDiff,
) -> Result<Vec<PoolRecord>, String> {
    let mut records =
        records_of_usable_ip_family(&service.config, known.latest_records.as_ref().map_err(String::clone)?)?;
    let found = records.len();
    for backend in service.configured_backends().filter(|backend| !backend.is_withdrawn_from_dns()) {
        let is_down = service.health(backend) == Health::Down;
        let record = backend.discovery.map(|discovery| discovery.record);
        records
            .extend(record.filter(|record| known.history.is_in_grace_period(record.endpoint, is_down, now)));
    }
    let selection = findings.nodes.select_dns_records(state, service, &records);
    let (service_name, name) = (service.config.name.clone(), name.to_owned());
    if let Some((endpoint, reason)) = selection.rejected_endpoints.first_key_value() {
        let address = if endpoint.port() == 0 { endpoint.ip().to_string() } else { endpoint.to_string() };
        if selection.rejected_endpoints.len() >= found {
            return Err(format!("the DNS name has no usable address ({address}: {reason})"));
        }
        let (service, name, reason) = (service_name.clone(), name.clone(), reason.clone());
        findings.warnings.insert(Warning::BackendPoolAddressUnusable { service, name, address, reason });
    }
    let limit = max_dns_backends(&service.config);
    // Warn only if DNS itself returns more records than the service's backend limit. Backends that
    // are being removed also count towards that limit, but only briefly.
    if selection.hit_backend_limit && found > limit {
        findings.warnings.insert(Warning::BackendPoolFull {
            service: service_name,
            name,
            limit: limit as u64,
        });
    }
    Ok(selection.records)
}

/// Returns the DNS records that have the same address family as the service's VIP. If there are
/// none, a proxied service uses the other family. The families are never mixed, because a
/// dual-stack machine would count as two backends.
pub(super) fn records_of_usable_ip_family(
    service: &Service,
    records: &RecordsByEndpoint,
) -> Result<Vec<PoolRecord>, String> {
    let is_ipv4 = service.vip.is_ipv4();
    let (same, other): (Vec<PoolRecord>, Vec<PoolRecord>) =
        records.values().partition(|record| record.endpoint.is_ipv4() == is_ipv4);
    let usable = if same.is_empty() && service.mode.is_proxied() { other } else { same };
    match usable.is_empty() {
        true => Err(format!("it has no {} address", if is_ipv4 { "IPv4" } else { "IPv6" })),
        false => Ok(usable),
    }
}
