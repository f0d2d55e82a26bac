//! Outages raise alerts and appear in the report, whereas planned maintenance does not.

use std::time::{Duration, Instant};

use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, wait_for};
use komainu_lab::topology::{CLUSTER_SEGMENT, SERVICE_SEGMENT};
use komainu_tests::pki::CertificateAuthority;
use komainu_tests::{GROUP_NAME, TestBed, TestCpuDemand};
use serde_json::Value;

use super::{FAULT_DETECTION_TIMEOUT, wait_for_status_check, wait_until_healthy};
use crate::alerts::{WEBHOOK_PORT, start_webhook_receiver};

/// The duration of the planned maintenance. It exceeds the delay after which a warning raises an
/// alert.
const MAINTENANCE_TIME: Duration = Duration::from_secs(10);
/// The duration of a short outage, which ends before a warning would raise an alert. Alert
/// conditions are polled every 2 s. The outage spans two polls even if a stall delays one of them.
const SHORT_OUTAGE_TIME: Duration = Duration::from_secs(5);
/// The duration of an outage that must be recorded. Nodes check for outages once per second.
const OUTAGE_LONG_ENOUGH_TO_RECORD: Duration = Duration::from_secs(4);

#[test]
fn maintenance_raises_no_alert_and_a_short_outage_does() {
    let mut bed = TestBed::start_web_cluster(TestCpuDemand::MostlyIdle);
    let authority = CertificateAuthority::new("receiver");
    let messages = start_webhook_receiver(&bed, &authority);
    let trust = bed.cluster.lab.dir().join("receiver.pem");
    std::fs::write(&trust, authority.certificate_pem()).unwrap();
    let url = format!("https://{}:{WEBHOOK_PORT}/hook", bed.client().ipv4_address(SERVICE_SEGMENT));
    wait_until_healthy(&bed);
    bed.cluster
        .cli_expect_success("wit", &["alert", "add", "ops", &url, "--trust", trust.to_str().unwrap()])
        .unwrap();

    let drained = bed.wait_for_owner();
    bed.cluster.cli_expect_success("wit", &["node", "drain", &drained]).unwrap();
    bed.wait_for_owner_other_than(&drained);
    bed.cluster.terminate(&drained, CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
    let stopped_at = Instant::now();
    for address in
        [bed.host("be1").ipv4_address(SERVICE_SEGMENT), bed.host("be1").ipv6_address(SERVICE_SEGMENT)]
    {
        bed.cluster.cli_expect_success("wit", &["backend", "drain", &address.to_string()]).unwrap();
    }
    bed.backends.get_mut("be1").unwrap().kill();
    bed.cluster.wait_for_backend_health("web", "be1", "down", CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
    wait_for_status_check(&bed, 0, "nodes_alive=2;;;0;3", || ());
    let unknown = bed.cluster.run_cli_on_node(&drained, &["status", "--check"]).unwrap();
    assert!(
        unknown.status.code() == Some(3) && unknown.stdout.starts_with("KOMAINU UNKNOWN - "),
        "{unknown:?}"
    );
    assert_eq!(
        bed.cluster.run_cli_on_node("wit", &["status", "--check", "--watch"]).unwrap().status.code(),
        Some(3)
    );
    std::thread::sleep(MAINTENANCE_TIME.saturating_sub(stopped_at.elapsed()));

    bed.backends.values().for_each(|server| server.set_healthy(false));
    wait_for_status_check(&bed, 2, "all_backends_down", || ());
    std::thread::sleep(SHORT_OUTAGE_TIME);
    bed.backends.values().for_each(|server| server.set_healthy(true));
    let mut alerts: Vec<Value> = Vec::new();
    while !alerts.iter().any(|alert| alert["code"] == "all_backends_down" && alert["state"] == "begun") {
        let message =
            messages.recv_timeout(FAULT_DETECTION_TIMEOUT).unwrap_or_else(|_| panic!("{alerts:#?}"));
        alerts.extend(message["alerts"].as_array().unwrap().iter().cloned());
    }
    let is_planned = |alert: &&Value| {
        ["node_unreachable", "no_standby", "no_redundancy", "group_assigned"]
            .iter()
            .any(|code| alert["code"] == *code)
            || alert["about"] == "web/be1"
    };
    assert_eq!(alerts.iter().find(is_planned), None, "{alerts:#?}");
}

/// Returns how often the VIP group had no owner because the cluster had lost its quorum. The count
/// comes from the report of `node` and excludes an ongoing outage.
fn count_ownerless_periods(bed: &TestBed, node: &str) -> usize {
    let report: Value = bed.cluster.run_cli_and_parse_json(node, &["report"]).unwrap();
    let is_over = |period: &&Value| period["until_unix_ms"].is_u64();
    let periods = report["owners"].as_array().unwrap().iter().filter(is_over);
    periods.filter(|period| period["why"] == "the lease expired without a quorum").count()
}

/// Waits until `observer` has seen the group without an owner for [`OUTAGE_LONG_ENOUGH_TO_RECORD`].
fn wait_for_sustained_outage(bed: &TestBed, observer: &str) {
    bed.cluster
        .wait_for_status(observer, "a group without an owner", CLUSTER_STATE_WAIT_TIMEOUT, |s| {
            s.has_warning("group_without_owner")
        })
        .unwrap();
    std::thread::sleep(OUTAGE_LONG_ENOUGH_TO_RECORD);
}

/// Disconnects `nodes` from the cluster network until `observer` has had no leader for a while.
fn isolate_nodes(bed: &TestBed, nodes: &[&str], observer: &str) {
    nodes.iter().for_each(|node| bed.cluster.lab.block_switch_port(node, CLUSTER_SEGMENT).unwrap());
    wait_for_sustained_outage(bed, observer);
    nodes.iter().for_each(|node| bed.cluster.lab.unblock_switch_port(node, CLUSTER_SEGMENT).unwrap());
    bed.cluster.wait_until_cluster_formed(CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
}

fn wait_for_ownerless_periods(bed: &TestBed, expected: usize) {
    for node in bed.cluster.running_nodes() {
        wait_for(
            &format!("{expected} periods without an owner on {node}"),
            CLUSTER_STATE_WAIT_TIMEOUT,
            || {
                let report = || bed.cluster.cli_expect_success(&node, &["report"]).unwrap().stdout;
                if count_ownerless_periods(bed, &node) == expected { Ok(()) } else { Err(report()) }
            },
        )
        .unwrap();
    }
}

#[test]
fn vip_outage_is_recorded_even_without_a_quorum() {
    let mut bed = TestBed::start_web_cluster(TestCpuDemand::Shared);
    // The majority keeps serving, so the isolated node must not record an outage.
    let standby = bed.other_balancer(&bed.wait_for_owner());
    isolate_nodes(&bed, &[&standby], &standby);

    let owner = bed.wait_for_owner();
    let standby = bed.other_balancer(&owner);
    isolate_nodes(&bed, &[&standby, "wit"], &owner);
    wait_for_ownerless_periods(&bed, 1);
    // `komainu report` must compute the downtime from the recorded outage. No probe results exist
    // for this period, because nodes probe a group's VIPs only while the group has an owner.
    let report: Value = bed.cluster.run_cli_and_parse_json(&owner, &["report", "--service", "web"]).unwrap();
    assert!(report["services"][0]["traffic"]["unanswered_ms"].as_u64() >= Some(1000), "{report}");
    let events = bed.cluster.cli_expect_success("wit", &["events"]).unwrap().stdout;
    assert_eq!(events.matches(&format!("{GROUP_NAME}: the lease expired")).count(), 1, "{events}");

    // Wait so that the next outage is reported separately. The report merges outages that are at
    // most 2 s apart, and nodes check for outages once per second.
    std::thread::sleep(std::time::Duration::from_secs(5));

    // A dead owner cannot record the outage, so the standby must record it.
    let owner = bed.wait_for_owner();
    let standby = bed.other_balancer(&owner);
    for node in ["wit", &owner] {
        bed.cluster.sigkill(node);
    }
    wait_for_sustained_outage(&bed, &standby);
    bed.start_nodes();
    wait_for_ownerless_periods(&bed, 2);
}
