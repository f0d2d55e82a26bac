//! Keeps the BPF maps in sync with the engine's ports, forwarding plans and next hops, and reads
//! the eBPF program's counters. It runs on the engine thread.

use std::collections::HashMap;
use std::net::IpAddr;
use std::os::fd::BorrowedFd;
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;

use super::abi::{self, Hop};
use super::fib::routes::FibWriter;
use super::flow_table::background::{join_background_thread, spawn_background_thread};
use super::flow_table::flow_events::FlowEventConsumer;
use super::flow_table::growth_stage::FlowTableGrowthStatus;
use super::maps::BpfMaps;
use super::plan::NetworkTreeWriter;
use super::plan::writer::{BackendDestination, PlanSnapshot, PlanWriter};
use super::program::attach::{AttachedProgram, XDP_GENERIC_MODE};
use super::program::attachment_watcher::AttachmentWatcher;
use super::program::loader::LoadedEbpfProgram;
use super::program::tap::SlowPathTapDevice;
use super::proxy_path::ProxyPath;
use crate::counters::Counters;
use crate::drops::Reason;
use crate::engine::snat_sources::BackendLocation;
use crate::engine::{Engine, Event};
use crate::lane::api::DataPathError;
use crate::lane::config::InterfaceNames;
use crate::lane::user_space::kernel_datapath::EbpfFastPath;
use crate::lane::user_space::next_hops::NextHopResolver;
use crate::lock::lock;
use crate::neighbour::NextHopLookup;
use crate::netlink;
use crate::port::{Port, PortConfig};
use crate::time::BootTime;

/// Interval between lookups of every backend's next hop. The lookups keep the kernel's neighbour
/// entries fresh, because the kernel does not see the forwarded traffic that uses them. The kernel
/// probes a neighbour at most every 15 to 45 s (`base_reachable_time_ms`).
const NEIGHBOUR_REFRESH_INTERVAL: Duration = Duration::from_secs(1);
/// Number of backends looked up in one batch. Each takes tens of nanoseconds.
const BACKEND_LOOKUPS_PER_BATCH: usize = 2000;
/// Maximum number of stale neighbour entries that are refreshed per [`NEIGHBOUR_REFRESH_INTERVAL`].
/// The limit applies to directly connected clients, not to backends or gateways. Clients are
/// refreshed only while replies are being forwarded, at a cost of a few ARP requests per second.
const MAX_CLIENT_NEIGHBOUR_PROBES: usize = 32;

/// Polling interval while the flow table grows.
const GROWTH_POLL_INTERVAL: Duration = Duration::from_millis(1);

#[derive(Debug)]
pub struct EbpfFastPathManager {
    program: LoadedEbpfProgram,
    maps: Arc<BpfMaps>,
    flow_events: FlowEventConsumer,
    plan_writer: PlanWriter,
    interface_names: InterfaceNames,
    punt_devices: [Option<SlowPathTapDevice>; Port::MAX_INTERFACES],
    attached_programs: [Option<AttachedProgram>; Port::MAX_INTERFACES],
    attachment_watcher: Arc<AttachmentWatcher>,
    proxy_path: Option<ProxyPath>,
    /// Whether tcx links are used if the kernel supports them.
    use_tcx_links: bool,
    /// The attachment mode, which is reported as `lane_mode`.
    attach_mode: Arc<Mutex<String>>,
    netlink: netlink::NetlinkHandle,
    fib: FibWriter,
    /// The backends of the active forwarding plan. Each entry has the backend's index, its
    /// destination, and its next hop as last written to the BPF maps.
    backends: Vec<(u32, BackendDestination, Hop)>,
    /// The network of each backend, which determines its SNAT addresses.
    backend_locations: Vec<Option<BackendLocation>>,
    /// A snapshot of the engine's tables. The forwarding plan in the BPF maps was built from this
    /// snapshot.
    installed_plan_snapshot: Option<PlanSnapshot>,
    /// A generation counter for each index in the backend array. The generation changes when
    /// another backend reuses the index. The traffic counters at that index must then be reset.
    backend_index_reuse_generations: HashMap<u32, u32>,
    /// Whether the forwarding plan must be written to the BPF maps again. This is necessary after a
    /// change to the interface addresses or backend networks that the plan uses.
    forwarding_plan_needs_rewrite: bool,
    /// Whether a backend in the BPF maps may have a reduced MTU.
    has_reduced_tunnel_mtus: bool,
    /// The host's addresses at the time of the last update of the BPF map `local`.
    local_addresses: Arc<Vec<(u32, IpAddr, u8)>>,
    backend_refresh_cursor: usize,
    stale_neighbour_cursor: usize,
    last_fast_path_reply_count: u64,
    next_maintenance_at: BootTime,
    /// Whether the flow table is growing, and what the growth is waiting for.
    flow_table_growth_status: FlowTableGrowthStatus,
    /// The time of the last growth step.
    last_growth_step_at: BootTime,
    /// The thread that allocates the memory of CPUs that have come online.
    cpu_allocation: Option<JoinHandle<std::io::Result<()>>>,
}

impl EbpfFastPathManager {
    /// Creates the component that keeps the BPF maps in sync with the engine. The eBPF program is
    /// not attached until [`EbpfFastPath::update_ports`] is called.
    #[allow(clippy::too_many_arguments)]
    pub fn new(
        kernel: LoadedEbpfProgram,
        events: FlowEventConsumer,
        names: InterfaceNames,
        taps: [Option<SlowPathTapDevice>; Port::MAX_INTERFACES],
        links: bool,
        mode: Arc<Mutex<String>>,
        net: netlink::NetlinkHandle,
        attachment_watcher: Arc<AttachmentWatcher>,
    ) -> EbpfFastPathManager {
        let maps = Arc::clone(kernel.maps());
        EbpfFastPathManager {
            plan_writer: PlanWriter::new(Arc::clone(&maps)),
            fib: FibWriter::new(Arc::clone(&maps)),
            program: kernel,
            flow_events: events,
            interface_names: names,
            punt_devices: taps,
            attached_programs: [const { None }; Port::MAX_INTERFACES],
            attachment_watcher,
            proxy_path: None,
            use_tcx_links: links,
            attach_mode: mode,
            netlink: net,
            backends: Vec::new(),
            backend_locations: Vec::new(),
            installed_plan_snapshot: None,
            backend_index_reuse_generations: HashMap::new(),
            forwarding_plan_needs_rewrite: false,
            has_reduced_tunnel_mtus: false,
            local_addresses: Arc::default(),
            backend_refresh_cursor: 0,
            stale_neighbour_cursor: 0,
            last_fast_path_reply_count: 0,
            next_maintenance_at: BootTime(0),
            flow_table_growth_status: FlowTableGrowthStatus::Idle,
            last_growth_step_at: BootTime(0),
            cpu_allocation: None,
            maps,
        }
    }

    /// Returns the writer of the address lists.
    pub fn network_trees(&self) -> NetworkTreeWriter {
        self.plan_writer.network_trees().clone()
    }

    /// Starts or continues the growth of the flow table, if necessary.
    fn grow_flow_table(&mut self, now: BootTime) {
        self.last_growth_step_at = now;
        self.flow_table_growth_status = self.maps.grow_flow_table();
    }

    /// Allocates the memory of CPUs that have come online, in the background.
    fn add_new_cpus(&mut self) {
        if let Some(thread) = self.cpu_allocation.take_if(|thread| thread.is_finished())
            && let Err(error) = join_background_thread(thread)
        {
            tracing::warn!(%error, "failed to allocate the BPF maps of a new CPU: its new connections take the \
                 slow path through user space; check whether the machine is low on memory");
        }
        let cpus = self.maps.new_cpus();
        if self.cpu_allocation.is_none() && !cpus.is_empty() {
            let maps = Arc::clone(&self.maps);
            self.cpu_allocation = spawn_background_thread(move || maps.add_cpus(&cpus)).ok();
        }
    }

    fn attach(&mut self, port: Port, config: &PortConfig) -> Result<(), String> {
        let p = port.index();
        if self.attached_programs[p]
            .as_ref()
            .is_some_and(|a| a.ifindex() == config.ifindex && !a.needs_repair())
        {
            return Ok(());
        }
        // Detach first, because the new link reuses the pin's path, and a tcx hook accepts each
        // program only once.
        self.detach_proxy_path(port);
        self.attached_programs[p] = None;
        let Some(name) = &self.interface_names[p] else { return Ok(()) };
        let program = self.program.program_fd().map_err(|e| e.to_string())?;
        let attached = AttachedProgram::new(
            self.program.hook(),
            program,
            name,
            config.ifindex,
            self.use_tcx_links,
            &self.attachment_watcher,
        )?;
        tracing::info!(
            interface = name,
            hook = self.program.hook().as_str(),
            mode = attached.mode(),
            "eBPF program attached"
        );
        self.maps.set_xdp_generic(port, attached.mode() == XDP_GENERIC_MODE);
        self.attached_programs[p] = Some(attached);
        Ok(())
    }

    fn detach_proxy_path(&mut self, port: Port) {
        if let Some(path) = &mut self.proxy_path {
            path.detach(port);
        }
    }

    fn publish_attach_mode(&self) {
        let mut modes: Vec<&str> =
            self.attached_programs.iter().flatten().map(AttachedProgram::mode).collect();
        modes.dedup();
        let mode = if modes.is_empty() { "detached".to_owned() } else { modes.join("+") };
        *lock(&self.attach_mode) = mode;
    }

    fn write_backend_next_hops(&mut self, hops: &NextHopResolver) {
        let Some(snapshot) = &self.installed_plan_snapshot else { return };
        for ((number, to, written), location) in self.backends.iter_mut().zip(&self.backend_locations) {
            let next_hop = hops.look_up_next_hop(to.address);
            let (hop, _) = snapshot.backend_ebpf_next_hop(&self.maps, *to, next_hop);
            if hop != *written {
                self.maps.set_backend_hop(*number, hop);
                *written = hop;
                self.forwarding_plan_needs_rewrite |= snapshot.backend_location(&next_hop) != *location;
            }
        }
    }

    /// Copies the engine's learned path MTUs to the BPF maps. The eBPF program then passes a packet
    /// to user space if the packet is too large for its tunnel.
    fn write_tunnel_mtus(&mut self, engine: &Engine) {
        let had_narrow_tunnels =
            std::mem::replace(&mut self.has_reduced_tunnel_mtus, engine.has_reduced_tunnel_mtus());
        if !had_narrow_tunnels && !self.has_reduced_tunnel_mtus {
            return;
        }
        for (number, to, hop) in &self.backends {
            let reduction = match hop {
                Hop::Encapsulated { port, .. } => engine.tunnel_mtu_reduction(to.address, *port),
                _ => 0,
            };
            self.maps.set_backend_mtu_reduction(*number, reduction);
        }
    }

    fn write_local_addresses(&mut self, snapshot: &netlink::NetworkSnapshot) {
        if self.local_addresses == snapshot.addresses {
            return;
        }
        self.local_addresses = Arc::clone(&snapshot.addresses);
        let addresses = snapshot.addresses.iter().map(|(_, address, _)| *address);
        if let Err(error) = self.maps.set_local_addresses(addresses) {
            tracing::warn!(%error, "failed to write the host's addresses to the BPF maps");
        }
    }

    fn write_plan(&mut self, engine: &Engine, hops: &NextHopResolver) -> Result<(), super::error::EbpfError> {
        let snapshot = PlanSnapshot::from_engine(engine);
        // Reset the traffic counters when a different backend reuses an index. This is safe,
        // because the eBPF program does not use that index until the new configuration is active.
        for (number, _) in snapshot.backends() {
            let generation = engine.backend_state_generation(number);
            if self.backend_index_reuse_generations.insert(number, generation) != Some(generation) {
                self.maps.reset_backend_counters(number);
            }
        }
        let installed = self.plan_writer.install(&snapshot, hops)?;
        if installed.services_over_capacity > 0 {
            tracing::warn!(
                services = installed.services_over_capacity,
                "some services do not fit into the BPF maps: all of their packets take the slow \
                 path through user space"
            );
        }
        let maps = &self.maps;
        let written = |to: BackendDestination| {
            snapshot.backend_ebpf_next_hop(maps, to, hops.look_up_next_hop(to.address)).0
        };
        self.backends = snapshot.backends().map(|(number, to)| (number, to, written(to))).collect();
        let backend_locations =
            |to: BackendDestination| snapshot.backend_location(&hops.look_up_next_hop(to.address));
        self.backend_locations = snapshot.backends().map(|(_, to)| backend_locations(to)).collect();
        self.installed_plan_snapshot = Some(snapshot);
        self.backend_refresh_cursor = 0;
        self.forwarding_plan_needs_rewrite = false;
        self.write_tunnel_mtus(engine);
        Ok(())
    }

    /// Asks the kernel to confirm the neighbours that forwarded traffic uses, because the kernel
    /// does not see that traffic.
    fn refresh_neighbours(&mut self, hops: &NextHopResolver) {
        let end = (self.backend_refresh_cursor + BACKEND_LOOKUPS_PER_BATCH).min(self.backends.len());
        for (_, to, _) in &self.backends[self.backend_refresh_cursor..end] {
            // The lookup is done for its side effect: if the neighbour entry is stale, the kernel
            // is asked to refresh it.
            let _ = hops.look_up_next_hop(to.address);
        }
        self.backend_refresh_cursor = if end >= self.backends.len() { 0 } else { end };
        if self.backend_refresh_cursor != 0 {
            return;
        }
        for &(index, address) in self.fib.gateways() {
            if hops.network_snapshot().neighbours.get(&(index, address)).is_some_and(|entry| entry.stale) {
                self.netlink.resolve_neighbour(index, address);
            }
        }
        let returned = self.maps.total_counters().event_count(Event::Returned);
        if std::mem::replace(&mut self.last_fast_path_reply_count, returned) == returned {
            return;
        }
        let snapshot = hops.network_snapshot();
        let indices = Port::ALL.map(|p| hops.ifindex(p));
        let stale =
            snapshot.neighbours.iter().filter(|((index, _), n)| n.stale && indices.contains(&Some(*index)));
        let stale: Vec<_> = stale.map(|(key, _)| *key).collect();
        if stale.is_empty() {
            return;
        }
        for i in 0..MAX_CLIENT_NEIGHBOUR_PROBES.min(stale.len()) {
            let (index, address) = stale[(self.stale_neighbour_cursor + i) % stale.len()];
            self.netlink.resolve_neighbour(index, address);
        }
        self.stale_neighbour_cursor = self.stale_neighbour_cursor.wrapping_add(MAX_CLIENT_NEIGHBOUR_PROBES);
    }
}

impl EbpfFastPath for EbpfFastPathManager {
    fn punt_device(&self, port: Port) -> Option<u32> {
        self.punt_devices[port.index()].as_ref().map(|tap| tap.ifindex)
    }

    fn set_host_device(&mut self, device: u32) {
        match ProxyPath::new(&mut self.program, device, self.use_tcx_links) {
            Ok(path) => self.proxy_path = Some(path),
            Err(error) => {
                tracing::warn!(%error, "failed to attach the eBPF program for the HTTP proxy: packets of services in mode \
                 \"http\" take the slow path through user space");
            }
        }
    }

    fn update_ports(&mut self, ports: [Option<&PortConfig>; Port::MAX_INTERFACES]) -> Result<(), String> {
        let mut outcome = Ok(());
        let own = ports.iter().flatten().flat_map(|p| p.addresses.iter().map(|(a, _)| *a));
        if let Err(e) = self.maps.set_host_addresses(own) {
            outcome = Err(format!("failed to write the host's addresses to the BPF maps: {e}"));
        }
        self.forwarding_plan_needs_rewrite = true;
        for port in Port::ALL {
            if self.interface_names[port.index()].is_none() {
                continue;
            }
            let Some(config) = ports[port.index()] else {
                self.detach_proxy_path(port);
                self.maps.clear_port(port);
                self.attached_programs[port.index()] = None;
                continue;
            };
            let up = self.punt_device(port).unwrap_or(0);
            self.maps.set_port(port, config.mac, config.ifindex, config.mtu, up);
            if let Err(e) = self.attach(port, config) {
                outcome = Err(e);
            } else if let (Some(path), Some(name)) =
                (&mut self.proxy_path, &self.interface_names[port.index()])
            {
                path.attach(port, name, config.ifindex, &self.attachment_watcher);
            }
        }
        self.publish_attach_mode();
        outcome
    }

    fn repair_punt_devices(&mut self, snapshot: &netlink::NetworkSnapshot) -> Result<(), String> {
        self.punt_devices.iter_mut().flatten().try_for_each(|device| device.repair(snapshot))
    }

    fn is_detached(&self) -> bool {
        self.attached_programs.iter().flatten().any(AttachedProgram::needs_repair)
            || self.proxy_path.as_ref().is_some_and(ProxyPath::needs_repair)
    }

    fn set_installing(&mut self, is_installing: bool) {
        match is_installing {
            true => self.maps.pause_flow_creation(),
            false => self.maps.set_config_flags(abi::CONFIG_INSTALLS_PLAN, 0),
        }
    }

    fn begin_punt_round(&mut self, room: u32) {
        self.maps.service_counters().begin_punt_round(room);
    }

    fn install_forwarding_tables(
        &mut self,
        engine: &Engine,
        hops: &NextHopResolver,
    ) -> Result<(), DataPathError> {
        self.write_plan(engine, hops).map_err(|e| DataPathError::SystemCall {
            doing: format!(
                "failed to install the forwarding tables for configuration revision {} in the kernel",
                engine.forwarding_tables().revision()
            ),
            source: std::io::Error::other(e),
        })
    }

    fn update_reply_routes(&mut self, engine: &Engine, hops: &NextHopResolver, has_new_routes: bool) {
        let services = (0..).zip(engine.forwarding_tables().services());
        let services = services.map(|(index, service)| (engine.service_state_index(index), service.vip));
        if !has_new_routes {
            self.fib.select_tables(hops.reply_routes(), services);
        } else if let Err(error) = self.fib.write_changes(hops, services) {
            tracing::warn!(%error, "failed to write the kernel's routes to the BPF maps");
        }
    }

    fn update_exclusions(&mut self, engine: &Engine) {
        for (number, ..) in &self.backends {
            self.maps.set_backend_excluded(*number, engine.is_backend_excluded(*number));
        }
    }

    fn apply_flow_events(&mut self, engine: &mut Engine, most: usize, now: BootTime) -> usize {
        let applied = self.flow_events.apply_events_to_engine(engine, most, now);
        if self.flow_table_growth_status == FlowTableGrowthStatus::Idle {
            self.grow_flow_table(now);
        }
        applied
    }

    fn oldest_flow_event_time(&mut self) -> Option<BootTime> {
        self.flow_events.oldest_event_time()
    }

    fn max_sleep_duration(&mut self, engine: &Engine, now: BootTime) -> Option<Duration> {
        self.flow_events.max_sleep(engine, now)
    }

    fn wake_fd(&self) -> Option<BorrowedFd<'_>> {
        self.flow_events.wake_fd()
    }

    fn on_next_hops_changed(&mut self, engine: &Engine, hops: &NextHopResolver, _now: BootTime) {
        self.write_local_addresses(hops.network_snapshot());
        self.update_reply_routes(engine, hops, true);
        if !self.forwarding_plan_needs_rewrite {
            self.write_backend_next_hops(hops);
        }
        if self.forwarding_plan_needs_rewrite
            && let Err(error) = self.write_plan(engine, hops)
        {
            tracing::warn!(%error, "failed to update the BPF maps after an address change");
        }
    }

    fn run_maintenance(&mut self, engine: &mut Engine, hops: &NextHopResolver, now: BootTime) {
        if self.flow_table_growth_status != FlowTableGrowthStatus::Idle {
            self.grow_flow_table(now);
        }
        if self.next_maintenance_at > now {
            return;
        }
        self.add_new_cpus();
        if let Some(path) = &self.proxy_path {
            path.follow_other_programs();
        }
        self.flow_events.renew_cpu_flow_quotas(engine, now);
        self.maps.resize_flow_cache();
        self.forwarding_plan_needs_rewrite |= self
            .installed_plan_snapshot
            .as_ref()
            .is_some_and(|snapshot| snapshot.has_outdated_watches(engine));
        if self.forwarding_plan_needs_rewrite
            && let Err(error) = self.write_plan(engine, hops)
        {
            tracing::warn!(%error, "failed to update the BPF maps after an address change");
        }
        self.write_tunnel_mtus(engine);
        self.refresh_neighbours(hops);
        let parts = self.backends.len().div_ceil(BACKEND_LOOKUPS_PER_BATCH).max(1) as u32;
        self.next_maintenance_at = now.plus(NEIGHBOUR_REFRESH_INTERVAL / parts);
    }

    fn next_deadline(&self) -> BootTime {
        match self.flow_table_growth_status {
            FlowTableGrowthStatus::Idle => self.next_maintenance_at,
            FlowTableGrowthStatus::WaitingForKernel => {
                self.next_maintenance_at.min(self.last_growth_step_at.plus(GROWTH_POLL_INTERVAL))
            }
            FlowTableGrowthStatus::Copying => BootTime(0),
        }
    }

    fn counters(&mut self, engine: &Engine, now: BootTime) -> Counters {
        let maps = &self.maps;
        let mut counters =
            engine.counters_including_ebpf_traffic(now, |number| maps.offloaded_traffic(number));
        let tally = maps.total_counters();
        // The engine and the eBPF program list their counters in the same order.
        for (counter, reason) in counters.drops.iter_mut().zip(Reason::ALL) {
            counter.1 += tally.drop_count(*reason);
        }
        counters.add_drops(crate::drops::RING_FULL, tally.shed_frames);
        maps.service_counters().add_drops(engine, &mut counters);
        for (counter, event) in counters.events.iter_mut().zip(Event::ALL) {
            counter.1 += tally.event_count(*event);
        }
        counters
            .events
            .extend(abi::Punt::ALL.iter().map(|punt| (punt.counter_name(), tally.punt_count(*punt))));
        counters
    }
}
