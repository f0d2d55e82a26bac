//! Finds the services that a lost default route affects. A route is lost when a DHCP lease ends, or
//! when an interface is set down and up without restoring its routes. The gateway then still
//! responds, but the balancer cannot send replies to clients in other subnets.

use std::net::IpAddr;

use komainu_cluster::state::{GroupState, State};
use komainu_packet::lane::SharedPacketDataPath;
use komainu_proto::domain::Mode;

/// Returns how many of a group's services need an IPv4 or IPv6 default route that this node has lost.
/// The local programs of a group count as one service.
pub(crate) fn count_services_without_default_route(
    state: &State,
    group: &GroupState,
    data_path: &SharedPacketDataPath,
    ipv4: bool,
) -> u32 {
    if !data_path.has_lost_default_route(ipv4) {
        return 0;
    }
    let has_vip = |vips: &[IpAddr]| vips.iter().any(|vip| vip.is_ipv4() == ipv4);
    let services = state.services.iter().filter(|s| s.group == group.id && has_vip(s.config.addresses()));
    // In these two modes, the backends reply to the clients directly.
    let replying = services.filter(|s| !matches!(s.config.mode, Mode::Dsr | Mode::Tunnel)).count() as u32;
    replying + u32::from(has_vip(&group.config.vips) && group.config.delivers_to_host_stack())
}
