//! Backend selection: Maglev slots, tracked flows, schedulers and the dead-backend policy. See
//! `docs/internals/engine.md`.

use std::sync::atomic::Ordering;

use super::Admission;
use super::client_rate::ClientConnectionRateLimiter;
use super::contests::SynRoute;
use super::flow_tracker::FlowTracker;
use super::persistence::backend_for_sticky_client;
use super::segments::ClientPacket;
use super::state::{BackendState, ServiceAndBackendStates};
use crate::drops::Reason;
use crate::flow::{Direction, FlowId, FlowKey, Segment, SegmentKind, State};
use crate::plan::{DeadBackendPolicy, Mode, Protocol, Scheduler};
use crate::tables::{ForwardingTables, MaglevSlotBackends, Service};
use crate::time::BootTime;

/// The backend selected for a client's packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct BackendSelection {
    /// Index of the backend in the service's backend list.
    pub(crate) backend_index: u16,
    /// Index of the backend in the engine's array of per-backend runtime state.
    pub(crate) backend_state_index: u32,
    /// The flow's entry in the flow table, if the flow is already tracked.
    pub(crate) tracked_flow: Option<FlowId>,
    /// Whether to start tracking the flow, if it is not tracked yet.
    pub(crate) tracking_requirement: FlowTracking,
    /// Whether the packet is the first of its flow.
    pub(crate) is_first_packet: bool,
    /// Whether the scheduler has chosen the backend for this packet, and was free to choose any.
    pub(crate) is_scheduled: bool,
    /// Whether the backend replaces the scheduler's choice, which other nodes therefore cannot derive.
    pub(crate) is_diverted: bool,
    /// The flow of another connection on the same ports, if the packet is a SYN that contests it.
    pub(crate) contested_flow: Option<FlowId>,
    /// The hash that selected the Maglev slot.
    pub(crate) maglev_hash: u32,
}

/// Whether a flow needs an entry in the flow table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FlowTracking {
    /// The flow needs no entry in the flow table.
    NotNeeded,
    /// Track the flow if the flow table has capacity. An untracked flow still keeps its backend
    /// while the Maglev tables stay the same.
    Optional,
    /// Track the flow or drop the packet, because later packets could otherwise reach another
    /// backend.
    Required,
}

/// How to handle a packet for which no backend was selected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SelectionError {
    Drop(Reason),
    /// Drop the packet and send a TCP reset to the client. If a backend index is given, send a
    /// reset to that backend too.
    Reset(Option<u16>),
    /// The packet belongs to the given tracked connection. Send TCP resets to both its client and
    /// its backend.
    Teardown(FlowId),
    /// Reject the packet as if the port were closed.
    Reject(Reason),
}

impl From<Reason> for SelectionError {
    fn from(reason: Reason) -> SelectionError {
        SelectionError::Drop(reason)
    }
}

/// Selects backends and enforces per-client rate limits.
#[derive(Debug, Default)]
pub(crate) struct BackendSelector {
    client_connection_rate_limiter: ClientConnectionRateLimiter,
}

impl BackendSelector {
    /// Selects the backend for a client's packet to the service at `index`. An existing flow entry
    /// is updated, or removed if the dead-backend policy requires it. The caller creates any new
    /// entry.
    pub(crate) fn choose_backend(
        &mut self,
        flows: &mut FlowTracker,
        tables: &ForwardingTables,
        index: u16,
        key: &FlowKey,
        packet: ClientPacket,
        now: BootTime,
    ) -> Result<BackendSelection, SelectionError> {
        let segment = packet.segment.kind;
        let service = &tables.services()[usize::from(index)];
        let hash = service.maglev_hash(key.client, service.destination_port(key.port));
        let slot = service.backends_for_hash(hash);
        let number = key.service;
        let tcp = service.protocol == Protocol::Tcp;
        // In an untracked UDP service, each datagram goes to the backend that its hash currently
        // selects.
        let needs_flow_lookup = service.tracks_all_flows
            || service.schedules_each_datagram_separately()
            || tcp
                && (slot.has_backend_changed()
                    || service.always_look_up_flows
                    || flows.service_and_backend_states.service(number).tracked_flows > 0);
        if !needs_flow_lookup {
            return match (backend_if_alive(service, slot.current_backend), slot.current_backend) {
                (Some(backend), _) => {
                    let starts_flow = segment == SegmentKind::Syn;
                    let chosen = build_backend_selection(
                        flows,
                        index,
                        backend,
                        FlowTracking::NotNeeded,
                        starts_flow,
                        hash,
                    );
                    Ok(BackendSelection { is_scheduled: starts_flow || !tcp, ..chosen })
                }
                (None, Some(dead)) if tcp && segment != SegmentKind::Syn => {
                    apply_dead_backend_policy(flows, service, index, dead, hash, None)
                }
                (None, _) => Err(no_backend_error(service)),
            };
        }
        let client = key.client.ip();
        // Outside mode `nat`, a stray segment can create the flow of a denied client. It must not admit a SYN.
        if segment == SegmentKind::Syn && service.mode != Mode::Nat && !service.allows_client(client) {
            return Err(Reason::ClientDenied.into());
        }
        if let Some(backend) = packet.backend_of_contesting_syn {
            return Ok(build_backend_selection(flows, index, backend, FlowTracking::NotNeeded, false, hash));
        }
        let mut contested_flow = None;
        let mut contested_backend = None;
        if let Some(id) = flows.flow_table.find(key).filter(|_| !service.schedules_each_datagram_separately())
        {
            match packet.syn.map_or(SynRoute::WithFlow, |syn| flows.route_syn(service, id, syn, now)) {
                SynRoute::WithFlow => {
                    if !service.tracks_all_flows
                        && flows.is_outside_handshake(id, packet.segment)
                        && let Some(backend) = backend_of_untracked_connection(service, slot)
                    {
                        return Ok(build_backend_selection(
                            flows,
                            index,
                            backend,
                            FlowTracking::NotNeeded,
                            false,
                            hash,
                        ));
                    }
                    if let Some(result) =
                        select_for_tracked_flow(flows, service, index, id, packet.segment, now, hash)
                    {
                        return result;
                    }
                }
                SynRoute::Duplicate => return Err(Reason::DuplicateSyn.into()),
                SynRoute::NewFlow => flows.remove_flow(id),
                SynRoute::Schedule => contested_flow = Some(id),
                SynRoute::ToBackend(backend) => {
                    contested_flow = Some(id);
                    contested_backend = Some(backend);
                }
            }
        }
        // Packets of tracked connections never reach this point, so the client access lists and
        // rate limits below do not affect them.
        let starts_flow = matches!(segment, SegmentKind::Syn | SegmentKind::Udp);
        let may_predate_access_list =
            !starts_flow && now < flows.service_and_backend_states.service(number).untracked_flows_until;
        if !service.allows_client(client) && !may_predate_access_list {
            return Err(Reason::ClientDenied.into());
        }
        if starts_flow {
            if service.is_closed_to(client) {
                return Err(SelectionError::Reject(Reason::Maintenance));
            }
            let rate = service.client_rate_limit;
            if service.limits_rate_of(client)
                && !self.client_connection_rate_limiter.try_admit(service.rate_limit_id, client, rate, now)
            {
                return Err(Reason::ClientRate.into());
            }
            let chosen = match contested_backend {
                Some(backend) => {
                    build_backend_selection(flows, index, backend, FlowTracking::NotNeeded, false, hash)
                }
                None => {
                    let persistent = backend_for_sticky_client(flows, (service, index), client, now);
                    select_for_new_flow(flows, service, index, (slot, hash), persistent, packet.is_probe)?
                }
            };
            return Ok(BackendSelection { contested_flow, ..chosen });
        }
        // This is a mid-stream packet of an untracked connection. Assume that the connection
        // started before the Maglev table changed, and prefer the backend from the previous table.
        let backend =
            slot.previous_table_backend.or(slot.current_backend).ok_or(no_backend_error(service))?;
        if service.backends[usize::from(backend)].keeps_flows() {
            let flow_tracking = if service.tracks_all_flows && !service.is_listener() {
                FlowTracking::Required
            } else if (service.tracks_all_flows || slot.has_backend_changed()) && segment != SegmentKind::Rst
            {
                FlowTracking::Optional
            } else {
                FlowTracking::NotNeeded
            };
            return Ok(build_backend_selection(flows, index, backend, flow_tracking, false, hash));
        }
        let persistent = backend_for_sticky_client(flows, (service, index), client, now);
        apply_dead_backend_policy(flows, service, index, backend, hash, persistent)
    }
}

/// Returns the backend of a connection that has no flow, unless that backend has lost its connections.
fn backend_of_untracked_connection(service: &Service, slot: MaglevSlotBackends) -> Option<u16> {
    let backend = slot.previous_table_backend.or(slot.current_backend);
    backend.filter(|backend| service.backends[usize::from(*backend)].keeps_flows())
}

/// Selects the backend of a tracked flow. Returns `None` if the flow's entry was removed from the
/// flow table and the packet starts a new flow.
fn select_for_tracked_flow(
    flows: &mut FlowTracker,
    service: &Service,
    index: u16,
    id: FlowId,
    packet: Segment,
    now: BootTime,
    hash: u32,
) -> Option<Result<BackendSelection, SelectionError>> {
    let flow = flows.flow_table.get(id);
    let segment = packet.kind;
    let is_opening = flow.state() == State::SynSent;
    if flow.is_resetting() {
        return Some(Err(SelectionError::Teardown(id)));
    }
    let number = flow.backend_state_index;
    let backend = flows.service_and_backend_states.backend(number).index_in_service;
    let policy = service.dead_policy(backend);
    // A dead backend keeps no connection whose client still sends its SYN.
    let keeps = policy == DeadBackendPolicy::Keep && !(segment == SegmentKind::Syn && is_opening);
    if let Some(backend) = backend
        && (keeps || service.backends[usize::from(backend)].alive)
    {
        let position = flows.flow_table.position_of(id, packet);
        flows.update_for_packet(id, (segment, position), Direction::ToBackend, service.idle_timeout, now);
        if is_opening
            && !service.mode.rewrites_addresses()
            && flows.flow_table.get(id).state() != State::SynSent
        {
            flows.service_and_backend_states.backend_mut(number).progress.handshakes += 1;
        }
        let starts_flow = false;
        return Some(Ok(BackendSelection {
            backend_index: backend,
            backend_state_index: number,
            tracked_flow: Some(id),
            tracking_requirement: FlowTracking::NotNeeded,
            is_first_packet: starts_flow,
            is_scheduled: false,
            is_diverted: false,
            contested_flow: None,
            maglev_hash: hash,
        }));
    }
    if service.resets_dead_backend_connections_eagerly(backend)
        && segment != SegmentKind::Syn
        && flow.state() != State::Closed
    {
        return Some(Err(SelectionError::Teardown(id)));
    }
    let client = flows.flow_table.key(id).client.ip();
    flows.remove_flow(id);
    match (policy, segment) {
        (_, SegmentKind::Syn) => None,
        (DeadBackendPolicy::Reset, SegmentKind::Udp) => Some(Err(Reason::DeadBackend.into())),
        (DeadBackendPolicy::Reset, _) => Some(Err(SelectionError::Reset(backend))),
        (DeadBackendPolicy::Rehash, SegmentKind::Udp) => None,
        (DeadBackendPolicy::Rehash | DeadBackendPolicy::Keep, _) => {
            let persistent = backend_for_sticky_client(flows, (service, index), client, now);
            Some(rehash_flow(flows, service, index, hash, persistent))
        }
    }
}

/// Selects a backend for the first packet of a flow: the client's `persistent` backend if it has
/// one, and otherwise the choice of the service's scheduler. A probe takes no turn from the clients.
fn select_for_new_flow(
    flows: &mut FlowTracker,
    service: &Service,
    index: u16,
    (slot, hash): (MaglevSlotBackends, u32),
    persistent: Option<u16>,
    is_probe: bool,
) -> Result<BackendSelection, SelectionError> {
    let backend = match service.scheduler {
        _ if persistent.is_some() => persistent,
        Scheduler::Maglev | Scheduler::SourceIp => backend_if_alive(service, slot.current_backend),
        _ if is_probe && let Some(backend) = backend_if_alive(service, slot.current_backend) => Some(backend),
        Scheduler::RoundRobin | Scheduler::PerDatagram => match &service.round_robin_sequence {
            Some(sequence) => Some(sequence.backend_of_turn(take_round_robin_turn(flows, index))),
            None => select_round_robin(flows, service, index, |_, _| true),
        },
        Scheduler::LeastConn => select_least_connections(flows, service, index, |_, _| true),
    };
    let backend = backend.ok_or(no_backend_error(service))?;
    let must_track = !service.schedules_each_datagram_separately()
        && (service.tracks_all_flows || slot.has_backend_changed());
    let flow_tracking = if must_track { FlowTracking::Required } else { FlowTracking::NotNeeded };
    let flow_tracking = make_hashed_tracking_optional(service, slot, flow_tracking);
    let chosen = build_backend_selection(flows, index, backend, flow_tracking, true, hash);
    Ok(BackendSelection { is_scheduled: persistent.is_none(), ..chosen })
}

/// Applies the dead-backend policy to a packet of an untracked connection whose backend is dead.
fn apply_dead_backend_policy(
    flows: &mut FlowTracker,
    service: &Service,
    index: u16,
    backend: u16,
    hash: u32,
    persistent: Option<u16>,
) -> Result<BackendSelection, SelectionError> {
    match service.dead_policy(Some(backend)) {
        DeadBackendPolicy::Reset => Err(SelectionError::Reset(Some(backend))),
        DeadBackendPolicy::Rehash => rehash_flow(flows, service, index, hash, persistent),
        DeadBackendPolicy::Keep => {
            let slot = service.backends_for_hash(hash);
            let flow_tracking = if service.tracks_all_flows || slot.has_backend_changed() {
                FlowTracking::Required
            } else {
                FlowTracking::NotNeeded
            };
            Ok(build_backend_selection(flows, index, backend, flow_tracking, false, hash))
        }
    }
}

/// Selects another backend for a flow. The backend from source IP persistence (`persistent`) takes
/// precedence. Otherwise the current Maglev table decides.
fn rehash_flow(
    flows: &mut FlowTracker,
    service: &Service,
    index: u16,
    hash: u32,
    persistent: Option<u16>,
) -> Result<BackendSelection, SelectionError> {
    let slot = service.backends_for_hash(hash);
    let backend = persistent.or(backend_if_alive(service, slot.current_backend)).ok_or(Reason::NoBackend)?;
    let flow_tracking = if service.tracks_all_flows || slot.has_backend_changed() {
        FlowTracking::Required
    } else {
        FlowTracking::NotNeeded
    };
    Ok(build_backend_selection(flows, index, backend, flow_tracking, false, hash))
}

/// Makes tracking optional for a UDP flow or a connection to a proxy, if the hash alone determines its backend.
/// Such a flow is then forwarded even when the flow table is full.
fn make_hashed_tracking_optional(
    service: &Service,
    slot: MaglevSlotBackends,
    flow_tracking: FlowTracking,
) -> FlowTracking {
    let hashed = service.scheduler.is_hash_based() && service.persistence.is_none();
    let works_untracked = service.protocol == Protocol::Udp || service.is_listener();
    if flow_tracking == FlowTracking::Required && works_untracked && hashed && !slot.has_backend_changed() {
        FlowTracking::Optional
    } else {
        flow_tracking
    }
}

fn build_backend_selection(
    flows: &FlowTracker,
    index: u16,
    backend: u16,
    flow_tracking: FlowTracking,
    starts_flow: bool,
    hash: u32,
) -> BackendSelection {
    let number = flows.service_and_backend_states.backend_state_index(index, backend);
    BackendSelection {
        backend_index: backend,
        backend_state_index: number,
        tracked_flow: None,
        tracking_requirement: flow_tracking,
        is_first_packet: starts_flow,
        is_scheduled: false,
        is_diverted: false,
        contested_flow: None,
        maglev_hash: hash,
    }
}

/// Returns the number of the next turn in a service's round-robin sequence.
fn take_round_robin_turn(flows: &FlowTracker, index: u16) -> u64 {
    let number = flows.service_and_backend_states.service_state_index(index);
    let shared = flows.ebpf_flow_cache.as_ref().and_then(|cache| cache.round_robin_turns(number));
    let counter = shared.unwrap_or(&flows.service_and_backend_states.service(number).round_robin_turns);
    counter.fetch_add(1, Ordering::Relaxed)
}

/// Selects a backend by smooth weighted round robin. Each backend's credit grows by its weight. The
/// backend with the most credit is selected and its credit is reduced by the sum of all weights.
/// Only the backends take part whose index and state `is_candidate` accepts.
pub(super) fn select_round_robin(
    flows: &mut FlowTracker,
    service: &Service,
    index: u16,
    is_candidate: impl Fn(u16, &BackendState) -> bool,
) -> Option<u16> {
    let usable = service.backends.iter().enumerate().filter(|(_, b)| b.weight > 0 && b.alive);
    let backends = usable.map(|(backend, _)| backend);
    select_by_credit(&flows.service_and_backend_states, (service, index), backends, is_candidate)
}

/// Runs one round of [`select_round_robin`] among `backends`.
fn select_by_credit(
    states: &ServiceAndBackendStates,
    (service, index): (&Service, u16),
    backends: impl Iterator<Item = usize>,
    is_candidate: impl Fn(u16, &BackendState) -> bool,
) -> Option<u16> {
    let (numbers, _) = states.backends_of_service(index);
    let add_credit = |backend: usize, amount: i64| {
        let word = states.credit(numbers[backend]);
        let credit = word.load(Ordering::Relaxed).cast_signed() + amount;
        word.store(credit.cast_unsigned(), Ordering::Relaxed);
        credit
    };
    let mut total = 0;
    let mut best: Option<(i64, usize)> = None;
    for backend in backends.filter(|backend| is_candidate(*backend as u16, states.backend(numbers[*backend])))
    {
        let weight = i64::from(service.backends[backend].weight);
        let credit = add_credit(backend, weight);
        total += weight;
        if best.is_none_or(|(most, _)| credit > most) {
            best = Some((credit, backend));
        }
    }
    let (_, backend) = best?;
    add_credit(backend, -total);
    Some(backend as u16)
}

/// Selects the backend with the lowest ratio of open flows (including the new one) to weight.
/// Backends with the same load take turns. All idle backends count as equally loaded, because the
/// one with the highest weight would otherwise get every flow of a quiet service. `packet/bpf/load.h`
/// mirrors this.
pub(super) fn select_least_connections(
    flows: &mut FlowTracker,
    service: &Service,
    index: u16,
    is_candidate: impl Fn(u16, Admission) -> bool,
) -> Option<u16> {
    // A weight of 0 stands for an infinite ratio.
    let mut least_open: u64 = 0;
    let mut least_weight: u64 = 0;
    let mut has_idle_backend = false;
    let shortlist = &mut flows.least_loaded_backends;
    shortlist.clear();
    let (numbers, states) = flows.service_and_backend_states.backends_of_service(index);
    for (backend, (b, number)) in service.backends.iter().zip(numbers).enumerate() {
        let state = &states[*number as usize];
        let open = u64::from(state.load(service.mode));
        let weight = u64::from(b.weight);
        let order = ((open + 1) * least_weight).cmp(&((least_open + 1) * weight));
        if order.is_gt() && open > 0 {
            continue;
        }
        if weight == 0 || !b.alive || !is_candidate(backend as u16, state.admission) {
            continue;
        }
        if order.is_lt() {
            least_open = open;
            least_weight = weight;
            if !has_idle_backend {
                shortlist.clear();
            }
        }
        has_idle_backend |= open == 0;
        shortlist.push(backend);
    }
    select_by_credit(
        &flows.service_and_backend_states,
        (service, index),
        shortlist.iter().copied(),
        |backend, state| {
            let open = u64::from(state.load(service.mode));
            let weight = u64::from(service.backends[usize::from(backend)].weight);
            (open == 0 && least_open == 0) || (open + 1) * least_weight == (least_open + 1) * weight
        },
    )
}

/// Decides how to handle a packet when no backend is available. The `reset` policy rejects the
/// client, which then tries another address or reports an error. The other policies let the client
/// retry until a backend recovers.
fn no_backend_error(service: &Service) -> SelectionError {
    match service.dead_backend_policy {
        DeadBackendPolicy::Reset => SelectionError::Reject(Reason::NoBackend),
        DeadBackendPolicy::Rehash | DeadBackendPolicy::Keep => Reason::NoBackend.into(),
    }
}

/// Returns `backend` if it is alive.
pub(super) fn backend_if_alive(service: &Service, backend: Option<u16>) -> Option<u16> {
    backend.filter(|&b| service.backends[usize::from(b)].alive)
}
