//! The probes of the connections that a new owner has inherited, and of the connections that hold a drain.

use std::net::SocketAddr;
use std::time::Duration;

use etherparse::{SlicedPacket, TransportSlice};

use super::flow_sync::{fail_over, full_sync, open_flow, owner_and_standby};
use super::persistence::install_service;
use super::*;
use crate::engine::Port;
use crate::plan::*;

const RST_ACK: u8 = 0x14;

/// The source, the destination, the flags and the sequence number of a generated segment.
type Segment = (SocketAddr, SocketAddr, u8, u32);

fn take_segments(node: &mut TestNode) -> Vec<Segment> {
    let parse = |bytes: &[u8]| {
        let ParsedFrame { src, dst, .. } = ParsedFrame::parse(bytes);
        let Some(TransportSlice::Tcp(tcp)) = SlicedPacket::from_ethernet(bytes).unwrap().transport else {
            panic!()
        };
        (src, dst, tcp.slice()[13], tcp.sequence_number())
    };
    std::iter::from_fn(|| node.engine.poll_generated_frame()).map(|frame| parse(&frame.bytes)).collect()
}

/// Returns the SYN of each probe.
fn run_for_ms(node: &mut TestNode, ms: u64) -> Vec<Segment> {
    let (end, mut segments) = (node.now.0 + ms * 1_000_000, Vec::new());
    while let Some(due) = node.engine.next_teardown_deadline().filter(|due| due.0 < end) {
        node.now = node.now.max(due);
        node.engine.close_dead_connections(node.now, &node.next_hops);
        for probe in take_segments(node).chunks(2) {
            let (src, dst, _, seq) = probe[1];
            assert_eq!(probe[0], (src, dst, ACK, seq + 1), "an ACK must precede the SYN");
            segments.push(probe[1]);
        }
    }
    node.now.0 = end;
    node.advance_seconds(0);
    segments
}

/// Returns the former owner, its outbox, and a new owner with connections from the client ports 2000 upwards.
fn after_takeover(mode: Mode, connections: u16) -> (TestNode, MockOutbox, TestNode) {
    let service = ServicePlan { track_tcp: true, ..service_plan(mode, false, Protocol::Tcp, 1) };
    let (mut owner, outbox, mut standby) = owner_and_standby(vec![service]);
    for port in 2000..2000 + connections {
        open_flow(&mut owner, port, mode);
    }
    full_sync(&owner, &mut standby, 1);
    fail_over(&mut owner, &mut standby);
    standby.engine.probe_inherited_flows(&[GROUP_ID], standby.now);
    (owner, outbox, standby)
}

fn answer(node: &mut TestNode, probe: Segment, flags: u8) -> FrameOutcome {
    answer_with_window(node, probe, flags, 1000)
}

fn answer_with_window(
    node: &mut TestNode,
    (src, dst, _, seq): Segment,
    flags: u8,
    window: u16,
) -> FrameOutcome {
    let builder = etherparse::PacketBuilder::ethernet2(ROUTER_MAC, INSIDE_MAC);
    let (SocketAddr::V4(from), SocketAddr::V4(to)) = (dst, src) else { panic!() };
    let own_seq = if flags == RST { seq + 1 } else { 0 };
    let tcp =
        builder.ipv4(from.ip().octets(), to.ip().octets(), 64).tcp(from.port(), to.port(), own_seq, window);
    let tcp = match flags {
        SYN_ACK => tcp.syn().ack(seq + 1),
        RST_ACK => tcp.rst().ack(seq + 1),
        RST => tcp.rst(),
        _ => tcp.ack(7),
    };
    let mut frame = Vec::new();
    tcp.write(&mut frame, &[]).unwrap();
    node.send_on_port(&frame, Port::INSIDE)
}

fn send_from_client(node: &mut TestNode, port: u16, flags: u8) {
    node.send_frame(&client_request_from_port(Protocol::Tcp, false, port).flags(flags).build()).expect_sent();
}

fn open_flows(node: &TestNode) -> u64 {
    node.counters().backends[0].active_flows
}

#[test]
fn only_a_syn_ack_ends_an_inherited_flow() {
    for mode in [Mode::Nat, Mode::NatTransparent] {
        let (_, _, mut node) = after_takeover(mode, 4);
        let probes = run_for_ms(&mut node, 4000);
        assert_eq!(probes.iter().map(|probe| probe.2).collect::<Vec<_>>(), [SYN; 4], "{mode:?}");
        answer(&mut node, probes[0], ACK).expect_sent();
        for flags in [RST, RST_ACK] {
            assert_eq!(answer(&mut node, probes[1], flags), FrameOutcome::Dropped("probe_refused"));
        }
        assert_eq!(
            answer_with_window(&mut node, probes[3], SYN_ACK, 0),
            FrameOutcome::Dropped("probe_refused")
        );
        answer(&mut node, probes[2], SYN_ACK).expect_sent();
        assert_eq!(node.counters().backends[0].progress, Default::default(), "a probe counted as a client");
        let (src, dst, _, seq) = probes[2];
        assert_eq!(
            (take_segments(&mut node), open_flows(&node)),
            (vec![(src, dst, RST, seq + 1)], 3),
            "{mode:?}"
        );

        let later = run_for_ms(&mut node, 55_000);
        assert_eq!((later.len(), later[0].3, later[3].3), (6, seq ^ 1 << 31, seq), "{mode:?}");
        assert_eq!((run_for_ms(&mut node, 600_000), open_flows(&node)), (vec![], 3), "{mode:?}");
    }
}

#[test]
fn connection_stays_if_its_client_answers_the_syn_ack() {
    let (_, _, mut node) = after_takeover(Mode::Nat, 1);
    let probes = run_for_ms(&mut node, 4000);
    answer(&mut node, probes[0], SYN_ACK).expect_sent();
    assert_eq!(take_segments(&mut node), [(probes[0].0, probes[0].1, RST, probes[0].3 + 1)]);
    send_from_client(&mut node, 2000, ACK);
    run_for_ms(&mut node, 600_000);
    assert_eq!(open_flows(&node), 1);
}

#[test]
fn busy_and_new_connections_are_not_probed_unless_the_former_owner_saw_their_end() {
    let (mut former, outbox, mut node) = after_takeover(Mode::Dsr, 3);
    former.set_lease(false, true);
    outbox.take();
    send_from_client(&mut former, 2001, RST);
    node.engine.apply_flow_updates_from_peer(&outbox.take(), 1, node.now);
    open_flow(&mut node, 3000, Mode::Dsr);
    run_for_ms(&mut node, 2500);
    [2000, 2001].into_iter().for_each(|port| send_from_client(&mut node, port, ACK));
    let probed: Vec<u16> = run_for_ms(&mut node, 1000).iter().map(|probe| probe.0.port()).collect();
    assert_eq!(probed, [2001, 2002]);
}

/// A client in TIME_WAIT answers the backend's SYN-ACK, which would make the flow count for another 20 s.
#[test]
fn connection_that_closes_long_after_the_takeover_is_probed_only_if_the_answer_is_visible() {
    for (mode, expected) in [(Mode::Dsr, 0), (Mode::NatTransparent, 1), (Mode::Nat, 1)] {
        let (_, _, mut node) = after_takeover(mode, 1);
        run_for_ms(&mut node, 30_000);
        send_from_client(&mut node, 2000, FIN_ACK);
        assert_eq!(run_for_ms(&mut node, 10_000).len(), expected, "{mode:?}");
    }
}

#[test]
fn dsr_connection_that_is_closing_at_the_takeover_is_probed() {
    let (_, _, mut node) = after_takeover(Mode::Dsr, 1);
    send_from_client(&mut node, 2000, FIN_ACK);
    assert_eq!(run_for_ms(&mut node, 11_000).len(), 2);
}

#[test]
fn closing_dsr_connection_is_not_probed_by_the_node_that_has_seen_its_syn() {
    let (mut first_owner, _, mut second_owner) = after_takeover(Mode::Dsr, 1);
    for node in [&mut first_owner, &mut second_owner] {
        node.set_lease(true, true);
        send_from_client(node, 2000, FIN_ACK);
    }
    first_owner.set_lease(false, false);
    full_sync(&second_owner, &mut first_owner, 2);
    fail_over(&mut second_owner, &mut first_owner);
    first_owner.engine.probe_inherited_flows(&[GROUP_ID], first_owner.now);
    assert_eq!(run_for_ms(&mut first_owner, 11_000), []);
}

#[test]
fn probes_are_paced_and_need_the_ownership() {
    let (_, _, mut node) = after_takeover(Mode::Nat, 5000);
    assert_eq!(run_for_ms(&mut node, 3100).len(), 1000);
    node.set_lease(false, true);
    assert_eq!(run_for_ms(&mut node, 100_000), []);
}

/// Returns a node whose only backend has connections from the client ports 2000 to 2002, and its service.
fn with_three_connections(mode: Mode) -> (TestNode, ServicePlan) {
    let mut service = ServicePlan { track_tcp: true, ..service_plan(mode, false, Protocol::Tcp, 1) };
    service.tcp_idle_timeout = Duration::from_secs(7200);
    let mut node = TestNode::new(vec![service.clone()]);
    for port in 2000..2003 {
        open_flow(&mut node, port, mode);
    }
    (node, service)
}

fn set_weight(node: &mut TestNode, service: &ServicePlan, weight: u32) {
    let mut service = service.clone();
    service.backends[0].weight = weight;
    install_service(node, &service);
}

#[test]
fn drain_in_dsr_probes_silent_connections_for_a_limited_time() {
    let (mut node, service) = with_three_connections(Mode::Dsr);
    assert_eq!(run_for_ms(&mut node, 100_000), [], "a backend in service gets no probes");
    set_weight(&mut node, &service, 0);
    run_for_ms(&mut node, 2500);
    send_from_client(&mut node, 2000, ACK);
    let probed: Vec<u16> = run_for_ms(&mut node, 1000).iter().map(|probe| probe.0.port()).collect();
    assert_eq!(probed, [2001, 2002]);
    send_from_client(&mut node, 2001, RST);
    assert_eq!(run_for_ms(&mut node, 1_000_000).len(), 2 * 7);
    assert_eq!((run_for_ms(&mut node, 1_000_000), open_flows(&node)), (vec![], 2));
}

#[test]
fn drain_probes_nothing_in_nat_on_a_standby_or_after_its_end() {
    let (mut nat, service) = with_three_connections(Mode::Nat);
    set_weight(&mut nat, &service, 0);
    let (mut standby, service) = with_three_connections(Mode::Dsr);
    set_weight(&mut standby, &service, 0);
    standby.set_lease(false, false);
    let (mut enabled_again, service) = with_three_connections(Mode::Dsr);
    set_weight(&mut enabled_again, &service, 0);
    set_weight(&mut enabled_again, &service, 1);
    for node in [&mut nat, &mut standby, &mut enabled_again] {
        assert_eq!(run_for_ms(node, 100_000), []);
    }
}
