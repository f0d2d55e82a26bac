//! A pair that must change its owner or its leader while it already has another fault.

use komainu_lab::cluster::CLUSTER_STATE_WAIT_TIMEOUT;
use komainu_lab::topology::CLUSTER_SEGMENT;
use komainu_tests::faults::disk::SmallDisk;
use komainu_tests::{GROUP_NAME, TestBed, standard_web_cluster_config};

use super::fixture::unstarted_pair;
use super::partition_balancers;

/// Waits until `node` is the leader and holds the group's lease, and checks that it keeps serving
/// for longer than a lease of an earlier term could last.
fn assert_leads_and_serves(bed: &TestBed, node: &str, is_standalone: bool) {
    let what = format!("{node} to lead and hold the lease");
    bed.cluster
        .wait_for_status(node, &what, CLUSTER_STATE_WAIT_TIMEOUT, |s| {
            s.cluster.leader == Some(s.node.id)
                && s.cluster.solo == is_standalone
                && s.group(GROUP_NAME).is_some_and(|group| group.lease_left_ms > 0)
        })
        .unwrap();
    std::thread::sleep(std::time::Duration::from_millis(1500));
    let stream = bed.start_udp_stream();
    assert!(stream.wait_for_replies(100, CLUSTER_STATE_WAIT_TIMEOUT), "{:?}", stream.report());
}

#[test]
fn group_is_served_after_a_switchover_without_the_cluster_network() {
    let mut bed = unstarted_pair();
    let owner = bed.form_cluster(standard_web_cluster_config);
    assert_leads_and_serves(&bed, &owner, false);
    let standby = bed.other_balancer(&owner);
    partition_balancers(&bed, &[CLUSTER_SEGMENT]);
    bed.cluster.cli_expect_success(&owner, &["switchover", GROUP_NAME, "--to", &standby]).unwrap();
    assert_leads_and_serves(&bed, &standby, false);
}

#[test]
fn standby_with_a_full_disk_takes_over() {
    let mut bed = unstarted_pair();
    let disks = ["lb1", "lb2"].map(|node| SmallDisk::mount(bed.cluster.data_dir_path(node)));
    let owner = bed.form_cluster(standard_web_cluster_config);
    let standby = bed.other_balancer(&owner);
    disks.iter().for_each(SmallDisk::fill);
    bed.cluster.kill_daemon_and_monitor(&owner);
    assert_leads_and_serves(&bed, &standby, true);
}
