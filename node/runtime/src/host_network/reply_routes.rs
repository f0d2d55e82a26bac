//! Warns about the routing that the data path cannot follow for a group's replies.

use std::net::IpAddr;

use komainu_packet::netlink::{NetworkSnapshot, RouteTarget};
use komainu_packet::reply_routes::{MissingRoutes, ReplyRouteProblem, ReplyRoutes};
use komainu_proto::diagnostics::Warning;
use komainu_proto::domain::Mode;
use komainu_state::{GroupState, State};

use crate::forwarding::planner::backend_addresses;

/// Returns a warning for each group with an unusable gateway, or with a rule, route or VRF that its
/// replies do not follow.
pub(crate) fn reply_route_warnings(state: &State, routes: &ReplyRoutes) -> Vec<Warning> {
    let warning = |group: &GroupState| {
        let of_group = routes.group(group.id.0)?;
        let unused = of_group.unused_gateways.first().map(|gateway| {
            let reason = format!("gateway {gateway} is not another host in the subnet of a VIP, or its VIP has an earlier gateway");
            (reason, "Correct the group's key gateways, or add the gateway's subnet with `ip route add SUBNET dev INTERFACE`.".to_owned())
        });
        // The kernel routes the packets of local programs itself, and so follows every rule.
        let (reason, advice) = unused.or_else(|| {
            let (vip, problem) = of_group.problems.iter().find(|(vip, problem)| {
                matches!(problem, ReplyRouteProblem::Vrf { .. }) || count_replying_services(state, *vip) > 0
            })?;
            Some((format!("for VIP {vip}, {problem}"), problem.remedy()))
        })?;
        Some(Warning::ReplyRouteIgnored { group: group.config.name.clone(), reason, advice })
    };
    state.groups.iter().filter_map(|group| warning(group)).collect()
}

/// Returns a warning if a source rule may strand the replies to some clients of a group.
pub(crate) fn missing_route_warning(
    state: &State,
    group: &GroupState,
    routes: &ReplyRoutes,
    snapshot: &NetworkSnapshot,
) -> Option<Warning> {
    let backends = std::cell::LazyCell::new(|| backend_addresses(state, group));
    let mut missing = Vec::new();
    for &vip in &group.config.vips {
        if let Some(table) = routes.emptied_table(vip).filter(|_| count_replying_services(state, vip) > 0) {
            return Some(Warning::ReplyRouteMissing {
                group: group.config.name.clone(),
                reason: format!(
                    "a source rule selects routing table {table} for VIP {vip}, and that table is empty"
                ),
                advice: format!(
                    "Run `ip route add default via GATEWAY table {table}`, or set the group's key gateways."
                ),
            });
        }
        let is_stranded =
            |backend: &IpAddr| matches!(routes.route(vip, *backend), Some(RouteTarget::Gateway { .. }));
        for route in routes.missing_routes(vip, snapshot) {
            // Backends are the only known clients in a network without a router.
            let has_clients = route.router.is_some()
                || backends.iter().filter(|backend| route.network.contains(**backend)).any(is_stranded);
            if has_clients && count_replying_services(state, vip) > 0 {
                missing.push(route.clone());
            }
        }
    }
    let missing = MissingRoutes::new(missing)?;
    Some(Warning::ReplyRouteMissing {
        group: group.config.name.clone(),
        reason: missing.to_string(),
        advice: missing.remedy(),
    })
}

/// Returns the number of services on `vip` whose replies pass through the balancer.
pub(crate) fn count_replying_services(state: &State, vip: IpAddr) -> u32 {
    let on_vip = state.services.iter().filter(|service| service.config.vip == vip);
    on_vip.filter(|service| !matches!(service.config.mode, Mode::Dsr | Mode::Tunnel)).count() as u32
}
