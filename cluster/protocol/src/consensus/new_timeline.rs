//! Builds the first state of a timeline, both to start the timeline and to prepare its snapshot.
//!
//! Encoding the snapshot takes milliseconds, and its file needs two of the four disk syncs of a takeover.
//! The survivor of a pair therefore does both while it still waits for its peer.
//!
//! Safety: the preparation changes neither the replica nor the contents of the store, and no decision
//! depends on it. A node that takes over builds the state again, and uses the prepared snapshot only if
//! the two states are equal.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use komainu_proto::domain::NodeId;
use komainu_state::{StandaloneCause, State, formats};
use raft::eraftpb::{ConfState, HardState, Snapshot};

use super::api::Output;
use super::replica::{Replica, encode_snapshot};
use crate::pair;
use crate::raft::{RaftId, SnapshotData};

/// The first state of a timeline records when standalone mode began. A node that is at most this late
/// records the expected time instead, so that the prepared snapshot still fits.
const MAX_START_DELAY_MS: u64 = 100;

/// A Raft log history (timeline) with this node as the only voter, which has not started yet.
#[derive(Debug, PartialEq)]
pub(super) struct NewTimeline {
    /// The first term, which identifies the timeline.
    pub(super) term: u64,
    /// This node's Raft ID in the timeline.
    pub(super) raft_id: RaftId,
    cluster_id: u64,
    state: State,
    former_voters: BTreeSet<NodeId>,
}

impl NewTimeline {
    /// Returns the timeline that this node would start at the wall clock time `unix_time_ms`.
    ///
    /// The whole log is included. Every entry that a pair has committed is on both disks, even if this
    /// node does not know that it is committed. A node without a store starts from its copy of the state.
    fn new(replica: &Replica, cause: StandaloneCause<'_>, unix_time_ms: u64) -> NewTimeline {
        let (cluster_id, mut state): (u64, State) = match replica.state_copies.best() {
            Some(copy) if replica.cluster_id == 0 => (copy.cluster_id, State::clone(&copy.state)),
            _ => (replica.cluster_id, replica.state_with_unapplied_entries()),
        };
        // The voters change, so only the members give every node the same order.
        let former_voters: BTreeSet<NodeId> =
            state.members.iter().map(|m| m.node.id).chain(replica.voters().map(RaftId::node)).collect();
        let heard_term: u64 = replica.lock_lease_state_machine().leader_status().highest_known_term();
        let known_term: u64 = heard_term.max(replica.raft.raft.term).max(state.timeline);
        let node: NodeId = replica.raft_id.node();
        let place: usize = former_voters.iter().take_while(|id| **id < node).count();
        let term: u64 = pair::next_standalone_raft_term(known_term, place as u64, former_voters.len() as u64);
        let raft_id: RaftId = RaftId::new(node, replica.derive_raft_id_random_part(term));
        state.enter_standalone(term, replica.own_member_entry(raft_id), cause, unix_time_ms);
        NewTimeline { term, raft_id, cluster_id, state, former_voters }
    }

    /// Makes the timeline's first state the replica's state.
    pub(super) fn start(self, replica: &mut Replica, cause: StandaloneCause<'_>) {
        let voters: &BTreeSet<NodeId> = &self.former_voters;
        tracing::warn!(timeline = self.term, ?cause, ?voters, "this node enters standalone mode");
        replica.cluster_id = self.cluster_id;
        replica.conf_state = self.conf_state();
        replica.hard_state =
            HardState { term: self.term - 1, vote: raft::INVALID_ID, commit: self.state.index };
        replica.busy_records.observe_snapshot(&self.state, replica.now.monotonic);
        replica.applied_state = Arc::new(self.state);
    }

    fn conf_state(&self) -> ConfState {
        ConfState { voters: vec![self.raft_id.0], ..ConfState::default() }
    }

    fn first_snapshot(&self) -> Snapshot {
        let data: SnapshotData =
            SnapshotData { cluster_id: self.cluster_id, cluster_state: self.state.clone() };
        encode_snapshot(&data, self.state.index, self.term - 1, self.conf_state())
    }
}

/// The timeline that was prepared during the peer's present silence, if any.
#[derive(Debug, Default)]
pub(super) struct TimelinePreparation(Option<PreparedTimeline>);

#[derive(Debug)]
struct PreparedTimeline {
    /// The wall clock time at which the timeline is expected to start.
    start_ms: u64,
    timeline: NewTimeline,
    snapshot: Snapshot,
}

impl TimelinePreparation {
    /// Prepares the timeline that would start after `wait`, unless one is prepared already.
    pub(super) fn prepare(&mut self, replica: &mut Replica, wait: Duration) {
        if self.0.is_some() {
            return;
        }
        let start_ms: u64 = replica.now.unix_time_ms.saturating_add(wait.as_millis() as u64);
        let timeline: NewTimeline = NewTimeline::new(replica, StandaloneCause::PeerLost, start_ms);
        let snapshot: Snapshot = timeline.first_snapshot();
        replica.outputs.push_back(Output::PrepareSnapshot(snapshot.clone()));
        self.0 = Some(PreparedTimeline { start_ms, timeline, snapshot });
        // The assignment of a group may be the first command that this process encodes.
        formats::load_command_keys();
    }

    /// Discards the prepared timeline, so that the next silence prepares another one.
    pub(super) fn discard(&mut self) {
        self.0 = None;
    }

    /// Returns the timeline that starts now and its first snapshot. These are the prepared ones if they
    /// are still correct.
    pub(super) fn finish(
        &mut self,
        replica: &Replica,
        cause: StandaloneCause<'_>,
    ) -> (NewTimeline, Snapshot) {
        let now_ms: u64 = replica.now.unix_time_ms;
        if let Some(prepared) = self.0.take()
            && now_ms.checked_sub(prepared.start_ms).is_some_and(|delay_ms| delay_ms <= MAX_START_DELAY_MS)
            && prepared.timeline == NewTimeline::new(replica, cause, prepared.start_ms)
        {
            return (prepared.timeline, prepared.snapshot);
        }
        let timeline: NewTimeline = NewTimeline::new(replica, cause, now_ms);
        let snapshot: Snapshot = timeline.first_snapshot();
        (timeline, snapshot)
    }
}
