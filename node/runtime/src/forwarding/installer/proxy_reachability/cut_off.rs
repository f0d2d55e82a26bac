//! Ends the connections through the proxy of a balancer that only the leader still reaches.
//!
//! The leader marks the proxy of an unreachable balancer down. If the balancers have lost only each other, that
//! proxy stays up, and a new owner would forward the earlier connections to it in vain.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Instant;

use komainu_cluster::ClusterView;
use komainu_packet::lane::LinkInfo;
use komainu_proto::domain::NodeId;

use super::link_probe::{PROBE_INTERVAL, probe_link};
use crate::forwarding::installer::unreachable_proxies::listener_proxy_address;

/// A proxy is cut off after this many missed probes in a row. That outlasts the leader's wait for a stalled balancer.
const MISSED_PROBES_UNTIL_CUT_OFF: u32 = 5;

/// Probes the proxies of the balancers whose heartbeats do not arrive. They may only have lost the cluster network.
#[derive(Debug, Default)]
pub(super) struct CutOffProxies {
    missed_probes: BTreeMap<NodeId, u32>,
    last_probe_at: Option<Instant>,
}

impl CutOffProxies {
    /// Sends a probe if one is due, and returns the balancers whose proxies are cut off.
    pub(super) async fn update(
        &mut self,
        view: &ClusterView,
        service_link: impl FnOnce() -> Option<LinkInfo>,
    ) -> BTreeSet<NodeId> {
        let suspects = suspect_proxies(view);
        self.missed_probes.retain(|node, _| suspects.contains_key(node));
        let is_due =
            !suspects.is_empty() && self.last_probe_at.is_none_or(|at| at.elapsed() >= PROBE_INTERVAL);
        if is_due && let Some(link) = service_link() {
            self.last_probe_at = Some(Instant::now());
            let addresses: Vec<IpAddr> = suspects.values().copied().collect();
            let probing = tokio::task::spawn_blocking(move || probe_link(&link, addresses));
            if let Ok(Some(replied)) = probing.await {
                self.record_probe(&suspects, &replied);
            }
        }
        self.nodes()
    }

    fn record_probe(&mut self, suspects: &BTreeMap<NodeId, IpAddr>, replied: &BTreeSet<IpAddr>) {
        for (node, address) in suspects {
            let missed = self.missed_probes.entry(*node).or_default();
            *missed = if replied.contains(address) { 0 } else { missed.saturating_add(1) };
        }
    }

    fn nodes(&self) -> BTreeSet<NodeId> {
        let cut_off = self.missed_probes.iter().filter(|(_, missed)| **missed >= MISSED_PROBES_UNTIL_CUT_OFF);
        cut_off.map(|(node, _)| *node).collect()
    }
}

/// Returns the unreachable balancers whose proxies count as up, each with an address of its proxy.
fn suspect_proxies(view: &ClusterView) -> BTreeMap<NodeId, IpAddr> {
    let Some(listener) = view.state.listeners.first() else { return BTreeMap::new() };
    let unreachable =
        view.members.iter().filter(|m| !m.alive && m.node.id != view.node.id).map(|m| m.node.id);
    let listed = unreachable.filter(|node| view.state.proxies.contains(node));
    listed.map(|node| (node, listener_proxy_address(listener, node))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proxy_is_cut_off_only_while_it_keeps_missing_probes() {
        let address = IpAddr::from([240, 1, 0, 2]);
        let suspects = BTreeMap::from([(NodeId(2), address)]);
        let mut proxies = CutOffProxies::default();
        let states = "----+-----+".chars().map(|result| {
            proxies.record_probe(&suspects, &(result == '+').then_some(address).into_iter().collect());
            if proxies.nodes().is_empty() { '.' } else { 'x' }
        });
        assert_eq!(states.collect::<String>(), ".........x.");
    }
}
