//! Backends and clients that run on the balancers themselves.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, ClusterConfigBuilder, wait_for};
use komainu_lab::standard::{BACKEND_HTTP_PORT, ECHO_PORT};
use komainu_lab::topology::{SERVICE_SEGMENT, StandardTopology};
use komainu_lab::traffic::http::{RequestLoop, download, get, send_requests, upload};
use komainu_lab::traffic::pinger::Pingers;
use komainu_lab::traffic::server::{ListenSpec, Server};
use komainu_lab::traffic::stream::{UdpStream, UdpStreamSettings};
use komainu_lab::{Host, Lab};
use komainu_tests::fixtures::forwarding::{
    BACKEND_NETWORK_AND_ROUTER_TOPOLOGY, UDP_FLOW_COUNT, assert_fragmented_datagrams_are_answered,
    ports_for_mode, start_all_modes_cluster, wait_for_backends,
};
use komainu_tests::{
    GROUP_NAME, RELAXED_TIMING_TOML, RESPONSE_TIMEOUT, TestBed, TestCpuDemand, configured_data_path,
    http_address, standard_web_cluster_config, tcp_echo_address, udp_echo_address, vip,
};

use crate::flow_sync::{METRICS_ADDRESS, metric_value};

const BALANCER_NAMES: [&str; 2] = ["lb1", "lb2"];
/// The hosts that connect to the VIPs.
const CLIENT_HOST_NAMES: [&str; 3] = ["client", "lb1", "lb2"];
/// The backends, sorted by name.
const BACKEND_NAMES: [&str; 3] = ["be1", "lb1", "lb2"];
/// Time limit for refusing a connection that cannot be served.
const REJECTION_TIMEOUT: Duration = Duration::from_secs(1);
/// Tolerant health check settings, so that CPU load from other tests does not mark a backend as
/// down.
const LENIENT_HEALTH_CHECK_TOML: &str = "interval_ms = 1000\ntimeout_ms = 1000\nrise = 1\nfall = 5\n";
/// The maximum time until a new connection is synchronised to the standby, on a machine that is
/// busy with other tests.
const FLOW_SYNC_DELAY: Duration = Duration::from_millis(100);

/// Returns [`standard_web_cluster_config`] with an additional backend on each balancer.
fn config_with_backends_on_balancers(lab: &Lab) -> ClusterConfigBuilder {
    let mut document = ClusterConfigBuilder::default().with_group(komainu_lab::standard::web_group(lab));
    for mut service in standard_web_cluster_config(lab).services().to_vec() {
        let port = service.backends[0].1.port();
        for name in BALANCER_NAMES {
            let host = lab.host(name);
            let ip = if service.address.is_ipv4() {
                host.ipv4_address(SERVICE_SEGMENT)
            } else {
                host.ipv6_address(SERVICE_SEGMENT)
            };
            service.backends.push((name.to_owned(), SocketAddr::new(ip, port)));
        }
        let port = BACKEND_HTTP_PORT;
        service.health_toml =
            format!("type = \"http\"\npath = \"/healthz\"\nport = {port}\n{LENIENT_HEALTH_CHECK_TOML}");
        document = document.with_service(service);
    }
    document
}

/// Starts a cluster whose balancers also run backends.
fn start_cluster(machine: TestCpuDemand) -> TestBed {
    let mut bed = TestBed::new_stopped(
        machine,
        StandardTopology { service_segment_backend_count: 1, ..StandardTopology::default() },
    );
    for name in BALANCER_NAMES {
        let host = bed.host(name);
        let listens = [host.ipv4_address(SERVICE_SEGMENT), host.ipv6_address(SERVICE_SEGMENT)]
            .into_iter()
            .flat_map(|ip| {
                let at = |port| SocketAddr::new(ip, port);
                [
                    ListenSpec::Http(at(BACKEND_HTTP_PORT)),
                    ListenSpec::TcpEcho(at(ECHO_PORT)),
                    ListenSpec::UdpEcho(at(ECHO_PORT)),
                ]
            });
        let server = Server::start(host, name, &listens.collect::<Vec<_>>()).unwrap();
        bed.backends.insert(name.to_owned(), server);
    }
    for name in BALANCER_NAMES {
        bed.cluster.append_node_config(name, RELAXED_TIMING_TOML).unwrap();
        bed.cluster
            .append_node_config(name, &format!("[metrics]\nlisten = \"{METRICS_ADDRESS}\"\n"))
            .unwrap();
    }
    bed.cluster.append_node_config("wit", RELAXED_TIMING_TOML).unwrap();
    bed.form_cluster(config_with_backends_on_balancers);
    bed
}

/// Asserts that every client reaches every backend over TCP and UDP, in both address families.
fn assert_all_clients_reach_all_backends(bed: &TestBed, when: &str) {
    // On a busy machine, a late health check may have marked a healthy backend as down.
    bed.cluster.wait_for_all_backends_up(CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
    for client in CLIENT_HOST_NAMES {
        for family in [0, 1] {
            let host = bed.host(client);
            let what = format!("{when}: {client} to {}", vip(family));
            let counts = send_requests(host, http_address(family), 60, RESPONSE_TIMEOUT);
            assert_eq!(counts.failed, 0, "{what}: {counts:?}");
            assert!(counts.per_backend.keys().eq(BACKEND_NAMES), "{what}: {counts:?}");

            let spec = UdpStreamSettings { flow_count: UDP_FLOW_COUNT, ..UdpStreamSettings::default() };
            let stream = UdpStream::start(host, udp_echo_address(family), spec).unwrap();
            assert!(
                stream.wait_for_replies(300, CLUSTER_STATE_WAIT_TIMEOUT),
                "{what}: {:?}",
                stream.report()
            );
            let report = stream.stop();
            assert!(report.per_backend.keys().eq(BACKEND_NAMES), "{what}: {report:?}");
            assert!(report.lost_datagrams() * 20 <= report.sent, "{what}: {report:?}");
            assert_eq!(report.duplicates, 0, "{what}: {report:?}");
        }
    }
}

/// Opens long-lived connections from every client host. There are enough connections for each
/// client to reach every backend.
fn open_connections(bed: &TestBed) -> Vec<(String, Pingers)> {
    let mut all = Vec::new();
    for client in CLIENT_HOST_NAMES {
        for family in [0, 1] {
            let host = bed.host(client);
            let connections = Pingers::start(
                host,
                tcp_echo_address(family),
                12,
                Duration::from_millis(25),
                RESPONSE_TIMEOUT,
            );
            let what = format!("{client} to {}", vip(family));
            let connections = connections.unwrap_or_else(|e| panic!("{what}: {e}"));
            // Connections to a VIP must use the client host's own IP address as their source
            // address.
            let own = if family == 0 {
                host.ipv4_address(SERVICE_SEGMENT)
            } else {
                host.ipv6_address(SERVICE_SEGMENT)
            };
            assert!(
                connections.report().iter().all(|c| c.local_address.ip() == own),
                "{what}: {:?}",
                connections.report()
            );
            all.push((what, connections));
        }
    }
    all
}

fn assert_connections_alive(connections: &[(String, Pingers)], when: &str) {
    for (what, connections) in connections {
        let answered = connections.wait_for_replies(10, CLUSTER_STATE_WAIT_TIMEOUT);
        let report = connections.report();
        assert!(answered && report.iter().all(|c| c.error.is_none()), "{when}: {what}: {report:?}");
    }
}

/// Starts a loop of new connections on every client.
fn start_request_loops(bed: &TestBed) -> Vec<(&'static str, RequestLoop)> {
    let start = |client| {
        RequestLoop::start(bed.host(client), http_address(0), Duration::from_millis(5), RESPONSE_TIMEOUT)
    };
    CLIENT_HOST_NAMES.into_iter().map(|client| (client, start(client))).collect()
}

fn assert_no_request_failed(loops: Vec<(&'static str, RequestLoop)>, when: &str) {
    for (client, requests) in loops {
        let counts = requests.stop();
        println!(
            "{when}: {client}: {} answered, longest pause {:?}",
            counts.success_count(),
            counts.longest_success_gap
        );
        assert_eq!(counts.failed, 0, "{when}: {client}: {counts:?}");
    }
}

/// Asserts that only connections opened just before the owner died have failed. The standby may not
/// have received their flows yet (`komainu_protocol::flowsync::BATCH_DELAY`). Each client has one
/// connection at a time.
fn assert_only_unsynchronised_requests_failed(loops: Vec<(&'static str, RequestLoop)>, killed: Instant) {
    for (client, requests) in loops {
        let counts = requests.stop();
        println!(
            "kill: {client}: {} answered, longest pause {:?}",
            counts.success_count(),
            counts.longest_success_gap
        );
        let Some(begun) = counts.first_failure_at else { continue };
        let age = killed.checked_duration_since(begun);
        assert!(
            counts.failed == 1 && age.is_some_and(|age| age < FLOW_SYNC_DELAY),
            "{client}: a request failed that started {age:?} before the kill: {counts:?}"
        );
    }
}

/// Asserts that reverse path filtering dropped nothing. Such drops are not visible in a packet
/// capture.
fn assert_no_reverse_path_drops(bed: &TestBed, when: &str) {
    for name in BALANCER_NAMES {
        let all = bed
            .host(name)
            .run_in_namespace(|| std::fs::read_to_string("/proc/thread-self/net/netstat").unwrap());
        let mut lines = all.lines().filter(|line| line.starts_with("TcpExt:")).map(str::split_whitespace);
        let (names, values) = (lines.next().unwrap(), lines.next().unwrap());
        let dropped = names.zip(values).find(|(name, _)| *name == "IPReversePathFilter").unwrap().1;
        assert_eq!(dropped, "0", "{when}: the reverse path filter on {name} dropped packets");
    }
}

fn backends_and_clients_on_balancers_survive_switchover_and_failover() {
    let mut bed = start_cluster(TestCpuDemand::Exclusive);
    let first = bed.wait_for_owner();
    assert_all_clients_reach_all_backends(&bed, "initially");

    let (connections, requests) = (open_connections(&bed), start_request_loops(&bed));
    bed.cluster.cli_expect_success("wit", &["switchover", GROUP_NAME]).unwrap();
    let second = bed.wait_for_owner_other_than(&first);
    assert_connections_alive(&connections, "after a switchover");
    assert_no_request_failed(requests, "switchover");
    assert_no_reverse_path_drops(&bed, "switchover");
    assert_all_clients_reach_all_backends(&bed, "after a switchover");

    // Kill only the daemon. Its host and the backend there keep running.
    let requests = start_request_loops(&bed);
    let killed = Instant::now();
    bed.cluster.sigkill(&second);
    assert_eq!(bed.wait_for_owner_other_than(&second), first);
    assert_connections_alive(&connections, "after a kill");
    assert_only_unsynchronised_requests_failed(requests, killed);
    assert_all_clients_reach_all_backends(&bed, "after a kill");
    assert_eq!(
        list_local_access_kernel_state(bed.host(&second)),
        Vec::<String>::new(),
        "the killed daemon left kernel state behind"
    );

    bed.cluster.start(&second).unwrap();
    bed.cluster.wait_until_cluster_formed(CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
    bed.cluster.cli_expect_success("wit", &["switchover", GROUP_NAME, "--to", &second]).unwrap();
    assert_eq!(bed.wait_for_owner_other_than(&first), second);
    assert_connections_alive(&connections, "after the killed node returned");
    assert_all_clients_reach_all_backends(&bed, "after the killed node returned");
    // A balancer that no longer owns the VIP must have no local route to it. It reaches the VIP
    // over the network like any other host.
    let left = || {
        list_local_access_kernel_state(bed.host(&first))
            .into_iter()
            .filter(|t| !t.starts_with("device"))
            .collect::<Vec<_>>()
    };
    wait_for("the routes to be removed", CLUSTER_STATE_WAIT_TIMEOUT, || match left() {
        left if left.is_empty() => Ok(()),
        left => Err(format!("{left:?}")),
    })
    .unwrap();
}

/// Lists the kernel state that connects the balancer's own network stack to the data path: the
/// `kmhost` device and the routes to VIPs.
fn list_local_access_kernel_state(host: &Host) -> Vec<String> {
    host.run_in_namespace(|| {
        let all = nix::net::if_::if_nameindex().unwrap();
        let names = all.iter().map(|i| i.name().to_string_lossy().into_owned());
        let devices = names.filter(|name| name.starts_with("kmhost")).map(|name| format!("device {name}"));
        let v4 = std::fs::read_to_string("/proc/thread-self/net/fib_trie").unwrap();
        let v6 = std::fs::read_to_string("/proc/thread-self/net/ipv6_route").unwrap();
        let (first, second) = (vip(0).to_string(), vip(1));
        let std::net::IpAddr::V6(second) = second else { panic!("expected an IPv6 address, found {second}") };
        let hex: String = second.octets().iter().map(|b| format!("{b:02x}")).collect();
        let v4 = v4.lines().filter(|l| l.trim_start_matches([' ', '|', '-', '+']) == first);
        let v6 = v6.lines().filter(|l| l.starts_with(&hex));
        devices.chain(v4.chain(v6).map(|line| format!("route {line}"))).collect()
    })
}

fn large_transfers_to_and_from_a_balancer_arrive_intact() {
    let bed = start_cluster(TestCpuDemand::Shared);
    for family in [0, 1] {
        wait_for_backends(bed.client(), http_address(family), BACKEND_NAMES.len());
    }
    let owner = bed.wait_for_owner();
    for client in CLIENT_HOST_NAMES {
        for family in [0, 1] {
            // Repeat the transfer so that the hash is likely to select every backend.
            for _ in 0..8 {
                let host = bed.host(client);
                let at = http_address(family);
                let down = host.run_in_namespace(|| download(at, 4 << 20, RESPONSE_TIMEOUT));
                let up = host.run_in_namespace(|| upload(at, 4 << 20, RESPONSE_TIMEOUT));
                let (down, up) = (down.unwrap_or_else(|e| panic!("{client}: {e}")), up.unwrap());
                println!("{client} to {at}, owner {owner}: 4 MiB down in {down:?}, up in {up:?}");
            }
            assert_fragmented_datagrams_are_answered(bed.host(client), udp_echo_address(family), 12);
        }
    }
    let frames = |way| {
        metric_value(&bed, &owner, &format!("komainu_lane_events_total{{event=\"frames_{way}_host\"}}"))
    };
    let (from, to) = (frames("from"), frames("to"));
    println!("{from} frames from the owner itself, {to} to it");
    // An interface with an XDP program receives no super-frames (GSO packets), so traffic from the
    // network arrives as individual segments.
    let whole = if configured_data_path().as_deref() == Some("xdp") { from } else { from + to };
    // Use the frame count to check that GSO packets were not segmented. Segmentation would turn
    // each transfer into 2900 frames plus their ACKs. The test makes eight uploads and downloads
    // per address family.
    assert!(
        from > 0 && to > 0 && whole < 100_000,
        "super-frames were segmented: {from} frames from the host, {to} to it"
    );
}

fn clients_on_balancers_reach_backends_in_every_supported_mode() {
    let bed = start_all_modes_cluster();
    let owner = bed.wait_for_owner();
    for client in BALANCER_NAMES {
        for family in [0, 1] {
            for mode in ["nat", "dsr", "nat-transparent"] {
                let at: SocketAddr = (vip(family), ports_for_mode(mode).0).into();
                let what = format!("{mode} to {at} from {client}, owner {owner}");
                if mode == "nat-transparent" && client == owner {
                    let begun = Instant::now();
                    let refused = bed.host(client).run_in_namespace(|| get(at, "/", RESPONSE_TIMEOUT));
                    assert!(refused.is_err() && begun.elapsed() < REJECTION_TIMEOUT, "{what}: {refused:?}");
                    let code = "local_client_rejected";
                    bed.cluster
                        .wait_for_status(client, code, CLUSTER_STATE_WAIT_TIMEOUT, |s| s.has_warning(code))
                        .unwrap();
                    continue;
                }
                let counts = send_requests(bed.host(client), at, 60, RESPONSE_TIMEOUT);
                assert_eq!(counts.failed, 0, "{what}: {counts:?}");
            }
        }
    }
}

komainu_tests::system_on_every_lane!(
    large_transfers_to_and_from_a_balancer_arrive_intact,
    clients_on_balancers_reach_backends_in_every_supported_mode;
    usually_on_tc:
    backends_and_clients_on_balancers_survive_switchover_and_failover,
);

#[test]
fn backend_on_a_balancer_is_rejected_in_dsr_and_transparent_nat() {
    let bed = TestBed::start(
        TestCpuDemand::Shared,
        BACKEND_NETWORK_AND_ROUTER_TOPOLOGY,
        standard_web_cluster_config,
    );
    let own = bed.host("lb1").ipv4_address(SERVICE_SEGMENT);
    for mode in ["dsr", "nat-transparent"] {
        let document = komainu_tests::toml_with_extra_service(&bed.cluster.lab, |service| {
            service.mode = mode;
            service.backends = vec![("here".to_owned(), SocketAddr::new(own, service.address.port()))];
        });
        let refused = bed.cluster.try_apply_config("lb1", &document).unwrap();
        assert!(!refused.status.success(), "{refused:?}");
        for word in [&own.to_string(), "\"here\"", "lb1", "mode \"nat\""] {
            assert!(refused.stderr.contains(word), "{word}: {refused:?}");
        }
    }
}

#[test]
fn trace_reports_a_backend_on_the_balancer_itself() {
    let bed = start_cluster(TestCpuDemand::Shared);
    wait_for_backends(bed.client(), http_address(0), BACKEND_NAMES.len());
    let owner = bed.wait_for_owner();
    let traces = (40_000..40_100).map(|port| {
        let from = format!("192.0.2.10:{port}");
        bed.cluster
            .run_cli_and_parse_json::<serde_json::Value>(
                &owner,
                &["trace", "--service", "web", "--from", &from],
            )
            .unwrap()
    });
    let (mut here, mut elsewhere) = (0, 0);
    for trace in traces {
        let is_here = trace["reason"].as_str().unwrap().contains("on this machine");
        assert_eq!(is_here, trace["new"] == owner.as_str(), "{trace}");
        *(if is_here { &mut here } else { &mut elsewhere }) += 1;
    }
    assert!(here > 0 && elsewhere > 0, "expected both local and remote backends, got {here} and {elsewhere}");
}
