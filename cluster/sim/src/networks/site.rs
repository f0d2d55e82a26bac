//! A cluster whose balancers probe their networks, as `node/runtime/src/connectivity` does in the daemon.

use std::collections::BTreeMap;
use std::sync::Arc;

use komainu_networks::{
    Host, Interface, InterfaceUse, NetworkJudge, NetworkLayout, NodeGateway, NodeObservation, PING_TIMEOUT,
    PING_WAIT, Peer, REQUEST_INTERVAL, REQUESTS_PER_ROUND, SERVICE_INTERFACE, round_interval,
};
use komainu_proto::domain::{GroupId, NodeId, Role};
use komainu_state::api::SelfHealth;
use komainu_state::readiness::{GroupReadinessTracker, Readiness};
use komainu_state::time::Instant;

use super::wire::{GatewayRole, Network};
use crate::faults::form_cluster;
use crate::readiness::track_readiness;
use crate::time::{MS, SimTime};
use crate::world::World;

/// Each network has one group, whose ID is its position plus one.
const GATEWAY_ROLES: [GatewayRole; 4] =
    [GatewayRole::Node, GatewayRole::Group, GatewayRole::Router, GatewayRole::None];
/// The interval at which the nodes report their health. A change of a link is reported at once.
const REPORT_INTERVAL: SimTime = 100 * MS;

#[derive(Clone, Copy, Debug)]
pub(super) struct SiteShape {
    pub(super) roles: &'static [Role],
    pub(super) has_one_interface: bool,
    /// Whether the node files name the gateway of the service network.
    pub(super) names_node_gateway: bool,
}

pub(super) struct Site {
    pub(super) world: World,
    pub(super) networks: Vec<Network>,
    shape: SiteShape,
    stations: BTreeMap<u64, Station>,
}

/// The part of a balancer's daemon that judges its networks.
struct Station {
    judge: NetworkJudge,
    trackers: BTreeMap<GroupId, GroupReadinessTracker>,
    reported: Option<(SelfHealth, Readiness)>,
    round_began_at: SimTime,
    next_step: (SimTime, Step),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Step {
    Begin,
    SendRequests { attempt: u32 },
    End,
}

impl Site {
    pub(super) fn form(seed: u64, shape: SiteShape) -> Result<Site, String> {
        let count = if shape.has_one_interface { 1 } else { GATEWAY_ROLES.len() };
        let networks = (0..count).map(|position| Network::new(position, GATEWAY_ROLES[position])).collect();
        let mut world = form_cluster(seed, shape.roles, count as u32)?;
        world.verbose = false;
        world.encode_heartbeats = false;
        Ok(Site { world, networks, shape, stations: BTreeMap::new() })
    }

    pub(super) fn network_of(&self, group: GroupId) -> usize {
        group.0 as usize - 1
    }

    pub(super) fn running_balancers(&self) -> Vec<u64> {
        let balancers = (1..).zip(self.shape.roles).filter(|(_, role)| **role == Role::Balancer);
        balancers.map(|(node, _)| node).filter(|node| self.world.node_process(*node).is_some()).collect()
    }

    /// Returns the owner and the epoch of each group. The owner is 0 if there is none.
    pub(super) fn owners(&self) -> BTreeMap<GroupId, (u64, u64)> {
        let processes = self.world.machines.keys().filter_map(|node| self.world.node_process(*node));
        let newest =
            processes.map(|process| process.raft_core.applied_state()).max_by_key(|state| state.index);
        let groups = newest.into_iter().flat_map(|state| &state.groups);
        groups.map(|group| (group.id, (group.owner.map_or(0, |owner| owner.0), group.epoch))).collect()
    }

    pub(super) fn run_for(&mut self, duration: SimTime) -> Result<(), String> {
        let end = self.world.now + duration;
        while self.world.now < end {
            let running = self.running_balancers();
            self.follow_processes(&running);
            while let Some(node) = self.station_with_due_step() {
                self.take_step(node, &running);
            }
            for node in running {
                self.report_health(node)?;
            }
            self.world.run_for(REPORT_INTERVAL)?;
        }
        Ok(())
    }

    /// Gives each new process a new judge, which starts at a random time.
    fn follow_processes(&mut self, running: &[u64]) {
        self.stations.retain(|node, _| running.contains(node));
        for &node in running {
            if self.stations.contains_key(&node) {
                continue;
            }
            let mut judge = NetworkJudge::default();
            judge.set_layout(Arc::new(self.layout(node)));
            let start = self.world.now + self.world.random.below(500 * MS);
            let trackers = BTreeMap::new();
            let next_step = (start, Step::Begin);
            self.stations
                .insert(node, Station { judge, trackers, reported: None, round_began_at: start, next_step });
        }
    }

    fn layout(&self, node: u64) -> NetworkLayout {
        let mut layout = NetworkLayout::default();
        for (position, network) in self.networks.iter().enumerate() {
            let addresses = vec![(network.balancer_address(node), 24)];
            layout.interfaces.push(Interface {
                name: format!("eth{position}"),
                subnets: addresses.clone(),
                addresses,
            });
            let group = GroupId(position as u32 + 1);
            let gateway = network.gateway_address();
            let mut used = InterfaceUse { weight: 2, has_vip: true, ..InterfaceUse::default() };
            used.next_hops.extend((network.gateway_role != GatewayRole::None).then_some(gateway));
            used.routers.extend((network.gateway_role == GatewayRole::Router).then_some((gateway, 1)));
            if network.gateway_role == GatewayRole::Group {
                let host = Host { interface: position, address: gateway };
                layout.group_gateways.insert(group, BTreeMap::from([(host, 1)]));
            }
            if !self.shape.has_one_interface {
                layout.uses.insert(group, BTreeMap::from([(position, used)]));
            }
        }
        layout
    }

    fn station_with_due_step(&self) -> Option<u64> {
        let (node, station) = self.stations.iter().min_by_key(|(_, station)| station.next_step)?;
        let (at, _) = station.next_step;
        (at <= self.world.now).then_some(*node)
    }

    fn take_step(&mut self, node: u64, running: &[u64]) {
        let mut station = self.stations.remove(&node).expect("the station has a due step");
        let (at, step) = station.next_step;
        station.next_step = match step {
            Step::Begin => {
                station.round_began_at = at;
                self.query_peers(node, &mut station.judge, at);
                let wait = if self.ping(node, &mut station.judge, at) { 0 } else { nanoseconds(PING_WAIT) };
                (at + wait, Step::SendRequests { attempt: 0 })
            }
            Step::SendRequests { .. } if !station.judge.awaits_response() => (at, Step::End),
            Step::SendRequests { attempt: REQUESTS_PER_ROUND } => {
                (station.round_began_at + nanoseconds(PING_TIMEOUT), Step::End)
            }
            Step::SendRequests { attempt } => {
                for request in station.judge.requests(attempt) {
                    if self.networks[request.host.interface].request(node, request.host.address, running, at)
                    {
                        station.judge.record_response(request.host, Some([2; 6]));
                    }
                }
                (at + nanoseconds(REQUEST_INTERVAL), Step::SendRequests { attempt: attempt + 1 })
            }
            Step::End => {
                let healths = self.healths_of_peers(node);
                station.judge.end_round(&self.peers(&healths), Instant(at));
                let interval = round_interval(self.world.random.below(1000) as f64 / 1000.0);
                (station.round_began_at + nanoseconds(interval), Step::Begin)
            }
        };
        self.stations.insert(node, station);
    }

    fn query_peers(&self, node: u64, judge: &mut NetworkJudge, at: SimTime) {
        let healths = self.healths_of_peers(node);
        let peers = self.peers(&healths);
        judge.give_peers_a_turn(&peers);
        let Some(queried) = judge.peers_to_query(&peers) else { return };
        let table = |position: usize| vec![self.networks[position].client_address()];
        let report =
            |peer: NodeId| Some((peer, self.stations.get(&peer.0)?.judge.report(&table, Instant(at))));
        judge.record_reports(&Vec::from_iter(queried.into_iter().filter_map(report)));
    }

    /// Begins a round, and returns whether all pings got a reply.
    fn ping(&mut self, node: u64, judge: &mut NetworkJudge, at: SimTime) -> bool {
        let address = self.networks[SERVICE_INTERFACE].gateway_address();
        let gateway = if self.shape.names_node_gateway {
            NodeGateway::Configured(address)
        } else {
            NodeGateway::Default(address)
        };
        let pinged =
            judge.begin_round(Some(gateway), &|position| vec![self.networks[position].client_address()]);
        let mut have_all_replied = true;
        for host in pinged {
            match self.networks[host.interface].ping(node, host.address, at) {
                true => judge.record_response(host, None),
                false => have_all_replied = false,
            }
        }
        have_all_replied
    }

    fn report_health(&mut self, node: u64) -> Result<(), String> {
        let healths = self.healths_of_peers(node);
        let peers = self.peers(&healths);
        let down_links =
            (0..self.networks.len()).filter(|position| !self.networks[*position].has_link(node)).collect();
        let observation = NodeObservation { down_links, ..NodeObservation::default() };
        let station = self.stations.get_mut(&node).expect("each running balancer has a station");
        let process = self.world.node_process(node).expect("the node runs");
        let state = process.raft_core.applied_state();
        let health = station.judge.assess(observation, state, &peers, Instant(self.world.now));
        let mut readiness = Readiness { config_revision: state.revision, ..Readiness::default() };
        for group in &state.groups {
            let tracker = station.trackers.entry(group.id).or_default();
            let of_group =
                track_readiness(&self.world, node, group.id, tracker, &station.judge.measure(group.id));
            readiness.unready_groups.extend((of_group != Default::default()).then_some((group.id, of_group)));
        }
        let report = Some((health.clone(), readiness.clone()));
        if station.reported == report {
            return Ok(());
        }
        station.reported = report;
        process.lease_core.lock().update_local_status(|status| {
            status.health = health.clone();
            status.readiness = Some(Arc::new(readiness.clone()));
        });
        self.world.process_node_outputs(node)
    }

    /// Returns the health in the heartbeats that a node receives.
    fn healths_of_peers(&self, node: u64) -> Vec<(NodeId, SelfHealth)> {
        let lease_core = self.world.node_process(node).expect("the node runs").lease_core.lock();
        let others = self.world.machines.keys().filter(|other| **other != node).map(|other| NodeId(*other));
        others
            .filter_map(|other| Some((other, lease_core.peer(other).filter(|peer| peer.alive)?.health)))
            .collect()
    }

    fn peers<'a>(&self, healths: &'a [(NodeId, SelfHealth)]) -> Vec<Peer<'a>> {
        let peers = healths.iter().map(|(node, health)| Peer {
            node: *node,
            is_balancer: self.shape.roles[node.0 as usize - 1] == Role::Balancer,
            format: None,
            health: Some(health),
        });
        peers.collect()
    }
}

fn nanoseconds(duration: std::time::Duration) -> SimTime {
    duration.as_nanos() as SimTime
}
