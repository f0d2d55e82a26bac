/* SPDX-License-Identifier: GPL-2.0 OR MIT OR Apache-2.0 */
/*
 * Hash functions for backend and SNAT port selection. They must give the same results as
 * `src/hash.rs`, and a test compares the two. Words are read as big-endian numbers.
 */
#ifndef KOMAINU_HASH_H
#define KOMAINU_HASH_H

#include "helpers.h"

/* Must match HASH_SEED in `src/tables.rs`. */
#define HASH_SEED 0x6b6d696eu

/* One multiplier for each 64-bit position of the hash input. */
#define PLACE_0 0xbb67ae8584caa73b
#define PLACE_1 0x3c6ef372fe94f82b
#define PLACE_2 0xa54ff53a5f1d36f1
#define PLACE_3 0x510e527fade682d1
#define PLACE_4 0x9b05688c2b3e6c1f

/* Offset between a client's SNAT hashes for two consecutive backend numbers: 2^32 divided by the
 * golden ratio. */
#define BACKEND_STEP 0x9e3779b1u

/* Initial value of the hash sum for an input of `words` 32-bit words. */
#define HASH_INIT(words, seed) ((u64)(words) << 32 | (seed))

INLINE u32 hash_finish(u64 sum)
{
    sum = (sum ^ sum >> 32) * 0xff51afd7ed558ccd;
    return (u32)((sum ^ sum >> 32) * 0xc4ceb9fe1a85ec53 >> 32);
}

/* Combines two words in network byte order into one 64-bit number. */
INLINE u64 join_words(u32 first, u32 second)
{
    return (u64)swap32(first) << 32 | swap32(second);
}

/* Hashes a flow's 5-tuple. Addresses (four words each) and ports are in network byte order. */
INLINE u32 hash_flow(u32 seed, int v6, const u32 *client, u16 client_port, const u32 *vip, u16 port, u8 protocol)
{
    u64 ports = (u32)swap16(client_port) << 16 | swap16(port);
    seed ^= protocol;
    if (!v6)
        return hash_finish(HASH_INIT(3, seed) + join_words(client[3], vip[3]) * PLACE_0 + ports * PLACE_1);
    return hash_finish(HASH_INIT(9, seed) + join_words(client[0], client[1]) * PLACE_0 + join_words(client[2], client[3]) * PLACE_1 +
                       join_words(vip[0], vip[1]) * PLACE_2 + join_words(vip[2], vip[3]) * PLACE_3 + ports * PLACE_4);
}

INLINE u32 hash_client(u32 seed, int v6, const u32 *client)
{
    if (!v6)
        return hash_finish(HASH_INIT(1, seed) + swap32(client[3]) * PLACE_0);
    return hash_finish(HASH_INIT(4, seed) + join_words(client[0], client[1]) * PLACE_0 + join_words(client[2], client[3]) * PLACE_1);
}

/* Returns the hash that determines a flow's first SNAT port candidate. `service` and `backend` are
 * cluster-wide IDs. The backend is added last, so the CPU can compute the rest while it is still
 * looking up the backend. */
INLINE u32 hash_snat(u32 seed, int v6, const u32 *client, u16 client_port, u32 service, u32 backend)
{
    u64 port = swap16(client_port);
    u32 hash = v6 ? hash_finish(HASH_INIT(6, seed) + join_words(client[0], client[1]) * PLACE_0 + join_words(client[2], client[3]) * PLACE_1 +
                                (port << 32 | service) * PLACE_2)
                  : hash_finish(HASH_INIT(3, seed) + ((u64)swap32(client[3]) << 32 | port) * PLACE_0 + service * PLACE_1);
    return hash + backend * BACKEND_STEP;
}

/* Returns the first position at which a key is looked up in the VIP hash table (its home cell),
 * like first_probe_index() in plan/vip_table.rs. A weak hash is sufficient: clients cannot choose the
 * keys of this table, and user space picks a seed that avoids long probe sequences. `first`,
 * `second` and `last` are the 20 bytes of the key. */
INLINE u32 hash_vip(u32 seed, u32 shift, u64 first, u64 second, u32 last)
{
    u64 hash = first * 0x9e3779b97f4a7c15 ^ second * 0xc2b2ae3d27d4eb4f ^ (last ^ (u64)seed << 32 ^ seed) * 0x165667b19e3779f9;
    return (u32)((hash ^ hash >> 32) * 0xff51afd7ed558ccd >> shift);
}

/* Returns the bit position of an address in the Bloom filter `config.host`, like
 * host_bloom_filter() in fib/summary.rs. */
INLINE u32 hash_host(const u32 *address)
{
    u64 first = (u64)address[1] << 32 | address[0], second = (u64)address[3] << 32 | address[2];
    return (u32)((first * 0x9e3779b97f4a7c15 ^ second * 0xc2b2ae3d27d4eb4f) >> 55);
}

/* Scales a hash to the range 0..size. */
INLINE u32 hash_scale(u32 hash, u32 size)
{
    return (u32)(((u64)hash * size) >> 32);
}

#endif
