//! The metrics endpoint of running nodes, checked with strict parsers.

use std::collections::BTreeSet;
use std::io::{ErrorKind, Read, Write};
use std::net::TcpStream;
use std::process::{Command, Stdio};
use std::time::Duration;

use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, wait_for};
use komainu_lab::topology::StandardTopology;
use komainu_tests::kit::Client;
use komainu_tests::openmetrics::{self, MetricValuesBySeries};
use komainu_tests::{TestBed, TestCpuDemand, standard_web_cluster_config};

use crate::flow_sync::METRICS_ADDRESS;

const OPENMETRICS_CONTENT_TYPE: &str = "application/openmetrics-text; version=1.0.0";
/// An overloaded node, or one with many idle clients, responds late.
const METRICS_TIMEOUT: Duration = Duration::from_secs(120);

/// Makes `nodes` serve their metrics on [`METRICS_ADDRESS`] when they start.
pub fn enable_metrics(bed: &TestBed, nodes: &[&str]) {
    let table = format!("[metrics]\nlisten = \"{METRICS_ADDRESS}\"\n");
    nodes.iter().for_each(|node| bed.cluster.append_node_config(node, &table).unwrap());
}

/// Starts a cluster in which every node serves metrics.
fn start_cluster() -> TestBed {
    let mut bed = TestBed::new_stopped(TestCpuDemand::Shared, StandardTopology::default());
    enable_metrics(&bed, &["lb1", "lb2", "wit"]);
    bed.form_cluster(standard_web_cluster_config);
    bed
}

/// Fetches a node's metrics and returns the response headers and body.
pub fn fetch_metrics(bed: &TestBed, node: &str, accept: &str) -> (String, String) {
    let client = Client::new(METRICS_ADDRESS.parse().unwrap()).on(bed.host(node)).timeout(METRICS_TIMEOUT);
    let request = format!("GET /metrics HTTP/1.0\r\n{accept}\r\n");
    let answer = client.send_raw(&request).unwrap();
    let (head, body) = answer.split_once("\r\n\r\n").unwrap();
    (head.to_owned(), body.to_owned())
}

fn fetch_and_parse_strictly(bed: &TestBed, node: &str) -> MetricValuesBySeries {
    let (head, body) = fetch_metrics(bed, node, &format!("accept: {OPENMETRICS_CONTENT_TYPE}\r\n"));
    assert!(head.contains(OPENMETRICS_CONTENT_TYPE), "{head}");
    let series = openmetrics::parse_metrics(&body).unwrap_or_else(|e| panic!("{node}: {e}\n{body}"));
    assert_eq!(
        count_samples_with_python(&body),
        series.len(),
        "{node}: both parsers should find the same series"
    );
    series
}

/// Returns the number of samples that Python's `prometheus_client` parses from `page`.
fn count_samples_with_python(page: &str) -> usize {
    const PYTHON_PARSER_IMPORT_SCRIPT: &str = "import prometheus_client.openmetrics.parser";
    const PYTHON_SAMPLE_COUNT_SCRIPT: &str = "import sys\n\
        from prometheus_client.openmetrics.parser import text_string_to_metric_families as read\n\
        print(sum(len(family.samples) for family in read(sys.stdin.read())))";
    let has = |python: &&str| {
        Command::new(python)
            .args(["-c", PYTHON_PARSER_IMPORT_SCRIPT])
            .output()
            .is_ok_and(|o| o.status.success())
    };
    let python = ["python3", "/usr/bin/python3"].into_iter().find(has);
    let python = python.expect("python3-prometheus-client is missing: run deploy/setup.sh test");
    let mut reader = Command::new(python);
    reader
        .args(["-c", PYTHON_SAMPLE_COUNT_SCRIPT])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let mut reader = reader.spawn().unwrap();
    reader.stdin.take().unwrap().write_all(page.as_bytes()).unwrap();
    let output = reader.wait_with_output().unwrap();
    assert!(output.status.success(), "{}\n{page}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).trim().parse().unwrap()
}

fn strict_parsers_accept_the_metrics_of_every_node() {
    let bed = start_cluster();
    for node in ["lb1", "lb2", "wit"] {
        let balancer = node != "wit";
        // Without an `Accept` header the response is in the plain text format, with the same
        // series. Retry, because a new series may appear between two requests.
        let same = || {
            let series = fetch_and_parse_strictly(&bed, node);
            let (head, plain) = fetch_metrics(&bed, node, "");
            assert!(head.contains("text/plain; version=0.0.4"), "{head}");
            let plain = plain.lines().filter(|l| !l.starts_with('#'));
            let names: BTreeSet<String> =
                plain.filter_map(|l| Some(l.rsplit_once(' ')?.0.to_owned())).collect();
            let own: BTreeSet<String> = series.keys().cloned().collect();
            let differ: Vec<_> = own.symmetric_difference(&names).collect();
            if differ.is_empty() { Ok(series) } else { Err(format!("{differ:?}")) }
        };
        let series = wait_for(
            &format!("both formats on {node} to have the same series"),
            CLUSTER_STATE_WAIT_TIMEOUT,
            same,
        )
        .unwrap();
        assert_eq!(series.contains_key("komainu_node_fit"), balancer, "{node}");
        assert_eq!(series.contains_key(r#"komainu_drops_total{reason="truncated"}"#), balancer, "{node}");
    }
    // `status --json` has one field per drop reason, so no two reasons may share a name.
    let owner = bed.wait_for_owner();
    let status = bed.cluster.status(&owner).unwrap();
    let reasons = fetch_and_parse_strictly(&bed, &owner)
        .into_keys()
        .filter(|s| s.starts_with("komainu_drops_total"))
        .count();
    assert_eq!(status.drops.len(), reasons);
}

/// More clients than the endpoint's connection limit connect and send nothing.
#[test]
fn idle_clients_are_disconnected_and_metrics_stay_available() {
    let bed = start_cluster();
    let silent: Vec<TcpStream> = bed
        .host("lb1")
        .run_in_namespace(|| (0..40).map(|_| TcpStream::connect(METRICS_ADDRESS).unwrap()).collect());
    let (head, _) = fetch_metrics(&bed, "lb1", "");
    assert!(head.lines().next().unwrap().contains(" 200 "), "{head}");
    for mut stream in silent {
        stream.set_read_timeout(Some(CLUSTER_STATE_WAIT_TIMEOUT)).unwrap();
        // A reset counts as a disconnect, but a timeout does not.
        match stream.read_to_end(&mut Vec::new()) {
            Err(e) if matches!(e.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) => {
                panic!("an idle connection stayed open for more than {CLUSTER_STATE_WAIT_TIMEOUT:?}")
            }
            _ => {}
        }
    }
}

/// Tests the lease metric, which the Prometheus alert rule uses to detect a VIP group without an
/// owner.
#[test]
fn lease_metric_shows_one_holder_with_an_owner_and_none_without() {
    let mut bed = start_cluster();
    let holders = |bed: &TestBed| {
        let running = bed.cluster.running_nodes();
        let left = running
            .iter()
            .map(|node| fetch_and_parse_strictly(bed, node)[r#"komainu_lease_left_seconds{group="web"}"#]);
        left.filter(|left| *left > 0.0).count()
    };
    let wait = |bed: &TestBed, expected: usize| {
        wait_for("the expected number of lease holders", CLUSTER_STATE_WAIT_TIMEOUT, || match holders(bed) {
            n if n == expected => Ok(()),
            n => Err(format!("{n} nodes hold the group")),
        })
        .unwrap();
    };
    wait(&bed, 1);
    bed.cluster.sigkill("lb1");
    bed.cluster.sigkill("lb2");
    wait(&bed, 0);
}

komainu_tests::system_on_every_lane!(strict_parsers_accept_the_metrics_of_every_node);
