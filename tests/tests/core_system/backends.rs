//! A backend that fails, and one that is drained.

use std::time::Duration;

use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, wait_for};
use komainu_lab::traffic::http::RequestLoop;
use komainu_lab::traffic::pinger::Pingers;
use komainu_tests::fixtures::forwarding::{CONNECTION_COUNT, PING_INTERVAL, start_web_with_lenient_checks};
use komainu_tests::{RESPONSE_TIMEOUT, TestBed, TestCpuDemand, http_address, tcp_echo_address};

fn dead_backend_gets_no_requests_until_it_recovers() {
    let mut bed = TestBed::start_web_cluster(TestCpuDemand::Shared);
    let load = RequestLoop::start(bed.client(), http_address(0), Duration::from_millis(5), RESPONSE_TIMEOUT);
    bed.backends.get_mut("be2").unwrap().kill();
    bed.cluster.wait_for_backend_health("web", "be2", "down", CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
    let counts = bed.send_requests_until("be2 to get no requests", |t| t.failed == 0);
    assert!(counts.count_for_backend("be2") == 0 && counts.per_backend.len() == 2, "{counts:?}");
    load.take_counts();
    let mut answered = 0;
    wait_for("50 more requests to be answered", CLUSTER_STATE_WAIT_TIMEOUT, || {
        let meanwhile = load.take_counts();
        assert_eq!(meanwhile.failed, 0, "{meanwhile:?}");
        answered += meanwhile.success_count();
        if answered >= 50 { Ok(()) } else { Err(format!("{answered}")) }
    })
    .unwrap();

    bed.backends.get_mut("be2").unwrap().restart().unwrap();
    bed.cluster.wait_for_backend_health("web", "be2", "up", CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
    let counts = bed.send_requests_until("be2 to get requests again", |t| t.count_for_backend("be2") > 0);
    assert_eq!(counts.failed, 0, "{counts:?}");
}

fn drain_wait_returns_when_the_last_connection_closes() {
    let bed = start_web_with_lenient_checks();
    let connections =
        Pingers::start(bed.client(), tcp_echo_address(0), CONNECTION_COUNT, PING_INTERVAL, RESPONSE_TIMEOUT)
            .unwrap();
    assert!(connections.report().iter().any(|c| c.backend == "be2"));
    std::thread::scope(|scope| {
        let waiting = scope
            .spawn(|| bed.cluster.cli_expect_success("lb1", &["backend", "drain", "talk/be2", "--wait"]));
        bed.cluster
            .wait_for_status("lb2", "the backend to be draining", CLUSTER_STATE_WAIT_TIMEOUT, |s| {
                s.backend("talk", "be2").is_some_and(|b| b.admin == "draining")
            })
            .unwrap();
        assert!(connections.wait_for_replies(30, CLUSTER_STATE_WAIT_TIMEOUT));
        assert!(!waiting.is_finished(), "drain --wait did not wait for the connections");
        drop(connections);
        waiting.join().unwrap().unwrap();
    });
}

komainu_tests::system_on_every_lane!(
    drain_wait_returns_when_the_last_connection_closes;
    usually_on_tc:
    dead_backend_gets_no_requests_until_it_recovers,
);
