//! The data path and its host: which configurations it rejects, and how it handles interfaces that
//! appear and disappear.

use std::net::UdpSocket;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use komainu_lab::topology::{RouteSpec, SERVICE_SEGMENT, addr};
use komainu_lab::{Lab, StandardTopology};
use komainu_packet::lane::kernel::{self, DataPathChoice, EbpfPreflightLoadPolicy};
use komainu_packet::lane::user_space::{AfPacketConfig, AfPacketDataPath, Severity};
use komainu_packet::lane::{Counters, DataPathError, DataPathKind, SharedPacketDataPath};
use komainu_packet::plan::{Mode, Protocol};
use komainu_tests::data_path::{self, GROUP_ID, LeaseRenewer};
use komainu_tests::data_path_faults::{OpenLink, detach_ebpf_program};

const UDP_SERVICE_PORT: u16 = 5353;
const WAIT_TIMEOUT: Duration = Duration::from_secs(10);
/// The lease duration, which is longer than any test. With a short lease, one stall of the renewal
/// thread would stop forwarding for the rest of the test.
const LEASE_DURATION: Duration = Duration::from_secs(3600);

fn build_lab() -> Lab {
    let topology = StandardTopology {
        service_segment_backend_count: 1,
        inside_segment_backend_count: 0,
        has_remote_client: false,
        balancer_count: 1,
        has_witness: false,
    };
    Lab::build(&topology.topology()).unwrap()
}

fn default_config() -> AfPacketConfig {
    AfPacketConfig::new("eth0", None)
}

fn preflight_errors(lab: &Lab, config: &AfPacketConfig) -> Vec<String> {
    let findings = lab.host("lb1").run_in_namespace(|| AfPacketDataPath::run_preflight_checks(config));
    findings.into_iter().filter(|f| f.severity == Severity::Fatal).map(|f| f.message).collect()
}

fn wait_until(what: &str, mut done: impl FnMut() -> bool) {
    let start = Instant::now();
    while !done() {
        assert!(start.elapsed() < WAIT_TIMEOUT, "timed out after {WAIT_TIMEOUT:?} waiting for {what}");
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// A data path with a lease and a `dsr` service, and a UDP client and server that communicate
/// through it.
struct UdpFixture {
    data_path: SharedPacketDataPath,
    client: UdpSocket,
    server: UdpSocket,
    sent_count: AtomicU64,
}

impl UdpFixture {
    fn start(lab: &Lab, kind: DataPathKind) -> UdpFixture {
        UdpFixture::with_data_path(
            lab,
            data_path::start_data_path(lab, "lb1", kind, default_config()).unwrap(),
        )
    }

    fn with_data_path(lab: &Lab, lane: SharedPacketDataPath) -> UdpFixture {
        let vip = addr::service_segment_addresses(addr::FIRST_VIP_HOST_NUMBER)[0];
        let mut plan = data_path::plan_without_services(1, &[vip], &[], &[]);
        let backend = addr::service_segment_addresses(addr::FIRST_BACKEND_HOST_NUMBER)[0];
        data_path::add_service(&mut plan, vip, UDP_SERVICE_PORT, Protocol::Udp, Mode::Dsr, &[backend]);
        lane.install_plan(plan).unwrap();
        data_path::grant_lease(&lane, LEASE_DURATION);
        lane.announce_vips(GROUP_ID);
        let server = lab.host("be1").run_in_namespace(|| UdpSocket::bind((vip, UDP_SERVICE_PORT))).unwrap();
        server.set_read_timeout(Some(Duration::from_millis(50))).unwrap();
        let client = lab
            .host("client")
            .run_in_namespace(|| {
                UdpSocket::bind((addr::service_segment_addresses(addr::CLIENT_HOST_NUMBER)[0], 0))
            })
            .unwrap();
        client.connect((vip, UDP_SERVICE_PORT)).unwrap();
        UdpFixture { data_path: lane, client, server, sent_count: AtomicU64::new(0) }
    }

    /// Sends a numbered datagram and returns whether it arrives. Earlier datagrams that are still
    /// in flight are ignored.
    fn delivers_datagram(&self) -> bool {
        let number = self.sent_count.fetch_add(1, Ordering::Relaxed).to_ne_bytes();
        let _ = self.client.send(&number);
        let mut got = [0; 8];
        while self.server.recv(&mut got).is_ok() {
            if got == number {
                return true;
            }
        }
        false
    }
}

fn run_ip_command(lab: &Lab, host: &str, args: &str) {
    let status =
        lab.host(host).run_in_namespace(|| Command::new("ip").args(args.split(' ')).status()).unwrap();
    assert!(status.success(), "ip {args}: {status}");
}

#[test]
fn correctly_configured_host_passes_the_preflight_checks() {
    let lab = build_lab();
    assert_eq!(preflight_errors(&lab, &default_config()), Vec::<String>::new());
}

#[test]
fn missing_or_non_ethernet_interface_is_rejected() {
    let lab = build_lab();
    let found = preflight_errors(&lab, &AfPacketConfig::new("eth7", None));
    assert!(
        found.len() == 1 && found[0].contains("does not exist") && found[0].contains("eth0"),
        "{found:?}"
    );
    let found = preflight_errors(&lab, &AfPacketConfig::new("eth0", Some("eth0".to_owned())));
    assert!(found.iter().any(|f| f.contains("both")), "{found:?}");
    let found = preflight_errors(&lab, &AfPacketConfig::new("lo", None));
    assert!(found.iter().any(|f| f.contains("not an Ethernet interface")), "{found:?}");
    assert!(matches!(
        data_path::start_data_path(&lab, "lb1", DataPathKind::AfPacket, AfPacketConfig::new("lo", None)),
        Err(DataPathError::InterfaceUnusable { .. })
    ));
}

/// A missing or down interface must not prevent the data path from starting, just as it does not
/// stop a running one. After a reboot, an interface may appear late or have a different name.
fn interface_that_is_down_or_missing_at_startup_is_used_once_it_appears(kind: DataPathKind) {
    let lab = build_lab();
    lab.host("lb1").set_link_up(SERVICE_SEGMENT, false).unwrap();
    let found =
        lab.host("lb1").run_in_namespace(|| AfPacketDataPath::run_preflight_checks(&default_config()));
    assert!(found.iter().any(|f| f.severity == Severity::Warn && f.message.contains("is down")), "{found:?}");
    let fixture = UdpFixture::start(&lab, kind);
    assert!(!fixture.data_path.links()[0].up);
    lab.host("lb1").set_link_up(SERVICE_SEGMENT, true).unwrap();
    wait_until("traffic after the interface came up", || fixture.delivers_datagram());
    drop(fixture);

    run_ip_command(&lab, "lb1", "link set eth0 down");
    run_ip_command(&lab, "lb1", "link set eth0 name ens5");
    let awaited = AfPacketConfig {
        optional_interfaces: komainu_packet::lane::user_space::OptionalInterfaces::All,
        ..default_config()
    };
    // Bypass the test helper and start the data path directly, because the helper has already
    // prepared the network for XDP.
    let started =
        lab.host("lb1").run_in_namespace(|| komainu_packet::lane::start_data_path_of_kind(kind, awaited));
    let fixture = UdpFixture::with_data_path(&lab, started.unwrap());
    let trouble = fixture.data_path.check_forwarding_health().unwrap_err();
    assert!(trouble.contains("eth0") && trouble.contains("ens5"), "{trouble}");
    run_ip_command(&lab, "lb1", "link set ens5 name eth0");
    run_ip_command(&lab, "lb1", "link set eth0 up");
    wait_until("traffic after the interface appeared", || fixture.delivers_datagram());
    assert_eq!(fixture.data_path.check_forwarding_health(), Ok(()));
}

fn link_failure_is_reported_and_forwarding_resumes_after_recovery(kind: DataPathKind) {
    let lab = build_lab();
    let fixture = UdpFixture::start(&lab, kind);
    wait_until("traffic", || fixture.delivers_datagram());
    assert!(fixture.data_path.links()[0].up);

    lab.unplug_cable("lb1", SERVICE_SEGMENT).unwrap();
    wait_until("the loss of the carrier", || !fixture.data_path.links()[0].up);
    assert!(!fixture.delivers_datagram());
    lab.plug_cable("lb1", SERVICE_SEGMENT).unwrap();
    wait_until("the carrier to return", || fixture.data_path.links()[0].up);
    wait_until("traffic after the link recovered", || fixture.delivers_datagram());

    lab.host("lb1").set_link_up(SERVICE_SEGMENT, false).unwrap();
    wait_until("link down", || !fixture.data_path.links()[0].up);
    assert!(!fixture.delivers_datagram());
    lab.host("lb1").set_link_up(SERVICE_SEGMENT, true).unwrap();
    wait_until("traffic after the interface was up again", || fixture.delivers_datagram());
    assert_eq!(fixture.data_path.check_forwarding_health(), Ok(()));
}

fn lost_interface_is_reported_and_used_again_when_it_returns(kind: DataPathKind) {
    let lab = build_lab();
    let fixture = UdpFixture::start(&lab, kind);
    wait_until("traffic", || fixture.delivers_datagram());
    // Rename the interface so that its name disappears, as when a NIC is replaced.
    run_ip_command(&lab, "lb1", "link set eth0 down");
    run_ip_command(&lab, "lb1", "link set eth0 name old0");
    wait_until("the loss of the interface", || fixture.data_path.check_forwarding_health().is_err());
    assert!(fixture.data_path.check_forwarding_health().unwrap_err().contains("eth0"));
    assert!(!fixture.delivers_datagram());
    run_ip_command(&lab, "lb1", "link set old0 name eth0");
    run_ip_command(&lab, "lb1", "link set eth0 up");
    wait_until("the interface to return", || fixture.data_path.check_forwarding_health().is_ok());
    wait_until("traffic", || fixture.delivers_datagram());
}

fn data_path_learns_the_gateway_of_the_service_network(kind: DataPathKind) {
    let lab = build_lab();
    let fixture = UdpFixture::start(&lab, kind);
    assert!(fixture.data_path.gateways().is_empty());
    let gateway = addr::service_segment_addresses(addr::ROUTER_HOST_NUMBER)[0];
    lab.host("lb1").add_route(RouteSpec::default_via(gateway)).unwrap();
    wait_until("the gateway to be detected", || fixture.data_path.gateways() == [gateway]);
}

fn stopped_data_path_forwards_nothing_and_reports_an_error(kind: DataPathKind) {
    let lab = build_lab();
    let fixture = UdpFixture::start(&lab, kind);
    wait_until("traffic", || fixture.delivers_datagram());
    let before = fixture.data_path.counters();
    let _link = OpenLink::of_ebpf_program(lab.host("lb1"));
    fixture.data_path.stop();
    fixture.data_path.stop();
    assert!(!fixture.delivers_datagram());
    assert!(fixture.data_path.check_forwarding_health().is_err());
    assert!(fixture.data_path.install_plan(data_path::plan_without_services(2, &[], &[], &[])).is_err());
    assert_eq!(fixture.data_path.counters().events.len(), before.events.len());
}

/// A leftover program has no lease, so it drops the VIPs' traffic for as long as it is attached.
#[test]
fn leftover_program_is_detached_although_its_link_is_still_open() {
    // The successor `None` stands for the command that cleans up after a dead daemon.
    for successor in [Some(DataPathKind::Tc), Some(DataPathKind::AfPacket), None] {
        let lab = build_lab();
        let _leftover = data_path::start_data_path(&lab, "lb1", DataPathKind::Xdp, default_config()).unwrap();
        let link = OpenLink::of_ebpf_program(lab.host("lb1")).unwrap();
        assert!(link.is_attached());
        let _successor = lab.host("lb1").run_in_namespace(|| match successor {
            Some(kind) => {
                Some(komainu_packet::lane::start_data_path_of_kind(kind, default_config()).unwrap())
            }
            None => {
                assert_ne!(kernel::remove_abandoned_programs().unwrap(), 0);
                None
            }
        });
        assert!(!link.is_attached(), "{successor:?}");
    }
}

/// Kernels before 6.6 do not support BPF links (tcx) at the tc hook.
#[test]
fn tc_program_attaches_as_a_filter_on_kernels_without_tcx() {
    let lab = build_lab();
    let without_links = AfPacketConfig { force_clsact_filter: true, ..default_config() };
    let filters = || {
        let show = || Command::new("tc").args(["filter", "show", "dev", "eth0", "ingress"]).output();
        let output = lab.host("lb1").run_in_namespace(show).unwrap();
        String::from_utf8(output.stdout).unwrap().matches("direct-action").count()
    };
    // Simulate a crashed daemon that left its eBPF program attached through tcx links. The next
    // data path must remove those links.
    let linked = data_path::start_data_path(&lab, "lb1", DataPathKind::Tc, default_config()).unwrap();
    assert_eq!((linked.attach_mode().as_str(), filters()), ("tcx", 0));
    drop(linked);
    let fixture = UdpFixture::with_data_path(
        &lab,
        data_path::start_data_path(&lab, "lb1", DataPathKind::Tc, without_links.clone()).unwrap(),
    );
    assert_eq!((fixture.data_path.attach_mode().as_str(), filters()), ("clsact", 1));
    wait_until("traffic", || fixture.delivers_datagram());
    // The eBPF program forwards the packets; they are not punted to the engine.
    let counters = || fixture.data_path.counters();
    let up = |counters: &Counters| -> u64 {
        counters.events.iter().filter(|(name, _)| name.starts_with("up_")).map(|(_, n)| n).sum()
    };
    let before = counters();
    for _ in 0..20 {
        assert!(fixture.delivers_datagram());
    }
    let after = counters();
    assert!(after.backends[0].packets >= before.backends[0].packets + 20, "{before:?} {after:?}");
    assert!(up(&after) < up(&before) + 20, "{before:?} {after:?}");
    // A new data path replaces the tc filter atomically, as after a crash, so only one filter
    // exists.
    let again = data_path::start_data_path(&lab, "lb1", DataPathKind::Tc, without_links).unwrap();
    assert_eq!(filters(), 1);
    fixture.data_path.stop();
    again.stop();
    assert_eq!(filters(), 0);
}

#[test]
fn ebpf_program_is_attached_again_after_another_process_detaches_it() {
    let lab = build_lab();
    let config = AfPacketConfig { force_clsact_filter: true, ..default_config() };
    for config in [default_config(), config] {
        let data_path = data_path::start_data_path(&lab, "lb1", DataPathKind::Tc, config).unwrap();
        let fixture = UdpFixture::with_data_path(&lab, data_path);
        // The second round shows that the new attachment is monitored too.
        for _ in 0..2 {
            wait_until("traffic", || fixture.delivers_datagram());
            detach_ebpf_program(lab.host("lb1"));
        }
        wait_until("traffic after the program was detached", || fixture.delivers_datagram());
        assert_eq!(fixture.data_path.check_forwarding_health(), Ok(()));
    }
}

#[test]
fn punt_device_is_brought_up_again_and_its_deletion_is_reported() {
    let lab = build_lab();
    let fixture = UdpFixture::start(&lab, DataPathKind::Tc);
    wait_until("traffic", || fixture.delivers_datagram());
    run_ip_command(&lab, "lb1", "link set komainu0 down");
    // Only the engine answers ARP, so the client needs the device to find the VIP again.
    run_ip_command(&lab, "client", "neighbour flush all");
    wait_until("traffic after the device was taken down", || fixture.delivers_datagram());
    run_ip_command(&lab, "lb1", "link del komainu0");
    wait_until("the deletion to be reported", || {
        fixture.data_path.check_forwarding_health().is_err_and(|reason| reason.contains("komainu0"))
    });
}

#[test]
fn preflight_check_warns_that_xdp_on_a_veth_needs_settings_on_its_peer() {
    let lab = build_lab();
    let found = lab.host("lb1").run_in_namespace(|| {
        komainu_packet::lane::run_preflight_checks(
            DataPathKind::Xdp,
            &default_config(),
            EbpfPreflightLoadPolicy::Load,
        )
    });
    let warned = found.iter().find(|f| f.severity == Severity::Warn && f.message.contains("veth"));
    let warned = &warned.unwrap_or_else(|| panic!("{found:?}")).message;
    for word in ["peer", "tx off", "lane = \"tc\""] {
        assert!(warned.contains(word), "expected {word} in {warned}");
    }
    // None of the XDP warnings applies to the `tc` data path.
    let found = lab.host("lb1").run_in_namespace(|| {
        komainu_packet::lane::run_preflight_checks(
            DataPathKind::Tc,
            &default_config(),
            EbpfPreflightLoadPolicy::Load,
        )
    });
    assert!(found.iter().all(|f| f.severity == Severity::Note), "{found:?}");
    assert!(found.iter().any(|f| f.message.contains("tcx")), "{found:?}");
}

#[test]
fn tc_is_chosen_on_a_veth_and_when_another_xdp_program_is_attached() {
    let lab = build_lab();
    let choose = || {
        lab.host("lb1")
            .run_in_namespace(|| kernel::choose_data_path(&default_config(), EbpfPreflightLoadPolicy::Load))
    };
    let choice = choose();
    assert!(choice.kind == DataPathKind::Tc && choice.reason.contains("veth"), "{choice:?}");
    // If another XDP program is attached to the interface, the data path falls back to `tc` at
    // startup. This applies even if the configuration requests XDP explicitly, because that
    // configuration may have worked before.
    let foreign = lab.host("lb1").attach_xdp_pass_program(SERVICE_SEGMENT).unwrap();
    let choice = DataPathChoice::explicit(DataPathKind::Xdp);
    let (lane, chosen) = lab
        .host("lb1")
        .run_in_namespace(|| komainu_packet::lane::start_with_fallback(choice, &default_config()))
        .unwrap();
    assert_eq!((lane.kind(), chosen.kind), (DataPathKind::Tc, DataPathKind::Tc));
    assert!(chosen.reason.contains("another XDP program"), "{chosen:?}");
    assert_eq!(chosen.unavailable_preferred_data_path, Some(DataPathKind::Xdp), "{chosen:?}");
    drop(foreign);
}

#[test]
fn tc_is_chosen_over_generic_xdp_without_driver_support() {
    let lab = build_lab();
    // A bridge has no native XDP support.
    run_ip_command(&lab, "lb1", "link add nat0 type bridge");
    run_ip_command(&lab, "lb1", "link set nat0 up");
    let config = AfPacketConfig::new("nat0", None);
    let start = |choice: DataPathChoice| {
        lab.host("lb1")
            .run_in_namespace(|| komainu_packet::lane::start_with_fallback(choice, &config))
            .unwrap()
    };
    let (lane, _) = start(DataPathChoice::explicit(DataPathKind::Xdp));
    assert_eq!(lane.attach_mode(), kernel::XDP_GENERIC_MODE);
    drop(lane);
    let (lane, choice) = start(
        lab.host("lb1").run_in_namespace(|| kernel::choose_data_path(&config, EbpfPreflightLoadPolicy::Skip)),
    );
    assert_eq!((lane.kind(), choice.kind), (DataPathKind::Tc, DataPathKind::Tc));
    assert!(choice.reason.contains("native XDP"), "{choice:?}");
}

/// Regression test: the data path thread spun in a busy loop forever. It did not clear a wake-up
/// event from the netlink thread if there was nothing to update.
fn idle_data_path_uses_little_cpu(kind: DataPathKind) {
    const CPU_MEASUREMENT_TIME: Duration = Duration::from_secs(1);
    let lab = build_lab();
    let lane = data_path::start_data_path(&lab, "lb1", kind, default_config()).unwrap();
    let renewer = LeaseRenewer::start(Arc::clone(&lane));
    for changes in [0, 30] {
        for _ in 0..changes {
            run_ip_command(&lab, "lb1", "neighbour replace 192.0.2.77 lladdr 02:00:00:00:00:77 dev eth0");
            run_ip_command(&lab, "lb1", "neighbour delete 192.0.2.77 dev eth0");
        }
        let before = data_path::data_path_cpu_time(lab.host("lb1")).unwrap();
        assert!(!before.is_zero(), "the data path's threads were not found");
        std::thread::sleep(CPU_MEASUREMENT_TIME);
        let used = data_path::data_path_cpu_time(lab.host("lb1")).unwrap() - before;
        assert!(
            used < CPU_MEASUREMENT_TIME / 4,
            "used {used:?} of CPU time in {CPU_MEASUREMENT_TIME:?} without any traffic"
        );
    }
    drop(renewer);
    lane.stop();
}

komainu_tests::on_every_lane!(
    idle_data_path_uses_little_cpu,
    interface_that_is_down_or_missing_at_startup_is_used_once_it_appears,
    link_failure_is_reported_and_forwarding_resumes_after_recovery,
    lost_interface_is_reported_and_used_again_when_it_returns,
    data_path_learns_the_gateway_of_the_service_network,
    stopped_data_path_forwards_nothing_and_reports_an_error,
);
