//! Real traffic through every forwarding mode.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::time::Duration;

use komainu_lab::cluster::document::Service;
use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, ClusterConfigBuilder, Status, wait_for};
use komainu_lab::standard::{self, BACKEND_HTTP_PORT, ECHO_PORT, HTTP_PORT};
use komainu_lab::topology::{SERVICE_SEGMENT, StandardTopology};
use komainu_lab::traffic::http::{download, send_requests};
use komainu_lab::traffic::ping::ping;
use komainu_lab::traffic::pinger::Pingers;
use komainu_lab::traffic::stream::{UdpStream, UdpStreamSettings};
use komainu_lab::{Host, Lab};
use komainu_tests::kit::Client;
use komainu_tests::{
    RESPONSE_TIMEOUT, TestBed, TestCpuDemand, standard_web_cluster_config, vip, with_tolerant_health_checks,
};

const SYSLOG_PORT: u16 = 514;
/// Enough UDP flows that each of three backends gets some. The chance that a given backend gets
/// none is 1 in 10⁸.
pub(crate) const UDP_FLOW_COUNT: usize = 48;
pub(crate) const FORWARDING_MODES: [&str; 3] = ["nat", "nat-transparent", "dsr"];
/// Returns the HTTP and echo ports of a mode's services. `dsr` cannot translate ports, so it uses
/// the backends' ports.
pub(crate) const fn ports_for_mode(mode: &str) -> (u16, u16) {
    match mode.as_bytes() {
        b"nat" => (8081, 71),
        b"dsr" => (HTTP_PORT, ECHO_PORT),
        _ => (8082, 72),
    }
}

pub(crate) const BACKEND_NETWORK_AND_ROUTER_TOPOLOGY: StandardTopology = StandardTopology {
    service_segment_backend_count: 3,
    inside_segment_backend_count: 2,
    has_remote_client: true,
    balancer_count: 2,
    has_witness: true,
};

/// Returns HTTP, TCP echo and UDP echo services for every mode and address family.
pub(crate) fn all_forwarding_modes_config(lab: &Lab) -> ClusterConfigBuilder {
    let mut document = ClusterConfigBuilder::default().with_group(standard::web_group(lab));
    for mode in FORWARDING_MODES {
        let (http, echo) = ports_for_mode(mode);
        let backend_http = if mode == "dsr" { HTTP_PORT } else { BACKEND_HTTP_PORT };
        for (family, word) in ["v4", "v6"].into_iter().enumerate() {
            for (name, port, protocol, backend_port) in [
                ("http", http, "tcp", backend_http),
                ("talk", echo, "tcp", ECHO_PORT),
                ("echo", echo, "udp", ECHO_PORT),
            ] {
                let name = format!("{name}-{mode}-{word}");
                document = document.with_service(standard::standard_service(
                    lab,
                    &name,
                    vip(family),
                    port,
                    protocol,
                    mode,
                    backend_port,
                ));
            }
        }
    }
    document
}

/// Makes the health checks of every service tolerate a busy test machine
/// ([`with_tolerant_health_checks`]).
pub(crate) fn with_lenient_health_checks(mut document: ClusterConfigBuilder) -> ClusterConfigBuilder {
    for service in document.services_mut() {
        *service = with_tolerant_health_checks(service.clone());
    }
    document
}

/// Sends requests from `client` to the HTTP service at the address `at`, until `count` different
/// backends have responded. Tests need this wait because `status` shows the backends as up slightly
/// before the owner accepts clients.
pub(crate) fn wait_for_backends(client: &Host, at: SocketAddr, count: usize) {
    let mut seen = BTreeSet::new();
    wait_for(&format!("{count} backends to respond at {at}"), CLUSTER_STATE_WAIT_TIMEOUT, || {
        let counts = send_requests(client, at, 6, RESPONSE_TIMEOUT);
        seen.extend(counts.per_backend.keys().cloned());
        if seen.len() == count { Ok(()) } else { Err(format!("{seen:?}, {counts:?}")) }
    })
    .unwrap();
}

/// Waits until the owner forwards to every backend of [`all_forwarding_modes_config`].
pub(crate) fn wait_until_all_modes_forward(client: &Host) {
    for mode in FORWARDING_MODES {
        for family in [0, 1] {
            wait_for_backends(
                client,
                (vip(family), ports_for_mode(mode).0).into(),
                backend_count_for_mode(mode),
            );
        }
    }
}

fn backend_count_for_mode(mode: &str) -> usize {
    if mode == "nat-transparent" { 2 } else { 3 }
}

/// Starts a cluster that forwards to every backend of `document`, which is a variant of
/// [`standard_web_cluster_config`].
pub(crate) fn start_forwarding_cluster(
    machine: TestCpuDemand,
    document: impl FnOnce(&Lab) -> ClusterConfigBuilder,
) -> TestBed {
    let bed = TestBed::start(machine, StandardTopology::default(), document);
    for family in [0, 1] {
        wait_for_backends(bed.client(), komainu_tests::http_address(family), 3);
    }
    bed
}

/// Starts a cluster that forwards to every backend of [`standard_web_cluster_config`], with health checks that
/// tolerate a busy test machine.
pub(crate) fn start_web_with_lenient_checks() -> TestBed {
    start_forwarding_cluster(TestCpuDemand::Shared, |lab| {
        with_lenient_health_checks(standard_web_cluster_config(lab))
    })
}

/// Starts a cluster that forwards to every backend of [`all_forwarding_modes_config`], with health checks
/// that tolerate a busy test machine.
pub(crate) fn start_all_modes_cluster() -> TestBed {
    let document = |lab: &Lab| with_lenient_health_checks(all_forwarding_modes_config(lab));
    let bed = TestBed::start(TestCpuDemand::Shared, BACKEND_NETWORK_AND_ROUTER_TOPOLOGY, document);
    wait_until_all_modes_forward(bed.client());
    bed
}

/// Sends large UDP datagrams, each in three IP fragments, to the echo service at the address `at`.
/// Asserts that at least 90 % are answered. Only one datagram is in flight at a time, because a
/// stalled reader's socket buffer would overflow after about 30.
pub(crate) fn assert_fragmented_datagrams_are_answered(client: &Host, at: SocketAddr, flows: u8) {
    const DATAGRAM_COUNT: u8 = 60;
    const DATAGRAM_LEN: usize = 4000;
    let open = |_: u8| Client::new(at).on(client).timeout(Duration::from_secs(2)).udp_socket().unwrap();
    let sockets: Vec<UdpSocket> = (0..flows).map(open).collect();
    let mut reply = [0; 2 * DATAGRAM_LEN];
    let mut lost = 0;
    for (number, socket) in (0..DATAGRAM_COUNT).zip(sockets.iter().cycle()) {
        let datagram = [number; DATAGRAM_LEN];
        // Skip late replies to earlier datagrams.
        let answered = socket.send(&datagram).is_ok()
            && std::iter::from_fn(|| socket.recv(&mut reply).ok().map(|n| reply[..n].starts_with(&datagram)))
                .any(|matches| matches);
        lost += u8::from(!answered);
        assert!(
            lost <= DATAGRAM_COUNT / 10,
            "{} to {at}: {lost} of {} datagrams were lost",
            client.name(),
            number + 1
        );
    }
}

/// Tests every mode, address family and protocol from `client`. Each service must reach all of its
/// backends.
fn check_all_services(bed: &TestBed, client: &Host) {
    for mode in FORWARDING_MODES {
        let (http, echo) = ports_for_mode(mode);
        let backends = backend_count_for_mode(mode);
        for family in [0, 1] {
            let what = format!("{mode} to {} from {}", vip(family), client.name());
            let counts = send_requests(client, (vip(family), http).into(), 60, RESPONSE_TIMEOUT);
            assert_eq!(counts.failed, 0, "{what}: {counts:?}");
            assert_eq!(counts.per_backend.len(), backends, "{what}: {counts:?}");

            let at: SocketAddr = (vip(family), echo).into();
            let talks = Pingers::start(client, at, 4, Duration::from_millis(2), RESPONSE_TIMEOUT)
                .unwrap_or_else(|e| panic!("{what}: {e}"));
            assert!(talks.wait_for_replies(20, CLUSTER_STATE_WAIT_TIMEOUT), "{what}: {:?}", talks.report());
            let ends = talks.stop();
            assert!(ends.iter().all(|c| c.error.is_none()), "{what}: {ends:?}");

            let spec = UdpStreamSettings { flow_count: UDP_FLOW_COUNT, ..UdpStreamSettings::default() };
            let stream = UdpStream::start(client, at, spec).unwrap();
            assert!(
                stream.wait_for_replies(300, CLUSTER_STATE_WAIT_TIMEOUT),
                "{what}: {:?}",
                stream.report()
            );
            let report = stream.stop();
            assert_eq!(report.per_backend.len(), backends, "{what}: {report:?}");
            assert!(report.lost_datagrams() * 20 <= report.sent, "{what}: {report:?}");
            assert_eq!(report.duplicates, 0, "{what}: {report:?}");
        }
    }
    bed.vip_claims().assert_one_owner();
}

fn every_mode_forwards_tcp_and_udp_over_ipv4_and_ipv6() {
    let bed = start_all_modes_cluster();
    check_all_services(&bed, bed.client());
    check_all_services(&bed, bed.host("far"));
}

fn download_of_100_mib_arrives_intact_in_every_mode() {
    let bed = start_all_modes_cluster();
    for mode in FORWARDING_MODES {
        for family in [0, 1] {
            let at: SocketAddr = (vip(family), ports_for_mode(mode).0).into();
            let took = bed
                .client()
                .run_in_namespace(|| download(at, 100 << 20, Duration::from_secs(60)))
                .unwrap_or_else(|e| panic!("{mode} to {at}: {e}"));
            println!("{mode} {at}: 100 MiB in {took:?}");
        }
    }
}

fn vip_answers_icmp_echo_requests() {
    let bed = TestBed::start(
        TestCpuDemand::Shared,
        StandardTopology { has_remote_client: true, ..StandardTopology::default() },
        standard_web_cluster_config,
    );
    for from in ["client", "far"] {
        for family in [0, 1] {
            for size in [0, 56, 1400] {
                bed.host(from)
                    .run_in_namespace(|| ping(vip(family), 1, size, RESPONSE_TIMEOUT))
                    .unwrap_or_else(|e| panic!("{size} bytes from {from} to {}: {e}", vip(family)));
            }
        }
    }
}

fn fragmented_datagrams_are_answered_in_every_mode() {
    let bed = start_all_modes_cluster();
    for mode in FORWARDING_MODES {
        for family in [0, 1] {
            let at: SocketAddr = (vip(family), ports_for_mode(mode).1).into();
            assert_fragmented_datagrams_are_answered(bed.client(), at, 8);
        }
    }

    // Regression test: backends use a VIP on their network as their gateway. When the balancer did
    // not route a backend's packet, it dropped the packet without incrementing a drop counter.
    let (server, owner) = (bed.host("bi1"), bed.wait_for_owner());
    for client in [bed.client().ipv4_address(SERVICE_SEGMENT), bed.client().ipv6_address(SERVICE_SEGMENT)] {
        let any: IpAddr =
            if client.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
        let count = || bed.cluster.status(&owner).unwrap().drops["not_routed"];
        let before = count();
        wait_for("the unrouted datagram to be counted", CLUSTER_STATE_WAIT_TIMEOUT, || {
            server
                .run_in_namespace(|| {
                    UdpSocket::bind((any, 0)).unwrap().send_to(b"what time is it?", (client, 123))
                })
                .unwrap();
            if count() > before { Ok(()) } else { Err(format!("the counter is still {before}")) }
        })
        .unwrap();
    }
}

/// Regression test: a host sends all its logs from one address and port, so they all went to one
/// backend regardless of the scheduler.
fn per_datagram_scheduling_spreads_one_sender_over_all_backends() {
    let bed = TestBed::start(TestCpuDemand::Shared, StandardTopology::default(), |lab| {
        let service = |mode, port| Service {
            extra_toml: "udp_flows = \"datagram\"".to_owned(),
            ..standard::standard_service(lab, mode, vip(0), port, "udp", mode, ECHO_PORT)
        };
        ClusterConfigBuilder::default()
            .with_group(standard::web_group(lab))
            .with_service(with_tolerant_health_checks(service("dsr", ECHO_PORT)))
            .with_service(with_tolerant_health_checks(service("nat", SYSLOG_PORT)))
    });
    let spec = UdpStreamSettings { flow_count: 1, ..UdpStreamSettings::default() };
    let stream = UdpStream::start(bed.client(), (vip(0), ECHO_PORT).into(), spec).unwrap();
    assert!(stream.wait_for_replies(1000, CLUSTER_STATE_WAIT_TIMEOUT), "{:?}", stream.report());
    let report = stream.stop();
    // Compare each backend's share with the number of answered datagrams rather than sent ones,
    // because a busy machine loses some.
    let least = report.per_backend.values().min().copied().unwrap_or_default();
    assert!(report.per_backend.len() == 3 && least * 4 > report.answered, "{report:?}");

    // Syslog traffic gets no replies.
    let sender = bed.client().run_in_namespace(|| UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))).unwrap();
    sender.connect((vip(0), SYSLOG_PORT)).unwrap();
    for _ in 0..300 {
        sender.send(b"<13>a message").unwrap();
        std::thread::sleep(Duration::from_millis(1));
    }
    let owner = bed.wait_for_owner();
    let spread = |s: &Status| {
        ["be1", "be2", "be3"].iter().all(|b| s.backend("nat", b).is_some_and(|b| b.packets > 75))
    };
    bed.cluster
        .wait_for_status(
            &owner,
            "every backend to get a share of the log messages",
            CLUSTER_STATE_WAIT_TIMEOUT,
            spread,
        )
        .unwrap();
}

fn packets_are_counted_for_each_backend_that_received_them() {
    let bed = start_web_with_lenient_checks();
    let owner = bed.wait_for_owner();
    let counts = send_requests(bed.client(), komainu_tests::http_address(0), 30, RESPONSE_TIMEOUT);
    assert_eq!(counts.failed, 0, "{counts:?}");
    wait_for("counters to show the requests", CLUSTER_STATE_WAIT_TIMEOUT, || {
        let status = bed.cluster.status(&owner).map_err(|e| e.to_string())?;
        let counted: Vec<_> = counts
            .per_backend
            .keys()
            .filter(|b| status.backend("web", b).is_some_and(|b| b.packets > 0))
            .collect();
        if counted.len() == counts.per_backend.len() { Ok(()) } else { Err(format!("only {counted:?}")) }
    })
    .unwrap();
}

komainu_tests::system_on_every_lane!(
    every_mode_forwards_tcp_and_udp_over_ipv4_and_ipv6,
    download_of_100_mib_arrives_intact_in_every_mode,
    vip_answers_icmp_echo_requests,
    fragmented_datagrams_are_answered_in_every_mode,
    packets_are_counted_for_each_backend_that_received_them,
    per_datagram_scheduling_spreads_one_sender_over_all_backends,
);
