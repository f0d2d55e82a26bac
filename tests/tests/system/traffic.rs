//! Real traffic through every forwarding mode.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::time::Duration;

use komainu_lab::cluster::document::Service;
use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, ClusterConfigBuilder, Status, wait_for};
use komainu_lab::standard::{self, ECHO_PORT};
use komainu_lab::topology::{SERVICE_SEGMENT, StandardTopology};
use komainu_lab::traffic::http::{download, send_requests};
use komainu_lab::traffic::ping::ping;
use komainu_lab::traffic::stream::{UdpStream, UdpStreamSettings};
use komainu_tests::fixtures::forwarding::{
    FORWARDING_MODES, assert_fragmented_datagrams_are_answered, ports_for_mode, start_all_modes_cluster,
    start_web_with_lenient_checks,
};
use komainu_tests::{
    RESPONSE_TIMEOUT, TestBed, TestCpuDemand, standard_web_cluster_config, vip, with_tolerant_health_checks,
};

const SYSLOG_PORT: u16 = 514;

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
    download_of_100_mib_arrives_intact_in_every_mode,
    vip_answers_icmp_echo_requests,
    fragmented_datagrams_are_answered_in_every_mode,
    packets_are_counted_for_each_backend_that_received_them,
    per_datagram_scheduling_spreads_one_sender_over_all_backends,
);
