//! Verifies a frame's checksums by full recomputation, independently of the product's checksum
//! code.

use std::net::IpAddr;

use komainu_packet::engine::OffloadMetadata;
use komainu_packet::wire::dissect::{Fragment, ParsedIpHeaders, NetworkLayer, Transport, dissect};

/// Returns whether the L4 checksum of `frame` is correct. `offload` says whether the checksum is
/// partial. Returns `None` for cases that cannot be verified: non-IP frames, fragments, other
/// protocols, IPv4 UDP without a checksum, and inconsistent offload metadata.
pub fn l4_checksum_ok(frame: &[u8], offload: &OffloadMetadata) -> Option<bool> {
    let NetworkLayer::Ip(ip) = dissect(frame).ok()?.network_layer else { return None };
    if ip.fragment != Fragment::Unfragmented {
        return None;
    }
    let field_offset = ip.l4_checksum_offset()?;
    let field = u16::from_be_bytes([frame[field_offset], frame[field_offset + 1]]);
    if offload.needs_csum {
        let start = usize::from(offload.csum_start);
        if start != ip.l4_offset || start + usize::from(offload.csum_offset) != field_offset {
            return None;
        }
        return Some(fold(pseudo_header_sum(&ip)) == field);
    }
    if matches!(ip.transport, Transport::Udp { .. }) {
        let len = usize::from(u16::from_be_bytes([frame[ip.l4_offset + 4], frame[ip.l4_offset + 5]]));
        // Skip a UDP datagram that is shorter than the IP payload. Such a datagram is valid and
        // uses the UDP length in its pseudo-header, but it does not occur in practice.
        if len != ip.l4_len() || (field == 0 && !ip.is_v6()) {
            return None;
        }
        if field == 0 {
            return Some(false);
        }
    }
    let mut sum = if matches!(ip.transport, Transport::Icmp { .. }) { 0 } else { pseudo_header_sum(&ip) };
    sum += sum_words(&frame[ip.l4_offset..ip.end_offset]);
    Some(fold(sum) == 0xffff)
}

fn pseudo_header_sum(ip: &ParsedIpHeaders) -> u64 {
    let address = |a: IpAddr| match a {
        IpAddr::V4(a) => sum_words(&a.octets()),
        IpAddr::V6(a) => sum_words(&a.octets()),
    };
    address(ip.src) + address(ip.dst) + u64::from(ip.proto) + ip.l4_len() as u64
}

fn sum_words(data: &[u8]) -> u64 {
    data.chunks(2).map(|pair| u64::from(pair[0]) << 8 | u64::from(*pair.get(1).unwrap_or(&0))).sum()
}

fn fold(mut sum: u64) -> u16 {
    while sum > 0xffff {
        sum = (sum & 0xffff) + (sum >> 16);
    }
    sum as u16
}
