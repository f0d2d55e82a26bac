//! A power failure damages so many stores of three nodes that no quorum remains.

use std::time::Duration;

use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, wait_for};
use komainu_tests::faults::boot;
use komainu_tests::faults::store::{corrupt_log, quarantined_stores, truncate_log};
use komainu_tests::{TestBed, TestCpuDemand};

use crate::pair::fixture::{administrator, cut_power, force_standalone_mode, wait_for_state};

/// The port of the service that is added last.
const SHOP_PORT: u16 = 8081;
/// How long nodes are watched while they must wait. A cluster whose members all run recovers
/// sooner.
const WAITING_OBSERVATION_TIME: Duration = Duration::from_secs(7);

/// Starts three nodes, adds a user and a service, and cuts the power.
fn cluster_after_a_power_failure() -> TestBed {
    let mut bed = TestBed::start_web_cluster(TestCpuDemand::MostlyIdle);
    let admin = administrator(&bed, "lb1");
    admin.add_user("alice").unwrap();
    admin.add_service("shop", SHOP_PORT).unwrap();
    wait_for_latest_state(&bed);
    cut_power(&mut bed);
    bed
}

#[track_caller]
fn wait_for_latest_state(bed: &TestBed) {
    wait_for_state(bed, &["web", "shop", "alice"], &[]);
    bed.vip_probe(SHOP_PORT).wait_until_served();
}

/// Starts nodes, and waits until each of them has found that its store is damaged.
fn start_with_damaged_stores(bed: &mut TestBed, nodes: &[&str]) {
    let count = |bed: &TestBed, node: &str| quarantined_stores(&bed.cluster, node).unwrap().len();
    let counts_before: Vec<usize> = nodes.iter().map(|node| count(bed, node)).collect();
    nodes.iter().for_each(|node| boot(&mut bed.cluster, node).unwrap());
    for (node, before) in nodes.iter().zip(counts_before) {
        bed.cluster.wait_for_status(node, "the node to start", CLUSTER_STATE_WAIT_TIMEOUT, |_| true).unwrap();
        assert_eq!(count(bed, node), before + 1, "{node} should have moved its store aside");
    }
}

/// Regression test: the two nodes founded an empty cluster, and `status` advised moving the only
/// good store aside.
#[test]
fn nodes_with_damaged_stores_wait_for_the_node_with_the_intact_store() {
    let mut bed = cluster_after_a_power_failure();
    let damaged = ["lb1", "wit"];
    damaged.iter().for_each(|node| corrupt_log(&bed.cluster, node, 1).unwrap());
    start_with_damaged_stores(&mut bed, &damaged);
    let leader = wait_for("a leader", WAITING_OBSERVATION_TIME, || {
        let leader = damaged.iter().find_map(|node| bed.cluster.status(node).unwrap().cluster.leader);
        leader.ok_or_else(String::new)
    });
    assert!(leader.is_err(), "the nodes with damaged stores formed a cluster, led by node {leader:?}");

    boot(&mut bed.cluster, "lb2").unwrap();
    bed.cluster.wait_until_cluster_formed(CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
    wait_for_latest_state(&bed);
}

/// Regression test: the nodes founded an empty cluster.
#[test]
fn cluster_recovers_its_last_state_when_every_log_is_truncated() {
    let mut bed = cluster_after_a_power_failure();
    let nodes = ["lb1", "lb2", "wit"];
    nodes.iter().for_each(|node| truncate_log(&bed.cluster, node, 20).unwrap());
    start_with_damaged_stores(&mut bed, &nodes);
    bed.cluster.wait_until_cluster_formed(CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
    wait_for_latest_state(&bed);

    // If the other machines never return, an administrator can force one node to recover alone.
    cut_power(&mut bed);
    corrupt_log(&bed.cluster, "lb2", 1).unwrap();
    start_with_damaged_stores(&mut bed, &["lb2"]);
    force_standalone_mode(&bed, "lb2");
    wait_for_latest_state(&bed);
}
