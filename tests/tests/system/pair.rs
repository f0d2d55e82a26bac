//! Two balancers without a witness: when a node enters standalone mode, when it waits, and how the
//! two rejoin.

mod address_lists;
mod conflicts;
mod double_faults;
pub mod fixture;
mod newer_state;
mod rejoining;

use std::time::{Duration, Instant};

use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, wait_for};
use komainu_lab::topology::{CLUSTER_SEGMENT, SERVICE_SEGMENT};
use komainu_lab::vip_monitor::VipClaimLog;
use komainu_tests::fixtures::pair::{
    apply_service_named_for_node, has_service, start_pair, start_pair_with_timing, wait_for_standalone_mode,
};
use komainu_tests::{GROUP_NAME, LONG_LEASE_AND_ELECTION_TOML, PEER_EXITED_LOG_MESSAGE, TestBed, vip};

/// A wait that is longer than a node takes to enter standalone mode automatically.
const STANDALONE_MODE_WAIT: Duration = Duration::from_secs(2);
/// Time limit for ending a split brain once the two nodes exchange heartbeats again.
const MAX_SPLIT_BRAIN_DURATION: Duration = Duration::from_secs(1);

/// Partitions the two balancers on the given networks.
fn partition_balancers(bed: &TestBed, networks: &[&str]) {
    networks.iter().for_each(|n| bed.cluster.lab.partition("lb1", "lb2", n).unwrap());
}

fn heal_partition(bed: &TestBed, networks: &[&str]) {
    networks.iter().for_each(|n| bed.cluster.lab.heal_partition("lb1", "lb2", n).unwrap());
}

/// Regression test: the surviving node of a pair hung after a restart. Its configuration file
/// listed a witness that had not joined yet, so the file no longer described a pair. The node
/// therefore never ran a VIP probe, but still waited for the probe's result.
#[test]
fn restarted_survivor_becomes_leader_although_its_config_lists_a_third_node() {
    let mut bed = start_pair("availability");
    let owner = bed.wait_for_owner();
    let other = bed.other_balancer(&owner);
    assert!(bed.cluster.terminate(&other, CLUSTER_STATE_WAIT_TIMEOUT).unwrap().success());
    wait_for_standalone_mode(&bed, &owner, true);
    assert!(bed.cluster.terminate(&owner, CLUSTER_STATE_WAIT_TIMEOUT).unwrap().success());
    let file = bed.cluster.node_file_path(&owner).to_owned();
    let text = std::fs::read_to_string(&file).unwrap();
    let third = "[[cluster.peer]]\nid = 9\naddress = \"10.254.254.9:7800\"\n";
    std::fs::write(&file, format!("{text}\n{third}")).unwrap();
    bed.cluster.start(&owner).unwrap();
    bed.cluster
        .wait_for_status(&owner, "the node to have a leader", CLUSTER_STATE_WAIT_TIMEOUT, |s| {
            s.cluster.leader.is_some()
        })
        .unwrap();
    assert!(bed.start_udp_stream().wait_for_replies(100, CLUSTER_STATE_WAIT_TIMEOUT));
}

/// Regression test: after the cluster key was changed on only one node, each node saw the other as
/// unreachable, with no explanation. Once both had entered standalone mode, both answered for the
/// VIP permanently.
#[test]
fn nodes_with_different_keys_never_both_serve_and_report_the_mismatch() {
    let mut bed = start_pair("availability");
    let first = bed.wait_for_owner();
    let second = bed.other_balancer(&first);
    assert!(bed.cluster.terminate(&second, CLUSTER_STATE_WAIT_TIMEOUT).unwrap().success());
    let file = bed.cluster.node_file_path(&second).to_owned();
    let key = file.with_extension("key").display().to_string();
    bed.cluster
        .run_offline_cli_command(&second, &["keygen", "--output", &key])
        .unwrap()
        .require_success("keygen")
        .unwrap();
    let text = std::fs::read_to_string(&file).unwrap();
    let changed = text.lines().map(|line| match line.starts_with("secret_file") {
        true => format!("secret_file = \"{key}\"\n"),
        false => format!("{line}\n"),
    });
    std::fs::write(&file, changed.collect::<String>()).unwrap();
    bed.cluster.start(&second).unwrap();
    let wait_for_warning = |bed: &TestBed, node: &str, what: &str| {
        let has = |s: &komainu_lab::cluster::Status| s.has_warning(what);
        bed.cluster.wait_for_status(node, what, CLUSTER_STATE_WAIT_TIMEOUT, has).unwrap();
    };
    wait_for_warning(&bed, &first, "secret_mismatch");
    wait_for_warning(&bed, &second, "secret_mismatch");

    assert!(bed.cluster.terminate(&first, CLUSTER_STATE_WAIT_TIMEOUT).unwrap().success());
    wait_for_standalone_mode(&bed, &second, true);
    let stream = bed.start_udp_stream();
    assert!(stream.wait_for_replies(100, CLUSTER_STATE_WAIT_TIMEOUT), "{:?}", stream.report());
    bed.cluster.start(&first).unwrap();
    wait_for_warning(&bed, &first, "standalone_conflict");
    assert!(bed.cluster.status(&first).unwrap().cluster.leader.is_none(), "both nodes are leaders");
    assert!(stream.wait_for_replies(300, CLUSTER_STATE_WAIT_TIMEOUT), "{:?}", stream.report());
    drop(stream);
    // When the active node stops answering for the VIP, the waiting node takes over.
    assert!(bed.cluster.terminate(&second, CLUSTER_STATE_WAIT_TIMEOUT).unwrap().success());
    bed.cluster
        .wait_for_status(&first, "the node to have a leader", CLUSTER_STATE_WAIT_TIMEOUT, |s| {
            s.cluster.leader.is_some()
        })
        .unwrap();
    assert!(bed.start_udp_stream().wait_for_replies(100, CLUSTER_STATE_WAIT_TIMEOUT));
}

/// Regression test: a node that was stopped for maintenance did not notify its peer. The peer had
/// to assume that the node might be alive, and waited without a lease. This test uses leases and
/// election timeouts of several seconds to make such a wait visible.
#[test]
fn owner_does_not_wait_for_a_gracefully_stopped_standby() {
    let mut bed = start_pair_with_timing("availability", LONG_LEASE_AND_ELECTION_TOML);
    let owner = bed.wait_for_owner();
    let other = bed.other_balancer(&owner);
    let stream = bed.start_udp_stream();
    let ended = Instant::now();
    assert!(bed.cluster.terminate(&other, CLUSTER_STATE_WAIT_TIMEOUT).unwrap().success());
    wait_for_standalone_mode(&bed, &owner, true);
    bed.cluster.wait_for_log_line(&owner, &[PEER_EXITED_LOG_MESSAGE], CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
    // Wait for 2000 replies, which takes two seconds. The lease that the owner held when its peer
    // stopped has expired by then.
    assert!(stream.wait_for_replies(2000, CLUSTER_STATE_WAIT_TIMEOUT), "{:?}", stream.report());
    let gap = stream.stop().longest_packet_loss_after(ended);
    println!("longest gap {gap:?}");
    assert!(gap < Duration::from_secs(1), "the owner waited for its peer's vote promise: {gap:?}");
    bed.cluster.start(&other).unwrap();
    bed.cluster.wait_until_cluster_formed(CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
    wait_for_standalone_mode(&bed, &owner, false);
    assert_eq!(bed.wait_for_owner(), owner);
}

#[test]
fn cluster_network_partition_alone_causes_no_failover() {
    let bed = start_pair("availability");
    let owner = bed.wait_for_owner();
    let stream = bed.start_udp_stream();
    let begun = Instant::now();
    partition_balancers(&bed, &[CLUSTER_SEGMENT]);
    std::thread::sleep(STANDALONE_MODE_WAIT);
    assert!(stream.wait_for_replies(300, CLUSTER_STATE_WAIT_TIMEOUT), "{:?}", stream.report());
    for node in ["lb1", "lb2"] {
        assert!(!bed.cluster.status(node).unwrap().cluster.solo, "{node}");
    }
    let other = bed.other_balancer(&owner);
    assert_eq!(bed.vip_claims().count_claims_since(&other, begun), 0);
    println!("longest gap {:?}", stream.stop().longest_packet_loss_after(begun));
    heal_partition(&bed, &[CLUSTER_SEGMENT]);
    bed.cluster.wait_until_cluster_formed(CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
    assert_eq!(bed.wait_for_owner(), owner);
}

#[test]
fn split_brain_ends_within_a_second_and_no_change_is_lost() {
    let mut bed = start_pair("availability");
    partition_balancers(&bed, &[CLUSTER_SEGMENT, SERVICE_SEGMENT]);
    wait_for_standalone_mode(&bed, "lb1", true);
    wait_for_standalone_mode(&bed, "lb2", true);
    let services = ["lb1", "lb2"].map(|node| apply_service_named_for_node(&bed, node));
    for node in ["lb1", "lb2"] {
        wait_for("both nodes to answer for the VIP", CLUSTER_STATE_WAIT_TIMEOUT, || {
            let since = Instant::now() - Duration::from_millis(200);
            bed.vip_claims()
                .first_claim_since(node, since)
                .map(drop)
                .ok_or_else(|| format!("{node} does not answer"))
        })
        .unwrap();
    }
    let healed = Instant::now();
    heal_partition(&bed, &[SERVICE_SEGMENT, CLUSTER_SEGMENT]);
    bed.cluster.wait_until_cluster_formed(CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
    let winner = bed.wait_for_owner();
    let loser = bed.other_balancer(&winner);
    wait_for_standalone_mode(&bed, &winner, false);

    // The node that loses the split brain resolution must soon stop answering for the VIP, and the
    // winning node must announce the VIP.
    let claim_log: VipClaimLog = bed.stop_vip_monitor();
    let last = claim_log
        .last_claim_by_host(&loser)
        .expect("the losing node should have answered during the partition")
        .received_at;
    println!(
        "{loser} stopped answering {:?} after the partition ended",
        last.saturating_duration_since(healed)
    );
    assert!(
        last <= healed + MAX_SPLIT_BRAIN_DURATION,
        "{}",
        claim_log.format_vip_claims_around(last, Duration::from_millis(50))
    );
    let announced = claim_log
        .announcements(&winner, vip(0))
        .iter()
        .any(|c| c.received_at >= healed && c.received_at <= healed + MAX_SPLIT_BRAIN_DURATION);
    assert!(announced, "{winner} did not announce the VIP");

    // The changes made on the losing node are kept and reported, and can be restored.
    let mine = usize::from(loser == "lb2");
    bed.cluster
        .wait_for_status(&loser, "a warning about the conflict", CLUSTER_STATE_WAIT_TIMEOUT, |s| {
            s.has_warning("state_conflict")
        })
        .unwrap();
    assert!(!has_service(&bed, &loser, &services[mine]) && has_service(&bed, &winner, &services[1 - mine]));
    bed.cluster.cli_expect_success(&loser, &["conflict", "--restore", "--yes"]).unwrap();
    assert!(has_service(&bed, &loser, &services[mine]));
    assert_eq!(bed.wait_for_owner(), winner);
}

#[test]
fn survivor_under_the_safety_policy_serves_only_after_the_force_command() {
    let mut bed = start_pair("safety");
    // After a graceful shutdown of either node, the other can safely enter standalone mode.
    for stops_owner in [true, false] {
        let owner = bed.wait_for_owner();
        let other = bed.other_balancer(&owner);
        let (stopped, stays) = if stops_owner { (owner, other) } else { (other, owner) };
        assert!(bed.cluster.terminate(&stopped, CLUSTER_STATE_WAIT_TIMEOUT).unwrap().success());
        wait_for_standalone_mode(&bed, &stays, true);
        assert!(bed.start_udp_stream().wait_for_replies(100, CLUSTER_STATE_WAIT_TIMEOUT));
        bed.cluster.start(&stopped).unwrap();
        bed.cluster.wait_until_cluster_formed(CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
        wait_for_standalone_mode(&bed, &stays, false);
    }
    let owner = bed.wait_for_owner();
    let other = bed.other_balancer(&owner);
    assert_eq!(bed.cluster.status(&other).unwrap().cluster.quorum, "pair-safety");
    let died = bed.cluster.sigkill(&owner);
    bed.cluster
        .wait_for_status(
            &other,
            "the survivor's warning that it is waiting",
            CLUSTER_STATE_WAIT_TIMEOUT,
            |s| s.has_warning("peer_lost_waiting"),
        )
        .unwrap();
    std::thread::sleep(STANDALONE_MODE_WAIT.saturating_sub(died.elapsed()));
    assert_eq!(bed.vip_claims().count_claims_since(&other, died), 0);

    let refused = bed.cluster.run_cli_on_node(&other, &["node", "force"]).unwrap();
    assert!(
        !refused.status.success()
            && refused.stderr.contains("risk:")
            && refused.stderr.contains("nothing was done"),
        "{refused:?}"
    );
    assert!(!bed.cluster.status(&other).unwrap().cluster.solo);
    bed.cluster.cli_expect_success(&other, &["node", "force", "--yes"]).unwrap();
    wait_for_standalone_mode(&bed, &other, true);
    assert!(bed.start_udp_stream().wait_for_replies(100, CLUSTER_STATE_WAIT_TIMEOUT));
    let again = bed.cluster.run_cli_on_node(&other, &["node", "force", "--yes"]).unwrap();
    assert!(again.stderr.contains("is already the only voter"), "{again:?}");

    bed.cluster.start(&owner).unwrap();
    bed.cluster.wait_until_cluster_formed(CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
    wait_for_standalone_mode(&bed, &other, false);
    assert_eq!(bed.cluster.wait_for_owner(GROUP_NAME, CLUSTER_STATE_WAIT_TIMEOUT).unwrap(), other);
}
