//! Handles misdirected traffic: packets that reach a node which does not hold the lease for their
//! VIP group.
//!
//! A neighbour that missed a failover keeps sending to the former owner, and a router may do so for minutes. When the
//! former owner receives these packets, it requests that the new owner announce the addresses
//! again.
//!
//! The owner waits at least
//! [`MIN_ANNOUNCE_INTERVAL`](komainu_packet::announce::MIN_ANNOUNCE_INTERVAL) after its last
//! announcement, so the requests add nothing to the announcements that follow every failover. A
//! neighbour that never updates its cache causes one announcement per
//! [`DEFEND_INTERVAL`](komainu_packet::announce::DEFEND_INTERVAL).
//!
//! No announcement corrects the sender of packets for a routed VIP, which follows an ICMP redirect
//! or a stale route. Such packets cause a warning if they keep arriving. They are not passed back
//! to the router, because a node without a lease must not forward, and because that would not help
//! while the former owner is down.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use komainu_cluster::{ClusterHandle, ClusterView};
use komainu_packet::lane::SharedPacketDataPath;
use komainu_proto::cluster::{AnnounceQuery, NodeQuery, node_query::Query};
use komainu_proto::diagnostics::Warning;
use komainu_proto::domain::{Announce, GroupId, NodeId};
use komainu_system::lock;
use prost::Message;

/// The interval between checks for misdirected packets, which arrive at a node other than their
/// VIP's owner. The interval also limits how often this node asks the owner to announce the VIP
/// again.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// How long to wait for the owner's response.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(500);
/// Misdirected packets for a routed VIP group cause a warning once they have kept arriving for this
/// long. Routers normally switch to a new owner much faster.
const WARNING_DELAY: Duration = Duration::from_secs(10);
/// The warning ends when no packet has arrived for this time.
const WARNING_CLEAR_DELAY: Duration = Duration::from_secs(30);

/// Holds the warnings about misdirected traffic for routed groups.
#[derive(Debug, Default)]
pub struct MisdirectedTraffic(Mutex<Vec<Warning>>);

impl MisdirectedTraffic {
    /// Returns the current warnings.
    pub fn warnings(&self) -> Vec<Warning> {
        lock(&self.0).clone()
    }
}

/// The arrival times of the first and the last misdirected packet. A packet is misdirected if this
/// node does not hold the lease for its VIP group. The key is the group and its epoch, so that each
/// failover is tracked separately.
#[derive(Debug, Default)]
struct MisdirectedPacketTimes(BTreeMap<(GroupId, u64), (Instant, Instant)>);

impl MisdirectedPacketTimes {
    fn record(&mut self, group_and_epoch: (GroupId, u64), now: Instant) {
        self.0.entry(group_and_epoch).or_insert((now, now)).1 = now;
    }

    fn expire(&mut self, now: Instant) {
        self.0.retain(|_, (_, last)| now.duration_since(*last) < WARNING_CLEAR_DELAY);
    }

    fn is_persistent(&self, group_and_epoch: (GroupId, u64)) -> bool {
        self.0.get(&group_and_epoch).is_some_and(|(first, last)| last.duration_since(*first) >= WARNING_DELAY)
    }

    fn warnings(&self, view: &ClusterView) -> Vec<Warning> {
        let groups = view.state.groups.iter().filter(|group| self.is_persistent((group.id, group.epoch)));
        let names = groups.map(|group| group.config.name.clone());
        names.map(|group| Warning::TrafficMisdirected { node: view.node.name.clone(), group }).collect()
    }
}

/// Checks for misdirected packets for as long as the node runs, and publishes warnings in `status`.
pub async fn monitor_misdirected_packets(
    lane: SharedPacketDataPath,
    cluster: ClusterHandle,
    status: Arc<MisdirectedTraffic>,
) {
    let mut arrivals = MisdirectedPacketTimes::default();
    loop {
        komainu_system::ticks::next_tick(CHECK_INTERVAL).await;
        let view = cluster.cluster_view_watch().borrow().clone();
        let now = Instant::now();
        arrivals.expire(now);
        let mut by_owner: BTreeMap<NodeId, Vec<u32>> = BTreeMap::new();
        // Read the misdirected traffic flag of every VIP group, even if no action follows, because
        // reading the flag also clears it.
        for group in view.state.groups.iter().filter(|g| lane.take_misdirected_traffic_flag(g.id.0)) {
            let Some(owner) = group.owner.filter(|owner| *owner != view.node.id) else { continue };
            if group.config.announce == Announce::Arp {
                by_owner.entry(owner).or_default().push(group.id.0);
            } else if group.config.announce == Announce::Route {
                arrivals.record((group.id, group.epoch), now);
            }
        }
        *lock(&status.0) = arrivals.warnings(&view);
        for (owner, groups) in by_owner {
            tracing::debug!(
                ?groups,
                owner = owner.0,
                "neighbours still send VIP traffic to this node; \
             requesting a new ARP or NDP announcement from the VIP owner"
            );
            let request = NodeQuery { query: Some(Query::Announce(AnnounceQuery { groups })) };
            // If the owner is unreachable or runs an earlier release, the request is repeated for
            // as long as packets arrive.
            let _ = tokio::time::timeout(
                REQUEST_TIMEOUT,
                cluster.query_node(owner, request.encode_to_vec().into()),
            )
            .await;
        }
    }
}

#[cfg(test)]
mod tests {
    use komainu_proto::diagnostics::testing::assert_raised_and_cleared;

    use super::*;
    use crate::testing::{group_toml, standby_view};

    #[test]
    fn misdirected_traffic_is_persistent_only_if_it_continues_within_one_epoch() {
        let (start, group) = (Instant::now(), GroupId(1));
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut arrivals = MisdirectedPacketTimes::default();
        for (epoch, seconds) in [(1, 0), (1, 2), (3, 15), (3, 24)] {
            arrivals.record((group, epoch), at(seconds));
            assert!(!arrivals.is_persistent((group, epoch)));
        }
        arrivals.record((group, 3), at(25));
        arrivals.expire(at(54));
        assert!(arrivals.is_persistent((group, 3)));
        arrivals.expire(at(55));
        assert!(!arrivals.is_persistent((group, 3)));
    }

    #[test]
    fn warning_clears_after_the_packets_stop_arriving() {
        let view = standby_view(&group_toml("192.0.2.100", "announce = \"route\""));
        let (group, start) = (&view.state.groups[0], Instant::now());
        let mut arrivals = MisdirectedPacketTimes::default();
        arrivals.record((group.id, group.epoch), start);
        arrivals.record((group.id, group.epoch), start + WARNING_DELAY);
        let faulty = arrivals.warnings(&view);
        arrivals.expire(start + WARNING_DELAY + WARNING_CLEAR_DELAY);
        assert_raised_and_cleared("traffic_misdirected", faulty, arrivals.warnings(&view));
    }
}
