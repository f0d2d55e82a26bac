//! IPv6 and its extension headers (RFC 8200).

use std::net::Ipv6Addr;

use super::bytes;
use super::malformed::Malformed;
use super::proto;

/// Length of the fixed IPv6 header.
pub const HEADER_LEN: usize = 40;
/// Maximum number of extension headers that are parsed. RFC 8200 §4.1 defines six types and allows
/// each once, except that destination options may appear twice. A longer chain only serves to hide
/// the L4 header or to waste CPU time.
pub const MAX_EXTENSION_HEADERS: usize = 8;
/// Length of the fragment header.
pub const FRAGMENT_HEADER_LEN: usize = 8;

mod field {
    pub const VERSION_CLASS_FLOW_OFFSET: usize = 0;
    pub const PAYLOAD_LEN_OFFSET: usize = 4;
    pub const NEXT_HEADER_OFFSET: usize = 6;
    pub const HOP_LIMIT_OFFSET: usize = 7;
    pub const SRC_ADDRESS_OFFSET: usize = 8;
    pub const DST_ADDRESS_OFFSET: usize = 24;
}

/// A zero-copy view of an IPv6 packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Packet<T> {
    buffer: T,
}

impl<T: AsRef<[u8]>> Packet<T> {
    /// Wraps `buffer` as a complete packet, which may be followed by padding.
    ///
    /// # Errors
    /// `Truncated`, `BadVersion`, `BadTotalLength`, `Jumbogram`.
    pub fn new_checked(buffer: T) -> Result<Self, Malformed> {
        let packet = Packet::new_header_only(buffer)?;
        if packet.payload_len() == 0 && packet.next_header() == proto::HOP_BY_HOP {
            return Err(Malformed::Jumbogram);
        }
        if HEADER_LEN + usize::from(packet.payload_len()) > packet.data().len() {
            return Err(Malformed::BadTotalLength);
        }
        Ok(packet)
    }

    /// Wraps a packet that may be truncated after its fixed header, such as the quote in an ICMP
    /// error.
    ///
    /// # Errors
    /// `Truncated`, `BadVersion`.
    pub fn new_header_only(buffer: T) -> Result<Self, Malformed> {
        if buffer.as_ref().len() < HEADER_LEN {
            return Err(Malformed::Truncated);
        }
        let packet = Packet { buffer };
        if packet.version() != 6 { Err(Malformed::BadVersion) } else { Ok(packet) }
    }

    fn data(&self) -> &[u8] {
        self.buffer.as_ref()
    }

    /// Returns the IP version field.
    pub fn version(&self) -> u8 {
        bytes::read_u8(self.data(), field::VERSION_CLASS_FLOW_OFFSET) >> 4
    }

    /// Returns the traffic class (DSCP and ECN).
    pub fn traffic_class(&self) -> u8 {
        (bytes::read_u16(self.data(), field::VERSION_CLASS_FLOW_OFFSET) >> 4) as u8
    }

    /// Returns the payload length in bytes, including extension headers.
    pub fn payload_len(&self) -> u16 {
        bytes::read_u16(self.data(), field::PAYLOAD_LEN_OFFSET)
    }

    /// Returns the protocol number of the next header.
    pub fn next_header(&self) -> u8 {
        bytes::read_u8(self.data(), field::NEXT_HEADER_OFFSET)
    }

    /// Returns the hop limit.
    pub fn hop_limit(&self) -> u8 {
        bytes::read_u8(self.data(), field::HOP_LIMIT_OFFSET)
    }

    /// Returns the source address.
    pub fn src(&self) -> Ipv6Addr {
        Ipv6Addr::from(bytes::read_array::<16>(self.data(), field::SRC_ADDRESS_OFFSET))
    }

    /// Returns the destination address.
    pub fn dst(&self) -> Ipv6Addr {
        Ipv6Addr::from(bytes::read_array::<16>(self.data(), field::DST_ADDRESS_OFFSET))
    }

    /// Returns the payload, including extension headers but without any frame padding.
    pub fn payload(&self) -> &[u8] {
        bytes::clamped_slice(self.data(), HEADER_LEN, HEADER_LEN + usize::from(self.payload_len()))
    }
}

/// The result of walking the chain of extension headers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ExtensionChain {
    /// The L4 protocol that ends the chain. AH, ESP and unknown extension headers also end it,
    /// because the load balancer does not parse their contents.
    pub proto: u8,
    /// Offset of the L4 header from the end of the fixed header. In a non-first fragment, this is
    /// the offset of the payload.
    pub l4_offset: usize,
    /// The fragment header, if the chain has one.
    pub fragment: Option<FragmentHeader>,
}

/// A fragment header (RFC 8200 §4.5).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FragmentHeader {
    /// Offset of the fragment header from the end of the fixed IPv6 header.
    pub header_offset: usize,
    /// Offset of this fragment's data within the original payload, in bytes.
    pub offset: u16,
    /// Whether more fragments follow.
    pub more_fragments: bool,
    /// The identification that all fragments of one packet share.
    pub id: u32,
}

/// Walks the extension headers in `payload`, starting with the type `next_header`. It stops after
/// the fragment header of a non-first fragment, whose payload contains no headers.
///
/// # Errors
/// `Truncated`, `TooManyExtensions` or `SourceRouted`. `BadField` if hop-by-hop options are not
/// first. `TinyFragment` if a first fragment does not contain the whole chain (RFC 7112).
pub fn walk_extension_headers(next_header: u8, payload: &[u8]) -> Result<ExtensionChain, Malformed> {
    let mut walk = ExtensionChain { proto: next_header, l4_offset: 0, fragment: None };
    for _ in 0..=MAX_EXTENSION_HEADERS {
        let known =
            matches!(walk.proto, proto::HOP_BY_HOP | proto::ROUTING | proto::FRAGMENT | proto::DEST_OPTIONS);
        // Stop parsing at a second fragment header. The packet is passed to the host's network
        // stack, which drops it.
        if !known || (walk.proto == proto::FRAGMENT && walk.fragment.is_some()) {
            return Ok(walk);
        }
        // RFC 8200 §4.1 allows hop-by-hop options only directly after the fixed header.
        if walk.proto == proto::HOP_BY_HOP && walk.l4_offset != 0 {
            return Err(Malformed::BadField);
        }
        let short = if walk.fragment.is_some_and(|f| f.more_fragments) {
            Malformed::TinyFragment
        } else {
            Malformed::Truncated
        };
        let header = bytes::clamped_slice(payload, walk.l4_offset, payload.len());
        let [next, units, ..] = *header else { return Err(short) };
        // The length field counts units of 8 bytes after the first 8. The fragment header has a
        // fixed size.
        let is_fragment = walk.proto == proto::FRAGMENT;
        let len = if is_fragment { FRAGMENT_HEADER_LEN } else { 8 + usize::from(units) * 8 };
        if header.len() < len {
            return Err(short);
        }
        if walk.proto == proto::ROUTING && bytes::read_u8(header, 3) != 0 {
            return Err(Malformed::SourceRouted);
        }
        if is_fragment {
            let word = bytes::read_u16(header, 2);
            let fragment = FragmentHeader {
                header_offset: walk.l4_offset,
                offset: word & 0xfff8,
                more_fragments: word & 1 != 0,
                id: bytes::read_u32(header, 4),
            };
            walk.fragment = Some(fragment);
            if fragment.offset != 0 {
                return Ok(ExtensionChain { proto: next, l4_offset: walk.l4_offset + len, ..walk });
            }
        }
        walk.proto = next;
        walk.l4_offset += len;
    }
    Err(Malformed::TooManyExtensions)
}
