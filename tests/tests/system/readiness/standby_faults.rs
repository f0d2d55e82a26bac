//! Faults that leave clients unaffected, but that would make the next failover fail.

use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, Status, wait_for};
use komainu_tests::GROUP_NAME;

use super::fixture::ReadinessFixture;
use super::matrix::{Fault, Layout};

fn wait_on_witness(site: &ReadinessFixture, what: &str, condition: impl Fn(&Status) -> bool) {
    site.test_bed.cluster.wait_for_status("wit", what, CLUSTER_STATE_WAIT_TIMEOUT, condition).unwrap();
}

#[test]
fn standby_without_a_gateway_or_default_route_is_reported() {
    let mut site = ReadinessFixture::start_with_fast_checks(Layout::Witness, "", 10);
    let owner = site.test_bed.wait_for_owner();
    let standby = site.test_bed.other_balancer(&owner);
    let shows_probe = || {
        let shown =
            site.test_bed.cluster.cli_expect_success("wit", &["service", "show", "web"]).unwrap().stdout;
        shown.contains("VIP probe     answered").then_some(()).ok_or(shown)
    };
    wait_for("`service show` to show the probe", CLUSTER_STATE_WAIT_TIMEOUT, shows_probe).unwrap();

    site.inject_fault(Fault::ServicePathDrops, &standby);
    wait_on_witness(&site, "a warning about the standby", |s| {
        s.has_warning("no_standby") && s.has_warning("node_not_ready")
    });
    site.repair_fault(Fault::ServicePathDrops, &standby);
    wait_on_witness(&site, "the cluster to be healthy", |s| s.health.state == "healthy");

    // Restart the standby without a default route. It must detect the fault by comparing itself
    // with the owner, which has a default route.
    site.inject_fault(Fault::DaemonKilled, &standby);
    wait_on_witness(&site, "the standby to be unreachable", |s| s.has_warning("node_unreachable"));
    site.inject_fault(Fault::DefaultRouteLost, &standby);
    site.repair_fault(Fault::DaemonKilled, &standby);
    wait_on_witness(&site, "a warning about the route", |s| {
        s.has_warning("node_not_ready") && !s.has_warning("no_standby")
    });
    let switchover =
        site.test_bed.cluster.run_cli_on_node("wit", &["switchover", GROUP_NAME, "--to", &standby]).unwrap();
    assert!(switchover.stderr.contains("default route"), "{switchover:?}");
    assert_eq!(site.test_bed.wait_for_owner(), owner);
}
