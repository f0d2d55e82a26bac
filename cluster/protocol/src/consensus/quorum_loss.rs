//! Recognises that the nodes within reach cannot form a quorum, although some of them may be running.
//!
//! A peer can send heartbeats and still be unable to vote or to store an entry. The evidence is
//! therefore the result and not the cause: for a while, neither this node nor any node that it hears
//! has had a leader that can grant leases. An operator may then force standalone mode, and a balancer
//! whose settings allow it enters that mode after probing the service network.

use std::time::Duration;

use komainu_proto::domain::{NodeId, Role};
use komainu_state::rules::SafetyRule;
use komainu_state::time::Instant;

use super::replica::Replica;
use crate::gossip::VoteObstacle;
use crate::lease::LeaseStateMachine;
use crate::pair::{NoQuorumPolicy, PEER_BOOT_TIMEOUT, TwoNodePartitionPolicy};
use crate::raft::RaftId;

/// The shortest wait for a quorum. A majority in another partition serves well within this time, and
/// then answers the probe.
const MIN_QUORUM_TIMEOUT: Duration = Duration::from_secs(1);
/// With slow timing, the wait lasts for this many election timeouts.
const ELECTION_TIMEOUTS_PER_QUORUM_TIMEOUT: u32 = 3;
/// An election and the demotion of a distant voter take fewer round trips than this.
const ROUND_TRIPS_PER_QUORUM_TIMEOUT: u32 = 12;

/// Returns the time from which the quorum has counted as lost, if it is lost.
pub(super) fn lost_since(replica: &Replica, lease_core: &LeaseStateMachine) -> Option<Instant> {
    let elections = replica.config.timing.max_election_timeout * ELECTION_TIMEOUTS_PER_QUORUM_TIMEOUT;
    let timeout = MIN_QUORUM_TIMEOUT.max(elections);
    let at = match lease_core.gossip().quorum_seen_at().filter(|at| *at >= replica.started_at) {
        Some(at) => at.saturating_add(timeout),
        None => replica.started_at.saturating_add(timeout.max(PEER_BOOT_TIMEOUT)),
    };
    let stranded_since =
        stranded_since(replica, lease_core).or(waits_for_sick_leader_since(replica, lease_core));
    let at = stranded_since.map_or(at, |since| at.min(since.saturating_add(timeout)));
    // A member that has just come back needs time for an election.
    let restored_at = lease_core.gossip().contact_restored_at();
    let at = restored_at.map_or(at, |restored_at| at.max(restored_at.saturating_add(timeout)));
    let is_over = |at: Instant| replica.now.monotonic >= at;
    if !is_over(at)
        || replica.conf_state.voters == [replica.raft_id.0]
        || SafetyRule::QuorumLoss.is_disabled()
    {
        return None;
    }
    Some(at.saturating_add(lease_core.gossip().distant_round_trip() * ROUND_TRIPS_PER_QUORUM_TIMEOUT))
        .filter(|at| is_over(*at))
}

/// Returns since when this node has been the last balancer, if it serves nothing and cannot write. The
/// witness may then lead with a quorum, but can never assign a group to this node.
fn stranded_since(replica: &Replica, lease_core: &LeaseStateMachine) -> Option<Instant> {
    let now = replica.now.monotonic;
    if !replica.disk.cannot_write()
        || replica.config.identity.role != Role::Balancer
        || lease_core.held().holds_any_lease(now)
    {
        return None;
    }
    let balancers = replica.applied_state.members.iter().filter(|m| m.node.role == Role::Balancer);
    let absences = balancers.filter(|m| m.node.id != replica.raft_id.node()).map(|m| {
        let attendance = lease_core.gossip().attendance(m.node.id);
        if attendance.obstacle == Some(VoteObstacle::Unreachable) {
            attendance.absent_for
        } else {
            Duration::ZERO
        }
    });
    Some(Instant(now.0.saturating_sub(absences.min()?.as_nanos() as u64)))
}

/// Returns since when this node has been rejoining a leader that cannot serve now, with no other balancer
/// in reach. The state may never get through that leader's failing network, and this node has a copy.
fn waits_for_sick_leader_since(replica: &Replica, lease_core: &LeaseStateMachine) -> Option<Instant> {
    if replica.cluster_id != 0 || replica.state_copies.best().is_none() {
        return None;
    }
    let balancers: Vec<_> =
        lease_core.peers().filter(|p| p.alive && p.identity.role == Role::Balancer).collect();
    matches!(&balancers[..], [only] if only.is_leader && !only.health.can_serve())
        .then_some(replica.started_at)
}

/// Returns whether this node's settings let it enter standalone mode without an operator.
pub(super) fn may_continue_alone(replica: &Replica) -> bool {
    let (config, me) = (&replica.config, replica.raft_id.node());
    let Some(state) = replica.own_state().filter(|state| state.member(me).is_some()) else { return false };
    let is_allowed = match state.is_pair() {
        true => config.two_node_partition_policy == TwoNodePartitionPolicy::Availability,
        false => config.no_quorum_policy == NoQuorumPolicy::Standalone,
    };
    is_allowed && config.identity.role == Role::Balancer && state.leaving.iter().all(|l| l.node != me)
}

/// Returns since when this node has wanted to continue alone for lack of a quorum. Of the balancers
/// that hear each other, only the best one does.
pub(super) fn wants_to_continue_since(replica: &Replica) -> Option<Instant> {
    let lease_core = replica.lock_lease_state_machine();
    let since = lost_since(replica, &lease_core)?;
    let state = replica.own_state().filter(|state| state.revision > 0)?;
    let rank = |node: NodeId, applied: u64| {
        (lease_core.gossip().health_of(node).is_some_and(|h| h.is_eligible()), applied, node)
    };
    let own_rank = rank(replica.raft_id.node(), replica.applied_state.index);
    let has_better_peer = lease_core.peers().any(|p| {
        let node = p.identity.id;
        !lease_core.gossip().attendance(node).obstacle.is_some_and(VoteObstacle::is_lack_of_contact)
            && state.member(node).is_some()
            && !p.stepping_down
            && lease_core.voting_report_of(node).is_some_and(|report| report.continues_alone)
            && rank(node, p.applied_index) > own_rank
    });
    let is_free = !lease_core.gossip().is_stepping_down()
        && !lease_core.gossip().is_removed()
        && !lease_core.gossip().is_barred_from_voting()
        && lease_core.gossip().winning_node_and_log_history().is_none()
        && lease_core.gossip().rival(replica.now.monotonic).is_none();
    (is_free && !has_better_peer && may_continue_alone(replica)).then_some(since)
}

/// Returns whether the only voter of a larger cluster must not lead, because it reaches neither a
/// member nor its gateway. Another balancer may still hear it, and would otherwise never take over.
pub(super) fn must_stand_aside(replica: &Replica, lease_core: &LeaseStateMachine) -> bool {
    let is_out_of_contact = |id: RaftId| {
        id == replica.raft_id
            || lease_core
                .gossip()
                .attendance(id.node())
                .obstacle
                .is_some_and(VoteObstacle::is_lack_of_contact)
    };
    lease_core.gossip().self_health().gateway_reachable == Some(false)
        && replica.is_only_voter_of_several()
        && (replica.applied_state.solo.is_none()
            || !replica.applied_state.is_pair() && !replica.conf_state.learners.is_empty())
        && may_continue_alone(replica)
        && replica.members().all(is_out_of_contact)
}
