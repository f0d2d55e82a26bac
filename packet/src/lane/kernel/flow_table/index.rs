//! User-space access to the hash table that maps flow tuples to flow records
//! (`packet/bpf/table.h`).

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::lane::kernel::abi::{
    INDEX_LINES_PER_BLOCK, INDEX_SLOTS_PER_LINE, Line, MAX_FLOW_INDEX_PROBES, Plain,
};
use crate::lane::kernel::sys::{self, MappedArray};
use crate::prefetch::prefetch;

/// The blocks of two indexes alternate in the BPF map `names`.
const INDEX_COUNT: u32 = 2;

#[derive(Debug)]
pub(crate) struct FlowIndex {
    blocks: Vec<MappedArray<Line>>,
    /// A power of two. A small index uses only a part of its block.
    pub(crate) bucket_count: u32,
    pub(crate) first_block_fd: Arc<OwnedFd>,
    /// Shifting a hash right by this many bits gives the number of the first bucket to probe.
    pub(crate) hash_shift: u32,
}

/// Each flow has up to two keys (client and reply tuple), so a bucket holds on average at most four of its seven
/// possible keys.
fn bucket_count(flows: u32) -> u32 {
    (flows / 2).clamp(MAX_FLOW_INDEX_PROBES, 1 << 30).next_power_of_two()
}

fn create_block() -> io::Result<(MappedArray<Line>, OwnedFd)> {
    let map: OwnedFd =
        sys::create_map::<u32, Line>("names", sys::TYPE_ARRAY, INDEX_LINES_PER_BLOCK, sys::FLAG_MMAPABLE)?;
    Ok((MappedArray::new(map.as_fd(), INDEX_LINES_PER_BLOCK)?, map))
}

impl FlowIndex {
    /// Returns the number of keys that the BPF map `names` needs for two indexes of `flows` flows.
    pub(crate) fn key_count(flows: u32) -> u32 {
        INDEX_COUNT * bucket_count(flows).div_ceil(INDEX_LINES_PER_BLOCK)
    }

    /// Returns the keys of the blocks of an index for `flows` flows. `entry` is 0 or 1, and is the first key.
    pub(crate) fn keys(entry: u32, flows: u32) -> impl Iterator<Item = u32> {
        (entry..FlowIndex::key_count(flows)).step_by(INDEX_COUNT as usize)
    }

    /// Creates a hash table for `flows` flows, and returns it and the BPF maps of its blocks.
    pub(crate) fn new(flows: u32) -> io::Result<(FlowIndex, Vec<OwnedFd>)> {
        let bucket_count: u32 = bucket_count(flows);
        let block_count: u32 = bucket_count.div_ceil(INDEX_LINES_PER_BLOCK);
        let (blocks, maps): (Vec<MappedArray<Line>>, Vec<OwnedFd>) =
            (0..block_count).map(|_| create_block()).collect::<io::Result<_>>()?;
        let first_block_fd: Arc<OwnedFd> = Arc::new(maps[0].try_clone()?);
        let hash_shift: u32 = 32 - bucket_count.trailing_zeros();
        Ok((FlowIndex { blocks, bucket_count, first_block_fd, hash_shift }, maps))
    }

    /// Returns a second handle to the same flow hash table.
    #[cfg(test)]
    pub(crate) fn clone_hash_table_handle(other: &FlowIndex) -> FlowIndex {
        FlowIndex {
            blocks: other.blocks.iter().map(|block| block.view(0, block.len())).collect(),
            first_block_fd: Arc::clone(&other.first_block_fd),
            ..*other
        }
    }

    fn block_of(&self, bucket: u32) -> Option<&MappedArray<Line>> {
        self.blocks.get((bucket / INDEX_LINES_PER_BLOCK) as usize)
    }

    /// Returns the words of a hash table bucket: the number of keys that overflowed into later
    /// buckets, followed by the bucket's elements.
    fn bucket_atomic_words(&self, hash: u32, probe: u32) -> &[AtomicU64] {
        let at = (hash >> self.hash_shift).wrapping_add(probe) & (self.bucket_count - 1);
        self.block_of(at).and_then(|block| block.entry_words(at % INDEX_LINES_PER_BLOCK)).unwrap_or(&[])
    }

    /// Returns the index of a flow record that has a tuple with this hash and that `is_wanted` accepts.
    #[inline]
    pub(crate) fn find(&self, hash: u32, is_wanted: impl Fn(u32) -> bool) -> Option<u32> {
        let is_displaced = self.bucket_atomic_words(hash, 0).first()?.load(Ordering::SeqCst) != 0;
        for probe in 0..if is_displaced { MAX_FLOW_INDEX_PROBES } else { 1 } {
            for slot in self.bucket_atomic_words(hash, probe).iter().skip(1) {
                let slot = slot.load(Ordering::SeqCst);
                if (slot >> 32) as u32 == hash && slot as u32 != 0 && is_wanted(slot as u32 - 1) {
                    return Some(slot as u32 - 1);
                }
            }
        }
        None
    }

    /// Starts loading the first bucket of a hash into the CPU cache.
    #[inline]
    pub(crate) fn prefetch_bucket(&self, hash: u32) {
        prefetch(self.bucket_atomic_words(hash, 0));
    }

    /// Inserts `slot`, which packs a tuple's hash and the index of its flow record, into the flow
    /// hash table. Returns `false` if all buckets of its probe sequence are full.
    pub(crate) fn insert_slot(&self, slot: u64) -> bool {
        let hash = (slot >> 32) as u32;
        let home = &self.bucket_atomic_words(hash, 0)[0];
        for probe in 0..MAX_FLOW_INDEX_PROBES {
            // Increment the first bucket's overflow count before inserting into a later bucket. A
            // concurrent lookup stops at the first bucket if that count is 0. It would then miss
            // the new element.
            if probe > 0 {
                home.fetch_add(1, Ordering::SeqCst);
            }
            let exchange = |at: &AtomicU64| replace_slot(at, 0, slot);
            if self.bucket_atomic_words(hash, probe).iter().skip(1).any(exchange) {
                return true;
            }
            if probe > 0 {
                home.fetch_sub(1, Ordering::SeqCst);
            }
        }
        false
    }

    /// Removes `slot`, which packs a tuple's hash and the index of its flow record, from the flow
    /// hash table. Returns `false` if it was not there.
    pub(crate) fn remove_slot(&self, slot: u64) -> bool {
        let hash = (slot >> 32) as u32;
        for probe in 0..MAX_FLOW_INDEX_PROBES {
            let exchange = |at: &AtomicU64| replace_slot(at, slot, 0);
            if self.bucket_atomic_words(hash, probe).iter().skip(1).any(exchange) {
                if probe > 0 {
                    self.bucket_atomic_words(hash, 0)[0].fetch_sub(1, Ordering::SeqCst);
                }
                return true;
            }
        }
        false
    }

    pub(crate) fn bucket_slots(&self, line: u32) -> [u64; INDEX_SLOTS_PER_LINE] {
        let bucket: Option<Line> =
            self.block_of(line).and_then(|block| block.read(line % INDEX_LINES_PER_BLOCK));
        bucket.map_or([0; INDEX_SLOTS_PER_LINE], |bucket| bucket.slots)
    }

    /// Removes all keys. The eBPF program must not be inserting any.
    pub(crate) fn clear(&self) {
        for block in &self.blocks {
            for line in 0..self.bucket_count.min(INDEX_LINES_PER_BLOCK) {
                block.write(line, &Line::zeroed());
            }
        }
    }
}

/// Atomically replaces `from` with `to`. The word is read first, because a compare-and-swap is
/// expensive even if it fails.
fn replace_slot(word: &AtomicU64, from: u64, to: u64) -> bool {
    word.load(Ordering::SeqCst) == from
        && word.compare_exchange(from, to, Ordering::SeqCst, Ordering::SeqCst).is_ok()
}

/// Packs a tuple's hash and the index of its flow record into one element of the flow hash table.
pub(crate) fn encode_hash_and_flow_record(hash: u32, record: u32) -> u64 {
    u64::from(hash) << 32 | u64::from(record + 1)
}
