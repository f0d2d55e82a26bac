//! The in-memory Raft log that the `raft` crate reads.
//!
//! It holds all entries since the latest snapshot and is bounded by compaction. The disk is read
//! once at startup and afterwards only written ([`super::StoreWrite`]), so `raft` never waits for a
//! read and its reads do not depend on what has been persisted.

use std::cell::Cell;
use std::collections::VecDeque;

use raft::eraftpb::{ConfState, Entry, HardState, Snapshot};
use raft::{GetEntriesContext, RaftState, Storage, StorageError};

use super::RestoredStore;

/// The log keeps this many entries although a snapshot covers them. A slightly lagging follower can
/// then catch up from the log, which is cheaper than a snapshot.
const RETAINED_ENTRIES: usize = 256;
/// Number of entries since the last snapshot that triggers compaction.
const COMPACT_AFTER_ENTRIES: usize = 2048;
/// Total entry size in bytes that triggers compaction, regardless of the entry count. This bounds
/// memory use.
const COMPACT_AFTER_BYTES: usize = 32 << 20;

/// The in-memory Raft log. See the [module documentation](self).
#[derive(Debug, Default)]
pub struct Log {
    hard_state: HardState,
    /// The membership at startup, which `raft` reads once.
    conf_state: ConfState,
    snapshot: Snapshot,
    /// Index and term of the entry before the first retained entry.
    last_compacted_index_and_term: (u64, u64),
    entries: VecDeque<Entry>,
    total_bytes: usize,
    /// Set when a follower needs a snapshot and cannot use the latest one.
    snapshot_outdated: Cell<bool>,
}

impl Log {
    /// Creates an empty log.
    pub fn new() -> Log {
        Log::default()
    }

    /// Builds the log from the contents of the store.
    pub fn from_restored_store(restored: &RestoredStore) -> Log {
        let meta = restored.snapshot.get_metadata();
        let mut log = Log {
            hard_state: restored.hard_state.clone(),
            conf_state: meta.get_conf_state().clone(),
            snapshot: restored.snapshot.clone(),
            last_compacted_index_and_term: (meta.index, meta.term),
            ..Log::default()
        };
        log.append(restored.entries.iter().filter(|e| e.index > meta.index).cloned());
        // The stored commit index may be stale, because it is only persisted together with other
        // writes.
        log.hard_state.commit = log.hard_state.commit.clamp(meta.index, log.last_entry_index());
        log.hard_state.term =
            log.hard_state.term.max(log.term_of(log.last_entry_index()).unwrap_or_default());
        log
    }

    /// Returns the index of the last entry.
    pub fn last_entry_index(&self) -> u64 {
        self.last_compacted_index_and_term.0 + self.entries.len() as u64
    }

    /// Returns the term, vote and commit index that `raft` starts with.
    pub fn hard_state(&self) -> &HardState {
        &self.hard_state
    }

    pub fn newest_snapshot(&self) -> &Snapshot {
        &self.snapshot
    }

    /// Appends entries, replacing any existing entries from the first new index on.
    pub fn append(&mut self, entries: impl IntoIterator<Item = Entry>) {
        for e in entries {
            while self.last_entry_index() >= e.index {
                let Some(old) = self.entries.pop_back() else { break };
                self.total_bytes -= entry_size(&old);
            }
            assert_eq!(
                self.last_entry_index() + 1,
                e.index,
                "Raft log entries must have consecutive indexes"
            );
            self.total_bytes += entry_size(&e);
            self.entries.push_back(e);
        }
    }

    /// Replaces the whole log with a snapshot from the leader.
    pub fn install_snapshot(&mut self, snapshot: Snapshot) {
        let meta = snapshot.get_metadata();
        self.last_compacted_index_and_term = (meta.index, meta.term);
        self.conf_state = meta.get_conf_state().clone();
        self.entries.clear();
        self.total_bytes = 0;
        self.snapshot = snapshot;
    }

    /// Returns whether a new snapshot is due.
    pub fn needs_compaction(&self, applied: u64) -> bool {
        let since = applied.saturating_sub(self.snapshot.get_metadata().index);
        if since > 0 && self.snapshot_outdated.get() {
            return true;
        }
        since >= COMPACT_AFTER_ENTRIES as u64 || (since > 0 && self.total_bytes >= COMPACT_AFTER_BYTES)
    }

    /// Stores a snapshot of the applied state. Drops the log entries that the snapshot covers, except
    /// for the most recent ones if `keep_recent` is set. Returns the index of the last dropped entry.
    pub fn compact(&mut self, snapshot: Snapshot, keep_recent: bool) -> u64 {
        let index = snapshot.get_metadata().index;
        self.snapshot = snapshot;
        self.snapshot_outdated.set(false);
        let keep_from = if !keep_recent || self.total_bytes >= COMPACT_AFTER_BYTES {
            index
        } else {
            index.saturating_sub(RETAINED_ENTRIES as u64)
        };
        while self.entries.front().is_some_and(|e| e.index <= keep_from) {
            if let Some(e) = self.entries.pop_front() {
                self.total_bytes -= entry_size(&e);
                self.last_compacted_index_and_term = (e.index, e.term);
            }
        }
        self.last_compacted_index_and_term.0
    }

    /// Returns the term of the entry at `index`, if it is still known.
    pub fn term_of(&self, index: u64) -> Option<u64> {
        if index == self.last_compacted_index_and_term.0 {
            return Some(self.last_compacted_index_and_term.1);
        }
        let meta = self.snapshot.get_metadata();
        if index == meta.index {
            return Some(meta.term);
        }
        let at = index.checked_sub(self.last_compacted_index_and_term.0 + 1)?;
        self.entries.get(usize::try_from(at).ok()?).map(|e| e.term)
    }

    /// Sets the hard state that `raft` reads when it is restarted on this log.
    pub fn set_hard_state(&mut self, hard_state: HardState) {
        self.hard_state = hard_state;
    }
}

fn entry_size(e: &Entry) -> usize {
    e.data.len() + e.context.len() + 32
}

impl Storage for Log {
    fn initial_state(&self) -> raft::Result<RaftState> {
        Ok(RaftState::new(self.hard_state.clone(), self.conf_state.clone()))
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        _context: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        if low <= self.last_compacted_index_and_term.0 {
            return Err(StorageError::Compacted.into());
        }
        if high > self.last_entry_index() + 1 {
            return Err(StorageError::Unavailable.into());
        }
        let max = max_size.into().unwrap_or(u64::MAX);
        let mut out = Vec::new();
        let mut total = 0u64;
        let skip = (low - self.last_compacted_index_and_term.0 - 1) as usize;
        for e in self.entries.iter().skip(skip).take((high - low) as usize) {
            total = total.saturating_add(entry_size(e) as u64);
            if !out.is_empty() && total > max {
                break;
            }
            out.push(e.clone());
        }
        Ok(out)
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        self.term_of(index).ok_or_else(|| {
            if index < self.last_compacted_index_and_term.0 {
                StorageError::Compacted.into()
            } else {
                StorageError::Unavailable.into()
            }
        })
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.last_compacted_index_and_term.0 + 1)
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.last_entry_index())
    }

    fn snapshot(&self, request_index: u64, to: u64) -> raft::Result<Snapshot> {
        let meta = self.snapshot.get_metadata();
        // A node rejects a snapshot whose membership does not include it.
        let conf = meta.get_conf_state();
        if meta.index < request_index || !conf.voters.iter().chain(&conf.learners).any(|id| *id == to) {
            self.snapshot_outdated.set(true);
            return Err(StorageError::SnapshotTemporarilyUnavailable.into());
        }
        Ok(self.snapshot.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn test_entry(index: u64, term: u64) -> Entry {
        Entry { index, term, data: vec![0; 8], ..Entry::default() }
    }

    fn test_snapshot(index: u64, term: u64) -> Snapshot {
        let mut s = Snapshot::default();
        s.mut_metadata().index = index;
        s.mut_metadata().term = term;
        s
    }

    fn test_log(last: u64) -> Log {
        let mut log = Log::new();
        log.append((1..=last).map(|i| test_entry(i, 1)));
        log
    }

    fn read_entry_indexes(log: &Log, low: u64, high: u64) -> Vec<u64> {
        let entries = log.entries(low, high, None, GetEntriesContext::empty(false)).unwrap();
        entries.iter().map(|e| e.index).collect()
    }

    #[test]
    fn append_replaces_conflicting_log_entries() {
        let mut log = test_log(5);
        log.append([test_entry(3, 2)]);
        assert_eq!(log.last_entry_index(), 3);
        assert_eq!(log.term_of(3), Some(2));
        assert_eq!(read_entry_indexes(&log, 1, 4), [1, 2, 3]);
    }

    #[test]
    fn compaction_keeps_recent_entries_for_slow_followers() {
        let mut log = test_log(1000);
        assert!(!log.needs_compaction(1000));
        log.append((1001..=3000).map(|i| test_entry(i, 1)));
        assert!(log.needs_compaction(2500));
        assert_eq!(log.compact(test_snapshot(2500, 1), true), 2500 - 256);
        assert_eq!(log.first_index().unwrap(), 2245);
        assert_eq!(log.term_of(2244), Some(1));
        assert_eq!(log.last_entry_index(), 3000);
        assert!(log.entries(2244, 2300, None, GetEntriesContext::empty(false)).is_err());
        assert_eq!(read_entry_indexes(&log, 2245, 2248), [2245, 2246, 2247]);
    }

    #[test]
    fn installed_snapshot_replaces_the_whole_log() {
        let mut log = test_log(5);
        log.install_snapshot(test_snapshot(9, 3));
        assert_eq!((log.first_index().unwrap(), log.last_entry_index()), (10, 9));
        assert_eq!(log.term_of(9), Some(3));
        log.append([test_entry(10, 3)]);
        assert_eq!(read_entry_indexes(&log, 10, 11), [10]);
    }

    #[test]
    fn read_respects_size_limit_but_returns_at_least_one_entry() {
        let log = test_log(5);
        let read = |max| log.entries(1, 6, max, GetEntriesContext::empty(false)).unwrap().len();
        assert_eq!(read(0), 1);
        assert_eq!(read(80), 2);
        assert_eq!(read(u64::MAX), 5);
    }

    #[test]
    fn snapshot_is_recreated_if_it_does_not_list_its_receiver() {
        let mut log = test_log(5);
        log.compact(test_snapshot(3, 1), true);
        assert!(!log.needs_compaction(5));
        assert!(log.snapshot(0, 7).is_err());
        assert!(log.needs_compaction(5));
        let mut newer = test_snapshot(5, 1);
        newer.mut_metadata().mut_conf_state().learners.push(7);
        log.compact(newer, true);
        assert_eq!(log.snapshot(0, 7).unwrap().get_metadata().index, 5);
    }

    #[test]
    fn restored_entries_covered_by_the_snapshot_are_left_out() {
        let restored = RestoredStore {
            is_retired: false,
            raft_id: crate::raft::RaftId(1),
            hard_state: HardState { term: 2, vote: 1, commit: 1 },
            snapshot: test_snapshot(3, 1),
            entries: (1..=5).map(|i| test_entry(i, 1)).collect(),
            store_write_count: 0,
            abandoned_term: 0,
        };
        let log = Log::from_restored_store(&restored);
        assert_eq!((log.first_index().unwrap(), log.last_entry_index()), (4, 5));
        assert_eq!(log.initial_state().unwrap().hard_state.commit, 3);
    }
}
