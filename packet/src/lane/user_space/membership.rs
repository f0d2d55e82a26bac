//! Joins the solicited-node multicast groups of the data path's IPv6 addresses.
//!
//! A switch with MLD snooping delivers a neighbour solicitation only to members of the address's
//! solicited-node group (RFC 4861 §7.2.1, RFC 4541 §3). The kernel joins these groups only for its
//! own addresses. The groups of the data path's addresses are joined through UDP sockets that are
//! not bound to a port and therefore receive nothing.

use std::collections::{HashMap, HashSet};
use std::io;
use std::net::{IpAddr, Ipv6Addr, UdpSocket};

use nix::sys::socket::{AddressFamily, SockFlag, SockType, socket};

/// The memberships of a socket count against `net.core.optmem_max`. Its default on Linux 6.1 is
/// enough for about 360.
const MAX_GROUPS_PER_SOCKET: usize = 128;
/// The maximum number of multicast groups to join or leave in one iteration of the engine thread's loop.
/// The kernel scans all memberships for each change, so thousands of changes would block the thread for
/// a second.
const MAX_CHANGES_PER_STEP: usize = 32;

/// An interface index and a multicast group.
type Membership = (u32, Ipv6Addr);

/// The multicast groups that are currently joined.
#[derive(Debug, Default)]
pub struct MulticastMemberships {
    /// The sockets, each with its number of groups.
    sockets: Vec<(UdpSocket, usize)>,
    /// The position in `sockets` for each joined group.
    joined_groups: HashMap<Membership, usize>,
    groups_to_join: Vec<Membership>,
    groups_to_leave: Vec<Membership>,
    has_logged_failure: bool,
}

impl MulticastMemberships {
    /// Joins the solicited-node multicast groups of `addresses`, and leaves all other groups. Each
    /// item is a pair of an interface index and an address. A large change needs further calls of
    /// [`Self::apply_pending_changes`].
    pub fn set_addresses(&mut self, addresses: impl IntoIterator<Item = (u32, IpAddr)>) {
        let wanted: HashSet<Membership> = addresses
            .into_iter()
            .filter_map(|(index, address)| match address {
                IpAddr::V6(a) => Some((index, solicited_node_address(a))),
                IpAddr::V4(_) => None,
            })
            .collect();
        self.groups_to_leave = self.joined_groups.keys().filter(|g| !wanted.contains(g)).copied().collect();
        self.groups_to_join = wanted.into_iter().filter(|g| !self.joined_groups.contains_key(g)).collect();
        self.has_logged_failure = false;
        self.apply_pending_changes();
    }

    /// Returns whether any groups remain to be joined or left.
    pub fn has_pending_changes(&self) -> bool {
        !self.groups_to_join.is_empty() || !self.groups_to_leave.is_empty()
    }

    /// Joins or leaves the next few groups. Failures are only logged, because an address works
    /// without the membership unless a switch uses MLD snooping.
    pub fn apply_pending_changes(&mut self) {
        for _ in 0..MAX_CHANGES_PER_STEP {
            if let Some(membership) = self.groups_to_join.pop() {
                if let Err(error) = self.join(membership)
                    && !std::mem::replace(&mut self.has_logged_failure, true)
                {
                    tracing::warn!(%error, "failed to join all solicited-node multicast groups: IPv6 VIPs may be unreachable \
                     behind a switch with MLD snooping");
                }
            } else if let Some(membership) = self.groups_to_leave.pop() {
                self.leave(membership);
            } else {
                break;
            }
        }
    }

    fn join(&mut self, (index, group): Membership) -> io::Result<()> {
        let free = self.sockets.iter().position(|(_, groups)| *groups < MAX_GROUPS_PER_SOCKET);
        let position = free.unwrap_or(self.sockets.len());
        if free.is_none() {
            let fd = socket(AddressFamily::Inet6, SockType::Datagram, SockFlag::SOCK_CLOEXEC, None)?;
            self.sockets.push((UdpSocket::from(fd), 0));
        }
        let (socket, groups) = &mut self.sockets[position];
        socket.join_multicast_v6(&group, index)?;
        *groups += 1;
        self.joined_groups.insert((index, group), position);
        Ok(())
    }

    fn leave(&mut self, (index, group): Membership) {
        let Some(position) = self.joined_groups.remove(&(index, group)) else { return };
        let (socket, groups) = &mut self.sockets[position];
        // This fails if the interface is gone, in which case the membership is gone too.
        let _ = socket.leave_multicast_v6(&group, index);
        *groups -= 1;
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
    fn more_groups_than_one_socket_can_hold_are_joined_and_left() {
        const LOOPBACK_INDEX: u32 = 1;
        let in_namespace = std::thread::spawn(|| {
            nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET).unwrap();
            let mut memberships = MulticastMemberships::default();
            for count in [3000, 10] {
                let address = |n: u16| IpAddr::from([0xfd00, 0, 0, 0, 0, 0, 0, n]);
                memberships.set_addresses((0..count).map(|n| (LOOPBACK_INDEX, address(n))));
                while memberships.has_pending_changes() {
                    memberships.apply_pending_changes();
                }
                let joined = std::fs::read_to_string("/proc/thread-self/net/igmp6").unwrap();
                assert_eq!(joined.matches("ff0200000000000000000001ff").count(), usize::from(count));
            }
        });
        in_namespace.join().unwrap();
    }

    #[test]
    fn solicited_node_group_matches_the_rfc_example() {
        // The example of RFC 4291 §2.7.1.
        let address: Ipv6Addr = "4037::01:800:200e:8c6c".parse().unwrap();
        assert_eq!(solicited_node_address(address), "ff02::1:ff0e:8c6c".parse::<Ipv6Addr>().unwrap());
    }
}
