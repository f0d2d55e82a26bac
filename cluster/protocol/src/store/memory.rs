//! An in-memory store for tests and simulations.

use super::interface::{Store, StoreError};
use crate::raft::{RestoredStore, StateCopies, StateCopy, StoreWrite};

/// An in-memory store that can discard unsynced writes to simulate a power failure.
#[derive(Clone, Debug, Default)]
pub struct MemoryStore {
    /// The contents as the running process sees them.
    current_contents: StoreContents,
    /// The contents that would survive a power failure.
    synced_contents: StoreContents,
    /// If set, the next write fails with this reason.
    next_write_error: Option<String>,
    write_error: Option<String>,
    state_copies: StateCopies,
}

/// The logical contents of a store.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct StoreContents {
    raft_id: Option<crate::raft::RaftId>,
    hard_state: raft::eraftpb::HardState,
    snapshot: raft::eraftpb::Snapshot,
    entries: Vec<raft::eraftpb::Entry>,
    write_count: u64,
    retired_raft_id: Option<crate::raft::RaftId>,
    abandoned_term: u64,
}

impl MemoryStore {
    /// Creates an empty store.
    pub fn new() -> Self {
        Self::default()
    }

    /// Simulates a power failure: discards unsynced writes and clears any write failure.
    pub fn discard_unsynced_writes(&mut self) {
        self.current_contents = self.synced_contents.clone();
        self.restart();
    }

    /// Simulates a process restart without a reboot: keeps all writes and clears any write failure.
    pub fn restart(&mut self) {
        self.next_write_error = None;
        self.write_error = None;
    }

    /// Simulates the loss of the disk.
    pub fn simulate_disk_loss(&mut self) {
        *self = MemoryStore::default();
    }

    /// Simulates a store that is damaged and moved aside. The copies beside it remain.
    pub fn simulate_damage(&mut self) {
        let state_copies = StateCopies { has_damaged_store: true, ..self.state_copies.clone() };
        *self = MemoryStore { state_copies, ..MemoryStore::default() };
    }

    /// Replaces the last good state.
    pub fn save_last_good_state(&mut self, copy: StateCopy) {
        self.state_copies.last_good = Some(copy);
    }

    /// Makes the next write fail.
    pub fn fail_next_write(&mut self, reason: &str) {
        self.next_write_error = Some(reason.to_owned());
    }
}

impl Store for MemoryStore {
    fn load(&mut self) -> Result<Option<RestoredStore>, StoreError> {
        Ok(self.current_contents.to_restored_store())
    }

    fn load_state_copies(&mut self) -> StateCopies {
        self.state_copies.clone()
    }

    fn write(&mut self, write: &StoreWrite) -> Result<(), StoreError> {
        if let Some(reason) = self.next_write_error.take() {
            self.write_error = Some(reason);
        }
        if let Some(reason) = &self.write_error {
            return Err(StoreError::EarlierWriteFailed(reason.clone()));
        }
        if let Some(unmerged) = &write.unmerged_states {
            self.state_copies.unmerged.clone_from(unmerged);
        }
        self.current_contents.apply(write);
        // The on-disk store also syncs every write that contains a snapshot.
        if write.must_fsync || write.snapshot.is_some() {
            self.synced_contents = self.current_contents.clone();
        }
        Ok(())
    }
}

impl StoreContents {
    fn apply(&mut self, write: &StoreWrite) {
        if write.erase_store {
            let StoreContents { write_count, abandoned_term, .. } = *self;
            *self = StoreContents { write_count, abandoned_term, ..StoreContents::default() };
        }
        self.write_count += 1;
        if let Some(raft_id) = write.raft_id {
            self.raft_id = Some(raft_id);
        }
        self.retired_raft_id = write.retired_raft_id.or(self.retired_raft_id);
        self.abandoned_term = write.abandoned_term.unwrap_or(self.abandoned_term);
        if let Some(hard_state) = &write.hard_state {
            self.hard_state = hard_state.clone();
        }
        if let Some(snapshot) = &write.snapshot {
            self.snapshot = snapshot.clone();
        }
        if write.reset_log {
            self.entries.clear();
        }
        self.entries.retain(|e| e.index > write.delete_log_through_index);
        if let Some(first) = write.entries.first() {
            self.entries.retain(|e| e.index < first.index);
            self.entries.extend_from_slice(&write.entries);
        }
    }

    fn to_restored_store(&self) -> Option<RestoredStore> {
        Some(RestoredStore {
            raft_id: self.raft_id?,
            hard_state: self.hard_state.clone(),
            snapshot: self.snapshot.clone(),
            entries: self.entries.clone(),
            store_write_count: self.write_count,
            is_retired: self.retired_raft_id == self.raft_id,
            abandoned_term: self.abandoned_term,
        })
    }
}
