//! A SYN flood on one service must not reach the clients of the others.

use std::net::{IpAddr, SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use etherparse::PacketBuilder;
use komainu_lab::Lab;
use komainu_lab::cluster::ClusterConfigBuilder;
use komainu_tests::fixtures::forwarding::{
    BACKEND_NETWORK_AND_ROUTER_TOPOLOGY, FORWARDING_MODES, all_forwarding_modes_config, ports_for_mode,
    wait_until_all_modes_forward, with_lenient_health_checks,
};
use komainu_tests::{TestBed, TestCpuDemand, vip};
use socket2::{Domain, Protocol, Socket, Type};

const FLOOD_TIME: Duration = Duration::from_secs(15);
/// A client repeats a lost SYN after a second.
const FIRST_SYN_TIMEOUT: Duration = Duration::from_millis(900);
const CONNECTION_INTERVAL: Duration = Duration::from_millis(10);

/// The IPv4 services use `least_conn`, and the IPv6 services `round_robin`. The flooded ones have one backend.
fn config(lab: &Lab) -> ClusterConfigBuilder {
    let mut document = with_lenient_health_checks(all_forwarding_modes_config(lab));
    for service in document.services_mut() {
        let scheduler = if service.address.is_ipv4() { "least_conn" } else { "round_robin" };
        service.extra_toml += &format!("\nscheduler = {scheduler:?}");
        if service.name.starts_with("talk") {
            service.backends.truncate(1);
        }
    }
    document
}

/// Sends SYNs from ever new addresses and ports as fast as one thread can, and returns their number.
fn flood(port: u16, until: Instant) -> u32 {
    let IpAddr::V4(target) = vip(0) else { panic!("the first VIP should be an IPv4 address") };
    let socket = Socket::new(Domain::IPV4, Type::RAW, Some(Protocol::from(libc::IPPROTO_RAW))).unwrap();
    let destination = SocketAddr::new(vip(0), 0).into();
    // The checksum is valid only for this source, so the backend ignores the other SYNs.
    let mut packet = Vec::new();
    let syn = PacketBuilder::ipv4([198, 18, 0, 0], target.octets(), 64).tcp(0, port, 1, 1024).syn();
    syn.write(&mut packet, &[]).unwrap();
    let mut count = 0u32;
    while Instant::now() < until {
        count += 1;
        [packet[14], packet[15], packet[20], packet[21]] = count.to_be_bytes();
        _ = socket.send_to(&packet, &destination);
    }
    count
}

/// Returns the number of connections that timed out, and the number of all.
fn connect_repeatedly(address: SocketAddr, until: Instant) -> (u32, u32) {
    let (mut lost, mut all) = (0, 0);
    while Instant::now() < until {
        lost += u32::from(TcpStream::connect_timeout(&address, FIRST_SYN_TIMEOUT).is_err());
        all += 1;
        std::thread::sleep(CONNECTION_INTERVAL);
    }
    (lost, all)
}

fn assert_flood_spares_other_services(bed: &TestBed, flooded_mode: &str) {
    let addresses = FORWARDING_MODES
        .map(|mode| [0, 1].map(|family| SocketAddr::new(vip(family), ports_for_mode(mode).0)));
    let (client, until) = (bed.client(), Instant::now() + FLOOD_TIME);
    std::thread::scope(|scope| {
        let start = |address: SocketAddr| {
            scope.spawn(move || (address, client.run_in_namespace(|| connect_repeatedly(address, until))))
        };
        let clients: Vec<_> = addresses.into_iter().flatten().map(start).collect();
        let sent = client.run_in_namespace(|| flood(ports_for_mode(flooded_mode).1, until));
        let results: Vec<_> = clients.into_iter().map(|client| client.join().unwrap()).collect();
        println!("{sent} SYNs in {FLOOD_TIME:?}; lost and all connections: {results:?}");
        assert!(results.iter().all(|(_, (lost, all))| lost * 100 < *all));
    });
}

#[test]
fn flooded_service_is_named_and_the_others_keep_their_first_syns() {
    let bed = TestBed::start(TestCpuDemand::Exclusive, BACKEND_NETWORK_AND_ROUTER_TOPOLOGY, config);
    wait_until_all_modes_forward(bed.client());
    assert_flood_spares_other_services(&bed, "nat");
    let warnings = bed.cluster.status("wit").unwrap().warnings;
    let flooded: Vec<_> = warnings.iter().filter(|warning| warning.code == "service_flooded").collect();
    assert!(matches!(flooded[..], [only] if only.subject.contains("talk-nat-v4")), "{warnings:?}");

    // With round robin, the eBPF program creates the flows of the flood.
    bed.cluster
        .cli_expect_success("lb1", &["service", "set", "talk-dsr-v4", "scheduler=round_robin"])
        .unwrap();
    assert_flood_spares_other_services(&bed, "dsr");
}
