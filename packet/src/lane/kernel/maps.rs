//! Typed access to the maps of a loaded eBPF program.

use std::hash::{BuildHasher, RandomState};
use std::io;
use std::net::IpAddr;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use aya::Ebpf;
use aya::maps::Map;

use super::abi::{
    self, BackendCell, Clock, Config, FilterLine, FlowKey, FlowTableRecord, Hop, LeaseCell, Load,
    NeighbourKey, Plain, PortCell, RouteKey, RouteSummary, Seen, ServiceCell, SlotLine, Tally, Traffic,
    VipCell,
};
use super::cpu_memory::CpuMemory;
use super::error::EbpfError;
use super::fib::summary;
use super::flow_table::growth_stage::FlowTableGrowthStatus;
use super::flow_table::returning_clients::ReturningClientMap;
use super::flow_table::table::FlowTable;
use super::plan::arena::Arena;
use super::program::clock;
use super::program::sizes::{
    MAX_MAGLEV_TABLE_MEMORY_BLOCKS, MAX_NETWORK_TREE_MEMORY_BLOCKS, MAX_VIP_TABLE_MEMORY_BLOCKS,
    MapCapacities,
};
use super::service_counters::ServiceCounterMap;
use super::sys::{self, MappedArray};
use crate::drops::Reason;
use crate::engine::{Event, FlowCountHyperLogLog, LoadMemory, OffloadedTraffic, SharedLoad, SynTableMemory};
use crate::flow::BackendKey;
use crate::neighbour::NextHop;
use crate::port::Port;
use crate::wire::ethernet::Mac;

/// How the eBPF program looks up the tracked flows of a service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FlowLookupMode {
    /// The service has no tracked flows, so no lookup is needed.
    Disabled,
    /// The eBPF program looks up the service's packets in the flow table.
    Enabled {
        /// Whether the eBPF flow table contains all of the service's tracked flows. If so, a packet
        /// that matches no flow is forwarded by its hash. Otherwise it is passed to user space.
        all_flows_in_ebpf_table: bool,
        /// The index of the service's flow filter, if it has one. The filter is a bitmap of flow
        /// hashes that lets the eBPF program skip the lookup for untracked flows.
        filter_id: Option<u32>,
    },
}

const PORTS_OFFSET: usize = std::mem::offset_of!(Config, ports);
const PORT_HINTS_OFFSET: usize = std::mem::offset_of!(Config, port_hints);
const HOST_BLOOM_FILTER_OFFSET: usize = std::mem::offset_of!(Config, host);

/// The description of the failed operation in error messages from mmap(2).
const MMAP_ERROR_CONTEXT: &str = "map a BPF array into memory";

/// The default minimum age of a flow before it enters the flow cache ([`Config::shortcut_delay`]).
/// It equals the interval at which a flow's `last_seen` is updated. Most connections end sooner,
/// and are never cached.
const FLOW_CACHE_INSERT_DELAY: Duration = Duration::from_millis(134);

/// The default for [`Config::refusals`]: each CPU passes at most this many closed-port packets to
/// user space per timer tick. The value is above the engine's own rate limit on rejections, but
/// adds little load in user space.
const CLOSED_PORT_PACKETS_PER_TICK: u64 = 4;

/// The longest wait for CPUs that are creating a flow. Only a preempted CPU needs more than microseconds.
const FLOW_CREATION_TIMEOUT: Duration = Duration::from_millis(5);

/// The maps of a loaded eBPF program. All methods are thread-safe, but each piece of data must have
/// only one writer.
#[derive(Debug)]
pub struct BpfMaps {
    capacities: MapCapacities,
    cpu_count: u32,
    vip_tables: Arc<OwnedFd>,
    maglev_slots: Arc<OwnedFd>,
    network_trees: Arc<OwnedFd>,
    flows: FlowTable,
    returning_clients: ReturningClientMap,
    closed_ports: OwnedFd,
    routes: OwnedFd,
    neighbours: OwnedFd,
    host_addresses: OwnedFd,
    local_addresses: OwnedFd,
    config: Arc<MappedArray<Config>>,
    ports: MappedArray<PortCell>,
    /// The route summaries of each routing table, for IPv4 and IPv6.
    route_summaries: MappedArray<RouteSummary>,
    backends: MappedArray<BackendCell>,
    loads: MappedArray<Load>,
    services: MappedArray<ServiceCell>,
    flow_filters: MappedArray<FilterLine>,
    leases: MappedArray<LeaseCell>,
    untracked_syns: MappedArray<u64>,
    accepted_connections: MappedArray<u64>,
    service_counters: ServiceCounterMap,
    shared_map_fd: OwnedFd,
    /// The traffic counters of the first backends, indexed by CPU.
    backend_traffic: Vec<MappedArray<Traffic>>,
    cpu_memory: Arc<CpuMemory>,
    untracked_flow_estimates: MappedArray<Seen>,
    /// The estimated flow counts for backend indexes from [`abi::INITIAL_FLOW_ESTIMATES`] upwards.
    /// The array is allocated on demand. It is stored in the map of maps
    /// `extra_flow_estimators_map_fd`.
    extra_flow_count_estimators: OnceLock<MappedArray<Seen>>,
    extra_flow_estimators_map_fd: OwnedFd,
    cpu_counters: Arc<MappedArray<Tally>>,
}

impl crate::lease::EbpfSharedLeaseMemory for BpfMaps {
    fn cell(&self, index: usize) -> &crate::lease::AtomicLeaseWords {
        let words = self.leases.entry_words(index as u32).and_then(|words| words.as_array());
        words.expect("the lease map must have one `LeaseCell` of the right size for each group")
    }
}

impl SynTableMemory for Arc<BpfMaps> {
    fn syn_entry(&self, index: u32) -> &AtomicU64 {
        self.untracked_syns.word_at(index, 0).expect("the SYN table must have SYN_TABLE_LEN entries")
    }

    fn accepted_entry(&self, index: u32) -> &AtomicU64 {
        self.accepted_connections.word_at(index, 0).expect("the table must have ACCEPTED_TABLE_LEN entries")
    }
}

impl LoadMemory for Arc<BpfMaps> {
    fn load_of(&self, number: u32) -> Option<SharedLoad<'_>> {
        Some(SharedLoad {
            offset: self.loads.word_at(number, std::mem::offset_of!(Load, offset))?,
            changes: self.loads.word_at(number, std::mem::offset_of!(Load, changes))?,
            credit: self.loads.word_at(number, std::mem::offset_of!(Load, credit))?,
        })
    }
}

impl BpfMaps {
    /// Opens the BPF maps that the loader has created, and initialises them.
    pub(super) fn new(ebpf: &Ebpf, sizes: MapCapacities, cpus: u32) -> Result<BpfMaps, EbpfError> {
        let take = |name: &str| open_map(ebpf, name);
        let shared = take("shared")?;
        let config: Arc<MappedArray<Config>> = Arc::new(mmap_array(&shared, 1)?);
        let shortcut_delay = FLOW_CACHE_INSERT_DELAY.as_nanos() as u64;
        let initial_config = Config {
            slack: clock::max_clock_age_ns(),
            plan: abi::NO_PLAN,
            shortcut_delay,
            refusals: CLOSED_PORT_PACKETS_PER_TICK,
            ..Config::zeroed()
        };
        config.write(0, &initial_config);
        let own = take("cpus")?;
        let tally = MappedArray::with_stride(own.as_fd(), 0, abi::PER_CPU_DATA_SIZE, cpus);
        let tally = Arc::new(tally.map_err(EbpfError::map_access(MMAP_ERROR_CONTEXT))?);
        let traffic = (0..cpus as usize).map(|cpu| {
            tally.view(
                cpu * abi::PER_CPU_DATA_SIZE + abi::BACKEND_COUNTERS_OFFSET,
                abi::INITIAL_BACKEND_COUNTERS,
            )
        });
        let cpu_memory = Arc::new(CpuMemory::new(take("cpu_flows")?, take("more_traffic")?, cpus));
        let flows = FlowTable::new(
            take("pool")?,
            take("names")?,
            sizes,
            Arc::clone(&config),
            Arc::clone(&tally),
            Arc::clone(&cpu_memory),
        );
        Ok(BpfMaps {
            capacities: sizes,
            cpu_count: cpus,
            vip_tables: Arc::new(take("places")?),
            maglev_slots: Arc::new(take("slots")?),
            network_trees: Arc::new(take("trees")?),
            flows: flows.map_err(EbpfError::map_access("create the flow table"))?,
            returning_clients: ReturningClientMap::new(take("returning")?, sizes.max_flows),
            closed_ports: take("closed_ports")?,
            routes: take("routes")?,
            neighbours: take("neighbours")?,
            host_addresses: take("host")?,
            local_addresses: take("local")?,
            config,
            ports: mmap_array_at_offset(&shared, PORTS_OFFSET, abi::MAX_INTERFACES as u32)?,
            route_summaries: mmap_array_at_offset(
                &shared,
                abi::ROUTE_SUMMARIES_OFFSET,
                2 * abi::ROUTE_TABLES,
            )?,
            backends: mmap_array_at_offset(&shared, abi::BACKENDS_OFFSET, abi::BACKENDS)?,
            loads: mmap_array(&take("loads")?, abi::BACKENDS)?,
            services: mmap_array_at_offset(&shared, abi::SERVICES_OFFSET, abi::SERVICE_ARRAY_LEN)?,
            flow_filters: mmap_array(&take("filters")?, abi::MAX_FLOW_FILTERS * abi::LINES_PER_FLOW_FILTER)?,
            leases: mmap_array_at_offset(&shared, abi::LEASES_OFFSET, abi::LEASE_ARRAY_LEN)?,
            untracked_syns: mmap_array_at_offset(&shared, abi::SYN_TABLE_OFFSET, abi::SYN_TABLE_LEN)?,
            accepted_connections: mmap_array_at_offset(
                &shared,
                abi::ACCEPTED_TABLE_OFFSET,
                abi::ACCEPTED_TABLE_LEN,
            )?,
            service_counters: ServiceCounterMap {
                services: mmap_array_at_offset(
                    &shared,
                    abi::SERVICE_COUNTERS_OFFSET,
                    abi::SERVICE_ARRAY_LEN,
                )?,
                queue: mmap_array_at_offset(&shared, abi::PUNT_QUEUE_OFFSET, 1)?,
            },
            shared_map_fd: shared,
            backend_traffic: traffic.collect(),
            cpu_memory,
            untracked_flow_estimates: mmap_array(&take("seen")?, abi::INITIAL_FLOW_ESTIMATES)?,
            extra_flow_count_estimators: OnceLock::new(),
            extra_flow_estimators_map_fd: take("more_seen")?,
            cpu_counters: tally,
        })
    }

    pub fn capacities(&self) -> MapCapacities {
        self.capacities
    }

    pub fn service_counters(&self) -> &ServiceCounterMap {
        &self.service_counters
    }

    // Configuration.

    /// Configures an interface. For `tc`, `punt_device` is the index of the device that delivers
    /// slow-path frames to user space.
    pub fn set_port(&self, port: Port, mac: Mac, ifindex: u32, mtu: u32, punt_device: u32) {
        let cell = PortCell { mac: abi::mac_word(mac), ifindex, punt_device, mtu, ..self.port(port) };
        self.ports.write(port.number().into(), &cell);
        let hint = PORT_HINTS_OFFSET + ifindex as usize % abi::PORT_HINTS * size_of::<u64>();
        self.write_config_word(hint, port.number().into());
    }

    /// Records whether the XDP program runs in generic mode on an interface.
    pub fn set_xdp_generic(&self, port: Port, is_generic: bool) {
        let cell = PortCell { is_xdp_generic: is_generic.into(), ..self.port(port) };
        self.ports.write(port.number().into(), &cell);
    }

    /// Records whether a tc program takes the proxy's frames over from XDP on an interface.
    pub fn set_proxy_redirect(&self, port: Port, is_usable: bool) {
        let cell = self.port(port);
        if cell.has_proxy_redirect != u32::from(is_usable) {
            self.ports
                .write(port.number().into(), &PortCell { has_proxy_redirect: is_usable.into(), ..cell });
        }
    }

    /// Returns whether XDP passes the proxy's frames to user space on any interface.
    pub fn lacks_proxy_redirect(&self) -> bool {
        Port::ALL
            .into_iter()
            .map(|port| self.port(port))
            .any(|cell| cell.mac != 0 && cell.has_proxy_redirect == 0)
    }

    fn port(&self, port: Port) -> PortCell {
        self.ports.read(port.number().into()).unwrap_or_else(PortCell::zeroed)
    }

    /// Removes an interface. The eBPF program then passes all of its frames to the host.
    pub fn clear_port(&self, port: Port) {
        self.ports.write(port.number().into(), &PortCell::zeroed());
    }

    /// Sets the device that leads to the local HTTP proxy. Must be called before the eBPF program
    /// runs.
    pub fn set_host_device(&self, device: u32) {
        let config = self.config.read(0).unwrap_or(Config::zeroed());
        // As the start of a MAC address, the key has the bits of a local group address, which no sender has.
        let proxy_note_key = RandomState::new().hash_one(device) as u32 | 3;
        self.config.write(0, &Config { host_device: device, proxy_note_key, ..config });
    }

    /// Converts the kernel's `next_hop` for `address` to the form that the eBPF program uses.
    pub fn to_bpf_hop(&self, address: IpAddr, next_hop: NextHop) -> Hop {
        const AT: usize = std::mem::offset_of!(Config, flags);
        const { assert!(std::mem::offset_of!(Config, host_device) == AT + 4, "host_device must follow flags") };
        let to_host = self.config.word_at(0, AT).is_some_and(|word| word.load(Ordering::Relaxed) >> 32 != 0);
        Hop::from_next_hop(address, next_hop, to_host)
    }

    /// Sets whether the flow table contains all full-NAT flows. If so, the eBPF program drops
    /// replies that match no flow, with the reason `no_binding`.
    pub fn set_nat_flow_table_complete(&self, complete: bool) {
        self.set_config_flags(
            abi::CONFIG_BOUND_COMPLETE,
            if complete { abi::CONFIG_BOUND_COMPLETE } else { 0 },
        );
    }

    /// Sets whether the forwarding plan has `nat-transparent` services for IPv4 and for IPv6, and
    /// whether any of them has a port range. With such services, ICMP errors addressed to clients
    /// are passed to user space.
    pub(super) fn set_transparent_services(&self, v4: bool, v6: bool, ranges: bool) {
        let flags = [
            (v4, abi::CONFIG_TRANSPARENT_V4),
            (v6, abi::CONFIG_TRANSPARENT_V6),
            (ranges, abi::CONFIG_HAS_TRANSPARENT_RANGES),
        ];
        let mask = flags.iter().fold(0, |all, (_, flag)| all | flag);
        self.set_config_flags(mask, flags.iter().filter(|(on, _)| *on).fold(0, |all, (_, flag)| all | flag));
    }

    pub(super) fn set_config_flags(&self, mask: u32, flags: u32) {
        const AT: usize = std::mem::offset_of!(Config, flags);
        const { assert!(AT.is_multiple_of(8), "Config::flags must be aligned to 8 bytes") };
        if let Some(word) = self.config.word_at(0, AT) {
            let change = |word: u64| Some(word & !u64::from(mask) | u64::from(flags));
            // The update cannot fail, because the closure always returns `Some`.
            let _ = word.try_update(Ordering::SeqCst, Ordering::SeqCst, change);
        }
    }

    /// Sets [`abi::CONFIG_INSTALLS_PLAN`], and waits until the CPUs that have missed it have reported their flows.
    pub(super) fn pause_flow_creation(&self) {
        self.set_config_flags(abi::CONFIG_INSTALLS_PLAN, abi::CONFIG_INSTALLS_PLAN);
        let at = std::mem::offset_of!(Tally, clock.is_changing_flow);
        let started_at = Instant::now();
        for word in (0..self.cpu_count).filter_map(|cpu| self.cpu_counters.word_at(cpu, at)) {
            while word.load(Ordering::SeqCst) as u32 != 0 && started_at.elapsed() < FLOW_CREATION_TIMEOUT {
                std::hint::spin_loop();
            }
        }
    }

    /// Sets whether the next flow event wakes the engine thread.
    pub(super) fn set_wake_on_flow_event(&self, wake: bool) {
        self.set_config_flags(
            abi::CONFIG_WAKE_ON_FLOW_EVENT,
            if wake { abi::CONFIG_WAKE_ON_FLOW_EVENT } else { 0 },
        );
    }

    /// Allows a CPU to create `more` additional flows, provided that enough flow records are free.
    /// `acknowledged` is the number of flows that the CPU has already reported to the engine.
    pub(super) fn reserve_flow_records_for_cpu(&self, cpu: u32, acknowledged: u64, more: u64) {
        self.flows.reserve_flow_records_for_cpu(cpu, acknowledged, more);
    }

    /// Returns the number of possible CPUs.
    pub fn cpu_count(&self) -> u32 {
        self.cpu_count
    }

    pub(crate) fn cpu_memory(&self) -> &Arc<CpuMemory> {
        &self.cpu_memory
    }

    /// Returns the CPUs that have seen traffic but have no memory for flows, because they came online
    /// after the eBPF program was loaded.
    pub fn new_cpus(&self) -> Vec<u32> {
        let has_seen_traffic = |cpu: &u32| {
            let events = std::mem::offset_of!(Tally, events);
            let punts = std::mem::offset_of!(Tally, punts) + 8 * abi::Punt::Note as usize;
            [events + 8 * Event::Forwarded as usize, events + 8 * Event::Returned as usize, punts]
                .into_iter()
                .filter_map(|at| self.cpu_counters.word_at(*cpu, at))
                .any(|count| count.load(Ordering::Relaxed) != 0)
        };
        (0..self.cpu_count)
            .filter(|cpu| self.cpu_memory.flows.get(*cpu).is_none())
            .filter(has_seen_traffic)
            .collect()
    }

    /// Allocates the memory of these CPUs, which takes an RCU grace period.
    ///
    /// # Errors
    /// A bpf(2) call failed.
    pub fn add_cpus(&self, cpus: &[u32]) -> io::Result<()> {
        self.cpu_memory.add_cpus(cpus)
    }

    /// Returns the two allocators of BPF map memory: one for VIP tables and one for Maglev tables.
    /// Only one allocator of each kind may be in use at a time.
    pub(super) fn vip_and_maglev_allocators(&self) -> (Arena<VipCell>, Arena<SlotLine>) {
        let places = Arena::new(
            Arc::clone(&self.vip_tables),
            "places",
            MAX_VIP_TABLE_MEMORY_BLOCKS,
            abi::VIP_CELLS_PER_BLOCK,
        );
        let slots = Arena::new(
            Arc::clone(&self.maglev_slots),
            "slots",
            MAX_MAGLEV_TABLE_MEMORY_BLOCKS,
            abi::MAGLEV_LINES_PER_BLOCK,
        );
        (places, slots)
    }

    /// Returns the allocator of BPF map memory for address lists. Only one may be in use at a time.
    pub(super) fn network_tree_allocator(&self) -> Arena<abi::NetworkTreeNode> {
        let trees = Arc::clone(&self.network_trees);
        Arena::new(trees, "trees", MAX_NETWORK_TREE_MEMORY_BLOCKS, abi::TREE_NODES_PER_BLOCK)
    }

    /// Switches the eBPF program to a new forwarding configuration. The switch writes a single
    /// word, so no packet sees a mixture of the old and the new configuration.
    pub(super) fn switch_forwarding_plan(&self, word: u64) {
        if let Some(at) = self.config.word_at(0, std::mem::offset_of!(Config, plan)) {
            at.store(word, Ordering::Release);
        }
    }

    /// Writes [`Config::plain_service_hints`]. A wrong hint only costs time.
    pub(super) fn set_plain_service_hints(&self, hints: &[u16; abi::PLAIN_HINTS]) {
        let offsets = (std::mem::offset_of!(Config, plain_service_hints)..).step_by(size_of::<u64>());
        for (at, four) in offsets.zip(hints.chunks(4)) {
            self.write_config_word(at, four.iter().rev().fold(0, |word, hint| word << 16 | u64::from(*hint)));
        }
    }

    /// Sets the maximum age of a cached clock reading in nanoseconds. With 0 the eBPF program reads
    /// the clock for every packet. The loader has already set a value that is safe for this
    /// machine.
    pub fn set_max_cached_clock_age(&self, slack: u64) {
        if let Some(word) = self.config.word_at(0, std::mem::offset_of!(Config, slack)) {
            word.store(slack, Ordering::Release);
        }
    }

    /// Sets [`Config::refusals`], for tests.
    pub fn set_closed_port_packet_limit(&self, refusals: u64) {
        if let Some(word) = self.config.word_at(0, std::mem::offset_of!(Config, refusals)) {
            word.store(refusals, Ordering::Release);
        }
    }

    /// Sets [`Config::shortcut_delay`], for tests. With 0, a flow's second packet adds a flow cache
    /// entry.
    pub fn set_flow_cache_insert_delay(&self, shortcut_delay: Duration) {
        if let Some(word) = self.config.word_at(0, std::mem::offset_of!(Config, shortcut_delay)) {
            word.store(shortcut_delay.as_nanos() as u64, Ordering::Release);
        }
    }

    /// Returns the number of valid flow cache entries.
    pub fn count_flow_cache_entries(&self) -> usize {
        self.flows.count_flow_cache_entries()
    }

    /// Overwrites every CPU's cached clock reading, for tests.
    pub fn overwrite_per_cpu_clock_caches(&self, clock: &Clock) {
        for cpu in 0..self.cpu_count {
            if let Some(tally) = self.cpu_counters.read(cpu) {
                self.cpu_counters.write(cpu, &Tally { clock: *clock, ..tally });
            }
        }
    }

    pub fn config(&self) -> Config {
        self.config.read(0).unwrap_or(Config::zeroed())
    }

    /// Returns the descriptor of the map that contains the leases.
    pub fn leases_fd(&self) -> &OwnedFd {
        &self.shared_map_fd
    }

    /// Returns the array of leases, for [`crate::lease::LeaseTable::with_ebpf_shared_memory`].
    pub fn leases(&self) -> &MappedArray<LeaseCell> {
        &self.leases
    }

    // Backends and services, indexed by their numbers in the engine.

    /// Writes a backend's entry in the BPF map. Returns `false` if its number is out of range.
    pub fn set_backend(&self, number: u32, cell: &BackendCell) -> bool {
        self.backends.write(number, cell)
    }

    pub fn backend(&self, number: u32) -> Option<BackendCell> {
        self.backends.read(number)
    }

    /// Writes the next hop of a backend. It is a single word, so the update is atomic.
    pub fn set_backend_hop(&self, number: u32, hop: Hop) {
        if let Some(word) = self.backends.word_at(number, std::mem::offset_of!(BackendCell, hop)) {
            word.store(hop.word(), Ordering::Release);
        }
    }

    /// Writes [`BackendCell::mtu_reduction`] of a backend.
    pub fn set_backend_mtu_reduction(&self, number: u32, mtu_reduction: u32) {
        if let Some(cell) = self.backends.read(number).filter(|cell| cell.mtu_reduction != mtu_reduction) {
            self.backends.write(number, &BackendCell { mtu_reduction, ..cell });
        }
    }

    /// Sets or clears [`abi::BACKEND_EXCLUDED`] of a backend.
    pub fn set_backend_excluded(&self, number: u32, is_excluded: bool) {
        let is_outdated = |cell: &BackendCell| (cell.flags & abi::BACKEND_EXCLUDED != 0) != is_excluded;
        if let Some(cell) = self.backends.read(number).filter(is_outdated) {
            self.backends.write(number, &BackendCell { flags: cell.flags ^ abi::BACKEND_EXCLUDED, ..cell });
        }
    }

    /// Writes a service's entry in the BPF map, but keeps its flow lookup settings. Returns `false`
    /// if its number is out of range.
    pub fn set_service(&self, number: u32, cell: &ServiceCell) -> bool {
        let Some(before) = self.services.read(number) else { return false };
        let memory = before.flags & (abi::SERVICE_HAS_TRACKED_FLOWS | abi::SERVICE_ALL_FLOWS_MIRRORED);
        let cell = ServiceCell {
            flags: cell.flags | memory,
            filter: before.filter,
            route_table: before.route_table,
            ..*cell
        };
        self.services.write(number, &cell)
    }

    pub fn service(&self, number: u32) -> Option<ServiceCell> {
        self.services.read(number)
    }

    /// Sets how the eBPF program looks up a service's flows.
    pub fn set_service_flow_lookup_mode(&self, service: u32, memory: FlowLookupMode) {
        let Some(mut cell) = self.services.read(service) else { return };
        cell.flags &= !(abi::SERVICE_HAS_TRACKED_FLOWS | abi::SERVICE_ALL_FLOWS_MIRRORED);
        let (consult, conclusive, filter) = match memory {
            FlowLookupMode::Disabled => (0, 0, None),
            FlowLookupMode::Enabled { all_flows_in_ebpf_table: conclusive, filter_id: filter } => (
                abi::SERVICE_HAS_TRACKED_FLOWS,
                if conclusive { abi::SERVICE_ALL_FLOWS_MIRRORED } else { 0 },
                filter,
            ),
        };
        cell.flags |= consult | conclusive;
        cell.filter = filter.map_or(0, |number| number + 1);
        self.services.write(service, &cell);
    }

    /// Sets or clears the bit for `hash` in a flow filter. Packets whose bit is clear need no flow
    /// lookup.
    pub fn set_flow_filter_bit(&self, filter: u32, hash: u32, is_tracked: bool) {
        let line = filter * abi::LINES_PER_FLOW_FILTER + (hash >> 25);
        let word = self.flow_filters.word_at(line, (hash >> 22 & 7) as usize * 8);
        let Some(word) = word.filter(|_| filter < abi::MAX_FLOW_FILTERS) else { return };
        let bit = 1 << (hash >> 16 & 63);
        if is_tracked {
            word.fetch_or(bit, Ordering::SeqCst);
        } else {
            word.fetch_and(!bit, Ordering::SeqCst);
        }
    }

    /// Returns the upper 16 bits of all hashes that are set in a flow filter.
    pub fn flow_filter_hashes(&self, filter: u32) -> Vec<u16> {
        let lines = (0..abi::LINES_PER_FLOW_FILTER)
            .filter_map(|line| self.flow_filters.read(filter * abi::LINES_PER_FLOW_FILTER + line));
        let words = lines.flat_map(|line| line.bits);
        let bits = words.flat_map(|word| (0..64).map(move |bit| word >> bit & 1 == 1));
        (0..=u16::MAX).zip(bits).filter(|(_, set)| *set).map(|(hash, _)| hash).collect()
    }

    /// Clears all bits of a flow filter.
    pub fn clear_flow_filter(&self, filter: u32) {
        for line in 0..abi::LINES_PER_FLOW_FILTER {
            self.flow_filters.write(filter * abi::LINES_PER_FLOW_FILTER + line, &FilterLine::zeroed());
        }
    }

    // Flows.

    /// Inserts a flow without an engine, together with its reply tuple if it has one. Other flows with the
    /// same tuples are replaced.
    ///
    /// # Errors
    /// `E2BIG` or `ENOMEM` if the table is full.
    pub fn put_flow(&self, flow: &FlowTableRecord, reply_tuple: Option<&BackendKey>) -> io::Result<()> {
        self.flows.put_flow(flow, reply_tuple)
    }

    /// Returns the flow with this client tuple, including the `last_seen` that the eBPF program has
    /// written.
    pub fn flow(&self, key: &FlowKey) -> Option<FlowTableRecord> {
        self.flows.get(key)
    }

    /// Returns the flow that has this reply tuple, or the placeholder record that reserves the
    /// tuple.
    pub fn flow_by_reply_tuple(&self, name: &BackendKey) -> Option<FlowTableRecord> {
        self.flows.get_by_reply_tuple(name)
    }

    /// Removes the flows with these tuples. Returns `false` if there were none.
    pub fn remove_flow(&self, key: &FlowKey, reply_tuple: Option<&BackendKey>) -> bool {
        self.flows.remove(Some(key), reply_tuple)
    }

    /// Reserves a reply tuple for a flow that is about to be written. Returns `false` if the tuple
    /// is in use.
    ///
    /// # Errors
    /// The same as for [`BpfMaps::put_flow`].
    pub fn reserve_reply_tuple(&self, name: &BackendKey) -> io::Result<bool> {
        self.flows.reserve_reply_tuple(name)
    }

    /// Releases a reply tuple. Returns `false` if it was not in use.
    pub fn remove_flow_by_reply_tuple(&self, name: &BackendKey) -> bool {
        self.flows.remove(None, Some(name))
    }

    /// Counts client tuples and reply tuples.
    pub fn count_flows(&self) -> (usize, usize) {
        self.flows.count_client_and_reply_tuples()
    }

    /// Removes all flows and returning clients, and disables every service's flow lookup. The eBPF
    /// program must not be running.
    ///
    /// # Errors
    /// A bpf(2) call failed.
    pub fn clear_flows(&self) -> io::Result<()> {
        self.flows.clear()?;
        self.returning_clients.clear()?;
        for index in 0..abi::SYN_TABLE_LEN {
            self.untracked_syns.write(index, &0);
        }
        for index in 0..abi::ACCEPTED_TABLE_LEN {
            self.accepted_connections.write(index, &0);
        }
        for number in 0..self.services.len() {
            self.set_service_flow_lookup_mode(number, FlowLookupMode::Disabled);
        }
        Ok(())
    }

    pub(super) fn flow_table(&self) -> &FlowTable {
        &self.flows
    }

    pub(super) fn closed_port_outer_map(&self) -> &OwnedFd {
        &self.closed_ports
    }

    pub(super) fn returning_clients(&self) -> &ReturningClientMap {
        &self.returning_clients
    }

    // Growth of the flow table.

    /// Performs the next growth step, which takes tens of microseconds, or starts growing if the
    /// flow table is nearly full.
    pub fn grow_flow_table(&self) -> FlowTableGrowthStatus {
        self.flows.grow()
    }

    /// Starts growing the flow table regardless of how full it is.
    ///
    /// # Errors
    /// A system call failed. The table is unchanged.
    pub fn begin_flow_table_growth(&self) -> io::Result<()> {
        self.flows.begin_growth(&mut self.flows.lock_state())
    }

    /// Resizes the flow cache to suit its occupancy, and should be called regularly. Returns
    /// whether the size changed, which empties the cache.
    pub fn resize_flow_cache(&self) -> bool {
        self.flows.resize_flow_cache()
    }

    // Routes to clients.

    /// Writes a route. `prefix_len` is relative to the network's own address family. `hop` is one
    /// of:
    ///
    /// - [`Hop::OnLink`] for a directly connected network,
    /// - [`Hop::Known`] for a gateway whose MAC address is known,
    /// - [`Hop::Unknown`] for an unresolved gateway,
    /// - [`Hop::None`] for a route that uses none of the data path's interfaces.
    ///
    /// # Errors
    /// The bpf(2) call failed, with `ENOSPC` if the map is full.
    pub fn put_route(&self, table: u32, network: IpAddr, prefix_len: u8, hop: Hop) -> io::Result<()> {
        self.clear_route_summary(table);
        sys::update_map_entry(self.routes.as_fd(), &route_key(table, network, prefix_len), &hop.word(), 0)
    }

    /// Removes a route. Returns `false` if it did not exist.
    ///
    /// # Errors
    /// The bpf(2) call failed.
    pub fn remove_route(&self, table: u32, network: IpAddr, prefix_len: u8) -> io::Result<bool> {
        self.clear_route_summary(table);
        sys::delete_map_entry(self.routes.as_fd(), &route_key(table, network, prefix_len))
    }

    /// Writes a table's route summary, which lets the eBPF program use the default route without a
    /// map lookup. `routes` must be the complete routing table. Every route change clears the
    /// summary, so call this again afterwards.
    pub fn write_route_summary<'a>(
        &self,
        table: u32,
        routes: impl Iterator<Item = (&'a (IpAddr, u8), &'a Hop)>,
    ) {
        self.clear_route_summary(table);
        for (index, summary) in (2 * table..).zip(summary::summarize_routes(routes)) {
            // The default hop activates the summary, so it is written last.
            self.route_summaries.write(index, &RouteSummary { default_hop: 0, ..summary });
            self.route_summaries.write(index, &summary);
        }
    }

    fn clear_route_summary(&self, table: u32) {
        const AT: usize = std::mem::offset_of!(RouteSummary, default_hop);
        for default_hop in (2 * table..).take(2).filter_map(|index| self.route_summaries.word_at(index, AT)) {
            default_hop.store(0, Ordering::Release);
        }
    }

    /// Selects the routing table for a service's replies.
    pub fn set_service_route_table(&self, service: u32, route_table: u32) {
        if let Some(cell) = self.services.read(service) {
            self.services.write(service, &ServiceCell { route_table, ..cell });
        }
    }

    /// Writes the word at byte offset `at` of [`Config`].
    fn write_config_word(&self, at: usize, value: u64) {
        if let Some(word) = self.config.word_at(0, at) {
            word.store(value, Ordering::Release);
        }
    }

    /// Writes the MAC address of a neighbour.
    ///
    /// # Errors
    /// The bpf(2) call failed, with `E2BIG` if the map is full.
    pub fn put_neighbour(&self, port: Port, address: IpAddr, mac: Mac) -> io::Result<()> {
        let key = NeighbourKey { address: abi::wide(address), port: u32::from(port.number()) };
        let word = Hop::Known { port, mac, on_link: true }.word();
        sys::update_map_entry(self.neighbours.as_fd(), &key, &word, 0)
    }

    /// Removes a neighbour, so that packets to it are passed to user space. Returns `false` if it
    /// did not exist.
    ///
    /// # Errors
    /// The bpf(2) call failed.
    pub fn remove_neighbour(&self, port: Port, address: IpAddr) -> io::Result<bool> {
        let key = NeighbourKey { address: abi::wide(address), port: u32::from(port.number()) };
        sys::delete_map_entry(self.neighbours.as_fd(), &key)
    }

    /// Replaces the set of the host's own addresses on the interfaces of the data path.
    ///
    /// # Errors
    /// A bpf(2) call failed, with `E2BIG` if there are more than 4096 addresses.
    pub fn set_host_addresses(&self, addresses: impl IntoIterator<Item = IpAddr>) -> io::Result<()> {
        let publish = |bits: [u64; abi::HOST_BLOOM_FILTER_WORDS]| {
            (HOST_BLOOM_FILTER_OFFSET..)
                .step_by(8)
                .zip(bits)
                .for_each(|(at, bits)| self.write_config_word(at, bits));
        };
        // Set all bits of the Bloom filter during the update, so that the eBPF program looks up
        // every address.
        publish([u64::MAX; abi::HOST_BLOOM_FILTER_WORDS]);
        let new: std::collections::HashSet<[u8; 16]> = addresses.into_iter().map(abi::wide).collect();
        Self::replace_addresses(&self.host_addresses, &new)?;
        publish(summary::host_bloom_filter(new.iter()));
        Ok(())
    }

    /// Replaces the set of the host's own addresses on all interfaces.
    ///
    /// # Errors
    /// The map could not be written, or it is full.
    pub fn set_local_addresses(&self, addresses: impl IntoIterator<Item = IpAddr>) -> io::Result<()> {
        Self::replace_addresses(&self.local_addresses, &addresses.into_iter().map(abi::wide).collect())
    }

    fn replace_addresses(map: &OwnedFd, new: &std::collections::HashSet<[u8; 16]>) -> io::Result<()> {
        let mut old = Vec::new();
        let mut at: Option<[u8; 16]> = None;
        while let Some(key) = sys::next_key(map.as_fd(), at.as_ref())? {
            old.push(key);
            at = Some(key);
        }
        for key in old.iter().filter(|key| !new.contains(*key)) {
            sys::delete_map_entry(map.as_fd(), key)?;
        }
        for key in new {
            sys::update_map_entry(map.as_fd(), key, &1u32, 0)?;
        }
        Ok(())
    }

    // Counters.

    /// Returns a backend's counters since [`BpfMaps::reset_backend_counters`], summed over all
    /// CPUs.
    pub fn backend_traffic(&self, number: u32) -> Traffic {
        let mut sum = Traffic::zeroed();
        for t in self.traffic_arrays(number).filter_map(|backends| backends.read(number)) {
            sum.packets += t.packets;
            sum.bytes += t.bytes;
            sum.return_packets += t.return_packets;
            sum.return_bytes += t.return_bytes;
            sum.new_flows += t.new_flows;
            sum.handshakes += t.handshakes;
            sum.responses = sum.responses.wrapping_add(t.responses);
            sum.quick_responses = sum.quick_responses.wrapping_add(t.quick_responses);
            sum.dropped = sum.dropped.wrapping_add(t.dropped);
            sum.unobserved = sum.unobserved.wrapping_add(t.unobserved);
        }
        sum
    }

    /// Returns the arrays that may hold counters of the backend `number`.
    fn traffic_arrays(&self, number: u32) -> impl Iterator<Item = &MappedArray<Traffic>> {
        let initial = if number < abi::INITIAL_BACKEND_COUNTERS { &self.backend_traffic[..] } else { &[] };
        let more = self.cpu_memory.more_traffic.iter().take_while(|_| initial.is_empty());
        initial.iter().chain(more.map(|(_, array)| array))
    }

    /// Returns a backend's traffic in the form that the engine adds to its own counters.
    pub fn offloaded_traffic(&self, number: u32) -> Option<OffloadedTraffic> {
        let (traffic, seen) = (self.backend_traffic(number), self.untracked_flow_estimate(number)?);
        Some(OffloadedTraffic {
            packets: traffic.packets,
            bytes: traffic.bytes,
            return_packets: traffic.return_packets,
            return_bytes: traffic.return_bytes,
            new_flows: traffic.new_flows,
            handshakes: traffic.handshakes,
            responses: traffic.responses.into(),
            quick_responses: traffic.quick_responses.into(),
            dropped: traffic.dropped.into(),
            unobserved: traffic.unobserved.into(),
            flow_estimator: Some(FlowCountHyperLogLog {
                newest_window_number: seen.window,
                hyperloglog_registers: seen.registers,
            }),
        })
    }

    /// Allocates the memory for a backend's counters and flow estimate, unless it exists. An allocation
    /// waits for an RCU grace period, and happens at most once for each of the two.
    pub(crate) fn allocate_backend_counters(&self, number: u32) -> io::Result<()> {
        self.cpu_memory.add_backend(number)?;
        if number < abi::INITIAL_FLOW_ESTIMATES || self.extra_flow_count_estimators.get().is_some() {
            return Ok(());
        }
        let entries = abi::BACKENDS - abi::INITIAL_FLOW_ESTIMATES;
        let map = sys::create_map::<u32, Seen>("more_seen", sys::TYPE_ARRAY, entries, sys::FLAG_MMAPABLE)?;
        let estimates = MappedArray::new(map.as_fd(), entries)?;
        sys::insert_inner_map(&self.extra_flow_estimators_map_fd, 0, &map)?;
        self.extra_flow_count_estimators.get_or_init(|| estimates);
        Ok(())
    }

    /// Locates the estimated flow count of a backend. Returns the BPF array and the index in that
    /// array.
    fn locate_flow_count_estimator(&self, number: u32) -> Option<(&MappedArray<Seen>, u32)> {
        match number.checked_sub(abi::INITIAL_FLOW_ESTIMATES) {
            None => Some((&self.untracked_flow_estimates, number)),
            Some(at) => self.extra_flow_count_estimators.get().map(|estimates| (estimates, at)),
        }
    }

    /// Returns the estimated number of flows that were forwarded to a backend without connection
    /// tracking. Returns `None` if the eBPF program has never had a backend with the index
    /// `number`.
    pub fn untracked_flow_estimate(&self, number: u32) -> Option<Seen> {
        let (estimates, at) = self.locate_flow_count_estimator(number)?;
        estimates.read(at)
    }

    /// Resets a backend's counters and flow estimate, before its number is given to another
    /// backend.
    pub fn reset_backend_counters(&self, number: u32) {
        for backends in self.traffic_arrays(number) {
            backends.write(number, &Traffic::zeroed());
        }
        if let Some((estimates, at)) = self.locate_flow_count_estimator(number) {
            estimates.write(at, &Seen::zeroed());
        }
    }

    /// Returns the frame and flow counters, summed over all CPUs.
    pub fn total_counters(&self) -> Tally {
        let mut sum = Tally::zeroed();
        for cpu in 0..self.cpu_count {
            let Some(t) = self.cpu_counters.read(cpu) else { continue };
            // Keep the newest clock reading.
            if t.clock.now > sum.clock.now {
                sum.clock = t.clock;
            }
            let add = |to: &mut [u64], from: &[u64]| to.iter_mut().zip(from).for_each(|(to, n)| *to += n);
            add(&mut sum.events, &t.events);
            add(&mut sum.drops, &t.drops);
            add(&mut sum.punts, &t.punts);
            sum.made += t.made;
            sum.taken += t.taken;
            sum.shed_frames += t.shed_frames;
            sum.abandoned_records += t.abandoned_records;
        }
        sum
    }
}

impl Tally {
    /// Returns the number of frames counted for `event`.
    pub fn event_count(&self, event: Event) -> u64 {
        self.events[event as usize]
    }

    /// Returns the number of frames dropped for `reason`.
    pub fn drop_count(&self, reason: Reason) -> u64 {
        self.drops[reason as usize]
    }

    /// Returns the number of frames that were passed to user space for the reason `why`.
    pub fn punt_count(&self, why: abi::Punt) -> u64 {
        self.punts[why as usize]
    }
}

fn route_key(table: u32, network: IpAddr, prefix_len: u8) -> RouteKey {
    let bits = u32::from(prefix_len) + if network.is_ipv4() { 96 } else { 0 };
    RouteKey { prefix_len: u32::BITS + bits.min(128), table, address: abi::wide(network) }
}

/// Returns a new descriptor for the BPF map `name`.
pub(super) fn open_map(ebpf: &Ebpf, name: &str) -> Result<OwnedFd, EbpfError> {
    let map = ebpf.map(name).ok_or_else(|| io::Error::other("the eBPF object file has no such map"));
    map.and_then(duplicate_map_fd).map_err(EbpfError::map_access(format!("open the BPF map \"{name}\"")))
}

pub(super) fn mmap_array<T: Plain>(map: &OwnedFd, entries: u32) -> Result<MappedArray<T>, EbpfError> {
    mmap_array_at_offset(map, 0, entries)
}

fn mmap_array_at_offset<T: Plain>(
    map: &OwnedFd,
    at: usize,
    entries: u32,
) -> Result<MappedArray<T>, EbpfError> {
    let mapped = MappedArray::at_offset(map.as_fd(), at, entries);
    mapped.map_err(EbpfError::map_access(MMAP_ERROR_CONTEXT))
}

/// Duplicates the file descriptor of a loaded map.
pub(crate) fn duplicate_map_fd(map: &Map) -> io::Result<OwnedFd> {
    map_fd(map)?.try_clone_to_owned()
}

pub(super) fn map_fd(map: &Map) -> io::Result<BorrowedFd<'_>> {
    let data = match map {
        Map::Array(data)
        | Map::HashMap(data)
        | Map::LpmTrie(data)
        | Map::ArrayOfMaps(data)
        | Map::ProgramArray(data)
        | Map::RingBuf(data) => data,
        _ => return Err(io::Error::other("the BPF map has an unexpected type")),
    };
    Ok(data.fd().as_fd())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lane::kernel::program::hook::Hook;
    use crate::lane::kernel::program::loader::LoadedEbpfProgram;

    #[test]
    fn flow_estimates_of_high_backend_numbers_are_allocated_on_demand() {
        let sizes = MapCapacities { preallocated_flows: 0, ..MapCapacities::default() };
        let program = LoadedEbpfProgram::load(Hook::Xdp, sizes).unwrap_or_else(|e| panic!("{e}"));
        let maps = program.maps();
        let first = abi::INITIAL_FLOW_ESTIMATES;
        let exist = || {
            [first - 1, first, abi::BACKENDS - 1, abi::BACKENDS]
                .map(|number| maps.untracked_flow_estimate(number).is_some())
        };
        maps.allocate_backend_counters(first - 1).unwrap();
        assert_eq!(exist(), [true, false, false, false]);
        maps.allocate_backend_counters(first).unwrap();
        assert_eq!(exist(), [true, true, true, false]);
    }
}
