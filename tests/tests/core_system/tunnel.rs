//! Mode `tunnel`: backends in another network receive encapsulated packets and reply directly to
//! clients.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use komainu_lab::Lab;
use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, ClusterConfigBuilder, wait_for};
use komainu_lab::standard::{self, CHECK_INTERVAL_MS, ECHO_PORT};
use komainu_lab::topology::{REMOTE_SEGMENT, SERVICE_SEGMENT, StandardTopology};
use komainu_lab::traffic::http::{send_requests, upload};
use komainu_lab::traffic::pinger::Pingers;
use komainu_lab::traffic::server::{ListenSpec, Server};
use komainu_tests::tunnel_endpoint::TunnelEndpoint;
use komainu_tests::tunnel_service::{ENCAPSULATIONS, tunnel_service};
use komainu_tests::{GROUP_NAME, RESPONSE_TIMEOUT, TestBed, TestCpuDemand, vip, with_tolerant_health_checks};

/// The backend hosts and their network segments. One backend is behind the router, and the other is
/// on the same segment as the VIP.
const BACKEND_SEGMENTS: [(&str, &str); 2] = [("far", REMOTE_SEGMENT), ("be1", SERVICE_SEGMENT)];

/// Returns an HTTP service for each encapsulation and address family, and TCP echo services.
fn tunnel_services_config(lab: &Lab) -> ClusterConfigBuilder {
    let mut document = ClusterConfigBuilder::default().with_group(standard::web_group(lab));
    for family in [0, 1] {
        for (encapsulation, port) in ENCAPSULATIONS.into_iter().chain([("ipip", ECHO_PORT)]) {
            let service =
                tunnel_service(lab, family, (encapsulation, port), &BACKEND_SEGMENTS, CHECK_INTERVAL_MS);
            document = document.with_service(if port == ECHO_PORT {
                with_tolerant_health_checks(service)
            } else {
                service
            });
        }
    }
    document
}

fn tunnel_backends_in_another_network_reply_directly_to_clients() {
    let topology = StandardTopology {
        service_segment_backend_count: 1,
        has_remote_client: true,
        ..StandardTopology::default()
    };
    let mut bed = TestBed::new_stopped(TestCpuDemand::Shared, topology);
    // The user-space tunnel endpoint does not accept packets with offloaded checksums.
    bed.client().disable_checksum_offload().unwrap();
    let mut ends = BTreeMap::new();
    for (name, _) in BACKEND_SEGMENTS {
        ends.insert(name, TunnelEndpoint::open(bed.host(name), [vip(0), vip(1)]).unwrap());
        let http = ENCAPSULATIONS.iter().flat_map(|(_, port)| [0, 1].map(|f| (vip(f), *port).into()));
        let mut listens: Vec<ListenSpec> = http.map(ListenSpec::Http).collect();
        // The backend on the service segment already runs echo servers.
        if name == "far" {
            listens.extend([0, 1].map(|f| ListenSpec::TcpEcho((vip(f), ECHO_PORT).into())));
        }
        let server = Server::start(bed.host(name), name, &listens).unwrap();
        bed.backends.insert(format!("{name} by tunnel"), server);
    }
    let owner = bed.form_cluster(tunnel_services_config);
    let all: Vec<SocketAddr> =
        ENCAPSULATIONS.iter().flat_map(|(_, port)| [0, 1].map(|f| (vip(f), *port).into())).collect();
    let check = |what: &str, servers: &[&str]| {
        for at in all.iter().copied() {
            wait_for(what, CLUSTER_STATE_WAIT_TIMEOUT, || {
                let counts = send_requests(bed.client(), at, 40, RESPONSE_TIMEOUT);
                let by = counts.per_backend.keys().collect::<Vec<_>>();
                if counts.failed == 0 && by == servers { Ok(()) } else { Err(format!("{at}: {counts:?}")) }
            })
            .unwrap();
        }
    };
    check("both backends to serve", &["be1", "far"]);
    for at in &all {
        // A large upload makes the client discover the tunnel's MTU.
        bed.client().run_in_namespace(|| upload(*at, 1 << 20, RESPONSE_TIMEOUT)).unwrap();
    }

    let talks = [0, 1].map(|family| {
        let at = (vip(family), ECHO_PORT).into();
        Pingers::start(bed.client(), at, 12, Duration::from_millis(20), RESPONSE_TIMEOUT).unwrap()
    });
    bed.cluster.cli_expect_success("lb1", &["switchover", GROUP_NAME]).unwrap();
    bed.wait_for_owner_other_than(&owner);
    for talks in talks {
        assert!(talks.wait_for_replies(20, CLUSTER_STATE_WAIT_TIMEOUT), "{:?}", talks.report());
        let ends = talks.stop();
        assert!(ends.iter().all(|c| c.error.is_none()), "{ends:?}");
    }

    // Remove the remote backend's tunnel endpoint. Its health checks must fail, although the host
    // still responds at its own address.
    ends.remove("far");
    bed.cluster.wait_for_backend_health("ipip-8001-0", "far", "down", CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
    bed.cluster.wait_for_backend_health("gue-8002-0", "far", "down", CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
    check("only be1 to serve after the other tunnel was removed", &["be1"]);
    ends.insert("far", TunnelEndpoint::open(bed.host("far"), [vip(0), vip(1)]).unwrap());
    bed.cluster.wait_for_all_backends_up(CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
    check("both backends to serve after the tunnel was restored", &["be1", "far"]);
}

komainu_tests::system_on_every_lane!(tunnel_backends_in_another_network_reply_directly_to_clients);
