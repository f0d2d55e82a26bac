/* SPDX-License-Identifier: GPL-2.0 OR MIT OR Apache-2.0 */
/*
 * A minimal replacement for libbpf's headers: the BPF helper functions, declared by their numbers
 * in <linux/bpf.h>, and macros for BTF-defined maps. With it the build needs only clang and the
 * kernel headers.
 */
#ifndef KOMAINU_HELPERS_H
#define KOMAINU_HELPERS_H

#include <linux/types.h>
#include <linux/bpf.h>

typedef __u8 u8;
typedef __u16 u16;
typedef __u32 u32;
typedef __u64 u64;
typedef __s64 s64;

#define SEC(name) __attribute__((section(name), used))
#define INLINE static __attribute__((always_inline)) inline
#define likely(x) __builtin_expect(!!(x), 1)
#define unlikely(x) __builtin_expect(!!(x), 0)

/* Fields of a BTF-defined map. */
#define UINT(name, value) __typeof__(int[value]) *name
#define TYPE(name, type) type *name
#define INNER(name, type) type *name[]

/* Conversion between network and host byte order. */
#if __BYTE_ORDER__ == __ORDER_LITTLE_ENDIAN__
#define swap16(x) ((u16)__builtin_bswap16(x))
#define swap32(x) __builtin_bswap32(x)
#else
#error "Ethernet addresses are kept in the low bytes of 64-bit words: little-endian processors only"
#endif

/* Loads and stores that the compiler must not repeat, omit or reorder among themselves. */
#define READ_ONCE(x) (*(const volatile __typeof__(x) *)&(x))
#define WRITE_ONCE(x, value) (*(volatile __typeof__(x) *)&(x) = (value))
/* An optimisation barrier: the compiler forgets everything it knows about the value. It is often
 * used to keep a mask or bounds check that the verifier needs to see. */
#define OPAQUE(x) asm volatile("" : "+r"(x))

/* Returns 0, but only once `loaded` has been read. Adding it to an address orders a later load after
 * that read. BPF has no load barrier, and on arm64 a branch does not order two loads. */
INLINE u64 after_load(u64 loaded)
{
#ifdef KOMAINU_LOADS_ARE_ORDERED
    loaded = 0;
#else
    asm volatile("%0 &= 0" : "+r"(loaded));
#endif
    return loaded;
}

/* Like READ_ONCE(), for a value that must not be older than `loaded`. */
#define READ_AFTER(x, loaded) (*(const volatile __typeof__(x) *)((const u8 *)&(x) + after_load(loaded)))

static void *(*const map_lookup)(void *map, const void *key) = (void *)BPF_FUNC_map_lookup_elem;
static void *(*const ring_reserve)(void *ring, u64 size, u64 flags) = (void *)BPF_FUNC_ringbuf_reserve;
static void (*const ring_submit)(void *data, u64 flags) = (void *)BPF_FUNC_ringbuf_submit;
static u64 (*const boot_ns)(void) = (void *)BPF_FUNC_ktime_get_boot_ns;
static u64 (*const jiffies)(void) = (void *)BPF_FUNC_jiffies64;
static u32 (*const cpu_id)(void) = (void *)BPF_FUNC_get_smp_processor_id;
static long (*const redirect)(u32 ifindex, u64 flags) = (void *)BPF_FUNC_redirect;
#ifdef KOMAINU_XDP
static long (*const xdp_adjust_head)(struct xdp_md *ctx, int delta) = (void *)BPF_FUNC_xdp_adjust_head;
static long (*const xdp_adjust_tail)(struct xdp_md *ctx, int delta) = (void *)BPF_FUNC_xdp_adjust_tail;
static u64 (*const xdp_buff_len)(struct xdp_md *ctx) = (void *)BPF_FUNC_xdp_get_buff_len;
#else
static long (*const clone_redirect)(struct __sk_buff *skb, u32 ifindex, u64 flags) = (void *)BPF_FUNC_clone_redirect;
static long (*const skb_pull)(struct __sk_buff *skb, u32 len) = (void *)BPF_FUNC_skb_pull_data;
static long (*const skb_change_head)(struct __sk_buff *skb, u32 len, u64 flags) = (void *)BPF_FUNC_skb_change_head;
static long (*const skb_adjust_room)(struct __sk_buff *skb, int delta, u32 mode, u64 flags) = (void *)BPF_FUNC_skb_adjust_room;
static long (*const skb_change_tail)(struct __sk_buff *skb, u32 len, u64 flags) = (void *)BPF_FUNC_skb_change_tail;
static long (*const skb_store)(struct __sk_buff *skb, u32 at, const void *from, u32 len, u64 flags) = (void *)BPF_FUNC_skb_store_bytes;
static long (*const l4_csum_replace)(struct __sk_buff *skb, u32 at, u64 from, u64 to, u64 flags) = (void *)BPF_FUNC_l4_csum_replace;
static long (*const csum_update)(struct __sk_buff *skb, u32 csum) = (void *)BPF_FUNC_csum_update;
#endif

#endif
