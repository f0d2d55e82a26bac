//! IPv6 neighbour solicitations and advertisements (RFC 4861 §4.3, §4.4), parsed and built with
//! etherparse. The parser applies the validation rules of §7.1 and reads the link-layer address
//! options of §4.6.1. Other options are skipped.

use std::fmt;
use std::net::Ipv6Addr;

use etherparse::icmpv6::{
    self, NdpOptionHeader, NdpOptionType, NeighborAdvertisementHeader, NeighborSolicitationPayloadSlice,
};
use etherparse::{Icmpv6Header, Icmpv6Slice, Icmpv6Type};

use super::dissect::{ParsedIpHeaders, Transport};
use super::ethernet::{self, EtherType, Mac};
use super::malformed::Malformed;
use super::{bytes, icmp, ip, proto};

/// Length of the target address, which precedes the options.
const TARGET_ADDRESS_LEN: usize = 16;
/// Length of a link-layer address option for Ethernet.
pub const ADDRESS_OPTION_LEN: usize = 8;
/// The required hop limit, which proves that no router has forwarded the message (RFC 4861 §7.1).
pub const REQUIRED_HOP_LIMIT: u8 = 255;
/// The link-local all-nodes multicast address.
pub const ALL_NODES_MULTICAST: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);
/// Maximum number of options examined per message. Real messages have far fewer, but a 64 KiB
/// packet could hold eight thousand.
pub const MAX_OPTIONS: usize = 16;

/// A neighbour solicitation or neighbour advertisement.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum NdpMessage {
    /// Asks for the MAC address of `target`.
    Solicitation {
        /// The address to resolve.
        target: Ipv6Addr,
        /// The sender's MAC address. It is absent in duplicate address detection.
        source_mac: Option<Mac>,
    },
    /// Reports the MAC address of `target`.
    Advertisement {
        /// The advertised address.
        target: Ipv6Addr,
        /// Whether the sender is a router.
        is_router: bool,
        /// Whether this is the response to a solicitation.
        solicited: bool,
        /// Whether receivers should replace an existing neighbour cache entry.
        override_flag: bool,
        /// Hardware address of the target.
        target_mac: Option<Mac>,
    },
}

impl NdpMessage {
    /// Parses the neighbour discovery message in `frame`. `ip` is the result of
    /// [`dissect`](super::dissect()) for that frame. Returns `None` if the message is neither a
    /// solicitation nor an advertisement.
    ///
    /// # Errors
    /// The message is invalid according to RFC 4861 §7.1.1 or §7.1.2.
    pub fn parse(frame: &[u8], ip: &ParsedIpHeaders) -> Result<Option<NdpMessage>, Malformed> {
        let (Transport::Icmpv6 { icmp_type: kind, .. }, Some((src, dst))) =
            (ip.transport, ip.ipv6_addresses())
        else {
            return Ok(None);
        };
        if kind != icmpv6::TYPE_NEIGHBOR_SOLICITATION && kind != icmpv6::TYPE_NEIGHBOR_ADVERTISEMENT {
            return Ok(None);
        }
        // RFC 6980 §5 forbids fragmented neighbour discovery messages.
        if ip.fragment.id().is_some() {
            return Err(Malformed::BadFragment);
        }
        NdpMessage::parse_message(bytes::clamped_slice(frame, ip.l4_offset, ip.end_offset), src, dst, ip.ttl)
            .map(Some)
    }

    /// Parses `message`, a complete ICMPv6 message without the IP header.
    ///
    /// # Errors
    /// The message is invalid according to RFC 4861 §7.1.1 or §7.1.2. Other ICMPv6 types give
    /// `BadField`.
    pub fn parse_message(
        message: &[u8],
        src: Ipv6Addr,
        dst: Ipv6Addr,
        hop_limit: u8,
    ) -> Result<NdpMessage, Malformed> {
        let message = Icmpv6Slice::from_slice(message).map_err(|_| Malformed::Truncated)?;
        // The payload of an advertisement has the same layout as that of a solicitation.
        let payload = NeighborSolicitationPayloadSlice::from_slice(message.payload())
            .map_err(|_| Malformed::Truncated)?;
        if hop_limit != REQUIRED_HOP_LIMIT || message.code_u8() != 0 {
            return Err(Malformed::BadField);
        }
        if !message.is_checksum_valid(src.octets(), dst.octets()) {
            return Err(Malformed::BadChecksum);
        }
        let target = payload.target_address();
        if target.is_multicast() {
            return Err(Malformed::BadField);
        }
        match message.icmp_type() {
            Icmpv6Type::NeighborSolicitation => {
                let source_mac =
                    find_link_address_option(payload.options(), NdpOptionType::SOURCE_LINK_LAYER_ADDRESS)?;
                let probe = src.is_unspecified();
                if probe && (source_mac.is_some() || !is_solicited_node(dst)) {
                    return Err(Malformed::BadField);
                }
                Ok(NdpMessage::Solicitation { target, source_mac })
            }
            Icmpv6Type::NeighborAdvertisement(NeighborAdvertisementHeader {
                router,
                solicited,
                r#override,
            }) => {
                if dst.is_multicast() && solicited {
                    return Err(Malformed::BadField);
                }
                let target_mac =
                    find_link_address_option(payload.options(), NdpOptionType::TARGET_LINK_LAYER_ADDRESS)?;
                Ok(NdpMessage::Advertisement {
                    target,
                    is_router: router,
                    solicited,
                    override_flag: r#override,
                    target_mac,
                })
            }
            _ => Err(Malformed::BadField),
        }
    }

    /// Builds a neighbour advertisement with `mac` in reply to this solicitation, and returns it
    /// with its destination address. The destination is the sender `src`, or the all-nodes address
    /// during duplicate address detection (RFC 4861 §7.2.4). Returns `None` if this message is not
    /// a solicitation.
    pub fn reply(&self, src: Ipv6Addr, mac: Mac, router: bool) -> Option<(NdpMessage, Ipv6Addr)> {
        let NdpMessage::Solicitation { target, .. } = *self else { return None };
        let probe = src.is_unspecified();
        let answer = NdpMessage::Advertisement {
            target,
            is_router: router,
            solicited: !probe,
            override_flag: true,
            target_mac: Some(mac),
        };
        Some((answer, if probe { ALL_NODES_MULTICAST } else { src }))
    }

    /// Returns an unsolicited advertisement with the override flag, to be sent to all nodes (RFC
    /// 4861 §7.2.6).
    pub fn unsolicited_advertisement(target: Ipv6Addr, mac: Mac, router: bool) -> NdpMessage {
        NdpMessage::Advertisement {
            target,
            is_router: router,
            solicited: false,
            override_flag: true,
            target_mac: Some(mac),
        }
    }

    /// Appends an IPv6 packet with this message to `out`.
    pub fn append_packet(&self, src: Ipv6Addr, dst: Ipv6Addr, out: &mut Vec<u8>) {
        let (kind, target, option_type, mac) = match *self {
            NdpMessage::Solicitation { target, source_mac } => (
                Icmpv6Type::NeighborSolicitation,
                target,
                NdpOptionType::SOURCE_LINK_LAYER_ADDRESS,
                source_mac,
            ),
            NdpMessage::Advertisement {
                target,
                is_router: router,
                solicited,
                override_flag: overrides,
                target_mac,
            } => {
                let flags = NeighborAdvertisementHeader { router, solicited, r#override: overrides };
                let kind = Icmpv6Type::NeighborAdvertisement(flags);
                (kind, target, NdpOptionType::TARGET_LINK_LAYER_ADDRESS, target_mac)
            }
        };
        let mut payload = [0; TARGET_ADDRESS_LEN + ADDRESS_OPTION_LEN];
        bytes::put_array(&mut payload, 0, target.octets());
        bytes::put_array(
            &mut payload,
            TARGET_ADDRESS_LEN,
            NdpOptionHeader { option_type, length_units: 1 }.to_bytes(),
        );
        bytes::put_array(&mut payload, TARGET_ADDRESS_LEN + NdpOptionHeader::LEN, mac.unwrap_or_default());
        let payload =
            bytes::clamped_slice(&payload, 0, if mac.is_some() { usize::MAX } else { TARGET_ADDRESS_LEN });
        // This fails only for a payload of 4 GiB or more.
        let Ok(header) = Icmpv6Header::with_checksum(kind, src.octets(), dst.octets(), payload) else {
            return;
        };
        ip::Header { ttl: REQUIRED_HOP_LIMIT, ..ip::Header::new(src.into(), dst.into(), proto::ICMPV6) }
            .append_to_buffer(icmp::HEADER_LEN + payload.len(), out);
        out.extend_from_slice(&header.to_bytes());
        out.extend_from_slice(payload);
    }

    /// Builds an untagged Ethernet frame with this message from `src` to `dst`.
    pub fn to_frame(&self, dst_mac: Mac, src_mac: Mac, src: Ipv6Addr, dst: Ipv6Addr) -> Vec<u8> {
        let mut frame = vec![0; ethernet::HEADER_LEN];
        ethernet::write_header(&mut frame, dst_mac, src_mac, EtherType::IPV6);
        self.append_packet(src, dst, &mut frame);
        frame
    }
}

/// Returns the solicited-node multicast address of `target` (RFC 4291 §2.7.1).
pub fn solicited_node_address(target: Ipv6Addr) -> Ipv6Addr {
    const SOLICITED_NODE_PREFIX: u128 = 0xff02_0000_0000_0000_0000_0001_ff00_0000;
    Ipv6Addr::from_bits(SOLICITED_NODE_PREFIX | target.to_bits() & 0x00ff_ffff)
}

fn is_solicited_node(address: Ipv6Addr) -> bool {
    solicited_node_address(address) == address
}

/// Returns the MAC address for an IPv6 multicast address (RFC 2464 §7).
pub fn multicast_mac(address: Ipv6Addr) -> Mac {
    let [.., a, b, c, d] = address.octets();
    [0x33, 0x33, a, b, c, d]
}

/// Returns the MAC address in the first option of type `wanted`. An option of length 0 makes the
/// message invalid (RFC 4861 §4.6). An address option is skipped if its length is wrong for
/// Ethernet.
///
/// The libraries' option iterators do not fit here. etherparse also validates options that a
/// receiver must ignore (RFC 4861 §7.1), and pnet overflows on an option of 256 bytes or more.
fn find_link_address_option(mut options: &[u8], wanted: NdpOptionType) -> Result<Option<Mac>, Malformed> {
    let mut found = None;
    for _ in 0..MAX_OPTIONS {
        let Ok((header, value)) = NdpOptionHeader::from_slice(options) else { break };
        if header.byte_len() == 0 {
            return Err(Malformed::BadHeaderLength);
        }
        options = options.get(header.byte_len()..).ok_or(Malformed::Truncated)?;
        if header.option_type == wanted && header.byte_len() == ADDRESS_OPTION_LEN {
            found = found.or(value.first_chunk().copied());
        }
    }
    Ok(found)
}

impl fmt::Display for NdpMessage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            NdpMessage::Solicitation { target, .. } => write!(f, "NDP who-has {target}"),
            NdpMessage::Advertisement {
                target,
                is_router: router,
                solicited,
                override_flag: overrides,
                target_mac,
            } => {
                write!(f, "NDP {target}")?;
                if let Some(mac) = target_mac {
                    write!(f, " is-at {}", ethernet::display_mac(mac))?;
                }
                let mut separator = " [";
                for (set, word) in [(router, "router"), (solicited, "solicited"), (overrides, "override")] {
                    if set {
                        write!(f, "{separator}{word}")?;
                        separator = ", ";
                    }
                }
                f.write_str(if separator == ", " { "]" } else { "" })
            }
        }
    }
}

/// Returns whether an ICMPv6 type belongs to neighbour discovery (RFC 4861 §4).
pub fn is_ndp_type(kind: u8) -> bool {
    (icmpv6::TYPE_ROUTER_SOLICITATION..=icmpv6::TYPE_REDIRECT_MESSAGE).contains(&kind)
}
