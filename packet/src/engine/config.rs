//! Engine configuration.

use crate::port::PortConfig;

/// Initial configuration of an engine.
#[derive(Clone, Debug)]
pub struct EngineConfig {
    /// Interface on the network that the VIPs are on.
    pub service_interface: PortConfig,
    /// Interfaces on inside networks, at most
    /// [`MAX_INSIDE_NETWORKS`](crate::port::Port::MAX_INSIDE_NETWORKS).
    pub inside_interfaces: Vec<PortConfig>,
    /// Capacity of the flow table, from 1 to [`MAX_FLOWS`]. Each flow takes about 130 bytes. Memory
    /// for a 16th of the flows is allocated at start, and the rest on demand.
    pub max_flows: usize,
    /// Maximum number of flows added to the table per second. During a flood, packets beyond this
    /// rate cause no table writes.
    pub new_flows_per_second: u32,
    /// Per-process secret that keys the flow table's hash, so that an attacker cannot choose
    /// colliding flows. Backend selection does not depend on it.
    pub hash_seed: u64,
}

/// Largest supported number of tracked flows. Flows are numbered with 32 bits, and the hash table
/// that finds them must stay at most half full.
pub const MAX_FLOWS: usize = 1 << 26;

/// Default capacity of the flow table: about one million flows, or 130 MB when full.
pub const DEFAULT_MAX_FLOWS: usize = 1 << 20;

/// Default limit on new flows per second. Recording the flows that the eBPF program creates takes
/// about one CPU at this rate. The limit therefore keeps a flood from using more CPU time for that
/// work.
pub const DEFAULT_NEW_FLOWS_PER_SECOND: u32 = 500_000;
