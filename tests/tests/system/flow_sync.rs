//! Connections survive a failover because their flows are synchronised to the standby.

use std::collections::HashSet;
use std::net::SocketAddr;
use std::time::Duration;

use komainu_lab::Lab;
use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, ClusterConfigBuilder, wait_for};
use komainu_lab::standard::{self, ECHO_PORT};
use komainu_lab::topology::{SERVICE_SEGMENT, StandardTopology};
use komainu_lab::traffic::connection_pool::ConnectionPool;
use komainu_tests::kit::Client;
use komainu_tests::open_files::OpenFileReservation;
use komainu_tests::{GROUP_NAME, TestBed, TestCpuDemand, vip, with_tolerant_health_checks};
use serde_json::Value;

use crate::flows::{send_peer_address, serve_on_all_addresses};
use crate::metrics::{enable_metrics, fetch_metrics};

/// Number of connections per forwarding mode.
const CONNECTIONS_PER_MODE: usize = 1000;
/// File descriptors for the connections of all modes, at the client and at the backends.
const OPEN_FILES: usize = 2 * CONNECTIONS_PER_MODE * FORWARDING_MODE_PORTS.len();
/// Interval at which each connection exchanges data.
const ECHO_EXCHANGE_INTERVAL: Duration = Duration::from_secs(4);
/// Time limit for opening all connections on a busy machine.
const OPEN_CONNECTIONS_TIMEOUT: Duration = Duration::from_secs(60);
/// Time limit for a connection to respond after a failover. It is long because TCP retransmits at
/// growing intervals.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// The metrics address for tests that enable the metrics endpoint.
pub const METRICS_ADDRESS: &str = "127.0.0.1:7802";
/// The metric that counts the flows that a node has received from other nodes.
const RECEIVED_FLOWS_METRIC: &str = "komainu_flow_sync_flows_total{what=\"adopted\"}";
/// The forwarding modes and the ports of their echo services. `dsr` cannot translate ports.
const FORWARDING_MODE_PORTS: [(&str, u16); 3] = [("nat", 71), ("nat-transparent", 72), ("dsr", ECHO_PORT)];
const LAB_TOPOLOGY: StandardTopology = StandardTopology {
    service_segment_backend_count: 4,
    inside_segment_backend_count: 3,
    has_remote_client: false,
    balancer_count: 2,
    has_witness: true,
};

/// Returns a TCP echo service per mode, with all of the lab's backends or all but the last.
fn echo_services_config(lab: &Lab, all: bool) -> ClusterConfigBuilder {
    let mut document = ClusterConfigBuilder::default().with_group(standard::web_group(lab));
    for (mode, port) in FORWARDING_MODE_PORTS {
        let mut service = standard::standard_service(lab, mode, vip(0), port, "tcp", mode, ECHO_PORT);
        if !all {
            service.backends.pop();
        }
        document = document.with_service(with_tolerant_health_checks(service));
    }
    document
}

fn open_connections(bed: &TestBed) -> Vec<(&'static str, ConnectionPool)> {
    let open = |(mode, port): (&'static str, u16)| {
        let at: SocketAddr = (vip(0), port).into();
        (mode, ConnectionPool::start(bed.client(), at, CONNECTIONS_PER_MODE, ECHO_EXCHANGE_INTERVAL).unwrap())
    };
    let pools: Vec<_> = FORWARDING_MODE_PORTS.into_iter().map(open).collect();
    for (mode, pool) in &pools {
        pool.open_missing_connections(OPEN_CONNECTIONS_TIMEOUT).unwrap_or_else(|e| panic!("{mode}: {e}"));
    }
    pools
}

/// Waits until the standby has all of the owner's flows.
pub fn wait_for_flow_sync(bed: &TestBed, owner: &str) {
    wait_for("the standby to have all flows", CLUSTER_STATE_WAIT_TIMEOUT, || {
        let status: Value =
            bed.cluster.run_cli_and_parse_json(owner, &["status"]).map_err(|e| e.to_string())?;
        let group = status["groups"].as_array().unwrap().iter().find(|g| g["name"] == GROUP_NAME).unwrap();
        let warnings = status["warnings"].as_array().map_or(&[][..], Vec::as_slice);
        let warns = warnings.iter().any(|w| w["code"] == "standby_not_synchronised");
        // Check `standby_caught_up` too, because the standby's lag is also reported as 0 if the
        // query for the owner's counters timed out.
        let is_known = group["standby_caught_up"].as_bool() == Some(true);
        if is_known && group["standby_lag_flows"] == 0 && !warns {
            Ok(())
        } else {
            Err(format!("{group}, {warnings:?}"))
        }
    })
    .unwrap();
}

/// Creates a test bed whose balancers have a metrics endpoint, but starts no node.
fn unstarted_test_bed_with_metrics() -> TestBed {
    let bed = TestBed::new_stopped(TestCpuDemand::Shared, LAB_TOPOLOGY);
    enable_metrics(&bed, &["lb1", "lb2"]);
    bed
}

fn assert_connections_alive(pools: &[(&str, ConnectionPool)], when: &str) {
    for (mode, pool) in pools {
        let liveness = pool.check_liveness(RESPONSE_TIMEOUT);
        println!("{mode}, {when}: {} of {CONNECTIONS_PER_MODE} alive", liveness.alive);
        assert_eq!(
            (liveness.alive, liveness.broken),
            (CONNECTIONS_PER_MODE, 0),
            "{mode}, {when}: {liveness:?}"
        );
    }
}

/// This test never changes the backends, so the flow table contains only the connections in mode
/// `nat`.
fn thousand_connections_per_mode_survive_a_failover() {
    let _open_files = OpenFileReservation::acquire(OPEN_FILES);
    let mut bed = TestBed::start(TestCpuDemand::Shared, LAB_TOPOLOGY, |lab| echo_services_config(lab, true));
    let pools = open_connections(&bed);
    assert_connections_alive(&pools, "before the failover");
    let owner = bed.wait_for_owner();
    wait_for_flow_sync(&bed, &owner);
    bed.cluster.sigkill(&owner);
    let after = bed.wait_for_owner_other_than(&owner);
    assert_connections_alive(&pools, "after the first failover");
    // Fail over in the other direction, using the flows that the new owner received from the old
    // one.
    bed.cluster.start(&owner).unwrap();
    bed.cluster.wait_until_cluster_formed(CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
    wait_for_flow_sync(&bed, &after);
    bed.cluster.sigkill(&after);
    bed.wait_for_owner_other_than(&after);
    assert_connections_alive(&pools, "after the second failover");
}

/// Fails over after a backend change, while the transition to the new Maglev table is in progress.
/// Connections from before the change use the drained backend. For later connections, only the flow
/// table records the backend.
fn connections_survive_a_failover_right_after_a_backend_change() {
    let _open_files = OpenFileReservation::acquire(OPEN_FILES);
    let mut bed = TestBed::start(TestCpuDemand::Shared, LAB_TOPOLOGY, |lab| echo_services_config(lab, false));
    let pools = open_connections(&bed);
    let owner = bed.wait_for_owner();
    let whole = echo_services_config(&bed.cluster.lab, true);
    bed.cluster.apply_config(&owner, &whole).unwrap();
    bed.cluster.wait_for_all_backends_up(CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
    for (mode, _) in FORWARDING_MODE_PORTS {
        let first = if mode == "nat-transparent" { "bi1" } else { "be1" };
        bed.cluster.cli_expect_success(&owner, &["backend", "drain", &format!("{mode}/{first}")]).unwrap();
    }
    for (mode, pool) in &pools {
        pool.close_every_second_connection();
        pool.open_missing_connections(OPEN_CONNECTIONS_TIMEOUT).unwrap_or_else(|e| panic!("{mode}: {e}"));
    }
    assert_connections_alive(&pools, "before the failover");
    wait_for_flow_sync(&bed, &owner);
    bed.cluster.sigkill(&owner);
    bed.wait_for_owner_other_than(&owner);
    assert_connections_alive(&pools, "after the failover");
}

komainu_tests::system_on_every_lane!(
    thousand_connections_per_mode_survive_a_failover;
    usually_on_tc:
    connections_survive_a_failover_right_after_a_backend_change,
);

/// Returns the nice value of the thread called `name` in the daemon of `node`.
fn thread_nice_value(bed: &TestBed, node: &str, name: &str) -> i32 {
    let threads = std::fs::read_dir(format!("/proc/{}/task", bed.cluster.node_process(node).pid())).unwrap();
    let nice = threads.flatten().find_map(|thread| {
        let stat = std::fs::read_to_string(thread.path().join("stat")).ok()?;
        // The name is field 2, and the nice value is field 19 (proc_pid_stat(5)).
        stat.split_once(&format!("({name}) "))?.1.split(' ').nth(16)?.parse().ok()
    });
    nice.unwrap_or_else(|| panic!("{node} has no thread {name}"))
}

/// With a lower priority, the copies of new connections would wait for a CPU on a busy machine, and a
/// crash would break those connections.
#[test]
fn synchronisation_thread_has_the_raised_priority_of_the_engine_thread() {
    let bed = TestBed::start(TestCpuDemand::Shared, LAB_TOPOLOGY, |lab| echo_services_config(lab, true));
    wait_for_flow_sync(&bed, &bed.wait_for_owner());
    for node in ["lb1", "lb2"] {
        let [engine, sync] =
            ["komainu-lane", "komainu-flows"].map(|name| thread_nice_value(&bed, node, name));
        assert!(engine < 0 && sync == engine, "{node}: engine {engine}, synchronisation {sync}");
    }
}

/// Status reports the flows that a dead standby is missing. A dead standby does not delay
/// forwarding.
#[test]
fn dead_standby_is_reported_as_lagging_and_catches_up_after_a_restart() {
    let mut bed = unstarted_test_bed_with_metrics();
    bed.form_cluster(|lab| echo_services_config(lab, true));
    let pool = ConnectionPool::start(bed.client(), (vip(0), 71).into(), 200, ECHO_EXCHANGE_INTERVAL).unwrap();
    pool.open_missing_connections(OPEN_CONNECTIONS_TIMEOUT).unwrap();
    let owner = bed.wait_for_owner();
    wait_for_flow_sync(&bed, &owner);
    let standby = bed.other_balancer(&owner);
    bed.cluster.sigkill(&standby);
    bed.cluster
        .wait_for_status(&owner, "the dead standby's lag to be reported", CLUSTER_STATE_WAIT_TIMEOUT, |s| {
            s.group(GROUP_NAME).is_some_and(|g| g.standby_lag_flows >= 200)
        })
        .unwrap();
    bed.cluster.start(&standby).unwrap();
    bed.cluster.wait_until_cluster_formed(CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
    // Retry, because the owner reports stale flow synchronisation progress until the restarted
    // standby has completed its handshake.
    wait_for(
        "the restarted standby to receive the flows",
        CLUSTER_STATE_WAIT_TIMEOUT,
        || match metric_value(&bed, &standby, RECEIVED_FLOWS_METRIC) {
            200.. => Ok(()),
            flows => Err(format!("it has {flows} flows")),
        },
    )
    .unwrap();
    wait_for_flow_sync(&bed, &owner);
    bed.cluster.sigkill(&owner);
    assert_eq!(bed.wait_for_owner_other_than(&owner), standby);
    let liveness = pool.check_liveness(RESPONSE_TIMEOUT);
    assert_eq!((liveness.alive, liveness.broken), (200, 0), "{liveness:?}");
}

/// Returns the value of a series from a node's metrics endpoint.
pub fn metric_value(bed: &TestBed, node: &str, series: &str) -> u64 {
    let (_, page) = fetch_metrics(bed, node, "");
    let line =
        page.lines().find(|l| l.starts_with(series)).unwrap_or_else(|| panic!("expected {series} in {page}"));
    line.rsplit(' ').next().unwrap().parse().unwrap()
}

/// Without backend changes, `dsr` and `nat-transparent` synchronise no flows. `nat` sends a few
/// bytes per flow.
#[test]
fn only_flows_that_hashing_cannot_reproduce_are_synchronised() {
    let _open_files = OpenFileReservation::acquire(2 * CONNECTIONS_PER_MODE);
    let mut bed = unstarted_test_bed_with_metrics();
    let owner = bed.form_cluster(|lab| {
        let mut document = echo_services_config(lab, true);
        // Disable health checks. A late first check would count as a backend change, and would
        // cause flows to be synchronised.
        document.services_mut().iter_mut().for_each(|s| s.health_toml = "type = \"none\"\n".to_owned());
        document
    });
    wait_for_flow_sync(&bed, &owner);
    let standby = bed.other_balancer(&owner);
    // The byte count includes the UDP and IPv4 headers.
    let sent = |bed: &TestBed| -> u64 {
        let of = |node: &str, what: &str| {
            metric_value(bed, node, &format!("komainu_flow_sync_{what}_total{{what=\"sent\"}}"))
        };
        ["lb1", "lb2"].iter().map(|node| of(node, "bytes") + 28 * of(node, "datagrams")).sum()
    };
    let adopted = |bed: &TestBed| metric_value(bed, &standby, RECEIVED_FLOWS_METRIC);
    // Measure `nat` last. The closing of its connections is synchronised too, and would be counted
    // for the next mode.
    for (mode, port) in FORWARDING_MODE_PORTS.into_iter().rev() {
        let (bytes, flows) = (sent(&bed), adopted(&bed));
        let pool = ConnectionPool::start(
            bed.client(),
            (vip(0), port).into(),
            CONNECTIONS_PER_MODE,
            ECHO_EXCHANGE_INTERVAL,
        )
        .unwrap();
        let began = std::time::Instant::now();
        pool.open_missing_connections(OPEN_CONNECTIONS_TIMEOUT).unwrap();
        let took = began.elapsed();
        wait_for_flow_sync(&bed, &owner);
        let (bytes, flows) = (sent(&bed) - bytes, adopted(&bed) - flows);
        println!(
            "{mode}: {bytes} bytes for {CONNECTIONS_PER_MODE} connections opened within {took:?}, {flows} flows sent"
        );
        // A few flows may be sent twice, if the client closed a connection while it was being
        // opened.
        let expected =
            if mode == "nat" { CONNECTIONS_PER_MODE as u64..2 * CONNECTIONS_PER_MODE as u64 } else { 0..1 };
        assert!(expected.contains(&flows), "{mode}: {flows}");
    }
}

/// The standby gets no flow for a connection that closes at once. Its backend still keeps the connection
/// in TIME_WAIT, so the new owner must not give the SNAT port to another client.
#[test]
fn short_connections_are_not_copied_and_their_ports_are_not_reused_after_a_failover() {
    /// The connections of each address family. Without the protection, about twenty ports would be reused.
    const CONNECTIONS: u16 = 1000;
    const PORT: u16 = 8083;
    let mut bed = unstarted_test_bed_with_metrics();
    serve_on_all_addresses(&bed, "be1", PORT, send_peer_address);
    let owner = bed.form_cluster(|lab| {
        let service = |name, family| {
            let mut service = standard::standard_service(lab, name, vip(family), PORT, "tcp", "nat", PORT);
            service.backends.truncate(1);
            service.health_toml = "type = \"none\"\n".to_owned();
            service
        };
        let document = ClusterConfigBuilder::default().with_group(standard::web_group(lab));
        document.with_service(service("short4", 0)).with_service(service("short6", 1))
    });
    wait_for_flow_sync(&bed, &owner);
    // Each connection has its own client port, because the same client may have its SNAT port again.
    let snat_endpoints = |bed: &TestBed, first_port: u16| -> HashSet<String> {
        let from = [bed.client().ipv4_address(SERVICE_SEGMENT), bed.client().ipv6_address(SERVICE_SEGMENT)];
        let connect = |family: usize, port: u16| {
            let client = Client::new((vip(family), PORT).into()).source(from[family]).source_port(port);
            client.connect().unwrap().read_until_closed().unwrap()
        };
        let ports = first_port..first_port + CONNECTIONS;
        bed.client()
            .run_in_namespace(|| ports.flat_map(|port| [connect(0, port), connect(1, port)]).collect())
    };
    let before = snat_endpoints(&bed, 10_000);
    let standby = bed.other_balancer(&owner);
    wait_for("the standby to learn of all connections", CLUSTER_STATE_WAIT_TIMEOUT, || {
        let updates = metric_value(&bed, &standby, RECEIVED_FLOWS_METRIC);
        (updates >= 2 * u64::from(CONNECTIONS)).then_some(()).ok_or(format!("{updates} updates"))
    })
    .unwrap();
    wait_for_flow_sync(&bed, &owner);
    let copied = metric_value(&bed, &standby, "komainu_flows");
    assert!(copied < u64::from(CONNECTIONS), "the standby has {copied} flows");
    bed.cluster.sigkill(&owner);
    bed.wait_for_owner_other_than(&owner);
    let after = snat_endpoints(&bed, 20_000);
    assert_eq!(before.intersection(&after).collect::<Vec<_>>(), Vec::<&String>::new());
}
