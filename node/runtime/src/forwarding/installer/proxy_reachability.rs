//! Keeps connections away from proxies that this balancer cannot reach.
//!
//! The data path sends a connection to another balancer's proxy directly over the service network.
//! Balancers that announce their VIPs as routes may be in separate networks. Each balancer therefore
//! probes the other proxies' addresses with ARP or neighbour discovery, and leaves the proxies that
//! do not reply out of its own forwarding plan. In an active/active group it also leaves out the
//! proxies of the balancers that cannot reach the group's backends or have lost their default route.

mod cut_off;
mod link_probe;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use komainu_cluster::node_names::node_name;
use komainu_cluster::{ClusterHandle, ClusterView};
use komainu_proto::domain::{GroupId, NodeId, Role};
use komainu_state::readiness::{ReadinessSignal, ReadinessSignals};

use self::cut_off::CutOffProxies;
use self::link_probe::{PROBE_INTERVAL, probe_link};
use super::unreachable_proxies::{
    UnreachableProxies, listener_proxy_address, listeners_of_route_announced_groups,
};
use super::{DataPathAdapter, ForwardingTableInstaller};

/// The interval at which this node looks for newly started proxies, which it probes at once.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// A proxy that has replied before counts as unreachable after this many consecutive missed probes.
/// Excluding a proxy breaks the connections to it, so a short interruption must not be enough.
const MAX_MISSED_PROBES: u32 = 3;
/// A proxy connects to the backends and replies to the clients from its own balancer.
const SIGNALS_THAT_A_PROXY_NEEDS: [ReadinessSignal; 2] =
    [ReadinessSignal::Backends, ReadinessSignal::DefaultRoute];

/// Returns the peers that fail one of [`SIGNALS_THAT_A_PROXY_NEEDS`] while this node passes it.
/// Only active/active groups are considered. `known` is the result of the previous call.
///
/// Each change moves open connections to another proxy, which breaks them. A known balancer
/// therefore stays in the result until it has certainly recovered.
fn find_unready_proxies(
    view: &ClusterView,
    known: &BTreeSet<(GroupId, NodeId)>,
) -> BTreeSet<(GroupId, NodeId)> {
    let me = view.node.id;
    let mut found = BTreeSet::new();
    for group in view.state.groups.iter().filter(|group| group.config.all_active) {
        let own_failures = view.failing_readiness_signals(me, group.id);
        let passed: Vec<ReadinessSignal> =
            SIGNALS_THAT_A_PROXY_NEEDS.into_iter().filter(|signal| !own_failures.contains(*signal)).collect();
        if passed.is_empty() {
            continue;
        }
        let is_worse = |failures: ReadinessSignals| passed.iter().any(|signal| failures.contains(*signal));
        for &node in view.state.proxies.iter().filter(|node| **node != me) {
            let is_unready = if known.contains(&(group.id, node)) {
                let readiness = view.readiness(node, group.id);
                readiness.is_none_or(|r| is_worse(r.unready_signals))
            } else {
                let failures = view.failing_signals_if_peer_readier(node, group.id);
                failures.is_some_and(is_worse)
            };
            if is_unready {
                found.insert((group.id, node));
            }
        }
    }
    found
}

/// The number of consecutive probes that each proxy has missed.
#[derive(Debug, Default)]
struct ProbeHistory(BTreeMap<NodeId, u32>);

impl ProbeHistory {
    /// Records the result of a probe. A proxy that has never replied is unreachable after its first
    /// missed probe.
    fn record(&mut self, node: NodeId, has_replied: bool) {
        let missed = self.0.entry(node).or_insert(MAX_MISSED_PROBES);
        *missed = if has_replied { 0 } else { (*missed + 1).min(MAX_MISSED_PROBES) };
    }

    fn unreachable_nodes(&self) -> BTreeSet<NodeId> {
        self.0.iter().filter(|(_, missed)| **missed == MAX_MISSED_PROBES).map(|(node, _)| *node).collect()
    }
}

/// Probes the other balancers' proxies. Each change in their reachability triggers the installation
/// of a new forwarding plan. Never returns, and is cancel-safe.
pub async fn run_proxy_probe_loop(
    data_path: Arc<DataPathAdapter>,
    installer: Arc<ForwardingTableInstaller>,
    cluster: ClusterHandle,
) {
    let mut history = ProbeHistory::default();
    let mut cut_off_proxies = CutOffProxies::default();
    let mut last_probe: Option<(Instant, Vec<NodeId>)> = None;
    let install = |proxies: UnreachableProxies| {
        data_path.unreachable_proxies.store(Arc::new(proxies));
        let newest = cluster.cluster_view_watch().borrow().state.clone();
        installer.submit(newest);
    };
    loop {
        komainu_system::ticks::next_tick(POLL_INTERVAL).await;
        let view = cluster.cluster_view_watch().borrow().clone();
        let (state, me) = (&view.state, view.node.id);
        let cut_off_nodes =
            cut_off_proxies.update(&view, || data_path.data_path().links().into_iter().next()).await;
        let known = data_path.unreachable_proxies.load_full();
        if cut_off_nodes != known.cut_off_nodes {
            install(UnreachableProxies {
                own_node: Some(me),
                cut_off_nodes,
                ..UnreachableProxies::clone(&known)
            });
        }
        // Probing the proxies of one listener is enough, because all proxy addresses are on the
        // same network.
        let Some(listener) = listeners_of_route_announced_groups(state).next() else { continue };
        let mut excluded = UnreachableProxies::clone(&data_path.unreachable_proxies.load());
        excluded.own_node = Some(me);
        let unready_proxies = find_unready_proxies(&view, &excluded.unready_proxies);
        if unready_proxies != excluded.unready_proxies {
            excluded.unready_proxies = unready_proxies;
            install(excluded.clone());
        }
        let peers =
            view.members.iter().filter(|m| m.alive && m.node.role == Role::Balancer && m.node.id != me);
        let targets: Vec<(NodeId, IpAddr)> =
            peers.map(|m| (m.node.id, listener_proxy_address(listener, m.node.id))).collect();
        let is_recent = last_probe
            .as_ref()
            .is_some_and(|(at, proxies)| at.elapsed() < PROBE_INTERVAL && *proxies == state.proxies);
        if targets.is_empty() || is_recent {
            continue;
        }
        last_probe = Some((Instant::now(), state.proxies.clone()));
        let Some(link) = data_path.data_path().links().into_iter().next() else { continue };
        let addresses: Vec<IpAddr> = targets.iter().map(|(_, address)| *address).collect();
        let probing = tokio::task::spawn_blocking(move || probe_link(&link, addresses));
        let Ok(Some(replied)) = probing.await else { continue };

        let before = history.unreachable_nodes();
        history.0.retain(|node, _| state.member(*node).is_some());
        for (node, address) in targets {
            // Ignore a missed probe if the proxy is not serving yet, because its balancer may not
            // have added the proxy's address.
            if replied.contains(&address) || state.proxies.contains(&node) {
                history.record(node, replied.contains(&address));
            }
        }
        let nodes = history.unreachable_nodes();
        if nodes != before {
            let names: Vec<String> = nodes.iter().map(|node| node_name(&view, *node)).collect();
            tracing::info!(unreachable = ?names, "the set of proxies that this node can reach has changed");
            install(UnreachableProxies { nodes, ..excluded });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proxy_that_has_replied_may_miss_two_probes() {
        let mut history = ProbeHistory::default();
        let unreachable = [false, true, false, false, false, true].map(|has_replied| {
            history.record(NodeId(2), has_replied);
            history.unreachable_nodes().contains(&NodeId(2))
        });
        assert_eq!(unreachable, [true, false, false, false, true, false]);
    }
}
