//! The engine's public interface, which the data paths call.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use super::Admission;
use super::address::{AddressConflict, OwnedAddress};
use super::config::EngineConfig;
use super::context::FrameContext;
use super::counters::Event;
use super::flow_cache::FlowCache;
use super::flow_sync::{self, SyncedFlowImporter};
use super::flow_update::{FlowImportCounts, FlowOutbox, FlowUpdate};
use super::fragments::FragmentKey;
use super::frame::{FrameMut, Verdict};
use super::generated_frames::GeneratedFrame;
use super::offloaded::{FlowEvent, FlowEventApplier};
use super::pipeline::Pipeline;
use super::report;
use super::shared_loads::SharedLoads;
use super::snat_sources::InterfaceNetworks;
use super::state::ServiceAndBackendStates;
use super::traffic::OffloadedTraffic;
use crate::counters::{Counters, FlowFailure, TableUsage};
use crate::drops::Reason;
use crate::flow::{FlowFilter, FlowInfo, FlowKey, FlowTrace, State};
use crate::lease::LeaseTable;
use crate::neighbour::NextHopLookup;
use crate::plan::{ForwardingPlan, Protocol};
use crate::port::{Port, PortConfig};
use crate::tables::{ForwardingTables, PlanError};
use crate::time::BootTime;

/// Maximum number of flows and timer ticks that one [`Engine::tick`] examines. That takes a few
/// tens of microseconds, so frames are not delayed for long.
const MAX_EXPIRY_STEPS_PER_TICK: usize = 1000;
/// The number of expiring flows whose table entries are loaded into the CPU cache together.
const EXPIRY_STEPS_PER_PREFETCH: usize = 40;

/// The packet engine. The [module documentation](super) describes the order of calls.
pub struct Engine {
    pub(super) leases: Arc<LeaseTable>,
    pub(super) forwarding_tables: Arc<ForwardingTables>,
    pub(super) pipeline: Pipeline,
    /// Whether other nodes need some flows that the eBPF program creates without a delay.
    has_urgent_flow_events: bool,
}

/// Compiles a forwarding plan into lookup tables. This needs no engine, so it can run outside the
/// packet thread. Unchanged Maglev tables are reused from `previous`.
///
/// # Errors
/// The forwarding plan is inconsistent or exceeds a limit.
pub fn compile_forwarding_tables(
    plan: ForwardingPlan,
    previous: Option<&ForwardingTables>,
) -> Result<ForwardingTables, PlanError> {
    ForwardingTables::compile(plan, previous)
}

impl Engine {
    /// Creates an engine without a forwarding plan. Every frame gets [`Verdict::NotOurs`] until a
    /// plan is installed.
    pub fn new(config: EngineConfig, leases: Arc<LeaseTable>) -> Engine {
        let mut pipeline = Pipeline::new(config);
        pipeline.invalidate_snat_cache();
        Engine {
            leases,
            forwarding_tables: Arc::new(ForwardingTables::default()),
            pipeline,
            has_urgent_flow_events: false,
        }
    }

    /// Compiles `plan` and activates it atomically. Services and backends that remain in the
    /// forwarding plan keep their flows and counters.
    ///
    /// # Errors
    /// The forwarding plan is inconsistent or exceeds a limit. The previous tables stay active.
    pub fn install_plan(&mut self, plan: ForwardingPlan, now: BootTime) -> Result<(), PlanError> {
        let tables = compile_forwarding_tables(plan, Some(&self.forwarding_tables))?;
        self.swap_forwarding_tables(Arc::new(tables), now);
        Ok(())
    }

    /// Activates compiled forwarding tables atomically. Services and backends that remain in the
    /// forwarding plan keep their flows and counters.
    pub fn swap_forwarding_tables(&mut self, tables: Arc<ForwardingTables>, now: BootTime) {
        self.pipeline.flows.service_and_backend_states.swap_forwarding_tables(
            &self.forwarding_tables,
            &tables,
            now,
        );
        self.pipeline.invalidate_snat_cache();
        self.pipeline.flows.prepare_services(tables.services());
        self.pipeline.connection_closer.on_plan_change(&self.pipeline.flows, &tables, now);
        self.pipeline.tunnel_paths.on_plan_change(&tables);
        self.has_urgent_flow_events = tables.services().iter().any(|service| {
            service.tracks_new_flows()
                && (service.protocol == Protocol::Udp || service.may_deviate_from_maglev())
        });
        self.forwarding_tables = tables;
    }

    /// Returns whether the engine tracks flows that the eBPF program cannot find.
    pub(crate) fn has_unpublished_flows(&self) -> bool {
        self.pipeline.flows.flow_table.has_unpublished_flows()
    }

    /// Returns the active forwarding tables.
    pub fn forwarding_tables(&self) -> &Arc<ForwardingTables> {
        &self.forwarding_tables
    }

    /// Applies a changed interface configuration, such as a new address or MTU.
    pub fn set_port_config(&mut self, port: Port, config: PortConfig) {
        self.pipeline.ports.set(port, config);
        self.pipeline.invalidate_snat_cache();
    }

    /// Returns the networks that the interfaces are attached to.
    pub(crate) fn networks(&self) -> InterfaceNetworks {
        InterfaceNetworks::from_ports(self.pipeline.ports.all())
    }

    /// Returns the interface configuration of `port`.
    pub fn port_config(&self, port: Port) -> Option<&PortConfig> {
        self.pipeline.ports.get(port)
    }

    /// Returns the addresses in the active forwarding plan, each with its interface. This node must
    /// announce these addresses and answer ARP or neighbour discovery for them.
    pub fn owned_addresses(&self) -> Vec<OwnedAddress> {
        let owned = self.forwarding_tables.vip_group_addresses().map(|(address, owned)| OwnedAddress {
            vip_group_id: owned.group_id,
            address,
            interface_port: self.pipeline.ports.arp_interface_for_address(owned, address),
        });
        owned.collect()
    }

    /// Processes `frame`, which arrived on `port`: rewrites it in place and returns what to do with
    /// it.
    pub fn process_frame(
        &mut self,
        frame: &mut FrameMut<'_>,
        port: Port,
        now: BootTime,
        hops: &dyn NextHopLookup,
    ) -> Verdict {
        let cx = FrameContext {
            forwarding_tables: &self.forwarding_tables,
            leases: &self.leases,
            next_hops: hops,
            ingress_port: port,
            now,
        };
        self.pipeline.flows.persistence.set_time(now);
        self.pipeline.process(&cx, frame)
    }

    /// Closes a limited number of the TCP connections to dead backends, and probes a limited number of
    /// inherited ones. Later calls handle the rest.
    pub fn close_dead_connections(&mut self, now: BootTime, hops: &dyn NextHopLookup) {
        let cx = FrameContext {
            forwarding_tables: &self.forwarding_tables,
            leases: &self.leases,
            next_hops: hops,
            ingress_port: Port::SERVICE,
            now,
        };
        self.pipeline.flows.persistence.set_time(now);
        self.pipeline.close_dead_connections(&cx);
    }

    /// Returns when [`Engine::close_dead_connections`] should be called next, if at all.
    pub fn next_teardown_deadline(&self) -> Option<BootTime> {
        self.pipeline.connection_closer.next_deadline(&self.pipeline.flows)
    }

    /// Returns the next frame that the engine has generated on its own, such as a TCP reset for a
    /// connection to a dead backend.
    pub fn poll_generated_frame(&mut self) -> Option<GeneratedFrame> {
        self.pipeline.connection_closer.generated_frames.pop()
    }

    /// Returns the complete Ethernet frame that belongs to the last [`Verdict::Reply`].
    pub fn reply_frame(&self) -> &[u8] {
        self.pipeline.reply_builder.frame()
    }

    /// Returns the frames that belong to the last [`Verdict::Encapsulated`].
    pub fn encapsulated_frames(&self) -> impl Iterator<Item = &[u8]> {
        self.pipeline.encapsulation_buffer.frames()
    }

    /// Returns the next queued address conflict. A conflict means that another host claims an
    /// address while this node holds its lease.
    pub fn poll_conflict(&mut self) -> Option<AddressConflict> {
        self.pipeline.neighbour_responder.poll_conflict()
    }

    /// Returns a packet whose first fragment the engine has routed since the last call. Its other fragments can
    /// now be forwarded.
    pub(crate) fn poll_routed_first_fragment(&mut self) -> Option<FragmentKey> {
        self.pipeline.fragment_cache.pop_newly_routed()
    }

    /// Counts a frame that the data path had to drop after the engine had processed it.
    pub fn count_drop(&mut self, reason: Reason) {
        self.pipeline.counters.count_drop(reason);
    }

    /// Takes back the count of the frame that was just dropped, because the data path will process the
    /// frame again.
    pub fn retract_drop(&mut self, reason: Reason) {
        self.pipeline.counters.retract_drop(reason);
    }

    /// Removes flows whose idle timeout has expired. The work per call is bounded, so call it again
    /// until [`Engine::next_deadline`] is later than `now`.
    pub fn tick(&mut self, now: BootTime) {
        self.pipeline.tunnel_paths.expire(now);
        self.pipeline.moved_connections.expire(now);
        let flows = &mut self.pipeline.flows;
        flows.persistence.set_time(now);
        flows.sync_young_flows(now);
        flows.closed_ports.expire(now);
        flows.expire_contests(now);
        flows.persistence.expire(MAX_EXPIRY_STEPS_PER_TICK);
        let (tables, leases) = (&self.forwarding_tables, &self.leases);
        // If a flow's service has been removed, the flow belongs to no VIP group, so no node owns
        // it.
        let owns = |states: &ServiceAndBackendStates, service| {
            states.service_vip_group(tables, service).map(|group| leases.get(group).may_forward(now))
        };
        for _ in 0..MAX_EXPIRY_STEPS_PER_TICK / EXPIRY_STEPS_PER_PREFETCH {
            let mut budget = EXPIRY_STEPS_PER_PREFETCH;
            flows.flow_table.prefetch_for_expiry(now, budget);
            while let Some(flow) = flows.expire_next_flow(now, &mut budget, owns) {
                flows.unregister_expired_flow(&flow);
            }
            if budget > 0 {
                break;
            }
        }
        flows.expire_evicted_half_open_flows(now);
    }

    /// Returns when [`Engine::tick`] should be called next, or `None` if nothing can expire.
    pub fn next_deadline(&self) -> Option<BootTime> {
        let flows = &self.pipeline.flows;
        let path_mtu = self.pipeline.tunnel_paths.next_deadline();
        [
            flows.flow_table.next_deadline(),
            flows.persistence.next_deadline(),
            flows.young_flows.next_deadline(),
            flows.closed_ports.next_deadline(),
            flows.contests.next_deadline(),
            path_mtu,
        ]
        .into_iter()
        .flatten()
        .min()
    }

    /// Returns the counters accumulated since the engine was created.
    pub fn counters(&self, now: BootTime) -> Counters {
        let mut engine_counters = self.pipeline.counters.clone();
        engine_counters
            .add_events(Event::PersistenceTableFull, self.pipeline.flows.persistence.table_full_count);
        Counters {
            backends: self
                .pipeline
                .flows
                .service_and_backend_states
                .counters(&self.forwarding_tables, |_, own| own.flow_estimator.estimate(now)),
            drops: engine_counters.drops(),
            events: engine_counters.events(),
            flows: self.pipeline.flows.flow_table.len() as u64,
            rejections: self.pipeline.flows.service_and_backend_states.rejections(),
            shed_frames: Vec::new(),
        }
    }

    /// Returns some of the clients that have failed since the previous call.
    pub fn take_failures(&mut self) -> Vec<FlowFailure> {
        self.pipeline.failure_log.take()
    }

    /// Sets the admission of the listed backends, by ID, and admits all others fully. Existing flows
    /// keep their backends.
    pub fn set_admissions(&mut self, admissions: &HashMap<u32, Admission>) {
        self.pipeline.flows.service_and_backend_states.set_admissions(&self.forwarding_tables, admissions);
    }

    /// Sets the time before which a repeated SYN counts as a duplicate, for tests.
    pub fn set_min_syn_retransmission_time(&mut self, time: Duration) {
        self.pipeline.min_syn_retransmission_time = time;
    }

    /// Returns how full the tables are.
    pub fn table_usage(&self) -> TableUsage {
        let table = &self.pipeline.flows.flow_table;
        let (entries, max_entries) = self.pipeline.flows.persistence.confirmed_count_and_limit();
        TableUsage {
            established_flows: (table.capacity() - table.available_capacity()) as u64,
            max_flows: table.capacity() as u64,
            persistence_entries: entries as u64,
            max_persistence_entries: max_entries as u64,
            fullest_snat_pool: table.fullest_snat_pool(),
        }
    }

    /// Returns the number of tracked flows.
    pub fn flow_count(&self) -> usize {
        self.pipeline.flows.flow_table.len()
    }

    /// Returns at most `limit` entries of the flow table that match `filter`, including the closed ones.
    pub fn flows(&self, filter: &FlowFilter, limit: usize, now: BootTime) -> Vec<FlowInfo> {
        report::list_flows(&self.pipeline.flows, &self.forwarding_tables, filter, |_| true, limit, now)
    }

    /// Like [`Engine::flows`], but without the closed flows. The flows that one side has closed come last, because
    /// most of them have ended too.
    pub fn open_flows(&self, filter: &FlowFilter, limit: usize, now: BootTime) -> Vec<FlowInfo> {
        let list = |is_wanted: fn(State) -> bool, limit: usize| {
            report::list_flows(&self.pipeline.flows, &self.forwarding_tables, filter, is_wanted, limit, now)
        };
        let mut flows = list(|state| !matches!(state, State::Closing | State::Closed), limit);
        flows.extend(list(|state| state == State::Closing, limit - flows.len()));
        flows
    }

    /// Explains which backend `flow` would be sent to now. `flow.service` is the service ID, and
    /// port 0 selects the service's first port. Returns `None` if the service does not exist.
    pub fn trace_backend_selection(&self, flow: &FlowKey, now: BootTime) -> Option<FlowTrace> {
        report::trace_flow(&self.pipeline.flows, &self.forwarding_tables, flow, now)
    }

    /// Returns the lease table that the engine reads.
    pub fn leases(&self) -> &Arc<LeaseTable> {
        &self.leases
    }
}

/// Methods for the kernel data paths, where the eBPF program forwards most packets. These methods
/// merge the program's flow events and counters
/// into the engine's state.
impl Engine {
    /// Makes the engine store its flows in the eBPF program's table. Call this before the first frame.
    pub fn set_flow_cache(&mut self, cache: Box<dyn FlowCache>) {
        self.pipeline.flows.flow_table.share_with(cache.shared_flow_table());
        self.pipeline.flows.persistence.mirror = cache.persistence_mirror();
        if let Some(memory) = cache.syn_table() {
            self.pipeline.syn_table.0 = memory;
        }
        if let Some(memory) = cache.load_memory() {
            self.pipeline.flows.service_and_backend_states.shared_loads = SharedLoads::new(memory);
        }
        self.pipeline.flows.ebpf_flow_cache = Some(cache);
    }

    /// Lets the eBPF program forward the flows whose handshake the engine has completed. Call this only after
    /// the processed frames have been sent. A later segment could otherwise overtake the handshake's ACK, and a
    /// backend that uses SYN cookies would answer it with a reset.
    pub fn publish_steady_flows(&mut self) {
        self.pipeline.flows.publish_steady_flows();
    }

    /// Maps a service's `index` in the active forwarding tables to its stable index. The stable
    /// index locates the service's runtime state in the engine, and does not change while the
    /// service is configured. It is reused only after the service and all its flows have been
    /// removed.
    pub fn service_state_index(&self, index: u16) -> u32 {
        self.pipeline.flows.service_and_backend_states.service_state_index(index)
    }

    /// Returns a backend's stable index into the engine's array of per-backend runtime state. As
    /// with [`Engine::service_state_index`], the index is reused only after the backend and all its
    /// flows have been removed.
    pub fn backend_state_index(&self, service: u16, backend: u16) -> u32 {
        self.pipeline.flows.service_and_backend_states.backend_state_index(service, backend)
    }

    /// Returns the generation counter of the backend index `number`. Callers use the counter to
    /// detect a stale index: it changes when another backend reuses the index. It is never 0 while
    /// the index is in use.
    pub fn backend_state_generation(&self, number: u32) -> u32 {
        self.pipeline.flows.service_and_backend_states.backend(number).reuse_generation
    }

    /// Returns whether the backend with the index `number` is excluded or on trial.
    pub fn is_backend_excluded(&self, number: u32) -> bool {
        self.pipeline.flows.service_and_backend_states.backend(number).admission != Admission::Full
    }

    /// Returns whether the service at `index` has any tracked flows.
    pub fn has_tracked_flows(&self, index: u16) -> bool {
        self.pipeline
            .flows
            .service_and_backend_states
            .service(self.pipeline.flows.service_and_backend_states.service_state_index(index))
            .tracked_flows
            > 0
    }

    /// Returns whether a router has reported a reduced MTU for the tunnel to any backend.
    pub fn has_reduced_tunnel_mtus(&self) -> bool {
        self.pipeline.tunnel_paths.has_reduced_path_mtus()
    }

    /// Returns the egress port's MTU minus the path MTU of the tunnel to `backend`, in bytes.
    pub fn tunnel_mtu_reduction(&self, backend: IpAddr, port: Port) -> u32 {
        let link_mtu = self.port_config(port).map_or(0, |config| config.mtu);
        link_mtu - self.pipeline.tunnel_paths.path_mtu(backend, link_mtu)
    }

    /// Returns the length of the array of per-backend runtime state, including unused elements.
    pub fn backend_state_count(&self) -> u32 {
        self.pipeline.flows.service_and_backend_states.backend_state_count()
    }

    /// Returns the length of the array of per-service runtime state, including unused elements.
    pub fn service_state_count(&self) -> u32 {
        self.pipeline.flows.service_and_backend_states.service_state_count()
    }

    /// Returns [`Engine::counters`] plus the traffic that the eBPF program forwarded. The callback
    /// `passed` takes a backend's index and returns the eBPF program's traffic counters for that
    /// backend.
    pub fn counters_including_ebpf_traffic(
        &self,
        now: BootTime,
        mut passed: impl FnMut(u32) -> Option<OffloadedTraffic>,
    ) -> Counters {
        let mut counters = self.counters(now);
        counters.backends = self.pipeline.flows.service_and_backend_states.counters(
            &self.forwarding_tables,
            |number, own| {
                let Some(passed) = passed(number) else { return own.flow_estimator.estimate(now) };
                own.add_offloaded(&passed);
                own.flow_estimator.estimate_including_ebpf_flows(now, passed.flow_estimator.as_ref())
            },
        );
        counters
    }

    /// Applies a flow event from the eBPF program. Apply events in the order in which the program
    /// reported them, and before processing the next frame.
    pub fn apply_flow_event(&mut self, event: &FlowEvent, now: BootTime) {
        self.flow_event_applier(now).apply(event, now);
    }

    /// Applies flow events in their order. This is faster than applying them one at a time.
    pub fn apply_flow_events(&mut self, events: &[FlowEvent], now: BootTime) {
        self.flow_event_applier(now).apply_batch(events, now);
    }

    /// Returns whether flow events may wait for the next multiple of [`SYNC_STEP_NS`](super::SYNC_STEP_NS),
    /// because other nodes would not get their flows any earlier.
    pub fn may_delay_flow_events(&self, now: BootTime) -> bool {
        !self.has_urgent_flow_events
            && self.pipeline.flows.outbox.as_ref().is_none_or(|outbox| outbox.may_omit_short_flows())
            && !self.forwarding_tables.groups().iter().any(|group| self.leases.is_in_handover(group.id, now))
    }

    /// Returns whether the eBPF program should leave the flows that other nodes need at once to the engine. No
    /// such connection then opens while the daemon is paused. Above the rate at which flows are sent at once, the
    /// engine could not promise that anyway, and the program's speed matters more.
    pub fn schedules_urgent_flows(&self, now: BootTime) -> bool {
        self.pipeline.flows.schedules_urgent_flows(now)
    }

    /// Lets the eBPF program schedule those flows for the next second, because the engine has fallen behind.
    pub(crate) fn leave_scheduling_to_kernel(&mut self, now: BootTime) {
        self.pipeline.flows.leave_scheduling_to_kernel(now);
    }

    /// Returns how many more flows the eBPF program may create. A new flow counts against this
    /// quota only once it has been reported through [`Engine::apply_flow_event`].
    pub fn remaining_new_flow_quota(&mut self, now: BootTime) -> u64 {
        self.flow_event_applier(now).new_flow_allowance(now)
    }

    fn flow_event_applier(&mut self, now: BootTime) -> FlowEventApplier<'_> {
        self.pipeline.flows.persistence.set_time(now);
        FlowEventApplier {
            flows: &mut self.pipeline.flows,
            tables: &self.forwarding_tables,
            leases: &self.leases,
            counters: &mut self.pipeline.counters,
        }
    }
}

/// Methods for synchronising flows with other nodes.
impl Engine {
    /// Registers the outbox that receives flow updates for other nodes. Call this before the first
    /// frame.
    pub fn set_flow_outbox(&mut self, outbox: Box<dyn FlowOutbox>) {
        self.pipeline.flows.outbox = Some(outbox);
    }

    /// Checks within the next minute whether the silent connections of `groups` that came from other nodes
    /// still exist. Call this when reports of their ends may have been lost.
    pub fn probe_inherited_flows(&mut self, groups: &[u32], now: BootTime) {
        self.pipeline.probe_inherited_flows(groups, now);
    }

    /// Sends the new flows whose synchronisation is delayed at once.
    pub fn sync_delayed_flows(&mut self) {
        self.pipeline.flows.sync_young_flows(BootTime(u64::MAX));
    }

    /// Exports one batch of flows and persistence entries for synchronisation to other nodes. The
    /// scan starts at table position `from`, and appends the entries of the VIP groups `groups` to
    /// `into`. A closed full-NAT connection is listed as a removal. Returns the position of the next
    /// batch, or `None` at the end.
    pub fn export_flows(&self, groups: &[u32], from: usize, into: &mut Vec<FlowUpdate>) -> Option<usize> {
        flow_sync::export_flows(&self.pipeline.flows, &self.forwarding_tables, groups, from, into)
    }

    /// Returns the established connections that have moved away from the backend of their hash. A later
    /// engine can import them with [`RESTORED_SYNC_ROUND`](super::RESTORED_SYNC_ROUND).
    pub fn moved_flows(&mut self) -> Vec<super::FlowRecord> {
        self.pipeline.flows.list_moved_flows()
    }

    /// Sends the half-open full-NAT flows of the groups that are in a handover to other nodes, where
    /// their replies may arrive. Each call scans part of the flow table from position `from`, and
    /// returns the next position or `None` at the end.
    pub fn sync_half_open_flows(&mut self, from: usize, now: BootTime) -> Option<usize> {
        flow_sync::sync_half_open_flows(
            &mut self.pipeline.flows,
            &self.forwarding_tables,
            &self.leases,
            from,
            now,
        )
    }

    /// Applies flow updates from another node. `current_round` is the non-zero number of the
    /// synchronisation round. If this node holds a VIP group's lease, this node's own flows in that
    /// group take precedence over the updates.
    pub fn apply_flow_updates_from_peer(
        &mut self,
        updates: &[FlowUpdate],
        current_round: u32,
        now: BootTime,
    ) -> FlowImportCounts {
        self.synced_flow_importer(now).apply_flow_updates_from_peer(updates, current_round, now)
    }

    /// Removes stale flows of `groups` after a full synchronisation, except in groups whose lease
    /// this node holds. A flow is stale if the peer did not send it in round `current_round`. Each
    /// call scans part of the flow table from position `from`, and returns the next position or
    /// `None` at the end.
    pub fn sweep_stale_flows(
        &mut self,
        groups: &[u32],
        current_round: u32,
        from: usize,
        now: BootTime,
    ) -> Option<usize> {
        self.synced_flow_importer(now).sweep_stale_flows(groups, current_round, from, now)
    }

    fn synced_flow_importer(&mut self, now: BootTime) -> SyncedFlowImporter<'_> {
        self.pipeline.flows.persistence.set_time(now);
        SyncedFlowImporter {
            flows: &mut self.pipeline.flows,
            forwarding_tables: &self.forwarding_tables,
            leases: &self.leases,
            counters: &mut self.pipeline.counters,
        }
    }
}
