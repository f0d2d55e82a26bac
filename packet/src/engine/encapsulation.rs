//! Encapsulates packets for backends in `tunnel` mode. `wire/tunnel.rs` writes the tunnel headers.
//!
//! Neither a packet socket nor a network card accepts an encapsulated GSO frame from user space, so
//! GSO frames are segmented here. The eBPF program leaves segmentation to the kernel.

use std::net::IpAddr;

use super::frame::{FrameMut, Gso};
use crate::checksum::{OnesComplementSum, udp_wire_checksum};
use crate::wire::ethernet::Mac;
use crate::wire::tunnel::Encapsulation;
use crate::wire::{ParsedIpHeaders, Transport, bytes, fragment, ipv4, ipv6, proto, udp};

/// When a GSO frame is segmented, only the last segment keeps the TCP flags FIN and PSH, and only
/// the first segment keeps CWR.
const LAST_SEGMENT_FLAGS: u8 = 0x01 | 0x08;
const FIRST_SEGMENT_FLAGS: u8 = 0x80;
const TCP_SEQUENCE_OFFSET: usize = 4;
const TCP_FLAGS_OFFSET: usize = 13;
const IPV6_PAYLOAD_LEN_OFFSET: usize = 4;
const IPV4_TOTAL_LEN_OFFSET: usize = 2;

/// The outer headers of an encapsulated packet.
#[derive(Clone, Copy, Debug)]
pub(crate) struct OuterHeaders {
    pub(crate) encapsulation: Encapsulation,
    /// Tunnel source (this machine) and destination (the backend).
    pub(crate) tunnel_endpoints: (IpAddr, IpAddr),
    /// The destination and source MAC addresses. The destination is the next hop's address, or zero
    /// if the next hop is unresolved. The source is the egress interface's address.
    pub(crate) macs: (Mac, Mac),
}

/// Buffer that holds the encapsulated frames produced from the most recent input frame.
#[derive(Debug, Default)]
pub(crate) struct EncapsulationBuffer {
    frames: Vec<u8>,
    frame_end_offsets: Vec<usize>,
    /// The fragment identification that was most recently assigned to an outer IPv6 packet.
    last_fragment_id: u32,
}

impl EncapsulationBuffer {
    /// Returns the encapsulated frames, which are complete Ethernet frames without offload
    /// metadata.
    pub(crate) fn frames(&self) -> impl Iterator<Item = &[u8]> {
        let begins = std::iter::once(0).chain(self.frame_end_offsets.iter().copied());
        begins.zip(&self.frame_end_offsets).map(|(from, to)| bytes::clamped_slice(&self.frames, from, *to))
    }

    /// Segments `frame` if necessary and encapsulates each packet. VLAN tags are preserved.
    pub(crate) fn encapsulate(&mut self, frame: &FrameMut<'_>, ip: &ParsedIpHeaders, outer: &OuterHeaders) {
        self.encapsulate_and_fragment(frame, ip, outer, usize::MAX);
    }

    /// Like [`EncapsulationBuffer::encapsulate`], but fragments packets that would exceed `mtu`.
    /// The caller must have checked that they may be fragmented.
    pub(crate) fn encapsulate_and_fragment(
        &mut self,
        frame: &FrameMut<'_>,
        ip: &ParsedIpHeaders,
        outer: &OuterHeaders,
        mtu: usize,
    ) {
        self.frames.clear();
        self.frame_end_offsets.clear();
        let link = bytes::clamped_slice(frame.bytes, 12, ip.l3_offset);
        let (headers, payload, segment) = split_headers_and_payload(frame, ip);
        for n in 0..payload.len().div_ceil(segment).max(1) {
            let part = bytes::clamped_slice(payload, n * segment, (n + 1) * segment);
            let start = self.frames.len();
            self.frames.extend_from_slice(&outer.macs.0);
            self.frames.extend_from_slice(&outer.macs.1);
            self.frames.extend_from_slice(link);
            outer.encapsulation.append_headers(
                outer.tunnel_endpoints,
                ip,
                headers.len() + part.len(),
                &mut self.frames,
            );
            let at = self.frames.len();
            self.frames.extend_from_slice(headers);
            self.frames.extend_from_slice(part);
            let packet = bytes::clamped_slice_mut(&mut self.frames, at, usize::MAX);
            if payload.len() > segment {
                adjust_segment_headers(packet, ip, n * segment, (n, (n + 1) * segment >= payload.len()));
            }
            if frame.offload.needs_csum || payload.len() > segment {
                fill_checksum(packet, ip);
            }
            if self.frames.len() - start - ip.l3_offset > mtu {
                let oversized = self.frames.split_off(start);
                self.append_fragments(&oversized, ip, outer, mtu);
            } else {
                self.frame_end_offsets.push(self.frames.len());
            }
        }
    }

    /// Appends the encapsulated frame `oversized` in fragments. In IPv4 the inner packet is
    /// fragmented (RFC 2003 §5.1). In IPv6 only a packet's source may fragment it, so the outer
    /// packet is fragmented (RFC 2473 §7.1).
    fn append_fragments(&mut self, oversized: &[u8], ip: &ParsedIpHeaders, outer: &OuterHeaders, mtu: usize) {
        let link = bytes::clamped_slice(oversized, 0, ip.l3_offset);
        let packet = bytes::clamped_slice(oversized, ip.l3_offset, usize::MAX);
        let (frames, ends) = (&mut self.frames, &mut self.frame_end_offsets);
        let append = |headers: &[u8], data: &[u8]| {
            frames.extend_from_slice(link);
            if !ip.is_v6() {
                let len = headers.len() + data.len();
                outer.encapsulation.append_headers(outer.tunnel_endpoints, ip, len, frames);
            }
            frames.extend_from_slice(headers);
            frames.extend_from_slice(data);
            ends.push(frames.len());
        };
        if ip.is_v6() {
            self.last_fragment_id = self.last_fragment_id.wrapping_add(1);
            fragment::split_ipv6(packet, mtu, self.last_fragment_id, append);
        } else {
            let overhead = outer.encapsulation.overhead(false);
            let inner = bytes::clamped_slice(packet, overhead, usize::MAX);
            fragment::split_ipv4(inner, mtu.saturating_sub(overhead), append);
        }
    }
}

/// Splits a frame into the headers that every segment repeats, the payload, and the payload size
/// per segment.
fn split_headers_and_payload<'a>(
    frame: &'a FrameMut<'_>,
    ip: &ParsedIpHeaders,
) -> (&'a [u8], &'a [u8], usize) {
    let l4_len = match ip.transport {
        Transport::Tcp { header_len, .. } => header_len,
        Transport::Udp { .. } => udp::HEADER_LEN,
        _ => 0,
    };
    let payload = ip.l4_offset + l4_len;
    let segment = match usize::from(frame.offload.gso_size) {
        0 => usize::MAX >> 1,
        _ if frame.offload.gso == Gso::None => usize::MAX >> 1,
        size => size,
    };
    (
        bytes::clamped_slice(frame.bytes, ip.l3_offset, payload),
        bytes::clamped_slice(frame.bytes, payload, ip.end_offset),
        segment,
    )
}

/// Adjusts the copied headers for segment `n` of a GSO frame. `from` is the segment's offset in the
/// frame's payload.
fn adjust_segment_headers(packet: &mut [u8], ip: &ParsedIpHeaders, from: usize, (n, is_last): (usize, bool)) {
    let (len, l4) = (packet.len(), ip.l4_offset - ip.l3_offset);
    if ip.is_v6() {
        bytes::put_u16(packet, IPV6_PAYLOAD_LEN_OFFSET, (len - ipv6::HEADER_LEN) as u16);
    } else {
        let id = bytes::read_u16(packet, ipv4::ID_OFFSET).wrapping_add(n as u16);
        bytes::put_u16(packet, ipv4::ID_OFFSET, id);
        bytes::put_u16(packet, IPV4_TOTAL_LEN_OFFSET, len as u16);
        bytes::put_u16(packet, ipv4::CHECKSUM_OFFSET, 0);
        let sum = OnesComplementSum::ZERO.add_bytes(bytes::clamped_slice(packet, 0, l4)).checksum();
        bytes::put_u16(packet, ipv4::CHECKSUM_OFFSET, sum);
    }
    if ip.proto == proto::UDP {
        bytes::put_u16(packet, l4 + udp::LENGTH_OFFSET, (len - l4) as u16);
        return;
    }
    let sequence = bytes::read_u32(packet, l4 + TCP_SEQUENCE_OFFSET).wrapping_add(from as u32);
    bytes::put_u32(packet, l4 + TCP_SEQUENCE_OFFSET, sequence);
    let flags = bytes::read_u8(packet, l4 + TCP_FLAGS_OFFSET);
    let others = if is_last { 0 } else { LAST_SEGMENT_FLAGS } | if n == 0 { 0 } else { FIRST_SEGMENT_FLAGS };
    bytes::put_u8(packet, l4 + TCP_FLAGS_OFFSET, flags & !others);
}

/// Computes the L4 checksum.
fn fill_checksum(packet: &mut [u8], ip: &ParsedIpHeaders) {
    let (Some(at), l4) = (ip.l4_checksum_offset(), ip.l4_offset - ip.l3_offset) else { return };
    bytes::put_u16(packet, at - ip.l3_offset, 0);
    let body = bytes::clamped_slice(packet, l4, usize::MAX);
    let sum = OnesComplementSum::pseudo_header(ip.src, ip.dst, ip.proto, body.len() as u32)
        .add_bytes(body)
        .checksum();
    bytes::put_u16(
        packet,
        at - ip.l3_offset,
        if ip.proto == proto::UDP { udp_wire_checksum(sum) } else { sum },
    );
}
