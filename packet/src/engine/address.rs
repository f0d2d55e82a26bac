//! Addresses that this node answers ARP and neighbour discovery for, and address conflicts.

use std::net::IpAddr;

use crate::port::Port;
use crate::wire::ethernet::Mac;

/// Maximum number of address conflicts queued for
/// [`Engine::poll_conflict`](super::Engine::poll_conflict). Each address is queued at most once, so
/// the limit only has to cover the number of VIPs on a busy pair of balancers. Conflicts beyond the
/// limit are dropped, and are detected again when the other host repeats its claim.
pub const MAX_QUEUED_CONFLICTS: usize = 64;

/// An address conflict: another host claims an address that this node holds the lease for.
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
    /// Port on which this node answers ARP or neighbour discovery for the address, and announces
    /// it. `None` means every port.
    pub interface_port: Option<Port>,
}
