//! An allocator for variable-sized tables in BPF array maps. Each table gets a range of consecutive
//! array elements ("cells").
//!
//! The cells are stored in *blocks* of equal size. One map per table would be simpler, but the
//! kernel inlines a lookup only if the map's size is known at load time. Any other lookup is a
//! function call. With return prediction disabled (the SRSO mitigation on AMD CPUs), a call costs 4
//! ns, a tenth of a packet's processing time.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;

use crate::lane::kernel::abi::Plain;
use crate::lane::kernel::sys::{self, MappedArray, insert_inner_map, insert_inner_maps};

/// The maximum number of memory blocks that the arena adds at a time. Each one needs a file
/// descriptor until it has been inserted.
const MAX_BLOCKS_PER_GROWTH: u32 = 128;

/// An allocated range of consecutive elements in a BPF array map.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ArenaRange {
    pub(crate) start: u32,
    len: u32,
}

/// An allocator that hands out ranges of elements of type `T` in BPF array maps.
#[derive(Debug)]
pub(crate) struct Arena<T> {
    /// The BPF map of maps that holds the memory blocks. Its last entry is unused, and is written
    /// only to wait for an RCU grace period.
    outer_map: Arc<OwnedFd>,
    map_name: &'static str,
    /// The number of cells in a block.
    cells_per_block: u32,
    /// The maximum number of blocks.
    max_blocks: u32,
    blocks: Vec<MappedArray<T>>,
    /// The first block's map. The descriptors of the other blocks are closed, because they could
    /// exceed the process's file descriptor limit.
    first_block_fd: Option<OwnedFd>,
    free_list: FreeList,
}

/// The free list of the allocator. It maps the start of each free range to its length.
#[derive(Debug, Default)]
struct FreeList(BTreeMap<u32, u32>);

impl<T: Plain> Arena<T> {
    /// Creates an empty arena. `outer` is the BPF map of maps called `name`, which can hold
    /// `entries` memory blocks of `block` elements each. Both numbers must match the declaration in
    /// the eBPF program.
    pub(crate) fn new(outer: Arc<OwnedFd>, name: &'static str, entries: u32, block: u32) -> Arena<T> {
        Arena {
            outer_map: outer,
            map_name: name,
            cells_per_block: block,
            max_blocks: entries - 1,
            blocks: Vec::new(),
            first_block_fd: None,
            free_list: FreeList::default(),
        }
    }

    /// Allocates `len` consecutive array elements without clearing them, or returns `None` if the
    /// arena is full. A range never spans two memory blocks if it fits into one. The eBPF program
    /// can therefore look up the block before computing the element's index.
    ///
    /// # Errors
    /// A block could not be added, because bpf(2) or mmap(2) failed.
    pub(crate) fn allocate(&mut self, len: u32) -> io::Result<Option<ArenaRange>> {
        let len = len.max(1);
        loop {
            if let Some(at) = self.free_list.allocate(len, self.cells_per_block) {
                return Ok(Some(ArenaRange { start: at, len }));
            }
            if !self.grow(len)? {
                return Ok(None);
            }
        }
    }

    /// Adds enough memory blocks for `len` elements. The arena grows by at least a quarter, because
    /// each update of the map of maps waits for an RCU grace period. Returns `false` if the arena
    /// has reached its maximum size.
    fn grow(&mut self, len: u32) -> io::Result<bool> {
        let present = self.blocks.len() as u32;
        let more = len
            .div_ceil(self.cells_per_block)
            .max(present / 4)
            .min(MAX_BLOCKS_PER_GROWTH)
            .min(self.max_blocks - present);
        let maps = (0..more)
            .map(|_| {
                sys::create_map::<u32, T>(
                    self.map_name,
                    sys::TYPE_ARRAY,
                    self.cells_per_block,
                    sys::FLAG_MMAPABLE,
                )
            })
            .collect::<io::Result<Vec<OwnedFd>>>()?;
        let cells = maps.iter().map(|map| MappedArray::new(map.as_fd(), self.cells_per_block));
        let cells = cells.collect::<io::Result<Vec<MappedArray<T>>>>()?;
        insert_inner_maps(&self.outer_map, present, &maps)?;
        self.blocks.extend(cells);
        self.first_block_fd = self.first_block_fd.take().or_else(|| maps.into_iter().next());
        if more > 0 {
            self.free_list.release(present * self.cells_per_block, more * self.cells_per_block);
        }
        Ok(more > 0)
    }

    /// Writes the array element at offset `at` within the allocated range `run`.
    pub(crate) fn write_record(&self, run: ArenaRange, at: u32, cell: &T) {
        let number = run.start + at;
        debug_assert!(at < run.len, "cell {at} of {}", run.len);
        if let Some(cells) = self.blocks.get((number / self.cells_per_block) as usize) {
            cells.write(number % self.cells_per_block, cell);
        }
    }

    /// Waits for an RCU grace period, after which every eBPF program run that started before the
    /// call has finished.
    ///
    /// # Errors
    /// The bpf(2) call failed.
    pub(crate) fn wait_for_grace_period(&self) -> io::Result<()> {
        match &self.first_block_fd {
            Some(map) => insert_inner_map(&self.outer_map, self.max_blocks, map),
            None => Ok(()),
        }
    }

    /// Frees ranges that the eBPF program no longer reads. Trailing memory blocks are released only
    /// while the arena is less than a third full. This leaves room for the next configuration
    /// alongside the active one.
    pub(crate) fn free_ranges(&mut self, runs: impl IntoIterator<Item = ArenaRange>) {
        for run in runs {
            self.free_list.release(run.start, run.len);
        }
        let used = self.cell_count() - self.free_list.free_cell_count();
        let enough = used.saturating_mul(3).div_ceil(self.cells_per_block) + 1;
        while self.blocks.len() as u32 > enough
            && self.free_list.free_elements_at_end(self.cell_count()) >= self.cells_per_block
        {
            // Failing to remove the memory block is harmless, except that its memory stays
            // allocated.
            let last = self.blocks.len() as u32 - 1;
            if sys::delete_map_entry(self.outer_map.as_fd(), &last).is_err() {
                break;
            }
            self.blocks.pop();
            self.free_list.truncate(last * self.cells_per_block);
        }
    }

    fn cell_count(&self) -> u32 {
        self.blocks.len() as u32 * self.cells_per_block
    }
}

impl FreeList {
    /// Allocates the first free range of `len` elements. A range that fits into one memory block is
    /// placed so that it does not span two.
    fn allocate(&mut self, len: u32, block: u32) -> Option<u32> {
        let start = |at: u32| {
            let straddles = len <= block && at / block != (at + len - 1) / block;
            if straddles { at.next_multiple_of(block) } else { at }
        };
        let (&at, &there) = self.0.iter().find(|(at, there)| start(**at) + len <= **at + **there)?;
        let (from, end) = (start(at), at + there);
        self.0.remove(&at);
        if from > at {
            self.0.insert(at, from - at);
        }
        if from + len < end {
            self.0.insert(from + len, end - from - len);
        }
        Some(from)
    }

    fn release(&mut self, mut at: u32, mut len: u32) {
        if let Some((&before, &there)) = self.0.range(..at).next_back()
            && before + there == at
        {
            self.0.remove(&before);
            (at, len) = (before, there + len);
        }
        if let Some(behind) = self.0.remove(&(at + len)) {
            len += behind;
        }
        self.0.insert(at, len);
    }

    fn free_cell_count(&self) -> u32 {
        self.0.values().sum()
    }

    /// Returns the length of the last free range if that range ends at index `end`, and 0
    /// otherwise.
    fn free_elements_at_end(&self, end: u32) -> u32 {
        self.0.last_key_value().filter(|(at, len)| *at + *len == end).map_or(0, |(_, len)| *len)
    }

    /// Shrinks the free list so that it ends at index `end`. All array elements from `end` onwards
    /// must be free.
    fn truncate(&mut self, end: u32) {
        if let Some((at, _)) = self.0.pop_last()
            && at < end
        {
            self.0.insert(at, end - at);
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        /// For any sequence of allocations and frees, no array element is allocated twice. After
        /// everything is freed, the free list is a single range.
        #[test]
        fn cells_are_never_allocated_twice_and_all_merge_when_freed(steps in proptest::collection::vec((1u32..50, any::<u8>()), 1..200)) {
            const TOTAL_CELLS: u32 = 300;
            const CELLS_PER_BLOCK: u32 = 30;
            let mut free = FreeList::default();
            free.release(0, TOTAL_CELLS);
            let mut taken: Vec<(u32, u32)> = Vec::new();
            for (len, which) in steps {
                if which % 2 == 0 && !taken.is_empty() {
                    let (at, len) = taken.swap_remove(usize::from(which) % taken.len());
                    free.release(at, len);
                } else if let Some(at) = free.allocate(len, CELLS_PER_BLOCK) {
                    prop_assert!(at + len <= TOTAL_CELLS);
                    prop_assert!(len > CELLS_PER_BLOCK || at / CELLS_PER_BLOCK == (at + len - 1) / CELLS_PER_BLOCK);
                    prop_assert!(taken.iter().all(|(other, there)| at + len <= *other || other + there <= at));
                    taken.push((at, len));
                }
                let used: u32 = taken.iter().map(|(_, len)| len).sum();
                prop_assert_eq!(free.free_cell_count(), TOTAL_CELLS - used);
            }
            for (at, len) in taken {
                free.release(at, len);
            }
            prop_assert_eq!(free.free_elements_at_end(TOTAL_CELLS), TOTAL_CELLS);
            free.truncate(TOTAL_CELLS / 2);
            prop_assert_eq!((free.free_elements_at_end(TOTAL_CELLS / 2), free.free_elements_at_end(TOTAL_CELLS)), (TOTAL_CELLS / 2, 0));
        }
    }
}
