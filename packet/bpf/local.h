/* SPDX-License-Identifier: GPL-2.0 OR MIT OR Apache-2.0 */
/*
 * ICMP messages to the host itself. At the tc hook a punted frame never reaches the host's stack,
 * so these messages must not be punted.
 */
#ifndef KOMAINU_LOCAL_H
#define KOMAINU_LOCAL_H

#include "parse.h"

/* Length of the type and code of an ICMP message. */
#define ICMP_TYPE_AND_CODE_LEN 2

/* Returns whether an address is configured on any interface of the host. */
INLINE int is_local_address(const u32 *address)
{
    return !!map_lookup(&local, address);
}

/* Passes an ICMP message to the host. The engine gets a copy of "fragmentation needed" and "packet
 * too big", which may concern a tunnel (`src/engine/tunnel_mtu.rs`). */
INLINE int pass_icmp_to_host(context *ctx, struct shared *c, u32 in, u32 v6)
{
#ifdef KOMAINU_XDP
    /* The engine's packet socket receives every frame that XDP passes. */
    (void)ctx, (void)c, (void)in, (void)v6;
#else
    const u8 *ip = (void *)(long)ctx->data, *end = (void *)(long)ctx->data_end;
    ip += ETH_LEN;
    /* Each of these errors quotes an IP header, so an IPv4 error is longer than this too. */
    if (ip + IPV6_LEN + ICMP_TYPE_AND_CODE_LEN > end)
        return VERDICT_PASS;
    if (v6 ? ip[IPV6_LEN] == 2 : ip[IPV4_LEN] == 3 && ip[IPV4_LEN + 1] == 4)
        clone_redirect(ctx, port_of(c, in)->punt_device, BPF_F_INGRESS);
#endif
    return VERDICT_PASS;
}

#endif
