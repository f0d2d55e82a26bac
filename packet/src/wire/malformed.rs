//! Parse errors for malformed frames.

/// The reason why a frame is malformed. Each variant is a drop reason with its own counter.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, thiserror::Error)]
#[error("{}", self.as_str())]
pub enum Malformed {
    /// The frame ends in the middle of a header.
    Truncated,
    /// The IP version does not match the EtherType.
    BadVersion,
    /// A header length is below the minimum or extends beyond the packet.
    BadHeaderLength,
    /// The IP length field is shorter than the header or longer than the frame.
    BadTotalLength,
    /// The IPv4 header checksum is wrong.
    BadHeaderChecksum,
    /// A fragment extends beyond 65,535 bytes, or a non-final fragment is not a multiple of 8 bytes
    /// long (RFC 8200 §4.5).
    BadFragment,
    /// A first fragment lacks the complete L4 header, or a later fragment would overwrite it (RFC
    /// 1858, RFC 7112).
    TinyFragment,
    /// The packet has more IPv6 extension headers than
    /// [`MAX_EXTENSION_HEADERS`](super::ipv6::MAX_EXTENSION_HEADERS).
    TooManyExtensions,
    /// The packet's destination address is not its final destination. The packet has an IPv4 source
    /// route option, or an IPv6 routing header with segments left.
    SourceRouted,
    /// An IPv6 jumbogram (RFC 2675).
    Jumbogram,
    /// The UDP length field does not fit the IP packet.
    BadUdpLength,
    /// A field has an invalid value, such as an ARP hardware type other than Ethernet.
    BadField,
    /// The checksum of an ICMP or neighbour discovery message is wrong.
    BadChecksum,
}

impl Malformed {
    /// All variants, in the order of their drop counters.
    pub const ALL: [Malformed; 13] = [
        Malformed::Truncated,
        Malformed::BadVersion,
        Malformed::BadHeaderLength,
        Malformed::BadTotalLength,
        Malformed::BadHeaderChecksum,
        Malformed::BadFragment,
        Malformed::TinyFragment,
        Malformed::TooManyExtensions,
        Malformed::SourceRouted,
        Malformed::Jumbogram,
        Malformed::BadUdpLength,
        Malformed::BadField,
        Malformed::BadChecksum,
    ];

    /// Returns the name of the corresponding drop counter.
    pub fn as_str(self) -> &'static str {
        match self {
            Malformed::Truncated => "truncated",
            Malformed::BadVersion => "bad_version",
            Malformed::BadHeaderLength => "bad_header_length",
            Malformed::BadTotalLength => "bad_total_length",
            Malformed::BadHeaderChecksum => "bad_header_checksum",
            Malformed::BadFragment => "bad_fragment",
            Malformed::TinyFragment => "tiny_fragment",
            Malformed::TooManyExtensions => "too_many_extensions",
            Malformed::SourceRouted => "source_routed",
            Malformed::Jumbogram => "jumbogram",
            Malformed::BadUdpLength => "bad_udp_length",
            Malformed::BadField => "bad_field",
            Malformed::BadChecksum => "bad_checksum",
        }
    }
}
