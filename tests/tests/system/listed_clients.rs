//! What address lists do to clients, in every mode and on every data path.

mod proxy_keys;

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use komainu_lab::Lab;
use komainu_lab::cluster::document::Service;
use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, ClusterConfigBuilder, wait_for};
use komainu_lab::standard::{self, BACKEND_HTTP_PORT, CHECK_INTERVAL_MS, ECHO_PORT, HTTP_PORT};
use komainu_lab::topology::{SERVICE_SEGMENT, StandardTopology};
use komainu_lab::traffic::http::RequestLoop;
use komainu_lab::traffic::server::{ListenSpec, Server};
use komainu_proto::network::Network;
use komainu_tests::address_list::{self, unrelated_networks};
use komainu_tests::kit::{Client, Request};
use komainu_tests::tunnel_endpoint::TunnelEndpoint;
use komainu_tests::tunnel_service::{ENCAPSULATIONS, tunnel_service};
use komainu_tests::{RESPONSE_TIMEOUT, TestBed, http_service, vip, with_tolerant_health_checks};

const TUNNEL: (&str, u16) = ENCAPSULATIONS[0];
/// Each mode with the port of its web service.
const MODES: [(&str, u16); 6] = [
    ("nat", 81),
    ("http", 82),
    ("tcp", 83),
    ("nat-transparent", 84),
    ("dsr", HTTP_PORT),
    ("tunnel", TUNNEL.1),
];
/// The modes and ports of the echo services, whose connections stay open.
const ECHO_SERVICES: [(&str, u16); 3] = [("dsr", ECHO_PORT), ("nat", 71), ("tcp", 73)];
/// A denied client gets no response at layer 4, so its requests end after this time.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

fn config(lab: &Lab) -> ClusterConfigBuilder {
    let mut services: Vec<Service> = Vec::new();
    for (family, (mode, port)) in [0, 1].into_iter().flat_map(|family| MODES.map(|mode| (family, mode))) {
        let name = format!("{mode}{family}");
        services.push(match mode {
            "tunnel" => tunnel_service(lab, family, TUNNEL, &[("be1", SERVICE_SEGMENT)], CHECK_INTERVAL_MS),
            "dsr" => standard::standard_service(lab, &name, vip(family), port, "tcp", mode, port),
            _ => standard::standard_service(lab, &name, vip(family), port, "tcp", mode, BACKEND_HTTP_PORT),
        });
    }
    for (mode, port) in ECHO_SERVICES {
        let name = format!("echo-{mode}");
        services.push(standard::standard_service(lab, &name, vip(0), port, "tcp", mode, ECHO_PORT));
    }
    let mut config = ClusterConfigBuilder::default().with_group(standard::web_group(lab));
    for mut service in services {
        service.extra_toml += "\nallow = [\"@country\"]\ndeny = [\"@abuse\"]";
        config = config.with_service(with_tolerant_health_checks(service));
    }
    config
}

fn web_addresses() -> Vec<SocketAddr> {
    MODES.iter().flat_map(|(_, port)| [0, 1].map(|family| SocketAddr::new(vip(family), *port))).collect()
}

/// Waits until all web services serve `host`, or none does.
fn wait_until_served(bed: &TestBed, host: &str, is_served: bool) {
    wait_for(&format!("{host} to be served: {is_served}"), CLUSTER_STATE_WAIT_TIMEOUT, || {
        let start_request = |at: SocketAddr| {
            let client = Client::new(at).on(bed.host(host)).timeout(REQUEST_TIMEOUT);
            std::thread::spawn(move || {
                (at, client.send(Request::get("/")).is_ok_and(|got| got.status() == 200))
            })
        };
        let requests: Vec<_> = web_addresses().into_iter().map(start_request).collect();
        let results = requests.into_iter().map(|request| request.join().unwrap());
        let wrong: Vec<(SocketAddr, bool)> = results.filter(|(_, served)| *served != is_served).collect();
        wrong.is_empty().then_some(()).ok_or(format!("{wrong:?}"))
    })
    .unwrap();
}

/// Returns the IPv4 and IPv6 networks around the addresses of `host`.
fn networks_around(bed: &TestBed, host: &str, host_bits: u8) -> Vec<String> {
    let host = bed.host(host);
    let addresses: [(IpAddr, u8); 2] =
        [(host.ipv4_address(SERVICE_SEGMENT), 32), (host.ipv6_address(SERVICE_SEGMENT), 128)];
    addresses.map(|(at, len)| Network::containing_address(at, len - host_bits).unwrap().to_string()).into()
}

fn lists_apply_in_every_mode_and_change_while_clients_are_served() {
    // The router is the second client.
    let mut bed = TestBed::with_long_leases(StandardTopology {
        service_segment_backend_count: 1,
        inside_segment_backend_count: 1,
        has_remote_client: true,
        ..StandardTopology::default()
    });
    // The user-space tunnel endpoint does not accept packets with offloaded checksums.
    for host in ["client", "router"] {
        bed.host(host).disable_checksum_offload().unwrap();
    }
    let _tunnel_endpoint = TunnelEndpoint::open(bed.host("be1"), [vip(0), vip(1)]).unwrap();
    let listens = [0, 1].map(|family| ListenSpec::Http((vip(family), TUNNEL.1).into()));
    let _tunnel_server = Server::start(bed.host("be1"), "be1", &listens).unwrap();
    bed.start_nodes();
    let subnets: Vec<String> = networks_around(&bed, "client", 8);
    address_list::load(&bed, "country", &subnets);
    // This network includes the IPv4-mapped addresses, and published lists of bogons have it.
    address_list::load(&bed, "abuse", &["::/8"]);
    let owner: String = bed.form_cluster(config);
    http_service::wait_for_enabled_backends(&bed, &[]);
    http_service::wait_until_owner_proxies_locally(&bed, "http0", vip(0));
    wait_until_served(&bed, "client", true);
    wait_until_served(&bed, "router", true);

    let processes = http_service::all_proxy_pids(&bed);
    let mut open =
        ECHO_SERVICES.map(|(_, port)| bed.vip_client(port).on(bed.host("router")).connect().unwrap());
    assert!(open.iter_mut().all(|connection| connection.next_line().is_ok()), "a backend sent no greeting");
    assert!(open.iter_mut().all(|connection| connection.echoes("before")));
    let start_visits = |at| RequestLoop::start(bed.client(), at, Duration::from_millis(50), RESPONSE_TIMEOUT);
    let visits: Vec<RequestLoop> = web_addresses().into_iter().map(start_visits).collect();
    let country: Vec<String> = [unrelated_networks(50_000), subnets].concat();
    address_list::load(&bed, "country", &country);
    address_list::load(&bed, "abuse", &networks_around(&bed, "router", 1));
    wait_until_served(&bed, "router", false);
    assert!(open.iter_mut().all(|connection| connection.echoes("after")));
    for counts in visits.into_iter().map(RequestLoop::stop) {
        assert!(counts.failed == 0 && counts.success_count() > 0, "{counts:?}");
    }
    assert_eq!((http_service::all_proxy_pids(&bed), bed.wait_for_owner()), (processes, owner.clone()));

    bed.cluster.kill_daemon_and_monitor(&owner);
    bed.wait_for_owner_other_than(&owner);
    wait_until_served(&bed, "client", true);
    wait_until_served(&bed, "router", false);
    // The most specific network decides.
    address_list::load(&bed, "country", &networks_around(&bed, "router", 0));
    wait_until_served(&bed, "router", true);
    wait_until_served(&bed, "client", false);
    address_list::load(&bed, "abuse", &unrelated_networks(0));
    address_list::load(&bed, "country", &unrelated_networks(0));
    wait_until_served(&bed, "router", false);
}

komainu_tests::system_on_every_lane!(lists_apply_in_every_mode_and_change_while_clients_are_served);
