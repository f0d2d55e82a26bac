//! Keeps the eBPF program's copy of the kernel's routes and neighbours up to date.
//!
//! The program needs its own copy because `bpf_fib_lookup()` works only on interfaces with IP
//! forwarding enabled, which Komainu does not require. Only changed entries are written.
//!
//! Beside the main table, the program has one table for each routing policy of
//! [`crate::reply_routes`]. A lookup that finds no route passes the packet to the engine.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use crate::lane::kernel::abi::{EMPTY_ROUTE_TABLE, Hop, MAIN_ROUTE_TABLE};
use crate::lane::kernel::maps::BpfMaps;
use crate::lane::user_space::next_hops::NextHopResolver;
use crate::netlink::{NetworkSnapshot, Prefix, RouteTarget, is_proxy_address};
use crate::port::Port;
use crate::reply_routes::{ReplyRoutes, RoutingPolicy};
use crate::wire::ethernet::Mac;

/// Maximum number of gateways whose neighbour entries are kept fresh.
const MAX_GATEWAYS: usize = 4 * Port::MAX_INTERFACES;
/// The loopback networks with their prefix lengths. A client can forge such a source address. The
/// engine drops the replies to it, so the eBPF program must not send them to the default gateway.
pub const LOOPBACK_NETWORKS: [(IpAddr, u8); 2] =
    [(IpAddr::V4(Ipv4Addr::new(127, 0, 0, 0)), 8), (IpAddr::V6(Ipv6Addr::LOCALHOST), 128)];

/// The next hop of each network in one routing table.
type RouteTable = HashMap<(IpAddr, u8), Hop>;

/// The routes and neighbours that have been written to the BPF maps.
#[derive(Debug)]
pub struct FibWriter {
    maps: Arc<BpfMaps>,
    tables: HashMap<u32, RouteTable>,
    /// The table of each policy that has one.
    table_by_policy: HashMap<RoutingPolicy, u32>,
    /// The tables whose route summaries must be written again.
    outdated_summaries: BTreeSet<u32>,
    /// The host's addresses that the summaries of the policies' tables list.
    host_addresses: Vec<(IpAddr, u8)>,
    neighbours: HashMap<(Port, IpAddr), Mac>,
    gateways: BTreeSet<(u32, IpAddr)>,
    warning_logged: bool,
}

impl FibWriter {
    /// Creates a writer for maps that contain no routes or neighbours yet.
    pub fn new(maps: Arc<BpfMaps>) -> FibWriter {
        FibWriter {
            maps,
            tables: HashMap::new(),
            table_by_policy: HashMap::new(),
            outdated_summaries: BTreeSet::new(),
            host_addresses: Vec::new(),
            neighbours: HashMap::new(),
            gateways: BTreeSet::new(),
            warning_logged: false,
        }
    }

    /// Returns the gateways that packets to clients may be sent through, with their interface indexes.
    pub fn gateways(&self) -> &BTreeSet<(u32, IpAddr)> {
        &self.gateways
    }

    /// Writes the differences between the engine's routes and the BPF maps. `services` holds the
    /// number and the VIP of each service.
    ///
    /// # Errors
    /// A map could not be written. The next call tries again.
    pub fn write_changes(
        &mut self,
        hops: &NextHopResolver,
        services: impl Iterator<Item = (u32, IpAddr)>,
    ) -> io::Result<()> {
        let snapshot = hops.network_snapshot();
        let mut neighbours = HashMap::new();
        for (&(index, address), entry) in snapshot.neighbours.iter() {
            // Skip the host's own addresses. After a failover, the kernel may still have a
            // neighbour entry for a VIP that this node now owns.
            if let Some(port) = hops.port_for_ifindex(index).filter(|_| !snapshot.is_host_address(address)) {
                neighbours.insert((port, address), entry.mac);
            }
        }
        let tables = self.plan_tables(hops);
        // Remove old routes last, so that every packet finds a route during the update. If the map
        // is nearly full, they must be removed first instead.
        let route_count: usize = self.tables.values().chain(tables.values()).map(HashMap::len).sum();
        let is_crowded = route_count > self.maps.capacities().max_routes as usize;
        let written = self.write_neighbours(neighbours).and_then(|()| {
            if is_crowded {
                self.remove_old_routes(&tables)?;
            }
            self.put_new_routes(&tables)
        });
        if written.is_err() {
            // A table may be incomplete, so the engine must route the replies of all policies.
            self.table_by_policy.clear();
        }
        self.select_tables(hops.reply_routes(), services);
        written?;
        self.remove_old_routes(&tables)?;
        self.write_summaries(snapshot);
        Ok(())
    }

    /// Points each service to the table for its VIP.
    pub fn select_tables(&self, routes: &ReplyRoutes, services: impl Iterator<Item = (u32, IpAddr)>) {
        let table_of = |policy| self.table_by_policy.get(policy).copied().unwrap_or(EMPTY_ROUTE_TABLE);
        let tables: Vec<u32> = routes.policies().iter().map(|listed| table_of(&listed.policy)).collect();
        for (number, vip) in services {
            let table = routes.policy_position(vip).map_or(MAIN_ROUTE_TABLE, |position| tables[position]);
            self.maps.set_service_route_table(number, table);
        }
    }

    /// Returns the wanted contents of all tables, and assigns a table to each policy that fits.
    fn plan_tables(&mut self, hops: &NextHopResolver) -> HashMap<u32, RouteTable> {
        let port_of = |index| hops.port_for_ifindex(index);
        let mut converter =
            HopConverter { snapshot: hops.network_snapshot(), port_of, gateways: BTreeSet::new() };
        let mut main = converter.main_table();
        // With an incomplete table, packets could match a shorter prefix and take the wrong route.
        // If the routes do not fit, write none of them and let the engine find every next hop.
        let capacity = self.maps.capacities().max_routes as usize;
        let mut has_overflowed = main.len() > capacity;
        if has_overflowed {
            let any: [IpAddr; 2] = [Ipv4Addr::UNSPECIFIED.into(), Ipv6Addr::UNSPECIFIED.into()];
            main = any.into_iter().map(|any| ((any, 0), Hop::Unknown)).collect();
        }
        let mut remaining = capacity.saturating_sub(main.len());
        let mut tables = HashMap::from([(MAIN_ROUTE_TABLE, main)]);
        // A table that has just lost its policy is not reused yet, because services still refer to it.
        let previous = std::mem::take(&mut self.table_by_policy);
        let used: HashSet<u32> = previous.values().chain(self.tables.keys()).copied().collect();
        let mut free = (MAIN_ROUTE_TABLE + 1..EMPTY_ROUTE_TABLE).filter(|table| !used.contains(table));
        for listed in hops.reply_routes().policies() {
            let routes = converter.policy_table(&listed.routes);
            let table = previous.get(&listed.policy).copied().or_else(|| free.next());
            match table.filter(|_| !listed.routes.is_empty() && routes.len() <= remaining) {
                Some(table) => {
                    remaining -= routes.len();
                    self.table_by_policy.insert(listed.policy.clone(), table);
                    tables.insert(table, routes);
                }
                None => has_overflowed = true,
            }
        }
        if has_overflowed && !std::mem::replace(&mut self.warning_logged, true) {
            tracing::warn!(
                "the routing tables are too large for the eBPF program: some replies to clients take \
                 the slow path through user space"
            );
        }
        self.gateways = converter.gateways;
        tables
    }

    fn put_new_routes(&mut self, tables: &HashMap<u32, RouteTable>) -> io::Result<()> {
        for (&table, routes) in tables {
            let written = self.tables.entry(table).or_default();
            for (&(network, len), &hop) in routes {
                if written.get(&(network, len)) != Some(&hop) {
                    self.outdated_summaries.insert(table);
                    self.maps.put_route(table, network, len, hop)?;
                    written.insert((network, len), hop);
                }
            }
        }
        Ok(())
    }

    fn remove_old_routes(&mut self, tables: &HashMap<u32, RouteTable>) -> io::Result<()> {
        for (&table, written) in &mut self.tables {
            let is_gone =
                |key: &&(IpAddr, u8)| tables.get(&table).is_none_or(|routes| !routes.contains_key(*key));
            for (network, len) in written.keys().filter(is_gone).copied().collect::<Vec<_>>() {
                self.outdated_summaries.insert(table);
                self.maps.remove_route(table, network, len)?;
                written.remove(&(network, len));
            }
        }
        self.tables.retain(|_, written| !written.is_empty());
        Ok(())
    }

    /// Writes the outdated summaries. The table of a policy has no routes to the host's own
    /// addresses, so its summary lists them, and the eBPF program then looks them up in `local`.
    fn write_summaries(&mut self, snapshot: &NetworkSnapshot) {
        let own = snapshot.addresses.iter().map(|(_, address, _)| Prefix::host(*address));
        let own = own.filter(|own| !is_proxy_address(own.address) && snapshot.is_host_address(own.address));
        let own: Vec<_> = own.map(|own| (own.address, own.len)).collect();
        if self.host_addresses != own {
            self.host_addresses = own;
            self.outdated_summaries.extend(self.table_by_policy.values());
        }
        for table in std::mem::take(&mut self.outdated_summaries) {
            let own = self.host_addresses.iter().filter(|_| table != MAIN_ROUTE_TABLE);
            let routes = self.tables.get(&table).into_iter().flatten();
            self.maps.write_route_summary(table, routes.chain(own.map(|own| (own, &Hop::Unknown))));
        }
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

/// Converts the kernel's routes to those of the eBPF program, and collects their gateways.
struct HopConverter<'a, F> {
    snapshot: &'a NetworkSnapshot,
    /// Maps an interface index to its port.
    port_of: F,
    gateways: BTreeSet<(u32, IpAddr)>,
}

impl<F: Fn(u32) -> Option<Port>> HopConverter<'_, F> {
    fn main_table(&mut self) -> RouteTable {
        let snapshot = self.snapshot;
        let mut routes: RouteTable =
            snapshot.routes.iter().map(|(network, len, via)| ((network, len), self.hop(via))).collect();
        // The map stores IPv4 routes as IPv4-mapped IPv6 routes. Without this entry, IPv4 packets
        // would follow the IPv6 default route if there is no IPv4 default route.
        routes.entry((Ipv4Addr::UNSPECIFIED.into(), 0)).or_insert(Hop::Unknown);
        // Packets to the host's own addresses must be passed to user space. On a directly connected
        // network that happens anyway, because the host has no neighbour entry for itself.
        for &(_, address, _) in
            snapshot.addresses.iter().filter(|(_, address, _)| snapshot.is_host_address(*address))
        {
            let route = snapshot.routes.lookup(address);
            if !matches!(route, Some(RouteTarget::OnLink { ifindex }) if (self.port_of)(ifindex).is_some()) {
                routes.insert((address, Prefix::host(address).len), Hop::Unknown);
            }
        }
        routes.extend(LOOPBACK_NETWORKS.map(|network| (network, Hop::None)));
        routes
    }

    fn policy_table(&mut self, routes: &[(Prefix, RouteTarget)]) -> RouteTable {
        let routes = routes.iter().map(|(to, via)| ((to.address, to.len), self.hop(*via)));
        routes.chain(LOOPBACK_NETWORKS.map(|network| (network, Hop::None))).collect()
    }

    fn hop(&mut self, via: RouteTarget) -> Hop {
        let Some(port) = via.ifindex().and_then(&self.port_of) else { return Hop::None };
        let RouteTarget::Gateway { ifindex, address } = via else { return Hop::OnLink { port } };
        if self.gateways.len() < MAX_GATEWAYS {
            self.gateways.insert((ifindex, address));
        }
        let known = self.snapshot.neighbours.get(&(ifindex, address));
        known.map_or(Hop::Unknown, |neighbour| Hop::Known { port, mac: neighbour.mac, on_link: false })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loopback_networks_do_not_follow_the_default_route() {
        let snapshot = &NetworkSnapshot::default();
        let mut converter = HopConverter { snapshot, port_of: |_| None, gateways: BTreeSet::new() };
        let tables = [converter.main_table(), converter.policy_table(&[])];
        for (network, prefix_len) in [("127.0.0.0", 8), ("::1", 128)] {
            for routes in &tables {
                assert_eq!(
                    routes.get(&(network.parse().unwrap(), prefix_len)),
                    Some(&Hop::None),
                    "{network}"
                );
            }
        }
    }
}
