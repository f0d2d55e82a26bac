//! Sends rtnetlink requests and parses the kernel's messages (rtnetlink(7)).

use std::collections::HashMap;
use std::io;
use std::net::IpAddr;
use std::time::Duration;

use netlink_packet_core::{
    Emitable, NLM_F_ACK, NLM_F_CREATE, NLM_F_DUMP, NLM_F_DUMP_INTR, NLM_F_REQUEST, NetlinkHeader,
    NetlinkMessage, NetlinkPayload,
};
use netlink_packet_route::address::{AddressAttribute, AddressMessage};
use netlink_packet_route::link::{
    InfoPortKind, LinkAttribute, LinkFlags, LinkInfo, LinkLayerType, LinkMessage, LinkXdp, State, XdpAttached,
};
use netlink_packet_route::neighbour::{
    NeighbourAddress, NeighbourAttribute, NeighbourFlags, NeighbourMessage, NeighbourState,
};
use netlink_packet_route::route::{
    RouteAddress, RouteAttribute, RouteMessage, RouteNextHop, RouteNextHopAttribute, RouteNextHopFlags,
    RouteProtocol, RouteType, RouteVia,
};
use netlink_packet_route::rule::RuleMessage;
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};
use netlink_sys::{Socket, SocketAddr};
use nix::sys::socket::setsockopt;
use nix::sys::socket::sockopt::ReceiveTimeout;
use nix::sys::time::TimeVal;

use super::rules::{MAIN_TABLE_ID, PolicyRouting, Prefix, RuleAction, is_own_rule, parse_rule};
use super::table::{AttachedXdpMode, Link, Neighbour, Route, RouteTarget, Routes};
use super::vip_addresses::is_marked_vip;

/// Size of the receive buffer. The kernel puts at most 32 KiB of a dump into one datagram
/// (`netlink(7)`).
const RECEIVE_BUFFER_LEN: usize = 64 * 1024;
/// Timeout for the kernel's response. The kernel responds from memory, so a timeout means that the
/// socket is broken.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of attempts at a netlink dump, which concurrent changes can interrupt. The result
/// of the last attempt is used even if it was interrupted. The kernel's notification of the change
/// then triggers another dump.
const MAX_DUMP_ATTEMPTS: usize = 4;

/// A change that the kernel has reported.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NetlinkChange {
    /// A link has changed, and routes may have changed too. The kernel sends no notification when
    /// it removes IPv4 routes together with their link.
    Links,
    /// An address was added or removed.
    Addresses,
    /// A route or a routing rule was added or removed.
    Routes,
    /// A neighbour entry has changed.
    Neighbour {
        /// The interface index.
        ifindex: u32,
        /// The neighbour's IP address.
        address: IpAddr,
        /// The new entry, or `None` if the neighbour is no longer usable.
        neighbour_entry: Option<Neighbour>,
    },
}

/// Opens a socket that receives the kernel's notifications about links, addresses, routes, rules
/// and neighbours.
///
/// # Errors
/// socket(2) or bind(2) failed.
pub fn open_notification_socket() -> io::Result<Socket> {
    const MULTICAST_GROUPS: [u32; 8] = [
        libc::RTNLGRP_LINK,
        libc::RTNLGRP_NEIGH,
        libc::RTNLGRP_IPV4_IFADDR,
        libc::RTNLGRP_IPV6_IFADDR,
        libc::RTNLGRP_IPV4_ROUTE,
        libc::RTNLGRP_IPV6_ROUTE,
        libc::RTNLGRP_IPV4_RULE,
        libc::RTNLGRP_IPV6_RULE,
    ];
    let socket = Socket::new(libc::NETLINK_ROUTE)?;
    socket.bind_auto()?;
    for group in MULTICAST_GROUPS {
        socket.add_membership(group)?;
    }
    socket.set_nonblocking(true)?;
    Ok(socket)
}

/// Reads one datagram of notifications without blocking. Returns `false` if there was none.
///
/// # Errors
/// `ENOBUFS` means that notifications were lost and everything has to be dumped again.
pub fn read_changes(socket: &Socket, changes: &mut Vec<NetlinkChange>) -> io::Result<bool> {
    let mut buffer: Vec<u8> = vec![0; RECEIVE_BUFFER_LEN];
    let len: usize = match socket.recv(&mut buffer, 0) {
        Ok(0) => return Ok(false),
        Ok(len) => len,
        Err(e) if e.kind() == io::ErrorKind::WouldBlock => return Ok(false),
        Err(e) => return Err(e),
    };
    for_each_message(&buffer[..len], |_, payload| {
        if let NetlinkPayload::InnerMessage(message) = payload
            && let Some(change) = parse_change(&message)
        {
            changes.push(change);
        }
    });
    Ok(true)
}

/// An rtnetlink socket for requests and dumps.
#[derive(Debug)]
pub struct RequestSocket {
    socket: Socket,
    sequence: u32,
}

impl RequestSocket {
    /// Brings an interface up.
    pub(super) fn set_link_up(&mut self, device: u32) -> io::Result<()> {
        let mut link = LinkMessage::default();
        link.header.index = device;
        (link.header.flags, link.header.change_mask) = (LinkFlags::Up, LinkFlags::Up);
        self.request(RouteNetlinkMessage::SetLink(link), NLM_F_REQUEST | NLM_F_ACK)
    }

    /// Opens the socket.
    ///
    /// # Errors
    /// socket(2) or bind(2) failed.
    pub fn new() -> io::Result<RequestSocket> {
        let socket = Socket::new(libc::NETLINK_ROUTE)?;
        socket.bind_auto()?;
        socket.connect(&SocketAddr::new(0, 0))?;
        let timeout = TimeVal::new(RESPONSE_TIMEOUT.as_secs() as i64, 0);
        setsockopt(&socket, ReceiveTimeout, &timeout)?;
        Ok(RequestSocket { socket, sequence: 0 })
    }

    /// Enables strict checking, so that the kernel applies the filters in a dump request, such as
    /// the routing table. Without it a dump returns all entries.
    ///
    /// # Errors
    /// The kernel is older than Linux 4.20.
    pub fn enable_strict_check(&self) -> io::Result<()> {
        self.socket.set_netlink_strict_chk(true)
    }

    /// Returns all network interfaces.
    ///
    /// # Errors
    /// The kernel rejects the request or does not respond.
    pub fn links(&mut self) -> io::Result<Vec<Link>> {
        self.dump(RouteNetlinkMessage::GetLink(LinkMessage::default()), |m| match m {
            RouteNetlinkMessage::NewLink(m) => Some(parse_link(&m)),
            _ => None,
        })
    }

    /// Returns all addresses except the VIPs on real interfaces, as (interface index, address, prefix
    /// length).
    ///
    /// # Errors
    /// The kernel rejects the request or does not respond.
    pub fn addresses(&mut self) -> io::Result<Vec<(u32, IpAddr, u8)>> {
        self.dump_addresses(|message| !is_marked_vip(message))
    }

    /// Returns the VIPs on real interfaces, in the same form as [`RequestSocket::addresses`].
    pub(super) fn marked_vips(&mut self) -> io::Result<Vec<(u32, IpAddr, u8)>> {
        self.dump_addresses(is_marked_vip)
    }

    fn dump_addresses(&mut self, keep: fn(&AddressMessage) -> bool) -> io::Result<Vec<(u32, IpAddr, u8)>> {
        self.dump(RouteNetlinkMessage::GetAddress(AddressMessage::default()), |m| match m {
            RouteNetlinkMessage::NewAddress(m) if keep(&m) => parse_address(&m),
            _ => None,
        })
    }

    /// Returns the IPv4 and IPv6 routes of the main table. For a multipath route, it selects a path
    /// whose interface satisfies `prefer`.
    ///
    /// # Errors
    /// The kernel rejects the request or does not respond.
    pub fn routes(&mut self, prefer: impl Fn(u32) -> bool) -> io::Result<Vec<Route>> {
        Ok(self.routes_and_rules(prefer)?.0)
    }

    /// Like [`RequestSocket::routes`], but also returns the rules and the tables that they select.
    ///
    /// # Errors
    /// The kernel rejects the request or does not respond.
    pub fn routes_and_rules(
        &mut self,
        prefer: impl Fn(u32) -> bool,
    ) -> io::Result<(Vec<Route>, PolicyRouting)> {
        let mut policy = PolicyRouting { rules: self.rules(|m| parse_rule(&m))?, ..PolicyRouting::default() };
        let mut tables: HashMap<u32, Vec<Route>> = HashMap::from([(MAIN_TABLE_ID, Vec::new())]);
        for rule in policy.rules.iter().filter(|rule| rule.source.is_some() || rule.needs_mark) {
            if let RuleAction::Lookup { table, .. } = rule.action {
                tables.entry(table).or_default();
            }
        }
        let routes =
            self.dump_routes(|m| parse_route(&m, &prefer).filter(|r| tables.contains_key(&r.table)))?;
        for RouteInTable { table, source, route } in routes {
            match source {
                Some(source) => policy.source_specific_routes.push((table, source)),
                None => tables.entry(table).or_default().push(route),
            }
        }
        let main = tables.remove(&MAIN_TABLE_ID).unwrap_or_default();
        for (id, routes) in tables {
            policy.tables.insert(id, Routes::preferring_data_path_interfaces(routes, &prefer));
        }
        Ok((main, policy))
    }

    /// Collects the values that `keep` returns for the IPv4 and IPv6 routes of all tables.
    pub(super) fn dump_routes<T>(&mut self, keep: impl Fn(RouteMessage) -> Option<T>) -> io::Result<Vec<T>> {
        let mut routes = Vec::new();
        for family in [AddressFamily::Inet, AddressFamily::Inet6] {
            let mut request = RouteMessage::default();
            request.header.address_family = family;
            routes.extend(self.dump(RouteNetlinkMessage::GetRoute(request), |m| match m {
                RouteNetlinkMessage::NewRoute(m) => keep(m),
                _ => None,
            })?);
        }
        Ok(routes)
    }

    /// Collects the values that `keep` returns for the routing rules of all address families.
    pub(super) fn rules<T>(&mut self, keep: impl Fn(RuleMessage) -> Option<T>) -> io::Result<Vec<T>> {
        let rules = self.dump(RouteNetlinkMessage::GetRule(RuleMessage::default()), |m| match m {
            RouteNetlinkMessage::NewRule(m) => keep(m),
            _ => None,
        });
        match rules {
            // The kernel was built without policy routing.
            Err(error) if error.raw_os_error() == Some(libc::EOPNOTSUPP) => Ok(Vec::new()),
            rules => rules,
        }
    }

    /// Returns all neighbours that have a usable MAC address.
    ///
    /// # Errors
    /// The kernel rejects the request or does not respond.
    pub fn neighbours(&mut self) -> io::Result<Vec<(u32, IpAddr, Neighbour)>> {
        self.dump(RouteNetlinkMessage::GetNeighbour(NeighbourMessage::default()), |m| match m {
            RouteNetlinkMessage::NewNeighbour(m) => {
                parse_neighbour(&m).and_then(|(index, address, entry)| Some((index, address, entry?)))
            }
            _ => None,
        })
    }

    /// Marks a neighbour as in use (`NTF_USE`), so that the kernel resolves it, or confirms it if
    /// it is stale.
    ///
    /// # Errors
    /// The kernel rejects the request, for example with `EPERM` without `CAP_NET_ADMIN`, or with
    /// `ENOBUFS` if its neighbour table is full.
    pub fn resolve_neighbour(&mut self, index: u32, address: IpAddr) -> io::Result<()> {
        let mut message = NeighbourMessage::default();
        message.header.family = match address {
            IpAddr::V4(_) => AddressFamily::Inet,
            IpAddr::V6(_) => AddressFamily::Inet6,
        };
        message.header.ifindex = index;
        message.header.flags = NeighbourFlags::Use;
        message.header.state = NeighbourState::None;
        message.header.kind = RouteType::Unicast;
        message.attributes.push(NeighbourAttribute::Destination(NeighbourAddress::from(address)));
        let sequence =
            self.send(RouteNetlinkMessage::NewNeighbour(message), NLM_F_REQUEST | NLM_F_CREATE | NLM_F_ACK)?;
        self.receive(sequence, |_| {}).map(|_| ())
    }

    /// Sends a request and waits for the kernel's acknowledgement.
    ///
    /// # Errors
    /// The kernel rejects the request or does not respond.
    pub fn request(&mut self, message: RouteNetlinkMessage, flags: u16) -> io::Result<()> {
        let sequence = self.send(message, flags)?;
        self.receive(sequence, |_| {}).map(drop)
    }

    /// Requests a dump, and collects the values that `keep` returns for its messages.
    ///
    /// # Errors
    /// The kernel rejects the request or does not respond.
    pub fn dump<T>(
        &mut self,
        question: RouteNetlinkMessage,
        mut keep: impl FnMut(RouteNetlinkMessage) -> Option<T>,
    ) -> io::Result<Vec<T>> {
        let mut all = Vec::new();
        for _ in 0..MAX_DUMP_ATTEMPTS {
            all.clear();
            let sequence = self.send(question.clone(), NLM_F_REQUEST | NLM_F_DUMP)?;
            if self.receive(sequence, |m| all.extend(keep(m)))? {
                break;
            }
        }
        Ok(all)
    }

    fn send(&mut self, message: RouteNetlinkMessage, flags: u16) -> io::Result<u32> {
        self.sequence = self.sequence.wrapping_add(1);
        let header = NetlinkHeader::new(flags, self.sequence, 0);
        let message = NetlinkMessage::new(header, NetlinkPayload::from(message));
        let mut bytes: Vec<u8> = Vec::new();
        message.emit(&mut bytes).map_err(|error| io::Error::new(io::ErrorKind::InvalidInput, error))?;
        self.socket.send(&bytes, 0)?;
        Ok(self.sequence)
    }

    /// Reads all messages of a response. Returns `false` if a concurrent change interrupted the
    /// dump, which may make it inconsistent.
    fn receive(&mut self, sequence: u32, mut each: impl FnMut(RouteNetlinkMessage)) -> io::Result<bool> {
        let mut consistent = true;
        let mut buffer: Vec<u8> = vec![0; RECEIVE_BUFFER_LEN];
        loop {
            let len: usize = self.socket.recv(&mut buffer, 0)?;
            if len == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            let mut end = None;
            for_each_message(&buffer[..len], |header, payload| {
                // Skip late responses to an earlier request that timed out.
                if header.sequence_number != sequence || end.is_some() {
                    return;
                }
                consistent &= header.flags & NLM_F_DUMP_INTR == 0;
                match payload {
                    NetlinkPayload::InnerMessage(message) => each(message),
                    NetlinkPayload::Done(_) => end = Some(Ok(())),
                    NetlinkPayload::Error(e) if e.is_ack() => end = Some(Ok(())),
                    NetlinkPayload::Error(e) => end = Some(Err(e.to_io())),
                    NetlinkPayload::Overrun(_) => {
                        end = Some(Err(io::Error::from_raw_os_error(libc::ENOBUFS)))
                    }
                    _ => {}
                }
            });
            if let Some(end) = end {
                return end.map(|()| consistent);
            }
        }
    }
}

/// Calls `each` for every message in a datagram. Messages that cannot be parsed are skipped,
/// because newer kernels may send unknown content.
fn for_each_message(
    mut bytes: &[u8],
    mut each: impl FnMut(&NetlinkHeader, NetlinkPayload<RouteNetlinkMessage>),
) {
    while let Some(len) = bytes.first_chunk::<4>().map(|b| u32::from_ne_bytes(*b) as usize) {
        if len < NetlinkHeader::LEN || len > bytes.len() {
            return;
        }
        match NetlinkMessage::<RouteNetlinkMessage>::deserialize(&bytes[..len]) {
            Ok(message) => each(&message.header, message.payload),
            Err(e) => tracing::debug!(error = %e, "failed to parse a netlink message"),
        }
        bytes = bytes.get(len.next_multiple_of(4)..).unwrap_or_default();
    }
}

fn parse_change(message: &RouteNetlinkMessage) -> Option<NetlinkChange> {
    match message {
        RouteNetlinkMessage::NewLink(_) | RouteNetlinkMessage::DelLink(_) => Some(NetlinkChange::Links),
        RouteNetlinkMessage::NewAddress(_) | RouteNetlinkMessage::DelAddress(_) => {
            Some(NetlinkChange::Addresses)
        }
        // Ignore our own routes. They point to the TUN device, and the data path never uses them.
        RouteNetlinkMessage::NewRoute(m) | RouteNetlinkMessage::DelRoute(m) => (m.header.protocol
            != RouteProtocol::Other(KOMAINU_ROUTE_PROTOCOL))
        .then_some(NetlinkChange::Routes),
        RouteNetlinkMessage::NewRule(m) | RouteNetlinkMessage::DelRule(m) => {
            (!is_own_rule(m)).then_some(NetlinkChange::Routes)
        }
        RouteNetlinkMessage::NewNeighbour(m) => parse_neighbour(m).map(|(index, address, entry)| {
            NetlinkChange::Neighbour { ifindex: index, address, neighbour_entry: entry }
        }),
        RouteNetlinkMessage::DelNeighbour(m) => parse_neighbour(m).map(|(index, address, _)| {
            NetlinkChange::Neighbour { ifindex: index, address, neighbour_entry: None }
        }),
        _ => None,
    }
}

fn parse_link(message: &LinkMessage) -> Link {
    let flags = message.header.flags;
    let ethernet = message.header.link_layer_type == LinkLayerType::Ether;
    let mut link = Link {
        index: message.header.index,
        name: String::new(),
        mac: None,
        is_ethernet: ethernet,
        admin_up: flags.contains(LinkFlags::Up),
        carrier: flags.contains(LinkFlags::LowerUp),
        mtu: 0,
        gro_max_len: 0,
        xdp_state: AttachedXdpMode::None,
        is_in_vrf: false,
    };
    for attribute in &message.attributes {
        match attribute {
            LinkAttribute::IfName(name) => link.name.clone_from(name),
            LinkAttribute::Mtu(mtu) => link.mtu = *mtu,
            LinkAttribute::Address(mac) => link.mac = <[u8; 6]>::try_from(&mac[..]).ok(),
            LinkAttribute::GroMaxSize(len) | LinkAttribute::GroIpv4MaxSize(len) => {
                link.gro_max_len = link.gro_max_len.max(*len);
            }
            LinkAttribute::LinkInfo(info) => {
                link.is_in_vrf = info.contains(&LinkInfo::PortKind(InfoPortKind::Vrf))
            }
            LinkAttribute::Xdp(facts) => {
                for fact in facts {
                    if let LinkXdp::Attached(attached) = fact {
                        link.xdp_state = match attached {
                            XdpAttached::None => AttachedXdpMode::None,
                            XdpAttached::SocketBuffer => AttachedXdpMode::Generic,
                            _ => AttachedXdpMode::Native,
                        };
                    }
                }
            }
            // Drivers without an operational state, such as dummy and loopback, report `unknown`
            // (RFC 2863).
            LinkAttribute::OperState(state) => link.carrier &= matches!(state, State::Up | State::Unknown),
            _ => {}
        }
    }
    link
}

fn parse_address(message: &AddressMessage) -> Option<(u32, IpAddr, u8)> {
    let mut found = None;
    for attribute in &message.attributes {
        match attribute {
            // On a point-to-point interface `Address` is the other end's and `Local` is ours.
            AddressAttribute::Local(address) => found = Some(*address),
            AddressAttribute::Address(address) => found = found.or(Some(*address)),
            _ => {}
        }
    }
    found.map(|address| (message.header.index, address, message.header.prefix_len))
}

/// A route with the ID of its table, and with the source addresses to which it is limited.
struct RouteInTable {
    table: u32,
    source: Option<Prefix>,
    route: Route,
}

fn parse_route(message: &RouteMessage, prefer: &impl Fn(u32) -> bool) -> Option<RouteInTable> {
    let header = &message.header;
    let mut table = u32::from(header.table);
    let mut network = match header.address_family {
        AddressFamily::Inet => IpAddr::from([0u8; 4]),
        AddressFamily::Inet6 => IpAddr::from([0u8; 16]),
        _ => return None,
    };
    let (mut metric, mut out, mut gateway, mut paths, mut source) = (0, None, None, None, None);
    for attribute in &message.attributes {
        match attribute {
            RouteAttribute::Table(id) => table = *id,
            RouteAttribute::Destination(address) => network = route_address_to_ip(address)?,
            RouteAttribute::Source(address) => {
                source = Some(Prefix::new(route_address_to_ip(address)?, header.source_prefix_length));
            }
            RouteAttribute::Priority(value) => metric = *value,
            RouteAttribute::Oif(index) => out = Some(*index),
            RouteAttribute::MultiPath(hops) => paths = Some(hops),
            other => gateway = gateway.or(parse_gateway(other)),
        }
    }
    let ours = header.protocol == RouteProtocol::Other(KOMAINU_ROUTE_PROTOCOL);
    if header.tos != 0 || ours {
        return None;
    }
    let via = match header.kind {
        RouteType::Unicast => match (out, paths) {
            (Some(index), _) => route_target(index, gateway),
            (None, Some(hops)) => select_multipath_next_hop(hops, prefer)?,
            (None, None) => return None,
        },
        RouteType::BlackHole | RouteType::Unreachable | RouteType::Prohibit => RouteTarget::Unreachable,
        RouteType::Throw if table != MAIN_TABLE_ID => RouteTarget::Throw,
        _ => return None,
    };
    let route = Route { network, prefix_len: header.destination_prefix_length, metric, via };
    Some(RouteInTable { table, source, route })
}

/// Selects one path of a multipath route: a live path, preferably through one of the data path's
/// interfaces.
///
/// Only one path is used, because spreading a flow over several gateways would reorder its packets.
fn select_multipath_next_hop(hops: &[RouteNextHop], prefer: &impl Fn(u32) -> bool) -> Option<RouteTarget> {
    let dead = RouteNextHopFlags::Dead | RouteNextHopFlags::LinkDown;
    let hop = hops
        .iter()
        .filter(|h| !h.flags.intersects(dead))
        .max_by_key(|h| (prefer(h.interface_index), std::cmp::Reverse(h.interface_index)))?;
    Some(route_target(hop.interface_index, hop.attributes.iter().find_map(parse_next_hop_gateway)))
}

fn route_target(index: u32, gateway: Option<IpAddr>) -> RouteTarget {
    match gateway {
        Some(address) => RouteTarget::Gateway { ifindex: index, address },
        None => RouteTarget::OnLink { ifindex: index },
    }
}

fn parse_gateway(attribute: &RouteAttribute) -> Option<IpAddr> {
    match attribute {
        RouteAttribute::Gateway(address) => route_address_to_ip(address),
        RouteAttribute::Via(via) => via_to_ip(via),
        _ => None,
    }
}

fn parse_next_hop_gateway(attribute: &RouteNextHopAttribute) -> Option<IpAddr> {
    match attribute {
        RouteNextHopAttribute::Gateway(address) => route_address_to_ip(address),
        RouteNextHopAttribute::Via(via) => via_to_ip(via),
        _ => None,
    }
}

/// Returns a gateway of another family, as in an IPv4 route through an IPv6 gateway (RFC 5549).
fn via_to_ip(via: &RouteVia) -> Option<IpAddr> {
    match via {
        RouteVia::Inet(a) => Some((*a).into()),
        RouteVia::Inet6(a) => Some((*a).into()),
        _ => None,
    }
}

pub(super) fn route_address_to_ip(address: &RouteAddress) -> Option<IpAddr> {
    match address {
        RouteAddress::Inet(a) => Some((*a).into()),
        RouteAddress::Inet6(a) => Some((*a).into()),
        _ => None,
    }
}

fn parse_neighbour(message: &NeighbourMessage) -> Option<(u32, IpAddr, Option<Neighbour>)> {
    // Bridge FDB entries come as messages of the same type with family AF_BRIDGE.
    if !matches!(message.header.family, AddressFamily::Inet | AddressFamily::Inet6)
        || message.header.flags.contains(NeighbourFlags::Proxy)
    {
        return None;
    }
    let (mut address, mut mac) = (None, None);
    for attribute in &message.attributes {
        match attribute {
            NeighbourAttribute::Destination(NeighbourAddress::Inet(a)) => address = Some(IpAddr::from(*a)),
            NeighbourAttribute::Destination(NeighbourAddress::Inet6(a)) => address = Some(IpAddr::from(*a)),
            NeighbourAttribute::LinkLayerAddress(bytes) => mac = <[u8; 6]>::try_from(&bytes[..]).ok(),
            _ => {}
        }
    }
    let stale = match message.header.state {
        NeighbourState::Stale => Some(true),
        NeighbourState::Reachable
        | NeighbourState::Delay
        | NeighbourState::Probe
        | NeighbourState::Permanent
        | NeighbourState::NoArp => Some(false),
        _ => None,
    };
    let entry = mac.zip(stale).map(|(mac, stale)| Neighbour { mac, stale });
    Some((message.header.ifindex, address?, entry))
}

/// The protocol number that identifies our routes, which `ip route` shows as `proto 107`. It is not
/// assigned in `/etc/iproute2/rt_protos`.
pub const KOMAINU_ROUTE_PROTOCOL: u8 = 107;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn port_of_a_vrf_is_told_apart_from_a_port_of_a_bond() {
        for (kind, is_in_vrf) in [(InfoPortKind::Vrf, true), (InfoPortKind::Bond, false)] {
            let mut message = LinkMessage::default();
            message.attributes.push(LinkAttribute::LinkInfo(vec![LinkInfo::PortKind(kind)]));
            assert_eq!(parse_link(&message).is_in_vrf, is_in_vrf);
        }
    }
}
