//! With `dead_backend = "reset"`, both ends of an idle connection are reset when its backend fails.

use std::fs;
use std::io::{ErrorKind, Read, Write};
use std::net::{Ipv6Addr, SocketAddr, TcpListener, TcpStream};
use std::time::{Duration, Instant};

use komainu_lab::cluster::document::{Service, http_check_toml};
use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, ClusterConfigBuilder, wait_for};
use komainu_lab::standard::{self, CHECK_INTERVAL_MS, ECHO_PORT, HTTP_PORT};
use komainu_lab::topology::{INSIDE_SEGMENT, SERVICE_SEGMENT, StandardTopology};
use komainu_lab::{Host, Lab};
use komainu_tests::kit::Client;
use komainu_tests::open_files::OpenFileReservation;
use komainu_tests::tunnel_endpoint::TunnelEndpoint;
use komainu_tests::{RESPONSE_TIMEOUT, TestBed, vip, with_tolerant_health_checks};
use socket2::{Domain, Socket, Type};

use crate::flow_sync::wait_for_flow_sync;

/// The settings of one test service, which exists once per address family. It uses the same port on
/// the VIP and on the backend.
struct TestServiceSettings {
    mode: &'static str,
    port: u16,
    extra_settings: &'static str,
}

const TEST_SERVICE_CASES: [TestServiceSettings; 4] = [
    TestServiceSettings { mode: "nat", port: 5001, extra_settings: "" },
    TestServiceSettings { mode: "nat-transparent", port: 5002, extra_settings: "track_connections = true" },
    TestServiceSettings { mode: "dsr", port: 5003, extra_settings: "track_connections = true" },
    TestServiceSettings {
        mode: "tunnel",
        port: 5004,
        extra_settings: "track_connections = true\nencapsulation = \"gue\"",
    },
];
/// A service with `dead_backend = "keep"`. Its connections must survive every backend failure.
const CONNECTION_PRESERVING_SERVICE: TestServiceSettings =
    TestServiceSettings { mode: "nat", port: 5005, extra_settings: "dead_backend = \"keep\"" };
/// The backend hosts that the test makes fail, each with its network segment.
const FAILING_BACKEND_HOSTS: [(&str, &str); 2] = [("be1", SERVICE_SEGMENT), ("bi1", INSIDE_SEGMENT)];

impl TestServiceSettings {
    fn backend(&self) -> &'static str {
        if self.mode == "nat-transparent" { "bi1" } else { "be1" }
    }

    fn name(&self, family: usize) -> String {
        format!("{}-{}-{family}", self.mode, self.port)
    }

    fn service(&self, lab: &Lab, family: usize) -> Service {
        let mut service = standard::standard_service(
            lab,
            &self.name(family),
            vip(family),
            self.port,
            "tcp",
            self.mode,
            self.port,
        );
        service.backends.retain(|(name, _)| name == self.backend());
        Service {
            extra_toml: self.extra_settings.to_owned(),
            health_toml: http_check_toml(HTTP_PORT, CHECK_INTERVAL_MS),
            ..service
        }
    }
}

fn build_cluster_config(lab: &Lab) -> ClusterConfigBuilder {
    let mut dns = standard::standard_service(lab, "dns", vip(0), ECHO_PORT, "udp", "nat", ECHO_PORT);
    dns.backends.retain(|(name, _)| name == "be2");
    dns.extra_toml = "udp_flows = \"hash\"\nudp_idle_ms = 600000".to_owned();
    let start = ClusterConfigBuilder::default()
        .with_group(standard::web_group(lab))
        .with_service(with_tolerant_health_checks(dns));
    let services = TEST_SERVICE_CASES
        .iter()
        .chain([&CONNECTION_PRESERVING_SERVICE])
        .flat_map(|case| [0, 1].map(|family| case.service(lab, family)));
    // Raise the failure threshold `fall`, because health checks in mode `tunnel` pass through a
    // user-space thread. One stall of that thread can fail three checks.
    let tolerant = |service: Service| Service {
        health_toml: service.health_toml.replace("fall = 3", "fall = 6"),
        ..service
    };
    services.map(tolerant).fold(start, ClusterConfigBuilder::with_service)
}

/// Listens on all addresses of a host.
fn listen_on_all_addresses(host: &Host, port: u16, backlog: i32) -> TcpListener {
    let listener = host.run_in_namespace(|| {
        let socket = Socket::new(Domain::IPV6, Type::STREAM, None)?;
        socket.bind(&SocketAddr::from((Ipv6Addr::UNSPECIFIED, port)).into())?;
        socket.set_nonblocking(true)?;
        socket.listen(backlog).map(|()| TcpListener::from(socket))
    });
    listener.unwrap()
}

/// Both ends of an idle connection through the balancer.
struct Connection {
    service_name: String,
    client: TcpStream,
    backend: TcpStream,
}

impl Connection {
    /// Connects as soon as the service accepts connections.
    fn open(bed: &TestBed, case: &TestServiceSettings, family: usize, listener: &TcpListener) -> Connection {
        let service = case.name(family);
        let client = Client::new((vip(family), case.port).into()).on(bed.client());
        let connect = || client.tcp_socket().map_err(|e| e.to_string());
        let mut client =
            wait_for(&format!("a connection to {service}"), CLUSTER_STATE_WAIT_TIMEOUT, connect).unwrap();
        client.write_all(b"lock").unwrap();
        // The balancers' end-to-end probes also connect, but they send nothing.
        let mut backend =
            wait_for(&format!("the backend of {service} to accept"), CLUSTER_STATE_WAIT_TIMEOUT, || {
                loop {
                    let (mut stream, _) = listener.accept().map_err(|e| e.to_string())?;
                    stream.set_read_timeout(Some(RESPONSE_TIMEOUT)).unwrap();
                    if stream.read_exact(&mut [0; 4]).is_ok() {
                        return Ok(stream);
                    }
                }
            })
            .unwrap();
        backend.write_all(b"done").unwrap();
        client.read_exact(&mut [0; 4]).unwrap();
        Connection { service_name: service, client, backend }
    }
}

/// Returns whether the socket's connection has ended, without sending anything.
fn is_closed(stream: &TcpStream) -> bool {
    stream.peer_addr().is_err_and(|e| e.kind() == ErrorKind::NotConnected)
}

/// Waits until every connection has been reset at the socket that `end` selects (client or
/// backend).
fn wait_until_reset(what: &str, connections: &[Connection], end: fn(&Connection) -> &TcpStream) {
    let start = Instant::now();
    wait_for(what, CLUSTER_STATE_WAIT_TIMEOUT, || {
        let open: Vec<_> =
            connections.iter().filter(|c| !is_closed(end(c))).map(|c| &c.service_name).collect();
        if open.is_empty() { Ok(()) } else { Err(format!("still open: {open:?}")) }
    })
    .unwrap();
    println!("waited {:?} for {what}", start.elapsed());
}

fn tracked_dns_flows(bed: &TestBed, node: &str) -> u64 {
    bed.cluster.status(node).unwrap().backend("dns", "be2").unwrap().flows
}

fn idle_connections_to_a_failed_backend_are_reset_at_both_ends() {
    let topology = StandardTopology {
        service_segment_backend_count: 2,
        inside_segment_backend_count: 1,
        ..StandardTopology::default()
    };
    let mut bed = TestBed::with_long_leases(topology);
    // The user-space tunnel endpoint does not accept packets with offloaded checksums.
    bed.client().disable_checksum_offload().unwrap();
    let _tunnel = TunnelEndpoint::open(bed.host("be1"), [vip(0), vip(1)]).unwrap();
    let listeners = TEST_SERVICE_CASES
        .each_ref()
        .map(|case| listen_on_all_addresses(bed.host(case.backend()), case.port, 1024));
    let kept_listener = listen_on_all_addresses(
        bed.host(CONNECTION_PRESERVING_SERVICE.backend()),
        CONNECTION_PRESERVING_SERVICE.port,
        1024,
    );
    let owner = bed.form_cluster(build_cluster_config);
    let open_all = |bed: &TestBed| -> Vec<Connection> {
        let cases = TEST_SERVICE_CASES.iter().zip(&listeners);
        cases.flat_map(|(case, listener)| [0, 1].map(|f| Connection::open(bed, case, f, listener))).collect()
    };
    let set_healthy = |bed: &TestBed, healthy| {
        FAILING_BACKEND_HOSTS.iter().for_each(|(name, _)| bed.backends[*name].set_healthy(healthy))
    };
    let mut kept = Connection::open(&bed, &CONNECTION_PRESERVING_SERVICE, 0, &kept_listener);

    let client = bed.vip_client(ECHO_PORT).timeout(Duration::from_secs(1));
    wait_for("an answered UDP flow to be tracked", CLUSTER_STATE_WAIT_TIMEOUT, || {
        client.query(b"a question").map_err(|e| e.to_string())?;
        if tracked_dns_flows(&bed, &owner) > 0 { Ok(()) } else { Err("no flow is tracked".to_owned()) }
    })
    .unwrap();

    // Make the backends unreachable. Also mark them unhealthy, so that their health checks keep
    // failing once they are reachable again.
    let connections = open_all(&bed);
    FAILING_BACKEND_HOSTS
        .iter()
        .for_each(|(name, segment)| bed.cluster.lab.block_switch_port(name, segment).unwrap());
    set_healthy(&bed, false);
    wait_until_reset("the clients of an unreachable backend", &connections, |c| &c.client);
    assert!(connections.iter().all(|c| !is_closed(&c.backend)));
    FAILING_BACKEND_HOSTS
        .iter()
        .for_each(|(name, segment)| bed.cluster.lab.unblock_switch_port(name, segment).unwrap());
    wait_until_reset("a backend that is reachable again", &connections, |c| &c.backend);

    // Check that the UDP flow expires before doing the switchover. After a switchover, the new
    // owner would keep the flow for the full idle timeout.
    wait_for("the answered UDP flow to free its SNAT port", CLUSTER_STATE_WAIT_TIMEOUT, || {
        match tracked_dns_flows(&bed, &owner) {
            0 => Ok(()),
            flows => Err(format!("{flows} flows are tracked")),
        }
    })
    .unwrap();

    // Connections that were opened before a switchover must be reset too.
    set_healthy(&bed, true);
    bed.cluster.wait_for_all_backends_up(CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
    let connections = open_all(&bed);
    wait_for_flow_sync(&bed, &owner);
    bed.cluster.cli_expect_success("lb1", &["switchover", komainu_tests::GROUP_NAME]).unwrap();
    bed.wait_for_owner_other_than(&owner);
    for case in &TEST_SERVICE_CASES {
        let backend = format!("{}/{}", case.name(0), case.backend());
        bed.cluster.cli_expect_success("lb1", &["backend", "disable", &backend, "--yes"]).unwrap();
        let backend = format!("{}/{}", case.name(1), case.backend());
        bed.cluster.cli_expect_success("lb1", &["backend", "remove", &backend, "--yes"]).unwrap();
    }
    wait_until_reset("the clients of disabled and removed backends", &connections, |c| &c.client);
    wait_until_reset("disabled and removed backends", &connections, |c| &c.backend);

    kept.client.write_all(b"more").unwrap();
    kept.backend.read_exact(&mut [0; 4]).unwrap();
}

komainu_tests::system_on_every_lane!(idle_connections_to_a_failed_backend_are_reset_at_both_ends);

/// Returns the number of established IPv6 sockets on a local port, which includes IPv4 connections
/// to an IPv6 listener.
fn count_established_sockets(host: &Host, port: u16) -> usize {
    let table = host.run_in_namespace(|| fs::read_to_string("/proc/thread-self/net/tcp6")).unwrap();
    let port = format!(":{port:04X}");
    let is_established = |line: &&str| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        fields[1].ends_with(&port) && fields[3] == "01"
    };
    table.lines().filter(is_established).count()
}

#[test]
fn ten_thousand_idle_connections_are_reset_at_both_ends() {
    const CLIENT_COUNT: usize = 10_000;
    let _open_files = OpenFileReservation::acquire(CLIENT_COUNT);
    let case = &TEST_SERVICE_CASES[0];
    let mut bed = TestBed::with_long_leases(StandardTopology {
        service_segment_backend_count: 1,
        ..StandardTopology::default()
    });
    // The connections stay in the accept queue, where they need no file descriptors.
    bed.host("be1").set_sysctl("core/somaxconn", "20000").unwrap();
    let _listener = listen_on_all_addresses(bed.host("be1"), case.port, 20_000);
    bed.form_cluster(|lab| {
        ClusterConfigBuilder::default()
            .with_group(standard::web_group(lab))
            .with_service(with_tolerant_health_checks(case.service(lab, 0)))
    });
    let at = SocketAddr::from((vip(0), case.port));
    let connect = || {
        wait_for("a connection", CLUSTER_STATE_WAIT_TIMEOUT, || {
            TcpStream::connect_timeout(&at, RESPONSE_TIMEOUT).map_err(|e| e.to_string())
        })
    };
    let clients: Vec<TcpStream> =
        bed.client().run_in_namespace(|| (0..CLIENT_COUNT).map(|_| connect().unwrap()).collect());
    let count_open = || {
        (
            clients.iter().filter(|c| !is_closed(c)).count(),
            count_established_sockets(bed.host("be1"), case.port),
        )
    };
    wait_for("all connections to be established", CLUSTER_STATE_WAIT_TIMEOUT, || match count_open() {
        (CLIENT_COUNT, at_backend) if at_backend >= CLIENT_COUNT => Ok(()),
        open => Err(format!("open at the clients and the backend: {open:?}")),
    })
    .unwrap();
    let start = Instant::now();
    bed.cluster
        .cli_expect_success("lb1", &["backend", "disable", &format!("{}/be1", case.name(0)), "--yes"])
        .unwrap();
    wait_for("all connections to be reset", 2 * CLUSTER_STATE_WAIT_TIMEOUT, || match count_open() {
        (0, 0) => Ok(()),
        open => Err(format!("open at the clients and the backend: {open:?}")),
    })
    .unwrap();
    println!("{CLIENT_COUNT} connections were reset in {:?}", start.elapsed());
}
