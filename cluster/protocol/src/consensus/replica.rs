//! This node's replica: the Raft node, the state that results from the log, the Raft configuration
//! and the pending writes.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::Arc;

use komainu_proto::domain::NodeId;
use komainu_state::rules::SafetyRule;
use komainu_state::time::Instant;
use komainu_state::timing::TimingError;
use komainu_state::{Command, CommandOutcome, DecodeError, Member, Rejection, State, formats};
use prost_raft::Message as _;
use raft::eraftpb::{
    ConfChange, ConfChangeSingle, ConfChangeV2, ConfState, Entry, EntryType, HardState, Message, MessageType,
    Snapshot,
};
use raft::{GetEntriesContext, ProgressState, RawNode, SnapshotStatus, StateRole, Storage as _};

use super::api::{ClockReading, Output, PendingRequestId, RaftTransport, RequestError};
use super::busy_records::BusyRecords;
use super::disk::PendingWrites;
use super::disk_watch::DiskWatch;
use super::divergence;
use super::state_copies::LocalStateCopies;
use crate::config::{Config, Peer};
use crate::gossip::StoreStatus;
use crate::lease::LeaseStateMachine;
use crate::lease::{LeaseGuard, SharedLease, StoreAtStartup};
use crate::raft::{Log, RaftId, RestoredStore, SnapshotData, StateCopies, StoreWrite};

/// Maximum total size of the log entries in one Raft message. A typical cluster configuration fits
/// into one message.
const MAX_MESSAGE_BYTES: u64 = 1 << 20;
/// Maximum number of unacknowledged append messages per follower.
const MAX_IN_FLIGHT_APPENDS: usize = 64;
/// Maximum size before encryption of a message that is sent as a datagram. It fits into one packet
/// on all common paths.
const MAX_DATAGRAM_LEN: usize = crate::gossip::HEARTBEAT_MAX_BYTES;

/// The reason why a node cannot start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The timing settings are unsafe.
    #[error(transparent)]
    UnsafeTiming(#[from] TimingError),
    /// The store belongs to another node.
    #[error(
        "the cluster state in data_dir was created by node {stored}, but this is node {configured}: use another data_dir or correct the node id"
    )]
    NodeIdMismatch {
        /// The node id in the store.
        stored: u64,
        /// The node id in the node file.
        configured: u64,
    },
    /// The stored snapshot cannot be decoded.
    #[error("failed to read the snapshot of the cluster state in data_dir: {0}")]
    UndecodableSnapshot(#[from] DecodeError),
    /// The `raft` crate rejects the contents of the store.
    #[error("the cluster state in data_dir is inconsistent: {0}")]
    Raft(#[from] raft::Error),
}

/// This node's copy of the replicated log and state.
pub(super) struct Replica {
    pub(super) config: Config,
    pub(super) raft_id: RaftId,
    pub(super) lease_core: SharedLease,
    pub(super) raft: RawNode<Log>,
    pub(super) applied_state: Arc<State>,
    pub(super) conf_state: ConfState,
    /// Id of the cluster that the store belongs to, or 0 while the store is empty.
    pub(super) cluster_id: u64,
    /// The latest term, vote and commit index from `raft`. They are not necessarily on disk yet.
    pub(super) hard_state: HardState,
    pub(super) pending_writes: PendingWrites,
    pub(super) disk: DiskWatch,
    pub(super) busy_records: BusyRecords,
    pub(super) state_copies: LocalStateCopies,
    /// The configuration revision in the newest snapshot.
    snapshot_revision: u64,
    /// Whether the log has a command that concerns a merge. Release 0.7.0 cannot read it.
    pub(super) log_has_merge: bool,
    /// Whether a new snapshot must replace the stored one and all applied entries, for a downgrade.
    pub(super) is_compaction_requested: bool,
    /// The highest replication format among the applied snapshot and commands. Every member can read it.
    pub(super) highest_applied_format: u8,
    /// The index of the last Raft log entry that was restored from disk at startup. Restored
    /// entries may have started timers, such as drain deadlines, long ago.
    pub(super) last_restored_index: u64,
    /// The time at which the set of Raft voters last changed.
    voters_changed_at: Instant,
    pub(super) started_at: Instant,
    pub(super) now: ClockReading,
    pub(super) outputs: VecDeque<Output>,
}

impl Replica {
    /// Creates the replica from the contents of the store. `restored` is `None` if the store is
    /// empty.
    ///
    /// # Errors
    /// Fails if the store belongs to another node or is unreadable, or if the timing settings are
    /// unsafe.
    pub(super) fn start(
        config: Config,
        restored: Option<RestoredStore>,
        copies: StateCopies,
        now: ClockReading,
        share: impl FnOnce(LeaseStateMachine) -> SharedLease,
    ) -> Result<Replica, StartError> {
        config.timing.validate()?;
        let me = match &restored {
            Some(r) if r.raft_id.node() != config.identity.id => {
                return Err(StartError::NodeIdMismatch {
                    stored: r.raft_id.node().0,
                    configured: config.identity.id.0,
                });
            }
            Some(r) => r.raft_id,
            None => RaftId::new(config.identity.id, config.raft_id_random_part),
        };
        let (log, data) = match &restored {
            Some(r) => (Log::from_restored_store(r), SnapshotData::decode(&r.snapshot.data)?),
            None => (Log::new(), SnapshotData { cluster_id: 0, cluster_state: State::default() }),
        };
        let hard_state = log.hard_state().clone();
        let restored_through = log.last_entry_index();
        let applied = log.newest_snapshot().get_metadata().index;
        let highest_applied_format =
            SnapshotData::format_version(&log.newest_snapshot().data).unwrap_or_default();
        let state_copies = LocalStateCopies::new(copies);
        let store = StoreAtStartup {
            raft_id: me,
            cluster_id: data.cluster_id,
            timeline: data.cluster_state.timeline,
            term: hard_state.term,
            last_log_index: restored_through,
            abandoned_term: restored.as_ref().map_or(0, |r| r.abandoned_term),
            write_count: restored.as_ref().map_or(0, |r| r.store_write_count),
            state_copy_index: state_copies.best_index(),
        };
        let lease_core = LeaseStateMachine::new(&config, store, now.monotonic);
        let raft = new_raft(me, log, applied)?;
        let conf = raft.raft.prs().conf().to_conf_state();
        let mut busy_records = BusyRecords::default();
        busy_records.observe_snapshot(&data.cluster_state, now.monotonic);
        Ok(Replica {
            config,
            raft_id: me,
            lease_core: share(lease_core),
            raft,
            state_copies,
            snapshot_revision: data.cluster_state.revision,
            log_has_merge: false,
            is_compaction_requested: false,
            highest_applied_format,
            applied_state: Arc::new(data.cluster_state),
            conf_state: conf,
            cluster_id: data.cluster_id,
            hard_state,
            pending_writes: PendingWrites::default(),
            disk: DiskWatch::new(now.monotonic),
            busy_records,
            last_restored_index: restored_through,
            voters_changed_at: now.monotonic,
            started_at: now.monotonic,
            now,
            outputs: VecDeque::new(),
        })
    }

    pub(super) fn lock_lease_state_machine(&self) -> LeaseGuard<'_> {
        self.lease_core.lock()
    }

    /// Tells the lease state machine about a change of the store.
    pub(super) fn update_store_status(&self, change: impl FnOnce(&mut StoreStatus)) {
        self.lease_core.lock().update_store_status(self.now.monotonic, change);
    }

    /// Returns whether this node is the leader.
    pub(super) fn is_leader(&self) -> bool {
        self.raft.raft.state == StateRole::Leader
    }

    /// Returns the leader, as far as this node knows.
    pub(super) fn leader(&self) -> Option<NodeId> {
        let id = self.raft.raft.leader_id;
        if id != raft::INVALID_ID {
            return Some(RaftId(id).node());
        }
        self.lock_lease_state_machine().leader_status().leader().map(|(id, _)| id.node())
    }

    /// Returns whether this node is a voter.
    pub(super) fn is_voter(&self) -> bool {
        self.conf_state.voters.contains(&self.raft_id.0)
    }

    /// Returns whether this node is in standalone mode, and is still the only voter.
    pub(super) fn is_standalone(&self) -> bool {
        self.applied_state.solo.is_some() && self.conf_state.voters == [self.raft_id.0]
    }

    /// Returns whether this node is the only voter of a cluster that has other members.
    pub(super) fn is_only_voter_of_several(&self) -> bool {
        self.conf_state.voters == [self.raft_id.0] && self.applied_state.member_node_count() > 1
    }

    /// Returns whether the voters are growing from one to three. A quorum then needs both the former
    /// voter and a majority of the three.
    pub(super) fn is_joint(&self) -> bool {
        !self.conf_state.voters_outgoing.is_empty()
    }

    /// Returns the applied state or, while this node has no store, its best copy of the state.
    pub(super) fn own_state(&self) -> Option<&Arc<State>> {
        match self.cluster_id {
            0 => self.state_copies.best().map(|copy| &copy.state),
            _ => Some(&self.applied_state),
        }
    }

    /// Returns this node's entry for the member list, as a voter with the Raft id `id`.
    pub(super) fn own_member_entry(&self, id: RaftId) -> Member {
        let (node, format) = (self.config.identity.clone(), formats::NEWEST_REPLICATION_FORMAT);
        Member { raft_id: id.0, node, voter: true, format }
    }

    /// Returns the Raft ids of the voters.
    pub(super) fn voters(&self) -> impl Iterator<Item = RaftId> + '_ {
        self.conf_state.voters.iter().map(|id| RaftId(*id))
    }

    /// Returns the Raft ids of the voters and learners.
    pub(super) fn members(&self) -> impl Iterator<Item = RaftId> + '_ {
        self.conf_state.voters.iter().chain(&self.conf_state.learners).map(|id| RaftId(*id))
    }

    /// Returns the peers that this node's configuration file lists. Peers that have been removed or
    /// replaced are omitted.
    pub(super) fn configured_peers(&self) -> impl Iterator<Item = &Peer> {
        self.config.peers.iter().filter(|p| !self.applied_state.is_former_member(p.id, p.address))
    }

    pub(super) fn address_of(&self, node: NodeId) -> Option<SocketAddr> {
        let member = self.applied_state.members.iter().find(|m| m.node.id == node).map(|m| m.node.address);
        let configured = self.config.peers.iter().find(|p| p.id == node).map(|p| p.address);
        self.lock_lease_state_machine().gossip().peer_address(node).or(configured).or(member)
    }

    /// Returns whether the voters changed less than the minimum election timeout ago.
    ///
    /// Safety (membership rule): until then, a lease may depend on a quorum of the previous voters.
    /// After a second change, a new quorum would not have to overlap that quorum.
    pub(super) fn voters_changed_recently(&self) -> bool {
        self.now.monotonic.duration_since(self.voters_changed_at) < self.config.timing.min_election_timeout
            && !SafetyRule::OneStepALease.is_disabled()
    }

    /// Returns whether a received snapshot is still being written to disk. The node must not start
    /// an election during that time, because the entries before the snapshot are already gone.
    /// `raft` would look for configuration changes in those entries and panic.
    pub(super) fn is_installing_snapshot(&self) -> bool {
        let log = &self.raft.raft.raft_log;
        log.applied + 1 < log.first_index()
    }

    /// Proposes an encoded command and returns its log index.
    ///
    /// # Errors
    /// Fails if `raft` accepts no proposals right now, or if a member runs an earlier release that
    /// could not decode the command and would have to stop.
    pub(super) fn propose(&mut self, command: Vec<u8>) -> Result<u64, RequestError> {
        if command.first().is_some_and(|format| *format > formats::FIRST_REPLICATION_FORMAT)
            && let Some(why) = self.lock_lease_state_machine().gossip().unsupported_command_reason(&command)
        {
            return Err(RequestError::InvalidState(why));
        }
        self.raft.propose(Vec::new(), command).map_err(|_| RequestError::Busy)?;
        Ok(self.raft.raft.raft_log.last_index())
    }

    /// Fails these requests with [`RequestError::OutcomeUnknown`], because this node cannot tell
    /// whether they were applied.
    pub(super) fn fail_with_unknown_outcome(&mut self, tickets: impl IntoIterator<Item = PendingRequestId>) {
        let lost = tickets
            .into_iter()
            .map(|ticket| Output::RequestDone { ticket, result: Err(RequestError::OutcomeUnknown) });
        self.outputs.extend(lost);
    }

    pub(super) fn send(&mut self, message: Message) {
        // Entries go only to a node whose heartbeats show that they fit its log.
        if matches!(message.get_msg_type(), MessageType::MsgAppend | MessageType::MsgSnapshot)
            && divergence::has_raft_peer_diverged(self, RaftId(message.to)) != Some(false)
        {
            if message.get_msg_type() == MessageType::MsgSnapshot {
                self.raft.report_snapshot(message.to, SnapshotStatus::Failure);
            }
            return;
        }
        let to = RaftId(message.to).node();
        let via = self.choose_transport(&message);
        if let Some(address) = self.address_of(to) {
            let datagram_address =
                self.lock_lease_state_machine().gossip().datagram_address(to).unwrap_or(address);
            self.outputs.push_back(Output::Send { to, address, datagram_address, transport: via, message });
        }
    }

    /// Chooses the transport for a message. A stream has to wait for its connection and for TCP
    /// retransmissions, so short, latency-sensitive messages are also sent as datagrams.
    fn choose_transport(&self, message: &Message) -> RaftTransport {
        match message.get_msg_type() {
            MessageType::MsgSnapshot | MessageType::MsgPropose => RaftTransport::Stream,
            MessageType::MsgAppendResponse => RaftTransport::DatagramAndStream,
            MessageType::MsgAppend => {
                // A follower that lacks the preceding entries would only reject the datagram. A new
                // leader does not know yet what a follower has, and grants no lease until its probe
                // has succeeded. The probe must therefore arrive even if the stream is broken.
                let progress = self.raft.raft.prs().get(message.to);
                let next =
                    progress.is_some_and(|p| p.matched >= message.index || p.state == ProgressState::Probe);
                if next && message.encoded_len() <= MAX_DATAGRAM_LEN {
                    RaftTransport::DatagramAndStream
                } else {
                    RaftTransport::Stream
                }
            }
            _ => RaftTransport::Datagram,
        }
    }

    /// Reports the applied index to `raft`. The reported index never exceeds the last entry on
    /// disk.
    pub(super) fn report_applied_index(&mut self) {
        let log = &self.raft.raft.raft_log;
        let index = self.applied_state.index.min(log.committed).min(log.persisted);
        if index > log.applied {
            self.raft.advance_apply_to(index);
        }
    }

    /// Replaces the state with a snapshot from the leader.
    pub(super) fn install_snapshot(&mut self, snapshot: Snapshot) {
        let data = SnapshotData::decode(&snapshot.data).unwrap_or_else(|e| {
            panic!("failed to decode a snapshot of the cluster state, so this node must stop: {e}")
        });
        let meta = snapshot.get_metadata();
        self.set_conf_state(meta.get_conf_state().clone());
        assert!(
            data.cluster_state.index <= meta.index,
            "the Raft snapshot is inconsistent: its cluster state is newer than its log index"
        );
        let mut state = data.cluster_state;
        if state.index < meta.index {
            state.advance_past_empty_log_entry(meta.index);
        }
        self.busy_records.observe_snapshot(&state, self.now.monotonic);
        self.snapshot_revision = state.revision;
        self.highest_applied_format = SnapshotData::format_version(&snapshot.data).unwrap_or_default();
        self.applied_state = Arc::new(state);
        if self.cluster_id == 0 {
            self.cluster_id = data.cluster_id;
            self.lease_core.lock().join_cluster(data.cluster_id, self.applied_state.timeline);
        }
        self.raft.mut_store().install_snapshot(snapshot);
    }

    /// Applies a committed change of the voters or learners.
    pub(super) fn apply_conf_change(
        &mut self,
        entry: &Entry,
        state: &mut State,
    ) -> Result<CommandOutcome, Rejection> {
        let change = match entry.get_entry_type() {
            EntryType::EntryConfChange => {
                ConfChange::decode(entry.data.as_slice()).map(|c| to_conf_change_v2(&c))
            }
            _ => ConfChangeV2::decode(entry.data.as_slice()),
        };
        let change = change.unwrap_or_else(|e| {
            panic!("failed to decode log entry {}, so this node must stop: {e}", entry.index)
        });
        match self.raft.apply_conf_change(&change) {
            Ok(conf) => self.set_conf_state(conf),
            // The change fails in the same way on every node, so the configurations stay
            // consistent.
            Err(e) => {
                tracing::warn!(
                    "failed to add or remove a cluster member (change number {}): {e}",
                    entry.index
                )
            }
        }
        if entry.context.is_empty() {
            state.advance_past_empty_log_entry(entry.index);
            return Ok(CommandOutcome {
                index: entry.index,
                revision: state.revision,
                ..CommandOutcome::default()
            });
        }
        state.apply(entry.index, &decode_command(&entry.context, entry.index))
    }

    fn set_conf_state(&mut self, conf: ConfState) {
        if conf.voters != self.conf_state.voters {
            self.voters_changed_at = self.now.monotonic;
        }
        self.conf_state = conf;
    }

    /// Persists the commit index after a configuration change. Normally the index is only written
    /// along with other data.
    ///
    /// A node that restarts without a leader campaigns in the last configuration that it knows to
    /// be committed. While a lost store is being replaced, an older configuration may have an extra
    /// voter, and two of three nodes would not be a majority in it.
    pub(super) fn persist_commit_index(&mut self) {
        if self.cluster_id == 0 {
            return;
        }
        let number = self.pending_writes.register_write(0, false);
        let hard_state = Some(self.hard_state.clone());
        self.outputs.push_back(Output::Persist(StoreWrite {
            seq: number,
            hard_state,
            must_fsync: true,
            ..StoreWrite::default()
        }));
    }

    /// Takes a snapshot and truncates the log when the log has grown long, when its records of
    /// busy backends are obsolete, or on request.
    pub(super) fn compact_log(&mut self) {
        let (index, now) = (self.raft.raft.raft_log.applied, self.now.monotonic);
        if self.cluster_id == 0 || index != self.applied_state.index {
            return;
        }
        let log = self.raft.store();
        let has_new_entries = index > log.newest_snapshot().get_metadata().index;
        // After a downgrade, release 0.7.0 would give other numbers to these revisions.
        let has_skipped_revisions = self.applied_state.revision != self.snapshot_revision
            && self.applied_state.solo.as_ref().is_some_and(|solo| solo.skips_revisions);
        let is_requested = std::mem::take(&mut self.is_compaction_requested);
        let is_due = is_requested
            || log.needs_compaction(index)
            || has_new_entries && (has_skipped_revisions || self.log_has_merge)
            || has_new_entries && self.busy_records.is_removal_due(&self.applied_state, now);
        if !is_due {
            return;
        }
        self.snapshot_revision = self.applied_state.revision;
        let keep_recent_entries =
            !std::mem::take(&mut self.log_has_merge) && !self.busy_records.are_present() && !is_requested;
        if self.busy_records.are_present() {
            self.busy_records.record_compaction(&self.applied_state, now);
            self.outputs.push_back(Output::StateChanged);
        }
        let snapshot = self.build_snapshot(index, self.raft.store().term_of(index).unwrap_or_default());
        let mut write = StoreWrite {
            snapshot: Some(snapshot.clone()),
            hard_state: Some(self.hard_state.clone()),
            ..StoreWrite::default()
        };
        write.delete_log_through_index = self.raft.mut_store().compact(snapshot, keep_recent_entries);
        // Nothing waits for this write, but later writes must not reach the disk before it.
        write.seq = self.pending_writes.register_write(0, false);
        self.outputs.push_back(Output::Persist(write));
    }

    /// Returns a snapshot of the current state and a new log that starts after it.
    pub(super) fn first_snapshot(&self, term: u64) -> (Snapshot, Log) {
        let snapshot = self.build_snapshot(self.applied_state.index, term);
        let log: Log = self.new_log_after(&snapshot);
        (snapshot, log)
    }

    /// Returns a log without entries that starts after `snapshot`.
    pub(super) fn new_log_after(&self, snapshot: &Snapshot) -> Log {
        let mut log: Log = Log::new();
        log.install_snapshot(snapshot.clone());
        log.set_hard_state(self.hard_state.clone());
        log
    }

    /// Queues a write that initialises the store with this snapshot, and returns its sequence
    /// number.
    pub(super) fn persist_first_snapshot(&mut self, snapshot: Snapshot) -> u64 {
        let number = self.pending_writes.register_write(0, true);
        let mut write = StoreWrite {
            seq: number,
            raft_id: Some(self.raft_id),
            hard_state: Some(self.hard_state.clone()),
            snapshot: Some(snapshot),
            erase_store: true,
            must_fsync: true,
            ..StoreWrite::default()
        };
        self.state_copies.prepare_replacement(&self.applied_state, &mut write);
        self.snapshot_revision = self.applied_state.revision;
        self.outputs.push_back(Output::Persist(write));
        number
    }

    fn build_snapshot(&self, index: u64, term: u64) -> Snapshot {
        let data: SnapshotData =
            SnapshotData { cluster_id: self.cluster_id, cluster_state: State::clone(&self.applied_state) };
        encode_snapshot(&data, index, term, self.conf_state.clone())
    }

    /// Switches to a new Raft id and a new log. `applied` is the index of the last applied entry.
    pub(super) fn restart_with_log(&mut self, me: RaftId, log: Log, applied: u64) {
        self.last_restored_index = log.last_entry_index();
        self.raft = new_raft(me, log, applied).expect("a Raft log without entries should be valid");
        self.raft_id = me;
        self.voters_changed_at = self.now.monotonic;
        self.pending_writes.reset();
    }

    /// Derives the random part of a new Raft id by mixing `salt` with a random number that was
    /// chosen at startup.
    pub(super) fn derive_raft_id_random_part(&self, salt: u64) -> u64 {
        let mut z = self.config.raft_id_random_part.wrapping_add(salt.wrapping_mul(0x9e37_79b9_7f4a_7c15));
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    /// Returns the log entries that are not applied yet. Other nodes may already know some of them
    /// to be committed.
    pub(super) fn unapplied_entries(&self) -> Vec<Entry> {
        let log = self.raft.store();
        let (low, high) = (self.applied_state.index + 1, log.last_entry_index() + 1);
        if low >= high {
            return Vec::new();
        }
        log.entries(low, high, None, GetEntriesContext::empty(false)).unwrap_or_default()
    }

    /// Returns the cluster state after applying all log entries, even possibly uncommitted ones.
    /// The client that proposed an uncommitted entry receives an error. The error warns that the
    /// change may have been applied.
    pub(super) fn state_with_unapplied_entries(&self) -> State {
        let mut state = State::clone(&self.applied_state);
        for entry in self.unapplied_entries() {
            match entry.get_entry_type() {
                EntryType::EntryNormal if !entry.data.is_empty() => {
                    let _ = state.apply(entry.index, &decode_command(&entry.data, entry.index));
                }
                // The caller decides who votes. However, a promotion ends standalone mode, and that
                // determines the revision numbers of the following changes.
                EntryType::EntryConfChange | EntryType::EntryConfChangeV2 if !entry.context.is_empty() => {
                    let mut with_change = state.clone();
                    let _ = with_change.apply(entry.index, &decode_command(&entry.context, entry.index));
                    state.solo = with_change.solo;
                    state.advance_past_empty_log_entry(entry.index);
                }
                _ => state.advance_past_empty_log_entry(entry.index),
            }
        }
        state
    }
}

/// Returns the Raft snapshot that has `data` and ends at the entry with this index and term.
pub(super) fn encode_snapshot(data: &SnapshotData, index: u64, term: u64, conf_state: ConfState) -> Snapshot {
    let mut snapshot: Snapshot = Snapshot { data: data.encode(), ..Snapshot::default() };
    let meta = snapshot.mut_metadata();
    meta.index = index;
    meta.term = term;
    meta.set_conf_state(conf_state);
    snapshot
}

pub(super) fn new_raft(me: RaftId, log: Log, applied: u64) -> raft::Result<RawNode<Log>> {
    // The election timeout of the `raft` crate, in ticks of one heartbeat interval. `raft` uses
    // ticks only for the leader's Raft heartbeats and its quorum check. Elections are started by
    // the timer in the `election` module.
    const ELECTION_TICKS: usize = 8;
    let config = raft::Config {
        id: me.0,
        election_tick: ELECTION_TICKS,
        min_election_tick: ELECTION_TICKS,
        max_election_tick: ELECTION_TICKS + 1,
        heartbeat_tick: 1,
        applied,
        max_size_per_msg: MAX_MESSAGE_BYTES,
        max_inflight_msgs: MAX_IN_FLIGHT_APPENDS,
        check_quorum: true,
        pre_vote: true,
        ..raft::Config::default()
    };
    RawNode::new(&config, log, &crate::raft::logger::new_raft_logger())
}

/// Decodes a committed command. Panics if that fails, because skipping the command would make this
/// node's state diverge.
pub(super) fn decode_command(data: &[u8], index: u64) -> Command {
    Command::decode(data).unwrap_or_else(|e| {
        panic!("failed to decode log entry {index}, and skipping it would corrupt this node's state: {e}")
    })
}

fn to_conf_change_v2(change: &ConfChange) -> ConfChangeV2 {
    let mut single = ConfChangeSingle::default();
    single.set_change_type(change.get_change_type());
    single.node_id = change.node_id;
    ConfChangeV2 { changes: vec![single], ..ConfChangeV2::default() }
}
