//! Random services and backends, and random changes to them.

use crate::build::{BackendSpec, ServiceSpec};
use crate::rng::Rng;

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
    ServiceSpec { track_tcp: spec.dead_backend < 30, persistent: spec.dead_backend >= 232, ..spec }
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
