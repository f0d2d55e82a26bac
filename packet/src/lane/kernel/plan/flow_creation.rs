//! Decides for which services the eBPF program creates flows, and how it schedules them.

use std::net::IpAddr;
use std::sync::Arc;

use super::snat_sources::SnatPool;
use crate::engine::{FIRST_UPPER_SNAT_PORT, SNAT_PORT_MIN};
use crate::flow::State;
use crate::lane::kernel::abi;
use crate::plan::{Mode, Scheduler};
use crate::round_robin::RoundRobinSequence;
use crate::tables::{ForwardingTables, Service};

/// The eBPF program creates a service's flows only if the service has at most this many SNAT
/// addresses. The limit keeps the total number of ports within 32 bits. A group cannot have more
/// addresses anyway.
const MAX_SNAT_ADDRESSES: usize = 1024;

/// Returns whether the eBPF program can admit and schedule a service's tracked flows.
pub(super) fn can_schedule_flows(service: &Service) -> bool {
    let selects = service.scheduler.is_hash_based()
        || service.persistence.is_some()
        || service.round_robin_sequence.is_some()
        || compares_loads(service);
    let admits = service.client_rate_limit == 0
        && service.maintenance_clients.is_none()
        && (service.client_filter.is_none() || access_list_for_ebpf(service).is_some());
    selects && admits && service.last_port.is_none() && service.tracks_new_flows()
}

/// Returns the flags of [`abi::VipEntry`] that control the creation of flows.
pub(super) fn flow_creation_flags(service: &Service, snat_pool: &SnatPool) -> u16 {
    let is_nat = service.mode == Mode::Nat;
    if !can_schedule_flows(service) || is_nat && snat_pool.addresses_per_list() == 0 {
        0
    } else if service.persistence.is_none() && !service.scheduler.is_hash_based() {
        abi::ENTRY_CREATES_FLOWS | abi::ENTRY_NEEDS_FLOW_SYNC | abi::ENTRY_HAS_STATEFUL_SCHEDULER
    } else if !is_nat && service.may_deviate_from_maglev() {
        abi::ENTRY_CREATES_FLOWS | abi::ENTRY_NEEDS_FLOW_SYNC
    } else {
        abi::ENTRY_CREATES_FLOWS
    }
}

/// The table of a stateful scheduler, which takes the place of the service's Maglev table in the BPF maps.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Schedule {
    Turns(Arc<RoundRobinSequence>),
    /// The index and the weight of each backend that `least_conn` may select.
    Weights(Vec<(u16, u32)>),
}

impl Schedule {
    /// With persistence, only the engine schedules new clients.
    pub(super) fn for_service(service: &Service) -> Option<Schedule> {
        match &service.round_robin_sequence {
            Some(sequence) if service.persistence.is_none() => Some(Schedule::Turns(Arc::clone(sequence))),
            _ => compares_loads(service).then(|| Schedule::Weights(usable_backends(service).collect())),
        }
    }

    /// Returns the number of turns or backends.
    pub(super) fn size(&self) -> u32 {
        match self {
            Schedule::Turns(sequence) => sequence.turns().len() as u32,
            Schedule::Weights(weights) => weights.len() as u32,
        }
    }
}

fn usable_backends(service: &Service) -> impl Iterator<Item = (u16, u32)> {
    let usable = (0..).zip(&service.backends).filter(|(_, backend)| backend.alive && backend.weight > 0);
    usable.map(|(index, backend)| (index, backend.weight))
}

/// Returns whether the eBPF program can run `least_conn` for a service.
fn compares_loads(service: &Service) -> bool {
    service.scheduler == Scheduler::LeastConn
        && service.persistence.is_none()
        && (1..=abi::MAX_COMPARED_BACKENDS as usize).contains(&usable_backends(service).count())
}

/// Returns [`abi::BackendCell::load_states`]. Mirrors `BackendState::load` in the engine.
pub(super) fn load_states(service: &Service) -> u8 {
    let bit = |state: State| 1 << state as u8;
    let open = bit(State::SynSent) | bit(State::Established) | bit(State::Udp);
    match compares_loads(service) {
        true if service.mode.rewrites_addresses() => open | bit(State::Closing),
        true => open,
        false => 0,
    }
}

/// Returns the boundaries of a service's access list, if it has one that fits into the BPF maps.
pub(super) fn access_list_for_ebpf(service: &Service) -> Option<&Arc<[u128]>> {
    let boundaries = service.client_filter.as_ref()?.boundaries(service.vip.is_ipv6());
    (boundaries.len() < 1 << abi::CLIENT_BOUNDARIES_LOG2).then_some(boundaries)
}

/// Returns the boundaries of the blocked clients, which are none if no client is blocked.
pub(super) fn block_list_for_ebpf(service: &Service) -> &[u128] {
    service.block_filter.as_ref().map_or(&[], |filter| filter.boundaries(service.vip.is_ipv6()))
}

/// Returns the access list followed by the blocked clients, or `None` if the service has neither. The
/// `references` to a service's address lists take the place of its access list.
pub(super) fn client_lists_for_ebpf(service: &Service, references: &[u128]) -> Option<Arc<[u128]>> {
    match (access_list_for_ebpf(service), block_list_for_ebpf(service)) {
        (_, blocks) if !references.is_empty() => Some([references, blocks].concat().into()),
        (access_list, []) => access_list.cloned(),
        (access_list, blocks) => Some([access_list.map_or(&[][..], |list| list), blocks].concat().into()),
    }
}

/// Returns a full-NAT service's SNAT addresses if the eBPF program can create its flows, and otherwise an empty
/// list. No service on these addresses may use a port in the eBPF program's SNAT port range.
pub(super) fn offloadable_snat_addresses<'a>(
    tables: &ForwardingTables,
    service: &'a Service,
) -> &'a [IpAddr] {
    if service.mode != Mode::Nat
        || !can_schedule_flows(service)
        || service.snat_addresses.len() > MAX_SNAT_ADDRESSES
    {
        return &[];
    }
    let has_services = |snat: &IpAddr| {
        let taken = |s: &Service| {
            s.vip == *snat
                && s.protocol == service.protocol
                && s.port < FIRST_UPPER_SNAT_PORT
                && s.last_port.unwrap_or(s.port) >= SNAT_PORT_MIN
        };
        tables.address_roles(*snat).is_some_and(|o| o.is_vip) && tables.services().iter().any(taken)
    };
    if service.snat_addresses.iter().any(has_services) { &[] } else { &service.snat_addresses }
}
