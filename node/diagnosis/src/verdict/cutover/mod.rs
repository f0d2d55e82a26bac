//! The rules for a change that takes over the VIPs of another machine. `docs/internals/cutover.md` has them as a table.
//!
//! Such a site has no earlier traffic to compare with. Its clients were served until now, however, so those that
//! arrive and are not served count as harm. Scanners and crawlers are not served either, and must not count.

mod closed_ports;
mod host_names;
mod rejections;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use komainu_proto::cluster::UnservedClient;
use komainu_proto::domain::{Protocol, Service};
use komainu_proto::verdict::Verdict;
use komainu_state::AddressLists;

use self::closed_ports::ClosedPorts;
pub use self::closed_ports::{VipPort, ports_to_probe};
pub use self::rejections::list_rejected_clients;
use super::totals::{Observations, Totals};
use super::{Finding, MIN_COUNT, Scope};
use crate::traffic::has_http_responses;

/// Only the unserved clients of this latest period count, so that background noise does not add up.
pub const UNSERVED_CLIENT_WINDOW: Duration = Duration::from_secs(20);
const WINDOW_MS: u64 = UNSERVED_CLIENT_WINDOW.as_millis() as u64;
/// A rule that compares with the served clients gives them this long to arrive.
const MIN_COMPARISON_MS: u64 = 4_000;
/// From this number of attempts on, the balancers may have kept only the latest ones.
const MIN_TRUNCATED_COUNT: u64 = 50;
/// Probes are counted on another node, so this many may be left over as apparent clients.
const MAX_LEFTOVER_PROBES: u64 = 2;

/// The part of the configuration that a change has taken over.
#[derive(Clone, Debug, Default)]
pub struct TakenSite {
    /// The VIPs that another machine held.
    pub vips: Vec<IpAddr>,
    /// The services on those VIPs.
    pub services: Vec<Service>,
    /// The names in the cluster's certificates.
    pub certified_names: Vec<String>,
    /// The cluster's address lists.
    pub address_lists: AddressLists,
}

/// What the clients of a take-over show about a rollback.
#[derive(Clone, Debug, Default)]
pub struct CutoverEvidence {
    /// The VIPs on which the cluster has served clients.
    pub served_vips: BTreeSet<IpAddr>,
    /// The ports that the configuration lacks, and that clients may have used on the former holder.
    pub missed_ports: BTreeSet<VipPort>,
    /// Whether the verdict is that clients are harmed.
    pub is_harmed: bool,
}

/// Clients that are not served, and that do not look like scanners or crawlers.
struct Suspicion {
    /// The service, or else the VIP and port.
    place: String,
    count: u64,
    /// Whether it holds however many other clients are served.
    is_certain: bool,
    text: String,
}

/// The clients that have failed in the same way.
#[derive(Default)]
struct Crowd<'a> {
    count: u64,
    addresses: BTreeSet<&'a str>,
    age_ms: u64,
}

/// The clients that the taken site has served.
struct ServedClients<'a> {
    site: &'a TakenSite,
    totals: &'a Totals,
}

/// Judges the clients that the taken site does not serve.
pub(super) fn judge(
    site: &TakenSite,
    observations: &Observations,
    totals: &Totals,
) -> (Vec<Finding>, CutoverEvidence) {
    let served = ServedClients { site, totals };
    let closed_ports = ClosedPorts::new(observations);
    let rejected = observations.current.values().flat_map(|node| &node.rejected_clients);
    let rejected: Vec<&UnservedClient> = rejected.collect();
    let mut suspicions = closed_ports.suspicions(&served);
    suspicions.extend(host_names::suspicions(&served, &rejected, &closed_ports.scanners));
    suspicions.extend(rejections::suspicions(&served, &rejected, &closed_ports.scanners));
    let evidence = CutoverEvidence {
        served_vips: site.vips.iter().copied().filter(|vip| served.is_any_at(*vip)).collect(),
        missed_ports: closed_ports.missed.keys().copied().collect(),
        is_harmed: false,
    };
    let findings = suspicions.into_iter().filter_map(|suspicion| suspicion.into_finding(totals.after_ms));
    (findings.collect(), evidence)
}

/// Returns whether `failures` since the take-over are too many to be noise.
pub(super) fn is_large_share(site: &TakenSite, totals: &Totals, failures: u64) -> bool {
    failures >= MIN_COUNT && ServedClients { site, totals }.is_large_share(failures, totals.after_ms)
}

/// Removes the comparisons that would mislead the other rules. The earlier clients of a service that has moved from a
/// spare address were those of the rehearsal, and the new VIPs bring their own scanners.
pub(super) fn discard_baseline(scope: &Scope, site: &TakenSite, totals: &mut Totals) {
    let is_taken = |name: &str| site.services.iter().any(|service| service.name == name);
    let mut changed = scope.services.iter().filter(|service| service.is_changed);
    if scope.lost_services.is_empty() && changed.all(|service| is_taken(&service.name)) {
        (totals.unmatched, totals.denied) = Default::default();
    }
    let has_moved = |service: &&Service| service.addresses().iter().all(|vip| site.vips.contains(vip));
    for service in site.services.iter().filter(has_moved) {
        if let Some(seen) = totals.services.get_mut(&service.name) {
            (seen.before, seen.steady_rate) = Default::default();
        }
    }
}

impl Suspicion {
    /// Too few clients delay a good verdict, but only at first, because noise may never end.
    fn into_finding(self, watched_ms: u64) -> Option<Finding> {
        if self.count >= MIN_COUNT && (self.is_certain || watched_ms >= MIN_COMPARISON_MS) {
            return Some(Finding::harm(&self.place, self.text));
        }
        (watched_ms < WINDOW_MS).then(|| Finding::new(Verdict::Unknown, self.text))
    }
}

impl<'a> Crowd<'a> {
    /// The number of addresses that one crawler or one forgotten monitor does not explain.
    const MANY_ADDRESSES: usize = 3;

    fn add(&mut self, client: &'a UnservedClient) {
        self.count += client.count;
        self.addresses.insert(&client.address);
        self.age_ms = self.age_ms.max(client.age_ms);
    }

    fn has_many_addresses(&self) -> bool {
        self.addresses.len() >= Self::MANY_ADDRESSES
    }

    fn an_address(&self) -> &str {
        self.addresses.first().copied().unwrap_or_default()
    }
}

impl ServedClients<'_> {
    /// The share of all clients from which the unserved ones are no noise.
    const LARGE_SHARE: f64 = 0.2;

    fn count(&self, service: &Service) -> u64 {
        let Some(seen) = self.totals.services.get(&service.name) else { return 0 };
        let count = seen.after.served + seen.after.redirected;
        match service.protocol {
            // The replies may bypass the balancer.
            Protocol::Udp => count + seen.after.unanswered,
            Protocol::Tcp if has_http_responses(service) => count,
            Protocol::Tcp => count.saturating_sub(MAX_LEFTOVER_PROBES),
        }
    }

    fn is_any_of(&self, is_selected: impl Fn(&Service) -> bool) -> bool {
        self.site.services.iter().any(|service| is_selected(service) && self.count(service) > 0)
    }

    fn is_any_at(&self, vip: IpAddr) -> bool {
        self.is_any_of(|service| service.addresses().contains(&vip))
    }

    /// Returns whether `count` attempts in `period_ms` are a large share of all clients.
    fn is_large_share(&self, count: u64, period_ms: u64) -> bool {
        let served: u64 = self.site.services.iter().map(|service| self.count(service)).sum();
        let served_rate = served as f64 / self.totals.after_ms.max(1) as f64;
        let rate = count as f64 / period_ms.max(1) as f64;
        rate >= (rate + served_rate) * Self::LARGE_SHARE
    }

    fn is_large(&self, crowd: &Crowd<'_>) -> bool {
        let watched_ms = self.totals.after_ms.min(WINDOW_MS);
        let is_truncated = crowd.count >= MIN_TRUNCATED_COUNT;
        self.is_large_share(crowd.count, if is_truncated { crowd.age_ms.min(watched_ms) } else { watched_ms })
    }
}
