//! Per-service and per-backend state that survives changes of the forwarding plan: counters, flow
//! counts and scheduler credits.
//!
//! Each state has a *state number*, which flows refer to. A state is kept as long as a flow refers
//! to it, so a plan change never has to touch flows. A flow detects that its backend was removed
//! because the state no longer has a table index. A service or backend that returns with a
//! different address gets a new state.

use std::collections::{HashMap, HashSet};
use std::net::IpAddr;
use std::num::NonZeroU8;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use super::Admission;
use super::flow_estimator::FlowCountEstimator;
use super::refusals::RecentRefusals;
use super::rotation::Rotation;
use super::shared_loads::SharedLoads;
use super::token_bucket::TokenBucket;
use super::traffic::UserSpaceBackendCounters;
use crate::counters::{BackendCounters, ConnectionProgress, FlowFailureReason};
use crate::flow::{FlowEntry, FlowKey, IdleTimeouts, State, UDP_TIMEOUT_AFTER_RESPONSE};
use crate::hash;
use crate::plan::{Mode, PersistencePeer, Protocol, Scheduler};
use crate::tables::{Backend, ForwardingTables, HASH_SEED, Service};
use crate::time::BootTime;

/// Runtime state of a service.
#[derive(Debug)]
pub(crate) struct ServiceState {
    /// Service ID, VIP, port, protocol and mode. The port is 0 for a port-range service, so that
    /// flows survive a change of the range.
    identity: (u32, IpAddr, u16, Protocol, Mode),
    /// Index of the service in the active forwarding tables, or `None` if it has been removed.
    pub(crate) forwarding_table_index: Option<u16>,
    /// Number of tracked flows.
    pub(crate) tracked_flows: u32,
    /// Whether the eBPF program's counters at this index still belong to an earlier service.
    pub(crate) has_stale_ebpf_counters: bool,
    /// The number of round-robin turns, unless the eBPF program counts them.
    pub(crate) round_robin_turns: AtomicU64,
    pub(crate) rotation: Rotation,
    /// The service's equal part of the limit on new flows, which other services cannot use up.
    pub(crate) new_flow_share: TokenBucket,
    /// Copy of [`Service::may_deviate_from_maglev`] from the active forwarding tables.
    pub(crate) may_deviate_from_maglev: bool,
    /// Whether the service's VIP group is active-active. If so, other nodes forward the service's
    /// traffic at the same time.
    pub(crate) is_active_active: bool,
    /// The prefix length and timeout of [`Service::persistence`] in the active forwarding tables.
    pub(crate) persistence: Option<(NonZeroU8, Duration)>,
    /// The services that share that persistence.
    pub(crate) persistence_peers: Arc<[PersistencePeer]>,
    /// Copy of [`Service::idle_timeout`] from the active forwarding tables.
    pub(crate) idle_timeout: Duration,
    /// Copy of [`Service::tracks_udp_only_for_nat`] from the active forwarding tables.
    is_udp_tracked_only_for_nat: bool,
    /// Until this time, connections may exist that began while the service did not track all flows.
    pub(crate) untracked_flows_until: BootTime,
    /// The new clients that reached no backend, indexed by [`FlowFailureReason`].
    pub(crate) rejections: [u64; FlowFailureReason::ALL.len()],
}

/// Runtime state of one backend of a service.
#[derive(Debug)]
pub(crate) struct BackendState {
    identity: (u32, u32, IpAddr, u16),
    /// Index of the backend in its service's list in the active forwarding tables, or `None` if it
    /// has been removed.
    pub(crate) index_in_service: Option<u16>,
    /// A generation counter that changes when this array element is reused for another backend.
    /// Code that keeps only the element's index, such as the fragment cache, compares the
    /// generation to detect a stale index.
    pub(crate) reuse_generation: u32,
    /// Number of tracked flows.
    pub(crate) tracked_flows: u32,
    /// Number of tracked flows that are closed and only wait for late segments.
    pub(crate) closed_flows: u32,
    /// Number of tracked flows that one side has closed.
    closing_flows: u32,
    /// Number of tracked flows whose handshake is incomplete.
    opening_flows: u32,
    /// Number of new connections that have no flow yet, because they contest the flow of an older one.
    contesting_connections: u32,
    /// The time at which this backend stopped receiving new flows, for example because of a drain.
    /// It is set only while other backends still receive new flows, and not while UDP sessions stay.
    pub(crate) draining_since: Option<BootTime>,
    /// The backend's signed credit in smooth weighted round robin, unless the eBPF program shares it.
    round_robin_credit: AtomicU64,
    /// The mode of the backend's service, if its scheduler is `least_conn`.
    least_conn_mode: Option<Mode>,
    /// The number of consecutive searches that found neither a free nor a closed SNAT port.
    pub(crate) failed_snat_searches: u32,
    pub(crate) flow_estimator: FlowCountEstimator,
    pub(crate) packets: u64,
    pub(crate) bytes: u64,
    pub(crate) return_packets: u64,
    pub(crate) return_bytes: u64,
    pub(crate) new_flows: u64,
    pub(crate) progress: ConnectionProgress,
    pub(crate) admission: Admission,
    /// Counts the flows for which the scheduler chose this backend while it was not fully admitted.
    pub(crate) flows_during_trial: u32,
    pub(crate) recent_refusals: RecentRefusals,
}

impl BackendState {
    /// Returns the number of tracked flows that are not closed.
    pub(crate) fn open_flows(&self) -> u32 {
        self.tracked_flows.saturating_sub(self.closed_flows)
    }

    /// Returns the number of connections that a drain waits for, apart from the untracked ones.
    fn open_connections(&self) -> u32 {
        self.open_flows() + self.contesting_connections
    }

    /// Returns the number of connections that `least_conn` compares. If the backend's FIN bypasses this node,
    /// a flow stops counting at the client's FIN.
    pub(crate) fn load(&self, mode: Mode) -> u32 {
        self.open_connections().saturating_sub(if mode.rewrites_addresses() { 0 } else { self.closing_flows })
    }

    /// Returns the counter of the flows in `state`, if there is one.
    fn flow_count_mut(&mut self, state: State) -> Option<&mut u32> {
        match state {
            State::Closed => Some(&mut self.closed_flows),
            State::Closing => Some(&mut self.closing_flows),
            State::SynSent => Some(&mut self.opening_flows),
            State::Established | State::Udp => None,
        }
    }

    fn enter_state(&mut self, state: State) {
        if let Some(count) = self.flow_count_mut(state) {
            *count += 1;
        }
    }

    fn leave_state(&mut self, state: State) {
        if let Some(count) = self.flow_count_mut(state) {
            *count = count.saturating_sub(1);
        }
    }
}

/// Returns whether the old and the new configuration of a service have identical backends. If so,
/// the backends' runtime state can be reused.
fn have_same_backends(a: &Service, b: &Service) -> bool {
    let identity = |b: &Backend| (b.id, b.address, b.port);
    a.backends.iter().map(identity).eq(b.backends.iter().map(identity))
}

/// Holds all service and backend states, and maps the active forwarding tables to them.
#[derive(Debug, Default)]
pub(crate) struct ServiceAndBackendStates {
    services: Vec<ServiceState>,
    free_service_state_indexes: Vec<u32>,
    backends: Vec<BackendState>,
    free_backend_state_indexes: Vec<u32>,
    /// Has one element for each service in the active forwarding tables. An element holds the
    /// indexes of the runtime states of the service and its backends.
    state_indexes_by_active_service: Vec<(u32, Box<[u32]>)>,
    /// The states of the backends that had flows when they were removed or changed their address.
    former_backends: Vec<u32>,
    last_backend_generation: u32,
    pub(super) shared_loads: SharedLoads,
}

impl ServiceAndBackendStates {
    /// Maps a service's `index` in the active forwarding tables to the index of its runtime state.
    #[inline]
    pub(crate) fn service_state_index(&self, index: u16) -> u32 {
        self.state_indexes_by_active_service[usize::from(index)].0
    }

    /// Maps a backend's position in the active forwarding tables to the index of its runtime state.
    #[inline]
    pub(crate) fn backend_state_index(&self, service: u16, backend: u16) -> u32 {
        self.state_indexes_by_active_service[usize::from(service)].1[usize::from(backend)]
    }

    #[inline]
    pub(crate) fn service(&self, number: u32) -> &ServiceState {
        &self.services[number as usize]
    }

    pub(crate) fn service_mut(&mut self, number: u32) -> &mut ServiceState {
        &mut self.services[number as usize]
    }

    #[inline]
    pub(crate) fn backend(&self, number: u32) -> &BackendState {
        &self.backends[number as usize]
    }

    #[inline]
    pub(crate) fn backend_mut(&mut self, number: u32) -> &mut BackendState {
        &mut self.backends[number as usize]
    }

    /// Returns the state indexes of an active service's backends, and the states that they index.
    pub(crate) fn backends_of_service(&self, service: u16) -> (&[u32], &[BackendState]) {
        (&self.state_indexes_by_active_service[usize::from(service)].1, &self.backends)
    }

    /// Returns a backend's signed credit in smooth weighted round robin.
    #[inline]
    pub(super) fn credit(&self, number: u32) -> &AtomicU64 {
        let backend = self.backend(number);
        let shared = backend.least_conn_mode.and_then(|_| self.shared_loads.credit(number));
        shared.unwrap_or(&backend.round_robin_credit)
    }

    /// Tells the eBPF program a backend's load, if `least_conn` compares it.
    #[inline]
    pub(super) fn publish_load(&mut self, number: u32) {
        if let Some(backend) = self.backends.get(number as usize)
            && let Some(mode) = backend.least_conn_mode
        {
            self.shared_loads.publish(number, backend.load(mode));
        }
    }

    /// Starts or stops sharing a backend's load and credit, as the scheduler of `service` requires.
    fn follow_scheduler(&mut self, number: u32, service: &Service) {
        let mode = (service.scheduler == Scheduler::LeastConn).then_some(service.mode);
        if std::mem::replace(&mut self.backend_mut(number).least_conn_mode, mode) != mode {
            self.credit(number).store(0, Ordering::Relaxed);
            self.publish_load(number);
        }
    }

    /// Returns the hash of a tracked flow's 5-tuple. It is constant for the life of the flow,
    /// because the VIP, port and protocol are part of the service's identity.
    pub(crate) fn flow_hash(&self, key: &FlowKey) -> u32 {
        let FlowKey { service, port: client_destination_port, client } = *key;
        let (_, vip, single_port, protocol, _) = self.services[service as usize].identity;
        let port = if single_port == 0 { client_destination_port } else { single_port };
        hash::hash_flow(HASH_SEED, client.ip(), client.port(), vip, port, protocol.number())
    }

    /// Returns the ID of the service whose runtime state is at index `number`.
    pub(crate) fn service_id(&self, number: u32) -> u32 {
        self.services[number as usize].identity.0
    }

    /// Returns the ID of the backend whose runtime state is at index `number`.
    pub(crate) fn backend_id(&self, number: u32) -> u32 {
        self.backends[number as usize].identity.1
    }

    /// Maps the index of a service's runtime state to the service's index in the active forwarding
    /// tables. Returns `None` if `number` is unknown or the service has been removed.
    pub(crate) fn active_service_index(&self, number: u32) -> Option<u16> {
        self.services.get(number as usize)?.forwarding_table_index
    }

    /// Returns the VIP group of a service, or `None` if the service has been removed. `service` is
    /// the index of the service's runtime state.
    pub(crate) fn service_vip_group(&self, tables: &ForwardingTables, service: u32) -> Option<u32> {
        let index = self.service(service).forwarding_table_index?;
        Some(tables.services()[usize::from(index)].group_id)
    }

    /// Returns a backend's address and port, and whether the backend is still configured. `number`
    /// is the index of the backend's runtime state. Returns `None` if `service` has no such
    /// backend.
    pub(crate) fn backend_endpoint(&self, service: u32, number: u32) -> Option<(IpAddr, u16, bool)> {
        let state = self.backends.get(number as usize)?;
        let (of, _, address, port) = state.identity;
        (of == service).then_some((address, port, state.index_in_service.is_some()))
    }

    /// Returns each address and port from an earlier configuration at which backend `id` still has flows.
    /// `service` is the index of the service's runtime state.
    pub(crate) fn former_backend_endpoints(
        &self,
        service: u32,
        id: u32,
    ) -> impl Iterator<Item = (IpAddr, u16)> {
        let former = self.former_backends.iter().map(|number| self.backend(*number));
        let matching =
            former.filter(move |b| b.tracked_flows > 0 && (b.identity.0, b.identity.1) == (service, id));
        matching.map(|b| (b.identity.2, b.identity.3))
    }

    /// Returns whether the backend whose runtime state has this index is still configured and
    /// keeps its flows.
    pub(crate) fn is_backend_alive(&self, tables: &ForwardingTables, number: u32) -> bool {
        let state = self.backend(number);
        let place = self.service(state.identity.0).forwarding_table_index.zip(state.index_in_service);
        place.is_some_and(|(service, backend)| {
            tables.services()[usize::from(service)].backends[usize::from(backend)].keeps_flows()
        })
    }

    /// Returns a backend's service if the backend's connections must be closed. The backend must be
    /// down or removed, and [`Service::resets_dead_backend_connections_eagerly`] must be true.
    /// `number` is the index of the backend's runtime state.
    pub(crate) fn service_if_backend_needs_teardown<'a>(
        &self,
        tables: &'a ForwardingTables,
        number: u32,
    ) -> Option<&'a Service> {
        let state = self.backend(number);
        let service = &tables.services()[usize::from(self.service(state.identity.0).forwarding_table_index?)];
        let is_dead = match state.index_in_service {
            Some(index) => !service.backends[usize::from(index)].alive,
            None => state.tracked_flows > 0,
        };
        (is_dead && service.resets_dead_backend_connections_eagerly(state.index_in_service))
            .then_some(service)
    }

    /// Returns the idle timeouts for a flow, given the service's configured timeout `open`.
    #[inline]
    pub(crate) fn idle_timeouts(&self, flow: &FlowEntry, open: Duration) -> IdleTimeouts {
        if flow.state() == State::Udp && self.service(flow.service()).is_udp_tracked_only_for_nat {
            return IdleTimeouts { udp_after_response: UDP_TIMEOUT_AFTER_RESPONSE.min(open), ..open.into() };
        }
        open.into()
    }

    /// Returns whether an active UDP flow must move to another backend. It must move once its
    /// backend has been draining for a whole idle timeout. Senders of logs and metrics never pause,
    /// so a drain would otherwise never finish.
    pub(crate) fn must_leave_draining_backend(&self, flow: &FlowEntry, now: BootTime) -> bool {
        flow.state() == State::Udp
            && self
                .backend(flow.backend_state_index)
                .draining_since
                .is_some_and(|since| now.since(since) >= flow.idle_timeout())
    }

    /// Counts a newly tracked flow.
    pub(crate) fn add_flow(&mut self, flow: &FlowEntry) {
        self.services[flow.service() as usize].tracked_flows += 1;
        let backend = &mut self.backends[flow.backend_state_index as usize];
        backend.tracked_flows += 1;
        backend.enter_state(flow.state());
        self.publish_load(flow.backend_state_index);
    }

    /// Stops counting a removed flow.
    pub(crate) fn remove_flow(&mut self, flow: &FlowEntry) {
        let service = &mut self.services[flow.service() as usize];
        service.tracked_flows = service.tracked_flows.saturating_sub(1);
        let backend = &mut self.backends[flow.backend_state_index as usize];
        backend.tracked_flows = backend.tracked_flows.saturating_sub(1);
        backend.leave_state(flow.state());
        self.publish_load(flow.backend_state_index);
    }

    /// Updates the closed-flow count of `backend` after one of its flows changed state.
    #[inline]
    pub(crate) fn update_closed_flow_count(&mut self, backend: u32, before: State, after: State) {
        if before == after {
            return;
        }
        let state = &mut self.backends[backend as usize];
        state.leave_state(before);
        state.enter_state(after);
        self.publish_load(backend);
    }

    /// Counts a new connection that contests a flow.
    pub(super) fn add_contesting_connection(&mut self, backend: u32) {
        self.backend_mut(backend).contesting_connections += 1;
        self.publish_load(backend);
    }

    /// Stops counting a contesting connection, which has ended or has got a flow of its own.
    pub(super) fn remove_contesting_connection(&mut self, backend: u32) {
        self.backend_mut(backend).contesting_connections -= 1;
        self.publish_load(backend);
    }

    /// Finds or creates the states for `tables`, which replace `old`. This runs on the packet
    /// thread, so a service with unchanged backends needs no per-backend lookups.
    pub(crate) fn swap_forwarding_tables(
        &mut self,
        old: &ForwardingTables,
        tables: &ForwardingTables,
        now: BootTime,
    ) {
        let before = old.services().iter().zip(std::mem::take(&mut self.state_indexes_by_active_service));
        let mut before: HashMap<u32, (&Service, Box<[u32]>)> =
            before.map(|(service, (number, backends))| (number, (service, backends))).collect();
        self.services.iter_mut().for_each(|s| s.forwarding_table_index = None);
        self.backends.iter_mut().for_each(|b| b.index_in_service = None);
        // Skip the free elements of the service array. They still contain the identity of a removed
        // service, so the lookup could match them by mistake.
        let free: HashSet<u32> = self.free_service_state_indexes.iter().copied().collect();
        let numbered = self.services.iter().enumerate().map(|(number, s)| (s.identity, number as u32));
        let known: HashMap<_, u32> = numbered.filter(|(_, number)| !free.contains(number)).collect();
        let mut known_backends = None;

        let mut active = Vec::with_capacity(tables.services().len());
        for (index, service) in tables.services().iter().enumerate() {
            let port = service.last_port.map_or(service.port, |_| 0);
            let identity = (service.id, service.vip, port, service.protocol, service.mode);
            let number = known.get(&identity).copied().unwrap_or_else(|| self.new_service(identity));
            let state = &mut self.services[number as usize];
            (state.forwarding_table_index, state.may_deviate_from_maglev) =
                (Some(index as u16), service.may_deviate_from_maglev());
            state.is_active_active = service.all_active;
            state.idle_timeout = service.idle_timeout;
            state.persistence = service.persistence.as_ref().map(|p| (p.prefix_len, p.timeout));
            state.persistence_peers =
                service.persistence.as_ref().map(|p| p.peers.clone()).unwrap_or_default();
            state.is_udp_tracked_only_for_nat = service.tracks_udp_only_for_nat;
            if let Some((untracked, _)) = before.get(&number).filter(|(before, _)| !before.tracks_all_flows) {
                state.untracked_flows_until = now.plus(untracked.idle_timeout);
            }
            let numbers = match before.remove(&number) {
                Some((before, numbers)) if have_same_backends(before, service) => numbers,
                _ => {
                    let known = known_backends.get_or_insert_with(|| self.backends_by_identity());
                    self.assign_backend_state_indexes(number, service, known)
                }
            };
            let has_others = service.backends.iter().any(|b| b.weight > 0);
            for (index, &number) in numbers.iter().enumerate() {
                let backend = &mut self.backends[number as usize];
                let keeps_sessions = service.has_udp_sessions && service.backends[index].alive;
                let is_draining = has_others && service.backends[index].weight == 0 && !keeps_sessions;
                if !service.allows_exclusions() {
                    backend.admission = Admission::Full;
                }
                backend.draining_since = is_draining.then(|| backend.draining_since.unwrap_or(now));
                backend.index_in_service = Some(index as u16);
                self.follow_scheduler(number, service);
            }
            active.push((number, numbers));
        }
        self.state_indexes_by_active_service = active;
        self.free_unused_states();
        let former =
            (0..).zip(&self.backends).filter(|(_, b)| b.index_in_service.is_none() && b.tracked_flows > 0);
        self.former_backends = former.map(|(number, _)| number).collect();
    }

    fn backends_by_identity(&self) -> HashMap<(u32, u32, IpAddr, u16), u32> {
        let free: HashSet<u32> = self.free_backend_state_indexes.iter().copied().collect();
        let numbered = self.backends.iter().enumerate().map(|(number, b)| (b.identity, number as u32));
        numbered.filter(|(_, number)| !free.contains(number)).collect()
    }

    fn assign_backend_state_indexes(
        &mut self,
        service_number: u32,
        service: &Service,
        known: &HashMap<(u32, u32, IpAddr, u16), u32>,
    ) -> Box<[u32]> {
        let number = |b: &Backend| {
            let identity = (service_number, b.id, b.address, b.port);
            known.get(&identity).copied().unwrap_or_else(|| self.new_backend(identity))
        };
        service.backends.iter().map(number).collect()
    }

    fn new_service(&mut self, identity: (u32, IpAddr, u16, Protocol, Mode)) -> u32 {
        let state = ServiceState {
            identity,
            forwarding_table_index: None,
            tracked_flows: 0,
            may_deviate_from_maglev: false,
            has_stale_ebpf_counters: true,
            round_robin_turns: AtomicU64::new(0),
            rotation: Rotation::default(),
            new_flow_share: TokenBucket::new(0),
            is_active_active: false,
            persistence: None,
            persistence_peers: Arc::default(),
            idle_timeout: Duration::ZERO,
            is_udp_tracked_only_for_nat: false,
            untracked_flows_until: BootTime(0),
            rejections: Default::default(),
        };
        if let Some(number) = self.free_service_state_indexes.pop() {
            self.services[number as usize] = state;
            return number;
        }
        self.services.push(state);
        self.services.len() as u32 - 1
    }

    fn new_backend(&mut self, identity: (u32, u32, IpAddr, u16)) -> u32 {
        self.last_backend_generation = self.last_backend_generation.wrapping_add(1);
        let state = BackendState {
            identity,
            index_in_service: None,
            reuse_generation: self.last_backend_generation,
            tracked_flows: 0,
            closed_flows: 0,
            closing_flows: 0,
            opening_flows: 0,
            contesting_connections: 0,
            draining_since: None,
            round_robin_credit: AtomicU64::new(0),
            least_conn_mode: None,
            failed_snat_searches: 0,
            flow_estimator: FlowCountEstimator::default(),
            packets: 0,
            bytes: 0,
            return_packets: 0,
            return_bytes: 0,
            new_flows: 0,
            progress: ConnectionProgress::default(),
            admission: Admission::Full,
            flows_during_trial: 0,
            recent_refusals: RecentRefusals::default(),
        };
        if let Some(number) = self.free_backend_state_indexes.pop() {
            self.backends[number as usize] = state;
            return number;
        }
        self.backends.push(state);
        self.backends.len() as u32 - 1
    }

    /// Frees the service and backend states that neither the forwarding tables nor any flow refers
    /// to.
    fn free_unused_states(&mut self) {
        let services = self
            .services
            .iter()
            .enumerate()
            .filter(|(_, s)| s.forwarding_table_index.is_none() && s.tracked_flows == 0);
        self.free_service_state_indexes = services.map(|(number, _)| number as u32).collect();
        let backends =
            self.backends.iter().enumerate().filter(|(_, b)| {
                b.index_in_service.is_none() && b.tracked_flows + b.contesting_connections == 0
            });
        self.free_backend_state_indexes = backends.map(|(number, _)| number as u32).collect();
        for &number in &self.free_backend_state_indexes {
            self.backends[number as usize].reuse_generation = 0;
        }
    }

    /// Returns the length of the array of per-backend runtime state, including unused elements.
    pub(crate) fn backend_state_count(&self) -> u32 {
        self.backends.len() as u32
    }

    /// Returns the length of the array of per-service runtime state, including unused elements.
    pub(crate) fn service_state_count(&self) -> u32 {
        self.services.len() as u32
    }

    /// Sets the admission of the listed backends, by ID, and admits all others fully.
    pub(crate) fn set_admissions(&mut self, tables: &ForwardingTables, admissions: &HashMap<u32, Admission>) {
        for backend in &mut self.backends {
            let index = self.services[backend.identity.0 as usize].forwarding_table_index;
            let is_allowed =
                index.is_some_and(|index| tables.services()[usize::from(index)].allows_exclusions());
            backend.admission =
                admissions.get(&backend.identity.1).copied().filter(|_| is_allowed).unwrap_or_default();
        }
    }

    /// Returns [`Counters::rejections`](crate::counters::Counters::rejections).
    pub(crate) fn rejections(&self) -> Vec<(u32, FlowFailureReason, u64)> {
        let active = self.state_indexes_by_active_service.iter().map(|(number, _)| self.service(*number));
        let counts = active.flat_map(|service| {
            FlowFailureReason::ALL
                .map(|reason| (service.identity.0, reason, service.rejections[reason as usize]))
        });
        counts.filter(|(.., count)| *count > 0).collect()
    }

    /// Returns the counters of the backends in the active forwarding tables. `untracked_flows`
    /// returns a backend's estimated number of untracked flows, and may add to its counters.
    pub(crate) fn counters(
        &self,
        tables: &ForwardingTables,
        mut untracked_flows: impl FnMut(u32, &mut UserSpaceBackendCounters<'_>) -> u64,
    ) -> Vec<BackendCounters> {
        let mut counters = Vec::new();
        for (service, (_, numbers)) in tables.services().iter().zip(&self.state_indexes_by_active_service) {
            for (backend, &number) in service.backends.iter().zip(numbers) {
                let state = self.backend(number);
                let own = BackendCounters {
                    service: service.id,
                    backend: backend.id,
                    packets: state.packets,
                    bytes: state.bytes,
                    return_packets: state.return_packets,
                    return_bytes: state.return_bytes,
                    new_flows: state.new_flows,
                    flows: u64::from(state.open_flows()),
                    active_flows: u64::from(state.open_connections()),
                    unestablished_flows: u64::from(
                        state.opening_flows + state.closing_flows + state.contesting_connections,
                    ),
                    progress: state.progress,
                };
                let mut own =
                    UserSpaceBackendCounters { flow_estimator: &state.flow_estimator, counters: own };
                let untracked_flows = untracked_flows(number, &mut own);
                counters.push(BackendCounters {
                    active_flows: own.counters.active_flows + untracked_flows,
                    ..own.counters
                });
            }
        }
        counters.sort_by_key(|c| (c.service, c.backend));
        counters
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;
    use std::time::Duration;

    use proptest::prelude::*;

    use super::*;
    use crate::plan::{BackendPlan, DeadBackendPolicy, ForwardingPlan, GroupPlan, Scheduler, ServicePlan};

    /// A compact description of a test configuration. Each service is a tuple of its ID, port and
    /// backends. Each backend is a tuple of its ID and the last byte of its address.
    type ServicesWithBackends = Vec<(u32, u16, Vec<(u32, u8)>)>;

    fn build_tables_for_services(shape: &ServicesWithBackends) -> Option<ForwardingTables> {
        let vip: IpAddr = Ipv4Addr::new(192, 0, 2, 100).into();
        let group = GroupPlan {
            id: 1,
            name: String::new(),
            vips: vec![vip],
            inside_vips: vec![],
            snat_addresses: vec![],
            gateways: Vec::new(),
            backend_addresses: Vec::new(),
            all_active: false,
            local_delivery: None,
        };
        let backend = |&(id, host): &(u32, u8)| BackendPlan {
            id,
            name: String::new(),
            address: Ipv4Addr::new(10, 0, 0, host).into(),
            port: 80,
            weight: 0,
            previous_maglev_weight: 0,
            alive: true,
            dead_policy: None,
            hashed_address: None,
            is_removed_from_config: false,
        };
        let service = |(id, port, backends): &(u32, u16, Vec<(u32, u8)>)| ServicePlan {
            id: *id,
            name: String::new(),
            group_id: 1,
            vip,
            port: *port,
            last_port: None,
            protocol: Protocol::Tcp,
            mode: Mode::Dsr,
            scheduler: Scheduler::Maglev,
            dead_backend_policy: DeadBackendPolicy::Reset,
            track_udp: false,
            track_tcp: false,
            persistence: None,
            tcp_idle_timeout: Duration::from_secs(60),
            udp_idle_timeout: Duration::from_secs(60),
            backends: backends.iter().map(|b| BackendPlan { port: *port, ..backend(b) }).collect(),
            client_rules: Vec::new(),
            client_lists: Vec::new(),
            shared_rate_limit: None,
            maintenance_clients: None,
            blocked_clients: Default::default(),
            has_udp_sessions: false,
            client_rate_limit: 0,
            unlimited_clients: Vec::new(),
            passive_checks: false,
            always_look_up_flows: false,
            maglev_keyed_by_address: (false, false),
        };
        let services = shape.iter().map(service).collect();
        ForwardingTables::compile(ForwardingPlan { revision: 1, groups: vec![group], services }, None).ok()
    }

    fn arbitrary_service_config_sequence()
    -> impl Strategy<Value = Vec<(ServicesWithBackends, Vec<prop::sample::Index>)>> {
        let backends =
            prop::collection::btree_map(0u32..4, 1u8..3, 0..4).prop_map(|b| b.into_iter().collect());
        let services = prop::collection::btree_map(0u32..4, (80u16..83, backends), 0..4);
        let shape = services.prop_map(|s| s.into_iter().map(|(id, (port, b))| (id, port, b)).collect());
        let held = prop::collection::vec(any::<prop::sample::Index>(), 0..3);
        prop::collection::vec((shape, held), 1..12)
    }

    proptest! {
        /// Checks the indexes of backends across configuration changes. A backend keeps its index
        /// while it is configured, an index is not reused while a flow refers to it, and no two
        /// backends have the same index.
        #[test]
        fn state_numbers_are_stable_and_unique_across_plan_changes(shapes in arbitrary_service_config_sequence()) {
            let mut states = ServiceAndBackendStates::default();
            let mut old = ForwardingTables::default();
            let mut last: HashMap<_, u32> = HashMap::new();
            // The backends that still have flows. The key is the backend's index, and the value is
            // its service, ID, address and port.
            let mut held: HashMap<u32, (u32, u32, IpAddr, u16)> = HashMap::new();
            for (shape, holds) in shapes {
                let Some(new) = build_tables_for_services(&shape) else { continue };
                states.swap_forwarding_tables(&old, &new, BootTime(0));
                let mut here = HashMap::new();
                for (index, service) in new.services().iter().enumerate() {
                    let index = index as u16;
                    let number = states.service_state_index(index);
                    prop_assert_eq!(states.service(number).forwarding_table_index, Some(index));
                    for (place, backend) in service.backends.iter().enumerate() {
                        let place = place as u16;
                        let of_backend = states.backend_state_index(index, place);
                        prop_assert_eq!(states.backend(of_backend).index_in_service, Some(place));
                        prop_assert_eq!(
                            states.backend(of_backend).identity,
                            (number, backend.id, backend.address, backend.port)
                        );
                        here.insert((service.id, service.port, backend.id, backend.address), of_backend);
                    }
                }
                let mut numbers: Vec<u32> = here.values().copied().collect();
                numbers.sort_unstable();
                numbers.dedup();
                prop_assert_eq!(numbers.len(), here.len());
                for (identity, number) in &here {
                    if let Some(before) = last.get(identity) {
                        prop_assert_eq!(before, number);
                    }
                }
                for (number, identity) in &held {
                    prop_assert_eq!(&states.backend(*number).identity, identity);
                }
                // Add flows to some backends, and remove one flow.
                for hold in holds {
                    if numbers.is_empty() {
                        break;
                    }
                    let number = numbers[hold.index(numbers.len())];
                    if held.contains_key(&number) {
                        continue;
                    }
                    let identity = states.backend(number).identity;
                    held.insert(number, identity);
                    states.backend_mut(number).tracked_flows += 1;
                    states.services[identity.0 as usize].tracked_flows += 1;
                }
                if held.len() > 3 {
                    let number = *held.keys().min().unwrap();
                    let (service, ..) = held.remove(&number).unwrap();
                    states.backend_mut(number).tracked_flows -= 1;
                    states.services[service as usize].tracked_flows -= 1;
                }
                (old, last) = (new, here);
            }
        }
    }
}
