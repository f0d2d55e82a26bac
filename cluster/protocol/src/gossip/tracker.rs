//! Combines the parts of the gossip layer, and answers questions about the nodes.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use komainu_proto::domain::NodeId;
use komainu_state::api::{HealthObservation, SelfHealth};
use komainu_state::readiness::Readiness;
use komainu_state::time::Instant;
use komainu_state::timing::Timing;

use super::attendance::QuorumEvidence;
use super::health_results::HealthCheckResults;
use super::identity_conflicts::IdentityConflicts;
use super::limits::peer_unreachable_timeout;
use super::liveness::Liveness;
use super::local_node::{LocalNode, StoreStatus};
use super::pacing::{Pace, Pacing};
use super::peer_timing::PeerTimings;
use super::peers::PeerTable;
use super::rejected_peers::{ForeignActivity, RejectedPeers};
use super::reported_changes::ReportedChanges;
use super::rivals::Rivals;
use super::timeline::LogDivergenceTracker;
use crate::config::Config;
use crate::raft::RaftId;

/// This node's own status, and the latest reports of the other nodes.
#[derive(Debug)]
pub struct Gossip {
    pub(super) timing: Timing,
    pub(super) started_at: Instant,
    /// The latest time that the lease state machine has seen.
    pub(crate) now: Instant,
    pub(crate) peer_timings: PeerTimings,
    pub(crate) local_node: LocalNode,
    pub(crate) pacing: Pacing,
    pub(crate) peers: PeerTable,
    pub(crate) rejected_peers: RejectedPeers,
    pub(crate) log_divergence_tracker: LogDivergenceTracker,
    pub(crate) rivals: Rivals,
    pub(crate) reported_changes: ReportedChanges,
    pub(crate) quorum_evidence: QuorumEvidence,
    pub(crate) identity_conflicts: IdentityConflicts,
    pub(crate) liveness: Liveness,
    pub(crate) health_check_results: HealthCheckResults,
}

impl Gossip {
    pub(crate) fn new(config: &Config, me: RaftId, cluster: u64, now: Instant) -> Gossip {
        let timing = config.timing;
        let mut peers = PeerTable::new(peer_unreachable_timeout(&timing));
        let configured = config.peers.iter().map(|p| (p.id, p.address)).collect();
        peers.set_permanent_peers(&BTreeMap::new(), &configured, now);
        let mut peer_timings = PeerTimings::new(timing, now);
        peer_timings.own_format = config.replication_format;
        peer_timings.record_earlier_promise(config.earlier_promise_duration);
        Gossip {
            timing,
            started_at: now,
            now,
            peer_timings,
            local_node: LocalNode::new(config, me, cluster),
            pacing: Pacing::new(timing, now),
            peers,
            rejected_peers: RejectedPeers::default(),
            log_divergence_tracker: LogDivergenceTracker::default(),
            rivals: Rivals::default(),
            reported_changes: ReportedChanges::default(),
            quorum_evidence: QuorumEvidence::default(),
            identity_conflicts: IdentityConflicts::default(),
            liveness: Liveness::new(now),
            health_check_results: HealthCheckResults::default(),
        }
    }

    /// Lets `change` edit the status of the store, and sends heartbeats at once if the peers must know.
    pub(crate) fn update_store_status(&mut self, now: Instant, change: impl FnOnce(&mut StoreStatus)) {
        let before = self.local_node.store.clone();
        change(&mut self.local_node.store);
        let store = &self.local_node.store;
        if store.has_failed {
            self.liveness.record_store_failure(now);
        }
        if store.cannot_write != before.cannot_write {
            self.liveness.set_cannot_write(store.cannot_write, now);
        }
        if store.last_persisted_seq != before.last_persisted_seq {
            self.identity_conflicts.set_last_persisted_seq(store.last_persisted_seq);
        }
        self.identity_conflicts.diverged_peers.clone_from(&store.diverged_peers);
        if (store.cannot_write, store.chosen_founder_node)
            != (before.cannot_write, before.chosen_founder_node)
        {
            self.peers.schedule_heartbeats();
        }
    }

    /// Sets the nodes that always receive heartbeats: the members and the peers in the node file.
    pub(crate) fn set_permanent_peers(
        &mut self,
        mut members: BTreeMap<NodeId, SocketAddr>,
        mut configured: BTreeMap<NodeId, SocketAddr>,
    ) {
        members.remove(&self.local_node.identity.id);
        configured.remove(&self.local_node.identity.id);
        self.peers.set_permanent_peers(&members, &configured, self.now);
    }

    /// Returns this node's Raft id.
    pub fn raft_id(&self) -> RaftId {
        self.local_node.raft_id
    }

    /// Returns the active timing settings.
    pub fn timing(&self) -> &Timing {
        &self.timing
    }

    /// Returns the interval at which the nodes send heartbeats, which is the shortest in their timing
    /// settings.
    pub(crate) fn shared_heartbeat_interval(&self) -> Duration {
        self.peer_timings.heartbeat_interval()
    }

    /// Returns the longest lease that is safe under the timing settings of all nodes.
    pub(crate) fn shared_longest_safe_lease(&self) -> Duration {
        self.peer_timings.longest_safe_lease()
    }

    /// Returns whether this node is shutting down.
    pub fn is_stepping_down(&self) -> bool {
        self.local_node.status.stepping_down
    }

    /// Returns the time after which this node's heartbeats report its shutdown.
    pub(crate) fn stepping_down_since(&self) -> Option<Instant> {
        self.local_node.stepping_down_since
    }

    /// Returns when a balancer last reported that this node's secret is retired.
    pub(crate) fn locked_out_at(&self) -> Option<Instant> {
        self.local_node.locked_out_at
    }

    /// Returns the health that determines whether this node is eligible to own a group.
    pub fn self_health(&self) -> &SelfHealth {
        self.liveness.health()
    }

    /// Returns the nodes that have a copy of this node's flows, or `None` if this node does not
    /// send its flows.
    pub fn synced_standbys(&self) -> Option<&[NodeId]> {
        self.local_node.status.synced_standbys.as_deref()
    }

    /// Returns whether the cluster is quiet. The Raft thread is woken when this ends.
    pub fn is_quiet(&self) -> bool {
        self.pacing.pace != Pace::Full
    }

    /// Returns the latest time at which the Raft thread had a reason to sleep.
    pub(crate) fn last_quiet_at(&self) -> Instant {
        self.pacing.last_quiet_at
    }

    /// Returns the address at which this node reaches a peer.
    pub fn peer_address(&self, node: NodeId) -> Option<SocketAddr> {
        self.peers.get(node).map(|peer| peer.address.current())
    }

    /// Returns the address at which datagrams reach a peer.
    pub(crate) fn datagram_address(&self, node: NodeId) -> Option<SocketAddr> {
        self.peers.get(node).map(|peer| peer.address.for_datagrams())
    }

    /// Returns when the newest heartbeat of `node` arrived, even if that node's Raft log has
    /// diverged in standalone mode.
    pub fn last_heartbeat_at(&self, node: NodeId) -> Option<Instant> {
        self.log_divergence_tracker
            .last_heard_at(node)
            .max(self.peers.last_heartbeat(node).map(|h| h.received_at))
    }

    /// Returns when this machine last resumed after a stall or a pause.
    pub(crate) fn resumed_at(&self) -> Option<Instant> {
        self.liveness.resumed_at()
    }

    /// Returns whether the newest process of `node` is known to have exited, even if that node's
    /// Raft log has diverged in standalone mode.
    pub(crate) fn has_peer_process_exited(&self, node: NodeId) -> bool {
        let peer = self.peers.get(node).filter(|p| p.is_dead());
        peer.and_then(|p| p.last_heartbeat.as_ref())
            .is_some_and(|h| self.last_heartbeat_at(node) == Some(h.received_at))
    }

    /// Returns the health that this node or a peer has reported most recently.
    pub(crate) fn health_of(&self, node: NodeId) -> Option<&SelfHealth> {
        match node == self.local_node.identity.id {
            true => Some(self.liveness.health()),
            false => Some(&self.peers.last_heartbeat(node)?.heartbeat.health),
        }
    }

    /// Returns the readiness that this node or a peer has reported most recently.
    pub fn readiness_of(&self, node: NodeId) -> Option<&Readiness> {
        self.health_of(node)?.readiness.as_deref()
    }

    /// Returns the health check results in a peer's newest heartbeat. Peers send only results that
    /// differ from the replicated health states.
    pub fn peer_health_check_results(&self, id: NodeId) -> &[HealthObservation] {
        self.peers.last_heartbeat(id).map_or(&[], |h| &h.heartbeat.health_check_results)
    }

    /// Returns the local health check results that differ from the replicated health states.
    pub(crate) fn unreplicated_check_results(&self) -> impl Iterator<Item = &HealthObservation> + '_ {
        self.health_check_results.unreplicated_results()
    }

    /// Returns whether every member is known to read the replication format `format`.
    pub(crate) fn can_every_member_read(&self, format: u8) -> bool {
        self.peer_timings.own_format >= format
            && self.peers.can_every_member_read(format, self.raft_id().node())
    }

    /// Returns whether every node that gets this node's messages is known to read the format `format`.
    pub fn can_every_peer_read(&self, format: u8) -> bool {
        self.local_node.cluster_id != 0
            && self.can_every_member_read(format)
            && self.peers.recipients().all(|(node, _)| self.peers.can_read(node, format))
    }

    /// Returns the reason why an encoded command cannot be replicated yet, or `None` if every
    /// member can decode it. A member that cannot decode a committed command would have to stop.
    pub fn unsupported_command_reason(&self, command: &[u8]) -> Option<String> {
        self.peers.unsupported_command_reason(command, &self.local_node)
    }

    /// Returns a node that serves another timeline or is about to. See [`super::rivals`].
    pub(crate) fn rival(&self, now: Instant) -> Option<NodeId> {
        self.rivals.current(&self.timing, now)
    }

    /// Returns the nodes that now belong to another cluster, and whether each of them leads or owns
    /// a group there.
    pub(crate) fn nodes_in_other_cluster(&self, now: Instant) -> Vec<(NodeId, ForeignActivity)> {
        let window = self.timing.max_election_timeout.as_nanos() as u64;
        self.rejected_peers.nodes_in_other_cluster(Instant(now.0.saturating_sub(window)))
    }

    /// Returns the node whose Raft log will replace this node's diverged log, together with the ID
    /// of the winning log history. During the replacement, this node holds no leases and waits for
    /// the Raft thread to retire the store.
    pub(crate) fn winning_node_and_log_history(&self) -> Option<(NodeId, u64)> {
        self.log_divergence_tracker.winning_node_and_log_history()
    }

    /// Returns whether this node must ignore Raft messages from node `id`. It must do so if the
    /// sender belongs to another cluster or has timing settings that this node cannot work with.
    pub(crate) fn must_ignore_raft_messages(&self, id: RaftId) -> bool {
        self.rejected_peers.must_ignore_raft_messages(id, self.local_node.cluster_id != 0)
    }

    /// Returns the node to diagnose after a heartbeat from `source` failed to decrypt. This is the
    /// node configured at that address. Returns `None` if that node also sends valid heartbeats or
    /// was diagnosed recently.
    pub fn peer_needing_decrypt_diagnosis(&self, source: SocketAddr, now: Instant) -> Option<NodeId> {
        self.peers
            .find_unreachable_by_address(source, now)
            .filter(|node| self.rejected_peers.should_diagnose_decrypt_failure(*node, now))
    }

    /// Returns whether `source` is a duplicate process that uses the id of `node`. The votes of
    /// such a process must not count.
    pub fn is_duplicate_process(&self, node: NodeId, source: SocketAddr) -> bool {
        self.identity_conflicts.is_known_duplicate_process(node, source, self.now)
    }

    /// Returns whether this node must neither vote nor acknowledge heartbeats, because it is locked out
    /// or because of [`IdentityConflicts::is_barred_from_voting`].
    pub(crate) fn is_barred_from_voting(&self) -> bool {
        self.local_node.locked_out_at.is_some()
            || self.identity_conflicts.is_barred_from_voting(&self.local_node, &self.timing, self.now)
    }

    /// Returns whether this node's Raft store is an old copy. An old copy contains fewer writes
    /// than the node once reported to its peers.
    pub(crate) fn is_store_outdated(&self) -> bool {
        self.identity_conflicts.is_store_outdated(&self.local_node)
    }

    /// Returns whether the leader reports that this node is no longer a member.
    pub fn is_removed(&self) -> bool {
        self.identity_conflicts.is_removed()
    }

    /// Returns the reason why this process must exit, or `None` if it may continue.
    pub fn exit_reason(&self) -> Option<String> {
        self.identity_conflicts.exit_reason()
    }
}
