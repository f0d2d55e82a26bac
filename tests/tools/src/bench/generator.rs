//! Loads and controls the XDP program that acts as all clients and servers (`tests/bpf/wire.c`).
//!
//! The program turns each received frame into the next one to send. No traffic generator waits for
//! system calls, the data path is never offered more than it can handle, and the kernel only needs
//! to support XDP. Generating frames with `BPF_PROG_TEST_RUN` (`BPF_F_TEST_XDP_LIVE_FRAMES`)
//! instead would cost as much as forwarding them, and not every kernel allows it. The kernel
//! processes all frames on the CPU that sent the initial ones.

use std::net::{IpAddr, Ipv4Addr, UdpSocket};

use anyhow::{Context, Result};
use aya::maps::{Array, Map, PerCpuArray};
use aya::programs::{SchedClassifier, TcAttachType, Xdp, XdpMode, tc};
use aya::{Ebpf, EbpfLoader};
use komainu_lab::topology::{HostSpec, LinkSpec, RouteSpec};
use komainu_lab::{Host, Topology};
use nix::sys::socket::setsockopt;
use nix::sys::socket::sockopt::UdpGsoSegment;

use super::handshake_times::HandshakeTimes;

pub(super) const NETWORK_SEGMENT_NAME: &str = "wire";
pub(super) const GENERATOR_ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 10));
const BALANCER_ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 2));
pub(super) const BACKEND_ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 11));
pub(super) const VIP: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 100);
/// The SNAT address. Each of its ports can be used once for each of the [`BACKEND_COUNT`] backends.
/// That is enough for all connections of a run.
pub(super) const SNAT_ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 150));
/// Number of backends in benchmarks with many connections. Full NAT needs one SNAT port per
/// connection to a backend, so a single backend would run out of ports.
const BACKEND_COUNT: u8 = 64;
/// Source network of the flows, from the benchmarking range (RFC 2544 appendix C.2.2). The XDP
/// program fills in the lower 16 bits.
pub(super) const CLIENT_NETWORK: Ipv4Addr = Ipv4Addr::new(198, 18, 0, 0);
pub(super) const SERVICE_PORT: u16 = 80;
/// Port of the discard protocol (RFC 863).
const DISCARD_PORT: u16 = 9;
/// Length of the Ethernet, IPv4 and TCP headers.
const HEADERS_LEN: usize = 54;
/// Length of the XDP program's header template, which is `HEADERS_LEN` rounded up to whole words.
const HEADER_TEMPLATE_LEN: usize = 56;
/// Minimum Ethernet frame size, excluding the frame check sequence.
const FRAME_LEN: usize = HEADERS_LEN + TCP_PAYLOAD_LEN;
/// Payload length of a client's TCP segment. The payload identifies the client.
const TCP_PAYLOAD_LEN: usize = 6;
/// UDP payload size that yields a frame of `FRAME_LEN` bytes.
const UDP_PAYLOAD_LEN: usize = FRAME_LEN - 42;
/// Number of datagrams per send call. It must be below `UDP_MAX_SEGMENTS`.
pub(super) const DATAGRAMS_PER_SEND: u32 = 60;

/// The traffic that the XDP program generates. It mirrors `enum order` in `wire.c`.
#[derive(Clone, Copy, Debug)]
pub(super) enum GeneratorMode {
    Idle = 0,
    Handshakes = 1,
    Connections = 2,
    Packets = 3,
    PacedConnections = 4,
    UdpFlows = 5,
}

/// A counter of the XDP program. It mirrors `enum counter` in `wire.c`.
#[derive(Clone, Copy, Debug)]
pub(super) enum GeneratorCounter {
    ForwardedPackets = 0,
    Established = 1,
    Started = 2,
    Closed = 3,
    CrossedReplies = 4,
    Closing = 5,
}

/// The load-time settings of the XDP program.
#[derive(Clone, Copy, Debug)]
pub(super) struct GeneratorSettings {
    pub(super) flow_count: u32,
    /// Whether the balancer is a proxy, which generates its own segments.
    pub(super) is_proxy: bool,
    pub(super) is_udp: bool,
    pub(super) replies_pass_balancer: bool,
    pub(super) translates_destination: bool,
    pub(super) uses_two_cpus: bool,
    /// Whether a connection's replies use the other CPU than its requests.
    pub(super) crosses_cpus: bool,
}

/// The loaded XDP program, and the other programs of its object file.
pub(super) struct TrafficGenerator(Ebpf);

impl TrafficGenerator {
    /// Attaches the generator in `ends`, and makes it the neighbour of `balancer` for all clients
    /// and `backends`.
    pub(super) fn attach(
        ends: &Host,
        balancer: &Host,
        backends: &[IpAddr],
        settings: GeneratorSettings,
    ) -> Result<TrafficGenerator> {
        let mac = |host: &Host| host.interface_on_segment(NETWORK_SEGMENT_NAME).mac;
        for address in backends.iter().chain([&GENERATOR_ADDRESS]) {
            balancer.set_neighbour(NETWORK_SEGMENT_NAME, *address, mac(ends))?;
        }
        let payload = if settings.is_proxy { 0 } else { TCP_PAYLOAD_LEN };
        let mut template = header_template(mac(ends), mac(balancer), payload);
        if settings.is_udp {
            convert_to_udp(&mut template);
        }
        let programs = EbpfLoader::new()
            .override_global("template", &template, true)
            .override_global("flows", &settings.flow_count, true)
            .override_global("service", &SERVICE_PORT, true)
            .override_global("answered", &u32::from(settings.replies_pass_balancer), true)
            .override_global("translated", &u32::from(settings.translates_destination), true)
            .override_global("two_cpus", &u32::from(settings.uses_two_cpus), true)
            .override_global("crossed", &u32::from(settings.crosses_cpus), true)
            .load(komainu_tests::data_path::TRAFFIC_GENERATOR_OBJECT)
            .context("failed to load the traffic generator's eBPF object")?;
        let mut generator = TrafficGenerator(programs);
        generator.attach_xdp(if settings.is_proxy { "ends_of_proxy" } else { "ends" }, ends)?;
        Ok(generator)
    }

    pub(super) fn set_mode(&mut self, mode: GeneratorMode) -> Result<()> {
        self.write_order(0, mode as u32)
    }

    /// Sets the total number of connections that [`GeneratorMode::PacedConnections`] may start.
    pub(super) fn set_connection_limit(&mut self, limit: u32) -> Result<()> {
        self.write_order(1, limit)
    }

    /// Sets the number of connections that [`GeneratorMode::PacedConnections`] keeps open.
    pub(super) fn set_open_connections(&mut self, count: u32) -> Result<()> {
        self.write_order(2, count)
    }

    pub(super) fn start_timing_handshakes(&mut self) -> Result<()> {
        self.write_order(3, 1)
    }

    /// Returns the handshake times of the paced connections since the previous call.
    pub(super) fn take_handshake_times(&mut self) -> Result<HandshakeTimes> {
        let map: &mut Map =
            self.0.map_mut("handshake_times").context("the eBPF object has no map called handshake_times")?;
        let mut histogram: Array<_, u32> = Array::try_from(map)?;
        let counts: Vec<u32> = histogram.iter().collect::<Result<_, _>>()?;
        for step in 0..histogram.len() {
            histogram.set(step, &0, 0)?;
        }
        Ok(HandshakeTimes::new(counts))
    }

    fn write_order(&mut self, index: u32, value: u32) -> Result<()> {
        let map = self.0.map_mut("order").context("the eBPF object has no map called order")?;
        Ok(Array::try_from(map)?.set(index, &value, 0)?)
    }

    /// Returns the value of a counter on each CPU.
    pub(super) fn read_per_cpu(&self, counter: GeneratorCounter) -> Result<Vec<u64>> {
        let map = self.0.map("counted").context("the eBPF object has no map called counted")?;
        Ok(PerCpuArray::<_, u64>::try_from(map)?.get(&(counter as u32), 0)?.to_vec())
    }

    pub(super) fn read_total(&self, counter: GeneratorCounter) -> Result<u64> {
        Ok(self.read_per_cpu(counter)?.iter().sum())
    }

    /// Attaches a program of the object file at the XDP hook.
    pub(super) fn attach_xdp(&mut self, name: &str, host: &Host) -> Result<()> {
        let program: &mut Xdp =
            self.0.program_mut(name).context("the eBPF object has no such program")?.try_into()?;
        program.load().with_context(|| format!("failed to load the eBPF program {name}"))?;
        let index = host.interface_on_segment(NETWORK_SEGMENT_NAME).index;
        host.run_in_namespace(|| program.attach(index, XdpMode::Driver))
            .with_context(|| format!("failed to attach the eBPF program {name} in {}", host.name()))?;
        Ok(())
    }

    /// Attaches a program at the tc ingress hook.
    pub(super) fn attach_tc(&mut self, name: &str, host: &Host) -> Result<()> {
        let program: &mut SchedClassifier =
            self.0.program_mut(name).context("the eBPF object has no such program")?.try_into()?;
        program.load().with_context(|| format!("failed to load the eBPF program {name}"))?;
        host.run_in_namespace(|| {
            // Linux before 6.6 needs a clsact qdisc for this.
            tc::qdisc_add_clsact(c"eth0")?;
            program.attach(c"eth0", TcAttachType::Ingress)
        })
        .with_context(|| format!("failed to attach the eBPF program {name} in {}", host.name()))?;
        Ok(())
    }
}

/// Sends the frames that start the circulation. Their content does not matter.
pub(super) struct FrameInjector(UdpSocket);

impl FrameInjector {
    /// Opens the socket. The calling thread must be in the balancer's network namespace.
    pub(super) fn open() -> Result<FrameInjector> {
        let socket = UdpSocket::bind((BALANCER_ADDRESS, 0))?;
        // Send many datagrams per call (udp(7), UDP_SEGMENT). After each call, the kernel spends
        // milliseconds processing the frames that are already circulating.
        setsockopt(&socket, UdpGsoSegment, &(UDP_PAYLOAD_LEN as i32))?;
        Ok(FrameInjector(socket))
    }

    /// Adds [`DATAGRAMS_PER_SEND`] frames, which circulate on the caller's CPU.
    pub(super) fn inject(&self) -> Result<()> {
        self.inject_some(DATAGRAMS_PER_SEND)
    }

    /// Adds `count` frames, which must be at most [`DATAGRAMS_PER_SEND`].
    pub(super) fn inject_some(&self, count: u32) -> Result<()> {
        let datagrams = [0; UDP_PAYLOAD_LEN * DATAGRAMS_PER_SEND as usize];
        self.0.send_to(&datagrams[..UDP_PAYLOAD_LEN * count as usize], (GENERATOR_ADDRESS, DISCARD_PORT))?;
        Ok(())
    }
}

/// Returns the addresses of the backends in benchmarks with many connections.
pub(super) fn all_backends() -> Vec<IpAddr> {
    (0..BACKEND_COUNT).map(|n| Ipv4Addr::new(192, 0, 2, 11 + n).into()).collect()
}

/// Returns the hosts `ends` and `lb`, connected by one veth pair.
pub(super) fn topology() -> Topology {
    let host = |name: &str, address, routes| HostSpec {
        name: name.to_owned(),
        links: vec![LinkSpec {
            segment: NETWORK_SEGMENT_NAME.to_owned(),
            interface: "eth0".to_owned(),
            addresses: vec![(address, 24)],
            mtu: None,
        }],
        routes,
        ..HostSpec::default()
    };
    Topology {
        direct_cables: vec![NETWORK_SEGMENT_NAME.to_owned()],
        hosts: vec![
            host("ends", GENERATOR_ADDRESS, vec![]),
            host("lb", BALANCER_ADDRESS, vec![RouteSpec::default_via(GENERATOR_ADDRESS)]),
        ],
        ..Topology::default()
    }
}

/// Returns the headers of a client ACK that carries `payload` bytes. The fields that identify the
/// client are zero, and the checksums are computed for those zero values.
fn header_template(from: [u8; 6], to: [u8; 6], payload: usize) -> [u8; HEADER_TEMPLATE_LEN] {
    let mut t = [0; HEADER_TEMPLATE_LEN];
    t[..6].copy_from_slice(&to);
    t[6..12].copy_from_slice(&from);
    t[12..14].copy_from_slice(&0x0800u16.to_be_bytes());
    let length = (HEADERS_LEN - 14 + payload) as u16;
    t[14] = 0x45;
    t[16..18].copy_from_slice(&length.to_be_bytes());
    t[20] = 0x40; // Don't fragment.
    t[22] = 64;
    t[23] = 6;
    t[26..30].copy_from_slice(&CLIENT_NETWORK.octets());
    t[30..34].copy_from_slice(&VIP.octets());
    t[36..38].copy_from_slice(&SERVICE_PORT.to_be_bytes());
    t[38..46].copy_from_slice(&[0, 0, 0, 2, 0, 0, 0, 2]);
    t[46] = 5 << 4;
    t[47] = 0x10; // ACK
    t[48..50].copy_from_slice(&0xffffu16.to_be_bytes());
    let header = !ones_complement_sum(&t[14..34], 0);
    t[24..26].copy_from_slice(&header.to_be_bytes());
    let pseudo = u32::from(ones_complement_sum(&t[26..34], 6 + u32::from(length) - 20));
    let segment = !ones_complement_sum(&t[34..HEADERS_LEN], pseudo);
    t[50..52].copy_from_slice(&segment.to_be_bytes());
    t
}

/// Turns a header template into that of a UDP datagram without a checksum.
fn convert_to_udp(template: &mut [u8; HEADER_TEMPLATE_LEN]) {
    template[23..26].copy_from_slice(&[17, 0, 0]);
    let checksum = !ones_complement_sum(&template[14..34], 0);
    template[24..26].copy_from_slice(&checksum.to_be_bytes());
    template[38..42].copy_from_slice(&[0, 8 + UDP_PAYLOAD_LEN as u8, 0, 0]);
}

/// Computes the one's complement sum (RFC 1071).
fn ones_complement_sum(bytes: &[u8], start: u32) -> u16 {
    let mut sum = start;
    for pair in bytes.chunks(2) {
        sum += u32::from(u16::from_be_bytes([pair[0], pair.get(1).copied().unwrap_or(0)]));
    }
    while sum > 0xffff {
        sum = (sum & 0xffff) + (sum >> 16);
    }
    sum as u16
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn header_template_has_valid_checksums() {
        let t = header_template([2; 6], [4; 6], TCP_PAYLOAD_LEN);
        assert_eq!(ones_complement_sum(&t[14..34], 0), 0xffff);
        assert_eq!(
            ones_complement_sum(&t[34..HEADERS_LEN], u32::from(ones_complement_sum(&t[26..34], 6 + 26))),
            0xffff
        );
    }
}
