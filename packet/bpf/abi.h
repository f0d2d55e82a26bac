/* SPDX-License-Identifier: GPL-2.0 OR MIT OR Apache-2.0 */
/*
 * Keys and values of the BPF maps. `build.rs` generates the shared structures and constants
 * (layout.h) from `src/lane/kernel/abi.rs`, which also documents them. This file adds the
 * definitions that only the eBPF program needs.
 */
#ifndef KOMAINU_ABI_H
#define KOMAINU_ABI_H

#include "helpers.h"
#include "layout.h"

#define PORT_SERVICE 0

/* Whether an address of four words is in fe80::/10. */
#define IS_LINK_LOCAL(address) (((address)[0] & swap32(0xffc00000)) == swap32(0xfe800000))

/* Length in nanoseconds of one window of the flow count estimate (`struct seen`). */
#define ESTIMATE_WINDOW_NS 3000000000ULL
/* Minimum interval between two updates of a flow's `last_seen`: 2^27 ns, or 134 ms. Writing it for
 * every packet would keep dirtying the flow's cache line. */
#define LAST_SEEN_STEP (1ULL << 27)
/* The eBPF program assigns SNAT ports in SNAT_PORT_MIN..SNAT_PORT_UPPER. The values must match the
 * engine's constants of the same names. */
#define SNAT_PORT_MIN 1024u
#define SNAT_PORT_UPPER 49152u
/* Number of 32-bit words that one SNAT address occupies in the BPF map `slots`. */
#define SNAT_WORDS 4
/* Size of the ring buffer `news`. The loader rounds it up to a whole page. */
#define WAKE_RING_BYTES 4096
#define ALL_FILTER_LINES (MAX_FLOW_FILTERS * LINES_PER_FLOW_FILTER)
#define BLOCK_RECORDS (FLOWS_PER_BLOCK + CACHE_LINES_PER_BLOCK + ORIGIN_LINES_PER_BLOCK)

/* Fields of `config.plan`, packed by encode_plan_location() in abi.rs. A packet reads the word
 * once, so it never mixes data from two forwarding plans. */
#define PLAN_SHIFT(word) (63 & (u32)(word))
#define PLAN_FIRST(word) ((u32)(word) >> 6)
#define PLAN_SEED(word) ((u32)((word) >> 32))

/* Fields of `config.index`, packed by encode_flow_index_state() in abi.rs. */
#define INDEX_ENTRY(word) (1 & (u32)(word))
#define INDEX_SHIFT(word) ((u32)(word) >> 8 & 31)
#define INDEX_NEXT_SHIFT(word) ((u32)(word) >> 16 & 31)

/* Fields of `config.lines`, packed by encode_flow_cache_size() in abi.rs. */
#define LINES_COUNT(word) ((u32)(word))
#define LINES_GENERATION(word) ((u32)((word) >> 32))

/* A next hop is one word: the MAC address in bytes 0 to 5, the egress port in byte 6, and flags
 * and the encapsulation overhead in byte 7. See `Hop` in abi.rs. */
#define HOP_MAC 0x0000ffffffffffffULL
#define HOP_PORT(hop) ((u32)((hop) >> 48) & 0xff)
/* Length of the outer tunnel headers in bytes, or 0 if packets are not encapsulated. */
#define HOP_OVERHEAD(hop) ((u32)((hop) >> 58) & 0x3c)
#define HOP_OVERHEAD_BITS (0x3cULL << 58)
/* The next hop's MAC address is known. */
#define HOP_KNOWN (1ULL << 56)
/* The destination is directly connected. If a route has this flag without HOP_KNOWN, the
 * destination's MAC address is in the map `neighbours`. */
#define HOP_ON_LINK (2ULL << 56)
/* There is no route to the destination. */
#define HOP_NONE (4ULL << 56)
/* The destination is the local HTTP proxy. It has no MAC address and is reached through
 * `config.host_device`. */
#define HOP_HOST (8ULL << 56)

/* Fields of a flow cache entry (shortcut.h), starting at the lowest bit: the backend number, the
 * index of the SNAT port among the flow's candidates, the service tag, and the key. */
#define SHORTCUT_BACKEND(shortcut) ((u32)(shortcut) & (BACKENDS - 1))
#define SHORTCUT_PROBES_SHIFT 14
#define SHORTCUT_PROBES(shortcut) ((u32)(shortcut) >> SHORTCUT_PROBES_SHIFT & 7)
#define SHORTCUT_TAG_SHIFT 17
/* Value of a flow cache line's `until` while a CPU is clearing that line. */
#define SHORTCUTS_BUSY 1
_Static_assert(BACKENDS == 1 << SHORTCUT_PROBES_SHIFT && SERVICE_TAG_COUNT == 1 << (CACHE_ENTRY_KEY_SHIFT - SHORTCUT_TAG_SHIFT),
               "parts of a shortcut");

/* All fixed-size data that packets need. It is a single array entry because every map lookup costs
 * about ten dependent instructions. The parts start at the offsets *_OFFSET of abi.rs, and user
 * space maps each part separately. */
struct shared {
    struct config;
    u8 rest[LEASES_OFFSET - sizeof(struct config)];
    /* The monitor process also maps the leases into its memory, to stop ARP and neighbour discovery
     * replies if the daemon dies (arp_ndp_suppressor.rs). */
    struct lease leases[LEASE_ARRAY_LEN];
    struct service services[SERVICE_ARRAY_LEN];
    struct backend backends[BACKENDS];
    /* The recent SYNs of untracked connections (progress.h). */
    u64 syns[SYN_TABLE_LEN];
    /* The connections that backends have recently accepted in the NAT modes (progress.h). */
    u64 accepted[ACCEPTED_TABLE_LEN];
    /* The route summaries of each routing table, for IPv4 and IPv6. */
    struct paths paths[ROUTE_TABLES][2];
    struct service_counters service_counters[PUNT_SOURCES];
    struct punt_queue punt_queue;
};

/* For how long a CPU has seen a backend accept no connection (progress.h). */
struct silence {
    /* The lower half of the backend's counter `handshakes`, plus 1 so that an unused slot differs. */
    u32 handshakes;
    /* When a repeated SYN first found that value, in the unit of the SYN table. */
    u32 since;
};
#define SILENCE_SLOTS 64

/* Per-CPU counters and state. Each CPU writes only its own entry, so it needs no atomics. */
struct cpu {
    struct tally;
    u16 pending_handshakes[PENDING_HANDSHAKES];
    /* The time of each pending SYN. Only SYNs touch this array. */
    u8 handshake_ticks[PENDING_HANDSHAKES];
    /* Takes the counts of further backends until a new CPU has got its array in `more_traffic`. */
    struct traffic uncounted;
    /* Backends that share a slot may not be found silent. */
    struct silence silences[SILENCE_SLOTS];
    u8 rest[BACKEND_COUNTERS_OFFSET - sizeof(struct tally) - PENDING_HANDSHAKES * (sizeof(u16) + sizeof(u8)) - sizeof(struct traffic) -
            SILENCE_SLOTS * sizeof(struct silence)];
    struct traffic backends[INITIAL_BACKEND_COUNTERS];
};

/* Linux 5.15 limits an array entry to 4 MiB (KMALLOC_MAX_SIZE). */
_Static_assert(sizeof(struct shared) <= 4 << 20, "size of shared");

#endif
