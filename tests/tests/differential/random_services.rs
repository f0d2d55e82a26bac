//! Random services and backends, and random changes to them.

use std::num::NonZeroU8;
use std::sync::Arc;

use komainu_packet::clients::{ClientList, ClientRule};
use komainu_packet::plan::{DeadBackendPolicy, ForwardingPlan, Mode, NetworkTree};
use komainu_tests::kit::Rng;

use crate::build::{self, AddressRole, BackendSpec, ServiceSpec};

pub fn random_service(rng: &mut Rng, id: u8) -> ServiceSpec {
    let backends = (0..rng.weighted_index(&[1, 6, 6, 6, 6])).map(|_| random_backend(rng)).collect();
    let spec = ServiceSpec {
        id,
        second_vip: rng.one_in_n_chance(3),
        v6: rng.one_in_n_chance(2),
        second_port: rng.one_in_n_chance(2),
        port_range_selector: if rng.one_in_n_chance(3) { 1 + rng.random_below(3) as u8 } else { 0 },
        udp: rng.one_in_n_chance(3),
        mode: if rng.one_in_n_chance(8) { 3 + rng.random_below(2) as u8 } else { rng.random_below(3) as u8 },
        scheduler: rng.choose(&[0, 0, 0, 1, 2, 3, 4]),
        dead_backend: rng.byte(),
        track_udp: rng.one_in_n_chance(2),
        always_look_up_flows: rng.one_in_n_chance(5),
        track_tcp: false,
        persistent: false,
        backends,
    };
    // Enable the rarer settings `track_tcp` and `persistent` based on the random byte
    // `dead_backend`. The byte can be reused, because the policy for dead backends depends only on
    // its value modulo the number of policies.
    ServiceSpec { track_tcp: spec.dead_backend < 30, persistent: spec.dead_backend >= 200, ..spec }
}

/// Builds the forwarding plan, and gives some services an access list, a shorter persistence prefix
/// or a backend with its own policy. These settings also derive from `dead_backend`, so they change with it.
pub fn build_plan_with_client_settings(revision: u64, specs: &[ServiceSpec]) -> ForwardingPlan {
    let mut plan = build::build_plan(revision, specs);
    for (service, spec) in plan.services.iter_mut().zip(specs) {
        let (choice, bits) = (spec.dead_backend, if spec.v6 { 128 } else { 32 });
        let rule = |client: u8, host_bits: u8, allow: bool| ClientRule {
            network: AddressRole::Client(client).address(spec.v6),
            prefix_len: bits - host_bits,
            allow,
        };
        // A list makes the other modes track all flows, so they get fewer lists.
        let first_choice = if service.mode == Mode::Nat { 40 } else { 200 };
        if (first_choice..215).contains(&choice) {
            service.client_rules = match choice % 4 {
                0 => vec![rule(1, 0, false)],
                1 => vec![rule(1, 1, true)],
                2 => vec![rule(0, 8, true), rule(1, 1, false), rule(2, 0, true)],
                _ => vec![rule(0, bits, true), rule(0, 0, false)],
            };
        }
        if choice % 3 == 0 {
            service.client_lists =
                std::mem::take(&mut service.client_rules).iter().map(list_of_rule).collect();
        }
        if choice % 16 == 7 {
            service.blocked_clients = [rule(2, choice % 3, false)].into();
        }
        if let Some(persistence) = &mut service.persistence {
            persistence.prefix_len = NonZeroU8::new(bits - [0, 0, 1, 9][usize::from(choice % 4)]).unwrap();
        }
        if let Some(first) = service.backends.first_mut() {
            first.dead_policy =
                [Some(DeadBackendPolicy::Keep), Some(DeadBackendPolicy::Reset), None, None, None]
                    [usize::from(choice % 5)];
        }
    }
    plan
}

fn list_of_rule(rule: &ClientRule) -> ClientList {
    ClientList { networks: Arc::new(NetworkTree::new([(rule.network, rule.prefix_len)])), allow: rule.allow }
}

fn random_backend(rng: &mut Rng) -> BackendSpec {
    let weight = rng.choose(&[1, 1, 1, 2, 0]);
    BackendSpec {
        address_index: rng.byte(),
        second_port: rng.one_in_n_chance(3),
        weight,
        base_weight: if rng.one_in_n_chance(6) { rng.choose(&[0, 1, 2]) } else { weight },
        alive: !rng.one_in_n_chance(14),
    }
}

pub fn mutate_service(rng: &mut Rng, spec: &mut ServiceSpec) {
    for backend in &mut spec.backends {
        if rng.one_in_n_chance(5) {
            backend.weight = rng.choose(&[0, 1, 1, 2]);
        }
        if rng.one_in_n_chance(2) {
            backend.base_weight = backend.weight;
        }
        if rng.one_in_n_chance(if backend.alive { 15 } else { 2 }) {
            backend.alive = !backend.alive;
        }
    }
    if rng.one_in_n_chance(4) {
        spec.backends.push(random_backend(rng));
    }
    if rng.one_in_n_chance(5) && !spec.backends.is_empty() {
        let at = rng.random_below(spec.backends.len() as u64) as usize;
        spec.backends.remove(at);
    }
    if rng.one_in_n_chance(8) {
        spec.always_look_up_flows = !spec.always_look_up_flows;
    }
    if rng.one_in_n_chance(10) {
        spec.dead_backend = rng.byte();
    }
}
