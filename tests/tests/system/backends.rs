//! Tests backends that fail, recover, are drained or change their weight.

use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, Status, wait_for};
use komainu_lab::topology::{SERVICE_SEGMENT, StandardTopology};
use komainu_lab::traffic::http::send_requests;
use komainu_lab::traffic::pinger::Pingers;
use komainu_tests::fixtures::forwarding::{
    CONNECTION_COUNT, PING_INTERVAL, start_forwarding_cluster, start_web_with_lenient_checks,
};
use komainu_tests::{
    RESPONSE_TIMEOUT, TestBed, TestCpuDemand, http_address, standard_web_cluster_config, tcp_echo_address,
};

/// Starts the standard cluster with longer health check timeouts. On a busy machine a healthy
/// backend has taken 600 ms to respond.
fn start_with_long_check_timeouts() -> TestBed {
    start_forwarding_cluster(TestCpuDemand::Shared, |lab| {
        let mut document = standard_web_cluster_config(lab);
        for service in document.services_mut() {
            let slow = service.health_toml.replace("_ms = 400", "_ms = 1000");
            assert_ne!(slow, service.health_toml, "{}", service.name);
            service.health_toml = slow;
        }
        document
    })
}

/// Regression test: an owner whose standard error was a full pipe kept using stale health states,
/// and sent half of all connections to a dead backend.
#[test]
fn owner_applies_health_changes_while_its_log_output_is_blocked() {
    let mut bed = TestBed::new_stopped(TestCpuDemand::Shared, StandardTopology::default());
    // Either balancer may become the owner. Each FIFO is opened for reading and writing so that
    // opening it does not block.
    let pipes: Vec<std::fs::File> = ["lb1", "lb2"]
        .into_iter()
        .map(|node| {
            let path = bed.cluster.lab.dir().join(node).join("log");
            nix::unistd::mkfifo(&path, nix::sys::stat::Mode::S_IRWXU).unwrap();
            let pipe = std::fs::File::options().read(true).write(true).open(&path).unwrap();
            nix::fcntl::fcntl(&pipe, nix::fcntl::FcntlArg::F_SETPIPE_SZ(4096)).unwrap();
            bed.cluster.append_node_config(node, "[log]\nfilter = \"debug\"\n").unwrap();
            pipe
        })
        .collect();
    bed.form_cluster(standard_web_cluster_config);
    bed.backends.get_mut("be2").unwrap().kill();
    bed.cluster.wait_for_backend_health("web", "be2", "down", CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
    bed.send_requests_until("be2 to get no requests", |t| t.failed == 0 && t.count_for_backend("be2") == 0);
    drop(pipes);
}

#[test]
fn backend_that_returns_503_is_down_and_status_shows_the_reason() {
    let bed = TestBed::start_web_cluster(TestCpuDemand::Shared);
    bed.backends["be1"].set_healthy(false);
    bed.cluster.wait_for_backend_health("web", "be1", "down", CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
    // Wait until the status shows HTTP 503 as the failure reason. Each node shows the result of its
    // own latest health check, which may have timed out or run before the backend failed.
    let shows_reason = |s: &Status| s.backend("web", "be1").is_some_and(|b| b.reason.contains("503"));
    bed.cluster
        .wait_for_status("lb2", "the reason to name status 503", CLUSTER_STATE_WAIT_TIMEOUT, shows_reason)
        .unwrap();
    bed.backends["be1"].set_healthy(true);
    bed.cluster.wait_for_backend_health("web", "be1", "up", CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
}

fn connections_to_healthy_backends_survive_the_failure_of_another() {
    let mut bed = start_with_long_check_timeouts();
    let old =
        Pingers::start(bed.client(), tcp_echo_address(0), CONNECTION_COUNT, PING_INTERVAL, RESPONSE_TIMEOUT)
            .unwrap();
    assert!(old.wait_for_replies(3, CLUSTER_STATE_WAIT_TIMEOUT));
    bed.backends.get_mut("be1").unwrap().kill();
    bed.cluster.wait_for_backend_health("talk", "be1", "down", CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
    bed.backends.get_mut("be1").unwrap().restart().unwrap();
    bed.cluster.wait_for_backend_health("talk", "be1", "up", CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
    assert!(old.wait_for_replies(10, CLUSTER_STATE_WAIT_TIMEOUT));
    for c in old.stop() {
        assert_eq!(c.error.is_some(), c.backend == "be1", "{c:?}");
    }
}

fn draining_backend_keeps_its_connections_and_gets_no_new_ones_even_after_failover() {
    let mut bed = start_with_long_check_timeouts();
    let old =
        Pingers::start(bed.client(), tcp_echo_address(0), CONNECTION_COUNT, PING_INTERVAL, RESPONSE_TIMEOUT)
            .unwrap();
    let held = old.report().iter().filter(|c| c.backend == "be3").count();
    assert!(held > 0, "no connection went to be3: {:?}", old.report());

    bed.cluster.cli_expect_success("wit", &["backend", "drain", "talk/be3"]).unwrap();
    let drained = |bed: &TestBed| {
        for name in bed.cluster.running_nodes() {
            bed.cluster
                .wait_for_status(&name, "the backend to be draining", CLUSTER_STATE_WAIT_TIMEOUT, |s| {
                    s.backend("talk", "be3").is_some_and(|b| b.admin == "draining" && b.health == "up")
                })
                .unwrap();
        }
        let spared = || {
            let new = Pingers::start(
                bed.client(),
                tcp_echo_address(0),
                CONNECTION_COUNT,
                PING_INTERVAL,
                RESPONSE_TIMEOUT,
            )
            .map_err(|e| e.to_string())?;
            let report = new.report();
            if report.iter().all(|c| c.backend != "be3") { Ok(()) } else { Err(format!("{report:?}")) }
        };
        wait_for("new connections to avoid be3", CLUSTER_STATE_WAIT_TIMEOUT, spared).unwrap();
        // The drain has now taken effect, so check again without retries that new connections avoid
        // the drained backend.
        spared().unwrap();
    };
    drained(&bed);
    assert!(old.wait_for_replies(20, CLUSTER_STATE_WAIT_TIMEOUT));
    let report = old.stop();
    assert!(report.iter().all(|c| c.error.is_none()), "{report:?}");
    assert!(report.iter().filter(|c| c.backend == "be3").all(|c| c.reply_count >= 20), "{report:?}");

    let owner = bed.wait_for_owner();
    bed.cluster.sigkill(&owner);
    bed.wait_for_owner_other_than(&owner);
    drained(&bed);

    bed.cluster.cli_expect_success("wit", &["backend", "enable", "talk/be3"]).unwrap();
    wait_for("be3 to take new connections", CLUSTER_STATE_WAIT_TIMEOUT, || {
        let new = Pingers::start(
            bed.client(),
            tcp_echo_address(0),
            CONNECTION_COUNT,
            PING_INTERVAL,
            RESPONSE_TIMEOUT,
        )
        .map_err(|e| e.to_string())?;
        if new.report().iter().any(|c| c.backend == "be3") { Ok(()) } else { Err("none".to_owned()) }
    })
    .unwrap();
}

/// Regression test: `backend drain --wait` exited with the status of a complete drain even when the
/// drain deadline had closed connections.
#[test]
fn drain_exits_with_status_3_if_its_deadline_closes_connections() {
    let bed = start_web_with_lenient_checks();
    let connections =
        Pingers::start(bed.client(), tcp_echo_address(0), CONNECTION_COUNT, PING_INTERVAL, RESPONSE_TIMEOUT)
            .unwrap();
    assert!(connections.wait_for_replies(3, CLUSTER_STATE_WAIT_TIMEOUT));
    // The deadline must be long enough for `backend drain` to count the connections once before
    // they are closed.
    let drain = ["backend", "drain", "talk/be1", "--wait", "--deadline", "3s"];
    let cut = bed.cluster.run_cli_on_node("lb1", &drain).unwrap();
    assert_eq!(cut.status.code(), Some(3), "{cut:?}");
    assert!(cut.stdout.contains("the deadline has passed with"), "{cut:?}");
    drop(connections);
    let spared = bed
        .cluster
        .run_cli_on_node("lb1", &["backend", "drain", "web/be1", "--wait", "--deadline", "30s"])
        .unwrap();
    assert_eq!(spared.status.code(), Some(0), "{spared:?}");

    // Regression test: `backend drain` said that the backend's machine could be stopped although
    // other services still used it.
    assert!(spared.stdout.contains("is still needed by echo/be1"), "{spared:?}");
    let address = bed.host("be1").ipv4_address(SERVICE_SEGMENT).to_string();
    let free =
        bed.cluster.cli_expect_success("lb1", &["backend", "drain", &address, "--wait"]).unwrap().stdout;
    // Connections are untracked only if the backend has been part of a settled Maglev table.
    let endings =
        [format!("no service needs {address} any more"), format!("{address} has no active clients")];
    assert!(endings.iter().any(|ending| free.contains(ending)), "{free}");
    let status = bed.cluster.status("lb2").unwrap();
    for service in ["web", "talk", "echo"] {
        assert_eq!(status.backend(service, "be1").unwrap().admin, "draining", "{service}");
    }
}

fn backend_with_weight_0_or_disabled_gets_no_new_connections() {
    let bed = TestBed::start_web_cluster(TestCpuDemand::Shared);
    bed.cluster.cli_expect_success("lb2", &["backend", "weight", "web/be1", "0"]).unwrap();
    let without = |backend: &str, also: &str| {
        wait_for(&format!("no request to go to {backend}"), CLUSTER_STATE_WAIT_TIMEOUT, || {
            let counts = send_requests(bed.client(), http_address(0), 40, RESPONSE_TIMEOUT);
            if counts.failed == 0
                && counts.count_for_backend(backend) == 0
                && counts.count_for_backend(also) == 0
            {
                Ok(())
            } else {
                Err(format!("{counts:?}"))
            }
        })
        .unwrap();
    };
    without("be1", "be1");
    bed.cluster.cli_expect_success("lb2", &["backend", "disable", "web/be2"]).unwrap();
    without("be1", "be2");
    let counts = send_requests(bed.client(), http_address(0), 40, RESPONSE_TIMEOUT);
    assert_eq!((counts.count_for_backend("be3"), counts.failed), (40, 0), "{counts:?}");
    bed.cluster.cli_expect_success("lb2", &["backend", "enable", "web/be2"]).unwrap();
    bed.cluster.cli_expect_success("lb2", &["backend", "weight", "web/be1", "1"]).unwrap();
    wait_for("all backends to get requests again", CLUSTER_STATE_WAIT_TIMEOUT, || {
        let counts = send_requests(bed.client(), http_address(0), 60, RESPONSE_TIMEOUT);
        if counts.per_backend.len() == 3 && counts.failed == 0 { Ok(()) } else { Err(format!("{counts:?}")) }
    })
    .unwrap();
}

komainu_tests::system_on_every_lane!(
    connections_to_healthy_backends_survive_the_failure_of_another;
    usually_on_tc:
    draining_backend_keeps_its_connections_and_gets_no_new_ones_even_after_failover,
    backend_with_weight_0_or_disabled_gets_no_new_connections,
);
