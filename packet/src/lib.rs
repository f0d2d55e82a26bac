//! The packet engine and its data paths (`xdp`, `tc` and `af_packet`), which the code calls lanes.
//!
//! The inputs are frames, leases, and a [`plan::ForwardingPlan`], which is the complete forwarding
//! configuration at one revision. Leases are written on every renewal and checked against the clock
//! for every packet. The outputs are frames, counters and flow updates.
//!
//! This crate does not depend on gRPC, tokio, Raft or the cluster crate.

pub mod announce;
pub mod checksum;
pub mod clients;
pub mod counters;
pub mod drops;
pub mod engine;
pub mod flow;
pub mod hash;
mod hash_map;
mod heap;
pub mod lane;
pub mod lease;
mod lock;
pub mod maglev;
pub mod neighbour;
pub mod netlink;
pub mod network_tree;
pub mod plan;
pub mod port;
mod port_ranges;
mod prefetch;
pub mod reply_routes;
mod round_robin;
pub mod segment;
pub mod tables;
pub mod thread;
pub mod time;
pub mod transfer;
pub mod vip_routes;
pub mod wire;
