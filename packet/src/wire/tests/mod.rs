//! Tests of the per-packet parser: literal frames, frames that each break one rule, and a
//! comparison with etherparse.

mod messages;
mod oracle;

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use proptest::prelude::*;

use super::dissect::{Fragment, NetworkLayer, ParsedIpHeaders, Transport, dissect};
use super::{FrameSummary, Malformed, bytes, proto};
use crate::checksum;

/// An IPv4 SYN with options, padded to the minimum frame length.
const SYN_FRAME: [u8; 64] = [
    0x02, 0, 0, 0, 0, 0x01, 0x02, 0, 0, 0, 0, 0x0a, 0x08, 0x00, // Ethernet
    0x45, 0x00, 0, 44, 0, 0, 0x40, 0, 64, 6, 0, 0, 198, 51, 100, 7, 192, 0, 2,
    100, // IPv4, checksum below
    0x9c, 0x40, 0, 80, 0, 0, 0, 9, 0, 0, 0, 0, 0x60, 0x02, 0xff, 0xff, 0, 0, 0, 0, 2, 4, 5, 0xb4, // TCP
    0, 0, 0, 0, 0, 0, // padding
];

/// A UDP datagram over IPv6.
const UDP_V6_FRAME: [u8; 66] = [
    0x02, 0, 0, 0, 0, 0x01, 0x02, 0, 0, 0, 0, 0x0a, 0x86, 0xdd, // Ethernet
    0x6b, 0x80, 0, 0, 0, 12, 17, 61, // IPv6
    0x20, 0x01, 0x0d, 0xb8, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 7, // source
    0x20, 0x01, 0x0d, 0xb8, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 0, // destination
    0x9c, 0x40, 0, 53, 0, 12, 0x12, 0x34, 1, 2, 3, 4, // UDP
];

/// Returns the frame with a corrected IPv4 header checksum.
fn fix_ipv4_checksum(mut frame: Vec<u8>) -> Vec<u8> {
    let header = usize::from(frame[14] & 15) * 4;
    frame[24..26].fill(0);
    let sum = checksum::checksum(bytes::clamped_slice(&frame, 14, 14 + header));
    frame[24..26].copy_from_slice(&sum.to_be_bytes());
    frame
}

fn syn_frame() -> Vec<u8> {
    fix_ipv4_checksum(SYN_FRAME.to_vec())
}

/// Returns the SYN frame after applying `change` and correcting its IPv4 header checksum.
fn modified_syn_frame(change: impl FnOnce(&mut Vec<u8>)) -> Vec<u8> {
    let mut frame = SYN_FRAME.to_vec();
    change(&mut frame);
    fix_ipv4_checksum(frame)
}

fn modified_udp_v6_frame(change: impl FnOnce(&mut Vec<u8>)) -> Vec<u8> {
    let mut frame = UDP_V6_FRAME.to_vec();
    change(&mut frame);
    frame
}

/// Returns the datagram with `extensions` inserted between the IPv6 and UDP headers. `first` is the
/// type of the first extension header.
fn datagram_with_extensions(first: u8, extensions: &[u8]) -> Vec<u8> {
    modified_udp_v6_frame(|frame| {
        frame[20] = first;
        frame.splice(54..54, extensions.iter().copied());
        let len = (frame.len() - 54) as u16;
        frame[18..20].copy_from_slice(&len.to_be_bytes());
    })
}

fn dissect_ip(frame: &[u8]) -> ParsedIpHeaders {
    match dissect(frame).expect("the frame must be valid").network_layer {
        NetworkLayer::Ip(ip) => ip,
        other => panic!("{other:?}"),
    }
}

#[test]
fn ipv4_syn_is_parsed() {
    let frame = syn_frame();
    let info = dissect_ip(&frame);
    assert_eq!(info.src, IpAddr::V4(Ipv4Addr::new(198, 51, 100, 7)));
    assert_eq!(info.dst, IpAddr::V4(Ipv4Addr::new(192, 0, 2, 100)));
    assert_eq!(
        (info.l3_offset, info.l4_offset, info.end_offset, info.len(), info.l4_len()),
        (14, 34, 58, 44, 24)
    );
    assert_eq!((info.ttl, info.proto, info.fragment), (64, proto::TCP, Fragment::Unfragmented));
    assert_eq!(info.ports(), Some((40_000, 80)));
    assert_eq!(info.l4_checksum_offset(), Some(50));
    let Transport::Tcp { flags, header_len, .. } = info.transport else { panic!("{info:?}") };
    assert!(flags.is_initial_syn());
    assert_eq!(header_len, 24);
    assert_eq!(
        FrameSummary(&frame).to_string(),
        "02:00:00:00:00:0a > 02:00:00:00:00:01, IP 198.51.100.7.40000 > 192.0.2.100.80: TCP [S] seq 9, length 0"
    );
}

#[test]
fn ipv6_udp_datagram_is_parsed() {
    let info = dissect_ip(&UDP_V6_FRAME);
    assert_eq!(info.dst, IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 0x100)));
    assert_eq!((info.l4_offset, info.end_offset, info.ttl, info.traffic_class), (54, 66, 61, 0xb8));
    assert_eq!((info.ports(), info.l4_checksum_offset()), (Some((40_000, 53)), Some(60)));
    assert_eq!(
        FrameSummary(&UDP_V6_FRAME).to_string(),
        "02:00:00:00:00:0a > 02:00:00:00:00:01, IP6 2001:db8::7.40000 > 2001:db8::100.53: UDP, length 4"
    );
}

#[test]
fn vlan_tags_shift_every_offset() {
    let plain = dissect_ip(&syn_frame());
    let mut frame = syn_frame();
    frame.splice(12..12, [0x88, 0xa8, 0, 100, 0x81, 0, 0, 200]);
    let tagged = dissect_ip(&frame);
    assert_eq!(
        (tagged.l3_offset, tagged.l4_offset, tagged.end_offset),
        (plain.l3_offset + 8, plain.l4_offset + 8, plain.end_offset + 8)
    );
    assert_eq!(tagged.transport, plain.transport);
    assert!(FrameSummary(&frame).to_string().contains("vlan 100, vlan 200, IP 198"));
}

#[test]
fn arp_and_unknown_ethertypes_are_not_parsed_as_ip() {
    let net = |ethertype: [u8; 2]| {
        let mut frame = SYN_FRAME.to_vec();
        frame[12..14].copy_from_slice(&ethertype);
        dissect(&frame).unwrap().network_layer
    };
    assert_eq!(net([8, 6]), NetworkLayer::Arp);
    for other in [[0x88, 0xcc], [0, 50], [0x88, 0x47]] {
        assert_eq!(net(other), NetworkLayer::Other);
    }
}

/// A GSO frame can have the maximum length that the IP header can express.
#[test]
fn gso_frame_of_64_kib_is_accepted() {
    let frame = modified_syn_frame(|f| {
        f.truncate(58);
        f.resize(14 + 65_535, 0x5a);
        f[16..18].copy_from_slice(&[0xff, 0xff]);
    });
    assert_eq!(dissect_ip(&frame).end_offset, frame.len());
    let frame = modified_udp_v6_frame(|f| {
        f.resize(54 + 65_535, 0x5a);
        f[18..20].copy_from_slice(&[0xff, 0xff]);
        f[58..60].copy_from_slice(&[0xff, 0xff]);
    });
    assert_eq!(dissect_ip(&frame).end_offset, frame.len());
}

#[test]
fn each_malformed_frame_gets_its_specific_reason() {
    use Malformed::*;
    let source_route = [131, 7, 4, 192, 0, 2, 1, 0];
    let cases: &[(&str, Vec<u8>, Malformed)] = &[
        ("no frame", vec![], Truncated),
        ("half an Ethernet header", SYN_FRAME[..13].to_vec(), Truncated),
        ("half an IPv4 header", SYN_FRAME[..33].to_vec(), Truncated),
        ("half an IPv6 header", UDP_V6_FRAME[..53].to_vec(), Truncated),
        ("IPv6 as IPv4", modified_syn_frame(|f| f[14] = 0x65), BadVersion),
        ("IPv4 as IPv6", modified_udp_v6_frame(|f| f[14] = 0x4b), BadVersion),
        ("IPv4 header of 16 bytes", modified_syn_frame(|f| f[14] = 0x44), BadHeaderLength),
        (
            "IPv4 header beyond the frame",
            modified_syn_frame(|f| {
                f.truncate(38);
                f[14] = 0x4f
            }),
            BadHeaderLength,
        ),
        ("IPv4 packet shorter than its header", modified_syn_frame(|f| f[17] = 19), BadTotalLength),
        ("IPv4 packet longer than the frame", modified_syn_frame(|f| f[17] = 51), BadTotalLength),
        ("IPv6 packet longer than the frame", modified_udp_v6_frame(|f| f[19] = 13), BadTotalLength),
        (
            "wrong checksum",
            {
                let mut f = syn_frame();
                f[22] -= 1;
                f
            },
            BadHeaderChecksum,
        ),
        ("TCP header cut off by the packet's end", modified_syn_frame(|f| f[17] = 39), Truncated),
        ("TCP header of 16 bytes", modified_syn_frame(|f| f[46] = 0x40), BadHeaderLength),
        ("TCP options beyond the packet", modified_syn_frame(|f| f[46] = 0x70), BadHeaderLength),
        ("UDP length below its header", modified_udp_v6_frame(|f| f[59] = 7), BadUdpLength),
        ("UDP length beyond the packet", modified_udp_v6_frame(|f| f[59] = 13), BadUdpLength),
        ("UDP header cut off", modified_udp_v6_frame(|f| f[19] = 7), Truncated),
        (
            "first fragment with half a TCP header",
            modified_syn_frame(|f| {
                f[20] = 0x20;
                f[17] = 36
            }),
            TinyFragment,
        ),
        (
            "fragment over the TCP header",
            modified_syn_frame(|f| f[20..22].copy_from_slice(&[0, 2])),
            TinyFragment,
        ),
        (
            "fragment beyond 64 KiB",
            modified_syn_frame(|f| f[20..22].copy_from_slice(&[0x1f, 0xff])),
            BadFragment,
        ),
        (
            "IPv6 fragment of odd length",
            datagram_with_extensions(44, &[17, 0, 0, 1, 0, 0, 0, 1]),
            BadFragment,
        ),
        (
            "IPv6 fragment without its headers",
            datagram_with_extensions(44, &[60, 0, 0, 1, 0, 0, 0, 1, 17, 3, 0, 0, 0, 0, 0, 0]),
            TinyFragment,
        ),
        (
            "jumbogram",
            modified_udp_v6_frame(|f| {
                f[18..20].fill(0);
                f[20] = 0
            }),
            Jumbogram,
        ),
        (
            "routing header with segments left",
            datagram_with_extensions(43, &[17, 0, 0, 1, 0, 0, 0, 0]),
            SourceRouted,
        ),
        (
            "hop-by-hop options behind others",
            datagram_with_extensions(60, &[0, 0, 1, 4, 0, 0, 0, 0, 17, 0, 1, 4, 0, 0, 0, 0]),
            BadField,
        ),
        ("extension beyond the packet", datagram_with_extensions(60, &[17, 9, 0, 0, 0, 0, 0, 0]), Truncated),
        (
            "source route option",
            modified_syn_frame(|f| {
                f[14] = 0x47;
                f[17] = 52;
                f.splice(34..34, source_route);
                f.truncate(66)
            }),
            SourceRouted,
        ),
        (
            "nine extensions",
            datagram_with_extensions(60, &{
                let mut e = [60, 0, 1, 4, 0, 0, 0, 0].repeat(9);
                e[64] = 17;
                e
            }),
            TooManyExtensions,
        ),
    ];
    for (what, frame, reason) in cases {
        assert_eq!(dissect(frame), Err(*reason), "{what}");
        assert!(FrameSummary(frame).to_string().contains(reason.as_str()), "{what}");
    }
}

#[test]
fn extension_headers_are_walked() {
    let extensions =
        [60, 0, 1, 4, 0, 0, 0, 0, 43, 1, 1, 12, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 17, 0, 4, 0, 0, 0, 0, 0];
    let info = dissect_ip(&datagram_with_extensions(proto::HOP_BY_HOP, &extensions));
    assert_eq!((info.l4_offset, info.proto, info.ports()), (54 + 32, proto::UDP, Some((40_000, 53))));
    // The maximum number of extension headers is accepted.
    let mut eight = [60, 0, 1, 4, 0, 0, 0, 0].repeat(8);
    eight[56] = 17;
    assert_eq!(dissect_ip(&datagram_with_extensions(60, &eight)).l4_offset, 54 + 64);
}

#[test]
fn ah_and_esp_payloads_are_not_parsed() {
    for hidden in [50, 51, 59, 135] {
        let info = dissect_ip(&datagram_with_extensions(hidden, &[]));
        assert_eq!((info.proto, info.transport, info.ports()), (hidden, Transport::Other, None));
    }
    // ICMP of the wrong address family is treated as an unknown protocol.
    assert_eq!(dissect_ip(&datagram_with_extensions(proto::ICMP, &[])).transport, Transport::Other);
    assert_eq!(dissect_ip(&modified_syn_frame(|f| f[23] = proto::ICMPV6)).transport, Transport::Other);
}

#[test]
fn ipv4_fragments_are_classified() {
    let first = dissect_ip(&modified_syn_frame(|f| f[18..22].copy_from_slice(&[0x12, 0x34, 0x20, 0])));
    assert_eq!((first.fragment, first.ports()), (Fragment::First { id: 0x1234 }, Some((40_000, 80))));
    let later = dissect_ip(&modified_syn_frame(|f| f[18..22].copy_from_slice(&[0x12, 0x34, 0x20, 185])));
    assert_eq!(later.fragment, Fragment::NonFirst { id: 0x1234, offset: 1480, is_last: false });
    assert_eq!((later.transport, later.ports(), later.l4_checksum_offset()), (Transport::None, None, None));
    let last = dissect_ip(&modified_syn_frame(|f| f[18..22].copy_from_slice(&[0x12, 0x34, 0, 185])));
    assert_eq!(last.fragment, Fragment::NonFirst { id: 0x1234, offset: 1480, is_last: true });
}

#[test]
fn ipv6_fragments_are_classified() {
    let mut frame = datagram_with_extensions(44, &[17, 0, 0, 1, 0, 0, 0, 7]);
    frame.extend([0; 4]);
    frame[19] += 4;
    // A first fragment's UDP length is that of the whole datagram.
    frame[66..68].copy_from_slice(&[0x20, 0]);
    let first = dissect_ip(&frame);
    assert_eq!((first.fragment, first.fragment_header_offset), (Fragment::First { id: 7 }, 54));
    assert_eq!(first.ports(), Some((40_000, 53)));

    let later = dissect_ip(&datagram_with_extensions(44, &[17, 0, 0x05, 0xc8, 0, 0, 0, 7]));
    assert_eq!(later.fragment, Fragment::NonFirst { id: 7, offset: 1480, is_last: true });
    assert_eq!((later.proto, later.l4_offset, later.transport), (proto::UDP, 62, Transport::None));

    // An atomic fragment counts as unfragmented (RFC 6946).
    let atomic = dissect_ip(&datagram_with_extensions(44, &[17, 0, 0, 0, 0, 0, 0, 7]));
    assert_eq!((atomic.fragment, atomic.fragment_header_offset), (Fragment::Unfragmented, 54));
    assert_eq!(atomic.ports(), Some((40_000, 53)));
}

#[test]
fn ipv4_options_other_than_source_routes_are_accepted() {
    let with_options = |options: [u8; 8]| {
        modified_syn_frame(|f| {
            f[14] = 0x47;
            f[17] = 52;
            f.splice(34..34, options);
            f.truncate(66);
        })
    };
    // None of these option lists counts as source routing. The first has a router alert,
    // no-operation options and an end option. The other two start with an option of invalid length.
    for options in [[148, 4, 0, 0, 1, 1, 0, 131], [7, 0, 131, 7, 4, 0, 0, 0], [7, 200, 131, 7, 4, 0, 0, 0]] {
        assert_eq!(dissect_ip(&with_options(options)).l4_offset, 42);
    }
    assert_eq!(dissect(&with_options([1, 1, 137, 6, 4, 0, 0, 0])), Err(Malformed::SourceRouted));
}

/// Runs every parser on `frame` and checks that the resulting offsets are in bounds.
fn run_all_parsers(frame: &[u8]) {
    let _ = FrameSummary(frame).to_string();
    if let Ok(dissected) = dissect(frame) {
        let _ = super::arp::ArpMessage::parse(bytes::clamped_slice(frame, dissected.l3_offset, usize::MAX));
        if let NetworkLayer::Ip(ip) = dissected.network_layer {
            assert!(
                ip.l3_offset <= ip.l4_offset && ip.l4_offset <= ip.end_offset && ip.end_offset <= frame.len()
            );
            assert!(ip.l4_checksum_offset().is_none_or(|at| at + 2 <= ip.end_offset));
            let _ = super::ndp::NdpMessage::parse(frame, &ip);
            if let Ok(Some(quoted)) = super::QuotedPacket::parse(frame, &ip) {
                assert!(
                    quoted.l3_offset < quoted.l4_offset
                        && quoted.l4_offset <= quoted.end_offset
                        && quoted.end_offset <= ip.end_offset
                );
                assert!(quoted.l4_checksum_offset.is_none_or(|at| at + 2 <= quoted.end_offset));
            }
        }
    }
}

proptest! {
    #[test]
    fn random_bytes_do_not_panic(frame in proptest::collection::vec(any::<u8>(), 0..200)) {
        run_all_parsers(&frame);
    }

    #[test]
    fn mutated_frames_do_not_panic(
        which in 0usize..4, cut in 0usize..100, changes in proptest::collection::vec((0usize..90, any::<u8>()), 0..6),
    ) {
        let mut frame = match which {
            0 => syn_frame(),
            1 => UDP_V6_FRAME.to_vec(),
            2 => datagram_with_extensions(44, &[17, 0, 0, 1, 0, 0, 0, 7]),
            _ => datagram_with_extensions(0, &[60, 0, 1, 4, 0, 0, 0, 0, 17, 0, 1, 4, 0, 0, 0, 0]),
        };
        frame.truncate(cut.max(15));
        for (at, value) in changes {
            if let Some(byte) = frame.get_mut(at) {
                *byte = value;
            }
        }
        if frame[12..14] == [8, 0] && frame.len() >= 34 {
            frame = fix_ipv4_checksum(frame);
        }
        run_all_parsers(&frame);
    }
}
