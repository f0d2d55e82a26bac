//! The capacities of the BPF maps.

/// The configurable map capacities. They are fixed when the eBPF program is loaded, except that the
/// flow table grows on demand up to its limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MapCapacities {
    /// The maximum number of flows, which take 130 bytes each. Further flows take the slow path.
    pub max_flows: u32,
    /// The initial capacity of the flow table.
    pub initial_flows: u32,
    /// The capacity of the flow table after it first grows, or 0 to allocate nothing in advance.
    /// The memory for this capacity is allocated in the background as soon as a 16th of the initial
    /// capacity is used. It can hold all half-open flows, so a SYN flood causes no further allocation.
    pub preallocated_flows: u32,
    /// The maximum number of routes.
    pub max_routes: u32,
    /// The maximum number of neighbours.
    pub max_neighbours: u32,
}

impl Default for MapCapacities {
    fn default() -> MapCapacities {
        MapCapacities {
            max_flows: crate::engine::DEFAULT_MAX_FLOWS as u32,
            initial_flows: 1 << 14,
            preallocated_flows: 1 << 17,
            max_routes: 1 << 16,
            max_neighbours: 1 << 16,
        }
    }
}

/// The maximum number of memory blocks for Maglev tables (128 million slots in total). The largest
/// supported configuration needs a fifth of these slots. Usage doubles while services keep their
/// previous tables, and doubles again during a configuration update.
pub(crate) const MAX_MAGLEV_TABLE_MEMORY_BLOCKS: u32 = 2048;

/// The maximum number of memory blocks for address lists (512 MiB in total). 500,000 unrelated IPv6 addresses need a
/// fifth of them, and twice that during an update.
pub(crate) const MAX_NETWORK_TREE_MEMORY_BLOCKS: u32 = 256;

/// The maximum number of memory blocks for VIP hash tables (a million buckets in total). Each
/// service, address and `nat-transparent` backend needs two to four buckets.
pub(crate) const MAX_VIP_TABLE_MEMORY_BLOCKS: u32 = 1024;

/// The BPF maps `host` and `local` each hold at most this many of the host's own addresses. If the
/// host has more addresses, replies to the host take the slow path.
pub(crate) const MAX_HOST_ADDRESSES: u32 = 4096;
