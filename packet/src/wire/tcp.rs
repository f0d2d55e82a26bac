//! TCP (RFC 9293): the header fields that the hot path reads, and the resets that the load balancer
//! sends.

use std::fmt;
use std::net::IpAddr;

use etherparse::{TcpHeader, TcpSlice};

use super::bytes;
use super::malformed::Malformed;

/// Length of the header without options.
pub const MIN_HEADER_LEN: usize = 20;
/// Offset of the checksum.
pub const CHECKSUM_OFFSET: usize = 16;

mod field {
    pub const SRC_PORT_OFFSET: usize = 0;
    pub const DST_PORT_OFFSET: usize = 2;
    pub const DATA_OFFSET: usize = 12;
    pub const FLAGS_OFFSET: usize = 13;
}

/// The flags byte of a TCP header.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Flags(pub u8);

impl Flags {
    /// No more data from the sender.
    pub const FIN: Flags = Flags(0x01);
    /// Synchronise sequence numbers.
    pub const SYN: Flags = Flags(0x02);
    /// Reset the connection.
    pub const RST: Flags = Flags(0x04);
    /// Push the data to the application.
    pub const PSH: Flags = Flags(0x08);
    /// The acknowledgment number is valid.
    pub const ACK: Flags = Flags(0x10);
    /// The urgent pointer is valid.
    pub const URG: Flags = Flags(0x20);

    /// Returns whether all flags in `other` are set.
    pub fn contains(self, other: Flags) -> bool {
        self.0 & other.0 == other.0
    }

    /// Returns whether FIN is set.
    pub fn fin(self) -> bool {
        self.contains(Flags::FIN)
    }

    /// Returns whether SYN is set.
    pub fn syn(self) -> bool {
        self.contains(Flags::SYN)
    }

    /// Returns whether RST is set.
    pub fn rst(self) -> bool {
        self.contains(Flags::RST)
    }

    /// Returns whether ACK is set.
    pub fn ack(self) -> bool {
        self.contains(Flags::ACK)
    }

    /// Returns whether the segment opens a connection: SYN is set, and ACK and RST are not.
    pub fn is_initial_syn(self) -> bool {
        self.syn() && !self.ack() && !self.rst()
    }
}

impl std::ops::BitOr for Flags {
    type Output = Flags;

    fn bitor(self, other: Flags) -> Flags {
        Flags(self.0 | other.0)
    }
}

impl fmt::Display for Flags {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("[")?;
        // The letters follow tcpdump's notation.
        for (flag, letter) in [
            (Flags::FIN, "F"),
            (Flags::SYN, "S"),
            (Flags::RST, "R"),
            (Flags::PSH, "P"),
            (Flags::ACK, "."),
            (Flags::URG, "U"),
        ] {
            if self.contains(flag) {
                f.write_str(letter)?;
            }
        }
        f.write_str("]")
    }
}

/// A zero-copy view of a TCP segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Segment<T> {
    buffer: T,
}

impl<T: AsRef<[u8]>> Segment<T> {
    /// Wraps `buffer`, which must end where the segment ends.
    ///
    /// # Errors
    /// `Truncated`, `BadHeaderLength`.
    pub fn new_checked(buffer: T) -> Result<Self, Malformed> {
        let len = buffer.as_ref().len();
        if len < MIN_HEADER_LEN {
            return Err(Malformed::Truncated);
        }
        let segment = Segment { buffer };
        if segment.header_len() < MIN_HEADER_LEN || segment.header_len() > len {
            return Err(Malformed::BadHeaderLength);
        }
        Ok(segment)
    }

    fn data(&self) -> &[u8] {
        self.buffer.as_ref()
    }

    /// Returns the source port.
    pub fn src_port(&self) -> u16 {
        bytes::read_u16(self.data(), field::SRC_PORT_OFFSET)
    }

    /// Returns the destination port.
    pub fn dst_port(&self) -> u16 {
        bytes::read_u16(self.data(), field::DST_PORT_OFFSET)
    }

    /// Returns the header length in bytes.
    pub fn header_len(&self) -> usize {
        usize::from(bytes::read_u8(self.data(), field::DATA_OFFSET) >> 4) * 4
    }

    /// Returns the TCP flags.
    pub fn flags(&self) -> Flags {
        Flags(bytes::read_u8(self.data(), field::FLAGS_OFFSET))
    }
}

/// A generated TCP segment without options or payload, such as a reset.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SegmentFields {
    /// Source port.
    pub src_port: u16,
    /// Destination port.
    pub dst_port: u16,
    /// Sequence number.
    pub seq: u32,
    /// Acknowledgment number.
    pub ack: u32,
    /// TCP flags. Only FIN, SYN, RST, PSH and ACK are written.
    pub flags: Flags,
}

impl SegmentFields {
    /// Returns the TCP reset that answers `segment`, as if the connection did not exist (RFC 9293
    /// §3.10.7.1). Returns `None` if `segment` is malformed or is itself a reset.
    pub fn rst_reply_to(segment: &[u8]) -> Option<SegmentFields> {
        let segment = TcpSlice::from_slice(segment).ok().filter(|segment| !segment.rst())?;
        let (src_port, dst_port) = (segment.destination_port(), segment.source_port());
        if segment.ack() {
            let seq = segment.acknowledgment_number();
            return Some(SegmentFields { src_port, dst_port, seq, ack: 0, flags: Flags::RST });
        }
        // SYN and FIN each occupy one sequence number.
        let len = segment.payload().len() + usize::from(segment.syn()) + usize::from(segment.fin());
        let ack = segment.sequence_number().wrapping_add(len as u32);
        Some(SegmentFields { src_port, dst_port, seq: 0, ack, flags: Flags::RST | Flags::ACK })
    }

    /// Returns the length of the segment in bytes.
    pub fn buffer_len(&self) -> usize {
        MIN_HEADER_LEN
    }

    /// Writes the segment at the start of `buffer`, which must hold
    /// [`buffer_len`](Self::buffer_len) bytes.
    pub fn emit(&self, buffer: &mut [u8], src: IpAddr, dst: IpAddr) {
        let mut header = TcpHeader {
            acknowledgment_number: self.ack,
            fin: self.flags.fin(),
            syn: self.flags.syn(),
            rst: self.flags.rst(),
            psh: self.flags.contains(Flags::PSH),
            ack: self.flags.ack(),
            ..TcpHeader::new(self.src_port, self.dst_port, self.seq, 0)
        };
        let checksum = match (src, dst) {
            (IpAddr::V4(src), IpAddr::V4(dst)) => {
                header.calc_checksum_ipv4_raw(src.octets(), dst.octets(), &[])
            }
            (IpAddr::V6(src), IpAddr::V6(dst)) => {
                header.calc_checksum_ipv6_raw(src.octets(), dst.octets(), &[])
            }
            _ => return,
        };
        // The calculation fails only for an oversized payload, and this segment has no payload.
        header.checksum = checksum.unwrap_or_default();
        bytes::put_slice(buffer, 0, &header.to_bytes());
    }
}
