//! Rolling upgrades and downgrades under load, one node at a time.
//!
//! `tests/golden/build.sh` builds the released binaries from git. CI builds only the previous
//! release. The tests that need an older one are ignored, and `make suite NAME=upgrades` runs them.

use std::path::{Path, PathBuf};
use std::time::Duration;

use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, wait_for};
use komainu_lab::topology::StandardTopology;
use komainu_lab::traffic::connection_pool::ConnectionPool;
use komainu_tests::{
    GROUP_NAME, TestBed, TestCpuDemand, standard_web_cluster_config, tcp_echo_address,
    toml_with_extra_service,
};

use super::wait_for_warning;

/// One line per release: replication format, version and commit.
const RELEASE_LIST_TEXT: &str = include_str!("../../golden/releases.txt");
/// Number of connections that must survive every step of a test.
const CONNECTION_COUNT: usize = 300;
/// Interval at which each connection exchanges data.
const ECHO_EXCHANGE_INTERVAL: Duration = Duration::from_secs(2);
/// Time limit for opening all connections on a busy machine.
const OPEN_CONNECTIONS_TIMEOUT: Duration = Duration::from_secs(60);
/// Time limit for a connection to respond. It is long because TCP retransmits at growing intervals.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// Time limit for a graceful shutdown, which includes handing over the VIP.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(20);

/// Returns the binary of the release that introduced `format`, and fails if it has not been built.
pub(super) fn release_binary(format: &str) -> PathBuf {
    let path = PathBuf::from(format!("{}/../target/released/{format}/komainu", env!("CARGO_MANIFEST_DIR")));
    assert!(path.is_file(), "{} is missing: build it with tests/golden/build.sh", path.display());
    path
}

/// Returns the binaries of all releases, beginning with the previous release.
pub(super) fn release_binaries_newest_first() -> impl Iterator<Item = PathBuf> {
    RELEASE_LIST_TEXT.lines().rev().map(|line| release_binary(line.split(' ').next().unwrap()))
}

/// Starts a cluster and opens connections through it. The nodes that `is_old` selects run the
/// binary `old`. Also returns the owner's name.
fn start_cluster_under_load(old: &Path, is_old: impl Fn(&str) -> bool) -> (TestBed, ConnectionPool, String) {
    let mut bed = TestBed::new_stopped(TestCpuDemand::Exclusive, StandardTopology::default());
    for node in bed.cluster.node_names() {
        bed.cluster.set_node_binary(&node, is_old(&node).then(|| old.to_owned()));
    }
    let owner = bed.form_cluster(standard_web_cluster_config);
    let pool =
        ConnectionPool::start(bed.client(), tcp_echo_address(0), CONNECTION_COUNT, ECHO_EXCHANGE_INTERVAL)
            .unwrap();
    pool.open_missing_connections(OPEN_CONNECTIONS_TIMEOUT).unwrap();
    wait_for_flow_sync(&bed, &owner);
    (bed, pool, owner)
}

/// Waits until the standby has all of the owner's flows.
fn wait_for_flow_sync(bed: &TestBed, owner: &str) {
    let is_synchronised = |s: &komainu_lab::cluster::status::Status| {
        s.group(GROUP_NAME).is_some_and(|g| g.standby_lag_flows == 0)
            && !s.has_warning("standby_not_synchronised")
    };
    bed.cluster
        .wait_for_status(owner, "the standby to have all flows", CLUSTER_STATE_WAIT_TIMEOUT, is_synchronised)
        .unwrap();
}

fn assert_connections_alive(pool: &ConnectionPool, when: &str) {
    let liveness = pool.check_liveness(RESPONSE_TIMEOUT);
    println!("{when}: {} of {CONNECTION_COUNT} alive", liveness.alive);
    assert_eq!((liveness.alive, liveness.broken), (CONNECTION_COUNT, 0), "{when}: {liveness:?}");
}

/// Stops a node gracefully and restarts it with another binary, as a package manager does.
fn restart_with_binary(
    bed: &mut TestBed,
    pool: &ConnectionPool,
    node: &str,
    binary: Option<PathBuf>,
    when: &str,
) {
    bed.cluster.terminate(node, SHUTDOWN_TIMEOUT).unwrap();
    bed.cluster.set_node_binary(node, binary);
    bed.cluster.start(node).unwrap();
    bed.cluster.wait_until_cluster_formed(CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
    let owner = bed.wait_for_owner();
    wait_for_flow_sync(bed, &owner);
    assert_connections_alive(pool, &format!("{when}, {node} replaced"));
}

/// Dropping the `TestBed` asserts that two nodes never answered for a VIP at the same time.
#[test]
fn rolling_upgrade_and_downgrade_break_no_connection() {
    upgrade_and_downgrade(release_binaries_newest_first().next().unwrap());
}

#[test]
#[ignore = "needs every release"]
fn upgrades_and_failovers_work_with_every_older_release() {
    for old in release_binaries_newest_first().skip(1) {
        upgrade_and_downgrade(old.clone());
        kill_each_owner_in_turn(old);
    }
}

#[test]
fn downgrade_check_reports_a_mixed_cluster_and_its_result_holds() {
    let old = release_binaries_newest_first().next().unwrap();
    let mut bed = TestBed::new_stopped(TestCpuDemand::Shared, StandardTopology::default());
    let restart = |bed: &mut TestBed, node: &str, binary: Option<PathBuf>| {
        bed.cluster.terminate(node, SHUTDOWN_TIMEOUT).unwrap();
        bed.cluster.set_node_binary(node, binary);
        bed.cluster.start(node).unwrap();
        bed.cluster.wait_until_cluster_formed(CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
    };
    let wait_for_report = |bed: &TestBed, node: &str, expected: &str| {
        wait_for(expected, CLUSTER_STATE_WAIT_TIMEOUT, || {
            let plan = bed.cluster.run_cli_on_node(node, &["upgrade", "--check"]).unwrap();
            plan.stdout.contains(expected).then_some(()).ok_or(format!("{plan:?}"))
        })
        .unwrap();
    };
    for node in ["lb2", "wit"] {
        bed.cluster.set_node_binary(node, Some(old.clone()));
    }
    bed.form_cluster(standard_web_cluster_config);
    wait_for_report(&bed, "lb1", "downgrade is possible");
    bed.cluster.terminate("wit", SHUTDOWN_TIMEOUT).unwrap();
    wait_for_report(&bed, "lb1", "downgrade was not checked: wit is unreachable");
    bed.cluster.start("wit").unwrap();
    wait_for_report(&bed, "lb1", "downgrade is possible");
    restart(&mut bed, "lb1", Some(old));
    wait_for_report(&bed, "lb1", "downgrade is possible");
    restart(&mut bed, "wit", None);
    wait_for_report(&bed, "lb1", "downgrade is possible");
    wait_for_report(&bed, "wit", "downgrade is possible");
}

#[test]
#[ignore = "needs release 0.7.0"]
fn secret_rotation_is_rejected_while_a_node_runs_a_release_without_it() {
    let (bed, _pool, _) = start_cluster_under_load(&release_binary("8"), |node| node == "lb2");
    let refused = bed.cluster.run_cli_on_node("lb1", &["secret", "rotate", "--skip-unreachable"]).unwrap();
    assert!(refused.stderr.contains("upgrade the node"), "{refused:?}");
}

fn upgrade_and_downgrade(old: PathBuf) {
    println!("== {}", old.display());
    let (mut bed, pool, owner) = start_cluster_under_load(&old, |_| true);
    let standby = bed.other_balancer(&owner);
    let order = ["wit", &standby, &owner];
    for node in order {
        restart_with_binary(&mut bed, &pool, node, None, "upgrade");
        if node == standby {
            let warning = wait_for_warning(&bed, &standby, "mixed_releases");
            assert!(warning.contains(&owner), "{warning}");
            // In a mixed-release cluster, nodes of both releases accept changes.
            for (asked, port) in [(&standby, 8082), (&owner, 8083)] {
                let document = toml_with_extra_service(&bed.cluster.lab, |s| s.address.set_port(port));
                bed.cluster.try_apply_config(asked, &document).unwrap().require_success("apply").unwrap();
            }
            bed.cluster.wait_for_all_backends_up(CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
        }
    }
    let status = bed.cluster.status(&standby).unwrap();
    assert!(!status.has_warning("mixed_releases"), "{:?}", status.warnings);
    for node in order {
        restart_with_binary(&mut bed, &pool, node, Some(old.clone()), "downgrade");
    }
    let services = bed.cluster.status(&owner).unwrap().services;
    assert!(services.iter().any(|s| s.name == "extra"), "the service added during the upgrade was lost");
}

/// Tests a failover between nodes that run different releases. The standby must accept the
/// synchronised flows and the crash notification from the owner. The killed node then restarts with
/// the other release, and must take over the kernel state of its previous daemon.
#[test]
fn connections_survive_a_failover_between_different_releases() {
    kill_each_owner_in_turn(release_binaries_newest_first().next().unwrap());
}

fn kill_each_owner_in_turn(old: PathBuf) {
    println!("== {}", old.display());
    let (mut bed, pool, mut owner) = start_cluster_under_load(&old, |node| node == "lb1");
    for _ in 0..2 {
        let next = (owner != "lb1").then(|| old.clone());
        bed.cluster.sigkill(&owner);
        let successor = bed.wait_for_owner_other_than(&owner);
        assert_connections_alive(&pool, &format!("{owner} killed"));
        bed.cluster.set_node_binary(&owner, next);
        bed.cluster.start(&owner).unwrap();
        bed.cluster.wait_until_cluster_formed(CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
        wait_for_flow_sync(&bed, &successor);
        owner = successor;
    }
}
