//! Keys and values of the BPF maps: all data that the eBPF program and user space share. `build.rs`
//! generates a C header from the structures in this file and from the constants that are plain
//! numbers.
//!
//! | Writer | Data |
//! |---|---|
//! | user space | `shared` (except `misdirected` in the leases, and the parts below), `places`, `slots`, `filters`, `routes`, `neighbours`, `host`, `local`, `returning`, `closed_ports` |
//! | the eBPF program | `cpus`, `more_traffic`, `seen`, `more_seen`, `large_events`, `news`, and `last_seen` of flows |
//! | both | `pool`, `names`, `cpu_flows`, `loads`, and `syns`, `service_counters` and `punt_queue` in `shared` |
//!
//! User space may write any flow, and only user space removes flows. The eBPF program creates
//! offloaded flows in the records that it was granted, and updates their state.
//!
//! Conventions:
//! - User space accesses shared memory in aligned 8-byte words, so a concurrent reader never sees
//!   half of a word.
//! - Addresses have 16 bytes. IPv4 addresses are stored as IPv4-mapped IPv6 addresses.
//! - Ports have two bytes in network byte order.
//! - Times are nanoseconds of `CLOCK_BOOTTIME`.
//! - Reserved fields are zero.
//! - Backends and services are identified by the numbers of their states in the engine.

use std::net::{IpAddr, Ipv6Addr, SocketAddr};

use crate::drops::Reason;
use crate::engine::Event;
use crate::flow;
use crate::netlink::is_proxy_address;
use crate::plan::{MAX_GROUPS, MAX_SERVICES};
use crate::port::Port;
use crate::wire::ethernet::Mac;

/// Plain data: a `repr(C)` type without padding for which every bit pattern is valid.
///
/// # Safety
/// The implementing type must have all of these properties.
pub unsafe trait Plain: Copy + 'static {
    /// Returns the value with all bits zero.
    fn zeroed() -> Self {
        // SAFETY: every bit pattern is valid.
        unsafe { std::mem::zeroed() }
    }

    /// Reads a value from `bytes`. Returns `None` if their length is not the size of the type.
    fn from_bytes(bytes: &[u8]) -> Option<Self> {
        // SAFETY: the length was checked, the read is unaligned, and every bit pattern is valid.
        (bytes.len() == size_of::<Self>()).then(|| unsafe { std::ptr::read_unaligned(bytes.as_ptr().cast()) })
    }
}

// SAFETY: integers and arrays of integers have no padding and no invalid bit patterns.
unsafe impl Plain for u32 {}
// SAFETY: as above.
unsafe impl Plain for u64 {}
// SAFETY: as above.
unsafe impl Plain for [u8; 16] {}
// SAFETY: as above. This type is used for file descriptor numbers.
unsafe impl Plain for i32 {}

/// Declares `repr(C)` structures without padding. The syntax is
/// `RustName as c_name: size { fields }`.
macro_rules! plain {
    ($($(#[$meta:meta])* $name:ident as $c:ident: $size:literal { $($(#[$field_meta:meta])* $field:ident: $type:ty),+ $(,)? })+) => { $(
        $(#[$meta])*
        #[repr(C)]
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
        pub struct $name { $($(#[$field_meta])* pub $field: $type),+ }

        const _: () = assert!(size_of::<$name>() == $size);
        // There is no padding if the sizes of the fields add up to the size of the structure.
        const _: () = assert!(0 $(+ size_of::<$type>())+ == $size);
        // SAFETY: `repr(C)`, made of integers and arrays of them, and without padding as just
        // asserted.
        unsafe impl Plain for $name {}
    )+ };
}

/// Maximum number of interfaces, including the service interface.
pub const MAX_INTERFACES: usize = 128;
const _: () = assert!(MAX_INTERFACES == Port::MAX_INTERFACES && MAX_INTERFACES <= PORT_ANY as usize);
/// The length of [`Config::port_hints`].
pub const PORT_HINTS: usize = 256;
/// The length of [`Config::plain_service_hints`], and the multiplier that spreads services over it.
pub const PLAIN_HINTS_LOG2: u32 = 9;
pub const PLAIN_HINTS: usize = 1 << PLAIN_HINTS_LOG2;
pub const PLAIN_HINT_FACTOR: u32 = 0x9e3779b1;
/// The number of routing tables in the eBPF program. Each one serves the VIPs whose replies take the
/// same routes.
pub const ROUTE_TABLES: u32 = 256;
/// The routing table of the VIPs that have neither a gateway nor a source rule.
pub const MAIN_ROUTE_TABLE: u32 = 0;
/// A routing table that stays empty, so that the engine finds the next hop of every reply.
pub const EMPTY_ROUTE_TABLE: u32 = ROUTE_TABLES - 1;
/// The length of the lease array, which has one element for each VIP group.
pub const LEASE_ARRAY_LEN: u32 = 256;
const _: () = assert!(LEASE_ARRAY_LEN as usize == MAX_GROUPS);
/// Capacity of the eBPF program's backend array. Traffic of a backend whose index does not fit is
/// forwarded in user space.
pub const BACKENDS: u32 = 1 << 14;
/// The number of backends whose traffic counters every possible CPU has from the start.
pub const INITIAL_BACKEND_COUNTERS: u32 = 1 << 8;
/// The number of HyperLogLog flow counters ([`Seen`]) that are allocated at startup. Each one
/// serves one backend.
pub const INITIAL_FLOW_ESTIMATES: u32 = 1 << 10;
/// Capacity of the eBPF program's service array. It is twice the maximum number of services,
/// because a removed service keeps its element while flows still refer to it.
pub const SERVICE_ARRAY_LEN: u32 = 8192;
const _: () = assert!(SERVICE_ARRAY_LEN as usize == 2 * MAX_SERVICES);
/// The number of sources that share the queue to the engine (`punt.h`). The services come first,
/// and the addresses that receive fragments last.
pub const PUNT_SOURCES: u32 = FIRST_FRAGMENT_SOURCE + FRAGMENT_SOURCES;
pub const FIRST_FRAGMENT_SOURCE: u32 = SERVICE_ARRAY_LEN + 256;
pub const FRAGMENT_SOURCES: u32 = 1024;
/// The number of Maglev slots in a [`SlotLine`], which fills one cache line.
pub const MAGLEV_SLOTS_PER_LINE: usize = 16;
/// The eBPF program runs `least_conn` for a service with at most this many usable backends. Every new flow
/// reads the load of each, so the limit bounds the time for one packet.
pub const MAX_COMPARED_BACKENDS: u32 = 256;
/// The number of [`WeightedBackend`]s in a [`SlotLine`].
pub const WEIGHTED_BACKENDS_PER_LINE: usize = 8;
const _: () = assert!(WEIGHTED_BACKENDS_PER_LINE * size_of::<WeightedBackend>() == size_of::<SlotLine>());
/// The maximum number of flow filters. A flow filter is a bitmap of flow hashes, which the eBPF
/// program checks before a flow table lookup. A service uses one filter if it tracks only some of
/// its flows.
pub const MAX_FLOW_FILTERS: u32 = 256;
/// The size of one flow filter (a bitmap of flow hashes), in cache lines of type [`FilterLine`].
pub const LINES_PER_FLOW_FILTER: u32 = 128;
/// The maximum number of buckets that a lookup of a [`VipKey`] probes in the VIP hash table.
pub const MAX_VIP_TABLE_PROBES: u32 = 16;
/// Flag in [`VipCell::used`]: this hash table bucket is occupied.
pub const VIP_CELL_USED: u32 = 1;
/// Flag in [`VipCell::used`]: another key hashes to this bucket but is stored in a later one, so a
/// lookup must continue probing.
pub const VIP_CELL_HAS_COLLISION: u32 = 2;
/// The maximum number of networks that a [`RouteSummary`] can list as exceptions to the default
/// route.
pub const MAX_SUMMARY_NETWORKS: usize = 7;
/// Number of words in the Bloom filter [`Config::host`].
pub const HOST_BLOOM_FILTER_WORDS: usize = 8;
/// The number of secret keys for hashing flow tuples.
pub const FLOW_HASH_KEY_COUNT: usize = 11;
pub const FLOWS_PER_BLOCK_LOG2: u32 = 14;
/// The eBPF flow table is allocated in blocks, and each block stores this many flows.
pub const FLOWS_PER_BLOCK: u32 = 1 << FLOWS_PER_BLOCK_LOG2;
pub const CACHE_LINES_PER_BLOCK_LOG2: u32 = 12;
/// The number of 64-byte flow cache buckets per allocation block of the eBPF flow table. Each block
/// holds its flow records first, followed by these buckets and by the origins of its flows.
pub const CACHE_LINES_PER_BLOCK: u32 = 1 << CACHE_LINES_PER_BLOCK_LOG2;
pub const ORIGINS_PER_LINE: u32 = 16;
pub const ORIGIN_LINES_PER_BLOCK: u32 = 1 << (FLOWS_PER_BLOCK_LOG2 - 4);
const _: () = assert!(ORIGIN_LINES_PER_BLOCK * ORIGINS_PER_LINE == FLOWS_PER_BLOCK);
/// The distances from a flow's SYN at which the positions "unclear" and "far" begin (`flow/origin.rs`). The gap
/// exceeds the data that Linux keeps in flight by default.
pub const MIN_UNCLEAR_DISTANCE: u32 = 1 << 23;
pub const MIN_FAR_DISTANCE: u32 = 1 << 24;
/// A SYN counts as earlier than a flow's own up to this distance. Linux counts that far in 17 s.
pub const EARLIER_SYN_DISTANCE: u32 = 1 << 28;
/// The origin of a UDP flow is a time in ticks of 2^26 ns, or about 67 ms.
pub const ORIGIN_TIME_SHIFT: u32 = 26;
/// The TTL with which the balancers send their probes of a VIP. Clients start at 64, 128 or 255, so none of
/// them arrives within [`MAX_VIP_PROBE_HOPS`] of it.
pub const VIP_PROBE_TTL: u8 = 200;
pub const MAX_VIP_PROBE_HOPS: u8 = 8;
/// The size of the largest IPv4 packet that has a length field, with its Ethernet header.
pub const MAX_ORDINARY_FRAME_LEN: u32 = 65535 + 14;
/// Number of flow cache entries in a [`ShortcutLine`].
pub const CACHE_ENTRIES_PER_LINE: usize = 7;
/// Mask that extracts the flow cache's generation number from [`ShortcutLine::until`]. The
/// generation changes whenever the cache is resized (`age` in [`encode_flow_cache_size`]).
pub const CACHE_GENERATION_MASK: u64 = 0x1e;
/// A flow cache entry packs several fields into 64 bits. This is the bit offset of the field that
/// holds the flow key.
pub const CACHE_ENTRY_KEY_SHIFT: u32 = 27;
/// A flow cache entry identifies its service by a small number, the service tag. This is the number
/// of possible tags, including 0, which means "no tag".
pub const SERVICE_TAG_COUNT: u32 = 1 << 10;
/// The number of flow tuples that one bucket ([`Line`]) of the flow hash table holds.
pub const INDEX_SLOTS_PER_LINE: usize = 7;
pub const INDEX_LINES_PER_BLOCK_LOG2: u32 = 14;
/// The flow hash table is allocated in blocks of this many buckets.
pub const INDEX_LINES_PER_BLOCK: u32 = 1 << INDEX_LINES_PER_BLOCK_LOG2;
/// The maximum number of consecutive buckets of the flow hash table that a lookup probes.
pub const MAX_FLOW_INDEX_PROBES: u32 = 8;
/// User space preallocates flow table records for each CPU, so that the eBPF program can create
/// flows. This is the maximum number of such records per CPU, and it equals the limit on half-open
/// flows.
pub const MAX_RESERVED_RECORDS_PER_CPU: usize = 8192;
/// The number of flow events in the ring that each CPU starts with.
pub const SMALL_EVENT_RING_LEN: usize = 1 << 11;
/// The number of flow events in the ring that a busy CPU gets. It holds the events of all flows that
/// a CPU may create before the engine renews its quota.
pub const LARGE_EVENT_RING_LEN: usize = 1 << 15;
/// Base-2 logarithm of the limit on [`VipEntry::client_boundary_count`].
pub const CLIENT_BOUNDARIES_LOG2: u32 = 13;
/// The most [`ClientListReference`]s of a service.
pub const MAX_LIST_REFERENCES: usize = 514;
/// The layout of a [`NetworkTreeNode`], which `network_tree.rs` explains.
pub const TREE_RANGES_PER_NODE: usize = 8;
pub const TREE_IS_NODE: u32 = 0x80000000;
pub const TREE_SEARCHES_NEXT_WORD: u32 = 0x40000000;
/// The most nodes that a search reads. Eight levels for each word of an address hold 8 million networks.
pub const MAX_TREE_DEPTH: u32 = 32;
/// Number of HyperLogLog registers in each window of [`Seen`].
pub const HYPERLOGLOG_REGISTERS: usize = 256;
/// The number of untracked SYNs whose completion one CPU awaits in the modes `dsr` and `tunnel`.
pub const PENDING_HANDSHAKES: usize = 1 << PENDING_HANDSHAKES_LOG2;
pub const PENDING_HANDSHAKES_LOG2: u32 = 10;
/// The times of those SYNs are stored in ticks of 2^28 ns, or about a quarter of a second.
pub const HANDSHAKE_TIME_SHIFT: u32 = 28;
/// For this many ticks, no other SYN replaces a pending one.
pub const HANDSHAKE_HOLD_TICKS: u8 = 4;
/// The number of entries in the table of accepted connections (`engine/progress/accepted.rs`).
pub const ACCEPTED_TABLE_LEN: u32 = 8192;
/// One connection in 2^6 uses the upper half of that table.
pub const ACCEPTED_SAMPLE_LOG2: u32 = 6;
/// This bit is set in an entry of that table until the connection ends.
pub const ACCEPTED_IS_OPEN: u64 = 1;
/// The factor of the multiplicative hash that indexes pending handshakes and accepted connections.
pub const PROGRESS_HASH_FACTOR: u32 = 0x9e3779b1;
/// The number of entries in the table of untracked SYNs (`engine/syn_table.rs`).
pub const SYN_TABLE_LEN: u32 = 8192;
/// That table stores times in units of 2^20 ns, or about a millisecond.
pub const SYN_TIME_SHIFT: u32 = 20;
/// The size of the table of closed SNAT ports (`engine/closed_ports.rs`), in words of four ports.
pub const CLOSED_PORT_WORDS: u32 = 1 << 19;
/// That table stores times in ticks of 2^30 ns, or about a second.
pub const CLOSED_PORT_TIME_SHIFT: u32 = 30;
/// A mark in that table is valid if its time is at most this many ticks ahead.
pub const MAX_CLOSED_PORT_TICKS: u16 = 60;
/// A backend's first payload is quick if it follows the previous packet within this many nanoseconds.
pub const QUICK_RESPONSE_NS: i64 = 400000000;
pub const MAX_EVENT_COUNTERS: usize = 16;
pub const MAX_DROP_COUNTERS: usize = 48;
/// The sequence number of the SYN with which the engine probes an inherited connection. Only the bits in
/// the mask are fixed.
pub const PROBE_SEQUENCE_NUMBER: u32 = 0x6b6d696e;
pub const PROBE_SEQUENCE_MASK: u32 = 0x7fffffff;
pub const MAX_PUNT_COUNTERS: usize = 32;
const _: () = assert!(Event::ALL.len() <= MAX_EVENT_COUNTERS && Reason::ALL.len() <= MAX_DROP_COUNTERS);
pub const VIP_CELLS_PER_BLOCK_LOG2: u32 = 10;
/// The hash table of VIPs (the BPF map `places`) is allocated in blocks, and each block holds this
/// many buckets.
pub const VIP_CELLS_PER_BLOCK: u32 = 1 << VIP_CELLS_PER_BLOCK_LOG2;
pub const MAGLEV_LINES_PER_BLOCK_LOG2: u32 = 12;
/// The number of cache lines of Maglev slots in one memory block of the BPF map `slots`.
pub const MAGLEV_LINES_PER_BLOCK: u32 = 1 << MAGLEV_LINES_PER_BLOCK_LOG2;
pub const TREE_NODES_PER_BLOCK_LOG2: u32 = 15;
/// The number of nodes in one memory block of the BPF map `trees`. The blocks are large, because older kernels wait
/// for an RCU grace period whenever they add one.
pub const TREE_NODES_PER_BLOCK: u32 = 1 << TREE_NODES_PER_BLOCK_LOG2;

plain! {
    /// A network interface of the data path.
    PortCell as port: 32 {
        /// The MAC address as a [`mac_word`], or 0 if no interface is configured at this position.
        mac: u64,
        ifindex: u32,
        /// For `tc`: the index of the device that delivers slow-path frames to user space. If it is
        /// 0, such frames are dropped.
        punt_device: u32,
        /// Size of the largest IP packet that may be sent on this interface.
        mtu: u32,
        /// 1 if the XDP program runs in generic mode on this interface, and otherwise 0.
        is_xdp_generic: u32,
        /// 1 if a tc program takes the local proxy's frames over from XDP on this interface. If it is 0,
        /// XDP passes them to user space.
        has_proxy_redirect: u32,
        reserved: u32,
    }
    /// An IP network as a prefix and a mask. Both fields cover a whole IPv4 address, but only the
    /// first 63 bits of an IPv6 address. A `prefix` with bits outside `mask` matches no address.
    Network as network: 16 {
        mask: u64,
        prefix: u64,
    }
    /// The route summary of one address family: the default next hop, and the networks that have
    /// more specific routes.
    RouteSummary as paths: 128 {
        /// The default next hop as a [`Hop::word`]. If it is 0, the eBPF program uses the BPF map
        /// `routes`.
        default_hop: u64,
        reserved: u64,
        networks: [Network; MAX_SUMMARY_NETWORKS],
    }
    /// Global settings of the eBPF program, at the start of `struct shared`.
    Config as config: 7488 {
        /// The interfaces, indexed by [`Port`]. Most machines use only the first two, which share a
        /// cache line.
        ports: [PortCell; MAX_INTERFACES],
        reserved2: [u64; 8],
        /// A combination of the `CONFIG_*` flags.
        flags: u32,
        /// The index of the network device that leads to the local HTTP proxy. If it is 0, the proxy's
        /// frames go through user space.
        host_device: u32,
        /// A random number by which the tc hook recognises the frames that XDP has rewritten for the proxy
        /// (`proxy.h`). Other hosts do not know it.
        proxy_note_key: u32,
        reserved0: u32,
        /// Maximum age of a cached clock reading. If it is 0, the eBPF program reads the clock for
        /// every packet (see `clock.h`).
        slack: u64,
        /// The location and hash seed of the active VIP hash table, encoded by
        /// [`encode_plan_location`].
        plan: u64,
        /// The location, size and resize state of the flow hash table, encoded by
        /// [`encode_flow_index_state`].
        index: u64,
        /// The size and generation of the flow cache, encoded by [`encode_flow_cache_size`].
        lines: u64,
        /// Minimum age of a flow before it gets a flow cache entry.
        shortcut_delay: u64,
        /// Rate limit on packets to closed ports. Each CPU passes at most this many to user space
        /// per timer tick.
        refusals: u64,
        /// Secret keys for hashing flow tuples.
        secrets: [u64; FLOW_HASH_KEY_COUNT],
        reserved1: [u64; 5],
        /// A Bloom filter of the host's own addresses.
        host: [u64; HOST_BLOOM_FILTER_WORDS],
        /// The probable [`Port`] of each interface index, modulo [`PORT_HINTS`]. The eBPF program
        /// searches `ports` only if the hint is wrong.
        port_hints: [u64; PORT_HINTS],
        /// One plus the probable position in the VIP table of each service with
        /// [`ENTRY_IS_PLAIN_SERVICE`], by a hash of its address and port.
        plain_service_hints: [u16; PLAIN_HINTS],
    }
    /// A key in the VIP hash table, in which the eBPF program looks up a packet's address, port and
    /// protocol.
    VipKey as vip_key: 20 {
        address: [u8; 16],
        /// The TCP or UDP port. In the key of a port range, this field holds an index instead. The
        /// index refers to the sorted port ranges of this address and protocol.
        port: [u8; 2],
        protocol: u8,
        /// One of the `KIND_*` constants.
        kind: u8,
    }
    /// A value in the VIP hash table. Which fields are used depends on the key's kind.
    VipEntry as vip_entry: 104 {
        group: u32,
        service: u32,
        backend: u32,
        /// A combination of the `ENTRY_*` flags.
        flags: u16,
        /// One of the `MODE_*` constants.
        mode: u8,
        /// For an address of a VIP group or a service: the interface on which ARP and neighbour
        /// discovery are answered for the address, or [`PORT_ANY`].
        port: u8,
        /// The position of the current Maglev table in the BPF map `slots`, in cache lines.
        /// `current_size` is the table's number of slots.
        current: u32,
        current_size: u32,
        /// The position of the base (previous) Maglev table, in cache lines. `base_size` is the
        /// table's number of slots, or 0 if there is no base table.
        base: u32,
        base_size: u32,
        /// The service's VIP, which becomes the source address of replies.
        vip: [u8; 16],
        /// The service's port, or the first port of a range.
        vip_port: [u8; 2],
        /// The last port of a range.
        last_port: [u8; 2],
        /// The service's cluster-wide ID.
        id: u32,
        /// The eBPF program may reuse a closing flow's entry for a new SYN only within this idle
        /// time. After a longer idle time, user space may be about to remove the entry.
        reopen: u64,
        /// The first SNAT address of a full-NAT service with [`ENTRY_CREATES_FLOWS`].
        snat: [u8; 16],
        /// The number of the service's SNAT addresses. If there are several, the BPF map `slots`
        /// stores them from cache line `snat_lists_line` on. The map has one address list for each
        /// backend network ([`BackendCell::sources`]). Each address takes four 32-bit words.
        snat_count: u32,
        snat_lists_line: u32,
        /// The service's tag in flow cache entries, below [`SERVICE_TAG_COUNT`]. If it is 0, the
        /// service does not use the flow cache.
        service_tag: u32,
        /// Base-2 logarithm of the maximum lifetime of a flow cache entry in nanoseconds.
        tick: u8,
        /// 1 if the access list consists of [`ClientListReference`]s instead of boundaries.
        has_list_references: u8,
        /// The length of the list of blocked clients. It follows the access list, and has its format.
        block_boundary_count: u16,
        /// The position of the service's access list in the BPF map `slots`, in cache lines. The
        /// list holds the ascending addresses at which the verdict changes, starting from "denied".
        /// Each address is a 128-bit number in little-endian byte order.
        client_boundaries_line: u32,
        client_boundary_count: u16,
        /// The prefix length that identifies a client of a service with [`ENTRY_HAS_PERSISTENCE`].
        persistence_prefix_len: u8,
        /// 1 if the eBPF program runs `least_conn`. The current table then holds `current_size`
        /// [`WeightedBackend`]s.
        compares_loads: u8,
    }
    /// A bucket of the VIP hash table, which uses linear probing.
    VipCell as vip_cell: 128 {
        key: VipKey,
        /// A combination of the `VIP_CELL_*` flags, or 0 if the bucket is free.
        used: u32,
        entry: VipEntry,
    }
    /// One cache line of Maglev table slots.
    SlotLine as slot_line: 64 {
        /// Each Maglev slot is encoded as described by the `SLOT_*` constants.
        slots: [u32; MAGLEV_SLOTS_PER_LINE],
    }
    /// One of the address lists that decide whether a client may connect. It has the size of a boundary.
    ClientListReference as client_list_reference: 16 {
        /// The position of the list's tree in the BPF map `trees`.
        first_node: u32,
        /// The index of the tree's root.
        root: u32,
        /// 1 if the list denies its clients, and 0 if it allows them.
        denies: u32,
        is_ipv4: u32,
    }
    /// A node of an address list's tree.
    NetworkTreeNode as network_tree_node: 64 {
        ends: [u32; TREE_RANGES_PER_NODE],
        values: [u32; TREE_RANGES_PER_NODE],
    }
    /// A backend that `least_conn` may select. A weight of 0 ends the list.
    WeightedBackend as weighted_backend: 8 {
        number: u32,
        weight: u32,
    }
    /// The load of a backend. See `engine/shared_loads.rs`.
    Load as load: 24 {
        offset: u64,
        changes: u64,
        credit: u64,
    }
    /// The load and the weight of a backend.
    LoadRatio as load_ratio: 8 {
        open: u32,
        weight: u32,
    }
    BackendCell as backend: 64 {
        /// The next hop to the backend, as a [`Hop::word`].
        hop: u64,
        address: [u8; 16],
        /// The backend's port, or 0 to keep the client's destination port.
        port: [u8; 2],
        /// A combination of the `BACKEND_*` flags.
        flags: u8,
        /// One bit for each state in which a flow adds to the backend's [`Load`]. It is 0 unless the eBPF
        /// program runs `least_conn` for the service.
        load_states: u8,
        service: u32,
        /// The backend's cluster-wide ID.
        id: u32,
        /// Locates the list of SNAT addresses for this backend, if the service has several. It is
        /// an offset into the BPF map `slots`, in cache lines. The offset is valid only while
        /// `snat_lists_owner` equals `snat_lists_line` in the service's [`VipEntry`].
        sources: u32,
        snat_lists_owner: u32,
        /// The egress interface's MTU minus the path MTU of the tunnel to this backend, in bytes.
        mtu_reduction: u32,
        /// The outer source address of packets that are encapsulated for this backend
        /// ([`Hop::with_encapsulation`]).
        tunnel_source: [u8; 16],
    }
    ServiceCell as service: 64 {
        /// A combination of the `SERVICE_*` flags.
        flags: u32,
        group: u32,
        vip: [u8; 16],
        port: [u8; 2],
        reserved0: u16,
        /// The index of the service's flow filter, plus one. The filter is a bitmap of the hashes
        /// of tracked flows. 0 means that there is no filter, so every packet needs a flow table
        /// lookup.
        filter: u32,
        /// The routing table for the service's replies, below [`ROUTE_TABLES`].
        route_table: u32,
        reserved: [u32; 7],
    }
    /// One cache line of a flow filter. A filter has one bit for each value of the upper 16 bits of
    /// the flow hash. The bit is set if a flow with such a hash may be tracked.
    FilterLine as filter_line: 64 {
        bits: [u64; 8],
    }
    /// The lease of one VIP group. The layout must match the cells in `lease.rs`.
    LeaseCell as lease: 64 {
        /// The VIP group's ID + 1, or 0 if the cell is free.
        group: u64,
        epoch: u64,
        answer_until: u64,
        forward_until: u64,
        misdirected: u64,
        /// Until this time, a reply without a flow is passed to the engine instead of being dropped.
        handover_until: u64,
        reserved: [u64; 2],
    }
    /// The key that identifies a flow in the client's packets.
    FlowKey as flow_key: 24 {
        client: [u8; 16],
        /// The flow's service number and, for a port range, its destination port.
        /// [`encode_service_and_port`] encodes the value.
        service: u32,
        client_port: [u8; 2],
        reserved: u16,
    }
    /// The record of one tracked flow in the eBPF flow table. Once the flow is inserted, only
    /// `last_seen`, `marks`, and the word with `flags`, `progress` and `snat_port` may change. A
    /// removed flow's record is reused only after an RCU grace period.
    FlowTableRecord as flow: 64 {
        /// The time of the flow's last packet. If the lowest bit is set, the flow is in the flow
        /// cache, and the value is instead the time at which its cache entry expires.
        last_seen: u64,
        backend: u32,
        /// The low bits hold the `FLOW_*` flags. The remaining bits hold a version counter that
        /// every state change increments.
        flags: u8,
        /// The connection state, encoded by [`crate::flow::FlowEntry::encoded_state`].
        progress: u8,
        snat_port: [u8; 2],
        snat: [u8; 16],
        client: [u8; 16],
        /// The flow's service, encoded by [`encode_service_and_port`]. The value [`NOBODY`] marks a
        /// placeholder record, which reserves a SNAT address and port until the flow itself is
        /// inserted.
        service: u32,
        client_port: [u8; 2],
        /// The IP protocol. It is set only for flows with a SNAT port.
        protocol: u8,
        /// A combination of the `FLOW_MARK_*` flags.
        marks: u8,
        /// The index of this record, which flow events pass on to the engine.
        number: u32,
        /// Hash of the address tuple in the backend's replies.
        reply_hash: u32,
    }
    /// The origins of the flows in consecutive records ([`crate::flow::FlowOrigin`]). Established packets do not
    /// read them, and the record itself has no room.
    OriginLine as origin_line: 64 {
        origins: [u32; 16],
    }
    /// One bucket of the flow hash table. It fills one cache line.
    Line as line: 64 {
        /// The number of flow tuples that hash to this bucket but have overflowed into later
        /// buckets.
        displaced: u64,
        /// Each occupied element holds the hash of a flow tuple in its upper 32 bits, and one plus
        /// the index of the flow's record in its lower 32 bits. A free element is 0.
        slots: [u64; INDEX_SLOTS_PER_LINE],
    }
    /// One bucket of the flow cache (`shortcut.h`). It fills one CPU cache line.
    ShortcutLine as shortcut_line: 64 {
        /// The time at which the flows cached in this bucket expire. The bits
        /// [`CACHE_GENERATION_MASK`] hold the cache's generation number from
        /// [`encode_flow_cache_size`].
        until: u64,
        /// The flow cache entries of this bucket, where 0 is a free entry. An entry packs the flow
        /// key, the service tag, the index of the SNAT port and the backend's index. Key bits that
        /// follow from the bucket number are not stored.
        shortcuts: [u64; CACHE_ENTRIES_PER_LINE],
    }
    /// A key in the longest-prefix-match map `routes`.
    RouteKey as route_key: 24 {
        /// The prefix length, which covers the 32 bits of `table` and a part of the 128-bit address.
        prefix_len: u32,
        table: u32,
        address: [u8; 16],
    }
    NeighbourKey as neighbour_key: 20 {
        address: [u8; 16],
        /// The interface, as the number of its [`Port`].
        port: u32,
    }
    /// A key in the map of returning clients, which mirrors the engine's persistence table.
    ReturningClient as returning_client: 24 {
        /// The client's address with all bits after the prefix cleared.
        network: [u8; 16],
        /// The service's cluster-wide ID.
        service_id: u32,
        prefix_len: u32,
    }
    /// The backend of a [`ReturningClient`].
    PersistentBackend as persistent_backend: 8 {
        number: u32,
        /// The backend's cluster-wide ID, which shows whether `number` still belongs to it.
        id: u32,
    }
    /// One CPU's traffic counters for one backend. A GSO frame is counted as its individual
    /// segments.
    Traffic as traffic: 64 {
        packets: u64,
        /// Bytes sent to the backend, counted at the IP layer.
        bytes: u64,
        /// Packets sent from the backend to clients.
        return_packets: u64,
        return_bytes: u64,
        new_flows: u64,
        /// This field and the following ones have the same meaning as in
        /// [`ConnectionProgress`](crate::counters::ConnectionProgress). Those of 32 bits wrap around.
        handshakes: u64,
        responses: u32,
        quick_responses: u32,
        dropped: u32,
        unobserved: u32,
    }
    /// A HyperLogLog estimate of how many untracked flows a backend has. See `engine/flow_estimator.rs`.
    Seen as seen: 528 {
        /// The time at which the current HyperLogLog counting window ends. `window` is that
        /// window's sequence number.
        until: u64,
        window: u64,
        /// The current window's registers are at index `window & 1`, and the previous window's at
        /// the other index.
        registers: [[u8; HYPERLOGLOG_REGISTERS]; 2],
    }
    /// A CPU's cached clock reading. See `clock.h`.
    Clock as clock: 64 {
        now: u64,
        /// The value of jiffies just before the clock was read.
        ticks: u64,
        /// The number of frames that have used this cached clock reading.
        uses: u64,
        /// The time, in jiffies, at which this CPU last passed a closed-port packet to user space.
        /// `refused` counts such packets within that jiffy.
        refused_at: u64,
        refused: u64,
        /// The same for the refusals and repeated SYNs that this CPU passed to user space.
        failed_at: u64,
        failed: u64,
        /// Not 0 while a program on this CPU uses its grant or its ring of events. See `make.h`.
        is_changing_flow: u32,
        /// The source that is charged if the current frame is punted. See `punt.h`.
        punt_source: u32,
    }
    /// One CPU's frame and flow counters.
    Tally as tally: 1024 {
        clock: Clock,
        /// Event counters, in the order of [`Event::ALL`].
        events: [u64; MAX_EVENT_COUNTERS],
        /// Drop counters, in the order of [`Reason::ALL`].
        drops: [u64; MAX_DROP_COUNTERS],
        /// Counters of the frames that were passed to user space, in the order of [`Punt::ALL`].
        punts: [u64; MAX_PUNT_COUNTERS],
        /// The number of flows that this CPU has created or reopened.
        made: u64,
        /// The number of reserved flow records that this CPU has used. Reopening a flow needs no
        /// new record.
        taken: u64,
        /// The number of preallocated flow records that this CPU has claimed but not used, because
        /// inserting the flow failed.
        abandoned_records: u64,
        /// The number of frames that were dropped because their source had used up its share of the
        /// queue to the engine.
        shed_frames: u64,
        /// Like [`Clock::refused_at`] and [`Clock::refused`], for the packets of denied clients.
        denied_at: u64,
        denied: u64,
        /// The lowest ratio that `least_conn` has found for the current frame.
        least_ratio: LoadRatio,
        reserved: [u64; 17],
    }
    /// The counters that all CPUs share for a service, or for another source of punted frames.
    ServiceCounters as service_counters: 32 {
        /// The number of round-robin turns that the eBPF program and the engine have taken.
        turns: u64,
        /// This source's part of [`PuntQueue::punted`], in the same format.
        punted: u64,
        /// This source's part of [`Tally::shed_frames`].
        shed_frames: u64,
        /// The number of new flows that the eBPF program has dropped for lack of a backend.
        without_backend: u64,
    }
    /// The state of the queue to the engine. The upper half of each field is the number of a round.
    PuntQueue as punt_queue: 16 {
        /// The number of free slots when the engine began the round. Without an engine thread it is 0,
        /// and nothing is limited.
        room: u64,
        /// The number of frames that were punted in the round.
        punted: u64,
    }
    /// One CPU's quota for new flows in the eBPF program. It also lists the flow records that user
    /// space has preallocated for that CPU. The counts are totals since the program was loaded.
    Grant as grant: 32832 {
        most: u64,
        /// The total number of flow records that user space has reserved for this CPU. They are
        /// listed in a ring buffer, the n-th one at position n modulo
        /// [`MAX_RESERVED_RECORDS_PER_CPU`].
        given: u64,
        reserved: [u64; 6],
        records: [u32; MAX_RESERVED_RECORDS_PER_CPU],
    }
    /// An entry of an [`EventRing`]: the eBPF program has created a flow or changed its state.
    FlowEvent as flow_event: 64 {
        flow: FlowKey,
        /// An uncached clock reading, by which user space orders the events of different CPUs.
        now: u64,
        backend: u32,
        /// This field and the next three have the same meaning as in [`FlowTableRecord`].
        flags: u8,
        progress: u8,
        snat_port: [u8; 2],
        snat: [u8; 16],
        /// The flow's marks, and the `EVENT_MARK_*` flags.
        marks: u16,
        /// One of the `FLOW_EVENT_*` constants.
        kind: u8,
        /// The previous `progress` of the flow. A new flow counts as having been closed.
        progress_before: u8,
        /// The index of the flow's record.
        number: u32,
    }
    /// The flow events of one CPU. Events are numbered from 0, and the n-th one is at position n
    /// modulo the length of the ring.
    EventRing as event_ring: 131200 {
        /// The number of events that the CPU has written.
        written: u64,
        /// One plus the number of the first event that the CPU has written to its ring in the BPF
        /// map `large_events`. It is 0 while the CPU uses `events`.
        first_in_large_ring: u64,
        /// The value of `read` that the CPU saw last, and when it last saw user space keep up.
        last_read: u64,
        last_progress_at: u64,
        /// The round of the [`PuntQueue`] that the CPU saw last, and when it first saw it.
        last_punt_round: u64,
        punt_round_seen_at: u64,
        reserved0: [u64; 2],
        /// The number of events that user space has read.
        read: u64,
        reserved1: [u64; 7],
        events: [FlowEvent; SMALL_EVENT_RING_LEN],
    }
    /// A CPU's quota of new flows and its ring of flow events.
    CpuFlowState as cpu_flow_state: 164032 {
        grant: Grant,
        ring: EventRing,
    }
}

/// Byte offsets of the parts of `struct shared`.
pub const LEASES_OFFSET: usize = 8192;
pub const SERVICES_OFFSET: usize = LEASES_OFFSET + LEASE_ARRAY_LEN as usize * size_of::<LeaseCell>();
pub const BACKENDS_OFFSET: usize = SERVICES_OFFSET + SERVICE_ARRAY_LEN as usize * size_of::<ServiceCell>();
pub const SYN_TABLE_OFFSET: usize = BACKENDS_OFFSET + BACKENDS as usize * size_of::<BackendCell>();
pub const ACCEPTED_TABLE_OFFSET: usize = SYN_TABLE_OFFSET + SYN_TABLE_LEN as usize * size_of::<u64>();
pub const ROUTE_SUMMARIES_OFFSET: usize =
    ACCEPTED_TABLE_OFFSET + ACCEPTED_TABLE_LEN as usize * size_of::<u64>();
pub const SERVICE_COUNTERS_OFFSET: usize =
    ROUTE_SUMMARIES_OFFSET + 2 * ROUTE_TABLES as usize * size_of::<RouteSummary>();
pub const PUNT_QUEUE_OFFSET: usize =
    SERVICE_COUNTERS_OFFSET + PUNT_SOURCES as usize * size_of::<ServiceCounters>();
/// Size of `struct shared`.
pub const SHARED_SIZE: usize = PUNT_QUEUE_OFFSET + size_of::<PuntQueue>();
/// Offset of the backends' counters in `struct cpu`, after its [`Tally`].
pub const BACKEND_COUNTERS_OFFSET: usize = 5120;
/// Size of `struct cpu`.
pub const PER_CPU_DATA_SIZE: usize =
    BACKEND_COUNTERS_OFFSET + INITIAL_BACKEND_COUNTERS as usize * size_of::<Traffic>();

/// Describes the packets that a benchmark generates. Mirrors `struct bench` in
/// `packet/bpf/harness.c`.
#[repr(C)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Bench {
    /// The number of runs so far.
    pub runs: u64,
    /// The number of flows. Each flow has a different client port, and the client address changes
    /// after every 50,000 flows.
    pub flows: u32,
    /// 1 for IPv4, 0 for IPv6.
    pub v4: u16,
    /// 1 if the packet is a reply to the client or to the flow's SNAT port, 0 if it comes from the
    /// client.
    pub back: u16,
    pub frame: [u8; 96],
}

const _: () = assert!(size_of::<Bench>() == 112);
// SAFETY: `repr(C)`, integers and arrays of them, 8 + 4 + 2 × 2 + 96 bytes: no padding.
unsafe impl Plain for Bench {}

/// Flag in [`Config::flags`]: the flow table contains every full-NAT flow, so the eBPF program
/// drops replies that match no flow.
pub const CONFIG_BOUND_COMPLETE: u32 = 1;
/// Flag in [`Config::flags`]: the forwarding plan has IPv4 services in mode `nat-transparent`.
pub const CONFIG_TRANSPARENT_V4: u32 = 2;
/// Flag in [`Config::flags`]: the forwarding plan has IPv6 services in mode `nat-transparent`.
pub const CONFIG_TRANSPARENT_V6: u32 = 4;
/// Flag in [`Config::flags`]: the forwarding plan has `nat-transparent` services with a port range.
pub const CONFIG_HAS_TRANSPARENT_RANGES: u32 = 8;
/// Flag in [`Config::flags`]: the engine thread is asleep, so the next flow event must wake it.
pub const CONFIG_WAKE_ON_FLOW_EVENT: u32 = 16;
/// Flag in [`Config::flags`]: the table of closed SNAT ports may contain valid marks.
pub const CONFIG_HAS_CLOSED_PORTS: u32 = 32;
/// Flag in [`Config::flags`]: the engine has flows that the eBPF program cannot find.
pub const CONFIG_HAS_UNPUBLISHED_FLOWS: u32 = 64;
/// Flag in [`Config::flags`]: a forwarding plan is being installed, so the eBPF program creates only
/// full-NAT flows. The new plan may find the others only through a flow filter, which the engine writes.
pub const CONFIG_INSTALLS_PLAN: u32 = 128;
/// Flag in [`Config::flags`]: the engine schedules the flows with [`ENTRY_NEEDS_FLOW_SYNC`] as long as its queue
/// has room, so that no handshake completes while the daemon is paused.
pub const CONFIG_ENGINE_SCHEDULES: u32 = 256;

/// [`VipKey::kind`] for the VIP, port and protocol of a service.
pub const KEY_KIND_SERVICE: u8 = 0;
/// [`VipKey::kind`] for an address for which the group's owner answers ARP and neighbour discovery.
pub const KEY_KIND_OWNED_ADDRESS: u8 = 1;
/// [`VipKey::kind`] for the address, port and protocol of a `nat-transparent` backend.
pub const KEY_KIND_BACKEND_REPLY: u8 = 2;
/// [`VipKey::kind`] for just the address of a `nat-transparent` backend.
pub const KEY_KIND_BACKEND_ADDRESS: u8 = 3;
/// [`VipKey::kind`] for a port range on a VIP.
pub const KEY_KIND_VIP_PORT_RANGE: u8 = 4;
/// [`VipKey::kind`] for a port range on a `nat-transparent` backend.
pub const KEY_KIND_BACKEND_PORT_RANGE: u8 = 5;

pub const MODE_DSR: u8 = 0;
pub const MODE_NAT: u8 = 1;
pub const MODE_NAT_TRANSPARENT: u8 = 2;

/// Flag in [`VipEntry::flags`]: the eBPF program schedules by round robin or by load. Instead of Maglev
/// slots, the current table then holds the sequence of turns or the backends to compare.
pub const ENTRY_HAS_STATEFUL_SCHEDULER: u16 = 0x0001;
/// The hash that selects the backend covers only the client's address.
pub const ENTRY_HASHES_SOURCE_IP: u16 = 0x0002;
/// The service tracks every flow.
pub const ENTRY_TRACKS_ALL_FLOWS: u16 = 0x0004;
/// A new flow survives a failover only if the engine synchronises it, so the eBPF program creates none
/// while the engine does not run.
pub const ENTRY_NEEDS_FLOW_SYNC: u16 = 0x0008;
/// All packets that match this VIP table entry take the slow path.
pub const ENTRY_USES_SLOW_PATH: u16 = 0x0010;
/// The eBPF program creates the service's new flows itself (`make.h`).
pub const ENTRY_CREATES_FLOWS: u16 = 0x0020;
/// If no backend is up, clients get a rejection instead of having their packets dropped.
pub const ENTRY_REJECTS_IF_NO_BACKEND: u16 = 0x0040;
/// The service has source IP persistence. The eBPF program creates flows only for returning clients.
pub const ENTRY_HAS_PERSISTENCE: u16 = 0x0080;
/// The address is a VIP that clients connect to.
pub const ENTRY_IS_VIP: u16 = 0x0100;
/// The address is an inside VIP, which backends use as their gateway.
pub const ENTRY_IS_INSIDE_VIP: u16 = 0x0200;
/// The address is a SNAT address for full NAT.
pub const ENTRY_IS_SNAT_ADDRESS: u16 = 0x0400;
/// The address has services with port ranges. `current_size` is the number of TCP ranges and
/// `base_size` the number of UDP ranges.
pub const ENTRY_HAS_PORT_RANGES: u16 = 0x0800;
/// Packets to this address that match no load-balanced service are delivered to the host's network
/// stack.
pub const ENTRY_HAS_LOCAL_DELIVERY: u16 = 0x1000;
/// The service has `allow` or `deny`. The eBPF program drops the new flows of denied clients.
pub const ENTRY_HAS_ACCESS_LIST: u16 = 0x2000;
/// The engine may move the service's failed connections to another backend.
pub const ENTRY_HAS_PASSIVE_CHECKS: u16 = 0x4000;
/// The short path in `plain.h` may forward the service's established connections.
pub const ENTRY_IS_PLAIN_SERVICE: u16 = 0x8000;

/// The maximum number of VIPs that can be assigned to the host's own network stack (local
/// delivery).
pub const FENCE_ADDRESSES: u32 = 1024;
/// The maximum number of interfaces whose own IPv4 address the fence knows. On further interfaces,
/// the ARP requests for a VIP's packets have the sender address 0.0.0.0.
pub const FENCE_OWN_ADDRESSES: u32 = 4096;
/// The number of 64-bit words in a port bitmap, which has one bit for each TCP port followed by one
/// bit for each UDP port.
pub const FENCE_PORT_WORDS: usize = 2048;
/// The firewall mark of the host's packets that a tc program has redirected to the user-space engine.
pub const LOOPBACK_MARK: u32 = 0x6b6d6c6f;
/// The firewall mark of the proxy's replies that the `xdp` data path sends. Without it, the fence would take them
/// for packets of a local program.
pub const PROXY_REPLY_MARK: u32 = 0x6b6d7072;

plain! {
    /// The settings of the tc programs that let the host use a VIP only while this node holds its
    /// lease (`packet/bpf/fence.c`).
    FenceSettings as fence_settings: 1800 {
        /// The index of the TUN device to the engine.
        host_device: u32,
        reserved: u32,
        /// The indexes of the data path's interfaces, or 0.
        interfaces: [u32; MAX_INTERFACES],
        /// The MAC address of each of these interfaces, as a [`mac_word`].
        macs: [u64; MAX_INTERFACES],
        /// For each VIP group, in the order of the lease array: 1 if the group's VIPs may be
        /// assigned to the host.
        is_assigned: [u8; 256],
    }

    /// The rules that decide which packets to one VIP are delivered to the host's network stack.
    FencedVip as fenced_vip: 32776 {
        group: u32,
        /// 1 if protocols other than TCP, UDP and ICMP are delivered.
        other_protocols: u16,
        /// The interface on the VIP's network, as the number of its [`Port`], or [`PORT_ANY`].
        port: u16,
        /// The ports that are delivered to the host.
        delivered: [u64; FENCE_PORT_WORDS],
        /// The ports of load-balanced services.
        balanced: [u64; FENCE_PORT_WORDS],
    }
}
/// [`VipEntry::port`] of an address for which ARP and neighbour discovery are answered on every
/// interface.
pub const PORT_ANY: u8 = 0xff;

/// Selects the bits of a Maglev slot that hold one plus the backend's index. The value 0 means that
/// the slot has no backend.
pub const SLOT_BACKEND_NUMBER_MASK: u32 = 0x00ffffff;
/// Flag in a Maglev slot: the backend accepts new flows.
pub const SLOT_BACKEND_ALIVE: u32 = 0x40000000;
/// Flag in a slot of the current Maglev table: the previous Maglev table may select a different
/// backend for the same hash.
pub const SLOT_BACKEND_CHANGED: u32 = 0x80000000;

/// Flag in [`BackendCell::flags`]: the backend is part of the active forwarding plan.
pub const BACKEND_IN_PLAN: u8 = 0x01;
/// Flag in [`BackendCell::flags`]: the backend is up, so its existing flows are forwarded.
pub const BACKEND_ALIVE: u8 = 0x02;
/// Flag in [`BackendCell::flags`]: the backend is excluded or on trial, so the engine schedules the
/// new flows of its Maglev slots.
pub const BACKEND_EXCLUDED: u8 = 0x04;
/// The backend is not alive, but keeps its open flows.
pub const BACKEND_KEEPS_FLOWS: u8 = 0x08;

/// Flag in [`ServiceCell::flags`]: the service is part of the active forwarding plan.
pub const SERVICE_IN_PLAN: u32 = 1;
/// Flag in [`ServiceCell::flags`]: the service has tracked flows, so its packets need a flow
/// lookup.
pub const SERVICE_HAS_TRACKED_FLOWS: u32 = 2;
/// Flag in [`ServiceCell::flags`]: the eBPF flow table contains all of the service's tracked flows.
/// A lookup miss therefore means that the flow is untracked.
pub const SERVICE_ALL_FLOWS_MIRRORED: u32 = 4;

/// Flag in [`FlowTableRecord::flags`]: the flow is in a steady state. A packet without SYN, FIN or RST in
/// either direction changes only `last_seen`.
pub const FLOW_STEADY: u8 = 0x01;
/// The flow has a SNAT address and port.
pub const FLOW_BOUND: u8 = 0x02;
/// The eBPF program tracks the flow's state (`make.h`).
pub const FLOW_OFFLOADED: u8 = 0x04;
/// Position of the version in [`FlowTableRecord::flags`]. The version is incremented by every state
/// change.
pub const FLOW_VERSION_SHIFT: u32 = 3;

/// Flag in [`FlowTableRecord::marks`]: the eBPF program has finished creating the flow.
pub const FLOW_MARK_INSERTED: u8 = 0x01;
/// The client's SYN carried data.
pub const FLOW_MARK_DATA_IN_SYN: u8 = 0x02;
/// The backend's first payload has been counted.
pub const FLOW_MARK_RESPONDED: u8 = 0x04;

/// Flag in [`FlowEvent::marks`]: the eBPF program has added 1 to the backend's [`Load::changes`].
pub const EVENT_MARK_RAISES_LOAD: u16 = 0x0100;
/// The eBPF program has subtracted 1 from it.
pub const EVENT_MARK_LOWERS_LOAD: u16 = 0x0200;

/// [`FlowEvent::kind`]: a flow was created, or a closing flow with the same tuple was reopened.
pub const FLOW_EVENT_OPENED: u8 = 0;
/// [`FlowEvent::kind`]: the state of a flow has changed.
pub const FLOW_EVENT_CHANGED: u8 = 1;
/// The invalid index for a service, backend or flow record. A placeholder record uses this value as
/// both its service and its backend. Such a record only reserves a SNAT address and port.
pub const NOBODY: u32 = 0xffffffff;
/// The eBPF program writes this marker into a preallocated flow record when inserting the flow
/// fails. The marker overwrites the record's backend and state fields: the backend becomes
/// [`NOBODY`], the flags are cleared, and the SNAT port field gets a 1.
pub const ABANDONED_RECORD: u64 = 0x10000ffffffff;

/// Flag in [`Config::index`]: the flow hash table is being resized, so lookups must search both the
/// old and the new table.
pub const INDEX_GROWING: u64 = 2;
/// Flag in [`Config::index`]: during a resize, new flows are inserted into the new, larger hash
/// table.
pub const INDEX_INSERT_INTO_LARGER: u64 = 4;

/// Converts an address to the 16-byte form that the BPF maps use.
#[inline]
pub fn wide(address: IpAddr) -> [u8; 16] {
    match address {
        IpAddr::V4(a) => a.to_ipv6_mapped().octets(),
        IpAddr::V6(a) => a.octets(),
    }
}

/// Converts an address from the 16-byte form. This is the inverse of [`wide`].
#[inline]
pub fn decode_address(octets: [u8; 16]) -> IpAddr {
    Ipv6Addr::from(octets).to_canonical()
}

/// Encodes the service field of a flow key. `number` is the service's number, below 65536. `port`
/// is the client's destination port if the service has a port range, and otherwise 0.
pub fn encode_service_and_port(number: u32, port: u16) -> u32 {
    number | u32::from(port.to_be()) << 16
}

/// Returns whether a packet that arrives with this TTL is a balancer's probe of a VIP.
#[inline]
pub fn is_vip_probe(ttl: u8) -> bool {
    VIP_PROBE_TTL.wrapping_sub(ttl) <= MAX_VIP_PROBE_HOPS
}

/// Packs a MAC address into the low six bytes of a word.
pub fn mac_word(mac: Mac) -> u64 {
    let [a, b, c, d, e, f] = mac;
    u64::from_le_bytes([a, b, c, d, e, f, 0, 0])
}

/// Encodes [`Config::plan`], which locates the active VIP hash table. `first` is the position of
/// its first bucket, `seed` is the hash seed, and shifting a hash right by `shift` gives the bucket
/// number.
pub fn encode_plan_location(shift: u32, first: u32, seed: u32) -> u64 {
    u64::from(shift) | u64::from(first) << 6 | u64::from(seed) << 32
}

/// The value of [`Config::plan`] before any configuration is installed. It points beyond the memory
/// of the VIP hash table, so every lookup misses.
pub const NO_PLAN: u64 = 63 | ((1 << 26) - 1) << 6;

/// Encodes [`Config::index`], which tells the eBPF program where the active flow hash table is.
/// `entry` is the table's key in the BPF map `names`, and `hash >> shift` is a flow's bucket
/// number. During a resize, `next` holds the larger table's shift and says whether new flows are
/// inserted there.
pub fn encode_flow_index_state(entry: u32, shift: u32, next: Option<(u32, bool)>) -> u64 {
    let next = next.map_or(0, |(shift, moves)| {
        u64::from(shift) << 16 | INDEX_GROWING | if moves { INDEX_INSERT_INTO_LARGER } else { 0 }
    });
    u64::from(entry) | u64::from(shift) << 8 | next
}

/// Encodes [`Config::lines`]. `lines` is the number of flow cache lines, and `age` is a generation
/// number that is incremented by every resize.
pub fn encode_flow_cache_size(lines: u32, age: u32) -> u64 {
    u64::from(age & 15) << 33 | u64::from(lines)
}

/// The next hop to an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Hop {
    /// The next hop is unknown, so packets are passed to user space.
    Unknown,
    /// There is no route, so packets are dropped with the reason `no_route`.
    None,
    /// The next hop is resolved.
    Known {
        /// The egress interface.
        port: Port,
        /// The next hop's MAC address.
        mac: Mac,
        /// Whether the destination is directly connected, and so is its own next hop.
        on_link: bool,
    },
    /// A route to a directly connected network. The MAC addresses of its hosts are in the BPF map
    /// `neighbours`.
    OnLink {
        /// The egress interface.
        port: Port,
    },
    /// Like `Known`, but for a backend in another network segment, whose packets are encapsulated.
    Encapsulated {
        /// The egress interface.
        port: Port,
        /// The next hop's MAC address.
        mac: Mac,
        /// The length of the outer headers. It is a multiple of 4, and differs for each combination
        /// of encapsulation and address family.
        overhead: u8,
    },
    /// The destination is the local HTTP proxy ([`Config::host_device`]).
    Host,
}

impl Hop {
    const KNOWN: u8 = 1;
    const ON_LINK: u8 = 2;
    const NONE: u8 = 4;
    const HOST: u8 = 8;
    /// One byte of an encoded next hop holds both the flags and the encapsulation overhead. This is
    /// the bit offset of the overhead in that byte.
    const OVERHEAD_SHIFT: u8 = 4;

    /// Encodes the next hop as the word that the BPF maps store.
    pub fn word(self) -> u64 {
        let (mac, port, flags) = match self {
            Hop::Unknown => ([0; 6], 0, 0),
            Hop::None => ([0; 6], 0, Self::NONE),
            Hop::Known { port, mac, on_link } => {
                (mac, port.number(), Self::KNOWN | if on_link { Self::ON_LINK } else { 0 })
            }
            // Set the on-link flag although the backend is remote. The eBPF program forwards
            // tunnelled packets as in mode `dsr`, which requires an on-link backend.
            Hop::Encapsulated { port, mac, overhead } => {
                (mac, port.number(), Self::KNOWN | Self::ON_LINK | ((overhead / 4) << Self::OVERHEAD_SHIFT))
            }
            Hop::OnLink { port } => ([0; 6], port.number(), Self::ON_LINK),
            Hop::Host => ([0; 6], 0, Self::KNOWN | Self::ON_LINK | Self::HOST),
        };
        mac_word(mac) | u64::from(port) << 48 | u64::from(flags) << 56
    }

    /// Converts the result of a next-hop lookup for `destination`. `to_host` says whether the eBPF
    /// program can deliver frames to the local HTTP proxy itself.
    pub fn from_next_hop(destination: IpAddr, lookup: crate::neighbour::NextHop, to_host: bool) -> Hop {
        use crate::neighbour::NextHop;
        match lookup {
            NextHop::LocalHost if to_host && is_proxy_address(destination) => Hop::Host,
            NextHop::Resolved { port, next_hop, mac } => {
                Hop::Known { port, mac, on_link: next_hop == destination }
            }
            NextHop::Unresolved { .. } | NextHop::LocalHost => Hop::Unknown,
            NextHop::NoRoute => Hop::None,
        }
    }

    /// Returns this next hop for packets that are encapsulated with `overhead` bytes of headers.
    pub fn with_encapsulation(self, overhead: usize) -> Hop {
        match self {
            Hop::Known { port, mac, .. } => Hop::Encapsulated { port, mac, overhead: overhead as u8 },
            other => other,
        }
    }
}

impl FlowTableRecord {
    /// Returns the key that identifies the flow in the client's packets.
    pub fn key(&self) -> FlowKey {
        FlowKey { client: self.client, service: self.service, client_port: self.client_port, reserved: 0 }
    }
}

impl From<&flow::FlowKey> for FlowKey {
    #[inline]
    fn from(key: &flow::FlowKey) -> FlowKey {
        FlowKey {
            client: wide(key.client.ip()),
            service: encode_service_and_port(key.service, key.port),
            client_port: key.client.port().to_be_bytes(),
            reserved: 0,
        }
    }
}

impl From<&FlowKey> for flow::FlowKey {
    #[inline]
    fn from(key: &FlowKey) -> flow::FlowKey {
        flow::FlowKey {
            service: key.service & 0xffff,
            port: u16::from_be((key.service >> 16) as u16),
            client: SocketAddr::new(decode_address(key.client), u16::from_be_bytes(key.client_port)),
        }
    }
}

/// Declares [`Punt`] together with the name of each variant.
macro_rules! punts {
    ($($(#[$meta:meta])* $variant:ident = $word:literal),+ $(,)?) => {
        /// The reason why the eBPF program passed a frame to the engine. The order must match
        /// `enum punt` in `packet/bpf/verdict.h`.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
        #[repr(u8)]
        pub enum Punt { $($(#[$meta])* $variant),+ }

        impl Punt {
            /// All reasons, in the order of their counters.
            pub const ALL: &'static [Punt] = &[$(Punt::$variant),+];

            /// Returns the name of the reason.
            pub fn as_str(self) -> &'static str {
                match self { $(Punt::$variant => $word),+ }
            }

            /// Returns the name of the event counter for this reason.
            pub fn counter_name(self) -> &'static str {
                match self { $(Punt::$variant => concat!("up_", $word)),+ }
            }
        }
    };
}

punts! {
    /// The headers are truncated or inconsistent. The engine determines the exact drop reason.
    Malformed = "malformed",
    /// The packet is an IP fragment.
    Fragment = "fragment",
    /// The packet has IPv4 options or IPv6 extension headers, or is a BIG TCP packet.
    Options = "options",
    /// The packet is ICMP, other than an ordinary neighbour solicitation.
    Icmp = "icmp",
    /// The frame has a VLAN tag.
    Vlan = "vlan",
    /// The frame is an ARP or neighbour discovery message other than an ordinary request.
    Discovery = "discovery",
    /// Another host claims one of our addresses.
    Claim = "claim",
    /// The TTL or hop limit has expired.
    Ttl = "ttl",
    /// The packet exceeds the MTU of the egress interface.
    TooBig = "too_big",
    /// The eBPF program does not know the next hop.
    Neighbour = "neighbour",
    /// The segment is a SYN, FIN or RST that changes the state of a tracked flow.
    Segment = "segment",
    /// The flow is not in the eBPF flow table. Either the flow needs tracking, or the engine may
    /// already be tracking it. This includes denied clients and new clients of a service with
    /// persistence.
    Flow = "flow",
    /// The flow is tracked, and even an ordinary packet may change its state, for example during
    /// the handshake.
    Unsteady = "unsteady",
    /// The backend is down, and the engine applies the dead-backend policy.
    DeadBackend = "dead_backend",
    /// The service or backend did not fit into the BPF maps, or the service is handled only by the
    /// engine.
    Room = "room",
    /// The eBPF program is not ready, because no forwarding plan is installed yet.
    Unready = "unready",
    /// The eBPF program could not create or update the flow. The CPU may have used up its quota of
    /// new flows, or no SNAT port is free. Other causes are a full flow hash table, a full event
    /// ring buffer and a conflicting flow.
    Note = "note",
    /// The destination port has no service. The engine rejects the packet.
    Closed = "closed",
    /// A backend has refused a SYN, or a client repeats an unanswered SYN. The engine may move the
    /// connection to another backend.
    Handshake = "handshake",
    /// The new flow's Maglev slot has a backend that is excluded or on trial.
    Excluded = "excluded",
    /// Native XDP cannot redirect the frame, because the egress interface has only generic XDP.
    Redirect = "redirect",
}
const _: () = assert!(Punt::ALL.len() <= MAX_PUNT_COUNTERS);
