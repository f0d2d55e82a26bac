//! Routes that send the packets of local processes into the data path's TUN device.
//!
//! The routes are in the table `local`, which the kernel consults before any rule that an
//! administrator has added (ip-rule(8)). The kernel removes them together with the device, so they
//! disappear however the process exits.

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr};

use netlink_packet_core::{NLM_F_ACK, NLM_F_CREATE, NLM_F_EXCL, NLM_F_REPLACE, NLM_F_REQUEST};
use netlink_packet_route::address::{AddressAttribute, AddressMessage, AddressScope};
use netlink_packet_route::link::{
    AfSpecInet, AfSpecInet6, AfSpecUnspec, In6AddrGenMode, InetDevConfRequest, LinkAttribute, LinkMessage,
};
use netlink_packet_route::route::{
    RouteAddress, RouteAttribute, RouteHeader, RouteMessage, RouteProtocol, RouteScope, RouteType,
};
use netlink_packet_route::rule::{RuleAction, RuleAttribute, RuleMessage};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};

use super::table::is_ipv6_link_local;
use super::vip_addresses::{
    VipPlace, add_address, marked_vip_address_message, remove_address, vip_address_message,
};
use super::wire::{KOMAINU_ROUTE_PROTOCOL, RequestSocket};

/// `RT_TABLE_LOCAL`.
const LOCAL_ROUTE_TABLE_ID: u8 = 255;
/// The routing table for sockets with a firewall mark. The rule that selects this table has the
/// priority `FWMARK_RULE_PRIORITY`. It is evaluated before the administrator's rules.
const FWMARK_ROUTE_TABLE: u32 = 10_799;
const FWMARK_RULE_PRIORITY: u32 = 107;
/// The `rp_filter` value for loose mode, which accepts a return route through any interface (RFC
/// 3704 §2.4).
const RP_FILTER_LOOSE: u32 = 2;

/// The TUN device's address. It is reachable only from this host and is never selected as a source
/// address.
const TUN_DEVICE_ADDRESS: Ipv4Addr = Ipv4Addr::new(127, 107, 109, 1);

/// Adds and removes host routes through one device.
#[derive(Debug)]
pub struct HostRoutes {
    socket: RequestSocket,
    ifindex: u32,
    /// The real interface on each VIP's network.
    vip_interfaces: HashMap<IpAddr, VipPlace>,
    /// The VIPs that this value has added to a real interface, each with that interface.
    vips_on_interfaces: HashMap<IpAddr, VipPlace>,
}

impl HostRoutes {
    /// Creates a route manager for the device `index` in the calling thread's network namespace.
    ///
    /// # Errors
    /// The netlink socket could not be opened.
    pub fn new(index: u32) -> io::Result<HostRoutes> {
        Ok(HostRoutes {
            socket: RequestSocket::new()?,
            ifindex: index,
            vip_interfaces: HashMap::new(),
            vips_on_interfaces: HashMap::new(),
        })
    }

    /// Configures the TUN device to accept any source address, including the host's own, and to
    /// accept packets for backends on loopback addresses. Only the engine writes to the device.
    /// Call this before the device is up.
    ///
    /// During a handover, this host still receives packets through the device after the route back
    /// to their senders has moved to the network. A loose reverse path filter accepts them, but
    /// only on an interface that has an IPv4 address (`__fib_validate_source`).
    ///
    /// # Errors
    /// Returns the first setting that the kernel rejects. The other settings are still applied.
    pub fn prepare_device(&mut self) -> io::Result<()> {
        let conf: Vec<InetDevConfRequest> = vec![
            InetDevConfRequest::RpFilter(RP_FILTER_LOOSE),
            InetDevConfRequest::AcceptLocal(1),
            InetDevConfRequest::RouteLocalnet(1),
        ];
        let loose =
            self.set_link_af_spec(self.ifindex, AfSpecUnspec::Inet(vec![AfSpecInet::DevConfRequest(conf)]));
        let silent = AfSpecInet6::AddrGenMode(In6AddrGenMode::None);
        loose
            .and(self.add_device_address())
            .and(self.set_link_af_spec(self.ifindex, AfSpecUnspec::Inet6(vec![silent])))
    }

    /// Switches the reverse path filter of the interface `index` to loose mode.
    ///
    /// # Errors
    /// The kernel rejects the request.
    pub fn set_loose_rp_filter(&mut self, index: u32) -> io::Result<()> {
        let conf: Vec<InetDevConfRequest> = vec![InetDevConfRequest::RpFilter(RP_FILTER_LOOSE)];
        self.set_link_af_spec(index, AfSpecUnspec::Inet(vec![AfSpecInet::DevConfRequest(conf)]))
    }

    /// Brings the device up.
    ///
    /// # Errors
    /// The kernel rejects the request.
    pub fn set_device_up(&mut self) -> io::Result<()> {
        self.socket.set_link_up(self.ifindex)
    }

    fn add_device_address(&mut self) -> io::Result<()> {
        let mut message = AddressMessage::default();
        let header = &mut message.header;
        (header.family, header.prefix_len) = (AddressFamily::Inet, 32);
        (header.index, header.scope) = (self.ifindex, AddressScope::Host);
        message.attributes.push(AddressAttribute::Local(TUN_DEVICE_ADDRESS.into()));
        let create = NLM_F_REQUEST | NLM_F_ACK | NLM_F_CREATE | NLM_F_EXCL;
        self.socket.request(RouteNetlinkMessage::NewAddress(message), create)
    }

    /// Sets the real interface of each VIP, for later calls of [`HostRoutes::add_local_address`].
    pub fn set_vip_interfaces(&mut self, interfaces: HashMap<IpAddr, VipPlace>) {
        self.vip_interfaces = interfaces;
    }

    /// Assigns a VIP to its real interface and to the device, unless they already have it. The address
    /// on the device keeps the VIP and its routes on the host while a network manager reconfigures
    /// the interface. A link-local VIP is assigned only to its real interface.
    ///
    /// # Errors
    /// The kernel rejects the request.
    pub fn add_local_address(&mut self, address: IpAddr) -> io::Result<()> {
        let on_interface = self.add_to_real_interface(address);
        if is_ipv6_link_local(address) {
            return on_interface.map(drop);
        }
        let message = self.device_address_message(address);
        let is_new_on_device = add_address(&mut self.socket, message.clone())?;
        if on_interface? && !is_new_on_device && address.is_ipv4() {
            // The kernel attributes an IPv4 address to the interface that has had it longest, for
            // example in the nftables expression `fib daddr . iif type`.
            remove_address(&mut self.socket, message.clone())?;
            add_address(&mut self.socket, message)?;
        }
        Ok(())
    }

    /// Removes a VIP from its real interface and from the device, if they have it.
    ///
    /// # Errors
    /// The kernel rejects the request.
    pub fn remove_local_address(&mut self, address: IpAddr) -> io::Result<()> {
        self.remove_from_real_interface(address)?;
        let message = self.device_address_message(address);
        remove_address(&mut self.socket, message)
    }

    /// Returns whether the address is new on the interface.
    fn add_to_real_interface(&mut self, address: IpAddr) -> io::Result<bool> {
        let wanted = self.vip_interfaces.get(&address).copied();
        if self.vips_on_interfaces.get(&address).copied() != wanted {
            self.remove_from_real_interface(address)?;
        }
        let Some(place) = wanted else { return Ok(false) };
        let is_new = add_address(&mut self.socket, marked_vip_address_message(address, place))?;
        // An address that the administrator has configured is not recorded, and thus never removed.
        if is_new {
            self.vips_on_interfaces.insert(address, place);
        }
        Ok(is_new)
    }

    fn remove_from_real_interface(&mut self, address: IpAddr) -> io::Result<()> {
        if let Some(&place) = self.vips_on_interfaces.get(&address) {
            remove_address(&mut self.socket, vip_address_message(address, place))?;
            self.vips_on_interfaces.remove(&address);
        }
        Ok(())
    }

    fn device_address_message(&self, address: IpAddr) -> AddressMessage {
        let mut message = vip_address_message(address, VipPlace { ifindex: self.ifindex, prefix_len: None });
        if address.is_ipv4() {
            message.header.scope = AddressScope::Host;
        }
        message
    }

    /// Assigns the point-to-point address `own` with the peer `peer` to the device. The address
    /// disappears with the device.
    ///
    /// # Errors
    /// The kernel rejects the request.
    pub fn add_point_to_point_address(&mut self, own: Ipv4Addr, peer: Ipv4Addr) -> io::Result<()> {
        let mut message = AddressMessage::default();
        let header = &mut message.header;
        (header.family, header.prefix_len) = (AddressFamily::Inet, 32);
        (header.index, header.scope) = (self.ifindex, AddressScope::Link);
        message.attributes.push(AddressAttribute::Local(own.into()));
        message.attributes.push(AddressAttribute::Address(peer.into()));
        let create = NLM_F_REQUEST | NLM_F_ACK | NLM_F_CREATE | NLM_F_EXCL;
        self.socket.request(RouteNetlinkMessage::NewAddress(message), create)
    }

    fn set_link_af_spec(&mut self, index: u32, what: AfSpecUnspec) -> io::Result<()> {
        let mut message = LinkMessage::default();
        message.header.index = index;
        message.attributes.push(LinkAttribute::AfSpecUnspec(vec![what]));
        self.socket.request(RouteNetlinkMessage::SetLink(message), NLM_F_REQUEST | NLM_F_ACK)
    }

    /// Adds or replaces the route to `address` through the device. `source` is the preferred source
    /// address.
    ///
    /// # Errors
    /// The kernel rejects the request.
    pub fn add(&mut self, address: IpAddr, source: Option<IpAddr>) -> io::Result<()> {
        let replace = NLM_F_REQUEST | NLM_F_ACK | NLM_F_CREATE | NLM_F_REPLACE;
        let route = self.route_message(address, source, LOCAL_ROUTE_TABLE_ID);
        self.socket.request(RouteNetlinkMessage::NewRoute(route), replace)?;
        if address.is_ipv6() {
            // Add and remove a route in the main table to invalidate the sockets' cached IPv6
            // routes. A socket keeps a cached route until that route's table changes
            // (`fib6_update_sernum`).
            let create = NLM_F_REQUEST | NLM_F_ACK | NLM_F_CREATE | NLM_F_EXCL;
            let touch = self.route_message(address, source, RouteHeader::RT_TABLE_MAIN);
            if self.socket.request(RouteNetlinkMessage::NewRoute(touch.clone()), create).is_ok() {
                self.socket.request(RouteNetlinkMessage::DelRoute(touch), NLM_F_REQUEST | NLM_F_ACK)?;
            }
        }
        Ok(())
    }

    /// Removes the route to `address`.
    ///
    /// # Errors
    /// The route does not exist, or the kernel rejects the request.
    pub fn remove(&mut self, address: IpAddr) -> io::Result<()> {
        let route = self.route_message(address, None, LOCAL_ROUTE_TABLE_ID);
        self.socket.request(RouteNetlinkMessage::DelRoute(route), NLM_F_REQUEST | NLM_F_ACK)
    }

    /// Routes all packets with this firewall mark through the device, using a policy rule
    /// (ip-rule(8)) and a separate table. The table's only entry is a default route, which
    /// disappears with the device. The routes from [`HostRoutes::add`] take precedence, but point
    /// to the same device.
    ///
    /// # Errors
    /// The kernel rejects the IPv4 route or rule. IPv6 errors are ignored, because IPv6 may be
    /// disabled.
    pub fn route_marked_packets(&mut self, mark: u32) -> io::Result<()> {
        let make = |kernel: &mut RequestSocket, message, how| match kernel.request(message, how) {
            Err(e) if e.kind() != io::ErrorKind::AlreadyExists => Err(e),
            _ => Ok(()),
        };
        let [v4, _] = [AddressFamily::Inet, AddressFamily::Inet6].map(|family| {
            let mut route = RouteMessage::default();
            route.header.address_family = family;
            route.header.scope =
                if family == AddressFamily::Inet { RouteScope::Link } else { RouteScope::Universe };
            (route.header.protocol, route.header.kind) =
                (RouteProtocol::Other(KOMAINU_ROUTE_PROTOCOL), RouteType::Unicast);
            route
                .attributes
                .extend([RouteAttribute::Table(FWMARK_ROUTE_TABLE), RouteAttribute::Oif(self.ifindex)]);
            let replace = NLM_F_REQUEST | NLM_F_ACK | NLM_F_CREATE | NLM_F_REPLACE;
            make(&mut self.socket, RouteNetlinkMessage::NewRoute(route), replace)?;
            let mut rule = RuleMessage::default();
            (rule.header.family, rule.header.action) = (family, RuleAction::ToTable);
            rule.attributes.extend([
                RuleAttribute::FwMark(mark),
                RuleAttribute::FwMask(u32::MAX),
                RuleAttribute::Priority(FWMARK_RULE_PRIORITY),
                RuleAttribute::Table(FWMARK_ROUTE_TABLE),
                RuleAttribute::Protocol(RouteProtocol::Other(KOMAINU_ROUTE_PROTOCOL)),
            ]);
            let create = NLM_F_REQUEST | NLM_F_ACK | NLM_F_CREATE | NLM_F_EXCL;
            make(&mut self.socket, RouteNetlinkMessage::NewRule(rule), create)
        });
        v4
    }

    fn route_message(&self, address: IpAddr, source: Option<IpAddr>, table: u8) -> RouteMessage {
        let mut route = host_route_message(address, table);
        route.attributes.push(RouteAttribute::Oif(self.ifindex));
        route.attributes.extend(source.map(|source| RouteAttribute::PrefSource(RouteAddress::from(source))));
        route
    }
}

/// Returns whether an interface in the calling thread's network namespace has a strict reverse path
/// filter (RFC 3704 §2.2).
pub fn has_strict_rp_filter(interface: &str) -> bool {
    let setting = |scope: &str| {
        let value = std::fs::read_to_string(format!("/proc/sys/net/ipv4/conf/{scope}/rp_filter")).ok()?;
        value.trim().parse::<u8>().ok()
    };
    // The kernel uses the larger of the interface's `rp_filter` and the `all` setting
    // (ip-sysctl.rst).
    setting("all").max(setting(interface)) == Some(1)
}

/// Builds a host route to `address` with our protocol number. The caller adds the output interface.
pub(super) fn host_route_message(address: IpAddr, table: u8) -> RouteMessage {
    let mut route = RouteMessage::default();
    let header = &mut route.header;
    (header.address_family, header.destination_prefix_length, header.scope) = match address {
        IpAddr::V4(_) => (AddressFamily::Inet, 32, RouteScope::Link),
        IpAddr::V6(_) => (AddressFamily::Inet6, 128, RouteScope::Universe),
    };
    header.table = table;
    header.protocol = RouteProtocol::Other(KOMAINU_ROUTE_PROTOCOL);
    header.kind = RouteType::Unicast;
    route.attributes.push(RouteAttribute::Destination(RouteAddress::from(address)));
    route
}
