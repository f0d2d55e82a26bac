//! Leaves the proxies that this node must avoid out of its forwarding plan.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use komainu_packet::plan::{BackendPlan, DeadBackendPolicy, ForwardingPlan};
use komainu_proto::domain::{Announce, GroupId, NodeId};
use komainu_proto::http::internal_proxy_address;
use komainu_state::{ServiceState, State};

/// The proxies that this node must avoid. Either this node cannot reach them, or they cannot serve
/// the clients.
#[derive(Clone, Debug, Default)]
pub(super) struct UnreachableProxies {
    /// The ID of this node. It is `None` until an unreachable proxy has been found.
    pub(super) own_node: Option<NodeId>,
    pub(super) nodes: BTreeSet<NodeId>,
    /// Pairs of VIP group and balancer. The balancer's proxy cannot serve some service of that
    /// group.
    pub(super) unready_proxies: BTreeSet<(GroupId, NodeId)>,
    /// The balancers through whose proxies no connection can continue.
    pub(super) cut_off_nodes: BTreeSet<NodeId>,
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
        reset_connections(plan, state, own_node, &self.cut_off_nodes);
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
pub(super) fn listeners_of_route_announced_groups(state: &State) -> impl Iterator<Item = &ServiceState> {
    let listeners = state.listeners.iter().map(Arc::as_ref);
    listeners.filter(move |l| state.group(l.group).is_some_and(|g| g.config.announce == Announce::Route))
}

pub(super) fn listener_proxy_address(listener: &ServiceState, node: NodeId) -> IpAddr {
    internal_proxy_address(node, listener.group, listener.config.vip.is_ipv4())
}

/// Treats the proxies of `nodes` as dead, in the groups that `owner` has.
fn reset_connections(plan: &mut ForwardingPlan, state: &State, owner: NodeId, nodes: &BTreeSet<NodeId>) {
    if nodes.is_empty() {
        return;
    }
    let owned =
        state.listeners.iter().filter(|l| state.group(l.group).is_some_and(|g| g.owner == Some(owner)));
    let addresses: BTreeSet<IpAddr> =
        owned.flat_map(|listener| nodes.iter().map(|node| listener_proxy_address(listener, *node))).collect();
    let backends = plan.services.iter_mut().flat_map(|service| &mut service.backends);
    for proxy in backends.filter(|backend| addresses.contains(&backend.address)) {
        proxy.weight = 0;
        proxy.alive = false;
        proxy.dead_policy = Some(DeadBackendPolicy::Reset);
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
}
