/* SPDX-License-Identifier: GPL-2.0 OR MIT OR Apache-2.0 */
/*
 * IP-in-IP and GUE encapsulation for backends in other network segments (mode `tunnel`). Mirrors
 * `src/wire/tunnel.rs`.
 */
#ifndef KOMAINU_WRAP_H
#define KOMAINU_WRAP_H

#include "parse.h"

#define PROTO_IPIP 4
#define PROTO_IPV6 41
/* Length of a UDP header plus a GUE header without optional fields. */
#define GUE_LEN 12
#define GUE_PORT 6080
#define OUTER_TTL 64

/* Inserts `len` bytes between the Ethernet header and the IP header. Returns 0 on failure. */
INLINE int insert_header_space(context *ctx, const int v6, const int gue, const u32 len)
{
#ifdef KOMAINU_XDP
    (void)v6, (void)gue;
    if (xdp_adjust_head(ctx, -(int)len))
        return 0;
    u8 *data = (void *)(long)ctx->data;
    if ((void *)(data + len + ETH_LEN) > (void *)(long)ctx->data_end)
        return 0;
#pragma unroll
    for (int i = 0; i < ETH_LEN; i += 2)
        *(u16 *)(data + i) = *(u16 *)(data + len + i);
    return 1;
#else
    /* The kernel segments a GSO frame after encapsulation. The segment size stays fixed, because
     * the segments were already checked against the MTU. */
    u64 flags = BPF_F_ADJ_ROOM_FIXED_GSO | (v6 ? BPF_F_ADJ_ROOM_ENCAP_L3_IPV6 : BPF_F_ADJ_ROOM_ENCAP_L3_IPV4);
    return !skb_adjust_room(ctx, (int)len, BPF_ADJ_ROOM_MAC, flags | (gue ? BPF_F_ADJ_ROOM_ENCAP_L4_UDP : 0));
#endif
}

/* Adds the outer headers of a tunnel from `src` to `dst`. Returns 0 on failure. */
INLINE int add_outer_headers(context *ctx, const int v6, const int gue, const u32 *src, const u32 *dst)
{
    const u32 ip_len = v6 ? IPV6_LEN : IPV4_LEN, len = ip_len + (gue ? GUE_LEN : 0);
    u8 *inner = (void *)(long)ctx->data;
    inner += ETH_LEN;
    if ((void *)(inner + ip_len + 4) > (void *)(long)ctx->data_end)
        return 0;
    u32 first = *(u32 *)inner, client = *(u32 *)(inner + (v6 ? 20 : 12)), ports = *(u32 *)(inner + ip_len);
    /* Routers use this hash of the flow to keep the flow on one ECMP path. */
    u32 hash = swap32(client ^ ports) * 0x9e3779b1;
    u32 size = len + (v6 ? IPV6_LEN + swap16(*(u16 *)(inner + 4)) : swap16(*(u16 *)(inner + 2)));
    if (!insert_header_space(ctx, v6, gue, len))
        return 0;
    u8 *ip = (void *)(long)ctx->data;
    ip += ETH_LEN;
    if ((void *)(ip + len) > (void *)(long)ctx->data_end)
        return 0;
    u8 payload = v6 ? PROTO_IPV6 : PROTO_IPIP, protocol = gue ? PROTO_UDP : payload;
    u32 *words = (u32 *)ip;
    if (v6) {
        /* Copy the version and traffic class of the inner packet. The flow label is never 0. */
        words[0] = (first & swap32(0xfff00000)) | swap32(0x80000 | hash >> 13);
        words[1] = swap32((size - IPV6_LEN) << 16 | (u32)protocol << 8 | OUTER_TTL);
        copy_words(words + 2, src);
        copy_words(words + 6, dst);
    } else {
        /* Copy the inner packet's type of service, and set "don't fragment". */
        words[0] = swap32(0x45000000 | (swap32(first) & 0x00ff0000) | (size & 0xffff));
        words[1] = swap32(0x4000);
        words[2] = swap32(OUTER_TTL << 24 | (u32)protocol << 16);
        words[3] = src[3];
        words[4] = dst[3];
        u64 sum = 0;
#pragma unroll
        for (int i = 0; i < IPV4_LEN / 4; i++)
            sum += words[i];
        *(u16 *)(ip + 10) = (u16)~sum_fold(sum);
    }
    if (gue) {
        /* The UDP checksum is 0, because the inner packet has its own checksum. */
        u16 port = 0xc000 | (u16)(hash >> 18);
        words = (u32 *)(ip + ip_len);
        words[0] = swap32((u32)port << 16 | GUE_PORT);
        words[1] = swap32((size - ip_len) << 16);
        words[2] = swap32((u32)payload << 16);
    }
    return 1;
}

/* Encapsulates a packet for the backend `number`. The header length `overhead` identifies both the
 * encapsulation and the address family. Returns 0 if the frame must be dropped. This is a global
 * function (see table.h). */
__attribute__((noinline)) int encapsulate(context *ctx, u32 number, u32 overhead)
{
    u32 zero = 0;
    struct shared *c = map_lookup(&shared, &zero);
    struct backend *b = backend_at(c, number);
    if (!b)
        return 0;
    const u32 *src = (const u32 *)b->tunnel_source, *dst = (const u32 *)b->address;
    switch (overhead) {
    case IPV4_LEN:
        return add_outer_headers(ctx, 0, 0, src, dst);
    case IPV4_LEN + GUE_LEN:
        return add_outer_headers(ctx, 0, 1, src, dst);
    case IPV6_LEN:
        return add_outer_headers(ctx, 1, 0, src, dst);
    case IPV6_LEN + GUE_LEN:
        return add_outer_headers(ctx, 1, 1, src, dst);
    default:
        return 0;
    }
}

#endif
