//! The state of a balancer's networks, and the rounds of probes that update it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use komainu_proto::domain::{GroupId, NodeId};
use komainu_state::time::Instant;

use crate::gateway::{GatewayContact, GatewayKind};
use crate::layout::{Host, MacAddress, NetworkLayout, SERVICE_INTERFACE};
use crate::neighbours::{NetworkContact, SEARCH_WIDTH};
use crate::node_gateway::{NodeGateway, NodeGatewayContact};
use crate::peers::{Peer, PeerNetwork, PeerReports};

/// The wait for the replies to pings. Many routers ignore pings, so ARP or neighbour discovery follows.
pub const PING_WAIT: Duration = Duration::from_millis(100);
/// The time after which a ping has failed.
pub const PING_TIMEOUT: Duration = Duration::from_millis(400);
/// The number of times that a round sends ARP or neighbour discovery requests.
pub const REQUESTS_PER_ROUND: u32 = 4;
/// The wait for the responses to these requests.
pub const REQUEST_INTERVAL: Duration = Duration::from_millis(70);
const MIN_ROUND_INTERVAL: Duration = Duration::from_millis(450);
/// Under a rate limit, the balancer whose rounds come first would get all responses without this variation.
const ROUND_INTERVAL_VARIATION: Duration = Duration::from_millis(100);

/// Returns the time from the start of one round to the next, for a `random` number from 0 to 1.
pub fn round_interval(random: f64) -> Duration {
    MIN_ROUND_INTERVAL + ROUND_INTERVAL_VARIATION.mul_f64(random)
}

/// Returns the hosts in the kernel's neighbour table of an interface, the recently confirmed ones first.
pub type NeighbourTable<'a> = &'a dyn Fn(usize) -> Vec<IpAddr>;

/// An ARP or neighbour discovery request to send.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Request {
    /// The host to probe.
    pub host: Host,
    /// The host's last known MAC address, which saves a broadcast.
    pub mac: Option<MacAddress>,
    /// This node's address on the host's network, if it has one.
    pub source: Option<IpAddr>,
}

/// Decides which networks a balancer has. Each round of probes makes these calls in order:
///
/// 1. [`Self::give_peers_a_turn`] and [`Self::peers_to_query`], and [`Self::record_reports`] with the responses
/// 2. [`Self::begin_round`], which returns the hosts to ping
/// 3. after at most [`PING_WAIT`], [`Self::requests`] up to [`REQUESTS_PER_ROUND`] times, while the judge
///    [awaits a response](Self::awaits_response)
/// 4. [`Self::end_round`]
///
/// Pass each response to [`Self::record_response`] when it arrives. [`Self::assess`] and [`Self::measure`]
/// return the results at any time.
#[derive(Debug, Default)]
pub struct NetworkJudge {
    pub(crate) layout: Arc<NetworkLayout>,
    /// The positions of the interfaces without a link.
    pub(crate) down_links: Vec<usize>,
    pub(crate) node_gateway: NodeGatewayContact,
    pub(crate) gateways: BTreeMap<(Host, GatewayKind), GatewayContact>,
    /// The probes of the neighbours on each interface.
    pub(crate) networks: Vec<NetworkContact>,
    pub(crate) reports: PeerReports,
    /// The groups for which each other balancer is in doubt about a gateway, or lacks one.
    pub(crate) gateway_doubts: BTreeSet<(NodeId, GroupId)>,
    /// Only every other round probes the neighbours.
    pub(crate) skips_neighbours: bool,
    pub(crate) neighbours_probed_at: Option<Instant>,
    /// The faults of the latest assessment that count in the readiness of the groups.
    pub(crate) group_faults: GroupFaults,
    /// The latest time at which another balancer lacked a network.
    pub(crate) peer_fault_seen_at: Option<Instant>,
}

/// The faults of the whole node that count in the readiness of the groups.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct GroupFaults {
    pub(crate) down_links: Vec<usize>,
    pub(crate) lacks_node_gateway: bool,
}

impl NetworkJudge {
    /// Returns the current layout.
    pub fn layout(&self) -> &Arc<NetworkLayout> {
        &self.layout
    }

    /// Follows a change of the configuration or of the host's routes. The number of interfaces must not change.
    pub fn set_layout(&mut self, layout: Arc<NetworkLayout>) {
        self.networks.resize_with(layout.interfaces.len(), NetworkContact::default);
        self.layout = layout;
    }

    /// Returns whether this balancer probes its neighbours, and so listens for their requests.
    pub fn probes_neighbours(&self) -> bool {
        self.layout.interfaces.len() > 1 && !self.layout.is_routed
    }

    /// Returns whether another balancer has ever responded on an interface. A private VLAN prevents that.
    pub fn has_reached_peer(&self, position: usize) -> bool {
        self.networks.get(position).is_some_and(|network| network.has_reached_peer)
    }

    /// Selects the hosts of a round, and returns the hosts to ping.
    pub fn begin_round(&mut self, gateway: Option<NodeGateway>, table: NeighbourTable<'_>) -> Vec<Host> {
        self.node_gateway.begin_round(gateway, !self.down_links.contains(&SERVICE_INTERFACE));
        self.follow_gateways();
        self.gateways.values_mut().for_each(GatewayContact::begin_round);
        for position in self.networks_of_this_round() {
            self.select_neighbours(position, table);
        }
        let of_node = self.node_gateway.address_to_ping();
        let mut pinged =
            Vec::from_iter(of_node.map(|address| Host { interface: SERVICE_INTERFACE, address }));
        for (host, kind) in self.awaited_gateways() {
            let can_ping = self.layout.interfaces[host.interface].can_ping(host.address);
            if kind == GatewayKind::Group && can_ping && !pinged.contains(&host) {
                pinged.push(host);
            }
        }
        pinged
    }

    /// Returns the requests of one attempt, counted from 0. Only the gateways of the node and of the groups
    /// get several, because a switch may limit the ARP rate of a trunk port.
    pub fn requests(&self, attempt: u32) -> Vec<Request> {
        let mut macs: BTreeMap<Host, Option<MacAddress>> = BTreeMap::new();
        for &address in self.node_gateway.awaited_addresses() {
            macs.insert(Host { interface: SERVICE_INTERFACE, address }, None);
        }
        for key @ (host, kind) in self.awaited_gateways() {
            if attempt == 0 || kind == GatewayKind::Group {
                macs.insert(host, self.gateways[&key].mac.filter(|_| attempt == 0));
            }
        }
        for host in self.awaited_neighbours().filter(|_| attempt == 0) {
            macs.insert(host, self.networks[host.interface].responders.get(&host.address).copied());
        }
        let source = |host: Host| self.layout.interfaces.get(host.interface)?.source_for(host.address);
        macs.into_iter().map(|(host, mac)| Request { host, mac, source: source(host) }).collect()
    }

    /// Returns whether a host of this round has not responded yet.
    pub fn awaits_response(&self) -> bool {
        self.node_gateway.contact.is_awaited
            || self.awaited_gateways().next().is_some()
            || self.awaited_neighbours().next().is_some()
    }

    /// Records a response. The reply to a ping has no `mac`.
    pub fn record_response(&mut self, host: Host, mac: Option<MacAddress>) {
        if host.interface == SERVICE_INTERFACE
            && self.node_gateway.awaited_addresses().contains(&host.address)
        {
            self.node_gateway.record(Some(host.address));
        }
        for kind in [GatewayKind::Group, GatewayKind::Router] {
            self.record_gateway_result((host, kind), true, mac);
        }
        let is_router = self.gateways.contains_key(&(host, GatewayKind::Router));
        if let Some((network, mac)) = self.networks.get_mut(host.interface).zip(mac) {
            network.record_response(host.address, mac, is_router);
        }
    }

    /// Records a host that has sent a request of its own.
    pub fn record_requester(&mut self, host: Host) {
        if self.is_probed(host.interface) && self.is_third_host(host.interface, host.address) {
            self.networks[host.interface].record_requester(host.address);
        }
    }

    /// Records a miss for each host that has not responded, and compares the results with the other balancers'.
    pub fn end_round(&mut self, peers: &[Peer<'_>], now: Instant) {
        self.node_gateway.record(None);
        let peers_without_gateway: BTreeSet<NodeId> = self.peers_without_gateway(peers);
        self.node_gateway.compare_with_peers(peers_without_gateway);
        for key in Vec::from_iter(self.awaited_gateways()) {
            self.record_gateway_result(key, false, None);
        }
        for position in self.networks_of_this_round() {
            self.compare_with_peers(position);
            self.neighbours_probed_at = Some(now);
        }
        self.skips_neighbours = !self.skips_neighbours;
    }

    /// Keeps a contact for each gateway that a group uses, and forgets the networks that are not probed.
    fn follow_gateways(&mut self) {
        let of_groups = self.layout.group_gateways.values().flat_map(BTreeMap::keys);
        let mut keys: Vec<(Host, GatewayKind)> = of_groups.map(|host| (*host, GatewayKind::Group)).collect();
        for interface in 0..self.networks.len() {
            if self.is_probed(interface) {
                let routers = self.layout.routers(interface);
                keys.extend(routers.map(|address| (Host { interface, address }, GatewayKind::Router)));
            } else {
                self.networks[interface].pause();
            }
        }
        let mut previous = std::mem::take(&mut self.gateways);
        for key @ (_, kind) in keys {
            let contact = || previous.remove(&key).unwrap_or_else(|| GatewayContact::new(kind));
            self.gateways.entry(key).or_insert_with(contact);
        }
    }

    fn select_neighbours(&mut self, position: usize, table: NeighbourTable<'_>) {
        let interface = &self.layout.interfaces[position];
        let address_of = |report: &PeerNetwork| {
            report.addresses.iter().copied().find(|peer| self.layout.is_neighbour(position, *peer))
        };
        let peers: Vec<IpAddr> = self.reports.about(interface).filter_map(address_of).collect();
        let has_router = self.layout.routers(position).next().is_some();
        let of_peers = self.reports.responders(interface);
        let mut network = std::mem::take(&mut self.networks[position]);
        network.select_targets(&peers, has_router, &of_peers, || self.find_candidates(position, table));
        self.networks[position] = network;
    }

    /// Lists the hosts that may show which balancer is cut off, beginning with the most reliable ones.
    fn find_candidates(&self, position: usize, table: NeighbourTable<'_>) -> Vec<IpAddr> {
        let layout = &self.layout;
        let is_usable = |host: &IpAddr| self.is_third_host(position, *host);
        let routers = layout.uses_of_interface(position).flat_map(|used| used.next_hops.iter().copied());
        let backends = layout.uses_of_interface(position).flat_map(|used| used.backends.iter().copied());
        let reports = self.reports.about(&layout.interfaces[position]);
        let of_peers = reports.flat_map(|report| report.known.iter().copied());
        let others = of_peers.chain(self.cached_neighbours(position, table)).filter(is_usable);
        let mut candidates: Vec<IpAddr> =
            routers.filter(|router| !layout.group_addresses.contains(router)).take(SEARCH_WIDTH).collect();
        for host in backends.filter(is_usable).take(SEARCH_WIDTH).chain(others) {
            if !candidates.contains(&host) {
                candidates.push(host);
            }
        }
        candidates
    }

    pub(crate) fn cached_neighbours(&self, position: usize, table: NeighbourTable<'_>) -> Vec<IpAddr> {
        let usable = table(position).into_iter().filter(|host| self.layout.is_neighbour(position, *host));
        usable.take(2 * SEARCH_WIDTH).collect()
    }

    fn record_gateway_result(
        &mut self,
        key: (Host, GatewayKind),
        has_responded: bool,
        mac: Option<MacAddress>,
    ) {
        let Some(gateway) = self.gateways.get_mut(&key) else { return };
        let (host, _) = key;
        let before = gateway.health;
        gateway.mac = mac.or(gateway.mac);
        gateway.record(has_responded, self.networks[host.interface].is_lossy());
        if gateway.health != before {
            tracing::info!(gateway = %host.address, health = %gateway.health, "the health of a group's gateway changed");
        }
    }

    fn compare_with_peers(&mut self, position: usize) {
        let interface = &self.layout.interfaces[position];
        let of_peers = self.reports.responders(interface);
        for ((host, _), gateway) in
            self.gateways.iter_mut().filter(|((host, _), _)| host.interface == position)
        {
            gateway.history.compare(of_peers.contains(&host.address));
        }
        let network = &mut self.networks[position];
        let before = network.state();
        network.count_responses(&of_peers);
        if network.state() != before {
            tracing::info!(interface = interface.name, state = ?network.state(), "the state of a network changed");
        }
    }

    fn awaited_gateways(&self) -> impl Iterator<Item = (Host, GatewayKind)> {
        self.gateways.iter().filter(|(_, gateway)| gateway.is_awaited).map(|(key, _)| *key)
    }

    fn awaited_neighbours(&self) -> impl Iterator<Item = Host> {
        self.networks_of_this_round().into_iter().flat_map(|interface| {
            self.networks[interface].awaited_hosts().map(move |address| Host { interface, address })
        })
    }

    fn networks_of_this_round(&self) -> Vec<usize> {
        (0..self.networks.len())
            .filter(|position| !self.skips_neighbours && self.is_probed(*position))
            .collect()
    }

    fn is_probed(&self, position: usize) -> bool {
        self.probes_neighbours()
            && !self.down_links.contains(&position)
            && self.layout.uses_of_interface(position).next().is_some()
    }

    fn is_third_host(&self, position: usize, host: IpAddr) -> bool {
        let mut reports = self.reports.about(&self.layout.interfaces[position]);
        self.layout.is_neighbour(position, host) && reports.all(|report| !report.addresses.contains(&host))
    }
}
