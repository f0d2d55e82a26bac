//! A deterministic simulation of a whole cluster, in one thread and in virtual time, driven by one
//! seed.
//!
//! The nodes run the real Raft and lease state machines. The network drops, delays, duplicates and
//! reorders messages, and links are cut in one or both directions. Nodes are paused, killed and
//! restarted, lose unsynced writes, and have clocks that drift up to the allowed limit. The
//! invariants are checked after every event ([`check`]), and once the faults stop, the cluster must
//! recover within a deadline. The runs in [`history`] add faults that make histories diverge, and
//! those in `second_faults` check the service while faults last. The runs in [`networks`] cut the networks of
//! the groups, and run the real judge of the networks on each balancer.

#![forbid(unsafe_code)]
#![cfg_attr(not(test), allow(dead_code, reason = "the scenarios in the tests use more of the world"))]

mod all_active;
mod check;
mod cli;
mod clients;
mod conditions;
mod disks;
#[cfg(test)]
mod eligibility;
mod event;
mod faults;
mod flow_sync;
mod history;
mod hooks;
mod interleaved_lease;
mod lifecycle;
mod machine;
mod networks;
mod outputs;
mod pair_plan;
mod pairs;
mod pause_evidence;
mod plan;
mod quiet;
mod random;
mod rare_faults;
mod readiness;
#[cfg(test)]
mod restored_disk;
#[cfg(test)]
mod scenarios;
mod second_faults;
mod service_network;
mod threads;
mod time;
mod timing_change;
mod undetected_pause;
mod world;

use std::process::ExitCode;

fn main() -> ExitCode {
    ExitCode::from(cli::main(std::env::args().skip(1)))
}
