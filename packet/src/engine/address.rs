//! Addresses that this node answers ARP and neighbour discovery for, and address conflicts.

use std::net::IpAddr;

use crate::port::Port;
use crate::wire::ethernet::Mac;

/// Maximum number of address conflicts queued for
/// [`Engine::poll_conflict`](super::Engine::poll_conflict). The queue holds at most one conflict
/// per VIP. A full queue drops new conflicts, but the engine detects them again when the other host
/// repeats its claim.
pub const MAX_QUEUED_CONFLICTS: usize = 64;

/// An address conflict: this node holds the lease for an address, but another host claims that
/// address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AddressConflict {
    /// VIP group that the address belongs to.
    pub vip_group_id: u32,
    pub address: IpAddr,
    /// MAC address of the host that claims the address.
    pub mac: Mac,
    /// Port on which the conflicting message arrived.
    pub ingress_port: Port,
}

/// An address for which the engine answers ARP requests and neighbour solicitations.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OwnedAddress {
    /// VIP group that the address belongs to.
    pub vip_group_id: u32,
    pub address: IpAddr,
    /// The network interface that this node uses for the address's announcements and its ARP or
    /// neighbour discovery replies. `None` means every interface.
    pub interface_port: Option<Port>,
}
