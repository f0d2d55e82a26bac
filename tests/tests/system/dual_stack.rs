//! A dual-stack Layer 4 service, with an IPv4 and an IPv6 VIP, behaves as one service.

use std::time::Duration;

use komainu_lab::cluster::document::Service;
use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, ClusterConfigBuilder};
use komainu_lab::topology::SERVICE_SEGMENT;
use komainu_lab::traffic::http::RequestCounts;
use komainu_lab::traffic::pinger::Pingers;
use komainu_lab::{Lab, standard};
use komainu_tests::fixtures::forwarding::start_forwarding_cluster;
use komainu_tests::{
    RESPONSE_TIMEOUT, TestBed, TestCpuDemand, http_address, standard_web_cluster_config, tcp_echo_address,
    vip, with_tolerant_health_checks,
};

const PING_INTERVAL: Duration = Duration::from_millis(50);
/// Enough connections that each of three backends gets some.
const CONNECTION_COUNT: usize = 48;

/// Returns [`standard_web_cluster_config`] with tolerant health checks, so that connections survive on a busy
/// machine.
fn tolerant_web_config(lab: &Lab) -> ClusterConfigBuilder {
    let mut document = standard_web_cluster_config(lab);
    for service in document.services_mut().iter_mut().filter(|s| s.name.starts_with("talk")) {
        *service = with_tolerant_health_checks(service.clone());
    }
    document
}

/// Returns the same services as TOML, each with both an IPv4 and an IPv6 VIP.
fn dual_stack_toml(lab: &Lab) -> String {
    let mut both = ClusterConfigBuilder::default().with_group(standard::web_group(lab));
    for service in tolerant_web_config(lab).services().iter().filter(|s| s.address.is_ipv4()) {
        let extra = format!("vips = [\"{}\", \"{}\"]", vip(0), vip(1));
        both = both.with_service(Service { extra_toml: extra, ..service.clone() });
    }
    let mut text = both.to_toml();
    for (_, host) in lab.hosts().filter(|(name, _)| name.starts_with("be")) {
        let (v4, v6) = (host.ipv4_address(SERVICE_SEGMENT), host.ipv6_address(SERVICE_SEGMENT));
        text = text.replace(&format!("address = \"{v4}\""), &format!("addresses = [\"{v4}\", \"{v6}\"]"));
    }
    text
}

/// Sends batches of requests over one address family until all succeed and satisfy `good`.
fn wait_until_served(bed: &TestBed, family: usize, what: &str, good: impl Fn(&RequestCounts) -> bool) {
    bed.send_requests_to_until(http_address(family), what, |counts| counts.failed == 0 && good(counts));
}

#[test]
fn dual_stack_service_serves_and_drains_both_families_together() {
    let bed = start_forwarding_cluster(TestCpuDemand::Shared, tolerant_web_config);
    let by_ipv6 =
        Pingers::start(bed.client(), tcp_echo_address(1), CONNECTION_COUNT, PING_INTERVAL, RESPONSE_TIMEOUT)
            .unwrap();
    let text = dual_stack_toml(&bed.cluster.lab);
    let applied = bed.cluster.try_apply_config("lb1", &text).unwrap().require_success("apply").unwrap();
    assert!(!applied.stderr.contains("warning"), "merging the services should cause no warning: {applied:?}");
    let again = bed.cluster.try_apply_config("lb2", &text).unwrap();
    assert!(again.stdout.contains("nothing to change"), "{again:?}");
    bed.cluster.wait_for_all_backends_up(CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
    for family in [0, 1] {
        wait_until_served(&bed, family, "all backends to respond", |counts| counts.per_backend.len() == 3);
    }

    // A backend that is unreachable over one address family keeps serving the other.
    let (be2, prefix) = (bed.host("be2"), 64);
    let lost = be2.ipv6_address(SERVICE_SEGMENT);
    be2.remove_address(SERVICE_SEGMENT, lost, prefix).unwrap();
    bed.cluster.wait_for_backend_health("web", "be2", "down", CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
    let reason = bed.cluster.status("lb1").unwrap().backend("web", "be2").unwrap().reason.clone();
    assert!(reason.starts_with(&format!("{lost}: ")), "{reason}");
    wait_until_served(&bed, 1, "no IPv6 request to go to be2", |counts| counts.count_for_backend("be2") == 0);
    wait_until_served(&bed, 0, "be2 to respond over IPv4", |counts| counts.count_for_backend("be2") > 0);
    be2.add_address(SERVICE_SEGMENT, lost, prefix).unwrap();
    bed.cluster.wait_for_all_backends_up(CLUSTER_STATE_WAIT_TIMEOUT).unwrap();

    let by_ipv4 =
        Pingers::start(bed.client(), tcp_echo_address(0), CONNECTION_COUNT, PING_INTERVAL, RESPONSE_TIMEOUT)
            .unwrap();
    let on_be1 = |pingers: &Pingers| pingers.report().iter().filter(|c| c.backend == "be1").count() as u64;
    let held = on_be1(&by_ipv4) + on_be1(&by_ipv6);
    let counted =
        |s: &komainu_lab::cluster::Status| s.backend("talk", "be1").is_some_and(|b| b.flows == held);
    bed.cluster
        .wait_for_status("lb1", &format!("{held} flows of be1"), CLUSTER_STATE_WAIT_TIMEOUT, counted)
        .unwrap();
    let flows = bed
        .cluster
        .cli_expect_success("lb1", &["flows", "--service", "talk", "--backend", "be1"])
        .unwrap()
        .stdout;
    let client = bed.client();
    for from in [
        client.ipv4_address(SERVICE_SEGMENT).to_string(),
        format!("[{}]", client.ipv6_address(SERVICE_SEGMENT)),
    ] {
        assert!(flows.contains(&from), "{from}: {flows}");
        let traced = ["trace", "--service", "talk", "--from", &format!("{from}:40000")];
        bed.cluster.cli_expect_success("lb1", &traced).unwrap();
    }

    std::thread::scope(|scope| {
        let waiting = scope
            .spawn(|| bed.cluster.cli_expect_success("lb1", &["backend", "drain", "talk/be1", "--wait"]));
        let draining = |s: &komainu_lab::cluster::Status| {
            s.backend("talk", "be1").is_some_and(|b| b.admin == "draining")
        };
        bed.cluster
            .wait_for_status("lb2", "the backend to be draining", CLUSTER_STATE_WAIT_TIMEOUT, draining)
            .unwrap();
        drop(by_ipv4);
        assert!(by_ipv6.wait_for_replies(20, CLUSTER_STATE_WAIT_TIMEOUT));
        assert!(!waiting.is_finished(), "the drain did not wait for the IPv6 connections");
        let report = by_ipv6.stop();
        // Only connections to `be2` may have broken, because that backend lost its address. All
        // other connections must survive merging the IPv4 and IPv6 services into one dual-stack
        // service.
        let broken = report.iter().filter(|c| c.error.is_some());
        assert!(broken.clone().all(|c| c.backend == "be2"), "{report:?}");
        waiting.join().unwrap().unwrap();
    });
    let spared = |family| {
        wait_until_served(&bed, family, "be1 to serve web", |counts| counts.count_for_backend("be1") > 0)
    };
    [0, 1].into_iter().for_each(spared);
}
