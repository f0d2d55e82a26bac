//! Tests the death notice and the failover that it triggers. When a daemon dies, its monitor
//! process sends this notice to the other nodes.

use std::time::{Duration, Instant};

use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, wait_for};
use komainu_lab::process::{is_monitor, process_exists};
use komainu_lab::topology::StandardTopology;
use komainu_tests::{
    GROUP_NAME, PEER_EXITED_LOG_MESSAGE, TestBed, TestCpuDemand, standard_web_cluster_config,
};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

const VOTE_PROMISE_DURATION: Duration = Duration::from_millis(2500);

/// Starts three nodes with leases and election timeouts of several seconds. Waits until the owner
/// is also the Raft leader, and returns its name.
fn start_with_long_leases() -> (TestBed, String) {
    let mut bed = TestBed::with_long_leases(StandardTopology::default());
    let owner = bed.form_cluster(standard_web_cluster_config);
    bed.cluster
        .wait_for_status(&owner, "the owner to become the leader", CLUSTER_STATE_WAIT_TIMEOUT, |s| {
            s.cluster.leader == Some(s.node.id)
        })
        .unwrap();
    (bed, owner)
}

/// Waits until the monitor process of `node` is ready, and returns its PID.
fn wait_for_crash_monitor(bed: &TestBed, node: &str) -> i32 {
    let pid = wait_for("a monitor process", CLUSTER_STATE_WAIT_TIMEOUT, || {
        bed.cluster.monitor_pid(node).ok_or("no monitor process is running".to_owned())
    });
    let pid = pid.unwrap();
    bed.cluster
        .wait_for_log_line(
            node,
            &["the monitor process is ready", &format!("pid={pid}")],
            CLUSTER_STATE_WAIT_TIMEOUT,
        )
        .unwrap();
    pid
}

fn wait_for_monitor_exit(pid: i32) {
    let left =
        || if is_monitor(pid) { Err("the monitor process is still running".to_owned()) } else { Ok(()) };
    wait_for("the monitor process to exit", CLUSTER_STATE_WAIT_TIMEOUT, left).unwrap();
}

fn count_death_notices(bed: &TestBed, node: &str) -> usize {
    bed.cluster.node_log(node).lines().filter(|line| line.contains(PEER_EXITED_LOG_MESSAGE)).count()
}

/// Asserts that `node` receives exactly one death notice. Its log is written asynchronously.
fn assert_one_death_notice(bed: &TestBed, node: &str) {
    bed.cluster.wait_for_log_line(node, &[PEER_EXITED_LOG_MESSAGE], CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
    assert_eq!(count_death_notices(bed, node), 1, "{node}: {}", bed.cluster.node_log(node));
}

/// Waits until `node` answers for the VIP on the network, and returns the time of its first answer.
fn wait_until_node_claims_vip(bed: &TestBed, node: &str, since: Instant) -> Instant {
    wait_for("the other balancer to answer", CLUSTER_STATE_WAIT_TIMEOUT, || {
        bed.vip_claims()
            .first_claim_since(node, since)
            .map(|c| c.received_at)
            .ok_or_else(|| "no ARP or ND reply".to_owned())
    })
    .unwrap()
}

fn death_notice_from_the_leader_allows_an_immediate_election() {
    let (mut bed, owner) = start_with_long_leases();
    let other = bed.other_balancer(&owner);
    let pid = wait_for_crash_monitor(&bed, &owner);
    let stream = bed.start_udp_stream();
    let killed = bed.cluster.sigkill(&owner);
    let taken = wait_until_node_claims_vip(&bed, &other, killed);
    println!("{other} answers {:?} after the death of {owner}", taken - killed);
    assert!(taken - killed < VOTE_PROMISE_DURATION, "the failover waited for the vote promise");
    for node in [other.as_str(), "wit"] {
        assert_one_death_notice(&bed, node);
    }
    let claim_log = bed.vip_claims();
    let last = claim_log
        .last_claim_by_host(&owner)
        .expect("the former owner should have answered earlier")
        .received_at;
    assert!(
        last < taken,
        "{owner} answered after {other} had taken over:\n{}",
        claim_log.format_vip_claims_around(taken, VOTE_PROMISE_DURATION)
    );
    wait_for_monitor_exit(pid);
    assert!(stream.wait_for_replies(300, CLUSTER_STATE_WAIT_TIMEOUT), "{:?}", stream.report());
    println!("longest gap {:?}", stream.stop().longest_packet_loss_after(killed));
    // The node rejoins normally, and the notice about its old process's death does not affect the
    // new process.
    bed.cluster.start(&owner).unwrap();
    bed.cluster.wait_until_cluster_formed(CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
    assert_eq!(bed.wait_for_owner(), other);
}

/// The death notice must be sent as soon as all threads of the killed daemon have stopped for good.
/// The notice must not wait until the kernel has freed the process. Freeing took longer than a
/// lease when the daemon had many sockets, for example with a second network.
fn death_notice_is_sent_before_the_kernel_has_freed_the_process() {
    let sizes = StandardTopology { inside_segment_backend_count: 1, ..StandardTopology::default() };
    // Run without other tests, because the death notice must be logged and read while the kernel
    // tears down the process, which takes only tens of milliseconds.
    let mut bed = TestBed::new_stopped(TestCpuDemand::Exclusive, sizes);
    let owner = bed.form_cluster(standard_web_cluster_config);
    let other = bed.other_balancer(&owner);
    wait_for_crash_monitor(&bed, &owner);
    let pid = bed.cluster.node_process(&owner).pid();
    let begun = Instant::now();
    // Do not reap the process, because it would then disappear from `/proc`.
    kill(Pid::from_raw(pid), Signal::SIGKILL).unwrap();
    // Poll every millisecond, because `wait_for` is too slow to observe the process teardown.
    while count_death_notices(&bed, &other) == 0 {
        assert!(begun.elapsed() < CLUSTER_STATE_WAIT_TIMEOUT, "{other} did not receive the death notice");
        std::thread::sleep(Duration::from_millis(1));
    }
    let notice_first = process_exists(pid);
    println!("notified after {:?}", begun.elapsed());
    assert!(
        notice_first,
        "{other} got the notice only when {owner} was gone: {}",
        bed.cluster.node_log(&other)
    );
    bed.cluster.sigkill(&owner);
}

/// If the dead owner was not the Raft leader, the leader reassigns its VIP group immediately.
#[test]
fn death_notice_from_a_follower_moves_its_vips_immediately() {
    let (mut bed, owner) = start_with_long_leases();
    let other = bed.other_balancer(&owner);
    bed.cluster.cli_expect_success("wit", &["switchover", GROUP_NAME]).unwrap();
    assert_eq!(bed.wait_for_owner_other_than(&owner), other);
    let killed = bed.cluster.sigkill(&other);
    let taken = wait_until_node_claims_vip(&bed, &owner, killed);
    assert!(
        taken - killed < Duration::from_millis(1500),
        "the failover waited for the lease: {:?}",
        taken - killed
    );
    assert_one_death_notice(&bed, &owner);
    assert_eq!(bed.wait_for_owner(), owner);
}

/// A killed owner restarts at once. The crash notification for its old process must not revoke a
/// lease of its new process.
#[test]
fn immediate_restart_of_a_killed_owner_never_causes_two_owners() {
    let mut bed = TestBed::start_web_cluster(TestCpuDemand::Shared);
    for _ in 0..4 {
        let owner = bed.wait_for_owner();
        bed.cluster.sigkill(&owner);
        bed.cluster.start(&owner).unwrap();
        bed.cluster.wait_until_cluster_formed(CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
        bed.wait_for_owner();
        assert!(bed.start_udp_stream().wait_for_replies(100, CLUSTER_STATE_WAIT_TIMEOUT));
        bed.vip_claims().assert_one_owner();
    }
}

#[test]
fn graceful_shutdown_notifies_the_peers_and_leaves_no_monitor() {
    let mut bed = TestBed::start_web_cluster(TestCpuDemand::Shared);
    let pids: Vec<i32> = ["lb1", "lb2", "wit"].map(|node| wait_for_crash_monitor(&bed, node)).into();
    // The monitor processes ignore signals that are sent to the whole service.
    for pid in &pids {
        kill(Pid::from_raw(*pid), Signal::SIGTERM).unwrap();
        kill(Pid::from_raw(*pid), Signal::SIGINT).unwrap();
    }
    let owner = bed.wait_for_owner();
    let last = bed.other_balancer(&owner);
    for node in [owner.as_str(), "wit", last.as_str()] {
        assert!(bed.cluster.terminate(node, CLUSTER_STATE_WAIT_TIMEOUT).unwrap().success());
    }
    // Each node must have received one crash notification from each of the nodes that stopped
    // earlier.
    for (node, ends) in [(owner.as_str(), 0), ("wit", 1), (last.as_str(), 2)] {
        assert_eq!(count_death_notices(&bed, node), ends, "{node}: {}", bed.cluster.node_log(node));
    }
    for (node, pid) in ["lb1", "lb2", "wit"].into_iter().zip(pids) {
        assert!(!is_monitor(pid), "{node} has left its monitor process behind");
        assert!(
            !bed.cluster.node_log(node).contains("monitor process is not running"),
            "{}",
            bed.cluster.node_log(node)
        );
    }
}

#[test]
fn killed_monitor_process_is_restarted() {
    let (mut bed, owner) = start_with_long_leases();
    let other = bed.other_balancer(&owner);
    let first = wait_for_crash_monitor(&bed, &owner);
    kill(Pid::from_raw(first), Signal::SIGKILL).unwrap();
    bed.cluster
        .wait_for_log_line(
            &owner,
            &["monitor process is not running", "wait until its leases"],
            CLUSTER_STATE_WAIT_TIMEOUT,
        )
        .unwrap();
    let second = wait_for("another monitor process", CLUSTER_STATE_WAIT_TIMEOUT, || {
        bed.cluster
            .monitor_pid(&owner)
            .filter(|pid| *pid != first)
            .ok_or("no monitor process is running".to_owned())
    })
    .unwrap();
    bed.cluster
        .wait_for_log_line(
            &owner,
            &["the monitor process is ready", &format!("pid={second}")],
            CLUSTER_STATE_WAIT_TIMEOUT,
        )
        .unwrap();
    assert_eq!(
        count_death_notices(&bed, &other),
        0,
        "no death notice may be sent while the daemon is running"
    );
    let killed = bed.cluster.sigkill(&owner);
    let taken = wait_until_node_claims_vip(&bed, &other, killed);
    assert!(taken - killed < VOTE_PROMISE_DURATION, "the failover waited for the vote promise");
    assert_one_death_notice(&bed, &other);
    wait_for_monitor_exit(second);
}

/// A machine that loses power cannot send a crash notification. The other nodes have promised the
/// old Raft leader not to vote for another node for some time. They must delay the election until
/// that promise has expired.
#[test]
fn failover_without_a_death_notice_waits_until_voters_may_vote_again() {
    let (mut bed, owner) = start_with_long_leases();
    let other = bed.other_balancer(&owner);
    wait_for_crash_monitor(&bed, &owner);
    let killed = bed.cluster.kill_daemon_and_monitor(&owner);
    let taken = wait_until_node_claims_vip(&bed, &other, killed);
    // Allow for one heartbeat interval. At each heartbeat, the nodes promise not to vote for a new
    // leader for some time. The last heartbeat may have been sent one interval before the kill.
    assert!(taken - killed > VOTE_PROMISE_DURATION - Duration::from_millis(100), "{:?}", taken - killed);
    assert_eq!((count_death_notices(&bed, &other), count_death_notices(&bed, "wit")), (0, 0));
}

komainu_tests::system_on_every_lane!(
    ; usually_on_tc:
    death_notice_from_the_leader_allows_an_immediate_election,
    death_notice_is_sent_before_the_kernel_has_freed_the_process,
);
