//! Builds the IPv4 or IPv6 header of a packet that this node generates.

use std::net::IpAddr;

use etherparse::Ipv6Header;

use super::{bytes, ipv4};

/// Default TTL and hop limit of generated packets (RFC 1700).
pub const DEFAULT_TTL: u8 = 64;

/// An IP header without options or extension headers. In IPv4 it has "don't fragment" set.
#[derive(Clone, Copy, Debug)]
pub struct Header {
    pub src: IpAddr,
    pub dst: IpAddr,
    /// IANA number of the payload's protocol.
    pub protocol: u8,
    /// TTL or hop limit.
    pub ttl: u8,
    /// DSCP and ECN bits.
    pub traffic_class: u8,
}

impl Header {
    /// Returns a header with [`DEFAULT_TTL`] and traffic class 0.
    pub fn new(src: IpAddr, dst: IpAddr, protocol: u8) -> Header {
        Header { src, dst, protocol, ttl: DEFAULT_TTL, traffic_class: 0 }
    }

    /// Appends the header for a payload of `payload_len` bytes to `out`. Appends nothing if the two
    /// addresses belong to different families.
    pub fn append_to_buffer(self, payload_len: usize, out: &mut Vec<u8>) {
        let Header { protocol, ttl, traffic_class, .. } = self;
        match (self.src, self.dst) {
            (IpAddr::V4(src), IpAddr::V4(dst)) => {
                let at = out.len();
                out.resize(at + ipv4::MIN_HEADER_LEN, 0);
                ipv4::HeaderFields {
                    src,
                    dst,
                    protocol,
                    ttl,
                    tos: traffic_class,
                    dont_fragment: true,
                    payload_len,
                }
                .emit(bytes::clamped_slice_mut(out, at, usize::MAX));
            }
            (IpAddr::V6(src), IpAddr::V6(dst)) => {
                let header = Ipv6Header {
                    traffic_class,
                    payload_length: u16::try_from(payload_len).unwrap_or(u16::MAX),
                    next_header: protocol.into(),
                    hop_limit: ttl,
                    source: src.octets(),
                    destination: dst.octets(),
                    ..Ipv6Header::default()
                };
                out.extend_from_slice(&header.to_bytes());
            }
            _ => {}
        }
    }
}
