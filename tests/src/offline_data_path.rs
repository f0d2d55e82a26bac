//! A data path for one service that runs without a network. In one setup, the user-space engine
//! handles all frames, as with `af_packet`. In the other setup, the eBPF program runs first
//! (through `BPF_PROG_TEST_RUN`) and passes some frames to the engine.
//!
//! The clients are behind a router, and all other hosts are on one IPv4 network. Using the eBPF
//! program requires root.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::{Arc, Barrier};
use std::time::Duration;

use komainu_packet::checksum::{OnesComplementSum, checksum};
use komainu_packet::engine::{
    Engine, EngineConfig, FrameMut, OffloadedTraffic, Port, PortConfig, Verdict, compile_forwarding_tables,
};
use komainu_packet::lane::FlowFilter;
use komainu_packet::lane::kernel::abi::{self, Bench, Hop, LeaseCell, MAIN_ROUTE_TABLE};
use komainu_packet::lane::kernel::flow_table::EbpfFlowTableWriter;
use komainu_packet::lane::kernel::flow_table::FlowEventConsumer;
use komainu_packet::lane::kernel::flow_table::FlowTableGrowthStatus;
use komainu_packet::lane::kernel::maps::BpfMaps;
use komainu_packet::lane::kernel::plan::{PlanSnapshot, PlanWriter};
use komainu_packet::lane::kernel::program::harness::EbpfTestHarness;
use komainu_packet::lane::kernel::program::{Hook, LoadedEbpfProgram, MapCapacities};
use komainu_packet::lease::{Lease, LeaseTable};
use komainu_packet::neighbour::{Mac, NextHop, NextHopLookup};
use komainu_packet::plan::{
    BackendPlan, DeadBackendPolicy, ForwardingPlan, GroupPlan, Mode, Protocol, Scheduler, ServicePlan,
};
use komainu_packet::time::BootTime;

/// ID of the only VIP group.
pub const GROUP_ID: u32 = 1;
/// Port of the service and of its backends.
const SERVICE_PORT: u16 = 80;
const BALANCER_ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 2);
const VIP: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 100);
/// The first SNAT address.
pub const FIRST_SNAT_ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 101);
const OWN_MAC: Mac = [2, 0, 0, 0, 0, 0xaa];
const ROUTER_MAC: Mac = [2, 0, 0, 0, 0, 1];
/// The idle timeout of a TCP service.
pub const TCP_IDLE_TIMEOUT: Duration = Duration::from_secs(900);
/// Number of flows per client address.
pub const FLOWS_PER_CLIENT: u32 = 50_000;
/// Frame length: the Ethernet, IPv4 and TCP headers plus a few bytes of payload.
const FRAME_LENGTH: usize = 64;

/// A data path that is driven directly by a test. See the module documentation.
pub struct TestDataPath {
    engine: Engine,
    ebpf_program: Option<(LoadedEbpfProgram, PlanWriter, FlowEventConsumer)>,
    forwarding_mode: Mode,
    protocol: Protocol,
    snat_address_count: u8,
    /// Changes the service of each forwarding plan before it is installed.
    customise_service: fn(&mut ServicePlan),
    plan_revision: u64,
    punted_frames: u64,
    /// Number of frames given to the eBPF program.
    ebpf_frame_count: u64,
    /// Whether the eBPF flow table grows automatically. If false, the test triggers each growth
    /// step itself.
    auto_grows_flow_table: bool,
    /// Whether the eBPF program's flow events stay in the ring buffer until the test applies them
    /// to the user-space engine.
    defers_flow_events: bool,
    /// The sequence number of all clients' segments.
    client_sequence_number: u32,
}

/// The flags of a TCP segment. For a UDP service they are ignored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TcpSegmentFlags {
    /// Opens a connection.
    Syn = 0x02,
    /// Replies to a SYN.
    SynAck = 0x12,
    /// Any segment of an established connection.
    Ack = 0x10,
    /// Closes one direction of a connection.
    Fin = 0x11,
    /// Aborts a connection.
    Rst = 0x04,
    /// Aborts a connection, as a program that closes its socket early does.
    RstAck = 0x14,
}

/// A next-hop table that resolves every destination to one MAC address on the service port.
#[derive(Clone, Copy, Debug)]
pub struct FixedMacNextHopLookup(pub Mac);

impl NextHopLookup for FixedMacNextHopLookup {
    fn look_up_next_hop(&self, destination: IpAddr) -> NextHop {
        NextHop::Resolved { port: Port::SERVICE, next_hop: destination, mac: self.0 }
    }
}

struct TestNextHops;

fn mac_for_address(address: IpAddr) -> Mac {
    match address {
        IpAddr::V4(a) if a.octets()[..3] == [10, 0, 1] => [2, 0, 0, 0, 1, a.octets()[3]],
        _ => ROUTER_MAC,
    }
}

impl NextHopLookup for TestNextHops {
    fn look_up_next_hop(&self, destination: IpAddr) -> NextHop {
        NextHop::Resolved { port: Port::SERVICE, next_hop: destination, mac: mac_for_address(destination) }
    }
}

/// Pins the calling thread to `cpu`. Does nothing if that CPU does not exist.
fn pin_to_cpu(cpu: usize) {
    // SAFETY: all-zero is a valid `cpu_set_t`, and the calls access only this local value.
    unsafe {
        let mut set: libc::cpu_set_t = std::mem::zeroed();
        libc::CPU_SET(cpu, &mut set);
        libc::sched_setaffinity(0, size_of::<libc::cpu_set_t>(), &set);
    }
}

impl TestDataPath {
    /// Creates a data path for a TCP service, with an unlimited lease, no backends, and capacity
    /// for `max_flows` flows.
    pub fn new(hook: Option<Hook>, mode: Mode, max_flows: usize) -> TestDataPath {
        TestDataPath::with_protocol(hook, mode, Protocol::Tcp, max_flows)
    }

    /// Like [`TestDataPath::new`], but for a service with the given protocol.
    pub fn with_protocol(
        hook: Option<Hook>,
        mode: Mode,
        protocol: Protocol,
        max_flows: usize,
    ) -> TestDataPath {
        let sizes = MapCapacities { max_flows: max_flows as u32, ..MapCapacities::default() };
        let program = hook.map(|hook| LoadedEbpfProgram::load(hook, sizes).unwrap_or_else(|e| panic!("{e}")));
        TestDataPath::with_program(program, mode, protocol, max_flows)
    }

    /// Like [`TestDataPath::with_protocol`], with an eBPF program that the caller has loaded.
    pub fn with_program(
        program: Option<LoadedEbpfProgram>,
        mode: Mode,
        protocol: Protocol,
        max_flows: usize,
    ) -> TestDataPath {
        let leases = Arc::new(LeaseTable::new());
        let until = BootTime(u64::MAX);
        leases.set(GROUP_ID, Lease { ownership_epoch: 1, arp_reply_until: until, forward_until: until });
        let service = PortConfig {
            mac: OWN_MAC,
            ifindex: 1,
            mtu: 1500,
            addresses: vec![(IpAddr::V4(BALANCER_ADDRESS), 16)],
            subnets: vec![(IpAddr::V4(BALANCER_ADDRESS), 16)],
        };
        // Use a high rate limit, because tests create all their flows at once.
        let new_flows_per_second = 10_000_000;
        let config = EngineConfig {
            service_interface: service,
            inside_interfaces: vec![],
            max_flows,
            new_flows_per_second,
            hash_seed: 7,
        };
        let mut engine = Engine::new(config, leases);
        let kernel = program.map(|mut kernel| {
            let events = kernel.take_flow_events().expect("the flow event queue has already been taken");
            let maps = kernel.maps();
            // `BPF_PROG_TEST_RUN` frames arrive on interface index 1.
            maps.set_port(Port::SERVICE, OWN_MAC, 1, 1500, 2000);
            maps.set_host_addresses([IpAddr::V4(BALANCER_ADDRESS)]).unwrap();
            // Create flow cache entries immediately, as if all connections were long-lived.
            maps.set_flow_cache_insert_delay(Duration::ZERO);
            let router = Hop::Known { port: Port::SERVICE, mac: ROUTER_MAC, on_link: false };
            let any = (Ipv4Addr::UNSPECIFIED.into(), 0);
            maps.put_route(MAIN_ROUTE_TABLE, any.0, any.1, router).unwrap();
            maps.write_route_summary(MAIN_ROUTE_TABLE, [(&any, &router)].into_iter());
            let (answer_until, forward_until) = (until.0, until.0);
            let group = u64::from(GROUP_ID) + 1;
            let lease = LeaseCell {
                group,
                epoch: 1,
                answer_until,
                forward_until,
                misdirected: 0,
                handover_until: 0,
                reserved: [0; 2],
            };
            assert!(maps.leases().write(GROUP_ID, &lease));
            engine.set_flow_cache(Box::new(EbpfFlowTableWriter::new(Arc::clone(maps))));
            let plan_writer = PlanWriter::new(Arc::clone(maps));
            (kernel, plan_writer, events)
        });
        TestDataPath {
            engine,
            ebpf_program: kernel,
            forwarding_mode: mode,
            protocol,
            snat_address_count: 1,
            customise_service: |_| {},
            plan_revision: 0,
            punted_frames: 0,
            ebpf_frame_count: 0,
            auto_grows_flow_table: true,
            defers_flow_events: false,
            client_sequence_number: 1,
        }
    }

    /// Sets the number of SNAT addresses, effective from the next installed forwarding plan.
    pub fn set_snat_address_count(&mut self, sources: u8) {
        self.snat_address_count = sources;
    }

    /// Sets a function that changes the service, effective from the next installed forwarding plan.
    pub fn customise_service(&mut self, change: fn(&mut ServicePlan)) {
        self.customise_service = change;
    }

    /// Installs a forwarding plan with these backends.
    pub fn install_plan(&mut self, backends: &[BackendPlan]) {
        self.install_edited_plan(backends, |_| {});
    }

    /// Like [`TestDataPath::install_plan`], but `edit` changes the plan first.
    pub fn install_edited_plan(&mut self, backends: &[BackendPlan], edit: impl FnOnce(&mut ForwardingPlan)) {
        self.plan_revision += 1;
        let mut plan = build_plan(
            self.plan_revision,
            (self.forwarding_mode, self.protocol),
            self.snat_address_count,
            backends,
        );
        (self.customise_service)(&mut plan.services[0]);
        edit(&mut plan);
        let tables = compile_forwarding_tables(plan, Some(self.engine.forwarding_tables())).unwrap();
        self.engine.swap_forwarding_tables(Arc::new(tables), BootTime::now());
        if let Some((_, plan_writer, _)) = &mut self.ebpf_program {
            let installed =
                plan_writer.install(&PlanSnapshot::from_engine(&self.engine), &TestNextHops).unwrap();
            assert_eq!(installed.services_over_capacity, 0);
            plan_writer.network_trees().free_unused(self.engine.forwarding_tables());
        }
    }

    /// Returns the number of address lists in the BPF maps.
    pub fn address_list_count(&self) -> usize {
        self.ebpf_program.as_ref().map_or(0, |(_, plan_writer, _)| plan_writer.network_trees().tree_count())
    }

    /// Returns the number of frames that the eBPF program has passed to the user-space engine.
    pub fn punted_frames(&self) -> u64 {
        self.punted_frames
    }

    /// Returns the number of flows that the user-space engine tracks.
    pub fn tracked_flow_count(&self) -> u64 {
        self.engine.counters(BootTime::now()).flows
    }

    /// Runs the user-space engine's timers as if `time` had passed.
    pub fn advance_time_and_run_timers(&mut self, time: Duration) {
        let now = BootTime::now().plus(time);
        self.apply_flow_events();
        while self.engine.next_deadline().is_some_and(|due| due <= now) {
            self.engine.tick(now);
        }
    }

    /// Returns the maps of the eBPF program.
    pub fn maps(&self) -> &BpfMaps {
        self.ebpf_program.as_ref().expect("the data path has no eBPF program").0.maps()
    }

    /// Returns the user-space engine.
    pub fn engine_mut(&mut self) -> &mut Engine {
        &mut self.engine
    }

    /// Defers future flow events, so that they stay in the ring buffer. They are applied when a
    /// frame reaches user space or when the test calls [`TestDataPath::apply_flow_events`].
    pub fn defer_flow_events(&mut self) {
        self.defers_flow_events = true;
    }

    /// Lets the eBPF program create flows. Applying flow events does that too.
    pub fn renew_flow_quotas(&mut self) {
        if let Some((_, _, events)) = &mut self.ebpf_program {
            events.renew_cpu_flow_quotas(&mut self.engine, BootTime::now());
        }
    }

    /// Applies the pending flow events to the engine and returns their number.
    pub fn apply_flow_events(&mut self) -> usize {
        let Some((kernel, _, events)) = &mut self.ebpf_program else { return 0 };
        let count = events.apply_events_to_engine(&mut self.engine, usize::MAX, BootTime::now());
        self.auto_grows_flow_table.then(|| kernel.maps().grow_flow_table());
        count
    }

    /// Returns the sum of all backends' new flow counters.
    pub fn new_flow_count(&self) -> u64 {
        let counters = self.engine.counters_including_ebpf_traffic(BootTime::now(), |number| {
            let traffic = self.ebpf_program.as_ref()?.0.maps().backend_traffic(number);
            Some(OffloadedTraffic { new_flows: traffic.new_flows, ..OffloadedTraffic::default() })
        });
        counters.backends.iter().map(|b| b.new_flows).sum()
    }

    /// Returns each backend's number of accepted connections, refusals and moved connections.
    pub fn connection_progress(&self) -> Vec<(u64, u64, u64)> {
        let counters = self.engine.counters_including_ebpf_traffic(BootTime::now(), |number| {
            self.ebpf_program.as_ref()?.0.maps().offloaded_traffic(number)
        });
        counters
            .backends
            .iter()
            .map(|b| (b.progress.handshakes, b.progress.refused, b.progress.redispatched))
            .collect()
    }

    /// Removes all flows from the eBPF flow table.
    pub fn clear_flow_table(&self) {
        let (kernel, ..) = self.ebpf_program.as_ref().expect("this operation needs an eBPF program");
        kernel.maps().clear_flows().unwrap();
    }

    /// Returns the number of entries in the eBPF flow cache.
    pub fn flow_cache_len(&self) -> usize {
        self.ebpf_program.as_ref().map_or(0, |(kernel, ..)| kernel.maps().count_flow_cache_entries())
    }

    /// Returns the number of client-side and backend-side entries in the eBPF flow table.
    pub fn flow_table_entry_counts(&self) -> (usize, usize) {
        self.ebpf_program.as_ref().map_or((0, 0), |(kernel, ..)| kernel.maps().count_flows())
    }

    /// Runs the eBPF program on two CPUs at once to provoke races, and returns the events for the
    /// created flows. `each` is the number of SYNs per CPU, and `first` is the first client number.
    /// The CPUs share an unlocked client counter, so they sometimes process the same client
    /// simultaneously. The callback `meanwhile` is called repeatedly during the run.
    pub fn create_flows_on_two_cpus(
        &mut self,
        first: u32,
        each: u32,
        mut meanwhile: impl FnMut(&BpfMaps),
    ) -> Vec<abi::FlowEvent> {
        let segment =
            self.build_frame(client_endpoint(0), (VIP, SERVICE_PORT), ROUTER_MAC, TcpSegmentFlags::Syn);
        let mut frame = [0; 96];
        frame[..segment.len()].copy_from_slice(&segment);
        // Clear the IP header checksum, because the harness computes it over the header as it is.
        frame[24..26].fill(0);
        let (kernel, _, events) = self.ebpf_program.as_mut().expect("this operation needs an eBPF program");
        let harness = EbpfTestHarness::load().unwrap();
        let bench = Bench { runs: first.into(), flows: 1 << 31, v4: 1, back: 0, frame };
        harness.configure_benchmark(kernel.program_fd().unwrap(), &bench).unwrap();
        events.set_flow_quota_of_each_cpu(each.into());
        let start = Barrier::new(2);
        std::thread::scope(|scope| {
            let threads = [0, 1].map(|cpu| {
                let (harness, start) = (&harness, &start);
                scope.spawn(move || {
                    pin_to_cpu(cpu);
                    start.wait();
                    harness.run("vary", &frame, each).unwrap();
                })
            });
            while !threads.iter().all(|thread| thread.is_finished()) {
                meanwhile(kernel.maps());
            }
        });
        let mut taken = Vec::new();
        events.drain_events(usize::MAX, |event| taken.push(*event));
        taken
    }

    /// Starts growing the eBPF flow table. From now on it grows only through
    /// [`TestDataPath::step_flow_table_growth`].
    pub fn start_flow_table_growth(&mut self) {
        self.auto_grows_flow_table = false;
        let (kernel, ..) = self.ebpf_program.as_ref().expect("this operation needs an eBPF program");
        kernel.maps().begin_flow_table_growth().unwrap();
    }

    /// Performs one step of growing the eBPF flow table.
    pub fn step_flow_table_growth(&mut self) -> FlowTableGrowthStatus {
        let (kernel, ..) = self.ebpf_program.as_ref().expect("this operation needs an eBPF program");
        kernel.maps().grow_flow_table()
    }

    /// Returns the backend ID and the SNAT address and port of every tracked flow.
    pub fn snat_bindings(&self) -> Vec<(u32, SocketAddr)> {
        let mut flows = self.engine.flows(&FlowFilter::default(), usize::MAX, BootTime::now());
        flows.sort_by_key(|flow| flow.client);
        flows.into_iter().filter_map(|f| Some((f.backend, f.snat?))).collect()
    }

    /// Processes a frame and returns it as forwarded, or `None` if it is not forwarded.
    fn process_frame(&mut self, frame: &[u8]) -> Option<Vec<u8>> {
        if let Some((kernel, _, events)) = &mut self.ebpf_program {
            if !self.defers_flow_events {
                events.renew_cpu_flow_quotas(&mut self.engine, BootTime::now());
            }
            let ran = kernel.test_run(frame, None, 1).unwrap();
            // Apply the flow events before the next frame, as the real data path does.
            if !self.defers_flow_events || ran.frame == frame {
                events.apply_events_to_engine(&mut self.engine, usize::MAX, BootTime::now());
            }
            self.auto_grows_flow_table.then(|| kernel.maps().grow_flow_table());
            self.ebpf_frame_count += 1;
            if self.ebpf_frame_count.is_multiple_of(1000) {
                kernel.maps().resize_flow_cache();
            }
            // A forwarded frame differs from the input at least in its MAC addresses.
            if ran.frame != frame {
                return Some(ran.frame);
            }
            self.punted_frames += 1;
        }
        let mut bytes = frame.to_vec();
        let mut view = FrameMut::new(&mut bytes);
        let verdict = self.engine.process_frame(&mut view, Port::SERVICE, BootTime::now(), &TestNextHops);
        self.engine.publish_steady_flows();
        matches!(verdict, Verdict::Forward { .. }).then_some(bytes)
    }

    fn build_frame(
        &self,
        from: (Ipv4Addr, u16),
        to: (Ipv4Addr, u16),
        from_mac: Mac,
        flags: TcpSegmentFlags,
    ) -> [u8; FRAME_LENGTH] {
        match self.protocol {
            Protocol::Tcp if to.0 == VIP => {
                build_tcp_frame(from, to, from_mac, flags, (self.client_sequence_number, 1))
            }
            Protocol::Tcp => build_tcp_frame(from, to, from_mac, flags, (1, self.client_sequence_number)),
            Protocol::Udp => build_udp_frame(from, to, from_mac),
        }
    }

    /// Gives further segments a higher sequence number, so that a SYN is not a copy of an earlier one.
    pub fn advance_sequence_number(&mut self) {
        self.client_sequence_number += 1000;
    }

    /// Sends a client's segment to the service. Returns the number of the selected backend and the
    /// segment as forwarded.
    pub fn send_client_segment(&mut self, flow: u32, flags: TcpSegmentFlags) -> Option<(u8, Vec<u8>)> {
        let sent = self.process_frame(&self.build_frame(
            client_endpoint(flow),
            (VIP, SERVICE_PORT),
            ROUTER_MAC,
            flags,
        ))?;
        assert_eq!(sent[..5], [2, 0, 0, 0, 1], "flow {flow} was not forwarded to a backend");
        Some((sent[5], sent))
    }

    /// Sends a client's SYN without data. Its TCP checksum is wrong, which no data path checks.
    pub fn send_plain_syn(&mut self, flow: u32) {
        let mut frame =
            self.build_frame(client_endpoint(flow), (VIP, SERVICE_PORT), ROUTER_MAC, TcpSegmentFlags::Syn);
        frame[16..18].copy_from_slice(&40u16.to_be_bytes());
        komainu_packet::wire::ipv4::Packet::new_checked(&mut frame[14..]).unwrap().fill_checksum();
        self.process_frame(&frame);
    }

    /// Sends a flow's next segment and returns the number of the backend that receives it.
    pub fn send_next_segment(&mut self, flow: u32) -> Option<u8> {
        self.send_client_segment(flow, TcpSegmentFlags::Ack).map(|(backend, _)| backend)
    }

    /// Sends the backend's reply, with `flags`, to a forwarded client segment. Returns the reply as
    /// the client receives it, or `None` if it is not forwarded.
    pub fn send_backend_reply(&mut self, segment_there: &[u8], flags: TcpSegmentFlags) -> Option<Vec<u8>> {
        let s = segment_there;
        let at = |i: usize| Ipv4Addr::new(s[i], s[i + 1], s[i + 2], s[i + 3]);
        let port = |i: usize| u16::from_be_bytes([s[i], s[i + 1]]);
        let (from, to) = ((at(30), port(36)), (at(26), port(34)));
        let answer =
            self.process_frame(&self.build_frame(from, to, mac_for_address(from.0.into()), flags))?;
        assert_eq!(answer[..6], ROUTER_MAC);
        Some(answer)
    }

    /// Performs a three-way handshake and returns the number of the selected backend.
    pub fn connect(&mut self, flow: u32) -> u8 {
        let (backend, syn) = self
            .send_client_segment(flow, TcpSegmentFlags::Syn)
            .unwrap_or_else(|| panic!("the SYN of flow {flow} was not forwarded"));
        // In `dsr` the reply bypasses the balancer.
        if self.forwarding_mode != Mode::Dsr {
            let answer = self.send_backend_reply(&syn, TcpSegmentFlags::SynAck);
            let answer = answer.unwrap_or_else(|| panic!("the SYN-ACK of flow {flow} was not forwarded"));
            assert_eq!(answer[30..34], client_endpoint(flow).0.octets());
        }
        assert_eq!(
            self.send_next_segment(flow),
            Some(backend),
            "flow {flow} changed its backend during the handshake"
        );
        backend
    }
}

/// Returns a healthy backend with weight 1, whose address ends with `number`.
pub fn healthy_backend(number: u8) -> BackendPlan {
    BackendPlan {
        id: number.into(),
        name: format!("be{number}"),
        address: Ipv4Addr::new(10, 0, 1, number).into(),
        port: SERVICE_PORT,
        weight: 1,
        previous_maglev_weight: 1,
        alive: true,
        dead_policy: None,
        hashed_address: None,
        is_removed_from_config: false,
    }
}

fn build_plan(
    revision: u64,
    (mode, protocol): (Mode, Protocol),
    sources: u8,
    backends: &[BackendPlan],
) -> ForwardingPlan {
    let [a, b, c, first] = FIRST_SNAT_ADDRESS.octets();
    let group = GroupPlan {
        id: GROUP_ID,
        name: "group".to_owned(),
        vips: vec![VIP.into()],
        inside_vips: vec![],
        snat_addresses: (0..sources).map(|n| Ipv4Addr::new(a, b, c, first + n).into()).collect(),
        gateways: Vec::new(),
        backend_addresses: Vec::new(),
        all_active: false,
        local_delivery: None,
    };
    let service = ServicePlan {
        id: 1,
        name: "service".to_owned(),
        group_id: GROUP_ID,
        vip: VIP.into(),
        port: SERVICE_PORT,
        last_port: None,
        protocol,
        mode,
        scheduler: Scheduler::Maglev,
        dead_backend_policy: DeadBackendPolicy::Reset,
        track_udp: true,
        track_tcp: false,
        persistence: None,
        tcp_idle_timeout: TCP_IDLE_TIMEOUT,
        udp_idle_timeout: Duration::from_secs(30),
        backends: backends.to_vec(),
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
    ForwardingPlan { revision, groups: vec![group], services: vec![service] }
}

fn client_endpoint(flow: u32) -> (Ipv4Addr, u16) {
    let [_, b, c, d] = (1 + flow / FLOWS_PER_CLIENT).to_be_bytes();
    (Ipv4Addr::new(9, b, c, d), 10_000 + (flow % FLOWS_PER_CLIENT) as u16)
}

/// Builds the Ethernet and IPv4 headers and the port fields of a frame.
fn build_headers(
    from: (Ipv4Addr, u16),
    to: (Ipv4Addr, u16),
    from_mac: Mac,
    protocol: u8,
) -> [u8; FRAME_LENGTH] {
    let mut s = [0; FRAME_LENGTH];
    s[..6].copy_from_slice(&OWN_MAC);
    s[6..12].copy_from_slice(&from_mac);
    s[12..14].copy_from_slice(&[0x08, 0x00]);
    s[14..18].copy_from_slice(&[0x45, 0, 0, (FRAME_LENGTH - 14) as u8]);
    s[22..24].copy_from_slice(&[64, protocol]);
    s[26..30].copy_from_slice(&from.0.octets());
    s[30..34].copy_from_slice(&to.0.octets());
    let header = checksum(&s[14..34]);
    s[24..26].copy_from_slice(&header.to_be_bytes());
    s[34..36].copy_from_slice(&from.1.to_be_bytes());
    s[36..38].copy_from_slice(&to.1.to_be_bytes());
    s
}

fn build_udp_frame(from: (Ipv4Addr, u16), to: (Ipv4Addr, u16), from_mac: Mac) -> [u8; FRAME_LENGTH] {
    let mut s = build_headers(from, to, from_mac, 17);
    let length = (FRAME_LENGTH - 34) as u16;
    s[38..40].copy_from_slice(&length.to_be_bytes());
    let sum = OnesComplementSum::pseudo_header(from.0.into(), to.0.into(), 17, length.into())
        .add_bytes(&s[34..])
        .checksum();
    s[40..42].copy_from_slice(&sum.to_be_bytes());
    s
}

fn build_tcp_frame(
    from: (Ipv4Addr, u16),
    to: (Ipv4Addr, u16),
    from_mac: Mac,
    flags: TcpSegmentFlags,
    (seq, ack): (u32, u32),
) -> [u8; FRAME_LENGTH] {
    let mut s = build_headers(from, to, from_mac, 6);
    let ack = if flags == TcpSegmentFlags::Syn { 0 } else { ack };
    s[38..42].copy_from_slice(&seq.to_be_bytes());
    s[42..46].copy_from_slice(&ack.to_be_bytes());
    s[46..48].copy_from_slice(&[5 << 4, flags as u8]);
    s[48..50].copy_from_slice(&[0xff, 0xff]);
    let length = (FRAME_LENGTH - 34) as u32;
    let sum = OnesComplementSum::pseudo_header(from.0.into(), to.0.into(), 6, length)
        .add_bytes(&s[34..])
        .checksum();
    s[50..52].copy_from_slice(&sum.to_be_bytes());
    s
}
