/* SPDX-License-Identifier: GPL-2.0 OR MIT OR Apache-2.0 */
/*
 * The flow cache: a compact cache in front of the flow table, for services that track every flow.
 * The code calls a cache entry a "shortcut".
 *
 * Every full-NAT packet needs the SNAT port of its flow. From about ten thousand flows on, the flow
 * table (table.h) no longer fits into the CPU caches, and a lookup causes two dependent cache
 * misses. A flow cache entry has only 8 bytes, so seven fit into a cache line; everything else is
 * recomputed. With ten thousand flows, mode `nat` forwards 1.4 to 2 times as many packets with this
 * cache as without it.
 *
 * - Losing an entry is harmless. After a miss the packet uses the flow table, and adds an entry if
 *   its flow is old enough.
 * - IPv4 keys are exact. The client's address and port (48 bits) are mixed by a bijection. The
 *   upper bits select the line, and the entry stores the remaining bits and a service tag. An IPv6
 *   key is a 58-bit keyed hash, so two flows collide with a probability of 2^-58.
 * - Only settled flows have an entry (is_settled). A stale entry is prevented by ordering: a writer
 *   first changes or removes the flow and then removes its entry, while add_shortcut() first adds
 *   the entry and then checks the flow again. At least one of the two sees the other's write and
 *   removes the entry.
 * - A line expires after at most 1/32 of the service's idle timeout (but see the bounds in
 *   cache_size.rs). Cache hits do not update the flow. Instead, adding an entry sets the flow's
 *   `last_seen` to the line's expiry time, so no flow expires early and only one packet per period
 *   writes to it. The expiry times of different lines are staggered.
 */
#ifndef KOMAINU_SHORTCUT_H
#define KOMAINU_SHORTCUT_H

#include "snat.h"

#define WORD_FLAGS(word) (0xff & (word))
#define WORD_PROGRESS(word) ((word) >> 8 & 0xff)

INLINE u32 *flow_state_word(struct flow *f)
{
    return (u32 *)&f->flags;
}

/* Returns whether a flow is settled: it is established TCP or UDP, so it has the long idle timeout,
 * and plain packets in either direction do not change its state. */
INLINE int is_settled(u32 word)
{
    u32 state = WORD_PROGRESS(word) & STATE_MASK;
    return word & FLOW_STEADY && (state == STATE_ESTABLISHED || state == STATE_UDP);
}

/* A flow's key in the flow cache: the hash that selects the cache line, and the upper bits of the
 * cache entry. flow_table/cache_entries.rs computes the same values. */
struct shortcut_key {
    u32 hash;
    u64 shortcut;
};

/* An odd multiplier that spreads consecutive addresses and ports over the flow cache's lines. It is
 * the fractional part of the square root of 5. */
#define CACHE_KEY_MULTIPLIER 0x3c6ef372fe94f82b

INLINE struct shortcut_key shortcut_key(struct shared *c, int v6, const u32 *client, u16 port, u32 service_tag)
{
    u64 key = (u64)port << 32 | client[3];
    if (v6) {
        /* Compute two multilinear hashes, like hash_client_tuple() in table.h. */
        const u64 *s = c->secrets;
        key = (s[0] * client[0] + s[1] * client[1] + s[2] * client[2] + s[3] * client[3] + s[4] * port) >> 32 << 16;
        u64 more = (s[5] * client[0] + s[6] * client[1] + s[7] * client[2] + s[8] * client[3] + s[9] * port) >> 32;
        key |= more & 0xffff;
        service_tag ^= more >> 16 & (SERVICE_TAG_COUNT - 1);
    }
    /* The multiplication is a bijection on the upper 48 bits, because the multiplier is odd. */
    key = (key << 16) * CACHE_KEY_MULTIPLIER;
    return (struct shortcut_key){(u32)(key >> 32), key << (CACHE_ENTRY_KEY_SHIFT - 16) | (u64)service_tag << SHORTCUT_TAG_SHIFT};
}

/* Returns the flow cache line for a hash. `lines` is the value of `config.lines`. */
INLINE struct shortcut_line *shortcut_line_for(u64 lines, u32 hash)
{
    u32 line = hash_scale(hash, LINES_COUNT(lines)), at = line >> CACHE_LINES_PER_BLOCK_LOG2;
    void *block = map_lookup(&pool, &at);
    at = FLOWS_PER_BLOCK + (line & (CACHE_LINES_PER_BLOCK - 1));
    return block ? map_lookup(block, &at) : 0;
}

/* Returns whether a line of the flow cache is valid: it has not expired, and it was written after
 * the cache was last resized. */
INLINE int is_shortcut_line_valid(u64 until, u64 lines, u64 now)
{
    return now < until && !((until ^ LINES_GENERATION(lines)) & CACHE_GENERATION_MASK);
}

/* Looks up a flow cache entry and returns 0 on a miss. The comparison is branchless, like
 * find_slot_with_hash() in table.h. */
INLINE u64 find_shortcut(struct shared *c, struct shortcut_key key, u64 now)
{
    u64 lines = READ_ONCE(c->lines);
    struct shortcut_line *line = shortcut_line_for(lines, key.hash);
    if (unlikely(!line))
        return 0;
    u64 until = READ_ONCE(line->until), found = 0;
    if (unlikely(!is_shortcut_line_valid(until, lines, now)))
        return 0;
    line = (void *)line + after_load(until);
#pragma unroll
    for (int i = 0; i < CACHE_ENTRIES_PER_LINE; i++) {
        u64 shortcut = READ_ONCE(line->shortcuts[i]);
        /* The sign bit is set if the key and the service tag match. */
        u64 mask = ((shortcut ^ key.shortcut) >> SHORTCUT_TAG_SHIFT) - 1;
        OPAQUE(mask);
        found |= shortcut & (u64)((s64)mask >> 63);
    }
    return found;
}

/* Removes the cache entry of a flow that has changed. Entries for the same client address and port
 * to other services may be removed too. */
__attribute__((noinline)) int remove_shortcut(struct flow *f)
{
    u32 zero = 0;
    struct shared *c = map_lookup(&shared, &zero);
    if (!f || !c)
        return 0;
    const u32 *client = (const u32 *)f->client;
    struct shortcut_key key = is_mapped(client) ? shortcut_key(c, 0, client, f->client_port, 0) : shortcut_key(c, 1, client, f->client_port, 0);
    struct shortcut_line *line = shortcut_line_for(READ_ONCE(c->lines), key.hash);
    if (!line)
        return 0;
#pragma unroll
    for (int i = 0; i < CACHE_ENTRIES_PER_LINE; i++) {
        /* This can race with an insertion and remove another flow's new cache entry. That flow's
         * next cache miss adds the entry again. */
        if (!((READ_ONCE(line->shortcuts[i]) ^ key.shortcut) >> CACHE_ENTRY_KEY_SHIFT))
            WRITE_ONCE(line->shortcuts[i], 0);
    }
    return 0;
}

/* Returns whether a flow should get a cache entry. Most flows are short, so a flow qualifies only
 * if `last_seen` is at least `config.shortcut_delay` old, or if it had an entry before (`last_seen`
 * is odd). */
INLINE int should_add_shortcut(struct shared *c, const struct flow *f, u64 now)
{
    u64 last_seen = READ_ONCE(f->last_seen);
    return last_seen & 1 || (s64)(now - last_seen) >= (s64)READ_ONCE(c->shortcut_delay);
}

/* Writes a flow cache entry into its cache line. An invalid line is first locked with
 * SHORTCUTS_BUSY and cleared. Returns the line's expiry time, or 0 if the line is full or another
 * CPU won a race for it. */
INLINE u64 write_shortcut(struct shortcut_line *line, u64 lines, struct shortcut_key key, u64 shortcut, u64 now, u32 tick)
{
    u64 until = READ_ONCE(line->until);
    if (!is_shortcut_line_valid(until, lines, now)) {
        if (until == SHORTCUTS_BUSY || __sync_val_compare_and_swap(&line->until, until, SHORTCUTS_BUSY) != until)
            return 0;
        WRITE_ONCE(line->shortcuts[0], shortcut);
#pragma unroll
        for (int i = 1; i < CACHE_ENTRIES_PER_LINE; i++)
            WRITE_ONCE(line->shortcuts[i], 0);
        u64 length = (1ULL << tick) - 1, phase = key.hash * INDEX_HASH_MULTIPLIER & length;
        until = ((((now + phase) | length) - phase) & ~(u64)CACHE_GENERATION_MASK) | LINES_GENERATION(lines) | 1;
        __sync_lock_test_and_set(&line->until, until);
        return until;
    }
    u32 at = CACHE_ENTRIES_PER_LINE;
#pragma unroll
    for (u32 i = 0; i < CACHE_ENTRIES_PER_LINE; i++) {
        u64 there = READ_ONCE(line->shortcuts[i]);
        if (!there && at == CACHE_ENTRIES_PER_LINE)
            at = i;
        /* Another CPU has just added the same flow cache entry. */
        if (there && !((there ^ key.shortcut) >> SHORTCUT_TAG_SHIFT))
            return until;
    }
    OPAQUE(at);
    if (at >= CACHE_ENTRIES_PER_LINE || __sync_val_compare_and_swap(&line->shortcuts[at], 0, shortcut))
        return 0;
    return until;
}

/* Adds a cache entry for a flow that a packet has just used, if the flow is eligible. */
__attribute__((noinline)) int add_shortcut(struct flow *f, const struct packet *p, const struct vip_entry *r, u64 now)
{
    u32 zero = 0;
    struct shared *c = map_lookup(&shared, &zero);
    if (!f || !p || !r || !c)
        return 0;
    WRITE_ONCE(f->last_seen, last_seen_value(now));
    u32 word = READ_ONCE(*flow_state_word(f)), number = f->backend, probes = 0;
    struct backend *b = backend_at(c, number);
    int v6 = !is_mapped(p->src);
    struct shortcut_key key = v6 ? shortcut_key(c, 1, p->src, p->src_port, r->service_tag) : shortcut_key(c, 0, p->src, p->src_port, r->service_tag);
    u64 lines = READ_ONCE(c->lines);
    struct shortcut_line *line = shortcut_line_for(lines, key.hash);
    if (!is_settled(word) || !b || !line)
        return 0;
    if (r->mode == MODE_NAT) {
        u32 first = 0;
        const u32 *snat = first_snat_candidate(v6, p, r, b, &first);
        if (!(word & FLOW_BOUND) || !snat || !addresses_equal(f->snat, snat))
            return 0;
        u32 distance = swap16((u16)(word >> 16)) - SNAT_PORT_MIN - first;
        /* The candidate ports wrap around at the end of the port range. */
        if (distance >> 31)
            distance += SNAT_PORT_COUNT;
#pragma unroll
        for (u32 i = 1; i <= SHORTCUT_PROBES(-1); i++)
            if (distance == PORT_STEP(i))
                probes = i;
        if (distance != PORT_STEP(probes))
            return 0;
    }
    u64 until = write_shortcut(line, lines, key, key.shortcut | probes << SHORTCUT_PROBES_SHIFT | (number & (BACKENDS - 1)), now, r->tick);
    if (!until)
        return 0;
    WRITE_ONCE(f->last_seen, until);
    /* Check again: another CPU may have changed the flow without seeing the new cache entry, or may
     * have reused the cache line. */
    if (!is_settled(READ_ONCE(*flow_state_word(f))) || READ_ONCE(line->until) != until)
        remove_shortcut(f);
    return 0;
}

#endif
