//! Admits, promotes and removes cluster members.
//!
//! Safety (membership rule, see [`crate::lease`]): each configuration change affects one node, so
//! every majority before the change overlaps every majority after it. The next change of voters
//! waits until any lease based on the earlier configuration has expired.
//!
//! A single voter gains two others at once, through Raft's joint configuration. Its quorums consist of
//! the former voter and a majority of the three, so they overlap the quorums of both sides.

use std::time::Duration;

use komainu_proto::domain::NodeId;
use komainu_state::rules::SafetyRule;
use komainu_state::time::Instant;
use komainu_state::{Change, Command, MAX_MEMBERS, Member};
use raft::eraftpb::{ConfChangeSingle, ConfChangeTransition, ConfChangeType, ConfChangeV2};

use super::leadership::Leadership;
use super::replica::Replica;
use super::standalone;
use super::voters::{self, Seat, VoteChange};
use crate::gossip::PeerView;
use crate::raft::RaftId;

/// A node with a new store must send heartbeats for this long. Only then is its old Raft id
/// removed.
const OLD_RAFT_ID_REMOVAL_DELAY: Duration = Duration::from_millis(500);
/// Minimum interval between two proposals that correct a member's identity.
const IDENTITY_UPDATE_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The leader's state for membership changes.
#[derive(Debug, Default)]
pub(super) struct Membership {
    /// The time at which the leader last proposed an update of a member's name, role or address.
    identity_update_proposed_at: Option<Instant>,
}

impl Membership {
    /// Proposes the next membership change, if one is due. Only the leader calls this.
    /// `next_leader` is the node to which it wants to transfer leadership.
    pub(super) fn propose_next_change(
        &mut self,
        replica: &mut Replica,
        leadership: &mut Leadership,
        next_leader: Option<NodeId>,
    ) {
        // Safety (membership rule): change the membership one step at a time. The previous change
        // must be applied, and all leases from the previous set of voters must have expired.
        if replica.raft.raft.has_pending_conf()
            || !replica.is_voter()
            || replica.applied_state.index < leadership.term_start_index
            || replica.voters_changed_recently()
        {
            return;
        }
        if replica.is_joint() {
            return leave_joint_configuration(replica);
        }
        let present: Vec<PeerView> = replica.lock_lease_state_machine().peers().filter(|p| p.alive).collect();
        let votes_can_move =
            voters::votes_can_move(&replica.applied_state, &replica.lock_lease_state_machine());
        let seats = if votes_can_move { voters::seats(replica) } else { Vec::new() };
        if let Some(id) =
            next_member_to_remove(replica, &present).filter(|id| !is_needed_for_quorum(&seats, *id))
        {
            let change = Change::MemberRemove { raft_id: id.0 };
            return propose_conf_change(replica, ConfChangeType::RemoveNode, &[id], change);
        }
        let put = |p: &PeerView, voter| {
            let member =
                Member { raft_id: p.raft_id.0, node: (*p.identity).clone(), voter, format: p.format };
            Change::MemberPut { member }
        };
        let can_promote_two = voters::can_promote_two(&replica.lock_lease_state_machine());
        match voters::next_vote_change(&seats, next_leader, can_promote_two) {
            Some(VoteChange::Promote(id, second)) if may_promote(replica) => {
                let Some(change) = set_vote(replica, id, true) else { return };
                let ids: Vec<RaftId> = std::iter::once(id).chain(second).collect();
                return propose_conf_change(replica, ConfChangeType::AddNode, &ids, change);
            }
            Some(VoteChange::Demote(id)) => {
                let Some(change) = set_vote(replica, id, false) else { return };
                return propose_conf_change(replica, ConfChangeType::AddLearnerNode, &[id], change);
            }
            _ => {}
        }
        let mut with_fixed_votes = present.iter().filter(|_| !votes_can_move && may_promote(replica));
        if let Some(p) = with_fixed_votes.find(|p| should_promote_to_voter(replica, p)) {
            return propose_conf_change(replica, ConfChangeType::AddNode, &[p.raft_id], put(p, true));
        }
        if let Some(p) = present.iter().find(|p| should_admit_peer(replica, p)) {
            return propose_conf_change(replica, ConfChangeType::AddLearnerNode, &[p.raft_id], put(p, false));
        }
        let now = replica.now.monotonic;
        if self
            .identity_update_proposed_at
            .is_none_or(|at| now.duration_since(at) >= IDENTITY_UPDATE_RETRY_INTERVAL)
            && let Some(change) = next_member_list_update(replica, &present)
        {
            self.identity_update_proposed_at = Some(now);
            leadership.propose(replica, change, "");
        }
    }
}

/// Returns whether this leader may give another node a vote. A sole voter that cannot write would then
/// depend on that node, and could commit no further change of voters.
fn may_promote(replica: &Replica) -> bool {
    !replica.disk.cannot_write()
        || standalone::is_pair_preferring_availability(replica)
        || SafetyRule::NoPromotionInMemory.is_disabled()
}

/// Returns whether the other voters would lack a quorum without `id`. The absent ones among them must
/// then lose their votes first.
fn is_needed_for_quorum(seats: &[Seat], id: RaftId) -> bool {
    let rest = || seats.iter().filter(|s| s.is_voter && s.id != id);
    seats.iter().any(|s| s.id == id && s.is_present)
        && rest().filter(|s| s.is_present).count() * 2 <= rest().count()
}

fn is_node_leaving(replica: &Replica, node: NodeId) -> bool {
    replica.applied_state.leaving.iter().any(|l| l.node == node)
}

fn is_learner(replica: &Replica, id: RaftId) -> bool {
    replica.conf_state.learners.contains(&id.0)
}

fn next_member_to_remove(replica: &Replica, present: &[PeerView]) -> Option<RaftId> {
    replica.members().filter(|id| *id != replica.raft_id).find(|id| {
        if is_node_leaving(replica, id.node()) {
            // Wait until the leases granted to the node have expired, because a later leader would
            // not know about them.
            let owns = replica.applied_state.groups.iter().any(|g| g.owner == Some(id.node()));
            return !owns
                && replica.lock_lease_state_machine().leader_status().last_grant_expiry_for(id.node())
                    <= replica.now.monotonic;
        }
        if id.node() == replica.raft_id.node() {
            // This is the Raft id that this node had before losing its store. This node is the
            // leader, so it already votes under its new id. The old id can therefore be removed.
            return true;
        }
        // The node has returned with a new store. Keep the old voter until the new id is a voter,
        // so that the cluster does not lose its majority in between.
        present.iter().any(|p| {
            p.identity.id == id.node()
                && p.raft_id != *id
                // A late heartbeat from a process that has exited must not be taken as evidence
                // that the node has a new Raft store.
                && p.alive_for >= OLD_RAFT_ID_REMOVAL_DELAY
                && (is_learner(replica, *id) || replica.conf_state.voters.contains(&p.raft_id.0))
        })
    })
}

fn should_promote_to_voter(replica: &Replica, p: &PeerView) -> bool {
    is_learner(replica, p.raft_id)
        && p.cluster_id == replica.cluster_id
        && !is_node_leaving(replica, p.identity.id)
        && voters::has_caught_up(replica, p.raft_id)
}

fn should_admit_peer(replica: &Replica, p: &PeerView) -> bool {
    let (id, state) = (p.identity.id, &replica.applied_state);
    if replica.members().any(|m| m == p.raft_id)
        || is_node_leaving(replica, id)
        || state.members.len() >= MAX_MEMBERS
    {
        return false;
    }
    // The whole identity must match the join request, so that another machine with the same id is
    // not admitted.
    let is_join_requested = state.joining.iter().any(|j| j.node == *p.identity);
    let member = state.members.iter().any(|m| m.node.id == id);
    let configured = replica.configured_peers().any(|c| c.id == id);
    // A node that has this cluster's Raft store but is not a member must have been removed earlier.
    // It is readmitted only at an operator's request.
    is_join_requested || member || (configured && p.cluster_id == 0)
}

/// Returns the next correction to the replicated member list. The list must match the Raft
/// configuration, and the name, role, address and format that each node reports.
fn next_member_list_update(replica: &Replica, present: &[PeerView]) -> Option<Change> {
    let members = &replica.applied_state.members;
    // Entering standalone mode drops the other nodes from the Raft configuration without a Raft
    // configuration change. They must therefore be removed from the replicated member list
    // separately.
    let is_back = |m: &Member| replica.members().any(|id| id.node() == m.node.id);
    let departed = |m: &&Member| {
        replica.members().all(|id| id.0 != m.raft_id) && (is_node_leaving(replica, m.node.id) || is_back(m))
    };
    if let Some(departed) = members.iter().find(departed) {
        return Some(Change::MemberRemove { raft_id: departed.raft_id });
    }
    members.iter().find_map(|m| {
        let reported = if m.raft_id == replica.raft_id.0 {
            replica.own_member_entry(replica.raft_id)
        } else {
            let peer = present.iter().find(|p| p.raft_id.0 == m.raft_id)?;
            Member { node: (*peer.identity).clone(), format: peer.format, ..m.clone() }
        };
        let member = Member { voter: m.voter, ..reported };
        (member != *m).then_some(Change::MemberPut { member })
    })
}

/// Returns the change that records in the member list whether `id` votes.
fn set_vote(replica: &Replica, id: RaftId, voter: bool) -> Option<Change> {
    let member = replica.applied_state.members.iter().find(|m| m.raft_id == id.0)?;
    Some(Change::MemberPut { member: Member { voter, ..member.clone() } })
}

/// Completes the promotion of two nodes. The first entry has recorded only one of them in the member list.
fn leave_joint_configuration(replica: &mut Replica) {
    let is_recorded =
        |id: &RaftId| replica.applied_state.members.iter().any(|m| m.raft_id == id.0 && m.voter);
    let change = replica.voters().find(|id| !is_recorded(id)).and_then(|id| set_vote(replica, id, true));
    let context = change.map(|change| Command::from_leader(replica.now.unix_time_ms, change).encode());
    let _ = replica.raft.propose_conf_change(context.unwrap_or_default(), ConfChangeV2::default());
}

fn propose_conf_change(replica: &mut Replica, kind: ConfChangeType, ids: &[RaftId], change: Change) {
    let single = |id: &RaftId| ConfChangeSingle { change_type: kind.into(), node_id: id.0 };
    // The `raft` crate would leave a joint configuration at once, while older leases are still valid.
    let transition = if ids.len() > 1 { ConfChangeTransition::Explicit } else { ConfChangeTransition::Auto };
    let conf_change = ConfChangeV2 {
        transition: transition.into(),
        changes: ids.iter().map(single).collect(),
        ..ConfChangeV2::default()
    };
    let command = Command::from_leader(replica.now.unix_time_ms, change).encode();
    // If the proposal fails, the next call finds the same change still due.
    let _ = replica.raft.propose_conf_change(command, conf_change);
}
