//! The engine's view of the kernel's routes and neighbours.

use std::cell::RefCell;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use crate::neighbour::{NextHop, NextHopLookup};
use crate::netlink::{NetworkSnapshot, NextHopState};
use crate::plan::{GroupPlan, MAX_GROUPS};
use crate::port::Port;
use crate::reply_routes::ReplyRoutes;
use crate::tables::MAX_GROUP_ADDRESSES;
use crate::time::BootTime;

/// Number of entries in the direct-mapped next-hop cache. The cache replaces a longest-prefix match
/// with one comparison. The number must be a power of two, and is sized for the backends and
/// gateways of a busy node.
const NEXT_HOP_CACHE_ENTRIES: usize = 1024;
/// The next-hop cache is cleared at this interval. Any stale neighbour that is still in use is then
/// reported to the kernel for confirmation again.
const CACHE_CLEAR_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of stale neighbours queued for [`NextHopResolver::take_stale_neighbours`]. Any
/// others are reported again within [`CACHE_CLEAR_INTERVAL`].
const MAX_STALE_NEIGHBOURS: usize = 256;

/// Resolves next hops from a netlink snapshot, with a cache.
#[derive(Debug)]
pub struct NextHopResolver {
    network_snapshot: Arc<NetworkSnapshot>,
    port_ifindexes: [Option<u32>; Port::MAX_INTERFACES],
    /// The groups of the active forwarding plan, from which `reply_routes` is derived.
    groups: Arc<[GroupPlan]>,
    reply_routes: Arc<ReplyRoutes>,
    cache_cleared_at: BootTime,
    /// Whether frames can be delivered to the host itself.
    can_deliver_to_host: bool,
    cache: RefCell<ResolverCache>,
}

#[derive(Debug)]
struct ResolverCache {
    entries: Box<[Option<(CacheKey, NextHop)>]>,
    stale_neighbours: Vec<(u32, IpAddr)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct CacheKey {
    /// The position of the source's routing policy, or `None` for the main table.
    policy: Option<u16>,
    destination: IpAddr,
}

impl NextHopResolver {
    /// Creates a resolver. `ports` holds the interface index of each port, and `host` says whether
    /// frames can be delivered to the host itself.
    pub fn new(
        snapshot: Arc<NetworkSnapshot>,
        ports: [Option<u32>; Port::MAX_INTERFACES],
        host: bool,
    ) -> NextHopResolver {
        let inner = ResolverCache {
            entries: vec![None; NEXT_HOP_CACHE_ENTRIES].into(),
            stale_neighbours: Vec::new(),
        };
        NextHopResolver {
            network_snapshot: snapshot,
            port_ifindexes: ports,
            groups: Arc::default(),
            reply_routes: Arc::default(),
            cache_cleared_at: BootTime(0),
            can_deliver_to_host: host,
            cache: RefCell::new(inner),
        }
    }

    /// Switches to a newer snapshot and clears the cache.
    pub fn set_network_snapshot(
        &mut self,
        snapshot: Arc<NetworkSnapshot>,
        ports: [Option<u32>; Port::MAX_INTERFACES],
    ) {
        let old = std::mem::replace(&mut self.network_snapshot, snapshot);
        // Most snapshots differ only in their neighbours.
        let has_same_routes = std::mem::replace(&mut self.port_ifindexes, ports) == ports
            && Arc::ptr_eq(&old.routes, &self.network_snapshot.routes)
            && Arc::ptr_eq(&old.addresses, &self.network_snapshot.addresses);
        if has_same_routes {
            self.cache.get_mut().entries.fill(None);
        } else {
            self.update_reply_routes();
        }
    }

    /// Switches to the VIPs and gateways of a new forwarding plan. Returns whether they have changed.
    pub fn set_groups(&mut self, groups: &Arc<[GroupPlan]>) -> bool {
        let has_changed = self.groups != *groups;
        if has_changed {
            self.groups = Arc::clone(groups);
            self.update_reply_routes();
        }
        has_changed
    }

    fn update_reply_routes(&mut self) {
        self.reply_routes =
            Arc::new(ReplyRoutes::new(&self.groups, &self.network_snapshot, &self.port_ifindexes));
        self.cache.get_mut().entries.fill(None);
    }

    /// Returns the routing of the VIPs' replies.
    pub fn reply_routes(&self) -> &Arc<ReplyRoutes> {
        &self.reply_routes
    }

    /// Returns the snapshot of the kernel's routes and neighbours that is in use.
    pub fn network_snapshot(&self) -> &Arc<NetworkSnapshot> {
        &self.network_snapshot
    }

    /// Returns the interface index of a port.
    pub fn ifindex(&self, port: Port) -> Option<u32> {
        self.port_ifindexes[port.index()]
    }

    /// Returns the MAC address of a neighbour on a port, if it is known.
    pub fn neighbour_mac(&self, port: Port, next_hop: IpAddr) -> Option<[u8; 6]> {
        let index = self.ifindex(port)?;
        self.network_snapshot.neighbours.get(&(index, next_hop)).map(|n| n.mac)
    }

    /// Clears the cache if [`CACHE_CLEAR_INTERVAL`] has passed since it was last cleared.
    pub fn clear_cache_if_due(&mut self, now: BootTime) {
        if now.since(self.cache_cleared_at) >= CACHE_CLEAR_INTERVAL {
            self.cache_cleared_at = now;
            self.cache.get_mut().entries.fill(None);
        }
    }

    /// Returns the stale neighbours that were used since the last call. The kernel should be asked
    /// to confirm them.
    pub fn take_stale_neighbours(&mut self) -> std::vec::Drain<'_, (u32, IpAddr)> {
        self.cache.get_mut().stale_neighbours.drain(..)
    }

    /// Returns the port of an interface, if it belongs to the data path.
    pub fn port_for_ifindex(&self, index: u32) -> Option<Port> {
        Port::ALL.into_iter().find(|p| self.ifindex(*p) == Some(index))
    }

    #[inline]
    fn resolve(&self, key: CacheKey) -> NextHop {
        let inner = &mut *self.cache.borrow_mut();
        let slot = cache_index(key);
        if let Some((cached, hop)) = inner.entries[slot]
            && cached == key
        {
            return hop;
        }
        let hop = self.resolve_uncached(inner, key);
        inner.entries[slot] = Some((key, hop));
        hop
    }

    fn resolve_uncached(&self, inner: &mut ResolverCache, key: CacheKey) -> NextHop {
        let CacheKey { policy, destination } = key;
        if self.network_snapshot.is_host_address(destination)
            || (destination.is_ipv4() && destination.is_loopback())
        {
            return if self.can_deliver_to_host { NextHop::LocalHost } else { NextHop::NoRoute };
        }
        let route = match policy {
            Some(position) => self.reply_routes.route_by_policy(position.into(), destination),
            None => self.network_snapshot.routes.lookup(destination),
        };
        match self.network_snapshot.next_hop_on_route(route, destination) {
            NextHopState::NoRoute => NextHop::NoRoute,
            NextHopState::Unresolved { ifindex: index, neighbour } => match self.port_for_ifindex(index) {
                Some(port) => NextHop::Unresolved { port, next_hop: neighbour },
                None => NextHop::NoRoute,
            },
            NextHopState::Resolved { ifindex: index, neighbour, neighbour_entry: entry } => {
                match self.port_for_ifindex(index) {
                    Some(port) => {
                        if entry.stale && inner.stale_neighbours.len() < MAX_STALE_NEIGHBOURS {
                            inner.stale_neighbours.push((index, neighbour));
                        }
                        NextHop::Resolved { port, next_hop: neighbour, mac: entry.mac }
                    }
                    None => NextHop::NoRoute,
                }
            }
        }
    }
}

impl NextHopLookup for NextHopResolver {
    fn look_up_next_hop(&self, destination: IpAddr) -> NextHop {
        self.resolve(CacheKey { policy: None, destination })
    }

    fn look_up_next_hop_from(&self, source: IpAddr, destination: IpAddr) -> NextHop {
        // Each VIP has at most one policy.
        const { assert!(MAX_GROUPS * MAX_GROUP_ADDRESSES <= 1 << u16::BITS) };
        let policy = self.reply_routes.policy_position(source).map(|position| position as u16);
        self.resolve(CacheKey { policy, destination })
    }
}

fn cache_index(key: CacheKey) -> usize {
    let bits = match key.destination {
        IpAddr::V4(a) => u64::from(a.to_bits()),
        IpAddr::V6(a) => {
            let bits = a.to_bits();
            bits as u64 ^ (bits >> 64) as u64
        }
    };
    let bits = bits ^ key.policy.map_or(0, |position| (u64::from(position) + 1) << 32);
    // Fibonacci hashing (Knuth, TAOCP 3, §6.4): the high bits of the product depend on all bits of
    // the address.
    (bits.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> (64 - NEXT_HOP_CACHE_ENTRIES.trailing_zeros())) as usize
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::netlink::{Neighbour, Neighbours, Route, RouteTarget, Routes};

    fn parse_ip(s: &str) -> IpAddr {
        s.parse().unwrap()
    }

    fn snapshot_with_neighbours(neighbours: &[(u32, &str, bool)]) -> Arc<NetworkSnapshot> {
        let route =
            |network, prefix_len, via| Route { network: parse_ip(network), prefix_len, metric: 0, via };
        Arc::new(NetworkSnapshot {
            routes: Arc::new(Routes::new([
                route("192.0.2.0", 24, RouteTarget::OnLink { ifindex: 2 }),
                route("10.0.0.0", 8, RouteTarget::OnLink { ifindex: 3 }),
                route("172.16.0.0", 12, RouteTarget::OnLink { ifindex: 99 }),
                route("0.0.0.0", 0, RouteTarget::Gateway { ifindex: 2, address: parse_ip("192.0.2.1") }),
            ])),
            neighbours: Arc::new(
                neighbours
                    .iter()
                    .map(|(i, a, stale)| ((*i, parse_ip(a)), Neighbour { mac: [*i as u8; 6], stale: *stale }))
                    .collect::<Neighbours>(),
            ),
            ..NetworkSnapshot::default()
        })
    }

    const PORT_IFINDEXES: [Option<u32>; Port::MAX_INTERFACES] = {
        let mut all = [None; Port::MAX_INTERFACES];
        (all[0], all[1]) = (Some(2), Some(3));
        all
    };

    #[test]
    fn routes_resolve_only_to_data_path_interfaces() {
        let hops =
            NextHopResolver::new(snapshot_with_neighbours(&[(3, "10.0.0.5", false)]), PORT_IFINDEXES, true);
        assert_eq!(
            hops.look_up_next_hop(parse_ip("10.0.0.5")),
            NextHop::Resolved { port: Port::INSIDE, next_hop: parse_ip("10.0.0.5"), mac: [3; 6] }
        );
        assert_eq!(
            hops.look_up_next_hop(parse_ip("8.8.8.8")),
            NextHop::Unresolved { port: Port::SERVICE, next_hop: parse_ip("192.0.2.1") }
        );
        assert_eq!(hops.look_up_next_hop(parse_ip("172.16.0.1")), NextHop::NoRoute);
        assert_eq!(hops.look_up_next_hop(parse_ip("2001:db8::1")), NextHop::NoRoute);
    }

    #[test]
    fn host_addresses_resolve_to_the_host() {
        let mut known = NetworkSnapshot::clone(&snapshot_with_neighbours(&[]));
        let own = |index, address, len| (index, parse_ip(address), len);
        known.addresses = Arc::new(vec![
            own(1, "127.0.0.1", 8),
            own(2, "192.0.2.2", 24),
            own(99, "172.16.0.1", 12),
            own(2, "fe80::2", 64),
        ]);
        let known = Arc::new(known);
        let hops = NextHopResolver::new(Arc::clone(&known), PORT_IFINDEXES, true);
        for (to, is_host) in [
            ("192.0.2.2", true),
            ("172.16.0.1", true),
            ("192.0.2.3", false),
            ("127.0.0.1", true),
            ("::1", false),
            ("fe80::2", false),
        ] {
            assert_eq!(hops.look_up_next_hop(parse_ip(to)) == NextHop::LocalHost, is_host, "{to}");
        }
        assert_eq!(
            NextHopResolver::new(known, PORT_IFINDEXES, false).look_up_next_hop(parse_ip("192.0.2.2")),
            NextHop::NoRoute
        );
    }

    #[test]
    fn new_snapshot_invalidates_the_cache() {
        let mut hops = NextHopResolver::new(snapshot_with_neighbours(&[]), PORT_IFINDEXES, true);
        assert!(matches!(hops.look_up_next_hop(parse_ip("192.0.2.7")), NextHop::Unresolved { .. }));
        hops.set_network_snapshot(snapshot_with_neighbours(&[(2, "192.0.2.7", false)]), PORT_IFINDEXES);
        assert!(matches!(hops.look_up_next_hop(parse_ip("192.0.2.7")), NextHop::Resolved { .. }));
    }

    #[test]
    fn stale_neighbour_in_use_is_reported_once_per_second() {
        let mut hops =
            NextHopResolver::new(snapshot_with_neighbours(&[(2, "192.0.2.1", true)]), PORT_IFINDEXES, true);
        for _ in 0..100 {
            hops.look_up_next_hop(parse_ip("8.8.8.8"));
        }
        assert_eq!(hops.take_stale_neighbours().collect::<Vec<_>>(), [(2, parse_ip("192.0.2.1"))]);
        hops.clear_cache_if_due(BootTime(2_000_000_000));
        hops.look_up_next_hop(parse_ip("8.8.8.8"));
        assert_eq!(hops.take_stale_neighbours().count(), 1);
    }
}
