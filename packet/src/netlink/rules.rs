//! The kernel's policy routing rules (ip-rule(8)), as they apply to packets that the host sends.

use std::collections::HashMap;
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use netlink_packet_route::AddressFamily;
use netlink_packet_route::route::RouteProtocol;
use netlink_packet_route::rule::{self, RuleAttribute, RuleFlags, RuleMessage};

use super::proxy_routes::PROXY_ROUTE_PROTOCOL;
use super::table::Routes;
use super::wire::KOMAINU_ROUTE_PROTOCOL;

/// The ID of the kernel's main routing table.
pub const MAIN_TABLE_ID: u32 = 254;
/// The ID of the table of the host's own addresses.
const LOCAL_TABLE_ID: u32 = 255;

/// An IP network whose host bits are zero.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Prefix {
    /// The first address of the network.
    pub address: IpAddr,
    /// The prefix length.
    pub len: u8,
}

impl Prefix {
    /// Returns the network with the prefix length `len` that contains `address`.
    pub fn new(address: IpAddr, len: u8) -> Prefix {
        match address {
            IpAddr::V4(a) => {
                let host_bits = u32::MAX.checked_shr(len.into()).unwrap_or(0);
                Prefix { address: Ipv4Addr::from_bits(a.to_bits() & !host_bits).into(), len: len.min(32) }
            }
            IpAddr::V6(a) => {
                let host_bits = u128::MAX.checked_shr(len.into()).unwrap_or(0);
                Prefix { address: Ipv6Addr::from_bits(a.to_bits() & !host_bits).into(), len: len.min(128) }
            }
        }
    }

    /// Returns the network that consists of `address` alone.
    pub fn host(address: IpAddr) -> Prefix {
        Prefix::new(address, u8::MAX)
    }

    /// Returns whether `address` is in this network.
    pub fn contains(self, address: IpAddr) -> bool {
        Prefix::new(address, self.len) == self
    }

    /// Returns whether all of `other` is in this network.
    pub fn covers(self, other: Prefix) -> bool {
        self.len <= other.len && self.contains(other.address)
    }
}

impl fmt::Display for Prefix {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.address, self.len)
    }
}

/// The routing rules and the routes outside the main table.
#[derive(Clone, Debug, Default)]
pub struct PolicyRouting {
    /// The rules in the kernel's order. Komainu's own rules are left out.
    pub rules: Vec<Rule>,
    /// The tables that rules with a source address or a mark select, by ID, except the main table.
    pub tables: HashMap<u32, Routes>,
    /// The table and the source of each IPv6 route that has one (`ip route add … from`).
    pub source_specific_routes: Vec<(u32, Prefix)>,
}

/// A routing rule.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rule {
    /// The priority. The kernel evaluates the lowest first.
    pub priority: u32,
    /// Whether the rule is for IPv4.
    pub is_ipv4: bool,
    /// The selector `from`, or `None` for all addresses.
    pub source: Option<Prefix>,
    /// The selector `to`, or `None` for all addresses.
    pub destination: Option<Prefix>,
    /// Whether the rule selects by an interface, which no packet of an unbound local socket matches.
    pub needs_interface: bool,
    /// Whether the selector `fwmark` rejects a packet without a mark.
    pub needs_mark: bool,
    /// A selector whose result differs between the replies from one VIP to one client.
    pub per_packet_selector: Option<&'static str>,
    /// Whether the rule applies to the packets that its selectors reject (`not`).
    pub is_inverted: bool,
    /// The action for a packet that matches the rule.
    pub action: RuleAction,
}

/// The action of a routing rule.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum RuleAction {
    /// Looks the destination up in a table.
    Lookup {
        /// The ID of the table.
        table: u32,
        /// Routes with at most this prefix length are ignored (`suppress_prefixlength`).
        suppressed_prefix_len: Option<u32>,
    },
    /// Continues with the rule of this priority.
    Goto(u32),
    /// Discards the packet: `blackhole`, `unreachable` or `prohibit`.
    Reject,
}

/// Returns whether Komainu has added a rule.
pub(super) fn is_own_rule(message: &RuleMessage) -> bool {
    let own = [KOMAINU_ROUTE_PROTOCOL, PROXY_ROUTE_PROTOCOL].map(RouteProtocol::Other);
    message
        .attributes
        .iter()
        .any(|a| matches!(a, RuleAttribute::Protocol(protocol) if own.contains(protocol)))
}

/// Parses an IPv4 or IPv6 rule. Returns `None` if the rule cannot affect a packet to another host.
pub(super) fn parse_rule(message: &RuleMessage) -> Option<Rule> {
    let header = &message.header;
    if !matches!(header.family, AddressFamily::Inet | AddressFamily::Inet6) || is_own_rule(message) {
        return None;
    }
    let mut rule = Rule {
        priority: 0,
        is_ipv4: header.family == AddressFamily::Inet,
        source: None,
        destination: None,
        needs_interface: false,
        needs_mark: false,
        per_packet_selector: (header.tos != 0).then_some("tos"),
        is_inverted: header.flags.contains(RuleFlags::Invert),
        action: RuleAction::Reject,
    };
    let (mut table, mut suppressed_prefix_len, mut target) = (u32::from(header.table), None, None);
    for attribute in &message.attributes {
        match attribute {
            RuleAttribute::Priority(priority) => rule.priority = *priority,
            RuleAttribute::Source(address) => rule.source = Some(Prefix::new(*address, header.src_len)),
            RuleAttribute::Destination(address) => {
                rule.destination = Some(Prefix::new(*address, header.dst_len))
            }
            RuleAttribute::Table(id) => table = *id,
            RuleAttribute::Goto(priority) => target = Some(*priority),
            RuleAttribute::SuppressPrefixLen(len) => {
                suppressed_prefix_len = (*len != u32::MAX).then_some(*len)
            }
            RuleAttribute::FwMark(mark) => rule.needs_mark = mark & mark_mask(message) != 0,
            // The kernel treats the host's own packets as if they had arrived on loopback.
            RuleAttribute::IifName(name) => rule.needs_interface |= name != "lo",
            RuleAttribute::OifName(_) | RuleAttribute::L3MDev | RuleAttribute::TunId(_) => {
                rule.needs_interface = true;
            }
            RuleAttribute::Protocol(_) | RuleAttribute::Realm(_) | RuleAttribute::FwMask(_) => {}
            other => rule.per_packet_selector = Some(selector_name(other)),
        }
    }
    rule.action = match header.action {
        rule::RuleAction::ToTable if table != LOCAL_TABLE_ID => {
            RuleAction::Lookup { table, suppressed_prefix_len }
        }
        rule::RuleAction::Goto if !header.flags.contains(RuleFlags::Unresolved) => RuleAction::Goto(target?),
        rule::RuleAction::BlackHole | rule::RuleAction::Unreachable | rule::RuleAction::Prohibit => {
            RuleAction::Reject
        }
        _ => return None,
    };
    Some(rule)
}

fn mark_mask(message: &RuleMessage) -> u32 {
    let mask = |a: &RuleAttribute| if let RuleAttribute::FwMask(mask) = a { Some(*mask) } else { None };
    message.attributes.iter().find_map(mask).unwrap_or(u32::MAX)
}

/// Returns the keyword of `ip rule` for a selector.
fn selector_name(attribute: &RuleAttribute) -> &'static str {
    match attribute {
        RuleAttribute::IpProtocol(_) => "ipproto",
        RuleAttribute::SourcePortRange(_) | RuleAttribute::SourcePortMask(_) => "sport",
        RuleAttribute::DestinationPortRange(_) | RuleAttribute::DestinationPortMask(_) => "dport",
        RuleAttribute::UidRange(_) => "uidrange",
        RuleAttribute::SuppressIfGroup(_) => "suppress_ifgroup",
        _ => "a selector other than from and to",
    }
}
