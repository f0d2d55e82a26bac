//! The operations that start a new log: bootstrapping, entering standalone mode, and retiring the
//! store to rejoin another node.

use std::sync::Arc;

use komainu_proto::domain::NodeId;
use komainu_state::rules::SafetyRule;
use komainu_state::{StandaloneCause, State, Timers};
use raft::StateRole;
use raft::eraftpb::{ConfState, HardState, Snapshot};

use super::RaftStateMachine;
use crate::consensus::api::Output;
use crate::consensus::bootstrap::{self, BootstrapNodeElection};
use crate::consensus::new_timeline::NewTimeline;
use crate::consensus::standalone::StandaloneTracker;
use crate::consensus::state_copies;
use crate::consensus::transfer::LeadershipTransfer;
use crate::director::OwnershipDirector;
use crate::raft::{Log, RaftId, StateCopy, StoreWrite};

impl RaftStateMachine {
    pub(super) fn bootstrap_cluster(&mut self) {
        bootstrap::create_cluster(&mut self.replica);
        self.leadership.last_role_and_term =
            (StateRole::Follower, bootstrap::FIRST_SNAPSHOT_INDEX_AND_TERM.1);
        self.campaign.election_timer.reset(self.replica.now.monotonic);
        self.update_lease_state_machine(true);
        self.replica.outputs.push_back(Output::StateChanged);
    }

    pub(super) fn check_standalone_mode(&mut self) {
        let winner = self.replica.lock_lease_state_machine().gossip().winning_node_and_log_history();
        if let Some((node, timeline)) = winner {
            self.retire_store(node, timeline);
        } else if self.standalone_tracker.should_enter(&mut self.replica) {
            self.enter_standalone(StandaloneCause::PeerLost);
        } else if self.recovery.is_due(&self.replica) {
            self.enter_standalone(StandaloneCause::StoresLost);
        }
    }

    pub(super) fn offer_state_copies(&mut self) {
        let term_start_index = self.leadership.term_start_index;
        state_copies::offer_if_due(&mut self.replica, |replica| {
            let leader = replica.leader().and_then(|node| replica.lock_lease_state_machine().peer(node));
            replica.applied_state.index >= leader.map_or(term_start_index, |leader| leader.applied_index)
        });
    }

    pub(super) fn enter_standalone(&mut self, cause: StandaloneCause<'_>) {
        if cause != StandaloneCause::PeerLost {
            self.standalone_tracker.forget_network_check(&self.replica);
        }
        let node = Some(self.replica.raft_id.node());
        let was_owner = self.replica.applied_state.groups.iter().any(|group| group.owner == node);
        self.replica.lock_lease_state_machine().set_owned_group_before_timeline(was_owner);
        self.standalone_tracker.network_check.set_probing(&mut self.replica, false);
        let (new_timeline, snapshot): (NewTimeline, Snapshot) =
            self.standalone_tracker.timeline_preparation.finish(&self.replica, cause);
        let (timeline, me): (u64, RaftId) = (new_timeline.term, new_timeline.raft_id);
        new_timeline.start(&mut self.replica, cause);
        self.replica.lock_lease_state_machine().reserve_timeline(timeline);
        let log: Log = self.replica.new_log_after(&snapshot);
        self.restart_with_log(me, log, self.replica.applied_state.index);
        let number = self.replica.persist_first_snapshot(snapshot);
        self.standalone_tracker.prepare_standalone_log_history(&self.replica, timeline, number);
        self.replica.lock_lease_state_machine().begin_standalone_log_history();
    }

    /// Completes the switch to standalone mode once the first write of the new Raft log is on disk.
    pub(super) fn activate_standalone_log_history(&mut self) {
        let Some(timeline) = self
            .standalone_tracker
            .take_persisted_log_history_id(self.replica.pending_writes.last_persisted_seq)
        else {
            return;
        };
        let (ids, now) = ((self.replica.cluster_id, self.replica.raft_id), self.replica.now.monotonic);
        if self.replica.lock_lease_state_machine().activate_standalone_log_history(ids, timeline, now) {
            self.update_cluster_state_timers(None);
            self.update_lease_state_machine(true);
            self.replica.outputs.push_back(Output::StateChanged);
        }
    }

    /// Stops using this node's store, because `node` has a log that replaces it. The store stays on
    /// disk until that log has arrived.
    fn retire_store(&mut self, node: NodeId, timeline: u64) {
        let retired = self.replica.raft_id;
        let why = match self.replica.lock_lease_state_machine().gossip().is_store_outdated() {
            true => {
                "this node's store is older than its peers expect (the machine or its data_dir was restored \
                 to an earlier state)"
            }
            false => "the cluster has continued without this node",
        };
        tracing::warn!(to = node.0, timeline, "{why}: this node rejoins as a new member");
        self.standalone_tracker.forget_network_check(&self.replica);
        self.standalone_tracker.network_check.set_probing(&mut self.replica, false);
        self.continue_without_store();
        let abandoned_term = self.replica.lock_lease_state_machine().leader_status().highest_known_term();
        let seq = self.replica.pending_writes.register_write(0, true);
        self.replica.outputs.push_back(Output::Persist(StoreWrite {
            seq,
            retired_raft_id: Some(retired),
            abandoned_term: Some(abandoned_term),
            erase_store: SafetyRule::KeepUntilReplaced.is_disabled(),
            must_fsync: true,
            ..StoreWrite::default()
        }));
        self.update_cluster_state_timers(None);
        self.update_lease_state_machine(true);
        self.replica.outputs.push_back(Output::StateChanged);
    }

    /// Keeps a copy of the state, and continues like a node with an empty store, under a new Raft id.
    pub(super) fn continue_without_store(&mut self) {
        let replica = &mut self.replica;
        // The end of the log may contain acknowledged changes that are not applied yet.
        let state = Arc::new(replica.state_with_unapplied_entries());
        replica.state_copies.retire(StateCopy { cluster_id: replica.cluster_id, state });
        let me = RaftId::new(replica.raft_id.node(), replica.derive_raft_id_random_part(replica.raft_id.0));
        replica.cluster_id = 0;
        replica.applied_state = Arc::new(State::default());
        replica.conf_state = ConfState::default();
        replica.hard_state = HardState::default();
        // The wait for the peer's first heartbeat begins again.
        replica.started_at = replica.now.monotonic;
        self.restart_with_log(me, Log::new(), 0);
        self.cluster_state_timers = Timers::new();
        self.health_states.clear_applied_states();
        self.standalone_tracker = StandaloneTracker::default();
        let mut lease_core = self.replica.lock_lease_state_machine();
        lease_core.reset_after_store_discarded(me, self.replica.now.monotonic);
        let copy_index = self.replica.state_copies.best_index();
        lease_core
            .update_store_status(self.replica.now.monotonic, |store| store.state_copy_index = copy_index);
    }

    /// Switches to a new log and resets all state that refers to the old one.
    fn restart_with_log(&mut self, me: RaftId, log: Log, applied: u64) {
        self.stop_leading();
        let lost = self.requests.abandon_commands();
        self.replica.fail_with_unknown_outcome(lost);
        self.replica.restart_with_log(me, log, applied);
        self.leadership.reset(self.replica.hard_state.term, self.replica.now.monotonic);
        self.leadership_transfer = LeadershipTransfer::default();
        self.ownership_director = OwnershipDirector::default();
        self.bootstrap_node_election = BootstrapNodeElection::default();
        self.campaign.vote_tracker.reset();
        self.health_states.clear_pending_proposals();
        self.campaign.election_timer.reset(self.replica.now.monotonic);
    }
}
