//! Generates random frames that reach deep into the data path. Most belong to a service or to a
//! tracked flow, and some are corrupted.

use std::net::{IpAddr, SocketAddr};

use arbitrary::{Arbitrary, Unstructured};
use komainu_packet::engine::{Gso, OffloadMetadata, Port};
use komainu_packet::lane::kernel::abi;
use komainu_packet::plan::{ForwardingPlan, Mode, Protocol, ServicePlan};
use komainu_packet::wire::{arp, ndp};
use komainu_tests::kit::Rng;

use crate::build::{AddressRole, FrameSpec, OTHER_MAC, TransportSpec};
use crate::network::{DATA_PATH_PORTS, own_mac};

/// An incoming frame.
pub struct Frame {
    pub bytes: Vec<u8>,
    pub data_path_port: Port,
    /// Payload size of each segment of a GSO super-frame, or 0 for an ordinary frame.
    pub gso_size: u16,
}

impl Frame {
    pub fn offload_metadata(&self) -> OffloadMetadata {
        if self.gso_size == 0 {
            return OffloadMetadata::default();
        }
        let gso = match (self.bytes[12], self.bytes.get(if self.bytes[12] == 8 { 23 } else { 20 })) {
            (_, Some(17)) => Gso::UdpL4,
            (8, _) => Gso::TcpV4,
            _ => Gso::TcpV6,
        };
        OffloadMetadata { gso, gso_size: self.gso_size, ..OffloadMetadata::default() }
    }
}

/// The endpoints of a forwarded packet, kept so that a reply can be generated.
#[derive(Clone, Copy, Debug)]
pub struct ForwardedPacket {
    pub protocol: Protocol,
    pub source: SocketAddr,
    pub destination: SocketAddr,
}

pub fn random_frame(
    rng: &mut Rng,
    plan: &ForwardingPlan,
    seen: &[ForwardedPacket],
    super_frames: bool,
) -> Frame {
    let mut frame = match rng.weighted_index(&[50, 30, 4, 5, 4, 7]) {
        0 => client_request(rng, plan, super_frames),
        1 => backend_reply(rng, plan, seen, super_frames),
        2 => arp_frame(rng),
        3 => neighbour_discovery_frame(rng),
        4 => random_fragment(rng, plan),
        _ => arbitrary_frame(rng),
    };
    if rng.one_in_n_chance(12) {
        corrupt_frame(rng, &mut frame);
    }
    frame
}

fn random_tcp_flags(rng: &mut Rng) -> u8 {
    // In order: ACK, PSH|ACK, SYN, FIN|ACK, RST, SYN|ACK, RST|ACK, random flags.
    match rng.weighted_index(&[50, 10, 18, 6, 3, 5, 4, 3]) {
        0 => 0x10,
        1 => 0x18,
        2 => 0x02,
        3 => 0x11,
        4 => 0x04,
        5 => 0x12,
        6 => 0x14,
        _ => rng.byte(),
    }
}

/// Returns the flags of a backend's reply. Refusals are frequent, because only those of an unanswered
/// flow count as a failed handshake.
fn random_reply_flags(rng: &mut Rng) -> u8 {
    const RST_ACK: u8 = 0x14;
    if rng.one_in_n_chance(8) { RST_ACK } else { random_tcp_flags(rng) }
}

/// Returns a client's sequence number. Most are equal or close to each other, as in one connection.
fn random_sequence_number(rng: &mut Rng) -> u32 {
    // Connections wrap around soon after this number.
    const FIRST: u32 = u32::MAX - 100;
    match rng.weighted_index(&[65, 15, 10, 2, 2, 6]) {
        0 => FIRST,
        1 => FIRST + 1,
        2 => FIRST.wrapping_add(rng.random_below(4) as u32 * 1000),
        3 => FIRST.wrapping_add(abi::MIN_UNCLEAR_DISTANCE - 1 + rng.random_below(2) as u32),
        4 => FIRST.wrapping_add(abi::MIN_FAR_DISTANCE - 1 + rng.random_below(2) as u32),
        _ => rng.next_u64() as u32,
    }
}

fn random_payload_length(rng: &mut Rng) -> usize {
    match rng.weighted_index(&[40, 40, 10, 3]) {
        0 => rng.random_below(30) as usize,
        1 => rng.random_below(600) as usize,
        2 => 1200 + rng.random_below(260) as usize,
        _ => 1400 + rng.random_below(400) as usize,
    }
}

fn random_ttl(rng: &mut Rng) -> u8 {
    match rng.weighted_index(&[90, 4, 1, 2]) {
        0 => 64,
        1 => 1 + rng.random_below(3) as u8,
        2 => abi::VIP_PROBE_TTL,
        _ => rng.byte(),
    }
}

fn client_request(rng: &mut Rng, plan: &ForwardingPlan, super_frames: bool) -> Frame {
    if plan.services.is_empty() {
        return arbitrary_frame(rng);
    }
    let service = &plan.services[rng.random_below(plan.services.len() as u64) as usize];
    let v6 = service.vip.is_ipv6();
    let client = AddressRole::Client(rng.random_below(3) as u8).address(v6);
    // Use more client ports and more SYNs for full NAT services and in a third of the other frames, so that
    // the eBPF program creates enough flows.
    let bound = service.mode == Mode::Nat && service.protocol == Protocol::Tcp || rng.one_in_n_chance(3);
    let from = SocketAddr::new(client, 40_000 + rng.random_below(if bound { 40 } else { 5 }) as u16);
    let flags = if bound && rng.one_in_n_chance(3) { 0x02 } else { random_tcp_flags(rng) };
    let mut to = SocketAddr::new(service.vip, backend_or_service_port(rng, service, 0));
    if rng.one_in_n_chance(25) {
        to.set_port(rng.choose(&[80, 81, 8080, 1024, 22]));
    }
    if rng.one_in_n_chance(40) {
        to.set_ip(
            rng.choose(&[
                AddressRole::Snat(false, 0),
                AddressRole::InsideVip,
                AddressRole::Host,
                AddressRole::Backend(1),
            ])
            .address(v6),
        );
    }
    let port = if rng.one_in_n_chance(20) { rng.choose(&DATA_PATH_PORTS[1..]) } else { Port::SERVICE };
    let protocol =
        if rng.one_in_n_chance(30) { swap_tcp_and_udp(service.protocol) } else { service.protocol };
    tcp_or_udp_frame(rng, (protocol, flags), from, to, port, super_frames)
}

/// Returns `own`, the backend's configured port, unless it is 0. Port 0 means that the backend
/// keeps the client's destination port. In that case, returns a port that the service's clients
/// use.
fn backend_or_service_port(rng: &mut Rng, service: &ServicePlan, own: u16) -> u16 {
    match service.last_port {
        _ if own != 0 => own,
        None => service.port,
        // Use only a few ports so that flows repeat, and include a port just outside the range.
        Some(last) => rng.choose(&[service.port, 80, 81, 5060, last, last.wrapping_add(1)]),
    }
}

fn backend_reply(
    rng: &mut Rng,
    plan: &ForwardingPlan,
    seen: &[ForwardedPacket],
    super_frames: bool,
) -> Frame {
    let port = rng.choose(&DATA_PATH_PORTS);
    let transparent: Vec<_> = plan.services.iter().filter(|s| s.mode == Mode::NatTransparent).collect();
    if !transparent.is_empty() && rng.one_in_n_chance(3) {
        let service = transparent[rng.random_below(transparent.len() as u64) as usize];
        if !service.backends.is_empty() {
            let backend = &service.backends[rng.random_below(service.backends.len() as u64) as usize];
            let v6 = backend.address.is_ipv6();
            let to = match rng.weighted_index(&[20, 1, 1, 1]) {
                0 => AddressRole::Client(rng.random_below(3) as u8).address(v6),
                1 => AddressRole::Any(rng.next_u64() as u16).address(v6),
                2 => AddressRole::Host.address(v6),
                _ => rng.choose(&[AddressRole::Multicast, AddressRole::Broadcast]).address(v6),
            };
            let from = SocketAddr::new(backend.address, backend_or_service_port(rng, service, backend.port));
            let to = SocketAddr::new(to, 40_000 + rng.random_below(5) as u16);
            let flags = random_reply_flags(rng);
            return tcp_or_udp_frame(rng, (service.protocol, flags), from, to, port, super_frames);
        }
    }
    if seen.is_empty() {
        return client_request(rng, plan, super_frames);
    }
    // Prefer recent packets, because the flows of older ones may have been evicted.
    let back = rng.random_below(seen.len() as u64).min(rng.random_below(seen.len() as u64));
    let forwarded = seen[seen.len() - 1 - back as usize];
    let mut from = forwarded.destination;
    if rng.one_in_n_chance(30) {
        from.set_port(from.port() ^ 1);
    }
    let flags = random_reply_flags(rng);
    tcp_or_udp_frame(rng, (forwarded.protocol, flags), from, forwarded.source, port, super_frames)
}

fn swap_tcp_and_udp(protocol: Protocol) -> Protocol {
    if protocol == Protocol::Tcp { Protocol::Udp } else { Protocol::Tcp }
}

fn tcp_or_udp_frame(
    rng: &mut Rng,
    (protocol, flags): (Protocol, u8),
    from: SocketAddr,
    to: SocketAddr,
    port: Port,
    super_frames: bool,
) -> Frame {
    let ethernet = etherparse::PacketBuilder::ethernet2(OTHER_MAC, own_mac(port));
    let ttl = random_ttl(rng);
    let ip = match (from.ip(), to.ip()) {
        (IpAddr::V4(src), IpAddr::V4(dst)) => ethernet.ipv4(src.octets(), dst.octets(), ttl),
        (IpAddr::V6(src), IpAddr::V6(dst)) => ethernet.ipv6(src.octets(), dst.octets(), ttl),
        _ => return arbitrary_frame(rng),
    };
    let gso_size =
        if super_frames && rng.one_in_n_chance(10) { 100 + rng.random_below(900) as u16 } else { 0 };
    let len = if gso_size > 0 { rng.random_below(3000) as usize } else { random_payload_length(rng) };
    // Most SYNs and resets have no payload, and a refusal has the sequence number 0.
    let is_ordinary =
        protocol == Protocol::Tcp && flags & 0x06 != 0 && gso_size == 0 && !rng.one_in_n_chance(4);
    let payload = rng.bytes(if is_ordinary { 0 } else { len });
    let seq = if is_ordinary && flags == 0x14 { 0 } else { random_sequence_number(rng) };
    let mut bytes = Vec::with_capacity(len + 90);
    let written = match protocol {
        Protocol::Udp => ip.udp(from.port(), to.port()).write(&mut bytes, &payload),
        Protocol::Tcp => {
            let mut tcp = etherparse::TcpHeader::new(from.port(), to.port(), seq, 65_535);
            tcp.acknowledgment_number = random_sequence_number(rng);
            if rng.one_in_n_chance(3) {
                let _ = tcp.set_options(&[etherparse::TcpOptionElement::Timestamp(1, 2)]);
            }
            (tcp.fin, tcp.syn, tcp.rst) = (flags & 1 != 0, flags & 2 != 0, flags & 4 != 0);
            (tcp.psh, tcp.ack, tcp.urg) = (flags & 8 != 0, flags & 16 != 0, flags & 32 != 0);
            ip.tcp_header(tcp).write(&mut bytes, &payload)
        }
    };
    written.expect("writing to a Vec cannot fail");
    if protocol == Protocol::Udp && rng.one_in_n_chance(8) {
        // Omit the UDP checksum. Only IPv4 allows that, but checking it is left to the backend.
        let at = if from.is_ipv4() { 14 + 20 + 6 } else { 14 + 40 + 6 };
        bytes[at] = 0;
        bytes[at + 1] = 0;
    }
    if rng.one_in_n_chance(6) {
        // Add Ethernet padding after the packet.
        let pad = rng.random_below(30) as usize;
        bytes.extend(rng.bytes(pad));
    }
    Frame { bytes, data_path_port: port, gso_size }
}

fn ipv4_address(place: AddressRole) -> std::net::Ipv4Addr {
    match place.address(false) {
        IpAddr::V4(a) => a,
        IpAddr::V6(_) => std::net::Ipv4Addr::UNSPECIFIED,
    }
}

fn ipv6_address(place: AddressRole) -> std::net::Ipv6Addr {
    match place.address(true) {
        IpAddr::V6(a) => a,
        IpAddr::V4(_) => std::net::Ipv6Addr::UNSPECIFIED,
    }
}

fn random_balancer_address(rng: &mut Rng) -> AddressRole {
    let b = rng.one_in_n_chance(2);
    match rng.weighted_index(&[4, 3, 2, 1, 1]) {
        0 => AddressRole::Vip(b),
        1 => AddressRole::Snat(b, rng.byte()),
        2 => AddressRole::InsideVip,
        3 => AddressRole::Host,
        _ => AddressRole::Any(rng.next_u64() as u16),
    }
}

fn arp_frame(rng: &mut Rng) -> Frame {
    let port = rng.choose(&DATA_PATH_PORTS);
    let sender = match rng.weighted_index(&[8, 1, 1]) {
        0 => AddressRole::Client(rng.byte()),
        1 => AddressRole::Broadcast,
        _ => random_balancer_address(rng),
    };
    let sender_ip = (!rng.one_in_n_chance(10)).then_some(ipv4_address(sender));
    let mac = match rng.weighted_index(&[20, 1, 1]) {
        0 => OTHER_MAC,
        1 => own_mac(port),
        _ => [rng.byte(), 0, 0, 0, 0, 0],
    };
    let to = rng.choose(&[arp::ArpMessage::BROADCAST_DESTINATION, own_mac(port), own_mac(port), OTHER_MAC]);
    let repr = if rng.one_in_n_chance(6) {
        let mut repr = arp::ArpMessage::unsolicited_reply(ipv4_address(sender), mac);
        repr.target_ip = ipv4_address(random_balancer_address(rng));
        repr
    } else {
        arp::ArpMessage::request(ipv4_address(random_balancer_address(rng)), sender_ip, mac)
    };
    let mut bytes = repr.to_frame(to, OTHER_MAC).to_vec();
    if rng.one_in_n_chance(2) {
        bytes.resize(60, 0);
    }
    Frame { bytes, data_path_port: port, gso_size: 0 }
}

fn neighbour_discovery_frame(rng: &mut Rng) -> Frame {
    let port = rng.choose(&DATA_PATH_PORTS);
    let target = ipv6_address(random_balancer_address(rng));
    let src = match rng.weighted_index(&[8, 1, 1]) {
        0 => ipv6_address(AddressRole::Client(rng.byte())),
        1 => std::net::Ipv6Addr::UNSPECIFIED,
        _ => ipv6_address(random_balancer_address(rng)),
    };
    let mac = match rng.weighted_index(&[20, 1, 1]) {
        0 => OTHER_MAC,
        1 => own_mac(port),
        _ => [rng.byte(), 0, 0, 0, 0, 0],
    };
    let bytes = if rng.one_in_n_chance(5) {
        let repr = ndp::NdpMessage::Advertisement {
            target,
            is_router: rng.one_in_n_chance(2),
            solicited: rng.one_in_n_chance(2),
            override_flag: true,
            target_mac: (!rng.one_in_n_chance(3)).then_some(mac),
        };
        repr.to_frame(
            rng.choose(&[own_mac(port), [0x33, 0x33, 0, 0, 0, 1]]),
            mac,
            src,
            ndp::ALL_NODES_MULTICAST,
        )
    } else {
        let source_mac = (!src.is_unspecified() && !rng.one_in_n_chance(8)).then_some(mac);
        let group = ndp::solicited_node_address(target);
        let (to, dst) =
            if rng.one_in_n_chance(3) { (own_mac(port), target) } else { (ndp::multicast_mac(group), group) };
        ndp::NdpMessage::Solicitation { target, source_mac }.to_frame(to, mac, src, dst)
    };
    Frame { bytes, data_path_port: port, gso_size: 0 }
}

/// Returns a fragment of a request to a service, or an IPv6 request with an extension header.
fn random_fragment(rng: &mut Rng, plan: &ForwardingPlan) -> Frame {
    let mut frame = client_request(rng, plan, false);
    frame.gso_size = 0;
    if frame.bytes.len() > 34 && frame.bytes[12..14] == [8, 0] {
        let word = rng.choose(&[0x2000u16, 0x2001, 0x0001, 0x0010, 0x8000, 0x4000]);
        frame.bytes[20..22].copy_from_slice(&word.to_be_bytes());
        frame.bytes[18] = 0;
        frame.bytes[19] = rng.random_below(3) as u8;
        fill_checksum(&mut frame.bytes);
    } else if frame.bytes.len() > 54 {
        // Insert an IPv6 extension header before the payload.
        let next = frame.bytes[20];
        let kind = rng.choose(&[0u8, 43, 44, 60, 59, 50, 135]);
        frame.bytes[20] = kind;
        let piece = rng.choose(&[0u16, 1, 8, 9]).to_be_bytes();
        frame.bytes.splice(54..54, [next, 0, piece[0], if kind == 44 { piece[1] } else { 0 }, 0, 0, 0, 1]);
        let len = u16::from_be_bytes([frame.bytes[18], frame.bytes[19]]).saturating_add(8);
        frame.bytes[18..20].copy_from_slice(&len.to_be_bytes());
    }
    frame
}

fn fill_checksum(frame: &mut [u8]) {
    if let Ok(mut view) = komainu_packet::wire::ipv4::Packet::new_checked(&mut frame[14..]) {
        view.fill_checksum();
    }
}

/// Returns an arbitrary frame of the kind that the fuzz targets generate.
fn arbitrary_frame(rng: &mut Rng) -> Frame {
    let random = rng.bytes(200);
    let mut data = Unstructured::new(&random);
    let spec = FrameSpec::arbitrary(&mut data).expect("exhausted input is padded with zeros");
    let mut spec = FrameSpec {
        dst_mac_selector: if rng.one_in_n_chance(5) { spec.dst_mac_selector } else { 0 },
        ..spec
    };
    spec.checksums = crate::build::Checksums::Complete;
    if let crate::build::FramePayload::Ip(ip) = &mut spec.payload
        && let TransportSpec::IcmpError { .. } | TransportSpec::Echo { .. } = ip.transport
        && rng.one_in_n_chance(2)
    {
        ip.dst = random_balancer_address(rng);
    }
    let (bytes, _) = spec.build();
    Frame { bytes, data_path_port: spec.port(), gso_size: 0 }
}

fn corrupt_frame(rng: &mut Rng, frame: &mut Frame) {
    let len = frame.bytes.len() as u64;
    if len == 0 {
        return;
    }
    match rng.random_below(7) {
        0 => frame.bytes.truncate(rng.random_below(len) as usize),
        1 => frame.bytes.truncate(14 + rng.random_below(80) as usize),
        2 => {
            let tags = 1 + rng.random_below(3);
            for _ in 0..tags {
                let tci = rng.choose(&[[0x00, 0x00], [0xe0, 0x00], [0x00, 0x07]]);
                if frame.bytes.len() >= 14 {
                    frame.bytes.splice(12..12, [0x81, 0x00, tci[0], tci[1]]);
                }
            }
        }
        3 if frame.bytes.len() > 34 && frame.bytes[12..14] == [8, 0] => {
            // Insert IPv4 options and correct the lengths and the checksum.
            let options = rng.choose(&[[1u8, 1, 1, 0], [131, 3, 4, 0], [148, 4, 0, 0], [7, 0, 0, 0]]);
            frame.bytes.splice(34..34, options);
            frame.bytes[14] = 0x46;
            let len = u16::from_be_bytes([frame.bytes[16], frame.bytes[17]]).saturating_add(4);
            frame.bytes[16..18].copy_from_slice(&len.to_be_bytes());
            fill_checksum(&mut frame.bytes);
        }
        4 => {
            // Corrupt one header byte, then correct the IPv4 checksum.
            let at = rng.random_below(len.min(74)) as usize;
            frame.bytes[at] = rng.byte();
            if frame.bytes.len() > 34 && frame.bytes[12..14] == [8, 0] {
                fill_checksum(&mut frame.bytes);
            }
        }
        _ => {
            for _ in 0..=rng.random_below(3) {
                let at = rng.random_below(len.min(90)) as usize;
                frame.bytes[at] = if rng.one_in_n_chance(2) {
                    rng.byte()
                } else {
                    frame.bytes[at] ^ 1 << rng.random_below(8)
                };
            }
        }
    }
    if frame.bytes.len() < 60 {
        frame.gso_size = 0;
    }
}
