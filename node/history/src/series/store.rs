//! Keeps blocks in append-only files, with an index in memory. A block is replaced by appending a version with a higher
//! weight. The weight of traffic is the recorded time in ms.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use komainu_system::disk;

use super::layout::{BlockKey, DAY_MS, EVICTION_ORDER, Table, round_down};
use super::segment::{self, Frame, HEADER_LEN};
use crate::retention::expired_periods;

/// The name of the directory inside `data_dir`.
pub const DIRECTORY_NAME: &str = "traffic";
/// The size limit of all files together.
pub const MAX_TOTAL_BYTES: u64 = 1_000_000_000;
/// The size limit of the blocks that are in memory because the disk did not take them.
const MAX_UNWRITTEN_BYTES: usize = 32 << 20;

#[derive(Clone, Copy, Debug)]
struct IndexEntry {
    weight: u64,
    offset: u64,
    payload_len: u32,
}

/// The traffic history on this node's disk. All methods may block.
#[derive(Debug, Default)]
pub struct SeriesStore {
    directory: PathBuf,
    index: BTreeMap<BlockKey, IndexEntry>,
    file_sizes: BTreeMap<BlockKey, u64>,
    unwritten: BTreeMap<BlockKey, Vec<u8>>,
    is_failing: bool,
    /// The time before which the size limit has emptied each table.
    evicted_before_ms: BTreeMap<Table, u64>,
    /// The blocks that may lack some of the finer blocks in their interval.
    pub(super) outdated: BTreeSet<BlockKey>,
}

impl SeriesStore {
    /// Reads the history in `data_dir`. Whatever cannot be read counts as missing.
    pub fn open(data_dir: &Path) -> SeriesStore {
        let mut store = SeriesStore { directory: data_dir.join(DIRECTORY_NAME), ..SeriesStore::default() };
        for entry in fs::read_dir(&store.directory).into_iter().flatten().flatten() {
            let Some(segment) = entry.file_name().to_str().and_then(segment::parse_file_name) else {
                continue;
            };
            let Some(metadata) = entry.metadata().ok().filter(fs::Metadata::is_file) else { continue };
            store.file_sizes.insert(segment, metadata.len());
            if metadata.len() <= MAX_TOTAL_BYTES {
                store.index_file(segment, &fs::read(entry.path()).unwrap_or_default());
            }
        }
        store
    }

    fn index_file(&mut self, segment: BlockKey, bytes: &[u8]) {
        let mut damaged_bytes = bytes.len();
        for (offset, frame) in segment::scan(bytes) {
            damaged_bytes -= HEADER_LEN + frame.payload.len();
            let key = BlockKey::at(segment.table, segment.origin, frame.start_ms);
            if key.segment() == segment && frame.weight > self.weight(key) {
                self.add_to_index(key, &frame, offset);
            }
        }
        if damaged_bytes > 0 {
            let file = segment::file_name(segment);
            tracing::warn!(
                file,
                damaged_bytes,
                "skipped a damaged part of the traffic history; it is copied again if another balancer has it"
            );
        }
    }

    fn add_to_index(&mut self, key: BlockKey, frame: &Frame<'_>, offset: u64) {
        self.index.insert(
            key,
            IndexEntry { weight: frame.weight, offset, payload_len: frame.payload.len() as u32 },
        );
        self.outdated.extend(key.parent());
    }

    fn path(&self, key: BlockKey) -> PathBuf {
        self.directory.join(segment::file_name(key.segment()))
    }

    /// Returns the weight of a block, or 0 if it is missing.
    pub fn weight(&self, key: BlockKey) -> u64 {
        self.index.get(&key).map_or(0, |entry| entry.weight)
    }

    /// Returns the key and the weight of every block, in the order of the keys.
    pub fn all_blocks(&self) -> impl Iterator<Item = (BlockKey, u64)> {
        self.index.iter().map(|(key, entry)| (*key, entry.weight))
    }

    /// Returns the key and the weight of each block that begins in `period`.
    pub fn blocks(&self, table: Table, origin: u64, period: Range<u64>) -> Vec<(BlockKey, u64)> {
        let first = BlockKey { table, origin, start_ms: period.start };
        let end = BlockKey { start_ms: period.end.max(period.start), ..first };
        self.index.range(first..end).map(|(key, entry)| (*key, entry.weight)).collect()
    }

    /// Returns the balancers of which the store has blocks.
    pub fn origins(&self) -> BTreeSet<u64> {
        self.file_sizes.keys().map(|segment| segment.origin).collect()
    }

    /// Returns the size of all files.
    pub fn total_bytes(&self) -> u64 {
        self.file_sizes.values().sum()
    }

    /// Returns the time from which a table is kept.
    pub fn kept_since_ms(&self, table: Table, now_ms: u64) -> u64 {
        let by_age = round_down(now_ms.saturating_sub(table.retention_ms()), table.segment_ms());
        // A time in the future was set while the clock was ahead.
        let by_size = self.evicted_before_ms.get(&table).copied().filter(|at_ms| *at_ms <= now_ms);
        by_age.max(by_size.unwrap_or(0))
    }

    /// Returns whether this version of a block is worth copying from another node.
    pub fn wants(&self, key: BlockKey, weight: u64, now_ms: u64) -> bool {
        let kept = self.kept_since_ms(key.table, now_ms)..now_ms + DAY_MS;
        // Without a disk, the memory is reserved for the newest blocks.
        let has_capacity = !self.is_failing || key.end_ms() + key.table.interval_ms() * 2 > now_ms;
        kept.contains(&key.start_ms) && weight > self.weight(key) && has_capacity
    }

    /// Returns the payload of a block. A damaged block is dropped, so that it is summed up or copied again.
    pub fn read(&mut self, key: BlockKey) -> Option<Vec<u8>> {
        if let Some(payload) = self.unwritten.get(&key) {
            return Some(payload.clone());
        }
        let entry = *self.index.get(&key)?;
        let mut bytes = vec![0; HEADER_LEN + entry.payload_len as usize];
        let result = File::open(self.path(key)).and_then(|file| file.read_exact_at(&mut bytes, entry.offset));
        if result.is_ok() && Frame::decode(&bytes).is_some_and(|frame| frame.start_ms == key.start_ms) {
            return Some(bytes.split_off(HEADER_LEN));
        }
        self.index.remove(&key);
        self.outdated.insert(key);
        None
    }

    /// Stores a block, unless the store has a version that is at least as complete.
    pub fn write(&mut self, key: BlockKey, weight: u64, payload: Vec<u8>) {
        if weight <= self.weight(key) {
            return;
        }
        let frame = Frame { start_ms: key.start_ms, weight, payload: &payload };
        let result = self.append(key, &frame);
        self.add_to_index(key, &frame, *result.as_ref().unwrap_or(&0));
        self.unwritten.remove(&key);
        let was_failing = std::mem::replace(&mut self.is_failing, result.is_err());
        if let Err(error) = result {
            if !was_failing {
                tracing::warn!(%error, "failed to write the traffic history; its newest part stays in memory");
            }
            self.keep_in_memory(key, payload);
        }
    }

    /// Returns the offset of the new block.
    fn append(&mut self, key: BlockKey, frame: &Frame<'_>) -> io::Result<u64> {
        self.file_sizes.entry(key.segment()).or_default();
        // The remaining space is left to the Raft store.
        if self.directory.parent().and_then(disk::low_space_warning).is_some() {
            return Err(io::ErrorKind::StorageFull.into());
        }
        fs::create_dir_all(&self.directory)?;
        let mut file = OpenOptions::new().append(true).create(true).open(self.path(key))?;
        let offset = file.metadata()?.len();
        let bytes = frame.encode();
        file.write_all(&bytes)?;
        self.file_sizes.insert(key.segment(), offset + bytes.len() as u64);
        Ok(offset)
    }

    fn keep_in_memory(&mut self, key: BlockKey, payload: Vec<u8>) {
        self.unwritten.insert(key, payload);
        while self.unwritten.values().map(Vec::len).sum::<usize>() > MAX_UNWRITTEN_BYTES {
            // The age counts in intervals, so every table keeps about the same number of blocks.
            let age =
                |other: &BlockKey| key.end_ms().saturating_sub(other.start_ms) / other.table.interval_ms();
            let Some(oldest) = self.unwritten.keys().copied().max_by_key(age) else { break };
            self.unwritten.remove(&oldest);
            self.index.remove(&oldest);
        }
    }

    /// Writes the blocks that the disk did not take earlier, if it works again.
    pub fn retry_writes(&mut self) {
        while !self.is_failing
            && let Some((key, payload)) = self.unwritten.pop_first()
        {
            let weight = self.index.remove(&key).map_or(0, |entry| entry.weight);
            self.write(key, weight, payload);
        }
    }

    /// Deletes the files that are too old, and then the oldest details until the rest has at most `max_bytes`.
    pub fn prune(&mut self, now_ms: u64, max_bytes: u64) {
        for table in EVICTION_ORDER {
            let retained = table.retention_ms().div_ceil(table.segment_ms());
            for period in expired_periods(&self.periods(table), now_ms / table.segment_ms(), retained) {
                self.delete_segments(table, period * table.segment_ms());
            }
        }
        for table in EVICTION_ORDER {
            let current = now_ms / table.segment_ms();
            let periods = self.periods(table);
            // The two newest files stay. Those that a wrong clock has dated in the future do not count as newest.
            let mut evictable: Vec<u64> = periods.range(..=current).rev().skip(2).copied().collect();
            evictable.reverse();
            for &period in evictable.iter().chain(periods.range(current + 1..)) {
                if self.total_bytes() <= max_bytes {
                    return;
                }
                self.delete_segments(table, period * table.segment_ms());
                if period < current {
                    self.evicted_before_ms.insert(table, (period + 1) * table.segment_ms());
                }
            }
        }
    }

    /// Returns the numbers of the periods for which a table has files.
    fn periods(&self, table: Table) -> BTreeSet<u64> {
        let segments = self.file_sizes.keys().filter(|segment| segment.table == table);
        segments.map(|segment| segment.start_ms / table.segment_ms()).collect()
    }

    fn delete_segments(&mut self, table: Table, start_ms: u64) {
        for origin in self.origins() {
            let segment = BlockKey { table, origin, start_ms };
            // A file that cannot be deleted is found again at the next start.
            let _ = fs::remove_file(self.path(segment));
            self.file_sizes.remove(&segment);
            for (key, _) in self.blocks(table, origin, start_ms..start_ms + table.segment_ms()) {
                self.index.remove(&key);
                self.unwritten.remove(&key);
            }
        }
    }
}
