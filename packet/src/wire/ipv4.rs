//! IPv4 (RFC 791).

use std::net::Ipv4Addr;

use etherparse::{IpDscp, IpEcn, Ipv4Header};

use super::bytes;
use super::malformed::Malformed;
use crate::checksum;

/// Length of the header without options.
pub const MIN_HEADER_LEN: usize = 20;
/// Offset of the identification field in the IPv4 header.
pub const ID_OFFSET: usize = 4;
/// Offset of the header checksum.
pub const CHECKSUM_OFFSET: usize = 10;

mod field {
    pub const VERSION_IHL_OFFSET: usize = 0;
    pub const TOS_OFFSET: usize = 1;
    pub const TOTAL_LEN_OFFSET: usize = 2;
    pub const FLAGS_OFFSET: usize = 6;
    pub const TTL_OFFSET: usize = 8;
    pub const PROTOCOL_OFFSET: usize = 9;
    pub const SRC_ADDRESS_OFFSET: usize = 12;
    pub const DST_ADDRESS_OFFSET: usize = 16;
}

const MORE_FRAGMENTS: u16 = 0x2000;

/// The source routing options, which change the meaning of the destination field (RFC 791 §3.1).
const LOOSE_SOURCE_ROUTE: u8 = 131;
const STRICT_SOURCE_ROUTE: u8 = 137;

/// A zero-copy view of an IPv4 packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Packet<T> {
    buffer: T,
}

impl<T: AsRef<[u8]>> Packet<T> {
    /// Wraps `buffer` as a complete packet, which may be followed by padding.
    ///
    /// # Errors
    /// `Truncated`, `BadVersion`, `BadHeaderLength`, `BadTotalLength`.
    pub fn new_checked(buffer: T) -> Result<Self, Malformed> {
        let packet = Packet::new_header_only(buffer)?;
        let total = usize::from(packet.total_len());
        if total < packet.header_len() || total > packet.buffer.as_ref().len() {
            return Err(Malformed::BadTotalLength);
        }
        Ok(packet)
    }

    /// Wraps a packet that may be truncated after its header, such as the quote in an ICMP error.
    /// The total length field may exceed the buffer's length.
    ///
    /// # Errors
    /// `Truncated`, `BadVersion`, `BadHeaderLength`.
    pub fn new_header_only(buffer: T) -> Result<Self, Malformed> {
        let data = buffer.as_ref();
        if data.len() < MIN_HEADER_LEN {
            return Err(Malformed::Truncated);
        }
        let packet = Packet { buffer };
        if packet.version() != 4 {
            return Err(Malformed::BadVersion);
        }
        if packet.header_len() < MIN_HEADER_LEN || packet.header_len() > packet.buffer.as_ref().len() {
            return Err(Malformed::BadHeaderLength);
        }
        Ok(packet)
    }

    fn data(&self) -> &[u8] {
        self.buffer.as_ref()
    }

    /// Returns the IP version field.
    pub fn version(&self) -> u8 {
        bytes::read_u8(self.data(), field::VERSION_IHL_OFFSET) >> 4
    }

    /// Returns the header length in bytes.
    pub fn header_len(&self) -> usize {
        usize::from(bytes::read_u8(self.data(), field::VERSION_IHL_OFFSET) & 0x0f) * 4
    }

    /// Returns the type of service (DSCP and ECN).
    pub fn tos(&self) -> u8 {
        bytes::read_u8(self.data(), field::TOS_OFFSET)
    }

    /// Returns the length of header and payload in bytes.
    pub fn total_len(&self) -> u16 {
        bytes::read_u16(self.data(), field::TOTAL_LEN_OFFSET)
    }

    /// Returns the identification field.
    pub fn ident(&self) -> u16 {
        bytes::read_u16(self.data(), ID_OFFSET)
    }

    /// Returns whether the "more fragments" flag is set.
    pub fn more_fragments(&self) -> bool {
        bytes::read_u16(self.data(), field::FLAGS_OFFSET) & MORE_FRAGMENTS != 0
    }

    /// Returns the fragment offset in bytes.
    pub fn fragment_offset(&self) -> u16 {
        // The fragment offset is the low 13 bits, in units of 8 bytes. Shifting left by 3 converts
        // it to bytes and discards the three flag bits.
        bytes::read_u16(self.data(), field::FLAGS_OFFSET) << 3
    }

    /// Returns the time to live.
    pub fn ttl(&self) -> u8 {
        bytes::read_u8(self.data(), field::TTL_OFFSET)
    }

    /// Returns the L4 protocol number.
    pub fn protocol(&self) -> u8 {
        bytes::read_u8(self.data(), field::PROTOCOL_OFFSET)
    }

    /// Returns whether the header checksum is correct.
    pub fn checksum_ok(&self) -> bool {
        checksum::checksum(bytes::clamped_slice(self.data(), 0, self.header_len())) == 0
    }

    /// Returns the source address.
    pub fn src(&self) -> Ipv4Addr {
        Ipv4Addr::from(bytes::read_array::<4>(self.data(), field::SRC_ADDRESS_OFFSET))
    }

    /// Returns the destination address.
    pub fn dst(&self) -> Ipv4Addr {
        Ipv4Addr::from(bytes::read_array::<4>(self.data(), field::DST_ADDRESS_OFFSET))
    }

    /// Returns the options, including their padding.
    pub fn options(&self) -> &[u8] {
        bytes::clamped_slice(self.data(), MIN_HEADER_LEN, self.header_len())
    }

    /// Returns whether the header has a source route option. Like a host, this ignores any options
    /// after a malformed one.
    pub fn is_source_routed(&self) -> bool {
        let mut options = self.options();
        loop {
            match *options {
                [LOOSE_SOURCE_ROUTE | STRICT_SOURCE_ROUTE, ..] => return true,
                // Option 1 is "no operation".
                [1, ref rest @ ..] => options = rest,
                // Option 0 marks the end of the list.
                [] | [0, ..] | [_] => return false,
                [_, len, ..] => match options.get(usize::from(len).max(2)..) {
                    Some(rest) if len >= 2 => options = rest,
                    _ => return false,
                },
            }
        }
    }

    /// Returns the payload without any frame padding.
    pub fn payload(&self) -> &[u8] {
        bytes::clamped_slice(self.data(), self.header_len(), usize::from(self.total_len()))
    }
}

impl<T: AsRef<[u8]> + AsMut<[u8]>> Packet<T> {
    /// Recomputes the header checksum.
    pub fn fill_checksum(&mut self) {
        bytes::put_u16(self.buffer.as_mut(), CHECKSUM_OFFSET, 0);
        let sum = checksum::checksum(bytes::clamped_slice(self.data(), 0, self.header_len()));
        bytes::put_u16(self.buffer.as_mut(), CHECKSUM_OFFSET, sum);
    }
}

/// The fields of a generated IPv4 header, which has no options and is not fragmented.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HeaderFields {
    /// Source address.
    pub src: Ipv4Addr,
    /// Destination address.
    pub dst: Ipv4Addr,
    /// L4 protocol.
    pub protocol: u8,
    /// Time to live.
    pub ttl: u8,
    /// Type of service.
    pub tos: u8,
    /// Whether to set the "don't fragment" flag.
    pub dont_fragment: bool,
    /// Length of the payload in bytes. Above 65,515 the total length field saturates.
    pub payload_len: usize,
}

impl HeaderFields {
    /// Returns the length of header and payload in bytes.
    pub fn buffer_len(&self) -> usize {
        MIN_HEADER_LEN + self.payload_len
    }

    /// Writes the header at the start of `buffer`, which must hold [`MIN_HEADER_LEN`] bytes. The
    /// identification is 0, because it has no meaning in an unfragmented packet (RFC 6864 §4.1).
    pub fn emit(&self, buffer: &mut [u8]) {
        let mut header = Ipv4Header {
            dscp: IpDscp::try_new(self.tos >> 2).unwrap_or_default(),
            ecn: IpEcn::try_new(self.tos & 0b11).unwrap_or_default(),
            total_len: u16::try_from(self.buffer_len()).unwrap_or(u16::MAX),
            dont_fragment: self.dont_fragment,
            time_to_live: self.ttl,
            protocol: self.protocol.into(),
            source: self.src.octets(),
            destination: self.dst.octets(),
            ..Ipv4Header::default()
        };
        header.header_checksum = header.calc_header_checksum();
        bytes::put_slice(buffer, 0, &header.to_bytes());
    }
}
