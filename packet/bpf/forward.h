/* SPDX-License-Identifier: GPL-2.0 OR MIT OR Apache-2.0 */
/*
 * Forwards packets between clients and backends. Mirrors `src/engine/pipeline.rs` and
 * `src/engine/select.rs`.
 *
 * Two rules hold on every path:
 * - The group's lease is checked before a packet is sent or a flow is changed.
 * - A packet is punted (passed to the user-space engine) only before its first byte is rewritten,
 *   so the engine always receives the original frame.
 *
 * Common parameters: `c` is the shared configuration, `me` this CPU's state, `in` the ingress port,
 * `p` the parsed packet, and `r` the matching entry of the VIP table.
 *
 * Services with a port range have separate functions at the end of this file. The code that both
 * kinds of service share takes the compile-time constant `ranged`, so single-port services do not
 * pay for port ranges. For a port range the caller looks up the flow and passes it as `known`,
 * because a nested lookup would exceed the 512-byte stack limit.
 */
#ifndef KOMAINU_FORWARD_H
#define KOMAINU_FORWARD_H

#include "make.h"
#include "proxy.h"
#include "schedule.h"
#include "wrap.h"

/* Returns a pointer to the packet for functions that are not inlined. An IPv4 packet is copied so
 * that the compiler can keep the original in registers. An IPv6 packet does not fit into registers
 * anyway. */
INLINE const struct packet *packet_in_memory(int v6, const struct packet *p, struct packet *copy)
{
    if (!v6) {
        *copy = *p;
        p = copy;
    }
    OPAQUE(p);
    return p;
}

/* Drops a packet for a group whose lease this node does not hold. The sender has missed the owner's
 * gratuitous ARP or neighbour advertisements, and the flag `misdirected` reports that to user
 * space. */
INLINE int drop_misdirected(struct shared *c, u32 group)
{
    WRITE_ONCE(c->leases[group % LEASE_ARRAY_LEN].misdirected, 1);
    return drop(DROP_NO_LEASE);
}

/* The effect of a packet on its flow, apart from updating `last_seen`. */
enum action {
    ACTION_NONE,
    ACTION_CREATE, /* creates the flow */
    ACTION_REOPEN, /* reopens a closing flow */
    ACTION_CHANGE, /* may change the state of the flow */
};

/* Checks whether a client's packet can be sent to `hop` through `port`. Returns 0 if it can, and
 * otherwise the verdict. If the packet changes the state of a flow (`changes`), it is punted even
 * when there is no route, so that the engine sees the change. */
INLINE int check_egress(struct shared *c, u32 in, u64 hop, const struct port *port, u32 largest, int routed, int changes)
{
    if (unlikely(!(hop & HOP_KNOWN)))
        return hop & HOP_NONE && !changes ? drop(DROP_NO_ROUTE) : punt(in, PUNT_NEIGHBOUR);
#ifdef KOMAINU_XDP
    /* The host accepts any size, including the merged segments that generic XDP sees. */
    if (unlikely(hop & HOP_HOST))
        return port_of(c, in)->has_proxy_redirect ? 0 : punt(in, PUNT_NEIGHBOUR);
#endif
    if (!routed && unlikely(!(hop & HOP_ON_LINK)))
        return changes ? punt(in, PUNT_NEIGHBOUR) : drop(DROP_OFF_LINK);
    if (unlikely(!can_transmit(c, in, port)))
        return punt(in, PUNT_REDIRECT);
    return unlikely(largest + HOP_OVERHEAD(hop) > port->mtu) ? punt(in, PUNT_TOO_BIG) : 0;
}

/* Rewrites a client's packet. Without `routed` (modes `dsr` and `tunnel`) only the MAC addresses
 * change. Returns 0 if the frame must be dropped. */
INLINE int rewrite_request(context *ctx, int v6, const struct packet *p, int routed, struct end src, struct end dst, u64 hop, u64 own)
{
    return !routed                    ? rewrite_macs(ctx, hop, own)
           : p->protocol == PROTO_TCP ? rewrite_endpoints(ctx, v6, 1, src, dst, hop, own)
                                      : rewrite_endpoints(ctx, v6, 0, src, dst, hop, own);
}

/* Observes a client's packet if it ends a connection in a NAT mode. The packet must not be punted
 * afterwards. */
INLINE void observe_client_end(context *ctx, const struct packet *p, int routed, u32 number)
{
    if (routed && unlikely(p->flags & (TCP_FIN | TCP_RST)))
        observe_start_or_end(ctx, number, 0);
}

/* Encapsulates a rewritten client packet if necessary, counts it, and sends it to the backend. */
INLINE int send_to_backend(context *ctx, struct shared *c, struct cpu *me, u32 in, u64 hop, u32 number, struct size size, int is_new)
{
    if (unlikely(HOP_OVERHEAD(hop)) && !encapsulate(ctx, number, HOP_OVERHEAD(hop)))
        return VERDICT_DROP;
    struct traffic *passed = traffic_of(me, number);
    passed->packets += size.packets;
    passed->bytes += size.bytes;
    if (unlikely(is_new))
        passed->new_flows++;
    count_event(me, EVENT_FORWARDED);
    if (unlikely(hop & HOP_HOST))
#ifdef KOMAINU_XDP
        return pass_to_proxy(ctx, in, number);
#else
        return redirect(c->host_device, BPF_F_INGRESS);
#endif
    return transmit(c, in, HOP_PORT(hop));
}

/* Returns the service field of a flow key for a service with a port range: the service number, with
 * the client's destination port in the upper half. */
INLINE u32 encode_service_and_port(const struct vip_entry *r, u16 port)
{
    return r->service | (u32)port << 16;
}

/* Returns the backend port for a client that connected to `port`. */
INLINE u16 backend_port(const struct backend *b, u16 port, const int ranged)
{
    return ranged && !b->port ? port : b->port;
}

/* Returns whether packets of a tracked flow may still be sent to the flow's backend. */
INLINE int backend_accepts_flow(const struct backend *b)
{
    u8 flags = READ_ONCE(b->flags);
    return flags & BACKEND_IN_PLAN && flags & (BACKEND_ALIVE | BACKEND_KEEPS_FLOWS);
}

/* The engine decides whether a repeated SYN stays with a dead backend. */
INLINE int is_syn_for_dead_backend(const struct packet *p, const struct backend *b)
{
    return is_syn(p) && !(READ_ONCE(b->flags) & BACKEND_ALIVE);
}

/* Returns the action for a client's packet that may change the flow `f`, or ACTION_NONE if the engine must see
 * the packet. Outside mode `nat`, the engine checks a repeated SYN. */
INLINE enum action action_for_change(context *ctx, const struct packet *p, struct flow *f)
{
    if (!(READ_ONCE(f->flags) & FLOW_OFFLOADED))
        return ACTION_NONE;
    if (!is_syn(p))
        return ACTION_CHANGE;
    u32 effect = judge_syn(ctx, f, has_payload(p));
    if (effect == SYN_REPEATS)
        return f->flags & FLOW_BOUND ? ACTION_CHANGE : ACTION_NONE;
    return effect == SYN_CONTESTS ? ACTION_NONE : ACTION_REOPEN;
}

/* Forwards a client's packet to a service that selects backends by hash. Such a service tracks only
 * the flows that the hash would now send to a different backend. If the packet may create or change such
 * a flow, `is_tracked` is set and an IPv4 packet is left in `copy`, which is null for a port range. Testing
 * the verdict instead would keep the packet on the stack across every punt. */
INLINE int forward_hashed(context *ctx, int v6, struct shared *c, struct cpu *me, u32 in, const struct packet *p, const struct vip_entry *r, u64 now,
                          struct packet *copy, struct flow *known, int *is_tracked)
{
    const int ranged = !copy;
    u32 hash = hash_flow(HASH_SEED, v6, p->src, p->src_port, p->dst, p->dst_port, p->protocol), number;
    struct flow *f = 0;
    if (likely(p->protocol == PROTO_TCP)) {
        /* The mask is only for the verifier: user space sets ENTRY_USES_SLOW_PATH if the number of
         * the service or of one of its backends is out of range. */
        struct service *s = &c->services[r->service & (SERVICE_ARRAY_LEN - 1)];
        u32 flags = READ_ONCE(s->flags);
        if (unlikely(flags & SERVICE_HAS_TRACKED_FLOWS) && may_be_tracked(s, hash)) {
            f = ranged ? known : find_flow(c, packet_in_memory(v6, p, copy), r->service);
            if (!f && !(flags & SERVICE_ALL_FLOWS_MIRRORED))
                return punt(in, PUNT_FLOW);
        }
    }
    if (unlikely(f)) {
        if (!is_plain(p) || !(READ_ONCE(*flow_state_word(f)) & FLOW_STEADY)) {
            *is_tracked = 1;
            return NO_VERDICT;
        }
        number = f->backend;
        struct backend *b = backend_at(c, number);
        if (unlikely(!b))
            return punt(in, PUNT_ROOM);
        if (!backend_accepts_flow(b))
            return punt(in, PUNT_DEAD_BACKEND);
    } else {
        if (unlikely(r->flags & ENTRY_HASHES_SOURCE_IP))
            hash = hash_client(HASH_SEED, v6, p->src);
        u32 slot = find_slot(r->current, r->current_size, hash);
        /* TCP connections in a changed slot are tracked, even if the flow filter does not show them yet.
         * UDP always follows the current Maglev table. */
        if (p->protocol == PROTO_TCP && has_slot_changed(r, slot, hash)) {
            if (!ranged)
                packet_in_memory(v6, p, copy);
            *is_tracked = 1;
            return NO_VERDICT;
        }
        if (unlikely(!(slot & SLOT_BACKEND_ALIVE))) {
            /* For an existing connection the engine applies the dead-backend policy. */
            if (slot & SLOT_BACKEND_NUMBER_MASK && p->protocol == PROTO_TCP && !is_syn(p))
                return punt(in, PUNT_DEAD_BACKEND);
            return refuse_without_backend(in, r, is_syn(p) || p->protocol == PROTO_UDP);
        }
        number = (slot & SLOT_BACKEND_NUMBER_MASK) - 1;
    }
    OPAQUE(number);
    struct backend *b = &c->backends[number & (BACKENDS - 1)];
    if (unlikely(READ_ONCE(b->flags) & BACKEND_EXCLUDED) && !f && (is_syn(p) || p->protocol == PROTO_UDP))
        return punt(in, PUNT_EXCLUDED);
    const int routed = r->mode != MODE_DSR;
    u64 hop = READ_ONCE(b->hop);
    const struct port *out = port_of(c, HOP_PORT(hop));
    struct size size = wire_size(ctx, p);
    int verdict = check_egress(c, in, hop, out, size.largest + b->mtu_reduction, routed, 0);
    if (unlikely(verdict))
        return verdict;
    if (unlikely(is_syn(p)) && r->flags & ENTRY_HAS_PASSIVE_CHECKS && (routed || has_payload(p)) &&
        record_untracked_syn(hash, has_payload(p), now, number))
        return punt(in, PUNT_HANDSHAKE);
    if (!routed && likely(p->protocol == PROTO_TCP))
        observe_direct_handshake(me, p, hash, number, now);
    observe_client_end(ctx, p, routed, number);

    /* The packet is rewritten now, so it must not be passed to the user-space engine after this
     * point. */
    struct end src = {}, dst = {.address = (const u32 *)b->address, .port = backend_port(b, p->dst_port, ranged)};
    /* Looking the port up again saves a stack slot. */
    OPAQUE(hop);
    if (unlikely(!rewrite_request(ctx, v6, p, routed, src, dst, hop, port_of(c, HOP_PORT(hop))->mac)))
        return VERDICT_DROP;
    if (unlikely(f))
        update_last_seen(&f->last_seen, now);
    else
        count_untracked_flow(number, hash, now);
    return send_to_backend(ctx, c, me, in, hop, number, size, is_syn(p));
}

/* Forwards a client's packet that had a hit in the flow cache (shortcut.h). */
INLINE int forward_cached(context *ctx, int v6, struct shared *c, struct cpu *me, u32 in, const struct packet *p, const struct vip_entry *r,
                          u64 shortcut)
{
    u32 number = SHORTCUT_BACKEND(shortcut);
    struct backend *b = backend_at(c, number);
    if (unlikely(!b))
        return punt(in, PUNT_ROOM);
    if (unlikely(!backend_accepts_flow(b)))
        return punt(in, PUNT_DEAD_BACKEND);
    const int routed = r->mode != MODE_DSR;
    u64 hop = READ_ONCE(b->hop);
    const struct port *out = port_of(c, HOP_PORT(hop));
    struct size size = wire_size(ctx, p);
    int verdict = check_egress(c, in, hop, out, size.largest + b->mtu_reduction, routed, 0);
    if (unlikely(verdict))
        return verdict;
    struct end src = {}, dst = {.address = (const u32 *)b->address, .port = b->port};
    if (r->mode == MODE_NAT) {
        u32 first = 0;
        src.address = first_snat_candidate(v6, p, r, b, &first);
        src.port = snat_port(candidate_port_index(first, SHORTCUT_PROBES(shortcut)));
        if (unlikely(!src.address))
            return punt(in, PUNT_ROOM);
    }
    if (unlikely(!rewrite_request(ctx, v6, p, routed, src, dst, hop, out->mac)))
        return VERDICT_DROP;
    return send_to_backend(ctx, c, me, in, hop, number, size, 0);
}

/* Forwards a client's packet whose flow is tracked or must be tracked. */
INLINE int forward_tracked(context *ctx, int v6, struct shared *c, struct cpu *me, u32 in, const struct packet *p, const struct vip_entry *r, u64 now)
{
    if (is_syn(p)) {
        if (is_client_denied(p, r))
            return deny_client(in);
        if (r->flags & ENTRY_CREATES_FLOWS && unlikely(!has_grant(this_cpu_grant(), me)))
            return punt(in, PUNT_NOTE);
    }
    struct flow *f = find_flow(c, p, r->service);
    enum action action = ACTION_NONE;
    u32 number = 0;
    if (f) {
        u32 word = READ_ONCE(*flow_state_word(f));
        number = f->backend;
        if (unlikely(!is_plain(p) || !(word & FLOW_STEADY))) {
            action = action_for_change(ctx, p, f);
            if (!action)
                return punt(in, is_plain(p) ? PUNT_UNSTEADY : PUNT_SEGMENT);
            if (is_syn(p) && is_unanswered(READ_ONCE(*flow_state_word(f))) && r->flags & ENTRY_HAS_PASSIVE_CHECKS &&
                (has_payload(p) || may_punt_repeated_syn(f)))
                return punt(in, PUNT_HANDSHAKE);
        }
    } else {
        if (p->protocol == PROTO_UDP && is_client_denied(p, r))
            return deny_client(in);
        if (!(r->flags & ENTRY_CREATES_FLOWS) || !(is_syn(p) || p->protocol == PROTO_UDP))
            return punt(in, PUNT_FLOW);
        action = ACTION_CREATE;
    }
    if (action == ACTION_CREATE || action == ACTION_REOPEN) {
        /* A reopened flow keeps its backend, which a stateful scheduler would rarely select again. */
        if (f && (r->flags & (ENTRY_CREATES_FLOWS | ENTRY_HAS_STATEFUL_SCHEDULER)) != ENTRY_CREATES_FLOWS)
            return punt(in, PUNT_SEGMENT);
        u32 slot = schedule_flow(p, r, now);
        if (unlikely(slot == SLOT_LEFT_TO_ENGINE))
            return punt(in, f ? PUNT_SEGMENT : PUNT_FLOW);
        if (f && (!(slot & SLOT_BACKEND_ALIVE) || (slot & SLOT_BACKEND_NUMBER_MASK) != number + 1))
            return punt(in, PUNT_SEGMENT);
        if (unlikely(!(slot & SLOT_BACKEND_ALIVE)))
            return refuse_without_backend(in, r, 1);
        number = (slot & SLOT_BACKEND_NUMBER_MASK) - 1;
    }
    struct backend *b = backend_at(c, number);
    if (unlikely(!b))
        return punt(in, PUNT_ROOM);
    if (unlikely(READ_ONCE(b->flags) & BACKEND_EXCLUDED) && (action == ACTION_CREATE || action == ACTION_REOPEN) &&
        !(r->flags & ENTRY_HAS_PERSISTENCE))
        return punt(in, PUNT_EXCLUDED);
    if (action == ACTION_CHANGE && is_syn_for_dead_backend(p, b))
        return punt(in, PUNT_DEAD_BACKEND);
    if (f && action != ACTION_REOPEN && !backend_accepts_flow(b))
        return punt(in, PUNT_DEAD_BACKEND);
    const int routed = r->mode != MODE_DSR;
    u64 hop = READ_ONCE(b->hop);
    const struct port *out = port_of(c, HOP_PORT(hop));
    struct size size = wire_size(ctx, p);
    int verdict = check_egress(c, in, hop, out, size.largest + b->mtu_reduction, routed, f && action);
    if (unlikely(verdict))
        return verdict;

    /* All checks of the packet have passed, so its flow may be created or changed now. If that
     * fails, the packet is still unmodified and can be passed to the user-space engine. */
    struct end src = {}, dst = {.address = (const u32 *)b->address, .port = b->port};
    if (!f) {
        f = ALONE_ON_CPU(me, create_flow(ctx, p, r, number, now));
        if (!f)
            return punt(in, PUNT_NOTE);
        if (r->compares_loads)
            charge_least_loaded(r, number);
    } else if (r->mode == MODE_NAT && !(f->flags & FLOW_BOUND)) {
        return punt(in, PUNT_FLOW);
    } else if (unlikely(action) &&
               !ALONE_ON_CPU(me, action == ACTION_REOPEN ? reopen_flow(ctx, f, p, r, now) : apply_segment(f, read_segment(ctx, f, 0)))) {
        return punt(in, PUNT_NOTE);
    }
    if (r->mode == MODE_NAT) {
        src.address = (const u32 *)f->snat;
        src.port = f->snat_port;
    }
    if (!rewrite_request(ctx, v6, p, routed, src, dst, hop, out->mac))
        return VERDICT_DROP;
    if (!action && r->service_tag && should_add_shortcut(c, f, now))
        add_shortcut(f, p, r, now);
    else
        update_last_seen(&f->last_seen, now);
    observe_client_end(ctx, p, routed, number);
    return send_to_backend(ctx, c, me, in, hop, number, size, action == ACTION_CREATE || action == ACTION_REOPEN);
}

/* Checks the lease and forwards a client's packet to a single-port service. */
INLINE int forward_request(context *ctx, int v6, struct shared *c, struct cpu *me, u32 in, const struct packet *p, const struct vip_entry *r)
{
    u64 until = lease_until(c, r->group, 0), now = time_for_lease_check(c, me, until);
    if (unlikely(now >= until))
        return is_from_other_network(r, in) ? VERDICT_PASS : drop_misdirected(c, r->group);
    set_punt_source(me, r->service);
    if (unlikely(r->flags & ENTRY_USES_SLOW_PATH))
        return punt(in, PUNT_ROOM);
    if (is_client_blocked(p, r))
        return deny_client(in);
    if (r->mode != MODE_DSR && unlikely(p->ttl <= 1))
        return punt(in, PUNT_TTL);
    struct packet copy;
    const struct packet *stored = v6 ? p : &copy;
    if (r->flags & ENTRY_TRACKS_ALL_FLOWS) {
        if (is_plain(p) && likely(r->service_tag)) {
            u64 shortcut = find_shortcut(c, shortcut_key(c, v6, p->src, p->src_port, r->service_tag), now);
            if (likely(shortcut))
                return forward_cached(ctx, v6, c, me, in, p, r, shortcut);
        }
        packet_in_memory(v6, p, &copy);
    } else {
        int is_tracked = 0;
        int verdict = forward_hashed(ctx, v6, c, me, in, p, r, now, &copy, 0, &is_tracked);
        if (!is_tracked)
            return verdict;
    }
    /* Keeps the compiler from carrying values of forward_hashed() over, which would cost stack space. */
    OPAQUE(r);
    OPAQUE(stored);
    return forward_tracked(ctx, v6, c, me, in, stored, r, now);
}

/* Forwards a backend's reply to the client. The caller has checked the lease. If the packet may
 * change the state of an offloaded flow, `changed` is that flow. Otherwise it is null. */
INLINE int forward_reply(context *ctx, int v6, struct shared *c, struct cpu *me, u32 in, const struct packet *p, const struct service *s, u32 number,
                         struct end src, struct end dst, u64 *last_seen, struct flow *changed, u64 now)
{
    if (unlikely(number >= BACKENDS))
        return punt(in, PUNT_ROOM);
    if (unlikely(p->ttl <= 1))
        return punt(in, PUNT_TTL);
    u64 hop = fib_lookup(c, v6, s, dst.address ? dst.address : p->dst);
    if (unlikely(!(hop & HOP_KNOWN)))
        return hop & HOP_NONE ? drop(DROP_NO_ROUTE) : punt(in, PUNT_NEIGHBOUR);
    u32 out = HOP_PORT(hop);
    struct size size = wire_size(ctx, p);
    const struct port *port = port_of(c, out);
    if (unlikely(!can_transmit(c, in, port)))
        return punt(in, PUNT_REDIRECT);
    if (unlikely(size.largest > port->mtu))
        return punt(in, PUNT_TOO_BIG);
    if (unlikely(changed) && !ALONE_ON_CPU(me, apply_segment(changed, read_segment(ctx, changed, 1))))
        return punt(in, PUNT_NOTE);

    u64 own = port_of(c, out)->mac;
    int done = p->protocol == PROTO_TCP ? rewrite_endpoints(ctx, v6, 1, src, dst, hop, own) : rewrite_endpoints(ctx, v6, 0, src, dst, hop, own);
    if (!done)
        return VERDICT_DROP;
    if (last_seen)
        update_last_seen(last_seen, now);
    struct traffic *passed = traffic_of(me, number);
    passed->return_packets += size.packets;
    passed->return_bytes += size.bytes;
    /* Only mode `nat-transparent` keeps the destination. */
    if (!dst.address && p->protocol == PROTO_TCP && has_payload(p))
        passed->responses += size.packets;
    count_event(me, EVENT_RETURNED);
    if (unlikely(p->flags & (TCP_SYN | TCP_FIN | TCP_RST)))
        observe_start_or_end(ctx, number, 1);
    return transmit(c, in, out);
}

/* Forwards a full-NAT reply that belongs to the flow `f`. The VIP of the service `s` and `port`
 * become the packet's source. */
INLINE int forward_flow_reply(context *ctx, int v6, struct shared *c, struct cpu *me, u32 in, const struct packet *p, struct flow *f,
                              const struct service *s, u16 port, u64 now)
{
    if (unlikely(may_answer_probe(ctx, v6, p)))
        return punt(in, PUNT_SEGMENT);
    struct flow *changed = 0;
    u32 flow_flags = READ_ONCE(f->flags);
    if (unlikely(!is_plain(p) || !(flow_flags & FLOW_STEADY))) {
        if (!(flow_flags & FLOW_OFFLOADED))
            return punt(in, is_plain(p) ? PUNT_UNSTEADY : PUNT_SEGMENT);
        if (p->flags & TCP_RST && is_unanswered(READ_ONCE(*flow_state_word(f))) && may_punt_failure())
            return punt(in, PUNT_HANDSHAKE);
        changed = f;
    }
    if (unlikely(!(f->marks & FLOW_MARK_RESPONDED)) && has_payload(p))
        count_first_response(me, f, now);
    struct end src = {.address = (const u32 *)s->vip, .port = port}, dst = {.address = (const u32 *)f->client, .port = f->client_port};
    return forward_reply(ctx, v6, c, me, in, p, s, f->backend, src, dst, &f->last_seen, changed, now);
}

int forward_range_reply(context *ctx, const struct packet *p, struct flow *f, u32 in);

/* Handles a packet to a SNAT address. It is either a backend's full-NAT reply or belongs to no
 * flow. */
INLINE int handle_snat_reply(context *ctx, int v6, struct shared *c, struct cpu *me, u32 in, const struct packet *p, u32 group)
{
    u64 until = lease_until(c, group, 0), now = time_for_lease_check(c, me, until);
    if (unlikely(now >= until))
        return drop_misdirected(c, group);
    struct flow *f = find_reply(c, p);
    if (!f) {
        set_punt_source(me, FIRST_BACKEND_SOURCE +
                                hash_scale((p->src[3] + p->src_port) * PROGRESS_HASH_FACTOR, FIRST_FRAGMENT_SOURCE - FIRST_BACKEND_SOURCE));
        /* In a handover, user space holds the reply until the other node has sent its flow. */
        int is_in_handover = now < READ_ONCE(c->leases[group % LEASE_ARRAY_LEN].handover_until);
        return c->flags & CONFIG_BOUND_COMPLETE && !is_in_handover ? drop(DROP_NO_BINDING) : punt(in, PUNT_FLOW);
    }
    set_punt_source(me, f->service);
    /* If the service has a port range, the upper half of `f->service` holds a port, so the bounds
     * check fails and forward_range_reply() takes over. */
    struct service *s = service_at(c, f->service);
    if (!s)
        return forward_range_reply(ctx, p, f, in);
    if (!(READ_ONCE(s->flags) & SERVICE_IN_PLAN))
        return drop(DROP_NO_SERVICE);
    if (s->group != group && !is_leased(c, me, s->group, 0))
        return drop(DROP_NO_LEASE);
    return forward_flow_reply(ctx, v6, c, me, in, p, f, s, s->port, now);
}

/* Checks the lease and forwards a reply from a `nat-transparent` backend to its client. */
INLINE int forward_transparent_reply(context *ctx, int v6, struct shared *c, struct cpu *me, u32 in, const struct packet *p,
                                     const struct vip_entry *r, const int ranged, struct flow *known)
{
    const u16 port = ranged ? p->src_port : r->vip_port;
    u64 until = lease_until(c, r->group, 0), now = time_for_lease_check(c, me, until);
    if (unlikely(now >= until))
        return drop_misdirected(c, r->group);
    set_punt_source(me, r->service);
    if (unlikely(r->flags & ENTRY_USES_SLOW_PATH))
        return punt(in, PUNT_ROOM);
    struct service *s = service_at(c, r->service);
    if (!s)
        return punt(in, PUNT_ROOM);
    struct flow *f = 0, *changed = 0;
    u32 flags = READ_ONCE(s->flags);
    /* The flow filter lacks the flows that this program has just created. */
    if (r->flags & ENTRY_TRACKS_ALL_FLOWS || (r->flags & ENTRY_CREATES_FLOWS && p->flags & (TCP_SYN | TCP_FIN | TCP_RST)) ||
        (flags & SERVICE_HAS_TRACKED_FLOWS &&
         may_be_tracked(s, hash_flow(HASH_SEED, v6, p->dst, p->dst_port, (const u32 *)r->vip, port, p->protocol)))) {
        f = ranged ? known : find_flow_to_client(c, p, r->service);
        if (!f && (flags & (SERVICE_HAS_TRACKED_FLOWS | SERVICE_ALL_FLOWS_MIRRORED)) == SERVICE_HAS_TRACKED_FLOWS)
            return punt(in, PUNT_FLOW);
    }
    if (f) {
        if (may_answer_probe(ctx, v6, p))
            return punt(in, PUNT_SEGMENT);
        u32 word = READ_ONCE(*flow_state_word(f));
        if (!is_plain(p) || !(word & FLOW_STEADY)) {
            /* The engine hides a late answer from the backend that a connection has left. */
            if (!(word & FLOW_OFFLOADED) || f->backend != r->backend)
                return punt(in, is_plain(p) ? PUNT_UNSTEADY : PUNT_SEGMENT);
            if (p->flags & TCP_RST && is_unanswered(word) && may_punt_failure())
                return punt(in, PUNT_HANDSHAKE);
            changed = f;
        }
    } else if (unlikely(p->flags & (TCP_SYN | TCP_RST))) {
        if (p->flags & TCP_RST && is_refusal(ctx, v6, p) && may_punt_failure())
            return punt(in, PUNT_HANDSHAKE);
        if (r->flags & ENTRY_HAS_PASSIVE_CHECKS)
            forget_answered_syn(p, r, port);
    }
    struct end src = {.address = (const u32 *)r->vip, .port = port}, dst = {};
    return forward_reply(ctx, v6, c, me, in, p, s, r->backend, src, dst, f ? &f->last_seen : 0, changed, now);
}

/* Returns whether an address is a routable unicast address that does not belong to this host.
 * Mirrors `src/engine/ports.rs`. */
INLINE int is_remote_unicast(struct shared *c, int v6, const u32 *address)
{
    u32 last = swap32(address[3]), first = swap32(address[0]);
    if (!v6) {
        if (last >> 28 == 0xe || last == 0xffffffff || last >> 16 == 0xa9fe || last == 0 || last >> 24 == 127)
            return 0;
    } else if (first >> 24 == 0xff || first >> 22 == 0xfe80 >> 6) {
        return 0;
    } else if (!(address[0] | address[1] | address[2]) && last <= 1) {
        return 0;
    }
    u32 hash = hash_host(address);
    return !(READ_ONCE(c->host[hash / 64]) >> hash % 64 & 1) || !map_lookup(&host, address);
}

/* Services with a port range. Their entry points are global functions, so the verifier checks each
 * of them only once (see table.h). */

/* Forwards a client's packet to a port-range service if its flow is tracked or must be tracked. `f` is
 * the packet's flow, or null. Only the user-space engine creates flows for these services. */
INLINE int forward_range_tracked(context *ctx, int v6, struct shared *c, struct cpu *me, u32 in, const struct packet *p, const struct vip_entry *r,
                                 struct flow *f, u64 now)
{
    if (!f)
        return (is_syn(p) || p->protocol == PROTO_UDP) && is_client_denied(p, r) ? deny_client(in) : punt(in, PUNT_FLOW);
    u32 word = READ_ONCE(*flow_state_word(f)), number = f->backend;
    const int changes = !is_plain(p) || !(word & FLOW_STEADY);
    if (changes && action_for_change(ctx, p, f) != ACTION_CHANGE)
        return punt(in, is_plain(p) ? PUNT_UNSTEADY : PUNT_SEGMENT);
    if (is_syn(p) && is_unanswered(word) && r->flags & ENTRY_HAS_PASSIVE_CHECKS && (has_payload(p) || may_punt_repeated_syn(f)))
        return punt(in, PUNT_HANDSHAKE);
    struct backend *b = backend_at(c, number);
    if (!b)
        return punt(in, PUNT_ROOM);
    if (!backend_accepts_flow(b) || is_syn_for_dead_backend(p, b))
        return punt(in, PUNT_DEAD_BACKEND);
    const int routed = r->mode != MODE_DSR;
    u64 hop = READ_ONCE(b->hop);
    const struct port *out = port_of(c, HOP_PORT(hop));
    struct size size = wire_size(ctx, p);
    int verdict = check_egress(c, in, hop, out, size.largest + b->mtu_reduction, routed, changes);
    if (verdict)
        return verdict;

    /* All checks of the packet have passed, so its flow may be changed now. If that fails, the
     * packet is still unmodified and can be passed to the user-space engine. */
    struct end src = {}, dst = {.address = (const u32 *)b->address, .port = backend_port(b, p->dst_port, 1)};
    if (r->mode == MODE_NAT) {
        if (!(word & FLOW_BOUND))
            return punt(in, PUNT_FLOW);
        src.address = (const u32 *)f->snat;
        src.port = f->snat_port;
    }
    if (changes && !ALONE_ON_CPU(me, apply_segment(f, read_segment(ctx, f, 0))))
        return punt(in, PUNT_NOTE);
    if (!rewrite_request(ctx, v6, p, routed, src, dst, hop, out->mac))
        return VERDICT_DROP;
    update_last_seen(&f->last_seen, now);
    observe_client_end(ctx, p, routed, number);
    return send_to_backend(ctx, c, me, in, hop, number, size, 0);
}

/* The equivalent of forward_request() for a service with a port range. */
INLINE int forward_range(context *ctx, int v6, struct shared *c, struct cpu *me, u32 in, const struct packet *p, const struct vip_entry *r,
                         struct flow *f)
{
    u64 until = lease_until(c, r->group, 0), now = time_for_lease_check(c, me, until);
    if (now >= until)
        return drop_misdirected(c, r->group);
    set_punt_source(me, r->service);
    if (r->flags & ENTRY_USES_SLOW_PATH)
        return punt(in, PUNT_ROOM);
    if (is_client_blocked(p, r))
        return deny_client(in);
    if (r->mode != MODE_DSR && p->ttl <= 1)
        return punt(in, PUNT_TTL);
    int is_tracked = r->flags & ENTRY_TRACKS_ALL_FLOWS;
    int verdict = is_tracked ? NO_VERDICT : forward_hashed(ctx, v6, c, me, in, p, r, now, 0, f, &is_tracked);
    if (!is_tracked)
        return verdict;
    OPAQUE(p);
    OPAQUE(r);
    OPAQUE(me);
    OPAQUE(c);
    OPAQUE(ctx);
    return forward_range_tracked(ctx, v6, c, me, in, p, r, f, now);
}

/* Handles a packet that may come from a `nat-transparent` backend with a port range. `r` is the
 * entry of the matching port range and `f` the tracked flow; both may be null. Merging this
 * function into handle_range() would exceed the stack limit of Linux before 6.9. */
__attribute__((noinline)) int handle_range_from_backend(context *ctx, const struct packet *p, const struct vip_entry *r, struct flow *f, u32 in)
{
    u32 zero = 0;
    struct shared *c = map_lookup(&shared, &zero);
    struct cpu *me = this_cpu();
    if (!p || !r || !c || !me)
        return VERDICT_PASS;
    const int v6 = !is_mapped(p->dst);
    /* Copy the address to the stack. Before Linux 6.2 the verifier does not accept a global
     * function's pointer argument as a map key. */
    u32 client[4];
    copy_words(client, p->dst);
    OPAQUE(client[0]);
    if (!is_remote_unicast(c, v6, client))
        return VERDICT_PASS;
    in &= 0xff;
    return v6 ? forward_transparent_reply(ctx, 1, c, me, in, p, r, 1, f) : forward_transparent_reply(ctx, 0, c, me, in, p, r, 1, f);
}

/* Handles a packet to a VIP that matched no single-port service. `r` is the entry of the matching
 * port range and `f` the tracked flow; both may be null. */
__attribute__((noinline)) int handle_range(context *ctx, const struct packet *p, const struct vip_entry *r, struct flow *f, u32 in)
{
    u32 zero = 0;
    struct shared *c = map_lookup(&shared, &zero);
    struct cpu *me = this_cpu();
    if (!p || !c || !me)
        return VERDICT_PASS;
    const int v6 = !is_mapped(p->dst);
    in &= 0xff;
    if (r)
        return v6 ? forward_range(ctx, 1, c, me, in, p, r, f) : forward_range(ctx, 0, c, me, in, p, r, f);
    struct vip_entry *owned = find_vip(READ_ONCE(c->plan), p->dst, 0, 0, KEY_KIND_OWNED_ADDRESS);
    set_punt_source(me, SERVICE_ARRAY_LEN + PUNT_ROOM);
    if (!owned || owned->flags & ENTRY_USES_SLOW_PATH)
        return punt(in, PUNT_ROOM);
    if (!is_leased(c, me, owned->group, 0))
        return drop(DROP_NO_LEASE);
    return owned->flags & ENTRY_HAS_LOCAL_DELIVERY ? VERDICT_PASS : drop(DROP_NO_SERVICE);
}

/* Forwards a full-NAT reply whose flow `f` belongs to a service with a port range. The caller has
 * checked the lease for the SNAT address; this function checks the lease for the service. */
__attribute__((noinline)) int forward_range_reply(context *ctx, const struct packet *p, struct flow *f, u32 in)
{
    u32 zero = 0;
    struct shared *c = map_lookup(&shared, &zero);
    struct cpu *me = this_cpu();
    if (!p || !f || !c || !me)
        return VERDICT_PASS;
    struct service *s = service_at(c, (u16)f->service);
    if (!s)
        return punt(in, PUNT_ROOM);
    if (!(READ_ONCE(s->flags) & SERVICE_IN_PLAN))
        return drop(DROP_NO_SERVICE);
    u64 until = lease_until(c, s->group, 0), now = time_for_lease_check(c, me, until);
    if (now >= until)
        return drop(DROP_NO_LEASE);
    u16 port = (u16)(f->service >> 16);
    return is_mapped(p->dst) ? forward_flow_reply(ctx, 0, c, me, in, p, f, s, port, now) : forward_flow_reply(ctx, 1, c, me, in, p, f, s, port, now);
}

#endif
