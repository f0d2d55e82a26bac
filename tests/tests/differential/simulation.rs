//! Runs one random scenario on both sides: a reference engine alone, and the eBPF program with a
//! second engine as its slow path.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use komainu_lab::cluster::wait_for;
use komainu_packet::drops::Reason;
use komainu_packet::engine::{
    Admission, Engine, EngineConfig, FrameMut, Port, Verdict, compile_forwarding_tables,
};
use komainu_packet::flow::{BackendKey, FlowKey};
use komainu_packet::hash;
use komainu_packet::lane::kernel::abi::{self, Config, LeaseCell, Plain, Punt, Tally};
use komainu_packet::lane::kernel::flow_table::{
    EbpfFlowTableWriter, FlowEventConsumer, FlowTableGrowthStatus,
};
use komainu_packet::lane::kernel::maps::BpfMaps;
use komainu_packet::lane::kernel::plan::{PlanSnapshot, PlanWriter};
use komainu_packet::lane::kernel::program::{Hook, LoadedEbpfProgram, MapCapacities};
use komainu_packet::lane::kernel::sys::TestRunResult;
use komainu_packet::lane::{ConnectionProgress, Counters, FlowFilter, FlowInfo};
use komainu_packet::lease::{Lease, LeaseTable};
use komainu_packet::plan::{DeadBackendPolicy, ForwardingPlan, Mode, Protocol, Scheduler};
use komainu_packet::tables::{ForwardingTables, HASH_SEED, Service};
use komainu_packet::time::BootTime;
use komainu_packet::wire::{FrameSummary, NetworkLayer, ParsedIpHeaders, dissect};
use komainu_tests::kit::Rng;

use crate::build::{self, GROUP_IDS, INSIDE_MAC, ServiceSpec};
use crate::frames::{self, ForwardedPacket};
use crate::network::{DATA_PATH_PORTS, SimulatedNextHops, port_config, write_next_hops};
use crate::random_services::{build_plan_with_client_settings, mutate_service, random_service};
use crate::slow_path_rules::{self, SlowPathFrameContext};

/// Time limit for one growth of the flow table on a busy machine.
const GROWTH_TIMEOUT: Duration = Duration::from_secs(30);

/// Capacity of the flow table. It is small so that flows evict each other.
const MAX_FLOWS: usize = 64;
/// The eBPF maps have one state entry per backend. One test scenario uses at most this many
/// entries.
const MAX_BACKEND_STATE_ENTRIES: u32 = 1024;
const FLOW_ESTIMATE_WINDOW_NS: u64 = 3_000_000_000;

pub struct Simulation {
    ebpf_hook: Hook,
    ebpf_program: LoadedEbpfProgram,
    /// Whether `BPF_PROG_TEST_RUN` can verify the device checksum of a frame on this kernel.
    verifies_checksums: bool,
    maps: Arc<BpfMaps>,
    flow_events: FlowEventConsumer,
    plan_writer: PlanWriter,
    lease_table: Arc<LeaseTable>,
    reference_engine: Engine,
    slow_path_engine: Engine,
    mtus: [u32; 3],
    service_specs: Vec<ServiceSpec>,
    plan: ForwardingPlan,
    plan_revision: u64,
    admissions: HashMap<u32, Admission>,
    forwarded_packets: Vec<ForwardedPacket>,
    clients_with_data_in_syn: BTreeSet<SocketAddr>,
    /// The clients whose connection has moved to another backend, and whose next SYN has not been forwarded.
    moved_clients: BTreeSet<SocketAddr>,
    /// The generation of each backend state slot. When a slot gets a new generation, its eBPF
    /// counters are reset.
    backend_generations: HashMap<u32, u32>,
    seed: u64,
    frame_count: u64,
    ebpf_counters: Tally,
    initial_ebpf_counters: Tally,
    /// The maximum age of the eBPF program's cached clock readings, in nanoseconds.
    max_cached_clock_age_ns: u64,
    /// Until this time, in nanoseconds, the eBPF program and the user-space engine may report
    /// different active flow counts. Both estimate the count per time window. The counts can differ
    /// after the two have read the clock in different windows.
    flow_counts_may_differ_until_ns: u64,
    /// The number of flow cache entries at the end of each scenario, summed over all scenarios.
    flow_cache_entry_total: usize,
    /// The number of frames with each outcome.
    outcome_counts: BTreeMap<String, u64>,
    /// The number of frames with each outcome, for port range services only.
    port_range_outcome_counts: BTreeMap<String, u64>,
}

fn new_engine(leases: &Arc<LeaseTable>, mtus: [u32; 3]) -> Engine {
    let config = EngineConfig {
        service_interface: port_config(Port::SERVICE, mtus[0]),
        inside_interfaces: vec![port_config(Port::INSIDE, mtus[1]), port_config(Port::ALL[2], mtus[2])],
        max_flows: MAX_FLOWS,
        new_flows_per_second: 10_000_000,
        hash_seed: 7,
    };
    Engine::new(config, Arc::clone(leases))
}

/// Returns whether the frame is a UDP datagram without a checksum. No receiver checks the device
/// checksum of such a frame.
fn is_udp_without_checksum(frame: &[u8]) -> bool {
    let (protocol, sum) = if frame[14] >> 4 == 4 { (23, 40) } else { (20, 60) };
    frame[protocol] == 17 && frame.get(sum..sum + 2) == Some(&[0, 0])
}

impl Simulation {
    pub fn new(hook: Hook) -> Simulation {
        // Start with a tiny capacity so that the flow maps grow during the test.
        let (flows, first_flows) = (4 * MAX_FLOWS as u32, 2);
        let sizes = MapCapacities {
            max_flows: flows,
            initial_flows: first_flows,
            preallocated_flows: 0,
            ..MapCapacities::default()
        };
        let mut kernel = LoadedEbpfProgram::load(hook, sizes).unwrap_or_else(|e| panic!("{e}"));
        let events = kernel.take_flow_events().unwrap();
        let maps = Arc::clone(kernel.maps());
        write_next_hops(&maps);
        let own = DATA_PATH_PORTS.map(|p| port_config(p, 0).addresses);
        maps.set_host_addresses(own.iter().flatten().map(|(a, _)| *a)).unwrap();
        let leases = Arc::new(LeaseTable::new());
        let maps_slack = maps.config().slack;
        Simulation {
            ebpf_hook: hook,
            verifies_checksums: hook == Hook::Tc && kernel.test_run_checksum_complete(&[0; 64], None).is_ok(),
            plan_writer: PlanWriter::new(Arc::clone(&maps)),
            reference_engine: new_engine(&leases, [1500; 3]),
            slow_path_engine: new_engine(&leases, [1500; 3]),
            ebpf_counters: maps.total_counters(),
            initial_ebpf_counters: maps.total_counters(),
            ebpf_program: kernel,
            maps,
            flow_events: events,
            lease_table: leases,
            mtus: [1500; 3],
            service_specs: Vec::new(),
            plan: ForwardingPlan::default(),
            plan_revision: 0,
            admissions: HashMap::new(),
            forwarded_packets: Vec::new(),
            clients_with_data_in_syn: BTreeSet::new(),
            moved_clients: BTreeSet::new(),
            backend_generations: HashMap::new(),
            seed: 0,
            frame_count: 0,
            max_cached_clock_age_ns: maps_slack,
            flow_counts_may_differ_until_ns: 0,
            flow_cache_entry_total: 0,
            outcome_counts: BTreeMap::new(),
            port_range_outcome_counts: BTreeMap::new(),
        }
    }

    /// Starts a new scenario, with no flows and new random services.
    pub fn begin_scenario(&mut self, seed: u64, rng: &mut Rng) {
        (self.seed, self.frame_count) = (seed, 0);
        // In a quarter of the scenarios, disable the eBPF program's timestamp cache. This simulates
        // a machine on which the age of a cached timestamp is unknown.
        self.maps.set_max_cached_clock_age(if rng.one_in_n_chance(4) {
            0
        } else {
            self.max_cached_clock_age_ns
        });
        // Disable the rate limit on packets for closed ports, because frames arrive here faster
        // than the user-space engine would answer them.
        self.maps.set_closed_port_packet_limit(u64::MAX);
        self.maps.set_flow_cache_insert_delay(Duration::from_nanos(if rng.one_in_n_chance(4) {
            134_000_000
        } else {
            0
        }));
        self.mtus = DATA_PATH_PORTS.map(|_| rng.choose(&[1500, 1500, 1280]));
        self.reference_engine = new_engine(&self.lease_table, self.mtus);
        self.slow_path_engine = new_engine(&self.lease_table, self.mtus);
        // Frames follow each other too quickly for the real limit, so either every repeated SYN is a
        // retransmission or none is.
        let min_retransmission_time =
            rng.choose(&[Duration::ZERO, Duration::ZERO, Duration::from_secs(3600)]);
        self.reference_engine.set_min_syn_retransmission_time(min_retransmission_time);
        self.slow_path_engine.set_min_syn_retransmission_time(min_retransmission_time);
        self.flow_cache_entry_total += self.maps.count_flow_cache_entries();
        self.maps.clear_flows().unwrap();
        for number in 0..MAX_BACKEND_STATE_ENTRIES {
            self.maps.reset_backend_counters(number);
        }
        self.initial_ebpf_counters = self.maps.total_counters();
        self.ebpf_counters = self.initial_ebpf_counters;
        self.slow_path_engine.set_flow_cache(Box::new(EbpfFlowTableWriter::new(Arc::clone(&self.maps))));
        self.forwarded_packets.clear();
        self.clients_with_data_in_syn.clear();
        self.moved_clients.clear();
        self.backend_generations.clear();
        self.flow_counts_may_differ_until_ns = 0;
        loop {
            let services = 1 + rng.random_below(4);
            self.service_specs = (0..services).map(|n| random_service(rng, n as u8)).collect();
            if compile_forwarding_tables(build::build_plan(self.plan_revision, &self.service_specs), None)
                .is_ok()
            {
                break;
            }
        }
        for group in GROUP_IDS {
            self.set_lease(group, true, true);
        }
    }

    pub fn randomise_vip_group_lease(&mut self, rng: &mut Rng) {
        let group = rng.choose(&GROUP_IDS);
        let held = !rng.one_in_n_chance(7);
        self.set_lease(group, held && !rng.one_in_n_chance(4), held);
    }

    fn set_lease(&self, group: u32, answer: bool, forward: bool) {
        let until = |may| if may { u64::MAX } else { 0 };
        let (answer_until, forward_until) = (until(answer), until(forward));
        let lease = Lease {
            ownership_epoch: 1,
            arp_reply_until: BootTime(answer_until),
            forward_until: BootTime(forward_until),
        };
        self.lease_table.set(group, lease);
        let group = u64::from(group) + 1;
        let cell = LeaseCell {
            group,
            epoch: 1,
            answer_until,
            forward_until,
            misdirected: 0,
            handover_until: 0,
            reserved: [0; 2],
        };
        assert!(self.maps.leases().write(group as u32 - 1, &cell));
    }

    /// Changes backend health, weights or services, and installs the new forwarding plan on both
    /// sides.
    pub fn mutate_and_install_forwarding_plan(&mut self, rng: &mut Rng) {
        if self.frame_count > 0 {
            for spec in &mut self.service_specs {
                mutate_service(rng, spec);
            }
            if rng.one_in_n_chance(6) {
                let n = rng.random_below(self.service_specs.len() as u64) as usize;
                self.service_specs[n] = random_service(rng, n as u8);
            }
        }
        self.plan_revision += 1;
        let plan = build_plan_with_client_settings(self.plan_revision, &self.service_specs);
        let Ok(tables) =
            compile_forwarding_tables(plan.clone(), Some(self.slow_path_engine.forwarding_tables()))
        else {
            return;
        };
        self.plan = plan;
        let tables = Arc::new(tables);
        let now = BootTime::now();
        self.reference_engine.swap_forwarding_tables(Arc::clone(&tables), now);
        self.slow_path_engine.swap_forwarding_tables(tables, now);
        let backends = self.plan.services.iter().flat_map(|service| &service.backends);
        let admissions = [Admission::Full, Admission::Trial, Admission::Excluded];
        let admissions: HashMap<u32, Admission> =
            backends.map(|backend| (backend.id, admissions[rng.weighted_index(&[10, 1, 2])])).collect();
        self.reference_engine.set_admissions(&admissions);
        self.slow_path_engine.set_admissions(&admissions);
        self.admissions = admissions;
        let snapshot = PlanSnapshot::from_engine(&self.slow_path_engine);
        for (number, _) in snapshot.backends() {
            let life = self.slow_path_engine.backend_state_generation(number);
            if self.backend_generations.insert(number, life) != Some(life) {
                self.maps.reset_backend_counters(number);
            }
        }
        let installed = self.plan_writer.install(&snapshot, &SimulatedNextHops).unwrap();
        assert_eq!(installed.services_over_capacity, 0, "the maps should have capacity for the whole plan");
        self.plan_writer.network_trees().free_unused(self.slow_path_engine.forwarding_tables());
    }

    /// Sends one random frame through the eBPF program and the reference engine, and compares the
    /// results.
    pub fn compare_random_frame(&mut self, rng: &mut Rng) {
        let mut frame =
            frames::random_frame(rng, &self.plan, &self.forwarded_packets, self.ebpf_hook == Hook::Tc);
        self.frame_count += 1;
        // In three of sixteen histories, one interface has only generic XDP.
        let generic_port =
            DATA_PATH_PORTS.get((self.seed % 16) as usize).copied().filter(|_| self.ebpf_hook == Hook::Xdp);
        let unreachable_port = generic_port.filter(|port| *port != frame.data_path_port);
        for port in DATA_PATH_PORTS {
            // With `BPF_PROG_TEST_RUN`, every frame arrives on interface index 1.
            let ifindex = if port == frame.data_path_port { 1 } else { 1000 + u32::from(port.number()) };
            let config = port_config(port, self.mtus[port.index()]);
            self.maps.set_port(port, config.mac, ifindex, config.mtu, 2000);
            self.maps.set_xdp_generic(port, generic_port == Some(port));
        }
        let facts_before = self.flow_state_for_frame(&frame.bytes);
        // Only an engine that shares a flow with the program drops a duplicate of its SYN with data, because
        // only then can the duplicate be overtaken. The engine's own tests and the bad links cover that rule.
        let sender = slow_path_rules::sender_of_syn_with_data(&frame.bytes);
        let is_repeated = sender.is_some_and(|client| !self.clients_with_data_in_syn.insert(client));
        if is_repeated && facts_before.is_offloaded_to_ebpf {
            return;
        }
        // The program learns of a move only from the flow on the new backend. If that flow is removed before
        // the client repeats its SYN, the program asks the scheduler, whereas the engine still prefers the
        // new backend. Both choices are valid, because no backend has accepted the connection.
        let syn_sender = slow_path_rules::sender_of_syn(&frame.bytes);
        let has_moved = syn_sender.is_some_and(|client| self.moved_clients.contains(&client));
        if has_moved && !facts_before.is_tracked {
            return;
        }
        // Do not send GSO packets to tunnel services. `BPF_PROG_TEST_RUN` cannot set the GSO type,
        // and without it the kernel refuses to encapsulate the packet.
        if matches!(facts_before.mode_and_direction, Some((Mode::Tunnel(_), _))) {
            frame.gso_size = 0;
        }
        let counted_before = self.reference_engine.counters(BootTime(0));
        let now = BootTime::now();
        self.flow_events.renew_cpu_flow_quotas(&mut self.slow_path_engine, now);

        let mut expected = frame.bytes.clone();
        let mut view = FrameMut { bytes: &mut expected, offload: frame.offload_metadata() };
        let verdict =
            self.reference_engine.process_frame(&mut view, frame.data_path_port, now, &SimulatedNextHops);
        let expected = engine_output_frame(&self.reference_engine, verdict, expected);

        let is_forwarded = matches!(verdict, Verdict::Forward { .. });
        self.update_moved_clients(syn_sender.filter(|_| is_forwarded));
        let ran = self.run_ebpf_program(
            &frame.bytes,
            frame.gso_size,
            self.verifies_checksums && is_forwarded && !is_udp_without_checksum(&frame.bytes),
        );
        if BootTime::now().0 / FLOW_ESTIMATE_WINDOW_NS
            != now.0.saturating_sub(self.max_cached_clock_age_ns) / FLOW_ESTIMATE_WINDOW_NS
        {
            self.flow_counts_may_differ_until_ns = now.0 + 3 * FLOW_ESTIMATE_WINDOW_NS;
        }
        let learned = self.flow_events.apply_events_to_engine(&mut self.slow_path_engine, usize::MAX, now);
        let tally = self.maps.total_counters();
        let moved = |now: &[u64], then: &[u64]| -> Vec<usize> {
            (0..now.len()).flat_map(|i| std::iter::repeat_n(i, (now[i] - then[i]) as usize)).collect()
        };
        let drops = moved(&tally.drops, &self.ebpf_counters.drops);
        let ups = moved(&tally.punts, &self.ebpf_counters.punts);
        self.ebpf_counters = tally;

        let what = || {
            format!(
                "history {} frame {} at {}: {} by {:?}: alone {verdict:?}, the program {:?} drops {drops:?} ups {:?}\nin {:02x?}\nalone {:02x?}\nprogram {:02x?}\nplan {:#?}",
                self.seed,
                self.frame_count,
                self.ebpf_hook.as_str(),
                FrameSummary(&frame.bytes),
                frame.data_path_port,
                ran.action,
                ups.iter().map(|&i| Punt::ALL[i]).collect::<Vec<_>>(),
                frame.bytes,
                expected,
                ran.frame,
                self.plan,
            )
        };
        let outcome = match (self.decode_action(ran.action), ups.first()) {
            (EbpfAction::Drop, _) => {
                let Verdict::Drop(reason) = verdict else {
                    panic!("only the program dropped the frame: {}", what())
                };
                assert_eq!(drops, [reason as usize], "{}", what());
                format!("drop {}", reason.as_str())
            }
            (EbpfAction::Transmit(back), None) => {
                let (Verdict::Forward { port, .. }
                | Verdict::Reply { port, .. }
                | Verdict::Encapsulated { port, .. }) = verdict
                else {
                    panic!("only the program sent the frame: {}", what())
                };
                assert!(drops.is_empty(), "{}", what());
                assert_ne!(Some(port), unreachable_port, "the kernel would drop the frame: {}", what());
                if !matches!(verdict, Verdict::Encapsulated { .. }) {
                    assert_eq!(ran.frame, expected, "{}", what());
                } else {
                    // Compare only up to the expected length, because the eBPF program may leave
                    // the inner packet's padding at the end of the frame.
                    assert_eq!(ran.frame[..expected.len()], expected, "{}", what());
                }
                if let Some(back) = back {
                    assert_eq!(back, port == frame.data_path_port, "{}", what());
                }
                match (verdict, facts_before.mode_and_direction) {
                    (Verdict::Reply { .. }, _) => "reply".to_owned(),
                    // Identical frames also prove that the eBPF program and the user-space engine
                    // chose the same SNAT address and port.
                    (_, Some((mode, true)))
                        if facts_before.would_create_flow && slow_path_rules::starts_flow(&frame.bytes) =>
                    {
                        format!("leave request {mode:?}, made{}", facts_before.client_setting)
                    }
                    (_, Some((mode, _))) if learned > 0 => format!("leave {mode:?}, changed"),
                    (_, Some((mode, true))) => format!("leave request {mode:?}"),
                    (_, Some((mode, false))) => format!("leave answer {mode:?}"),
                    (_, None) => "leave".to_owned(),
                }
            }
            (EbpfAction::Pass | EbpfAction::Transmit(_), up) => {
                assert_eq!(learned, 0, "a punted frame must not change any flow: {}", what());
                assert!(drops.is_empty() && ups.len() <= 1, "{}", what());
                assert_eq!(ran.frame, frame.bytes, "a punted frame must not be modified: {}", what());
                let class = match up {
                    Some(&up) => {
                        let up = Punt::ALL[up];
                        let after = self.reference_engine.counters(BootTime(0));
                        let facts =
                            facts_before.to_slow_path_context(&frame.bytes, verdict, &counted_before, &after);
                        let facts = SlowPathFrameContext { unreachable_port, ..facts };
                        assert!(
                            slow_path_rules::may_pass_to_user_space(up, &facts)
                                || matches!(up, Punt::TooBig)
                                    && slow_path_rules::is_fragmented_by_engine(verdict, &expected),
                            "the frame was punted unnecessarily: {}",
                            what()
                        );
                        format!("up {}", up.as_str())
                    }
                    None => {
                        assert!(
                            verdict == Verdict::NotOurs
                                || is_hidden_by_socket_filter(&frame.bytes)
                                || slow_path_rules::is_truncated_neighbour_discovery(&frame.bytes),
                            "only the program passed the frame to the kernel: {}",
                            what()
                        );
                        "pass".to_owned()
                    }
                };
                // The slow path engine processes the frame that the eBPF program passed to user
                // space.
                let mut bytes = frame.bytes.clone();
                let mut view = FrameMut { bytes: &mut bytes, offload: frame.offload_metadata() };
                let second = self.slow_path_engine.process_frame(
                    &mut view,
                    frame.data_path_port,
                    now,
                    &SimulatedNextHops,
                );
                self.slow_path_engine.publish_steady_flows();
                assert_eq!(second, verdict, "the slow path reached a different verdict: {}", what());
                let bytes = engine_output_frame(&self.slow_path_engine, second, bytes);
                assert_eq!(bytes, expected, "the slow path produced a different frame: {}", what());
                class
            }
        };
        let generated =
            |engine: &mut Engine| std::iter::from_fn(|| engine.poll_generated_frame()).collect::<Vec<_>>();
        let (history, number) = (self.seed, self.frame_count);
        assert_eq!(
            generated(&mut self.reference_engine),
            generated(&mut self.slow_path_engine),
            "history {history} frame {number}"
        );
        if facts_before.has_port_range {
            *self.port_range_outcome_counts.entry(outcome.clone()).or_default() += 1;
        }
        // Other CPUs may hold all records of the tiny flow table, so grow it as the daemon would.
        if outcome == "up note" {
            wait_for("the flow table to grow", GROWTH_TIMEOUT, || match self.maps.grow_flow_table() {
                FlowTableGrowthStatus::Idle => Ok(()),
                status => Err(format!("{status:?}")),
            })
            .unwrap();
        }
        *self.outcome_counts.entry(outcome).or_default() += 1;
        if let Verdict::Forward { .. } = verdict {
            self.record_forwarded_packet(&expected);
        }
        if self.frame_count.is_multiple_of(50) {
            self.compare_counters();
        }
    }

    /// Adds the clients that the last frame has moved, and removes the client whose SYN it has forwarded.
    fn update_moved_clients(&mut self, forwarded_syn_sender: Option<SocketAddr>) {
        let failures = self.reference_engine.take_failures();
        let moves = failures.iter().filter(|failure| failure.is_redispatched);
        self.moved_clients.extend(moves.map(|failure| failure.client));
        if let Some(client) = forwarded_syn_sender {
            self.moved_clients.remove(&client);
        }
    }

    /// Runs the eBPF program on a frame. If `summed` is set, the frame has a device checksum that
    /// the program must keep correct.
    fn run_ebpf_program(&self, frame: &[u8], gso_size: u16, summed: bool) -> TestRunResult {
        // A real device never delivers a frame without an Ethernet header.
        if frame.len() < 14 {
            let action = if self.ebpf_hook == Hook::Xdp { 2 } else { u32::MAX };
            return TestRunResult { action, frame: frame.to_vec(), mean_duration_ns: 0 };
        }
        let mut context = [0u8; 192];
        // Set `gso_segs` and `gso_size` in `struct __sk_buff`.
        context[164..168].copy_from_slice(&u32::from(gso_size > 0).to_ne_bytes());
        context[176..180].copy_from_slice(&u32::from(gso_size).to_ne_bytes());
        let context = (gso_size > 0).then_some(&context[..]);
        let ran = match summed {
            true => self.ebpf_program.test_run_checksum_complete(frame, context),
            false => self.ebpf_program.test_run(frame, context, 1),
        };
        match ran {
            Ok(ran) => ran,
            // The kernel refuses to build a socket buffer if the frame is too short for its IP
            // header. The EtherType determines the required length.
            Err(e) if self.ebpf_hook == Hook::Tc && frame.len() < 14 + 40 && e.raw_os_error() == Some(22) => {
                TestRunResult { action: u32::MAX, frame: frame.to_vec(), mean_duration_ns: 0 }
            }
            Err(e) => panic!("test run of {} bytes at {}: {e}", frame.len(), self.ebpf_hook.as_str()),
        }
    }

    fn decode_action(&self, action: u32) -> EbpfAction {
        match (self.ebpf_hook, action) {
            (Hook::Xdp, 1) | (Hook::Tc, 2) => EbpfAction::Drop,
            (Hook::Xdp, 2) | (Hook::Tc, u32::MAX) => EbpfAction::Pass,
            (Hook::Xdp, 3) => EbpfAction::Transmit(Some(true)),
            (Hook::Xdp, 4) => EbpfAction::Transmit(Some(false)),
            // At the tc hook, the return code does not identify the egress port. Only the source
            // MAC address identifies it.
            (Hook::Tc, 7) => EbpfAction::Transmit(None),
            (_, other) => panic!("the program returned {other}"),
        }
    }

    /// Records the endpoints of a forwarded packet so that a reply can be generated later.
    fn record_forwarded_packet(&mut self, frame: &[u8]) {
        let Ok(NetworkLayer::Ip(ip)) = dissect(frame).map(|d| d.network_layer) else { return };
        let (Some((src, dst)), Some(protocol)) = (ip.ports(), Protocol::from_number(ip.proto)) else {
            return;
        };
        self.forwarded_packets.push(ForwardedPacket {
            protocol,
            source: SocketAddr::new(ip.src, src),
            destination: SocketAddr::new(ip.dst, dst),
        });
        if self.forwarded_packets.len() > 64 {
            self.forwarded_packets.remove(0);
        }
    }

    fn flow_state_for_frame(&self, frame: &[u8]) -> FlowStateForFrame {
        let mut facts = FlowStateForFrame::default();
        let Ok(NetworkLayer::Ip(ip)) = dissect(frame).map(|d| d.network_layer) else { return facts };
        let (Some((src_port, dst_port)), Some(protocol)) = (ip.ports(), Protocol::from_number(ip.proto))
        else {
            return facts;
        };
        let tables = self.slow_path_engine.forwarding_tables();
        if let Some(index) = tables.find_service(ip.dst, dst_port, protocol) {
            self.fill_client_flow_state(
                &mut facts,
                tables,
                index,
                SocketAddr::new(ip.src, src_port),
                dst_port,
            );
        } else if tables.address_roles(ip.dst).is_some_and(|o| o.is_snat) {
            self.fill_snat_reply_flow_state(&mut facts, &ip, src_port, dst_port);
        } else if let Some((index, backend)) = tables.find_transparent_nat_backend(ip.src, src_port, protocol)
        {
            let port = tables.services()[usize::from(index)].destination_port_of_response(src_port);
            self.fill_client_flow_state(&mut facts, tables, index, SocketAddr::new(ip.dst, dst_port), port);
            // If flows are tracked, the eBPF program looks up the client's flow before it forwards
            // a reply.
            facts.must_be_tracked = false;
            facts.is_from_other_backend =
                facts.backend_state_index != Some(self.slow_path_engine.backend_state_index(index, backend));
            facts.mode_and_direction = Some((Mode::NatTransparent, false));
        }
        facts
    }

    fn fill_client_flow_state(
        &self,
        facts: &mut FlowStateForFrame,
        tables: &ForwardingTables,
        index: u16,
        client: SocketAddr,
        port: u16,
    ) {
        let service: &Service = &tables.services()[usize::from(index)];
        let number = self.slow_path_engine.service_state_index(index);
        let flow = FlowKey { service: service.id, port: service.flow_key_port(port), client };
        let trace = self
            .slow_path_engine
            .trace_backend_selection(&flow, BootTime(0))
            .expect("the service is in the plan");
        let slot = service.backends_for_hash(service.maglev_hash(client, port));
        let cell = self.maps.flow(&(&FlowKey { service: number, ..flow }).into());
        let steady = cell.is_some_and(|c| c.flags & abi::FLOW_STEADY != 0);
        let offloaded = cell.is_some_and(|c| c.flags & abi::FLOW_OFFLOADED != 0);
        let closing = offloaded && cell.is_some_and(|c| matches!(c.progress & 7, 2 | 3));
        let hashed = matches!(service.scheduler, Scheduler::Maglev | Scheduler::SourceIp);
        let is_stateful = matches!(service.scheduler, Scheduler::RoundRobin | Scheduler::LeastConn)
            && service.backends.iter().any(|b| b.alive && b.weight > 0);
        // A lease that forwards but does not answer ARP looks like that of a dead daemon.
        let may_lack_sync = (is_stateful || service.mode != Mode::Nat)
            && self.lease_table.get(service.group_id).arp_reply_until == BootTime(0);
        let gone = cell
            .and_then(|c| self.maps.backend(c.backend))
            .is_some_and(|b| b.flags & !abi::BACKEND_EXCLUDED != 3);
        *facts = FlowStateForFrame {
            mode_and_direction: Some((service.mode, true)),
            // The trace of a blocked client ends before the lookup, but replies still find its flow.
            is_tracked: (trace.is_tracked || service.blocks_client(client.ip())) && cell.is_some(),
            only_updates_last_seen: steady,
            must_be_tracked: service.tracks_all_flows || slot.has_backend_changed(),
            has_dead_backend: gone
                || service.backends.iter().any(|b| !b.alive)
                // The user-space engine rejects packets whose Maglev slot has no backend.
                || slot.current_backend.is_none() && service.dead_backend_policy == DeadBackendPolicy::Reset,
            is_offloaded_to_ebpf: offloaded,
            is_opening_in_changed_slot: !service.tracks_all_flows
                && cell.is_some_and(|c| c.progress & 7 == 0),
            would_create_flow: !trace.is_tracked || closing,
            has_port_range: service.last_port.is_some(),
            ebpf_creates_flows: (service.tracks_all_flows
                || slot.has_backend_changed() && service.protocol == Protocol::Tcp)
                && (hashed || is_stateful || service.persistence.is_some())
                && service.last_port.is_none(),
            may_need_engine_for_client: service.persistence.is_some() || may_lack_sync,
            is_denied: !service.allows_client(client.ip()),
            is_blocked: service.blocks_client(client.ip()),
            is_from_other_backend: false,
            backend_state_index: cell.map(|c| c.backend),
            client_setting: match (&service.persistence, &service.client_filter) {
                (Some(_), _) => " with persistence",
                (None, Some(_)) => " with an access list",
                (None, None) if service.scheduler == Scheduler::LeastConn => " by load",
                (None, None) if is_stateful => " in turn",
                (None, None) if !service.tracks_all_flows => " in a changed slot",
                (None, None) => "",
            },
            schedules_per_datagram: service.scheduler == Scheduler::PerDatagram,
            has_passive_checks: service.passive_checks,
            has_excluded_backend: (service.passive_checks
                || service.all_active && service.scheduler != Scheduler::SourceIp)
                && service.backends.iter().any(|b| {
                    self.admissions.get(&b.id).is_some_and(|admission| *admission != Admission::Full)
                }),
        };
        facts.would_create_flow &= facts.ebpf_creates_flows;
    }

    fn fill_snat_reply_flow_state(
        &self,
        facts: &mut FlowStateForFrame,
        ip: &ParsedIpHeaders,
        src_port: u16,
        dst_port: u16,
    ) {
        let name = BackendKey {
            protocol: ip.proto,
            backend_address: ip.src,
            backend_port: src_port,
            snat_address: ip.dst,
            snat_port: dst_port,
        };
        let cell = self.maps.flow_by_reply_tuple(&name);
        *facts = FlowStateForFrame {
            mode_and_direction: Some((Mode::Nat, false)),
            is_tracked: cell.is_some(),
            only_updates_last_seen: cell.is_some_and(|c| c.flags & abi::FLOW_STEADY != 0),
            must_be_tracked: true,
            has_dead_backend: false,
            is_offloaded_to_ebpf: cell.is_some_and(|c| c.flags & abi::FLOW_OFFLOADED != 0),
            has_port_range: cell.is_some_and(|c| c.service != abi::NOBODY && c.service >> 16 != 0),
            ..FlowStateForFrame::default()
        };
    }

    /// Asserts that the eBPF data path and the reference engine have the same counters and flows.
    pub fn compare_counters(&mut self) {
        let now = BootTime::now();
        let reference = self.reference_engine.counters(now);
        let maps = &self.maps;
        let mut slow_path = self
            .slow_path_engine
            .counters_including_ebpf_traffic(now, |number| maps.offloaded_traffic(number));
        for (i, counter) in slow_path.drops.iter_mut().enumerate() {
            counter.1 += self.ebpf_counters.drops[i] - self.initial_ebpf_counters.drops[i];
        }
        for (i, counter) in slow_path.events.iter_mut().enumerate() {
            counter.1 += self.ebpf_counters.events[i] - self.initial_ebpf_counters.events[i];
        }
        let mut reference: Counters = reference;
        if now.0 < self.flow_counts_may_differ_until_ns {
            for c in reference.backends.iter_mut().chain(&mut slow_path.backends) {
                c.active_flows = 0;
            }
        }
        // The tables behind these counts are lossy and differ between the two sides. The module
        // `progress` compares them for ordinary connections.
        for counters in [&mut reference, &mut slow_path] {
            counters.rejections.clear();
            for backend in &mut counters.backends {
                let (refused, redispatched) = (backend.progress.refused, backend.progress.redispatched);
                backend.progress = ConnectionProgress { refused, redispatched, ..Default::default() };
            }
        }
        assert_eq!(reference, slow_path, "history {} after frame {}", self.seed, self.frame_count);
        // Compare the flows too: backend, SNAT address and port, and state.
        let flows = |engine: &Engine| {
            let flows = engine.flows(&FlowFilter::default(), MAX_FLOWS, now).into_iter();
            let listed = flows.map(|f| (f.service, f.port, f.client, f.backend, f.snat, f.state));
            listed.collect::<BTreeSet<_>>()
        };
        assert_eq!(
            flows(&self.reference_engine),
            flows(&self.slow_path_engine),
            "history {} after frame {}",
            self.seed,
            self.frame_count
        );
        // Expired flows must leave no eBPF map entries behind.
        let remembered = usize::try_from(self.slow_path_engine.counters(now).flows).unwrap();
        let (flows, bound) = self.maps.count_flows();
        assert!(
            flows <= remembered && bound <= flows,
            "stale map entries: {bound} tuples and {flows} flows for {remembered} tracked flows"
        );
        self.check_flow_lookup_filters(now);
    }

    /// Checks each service's flow lookup filter, which lets the eBPF program skip the flow table
    /// lookup for untracked flows. The filter must match every tracked flow and have few false
    /// positives.
    fn check_flow_lookup_filters(&self, now: BootTime) {
        let tables = self.slow_path_engine.forwarding_tables();
        for (index, service) in (0..).zip(tables.services()) {
            let cell = self.maps.service(self.slow_path_engine.service_state_index(index)).unwrap();
            if cell.filter == 0 {
                continue;
            }
            let of_service = FlowFilter { service: Some(service.id), ..FlowFilter::default() };
            let flows = self.slow_path_engine.flows(&of_service, MAX_FLOWS, now);
            let hash = |f: &FlowInfo| {
                let protocol = service.protocol.number();
                hash::hash_flow(HASH_SEED, f.client.ip(), f.client.port(), service.vip, f.port, protocol)
            };
            let expected: BTreeSet<u16> = flows.iter().map(|f| (hash(f) >> 16) as u16).collect();
            let filter: BTreeSet<u16> = self.maps.flow_filter_hashes(cell.filter - 1).into_iter().collect();
            let what = || format!("history {} after frame {}", self.seed, self.frame_count);
            assert!(filter.is_superset(&expected), "{}: {filter:?} lacks some of {expected:?}", what());
            // Use the flow counter as the upper bound, because the flow list omits tracked flows
            // whose backend was removed.
            let remembered = self.slow_path_engine.counters(now).flows;
            assert!(!filter.is_empty() && filter.len() as u64 <= remembered, "{}: {filter:?}", what());
        }
    }

    /// Prints the number of frames per outcome, and asserts that every kind of outcome was covered.
    pub fn report_coverage(&self) {
        let total: u64 = self.outcome_counts.values().sum();
        println!("{}: {total} cases", self.ebpf_hook.as_str());
        for (outcome, n) in &self.outcome_counts {
            println!("  {n:>9}  {outcome}");
        }
        println!("  for port range services: {:?}", self.port_range_outcome_counts);
        for outcome in
            ["leave request Dsr", "leave request Nat", "leave request NatTransparent", "leave answer Nat"]
        {
            let n = self.port_range_outcome_counts.get(outcome).copied().unwrap_or(0);
            assert!(
                n * 2000 >= total,
                "too few cases of \"{outcome}\" for port range services: {n} of {total}"
            );
        }
        let count = |outcome: &str| {
            let of_kind = self.outcome_counts.iter().filter(|(o, _)| o.starts_with(outcome));
            of_kind.map(|(_, n)| n).sum::<u64>()
        };
        // For each outcome, the minimum number of frames per thousand that must have that outcome.
        let least = [
            ("leave", 150),
            ("leave request Dsr", 20),
            ("leave request Nat", 10),
            ("leave request Nat, made", 2),
            ("leave request Nat, made with persistence", 1),
            ("leave request Nat, made with an access list", 1),
            ("leave Nat, changed", 5),
            ("leave request Dsr, made", 1),
            ("leave request NatTransparent, made", 1),
            ("leave Dsr, changed", 1),
            ("leave NatTransparent, changed", 1),
            ("leave request NatTransparent", 10),
            ("leave request Tunnel(Ipip)", 2),
            ("leave request Tunnel(Gue)", 2),
            ("leave answer Nat", 5),
            ("leave answer NatTransparent", 5),
            ("reply", 5),
            ("pass", 20),
            ("drop no_lease", 10),
            ("drop no_service", 2),
            ("up closed", 2),
            ("drop no_backend", 5),
            ("up segment", 5),
            ("up flow", 5),
            ("up handshake", 2),
            ("up excluded", 1),
            ("up redirect", u64::from(self.ebpf_hook == Hook::Xdp)),
        ];
        for (outcome, least) in least {
            let n = count(outcome);
            assert!(n * 1000 >= least * total, "too few cases of \"{outcome}\": {n} of {total}");
        }
        assert!(
            self.flow_cache_entry_total as u64 * 1000 >= total,
            "too few flow cache entries: {} in {total} cases",
            self.flow_cache_entry_total
        );
        let has_compared_loads = self.outcome_counts.keys().any(|outcome| outcome.ends_with("made by load"));
        assert!(has_compared_loads, "the eBPF program has never run least_conn");
        // The eBPF program passes a new flow to user space when it cannot record the flow itself.
        // This has three causes: the eBPF maps have to grow, established flows nearly fill the flow
        // table, or a closing flow did not get its preferred SNAT port.
        let unwritten = count("up note");
        let written: u64 =
            self.outcome_counts.iter().filter(|(o, _)| o.contains(", made")).map(|(_, n)| n).sum();
        assert!(
            unwritten * 4 <= written,
            "{unwritten} frames were punted instead of creating a flow; {written} created one"
        );
    }
}

/// Returns the frame that the user-space engine sends for a verdict, or the first frame if there
/// are several.
fn engine_output_frame(engine: &Engine, verdict: Verdict, rewritten: Vec<u8>) -> Vec<u8> {
    match verdict {
        Verdict::Reply { .. } => engine.reply_frame().to_vec(),
        Verdict::Encapsulated { .. } => {
            engine.encapsulated_frames().next().map_or(Vec::new(), <[u8]>::to_vec)
        }
        _ => rewritten,
    }
}

enum EbpfAction {
    Drop,
    Pass,
    /// The frame is sent. The value tells whether it leaves through the ingress port; the tc hook
    /// does not report this.
    Transmit(Option<bool>),
}

#[derive(Default)]
struct FlowStateForFrame {
    /// The service's forwarding mode, and whether the packet is a request to the service.
    mode_and_direction: Option<(Mode, bool)>,
    is_tracked: bool,
    only_updates_last_seen: bool,
    must_be_tracked: bool,
    has_dead_backend: bool,
    /// Whether the flow is offloaded, which means that the eBPF program maintains its state.
    is_offloaded_to_ebpf: bool,
    is_opening_in_changed_slot: bool,
    /// Whether the eBPF program creates new flows for this service itself.
    ebpf_creates_flows: bool,
    may_need_engine_for_client: bool,
    is_denied: bool,
    is_blocked: bool,
    is_from_other_backend: bool,
    backend_state_index: Option<u32>,
    /// The suffix of the outcome's name if the service has persistence or an access list.
    client_setting: &'static str,
    /// Whether a SYN or a datagram would make the eBPF program create a flow.
    would_create_flow: bool,
    /// Whether the service listens on a port range.
    has_port_range: bool,
    schedules_per_datagram: bool,
    has_passive_checks: bool,
    has_excluded_backend: bool,
}

impl FlowStateForFrame {
    fn to_slow_path_context<'a>(
        &self,
        frame: &'a [u8],
        verdict: Verdict,
        before: &Counters,
        after: &Counters,
    ) -> SlowPathFrameContext<'a> {
        let moved = after.drops.iter().zip(&before.drops).map(|(a, b)| a.1 - b.1);
        let dropped: Vec<Reason> =
            moved.zip(Reason::ALL).filter(|(n, _)| *n > 0).map(|(_, reason)| *reason).collect();
        let event = |counters: &Counters, name: &str| {
            counters.events.iter().find(|(n, _)| *n == name).map_or(0, |(_, n)| *n)
        };
        let moves =
            |counters: &Counters| counters.backends.iter().map(|b| b.progress.redispatched).sum::<u64>();
        let waits = matches!(
            verdict,
            Verdict::AwaitNeighbour { .. } | Verdict::Encapsulated { next_hop: Some(_), .. }
        );
        SlowPathFrameContext {
            frame,
            reference_engine_verdict: verdict,
            has_address_conflict: event(after, "foreign_claim") > event(before, "foreign_claim"),
            is_tracked: self.is_tracked,
            only_updates_last_seen: self.only_updates_last_seen,
            flow_must_be_tracked: self.must_be_tracked,
            has_dead_backend: self.has_dead_backend,
            is_offloaded_to_ebpf: self.is_offloaded_to_ebpf,
            is_opening_in_changed_slot: self.is_opening_in_changed_slot,
            is_denied: self.is_denied,
            is_blocked: self.is_blocked,
            is_from_other_backend: self.is_from_other_backend,
            ebpf_creates_flows: self.ebpf_creates_flows,
            may_need_engine_for_client: self.may_need_engine_for_client,
            schedules_per_datagram: self.schedules_per_datagram,
            has_passive_checks: self.has_passive_checks,
            has_moved_connection: moves(after) > moves(before),
            has_excluded_backend: self.has_excluded_backend,
            unreachable_port: None,
            // An oversized packet may also be passed to user space for an unresolved next hop,
            // because the eBPF program looks up the next hop before it checks the size.
            next_hop_unresolved: waits
                || dropped.contains(&Reason::TooBig)
                || self.is_offloaded_to_ebpf
                    && (dropped.contains(&Reason::NoRoute) || dropped.contains(&Reason::OffLink)),
            drop_reasons: dropped,
        }
    }
}

/// Returns whether the packet socket's filter would hide this frame from the user-space engine in
/// production too. The filter hides VLAN-tagged frames. It also hides IPv6 multicast with extension
/// headers, because it does not parse those headers.
fn is_hidden_by_socket_filter(frame: &[u8]) -> bool {
    let tagged = frame.get(12..14).is_some_and(|t| t == [0x81, 0x00] || t == [0x88, 0xa8]);
    let extended = frame.get(12..14).is_some_and(|t| t == [0x86, 0xdd])
        && frame.get(20).is_some_and(|next| matches!(next, 0 | 43 | 44 | 60));
    tagged || extended && frame.get(38) == Some(&0xff)
}

#[test]
fn ebpf_configuration_reads_back_as_written() {
    let kernel = LoadedEbpfProgram::load(Hook::Xdp, MapCapacities::default()).unwrap();
    kernel.maps().set_port(Port::INSIDE, INSIDE_MAC, 7, 1400, 9);
    kernel.maps().set_nat_flow_table_complete(true);
    let config: Config = kernel.maps().config();
    assert_eq!(config.flags, abi::CONFIG_BOUND_COMPLETE);
    let port = config.ports[1];
    assert_eq!((port.mac, port.ifindex, port.mtu, port.punt_device), (abi::mac_word(INSIDE_MAC), 7, 1400, 9));
    assert!(
        config.slack >= 5_000_000,
        "the slack is too small for a timer tick of at least 1 ms: {}",
        config.slack
    );
    kernel.maps().set_max_cached_clock_age(3);
    assert_eq!(kernel.maps().config().slack, 3);
    assert_eq!(kernel.maps().total_counters(), Tally::zeroed());
}
