//! A deterministic simulation of a whole cluster, in one thread and in virtual time, driven by one
//! seed.
//!
//! The nodes run the real Raft and lease state machines. The network drops, delays, duplicates and
//! reorders messages, and links are cut in one or both directions. Nodes are paused, killed and
//! restarted, lose unsynced writes, and have clocks that drift up to the allowed limit. The
//! invariants are checked after every event ([`check`]), and once the faults stop, the cluster must
//! recover within a deadline. The runs in [`history`] add faults that make histories diverge, and
//! those in `second_faults` check the service while faults last.

mod all_active;
pub mod check;
pub mod cli;
mod clients;
pub mod conditions;
mod disks;
#[cfg(test)]
mod eligibility;
pub mod event;
pub mod faults;
pub mod flow_sync;
pub mod history;
pub mod hooks;
mod lifecycle;
pub mod machine;
mod outputs;
mod pair_plan;
pub mod pairs;
mod pause_evidence;
pub mod plan;
mod quiet;
mod random;
mod rare_faults;
mod readiness;
#[cfg(test)]
mod restored_disk;
#[cfg(test)]
mod scenarios;
mod second_faults;
pub mod service_network;
mod threads;
pub mod time;
mod timing_change;
mod undetected_pause;
pub mod world;

pub use faults::{Violation, ViolationKind, run_fault_plan, run_seed};
pub use plan::FaultPlan;
pub use random::Random;
pub use world::World;
