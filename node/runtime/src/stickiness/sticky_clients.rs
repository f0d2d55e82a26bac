//! Counts the persistence entries that still lead to draining backends.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use komainu_http::proxy::stick_table::{self, PersistenceStore};
use komainu_packet::lane::FlowSynchronisation;
use komainu_proto::cluster::StickyClients;
use komainu_proto::domain::Protocol;
use komainu_state::{BackendState, ServiceState, State};
use komainu_system::{lock, saturating_millis};

use crate::peers::node_addresses::NodeAddresses;

const MAX_LISTED_ADDRESSES: usize = 5;
/// A count is reused for this many times its duration, which bounds the CPU time for large tables.
const REUSE_RATIO: u32 = 20;

/// The sticky clients of each draining backend, by backend ID.
pub type StickyClientsByBackend = HashMap<u32, StickyClients>;

/// The client and the remaining lifetime of each persistence entry, by backend ID.
type EntriesByBackend = HashMap<u32, Vec<(IpAddr, Duration)>>;

/// Counts sticky clients on request.
#[derive(Debug, Default)]
pub struct StickyClientCounter(Mutex<Option<LatestCount>>);

#[derive(Debug)]
struct LatestCount {
    state_index: u64,
    valid_until: Instant,
    clients: StickyClientsByBackend,
}

impl StickyClientCounter {
    /// Returns this balancer's counts, or none if the engine does not respond. The entries of `nodes` come
    /// from end-to-end probes, and are left out. This function blocks.
    pub fn count(
        &self,
        state: &State,
        engine: Option<&dyn FlowSynchronisation>,
        store: &PersistenceStore,
        nodes: impl FnOnce() -> NodeAddresses,
    ) -> StickyClientsByBackend {
        let mut sets: Vec<Vec<&ServiceState>> = state.persistence_sets().into_values().collect();
        sets.retain(|set| set.iter().any(|service| awaited_backends(service).next().is_some()));
        if sets.is_empty() {
            return HashMap::new();
        }
        let mut latest = lock(&self.0);
        let started_at = Instant::now();
        if let Some(known) =
            latest.as_ref().filter(|c| c.state_index == state.index && started_at < c.valid_until)
        {
            return known.clients.clone();
        }
        let Some(entries) = read_entries(&sets.concat(), engine, store) else { return HashMap::new() };
        let nodes = nodes();
        let mut clients = HashMap::new();
        for set in &sets {
            for service in set.iter().filter(|service| !service.is_further) {
                for backend in awaited_backends(service) {
                    let mut own = clients_of_backend(set, service, backend, &entries);
                    own.retain(|client, _| !nodes.contains(*client));
                    clients.insert(backend.id.0, summarise(service, own));
                }
            }
        }
        let valid_until = Instant::now() + started_at.elapsed() * REUSE_RATIO;
        *latest = Some(LatestCount { state_index: state.index, valid_until, clients: clients.clone() });
        clients
    }
}

fn awaited_backends(service: &ServiceState) -> impl Iterator<Item = &BackendState> {
    service.configured_backends().filter(|backend| service.drain_awaits_sticky_clients(backend))
}

fn read_entries(
    services: &[&ServiceState],
    engine: Option<&dyn FlowSynchronisation>,
    store: &PersistenceStore,
) -> Option<EntriesByBackend> {
    let mut entries = EntriesByBackend::new();
    let mut protocols = HashMap::new();
    for service in services {
        if service.config.mode.is_proxied() {
            add_stick_table(&mut entries, service, store);
        } else {
            protocols.insert(service.id.0, service.config.protocol);
        }
    }
    let ids: Arc<[u32]> = protocols.keys().copied().collect();
    let mut position = (!ids.is_empty()).then_some(0);
    while let Some(from) = position {
        let (clients, next) = engine?.sticky_clients(ids.clone(), from)?;
        // A lone SYN begins no session, but a lone datagram may.
        for client in clients.iter().filter(|c| c.is_confirmed || protocols[&c.service] == Protocol::Udp) {
            entries.entry(client.backend).or_default().push((client.network, client.lifetime));
        }
        position = next;
    }
    Some(entries)
}

fn add_stick_table(entries: &mut EntriesByBackend, service: &ServiceState, store: &PersistenceStore) {
    let servers = stick_table::server_ids(service).into_iter();
    let backend_ids: HashMap<u32, u32> =
        servers.filter_map(|(name, server)| Some((server, service.backend_named(&name)?.id.0))).collect();
    let now = Instant::now();
    for (client, server, expires_at) in store.assignments(service.id.0) {
        if let Some(backend) = backend_ids.get(&server) {
            entries.entry(*backend).or_default().push((client, expires_at.saturating_duration_since(now)));
        }
    }
}

/// Returns the clients that would reach `backend`, including those that follow an entry at another VIP or in
/// another service of the set.
fn clients_of_backend(
    set: &[&ServiceState],
    service: &ServiceState,
    backend: &BackendState,
    entries: &EntriesByBackend,
) -> HashMap<IpAddr, Duration> {
    let mut clients: HashMap<IpAddr, Duration> = HashMap::new();
    for other in set {
        let equivalents =
            other.configured_backends().filter(|b| match other.config.name == service.config.name {
                true => b.config.name == backend.config.name,
                false => backend.config.all_addresses().contains(&b.config.address),
            });
        for (client, lifetime) in equivalents.filter_map(|b| entries.get(&b.id.0)).flatten() {
            let longest = clients.entry(*client).or_default();
            *longest = (*longest).max(*lifetime);
        }
    }
    clients
}

fn summarise(service: &ServiceState, clients: HashMap<IpAddr, Duration>) -> StickyClients {
    let mut clients: Vec<(Duration, IpAddr)> =
        clients.into_iter().map(|(client, left)| (left, client)).collect();
    clients.sort_unstable();
    // With `sticky_by` in mode `http`, the key is a digest of the value.
    let has_addresses = service.config.sticky_by().is_none() || service.config.has_client_side_stickiness();
    let listed = clients.iter().rev().take(if has_addresses { MAX_LISTED_ADDRESSES } else { 0 });
    StickyClients {
        count: clients.len() as u64,
        left_ms: clients.last().map_or(0, |(left, _)| saturating_millis(*left).max(1)),
        addresses: listed.map(|(_, client)| client.to_string()).collect(),
    }
}
