//! Writes compiled tables into the BPF maps, one forwarding plan at a time.
//!
//! The order of the writes ensures that every packet sees either the old plan or the new one:
//!
//! 1. Backends and services are written. New ones have numbers that the old plan does not use.
//! 2. The Maglev tables and the VIP table are written into unused memory.
//! 3. A single word switches to the new plan.
//! 4. After an RCU grace period, the memory of the old tables is freed.
//!
//! There is one exception. For a *tracked* flow, the backend's health is read from the backend
//! entry and not from the plan, so such a packet may see a health change slightly early.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use super::arena::{Arena, ArenaRange};
use super::flow_creation::{
    Schedule, access_list_for_ebpf, block_list_for_ebpf, can_schedule_flows, client_lists_for_ebpf,
    flow_creation_flags, load_states, offloadable_snat_addresses,
};
use super::network_trees::NetworkTreeWriter;
use super::plain_services::{is_plain_service, plain_service_hints};
use super::service_tags::FlowCacheTagAllocator;
use super::snat_sources::SnatPool;
use super::vip_table::VipTableLayout;
use crate::engine::snat_sources::{BackendLocation, InterfaceNetworks};
use crate::engine::{Engine, OwnedAddress};
use crate::flow::CLOSED_TIMEOUT;
use crate::hash;
use crate::lane::kernel::abi::{
    self, BackendCell, Hop, MAGLEV_SLOTS_PER_LINE, Plain, ServiceCell, SlotLine, VipCell, VipEntry, VipKey,
};
use crate::lane::kernel::error::EbpfError;
use crate::lane::kernel::maps::BpfMaps;
use crate::maglev::Maglev;
use crate::neighbour::{NextHop, NextHopLookup};
use crate::plan::{DeadBackendPolicy, Encapsulation, Mode, Protocol, Scheduler};
use crate::port_ranges::PortRange;
use crate::tables::{Backend, ForwardingTables, MaglevTableWithBackends, Service};

/// The data needed to write a forwarding plan into the BPF maps. It holds the engine's active
/// lookup tables, and the array index of each service and backend.
#[derive(Clone, Debug)]
pub struct PlanSnapshot {
    forwarding_tables: Arc<ForwardingTables>,
    service_and_backend_map_indexes: Vec<(u32, Box<[u32]>)>,
    owned_addresses: Vec<OwnedAddress>,
    networks: InterfaceNetworks,
    /// The numbers of the backends that are excluded or on trial.
    excluded_backends: HashSet<u32>,
    /// The numbers of the broken backends, whose clients' packets go to the engine.
    watched_backends: BTreeSet<u32>,
}

impl PlanSnapshot {
    /// Captures the engine's active forwarding plan. The result also depends on the interfaces'
    /// addresses.
    pub fn from_engine(engine: &Engine) -> PlanSnapshot {
        let tables = Arc::clone(engine.forwarding_tables());
        let numbers = tables.services().iter().enumerate().map(|(index, service)| {
            let index = index as u16;
            let backends = (0..service.backends.len() as u16).map(|b| engine.backend_state_index(index, b));
            (engine.service_state_index(index), backends.collect())
        });
        let services = numbers.collect();
        PlanSnapshot {
            service_and_backend_map_indexes: services,
            owned_addresses: engine.owned_addresses(),
            networks: engine.networks(),
            excluded_backends: (0..engine.backend_state_count())
                .filter(|n| engine.is_backend_excluded(*n))
                .collect(),
            watched_backends: engine.watched_backends(),
            forwarding_tables: tables,
        }
    }

    /// Returns whether the engine has begun or stopped watching a broken backend since this snapshot.
    pub fn has_outdated_watches(&self, engine: &Engine) -> bool {
        self.watched_backends != engine.watched_backends()
    }

    /// Returns every backend together with its number.
    pub fn backends(&self) -> impl Iterator<Item = (u32, BackendDestination)> + '_ {
        self.forwarding_tables.services().iter().zip(&self.service_and_backend_map_indexes).flat_map(
            |(service, (_, numbers))| {
                let encapsulation = service.mode.encapsulation();
                let to = move |address| BackendDestination { address, encapsulation };
                service.backends.iter().zip(numbers).map(move |(b, &number)| (number, to(b.address)))
            },
        )
    }

    /// Converts the lookup result for a backend to the eBPF program's next hop. Also returns the
    /// outer source address if the backend's packets are encapsulated.
    pub(crate) fn backend_ebpf_next_hop(
        &self,
        maps: &BpfMaps,
        to: BackendDestination,
        lookup: NextHop,
    ) -> (Hop, Option<IpAddr>) {
        let hop = maps.to_bpf_hop(to.address, lookup);
        // Determine the tunnel's source address even if the next hop is still unresolved. The
        // address is written only during the installation of a configuration. Resolving the
        // neighbour later does not update it.
        let (Some(encapsulation), NextHop::Resolved { port, .. } | NextHop::Unresolved { port, .. }) =
            (to.encapsulation, lookup)
        else {
            return (hop, None);
        };
        let v6 = to.address.is_ipv6();
        match self.networks.source_address(port, v6) {
            Some(source) => (hop.with_encapsulation(encapsulation.overhead(v6)), Some(source)),
            // Without a tunnel source address, pass the packets to user space. The engine drops
            // them and counts the reason.
            None => (Hop::Unknown, None),
        }
    }

    /// Returns the network through which a backend is reached, given its next hop. That network
    /// determines which SNAT addresses are used for the backend.
    pub(crate) fn backend_location(&self, hop: &NextHop) -> Option<BackendLocation> {
        match *hop {
            NextHop::Resolved { port, next_hop, .. } | NextHop::Unresolved { port, next_hop } => {
                Some(self.networks.backend_location(port, next_hop))
            }
            // The user-space engine, not the eBPF program, creates the flows to a backend on this
            // host.
            NextHop::LocalHost | NextHop::NoRoute => None,
        }
    }

    /// Returns the SNAT addresses that the eBPF program uses when it creates a service's flows.
    fn snat_pool(&self, service: &Service, hops: &dyn NextHopLookup) -> SnatPool {
        let snat = offloadable_snat_addresses(&self.forwarding_tables, service);
        let one = || SnatPool {
            address_lists: vec![snat.into()],
            list_index_by_backend: vec![0; service.backends.len()].into(),
        };
        if snat.len() < 2 {
            return one();
        }
        let mut lists: Vec<(Option<BackendLocation>, Box<[IpAddr]>)> = Vec::new();
        let of = service.backends.iter().map(|backend| {
            let place = self.backend_location(&hops.look_up_next_hop(backend.address));
            if let Some(known) = lists.iter().position(|(other, _)| *other == place) {
                return known as u32;
            }
            let list = place.map_or(snat.into(), |p| {
                self.networks
                    .snat_addresses(&self.forwarding_tables, service, p)
                    .reachable_addresses_in_config_order
            });
            lists.push((place, list));
            lists.len() as u32 - 1
        });
        let of = of.collect();
        // A service without backends has no flows.
        let lists: Vec<_> = lists.into_iter().map(|(_, list)| list).collect();
        if lists.is_empty() { one() } else { SnatPool { address_lists: lists, list_index_by_backend: of } }
    }
}

/// The destination of packets to a backend.
#[derive(Clone, Copy, Debug)]
pub struct BackendDestination {
    /// The backend's address.
    pub address: IpAddr,
    /// How the packets are encapsulated, if at all.
    pub encapsulation: Option<Encapsulation>,
}

/// The result of installing a forwarding plan.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ForwardingPlanInstallResult {
    /// The number of services that did not fit into the BPF maps. All of their packets take the
    /// slow path.
    pub services_over_capacity: usize,
    /// The number of Maglev tables that were written. The other tables were unchanged.
    pub tables_written: usize,
}

/// Writes forwarding plans into the BPF maps. There must be only one writer.
#[derive(Debug)]
pub struct PlanWriter {
    maps: Arc<BpfMaps>,
    /// The installed Maglev tables, keyed by service number.
    installed_tables: HashMap<u32, InstalledTables>,
    maglev_arena: Arena<SlotLine>,
    network_trees: NetworkTreeWriter,
    /// The location of the active forwarding plan's VIP table, or `None` before the first plan.
    active_vip_table: Option<ArenaRange>,
    vip_table_arena: Arena<VipCell>,
    service_tags: FlowCacheTagAllocator,
    /// The BPF array indexes that the active services occupy. `backend_state_indexes` holds those
    /// of the backends.
    service_state_indexes: HashSet<u32>,
    backend_state_indexes: HashSet<u32>,
}

/// The location of a service's Maglev tables in the BPF maps, and the inputs that they were built
/// from.
#[derive(Clone, Debug)]
struct InstalledTables {
    current_maglev_table: Arc<MaglevTableWithBackends>,
    base_maglev_table: Option<Arc<MaglevTableWithBackends>>,
    /// The table that was written instead of the current Maglev table.
    schedule: Option<Schedule>,
    /// For each backend, its number and whether it accepts new flows.
    backends: Box<[(u32, bool)]>,
    current_maglev_arena_range: ArenaRange,
    previous_maglev_arena_range: Option<ArenaRange>,
    /// The service's SNAT addresses. If there are several, `snat_pool_range` is their location in
    /// the BPF maps.
    snat_pool: SnatPool,
    snat_pool_range: Option<ArenaRange>,
    /// The service's access list and blocked clients, if it has any, and their location in the BPF maps.
    access_list: Option<(Arc<[u128]>, ArenaRange)>,
}

impl InstalledTables {
    fn is_built_from(
        &self,
        service: &Service,
        backends: &[(u32, bool)],
        sources: &SnatPool,
        access_list: Option<&Arc<[u128]>>,
    ) -> bool {
        let same_base = match (&self.base_maglev_table, service.previous_maglev_table()) {
            (None, None) => true,
            (Some(a), Some(b)) => Arc::ptr_eq(a, b),
            _ => false,
        };
        Arc::ptr_eq(&self.current_maglev_table, service.current_maglev_table())
            && same_base
            && self.schedule == Schedule::for_service(service)
            && *self.backends == *backends
            && self.snat_pool == *sources
            && self.access_list.as_ref().map(|(list, _)| list) == access_list
    }

    fn allocated_arena_ranges(&self) -> impl Iterator<Item = ArenaRange> {
        let access_list = self.access_list.as_ref().map(|(_, range)| *range);
        [
            Some(self.current_maglev_arena_range),
            self.previous_maglev_arena_range,
            self.snat_pool_range,
            access_list,
        ]
        .into_iter()
        .flatten()
    }
}

/// Safety margin before a closing flow expires in the engine. Within this margin, the eBPF program
/// does not reopen the flow. Otherwise the engine might remove the flow before learning of the
/// reopening. Each SYN within the margin wakes the engine, so the margin is short.
const FLOW_REOPEN_EXPIRY_MARGIN: Duration = Duration::from_millis(100);

impl PlanWriter {
    /// Creates the writer for `maps`.
    pub fn new(maps: Arc<BpfMaps>) -> PlanWriter {
        let (places, slots) = maps.vip_and_maglev_allocators();
        PlanWriter {
            network_trees: NetworkTreeWriter::new(maps.network_tree_allocator()),
            maps,
            installed_tables: HashMap::new(),
            maglev_arena: slots,
            active_vip_table: None,
            vip_table_arena: places,
            service_tags: FlowCacheTagAllocator::new(),
            service_state_indexes: HashSet::new(),
            backend_state_indexes: HashSet::new(),
        }
    }

    /// Returns the writer of the address lists, through which the caller frees the lists of former plans.
    pub fn network_trees(&self) -> &NetworkTreeWriter {
        &self.network_trees
    }

    /// Switches to the forwarding plan of `snapshot`. `hops` provides each backend's next hop. The
    /// call blocks for an RCU grace period (up to tens of milliseconds), after which every packet
    /// sees the new plan.
    ///
    /// # Errors
    /// A map could not be written. The old plan stays active, but backends may already have their
    /// new next hops.
    pub fn install(
        &mut self,
        snapshot: &PlanSnapshot,
        hops: &dyn NextHopLookup,
    ) -> Result<ForwardingPlanInstallResult, EbpfError> {
        let mut filled = HashMap::new();
        let (installed, new_plan) = match self.write_plan(snapshot, hops, &mut filled) {
            Ok(written) => written,
            Err(e) => {
                // The installation failed before the eBPF program could use the new tables, so free
                // them without waiting for an RCU grace period.
                let kept: HashSet<u32> =
                    occupied_maglev_arena_ranges(&self.installed_tables).map(|run| run.start).collect();
                self.maglev_arena.free_ranges(
                    occupied_maglev_arena_ranges(&filled).filter(|run| !kept.contains(&run.start)),
                );
                return Err(e);
            }
        };
        let old = (
            self.active_vip_table.replace(new_plan.vip_table),
            std::mem::replace(&mut self.installed_tables, filled),
        );
        if let Err(error) = self.vip_table_arena.wait_for_grace_period() {
            tracing::warn!(%error, "failed to wait for an RCU grace period: the kernel memory of the previous configuration \
             cannot be reused");
            // The eBPF program may still use the old services and backends, so keep their array
            // indexes reserved. They are released when a later forwarding plan is installed.
            self.service_state_indexes.extend(new_plan.service_state_indexes);
            self.backend_state_indexes.extend(new_plan.backend_state_indexes);
            return Ok(installed);
        }

        // The grace period has ended, so no eBPF program run reads the old forwarding plan any
        // more.
        for &number in self.backend_state_indexes.difference(&new_plan.backend_state_indexes) {
            if let Some(cell) = self.maps.backend(number) {
                self.maps.set_backend(number, &BackendCell { flags: 0, ..cell });
            }
        }
        for &number in self.service_state_indexes.difference(&new_plan.service_state_indexes) {
            if let Some(cell) = self.maps.service(number) {
                self.maps.set_service(number, &ServiceCell { flags: 0, ..cell });
            }
        }
        (self.service_state_indexes, self.backend_state_indexes) =
            (new_plan.service_state_indexes, new_plan.backend_state_indexes);
        self.service_tags.retain(|service| self.service_state_indexes.contains(&service));
        self.vip_table_arena.free_ranges(old.0);
        let kept: HashSet<u32> =
            occupied_maglev_arena_ranges(&self.installed_tables).map(|run| run.start).collect();
        self.maglev_arena
            .free_ranges(occupied_maglev_arena_ranges(&old.1).filter(|run| !kept.contains(&run.start)));
        Ok(installed)
    }

    /// Writes the configuration in `snapshot` into unused BPF map memory, and then switches the
    /// eBPF program to it. The locations of its Maglev tables are recorded in `filled`.
    fn write_plan(
        &mut self,
        snapshot: &PlanSnapshot,
        hops: &dyn NextHopLookup,
        filled: &mut HashMap<u32, InstalledTables>,
    ) -> Result<(ForwardingPlanInstallResult, MapEntriesUsedByPlan), EbpfError> {
        let numbers = snapshot.backends().map(|(number, _)| number);
        self.maps
            .allocate_backend_counters(numbers.filter(|number| *number < abi::BACKENDS).max().unwrap_or(0))
            .map_err(EbpfError::map_access("allocate the counters of the backends"))?;
        if snapshot.forwarding_tables.services().iter().any(|s| s.persistence.is_some()) {
            let allocated = self.maps.returning_clients().allocate();
            allocated.map_err(EbpfError::map_access("allocate the BPF map for source IP persistence"))?;
        }

        let mut installed = ForwardingPlanInstallResult::default();
        let (mut services, mut backends) = (HashSet::new(), HashSet::new());
        let mut entries: Vec<(VipKey, VipEntry)> = Vec::new();

        let interfaces: HashMap<IpAddr, u8> =
            snapshot.owned_addresses.iter().map(|owned| (owned.address, encode_interface(owned))).collect();
        let all = snapshot.forwarding_tables.services().iter().zip(&snapshot.service_and_backend_map_indexes);
        for (index, (service, (number, numbers))) in (0..).zip(all) {
            let number = *number;
            let fits = number < abi::SERVICE_ARRAY_LEN && numbers.iter().all(|&n| n < abi::BACKENDS);
            let sources = snapshot.snat_pool(service, hops);
            let (service_tag, tick) = if fits {
                self.service_tags.tag_for_service(number, service, numbers, &sources)
            } else {
                (0, 0)
            };
            let pairs: Box<[(u32, bool)]> =
                service.backends.iter().zip(numbers).map(|(b, &n)| (n, b.alive)).collect();
            let references = self.network_trees.references(service)?;
            let access_list = client_lists_for_ebpf(service, references.as_deref().unwrap_or_default());
            let tables = match self
                .installed_tables
                .get(&number)
                .filter(|f| f.is_built_from(service, &pairs, &sources, access_list.as_ref()))
            {
                _ if !fits || references.is_none() => None,
                Some(same) => Some(same.clone()),
                None => self.write_service_tables(service, pairs, sources, access_list, &mut installed)?,
            };
            if fits {
                services.insert(number);
                self.maps.set_service(number, &build_service_map_value(service));
                let load_states = load_states(service);
                for (at, (backend, &n)) in service.backends.iter().zip(numbers).enumerate() {
                    let alive = liveness_flag(backend, snapshot.watched_backends.contains(&n));
                    let excluded =
                        if snapshot.excluded_backends.contains(&n) { abi::BACKEND_EXCLUDED } else { 0 };
                    let sources =
                        tables.as_ref().and_then(|t| Some((t.snat_pool_range?.start, &t.snat_pool)));
                    let to = BackendDestination {
                        address: backend.address,
                        encapsulation: service.mode.encapsulation(),
                    };
                    let (hop, source) = snapshot.backend_ebpf_next_hop(
                        &self.maps,
                        to,
                        hops.look_up_next_hop(backend.address),
                    );
                    let cell = BackendCell {
                        hop: hop.word(),
                        address: abi::wide(backend.address),
                        port: backend.port.to_be_bytes(),
                        flags: abi::BACKEND_IN_PLAN | alive | excluded,
                        load_states,
                        service: number,
                        id: backend.id,
                        sources: sources
                            .map_or(0, |(from, lists)| from + lists.address_list_cache_line_offset(at)),
                        snat_lists_owner: sources.map_or(0, |(from, _)| from),
                        tunnel_source: source.map_or([0; 16], abi::wide),
                        ..BackendCell::zeroed()
                    };
                    self.maps.set_backend(n, &cell);
                    backends.insert(n);
                }
            }
            installed.services_over_capacity += usize::from(tables.is_none());
            let port = interfaces.get(&service.vip).copied().unwrap_or(abi::PORT_ANY);
            let mut record = VipEntry {
                service_tag,
                tick: tick as u8,
                port,
                ..vip_entry_for_service(service, number, tables.as_ref())
            };
            if is_plain_service(service, &record) {
                record.flags |= abi::ENTRY_IS_PLAIN_SERVICE;
            }
            if service.last_port.is_none() {
                entries.push((service_key(service), record));
            } else {
                let ranges = snapshot.forwarding_tables.vip_port_ranges(service.vip, service.protocol);
                let key = VipKey { kind: abi::KEY_KIND_VIP_PORT_RANGE, ..service_key(service) };
                entries.extend(vip_entries_for_port_ranges(ranges, service, index, (key, record)));
            }
            if service.mode == Mode::NatTransparent {
                add_backend_reply_vip_entries(
                    &snapshot.forwarding_tables,
                    index,
                    (number, &numbers[..]),
                    fits,
                    &mut entries,
                );
            }
            if let Some(tables) = tables {
                filled.insert(number, tables);
            }
        }
        for owned in &snapshot.owned_addresses {
            entries.push(vip_entry_for_owned_address(&snapshot.forwarding_tables, owned));
        }
        let through = |v4| {
            let services = snapshot.forwarding_tables.services();
            services.iter().any(|s| s.mode == Mode::NatTransparent && s.vip.is_ipv4() == v4)
        };
        let is_ranged = |s: &Service| s.mode == Mode::NatTransparent && s.last_port.is_some();
        let ranges = snapshot.forwarding_tables.services().iter().any(is_ranged);
        self.maps.set_transparent_services(through(true), through(false), ranges);
        let plan = self.swap_vip_table(entries)?;
        Ok((
            installed,
            MapEntriesUsedByPlan {
                vip_table: plan,
                service_state_indexes: services,
                backend_state_indexes: backends,
            },
        ))
    }

    /// Writes a service's Maglev tables, access list and SNAT address lists. Returns `None` if they
    /// do not fit.
    fn write_service_tables(
        &mut self,
        service: &Service,
        backends: Box<[(u32, bool)]>,
        sources: SnatPool,
        access_list: Option<Arc<[u128]>>,
        installed: &mut ForwardingPlanInstallResult,
    ) -> Result<Option<InstalledTables>, EbpfError> {
        let (current, base) = (service.current_maglev_table(), service.previous_maglev_table());
        let encode = |backend: Option<u16>| {
            backend.and_then(|b| backends.get(usize::from(b))).map_or(0, |&(number, alive)| {
                (number + 1) & abi::SLOT_BACKEND_NUMBER_MASK | if alive { abi::SLOT_BACKEND_ALIVE } else { 0 }
            })
        };
        let slot = |maglev: &Maglev, i: u32| encode(maglev.backend_in_slot(i));
        let maglev = current.maglev();
        let current_slots = (0..maglev.size()).map(|i| {
            let moved = base.is_some_and(|base| maglev_slot_changed_backend(maglev, base.maglev(), i));
            slot(maglev, i) | if moved { abi::SLOT_BACKEND_CHANGED } else { 0 }
        });
        let schedule = Schedule::for_service(service);
        let mut tables: Vec<Vec<u32>> = match &schedule {
            Some(Schedule::Turns(sequence)) => {
                vec![sequence.turns().iter().map(|backend| encode(Some(*backend))).collect()]
            }
            Some(Schedule::Weights(weights)) => {
                let words = |&(index, weight): &(u16, u32)| [backends[usize::from(index)].0, weight];
                vec![weights.iter().flat_map(words).collect()]
            }
            None => vec![current_slots.collect()],
        };
        tables.extend(base.map(|base| (0..base.maglev().size()).map(|i| slot(base.maglev(), i)).collect()));
        if let Some(boundaries) = &access_list {
            let words = |boundary: &u128| [0, 32, 64, 96].map(|shift| (boundary >> shift) as u32);
            tables.push(boundaries.iter().flat_map(words).collect());
        }
        if sources.addresses_per_list() > 1 {
            tables.push(sources.encode_for_bpf_map());
        }
        let mut at = Vec::with_capacity(tables.len());
        for table in &tables {
            match self.write_maglev_or_snat_table(table) {
                Ok(Some(run)) => at.push(run),
                failed => {
                    self.maglev_arena.free_ranges(at);
                    return failed.map(|_| None);
                }
            }
        }
        installed.tables_written += at.len();
        let mut at = at.into_iter();
        let Some(current_at) = at.next() else { return Ok(None) };
        let base_at = base.and_then(|_| at.next());
        let access_list = access_list.and_then(|list| Some((list, at.next()?)));
        let (current, base) = (Arc::clone(current), base.cloned());
        Ok(Some(InstalledTables {
            current_maglev_table: current,
            base_maglev_table: base,
            schedule,
            backends,
            current_maglev_arena_range: current_at,
            previous_maglev_arena_range: base_at,
            snat_pool: sources,
            snat_pool_range: at.next(),
            access_list,
        }))
    }

    /// Writes one of a service's tables into unused memory. Returns `None` if it does not fit.
    fn write_maglev_or_snat_table(&mut self, slots: &[u32]) -> Result<Option<ArenaRange>, EbpfError> {
        let lines = slots.chunks(MAGLEV_SLOTS_PER_LINE);
        let run = self.maglev_arena.allocate(lines.len() as u32);
        let Some(run) = run.map_err(EbpfError::map_access("allocate memory for a Maglev table"))? else {
            return Ok(None);
        };
        for (at, slots) in (0..).zip(lines) {
            let mut line = SlotLine::zeroed();
            line.slots[..slots.len()].copy_from_slice(slots);
            self.maglev_arena.write_record(run, at, &line);
        }
        Ok(Some(run))
    }

    /// Writes the VIP table and switches to it atomically.
    fn swap_vip_table(&mut self, entries: Vec<(VipKey, VipEntry)>) -> Result<ArenaRange, EbpfError> {
        // Backends can share an address, which produces duplicate keys. The last one wins.
        let mut by_key: HashMap<VipKey, VipEntry> = HashMap::with_capacity(entries.len());
        by_key.extend(entries);
        let entries: Vec<(VipKey, VipEntry)> = by_key.into_iter().collect();
        let layout = VipTableLayout::from_entries(&entries);
        let run = self.vip_table_arena.allocate(layout.cells.len() as u32).and_then(|run| {
            run.ok_or_else(|| {
                io::Error::other(
                    "the configuration has more services, addresses and backends than the eBPF maps can hold",
                )
            })
        });
        let run = run.map_err(EbpfError::map_access("write the forwarding plan to the BPF maps"))?;
        for (at, cell) in (0..).zip(&layout.cells) {
            self.vip_table_arena.write_record(run, at, cell);
        }
        // The previous VIP table stays intact for packets that the eBPF program is already
        // processing.
        self.maps.switch_forwarding_plan(abi::encode_plan_location(
            layout.hash_shift,
            run.start,
            layout.seed,
        ));
        self.maps.set_plain_service_hints(&plain_service_hints(&layout.cells));
        Ok(run)
    }
}

/// The VIP table, services and backends that a forwarding plan refers to.
struct MapEntriesUsedByPlan {
    vip_table: ArenaRange,
    service_state_indexes: HashSet<u32>,
    backend_state_indexes: HashSet<u32>,
}

/// Returns the ranges of BPF array elements that hold the Maglev tables and SNAT address lists in
/// `filled`.
fn occupied_maglev_arena_ranges(filled: &HashMap<u32, InstalledTables>) -> impl Iterator<Item = ArenaRange> {
    filled.values().flat_map(InstalledTables::allocated_arena_ranges)
}

/// Returns whether any flow in slot `i` of the current Maglev table had a different backend in the
/// previous table (`base`). The two tables may differ in size.
fn maglev_slot_changed_backend(current: &Maglev, base: &Maglev, i: u32) -> bool {
    if current.size() == base.size() {
        return current.backend_in_slot(i) != base.backend_in_slot(i);
    }
    let first = |i: u64| (i << 32).div_ceil(u64::from(current.size()));
    let (from, to) = (first(u64::from(i)), first(u64::from(i) + 1) - 1);
    let slot = |h: u64| hash::scale_to_range(h.min(u64::from(u32::MAX)) as u32, base.size());
    (slot(from)..=slot(to)).any(|j| base.backend_in_slot(j) != current.backend_in_slot(i))
}

fn build_service_map_value(service: &Service) -> ServiceCell {
    ServiceCell {
        flags: abi::SERVICE_IN_PLAN,
        group: service.group_id,
        vip: abi::wide(service.vip),
        port: service.port.to_be_bytes(),
        ..ServiceCell::zeroed()
    }
}

fn service_key(service: &Service) -> VipKey {
    VipKey {
        address: abi::wide(service.vip),
        port: service.port.to_be_bytes(),
        protocol: service.protocol.number(),
        kind: abi::KEY_KIND_SERVICE,
    }
}

/// Builds the VIP hash table entries for the port ranges of the service or backend `what`. `key`
/// and `entry` are templates. Each result gets the ports of one range and that range's position in
/// `ranges`.
fn vip_entries_for_port_ranges<T: Copy + PartialEq>(
    ranges: &[(PortRange, T)],
    service: &Service,
    what: T,
    (key, entry): (VipKey, VipEntry),
) -> impl Iterator<Item = (VipKey, VipEntry)> {
    let last = service.last_port.unwrap_or(service.port);
    let from = ranges.partition_point(|(range, _)| range.last < service.port);
    let within = (from as u16..).zip(&ranges[from..]).take_while(move |(_, (range, _))| range.first <= last);
    within.filter(move |(_, (_, of))| *of == what).map(move |(place, (range, _))| {
        let key = VipKey { port: place.to_be_bytes(), ..key };
        let (vip_port, last_port) = (range.first.to_be_bytes(), range.last.to_be_bytes());
        (key, VipEntry { vip_port, last_port, ..entry })
    })
}

fn vip_entry_for_service(service: &Service, number: u32, tables: Option<&InstalledTables>) -> VipEntry {
    let mut flags = tables.map_or(0, |t| flow_creation_flags(service, &t.snat_pool));
    let mut set = |flag: u16, on: bool| flags |= if on { flag } else { 0 };
    set(abi::ENTRY_HASHES_SOURCE_IP, service.scheduler == Scheduler::SourceIp);
    set(abi::ENTRY_TRACKS_ALL_FLOWS, service.tracks_all_flows);
    set(abi::ENTRY_REJECTS_IF_NO_BACKEND, service.dead_backend_policy == DeadBackendPolicy::Reset);
    // Only the engine can schedule each datagram in round-robin order.
    set(abi::ENTRY_USES_SLOW_PATH, tables.is_none() || service.scheduler == Scheduler::PerDatagram);
    let sources = tables.map_or(&[][..], |t| &t.snat_pool.address_lists[0]);
    set(abi::ENTRY_HAS_PERSISTENCE, service.persistence.is_some());
    set(abi::ENTRY_HAS_PASSIVE_CHECKS, service.passive_checks);
    let client_lists = tables.and_then(|t| t.access_list.as_ref());
    let access_list_len = client_lists.and(match service.client_lists.len() {
        0 => access_list_for_ebpf(service).map(|boundaries| boundaries.len()),
        references => Some(references),
    });
    let block_count = client_lists.map_or(0, |_| block_list_for_ebpf(service).len());
    // A list is empty if it blocks every address.
    let can_block = (1..1 << abi::CLIENT_BOUNDARIES_LOG2).contains(&block_count);
    set(abi::ENTRY_USES_SLOW_PATH, service.block_filter.is_some() && !can_block);
    set(abi::ENTRY_HAS_ACCESS_LIST, access_list_len.is_some());
    let base = tables.and_then(|t| {
        Some((t.previous_maglev_arena_range?.start, t.base_maglev_table.as_ref()?.maglev().size()))
    });
    VipEntry {
        group: service.group_id,
        service: number,
        flags,
        mode: match service.mode {
            // The eBPF program handles tunnel mode as `dsr`. A field in the backend's next hop
            // tells it to encapsulate.
            Mode::Dsr | Mode::Tunnel(_) => abi::MODE_DSR,
            Mode::Nat => abi::MODE_NAT,
            Mode::NatTransparent => abi::MODE_NAT_TRANSPARENT,
        },
        current: tables.map_or(0, |t| t.current_maglev_arena_range.start),
        current_size: tables.map_or(0, |t| match &t.schedule {
            Some(schedule) => schedule.size(),
            None => t.current_maglev_table.maglev().size(),
        }),
        base: base.map_or(0, |b| b.0),
        base_size: base.map_or(0, |b| b.1),
        vip: abi::wide(service.vip),
        vip_port: service.port.to_be_bytes(),
        id: service.id,
        snat: sources.first().map_or([0; 16], |first| abi::wide(*first)),
        snat_count: sources.len() as u32,
        snat_lists_line: tables.and_then(|t| t.snat_pool_range).map_or(0, |run| run.start),
        reopen: CLOSED_TIMEOUT.min(service.idle_timeout).saturating_sub(FLOW_REOPEN_EXPIRY_MARGIN).as_nanos()
            as u64,
        client_boundaries_line: client_lists.map_or(0, |(_, range)| range.start),
        client_boundary_count: access_list_len.unwrap_or(0) as u16,
        has_list_references: (!service.client_lists.is_empty()).into(),
        block_boundary_count: block_count as u16,
        persistence_prefix_len: service.persistence.as_ref().map_or(0, |p| p.prefix_len.get()),
        compares_loads: tables.is_some_and(|t| matches!(t.schedule, Some(Schedule::Weights(_)))).into(),
        ..VipEntry::zeroed()
    }
}

fn liveness_flag(backend: &Backend, is_watched: bool) -> u8 {
    match (backend.alive, backend.keeps_flows() && !is_watched) {
        (true, _) => abi::BACKEND_ALIVE,
        (false, true) => abi::BACKEND_KEEPS_FLOWS,
        (false, false) => 0,
    }
}

/// Adds VIP table entries so that the eBPF program recognises replies from the backends of a
/// `nat-transparent` service. `number` is the array index of the service, and `numbers` are the
/// indexes of its backends.
fn add_backend_reply_vip_entries(
    tables: &ForwardingTables,
    index: u16,
    (number, numbers): (u32, &[u32]),
    fits: bool,
    entries: &mut Vec<(VipKey, VipEntry)>,
) {
    let service = &tables.services()[usize::from(index)];
    for (place, (backend, &n)) in (0..).zip(service.backends.iter().zip(numbers)) {
        let answer = VipKey {
            address: abi::wide(backend.address),
            port: backend.port.to_be_bytes(),
            protocol: service.protocol.number(),
            kind: abi::KEY_KIND_BACKEND_REPLY,
        };
        let record = VipEntry {
            group: service.group_id,
            service: number,
            backend: n,
            flags: if fits { 0 } else { abi::ENTRY_USES_SLOW_PATH }
                | if service.tracks_all_flows { abi::ENTRY_TRACKS_ALL_FLOWS } else { 0 }
                | if can_schedule_flows(service) { abi::ENTRY_CREATES_FLOWS } else { 0 }
                | if service.passive_checks { abi::ENTRY_HAS_PASSIVE_CHECKS } else { 0 },
            mode: abi::MODE_NAT_TRANSPARENT,
            vip: abi::wide(service.vip),
            vip_port: service.port.to_be_bytes(),
            ..VipEntry::zeroed()
        };
        if service.last_port.is_none() {
            // Add the entry only if this address and port still belong to this backend. After a
            // backend is removed, another service may use them.
            let of = tables.find_transparent_nat_backend(backend.address, backend.port, service.protocol);
            entries.extend((of == Some((index, place))).then_some((answer, record)));
        } else {
            let ranges = tables.backend_port_ranges(backend.address, service.protocol);
            let key = VipKey { kind: abi::KEY_KIND_BACKEND_PORT_RANGE, ..answer };
            entries.extend(vip_entries_for_port_ranges(ranges, service, (index, place), (key, record)));
        }
        // Backends can share an address. A later entry then replaces an earlier one with the same
        // key.
        let host = VipKey { port: [0; 2], protocol: 0, kind: abi::KEY_KIND_BACKEND_ADDRESS, ..answer };
        let ranges = |protocol| tables.backend_port_ranges(backend.address, protocol).len() as u32;
        let (current_size, base_size) = (ranges(Protocol::Tcp), ranges(Protocol::Udp));
        entries.push((
            host,
            VipEntry { group: service.group_id, current_size, base_size, ..VipEntry::zeroed() },
        ));
    }
}

fn vip_entry_for_owned_address(tables: &ForwardingTables, owned: &OwnedAddress) -> (VipKey, VipEntry) {
    let mut flags = 0;
    if let Some(o) = tables.address_roles(owned.address) {
        flags |= if o.is_vip { abi::ENTRY_IS_VIP } else { 0 };
        flags |= if o.is_inside_vip { abi::ENTRY_IS_INSIDE_VIP } else { 0 };
        flags |= if o.is_snat { abi::ENTRY_IS_SNAT_ADDRESS } else { 0 };
        flags |= if o.is_local { abi::ENTRY_HAS_LOCAL_DELIVERY } else { 0 };
    }
    let ranges = |protocol| tables.vip_port_ranges(owned.address, protocol).len() as u32;
    let (current_size, base_size) = (ranges(Protocol::Tcp), ranges(Protocol::Udp));
    if current_size + base_size > 0 {
        // On a SNAT address, a packet that matches no service may be a backend's reply, so pass it
        // to user space.
        let up = if flags & abi::ENTRY_IS_SNAT_ADDRESS == 0 { 0 } else { abi::ENTRY_USES_SLOW_PATH };
        flags = flags & !abi::ENTRY_IS_SNAT_ADDRESS | abi::ENTRY_HAS_PORT_RANGES | up;
    }
    let key = VipKey {
        address: abi::wide(owned.address),
        port: [0; 2],
        protocol: 0,
        kind: abi::KEY_KIND_OWNED_ADDRESS,
    };
    let port = encode_interface(owned);
    (key, VipEntry { group: owned.vip_group_id, flags, port, current_size, base_size, ..VipEntry::zeroed() })
}

fn encode_interface(owned: &OwnedAddress) -> u8 {
    owned.interface_port.map_or(abi::PORT_ANY, |port| port.number())
}
