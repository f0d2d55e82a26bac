//! Finds the services that a missing default route affects. A route is lost when a DHCP lease ends, or
//! when an interface is set down and up without restoring its routes. The gateway then still
//! responds, but the balancer cannot send replies to clients in other subnets.

use std::net::IpAddr;

use komainu_cluster::ClusterView;
use komainu_packet::lane::DefaultRouteState;
use komainu_packet::reply_routes::ReplyRoutes;
use komainu_proto::domain::Mode;
use komainu_state::GroupState;

/// The history of this node's IPv4 or IPv6 default route.
///
/// A route that first appears while the node owns a group may come from `on_gain`, for example if
/// only the VIP is in the router's subnet. No standby is expected to have such a route.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct DefaultRouteHistory {
    origin: RouteOrigin,
    is_present: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum RouteOrigin {
    #[default]
    NotObserved,
    /// The node has no route, and needs none for its current role.
    Absent,
    /// The route appeared while the node owned a group.
    Ownership,
    /// The route existed at startup, or appeared on a standby.
    Host,
}

impl DefaultRouteHistory {
    /// Records whether the route exists and whether this node owns any group.
    pub(crate) fn observe(&mut self, is_present: bool, is_owner: bool) {
        self.is_present = is_present;
        self.origin = match (self.origin, is_present) {
            (RouteOrigin::Absent, true) if is_owner => RouteOrigin::Ownership,
            (RouteOrigin::NotObserved | RouteOrigin::Absent, true) => RouteOrigin::Host,
            (RouteOrigin::NotObserved, false) => RouteOrigin::Absent,
            (RouteOrigin::Ownership, false) if !is_owner => RouteOrigin::Absent,
            (origin, _) => origin,
        };
    }

    /// Returns the state by which this node's readiness is judged.
    pub(crate) fn state(self) -> DefaultRouteState {
        match self.origin {
            _ if self.is_present => DefaultRouteState::Present,
            RouteOrigin::Ownership | RouteOrigin::Host => DefaultRouteState::Lost,
            RouteOrigin::NotObserved | RouteOrigin::Absent => DefaultRouteState::NeverSeen,
        }
    }

    /// Returns whether this node has a route that the other balancers should have too.
    pub(crate) fn is_expected_on_peers(self) -> bool {
        self.is_present && self.origin == RouteOrigin::Host
    }
}

/// Returns how many of a group's services need an IPv4 or IPv6 default route that this node lacks.
/// The local programs of a group count as one service. A VIP may have a default route of its own.
pub(crate) fn count_services_without_default_route(
    view: &ClusterView,
    group: &GroupState,
    reply_routes: &ReplyRoutes,
    route: DefaultRouteState,
    ipv4: bool,
) -> u32 {
    if !is_default_route_missing(view, route, ipv4) {
        return 0;
    }
    let has_vip = |vips: &[IpAddr]| {
        vips.iter().any(|vip| vip.is_ipv4() == ipv4 && !reply_routes.has_own_default_route(*vip))
    };
    let services =
        view.state.services.iter().filter(|s| s.group == group.id && has_vip(s.config.addresses()));
    // In these two modes, the backends reply to the clients directly.
    let replying = services.filter(|s| !matches!(s.config.mode, Mode::Dsr | Mode::Tunnel)).count() as u32;
    replying + u32::from(has_vip(&group.config.vips) && group.config.delivers_to_host_stack())
}

/// Returns whether this node lacks a default route that it had earlier, or that another balancer has.
/// A network in which no balancer has ever had a default route needs none.
fn is_default_route_missing(view: &ClusterView, route: DefaultRouteState, ipv4: bool) -> bool {
    match route {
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
