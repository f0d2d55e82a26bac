//! Shared steps of the tests in which a cluster suffers several faults.

use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, wait_for};
use komainu_lab::topology::{CLUSTER_SEGMENT, SERVICE_SEGMENT, StandardTopology};
use komainu_tests::chaos::administrator::Administrator;
use komainu_tests::faults::Fault;
use komainu_tests::{TestBed, TestCpuDemand, standard_web_cluster_config};

use super::{heal_partition, partition_balancers, wait_for_standalone_mode};
use crate::readiness::fixture::LONG_LEASE_TIMING_TOML;

/// Returns a pair whose long leases survive a busy machine.
pub fn unstarted_pair() -> TestBed {
    let topology = StandardTopology { balancer_count: 2, has_witness: false, ..StandardTopology::default() };
    let bed = TestBed::new_stopped(TestCpuDemand::MostlyIdle, topology);
    let gateway = format!("gateway = \"{}\"", bed.client().ipv4_address(SERVICE_SEGMENT));
    for node in ["lb1", "lb2"] {
        bed.cluster.append_node_config(node, LONG_LEASE_TIMING_TOML).unwrap();
        bed.cluster.append_to_config_table(node, "service", &gateway).unwrap();
    }
    bed
}

/// Starts a pair in which both nodes know `users`.
pub fn start_pair_with_users(users: &[&str]) -> TestBed {
    let mut bed = unstarted_pair();
    bed.form_cluster(standard_web_cluster_config);
    users.iter().for_each(|user| administrator(&bed, "lb1").add_user(user).unwrap());
    wait_for_state(&bed, users, &[]);
    bed
}

pub fn administrator(bed: &TestBed, node: &str) -> Administrator {
    Administrator::new(&bed.cluster, node)
}

/// Waits until `node` leads in standalone mode, and returns its term.
pub fn wait_for_standalone_term(bed: &TestBed, node: &str) -> u64 {
    wait_for_standalone_mode(bed, node, true);
    bed.cluster.status(node).unwrap().cluster.term
}

/// Partitions the pair on every network, and waits until both nodes are in standalone mode. Returns
/// the node that will lead after the partition, and the node that will rejoin.
pub fn split_pair(bed: &mut TestBed) -> [&'static str; 2] {
    // Both nodes own the VIP during this partition, as `pair = "availability"` allows.
    bed.stop_vip_monitor().assert_one_owner();
    partition_balancers(bed, &[CLUSTER_SEGMENT, SERVICE_SEGMENT]);
    let [lb1, lb2] = ["lb1", "lb2"].map(|node| wait_for_standalone_term(bed, node));
    if lb1 > lb2 { ["lb1", "lb2"] } else { ["lb2", "lb1"] }
}

/// Ends the partition of [`split_pair`], and waits until both nodes are voters.
pub fn reunite_pair(bed: &TestBed) {
    heal_partition(bed, &[CLUSTER_SEGMENT, SERVICE_SEGMENT]);
    bed.cluster.wait_until_cluster_formed(CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
}

/// Cuts the power of all nodes at once.
pub fn cut_power(bed: &mut TestBed) {
    Fault::PowerLoss(bed.cluster.node_names()).inject(&mut bed.cluster).unwrap();
}

/// Waits until every running node lists the services, users and certificates in `present`, and none
/// of those in `absent`.
#[track_caller]
pub fn wait_for_state(bed: &TestBed, present: &[&str], absent: &[&str]) {
    for node in bed.cluster.running_nodes() {
        let what = format!("{node} to list {present:?} and not {absent:?}");
        wait_for(&what, CLUSTER_STATE_WAIT_TIMEOUT, || {
            let names = administrator(bed, &node).active_names().map_err(|e| format!("{e:#}"))?;
            let is_expected =
                present.iter().all(|n| names.contains(*n)) && !absent.iter().any(|n| names.contains(*n));
            if is_expected { Ok(()) } else { Err(format!("{names:?}")) }
        })
        .unwrap();
    }
}

/// Asserts that no running node keeps a second state or warns about one.
#[track_caller]
pub fn assert_no_conflict(bed: &TestBed) {
    for node in bed.cluster.running_nodes() {
        let status = bed.cluster.status(&node).unwrap();
        let warns = status.has_warning("state_conflict") || status.has_warning("changes_set_aside");
        assert!(!warns, "{node}: {:?}", status.warnings);
        assert_eq!(administrator(bed, &node).conflicts().unwrap(), [], "{node}");
    }
}

/// Repeats `node force` until the node accepts it. A node rejects the command until its peers have
/// been unreachable for some time.
#[track_caller]
pub fn force_standalone_mode(bed: &TestBed, node: &str) {
    wait_for(&format!("{node} to accept node force"), CLUSTER_STATE_WAIT_TIMEOUT, || {
        bed.cluster.cli_expect_success(node, &["node", "force", "--yes"]).map_err(|e| e.to_string())
    })
    .unwrap();
}
