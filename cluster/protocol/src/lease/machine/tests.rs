//! Tests each state and event of [`LeaseStateMachine`] with explicit timestamps.

mod identity;
mod pauses;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use komainu_proto::domain::{BackendId, GroupId, Health, NodeId, Role};
use komainu_state::api::{HealthObservation, NodeIdentity, SelfHealth};
use komainu_state::time::Instant;
use komainu_state::timing::Timing;

use super::*;
use crate::consensus::Config;
use crate::raft::RaftId;

const TEST_GROUP_ID: GroupId = GroupId(1);
const OWNERSHIP_EPOCH_1: GroupOwnership = GroupOwnership { group: TEST_GROUP_ID, ownership_epoch: 1 };

pub(super) fn at_ms(ms: u64) -> Instant {
    // Start the test clock at 10 s, because the timestamp zero means "never".
    Instant((10_000 + ms) * 1_000_000)
}

fn duration_ms(n: u64) -> Duration {
    Duration::from_millis(n)
}

pub(super) fn test_raft_id(n: u64) -> RaftId {
    RaftId::new(NodeId(n), 7)
}

fn node_address(n: u64) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, n as u8], 7800))
}

fn node_identity(n: u64) -> NodeIdentity {
    let role = if n == 3 { Role::Witness } else { Role::Balancer };
    NodeIdentity { id: NodeId(n), name: format!("n{n}"), role, address: node_address(n) }
}

/// Returns node `n` of a three-node cluster, started at 0 ms.
pub(super) fn test_node(n: u64) -> LeaseStateMachine {
    let config = Config {
        identity: node_identity(n),
        version: "1".to_owned(),
        peers: (1..=3)
            .filter(|p| *p != n)
            .map(|p| crate::consensus::Peer { id: NodeId(p), address: node_address(p) })
            .collect(),
        timing: Timing::default(),
        process_instance_id: 100 + n,
        election_seed: 1,
        raft_id_random_part: 7,
        two_node_partition_policy: crate::pair::TwoNodePartitionPolicy::Safety,
        no_quorum_policy: Default::default(),
        absence_timeout: komainu_state::timing::ABSENCE_TIMEOUT,
        earlier_promise_duration: Duration::ZERO,
        replication_format: NEWEST_REPLICATION_FORMAT,
    };
    let mut p = LeaseStateMachine::new(
        &config,
        StoreAtStartup {
            raft_id: test_raft_id(n),
            cluster_id: 1,
            timeline: 0,
            term: 3,
            last_log_index: 0,
            abandoned_term: 0,
            write_count: 0,
            state_copy_index: None,
        },
        at_ms(0),
    );
    p.update_local_status(|status| {
        status.health = SelfHealth { links_up: true, is_forwarding: true, ..SelfHealth::default() }
    });
    p
}

/// Returns a heartbeat that node `from` sent at `sent`. All nodes share one clock in these tests.
pub(super) fn heartbeat_from(from: u64, sent: Instant) -> Heartbeat {
    let mut other = test_node(from);
    other.advance_clock(sent);
    match other.compose_heartbeat(NodeId(if from == 1 { 2 } else { 1 })) {
        Output::SendHeartbeat { heartbeat: beat, .. } => *beat,
        other => panic!("{other:?}"),
    }
}

/// Returns a heartbeat that node `from` sent as the leader of `term`.
pub(super) fn leader_heartbeat(from: u64, term: u64, sent: Instant) -> Heartbeat {
    Heartbeat { term, is_leader: true, ..heartbeat_from(from, sent) }
}

/// Returns a heartbeat from node `from` that acknowledges the leader's heartbeat sent at `stamp`.
fn ack_heartbeat(from: u64, sent: Instant, leader: u64, term: u64, stamp: Instant) -> Heartbeat {
    Heartbeat {
        ack: Some(HeartbeatAck { instance_id: 100 + leader, sent_at: stamp, term }),
        is_reply: true,
        ..heartbeat_from(from, sent)
    }
}

pub(super) fn receive_heartbeat(p: &mut LeaseStateMachine, b: Heartbeat, now: Instant) {
    let source = b.identity.address;
    p.handle_heartbeat(source, b, now).expect("the heartbeat should be accepted");
}

pub(super) fn drain_outputs(p: &mut LeaseStateMachine) -> Vec<Output> {
    std::iter::from_fn(|| p.poll_output()).collect()
}

fn heartbeat_sent_to(outputs: &[Output], to: u64) -> Option<&Heartbeat> {
    outputs.iter().find_map(|o| match o {
        Output::SendHeartbeat { to: t, heartbeat: beat, .. } if t.0 == to => Some(&**beat),
        _ => None,
    })
}

fn assign_group(p: &mut LeaseStateMachine, node: u64, epoch: u64) {
    let a = GroupOwnerAssignment { owner: Some(NodeId(node)), ownership_epoch: epoch, log_index: 5 };
    p.set_assignments([(TEST_GROUP_ID, a)].into(), 5);
    p.handle_tables_installed(5, p.now);
}

/// Returns node 2, to which a group is assigned. It learned of the election of term 4 at 200 ms.
fn assigned_follower_node() -> LeaseStateMachine {
    let mut p = test_node(2);
    p.record_election(4, at_ms(200));
    assign_group(&mut p, 2, 1);
    p
}

/// Returns the lease state of node 1 as the leader of term 4. It has received a heartbeat from both
/// peers at 200 ms.
pub(super) fn leader_node() -> LeaseStateMachine {
    let mut p = test_node(1);
    receive_heartbeat(&mut p, heartbeat_from(2, at_ms(199)), at_ms(200));
    receive_heartbeat(&mut p, heartbeat_from(3, at_ms(199)), at_ms(200));
    p.start_leading(4, vec![test_raft_id(1), test_raft_id(2), test_raft_id(3)], at_ms(200));
    p.enable_lease_grants(at_ms(200));
    drain_outputs(&mut p);
    p
}

fn answers_arp_for_any_group(p: &LeaseStateMachine, now: Instant) -> bool {
    p.held().leases().any(|(_, l)| l.answer_arp_until > now)
}

/// Runs the timers at `ms`, and returns whether they wake the Raft thread.
fn timers_wake_raft_thread(p: &mut LeaseStateMachine, ms: u64) -> bool {
    drain_outputs(p);
    p.handle_timeout(at_ms(ms));
    drain_outputs(p).contains(&Output::WakeRaftThread)
}

#[test]
fn follower_skips_one_periodic_wakeup_per_raft_heartbeat_while_its_promise_lasts() {
    let mut p = test_node(1);
    // After this leader heartbeat, the node may not vote until 621 ms.
    receive_heartbeat(&mut p, leader_heartbeat(2, 3, at_ms(500)), at_ms(501));
    assert!(timers_wake_raft_thread(&mut p, 510));
    p.record_raft_thread_wakeup();
    assert!(!timers_wake_raft_thread(&mut p, 530));
    assert!(timers_wake_raft_thread(&mut p, 550), "no Raft heartbeat has arrived in this interval");
    p.record_raft_thread_wakeup();
    assert!(timers_wake_raft_thread(&mut p, 610), "the promise expires within the next interval");
}

#[test]
fn leader_never_skips_a_periodic_wakeup() {
    let mut p = leader_node();
    receive_heartbeat(&mut p, ack_heartbeat(2, at_ms(201), 1, 4, at_ms(200)), at_ms(202));
    p.record_raft_thread_wakeup();
    assert!(timers_wake_raft_thread(&mut p, 220));
}

// Tests of the promise not to vote for another leader.

#[test]
fn node_does_not_vote_right_after_startup() {
    let mut p = test_node(1);
    assert!(!p.may_vote(at_ms(119)));
    assert!(p.may_vote(at_ms(120)));
    assert_eq!(p.no_vote_period_ends_at(), at_ms(120));
    p.follower_state.is_only_node = true;
    assert!(p.may_vote(at_ms(0)));
}

#[test]
fn node_does_not_vote_right_after_a_leader_heartbeat() {
    let mut p = test_node(1);
    receive_heartbeat(&mut p, leader_heartbeat(2, 3, at_ms(500)), at_ms(501));
    assert!(!p.may_vote(at_ms(620)));
    assert!(p.may_vote(at_ms(621)));
    assert_eq!(p.no_vote_period_ends_at(), at_ms(621));
}

#[test]
fn follower_heartbeat_does_not_block_voting() {
    let mut p = test_node(1);
    receive_heartbeat(&mut p, heartbeat_from(2, at_ms(500)), at_ms(501));
    assert!(p.may_vote(at_ms(501)));
    assert_eq!(p.leader_status().leader(), None);
}

#[test]
fn heartbeats_of_terms_below_the_promised_term_are_neither_accepted_nor_acknowledged() {
    let mut p = test_node(1);
    receive_heartbeat(&mut p, leader_heartbeat(2, 3, at_ms(500)), at_ms(501));
    p.reject_leaders_below_term(4);
    receive_heartbeat(&mut p, leader_heartbeat(2, 3, at_ms(700)), at_ms(701));
    assert!(p.may_vote(at_ms(701)), "a rejected heartbeat must not renew the promise");
    let out = drain_outputs(&mut p);
    assert_eq!(
        heartbeat_sent_to(&out, 2).expect("expected a reply").ack.map_or(0, |e| e.term),
        0,
        "the heartbeat must be echoed but not acknowledged"
    );
    receive_heartbeat(&mut p, leader_heartbeat(2, 4, at_ms(720)), at_ms(721));
    assert!(!p.may_vote(at_ms(721)));
}

#[test]
fn delayed_heartbeat_does_not_extend_the_no_vote_period() {
    let mut p = test_node(1);
    receive_heartbeat(&mut p, leader_heartbeat(2, 3, at_ms(500)), at_ms(501));
    let old = leader_heartbeat(2, 3, at_ms(400));
    assert_eq!(p.handle_heartbeat(node_address(2), old, at_ms(560)), Err(HeartbeatIgnoreReason::Outdated));
    let same = leader_heartbeat(2, 3, at_ms(500));
    assert_eq!(p.handle_heartbeat(node_address(2), same, at_ms(560)), Err(HeartbeatIgnoreReason::Outdated));
    assert!(p.may_vote(at_ms(621)));
}

#[test]
fn leader_does_not_vote_while_its_lease_is_valid() {
    let mut p = leader_node();
    receive_heartbeat(&mut p, ack_heartbeat(2, at_ms(302), 1, 4, at_ms(300)), at_ms(303));
    assert_eq!(p.leader_status().lease_expires_at(), at_ms(380));
    assert!(!p.may_vote(at_ms(379)));
    assert!(p.may_vote(at_ms(380)));
    // The node still does not vote after it has stepped down.
    p.stop_leading();
    assert!(!p.may_vote(at_ms(379)));
    assert!(p.may_vote(at_ms(380)));
}

// Tests of the leader lease.

#[test]
fn lease_counts_from_the_send_time_of_the_acknowledged_heartbeat() {
    let mut p = leader_node();
    assert_eq!(p.leader_status().lease_expires_at(), Instant::default());
    receive_heartbeat(&mut p, ack_heartbeat(3, at_ms(302), 1, 4, at_ms(300)), at_ms(303));
    assert_eq!(p.leader_status().lease_expires_at(), at_ms(380));
    // An older acknowledgement never shortens the lease.
    receive_heartbeat(&mut p, ack_heartbeat(2, at_ms(304), 1, 4, at_ms(250)), at_ms(305));
    assert_eq!(p.leader_status().lease_expires_at(), at_ms(380));
}

#[test]
fn acknowledgement_with_wrong_term_process_or_timestamp_is_ignored() {
    let mut p = leader_node();
    receive_heartbeat(&mut p, ack_heartbeat(2, at_ms(301), 1, 3, at_ms(300)), at_ms(302));
    receive_heartbeat(&mut p, ack_heartbeat(2, at_ms(303), 9, 4, at_ms(300)), at_ms(304));
    receive_heartbeat(&mut p, ack_heartbeat(2, at_ms(305), 1, 4, at_ms(199)), at_ms(306));
    receive_heartbeat(&mut p, ack_heartbeat(2, at_ms(307), 1, 4, at_ms(900)), at_ms(308));
    assert_eq!(p.leader_status().lease_expires_at(), Instant::default());
}

#[test]
fn acknowledgement_from_a_new_raft_id_does_not_count_as_a_voter() {
    let mut p = leader_node();
    // The node has restarted with a new Raft store, so it does not remember its earlier promises
    // not to vote.
    let mut b = ack_heartbeat(2, at_ms(400), 1, 4, at_ms(390));
    b.from = RaftId::new(NodeId(2), 8);
    b.instance_id = 999;
    receive_heartbeat(&mut p, b, at_ms(400));
    assert_eq!(p.leader_status().lease_expires_at(), Instant::default());
}

#[test]
fn leader_steps_down_for_a_leader_of_a_higher_term() {
    let mut p = leader_node();
    receive_heartbeat(&mut p, leader_heartbeat(2, 4, at_ms(300)), at_ms(301));
    assert!(p.leader_status().is_leading(), "a heartbeat of the same term must not end leadership");
    receive_heartbeat(&mut p, leader_heartbeat(2, 5, at_ms(302)), at_ms(303));
    assert!(!p.leader_status().is_leading());
    assert_eq!(p.leader_status().leader(), Some((test_raft_id(2), 5)));
}

#[test]
fn sole_voter_renews_its_lease_without_acknowledgements() {
    let mut p = test_node(1);
    p.start_leading(4, vec![test_raft_id(1)], at_ms(10));
    assign_group(&mut p, 1, 1);
    assert!(!answers_arp_for_any_group(&p, at_ms(10)), "no lease before the term's first entry is applied");
    p.enable_lease_grants(at_ms(20));
    assert!(answers_arp_for_any_group(&p, at_ms(20)));
    p.handle_timeout(at_ms(50));
    assert_eq!(p.leader_status().lease_expires_at(), at_ms(130));
}

// Tests of the leases that the leader grants.

#[test]
fn a_grant_ends_before_the_leaders_lease_does() {
    let mut p = leader_node();
    assign_group(&mut p, 2, 1);
    // Node 2 sends its heartbeat at 302 ms. When the heartbeat arrives at 303 ms, the leader's
    // lease has 77 ms left. Node 2 therefore gets 77 ms, counted from the heartbeat's send time,
    // minus an allowance for clock drift.
    receive_heartbeat(&mut p, ack_heartbeat(2, at_ms(302), 1, 4, at_ms(300)), at_ms(303));
    let out = drain_outputs(&mut p);
    let b = heartbeat_sent_to(&out, 2).expect("expected a heartbeat");
    assert_eq!(b.lease_grants, [OWNERSHIP_EPOCH_1]);
    let c = b.leader_contact_deadline.expect("expected a contact deadline");
    assert_eq!((c.instance_id, c.receiver_heartbeat_sent_at), (102, at_ms(302)));
    assert_eq!(c.valid_for, Timing::default().subtract_clock_drift_margin(duration_ms(77)));
    // The witness is granted no lease.
    p.handle_timeout(at_ms(310));
    let out = drain_outputs(&mut p);
    assert_eq!(heartbeat_sent_to(&out, 3).expect("expected a heartbeat").lease_grants, []);
}

#[test]
fn grants_require_a_leader_lease_and_the_first_entry_of_the_term() {
    let mut p = leader_node();
    assign_group(&mut p, 2, 1);
    p.handle_timeout(at_ms(220));
    assert_eq!(
        heartbeat_sent_to(&drain_outputs(&mut p), 2).expect("expected a heartbeat").lease_grants,
        [],
        "no grant without a leader lease"
    );

    let mut p = test_node(1);
    receive_heartbeat(&mut p, heartbeat_from(2, at_ms(199)), at_ms(200));
    p.start_leading(4, vec![test_raft_id(1), test_raft_id(2), test_raft_id(3)], at_ms(200));
    assign_group(&mut p, 2, 1);
    drain_outputs(&mut p);
    receive_heartbeat(&mut p, ack_heartbeat(2, at_ms(212), 1, 4, at_ms(210)), at_ms(213));
    p.handle_timeout(at_ms(220));
    assert_eq!(
        heartbeat_sent_to(&drain_outputs(&mut p), 2).expect("expected a heartbeat").lease_grants,
        [],
        "no grant before the term's first entry is applied"
    );
}

#[test]
fn unreachable_node_receives_no_grants() {
    let mut p = leader_node();
    assign_group(&mut p, 2, 1);
    // Node 3 keeps the leader lease alive. Node 2 has been unreachable since 200 ms.
    receive_heartbeat(&mut p, ack_heartbeat(3, at_ms(270), 1, 4, at_ms(269)), at_ms(270));
    p.handle_timeout(at_ms(270));
    let out = drain_outputs(&mut p);
    let b = heartbeat_sent_to(&out, 2).expect("an unreachable node should still get heartbeats");
    assert_eq!((&b.lease_grants[..], b.leader_contact_deadline), (&[][..], None));
}

/// Regression test: after the machine had stalled for 60 to 80 ms, the owner waited a whole
/// heartbeat interval for its lease.
#[test]
fn owner_gets_its_grant_as_soon_as_the_leader_regains_its_lease() {
    let mut p = leader_node();
    assign_group(&mut p, 2, 1);
    receive_heartbeat(&mut p, ack_heartbeat(2, at_ms(302), 1, 4, at_ms(300)), at_ms(303));
    drain_outputs(&mut p);
    // All nodes stall until the lease has expired, and then send their heartbeats at the same time.
    p.handle_timeout(at_ms(400));
    assert_eq!(heartbeat_sent_to(&drain_outputs(&mut p), 2).expect("expected a heartbeat").lease_grants, []);
    receive_heartbeat(&mut p, heartbeat_from(2, at_ms(400)), at_ms(401));
    assert_eq!(
        heartbeat_sent_to(&drain_outputs(&mut p), 2).expect("expected a reply").lease_grants,
        [],
        "no grant without a leader lease"
    );
    receive_heartbeat(&mut p, ack_heartbeat(3, at_ms(401), 1, 4, at_ms(400)), at_ms(402));
    let out = drain_outputs(&mut p);
    let b = heartbeat_sent_to(&out, 2).expect("expected an immediate grant");
    assert_eq!((&b.lease_grants[..], b.is_reply), (&[OWNERSHIP_EPOCH_1][..], true));
    // The leader sends only one extra heartbeat to renew an expiring lease. It sends none if the
    // regular heartbeat is early enough.
    receive_heartbeat(&mut p, ack_heartbeat(2, at_ms(402), 1, 4, at_ms(400)), at_ms(403));
    assert_eq!(heartbeat_sent_to(&drain_outputs(&mut p), 2), None);
}

#[test]
fn grant_must_name_the_receiving_process_and_a_valid_timestamp() {
    let mut p = assigned_follower_node();
    let grant = |instance, stamp, sent| Heartbeat {
        lease_grants: vec![OWNERSHIP_EPOCH_1],
        leader_contact_deadline: Some(LeaderContactDeadline {
            instance_id: instance,
            receiver_heartbeat_sent_at: stamp,
            valid_for: duration_ms(70),
        }),
        ..leader_heartbeat(1, 4, sent)
    };
    receive_heartbeat(&mut p, grant(999, at_ms(300), at_ms(301)), at_ms(302));
    assert!(!answers_arp_for_any_group(&p, at_ms(302)), "a grant for another process must be ignored");
    receive_heartbeat(&mut p, grant(102, at_ms(400), at_ms(303)), at_ms(304));
    assert!(!answers_arp_for_any_group(&p, at_ms(304)), "a grant with a future timestamp must be ignored");
    receive_heartbeat(&mut p, grant(102, Instant(1), at_ms(305)), at_ms(306));
    assert!(
        !answers_arp_for_any_group(&p, at_ms(306)),
        "a grant with a timestamp from before startup must be ignored"
    );
    receive_heartbeat(&mut p, grant(102, at_ms(300), at_ms(307)), at_ms(308));
    assert!(answers_arp_for_any_group(&p, at_ms(369)) && !answers_arp_for_any_group(&p, at_ms(370)));
}

#[test]
fn grant_from_a_lower_term_is_ignored() {
    let mut p = assigned_follower_node();
    p.reject_leaders_below_term(5);
    let contact = Some(LeaderContactDeadline {
        instance_id: 102,
        receiver_heartbeat_sent_at: at_ms(300),
        valid_for: duration_ms(70),
    });
    receive_heartbeat(
        &mut p,
        Heartbeat {
            lease_grants: vec![OWNERSHIP_EPOCH_1],
            leader_contact_deadline: contact,
            ..leader_heartbeat(1, 4, at_ms(301))
        },
        at_ms(302),
    );
    assert!(!answers_arp_for_any_group(&p, at_ms(302)));
}

#[test]
fn leader_that_steps_down_keeps_its_leases_until_they_expire() {
    let mut p = leader_node();
    assign_group(&mut p, 1, 1);
    receive_heartbeat(&mut p, ack_heartbeat(2, at_ms(302), 1, 4, at_ms(300)), at_ms(303));
    assert!(answers_arp_for_any_group(&p, at_ms(303)));
    p.stop_leading();
    p.handle_timeout(at_ms(340));
    assert!(answers_arp_for_any_group(&p, at_ms(379)) && !answers_arp_for_any_group(&p, at_ms(380)));
}

/// Returns the latest time at which a granted lease can expire. The grantee's heartbeat arrived at
/// `received`, and the leader's lease then had `left` ms remaining. The calculation assumes that
/// chrony slows the grantee's clock and speeds up the leader's.
fn expected_grant_expiry(received: u64, left: u64) -> Instant {
    let timing = Timing::default();
    at_ms(received)
        .saturating_add(timing.add_clock_drift_margin(timing.subtract_clock_drift_margin(duration_ms(left))))
}

// Tests of the handover of a group to another owner.

#[test]
fn revoked_group_is_free_after_release_or_grant_expiry() {
    let granted = || {
        let mut p = leader_node();
        assign_group(&mut p, 2, 1);
        receive_heartbeat(&mut p, ack_heartbeat(2, at_ms(302), 1, 4, at_ms(300)), at_ms(303));
        drain_outputs(&mut p);
        p.revoke_group_lease(OWNERSHIP_EPOCH_1, at_ms(304));
        p
    };
    let mut p = granted();
    assert!(!p.can_reassign_group(OWNERSHIP_EPOCH_1, at_ms(304)));
    let out = drain_outputs(&mut p);
    let b = heartbeat_sent_to(&out, 2).expect("expected an immediate heartbeat");
    assert_eq!((&b.lease_grants[..], &b.lease_release_requests[..]), (&[][..], &[OWNERSHIP_EPOCH_1][..]));
    receive_heartbeat(
        &mut p,
        Heartbeat { released_groups: vec![OWNERSHIP_EPOCH_1], ..heartbeat_from(2, at_ms(306)) },
        at_ms(307),
    );
    assert!(p.can_reassign_group(OWNERSHIP_EPOCH_1, at_ms(307)));

    let p = granted();
    let over = expected_grant_expiry(303, 77);
    assert!(over > at_ms(380) && over < at_ms(394), "{over:?}");
    assert!(!p.can_reassign_group(OWNERSHIP_EPOCH_1, Instant(over.0 - 1)));
    assert!(p.can_reassign_group(OWNERSHIP_EPOCH_1, over));
}

#[test]
fn release_by_another_process_does_not_free_the_group() {
    let mut p = leader_node();
    assign_group(&mut p, 2, 1);
    receive_heartbeat(&mut p, ack_heartbeat(2, at_ms(302), 1, 4, at_ms(300)), at_ms(303));
    drain_outputs(&mut p);
    p.revoke_group_lease(OWNERSHIP_EPOCH_1, at_ms(304));
    let other = Heartbeat {
        instance_id: 999,
        released_groups: vec![OWNERSHIP_EPOCH_1],
        ..heartbeat_from(2, at_ms(370))
    };
    receive_heartbeat(&mut p, other, at_ms(370));
    assert!(!p.can_reassign_group(OWNERSHIP_EPOCH_1, at_ms(370)));
    assert!(p.can_reassign_group(OWNERSHIP_EPOCH_1, at_ms(400)));
}

#[test]
fn owner_stops_answering_before_it_reports_a_release() {
    let mut p = assigned_follower_node();
    let contact = Some(LeaderContactDeadline {
        instance_id: 102,
        receiver_heartbeat_sent_at: at_ms(300),
        valid_for: duration_ms(70),
    });
    receive_heartbeat(
        &mut p,
        Heartbeat {
            lease_grants: vec![OWNERSHIP_EPOCH_1],
            leader_contact_deadline: contact,
            ..leader_heartbeat(1, 4, at_ms(301))
        },
        at_ms(302),
    );
    drain_outputs(&mut p);
    receive_heartbeat(
        &mut p,
        Heartbeat {
            lease_release_requests: vec![OWNERSHIP_EPOCH_1],
            leader_contact_deadline: contact,
            ..leader_heartbeat(1, 4, at_ms(310))
        },
        at_ms(311),
    );
    let out = drain_outputs(&mut p);
    let lease = out.iter().position(
        |o| matches!(o, Output::SetLease { lease, .. } if lease.answer_arp_until == Instant::default()),
    );
    let released = out.iter().position(|o| matches!(o, Output::SendHeartbeat { heartbeat: beat, .. } if beat.released_groups == [OWNERSHIP_EPOCH_1]));
    assert!(
        lease.expect("the lease should end in the data path")
            < released.expect("the release should be reported"),
        "{out:?}"
    );
    // The node has released the VIP group, so a delayed grant from the leader must not restore its
    // lease.
    receive_heartbeat(
        &mut p,
        Heartbeat {
            lease_grants: vec![OWNERSHIP_EPOCH_1],
            leader_contact_deadline: contact,
            ..leader_heartbeat(1, 4, at_ms(320))
        },
        at_ms(321),
    );
    assert!(!answers_arp_for_any_group(&p, at_ms(321)));
}

#[test]
fn group_of_the_leader_is_free_only_after_its_data_path_drops_the_lease() {
    let mut p = leader_node();
    assign_group(&mut p, 1, 1);
    receive_heartbeat(&mut p, ack_heartbeat(2, at_ms(302), 1, 4, at_ms(300)), at_ms(303));
    drain_outputs(&mut p);
    p.revoke_group_lease(OWNERSHIP_EPOCH_1, at_ms(304));
    assert!(!p.can_reassign_group(OWNERSHIP_EPOCH_1, at_ms(304)), "the data path still has the lease");
    assert!(matches!(p.poll_output(), Some(Output::WakeRaftThread | Output::SetLease { .. })));
    while !p.outbox.last_output_ends_lease {
        p.poll_output();
    }
    assert!(
        !p.can_reassign_group(OWNERSHIP_EPOCH_1, at_ms(304)),
        "the end of the lease is still being written"
    );
    drain_outputs(&mut p);
    assert!(p.can_reassign_group(OWNERSHIP_EPOCH_1, at_ms(304)));
}

// Tests of leadership transfer.

#[test]
fn leader_transfers_leadership_only_after_grants_to_other_nodes_expire() {
    let mut p = leader_node();
    assign_group(&mut p, 2, 1);
    receive_heartbeat(&mut p, ack_heartbeat(2, at_ms(302), 1, 4, at_ms(300)), at_ms(303));
    drain_outputs(&mut p);
    assert!(!p.finalize_leadership_transfer_target(NodeId(3), at_ms(304)), "node 2 holds a grant");
    p.suspend_grants_except(Some(NodeId(3)));
    assert!(
        !p.finalize_leadership_transfer_target(NodeId(3), at_ms(380)),
        "the grant may still be valid on a slow clock"
    );
    assert!(p.finalize_leadership_transfer_target(NodeId(3), expected_grant_expiry(303, 77)));

    let mut p = leader_node();
    assign_group(&mut p, 1, 1);
    receive_heartbeat(&mut p, ack_heartbeat(2, at_ms(302), 1, 4, at_ms(300)), at_ms(303));
    drain_outputs(&mut p);
    assert!(!p.finalize_leadership_transfer_target(NodeId(2), at_ms(304)), "the leader still owns a group");
}

/// Regression test: a leadership transfer left the groups without an owner. This happened when the
/// transfer outlasted the lease or its only datagram was lost.
#[test]
fn outgoing_leader_keeps_granting_leases_only_to_its_successor() {
    let mut p = leader_node();
    assign_group(&mut p, 2, 1);
    assert!(p.finalize_leadership_transfer_target(NodeId(2), at_ms(304)));
    receive_heartbeat(&mut p, ack_heartbeat(2, at_ms(306), 1, 4, at_ms(305)), at_ms(307));
    receive_heartbeat(&mut p, ack_heartbeat(3, at_ms(306), 1, 4, at_ms(305)), at_ms(307));
    assert_eq!(
        p.leader_status().lease_expires_at(),
        at_ms(305).saturating_add(Timing::default().longest_safe_lease())
    );
    p.handle_timeout(at_ms(320));
    let out = drain_outputs(&mut p);
    let b = heartbeat_sent_to(&out, 2).expect("expected a heartbeat");
    assert!(b.is_leader && b.leader_contact_deadline.is_some() && b.lease_grants.len() == 1);
    // The leader now grants leases only to the target of the leadership transfer, even if the
    // transfer is abandoned.
    assign_group(&mut p, 3, 2);
    p.handle_timeout(at_ms(340));
    let out = drain_outputs(&mut p);
    assert!(heartbeat_sent_to(&out, 3).expect("expected a heartbeat").lease_grants.is_empty());
    p.suspend_grants_except(None);
    assign_group(&mut p, 1, 3);
    p.handle_timeout(at_ms(360));
    assert!(
        !drain_outputs(&mut p)
            .iter()
            .any(|o| matches!(o, Output::SetLease { lease, .. } if lease.answer_arp_until > at_ms(360)))
    );
}

// Tests of sending and receiving heartbeats.

#[test]
fn heartbeats_are_sent_every_interval_and_missed_ones_are_skipped() {
    let mut p = test_node(1);
    p.handle_timeout(at_ms(0));
    let out = drain_outputs(&mut p);
    assert!(heartbeat_sent_to(&out, 2).is_some() && heartbeat_sent_to(&out, 3).is_some());
    assert_eq!(p.next_deadline(), at_ms(20));
    p.handle_timeout(at_ms(10));
    assert_eq!(drain_outputs(&mut p), []);
    // The process stalls for three seconds.
    p.handle_timeout(at_ms(3_007));
    assert_eq!(drain_outputs(&mut p).iter().filter(|o| matches!(o, Output::SendHeartbeat { .. })).count(), 2);
    assert_eq!(p.next_deadline(), at_ms(3_027));
}

#[test]
fn leader_heartbeat_gets_an_immediate_reply_but_a_reply_does_not() {
    let mut p = test_node(1);
    drain_outputs(&mut p);
    receive_heartbeat(&mut p, leader_heartbeat(2, 4, at_ms(30)), at_ms(31));
    let out = drain_outputs(&mut p);
    let b = heartbeat_sent_to(&out, 2).expect("expected a reply");
    assert!(b.is_reply);
    assert_eq!(b.ack, Some(HeartbeatAck { instance_id: 102, sent_at: at_ms(30), term: 4 }));
    assert!(heartbeat_sent_to(&out, 3).is_none());
    receive_heartbeat(&mut p, Heartbeat { is_reply: true, ..leader_heartbeat(2, 4, at_ms(32)) }, at_ms(33));
    assert!(heartbeat_sent_to(&drain_outputs(&mut p), 2).is_none());
}

#[test]
fn heartbeats_with_own_id_other_cluster_or_too_many_senders_are_ignored() {
    let mut p = test_node(1);
    assert_eq!(
        p.handle_heartbeat(node_address(1), heartbeat_from(1, at_ms(1)), at_ms(2)),
        Err(HeartbeatIgnoreReason::OwnId)
    );
    let other = Heartbeat { cluster_id: 9, ..heartbeat_from(2, at_ms(1)) };
    assert_eq!(
        p.handle_heartbeat(node_address(2), other, at_ms(2)),
        Err(HeartbeatIgnoreReason::OtherCluster)
    );
    for n in 4..200 {
        let _ = p.handle_heartbeat(node_address(n), heartbeat_from(n, at_ms(1)), at_ms(2));
    }
    assert!(p.peers().count() <= crate::gossip::MAX_PEERS);
}

#[test]
fn only_differing_check_results_are_sent_in_rotation() {
    let mut p = test_node(1);
    let backends = 100;
    p.set_health_states((1..=backends).map(|b| (BackendId(b), Some(Health::Up.into()))).collect());
    for b in 1..=backends {
        let health = if b % 2 == 0 { Health::Down } else { Health::Up };
        p.handle_check_result(HealthObservation {
            backend: BackendId(b),
            health,
            busy: false,
            reason: "connection refused".to_owned(),
        });
    }
    let mut seen = BTreeSet::new();
    for n in 0..5 {
        p.handle_timeout(at_ms(20 * n));
        let out = drain_outputs(&mut p);
        let b = heartbeat_sent_to(&out, 2).expect("expected a heartbeat");
        assert!(
            b.health_check_results.len() <= MAX_HEALTH_CHECK_RESULTS
                && b.health_check_results.iter().all(|o| o.health == Health::Down)
        );
        seen.extend(b.health_check_results.iter().map(|o| o.backend));
    }
    assert_eq!(seen.len(), 50);
    // Results are no longer sent once the replicated health states match them.
    p.set_health_states((1..=backends).map(|b| (BackendId(b), Some(Health::Down.into()))).collect());
    p.set_health_states(
        (1..=backends).filter(|b| b % 2 == 1).map(|b| (BackendId(b), Some(Health::Up.into()))).collect(),
    );
    p.handle_timeout(at_ms(200));
    assert_eq!(
        heartbeat_sent_to(&drain_outputs(&mut p), 2).expect("expected a heartbeat").health_check_results,
        []
    );
}

#[test]
fn heartbeat_that_affects_ownership_wakes_the_raft_thread() {
    let mut p = test_node(1);
    receive_heartbeat(&mut p, heartbeat_from(2, at_ms(1)), at_ms(2));
    drain_outputs(&mut p);
    receive_heartbeat(&mut p, heartbeat_from(2, at_ms(3)), at_ms(4));
    assert!(
        !drain_outputs(&mut p).contains(&Output::WakeRaftThread),
        "an unchanged heartbeat must not wake the Raft thread"
    );
    let unfit = SelfHealth { links_up: false, ..SelfHealth::default() };
    for beat in [
        Heartbeat { health: unfit, ..heartbeat_from(2, at_ms(5)) },
        Heartbeat { stepping_down: true, ..heartbeat_from(2, at_ms(6)) },
        Heartbeat { released_groups: vec![OWNERSHIP_EPOCH_1], ..heartbeat_from(2, at_ms(7)) },
        leader_heartbeat(2, 4, at_ms(8)),
    ] {
        let now = beat.sent_at;
        receive_heartbeat(&mut p, beat, now);
        assert!(drain_outputs(&mut p).contains(&Output::WakeRaftThread));
    }
}

/// Two nodes in standalone mode regain contact. The node with the lower log history (timeline) ID
/// ends its leases as soon as its peer echoes a heartbeat back to it.
#[test]
fn reply_from_a_node_on_a_higher_timeline_ends_leases_before_the_next_heartbeat() {
    let mut p = test_node(1);
    p.join_cluster(1, 8);
    p.set_assignments(
        [(TEST_GROUP_ID, GroupOwnerAssignment { owner: Some(NodeId(1)), ownership_epoch: 1, log_index: 5 })]
            .into(),
        5,
    );
    p.handle_tables_installed(5, at_ms(0));
    p.start_leading(8, vec![test_raft_id(1)], at_ms(1));
    p.enable_lease_grants(at_ms(1));
    drain_outputs(&mut p);
    assert!(p.held().holds_any_lease(at_ms(2)));
    let mut meet = |timeline, met, ms| {
        let other = Heartbeat {
            raft_log_history_id: timeline,
            diverged_log_heartbeat_ack: met,
            ..heartbeat_from(2, at_ms(ms))
        };
        assert_eq!(
            p.handle_heartbeat(node_address(2), other, at_ms(ms + 1)),
            Err(HeartbeatIgnoreReason::OtherTimeline)
        );
        let out = drain_outputs(&mut p);
        (out, p.gossip().winning_node_and_log_history(), p.held().holds_any_lease(at_ms(ms + 2)))
    };
    // If the sender has a lower timeline ID, this node replies and announces its addresses again.
    let (out, yields, holds) = meet(3, None, 10);
    assert!(out.contains(&Output::AnnounceVips { group: TEST_GROUP_ID }) && yields.is_none() && holds);
    assert_eq!(
        heartbeat_sent_to(&out, 2).unwrap().diverged_log_heartbeat_ack.map(|e| (e.instance_id, e.sent_at)),
        Some((102, at_ms(10)))
    );
    // A heartbeat with a higher timeline ID is not enough to end the leases. It may be an old
    // datagram, or a reply that was meant for another process.
    let echo = |instance, ms| Some(HeartbeatAck { instance_id: instance, sent_at: at_ms(ms), term: 8 });
    for (n, met) in [(0, None), (1, echo(100, 11)), (2, echo(101, 999))] {
        let (_, yields, holds) = meet(9, met, 20 + 2 * n);
        assert!(yields.is_none() && holds, "{met:?}");
    }
    let (out, yields, holds) = meet(9, echo(101, 11), 30);
    assert!(yields == Some((NodeId(2), 9)) && !holds);
    let ended = out.iter().position(|o| matches!(o, Output::SetLease { .. })).unwrap();
    assert!(
        out.iter().position(|o| matches!(o, Output::SendHeartbeat { .. })).is_none_or(|said| ended < said)
    );
    assert!(!p.may_vote(at_ms(10_000)));
}

// Tests of death notices, which announce that a process has exited.

/// Returns the death notice of process `instance` of node `from`, whose last grant expires at
/// `granted_until`.
fn death_notice_from(from: u64, instance: u64, granted_until: Instant) -> DeathNotice {
    DeathNotice {
        from: test_raft_id(from),
        instance_id: instance,
        cluster_id: 1,
        granted_leases_expire_at: granted_until,
    }
}

/// Returns node 1 following node 2, which leads in term 3 and sent its newest heartbeat at 500 ms.
fn follower_node() -> LeaseStateMachine {
    let mut p = test_node(1);
    receive_heartbeat(&mut p, leader_heartbeat(2, 3, at_ms(500)), at_ms(501));
    assert!(!p.may_vote(at_ms(502)));
    p
}

#[test]
fn death_of_a_leader_without_lease_grants_allows_voting_immediately() {
    let mut p = follower_node();
    assert!(p.handle_death_notice(death_notice_from(2, 102, Instant(0)), at_ms(503)));
    assert!(p.may_vote(at_ms(503)) && p.no_vote_period_ends_at() <= at_ms(503));
    assert_eq!((p.leader_status().leader(), p.leader_status().leader_died_at()), (None, Some(at_ms(503))));
    assert!(!p.peer(NodeId(2)).expect("the peer should be known").alive);
    // Late heartbeats from the dead leader do not extend the time in which this node refuses to
    // vote.
    let late = leader_heartbeat(2, 3, at_ms(502));
    assert_eq!(p.handle_heartbeat(node_address(2), late, at_ms(504)), Err(HeartbeatIgnoreReason::Outdated));
    assert!(p.may_vote(at_ms(504)));
    // A repeated death notice is ignored.
    assert!(!p.handle_death_notice(death_notice_from(2, 102, Instant(0)), at_ms(505)));
    // Heartbeats from the next leader keep this node from voting, as usual.
    receive_heartbeat(&mut p, leader_heartbeat(3, 4, at_ms(510)), at_ms(511));
    assert!(!p.may_vote(at_ms(630)) && p.may_vote(at_ms(631)));
    assert_eq!(p.leader_status().leader_died_at(), None);
}

#[test]
fn voting_stays_blocked_while_a_dead_leaders_lease_grants_may_be_valid() {
    for granted_until in [at_ms(500), at_ms(580)] {
        let mut p = follower_node();
        assert!(p.handle_death_notice(death_notice_from(2, 102, granted_until), at_ms(503)));
        assert!(!p.may_vote(at_ms(620)) && p.may_vote(at_ms(621)));
        assert_eq!(p.no_vote_period_ends_at(), at_ms(621));
        // The node still records that the leader has exited, so it starts an election as soon as it
        // may vote.
        assert!(p.leader_status().leader_died_at().is_some());
    }
    // Here, all of the leader's grants had expired before the leader sent its last heartbeat. The
    // follower may therefore vote at once.
    let mut p = follower_node();
    p.handle_death_notice(death_notice_from(2, 102, at_ms(499)), at_ms(503));
    assert!(p.may_vote(at_ms(503)));
}

#[test]
fn death_notice_does_not_affect_other_processes_or_nodes() {
    for other in [
        death_notice_from(2, 999, Instant(0)),
        death_notice_from(3, 103, Instant(0)),
        death_notice_from(9, 102, Instant(0)),
    ] {
        let mut p = follower_node();
        receive_heartbeat(&mut p, heartbeat_from(3, at_ms(500)), at_ms(501));
        p.handle_death_notice(other, at_ms(503));
        assert!(!p.may_vote(at_ms(503)), "{other:?}");
        assert!(p.peer(NodeId(2)).expect("the peer should be known").alive, "{other:?}");
    }
    let mut p = follower_node();
    assert!(
        !p.handle_death_notice(
            DeathNotice { cluster_id: 2, ..death_notice_from(2, 102, Instant(0)) },
            at_ms(503)
        ),
        "a death notice from another cluster must be ignored"
    );
    assert!(!p.may_vote(at_ms(503)));
}

#[test]
fn death_notice_does_not_shorten_the_startup_wait_or_own_lease() {
    // The node must still wait after startup before it votes.
    let mut p = test_node(1);
    receive_heartbeat(&mut p, leader_heartbeat(2, 3, at_ms(50)), at_ms(51));
    p.handle_death_notice(death_notice_from(2, 102, Instant(0)), at_ms(52));
    assert!(!p.may_vote(at_ms(119)) && p.may_vote(at_ms(120)));
    // The node still may not vote until its own lease as the leader has expired.
    let mut p = leader_node();
    receive_heartbeat(&mut p, ack_heartbeat(2, at_ms(250), 1, 4, at_ms(249)), at_ms(250));
    p.stop_leading();
    receive_heartbeat(&mut p, leader_heartbeat(2, 5, at_ms(260)), at_ms(261));
    p.handle_death_notice(death_notice_from(2, 102, Instant(0)), at_ms(262));
    assert!(!p.may_vote(at_ms(328)) && p.may_vote(at_ms(329)));
}

#[test]
fn grants_to_a_dead_process_are_released_immediately() {
    let mut p = leader_node();
    receive_heartbeat(&mut p, ack_heartbeat(2, at_ms(250), 1, 4, at_ms(249)), at_ms(250));
    assign_group(&mut p, 2, 1);
    assert_eq!(
        heartbeat_sent_to(&drain_outputs(&mut p), 2).expect("expected a heartbeat").lease_grants,
        [OWNERSHIP_EPOCH_1]
    );
    assert_eq!(p.leader_status().last_grant_expiry_for(NodeId(2)), expected_grant_expiry(250, 79));
    p.handle_death_notice(death_notice_from(2, 999, Instant(0)), at_ms(260));
    p.revoke_group_lease(OWNERSHIP_EPOCH_1, at_ms(260));
    assert!(
        !p.can_reassign_group(OWNERSHIP_EPOCH_1, at_ms(260)),
        "the death of another process must not free the group"
    );
    p.handle_death_notice(death_notice_from(2, 102, Instant(0)), at_ms(260));
    drain_outputs(&mut p);
    assert!(
        p.can_reassign_group(OWNERSHIP_EPOCH_1, at_ms(260))
            && p.leader_status().last_grant_expiry_for(NodeId(2)) <= at_ms(260)
    );
    // After the peer restarts, its new process is accepted immediately. The exit notification of
    // the old process does not affect the new leases.
    receive_heartbeat(
        &mut p,
        Heartbeat { instance_id: 555, ..ack_heartbeat(2, at_ms(265), 1, 4, at_ms(255)) },
        at_ms(265),
    );
    assert!(p.peer(NodeId(2)).expect("the peer should be known").alive);
    assign_group(&mut p, 2, 2);
    drain_outputs(&mut p);
    assert!(p.leader_status().last_grant_expiry_for(NodeId(2)) > at_ms(265));
    p.handle_death_notice(death_notice_from(2, 102, Instant(0)), at_ms(266));
    assert!(
        p.leader_status().last_grant_expiry_for(NodeId(2)) > at_ms(266),
        "a repeated notice must not affect the new process"
    );
}

#[test]
fn death_notice_is_updated_before_a_grant_is_sent() {
    let mut p = leader_node();
    receive_heartbeat(&mut p, ack_heartbeat(2, at_ms(250), 1, 4, at_ms(249)), at_ms(250));
    drain_outputs(&mut p);
    assign_group(&mut p, 2, 1);
    let (mut until, mut granted) = (Instant(0), false);
    for o in drain_outputs(&mut p) {
        match o {
            Output::DeathNotice(death_notice) => {
                assert_eq!((death_notice.notice.instance_id, death_notice.recipients.len()), (101, 2));
                until = death_notice.notice.granted_leases_expire_at;
            }
            Output::SendHeartbeat { heartbeat: beat, .. } if !beat.lease_grants.is_empty() => {
                granted = true;
                assert_eq!(until, expected_grant_expiry(250, 79));
            }
            _ => {}
        }
    }
    assert!(granted);
    // An unchanged death notice is not published again.
    p.handle_timeout(at_ms(251));
    assert!(!drain_outputs(&mut p).iter().any(|o| matches!(o, Output::DeathNotice(_))));
}

#[test]
fn death_notice_is_published_before_the_first_heartbeat() {
    let mut p = test_node(1);
    p.handle_timeout(at_ms(0));
    let first = drain_outputs(&mut p)
        .into_iter()
        .find(|o| matches!(o, Output::DeathNotice(_) | Output::SendHeartbeat { .. }));
    assert!(matches!(first, Some(Output::DeathNotice(_))), "{first:?}");
}

// Tests of nodes with a stalled thread or task.

/// Simulates node 2 for `seconds` as the group's owner, with node 1 as the leader. All nodes stay
/// reachable, and the callback `each` runs every 20 ms.
fn run_follower(seconds: u64, each: impl FnMut(&mut LeaseStateMachine, Instant)) -> LeaseStateMachine {
    run_follower_with_leader_index(9, seconds, each)
}

/// Like [`run_follower`], with node 1 reporting that it has installed the forwarding tables for log
/// index `installed`.
fn run_follower_with_leader_index(
    installed: u64,
    seconds: u64,
    mut each: impl FnMut(&mut LeaseStateMachine, Instant),
) -> LeaseStateMachine {
    let mut p = test_node(2);
    p.set_voters(vec![test_raft_id(1), test_raft_id(2), test_raft_id(3)]);
    assign_group(&mut p, 2, 1);
    for beats in 1..=seconds * 50 {
        let now = at_ms(beats * 20);
        receive_heartbeat(
            &mut p,
            Heartbeat {
                applied_index: 9,
                installed_tables_log_index: installed,
                ..leader_heartbeat(1, 4, now)
            },
            now,
        );
        receive_heartbeat(&mut p, heartbeat_from(3, now), now);
        each(&mut p, now);
        p.handle_timeout(now);
        drain_outputs(&mut p);
    }
    p
}

#[test]
fn stalled_owner_becomes_ineligible() {
    let whole = |p: &mut LeaseStateMachine, now| {
        p.handle_tables_installed(9, now);
        p.record_raft_progress(now);
        p.update_local_status(|status| status.async_tasks_ran_at = Some(now));
    };
    assert!(run_follower(8, whole).gossip().self_health().is_eligible());
    type TickCallback = fn(&mut LeaseStateMachine, Instant);
    let cases: [(&str, TickCallback); 3] = [
        ("writes to disk", |p, now| {
            p.handle_tables_installed(9, now);
            p.update_local_status(|status| status.async_tasks_ran_at = Some(now));
        }),
        ("health checks", |p, now| {
            p.handle_tables_installed(9, now);
            p.record_raft_progress(now);
            p.update_local_status(|status| status.async_tasks_ran_at = Some(at_ms(0)));
        }),
        ("tables", |p, now| {
            p.record_raft_progress(now);
            p.update_local_status(|status| status.async_tasks_ran_at = Some(now));
        }),
    ];
    for (what, each) in cases {
        assert!(
            run_follower(4, each).gossip().self_health().is_eligible(),
            "{what}: the node became ineligible too early"
        );
        let mut p = run_follower(6, each);
        assert!(
            !p.gossip().self_health().is_eligible()
                && p.gossip().self_health().ineligible_reason.contains(what),
            "{what}: {:?}",
            p.gossip().self_health()
        );
        // The stalled component resumes.
        whole(&mut p, at_ms(6_020));
        p.handle_timeout(at_ms(6_040));
        assert!(
            p.gossip().self_health().is_eligible() && p.gossip().self_health().ineligible_reason.is_empty(),
            "{what}"
        );
    }
}

/// Without the stalled owner's vote, its groups could not be assigned to another node.
#[test]
fn stalled_owner_stays_eligible_if_the_others_have_no_quorum() {
    let p = run_follower(8, |p, _| p.set_voters(vec![test_raft_id(1), test_raft_id(2)]));
    assert!(p.gossip().self_health().is_eligible());
}

/// Regression test: two balancers that were busy with a large change passed their groups back and
/// forth, and clients got no response for a minute.
#[test]
fn lagging_owner_stays_eligible_if_the_other_balancers_lag_too() {
    let busy = |p: &mut LeaseStateMachine, now| {
        p.record_raft_progress(now);
        p.update_local_status(|status| status.async_tasks_ran_at = Some(now));
    };
    assert!(run_follower_with_leader_index(5, 30, busy).gossip().self_health().is_eligible());
    assert!(!run_follower_with_leader_index(9, 30, busy).gossip().self_health().is_eligible());
}
