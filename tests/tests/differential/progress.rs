//! The eBPF program counts how far connections get as the engine does.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use komainu_packet::engine::{Engine, EngineConfig, FrameMut, Port, Verdict};
use komainu_packet::lane::BackendCounters;
use komainu_packet::lane::kernel::abi::{LeaseCell, Plain};
use komainu_packet::lane::kernel::flow_table::{EbpfFlowTableWriter, FlowEventConsumer};
use komainu_packet::lane::kernel::plan::{PlanSnapshot, PlanWriter};
use komainu_packet::lane::kernel::program::{Hook, LoadedEbpfProgram, MapCapacities};
use komainu_packet::lease::{Lease, LeaseTable};
use komainu_packet::plan::{ForwardingPlan, Mode, Scheduler, ServicePlan};
use komainu_packet::time::BootTime;
use komainu_packet::wire::{NetworkLayer, dissect};
use komainu_tests::offline_data_path::{TcpSegmentFlags, TestDataPath, healthy_backend};
use nix::sched::{CpuSet, sched_getcpu, sched_setaffinity};
use nix::unistd::Pid;

use crate::build::{self, AddressRole, GROUP_IDS, SERVICE_MAC};
use crate::conversations::{ACCEPT, CONFIRM, CONVERSATIONS, OPEN, Step, count_responses};
use crate::network::{DATA_PATH_PORTS, SimulatedNextHops, port_config, write_next_hops};

/// Each CPU has its own event ring and table of pending handshakes, because a client's packets arrive on one CPU.
pub(crate) fn stay_on_this_cpu() {
    let mut cpus = CpuSet::new();
    cpus.set(sched_getcpu().unwrap()).unwrap();
    sched_setaffinity(Pid::from_raw(0), &cpus).unwrap();
}

/// The eBPF program and its slow path, with one service that has one backend.
struct OneBackend {
    program: LoadedEbpfProgram,
    events: FlowEventConsumer,
    plan_writer: PlanWriter,
    engine: Engine,
    plan: ForwardingPlan,
    punted_frames: u64,
}

impl OneBackend {
    fn new(hook: Hook) -> OneBackend {
        let mut program = LoadedEbpfProgram::load(hook, MapCapacities::default()).unwrap();
        let (events, maps) = (program.take_flow_events().unwrap(), Arc::clone(program.maps()));
        write_next_hops(&maps);
        let [service_interface, inside @ ..] = DATA_PATH_PORTS.map(|port| port_config(port, 1500));
        maps.set_port(Port::SERVICE, SERVICE_MAC, 1, 1500, 2000);
        let (leases, until) = (Arc::new(LeaseTable::new()), BootTime(u64::MAX));
        for group in GROUP_IDS {
            leases.set(group, Lease { ownership_epoch: 1, arp_reply_until: until, forward_until: until });
            let cell = LeaseCell {
                group: u64::from(group) + 1,
                epoch: 1,
                forward_until: until.0,
                ..LeaseCell::zeroed()
            };
            assert!(maps.leases().write(group, &cell));
        }
        let config = EngineConfig {
            service_interface,
            inside_interfaces: inside.into(),
            max_flows: 1 << 12,
            new_flows_per_second: 10_000_000,
            hash_seed: 7,
        };
        let mut engine = Engine::new(config, leases);
        engine.set_flow_cache(Box::new(EbpfFlowTableWriter::new(Arc::clone(&maps))));
        let (plan_writer, plan) = (PlanWriter::new(maps), build::initial_plan());
        OneBackend { program, events, plan_writer, engine, plan, punted_frames: 0 }
    }

    /// Replaces the service with a new one, which `customise` may change.
    fn serve(&mut self, mode: Mode, v6: bool, customise: fn(&mut ServicePlan)) {
        let mut services = build::initial_plan().services.into_iter();
        let mut service = services.find(|s| s.mode == mode && s.vip.is_ipv6() == v6).unwrap();
        self.plan.revision += 1;
        service.id = 100 + self.plan.revision as u32;
        service.backends.truncate(1);
        service.backends[0].address = AddressRole::Backend(0).address(v6);
        customise(&mut service);
        self.plan.services = vec![service];
        self.engine.install_plan(self.plan.clone(), BootTime::now()).unwrap();
        self.plan_writer.install(&PlanSnapshot::from_engine(&self.engine), &SimulatedNextHops).unwrap();
    }

    /// Sends a segment that must be forwarded. Returns the source and destination of a reply to it.
    fn send(
        &mut self,
        step: Step,
        connection: u32,
        ends: (SocketAddr, SocketAddr),
    ) -> (SocketAddr, SocketAddr) {
        let frame = step.build(connection, SERVICE_MAC, ends);
        self.events.renew_cpu_flow_quotas(&mut self.engine, BootTime::now());
        let mut sent = self.program.test_run(&frame, None, 1).unwrap().frame;
        self.events.apply_events_to_engine(&mut self.engine, usize::MAX, BootTime::now());
        if sent == frame {
            self.punted_frames += 1;
            let mut view = FrameMut::new(&mut sent);
            let verdict =
                self.engine.process_frame(&mut view, Port::SERVICE, BootTime::now(), &SimulatedNextHops);
            self.engine.publish_steady_flows();
            assert!(matches!(verdict, Verdict::Forward { .. }), "{step:?}: {verdict:?}");
        }
        let NetworkLayer::Ip(ip) = dissect(&sent).unwrap().network_layer else {
            panic!("expected an IP packet")
        };
        let (src_port, dst_port) = ip.ports().unwrap();
        (SocketAddr::new(ip.dst, dst_port), SocketAddr::new(ip.src, src_port))
    }

    fn client_side(&self, connection: u32) -> (SocketAddr, SocketAddr) {
        let service = &self.plan.services[0];
        let client = AddressRole::Client(0).address(service.vip.is_ipv6());
        (SocketAddr::new(client, 1024 + connection as u16), SocketAddr::new(service.vip, service.port))
    }

    fn counters(&self) -> BackendCounters {
        let offloaded = |number| self.program.maps().offloaded_traffic(number);
        let backends = self.engine.counters_including_ebpf_traffic(BootTime::now(), offloaded).backends;
        backends.into_iter().find(|backend| backend.service == self.plan.services[0].id).unwrap()
    }
}

#[test]
fn connections_that_end_without_a_response_count_as_dropped() {
    stay_on_this_cpu();
    // In the last two variants, the engine sees some segments of a connection and the program others.
    let variants: [fn(&mut ServicePlan); 3] = [
        |_| {},
        |service| service.scheduler = Scheduler::RoundRobin,
        |service| (service.last_port, service.backends[0].port) = (Some(service.port + 10), 0),
    ];
    for hook in [Hook::Tc, Hook::Xdp] {
        let (mut path, mut connections) = (OneBackend::new(hook), 0..);
        for (mode, v6) in [Mode::Nat, Mode::NatTransparent].into_iter().flat_map(|m| [(m, false), (m, true)])
        {
            for (variant, customise) in variants.into_iter().enumerate() {
                path.serve(mode, v6, customise);
                for (&(name, steps, dropped), connection) in CONVERSATIONS.iter().zip(&mut connections) {
                    let (before, client_side) = (path.counters().progress, path.client_side(connection));
                    let backend_side = path.send(OPEN, connection, client_side);
                    let punted_before = path.punted_frames;
                    for &step in steps {
                        path.send(
                            step,
                            connection,
                            if step.is_from_client { client_side } else { backend_side },
                        );
                    }
                    let after = path.counters().progress;
                    let case = format!("{name}, {hook:?}, {mode:?}, IPv6: {v6}, variant {variant}");
                    assert_eq!(after.dropped - before.dropped, dropped, "{case}");
                    assert_eq!(after.responses - before.responses, count_responses(steps), "{case}");
                    // The very first flow is the engine's, because the CPU has no quota yet.
                    if variant == 0 && after.refused == before.refused && connection > 0 {
                        assert_eq!(path.punted_frames, punted_before, "{case}");
                    }
                }
            }
        }
    }
}

#[test]
fn burst_of_repeated_syns_is_punted_only_if_its_backend_is_silent() {
    /// The maximum number of punts per timer tick for a silent backend, if `Config::refusals` is 1.
    const BURST: u32 = 16;
    const RETRANSMISSION_TIME: Duration = Duration::from_secs(1);
    stay_on_this_cpu();
    for (hook, mode) in [(Hook::Tc, Mode::Nat), (Hook::Xdp, Mode::NatTransparent)] {
        let mut path = OneBackend::new(hook);
        path.program.maps().set_closed_port_packet_limit(1);
        path.serve(mode, false, |service| service.passive_checks = true);
        let punts_of_burst = |path: &mut OneBackend| {
            let before = path.punted_frames;
            (0..BURST).for_each(|connection| _ = path.send(OPEN, connection, path.client_side(connection)));
            path.punted_frames - before
        };
        punts_of_burst(&mut path);
        punts_of_burst(&mut path);
        std::thread::sleep(RETRANSMISSION_TIME);
        assert_eq!(punts_of_burst(&mut path), u64::from(BURST), "{mode:?}");

        // A backend with a full listen queue still accepts some connections.
        let backend_side = path.send(OPEN, BURST, path.client_side(BURST));
        path.send(ACCEPT, BURST, backend_side);
        std::thread::sleep(RETRANSMISSION_TIME);
        let began = Instant::now();
        let punts = punts_of_burst(&mut path);
        // A timer tick lasts at least a millisecond.
        let most_ticks = began.elapsed().as_millis() as u64 + 2;
        assert!(punts <= most_ticks, "{mode:?}: {punts} punts in at most {most_ticks} ticks");
    }
}

#[test]
fn pending_handshake_keeps_its_slot_for_about_a_second() {
    const CONNECTIONS: u32 = 600;
    const SHORTEST_HOLD: Duration = Duration::from_millis(750);
    const LONGEST_HOLD: Duration = Duration::from_millis(1200);
    stay_on_this_cpu();
    for (hook, v6) in [(Hook::Tc, false), (Hook::Xdp, true)] {
        let mut path = OneBackend::new(hook);
        path.serve(Mode::Dsr, v6, |_| {});
        let send_all = |path: &mut OneBackend, step: Step, round: u32| {
            for connection in round * CONNECTIONS..(round + 1) * CONNECTIONS {
                path.send(step, connection, path.client_side(connection));
            }
        };
        // These SYNs stay unanswered, and their slots must become free again.
        send_all(&mut path, OPEN, 0);
        // A round proves nothing if a busy machine delays it beyond the time for which slots are held.
        let timely_round = (1..10).find_map(|round| {
            std::thread::sleep(LONGEST_HOLD);
            let (before, start) = (path.counters().progress, Instant::now());
            send_all(&mut path, OPEN, round);
            let is_timely = start.elapsed() < SHORTEST_HOLD;
            send_all(&mut path, CONFIRM, round);
            let after = path.counters().progress;
            is_timely.then_some((after.handshakes - before.handshakes, after.unobserved - before.unobserved))
        });
        let (handshakes, unobserved) = timely_round.expect("the machine is too slow for this test");
        assert_eq!(handshakes + unobserved, u64::from(CONNECTIONS), "{hook:?}");
        // On average, 146 of 600 SYNs find one of the 1024 slots taken.
        assert!((100..200).contains(&unobserved), "{hook:?}: {unobserved}");
        assert_eq!(path.punted_frames, 0, "{hook:?}");
    }
}

#[test]
fn only_completed_handshakes_count_as_accepted() {
    stay_on_this_cpu();
    for mode in [Mode::Nat, Mode::NatTransparent, Mode::Dsr] {
        for hook in [None, Some(Hook::Tc), Some(Hook::Xdp)] {
            let mut path = TestDataPath::new(hook, mode, 1 << 12);
            path.install_plan(&[healthy_backend(1), healthy_backend(2)]);
            let mut expected = vec![(0, 0, 0); 2];
            for flow in 0..300 {
                // The unanswered SYNs come last, so that they hold no slot that another SYN needs.
                if flow >= 200 {
                    path.send_client_segment(flow, TcpSegmentFlags::Syn).unwrap();
                } else {
                    expected[usize::from(path.connect(flow)) - 1].0 += 1;
                    path.send_next_segment(flow).unwrap();
                }
            }
            assert_eq!(path.connection_progress(), expected, "{mode:?} {hook:?}");
            assert!(hook.is_none() || path.punted_frames() == 0, "{mode:?} {hook:?}");
        }
    }
}

#[test]
fn burst_of_repeated_syns_mostly_stays_in_the_kernel() {
    stay_on_this_cpu();
    let mut path = TestDataPath::new(Some(Hook::Tc), Mode::Nat, 1 << 14);
    path.install_plan(&[healthy_backend(1)]);
    // A SYN with data would always be punted.
    let send_syns = |path: &mut TestDataPath| (0..2000).for_each(|flow| path.send_plain_syn(flow));
    send_syns(&mut path);
    let (before, started_at) = (path.punted_frames(), std::time::Instant::now());
    send_syns(&mut path);
    // The limit is one per millisecond, and is renewed in each timer tick of up to 10 ms.
    let limit = started_at.elapsed().as_millis() as u64 + 20;
    let punted = path.punted_frames() - before;
    assert!((1..=limit).contains(&punted), "{punted} SYNs were punted, expected at most {limit}");
}
