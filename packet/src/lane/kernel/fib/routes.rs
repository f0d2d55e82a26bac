//! Keeps the eBPF program's copy of the kernel's routes and neighbours up to date.
//!
//! The program needs its own copy because `bpf_fib_lookup()` works only on interfaces with IP
//! forwarding enabled, which Komainu does not require. Only changed entries are written.

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use crate::lane::kernel::abi::Hop;
use crate::lane::kernel::maps::BpfMaps;
use crate::netlink::{NetworkSnapshot, RouteTarget};
use crate::port::Port;
use crate::wire::ethernet::Mac;

/// Maximum number of gateways whose neighbour entries are kept fresh.
const MAX_GATEWAYS: usize = 64;
/// The loopback networks with their prefix lengths. A client can forge such a source address. The
/// engine drops the replies to it, so the eBPF program must not send them to the default gateway.
pub const LOOPBACK_NETWORKS: [(IpAddr, u8); 2] =
    [(IpAddr::V4(Ipv4Addr::new(127, 0, 0, 0)), 8), (IpAddr::V6(Ipv6Addr::LOCALHOST), 128)];

/// The routes and neighbours that have been written to the BPF maps.
#[derive(Debug)]
pub struct FibWriter {
    maps: Arc<BpfMaps>,
    routes: HashMap<(IpAddr, u8), Hop>,
    neighbours: HashMap<(Port, IpAddr), Mac>,
    gateways: Vec<IpAddr>,
    warning_logged: bool,
}

impl FibWriter {
    /// Creates a writer for maps that contain no routes or neighbours yet.
    pub fn new(maps: Arc<BpfMaps>) -> FibWriter {
        FibWriter {
            maps,
            routes: HashMap::new(),
            neighbours: HashMap::new(),
            gateways: Vec::new(),
            warning_logged: false,
        }
    }

    /// Returns the gateways that packets to clients may be sent through.
    pub fn gateways(&self) -> &[IpAddr] {
        &self.gateways
    }

    /// Writes the differences between `snapshot` and the BPF maps. `port_of` maps an interface
    /// index to its port.
    ///
    /// # Errors
    /// A map could not be written. The next call tries again.
    pub fn write_snapshot_changes(
        &mut self,
        snapshot: &NetworkSnapshot,
        port_of: impl Fn(u32) -> Option<Port>,
    ) -> io::Result<()> {
        let (mut routes, gateways) = routes_and_gateways(snapshot, &port_of);
        // With an incomplete table, packets could match a shorter prefix and take the wrong route.
        // If the routes do not fit, write none of them and let the engine find every next hop.
        let room = self.maps.capacities().max_routes as usize;
        if routes.len() > room {
            if !std::mem::replace(&mut self.warning_logged, true) {
                tracing::warn!(
                    routes = routes.len(),
                    room,
                    "the routing table is too large for the eBPF program: replies to clients take \
                     the slow path through user space"
                );
            }
            let any: [IpAddr; 2] = [Ipv4Addr::UNSPECIFIED.into(), Ipv6Addr::UNSPECIFIED.into()];
            routes = any.into_iter().map(|any| ((any, 0), Hop::Unknown)).collect();
        }
        self.gateways = gateways;

        let mut neighbours = HashMap::new();
        for (&(index, address), entry) in snapshot.neighbours.iter() {
            // Skip the host's own addresses. After a failover, the kernel may still have a
            // neighbour entry for a VIP that this node now owns.
            if let Some(port) = port_of(index).filter(|_| !snapshot.is_host_address(address)) {
                neighbours.insert((port, address), entry.mac);
            }
        }
        self.write_neighbours(neighbours)?;
        self.write_routes(routes)
    }

    fn write_routes(&mut self, routes: HashMap<(IpAddr, u8), Hop>) -> io::Result<()> {
        let maps = &self.maps;
        let gone: Vec<_> = self.routes.keys().filter(|key| !routes.contains_key(*key)).copied().collect();
        let changed = self.routes != routes;
        // Remove old routes last, so that every packet finds a route during the update. If the map
        // is nearly full, they must be removed first instead.
        let crowded = self.routes.len() + routes.len() > maps.capacities().max_routes as usize;
        let remove = |known: &mut HashMap<_, _>| {
            for (network, len) in &gone {
                maps.remove_route(*network, *len)?;
                known.remove(&(*network, *len));
            }
            Ok::<(), io::Error>(())
        };
        if crowded {
            remove(&mut self.routes)?;
        }
        for ((network, len), hop) in routes {
            if self.routes.get(&(network, len)) != Some(&hop) {
                maps.put_route(network, len, hop)?;
                self.routes.insert((network, len), hop);
            }
        }
        if !crowded {
            remove(&mut self.routes)?;
        }
        if changed {
            maps.write_route_summary(self.routes.iter());
        }
        Ok(())
    }

    fn write_neighbours(&mut self, neighbours: HashMap<(Port, IpAddr), Mac>) -> io::Result<()> {
        let gone: Vec<_> =
            self.neighbours.keys().filter(|key| !neighbours.contains_key(*key)).copied().collect();
        for key in gone {
            self.maps.remove_neighbour(key.0, key.1)?;
            self.neighbours.remove(&key);
        }
        for (key, mac) in neighbours {
            if self.neighbours.get(&key) == Some(&mac) {
                continue;
            }
            match self.maps.put_neighbour(key.0, key.1, mac) {
                Ok(()) => {
                    self.neighbours.insert(key, mac);
                }
                // The map is full. Packets to this neighbour are passed to user space.
                Err(e) if e.raw_os_error() == Some(libc::E2BIG) => {
                    let _ = self.maps.remove_neighbour(key.0, key.1);
                    self.neighbours.remove(&key);
                }
                Err(e) => return Err(e),
            }
        }
        Ok(())
    }
}

/// Returns the routes that the eBPF program needs for `snapshot`, and the gateways that they use.
fn routes_and_gateways(
    snapshot: &NetworkSnapshot,
    port_of: impl Fn(u32) -> Option<Port>,
) -> (HashMap<(IpAddr, u8), Hop>, Vec<IpAddr>) {
    let known = |index: u32, address: IpAddr| snapshot.neighbours.get(&(index, address)).map(|n| n.mac);
    let mut routes = HashMap::new();
    let mut gateways = Vec::new();
    for (network, prefix_len, via) in snapshot.routes.iter() {
        let hop = match via {
            RouteTarget::Unreachable => Hop::None,
            RouteTarget::OnLink { ifindex: index } => {
                port_of(index).map_or(Hop::None, |port| Hop::OnLink { port })
            }
            RouteTarget::Gateway { ifindex: index, address } => match port_of(index) {
                None => Hop::None,
                Some(port) => {
                    if gateways.len() < MAX_GATEWAYS && !gateways.contains(&address) {
                        gateways.push(address);
                    }
                    let known = known(index, address);
                    known.map_or(Hop::Unknown, |mac| Hop::Known { port, mac, on_link: false })
                }
            },
        };
        routes.insert((network, prefix_len), hop);
    }
    // The map stores IPv4 routes as IPv4-mapped IPv6 routes. Without this entry, IPv4 packets
    // would follow the IPv6 default route if there is no IPv4 default route.
    routes.entry((Ipv4Addr::UNSPECIFIED.into(), 0)).or_insert(Hop::Unknown);
    // Packets to the host's own addresses must be passed to user space. On a directly connected
    // network that happens anyway, because the host has no neighbour entry for itself.
    for &(_, address, _) in
        snapshot.addresses.iter().filter(|(_, address, _)| snapshot.is_host_address(*address))
    {
        let near = matches!(snapshot.routes.lookup(address), Some(RouteTarget::OnLink { ifindex: index }) if port_of(index).is_some());
        if !near {
            routes.insert((address, if address.is_ipv4() { 32 } else { 128 }), Hop::Unknown);
        }
    }
    routes.extend(LOOPBACK_NETWORKS.map(|network| (network, Hop::None)));
    (routes, gateways)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loopback_networks_do_not_follow_the_default_route() {
        let (routes, _) = routes_and_gateways(&NetworkSnapshot::default(), |_| None);
        for (network, prefix_len) in [("127.0.0.0", 8), ("::1", 128)] {
            assert_eq!(routes.get(&(network.parse().unwrap(), prefix_len)), Some(&Hop::None), "{network}");
        }
    }
}
