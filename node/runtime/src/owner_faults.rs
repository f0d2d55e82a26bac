//! Reports the faults of the whole node that make its VIP groups unreachable. A group normally
//! leaves such a node at once, so these warnings last only if no other balancer is better.
//!
//! The warnings do not depend on VIP probes, because many services cannot be probed.

use std::net::IpAddr;

use komainu_cluster::shell::ClusterView;
use komainu_packet::lane::{LinkInfo, SharedPacketDataPath};
use komainu_proto::diagnostics::Warning;
use komainu_proto::domain::{Announce, Group};

use crate::planner::same_prefix;
use crate::self_health::{ConnectivityProbeTarget, GatewayReachability};

/// Returns a warning for each group that this node owns but cannot serve.
pub fn owner_fault_warnings(
    view: &ClusterView,
    data_path: &SharedPacketDataPath,
    reachability: &GatewayReachability,
) -> Vec<Warning> {
    let links = data_path.links();
    let (forwarding_error, lost_gateway) =
        (data_path.check_forwarding_health().err(), reachability.lost_gateway());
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
            let lost = lost_gateway.as_ref().filter(|lost| depends_on_gateway(&owned.config, lost))?;
            Some(Warning::OwnerGatewayLost { group, node, reason: lost.describe_failure() })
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

/// Returns whether the loss of a gateway affects the clients of a group.
fn depends_on_gateway(group: &Group, lost: &ConnectivityProbeTarget) -> bool {
    match lost {
        ConnectivityProbeTarget::FormerDefaultGateway(gateway) => {
            group.vips.iter().any(|vip| vip.is_ipv4() == gateway.is_ipv4())
        }
        // A routed network may have several routers, and only one of them is probed.
        ConnectivityProbeTarget::ConfiguredGateway(_) | ConnectivityProbeTarget::DefaultGateway(_) => {
            group.announce != Announce::Route
        }
        // The health checks report unreachable backends.
        ConnectivityProbeTarget::Backends(_) => false,
    }
}
