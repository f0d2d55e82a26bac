//! Real traffic through every forwarding mode.

use std::net::SocketAddr;
use std::time::Duration;

use komainu_lab::Host;
use komainu_lab::cluster::CLUSTER_STATE_WAIT_TIMEOUT;
use komainu_lab::traffic::http::send_requests;
use komainu_lab::traffic::pinger::Pingers;
use komainu_lab::traffic::stream::{UdpStream, UdpStreamSettings};
use komainu_tests::fixtures::forwarding::{
    FORWARDING_MODES, UDP_FLOW_COUNT, backend_count_for_mode, ports_for_mode, start_all_modes_cluster,
};
use komainu_tests::{RESPONSE_TIMEOUT, TestBed, vip};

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

komainu_tests::system_on_every_lane!(every_mode_forwards_tcp_and_udp_over_ipv4_and_ipv6);
