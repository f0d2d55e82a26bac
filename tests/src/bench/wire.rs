//! Measures packets and connections per second through a data path. Frames circulate over a veth
//! pair, with an XDP program at one end and the data path at the other.
//!
//! The XDP program (`tests/bpf/wire.c`) acts as all clients and servers and turns each received
//! frame into the next one to send. No traffic generator uses CPU time or waits for system calls,
//! the data path is never offered more than it can handle, and the kernel only needs to support
//! XDP. Generating frames with `BPF_PROG_TEST_RUN` (`BPF_F_TEST_XDP_LIVE_FRAMES`) instead would
//! cost as much as forwarding them, and not every kernel allows it. The kernel processes all frames
//! on the CPU that sent the initial ones. To use two CPUs, the veth pair gets one queue for each.

use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::num::NonZeroU8;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use aya::maps::{Array, PerCpuArray};
use aya::programs::{SchedClassifier, TcAttachType, Xdp, XdpMode, tc};
use aya::{Ebpf, EbpfLoader};
use komainu_lab::topology::{HostSpec, LinkSpec, RouteSpec};
use komainu_lab::{Host, Lab, Process, Topology};
use komainu_packet::lane::af_packet::AfPacketConfig;
use komainu_packet::lane::{DataPathKind, SharedPacketDataPath};
use komainu_packet::plan::{Mode, Persistence, Protocol};
use nix::sys::socket::setsockopt;
use nix::sys::socket::sockopt::UdpGsoSegment;

use super::baselines;
use super::conntrack::RaisedConntrackLimit;
use super::measure::pin_to_cpus;
use crate::data_path;

static EBPF_OBJECT: &[u8] = aya::include_bytes_aligned!(concat!(env!("OUT_DIR"), "/wire.o"));

const NETWORK_SEGMENT_NAME: &str = "wire";
const GENERATOR_ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 10));
const BALANCER_ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 2));
const BACKEND_ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 11));
const VIP: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 100);
/// The SNAT address. Each of its ports can be used once for each of the [`BACKEND_COUNT`] backends.
/// That is enough for all connections of a run.
const SNAT_ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 150));
/// Number of backends in benchmarks with many connections. Full NAT needs one SNAT port per
/// connection to a backend, so a single backend would run out of ports.
const BACKEND_COUNT: u8 = 64;
/// A benchmark uses a single backend if it has at most this many established connections.
const MAX_FLOWS_WITH_SINGLE_BACKEND: u32 = 10_000;
/// Source network of the flows, from the benchmarking range (RFC 2544 appendix C.2.2). The XDP
/// program fills in the lower 16 bits.
const CLIENT_NETWORK: Ipv4Addr = Ipv4Addr::new(198, 18, 0, 0);
const SERVICE_PORT: u16 = 80;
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
const DATAGRAMS_PER_SEND: u32 = 60;
/// Number of frames in flight. It is below the veth ring size (`VETH_RING_SIZE`), so the ring drops
/// none.
const FRAMES_IN_FLIGHT: u32 = 240;
/// A lease duration that covers the whole benchmark. The CPU is too busy for a thread to renew a
/// shorter lease.
const LEASE_DURATION: Duration = Duration::from_secs(24 * 3600);
/// HAProxy options for the benchmark. They pass client resets on to the backend. They also set a
/// short timeout for the connections that a round leaves unfinished.
const HAPROXY_OPTIONS: &str = "    option nolinger\n    retries 0\n    timeout connect 1s\n";
/// Interval for checking that frames are still circulating.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Timeout for establishing all connections.
const CONNECTION_SETUP_PHASE_TIMEOUT: Duration = Duration::from_secs(120);
/// A value for the rate limit `new_flows_per_second` that is too high for any data path to reach.
const UNLIMITED_NEW_FLOWS: u32 = 100_000_000;

/// The CPUs that a benchmark uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CpuLayout {
    /// CPU 0 forwards the frames. In the benchmark of new connections, Komainu's user-space threads
    /// may run on any CPU.
    ForwardOnCpuZero,
    /// CPU 0 forwards the frames and runs Komainu's threads. New flows have no rate limit.
    OneCpu,
    /// CPUs 0 and 1 forward the frames and run Komainu's threads. New flows have no rate limit.
    TwoCpus,
}

impl CpuLayout {
    fn forwarding_cpu_count(self) -> usize {
        if self == CpuLayout::TwoCpus { 2 } else { 1 }
    }
}

/// The traffic that the XDP program generates. It mirrors `enum order` in `wire.c`.
#[derive(Clone, Copy, Debug)]
enum TrafficGeneratorMode {
    Idle = 0,
    Handshakes = 1,
    Connections = 2,
    Packets = 3,
}

/// The kind of traffic to measure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TrafficLoad {
    /// ACKs of this many established connections (1..=2^31), in random order.
    EstablishedConnections(u32),
    /// New connections, each consisting of a handshake and a reset. With Komainu, every connection
    /// has a different address and port. The nftables and IPVS benchmarks reuse addresses and ports
    /// to stay below the machine-wide conntrack limit, but each connection still creates a new
    /// entry because the previous one was reset.
    NewConnections,
}

impl TrafficLoad {
    fn flow_count(self, path: Forwarder) -> u32 {
        match self {
            TrafficLoad::EstablishedConnections(flows) => flows,
            TrafficLoad::NewConnections if path.is_kernel_balancer() => 1 << 17,
            TrafficLoad::NewConnections => 1 << 22,
        }
    }
}

/// A forwarding implementation to measure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Forwarder {
    /// Swaps the MAC addresses in XDP and sends the frame back. This is the upper bound for XDP.
    XdpReflector,
    /// Swaps the MAC addresses at the tc hook and sends the frame back. This is the upper bound for
    /// tc.
    TcReflector,
    /// nftables DNAT.
    Nftables,
    /// nftables DNAT, with established connections in a flowtable.
    Flowtable,
    /// IPVS in NAT mode, which corresponds to `nat-transparent`.
    IpvsNat,
    /// IPVS with direct routing, which corresponds to `dsr`.
    IpvsDirect,
    /// HAProxy, running on all CPUs of the machine.
    Haproxy,
    /// A Komainu data path in the given forwarding mode.
    Komainu(DataPathKind, Mode),
    /// The `tc` data path in mode `nat`, with source IP persistence.
    PersistentNat,
}

impl Forwarder {
    /// Returns all implementations that support `load`, in report order.
    pub fn forwarders_supporting_load(load: TrafficLoad) -> Vec<Forwarder> {
        let mut paths = match load {
            TrafficLoad::EstablishedConnections(_) => {
                vec![Forwarder::XdpReflector, Forwarder::TcReflector, Forwarder::Nftables]
            }
            // The reflector programs only send frames back, so they cannot establish connections.
            // HAProxy is measured only for new connections. It generates its own TCP segments, so
            // its packet rate is not comparable.
            TrafficLoad::NewConnections => {
                vec![Forwarder::Nftables, Forwarder::Haproxy, Forwarder::PersistentNat]
            }
        };
        // Skip the flowtable benchmark if there are many connections. Its entries would fill the
        // conntrack hash table, which all namespaces share, and slow down the plain nftables
        // benchmark.
        if !matches!(load, TrafficLoad::EstablishedConnections(flows) if flows > MAX_FLOWS_WITH_SINGLE_BACKEND)
        {
            paths.push(Forwarder::Flowtable);
        }
        paths.extend([Forwarder::IpvsNat, Forwarder::IpvsDirect]);
        for kind in [DataPathKind::AfPacket, DataPathKind::Tc, DataPathKind::Xdp] {
            // The user-space engine would take minutes to establish this many flows.
            if kind == DataPathKind::AfPacket
                && matches!(load, TrafficLoad::EstablishedConnections(1_000_000..))
            {
                continue;
            }
            paths.extend(
                [Mode::Dsr, Mode::Nat, Mode::NatTransparent].map(|mode| Forwarder::Komainu(kind, mode)),
            );
        }
        paths
    }

    /// Returns the forwarding implementations for the benchmark that compares one CPU with two. The
    /// first implementation is a baseline that shows how well the machine itself scales.
    pub fn forwarders_for_cpu_scaling_benchmark(load: TrafficLoad) -> Vec<Forwarder> {
        let mut paths = match load {
            TrafficLoad::EstablishedConnections(_) => vec![Forwarder::XdpReflector],
            TrafficLoad::NewConnections => vec![Forwarder::Nftables],
        };
        for kind in [DataPathKind::Tc, DataPathKind::Xdp] {
            paths.extend([Mode::Dsr, Mode::Nat].map(|mode| Forwarder::Komainu(kind, mode)));
        }
        paths
    }

    /// Returns the reason why this machine cannot measure an optional implementation, or `None` if it
    /// can.
    ///
    /// # Errors
    /// Fails if the network namespaces for the check cannot be created.
    pub fn reason_to_skip(self) -> Result<Option<String>> {
        let check: fn(&Host) -> Result<()> = match self {
            Forwarder::Flowtable => baselines::ensure_kernel_supports_flowtables,
            Forwarder::IpvsNat | Forwarder::IpvsDirect => baselines::ensure_ipvs_is_usable,
            _ => return Ok(None),
        };
        let lab = Lab::build(&topology())?;
        Ok(check(lab.host("lb")).err().map(|error| format!("{error:#}")))
    }

    /// Returns the baselines for this forwarder: usually nftables, HAProxy, and an eBPF reflector
    /// program at the same hook. Komainu is also compared with the nftables flowtable and the
    /// corresponding IPVS mode. A data path with persistence is compared with the same data path
    /// without persistence.
    pub fn baseline_forwarders(self) -> Vec<Forwarder> {
        let floor = match self {
            Forwarder::Komainu(DataPathKind::Xdp, _) => Some(Forwarder::XdpReflector),
            Forwarder::Komainu(..) | Forwarder::Nftables => Some(Forwarder::TcReflector),
            Forwarder::PersistentNat => Some(Forwarder::Komainu(DataPathKind::Tc, Mode::Nat)),
            _ => None,
        };
        let others = [Forwarder::Nftables, Forwarder::Haproxy].into_iter().filter(|peer| *peer != self);
        let in_kernel = match self {
            Forwarder::Komainu(_, Mode::Dsr) => vec![Forwarder::Flowtable, Forwarder::IpvsDirect],
            Forwarder::Komainu(..) => vec![Forwarder::Flowtable, Forwarder::IpvsNat],
            _ => Vec::new(),
        };
        floor.into_iter().chain(others).chain(in_kernel).collect()
    }

    fn is_kernel_balancer(self) -> bool {
        matches!(
            self,
            Forwarder::Nftables | Forwarder::Flowtable | Forwarder::IpvsNat | Forwarder::IpvsDirect
        )
    }

    /// Returns whether the VIP is replaced with a backend's address.
    fn translates_destination(self) -> bool {
        !self.uses_direct_server_return() && !matches!(self, Forwarder::XdpReflector | Forwarder::TcReflector)
    }

    /// Returns whether replies bypass the balancer (direct server return).
    fn uses_direct_server_return(self) -> bool {
        matches!(self, Forwarder::Komainu(_, Mode::Dsr) | Forwarder::IpvsDirect)
    }

    /// Returns the name used in the results.
    pub fn name(self) -> String {
        match self {
            Forwarder::XdpReflector => "xdp_tx_reflector".to_owned(),
            Forwarder::TcReflector => "tc_reflector".to_owned(),
            Forwarder::Nftables => super::paths::NFTABLES_DNAT_PATH.to_owned(),
            Forwarder::Flowtable => "nftables_flowtable".to_owned(),
            Forwarder::IpvsNat => "ipvs_nat".to_owned(),
            Forwarder::IpvsDirect => "ipvs_dr".to_owned(),
            Forwarder::Haproxy => super::paths::HAPROXY_TCP_PATH.to_owned(),
            Forwarder::PersistentNat => "tc_nat_persistent".to_owned(),
            Forwarder::Komainu(kind, mode) => {
                let mode = match mode {
                    Mode::Dsr => "dsr",
                    Mode::Nat => "nat",
                    Mode::NatTransparent => "nat_transparent",
                    Mode::Tunnel(_) => "tunnel",
                };
                format!("{}_{mode}", kind.as_str())
            }
        }
    }
}

/// A benchmark setup with one data path between the simulated clients and servers.
pub struct XdpGeneratorBenchmark {
    _haproxy: Option<Process>,
    lab: Lab,
    ebpf_programs: Ebpf,
    data_path: Option<SharedPacketDataPath>,
    _conntrack_limit: Option<RaisedConntrackLimit>,
    forwarder: Forwarder,
    traffic_load: TrafficLoad,
    cpu_layout: CpuLayout,
    /// Whether the connections for the packet benchmark have been established.
    connections_established: bool,
}

impl XdpGeneratorBenchmark {
    /// Builds the setup.
    ///
    /// # Errors
    /// Fails if privileges or tools are missing, or the kernel rejects a request.
    pub fn build(path: Forwarder, load: TrafficLoad, layout: CpuLayout) -> Result<XdpGeneratorBenchmark> {
        let lab = Lab::build(&topology()).context("failed to create the network namespaces")?;
        let (ends, balancer) = (lab.host("ends"), lab.host("lb"));
        if layout == CpuLayout::TwoCpus {
            add_queue_per_cpu(ends)?;
            add_queue_per_cpu(balancer)?;
        }
        let backends = match load {
            TrafficLoad::EstablishedConnections(..=MAX_FLOWS_WITH_SINGLE_BACKEND) => vec![BACKEND_ADDRESS],
            _ => (0..BACKEND_COUNT).map(|n| Ipv4Addr::new(192, 0, 2, 11 + n).into()).collect(),
        };
        for backend in &backends {
            balancer.set_neighbour(
                NETWORK_SEGMENT_NAME,
                *backend,
                ends.interface_on_segment(NETWORK_SEGMENT_NAME).mac,
            )?;
        }
        balancer.set_neighbour(
            NETWORK_SEGMENT_NAME,
            GENERATOR_ADDRESS,
            ends.interface_on_segment(NETWORK_SEGMENT_NAME).mac,
        )?;
        let payload = if path == Forwarder::Haproxy { 0 } else { TCP_PAYLOAD_LEN };
        let template = header_template(
            ends.interface_on_segment(NETWORK_SEGMENT_NAME).mac,
            balancer.interface_on_segment(NETWORK_SEGMENT_NAME).mac,
            payload,
        );
        let mut programs = EbpfLoader::new()
            .override_global("template", &template, true)
            .override_global("flows", &load.flow_count(path), true)
            .override_global("service", &SERVICE_PORT, true)
            .override_global("answered", &u32::from(!path.uses_direct_server_return()), true)
            .override_global("translated", &u32::from(path.translates_destination()), true)
            .override_global("two_cpus", &u32::from(layout == CpuLayout::TwoCpus), true)
            .load(EBPF_OBJECT)
            .context("failed to load the traffic generator's eBPF object")?;
        attach_xdp(&mut programs, if path == Forwarder::Haproxy { "ends_of_proxy" } else { "ends" }, ends)?;
        let start_komainu = |programs: &mut Ebpf,
                             kind: DataPathKind,
                             mode: Mode,
                             persistence: Option<Persistence>|
         -> Result<SharedPacketDataPath> {
            if kind != DataPathKind::Xdp {
                attach_xdp(programs, "pass", balancer)?;
            }
            let data_path = balancer.run_in_namespace(|| -> Result<SharedPacketDataPath> {
                // Pin this thread, so that the data path's threads inherit its CPU affinity. Skip
                // this in the new-connection benchmark with `CpuLayout::ForwardOnCpuZero`. In that
                // benchmark, full NAT needs a second CPU for the data path's threads.
                if load != TrafficLoad::NewConnections || layout != CpuLayout::ForwardOnCpuZero {
                    pin_to_cpus(0..layout.forwarding_cpu_count())?;
                }
                let mut config = AfPacketConfig::new("eth0", None);
                if layout != CpuLayout::ForwardOnCpuZero {
                    config.new_flows_per_second = UNLIMITED_NEW_FLOWS;
                }
                komainu_packet::lane::start_data_path_of_kind(kind, config)
                    .with_context(|| format!("failed to start the {} data path", kind.as_str()))
            })?;
            let mut plan = data_path::plan_without_services(1, &[VIP.into()], &[], &[SNAT_ADDRESS]);
            data_path::add_service(&mut plan, VIP.into(), SERVICE_PORT, Protocol::Tcp, mode, &backends);
            plan.services[0].persistence = persistence;
            data_path.install_plan(plan)?;
            data_path::grant_lease(&data_path, LEASE_DURATION);
            Ok(data_path)
        };
        let (mut haproxy, mut conntrack_limit) = (None, None);
        let lane = match path {
            Forwarder::Haproxy => {
                attach_xdp(&mut programs, "pass", balancer)?;
                balancer.add_address(NETWORK_SEGMENT_NAME, VIP.into(), 32)?;
                balancer.disable_checksum_offload()?;
                // Disable TCP timestamps, SACK and window scaling. The simulated clients and
                // servers do not implement these options, but would appear to accept them because
                // they echo all options.
                for option in ["timestamps", "sack", "window_scaling"] {
                    balancer.set_sysctl(&format!("ipv4/tcp_{option}"), "0")?;
                }
                let servers: Vec<_> = backends.iter().map(|b| SocketAddr::new(*b, SERVICE_PORT)).collect();
                haproxy = Some(super::paths::start_haproxy(
                    &lab,
                    "lb",
                    (VIP, SERVICE_PORT).into(),
                    &servers,
                    HAPROXY_OPTIONS,
                )?);
                None
            }
            Forwarder::XdpReflector => {
                attach_xdp(&mut programs, "reflect", balancer)?;
                None
            }
            Forwarder::TcReflector => {
                attach_xdp(&mut programs, "pass", balancer)?;
                attach_tc(&mut programs, "reflect_above", balancer)?;
                None
            }
            Forwarder::Nftables | Forwarder::Flowtable => {
                attach_xdp(&mut programs, "pass", balancer)?;
                baselines::configure_dnat(balancer, (VIP, SERVICE_PORT).into(), &backends)?;
                if path == Forwarder::Flowtable {
                    baselines::configure_flowtable(balancer)?;
                }
                // Leave headroom for connections in the machine's other namespaces.
                let flows = load.flow_count(path);
                conntrack_limit = RaisedConntrackLimit::raise_to(flows + flows / 16)?;
                None
            }
            Forwarder::IpvsNat | Forwarder::IpvsDirect => {
                attach_xdp(&mut programs, "pass", balancer)?;
                balancer.add_address(NETWORK_SEGMENT_NAME, VIP.into(), 32)?;
                let method = if path == Forwarder::IpvsNat { "-m" } else { "-g" };
                baselines::configure_ipvs(balancer, (VIP, SERVICE_PORT).into(), &backends, method)?;
                None
            }
            Forwarder::Komainu(kind, mode) => Some(start_komainu(&mut programs, kind, mode, None)?),
            Forwarder::PersistentNat => {
                let persistence = Persistence {
                    timeout: Duration::from_secs(1800),
                    prefix_len: NonZeroU8::new(32).expect("32 is not zero"),
                    backup_backend_ids: Vec::new(),
                };
                Some(start_komainu(&mut programs, DataPathKind::Tc, Mode::Nat, Some(persistence))?)
            }
        };
        Ok(XdpGeneratorBenchmark {
            _haproxy: haproxy,
            lab,
            ebpf_programs: programs,
            data_path: lane,
            _conntrack_limit: conntrack_limit,
            forwarder: path,
            traffic_load: load,
            cpu_layout: layout,
            connections_established: false,
        })
    }

    /// Sends traffic for `time` and returns the rate of forwarded packets or established
    /// connections per second.
    ///
    /// # Errors
    /// Fails if nothing is forwarded, or if the frames do not take the path that is to be measured.
    pub fn measure_rate(&mut self, time: Duration) -> Result<f64> {
        let (order, which) = match self.traffic_load {
            TrafficLoad::EstablishedConnections(flows) => {
                if !self.connections_established {
                    let all = u64::from(flows);
                    let (received, _) = self.run_traffic_generator_until(
                        TrafficGeneratorMode::Handshakes,
                        1,
                        |received, took| received >= all || took > CONNECTION_SETUP_PHASE_TIMEOUT,
                    )?;
                    if received < all {
                        bail!(
                            "only {received} of {flows} connections were established in \
                             {CONNECTION_SETUP_PHASE_TIMEOUT:?};{}",
                            self.format_drop_counters()
                        );
                    }
                    self.connections_established = true;
                }
                (TrafficGeneratorMode::Packets, 0)
            }
            TrafficLoad::NewConnections => (TrafficGeneratorMode::Connections, 1),
        };
        let routed_before = self.flowtable_misses()?;
        let (received, took) = self.run_traffic_generator_until(order, which, |_, took| took >= time)?;
        if received == 0 {
            bail!("the data path forwarded nothing;{}", self.format_drop_counters());
        }
        let routed = self.flowtable_misses()? - routed_before;
        ensure!(routed <= received / 10, "{routed} of {received} packets missed the flowtable");
        if self.cpu_layout == CpuLayout::TwoCpus {
            let counts = self.read_counters(which)?;
            ensure!(
                counts.iter().take(2).all(|count| *count > 0),
                "only one CPU forwarded frames: {counts:?}"
            );
        }
        Ok(received as f64 / took.as_secs_f64())
    }

    /// Returns the number of packets that missed the flowtable and were routed normally. Only the
    /// flowtable benchmark with established connections counts them. All other benchmarks get 0.
    fn flowtable_misses(&self) -> Result<u64> {
        match (self.forwarder, self.traffic_load) {
            (Forwarder::Flowtable, TrafficLoad::EstablishedConnections(_)) => {
                baselines::routed_packet_count(self.lab.host("lb"))
            }
            _ => Ok(0),
        }
    }

    /// Circulates frames between the XDP traffic generator and the data path until `done` returns
    /// true. `done` receives two arguments: how much the generator's counter `which` has grown, and
    /// the elapsed time. Returns the final values of these arguments.
    fn run_traffic_generator_until(
        &mut self,
        order: TrafficGeneratorMode,
        which: u32,
        done: impl Fn(u64, Duration) -> bool,
    ) -> Result<(u64, Duration)> {
        self.set_generator_mode(order)?;
        let cpus = self.cpu_layout.forwarding_cpu_count();
        for cpu in 0..cpus {
            self.inject_initial_frames(cpu)?;
        }
        let (start, mut last) = (Instant::now(), self.read_counters(which)?);
        let before: u64 = last.iter().sum();
        let result = loop {
            thread::sleep(POLL_INTERVAL);
            let counts = self.read_counters(which)?;
            let (received, took) = (counts.iter().sum::<u64>() - before, start.elapsed());
            if done(received, took) {
                break (received, took);
            }
            // Inject new frames if the data path or the proxy has dropped all circulating frames.
            // With a single receive queue, check the counters of all CPUs, because any CPU may
            // process that queue.
            for (cpu, (count, previous)) in counts.iter().zip(&last).enumerate().take(cpus) {
                let has_stopped = if cpus == 1 { counts == last } else { count == previous };
                if has_stopped {
                    self.inject_initial_frames(cpu)?;
                }
            }
            last = counts;
        };
        self.set_generator_mode(TrafficGeneratorMode::Idle)?;
        // Let the frames still in flight arrive.
        thread::sleep(POLL_INTERVAL);
        Ok(result)
    }

    fn set_generator_mode(&mut self, order: TrafficGeneratorMode) -> Result<()> {
        let map = self.ebpf_programs.map_mut("order").context("the eBPF object has no map called order")?;
        Ok(Array::try_from(map)?.set(0, order as u32, 0)?)
    }

    /// Returns the value of the XDP program's counter `which` on each CPU.
    fn read_counters(&self, which: u32) -> Result<Vec<u64>> {
        let map = self.ebpf_programs.map("counted").context("the eBPF object has no map called counted")?;
        Ok(PerCpuArray::<_, u64>::try_from(map)?.get(&which, 0)?.to_vec())
    }

    /// Injects frames to start the circulation on `cpu`. Their content does not matter.
    fn inject_initial_frames(&self, cpu: usize) -> Result<()> {
        self.lab.host("lb").run_in_namespace(|| {
            pin_to_cpus(cpu..cpu + 1)?;
            let socket = UdpSocket::bind((BALANCER_ADDRESS, 0))?;
            // Send many datagrams per call (udp(7), UDP_SEGMENT). After each call, the kernel
            // spends milliseconds processing the frames that are already circulating.
            setsockopt(&socket, UdpGsoSegment, &(UDP_PAYLOAD_LEN as i32))?;
            for _ in 0..FRAMES_IN_FLIGHT / DATAGRAMS_PER_SEND {
                socket.send_to(
                    &[0; UDP_PAYLOAD_LEN * DATAGRAMS_PER_SEND as usize],
                    (GENERATOR_ADDRESS, DISCARD_PORT),
                )?;
            }
            Ok(())
        })
    }

    /// Formats the data path's drop counters. The result is empty if nothing was dropped.
    pub fn format_drop_counters(&self) -> String {
        let Some(lane) = &self.data_path else { return String::new() };
        let drops = lane.counters().drops;
        drops.iter().filter(|(_, n)| *n > 0).map(|(reason, n)| format!(" {reason}: {n}")).collect()
    }
}

impl Drop for XdpGeneratorBenchmark {
    fn drop(&mut self) {
        if let Some(lane) = &self.data_path {
            lane.stop();
        }
    }
}

/// Gives the host's veth device two queues. CPU 0 sends on one queue and CPU 1 on the other. A
/// frame then stays on its CPU, as with receive-side scaling on a NIC.
fn add_queue_per_cpu(host: &Host) -> Result<()> {
    // Mount a new sysfs, because sysfs shows only the interfaces of the network namespace in which
    // it was mounted.
    let script = "ethtool --set-channels eth0 rx 2 tx 2
        unshare -m sh -ec 'mount -t sysfs sysfs /sys
            echo 1 >/sys/class/net/eth0/queues/tx-0/xps_cpus
            echo 2 >/sys/class/net/eth0/queues/tx-1/xps_cpus'";
    baselines::run_script(host, script).context("failed to give the veth device one queue per CPU")
}

fn attach_xdp(programs: &mut Ebpf, name: &str, host: &Host) -> Result<()> {
    let program: &mut Xdp =
        programs.program_mut(name).context("the eBPF object has no such program")?.try_into()?;
    program.load().with_context(|| format!("failed to load the eBPF program {name}"))?;
    let index = host.interface_on_segment(NETWORK_SEGMENT_NAME).index;
    host.run_in_namespace(|| program.attach_to_if_index(index, XdpMode::Driver))
        .with_context(|| format!("failed to attach the eBPF program {name} in {}", host.name()))?;
    Ok(())
}

/// Attaches a program at the tc ingress hook.
fn attach_tc(programs: &mut Ebpf, name: &str, host: &Host) -> Result<()> {
    let program: &mut SchedClassifier =
        programs.program_mut(name).context("the eBPF object has no such program")?.try_into()?;
    program.load().with_context(|| format!("failed to load the eBPF program {name}"))?;
    host.run_in_namespace(|| {
        // Linux before 6.6 needs a clsact qdisc for this.
        tc::qdisc_add_clsact("eth0")?;
        program.attach("eth0", TcAttachType::Ingress)
    })
    .with_context(|| format!("failed to attach the eBPF program {name} in {}", host.name()))?;
    Ok(())
}

fn topology() -> Topology {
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
