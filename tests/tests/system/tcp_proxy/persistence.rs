//! Source IP persistence in the modes `tcp` and `http`.

use std::net::{IpAddr, Ipv4Addr};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use komainu_lab::cluster::CLUSTER_STATE_WAIT_TIMEOUT;
use komainu_lab::cluster::document::Service;
use komainu_lab::topology::{RouteSpec, SERVICE_SEGMENT};
use komainu_lab::{Host, Lab};
use komainu_tests::faults::cut_power;
use komainu_tests::kit::{Behaviour, Client, Connection, Reply, Request};
use komainu_tests::{http_service, vip};

use super::greeting_server::{connect, fetch_greeting, half_close_and_read_reply};
use super::{Fixture, service_with_backend_count, wait_until};

/// The number of clients that connect at the same time.
const CLIENT_THREADS: usize = 10;
/// The number of clients that also use the HTTP service.
const HTTP_CLIENT_COUNT: u32 = 20;
/// The network of the clients, which is routed to the client host.
const CLIENT_NETWORK: Ipv4Addr = Ipv4Addr::new(198, 18, 0, 0);
const STICKY_SERVICE_PORT: u16 = 25;
const SHORT_PERSISTENCE_PORT: u16 = 26;
const PREFIX_PERSISTENCE_PORT: u16 = 27;
const HTTP_SERVICE_PORT: u16 = 80;
const WEB_BACKEND_PORT: u16 = 9000;
/// The source IP persistence timeout of the service that listens on [`SHORT_PERSISTENCE_PORT`].
const SHORT_PERSISTENCE_TIMEOUT: Duration = Duration::from_secs(1);

fn build_test_services(lab: &Lab) -> Vec<Service> {
    let long = "persistence_ms = 3600000";
    let mut web =
        Service { mode: "http", ..service_with_backend_count(lab, "web", HTTP_SERVICE_PORT, 2, long) };
    web.backends.iter_mut().for_each(|(_, at)| at.set_port(WEB_BACKEND_PORT));
    vec![
        service_with_backend_count(lab, "sticky", STICKY_SERVICE_PORT, 2, long),
        service_with_backend_count(lab, "brief", SHORT_PERSISTENCE_PORT, 2, "persistence_ms = 1000"),
        service_with_backend_count(
            lab,
            "by-prefix",
            PREFIX_PERSISTENCE_PORT,
            2,
            &format!("{long}\npersistence_prefix = 24"),
        ),
        web,
    ]
}

#[test]
fn persistent_clients_stay_on_their_backend() {
    let fixture = Fixture::start(build_test_services);
    let (bed, via) = (&fixture.test_bed, fixture.test_bed.client().ipv4_address(SERVICE_SEGMENT));
    (0..client_count().max(252))
        .for_each(|i| bed.client().add_address(SERVICE_SEGMENT, client_address(i), 32).unwrap());
    for node in ["lb1", "lb2"] {
        bed.host(node).add_route(RouteSpec { destination: (CLIENT_NETWORK.into(), 16), via }).unwrap();
    }
    for name in bed.backends.keys() {
        bed.serve(name, WEB_BACKEND_PORT, Behaviour::always(Reply::ok(name)));
    }
    fixture.run_cases(&[
        ("prefix", clients_of_one_prefix_share_a_backend),
        ("timeout", persistence_timeout_starts_after_the_last_connection),
        ("changes", persistence_survives_scale_out_reload_and_power_loss),
    ]);
}

/// `KOMAINU_HELD` sets the number of clients, which must be even.
fn client_count() -> u32 {
    std::env::var("KOMAINU_HELD").ok().and_then(|count| count.parse().ok()).unwrap_or(100)
}

/// Returns the address of client number `i`. Each /24 holds 250 clients.
fn client_address(i: u32) -> IpAddr {
    Ipv4Addr::from_bits(CLIENT_NETWORK.to_bits() + i / 250 * 256 + i % 250 + 1).into()
}

/// Returns the backend of a client. The calling thread must be in the client host's network
/// namespace.
fn backend_for_client(client: u32, port: u16) -> String {
    let mut client = connect_client_to_vip(client, port);
    if port == HTTP_SERVICE_PORT { request_backend_name(&mut client) } else { client.next_line().unwrap() }
}

fn connect_client_to_vip(client: u32, port: u16) -> Connection {
    let client = Client::new((vip(0), port).into()).source(client_address(client));
    client.timeout(CLUSTER_STATE_WAIT_TIMEOUT).connect().unwrap()
}

/// Sends an HTTP request on a keep-alive connection, and returns the backend that responded.
fn request_backend_name(client: &mut Connection) -> String {
    Request::get("/").send_on(client).unwrap().text()
}

/// One entry per client: the client's number, the service port that it connected to, and the name
/// of the backend that it reached.
type BackendAssignments = Vec<(u32, u16, String)>;

/// Connects each client to its port, and returns the backends in the same order.
fn connect_all_clients(host: &Host, clients: &[(u32, u16)]) -> BackendAssignments {
    std::thread::scope(|scope| {
        let assign = |&(client, port): &(u32, u16)| (client, port, backend_for_client(client, port));
        let threads: Vec<_> = clients
            .chunks(clients.len().div_ceil(CLIENT_THREADS))
            .map(|chunk| {
                scope.spawn(move || {
                    host.run_in_namespace(|| chunk.iter().map(assign).collect::<BackendAssignments>())
                })
            })
            .collect();
        threads.into_iter().flat_map(|thread| thread.join().unwrap()).collect()
    })
}

fn count_moved_clients(host: &Host, assignment: &[(u32, u16, String)]) -> usize {
    let clients: Vec<_> = assignment.iter().map(|(client, port, _)| (*client, *port)).collect();
    connect_all_clients(host, &clients).iter().zip(assignment).filter(|(now, before)| now != before).count()
}

fn clients_of_one_prefix_share_a_backend(fixture: &mut Fixture) {
    let names = fixture.test_bed.client().run_in_namespace(|| {
        [0, 1, 2, 250, 251].map(|client| backend_for_client(client, PREFIX_PERSISTENCE_PORT))
    });
    assert!(
        names[..3].iter().all(|name| *name == names[0]) && names[3] == names[4] && names[0] != names[3],
        "{names:?}"
    );
}

fn persistence_timeout_starts_after_the_last_connection(fixture: &mut Fixture) {
    let bed = &fixture.test_bed;
    let mut open = connect(bed, SHORT_PERSISTENCE_PORT);
    let first = open.next_line().unwrap();
    assert!(open.receives_nothing_for(SHORT_PERSISTENCE_TIMEOUT * 2));
    assert_eq!(
        fetch_greeting(bed, SHORT_PERSISTENCE_PORT).unwrap(),
        first,
        "an open connection keeps the entry"
    );
    assert!(half_close_and_read_reply(open));
    wait_until("the entry to expire", || {
        // Sleep between attempts, because each new connection restarts the timeout of the client's
        // stick table entry.
        std::thread::sleep(SHORT_PERSISTENCE_TIMEOUT * 2);
        fetch_greeting(bed, SHORT_PERSISTENCE_PORT).unwrap() != first
    });
}

fn persistence_survives_scale_out_reload_and_power_loss(fixture: &mut Fixture) {
    let host = fixture.test_bed.client().clone();
    let clients = (0..client_count())
        .map(|i| (i, STICKY_SERVICE_PORT))
        .chain((0..HTTP_CLIENT_COUNT).map(|i| (i, HTTP_SERVICE_PORT)));
    let assignment = connect_all_clients(&host, &clients.collect::<Vec<_>>());
    // Tolerate a small imbalance. Each HAProxy keeps its own round-robin position, so after a
    // failover the first backend may get one extra client per service.
    let on_first = assignment.iter().filter(|(.., name)| name == "be1").count();
    assert!(on_first.abs_diff(assignment.len() / 2) <= 2, "{assignment:?}");

    let third = fixture.test_bed.host("be3").ipv4_address(SERVICE_SEGMENT);
    for name in ["sticky", "web"] {
        fixture.change_service(name, |service| {
            service.backends.push(("be3".to_owned(), (third, service.backends[0].1.port()).into()))
        });
        fixture
            .test_bed
            .cluster
            .wait_for_backend_health(name, "be3", "up", CLUSTER_STATE_WAIT_TIMEOUT)
            .unwrap();
    }
    assert_eq!(count_moved_clients(&host, &assignment), 0, "after a backend was added");

    // These keep-alive connections send their second request to the old HAProxy process after it
    // has been signalled to stop.
    let web_clients = &assignment[client_count() as usize..];
    let mut idle: Vec<Connection> = host.run_in_namespace(|| {
        web_clients.iter().map(|(client, ..)| connect_client_to_vip(*client, HTTP_SERVICE_PORT)).collect()
    });
    idle.iter_mut().for_each(|client| drop(request_backend_name(client)));
    let is_reloaded = AtomicBool::new(false);
    let sockets = fixture.control_sockets();
    let moved = std::thread::scope(|scope| {
        let clients = scope.spawn(|| {
            let rounds = assignment[..client_count() as usize].chunks(CLIENT_THREADS).cycle();
            let started = Instant::now();
            rounds
                .take_while(|_| {
                    !is_reloaded.load(Ordering::SeqCst) && started.elapsed() < CLUSTER_STATE_WAIT_TIMEOUT
                })
                .map(|chunk| count_moved_clients(&host, chunk))
                .sum::<usize>()
        });
        let old = fixture.reload_proxies();
        fixture.wait_until_proxies_stopping(&sockets);
        let late = idle.into_iter().map(|mut client| request_backend_name(&mut client));
        let moved_late = late.zip(web_clients).filter(|(now, (.., before))| now != before).count();
        http_service::wait_until_proxies_are_replaced(&fixture.test_bed, &old);
        is_reloaded.store(true, Ordering::SeqCst);
        moved_late + clients.join().unwrap()
    });
    assert_eq!((moved, count_moved_clients(&host, &assignment)), (0, 0), "during and after a reload");

    let owner = fixture.test_bed.wait_for_owner();
    cut_power(&mut fixture.test_bed.cluster, &owner).unwrap();
    fixture.test_bed.wait_for_owner_other_than(&owner);
    fixture.vip_probe().wait_until_served();
    assert_eq!(count_moved_clients(&host, &assignment), 0, "after the owner lost power");
}
