//! Standalone mode (`solo`) lets one node of a two-node cluster without a witness continue alone;
//! an operator or the setting `no_quorum` allows it in a larger cluster too. This module decides when
//! a node enters the mode and how its peer rejoins. [`crate::pair`] and `docs/internals/solo.md`
//! give the reasoning.
//!
//! ```text
//!           peer exited, or peer unreachable                this node yields to
//!           and network probed, or forced                   another timeline
//!   paired ─────────────────────────────────▶ standalone ───────────────────────┐
//!     ▲                                        │    ▲                           │
//!     │◀───────────────────────────────────────┘    │ peer unreachable and      ▼
//!     │         peer is a voter again               │ network probed, or forced │
//!     └──────────────────────────────────────── store retired, new Raft id ◀────┘
//!               admitted, caught up, promoted
//! ```

use std::collections::BTreeSet;
use std::time::Duration;

use komainu_proto::domain::{GroupId, NodeId, Role};
use komainu_state::Member;
use komainu_state::rules::SafetyRule;
use komainu_state::time::Instant;
use raft::eraftpb::{ConfChange, ConfChangeType, ConfChangeV2, Entry, EntryType};

use super::api::RequestError;
use super::network_check::NetworkCheck;
use super::new_timeline::TimelinePreparation;
use super::pair_status::{OnlyVoterObstacle, TwoNodeClusterStatus};
use super::quorum_loss;
use super::replica::Replica;
use crate::gossip::PeerView;
use crate::lease::LeaseStateMachine;
use crate::pair::{self, PEER_BOOT_TIMEOUT, TwoNodePartitionPolicy};
use crate::raft::RaftId;

/// How long a peer must send heartbeats with an empty store before its old store is considered
/// lost.
const PEER_STORE_LOSS_TIMEOUT: Duration = Duration::from_millis(500);
/// A balancer with a newer secret counts as running for this long after its last notice.
const LOCK_OUT_NOTICE_LIFETIME: Duration = Duration::from_secs(3);

/// The state of entering, resuming or leaving standalone mode.
#[derive(Debug, Default)]
pub(super) struct StandaloneTracker {
    pub(super) network_check: NetworkCheck,
    pub(super) timeline_preparation: TimelinePreparation,
    /// The sequence number of the disk write that starts a new log history (timeline). The node
    /// does nothing in that timeline until the write is on disk.
    pub(super) standalone_start_write_seq: u64,
    /// The ID of the Raft log history that this node is about to start in standalone mode. The
    /// history starts once the write `standalone_start_write_seq` is on disk.
    pending_log_history_id: Option<u64>,
    /// Set once this process may lead as the only voter. The value identifies the latest stall before
    /// that, because a later one makes the node pass the network check again.
    cleared_after_stall: Option<Instant>,
    /// Whether this node has just entered standalone mode, and so can start an election without
    /// waiting for a leader.
    pub(super) campaign_immediately: bool,
    /// The deferral that the lease state machine has.
    published_deferral: Option<BTreeSet<GroupId>>,
}

impl StandaloneTracker {
    /// Prepares to start a new Raft log history with the ID `timeline`. The node sends no message
    /// or heartbeat for that history until the write `base_write` is on disk. Otherwise a crash and
    /// restart could produce two different logs with the same ID.
    pub(super) fn prepare_standalone_log_history(
        &mut self,
        replica: &Replica,
        timeline: u64,
        base_write: u64,
    ) {
        self.standalone_start_write_seq = base_write;
        self.clear_for_leadership(replica);
        self.campaign_immediately = true;
        self.pending_log_history_id = Some(timeline);
    }

    /// Records that this node has been elected. It need not probe before it leads again.
    pub(super) fn record_leadership(&mut self, replica: &Replica) {
        self.campaign_immediately = false;
        self.clear_for_leadership(replica);
    }

    fn clear_for_leadership(&mut self, replica: &Replica) {
        self.cleared_after_stall = Some(replica.lock_lease_state_machine().last_stall_ended_at());
    }

    /// Takes the ID of the pending Raft log history, once that history's first write is on disk.
    /// `persisted` is the sequence number of the newest completed write.
    pub(super) fn take_persisted_log_history_id(&mut self, persisted: u64) -> Option<u64> {
        self.pending_log_history_id.take_if(|_| persisted >= self.standalone_start_write_seq)
    }

    /// Returns this node's view of its peers with regard to standalone mode, for display.
    pub(super) fn pair_status(&self, replica: &Replica) -> TwoNodeClusterStatus {
        let has_exactly_two_balancers = peer_of_pair(replica).is_some();
        let lease_core = replica.lock_lease_state_machine();
        let only_voter_obstacle = self.only_voter_obstacle(replica, &lease_core);
        let others = peers_dropped_by_forced_standalone(replica, only_voter_obstacle.is_some());
        let shortest =
            others.as_ref().ok().and_then(|all| node_with_latest_heartbeat(replica, &lease_core, all));
        let unreachable_time = shortest.and_then(|(_, unreachable_time)| unreachable_time);
        let unreachable_time =
            unreachable_time.filter(|s| *s >= pair::peer_loss_timeout(&replica.config.timing));
        let (peer, others) = match others {
            Ok(all) => (
                Ok(shortest.map_or(replica.raft_id, |(id, _)| id).node()),
                all.into_iter().map(RaftId::node).collect(),
            ),
            Err(why) => (Err(why), Vec::new()),
        };
        TwoNodeClusterStatus {
            policy: replica.config.two_node_partition_policy,
            no_quorum_policy: replica.config.no_quorum_policy,
            is_quorum_lost: peer.is_ok() && quorum_loss::lost_since(replica, &lease_core).is_some(),
            has_exactly_two_balancers,
            peer,
            other_nodes: others,
            peer_unreachable_duration: unreachable_time,
            gateway_responded: self.network_check.last_probe().and_then(|probe| probe.gateway_responded),
            claimed_groups: self.network_check.claimed_groups(),
            is_waiting_for_backend: self.network_check.groups_to_defer(replica, &lease_core).is_some(),
            deferred_groups: self.network_check.deferral().cloned().unwrap_or_default(),
            only_voter_obstacle,
            is_locked_out: lease_core.gossip().locked_out_at().is_some(),
        }
    }

    /// Returns why this node does not serve every group, if it is the only voter.
    fn only_voter_obstacle(
        &self,
        replica: &Replica,
        lease_core: &LeaseStateMachine,
    ) -> Option<OnlyVoterObstacle> {
        if replica.conf_state.voters != [replica.raft_id.0] {
            None
        } else if lease_core.gossip().locked_out_at().is_some()
            || self.must_probe_before_resuming(replica, lease_core)
        {
            Some(OnlyVoterObstacle::NetworkCheck)
        } else if quorum_loss::must_stand_aside(replica, lease_core) {
            Some(OnlyVoterObstacle::Isolation)
        } else if self.network_check.deferral().is_some() {
            Some(OnlyVoterObstacle::LostBackends)
        } else {
            self.network_check.is_withholding().then_some(OnlyVoterObstacle::ClaimedGroups)
        }
    }

    /// Returns whether this node must enter standalone mode now. Also starts or stops probing the
    /// service network.
    pub(super) fn should_enter(&mut self, replica: &mut Replica) -> bool {
        self.check_deferred_groups(replica);
        let must_probe = self.check_resumption(replica);
        let peer = peer_droppable_for_standalone_mode(replica);
        let lost_since = quorum_loss::wants_to_continue_since(replica)
            .filter(|_| !has_unapplied_change_of_policy(replica));
        let silent_peer: Option<RaftId> = peer.filter(|peer| should_probe_service_network(replica, *peer));
        self.prepare_timeline_during_probe(replica, silent_peer);
        let needs_probe = must_probe || lost_since.is_some() || silent_peer.is_some();
        self.network_check.set_probing(replica, needs_probe);
        let must_enter = peer.is_some_and(|peer| self.may_enter_standalone(replica, peer))
            || lost_since.is_some_and(|since| {
                self.network_check.pass_for_takeover(replica, &replica.lock_lease_state_machine(), since)
            });
        self.publish_deferral(replica);
        must_enter
    }

    /// Prepares the next timeline while this node waits for `silent_peer`. The probe must be
    /// running already, because a large state takes long to encode and would delay its start.
    fn prepare_timeline_during_probe(&mut self, replica: &mut Replica, silent_peer: Option<RaftId>) {
        let Some(peer) = silent_peer else { return self.timeline_preparation.discard() };
        if self.network_check.is_probing()
            && let Some(wait) = remaining_wait_for_peer(replica, peer)
        {
            self.timeline_preparation.prepare(replica, wait);
        }
    }

    /// Stops withholding and deferring groups.
    pub(super) fn forget_network_check(&mut self, replica: &Replica) {
        self.network_check.forget_claims();
        self.network_check.end_deferral();
        self.publish_deferral(replica);
    }

    /// Passes a changed deferral to the lease state machine. This must happen before this node leads.
    fn publish_deferral(&mut self, replica: &Replica) {
        if self.published_deferral.as_ref() != self.network_check.deferral() {
            self.published_deferral = self.network_check.deferral().cloned();
            replica.lock_lease_state_machine().set_deferral(self.published_deferral.clone());
        }
    }

    /// Decides which groups are still deferred.
    fn check_deferred_groups(&mut self, replica: &Replica) {
        if self.network_check.deferral().is_none() {
            return;
        }
        let lease_core = replica.lock_lease_state_machine();
        if replica.conf_state.voters != [replica.raft_id.0] || has_company(replica, &lease_core) {
            self.network_check.end_deferral();
        } else if lease_core.gossip().rival(replica.now.monotonic).is_none() {
            self.network_check.release_deferred_groups(replica);
        }
    }

    /// Decides whether the only voter may lead again, and whether it still withholds groups. Returns
    /// whether it waits for the network check.
    fn check_resumption(&mut self, replica: &Replica) -> bool {
        let lease_core = replica.lock_lease_state_machine();
        if !replica.is_leader() && lease_core.gossip().rival(replica.now.monotonic).is_some() {
            // The other node may still serve when its heartbeats stop.
            self.cleared_after_stall = None;
            self.network_check.forget_last_probe();
        }
        let (must_probe, stall) =
            (self.must_probe_before_resuming(replica, &lease_core), lease_core.last_stall_ended_at());
        if !must_probe && !self.network_check.is_withholding() {
            return false;
        }
        if replica.conf_state.voters != [replica.raft_id.0] || has_company(replica, &lease_core) {
            self.network_check.forget_claims();
        } else if !must_probe || !self.network_check.pass_for_resumption(replica, &lease_core, stall) {
            return must_probe;
        }
        self.cleared_after_stall = Some(stall);
        false
    }

    /// Returns whether this node must pass the network check before it leads. This applies after a
    /// restart or a stall as the only voter, because another balancer may have entered standalone mode
    /// in the meantime, or the disk may be an old copy. That balancer's heartbeats may not get through,
    /// for example because a switch port does not forward yet.
    pub(super) fn must_probe_before_resuming(
        &self,
        replica: &Replica,
        lease_core: &LeaseStateMachine,
    ) -> bool {
        // A witness answers for no addresses and has no service network to probe.
        let is_serving_alone = replica.is_only_voter_of_several()
            && replica.applied_state.revision > 0
            && !SafetyRule::ProbeAsOnlyVoter.is_disabled();
        (replica.is_standalone() || is_serving_alone)
            && replica.config.identity.role == Role::Balancer
            && self.cleared_after_stall != Some(lease_core.last_stall_ended_at())
    }

    /// Returns whether this node may enter standalone mode.
    ///
    /// Safety: the probe must have begun after this node's promise and leader lease expired. By
    /// then the peer holds no lease under the shared configuration, because its leader lease needs
    /// this node's acknowledgement, and a grant from this node ends with this node's leader lease.
    /// So if the gateway responds and no machine answers for a VIP, the peer is not serving on this
    /// network.
    fn may_enter_standalone(&mut self, replica: &Replica, peer: RaftId) -> bool {
        let (now, timing) = (replica.now.monotonic, &replica.config.timing);
        let lease_core = replica.lock_lease_state_machine();
        if peer_has_exited(replica, &lease_core, peer) {
            return lease_core.may_vote(now);
        }
        let unreachable_time = voter_unreachable_duration(replica, &lease_core, peer);
        let Some(unreachable_time) = unreachable_time.filter(|time| *time >= pair::peer_loss_timeout(timing))
        else {
            return false;
        };
        let probing_time = unreachable_time.saturating_sub(pair::network_probe_delay(timing));
        let not_before = Instant(now.0.saturating_sub(probing_time.as_nanos() as u64))
            .max(lease_core.no_vote_period_ends_at());
        lease_core.may_vote(now) && self.network_check.pass_for_takeover(replica, &lease_core, not_before)
    }

    /// Checks whether an operator may force this node into standalone mode.
    ///
    /// # Errors
    /// Fails if forcing would have no effect, if a quorum may be possible, or if this node's promise
    /// not to vote has not expired.
    pub(super) fn check_may_force(&self, replica: &Replica) -> Result<(), RequestError> {
        let (lease_core, now) = (replica.lock_lease_state_machine(), replica.now.monotonic);
        let (gossip, is_blocked) =
            (lease_core.gossip(), self.only_voter_obstacle(replica, &lease_core).is_some());
        let others =
            peers_dropped_by_forced_standalone(replica, is_blocked).map_err(RequestError::InvalidState)?;
        let name = |node: NodeId| {
            let member = replica.own_state().and_then(|state| state.member(node));
            member.map_or_else(|| format!("node {}", node.0), |m| m.node.name.clone())
        };
        if gossip.locked_out_at().is_some_and(|at| now.duration_since(at) < LOCK_OUT_NOTICE_LIFETIME) {
            return Err(RequestError::InvalidState(
                "a balancer with a newer cluster secret is running. Run `komainu node invite` there, and use the \
                 code with `komainu setup --join` here"
                    .to_owned(),
            ));
        }
        let serving =
            lease_core.peers().find(|p| p.alive && p.is_leader && is_blocked).map(|p| p.identity.id);
        let winner = gossip.winning_node_and_log_history().map(|(node, _)| node);
        if let Some(node) = gossip.rival(now).or(winner).or(serving) {
            return Err(RequestError::InvalidState(format!(
                "{} is running and has taken over. Stop that node first, or repair the network between the nodes",
                name(node)
            )));
        }
        if is_blocked || quorum_loss::lost_since(replica, &lease_core).is_some() {
            return Ok(());
        }
        if let Some((id, unreachable_time)) = node_with_latest_heartbeat(replica, &lease_core, &others)
            && unreachable_time.is_none_or(|s| s < pair::peer_loss_timeout(&replica.config.timing))
        {
            return Err(RequestError::InvalidState(format!(
                "{} is reachable, or was a moment ago. Standalone mode can be forced only when the \
                 reachable nodes have been without a quorum for some time",
                name(id.node())
            )));
        }
        if lease_core.may_vote(now) { Ok(()) } else { Err(RequestError::Busy) }
    }
}

/// Returns whether the only voter is not alone, because every other balancer, or a majority of the
/// members, follows it or has no leader. The network check would then add nothing, and would fail if this
/// node's service link or its gateway were down.
fn has_company(replica: &Replica, lease_core: &LeaseStateMachine) -> bool {
    let (state, last_index) = (&replica.applied_state, replica.raft.raft.raft_log.last_index());
    let is_here = |m: &&Member| {
        let is_free = || {
            lease_core.peer(m.node.id).is_some_and(|p| {
                p.alive
                    && p.applied_index <= last_index
                    // A node without a store may be about to continue from its copy of the state.
                    && (replica.members().any(|id| id == p.raft_id) || !replica.is_standalone())
            }) && lease_core.voting_report_of(m.node.id).is_some_and(|r| replica.is_leader() || !r.has_quorum)
        };
        m.node.id == replica.raft_id.node() || is_free()
    };
    let present: BTreeSet<NodeId> = state.members.iter().filter(is_here).map(|m| m.node.id).collect();
    present.len() * 2 > state.member_node_count()
        || state.members.iter().all(|m| m.node.role != Role::Balancer || present.contains(&m.node.id))
}

/// Returns whether this node is one of a pair that may have two owners in a partition.
pub(super) fn is_pair_preferring_availability(replica: &Replica) -> bool {
    replica.own_state().is_some_and(|state| state.is_pair())
        && replica.config.two_node_partition_policy == TwoNodePartitionPolicy::Availability
}

/// Returns the only other balancer, if one of the two may continue alone. Heartbeats on the service
/// network then keep a failure of the cluster network from causing two owners.
pub(super) fn backup_path_peer(replica: &Replica) -> Option<NodeId> {
    if let [only] = replica.config.peers[..]
        && replica.own_state().is_none_or(|state| !state.is_former_member(only.id, only.address))
    {
        return Some(only.id);
    }
    let state =
        replica.own_state().filter(|state| state.is_pair() || quorum_loss::may_continue_alone(replica))?;
    let balancers = state.members.iter().filter(|m| m.node.role == Role::Balancer).map(|m| m.node.id);
    let others: BTreeSet<NodeId> = balancers.filter(|id| *id != replica.raft_id.node()).collect();
    others.first().copied().filter(|_| others.len() == 1)
}

/// Returns whether an entry that this node has not applied removes it, or adds a third node to its pair.
fn has_unapplied_change_of_policy(replica: &Replica) -> bool {
    let me = replica.raft_id;
    let is_known = |id: u64| replica.applied_state.member(RaftId(id).node()).is_some();
    replica.unapplied_entries().iter().any(|entry| {
        conf_changes(entry).is_none_or(|all| {
            all.into_iter().any(|(kind, id)| {
                id == me.0 && kind == ConfChangeType::RemoveNode
                    || !is_known(id) && replica.applied_state.is_pair()
            })
        })
    })
}

/// Returns when this node must next check on an unreachable peer. The check may start a probe of
/// the service network or a switch to standalone mode.
pub(super) fn next_standalone_check_at(replica: &Replica, lease_core: &LeaseStateMachine) -> Option<Instant> {
    if replica.conf_state.voters.len() > 2 {
        return None;
    }
    let peer = peer_of_pair(replica)?;
    if replica.config.two_node_partition_policy != TwoNodePartitionPolicy::Availability
        && !has_stopped_cleanly(replica, lease_core, peer)
    {
        return None;
    }
    let heard = lease_core.gossip().last_heartbeat_at(peer.node())?;
    let timing = &replica.config.timing;
    let [probe_at, peer_lost_at] =
        [pair::network_probe_delay(timing), pair::peer_loss_timeout(timing)].map(|d| heard.saturating_add(d));
    let due = [lease_core.no_vote_period_ends_at(), probe_at, peer_lost_at];
    due.into_iter().filter(|at| *at > replica.now.monotonic).min()
}

/// Returns how much longer this node waits for an unreachable peer, or `None` if the wait is over.
fn remaining_wait_for_peer(replica: &Replica, peer: RaftId) -> Option<Duration> {
    let lease_core = replica.lock_lease_state_machine();
    let unreachable_time: Duration = voter_unreachable_duration(replica, &lease_core, peer)?;
    pair::peer_loss_timeout(&replica.config.timing).checked_sub(unreachable_time)
}

/// Returns whether this node should probe the service network for VIPs that an unreachable peer
/// still serves. The peer may legitimately serve them during this node's no-vote period, so the
/// probe starts after that period. No probe is needed if the peer's process is known to have
/// exited.
fn should_probe_service_network(replica: &Replica, peer: RaftId) -> bool {
    let lease_core = replica.lock_lease_state_machine();
    let unreachable_time = voter_unreachable_duration(replica, &lease_core, peer);
    unreachable_time.is_some_and(|s| s >= pair::network_probe_delay(&replica.config.timing))
        && replica.now.monotonic >= lease_core.no_vote_period_ends_at()
        && !peer_has_exited(replica, &lease_core, peer)
}

/// Returns the only peer, if this node may automatically continue alone. Under the policy `safety`,
/// the peer must have shut down cleanly. After a restart, such a peer cannot own a group without
/// this node.
fn peer_droppable_for_standalone_mode(replica: &Replica) -> Option<RaftId> {
    let peer = peer_of_pair(replica).filter(|_| !replica.lock_lease_state_machine().gossip().is_removed())?;
    if replica.lock_lease_state_machine().gossip().locked_out_at().is_some() {
        return None;
    }
    let may = match replica.config.two_node_partition_policy {
        TwoNodePartitionPolicy::Availability => true,
        TwoNodePartitionPolicy::Safety => {
            let lease_core = replica.lock_lease_state_machine();
            !lease_core.gossip().is_stepping_down() && has_stopped_cleanly(replica, &lease_core, peer)
        }
    };
    may.then_some(peer)
}

fn has_stopped_cleanly(replica: &Replica, lease_core: &LeaseStateMachine, peer: RaftId) -> bool {
    let was_clean = |p: PeerView| p.stepping_down && p.raft_id == peer;
    SafetyRule::CleanStopOnly.is_disabled()
        || peer_has_exited(replica, lease_core, peer) && lease_core.peer(peer.node()).is_some_and(was_clean)
}

/// Returns whether the peer's process is known to have exited recently. Even a restarted peer
/// cannot own a VIP group yet. It needs this node's acknowledgements until [`PEER_BOOT_TIMEOUT`]
/// has passed. This applies only while this node is a voter, because otherwise the peer is a quorum.
fn peer_has_exited(replica: &Replica, lease_core: &LeaseStateMachine, peer: RaftId) -> bool {
    let (node, validity) = (peer.node(), pair::death_notice_validity(&replica.config.timing));
    replica.is_voter()
        && lease_core.gossip().has_peer_process_exited(node)
        && lease_core
            .gossip()
            .last_heartbeat_at(node)
            .is_some_and(|at| replica.now.monotonic.duration_since(at) < validity)
}

/// Returns how long a voter has been unreachable, or `None` if it is too early to tell.
fn voter_unreachable_duration(
    replica: &Replica,
    lease_core: &LeaseStateMachine,
    peer: RaftId,
) -> Option<Duration> {
    let now = replica.now.monotonic;
    let node = peer.node();
    let peer_loss_timeout = pair::peer_loss_timeout(&replica.config.timing);
    if let Some(p) = lease_core.peer(node).filter(|p| p.alive && p.cluster_id == 0 && p.raft_id != peer)
        && replica.is_voter()
    {
        // The peer has returned with an empty store, so its old Raft id can never vote again.
        return Some(p.alive_for).filter(|steady| *steady >= PEER_STORE_LOSS_TIMEOUT);
    }
    match lease_core.gossip().last_heartbeat_at(node) {
        // The peer's process is known to have exited, so count the timeout as already elapsed.
        Some(at) if lease_core.gossip().has_peer_process_exited(node) => {
            Some(now.duration_since(at) + peer_loss_timeout)
        }
        Some(at) => Some(now.duration_since(at)),
        None => {
            Some(now.duration_since(replica.started_at).checked_sub(PEER_BOOT_TIMEOUT)? + peer_loss_timeout)
        }
    }
}

/// Returns the nodes that forced standalone mode would drop from the cluster. An error explains why
/// the mode cannot be forced. Learners are included, because they may have changes that this node
/// lacks. `is_blocked` says whether this node is the only voter and still does not serve every group.
fn peers_dropped_by_forced_standalone(replica: &Replica, is_blocked: bool) -> Result<Vec<RaftId>, String> {
    let Some(state) = replica.own_state() else {
        return Err("this node does not belong to a cluster yet".to_owned());
    };
    if !replica.is_voter() || is_blocked {
        let members = state.members.iter().map(|m| RaftId(m.raft_id));
        let (own, others): (Vec<_>, Vec<_>) = members.partition(|id| id.node() == replica.raft_id.node());
        return match own.is_empty() || others.is_empty() {
            true => Err("this node is not a member of a cluster with other nodes".to_owned()),
            false => Ok(others),
        };
    }
    if replica.conf_state.voters.len() == 1 {
        return Err("this node is already the only voter, so it needs no other node to serve".to_owned());
    }
    Ok(replica.members().filter(|id| id.node() != replica.raft_id.node()).collect())
}

/// Returns the node in `nodes` whose heartbeat arrived last, and how long it has been unreachable.
/// See [`voter_unreachable_duration`].
fn node_with_latest_heartbeat(
    replica: &Replica,
    lease_core: &LeaseStateMachine,
    nodes: &[RaftId],
) -> Option<(RaftId, Option<Duration>)> {
    nodes
        .iter()
        .map(|id| (*id, voter_unreachable_duration(replica, lease_core, *id)))
        .min_by_key(|(_, unreachable_time)| *unreachable_time)
}

/// Returns the other node if the cluster consists of exactly two balancers, and that node is a voter
/// or this node is not.
fn peer_of_pair(replica: &Replica) -> Option<RaftId> {
    let me = replica.raft_id.node();
    let state = replica.own_state().filter(|_| replica.config.identity.role == Role::Balancer)?;
    let peer = match replica.is_voter() {
        true if replica.conf_state.voters.len() != 2 => None,
        true => replica.voters().find(|v| *v != replica.raft_id),
        false => {
            state.member(me).and(state.members.iter().find(|m| m.node.id != me)).map(|m| RaftId(m.raft_id))
        }
    }?;
    // Ignore a third node that has only requested to join. Both voters must agree to admit it, so
    // an admission would appear in this node's Raft log.
    let third = state.members.iter().any(|m| m.node.id != me && m.node.id != peer.node());
    let is_balancer = state.member(peer.node()).is_none_or(|m| m.node.role == Role::Balancer);
    // This node cannot tell whether a membership change that it has not applied yet was committed.
    let may_change = replica
        .unapplied_entries()
        .iter()
        .any(|e| changes_members_other_than_peer(e, replica.raft_id, peer.node()));
    (peer.node() != me && !third && is_balancer && !may_change).then_some(peer)
}

/// Returns whether an entry would add or remove a third node, or remove this node.
fn changes_members_other_than_peer(entry: &Entry, me: RaftId, peer: NodeId) -> bool {
    conf_changes(entry).is_none_or(|all| {
        all.into_iter().any(|(kind, id)| {
            let node = RaftId(id).node();
            (node != me.node() && node != peer) || (id == me.0 && kind == ConfChangeType::RemoveNode)
        })
    })
}

/// Returns the changes of the Raft configuration in an entry, or `None` if it cannot be decoded.
fn conf_changes(entry: &Entry) -> Option<Vec<(ConfChangeType, u64)>> {
    use prost_raft::Message as _;
    match entry.get_entry_type() {
        EntryType::EntryNormal => Some(Vec::new()),
        EntryType::EntryConfChange => {
            ConfChange::decode(entry.data.as_slice()).ok().map(|c| vec![(c.get_change_type(), c.node_id)])
        }
        EntryType::EntryConfChangeV2 => ConfChangeV2::decode(entry.data.as_slice())
            .ok()
            .map(|c| c.changes.iter().map(|s| (s.get_change_type(), s.node_id)).collect()),
    }
}
