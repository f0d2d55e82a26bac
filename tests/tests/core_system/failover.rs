//! The VIP moves after a crash, a switchover and a shutdown.

use std::time::Instant;

use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, Cluster, wait_for};
use komainu_tests::fixtures::outages::{
    PacketLossByRound, assert_outages_within_limits, measure_outages_after_kills,
};
use komainu_tests::{GROUP_NAME, TestBed, TestCpuDemand};

fn owner_killed_with_sigkill_is_replaced_within_300_ms() {
    assert_outages_within_limits(&measure_outages_after_kills(
        &mut TestBed::start_web_cluster(TestCpuDemand::Exclusive),
        Cluster::sigkill,
    ));
}

/// Covers both `switchover` and a graceful shutdown of the owner.
fn switchover_and_graceful_shutdown_lose_no_datagrams() {
    let mut bed = TestBed::start_web_cluster(TestCpuDemand::Exclusive);
    let mut rounds = PacketLossByRound::default();
    for to in [None, Some("lb1"), Some("lb2")] {
        let before = bed.wait_for_owner();
        let stream = bed.start_udp_stream();
        match to {
            None => bed.cluster.cli_expect_success("wit", &["switchover", GROUP_NAME]).unwrap(),
            Some(to) => {
                bed.cluster.cli_expect_success("wit", &["switchover", GROUP_NAME, "--to", to]).unwrap()
            }
        };
        let after = match to {
            None => bed.wait_for_owner_other_than(&before),
            Some(to) => wait_for("the target node to own the group", CLUSTER_STATE_WAIT_TIMEOUT, || {
                let owner = bed.wait_for_owner();
                if owner == to { Ok(owner) } else { Err(owner) }
            })
            .unwrap(),
        };
        assert!(stream.wait_for_replies(500, CLUSTER_STATE_WAIT_TIMEOUT));
        let report = stream.stop();
        rounds.add(&bed, &report, &format!("{before} -> {after}"));
    }
    for _ in 0..2 {
        let owner = bed.wait_for_owner();
        let stream = bed.start_udp_stream();
        let asked = Instant::now();
        let status = bed.cluster.terminate(&owner, CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
        let ended = Instant::now();
        assert!(status.success(), "{owner} exited with {status}");
        bed.wait_for_owner_other_than(&owner);
        assert!(stream.wait_for_replies(500, CLUSTER_STATE_WAIT_TIMEOUT), "{:?}", stream.report());
        let report = stream.stop();
        rounds.add(&bed, &report, &format!("{owner} took {:?} to shut down", ended - asked));
        bed.cluster.start(&owner).unwrap();
        bed.cluster.wait_until_cluster_formed(CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
    }
    rounds.assert_nothing_lost();
}

komainu_tests::system_on_every_lane!(
    owner_killed_with_sigkill_is_replaced_within_300_ms,
    switchover_and_graceful_shutdown_lose_no_datagrams,
);
