//! Active alerts during a rolling upgrade.

use std::sync::mpsc::{self, Receiver};
use std::time::Duration;

use komainu_lab::cluster::CLUSTER_STATE_WAIT_TIMEOUT;
use komainu_lab::topology::StandardTopology;
use komainu_tests::kit::{Behaviour, Reply};
use komainu_tests::pki::CertificateAuthority;
use komainu_tests::{TestBed, TestCpuDemand, standard_web_cluster_config};
use serde_json::Value;

use super::upgrade::release_binary;

const WEBHOOK_PORT: u16 = 8099;
const ONE_DAY: Duration = Duration::from_secs(86_400);
/// How long the test waits for an alert message. The timeout covers both the minimum interval
/// between messages and all delays before a message is sent.
const ALERT_MESSAGE_TIMEOUT: Duration = Duration::from_secs(120);

/// Starts a plain HTTP webhook on the loopback interface of each balancer. Returns the alerts that
/// arrive.
fn start_webhook_receiver(bed: &TestBed) -> Receiver<Value> {
    let (sender, alerts) = mpsc::channel();
    for node in ["lb1", "lb2"] {
        let sender = sender.clone();
        let webhook = Behaviour::http(move |request| {
            let body: Value = serde_json::from_slice(&request.body).unwrap_or_default();
            body["alerts"].as_array().into_iter().flatten().for_each(|alert| _ = sender.send(alert.clone()));
            Reply::ok("")
        });
        bed.serve_at(node, ([127, 0, 0, 1], WEBHOOK_PORT).into(), webhook);
    }
    alerts
}

fn add_expiring_certificate(bed: &TestBed, name: &str) {
    let issued =
        CertificateAuthority::new("test").issue_with_lifetime(name, &format!("{name}.example"), 9 * ONE_DAY);
    let file = bed.cluster.lab.dir().join(format!("{name}.pem"));
    std::fs::write(&file, issued.cert + &issued.key).unwrap();
    bed.cluster
        .cli_expect_success("wit", &["certificate", "add", name, &file.display().to_string()])
        .unwrap();
}

/// Waits until all pending alerts have arrived. The function raises one more alert as a marker and
/// waits for it. The marker cannot overtake the earlier alerts.
fn wait_for_all_pending_alerts(
    bed: &TestBed,
    alerts: &Receiver<Value>,
    marker: &str,
    seen: &mut Vec<String>,
) {
    add_expiring_certificate(bed, marker);
    while !seen.iter().any(|alert| alert.contains(marker)) {
        let first = alerts
            .recv_timeout(ALERT_MESSAGE_TIMEOUT)
            .unwrap_or_else(|_| panic!("no alert for {marker}: {seen:#?}"));
        let message = [first]
            .into_iter()
            .chain(std::iter::from_fn(|| alerts.recv_timeout(Duration::from_millis(200)).ok()));
        seen.extend(message.map(|alert| format!("{} {}", alert["state"], alert["text"])));
    }
}

/// Tests alerts in two stages of a rolling upgrade from 0.4.0. In the first stage, upgraded nodes
/// report warnings, and a 0.4.0 node sends the alerts. In the second stage, an upgraded node sends
/// the alerts and uses the alert state stored by 0.4.0.
#[test]
#[ignore = "needs release 0.4.0"]
fn rolling_upgrade_from_0_4_0_neither_resolves_nor_repeats_an_alert() {
    let old = release_binary("5");
    let mut bed = TestBed::new_stopped(TestCpuDemand::MostlyIdle, StandardTopology::default());
    for node in bed.cluster.node_names() {
        bed.cluster.set_node_binary(&node, Some(old.clone()));
    }
    let owner = bed.form_cluster(standard_web_cluster_config);
    let alerts = start_webhook_receiver(&bed);
    bed.cluster
        .cli_expect_success("wit", &["alert", "add", "ops", &format!("http://127.0.0.1:{WEBHOOK_PORT}/")])
        .unwrap();
    for backend in bed.backends.keys() {
        bed.cluster.cli_expect_success("wit", &["backend", "drain", &format!("web/{backend}")]).unwrap();
    }
    let mut seen = Vec::new();
    wait_for_all_pending_alerts(&bed, &alerts, "marker-a", &mut seen);

    let standby = bed.other_balancer(&owner);
    for (nodes, marker) in [(vec!["wit", &standby], "marker-b"), (vec![&owner], "marker-c")] {
        for node in nodes {
            bed.cluster.terminate(node, ALERT_MESSAGE_TIMEOUT).unwrap();
            bed.cluster.set_node_binary(node, None);
            bed.cluster.start(node).unwrap();
            bed.cluster.wait_until_cluster_formed(CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
        }
        wait_for_all_pending_alerts(&bed, &alerts, marker, &mut seen);
    }
    for subject in ["marker-a", "marker-b", "ervice web "] {
        let about: Vec<&String> = seen.iter().filter(|alert| alert.contains(subject)).collect();
        assert!(about.len() == 1 && about[0].contains("begun"), "{subject}: {seen:#?}");
    }
}
