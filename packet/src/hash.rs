//! Seeded 32-bit hashes that select backends and SNAT ports.
//!
//! These hashes must never change. The eBPF program computes the same values in C, and a standby
//! must select the same backend as the owner. The known-answer test pins them.
//!
//! Each pair of words is multiplied by a constant for its position, the products are summed, and
//! the sum is mixed twice. The multiplications are independent of each other, so this takes a third
//! of the time of lookup3. The hashes distribute flows evenly, but do not resist a client that
//! knows the seed and chooses its ports.
//!
//! An address is hashed as one (IPv4) or four (IPv6) big-endian words. Two ports form one word,
//! with the first port in the upper half.

use std::net::IpAddr;

/// One odd multiplier for each pair of 32-bit words in the hash key. The values are the fractional
/// parts of the square roots of the primes from 3 to 17 (FIPS 180-4 §5.3.5). If they were multiples
/// of one constant, different parts of the key could cancel each other out.
const FLOW_HASH_MULTIPLIERS: [u64; 6] = [
    0xbb67_ae85_84ca_a73b,
    0x3c6e_f372_fe94_f82b,
    0xa54f_f53a_5f1d_36f1,
    0x510e_527f_ade6_82d1,
    0x9b05_688c_2b3e_6c1f,
    0x1f83_d9ab_fb41_bd6b,
];
/// Maximum key length in 32-bit words.
pub const MAX_KEY_WORDS: usize = 2 * FLOW_HASH_MULTIPLIERS.len();
/// The multipliers of MurmurHash3's 64-bit finalizer (Austin Appleby, public domain).
const MURMUR3_FINALIZER_MULTIPLIERS: [u64; 2] = [0xff51_afd7_ed55_8ccd, 0xc4ce_b9fe_1a85_ec53];

/// The backend ID is multiplied by this constant, and the product is added to a flow's SNAT hash.
/// That hash selects the SNAT address and port. The constant is 2^32 divided by the golden ratio.
const SNAT_HASH_STEP_PER_BACKEND: u32 = 0x9e37_79b1;

/// Hashes a flow's 5-tuple: client address and port, VIP and port, and IANA protocol number.
pub fn hash_flow(seed: u32, client: IpAddr, client_port: u16, vip: IpAddr, port: u16, proto: u8) -> u32 {
    let ports = pack_ports(client_port, port);
    let seed = seed ^ u32::from(proto);
    match (client, vip) {
        (IpAddr::V4(client), IpAddr::V4(vip)) => hash_words(&[client.to_bits(), vip.to_bits(), ports], seed),
        (client, vip) => {
            let (c, v) = (address_words(client), address_words(vip));
            hash_words(&[c[0], c[1], c[2], c[3], v[0], v[1], v[2], v[3], ports], seed)
        }
    }
}

/// Hashes only the client address, for the `source_ip` scheduler.
pub fn hash_client(seed: u32, client: IpAddr) -> u32 {
    match client {
        IpAddr::V4(client) => hash_words(&[client.to_bits()], seed),
        IpAddr::V6(_) => hash_words(&address_words(client), seed),
    }
}

/// Returns the hash that selects a flow's first candidate SNAT address and port. The hash is
/// deterministic, so a new owner almost always selects the same address and port. The backend ID is
/// mixed in last, so the eBPF program can start hashing before the backend lookup.
pub fn hash_for_snat(seed: u32, client: IpAddr, client_port: u16, service: u32, backend: u32) -> u32 {
    let port = u32::from(client_port);
    let hash = match client {
        IpAddr::V4(client) => hash_words(&[client.to_bits(), port, service], seed),
        IpAddr::V6(_) => {
            let c = address_words(client);
            hash_words(&[c[0], c[1], c[2], c[3], port, service], seed)
        }
    };
    hash.wrapping_add(backend.wrapping_mul(SNAT_HASH_STEP_PER_BACKEND))
}

/// Maps `hash` to an index in `0..size`. Multiplication distributes as evenly as a remainder and
/// avoids a division.
pub fn scale_to_range(hash: u32, size: u32) -> u32 {
    ((u64::from(hash) * u64::from(size)) >> 32) as u32
}

/// Hashes up to [`MAX_KEY_WORDS`] words. Further words are ignored.
#[inline]
pub fn hash_words(key: &[u32], seed: u32) -> u32 {
    let start = (key.len() as u64) << 32 | u64::from(seed);
    let sum = key.chunks(2).zip(FLOW_HASH_MULTIPLIERS).fold(start, |sum, (pair, place)| {
        let pair = pair.iter().fold(0, |pair, word| pair << 32 | u64::from(*word));
        sum.wrapping_add(pair.wrapping_mul(place))
    });
    let mixed = (sum ^ sum >> 32).wrapping_mul(MURMUR3_FINALIZER_MULTIPLIERS[0]);
    ((mixed ^ mixed >> 32).wrapping_mul(MURMUR3_FINALIZER_MULTIPLIERS[1]) >> 32) as u32
}

fn address_words(address: IpAddr) -> [u32; 4] {
    let bits = match address {
        IpAddr::V4(a) => a.to_ipv6_mapped().to_bits(),
        IpAddr::V6(a) => a.to_bits(),
    };
    [(bits >> 96) as u32, (bits >> 64) as u32, (bits >> 32) as u32, bits as u32]
}

fn pack_ports(first: u16, second: u16) -> u32 {
    u32::from(first) << 16 | u32::from(second)
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, Ipv6Addr};

    use proptest::prelude::*;

    use super::*;

    const CLIENT_AND_VIP_V4: (IpAddr, IpAddr) =
        (IpAddr::V4(Ipv4Addr::new(198, 51, 100, 7)), IpAddr::V4(Ipv4Addr::new(192, 0, 2, 100)));
    const CLIENT_AND_VIP_V6: (IpAddr, IpAddr) = (
        IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 1, 0, 0, 0, 7)),
        IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 0x100)),
    );

    /// Every data path and every release depends on these values, so they must never change.
    #[test]
    fn hashes_match_the_known_answers() {
        let answers = [
            hash_words(&[0], 0),
            hash_words(&[1, 2], 3),
            hash_words(&[1, 2, 3], 0),
            hash_words(&[1, 2, 3, 4], 0x1234_5678),
            hash_words(&[1, 2, 3, 4, 5, 6, 7, 8, 9], 0xffff_ffff),
            hash_flow(0, CLIENT_AND_VIP_V4.0, 40_000, CLIENT_AND_VIP_V4.1, 80, 6),
            hash_flow(1, CLIENT_AND_VIP_V4.0, 40_000, CLIENT_AND_VIP_V4.1, 80, 6),
            hash_flow(0, CLIENT_AND_VIP_V4.0, 40_000, CLIENT_AND_VIP_V4.1, 80, 17),
            hash_flow(0, CLIENT_AND_VIP_V6.0, 40_000, CLIENT_AND_VIP_V6.1, 80, 6),
            hash_client(5, CLIENT_AND_VIP_V4.0),
            hash_client(5, CLIENT_AND_VIP_V6.0),
            hash_for_snat(9, CLIENT_AND_VIP_V4.0, 40_000, 3, 4),
            hash_for_snat(9, CLIENT_AND_VIP_V6.0, 40_000, 3, 4),
        ];
        assert_eq!(answers, EXPECTED_HASHES, "{answers:#010x?}");
    }

    const EXPECTED_HASHES: [u32; 13] = [
        0xb84c_6d26,
        0xf384_919a,
        0xa226_c4f4,
        0x0ce5_999d,
        0x4389_5ef6,
        0x20b9_6400,
        0x5cd9_b09e,
        0x5979_5718,
        0xfa08_7e8a,
        0x23d5_8e65,
        0xa715_90f2,
        0x82b9_2af6,
        0xe32d_c616,
    ];

    /// Returns the chi-square statistic of `counts` against a uniform distribution.
    fn chi_square(counts: &[u32]) -> f64 {
        let mean = counts.iter().sum::<u32>() as f64 / counts.len() as f64;
        counts.iter().map(|&n| (f64::from(n) - mean).powi(2) / mean).sum()
    }

    #[test]
    fn similar_flows_are_spread_evenly() {
        // With 1021 buckets, the chi-square statistic has the mean 1020 and the standard deviation
        // √2040 ≈ 45. The keys are fixed, so the test is deterministic.
        const BUCKET_COUNT: usize = 1021;
        let limit = 1020.0 + 5.0 * 45.2;
        let mut by_port = vec![0; BUCKET_COUNT];
        let mut by_client_v4 = vec![0; BUCKET_COUNT];
        let mut by_client_v6 = vec![0; BUCKET_COUNT];
        let mut by_source = vec![0; BUCKET_COUNT];
        let mut by_snat = vec![0; BUCKET_COUNT];
        for n in 0..60_000u32 {
            let v4 = IpAddr::V4(Ipv4Addr::from_bits(0x0a00_0000 + n));
            let v6 = IpAddr::V6(Ipv6Addr::from_bits((0x2001_0db8u128 << 96) + (u128::from(n) << 64) + 1));
            let port = (n % 60_000 + 1024) as u16;
            by_port[scale_to_range(
                hash_flow(7, CLIENT_AND_VIP_V4.0, port, CLIENT_AND_VIP_V4.1, 80, 6),
                BUCKET_COUNT as u32,
            ) as usize] += 1;
            by_client_v4[scale_to_range(
                hash_flow(7, v4, 40_000, CLIENT_AND_VIP_V4.1, 80, 6),
                BUCKET_COUNT as u32,
            ) as usize] += 1;
            by_client_v6[scale_to_range(
                hash_flow(7, v6, 40_000, CLIENT_AND_VIP_V6.1, 443, 6),
                BUCKET_COUNT as u32,
            ) as usize] += 1;
            by_source[scale_to_range(hash_client(7, v4), BUCKET_COUNT as u32) as usize] += 1;
            by_snat[scale_to_range(hash_for_snat(7, CLIENT_AND_VIP_V4.0, port, 1, n % 3), BUCKET_COUNT as u32)
                as usize] += 1;
        }
        for (name, counts) in [
            ("port", by_port),
            ("v4 client", by_client_v4),
            ("v6 client", by_client_v6),
            ("source_ip", by_source),
            ("snat", by_snat),
        ] {
            assert!(chi_square(&counts) < limit, "{name}: {}", chi_square(&counts));
        }
    }

    #[test]
    fn every_input_bit_flips_every_output_bit_about_half_of_the_time() {
        const AVALANCHE_TEST_ROUNDS: u32 = 2000;
        // The longest key in use has nine words (an IPv6 flow).
        for len in [1usize, 3, 4, 7, 9] {
            for bit in 0..len * 32 {
                let mut flips = [0u32; 32];
                for n in 0..AVALANCHE_TEST_ROUNDS {
                    let mut key: Vec<u32> =
                        (0..len as u32).map(|i| (n * 16 + i).wrapping_mul(0x9e37_79b1)).collect();
                    let before = hash_words(&key, 1);
                    key[bit / 32] ^= 1 << (bit % 32);
                    let changed = before ^ hash_words(&key, 1);
                    for (out, flip) in flips.iter_mut().enumerate() {
                        *flip += changed >> out & 1;
                    }
                }
                for (out, &flip) in flips.iter().enumerate() {
                    let share = f64::from(flip) / f64::from(AVALANCHE_TEST_ROUNDS);
                    assert!(
                        (0.40..0.60).contains(&share),
                        "{len} words: bit {bit} flips bit {out} in {share}"
                    );
                }
            }
        }
    }

    proptest! {
        #[test]
        fn scaling_a_hash_to_a_range_is_bounded_and_monotonic(a in any::<u32>(), b in any::<u32>(), size in 1u32..200_000) {
            prop_assert!(scale_to_range(a, size) < size);
            prop_assert!(a > b || scale_to_range(a, size) <= scale_to_range(b, size));
        }
    }
}
