/* SPDX-License-Identifier: GPL-2.0 OR MIT OR Apache-2.0 */
/*
 * The Internet checksum (RFC 1071) and its incremental update (RFC 1624, equation 3). Mirrors
 * `src/checksum.rs`. Words are summed without byte swapping, which yields a sum in the same byte
 * order (RFC 1071 §2 (B)).
 */
#ifndef KOMAINU_CHECKSUM_H
#define KOMAINU_CHECKSUM_H

#include "helpers.h"

/* Folds a sum below 2^48 to 16 bits, without inverting it. The multiplication adds the three 16-bit
 * words in each of the two upper words of the product, and the lower one supplies the end-around carry. */
INLINE u16 sum_fold(u64 sum)
{
    return (u16)(sum * 0x0001000100010001 >> 48);
}

/* Returns whether a non-zero sum folds to all ones, which is the case if it is a multiple of
 * 0xffff. Multiplying by the inverse of 0xffff modulo 2^64 turns a multiple into its quotient, and
 * any other number into a value above every possible quotient (Granlund and Montgomery, "Division
 * by invariant integers using multiplication", 1994, §9). */
INLINE int is_checksum_valid(u64 sum)
{
    return sum * 0xfffefffefffeffff <= ~0ull / 0xffff;
}

/* Returns the amount to add to a one's complement sum when a field changes from `old` to `new`. */
INLINE u64 delta16(u16 old, u16 new)
{
    return (u64)(u16)~old + new;
}

INLINE u64 delta32(u32 old, u32 new)
{
    return (u64)(u32)~old + new;
}

/* Returns a checksum field updated by a difference from delta16() or delta32(). */
INLINE u16 delta_apply(u16 field, u64 delta)
{
    return (u16)~sum_fold((u64)(u16)~field + delta);
}

#endif
