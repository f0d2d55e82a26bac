//! The routing table from which the local routing daemon learns the VIPs to announce.
//!
//! No policy routing rule refers to this table (ip-rule(8)), so it does not affect any packet. Its
//! routes point to the data path's TUN device, so the kernel removes them when the process exits
//! for any reason.

use std::io;
use std::net::IpAddr;

use netlink_packet_core::{NLM_F_ACK, NLM_F_CREATE, NLM_F_EXCL, NLM_F_REQUEST};
use netlink_packet_route::route::{RouteAttribute, RouteMessage, RouteProtocol};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};

use super::host_routes::host_route_message;
use super::wire::{KOMAINU_ROUTE_PROTOCOL, RequestSocket, route_address_to_ip};

/// Adds and removes the VIP routes in one routing table.
#[derive(Debug)]
pub struct VipRouteTable {
    socket: RequestSocket,
    table_id: u8,
}

impl VipRouteTable {
    /// Opens the routing table `number` in the calling thread's network namespace.
    ///
    /// # Errors
    /// The netlink socket could not be opened.
    pub fn open(number: u8) -> io::Result<VipRouteTable> {
        let kernel = RequestSocket::new()?;
        // If strict checking is unavailable, dumps return the routes of all tables, which is merely
        // slower.
        let _ = kernel.enable_strict_check();
        Ok(VipRouteTable { socket: kernel, table_id: number })
    }

    /// Returns the number of the routing table.
    pub fn table_id(&self) -> u8 {
        self.table_id
    }

    /// Adds a route to `address` through the interface with index `device`. An existing route is
    /// kept.
    ///
    /// # Errors
    /// The kernel rejects the request.
    pub fn add(&mut self, address: IpAddr, device: u32) -> io::Result<()> {
        let mut route = host_route_message(address, self.table_id);
        route.attributes.push(RouteAttribute::Oif(device));
        let create = NLM_F_REQUEST | NLM_F_ACK | NLM_F_CREATE | NLM_F_EXCL;
        match self.socket.request(RouteNetlinkMessage::NewRoute(route), create) {
            Err(e) if e.kind() != io::ErrorKind::AlreadyExists => Err(e),
            _ => Ok(()),
        }
    }

    /// Brings up the interface with index `device`, because the kernel accepts no routes through an
    /// interface that is down.
    ///
    /// # Errors
    /// The kernel rejects the request.
    pub fn set_device_up(&mut self, device: u32) -> io::Result<()> {
        self.socket.set_link_up(device)
    }

    /// Removes the route to `address`.
    ///
    /// # Errors
    /// The route does not exist, or the kernel rejects the request.
    pub fn remove(&mut self, address: IpAddr) -> io::Result<()> {
        let route = host_route_message(address, self.table_id);
        self.socket.request(RouteNetlinkMessage::DelRoute(route), NLM_F_REQUEST | NLM_F_ACK)
    }

    /// Removes all of our routes from the table, regardless of which process added them.
    ///
    /// # Errors
    /// The routes could not be listed.
    pub fn clear(&mut self) -> io::Result<()> {
        let found = [AddressFamily::Inet, AddressFamily::Inet6].map(|family| self.routed_addresses(family));
        for address in found.iter().flatten().flatten() {
            // The route may have disappeared with its device in the meantime.
            let _ = self.remove(*address);
        }
        // Ignore an IPv6 error, because IPv6 may be disabled.
        let [v4, _] = found;
        v4.map(drop)
    }

    fn routed_addresses(&mut self, family: AddressFamily) -> io::Result<Vec<IpAddr>> {
        let mut question = RouteMessage::default();
        (question.header.address_family, question.header.table) = (family, self.table_id);
        question.header.protocol = RouteProtocol::Other(KOMAINU_ROUTE_PROTOCOL);
        let number = self.table_id;
        self.socket.dump(RouteNetlinkMessage::GetRoute(question), |answer| match answer {
            RouteNetlinkMessage::NewRoute(route) => destination_if_own_route(&route, number),
            _ => None,
        })
    }
}

/// Returns a route's destination if it is one of our routes in `table`.
fn destination_if_own_route(route: &RouteMessage, table: u8) -> Option<IpAddr> {
    let ours =
        route.header.table == table && route.header.protocol == RouteProtocol::Other(KOMAINU_ROUTE_PROTOCOL);
    route.attributes.iter().filter(|_| ours).find_map(|attribute| match attribute {
        RouteAttribute::Destination(address) => route_address_to_ip(address),
        _ => None,
    })
}
