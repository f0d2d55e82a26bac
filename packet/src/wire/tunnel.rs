//! Tunnel headers for backends on other networks: IP in IP (RFC 2003, RFC 2473) and Generic UDP
//! Encapsulation as Linux accepts it (`ip fou add port 6080 gue`). The inner and outer packet have
//! the same address family. `packet/bpf/wrap.h` writes the same bytes.

use std::net::IpAddr;

use etherparse::UdpHeader;

use super::{Fragment, ParsedIpHeaders, bytes, ip, ipv4, ipv6, proto, udp};

/// The IANA-assigned UDP port on which backends receive GUE.
pub const GUE_PORT: u16 = 6080;
/// Length of the GUE header without optional fields.
const GUE_HEADER_LEN: usize = 4;

/// The tunnel protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Encapsulation {
    /// IP in IP.
    Ipip,
    /// Generic UDP Encapsulation. Routers and network cards can spread its flows by UDP port.
    Gue,
}

impl Encapsulation {
    /// Returns the number of bytes that the tunnel headers add to a packet.
    pub fn overhead(self, v6: bool) -> usize {
        let ip = if v6 { ipv6::HEADER_LEN } else { ipv4::MIN_HEADER_LEN };
        match self {
            Encapsulation::Ipip => ip,
            Encapsulation::Gue => ip + udp::HEADER_LEN + GUE_HEADER_LEN,
        }
    }

    /// Appends the tunnel headers from `src` to `dst` for the inner packet `ip`, which is `len`
    /// bytes long. DSCP and ECN are copied from the inner packet (RFC 6040).
    pub fn append_headers(
        self,
        (src, dst): (IpAddr, IpAddr),
        ip: &ParsedIpHeaders,
        len: usize,
        into: &mut Vec<u8>,
    ) {
        let inner = if ip.is_v6() { proto::IPV6 } else { proto::IPIP };
        let outer =
            |protocol| ip::Header { traffic_class: ip.traffic_class, ..ip::Header::new(src, dst, protocol) };
        let (start, hash) = (into.len(), flow_hash(ip));
        match self {
            Encapsulation::Ipip => outer(inner).append_to_buffer(len, into),
            Encapsulation::Gue => {
                let udp_len = udp::HEADER_LEN + GUE_HEADER_LEN + len;
                outer(proto::UDP).append_to_buffer(udp_len, into);
                // The outer checksum is omitted because the inner packet has its own (RFC 6935 for
                // IPv6).
                let udp = UdpHeader {
                    source_port: 0xc000 | (hash >> 18) as u16,
                    destination_port: GUE_PORT,
                    length: udp_len as u16,
                    checksum: 0,
                };
                into.extend_from_slice(&udp.to_bytes());
                into.extend_from_slice(&[0, inner, 0, 0]);
            }
        }
        if ip.is_v6() {
            // The flow label is never 0, which would mean "no label" (RFC 6438 §3).
            let first_word = bytes::read_u32(into, start);
            bytes::put_u32(into, start, first_word | 0x8_0000 | (hash >> 13));
        }
    }
}

/// Hashes the inner flow to derive the outer UDP source port and the IPv6 flow label, so that all
/// packets of a flow take the same path. Fragments are hashed without ports, because only the first
/// fragment has them.
fn flow_hash(ip: &ParsedIpHeaders) -> u32 {
    let client = match ip.src {
        IpAddr::V4(a) => a.to_bits(),
        IpAddr::V6(a) => a.to_bits() as u32,
    };
    let ports = ip.ports().filter(|_| ip.fragment == Fragment::Unfragmented);
    let ports = ports.map_or(0, |(src, dst)| u32::from(src) << 16 | u32::from(dst));
    (client ^ ports).wrapping_mul(0x9e37_79b1)
}
