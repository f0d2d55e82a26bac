//! Updates the replicated state when a node enters or leaves standalone mode.

use std::sync::Arc;

use komainu_proto::diagnostics::EventData;

use super::change::{Change, Command};
use super::events::{Event, EventKind, truncate_reason};
use super::member::Member;
use super::model::{StandalonePeriod, State};
use crate::author::AUTOMATIC_CHANGE_AUTHOR;
use crate::lineage::recording::is_administrators_change;
use crate::rules::SafetyRule;
use crate::timeline;

/// The replication format of the first release that can skip revision numbers.
const FIRST_FORMAT_THAT_SKIPS_REVISIONS: u8 = 9;

/// The reason why a node enters standalone mode.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StandaloneCause<'a> {
    /// The peer has stopped or is unreachable.
    PeerLost,
    /// This operator has run `komainu node force`.
    Forced(&'a str),
    /// All members are running, but too few of their stores are left for a quorum.
    StoresLost,
}

impl State {
    /// Enters standalone mode, which starts a new log history (timeline) with this node as the only
    /// Raft voter. The other members lose their votes, and their VIP groups unless those have a failover delay.
    ///
    /// # Panics
    /// Panics if `term` is not greater than the previous timeline.
    pub fn enter_standalone(&mut self, term: u64, me: Member, cause: StandaloneCause<'_>, wall_ms: u64) {
        let who = if let StandaloneCause::Forced(who) = cause { who } else { AUTOMATIC_CHANGE_AUTHOR };
        assert!(term > self.timeline, "timeline {term} after {}", self.timeline);
        self.advance_past_empty_log_entry(timeline::log_branch_start_index(term).max(self.index + 1));
        self.timeline = term;
        let node = me.node.id;
        self.solo = Some(StandalonePeriod {
            term,
            node,
            since_ms: wall_ms,
            who: truncate_reason(who).to_owned(),
            revision: self.revision,
            has_operator_changes: false,
            skips_revisions: !SafetyRule::UniqueRevisions.is_disabled(),
        });
        let name = me.node.name.clone();
        self.members.retain(|m| m.node.id != node);
        for other in &mut self.members {
            other.voter = false;
        }
        self.members.push(me);
        self.members.sort_by_key(|m| m.raft_id);
        // Drop the address reservations of other nodes. A reservation normally ends when its node
        // stops answering ARP/ND for the address. A standalone node cannot observe that moment.
        self.held.retain(|h| h.node == node);
        // A new group starts at epoch 1, so only its ID tells it from a group that another timeline creates.
        self.ids.group = self.ids.group.max(timeline::log_branch_base_group_id(term));
        for group in &mut self.groups {
            let group = Arc::make_mut(group);
            group.epoch = group.epoch.max(timeline::log_branch_base_ownership_epoch(term));
            if group.owner == Some(node) {
                // This node stays the owner of the VIP group, but the epoch is incremented. The
                // node needs a new lease and new forwarding tables in standalone mode.
                group.epoch += 1;
                group.assigned_index = self.index;
            } else if cause == StandaloneCause::PeerLost && !group.config.failover_delay().is_zero() {
                // The leader moves the group when the delay has passed. Until then, the unchanged base
                // epoch tells a returning owner that no other node has had the group.
                group.assigned_index = self.index;
            } else {
                group.owner = None;
            }
        }
        if self.members.len() == 1 {
            // A single node has recovered its state, and has no peer to wait for.
            self.solo = None;
        }
        let data = match cause {
            StandaloneCause::PeerLost => EventData::StandaloneStarted { term, forced: false },
            StandaloneCause::Forced(_) => EventData::StandaloneStarted { term, forced: true },
            StandaloneCause::StoresLost => EventData::ClusterRecovered { revision: self.revision },
        };
        self.record_standalone_event(who, wall_ms, &name, data);
    }

    /// Returns the number of the revision that follows `revision`.
    pub(super) fn next_revision_after(&self, revision: u64) -> u64 {
        let next = revision + 1;
        let skips = self.solo.as_ref().is_some_and(|solo| solo.skips_revisions && solo.term % 2 != next % 2);
        next + u64::from(skips)
    }

    /// Updates the standalone state after a change has been applied.
    pub(super) fn update_standalone_state(&mut self, command: &Command, changed: bool) {
        let Some(solo) = &mut self.solo else { return };
        solo.has_operator_changes |= changed && is_administrators_change(command);
        let node = solo.node;
        let Change::MemberPut { member } = &command.change else { return };
        if member.node.id == node {
            return;
        }
        solo.skips_revisions &= member.format >= FIRST_FORMAT_THAT_SKIPS_REVISIONS;
        // The peer has rejoined with a new Raft store, so remove its previous Raft ID from the
        // member list.
        self.members.retain(|m| m.node.id != member.node.id || m.raft_id == member.raft_id);
        if member.voter {
            self.solo = None;
            let name = self.node_name(Some(node));
            let data = EventData::StandaloneEnded { peer: member.node.name.clone() };
            self.record_standalone_event(&command.who, command.wall_ms, &name, data);
        }
    }

    fn record_standalone_event(&mut self, who: &str, wall_ms: u64, subject: &str, data: EventData) {
        self.push_event(Event::new(self.index, wall_ms, who, EventKind::Member, subject, data));
    }
}

#[cfg(test)]
mod tests {
    use komainu_proto::domain::{NodeId, Role};

    use super::*;
    use crate::node_identity::NodeIdentity;

    fn member(id: u64, raft_id: u64, voter: bool) -> Member {
        let address = std::net::SocketAddr::from(([10, 0, 0, id as u8], 7800));
        let node = NodeIdentity { id: NodeId(id), name: format!("lb{id}"), role: Role::Balancer, address };
        Member { raft_id, node, voter, format: 0 }
    }

    fn two_node_cluster_state() -> State {
        let mut state = State::default();
        let document = crate::samples::three_backend_document();
        let apply = Change::Apply { document, if_revision: None, confirm_within_ms: None };
        let own = |change| Command::from_leader(0, change);
        state.apply(1, &own(apply)).unwrap();
        state.apply(2, &own(Change::MemberPut { member: member(1, 0x1_0001, true) })).unwrap();
        state.apply(3, &own(Change::MemberPut { member: member(2, 0x1_0002, true) })).unwrap();
        let group = state.groups[0].id;
        state.apply(4, &own(Change::Assign { group, node: NodeId(2), epoch: 1 })).unwrap();
        state
    }

    #[test]
    fn standalone_mode_starts_with_one_voter_no_other_owners_and_higher_counters() {
        let mut state = two_node_cluster_state();
        state.enter_standalone(8, member(1, 0x2_0001, true), StandaloneCause::PeerLost, 77);
        assert_eq!((state.timeline, state.index), (8, 8 << 32));
        assert!(state.groups.iter().all(|g| g.owner.is_none() && g.epoch >= 8 << 12));
        let voters: Vec<u64> = state.members.iter().filter(|m| m.voter).map(|m| m.raft_id).collect();
        assert_eq!(voters, [0x2_0001]);
        assert!(state.events.back().unwrap().data.code() == "standalone_started");
        // The state survives encoding and decoding.
        assert_eq!(State::decode(&state.encode()).unwrap(), state);
    }

    #[test]
    fn standalone_mode_ends_when_the_peer_votes_again() {
        let mut state = two_node_cluster_state();
        state.enter_standalone(8, member(1, 0x2_0001, true), StandaloneCause::PeerLost, 77);
        let own = |change| Command::from_leader(0, change);
        let next = |state: &State| state.index + 1;
        state.apply(next(&state), &own(Change::MemberPut { member: member(2, 0x5_0002, false) })).unwrap();
        assert!(state.solo.is_some());
        assert_eq!(state.members.len(), 2);
        state.apply(next(&state), &own(Change::MemberPut { member: member(2, 0x5_0002, true) })).unwrap();
        assert_eq!((state.solo.clone(), state.timeline), (None, 8));
    }

    #[test]
    fn only_operator_changes_mark_the_standalone_period_as_modified() {
        let mut state = two_node_cluster_state();
        state.enter_standalone(9, member(2, 0x2_0002, true), StandaloneCause::Forced("operator"), 77);
        let group = state.groups[0].id;
        let epoch = state.groups[0].epoch + 1;
        let assign = Change::Assign { group, node: NodeId(2), epoch };
        state.apply(state.index + 1, &Command::from_leader(0, assign)).unwrap();
        assert!(!state.solo.as_ref().unwrap().has_operator_changes);
        let mut document = crate::samples::three_backend_document();
        document.services.pop();
        let apply = Change::Apply { document, if_revision: None, confirm_within_ms: None };
        state.apply(state.index + 1, &Command::from_leader(0, apply)).unwrap();
        assert!(state.solo.as_ref().unwrap().has_operator_changes);
    }
}
