//! The Internet checksum: full computation (RFC 1071) and incremental update (RFC 1624, equation
//! 3).
//!
//! The hot path never sums a payload. It describes its changes as a [`ChecksumDelta`] and applies
//! that to the checksum field. An L4 checksum field is either complete or partial, depending on the
//! frame's offload metadata, and [`L4ChecksumState`] updates both kinds.
//!
//! This module cannot panic. Sums of at most 64 KiB of data cannot overflow their 64 bits, and
//! slices are read through iterators.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// A running ones' complement sum that has not been folded or inverted yet.
///
/// The sum has 64 bits and each addend has at most 32, so 2^32 additions fit, far more than any
/// frame needs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OnesComplementSum(u64);

impl OnesComplementSum {
    /// The empty sum.
    pub const ZERO: OnesComplementSum = OnesComplementSum(0);

    /// Adds `data`, which must start at an even offset of the checksummed range. An odd last byte
    /// is padded with zero (RFC 1071 §1).
    pub fn add_bytes(self, data: &[u8]) -> OnesComplementSum {
        let mut sum = self.0;
        // Summing 32-bit words and folding gives the same result as summing 16-bit words (RFC 1071
        // §2 (C)).
        let (words, rest) = data.as_chunks::<4>();
        for word in words {
            sum += u64::from(u32::from_be_bytes(*word));
        }
        match *rest {
            [a] => sum += u64::from(u16::from_be_bytes([a, 0])),
            [a, b] => sum += u64::from(u16::from_be_bytes([a, b])),
            [a, b, c] => sum += u64::from(u32::from_be_bytes([a, b, c, 0])),
            _ => {}
        }
        OnesComplementSum(sum)
    }

    /// Adds a 16-bit word.
    pub fn add_u16(self, word: u16) -> OnesComplementSum {
        OnesComplementSum(self.0 + u64::from(word))
    }

    /// Adds a 32-bit word at an even offset.
    pub fn add_u32(self, word: u32) -> OnesComplementSum {
        OnesComplementSum(self.0 + u64::from(word))
    }

    /// Returns the sum of the pseudo-header of TCP, UDP or ICMPv6 (RFC 9293 §3.1, RFC 768, RFC 8200
    /// §8.1). ICMPv4 has no pseudo-header. `len` is the length of the L4 header and payload in
    /// bytes.
    ///
    /// If the addresses belong to different families, each is added unchanged.
    pub fn pseudo_header(src: IpAddr, dst: IpAddr, proto: u8, len: u32) -> OnesComplementSum {
        OnesComplementSum::ZERO.add_address(src).add_address(dst).add_u32(u32::from(proto)).add_u32(len)
    }

    /// Adds an IP address to the sum.
    pub fn add_address(self, address: IpAddr) -> OnesComplementSum {
        match address {
            IpAddr::V4(a) => self.add_u32(a.to_bits()),
            IpAddr::V6(a) => self.add_bytes(&a.octets()),
        }
    }

    /// Folds the sum to 16 bits without inverting it. This is the value that a partial checksum
    /// field holds.
    pub fn fold(self) -> u16 {
        // Add the carries back in four times. That is enough for any 64-bit sum, whose width
        // shrinks to at most 33, 18, 17 and then 16 bits.
        let mut sum = (self.0 & 0xffff_ffff) + (self.0 >> 32);
        sum = (sum & 0xffff) + (sum >> 16);
        sum = (sum & 0xffff) + (sum >> 16);
        sum = (sum & 0xffff) + (sum >> 16);
        sum as u16
    }

    /// Returns the checksum, which is the folded and inverted sum.
    pub fn checksum(self) -> u16 {
        !self.fold()
    }
}

/// Returns the checksum of `data` (RFC 1071). The result is 0 if `data` contains a correct
/// checksum.
pub fn checksum(data: &[u8]) -> u16 {
    OnesComplementSum::ZERO.add_bytes(data).checksum()
}

/// The effect of changed fields on a checksum that covers them: the sum of `~m + m'` in RFC 1624,
/// equation 3.
///
/// Deltas can be combined, so rewriting several fields updates the checksum only once.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ChecksumDelta(u64);

impl ChecksumDelta {
    /// The delta that leaves a checksum unchanged.
    pub const NONE: ChecksumDelta = ChecksumDelta(0);

    /// Returns the checksum delta for changing a 16-bit field at an even offset from `old` to
    /// `new`.
    pub fn for_u16(old: u16, new: u16) -> ChecksumDelta {
        ChecksumDelta(u64::from(!old) + u64::from(new))
    }

    /// Returns the checksum delta for changing a 32-bit field at an even offset.
    pub fn for_u32(old: u32, new: u32) -> ChecksumDelta {
        ChecksumDelta(u64::from(!old) + u64::from(new))
    }

    /// Returns the checksum delta for changing a 128-bit field at an even offset.
    pub fn for_u128(old: u128, new: u128) -> ChecksumDelta {
        let mut sum = 0;
        for shift in [0, 32, 64, 96] {
            sum += u64::from(!((old >> shift) as u32)) + u64::from((new >> shift) as u32);
        }
        ChecksumDelta(sum)
    }

    /// Returns the checksum delta for changing an IPv4 address.
    pub fn for_ipv4(old: Ipv4Addr, new: Ipv4Addr) -> ChecksumDelta {
        ChecksumDelta::for_u32(old.to_bits(), new.to_bits())
    }

    /// Returns the checksum delta for changing an IPv6 address.
    pub fn for_ipv6(old: Ipv6Addr, new: Ipv6Addr) -> ChecksumDelta {
        ChecksumDelta::for_u128(old.to_bits(), new.to_bits())
    }

    /// Returns the checksum delta for changing an address. If the families differ, the missing
    /// words count as zero.
    pub fn for_address(old: IpAddr, new: IpAddr) -> ChecksumDelta {
        match (old, new) {
            (IpAddr::V4(old), IpAddr::V4(new)) => ChecksumDelta::for_ipv4(old, new),
            (IpAddr::V6(old), IpAddr::V6(new)) => ChecksumDelta::for_ipv6(old, new),
            (old, new) => ChecksumDelta(u64::from(!OnesComplementSum::ZERO.add_address(old).fold()))
                .combine(ChecksumDelta(OnesComplementSum::ZERO.add_address(new).0)),
        }
    }

    /// Combines two checksum deltas into one.
    #[must_use]
    pub fn combine(self, other: ChecksumDelta) -> ChecksumDelta {
        ChecksumDelta(self.0 + other.0)
    }

    /// Returns the checksum delta for replacing the bytes `old` with `new`. Both must start at an
    /// even offset in the checksummed data. Use this for headers, not for payloads.
    pub fn for_bytes(old: &[u8], new: &[u8]) -> ChecksumDelta {
        ChecksumDelta(
            u64::from(!OnesComplementSum::ZERO.add_bytes(old).fold())
                + OnesComplementSum::ZERO.add_bytes(new).0,
        )
    }

    /// Returns the updated value of a checksum field (RFC 1624, equation 3:
    /// `HC' = ~(~HC + ~m + m')`).
    pub fn apply(self, field: u16) -> u16 {
        OnesComplementSum(u64::from(!field) + self.0).checksum()
    }

    /// Returns the updated value of a partial checksum field, which holds a folded sum that is not
    /// inverted.
    pub fn apply_to_partial_checksum(self, field: u16) -> u16 {
        OnesComplementSum(u64::from(field) + self.0).fold()
    }
}

/// Whether a frame's L4 checksum is complete or partial.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum L4ChecksumState {
    /// The checksum over pseudo-header, header and payload, as on the wire.
    Complete,
    /// The field holds only the sum of the pseudo-header, folded but not inverted. The device adds
    /// the L4 header and the payload, or the kernel adds them during segmentation
    /// (`VIRTIO_NET_HDR_F_NEEDS_CSUM`, `CHECKSUM_PARTIAL`).
    Partial,
}

impl L4ChecksumState {
    /// Returns the updated TCP or ICMPv6 checksum. `pseudo` is the change to the pseudo-header
    /// (addresses, length), and `body` is the change to the header or payload (ports).
    pub fn updated_checksum(self, field: u16, pseudo: ChecksumDelta, body: ChecksumDelta) -> u16 {
        match self {
            L4ChecksumState::Complete => pseudo.combine(body).apply(field),
            L4ChecksumState::Partial => pseudo.apply_to_partial_checksum(field),
        }
    }

    /// The UDP variant of [`Self::updated_checksum`]. In UDP, 0 means "no checksum", and a computed
    /// 0 is sent as 0xffff (RFC 768). A missing checksum stays missing even in IPv6, which forbids
    /// that (RFC 8200 §8.1); see [`udp_checksum_missing`].
    pub fn update_udp(self, field: u16, pseudo: ChecksumDelta, body: ChecksumDelta) -> u16 {
        match self {
            L4ChecksumState::Complete if field == 0 => 0,
            L4ChecksumState::Complete => udp_wire_checksum(pseudo.combine(body).apply(field)),
            L4ChecksumState::Partial => pseudo.apply_to_partial_checksum(field),
        }
    }
}

/// Returns whether a UDP checksum field means "no checksum". That is valid in IPv4 (RFC 768) but
/// not in IPv6 (RFC 8200 §8.1).
pub fn udp_checksum_missing(field: u16, sum: L4ChecksumState) -> bool {
    sum == L4ChecksumState::Complete && field == 0
}

/// Returns a computed UDP checksum in its wire form, in which 0 becomes 0xffff (RFC 768).
pub fn udp_wire_checksum(checksum: u16) -> u16 {
    if checksum == 0 { 0xffff } else { checksum }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn checksum_matches_the_rfc_1071_example() {
        // RFC 1071 §3: the words 0001 f203 f4f5 f6f7 sum to ddf2.
        let data = [0x00, 0x01, 0xf2, 0x03, 0xf4, 0xf5, 0xf6, 0xf7];
        assert_eq!(OnesComplementSum::ZERO.add_bytes(&data).fold(), 0xddf2);
        assert_eq!(checksum(&data), !0xddf2);
    }

    #[test]
    fn update_matches_the_rfc_1624_example() {
        // RFC 1624 §4: HC = DD2F, m = 5555, m' = 3285 gives 0000 by equation 3 (equation 2 would
        // give FFFF).
        assert_eq!(ChecksumDelta::for_u16(0x5555, 0x3285).apply(0xdd2f), 0x0000);
    }

    #[test]
    fn a_udp_checksum_of_zero_is_sent_as_ones_and_an_absent_one_stays_absent() {
        let to_zero = ChecksumDelta::for_u16(0x5555, 0x3285);
        assert_eq!(L4ChecksumState::Complete.update_udp(0xdd2f, ChecksumDelta::NONE, to_zero), 0xffff);
        assert_eq!(L4ChecksumState::Complete.update_udp(0, to_zero, to_zero), 0);
        assert!(
            udp_checksum_missing(0, L4ChecksumState::Complete)
                && !udp_checksum_missing(0, L4ChecksumState::Partial)
        );
    }

    #[test]
    fn the_sum_of_the_longest_frame_does_not_overflow() {
        let data = vec![0xff; 65_535 + 18];
        assert_eq!(
            OnesComplementSum::ZERO.add_bytes(&data).fold(),
            OnesComplementSum::ZERO.add_u16(0xffff).add_u16(0xff00).fold()
        );
    }

    /// Reference implementation that sums one 16-bit word at a time.
    fn naive_ones_complement_sum(data: &[u8]) -> u16 {
        let mut sum = 0u32;
        for pair in data.chunks(2) {
            sum += u32::from(u16::from_be_bytes([pair[0], *pair.get(1).unwrap_or(&0)]));
            sum = (sum & 0xffff) + (sum >> 16);
        }
        sum as u16
    }

    fn address_pair() -> impl Strategy<Value = (IpAddr, IpAddr)> {
        prop_oneof![
            any::<(Ipv4Addr, Ipv4Addr)>().prop_map(|(a, b)| (a.into(), b.into())),
            any::<(Ipv6Addr, Ipv6Addr)>().prop_map(|(a, b)| (a.into(), b.into())),
        ]
    }

    proptest! {
        #[test]
        fn ones_complement_sum_matches_the_reference_implementation(data in proptest::collection::vec(any::<u8>(), 0..300)) {
            prop_assert_eq!(OnesComplementSum::ZERO.add_bytes(&data).fold(), naive_ones_complement_sum(&data));
        }

        #[test]
        fn an_updated_checksum_equals_a_recomputed_one(
            mut data in proptest::collection::vec(any::<u8>(), 40..200),
            word in any::<u16>(), long in any::<u32>(), wide in any::<u128>(),
        ) {
            // Make sure that the data is not all zero. Such data has two valid checksums, but never
            // occurs in a real packet.
            data[39] |= 1;
            let before = checksum(&data);
            let delta = ChecksumDelta::for_u16(u16::from_be_bytes([data[0], data[1]]), word)
                .combine(ChecksumDelta::for_u32(u32::from_be_bytes(data[2..6].try_into().unwrap()), long))
                .combine(ChecksumDelta::for_u128(u128::from_be_bytes(data[6..22].try_into().unwrap()), wide));
            data[0..2].copy_from_slice(&word.to_be_bytes());
            data[2..6].copy_from_slice(&long.to_be_bytes());
            data[6..22].copy_from_slice(&wide.to_be_bytes());
            prop_assert_eq!(delta.apply(before), checksum(&data));
        }

        #[test]
        fn incremental_update_for_changed_bytes_equals_a_recomputed_checksum(
            old in proptest::collection::vec(any::<u8>(), 20), new in proptest::collection::vec(any::<u8>(), 20),
        ) {
            let whole = |part: &[u8]| OnesComplementSum::ZERO.add_u16(1).add_bytes(part).checksum();
            prop_assert_eq!(ChecksumDelta::for_bytes(&old, &new).apply(whole(&old)), whole(&new));
        }

        #[test]
        fn complete_and_partial_checksums_stay_correct_after_nat(
            (old_src, new_src) in address_pair(), port in any::<u16>(), new_port in any::<u16>(),
            payload in proptest::collection::vec(any::<u8>(), 0..64),
        ) {
            let dst = old_src;
            let len = payload.len() as u32 + 2;
            let full = |src, port: u16| OnesComplementSum::pseudo_header(src, dst, 6, len).add_u16(port).add_bytes(&payload).checksum();
            let partial = |src| OnesComplementSum::pseudo_header(src, dst, 6, len).fold();
            let (pseudo, body) = (ChecksumDelta::for_address(old_src, new_src), ChecksumDelta::for_u16(port, new_port));
            prop_assert_eq!(L4ChecksumState::Complete.updated_checksum(full(old_src, port), pseudo, body), full(new_src, new_port));
            prop_assert_eq!(L4ChecksumState::Partial.updated_checksum(partial(old_src), pseudo, body), partial(new_src));
            prop_assert_eq!(L4ChecksumState::Partial.update_udp(partial(old_src), pseudo, body), partial(new_src));
            let udp = L4ChecksumState::Complete.update_udp(udp_wire_checksum(full(old_src, port)), pseudo, body);
            prop_assert_eq!(udp, udp_wire_checksum(full(new_src, new_port)));
        }
    }
}
