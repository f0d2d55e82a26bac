//! Measures packets and connections per second through a data path. Frames circulate over a veth
//! pair, with an XDP program at one end and the data path at the other.
//!
//! The XDP program ([`super::generator`]) acts as all clients and servers. To use two CPUs, the veth
//! pair gets one queue for each.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::num::NonZeroU8;
use std::path::Path;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use komainu_lab::{Host, Lab, Process};
use komainu_packet::lane::user_space::AfPacketConfig;
use komainu_packet::lane::{DataPathKind, SharedPacketDataPath};
use komainu_packet::plan::{
    ClientList, ClientRule, ForwardingPlan, Mode, NetworkTree, Persistence, Protocol, Scheduler,
};
use komainu_tests::data_path;

use super::baselines;
use super::conntrack::RaisedConntrackLimit;
use super::generator::{
    BACKEND_ADDRESS, CLIENT_NETWORK, DATAGRAMS_PER_SEND, FrameInjector, GeneratorCounter, GeneratorMode,
    GeneratorSettings, NETWORK_SEGMENT_NAME, SERVICE_PORT, SNAT_ADDRESS, TrafficGenerator, VIP, all_backends,
    topology,
};
use super::measure::pin_to_cpus;
use super::pair::{Pair, PairService};

/// A benchmark uses a single backend if it has at most this many established connections.
const MAX_FLOWS_WITH_SINGLE_BACKEND: u32 = 10_000;
/// How long a client keeps its backend with [`ServiceFeature::Persistence`].
pub(super) const PERSISTENCE_TIMEOUT: Duration = Duration::from_secs(1800);
/// The idle timeout of UDP flows on all balancers. It keeps their tables from filling up.
const UDP_TIMEOUT: Duration = Duration::from_secs(1);
pub(super) const MODES: [Mode; 3] = [Mode::Dsr, Mode::Nat, Mode::NatTransparent];
/// The schedulers whose choice a standby cannot derive.
pub(super) const STATEFUL_SCHEDULERS: [Scheduler; 2] = [Scheduler::RoundRobin, Scheduler::LeastConn];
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
/// The time for a saturated engine to work off its flow events and its receive ring.
const TIME_TO_COMPLETE_CONNECTIONS: Duration = Duration::from_millis(150);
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
    /// Like [`CpuLayout::TwoCpus`], but a connection's replies arrive on the other CPU than its
    /// requests. A NIC does this to half of all connections, because NAT changes their hash.
    TwoCpusCrossed,
}

impl CpuLayout {
    fn forwarding_cpu_count(self) -> usize {
        if matches!(self, CpuLayout::TwoCpus | CpuLayout::TwoCpusCrossed) { 2 } else { 1 }
    }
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
    /// New UDP flows, each consisting of a request and a reply.
    NewUdpFlows,
}

impl TrafficLoad {
    fn backends(self) -> Vec<IpAddr> {
        match self {
            TrafficLoad::EstablishedConnections(..=MAX_FLOWS_WITH_SINGLE_BACKEND) => vec![BACKEND_ADDRESS],
            _ => all_backends(),
        }
    }

    fn flow_count(self, path: Forwarder) -> u32 {
        match self {
            TrafficLoad::EstablishedConnections(flows) => flows,
            TrafficLoad::NewConnections if path.is_kernel_balancer() => 1 << 17,
            TrafficLoad::NewConnections | TrafficLoad::NewUdpFlows => 1 << 22,
        }
    }
}

/// A setting of a service that adds work to each new connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ServiceFeature {
    /// Source IP persistence.
    Persistence,
    /// An `allow` list that admits all clients.
    AllowList,
    /// An `allow` that names an address list of 50,000 networks.
    AddressList,
    /// `track_connections`, which every list implies.
    Tracking,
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
    IpvsNat(Scheduler),
    /// IPVS with direct routing, which corresponds to `dsr`.
    IpvsDirect(Scheduler),
    /// HAProxy, running on all CPUs of the machine.
    Haproxy,
    /// A Komainu data path in the given forwarding mode.
    Komainu(DataPathKind, Mode),
    /// A Komainu data path with one more setting.
    With(DataPathKind, Mode, ServiceFeature),
    /// A Komainu data path with another scheduler than Maglev.
    Scheduled(DataPathKind, Mode, Scheduler),
    /// A Komainu data path with the tables of a website whose new connections have moved to another proxy.
    MovedWebsite(DataPathKind),
}

impl Forwarder {
    /// Returns all implementations that support `load`, in report order.
    pub fn forwarders_supporting_load(load: TrafficLoad) -> Vec<Forwarder> {
        let mut paths = match load {
            TrafficLoad::EstablishedConnections(_) => {
                vec![Forwarder::XdpReflector, Forwarder::TcReflector, Forwarder::Nftables]
            }
            TrafficLoad::NewUdpFlows => {
                let own = [DataPathKind::Tc, DataPathKind::Xdp]
                    .map(|kind| MODES.map(|mode| Forwarder::Komainu(kind, mode)));
                return [&[Forwarder::Nftables], own.as_flattened()].concat();
            }
            // The reflector programs only send frames back, so they cannot establish connections.
            // HAProxy is measured only for new connections. It generates its own TCP segments, so
            // its packet rate is not comparable.
            TrafficLoad::NewConnections => {
                let mut paths = vec![Forwarder::Nftables, Forwarder::Haproxy];
                for kind in [DataPathKind::Tc, DataPathKind::Xdp] {
                    let features =
                        [ServiceFeature::Persistence, ServiceFeature::AllowList, ServiceFeature::AddressList];
                    paths.extend(features.map(|feature| Forwarder::With(kind, Mode::Nat, feature)));
                    let features = [ServiceFeature::Tracking, ServiceFeature::AddressList];
                    paths.extend(features.map(|feature| Forwarder::With(kind, Mode::Dsr, feature)));
                    paths.push(Forwarder::MovedWebsite(kind));
                }
                for scheduler in STATEFUL_SCHEDULERS {
                    paths.extend([Forwarder::IpvsNat(scheduler), Forwarder::IpvsDirect(scheduler)]);
                    for kind in [DataPathKind::Tc, DataPathKind::Xdp] {
                        paths.extend(MODES.map(|mode| Forwarder::Scheduled(kind, mode, scheduler)));
                    }
                }
                paths
            }
        };
        // Skip the flowtable benchmark if there are many connections. Its entries would fill the
        // conntrack hash table, which all namespaces share, and slow down the plain nftables
        // benchmark.
        if !matches!(load, TrafficLoad::EstablishedConnections(flows) if flows > MAX_FLOWS_WITH_SINGLE_BACKEND)
        {
            paths.push(Forwarder::Flowtable);
        }
        paths.extend([Forwarder::IpvsNat(Scheduler::Maglev), Forwarder::IpvsDirect(Scheduler::Maglev)]);
        for kind in [DataPathKind::AfPacket, DataPathKind::Tc, DataPathKind::Xdp] {
            // The user-space engine would take minutes to establish this many flows.
            if kind == DataPathKind::AfPacket
                && matches!(load, TrafficLoad::EstablishedConnections(1_000_000..))
            {
                continue;
            }
            paths.extend(MODES.map(|mode| Forwarder::Komainu(kind, mode)));
        }
        paths
    }

    /// Returns the forwarding implementations for the benchmark that compares one CPU with two. The
    /// first implementation is a baseline that shows how well the machine itself scales.
    pub fn forwarders_for_cpu_scaling_benchmark(load: TrafficLoad) -> Vec<Forwarder> {
        let mut paths = match load {
            TrafficLoad::EstablishedConnections(_) => vec![Forwarder::XdpReflector],
            TrafficLoad::NewConnections | TrafficLoad::NewUdpFlows => vec![Forwarder::Nftables],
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
            Forwarder::IpvsNat(_) | Forwarder::IpvsDirect(_) => baselines::ensure_ipvs_is_usable,
            _ => return Ok(None),
        };
        let lab = Lab::build(&topology())?;
        Ok(check(lab.host("lb")).err().map(|error| format!("{error:#}")))
    }

    /// Returns the baselines for this forwarder: usually nftables, HAProxy, and an eBPF reflector
    /// program at the same hook. Komainu is also compared with the nftables flowtable and the
    /// corresponding IPVS mode and scheduler. A data path with a [`ServiceFeature`] is compared with the same data
    /// path without it.
    pub fn baseline_forwarders(self) -> Vec<Forwarder> {
        let floor = match self {
            Forwarder::Komainu(DataPathKind::Xdp, _) => Some(Forwarder::XdpReflector),
            Forwarder::Komainu(..) | Forwarder::Nftables => Some(Forwarder::TcReflector),
            Forwarder::With(kind, mode, _) => Some(Forwarder::Komainu(kind, mode)),
            _ => None,
        };
        let others = [Forwarder::Nftables, Forwarder::Haproxy].into_iter().filter(|peer| *peer != self);
        let specific = match self {
            Forwarder::With(kind, Mode::Dsr, ServiceFeature::AddressList) => {
                vec![Forwarder::With(kind, Mode::Dsr, ServiceFeature::Tracking)]
            }
            Forwarder::Komainu(_, Mode::Dsr) => {
                vec![Forwarder::Flowtable, Forwarder::IpvsDirect(Scheduler::Maglev)]
            }
            Forwarder::Komainu(..) => vec![Forwarder::Flowtable, Forwarder::IpvsNat(Scheduler::Maglev)],
            Forwarder::Scheduled(_, Mode::Dsr, scheduler) => vec![Forwarder::IpvsDirect(scheduler)],
            Forwarder::Scheduled(.., scheduler) => vec![Forwarder::IpvsNat(scheduler)],
            _ => Vec::new(),
        };
        floor.into_iter().chain(others).chain(specific).collect()
    }

    pub(super) fn generator_settings(self, load: TrafficLoad, layout: CpuLayout) -> GeneratorSettings {
        GeneratorSettings {
            flow_count: load.flow_count(self),
            is_proxy: self == Forwarder::Haproxy,
            is_udp: load == TrafficLoad::NewUdpFlows,
            replies_pass_balancer: !self.uses_direct_server_return(),
            translates_destination: self.translates_destination(),
            uses_two_cpus: layout.forwarding_cpu_count() == 2,
            crosses_cpus: layout == CpuLayout::TwoCpusCrossed,
        }
    }

    pub(super) fn has_address_list(self) -> bool {
        matches!(self, Forwarder::With(.., ServiceFeature::AddressList))
    }

    fn is_kernel_balancer(self) -> bool {
        matches!(
            self,
            Forwarder::Nftables | Forwarder::Flowtable | Forwarder::IpvsNat(_) | Forwarder::IpvsDirect(_)
        )
    }

    /// Returns whether the VIP is replaced with a backend's address.
    fn translates_destination(self) -> bool {
        !self.uses_direct_server_return() && !matches!(self, Forwarder::XdpReflector | Forwarder::TcReflector)
    }

    /// Returns whether replies bypass the balancer (direct server return).
    pub fn uses_direct_server_return(self) -> bool {
        matches!(
            self,
            Forwarder::Komainu(_, Mode::Dsr)
                | Forwarder::Scheduled(_, Mode::Dsr, _)
                | Forwarder::With(_, Mode::Dsr, _)
                | Forwarder::IpvsDirect(_)
        )
    }

    /// Returns the name used in the results.
    pub fn name(self) -> String {
        match self {
            Forwarder::XdpReflector => "xdp_tx_reflector".to_owned(),
            Forwarder::TcReflector => "tc_reflector".to_owned(),
            Forwarder::Nftables => super::paths::NFTABLES_DNAT_PATH.to_owned(),
            Forwarder::Flowtable => "nftables_flowtable".to_owned(),
            Forwarder::IpvsNat(scheduler) => format!("ipvs_nat{}", name_suffix(scheduler)),
            Forwarder::IpvsDirect(scheduler) => format!("ipvs_dr{}", name_suffix(scheduler)),
            Forwarder::Scheduled(kind, mode, scheduler) => {
                Forwarder::Komainu(kind, mode).name() + name_suffix(scheduler)
            }
            Forwarder::MovedWebsite(kind) => format!("{}_website_after_switchover", kind.as_str()),
            Forwarder::Haproxy => super::paths::HAPROXY_TCP_PATH.to_owned(),
            Forwarder::With(kind, mode, feature) => {
                let suffix: &str = match feature {
                    ServiceFeature::Persistence => "_persistent",
                    ServiceFeature::AllowList => "_allow",
                    ServiceFeature::AddressList => "_list",
                    ServiceFeature::Tracking => "_tracked",
                };
                Forwarder::Komainu(kind, mode).name() + suffix
            }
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

fn name_suffix(scheduler: Scheduler) -> &'static str {
    match scheduler {
        Scheduler::RoundRobin => "_round_robin",
        Scheduler::LeastConn => "_least_conn",
        _ => "",
    }
}

/// The namespaces of a benchmark.
enum Network {
    /// One balancer, which runs no daemon.
    Single(Lab),
    Pair(Box<Pair>),
}

/// A benchmark setup with one data path between the simulated clients and servers.
pub struct XdpGeneratorBenchmark {
    _haproxy: Option<Process>,
    network: Network,
    generator: TrafficGenerator,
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
        if layout.forwarding_cpu_count() == 2 {
            add_queue_per_cpu(ends)?;
            add_queue_per_cpu(balancer)?;
        }
        let backends: Vec<IpAddr> = load.backends();
        let settings: GeneratorSettings = path.generator_settings(load, layout);
        let mut generator = TrafficGenerator::attach(ends, balancer, &backends, settings)?;
        let start_komainu = |generator: &mut TrafficGenerator, kind: DataPathKind, plan: ForwardingPlan| {
            start_data_path(generator, balancer, kind, plan, |config| {
                if layout != CpuLayout::ForwardOnCpuZero {
                    config.new_flows_per_second = UNLIMITED_NEW_FLOWS;
                }
                // Pin this thread, so that the data path's threads inherit its CPU affinity. Skip
                // this in the new-connection benchmark with `CpuLayout::ForwardOnCpuZero`. In that
                // benchmark, full NAT needs a second CPU for the data path's threads.
                if matches!(load, TrafficLoad::EstablishedConnections(_))
                    || layout != CpuLayout::ForwardOnCpuZero
                {
                    pin_to_cpus(0..layout.forwarding_cpu_count())?;
                }
                Ok(())
            })
        };
        let (mut haproxy, mut conntrack_limit) = (None, None);
        let lane = match path {
            Forwarder::Haproxy => {
                generator.attach_xdp("pass", balancer)?;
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
                generator.attach_xdp("reflect", balancer)?;
                None
            }
            Forwarder::TcReflector => {
                generator.attach_xdp("pass", balancer)?;
                generator.attach_tc("reflect_above", balancer)?;
                None
            }
            Forwarder::Nftables | Forwarder::Flowtable => {
                generator.attach_xdp("pass", balancer)?;
                baselines::configure_dnat(balancer, (VIP, SERVICE_PORT).into(), &backends)?;
                if path == Forwarder::Flowtable {
                    baselines::configure_flowtable(balancer)?;
                }
                balancer
                    .set_sysctl("netfilter/nf_conntrack_udp_timeout", &UDP_TIMEOUT.as_secs().to_string())?;
                // Leave headroom for connections in the machine's other namespaces.
                let flows = load.flow_count(path);
                conntrack_limit = RaisedConntrackLimit::raise_to(flows + flows / 16)?;
                None
            }
            Forwarder::IpvsNat(scheduler) | Forwarder::IpvsDirect(scheduler) => {
                generator.attach_xdp("pass", balancer)?;
                balancer.add_address(NETWORK_SEGMENT_NAME, VIP.into(), 32)?;
                let method = if path.uses_direct_server_return() { "-g" } else { "-m" };
                baselines::configure_ipvs(
                    balancer,
                    (VIP, SERVICE_PORT).into(),
                    &backends,
                    method,
                    scheduler,
                )?;
                None
            }
            Forwarder::Komainu(kind, mode) => {
                let mut plan = forwarding_plan(mode, None, &backends);
                if load == TrafficLoad::NewUdpFlows {
                    let service = &mut plan.services[0];
                    service.protocol = Protocol::Udp;
                    service.track_udp = true;
                    service.udp_idle_timeout = UDP_TIMEOUT;
                }
                Some(start_komainu(&mut generator, kind, plan)?)
            }
            Forwarder::Scheduled(kind, mode, scheduler) => {
                let mut plan = forwarding_plan(mode, None, &backends);
                plan.services[0].scheduler = scheduler;
                Some(start_komainu(&mut generator, kind, plan)?)
            }
            Forwarder::MovedWebsite(kind) => {
                let mut plan = forwarding_plan(Mode::NatTransparent, None, &backends[..2]);
                plan.services[0].backends[0].weight = 0;
                plan.services[0].backends[1].previous_maglev_weight = 0;
                Some(start_komainu(&mut generator, kind, plan)?)
            }
            Forwarder::With(kind, mode, feature) => {
                Some(start_komainu(&mut generator, kind, forwarding_plan(mode, Some(feature), &backends))?)
            }
        };
        Ok(XdpGeneratorBenchmark {
            _haproxy: haproxy,
            network: Network::Single(lab),
            generator,
            data_path: lane,
            _conntrack_limit: conntrack_limit,
            forwarder: path,
            traffic_load: load,
            cpu_layout: layout,
            connections_established: false,
        })
    }

    /// Builds a setup in which a pair runs `binary`. The daemons may use any CPU.
    pub(super) fn build_pair(
        forwarder: Forwarder,
        load: TrafficLoad,
        binary: &Path,
    ) -> Result<XdpGeneratorBenchmark> {
        let cpu_layout: CpuLayout = CpuLayout::ForwardOnCpuZero;
        let service: PairService<'_> = PairService { forwarder, backends: &load.backends(), timeout: None };
        let (pair, generator) = Pair::start(binary, service, forwarder.generator_settings(load, cpu_layout))?;
        Ok(XdpGeneratorBenchmark {
            _haproxy: None,
            network: Network::Pair(Box::new(pair)),
            generator,
            data_path: None,
            _conntrack_limit: None,
            forwarder,
            traffic_load: load,
            cpu_layout,
            connections_established: false,
        })
    }

    pub(super) fn pair(&self) -> Option<&Pair> {
        match &self.network {
            Network::Single(_) => None,
            Network::Pair(pair) => Some(pair),
        }
    }

    fn balancer(&self) -> &Host {
        match &self.network {
            Network::Single(lab) => lab.host("lb"),
            Network::Pair(pair) => pair.host(),
        }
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
                        GeneratorMode::Handshakes,
                        GeneratorCounter::Established,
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
                (GeneratorMode::Packets, GeneratorCounter::ForwardedPackets)
            }
            TrafficLoad::NewConnections => (GeneratorMode::Connections, GeneratorCounter::Established),
            TrafficLoad::NewUdpFlows => (GeneratorMode::UdpFlows, GeneratorCounter::Established),
        };
        let routed_before = self.flowtable_misses()?;
        let (received, took) = self.run_traffic_generator_until(order, which, |_, took| took >= time)?;
        if received == 0 {
            bail!("the data path forwarded nothing;{}", self.format_drop_counters());
        }
        let routed = self.flowtable_misses()? - routed_before;
        ensure!(routed <= received / 10, "{routed} of {received} packets missed the flowtable");
        if self.cpu_layout.forwarding_cpu_count() == 2 {
            let counts = self.generator.read_per_cpu(which)?;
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
                baselines::routed_packet_count(self.balancer())
            }
            _ => Ok(0),
        }
    }

    /// Circulates frames between the XDP traffic generator and the data path until `done` returns
    /// true. `done` receives two arguments: how much the generator's counter `which` has grown, and
    /// the elapsed time. Returns the final values of these arguments.
    fn run_traffic_generator_until(
        &mut self,
        order: GeneratorMode,
        which: GeneratorCounter,
        done: impl Fn(u64, Duration) -> bool,
    ) -> Result<(u64, Duration)> {
        self.generator.set_mode(order)?;
        let cpus = self.cpu_layout.forwarding_cpu_count();
        for cpu in 0..cpus {
            self.inject_initial_frames(cpu)?;
        }
        let (start, mut last) = (Instant::now(), self.generator.read_per_cpu(which)?);
        let before: u64 = last.iter().sum();
        let result = loop {
            thread::sleep(POLL_INTERVAL);
            let counts = self.generator.read_per_cpu(which)?;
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
        let has_engine: bool = self.data_path.is_some() || self.pair().is_some();
        if self.traffic_load == TrafficLoad::NewConnections && has_engine {
            // Complete the connections whose SYNs still wait for the engine, and start no others.
            // Half-open flows would add up over the rounds, until the data path sees a SYN flood.
            self.generator.set_mode(GeneratorMode::PacedConnections)?;
            thread::sleep(TIME_TO_COMPLETE_CONNECTIONS);
        }
        self.generator.set_mode(GeneratorMode::Idle)?;
        // Let the frames still in flight arrive.
        thread::sleep(POLL_INTERVAL);
        Ok(result)
    }

    /// Injects frames to start the circulation on `cpu`. Their content does not matter.
    fn inject_initial_frames(&self, cpu: usize) -> Result<()> {
        self.balancer().run_in_namespace(|| {
            pin_to_cpus(cpu..cpu + 1)?;
            let injector = FrameInjector::open()?;
            (0..FRAMES_IN_FLIGHT / DATAGRAMS_PER_SEND).try_for_each(|_| injector.inject())
        })
    }

    /// Returns the share of all replies so far that used the other CPU than their requests.
    ///
    /// # Errors
    /// Fails if the generator's counters cannot be read.
    pub fn share_of_crossed_replies(&self) -> Result<f64> {
        let crossed = self.generator.read_total(GeneratorCounter::CrossedReplies)?;
        Ok(crossed as f64 / self.generator.read_total(GeneratorCounter::Established)? as f64)
    }

    /// Formats the data path's drop counters. The result is empty if nothing was dropped.
    pub fn format_drop_counters(&self) -> String {
        if let Some(pair) = self.pair() {
            return pair.format_drop_counters().unwrap_or_else(|error| format!(" unknown ({error:#})"));
        }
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
pub(super) fn add_queue_per_cpu(host: &Host) -> Result<()> {
    // Mount a new sysfs, because sysfs shows only the interfaces of the network namespace in which
    // it was mounted.
    let script = "ethtool --set-channels eth0 rx 2 tx 2
        unshare -m sh -ec 'mount -t sysfs sysfs /sys
            echo 1 >/sys/class/net/eth0/queues/tx-0/xps_cpus
            echo 2 >/sys/class/net/eth0/queues/tx-1/xps_cpus'";
    baselines::run_script(host, script).context("failed to give the veth device one queue per CPU")
}

/// Returns a plan with one service on the generator's VIP.
pub(super) fn forwarding_plan(
    mode: Mode,
    feature: Option<ServiceFeature>,
    backends: &[IpAddr],
) -> ForwardingPlan {
    let mut plan = data_path::plan_without_services(1, &[VIP.into()], &[], &[SNAT_ADDRESS]);
    data_path::add_service(&mut plan, VIP.into(), SERVICE_PORT, Protocol::Tcp, mode, backends);
    match feature {
        Some(ServiceFeature::Persistence) => {
            plan.services[0].persistence = Some(Persistence {
                timeout: PERSISTENCE_TIMEOUT,
                prefix_len: NonZeroU8::new(32).expect("32 is not zero"),
                peers: Default::default(),
            });
        }
        Some(ServiceFeature::AllowList) => {
            let rule = |(network, prefix_len)| ClientRule { network, prefix_len, allow: true };
            plan.services[0].client_rules = allowed_networks().map(rule).collect();
        }
        Some(ServiceFeature::AddressList) => {
            let networks = Arc::new(NetworkTree::new(listed_networks()));
            plan.services[0].client_lists = vec![ClientList { networks, allow: true }];
        }
        Some(ServiceFeature::Tracking) => plan.services[0].track_tcp = true,
        None => {}
    }
    plan
}

/// Returns the networks of [`ServiceFeature::AddressList`]. Every other client has an entry of its own, so that
/// the clients' lookups end in many different nodes.
pub(super) fn listed_networks() -> impl Iterator<Item = (IpAddr, u8)> {
    let hosts = (0..49_999).map(|n| (Ipv4Addr::from_bits(CLIENT_NETWORK.to_bits() + 2 * n).into(), 32));
    hosts.chain([(CLIENT_NETWORK.into(), 16)])
}

/// Returns the 100 networks of [`ServiceFeature::AllowList`], of which one contains the clients.
pub(super) fn allowed_networks() -> impl Iterator<Item = (IpAddr, u8)> {
    let others = (1..100).map(|n| (IpAddr::from([10, n, 0, 0]), 24));
    others.chain([(CLIENT_NETWORK.into(), 16)])
}

/// Starts a data path in `balancer` that forwards by `plan`. `prepare` runs on the thread that then
/// starts the data path's threads.
pub(super) fn start_data_path(
    generator: &mut TrafficGenerator,
    balancer: &Host,
    kind: DataPathKind,
    plan: ForwardingPlan,
    prepare: impl FnOnce(&mut AfPacketConfig) -> Result<()> + Send,
) -> Result<SharedPacketDataPath> {
    if kind != DataPathKind::Xdp {
        generator.attach_xdp("pass", balancer)?;
    }
    let data_path = balancer.run_in_namespace(|| -> Result<SharedPacketDataPath> {
        let mut config = AfPacketConfig::new("eth0", None);
        prepare(&mut config)?;
        komainu_packet::lane::start_data_path_of_kind(kind, config)
            .with_context(|| format!("failed to start the {} data path", kind.as_str()))
    })?;
    data_path.install_plan(plan)?;
    data_path::grant_lease(&data_path, LEASE_DURATION);
    Ok(data_path)
}
