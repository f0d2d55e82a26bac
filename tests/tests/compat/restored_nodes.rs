//! Nodes that are restored from an old backup, and cloned nodes.

use std::path::Path;

use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, NodeSpec, wait_for};
use komainu_lab::topology::StandardTopology;
use komainu_tests::{TestBed, TestCpuDemand, toml_with_extra_service};

use super::wait_for_warning;

fn copy_directory(from: &Path, to: &Path) {
    let _ = std::fs::remove_dir_all(to);
    std::fs::create_dir_all(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap().flatten() {
        let (path, target) = (entry.path(), to.join(entry.file_name()));
        if path.is_dir() { copy_directory(&path, &target) } else { _ = std::fs::copy(&path, target).unwrap() }
    }
}

/// Applies `times` different configurations so that the nodes' Raft stores grow.
fn apply_config_changes(bed: &TestBed, node: &str, times: u16) {
    for n in 0..times {
        let document = toml_with_extra_service(&bed.cluster.lab, |s| s.address.set_port(8100 + n));
        bed.cluster.try_apply_config(node, &document).unwrap().require_success("apply").unwrap();
    }
}

/// Dropping the `TestBed` asserts that two nodes never answered for a VIP at the same time.
#[test]
fn node_detects_a_restored_data_directory_and_rejoins() {
    let mut bed = TestBed::start_web_cluster(TestCpuDemand::Shared);
    let owner = bed.wait_for_owner();
    let standby = bed.other_balancer(&owner);
    let backup = bed.cluster.lab.dir().join("backup");
    bed.cluster.sigkill(&owner);
    copy_directory(bed.cluster.data_dir_path(&owner), &backup);
    assert_eq!(bed.wait_for_owner_other_than(&owner), standby);
    bed.cluster.start(&owner).unwrap();
    bed.cluster.wait_until_cluster_formed(CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
    apply_config_changes(&bed, &standby, 5);
    // Wait until this node has applied the changes. It may lag behind, because the other two nodes
    // can commit them without it.
    let applied = bed.cluster.status(&standby).unwrap().cluster.revision;
    bed.cluster
        .wait_for_status(&owner, "the changes to arrive", CLUSTER_STATE_WAIT_TIMEOUT, |s| {
            s.cluster.revision >= applied
        })
        .unwrap();
    bed.cluster.sigkill(&owner);
    copy_directory(&backup, bed.cluster.data_dir_path(&owner));
    bed.cluster.start(&owner).unwrap();
    bed.cluster
        .wait_for_log_line(&owner, &["restored to an earlier state"], CLUSTER_STATE_WAIT_TIMEOUT)
        .unwrap();
    bed.cluster.wait_until_cluster_formed(CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
    let revision = bed.cluster.status(&standby).unwrap().cluster.revision;
    bed.cluster
        .wait_for_status(
            &owner,
            "the restored node to reach the latest revision",
            CLUSTER_STATE_WAIT_TIMEOUT,
            |s| s.cluster.revision == revision,
        )
        .unwrap();
}

/// The clone runs at the same time as the original node, with its own IP address.
#[test]
fn cloned_node_is_reported_and_neither_votes_nor_owns_a_group() {
    let mut bed = TestBed::new_stopped(
        TestCpuDemand::Shared,
        StandardTopology { balancer_count: 3, ..StandardTopology::default() },
    );
    let peers = |bed: &TestBed, except: &str| -> Vec<(String, u64)> {
        let all = bed.cluster.node_names().into_iter().filter(|n| n != "lb3" && n != except);
        all.map(|name| {
            (name.clone(), ["lb1", "lb2", "wit"].iter().position(|n| **n == name).unwrap() as u64 + 1)
        })
        .collect()
    };
    // Three nodes form the cluster. The third balancer's host is reserved for the clone.
    for (host, id) in [("lb1", 1), ("lb2", 2), ("wit", 3), ("lb3", 1)] {
        let peers = peers(&bed, if host == "lb3" { "lb1" } else { host });
        let (host, witness) = (host.to_owned(), host == "wit");
        bed.cluster
            .add_node(&NodeSpec { host, id, is_witness: witness, peers, extra_toml: String::new() })
            .unwrap();
    }
    for node in ["lb1", "lb2", "wit"] {
        bed.cluster.start(node).unwrap();
    }
    bed.cluster.wait_until_cluster_formed(CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
    bed.cluster.apply_config("lb1", &komainu_tests::standard_web_cluster_config(&bed.cluster.lab)).unwrap();
    bed.wait_for_owner();
    // Copy the Raft store while its node is down, so that the copy is consistent like a disk
    // snapshot.
    bed.cluster.sigkill("lb1");
    let (from, to) =
        (bed.cluster.data_dir_path("lb1").to_owned(), bed.cluster.data_dir_path("lb3").to_owned());
    copy_directory(&from, &to);
    bed.cluster.start("lb1").unwrap();
    bed.cluster.wait_until_cluster_formed(CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
    let owner = bed.wait_for_owner();
    bed.cluster.start("lb3").unwrap();
    wait_for_warning(&bed, "lb3", "node_superseded");
    let report = wait_for_warning(&bed, "lb2", "duplicate_node_id");
    assert!(report.contains(&bed.cluster.cluster_address("lb3").to_string()), "{report}");
    // The original cluster keeps working, even when it has to elect a new leader.
    bed.cluster.sigkill(&owner);
    let other = if owner == "lb1" { "lb2" } else { "lb1" };
    wait_for("the other balancer to own the group", CLUSTER_STATE_WAIT_TIMEOUT, || {
        match bed.cluster.status("wit") {
            Ok(status) if status.owner(komainu_tests::GROUP_NAME) == Some(other) => Ok(()),
            seen => Err(format!("{seen:?}")),
        }
    })
    .unwrap();
}
