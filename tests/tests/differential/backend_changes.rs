//! Changes one of 100 backends while 100,000 connections are established. Connections to the other
//! backends must not move, and connections to the changed backend must not break early. Each
//! scenario runs on the user-space engine alone, and on the eBPF program at each hook with the
//! engine as its slow path.

use komainu_packet::lane::kernel::program::Hook;
use komainu_packet::plan::{BackendPlan, Mode};
use komainu_tests::offline_data_path::{TestDataPath, healthy_backend};

const BACKEND_COUNT: u8 = 100;
/// Number of connections that are established before the first change.
const ESTABLISHED_FLOW_COUNT: u32 = 100_000;
/// Number of connections that are opened after the drain has started.
const NEW_FLOW_COUNT: u32 = 10_000;
/// The backends that the scenario drains, fails and adds.
const DRAINED_BACKEND: u8 = 37;
const FAILED_BACKEND: u8 = 61;
const ADDED_BACKEND: u8 = 200;

/// Asserts that the next segment of every flow reaches the flow's original backend. Flows of the
/// backends in `but` are skipped.
fn assert_flows_keep_their_backends(path: &mut TestDataPath, what: &str, flow_backends: &[u8], but: &[u8]) {
    for (flow, &backend) in flow_backends.iter().enumerate().filter(|(_, b)| !but.contains(b)) {
        assert_eq!(path.send_next_segment(flow as u32), Some(backend), "{what}: flow {flow}");
    }
}

/// Drains, adds and fails a backend in turn. Returns the backend of each flow.
fn drain_add_and_fail_backends(hook: Option<Hook>, mode: Mode) -> Vec<u8> {
    let mut path = TestDataPath::new(hook, mode, 1 << 18);
    let mut backends: Vec<BackendPlan> = (1..=BACKEND_COUNT).map(healthy_backend).collect();
    path.install_plan(&backends);
    let mut flow_backends: Vec<u8> = (0..ESTABLISHED_FLOW_COUNT).map(|flow| path.connect(flow)).collect();
    let on_drained = flow_backends.iter().filter(|b| **b == DRAINED_BACKEND).count();
    assert!(
        (500..2000).contains(&on_drained),
        "{on_drained} of {ESTABLISHED_FLOW_COUNT} flows on one of {BACKEND_COUNT}"
    );

    // Drain the backend by setting its weight to 0. This starts a transition from the old Maglev
    // table to a new one. Every established flow must keep its backend, including the flows of the
    // drained backend.
    let drained = usize::from(DRAINED_BACKEND - 1);
    backends[drained].weight = 0;
    path.install_plan(&backends);
    let up = path.punted_frames();
    assert_flows_keep_their_backends(&mut path, "drained", &flow_backends, &[]);
    // Both the old and the new Maglev table are now in use. The eBPF program may pass a flow to
    // user space only if that flow needs connection tracking.
    let up = path.punted_frames() - up;
    assert!(
        up < u64::from(ESTABLISHED_FLOW_COUNT) / 10,
        "{up} of {ESTABLISHED_FLOW_COUNT} segments were punted"
    );
    for flow in ESTABLISHED_FLOW_COUNT..ESTABLISHED_FLOW_COUNT + NEW_FLOW_COUNT {
        let backend = path.connect(flow);
        assert_ne!(backend, DRAINED_BACKEND, "new flow {flow} went to the drained backend");
        flow_backends.push(backend);
    }
    assert_flows_keep_their_backends(&mut path, "drained, with new flows", &flow_backends, &[]);

    // End the transition to the new Maglev table while the backend is still draining. The drained
    // backend keeps only its existing flows.
    backends[drained].previous_maglev_weight = 0;
    path.install_plan(&backends);
    assert_flows_keep_their_backends(&mut path, "settled", &flow_backends, &[]);

    // Add a backend.
    backends.push(BackendPlan { previous_maglev_weight: 0, ..healthy_backend(ADDED_BACKEND) });
    path.install_plan(&backends);
    assert_flows_keep_their_backends(&mut path, "while a backend is being added", &flow_backends, &[]);
    backends[usize::from(BACKEND_COUNT)].previous_maglev_weight = 1;
    path.install_plan(&backends);
    assert_flows_keep_their_backends(&mut path, "after a backend was added", &flow_backends, &[]);

    // Fail a backend. Only the flows of that backend end.
    let dead = &mut backends[usize::from(FAILED_BACKEND - 1)];
    (dead.weight, dead.alive) = (0, false);
    path.install_plan(&backends);
    assert_flows_keep_their_backends(&mut path, "after a backend failed", &flow_backends, &[FAILED_BACKEND]);
    let flow_of = |backend: u8| {
        flow_backends.iter().position(|b| *b == backend).expect("the backend should have flows") as u32
    };
    assert_eq!(
        path.send_next_segment(flow_of(FAILED_BACKEND)),
        None,
        "a dead backend must receive no packets"
    );

    // The drain deadline passes. Only the remaining flows of the drained backend end.
    backends[drained].alive = false;
    path.install_plan(&backends);
    assert_eq!(
        path.send_next_segment(flow_of(DRAINED_BACKEND)),
        None,
        "a drained backend must receive no packets after its deadline"
    );
    assert_flows_keep_their_backends(
        &mut path,
        "after the deadline",
        &flow_backends,
        &[FAILED_BACKEND, DRAINED_BACKEND],
    );
    flow_backends
}

fn run_on_every_data_path(mode: Mode) {
    let alone = drain_add_and_fail_backends(None, mode);
    for hook in [Hook::Xdp, Hook::Tc] {
        let same = drain_add_and_fail_backends(Some(hook), mode) == alone;
        assert!(same, "{hook:?}: the program and the engine selected different backends");
    }
}

#[test]
fn no_flow_moves_when_one_of_a_hundred_backends_is_changed_dsr() {
    run_on_every_data_path(Mode::Dsr);
}

#[test]
fn no_flow_moves_when_one_of_a_hundred_backends_is_changed_nat() {
    run_on_every_data_path(Mode::Nat);
}

#[test]
fn no_flow_moves_when_one_of_a_hundred_backends_is_changed_nat_transparent() {
    run_on_every_data_path(Mode::NatTransparent);
}
