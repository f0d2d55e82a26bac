//! Backup backends and slow start.

use std::time::Duration;

use komainu_lab::Lab;
use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, ClusterConfigBuilder, Status, wait_for};
use komainu_lab::traffic::http::send_requests;
use komainu_lab::traffic::pinger::Pingers;
use komainu_tests::fixtures::forwarding::{
    start_forwarding_cluster, start_web_with_lenient_checks, with_lenient_health_checks,
};
use komainu_tests::{
    RESPONSE_TIMEOUT, TestBed, TestCpuDemand, http_address, standard_web_cluster_config, tcp_echo_address,
};
use serde_json::Value;

const PING_INTERVAL: Duration = Duration::from_millis(50);
/// The interval at which the test polls a backend's slow start percentage.
const SLOW_START_POLL_INTERVAL: Duration = Duration::from_millis(250);
const CONNECTION_COUNT: usize = 48;
/// The number of requests per measurement.
const REQUESTS_PER_MEASUREMENT: u32 = 240;
/// Slow start has three steps, each a third of this time.
const SLOW_START_SETTING: &str = "slow_start_ms = 15000\n";

/// Returns a field of a backend of the service `web` from `backend list --json`.
fn backend_json_field(bed: &TestBed, backend: &str, name: &str) -> Value {
    let list: Value = bed.cluster.run_cli_and_parse_json("lb1", &["backend", "list", "web"]).unwrap();
    let found = list.as_array().unwrap().iter().find(|b| b["name"] == backend).unwrap();
    found[name].clone()
}

#[test]
fn backup_backend_serves_only_while_no_primary_backend_is_available() {
    let bed = start_web_with_lenient_checks();
    let document = with_lenient_health_checks(standard_web_cluster_config(&bed.cluster.lab)).to_toml();
    let talk = document.find("name = \"talk\"").unwrap();
    let (before, after) = document.split_at(talk);
    let document =
        format!("{before}{}", after.replacen("name = \"be3\"\n", "name = \"be3\"\nbackup = true\n", 1));
    bed.cluster.try_apply_config("wit", &document).unwrap().require_success("apply").unwrap();

    let all_at = |expected: &[&str]| {
        wait_for(&format!("new connections at {expected:?} only"), CLUSTER_STATE_WAIT_TIMEOUT, || {
            let new = Pingers::start(
                bed.client(),
                tcp_echo_address(0),
                CONNECTION_COUNT,
                PING_INTERVAL,
                RESPONSE_TIMEOUT,
            )
            .map_err(|e| e.to_string())?;
            let report = new.report();
            let right = report.iter().all(|c| expected.contains(&c.backend.as_str()));
            if right { Ok(new) } else { Err(format!("{report:?}")) }
        })
        .unwrap()
    };
    let notice = |status: &Status| status.has_warning_for_subject("service_on_backups", "talk");
    drop(all_at(&["be1", "be2"]));
    assert!(!notice(&bed.cluster.status("lb2").unwrap()));
    bed.cluster.cli_expect_success("lb1", &["backend", "drain", "talk/be1"]).unwrap();
    bed.cluster.cli_expect_success("lb1", &["backend", "disable", "talk/be2"]).unwrap();
    let on_backup = all_at(&["be3"]);
    bed.cluster
        .wait_for_status("lb2", "a warning about the backup backend", CLUSTER_STATE_WAIT_TIMEOUT, notice)
        .unwrap();
    bed.cluster.cli_expect_success("lb1", &["backend", "enable", "talk/be1"]).unwrap();
    drop(all_at(&["be1"]));
    // Existing connections stay on the backup backend.
    assert!(on_backup.wait_for_replies(5, CLUSTER_STATE_WAIT_TIMEOUT));
    let report = on_backup.stop();
    assert!(report.iter().all(|c| c.error.is_none() && c.backend == "be3"), "{report:?}");
}

/// Returns [`standard_web_cluster_config`] with health checks that survive a stall, but detect a dead backend
/// within a few seconds.
fn config_with_lenient_checks(lab: &Lab) -> ClusterConfigBuilder {
    let mut document = standard_web_cluster_config(lab);
    for service in document.services_mut() {
        service.health_toml = service.health_toml.replace("fall = 3", "fall = 7");
    }
    document
}

#[test]
fn slow_start_gives_a_recovered_backend_a_growing_share() {
    let mut bed = start_forwarding_cluster(TestCpuDemand::MostlyIdle, config_with_lenient_checks);
    let mut document = config_with_lenient_checks(&bed.cluster.lab);
    document.services_mut().iter_mut().for_each(|service| service.extra_toml += SLOW_START_SETTING);
    bed.cluster.apply_config("lb2", &document).unwrap();
    assert_eq!(backend_json_field(&bed, "be2", "slow_start_percent"), Value::Null);
    let held =
        Pingers::start(bed.client(), tcp_echo_address(0), CONNECTION_COUNT, PING_INTERVAL, RESPONSE_TIMEOUT)
            .unwrap();
    bed.backends.get_mut("be2").unwrap().kill();
    bed.cluster.wait_for_backend_health("web", "be2", "down", CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
    bed.backends.get_mut("be2").unwrap().restart().unwrap();
    bed.cluster.wait_for_backend_health("web", "be2", "up", CLUSTER_STATE_WAIT_TIMEOUT).unwrap();

    // Measure the traffic share of `be2` with one batch of requests per slow start step. More
    // batches would make the client reuse source ports, which skews the distribution over the
    // backends. Record the slow start percentage before and after each batch, because on a busy
    // machine a batch may span several steps.
    let mut rounds: Vec<(f64, f64, f64)> = Vec::new();
    let percent = || backend_json_field(&bed, "be2", "slow_start_percent").as_f64();
    while let Some(before) = percent() {
        if rounds.last().is_some_and(|(_, last, _)| *last == before) {
            std::thread::sleep(SLOW_START_POLL_INTERVAL);
            continue;
        }
        let counts = send_requests(bed.client(), http_address(0), REQUESTS_PER_MEASUREMENT, RESPONSE_TIMEOUT);
        assert_eq!(counts.failed, 0, "{counts:?}");
        let share = counts.count_for_backend("be2") as f64 / f64::from(REQUESTS_PER_MEASUREMENT);
        rounds.push((before, percent().unwrap_or(100.0), share));
    }
    println!("percent of the weight before and after, share of new connections: {rounds:?}");
    assert!(!rounds.is_empty());
    for (before, after, share) in rounds {
        let expected = |percent: f64| percent / (percent + 200.0);
        let range = expected(before) - 0.12..expected(after) + 0.12;
        assert!(
            range.contains(&share),
            "share {share} at a weight from {before} to {after} %, expected {range:?}"
        );
    }
    let counts = bed.send_requests_until("be2 to have its full share", |t| t.count_for_backend("be2") >= 10);
    assert_eq!(counts.failed, 0, "{counts:?}");
    // No slow start step has moved an existing connection.
    assert!(held.wait_for_replies(5, CLUSTER_STATE_WAIT_TIMEOUT));
    for c in held.stop() {
        assert_eq!(c.error.is_some(), c.backend == "be2", "{c:?}");
    }
}
