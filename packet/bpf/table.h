/* SPDX-License-Identifier: GPL-2.0 OR MIT OR Apache-2.0 */
/*
 * The flow table. `src/lane/kernel/flow_table/table.rs` explains why it is not a BPF hash map, and
 * who owns a record at which time.
 *
 * Each flow is stored in a record of the map `pool`. The map `names` indexes the flows by their
 * client tuple and, for full NAT, also by their reply tuple. The index consists of lines with
 * several slots each. A tuple is inserted into the first free slot of the line that its hash
 * selects (its home line) or of the following lines.
 *
 * There are no locks, so two writers (CPUs or user space) can insert the same tuple into two slots
 * at the same time. Each writer therefore searches again after its insertion. A CPU that finds a
 * duplicate withdraws its own slot; user space keeps its flow and removes the other. Slots are
 * written by compare-and-swap, which is a full barrier, so at least one of the two writers sees the
 * other's slot. If both withdraw, their packets try another port or are punted.
 */
#ifndef KOMAINU_TABLE_H
#define KOMAINU_TABLE_H

#include "parse.h"

enum side {
    SIDE_CLIENT,
    SIDE_REPLY,
};

/* One of the two tuples of a flow. */
struct tuple {
    /* The client's address, or the backend's address in a reply tuple. */
    u32 address[4];
    u32 snat[4];
    /* The client's port. A reply tuple has the SNAT port in the upper half and the backend's port
     * in the lower half. */
    u32 ports;
    /* The service, or the protocol in a reply tuple. */
    u32 last;
    u32 hash;
    u32 side;
};

#define SLOT_OF(hash, number) ((u64)(hash) << 32 | ((number) + 1))
#define SLOT_HASH(slot) ((u32)((slot) >> 32))

INLINE u32 slot_record(u64 slot)
{
    return (u32)slot - 1;
}

/* Multiplier of the final mixing step. Without that step, about one secret in a hundred would map
 * consecutive ports to only a few lines of the flow index. */
#define INDEX_HASH_MULTIPLIER 0x9e3779b97f4a7c15

INLINE u32 mix_sum(u64 sum)
{
    return (u32)((sum ^ sum >> 32) * INDEX_HASH_MULTIPLIER >> 32);
}

/* Multilinear hashing (Lemire and Kaser, "Strongly universal string hashing is fast", 2014, §3). An
 * attacker who does not know the secrets cannot choose tuples that collide. */
INLINE u32 hash_client_tuple(struct shared *c, const u32 *client, u32 service, u16 client_port)
{
    const u64 *s = c->secrets;
    u64 sum = s[0] + s[1] * client[0] + s[2] * client[1] + s[3] * client[2] + s[4] * client[3] + s[5] * service + s[6] * (u32)client_port;
    return mix_sum(sum);
}

INLINE u32 hash_reply_tuple(struct shared *c, const u32 *backend, const u32 *snat, u32 ports, u8 protocol)
{
    const u64 *s = c->secrets;
    u64 sum = s[0] + s[1] * backend[0] + s[2] * backend[1] + s[3] * backend[2] + s[4] * backend[3] + s[5] * snat[0] + s[6] * snat[1] +
              s[7] * snat[2] + s[8] * snat[3] + s[9] * ports + s[10] * protocol;
    return mix_sum(sum);
}

INLINE struct flow *flow_at(u32 number)
{
    u32 at = number >> FLOWS_PER_BLOCK_LOG2;
    void *block = map_lookup(&pool, &at);
    if (!block)
        return 0;
    at = number & (FLOWS_PER_BLOCK - 1);
    return map_lookup(block, &at);
}

INLINE int addresses_equal(const u8 *a, const void *b)
{
    const u64 *x = (const u64 *)a, *y = b;
    return !((x[0] ^ y[0]) | (x[1] ^ y[1]));
}

INLINE int is_client_tuple(const struct flow *f, const u32 *client, u32 service, u16 client_port)
{
    return addresses_equal(f->client, client) && f->service == service && f->client_port == client_port;
}

/* Compares a flow with a reply tuple whose hash has matched. If the flow's backend number is out of
 * range, the backend's address and port are not available and the hash has to suffice. */
INLINE int is_reply_tuple(const struct flow *f, const u32 *address, const u32 *snat, u32 ports, u8 protocol)
{
    if (!(f->flags & FLOW_BOUND) || !addresses_equal(f->snat, snat) || f->snat_port != ports >> 16 || f->protocol != protocol)
        return 0;
    u32 zero = 0;
    struct shared *c = map_lookup(&shared, &zero);
    struct backend *b = backend_at(c, f->backend);
    return !b || (addresses_equal(b->address, address) && (b->port == (u16)ports || (!b->port && f->service >> 16 == (u16)ports)));
}

/* Compares a flow with a tuple whose hash has matched. */
INLINE int has_tuple(const struct flow *f, const struct tuple *n)
{
    return n->side == SIDE_CLIENT ? is_client_tuple(f, n->address, n->last, (u16)n->ports)
                                  : is_reply_tuple(f, n->address, n->snat, n->ports, (u8)n->last);
}

/* Returns the slot with this hash in one line of the flow index, or 0 if there is none. If two
 * slots have the hash, the result is meaningless; the caller compares the flow and then falls back
 * to the slow search. The code is branchless because the CPU cannot predict the slot, and the
 * verifier would follow a separate path for each slot. */
INLINE u64 find_slot_with_hash(const struct line *line, u32 hash)
{
    u64 found = 0;
#pragma unroll
    for (int i = 0; i < INDEX_SLOTS_PER_LINE; i++) {
        u64 slot = READ_ONCE(line->slots[i]);
        /* All bits are set if the hashes are equal. */
        u64 mask = (u64)((s64)((slot >> 32 ^ hash) - 1) >> 63);
        OPAQUE(mask);
        found |= slot & mask;
    }
    return found;
}

/* One of the two flow indexes in the BPF map `names`, with the shift that turns a hash into a line
 * number. */
struct index_ref {
    u32 entry;
    u32 shift;
};

/* Returns the active flow index or, if `larger` is 1, the larger index that exists while
 * INDEX_GROWING is set. */
INLINE struct index_ref index_at(u64 word, u32 larger)
{
    return (struct index_ref){INDEX_ENTRY(word) ^ larger, larger ? INDEX_NEXT_SHIFT(word) : INDEX_SHIFT(word)};
}

/* The flow index that receives new tuples: 0 for the active index, 1 for the larger one. */
#define INDEX_FOR_INSERT(word) (INDEX_INSERT_INTO_LARGER & (word) ? 1 : 0)

/* Returns the line of the flow index that is `probe` lines after the line that the hash selects. */
INLINE struct line *line_at(struct index_ref in, u32 hash, u32 probe)
{
    u32 line = ((hash >> in.shift) + probe) & (0xffffffff >> in.shift);
    u32 at = (line >> INDEX_LINES_PER_BLOCK_LOG2) * 2 + in.entry;
    void *block = map_lookup(&names, &at);
    if (!block)
        return 0;
    at = line & (INDEX_LINES_PER_BLOCK - 1);
    return map_lookup(block, &at);
}

/* The following functions search a tuple's whole probe sequence. They are global functions, so the
 * verifier checks each of them once instead of once for every path that calls it. Global functions
 * cannot take or return map pointers, so they use record numbers and the index word. */

/* Returns the record number + 1 of the flow with this tuple, ignoring record `but`. Returns 0 if there
 * is no such flow. */
__attribute__((noinline)) u64 find_in_index(u64 word, u32 larger, const struct tuple *n, u32 but)
{
    if (!n)
        return 0;
    struct index_ref in = index_at(word, larger & 1);
    u32 behind = 0;
    for (u32 i = 0; i < MAX_FLOW_INDEX_PROBES; i++) {
        OPAQUE(i);
        struct line *line = line_at(in, n->hash, i);
        if (!line)
            return 0;
        if (!i)
            behind = READ_ONCE(line->displaced) != 0;
        for (u32 j = 0; j < INDEX_SLOTS_PER_LINE; j++) {
            OPAQUE(j);
            u64 slot = READ_ONCE(line->slots[j]);
            if (!(u32)slot || SLOT_HASH(slot) != n->hash || slot_record(slot) == but)
                continue;
            struct flow *f = flow_at(slot_record(slot));
            if (f && has_tuple(f, n))
                return (u32)slot;
        }
        if (!behind)
            return 0;
    }
    return 0;
}

/* Atomically replaces the slot value `from` with `to` in the flow index. One of the two is 0, and
 * the other one's hash selects the lines to search. Returns 0 if `from` is not found. */
__attribute__((noinline)) int swap_index_slot(u64 word, u32 larger, u64 from, u64 to)
{
    struct index_ref in = index_at(word, larger & 1);
    u32 hash = SLOT_HASH(from | to);
    struct line *home = line_at(in, hash, 0);
    if (!home)
        return 0;
    for (u32 i = 0; i < MAX_FLOW_INDEX_PROBES; i++) {
        OPAQUE(i);
        struct line *line = line_at(in, hash, i);
        if (!line)
            return 0;
        /* Increment `displaced` before the insertion, so that a concurrent search cannot stop at
         * the home line and miss the slot. */
        if (i && to)
            __sync_fetch_and_add(&home->displaced, 1);
        for (u32 j = 0; j < INDEX_SLOTS_PER_LINE; j++) {
            OPAQUE(j);
            if (READ_ONCE(line->slots[j]) != from || __sync_val_compare_and_swap(&line->slots[j], from, to) != from)
                continue;
            if (i && !to)
                __sync_fetch_and_add(&home->displaced, -1);
            return 1;
        }
        if (i && to)
            __sync_fetch_and_add(&home->displaced, -1);
    }
    return 0;
}

/* Inserts a slot value into the flow index. Returns 0 if all lines of its probe sequence are
 * full. */
INLINE int insert_index_slot(u64 word, u32 larger, u64 slot)
{
    return swap_index_slot(word, larger, 0, slot);
}

/* Removes a slot value from the flow index. Returns 0 if it is not in the index. */
INLINE int remove_index_slot(u64 word, u32 larger, u64 slot)
{
    return swap_index_slot(word, larger, slot, 0);
}

/* Like find_in_index(), but searches both indexes while the table is growing. */
INLINE u64 find_in_all_indexes(u64 word, const struct tuple *n, u32 but)
{
    u64 found = find_in_index(word, 0, n, but);
    return found || !(word & INDEX_GROWING) ? found : find_in_index(word, 1, n, but);
}

enum insert_result {
    INSERT_OK,
    INSERT_DUPLICATE, /* another flow has the tuple */
    INSERT_FULL,
};

/* Adds a tuple to the flow index for the flow that is stored in record `number`, unless another flow
 * has that tuple. The second search detects a concurrent insertion (see the top of this file). */
__attribute__((noinline)) int insert_tuple(u64 word, const struct tuple *n, u32 number)
{
    if (!n || find_in_all_indexes(word, n, NOBODY))
        return INSERT_DUPLICATE;
    u64 slot = SLOT_OF(n->hash, number);
    if (!insert_index_slot(word, INDEX_FOR_INSERT(word), slot))
        return INSERT_FULL;
    if (likely(!find_in_all_indexes(word, n, number)))
        return INSERT_OK;
    remove_index_slot(word, INDEX_FOR_INSERT(word), slot);
    return INSERT_DUPLICATE;
}

INLINE void copy_words(u32 *to, const u32 *from)
{
    to[0] = from[0], to[1] = from[1], to[2] = from[2], to[3] = from[3];
}

INLINE void set_client_tuple(struct tuple *n, const u32 *client, u32 service, u16 port, u32 hash)
{
    copy_words(n->address, client);
    n->snat[0] = 0, n->snat[1] = 0, n->snat[2] = 0, n->snat[3] = 0;
    n->ports = port;
    n->last = service;
    n->hash = hash;
    n->side = SIDE_CLIENT;
}

INLINE void set_reply_tuple(struct tuple *n, const u32 *backend, const u32 *snat, u32 ports, u8 protocol, u32 hash)
{
    copy_words(n->address, backend);
    copy_words(n->snat, snat);
    n->ports = ports;
    n->last = protocol;
    n->hash = hash;
    n->side = SIDE_REPLY;
}

/* Which tuple of a flow a packet carries. */
enum carried {
    CARRIES_CLIENT, /* a packet from the client */
    CARRIES_REPLY,  /* a full-NAT reply */
    CARRIES_CLIENT_AS_DESTINATION,
};

INLINE u32 reply_ports(const struct packet *p)
{
    return (u32)p->dst_port << 16 | p->src_port;
}

/* Looks up a packet's flow in the whole probe sequence of the flow index, and also in the larger
 * index while the table is growing. */
static __attribute__((noinline)) struct flow *find_flow_slow_path(u64 word, const struct packet *p, u32 service, u32 carried, u32 hash)
{
    struct tuple n;
    if (carried == CARRIES_REPLY)
        set_reply_tuple(&n, p->src, p->dst, reply_ports(p), p->protocol, hash);
    else if (carried == CARRIES_CLIENT)
        set_client_tuple(&n, p->src, service, p->src_port, hash);
    else
        set_client_tuple(&n, p->dst, service, p->dst_port, hash);
    u64 found = find_in_all_indexes(word, &n, NOBODY);
    return found ? flow_at(slot_record(found)) : 0;
}

/* Returns the hash of a packet's reply tuple. For IPv4 it skips the address words that are
 * constant. */
INLINE u32 hash_reply_packet(struct shared *c, const struct packet *p)
{
    const u64 *s = c->secrets;
    if (!is_mapped(p->src))
        return hash_reply_tuple(c, p->src, p->dst, reply_ports(p), p->protocol);
    return mix_sum(s[0] + (s[3] + s[7]) * swap32(0xffff) + s[4] * p->src[3] + s[8] * p->dst[3] + s[9] * reply_ports(p) + s[10] * p->protocol);
}

INLINE struct flow *find_packet_flow(struct shared *c, const struct packet *p, u32 service, u32 carried)
{
    u64 word = READ_ONCE(c->index);
    const u32 *client = carried == CARRIES_CLIENT ? p->src : p->dst;
    u16 port = carried == CARRIES_CLIENT ? p->src_port : p->dst_port;
    u32 hash = carried == CARRIES_REPLY ? hash_reply_packet(c, p) : hash_client_tuple(c, client, service, port);
    struct line *line = line_at(index_at(word, 0), hash, 0);
    if (unlikely(!line))
        return 0;
    u64 slot = find_slot_with_hash(line, hash);
    if (likely((u32)slot)) {
        struct flow *f = flow_at(slot_record(slot));
        if (f && likely(carried == CARRIES_REPLY ? is_reply_tuple(f, p->src, p->dst, reply_ports(p), p->protocol)
                                                 : is_client_tuple(f, client, service, port)))
            return f;
    } else if (likely(!READ_ONCE(line->displaced) && !(word & INDEX_GROWING))) {
        return 0;
    }
    return find_flow_slow_path(word, p, service, carried, hash);
}

/* The following functions are not inlined, so that their stack frame is released before the
 * caller's next call. */

/* Returns the flow of a packet from a client, or null. */
static __attribute__((noinline)) struct flow *find_flow(struct shared *c, const struct packet *p, u32 service)
{
    return find_packet_flow(c, p, service, CARRIES_CLIENT);
}

/* Returns the flow of a packet addressed to a client, or null. */
static __attribute__((noinline)) struct flow *find_flow_to_client(struct shared *c, const struct packet *p, u32 service)
{
    return find_packet_flow(c, p, service, CARRIES_CLIENT_AS_DESTINATION);
}

/* Returns the flow of a full-NAT reply, or null. */
static __attribute__((noinline)) struct flow *find_reply(struct shared *c, const struct packet *p)
{
    return find_packet_flow(c, p, 0, CARRIES_REPLY);
}

#endif
