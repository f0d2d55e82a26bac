//! Tests faults that a balancer can detect only after it has become active. Also tests backends
//! that are unreachable from one active balancer but not from the others.

use std::time::Duration;

use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, wait_for};
use komainu_lab::topology::INSIDE_SEGMENT;
use komainu_tests::GROUP_NAME;

use super::fixture::ReadinessFixture;
use super::matrix::{DeadlineStrictness, Family, Fault, Layout, Location, Mode, Scenario};

const FAILED_TO_SERVE_WARNING_CODE: &str = "node_failed_to_serve";

/// Starts a cluster in which the standby's routing daemon reads the wrong kernel routing table.
/// Returns the fixture and the standby's name.
fn start_with_wrong_routing_table(layout: Layout, mode: Mode) -> (ReadinessFixture, String) {
    let fault = Fault::WrongTable;
    let scenario = Scenario { layout, mode, family: Family::Ipv4, fault, fault_location: Location::Standby };
    let mut site = ReadinessFixture::start(scenario, DeadlineStrictness::Generous);
    let faulty = site.test_bed.other_balancer(&site.test_bed.wait_for_owner());
    site.inject_fault(fault, &faulty);
    (site, faulty)
}

/// Waits until the witness's status shows a warning with the code `code` whose text contains
/// `part`.
fn wait_for_warning(site: &ReadinessFixture, code: &str, part: &str) {
    let what = format!("the warning {code} with `{part}`");
    let status = site.test_bed.cluster.wait_for_status("wit", &what, CLUSTER_STATE_WAIT_TIMEOUT, |s| {
        s.warning(code).is_some_and(|warning| warning.text.contains(part))
    });
    assert_ne!(status.unwrap().health.state, "healthy");
}

#[test]
fn active_balancer_that_cannot_export_or_reach_a_backend_causes_a_warning() {
    let (mut site, faulty) = start_with_wrong_routing_table(Layout::Active, Mode::Http);
    wait_for_warning(
        &site,
        FAILED_TO_SERVE_WARNING_CODE,
        &format!("komainu switchover {GROUP_NAME} --to {faulty}"),
    );
    wait_for_warning(&site, FAILED_TO_SERVE_WARNING_CODE, "delays the next automatic trial");

    // The repair restarts BIRD, which ends the faulty balancer's retry backoff. The backoff would
    // otherwise last longer than the timeouts below.
    site.repair_fault(Fault::WrongTable, &faulty);
    let cluster = &site.test_bed.cluster;
    cluster.lab.partition(&faulty, "bi1", INSIDE_SEGMENT).unwrap();
    wait_for_warning(
        &site,
        "backend_fails_on_node",
        &format!("web/bi1 fails the health checks of node {faulty}"),
    );
    cluster
        .wait_for_status("wit", "the trial to succeed", CLUSTER_STATE_WAIT_TIMEOUT, |s| {
            !s.has_warning(FAILED_TO_SERVE_WARNING_CODE)
        })
        .unwrap();
    assert!(site.has_route(&faulty));
    // A proxy that still used the unreachable backend would delay a quarter of the requests.
    wait_for("the proxy to avoid the unreachable backend", CLUSTER_STATE_WAIT_TIMEOUT, || {
        (0..5).try_for_each(|_| site.send_client_requests())
    })
    .unwrap();
}

/// Checks that a standby takes over during its backoff once its routing daemon is repaired.
pub fn check_takeover_after_repair() {
    let (mut site, faulty) = start_with_wrong_routing_table(Layout::Routed, Mode::Nat);
    let other = site.test_bed.other_balancer(&faulty);
    site.test_bed.cluster.run_cli_on_node(&other, &["switchover", GROUP_NAME, "--to", &faulty]).unwrap();
    wait_for_warning(&site, FAILED_TO_SERVE_WARNING_CODE, "delays the next automatic trial");

    site.inject_fault(Fault::WrongTable, &other);
    wait_for_warning(&site, "vip_not_exported", &format!("on {other}"));
    site.repair_fault(Fault::WrongTable, &faulty);
    // Repairing the routing daemon must end the standby's retry backoff early. The backoff would
    // otherwise last 60 s.
    wait_for("the client to be served", Duration::from_secs(30), || site.send_client_requests()).unwrap();
    assert_eq!(site.test_bed.wait_for_owner(), faulty);
}
