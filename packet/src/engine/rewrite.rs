//! Rewrites addresses, ports and the TTL in place, and updates the checksums incrementally (RFC
//! 1624).

use std::net::IpAddr;

use crate::checksum::{ChecksumDelta, L4ChecksumState};
use crate::wire::{Fragment, ParsedIpHeaders, bytes, ipv4, proto};

use super::frame::OffloadMetadata;

/// Returns the offsets of the source and destination address in an IP header.
fn address_offsets(v6: bool) -> (usize, usize) {
    if v6 { (8, 24) } else { (12, 16) }
}

/// An address and a port. The port is ignored if the packet has no L4 header.
pub(crate) type Endpoint = (IpAddr, u16);

/// The new source and destination of a packet. `None` leaves that endpoint unchanged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct NatRewriteEndpoints {
    pub(crate) src: Option<Endpoint>,
    pub(crate) dst: Option<Endpoint>,
}

/// Writes `address` at offset `at` and returns the resulting checksum delta.
#[inline]
pub(crate) fn put_address(data: &mut [u8], at: usize, address: IpAddr) -> ChecksumDelta {
    match address {
        IpAddr::V4(new) => {
            let old = bytes::read_u32(data, at);
            bytes::put_u32(data, at, new.to_bits());
            ChecksumDelta::for_u32(old, new.to_bits())
        }
        IpAddr::V6(new) => {
            let old = u128::from_be_bytes(bytes::read_array(data, at));
            bytes::put_array(data, at, new.octets());
            ChecksumDelta::for_u128(old, new.to_bits())
        }
    }
}

/// Writes a 16-bit field at offset `at` and returns the resulting checksum delta.
#[inline]
pub(crate) fn put_u16(data: &mut [u8], at: usize, new: u16) -> ChecksumDelta {
    let old = bytes::read_u16(data, at);
    bytes::put_u16(data, at, new);
    ChecksumDelta::for_u16(old, new)
}

/// Writes addresses into the IP header at `l3` and updates the IPv4 header checksum. Returns the
/// checksum delta of the pseudo-header.
#[inline]
pub(crate) fn rewrite_ip_header_addresses(
    data: &mut [u8],
    l3: usize,
    v6: bool,
    src: Option<IpAddr>,
    dst: Option<IpAddr>,
) -> ChecksumDelta {
    let (src_at, dst_at) = address_offsets(v6);
    let mut delta = ChecksumDelta::NONE;
    if let Some(src) = src {
        delta = delta.combine(put_address(data, l3 + src_at, src));
    }
    if let Some(dst) = dst {
        delta = delta.combine(put_address(data, l3 + dst_at, dst));
    }
    if !v6 {
        let at = l3 + ipv4::CHECKSUM_OFFSET;
        let sum = delta.apply(bytes::read_u16(data, at));
        bytes::put_u16(data, at, sum);
    }
    delta
}

/// Decrements the TTL or hop limit. The caller must have checked that it is above 1.
#[inline]
pub(crate) fn decrement_ttl(data: &mut [u8], ip: &ParsedIpHeaders) {
    set_ttl(data, ip, ip.ttl.saturating_sub(1));
}

/// Sets the TTL or hop limit and updates the IPv4 header checksum.
#[inline]
pub(crate) fn set_ttl(data: &mut [u8], ip: &ParsedIpHeaders, ttl: u8) {
    if ip.is_v6() {
        bytes::put_u8(data, ip.l3_offset + 7, ttl);
        return;
    }
    let old = bytes::read_u16(data, ip.l3_offset + 8);
    bytes::put_u8(data, ip.l3_offset + 8, ttl);
    let at = ip.l3_offset + ipv4::CHECKSUM_OFFSET;
    let sum =
        ChecksumDelta::for_u16(old, bytes::read_u16(data, ip.l3_offset + 8)).apply(bytes::read_u16(data, at));
    bytes::put_u16(data, at, sum);
}

/// Sets the IPv4 identification and updates the header checksum. Does nothing if `id` is `None`.
#[inline]
pub(crate) fn set_ipv4_id(data: &mut [u8], ip: &ParsedIpHeaders, id: Option<u16>) {
    let Some(id) = id else { return };
    let delta = put_u16(data, ip.l3_offset + ipv4::ID_OFFSET, id);
    let at = ip.l3_offset + ipv4::CHECKSUM_OFFSET;
    let sum = delta.apply(bytes::read_u16(data, at));
    bytes::put_u16(data, at, sum);
}

/// Rewrites the addresses and ports of a TCP or UDP packet. A non-first fragment has no L4 header,
/// so only its addresses change.
#[inline]
pub(crate) fn rewrite_endpoints(
    data: &mut [u8],
    ip: &ParsedIpHeaders,
    offload: &OffloadMetadata,
    ends: NatRewriteEndpoints,
) {
    let pseudo = rewrite_ip_header_addresses(
        data,
        ip.l3_offset,
        ip.is_v6(),
        ends.src.map(|e| e.0),
        ends.dst.map(|e| e.0),
    );
    if matches!(ip.fragment, Fragment::NonFirst { .. }) {
        return;
    }
    let mut body = ChecksumDelta::NONE;
    if let Some((_, port)) = ends.src {
        body = body.combine(put_u16(data, ip.l4_offset, port));
    }
    if let Some((_, port)) = ends.dst {
        body = body.combine(put_u16(data, ip.l4_offset + 2, port));
    }
    let Some(at) = ip.l4_checksum_offset() else { return };
    let kind = if offload.needs_csum { L4ChecksumState::Partial } else { L4ChecksumState::Complete };
    let field = bytes::read_u16(data, at);
    let sum = match ip.proto {
        proto::UDP => kind.update_udp(field, pseudo, body),
        _ => kind.updated_checksum(field, pseudo, body),
    };
    bytes::put_u16(data, at, sum);
}
