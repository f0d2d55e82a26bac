//! Looks up the DNS names of a change while the change is reviewed.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use komainu_proto::domain::Service;
use komainu_state::{PoolName, PoolRecord};

use super::lookup::{self, DnsLookupTarget};
use super::pools::records_of_usable_ip_family;

/// Returns the addresses of each host name that can be resolved.
pub async fn look_up_addresses(names: BTreeSet<String>) -> BTreeMap<String, BTreeSet<IpAddr>> {
    let results = lookup::look_up_hosts(names).await.into_iter();
    results.filter_map(|(name, addresses)| Some((name, addresses.ok()?))).collect()
}

/// Returns the current records of each service's `backend_dns`, by service name. A name that cannot
/// be resolved has no records.
pub async fn look_up_pools(services: Vec<Service>) -> BTreeMap<String, Vec<PoolRecord>> {
    let mut jobs = Vec::new();
    for service in services {
        jobs.push(async move { (service.name.clone(), look_up_pool(&service).await.unwrap_or_default()) });
    }
    lookup::run_with_concurrency_limit(jobs).await
}

async fn look_up_pool(service: &Service) -> Option<Vec<PoolRecord>> {
    let target = match PoolName::parse(service.backend_dns.as_ref()?).ok()? {
        PoolName::Addresses { host, port } => DnsLookupTarget::Host(host.to_owned(), port),
        PoolName::Srv(name) => {
            DnsLookupTarget::Srv { name: name.to_owned(), needs_ipv4: service.vip.is_ipv4() }
        }
    };
    let found =
        lookup::repeat_lookup_until_endpoints_stable(&target, &BTreeSet::new(), &BTreeMap::new()).await;
    records_of_usable_ip_family(service, &found.ok()?.responses.into_iter().flatten().collect()).ok()
}
