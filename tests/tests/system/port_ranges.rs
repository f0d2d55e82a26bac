//! Services on port ranges in every mode, and a service on all ports that no other service uses.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::time::Duration;

use komainu_lab::cluster::document::Service;
use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, ClusterConfigBuilder, wait_for};
use komainu_lab::standard::{self, BACKEND_HTTP_PORT, ECHO_PORT, HTTP_PORT};
use komainu_lab::topology::{INSIDE_SEGMENT, SERVICE_SEGMENT, StandardTopology, addr};
use komainu_lab::traffic::http::send_requests;
use komainu_lab::traffic::pinger::Pingers;
use komainu_lab::traffic::server::{ListenSpec, Server};
use komainu_lab::{Host, Lab};
use komainu_tests::fixtures::forwarding::{wait_for_backends, with_lenient_health_checks};
use komainu_tests::kit::{Client, Connection};
use komainu_tests::{GROUP_NAME, RESPONSE_TIMEOUT, TestBed, TestCpuDemand, toml_with_extra_service, vip};
use serde_json::Value;

use crate::flow_sync::wait_for_flow_sync;

/// The client's source ports for IPv4 and IPv6, both below the ephemeral range. The two ports
/// differ because a closed port may not be free at once. A parallel test may have forked a child
/// process that still holds copies of all sockets.
const CLIENT_SOURCE_PORTS: [u16; 2] = [30_000, 30_001];
/// The mode, first port and extra settings of each port range service. The last service keeps each
/// client on one backend.
const PORT_RANGE_SERVICES: [(&str, u16, &str); 4] = [
    ("nat", 10_000, ""),
    ("nat-transparent", 11_000, ""),
    ("dsr", 12_000, ""),
    ("nat", 13_000, "scheduler = \"source_ip\""),
];
/// The number of ports in each service's port range, and the offsets within the range at which the
/// backends listen.
const PORT_RANGE_LENGTH: u16 = 100;
const TESTED_PORT_OFFSETS: [u16; 3] = [0, 50, PORT_RANGE_LENGTH - 1];
/// Ports that only the all-ports service covers.
const PORTS_OUTSIDE_RANGES: [u16; 3] = [5060, 9999, 65_535];
const TOPOLOGY_WITH_BACKEND_NETWORK: StandardTopology = StandardTopology {
    service_segment_backend_count: 3,
    inside_segment_backend_count: 2,
    has_remote_client: false,
    balancer_count: 2,
    has_witness: true,
};

fn port_range_config(lab: &Lab) -> ClusterConfigBuilder {
    let mut document = ClusterConfigBuilder::default().with_group(standard::web_group(lab));
    for family in [0, 1] {
        for protocol in ["tcp", "udp"] {
            for (mode, first, extra) in PORT_RANGE_SERVICES {
                let name = format!("{protocol}-{first}-{family}");
                let service = standard::standard_service(lab, &name, vip(family), first, protocol, mode, 0);
                let (last_port, extra) = (Some(first + PORT_RANGE_LENGTH - 1), extra.to_owned());
                document = document.with_service(Service {
                    port_range_end: last_port,
                    extra_toml: extra,
                    ..service
                });
            }
            // This service maps every port to a single backend port.
            let name = format!("{protocol}-all-{family}");
            let service = standard::standard_service(lab, &name, vip(family), 1, protocol, "nat", ECHO_PORT);
            document = document.with_service(Service { port_range_end: Some(u16::MAX), ..service });
        }
        let name = format!("web-{family}");
        document = document.with_service(standard::standard_service(
            lab,
            &name,
            vip(family),
            HTTP_PORT,
            "tcp",
            "nat",
            BACKEND_HTTP_PORT,
        ));
    }
    with_lenient_health_checks(document)
}

/// Starts a cluster that forwards to the backends of [`port_range_config`].
fn start_port_range_cluster() -> TestBed {
    let bed = TestBed::start(TestCpuDemand::Shared, TOPOLOGY_WITH_BACKEND_NETWORK, port_range_config);
    for family in [0, 1] {
        wait_for_backends(bed.client(), (vip(family), HTTP_PORT).into(), 3);
    }
    bed
}

/// Starts backends that listen at the offsets [`TESTED_PORT_OFFSETS`] of each range.
fn start_backends(bed: &TestBed) -> Vec<Server> {
    let hosts = bed.backends.keys().map(|name| (name, bed.host(name)));
    let start = |(name, host): (&String, &Host)| {
        let on_service = name.starts_with("be");
        let segment = if on_service { SERVICE_SEGMENT } else { INSIDE_SEGMENT };
        let own = [host.ipv4_address(segment), host.ipv6_address(segment)].to_vec();
        let mut listens = Vec::new();
        for (mode, first, _) in
            PORT_RANGE_SERVICES.into_iter().filter(|(mode, ..)| on_service != (*mode == "nat-transparent"))
        {
            let addresses = if mode == "dsr" {
                addr::service_segment_addresses(addr::FIRST_VIP_HOST_NUMBER).to_vec()
            } else {
                own.clone()
            };
            for at in addresses
                .into_iter()
                .flat_map(|ip| TESTED_PORT_OFFSETS.map(|n| SocketAddr::new(ip, first + n)))
            {
                listens.extend([ListenSpec::TcpEcho(at), ListenSpec::UdpEcho(at)]);
            }
        }
        Server::start(host, name, &listens).unwrap()
    };
    hosts.map(start).collect()
}

/// Returns every address that the tests connect to in one address family, inside and outside the
/// ranges.
fn vip_socket_addresses_to_test(family: usize) -> Vec<SocketAddr> {
    let ranges =
        PORT_RANGE_SERVICES.into_iter().flat_map(|(_, first, _)| TESTED_PORT_OFFSETS.map(|n| first + n));
    ranges.chain(PORTS_OUTSIDE_RANGES).map(|port| SocketAddr::new(vip(family), port)).collect()
}

fn wildcard_address(family: usize, port: u16) -> SocketAddr {
    let ip: IpAddr = if family == 0 { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    SocketAddr::new(ip, port)
}

/// Connects from `port` and checks the echo. Returns the connection and the name of the backend.
fn connect_and_check_echo(client: &Host, port: u16, to: SocketAddr) -> io::Result<(Connection, String)> {
    let mut connection = Client::new(to).on(client).source_port(port).open_with(b"question")?;
    let name = connection.next_line()?;
    let mut echo = [0; 8];
    connection.read_exact(&mut echo)?;
    assert_eq!(&echo, b"question");
    Ok((connection, name))
}

/// Sends datagrams from one socket to each address in `all`. Retries until every destination has
/// replied from its exact address and port. Returns the name of the replying backend for each
/// address.
fn query_all_addresses(socket: &UdpSocket, all: &[SocketAddr]) -> BTreeMap<SocketAddr, String> {
    socket.set_read_timeout(Some(Duration::from_millis(200))).unwrap();
    let mut answers = BTreeMap::new();
    wait_for("datagrams to be answered", CLUSTER_STATE_WAIT_TIMEOUT, || {
        let missing: Vec<_> = all.iter().filter(|at| !answers.contains_key(*at)).copied().collect();
        if missing.is_empty() {
            return Ok(());
        }
        for at in &missing {
            let _ = socket.send_to(b"question", at);
        }
        let mut buffer = [0; 100];
        for _ in &missing {
            let Ok((len, from)) = socket.recv_from(&mut buffer) else { break };
            answers.insert(from, String::from_utf8_lossy(&buffer[8..len]).into_owned());
        }
        Err(format!("no reply from {missing:?}"))
    })
    .unwrap();
    assert!(answers.keys().all(|from| all.contains(from)), "{answers:?}");
    answers
}

/// The client always uses the same source port, so only the destination port distinguishes the
/// flows.
fn every_port_of_a_range_is_served_in_every_mode() {
    let bed = start_port_range_cluster();
    let _servers = start_backends(&bed);
    let (client, owner) = (bed.client(), bed.wait_for_owner());
    for family in [0, 1] {
        let all = vip_socket_addresses_to_test(family);
        let socket = client
            .run_in_namespace(|| UdpSocket::bind(wildcard_address(family, CLIENT_SOURCE_PORTS[family])))
            .unwrap();
        let datagrams = query_all_addresses(&socket, &all);
        let mut connections = BTreeMap::new();
        for at in &all {
            let greeted = connect_and_check_echo(client, CLIENT_SOURCE_PORTS[family], *at)
                .unwrap_or_else(|e| panic!("{at}: {e}"));
            connections.insert(*at, greeted);
        }
        // With `source_ip`, only the client address selects the backend.
        let by_source = |names: Vec<&String>| names.into_iter().collect::<BTreeSet<_>>().len();
        let of_last = |at: &&SocketAddr| (13_000..13_100).contains(&at.port());
        assert_eq!(
            by_source(all.iter().filter(of_last).map(|at| &datagrams[at]).collect()),
            1,
            "{datagrams:?}"
        );
        assert_eq!(
            by_source(all.iter().filter(of_last).map(|at| &connections[at].1).collect()),
            1,
            "{connections:?}"
        );
        // Port 80 has its own service.
        assert_eq!(send_requests(client, (vip(family), HTTP_PORT).into(), 20, RESPONSE_TIMEOUT).failed, 0);

        let own = SocketAddr::new(
            if family == 0 {
                client.ipv4_address(SERVICE_SEGMENT)
            } else {
                client.ipv6_address(SERVICE_SEGMENT)
            },
            CLIENT_SOURCE_PORTS[family],
        );
        let flows: Vec<Value> = bed.cluster.run_cli_and_parse_json(&owner, &["flows"]).unwrap();
        let of_client = flows.iter().filter(|f| f["client"] == own.to_string());
        let ports: BTreeSet<u64> = of_client.filter_map(|f| f["port"].as_u64()).collect();
        let expected =
            all.iter().map(|at| u64::from(at.port())).filter(|port| !(11_000..13_000).contains(port));
        assert!(
            expected.clone().all(|port| ports.contains(&port)),
            "flows are listed for {ports:?}, expected {:?}",
            expected.collect::<Vec<_>>()
        );
    }
}

fn connections_to_a_port_range_survive_a_failover() {
    let mut bed = start_port_range_cluster();
    let _servers = start_backends(&bed);
    let owner = bed.wait_for_owner();
    let socket = bed
        .client()
        .run_in_namespace(|| UdpSocket::bind(wildcard_address(0, CLIENT_SOURCE_PORTS[0])))
        .unwrap();
    let datagrams = query_all_addresses(&socket, &vip_socket_addresses_to_test(0));
    let start = |at: SocketAddr| {
        let pause = Duration::from_millis(50);
        let pingers = Pingers::start(bed.client(), at, 3, pause, RESPONSE_TIMEOUT);
        (at, pingers.unwrap_or_else(|e| panic!("{at}: {e}")))
    };
    let pools: Vec<_> = [0, 1].into_iter().flat_map(vip_socket_addresses_to_test).map(start).collect();
    let all_answer = |when: &str| {
        for (at, pingers) in &pools {
            assert!(
                pingers.wait_for_replies(2, CLUSTER_STATE_WAIT_TIMEOUT),
                "{at}, {when}: {:?}",
                pingers.report()
            );
            let broken = pingers.report().into_iter().find(|c| c.error.is_some());
            assert_eq!(broken, None, "{at}, {when}");
        }
    };
    all_answer("before");
    wait_for_flow_sync(&bed, &owner);
    bed.cluster.sigkill(&owner);
    bed.wait_for_owner_other_than(&owner);
    all_answer("after");
    assert_eq!(
        query_all_addresses(&socket, &vip_socket_addresses_to_test(0)),
        datagrams,
        "the datagrams of each port should reach the same backend as before"
    );
}

komainu_tests::system_on_every_lane!(
    every_port_of_a_range_is_served_in_every_mode;
    usually_on_tc:
    connections_to_a_port_range_survive_a_failover,
);

#[test]
fn cli_shows_port_ranges_and_rejects_invalid_ones() {
    let bed = TestBed::start_web_cluster(TestCpuDemand::Shared);
    let range = |first: u16, last: u16| {
        toml_with_extra_service(&bed.cluster.lab, |s| {
            (s.port_range_end, s.extra_toml) = (Some(last), "scheduler = \"source_ip\"".to_owned());
            s.address.set_port(first);
            s.backends.iter_mut().for_each(|(_, at)| at.set_port(0));
        })
    };
    let other = |first: u16, last: u16| {
        let service = standard::standard_service(
            &bed.cluster.lab,
            "other",
            vip(0),
            first,
            "tcp",
            "nat",
            BACKEND_HTTP_PORT,
        );
        let document =
            ClusterConfigBuilder::default().with_service(Service { port_range_end: Some(last), ..service });
        document.to_toml()
    };
    let good = range(5060, 5069);
    for (what, text, words) in [
        (
            "equal",
            good.clone() + &other(5060, 5069),
            ["service[7] \"other\".port", "\"extra\" has the same", "nest one range"],
        ),
        ("crossing", good.clone() + &other(5065, 6000), ["service[7] \"other\".port", "extra", "5060-5069"]),
        ("backwards", range(5069, 5060), ["service[6].port", "\"5069-5060\"", "ends before it begins"]),
        (
            "no port to check",
            good.replace("port = 8080\ninterval", "interval"),
            ["health.port", "be1", "icmp"],
        ),
    ] {
        let refused = bed.cluster.try_apply_config("lb2", &text).unwrap();
        assert_eq!(refused.status.code(), Some(1), "{what}: {refused:?}");
        for word in words {
            assert!(refused.stderr.contains(word), "{what}: no {word} in {}", refused.stderr);
        }
    }
    bed.cluster
        .try_apply_config("lb2", &(good + &other(1, 65_535)))
        .unwrap()
        .require_success("apply")
        .unwrap();

    let shown = |args: &[&str]| bed.cluster.cli_expect_success("lb1", args).unwrap().stdout;
    let status = wait_for("the range to be applied", CLUSTER_STATE_WAIT_TIMEOUT, || {
        let status = shown(&["status", "--all"]);
        if status.contains(":5060-5069") { Ok(status) } else { Err(status) }
    });
    assert!(status.as_ref().is_ok_and(|s| s.contains(&format!("{}:all", vip(0)))), "{status:?}");
    assert!(shown(&["service", "list"]).contains(&format!("{}:5060-5069", vip(0))));
    let service: Value = bed.cluster.run_cli_and_parse_json("lb1", &["service", "show", "extra"]).unwrap();
    assert_eq!((&service["port"], &service["last_port"]), (&5060.into(), &5069.into()));
    let exported = shown(&["export"]);
    assert!(exported.contains("port = \"5060-5069\"") && exported.contains("port = \"all\""), "{exported}");
    // Applying the exported configuration changes nothing.
    let again = bed.cluster.try_apply_config("lb1", &exported).unwrap().require_success("apply").unwrap();
    assert!(again.stdout.contains("nothing to change"), "{again:?}");

    let trace = |port: &'static str| {
        let from = "198.51.100.7:40000";
        bed.cluster
            .run_cli_on_node("lb1", &["trace", "--service", "extra", "--from", from, "--port", port])
            .unwrap()
    };
    let named = |output: String| output.split("a new flow goes to ").nth(1).map(|s| s[..3].to_owned());
    bed.cluster.wait_for_all_backends_up(CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
    wait_for("the owner to install the range's backends", CLUSTER_STATE_WAIT_TIMEOUT, || {
        let output = trace("5060");
        named(output.stdout.clone()).filter(|be| be.starts_with("be")).ok_or_else(|| format!("{output:?}"))
    })
    .unwrap();
    assert_eq!(named(trace("5060").stdout), named(trace("5069").stdout), "source_ip");
    let refused = trace("5070");
    assert!(!refused.status.success() && refused.stderr.contains("5060-5069"), "{refused:?}");

    // A range service can also be added with `service add`.
    let (vip, server) = (vip(0).to_string(), bed.host("be1").ipv4_address(SERVICE_SEGMENT).to_string());
    let add = [
        "service",
        "add",
        "games",
        "--group",
        GROUP_NAME,
        "--vip",
        &vip,
        "--port",
        "27015-27030",
        "--protocol",
        "udp",
    ];
    let more = ["--mode", "nat", "--check", "icmp", "--backend", &format!("be1={server}")];
    bed.cluster.cli_expect_success("lb1", &[&add[..], &more[..]].concat()).unwrap();
    bed.cluster.wait_for_backend_health("games", "be1", "up", CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
    let second = bed.host("be2").ipv4_address(SERVICE_SEGMENT).to_string();
    bed.cluster.cli_expect_success("lb1", &["backend", "add", "games/be2", &second]).unwrap();
    let refused = bed.cluster.run_cli_on_node("lb1", &["backend", "add", "web/be9", "192.0.2.99"]).unwrap();
    assert!(!refused.status.success() && refused.stderr.contains("port"), "{refused:?}");
}
