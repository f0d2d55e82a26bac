/* SPDX-License-Identifier: GPL-2.0 OR MIT OR Apache-2.0 */
/* Definitions of the BPF maps. Their key and value types are declared in abi.h. */
#ifndef KOMAINU_MAPS_H
#define KOMAINU_MAPS_H

#include "abi.h"

/* The loader overrides max_entries where it depends on the machine or the configuration. */

struct {
    UINT(type, BPF_MAP_TYPE_ARRAY);
    UINT(max_entries, 1);
    UINT(map_flags, BPF_F_MMAPABLE);
    /* The fence reads this map through a map of maps, whose template has no BTF types (fence.c).
     * Linux 5.15 to 6.1 reject the insertion unless this map has none either. */
    UINT(key_size, sizeof(u32));
    UINT(value_size, sizeof(struct shared));
} shared SEC(".maps");

struct places_block {
    UINT(type, BPF_MAP_TYPE_ARRAY);
    UINT(max_entries, VIP_CELLS_PER_BLOCK);
    UINT(map_flags, BPF_F_MMAPABLE);
    /* Inner BPF maps declare sizes instead of types, because the loader sees a type behind a nested
     * pointer only as a forward declaration. */
    UINT(key_size, sizeof(u32));
    UINT(value_size, sizeof(struct vip_cell));
};

/* The VIP tables. Each forwarding plan has one VIP table, which is a hash table that user space
 * writes into consecutive array elements (cells). A lookup in a BPF hash map took 30 ns, more than
 * the rest of a packet's processing. All blocks have the same size, which is known at load time, so
 * the kernel inlines the lookup (src/lane/kernel/plan/arena.rs). */
struct {
    UINT(type, BPF_MAP_TYPE_ARRAY_OF_MAPS);
    UINT(max_entries, 1);
    UINT(key_size, sizeof(u32));
    INNER(values, struct places_block);
} places SEC(".maps");

struct slots_block {
    UINT(type, BPF_MAP_TYPE_ARRAY);
    UINT(max_entries, MAGLEV_LINES_PER_BLOCK);
    UINT(map_flags, BPF_F_MMAPABLE);
    UINT(key_size, sizeof(u32));
    UINT(value_size, sizeof(struct slot_line));
};

/* The Maglev tables, each stored in consecutive array elements (lines). A table is immutable while
 * an active forwarding plan refers to it. */
struct {
    UINT(type, BPF_MAP_TYPE_ARRAY_OF_MAPS);
    UINT(max_entries, 1);
    UINT(key_size, sizeof(u32));
    INNER(values, struct slots_block);
} slots SEC(".maps");

struct trees_block {
    UINT(type, BPF_MAP_TYPE_ARRAY);
    UINT(max_entries, TREE_NODES_PER_BLOCK);
    UINT(map_flags, BPF_F_MMAPABLE);
    UINT(key_size, sizeof(u32));
    UINT(value_size, sizeof(struct network_tree_node));
};

/* The address lists, which services share. A list is immutable while an active forwarding plan
 * refers to it. */
struct {
    UINT(type, BPF_MAP_TYPE_ARRAY_OF_MAPS);
    UINT(max_entries, 1);
    UINT(key_size, sizeof(u32));
    INNER(values, struct trees_block);
} trees SEC(".maps");

struct {
    UINT(type, BPF_MAP_TYPE_ARRAY);
    UINT(max_entries, ALL_FILTER_LINES);
    UINT(map_flags, BPF_F_MMAPABLE);
    TYPE(key, u32);
    TYPE(value, struct filter_line);
} filters SEC(".maps");

struct block {
    UINT(type, BPF_MAP_TYPE_ARRAY);
    UINT(max_entries, BLOCK_RECORDS);
    UINT(map_flags, BPF_F_MMAPABLE);
    UINT(key_size, sizeof(u32));
    UINT(value_size, sizeof(struct flow));
};

/* The flow records, indexed by their number, and the flow cache (shortcut.h). User space adds blocks
 * as the number of flows grows. */
struct {
    UINT(type, BPF_MAP_TYPE_ARRAY_OF_MAPS);
    UINT(max_entries, 1);
    UINT(key_size, sizeof(u32));
    INNER(values, struct block);
} pool SEC(".maps");

struct lines {
    UINT(type, BPF_MAP_TYPE_ARRAY);
    UINT(max_entries, INDEX_LINES_PER_BLOCK);
    UINT(map_flags, BPF_F_MMAPABLE);
    UINT(key_size, sizeof(u32));
    UINT(value_size, sizeof(struct line));
};

/* The blocks of the index that finds a flow by its tuples (table.h). The even keys hold one index and
 * the odd keys another, so that a larger index can be filled while the current one is in use. */
struct {
    UINT(type, BPF_MAP_TYPE_ARRAY_OF_MAPS);
    UINT(max_entries, 2);
    UINT(key_size, sizeof(u32));
    INNER(values, struct lines);
} names SEC(".maps");

/* The routes to clients in each routing table, written by user space. bpf_fib_lookup() is not an
 * option: it requires IP forwarding on the interface, which may be disabled. */
struct {
    UINT(type, BPF_MAP_TYPE_LPM_TRIE);
    UINT(max_entries, 1);
    UINT(map_flags, BPF_F_NO_PREALLOC);
    TYPE(key, struct route_key);
    TYPE(value, u64);
} routes SEC(".maps");

struct {
    UINT(type, BPF_MAP_TYPE_HASH);
    UINT(max_entries, 1);
    UINT(map_flags, BPF_F_NO_PREALLOC);
    TYPE(key, struct neighbour_key);
    TYPE(value, u64);
} neighbours SEC(".maps");

/* The host's own IP addresses on the interfaces of the data path. */
struct {
    UINT(type, BPF_MAP_TYPE_HASH);
    UINT(max_entries, 1);
    UINT(map_flags, BPF_F_NO_PREALLOC);
    UINT(key_size, 16);
    UINT(value_size, sizeof(u32));
} host SEC(".maps");

/* The host's own IP addresses on all interfaces, including those of the HTTP proxy. */
struct {
    UINT(type, BPF_MAP_TYPE_HASH);
    UINT(max_entries, 1);
    UINT(map_flags, BPF_F_NO_PREALLOC);
    UINT(key_size, 16);
    UINT(value_size, sizeof(u32));
} local SEC(".maps");

/* Counters and the cached clock reading, indexed by CPU. */
struct {
    UINT(type, BPF_MAP_TYPE_ARRAY);
    UINT(max_entries, 1);
    UINT(map_flags, BPF_F_MMAPABLE);
    TYPE(key, u32);
    TYPE(value, struct cpu);
} cpus SEC(".maps");

/* Flow count estimates, indexed by backend. As part of `struct shared` they would exceed the
 * maximum size of an array entry. */
struct {
    UINT(type, BPF_MAP_TYPE_ARRAY);
    UINT(max_entries, INITIAL_FLOW_ESTIMATES);
    UINT(map_flags, BPF_F_MMAPABLE);
    TYPE(key, u32);
    TYPE(value, struct seen);
} seen SEC(".maps");

/* The loads that `least_conn` compares, indexed by backend (load.h). */
struct {
    UINT(type, BPF_MAP_TYPE_ARRAY);
    UINT(max_entries, BACKENDS);
    UINT(map_flags, BPF_F_MMAPABLE);
    TYPE(key, u32);
    TYPE(value, struct load);
} loads SEC(".maps");

struct seen_block {
    UINT(type, BPF_MAP_TYPE_ARRAY);
    UINT(max_entries, BACKENDS - INITIAL_FLOW_ESTIMATES);
    UINT(map_flags, BPF_F_MMAPABLE);
    UINT(key_size, sizeof(u32));
    UINT(value_size, sizeof(struct seen));
};

/* The flow count estimates of the remaining backends. They take 8 MB, so user space adds them when
 * a forwarding plan first needs one. */
struct {
    UINT(type, BPF_MAP_TYPE_ARRAY_OF_MAPS);
    UINT(max_entries, 1);
    UINT(key_size, sizeof(u32));
    INNER(values, struct seen_block);
} more_seen SEC(".maps");

struct traffic_block {
    UINT(type, BPF_MAP_TYPE_ARRAY);
    UINT(max_entries, BACKENDS);
    UINT(map_flags, BPF_F_MMAPABLE);
    UINT(key_size, sizeof(u32));
    UINT(value_size, sizeof(struct traffic));
};

/* The counters of the backends that do not fit into `struct cpu`, indexed by CPU. User space fills
 * this map and the next one only for CPUs that exist (src/lane/kernel/cpu_memory.rs). */
struct {
    UINT(type, BPF_MAP_TYPE_ARRAY_OF_MAPS);
    UINT(max_entries, 1);
    UINT(key_size, sizeof(u32));
    INNER(values, struct traffic_block);
} more_traffic SEC(".maps");

struct cpu_flow_block {
    UINT(type, BPF_MAP_TYPE_ARRAY);
    UINT(max_entries, 1);
    UINT(map_flags, BPF_F_MMAPABLE);
    UINT(key_size, sizeof(u32));
    UINT(value_size, sizeof(struct cpu_flow_state));
};

/* Each CPU's quota of new flows with the flow records for them (its grant), and the ring that
 * carries its flow events to user space (events.h). */
struct {
    UINT(type, BPF_MAP_TYPE_ARRAY_OF_MAPS);
    UINT(max_entries, 1);
    UINT(key_size, sizeof(u32));
    INNER(values, struct cpu_flow_block);
} cpu_flows SEC(".maps");

struct large_event_ring {
    UINT(type, BPF_MAP_TYPE_ARRAY);
    UINT(max_entries, LARGE_EVENT_RING_LEN);
    UINT(map_flags, BPF_F_MMAPABLE);
    UINT(key_size, sizeof(u32));
    UINT(value_size, sizeof(struct flow_event));
};

/* The larger rings that user space adds for busy CPUs, indexed by CPU. */
struct {
    UINT(type, BPF_MAP_TYPE_ARRAY_OF_MAPS);
    UINT(max_entries, 1);
    UINT(key_size, sizeof(u32));
    INNER(values, struct large_event_ring);
} large_events SEC(".maps");

/* Wakes the engine thread when there are flow events. Its records carry no data. */
struct {
    UINT(type, BPF_MAP_TYPE_RINGBUF);
    UINT(max_entries, WAKE_RING_BYTES);
} news SEC(".maps");

struct returning_clients {
    UINT(type, BPF_MAP_TYPE_HASH);
    UINT(max_entries, 1);
    UINT(map_flags, BPF_F_NO_PREALLOC);
    UINT(key_size, sizeof(struct returning_client));
    UINT(value_size, sizeof(struct persistent_backend));
};

/* The backends of returning clients (clients.h). User space adds the inner map when a forwarding
 * plan first needs it. */
struct {
    UINT(type, BPF_MAP_TYPE_ARRAY_OF_MAPS);
    UINT(max_entries, 1);
    UINT(key_size, sizeof(u32));
    INNER(values, struct returning_clients);
} returning SEC(".maps");

struct closed_port_words {
    UINT(type, BPF_MAP_TYPE_ARRAY);
    UINT(max_entries, CLOSED_PORT_WORDS);
    UINT(map_flags, BPF_F_MMAPABLE);
    UINT(key_size, sizeof(u32));
    UINT(value_size, sizeof(u64));
};

/* The SNAT ports of connections that have closed on another node (snat.h). User space adds the inner
 * map for the first such port. */
struct {
    UINT(type, BPF_MAP_TYPE_ARRAY_OF_MAPS);
    UINT(max_entries, 1);
    UINT(key_size, sizeof(u32));
    INNER(values, struct closed_port_words);
} closed_ports SEC(".maps");

/* Returns a pointer to element `number` of an array inside a map value, or null if it is out of
 * bounds. `entries` must be a power of two. The mask repeats the bounds check for the verifier,
 * because the compiler may have applied the comparison to a copy of the index. */
#define ENTRY(part, number, entries)                 \
    ({                                               \
        u32 at_ = (number), fits_ = at_ < (entries); \
        OPAQUE(at_);                                 \
        fits_ ? &(part)[at_ & (entries - 1)] : 0;    \
    })

/* Returns a pointer to element `at` of a table, or null if there is no such element. The table
 * starts at element `first` of `map`, which is an array of equally sized inner arrays (blocks). A
 * table that fits into a block never crosses a block boundary. The branch is therefore predictable,
 * and the CPU can load the block before it has computed the hash `at`. */
#define CELL(map, shift, first, at)                            \
    ({                                                         \
        u32 block_ = (first) >> (shift), in_ = (first) + (at); \
        u32 behind_ = (in_ >> (shift)) - block_;               \
        if (unlikely(behind_)) {                               \
            OPAQUE(behind_);                                   \
            block_ += behind_;                                 \
        }                                                      \
        void *cells_ = map_lookup(&(map), &block_);            \
        in_ &= (1 << (shift)) - 1;                             \
        cells_ ? map_lookup(cells_, &in_) : 0;                 \
    })

INLINE struct vip_cell *vip_cell_at(u32 first, u32 at)
{
    return CELL(places, VIP_CELLS_PER_BLOCK_LOG2, first, at);
}

INLINE struct slot_line *slots_at(u32 first, u32 at)
{
    return CELL(slots, MAGLEV_LINES_PER_BLOCK_LOG2, first, at);
}

INLINE struct network_tree_node *tree_node_at(u32 first, u32 at)
{
    return CELL(trees, TREE_NODES_PER_BLOCK_LOG2, first, at);
}

/* Returns a backend's flow count estimate, or null if it has none. */
INLINE struct seen *flow_estimate_at(u32 number)
{
    struct seen *s = map_lookup(&seen, &number);
    if (likely(s))
        return s;
    u32 zero = 0, at = number - INITIAL_FLOW_ESTIMATES;
    void *block = map_lookup(&more_seen, &zero);
    return block ? map_lookup(block, &at) : 0;
}

/* The next two functions return a backend or service by its number, or null if the number is out of
 * range or `c` is null. */
INLINE struct backend *backend_at(struct shared *c, u32 number)
{
    return c ? ENTRY(c->backends, number, BACKENDS) : 0;
}

INLINE struct service *service_at(struct shared *c, u32 number)
{
    return c ? ENTRY(c->services, number, SERVICE_ARRAY_LEN) : 0;
}

#endif
