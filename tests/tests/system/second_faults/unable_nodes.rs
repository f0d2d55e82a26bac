//! A node still sends heartbeats but cannot vote, and then something else fails.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, wait_for};
use komainu_lab::standard::HTTP_PORT;
use komainu_lab::topology::{CLUSTER_SEGMENT, SERVICE_SEGMENT};
use komainu_lab::traffic::http::get;
use komainu_tests::http_service::curl;
use komainu_tests::nftables::load_nftables_rules;
use komainu_tests::{RESPONSE_TIMEOUT, vip};

use super::delay_line::DelayLine;
use super::fixture::{Kind, Site, WITNESS, cluster_config};

/// How long the leader must not change. A leader normally transfers the leadership to a new owner after 2 s.
const STABLE_LEADER_PERIOD: Duration = Duration::from_secs(6);

#[test]
#[ignore = "long"]
fn distant_witness_decides_a_failover_with_any_timing() {
    for fails_owner in [true, false] {
        let mut line = None;
        let mut site = Site::start_with(Kind::Witness, |bed| line = Some(DelayLine::to_witness(bed)));
        let failed = if fails_owner { site.owner.clone() } else { site.standby.clone() };
        let warning = site.wait_for_warning(&site.owner, "node_too_far");
        assert!(warning.contains("lease_ms = 400 and election_ms = [600, 900]"), "{warning}");
        let name = if fails_owner {
            "the witness is 150 ms away, the owner crashes"
        } else {
            "the witness is 150 ms away, the standby crashes"
        };
        site.survive(name, |site| site.crash(&failed));
    }
}

#[test]
#[ignore = "long"]
fn broken_disk_of_the_witness_is_reported_and_does_not_block_force() {
    let mut site = Site::start(Kind::Witness);
    let (owner, standby) = (site.owner.clone(), site.standby.clone());
    site.break_disk(WITNESS);
    assert!(site.wait_for_warning(&owner, "node_cannot_vote").contains("wit cannot vote, because its disk"));
    site.wait_for_warning(&owner, "no_redundancy");
    site.crash(&owner);
    site.force_after_outage(&standby);
}

#[test]
fn standby_of_a_pair_takes_over_with_a_broken_disk() {
    let mut site = Site::start(Kind::Pair);
    let (owner, standby) = (site.owner.clone(), site.standby.clone());
    site.break_disk(&standby);
    site.wait_for_warning(&owner, "node_cannot_vote");
    site.bed.cluster.cli_expect_success(&owner, &["backend", "weight", "web/be1", "7"]).unwrap();
    site.survive("pair: the standby's disk is broken, the owner crashes", |site| site.crash(&owner));
    let refused = site.bed.cluster.run_cli_on_node(&standby, &["backend", "weight", "web/be1", "8"]).unwrap();
    assert!(!refused.status.success() && refused.stderr.contains("data_dir"), "{refused:?}");
}

#[test]
fn dead_backend_is_dropped_while_nothing_can_be_committed() {
    let mut site = Site::start(Kind::SafetyPair);
    site.break_disk(&site.standby);
    site.wait_for_warning(&site.owner, "node_cannot_vote");
    let wait_for_backends = |site: &Site, expected: usize| {
        wait_for(&format!("{expected} backends to share the requests"), CLUSTER_STATE_WAIT_TIMEOUT, || {
            let nat =
                || get((vip(0), HTTP_PORT).into(), "/", RESPONSE_TIMEOUT).map(|response| response.backend);
            let used: Result<BTreeSet<String>, _> =
                site.bed.client().run_in_namespace(|| (0..60).map(|_| nat()).collect());
            let https = || curl(&site.bed, vip(0), "https://www.example.test/", &[]);
            let proxied: BTreeSet<String> = (0..6).map(|_| https()).collect::<Result<_, _>>()?;
            let uses_dead_backend = expected < 3 && proxied.iter().any(|response| response.contains("be1"));
            let is_expected = used.as_ref().is_ok_and(|used| used.len() == expected) && !uses_dead_backend;
            is_expected.then_some(()).ok_or(format!("{used:?} {proxied:?}"))
        })
        .unwrap();
    };
    // The backend still answers clients, so only the health check can take it out.
    site.bed.backends.get_mut("be1").unwrap().set_healthy(false);
    wait_for_backends(&site, 2);
    site.bed.backends.get_mut("be1").unwrap().set_healthy(true);
    wait_for_backends(&site, 3);
}

#[test]
#[ignore = "long"]
fn owner_of_a_pair_continues_beside_a_standby_that_receives_nothing() {
    let mut site = Site::start(Kind::Pair);
    let (owner, standby) = (site.owner.clone(), site.standby.clone());
    site.survive("pair: the standby receives nothing", |site| {
        let lab = &site.bed.cluster.lab;
        lab.partition_one_way("client", &standby, SERVICE_SEGMENT).unwrap();
        [CLUSTER_SEGMENT, SERVICE_SEGMENT]
            .iter()
            .for_each(|n| lab.partition_one_way(&owner, &standby, n).unwrap());
        site.wait_for_status(&owner, "standalone mode", |s| s.cluster.solo);
    });
}

#[test]
#[ignore = "long"]
fn leader_whose_program_fails_hands_over_behind_a_partition() {
    let mut site = Site::start(Kind::Witness);
    let (owner, standby) = (site.owner.clone(), site.standby.clone());
    site.bed.cluster.lab.partition(&owner, &standby, CLUSTER_SEGMENT).unwrap();
    site.wait_for_warning(&owner, "node_unreachable");
    let status =
        site.wait_for_status(&standby, "leader_unreachable", |s| s.has_warning("leader_unreachable"));
    assert!(!status.has_warning("group_without_owner"), "{:?}", status.warnings);

    site.survive("the balancers are cut apart, the owner's program stops", |site| {
        site.programs.iter_mut().find(|program| program.name() == owner).unwrap().kill();
    });

    // The witness reaches both balancers, so it remains the leader, and the former owner can follow it.
    site.wait_for_status(&owner, "the new owner", |s| s.groups[0].owner.as_ref() == Some(&standby));
    let end = Instant::now() + STABLE_LEADER_PERIOD;
    while Instant::now() < end {
        let status = site.bed.cluster.status(&owner).unwrap();
        let witness = status.cluster.members.iter().find(|member| member.name == WITNESS).unwrap();
        assert_eq!(status.cluster.leader, Some(witness.id));
        assert!(!status.has_warning("leader_unreachable"), "{:?}", status.warnings);
        assert!(!status.has_warning("group_without_owner"), "{:?}", status.warnings);
    }
}

#[test]
#[ignore = "long"]
fn witness_without_tcp_is_reported_and_does_not_block_force() {
    let mut site = Site::start(Kind::Witness);
    let (owner, standby) = (site.owner.clone(), site.standby.clone());
    let rules =
        "table inet wall {\nchain input {\ntype filter hook input priority 0;\nmeta l4proto tcp drop\n}\n}\n";
    load_nftables_rules(site.bed.host(WITNESS), rules).unwrap();
    let mut changed = cluster_config(&site.bed);
    changed.services_mut()[1].name = "renamed".to_owned();
    site.bed.cluster.apply_config(&owner, &changed).unwrap();
    assert!(
        site.wait_for_warning(&owner, "node_cannot_vote").contains("does not receive the cluster's changes")
    );
    site.wait_for_prediction(&owner, "no_quorum", "failover");
    site.crash(&owner);
    site.force_after_outage(&standby);
}

#[test]
#[ignore = "long"]
fn drain_warns_if_a_stop_would_end_the_service() {
    let site = Site::start(Kind::Witness);
    site.break_disk(&site.standby);
    site.wait_for_warning(&site.owner, "node_cannot_vote");
    let drained = site.bed.cluster.cli_expect_success(&site.owner, &["node", "drain", &site.owner]).unwrap();
    assert!(
        drained.stderr.contains(&format!("Stopping {} would take all VIPs down", site.owner)),
        "{drained:?}"
    );
    site.vip_probe().wait_until_served();
}

#[test]
#[ignore = "long"]
fn owner_serves_again_after_both_other_nodes_are_reverted() {
    let mut site = Site::start(Kind::Witness);
    let others = [site.standby.clone(), WITNESS.to_owned()];
    let copy = |from: &std::path::Path, to: &std::path::Path| {
        let _ = std::fs::remove_dir_all(to);
        assert!(std::process::Command::new("cp").arg("-a").args([from, to]).status().unwrap().success());
    };
    let paths = |site: &Site, node: &str| {
        (
            site.bed.cluster.data_dir_path(node).join("store"),
            site.bed.cluster.lab.dir().join(format!("{node}.copy")),
        )
    };
    for node in &others {
        let (store, backup) = paths(&site, node);
        copy(&store, &backup);
    }
    for weight in 2..=7 {
        site.bed
            .cluster
            .cli_expect_success(&site.owner, &["backend", "weight", "web/be1", &weight.to_string()])
            .unwrap();
    }
    // The owner must know that both nodes have stored more than their copies hold.
    let revision = site.bed.cluster.status(&site.owner).unwrap().cluster.revision;
    for node in &others {
        site.wait_for_status(node, "the change", |s| s.cluster.revision == revision);
    }
    site.vip_probe().wait_until_served();
    site.survive("the standby and the witness are reverted", |site| {
        others.iter().for_each(|node| site.crash(node));
        for node in &others {
            let (store, backup) = paths(site, node);
            copy(&backup, &store);
        }
        site.bed.cluster.start_all().unwrap();
    });
    site.wait_until_whole();
    for node in site.bed.cluster.node_names() {
        site.wait_for_status(&node, "the owner's state", |s| s.cluster.revision == revision);
    }
}
