//! Turns fuzzer input into forwarding plans and frames that exercise most of the forwarding engine.
//! Addresses and ports come from small sets, so that packets often hit existing flows.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::num::NonZeroU8;
use std::time::Duration;

use arbitrary::Arbitrary;
use etherparse::PacketBuilder;
use komainu_packet::engine::{Gso, OffloadMetadata, Port};
use komainu_packet::neighbour::Mac;
use komainu_packet::plan::*;
use komainu_packet::wire::{arp, ndp};

/// Maximum number of services per forwarding plan.
const SERVICE_LIMIT: usize = 4;
/// Maximum number of backends per service.
const BACKEND_LIMIT: usize = 4;
/// Maximum number of corrupted bytes per frame.
const MAX_CORRUPTED_BYTES_PER_FRAME: usize = 4;

pub const SERVICE_MAC: Mac = [2, 0, 0, 0, 0, 0xaa];
pub const INSIDE_MAC: Mac = [2, 0, 0, 0, 0, 0xbb];
pub const OTHER_MAC: Mac = [2, 0, 0, 0, 0, 1];

/// The role of a packet's source or destination address.
#[derive(Arbitrary, Clone, Copy, Debug)]
pub enum AddressRole {
    Client(u8),
    Vip(bool),
    /// A SNAT address. The flag selects the second VIP group instead of the first, and the number
    /// selects the address.
    Snat(bool, u8),
    InsideVip,
    Backend(u8),
    Host,
    Any(u16),
    Multicast,
    Broadcast,
}

impl AddressRole {
    pub fn address(self, v6: bool) -> IpAddr {
        let (net, host) = match self {
            AddressRole::Client(n) => (9, u16::from(n % 8) + 1),
            AddressRole::Vip(second) => (1, 100 + u16::from(second)),
            // The SNAT addresses of the second VIP group alternate between the service network and
            // the inside network.
            AddressRole::Snat(second, n) => {
                let n = u16::from(n % SECOND_GROUP_SNAT_COUNT);
                (1 + u16::from(second) * (n & 1), 110 + u16::from(second) + n)
            }
            AddressRole::InsideVip => (2, 100),
            AddressRole::Backend(n) => (2, u16::from(n % 6) + 10),
            AddressRole::Host => (1, 2),
            AddressRole::Any(n) => ((n >> 8) % 4, n & 0xff),
            AddressRole::Multicast if v6 => return IpAddr::V6(ndp::ALL_NODES_MULTICAST),
            AddressRole::Multicast => return IpAddr::V4(Ipv4Addr::new(224, 0, 0, 1)),
            AddressRole::Broadcast if v6 => return IpAddr::V6(Ipv6Addr::UNSPECIFIED),
            AddressRole::Broadcast => return IpAddr::V4(Ipv4Addr::BROADCAST),
        };
        if v6 {
            IpAddr::V6(Ipv6Addr::new(0xfd00, 0, 0, net, 0, 0, 0, host))
        } else {
            IpAddr::V4(Ipv4Addr::new(10, 0, net as u8, host as u8))
        }
    }
}

/// A port number, usually from a small set.
#[derive(Arbitrary, Clone, Copy, Debug)]
pub enum PortNumber {
    Service(bool),
    Backend(bool),
    Client(u8),
    Any(u16),
}

impl PortNumber {
    pub fn number(self) -> u16 {
        match self {
            PortNumber::Service(second) => 80 + u16::from(second),
            PortNumber::Backend(second) => 8080 + u16::from(second),
            PortNumber::Client(n) => 40_000 + u16::from(n),
            PortNumber::Any(n) => n,
        }
    }
}

#[derive(Arbitrary, Clone, Debug)]
pub struct BackendSpec {
    pub address_index: u8,
    pub second_port: bool,
    pub weight: u8,
    pub base_weight: u8,
    pub alive: bool,
}

#[derive(Arbitrary, Clone, Debug)]
pub struct ServiceSpec {
    pub id: u8,
    pub second_vip: bool,
    pub v6: bool,
    pub second_port: bool,
    /// Selects the service's ports. Taken modulo 4, the value chooses between a single port, two
    /// ports, a large range and all ports.
    pub port_range_selector: u8,
    pub udp: bool,
    pub mode: u8,
    pub scheduler: u8,
    pub dead_backend: u8,
    pub track_udp: bool,
    pub always_look_up_flows: bool,
    pub track_tcp: bool,
    pub persistent: bool,
    pub backends: Vec<BackendSpec>,
}

/// Number of SNAT addresses per address family in the second VIP group. The engine tries fewer
/// addresses than this for one flow.
const SECOND_GROUP_SNAT_COUNT: u8 = 6;

/// IDs of the first and the second VIP group.
pub const GROUP_IDS: [u32; 2] = [1, 2];

pub fn build_plan(revision: u64, services: &[ServiceSpec]) -> ForwardingPlan {
    let both_families = |role: AddressRole| vec![role.address(false), role.address(true)];
    let group = |second: bool| GroupPlan {
        id: GROUP_IDS[usize::from(second)],
        name: format!("g{}", u8::from(second)),
        vips: both_families(AddressRole::Vip(second)),
        inside_vips: if second { vec![] } else { both_families(AddressRole::InsideVip) },
        snat_addresses: (0..if second { SECOND_GROUP_SNAT_COUNT } else { 1 })
            .flat_map(|n| both_families(AddressRole::Snat(second, n)))
            .collect(),
        gateways: Vec::new(),
        backend_addresses: Vec::new(),
        all_active: second,
        local_delivery: None,
    };
    ForwardingPlan {
        revision,
        groups: vec![group(false), group(true)],
        services: services.iter().take(SERVICE_LIMIT).map(build_service_plan).collect(),
    }
}

fn build_service_plan(spec: &ServiceSpec) -> ServicePlan {
    let tunnels = [Encapsulation::Ipip, Encapsulation::Gue].map(Mode::Tunnel);
    let mode =
        [Mode::Nat, Mode::Dsr, Mode::NatTransparent, tunnels[0], tunnels[1]][usize::from(spec.mode % 5)];
    let single_port = 80 + u16::from(spec.second_port);
    let (port, last_port) = [(single_port, None), (80, Some(81)), (70, Some(8080)), (1, Some(u16::MAX))]
        [usize::from(spec.port_range_selector % 4)];
    // In full NAT, a port range may be mapped to a single backend port.
    let keeps_destination_port =
        |b: &BackendSpec| last_port.is_some() && (mode != Mode::Nat || b.second_port);
    let backend = |(n, b): (usize, &BackendSpec)| BackendPlan {
        id: n as u32 + 1,
        name: format!("be{n}"),
        address: AddressRole::Backend(b.address_index).address(spec.v6),
        port: match mode {
            _ if keeps_destination_port(b) => 0,
            mode if !mode.rewrites_addresses() => port,
            _ => 8080 + u16::from(b.second_port),
        },
        weight: u32::from(b.weight % 4),
        previous_maglev_weight: u32::from(b.base_weight % 4),
        alive: b.alive,
        dead_policy: None,
        hashed_address: None,
        is_removed_from_config: false,
    };
    ServicePlan {
        id: u32::from(spec.id % 8),
        name: "s".to_owned(),
        group_id: GROUP_IDS[usize::from(spec.second_vip)],
        vip: AddressRole::Vip(spec.second_vip).address(spec.v6),
        port,
        last_port,
        protocol: if spec.udp { Protocol::Udp } else { Protocol::Tcp },
        mode,
        scheduler: match spec.scheduler % 5 {
            0 => Scheduler::Maglev,
            1 => Scheduler::SourceIp,
            2 => Scheduler::RoundRobin,
            4 if spec.udp => Scheduler::PerDatagram,
            _ => Scheduler::LeastConn,
        },
        dead_backend_policy: [DeadBackendPolicy::Reset, DeadBackendPolicy::Rehash, DeadBackendPolicy::Keep]
            [usize::from(spec.dead_backend % 3)],
        track_udp: spec.track_udp,
        track_tcp: spec.track_tcp,
        persistence: NonZeroU8::new(if spec.v6 { 128 } else { 32 }).filter(|_| spec.persistent).map(
            |prefix_len| Persistence {
                timeout: Duration::from_secs(30),
                prefix_len,
                peers: Default::default(),
            },
        ),
        tcp_idle_timeout: Duration::from_secs(60),
        udp_idle_timeout: Duration::from_secs(10),
        backends: spec.backends.iter().take(BACKEND_LIMIT).enumerate().map(backend).collect(),
        client_rules: Vec::new(),
        client_lists: Vec::new(),
        shared_rate_limit: None,
        maintenance_clients: None,
        blocked_clients: Default::default(),
        has_udp_sessions: false,
        client_rate_limit: 0,
        unlimited_clients: Vec::new(),
        passive_checks: !spec.dead_backend.is_multiple_of(7),
        always_look_up_flows: spec.always_look_up_flows,
        maglev_keyed_by_address: (false, false),
    }
}

/// Returns the initial forwarding plan, with `nat`, `dsr` and `nat-transparent` services in both
/// address families.
pub fn initial_plan() -> ForwardingPlan {
    let mut services = Vec::new();
    for (n, (mode, udp)) in [(0, false), (1, false), (2, false), (0, true)].into_iter().enumerate() {
        for v6 in [false, true] {
            let backend = |index, weight, base_weight| BackendSpec {
                address_index: index + 2 * n as u8,
                second_port: udp,
                weight,
                base_weight,
                alive: true,
            };
            services.push(build_service_plan(&ServiceSpec {
                id: services.len() as u8,
                second_vip: mode == 1,
                v6,
                second_port: mode == 2,
                port_range_selector: 0,
                udp,
                mode,
                scheduler: 0,
                dead_backend: 0,
                track_udp: true,
                always_look_up_flows: false,
                track_tcp: false,
                persistent: false,
                backends: vec![backend(0, 1, 1), backend(1, 1, 0)],
            }));
        }
    }
    ForwardingPlan { services, ..build_plan(1, &[]) }
}

#[derive(Arbitrary, Clone, Debug)]
pub enum TransportSpec {
    Tcp {
        flags: u8,
        payload: u8,
    },
    Udp {
        payload: u8,
    },
    Echo {
        reply: bool,
    },
    /// An ICMP error about a packet.
    IcmpError {
        icmp_type: u8,
        code: u8,
        mtu: u16,
        quoted_packet: Box<IpSpec>,
        max_quoted_len: u8,
    },
    /// A packet with an arbitrary protocol number.
    Other {
        proto: u8,
        payload: u8,
    },
}

#[derive(Arbitrary, Clone, Debug)]
pub struct IpSpec {
    pub v6: bool,
    pub src: AddressRole,
    pub dst: AddressRole,
    pub src_port: PortNumber,
    pub dst_port: PortNumber,
    pub ttl: u8,
    pub transport: TransportSpec,
    /// IPv4 fragment fields: the identification, the offset in units of 8 bytes, and the "more
    /// fragments" flag.
    pub fragment: Option<(u16, u8, bool)>,
}

#[derive(Arbitrary, Clone, Debug)]
pub enum FramePayload {
    Ip(IpSpec),
    ArpRequest { target: AddressRole, sender: AddressRole },
    ArpReply { target: AddressRole, sender: AddressRole },
    Solicitation { target: AddressRole, src: AddressRole },
    Advertisement { target: AddressRole, solicited: bool },
    Raw(Vec<u8>),
}

#[derive(Arbitrary, Clone, Debug)]
pub enum Checksums {
    /// The checksums are complete and correct.
    Complete,
    /// The L4 checksum field holds only the sum of the pseudo-header.
    Partial { gso: u8, gso_size: u16 },
    /// The fuzzer chooses arbitrary offload metadata.
    Any { needs_csum: bool, start: u8, offset: u8, gso: u8, gso_size: u16 },
}

#[derive(Arbitrary, Clone, Debug)]
pub struct FrameSpec {
    pub on_inside_port: bool,
    /// Selects the destination MAC address. Most values select the port's own address.
    pub dst_mac_selector: u8,
    pub vlan: Option<u16>,
    pub payload: FramePayload,
    pub checksums: Checksums,
    pub corruptions: Vec<(u8, u8)>,
    pub truncate_to: Option<u8>,
}

impl FrameSpec {
    pub fn port(&self) -> Port {
        if self.on_inside_port { Port::INSIDE } else { Port::SERVICE }
    }

    /// Builds the frame and its offload metadata.
    pub fn build(&self) -> (Vec<u8>, OffloadMetadata) {
        let port_mac = if self.on_inside_port { INSIDE_MAC } else { SERVICE_MAC };
        let dst_mac = match self.dst_mac_selector {
            0..200 => port_mac,
            200..220 => [0xff; 6],
            220..240 => [0x33, 0x33, 0, 0, 0, 1],
            _ => OTHER_MAC,
        };
        let mut frame = self.payload.build_frame(dst_mac);
        let offload = self.apply_offload(&mut frame);
        if let Some(tci) = self.vlan
            && frame.len() >= 14
        {
            let [a, b] = tci.to_be_bytes();
            frame.splice(12..12, [0x81, 0x00, a, b]);
        }
        for &(at, value) in self.corruptions.iter().take(MAX_CORRUPTED_BYTES_PER_FRAME) {
            if let Some(byte) = frame.get_mut(usize::from(at)) {
                *byte = value;
            }
        }
        frame.truncate(self.truncate_to.map_or(usize::MAX, usize::from));
        (frame, offload)
    }

    fn apply_offload(&self, frame: &mut [u8]) -> OffloadMetadata {
        let gso_type = |n: u8| [Gso::None, Gso::TcpV4, Gso::TcpV6, Gso::UdpL4][usize::from(n % 4)];
        match self.checksums {
            Checksums::Complete => OffloadMetadata::default(),
            Checksums::Partial { gso, gso_size } => {
                make_checksum_partial(frame, gso_type(gso), gso_size).unwrap_or_default()
            }
            Checksums::Any { needs_csum, start, offset, gso, gso_size } => OffloadMetadata {
                needs_csum,
                csum_start: u16::from(start),
                csum_offset: u16::from(offset),
                gso: gso_type(gso),
                gso_size,
                hdr_len: 0,
            },
        }
    }
}

/// Converts the L4 checksum of an untagged TCP or UDP frame into a partial checksum.
fn make_checksum_partial(frame: &mut [u8], gso: Gso, gso_size: u16) -> Option<OffloadMetadata> {
    use komainu_packet::checksum::OnesComplementSum;
    use komainu_packet::wire::{NetworkLayer, dissect};
    let NetworkLayer::Ip(ip) = dissect(frame).ok()?.network_layer else { return None };
    ip.ports()?;
    let at = ip.l4_checksum_offset()?;
    let sum = OnesComplementSum::pseudo_header(ip.src, ip.dst, ip.proto, ip.l4_len() as u32).fold();
    frame[at..at + 2].copy_from_slice(&sum.to_be_bytes());
    let (start, offset) = (ip.l4_offset as u16, (at - ip.l4_offset) as u16);
    let gso_size = if gso == Gso::None { 0 } else { gso_size };
    Some(OffloadMetadata {
        needs_csum: true,
        csum_start: start,
        csum_offset: offset,
        gso,
        gso_size,
        hdr_len: 0,
    })
}

impl FramePayload {
    fn build_frame(&self, dst_mac: Mac) -> Vec<u8> {
        let v4 = |role: &AddressRole| match role.address(false) {
            IpAddr::V4(a) => a,
            IpAddr::V6(_) => Ipv4Addr::UNSPECIFIED,
        };
        let v6 = |role: &AddressRole| match role.address(true) {
            IpAddr::V6(a) => a,
            IpAddr::V4(_) => Ipv6Addr::UNSPECIFIED,
        };
        match self {
            FramePayload::Ip(spec) => {
                let ethertype = if spec.v6 { [0x86, 0xdd] } else { [0x08, 0x00] };
                [&dst_mac[..], &OTHER_MAC, &ethertype, &spec.build_packet()].concat()
            }
            FramePayload::ArpRequest { target, sender } => {
                arp::ArpMessage::request(v4(target), Some(v4(sender)), OTHER_MAC)
                    .to_frame(dst_mac, OTHER_MAC)
                    .to_vec()
            }
            FramePayload::ArpReply { target, sender } => {
                let mut message = arp::ArpMessage::unsolicited_reply(v4(sender), OTHER_MAC);
                message.target_ip = v4(target);
                message.to_frame(dst_mac, OTHER_MAC).to_vec()
            }
            FramePayload::Solicitation { target, src } => {
                let (target, src) = (v6(target), v6(src));
                let source_mac = (!src.is_unspecified()).then_some(OTHER_MAC);
                let dst = ndp::solicited_node_address(target);
                ndp::NdpMessage::Solicitation { target, source_mac }.to_frame(
                    ndp::multicast_mac(dst),
                    OTHER_MAC,
                    src,
                    dst,
                )
            }
            FramePayload::Advertisement { target, solicited } => {
                let target = v6(target);
                let message = ndp::NdpMessage::Advertisement {
                    target,
                    is_router: false,
                    solicited: *solicited,
                    override_flag: true,
                    target_mac: Some(OTHER_MAC),
                };
                message.to_frame(dst_mac, OTHER_MAC, target, ndp::ALL_NODES_MULTICAST)
            }
            FramePayload::Raw(bytes) => bytes.clone(),
        }
    }
}

impl IpSpec {
    fn build_packet(&self) -> Vec<u8> {
        self.build_nested_packet(0)
    }

    fn build_nested_packet(&self, depth: u8) -> Vec<u8> {
        let (src, dst) = (self.src.address(self.v6), self.dst.address(self.v6));
        let (src_port, dst_port) = (self.src_port.number(), self.dst_port.number());
        let ip = match (src, dst) {
            (IpAddr::V4(src), IpAddr::V4(dst)) => PacketBuilder::ipv4(src.octets(), dst.octets(), self.ttl),
            (IpAddr::V6(src), IpAddr::V6(dst)) => PacketBuilder::ipv6(src.octets(), dst.octets(), self.ttl),
            _ => return Vec::new(),
        };
        let payload = |len: u8| (0..len).collect::<Vec<u8>>();
        let mut packet = Vec::new();
        let written = match &self.transport {
            TransportSpec::Tcp { flags, payload: len } => {
                let mut tcp = etherparse::TcpHeader::new(src_port, dst_port, 1000, 65_535);
                tcp.fin = flags & 0x01 != 0;
                tcp.syn = flags & 0x02 != 0;
                tcp.rst = flags & 0x04 != 0;
                tcp.ack = flags & 0x10 != 0;
                ip.tcp_header(tcp).write(&mut packet, &payload(*len)).is_ok()
            }
            TransportSpec::Udp { payload: len } => {
                ip.udp(src_port, dst_port).write(&mut packet, &payload(*len)).is_ok()
            }
            TransportSpec::Echo { reply } => match (self.v6, reply) {
                (false, false) => ip.icmpv4_echo_request(src_port, 1).write(&mut packet, b"woof").is_ok(),
                (false, true) => ip.icmpv4_echo_reply(src_port, 1).write(&mut packet, b"woof").is_ok(),
                (true, false) => ip.icmpv6_echo_request(src_port, 1).write(&mut packet, b"woof").is_ok(),
                (true, true) => ip.icmpv6_echo_reply(src_port, 1).write(&mut packet, b"woof").is_ok(),
            },
            TransportSpec::IcmpError { icmp_type, code, mtu, quoted_packet, max_quoted_len } => {
                // Limit the nesting of errors that quote other errors.
                let mut quote =
                    if depth < 2 { quoted_packet.build_nested_packet(depth + 1) } else { Vec::new() };
                quote.truncate(usize::from(*max_quoted_len).max(28));
                let [a, b] = mtu.to_be_bytes();
                if self.v6 {
                    let icmp_type = 1 + icmp_type % 4;
                    ip.icmpv6_raw(icmp_type, *code, [0, 0, a, b]).write(&mut packet, &quote).is_ok()
                } else {
                    let icmp_type = [3, 11, 12, 5][usize::from(icmp_type % 4)];
                    ip.icmpv4_raw(icmp_type, *code % 16, [0, 0, a, b]).write(&mut packet, &quote).is_ok()
                }
            }
            // Build the packet with a placeholder protocol number and write the real one below. The
            // packet builder rejects the number of an IPv6 extension header unless that header is
            // present.
            TransportSpec::Other { payload: len, .. } => {
                ip.write(&mut packet, 252.into(), &payload(*len)).is_ok()
            }
        };
        if !written {
            return Vec::new();
        }
        if let TransportSpec::Other { proto, .. } = self.transport {
            packet[if self.v6 { 6 } else { 9 }] = proto;
        }
        if let (Some((id, offset, more)), false) = (self.fragment, self.v6) {
            let flags_and_offset = u16::from(offset) | if more { 0x2000 } else { 0 };
            packet[4..6].copy_from_slice(&(id % 4).to_be_bytes());
            packet[6..8].copy_from_slice(&flags_and_offset.to_be_bytes());
        }
        if !self.v6
            && let Ok(mut view) = komainu_packet::wire::ipv4::Packet::new_checked(&mut packet[..])
        {
            view.fill_checksum();
        }
        packet
    }
}
