//! Records which release last used a store, and checks that this release can read it.

use std::fs;
use std::path::Path;

use komainu_protocol::raft::{RestoredStore, SnapshotData};
use komainu_protocol::store::StoreError;
use komainu_state::formats;
use raft::eraftpb::{Entry, EntryType, Snapshot};

/// Name of the file that records which release last used the store.
const RELEASE_FILE_NAME: &str = "release";

/// Returns the replication format of the command in a log entry, or 0 if it has no command.
pub(super) fn entry_format(entry: &Entry) -> u8 {
    let command = match entry.get_entry_type() {
        EntryType::EntryNormal => &entry.data,
        EntryType::EntryConfChange | EntryType::EntryConfChangeV2 => &entry.context,
    };
    command.first().copied().unwrap_or_default()
}

/// Returns the newest replication format in a snapshot and log entries, or 0 if they are empty.
pub(super) fn newest_format(snapshot: Option<&Snapshot>, entries: &[Entry]) -> u8 {
    let state = snapshot.and_then(|snapshot| SnapshotData::format_version(&snapshot.data));
    entries.iter().map(entry_format).chain(state).max().unwrap_or_default()
}

/// Checks that this release can read the store's format. The check runs before anything modifies
/// the store. On success, records this release as the store's last user.
///
/// # Errors
/// Returns [`StoreError::NewerFormat`] if this release cannot read the store.
pub fn reject_newer_format(data_dir: &Path, restored: &RestoredStore) -> Result<(), StoreError> {
    let newest = newest_format(Some(&restored.snapshot), &restored.entries);
    if newest > formats::NEWEST_REPLICATION_FORMAT {
        let by = last_release_that_used_store(data_dir).unwrap_or_else(|| "a newer release".to_owned());
        return Err(StoreError::NewerFormat { path: data_dir.to_owned(), format: newest, by });
    }
    record_release_version(data_dir);
    Ok(())
}

/// Returns the release that last used the store, if one is recorded.
fn last_release_that_used_store(data_dir: &Path) -> Option<String> {
    let text = fs::read_to_string(data_dir.join("store").join(RELEASE_FILE_NAME)).ok()?;
    Some(format!("komainu {}", text.trim()))
}

/// Writes this release's version to the store's `release` file. A failure is ignored, and the next
/// start retries.
fn record_release_version(data_dir: &Path) {
    let path = data_dir.join("store").join(RELEASE_FILE_NAME);
    let text = concat!(env!("CARGO_PKG_VERSION"), "\n");
    if fs::read_to_string(&path).ok().as_deref() != Some(text) {
        let _ = fs::write(path, text);
    }
}
