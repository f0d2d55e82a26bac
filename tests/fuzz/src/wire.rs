//! Fuzz targets for the wire formats.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use komainu_packet::checksum::{self, ChecksumDelta, L4ChecksumState, OnesComplementSum};
use komainu_packet::wire::dissect::{Fragment, ParsedIpHeaders, NetworkLayer, dissect};
use komainu_packet::wire::{
    FrameSummary, QuotedPacket, arp, bytes, ethernet, icmp, ipv4, ipv6, ndp, proto, tcp, udp,
};

const SRC_V4: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 1);
const DST_V4: Ipv4Addr = Ipv4Addr::new(198, 51, 100, 2);
const SRC_V6: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1);
const DST_V6: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 1, 0, 0, 0, 0, 2);
const MAC: [u8; 6] = [2, 0, 0, 0, 0, 1];

/// Parses `data` as a frame, and then as an IPv4 and an IPv6 packet. The IP version and checksum
/// are corrected first, because random input rarely gets them right.
pub fn ethernet(data: &[u8]) {
    check_frame(data);
    for ethertype in [ethernet::EtherType::IPV4, ethernet::EtherType::IPV6] {
        let mut frame = vec![0; ethernet::HEADER_LEN];
        ethernet::write_header(&mut frame, MAC, MAC, ethertype);
        frame.extend(data);
        let packet = &mut frame[ethernet::HEADER_LEN..];
        if ethertype == ethernet::EtherType::IPV4 {
            bytes::put_u8(packet, 0, 0x40 | bytes::read_u8(packet, 0) & 0x0f);
            if let Ok(mut packet) = ipv4::Packet::new_checked(packet) {
                packet.fill_checksum();
            }
        } else {
            bytes::put_u8(packet, 0, 0x60 | bytes::read_u8(packet, 0) & 0x0f);
        }
        check_frame(&frame);
    }
}

/// Parses one Ethernet frame completely and checks the resulting offsets.
fn check_frame(data: &[u8]) {
    let _ = FrameSummary(data).to_string();
    let dissected = dissect(data);
    let Ok(frame) = ethernet::Frame::new_checked(data) else {
        assert!(dissected.is_err());
        return;
    };
    let _ = (frame.dst(), frame.src(), frame.outer_ethertype().to_string());
    if let Ok((tags, ethertype, payload_offset)) = frame.parse_vlan_tags() {
        assert!(payload_offset <= data.len());
        assert_eq!(payload_offset, ethernet::HEADER_LEN + tags.len_bytes());
        let _ = (tags.ids().count(), ethertype.to_string());
    }
    if let Ok(dissected) = dissected
        && let NetworkLayer::Ip(ip) = dissected.network_layer
    {
        assert_ip_offsets_in_bounds(data, &ip);
    }
    let mut copy = data.to_vec();
    ethernet::write_header(&mut copy, MAC, MAC, ethernet::EtherType::ARP);
    let Ok(frame) = ethernet::Frame::new_checked(&copy[..]) else {
        unreachable!("the frame's length has not changed")
    };
    assert_eq!((frame.dst(), frame.src()), (MAC, MAC));
}

fn assert_ip_offsets_in_bounds(frame: &[u8], ip: &ParsedIpHeaders) {
    assert!(ip.l3_offset < ip.l4_offset && ip.l4_offset <= ip.end_offset && ip.end_offset <= frame.len());
    assert_eq!(ip.src.is_ipv4(), ip.dst.is_ipv4());
    assert_eq!((ip.ipv4_addresses().is_some(), ip.ipv6_addresses().is_some()), (!ip.is_v6(), ip.is_v6()));
    assert!(ip.l4_checksum_offset().is_none_or(|at| at >= ip.l4_offset && at + 2 <= ip.end_offset));
    assert!(!ip.is_empty() && ip.l4_len() <= ip.len());
    if ip.fragment_header_offset != 0 {
        assert!(ip.is_v6() && ip.fragment_header_offset + ipv6::FRAGMENT_HEADER_LEN <= ip.l4_offset);
    }
    if let Fragment::NonFirst { offset, .. } = ip.fragment {
        assert!(offset > 0 && ip.ports().is_none());
    }
    let _ = ndp::NdpMessage::parse(frame, ip);
    if let Ok(Some(quoted)) = QuotedPacket::parse(frame, ip) {
        assert!(
            ip.l4_offset < quoted.l3_offset
                && quoted.l3_offset < quoted.l4_offset
                && quoted.l4_offset <= quoted.end_offset
                && quoted.end_offset <= ip.end_offset
        );
        assert!(
            quoted.l4_checksum_offset.is_none_or(|at| at >= quoted.l4_offset && at + 2 <= quoted.end_offset)
        );
        assert!(quoted.ports.is_none() || quoted.l4_offset + 4 <= quoted.end_offset);
    }
}

/// Checks that a parsed ARP packet serialises to the same bytes, and that its reply is valid.
pub fn arp(data: &[u8]) {
    let Ok(message) = arp::ArpMessage::parse(data) else { return };
    assert_eq!(message.to_bytes(), data[..arp::PACKET_LEN]);
    let _ = (message.to_string(), message.claimed_address());
    if let Some(reply) = message.reply(MAC) {
        assert_eq!((reply.sender_ip, reply.target_ip), (message.target_ip, message.sender_ip));
        assert_eq!(arp::ArpMessage::parse(&reply.to_frame(MAC, MAC)[ethernet::HEADER_LEN..]), Ok(reply));
    }
}

/// Parses `data` as an IPv4 packet and recomputes its header checksum.
pub fn ipv4(data: &[u8]) {
    if let Ok(packet) = ipv4::Packet::new_header_only(data) {
        let _ = (packet.options(), packet.payload(), packet.is_source_routed());
    }
    let mut copy = data.to_vec();
    let Ok(mut packet) = ipv4::Packet::new_checked(&mut copy[..]) else { return };
    let _ = (packet.more_fragments(), packet.fragment_offset(), packet.ident());
    assert_eq!(packet.payload().len(), usize::from(packet.total_len()) - packet.header_len());
    packet.fill_checksum();
    assert!(packet.checksum_ok());
}

/// Parses `data` as an IPv6 packet, and also as a chain of extension headers. For the chain, the
/// first byte of `data` gives the type of the first header.
pub fn ipv6(data: &[u8]) {
    if let Some((&first, rest)) = data.split_first()
        && let Ok(chain) = ipv6::walk_extension_headers(first, rest)
    {
        assert!(chain.l4_offset <= rest.len());
        assert!(
            chain
                .fragment
                .is_none_or(|header| header.header_offset + ipv6::FRAGMENT_HEADER_LEN <= chain.l4_offset)
        );
    }
    let _ = ipv6::Packet::new_header_only(data).map(|packet| packet.payload().len());
    let Ok(packet) = ipv6::Packet::new_checked(data) else { return };
    let _ = (packet.traffic_class(), packet.hop_limit(), packet.version(), packet.src(), packet.dst());
    assert_eq!(packet.payload().len(), usize::from(packet.payload_len()));
}

/// Computes the checksum over `data` and its pseudo-header. The result is 0 if `data` already
/// contains a correct checksum.
fn l4_checksum(data: &[u8], src: impl Into<IpAddr>, dst: impl Into<IpAddr>, protocol: u8) -> u16 {
    OnesComplementSum::pseudo_header(src.into(), dst.into(), protocol, data.len() as u32)
        .add_bytes(data)
        .checksum()
}

/// Overwrites both ports of a TCP or UDP header and returns the resulting checksum delta.
fn rewrite_ports(data: &mut [u8]) -> ChecksumDelta {
    const PORTS: u32 = 4711 << 16 | 80;
    let delta = ChecksumDelta::for_u32(bytes::read_u32(data, 0), PORTS);
    bytes::put_u32(data, 0, PORTS);
    delta
}

/// Checks that a TCP reset is well-formed and that an incremental checksum update is correct.
pub fn tcp(data: &[u8]) {
    let reset = tcp::SegmentFields::rst_reply_to(data);
    let Ok(segment) = tcp::Segment::new_checked(data) else { return assert_eq!(reset, None) };
    let _ = (segment.flags().to_string(), segment.flags().is_initial_syn());
    assert_eq!(reset.is_none(), segment.flags().rst());
    if let Some(reset) = reset {
        let mut buffer = [0xa5; 40];
        reset.emit(&mut buffer, SRC_V6.into(), DST_V6.into());
        let (written, rest) = buffer.split_at(reset.buffer_len());
        assert!(tcp::Segment::new_checked(written).is_ok_and(|written| written.flags().rst()));
        assert_eq!(l4_checksum(written, SRC_V6, DST_V6, proto::TCP), 0);
        assert_eq!(rest, [0xa5; 20]);
    }

    let mut copy = data.to_vec();
    bytes::put_u16(&mut copy, tcp::CHECKSUM_OFFSET, 0);
    let before = l4_checksum(&copy, SRC_V4, DST_V4, proto::TCP);
    let after = L4ChecksumState::Complete.updated_checksum(
        before,
        ChecksumDelta::for_ipv4(SRC_V4, Ipv4Addr::LOCALHOST),
        rewrite_ports(&mut copy),
    );
    bytes::put_u16(&mut copy, tcp::CHECKSUM_OFFSET, after);
    assert_eq!(l4_checksum(&copy, Ipv4Addr::LOCALHOST, DST_V4, proto::TCP), 0);
}

/// Checks that an incremental UDP checksum update is correct and never yields "no checksum".
pub fn udp(data: &[u8]) {
    if data.len() < udp::HEADER_LEN {
        return;
    }
    let mut copy = data.to_vec();
    bytes::put_u16(&mut copy, udp::CHECKSUM_OFFSET, 0);
    let before = checksum::udp_wire_checksum(l4_checksum(&copy, SRC_V6, DST_V6, proto::UDP));
    let after = L4ChecksumState::Complete.update_udp(
        before,
        ChecksumDelta::for_ipv6(DST_V6, Ipv6Addr::LOCALHOST),
        rewrite_ports(&mut copy),
    );
    assert!(!checksum::udp_checksum_missing(after, L4ChecksumState::Complete));
    bytes::put_u16(&mut copy, udp::CHECKSUM_OFFSET, after);
    assert_eq!(l4_checksum(&copy, SRC_V6, Ipv6Addr::LOCALHOST, proto::UDP), 0);
}

/// Quotes `data` in an ICMP error of each address family and parses the result.
pub fn icmp(data: &[u8]) {
    for (src, dst, ethertype) in [
        (IpAddr::V4(SRC_V4), IpAddr::V4(DST_V4), ethernet::EtherType::IPV4),
        (IpAddr::V6(SRC_V6), IpAddr::V6(DST_V6), ethernet::EtherType::IPV6),
    ] {
        let mut frame = vec![0; ethernet::HEADER_LEN];
        ethernet::write_header(&mut frame, MAC, MAC, ethertype);
        icmp::IcmpErrorKind::PacketTooBig { mtu: 1400 }.append_packet(src, dst, data, &mut frame);
        ethernet(&frame);
        let Ok(NetworkLayer::Ip(ip)) = dissect(&frame).map(|d| d.network_layer) else {
            panic!("failed to parse a generated ICMP error")
        };
        assert_eq!(icmp::compute_checksum(&frame[ip.l4_offset..ip.end_offset], src, dst), 0);
        assert!(!matches!(QuotedPacket::parse(&frame, &ip), Ok(None)));
    }
}

/// Parses `data` as a neighbour discovery message: first unchanged, then with a corrected checksum
/// so that the parser reaches the options.
pub fn ndp(data: &[u8]) {
    let parse_frame = |frame: Vec<u8>| match dissect(&frame).map(|d| d.network_layer) {
        Ok(NetworkLayer::Ip(ip)) => ndp::NdpMessage::parse(&frame, &ip),
        _ => panic!("failed to parse a generated neighbour discovery frame"),
    };
    for dst in [DST_V6, ndp::solicited_node_address(DST_V6), ndp::ALL_NODES_MULTICAST] {
        for src in [SRC_V6, Ipv6Addr::UNSPECIFIED] {
            let _ = ndp::NdpMessage::parse_message(data, src, dst, ndp::REQUIRED_HOP_LIMIT);
            let mut corrected = data.to_vec();
            icmp::fill_checksum(&mut corrected, src.into(), dst.into());
            let Ok(message) = ndp::NdpMessage::parse_message(&corrected, src, dst, ndp::REQUIRED_HOP_LIMIT)
            else {
                continue;
            };
            let _ = message.to_string();
            assert_eq!(parse_frame(message.to_frame(MAC, MAC, src, dst)), Ok(Some(message)));
            if let Some((reply, reply_dst)) = message.reply(src, MAC, true) {
                assert_eq!(parse_frame(reply.to_frame(MAC, MAC, DST_V6, reply_dst)), Ok(Some(reply)));
            }
        }
    }
}
