//! Lenient parser for the packet quoted in an ICMP error.
//!
//! A quoted packet is usually truncated but keeps its original total length, and middleboxes may
//! have corrupted its checksums, so neither is validated. Only the fields that identify the flow
//! are required: addresses, protocol and ports.

use std::net::IpAddr;

use etherparse::{icmpv4, icmpv6};

use super::bytes;
use super::dissect::{Fragment, ParsedIpHeaders, Transport};
use super::icmp;
use super::ipv4;
use super::ipv6;
use super::malformed::Malformed;
use super::proto;
use super::tcp;
use super::udp;

/// The packet quoted in an ICMP error. Offsets are from the start of the enclosing frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct QuotedPacket {
    /// Source address.
    pub src: IpAddr,
    /// Destination address.
    pub dst: IpAddr,
    /// L4 protocol.
    pub proto: u8,
    /// Offset of the IP header.
    pub l3_offset: usize,
    /// Offset of the L4 header.
    pub l4_offset: usize,
    /// Offset of the first byte after the quoted data.
    pub end_offset: usize,
    /// The TCP or UDP source and destination port. For an ICMP echo both are the identifier, and
    /// for other protocols this is `None`.
    pub ports: Option<(u16, u16)>,
    /// Offset of the L4 checksum field, if the quote includes it. The checksum covers the original
    /// packet, not just the quoted part.
    pub l4_checksum_offset: Option<usize>,
}

impl QuotedPacket {
    /// Returns whether the quoted packet is IPv6.
    pub fn is_v6(&self) -> bool {
        self.dst.is_ipv6()
    }

    /// Parses the quoted packet of the ICMP error in `frame`. `ip` is the result of
    /// [`dissect`](super::dissect()) for that frame. Returns `None` for other packets and for
    /// fragments, because genuine ICMP errors are never fragmented.
    ///
    /// # Errors
    /// The quoted packet is too short to identify its flow, has the wrong IP version, or is a later
    /// fragment (`BadFragment`).
    pub fn parse(frame: &[u8], ip: &ParsedIpHeaders) -> Result<Option<QuotedPacket>, Malformed> {
        if ip.fragment != Fragment::Unfragmented {
            return Ok(None);
        }
        match ip.transport {
            Transport::Icmp { icmp_type: kind, .. } if icmp::is_error_v4(kind) => {
                parse_quoted_v4(frame, ip.l4_offset + icmp::HEADER_LEN, ip.end_offset).map(Some)
            }
            Transport::Icmpv6 { icmp_type: kind, .. } if icmp::is_error_v6(kind) => {
                parse_quoted_v6(frame, ip.l4_offset + icmp::HEADER_LEN, ip.end_offset).map(Some)
            }
            _ => Ok(None),
        }
    }

    /// Parses the packet in `frame[l3..end]`, such as the inner packet of a quoted tunnel packet.
    ///
    /// # Errors
    /// The same as for [`QuotedPacket::parse`].
    pub fn parse_at_offset(frame: &[u8], l3: usize, end: usize, v6: bool) -> Result<QuotedPacket, Malformed> {
        if v6 { parse_quoted_v6(frame, l3, end) } else { parse_quoted_v4(frame, l3, end) }
    }
}

fn parse_quoted_v4(frame: &[u8], l3: usize, end: usize) -> Result<QuotedPacket, Malformed> {
    let packet = ipv4::Packet::new_header_only(bytes::clamped_slice(frame, l3, end))?;
    if packet.fragment_offset() != 0 {
        return Err(Malformed::BadFragment);
    }
    let (src, dst) = (IpAddr::V4(packet.src()), IpAddr::V4(packet.dst()));
    // Some stacks add padding after a short quoted packet.
    let total = usize::from(packet.total_len()).max(packet.header_len());
    parse_quoted_transport(
        frame,
        src,
        dst,
        packet.protocol(),
        l3,
        l3 + packet.header_len(),
        end.min(l3 + total),
    )
}

fn parse_quoted_v6(frame: &[u8], l3: usize, end: usize) -> Result<QuotedPacket, Malformed> {
    let packet = ipv6::Packet::new_header_only(bytes::clamped_slice(frame, l3, end))?;
    let walk = ipv6::walk_extension_headers(packet.next_header(), packet.payload())?;
    if walk.fragment.is_some_and(|f| f.offset != 0) {
        return Err(Malformed::BadFragment);
    }
    let (src, dst) = (IpAddr::V6(packet.src()), IpAddr::V6(packet.dst()));
    let total = ipv6::HEADER_LEN + usize::from(packet.payload_len());
    parse_quoted_transport(
        frame,
        src,
        dst,
        walk.proto,
        l3,
        l3 + ipv6::HEADER_LEN + walk.l4_offset,
        end.min(l3 + total),
    )
}

fn parse_quoted_transport(
    frame: &[u8],
    src: IpAddr,
    dst: IpAddr,
    proto: u8,
    l3: usize,
    l4: usize,
    end: usize,
) -> Result<QuotedPacket, Malformed> {
    let data = bytes::clamped_slice(frame, l4, end);
    let ports = match proto {
        proto::TCP | proto::UDP if data.len() >= 4 => {
            Some((bytes::read_u16(data, 0), bytes::read_u16(data, 2)))
        }
        proto::TCP | proto::UDP => return Err(Malformed::Truncated),
        proto::ICMP | proto::ICMPV6 if data.len() >= 8 && is_echo(proto, bytes::read_u8(data, 0)) => {
            Some((bytes::read_u16(data, 4), bytes::read_u16(data, 4)))
        }
        _ => None,
    };
    let checksum = match proto {
        proto::TCP => Some(tcp::CHECKSUM_OFFSET),
        proto::UDP => Some(udp::CHECKSUM_OFFSET),
        proto::ICMP | proto::ICMPV6 => Some(icmp::CHECKSUM_OFFSET),
        _ => None,
    };
    let checksum_at = checksum.filter(|at| data.len() >= at + 2).map(|at| l4 + at);
    Ok(QuotedPacket {
        src,
        dst,
        proto,
        l3_offset: l3,
        l4_offset: l4,
        end_offset: end,
        ports,
        l4_checksum_offset: checksum_at,
    })
}

fn is_echo(proto: u8, kind: u8) -> bool {
    match proto {
        proto::ICMP => matches!(kind, icmpv4::TYPE_ECHO_REQUEST | icmpv4::TYPE_ECHO_REPLY),
        _ => matches!(kind, icmpv6::TYPE_ECHO_REQUEST | icmpv6::TYPE_ECHO_REPLY),
    }
}
