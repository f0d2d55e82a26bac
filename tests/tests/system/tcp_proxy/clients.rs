//! Tests the settings of mode `tcp` whose effects are visible to clients and backends.

use std::io;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use komainu_lab::Lab;
use komainu_lab::cluster::document::Service;
use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, wait_for};
use komainu_lab::topology::SERVICE_SEGMENT;
use komainu_tests::kit::Client;
use komainu_tests::{TestBed, http_service, https, vip};
use serde_json::Value;

use super::greeting_server::{self, begin_transaction, connect, fetch_greeting, half_close_and_read_reply};
use super::{CERTIFICATE_HOST_NAME, Fixture, service_with_backend_count, tcp_mode_service, wait_until};

/// A port on which no backend listens.
const CLOSED_PORT: u16 = 2599;

fn build_test_services(lab: &Lab) -> Vec<Service> {
    let client = lab.host("client").ipv4_address(SERVICE_SEGMENT);
    let send = "[service.tcp]\nbackend_proxy_protocol = true";
    let dual_stack = format!("vips = [\"{}\", \"{}\"]\n{send}", vip(0), vip(1));
    let chained = format!("deny = [\"198.51.100.9\"]\n{send}\nproxy_protocol_from = [\"{client}\"]");
    let half_refused = |name: &str, port: u16, extra: &str| {
        let mut service = service_with_backend_count(lab, name, port, 2, extra);
        service.backends[0].1.set_port(CLOSED_PORT);
        service
    };
    let mut refused = service_with_backend_count(lab, "refused", 35, 1, "[service.tcp]\nretries = 0");
    refused.backends[0].1.set_port(CLOSED_PORT);
    vec![
        tcp_mode_service(lab, "smtp", 25, greeting_server::PROXY_PROTOCOL_PORT, &dual_stack),
        tcp_mode_service(lab, "chained", 26, greeting_server::PROXY_PROTOCOL_PORT, &chained),
        service_with_backend_count(
            lab,
            "limited",
            27,
            1,
            "[service.tcp]\nmax_connections = 1\nqueue_ms = 60000",
        ),
        service_with_backend_count(
            lab,
            "impatient",
            28,
            1,
            "[service.tcp]\nmax_connections = 1\nqueue_ms = 200",
        ),
        half_refused("retried", 29, ""),
        half_refused("once", 30, "[service.tcp]\nretries = 0"),
        service_with_backend_count(lab, "logged", 31, 1, "[service.tcp]\naccess_log = true"),
        service_with_backend_count(lab, "private", 32, 1, "allow = [\"203.0.113.0/24\"]"),
        service_with_backend_count(lab, "rated", 33, 1, "client_rate = 2"),
        service_with_backend_count(lab, "brief", 34, 1, "tcp_idle_ms = 1500"),
        refused,
    ]
}

#[test]
fn tcp_proxy_applies_tls_proxy_protocol_limit_and_timeout_settings() {
    Fixture::start(build_test_services).run_cases(&[
        ("PROXY header", proxy_header_names_the_client_and_the_vip),
        ("incoming PROXY header", access_rules_use_the_proxy_protocol_address),
        ("queue", connection_over_the_limit_waits_in_the_queue),
        ("retries", refused_connection_is_retried_on_another_backend),
        ("access log and counters", connection_is_logged_and_counted),
        ("access rules", denied_and_rate_limited_clients_are_disconnected),
        ("idle timeout", idle_connection_is_closed),
        ("warnings", failing_connections_raise_warnings),
    ]);
}

/// Connects to the service that terminates TLS, and returns the greeting line that its backend
/// sends.
pub fn fetch_backend_greeting_over_tls(bed: &TestBed) -> io::Result<String> {
    let config = https::tls_config_with_ca(&bed.cluster.lab.dir().join(http_service::CA_FILE));
    bed.vip_client(465)
        .timeout(CLUSTER_STATE_WAIT_TIMEOUT)
        .tls(&config, CERTIFICATE_HOST_NAME)
        .connect()?
        .next_line()
}

fn proxy_header_names_the_client_and_the_vip(fixture: &mut Fixture) {
    let (bed, host) = (&fixture.test_bed, fixture.test_bed.client());
    for (family, own) in
        [host.ipv4_address(SERVICE_SEGMENT), host.ipv6_address(SERVICE_SEGMENT)].into_iter().enumerate()
    {
        let at = SocketAddr::new(vip(family), 25);
        let mut client = Client::new(at).on(host).timeout(CLUSTER_STATE_WAIT_TIMEOUT).connect().unwrap();
        let line = client.next_line().unwrap();
        assert!(line.ends_with(&format!(" {own} {at}")), "{line}");
        assert!(client.echoes("HELO") && half_close_and_read_reply(client));
    }
    let line = fetch_backend_greeting_over_tls(bed).unwrap();
    assert!(line.ends_with(&format!(" {} {}:465 tls", host.ipv4_address(SERVICE_SEGMENT), vip(0))), "{line}");
}

fn access_rules_use_the_proxy_protocol_address(fixture: &mut Fixture) {
    let connect_as = |source: &str| {
        let mut client = connect(&fixture.test_bed, 26);
        client.send(&format!("PROXY TCP4 {source} 203.0.113.1 4000 25\r\n")).unwrap();
        client
    };
    let line = connect_as("198.51.100.7").next_line().unwrap();
    assert!(line.ends_with(" 198.51.100.7 203.0.113.1:25"), "{line}");
    assert!(connect_as("198.51.100.9").is_closed_by_peer());
}

fn connection_over_the_limit_waits_in_the_queue(fixture: &mut Fixture) {
    let first = begin_transaction(&fixture.test_bed, 27, "be1");
    let mut second = connect(&fixture.test_bed, 27);
    assert!(second.receives_nothing_for(Duration::from_millis(500)));
    assert!(half_close_and_read_reply(first));
    assert_eq!(second.next_line().unwrap(), "be1");

    let _first = begin_transaction(&fixture.test_bed, 28, "be1");
    assert!(connect(&fixture.test_bed, 28).is_closed_by_peer());
}

fn refused_connection_is_retried_on_another_backend(fixture: &mut Fixture) {
    let served = |port| (0..10).filter(|_| fetch_greeting(&fixture.test_bed, port).is_ok()).count();
    assert_eq!((served(29), served(30)), (10, 5));
}

fn connection_is_logged_and_counted(fixture: &mut Fixture) {
    let bed = &fixture.test_bed;
    let counters = || {
        let status: Value = bed.cluster.run_cli_and_parse_json("wit", &["status"]).unwrap();
        let service = status["services"].as_array().unwrap().iter().find(|s| s["name"] == "logged").unwrap();
        ["flows", "new_flows", "bytes", "return_bytes"].map(|key| service["backends"][0][key].as_u64())
    };
    let wait_for_counters = |is_expected: fn([Option<u64>; 4]) -> bool| {
        let check = || {
            Some(counters()).filter(|now| !is_expected(*now)).map_or(Ok(()), |now| Err(format!("{now:?}")))
        };
        wait_for("the counters", CLUSTER_STATE_WAIT_TIMEOUT, check).unwrap();
    };
    let client = begin_transaction(bed, 31, "be1");
    let port = client.socket().local_addr().unwrap().port();
    wait_for_counters(|[open, total, ..]| open == Some(1) && total == Some(1));
    assert!(half_close_and_read_reply(client));
    wait_for_counters(|now| now == [0, 1, 6, 14].map(Some));

    let owner = bed.wait_for_owner();
    let lines = || -> Vec<Value> {
        let log = bed.cluster.node_log(&owner);
        log.lines()
            .filter(|line| line.starts_with("{\"at_unix_ms\""))
            .map(|line| serde_json::from_str(line).unwrap())
            .collect()
    };
    wait_until("the access log", || !lines().is_empty());
    let expected = serde_json::json!({
        "service": "logged", "server": "be1", "client": bed.client().ipv4_address(SERVICE_SEGMENT), "client_port": port,
        "received_bytes": 6, "bytes": 14, "end": "--",
    });
    let lines = lines();
    assert_eq!(lines.len(), 1, "only one service has an access log: {lines:?}");
    assert!(expected.as_object().unwrap().iter().all(|(key, value)| lines[0][key] == *value), "{lines:?}");
}

fn denied_and_rate_limited_clients_are_disconnected(fixture: &mut Fixture) {
    let try_greeting =
        |port| fixture.test_bed.vip_client(port).timeout(CLUSTER_STATE_WAIT_TIMEOUT).open_session();
    assert!(try_greeting(32).is_err_and(|error| error.kind() != io::ErrorKind::WouldBlock));
    assert!(try_greeting(33).is_ok());
    wait_until("the rate limit to reject a client", || (0..10).any(|_| try_greeting(33).is_err()));
    wait_until("the client to be accepted again", || try_greeting(33).is_ok());
}

fn idle_connection_is_closed(fixture: &mut Fixture) {
    let started = Instant::now();
    let mut client = begin_transaction(&fixture.test_bed, 34, "be1");
    assert!(client.is_closed_by_peer());
    assert!(started.elapsed() >= Duration::from_millis(1400), "closed after {:?}", started.elapsed());
}

fn failing_connections_raise_warnings(fixture: &mut Fixture) {
    let bed = &fixture.test_bed;
    // Double the timeout. If the daemon's poll of HAProxy's counters is slow once, the next poll
    // can be delayed by 20 s.
    wait_for("the warnings about failing connections", CLUSTER_STATE_WAIT_TIMEOUT * 2, || {
        for port in [29, 35].repeat(4) {
            let _ = fetch_greeting(bed, port);
        }
        let status: Value =
            bed.cluster.run_cli_and_parse_json("wit", &["status"]).map_err(|e| e.to_string())?;
        let warnings = status["warnings"].as_array().map_or(&[][..], Vec::as_slice);
        let has =
            |code: &str, subject: &str| warnings.iter().any(|w| w["code"] == code && w["subject"] == subject);
        assert!(!has("service_connections_fail", "retried"), "all retries succeed: {warnings:?}");
        match has("service_connections_fail", "refused") && has("backend_connections_fail", "retried/be1") {
            true => Ok(()),
            false => Err(format!("{warnings:?}")),
        }
    })
    .unwrap();
}
