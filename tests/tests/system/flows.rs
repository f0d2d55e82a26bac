//! Connection handling: reachable SNAT addresses, safe reuse of SNAT ports, long enough timeouts,
//! client limits, and immediate rejection when no backend is up.

use std::collections::HashMap;
use std::fs;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv6Addr, Shutdown, SocketAddr, TcpStream};
use std::process::Command;
use std::thread::sleep;
use std::time::{Duration, Instant};

use komainu_lab::Lab;
use komainu_lab::cluster::document::{Group, Service};
use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, ClusterConfigBuilder, wait_for};
use komainu_lab::pcap::Capture;
use komainu_lab::standard::{self, BACKEND_HTTP_PORT};
use komainu_lab::topology::{INSIDE_SEGMENT, SERVICE_SEGMENT, StandardTopology, addr};
use komainu_lab::traffic::http::send_requests;
use komainu_packet::wire::{NetworkLayer, dissect, ndp};
use komainu_tests::fixtures::forwarding::{
    BACKEND_NETWORK_AND_ROUTER_TOPOLOGY, FORWARDING_MODES, all_forwarding_modes_config, ports_for_mode,
    wait_for_backends, wait_until_all_modes_forward, with_lenient_health_checks,
};
use komainu_tests::kit::{Behaviour, Client, Connection};
use komainu_tests::{RESPONSE_TIMEOUT, TestBed, TestCpuDemand, standard_web_cluster_config, vip};

/// The port of the backends that respond slowly.
const SLOW_BACKEND_PORT: u16 = 9001;

/// Passes each connection to `port` of `host` to `serve`, in both address families.
pub fn serve_on_all_addresses(
    bed: &TestBed,
    host: &str,
    port: u16,
    serve: fn(&mut Connection) -> io::Result<()>,
) {
    bed.serve_at(host, (Ipv6Addr::UNSPECIFIED, port).into(), Behaviour::tcp(serve));
}

/// Tells the client the address and port from which its connection has arrived.
pub fn send_peer_address(connection: &mut Connection) -> io::Result<()> {
    let peer = connection.socket().peer_addr()?;
    connection.send(&peer.to_string())
}

/// Regression test: the backends were on two networks, and each network had its own SNAT address.
/// 11 of 40 connections used the SNAT address of the wrong network. The backends had no route to
/// that address.
fn each_backend_sees_the_snat_address_of_its_own_network() {
    let sizes = StandardTopology {
        service_segment_backend_count: 2,
        inside_segment_backend_count: 2,
        ..StandardTopology::default()
    };
    let mut topology = sizes.topology();
    for name in ["bi1", "bi2"] {
        topology.host_mut(name).routes.clear();
    }
    let document = |lab: &Lab| {
        let snat = [
            addr::service_segment_addresses(addr::FIRST_SNAT_HOST_NUMBER),
            addr::inside_segment_addresses(addr::FIRST_SNAT_HOST_NUMBER),
        ]
        .concat();
        let group = Group { inside_vips: vec![], snat_addresses: snat, ..standard::web_group(lab) };
        let mut document = ClusterConfigBuilder::default().with_group(group);
        for family in [0, 1] {
            let mut service = standard::standard_service(
                lab,
                &format!("both{family}"),
                vip(family),
                8081,
                "tcp",
                "nat",
                BACKEND_HTTP_PORT,
            );
            for name in ["bi1", "bi2"] {
                let host = lab.host(name);
                let at = if family == 0 {
                    host.ipv4_address(INSIDE_SEGMENT)
                } else {
                    host.ipv6_address(INSIDE_SEGMENT)
                };
                service.backends.push((name.to_owned(), (at, BACKEND_HTTP_PORT).into()));
            }
            document = document.with_service(service);
        }
        with_lenient_health_checks(document)
    };
    let bed = TestBed::start(TestCpuDemand::Shared, topology, document);
    for family in [0, 1] {
        wait_for_backends(bed.client(), (vip(family), 8081).into(), 4);
        let counts = send_requests(bed.client(), (vip(family), 8081).into(), 80, RESPONSE_TIMEOUT);
        assert_eq!((counts.failed, counts.per_backend.len()), (0, 4), "{counts:?}");
    }
}

/// The number of connections in each of the test's two batches. If SNAT ports were allocated at
/// random, about 20 connections of the second batch would reuse a port of the first.
const CONNECTION_COUNT: u16 = 1000;
/// The pause between two batches of connections. It exceeds the five seconds after which SNAT ports
/// used to be reused.
const PORT_REUSE_PAUSE: Duration = Duration::from_secs(6);
/// How long a server keeps a connection in TIME_WAIT after closing it first.
const TIME_WAIT: Duration = Duration::from_secs(60);
/// The port of the service `short` and of its backend.
const SHORT_CONNECTIONS_SERVICE_PORT: u16 = 8083;

/// Regression test: SNAT ports were reused after five seconds. A backend that closes connections
/// first then ignored the SYN of 4 % of new connections.
fn assert_snat_ports_are_not_reused_during_time_wait(bed: &TestBed) {
    serve_on_all_addresses(bed, "be1", SHORT_CONNECTIONS_SERVICE_PORT, send_peer_address);
    let client = Client::new((vip(0), SHORT_CONNECTIONS_SERVICE_PORT).into())
        .source(bed.client().ipv4_address(SERVICE_SEGMENT));
    let connect = |port| client.clone().source_port(port).connect()?.read_until_closed();
    let again = bed.client().run_in_namespace(|| {
        let mut seen: HashMap<String, Instant> = HashMap::new();
        let mut again = Vec::new();
        // Use a new client port each time, because a balancer treats a repeated client port as the
        // same connection.
        for n in 0..2 * CONNECTION_COUNT {
            if n == CONNECTION_COUNT {
                sleep(PORT_REUSE_PAUSE);
            }
            let seen_as = connect(10_000 + n).unwrap();
            let before = seen.insert(seen_as.clone(), Instant::now());
            again.extend(before.map(|at| (seen_as, at.elapsed())).filter(|(_, rested)| *rested < TIME_WAIT));
        }
        again
    });
    assert!(again.is_empty(), "{again:?}");
}

/// How long the backend takes to process a job.
const SLOW_RESPONSE_DELAY: Duration = Duration::from_secs(25);

/// Reads until the client half-closes, waits, and responds in two parts. The second part is sent
/// after the first was acknowledged.
fn serve_slow_request(connection: &mut Connection) -> io::Result<()> {
    let job = connection.read_until_closed()?;
    sleep(SLOW_RESPONSE_DELAY);
    connection.send(&job)?;
    sleep(Duration::from_secs(1));
    connection.send(" done")
}

/// Regression test: the response to `printf job | nc -N VIP PORT` was dropped without a reset,
/// because half-closed connections expired after 20 s. Other connections open and close while the
/// jobs are pending.
fn half_closed_connections_stay_tracked_and_snat_ports_are_not_reused_in_time_wait() {
    let port = |mode: &str, i: usize| if mode == "dsr" { SLOW_BACKEND_PORT } else { 9100 + i as u16 };
    let document = |lab: &Lab| {
        let mut short = standard::standard_service(
            lab,
            "short",
            vip(0),
            SHORT_CONNECTIONS_SERVICE_PORT,
            "tcp",
            "nat",
            SHORT_CONNECTIONS_SERVICE_PORT,
        );
        short.backends.retain(|(name, _)| name == "be1");
        let mut document =
            ClusterConfigBuilder::default().with_group(standard::web_group(lab)).with_service(short);
        for (i, mode) in FORWARDING_MODES.into_iter().enumerate() {
            for family in [0, 1] {
                let name = format!("jobs{family}-{mode}");
                let service = standard::standard_service(
                    lab,
                    &name,
                    vip(family),
                    port(mode, i),
                    "tcp",
                    mode,
                    SLOW_BACKEND_PORT,
                );
                // Use round robin, so that a connection whose flow entry has expired would move to
                // a different backend.
                document = document
                    .with_service(Service { extra_toml: "scheduler = \"round_robin\"".into(), ..service });
            }
        }
        with_lenient_health_checks(document)
    };
    let bed = TestBed::start(TestCpuDemand::MostlyIdle, BACKEND_NETWORK_AND_ROUTER_TOPOLOGY, document);
    for name in ["be1", "be2", "be3", "bi1", "bi2"] {
        serve_on_all_addresses(&bed, name, SLOW_BACKEND_PORT, serve_slow_request);
    }
    let all =
        FORWARDING_MODES.into_iter().enumerate().flat_map(|(i, mode)| [0, 1].map(|family| (i, mode, family)));
    // The owner rejects clients until it has installed the tables in which the backends are up.
    for (i, mode, family) in all.clone() {
        let at = SocketAddr::from((vip(family), port(mode, i)));
        wait_for(&format!("{at} to accept a connection"), CLUSTER_STATE_WAIT_TIMEOUT, || {
            bed.client()
                .run_in_namespace(|| TcpStream::connect_timeout(&at, RESPONSE_TIMEOUT))
                .map_err(|e| e.to_string())
        })
        .unwrap();
    }
    // Use several clients per case, because a single one could return to its backend by chance.
    let clients: Vec<_> = all
        .flat_map(|case| [case; 4])
        .map(|(i, mode, family)| {
            let at = SocketAddr::from((vip(family), port(mode, i)));
            let client = bed.client().spawn_thread("client", move || -> io::Result<String> {
                let client = Client::new(at)
                    .timeout(SLOW_RESPONSE_DELAY + RESPONSE_TIMEOUT)
                    .connect_timeout(RESPONSE_TIMEOUT);
                let mut connection = client.open_with(b"job")?;
                connection.socket().shutdown(Shutdown::Write)?;
                connection.read_until_closed()
            });
            (mode, at, client)
        })
        .collect();
    assert_snat_ports_are_not_reused_during_time_wait(&bed);
    for (mode, at, client) in clients {
        let answer = client.join().unwrap();
        assert_eq!(answer.as_deref().unwrap_or("nothing"), "job done", "{mode} to {at}: {answer:?}");
    }
}

/// Regression test: with `dead_backend = "reset"`, the default, a client hung until its own
/// timeout.
fn clients_are_refused_immediately_when_no_backend_is_up() {
    let mut bed = TestBed::start(
        TestCpuDemand::Shared,
        BACKEND_NETWORK_AND_ROUTER_TOPOLOGY,
        all_forwarding_modes_config,
    );
    bed.backends.values_mut().for_each(|server| server.kill());
    // Take the backend hosts offline, because their kernels would also refuse connections.
    for name in bed.backends.keys() {
        bed.host(name).run_in_namespace(|| {
            for interface in nix::net::if_::if_nameindex().unwrap().iter().map(|i| i.name().to_owned()) {
                let name = interface.to_str().unwrap();
                let down = Command::new("ip").args(["link", "set", name, "down"]).status().unwrap();
                assert!(down.success(), "{name}: {down}");
            }
        });
    }
    let tcp = |at: SocketAddr| TcpStream::connect_timeout(&at, Duration::from_millis(900)).map(drop);
    let udp =
        |at: SocketAddr| Client::new(at).timeout(Duration::from_millis(900)).query(b"anybody?").map(drop);
    type RequestFn<'a> = &'a (dyn Fn(SocketAddr) -> io::Result<()> + Sync);
    let protocols: [(&str, RequestFn<'_>); 2] = [("TCP", &tcp), ("UDP", &udp)];
    for mode in FORWARDING_MODES {
        for family in [0, 1] {
            for (protocol, send_request) in protocols {
                let at = SocketAddr::from((vip(family), ports_for_mode(mode).1));
                let refused = || match bed.client().run_in_namespace(|| send_request(at)) {
                    Err(e) if e.kind() == ErrorKind::ConnectionRefused => Ok(()),
                    other => Err(format!("{other:?}")),
                };
                wait_for(
                    &format!("{mode} to refuse {protocol} at {at}"),
                    CLUSTER_STATE_WAIT_TIMEOUT,
                    refused,
                )
                .unwrap();
                // Connect several times. The balancer must refuse every attempt, not just an
                // attempt that happens to match an existing flow entry.
                for _ in 0..5 {
                    refused().unwrap_or_else(|e| panic!("{mode}, {protocol} at {at}: {e}"));
                }
            }
        }
    }
}

/// The host `far` matches both the allow list and a more specific deny entry. The host `client`
/// matches only the allow list.
#[test]
fn allow_and_deny_lists_restrict_clients() {
    let document = |lab: &Lab| {
        let [v4, v6] = addr::remote_segment_addresses(addr::CLIENT_HOST_NUMBER);
        let start = ClusterConfigBuilder::default().with_group(standard::web_group(lab));
        with_lenient_health_checks(all_forwarding_modes_config(lab)).services().iter().cloned().fold(
            start,
            |document, service| {
                let (all, far) = if service.address.is_ipv4() { ("0.0.0.0/0", v4) } else { ("::/0", v6) };
                document.with_service(Service {
                    extra_toml: format!("allow = [\"{all}\"]\ndeny = [\"{far}\"]"),
                    ..service
                })
            },
        )
    };
    let bed = TestBed::start(TestCpuDemand::Shared, BACKEND_NETWORK_AND_ROUTER_TOPOLOGY, document);
    wait_until_all_modes_forward(bed.client());
    let owner = bed.wait_for_owner();
    for mode in FORWARDING_MODES {
        for family in [0, 1] {
            let at = SocketAddr::from((vip(family), ports_for_mode(mode).0));
            let counts = send_requests(bed.client(), at, 40, RESPONSE_TIMEOUT);
            assert_eq!(counts.failed, 0, "{mode} at {at}: {counts:?}");
            let denied =
                || bed.cluster.status(&owner).unwrap().drops.get("client_denied").copied().unwrap_or(0);
            let before = denied();
            let refused = bed
                .host("far")
                .run_in_namespace(|| TcpStream::connect_timeout(&at, Duration::from_millis(900)));
            assert_eq!(refused.map(drop).unwrap_err().kind(), ErrorKind::TimedOut, "{mode} at {at}");
            wait_for("the drop to be counted", CLUSTER_STATE_WAIT_TIMEOUT, || {
                if denied() > before { Ok(()) } else { Err(format!("the counter is still {}", denied())) }
            })
            .unwrap();
        }
    }
}

/// The rate limit applies per client and does not affect other clients.
#[test]
fn connection_rate_limit_affects_only_the_offending_client() {
    const CLIENT_RATE_LIMIT: u32 = 20;
    let document = |lab: &Lab| {
        let start = ClusterConfigBuilder::default().with_group(standard::web_group(lab));
        with_lenient_health_checks(all_forwarding_modes_config(lab)).services().iter().cloned().fold(
            start,
            |document, service| {
                document.with_service(Service {
                    extra_toml: format!("client_rate = {CLIENT_RATE_LIMIT}"),
                    ..service
                })
            },
        )
    };
    let bed = TestBed::start(TestCpuDemand::Shared, BACKEND_NETWORK_AND_ROUTER_TOPOLOGY, document);
    // Requests from `client` would count towards the rate limit that is measured below.
    wait_until_all_modes_forward(bed.host("far"));
    for mode in FORWARDING_MODES {
        for family in [0, 1] {
            let at = SocketAddr::from((vip(family), ports_for_mode(mode).0));
            let start = Instant::now();
            let connects = || TcpStream::connect_timeout(&at, Duration::from_millis(20)).is_ok();
            let served =
                bed.client().run_in_namespace(|| (0..3 * CLIENT_RATE_LIMIT).filter(|_| connects()).count());
            let most = f64::from(CLIENT_RATE_LIMIT) * (1.0 + start.elapsed().as_secs_f64());
            assert!(
                served > 0 && served as f64 <= most + 1.0,
                "{mode} at {at}: {served} connections served, limit {most}"
            );
            let other = bed
                .host("far")
                .run_in_namespace(|| TcpStream::connect_timeout(&at, Duration::from_millis(900)));
            assert!(other.is_ok(), "{mode} at {at}: {other:?}");
        }
    }
}

/// Regression test: backends use a VIP on an inside network as their gateway. The owner set the
/// router flag for this VIP only in unsolicited neighbour advertisements. The solicited
/// advertisements then cleared the flag again.
fn inside_vip_has_the_router_flag_in_every_neighbour_advertisement() {
    let mut bed = TestBed::new_stopped(TestCpuDemand::Shared, BACKEND_NETWORK_AND_ROUTER_TOPOLOGY);
    let file = bed.cluster.lab.dir().join("inside.pcap");
    let capture = Capture::start(&bed.cluster.lab, INSIDE_SEGMENT, &file).unwrap();
    bed.form_cluster(|lab| with_lenient_health_checks(all_forwarding_modes_config(lab)));
    let at = SocketAddr::from((vip(1), ports_for_mode("nat-transparent").0));
    wait_for_backends(bed.client(), at, 2);
    // Flush the backends' neighbour caches to force solicited neighbour advertisements. The owner
    // sent an unsolicited advertisement when it took the VIP. That advertisement may have satisfied
    // the backends' earlier solicitations.
    for server in ["bi1", "bi2"] {
        let flush = || Command::new("ip").args(["-6", "neigh", "flush", "all"]).status();
        assert!(bed.host(server).run_in_namespace(flush).unwrap().success());
    }
    for from in ["client", "far"] {
        assert_eq!(send_requests(bed.host(from), at, 20, RESPONSE_TIMEOUT).failed, 0);
    }
    drop(capture);
    let data = fs::read(&file).unwrap();
    let (mut rest, mut seen) = (&data[24..], [0, 0]);
    while let Some((head, behind)) = rest.split_at_checked(16) {
        let kept = u32::from_le_bytes(head[8..12].try_into().unwrap()) as usize;
        let (frame, next) = behind.split_at(kept);
        rest = next;
        let Ok(NetworkLayer::Ip(ip)) = dissect(frame).map(|d| d.network_layer) else { continue };
        let Ok(Some(ndp::NdpMessage::Advertisement { target, is_router: router, solicited, .. })) =
            ndp::NdpMessage::parse(frame, &ip)
        else {
            continue;
        };
        if IpAddr::V6(target) == addr::inside_segment_addresses(addr::FIRST_VIP_HOST_NUMBER)[1] {
            assert!(router, "the router flag is missing (solicited: {solicited})");
            seen[usize::from(solicited)] += 1;
        }
    }
    assert!(seen[0] > 0 && seen[1] > 0, "expected both unsolicited and solicited advertisements: {seen:?}");
}

/// A shop that serves ports 80 and 443 needs each client on the same backend for both, because the
/// session is stored there.
#[test]
fn shared_source_ip_hash_selects_the_same_backend_in_all_services() {
    let bed = TestBed::start(TestCpuDemand::Shared, StandardTopology::default(), |lab| {
        let mut document = standard_web_cluster_config(lab);
        for service in document.services_mut() {
            service.extra_toml += "scheduler = \"source_ip_shared\"\n";
        }
        with_lenient_health_checks(document)
    });
    bed.send_requests_until("the owner to install its tables", |counts| counts.failed == 0);
    let mut servers = std::collections::BTreeSet::new();
    for client in 1..=20 {
        let [web, talk] = ["web", "talk"].map(|service| {
            let args = ["trace", "--service", service, "--from", &format!("198.51.100.{client}:5000")];
            let trace: serde_json::Value = bed.cluster.run_cli_and_parse_json("lb1", &args).unwrap();
            trace["new"].as_str().unwrap().to_owned()
        });
        assert_eq!(web, talk, "client {client}");
        servers.insert(web);
    }
    assert_eq!(servers.len(), 3, "{servers:?}");
}

/// Regression test: a backend never finished draining while a client, such as a log or metrics
/// sender, sent UDP continuously.
#[test]
fn drain_finishes_despite_a_continuous_udp_flow() {
    // On a busy machine, several replies from the old backend can be outstanding when the flow
    // moves.
    let bed = TestBed::start(TestCpuDemand::Exclusive, StandardTopology::default(), |lab| {
        let mut document = standard_web_cluster_config(lab);
        let echo = document.services_mut().iter_mut().find(|s| s.name == "echo").unwrap();
        echo.extra_toml = "udp_idle_ms = 1000".to_owned();
        document
    });
    let stream = bed.start_udp_stream();
    let server = || {
        let status = bed.cluster.status("lb1").map_err(|e| e.to_string())?;
        let echo = status.services.into_iter().find(|s| s.name == "echo").unwrap();
        let found = echo.backends.iter().find(|b| b.flows > 0);
        found.map(|b| format!("echo/{}", b.name)).ok_or_else(|| format!("{echo:?}"))
    };
    let server = wait_for("the stream's backend to be listed", CLUSTER_STATE_WAIT_TIMEOUT, server).unwrap();
    bed.cluster.cli_expect_success("lb1", &["backend", "drain", &server, "--wait"]).unwrap();
    wait_for("another backend to respond", CLUSTER_STATE_WAIT_TIMEOUT, || match stream.report() {
        report if report.per_backend.len() == 2 => Ok(()),
        report => Err(format!("{report:?}")),
    })
    .unwrap();
    let report = stream.stop();
    // The reply that the old backend was sending when the flow moved may be lost.
    assert!(report.lost_datagrams() <= 1, "{report:?}");
}

komainu_tests::system_on_every_lane!(
    each_backend_sees_the_snat_address_of_its_own_network,
    half_closed_connections_stay_tracked_and_snat_ports_are_not_reused_in_time_wait;
    usually_on_tc:
    clients_are_refused_immediately_when_no_backend_is_up,
    inside_vip_has_the_router_flag_in_every_neighbour_advertisement,
);
