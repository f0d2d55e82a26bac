//! Finds the services that a missing default route affects. A route is lost when a DHCP lease ends, or
//! when an interface is set down and up without restoring its routes. The gateway then still
//! responds, but the balancer cannot send replies to clients in other subnets.

use std::net::IpAddr;

use komainu_cluster::shell::ClusterView;
use komainu_cluster::state::GroupState;
use komainu_packet::lane::{DefaultRouteState, SharedPacketDataPath};
use komainu_proto::domain::Mode;

/// Returns how many of a group's services need an IPv4 or IPv6 default route that this node lacks.
/// The local programs of a group count as one service.
pub(crate) fn count_services_without_default_route(
    view: &ClusterView,
    group: &GroupState,
    data_path: &SharedPacketDataPath,
    ipv4: bool,
) -> u32 {
    if !is_default_route_missing(view, data_path, ipv4) {
        return 0;
    }
    let has_vip = |vips: &[IpAddr]| vips.iter().any(|vip| vip.is_ipv4() == ipv4);
    let services =
        view.state.services.iter().filter(|s| s.group == group.id && has_vip(s.config.addresses()));
    // In these two modes, the backends reply to the clients directly.
    let replying = services.filter(|s| !matches!(s.config.mode, Mode::Dsr | Mode::Tunnel)).count() as u32;
    replying + u32::from(has_vip(&group.config.vips) && group.config.delivers_to_host_stack())
}

/// Returns whether this node lacks a default route that it had earlier, or that another balancer has.
/// A network in which no balancer has ever had a default route needs none.
fn is_default_route_missing(view: &ClusterView, data_path: &SharedPacketDataPath, ipv4: bool) -> bool {
    match data_path.default_route(ipv4) {
        DefaultRouteState::Present => false,
        DefaultRouteState::Lost => true,
        DefaultRouteState::NeverSeen => {
            let peers =
                view.members.iter().filter(|m| m.alive && m.raft_id.is_some() && m.node.id != view.node.id);
            let mut reports = peers.filter_map(|m| m.health.as_ref()?.readiness.as_deref());
            reports.any(|peer| if ipv4 { peer.has_ipv4_default_route } else { peer.has_ipv6_default_route })
        }
    }
}
