//! Routes between the engine and the balancers' HTTP proxies.
//!
//! A proxy listens on a dedicated address for each VIP group ([`is_proxy_address`]). The engine
//! forwards client packets to it as to a `nat-transparent` backend, so the proxy sees the client's
//! address.
//!
//! The proxy's replies must return to the engine of the group's owner, wherever the client is. A
//! policy routing rule for the proxy's source address selects a routing table for the group
//! (ip-rule(8)). On the owner, that table's default route points to the host's TUN device. On any
//! other balancer it points to one of the group's VIPs on the service network.
//!
//! The addresses, rules and routes outlive the process, so that the proxy's connections survive a
//! restart of the daemon. [`ProxyRoutes::remove_all`] removes them all.

use std::io;
use std::net::IpAddr;

use netlink_packet_core::{NLM_F_ACK, NLM_F_CREATE, NLM_F_EXCL, NLM_F_REPLACE, NLM_F_REQUEST};
use netlink_packet_route::address::{
    AddressAttribute, AddressCacheInfo, AddressFlags, AddressMessage, AddressScope,
};
use netlink_packet_route::route::{
    RouteAddress, RouteAttribute, RouteFlags, RouteHeader, RouteMessage, RouteProtocol, RouteScope, RouteType,
};
use netlink_packet_route::rule::{RuleAction, RuleAttribute, RuleMessage};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};

use super::proxy_address::is_proxy_address;
use super::wire::RequestSocket;

/// The routing protocol number of the proxy routes and rules (`proto 108` in `ip route` and `ip
/// rule`). It differs from the number in [`super::host_routes`], because the engine ignores routes
/// with that number. The engine needs to see the routes to other balancers' proxies.
pub(super) const PROXY_ROUTE_PROTOCOL: u8 = 108;
/// The routing table of group 0. The tables of the other groups follow it.
const FIRST_GROUP_ROUTE_TABLE_ID: u32 = 10_800;
/// The priority of the rules: after the table `local` and before the administrator's rules.
const RULE_PRIORITY: u32 = 108;
/// The index of the loopback interface in every network namespace.
const LOOPBACK_IFINDEX: u32 = 1;
/// The lifetime of an address that never expires.
const INFINITE_LIFETIME: u32 = u32::MAX;
/// The metric of the fallback route, which is used only if the table has no other route.
const FALLBACK_METRIC: u32 = 4096;
const REPLACE_FLAGS: u16 = NLM_F_REQUEST | NLM_F_ACK | NLM_F_CREATE | NLM_F_REPLACE;
const CREATE_FLAGS: u16 = NLM_F_REQUEST | NLM_F_ACK | NLM_F_CREATE | NLM_F_EXCL;
const REMOVE_FLAGS: u16 = NLM_F_REQUEST | NLM_F_ACK;

/// The route that a proxy's replies take.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProxyReplyRoute {
    /// The replies go to the local engine, through the TUN device with this index.
    LocalEngine(u32),
    /// The HTTP proxy's replies go to the owner of this VIP. They travel over the service network.
    VipOwner(IpAddr),
    /// The HTTP proxy's replies go to the owner of the VIP. They travel over an inside network. The
    /// fields are the interface index and the VIP.
    InsideVipOwner(u32, IpAddr),
    /// The HTTP proxy's replies go through the TUN device to the local engine. If the daemon exits,
    /// the device disappears. The replies then go to the owner of the VIP.
    LocalEngineOrVipOwner(u32, IpAddr),
}

/// Manages the addresses, rules and routes of the local HTTP proxy.
#[derive(Debug)]
pub struct ProxyRoutes {
    socket: RequestSocket,
    /// The index of the service interface.
    service_ifindex: u32,
}

impl ProxyRoutes {
    /// Creates a route manager in the calling thread's network namespace. `service` is the name of
    /// the service interface.
    ///
    /// # Errors
    /// The netlink socket could not be opened, or the interface does not exist.
    pub fn new(service: &str) -> io::Result<ProxyRoutes> {
        let mut kernel = RequestSocket::new()?;
        let links = kernel.links()?;
        let link = links.iter().find(|l| l.name == service).ok_or(io::ErrorKind::NotFound)?;
        Ok(ProxyRoutes { socket: kernel, service_ifindex: link.index })
    }

    /// Adds the proxy's address for `group` to this host. Also adds a rule that selects the group's
    /// routing table for packets with this source address. The call is idempotent.
    ///
    /// # Errors
    /// The kernel rejects a request.
    pub fn add_address_and_rule(&mut self, address: IpAddr, group: u32) -> io::Result<()> {
        let own = self.proxy_address_message(address);
        self.socket.request(RouteNetlinkMessage::NewAddress(own), REPLACE_FLAGS)?;
        self.create_if_missing(RouteNetlinkMessage::NewRule(source_rule_message(
            address,
            group_route_table(group),
        )))
        .map(drop)
    }

    /// Sets the reply route for `group`. `address` is the address of the group's proxy.
    ///
    /// # Errors
    /// The kernel rejects a request.
    pub fn set_reply_route(
        &mut self,
        address: IpAddr,
        group: u32,
        reply_route: ProxyReplyRoute,
    ) -> io::Result<()> {
        let route = self.reply_route(address, group, reply_route);
        self.socket.request(RouteNetlinkMessage::NewRoute(route), REPLACE_FLAGS)?;
        match reply_route {
            ProxyReplyRoute::LocalEngineOrVipOwner(_, vip) => self
                .create_if_missing(RouteNetlinkMessage::NewRoute(self.fallback_route(address, group, vip)))
                .map(drop),
            _ => Ok(()),
        }
    }

    /// Restores any missing address, rule or route, and returns whether anything was missing.
    /// Existing entries are not changed. This covers the entries that
    /// [`ProxyRoutes::add_address_and_rule`], [`ProxyRoutes::set_reply_route`] and
    /// [`ProxyRoutes::add_peer_proxy_route`] create.
    ///
    /// # Errors
    /// The kernel rejects a request.
    pub fn restore_missing_kernel_entries(
        &mut self,
        address: IpAddr,
        group: u32,
        reply_route: ProxyReplyRoute,
    ) -> io::Result<bool> {
        let all = [
            RouteNetlinkMessage::NewAddress(self.proxy_address_message(address)),
            RouteNetlinkMessage::NewRoute(self.peer_proxy_route(address)),
            RouteNetlinkMessage::NewRoute(self.reply_route(address, group, reply_route)),
            RouteNetlinkMessage::NewRule(source_rule_message(address, group_route_table(group))),
        ];
        let last = match reply_route {
            ProxyReplyRoute::LocalEngineOrVipOwner(_, vip) => {
                Some(RouteNetlinkMessage::NewRoute(self.fallback_route(address, group, vip)))
            }
            _ => None,
        };
        all.into_iter()
            .chain(last)
            .try_fold(false, |missing, one| Ok(self.create_if_missing(one)? || missing))
    }

    /// Creates an address, rule or route. Returns `false` if it already exists.
    fn create_if_missing(&mut self, message: RouteNetlinkMessage) -> io::Result<bool> {
        match self.socket.request(message, CREATE_FLAGS) {
            Ok(()) => Ok(true),
            Err(e) if e.kind() == io::ErrorKind::AlreadyExists => Ok(false),
            Err(e) => Err(e),
        }
    }

    /// Builds the fallback route for replies, which points to the VIP.
    fn fallback_route(&self, address: IpAddr, group: u32, vip: IpAddr) -> RouteMessage {
        let mut route = self.reply_route(address, group, ProxyReplyRoute::VipOwner(vip));
        route.attributes.push(RouteAttribute::Priority(FALLBACK_METRIC));
        route
    }

    /// Builds the primary route of a group's table.
    fn reply_route(&self, address: IpAddr, group: u32, reply_route: ProxyReplyRoute) -> RouteMessage {
        let mut route = default_route(address, group_route_table(group));
        match reply_route {
            ProxyReplyRoute::LocalEngine(device) | ProxyReplyRoute::LocalEngineOrVipOwner(device, _) => {
                route.header.scope = on_link_scope(address);
                route.attributes.push(RouteAttribute::Oif(device));
            }
            ProxyReplyRoute::VipOwner(vip) => {
                // The VIP may be outside the networks of the interface's own addresses.
                route.header.flags = RouteFlags::OnLink;
                route.attributes.push(RouteAttribute::Gateway(RouteAddress::from(vip)));
                route.attributes.push(RouteAttribute::Oif(self.service_ifindex));
            }
            ProxyReplyRoute::InsideVipOwner(interface, vip) => {
                route.header.flags = RouteFlags::OnLink;
                route.attributes.push(RouteAttribute::Gateway(RouteAddress::from(vip)));
                route.attributes.push(RouteAttribute::Oif(interface));
            }
        }
        route
    }

    /// Removes the address, rule and routes that [`ProxyRoutes::add_address_and_rule`] and
    /// [`ProxyRoutes::set_reply_route`] created.
    pub fn remove_address_and_routes(&mut self, address: IpAddr, group: u32) {
        // Errors are ignored, because some of these may already be gone.
        let own = self.proxy_address_message(address);
        let _ = self.socket.request(
            RouteNetlinkMessage::DelRule(source_rule_message(address, group_route_table(group))),
            REMOVE_FLAGS,
        );
        let mut route = default_route(address, group_route_table(group));
        // In a delete request, the scope `nowhere` is a wildcard that matches a route of any scope.
        route.header.scope = RouteScope::Nowhere;
        // The table has a primary route and possibly a fallback route.
        for _ in 0..2 {
            let _ = self.socket.request(RouteNetlinkMessage::DelRoute(route.clone()), REMOVE_FLAGS);
        }
        let _ = self.socket.request(RouteNetlinkMessage::DelAddress(own), REMOVE_FLAGS);
    }

    /// Adds the route to the HTTP proxies of the other balancers, through the service interface.
    /// The route has the same address family as `like`.
    ///
    /// # Errors
    /// The kernel rejects the request.
    pub fn add_peer_proxy_route(&mut self, like: IpAddr) -> io::Result<()> {
        let route = self.peer_proxy_route(like);
        self.socket.request(RouteNetlinkMessage::NewRoute(route), REPLACE_FLAGS)
    }

    /// Removes all proxy addresses with their rules and routes, regardless of which process created
    /// them.
    ///
    /// # Errors
    /// The host's addresses could not be listed.
    pub fn remove_all(&mut self) -> io::Result<()> {
        for (_, address, _) in self.socket.addresses()?.into_iter().filter(|(_, a, _)| is_proxy_address(*a)) {
            let group = match address {
                IpAddr::V4(a) => u32::from(a.octets()[1]),
                IpAddr::V6(a) => u32::from(a.segments()[3]),
            };
            self.remove_address_and_routes(address, group);
            let others = self.peer_proxy_route(address);
            let _ = self.socket.request(RouteNetlinkMessage::DelRoute(others), REMOVE_FLAGS);
        }
        Ok(())
    }

    /// Builds the proxy's address. An IPv4 address goes on loopback. An IPv6 address must be on the
    /// service interface, because neighbour solicitations are answered only for an interface's own
    /// addresses (RFC 4861 §7.2.4). Neither is ever selected as a source address.
    fn proxy_address_message(&self, address: IpAddr) -> AddressMessage {
        let mut message = AddressMessage::default();
        message.attributes.push(AddressAttribute::Address(address));
        message.attributes.push(AddressAttribute::Local(address));
        let header = &mut message.header;
        (header.family, header.prefix_len) = (address_family_of(address), host_prefix_len(address));
        if address.is_ipv4() {
            (header.index, header.scope) = (LOOPBACK_IFINDEX, AddressScope::Link);
        } else {
            header.index = self.service_ifindex;
            let mut info = AddressCacheInfo::default();
            (info.ifa_preferred, info.ifa_valid) = (0, INFINITE_LIFETIME);
            message.attributes.push(AddressAttribute::CacheInfo(info));
            let flags = AddressFlags::NoDad | AddressFlags::NoPrefixRoute;
            message.attributes.push(AddressAttribute::Flags(flags));
        }
        message
    }

    fn peer_proxy_route(&self, like: IpAddr) -> RouteMessage {
        let (network, len) = match like {
            IpAddr::V4(_) => (IpAddr::from([240, 0, 0, 0]), 8),
            IpAddr::V6(_) => (IpAddr::from([0xfd6b, 0x6f6d, 0x6169, 0, 0, 0, 0, 0]), 48),
        };
        let mut route = default_route(like, RouteHeader::RT_TABLE_MAIN.into());
        (route.header.destination_prefix_length, route.header.scope) = (len, on_link_scope(like));
        route.attributes.push(RouteAttribute::Destination(RouteAddress::from(network)));
        route.attributes.push(RouteAttribute::Oif(self.service_ifindex));
        route
    }
}

fn group_route_table(group: u32) -> u32 {
    FIRST_GROUP_ROUTE_TABLE_ID + group % 256
}

fn address_family_of(address: IpAddr) -> AddressFamily {
    if address.is_ipv4() { AddressFamily::Inet } else { AddressFamily::Inet6 }
}

fn host_prefix_len(address: IpAddr) -> u8 {
    if address.is_ipv4() { 32 } else { 128 }
}

/// Returns the scope for a route without a gateway. IPv6 routes always have the scope `universe`.
fn on_link_scope(address: IpAddr) -> RouteScope {
    if address.is_ipv4() { RouteScope::Link } else { RouteScope::Universe }
}

fn source_rule_message(from: IpAddr, table: u32) -> RuleMessage {
    let mut rule = RuleMessage::default();
    (rule.header.family, rule.header.src_len) = (address_family_of(from), host_prefix_len(from));
    rule.header.action = RuleAction::ToTable;
    rule.attributes.push(RuleAttribute::Source(from));
    rule.attributes.push(RuleAttribute::Priority(RULE_PRIORITY));
    rule.attributes.push(RuleAttribute::Table(table));
    rule.attributes.push(RuleAttribute::Protocol(RouteProtocol::Other(PROXY_ROUTE_PROTOCOL)));
    rule
}

fn default_route(like: IpAddr, table: u32) -> RouteMessage {
    let mut route = RouteMessage::default();
    route.header.address_family = address_family_of(like);
    route.header.protocol = RouteProtocol::Other(PROXY_ROUTE_PROTOCOL);
    route.header.kind = RouteType::Unicast;
    route.header.scope = RouteScope::Universe;
    // The table ID in the route header has only 8 bits. The attribute `RTA_TABLE` carries the full
    // ID and takes precedence.
    route.header.table = u8::try_from(table).unwrap_or(RouteHeader::RT_TABLE_UNSPEC);
    route.attributes.push(RouteAttribute::Table(table));
    route
}
