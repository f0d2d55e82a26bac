//! Only one node of a pair has the administrators' latest changes, or the only remaining state. That
//! state must survive, whichever node leads.

use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, Status};
use komainu_lab::standard::HTTP_PORT;
use komainu_lab::topology::{CLUSTER_SEGMENT, SERVICE_SEGMENT};
use komainu_tests::faults::boot;
use komainu_tests::faults::store::{revert_to_snapshot, take_snapshot};
use komainu_tests::nftables::load_nftables_rules;
use komainu_tests::pki::CertificateAuthority;
use komainu_tests::{TestBed, standard_web_cluster_config};

use super::fixture::{
    administrator, assert_no_conflict, cut_power, force_standalone_mode, reunite_pair, split_pair,
    start_pair_with_users, unstarted_pair, wait_for_standalone_term, wait_for_state,
};
use super::{partition_balancers, wait_for_standalone_mode};
use crate::console::CONSOLE_PORT;

/// The port of the service that only the newer state has.
const SHOP_PORT: u16 = 8081;

/// Regression test: the outdated node won by the parity of its term. The survivor's service and
/// user vanished, and a removed administrator returned.
#[test]
fn changes_of_the_survivor_remain_when_the_outdated_node_boots_first() {
    let mut bed = start_pair_with_users(&["alice"]);
    // lb1 starts timelines in even terms and lb2 in odd terms. The node that matches the current
    // term therefore starts the higher timeline.
    let is_even = bed.cluster.status("lb1").unwrap().cluster.term.is_multiple_of(2);
    let [outdated, survivor] = if is_even { ["lb1", "lb2"] } else { ["lb2", "lb1"] };
    bed.cluster.kill_daemon_and_monitor(outdated);
    let survivor_term = wait_for_standalone_term(&bed, survivor);
    let admin = administrator(&bed, survivor);
    admin.add_service("shop", SHOP_PORT).unwrap();
    admin.add_user("bob").unwrap();
    admin.remove_user("alice").unwrap();
    let disabled = bed.cluster.cli_expect_success(survivor, &["backend", "disable", "web/be2"]).unwrap();
    assert!(disabled.stderr.contains("no other node has the change"), "{disabled:?}");
    bed.vip_probe(SHOP_PORT).wait_until_served();

    cut_power(&mut bed);
    boot(&mut bed.cluster, outdated).unwrap();
    let outdated_term = wait_for_standalone_term(&bed, outdated);
    assert!(outdated_term > survivor_term, "the outdated node should have the higher timeline");
    boot(&mut bed.cluster, survivor).unwrap();
    bed.cluster.wait_until_cluster_formed(CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
    wait_for_state(&bed, &["shop", "bob"], &["alice"]);
    bed.vip_probe(SHOP_PORT).wait_until_served();
    assert_no_conflict(&bed);
}

/// Regression test: the newer service vanished without a copy, and the cluster reported "healthy".
#[test]
fn newer_service_remains_when_a_node_boots_first_from_an_old_snapshot() {
    let mut bed = start_pair_with_users(&[]);
    take_snapshot(&bed.cluster, "lb2").unwrap();
    administrator(&bed, "lb1").add_service("shop", SHOP_PORT).unwrap();
    bed.vip_probe(SHOP_PORT).wait_until_served();

    cut_power(&mut bed);
    revert_to_snapshot(&bed.cluster, "lb2").unwrap();
    boot(&mut bed.cluster, "lb2").unwrap();
    wait_for_standalone_mode(&bed, "lb2", true);
    wait_for_state(&bed, &["web"], &["shop"]);
    boot(&mut bed.cluster, "lb1").unwrap();
    bed.cluster.wait_until_cluster_formed(CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
    wait_for_state(&bed, &["web", "shop"], &[]);
    bed.vip_probe(SHOP_PORT).wait_until_served();
    assert_no_conflict(&bed);
}

/// Regression test: certificates and users did not count as changes, so they vanished without a
/// warning.
#[test]
fn certificate_and_user_removal_on_the_rejoining_node_are_adopted() {
    let mut bed = start_pair_with_users(&["alice", "bob"]);
    let [_, rejoining] = split_pair(&mut bed);
    let admin = administrator(&bed, rejoining);
    admin.add_certificate("shop", &CertificateAuthority::new("shop CA")).unwrap();
    admin.remove_user("alice").unwrap();

    reunite_pair(&bed);
    wait_for_state(&bed, &["shop", "bob"], &["alice"]);
    bed.vip_probe(HTTP_PORT).wait_until_served();
    assert_no_conflict(&bed);
}

/// Restarts the standby while the cluster network is down, and then kills the owner. The standby
/// hears the owner's new timeline on the service network, but cannot fetch the owner's state.
/// Returns the standby's name.
fn kill_owner_while_the_standby_rejoins(policy: &str) -> (TestBed, String) {
    let mut bed = unstarted_pair();
    for node in ["lb1", "lb2"] {
        bed.cluster.append_to_config_table(node, "cluster", &format!("pair = \"{policy}\"")).unwrap();
    }
    let owner = bed.form_cluster(standard_web_cluster_config);
    let standby = bed.other_balancer(&owner);
    partition_balancers(&bed, &[CLUSTER_SEGMENT]);
    assert!(bed.cluster.terminate(&standby, CLUSTER_STATE_WAIT_TIMEOUT).unwrap().success());
    wait_for_standalone_mode(&bed, &owner, true);
    let hears_standby = |s: &Status| s.cluster.members.iter().any(|m| m.name == standby && m.alive);
    let limit = CLUSTER_STATE_WAIT_TIMEOUT;
    bed.cluster
        .wait_for_status(&owner, "the standby to be unreachable", limit, |s| !hears_standby(s))
        .unwrap();
    bed.cluster.start(&standby).unwrap();
    bed.cluster.wait_for_status(&owner, "the standby to start rejoining", limit, hears_standby).unwrap();
    bed.cluster.kill_daemon_and_monitor(&owner);
    (bed, standby)
}

/// Regression test: the standby erased its store before it had a replacement, and knew no service.
#[test]
fn rejoining_standby_takes_over_from_its_old_store() {
    let (bed, standby) = kill_owner_while_the_standby_rejoins("availability");
    wait_for_standalone_mode(&bed, &standby, true);
    bed.vip_probe(HTTP_PORT).wait_until_served();
}

#[test]
fn rejoining_standby_can_be_forced_to_serve_from_its_old_store() {
    let (bed, standby) = kill_owner_while_the_standby_rejoins("safety");
    force_standalone_mode(&bed, &standby);
    bed.vip_probe(HTTP_PORT).wait_until_served();
}

/// Regression test: an empty `console.crt` stopped a daemon whose store was damaged too, and a node
/// that could not receive the state advised admitting it again.
#[test]
fn node_with_emptied_files_starts_and_names_the_firewall_that_keeps_it_from_rejoining() {
    let mut bed = unstarted_pair();
    let listen = format!("{}:{CONSOLE_PORT}", bed.host("lb2").ipv4_address(SERVICE_SEGMENT));
    bed.cluster.append_node_config("lb2", &format!("[console]\nlisten = \"{listen}\"\n")).unwrap();
    bed.form_cluster(standard_web_cluster_config);
    let data_dir = bed.cluster.lab.dir().join("lb2/data");
    bed.cluster.kill_daemon_and_monitor("lb2");
    wait_for_standalone_mode(&bed, "lb1", true);
    for file in ["console.crt", "store/node", "store/log/db"] {
        std::fs::OpenOptions::new().write(true).truncate(true).open(data_dir.join(file)).unwrap();
    }
    let block_tcp = "table inet t { chain c { type filter hook input priority 0; meta l4proto tcp drop; }; }";
    load_nftables_rules(bed.host("lb2"), block_tcp).unwrap();
    bed.cluster.start("lb2").unwrap();
    let is_waiting = |s: &Status| s.has_warning("state_not_received");
    bed.cluster.wait_for_status("lb2", "state_not_received", CLUSTER_STATE_WAIT_TIMEOUT, is_waiting).unwrap();
    let text = bed.cluster.run_cli_on_node("lb2", &["status"]).unwrap().stdout;
    assert!(!text.contains("node join") && !text.contains("no services yet"), "{text}");
    assert!(!bed.cluster.status("lb2").unwrap().has_warning("listener_unavailable"), "{text}");

    load_nftables_rules(bed.host("lb2"), "delete table inet t").unwrap();
    bed.cluster.wait_until_cluster_formed(CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
    wait_for_state(&bed, &["web"], &[]);
}
