//! The memory pool of the eBPF flow table. It grows in blocks of fixed-size records, each
//! of which stores one flow.

use std::io;
use std::os::fd::{AsFd, OwnedFd};

use crate::lane::kernel::abi::{
    CACHE_LINES_PER_BLOCK, FLOWS_PER_BLOCK, FlowTableRecord, MAX_RESERVED_RECORDS_PER_CPU,
    ORIGIN_LINES_PER_BLOCK, OriginLine, ShortcutLine,
};
use crate::lane::kernel::sys::{self, MappedArray};

/// Returns the number of memory blocks needed for `flows` flows. The result includes spare flow
/// records. At any time, some records are waiting for an RCU grace period, and others are reserved
/// for a CPU but unused.
pub(crate) fn pool_blocks_for_flow_count(flows: u32) -> u32 {
    let records = u64::from(flows) + u64::from(flows / 4) + 2 * MAX_RESERVED_RECORDS_PER_CPU as u64;
    // Limit the number of flow records, because the hash table stores a record's index plus one in
    // 32 bits.
    records.min(u64::from(u32::MAX - 1)).div_ceil(u64::from(FLOWS_PER_BLOCK)) as u32
}

/// The maps of maps through which the eBPF program finds the flow table's memory blocks and
/// indexes.
#[derive(Debug)]
pub(crate) struct FlowTableOuterBpfMaps {
    pub(crate) pool_blocks: OwnedFd,
    pub(crate) flow_indexes_map_fd: OwnedFd,
}

/// One memory block of the eBPF flow table. It holds flow records, followed by buckets of the flow
/// cache and by the origins of the flows.
#[derive(Debug)]
pub(crate) struct FlowPoolBlock {
    pub(crate) records: MappedArray<FlowTableRecord>,
    pub(crate) flow_cache_lines: MappedArray<ShortcutLine>,
    pub(crate) origin_lines: MappedArray<OriginLine>,
}

impl FlowPoolBlock {
    /// Returns a new block and its BPF map.
    fn new() -> io::Result<(FlowPoolBlock, OwnedFd)> {
        const FLOW_CACHE_OFFSET: usize = FLOWS_PER_BLOCK as usize * size_of::<FlowTableRecord>();
        const { assert!(size_of::<ShortcutLine>() == size_of::<FlowTableRecord>()) };
        const ORIGINS_OFFSET: usize =
            FLOW_CACHE_OFFSET + CACHE_LINES_PER_BLOCK as usize * size_of::<ShortcutLine>();
        let records = FLOWS_PER_BLOCK + CACHE_LINES_PER_BLOCK + ORIGIN_LINES_PER_BLOCK;
        let map =
            sys::create_map::<u32, FlowTableRecord>("pool", sys::TYPE_ARRAY, records, sys::FLAG_MMAPABLE)?;
        let whole: MappedArray<FlowTableRecord> = MappedArray::new(map.as_fd(), records)?;
        let block: FlowPoolBlock = FlowPoolBlock {
            records: whole.view(0, FLOWS_PER_BLOCK),
            flow_cache_lines: whole.view(FLOW_CACHE_OFFSET, CACHE_LINES_PER_BLOCK),
            origin_lines: whole.view(ORIGINS_OFFSET, ORIGIN_LINES_PER_BLOCK),
        };
        Ok((block, map))
    }

    /// Allocates the blocks that `flows` flows need beyond the `present` ones, and returns them and their BPF maps.
    pub(crate) fn allocate(present: u32, flows: u32) -> io::Result<(Vec<FlowPoolBlock>, Vec<OwnedFd>)> {
        (present..pool_blocks_for_flow_count(flows)).map(|_| FlowPoolBlock::new()).collect()
    }
}
