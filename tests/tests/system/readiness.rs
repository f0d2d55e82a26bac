//! Failover after partial failures of a balancer.
//!
//! The fault matrix is the product of topology, mode, address family, fault and location. Each
//! combination is a scenario, which is checked from the client's side. A representative subset runs
//! by default. To run other scenarios, set `KOMAINU_MATRIX` to `all` or to words that their names
//! must contain:
//!
//! ```text
//! KOMAINU_MATRIX=Routed,Ipv6,Owner cargo test --test system -- --ignored --nocapture fault_matrix
//! ```

mod expectations;
mod failed_trial;
mod fault;
pub(crate) mod fixture;
pub(crate) mod hooks;
mod matrix;
mod outage_causes;
mod standby_faults;

use std::panic::catch_unwind;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread::{self, sleep};
use std::time::Duration;

use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, wait_for};
use komainu_lab::topology::INSIDE_SEGMENT;
use komainu_tests::{GROUP_NAME, TestCpuDemand};

use self::fixture::ReadinessFixture;
use self::matrix::{DeadlineStrictness, Family, Fault, Layout, Location, Mode, Scenario};

/// Generates one test for each fault scenario that runs by default.
macro_rules! covering_subset {
    ($($name:ident: $layout:ident $mode:ident $family:ident $fault:ident $location:ident,)+) => {
        $(#[test]
        fn $name() {
            let scenario = Scenario {
                layout: Layout::$layout,
                mode: Mode::$mode,
                family: Family::$family,
                fault: Fault::$fault,
                fault_location: Location::$location,
            };
            assert!(Scenario::all().contains(&scenario), "{scenario} is not in the matrix");
            println!("{}", expectations::run_and_check_scenario(scenario, DeadlineStrictness::Generous).unwrap_or_else(|why| panic!("{why}")));
        })+
    };
}

covering_subset! {
    group_leaves_an_owner_that_cannot_reach_the_backends: Pair Nat Ipv4 BackendPathDrops Owner,
    group_leaves_an_owner_that_has_lost_its_default_route: Witness Http Ipv6 DefaultRouteLost Owner,
    outage_is_reported_if_no_balancer_has_a_default_route: Pair Nat Ipv4 DefaultRouteLost Both,
    group_leaves_an_owner_whose_data_path_hangs: Pair Dsr Ipv4 DataPathHung Owner,
    outage_is_reported_if_no_balancer_reaches_the_cloud_network: Cloud Http Ipv4 ServicePathDrops Both,
    group_leaves_an_owner_whose_routing_daemon_hangs: RoutedRacks Http Ipv6 RoutingHung Owner,
    group_leaves_an_owner_whose_tracked_program_hangs: Routed Local Ipv6 ProgramHung Owner,
    group_fails_back_from_a_node_that_exports_the_wrong_routing_table: Routed Nat Ipv4 WrongTable Standby,
    group_fails_back_from_a_node_whose_owner_hook_fails: Cloud Nat Ipv4 HookFails Standby,
    active_balancer_withdraws_if_it_cannot_reach_the_backends: ActiveRacks Dsr Ipv6 BackendPathDrops Standby,
    active_balancers_in_racks_use_their_own_proxies: ActiveRacks Http Ipv4 TableFlushed Standby,
    outage_is_reported_if_no_balancer_announces_the_vip: Routed Nat Ipv4 RoutingDead Both,
    active_balancer_avoids_a_proxy_that_cannot_reach_the_backends: Active Http Ipv4 BackendPathDrops Standby,
    removed_active_balancer_stops_announcing: Active Dsr Ipv4 Removed Standby,
}

#[test]
#[ignore = "long"]
fn fault_matrix() {
    let filter = std::env::var("KOMAINU_MATRIX").unwrap_or_else(|_| "all".to_owned());
    let scenarios: Vec<Scenario> =
        Scenario::all().into_iter().filter(|scenario| scenario.matches(&filter)).collect();
    assert!(!scenarios.is_empty(), "KOMAINU_MATRIX={filter} selects no scenario");
    let scenarios = komainu_tests::pairwise::sample_if_requested(scenarios);
    let next_index = AtomicUsize::new(0);
    let failed: Mutex<Vec<String>> = Mutex::new(Vec::new());
    let run_remaining_scenarios = || {
        loop {
            let index = next_index.fetch_add(1, Ordering::Relaxed);
            let Some(&scenario) = scenarios.get(index) else { break };
            let result =
                catch_unwind(|| expectations::run_and_check_scenario(scenario, DeadlineStrictness::Strict));
            let result = result.unwrap_or_else(|_| Err("panicked".to_owned()));
            println!("{}/{} {scenario}: {result:?}", index + 1, scenarios.len());
            failed.lock().unwrap().extend(result.err().map(|why| format!("{scenario}: {why}")));
        }
    };
    thread::scope(|scope| {
        for _ in 0..TestCpuDemand::MostlyIdle.max_concurrent_tests() {
            scope.spawn(run_remaining_scenarios);
        }
    });
    let mut failed = failed.into_inner().unwrap();
    failed.sort();
    assert!(
        failed.is_empty(),
        "{} of {} scenarios failed:\n{}",
        failed.len(),
        scenarios.len(),
        failed.join("\n")
    );
}

#[test]
#[ignore = "long"]
fn fault_matrix_repaired_standby_takes_over_during_its_backoff() {
    failed_trial::check_takeover_after_repair();
}

#[test]
fn flapping_or_partly_unreachable_backend_causes_no_failover() {
    let site = ReadinessFixture::start_with_fast_checks(Layout::Witness, "", 3);
    let (cluster, owner) = (&site.test_bed.cluster, site.test_bed.wait_for_owner());
    let epoch = || cluster.status("wit").unwrap().group(GROUP_NAME).unwrap().epoch;
    let before = epoch();

    cluster.lab.partition(&owner, "bi1", INSIDE_SEGMENT).unwrap();
    cluster.wait_for_backend_health("web", "bi1", "down", CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
    // Take one backend down and make the only remaining backend flap. Some of its outages are
    // shorter than `fall` health checks, and some are much longer.
    site.test_bed.backends["bi1"].set_healthy(false);
    for ms in [300, 500, 700, 1500, 600, 400] {
        for is_healthy in [false, true] {
            site.test_bed.backends["bi2"].set_healthy(is_healthy);
            sleep(Duration::from_millis(ms));
        }
    }
    cluster.wait_for_backend_health("web", "bi2", "up", CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
    assert_eq!(epoch(), before, "{}", cluster.cli_expect_success("wit", &["events"]).unwrap().stdout);
}

#[test]
fn backends_that_fall_silent_for_both_balancers_cause_no_failover() {
    let scenario = Scenario {
        layout: Layout::Witness,
        mode: Mode::Nat,
        family: Family::Ipv4,
        fault: Fault::BackendPathDrops,
        fault_location: Location::Both,
    };
    let site = ReadinessFixture::start(scenario, DeadlineStrictness::Generous);
    let cluster = &site.test_bed.cluster;
    let epoch = || cluster.status("wit").unwrap().group(GROUP_NAME).unwrap().epoch;
    let before = epoch();
    for silence_ms in [2500, 3500, 4500, 5500] {
        for backend in ["bi1", "bi2"] {
            cluster.lab.block_switch_port(backend, INSIDE_SEGMENT).unwrap();
        }
        sleep(Duration::from_millis(silence_ms));
        for backend in ["bi1", "bi2"] {
            cluster.lab.unblock_switch_port(backend, INSIDE_SEGMENT).unwrap();
        }
        // The balancers become ready at different times, which must not move the group either.
        sleep(Duration::from_secs(8));
        assert_eq!(epoch(), before, "{}", cluster.cli_expect_success("wit", &["events"]).unwrap().stdout);
    }
    site.vip_probe().wait_until_served();
}

#[test]
fn anycast_route_is_withdrawn_only_while_all_backends_are_down() {
    // With `fall = 10`, marking a backend down takes 2 s. A stall of the test machine therefore
    // neither marks the last backend down nor moves the VIP group.
    let site = ReadinessFixture::start_with_fast_checks(Layout::Routed, "withdraw_when_down = true", 10);
    let owner = site.test_bed.wait_for_owner();
    let wait_for_route = |expected: bool| {
        let check = || (site.has_route(&owner) == expected).then_some(()).ok_or_else(String::new);
        wait_for(&format!("the presence of the route to be {expected}"), CLUSTER_STATE_WAIT_TIMEOUT, check)
            .unwrap();
    };
    site.test_bed.backends["bi1"].set_healthy(false);
    site.test_bed.cluster.wait_for_backend_health("web", "bi1", "down", CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
    assert!(site.has_route(&owner));
    site.test_bed.backends["bi2"].set_healthy(false);
    wait_for_route(false);
    site.test_bed.backends["bi1"].set_healthy(true);
    wait_for_route(true);
    site.vip_probe().wait_until_served();
    assert_eq!(site.test_bed.wait_for_owner(), owner);
}
