//! Copies persistence entries between the proxy and the data path, for services with `persistence_with`.
//!
//! A new client needs no copy, because both select its machine by the same hash. The copies keep the client
//! there when that hash changes. The layer 4 services of a set follow each other inside the engine, and count
//! as one table here.

mod merge;

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use komainu_cluster::{ClusterHandle, ClusterView};
use komainu_http::proxy::ProxyStatistics;
use komainu_http::proxy::stick_table::{self, PersistenceStore};
use komainu_packet::engine::StickyClient;
use komainu_packet::lane::{FlowSynchronisation, MAX_FLOW_UPDATES_PER_BATCH, SharedPacketDataPath};
use komainu_state::ServiceState;

use self::merge::{Assignments, TableMerger};

const MIN_INTERVAL: Duration = Duration::from_millis(100);
/// The pause after a round is this many times its duration, which bounds the CPU time for large tables.
const PAUSE_RATIO: u32 = 20;

/// The merger of each set, by the IDs of its services.
type Mergers = HashMap<Vec<u32>, TableMerger>;

/// Copies the entries until the cluster layer stops.
pub async fn copy_entries(
    cluster: ClusterHandle,
    data_path: SharedPacketDataPath,
    proxy: Arc<ProxyStatistics>,
) {
    let (mut views, mut mergers) = (cluster.cluster_view_watch(), Mergers::new());
    loop {
        let view = views.borrow_and_update().clone();
        if view.state.services.iter().all(|service| service.config.persistence_with.is_none()) {
            mergers.clear();
            if views.changed().await.is_err() {
                return;
            }
            continue;
        }
        let (data_path, proxy, started_at) = (data_path.clone(), proxy.clone(), Instant::now());
        let round = move || match data_path.flow_sync() {
            Some(engine) => run_round(&view, engine, proxy.stick_table_store(), mergers),
            None => mergers,
        };
        let Ok(next) = tokio::task::spawn_blocking(round).await else { return };
        mergers = next;
        tokio::time::sleep(MIN_INTERVAL.max(started_at.elapsed() * PAUSE_RATIO)).await;
    }
}

fn run_round(
    view: &ClusterView,
    engine: &dyn FlowSynchronisation,
    store: &PersistenceStore,
    mut known: Mergers,
) -> Mergers {
    let mut mergers = Mergers::new();
    for services in view.state.services_that_share_persistence().into_values() {
        let (set, ids) = (ServiceSet::new(&services), services.iter().map(|s| s.id.0).collect());
        if set.proxied.is_empty() {
            continue;
        }
        let mut merger = known.remove(&ids).unwrap_or_default();
        // The standby's proxy gets its entries from the owner's, and must not send older ones back.
        let is_owner = view.state.group(services[0].group).is_some_and(|g| g.owner == Some(view.node.id));
        if let Some(tables) = set.read(engine, store) {
            let read_only = if is_owner { 0 } else { set.proxied.len() };
            set.write(&merger.merge(&tables, read_only, Instant::now()), engine, store);
        }
        mergers.insert(ids, merger);
    }
    mergers
}

/// An entry of a service, with the machine of each server ID or backend ID.
struct ServiceMachines<'a> {
    service: &'a ServiceState,
    machine_by_id: HashMap<u32, IpAddr>,
    id_by_machine: HashMap<IpAddr, u32>,
}

/// The services that share one persistence. A machine is known by the lowest address of its backend.
struct ServiceSet<'a> {
    proxied: Vec<ServiceMachines<'a>>,
    forwarded: Vec<ServiceMachines<'a>>,
}

impl<'a> ServiceSet<'a> {
    fn new(services: &[&'a ServiceState]) -> ServiceSet<'a> {
        // A proxied service knows only one address of a dual-stack machine.
        let mut lowest: HashMap<IpAddr, IpAddr> = HashMap::new();
        for backend in services.iter().flat_map(|service| service.configured_backends()) {
            let addresses = &backend.config.addresses;
            let machine = addresses.iter().copied().fold(backend.config.address, IpAddr::min);
            lowest.extend(addresses.iter().filter(|own| **own != machine).map(|own| (*own, machine)));
        }
        let mut machines: HashMap<(&str, &str), IpAddr> = HashMap::new();
        for service in services {
            for backend in service.configured_backends().map(|backend| &backend.config) {
                let machine = lowest.get(&backend.address).unwrap_or(&backend.address);
                machines.insert((&service.config.name, &backend.name), *machine);
            }
        }
        let with_ids = |service: &'a ServiceState, ids: Vec<(String, u32)>| {
            let pairs = || {
                ids.iter().map(|(name, id)| (*id, machines[&(service.config.name.as_str(), name.as_str())]))
            };
            let id_by_machine = pairs().map(|(id, machine)| (machine, id)).collect();
            ServiceMachines { service, machine_by_id: pairs().collect(), id_by_machine }
        };
        let backend_ids =
            |s: &ServiceState| s.configured_backends().map(|b| (b.config.name.clone(), b.id.0)).collect();
        let proxied = services.iter().filter(|s| s.config.mode.is_proxied() && !s.is_further);
        let forwarded = services.iter().filter(|s| !s.config.mode.is_proxied());
        ServiceSet {
            proxied: proxied.map(|s| with_ids(s, stick_table::server_ids(s))).collect(),
            forwarded: forwarded.map(|s| with_ids(s, backend_ids(s))).collect(),
        }
    }

    /// Returns the table of each proxied service, and then that of the data path. Returns `None` if the
    /// engine does not respond.
    fn read(&self, engine: &dyn FlowSynchronisation, store: &PersistenceStore) -> Option<Vec<Assignments>> {
        let ids: Arc<[u32]> = self.forwarded.iter().map(|own| own.service.id.0).collect();
        let (mut forwarded, mut position) = (Assignments::new(), (!ids.is_empty()).then_some(0));
        while let Some(from) = position {
            let read_at = Instant::now();
            let (clients, next) = engine.sticky_clients(ids.clone(), from)?;
            for client in clients.into_iter().filter(|client| client.is_confirmed) {
                let own = self.forwarded.iter().find(|own| own.service.id.0 == client.service);
                let Some(machine) = own.and_then(|own| own.machine_by_id.get(&client.backend)) else {
                    continue;
                };
                let new = (*machine, read_at + client.lifetime);
                let entry = forwarded.entry(client.network).or_insert(new);
                *entry = if new.1 > entry.1 { new } else { *entry };
            }
            position = next;
        }
        let proxied = self.proxied.iter().map(|own| {
            let entries = store.assignments(own.service.id.0).into_iter();
            entries
                .filter_map(|(client, id, expires_at)| {
                    Some((client, (*own.machine_by_id.get(&id)?, expires_at)))
                })
                .collect()
        });
        Some(proxied.chain([forwarded]).collect())
    }

    fn write(&self, writes: &[Assignments], engine: &dyn FlowSynchronisation, store: &PersistenceStore) {
        for (own, writes) in self.proxied.iter().zip(writes) {
            let entries = writes.iter().filter_map(|(client, (machine, expires_at))| {
                Some((*client, *own.id_by_machine.get(machine)?, *expires_at))
            });
            store.assign(own.service.id.0, entries);
        }
        let now = Instant::now();
        let clients = writes.last().into_iter().flatten().filter_map(|(&network, (machine, expires_at))| {
            let mut of_family =
                self.forwarded.iter().filter(|own| own.service.config.vip.is_ipv4() == network.is_ipv4());
            let (service, backend) =
                of_family.find_map(|own| Some((own.service.id.0, *own.id_by_machine.get(machine)?)))?;
            Some(StickyClient {
                service,
                network,
                backend,
                lifetime: expires_at.saturating_duration_since(now),
                is_confirmed: true,
            })
        });
        // An entry that the engine has missed is absent in the next round, and is written again.
        let clients: Vec<StickyClient> = clients.collect();
        clients
            .chunks(MAX_FLOW_UPDATES_PER_BATCH)
            .try_for_each(|batch| engine.assign_sticky_clients(batch.to_vec()));
    }
}
