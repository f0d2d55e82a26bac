//! Tests of offloaded flows, with a mock eBPF program that creates full-NAT flows.

use std::collections::HashMap;
use std::net::SocketAddr;

use super::mock_ebpf::{MockEbpfProgram, MockRecord};
use super::*;
use crate::engine::half_open::MAX_HALF_OPEN;
use crate::engine::{FIRST_UPPER_SNAT_PORT, FlowEvent, FlowSnatBinding, FlowUpdate, Port, Verdict};
use crate::flow::{BackendKey, Direction, FlowId, FlowKey, Position, SegmentKind, advance_flow_state};
use crate::lane::FlowFilter;
use crate::plan::*;

const SYN: u8 = 0x02;

struct OffloadFixture {
    node: TestNode,
    ebpf_program: MockEbpfProgram,
    outbox: MockOutbox,
}

fn new_offload_fixture(max_flows: usize) -> OffloadFixture {
    let services = vec![service_plan(Mode::Nat, false, Protocol::Tcp, 1)];
    let mut world = TestNode::with_limits(services, max_flows, 10_000_000);
    let (program, outbox) = (MockEbpfProgram::default(), MockOutbox::default());
    world.engine.set_flow_cache(Box::new(program.clone()));
    world.engine.set_flow_outbox(Box::new(outbox.clone()));
    OffloadFixture { node: world, ebpf_program: program, outbox }
}

impl OffloadFixture {
    /// Simulates the eBPF program creating a flow from client port `port` with the SNAT port
    /// `snat_port`.
    fn simulate_new_flow(&mut self, port: u16, snat_port: u16) -> FlowEvent {
        let event = self.create_unreported_flow(port, snat_port);
        self.apply_event(&event);
        event
    }

    /// Like [`Self::simulate_new_flow`], but the engine does not get the event.
    fn create_unreported_flow(&mut self, port: u16, snat_port: u16) -> FlowEvent {
        let event = FlowEvent {
            record: FlowId(0),
            has_data_in_syn: false,
            load_change: 0,
            key: FlowKey {
                service: self.node.engine.service_state_index(0),
                port: 0,
                client: (client_address(false).ip(), port).into(),
            },
            backend: self.node.engine.backend_state_index(0, 0),
            snat_endpoint: (snat_address(false), snat_port),
            is_new_flow: true,
            encoded_flow_state: 0,
            state_version: 0,
            arrived_at: self.node.now,
        };
        let record = self.ebpf_program.table().add(MockRecord {
            key: Some(event.key),
            binding: Some(backend_key_for_port(snat_port)),
            backend: event.backend,
            is_published: true,
            ..MockRecord::default()
        });
        FlowEvent { record, ..event }
    }

    fn apply_event(&mut self, event: &FlowEvent) {
        self.node.engine.apply_flow_event(event, self.node.now);
    }

    /// Returns each flow's state, keyed by client port.
    fn flow_states(&self) -> HashMap<u16, &'static str> {
        let flows = self.node.engine.flows(&FlowFilter::default(), 100_000, self.node.now);
        flows.iter().map(|f| (f.client.port(), f.state)).collect()
    }
}

fn backend_key_for_port(snat_port: u16) -> BackendKey {
    BackendKey {
        protocol: 6,
        backend_address: backend_address(Mode::Nat, false, 1),
        backend_port: 8080,
        snat_address: snat_address(false),
        snat_port,
    }
}

/// Simulates the arrival of the TCP segment `segment` on the flow of `event`. Returns the next
/// event that the eBPF program would report.
fn next_flow_event(event: &FlowEvent, segment: SegmentKind, direction: Direction) -> FlowEvent {
    let (progress, ..) =
        advance_flow_state(event.encoded_flow_state, true, (segment, Position::Near), direction).unwrap();
    let version = if progress == event.encoded_flow_state {
        event.state_version
    } else {
        (event.state_version + 1) % 32
    };
    FlowEvent { is_new_flow: false, encoded_flow_state: progress, state_version: version, ..*event }
}

use Direction::{ToBackend, ToClient};

fn syn_with_data(port: u16) -> Vec<u8> {
    client_request_from_port(Protocol::Tcp, false, port).flags(SYN).seq(7).payload_len(20).build()
}

#[test]
fn syn_is_dropped_if_the_program_schedules_its_copy_at_the_same_time() {
    let mut fixture = new_offload_fixture(100);
    let event = fixture.create_unreported_flow(4000, 2000);
    assert_eq!(fixture.node.send_frame(&syn_with_data(4000)), FrameOutcome::Dropped("duplicate_syn"));
    fixture.apply_event(&event);
    let segment = client_request_from_port(Protocol::Tcp, false, 4000).build();
    let (_, seen) = fixture.node.send_frame(&segment).expect_sent();
    assert_eq!(seen.src, SocketAddr::new(snat_address(false), 2000));
    assert_eq!(fixture.flow_states().len(), 1);
}

#[test]
fn duplicate_of_a_syn_with_data_is_dropped_but_a_retransmission_is_forwarded() {
    let mut fixture = new_offload_fixture(100);
    fixture.node.send_frame(&syn_with_data(4000)).expect_sent();
    assert_eq!(fixture.node.send_frame(&syn_with_data(4000)), FrameOutcome::Dropped("duplicate_syn"));
    let without_data =
        client_request_from_port(Protocol::Tcp, false, 4000).flags(SYN).seq(7).payload_len(0).build();
    fixture.node.send_frame(&without_data).expect_sent();
    fixture.node.advance_seconds(1);
    fixture.node.send_frame(&syn_with_data(4000)).expect_sent();
}

#[test]
fn offloaded_flow_is_tracked_synchronised_and_expired() {
    let mut fixture = new_offload_fixture(100);
    let syn = fixture.simulate_new_flow(4000, 2000);
    assert_eq!(fixture.flow_states()[&4000], "syn_sent");
    let answered = next_flow_event(&syn, SegmentKind::OtherTcp, ToClient);
    fixture.apply_event(&answered);
    assert_eq!((fixture.flow_states()[&4000], fixture.outbox.take()), ("syn_sent", vec![]));
    let established = next_flow_event(&answered, SegmentKind::OtherTcp, ToBackend);
    fixture.apply_event(&established);
    assert_eq!(fixture.flow_states()[&4000], "established");
    let [FlowUpdate::Tracked(record)] = fixture.outbox.take()[..] else {
        panic!("expected exactly one Tracked update")
    };
    assert_eq!(
        (record.snat_endpoint, record.encoded_flow_state),
        (Some((snat_address(false), 2000).into()), established.encoded_flow_state)
    );
    // A packet that the eBPF program passes to the engine uses the same SNAT binding.
    let (_, seen) =
        fixture.node.send_frame(&client_request_from_port(Protocol::Tcp, false, 4000).build()).expect_sent();
    assert_eq!(seen.src, SocketAddr::new(snat_address(false), 2000));
    let closed = next_flow_event(&established, SegmentKind::Rst, ToBackend);
    fixture.apply_event(&closed);
    let flow = FlowSnatBinding {
        service: SERVICE_ID,
        service_port: 0,
        backend: 1,
        snat_endpoint: (snat_address(false), 2000).into(),
    };
    assert_eq!(fixture.outbox.take(), [FlowUpdate::RemovedByBinding(flow)]);
    assert_eq!(fixture.node.counters().backends[0].active_flows, 0, "a closed flow is not active");
    fixture.node.advance_seconds(6);
    assert_eq!(fixture.flow_states()[&4000], "closing", "the endpoints may have ignored the reset");
    fixture.node.advance_seconds(900);
    assert!(fixture.flow_states().is_empty() && fixture.ebpf_program.table().records.is_empty());
}

#[test]
fn newer_flow_event_wins_over_a_stale_one() {
    let mut fixture = new_offload_fixture(100);
    let syn = fixture.simulate_new_flow(4000, 2000);
    let answered = next_flow_event(&syn, SegmentKind::OtherTcp, ToClient);
    let established = next_flow_event(&answered, SegmentKind::OtherTcp, ToBackend);
    fixture.apply_event(&established);
    fixture.apply_event(&answered);
    assert_eq!(fixture.flow_states()[&4000], "established");
    // The version counter of the flow's state wraps around.
    let mut last = established;
    for _ in 0..40 {
        for segment in [SegmentKind::Rst, SegmentKind::OtherTcp] {
            last = next_flow_event(&last, segment, ToBackend);
            fixture.apply_event(&last);
        }
        assert_eq!(fixture.flow_states()[&4000], "established");
    }
    fixture.apply_event(&next_flow_event(&last, SegmentKind::Fin, ToBackend));
    assert_eq!(fixture.flow_states()[&4000], "closing");
}

#[test]
fn new_offloaded_flow_replaces_a_conflicting_flow() {
    let mut fixture = new_offload_fixture(100);
    let syn = fixture.simulate_new_flow(4000, 2000);
    let established = next_flow_event(
        &next_flow_event(&syn, SegmentKind::OtherTcp, ToClient),
        SegmentKind::OtherTcp,
        ToBackend,
    );
    fixture.apply_event(&established);
    let closed = next_flow_event(&established, SegmentKind::Rst, ToClient);
    fixture.apply_event(&closed);
    fixture.outbox.take();
    // The eBPF program replaces the closed flow with a new flow that has the same addresses and
    // ports.
    fixture.apply_event(&FlowEvent {
        is_new_flow: true,
        encoded_flow_state: 0,
        state_version: closed.state_version + 1,
        ..closed
    });
    assert_eq!((fixture.flow_states().len(), fixture.flow_states()[&4000]), (1, "syn_sent"));
    assert_eq!(fixture.ebpf_program.table().records.keys().collect::<Vec<_>>(), [&syn.record]);
}

/// The engine and the eBPF program can create a flow for the same client at the same time. The engine
/// then removes the program's record, although the program has already sent a packet for it.
#[test]
fn flow_of_the_ebpf_program_wins_although_the_engine_has_removed_its_record() {
    let mut fixture = new_offload_fixture(100);
    let late = fixture.create_unreported_flow(4000, 2000);
    let syn = client_request_from_port(Protocol::Tcp, false, 4000).flags(SYN).build();
    assert_eq!(fixture.node.send_frame(&syn), FrameOutcome::Dropped("duplicate_syn"));
    // A third copy finds no record, and gets a flow of the engine.
    let (_, seen) = fixture.node.send_frame(&syn).expect_sent();
    assert_eq!(fixture.ebpf_program.table().published_bindings(), [backend_key_for_port(seen.src.port())]);
    fixture.apply_event(&late);
    assert_eq!(fixture.ebpf_program.table().published_bindings(), [backend_key_for_port(2000)]);
    // The program's later events still name the removed record.
    let answered = next_flow_event(&late, SegmentKind::OtherTcp, ToClient);
    fixture.apply_event(&next_flow_event(&answered, SegmentKind::OtherTcp, ToBackend));
    assert_eq!(fixture.flow_states(), HashMap::from([(4000, "established")]));
    let table = fixture.ebpf_program.table();
    assert_eq!(table.records.values().map(|record| record.is_steady).collect::<Vec<_>>(), [true]);
}

#[test]
fn new_offloaded_flow_replaces_an_unpublished_flow_with_the_same_client_or_port() {
    for same_client in [true, false] {
        let mut fixture = new_offload_fixture(100);
        fixture.ebpf_program.table().is_index_full = true;
        let syn = client_request_from_port(Protocol::Tcp, false, 4000).flags(SYN).build();
        let (_, seen) = fixture.node.send_frame(&syn).expect_sent();
        let (port, snat_port) = if same_client { (4000, 2000) } else { (4001, seen.src.port()) };
        let event = fixture.simulate_new_flow(port, snat_port);
        assert_eq!(fixture.flow_states().into_keys().collect::<Vec<_>>(), [port]);
        assert_eq!(fixture.ebpf_program.table().records.keys().collect::<Vec<_>>(), [&event.record]);
        assert_eq!(fixture.node.counters().backends[0].flows, 1);
    }
}

#[test]
fn event_for_a_removed_backend_is_rejected() {
    let mut fixture = new_offload_fixture(100);
    fixture.simulate_new_flow(4000, 2000);
    let late = fixture.create_unreported_flow(4001, 2001);
    let mut other = plan_with_services(vec![service_plan(Mode::Nat, false, Protocol::Tcp, 1)]);
    other.services[0].backends[0].address = parse_ip("10.0.0.99");
    other.revision = 2;
    fixture.node.engine.install_plan(other, fixture.node.now).unwrap();
    fixture.apply_event(&late);
    assert_eq!(fixture.node.counters().flows, 1, "only the earlier flow may be tracked");
    assert_eq!(fixture.ebpf_program.table().published_bindings(), [backend_key_for_port(2000)]);
}

#[test]
fn engine_skips_snat_ports_allocated_by_the_ebpf_program() {
    let mut fixture = new_offload_fixture(100);
    // Find the SNAT port that the engine selects when there is no eBPF program.
    let mut alone =
        TestNode::with_limits(vec![service_plan(Mode::Nat, false, Protocol::Tcp, 1)], 100, 10_000_000);
    let syn = client_request_from_port(Protocol::Tcp, false, 4000).flags(SYN).build();
    let (_, first) = alone.send_frame(&syn).expect_sent();
    assert!(first.src.port() < FIRST_UPPER_SNAT_PORT);
    fixture.create_unreported_flow(4001, first.src.port());
    let (_, seen) = fixture.node.send_frame(&syn).expect_sent();
    assert_eq!(seen.src.port(), first.src.port() + 1);
    let table = fixture.ebpf_program.table();
    let ports = table
        .records
        .values()
        .filter(|record| record.is_published)
        .filter_map(|r| Some(r.key?.client.port()));
    assert_eq!(
        (ports.collect::<Vec<_>>(), table.records.len()),
        (vec![4001, 4000], 2),
        "the reserved record must be used"
    );
}

#[test]
fn syn_flood_uses_upper_ports_and_then_evicts_its_own_flows() {
    let mut fixture = new_offload_fixture(100_000);
    let mut answered = Vec::new();
    for n in 0..40_000u32 {
        let src = SocketAddr::new(std::net::Ipv4Addr::from_bits(0x0b00_0000 + n).into(), 4000);
        let syn = TestPacket::new(Protocol::Tcp, src, (vip(false), 80).into()).flags(SYN).build();
        if n % 1000 == 0 {
            let (_, there) = fixture.node.send_frame(&syn).expect_sent();
            let answer =
                TestPacket::new(Protocol::Tcp, there.dst, there.src).via_inside_interface().flags(SYN_ACK);
            fixture.node.send_on_port(&answer.build(), Port::INSIDE).expect_sent();
            fixture
                .node
                .send_frame(&TestPacket::new(Protocol::Tcp, src, (vip(false), 80).into()).build())
                .expect_sent();
            answered.push((src, there.src));
        } else {
            assert!(
                matches!(fixture.node.send_frame_without_assertions(&syn), Verdict::Forward { .. }),
                "{n}"
            );
        }
    }
    assert_eq!(
        fixture.node.engine.remaining_new_flow_quota(fixture.node.now),
        0,
        "the half-open limit must be reached"
    );
    let lower = fixture.ebpf_program.table().published_bindings().len();
    assert!(lower <= MAX_HALF_OPEN as usize + answered.len(), "{lower}");
    assert!(
        fixture.node.counter_value("flow_evicted") > 10_000,
        "the flood must exhaust the 16384 upper ports"
    );
    for (client, snat) in answered {
        let packet = TestPacket::new(Protocol::Tcp, client, (vip(false), 80).into());
        assert_eq!(fixture.node.send_frame(&packet.build()).expect_sent().1.src, snat);
    }
    fixture.node.advance_seconds(31);
    assert_eq!(fixture.node.engine.remaining_new_flow_quota(fixture.node.now), u64::from(MAX_HALF_OPEN));
}

/// The timeout of half-open connections must shrink as their number grows. With a fixed 30 s
/// timeout, 300 unanswered SYNs per second would reach the limit on half-open connections in the
/// eBPF program.
#[test]
fn half_open_timeout_shrinks_as_half_open_flows_grow() {
    let mut fixture = new_offload_fixture(100_000);
    let grant = |fixture: &mut OffloadFixture| fixture.node.engine.remaining_new_flow_quota(fixture.node.now);
    for n in 0..MAX_HALF_OPEN as u16 {
        fixture.simulate_new_flow(4000 + n, 2000 + n);
    }
    let last = fixture.simulate_new_flow(4000 + MAX_HALF_OPEN as u16, 2000 + MAX_HALF_OPEN as u16);
    fixture.apply_event(&next_flow_event(
        &next_flow_event(&last, SegmentKind::OtherTcp, ToClient),
        SegmentKind::OtherTcp,
        ToBackend,
    ));
    assert_eq!(grant(&mut fixture), 0);
    fixture.node.advance_seconds(2);
    let soon = grant(&mut fixture);
    assert!((100..1000).contains(&soon), "{soon}: only the newest flows have the short timeout");
    fixture.node.advance_seconds(25);
    let (later, half) = (grant(&mut fixture), u64::from(MAX_HALF_OPEN / 2));
    assert!((half * 8 / 10..=half).contains(&later), "{later}: the oldest flows have the full timeout");
    assert_eq!(fixture.flow_states()[&4000], "syn_sent");
    fixture.node.advance_seconds(4);
    assert_eq!(grant(&mut fixture), u64::from(MAX_HALF_OPEN));
    fixture.node.advance_seconds(60);
    assert_eq!(fixture.flow_states(), HashMap::from([(4000 + MAX_HALF_OPEN as u16, "established")]));
}

#[test]
fn flow_allowance_is_limited_by_table_capacity() {
    let mut fixture = new_offload_fixture(10);
    assert_eq!(fixture.node.engine.remaining_new_flow_quota(fixture.node.now), 10);
    for n in 0..4 {
        let syn = fixture.simulate_new_flow(4000 + n, 2000 + n);
        fixture.apply_event(&next_flow_event(
            &next_flow_event(&syn, SegmentKind::OtherTcp, ToClient),
            SegmentKind::OtherTcp,
            ToBackend,
        ));
    }
    assert_eq!(
        fixture.node.engine.remaining_new_flow_quota(fixture.node.now),
        6,
        "established flows cannot be evicted"
    );
    for n in 0..4 {
        fixture.simulate_new_flow(5000 + n, 3000 + n);
    }
    assert_eq!(
        fixture.node.engine.remaining_new_flow_quota(fixture.node.now),
        6,
        "half-open flows can be evicted"
    );
}
