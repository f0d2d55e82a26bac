//! User-space access to the hash table that maps flow tuples to flow records
//! (`packet/bpf/table.h`).

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::atomic::{AtomicU64, Ordering};

use crate::lane::kernel::abi::{INDEX_SLOTS_PER_LINE, Line, MAX_FLOW_INDEX_PROBES};
use crate::lane::kernel::sys::{self, MappedArray};
use crate::prefetch::prefetch;

#[derive(Debug)]
pub(crate) struct FlowIndex {
    pub(crate) buckets: MappedArray<Line>,
    pub(crate) map_fd: OwnedFd,
    /// Shifting a hash right by this many bits gives the number of the first bucket to probe.
    pub(crate) hash_shift: u32,
}

impl FlowIndex {
    /// Creates a hash table for `flows` flows. Each flow has up to two keys (client and reply
    /// tuple), so a bucket holds on average at most four of its seven possible keys.
    pub(crate) fn new(flows: u32) -> io::Result<FlowIndex> {
        let lines = (flows / 2).clamp(MAX_FLOW_INDEX_PROBES, 1 << 30).next_power_of_two();
        let map = FlowIndex::create_map(lines)?;
        Ok(FlowIndex {
            buckets: MappedArray::new(map.as_fd(), lines)?,
            map_fd: map,
            hash_shift: 32 - lines.trailing_zeros(),
        })
    }

    /// Returns a second handle to the same flow hash table.
    #[cfg(test)]
    pub(crate) fn clone_hash_table_handle(other: &FlowIndex) -> FlowIndex {
        let map = other.map_fd.try_clone().unwrap();
        FlowIndex {
            buckets: MappedArray::new(map.as_fd(), other.buckets.len()).unwrap(),
            map_fd: map,
            hash_shift: other.hash_shift,
        }
    }

    pub(crate) fn create_map(lines: u32) -> io::Result<OwnedFd> {
        sys::create_map::<u32, Line>(
            "names",
            sys::TYPE_ARRAY,
            lines,
            sys::FLAG_MMAPABLE | sys::FLAG_INNER_MAP,
        )
    }

    /// Returns the words of a hash table bucket: the number of keys that overflowed into later
    /// buckets, followed by the bucket's elements.
    fn bucket_atomic_words(&self, hash: u32, probe: u32) -> &[AtomicU64] {
        let at = (hash >> self.hash_shift).wrapping_add(probe) & (self.buckets.len() - 1);
        self.buckets.entry_words(at).unwrap_or(&[])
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
        self.buckets.read(line).map_or([0; INDEX_SLOTS_PER_LINE], |line| line.slots)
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
