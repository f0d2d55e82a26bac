//! ICMP for IPv4 and IPv6 (RFC 792, RFC 4443): checksums and the error messages that this node
//! generates. Neighbour discovery is in [`ndp`](super::ndp).
//!
//! Functions take the addresses of the enclosing IP packet, because these determine the address
//! family and the ICMPv6 checksum covers them.

use std::net::IpAddr;

use etherparse::icmpv4::{self, DestUnreachableHeader};
use etherparse::icmpv6::{self, DestUnreachableCode};
use etherparse::{Icmpv4Header, Icmpv4Type, Icmpv6Header, Icmpv6Type};

use super::{bytes, ip, ipv4, ipv6, proto};
use crate::checksum::OnesComplementSum;

/// Length of the header of ICMP echo and error messages.
pub const HEADER_LEN: usize = 8;
pub const CHECKSUM_OFFSET: usize = 2;

/// Maximum length of the packet quoted in an error. The whole error must not exceed 576 bytes in
/// IPv4 (RFC 1812 §4.3.2.3) or the minimum MTU in IPv6 (RFC 4443 §2.4 (c)).
const MAX_QUOTED_LEN_V4: usize = 576 - ipv4::MIN_HEADER_LEN - HEADER_LEN;
const MAX_QUOTED_LEN_V6: usize = 1280 - ipv6::HEADER_LEN - HEADER_LEN;

/// Computes the checksum over an ICMP message. The result is 0 if the message's checksum is
/// correct.
pub fn compute_checksum(message: &[u8], src: IpAddr, dst: IpAddr) -> u16 {
    let pseudo = match src {
        IpAddr::V4(_) => OnesComplementSum::ZERO,
        IpAddr::V6(_) => OnesComplementSum::pseudo_header(src, dst, proto::ICMPV6, message.len() as u32),
    };
    pseudo.add_bytes(message).checksum()
}

/// Recomputes the checksum field of an ICMP message.
pub fn fill_checksum(message: &mut [u8], src: IpAddr, dst: IpAddr) {
    bytes::put_u16(message, CHECKSUM_OFFSET, 0);
    let sum = compute_checksum(message, src, dst);
    bytes::put_u16(message, CHECKSUM_OFFSET, sum);
}

/// Returns whether an ICMPv4 type is an error message, which quotes a packet (RFC 1812 §4.3.2.3).
pub fn is_error_v4(kind: u8) -> bool {
    matches!(
        kind,
        icmpv4::TYPE_DEST_UNREACH
            | icmpv4::TYPE_SOURCE_QUENCH
            | icmpv4::TYPE_REDIRECT
            | icmpv4::TYPE_TIME_EXCEEDED
            | icmpv4::TYPE_PARAMETER_PROBLEM
    )
}

/// Returns whether an ICMPv6 type is an error message, which quotes a packet (RFC 4443 §2.1).
pub fn is_error_v6(kind: u8) -> bool {
    kind < 128
}

/// An ICMP error that this node generates, independent of the address family.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IcmpErrorKind {
    TtlExceeded,
    /// "Fragmentation needed" in IPv4 and "packet too big" in IPv6, with the next hop's MTU.
    PacketTooBig {
        mtu: u32,
    },
    PortUnreachable,
    /// "Communication administratively prohibited" (RFC 1812 §5.2.7.1, RFC 4443 §3.1).
    Prohibited,
}

impl IcmpErrorKind {
    /// Appends an IP packet with this error to `out`. The error quotes as much of the packet
    /// `quoted` as the RFCs allow. Appends nothing if the addresses belong to different families.
    pub fn append_packet(self, src: IpAddr, dst: IpAddr, quoted: &[u8], out: &mut Vec<u8>) {
        let mut append = |protocol, header: &[u8], quoted: &[u8]| {
            ip::Header::new(src, dst, protocol).append_to_buffer(header.len() + quoted.len(), out);
            out.extend_from_slice(header);
            out.extend_from_slice(quoted);
        };
        match (src, dst) {
            (IpAddr::V4(_), IpAddr::V4(_)) => {
                let quoted = bytes::clamped_slice(quoted, 0, MAX_QUOTED_LEN_V4);
                append(
                    proto::ICMP,
                    &Icmpv4Header::with_checksum(self.icmpv4_type(), quoted).to_bytes(),
                    quoted,
                );
            }
            (IpAddr::V6(src), IpAddr::V6(dst)) => {
                let quoted = bytes::clamped_slice(quoted, 0, MAX_QUOTED_LEN_V6);
                // Computing the ICMPv6 checksum fails only for a payload of 4 GiB or more.
                if let Ok(header) =
                    Icmpv6Header::with_checksum(self.icmpv6_type(), src.octets(), dst.octets(), quoted)
                {
                    append(proto::ICMPV6, &header.to_bytes(), quoted);
                }
            }
            _ => {}
        }
    }

    fn icmpv4_type(self) -> Icmpv4Type {
        Icmpv4Type::DestinationUnreachable(match self {
            Self::TtlExceeded => {
                return Icmpv4Type::TimeExceeded(icmpv4::TimeExceededCode::TtlExceededInTransit);
            }
            Self::PacketTooBig { mtu } => DestUnreachableHeader::FragmentationNeeded {
                next_hop_mtu: mtu.try_into().unwrap_or(u16::MAX),
            },
            Self::PortUnreachable => DestUnreachableHeader::Port,
            Self::Prohibited => DestUnreachableHeader::FilterProhibited,
        })
    }

    fn icmpv6_type(self) -> Icmpv6Type {
        match self {
            Self::TtlExceeded => Icmpv6Type::TimeExceeded(icmpv6::TimeExceededCode::HopLimitExceeded),
            Self::PacketTooBig { mtu } => Icmpv6Type::PacketTooBig { mtu },
            Self::PortUnreachable => Icmpv6Type::DestinationUnreachable(DestUnreachableCode::Port),
            Self::Prohibited => Icmpv6Type::DestinationUnreachable(DestUnreachableCode::Prohibited),
        }
    }
}
