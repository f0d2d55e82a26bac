//! Routing rules that send the packets of local programs through the gateway of their floating IP.
//!
//! The kernel routes these packets, so it needs what the data path knows from the forwarding plan.
//! Each VIP gets a rule and a table of its own, with a route to its subnet and a default route.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;

use netlink_packet_core::{NLM_F_ACK, NLM_F_CREATE, NLM_F_EXCL, NLM_F_REPLACE, NLM_F_REQUEST};
use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::route::{
    RouteAddress, RouteAttribute, RouteFlags, RouteHeader, RouteMessage, RouteProtocol, RouteScope,
};
use netlink_packet_route::rule::{RuleAction, RuleAttribute, RuleMessage};

use super::host_routes::host_route_message;
use super::rules::{Prefix, is_own_rule};
use super::wire::{KOMAINU_ROUTE_PROTOCOL, RequestSocket};
use crate::reply_routes::VipGateway;

/// The priority of the rules: after those of the proxy, and before the administrator's rules.
const RULE_PRIORITY: u32 = 109;
/// The IDs of the tables, one for each address that can have local delivery.
const TABLE_IDS: std::ops::Range<u32> = 11_100..11_100 + crate::lane::kernel::abi::FENCE_ADDRESSES;
const REQUEST_FLAGS: u16 = NLM_F_REQUEST | NLM_F_ACK;

/// Manages the rules and tables of the floating IPs that have a gateway.
#[derive(Debug)]
pub(crate) struct GatewayRules {
    socket: RequestSocket,
    /// The gateway and the table of each VIP that may have a rule in the kernel.
    installed: BTreeMap<IpAddr, (VipGateway, u32)>,
}

impl GatewayRules {
    /// Opens the netlink socket, and removes the rules that a crashed daemon has left.
    ///
    /// # Errors
    /// The socket could not be opened, or the rules could not be read.
    pub(crate) fn new() -> io::Result<GatewayRules> {
        let mut socket = RequestSocket::new()?;
        let priority = RuleAttribute::Priority(RULE_PRIORITY);
        let rules = socket.rules(|m| (is_own_rule(&m) && m.attributes.contains(&priority)).then_some(m))?;
        if !rules.is_empty() {
            let is_own_table =
                |a: &RouteAttribute| matches!(a, RouteAttribute::Table(id) if TABLE_IDS.contains(id));
            let routes = socket.dump_routes(|m| {
                let is_own = m.header.protocol == RouteProtocol::Other(KOMAINU_ROUTE_PROTOCOL);
                (is_own && m.attributes.iter().any(is_own_table)).then_some(m)
            })?;
            let routes = routes.into_iter().map(RouteNetlinkMessage::DelRoute);
            for removal in routes.chain(rules.into_iter().map(RouteNetlinkMessage::DelRule)) {
                let _ = socket.request(removal, REQUEST_FLAGS);
            }
        }
        Ok(GatewayRules { socket, installed: BTreeMap::new() })
    }

    /// Makes the kernel's rules match `wanted`. With `repair`, it also restores the rules and routes
    /// that another program has removed.
    ///
    /// # Errors
    /// Returns the last request that the kernel rejected. The other VIPs are still handled.
    pub(crate) fn reconcile(
        &mut self,
        wanted: &BTreeMap<IpAddr, VipGateway>,
        repair: bool,
    ) -> io::Result<()> {
        for (vip, (gateway, table)) in
            self.installed.extract_if(.., |vip, (old, _)| wanted.get(vip) != Some(old))
        {
            // A route is already gone if its interface went down.
            for route in route_messages(&gateway, table).into_iter().rev() {
                let _ = self.socket.request(RouteNetlinkMessage::DelRoute(route), REQUEST_FLAGS);
            }
            let _ =
                self.socket.request(RouteNetlinkMessage::DelRule(rule_message(vip, table)), REQUEST_FLAGS);
        }
        let used: BTreeSet<u32> = self.installed.values().map(|(_, table)| *table).collect();
        let mut free_tables = TABLE_IDS.filter(|table| !used.contains(table));
        let mut result = Ok(());
        for (&vip, gateway) in wanted {
            let table = match self.installed.get(&vip) {
                Some((_, table)) => repair.then_some(*table),
                None => free_tables.next(),
            };
            if let Some(table) = table {
                self.installed.insert(vip, (*gateway, table));
                result = self.install(vip, gateway, table).and(result);
            }
        }
        result
    }

    /// Adds the rule before its routes, because only a rule leads the next daemon to leftover routes.
    fn install(&mut self, vip: IpAddr, gateway: &VipGateway, table: u32) -> io::Result<()> {
        let rule = RouteNetlinkMessage::NewRule(rule_message(vip, table));
        match self.socket.request(rule, REQUEST_FLAGS | NLM_F_CREATE | NLM_F_EXCL) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
            _ => {}
        }
        route_messages(gateway, table).into_iter().try_for_each(|route| {
            self.socket
                .request(RouteNetlinkMessage::NewRoute(route), REQUEST_FLAGS | NLM_F_CREATE | NLM_F_REPLACE)
        })
    }
}

fn rule_message(vip: IpAddr, table: u32) -> RuleMessage {
    let mut rule = RuleMessage::default();
    rule.header.family = route_message(Prefix::host(vip), table).header.address_family;
    (rule.header.src_len, rule.header.action) = (Prefix::host(vip).len, RuleAction::ToTable);
    rule.attributes.extend([
        RuleAttribute::Source(vip),
        // A standby may route the owner's packets from this VIP, and the rule must not match those.
        RuleAttribute::IifName("lo".to_owned()),
        RuleAttribute::Priority(RULE_PRIORITY),
        RuleAttribute::Table(table),
        RuleAttribute::Protocol(RouteProtocol::Other(KOMAINU_ROUTE_PROTOCOL)),
    ]);
    rule
}

/// Returns the route to the VIP's subnet, and the default route.
fn route_messages(gateway: &VipGateway, table: u32) -> [RouteMessage; 2] {
    let mut default = route_message(Prefix::new(gateway.address, 0), table);
    // The host may have no address of its own in the gateway's subnet.
    (default.header.flags, default.header.scope) = (RouteFlags::OnLink, RouteScope::Universe);
    default.attributes.push(RouteAttribute::Gateway(RouteAddress::from(gateway.address)));
    [route_message(gateway.subnet.prefix, table), default].map(|mut route| {
        route.attributes.push(RouteAttribute::Oif(gateway.subnet.ifindex));
        route
    })
}

fn route_message(to: Prefix, table: u32) -> RouteMessage {
    let mut route = host_route_message(to.address, RouteHeader::RT_TABLE_UNSPEC);
    route.header.destination_prefix_length = to.len;
    route.attributes.push(RouteAttribute::Table(table));
    route
}
