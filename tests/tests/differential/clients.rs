//! Source IP persistence and access lists in the eBPF program. Returning and permitted clients stay
//! on the fast path, and get the same result as from the engine.

use std::net::Ipv4Addr;
use std::num::NonZeroU8;
use std::sync::Arc;
use std::time::Duration;

use komainu_packet::clients::{ClientList, ClientRule};
use komainu_packet::lane::kernel::program::Hook;
use komainu_packet::plan::{
    BackendPlan, DeadBackendPolicy, Mode, NetworkTree, Persistence, Scheduler, ServicePlan,
};
use komainu_tests::offline_data_path::{FLOWS_PER_CLIENT, TcpSegmentFlags, TestDataPath, healthy_backend};

const EBPF_HOOKS: [Hook; 2] = [Hook::Xdp, Hook::Tc];
const PERSISTENCE_TIMEOUT: Duration = Duration::from_secs(600);

pub(crate) fn enable_persistence(service: &mut ServicePlan) {
    service.scheduler = Scheduler::RoundRobin;
    service.persistence = Some(Persistence {
        timeout: PERSISTENCE_TIMEOUT,
        prefix_len: NonZeroU8::new(32).unwrap(),
        peers: Default::default(),
    });
}

fn three_backends() -> Vec<BackendPlan> {
    (1..=3).map(healthy_backend).collect()
}

fn data_path(hook: Option<Hook>, change: fn(&mut ServicePlan)) -> TestDataPath {
    let mut path = TestDataPath::new(hook, Mode::Nat, 1 << 14);
    path.customise_service(change);
    path.set_snat_address_count(4);
    path.install_plan(&three_backends());
    path
}

/// Opens a client's `n`-th connection. Returns its backend, and whether a frame was punted.
fn connect(path: &mut TestDataPath, client: u32, n: u32) -> (u8, bool) {
    let before = path.punted_frames();
    (path.connect(client * FLOWS_PER_CLIENT + n), path.punted_frames() > before)
}

#[test]
fn only_the_first_connection_of_a_persistent_client_is_punted() {
    for hook in EBPF_HOOKS {
        let [mut path, mut engine_alone] = [Some(hook), None].map(|hook| data_path(hook, enable_persistence));
        for n in 0..20 {
            for client in 0..30 {
                let (backend, _) = connect(&mut engine_alone, client, n);
                assert_eq!(connect(&mut path, client, n), (backend, n == 0), "{hook:?}: client {client}");
            }
        }
        assert_eq!(path.snat_bindings(), engine_alone.snat_bindings(), "{hook:?}");
    }
}

#[test]
fn persistent_client_follows_the_state_of_its_backend() {
    for hook in EBPF_HOOKS {
        let mut path = data_path(Some(hook), enable_persistence);
        assert_eq!([0, 1, 2].map(|client| connect(&mut path, client, 0).0), [1, 2, 3]);
        let mut backends = three_backends();
        backends[0].alive = false;
        backends[2].alive = false;
        backends[2].dead_policy = Some(DeadBackendPolicy::Keep);
        backends.iter_mut().for_each(|backend| backend.weight = 0);
        backends.push(healthy_backend(4));
        path.install_plan(&backends);
        // A draining backend keeps its clients, but a dead backend and an inactive backup do not.
        assert_eq!([0, 1, 2].map(|client| connect(&mut path, client, 1)), [(4, true), (2, false), (4, true)]);
        path.install_plan(&[three_backends(), vec![healthy_backend(4)]].concat());
        assert_eq!(
            [0, 1, 2].map(|client| connect(&mut path, client, 2)),
            [(4, false), (2, false), (4, false)]
        );
    }
}

#[test]
fn persistence_entry_lasts_while_offloaded_flows_are_open_and_then_expires() {
    for hook in EBPF_HOOKS {
        let mut path = data_path(Some(hook), enable_persistence);
        assert_eq!([0, 1].map(|n| connect(&mut path, 0, n)), [(1, true), (1, false)]);
        assert_eq!(connect(&mut path, 1, 0), (2, true));
        for flow in [0, FLOWS_PER_CLIENT] {
            path.send_client_segment(flow, TcpSegmentFlags::Rst).expect("the reset should be forwarded");
        }
        // The copy in the BPF maps must be gone by the time at which the entry expires.
        path.advance_time_and_run_timers(PERSISTENCE_TIMEOUT);
        assert_eq!(connect(&mut path, 0, 2), (1, false), "{hook:?}: the client still has an open flow");
        assert!(connect(&mut path, 1, 1).1, "{hook:?}: the program used an expired entry");
    }
}

#[test]
fn unanswered_syn_creates_no_entry_in_the_bpf_maps() {
    let mut path = data_path(Some(Hook::Xdp), enable_persistence);
    for n in 0..3 {
        assert_eq!(path.send_client_segment(n, TcpSegmentFlags::Syn).map(|(backend, _)| backend), Some(1));
    }
    assert_eq!(path.punted_frames(), 3);
}

#[test]
fn only_denied_clients_are_punted() {
    /// Allows 9.0.0.0/21 except for every third address, which takes 1365 boundaries.
    fn set_rules(service: &mut ServicePlan) {
        let rule = |host: u32, prefix_len, allow| ClientRule {
            network: Ipv4Addr::from_bits((9 << 24) + host).into(),
            prefix_len,
            allow,
        };
        service.client_rules = (0..2048).step_by(3).map(|host| rule(host, 32, false)).collect();
        service.client_rules.push(rule(0, 21, true));
    }
    for hook in EBPF_HOOKS {
        let mut path = data_path(Some(hook), set_rules);
        for host in 1..2100 {
            let before = path.punted_frames();
            let is_forwarded =
                path.send_client_segment((host - 1) * FLOWS_PER_CLIENT, TcpSegmentFlags::Syn).is_some();
            let is_allowed = host < 2048 && host % 3 != 0;
            assert_eq!(
                (is_forwarded, path.punted_frames() == before),
                (is_allowed, is_allowed),
                "host {host}"
            );
        }
        // A new list applies to new connections at once, and not to existing ones.
        path.connect(1);
        path.customise_service(|service| {
            service.client_rules =
                vec![ClientRule { network: [9, 0, 0, 3].into(), prefix_len: 32, allow: true }];
        });
        path.install_plan(&three_backends());
        assert!(!connect(&mut path, 2, 1).1, "{hook:?}");
        assert!(path.send_client_segment(2, TcpSegmentFlags::Syn).is_none(), "{hook:?}");
        assert!(path.send_next_segment(1).is_some(), "{hook:?}");
    }
}

/// Returns a list of every `step`-th address from 9.0.0.0 on.
fn list_of_hosts(step: u32, count: u32, allow: bool) -> ClientList {
    let hosts = (0..count).map(|n| (Ipv4Addr::from_bits((9 << 24) + n * step).into(), 32));
    ClientList { networks: Arc::new(NetworkTree::new(hosts)), allow }
}

#[test]
fn services_share_one_copy_of_a_large_list_and_permitted_clients_are_not_punted() {
    const HOSTS: u32 = 500_000;
    let (shared, update) = (list_of_hosts(2, HOSTS, true), list_of_hosts(5, HOSTS, true));
    let exceptions = list_of_hosts(3, 1000, false);
    for hook in EBPF_HOOKS {
        let mut path = data_path(Some(hook), |_| {});
        for (port, (list, step)) in (0..).zip([(&shared, 2), (&update, 5), (&shared, 2)]) {
            path.install_edited_plan(&three_backends(), |plan| {
                let first = ServicePlan {
                    client_lists: vec![list.clone(), exceptions.clone()],
                    ..plan.services.remove(0)
                };
                let copy =
                    |n: u16| ServicePlan { id: 1 + u32::from(n), port: first.port + n, ..first.clone() };
                plan.services = (0..60).map(copy).collect();
            });
            assert_eq!(path.address_list_count(), 2, "{hook:?}");
            for host in (1..80_000).step_by(97) {
                let before = path.punted_frames();
                let flow = (host - 1) * FLOWS_PER_CLIENT + port;
                let is_forwarded = path.send_client_segment(flow, TcpSegmentFlags::Syn).is_some();
                let is_allowed = host % step == 0 && (host % 3 != 0 || host >= 3000);
                assert_eq!(is_forwarded, is_allowed, "{hook:?}: host {host}");
                assert!(!is_allowed || path.punted_frames() == before, "{hook:?}: host {host} was punted");
            }
        }
        path.install_plan(&three_backends());
        assert_eq!(path.address_list_count(), 0, "{hook:?}");
    }
}
