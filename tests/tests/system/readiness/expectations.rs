//! Checks one fault scenario from the client's side, against these rules:
//!
//! - If any balancer could serve, the client is served again within the deadline.
//! - While the client fails for longer than [`FAULT_REPORT_DEADLINE`], no node reports healthy, and
//!   `report` shows the outage afterwards.
//! - One fault causes at most [`MAX_OWNER_CHANGES`] owner changes. The test bed checks that a VIP
//!   on the service network never has two owners. For a routed VIP, the router must end up with
//!   a route to only one balancer, unless the group is active/active.
//! - After a fault on the owner or the standby, the gain and loss hooks have alternated, none has run
//!   on a node that kept the group, and the owner has the route that `on_gain` added.

use std::thread::sleep;
use std::time::{Duration, Instant};

use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, wait_for};
use komainu_tests::GROUP_NAME;

use super::fixture::{BALANCER_NAMES, ReadinessFixture};
use super::matrix::{DeadlineStrictness, Fault, Location, Scenario};

const RECOVERY_DEADLINE: Duration = Duration::from_secs(5);
/// The recovery deadline for faults of the routing daemon and of the owner hook.
const SLOW_RECOVERY_DEADLINE: Duration = Duration::from_secs(15);
/// A program that hangs looks like a slow one. Its check starts within 1.1 s, and times out three times after 2 s.
const HUNG_PROGRAM_DEADLINE: Duration = Duration::from_secs(8);
const FAULT_REPORT_DEADLINE: Duration = Duration::from_secs(10);
const MAX_OWNER_CHANGES: u64 = 2;
/// The service counts as recovered once no client request has failed for this long. This is longer
/// than the router needs to notice a dead BGP neighbour.
const MIN_ERROR_FREE_TIME: Duration = Duration::from_millis(2500);
const REQUEST_ROUND_INTERVAL: Duration = Duration::from_millis(100);

/// Runs a fault scenario. Returns a summary, or the rule that was violated.
pub fn run_and_check_scenario(scenario: Scenario, deadlines: DeadlineStrictness) -> Result<String, String> {
    let mut site = ReadinessFixture::start(scenario, deadlines);
    let owner = site.test_bed.wait_for_owner();
    let standby = site.test_bed.other_balancer(&owner);
    let affected = match scenario.fault_location {
        Location::Owner => vec![owner.as_str()],
        Location::Standby => vec![standby.as_str()],
        Location::Both => BALANCER_NAMES.to_vec(),
    };
    let is_gone = matches!(scenario.fault, Fault::DaemonKilled | Fault::DaemonHung | Fault::Removed);
    let mut observers = site.test_bed.cluster.node_names();
    observers.retain(|node| !(is_gone && affected.contains(&node.as_str())));
    let first_epoch = site.test_bed.cluster.status(&owner).unwrap().group(GROUP_NAME).unwrap().epoch;
    site.group_hooks.expect_agreement_with_ownership(&site.test_bed, &owner)?;
    let hook_runs =
        |site: &ReadinessFixture| [&owner, &standby].map(|n| site.group_hooks.runs(&site.test_bed, n));
    let hooks_before = hook_runs(&site);

    affected.iter().for_each(|node| site.inject_fault(scenario.fault, node));
    let mut result = if scenario.is_survivable_fault() {
        expect_requests_to_succeed(&site, scenario, deadlines, None)
    } else {
        expect_warnings(&site, &observers)
    };
    // Request a switchover to the faulty standby, because some faults only show once the node is
    // active. The cluster may reject the switchover.
    if scenario.fault_location == Location::Standby
        && !scenario.layout.is_all_active()
        && !is_gone
        && result.is_ok()
    {
        site.test_bed.cluster.run_cli_on_node(&owner, &["switchover", GROUP_NAME, "--to", &standby]).unwrap();
        let final_owner = (!scenario.fault.heals_itself()).then_some(owner.as_str());
        result = expect_requests_to_succeed(&site, scenario, deadlines, final_owner);
    }
    let events =
        observers.first().and_then(|node| site.test_bed.cluster.run_cli_on_node(node, &["events"]).ok());
    let with_events = |why: String| format!("{why}\n{}", events.as_ref().map_or("", |e| e.stdout.as_str()));
    let summary = result.map_err(with_events)?;

    if scenario.fault == Fault::Removed && scenario.layout.uses_bgp() && site.has_route(affected[0]) {
        return Err(format!("{} announces the VIP after its removal", affected[0]));
    }
    if scenario.layout.uses_bgp() && !scenario.layout.is_all_active() && scenario.is_survivable_fault() {
        expect_one_next_hop(&site).map_err(with_events)?;
    }
    // Do not count owner changes in standalone mode, where the epoch jumps to a new range and only
    // one node can own the group.
    let status = observers.first().map(|node| site.test_bed.cluster.status(node).unwrap());
    let moves =
        status.filter(|s| !s.cluster.solo).map_or(0, |s| s.group(GROUP_NAME).unwrap().epoch - first_epoch);
    if moves > MAX_OWNER_CHANGES {
        return Err(with_events(format!("the group moved {moves} times")));
    }
    if scenario.fault_location != Location::Both {
        for node in BALANCER_NAMES.into_iter().filter(|node| observers.iter().any(|o| o == node)) {
            site.group_hooks.expect_agreement_with_ownership(&site.test_bed, node).map_err(with_events)?;
        }
        // The owner has kept the group if the epoch is unchanged or the standby is gone.
        let epoch = site.test_bed.cluster.status(&observers[0]).unwrap().group(GROUP_NAME).unwrap().epoch;
        let has_kept_group =
            epoch == first_epoch || (scenario.fault_location == Location::Standby && is_gone);
        let hooks = hook_runs(&site);
        if has_kept_group && hooks != hooks_before {
            return Err(with_events(format!("hooks ran although {owner} kept the group: {hooks:?}")));
        }
    }
    if !scenario.is_survivable_fault() {
        affected.iter().for_each(|node| site.repair_fault(scenario.fault, node));
        expect_reported_outage(&site)?;
    }
    Ok(format!("{summary}, {moves} moves"))
}

/// Sends client requests until none has failed for [`MIN_ERROR_FREE_TIME`]. If `final_owner` is given, that
/// node must also own the group.
fn expect_requests_to_succeed(
    site: &ReadinessFixture,
    scenario: Scenario,
    deadlines: DeadlineStrictness,
    final_owner: Option<&str>,
) -> Result<String, String> {
    let deadline = match scenario.fault {
        Fault::ProgramHung => HUNG_PROGRAM_DEADLINE,
        fault if fault.is_in_routing_daemon() || fault.is_in_owner_hook() => SLOW_RECOVERY_DEADLINE,
        _ => RECOVERY_DEADLINE,
    };
    let (watch_at_least, limit) = match deadlines {
        DeadlineStrictness::Strict => (deadline, deadline),
        DeadlineStrictness::Generous => (MIN_ERROR_FREE_TIME, deadline + CLUSTER_STATE_WAIT_TIMEOUT),
    };
    let has_final_owner =
        |owner: &str| site.test_bed.cluster.status(owner).unwrap().owner(GROUP_NAME) == Some(owner);
    let (began, mut outage) = (Instant::now(), Duration::ZERO);
    loop {
        let sent = began.elapsed();
        if let Err(why) = site.send_client_requests() {
            outage = sent;
            if outage > limit {
                return Err(format!("the client still fails after {outage:.1?}: {why}"));
            }
        } else if sent >= watch_at_least.max(outage + MIN_ERROR_FREE_TIME) {
            if final_owner.is_none_or(has_final_owner) {
                return Ok(format!("the last failed request was sent after {outage:.1?}"));
            }
            if sent > limit {
                return Err(format!("the faulty balancer still owns the group after {sent:.1?}"));
            }
        }
        sleep(REQUEST_ROUND_INTERVAL);
    }
}

/// Waits until client requests have been failing for [`FAULT_REPORT_DEADLINE`]. Then checks that no
/// node reports the cluster as healthy.
fn expect_warnings(site: &ReadinessFixture, observers: &[String]) -> Result<String, String> {
    let fails = || site.send_client_requests().err().ok_or_else(|| "the client is served".to_owned());
    wait_for("the fault to reach the client", CLUSTER_STATE_WAIT_TIMEOUT, fails)
        .map_err(|error| error.to_string())?;
    sleep(FAULT_REPORT_DEADLINE);
    fails()?;
    for node in observers {
        let health = site.test_bed.cluster.status(node).unwrap().health;
        if health.state == "healthy" {
            return Err(format!("{node} reports \"{}\" during the outage", health.headline));
        }
    }
    Ok("no node reported healthy".to_owned())
}

/// Waits until the router sends the VIP's traffic to exactly one balancer. Both balancers announce
/// the VIP for a moment during a switchover.
fn expect_one_next_hop(site: &ReadinessFixture) -> Result<(), String> {
    let has_one = || match site.count_next_hops_of_router() {
        1 => Ok(()),
        count => Err(format!("the router has {count} next hops")),
    };
    wait_for("the router to use one balancer", CLUSTER_STATE_WAIT_TIMEOUT, has_one).map_err(|e| e.to_string())
}

fn expect_reported_outage(site: &ReadinessFixture) -> Result<(), String> {
    wait_for("the client to be served after the repair", CLUSTER_STATE_WAIT_TIMEOUT, || {
        site.send_client_requests()
    })
    .map_err(|e| e.to_string())?;
    let is_reported = || {
        let report: serde_json::Value =
            site.test_bed.cluster.run_cli_and_parse_json("lb1", &["report"]).map_err(|e| e.to_string())?;
        let outages = report["client_outages"].as_array();
        outages.is_some_and(|outages| !outages.is_empty()).then_some(()).ok_or_else(|| report.to_string())
    };
    wait_for("`report` to show the outage", CLUSTER_STATE_WAIT_TIMEOUT, is_reported)
        .map_err(|error| error.to_string())
}
