//! Joins the solicited-node multicast groups of the data path's IPv6 addresses.
//!
//! A switch with MLD snooping delivers a neighbour solicitation only to members of the address's
//! solicited-node group (RFC 4861 §7.2.1, RFC 4541 §3). The kernel joins these groups only for its
//! own addresses. The groups of the data path's addresses are joined through a UDP socket that is
//! not bound to a port and therefore receives nothing.

use std::collections::HashSet;
use std::io;
use std::net::{IpAddr, Ipv6Addr, UdpSocket};

use nix::sys::socket::{AddressFamily, SockFlag, SockType, socket};

/// The multicast groups that are currently joined.
#[derive(Debug, Default)]
pub struct MulticastMemberships {
    /// The socket is created for the first IPv6 address.
    socket: Option<UdpSocket>,
    joined_groups: HashSet<(u32, Ipv6Addr)>,
}

impl MulticastMemberships {
    /// Joins the solicited-node multicast groups of `addresses`, and leaves all other groups. Each
    /// item is a pair of an interface index and an address.
    ///
    /// Failures are only logged, because an address works without the membership unless a switch
    /// uses MLD snooping.
    pub fn set_addresses(&mut self, addresses: impl IntoIterator<Item = (u32, IpAddr)>) {
        let wanted: HashSet<(u32, Ipv6Addr)> = addresses
            .into_iter()
            .filter_map(|(index, address)| match address {
                IpAddr::V6(a) => Some((index, solicited_node_address(a))),
                IpAddr::V4(_) => None,
            })
            .collect();
        if wanted == self.joined_groups {
            return;
        }
        if let Err(e) = self.join_and_leave_groups(&wanted) {
            tracing::warn!(error = %e, "failed to join all solicited-node multicast groups: IPv6 VIPs may be unreachable \
             behind a switch with MLD snooping");
        }
    }

    fn join_and_leave_groups(&mut self, wanted: &HashSet<(u32, Ipv6Addr)>) -> io::Result<()> {
        if self.socket.is_none() {
            let fd = socket(AddressFamily::Inet6, SockType::Datagram, SockFlag::SOCK_CLOEXEC, None)?;
            self.socket = Some(UdpSocket::from(fd));
        }
        let Some(socket) = &self.socket else { return Ok(()) };
        let mut outcome = Ok(());
        let gone: Vec<_> = self.joined_groups.difference(wanted).copied().collect();
        for (index, group) in gone {
            // This fails if the interface is gone, in which case the membership is gone too.
            let _ = socket.leave_multicast_v6(&group, index);
            self.joined_groups.remove(&(index, group));
        }
        let new: Vec<_> = wanted.difference(&self.joined_groups).copied().collect();
        for (index, group) in new {
            match socket.join_multicast_v6(&group, index) {
                Ok(()) => {
                    self.joined_groups.insert((index, group));
                }
                Err(e) => outcome = Err(e),
            }
        }
        outcome
    }
}

/// Returns the solicited-node multicast group of an address (RFC 4291 §2.7.1).
fn solicited_node_address(address: Ipv6Addr) -> Ipv6Addr {
    let [.., a, b, c] = address.octets();
    Ipv6Addr::from([0xff, 2, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 0xff, a, b, c])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn solicited_node_group_matches_the_rfc_example() {
        // The example of RFC 4291 §2.7.1.
        let address: Ipv6Addr = "4037::01:800:200e:8c6c".parse().unwrap();
        assert_eq!(solicited_node_address(address), "ff02::1:ff0e:8c6c".parse::<Ipv6Addr>().unwrap());
    }
}
