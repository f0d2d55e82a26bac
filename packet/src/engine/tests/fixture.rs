//! Test fixture: an engine with its neighbours, and helpers that build and parse frames.

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use etherparse::{NetHeaders, PacketBuilder, PacketHeaders, TransportHeader};

use crate::engine::*;
use crate::lane::Counters;
use crate::lease::{Lease, LeaseTable};
use crate::neighbour::{Mac, NextHop, NextHopLookup};
use crate::plan::*;
use crate::time::BootTime;

/// Collects the flow updates that an engine sends.
#[derive(Clone, Debug, Default)]
pub struct MockOutbox {
    updates: Arc<Mutex<Vec<FlowUpdate>>>,
    omits_short_flows: bool,
}

impl FlowOutbox for MockOutbox {
    fn send(&mut self, updates: FlowUpdate) {
        self.updates.lock().unwrap().push(updates);
    }

    fn may_omit_short_flows(&self) -> bool {
        self.omits_short_flows
    }

    fn has_receivers(&self) -> bool {
        true
    }
}

impl MockOutbox {
    pub fn omitting_short_flows() -> MockOutbox {
        MockOutbox { omits_short_flows: true, ..MockOutbox::default() }
    }

    /// Returns the updates sent since the previous call.
    pub fn take(&self) -> Vec<FlowUpdate> {
        std::mem::take(&mut *self.updates.lock().unwrap())
    }
}

pub const OWN_MAC: Mac = [2, 0, 0, 0, 0, 0xaa];
pub const INSIDE_MAC: Mac = [2, 0, 0, 0, 0, 0xbb];
pub const ROUTER_MAC: Mac = [2, 0, 0, 0, 0, 1];
pub const NANOS_PER_SECOND: u64 = 1_000_000_000;
pub const START_TIME: BootTime = BootTime(1000 * NANOS_PER_SECOND);
pub const GROUP_ID: u32 = 7;
pub const SERVICE_ID: u32 = 70;
pub const SYN: u8 = 0x02;
pub const ACK: u8 = 0x10;
pub const SYN_ACK: u8 = 0x12;
pub const FIN_ACK: u8 = 0x11;
pub const RST: u8 = 0x04;

pub fn parse_ip(s: &str) -> IpAddr {
    s.parse().unwrap()
}

/// Returns host address `n` on the service network.
pub fn service_network_address(v6: bool, n: u16) -> IpAddr {
    if v6 { parse_ip(&format!("2001:db8::{n:x}")) } else { parse_ip(&format!("192.0.2.{n}")) }
}

pub fn vip(v6: bool) -> IpAddr {
    service_network_address(v6, 100)
}

pub fn snat_address(v6: bool) -> IpAddr {
    service_network_address(v6, 101)
}

pub fn inside_vip(v6: bool) -> IpAddr {
    if v6 { parse_ip("fd00::1") } else { parse_ip("10.0.0.1") }
}

/// Returns the address of a client behind the router.
pub fn client_address(v6: bool) -> SocketAddr {
    SocketAddr::new(if v6 { parse_ip("2001:db8:9::7") } else { parse_ip("198.51.100.7") }, 40_000)
}

pub fn backend_mac(n: u32) -> Mac {
    [2, 0, 0, 1, 0, n as u8]
}

/// Returns the address of backend `n`, which is on the service network for `dsr` and on the inside
/// network for other modes.
pub fn backend_address(mode: Mode, v6: bool, n: u32) -> IpAddr {
    match (mode, v6) {
        (Mode::Dsr, _) => service_network_address(v6, 10 + n as u16),
        (_, false) => parse_ip(&format!("10.0.0.{}", 10 + n)),
        (_, true) => parse_ip(&format!("fd00::{:x}", 10 + n)),
    }
}

pub fn backend_plan(mode: Mode, v6: bool, n: u32) -> BackendPlan {
    BackendPlan {
        id: n,
        name: format!("be{n}"),
        address: backend_address(mode, v6, n),
        port: if mode == Mode::Dsr { 80 } else { 8080 },
        weight: 1,
        previous_maglev_weight: 1,
        alive: true,
        dead_policy: None,
        hashed_address: None,
        is_removed_from_config: false,
    }
}

pub fn service_plan(mode: Mode, v6: bool, protocol: Protocol, backends: u32) -> ServicePlan {
    ServicePlan {
        id: SERVICE_ID,
        name: "web".to_owned(),
        group_id: GROUP_ID,
        vip: vip(v6),
        port: 80,
        last_port: None,
        protocol,
        mode,
        scheduler: Scheduler::Maglev,
        dead_backend_policy: DeadBackendPolicy::Reset,
        track_udp: true,
        track_tcp: false,
        persistence: None,
        tcp_idle_timeout: Duration::from_secs(900),
        udp_idle_timeout: Duration::from_secs(30),
        backends: (1..=backends).map(|n| backend_plan(mode, v6, n)).collect(),
        client_rules: Vec::new(),
        client_lists: Vec::new(),
        shared_rate_limit: None,
        maintenance_clients: None,
        blocked_clients: Default::default(),
        has_udp_sessions: false,
        client_rate_limit: 0,
        unlimited_clients: Vec::new(),
        passive_checks: true,
        always_look_up_flows: false,
        maglev_keyed_by_address: (false, false),
    }
}

/// Extends a service to a port range. The backends receive each packet on its original destination
/// port.
pub fn with_port_range(mut service: ServicePlan) -> ServicePlan {
    service.last_port = Some(service.port + 10);
    service.backends.iter_mut().for_each(|b| b.port = 0);
    service
}

pub fn plan_with_services(services: Vec<ServicePlan>) -> ForwardingPlan {
    let group = GroupPlan {
        id: GROUP_ID,
        name: "g".to_owned(),
        vips: vec![vip(false), vip(true)],
        inside_vips: vec![inside_vip(false), inside_vip(true)],
        snat_addresses: vec![snat_address(false), snat_address(true)],
        gateways: Vec::new(),
        backend_addresses: Vec::new(),
        all_active: false,
        local_delivery: None,
    };
    ForwardingPlan { revision: 1, groups: vec![group], services }
}

/// Mock neighbour table. Unlisted destinations are reached through the router on the service
/// network.
pub struct MockNeighbours(pub HashMap<IpAddr, NextHop>);

impl NextHopLookup for MockNeighbours {
    fn look_up_next_hop(&self, destination: IpAddr) -> NextHop {
        let router = service_network_address(destination.is_ipv6(), 1);
        let default = NextHop::Resolved { port: Port::SERVICE, next_hop: router, mac: ROUTER_MAC };
        self.0.get(&destination).copied().unwrap_or(default)
    }
}

pub struct TestNode {
    pub engine: Engine,
    pub leases: Arc<LeaseTable>,
    pub next_hops: MockNeighbours,
    pub now: BootTime,
}

impl TestNode {
    pub fn new(services: Vec<ServicePlan>) -> TestNode {
        Self::with_limits(services, 10_000, 1_000_000)
    }

    pub fn with_limits(services: Vec<ServicePlan>, max_flows: usize, new_flows_per_second: u32) -> TestNode {
        let port = |mac, addresses: [&str; 2]| PortConfig {
            mac,
            ifindex: 1,
            mtu: 1500,
            addresses: vec![(parse_ip(addresses[0]), 24), (parse_ip(addresses[1]), 64)],
            subnets: vec![(parse_ip(addresses[0]), 24), (parse_ip(addresses[1]), 64)],
        };
        let leases = Arc::new(LeaseTable::new());
        let config = EngineConfig {
            service_interface: port(OWN_MAC, ["192.0.2.2", "2001:db8::2"]),
            inside_interfaces: vec![port(INSIDE_MAC, ["10.0.0.2", "fd00::2"])],
            max_flows,
            new_flows_per_second,
            hash_seed: 1,
        };
        let mut hops = HashMap::new();
        for n in 1..=30 {
            for v6 in [false, true] {
                let next_hop = backend_address(Mode::Dsr, v6, n);
                hops.insert(
                    next_hop,
                    NextHop::Resolved { port: Port::SERVICE, next_hop, mac: backend_mac(n) },
                );
                let next_hop = backend_address(Mode::Nat, v6, n);
                hops.insert(
                    next_hop,
                    NextHop::Resolved { port: Port::INSIDE, next_hop, mac: backend_mac(n) },
                );
            }
        }
        let engine = Engine::new(config, Arc::clone(&leases));
        let mut world = TestNode { engine, leases, next_hops: MockNeighbours(hops), now: START_TIME };
        world.engine.install_plan(plan_with_services(services), START_TIME).unwrap();
        world.set_lease(true, true);
        world
    }

    pub fn set_lease(&mut self, answer: bool, forward: bool) {
        let until = |may| if may { BootTime(u64::MAX) } else { BootTime(0) };
        let lease =
            Lease { ownership_epoch: 1, arp_reply_until: until(answer), forward_until: until(forward) };
        self.leases.set(GROUP_ID, lease);
    }

    pub fn advance_seconds(&mut self, seconds: u64) {
        self.now.0 += seconds * NANOS_PER_SECOND;
        while self.engine.next_deadline().is_some_and(|t| t <= self.now) {
            self.engine.tick(self.now);
        }
    }

    pub fn counters(&self) -> Counters {
        self.engine.counters(self.now)
    }

    /// Returns the drop or event counter called `name`.
    pub fn counter_value(&self, name: &str) -> u64 {
        let counters = self.counters();
        counters.drops.iter().chain(&counters.events).find(|(n, _)| *n == name).unwrap().1
    }

    /// Processes a frame and checks that it is counted exactly once.
    pub fn process(&mut self, frame: &mut [u8], offload: OffloadMetadata, port: Port) -> Verdict {
        let before = self.total_counted_frames();
        let mut frame = FrameMut { bytes: frame, offload };
        let verdict = self.engine.process_frame(&mut frame, port, self.now, &self.next_hops);
        self.engine.publish_steady_flows();
        assert_eq!(
            self.total_counted_frames(),
            before + 1,
            "the frame must be counted exactly once: {verdict:?}"
        );
        verdict
    }

    fn total_counted_frames(&self) -> u64 {
        let besides = Event::SECONDARY_FRAME_EVENTS;
        let counters = self.counters();
        let drops: u64 = counters.drops.iter().map(|d| d.1).sum();
        let events = counters.events.iter().filter(|(n, _)| !besides.iter().any(|b| b.as_str() == *n));
        drops + events.map(|e| e.1).sum::<u64>()
    }

    /// Sends a frame on the service port and parses the engine's output.
    pub fn send_frame(&mut self, frame: &[u8]) -> FrameOutcome {
        self.send_on_port(frame, Port::SERVICE)
    }

    pub fn send_on_port(&mut self, frame: &[u8], port: Port) -> FrameOutcome {
        let mut frame = frame.to_vec();
        match self.process(&mut frame, OffloadMetadata::default(), port) {
            Verdict::Forward { port, lease_condition } => {
                assert_eq!(lease_condition.vip_group_id, GROUP_ID);
                FrameOutcome::Sent(port, ParsedFrame::parse(&frame))
            }
            Verdict::Reply { port, .. } => FrameOutcome::Reply(port, self.engine.reply_frame().to_vec()),
            Verdict::AwaitNeighbour { port, next_hop, .. } => {
                assert_eq!(frame[..6], [0; 6]);
                FrameOutcome::AwaitsNeighbour(port, next_hop)
            }
            Verdict::Encapsulated { port, .. } => FrameOutcome::Sent(
                port,
                ParsedFrame::parse(self.engine.encapsulated_frames().next().unwrap()),
            ),
            Verdict::NotOurs => FrameOutcome::NotOurs,
            Verdict::Drop(reason) => FrameOutcome::Dropped(reason.as_str()),
        }
    }

    /// Sends a client's packet and returns the number of the backend that receives it.
    pub fn send_and_get_backend(&mut self, frame: &[u8]) -> Option<u32> {
        match self.send_frame(frame) {
            FrameOutcome::Sent(_, seen) => Some(u32::from(seen.eth_dst[5])),
            _ => None,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FrameOutcome {
    Sent(Port, ParsedFrame),
    Reply(Port, Vec<u8>),
    AwaitsNeighbour(Port, IpAddr),
    NotOurs,
    Dropped(&'static str),
}

impl FrameOutcome {
    pub fn expect_sent(self) -> (Port, ParsedFrame) {
        match self {
            FrameOutcome::Sent(port, seen) => (port, seen),
            other => panic!("expected a forwarded frame, got {other:?}"),
        }
    }

    pub fn expect_reply(self) -> Vec<u8> {
        match self {
            FrameOutcome::Reply(_, frame) => frame,
            other => panic!("expected a reply, got {other:?}"),
        }
    }
}

/// A parsed TCP or UDP frame whose checksums have been verified.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ParsedFrame {
    pub eth_src: Mac,
    pub eth_dst: Mac,
    pub src: SocketAddr,
    pub dst: SocketAddr,
    pub ttl: u8,
    pub payload: Vec<u8>,
}

impl ParsedFrame {
    pub fn parse(frame: &[u8]) -> ParsedFrame {
        let packet = PacketHeaders::from_ethernet_slice(frame).unwrap();
        let Some(etherparse::LinkHeader::Ethernet2(link)) = packet.link else {
            panic!("expected an Ethernet header")
        };
        let payload = packet.payload.slice().to_vec();
        let (ports, src, dst, ttl): (_, IpAddr, IpAddr, u8) =
            match (packet.net.unwrap(), packet.transport.unwrap()) {
                (NetHeaders::Ipv4(ip, _), transport) => {
                    assert_eq!(ip.calc_header_checksum(), ip.header_checksum, "IPv4 header checksum");
                    let ports = match transport {
                        TransportHeader::Tcp(tcp) => {
                            assert_eq!(
                                tcp.calc_checksum_ipv4(&ip, &payload).unwrap(),
                                tcp.checksum,
                                "TCP checksum"
                            );
                            (tcp.source_port, tcp.destination_port)
                        }
                        TransportHeader::Udp(udp) => {
                            if udp.checksum != 0 {
                                assert_eq!(
                                    udp.calc_checksum_ipv4(&ip, &payload).unwrap(),
                                    udp.checksum,
                                    "UDP checksum"
                                );
                            }
                            (udp.source_port, udp.destination_port)
                        }
                        other => panic!("{other:?}"),
                    };
                    (ports, ip.source.into(), ip.destination.into(), ip.time_to_live)
                }
                (NetHeaders::Ipv6(ip, _), transport) => {
                    let ports = match transport {
                        TransportHeader::Tcp(tcp) => {
                            assert_eq!(
                                tcp.calc_checksum_ipv6(&ip, &payload).unwrap(),
                                tcp.checksum,
                                "TCP checksum"
                            );
                            (tcp.source_port, tcp.destination_port)
                        }
                        TransportHeader::Udp(udp) => {
                            assert_eq!(
                                udp.calc_checksum_ipv6(&ip, &payload).unwrap(),
                                udp.checksum,
                                "UDP checksum"
                            );
                            (udp.source_port, udp.destination_port)
                        }
                        other => panic!("{other:?}"),
                    };
                    (ports, ip.source.into(), ip.destination.into(), ip.hop_limit)
                }
                other => panic!("{other:?}"),
            };
        ParsedFrame {
            eth_src: link.source,
            eth_dst: link.destination,
            src: SocketAddr::new(src, ports.0),
            dst: SocketAddr::new(dst, ports.1),
            ttl,
            payload,
        }
    }
}

/// Builder for a TCP or UDP test frame.
#[derive(Clone, Debug)]
pub struct TestPacket {
    pub eth_src: Mac,
    pub eth_dst: Mac,
    pub src: SocketAddr,
    pub dst: SocketAddr,
    pub protocol: Protocol,
    pub flags: u8,
    pub seq: u32,
    pub ack: u32,
    pub ttl: u8,
    pub payload: Vec<u8>,
}

impl TestPacket {
    /// Creates a packet from `src` to `dst` that arrives through the router.
    pub fn new(protocol: Protocol, src: SocketAddr, dst: SocketAddr) -> TestPacket {
        TestPacket {
            eth_src: ROUTER_MAC,
            eth_dst: OWN_MAC,
            src,
            dst,
            protocol,
            flags: ACK,
            seq: 1_000,
            ack: 2_000,
            ttl: 64,
            payload: b"some payload".to_vec(),
        }
    }

    pub fn flags(mut self, flags: u8) -> TestPacket {
        self.flags = flags;
        self
    }

    pub fn seq(mut self, seq: u32) -> TestPacket {
        self.seq = seq;
        self
    }

    pub fn ack(mut self, ack: u32) -> TestPacket {
        self.ack = ack;
        self
    }

    pub fn ttl(mut self, ttl: u8) -> TestPacket {
        self.ttl = ttl;
        self
    }

    pub fn payload_len(mut self, len: usize) -> TestPacket {
        self.payload = (0..len).map(|i| i as u8).collect();
        self
    }

    /// Addresses the frame to the inside interface.
    pub fn via_inside_interface(mut self) -> TestPacket {
        self.eth_dst = INSIDE_MAC;
        self
    }

    pub fn build(&self) -> Vec<u8> {
        let ethernet = PacketBuilder::ethernet2(self.eth_src, self.eth_dst);
        let ip = match (self.src.ip(), self.dst.ip()) {
            (IpAddr::V4(src), IpAddr::V4(dst)) => ethernet.ipv4(src.octets(), dst.octets(), self.ttl),
            (IpAddr::V6(src), IpAddr::V6(dst)) => ethernet.ipv6(src.octets(), dst.octets(), self.ttl),
            _ => panic!("the addresses must have the same family"),
        };
        let mut frame = Vec::new();
        match self.protocol {
            Protocol::Udp => {
                ip.udp(self.src.port(), self.dst.port()).write(&mut frame, &self.payload).unwrap();
            }
            Protocol::Tcp => {
                let mut tcp = ip.tcp(self.src.port(), self.dst.port(), self.seq, 65_535);
                if self.flags & 0x01 != 0 {
                    tcp = tcp.fin();
                }
                if self.flags & 0x02 != 0 {
                    tcp = tcp.syn();
                }
                if self.flags & 0x04 != 0 {
                    tcp = tcp.rst();
                }
                if self.flags & 0x10 != 0 {
                    tcp = tcp.ack(self.ack);
                }
                tcp.write(&mut frame, &self.payload).unwrap();
            }
        }
        frame
    }
}

/// Returns a packet from the client to the VIP.
pub fn client_request(protocol: Protocol, v6: bool) -> TestPacket {
    TestPacket::new(protocol, client_address(v6), SocketAddr::new(vip(v6), 80))
}

/// Returns a packet from client port `port` to the VIP.
pub fn client_request_from_port(protocol: Protocol, v6: bool, port: u16) -> TestPacket {
    let mut packet = client_request(protocol, v6);
    packet.src.set_port(port);
    packet
}

pub const IPV4_AND_IPV6_CASES: [bool; 2] = [false, true];
pub const PROTOCOLS: [Protocol; 2] = [Protocol::Tcp, Protocol::Udp];

impl TestNode {
    /// Sends a frame on the service port without checking counters or output. This is faster for
    /// tests that send many frames.
    pub fn send_frame_without_assertions(&mut self, frame: &[u8]) -> Verdict {
        let mut frame = frame.to_vec();
        self.engine.process_frame(&mut FrameMut::new(&mut frame), Port::SERVICE, self.now, &self.next_hops)
    }
}
