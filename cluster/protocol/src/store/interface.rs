//! The [`Store`] trait and its errors.

use std::path::PathBuf;

use komainu_state::formats;
use raft::eraftpb::Snapshot;

use crate::raft::{RestoredStore, StateCopies, StoreWrite};

/// Durable storage for the Raft state. Every call may block on the disk.
pub trait Store: Send {
    /// Returns the contents of the store, or `None` if it is empty.
    ///
    /// # Errors
    /// Fails if the store cannot be read or is inconsistent.
    fn load(&mut self) -> Result<Option<RestoredStore>, StoreError>;

    /// Returns the copies of the state that are kept beside the store.
    fn load_state_copies(&mut self) -> StateCopies {
        StateCopies::default()
    }

    /// Performs one write atomically. With `sync`, this write and all earlier ones are on disk when
    /// the call returns, and survive a power failure.
    ///
    /// # Errors
    /// The write failed or may not be on disk. The store then rejects all further writes: its
    /// contents after a restart are unknown, so the node must not vote or acknowledge anything.
    fn write(&mut self, write: &StoreWrite) -> Result<(), StoreError>;

    /// Does in advance part of the work of a write with this snapshot, which may never come. The contents
    /// of the store stay as they are, even after a failure.
    fn prepare_snapshot(&mut self, _snapshot: Snapshot) {}

    /// Makes a small synced write beside the store's contents. A failure does not affect later writes.
    ///
    /// # Errors
    /// The disk has rejected the write.
    fn test_write(&mut self) -> Result<(), StoreError> {
        Ok(())
    }
}

/// The reason why a store operation failed.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// The data directory is unusable.
    #[error("data_dir {}: {reason}", path.display())]
    Directory {
        /// The data directory.
        path: PathBuf,
        /// The problem and its remedy.
        reason: String,
    },
    /// Another process has locked the data directory.
    #[error("data_dir {}: the directory is locked by another komainu process; stop that process or use a different data_dir", path.display())]
    Locked {
        /// The data directory.
        path: PathBuf,
    },
    /// The disk is full.
    #[error("data_dir {}: the disk is full; make room and restart this node", path.display())]
    Full {
        /// The data directory.
        path: PathBuf,
    },
    /// A newer release wrote data that this release cannot read.
    #[error(
        "data_dir {}: {by} wrote it in format {format}, but komainu {} only reads up to format {}; the store \
         was not modified; start the newer release again",
        path.display(), env!("CARGO_PKG_VERSION"), formats::NEWEST_REPLICATION_FORMAT
    )]
    NewerFormat {
        /// The data directory.
        path: PathBuf,
        format: u8,
        /// A description of the release that last used the store.
        by: String,
    },
    /// An I/O operation failed.
    #[error("data_dir {}: {doing}: {reason}", path.display())]
    Io {
        /// The data directory.
        path: PathBuf,
        /// The operation that failed.
        doing: &'static str,
        /// The operating system error.
        reason: String,
    },
    /// The store is corrupt.
    #[error("data_dir {}: damaged: {reason}", path.display())]
    Damaged {
        /// The data directory.
        path: PathBuf,
        /// The corruption that was found.
        reason: String,
    },
    /// An earlier write failed.
    #[error("failed to write to data_dir because an earlier write failed: {0}")]
    EarlierWriteFailed(String),
}
