//! When a node has a floating IP: its hooks and routes through faults of other nodes, backoff, a
//! VIP for a primary, and a change of the timing settings.

use std::fs;
use std::net::SocketAddr;
use std::process::Command;
use std::thread::sleep;
use std::time::{Duration, Instant};

use komainu_lab::Process;
use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, Status, wait_for};
use komainu_lab::standard::HTTP_PORT;
use komainu_lab::topology::{SERVICE_SEGMENT, StandardTopology, addr};
use komainu_tests::data_path_faults::OpenLink;
use komainu_tests::faults::{Fault, Nodes, cut_power, power};
use komainu_tests::iproute::ip_batch;
use komainu_tests::{GROUP_NAME, PEER_EXITED_LOG_MESSAGE, TestBed, TestCpuDemand, vip};
use nix::sys::signal::Signal;

use super::fixture::{
    BALANCER_NAMES, apply_vip_group_config, start_with_local_delivery, switch_over,
    unstarted_test_bed_without_backends, vips, wait_for_address_holder, wait_for_http, wait_until_healthy,
};
use super::programs::{WILDCARD_ADDRESSES, start_nginx};
use crate::readiness::fixture::{LONG_LEASE_TIMING_TOML, write_script};
use crate::readiness::hooks::RecordingHooks;

/// Group settings that track nginx. A failure is detected within [`DETECTION_TIME`].
const TRACK_NGINX_TOML: &str =
    "local = true\ntrack = [{ type = \"tcp\", port = 80, interval_ms = 300, timeout_ms = 300, fall = 3 }]\n";
const DETECTION_TIME: Duration = Duration::from_millis(900);
/// A standby in backoff takes over once its check has passed for this long.
const STEADY_PASSING_TIME: Duration = Duration::from_secs(5);

/// Gives all nodes leases that outlast a stall of the test machine.
fn use_long_leases(bed: &TestBed) {
    for node in bed.cluster.node_names() {
        bed.cluster.append_node_config(&node, LONG_LEASE_TIMING_TOML).unwrap();
    }
}

fn wait_for_status(bed: &TestBed, node: &str, what: &str, is_reached: impl Fn(&Status) -> bool) {
    bed.cluster.wait_for_status(node, what, CLUSTER_STATE_WAIT_TIMEOUT, is_reached).unwrap();
}

fn has_lease(status: &Status) -> bool {
    status.group(GROUP_NAME).is_some_and(|group| group.lease_left_ms > 0)
}

fn start_program(bed: &TestBed, node: &str) -> Process {
    start_nginx(&bed.cluster.lab, node, &WILDCARD_ADDRESSES)
}

fn wait_until_served_by(bed: &TestBed, node: &str) {
    wait_for_http(bed, "client", SocketAddr::new(vip(0), HTTP_PORT), "/", node);
}

/// Starts the cluster with local delivery and hooks. Returns the hooks and the owner.
fn start_with_hooks(bed: &mut TestBed) -> (RecordingHooks, String) {
    use_long_leases(bed);
    let hooks = RecordingHooks::install(bed, &BALANCER_NAMES, Some(vip(0)));
    bed.start_nodes();
    apply_vip_group_config(bed, "local = true");
    let owner = bed.wait_for_owner();
    hooks.expect_agreement_with_ownership(bed, &owner).unwrap();
    (hooks, owner)
}

/// Moves the group away from `owner`, and asserts that this causes its first loss hook. Hooks run in
/// order, so none of an earlier event can still be pending.
fn assert_first_loss_is_a_switchover(bed: &TestBed, hooks: &RecordingHooks, owner: &str) {
    hooks.expect_agreement_with_ownership(bed, owner).unwrap();
    let standby = bed.other_balancer(owner);
    bed.cluster.cli_expect_success(owner, &["switchover", GROUP_NAME, "--to", &standby]).unwrap();
    wait_for_address_holder(bed, Some(&standby), &[vip(0)]);
    BALANCER_NAMES.iter().for_each(|node| hooks.expect_agreement_with_ownership(bed, node).unwrap());
    assert_eq!(hooks.runs(bed, owner), ["gain acquired", "loss moved"]);
}

#[test]
fn owner_of_a_pair_keeps_its_routes_and_runs_no_hook_when_the_standby_restarts() {
    let topology = StandardTopology {
        has_witness: false,
        service_segment_backend_count: 0,
        ..StandardTopology::default()
    };
    let mut bed = TestBed::new_stopped(TestCpuDemand::MostlyIdle, topology);
    let gateway = format!("gateway = \"{}\"", bed.client().ipv4_address(SERVICE_SEGMENT));
    for node in BALANCER_NAMES {
        bed.cluster.append_to_config_table(node, "service", &gateway).unwrap();
    }
    let (hooks, owner) = start_with_hooks(&mut bed);
    let standby = bed.other_balancer(&owner);
    for fault in [Fault::CleanStop(standby.clone()), Fault::power_loss(&standby)] {
        fault.inject(&mut bed.cluster).unwrap();
        wait_for_status(&bed, &owner, "standalone mode", |s| s.cluster.solo && has_lease(s));
        fault.repair(&mut bed.cluster).unwrap();
        wait_for_status(&bed, &owner, "the standby to rejoin", |s| !s.cluster.solo);
        bed.cluster.wait_until_cluster_formed(CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
    }
    assert_first_loss_is_a_switchover(&bed, &hooks, &owner);
}

#[test]
fn short_gap_in_the_lease_keeps_the_routes_from_the_vip_and_runs_no_hook() {
    let mut bed = unstarted_test_bed_without_backends(TestCpuDemand::MostlyIdle);
    let (hooks, owner) = start_with_hooks(&mut bed);
    wait_for_status(&bed, &owner, "the owner to lead", |s| s.cluster.leader == Some(s.node.id));
    // Pause the voters for slightly longer than the lease of one second.
    let voters = [bed.other_balancer(&owner), "wit".to_owned()];
    voters.iter().for_each(|node| bed.cluster.send_signal_to_node(node, Signal::SIGSTOP));
    sleep(Duration::from_millis(1300));
    voters.iter().for_each(|node| bed.cluster.send_signal_to_node(node, Signal::SIGCONT));
    wait_for_status(&bed, &owner, "a new lease", has_lease);
    assert_first_loss_is_a_switchover(&bed, &hooks, &owner);
}

/// Moves nginx to the standby `moves` times, each time after the standby's check has passed for 5 s.
/// Returns how long the VIP took to follow each time.
fn run_failover_drill(bed: &mut TestBed, moves: usize) -> Vec<Duration> {
    bed.start_nodes();
    let mut running = start_program(bed, "lb1");
    apply_vip_group_config(bed, &format!("prefer = \"lb1\"\n{TRACK_NGINX_TOML}"));
    wait_until_served_by(bed, "lb1");
    let move_program = |standby: &str| {
        let next = start_program(bed, standby);
        wait_for_status(bed, standby, "the check to pass", |s| !s.has_warning("tracked_check_failed"));
        sleep(STEADY_PASSING_TIME);
        let stopped = Instant::now();
        std::mem::replace(&mut running, next).signal(Signal::SIGKILL);
        let moved = wait_for(&format!("{standby} to claim the VIP"), CLUSTER_STATE_WAIT_TIMEOUT, || {
            let mut claims = bed.vip_claims().claims.into_iter();
            let claim = claims.find(|c| c.host == standby && c.received_at >= stopped);
            claim.map(|c| c.received_at - stopped).ok_or_else(String::new)
        });
        moved.unwrap()
    };
    let times = ["lb2", "lb1"].into_iter().cycle().take(moves).map(move_program).collect();
    let former = format!("{} {GROUP_NAME}", bed.other_balancer(&bed.wait_for_owner()));
    wait_for_status(bed, "wit", "the backoff to be shown", |s| {
        s.warnings
            .iter()
            .any(|w| w.code == "node_in_backoff" && w.subject == former && w.text.contains("for another"))
    });
    times
}

#[test]
fn standby_in_backoff_takes_over_from_a_dead_program() {
    let mut bed = unstarted_test_bed_without_backends(TestCpuDemand::MostlyIdle);
    use_long_leases(&bed);
    // The fourth move goes to a node whose backoff of 40 s has more than 30 s left.
    let times = run_failover_drill(&mut bed, 4);
    assert!(times.iter().all(|time| *time < Duration::from_secs(10)), "{times:?}");
}

#[test]
#[ignore = "long"]
fn ten_moves_in_a_row_each_take_the_detection_time_plus_half_a_second() {
    let times = run_failover_drill(&mut unstarted_test_bed_without_backends(TestCpuDemand::Exclusive), 10);
    println!("the VIP moved after {times:.0?}; the detection time is {DETECTION_TIME:?}");
    assert!(times.iter().all(|time| *time <= DETECTION_TIME + Duration::from_millis(500)), "{times:?}");
}

#[test]
#[ignore = "long"]
fn flapping_check_causes_at_most_two_moves_a_minute() {
    let mut bed = unstarted_test_bed_without_backends(TestCpuDemand::MostlyIdle);
    use_long_leases(&bed);
    bed.start_nodes();
    apply_vip_group_config(&bed, TRACK_NGINX_TOML);
    bed.wait_for_owner();
    let epoch = || bed.cluster.status("wit").unwrap().group(GROUP_NAME).unwrap().epoch;
    let before = epoch();
    for node in BALANCER_NAMES.into_iter().cycle().take(20) {
        let _program = start_program(&bed, node);
        sleep(Duration::from_secs(3));
    }
    assert!((1..=2).contains(&(epoch() - before)), "{} moves", epoch() - before);
}

#[test]
fn standby_needs_no_default_route_that_the_gain_hook_adds() {
    let mut bed = unstarted_test_bed_without_backends(TestCpuDemand::MostlyIdle);
    use_long_leases(&bed);
    let router = addr::service_segment_addresses(addr::ROUTER_HOST_NUMBER)[0];
    for node in BALANCER_NAMES {
        let flush = || Command::new("ip").args(["route", "flush", "default"]).status();
        assert!(bed.host(node).run_in_namespace(flush).unwrap().success());
        let script = bed.cluster.lab.dir().join(node).join("default-route-hook");
        let add = format!("ip route add default via {router} && touch $0.done");
        write_script(
            &script,
            &format!("#!/bin/sh\nif [ $1 = gain ]; then {add}; else ip route flush default; fi\n"),
        );
        bed.cluster
            .append_node_config(node, &format!("[hooks]\non_gain = {script:?}\non_loss = {script:?}\n"))
            .unwrap();
    }
    let programs = BALANCER_NAMES.map(|node| start_program(&bed, node));
    bed.start_nodes();
    apply_vip_group_config(&bed, TRACK_NGINX_TOML);
    let owner = bed.wait_for_owner();
    let done = bed.cluster.lab.dir().join(&owner).join("default-route-hook.done");
    wait_for("the gain hook", CLUSTER_STATE_WAIT_TIMEOUT, || fs::metadata(&done).map_err(|e| e.to_string()))
        .unwrap();
    programs[usize::from(owner == "lb2")].signal(Signal::SIGKILL);
    wait_until_served_by(&bed, &bed.other_balancer(&owner));

    // The former owner has lost the route again, and is still a ready standby.
    let _restarted = start_program(&bed, &owner);
    wait_until_healthy(&bed);
    switch_over(&bed, &owner);
    wait_until_served_by(&bed, &owner);
}

#[test]
fn vip_for_a_primary_is_healthy_and_never_goes_to_the_replica() {
    let mut bed = unstarted_test_bed_without_backends(TestCpuDemand::MostlyIdle);
    use_long_leases(&bed);
    bed.start_nodes();
    let untracked = format!("[[group]]\nname = \"db\"\nvips = [\"{}\"]\ntrack_required = true\n", vip(0));
    let rejection = bed.cluster.try_apply_config("lb1", &untracked).unwrap();
    assert!(rejection.stderr.contains("the group has no tracked check"), "{}", rejection.stderr);

    // The node that runs nginx stands for the primary. The preferred node is the replica.
    let primary = start_program(&bed, "lb2");
    let keys = "prefer = \"lb1\"\ntrack_required = true\ntrack_primary = true\n";
    apply_vip_group_config(&bed, &format!("{keys}{TRACK_NGINX_TOML}"));
    wait_until_served_by(&bed, "lb2");
    bed.cluster
        .wait_for_log_line("lb1", &["tracked check result", "down"], CLUSTER_STATE_WAIT_TIMEOUT)
        .unwrap();
    wait_until_healthy(&bed);

    let is_unowned = |s: &Status| s.owner(GROUP_NAME).is_none() && s.has_warning("tracked_check_failed");
    assert!(bed.cluster.terminate("lb2", CLUSTER_STATE_WAIT_TIMEOUT).unwrap().success());
    wait_for_status(&bed, "lb1", "no owner without the primary's daemon", is_unowned);
    bed.cluster.start("lb2").unwrap();
    wait_until_served_by(&bed, "lb2");
    primary.signal(Signal::SIGKILL);
    wait_for_status(&bed, "lb1", "no owner without a primary", is_unowned);
    wait_for_address_holder(&bed, None, &[vip(0)]);
    assert!(bed.vip_claims().claims.iter().all(|claim| claim.host != "lb1"), "the replica had the VIP");

    let _promoted = start_program(&bed, "lb1");
    wait_until_served_by(&bed, "lb1");
    wait_until_healthy(&bed);
}

#[test]
fn timing_changes_with_a_rolling_restart_while_the_vip_is_served() {
    const SLOWER_TIMING_TOML: &str = "[timing]\nbeat_ms = 500\nlease_ms = 3000\nelection_ms = [3600, 4500]\n";
    let mut bed = unstarted_test_bed_without_backends(TestCpuDemand::MostlyIdle);
    let (hooks, first) = start_with_hooks(&mut bed);
    let second = bed.other_balancer(&first);
    for node in ["wit", &second, &first] {
        bed.cluster.append_node_config(node, SLOWER_TIMING_TOML).unwrap();
        assert!(bed.cluster.terminate(node, CLUSTER_STATE_WAIT_TIMEOUT).unwrap().success());
        bed.cluster.start(node).unwrap();
        let started = Instant::now();
        wait_for_status(&bed, node, "the node to follow a leader", |s| {
            s.cluster.leader.is_some()
                && s.cluster.members.iter().all(|member| member.alive)
                && s.has_warning("timing_mismatch") == (node != first)
        });
        // The node does not vote for one election timeout, and the procedure waits for that.
        sleep(Duration::from_millis(3600).saturating_sub(started.elapsed()));
    }
    // The new lease outlasts a stall that would have moved the group before.
    bed.cluster.send_signal_to_node(&second, Signal::SIGSTOP);
    sleep(Duration::from_millis(1800));
    bed.cluster.send_signal_to_node(&second, Signal::SIGCONT);
    wait_until_healthy(&bed);
    BALANCER_NAMES.iter().for_each(|node| hooks.expect_agreement_with_ownership(&bed, node).unwrap());
    assert_eq!(hooks.runs(&bed, &first), ["gain acquired", "loss stop"]);
    assert_eq!(hooks.runs(&bed, &second), ["gain acquired"]);
}

#[test]
fn owner_that_loses_power_sends_no_death_notice_and_boots_without_its_vips_and_programs() {
    let mut bed = unstarted_test_bed_without_backends(TestCpuDemand::Shared);
    let owner = start_with_local_delivery(&mut bed);
    wait_for_address_holder(&bed, Some(&owner), &vips());
    let program = OpenLink::of_ebpf_program(bed.host(&owner));

    cut_power(&mut bed.cluster, &owner).unwrap();
    let successor = bed.wait_for_owner_other_than(&owner);
    bed.cluster.clear_kernel_state(&owner).unwrap();
    power::switch_on(&bed.cluster.lab, &owner).unwrap();

    wait_for_address_holder(&bed, Some(&successor), &vips());
    assert!(!program.is_some_and(|program| program.is_attached()));
    let routes = bed.host(&owner).run_in_namespace(|| ip_batch(&[], "route show table all\nrule show\n"));
    assert!(!routes.contains(&vip(0).to_string()) && !routes.contains("proto 10"), "{routes}");
    assert!(!bed.cluster.admin_socket_path(&owner).exists());
    assert!(!bed.cluster.node_log(&successor).contains(PEER_EXITED_LOG_MESSAGE));
}
