//! The user-space side of the eBPF program's flow table (`packet/bpf/table.h`).
//!
//! BPF hash maps accounted for most of the cost of full NAT. A flow needed two allocated entries,
//! one for each tuple, and every lookup touched three cache lines and called a helper for the hash.
//! In this table a flow is one cache line in a *pool*, and its tuples are slots of an *index*,
//! seven per cache line. User space maps both arrays into its memory, so it writes and removes
//! flows without a system call. The engine keeps no copy of a flow's tuples, and uses the same index
//! (`shared_records`).
//!
//! # Concurrency
//!
//! - A *record* of the pool is either free, granted to one CPU for a new flow
//!   ([`FlowTable::reserve_flow_records_for_cpu`]), or in the index. Only user space allocates and frees
//!   records, and only user space removes flows.
//! - The record of a removed flow is reused only after an RCU grace period (`deferred_free`). A
//!   program run that has just found the flow can be delayed, for example on a preempted virtual
//!   CPU, and must not see a different flow in the record. Anything that it still writes to the record
//!   is discarded.
//! - Both user space and the eBPF program insert and remove index slots, always by
//!   compare-and-swap. After an insertion each writer searches again to detect a concurrent
//!   duplicate.
//! - Before user space changes or removes a flow that the eBPF program is still inserting, it waits
//!   for the insertion to finish.
//!
//! The module `growth` explains how the table grows.

use std::hash::{BuildHasher, RandomState};
use std::io;
use std::mem::offset_of;
use std::net::IpAddr;
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use super::blocks::insert_blocks;
use super::cache_size::FlowCacheSize;
use super::deferred_free::DeferredFreeList;
use super::growth_stage::{FlowTableGrowthStage, FlowTableReserve};
use super::index::{FlowIndex, encode_hash_and_flow_record};
use super::pool::{FlowPoolBlock, FlowTableOuterBpfMaps};
use crate::flow::{BackendKey, Publication, State};
use crate::lane::kernel::abi::{
    self, ABANDONED_RECORD, Config, FLOW_HASH_KEY_COUNT, FLOWS_PER_BLOCK, FlowKey, FlowTableRecord, NOBODY,
    Plain, Tally,
};
use crate::lane::kernel::cpu_memory::CpuMemory;
use crate::lane::kernel::program::sizes::MapCapacities;
use crate::lane::kernel::sys::MappedArray;
use crate::lock::lock;
use crate::prefetch::prefetch;
use crate::time::BootTime;

/// Must match `INDEX_HASH_MULTIPLIER` in `packet/bpf/table.h`.
pub(crate) const INDEX_HASH_MULTIPLIER: u64 = 0x9e37_79b9_7f4a_7c15;
const RECORD_STATE_WORD_INDEX: usize = 1;
const RECORD_SERVICE_WORD_INDEX: usize = offset_of!(FlowTableRecord, service) / 8;
const _: () = assert!(
    offset_of!(FlowTableRecord, backend) == 8 && offset_of!(FlowTableRecord, service).is_multiple_of(8)
);

/// The flow table. A mutex serialises the user-space writers.
#[derive(Debug)]
pub(crate) struct FlowTable {
    pub(crate) bpf_maps_of_maps: Arc<FlowTableOuterBpfMaps>,
    inner: Mutex<FlowTableState>,
    pub(crate) config: Arc<MappedArray<Config>>,
    pub(crate) cpu_counters: Arc<MappedArray<Tally>>,
    pub(crate) cpu_memory: Arc<CpuMemory>,
    /// For each CPU, how many of its reserved flow records user space has processed.
    pub(crate) cpu_reservation_accounting: Vec<PerCpuFlowReservationCounts>,
    /// The maximum capacity in flows.
    pub(crate) max_capacity: u32,
}

/// The user-space state of the flow table, protected by its mutex.
#[derive(Debug)]
pub(crate) struct FlowTableState {
    pub(crate) flow_pool_blocks: Vec<FlowPoolBlock>,
    pub(crate) index: FlowIndex,
    /// The key of the active flow hash table's first block in the BPF map `names`.
    pub(crate) active_index_map_key: u32,
    /// The current capacity in flows.
    pub(crate) capacity: u32,
    pub(crate) growth_stage: FlowTableGrowthStage,
    /// The earliest time at which growth is retried after a failure.
    pub(crate) retry_growth_at: BootTime,
    /// The memory for the first resize.
    pub(crate) reserve: FlowTableReserve,
    /// The index of the first flow record that has never been used.
    pub(crate) first_unused_flow_record: u32,
    pub(crate) free_flow_record_indexes: Vec<u32>,
    pub(crate) deferred_free_list: DeferredFreeList,
    pub(crate) flow_cache_size: FlowCacheSize,
    pub(crate) hash_secrets: [u64; FLOW_HASH_KEY_COUNT],
}

impl FlowTableState {
    pub(super) fn read_flow_record(&self, number: u32) -> Option<FlowTableRecord> {
        self.flow_pool_blocks.get((number / FLOWS_PER_BLOCK) as usize)?.records.read(number % FLOWS_PER_BLOCK)
    }

    pub(crate) fn flow_record_atomic_words(&self, number: u32) -> &[AtomicU64] {
        let block = self.flow_pool_blocks.get((number / FLOWS_PER_BLOCK) as usize);
        block.and_then(|block| block.records.entry_words(number % FLOWS_PER_BLOCK)).unwrap_or(&[])
    }

    /// Returns the word that holds the origin of a record's flow, and the position of its 32 bits in that word.
    pub(super) fn origin_word(&self, number: u32) -> Option<(&AtomicU64, u32)> {
        let block = self.flow_pool_blocks.get((number / FLOWS_PER_BLOCK) as usize)?;
        let line = block.origin_lines.entry_words(number % FLOWS_PER_BLOCK / abi::ORIGINS_PER_LINE)?;
        let word = line.get((number % abi::ORIGINS_PER_LINE / 2) as usize)?;
        Some((word, number % 2 * u32::BITS))
    }

    /// Returns the hash table into which new flows are inserted. During a resize, also returns the
    /// other hash table, which lookups must search too.
    pub(super) fn primary_and_secondary_hash_tables(&self) -> (&FlowIndex, Option<&FlowIndex>) {
        match &self.growth_stage {
            FlowTableGrowthStage::PublishingNewIndex {
                new_index: next,
                inserts_into_new_index: false,
                ..
            } => (&self.index, Some(next)),
            FlowTableGrowthStage::PublishingNewIndex { new_index: next, .. }
            | FlowTableGrowthStage::Copying { new_index: next, .. } => (next, Some(&self.index)),
            _ => (&self.index, None),
        }
    }

    #[inline]
    pub(super) fn client_tuple_hash(&self, key: &FlowKey) -> u32 {
        let [a, b, c, d] = address_to_le_words(key.client);
        multilinear_hash(
            &self.hash_secrets,
            [a, b, c, d, key.service, u16::from_le_bytes(key.client_port).into()],
        )
    }

    #[inline]
    pub(super) fn reply_tuple_hash(&self, tuple: &BackendKey) -> u32 {
        let wide = |address: IpAddr| address_to_le_words(abi::wide(address));
        let ([a, b, c, d], [e, f, g, h]) = (wide(tuple.backend_address), wide(tuple.snat_address));
        let ports =
            u32::from(tuple.snat_port.swap_bytes()) << 16 | u32::from(tuple.backend_port.swap_bytes());
        multilinear_hash(&self.hash_secrets, [a, b, c, d, e, f, g, h, ports, tuple.protocol.into()])
    }

    pub(super) fn prefetch_record(&self, number: u32) {
        prefetch(self.flow_record_atomic_words(number));
    }

    pub(super) fn prefetch_bucket(&self, hash: u32) {
        self.primary_and_secondary_hash_tables().0.prefetch_bucket(hash);
    }

    /// Returns the index of a flow record that has a tuple with this hash and that `is_wanted` accepts.
    #[inline]
    pub(super) fn find(&self, hash: u32, is_wanted: impl Fn(u32) -> bool) -> Option<u32> {
        let (index, other) = self.primary_and_secondary_hash_tables();
        index.find(hash, &is_wanted).or_else(|| other?.find(hash, &is_wanted))
    }

    pub(super) fn find_by_client_tuple(&self, key: &FlowKey, is_wanted: impl Fn(u32) -> bool) -> Option<u32> {
        self.find(self.client_tuple_hash(key), |number| {
            is_wanted(number) && self.read_flow_record(number).is_some_and(|flow| flow.key() == *key)
        })
    }

    /// Finds a flow by the tuple of its backend's replies. The backend's address is compared only
    /// through the hash, because the address in the BPF map of backends may be outdated.
    pub(super) fn find_by_reply_tuple(
        &self,
        tuple: &BackendKey,
        is_wanted: impl Fn(u32) -> bool,
    ) -> Option<u32> {
        self.find(self.reply_tuple_hash(tuple), |number| {
            is_wanted(number) && self.read_flow_record(number).is_some_and(|flow| has_snat_of(&flow, tuple))
        })
    }

    /// Finds the placeholder record that reserves a reply tuple.
    pub(super) fn find_reservation(&self, tuple: &BackendKey) -> Option<u32> {
        self.find_by_reply_tuple(tuple, |number| {
            self.read_flow_record(number).is_some_and(|flow| flow.service == NOBODY)
        })
    }

    /// Allocates a free flow record and returns its index.
    pub(crate) fn allocate_flow_record(&mut self) -> Option<u32> {
        self.deferred_free_list.reclaim(&mut self.free_flow_record_indexes);
        self.free_flow_record_indexes.pop().or_else(|| {
            let fresh = (self.first_unused_flow_record < self.record_count())
                .then_some(self.first_unused_flow_record)?;
            self.first_unused_flow_record += 1;
            Some(fresh)
        })
    }

    pub(crate) fn record_count(&self) -> u32 {
        (self.flow_pool_blocks.len() as u32).saturating_mul(FLOWS_PER_BLOCK)
    }

    /// Returns the number of flow records that are in use or reserved for a CPU.
    pub(crate) fn allocated_flow_record_count(&self) -> u32 {
        self.first_unused_flow_record
            - self.free_flow_record_indexes.len() as u32
            - self.deferred_free_list.len() as u32
    }

    /// Removes a flow from the hash table and from the flow cache, and queues its record for
    /// freeing.
    pub(super) fn remove(&mut self, number: u32) {
        let Some(flow) = self.read_flow_record(number) else { return };
        self.remove_tuples(number, &flow);
        // Only established TCP flows and UDP flows have cache entries (`is_settled` in `shortcut.h`).
        if matches!(State::from_bits(self.defer_free(number)), Some(State::Established | State::Udp)) {
            self.remove_flow_cache_entry(&flow);
        }
    }

    fn remove_tuples(&self, number: u32, flow: &FlowTableRecord) {
        let (index, other) = self.primary_and_secondary_hash_tables();
        for index in std::iter::once(index).chain(other) {
            if flow.service != NOBODY {
                index.remove_slot(encode_hash_and_flow_record(self.client_tuple_hash(&flow.key()), number));
            }
            if flow.flags & abi::FLOW_BOUND != 0 {
                index.remove_slot(encode_hash_and_flow_record(flow.reply_hash, number));
            }
        }
    }

    /// Overwrites a published flow's `last_seen` and its state with those of `state`.
    pub(super) fn write_state(&self, number: u32, state: &FlowTableRecord) {
        let words = self.flow_record_atomic_words(number).iter().zip(flow_record_to_words(state));
        words.take(RECORD_STATE_WORD_INDEX + 1).for_each(|(word, new)| word.store(new, Ordering::SeqCst));
        if let Some(flow) = self.read_flow_record(number) {
            self.remove_flow_cache_entry(&flow);
        }
    }

    /// Queues a flow record for freeing if the eBPF program took it but failed to insert the flow.
    /// Returns whether the record was queued.
    pub(crate) fn reclaim_record_of_failed_insert(&mut self, number: u32) -> bool {
        let state = self
            .flow_record_atomic_words(number)
            .get(RECORD_STATE_WORD_INDEX)
            .map(|word| word.load(Ordering::SeqCst));
        let is_abandoned = state == Some(ABANDONED_RECORD);
        if is_abandoned {
            self.defer_free(number);
        }
        is_abandoned
    }

    /// Queues a flow record for freeing, and returns its last [`FlowTableRecord::progress`].
    pub(super) fn defer_free(&mut self, number: u32) -> u8 {
        // Clear the flow's flags. A running eBPF program may have just looked up this flow. It then
        // passes the packet to user space instead of forwarding it.
        let word = self.flow_record_atomic_words(number).get(RECORD_STATE_WORD_INDEX);
        let before = word.map_or(0, |word| word.swap(u64::from(NOBODY), Ordering::SeqCst));
        self.deferred_free_list.add(number);
        before.to_le_bytes()[offset_of!(FlowTableRecord, progress) % 8]
    }

    pub(super) fn write_record(&self, number: u32, flow: &FlowTableRecord) {
        // Write the service field last, because the eBPF program may already find this record.
        // Until the service is set, the program passes the flow's packets to user space. It
        // therefore never uses a half-written record.
        let words = self.flow_record_atomic_words(number);
        let from: [u64; 8] = flow_record_to_words(flow);
        for (at, word) in words.iter().enumerate().filter(|(at, _)| *at != RECORD_SERVICE_WORD_INDEX) {
            word.store(from[at], Ordering::Release);
        }
        if let Some(word) = words.get(RECORD_SERVICE_WORD_INDEX) {
            word.store(from[RECORD_SERVICE_WORD_INDEX], Ordering::Release);
        }
    }
}

fn flow_record_to_words(flow: &FlowTableRecord) -> [u64; 8] {
    // SAFETY: both types are 64 bytes of plain data, and every bit pattern is a valid `[u64; 8]`.
    unsafe { std::mem::transmute_copy(flow) }
}

impl FlowTable {
    /// Creates the initial hash table and flow records, and inserts them into the BPF maps.
    pub(crate) fn new(
        pool: OwnedFd,
        names: OwnedFd,
        sizes: MapCapacities,
        config: Arc<MappedArray<Config>>,
        tally: Arc<MappedArray<Tally>>,
        cpu_memory: Arc<CpuMemory>,
    ) -> io::Result<FlowTable> {
        let most = sizes.max_flows.max(1);
        let capacity = sizes.initial_flows.clamp(1, most);
        let outer = FlowTableOuterBpfMaps { pool_blocks: pool, flow_indexes_map_fd: names };
        let (blocks, pool_maps) = FlowPoolBlock::allocate(0, capacity)?;
        insert_blocks(&outer.pool_blocks, (0..).zip(&pool_maps))?;
        let (index, index_maps) = FlowIndex::new(capacity)?;
        insert_blocks(&outer.flow_indexes_map_fd, FlowIndex::keys(0, capacity).zip(&index_maps))?;
        let spare = sizes.preallocated_flows.min(most);
        let reserve =
            if spare > capacity { FlowTableReserve::Planned(spare) } else { FlowTableReserve::None };
        // Each table gets its own random hash keys.
        let secrets = std::array::from_fn(|_| RandomState::new().hash_one(BootTime::now().0));
        let outer = Arc::new(outer);
        let first = pool_maps
            .first()
            .ok_or_else(|| io::Error::other("no memory was allocated for the eBPF flow table"))?;
        let deferred = DeferredFreeList::new(Arc::clone(&outer), first.try_clone()?);
        let seen = (0..tally.len()).map(|_| PerCpuFlowReservationCounts::default()).collect();
        let table = FlowTable {
            bpf_maps_of_maps: outer,
            inner: Mutex::new(FlowTableState {
                flow_pool_blocks: blocks,
                index,
                active_index_map_key: 0,
                capacity,
                growth_stage: FlowTableGrowthStage::Idle,
                retry_growth_at: BootTime(0),
                reserve,
                first_unused_flow_record: 0,
                free_flow_record_indexes: Vec::new(),
                deferred_free_list: deferred,
                flow_cache_size: FlowCacheSize::default(),
                hash_secrets: secrets,
            }),
            config,
            cpu_counters: tally,
            cpu_memory,
            cpu_reservation_accounting: seen,
            max_capacity: most,
        };
        for (at, secret) in secrets.iter().enumerate() {
            if let Some(word) = table.config.word_at(0, offset_of!(Config, secrets) + 8 * at) {
                word.store(*secret, Ordering::Relaxed);
            }
        }
        table.publish_index_and_cache_size(&table.lock_state());
        Ok(table)
    }

    pub(crate) fn lock_state(&self) -> MutexGuard<'_, FlowTableState> {
        lock(&self.inner)
    }

    /// Writes the layout of the flow hash table and the size of the flow cache to the eBPF
    /// program's configuration.
    pub(crate) fn publish_index_and_cache_size(&self, inner: &FlowTableState) {
        let next = match &inner.growth_stage {
            FlowTableGrowthStage::PublishingNewIndex { new_index: next, inserts_into_new_index, .. } => {
                Some((next.hash_shift, *inserts_into_new_index))
            }
            FlowTableGrowthStage::Copying { new_index: next, .. } => Some((next.hash_shift, true)),
            _ => None,
        };
        if let Some(word) = self.config.word_at(0, offset_of!(Config, index)) {
            word.store(
                abi::encode_flow_index_state(inner.active_index_map_key, inner.index.hash_shift, next),
                Ordering::SeqCst,
            );
        }
        if let Some(word) = self.config.word_at(0, offset_of!(Config, lines)) {
            word.store(
                abi::encode_flow_cache_size(
                    inner.flow_cache_size.cache_line_count,
                    inner.flow_cache_size.generation,
                ),
                Ordering::SeqCst,
            );
        }
    }

    /// Returns the number of flows in the table, including placeholders that only reserve a SNAT
    /// address and port.
    pub(crate) fn flow_count(&self, inner: &FlowTableState) -> u32 {
        inner.allocated_flow_record_count().saturating_sub(self.count_unused_reserved_flow_records())
    }

    /// Returns a flow record. A record that does not exist is all zeros.
    pub(super) fn read(&self, number: u32) -> FlowTableRecord {
        self.lock_state().read_flow_record(number).unwrap_or(FlowTableRecord::zeroed())
    }

    /// Returns the record that reserves `reply_tuple`, or else a free record, for a new flow. Fails
    /// with `E2BIG` if the table is full.
    pub(super) fn allocate(&self, reply_tuple: Option<&BackendKey>) -> io::Result<u32> {
        let mut inner = self.lock_state();
        match reply_tuple.and_then(|tuple| inner.find_reservation(tuple)) {
            Some(number) => Ok(number),
            None => self.allocate_record_or_grow(&mut inner),
        }
    }

    /// Writes a flow into the record `number`, and inserts its tuples into the index. Other flows with
    /// the same tuples are removed unless `is_tracked` accepts them, which happens only if two hashes
    /// collide. Fails with `E2BIG` if the index is full, and the record then has no tuples there.
    pub(super) fn publish(
        &self,
        number: u32,
        flow: &FlowTableRecord,
        reply_tuple: Option<&BackendKey>,
        is_tracked: impl Fn(u32) -> bool,
    ) -> io::Result<Publication> {
        let inner = &mut *self.lock_state();
        let reply_hash = reply_tuple.map(|tuple| inner.reply_tuple_hash(tuple));
        let flow = FlowTableRecord {
            number,
            reply_hash: reply_hash.unwrap_or(0),
            protocol: reply_tuple.map_or(0, |tuple| tuple.protocol),
            marks: abi::FLOW_MARK_INSERTED,
            ..*flow
        };
        inner.write_record(number, &flow);
        let unreserved = reply_hash.filter(|hash| inner.find(*hash, |other| other == number).is_none());
        for hash in unreserved.into_iter().chain([inner.client_tuple_hash(&flow.key())]) {
            if let Err(error) = self.insert_tuple(inner, hash, number) {
                inner.remove_tuples(number, &flow);
                inner.write_record(number, &FlowTableRecord { marks: 0, ..flow });
                return Err(error);
            }
        }
        // Remove any flow with the same tuples that the eBPF program has created and not reported yet.
        let is_duplicate = |other: u32| other != number && !is_tracked(other);
        let has_replaced: bool =
            self.remove_all(inner, |inner| inner.find_by_client_tuple(&flow.key(), is_duplicate));
        self.remove_all(inner, |inner| inner.find_by_reply_tuple(reply_tuple?, is_duplicate));
        Ok(if has_replaced { Publication::ReplacedUnreportedFlow } else { Publication::Published })
    }

    /// Removes the flows that `find` returns, until it returns none. Returns whether there were any.
    pub(super) fn remove_all(
        &self,
        inner: &mut FlowTableState,
        find: impl Fn(&FlowTableState) -> Option<u32>,
    ) -> bool {
        let mut has_removed = false;
        while let Some(number) = self.find_after_concurrent_insert(|| find(inner)) {
            inner.remove(number);
            has_removed = true;
        }
        has_removed
    }

    /// Reserves a reply tuple for a flow that is about to be inserted. Returns `false` if the tuple
    /// is in use.
    pub(crate) fn reserve_reply_tuple(&self, tuple: &BackendKey) -> io::Result<bool> {
        let mut inner = self.lock_state();
        let hash = inner.reply_tuple_hash(tuple);
        if inner.find_by_reply_tuple(tuple, |_| true).is_some() {
            return Ok(false);
        }
        let number = self.allocate_record_or_grow(&mut inner)?;
        let flow = FlowTableRecord {
            backend: NOBODY,
            flags: abi::FLOW_BOUND | abi::FLOW_OFFLOADED,
            snat_port: tuple.snat_port.to_be_bytes(),
            snat: abi::wide(tuple.snat_address),
            service: NOBODY,
            protocol: tuple.protocol,
            reply_hash: hash,
            ..FlowTableRecord::zeroed()
        };
        inner.write_record(number, &flow);
        if let Err(error) = self.insert_tuple(&mut inner, hash, number) {
            inner.defer_free(number);
            return Err(error);
        }
        // The eBPF program may have inserted the same tuple concurrently.
        if inner.find_by_reply_tuple(tuple, |other| other != number).is_some() {
            inner.remove(number);
            return Ok(false);
        }
        Ok(true)
    }

    /// Runs the lookup `find`. If the eBPF program is still inserting the matching flow, the lookup
    /// is repeated. The wait takes less than a microsecond unless the inserting CPU is preempted.
    pub(super) fn find_after_concurrent_insert(&self, find: impl Fn() -> Option<u32>) -> Option<u32> {
        loop {
            let number = find()?;
            // Repeat the lookup, because the eBPF program may have given up inserting this flow
            // since the first lookup.
            if !self.is_ebpf_insert_in_progress(number) && find() == Some(number) {
                return Some(number);
            }
            std::thread::yield_now();
        }
    }

    /// Allocates a record for a new flow, and grows the flow table if it is full. At the maximum capacity,
    /// the spare records are used too, because the engine limits the number of flows.
    fn allocate_record_or_grow(&self, inner: &mut FlowTableState) -> io::Result<u32> {
        while inner.capacity < self.max_capacity {
            if (inner.allocated_flow_record_count() < inner.capacity
                || self.flow_count(inner) < inner.capacity)
                && let Some(record) = inner.allocate_flow_record()
            {
                return Ok(record);
            }
            self.grow_blocking(inner)?;
        }
        if let Some(record) = inner.allocate_flow_record() {
            return Ok(record);
        }
        if inner.deferred_free_list.len() > 0 {
            inner.deferred_free_list.reclaim_blocking(&mut inner.free_flow_record_indexes)?;
        }
        inner.allocate_flow_record().ok_or_else(table_full_error)
    }

    /// Inserts one of a flow's tuples into the hash table, and grows the table if all candidate
    /// buckets are full.
    fn insert_tuple(&self, inner: &mut FlowTableState, hash: u32, number: u32) -> io::Result<()> {
        while !inner
            .primary_and_secondary_hash_tables()
            .0
            .insert_slot(encode_hash_and_flow_record(hash, number))
        {
            if inner.capacity >= self.max_capacity {
                return Err(table_full_error());
            }
            self.grow_blocking(inner)?;
        }
        Ok(())
    }
}

/// Returns whether a flow has the protocol and the SNAT address and port of a reply tuple.
fn has_snat_of(flow: &FlowTableRecord, tuple: &BackendKey) -> bool {
    let wanted = (abi::wide(tuple.snat_address), tuple.snat_port.to_be_bytes(), tuple.protocol);
    flow.flags & abi::FLOW_BOUND != 0 && (flow.snat, flow.snat_port, flow.protocol) == wanted
}

pub(crate) fn address_to_le_words(address: [u8; 16]) -> [u32; 4] {
    let (words, _) = address.as_chunks::<4>();
    std::array::from_fn(|i| u32::from_le_bytes(words[i]))
}

/// Hashes a tuple. Mirrors `hash_client_tuple` and `hash_reply_tuple` in the eBPF program.
fn multilinear_hash(secrets: &[u64; FLOW_HASH_KEY_COUNT], words: impl IntoIterator<Item = u32>) -> u32 {
    let [start, secrets @ ..] = secrets;
    let sum = secrets
        .iter()
        .zip(words)
        .fold(*start, |sum, (secret, word)| sum.wrapping_add(secret.wrapping_mul(u64::from(word))));
    ((sum ^ sum >> 32).wrapping_mul(INDEX_HASH_MULTIPLIER) >> 32) as u32
}

pub(crate) fn table_full_error() -> io::Error {
    io::Error::from_raw_os_error(libc::E2BIG)
}

/// Records how many of one CPU's reserved flow records user space has processed.
#[derive(Debug, Default)]
pub(crate) struct PerCpuFlowReservationCounts {
    /// The number of this CPU's flow records that user space has checked for failed insertions.
    /// `abandoned_flow_records` is the number of failed insertions that it found.
    pub(crate) flow_records_checked_for_reclaim: AtomicU64,
    pub(crate) abandoned_flow_records: AtomicU64,
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;
    use std::sync::atomic::AtomicBool;
    use std::time::{Duration, Instant};

    use super::*;
    use crate::lane::kernel::abi::MAX_FLOW_INDEX_PROBES;
    use crate::lane::kernel::program::hook::Hook;
    use crate::lane::kernel::program::loader::LoadedEbpfProgram;

    /// The hash function needs its final mixing step. Without that step, about one hash key in
    /// eighty maps all ports of an address to only a few buckets. Insertions then fail.
    #[test]
    fn tuples_that_differ_only_in_port_spread_over_all_index_buckets() {
        const INDEX_BUCKETS: usize = 1 << 14;
        // Use fixed secrets, because about one random secret in ten thousand fails by pure chance.
        // The generator is SplitMix64 (Steele, Lea and Flood, 2014).
        let mut state = 0u64;
        let mut secret = || {
            state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
            let z = (state ^ state >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
            let z = (z ^ z >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
            z ^ z >> 31
        };
        for _ in 0..400 {
            let secrets = std::array::from_fn(|_| secret());
            let mut filled = vec![0u32; INDEX_BUCKETS];
            for port in 1024u16..49152 {
                let ports = u32::from(port.swap_bytes()) << 16 | 80;
                let hash = multilinear_hash(&secrets, [0, 0, 0, 0, 0, 0, 0, 0, ports, 6]);
                filled[hash as usize >> (32 - 14)] += 1;
            }
            // A hash table bucket holds 2.9 tuples on average, and the buckets of one probe
            // sequence can hold 56.
            let fullest =
                filled.windows(MAX_FLOW_INDEX_PROBES as usize).map(|lines| lines.iter().sum::<u32>()).max();
            assert!(fullest < Some(56), "{fullest:?}, {secrets:x?}");
        }
    }

    /// Freed flow records must be reused promptly. A delay of half a second would make the table
    /// grow by 22 MiB during a flood on a fast machine.
    #[test]
    fn freed_records_are_reused_before_fresh_ones() {
        const FLOWS_PER_ROUND: u16 = 4000;
        let kernel =
            LoadedEbpfProgram::load(Hook::Xdp, MapCapacities::default()).unwrap_or_else(|e| panic!("{e}"));
        let table = kernel.maps().flow_table();
        let end = Instant::now() + Duration::from_secs(60);
        for _ in 0..50 {
            for port in 0..FLOWS_PER_ROUND {
                let flow = FlowTableRecord { client_port: port.to_be_bytes(), ..FlowTableRecord::zeroed() };
                table.put_flow(&flow, None).unwrap_or_else(|e| panic!("{e}"));
                assert!(table.remove(Some(&flow.key()), None));
            }
            while table.lock_state().deferred_free_list.len() > usize::from(FLOWS_PER_ROUND) {
                assert!(Instant::now() < end, "removed records were not freed in time");
                let FlowTableState { free_flow_record_indexes: free, deferred_free_list: deferred, .. } =
                    &mut *table.lock_state();
                deferred.reclaim(free);
                std::thread::yield_now();
            }
        }
        let fresh = table.lock_state().first_unused_flow_record;
        assert!(fresh <= 4 * u32::from(FLOWS_PER_ROUND), "{fresh} records for one flow at a time");
    }

    /// The eBPF program can give up inserting a flow right after the engine has found its record.
    /// The engine must not use that stale record.
    #[test]
    fn record_abandoned_during_a_lookup_is_not_returned() {
        let kernel =
            LoadedEbpfProgram::load(Hook::Xdp, MapCapacities::default()).unwrap_or_else(|e| panic!("{e}"));
        let table = kernel.maps().flow_table();
        let lookups = std::cell::Cell::new(0);
        let find = || (lookups.replace(lookups.get() + 1) == 0).then_some(7);
        assert_eq!(table.find_after_concurrent_insert(find), None);
    }

    /// The engine must not remove a flow record while the eBPF program is still inserting it.
    #[test]
    fn removal_waits_for_a_concurrent_insertion() {
        let kernel =
            LoadedEbpfProgram::load(Hook::Xdp, MapCapacities::default()).unwrap_or_else(|e| panic!("{e}"));
        let table = kernel.maps().flow_table();
        let tuple = BackendKey {
            protocol: 6,
            backend_address: Ipv4Addr::new(10, 0, 0, 1).into(),
            backend_port: 80,
            snat_address: Ipv4Addr::new(10, 0, 0, 2).into(),
            snat_port: 1024,
        };
        let hash = table.lock_state().reply_tuple_hash(&tuple);
        table.reserve_flow_records_for_cpu(0, 0, 1);
        // Simulate a half-finished insertion. The eBPF program has inserted the reply tuple but has
        // not reported the flow yet.
        let number = table.locate_flow_reservation_in_ring(0, 0).0.unwrap().load(Ordering::SeqCst) as u32;
        let half = || {
            let inner = table.lock_state();
            inner.write_record(
                number,
                &FlowTableRecord {
                    flags: abi::FLOW_BOUND | abi::FLOW_OFFLOADED,
                    snat: abi::wide(tuple.snat_address),
                    snat_port: tuple.snat_port.to_be_bytes(),
                    protocol: tuple.protocol,
                    reply_hash: hash,
                    ..FlowTableRecord::zeroed()
                },
            );
            assert!(inner.index.insert_slot(encode_hash_and_flow_record(hash, number)));
        };
        // The eBPF program then either removes the reply tuple again or completes the flow.
        let withdraw =
            |index: &FlowIndex| assert!(index.remove_slot(encode_hash_and_flow_record(hash, number)));
        let taken = table.cpu_counters.word_at(0, offset_of!(Tally, taken)).unwrap();
        let commit = || taken.store(1, Ordering::SeqCst);
        for removed in [false, true] {
            half();
            // Access the hash table through a second handle, because the waiting thread holds the
            // flow table's mutex.
            let (index, done) =
                (FlowIndex::clone_hash_table_handle(&table.lock_state().index), AtomicBool::new(false));
            std::thread::scope(|scope| {
                let remover = scope.spawn(|| {
                    let removed = table.remove(None, Some(&tuple));
                    done.store(true, Ordering::SeqCst);
                    removed
                });
                // Detect that the other thread has started to wait. It holds the flow table's mutex
                // while it waits, so many consecutive `try_lock` calls fail.
                let mut locked = 0;
                while locked < 1000 {
                    assert!(
                        !done.load(Ordering::SeqCst),
                        "the removal did not wait for the insertion to finish"
                    );
                    locked = if table.inner.try_lock().is_err() { locked + 1 } else { 0 };
                    std::thread::yield_now();
                }
                if removed {
                    commit()
                } else {
                    withdraw(&index)
                }
                assert_eq!(remover.join().unwrap(), removed);
            });
            let deferred = table.lock_state().deferred_free_list.contains(number);
            assert_eq!(
                deferred, removed,
                "the record must be queued for freeing exactly if its flow was removed"
            );
        }
    }
}
