//! Derives the routes that the data path installs for the routing daemon.

use std::net::IpAddr;

use komainu_packet::vip_routes::AnnouncedGroup;
use komainu_proto::domain::Announce;
use komainu_state::{GroupState, State};

/// Returns the groups that are announced as routes, each with its addresses. The SNAT addresses are
/// included so that backends behind a router can reply.
pub fn route_announced_groups(state: &State) -> Vec<AnnouncedGroup> {
    let routed = state.groups.iter().filter(|group| group.config.announce == Announce::Route);
    let routed = routed.filter(|group| !is_withdrawn_for_down_backends(state, group));
    let group = routed.map(|group| {
        let addresses: Vec<IpAddr> = group.config.vips.iter().chain(&group.config.snat).copied().collect();
        let all_active = group.config.all_active;
        AnnouncedGroup { id: group.id.0, name: group.config.name.clone(), addresses, all_active }
    });
    group.collect()
}

/// Returns whether a group's routes are withdrawn because of `withdraw_when_down`: the group has
/// backends, and none of them is up. A draining backend counts as up, because it has connections.
pub fn is_withdrawn_for_down_backends(state: &State, group: &GroupState) -> bool {
    if !group.config.withdraw_when_down {
        return false;
    }
    let services = state.services.iter().filter(|service| service.group == group.id);
    let mut backends = services.flat_map(|s| s.configured_backends().map(move |b| (s, b))).peekable();
    backends.peek().is_some()
        && !backends.any(|(s, b)| s.allowed_traffic(b).includes_open_connections() && s.is_treated_as_up(b))
}
