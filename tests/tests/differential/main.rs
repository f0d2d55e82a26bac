//! Differential tests of the eBPF program against the user-space engine: for the same frames and
//! forwarding plans, both must produce the same verdicts, bytes and counters. One side is an engine
//! alone. The other side is the program (run through `BPF_PROG_TEST_RUN`), which passes (punts)
//! unsupported frames to a second engine.
//!
//! The tests need root. `KOMAINU_CASES=1000000` sets the number of cases per hook, and
//! `KOMAINU_SEED` repeats a failed run.
//!
//! | module | contents |
//! |---|---|
//! | `simulation` | both sides and their comparison |
//! | `network` | the simulated topology |
//! | `random_services` | random services and backends |
//! | `frames` | random frames |
//! | `slow_path_rules` | the frames that the program may punt; it must handle all others itself |
//! | `clock` | lease expiry and paused clocks |
//! | `build` | plan and frame builders, shared with the fuzz targets |
//! | `backend_changes` | changing one of 100 backends under 100,000 connections |
//! | `kernel_nat` | full NAT flows that the program creates: ports, SYN floods, expiry |
//! | `closed_ports` | SNAT ports of connections that closed on another node |
//! | `clients` | persistence and access lists in the program |
//! | `schedulers` | the frames that each setting punts in each mode, and round robin |
//! | `least_conn` | the loads that the program compares |
//! | `shares` | the limits on the frames that one service punts |
//! | `progress` | the counts of completed handshakes and dropped connections |
//! | `conversations` | the ways in which a connection ends, shared with the engine's tests |
//! | `cpus` | possible CPUs, and CPUs that come online later |
//! | `event_rings` | flow events from several CPUs, and full rings |
//! | `flow_cache` | flow cache entries whose flow has changed since they were written |
//! | `ebpf_program` | the program in isolation: loading, table growth, hashes |
//! | `flow_states` | both state machines against the table in the documentation |

// A failed setup step should fail the test, so helpers may call `unwrap`.
#![allow(clippy::unwrap_used)]

mod backend_changes;
#[path = "../../fuzz/src/build.rs"]
#[allow(dead_code, missing_docs, reason = "shared with the fuzz targets, which use the rest of it")]
mod build;
mod clients;
mod clock;
mod closed_ports;
#[path = "../../../packet/src/engine/tests/conversations.rs"]
mod conversations;
mod cpus;
mod ebpf_program;
mod event_rings;
mod flow_cache;
mod flow_states;
mod frames;
mod kernel_nat;
mod least_conn;
mod network;
mod progress;
mod random_services;
mod schedulers;
mod shares;
mod simulation;
mod slow_path_rules;

use std::env;

use komainu_packet::lane::kernel::program::Hook;
use komainu_tests::kit::Rng;

use simulation::Simulation;

/// Default number of test frames per eBPF hook, as used by `make test`. With fewer frames, some
/// outcomes would be too rare to pass the coverage check in `Simulation::report_coverage`.
const DEFAULT_FRAMES_PER_EBPF_HOOK: u64 = 48_000;
/// Number of frames per random scenario. It is large enough for flows to be created and tracked,
/// and then to lose their backend.
const FRAMES_PER_SCENARIO: u64 = 400;
/// Number of frames between forwarding plan changes.
const FRAMES_PER_FORWARDING_PLAN: u64 = 100;

#[test]
fn xdp_program_matches_the_user_space_engine() {
    compare_ebpf_with_engine(Hook::Xdp);
}

#[test]
fn tc_program_matches_the_user_space_engine() {
    compare_ebpf_with_engine(Hook::Tc);
}

fn number_from_env(name: &str) -> Option<u64> {
    env::var(name)
        .ok()
        .map(|v| v.parse().unwrap_or_else(|_| panic!("invalid {name}: expected a number, found {v:?}")))
}

fn compare_ebpf_with_engine(hook: Hook) {
    let cases = number_from_env("KOMAINU_CASES").unwrap_or(DEFAULT_FRAMES_PER_EBPF_HOOK);
    let seed = number_from_env("KOMAINU_SEED").unwrap_or(0x6b6f_6d61);
    let mut world = Simulation::new(hook);
    for history in 0..cases.div_ceil(FRAMES_PER_SCENARIO) {
        // Each scenario has its own seed, which a failure message reports.
        let seed = seed.wrapping_add(history);
        // Neighbouring seeds give one sequence, shifted by a value. Their scenarios would be nearly the same.
        let mut rng = Rng::with_state(Rng::new(seed).next_u64());
        world.begin_scenario(seed, &mut rng);
        for n in 0..FRAMES_PER_SCENARIO {
            if n % FRAMES_PER_FORWARDING_PLAN == 0 {
                world.mutate_and_install_forwarding_plan(&mut rng);
            }
            if rng.one_in_n_chance(50) {
                world.randomise_vip_group_lease(&mut rng);
            }
            world.compare_random_frame(&mut rng);
        }
        world.compare_counters();
    }
    world.report_coverage();
}
