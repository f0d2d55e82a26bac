//! Clients that hold an idle connection through the proxy.

use std::fs;
use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use komainu_lab::Lab;
use komainu_lab::cluster::document::Service;
use komainu_lab::cluster::wait_for;
use komainu_lab::topology::SERVICE_SEGMENT;
use komainu_tests::kit::Connection;
use komainu_tests::{GROUP_NAME, TestBed, http_service, vip};

use super::greeting_server::{begin_transaction, connect, fetch_greeting, half_close_and_read_reply};
use super::{Fixture, service_with_backend_count, wait_until};

const SERVICE_PORT: u16 = 25;
/// The time after which the proxy closes the session of a client that has vanished.
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(90);

fn build_test_services(lab: &Lab) -> Vec<Service> {
    let settings = "persistence_ms = 3600000\ndead_backend = \"keep\"";
    let mut service = service_with_backend_count(lab, "sticky", SERVICE_PORT, 2, settings);
    service.health_toml = service.health_toml.replace("fall = 20", "fall = 5");
    vec![service]
}

#[test]
fn idle_connection_gets_keepalives_and_does_not_hold_its_client_on_a_former_backend() {
    Fixture::start(build_test_services).run_cases(&[
        ("keepalive", proxy_runs_a_keepalive_timer_for_each_client),
        ("persistence", client_that_moved_on_one_balancer_moves_on_the_other),
    ]);
}

#[test]
#[ignore = "long"]
fn session_of_a_vanished_client_is_closed() {
    let fixture = Fixture::start(build_test_services);
    let bed = &fixture.test_bed;
    let backend = fetch_greeting(bed, SERVICE_PORT).unwrap();
    let client = begin_transaction(bed, SERVICE_PORT, &backend);
    wait_for_keepalive_timer(bed, &client);
    bed.cluster.lab.unplug_cable("client", SERVICE_SEGMENT).unwrap();
    let vanished_at = Instant::now();
    wait_for("the transaction to end", KEEPALIVE_TIMEOUT + Duration::from_secs(15), || {
        let count = fixture.greeting_servers.open_transaction_count(&backend);
        if count == 0 { Ok(()) } else { Err(format!("{count} are open")) }
    })
    .unwrap();
    assert!(vanished_at.elapsed() > KEEPALIVE_TIMEOUT * 2 / 3, "a short outage must not close the session");
}

fn proxy_runs_a_keepalive_timer_for_each_client(fixture: &mut Fixture) {
    let mut client = connect(&fixture.test_bed, SERVICE_PORT);
    client.next_line().unwrap();
    wait_for_keepalive_timer(&fixture.test_bed, &client);
}

/// Waits until the proxy's socket runs its keepalive timer. Until the client has acknowledged all
/// data, the retransmission timer runs instead.
fn wait_for_keepalive_timer(bed: &TestBed, client: &Connection) {
    /// The value of the column `tr` in `/proc/net/tcp` for a running keepalive timer.
    const KEEPALIVE_TIMER: &str = "02:";
    let client_port = format!(":{:04X}", client.socket().local_addr().unwrap().port());
    let has_timer = |node: &str| {
        let sockets =
            fs::read_to_string(format!("/proc/{}/net/tcp", bed.cluster.node_process(node).pid())).unwrap();
        let mut sockets = sockets.lines().map(|line| line.split_whitespace().collect::<Vec<_>>());
        sockets.any(|columns| columns[2].ends_with(&client_port) && columns[5].starts_with(KEEPALIVE_TIMER))
    };
    wait_until("a keepalive timer", || has_timer("lb1") || has_timer("lb2"));
}

/// Returns the server ID in the only entry of the stick table of a node's proxy.
fn sticky_server_id(bed: &TestBed, node: &str) -> Option<String> {
    let mut socket = UnixStream::connect(http_service::control_socket(bed, node).ok()?).ok()?;
    let mut table = String::new();
    socket
        .write_all(b"show table persistence:sticky\n")
        .and_then(|()| socket.read_to_string(&mut table))
        .ok()?;
    table.split(' ').find_map(|word| word.strip_prefix("server_id=")).map(str::to_owned)
}

fn client_that_moved_on_one_balancer_moves_on_the_other(fixture: &mut Fixture) {
    let bed = &fixture.test_bed;
    let switch_over = || {
        let owner = bed.wait_for_owner();
        bed.cluster.cli_expect_success("wit", &["switchover", GROUP_NAME]).unwrap();
        bed.wait_for_owner_other_than(&owner);
        http_service::wait_until_owner_proxies_locally(bed, "sticky", vip(0));
    };
    let wait_until_tables_agree = || {
        wait_until("both stick tables to name one server", || {
            sticky_server_id(bed, "lb1").is_some_and(|id| Some(id) == sticky_server_id(bed, "lb2"))
        });
    };
    http_service::wait_until_owner_proxies_locally(bed, "sticky", vip(0));
    let mut idle = connect(bed, SERVICE_PORT);
    let first = idle.next_line().unwrap();
    wait_until_tables_agree();

    switch_over();
    fixture.set_backend_health("sticky", &first, "down");
    wait_until("the client to move", || fetch_greeting(bed, SERVICE_PORT).is_ok_and(|name| name != first));
    wait_until_tables_agree();
    fixture.set_backend_health("sticky", &first, "up");

    switch_over();
    assert_ne!(fetch_greeting(bed, SERVICE_PORT).unwrap(), first, "while the idle connection is open");
    assert!(half_close_and_read_reply(idle));
    assert_ne!(fetch_greeting(bed, SERVICE_PORT).unwrap(), first, "after it has closed");
}
