//! Finds the addresses from which this node can probe the VIPs on its further interfaces.

use std::net::IpAddr;

use komainu_packet::lane::LinkInfo;
use komainu_packet::netlink::{NetworkSnapshot, RouteTarget, RuleAction, is_ipv6_link_local};

use crate::connectivity::Connectivity;

/// A subnet of an interface under `[networks]`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FurtherSubnet {
    /// This node's address, with its prefix length.
    pub(super) address: (IpAddr, u8),
    /// Whether the balancers are known to reach each other here.
    pub(super) has_reached_peer: bool,
    /// The route that a source rule selects for a probe, in place of the main table's.
    pub(super) rule_route: Option<RouteTarget>,
}

pub(super) fn read_further_subnets(
    links: &[LinkInfo],
    snapshot: &NetworkSnapshot,
    networks: &Connectivity,
) -> Vec<FurtherSubnet> {
    let mut subnets = Vec::new();
    for (position, link) in links.iter().enumerate().skip(1) {
        for &address in link.addresses.iter().filter(|(own, _)| !is_ipv6_link_local(*own)) {
            let rule_route = find_rule_route(snapshot, address.0);
            subnets.push(FurtherSubnet {
                address,
                has_reached_peer: networks.judge().has_reached_peer(position),
                rule_route,
            });
        }
    }
    subnets
}

/// Returns the route from `own` to its own subnet in the table of a source rule.
fn find_rule_route(snapshot: &NetworkSnapshot, own: IpAddr) -> Option<RouteTarget> {
    let routing = &snapshot.policy_routing;
    let mut rules =
        routing.rules.iter().filter(|rule| rule.source.is_some_and(|source| source.contains(own)));
    rules.find_map(|rule| match rule.action {
        RuleAction::Lookup { table, .. } => routing.tables.get(&table)?.lookup(own),
        _ => None,
    })
}
