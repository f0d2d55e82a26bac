//! Decides whether failed health checks show failed backends, or only a fault of this node's networks.
//!
//! A node that has lost a network hands its groups to another balancer. Its failed checks are ignored
//! meanwhile, because it would otherwise remove healthy backends as soon as it owned a group again. If no
//! balancer has the network, clients cannot reach its backends, so the failed checks must count.

use std::collections::HashSet;
use std::net::IpAddr;
use std::time::Duration;

use komainu_proto::domain::NodeId;
use komainu_state::api::SelfHealth;
use komainu_state::time::Instant;
use komainu_state::{GroupState, State};

use crate::judge::NetworkJudge;
use crate::peers::{Peer, healths};

/// If a link is down on all nodes, failed health checks are ignored for this long. When a switch restarts,
/// the nodes lose and regain their links at slightly different times.
const LINK_SETTLE_TIME: Duration = Duration::from_secs(1);
/// Missed gateway probes stop counting when they have recurred for this long. A gateway that limits the rate
/// of its responses must not hide a dead backend for ever.
const MAX_MISS_SERIES_DURATION: Duration = Duration::from_secs(10);
/// A series of misses ends after this time without one. The pause is long enough for a health check to count.
const MISS_SERIES_END_DELAY: Duration = Duration::from_secs(8);

/// The recent faults that make this node distrust its health checks.
#[derive(Debug, Default)]
pub struct CheckTrust {
    /// The time since which every balancer has lacked a link.
    shared_link_fault_since: Option<Instant>,
    /// The first and the latest time of the current series of missed gateway probes.
    gateway_misses: Option<(Instant, Instant)>,
}

impl CheckTrust {
    /// Returns whether failed health checks count at `now`, on a node that has reported `health`.
    pub fn counts_failures(
        &mut self,
        judge: &NetworkJudge,
        health: &SelfHealth,
        peers: &[Peer<'_>],
        now: Instant,
    ) -> bool {
        let mut successors = healths(peers).filter(|peer| peer.can_serve());
        let is_link_fault_shared =
            successors.clone().next().is_none() && health.node_faults().is_some_and(|own| own.lacks_link);
        self.shared_link_fault_since =
            is_link_fault_shared.then(|| self.shared_link_fault_since.unwrap_or(now));
        let is_settled = |since: Instant| now.duration_since(since) >= LINK_SETTLE_TIME;
        let has_links = health.can_serve() || self.shared_link_fault_since.is_some_and(is_settled);
        let may_be_cut_off = judge.node_gateway.has_unconfirmed_failure() && self.is_miss_significant(now);
        let is_cut_off = health.gateway_reachable == Some(false)
            && successors.any(|peer| peer.gateway_reachable == Some(true));
        has_links && !may_be_cut_off && !is_cut_off
    }

    /// Records a missed gateway probe, and returns whether it may be the first sign that this node is cut off.
    fn is_miss_significant(&mut self, now: Instant) -> bool {
        let ongoing =
            self.gateway_misses.filter(|(_, latest)| now.duration_since(*latest) < MISS_SERIES_END_DELAY);
        let first = ongoing.map_or(now, |(first, _)| first);
        self.gateway_misses = Some((first, now));
        now.duration_since(first) < MAX_MISS_SERIES_DURATION
    }
}

impl NetworkJudge {
    /// Returns the backends that this node is cut off from while their owners are not.
    pub fn disconnected_backends(&self, me: NodeId, state: &State, peers: &[Peer<'_>]) -> HashSet<IpAddr> {
        let lost = self.interfaces_lost_to_groups();
        let mut ignored = HashSet::new();
        let mut counted = HashSet::new();
        for group in state.groups.iter().filter(|_| !lost.is_empty()) {
            let backends =
                if is_served_by_peer(group, me, state, peers) { &mut ignored } else { &mut counted };
            for (_, used) in
                self.layout.uses_of_group(group.id).filter(|(position, _)| lost.contains(position))
            {
                backends.extend(used.backends.iter().copied());
            }
        }
        &ignored - &counted
    }
}

/// Returns whether another balancer owns a group, and does not report that it may lack a network of it.
fn is_served_by_peer(group: &GroupState, me: NodeId, state: &State, peers: &[Peer<'_>]) -> bool {
    let owner = peers.iter().find(|peer| group.owner == Some(peer.node));
    let readiness =
        owner.and_then(|owner| owner.health?.readiness.as_ref()?.for_group(group.id, state.revision));
    group.owner.is_some_and(|owner| owner != me) && !readiness.unwrap_or_default().may_lack_network()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(milliseconds: u64) -> Instant {
        Instant(milliseconds * 1_000_000)
    }

    /// Misses a probe every `period` seconds for a minute, and returns the seconds in which that counted.
    fn seconds_that_suggest_a_cut_off(period: usize) -> Vec<u64> {
        let mut trust = CheckTrust::default();
        (0..60).step_by(period).filter(|second| trust.is_miss_significant(at(second * 1000))).collect()
    }

    #[test]
    fn gateway_that_keeps_missing_probes_stops_hiding_failed_backends() {
        assert_eq!(seconds_that_suggest_a_cut_off(3), [0, 3, 6, 9]);
    }

    #[test]
    fn each_isolated_miss_suggests_a_cut_off() {
        assert_eq!(seconds_that_suggest_a_cut_off(20), [0, 20, 40]);
    }

    #[test]
    fn node_with_a_link_down_ignores_failed_checks_unless_all_nodes_have_one_down() {
        let with = |service_link_up: bool, inside_link_up: bool| SelfHealth {
            links_up: service_link_up && inside_link_up,
            service_link_up,
            is_forwarding: true,
            ..SelfHealth::default()
        };
        let in_part = with(true, false);
        let cut_off = with(false, true);
        let whole = with(true, true);
        let mut trust = CheckTrust::default();
        let mut counts = |health: &SelfHealth, of_peer: &SelfHealth, milliseconds| {
            let peers = [crate::tests::peer(of_peer)];
            trust.counts_failures(&NetworkJudge::default(), health, &peers, at(milliseconds))
        };
        assert!(counts(&whole, &in_part, 0) && counts(&whole, &whole, 1));
        assert!(!counts(&in_part, &in_part, 100) && !counts(&in_part, &in_part, 1000));
        assert!(counts(&in_part, &in_part, 1100));
        // Another node's links come back up, and then go down again.
        assert!(!counts(&in_part, &whole, 1200));
        assert!(!counts(&in_part, &in_part, 1300) && !counts(&in_part, &in_part, 2200));
        assert!(counts(&in_part, &in_part, 2300));
        assert!(!counts(&cut_off, &in_part, 2400) && !counts(&cut_off, &in_part, 9000));
        assert!(counts(&whole, &in_part, 9100));
    }
}
