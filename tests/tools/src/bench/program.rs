//! Measures the eBPF program's cost per packet with `BPF_PROG_TEST_RUN`, which involves no driver
//! and sends nothing. Results are in nanoseconds above an empty program that returns `XDP_TX`.
//!
//! On each run, a wrapper program rewrites the packet to belong to a different flow, in an order
//! that defeats the CPU caches, and then calls the program under test. The same wrapper also calls
//! the empty program, and the difference is the result. The service has 100 backends, and each
//! packet incurs a lease check, a hash-based backend selection and per-backend counters. "In
//! transition" means that one backend is draining, which puts about 2 % of the Maglev slots in
//! transition. Only flows in those slots are tracked.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::ops::Range;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use komainu_packet::engine::{Engine, EngineConfig, FIRST_UPPER_SNAT_PORT, Port, PortConfig, SNAT_PORT_MIN};
use komainu_packet::flow::BackendKey;
use komainu_packet::hash;
use komainu_packet::lane::kernel::abi::{
    self, Bench, FlowTableRecord, Hop, LeaseCell, MAIN_ROUTE_TABLE, Plain,
};
use komainu_packet::lane::kernel::flow_table::FlowEventConsumer;
use komainu_packet::lane::kernel::flow_table::FlowTableGrowthStatus;
use komainu_packet::lane::kernel::maps::FlowLookupMode;
use komainu_packet::lane::kernel::plan::{PlanSnapshot, PlanWriter};
use komainu_packet::lane::kernel::program::harness::EbpfTestHarness;
use komainu_packet::lane::kernel::program::{Hook, LoadedEbpfProgram, MapCapacities};
use komainu_packet::lease::LeaseTable;
use komainu_packet::plan::{
    BackendPlan, DeadBackendPolicy, ForwardingPlan, GroupPlan, Mode, Protocol, Scheduler, ServicePlan,
};
use komainu_packet::tables::HASH_SEED;
use komainu_packet::time::BootTime;
use komainu_tests::offline_data_path::FixedMacNextHopLookup;

use super::report::{BenchResult, median};

/// Prefix of this benchmark's result names.
pub const METRIC_PREFIX: &str = "program_ns";
/// Flow counts to measure.
pub const FLOW_COUNTS: [u32; 4] = [1, 10_000, 500_000, 4_000_000];
const BACKEND_COUNT: u32 = 100;
/// Maximum number of flows that the eBPF program creates in one benchmark round. They are created
/// in batches of `NEW_FLOWS_PER_BATCH`, and removed after each batch.
const NEW_FLOWS_PER_ROUND: u32 = 100_000;
const NEW_FLOWS_PER_BATCH: u32 = 4096;
/// Number of timed batches in a benchmark round. Each batch measures every kind of packet in turn.
const TIMED_BATCHES_PER_ROUND: u32 = 16;
/// The simulated idle time of the flows that the benchmark preloads.
const PRELOADED_FLOW_IDLE_TIME: Duration = Duration::from_secs(1);
/// The `Flow::encoded_state` value of an established flow whose backend has replied.
const ESTABLISHED_STATE_BITS: u8 = 0x61;
const OWN_MAC: [u8; 6] = [2, 0, 0, 0, 0, 0xaa];
const GROUP_ID: u32 = 1;
/// Index of the flow filter for the benchmark's service. The filter is a bitmap of flow hashes. It
/// lets the eBPF program skip the flow table lookup for untracked flows.
const TRACKED_FLOW_FILTER_INDEX: u32 = 0;
pub(super) const SYN: u8 = 0x02;
pub(super) const ACK: u8 = 0x10;
/// XDP actions: `XDP_PASS` hands the packet to user space, and `XDP_TX` sends it out of the port it
/// arrived on.
pub(super) const XDP_PASS: u32 = 2;
pub(super) const XDP_TX: u32 = 3;

/// Measures all modes for each flow count in `flows`, which is a subset of [`FLOW_COUNTS`]. Each
/// measurement has `runs` rounds of `packets` packets.
///
/// # Errors
/// Fails if the kernel rejects the eBPF program or the program does not forward the packets.
pub fn measure_all_forwarding_modes(flows: &[u32], runs: usize, packets: u32) -> Result<Vec<BenchResult>> {
    let harness = EbpfTestHarness::load()?;
    let mut lines = measure_clock_helper_cost(&harness, runs, packets)?;
    for (mode, v6) in [
        (Mode::Dsr, false),
        (Mode::Dsr, true),
        (Mode::NatTransparent, false),
        (Mode::NatTransparent, true),
        (Mode::Nat, false),
        (Mode::Nat, true),
    ] {
        for in_transition in [false, true] {
            // Full NAT tracks every flow, so a Maglev table transition does not affect its cost.
            if mode == Mode::Nat && in_transition {
                continue;
            }
            let loaded = EbpfProgramUnderBenchmark::new(mode, v6, in_transition)?;
            lines.extend(loaded.measure_cost_per_packet(&harness, flows, runs, packets)?);
        }
    }
    Ok(lines)
}

/// Measures an empty eBPF program, and the additional cost of each clock helper.
fn measure_clock_helper_cost(
    harness: &EbpfTestHarness,
    runs: usize,
    packets: u32,
) -> Result<Vec<BenchResult>> {
    let frame = [0; 96];
    let names = ["clock_boot", "clock_monotonic", "clock_coarse", "clock_jiffies"];
    let (mut floors, mut values) = (Vec::new(), vec![Vec::new(); names.len()]);
    for _ in 0..runs {
        let floor = f64::from(harness.run("nothing", &frame, packets)?.mean_duration_ns);
        floors.push(floor);
        for (name, values) in names.iter().zip(&mut values) {
            values.push(f64::from(harness.run(name, &frame, packets)?.mean_duration_ns) - floor);
        }
    }
    let mut lines = vec![BenchResult::new(format!("{METRIC_PREFIX}/empty_program"), "ns", &floors, None)];
    for (name, values) in names.iter().zip(&values) {
        lines.push(BenchResult::new(format!("{METRIC_PREFIX}/{name}"), "ns", values, None));
    }
    Ok(lines)
}

/// A loaded eBPF program with an installed forwarding plan.
pub(super) struct EbpfProgramUnderBenchmark {
    ebpf_program: LoadedEbpfProgram,
    flow_events: Mutex<FlowEventConsumer>,
    engine: Engine,
    forwarding_mode: Mode,
    is_ipv6: bool,
    has_two_maglev_tables: bool,
}

impl EbpfProgramUnderBenchmark {
    /// Loads the eBPF program with one service of 100 backends in `mode`.
    pub(super) fn new(mode: Mode, v6: bool, in_transition: bool) -> Result<EbpfProgramUnderBenchmark> {
        EbpfProgramUnderBenchmark::with_capacity(
            mode,
            v6,
            in_transition,
            MapCapacities::default().initial_flows,
        )
    }

    /// Like `new`, but `first_flows` sets the initial capacity of the eBPF flow table.
    pub(super) fn with_capacity(
        mode: Mode,
        v6: bool,
        in_transition: bool,
        first_flows: u32,
    ) -> Result<EbpfProgramUnderBenchmark> {
        // Leave capacity for new flows in addition to the pre-populated ones.
        let flows = FLOW_COUNTS[3] + NEW_FLOWS_PER_ROUND;
        let sizes =
            MapCapacities { max_flows: flows, initial_flows: first_flows, ..MapCapacities::default() };
        let mut kernel = LoadedEbpfProgram::load(Hook::Xdp, sizes)?;
        let events =
            Mutex::new(kernel.take_flow_events().context("the flow event queue has already been taken")?);
        let maps = Arc::clone(kernel.maps());
        maps.set_port(Port::SERVICE, OWN_MAC, 1, 1500, 0);
        let lease = LeaseCell {
            group: u64::from(GROUP_ID) + 1,
            epoch: 1,
            answer_until: u64::MAX,
            forward_until: u64::MAX,
            misdirected: 0,
            handover_until: 0,
            reserved: [0; 2],
        };
        maps.leases().write(GROUP_ID, &lease);
        let service = PortConfig { mac: OWN_MAC, ifindex: 1, mtu: 1500, addresses: vec![], subnets: vec![] };
        let config = EngineConfig {
            service_interface: service,
            inside_interfaces: vec![],
            max_flows: 16,
            new_flows_per_second: 0,
            hash_seed: 1,
        };
        let mut engine = Engine::new(config, Arc::new(LeaseTable::new()));
        engine.install_plan(build_forwarding_plan(mode, v6, in_transition), BootTime(0))?;
        PlanWriter::new(Arc::clone(&maps))
            .install(&PlanSnapshot::from_engine(&engine), &FixedMacNextHopLookup([2, 0, 0, 1, 0, 1]))?;
        Ok(EbpfProgramUnderBenchmark {
            ebpf_program: kernel,
            flow_events: events,
            engine,
            forwarding_mode: mode,
            is_ipv6: v6,
            has_two_maglev_tables: in_transition,
        })
    }

    /// Inserts the flows in the given range into the flow table, if the mode would track them.
    pub(super) fn insert_flows(&self, flows: Range<u32>) -> Result<()> {
        let maps = self.ebpf_program.maps();
        let all = self.forwarding_mode == Mode::Nat;
        if !all && !self.has_two_maglev_tables {
            return Ok(());
        }
        let number = self.engine.service_state_index(0);
        let service = &self.engine.forwarding_tables().services()[0];
        let begun = BootTime(BootTime::now().0.saturating_sub(PRELOADED_FLOW_IDLE_TIME.as_nanos() as u64));
        for flow in flows {
            let (client, port) = client_endpoint(self.is_ipv6, flow);
            let hash = service.maglev_hash((client, port).into(), service.port);
            let slot = service.backends_for_hash(hash);
            let Some(backend) = slot.previous_table_backend.filter(|_| all || slot.has_backend_changed())
            else {
                continue;
            };
            if !all {
                maps.set_flow_filter_bit(TRACKED_FLOW_FILTER_INDEX, hash, true);
            }
            // Compute the SNAT port with the same hash as the real data path.
            let id = service.backends[usize::from(backend)].id;
            let from = hash::hash_for_snat(HASH_SEED, client, port, service.id, id);
            let snat_port = SNAT_PORT_MIN
                + hash::scale_to_range(from, u32::from(FIRST_UPPER_SNAT_PORT - SNAT_PORT_MIN)) as u16;
            let cell = FlowTableRecord {
                last_seen: begun.0,
                backend: self.engine.backend_state_index(0, backend),
                flags: abi::FLOW_STEADY | if all { abi::FLOW_BOUND } else { 0 },
                progress: ESTABLISHED_STATE_BITS,
                snat_port: snat_port.to_be_bytes(),
                snat: abi::wide(snat_address(self.is_ipv6)),
                client: abi::wide(client),
                service: number,
                client_port: port.to_be_bytes(),
                ..FlowTableRecord::zeroed()
            };
            maps.put_flow(&cell, None).context("failed to insert a flow into the eBPF flow table")?;
        }
        maps.set_service_flow_lookup_mode(
            number,
            FlowLookupMode::Enabled {
                all_flows_in_ebpf_table: true,
                filter_id: (!all).then_some(TRACKED_FLOW_FILTER_INDEX),
            },
        );
        Ok(())
    }

    /// Prepares a backend's reply packets to `flows` clients, and adds a route to those clients. In
    /// full NAT, the flows get consecutive SNAT ports, starting with the lowest port.
    pub(super) fn prepare_backend_reply_packets(&self, flows: u32) -> Result<Bench> {
        let maps = self.ebpf_program.maps();
        let any: IpAddr =
            if self.is_ipv6 { Ipv6Addr::UNSPECIFIED.into() } else { Ipv4Addr::UNSPECIFIED.into() };
        let router = Hop::Known { port: Port::SERVICE, mac: [2, 0, 0, 1, 0, 2], on_link: false };
        maps.put_route(MAIN_ROUTE_TABLE, any, 0, router)?;
        maps.write_route_summary(MAIN_ROUTE_TABLE, [(&(any, 0), &router)].into_iter());
        let (backend, snat) = (host_address(self.is_ipv6, 10, 1001), snat_address(self.is_ipv6));
        if self.forwarding_mode != Mode::Nat {
            let frame = build_tcp_frame((backend, 80), client_endpoint(self.is_ipv6, 0), ACK);
            return Ok(Bench { back: 1, frame, ..client_tcp_traffic_params(self.is_ipv6, ACK, flows) });
        }
        for flow in 0..flows {
            let (client, port) = client_endpoint(self.is_ipv6, flow);
            let snat_port = SNAT_PORT_MIN + flow as u16;
            let cell = FlowTableRecord {
                last_seen: BootTime::now().0,
                backend: self.engine.backend_state_index(0, 0),
                flags: abi::FLOW_STEADY | abi::FLOW_BOUND,
                progress: ESTABLISHED_STATE_BITS,
                snat_port: snat_port.to_be_bytes(),
                snat: abi::wide(snat),
                client: abi::wide(client),
                service: self.engine.service_state_index(0),
                client_port: port.to_be_bytes(),
                ..FlowTableRecord::zeroed()
            };
            let name = BackendKey {
                protocol: 6,
                backend_address: backend,
                backend_port: 80,
                snat_address: snat,
                snat_port,
            };
            maps.put_flow(&cell, Some(&name)).context("failed to insert a flow into the eBPF flow table")?;
        }
        let frame = build_tcp_frame((backend, 80), (snat, SNAT_PORT_MIN), ACK);
        Ok(Bench { back: 1, frame, ..client_tcp_traffic_params(self.is_ipv6, ACK, flows) })
    }

    /// Returns the descriptor of the eBPF program.
    pub(super) fn program_fd(&self) -> Result<std::os::fd::BorrowedFd<'_>> {
        Ok(self.ebpf_program.program_fd()?)
    }

    /// Makes the eBPF program create at least `flows` new full NAT flows, and removes them again.
    /// Returns the nanoseconds per flow.
    fn measure_flow_creation(&self, harness: &EbpfTestHarness, flows: u32) -> Result<f64> {
        let mut made = 0;
        let (mut floor, mut cost, mut slices) = (0.0, 0.0, 0);
        while made < flows {
            // Each SYN comes from a different client that has no flow yet.
            let bench = Bench {
                frame: syn_from_new_client(self.is_ipv6),
                ..client_tcp_traffic_params(self.is_ipv6, SYN, 1 << 31)
            };
            floor += time_program_and_check_action(
                harness,
                &bench,
                harness.program("nothing")?,
                NEW_FLOWS_PER_BATCH,
                XDP_TX,
            )?;
            self.allow_new_flows(u64::from(NEW_FLOWS_PER_BATCH))?;
            cost += time_program_and_check_action(
                harness,
                &bench,
                self.program_fd()?,
                NEW_FLOWS_PER_BATCH,
                XDP_TX,
            )?;
            slices += 1;
            let taken = self.remove_new_flows()?;
            ensure!(
                taken == NEW_FLOWS_PER_BATCH as usize,
                "{taken} flows were created by {NEW_FLOWS_PER_BATCH} SYNs, expected one per SYN"
            );
            made += NEW_FLOWS_PER_BATCH;
        }
        Ok((cost - floor) / f64::from(slices))
    }

    /// Allows the eBPF program to create `flows` more flows on each CPU, and grows the flow table
    /// as the data path would.
    pub(super) fn allow_new_flows(&self, flows: u64) -> Result<()> {
        let maps = self.ebpf_program.maps();
        while maps.grow_flow_table() != FlowTableGrowthStatus::Idle {}
        self.flow_events.lock().unwrap_or_else(PoisonError::into_inner).set_flow_quota_of_each_cpu(flows);
        Ok(())
    }

    /// Removes the newly created flows from the eBPF maps and returns their number.
    fn remove_new_flows(&self) -> Result<usize> {
        let mut made = Vec::new();
        self.flow_events
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .drain_events(usize::MAX, |event| made.push(*event));
        let maps = self.ebpf_program.maps();
        for event in &made {
            ensure!(
                maps.remove_flow(&event.flow, None),
                "a newly created flow is missing from the flow table"
            );
        }
        Ok(made.len())
    }

    fn measure_cost_per_packet(
        &self,
        harness: &EbpfTestHarness,
        numbers: &[u32],
        runs: usize,
        packets: u32,
    ) -> Result<Vec<BenchResult>> {
        let mut lines = Vec::new();
        let mode = match self.forwarding_mode {
            Mode::Dsr => "dsr",
            Mode::Nat => "nat",
            Mode::NatTransparent => "nat_transparent",
            Mode::Tunnel(_) => "tunnel",
        };
        let family = if self.is_ipv6 { "v6" } else { "v4" };
        let state = if self.has_two_maglev_tables { "in_transition" } else { "steady" };
        let mut known = 0;
        for &flows in numbers {
            self.insert_flows(known..flows)?;
            known = flows;
            let full = |kind: &str| format!("{METRIC_PREFIX}/{mode}_{family}/{state}/{kind}/{flows}");
            // A SYN whose flow must be tracked is passed to the user-space engine.
            let kinds: &[(&str, u8, u32)] = match (self.forwarding_mode, self.has_two_maglev_tables) {
                (Mode::Nat, _) => &[("established", ACK, XDP_TX), ("new_goes_up", SYN, XDP_PASS)],
                (_, false) => &[("established", ACK, XDP_TX), ("new", SYN, XDP_TX)],
                (_, true) => &[("established", ACK, XDP_TX)],
            };
            // In full NAT, measure SYNs separately from the packets of established flows.
            // Interleaved SYNs would evict the established flows from the CPU caches. The report
            // does not need a ratio between the two results.
            let together = if self.forwarding_mode == Mode::Nat { 1 } else { kinds.len() };
            let mut values = Vec::new();
            for kinds in kinds.chunks(together) {
                let kinds: Vec<_> = kinds
                    .iter()
                    .map(|(_, flags, expected)| {
                        (client_tcp_traffic_params(self.is_ipv6, *flags, flows), *expected)
                    })
                    .collect();
                values.extend(self.measure_ns_per_packet_interleaved(harness, &kinds, runs, packets)?);
            }
            for ((kind, ..), costs) in kinds.iter().zip(&values) {
                let peer = (*kind == "new").then(|| (full("established"), values[0].as_slice()));
                lines.push(BenchResult::new(full(kind), "ns", costs, peer));
            }
            if self.forwarding_mode == Mode::Nat {
                let mut values = Vec::new();
                for _ in 0..runs {
                    values.push(self.measure_flow_creation(harness, packets.min(NEW_FLOWS_PER_ROUND))?);
                }
                lines.push(BenchResult::new(full("new"), "ns", &values, None));
            }
        }
        Ok(lines)
    }

    /// Warms up by sending one packet per flow. This repeats until the flow cache is large enough
    /// for all flows. The result models established flows that have been active for a while.
    pub(super) fn warm_up(&self, harness: &EbpfTestHarness, bench: Bench, expected: u32) -> Result<()> {
        loop {
            time_program_and_check_action(harness, &bench, self.program_fd()?, bench.flows, expected)?;
            if !self.ebpf_program.maps().resize_flow_cache() {
                return Ok(());
            }
        }
    }

    /// Measures each of `kinds` (a packet and its expected XDP action) in `runs` rounds of
    /// `packets` packets each. Returns the nanoseconds per packet, indexed by kind and round.
    ///
    /// A round's result is the median of [`TIMED_BATCHES_PER_ROUND`] slices, in which all kinds alternate.
    /// Slow periods of the machine then affect all kinds equally, which makes their ratios
    /// meaningful.
    pub(super) fn measure_ns_per_packet_interleaved(
        &self,
        harness: &EbpfTestHarness,
        kinds: &[(Bench, u32)],
        runs: usize,
        packets: u32,
    ) -> Result<Vec<Vec<f64>>> {
        let slice = packets / TIMED_BATCHES_PER_ROUND;
        let mut values = vec![Vec::new(); kinds.len()];
        let mut sent = 0;
        for (bench, expected) in kinds {
            self.warm_up(harness, *bench, *expected)?;
        }
        for _ in 0..runs {
            let mut costs = vec![Vec::new(); kinds.len()];
            for _ in 0..TIMED_BATCHES_PER_ROUND {
                for ((bench, expected), costs) in kinds.iter().zip(&mut costs) {
                    // Continue the packet sequence of the previous batch, so that even small
                    // batches eventually cover all flows.
                    let bench = Bench { runs: sent, ..*bench };
                    let floor = time_program_and_check_action(
                        harness,
                        &bench,
                        harness.program("nothing")?,
                        slice,
                        XDP_TX,
                    )?;
                    costs.push(
                        time_program_and_check_action(harness, &bench, self.program_fd()?, slice, *expected)?
                            - floor,
                    );
                }
                sent += u64::from(slice);
            }
            for (values, costs) in values.iter_mut().zip(&costs) {
                values.push(median(costs));
            }
        }
        Ok(values)
    }
}

/// Runs `program` on `packets` packets, checks that it returns `expected`, and returns the
/// nanoseconds per packet.
pub(super) fn time_program_and_check_action(
    harness: &EbpfTestHarness,
    bench: &Bench,
    program: std::os::fd::BorrowedFd<'_>,
    packets: u32,
    expected: u32,
) -> Result<f64> {
    let (ns, action) = time_program(harness, bench, program, packets)?;
    ensure!(action == expected, "the program returned {action} instead of {expected}");
    Ok(ns)
}

/// Runs `program` on `packets` packets. Returns the nanoseconds per packet and the XDP action for
/// the last packet.
pub(super) fn time_program(
    harness: &EbpfTestHarness,
    bench: &Bench,
    program: std::os::fd::BorrowedFd<'_>,
    packets: u32,
) -> Result<(f64, u32)> {
    harness.configure_benchmark(program, bench)?;
    let ran = harness.run("vary", &bench.frame, packets)?;
    Ok((f64::from(ran.mean_duration_ns), ran.action))
}

/// Returns the number of packets for a round that takes about `time`.
pub fn packet_count_for_duration(time: Duration) -> u32 {
    (time.as_nanos() / 500).clamp(10_000, 5_000_000) as u32
}

fn host_address(v6: bool, net: u8, host: u32) -> IpAddr {
    if v6 {
        let net = u16::from(net);
        Ipv6Addr::new(0xfd00, 0, 0, net, 0, 0, (host >> 16) as u16, host as u16).into()
    } else {
        let [_, b, c, d] = host.to_be_bytes();
        Ipv4Addr::new(net, b, c, d).into()
    }
}

fn vip(v6: bool) -> IpAddr {
    host_address(v6, 10, 100)
}

fn snat_address(v6: bool) -> IpAddr {
    host_address(v6, 10, 101)
}

/// Returns the client address and port of the flow with the index `flow`. It must match the packet
/// generator `vary` in `packet/bpf/harness.c`.
fn client_endpoint(v6: bool, flow: u32) -> (IpAddr, u16) {
    (host_address(v6, 9, 1 + flow / 50_000), (1024 + flow % 50_000) as u16)
}

fn build_forwarding_plan(mode: Mode, v6: bool, in_transition: bool) -> ForwardingPlan {
    let group = GroupPlan {
        id: GROUP_ID,
        name: "g".to_owned(),
        vips: vec![vip(v6)],
        inside_vips: vec![],
        snat_addresses: vec![snat_address(v6)],
        gateways: Vec::new(),
        backend_addresses: Vec::new(),
        all_active: false,
        local_delivery: None,
    };
    let backend = |n| BackendPlan {
        id: n,
        name: format!("be{n}"),
        address: host_address(v6, 10, 1000 + n),
        port: 80,
        weight: u32::from(!(in_transition && n == 1)),
        previous_maglev_weight: 1,
        alive: true,
        dead_policy: None,
        hashed_address: None,
        is_removed_from_config: false,
    };
    let service = ServicePlan {
        id: 1,
        name: "s".to_owned(),
        group_id: GROUP_ID,
        vip: vip(v6),
        port: 80,
        last_port: None,
        protocol: Protocol::Tcp,
        mode,
        scheduler: Scheduler::Maglev,
        dead_backend_policy: DeadBackendPolicy::Reset,
        track_udp: true,
        track_tcp: false,
        persistence: None,
        tcp_idle_timeout: Duration::from_secs(900),
        udp_idle_timeout: Duration::from_secs(30),
        backends: (1..=BACKEND_COUNT).map(backend).collect(),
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
    };
    ForwardingPlan { revision: 1, groups: vec![group], services: vec![service] }
}

/// Returns a SYN from the first client that has no pre-populated flow.
fn syn_from_new_client(v6: bool) -> [u8; 96] {
    let mut frame = tcp_segment_of_first_flow(v6, SYN);
    // Use a client address that differs from those of all preloaded flows.
    frame[if v6 { 35 } else { 27 }] = 0x80;
    frame
}

/// Returns the harness parameters for client TCP segments spread over `flows` flows.
pub(super) fn client_tcp_traffic_params(v6: bool, flags: u8, flows: u32) -> Bench {
    Bench { runs: 0, flows, v4: u16::from(!v6), back: 0, frame: tcp_segment_of_first_flow(v6, flags) }
}

/// Returns a TCP segment of the first flow.
fn tcp_segment_of_first_flow(v6: bool, flags: u8) -> [u8; 96] {
    build_tcp_frame(client_endpoint(v6, 0), (vip(v6), 80), flags)
}

/// Builds a 96-byte frame with a TCP segment, addressed to the balancer's MAC address.
pub(super) fn build_tcp_frame(from: (IpAddr, u16), to: (IpAddr, u16), flags: u8) -> [u8; 96] {
    let mut frame = [0; 96];
    frame[..6].copy_from_slice(&OWN_MAC);
    frame[6..12].copy_from_slice(&[2, 0, 0, 0, 0, 1]);
    let l4 = match (from.0, to.0) {
        (IpAddr::V4(from), IpAddr::V4(to)) => {
            frame[12..14].copy_from_slice(&[0x08, 0x00]);
            frame[14..18].copy_from_slice(&[0x45, 0, 0, 82]);
            frame[22..24].copy_from_slice(&[64, 6]);
            frame[26..30].copy_from_slice(&from.octets());
            frame[30..34].copy_from_slice(&to.octets());
            34
        }
        (IpAddr::V6(from), IpAddr::V6(to)) => {
            frame[12..14].copy_from_slice(&[0x86, 0xdd]);
            frame[14] = 0x60;
            frame[18..22].copy_from_slice(&[0, 42, 6, 64]);
            frame[22..38].copy_from_slice(&from.octets());
            frame[38..54].copy_from_slice(&to.octets());
            54
        }
        _ => unreachable!("both addresses belong to the same family"),
    };
    frame[l4..l4 + 2].copy_from_slice(&from.1.to_be_bytes());
    frame[l4 + 2..l4 + 4].copy_from_slice(&to.1.to_be_bytes());
    frame[l4 + 12] = 5 << 4;
    frame[l4 + 13] = flags;
    frame
}
