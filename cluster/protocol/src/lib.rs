//! The cluster protocol: heartbeats, leases, Raft, VIP ownership and flow synchronisation.
//!
//! These are synchronous state machines with no thread, lock, socket, disk, clock or randomness of
//! their own. The driver (`cluster/driver`) and the simulator (`cluster/sim`) provide those.
//! `ARCHITECTURE.md` traces a configuration change and a failover through the source files.

#![forbid(unsafe_code)]

pub mod config;
pub mod consensus;
pub mod director;
pub mod flapping;
pub mod flowsync;
pub mod gossip;
mod handover;
pub mod lease;
pub mod pair;
pub mod raft;
pub mod redundancy;
pub mod store;
