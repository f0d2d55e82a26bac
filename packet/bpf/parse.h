/* SPDX-License-Identifier: GPL-2.0 OR MIT OR Apache-2.0 */
/*
 * Parses an untagged IP packet, with the same checks as `src/wire/dissect.rs`. Unusual packets are
 * classified only as far as the verdict requires.
 */
#ifndef KOMAINU_PARSE_H
#define KOMAINU_PARSE_H

#include "checksum.h"
#include "state.h"
#include "verdict.h"

#define ETHERTYPE_IPV4 0x0800
#define ETHERTYPE_ARP 0x0806
#define ETHERTYPE_IPV6 0x86dd

#define ETH_LEN 14
#define IPV4_LEN 20
#define IPV6_LEN 40
#define TCP_LEN 20
#define UDP_LEN 8

#define PROTO_HOP_BY_HOP 0
#define PROTO_ICMP 1
#define PROTO_TCP 6
#define PROTO_UDP 17
#define PROTO_ROUTING 43
#define PROTO_FRAGMENT 44
#define PROTO_ICMPV6 58
#define PROTO_DEST_OPTIONS 60

struct packet {
    /* IPv4 addresses are stored as IPv4-mapped IPv6 addresses, as they are in the BPF maps. */
    u32 src[4];
    u32 dst[4];
    u16 src_port;
    u16 dst_port;
    /* Length of the IP packet. */
    u32 len;
    /* Combined length of the IP header and the TCP or UDP header. */
    u16 headers;
    u8 protocol;
    u8 ttl;
    /* TCP flags; 0 for UDP. */
    u8 flags;
    u8 reserved[3];
};

enum parsed {
    PARSED,           /* TCP or UDP */
    PARSED_SHORT,     /* too short to contain the IP addresses */
    PARSED_MALFORMED, /* malformed: only the IP addresses are valid */
    PARSED_FRAGMENT,
    PARSED_OPTIONS,
    PARSED_ICMP,
    PARSED_OTHER,
    PARSED_UNUSUAL, /* any result other than PARSED, when no details were requested */
};

/* Without `detailed`, every unusual packet is reported as PARSED_UNUSUAL. That leaves the verifier
 * fewer states to explore. */
#define UNUSUAL(why) (detailed ? (why) : PARSED_UNUSUAL)

/* Returns the length of the frame, including its non-linear part. */
INLINE u32 frame_len(context *ctx)
{
#ifdef KOMAINU_XDP
    return (u32)xdp_buff_len(ctx);
#else
    return ctx->len;
#endif
}

/* Parses a TCP or UDP header. `len` is the length of the IP payload. */
INLINE enum parsed parse_l4(void *l4, void *end, u32 len, struct packet *p, int detailed)
{
    if (likely(p->protocol == PROTO_TCP)) {
        u8 *tcp = l4;
        if (len < TCP_LEN || (void *)(tcp + TCP_LEN) > end)
            return UNUSUAL(PARSED_MALFORMED);
        u32 header = (tcp[12] >> 4) * 4;
        if (header < TCP_LEN || header > len)
            return UNUSUAL(PARSED_MALFORMED);
        p->src_port = *(u16 *)tcp;
        p->dst_port = *(u16 *)(tcp + 2);
        p->flags = tcp[13];
        p->headers += header;
        return PARSED;
    }
    u8 *udp = l4;
    if (unlikely(len < UDP_LEN || (void *)(udp + UDP_LEN) > end))
        return UNUSUAL(PARSED_MALFORMED);
    u32 stated = swap16(*(u16 *)(udp + 4));
    if (unlikely(stated < UDP_LEN || stated > len))
        return UNUSUAL(PARSED_MALFORMED);
    p->src_port = *(u16 *)udp;
    p->dst_port = *(u16 *)(udp + 2);
    p->headers += UDP_LEN;
    return PARSED;
}

/* Checks an IPv4 header without options. */
INLINE int has_valid_header_checksum(const u8 *ip)
{
    u64 sum = 0;
#pragma unroll
    for (int i = 0; i < IPV4_LEN; i += 4)
        sum += *(u32 *)(ip + i);
    return is_checksum_valid(sum);
}

INLINE enum parsed parse_v4(context *ctx, struct packet *p, int detailed)
{
    void *data = (void *)(long)ctx->data, *end = (void *)(long)ctx->data_end;
    if (unlikely(data + ETH_LEN + IPV4_LEN > end))
        return UNUSUAL(PARSED_SHORT);
    u8 *ip = data + ETH_LEN;
    p->src[0] = p->src[1] = p->dst[0] = p->dst[1] = 0;
    p->src[2] = p->dst[2] = swap32(0xffff);
    p->src[3] = *(u32 *)(ip + 12);
    p->dst[3] = *(u32 *)(ip + 16);
    p->protocol = ip[9];
    p->ttl = ip[8];
    p->flags = 0;
    /* One comparison checks for version 4 and a header without options. */
    if (!detailed && unlikely(ip[0] != 0x45))
        return PARSED_UNUSUAL;
    if (unlikely((ip[0] >> 4) != 4))
        return UNUSUAL(PARSED_MALFORMED);
    u32 header = (ip[0] & 0xf) * 4;
    if (unlikely(header < IPV4_LEN))
        return UNUSUAL(PARSED_MALFORMED);
    p->len = swap16(*(u16 *)(ip + 2));
    if (unlikely(p->len < header))
        return UNUSUAL(PARSED_MALFORMED);
    if (unlikely(unlikely(p->len > (u32)(end - data) - ETH_LEN) && p->len + ETH_LEN > frame_len(ctx)))
        return UNUSUAL(PARSED_MALFORMED);
    if (unlikely(header > IPV4_LEN))
        return UNUSUAL(PARSED_OPTIONS);
    if (unlikely(!has_valid_header_checksum(ip)))
        return UNUSUAL(PARSED_MALFORMED);
    /* The mask selects the fragment offset and the MF flag, but not DF or the reserved bit. */
    if (unlikely(*(u16 *)(ip + 6) & swap16(0x3fff)))
        return UNUSUAL(PARSED_FRAGMENT);
    p->headers = IPV4_LEN;
    if (p->protocol == PROTO_TCP || p->protocol == PROTO_UDP)
        return parse_l4(ip + IPV4_LEN, end, p->len - IPV4_LEN, p, detailed);
    return UNUSUAL(p->protocol == PROTO_ICMP ? PARSED_ICMP : PARSED_OTHER);
}

INLINE enum parsed parse_v6(context *ctx, struct packet *p, int detailed)
{
    void *data = (void *)(long)ctx->data, *end = (void *)(long)ctx->data_end;
    if (unlikely(data + ETH_LEN + IPV6_LEN > end))
        return UNUSUAL(PARSED_SHORT);
    u8 *ip = data + ETH_LEN;
#pragma unroll
    for (int i = 0; i < 4; i++) {
        p->src[i] = *(u32 *)(ip + 8 + 4 * i);
        p->dst[i] = *(u32 *)(ip + 24 + 4 * i);
    }
    p->protocol = ip[6];
    p->ttl = ip[7];
    p->flags = 0;
    if (unlikely((ip[0] >> 4) != 6))
        return UNUSUAL(PARSED_MALFORMED);
    p->len = IPV6_LEN + swap16(*(u16 *)(ip + 4));
    if (unlikely(unlikely(p->len > (u32)(end - data) - ETH_LEN) && p->len + ETH_LEN > frame_len(ctx)))
        return UNUSUAL(PARSED_MALFORMED);
    p->headers = IPV6_LEN;
    switch (p->protocol) {
    case PROTO_TCP:
    case PROTO_UDP:
        return parse_l4(ip + IPV6_LEN, end, p->len - IPV6_LEN, p, detailed);
    case PROTO_ICMPV6:
        return UNUSUAL(PARSED_ICMP);
    case PROTO_FRAGMENT:
        return UNUSUAL(PARSED_FRAGMENT);
    case PROTO_HOP_BY_HOP:
    case PROTO_ROUTING:
    case PROTO_DEST_OPTIONS:
        return UNUSUAL(PARSED_OPTIONS);
    default:
        return UNUSUAL(PARSED_OTHER);
    }
}

/* Returns whether an address is IPv4-mapped. IPv6 packets with such an address must not be looked
 * up, because they would match the entries of IPv4 addresses. */
INLINE int is_mapped(const u32 *address)
{
    return !(address[0] | address[1]) && address[2] == swap32(0xffff);
}

#endif
