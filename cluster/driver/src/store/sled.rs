//! The on-disk store, based on sled.
//!
//! ```text
//! data_dir/lock                 locked while a process uses the directory
//! data_dir/reserve              disk space that is set aside for writes to a full disk
//! data_dir/store/log/           sled: Raft ID, hard state, log entries, snapshot reference
//! data_dir/store/snapshot-<n>   snapshots; the log refers to the valid file
//! data_dir/store/written        sequence number of the latest synced write
//! data_dir/store/node           ID of the node that created the store, readable without the lock
//! data_dir/store/release        version that last used the store, for an older release's error
//! data_dir/store.bad-<n>/       a corrupt store that was moved aside
//! ```
//!
//! [`super::copies`] describes the copies of the state beside the store.
//!
//! # Durability
//!
//! On Linux, sled's `flush` calls `sync_file_range(2)`, which neither flushes the disk's cache nor
//! writes the file size. The store therefore also calls `fdatasync` on sled's `db` file, and
//! `fsync` on each file in `blobs/`. sled uses blobs for values that are too large for its log;
//! entries are split so that there are normally none.
//!
//! sled syncs its own `snap.*` files, which only save it from reading its whole log. A file that
//! was being written when the process exited is still named `snap.*.generating`. sled would mistake
//! it for the newest snapshot, so it is removed before sled opens the database.
//!
//! Each [`StoreWrite`] is one sled batch, which sled recovers atomically. A snapshot file is complete
//! and synced before the batch that refers to it is written.
//!
//! On a virtual machine's disk, persisting a vote took 4.2 ms (median of 200): 0.14 ms in sled and
//! the rest in `fdatasync`. A failover pays this cost about once, because the candidate and the
//! voter write their votes in parallel.
//!
//! # Detecting a truncated log
//!
//! When sled finds corruption in its log, it silently discards everything from that point on. A
//! voter that lost its latest vote in this way could vote twice. Every write therefore has a
//! sequence number, which is stored in the batch and, after the sync, also in the file `written`.
//! That file is not synced, which would double the cost of a vote, but it reaches the disk within
//! seconds. A log that ends before the number in the file has lost data.

use std::collections::{BTreeSet, VecDeque};
use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, FileExt};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::{Duration, Instant};

use komainu_protocol::raft::{RaftId, RestoredStore, StateCopies, StateCopy, StoreWrite};
use komainu_protocol::store::{Store, StoreError};
use komainu_state::atomic_file::replace_file;
use komainu_state::store_creator::{CREATOR_NODE_FILE_NAME, creator_node_id};
use nix::errno::Errno;
use nix::fcntl::{Flock, FlockArg};
use prost_raft::Message;
use raft::eraftpb::{Entry, Snapshot};

use super::copies::{self, UnmergedFiles};
use super::record::{
    self, ABANDONED_TERM_KEY, ENTRY_KEY_PREFIX, HARD_STATE_KEY, RAFT_ID_KEY, RETIRED_RAFT_ID_KEY,
    SNAPSHOT_KEY, WRITE_SEQUENCE_KEY,
};
use super::release::{entry_format, newest_format};
use super::reserve::DiskReserve;

/// Size of sled's page cache in bytes. Nothing is read after startup, so the cache only needs to
/// hold current writes.
const CACHE_BYTES: u64 = 16 << 20;
/// How long to wait for an exiting process to release sled's file lock.
const FILE_LOCK_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval between attempts to acquire sled's file lock.
const LOCK_RETRY_INTERVAL: Duration = Duration::from_millis(5);
/// The maximum number of corrupt stores that a data directory keeps. If one more store becomes
/// corrupt, the node refuses to start. An operator must then check the disk.
const MAX_QUARANTINED_STORES: usize = 16;

/// The on-disk store. See the [module documentation](self).
pub struct SledStore {
    /// The store's own directory, `data_dir/store`.
    store_dir: PathBuf,
    data_dir: PathBuf,
    db: sled::Db,
    /// sled's log file. This store calls fsync on the file because sled does not.
    db_file: File,
    /// The stored Raft log entries. Their log indexes are consecutive.
    stored_entries: VecDeque<StoredEntry>,
    /// Number of the current snapshot file, or 0 before the first snapshot.
    snapshot_file_number: u64,
    /// The snapshot that is already synced in the file with the next number, and that file's checksum.
    prepared_snapshot: Option<(Snapshot, u32)>,
    /// The replication format of the current snapshot, or 0 before the first snapshot.
    snapshot_format: u8,
    /// See [`SledStore::required_format`].
    required_format: Arc<AtomicU8>,
    fsynced_sled_blob_files: BTreeSet<std::ffi::OsString>,
    restored_state: Option<RestoredStore>,
    unmerged_files: UnmergedFiles,
    /// The unmerged states that were on disk when the store was opened.
    restored_unmerged_states: Vec<StateCopy>,
    /// Sequence number of the latest write.
    last_write_seq: u64,
    last_write_seq_file: File,
    write_error: Option<String>,
    disk_reserve: DiskReserve,
    /// The lock on the data directory, held until the store is closed.
    _lock: Flock<File>,
}

/// What the store remembers about a Raft log entry on disk.
struct StoredEntry {
    index: u64,
    /// The number of database records.
    pieces: u32,
    format: u8,
}

/// The result of [`open`].
pub struct OpenedStore {
    pub store: SledStore,
    /// The unusable stores that were moved aside during this startup or an earlier one. If a store
    /// was moved aside during this startup, the node begins with an empty store.
    pub quarantined_stores: Vec<QuarantinedStore>,
}

/// An unusable store that was moved aside.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QuarantinedStore {
    /// The store's new location.
    pub path: PathBuf,
    /// Why the store was unusable. Empty if it was moved aside before this start.
    pub reason: String,
}

/// Opens the store in `data_dir`, creating the directory if necessary. A store that cannot be
/// opened or fails its integrity check is moved aside and replaced with an empty one.
///
/// # Errors
/// Fails if the directory is unusable or locked by another process, or if the disk is full.
pub fn open(data_dir: &Path) -> Result<OpenedStore, StoreError> {
    let lock = lock_data_dir(data_dir)?;
    // Opening the store needs space too.
    DiskReserve::open(data_dir).make_room_for(0);
    let mut set_aside = find_quarantined_stores(data_dir);
    let dir = data_dir.join("store");
    let reason = match open_store_catching_panics(data_dir, &dir) {
        Ok(parts) => {
            return Ok(OpenedStore {
                store: parts.into_store(data_dir, lock),
                quarantined_stores: set_aside,
            });
        }
        Err(StoreError::Damaged { reason, .. }) => reason,
        Err(other) => return Err(other),
    };
    if set_aside.len() >= MAX_QUARANTINED_STORES {
        let reason = format!(
            "the store is corrupt ({reason}), and {MAX_QUARANTINED_STORES} corrupt stores were already moved \
             aside; check the disk, then remove store.bad-*"
        );
        return Err(StoreError::Directory { path: data_dir.to_owned(), reason });
    }
    let path = (1..).map(|n| data_dir.join(format!("store.bad-{n}"))).find(|p| !p.exists());
    let path = path.expect("an unbounded search should find an unused directory name store.bad-N");
    let failed = |doing, e: io::Error| io_error(data_dir, doing, &e);
    fs::rename(&dir, &path).map_err(|e| failed("failed to move the corrupt store aside", e))?;
    sync_dir(data_dir).map_err(|e| failed("failed to move the corrupt store aside", e))?;
    set_aside.push(QuarantinedStore { path, reason });
    let parts = open_store_catching_panics(data_dir, &dir)?;
    Ok(OpenedStore { store: parts.into_store(data_dir, lock), quarantined_stores: set_aside })
}

/// Records which node created the store. Only `creator_node_id` reads the file, so a failure is ignored
/// and the next start retries.
fn record_creator_node_id(data_dir: &Path, raft_id: RaftId) {
    // Overwriting a file can wait for the disk, and a failover waits for this write.
    if creator_node_id(data_dir) != Some(raft_id.node()) {
        let path: PathBuf = data_dir.join("store").join(CREATOR_NODE_FILE_NAME);
        let _ = fs::write(path, format!("{}\n", raft_id.node().0));
    }
}

fn lock_data_dir(data_dir: &Path) -> Result<Flock<File>, StoreError> {
    let refuse = |e: &io::Error| match e.raw_os_error() {
        Some(libc::ENOSPC | libc::EDQUOT) => StoreError::Full { path: data_dir.to_owned() },
        _ => StoreError::Directory {
            path: data_dir.to_owned(),
            reason: format!("{e}; the path must be a directory that this process can write to"),
        },
    };
    fs::DirBuilder::new().recursive(true).mode(0o700).create(data_dir).map_err(|e| refuse(&e))?;
    let file = OpenOptions::new().create(true).truncate(false).write(true).open(data_dir.join("lock"));
    match Flock::lock(file.map_err(|e| refuse(&e))?, FlockArg::LockExclusiveNonblock) {
        Ok(lock) => Ok(lock),
        Err((_, Errno::EWOULDBLOCK)) => Err(StoreError::Locked { path: data_dir.to_owned() }),
        Err((_, e)) => Err(refuse(&e.into())),
    }
}

fn find_quarantined_stores(data_dir: &Path) -> Vec<QuarantinedStore> {
    let names = fs::read_dir(data_dir).into_iter().flatten().flatten();
    let bad = names.filter(|e| e.file_name().to_string_lossy().starts_with("store.bad-"));
    let mut found: Vec<_> = bad.map(|e| QuarantinedStore { path: e.path(), reason: String::new() }).collect();
    found.sort_by(|a, b| a.path.cmp(&b.path));
    found
}

/// The components of a store that has been opened and verified.
struct VerifiedSledDatabase {
    store_dir: PathBuf,
    db: sled::Db,
    db_file: File,
    stored_entries: VecDeque<StoredEntry>,
    snapshot_file_number: u64,
    last_write_seq: u64,
    last_write_seq_file: File,
    restored_state: Option<RestoredStore>,
}

impl VerifiedSledDatabase {
    fn into_store(self, data_dir: &Path, lock: Flock<File>) -> SledStore {
        let VerifiedSledDatabase {
            store_dir: dir,
            db,
            db_file,
            stored_entries,
            snapshot_file_number: snapshot_number,
            last_write_seq: sequence,
            last_write_seq_file: written,
            restored_state: restored,
        } = self;
        if let Some(restored) = &restored {
            record_creator_node_id(data_dir, restored.raft_id);
        }
        let disk_reserve = DiskReserve::open(data_dir);
        disk_reserve.refill();
        let (unmerged_files, restored_unmerged_states) = UnmergedFiles::open(data_dir);
        let snapshot_format = newest_format(restored.as_ref().map(|r| &r.snapshot), &[]);
        let store = SledStore {
            snapshot_format,
            required_format: Arc::default(),
            disk_reserve,
            unmerged_files,
            restored_unmerged_states,
            store_dir: dir,
            data_dir: data_dir.to_owned(),
            db,
            db_file,
            stored_entries,
            snapshot_file_number: snapshot_number,
            prepared_snapshot: None,
            fsynced_sled_blob_files: BTreeSet::new(),
            restored_state: restored,
            last_write_seq: sequence,
            last_write_seq_file: written,
            write_error: None,
            _lock: lock,
        };
        store.publish_required_format();
        store
    }
}

/// Opens or creates the store and reads all of it. sled may panic on corrupt files, so a panic is
/// reported as corruption.
fn open_store_catching_panics(data_dir: &Path, dir: &Path) -> Result<VerifiedSledDatabase, StoreError> {
    let damaged = |reason: String| StoreError::Damaged { path: data_dir.to_owned(), reason };
    match catch_unwind(AssertUnwindSafe(|| open_and_verify_store_components(data_dir, dir))) {
        Ok(result) => result,
        Err(panic) => {
            let text = panic.downcast_ref::<String>().map(String::as_str);
            let text = text.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("no reason given");
            Err(damaged(format!("sled: {text}")))
        }
    }
}

fn open_and_verify_store_components(data_dir: &Path, dir: &Path) -> Result<VerifiedSledDatabase, StoreError> {
    let io = |doing| move |e: io::Error| io_error(data_dir, doing, &e);
    let damaged = |reason: String| StoreError::Damaged { path: data_dir.to_owned(), reason };
    let is_new = !dir.exists();
    fs::create_dir_all(dir).map_err(io("failed to create the store"))?;
    let log_dir = dir.join("log");
    let config = sled::Config::new().path(&log_dir).cache_capacity(CACHE_BYTES).flush_every_ms(None);
    let db = open_db_with_retry(&config, &log_dir).map_err(|e| match e {
        sled::Error::Io(e)
            if matches!(e.kind(), io::ErrorKind::UnexpectedEof | io::ErrorKind::InvalidData) =>
        {
            damaged(format!("sled: {e}"))
        }
        sled::Error::Io(e) => io_error(data_dir, "failed to open the Raft log", &e),
        sled::Error::Corruption { .. } => damaged("the Raft log contains corrupt data".to_owned()),
        other => damaged(format!("sled: {other}")),
    })?;
    let db_file = File::open(log_dir.join("db")).map_err(io("failed to open the Raft log"))?;
    let written =
        OpenOptions::new().create(true).truncate(false).read(true).write(true).open(dir.join("written"));
    let written = written.map_err(io("failed to open the Raft log"))?;
    if is_new {
        // The directory entries of the new files must also survive a power failure.
        db.flush().map_err(|e| sled_error(data_dir, "writing the log", &e))?;
        db_file.sync_all().map_err(io("writing the log"))?;
        File::open(log_dir.join("conf")).and_then(|conf| conf.sync_all()).map_err(io("writing the log"))?;
        for d in [&log_dir, dir, data_dir] {
            sync_dir(d).map_err(io("failed to create the store"))?;
        }
        if let Some(parent) = data_dir.parent().filter(|p| !p.as_os_str().is_empty()) {
            // Ignore errors, because this process may not be allowed to read the parent directory.
            // In that case the directory already existed and needs no fsync.
            let _ = sync_dir(parent);
        }
    }
    let mut parts = VerifiedSledDatabase {
        store_dir: dir.to_owned(),
        db,
        db_file,
        stored_entries: Default::default(),
        snapshot_file_number: 0,
        last_write_seq: 0,
        last_write_seq_file: written,
        restored_state: None,
    };
    parts.read_and_verify().map_err(damaged)?;
    Ok(parts)
}

/// Opens the database, and waits if sled's own file lock is still held. The wait is short, because
/// the holder has already unlocked the data directory. The holder is either a sled background
/// thread that has not closed the file yet, or a child process between fork and exec.
fn open_db_with_retry(config: &sled::Config, log_dir: &Path) -> sled::Result<sled::Db> {
    let deadline = Instant::now() + FILE_LOCK_TIMEOUT;
    loop {
        remove_unfinished_snapshots(log_dir)?;
        match config.open() {
            // sled has no error kind for a held lock.
            Err(sled::Error::Io(e))
                if e.to_string().contains("could not acquire lock") && Instant::now() < deadline =>
            {
                std::thread::sleep(LOCK_RETRY_INTERVAL);
            }
            result => return result,
        }
    }
}

/// Removes the snapshot files that sled was still writing when the previous process exited.
fn remove_unfinished_snapshots(log_dir: &Path) -> io::Result<()> {
    // A new store has no directory yet.
    for file in fs::read_dir(log_dir).into_iter().flatten() {
        let path = file?.path();
        if path.extension().is_some_and(|extension| extension == "generating") {
            fs::remove_file(path)?;
        }
    }
    Ok(())
}

impl VerifiedSledDatabase {
    /// Reads and verifies the whole store.
    fn read_and_verify(&mut self) -> Result<(), String> {
        let entries = self.read_entries()?;
        let meta = |key: &[u8]| match self.db.get(key) {
            Ok(Some(value)) => record::verify_checksum(key, &value).map(|v| Some(v.to_vec())),
            Ok(None) => Ok(None),
            Err(e) => Err(format!("sled: {e}")),
        };
        let (raft_id, hard_state, snapshot_reference) =
            (meta(RAFT_ID_KEY)?, meta(HARD_STATE_KEY)?, meta(SNAPSHOT_KEY)?);
        let retired_raft_id = meta(RETIRED_RAFT_ID_KEY)?;
        let number = |key: &[u8], name: &str| match meta(key)? {
            Some(bytes) => bytes
                .try_into()
                .map(u64::from_be_bytes)
                .map_err(|_| format!("the stored {name} has an invalid length")),
            None => Ok(0),
        };
        let abandoned_term = number(ABANDONED_TERM_KEY, "abandoned term")?;
        self.last_write_seq = number(WRITE_SEQUENCE_KEY, "write counter")?;
        if let Some(written) =
            read_last_write_seq(&self.last_write_seq_file).filter(|&written| written > self.last_write_seq)
        {
            return Err(format!(
                "the Raft log is truncated: it contains only {} of the {written} writes that were made to it",
                self.last_write_seq
            ));
        }
        let Some(raft_id) = raft_id else {
            return match entries.is_empty() && hard_state.is_none() && snapshot_reference.is_none() {
                true => Ok(()),
                false => Err("the store has a Raft log but no Raft ID".to_owned()),
            };
        };
        let is_retired = retired_raft_id.as_ref() == Some(&raft_id);
        let raft_id: [u8; 8] = raft_id.try_into().map_err(|_| "the stored Raft ID has an invalid length")?;
        let hard_state = record::decode_hard_state(&hard_state.unwrap_or_default())?;
        let mut snapshot = Snapshot::default();
        if let Some(snapshot_reference) = snapshot_reference {
            let (number, checksum) = SnapshotReference::decode(&snapshot_reference)?;
            let path = snapshot_path(&self.store_dir, number);
            let bytes = fs::read(&path).map_err(|e| format!("{}: {e}", path.display()))?;
            if record::checksum(SNAPSHOT_KEY, &bytes) != checksum {
                return Err(format!("{}: checksum mismatch", path.display()));
            }
            snapshot = Snapshot::decode(bytes.as_slice()).map_err(|e| format!("{}: {e}", path.display()))?;
            self.snapshot_file_number = number;
        }
        let covered = snapshot.get_metadata().index;
        if let (Some(first), Some(last)) = (entries.first(), entries.last()) {
            if first.index > covered + 1 {
                return Err(format!(
                    "Raft log entries are missing: the snapshot ends at entry {covered}, but the log begins at entry {}",
                    first.index
                ));
            }
            if hard_state.commit > last.index.max(covered) {
                return Err(format!(
                    "the Raft log is truncated: entry {} is committed, but the log ends at entry {}",
                    hard_state.commit, last.index
                ));
            }
        } else if hard_state.commit > covered {
            return Err(format!("the Raft log is empty, but entry {} is committed", hard_state.commit));
        }
        let raft_id = RaftId(u64::from_be_bytes(raft_id));
        self.restored_state = Some(RestoredStore {
            raft_id,
            hard_state,
            snapshot,
            entries,
            store_write_count: self.last_write_seq,
            is_retired,
            abandoned_term,
        });
        Ok(())
    }

    fn read_entries(&mut self) -> Result<Vec<Entry>, String> {
        let mut entries: Vec<Entry> = Vec::new();
        let mut bytes = Vec::new();
        let mut next_piece = 0;
        for item in self.db.scan_prefix(ENTRY_KEY_PREFIX) {
            let (key, value) = item.map_err(|e| format!("sled: {e}"))?;
            let (index, piece) =
                record::parse_entry_key(&key).ok_or("the Raft log contains an invalid database key")?;
            let payload = record::verify_checksum(&key, &value)?;
            let (more, payload) = payload.split_first().ok_or("a Raft log entry contains an empty record")?;
            if piece != next_piece {
                return Err(format!(
                    "Raft log entry {index} is incomplete: expected part {next_piece}, found part {piece}"
                ));
            }
            bytes.extend_from_slice(payload);
            next_piece += 1;
            if *more != 0 {
                continue;
            }
            let entry = record::decode_entry(&bytes)?;
            if entry.index != index
                || entries.last().is_some_and(|last| last.index + 1 != index || last.term > entry.term)
            {
                return Err(format!(
                    "the Raft log is out of order: entry {} of term {} is stored at position {index}",
                    entry.index, entry.term
                ));
            }
            self.stored_entries.push_back(StoredEntry {
                index,
                pieces: next_piece,
                format: entry_format(&entry),
            });
            entries.push(entry);
            bytes.clear();
            next_piece = 0;
        }
        if next_piece != 0 {
            return Err("the last entry of the Raft log is incomplete".to_owned());
        }
        Ok(entries)
    }
}

/// Reads the sequence number of the store's last write from the file named `written`. Returns
/// `None` if the number is missing, or if a power failure left it partly written.
fn read_last_write_seq(file: &File) -> Option<u64> {
    let mut bytes = [0; 12];
    file.read_exact_at(&mut bytes, 0).ok()?;
    let (sum, number) = bytes.split_first_chunk::<4>()?;
    let is_intact = u32::from_be_bytes(*sum) == record::checksum(WRITE_SEQUENCE_KEY, number);
    is_intact.then_some(u64::from_be_bytes(number.try_into().ok()?))
}

/// The encoding of the record under [`SNAPSHOT_KEY`]: the snapshot file's number and checksum.
struct SnapshotReference;

impl SnapshotReference {
    fn encode(number: u64, checksum: u32) -> Vec<u8> {
        [&number.to_be_bytes()[..], &checksum.to_be_bytes()].concat()
    }

    fn decode(bytes: &[u8]) -> Result<(u64, u32), String> {
        let wrong = || "the reference to the snapshot file has an invalid length".to_owned();
        let (number, checksum) = bytes.split_first_chunk::<8>().ok_or_else(wrong)?;
        Ok((u64::from_be_bytes(*number), u32::from_be_bytes(checksum.try_into().map_err(|_| wrong())?)))
    }
}

impl Store for SledStore {
    /// Returns the contents that were read when the store was opened. A second call returns `None`.
    fn load(&mut self) -> Result<Option<RestoredStore>, StoreError> {
        Ok(self.restored_state.take())
    }

    fn load_state_copies(&mut self) -> StateCopies {
        let (last_good, is_damaged) = copies::read_last_good_state(&self.data_dir);
        StateCopies {
            last_good,
            unmerged: std::mem::take(&mut self.restored_unmerged_states),
            has_damaged_store: is_damaged || !find_quarantined_stores(&self.data_dir).is_empty(),
        }
    }

    fn write(&mut self, write: &StoreWrite) -> Result<(), StoreError> {
        // Even a failed write may leave its data on disk.
        self.required_format
            .fetch_max(newest_format(write.snapshot.as_ref(), &write.entries), Ordering::AcqRel);
        if let Some(reason) = &self.write_error {
            return Err(StoreError::EarlierWriteFailed(reason.clone()));
        }
        let sizes = write
            .entries
            .iter()
            .map(Entry::encoded_len)
            .chain(write.snapshot.iter().map(Snapshot::encoded_len));
        self.disk_reserve.make_room_for(sizes.sum::<usize>() as u64);
        let result = self.try_write(write);
        match &result {
            Ok(()) => self.disk_reserve.refill(),
            Err(e) => self.write_error = Some(e.to_string()),
        }
        result
    }

    /// Writes the next snapshot file, to which nothing refers yet. If that fails, the write that carries
    /// the snapshot tries again and reports the error.
    fn prepare_snapshot(&mut self, snapshot: Snapshot) {
        // After a failed write, the log on disk may already refer to the next file.
        if self.write_error.is_none() {
            let checksum: Option<u32> = self.write_next_snapshot_file(&snapshot).ok();
            self.prepared_snapshot = checksum.map(|checksum| (snapshot, checksum));
        }
    }

    /// Writes the file `written` again. That needs no free space.
    fn test_write(&mut self) -> Result<(), StoreError> {
        let file = &self.last_write_seq_file;
        let synced = read_last_write_seq(file).unwrap_or_default();
        let result = file.write_all_at(&record::with_checksum(WRITE_SEQUENCE_KEY, &synced.to_be_bytes()), 0);
        result.and_then(|()| file.sync_data()).map_err(|e| io_error(&self.data_dir, "testing the disk", &e))
    }
}

impl SledStore {
    /// Returns the replication format that a release needs to open this store, which is the newest
    /// one in its snapshot and log. The value follows all later writes.
    pub fn required_format(&self) -> Arc<AtomicU8> {
        self.required_format.clone()
    }

    fn publish_required_format(&self) {
        let format = self.stored_entries.iter().map(|entry| entry.format).fold(self.snapshot_format, u8::max);
        self.required_format.store(format, Ordering::Release);
    }

    fn try_write(&mut self, write: &StoreWrite) -> Result<(), StoreError> {
        let data_dir = self.data_dir.clone();
        let mut batch = sled::Batch::default();
        let put = |batch: &mut sled::Batch, key: &[u8], payload: &[u8]| {
            batch.insert(key, record::with_checksum(key, payload))
        };
        if let Some(unmerged) = &write.unmerged_states {
            self.unmerged_files
                .add(unmerged)
                .map_err(|e| io_error(&data_dir, "saving an unmerged state", &e))?;
        }
        if write.erase_store {
            for key in [RAFT_ID_KEY, RETIRED_RAFT_ID_KEY, HARD_STATE_KEY, SNAPSHOT_KEY] {
                batch.remove(key);
            }
        }
        if let Some(raft_id) = write.raft_id {
            put(&mut batch, RAFT_ID_KEY, &raft_id.0.to_be_bytes());
        }
        if let Some(raft_id) = write.retired_raft_id {
            put(&mut batch, RETIRED_RAFT_ID_KEY, &raft_id.0.to_be_bytes());
        }
        if let Some(term) = write.abandoned_term {
            put(&mut batch, ABANDONED_TERM_KEY, &term.to_be_bytes());
        }
        if let Some(hard_state) = &write.hard_state {
            put(&mut batch, HARD_STATE_KEY, &record::encode_hard_state(hard_state));
        }
        if let Some(snapshot) = &write.snapshot {
            let checksum = self
                .write_next_snapshot_file(snapshot)
                .map_err(|e| io_error(&data_dir, "writing a snapshot", &e))?;
            put(
                &mut batch,
                SNAPSHOT_KEY,
                &SnapshotReference::encode(self.snapshot_file_number + 1, checksum),
            );
        }
        let keep_from =
            if write.reset_log || write.erase_store { u64::MAX } else { write.delete_log_through_index + 1 };
        let keep_below = write.entries.first().map_or(u64::MAX, |e| e.index);
        let is_kept = |index: u64| index >= keep_from && index < keep_below;
        for &StoredEntry { index, pieces, .. } in self.stored_entries.iter().filter(|e| !is_kept(e.index)) {
            for piece in 0..pieces {
                batch.remove(&record::entry_key(index, piece));
            }
        }
        self.stored_entries.retain(|entry| is_kept(entry.index));
        for entry in &write.entries {
            let pieces = record::split_log_entry(entry);
            for (piece, payload) in (0u32..).zip(&pieces) {
                put(&mut batch, &record::entry_key(entry.index, piece), payload);
            }
            let (pieces, format) = (pieces.len() as u32, entry_format(entry));
            self.stored_entries.push_back(StoredEntry { index: entry.index, pieces, format });
        }
        self.last_write_seq += 1;
        put(&mut batch, WRITE_SEQUENCE_KEY, &self.last_write_seq.to_be_bytes());
        self.db.apply_batch(batch).map_err(|e| sled_error(&data_dir, "writing the log", &e))?;
        if write.must_fsync || write.snapshot.is_some() || write.unmerged_states.is_some() {
            self.sync()?;
        }
        if let Some(unmerged) = &write.unmerged_states {
            self.unmerged_files.retain(unmerged);
        }
        if let Some(raft_id) = write.raft_id {
            record_creator_node_id(&self.data_dir, raft_id);
        } else if write.erase_store {
            let _ = fs::remove_file(self.store_dir.join(CREATOR_NODE_FILE_NAME));
        }
        if write.snapshot.is_some() {
            self.snapshot_file_number += 1;
            // Delete the previous snapshot file, because nothing on disk refers to it any more.
            let _ = fs::remove_file(snapshot_path(&self.store_dir, self.snapshot_file_number - 1));
        }
        if write.snapshot.is_some() || write.erase_store {
            self.snapshot_format = newest_format(write.snapshot.as_ref(), &[]);
        }
        self.publish_required_format();
        Ok(())
    }

    /// Flushes all previous writes to disk.
    fn sync(&mut self) -> Result<(), StoreError> {
        let data_dir = self.data_dir.clone();
        self.db.flush().map_err(|e| sled_error(&data_dir, "writing the log", &e))?;
        let number = record::with_checksum(WRITE_SEQUENCE_KEY, &self.last_write_seq.to_be_bytes());
        self.fsync_sled_blob_files()
            .and_then(|()| self.db_file.sync_data())
            .and_then(|()| self.last_write_seq_file.write_all_at(&number, 0))
            .map_err(|e| io_error(&data_dir, "syncing the log", &e))
    }

    fn fsync_sled_blob_files(&mut self) -> io::Result<()> {
        let dir = self.store_dir.join("log").join("blobs");
        let mut present = BTreeSet::new();
        for blob in fs::read_dir(&dir)? {
            let name = blob?.file_name();
            if !self.fsynced_sled_blob_files.contains(&name) {
                match File::open(dir.join(&name)) {
                    Ok(file) => file.sync_all()?,
                    // A missing file is not an error, because sled removes blob files in the
                    // background.
                    Err(e) if e.kind() == io::ErrorKind::NotFound => continue,
                    Err(e) => return Err(e),
                }
            }
            present.insert(name);
        }
        if present.iter().any(|name| !self.fsynced_sled_blob_files.contains(name)) {
            sync_dir(&dir)?;
        }
        self.fsynced_sled_blob_files = present;
        Ok(())
    }

    /// Writes and syncs the next snapshot file, unless it was prepared with this snapshot. Returns its checksum.
    fn write_next_snapshot_file(&mut self, snapshot: &Snapshot) -> io::Result<u32> {
        if let Some((prepared, checksum)) = self.prepared_snapshot.take()
            && prepared == *snapshot
        {
            return Ok(checksum);
        }
        let bytes = snapshot.encode_to_vec();
        let path = snapshot_path(&self.store_dir, self.snapshot_file_number + 1);
        replace_file(&path, &bytes, 0o600)?;
        Ok(record::checksum(SNAPSHOT_KEY, &bytes))
    }
}

fn snapshot_path(dir: &Path, number: u64) -> PathBuf {
    dir.join(format!("snapshot-{number}"))
}

fn sync_dir(dir: &Path) -> io::Result<()> {
    File::open(dir)?.sync_all()
}

fn io_error(data_dir: &Path, doing: &'static str, e: &io::Error) -> StoreError {
    let path = data_dir.to_owned();
    let full = matches!(e.raw_os_error(), Some(libc::ENOSPC | libc::EDQUOT))
        || matches!(e.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded);
    if full { StoreError::Full { path } } else { StoreError::Io { path, doing, reason: os_error_message(e) } }
}

/// Returns the operating system's message for an error. sled's copy of an error has no error
/// number. The copy contains only the original's debug output, such as `Os { code: 5, kind:
/// Uncategorized, message: "Input/output error" }`.
fn os_error_message(e: &io::Error) -> String {
    let text = e.to_string();
    match text.split_once("message: \"").and_then(|(_, rest)| rest.split_once('"')) {
        Some((message, _)) => message.to_owned(),
        None => text,
    }
}

fn sled_error(data_dir: &Path, doing: &'static str, e: &sled::Error) -> StoreError {
    match e {
        sled::Error::Io(e) => io_error(data_dir, doing, e),
        other => StoreError::Io { path: data_dir.to_owned(), doing, reason: other.to_string() },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression test: the warning about a full disk showed `Os { code: 28, … }`.
    #[test]
    fn os_error_copied_by_sled_has_a_readable_message() {
        let report = |code: i32| {
            let original = io::Error::from_raw_os_error(code);
            let copy = io::Error::new(original.kind(), format!("{original:?}"));
            let dir = Path::new("/var/lib/komainu");
            let first = io_error(dir, "writing the log", &original).to_string();
            (first, sled_error(dir, "writing the log", &sled::Error::Io(copy)).to_string())
        };
        let (first, copy) = report(libc::ENOSPC);
        assert_eq!(first, copy);
        assert_eq!(copy, "data_dir /var/lib/komainu: the disk is full; make room and restart this node");
        let (_, copy) = report(libc::EIO);
        assert!(copy.contains("writing the log: Input/output error") && !copy.contains("Os {"), "{copy}");
    }
}
