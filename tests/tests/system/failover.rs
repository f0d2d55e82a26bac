//! VIP ownership changes caused by switchovers, crashes, network failures and pauses.

use std::time::{Duration, Instant};

use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, Cluster, wait_for};
use komainu_lab::topology::{CLUSTER_SEGMENT, SERVICE_SEGMENT, StandardTopology};
use komainu_lab::traffic::http::{RequestLoop, send_requests};
use komainu_lab::traffic::stream::{UdpStream, UdpStreamSettings};
use komainu_lab::vip_monitor::VipClaimFrameKind;
use komainu_tests::fixtures::forwarding::start_web_with_lenient_checks;
use komainu_tests::fixtures::outages::{
    MEDIAN_OUTAGE_LIMIT, PacketLossByRound, assert_outages_within_limits, measure_outages_after_kills,
};
use komainu_tests::{
    GROUP_NAME, PEER_EXITED_LOG_MESSAGE, RESPONSE_TIMEOUT, TestBed, TestCpuDemand, http_address,
    standard_web_cluster_config, udp_echo_address, vip,
};
use nix::sys::signal::Signal;

mod damaged_stores;
mod last_of_three;
mod missed_announcements;
mod slow_disks;

/// Number of clients that wait for a slow backend. Each opens a new connection every 300 ms.
const SLOW_REQUEST_CLIENT_COUNT: u32 = 100;
const BACKEND_RESPONSE_DELAY: Duration = Duration::from_millis(300);
/// The default of `lease_ms`.
const DEFAULT_LEASE: Duration = Duration::from_millis(80);
/// Tolerance added to measured times for a busy machine.
const TIMING_TOLERANCE: Duration = Duration::from_millis(150);

/// Without its monitor process, the dead owner cannot notify the other nodes. They start an
/// election only after their promises not to vote for another node have expired.
#[test]
fn owner_killed_with_its_monitor_process_is_replaced_within_300_ms() {
    let mut bed = TestBed::start_web_cluster(TestCpuDemand::Exclusive);
    assert_outages_within_limits(&measure_outages_after_kills(&mut bed, Cluster::kill_daemon_and_monitor));
    for node in ["lb1", "lb2", "wit"] {
        assert!(
            !bed.cluster.node_log(node).contains(PEER_EXITED_LOG_MESSAGE),
            "{node} received a death notice"
        );
    }
}

#[test]
fn fast_timing_profile_replaces_a_dead_owner_within_150_ms() {
    let mut bed = TestBed::new_stopped(TestCpuDemand::Exclusive, StandardTopology::default());
    for node in ["lb1", "lb2", "wit"] {
        bed.cluster.append_node_config(node, "[timing]\nprofile = \"fast\"\n").unwrap();
    }
    bed.form_cluster(standard_web_cluster_config);
    let gaps = measure_outages_after_kills(&mut bed, Cluster::kill_daemon_and_monitor);
    assert!(gaps[gaps.len() / 2] <= MEDIAN_OUTAGE_LIMIT / 2, "{gaps:?}");
}

/// During a switchover the old owner still forwards some requests, while their responses return
/// through the new owner.
fn slow_requests_survive_a_switchover() {
    let bed = start_web_with_lenient_checks();
    for _ in 0..2 {
        let before = bed.wait_for_owner();
        let start = || {
            let every = Duration::from_millis(1);
            RequestLoop::start_for_path("/after/300", bed.client(), http_address(0), every, RESPONSE_TIMEOUT)
        };
        // Stagger the clients so that requests start throughout the switchover.
        let paced = (0..SLOW_REQUEST_CLIENT_COUNT)
            .inspect(|_| std::thread::sleep(BACKEND_RESPONSE_DELAY / SLOW_REQUEST_CLIENT_COUNT));
        let patient: Vec<RequestLoop> = paced.map(|_| start()).collect();
        bed.cluster.cli_expect_success("wit", &["switchover", GROUP_NAME]).unwrap();
        bed.wait_for_owner_other_than(&before);
        patient.iter().for_each(RequestLoop::request_stop);
        for counts in patient.into_iter().map(RequestLoop::stop) {
            assert_eq!(counts.failed, 0, "{counts:?}");
        }
    }
}

#[test]
fn failure_of_the_standby_or_the_witness_loses_no_datagrams() {
    let mut bed = TestBed::start_web_cluster(TestCpuDemand::Exclusive);
    let mut rounds = PacketLossByRound::default();
    let owner = bed.wait_for_owner();
    // Raft leadership moves to the owner once the cluster is stable.
    bed.cluster
        .wait_for_status(&owner, "the owner to become the leader", CLUSTER_STATE_WAIT_TIMEOUT, |s| {
            s.cluster.leader == Some(s.node.id)
        })
        .unwrap();
    let standby = bed.other_balancer(&owner);
    for victim in [&standby, "wit", &standby, "wit"] {
        let stream = bed.start_udp_stream();
        bed.cluster.sigkill(victim);
        std::thread::sleep(Duration::from_millis(600));
        assert!(stream.wait_for_replies(300, CLUSTER_STATE_WAIT_TIMEOUT));
        let report = stream.stop();
        rounds.add(&bed, &report, &format!("{victim} died"));
        bed.cluster.start(victim).unwrap();
        bed.cluster.wait_until_cluster_formed(CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
        assert_eq!(bed.wait_for_owner(), owner);
    }
    rounds.assert_nothing_lost();
}

fn owner_that_loses_its_service_link_is_replaced() {
    let bed = TestBed::start_web_cluster(TestCpuDemand::Shared);
    let owner = bed.wait_for_owner();
    let stream = bed.start_udp_stream();
    bed.cluster.lab.unplug_cable(&owner, SERVICE_SEGMENT).unwrap();
    let after = bed.wait_for_owner_other_than(&owner);
    assert!(stream.wait_for_replies(300, CLUSTER_STATE_WAIT_TIMEOUT), "{:?}", stream.report());
    let counts = send_requests(bed.client(), http_address(0), 30, RESPONSE_TIMEOUT);
    assert_eq!(counts.failed, 0, "{counts:?}");
    bed.cluster.lab.plug_cable(&owner, SERVICE_SEGMENT).unwrap();
    // The old owner is healthy again, but the VIPs must not move back on their own.
    bed.cluster
        .wait_for_status(
            &owner,
            "the former owner to report the new owner",
            CLUSTER_STATE_WAIT_TIMEOUT,
            |s| s.owner(GROUP_NAME) == Some(after.as_str()),
        )
        .unwrap();
    assert!(stream.wait_for_replies(300, CLUSTER_STATE_WAIT_TIMEOUT));
}

fn partitioned_owner_stops_serving_when_its_lease_expires() {
    let bed = TestBed::start_web_cluster(TestCpuDemand::Exclusive);
    let owner = bed.wait_for_owner();
    let other = bed.other_balancer(&owner);
    let stream = bed.start_udp_stream();
    // Disconnect the owner only from the cluster network. Clients can still reach the old owner.
    bed.cluster.lab.unplug_cable(&owner, CLUSTER_SEGMENT).unwrap();
    let cut = Instant::now();
    let taken = wait_for("the other balancer to answer", CLUSTER_STATE_WAIT_TIMEOUT, || {
        bed.vip_claims()
            .first_claim_since(&other, cut)
            .map(|c| c.received_at)
            .ok_or_else(|| "no ARP or ND reply".to_owned())
    })
    .unwrap();
    assert!(stream.wait_for_replies(300, CLUSTER_STATE_WAIT_TIMEOUT));
    let claim_log = bed.vip_claims();
    let last = claim_log
        .last_claim_by_host(&owner)
        .expect("the former owner should have answered earlier")
        .received_at;
    println!(
        "stopped answering {:?} after the partition, replaced after {:?}",
        last.saturating_duration_since(cut),
        taken - cut
    );
    assert!(
        last < taken,
        "{owner} answered after {other} had taken over:\n{}",
        claim_log.format_vip_claims_around(taken, DEFAULT_LEASE)
    );
    assert!(
        last <= cut + DEFAULT_LEASE + TIMING_TOLERANCE,
        "{owner} answered {:?} after the cut",
        last - cut
    );
    drop(stream);

    // The old owner must not forward for a client that still uses its MAC address.
    let pinned_client = bed.host("watch");
    pinned_client
        .set_neighbour(SERVICE_SEGMENT, vip(0), bed.host(&owner).interface_on_segment(SERVICE_SEGMENT).mac)
        .unwrap();
    let stream = UdpStream::start(pinned_client, udp_echo_address(0), UdpStreamSettings::default()).unwrap();
    std::thread::sleep(Duration::from_millis(500));
    let report = stream.stop();
    assert!(report.sent > 100 && report.answered == 0, "a node forwarded without a lease: {report:?}");

    bed.cluster.lab.plug_cable(&owner, CLUSTER_SEGMENT).unwrap();
    bed.cluster.wait_until_cluster_formed(CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
    assert_eq!(bed.wait_for_owner(), other);
}

#[test]
fn one_way_partitions_never_cause_two_owners() {
    let bed = TestBed::start_web_cluster(TestCpuDemand::Shared);
    for receives in [false, true] {
        let owner = bed.wait_for_owner();
        let other = bed.other_balancer(&owner);
        for peer in [other.as_str(), "wit"] {
            let (from, to) = if receives { (owner.as_str(), peer) } else { (peer, owner.as_str()) };
            bed.cluster.lab.partition_one_way(from, to, CLUSTER_SEGMENT).unwrap();
        }
        let cut = Instant::now();
        wait_for("the other balancer to answer", CLUSTER_STATE_WAIT_TIMEOUT, || {
            bed.vip_claims()
                .first_claim_since(&other, cut)
                .map(drop)
                .ok_or_else(|| "no ARP or ND reply".to_owned())
        })
        .unwrap();
        for peer in [other.as_str(), "wit"] {
            bed.cluster.lab.heal_partition(&owner, peer, CLUSTER_SEGMENT).unwrap();
        }
        bed.cluster.wait_until_cluster_formed(CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
        bed.wait_for_owner();
        bed.vip_claims().assert_one_owner();
    }
}

#[test]
fn partitioned_balancers_that_both_reach_the_witness_have_one_owner() {
    let bed = TestBed::start_web_cluster(TestCpuDemand::Shared);
    let owner = bed.wait_for_owner();
    let stream = bed.start_udp_stream();
    bed.cluster.lab.partition("lb1", "lb2", CLUSTER_SEGMENT).unwrap();
    std::thread::sleep(Duration::from_secs(2));
    assert!(stream.wait_for_replies(300, CLUSTER_STATE_WAIT_TIMEOUT), "{:?}", stream.report());
    bed.vip_claims().assert_one_owner();
    bed.cluster.lab.heal_partition("lb1", "lb2", CLUSTER_SEGMENT).unwrap();
    bed.cluster.wait_until_cluster_formed(CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
    let after = bed.wait_for_owner();
    println!("{owner} owned before, {after} after");
    assert!(stream.wait_for_replies(300, CLUSTER_STATE_WAIT_TIMEOUT));
}

#[test]
fn packet_loss_between_nodes_never_causes_two_owners() {
    let bed = TestBed::start_web_cluster(TestCpuDemand::Shared);
    for (from, to) in
        [("lb1", "lb2"), ("lb2", "lb1"), ("lb1", "wit"), ("wit", "lb1"), ("lb2", "wit"), ("wit", "lb2")]
    {
        bed.cluster.lab.set_packet_loss(from, to, CLUSTER_SEGMENT, 0.4).unwrap();
    }
    std::thread::sleep(Duration::from_secs(4));
    for (a, b) in [("lb1", "lb2"), ("lb1", "wit"), ("lb2", "wit")] {
        bed.cluster.lab.heal_partition(a, b, CLUSTER_SEGMENT).unwrap();
    }
    bed.cluster.wait_until_cluster_formed(CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
    bed.wait_for_owner();
    assert!(bed.start_udp_stream().wait_for_replies(100, CLUSTER_STATE_WAIT_TIMEOUT));
}

/// How long the owner is paused with SIGSTOP.
const PAUSE_DURATION: Duration = Duration::from_secs(3);

fn paused_owner_is_replaced_and_does_not_serve_after_it_resumes() {
    let bed = TestBed::start_web_cluster(TestCpuDemand::Exclusive);
    let owner = bed.wait_for_owner();
    let other = bed.other_balancer(&owner);
    let stream = bed.start_udp_stream();
    // This client has a static neighbour entry for the paused owner and ignores announcements.
    let pinned_client = bed.host("watch");
    pinned_client
        .set_neighbour(SERVICE_SEGMENT, vip(0), bed.host(&owner).interface_on_segment(SERVICE_SEGMENT).mac)
        .unwrap();
    let pinned_stream =
        UdpStream::start(pinned_client, udp_echo_address(0), UdpStreamSettings::default()).unwrap();
    assert!(pinned_stream.wait_for_replies(100, CLUSTER_STATE_WAIT_TIMEOUT), "{:?}", pinned_stream.report());

    let stopped = Instant::now();
    bed.cluster.send_signal_to_node(&owner, Signal::SIGSTOP);
    let taken = wait_for("the other balancer to answer", CLUSTER_STATE_WAIT_TIMEOUT, || {
        bed.vip_claims()
            .first_claim_since(&other, stopped)
            .map(|c| c.received_at)
            .ok_or_else(|| "no ARP or ND reply".to_owned())
    })
    .unwrap();
    std::thread::sleep(PAUSE_DURATION.saturating_sub(stopped.elapsed()));
    assert!(stream.wait_for_replies(300, CLUSTER_STATE_WAIT_TIMEOUT), "{:?}", stream.report());
    let resumed_at = Instant::now();
    bed.cluster.send_signal_to_node(&owner, Signal::SIGCONT);
    bed.cluster.wait_until_cluster_formed(CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
    std::thread::sleep(Duration::from_millis(500));
    assert_eq!(bed.wait_for_owner(), other);

    let claim_log = bed.vip_claims();
    let last = claim_log
        .last_claim_by_host(&owner)
        .expect("the former owner should have answered earlier")
        .received_at;
    println!(
        "{owner}: last answer {:?} after the stop, replaced after {:?}",
        last.saturating_duration_since(stopped),
        taken - stopped
    );
    assert!(
        last <= stopped + DEFAULT_LEASE + TIMING_TOLERANCE,
        "{owner} answered {:?} after it was stopped",
        last - stopped
    );
    assert!(
        last < taken,
        "{owner} answered after {other} had taken over:\n{}",
        claim_log.format_vip_claims_around(taken, DEFAULT_LEASE)
    );
    assert_eq!(
        claim_log.count_claims_since(&owner, resumed_at),
        0,
        "{}",
        claim_log.format_vip_claims_around(resumed_at, TIMING_TOLERANCE)
    );
    let report = pinned_stream.stop();
    let silence = report.gaps.last().expect("the paused owner should have stopped forwarding");
    assert!(
        silence.started_at <= stopped + DEFAULT_LEASE + TIMING_TOLERANCE
            && silence.started_at + silence.duration >= resumed_at,
        "{owner} forwarded without a lease; paused at {stopped:?}, resumed at {resumed_at:?}: {report:?}"
    );
    assert!(stream.wait_for_replies(300, CLUSTER_STATE_WAIT_TIMEOUT));
    // The resumed node answers for the VIP again once it owns the group again.
    bed.cluster.cli_expect_success("wit", &["switchover", GROUP_NAME, "--to", &owner]).unwrap();
    wait_for("the group to move back", CLUSTER_STATE_WAIT_TIMEOUT, || {
        let now = bed.wait_for_owner();
        if now == owner { Ok(()) } else { Err(now) }
    })
    .unwrap();
    assert!(stream.wait_for_replies(300, CLUSTER_STATE_WAIT_TIMEOUT), "{:?}", stream.report());
    let granted = wait_for("the resumed node to answer for the VIP", CLUSTER_STATE_WAIT_TIMEOUT, || {
        let last = bed.vip_claims().last_claim_by_host(&owner).map(|c| c.received_at);
        last.filter(|at| *at > resumed_at).ok_or_else(|| "no ARP or ND reply".to_owned())
    });
    granted.unwrap();
}

#[test]
fn balancers_started_simultaneously_elect_one_owner() {
    let mut bed = TestBed::start_web_cluster(TestCpuDemand::Shared);
    for round in 0..3 {
        for name in bed.cluster.node_names() {
            bed.cluster.sigkill(&name);
        }
        let booted = Instant::now();
        if round == 1 {
            // In this iteration, start only the balancers at first. The witness starts later.
            bed.cluster.start("lb1").unwrap();
            bed.cluster.start("lb2").unwrap();
        } else {
            bed.cluster.start_all().unwrap();
        }
        let owner = bed.wait_for_owner();
        let claim_log = bed.vip_claims();
        assert!(
            claim_log.first_claim_since(&owner, booted).is_some()
                || bed.start_udp_stream().wait_for_replies(1, CLUSTER_STATE_WAIT_TIMEOUT)
        );
        bed.start_nodes();
        bed.cluster.wait_for_all_backends_up(CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
        assert!(bed.start_udp_stream().wait_for_replies(100, CLUSTER_STATE_WAIT_TIMEOUT));
        bed.vip_claims().assert_one_owner();
    }
}

fn new_owner_announces_its_vips_repeatedly() {
    let mut bed = TestBed::start_web_cluster(TestCpuDemand::Shared);
    let owner = bed.wait_for_owner();
    let killed = bed.cluster.sigkill(&owner);
    let after = bed.wait_for_owner_other_than(&owner);
    for family in [0, 1] {
        wait_for("three announcements", CLUSTER_STATE_WAIT_TIMEOUT, || {
            let claim_log = bed.vip_claims();
            let seen: Vec<_> = claim_log
                .announcements(&after, vip(family))
                .into_iter()
                .filter(|c| c.received_at >= killed)
                .cloned()
                .collect();
            // Each announcement is sent as both a gratuitous ARP request and an ARP reply, so count
            // only the requests.
            let counted = seen.iter().filter(|c| c.kind != VipClaimFrameKind::GarpReply).count();
            if counted >= 3 { Ok(()) } else { Err(format!("{seen:?}")) }
        })
        .unwrap();
    }
    let claim_log = bed.vip_claims();
    let kinds: std::collections::BTreeSet<_> =
        claim_log.announcements(&after, vip(0)).iter().map(|c| c.kind).collect();
    assert!(
        kinds.contains(&VipClaimFrameKind::GarpRequest) && kinds.contains(&VipClaimFrameKind::GarpReply),
        "{kinds:?}"
    );
}

komainu_tests::system_on_every_lane!(
    paused_owner_is_replaced_and_does_not_serve_after_it_resumes;
    usually_on_tc:
    new_owner_announces_its_vips_repeatedly,
    slow_requests_survive_a_switchover,
    partitioned_owner_stops_serving_when_its_lease_expires,
    owner_that_loses_its_service_link_is_replaced,
);
