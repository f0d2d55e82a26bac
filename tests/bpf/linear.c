// SPDX-License-Identifier: MIT OR Apache-2.0 OR GPL-2.0-only
//
// Checks whether incoming IPv4 TCP GSO frames still have only their headers in the linear data
// area, as the sender built them. Loaded by tests/tests/data_path/traffic.rs.
#include "helpers.h"

#define ETH_LEN 14
#define IPV4_LEN 20
#define TCP_LEN 20

// Counter 0: all GSO frames. Counter 1: GSO frames whose linear area contains more than the
// headers.
struct {
    UINT(type, BPF_MAP_TYPE_PERCPU_ARRAY);
    UINT(max_entries, 2);
    TYPE(key, u32);
    TYPE(value, u64);
} super_frames SEC(".maps");

static inline __attribute__((always_inline)) void add(u32 which)
{
    u64 *n = map_lookup(&super_frames, &which);
    if (n)
        *n += 1;
}

SEC("classifier")
int linear(struct __sk_buff *ctx)
{
    unsigned char *data = (void *)(long)ctx->data, *end = (void *)(long)ctx->data_end;

    if (!ctx->gso_size || data + ETH_LEN + IPV4_LEN + TCP_LEN > end || data[12] != 0x08 || data[13] != 0x00)
        return -1;
    add(0);
    if (end - data > ETH_LEN + IPV4_LEN + (data[ETH_LEN + IPV4_LEN + 12] >> 4) * 4)
        add(1);
    return -1;
}

char LICENSE[] SEC("license") = "Dual MIT/GPL";
