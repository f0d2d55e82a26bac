//! Each group goes to the balancer that has its networks, and stays where nothing would be gained.

use std::path::PathBuf;
use std::thread::sleep;
use std::time::{Duration, Instant};

use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, Status};
use komainu_lab::topology::SERVICE_SEGMENT;
use komainu_tests::nftables::load_nftables_rules;

use super::dmz::{BALANCERS, DMZ_SEGMENT, HTTP_PORTS, Site, dmz_vip, site_config};
use super::three_groups::{Cut, CutKind, RECOVERY_DEADLINE, ThreeGroups, all_cuts, groups};

const WARNING: &str = "network_unreachable";
/// A repaired balancer takes a group from a failing owner after its checks have passed for 5 s.
const SETTLING_TIME: Duration = Duration::from_secs(7);

/// Cuts the networks while the first of the balancers owns all groups, and checks the result.
fn check_cuts(fixture: &ThreeGroups, cuts: &[Cut], kind: CutKind) {
    let bed = &fixture.site.bed;
    fixture.move_groups_to(cuts[0].0);
    let before = fixture.epochs();
    fixture.set_cuts(cuts, kind, true);
    let outage = fixture.time_until_served(cuts, RECOVERY_DEADLINE).unwrap();
    for (node, network) in cuts {
        let subject = format!("{node} {}", bed.host(node).interface_on_segment(network).name);
        let is_named = |status: &Status| status.has_warning_for_subject(WARNING, &subject);
        bed.cluster.wait_for_status("wit", &subject, CLUSTER_STATE_WAIT_TIMEOUT, is_named).unwrap();
    }
    fixture.time_until_served(cuts, RECOVERY_DEADLINE - outage.min(RECOVERY_DEADLINE)).unwrap();
    let warnings = bed.cluster.status("wit").unwrap().warnings;
    assert!(warnings.iter().all(|warning| warning.code != "proxy_network_failed"), "{warnings:?}");
    fixture.set_cuts(cuts, kind, false);
    fixture.site.wait_for_warning("wit", WARNING, false);
    let after = fixture.epochs();
    println!("{kind:?} {cuts:?}: served after {outage:.1?}, epochs {before:?} to {after:?}");
    for (position, group) in groups().iter().enumerate() {
        // The LAN has no gateway, so its replies to remote clients would cross the service network.
        let is_used =
            |network| group.networks.contains(&network) || group.name == "lan" && network == SERVICE_SEGMENT;
        let is_shared = |network| BALANCERS.iter().all(|node| cuts.contains(&(*node, network)));
        if !cuts.iter().any(|&(node, network)| node == cuts[0].0 && is_used(network) && !is_shared(network)) {
            assert_eq!(after[position], before[position], "{} moved after {cuts:?}", group.name);
        }
    }
}

fn check_all_cuts(kind: CutKind) {
    let fixture = ThreeGroups::start("");
    for cuts in all_cuts() {
        sleep(SETTLING_TIME);
        check_cuts(&fixture, &cuts, kind);
    }
}

#[test]
#[ignore = "long"]
fn clients_are_served_after_any_one_or_two_lost_links() {
    check_all_cuts(CutKind::Link);
}

#[test]
#[ignore = "long"]
fn clients_are_served_after_any_one_or_two_cuts_behind_live_links() {
    check_all_cuts(CutKind::BehindLiveLink);
}

/// Prints the outages of a group with `gateways`. `KOMAINU_BIN` selects the release to compare with.
#[test]
#[ignore = "benchmark"]
fn compare_outage_after_the_loss_of_a_gateway() {
    let fixture = ThreeGroups::start("gateways = [\"10.79.0.1\", \"fd00:79::1\"]");
    let cuts = [("lb1", DMZ_SEGMENT)];
    for _ in 0..4 {
        sleep(SETTLING_TIME);
        fixture.move_groups_to("lb1");
        fixture.set_cuts(&cuts, CutKind::BehindLiveLink, true);
        println!("served after {:.1?}", fixture.time_until_served(&cuts, RECOVERY_DEADLINE).unwrap());
        fixture.set_cuts(&cuts, CutKind::BehindLiveLink, false);
    }
}

#[test]
#[ignore = "long"]
fn lost_link_moves_the_groups_to_and_from_release_0_9_0() {
    check_cuts_in_a_mixed_pair(10, &[(DMZ_SEGMENT, CutKind::Link)]);
}

#[test]
#[ignore = "long"]
fn every_cut_moves_the_groups_to_and_from_release_0_10_0() {
    let cuts = [
        (DMZ_SEGMENT, CutKind::Link),
        (DMZ_SEGMENT, CutKind::BehindLiveLink),
        (SERVICE_SEGMENT, CutKind::BehindLiveLink),
    ];
    check_cuts_in_a_mixed_pair(11, &cuts);
}

/// Applies each cut to both balancers in turn. One of them runs the release with this format.
fn check_cuts_in_a_mixed_pair(format: u8, cuts: &[(&'static str, CutKind)]) {
    let mut fixture = ThreeGroups::new();
    let bed = &mut fixture.site.bed;
    let old = PathBuf::from(format!("{}/../target/released/{format}/komainu", env!("CARGO_MANIFEST_DIR")));
    assert!(old.is_file(), "{} is missing: build it with tests/golden/build.sh", old.display());
    bed.cluster.set_node_binary("lb2", Some(old));
    bed.form_cluster(|lab| super::three_groups::cluster_config(lab, ""));
    for &(network, kind) in cuts {
        for node in BALANCERS {
            sleep(SETTLING_TIME);
            fixture.move_groups_to(node);
            let cut = [(node, network)];
            fixture.set_cuts(&cut, kind, true);
            let outage = fixture.time_until_served(&cut, RECOVERY_DEADLINE).unwrap();
            println!("{kind:?} {cut:?}: served after {outage:.1?}");
            fixture.set_cuts(&cut, kind, false);
        }
    }
}

#[test]
fn only_the_group_of_a_lost_vlan_moves() {
    check_cuts(&ThreeGroups::start(""), &[("lb1", DMZ_SEGMENT)], CutKind::BehindLiveLink);
}

#[test]
fn groups_are_divided_if_each_balancer_lacks_another_link() {
    check_cuts(&ThreeGroups::start(""), &[("lb1", DMZ_SEGMENT), ("lb2", SERVICE_SEGMENT)], CutKind::Link);
}

#[test]
fn groups_leave_a_service_interface_that_is_set_down_also_after_a_cold_start() {
    let mut fixture = ThreeGroups::start("");
    fixture.move_groups_to("lb1");
    let cuts = [("lb1", SERVICE_SEGMENT)];
    for (node, network) in cuts {
        fixture.site.bed.host(node).set_link_up(network, false).unwrap();
    }
    fixture.time_until_served(&cuts, RECOVERY_DEADLINE).unwrap();
    restart_all(&mut fixture);
    fixture.time_until_served(&cuts, CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
}

fn restart_all(fixture: &mut ThreeGroups) {
    let cluster = &mut fixture.site.bed.cluster;
    for node in cluster.node_names() {
        cluster.sigkill(&node);
    }
    cluster.start_all().unwrap();
}

#[test]
fn client_shows_which_balancer_has_lost_a_network_without_a_gateway() {
    let site = Site::start("");
    site.bed.cluster.lab.unplug_cable("fw", DMZ_SEGMENT).unwrap();
    for family in [0, 1] {
        let owner = site.bed.wait_for_owner();
        let to = (dmz_vip(family), HTTP_PORTS[0]).into();
        site.vip_probe("peer", to).wait_until_served();
        site.bed.cluster.lab.block_switch_port(&owner, DMZ_SEGMENT).unwrap();
        let began = Instant::now();
        site.vip_probe("peer", to).wait_until_served();
        assert!(began.elapsed() < RECOVERY_DEADLINE, "{:?}", began.elapsed());
        site.bed.cluster.lab.unblock_switch_port(&owner, DMZ_SEGMENT).unwrap();
        // The second round has only IPv6.
        site.ip("peer", "-4", "address flush dev eth0");
        sleep(SETTLING_TIME);
    }
}

#[test]
fn group_moves_if_only_the_standby_reaches_the_gateway_of_a_source_rule() {
    let fixture = ThreeGroups::start("");
    fixture.move_groups_to("lb1");
    fixture.site.bed.cluster.lab.partition("lb1", "fw", DMZ_SEGMENT).unwrap();
    // The network itself works, so the owner first rules out a rate limit.
    fixture.time_until_served(&[], Duration::from_secs(25)).unwrap();
}

#[test]
fn broken_service_on_a_further_network_fails_its_probe() {
    let fixture = ThreeGroups::start("");
    let drop_snat = "add table ip t; add chain ip t input { type filter hook input priority 0; }; \
                     add rule ip t input ip saddr 10.20.0.160 drop";
    load_nftables_rules(fixture.site.bed.host("bi1"), drop_snat).unwrap();
    fixture.site.wait_for_warning("wit", "service_probe_failed", true);
}

#[test]
fn quiet_network_causes_no_move_and_no_warning_even_without_the_standby() {
    let mut site = Site::new();
    for host in ["fw", "peer"] {
        site.bed.cluster.lab.unplug_cable(host, DMZ_SEGMENT).unwrap();
    }
    let owner = site.bed.form_cluster(|lab| site_config(lab, ""));
    assert_calm(&site, Duration::from_secs(12));
    site.bed.cluster.lab.unplug_cable(&site.bed.other_balancer(&owner), DMZ_SEGMENT).unwrap();
    site.bed.cluster.sigkill(&site.bed.other_balancer(&owner));
    site.wait_for_warning("wit", "node_unreachable", true);
    assert_calm(&site, Duration::from_secs(12));
}

#[test]
fn gateway_with_a_rate_limit_causes_no_move_and_no_warning() {
    // Both balancers together get one response a second, and the firewall ignores IPv4 pings.
    let limit = "add table netdev t; add chain netdev t c { type filter hook ingress device eth0 priority 0; }; \
                 add rule netdev t c arp daddr ip 10.79.0.1 limit rate over 1/second burst 1 packets drop; \
                 add rule netdev t c icmpv6 type { echo-request, nd-neighbor-solicit } limit rate over 1/second burst 1 packets drop";
    for dmz_toml in ["", "gateways = [\"10.79.0.1\", \"fd00:79::1\"]"] {
        let fixture = ThreeGroups::start(dmz_toml);
        fixture.move_groups_to("lb1");
        load_nftables_rules(fixture.site.bed.host("fw"), limit).unwrap();
        assert_calm(&fixture.site, Duration::from_secs(25));
        // The limit must not hide a real fault.
        fixture.set_cuts(&[("lb1", DMZ_SEGMENT)], CutKind::BehindLiveLink, true);
        fixture.site.wait_for_warning("wit", WARNING, true);
    }
}

fn assert_calm(site: &Site, duration: Duration) {
    let epochs = |status: &Status| Vec::from_iter(status.groups.iter().map(|group| group.epoch));
    let before = epochs(&site.bed.cluster.status("wit").unwrap());
    let began = Instant::now();
    while began.elapsed() < duration {
        let status = site.bed.cluster.status("wit").unwrap();
        assert_eq!(epochs(&status), before);
        for part in ["network", "gateway", "ready", "probe", "vip_", "route"] {
            assert!(
                status.warnings.iter().all(|warning| !warning.code.contains(part)),
                "{:?}",
                status.warnings
            );
        }
        sleep(Duration::from_millis(500));
    }
}
