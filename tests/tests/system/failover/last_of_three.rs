//! A cluster that was set up with the first release loses two of its three machines.

use std::io::{self, Read};
use std::net::{SocketAddr, TcpStream};

use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, wait_for};
use komainu_lab::topology::StandardTopology;
use komainu_tests::{GROUP_NAME, RESPONSE_TIMEOUT, TestBed, TestCpuDemand, standard_web_cluster_config};

/// The number of idle connections to open. It exceeds a node's limit on unauthenticated
/// connections.
const IDLE_CONNECTION_COUNT: usize = 70;

/// Opens too many idle connections to `node` and asserts that the oldest is closed.
fn assert_idle_connections_are_limited(bed: &TestBed, from: &str, node: &str) {
    let at: SocketAddr = bed.cluster.cluster_address(node);
    let connect =
        || (0..IDLE_CONNECTION_COUNT).map(|_| TcpStream::connect_timeout(&at, RESPONSE_TIMEOUT)).collect();
    let idle: io::Result<Vec<TcpStream>> = bed.host(from).run_in_namespace(connect);
    let mut first = idle.as_ref().unwrap().first().unwrap();
    first.set_read_timeout(Some(RESPONSE_TIMEOUT)).unwrap();
    let ended = first.read_to_end(&mut Vec::new());
    let is_open = |e: &io::Error| matches!(e.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut);
    assert!(!ended.is_err_and(|e| is_open(&e)), "the oldest idle connection was not closed");
}

/// Guards against three regressions. An upgraded node failed to start with a lease duration that
/// was valid in the first release. Idle connections to the peer port were never closed. After the
/// loss of two machines, `node force` refused to run because the cluster was not a pair.
#[test]
fn sole_survivor_of_three_nodes_serves_after_the_force_command() {
    let mut bed = TestBed::new_stopped(TestCpuDemand::Shared, StandardTopology::default());
    for node in bed.cluster.node_names() {
        bed.cluster.append_node_config(&node, "[timing]\nlease_ms = 110\n").unwrap();
    }
    let owner = bed.form_cluster(standard_web_cluster_config);
    let survivor = bed.other_balancer(&owner);
    let notices = bed.cluster.status(&survivor).unwrap().notices;
    let advised = |n: &String| n.contains("timing.lease_ms: 110") && n.contains("at most 101 ms");
    assert!(notices.iter().any(advised), "{notices:?}");
    assert_idle_connections_are_limited(&bed, &owner, &survivor);
    bed.cluster.wait_until_cluster_formed(CLUSTER_STATE_WAIT_TIMEOUT).unwrap();

    bed.cluster.kill_daemon_and_monitor(&owner);
    assert_eq!(bed.wait_for_owner_other_than(&owner), survivor);
    let heard = bed.cluster.run_cli_on_node(&survivor, &["node", "force", "--yes"]).unwrap();
    assert!(!heard.status.success() && heard.stderr.contains("is reachable"), "{heard:?}");
    bed.cluster.kill_daemon_and_monitor("wit");
    bed.cluster
        .wait_for_status(&survivor, "the warning that suggests node force", CLUSTER_STATE_WAIT_TIMEOUT, |s| {
            s.has_warning("all_voters_unreachable")
        })
        .unwrap();
    let invited = bed.cluster.run_cli_on_node(&survivor, &["node", "invite", "3"]).unwrap();
    assert!(!invited.status.success() && invited.stderr.contains("node force"), "{invited:?}");
    let asked = bed.cluster.run_cli_on_node(&survivor, &["node", "force"]).unwrap();
    assert!(!asked.status.success() && asked.stderr.contains("risk: "), "{asked:?}");
    bed.cluster.cli_expect_success(&survivor, &["node", "force", "--yes"]).unwrap();
    assert_eq!(bed.wait_for_owner(), survivor);
    assert!(bed.start_udp_stream().wait_for_replies(100, CLUSTER_STATE_WAIT_TIMEOUT));
    bed.cluster.cli_expect_success(&survivor, &["backend", "weight", "web/be1", "7"]).unwrap();
    let invited = bed.cluster.cli_expect_success(&survivor, &["node", "invite", "3"]).unwrap();
    assert!(invited.stdout.contains("--replace wit"), "{invited:?}");

    // Both lost nodes return with their old state. Together they would form a majority.
    for lost in [owner.as_str(), "wit"] {
        bed.cluster.start(lost).unwrap();
    }
    bed.cluster.wait_until_cluster_formed(CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
    assert_eq!(bed.cluster.wait_for_owner(GROUP_NAME, CLUSTER_STATE_WAIT_TIMEOUT).unwrap(), survivor);
    wait_for("the survivor's configuration to be replicated", CLUSTER_STATE_WAIT_TIMEOUT, || {
        let document = bed.cluster.cli_expect_success(&owner, &["export"]).map_err(|e| e.to_string())?.stdout;
        if document.contains("weight = 7") { Ok(()) } else { Err(document) }
    })
    .unwrap();
    // The returning nodes have no change that the survivor lacks.
    crate::pair::fixture::assert_no_conflict(&bed);
}
