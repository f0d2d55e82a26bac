//! Scenario tests of the situations that the cluster is designed for. The expected transcripts in
//! `transcripts/` also serve as documentation; `UPDATE=1 cargo test` regenerates them.

use komainu_proto::domain::{GroupId, NodeId, Role};
use komainu_protocol::consensus::Request;
use komainu_state::api::NodeIdentity;
use komainu_state::rules::SafetyRule;
use komainu_state::timing::{Profile, Timing};

use super::conditions::NetworkAndDiskConditions;
use super::event::MAX_BACKLOG_DATAGRAMS;
use super::machine::Machine;
use super::time::{MS, SimTime};
use super::world::World;

const TEST_GROUP_ID: GroupId = GroupId(1);
const PAIR_AND_WITNESS: [Role; 3] = [Role::Balancer, Role::Balancer, Role::Witness];

fn form_test_cluster(seed: u64, roles: &[Role], groups: u32) -> World {
    super::faults::form_cluster(seed, roles, groups).unwrap()
}

/// Runs the simulation for `duration` and returns the longest outage. During an outage, no node
/// answers ARP/ND for the group.
fn longest_outage(w: &mut World, duration: SimTime) -> SimTime {
    let (mut longest, mut since) = (0, None::<SimTime>);
    let end = w.now + duration;
    // A lease expires without an event, so poll in small steps.
    while w.now < end {
        w.run_for(MS / 10).unwrap();
        match (w.group_owner(TEST_GROUP_ID), since) {
            (None, None) => since = Some(w.now),
            (None, Some(at)) => longest = longest.max(w.now - at),
            (Some(_), _) => since = None,
        }
    }
    longest
}

fn assert_transcript_matches_golden_file(w: &mut World, name: &str) {
    // Strip the timestamps before comparing the transcripts, because only the order of events
    // matters.
    let lines: Vec<&str> =
        w.transcript.iter().map(|line| line.split_once(" ms  ").map_or(&**line, |l| l.1)).collect();
    let text = lines.join("\n") + "\n";
    let path =
        std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("src/transcripts").join(format!("{name}.txt"));
    if std::env::var_os("UPDATE").is_some() {
        std::fs::write(&path, &text).unwrap();
    }
    let expected = std::fs::read_to_string(&path).unwrap_or_default();
    assert_eq!(text, expected, "the transcript differs from {}", path.display());
}

#[test]
fn election_matches_transcript() {
    let mut w = form_test_cluster(7, &PAIR_AND_WITNESS, 1);
    w.clear_transcript_and_remove_latency();
    let owner = w.group_owner(TEST_GROUP_ID).unwrap();
    w.kill_node(owner);
    w.run_for(500 * MS).unwrap();
    assert_ne!(w.group_owner(TEST_GROUP_ID).unwrap(), owner);
    assert_transcript_matches_golden_file(&mut w, "election");
}

#[test]
fn handover_matches_transcript() {
    let mut w = form_test_cluster(7, &PAIR_AND_WITNESS, 1);
    w.clear_transcript_and_remove_latency();
    let owner = w.group_owner(TEST_GROUP_ID).unwrap();
    let leader = w.leader().unwrap();
    w.switchover(leader, "g0", None).unwrap();
    w.run_for(200 * MS).unwrap();
    assert_ne!(w.group_owner(TEST_GROUP_ID).unwrap(), owner);
    assert_transcript_matches_golden_file(&mut w, "hand_over");
}

#[test]
fn leadership_follows_ownership() {
    let mut w = form_test_cluster(7, &PAIR_AND_WITNESS, 1);
    let leader = w.leader().unwrap();
    w.switchover(leader, "g0", None).unwrap();
    w.run_for(200 * MS).unwrap();
    w.clear_transcript_and_remove_latency();
    let owner = w.group_owner(TEST_GROUP_ID).unwrap();
    assert_ne!(w.leader(), Some(owner));
    assert_eq!(longest_outage(&mut w, 5_000 * MS), 0);
    assert_eq!(w.leader(), Some(owner));
    assert_transcript_matches_golden_file(&mut w, "leadership_follows_ownership");
}

#[test]
fn failover_takes_little_more_than_an_election() {
    let mut gaps: Vec<SimTime> = (0..60)
        .map(|seed| {
            let mut w = form_test_cluster(seed, &PAIR_AND_WITNESS, 1);
            w.run_for(seed * 3 * MS / 2).unwrap();
            let owner = w.group_owner(TEST_GROUP_ID).unwrap();
            w.kill_node(owner);
            // The simulated data path outlives its process. Clear its leases to model a data path
            // that stops with the process, which causes a longer outage.
            w.machine(owner).data_path_leases.clear();
            longest_outage(&mut w, 1_000 * MS)
        })
        .collect();
    gaps.sort_unstable();
    let (median, longest) = (gaps[gaps.len() / 2] / MS, gaps[gaps.len() - 1] / MS);
    println!("median {median} ms, longest {longest} ms");
    assert!(median <= 190 && longest <= 250, "median {median} ms, longest {longest} ms");
}

/// Kills the owner's process and measures the outage, once for each of 60 seeds. Returns the
/// outages in ascending order.
fn measure_outages_after_owner_crash(die: impl Fn(&mut World, u64)) -> Vec<SimTime> {
    let gap = |seed: u64| {
        let mut w = form_test_cluster(seed, &PAIR_AND_WITNESS, 1);
        w.run_for(seed * 3 * MS / 2).unwrap();
        let owner = w.group_owner(TEST_GROUP_ID).unwrap();
        die(&mut w, owner);
        w.machine(owner).data_path_leases.clear();
        let gap = longest_outage(&mut w, 1_000 * MS);
        assert!(w.group_owner(TEST_GROUP_ID).is_some_and(|n| n != owner), "seed {seed}");
        gap
    };
    let mut gaps: Vec<SimTime> = (0..60).map(gap).collect();
    gaps.sort_unstable();
    println!("median {} ms, longest {} ms", gaps[30] / MS, gaps[59] / MS);
    gaps
}

#[test]
fn death_notice_skips_waiting_for_the_vote_promise() {
    let gaps = measure_outages_after_owner_crash(|w, owner| w.kill_with_death_notice(owner, MS / 5));
    assert!(gaps[30] <= 30 * MS && gaps[59] <= 60 * MS, "{gaps:?}");
}

#[test]
fn failover_succeeds_if_one_voter_misses_the_death_notice() {
    let gaps = measure_outages_after_owner_crash(|w, owner| {
        w.cut_links.insert((owner, 3));
        w.kill_with_death_notice(owner, MS / 5);
    });
    assert!(gaps[59] <= 250 * MS, "{gaps:?}");
}

/// The leader dies while each of the two balancers owns a VIP group. The surviving balancer holds a
/// lease from the dead leader, so the voters must wait before they elect a new leader.
#[test]
fn leader_death_takes_no_group_from_a_live_owner() {
    for seed in 0..20 {
        let mut w = form_test_cluster(seed, &PAIR_AND_WITNESS, 2);
        let leader = w.leader().unwrap();
        let other = 3 - leader;
        if leader > 2 {
            continue;
        }
        w.switchover(leader, "g0", Some(leader)).unwrap();
        w.switchover(leader, "g1", Some(other)).unwrap();
        w.run_for(1_500 * MS).unwrap();
        let (own, others) = (GroupId(1), GroupId(2));
        assert_eq!((w.group_owner(own), w.group_owner(others)), (Some(leader), Some(other)), "seed {seed}");
        w.kill_with_death_notice(leader, MS / 5);
        w.run_for(1_000 * MS).unwrap();
        assert_eq!((w.group_owner(own), w.group_owner(others)), (Some(other), Some(other)), "seed {seed}");
    }
}

#[test]
fn new_leader_waits_for_grants_of_dead_leader_to_expire() {
    let all = || (0..20).try_for_each(super::rare_faults::kill_leader_with_owner_cut_off);
    assert_eq!(all(), Ok(()));
    let broken = SafetyRule::NothingGranted.run_while_disabled(all);
    assert!(
        broken.is_err_and(|e| e.contains("has more than one owner")),
        "disabling the rule was not detected"
    );
}

/// A late exit notification for a node's old process must not affect the restarted process.
#[test]
fn late_death_notice_does_not_affect_restarted_process() {
    for seed in 0..20 {
        let mut w = form_test_cluster(seed, &PAIR_AND_WITNESS, 1);
        let leader = w.leader().unwrap();
        let standby = (1..=2).find(|n| Some(*n) != w.group_owner(TEST_GROUP_ID)).unwrap();
        w.kill_with_death_notice(standby, 400 * MS);
        w.start_node(standby).unwrap();
        w.run_for(300 * MS).unwrap();
        w.switchover(leader, "g0", Some(standby)).unwrap();
        w.run_for(90 * MS).unwrap();
        let before = w.group_owner(TEST_GROUP_ID);
        assert_eq!(longest_outage(&mut w, 500 * MS), 0, "seed {seed}");
        assert_eq!(w.group_owner(TEST_GROUP_ID), before, "seed {seed}");
    }
}

#[test]
fn killing_a_non_owner_causes_no_outage() {
    for seed in 0..10 {
        for victim in [0, 1] {
            let mut w = form_test_cluster(seed, &PAIR_AND_WITNESS, 1);
            let owner = w.group_owner(TEST_GROUP_ID).unwrap();
            assert!(w.run_until(w.now + 5_000 * MS, |w| w.leader() == Some(owner)).unwrap());
            let victim = [1, 2, 3].into_iter().filter(|n| *n != owner).nth(victim).unwrap();
            w.kill_node(victim);
            assert_eq!(longest_outage(&mut w, 1_500 * MS), 0, "seed {seed}");
            w.start_node(victim).unwrap();
            assert_eq!(longest_outage(&mut w, 1_500 * MS), 0, "seed {seed}");
            assert_eq!(w.group_owner(TEST_GROUP_ID), Some(owner));
        }
    }
}

#[test]
fn isolated_owner_stops_answering_within_its_lease() {
    for seed in 0..10 {
        let mut w = form_test_cluster(seed, &PAIR_AND_WITNESS, 1);
        let owner = w.group_owner(TEST_GROUP_ID).unwrap();
        for other in (1..=3).filter(|n| *n != owner) {
            w.cut_links.extend([(owner, other), (other, owner)]);
        }
        w.run_for(81 * MS).unwrap();
        assert_ne!(w.group_owner(TEST_GROUP_ID), Some(owner), "seed {seed}");
        w.run_for(300 * MS).unwrap();
        assert!(w.group_owner(TEST_GROUP_ID).is_some_and(|n| n != owner), "seed {seed}");
        w.cut_links.clear();
        assert_eq!(longest_outage(&mut w, 1_000 * MS), 0, "seed {seed}");
    }
}

/// Regression test from the system test of one-way link failures: the owner could send heartbeats
/// but not receive any. The new leader considered it alive and did not move the group, although the
/// owner could not renew its lease.
#[test]
fn owner_that_can_send_but_not_receive_loses_its_group() {
    for seed in 0..10 {
        let mut w = form_test_cluster(seed, &PAIR_AND_WITNESS, 1);
        let owner = w.group_owner(TEST_GROUP_ID).unwrap();
        for other in (1..=3).filter(|n| *n != owner) {
            w.cut_links.insert((other, owner));
        }
        w.run_for(81 * MS).unwrap();
        assert_ne!(w.group_owner(TEST_GROUP_ID), Some(owner), "seed {seed}");
        w.run_for(1_500 * MS).unwrap();
        assert!(w.group_owner(TEST_GROUP_ID).is_some_and(|n| n != owner), "seed {seed}");
        w.cut_links.clear();
        assert_eq!(longest_outage(&mut w, 1_000 * MS), 0, "seed {seed}");
    }
}

#[test]
fn handover_is_fast_and_previous_owner_forwards_briefly() {
    for seed in 0..20 {
        let mut w = form_test_cluster(seed, &PAIR_AND_WITNESS, 1);
        let owner = w.group_owner(TEST_GROUP_ID).unwrap();
        let leader = w.leader().unwrap();
        w.switchover(leader, "g0", None).unwrap();
        let gap = longest_outage(&mut w, 300 * MS);
        assert!(gap <= 25 * MS, "seed {seed}: no node answers for {} ms", gap / MS);
        let new = w.group_owner(TEST_GROUP_ID).unwrap();
        assert_ne!(new, owner);
        // The previous owner keeps forwarding, but only during its grace period.
        let forwards = |m: &Machine, t| {
            m.data_path_leases.get(&TEST_GROUP_ID).is_some_and(|l| l.forward_until > m.clock_at_sim_time(t))
        };
        assert!(forwards(&w.machines[&owner], w.now));
        w.run_for(1_200 * MS).unwrap();
        assert!(!forwards(&w.machines[&owner], w.now));
    }
}

#[test]
fn ineligible_owner_hands_over_its_group() {
    let mut w = form_test_cluster(3, &PAIR_AND_WITNESS, 1);
    let owner = w.group_owner(TEST_GROUP_ID).unwrap();
    w.set_node_ownership_eligibility(owner, false).unwrap();
    let gap = longest_outage(&mut w, 500 * MS);
    assert!(w.group_owner(TEST_GROUP_ID).is_some_and(|n| n != owner));
    assert!(gap <= 25 * MS, "{gap}");
    // An ineligible owner is better than no owner.
    let other = w.group_owner(TEST_GROUP_ID).unwrap();
    w.set_node_ownership_eligibility(other, false).unwrap();
    assert_eq!(longest_outage(&mut w, 500 * MS), 0);
}

#[test]
fn graceful_shutdown_hands_over_before_exiting() {
    for seed in 0..20 {
        for stopped in 1..=3 {
            let mut w = form_test_cluster(seed, &PAIR_AND_WITNESS, 1);
            w.run_for(seed * 150 * MS).unwrap();
            w.node_process(stopped)
                .unwrap()
                .lease_core
                .lock()
                .update_local_status(|status| status.stepping_down = true);
            let t = w.now;
            let mut gap = 0;
            while !w.node_process(stopped).unwrap().raft_core.has_stepped_down() {
                gap = gap.max(longest_outage(&mut w, 20 * MS));
                assert!(w.now < t + 4_000 * MS, "seed {seed}, n{stopped}:\n{}", w.transcript.join("\n"));
            }
            w.kill_node(stopped);
            w.machine(stopped).data_path_leases.clear();
            gap = gap.max(longest_outage(&mut w, 1_000 * MS));
            assert!(
                gap <= 30 * MS,
                "seed {seed}, n{stopped}: no node answers for {} ms\n{}",
                gap / MS,
                w.transcript.join("\n")
            );
        }
    }
}

/// Shuts a node down gracefully. Returns the longest time in which the group's client traffic was
/// not forwarded.
fn outage_during_shutdown(w: &mut World, stopped: u64) -> SimTime {
    w.node_process(stopped)
        .unwrap()
        .lease_core
        .lock()
        .update_local_status(|status| status.stepping_down = true);
    let (mut longest, mut since) = (0, None::<SimTime>);
    let (mut ended, mut end) = (false, w.now + 8_000 * MS);
    while w.now < end {
        w.run_for(MS / 10).unwrap();
        if !ended && w.node_process(stopped).unwrap().raft_core.has_stepped_down() {
            w.kill_node(stopped);
            w.machine(stopped).data_path_leases.clear();
            (ended, end) = (true, w.now + 1_000 * MS);
        }
        match (w.is_group_served(TEST_GROUP_ID), since) {
            (false, None) => since = Some(w.now),
            (false, Some(at)) => longest = longest.max(w.now - at),
            (true, _) => since = None,
        }
    }
    assert!(ended, "the node did not shut down:\n{}", w.transcript.join("\n"));
    longest
}

/// Regression test: losing `MsgTimeoutNow`, a vote request or its response dropped client traffic
/// for a third of a second.
#[test]
fn lost_raft_message_during_handover_drops_no_traffic() {
    use raft::eraftpb::MessageType::{
        MsgAppend, MsgAppendResponse, MsgRequestVote, MsgRequestVoteResponse, MsgTimeoutNow,
    };
    let kinds = [MsgTimeoutNow, MsgRequestVote, MsgRequestVoteResponse, MsgAppend, MsgAppendResponse];
    for (kind, seed) in kinds.into_iter().flat_map(|k| (0..4).map(move |s| (k, s))) {
        let mut w = form_test_cluster(seed, &PAIR_AND_WITNESS, 1);
        let owner = w.group_owner(TEST_GROUP_ID).unwrap();
        assert!(w.run_until(w.now + 5_000 * MS, |w| w.leader() == Some(owner)).unwrap());
        w.run_for(seed * 7 * MS).unwrap();
        w.message_types_to_drop = vec![kind];
        let unserved = outage_during_shutdown(&mut w, owner);
        assert!(w.message_types_to_drop.is_empty(), "{kind:?} was not sent");
        assert_eq!(unserved, 0, "{kind:?}, seed {seed}:\n{}", w.transcript.join("\n"));
    }
}

/// Regression test: Raft responses wait for the disk, so a follower with a slow disk made the
/// leader of a pair step down.
#[test]
fn slow_disk_causes_no_leader_change() {
    for slow in 1..=2 {
        let mut w = form_test_cluster(5, &PAIR_AND_WITNESS[..2], 1);
        w.run_for(5_000 * MS).unwrap();
        let (owner, term) = (w.group_owner(TEST_GROUP_ID), w.node_process(1).unwrap().raft_core.term());
        w.machine(slow).fsync_duration_override = Some(900 * MS);
        for _ in 0..8 {
            let leader = w.leader().unwrap();
            w.submit_config_change(leader, 1).unwrap();
            assert_eq!(longest_outage(&mut w, 500 * MS), 0, "the disk of n{slow} is slow");
        }
        assert_eq!(
            (w.group_owner(TEST_GROUP_ID), w.node_process(1).unwrap().raft_core.term()),
            (owner, term)
        );
    }
}

/// Regression test: when every write took more than half an election timeout, candidates timed out
/// before the votes arrived and retried in the next term. The cluster had no leader until the disks
/// became faster.
#[test]
fn failover_takes_three_disk_writes_at_any_disk_speed() {
    for fsync in [5, 60, 100, 200, 400, 1_000] {
        for seed in 0..20 {
            let mut w = form_test_cluster(seed, &PAIR_AND_WITNESS, 1);
            w.run_for(seed * 7 * MS).unwrap();
            let owner = w.group_owner(TEST_GROUP_ID).unwrap();
            w.machines.values_mut().for_each(|m| m.fsync_duration_override = Some(fsync * MS));
            w.kill_node(owner);
            w.machine(owner).data_path_leases.clear();
            let gap = longest_outage(&mut w, 1_000 * MS + 6 * fsync * MS) / MS;
            assert!(
                w.group_owner(TEST_GROUP_ID).is_some_and(|n| n != owner),
                "{fsync} ms, seed {seed}: {}",
                w.transcript.join("\n")
            );
            // The outage includes three disk writes: the candidate's vote, the other node's vote
            // and the group assignment. Each node has promised the old leader not to vote for a
            // while, so the writes start only after those promises expire.
            assert!(
                gap <= 200 + 3 * fsync,
                "{fsync} ms a write, seed {seed}: {gap} ms\n{}",
                w.transcript.join("\n")
            );
        }
    }
}

/// A node of release 0.6.0 with a different lease duration would misjudge how long the other nodes
/// wait before they elect a new leader.
#[test]
fn earlier_release_with_different_timing_is_rejected_with_a_warning() {
    use std::time::Duration;
    let mut w = World::new(2, &PAIR_AND_WITNESS, Timing::default());
    w.machine(3).timing.lease_duration = Duration::from_millis(100);
    w.machine(3).runs_earlier_release = true;
    (1..=3).try_for_each(|id| w.start_node(id)).unwrap();
    w.run_for(3_000 * MS).unwrap();
    let notices = |w: &World, id| w.node_process(id).unwrap().lease_core.lock().warnings();
    for id in [1, 2] {
        assert_eq!(w.node_process(id).unwrap().raft_core.voters().count(), 2);
        let [notice] = &notices(&w, id)[..] else { panic!("{:?}", notices(&w, id)) };
        let notice = notice.to_string();
        assert!(
            notice.contains("Node 3 \"n3\"") && notice.contains("lease_ms is 80 here and 100 there"),
            "{notice}"
        );
    }
    assert!(w.node_process(3).unwrap().raft_core.is_store_empty());
    assert_eq!(notices(&w, 3).len(), 2);
    // Correct the node's timing.
    w.kill_node(3);
    w.machine(3).timing = Timing::default();
    w.machine(3).runs_earlier_release = false;
    w.start_node(3).unwrap();
    w.run_for(2_000 * MS).unwrap();
    assert_eq!(w.node_process(3).unwrap().raft_core.voters().count(), 3);
    assert!((1..=3).all(|id| notices(&w, id).is_empty()));
}

/// Regression test: pending join and leave requests, and the operator's name, were lost when the
/// leader failed.
#[test]
fn join_and_leave_requests_survive_a_leader_failure() {
    let mut w = form_test_cluster(2, &PAIR_AND_WITNESS, 1);
    let four = Machine::new(4, Role::Balancer, &[1, 2, 3, 4], Timing::default());
    let identity = four.identity.clone();
    w.machines.insert(4, four);
    let leader = w.leader().unwrap();
    w.submit_request(leader, Request::Join { node: identity, requested_by: "ann".to_owned() }).unwrap();
    w.run_for(50 * MS).unwrap();
    w.kill_node(leader);
    w.run_for(500 * MS).unwrap();
    w.start_node(4).unwrap();
    w.run_for(1_000 * MS).unwrap();
    assert_eq!(w.node_process(4).unwrap().raft_core.voters().count(), 4);
    w.start_node(leader).unwrap();
    w.run_for(500 * MS).unwrap();
    let leader = w.leader().unwrap();
    let gone = (1..=2).find(|n| *n != leader).unwrap();
    w.submit_request(leader, Request::Leave { node: NodeId(gone), requested_by: "bob".to_owned() }).unwrap();
    w.run_for(20 * MS).unwrap();
    w.kill_node(leader);
    w.run_for(1_000 * MS).unwrap();
    let state = w.node_process(4).unwrap().raft_core.applied_state().clone();
    assert!(state.member(NodeId(gone)).is_none() && state.joining.is_empty() && state.leaving.is_empty());
    let has_event = |who: &str, text: &str| {
        state.events.iter().any(|e| e.who == who && e.data.to_string().contains(text))
    };
    assert!(
        has_event("ann", "to join")
            && has_event("ann", "joined")
            && has_event("bob", "removal")
            && has_event("bob", "left")
    );
}

/// Regression test: a lagging node was still writing a snapshot when its new leader was killed. The
/// node started an election during the write and crashed.
#[test]
fn a_node_whose_snapshot_is_being_written_does_not_campaign() {
    let roles = [Role::Balancer, Role::Balancer, Role::Witness, Role::Balancer, Role::Witness];
    let mut taken = 0;
    for seed in 0..12 {
        let mut w = form_test_cluster(seed, &roles, 1);
        let voters =
            |w: &World| w.leader().and_then(|l| w.node_process(l)).map(|p| p.raft_core.voters().count());
        assert!(w.run_until(w.now + 2_000 * MS, |w| voters(w) == Some(5)).unwrap());
        let first = w.leader().unwrap();
        let joins = [1, 2, 4].into_iter().find(|n| *n != first).unwrap();
        let behind = [3, 5].into_iter().find(|n| *n != first).unwrap();
        w.kill_node(behind);
        w.run_for(300 * MS).unwrap();
        // A rejoined node's Raft log starts with a snapshot. If that node becomes the leader, it
        // must send a snapshot to bring a lagging node up to date.
        w.power_off(joins);
        w.machine(joins).disk.simulate_disk_loss();
        w.start_node(joins).unwrap();
        let led = |w: &World| w.leader().is_some_and(|l| l != joins);
        w.run_for(1_000 * MS).unwrap();
        assert!(led(&w), "{}", w.transcript.join("\n"));
        w.kill_node(w.leader().unwrap());
        w.start_node(behind).unwrap();
        if !w.run_until(w.now + 1_000 * MS, |w| w.leader() == Some(joins)).unwrap() {
            continue;
        }
        w.machine(behind).fsync_duration_override = Some(400 * MS);
        let index = |w: &World, node: u64| w.node_process(node).map(|p| p.raft_core.applied_state().index);
        let old = index(&w, behind);
        assert!(
            w.run_until(w.now + 500 * MS, |w| index(w, behind) > old).unwrap(),
            "{}",
            w.transcript.join("\n")
        );
        w.kill_with_death_notice(joins, MS);
        w.run_for(1_000 * MS).unwrap();
        taken += 1;
        w.machine(behind).fsync_duration_override = None;
        w.start_node(joins).unwrap();
        w.run_for(2_000 * MS).unwrap();
        assert!(w.group_owner(TEST_GROUP_ID).is_some(), "seed {seed}:\n{}", w.transcript.join("\n"));
    }
    assert!(taken > 0, "the joining node never became the leader");
}

/// With a slow disk and a busy CPU the handover takes longer, and the previous owner keeps
/// forwarding until it is done.
#[test]
fn stopping_the_owner_on_a_busy_machine_loses_no_datagram() {
    for seed in 0..30 {
        let mut w = form_test_cluster(seed, &PAIR_AND_WITNESS, 1);
        let owner = w.group_owner(TEST_GROUP_ID).unwrap();
        w.network_and_disk_conditions = NetworkAndDiskConditions {
            delay: 4 * MS,
            fsync_duration: 15 * MS,
            loss_ppm: 10_000,
            late_datagram_ppm: 50_000,
            max_late_delay: 12 * MS,
            ..NetworkAndDiskConditions::HEALTHY
        };
        w.run_for(2_300 * MS + seed * 31 * MS).unwrap();
        let unserved = outage_during_shutdown(&mut w, owner);
        assert!(unserved == 0, "seed {seed}: {} ms\n{}", unserved / MS, w.transcript.join("\n"));
    }
}

/// A switchover also loses no traffic when an fsync takes longer than the grace period.
#[test]
fn switchover_waits_for_a_slow_disk_without_losing_traffic() {
    for seed in 0..10 {
        let mut w = form_test_cluster(seed, &PAIR_AND_WITNESS, 1);
        let (owner, leader) = (w.group_owner(TEST_GROUP_ID).unwrap(), w.leader().unwrap());
        w.network_and_disk_conditions =
            NetworkAndDiskConditions { fsync_duration: 1_500 * MS, ..NetworkAndDiskConditions::HEALTHY };
        w.switchover(leader, "g0", None).unwrap();
        for _ in 0..60_000 {
            w.run_for(MS / 10).unwrap();
            assert!(w.is_group_served(TEST_GROUP_ID), "seed {seed}:\n{}", w.transcript.join("\n"));
        }
        assert!(w.group_owner(TEST_GROUP_ID).is_some_and(|n| n != owner), "seed {seed}");
    }
}

/// Regression test: a lease was still valid after two Raft membership changes. The new voters could
/// then form a majority without any node that knew about the lease.
#[test]
fn voters_change_at_most_once_per_lease() {
    let mut w = World::new(3, &[Role::Balancer; 5], Timing::default());
    (1..=5).try_for_each(|id| w.start_node(id)).unwrap();
    let mut changes: Vec<(usize, SimTime)> = Vec::new();
    while w.now < 6_000 * MS {
        w.run_for(MS / 5).unwrap();
        let voters = w.leader().and_then(|l| w.node_process(l)).map_or(0, |p| p.raft_core.voters().count());
        if changes.last().is_none_or(|(n, _)| *n != voters) {
            changes.push((voters, w.now));
        }
    }
    let grown: Vec<_> = changes.into_iter().filter(|(n, _)| *n > 1).collect();
    assert_eq!(grown.iter().map(|(n, _)| *n).collect::<Vec<_>>(), [2, 3, 4, 5]);
    assert!(grown.windows(2).all(|w| w[1].1 - w[0].1 >= 119 * MS), "{grown:?}");
}

#[test]
fn single_node_owns_its_group_without_peers() {
    let mut w = World::new(1, &[Role::Balancer], Timing::default());
    w.start_node(1).unwrap();
    w.run_for(50 * MS).unwrap();
    w.submit_config_change(1, 1).unwrap();
    assert!(w.run_until(w.now + 100 * MS, |w| w.group_owner(TEST_GROUP_ID) == Some(1)).unwrap());
    assert_eq!(longest_outage(&mut w, 1_000 * MS), 0);
    // The restarted node takes its VIP group back at once, because no other node holds a lease that
    // must expire first.
    w.kill_node(1);
    w.machine(1).data_path_leases.clear();
    w.start_node(1).unwrap();
    assert!(longest_outage(&mut w, 500 * MS) < 30 * MS);
    assert_eq!(w.group_owner(TEST_GROUP_ID), Some(1));
}

#[test]
fn majority_forms_the_cluster_and_remaining_nodes_join_later() {
    let mut w = World::new(5, &PAIR_AND_WITNESS, Timing::default());
    w.start_node(3).unwrap();
    w.run_for(2_000 * MS).unwrap();
    assert!(w.node_process(3).unwrap().raft_core.is_store_empty());
    w.start_node(2).unwrap();
    w.run_for(1_000 * MS).unwrap();
    assert_eq!(w.node_process(2).unwrap().raft_core.voters().count(), 2);
    w.start_node(1).unwrap();
    w.run_for(1_000 * MS).unwrap();
    assert_eq!(w.node_process(1).unwrap().raft_core.voters().count(), 3);
}

#[test]
fn node_with_lost_disk_rejoins_as_new_voter() {
    for lost in 1..=3 {
        let mut w = form_test_cluster(11, &PAIR_AND_WITNESS, 1);
        let before = w.node_process(lost).unwrap().raft_core.raft_id();
        w.power_off(lost);
        w.machine(lost).disk.simulate_disk_loss();
        w.start_node(lost).unwrap();
        w.run_for(2_000 * MS).unwrap();
        let p = w.node_process(lost).unwrap();
        let voters: Vec<_> = p.raft_core.voters().collect();
        assert_eq!(voters.len(), 3);
        assert!(voters.contains(&p.raft_core.raft_id()) && !voters.contains(&before));
        assert!(w.group_owner(TEST_GROUP_ID).is_some());
    }
}

#[test]
fn nodes_join_and_leave_while_running() {
    let mut w = form_test_cluster(2, &PAIR_AND_WITNESS, 2);
    // Add a fourth machine. It is not in the node files of the other nodes.
    let four = Machine::new(4, Role::Balancer, &[1, 2, 3, 4], Timing::default());
    let identity = four.identity.clone();
    w.machines.insert(4, four);
    w.start_node(4).unwrap();
    w.run_for(500 * MS).unwrap();
    assert_eq!(w.node_process(1).unwrap().raft_core.voters().count(), 3, "the join was not requested");
    let leader = w.leader().unwrap();
    w.submit_request(leader, Request::Join { node: identity, requested_by: "operator".to_owned() }).unwrap();
    w.run_for(1_000 * MS).unwrap();
    assert_eq!(w.node_process(4).unwrap().raft_core.voters().count(), 4);
    // The first two balancers leave the cluster, even if one of them is the leader.
    for gone in [1, 2] {
        for _ in 0..3 {
            let leader = w.leader().unwrap();
            w.submit_request(
                leader,
                Request::Leave { node: NodeId(gone), requested_by: "operator".to_owned() },
            )
            .unwrap();
            w.run_for(3_000 * MS).unwrap();
        }
        assert!(
            w.node_process(4).unwrap().raft_core.voters().all(|v| v.node().0 != gone),
            "{}",
            w.transcript.join("\n")
        );
        w.kill_node(gone);
    }
    w.run_for(500 * MS).unwrap();
    assert_eq!((w.group_owner(TEST_GROUP_ID), w.group_owner(GroupId(2))), (Some(4), Some(4)));
    // A removed node stays out although it still has its store.
    w.start_node(1).unwrap();
    w.run_for(1_000 * MS).unwrap();
    let core = &w.node_process(4).unwrap().raft_core;
    let members: Vec<u64> = core.applied_state().members.iter().map(|m| m.node.id.0).collect();
    let voters: Vec<u64> = core.voters().map(|id| id.node().0).collect();
    assert_eq!((members, voters), (vec![3, 4], vec![4]), "the last balancer votes alone");
}

#[test]
fn node_joins_only_with_the_requested_role() {
    let mut w = form_test_cluster(2, &PAIR_AND_WITNESS, 1);
    let four = Machine::new(4, Role::Balancer, &[1, 2, 3, 4], Timing::default());
    let as_it_is = four.identity.clone();
    w.machines.insert(4, four);
    let voters = |w: &World| w.node_process(w.leader().unwrap()).unwrap().raft_core.voters().count();
    let otherwise = NodeIdentity { role: Role::Witness, ..as_it_is.clone() };
    // Request the join with the wrong role, both before and after the node's first heartbeat.
    let leader = w.leader().unwrap();
    w.submit_request(leader, Request::Join { node: otherwise.clone(), requested_by: "operator".to_owned() })
        .unwrap();
    w.start_node(4).unwrap();
    w.run_for(1_000 * MS).unwrap();
    w.submit_request(leader, Request::Join { node: otherwise, requested_by: "operator".to_owned() }).unwrap();
    w.run_for(1_000 * MS).unwrap();
    assert_eq!(voters(&w), 3);
    // Request the join with the right role twice. The second request has no effect.
    for _ in 0..2 {
        w.submit_request(
            leader,
            Request::Join { node: as_it_is.clone(), requested_by: "operator".to_owned() },
        )
        .unwrap();
        w.run_for(1_000 * MS).unwrap();
        assert_eq!(voters(&w), 4);
    }
}

#[test]
fn cluster_keeps_its_state_after_total_power_failure() {
    let mut w = form_test_cluster(4, &PAIR_AND_WITNESS, 3);
    for id in 1..=3 {
        w.power_off(id);
    }
    for id in 1..=3 {
        w.start_node(id).unwrap();
    }
    w.run_for(1_000 * MS).unwrap();
    assert!((1..=3).all(|g| w.group_owner(GroupId(g)).is_some()));
    let state = w.node_process(1).unwrap().raft_core.applied_state().clone();
    w.invariant_checker.check_no_change_lost(&state).unwrap();
}

/// Regression test: a leader with a full disk renewed its lease but could not commit anything, so a
/// group whose owner had died was never reassigned.
#[test]
fn leader_with_full_disk_steps_down() {
    for seed in 0..5 {
        let mut w = form_test_cluster(seed, &PAIR_AND_WITNESS, 1);
        w.run_for(5_000 * MS).unwrap();
        let leader = w.leader().unwrap();
        w.machine(leader).disk_full = true;
        w.submit_config_change(leader, 2).unwrap();
        w.run_for(4_000 * MS).unwrap();
        let next = w.leader().unwrap();
        assert_ne!(next, leader, "seed {seed}");
        assert!(w.group_owner(TEST_GROUP_ID).is_some_and(|n| n != leader), "seed {seed}");
        w.submit_config_change(next, 1).unwrap();
        assert_eq!(longest_outage(&mut w, 1_000 * MS), 0, "seed {seed}");
    }
}

/// If no other node can take over, a full disk blocks changes but does not interrupt traffic.
#[test]
fn full_disks_on_a_majority_do_not_interrupt_traffic() {
    for (roles, full) in [
        (&PAIR_AND_WITNESS[..2], &[1][..]),
        (&PAIR_AND_WITNESS[..2], &[2][..]),
        (&PAIR_AND_WITNESS[..], &[1, 2, 3][..]),
    ] {
        let mut w = form_test_cluster(3, roles, 1);
        w.run_for(5_000 * MS).unwrap();
        for &node in full {
            w.machine(node).disk_full = true;
        }
        let leader = w.leader().unwrap();
        w.submit_config_change(leader, 2).unwrap();
        assert_eq!(longest_outage(&mut w, 4_000 * MS), 0, "{full:?} of {}", roles.len());
    }
}

/// Replicated timers must continue after a restart and not start over. Examples are drain deadlines
/// and confirmation timeouts.
#[test]
fn confirmation_timeout_continues_across_restart() {
    let mut w = form_test_cluster(1, &PAIR_AND_WITNESS[..1], 1);
    let change = komainu_state::Change::Apply {
        document: super::world::test_document(2, 7),
        if_revision: None,
        confirm_within_ms: Some(20_000),
    };
    let wall_ms = w.machines[&1].now(w.now).unix_time_ms;
    let command = komainu_state::Command { id: None, who: "operator".to_owned(), wall_ms, change };
    w.submit_request(1, Request::Command(Box::new(command))).unwrap();
    w.run_for(15_000 * MS).unwrap();
    w.kill_node(1);
    w.start_node(1).unwrap();
    let pending = |w: &World| w.node_process(1).unwrap().raft_core.applied_state().pending.is_some();
    w.run_for(4_000 * MS).unwrap();
    assert!(pending(&w));
    w.run_for(2_000 * MS).unwrap();
    assert!(!pending(&w));
}

/// A node creates the cluster and dies before the other nodes receive its snapshot. The other nodes
/// eventually form their own cluster. When the first node returns, it must not replicate its log
/// into their cluster.
#[test]
fn two_clusters_with_one_secret_do_not_interfere() {
    let mut met = 0;
    for seed in 0..20 {
        let mut w = World::new(seed, &PAIR_AND_WITNESS, Timing::default());
        (1..=3).try_for_each(|id| w.start_node(id)).unwrap();
        let admitted =
            |w: &World| w.node_process(1).is_some_and(|p| p.raft_core.applied_state().members.len() > 1);
        assert!(w.run_until(3_000 * MS, admitted).unwrap());
        w.kill_node(1);
        w.run_for(26_000 * MS).unwrap();
        let Some(other) = w.leader() else { continue };
        w.start_node(1).unwrap();
        w.run_for(2_000 * MS).unwrap();
        let two = w.node_process(1).is_some_and(|p| !p.raft_core.is_store_empty() && p.raft_core.is_leader());
        met += u32::from(two);
        // The operator must be warned about the second cluster.
        let notices = w.node_process(1).unwrap().lease_core.lock().warnings();
        assert!(!two || notices.iter().any(|n| n.code() == "foreign_cluster_founded_alone"), "{notices:?}");
        assert!(w.node_process(other).is_some_and(|p| p.raft_core.voters().count() >= 2), "seed {seed}");
    }
    assert!(met > 0, "no seed made two clusters");
}

/// Regression test from a system test on a busy machine: a node stalled right after it had created
/// the cluster. The other nodes created a second cluster, although they had received its
/// heartbeats. Two clusters never merge.
#[test]
fn nodes_wait_for_a_stalled_founder() {
    for seed in 0..30 {
        let mut w = World::new(seed, &PAIR_AND_WITNESS, Timing::default());
        (1..=3).try_for_each(|id| w.start_node(id)).unwrap();
        assert!(w.run_until(10_000 * MS, |w| w.leader().is_some()).unwrap(), "seed {seed}");
        let founder = w.leader().unwrap();
        // Pause the node that created the cluster until the other nodes consider it dead. Each seed
        // starts the pause at a different stage of cluster formation.
        w.run_for(seed * 2 * MS).unwrap();
        w.freeze_process(founder, (100 + 60 * seed) * MS);
        let whole = |w: &World| {
            w.leader().and_then(|l| w.node_process(l)).is_some_and(|p| p.raft_core.voters().count() == 3)
        };
        assert!(w.run_until(30_000 * MS, whole).unwrap(), "seed {seed}:\n{}", w.transcript.join("\n"));
    }
}

/// Pauses the owner's machine and clock, and then resumes them. Returns two durations from after
/// the pause: the total time with two owners, and the longest time with no owner.
fn measure_owner_pause_impact(
    w: &mut World,
    owner: u64,
    duration: SimTime,
    card_queue: usize,
) -> (SimTime, SimTime) {
    w.suspend_machine(owner, duration, card_queue);
    w.run_for(duration - 1).unwrap();
    let (mut both, mut none, mut longest) = (0, 0, 0);
    for _ in 0..3_000 {
        w.run_for(MS / 10).unwrap();
        let answering =
            w.machines.values().filter(|m| m.valid_lease_epoch(TEST_GROUP_ID, w.now).is_some()).count();
        both += if answering > 1 { MS / 10 } else { 0 };
        none = if answering == 0 { none + MS / 10 } else { 0 };
        longest = longest.max(none);
    }
    (both, longest)
}

/// Regression test from two virtual machines: the owner was paused for 5 s, and then answered
/// alongside its successor for the rest of its lease.
#[test]
fn paused_owner_stops_answering_right_after_resuming() {
    for (profile, beat) in [(Profile::Default, 20), (Profile::Fast, 5)] {
        for seed in 0..40 {
            for (card_queue, at_most) in [(MAX_BACKLOG_DATAGRAMS, 0), (3, beat + 2), (0, beat + 2)] {
                let mut w =
                    super::faults::form_cluster_with_timing(seed, &PAIR_AND_WITNESS, 1, profile.timing())
                        .unwrap();
                w.run_for(seed * 7 * MS / 3).unwrap();
                let owner = w.group_owner(TEST_GROUP_ID).unwrap();
                let (both, none) = measure_owner_pause_impact(&mut w, owner, 5_000 * MS, card_queue);
                assert!(
                    both <= at_most * MS && none == 0,
                    "{profile:?}, seed {seed}, queue of {card_queue}: two owners for {both} ns, no owner for {none} ns\n{}",
                    w.transcript.join("\n")
                );
                assert_ne!(w.group_owner(TEST_GROUP_ID), Some(owner));
                assert_eq!(
                    w.last_vip_announcer_by_group[&TEST_GROUP_ID],
                    w.group_owner(TEST_GROUP_ID).unwrap(),
                    "clients send to the rightful owner"
                );
            }
        }
    }
}

/// A VM pause that is shorter than an election causes no failover. It interrupts the service for
/// only one network round trip.
#[test]
fn short_pause_causes_no_election() {
    for seed in 0..40 {
        for duration in [10, 40, 60] {
            let mut w = form_test_cluster(seed, &PAIR_AND_WITNESS, 1);
            w.run_for(2_000 * MS + seed * 7 * MS / 3).unwrap();
            let (owner, term) =
                (w.group_owner(TEST_GROUP_ID).unwrap(), w.node_process(1).unwrap().raft_core.term());
            let (both, none) =
                measure_owner_pause_impact(&mut w, owner, duration * MS, MAX_BACKLOG_DATAGRAMS);
            assert_eq!(both, 0);
            assert!(
                none <= 3 * MS,
                "seed {seed}, {duration} ms: no owner for {none} ns\n{}",
                w.transcript.join("\n")
            );
            assert_eq!(
                (w.group_owner(TEST_GROUP_ID), w.node_process(1).unwrap().raft_core.term()),
                (Some(owner), term),
                "seed {seed}"
            );
        }
    }
}
