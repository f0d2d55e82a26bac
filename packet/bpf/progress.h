/* SPDX-License-Identifier: GPL-2.0 OR MIT OR Apache-2.0 */
/*
 * Observes how far new connections get, for the passive health checks. Mirrors
 * `src/engine/progress.rs`, `src/engine/progress/accepted.rs` and `src/engine/syn_table.rs`.
 *
 * The program does not count failed handshakes. It punts refusals and repeated SYNs, and the engine
 * decides whether the connection moves to another backend (`src/engine/redispatch.rs`).
 */
#ifndef KOMAINU_PROGRESS_H
#define KOMAINU_PROGRESS_H

#include "shortcut.h"

/* The limit on punted signs of a failed handshake, as a multiple of `config.refusals`. */
#define FAILURE_PUNTS_PER_REFUSAL 16
/* The limit for a repeated SYN is lower, unless its backend is silent or excluded. Clients that a full listen
 * queue has turned away repeat their SYNs together. If the engine sends those one by one, only a queue's length
 * of them gets in each time. */
#define REPEATED_SYN_PUNTS_PER_REFUSAL 1
/* A backend is silent if it accepts nothing for this long after a repeated SYN. Clients wait at least a second
 * before the next one. */
#define SILENCE_NS 750000000

INLINE int has_payload(const struct packet *p)
{
    return p->len > p->headers;
}

/* Returns whether this CPU may punt another sign of a failed handshake in this timer tick. Beyond the
 * limit, such packets are forwarded as usual, so that a flood stays off the slow path. */
__attribute__((noinline)) int take_failure_punt(u32 punts_per_refusal)
{
    u32 zero = 0;
    struct shared *c = map_lookup(&shared, &zero);
    struct cpu *me = this_cpu();
    if (!c || !me)
        return 0;
    struct clock *k = &me->clock;
    u64 ticks = jiffies();
    if (k->failed_at != ticks) {
        k->failed_at = ticks;
        k->failed = 0;
    }
    if (k->failed / punts_per_refusal >= c->refusals)
        return 0;
    k->failed++;
    return 1;
}

INLINE int may_punt_failure(void)
{
    return take_failure_punt(FAILURE_PUNTS_PER_REFUSAL);
}

/* Records that a SYN for the backend `number` was repeated. Returns the limit on punting it. */
__attribute__((noinline)) int limit_for_repeated_syn(u32 number)
{
    u32 zero = 0;
    struct shared *c = map_lookup(&shared, &zero);
    struct backend *b = c ? backend_at(c, number) : 0;
    if (b && READ_ONCE(b->flags) & BACKEND_EXCLUDED)
        return FAILURE_PUNTS_PER_REFUSAL;
    struct cpu *me = this_cpu();
    if (!me)
        return REPEATED_SYN_PUNTS_PER_REFUSAL;
    u32 handshakes = traffic_of(me, number)->handshakes + 1, now = me->clock.now >> SYN_TIME_SHIFT;
    OPAQUE(number);
    struct silence *s = &me->silences[number & (SILENCE_SLOTS - 1)];
    if (s->handshakes != handshakes) {
        s->handshakes = handshakes;
        s->since = now;
    }
    return now - s->since >= SILENCE_NS >> SYN_TIME_SHIFT ? FAILURE_PUNTS_PER_REFUSAL : REPEATED_SYN_PUNTS_PER_REFUSAL;
}

/* Returns whether this CPU may punt a repeated SYN of the flow `f`, whose backend has not answered. */
INLINE int may_punt_repeated_syn(const struct flow *f)
{
    return take_failure_punt(limit_for_repeated_syn(f->backend));
}

/* Returns whether a flow's state word shows a SYN to which the backend has sent nothing. */
INLINE int is_unanswered(u32 word)
{
    return (WORD_PROGRESS(word) & (STATE_MASK | PROGRESS_ANSWERED)) == STATE_SYN_SENT;
}

/* Counts the first payload that a backend sends in a full-NAT flow. */
INLINE void count_first_response(struct cpu *me, struct flow *f, u64 now)
{
    f->marks |= FLOW_MARK_RESPONDED;
    struct traffic *passed = traffic_of(me, f->backend);
    u64 last_seen = READ_ONCE(f->last_seen);
    passed->responses++;
    /* An odd value is the expiry time of a flow cache entry, so the time of the request is unknown. */
    passed->quick_responses += !(last_seen & 1) && (s64)(now - last_seen) < QUICK_RESPONSE_NS;
}

/* The slot and the tag of a connection in the table of pending handshakes. The tag 0 marks a free slot. */
#define HANDSHAKE_SLOT(hash) ((hash) >> (32 - PENDING_HANDSHAKES_LOG2))
#define HANDSHAKE_TAG(hash) ((u16)((hash) | 1))

/* Records a SYN in the table of pending handshakes, unless another recent SYN holds its slot. */
__attribute__((noinline)) int record_direct_syn(u32 hash, u32 number, u64 now)
{
    struct cpu *me = this_cpu();
    if (!me)
        return 0;
    u32 slot = HANDSHAKE_SLOT(hash);
    OPAQUE(slot);
    slot &= PENDING_HANDSHAKES - 1;
    u16 holder = me->pending_handshakes[slot];
    u8 tick = (u8)(now >> HANDSHAKE_TIME_SHIFT);
    if (holder && holder != HANDSHAKE_TAG(hash) && (u8)(tick - me->handshake_ticks[slot]) < HANDSHAKE_HOLD_TICKS) {
        traffic_of(me, number)->unobserved++;
    } else {
        me->pending_handshakes[slot] = HANDSHAKE_TAG(hash);
        me->handshake_ticks[slot] = tick;
    }
    return 0;
}

/* Counts the handshakes of untracked connections whose replies bypass this node. A client that sends
 * anything after its SYN has received the backend's SYN-ACK. The packets of one client arrive on one
 * CPU, so each CPU has its own table. */
INLINE void observe_direct_handshake(struct cpu *me, const struct packet *p, u32 hash, u32 number, u64 now)
{
    hash = (hash + p->src_port) * PROGRESS_HASH_FACTOR;
    if (unlikely(is_syn(p))) {
        record_direct_syn(hash, number, now);
        return;
    }
    u32 slot = HANDSHAKE_SLOT(hash);
    OPAQUE(slot);
    u16 *pending = &me->pending_handshakes[slot & (PENDING_HANDSHAKES - 1)];
    if (unlikely(*pending == HANDSHAKE_TAG(hash))) {
        *pending = 0;
        traffic_of(me, number)->handshakes++;
    }
}

/* Returns the entry of the accepted connection whose backend starts its data at `backend_start`. */
INLINE u64 *accepted_entry(struct shared *c, u32 backend_start)
{
    u32 hash = backend_start * PROGRESS_HASH_FACTOR, at = hash >> 14 & (ACCEPTED_TABLE_LEN / 2 - 1);
    if (!(hash >> (32 - ACCEPTED_SAMPLE_LOG2)))
        at |= ACCEPTED_TABLE_LEN / 2;
    OPAQUE(at);
    return &c->accepted[at & (ACCEPTED_TABLE_LEN - 1)];
}

/* Observes a SYN-ACK, FIN or RST that is forwarded in a NAT mode, and counts the accepted connections
 * and those that end without any data from the backend. `src/engine/progress/accepted.rs` explains the
 * rules. The headers are read again, because the callers have no stack to spare. */
__attribute__((noinline)) int observe_start_or_end(context *ctx, u32 number, u32 to_client)
{
    u32 zero = 0;
    struct shared *c = map_lookup(&shared, &zero);
    struct cpu *me = this_cpu();
    if (!c || !me)
        return 0;
    struct traffic *passed = traffic_of(me, number);
    u8 *ip = (u8 *)(long)ctx->data + ETH_LEN, *end = (void *)(long)ctx->data_end;
    if (ip + IPV4_LEN > end)
        return 0;
    const int v6 = ip[0] >> 4 == 6;
    u8 *tcp = v6 ? ip + IPV6_LEN : ip + IPV4_LEN;
    u32 payload = v6 ? swap16(*(u16 *)(ip + 4)) : swap16(*(u16 *)(ip + 2)) - IPV4_LEN;
    OPAQUE(tcp);
    if (tcp + TCP_LEN > end)
        return 0;
    payload -= (tcp[12] >> 4) * 4;
    u32 seq = swap32(*(u32 *)(tcp + 4)), ack = swap32(*(u32 *)(tcp + 8)), flags = tcp[13];
    if (flags & TCP_SYN) {
        if (!to_client)
            return 0;
        passed->handshakes++;
        u64 *entry = accepted_entry(c, seq + 1);
        if (READ_ONCE(*entry) >> 32 != seq + 1)
            WRITE_ONCE(*entry, (u64)(seq + 1) << 32 | ack << 1 | ACCEPTED_IS_OPEN);
        return 0;
    }
    if (to_client ? payload && !(flags & TCP_RST) : !(flags & TCP_ACK))
        return 0;
    u32 backend_start = to_client ? seq : ack;
    u64 *entry = accepted_entry(c, backend_start), word = READ_ONCE(*entry);
    if (word >> 32 != backend_start || !(word & ACCEPTED_IS_OPEN))
        return 0;
    u32 sent = ((to_client ? ack : seq + payload) - ((u32)word >> 1)) & 0x7fffffff;
    if (to_client && !(flags & TCP_RST) && sent <= 1)
        return 0;
    WRITE_ONCE(*entry, word ^ ACCEPTED_IS_OPEN);
    if (to_client || sent > !!(flags & TCP_RST))
        passed->dropped++;
    return 0;
}

INLINE u64 *syn_table_entry(struct shared *c, u32 hash, u32 has_data)
{
    u32 at = (hash >> 1 & (SYN_TABLE_LEN / 2 - 1)) | (has_data ? SYN_TABLE_LEN / 2 : 0);
    OPAQUE(at);
    return &c->syns[at & (SYN_TABLE_LEN - 1)];
}

/* Records the SYN of an untracked connection to the backend `number`. Returns whether it repeats an unanswered SYN and must
 * be punted. */
__attribute__((noinline)) int record_untracked_syn(u32 hash, u32 has_data, u64 now, u32 number)
{
    u32 zero = 0;
    struct shared *c = map_lookup(&shared, &zero);
    if (!c)
        return 0;
    u64 *entry = syn_table_entry(c, hash, has_data), tag = hash | 1;
    if (READ_ONCE(*entry) >> 32 == tag)
        return !has_data && take_failure_punt(limit_for_repeated_syn(number));
    WRITE_ONCE(*entry, tag << 32 | (u32)(now >> SYN_TIME_SHIFT));
    return 0;
}

/* Removes the SYN that the `nat-transparent` reply `p` answers from the SYN table. `port` is the port
 * that the client connected to. */
__attribute__((noinline)) int forget_answered_syn(const struct packet *p, const struct vip_entry *r, u32 port)
{
    u32 zero = 0;
    struct shared *c = map_lookup(&shared, &zero);
    if (!c || !p || !r)
        return 0;
    const u32 *vip = (const u32 *)r->vip;
    u32 hash = is_mapped(p->dst) ? hash_flow(HASH_SEED, 0, p->dst, p->dst_port, vip, (u16)port, PROTO_TCP)
                                 : hash_flow(HASH_SEED, 1, p->dst, p->dst_port, vip, (u16)port, PROTO_TCP);
    u64 *entry = syn_table_entry(c, hash, 0);
    if (READ_ONCE(*entry) >> 32 == (hash | 1))
        WRITE_ONCE(*entry, 0);
    return 0;
}

/* Returns whether a reset rejects a SYN. Only such a reset has an acknowledgment number and the
 * sequence number 0 (RFC 9293 §3.10.7.1). */
INLINE int is_refusal(context *ctx, int v6, const struct packet *p)
{
    u32 *seq = (void *)(long)ctx->data + ETH_LEN + (v6 ? IPV6_LEN : IPV4_LEN) + 4;
    return p->flags & TCP_ACK && (void *)(seq + 1) <= (void *)(long)ctx->data_end && !*seq;
}

/* Returns whether a backend's segment may answer the engine's probe of an inherited connection
 * (`src/engine/teardown/inherited.rs`). */
INLINE int may_answer_probe(context *ctx, int v6, const struct packet *p)
{
    if (likely(!(p->flags & (TCP_SYN | TCP_RST))))
        return 0;
    u32 *seq = (void *)(long)ctx->data + ETH_LEN + (v6 ? IPV6_LEN : IPV4_LEN) + 4;
    if ((void *)(seq + 2) > (void *)(long)ctx->data_end)
        return 0;
    u32 number = READ_ONCE(seq[0]), ack = READ_ONCE(seq[1]);
    return (swap32(p->flags & TCP_ACK ? ack : number) & PROBE_SEQUENCE_MASK) == PROBE_SEQUENCE_NUMBER + 1;
}

#endif
