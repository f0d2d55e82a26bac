//! Tracks flows, and keeps the eBPF program ([`FlowCache`]) and other nodes
//! ([`FlowOutbox`]) up to date.
//!
//! Most flows are *offloaded* ([`FlowEntry::is_offloaded`]): the eBPF program tracks their TCP state, and
//! the engine applies the program's events (see `offloaded`).
//!
//! Only the engine changes the state of the other flows. The program forwards their ordinary segments and
//! datagrams once they are *steady*, which means that such a packet changes only the last-seen time.

use std::collections::BTreeSet;
use std::time::Duration;

use super::closed_ports::ClosedPorts;
use super::config::{EngineConfig, MAX_FLOWS};
use super::contests::Contests;
use super::counters::{EngineCounters, Event};
use super::flow_cache::FlowCache;
use super::flow_update::{FlowOutbox, FlowRecord, FlowUpdate};
use super::half_open::{EvictedHalfOpenCounts, is_half_open, uses_ebpf_snat_port_range};
use super::lingering::{LingeringFlows, reprieve};
use super::persistence::PersistenceTable;
use super::state::ServiceAndBackendStates;
use super::token_bucket::TokenBucket;
use super::young_flows::YoungFlows;
use crate::flow::{
    Direction, ExpiryOutcome, Flow, FlowEntry, FlowId, FlowTable, IdleTimeouts, Position, SegmentKind, State,
    StateChange, SyncStatus, encoded_state_after_handshake,
};
use crate::tables::Service;
use crate::time::BootTime;

/// Maximum number of unconfirmed flows (for example, without a completed handshake) that are sent
/// to other nodes per second. A service normally stays below this rate, even after its backends
/// have changed. Traffic at the limit is about 200 KB/s per standby. If a SYN flood reaches the
/// limit, the excess flows are sent only after they are confirmed.
pub(crate) const UNCONFIRMED_FLOW_SYNCS_PER_SECOND: u32 = 10_000;

/// The eBPF program schedules the flows that need synchronisation for this long after their rate has last exceeded
/// [`UNCONFIRMED_FLOW_SYNCS_PER_SECOND`], or after the engine has fallen behind.
const KERNEL_SCHEDULING_DURATION: Duration = Duration::from_secs(1);

/// A new flow frees more than one SNAT port in a shortage, so that a backlog shrinks.
const MAX_PORTS_RECLAIMED_PER_NEW_FLOW: usize = 2;

/// The flow table, together with everything that must be updated when it changes: the counters, the
/// eBPF flow cache and the outbox for other nodes.
pub(crate) struct FlowTracker {
    pub(crate) flow_table: FlowTable,
    pub(crate) service_and_backend_states: ServiceAndBackendStates,
    pub(super) persistence: PersistenceTable,
    pub(crate) ebpf_flow_cache: Option<Box<dyn FlowCache>>,
    pub(crate) outbox: Option<Box<dyn FlowOutbox>>,
    pub(super) young_flows: YoungFlows,
    pub(super) closed_ports: ClosedPorts,
    pub(super) contests: Contests,
    pub(super) lingering_flows: LingeringFlows,
    /// The flows that have moved to another backend. Some of them may have ended.
    pub(super) moved_flows: BTreeSet<FlowId>,
    /// The flows that have become steady, which the eBPF program does not know yet. Some may have ended.
    newly_steady_flows: Vec<FlowId>,
    /// The buffer in which `least_conn` collects its candidates.
    pub(super) least_loaded_backends: Vec<usize>,
    /// Rate limit on new flows.
    pub(crate) new_flow_limiter: TokenBucket,
    /// Rate limit on synchronising flows before they are confirmed.
    unconfirmed_flow_sync_limiter: TokenBucket,
    /// Measures the rate of new flows whose backend other nodes cannot derive.
    urgent_flow_meter: TokenBucket,
    kernel_schedules_until: BootTime,
    /// The number of half-open flows (no backend response yet) in the shared SNAT port range. Both
    /// the engine and the eBPF program allocate from that range. An evicted flow stays in this
    /// count until it would have timed out (see `evicted_half_open_counts`).
    pub(crate) half_open_count: u32,
    evicted_half_open_counts: EvictedHalfOpenCounts,
}

impl FlowTracker {
    pub(crate) fn new(config: &EngineConfig) -> FlowTracker {
        FlowTracker {
            flow_table: FlowTable::new(config.max_flows.min(MAX_FLOWS), config.hash_seed),
            service_and_backend_states: ServiceAndBackendStates::default(),
            persistence: PersistenceTable::for_flow_table(config.max_flows.min(MAX_FLOWS), config.hash_seed),
            ebpf_flow_cache: None,
            outbox: None,
            young_flows: YoungFlows::default(),
            closed_ports: ClosedPorts::default(),
            contests: Contests::default(),
            lingering_flows: LingeringFlows::default(),
            moved_flows: BTreeSet::new(),
            least_loaded_backends: Vec::with_capacity(crate::plan::MAX_BACKENDS),
            newly_steady_flows: Vec::new(),
            new_flow_limiter: TokenBucket::new(config.new_flows_per_second),
            unconfirmed_flow_sync_limiter: TokenBucket::new(UNCONFIRMED_FLOW_SYNCS_PER_SECOND),
            urgent_flow_meter: TokenBucket::new(UNCONFIRMED_FLOW_SYNCS_PER_SECOND),
            kernel_schedules_until: BootTime(0),
            half_open_count: 0,
            evicted_half_open_counts: EvictedHalfOpenCounts::default(),
        }
    }

    /// Prepares the counters and limits of the services in newly activated forwarding tables.
    pub(super) fn prepare_services(&mut self, services: &[Service]) {
        for (index, service) in (0..).zip(services) {
            let number = self.service_and_backend_states.service_state_index(index);
            let state = self.service_and_backend_states.service_mut(number);
            state.new_flow_share.set_to_part_of(&self.new_flow_limiter, services.len());
            if let Some(cache) = &self.ebpf_flow_cache
                && std::mem::take(&mut state.has_stale_ebpf_counters)
            {
                cache.reset_service_counters(number);
            }
            let shared = self.ebpf_flow_cache.as_ref().and_then(|cache| cache.round_robin_turns(number));
            state.rotation.follow(service, shared.unwrap_or(&state.round_robin_turns));
        }
    }

    /// Counts a new flow against the rate limit, and returns whether it is permitted. A service within its own
    /// share is always permitted, so that a flood on another service does not lock it out.
    pub(super) fn count_new_flow(&mut self, service: u32, now: BootTime) -> bool {
        let state = self.service_and_backend_states.service_mut(service);
        let is_within_share = state.new_flow_share.try_take(now);
        if state.may_deviate_from_maglev && !self.urgent_flow_meter.try_take(now) {
            self.leave_scheduling_to_kernel(now);
        }
        self.new_flow_limiter.try_take(now) || is_within_share
    }

    /// See [`Engine::leave_scheduling_to_kernel`](super::Engine::leave_scheduling_to_kernel).
    pub(super) fn leave_scheduling_to_kernel(&mut self, now: BootTime) {
        self.kernel_schedules_until = now.plus(KERNEL_SCHEDULING_DURATION);
    }

    /// See [`Engine::schedules_urgent_flows`](super::Engine::schedules_urgent_flows).
    pub(super) fn schedules_urgent_flows(&self, now: BootTime) -> bool {
        now >= self.kernel_schedules_until
            && self.outbox.as_ref().is_some_and(|outbox| outbox.has_receivers())
    }

    /// Updates a tracked flow for one of its packets.
    #[inline]
    pub(crate) fn update_for_packet(
        &mut self,
        id: FlowId,
        segment: (SegmentKind, Position),
        direction: Direction,
        idle: Duration,
        now: BootTime,
    ) {
        let idle = self.idle_timeouts(id, idle);
        let state_change = self.flow_table.update_for_packet_at(id, segment, direction, idle, now);
        let flow = self.flow_table.get(id);
        if flow.received_in_sync_round() != 0
            && self.service_and_backend_states.service(flow.service()).is_active_active
        {
            // A peer synchronised this flow, but a router now sends the flow's packets to this
            // node. From now on, this node tells the other nodes that the flow is active.
            self.flow_table.mark_as_locally_owned(id);
        }
        if state_change.enters_or_leaves_steady_state() && self.is_steady_but_not_offloaded(id) {
            self.newly_steady_flows.extend(self.flow_table.is_shared().then_some(id));
        } else {
            self.update_cache(id, &state_change);
        }
        self.record_state_change(id, &state_change);
    }

    /// Lets the eBPF program forward the flows that packets have made steady since the last call.
    pub(super) fn publish_steady_flows(&mut self) {
        while let Some(id) = self.newly_steady_flows.pop() {
            if self.is_steady_but_not_offloaded(id) {
                self.flow_table.write_state_for_ebpf(id);
            }
        }
    }

    fn is_steady_but_not_offloaded(&self, id: FlowId) -> bool {
        self.flow_table.flow_in_slot(id).is_some_and(|flow| flow.is_in_steady_state() && !flow.is_offloaded())
    }

    /// Closes a flow whose end another node has seen.
    pub(super) fn close_as_if_by_both_fins(&mut self, id: FlowId, idle: Duration, now: BootTime) {
        let state_change = self.flow_table.close_as_if_by_both_fins(id, idle, now);
        self.update_cache(id, &state_change);
        self.record_state_change(id, &state_change);
    }

    /// Returns the idle timeouts of a flow, given its service's configured timeout `open`.
    #[inline]
    pub(super) fn idle_timeouts(&self, id: FlowId, open: Duration) -> IdleTimeouts {
        self.service_and_backend_states.idle_timeouts(self.flow_table.get(id), open)
    }

    /// Marks a flow as closed before TCP resets are sent to its client and backend. From then on,
    /// user space handles all packets of the flow.
    pub(super) fn mark_flow_as_resetting(&mut self, id: FlowId, now: BootTime) {
        let state_change = self.flow_table.mark_flow_as_resetting(id, now);
        self.flow_table.write_state_for_ebpf(id);
        self.record_state_change(id, &state_change);
    }

    #[inline]
    fn update_cache(&mut self, id: FlowId, state_change: &StateChange) {
        if state_change.is_changed()
            && (state_change.enters_or_leaves_steady_state() || self.flow_table.get(id).is_offloaded())
        {
            self.flow_table.write_state_for_ebpf(id);
        }
    }

    /// Updates the counters after a flow's state change and notifies other nodes.
    #[inline]
    pub(super) fn record_state_change(&mut self, id: FlowId, state_change: &StateChange) {
        let flow = self.flow_table.get(id);
        let (before, after) = state_change.states_before_and_after();
        self.service_and_backend_states.update_closed_flow_count(flow.backend_state_index, before, after);
        if state_change.is_first_response() && uses_ebpf_snat_port_range(flow) {
            self.half_open_count = self.half_open_count.saturating_sub(1);
        }
        if state_change.is_changed() {
            self.update_persistence(id, state_change);
        }
        self.sync_state_change(id, state_change);
    }

    /// Registers a newly inserted flow with the counters, the eBPF flow cache and other nodes.
    pub(crate) fn register_and_sync_flow(&mut self, id: FlowId, now: BootTime) {
        self.register_flow(id);
        self.sync_new_flow(id, now);
    }

    /// Registers a newly inserted flow with the counters and the eBPF flow cache, without notifying
    /// other nodes.
    pub(crate) fn register_flow(&mut self, id: FlowId) {
        let flow = self.flow_table.get(id);
        self.service_and_backend_states.add_flow(flow);
        self.half_open_count += u32::from(is_half_open(flow));
        if let Some(cache) = &mut self.ebpf_flow_cache {
            if self.service_and_backend_states.service(flow.service()).tracked_flows == 1 {
                cache.set_has_tracked_flows(flow.service(), true);
            }
            if flow.snat_port().is_none() {
                let hash = self.service_and_backend_states.flow_hash(&self.flow_table.key(id));
                cache.add_flow_hash(flow.service(), hash, flow.is_published());
            }
        }
        self.reclaim_snat_ports(id);
    }

    /// Removes the oldest closed flows that compete with the new flow `id` for SNAT ports, if these
    /// ports are short. The next flows then find a free port among their first candidates.
    fn reclaim_snat_ports(&mut self, id: FlowId) {
        let now = self.flow_table.get(id).last_seen();
        for _ in 0..MAX_PORTS_RECLAIMED_PER_NEW_FLOW {
            let Some(closed) = self.flow_table.find_snat_port_to_reclaim(id, now) else { return };
            self.flow_table.prefetch_for_snat_reclaim(closed);
            self.remove_flow(closed);
        }
    }

    /// Unregisters a removed flow from the counters, the eBPF flow cache and other nodes.
    pub(crate) fn unregister_and_sync_flow(&mut self, flow: &Flow) {
        self.sync_removal(flow);
        self.unregister_flow(flow);
    }

    /// Unregisters a flow whose idle timeout expired. In an active-active group, an open flow may
    /// continue through another node. The other nodes are therefore not notified about such a flow.
    pub(crate) fn unregister_expired_flow(&mut self, flow: &Flow) {
        let may_continue = matches!(flow.state(), State::Established | State::Udp);
        if !(may_continue && self.service_and_backend_states.service(flow.service()).is_active_active) {
            self.sync_removal(flow);
        }
        self.unregister_flow(flow);
    }

    /// Unregisters a flow that was evicted to free its flow table entry for a new flow.
    pub(crate) fn unregister_evicted_flow(
        &mut self,
        flow: &Flow,
        engine_counters: &mut EngineCounters,
        now: BootTime,
    ) {
        self.unregister_and_sync_flow(flow);
        engine_counters.count_event(Event::FlowEvicted);
        if self.ebpf_flow_cache.is_some() && is_half_open(flow) {
            self.expire_evicted_half_open_flows(now);
            self.half_open_count += 1;
            self.evicted_half_open_counts.add(flow.expires_at());
        }
    }

    /// Stops counting evicted half-open flows whose original timeout has passed.
    pub(super) fn expire_evicted_half_open_flows(&mut self, now: BootTime) {
        self.half_open_count =
            self.half_open_count.saturating_sub(self.evicted_half_open_counts.take_expired(now));
    }

    /// Unregisters a removed flow from the counters and the eBPF flow cache, without notifying
    /// other nodes.
    pub(crate) fn unregister_flow(&mut self, flow: &Flow) {
        if flow.is_contested() {
            self.remove_contest(&flow.key());
        }
        self.release_persistence_entry(flow);
        self.service_and_backend_states.remove_flow(flow);
        self.half_open_count = self.half_open_count.saturating_sub(u32::from(is_half_open(flow)));
        if let Some(cache) = &mut self.ebpf_flow_cache {
            if flow.snat_port().is_none() {
                cache
                    .remove_flow_hash(flow.service(), self.service_and_backend_states.flow_hash(&flow.key()));
            }
            if self.service_and_backend_states.service(flow.service()).tracked_flows == 0 {
                cache.set_has_tracked_flows(flow.service(), false);
            }
        }
    }

    /// Removes and returns the next flow whose idle timeout has expired. Packets that the eBPF
    /// program forwarded count as activity.
    ///
    /// A flow adopted from another node does not age until this node owns its group. `owns` reports
    /// ownership by service state number. The flow's idle timeout starts when ownership is first
    /// noticed.
    ///
    /// In an active-active group every node ages its own copies. This node therefore refreshes each
    /// of its active flows on the other nodes once per idle timeout.
    pub(crate) fn expire_next_flow(
        &mut self,
        now: BootTime,
        budget: &mut usize,
        owns: impl Fn(&ServiceAndBackendStates, u32) -> Option<bool>,
    ) -> Option<Flow> {
        loop {
            let (states, outbox) = (&self.service_and_backend_states, &mut self.outbox);
            let seen = |flow: &mut FlowEntry| {
                if flow.received_in_sync_round() != 0
                    && let Some(owned) = owns(states, flow.service())
                {
                    // In an active-active group, peers do not report that an idle flow has expired,
                    // so this node must apply the idle timeout itself.
                    if owned || states.service(flow.service()).is_active_active {
                        flow.mark_as_locally_owned();
                    }
                    // A connection that its client has closed must not count for a second period after a move. A
                    // further segment reopens the flow.
                    let is_ending = owned && flow.presumed_closed_state().is_some();
                    return (!is_ending).then_some(now);
                }
                None
            };
            let leaves = |flow: &FlowEntry| {
                flow.received_in_sync_round() == 0 && states.must_leave_draining_backend(flow, now)
            };
            let stays = |flow: &Flow| {
                if flow.is_synced()
                    && states.service(flow.service()).is_active_active
                    && let Some(outbox) = outbox.as_mut()
                {
                    outbox.send(FlowUpdate::Tracked(FlowRecord::from_flow(states, flow)));
                }
            };
            let reprieve = |flow: &FlowEntry| reprieve(states, flow, now);
            let expired = self.flow_table.expire_next_flow(now, budget, seen, leaves, reprieve, stays);
            match expired? {
                ExpiryOutcome::Removed(flow) => return Some(flow),
                ExpiryOutcome::PresumedClosed(id, state_change) => {
                    self.count_as_closed(id, &state_change);
                    self.sync_uncertain_end(id);
                }
                ExpiryOutcome::Lingers(id, state_change) => {
                    self.count_as_closed(id, &state_change);
                    if state_change.became_closed() || !self.flow_table.get(id).has_doubtful_end() {
                        self.sync_end(id);
                    }
                    self.register_lingering_flow(id);
                }
            }
        }
    }

    /// Updates the eBPF program and the counters for a flow that a timer has closed.
    fn count_as_closed(&mut self, id: FlowId, state_change: &StateChange) {
        self.update_cache(id, state_change);
        self.update_persistence(id, state_change);
        let (before, after) = state_change.states_before_and_after();
        let backend = self.flow_table.get(id).backend_state_index;
        self.service_and_backend_states.update_closed_flow_count(backend, before, after);
    }

    /// Evicts long-idle established flows from a full table until `wanted` new flows fit. The table
    /// size alone bounds memory use, so idle timeouts need not be short.
    pub(crate) fn evict_idle_flows(
        &mut self,
        wanted: usize,
        engine_counters: &mut EngineCounters,
        now: BootTime,
    ) {
        for _ in self.flow_table.available_capacity()..wanted {
            let Some(id) = self.flow_table.find_longest_idle(now) else { return };
            self.remove_flow(id);
            engine_counters.count_event(Event::FlowEvicted);
        }
    }

    /// Removes a flow from the table and unregisters it.
    pub(crate) fn remove_flow(&mut self, id: FlowId) {
        let flow = self.flow_table.remove(id);
        self.unregister_and_sync_flow(&flow);
    }

    /// Notifies other nodes if a packet confirmed or closed the flow.
    #[inline]
    pub(super) fn sync_state_change(&mut self, id: FlowId, state_change: &StateChange) {
        if state_change.became_closed() {
            self.sync_end(id);
        } else if state_change.became_confirmed()
            && !self.delay_first_sync(id)
            && let Some(outbox) = &mut self.outbox
        {
            let flow = self.flow_table.with_keys(id);
            sync_tracked_flow(outbox.as_mut(), &self.service_and_backend_states, &self.persistence, &flow);
            self.flow_table.set_sync_status(id, SyncStatus::Sent);
        }
    }

    /// Notifies other nodes that a flow has closed. They remove it, unless its end is in doubt.
    fn sync_end(&mut self, id: FlowId) {
        let flow = self.flow_table.get(id);
        if flow.has_doubtful_end() {
            self.sync_uncertain_end(id);
        } else if flow.sync_status() != SyncStatus::Unsent {
            self.sync_removal(&self.flow_table.with_keys(id));
            self.flow_table.set_sync_status(id, SyncStatus::Unsent);
        }
    }

    /// Sends a closed flow whose connection may still be open. Other nodes then stop counting the flow, but keep
    /// it for as long as this node does.
    fn sync_uncertain_end(&mut self, id: FlowId) {
        if let Some(outbox) = &mut self.outbox
            && self.flow_table.get(id).is_synced()
        {
            let flow = self.flow_table.with_keys(id);
            outbox.send(FlowUpdate::Tracked(FlowRecord::from_flow(&self.service_and_backend_states, &flow)));
        }
    }

    /// Sends a new flow to other nodes once the flow is confirmed, for example by a completed
    /// handshake. If other nodes might select a different backend from their Maglev tables, the
    /// flow is sent before confirmation. A rate limit applies to these early updates.
    pub(super) fn sync_new_flow(&mut self, id: FlowId, now: BootTime) {
        let service = self.service_and_backend_states.service(self.flow_table.get(id).service());
        self.sync_flow_if_due(id, service.may_deviate_from_maglev, now);
    }

    /// Like [`Self::sync_new_flow`]. `is_exception` says that other nodes might select a different
    /// backend.
    pub(super) fn sync_flow_if_due(&mut self, id: FlowId, is_exception: bool, now: BootTime) {
        let Some(outbox) = &mut self.outbox else { return };
        let flow = self.flow_table.get(id);
        if !flow.is_synced()
            && (flow.is_confirmed_by_traffic()
                || is_exception && self.unconfirmed_flow_sync_limiter.try_take(now))
        {
            let flow = &self.flow_table.with_keys(id);
            sync_tracked_flow(outbox.as_mut(), &self.service_and_backend_states, &self.persistence, flow);
            self.flow_table.set_sync_status(id, SyncStatus::Sent);
        }
    }

    /// Sends an unconfirmed full-NAT flow to other nodes at once, because in a handover the backend's
    /// reply may arrive at another node.
    ///
    /// A TCP flow is sent as established. If each node sees only one direction of the handshake,
    /// neither would confirm the flow, and an idle connection would expire as half-open.
    pub(super) fn sync_flow_in_handover(&mut self, id: FlowId, now: BootTime) {
        let Some(outbox) = &mut self.outbox else { return };
        let (flow, states) = (self.flow_table.get(id), &self.service_and_backend_states);
        if flow.snat_port().is_none()
            || flow.is_confirmed_by_traffic()
            || !matches!(flow.state(), State::SynSent | State::Udp)
            || states.service(flow.service()).is_active_active
            || !self.unconfirmed_flow_sync_limiter.try_take(now)
        {
            return;
        }
        let mut record = FlowRecord::from_flow(states, &self.flow_table.with_keys(id));
        if flow.state() == State::SynSent {
            record.encoded_flow_state = encoded_state_after_handshake();
        }
        outbox.send(FlowUpdate::TrackedUrgent(record));
        self.flow_table.set_sync_status(id, SyncStatus::Sent);
    }

    /// Notifies other nodes that a flow has ended, if they have the flow or must avoid its SNAT port.
    pub(super) fn sync_removal(&mut self, flow: &Flow) {
        if let Some(outbox) = &mut self.outbox
            && (flow.is_synced() || flow.sync_status() == SyncStatus::Delayed && flow.snat_port().is_some())
        {
            outbox.send(FlowUpdate::for_ended_flow(&self.service_and_backend_states, flow));
        }
    }
}

/// Sends a tracked flow to other nodes. They derive the client's source IP persistence entry from
/// the flow's backend. If this node's own persistence entry points to a different backend, this
/// node sends the entry too.
fn sync_tracked_flow(
    outbox: &mut dyn FlowOutbox,
    states: &ServiceAndBackendStates,
    persistence: &PersistenceTable,
    flow: &Flow,
) {
    outbox.send(FlowUpdate::for_tracked_flow(states, flow));
    if let Some(record) = persistence.export_entry_if_backend_differs(states, flow) {
        outbox.send(FlowUpdate::TrackedUrgent(record));
    }
}
