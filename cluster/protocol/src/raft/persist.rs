//! The writes that the Raft core sends to the store, and the state that it restores at startup.

use std::sync::Arc;

use komainu_state::{DecodeError, State};
use raft::eraftpb::{Entry, HardState, Snapshot};

use super::RaftId;

/// One write to the store. Writes are atomic and run in submission order.
/// [`crate::consensus::RaftStateMachine::handle_writes_persisted`] is called with `seq` once this write and all
/// earlier writes are done. If `sync` is set, the call follows the fsync.
///
/// Within one write, the order is `erase_store`, `reset_log`, `delete_log_through_index`,
/// `entries`.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct StoreWrite {
    /// The sequence number of the write within this process, starting at 1.
    pub seq: u64,
    /// The store's Raft ID, set in the first write to a new store. A store without an ID is empty.
    pub raft_id: Option<RaftId>,
    /// Replaces the stored term, vote and commit index.
    pub hard_state: Option<HardState>,
    /// Replaces the stored snapshot. The store treats its data as opaque; see
    /// [`crate::raft::SnapshotData`].
    pub snapshot: Option<Snapshot>,
    /// Deletes all log entries first, because a snapshot from the leader replaces them.
    pub reset_log: bool,
    /// Deletes the log entries up to and including this index. The snapshot covers those entries.
    /// The value 0 deletes nothing.
    pub delete_log_through_index: u64,
    /// Entries to append. Stored entries from the first new index on are deleted first.
    pub entries: Vec<Entry>,
    /// Erases the whole store before the rest of this write is applied.
    pub erase_store: bool,
    /// Marks the store with this Raft ID as retired. Its contents stay until they are replaced, but
    /// the node never votes under that ID again.
    pub retired_raft_id: Option<RaftId>,
    /// Replaces [`RestoredStore::abandoned_term`]. `erase_store` keeps that value.
    pub abandoned_term: Option<u64>,
    /// Replaces the list of unmerged states. New ones are on disk before the rest of this write, and
    /// old ones are deleted after it.
    pub unmerged_states: Option<Vec<StateCopy>>,
    /// Whether the write must be synced before it is reported. Writes that only advance the commit
    /// index or compact the log may be reported as soon as the operating system has them.
    pub must_fsync: bool,
}

/// The contents of a store at startup.
#[derive(Clone, Debug, PartialEq)]
pub struct RestoredStore {
    /// The Raft ID with which the store was created.
    pub raft_id: RaftId,
    /// The term, vote and commit index.
    pub hard_state: HardState,
    /// The latest snapshot. Every non-empty store has one.
    pub snapshot: Snapshot,
    /// Consecutive log entries. The first index is at most one above the snapshot's index.
    pub entries: Vec<Entry>,
    /// The total number of writes to the store. It never decreases, so a lower count reveals that
    /// an old copy was restored.
    pub store_write_count: u64,
    /// Whether the node has stopped using this store, and waits for its replacement.
    pub is_retired: bool,
    /// The highest term that the node knew when it last retired a store, or 0. The node may have joined a lower
    /// timeline since, and must not start one of its former timelines again.
    pub abandoned_term: u64,
}

/// A whole state that is kept outside the Raft log.
#[derive(Clone, Debug, PartialEq)]
pub struct StateCopy {
    /// The ID of the cluster that the state belongs to.
    pub cluster_id: u64,
    pub state: Arc<State>,
}

/// The copies of the state that a node finds at startup.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct StateCopies {
    /// The newest state that the node has applied, as far as administrators' changes are concerned.
    pub last_good: Option<StateCopy>,
    /// The states with changes that the cluster has not merged yet.
    pub unmerged: Vec<StateCopy>,
    /// Whether the data directory has a store or a copy that is damaged.
    pub has_damaged_store: bool,
}

/// The payload of a snapshot: the cluster ID and the replicated state.
#[derive(Clone, Debug, PartialEq)]
pub struct SnapshotData {
    /// The cluster ID, which is the Raft ID of the node that created the cluster. It is unique to
    /// each cluster.
    pub cluster_id: u64,
    /// Replicated state at the snapshot's index.
    pub cluster_state: State,
}

/// Size of the header that precedes the state.
const HEADER_LEN: usize = 8;

impl SnapshotData {
    /// Encodes the snapshot payload.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = self.cluster_id.to_be_bytes().to_vec();
        out.extend_from_slice(&self.cluster_state.encode());
        out
    }

    /// Returns the format version of the state in an encoded payload, or `None` if it has no state.
    pub fn format_version(data: &[u8]) -> Option<u8> {
        data.get(HEADER_LEN).copied()
    }

    /// Decodes the output of [`SnapshotData::encode`].
    ///
    /// # Errors
    /// The data has a newer format or is corrupt.
    pub fn decode(data: &[u8]) -> Result<SnapshotData, DecodeError> {
        let Some((head, state)) = data.split_first_chunk::<HEADER_LEN>() else {
            return Err(DecodeError::Damaged("the snapshot is shorter than its header".to_owned()));
        };
        Ok(SnapshotData { cluster_id: u64::from_be_bytes(*head), cluster_state: State::decode(state)? })
    }
}
