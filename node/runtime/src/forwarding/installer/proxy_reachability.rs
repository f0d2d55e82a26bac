//! Keeps connections away from proxies that this balancer cannot reach.
//!
//! The data path sends a connection to another balancer's proxy directly over the service network.
//! Balancers that announce their VIPs as routes may be in separate networks. Each balancer therefore
//! probes the other proxies' addresses with ARP or neighbour discovery, and leaves the proxies that
//! do not reply out of its own forwarding plan. In an active/active group it also leaves out the
//! proxies of the balancers that cannot reach the group's backends or have lost their default route.

mod cut_off;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use komainu_cluster::node_names::node_name;
use komainu_cluster::{ClusterHandle, ClusterView};
use komainu_packet::lane::LinkInfo;
use komainu_packet::plan::{BackendPlan, ForwardingPlan};
use komainu_packet::segment::ArpNdpProber;
use komainu_proto::domain::{Announce, GroupId, NodeId, Role};
use komainu_proto::http::internal_proxy_address;
use komainu_state::readiness::{ReadinessSignal, ReadinessSignals};
use komainu_state::{ServiceState, State};

use self::cut_off::CutOffProxies;
use super::{DataPathAdapter, ForwardingTableInstaller};

/// The interval at which this node looks for newly started proxies, which it probes at once.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The interval between two probes of the same proxies.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// How long a probe waits for replies. The request is sent four times during this period.
const PROBE_TIMEOUT: Duration = Duration::from_millis(400);
/// A proxy that has replied before counts as unreachable after this many consecutive missed probes.
/// Excluding a proxy breaks the connections to it, so a short interruption must not be enough.
const MAX_MISSED_PROBES: u32 = 3;
/// A proxy connects to the backends and replies to the clients from its own balancer.
const SIGNALS_THAT_A_PROXY_NEEDS: [ReadinessSignal; 2] =
    [ReadinessSignal::Backends, ReadinessSignal::DefaultRoute];

/// The proxies that this node must avoid. Either this node cannot reach them, or they cannot serve
/// the clients.
#[derive(Clone, Debug, Default)]
pub(super) struct UnreachableProxies {
    /// The ID of this node. It is `None` until an unreachable proxy has been found.
    own_node: Option<NodeId>,
    nodes: BTreeSet<NodeId>,
    /// Pairs of VIP group and balancer. The balancer's proxy cannot serve some service of that
    /// group ([`find_unready_proxies`]).
    unready_proxies: BTreeSet<(GroupId, NodeId)>,
    /// The balancers through whose proxies no connection can continue.
    cut_off_nodes: BTreeSet<NodeId>,
}

impl UnreachableProxies {
    /// Removes the unreachable proxies from the Maglev tables of the listeners in `plan`.
    pub(super) fn remove_from_maglev_tables(&self, plan: &mut ForwardingPlan, state: &State) {
        let Some(own_node) = self.own_node else { return };
        let listeners: BTreeMap<u32, &ServiceState> =
            listeners_of_route_announced_groups(state).map(|l| (l.id.0, l)).collect();
        for service in &mut plan.services {
            let Some(listener) = listeners.get(&service.id) else { continue };
            let address_of = |node: NodeId| listener_proxy_address(listener, node);
            let of_group = self.unready_proxies.iter().filter(|(group, _)| *group == listener.group);
            let nodes = self.nodes.iter().chain(of_group.map(|(_, node)| node));
            let unreachable: Vec<IpAddr> = nodes.map(|node| address_of(*node)).collect();
            let own = address_of(own_node);
            exclude_proxies_from_maglev_table(&mut service.backends, own, &unreachable, |b| &mut b.weight);
            exclude_proxies_from_maglev_table(&mut service.backends, own, &unreachable, |b| {
                &mut b.previous_maglev_weight
            });
        }
        cut_off::reset_connections(plan, state, own_node, &self.cut_off_nodes);
    }
}

/// Clears the weights of the unreachable proxies in one Maglev table. If that empties the table,
/// this node's own proxy takes their place.
fn exclude_proxies_from_maglev_table(
    proxies: &mut [BackendPlan],
    own: IpAddr,
    unreachable: &[IpAddr],
    weight: fn(&mut BackendPlan) -> &mut u32,
) {
    let (mut excluded, mut remaining) = (0, 0);
    for proxy in proxies.iter_mut() {
        if unreachable.contains(&proxy.address) {
            excluded += std::mem::take(weight(proxy));
        } else {
            remaining += *weight(proxy);
        }
    }
    if excluded > 0
        && remaining == 0
        && let Some(proxy) = proxies.iter_mut().find(|proxy| proxy.address == own && proxy.alive)
    {
        *weight(proxy) = 1;
    }
}

/// Returns the listeners of the VIP groups with `announce = "route"`. For all other groups, the
/// balancers share a network.
fn listeners_of_route_announced_groups(state: &State) -> impl Iterator<Item = &ServiceState> {
    let listeners = state.listeners.iter().map(Arc::as_ref);
    listeners.filter(move |l| state.group(l.group).is_some_and(|g| g.config.announce == Announce::Route))
}

fn listener_proxy_address(listener: &ServiceState, node: NodeId) -> IpAddr {
    internal_proxy_address(node, listener.group, listener.config.vip.is_ipv4())
}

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

/// Returns the addresses that reply on a link, or `None` if the link cannot be probed.
fn probe_link(link: &LinkInfo, addresses: Vec<IpAddr>) -> Option<BTreeSet<IpAddr>> {
    let own = link.mac.filter(|_| link.up)?;
    match ArpNdpProber::open(&link.name)
        .and_then(|probe| probe.resolve_mac_addresses(own, addresses, PROBE_TIMEOUT))
    {
        Ok(found) => Some(found.into_keys().collect()),
        Err(error) => {
            tracing::debug!(interface = link.name, %error, "failed to probe the other balancers' proxies");
            None
        }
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

    fn test_proxy_address(node: u8) -> IpAddr {
        [240, 1, 0, node].into()
    }

    /// Returns the weights that node 1 gives the proxies of the nodes 1, 2 and 3.
    fn proxy_weights_on_node_1(weights: [u32; 3], unreachable: &[u8], is_own_alive: bool) -> Vec<u32> {
        let proxy = |(node, weight): (u8, u32)| BackendPlan {
            id: node.into(),
            name: format!("lb{node}"),
            address: test_proxy_address(node),
            port: 1024,
            weight,
            previous_maglev_weight: weight,
            alive: node != 1 || is_own_alive,
            dead_policy: None,
            hashed_address: None,
            is_removed_from_config: false,
        };
        let mut proxies: Vec<BackendPlan> = (1..=3).zip(weights).map(proxy).collect();
        let unreachable: Vec<IpAddr> = unreachable.iter().copied().map(test_proxy_address).collect();
        exclude_proxies_from_maglev_table(&mut proxies, test_proxy_address(1), &unreachable, |b| {
            &mut b.weight
        });
        proxies.iter().map(|proxy| proxy.weight).collect()
    }

    #[test]
    fn local_proxy_is_the_fallback_only_if_all_other_proxies_are_unreachable() {
        assert_eq!(proxy_weights_on_node_1([1, 1, 1], &[], true), [1, 1, 1]);
        assert_eq!(proxy_weights_on_node_1([1, 1, 1], &[2, 3], true), [1, 0, 0]);
        assert_eq!(proxy_weights_on_node_1([0, 1, 1], &[2], true), [0, 0, 1]);
        assert_eq!(proxy_weights_on_node_1([0, 1, 0], &[2], true), [1, 0, 0]);
        assert_eq!(proxy_weights_on_node_1([0, 1, 0], &[2], false), [0, 0, 0]);
        assert_eq!(proxy_weights_on_node_1([0, 0, 0], &[2], true), [0, 0, 0]);
    }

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
