//! Plays rounds of probes on one balancer. `cluster/sim` tests several judges together with the leader.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use komainu_proto::cluster::{NetworkNeighbours, NetworksAnswer};
use komainu_proto::diagnostics::Warning;
use komainu_proto::diagnostics::testing::assert_raised_and_cleared;
use komainu_proto::domain::{Document, Group, GroupId, Health, NodeId};
use komainu_state::api::SelfHealth;
use komainu_state::time::Instant;
use komainu_state::{Change, Command, State};

use super::*;
use crate::neighbours::NetworkState;

const GROUP: GroupId = GroupId(1);
const DMZ: usize = 1;
const NODE_GATEWAY: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 254));
const ROUTER: IpAddr = dmz_host(1);
const PEER: IpAddr = dmz_host(3);
const CLIENT: IpAddr = dmz_host(7);

const fn dmz_host(number: u8) -> IpAddr {
    IpAddr::V4(Ipv4Addr::new(10, 79, 0, number))
}

pub(crate) fn peer(health: &SelfHealth) -> Peer<'_> {
    Peer { node: NodeId(2), is_balancer: true, format: None, health: Some(health) }
}

/// A balancer whose only group uses the service network and a DMZ.
struct Balancer {
    judge: NetworkJudge,
    state: State,
    gateway: Option<NodeGateway>,
    /// The other balancer's address in the DMZ, if it has a link there.
    peer_address: Option<IpAddr>,
}

impl Balancer {
    fn new(peer_address: Option<IpAddr>, router: Option<IpAddr>) -> Balancer {
        let interface = |name: &str, address: IpAddr| Interface {
            name: name.to_owned(),
            addresses: vec![(address, 24)],
            subnets: vec![(address, 24)],
        };
        let dmz_use = InterfaceUse {
            weight: 2,
            has_vip: true,
            routers: router.into_iter().map(|router| (router, 1)).collect(),
            next_hops: router.into_iter().collect(),
            ..InterfaceUse::default()
        };
        let uses = BTreeMap::from([(SERVICE_INTERFACE, InterfaceUse::default()), (DMZ, dmz_use)]);
        let mut judge = NetworkJudge::default();
        judge.set_layout(Arc::new(NetworkLayout {
            interfaces: vec![interface("eth0", [192, 0, 2, 1].into()), interface("eth1", dmz_host(2))],
            uses: BTreeMap::from([(GROUP, uses)]),
            ..NetworkLayout::default()
        }));
        let group = Group { name: "dmz".to_owned(), vips: vec![dmz_host(100)], ..Group::default() };
        let document = Document { groups: vec![group], services: Vec::new() };
        let change = Change::Apply { document, if_revision: None, confirm_within_ms: None };
        let mut state = State::default();
        state.apply(1, &Command::from_leader(0, change)).unwrap();
        let mut balancer = Balancer { judge, state, gateway: None, peer_address };
        balancer.play(10, &[PEER, ROUTER], &[]);
        balancer
    }

    fn with_gateway(gateway: NodeGateway, responding: &[IpAddr], rounds: u32) -> Balancer {
        let mut balancer = Balancer { gateway: Some(gateway), ..Balancer::new(None, None) };
        (0..rounds).for_each(|_| balancer.play_round(responding, &[]));
        balancer
    }

    /// Plays some seconds, and returns the state of the DMZ. `of_peer` respond to the other balancer.
    fn play(&mut self, seconds: u32, responding: &[IpAddr], of_peer: &[IpAddr]) -> NetworkState {
        (0..2 * seconds).for_each(|_| self.play_round(responding, of_peer));
        self.judge.networks[DMZ].state()
    }

    /// Plays one round, in which no host replies to a ping.
    fn play_round(&mut self, responding: &[IpAddr], of_peer: &[IpAddr]) {
        let report = NetworkNeighbours {
            subnets: vec!["10.79.0.0/24".to_owned()],
            addresses: self.peer_address.iter().map(ToString::to_string).collect(),
            responding: of_peer.iter().map(ToString::to_string).collect(),
            known: Vec::new(),
        };
        self.judge.record_reports(&[(NodeId(2), NetworksAnswer { networks: vec![report] })]);
        self.judge.begin_round(self.gateway.clone(), &|_| vec![CLIENT]);
        for request in self.judge.requests(0) {
            if responding.contains(&request.host.address) {
                self.judge.record_response(request.host, Some([2; 6]));
            }
        }
        self.judge.end_round(&[], Instant(0));
    }

    fn assess(&mut self, node: NodeObservation, peer_reaches_gateway: bool) -> SelfHealth {
        let of_peer =
            SelfHealth { gateway_reachable: peer_reaches_gateway.then_some(true), ..SelfHealth::default() };
        self.judge.assess(node, &self.state, &[peer(&of_peer)], Instant(0))
    }

    fn warnings(&self) -> Vec<Warning> {
        let mut warnings = self.judge.warnings("lb1");
        warnings.extend(self.judge.owner_warning("lb1", &self.state.groups[0], true));
        warnings
    }

    fn lacks_gateway(&self) -> bool {
        let [_, _, gateway] = self.judge.measure(GROUP);
        gateway.failing_services > 0
    }
}

#[test]
fn network_is_lost_while_a_third_host_responds_only_to_the_other_balancer() {
    let mut balancer = Balancer::new(Some(PEER), None);
    assert_eq!(balancer.play(4, &[], &[CLIENT]), NetworkState::Normal);
    assert_eq!(balancer.play(1, &[], &[CLIENT]), NetworkState::Lost);
    let faulty = balancer.warnings();
    assert_eq!(balancer.play(1, &[CLIENT], &[]), NetworkState::Normal);
    assert_raised_and_cleared("network_unreachable", &faulty, balancer.warnings());
    assert_raised_and_cleared("owner_network_lost", &faulty, balancer.warnings());
}

#[test]
fn shared_fault_is_not_a_loss_although_the_other_balancer_notices_it_later_and_recovers_sooner() {
    let mut balancer = Balancer::new(Some(PEER), Some(ROUTER));
    assert_eq!(balancer.play(2, &[], &[ROUTER]), NetworkState::Normal);
    assert_eq!(balancer.play(5, &[], &[]), NetworkState::Silent);
    assert_eq!(balancer.play(2, &[], &[ROUTER]), NetworkState::Silent);
}

#[test]
fn quiet_network_stays_normal_when_the_other_balancer_stops_and_returns() {
    let mut balancer = Balancer::new(Some(PEER), None);
    balancer.peer_address = None;
    assert_eq!(balancer.play(100, &[], &[]), NetworkState::Normal);
    balancer.peer_address = Some(PEER);
    assert_eq!(balancer.play(2, &[], &[]), NetworkState::Normal, "its switch port may not forward yet");
}

#[test]
fn router_with_a_rate_limit_is_lost_only_after_a_long_silence() {
    let mut balancer = Balancer::new(Some(PEER), Some(ROUTER));
    for gap in [4, 9, 20, 4, 15] {
        assert_eq!(balancer.play(gap, &[PEER], &[ROUTER]), NetworkState::Normal);
        assert!(!balancer.lacks_gateway(), "after {gap} s");
        balancer.play(1, &[PEER, ROUTER], &[]);
    }
    balancer.play(36, &[PEER], &[ROUTER]);
    assert!(balancer.lacks_gateway());
}

#[test]
fn node_gateway_is_down_after_three_misses_and_up_after_two_responses() {
    let mut balancer = Balancer::with_gateway(NodeGateway::Default(NODE_GATEWAY), &[NODE_GATEWAY], 1);
    let mut health_after = |responding: &[IpAddr]| {
        balancer.play_round(responding, &[]);
        balancer.judge.node_gateway_health().unwrap()
    };
    assert_eq!([(); 3].map(|()| health_after(&[])), [Health::Up, Health::Up, Health::Down]);
    assert_eq!([(); 2].map(|()| health_after(&[NODE_GATEWAY])), [Health::Down, Health::Up]);
}

/// Returns a balancer that has just begun a pause, because its gateway has had two gaps in quick succession.
fn balancer_with_contested_gateway() -> Balancer {
    let mut balancer = Balancer::with_gateway(NodeGateway::Configured(NODE_GATEWAY), &[NODE_GATEWAY], 1);
    for responding in [&[][..], &[NODE_GATEWAY], &[], &[NODE_GATEWAY]] {
        balancer.play_round(responding, &[]);
    }
    balancer
}

#[test]
fn contested_gateway_is_up_again_after_two_rounds() {
    let mut balancer = balancer_with_contested_gateway();
    balancer.play(3, &[], &[]);
    assert_eq!(balancer.judge.node_gateway_health(), Some(Health::Down));
    balancer.play(1, &[NODE_GATEWAY], &[]);
    assert_eq!(balancer.judge.node_gateway_health(), Some(Health::Up));
}

#[test]
fn balancer_pauses_only_while_it_hears_another_balancer() {
    let health = SelfHealth::default();
    let witness = Peer { is_balancer: false, ..peer(&health) };
    for (peers, expected) in [(&[peer(&health)][..], 5), (&[witness], 3), (&[], 3)] {
        let mut balancer = balancer_with_contested_gateway();
        let rounds_until_down = (1..10).find(|_| {
            balancer.judge.give_peers_a_turn(peers);
            balancer.play_round(&[], &[]);
            balancer.judge.node_gateway_health() == Some(Health::Down)
        });
        assert_eq!(rounds_until_down, Some(expected), "{peers:?}");
    }
}

#[test]
fn gateway_is_lost_only_if_it_has_responded_before() {
    let mut balancer = Balancer::with_gateway(NodeGateway::Default(NODE_GATEWAY), &[], 3);
    assert_eq!(balancer.warnings(), []);
    balancer.play(1, &[NODE_GATEWAY], &[]);
    let repaired = balancer.warnings();
    balancer.play(2, &[], &[]);
    assert_raised_and_cleared("owner_gateway_lost", balancer.warnings(), repaired);
}

#[test]
fn one_responding_backend_stands_in_for_the_gateway_and_gets_the_pings() {
    let second = IpAddr::from([192, 0, 2, 12]);
    let backends = NodeGateway::Backends(vec![[192, 0, 2, 11].into(), second]);
    let mut balancer = Balancer::with_gateway(backends.clone(), &[second], 4);
    assert_eq!(balancer.judge.node_gateway_health(), Some(Health::Up));
    let pinged = balancer.judge.begin_round(Some(backends), &|_| Vec::new());
    assert_eq!(pinged, [Host { interface: SERVICE_INTERFACE, address: second }]);
}

#[test]
fn node_without_faults_is_eligible() {
    let configured = NodeGateway::Configured(NODE_GATEWAY);
    for mut balancer in [
        Balancer::new(None, None),
        Balancer::with_gateway(configured.clone(), &[NODE_GATEWAY], 1),
        Balancer::with_gateway(configured, &[], 1),
    ] {
        let health = balancer.assess(NodeObservation::default(), true);
        assert!(health.is_eligible() && health.ineligible_reason.is_empty(), "{health:?}");
        assert_eq!(health.gateway_reachable, balancer.gateway.map(|_| true));
    }
}

#[test]
fn unnamed_gateway_counts_only_while_another_balancer_reaches_its_own() {
    for gateway in [NodeGateway::Default(NODE_GATEWAY), NodeGateway::Backends(vec![NODE_GATEWAY])] {
        for (responding, rounds, peer_reaches_gateway, expected) in [
            (&[NODE_GATEWAY][..], 1, false, Some(true)),
            (&[], 3, true, Some(false)),
            (&[], 3, false, None),
            (&[], 1, true, Some(false)),
            (&[], 1, false, None),
        ] {
            let mut balancer = Balancer::with_gateway(gateway.clone(), responding, rounds);
            let found = balancer.assess(NodeObservation::default(), peer_reaches_gateway);
            assert_eq!(found.gateway_reachable, expected, "{gateway:?}, {rounds}, {peer_reaches_gateway}");
            assert_eq!(found.is_eligible(), expected != Some(false));
            assert_eq!(found.ineligible_reason.contains("192.0.2.254"), !found.is_eligible(), "{found:?}");
        }
    }
}

#[test]
fn node_without_routing_session_is_ineligible_only_if_another_has_one() {
    let mut balancer = Balancer::with_gateway(NodeGateway::Default(NODE_GATEWAY), &[NODE_GATEWAY], 1);
    for (peer_reaches_gateway, expected) in [(true, Some(false)), (false, None)] {
        let node =
            NodeObservation { announce_failure: Some("BIRD is down".to_owned()), ..Default::default() };
        let found = balancer.assess(node, peer_reaches_gateway);
        assert_eq!(found.gateway_reachable, expected);
        assert_eq!(found.is_eligible(), !peer_reaches_gateway);
        assert_eq!(found.ineligible_reason.contains("BIRD is down"), peer_reaches_gateway);
    }
}

#[test]
fn every_fault_makes_the_node_ineligible_and_appears_in_the_reason() {
    for (down_links, failure, misses, reason) in [
        (vec![DMZ], None, 0, "no link on eth1"),
        (vec![], Some("its receiver ended"), 0, "the data path is not forwarding: its receiver ended"),
        (vec![], None, 3, "gateway 192.0.2.254 does not respond"),
        (vec![DMZ], None, 3, "no link on eth1; gateway 192.0.2.254 does not respond"),
    ] {
        let mut balancer = Balancer::with_gateway(NodeGateway::Configured(NODE_GATEWAY), &[], misses);
        let forwarding_failure = failure.map(str::to_owned);
        let node = NodeObservation { down_links, forwarding_failure, announce_failure: None };
        let health = balancer.assess(node, false);
        assert!(!health.is_eligible(), "{health:?}");
        assert_eq!(health.ineligible_reason, reason);
    }
}
