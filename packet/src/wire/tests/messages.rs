//! Tests of generated messages (ICMP errors, TCP resets, neighbour discovery) and quoted packets.
//!
//! The product builds these messages with etherparse, so the tests check them with pnet and against
//! literal bytes.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use pnet::packet::icmpv6::ndp::NeighborAdvertPacket;
use pnet::packet::icmpv6::{self, Icmpv6Packet};
use pnet::packet::ipv4::{self, Ipv4Packet};
use pnet::packet::ipv6::Ipv6Packet;
use pnet::packet::tcp::{self, TcpPacket};
use pnet::packet::{Packet, util};
use proptest::prelude::*;

use super::super::icmp::IcmpErrorKind;
use super::super::tcp::{Flags, SegmentFields as Reset};
use super::super::{FrameSummary, Malformed, QuotedPacket, ethernet, icmp, ndp, proto};
use super::{UDP_V6_FRAME, dissect_ip, modified_syn_frame, syn_frame};

const CLIENT_V4: Ipv4Addr = Ipv4Addr::new(198, 51, 100, 7);
const VIP_V4: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 100);
const CLIENT_V6: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 7);
const VIP_V6: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 0x100);
const TEST_MAC: [u8; 6] = [2, 0, 0, 0, 0, 1];

/// Returns a frame with an ICMP error from the VIP to the client.
fn icmp_error_frame(kind: IcmpErrorKind, v6: bool, quoted: &[u8]) -> Vec<u8> {
    let (ethertype, src, dst) = match v6 {
        false => (ethernet::EtherType::IPV4, VIP_V4.into(), CLIENT_V4.into()),
        true => (ethernet::EtherType::IPV6, VIP_V6.into(), CLIENT_V6.into()),
    };
    let mut frame = vec![0; ethernet::HEADER_LEN];
    ethernet::write_header(&mut frame, TEST_MAC, [2, 0, 0, 0, 0, 9], ethertype);
    kind.append_packet(src, dst, quoted, &mut frame);
    frame
}

#[test]
fn icmp_errors_have_the_type_code_mtu_and_checksums_that_pnet_expects() {
    for (kind, v4, v6) in [
        (IcmpErrorKind::TtlExceeded, [11, 0, 0, 0, 0, 0], [3, 0, 0, 0, 0, 0]),
        (IcmpErrorKind::PacketTooBig { mtu: 1400 }, [3, 4, 0, 0, 5, 120], [2, 0, 0, 0, 5, 120]),
        (IcmpErrorKind::PacketTooBig { mtu: 65_536 }, [3, 4, 0, 0, 255, 255], [2, 0, 0, 1, 0, 0]),
        (IcmpErrorKind::PortUnreachable, [3, 3, 0, 0, 0, 0], [1, 4, 0, 0, 0, 0]),
        (IcmpErrorKind::Prohibited, [3, 13, 0, 0, 0, 0], [1, 1, 0, 0, 0, 0]),
    ] {
        let quoted = b"a quote of odd length";
        let expected =
            |header: [u8; 6], sum: u16| [&header[..2], &sum.to_be_bytes(), &header[2..], quoted].concat();

        let frame = icmp_error_frame(kind, false, quoted);
        let packet = Ipv4Packet::new(&frame[14..]).unwrap();
        assert_eq!(frame[14..24], [0x45, 0, 0, 49, 0, 0, 0x40, 0, 64, 1]);
        assert_eq!(packet.get_checksum(), ipv4::checksum(&packet));
        assert_eq!(packet.payload(), expected(v4, util::checksum(packet.payload(), 1)), "{kind:?}");

        let frame = icmp_error_frame(kind, true, quoted);
        let packet = Ipv6Packet::new(&frame[14..]).unwrap();
        assert_eq!(frame[14..22], [0x60, 0, 0, 0, 0, 29, 58, 64]);
        let sum = icmpv6::checksum(&Icmpv6Packet::new(packet.payload()).unwrap(), &VIP_V6, &CLIENT_V6);
        assert_eq!(packet.payload(), expected(v6, sum), "{kind:?}");
    }
}

#[test]
fn packet_quoted_in_icmpv4_error_is_parsed() {
    let frame = icmp_error_frame(IcmpErrorKind::PacketTooBig { mtu: 1400 }, false, &syn_frame()[14..58]);
    let info = dissect_ip(&frame);
    assert!(FrameSummary(&frame).to_string().ends_with("ICMP type 3, code 4, mtu 1400"));

    let quoted = QuotedPacket::parse(&frame, &info).unwrap().unwrap();
    assert_eq!((quoted.src, quoted.dst), (IpAddr::V4(CLIENT_V4), IpAddr::V4(VIP_V4)));
    assert_eq!((quoted.proto, quoted.ports), (proto::TCP, Some((40_000, 80))));
    assert_eq!((quoted.l3_offset, quoted.l4_offset, quoted.end_offset), (42, 62, 86));
    assert_eq!(quoted.l4_checksum_offset, Some(78));
}

#[test]
fn quote_with_eight_l4_bytes_identifies_the_flow() {
    let syn = syn_frame();
    let error = |quoted| icmp_error_frame(IcmpErrorKind::TtlExceeded, false, quoted);
    let frame = error(&syn[14..42]);
    let quoted = QuotedPacket::parse(&frame, &dissect_ip(&frame)).unwrap().unwrap();
    assert_eq!((quoted.ports, quoted.l4_checksum_offset), (Some((40_000, 80)), None));
    let frame = error(&syn[14..37]);
    assert_eq!(QuotedPacket::parse(&frame, &dissect_ip(&frame)), Err(Malformed::Truncated));
}

#[test]
fn packet_quoted_in_icmpv6_error_is_parsed() {
    let frame = icmp_error_frame(IcmpErrorKind::PacketTooBig { mtu: 1280 }, true, &UDP_V6_FRAME[14..]);
    let info = dissect_ip(&frame);
    assert!(FrameSummary(&frame).to_string().ends_with("ICMP6 type 2, code 0, mtu 1280"));
    let quoted = QuotedPacket::parse(&frame, &info).unwrap().unwrap();
    assert_eq!((quoted.src, quoted.dst), (IpAddr::V6(CLIENT_V6), IpAddr::V6(VIP_V6)));
    assert_eq!((quoted.ports, quoted.l3_offset, quoted.l4_offset), (Some((40_000, 53)), 62, 102));
    assert_eq!(quoted.l4_checksum_offset, Some(108));
}

#[test]
fn icmp_errors_are_truncated_to_the_maximum_length() {
    assert_eq!(icmp_error_frame(IcmpErrorKind::Prohibited, false, &[0x45; 3000]).len(), 14 + 576);
    assert_eq!(icmp_error_frame(IcmpErrorKind::Prohibited, true, &[0x45; 3000]).len(), 14 + 1280);
}

/// Each reset must match what a host sends for an unknown connection (RFC 9293 §3.10.7.1).
#[test]
fn tcp_resets_follow_rfc_9293() {
    let answer = |flags: Flags, seq: u32, ack: u32, payload_len: usize| {
        let frame = modified_syn_frame(|f| {
            f[38..46].copy_from_slice(&[seq.to_be_bytes(), ack.to_be_bytes()].concat());
            f[47] = flags.0;
            f.resize(58 + payload_len, 0);
        });
        Reset::rst_reply_to(&frame[34..])
    };
    let to_ack = answer(Flags::ACK | Flags::PSH, 100, 555, 10).unwrap();
    assert_eq!(to_ack, Reset { src_port: 80, dst_port: 40_000, seq: 555, ack: 0, flags: Flags::RST });
    let to_syn = answer(Flags::SYN, u32::MAX, 0, 0).unwrap();
    assert_eq!((to_syn.seq, to_syn.ack, to_syn.flags), (0, 0, Flags::RST | Flags::ACK));
    let to_data = answer(Flags::FIN, 100, 0, 10).unwrap();
    assert_eq!((to_data.seq, to_data.ack), (0, 111));
    assert_eq!(answer(Flags::RST, 1, 0, 0), None);

    let expected = |sum: u16| {
        let [high, low] = sum.to_be_bytes();
        [0, 80, 0x9c, 0x40, 0, 0, 0, 0, 0, 0, 0, 111, 0x50, 0x14, 0, 0, high, low, 0, 0]
    };
    let mut written = [0xa5; 20];
    to_data.emit(&mut written, VIP_V4.into(), CLIENT_V4.into());
    assert_eq!(
        written,
        expected(tcp::ipv4_checksum(&TcpPacket::new(&written).unwrap(), &VIP_V4, &CLIENT_V4))
    );
    to_data.emit(&mut written, VIP_V6.into(), CLIENT_V6.into());
    assert_eq!(
        written,
        expected(tcp::ipv6_checksum(&TcpPacket::new(&written).unwrap(), &VIP_V6, &CLIENT_V6))
    );
}

/// Returns the ICMPv6 message for `repr`, without the Ethernet and IPv6 headers.
fn ndp_message_bytes(repr: ndp::NdpMessage, src: Ipv6Addr, dst: Ipv6Addr) -> Vec<u8> {
    repr.to_frame(TEST_MAC, TEST_MAC, src, dst).split_off(54)
}

fn neighbour_solicitation_frame(src: Ipv6Addr, source_mac: Option<[u8; 6]>) -> Vec<u8> {
    let dst = ndp::solicited_node_address(VIP_V6);
    ndp::NdpMessage::Solicitation { target: VIP_V6, source_mac }.to_frame(
        ndp::multicast_mac(dst),
        TEST_MAC,
        src,
        dst,
    )
}

#[test]
fn a_solicitation_is_answered() {
    let frame = neighbour_solicitation_frame(CLIENT_V6, Some([2, 0, 0, 0, 0, 9]));
    let info = dissect_ip(&frame);
    assert_eq!(info.dst, IpAddr::V6("ff02::1:ff00:100".parse().unwrap()));
    assert!(FrameSummary(&frame).to_string().ends_with("NDP who-has 2001:db8::100"));
    let asked = ndp::NdpMessage::parse(&frame, &info).unwrap().unwrap();
    let (answer, to) = asked.reply(CLIENT_V6, TEST_MAC, false).unwrap();
    assert_eq!(to, CLIENT_V6);
    let frame = answer.to_frame([2, 0, 0, 0, 0, 9], TEST_MAC, VIP_V6, to);
    assert_eq!(ndp::NdpMessage::parse(&frame, &dissect_ip(&frame)), Ok(Some(answer)));
    assert!(
        FrameSummary(&frame)
            .to_string()
            .ends_with("NDP 2001:db8::100 is-at 02:00:00:00:00:01 [solicited, override]")
    );
    assert_eq!(frame[14..22], [0x60, 0, 0, 0, 0, 32, 58, 255]);
    let read = NeighborAdvertPacket::new(&frame[54..]).unwrap();
    assert_eq!((read.get_icmpv6_type().0, read.get_flags(), read.get_target_addr()), (136, 0x60, VIP_V6));
    assert_eq!(read.get_options_raw(), [2, 1, 2, 0, 0, 0, 0, 1]);
    let sum = icmpv6::checksum(&Icmpv6Packet::new(&frame[54..]).unwrap(), &VIP_V6, &CLIENT_V6);
    assert_eq!(read.get_checksum(), sum);
}

#[test]
fn duplicate_address_probe_gets_an_unsolicited_advertisement_to_all_nodes() {
    let frame = neighbour_solicitation_frame(Ipv6Addr::UNSPECIFIED, None);
    let asked = ndp::NdpMessage::parse(&frame, &dissect_ip(&frame)).unwrap().unwrap();
    let (answer, to) = asked.reply(Ipv6Addr::UNSPECIFIED, TEST_MAC, true).unwrap();
    assert_eq!(to, ndp::ALL_NODES_MULTICAST);
    assert!(matches!(
        answer,
        ndp::NdpMessage::Advertisement { solicited: false, override_flag: true, is_router: true, .. }
    ));
    assert_eq!(answer.reply(CLIENT_V6, TEST_MAC, false), None);
}

/// Checks each validation rule of RFC 4861 §7.1.1 and §7.1.2.
#[test]
fn invalid_neighbour_messages_are_ignored() {
    let good = ndp::NdpMessage::Solicitation { target: VIP_V6, source_mac: Some(TEST_MAC) };
    let group = ndp::solicited_node_address(VIP_V6);
    let parse =
        |change: &dyn Fn(&mut Vec<u8>), src: Ipv6Addr, dst: Ipv6Addr, hops: u8, repr: ndp::NdpMessage| {
            let mut message = ndp_message_bytes(repr, src, dst);
            change(&mut message);
            message[2..4].fill(0);
            let sum = icmp::compute_checksum(&message, src.into(), dst.into());
            message[2..4].copy_from_slice(&sum.to_be_bytes());
            ndp::NdpMessage::parse_message(&message, src, dst, hops)
        };
    let keep = |_: &mut Vec<u8>| {};
    assert_eq!(parse(&keep, CLIENT_V6, group, 255, good), Ok(good));
    assert_eq!(parse(&keep, CLIENT_V6, group, 254, good), Err(Malformed::BadField), "hop limit");
    assert_eq!(parse(&|m| m[1] = 1, CLIENT_V6, group, 255, good), Err(Malformed::BadField), "code");
    assert_eq!(parse(&|m| m.truncate(20), CLIENT_V6, group, 255, good), Err(Malformed::Truncated), "length");
    assert_eq!(
        parse(&|m| m[8] = 0xff, CLIENT_V6, group, 255, good),
        Err(Malformed::BadField),
        "multicast target"
    );
    assert_eq!(
        parse(&|m| m[25] = 0, CLIENT_V6, group, 255, good),
        Err(Malformed::BadHeaderLength),
        "empty option"
    );
    assert_eq!(
        parse(&|m| m[25] = 2, CLIENT_V6, group, 255, good),
        Err(Malformed::Truncated),
        "option too long"
    );
    let probe = Ipv6Addr::UNSPECIFIED;
    assert_eq!(
        parse(&keep, probe, group, 255, good),
        Err(Malformed::BadField),
        "probe with a source address option"
    );
    let bare = ndp::NdpMessage::Solicitation { target: VIP_V6, source_mac: None };
    assert_eq!(parse(&keep, probe, group, 255, bare), Ok(bare));
    assert_eq!(
        parse(&keep, probe, VIP_V6, 255, bare),
        Err(Malformed::BadField),
        "probe to a unicast address"
    );
    let (solicited, _) = good.reply(CLIENT_V6, TEST_MAC, false).unwrap();
    assert_eq!(
        parse(&keep, VIP_V6, ndp::ALL_NODES_MULTICAST, 255, solicited),
        Err(Malformed::BadField),
        "solicited advertisement to a multicast address"
    );
    let mut spoiled = ndp_message_bytes(good, CLIENT_V6, group);
    spoiled[10] ^= 1;
    assert_eq!(ndp::NdpMessage::parse_message(&spoiled, CLIENT_V6, group, 255), Err(Malformed::BadChecksum));
}

#[test]
fn unrelated_ndp_options_are_skipped() {
    let group = ndp::solicited_node_address(VIP_V6);
    let mut message = ndp_message_bytes(
        ndp::NdpMessage::Solicitation { target: VIP_V6, source_mac: None },
        CLIENT_V6,
        group,
    );
    // Add an MTU option of the wrong length (256 bytes), which the parser must ignore.
    message.extend([5, 32].into_iter().chain([0; 254]));
    // Add a nonce option (RFC 3971 §5.3.2) and then the link-layer address option.
    message.extend([14, 1, 1, 2, 3, 4, 5, 6, 1, 1, 2, 0, 0, 0, 0, 9]);
    message[2..4].fill(0);
    let sum = icmp::compute_checksum(&message, CLIENT_V6.into(), group.into());
    message[2..4].copy_from_slice(&sum.to_be_bytes());
    assert_eq!(
        ndp::NdpMessage::parse_message(&message, CLIENT_V6, group, 255),
        Ok(ndp::NdpMessage::Solicitation { target: VIP_V6, source_mac: Some([2, 0, 0, 0, 0, 9]) })
    );
}

proptest! {
    #[test]
    fn ndp_messages_round_trip(
        target in any::<Ipv6Addr>(), mac in any::<Option<[u8; 6]>>(), flags in any::<(bool, bool)>(), solicit in any::<bool>(),
    ) {
        prop_assume!(!target.is_multicast());
        let repr = if solicit {
            ndp::NdpMessage::Solicitation { target, source_mac: mac }
        } else {
            ndp::NdpMessage::Advertisement { target, is_router: flags.0, solicited: false, override_flag: flags.1, target_mac: mac }
        };
        prop_assert_eq!(ndp::NdpMessage::parse_message(&ndp_message_bytes(repr, CLIENT_V6, VIP_V6), CLIENT_V6, VIP_V6, 255), Ok(repr));
    }
}
