//! Tests what happens to open connections in mode `tcp` during backend changes, reloads and
//! switchovers.

use std::time::{Duration, Instant};

use komainu_lab::Lab;
use komainu_lab::cluster::document::{Service, http_check_toml};
use komainu_lab::standard::BACKEND_HTTP_PORT;
use komainu_lab::topology::SERVICE_SEGMENT;
use komainu_lab::traffic::http::send_requests;
use komainu_tests::kit::Connection;
use komainu_tests::{GROUP_NAME, RESPONSE_TIMEOUT, http_service, vip};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::clients::fetch_backend_greeting_over_tls;
use super::greeting_server::{self, begin_transaction, fetch_greeting};
use super::{Fixture, service_with_backend_count, tcp_mode_service, wait_until};

const POOL_SERVICE_PORT: u16 = 25;
const KEEP_CONNECTIONS_PORT: u16 = 26;
const ACTIVE_BACKUP_PORT: u16 = 27;
const HTTP_SERVICE_PORT: u16 = 80;
/// How long the test pauses a replaced HAProxy process. The pause is longer than the runtime API
/// timeout. It is much shorter than the deadline for killing a replaced process.
const HAPROXY_PAUSE_DURATION: Duration = Duration::from_secs(3);

fn build_test_services(lab: &Lab) -> Vec<Service> {
    let active_backup = "scheduler = \"active_backup\"";
    let services = [
        service_with_backend_count(lab, "pool", POOL_SERVICE_PORT, 2, ""),
        service_with_backend_count(lab, "kept", KEEP_CONNECTIONS_PORT, 2, "dead_backend = \"keep\""),
        service_with_backend_count(lab, "writer", ACTIVE_BACKUP_PORT, 3, active_backup),
        Service {
            mode: "http",
            ..tcp_mode_service(lab, "web", HTTP_SERVICE_PORT, BACKEND_HTTP_PORT, active_backup)
        },
    ];
    // Use health checks that detect a failed backend within seconds, but are slow enough to
    // tolerate a busy test machine.
    services
        .map(|service| Service { health_toml: http_check_toml(BACKEND_HTTP_PORT, 1000), ..service })
        .into()
}

#[test]
fn proxied_connections_are_kept_or_closed_according_to_backend_state() {
    Fixture::start(build_test_services).run_cases(&[
        ("backend down", both_ends_are_closed_when_the_backend_goes_down),
        ("drain", drained_backend_keeps_its_connections_until_it_is_disabled),
        ("stalled old process", old_haproxy_gets_backend_updates_after_a_pause),
        ("backend changes", backends_change_without_a_reload),
        ("switchover", connection_survives_a_switchover),
    ]);
}

fn web_backends(fixture: &Fixture) -> Vec<String> {
    let counts =
        send_requests(fixture.test_bed.client(), (vip(0), HTTP_SERVICE_PORT).into(), 6, RESPONSE_TIMEOUT);
    counts.per_backend.into_keys().collect()
}

/// The environment variable `KOMAINU_HELD` sets the number of additional idle clients in this test.
fn both_ends_are_closed_when_the_backend_goes_down(fixture: &mut Fixture) {
    let open = |fixture: &Fixture| {
        [POOL_SERVICE_PORT, ACTIVE_BACKUP_PORT].map(|port| begin_transaction(&fixture.test_bed, port, "be1"))
    };
    let in_replaced_process = open(fixture);
    fixture.reload_proxies();
    let mut doomed: Vec<Connection> = in_replaced_process.into_iter().chain(open(fixture)).collect();
    let held = std::env::var("KOMAINU_HELD").ok().and_then(|count| count.parse().ok()).unwrap_or(20);
    doomed.extend((0..held).map(|_| begin_transaction(&fixture.test_bed, ACTIVE_BACKUP_PORT, "be1")));
    let mut spared = [(KEEP_CONNECTIONS_PORT, "be1"), (POOL_SERVICE_PORT, "be2")]
        .map(|(port, name)| begin_transaction(&fixture.test_bed, port, name));
    assert!(doomed.iter_mut().all(|client| client.echoes("still open")));
    assert_eq!(web_backends(fixture), ["be1"]);

    fixture.set_backend_health("pool", "be1", "down");
    let marked_down = Instant::now();
    assert!(doomed.iter_mut().all(Connection::is_closed_by_peer));
    wait_until("the transactions to end", || fixture.greeting_servers.open_transaction_count("be1") == 1);
    println!(
        "{} connections were closed at both ends {:?} after status showed the backend as down",
        doomed.len(),
        marked_down.elapsed()
    );
    fixture.set_backend_health("kept", "be1", "down");
    assert!(spared[0].receives_nothing_for(Duration::from_millis(300)));
    assert!(spared.iter_mut().all(|client| client.echoes("still open")));
    wait_until("the HTTP service to switch", || web_backends(fixture) == ["be2"]);

    // Without failback, the second backend stays active.
    let mut writer = begin_transaction(&fixture.test_bed, ACTIVE_BACKUP_PORT, "be2");
    fixture.set_backend_health("writer", "be1", "up");
    drop(begin_transaction(&fixture.test_bed, POOL_SERVICE_PORT, "be1"));
    assert!(
        (0..6).all(|_| fetch_greeting(&fixture.test_bed, ACTIVE_BACKUP_PORT).unwrap() == "be2")
            && writer.echoes("still open")
    );
    // Failback closes the connections of a backend that is still healthy.
    fixture.change_service("writer", |service| service.extra_toml += "\nfailback = true");
    assert!(writer.is_closed_by_peer());
    wait_until("the first backend to be active", || {
        fetch_greeting(&fixture.test_bed, ACTIVE_BACKUP_PORT).is_ok_and(|name| name == "be1")
    });
}

fn drained_backend_keeps_its_connections_until_it_is_disabled(fixture: &mut Fixture) {
    let bed = &fixture.test_bed;
    let mut client = begin_transaction(bed, POOL_SERVICE_PORT, "be2");
    bed.cluster.cli_expect_success("wit", &["backend", "drain", "pool/be2"]).unwrap();
    wait_until("new connections to avoid be2", || {
        (0..4).all(|_| fetch_greeting(bed, POOL_SERVICE_PORT).unwrap() == "be1")
    });
    assert!(client.echoes("still open"));
    bed.cluster.cli_expect_success("wit", &["backend", "disable", "pool/be2"]).unwrap();
    assert!(client.is_closed_by_peer());
    wait_until("the transaction to end", || fixture.greeting_servers.open_transaction_count("be2") == 0);
    bed.cluster.cli_expect_success("wit", &["backend", "enable", "pool/be2"]).unwrap();
}

fn old_haproxy_gets_backend_updates_after_a_pause(fixture: &mut Fixture) {
    wait_until("the replaced processes to exit", || {
        http_service::all_proxy_pids(&fixture.test_bed).len() == 2
    });
    let [mut spared, mut doomed] =
        ["be1", "be2"].map(|name| begin_transaction(&fixture.test_bed, POOL_SERVICE_PORT, name));
    let old =
        Pid::from_raw(http_service::proxy_pids(&fixture.test_bed, &fixture.test_bed.wait_for_owner())[0]);
    let sockets = fixture.control_sockets();
    fixture.reload_proxies();
    fixture.wait_until_proxies_stopping(&sockets);
    let bed = &fixture.test_bed;
    let run = |command: &str, backend: &str| {
        bed.cluster.cli_expect_success("wit", &["backend", command, backend]).unwrap();
    };

    kill(old, Signal::SIGSTOP).unwrap();
    let stopped = Instant::now();
    run("disable", "pool/be2");
    wait_until("new connections to avoid be2", || {
        (0..4).all(|_| fetch_greeting(bed, POOL_SERVICE_PORT).is_ok_and(|name| name == "be1"))
    });
    // Enable the backend before the paused HAProxy process resumes. HAProxy has missed a command
    // during the pause, and the daemon must repeat that command. Nothing else would close the
    // connection.
    run("enable", "pool/be2");
    std::thread::sleep(HAPROXY_PAUSE_DURATION.saturating_sub(stopped.elapsed()));
    kill(old, Signal::SIGCONT).unwrap();
    assert!(doomed.is_closed_by_peer());
    assert!(spared.echoes("still open"));

    run("disable", "pool/be1");
    assert!(spared.is_closed_by_peer());
    run("enable", "pool/be1");
}

fn backends_change_without_a_reload(fixture: &mut Fixture) {
    wait_until("the replaced processes to exit", || {
        http_service::all_proxy_pids(&fixture.test_bed).len() == 2
    });
    let processes = http_service::all_proxy_pids(&fixture.test_bed);
    let [mut removed, mut moved] =
        ["be1", "be2"].map(|name| begin_transaction(&fixture.test_bed, POOL_SERVICE_PORT, name));
    let third = fixture.test_bed.host("be3").ipv4_address(SERVICE_SEGMENT);
    fixture.change_service("pool", |service| {
        service.backends = vec![("be2".to_owned(), (third, greeting_server::GREETING_PORT).into())]
    });
    assert!(removed.is_closed_by_peer() && moved.is_closed_by_peer());
    drop(begin_transaction(&fixture.test_bed, POOL_SERVICE_PORT, "be3"));

    fixture.change_service("tls", |service| {
        service.backends = vec![("new".to_owned(), (third, greeting_server::PROXY_PROTOCOL_PORT).into())]
    });
    let is_new = |line: String| line.starts_with("be3 ") && line.ends_with(" tls");
    wait_until("the added backend to serve", || {
        (0..3).all(|_| fetch_backend_greeting_over_tls(&fixture.test_bed).is_ok_and(is_new))
    });
    assert_eq!(http_service::all_proxy_pids(&fixture.test_bed), processes);
}

fn connection_survives_a_switchover(fixture: &mut Fixture) {
    let bed = &fixture.test_bed;
    let (owner, mut client) = (bed.wait_for_owner(), begin_transaction(bed, ACTIVE_BACKUP_PORT, "be1"));
    bed.cluster.cli_expect_success("wit", &["switchover", GROUP_NAME]).unwrap();
    bed.wait_for_owner_other_than(&owner);
    let mut new = begin_transaction(bed, ACTIVE_BACKUP_PORT, "be1");
    assert!(client.echoes("still open"));
    // Disabling a backend must close its connections on both balancers.
    bed.cluster.cli_expect_success("wit", &["backend", "disable", "writer/be1"]).unwrap();
    assert!(client.is_closed_by_peer() && new.is_closed_by_peer());
}
