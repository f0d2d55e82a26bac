//! Measures the use of each limited resource.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;

use komainu_cluster::ClusterHandle;
use komainu_http::proxy::{ProxyStatistics, stick_table};
use komainu_packet::engine::SNAT_PORTS_BEFORE_EARLY_REUSE;
use komainu_protocol::flowsync::MAX_PENDING_CHANGES;
use komainu_state::State;

use super::{CapacityMonitor, MEASUREMENT_INTERVAL, Resource, Usage};
use crate::forwarding::flow_sync::FlowSync;
use crate::forwarding::installer::DataPathAdapter;

/// The components whose resources are limited.
#[derive(Clone)]
pub struct CapacitySources {
    /// The handle to the cluster layer.
    pub cluster: ClusterHandle,
    /// The data path, with its flow synchronisation.
    pub data_path: Arc<DataPathAdapter>,
    /// The counters of the proxy.
    pub proxy_statistics: Arc<ProxyStatistics>,
}

/// Measures the resources periodically. Ends only when the runtime shuts down.
pub async fn run_capacity_monitor(sources: CapacitySources, monitor: Arc<CapacityMonitor>) {
    loop {
        let measured = sources.clone();
        let Ok(usage) = tokio::task::spawn_blocking(move || measure(&measured)).await else { return };
        monitor.record(usage);
        komainu_system::ticks::next_tick(MEASUREMENT_INTERVAL).await;
    }
}

/// Measures every resource. Blocks while it waits for the data path and the proxy.
fn measure(sources: &CapacitySources) -> Vec<Usage> {
    let (state, mut all) = (sources.cluster.current_cluster_view().state.clone(), Vec::new());
    let mut add = |resource: Resource, used: u64, limit: u64| all.push(Usage { resource, used, limit });
    if let Some(tables) = sources.data_path.data_path().table_usage() {
        add(Resource::Flows, tables.established_flows, tables.max_flows);
        add(Resource::PersistenceEntries, tables.persistence_entries, tables.max_persistence_entries);
        if let Some(pool) = tables.fullest_snat_pool {
            let (backend, address) = (pool.backend.to_string(), pool.snat_address.to_string());
            add(
                Resource::SnatPorts { backend, address },
                pool.used_ports,
                SNAT_PORTS_BEFORE_EARLY_REUSE.into(),
            );
        }
    }
    if let Some(proxy) = sources.proxy_statistics.poll_usage() {
        add(Resource::ProxyConnections, proxy.connections_and_limit.0, proxy.connections_and_limit.1);
        let (old_processes, limit) = sources.proxy_statistics.old_processes_and_limit();
        add(Resource::OldProxyProcesses, old_processes, limit);
        if let Some((service, entries)) = proxy.fullest_persistence_table {
            add(Resource::ProxyPersistenceEntries(service), entries, stick_table::MAX_CLIENTS as u64);
        }
        // Polling every backend is expensive, and few connections cannot exhaust the ports.
        if let Some(limit) = local_port_count().filter(|limit| proxy.all_connections >= limit / 2)
            && let Some((backend, used)) = backend_with_most_proxy_connections(sources, &state)
        {
            add(Resource::ProxyPorts(backend.to_string()), used, limit);
        }
    }
    let lags = sources
        .data_path
        .flow_sync()
        .into_iter()
        .flat_map(FlowSync::peer_statuses)
        .filter_map(|p| Some((p.unapplied_change_count?, p.node)));
    if let Some((lag, node)) = lags.max()
        && let Some(member) = state.member(node)
    {
        add(Resource::FlowSyncQueue(member.node.name.clone()), lag, MAX_PENDING_CHANGES as u64);
    }
    all
}

/// Returns the number of source ports that the kernel can give to connections to one backend.
fn local_port_count() -> Option<u64> {
    let range = std::fs::read_to_string("/proc/sys/net/ipv4/ip_local_port_range").ok()?;
    let mut ports = range.split_whitespace().map(str::parse::<u64>);
    let (first, last) = (ports.next()?.ok()?, ports.next()?.ok()?);
    (last + 1).checked_sub(first)
}

/// Services that share a backend address and port also share its source ports.
fn backend_with_most_proxy_connections(
    sources: &CapacitySources,
    state: &State,
) -> Option<(SocketAddr, u64)> {
    let backends = state.services.iter().flat_map(|service| service.configured_backends());
    let addresses: HashMap<u32, SocketAddr> =
        backends.map(|b| (b.id.0, SocketAddr::new(b.config.address, b.config.port))).collect();
    let mut connections: HashMap<SocketAddr, u64> = HashMap::new();
    for entry in sources.proxy_statistics.poll_backends(state) {
        if let Some(address) = addresses.get(&entry.backend_id) {
            *connections.entry(*address).or_default() += entry.statistics.active_requests;
        }
    }
    connections.into_iter().max_by_key(|(_, count)| *count)
}
