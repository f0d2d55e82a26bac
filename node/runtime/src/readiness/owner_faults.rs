//! Reports the faults of the whole node that make its VIP groups unreachable. A group normally
//! leaves such a node at once, so these warnings last only if no other balancer is better.
//!
//! The warnings do not depend on VIP probes, because many services cannot be probed.

use std::net::IpAddr;

use komainu_cluster::ClusterView;
use komainu_packet::lane::{DefaultRouteState, LinkInfo, SharedPacketDataPath};
use komainu_proto::diagnostics::Warning;
use komainu_proto::domain::{Announce, Group};
use komainu_proto::network::same_prefix;

use crate::connectivity::Connectivity;
use crate::host_network::default_routes::count_services_without_default_route;

/// Returns a warning for each group that this node owns but cannot serve. `lacks_routes` says that a real
/// share of the traffic has no route, so that this node needs a default route even if it has never had one.
pub fn owner_fault_warnings(
    view: &ClusterView,
    data_path: &SharedPacketDataPath,
    connectivity: &Connectivity,
    lacks_routes: bool,
) -> Vec<Warning> {
    let links = data_path.links();
    let routes = data_path.reply_routes();
    let forwarding_error = data_path.check_forwarding_health().err();
    let owned = view.state.groups.iter().filter(|group| group.owner == Some(view.node.id));
    owned
        .filter_map(|owned| {
            let (group, node) = (owned.config.name.clone(), view.node.name.clone());
            if let Some(link) = find_vip_link_without_carrier(&owned.config, &links) {
                return Some(Warning::VipLinkDown { group, node, interface: link.name.clone() });
            }
            if let Some(reason) = forwarding_error.clone() {
                return Some(Warning::OwnerNotForwarding { group, node, reason });
            }
            // A routed network may have several routers, and only one of them is probed.
            let uses_node_gateway = owned.config.announce != Announce::Route
                && !owned.config.vips.iter().all(|vip| routes.has_own_gateway(*vip));
            if let Some(warning) = connectivity.judge().owner_warning(&node, owned, uses_node_gateway) {
                return Some(warning);
            }
            let lacks_default_route = |ipv4: &bool| {
                let route = match data_path.default_route(*ipv4) {
                    DefaultRouteState::NeverSeen if lacks_routes => DefaultRouteState::Lost,
                    route => route,
                };
                count_services_without_default_route(view, owned, &routes, route, *ipv4) > 0
            };
            let family = if [true, false].into_iter().find(lacks_default_route)? { "IPv4" } else { "IPv6" };
            let reason = format!("it has no {family} default route on the interfaces of the data path");
            Some(Warning::OwnerGatewayLost { group, node, reason })
        })
        .collect()
}

/// Returns an interface that receives the traffic of one of the group's VIPs but has no link. A VIP
/// outside all subnets arrives on the service interface, which is the first of `links`. The routing
/// monitor reports the groups that are announced as routes.
fn find_vip_link_without_carrier<'l>(group: &Group, links: &'l [LinkInfo]) -> Option<&'l LinkInfo> {
    let link_of_vip = |vip: &IpAddr| {
        let contains_vip =
            |link: &&LinkInfo| link.addresses.iter().any(|(own, len)| same_prefix(*own, *vip, *len));
        links.iter().find(contains_vip).or(links.first())
    };
    let vips = group.vips.iter().filter(|_| group.announce != Announce::Route);
    vips.filter_map(link_of_vip).find(|link| !link.up)
}
