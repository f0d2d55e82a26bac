//! Shares the gateways with the other balancers, queries them about their networks, and responds to their queries.

use std::collections::BTreeSet;
use std::time::Duration;

use komainu_proto::cluster::NetworksAnswer;
use komainu_proto::domain::{GroupId, NodeId};
use komainu_state::readiness::ReadinessSignal;
use komainu_state::time::Instant;

use crate::gateway::GatewayKind;
use crate::judge::{NeighbourTable, NetworkJudge};
use crate::layout::SERVICE_INTERFACE;
use crate::neighbours::NetworkContact;
use crate::peers::{Peer, PeerNetwork};

/// The interval at which the addresses of the other balancers are refreshed while nothing is wrong.
const IDLE_QUERY_SECONDS: u32 = 30;
/// A balancer that has stalled does not report older responses.
const MAX_RESULT_AGE: Duration = Duration::from_millis(1500);

impl NetworkJudge {
    /// Pauses the probes of a group's gateways when another balancer begins to doubt one of them. Under a rate
    /// limit, this node may get all responses without ever missing one. A node that hears no other balancer
    /// may be cut off, so it does not pause the probes of its own gateway.
    pub fn give_peers_a_turn(&mut self, peers: &[Peer<'_>]) {
        if !peers.iter().any(|peer| peer.is_balancer) {
            self.node_gateway.contact.end_pause();
        }
        let doubts: BTreeSet<(NodeId, GroupId)> = peers.iter().flat_map(gateway_doubts).collect();
        for (_, group) in doubts.difference(&self.gateway_doubts) {
            for (host, _) in self.layout.gateways_of_group(*group) {
                if let Some(gateway) = self.gateways.get_mut(&(host, GatewayKind::Group)) {
                    gateway.pause_for_peer();
                }
            }
        }
        self.gateway_doubts = doubts;
    }

    /// Returns the other balancers that may have lost the gateway of the service network. A balancer with
    /// several interfaces can report that loss for its groups instead of the whole node.
    pub(crate) fn peers_without_gateway(&self, peers: &[Peer<'_>]) -> BTreeSet<NodeId> {
        let uses_service_network = |group: GroupId| self.layout.is_affected(group, &[SERVICE_INTERFACE]);
        let lacks_gateway = |peer: &&Peer<'_>| {
            peer.health.is_some_and(|health| health.gateway_reachable == Some(false))
                || gateway_doubts(peer).any(|(_, group)| uses_service_network(group))
        };
        peers.iter().filter(lacks_gateway).map(|peer| peer.node).collect()
    }

    /// Returns the balancers to query before the next round, or `None` if the known reports suffice.
    pub fn peers_to_query(&mut self, peers: &[Peer<'_>]) -> Option<Vec<NodeId>> {
        if self.skips_neighbours || !self.probes_neighbours() {
            return None;
        }
        let balancers: Vec<NodeId> =
            peers.iter().filter(|peer| peer.is_balancer).map(|peer| peer.node).collect();
        let mut routers = self.gateways.iter().filter(|((_, kind), _)| *kind == GatewayKind::Router);
        let needs_comparison = self.networks.iter().any(NetworkContact::is_in_gap)
            || routers.any(|(_, router)| router.history.misses > 0);
        let reports = &mut self.reports;
        reports.seconds_until_idle_query = reports.seconds_until_idle_query.saturating_sub(1);
        let is_due =
            needs_comparison || balancers != reports.complete || reports.seconds_until_idle_query == 0;
        is_due.then_some(balancers)
    }

    /// Replaces the reports of the other balancers with the responses to a query.
    pub fn record_reports(&mut self, responses: &[(NodeId, NetworksAnswer)]) {
        // A balancer that is starting, or that lacks a link, is queried again a second later.
        let complete =
            responses.iter().filter(|(_, response)| response.networks.len() == self.networks.len());
        self.reports.complete = complete.map(|(node, _)| *node).collect();
        let networks = responses.iter().flat_map(|(_, response)| &response.networks);
        self.reports.networks = networks.map(PeerNetwork::from_wire).collect();
        self.reports.seconds_until_idle_query = IDLE_QUERY_SECONDS;
    }

    /// Returns the response to another balancer's query.
    pub fn report(&self, table: NeighbourTable<'_>, now: Instant) -> NetworksAnswer {
        let is_recent = self.neighbours_probed_at.is_some_and(|at| now.duration_since(at) < MAX_RESULT_AGE);
        let mut response = NetworksAnswer::default();
        for (position, interface) in self.layout.interfaces.iter().enumerate() {
            if !self.probes_neighbours() || self.down_links.contains(&position) {
                continue;
            }
            let contact = &self.networks[position];
            let mut known = self.cached_neighbours(position, table);
            known.extend(&contact.requesters);
            let network = PeerNetwork {
                subnets: interface.networks().collect(),
                addresses: interface.addresses.iter().map(|(address, _)| *address).collect(),
                responding: contact.responders.keys().copied().filter(|_| is_recent).collect(),
                known,
            };
            response.networks.push(network.to_wire());
        }
        response
    }
}

fn gateway_doubts(peer: &Peer<'_>) -> impl Iterator<Item = (NodeId, GroupId)> {
    let readiness = peer.health.and_then(|health| health.readiness.as_deref());
    let groups = readiness.into_iter().flat_map(|readiness| &readiness.unready_groups);
    let doubted = groups.filter(|(_, group)| group.unready_signals.contains(ReadinessSignal::Gateway));
    doubted.map(|(group, _)| (peer.node, *group))
}
