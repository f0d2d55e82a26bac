//! Decides which members vote. Every member does, except as a last resort.
//!
//! Any two of three voters are a quorum, so a reboot moves no vote. But the loss of a second node would
//! end the quorum, even after a clean stop or days after the first failure. While the leader has a
//! quorum, it prevents that by turning voters into learners.
//!
//! | situation | voters |
//! |---|---|
//! | one of three nodes stops, or is absent for less than the absence timeout | all three |
//! | it stays away, or a second node is about to stop | only the leading balancer, because two voters would both be needed |
//! | leadership is about to move from the only voter | also the next leader |
//! | three nodes are present again, or the last balancer stops | all three, in one step |
//!
//! Safety: each step is an ordinary Raft configuration change under the membership rule
//! ([`super::membership`]), so a wrong decision can cost availability but never causes two owners.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::time::Duration;

use komainu_proto::domain::{NodeId, Role};
use komainu_state::State;
use komainu_state::rules::SafetyRule;

use super::replica::Replica;
use super::standalone;
use crate::gossip::{Attendance, PeerView, VoteObstacle};
use crate::lease::LeaseStateMachine;
use crate::raft::RaftId;

/// Releases with this replication format or a later one let the votes follow the living nodes.
const FIRST_FORMAT_WITH_MOVING_VOTES: u8 = 9;
/// Releases with this replication format or a later one can promote two nodes in one step.
const FIRST_FORMAT_WITH_JOINT_PROMOTION: u8 = 10;
/// The smallest number of voters that survives the failure of any one of them.
const MIN_REDUNDANT_VOTERS: usize = 3;
/// A node gets its vote back after it has been present for this long.
const RETURN_DELAY: Duration = Duration::from_millis(500);
/// A learner can be promoted when it is at most this many log entries behind. It receives the missing
/// entries during the promotion.
const MAX_PROMOTION_LAG: u64 = 16;

/// Returns whether the votes of this cluster follow the living nodes. A pair has standalone mode
/// instead, and a cluster without a configuration is still forming.
pub(crate) fn votes_can_move(state: &State, lease_core: &LeaseStateMachine) -> bool {
    // The witness of a single balancer cannot help in any failure, so the balancer must not need it.
    let roles = || state.members.iter().map(|m| m.node.role);
    let has_idle_witness = roles().any(|role| role == Role::Balancer)
        && roles().any(|role| role == Role::Witness)
        && state.leaving.is_empty();
    let has_three_nodes = state.member_node_count() >= MIN_REDUNDANT_VOTERS;
    state.revision > 0
        && (state.solo.is_none() || has_three_nodes && can_promote_two(lease_core))
        && (has_three_nodes || has_idle_witness)
        && lease_core.gossip().can_every_member_read(FIRST_FORMAT_WITH_MOVING_VOTES)
}

/// Returns whether every member can complete the promotion of two nodes.
pub(super) fn can_promote_two(lease_core: &LeaseStateMachine) -> bool {
    lease_core.gossip().can_every_member_read(FIRST_FORMAT_WITH_JOINT_PROMOTION)
}

/// Returns whether the learner `id` has nearly the whole log of this leader.
pub(super) fn has_caught_up(replica: &Replica, id: RaftId) -> bool {
    let raft = &replica.raft.raft;
    raft.prs()
        .get(id.0)
        .is_some_and(|p| p.matched > 0 && p.matched + MAX_PROMOTION_LAG >= raft.raft_log.last_index())
}

/// Returns whether a majority of the voters may be able to store a new entry.
pub(super) fn can_commit(replica: &Replica) -> bool {
    let lease_core = replica.lock_lease_state_machine();
    let cannot_store = |id: &RaftId| match lease_core.gossip().attendance(id.node()).obstacle {
        _ if *id == replica.raft_id => replica.disk.cannot_write() && !replica.pending_writes.is_bypassed,
        Some(VoteObstacle::CannotWrite) => !standalone::is_pair_preferring_availability(replica),
        obstacle => obstacle == Some(VoteObstacle::NotReplicating),
    };
    !cannot_store(&replica.raft_id)
        && replica.voters().filter(cannot_store).count() * 2 < replica.conf_state.voters.len()
}

/// The leader's view of one voter or learner.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Seat {
    pub(super) id: RaftId,
    role: Role,
    pub(super) is_voter: bool,
    /// Whether the node could vote and store an entry right now.
    pub(super) is_present: bool,
    is_too_far: bool,
    /// Whether the node is too far away, and the leader has had no lease for a whole round trip. A
    /// leader that has only stopped receiving would no longer count the node as present by then.
    fails_to_renew_lease: bool,
    /// Whether the node is shutting down or being removed.
    is_departing: bool,
    /// How long the node has been shutting down, or else how long it has been present.
    unchanged_for: Duration,
    /// Whether the node is being removed, or has been absent for so long that it should not vote.
    is_gone: bool,
    /// Whether a learner may be promoted now.
    is_promotable: bool,
}

impl Seat {
    /// Returns whether the node will keep renewing the leader's lease.
    fn is_dependable(&self) -> bool {
        self.is_present && !self.is_too_far && !self.is_departing
    }

    /// Returns whether both seats belong to one node, which has lost its store.
    fn shares_node_with(&self, other: &Seat) -> bool {
        self.id != other.id && self.id.node() == other.id.node()
    }
}

/// One step towards the wanted voters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum VoteChange {
    /// Promotes one learner, or two at once.
    Promote(RaftId, Option<RaftId>),
    Demote(RaftId),
}

/// Returns the voters and learners, beginning with this leader.
pub(super) fn seats(replica: &Replica) -> Vec<Seat> {
    let lease_core = replica.lock_lease_state_machine();
    let (state, me) = (&replica.applied_state, replica.raft_id);
    let is_leaving = |id: RaftId| state.leaving.iter().any(|l| l.node == id.node());
    let own = Seat {
        id: me,
        role: replica.config.identity.role,
        is_voter: true,
        is_present: true,
        is_too_far: false,
        fails_to_renew_lease: false,
        is_departing: lease_core.gossip().is_stepping_down() || is_leaving(me),
        unchanged_for: Duration::ZERO,
        is_gone: false,
        is_promotable: false,
    };
    let other = |id: RaftId| {
        let Attendance { obstacle, present_for, absent_for, stopping_for, round_trip, is_too_far, .. } =
            lease_core.gossip().attendance(id.node());
        let peer = lease_core.peer(id.node()).filter(|p| p.raft_id == id);
        let is_present = obstacle.is_none() && peer.as_ref().is_some_and(|p| !p.is_store_outdated);
        let is_voter = replica.conf_state.voters.contains(&id.0);
        // The node may have restarted behind a partial partition after its clean stop.
        let runs_unheard = obstacle == Some(VoteObstacle::Unreachable)
            && peer.as_ref().is_some_and(|p| p.since_last_heartbeat > absent_for + RETURN_DELAY);
        Seat {
            id,
            role: state.member(id.node()).map_or(Role::Witness, |m| m.node.role),
            is_voter,
            is_present,
            is_too_far,
            fails_to_renew_lease: is_too_far
                && round_trip.is_some_and(|time| !lease_core.gossip().had_quorum_within(time)),
            is_departing: is_leaving(id) || peer.is_some_and(|p| p.stepping_down) && !runs_unheard,
            unchanged_for: stopping_for.unwrap_or(present_for),
            is_gone: is_leaving(id)
                || !is_present && (!is_voter || absent_for >= replica.config.absence_timeout),
            is_promotable: is_present && present_for >= RETURN_DELAY && has_caught_up(replica, id),
        }
    };
    std::iter::once(own).chain(replica.members().filter(|id| *id != me).map(other)).collect()
}

/// Returns the next change of the voters. `next_leader` is the node to which the leader wants to
/// transfer leadership.
pub(super) fn next_vote_change(
    seats: &[Seat],
    next_leader: Option<NodeId>,
    can_promote_two: bool,
) -> Option<VoteChange> {
    let count = |is_counted: fn(&Seat) -> bool| seats.iter().filter(|s| s.is_voter && is_counted(s)).count();
    if count(|s| s.is_present) * 2 <= count(|_| true) {
        return None;
    }
    let wanted = wanted_voters(seats, next_leader);
    let others = || seats.iter().skip(1).filter(|s| s.is_voter != wanted.contains(&s.id));
    // The order keeps a majority of the voters present after every step but the last. It relies least on
    // a node that has just returned, and on the node that stopped first, which may exit at any moment.
    let has_other_vote = |s: &Seat| seats.iter().any(|other| other.is_voter && other.shares_node_with(s));
    let mut promoted: Vec<&Seat> = others().filter(|s| !s.is_voter && !has_other_vote(s)).collect();
    promoted.sort_by_key(|s| (!s.is_present, s.is_departing, s.is_too_far, Reverse(s.unchanged_for)));
    if let Some(first) = promoted.first() {
        let second = promoted.get(1).filter(|_| can_promote_two && count(|_| true) == 1);
        return Some(VoteChange::Promote(first.id, second.map(|s| s.id)));
    }
    let demoted = others()
        .filter(|s| s.is_voter)
        .min_by_key(|s| (s.is_present, !s.is_departing, !s.is_too_far, Reverse(s.unchanged_for)));
    demoted.map(|s| VoteChange::Demote(s.id))
}

fn wanted_voters(seats: &[Seat], next_leader: Option<NodeId>) -> BTreeSet<RaftId> {
    let leader = seats[0];
    let voters = || seats.iter().filter(|s| s.is_voter);
    let has_balancer = seats.iter().any(|s| s.role == Role::Balancer && s.is_present && !s.is_departing);
    if !has_balancer && !SafetyRule::LastStopReturnsVotes.is_disabled() {
        return voters_after_last_stop(seats);
    }
    // A stop or a distant voter is about to cost the quorum or the lease, so the leader cannot wait
    // for the nodes that have been absent only briefly.
    let is_urgent = !has_dependable_majority(voters())
        && voters().any(|s| {
            s.is_departing
                || s.is_present && s.fails_to_renew_lease && !SafetyRule::NearMajority.is_disabled()
        });
    let is_replaced = |s: &Seat| seats.iter().any(|new| new.is_promotable && new.shares_node_with(s));
    let stays = |s: &&Seat| if is_urgent { s.is_dependable() } else { !s.is_gone && !is_replaced(s) };
    let staying: Vec<&Seat> = seats.iter().filter(|s| s.id == leader.id || stays(s)).collect();
    let may_vote_alone = leader.role == Role::Balancer || SafetyRule::BalancerVotesLast.is_disabled();
    let mut wanted: BTreeSet<RaftId> = if SafetyRule::TakeVote.is_disabled() {
        voters().map(|s| s.id).collect()
    } else if node_count(staying.iter().copied()) >= MIN_REDUNDANT_VOTERS && !leader.is_departing {
        staying.iter().filter(|s| s.is_voter).map(|s| s.id).collect()
    } else if may_vote_alone && !leader.is_departing {
        BTreeSet::from([leader.id])
    } else {
        voters().map(|s| s.id).collect()
    };
    let grown = || staying.iter().copied().filter(|s| s.is_voter || s.is_promotable && !s.is_departing);
    if node_count(grown().filter(|s| s.is_present)) >= MIN_REDUNDANT_VOTERS
        && has_dependable_majority(grown())
        && !SafetyRule::ReturnVote.is_disabled()
    {
        wanted.extend(grown().map(|s| s.id));
    }
    let is_next_leader =
        |s: &&Seat| Some(s.id.node()) == next_leader && (s.is_voter && s.is_present || s.is_promotable);
    wanted.extend(seats.iter().filter(is_next_leader).map(|s| s.id));
    wanted
}

/// Returns the voters for a cluster in which no balancer is left to serve. If the last balancer kept
/// the only vote and did not boot again, the other nodes could not start without an operator.
fn voters_after_last_stop(seats: &[Seat]) -> BTreeSet<RaftId> {
    let mut wanted: BTreeSet<RaftId> = seats.iter().filter(|s| s.is_voter).map(|s| s.id).collect();
    // Another running node must learn of the change, or only this node could restart the cluster.
    // A stopping node may exit at any moment, so the only voter does not make itself depend on one.
    let can_store = |s: &Seat| s.is_present && (!s.is_departing || wanted.len() > 1);
    if node_count(seats.iter()) >= MIN_REDUNDANT_VOTERS && seats.iter().skip(1).any(can_store) {
        let mut learners: Vec<&Seat> = seats.iter().filter(|s| !s.is_voter).collect();
        learners.sort_by_key(|s| (!s.is_present, s.is_departing, s.role == Role::Witness));
        let missing = MIN_REDUNDANT_VOTERS.saturating_sub(wanted.len());
        wanted.extend(learners.into_iter().take(missing).map(|s| s.id));
    }
    wanted
}

fn has_dependable_majority<'a>(seats: impl Iterator<Item = &'a Seat>) -> bool {
    let (dependable, others): (Vec<&Seat>, Vec<&Seat>) = seats.partition(|s| s.is_dependable());
    dependable.len() > others.len()
}

/// Counts nodes. A node that has lost its store has two seats for a while.
fn node_count<'a>(seats: impl Iterator<Item = &'a Seat>) -> usize {
    seats.map(|s| s.id.node()).collect::<BTreeSet<_>>().len()
}

/// Returns whether a stopping node must keep running, because the leader is still changing the voters
/// on its account.
pub(super) fn must_wait_for_vote_change(replica: &Replica, lease_core: &LeaseStateMachine) -> bool {
    let (state, voters) = (&replica.applied_state, replica.conf_state.voters.len());
    let timing = &replica.config.timing;
    if !votes_can_move(state, lease_core)
        || !lease_core.gossip().had_quorum_within(timing.max_election_timeout * 2)
        || lease_core.gossip().is_removed()
        || !replica.members().any(|id| id == replica.raft_id)
        || replica.disk.cannot_write()
        || SafetyRule::WaitForVoteChange.is_disabled()
    {
        return false;
    }
    let is_present = |id: NodeId| {
        replica.members().any(|m| m.node() == id) && lease_core.gossip().attendance(id).obstacle.is_none()
    };
    let present: Vec<_> = lease_core.peers().filter(|p| is_present(p.identity.id)).collect();
    if present.iter().any(|p| p.identity.role == Role::Balancer && !p.stepping_down) {
        return replica.is_voter() && !others_keep_quorum(replica, lease_core, &present);
    }
    let can_grow = replica.members().count() >= MIN_REDUNDANT_VOTERS
        && present.iter().any(|p| !p.stepping_down || voters > 1)
        && !SafetyRule::LastStopReturnsVotes.is_disabled();
    let is_unknown_to_a_peer = replica.is_leader() && present.iter().any(|p| p.applied_index < state.index);
    can_grow && (voters < MIN_REDUNDANT_VOTERS || replica.is_joint() || is_unknown_to_a_peer)
}

/// Returns whether the `present` voters keep the leader's lease without this stopping node. They must
/// have heard of the stop, so that of two nodes which stop at the same time, at least one waits.
fn others_keep_quorum(replica: &Replica, lease_core: &LeaseStateMachine, present: &[PeerView]) -> bool {
    let leader = lease_core.leader_status().leader().map(|(id, _)| id.node());
    let report = leader.and_then(|leader| lease_core.voting_report_of(leader)).unwrap_or_default();
    let is_dependable = |p: &&PeerView| {
        let attendance = lease_core.gossip().attendance(p.identity.id);
        // A distant witness finds both balancers too far away.
        let is_too_far = attendance.is_too_far && replica.config.identity.role == Role::Balancer;
        replica.conf_state.voters.contains(&p.raft_id.0)
            && !p.stepping_down
            && !is_too_far
            && attendance.answered_at > lease_core.gossip().stepping_down_since()
            && !report.members_out_of_contact.contains(&p.identity.id)
    };
    present.iter().filter(is_dependable).count() * 2 > replica.conf_state.voters.len()
        && !replica.conf_state.voters_outgoing.contains(&replica.raft_id.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses seats such as `Bv Wl`: role, voter or learner, and then `a` (absent briefly), `g` (gone),
    /// `d` (departing), `f` (far), `o` (unchanged for longer) or `n` (a new store of node 2). Returns the
    /// voters after each step, as positions.
    fn steps(text: &str, next_leader: Option<u64>, can_promote_two: bool) -> Vec<String> {
        let seat = |(n, word): (u64, &str)| Seat {
            id: RaftId::new(NodeId(if word.contains('n') { 2 } else { n }), n),
            role: if word.starts_with('B') { Role::Balancer } else { Role::Witness },
            is_voter: word.contains('v'),
            is_present: !word.contains(['a', 'g']),
            is_too_far: word.contains('f'),
            fails_to_renew_lease: word.contains('f'),
            is_departing: word.contains('d'),
            unchanged_for: Duration::from_secs(word.contains('o').into()),
            is_gone: word.contains('g'),
            is_promotable: !word.contains(['a', 'g']),
        };
        let mut seats: Vec<Seat> = (1..).zip(text.split(' ')).map(seat).collect();
        let step = || {
            let changed = match next_vote_change(&seats, next_leader.map(NodeId), can_promote_two)? {
                VoteChange::Promote(first, second) => [Some(first), second],
                VoteChange::Demote(id) => [Some(id), None],
            };
            for seat in seats.iter_mut().filter(|s| changed.contains(&Some(s.id))) {
                seat.is_voter = !seat.is_voter;
                seat.is_gone |= !seat.is_voter && !seat.is_present;
            }
            Some((1..).zip(&seats).filter(|(_, s)| s.is_voter).map(|(n, _)| n.to_string()).collect())
        };
        std::iter::from_fn(step).take(8).collect()
    }

    #[test]
    fn votes_move_only_as_a_last_resort_and_keep_a_majority_present() {
        for (seats, next_leader, expected) in [
            ("Bv Bv Wv", None, &[][..]),
            ("Bv Wv", None, &["1"]),
            ("Bvd Wl", None, &[]),
            ("Bv Bv Wva", None, &[]),
            ("Bv Bv Wvf", None, &[]),
            ("Bv Bvd Wv", None, &[]),
            ("Bv Bvda Wv", None, &[]),
            ("Bvd Bv Wv", Some(2), &[]),
            ("Bv Bv Wvg", None, &["12", "1"]),
            ("Bv Bvd Wva", None, &["12", "1"]),
            ("Bv Bvdo Wvd", None, &["13", "1"]),
            ("Bv Bvd Wvdo", None, &["12", "1"]),
            ("Bv Bva Wvf", None, &["13", "1"]),
            ("Bv Bva Wvg", None, &[]),
            ("Bv Bl Wlg", None, &[]),
            ("Bv Bl Wl", None, &["123"]),
            ("Bv Bl Wlf", None, &["123"]),
            ("Bv Blf Wlf", None, &[]),
            ("Bv Bva Wv Bln", None, &["13", "134"]),
            ("Bvd Bl Wlg", Some(2), &["12"]),
            ("Bvd Blg Wl", None, &["123"]),
            ("Bvd Blg Wlg", None, &[]),
            ("Wv Bv Bvg", None, &[]),
            ("Bv Bv Wv Bvg Wvg", None, &["1235", "123"]),
            ("Bv Bv Wvd Bva Wva", None, &["1235", "123"]),
        ] {
            assert_eq!(steps(seats, next_leader, true), expected, "{seats}");
        }
    }

    #[test]
    fn node_that_has_just_returned_is_promoted_last_beside_an_earlier_release() {
        assert_eq!(steps("Bv Bl Wlo", None, false), ["13", "123"]);
        assert_eq!(steps("Bv Blo Wl", None, false), ["12", "123"]);
    }
}
