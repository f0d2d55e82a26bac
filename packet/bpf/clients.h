/* SPDX-License-Identifier: GPL-2.0 OR MIT OR Apache-2.0 */
/*
 * Access lists and source IP persistence for the flows that the eBPF program creates. Mirrors
 * `src/clients.rs` and backend_for_sticky_client() in `src/engine/persistence.rs`.
 *
 * The program punts a client without a usable persistence entry. The engine thread then assigns a single
 * backend, even if the client opens many connections at once.
 */
#ifndef KOMAINU_CLIENTS_H
#define KOMAINU_CLIENTS_H

#include "network_tree.h"
#include "select.h"

/* Number of access list boundaries in one line of the map `slots`. */
#define BOUNDARIES_PER_LINE 4

/* Returns 1 if a boundary is at or below an address, 0 if it is above, and -1 if it is missing. The
 * verifier checks a global function once, and not in every step of the search. */
__attribute__((noinline)) int compare_boundary(u32 first_line, u32 at, u64 high, u64 low)
{
    struct slot_line *line = slots_at(first_line, at / BOUNDARIES_PER_LINE);
    if (!line)
        return -1;
    OPAQUE(at);
    const u64 *boundary = (const u64 *)line + 2 * (at & (BOUNDARIES_PER_LINE - 1));
    return boundary[1] < high || (boundary[1] == high && boundary[0] <= low);
}

/* Returns whether the list of `count` boundaries from position `first` permits an address. That is the
 * case if an odd number of them are at or below the address. */
INLINE int list_permits(const struct vip_entry *r, u32 first, u32 count, u64 high, u64 low)
{
    u32 from = 0, end = count;
    for (u32 i = 0; i < CLIENT_BOUNDARIES_LOG2; i++) {
        OPAQUE(i);
        if (from >= end)
            break;
        u32 middle = (from + end) / 2;
        int is_at_or_below = compare_boundary(r->client_boundaries_line, first + middle, high, low);
        if (is_at_or_below < 0)
            return 0;
        if (is_at_or_below)
            from = middle + 1;
        else
            end = middle;
    }
    return from & 1;
}

/* Returns whether the service's access list permits the packet's client. */
__attribute__((noinline)) int is_client_allowed(const struct packet *p, const struct vip_entry *r)
{
    if (!p || !r)
        return 0;
    u64 high = join_words(p->src[0], p->src[1]), low = join_words(p->src[2], p->src[3]);
    return r->has_list_references ? lists_permit(r, high, low) : list_permits(r, 0, r->client_boundary_count, high, low);
}

/* Takes the address in registers, so that the caller need not copy an IPv4 packet to the stack. */
__attribute__((noinline)) int is_address_blocked(const struct vip_entry *r, u64 high, u64 low)
{
    return r && !list_permits(r, r->client_boundary_count, r->block_boundary_count, high, low);
}

INLINE int is_client_blocked(const struct packet *p, const struct vip_entry *r)
{
    return unlikely(r->block_boundary_count) && is_address_blocked(r, join_words(p->src[0], p->src[1]), join_words(p->src[2], p->src[3]));
}

/* Drops a packet of a denied or blocked client. A few in each timer tick are punted instead, so that the
 * engine can list the denied clients. */
__attribute__((noinline)) int deny_client(u32 in)
{
    u32 zero = 0;
    struct shared *c = map_lookup(&shared, &zero);
    struct cpu *me = this_cpu();
    if (!c || !me)
        return VERDICT_DROP;
    u64 ticks = jiffies();
    if (me->denied_at != ticks) {
        me->denied_at = ticks;
        me->denied = 0;
    }
    return me->denied++ < c->refusals ? punt(in, PUNT_FLOW) : drop(DROP_CLIENT_DENIED);
}

INLINE int is_client_denied(const struct packet *p, const struct vip_entry *r)
{
    return unlikely(r->flags & ENTRY_HAS_ACCESS_LIST) && !is_client_allowed(p, r);
}

/* Returns a word of an address with all bits after the first `len` cleared. `len` counts from the
 * start of the word, and may be negative or above 32. */
INLINE u32 mask_word(u32 word, s64 len)
{
    return len >= 32 ? word : len <= 0 ? 0 : word & swap32(~0u << (32 - len));
}

/* Returns the backend of a returning client, encoded like a Maglev slot. Returns 0 if the client has
 * no entry or the backend can no longer serve it. */
__attribute__((noinline)) u32 find_persistent_backend(const struct packet *p, const struct vip_entry *r)
{
    u32 zero = 0;
    void *clients = map_lookup(&returning, &zero);
    if (!p || !r || !clients)
        return 0;
    struct returning_client key;
    key.service_id = r->id;
    key.prefix_len = r->persistence_prefix_len;
    s64 len = key.prefix_len + (is_mapped(p->src) ? 96 : 0);
#pragma unroll
    for (int i = 0; i < 4; i++)
        ((u32 *)key.network)[i] = mask_word(p->src[i], len - 32 * i);
    struct persistent_backend *entry = map_lookup(clients, &key);
    if (!entry)
        return 0;
    u32 number = entry->number, id = entry->id;
    struct backend *b = backend_at(map_lookup(&shared, &zero), number);
    if (!b || b->id != id || b->service != r->service || READ_ONCE(b->flags) != (BACKEND_IN_PLAN | BACKEND_ALIVE))
        return 0;
    return (number + 1) | SLOT_BACKEND_ALIVE;
}

#endif
