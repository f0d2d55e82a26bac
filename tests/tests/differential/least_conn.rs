//! `least_conn` in the eBPF program.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use komainu_packet::lane::kernel::abi::MAX_COMPARED_BACKENDS;
use komainu_packet::lane::kernel::program::Hook;
use komainu_packet::plan::{BackendPlan, Mode, Protocol, Scheduler};
use komainu_tests::kit::Rng;
use komainu_tests::offline_data_path::{TcpSegmentFlags, TestDataPath, healthy_backend};

use crate::schedulers::{MODES, close};

fn start(hook: Option<Hook>, mode: Mode, protocol: Protocol, backends: &[BackendPlan]) -> TestDataPath {
    let mut path = TestDataPath::with_protocol(hook, mode, protocol, 1 << 14);
    path.customise_service(|service| service.scheduler = Scheduler::LeastConn);
    path.install_plan(backends);
    path
}

fn weighted(weights: impl IntoIterator<Item = u32>) -> Vec<BackendPlan> {
    (1..=u8::MAX)
        .zip(weights)
        .map(|(number, weight)| BackendPlan { weight, ..healthy_backend(number) })
        .collect()
}

/// Lets the program run without the engine, as it does between two polls.
fn hold_back_events(path: &mut TestDataPath) {
    path.renew_flow_quotas();
    path.defer_flow_events();
}

#[test]
fn program_chooses_like_the_engine_before_the_engine_has_read_its_events() {
    for (seed, mode) in (1..).zip(MODES) {
        let mut rng = Rng::new(seed);
        let mut backends = weighted([1; 19]);
        let hook = if mode == Mode::Nat { Hook::Xdp } else { Hook::Tc };
        let mut paths = [None, Some(hook)].map(|hook| start(hook, mode, Protocol::Tcp, &backends));
        hold_back_events(&mut paths[1]);
        let mut open = Vec::new();
        let began = Instant::now();
        for flow in 0..1500 {
            if flow % 100 == 0 {
                // Slow start, drains and backups all change the weights.
                backends.iter_mut().for_each(|backend| backend.weight = rng.choose(&[0, 1, 1, 2, 5, 65_535]));
                for path in &mut paths {
                    path.apply_flow_events();
                    path.install_plan(&backends);
                }
            }
            let chosen = paths.each_mut().map(|path| path.connect(flow));
            assert_eq!(chosen[0], chosen[1], "{mode:?}: flow {flow}");
            open.push(flow);
            while !open.is_empty() && rng.one_in_n_chance(2) {
                let closed = open.swap_remove(rng.random_below(open.len() as u64) as usize);
                paths.iter_mut().for_each(|path| close(path, mode, closed));
            }
        }
        // The program punts a flow whenever its events have been unread for 10 ms.
        let punts = paths[1].punted_frames();
        assert!(u128::from(punts) <= began.elapsed().as_millis() / 10, "{mode:?}: {punts} punts");
    }
}

#[test]
fn backend_gets_the_next_flows_when_the_engine_has_expired_its_flows() {
    let mut path = start(Some(Hook::Tc), Mode::Nat, Protocol::Udp, &weighted([1, 0]));
    assert_eq!([0, 1, 2].map(|flow| path.connect(flow)), [1, 1, 1]);
    path.install_plan(&weighted([1, 1]));
    assert_eq!([3, 4].map(|flow| path.connect(flow)), [2, 2]);
    path.advance_time_and_run_timers(Duration::from_secs(300));
    assert_eq!([5, 6].map(|flow| path.connect(flow)), [1, 2]);
    assert_eq!(path.punted_frames(), 0);
}

#[test]
fn connections_from_before_the_scheduler_was_chosen_count() {
    let mut path = TestDataPath::new(Some(Hook::Xdp), Mode::Nat, 1 << 14);
    path.install_plan(&weighted([1]));
    assert_eq!([0, 1, 2].map(|flow| path.connect(flow)), [1, 1, 1]);
    path.customise_service(|service| service.scheduler = Scheduler::LeastConn);
    path.install_plan(&weighted([1, 1]));
    assert_eq!([3, 4, 5].map(|flow| path.connect(flow)), [2, 2, 2]);
    path.send_client_segment(0, TcpSegmentFlags::Rst).unwrap();
    path.send_client_segment(1, TcpSegmentFlags::Rst).unwrap();
    assert_eq!([6, 7].map(|flow| path.connect(flow)), [1, 1]);
    assert_eq!(path.punted_frames(), 0);
}

#[test]
fn burst_on_two_cpus_is_spread_by_weight() {
    let mut path = start(Some(Hook::Xdp), Mode::Nat, Protocol::Tcp, &weighted([1, 2, 5]));
    let mut events = Vec::new();
    // A round ends early if a pause makes the engine look frozen.
    for round in 0..10 {
        events.extend(path.create_flows_on_two_cpus(round * 1000, 300, |_| {}));
    }
    let mut counts = BTreeMap::new();
    events.iter().for_each(|event| *counts.entry(event.backend).or_insert(0) += 1);
    assert!(events.len() >= 100, "the program has created only {} flows", events.len());
    for (count, weight) in counts.values().zip([1, 2, 5]) {
        // The last choices of the two CPUs may be the same.
        assert!((events.len() * weight / 8).abs_diff(*count) <= 2, "{counts:?}");
    }
}

#[test]
fn engine_schedules_a_service_with_too_many_backends() {
    let backend = |id: u32| BackendPlan { id, port: 1000 + id as u16, ..healthy_backend(id as u8) };
    for (count, punts) in [(MAX_COMPARED_BACKENDS, 0), (MAX_COMPARED_BACKENDS + 1, 256)] {
        let backends: Vec<BackendPlan> = (0..count).map(backend).collect();
        let mut path = start(Some(Hook::Tc), Mode::Nat, Protocol::Tcp, &backends);
        assert!((0..=u8::MAX).all(|number| path.connect(number.into()) == number));
        assert_eq!(path.punted_frames(), punts);
    }
}
