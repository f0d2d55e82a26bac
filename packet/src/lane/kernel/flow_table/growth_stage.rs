//! The stages that the flow table goes through while it grows.

use std::io;
use std::thread::JoinHandle;

use super::blocks::insert_blocks;
use super::index::FlowIndex;
use super::pool::{FlowPoolBlock, FlowTableOuterBpfMaps};

/// The progress of the flow table's growth.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FlowTableGrowthStatus {
    /// The flow table is not growing.
    Idle,
    /// The flow table is growing, and is waiting for a system call to finish.
    WaitingForKernel,
    /// The flow table is growing, and the caller should run the next step immediately.
    Copying,
}

#[derive(Debug)]
pub(crate) enum FlowTableGrowthStage {
    Idle,
    Allocating(JoinHandle<io::Result<MemoryForLargerFlowTable>>),
    /// Waiting until every running instance of the eBPF program searches the new, larger hash
    /// table. If `inserts_into_new_index` is set, they must also insert new flows there.
    PublishingNewIndex {
        new_index: FlowIndex,
        capacity: u32,
        inserts_into_new_index: bool,
        grace_period_thread: JoinHandle<io::Result<()>>,
    },
    /// Copying the old flow hash table into the larger one. The first `copied_buckets` buckets are
    /// done.
    Copying {
        new_index: FlowIndex,
        capacity: u32,
        copied_buckets: u32,
    },
    /// Waiting until no running instance of the eBPF program reads the old flow hash table any
    /// more.
    RetiringOldIndex {
        grace_period_thread: JoinHandle<io::Result<()>>,
    },
}

/// The memory for the first resize. It is allocated long before the table is full, so that a flood
/// does not have to wait for it.
#[derive(Debug)]
pub(crate) enum FlowTableReserve {
    /// There is no reserve, or it has been used.
    None,
    /// The table has never held many flows. The value is the capacity to allocate.
    Planned(u32),
    /// The result of a background thread, which may still be running.
    Allocated(JoinHandle<io::Result<MemoryForLargerFlowTable>>),
}

/// The memory for a larger flow table: a new hash table, and additional blocks of flow records.
#[derive(Debug)]
pub(crate) struct MemoryForLargerFlowTable {
    pub(crate) flow_index: FlowIndex,
    pub(crate) flow_pool_blocks: Vec<FlowPoolBlock>,
    pub(crate) capacity: u32,
}

impl MemoryForLargerFlowTable {
    /// Allocates the memory to grow the flow table to `capacity` flows. The new hash table is
    /// stored as index `entry` in the BPF map `names`. `present` is the number of blocks of flow
    /// records that already exist.
    pub(crate) fn new(
        outer: &FlowTableOuterBpfMaps,
        entry: u32,
        present: u32,
        capacity: u32,
    ) -> io::Result<MemoryForLargerFlowTable> {
        // Allocate everything first, so that a shortage of memory leaves no block in the maps of maps.
        let (index, index_maps) = FlowIndex::new(capacity)?;
        let (blocks, pool_maps) = FlowPoolBlock::allocate(present, capacity)?;
        insert_blocks(&outer.pool_blocks, (present..).zip(&pool_maps))?;
        insert_blocks(&outer.flow_indexes_map_fd, FlowIndex::keys(entry, capacity).zip(&index_maps))?;
        Ok(MemoryForLargerFlowTable { flow_index: index, flow_pool_blocks: blocks, capacity })
    }
}
