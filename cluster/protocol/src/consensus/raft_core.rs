//! The Raft state machine. It dispatches each event to the other core modules, and runs them until
//! no work is left.

mod disk_faults;
mod new_log;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use komainu_proto::domain::{BackendId, NodeId, Role};
use komainu_state::rules::SafetyRule;
use komainu_state::time::Instant;
use komainu_state::{
    Change, Command, CommandOutcome, Rejection, StandaloneCause, State, Timers, is_administrators_change,
};
use raft::eraftpb::{Entry, EntryType, Message, MessageType, Snapshot};
use raft::{SnapshotStatus, StateRole};

use super::api::{ClockReading, Output, PendingRequestId, Request, RequestError};
use super::bootstrap::BootstrapNodeElection;
use super::campaign::Campaign;
use super::divergence;
use super::election::ElectionTimer;
use super::health_states::{self, HealthStateTracker};
use super::idle;
use super::leadership::Leadership;
use super::local_health::LocalHealth;
use super::lost_entries;
use super::membership::Membership;
use super::pair_status::TwoNodeClusterStatus;
use super::quorum_loss;
use super::recovery::Recovery;
use super::replica::{Replica, StartError, decode_command};
use super::requests::PendingRequests;
use super::silent_proxies;
use super::standalone::{self, StandaloneTracker};
use super::state_copies;
use super::transfer::LeadershipTransfer;
use super::voters;
use super::votes::VoteTracker;
use crate::config::Config;
use crate::director::{OwnershipDecision, OwnershipDirector};
use crate::lease::{AppliedMembership, AppliedState, SharedLease};
use crate::lease::{GroupOwnerAssignment, GroupOwnership, LeaseStateMachine};
use crate::pair::ProbeResult;
use crate::raft::{RaftId, RestoredStore, StateCopies, StoreWrite};

/// A node that is shutting down stops waiting for peers that have been unreachable for this long.
/// The value is much higher than the leader's timeout, because a busy machine can delay heartbeats
/// considerably.
const SHUTDOWN_PEER_TIMEOUT: Duration = Duration::from_secs(1);
/// Delay before a proposed change that has not been applied yet is proposed again.
const PROPOSAL_RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// The state machine for Raft, ownership decisions and membership. See the [module
/// documentation](super).
pub struct RaftStateMachine {
    replica: Replica,
    campaign: Campaign,
    leadership: Leadership,
    leadership_transfer: LeadershipTransfer,
    membership: Membership,
    requests: PendingRequests,
    ownership_director: OwnershipDirector,
    cluster_state_timers: Timers,
    next_timer_at: Option<Instant>,
    health_states: HealthStateTracker,
    local_health: LocalHealth,
    /// The time at which the leader last proposed marking a dead balancer's proxy as not serving.
    last_proxy_down_proposal_at: Option<Instant>,
    bootstrap_node_election: BootstrapNodeElection,
    standalone_tracker: StandaloneTracker,
    recovery: Recovery,
}

impl RaftStateMachine {
    /// Starts a node from the contents of its store. `restored` is `None` if the store is empty.
    /// `share` makes the lease state machine available to the heartbeat thread.
    ///
    /// # Errors
    /// Fails if the store belongs to another node or is unreadable, or if the timing settings are
    /// unsafe.
    pub fn start(
        config: Config,
        restored: Option<RestoredStore>,
        copies: StateCopies,
        now: ClockReading,
        share: impl FnOnce(LeaseStateMachine) -> SharedLease,
    ) -> Result<RaftStateMachine, StartError> {
        // Without `black_box`, this becomes a `setno` to a new page of the stack, which QEMU 7.2 gets wrong.
        let is_retired = std::hint::black_box(restored.as_ref().is_some_and(|store| store.is_retired));
        let replica = Replica::start(config, restored, copies, now, share)?;
        let config = &replica.config;
        let election =
            ElectionTimer::new(config.timing, config.identity.role, config.election_seed, now.monotonic);
        let mut core = RaftStateMachine {
            replica,
            campaign: Campaign { election_timer: election, vote_tracker: VoteTracker::new(now.monotonic) },
            leadership: Leadership::new(now.monotonic),
            leadership_transfer: LeadershipTransfer::default(),
            membership: Membership::default(),
            requests: PendingRequests::default(),
            ownership_director: OwnershipDirector::default(),
            cluster_state_timers: Timers::new(),
            next_timer_at: None,
            health_states: HealthStateTracker::default(),
            local_health: LocalHealth::default(),
            last_proxy_down_proposal_at: None,
            bootstrap_node_election: BootstrapNodeElection::default(),
            standalone_tracker: StandaloneTracker::default(),
            recovery: Recovery::default(),
        };
        if is_retired {
            core.continue_without_store();
        } else if core.replica.is_standalone() {
            core.replica.lock_lease_state_machine().begin_standalone_log_history();
        }
        core.update_cluster_state_timers(Some(now.unix_time_ms));
        core.update_lease_state_machine(true);
        core.run_until_idle();
        // A snapshot without later entries has not been reported yet.
        let is_reported = core.replica.outputs.iter().any(|output| matches!(output, Output::StateChanged));
        if !is_reported && !core.is_store_empty() {
            core.replica.outputs.push_back(Output::StateChanged);
        }
        Ok(core)
    }
}

/// Accessors.
impl RaftStateMachine {
    /// Returns the lease state machine, which the heartbeat thread drives.
    pub fn lease_core(&self) -> SharedLease {
        Arc::clone(&self.replica.lease_core)
    }

    /// Returns the replicated state that this node has applied.
    pub fn applied_state(&self) -> &Arc<State> {
        &self.replica.applied_state
    }

    /// Returns the state that this node serves. It is the applied state, with this node's own health
    /// check results if they cannot be committed.
    pub fn served_state(&self) -> &Arc<State> {
        self.local_health.state(&self.replica.applied_state).unwrap_or(&self.replica.applied_state)
    }

    /// Returns the other balancer, if heartbeats should also reach it over the service network.
    pub fn backup_path_peer(&self) -> Option<NodeId> {
        standalone::backup_path_peer(&self.replica)
    }

    /// Returns this node's copy of the state, while it has no store.
    pub fn state_copy(&self) -> Option<&Arc<State>> {
        self.replica.own_state().filter(|_| self.is_store_empty())
    }

    /// Returns whether this node has a copy of the state with changes that the cluster lacks.
    #[cfg(any(test, feature = "sim"))]
    pub fn has_state_to_offer(&self) -> bool {
        self.replica.state_copies.lacking_from(&self.replica.applied_state).next().is_some()
    }

    /// Returns whether this node had a store, and has neither that store nor a copy of its state.
    pub fn has_lost_state(&self) -> bool {
        self.is_store_empty() && self.replica.state_copies.best_index() == Some(0)
    }

    /// Returns the states whose changes this node has offered to the cluster in vain for some time.
    pub fn unmerged_states(&self) -> Vec<Arc<State>> {
        state_copies::overdue_states(&self.replica)
    }

    /// Returns whether the log or its snapshot records a busy backend.
    pub fn log_has_busy_backend(&self) -> bool {
        self.replica.busy_records.are_present()
    }

    pub fn raft_id(&self) -> RaftId {
        self.replica.raft_id
    }

    /// Returns whether this node is the leader.
    pub fn is_leader(&self) -> bool {
        self.replica.is_leader()
    }

    /// Returns the current Raft term.
    pub fn term(&self) -> u64 {
        self.replica.raft.raft.term
    }

    /// Describes the position of this node's log and the known progress of each other node, for
    /// debugging.
    pub fn describe_replication_progress(&self) -> String {
        let one = |(id, p): (&u64, &raft::Progress)| {
            format!(
                "{}: {:?} matched {} next {} snapshot {}",
                RaftId(*id),
                p.state,
                p.matched,
                p.next_idx,
                p.pending_snapshot
            )
        };
        let (raft, disk) = (&self.replica.raft.raft, &self.replica.pending_writes);
        let log = &raft.raft_log;
        let own = format!(
            "Raft node {}: last log index {}, committed {}, persisted {}, applied {}; {} of {} disk writes are complete; ",
            self.replica.raft_id,
            log.last_index(),
            log.committed,
            log.persisted,
            log.applied,
            disk.last_persisted_seq,
            disk.last_submitted_seq
        );
        own + &raft.prs().iter().map(one).collect::<Vec<_>>().join(", ")
    }

    /// Returns the leader, as far as this node knows.
    pub fn leader(&self) -> Option<NodeId> {
        self.replica.leader()
    }

    /// Returns the Raft ids of the voters.
    pub fn voters(&self) -> impl Iterator<Item = RaftId> + '_ {
        self.replica.voters()
    }

    /// Returns whether the store is empty, which means that this node belongs to no cluster yet.
    pub fn is_store_empty(&self) -> bool {
        self.replica.cluster_id == 0
    }

    /// Returns the id of the cluster that this node's store belongs to, or 0 while the store is
    /// empty.
    pub fn cluster_id(&self) -> u64 {
        self.replica.cluster_id
    }

    /// Returns the index of the newest entry that this node knows to be committed.
    pub fn commit_index(&self) -> u64 {
        self.replica.raft.raft.raft_log.committed
    }

    /// Returns the ids and addresses of the other members.
    pub fn other_members(&self) -> Vec<(NodeId, SocketAddr)> {
        let ids = self.replica.applied_state.members.iter().map(|m| m.node.id);
        let others = ids.filter(|id| *id != self.replica.raft_id.node());
        others.filter_map(|id| Some((id, self.replica.address_of(id)?))).collect()
    }

    /// Returns the remaining time of a backend's drain, measured on this node's clock.
    pub fn drain_time_left(&self, backend: BackendId, now: ClockReading) -> Option<Duration> {
        self.cluster_state_timers.drain_time_left(&self.replica.applied_state, backend, now.monotonic)
    }

    /// Returns this node's view of its peers with regard to standalone mode, for display.
    pub fn pair_status(&self) -> TwoNodeClusterStatus {
        self.standalone_tracker.pair_status(&self.replica)
    }

    /// Returns whether this node can exit during shutdown. It can exit once it has nothing left to
    /// hand over to another node.
    pub fn has_stepped_down(&self) -> bool {
        let (replica, lease_core) = (&self.replica, self.replica.lock_lease_state_machine());
        let others = lease_core.peers().any(|p| {
            p.since_last_heartbeat < SHUTDOWN_PEER_TIMEOUT
                && p.health.is_reachable_by_clients()
                && !p.stepping_down
                && p.identity.role == Role::Balancer
        });
        let owns = replica.applied_state.groups.iter().any(|g| g.owner == Some(replica.raft_id.node()));
        let voters_left = lease_core.peers().any(|p| {
            p.since_last_heartbeat < SHUTDOWN_PEER_TIMEOUT
                && !p.stepping_down
                && replica.conf_state.voters.contains(&p.raft_id.0)
        });
        let holds = lease_core.held().holds_any_lease(replica.now.monotonic)
            || lease_core.held().is_in_grace_period(replica.now.monotonic);
        (!owns && !holds || !others)
            && (!self.is_leader() || !voters_left)
            && !voters::must_wait_for_vote_change(replica, &lease_core)
    }
}

/// Inputs, outputs and deadlines of the Raft thread.
impl RaftStateMachine {
    /// Processes a Raft message from another node.
    pub fn handle_message(&mut self, message: Message, now: ClockReading) {
        self.replica.now = now;
        if message.to != self.replica.raft_id.0 || message.from == self.replica.raft_id.0 {
            return;
        }
        if self.replica.lock_lease_state_machine().gossip().is_barred_from_voting() {
            // Do not respond, because a different vote may already have been cast under this node's
            // id. A duplicate process may have cast it, or this node may have voted before a
            // restore from backup.
            return;
        }
        if self.replica.lock_lease_state_machine().gossip().must_ignore_raft_messages(RaftId(message.from)) {
            // Ignore the message, because the sender has different timing settings or belongs to
            // another cluster. That cluster may have admitted this node while this node's store was
            // still empty. Two unrelated Raft logs must never be mixed.
            return;
        }
        if divergence::has_raft_peer_diverged(&self.replica, RaftId(message.from)) == Some(true) {
            return;
        }
        match message.get_msg_type() {
            MessageType::MsgPropose => state_copies::handle_offer(&mut self.replica, &message),
            MessageType::MsgRequestVote | MessageType::MsgRequestPreVote => {
                self.campaign.handle_vote_request(&mut self.replica, message);
            }
            MessageType::MsgRequestPreVoteResponse | MessageType::MsgTimeoutNow => {
                self.campaign.handle_election_trigger_message(&mut self.replica, message);
            }
            MessageType::MsgRequestVoteResponse if self.replica.pending_writes.has_unpersisted_vote() => {
                self.campaign.vote_tracker.hold_response(message);
            }
            MessageType::MsgHeartbeat
                if lost_entries::heartbeat_commits_lost_entries(&self.replica, &message) =>
            {
                lost_entries::recover_lost_entries(&mut self.replica, &message);
            }
            MessageType::MsgAppendResponse if is_outdated_rejection(&self.replica, &message) => return,
            MessageType::MsgAppend
            | MessageType::MsgAppendResponse
            | MessageType::MsgRequestVoteResponse
            | MessageType::MsgSnapshot
            | MessageType::MsgHeartbeat
            | MessageType::MsgHeartbeatResponse => self.step(message),
            // Other proposals and similar messages are not accepted here. The driver
            // forwards them as requests that get a response.
            _ => return,
        }
        self.run_until_idle();
    }

    /// Records that the store has completed all writes up to `number`.
    pub fn handle_writes_persisted(&mut self, number: u64, now: ClockReading) {
        self.replica.now = now;
        self.replica.disk.record_durable_write(number);
        self.replica.update_store_status(|store| store.last_persisted_seq = number);
        self.complete_writes(number);
        self.run_until_idle();
    }

    /// Continues the work that was waiting for the writes up to `number`.
    fn complete_writes(&mut self, number: u64) {
        let replica = &mut self.replica;
        let had_unpersisted_vote = replica.pending_writes.has_unpersisted_vote();
        let freed = replica.pending_writes.mark_persisted(number);
        let voted = had_unpersisted_vote && !replica.pending_writes.has_unpersisted_vote();
        if voted {
            self.campaign.handle_vote_persisted(replica, &self.standalone_tracker);
        }
        if let Some(ready) = freed.raft_ready_number {
            replica.raft.on_persist_ready(ready);
            replica.report_applied_index();
        }
        self.send_messages(freed.messages);
        if voted {
            for answer in self.campaign.vote_tracker.take_held_responses() {
                self.step(answer);
            }
        }
        self.activate_standalone_log_history();
        if !self.is_leader() {
            self.campaign.start_election_if_due(&mut self.replica, &self.standalone_tracker);
        }
    }

    /// Records that a message sent by [`super::RaftTransport::Stream`] could not be delivered to
    /// `node`.
    pub fn handle_peer_unreachable(&mut self, node: NodeId, now: ClockReading) {
        self.replica.now = now;
        let raft = &mut self.replica.raft;
        let ids: Vec<u64> =
            raft.raft.prs().iter().map(|(id, _)| *id).filter(|id| RaftId(*id).node() == node).collect();
        for id in ids {
            raft.report_unreachable(id);
            raft.report_snapshot(id, SnapshotStatus::Failure);
        }
        self.run_until_idle();
    }

    /// Runs the work that is due after a deadline or a wake-up from the heartbeat thread
    /// ([`crate::lease::Output::WakeRaftThread`]).
    pub fn handle_timeout(&mut self, now: ClockReading) {
        let timing = self.replica.config.timing;
        // Sleeping while the cluster was quiet is not a stall.
        let ran_at =
            self.replica.now.monotonic.max(self.replica.lock_lease_state_machine().gossip().last_quiet_at());
        let stalled = now.monotonic.duration_since(ran_at) >= timing.min_election_timeout;
        self.replica.now = now;
        if stalled {
            // Delay the election, because heartbeats from a leader may still be queued in the
            // sockets.
            self.campaign
                .election_timer
                .postpone(now.monotonic.saturating_add(timing.heartbeat_interval * 2));
        }
        if self.is_leader() {
            self.run_leader_tick();
        } else {
            self.campaign.handle_leader_death(&self.replica);
            self.campaign.start_election_if_due(&mut self.replica, &self.standalone_tracker);
            let due_resends = self.campaign.requests_to_resend(&self.replica);
            self.send_messages(due_resends);
        }
        if self.next_timer_at.is_some_and(|at| now.monotonic >= at) {
            self.update_cluster_state_timers(None);
        }
        self.run_until_idle();
        let last_index = self.replica.raft.raft.raft_log.last_index();
        let newest_change = state_copies::change_that_leader_may_lack(&self.replica);
        self.replica.update_store_status(|store| {
            (store.last_log_index, store.change_that_leader_may_lack) = (Some(last_index), newest_change);
        });
        divergence::check_peers(&self.replica);
        self.check_standalone_mode();
        self.offer_state_copies();
        self.run_until_idle();
        let (state, me) = (&self.replica.applied_state, self.replica.raft_id.node());
        let group_of = |backend| self.health_states.group_of(backend).and_then(|group| state.group(group));
        self.local_health
            .update(&self.replica, |backend| group_of(backend).is_some_and(|g| g.owner == Some(me)));
    }

    /// Processes a result of the service network probe that [`Output::ProbeServiceNetwork`] started.
    pub fn handle_network_probe_result(&mut self, probe: ProbeResult, now: ClockReading) {
        self.replica.now = now;
        self.standalone_tracker.network_check.record_probe(probe);
        self.check_standalone_mode();
        self.run_until_idle();
    }

    /// Submits a request and returns its ticket. The result follows as [`Output::RequestDone`],
    /// possibly immediately. On a node that is not the leader, the result is
    /// [`RequestError::NotLeader`].
    pub fn submit_request(&mut self, request: Request, now: ClockReading) -> PendingRequestId {
        self.replica.now = now;
        let ticket = self.requests.allocate_request_id();
        let me = self.replica.raft_id.node();
        let is_change = !matches!(&request, Request::Command(command) if !is_administrators_change(command));
        let busy = self.leadership_transfer.is_in_progress()
            || self.requests.is_full()
            || self.replica.pending_writes.has_failed()
            || is_change && self.bypasses_disk() && !SafetyRule::NoChangeInMemory.is_disabled()
            || is_change && state_copies::awaits_newer_state(&self.replica, self.leadership.leader_since);
        let accepted = match self.is_leader() {
            false => Err(RequestError::NotLeader { leader: self.leader().filter(|n| *n != me) }),
            true if busy => Err(RequestError::Busy),
            true => self.requests.accept_request(&mut self.replica, request, ticket),
        };
        if let Err(failure) = accepted {
            self.replica.outputs.push_back(Output::RequestDone { ticket, result: Err(failure) });
        }
        self.run_until_idle();
        ticket
    }

    /// Forces this node into standalone mode at an operator's request. The operator must know that
    /// the other nodes are off or permanently lost.
    ///
    /// # Errors
    /// Fails without changing anything if there are no other nodes, or if one of them still sends
    /// heartbeats.
    pub fn force_standalone(&mut self, who: &str, now: ClockReading) -> Result<CommandOutcome, RequestError> {
        self.replica.now = now;
        self.standalone_tracker.check_may_force(&self.replica)?;
        self.replica.lock_lease_state_machine().end_lock_out();
        self.enter_standalone(StandaloneCause::Forced(who));
        let (index, revision) = (self.replica.applied_state.index, self.replica.applied_state.revision);
        self.run_until_idle();
        Ok(CommandOutcome { index, revision, changed: true, ..CommandOutcome::default() })
    }

    /// Replaces the snapshot, all applied log entries and the last good state with the applied state.
    /// The files then need no newer format than that state does.
    pub fn compact_store(&mut self, now: ClockReading) {
        self.replica.now = now;
        self.replica.is_compaction_requested = true;
        self.replica.state_copies.request_refresh();
        self.run_until_idle();
    }

    /// Returns the next action for the Raft thread to execute.
    pub fn poll_output(&mut self) -> Option<Output> {
        self.replica.outputs.pop_front()
    }

    /// Returns the latest time at which [`RaftStateMachine::handle_timeout`] must be called.
    pub fn next_deadline(&self) -> Instant {
        self.next_deadline_with_leases_locked(&self.replica.lock_lease_state_machine())
    }

    /// Returns the same deadline as [`RaftStateMachine::next_deadline`]. Use this variant if the caller has
    /// already locked `lease_core`.
    pub fn next_deadline_with_leases_locked(&self, lease_core: &LeaseStateMachine) -> Instant {
        let replica = &self.replica;
        let timers = self.next_timer_at.into_iter().chain(replica.state_copies.next_offer_at());
        if idle::is_idle(replica, lease_core) {
            let next = idle::idle_deadline(replica, lease_core, self.leadership.next_tick_at);
            return timers.fold(next, Instant::min);
        }
        let next = if self.is_leader() {
            self.leadership.next_tick_at
        } else {
            let campaign = self.campaign.next_campaign_at(replica, &self.standalone_tracker, lease_core);
            let campaign = campaign
                .unwrap_or(replica.now.monotonic.saturating_add(replica.config.timing.max_election_timeout));
            self.campaign.vote_tracker.resend_at().map_or(campaign, |at| campaign.min(at))
        };
        let next =
            standalone::next_standalone_check_at(replica, lease_core).map_or(next, |due| next.min(due));
        timers.fold(next, Instant::min)
    }
}

/// Processing of the output of `raft`: writing, sending and applying.
impl RaftStateMachine {
    fn step(&mut self, message: Message) {
        let raft = &mut self.replica.raft;
        let _ = raft.step(message);
        let (term, leader) = (raft.raft.term, raft.raft.leader_id);
        let mut lease_core = self.replica.lease_core.lock();
        lease_core.reject_leaders_below_term(term);
        if leader != raft::INVALID_ID && leader != self.replica.raft_id.0 {
            lease_core.record_election(term, self.replica.now.monotonic);
            self.ownership_director.observe_other_leader(&self.replica.applied_state, RaftId(leader).node());
        }
    }

    fn send_messages(&mut self, messages: Vec<Message>) {
        let asked: Vec<Message> =
            messages.iter().filter(|m| m.get_msg_type() == MessageType::MsgRequestVote).cloned().collect();
        if !asked.is_empty() {
            let resend_at =
                self.replica.now.monotonic.saturating_add(self.replica.config.timing.heartbeat_interval);
            self.campaign.vote_tracker.record_sent_requests(asked, resend_at);
        }
        for message in messages {
            assert!(
                message.get_msg_type() != MessageType::MsgTimeoutNow
                    || self.leadership_transfer.may_send_transfer_message(&message),
                "MsgTimeoutNow must not be sent before the leader has stopped granting leases"
            );
            self.replica.send(message);
        }
    }

    /// Runs after every event that may have changed `raft`. Processes role changes, makes the
    /// leader's decisions and handles each `Ready`, until no work is left.
    fn run_until_idle(&mut self) {
        self.ownership_director.observe_ownership(&self.replica.applied_state, self.replica.now.monotonic);
        loop {
            let has_completed_writes = self.bypass_broken_disk();
            self.handle_role_change();
            if self.is_store_empty() && self.bootstrap_node_election.should_create_cluster(&self.replica) {
                self.bootstrap_cluster();
            }
            if self.is_leader() {
                self.run_leader_tasks();
            }
            if !self.replica.raft.has_ready() && !has_completed_writes {
                break;
            }
            while self.replica.raft.has_ready() {
                self.process_raft_ready();
            }
        }
        self.test_disk_if_due();
        self.replica.compact_log();
        state_copies::update(&mut self.replica);
        self.requests.release_copied_results(&mut self.replica);
    }

    fn process_raft_ready(&mut self) {
        let replica = &mut self.replica;
        let mut ready = replica.raft.ready();
        let number = ready.number();
        let immediate_messages = ready.take_messages();
        let log = &replica.raft.raft.raft_log;
        let is_on_disk = log.persisted == log.last_index() && ready.entries().is_empty();
        // A candidate may send vote requests before its own vote is on disk, because it counts
        // responses only after that write. Its log must already be on disk, though. Otherwise it
        // could lose log entries in a crash and still receive votes for them after the restart.
        let is_early = |m: &Message| is_on_disk && m.get_msg_type() == MessageType::MsgRequestVote;
        let (early, later) = ready.take_persisted_messages().into_iter().partition(is_early);
        let committed = ready.take_committed_entries();
        let mut write = StoreWrite::default();
        let snapshot = ready.snapshot().clone();
        if !snapshot.is_empty() {
            // The first snapshot replaces a retired store in the same write.
            write.erase_store = self.is_store_empty();
            write.raft_id = write.erase_store.then_some(self.replica.raft_id);
            self.install_snapshot(snapshot.clone());
            self.replica.state_copies.prepare_replacement(&self.replica.applied_state, &mut write);
            write.snapshot = Some(snapshot);
            write.reset_log = true;
        }
        let replica = &mut self.replica;
        write.entries = ready.take_entries();
        replica.raft.mut_store().append(write.entries.iter().cloned());
        let mut promise = false;
        if let Some(hs) = ready.hs() {
            promise = hs.term != replica.hard_state.term || hs.vote != replica.hard_state.vote;
            replica.hard_state = hs.clone();
        }
        // A new commit index alone needs no write, because the leader sends it again after a
        // restart.
        let must_sync = promise || write.snapshot.is_some() || !write.entries.is_empty();
        // A node with an empty store is not a voter and has nothing to persist.
        if must_sync && replica.cluster_id != 0 {
            write.hard_state = Some(replica.hard_state.clone());
            write.must_fsync = true;
            write.seq = replica.pending_writes.register_write(number, promise);
            if promise {
                self.campaign.vote_tracker.vote_submitted_at = replica.now.monotonic;
            }
        }
        replica.raft.advance_append_async(ready);
        self.send_messages(early);
        // Send a leader's messages before its own write, so that the followers write in parallel.
        let immediate_messages = self.replica.pending_writes.hold_until_vote_persisted(immediate_messages);
        self.send_messages(immediate_messages);
        if write.seq > 0 {
            self.replica.outputs.push_back(Output::Persist(write));
        } else if self.replica.pending_writes.register_batch_without_write(number) {
            self.replica.raft.on_persist_ready(number);
        }
        let later = self.replica.pending_writes.hold_until_persisted(later);
        self.send_messages(later);
        self.apply_entries(committed);
        self.replica.report_applied_index();
    }

    /// Replaces the state with a snapshot from the leader.
    fn install_snapshot(&mut self, snapshot: Snapshot) {
        let lost = self.requests.abandon_requests_up_to_index(snapshot.get_metadata().index);
        self.replica.install_snapshot(snapshot);
        self.replica.fail_with_unknown_outcome(lost);
        self.update_cluster_state_timers(Some(self.replica.now.unix_time_ms));
        self.update_lease_state_machine(true);
        self.replica.outputs.push_back(Output::StateChanged);
    }

    fn apply_entries(&mut self, entries: Vec<Entry>) {
        if entries.is_empty() {
            return;
        }
        // Log entries can start timers, such as a drain deadline. For an entry that was restored
        // from disk, the timer counts from the entry's wall clock timestamp. For any other entry,
        // it starts now.
        let restored = entries.first().is_some_and(|e| e.index <= self.replica.last_restored_index);
        let restored_wall_ms = restored.then_some(self.replica.now.unix_time_ms);
        let mut state = State::clone(&self.replica.applied_state);
        let mut needs_full_update = false;
        let mut members_changed = false;
        for entry in entries {
            let result = match entry.get_entry_type() {
                EntryType::EntryNormal if entry.data.is_empty() => {
                    state.advance_past_empty_log_entry(entry.index);
                    Ok(CommandOutcome {
                        index: entry.index,
                        revision: state.revision,
                        ..CommandOutcome::default()
                    })
                }
                EntryType::EntryNormal => {
                    let command = decode_command(&entry.data, entry.index);
                    self.replica.highest_applied_format =
                        self.replica.highest_applied_format.max(entry.data[0]);
                    self.replica.log_has_merge |= command.change.concerns_merge();
                    self.replica.busy_records.observe_command(&command, self.replica.now.monotonic);
                    needs_full_update |= may_change_health_or_members(&command);
                    state.apply(entry.index, &command)
                }
                EntryType::EntryConfChange | EntryType::EntryConfChangeV2 => {
                    members_changed = true;
                    self.replica.apply_conf_change(&entry, &mut state)
                }
            };
            self.complete_requests(entry.index, entry.term, result);
        }
        if members_changed {
            self.replica.persist_commit_index();
        }
        self.leadership.forget_applied_proposals(state.index);
        self.replica.applied_state = Arc::new(state);
        self.update_cluster_state_timers(restored_wall_ms);
        self.update_lease_state_machine(needs_full_update || members_changed);
        // Safety (epoch rule): once the first log entry of this term is applied, no older entry can
        // still change a group's owner, so the leader may start granting leases.
        let may_grant =
            self.is_leader() && self.replica.applied_state.index >= self.leadership.term_start_index;
        if may_grant {
            let now = self.replica.now.monotonic;
            self.replica.lock_lease_state_machine().enable_lease_grants(now);
        }
        self.replica.outputs.push_back(Output::StateChanged);
    }

    /// Completes the requests that were waiting for the entry at `index`.
    fn complete_requests(&mut self, index: u64, term: u64, result: Result<CommandOutcome, Rejection>) {
        let out = &mut self.replica.outputs;
        if let Some((ticket, is_own)) = self.requests.take_request_for_applied_entry(index, term) {
            // If the terms differ, another leader's entry has replaced the proposed one.
            let result = if is_own {
                result.map_err(RequestError::Rejected)
            } else {
                Err(RequestError::OutcomeUnknown)
            };
            match result {
                Ok(outcome) if self.replica.conf_state.voters.len() == 1 => {
                    self.requests.hold_until_copied(ticket, outcome)
                }
                result => out.push_back(Output::RequestDone { ticket, result }),
            }
        }
        let done = self.requests.complete_membership_requests(&self.replica.conf_state, index);
        out.extend(done.into_iter().map(|(ticket, result)| Output::RequestDone { ticket, result }));
    }

    /// Passes the owner of each VIP group to [`LeaseStateMachine`]. If `all` is true, this also passes the
    /// backend health states and the member list, which change less often.
    fn update_lease_state_machine(&mut self, all: bool) {
        let replica = &self.replica;
        let state = &replica.applied_state;
        let assignments = state
            .groups
            .iter()
            .map(|g| {
                (
                    g.id,
                    GroupOwnerAssignment {
                        owner: g.owner,
                        ownership_epoch: g.epoch,
                        log_index: g.assigned_index,
                    },
                )
            })
            .collect();
        let delays = state.groups.iter().map(|group| (group.id, group.config.failover_delay()));
        // There may be many backends, so compute the changes before taking the lock.
        let applied = AppliedState {
            index: state.index,
            history: divergence::own_digest(replica),
            assignments,
            failover_delays: delays.filter(|(_, delay)| !delay.is_zero()).collect(),
            all_active_groups: state.groups.iter().filter(|g| g.config.all_active).map(|g| g.id).collect(),
            drained: &state.drained,
            changed_health: if all {
                self.health_states.update_from_cluster_state(state)
            } else {
                Vec::new()
            },
            membership: all.then(|| Self::applied_membership(replica)),
        };
        replica.lock_lease_state_machine().apply_state(applied);
    }

    fn applied_membership(replica: &Replica) -> AppliedMembership {
        let state = &replica.applied_state;
        let voters: Vec<RaftId> = replica.voters().collect();
        // Safety (promise rule): a node normally waits after startup before voting, but the only
        // member of a cluster can skip the wait. No other node can vote or hold a lease, because a
        // member is removed only after its last lease has expired. A node in standalone mode must
        // still wait, because its peer may have been active in the meantime.
        let solo = state.solo.is_some();
        // A restarted node with configured peers must also wait before it votes. Its store may be
        // an old copy, and other nodes may have joined and taken over its groups since that copy
        // was made.
        let old = replica.last_restored_index > 0 && !replica.config.peers.is_empty();
        let formats = state.members.iter().map(|m| (m.node.id, m.format.max(replica.highest_applied_format)));
        AppliedMembership {
            addresses: state.members.iter().map(|m| (m.node.id, m.node.address)).collect(),
            formats: formats.collect(),
            configured_peers: replica.configured_peers().map(|p| (p.id, p.address)).collect(),
            is_only_node: voters == [replica.raft_id]
                && replica.conf_state.learners.is_empty()
                && !solo
                && !old,
            voters,
            may_continue_alone: quorum_loss::may_continue_alone(replica),
        }
    }

    /// Updates the timers that the replicated state defines ([`Timers::update_from_state`]). Every
    /// node runs the timers. When one expires, only the leader proposes the resulting change.
    fn update_cluster_state_timers(&mut self, restored_wall_ms: Option<u64>) {
        let due = self.cluster_state_timers.update_from_state(
            &self.replica.applied_state,
            self.replica.now.monotonic,
            restored_wall_ms,
        );
        self.next_timer_at = due.next_due_at;
        if self.is_leader() {
            for change in due.changes {
                self.leadership.propose(&mut self.replica, change, "");
            }
        }
    }
}

/// Tasks that only the Raft leader performs.
impl RaftStateMachine {
    /// Detects and handles that this node has become the leader or has stopped being the leader.
    fn handle_role_change(&mut self) {
        let (raft, now) = (&mut self.replica.raft.raft, self.replica.now.monotonic);
        let role = (raft.state, raft.term);
        let has_lease = self.replica.lease_core.lock().record_raft_progress(now);
        if role.0 == StateRole::Leader && !has_lease && self.leadership.last_role_and_term == role {
            // The lease state machine has already stepped down, for example on a heartbeat with a
            // higher term. Make `raft` follow immediately.
            raft.become_follower(role.1, raft::INVALID_ID);
            return self.handle_role_change();
        }
        if role == self.leadership.last_role_and_term {
            return;
        }
        let has_leader = raft.leader_id != raft::INVALID_ID;
        let (before, _) = std::mem::replace(&mut self.leadership.last_role_and_term, role);
        if before == StateRole::Leader {
            self.replica.lock_lease_state_machine().stop_leading();
            self.stop_leading();
        }
        if has_leader {
            self.campaign.election_timer.reset(now);
        }
        if role.0 == StateRole::Leader {
            self.start_leading(role.1);
        }
    }

    fn start_leading(&mut self, term: u64) {
        let (now, beat) = (self.replica.now.monotonic, self.replica.config.timing.heartbeat_interval);
        self.leadership.begin_term(self.replica.raft.raft.raft_log.last_index(), beat, now);
        self.leadership_transfer.begin_term();
        self.ownership_director.begin_term();
        self.health_states.clear_pending_proposals();
        let voters = self.voters().collect();
        self.standalone_tracker.record_leadership(&self.replica);
        let mut lease_core = self.replica.lock_lease_state_machine();
        lease_core.start_leading(term, voters, now);
        let withheld = self.standalone_tracker.network_check.withheld_groups();
        for group in withheld.filter_map(|id| self.replica.applied_state.group(id)) {
            lease_core
                .revoke_group_lease(GroupOwnership { group: group.id, ownership_epoch: group.epoch }, now);
        }
        drop(lease_core);
        // Send the new leader's first proposals in the same message as the first log entry of its
        // term. This takes only one round trip and one fsync. Otherwise `raft` would send the first
        // entry alone and wait for a response.
        self.run_leader_tasks();
        let raft = &mut self.replica.raft.raft;
        if raft.raft_log.last_index() > self.leadership.term_start_index {
            raft.msgs.retain(|m| m.get_msg_type() != MessageType::MsgAppend);
            for (_, progress) in raft.mut_prs().iter_mut() {
                progress.paused = false;
            }
            raft.bcast_append();
        }
    }

    fn stop_leading(&mut self) {
        self.leadership_transfer.cancel();
        let lost = self.requests.abandon_membership_requests();
        self.replica.fail_with_unknown_outcome(lost);
    }

    /// Runs the leader's periodic work once per heartbeat interval, or less often while it is idle.
    /// Steps down if the quorum is lost.
    fn run_leader_tick(&mut self) {
        let (now, timing) = (self.replica.now.monotonic, self.replica.config.timing);
        let tick_at = match idle::is_idle(&self.replica, &self.replica.lock_lease_state_machine()) {
            true => idle::idle_tick_at(self.leadership.next_tick_at),
            false => self.leadership.next_tick_at,
        };
        if now >= tick_at {
            self.leadership.mark_active_peers(&mut self.replica);
            // Advance the Raft clock by only one tick, even if this call is late, so that a stall
            // does not look like lost heartbeats.
            self.replica.raft.tick();
            self.leadership.next_tick_at = now.saturating_add(timing.heartbeat_interval);
            if let Some(message) = self.leadership_transfer.transfer_message_to_resend(&mut self.replica) {
                self.send_messages(vec![message]);
            }
        }
        // An entry of the previous leader may have taken this leader's vote.
        if self.is_leader() && (!self.replica.is_voter() || self.has_lost_quorum()) {
            let term = self.term();
            self.replica.raft.raft.become_follower(term, raft::INVALID_ID);
        }
    }

    /// Returns whether no quorum has acknowledged a heartbeat for a whole election timeout.
    ///
    /// A balancer waits longer for distant voters, because it can take their votes and then renew its
    /// lease alone. A witness cannot, so it steps down if it has no lease for several round trips.
    fn has_lost_quorum(&self) -> bool {
        let (now, timeout) = (self.replica.now.monotonic, self.replica.config.timing.max_election_timeout);
        let lease_core = self.replica.lock_lease_state_machine();
        let Some(silence) = lease_core.leader_status().last_quorum_at().map(|at| now.duration_since(at))
        else {
            return false;
        };
        if silence < self.replica.config.timing.lease_duration {
            return quorum_loss::must_stand_aside(&self.replica, &lease_core);
        }
        let distance = lease_core.gossip().distant_round_trip();
        let is_distant_witness = self.replica.config.identity.role == Role::Witness && !distance.is_zero();
        silence >= timeout + distance * 2
            || is_distant_witness
                && now.duration_since(self.leadership.leader_since) >= timeout + distance * 4
    }

    /// Makes the leader's decisions after each event.
    fn run_leader_tasks(&mut self) {
        if self.replica.pending_writes.has_failed() {
            // The store has failed, so no decision could be applied. Make none, because a group
            // that is taken from its owner could not be reassigned.
            return;
        }
        if !self.leadership_transfer.is_in_progress() {
            let leaving: BTreeSet<NodeId> =
                self.replica.applied_state.leaving.iter().map(|l| l.node).collect();
            self.ownership_director.set_leaving_nodes(leaving);
            self.ownership_director
                .set_withheld_groups(self.standalone_tracker.network_check.withheld_groups().collect());
            let deferred = self.standalone_tracker.network_check.deferral().cloned();
            self.ownership_director.set_deferred_groups(deferred.unwrap_or_default());
            let next_leader = self.next_leader();
            self.membership.propose_next_change(&mut self.replica, &mut self.leadership, next_leader);
            // A group that is taken from its owner stays without one until the new owner is committed.
            if voters::can_commit(&self.replica) {
                self.assign_groups();
            }
            self.replicate_health_states();
            self.mark_unreachable_proxies_down();
        }
        let (next_leader, director) = (self.next_leader(), &mut self.ownership_director);
        self.leadership_transfer.advance(&mut self.replica, &self.leadership, director, next_leader);
    }

    /// Returns the node to which this leader wants to transfer leadership.
    fn next_leader(&self) -> Option<NodeId> {
        let (replica, since) = (&self.replica, self.leadership.leader_since);
        let (me, now) = (replica.raft_id.node(), replica.now.monotonic);
        self.ownership_director.next_leader(
            &replica.applied_state,
            &replica.lock_lease_state_machine(),
            me,
            since,
            now,
        )
    }

    fn assign_groups(&mut self) {
        let decisions = {
            let mut lease_core = self.replica.lease_core.lock();
            self.ownership_director.decide_ownership_changes(
                &self.replica.applied_state,
                &mut lease_core,
                self.replica.now.monotonic,
            )
        };
        for OwnershipDecision { change, reason } in decisions {
            if !self.leadership.propose(&mut self.replica, change.clone(), &reason) {
                self.ownership_director.record_proposal_failure(&change);
            }
        }
    }

    /// Proposes new health states for backends whose check results differ from the replicated
    /// state. The results of the group's owner are preferred; without them, any live balancer's
    /// results are used.
    fn replicate_health_states(&mut self) {
        let now = self.replica.now.monotonic;
        let replica = &mut self.replica;
        if self.health_states.should_delay_health_proposals(replica.applied_state.index, now) {
            return;
        }
        let mut seen = health_states::collect_check_results(
            &replica.applied_state,
            &replica.lock_lease_state_machine(),
            replica.raft_id,
        );
        self.health_states.drop_suspect_check_failures(
            &mut seen,
            &self.ownership_director.suspect_health_checks(&replica.applied_state, now),
        );
        let index = replica.raft.raft.raft_log.last_index() + 1;
        let me: NodeId = replica.raft_id.node();
        let verdicts = self.health_states.states_to_propose(&replica.applied_state, &seen, me, index, now);
        if !verdicts.is_empty() && !self.leadership.propose(replica, Change::Health { verdicts }, "") {
            self.health_states.clear_pending_proposals();
        }
    }

    /// Marks the proxy of an unreachable balancer as not serving, because that balancer cannot
    /// report this itself.
    fn mark_unreachable_proxies_down(&mut self) {
        let now = self.replica.now.monotonic;
        let replica = &mut self.replica;
        let proposed_recently = self
            .last_proxy_down_proposal_at
            .is_some_and(|at| now.duration_since(at) < PROPOSAL_RETRY_INTERVAL);
        // A new leader must first wait for the other nodes' heartbeats to arrive.
        if replica.applied_state.proxies.is_empty()
            || proposed_recently
            || now.duration_since(self.leadership.leader_since) < PROPOSAL_RETRY_INTERVAL
        {
            return;
        }
        if let Some(node) = silent_proxies::proxy_to_mark_down(replica) {
            self.last_proxy_down_proposal_at = Some(now);
            let reason = komainu_state::SILENT_PROXY_REASON.to_owned();
            self.leadership.propose(replica, Change::Proxy { node, serves: false, reason }, "");
        }
    }
}

/// Returns whether a command may have changed health states or members.
fn may_change_health_or_members(command: &Command) -> bool {
    !matches!(
        command.change,
        Change::Assign { .. }
            | Change::Release { .. }
            | Change::Settle { .. }
            | Change::SlowStart { .. }
            | Change::Free { .. }
            | Change::Switchover { .. }
    )
}

/// Returns whether a follower rejects entries that it has accepted since. Responses travel over two
/// transports, so they can overtake each other. The `raft` crate would then send the entries again
/// (tikv/raft-rs#557).
fn is_outdated_rejection(replica: &Replica, message: &Message) -> bool {
    let raft = &replica.raft.raft;
    message.reject
        && message.term == raft.term
        && message.request_snapshot == raft::INVALID_INDEX
        && raft.prs().get(message.from).is_some_and(|follower| message.index <= follower.matched)
}
