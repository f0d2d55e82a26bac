//! Grows the flow table while it is in use.
//!
//! With ten thousand flows in an index sized for a million, nearly every lookup would miss the CPU
//! caches. The index therefore starts small and is doubled before it fills up
//! ([`FlowTable::grow`]):
//!
//! 1. A larger index and more records are allocated on a background thread, because the kernel takes
//!    milliseconds for that (`blocks`). The first larger index is allocated while the table is still nearly empty
//!    ([`crate::lane::kernel::program::MapCapacities::preallocated_flows`]).
//! 2. The larger index is published, and the eBPF program starts to search both indexes. A
//!    background thread then waits for an RCU grace period. A program run that started earlier
//!    would not see a tuple in the larger index, and could give the same tuple to another flow.
//! 3. New tuples are inserted into the larger index. A second grace period ensures that no program
//!    run still inserts into the old one.
//! 4. The old index is copied into the larger one in small batches, between frames.
//! 5. The larger index becomes the active one. The old index is freed after another grace period.
//!
//! At every step the eBPF program can find all existing tuples and insert new ones.

use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use super::background::{join_background_thread, spawn_background_thread};
use super::blocks::insert_blocks;
use super::growth_stage::{
    FlowTableGrowthStage, FlowTableGrowthStatus, FlowTableReserve, MemoryForLargerFlowTable,
};
use super::index::FlowIndex;
use super::table::{FlowTable, FlowTableState, table_full_error};
use crate::lane::kernel::abi::MAX_RESERVED_RECORDS_PER_CPU;
use crate::lane::kernel::sys::insert_inner_map;
use crate::thread::reset_thread_priority;
use crate::time::BootTime;

/// The factor by which the flow table's capacity grows.
const GROWTH_FACTOR: u32 = 2;
/// The number of hash table buckets that one step of a flow table resize copies. A step takes tens
/// of microseconds, during which user space forwards no frames.
const BUCKETS_COPIED_PER_GROWTH_STEP: u32 = 512;
/// The number of free flow records that the table should always have. The eBPF program can create
/// this many flows on one CPU before user space reserves more records for it.
const MIN_FREE_CAPACITY: u32 = MAX_RESERVED_RECORDS_PER_CPU as u32;
/// The reserve is allocated when the flows fill the initial capacity divided by this value.
const CAPACITY_DIVISOR_FOR_RESERVE: u32 = 16;

/// The delay after a failed attempt to grow the flow table.
const GROWTH_RETRY_DELAY: Duration = Duration::from_secs(1);

impl FlowTable {
    /// Performs the next growth step, which takes tens of microseconds, or starts growing if the
    /// table is nearly full. It also completes the cleanup after [`FlowTable::grow_blocking`].
    pub(crate) fn grow(&self) -> FlowTableGrowthStatus {
        let mut inner = self.lock_state();
        if let FlowTableReserve::Planned(capacity) = inner.reserve
            && self.flow_count(&inner) >= inner.capacity / CAPACITY_DIVISOR_FOR_RESERVE
            && let Ok(thread) = self.allocate_in_background(&inner, capacity)
        {
            inner.reserve = FlowTableReserve::Allocated(thread);
        }
        let grown = match self.run_growth_step(&mut inner, false) {
            Ok(FlowTableGrowthStatus::Idle) if self.is_nearly_full(&inner) => {
                self.begin_growth(&mut inner).map(|()| FlowTableGrowthStatus::WaitingForKernel)
            }
            grown => grown,
        };
        inner.back_off_on_error(grown).unwrap_or(FlowTableGrowthStatus::Idle)
    }

    /// Returns whether the table should grow because the eBPF program may soon run out of space for
    /// new flows.
    fn is_nearly_full(&self, inner: &FlowTableState) -> bool {
        if inner.capacity >= self.max_capacity || BootTime::now() < inner.retry_growth_at {
            return false;
        }
        let left = inner.capacity.saturating_sub(self.flow_count(inner));
        let records = inner.record_count() - inner.first_unused_flow_record
            + inner.free_flow_record_indexes.len() as u32;
        left < (inner.capacity / 4).max(MIN_FREE_CAPACITY.min(inner.capacity / 2))
            || records < MIN_FREE_CAPACITY.min(inner.capacity / 2)
    }

    /// Starts growing, unless the table is already growing or has reached its maximum capacity.
    pub(crate) fn begin_growth(&self, inner: &mut FlowTableState) -> io::Result<()> {
        if inner.capacity >= self.max_capacity || !matches!(inner.growth_stage, FlowTableGrowthStage::Idle) {
            return Ok(());
        }
        let doubled = inner.capacity.saturating_mul(GROWTH_FACTOR).min(self.max_capacity);
        let thread = match std::mem::replace(&mut inner.reserve, FlowTableReserve::None) {
            FlowTableReserve::Allocated(thread) => thread,
            FlowTableReserve::Planned(capacity) => self.allocate_in_background(inner, capacity)?,
            FlowTableReserve::None => self.allocate_in_background(inner, doubled)?,
        };
        inner.growth_stage = FlowTableGrowthStage::Allocating(thread);
        Ok(())
    }

    fn allocate_in_background(
        &self,
        inner: &FlowTableState,
        capacity: u32,
    ) -> io::Result<JoinHandle<io::Result<MemoryForLargerFlowTable>>> {
        let (present, entry) = (inner.flow_pool_blocks.len() as u32, inner.active_index_map_key ^ 1);
        let outer = Arc::clone(&self.bpf_maps_of_maps);
        spawn_background_thread(move || {
            // The engine must catch up between two blocks, if it shares the CPU. A failure leaves the priority as
            // it is, which only delays the engine.
            let _ = reset_thread_priority();
            MemoryForLargerFlowTable::new(&outer, entry, present, capacity)
        })
    }

    fn install_larger_index(
        &self,
        inner: &mut FlowTableState,
        larger: MemoryForLargerFlowTable,
    ) -> io::Result<()> {
        let MemoryForLargerFlowTable { flow_index: index, flow_pool_blocks: blocks, capacity } = larger;
        inner.flow_pool_blocks.extend(blocks);
        self.publish_larger_index(inner, index, capacity, false)
    }

    /// Grows the table and blocks until the capacity has increased. After a failure, calls fail
    /// immediately for a while, so that they do not stall the forwarding thread again.
    pub(crate) fn grow_blocking(&self, inner: &mut FlowTableState) -> io::Result<()> {
        if BootTime::now() < inner.retry_growth_at {
            return Err(table_full_error());
        }
        let capacity = inner.capacity;
        while inner.capacity == capacity {
            let grown = self.begin_growth(inner).and_then(|()| self.run_growth_step(inner, true));
            inner.back_off_on_error(grown)?;
        }
        Ok(())
    }

    /// Performs the next growth step. A failure aborts the growth without losing flows. If `wait`
    /// is set, the call blocks until a pending background operation has finished.
    pub(crate) fn run_growth_step(
        &self,
        inner: &mut FlowTableState,
        wait: bool,
    ) -> io::Result<FlowTableGrowthStatus> {
        let waits = match &inner.growth_stage {
            FlowTableGrowthStage::Idle => return Ok(FlowTableGrowthStatus::Idle),
            FlowTableGrowthStage::Allocating(thread) => !thread.is_finished(),
            FlowTableGrowthStage::PublishingNewIndex { grace_period_thread: thread, .. }
            | FlowTableGrowthStage::RetiringOldIndex { grace_period_thread: thread, .. } => {
                !thread.is_finished()
            }
            FlowTableGrowthStage::Copying { .. } => false,
        };
        if waits && !wait {
            return Ok(FlowTableGrowthStatus::WaitingForKernel);
        }
        match std::mem::replace(&mut inner.growth_stage, FlowTableGrowthStage::Idle) {
            FlowTableGrowthStage::Idle => {}
            FlowTableGrowthStage::Allocating(thread) => {
                let larger = join_background_thread(thread)?;
                self.install_larger_index(inner, larger)?;
            }
            FlowTableGrowthStage::PublishingNewIndex {
                new_index: next,
                capacity,
                inserts_into_new_index,
                grace_period_thread: published,
            } => {
                let waited = join_background_thread(published);
                if inserts_into_new_index {
                    if let Err(error) = waited {
                        tracing::warn!(%error, "failed to wait for an RCU grace period while growing the flow table");
                    }
                    inner.growth_stage =
                        FlowTableGrowthStage::Copying { new_index: next, capacity, copied_buckets: 0 };
                } else {
                    let published =
                        waited.and_then(|()| self.publish_larger_index(inner, next, capacity, true));
                    // Publishing the larger hash table may have failed, so tell the eBPF program
                    // again which tables to use. The larger table is still empty, so dropping it
                    // loses no flows.
                    self.publish_index_and_cache_size(inner);
                    published?;
                }
            }
            FlowTableGrowthStage::Copying { new_index: next, capacity, copied_buckets: at } => {
                let end = at.saturating_add(BUCKETS_COPIED_PER_GROWTH_STEP).min(inner.index.bucket_count);
                let slots = (at..end)
                    .flat_map(|line| inner.index.bucket_slots(line))
                    .filter(|slot| *slot as u32 != 0);
                let lost = slots.filter(|slot| !next.insert_slot(*slot)).count();
                if lost > 0 {
                    tracing::warn!(
                        lost,
                        "some connections did not fit into the enlarged eBPF flow table: their packets take \
                         the slow path through user space"
                    );
                }
                if end < inner.index.bucket_count {
                    inner.growth_stage =
                        FlowTableGrowthStage::Copying { new_index: next, capacity, copied_buckets: end };
                    return Ok(FlowTableGrowthStatus::Copying);
                }
                self.activate_index(inner, next, capacity);
            }
            FlowTableGrowthStage::RetiringOldIndex { grace_period_thread: left, .. } => {
                if let Err(e) = join_background_thread(left) {
                    tracing::debug!(error = %e, "failed to free the old index of the flow table; its memory \
                         stays allocated until the flow table grows again");
                }
            }
        }
        Ok(if matches!(inner.growth_stage, FlowTableGrowthStage::Idle) {
            FlowTableGrowthStatus::Idle
        } else {
            FlowTableGrowthStatus::Copying
        })
    }

    /// Makes the larger flow hash table visible to the eBPF program, and starts an RCU grace
    /// period. After the grace period, every run of the program also uses the larger table.
    fn publish_larger_index(
        &self,
        inner: &mut FlowTableState,
        next: FlowIndex,
        capacity: u32,
        inserts_into_new_index: bool,
    ) -> io::Result<()> {
        let (outer, entry, map) = (
            Arc::clone(&self.bpf_maps_of_maps),
            inner.active_index_map_key ^ 1,
            Arc::clone(&next.first_block_fd),
        );
        let (go, went) = std::sync::mpsc::channel();
        // Start the background thread first. If that fails, the eBPF program must never see the new
        // hash table.
        let published = spawn_background_thread(move || match went.recv() {
            Ok(()) => insert_inner_map(&outer.flow_indexes_map_fd, entry, &map),
            Err(_) => Ok(()),
        })?;
        inner.growth_stage = FlowTableGrowthStage::PublishingNewIndex {
            new_index: next,
            capacity,
            inserts_into_new_index,
            grace_period_thread: published,
        };
        self.publish_index_and_cache_size(inner);
        // The send cannot fail, because the thread is waiting for it.
        let _ = go.send(());
        Ok(())
    }

    /// Completes a resize by making the larger flow hash table the active one. The switch must
    /// happen even if removing the old table fails, because only the larger table contains all
    /// flows.
    fn activate_index(&self, inner: &mut FlowTableState, next: FlowIndex, capacity: u32) {
        let map: Arc<OwnedFd> = Arc::clone(&next.first_block_fd);
        inner.index = next;
        let old_keys = FlowIndex::keys(inner.active_index_map_key, inner.capacity);
        inner.active_index_map_key ^= 1;
        inner.capacity = capacity;
        self.publish_index_and_cache_size(inner);
        tracing::debug!(capacity, "the flow table has grown");
        let (outer, entry) = (Arc::clone(&self.bpf_maps_of_maps), inner.active_index_map_key);
        let left = spawn_background_thread(move || {
            insert_inner_map(&outer.flow_indexes_map_fd, entry, &map)?;
            // The map update above waited for an RCU grace period, so the eBPF program no longer reads the old
            // hash table's keys. Storing any other block under them frees that table.
            insert_blocks(&outer.flow_indexes_map_fd, old_keys.map(|key| (key, &*map)))
        });
        match left {
            Ok(left) => {
                inner.growth_stage = FlowTableGrowthStage::RetiringOldIndex { grace_period_thread: left }
            }
            Err(error) => {
                tracing::debug!(%error, "failed to free the old index of the flow table; its memory stays \
                     allocated until the flow table grows again");
            }
        }
    }
}

impl FlowTableState {
    /// Logs a failed attempt to grow the flow table and delays the next attempt. The result `grown`
    /// is returned unchanged.
    fn back_off_on_error(
        &mut self,
        grown: io::Result<FlowTableGrowthStatus>,
    ) -> io::Result<FlowTableGrowthStatus> {
        if let Err(error) = &grown {
            tracing::warn!(%error, "failed to grow the flow table; additional connections take the slow path \
                 through user space; check whether the machine is low on memory");
            self.retry_growth_at = BootTime::now().plus(GROWTH_RETRY_DELAY);
        }
        grown
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::time::Instant;

    use aya::maps::{ArrayOfMaps, Map, MapData};

    use super::*;
    use crate::lane::kernel::abi::{FlowTableRecord, Plain};
    use crate::lane::kernel::program::hook::Hook;
    use crate::lane::kernel::program::loader::LoadedEbpfProgram;
    use crate::lane::kernel::program::sizes::MapCapacities;

    const INITIAL_CAPACITY: u32 = 1 << 10;

    fn load_with_small_table() -> LoadedEbpfProgram {
        let sizes = MapCapacities {
            max_flows: 1 << 16,
            initial_flows: INITIAL_CAPACITY,
            preallocated_flows: 0,
            ..MapCapacities::default()
        };
        LoadedEbpfProgram::load(Hook::Xdp, sizes).unwrap_or_else(|e| panic!("{e}"))
    }

    fn grow_table_until(table: &FlowTable, is: impl Fn(&FlowTable) -> bool) {
        let end = Instant::now() + Duration::from_secs(60);
        while !is(table) {
            assert!(Instant::now() < end, "{:?}", table.lock_state().growth_stage);
            table.grow();
            std::thread::yield_now();
        }
    }

    #[test]
    fn reserve_is_allocated_only_when_flows_arrive() {
        let sizes = MapCapacities::default();
        let kernel = LoadedEbpfProgram::load(Hook::Xdp, sizes).unwrap_or_else(|e| panic!("{e}"));
        let table = kernel.maps().flow_table();
        for port in 0..(sizes.initial_flows / CAPACITY_DIVISOR_FOR_RESERVE) as u16 {
            table.grow();
            assert!(matches!(table.lock_state().reserve, FlowTableReserve::Planned(_)), "{port} flows");
            let flow = FlowTableRecord { client_port: port.to_be_bytes(), ..FlowTableRecord::zeroed() };
            table.put_flow(&flow, None).unwrap_or_else(|e| panic!("{e}"));
        }
        assert_eq!(table.grow(), FlowTableGrowthStatus::Idle);
        assert!(matches!(table.lock_state().reserve, FlowTableReserve::Allocated(_)));
        table.grow_blocking(&mut table.lock_state()).unwrap();
        assert_eq!(table.lock_state().capacity, sizes.preallocated_flows);
    }

    /// Returns the size in bytes of every distinct map that a map of maps holds.
    fn inner_map_sizes(outer: &OwnedFd) -> Vec<u32> {
        let outer = Map::ArrayOfMaps(MapData::from_fd(outer.try_clone().unwrap()).unwrap());
        let outer: ArrayOfMaps<MapData, MapData> = outer.try_into().unwrap();
        let maps = (0..outer.len()).filter_map(|key| outer.get(&key, 0).ok()).map(|map| map.info().unwrap());
        let sizes: BTreeMap<u32, u32> =
            maps.map(|map| (map.id(), map.max_entries() * map.value_size())).collect();
        sizes.into_values().collect()
    }

    /// An index of 16 MiB in one piece kept the engine from its CPU for 70 ms.
    #[test]
    fn table_grows_in_small_blocks_and_frees_its_old_indexes() {
        let kernel =
            LoadedEbpfProgram::load(Hook::Xdp, MapCapacities::default()).unwrap_or_else(|e| panic!("{e}"));
        let table = kernel.maps().flow_table();
        let flows = (0..5000u16)
            .map(|port| FlowTableRecord { client_port: port.to_be_bytes(), ..FlowTableRecord::zeroed() });
        flows.clone().for_each(|flow| table.put_flow(&flow, None).unwrap_or_else(|e| panic!("{e}")));
        while table.lock_state().capacity < 1 << 20 {
            table.grow_blocking(&mut table.lock_state()).unwrap();
        }
        grow_table_until(table, |table| {
            matches!(table.lock_state().growth_stage, FlowTableGrowthStage::Idle)
        });

        let index = inner_map_sizes(&table.bpf_maps_of_maps.flow_indexes_map_fd);
        let pool = inner_map_sizes(&table.bpf_maps_of_maps.pool_blocks);
        let largest = index.iter().chain(&pool).max().unwrap();
        assert!(*largest <= 3 << 19, "a block has {largest} bytes");
        assert_eq!(index.iter().sum::<u32>(), 32 << 20);
        assert_eq!(pool.len(), table.lock_state().flow_pool_blocks.len());
        assert_eq!(flows.filter(|flow| table.remove(Some(&flow.key()), None)).count(), 5000);
    }

    /// `grow_blocking` returns before the last growth stage has finished, so a later call must
    /// complete that stage. Otherwise the flow table would no longer grow in advance, but only when
    /// it is full.
    #[test]
    fn background_growth_resumes_after_a_blocking_growth() {
        let kernel = load_with_small_table();
        let table = kernel.maps().flow_table();
        for port in 0..=INITIAL_CAPACITY as u16 {
            let flow = FlowTableRecord { client_port: port.to_be_bytes(), ..FlowTableRecord::zeroed() };
            table.put_flow(&flow, None).unwrap_or_else(|e| panic!("{e}"));
        }
        assert_eq!(table.lock_state().capacity, GROWTH_FACTOR * INITIAL_CAPACITY);
        grow_table_until(table, |table| table.lock_state().capacity > GROWTH_FACTOR * INITIAL_CAPACITY);
    }
}
