//! Turns the results into the two parts of a heartbeat: the health of the whole node, and the readiness of
//! each group.
//!
//! A lost link or node gateway counts for the whole node unless the leader needs the counts per group. The
//! node's health lists only the faults that count for the whole node.

use std::time::Duration;

use komainu_proto::domain::{GroupId, Health};
use komainu_state::State;
use komainu_state::api::{NodeFaults, SelfHealth};
use komainu_state::readiness::{ReadinessMeasurement, ReadinessSignal};
use komainu_state::time::Instant;

use crate::gateway::{GatewayContact, GatewayKind};
use crate::judge::{GroupFaults, NetworkJudge};
use crate::layout::{Host, InterfaceUse, SERVICE_INTERFACE};
use crate::neighbours::NetworkState;
use crate::peers::{Peer, healths};

/// Balancers with an earlier format report links only for the whole node, so their counts are not comparable.
const FIRST_FORMAT_WITH_LINKS_PER_GROUP: u8 = 11;
/// A heartbeat may have no space for the readiness of more groups.
const MAX_AFFECTED_GROUPS: usize = 32;
/// The ports of a switch that has restarted come back within this time of each other.
const SHARED_FAULT_RECOVERY_TIME: Duration = Duration::from_secs(1);
/// How long the owner may lack a gateway that has no time of doubt. If the gateway itself has failed, the
/// other balancers report that within this time, and the group stays.
const GATEWAY_GRACE_PERIOD: Duration = Duration::from_millis(500);

/// The faults that a node detects without a probe.
#[derive(Clone, Debug, Default)]
pub struct NodeObservation {
    /// The positions of the interfaces without a link.
    pub down_links: Vec<usize>,
    /// The reason why the data path does not forward.
    pub forwarding_failure: Option<String>,
    /// The reason why no routes are announced. A member that knows no readiness gets this as a lost gateway.
    pub announce_failure: Option<String>,
}

impl NetworkJudge {
    /// Returns the health of the whole node, and assigns the other faults to the groups.
    pub fn assess(
        &mut self,
        node: NodeObservation,
        state: &State,
        peers: &[Peer<'_>],
        now: Instant,
    ) -> SelfHealth {
        self.down_links = node.down_links;
        let (gateway_reachable, gateway_failure) = self.assess_node_gateway(node.announce_failure, peers);
        let mut formats = peers.iter().filter(|peer| peer.is_balancer).filter_map(|peer| peer.format);
        let is_comparable =
            self.networks.len() > 1 && formats.all(|format| format >= FIRST_FORMAT_WITH_LINKS_PER_GROUP);
        let mut lost = self.down_links.clone();
        lost.extend(gateway_failure.as_ref().map(|_| SERVICE_INTERFACE));
        let is_forwarding = node.forwarding_failure.is_none();
        let is_per_group = is_comparable && is_forwarding && self.counts_per_group(&lost, state, peers, now);
        self.group_faults = GroupFaults {
            down_links: self.down_links.iter().copied().filter(|_| is_comparable).collect(),
            lacks_node_gateway: gateway_failure.is_some() && is_per_group,
        };
        let link_failure = self.describe_down_links().filter(|_| !is_per_group);
        let links_up = link_failure.is_none();
        let reasons = [
            link_failure,
            gateway_failure.filter(|_| !is_per_group),
            node.forwarding_failure.map(|reason| format!("the data path is not forwarding: {reason}")),
        ];
        SelfHealth {
            links_up,
            gateway_reachable: gateway_reachable.filter(|_| !self.group_faults.lacks_node_gateway),
            is_forwarding,
            ineligible_reason: Vec::from_iter(reasons.into_iter().flatten()).join("; "),
            service_link_up: !self.down_links.contains(&SERVICE_INTERFACE),
            readiness: None,
        }
    }

    /// Returns the health of the node's gateway, or `None` if it has none. While the gateway is not up, the
    /// node's health also depends on the other balancers.
    pub fn node_gateway_health(&self) -> Option<Health> {
        self.node_gateway.health()
    }

    /// Measures the [network signals](ReadinessSignal::OF_NETWORKS) of a group.
    pub fn measure(&self, group: GroupId) -> [ReadinessMeasurement; 3] {
        let mut measurements =
            ReadinessSignal::OF_NETWORKS.map(|signal| ReadinessMeasurement::with_failing_services(signal, 0));
        let [links, neighbours, gateway] = &mut measurements;
        for (host, services) in self.layout.gateways_of_group(group) {
            match self.group_gateway_health(host) {
                Health::Up if self.shares_doubt(group, host) => gateway.uncertain_services += services,
                Health::Up => {}
                Health::Unknown => gateway.uncertain_services += services,
                Health::Down => gateway.failing_services += services,
            }
        }
        if gateway.failing_services == 0 {
            gateway.grace_period = GATEWAY_GRACE_PERIOD;
        }
        for (position, used) in self.layout.uses_of_group(group) {
            let network = &self.networks[position];
            if self.group_faults.down_links.contains(&position) {
                links.failing_services += used.weight;
            } else if position == SERVICE_INTERFACE && self.group_faults.lacks_node_gateway {
                gateway.failing_services += used.weight;
            } else if network.state() == NetworkState::Lost {
                neighbours.failing_services += used.weight;
            } else if network.is_in_doubt() {
                neighbours.uncertain_services += used.weight;
            } else {
                let lost = self.routers(position, used).filter(|(.., router)| router.is_lost_to_this_node());
                gateway.failing_services += lost.map(|(_, services, _)| services).sum::<u32>();
            }
        }
        measurements
    }

    /// Returns the interfaces whose loss the latest assessment has assigned to the groups.
    pub fn interfaces_lost_to_groups(&self) -> Vec<usize> {
        let mut lost = self.group_faults.down_links.clone();
        lost.extend(self.group_faults.lacks_node_gateway.then_some(SERVICE_INTERFACE));
        lost
    }

    pub(crate) fn group_gateway_health(&self, host: Host) -> Health {
        self.gateways.get(&(host, GatewayKind::Group)).map_or(Health::Unknown, |gateway| gateway.health)
    }

    /// Returns whether another balancer doubts a gateway of the group, and this node cannot contradict it. The
    /// balancers take turns under a rate limit, so they reach their limits of misses many rounds apart.
    fn shares_doubt(&self, group: GroupId, host: Host) -> bool {
        let is_doubted: bool = self.gateway_doubts.iter().any(|(_, doubted)| *doubted == group);
        is_doubted && self.gateways.get(&(host, GatewayKind::Group)).is_some_and(GatewayContact::is_silent)
    }

    /// Returns the probed routers of one use of an interface, each with its number of services.
    pub(crate) fn routers(
        &self,
        interface: usize,
        used: &InterfaceUse,
    ) -> impl Iterator<Item = (Host, u32, &GatewayContact)> {
        used.routers.iter().filter_map(move |(&address, &services)| {
            let host = Host { interface, address };
            Some((host, services, self.gateways.get(&(host, GatewayKind::Router))?))
        })
    }

    /// Returns whether the node's gateway is reachable, and the reason if it is not.
    fn assess_node_gateway(
        &self,
        announce_failure: Option<String>,
        peers: &[Peer<'_>],
    ) -> (Option<bool>, Option<String>) {
        let peer_reaches_gateway = healths(peers).any(|health| health.gateway_reachable == Some(true));
        match (self.node_gateway.is_reachable(peer_reaches_gateway), announce_failure) {
            (Some(false), _) => (Some(false), self.node_gateway.describe_failure()),
            (_, Some(reason)) if peer_reaches_gateway => {
                (Some(false), Some(format!("no routes are announced: {reason}")))
            }
            (_, Some(_)) => (None, None),
            (is_reachable, None) => (is_reachable, None),
        }
    }

    fn describe_down_links(&self) -> Option<String> {
        let down = self.down_links.iter().filter_map(|position| self.layout.interfaces.get(*position));
        let names: Vec<&str> = down.map(|interface| interface.name.as_str()).collect();
        (!self.down_links.is_empty()).then(|| format!("no link on {}", names.join(", ")))
    }

    fn counts_per_group(&mut self, lost: &[usize], state: &State, peers: &[Peer<'_>], now: Instant) -> bool {
        // Standalone mode relies on the service network to tell which side is cut off.
        if lost.is_empty() || lost.contains(&SERVICE_INTERFACE) && peers.is_empty() {
            return false;
        }
        let affected = state.groups.iter().filter(|group| self.layout.is_affected(group.id, lost)).count();
        if healths(peers).any(is_candidate_without_a_network) {
            self.peer_fault_seen_at = Some(now);
        }
        // If two balancers each lack a network, only the counts show which one serves a group better.
        let needs_comparison =
            self.peer_fault_seen_at.is_some_and(|at| now.duration_since(at) < SHARED_FAULT_RECOVERY_TIME);
        affected <= MAX_AFFECTED_GROUPS && (affected < state.groups.len() || needs_comparison)
    }
}

fn is_candidate_without_a_network(health: &SelfHealth) -> bool {
    health.node_faults().is_some_and(|NodeFaults { lacks_gateway, .. }| !lacks_gateway)
        && ReadinessSignal::OF_NETWORKS.into_iter().any(|signal| health.count_groups_failing(signal) > 0)
}
