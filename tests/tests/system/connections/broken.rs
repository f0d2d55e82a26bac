//! A backend that stays broken holds up neither its clients nor a drain.

use std::io::{ErrorKind, Read, Write};
use std::net::{Ipv4Addr, TcpListener};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use komainu_lab::Lab;
use komainu_lab::cluster::document::Service;
use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, ClusterConfigBuilder, Status, wait_for};
use komainu_lab::standard;
use komainu_tests::http_service::wait_until_owner_proxies_locally;
use komainu_tests::kit::{Behaviour, Connection, Reply, Request};
use komainu_tests::{TestBed, topology_with_backends, vip};

/// The status with which the first backend fails its check on each port, where `None` is a hang, and whether its
/// connections must then be reset.
const FAULTS: [(u16, Option<u16>, bool); 4] =
    [(6001, Some(500), true), (6002, None, true), (6003, Some(503), false), (6004, Some(404), false)];
/// Each mode, with the distance between the ports of its services and those of the backends.
const PORT_OFFSETS: [(&str, u16); 2] = [("nat", 0), ("tcp", 100)];
const SILENT_PORT: u16 = 6010;
const DRAINED_SERVICES: [(&str, u16); 4] =
    [("dsr", SILENT_PORT), ("nat", 6011), ("tcp", 6012), ("http", 6013)];

fn send(bed: &TestBed, port: u16, text: &str) -> Connection {
    bed.vip_client(port).open_with(text.as_bytes()).unwrap()
}

fn config_with_a_service_per_fault(lab: &Lab) -> ClusterConfigBuilder {
    let mut config = ClusterConfigBuilder::default().with_group(standard::web_group(lab));
    for (port, ..) in FAULTS {
        for (mode, offset) in PORT_OFFSETS {
            let name = format!("{mode}-{port}");
            let service = standard::standard_service(lab, &name, vip(0), port + offset, "tcp", mode, port);
            let health_toml = "type = 'http'\npath = '/healthz'\n".to_owned();
            config = config.with_service(Service { health_toml, ..service });
        }
    }
    config
}

/// Starts both backends, and returns the switch that breaks the first one.
fn start_backends(bed: &TestBed) -> Arc<AtomicBool> {
    let switch = Arc::new(AtomicBool::new(false));
    for (port, status, _) in FAULTS {
        let is_faulty = switch.clone();
        let failure = status.map_or(Reply::close().after(Duration::from_secs(10)), Reply::status);
        let first = Behaviour::http(move |request| match request.path() {
            "/healthz" if is_faulty.load(Ordering::Relaxed) => failure.clone(),
            "/session" => Reply::ok("be1").keep_alive(),
            _ => Reply::ok("be1"),
        });
        bed.serve("be1", port, first);
        bed.serve("be2", port, Behaviour::always(Reply::ok("be2")));
    }
    switch
}

/// Opens connections to the service until one is on the first backend. Its request is incomplete.
fn open_session_on_first_backend(bed: &TestBed, port: u16) -> Connection {
    let session = wait_for("a session on be1", CLUSTER_STATE_WAIT_TIMEOUT, || {
        let mut session = bed.vip_client(port).connect().map_err(|error| error.to_string())?;
        let response = Request::get("/session").send_on(&mut session);
        let backend = response.map_err(|error| error.to_string())?.text();
        if backend == "be1" { Ok(session) } else { Err(backend) }
    });
    let mut session = session.unwrap();
    session.send("GET / HTTP/1.0\r\n").unwrap();
    session
}

#[test]
fn broken_backend_loses_its_connections_and_a_stopping_one_keeps_them_while_the_standby_is_down() {
    let mut bed = TestBed::with_long_leases(topology_with_backends(2));
    let is_faulty = start_backends(&bed);
    let owner = bed.form_cluster(config_with_a_service_per_fault);
    bed.cluster.kill_daemon_and_monitor(if owner == "lb1" { "lb2" } else { "lb1" });
    let mut sessions = Vec::new();
    for (port, _, is_reset) in FAULTS {
        for (mode, offset) in PORT_OFFSETS {
            let service = format!("{mode}-{port}");
            let session = open_session_on_first_backend(&bed, port + offset);
            sessions.push((service, session, is_reset));
        }
    }

    is_faulty.store(true, Ordering::Relaxed);
    let began = Instant::now();

    for (service, mut session, is_reset) in sessions {
        session.socket().set_read_timeout(Some(Duration::from_secs(60))).unwrap();
        if is_reset {
            let end = session.read(&mut [0]).map_err(|error| error.kind());
            assert!(matches!(end, Ok(0) | Err(ErrorKind::ConnectionReset)), "{service}: {end:?}");
            assert!(began.elapsed() >= Duration::from_secs(30), "{service}: {:?}", began.elapsed());
        } else {
            session.write_all(b"\r\n").unwrap();
            let response = std::io::read_to_string(session).unwrap_or_else(|e| panic!("{service}: {e}"));
            assert!(response.ends_with("be1"), "{service}: {response}");
        }
    }
}

fn config_with_a_silent_backend(lab: &Lab) -> ClusterConfigBuilder {
    let mut config = ClusterConfigBuilder::default().with_group(standard::web_group(lab));
    for (mode, port) in DRAINED_SERVICES {
        let service = standard::standard_service(lab, mode, vip(0), port, "tcp", mode, SILENT_PORT);
        let tracking = if mode == "dsr" { "track_connections = true\n" } else { "" };
        let extra_toml = format!("dead_backend = 'keep'\n{tracking}");
        config = config.with_service(Service { extra_toml, ..service });
    }
    config
}

fn wait_for_flows(bed: &TestBed, owner: &str, expected: u64) {
    let what = format!("{expected} flows in every mode");
    let has_flows = |status: &Status| {
        DRAINED_SERVICES.iter().all(|(mode, _)| status.backend(mode, "be1").unwrap().flows == expected)
    };
    // After 20 s, a half-closed connection in mode `dsr` stops counting anyway.
    bed.cluster.wait_for_status(owner, &what, Duration::from_secs(15), has_flows).unwrap();
}

#[test]
fn drain_of_a_failed_backend_waits_only_for_clients_that_are_still_connected() {
    let mut bed = TestBed::with_long_leases(topology_with_backends(1));
    // The kernel accepts connections, and the program never reads them.
    let listen = || TcpListener::bind((Ipv4Addr::UNSPECIFIED, SILENT_PORT));
    let _hung_program = bed.host("be1").run_in_namespace(listen).unwrap();
    let owner = bed.form_cluster(config_with_a_silent_backend);
    for (mode, _) in DRAINED_SERVICES.iter().filter(|(mode, _)| ["tcp", "http"].contains(mode)) {
        wait_until_owner_proxies_locally(&bed, mode, vip(0));
    }
    let open = || DRAINED_SERVICES.map(|(_, port)| send(&bed, port, "GET / HTTP/1.1\r\nHost: a\r\n\r\n"));
    let impatient_clients = open();
    let patient_clients = open();
    wait_for_flows(&bed, &owner, 2);

    drop(impatient_clients);
    for (mode, _) in DRAINED_SERVICES {
        bed.cluster.cli_expect_success(&owner, &["backend", "drain", &format!("{mode}/be1")]).unwrap();
    }
    // A healthy backend may still respond to a client that has closed only its own side.
    wait_for_flows(&bed, &owner, 2);

    bed.backends["be1"].set_healthy(false);
    wait_for_flows(&bed, &owner, 1);
    drop(patient_clients);
    for (mode, _) in DRAINED_SERVICES {
        let drain = ["backend", "drain", &format!("{mode}/be1"), "--wait"];
        bed.cluster.cli_expect_success(&owner, &drain).unwrap();
    }
}
