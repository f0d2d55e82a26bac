//! Backends that run out of capacity. `recipes/connection_limit.rs` has the tests with real databases.

use std::sync::atomic::{AtomicU16, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use komainu_lab::cluster::document::Service;
use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, ClusterConfigBuilder, Status, wait_for};
use komainu_lab::standard;
use komainu_lab::topology::{SERVICE_SEGMENT, StandardTopology};
use komainu_tests::grpc::{block_on_in_network_namespace, connect_unix};
use komainu_tests::kit::{Behaviour, Reply, Session};
use komainu_tests::{TestBed, TestCpuDemand, vip};
use tonic_prost::ProstCodec;

/// The number of logged-in sessions at which a limited server is full.
const SESSION_LIMIT: usize = 2;
/// The service names, modes and ports. Each has its own servers on the same port.
const SERVICES: [(&str, &str, u16); 2] = [("forwarded", "nat", 2501), ("proxied", "tcp", 2502)];

/// Starts a server that greets with its name and then echoes lines. A client that has sent `login`
/// counts as a session. At `limit` sessions, new clients get `refusal`, which may be empty.
fn start_server(bed: &TestBed, host: &'static str, port: u16, limit: usize, refusal: &'static str) {
    let sessions = AtomicUsize::new(0);
    let server = Behaviour::tcp(move |connection| {
        let is_full = sessions.load(Ordering::SeqCst) >= limit;
        let greeting = if is_full { refusal.to_owned() } else { format!("220 {host}\r\n") };
        let _ = connection.send(&greeting);
        let mut logins = 0;
        while let Some(line) = connection.next_line().ok().filter(|line| line != "QUIT") {
            if line == "login" {
                logins += 1;
                sessions.fetch_add(1, Ordering::SeqCst);
            }
            let _ = connection.send(&format!("{line}\n"));
        }
        sessions.fetch_sub(logins, Ordering::SeqCst);
        Ok(())
    });
    bed.serve_at(host, ([0, 0, 0, 0], port).into(), server);
}

/// Starts a cluster whose services use the backends `be1` and `be2`.
fn start_cluster(start_servers: impl Fn(&TestBed, u16)) -> TestBed {
    start_cluster_with(2, "type = 'greeting'", "round_robin", start_servers)
}

fn start_cluster_with(
    backends: usize,
    check: &str,
    scheduler: &str,
    start_servers: impl Fn(&TestBed, u16),
) -> TestBed {
    let mut bed = TestBed::new_stopped(TestCpuDemand::Shared, StandardTopology::default());
    SERVICES.iter().for_each(|(.., port)| start_servers(&bed, *port));
    bed.form_cluster(|lab| {
        let services = SERVICES.map(|(name, mode, port)| {
            let mut service = standard::standard_service(lab, name, vip(0), port, "tcp", mode, port);
            service.backends.truncate(backends);
            let health_toml = format!("{check}\ninterval_ms = 700\ntimeout_ms = 700\nrise = 2\nfall = 3");
            Service {
                health_toml,
                extra_toml: format!("scheduler = '{scheduler}'\ndead_backend = 'reset'"),
                ..service
            }
        });
        let document = ClusterConfigBuilder::default().with_group(standard::web_group(lab));
        services.into_iter().fold(document, ClusterConfigBuilder::with_service)
    });
    bed
}

/// Opens sessions until the servers on `be1` are full.
fn fill_first_backend(bed: &TestBed) -> Vec<Session> {
    let log_in = |port| {
        wait_for("a session on be1", CLUSTER_STATE_WAIT_TIMEOUT, || {
            let mut client = bed.vip_client(port).open_session().map_err(|error| error.to_string())?;
            if client.greeting == "220 be1" && client.connection.echoes("login") {
                Ok(client)
            } else {
                Err(client.greeting)
            }
        })
        .unwrap()
    };
    SERVICES.iter().flat_map(|(.., port)| [*port; SESSION_LIMIT]).map(log_in).collect()
}

fn wait_for_first_backend(bed: &TestBed, health: &str, is_busy: bool) {
    let has_state = |status: &Status| {
        SERVICES.iter().all(|(name, ..)| {
            status.backend(name, "be1").is_some_and(|backend| backend.health == health)
                && status.has_warning_for_subject("backend_busy", &format!("{name}/be1")) == is_busy
        })
    };
    let what = format!("be1 to be {health} (busy: {is_busy})");
    bed.cluster.wait_for_status(&bed.wait_for_owner(), &what, CLUSTER_STATE_WAIT_TIMEOUT, has_state).unwrap();
}

/// Waits until ten new connections in a row to each service are all greeted by `be2`.
fn wait_until_second_backend_gets_all_connections(bed: &TestBed) {
    wait_for("only be2 to get connections", CLUSTER_STATE_WAIT_TIMEOUT, || {
        SERVICES.iter().flat_map(|(.., port)| [*port; 10]).try_for_each(|port| {
            let greeting = bed.vip_client(port).open_session().map_err(|error| error.to_string())?.greeting;
            if greeting == "220 be2" { Ok(()) } else { Err(greeting) }
        })
    })
    .unwrap();
}

/// The part of the API message `HistoryResponse` that concerns busy backends.
#[derive(prost::Message)]
struct HistoryResponse {
    #[prost(bool, tag = "2")]
    log_has_busy_backend: bool,
}

/// Waits until every node says whether its log records a busy backend. The previous release can read
/// such a record, so `upgrade --check` must not report it.
fn wait_for_busy_record_in_logs(bed: &TestBed, is_expected: bool) {
    for node in bed.cluster.node_names() {
        wait_for("the record of a busy backend", 2 * CLUSTER_STATE_WAIT_TIMEOUT, || {
            let socket = bed.cluster.admin_socket_path(&node);
            let history: HistoryResponse = block_on_in_network_namespace(bed.host(&node), || async {
                let mut client = tonic::client::Grpc::new(connect_unix(&socket).await);
                client.ready().await.unwrap();
                let path = "/komainu.admin.v1.Admin/History".parse().unwrap();
                client.unary(tonic::Request::new(()), path, ProstCodec::default()).await.unwrap().into_inner()
            });
            let plan = bed.cluster.run_cli_on_node(&node, &["upgrade", "--check"]).unwrap().stdout;
            assert!(!plan.contains("downgrade is not possible"), "{plan}");
            let is_done = plan.contains("ORDER") && history.log_has_busy_backend == is_expected;
            if is_done { Ok(()) } else { Err(format!("{history:?}\n{plan}")) }
        })
        .unwrap();
    }
}

#[test]
fn full_backend_keeps_its_sessions_while_new_connections_go_elsewhere() {
    let bed = start_cluster(|bed, port| {
        start_server(bed, "be1", port, SESSION_LIMIT, "421 4.7.0 Too many connections\r\n");
        start_server(bed, "be2", port, usize::MAX, "");
    });
    let mut sessions = fill_first_backend(&bed);
    wait_for_first_backend(&bed, "up", true);
    wait_until_second_backend_gets_all_connections(&bed);
    assert!(sessions.iter_mut().all(|session| session.connection.echoes("still open")));
    let list = bed.cluster.run_cli_on_node(&bed.wait_for_owner(), &["backend", "list"]).unwrap().stdout;
    assert_eq!(list.matches("up but busy").count(), SERVICES.len(), "{list}");
    wait_for_busy_record_in_logs(&bed, true);

    drop(sessions);
    wait_for_first_backend(&bed, "up", false);
    wait_for_busy_record_in_logs(&bed, false);
    fill_first_backend(&bed);
}

#[test]
fn backend_that_recovers_only_by_losing_its_sessions_keeps_them_the_next_time() {
    let bed = start_cluster(|bed, port| {
        start_server(bed, "be1", port, SESSION_LIMIT, "");
        start_server(bed, "be2", port, usize::MAX, "");
    });
    for mut session in fill_first_backend(&bed) {
        session.connection.socket().set_read_timeout(Some(CLUSTER_STATE_WAIT_TIMEOUT)).unwrap();
        assert!(session.connection.is_closed_by_peer());
    }
    wait_for_first_backend(&bed, "up", false);

    let mut sessions = fill_first_backend(&bed);
    wait_for_first_backend(&bed, "down", true);
    wait_until_second_backend_gets_all_connections(&bed);
    assert!(sessions.iter_mut().all(|session| session.connection.echoes("still open")));

    // A dead host is not busy, so its clients learn of the failure.
    bed.cluster.lab.unplug_cable("be1", SERVICE_SEGMENT).unwrap();
    wait_for_first_backend(&bed, "down", false);
    assert!(sessions.iter_mut().all(|session| !session.connection.echoes("closed")));
}

#[test]
fn backend_that_sheds_load_with_status_503_keeps_its_sessions_the_next_time() {
    const CHECK_PORT: u16 = 2510;
    let status = Arc::new(AtomicU16::new(200));
    let check = format!("type = 'http'\nport = {CHECK_PORT}");
    let bed = start_cluster_with(2, &check, "round_robin", |bed, port| {
        for (host, status) in [("be1", status.clone()), ("be2", Arc::new(AtomicU16::new(200)))] {
            start_server(bed, host, port, usize::MAX, "");
            if port != SERVICES[0].2 {
                continue;
            }
            let check = Behaviour::http(move |_| Reply::status(status.load(Ordering::SeqCst)));
            bed.serve(host, CHECK_PORT, check);
        }
    });
    status.store(503, Ordering::SeqCst);
    wait_for_first_backend(&bed, "down", false);
    status.store(200, Ordering::SeqCst);
    wait_for_first_backend(&bed, "up", false);

    let mut sessions = fill_first_backend(&bed);
    status.store(503, Ordering::SeqCst);
    wait_for_first_backend(&bed, "down", true);
    wait_until_second_backend_gets_all_connections(&bed);
    assert!(sessions.iter_mut().all(|session| session.connection.echoes("still open")));
}

#[test]
fn only_backend_keeps_its_sessions_when_it_stalls_or_the_balancer_has_no_ports() {
    let bed = start_cluster_with(1, "type = 'greeting'", "round_robin", |bed, port| {
        start_server(bed, "be1", port, SESSION_LIMIT, "");
    });
    let mut sessions = fill_first_backend(&bed);
    wait_for_first_backend(&bed, "down", true);
    assert!(sessions.iter_mut().all(|session| session.connection.echoes("still open")));
    drop(sessions);
    wait_for_first_backend(&bed, "up", false);

    let (owner, (service, _, port)) = (bed.wait_for_owner(), SERVICES[1]);
    bed.host(&owner).set_sysctl("ipv4/tcp_max_tw_buckets", "0").unwrap();
    bed.host(&owner).set_sysctl("ipv4/ip_local_port_range", "20000 20039").unwrap();
    let mut sessions = Vec::new();
    wait_for("a check that finds no port", CLUSTER_STATE_WAIT_TIMEOUT, || {
        sessions.extend(bed.vip_client(port).open_session().ok());
        if sessions.len() < 40 {
            return Err(format!("{} sessions", sessions.len()));
        }
        let list = bed.cluster.run_cli_on_node(&owner, &["backend", "list", service]).unwrap().stdout;
        if list.contains("no free port") { Ok(()) } else { Err(list) }
    })
    .unwrap();
    let warns = |status: &Status| status.warnings.iter().any(|warning| warning.code == "proxy_ports_low");
    bed.cluster.wait_for_status(&owner, "the warning", CLUSTER_STATE_WAIT_TIMEOUT, warns).unwrap();
    // This is the time for twice as many failed checks as would mark the backend down.
    std::thread::sleep(Duration::from_millis(6 * 700));
    assert!(sessions.iter_mut().all(|session| session.connection.echoes("still open")));
}

/// Starts a server that responds to the `redis` check according to `role`, or says that it is `full`.
fn start_redis(bed: &TestBed, host: &str, port: u16, role: Arc<Mutex<&'static str>>) {
    let server = Behaviour::tcp(move |connection| {
        let role = *role.lock().unwrap();
        let info = format!("role:{role}\r\n");
        loop {
            match connection.next_line()?.as_str() {
                "PING" | "INFO" if role == "full" => {
                    connection.send("-ERR max number of clients reached\r\n")?
                }
                "PING" => connection.send("+PONG\r\n")?,
                "INFO" => connection.send(&format!("${}\r\n{info}\r\n", info.len()))?,
                "QUIT" => return Ok(()),
                _ => {}
            }
        }
    });
    bed.serve_at(host, ([0, 0, 0, 0], port).into(), server);
}

#[test]
fn full_primary_is_marked_down_when_a_replica_is_promoted() {
    let roles = ["master"; 2].map(|role| Arc::new(Mutex::new(role)));
    let bed = start_cluster_with(2, "type = 'redis'\nrole = 'primary'", "active_backup", |bed, port| {
        start_redis(bed, "be1", port, roles[0].clone());
        start_redis(bed, "be2", port, roles[1].clone());
    });
    *roles[1].lock().unwrap() = "slave";
    let has_replicas = |status: &Status| {
        SERVICES.iter().all(|(name, ..)| status.backend(name, "be2").is_some_and(|b| b.health == "down"))
    };
    bed.cluster
        .wait_for_status(&bed.wait_for_owner(), "the replicas", CLUSTER_STATE_WAIT_TIMEOUT, has_replicas)
        .unwrap();
    *roles[0].lock().unwrap() = "full";
    wait_for_first_backend(&bed, "up", true);
    *roles[1].lock().unwrap() = "master";
    wait_for_first_backend(&bed, "down", true);
}

#[test]
fn stalled_backend_keeps_its_sessions_until_another_backend_comes_up() {
    let bed = start_cluster_with(1, "type = 'greeting'", "round_robin", |bed, port| {
        start_server(bed, "be1", port, SESSION_LIMIT, "");
    });
    // The second backend is configured but down, like a replica that fails a role check.
    let second = bed.host("be2").ipv4_address(SERVICE_SEGMENT);
    for (name, _, port) in SERVICES {
        let (backend, address) = (format!("{name}/be2"), format!("{second}:{port}"));
        bed.cluster.cli_expect_success("lb1", &["backend", "add", &backend, &address]).unwrap();
    }
    let mut sessions = fill_first_backend(&bed);
    wait_for_first_backend(&bed, "down", true);
    assert!(sessions.iter_mut().all(|session| session.connection.echoes("still open")));
    SERVICES.iter().for_each(|(.., port)| start_server(&bed, "be2", *port, usize::MAX, ""));
    wait_for("the sessions to be closed", CLUSTER_STATE_WAIT_TIMEOUT, || {
        sessions.retain_mut(|session| session.connection.echoes("still open"));
        if sessions.is_empty() { Ok(()) } else { Err(format!("{} are open", sessions.len())) }
    })
    .unwrap();
}
