//! Tests of excluded backends, and of the counts on which an exclusion in `dsr` rests.

use std::collections::HashMap;

use super::redispatch::{reply, segment};
use super::*;
use crate::engine::*;
use crate::plan::*;

const SCHEDULERS: [Scheduler; 3] = [Scheduler::Maglev, Scheduler::RoundRobin, Scheduler::LeastConn];

fn admit(node: &mut TestNode, admissions: &[(u32, Admission)]) {
    node.engine.set_admissions(&admissions.iter().copied().collect::<HashMap<_, _>>());
}

fn connect(node: &mut TestNode, ports: std::ops::Range<u16>) -> Vec<u32> {
    ports.map(|port| node.send_and_get_backend(&segment(false, port, SYN)).unwrap()).collect()
}

/// Like [`connect`], but in `nat-transparent` the backends also answer.
fn connect_and_answer(node: &mut TestNode, mode: Mode, ports: std::ops::Range<u16>) -> Vec<u32> {
    let chosen = connect(node, ports.clone());
    for port in ports.filter(|_| mode == Mode::NatTransparent) {
        let syn = node.send_frame(&segment(false, port, SYN)).expect_sent().1;
        reply(node, &syn, SYN_ACK, 0);
    }
    chosen
}

fn share_of(backend: u32, chosen: &[u32]) -> usize {
    chosen.iter().filter(|b| **b == backend).count()
}

#[test]
fn exclusion_moves_new_connections_and_no_open_one() {
    for mode in [Mode::Dsr, Mode::Nat, Mode::NatTransparent] {
        for scheduler in SCHEDULERS {
            let mut node =
                TestNode::new(vec![ServicePlan { scheduler, ..service_plan(mode, false, Protocol::Tcp, 3) }]);
            let mut chosen = connect(&mut node, 5000..5030);
            admit(&mut node, &[(2, Admission::Excluded)]);
            let during = connect_and_answer(&mut node, mode, 5030..5330);
            assert!(share_of(2, &chosen) > 0 && share_of(2, &during) == 0);
            assert!(
                share_of(1, &during).abs_diff(150) < 40,
                "{mode:?} {scheduler:?}: the others must share the load"
            );
            chosen.extend(during);
            for admissions in [&[(2, Admission::Excluded)][..], &[]] {
                admit(&mut node, admissions);
                let later =
                    (5000..5330).map(|port| node.send_and_get_backend(&segment(false, port, ACK)).unwrap());
                assert_eq!(later.collect::<Vec<_>>(), chosen, "{mode:?} {scheduler:?}");
            }
        }
    }
}

#[test]
fn backend_on_trial_gets_few_connections() {
    for scheduler in SCHEDULERS {
        let mut node = TestNode::new(vec![ServicePlan {
            scheduler,
            ..service_plan(Mode::Dsr, false, Protocol::Tcp, 3)
        }]);
        admit(&mut node, &[(2, Admission::Trial)]);
        let share = share_of(2, &connect(&mut node, 5000..5600));
        assert!((10..=60).contains(&share), "{scheduler:?}: {share}");
    }
}

#[test]
fn excluded_backend_serves_if_no_other_can() {
    let mut service = service_plan(Mode::Dsr, false, Protocol::Tcp, 2);
    let mut node = TestNode::new(vec![service.clone()]);
    admit(&mut node, &[(2, Admission::Excluded)]);
    (service.backends[0].weight, service.backends[0].alive) = (0, false);
    node.engine.install_plan(plan_with_services(vec![service]), node.now).unwrap();
    assert_eq!(connect(&mut node, 5000..5010), [2; 10]);
}

#[test]
fn untracked_datagrams_of_one_flow_go_to_one_alternative() {
    let service =
        ServicePlan { track_udp: false, ..service_plan(Mode::NatTransparent, false, Protocol::Udp, 3) };
    let mut node = TestNode::new(vec![service]);
    admit(&mut node, &[(2, Admission::Excluded)]);
    for port in 5000..5030 {
        let datagram = client_request_from_port(Protocol::Udp, false, port).build();
        let backend = node.send_and_get_backend(&datagram);
        assert!(backend != Some(2) && backend == node.send_and_get_backend(&datagram));
    }
    assert_eq!(node.engine.flow_count(), 0);
}

#[test]
fn dsr_counts_a_handshake_when_the_client_continues() {
    for track_tcp in [false, true] {
        let mut node = TestNode::new(vec![ServicePlan {
            track_tcp,
            ..service_plan(Mode::Dsr, false, Protocol::Tcp, 1)
        }]);
        connect(&mut node, 5000..5010);
        for (port, flags) in [(5000, ACK), (5000, ACK), (5001, RST), (5002, SYN), (6000, ACK)] {
            node.send_frame(&segment(false, port, flags));
        }
        assert_eq!(node.counters().backends[0].progress.handshakes, 2);
    }
}

#[test]
fn least_conn_in_dsr_does_not_count_connections_that_the_client_has_closed() {
    let mut service =
        ServicePlan { scheduler: Scheduler::LeastConn, ..service_plan(Mode::Dsr, false, Protocol::Tcp, 2) };
    let mut node = TestNode::new(vec![service.clone()]);
    let visit = |node: &mut TestNode, port: u16| {
        let [backend, ..] =
            [SYN, ACK, FIN_ACK].map(|flags| node.send_and_get_backend(&segment(false, port, flags)));
        backend.unwrap()
    };
    (5000..5200).for_each(|port| _ = visit(&mut node, port));
    service.backends.push(backend_plan(Mode::Dsr, false, 3));
    node.engine.install_plan(plan_with_services(vec![service]), node.now).unwrap();
    let chosen: Vec<u32> = (5200..5251).map(|port| visit(&mut node, port)).collect();
    assert_eq!(share_of(3, &chosen), 17);
}
