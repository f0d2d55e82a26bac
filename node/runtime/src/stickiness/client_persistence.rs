//! Finds and resets the persistence entries of one client address, in the data path and in the proxy.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use komainu_cluster::ClusterView;
use komainu_http::proxy::{ProxyStatistics, stick_table};
use komainu_packet::lane::FlowSynchronisation;
use komainu_proto::admin::ClientPersistence;
use komainu_proto::domain::{BackendId, ServiceId};
use komainu_proto::network::same_prefix;
use komainu_state::ServiceState;
use komainu_system::saturating_millis;

/// How long a reset waits for the proxy. A proxy that is stalled gets the entries when it resumes.
const MAX_WRITE_WAIT: Duration = Duration::from_millis(500);

/// Returns the client's entries in the groups that this node owns, and removes them if `reset` is set. Returns `None`
/// if the engine does not respond. This function blocks.
pub fn find(
    view: &ClusterView,
    engine: &dyn FlowSynchronisation,
    proxy: &ProxyStatistics,
    client: IpAddr,
    reset: bool,
) -> Option<Vec<ClientPersistence>> {
    let state = &view.state;
    let is_owned = |service: &ServiceState| {
        state.group(service.group).is_some_and(|group| group.owner == Some(view.node.id))
    };
    let mut found = Vec::new();
    // The standby's proxy follows the owner's, but every engine keeps its own entries.
    for service in
        state.services.iter().filter(|service| service.config.mode.is_proxied() && is_owned(service))
    {
        found.extend(find_in_proxy(proxy, service, client, reset));
    }
    if reset && !found.is_empty() {
        proxy.stick_table_store().wait_for_writes(MAX_WRITE_WAIT);
    }
    for entry in engine.persistence_of_client(client, reset)? {
        let service = state.service(ServiceId(entry.service)).filter(|service| is_owned(service));
        if let Some((service, (_, backend))) = service.zip(state.backend(BackendId(entry.backend))) {
            found.push(to_message(service, &backend.config.name, entry.lifetime));
        }
    }
    Some(found)
}

fn to_message(service: &ServiceState, backend: &str, left: Duration) -> ClientPersistence {
    ClientPersistence {
        service: service.config.name.clone(),
        backend: backend.to_owned(),
        left_ms: saturating_millis(left),
    }
}

fn find_in_proxy(
    proxy: &ProxyStatistics,
    service: &ServiceState,
    client: IpAddr,
    reset: bool,
) -> Option<ClientPersistence> {
    let (network, server_id, expires_at) =
        stick_table::stored_entry(proxy.stick_table_store(), service, client)?;
    let mut servers = stick_table::server_ids(service);
    let position = servers.iter().position(|(_, id)| *id == server_id)?;
    let found =
        to_message(service, &servers[position].0, expires_at.saturating_duration_since(Instant::now()));
    if reset {
        // The other balancers would bring a deleted entry back, but they copy one that names no server. HAProxy
        // keeps an entry that a connection uses, so such a client gets the next available backend instead.
        let unused_id = (1..i32::MAX as u32).rev().find(|id| servers.iter().all(|(_, used)| used != id))?;
        servers.rotate_left(position + 1);
        let next = servers
            .iter()
            .find(|(name, _)| service.backend_named(name).is_some_and(|backend| service.weight(backend) > 0));
        let new_id = next.filter(|_| has_session(proxy, service, client)).map_or(unused_id, |(_, id)| *id);
        proxy.stick_table_store().assign(service.id.0, [(network, new_id, expires_at)].into_iter());
    }
    Some(found)
}

/// Returns whether a connection uses the client's entry.
fn has_session(proxy: &ProxyStatistics, service: &ServiceState, client: IpAddr) -> bool {
    let config = &service.config;
    let prefix_len = if client.is_ipv4() {
        config.persistence_prefix.unwrap_or(32)
    } else {
        config.persistence_prefix6.unwrap_or(128)
    };
    let sessions = proxy.list_sessions().unwrap_or_default();
    sessions.iter().any(|session| {
        session.service == config.internal_name()
            && same_prefix(session.client.ip(), client, prefix_len as u8)
    })
}
