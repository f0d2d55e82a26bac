/* SPDX-License-Identifier: GPL-2.0 OR MIT OR Apache-2.0 */
/*
 * Longest-prefix matches in the address lists of a service. Mirrors `src/network_tree.rs`, and
 * `ClientList` in `src/clients.rs`.
 */
#ifndef KOMAINU_NETWORK_TREE_H
#define KOMAINU_NETWORK_TREE_H

#include "select.h"

/* Number of references to lists in one line of the map `slots`. */
#define LIST_REFERENCES_PER_LINE 4
/* The rank of a client whose list cannot be read. It denies the client, and exceeds all others. */
#define RANK_OF_MISSING_LIST 0xffff

/* Returns the value of the range that contains `word`. */
INLINE u32 search_node(const struct network_tree_node *node, u64 word)
{
    u64 below = 0;
#pragma unroll
    for (int i = 0; i < TREE_RANGES_PER_NODE - 1; i++) {
        /* A comparison would be a branch that the CPU cannot predict. */
        u64 difference = node->ends[i] - word;
        OPAQUE(difference);
        below += difference >> 63;
    }
    OPAQUE(below);
    return node->values[below & (TREE_RANGES_PER_NODE - 1)];
}

/* Returns the rank that the service's list number `at` gives an address. The verifier checks a global
 * function once, and not for every list. */
__attribute__((noinline)) u32 rank_in_list(u32 references_line, u32 at, u64 high, u64 low)
{
    const struct client_list_reference *list = (const void *)slots_at(references_line, at / LIST_REFERENCES_PER_LINE);
    if (!list)
        return RANK_OF_MISSING_LIST;
    OPAQUE(at);
    list += at & (LIST_REFERENCES_PER_LINE - 1);
    if (list->is_ipv4)
        high = low << 32;
    u32 value = list->root;
    for (u32 i = 0; i < MAX_TREE_DEPTH; i++) {
        OPAQUE(i);
        const struct network_tree_node *node = tree_node_at(list->first_node, value & (TREE_SEARCHES_NEXT_WORD - 1));
        if (!node)
            break;
        value = search_node(node, high >> 32);
        if (!(value & TREE_IS_NODE))
            return value ? 2 * value + list->denies : 1 - list->denies;
        if (value & TREE_SEARCHES_NEXT_WORD) {
            high = high << 32 | low >> 32;
            low <<= 32;
        }
    }
    return RANK_OF_MISSING_LIST;
}

/* Returns whether the highest rank that the service's lists give an address is even. */
INLINE int lists_permit(const struct vip_entry *r, u64 high, u64 low)
{
    u32 highest = 0;
    for (u32 i = 0; i < MAX_LIST_REFERENCES; i++) {
        OPAQUE(i);
        if (i >= r->client_boundary_count)
            break;
        u32 rank = rank_in_list(r->client_boundaries_line, i, high, low);
        if (rank > highest)
            highest = rank;
    }
    return !(highest & 1);
}

#endif
