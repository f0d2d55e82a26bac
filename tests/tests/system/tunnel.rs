//! Packets that do not fit into a tunnel, or into a link on the way to the backend.

use std::net::{SocketAddr, UdpSocket};
use std::time::Duration;

use komainu_lab::cluster::document::Service;
use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, ClusterConfigBuilder, wait_for};
use komainu_lab::topology::{REMOTE_SEGMENT, StandardTopology, addr};
use komainu_lab::traffic::http::{get, upload};
use komainu_lab::traffic::server::{ListenSpec, Server};
use komainu_lab::{Lab, standard};
use komainu_tests::tunnel_endpoint::TunnelEndpoint;
use komainu_tests::tunnel_service::{ENCAPSULATIONS, tunnel_service};
use komainu_tests::{RESPONSE_TIMEOUT, TestBed, TestCpuDemand, vip, with_tolerant_health_checks};

/// The MTU of the link from the router to the backend. After encapsulation overhead, the tunnel's
/// MTU is below the IPv6 minimum of 1280 bytes.
const BOTTLENECK_LINK_MTU: u32 = 1300;
/// The UDP payload that fills an IPv4 packet of 1500 bytes.
const MTU_SIZED_UDP_PAYLOAD_LEN: usize = 1472;
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(30);
/// The backend has one address per encapsulation, so that each tunnel discovers its own MTU.
const BACKEND_HOST_NUMBERS: [u8; 2] = [addr::CLIENT_HOST_NUMBER, addr::CLIENT_HOST_NUMBER + 1];

/// Returns an HTTP service for each encapsulation and address family, and IPv4 UDP services.
fn path_mtu_config(lab: &Lab) -> ClusterConfigBuilder {
    let mut document = ClusterConfigBuilder::default().with_group(standard::web_group(lab));
    for (kind, host_number) in ENCAPSULATIONS.into_iter().zip(BACKEND_HOST_NUMBERS) {
        for (family, address) in addr::remote_segment_addresses(host_number).into_iter().enumerate() {
            let http = with_tolerant_health_checks(Service {
                backends: vec![("far".to_owned(), (address, kind.1).into())],
                ..tunnel_service(lab, family, kind, &[], standard::CHECK_INTERVAL_MS)
            });
            if family == 0 {
                let name = format!("udp-{}", kind.0);
                document = document.with_service(Service { name, protocol: "udp", ..http.clone() });
            }
            document = document.with_service(http);
        }
    }
    document
}

/// Sends a full-size datagram without "don't fragment" to each UDP service, until the backend has
/// received it intact.
fn assert_mtu_sized_datagrams_arrive(bed: &TestBed) {
    let payload: Vec<u8> = (0..MTU_SIZED_UDP_PAYLOAD_LEN).map(|n| (n % 251) as u8).collect();
    let sender = bed.host("watch").run_in_namespace(|| UdpSocket::bind("0.0.0.0:0")).unwrap();
    for (kind, port) in ENCAPSULATIONS {
        let at = SocketAddr::new(vip(0), port);
        let receiver = bed.host("far").run_in_namespace(|| UdpSocket::bind(at)).unwrap();
        receiver.set_read_timeout(Some(Duration::from_millis(500))).unwrap();
        let mut buffer = [0; 2048];
        let len = wait_for(&format!("a datagram through {kind}"), CLUSTER_STATE_WAIT_TIMEOUT, || {
            sender.send_to(&payload, at).unwrap();
            receiver.recv(&mut buffer).map_err(|e| e.to_string())
        })
        .unwrap();
        assert_eq!(buffer[..len], payload);
    }
}

fn oversized_packets_reach_a_tunnel_backend_behind_a_narrow_link() {
    let topology = StandardTopology {
        service_segment_backend_count: 0,
        has_remote_client: true,
        ..StandardTopology::default()
    };
    let mut bed = TestBed::new_stopped(TestCpuDemand::Shared, topology);
    // The user-space tunnel endpoint does not accept packets with offloaded checksums.
    bed.client().disable_checksum_offload().unwrap();
    bed.host("watch").disable_checksum_offload().unwrap();
    // This host never sets "don't fragment".
    bed.host("watch").set_sysctl("ipv4/ip_no_pmtu_disc", "1").unwrap();
    let far = bed.host("far");
    let [v4, v6] = addr::remote_segment_addresses(BACKEND_HOST_NUMBERS[1]);
    far.add_address(REMOTE_SEGMENT, v4, addr::IPV4_AND_IPV6_PREFIX_LENGTHS.0).unwrap();
    far.add_address(REMOTE_SEGMENT, v6, addr::IPV4_AND_IPV6_PREFIX_LENGTHS.1).unwrap();
    let _endpoint = TunnelEndpoint::open(far, [vip(0), vip(1)]).unwrap();
    let all: Vec<SocketAddr> =
        ENCAPSULATIONS.iter().flat_map(|(_, port)| [0, 1].map(|f| (vip(f), *port).into())).collect();
    let listens: Vec<ListenSpec> = all.iter().copied().map(ListenSpec::Http).collect();
    let _server = Server::start(far, "far", &listens).unwrap();
    bed.form_cluster(path_mtu_config);
    assert_mtu_sized_datagrams_arrive(&bed);

    bed.host("router").set_mtu(REMOTE_SEGMENT, BOTTLENECK_LINK_MTU).unwrap();
    // Test GUE second, because the client caches the path MTU to the VIP. GUE needs a smaller MTU
    // than the first encapsulation, so it forces a new path MTU discovery.
    for at in all {
        wait_for("a response", CLUSTER_STATE_WAIT_TIMEOUT, || {
            bed.client().run_in_namespace(|| get(at, "/", RESPONSE_TIMEOUT)).map_err(|e| format!("{at}: {e}"))
        })
        .unwrap();
        bed.client()
            .run_in_namespace(|| upload(at, 256 << 10, UPLOAD_TIMEOUT))
            .unwrap_or_else(|e| panic!("to {at} over the narrow link: {e}"));
    }
    assert_mtu_sized_datagrams_arrive(&bed);
}

komainu_tests::system_on_every_lane!(oversized_packets_reach_a_tunnel_backend_behind_a_narrow_link);
