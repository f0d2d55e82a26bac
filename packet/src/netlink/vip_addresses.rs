//! VIPs as addresses of the host's real interfaces.
//!
//! Programs and firewall rules expect an address on the interface that receives its packets, and a
//! link-local address works nowhere else. Such an address outlives the daemon, so it carries a
//! metric that identifies it. Snapshots leave these addresses out: a VIP is neither a source address
//! for the node nor evidence of a subnet.

use std::io;
use std::net::IpAddr;

use netlink_packet_core::{NLM_F_ACK, NLM_F_CREATE, NLM_F_EXCL, NLM_F_REQUEST};
use netlink_packet_route::address::{AddressAttribute, AddressCacheInfo, AddressFlags, AddressMessage};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};

use super::wire::RequestSocket;

/// The metric that marks a VIP ("km"). It is also the metric of the address's prefix route, if there
/// is one.
pub(super) const VIP_ADDRESS_METRIC: u32 = 0x6b6d;

/// Where a VIP is assigned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VipPlace {
    /// The index of the interface.
    pub ifindex: u32,
    /// The prefix length, if the VIP is the host's only address in its subnet. The kernel then has a
    /// route to the subnet for as long as it has the VIP.
    pub prefix_len: Option<u8>,
}

/// Builds the message for a VIP. With a host prefix, the kernel does not select it as a source
/// address while the interface has another one.
pub(super) fn vip_address_message(address: IpAddr, place: VipPlace) -> AddressMessage {
    let mut message = AddressMessage::default();
    message.header.index = place.ifindex;
    message.attributes.push(AddressAttribute::Local(address));
    let header = &mut message.header;
    if address.is_ipv4() {
        (header.family, header.prefix_len) = (AddressFamily::Inet, place.prefix_len.unwrap_or(32));
        // With this attribute, a removal matches only an address with the same prefix length.
        message.attributes.push(AddressAttribute::Address(address));
    } else {
        (header.family, header.prefix_len) = (AddressFamily::Inet6, place.prefix_len.unwrap_or(128));
        // A deprecated address is avoided as a source (RFC 6724 §5, rule 3).
        let mut lifetimes = AddressCacheInfo::default();
        (lifetimes.ifa_preferred, lifetimes.ifa_valid) = (0, u32::MAX);
        message.attributes.push(AddressAttribute::CacheInfo(lifetimes));
        let mut flags = AddressFlags::NoDad;
        flags.set(AddressFlags::NoPrefixRoute, place.prefix_len.is_none());
        message.attributes.push(AddressAttribute::Flags(flags));
    }
    message
}

/// Like [`vip_address_message`], but with the mark for a real interface.
pub(super) fn marked_vip_address_message(address: IpAddr, place: VipPlace) -> AddressMessage {
    let mut message = vip_address_message(address, place);
    message.attributes.push(AddressAttribute::RoutePriority(VIP_ADDRESS_METRIC));
    message
}

/// Returns whether an address is a VIP that Komainu has assigned to a real interface.
pub(super) fn is_marked_vip(message: &AddressMessage) -> bool {
    message.attributes.contains(&AddressAttribute::RoutePriority(VIP_ADDRESS_METRIC))
}

/// Adds an address. Returns `false` if the interface already has it.
pub(super) fn add_address(socket: &mut RequestSocket, message: AddressMessage) -> io::Result<bool> {
    let create = NLM_F_REQUEST | NLM_F_ACK | NLM_F_CREATE | NLM_F_EXCL;
    match socket.request(RouteNetlinkMessage::NewAddress(message), create) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(false),
        result => result.map(|()| true),
    }
}

/// Removes an address, if the interface has it.
pub(super) fn remove_address(socket: &mut RequestSocket, message: AddressMessage) -> io::Result<()> {
    match socket.request(RouteNetlinkMessage::DelAddress(message), NLM_F_REQUEST | NLM_F_ACK) {
        Err(error)
            if matches!(error.raw_os_error(), Some(libc::EADDRNOTAVAIL | libc::ENODEV | libc::ENXIO)) =>
        {
            Ok(())
        }
        result => result,
    }
}

/// Removes the VIPs that an earlier process assigned to the interfaces whose names `is_selected`
/// accepts.
///
/// # Errors
/// The kernel rejects a request.
pub fn remove_leftover_vips(is_selected: impl Fn(&str) -> bool) -> io::Result<()> {
    let mut socket = RequestSocket::new()?;
    let vips = socket.marked_vips()?;
    if vips.is_empty() {
        return Ok(());
    }
    for link in socket.links()? {
        let mut on_link = vips.iter().filter(|(index, ..)| *index == link.index).peekable();
        if on_link.peek().is_some() && is_selected(&link.name) {
            for &(ifindex, address, prefix_len) in on_link {
                let place = VipPlace { ifindex, prefix_len: Some(prefix_len) };
                remove_address(&mut socket, vip_address_message(address, place))?;
            }
        }
    }
    Ok(())
}

/// Returns the host's addresses with the names of their interfaces, except the VIPs on real
/// interfaces.
///
/// # Errors
/// The kernel rejects a request.
pub fn read_host_addresses() -> io::Result<Vec<(String, IpAddr)>> {
    let mut socket = RequestSocket::new()?;
    let (links, addresses) = (socket.links()?, socket.addresses()?);
    let with_name = |(index, address, _): (u32, IpAddr, u8)| {
        Some((links.iter().find(|link| link.index == index)?.name.clone(), address))
    };
    Ok(addresses.into_iter().filter_map(with_name).collect())
}
