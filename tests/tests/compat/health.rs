//! Tests health checks during an upgrade from the release of format 7, which accepted slow regular
//! expressions and knew no busy backends.

use std::time::Duration;

use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, ClusterConfigBuilder};
use komainu_lab::standard::{self, BACKEND_HTTP_PORT};
use komainu_lab::topology::StandardTopology;
use komainu_tests::kit::{Behaviour, Reply};
use komainu_tests::{TestBed, TestCpuDemand, vip};

use super::upgrade::release_binary;
use super::wait_for_warning;

const FULL_SERVER_PORT: u16 = 9000;
/// The time that an unoptimised binary may take to compile the slow pattern on a busy machine.
const SLOW_PATTERN_TIMEOUT: Duration = Duration::from_secs(120);

#[test]
#[ignore = "needs release 0.6.0"]
fn stored_slow_pattern_keeps_working_and_busy_backends_wait_for_the_last_node() {
    let mut bed = TestBed::new_stopped(TestCpuDemand::Shared, StandardTopology::default());
    bed.serve("be1", FULL_SERVER_PORT, Behaviour::always(Reply::status(429)));
    let service = |name: &str, port: u16, backend_port: u16, check: String| {
        let mut service =
            standard::standard_service(&bed.cluster.lab, name, vip(0), port, "tcp", "nat", backend_port);
        service.backends.truncate(1);
        service.health_toml = format!("type = 'http'\npath = '/healthz'\n{check}");
        service
    };
    let slow = service(
        "slow",
        80,
        BACKEND_HTTP_PORT,
        format!("expect_body_regex = '(?i){}'", r"[\s\S]?".repeat(17)),
    );
    let full = service("full", 81, FULL_SERVER_PORT, String::new());
    let document =
        ClusterConfigBuilder::default().with_group(standard::web_group(&bed.cluster.lab)).with_service(slow);

    // The old witness accepts the pattern, which the new balancers would reject.
    bed.cluster.set_node_binary("wit", Some(release_binary("7")));
    bed.start_nodes();
    bed.cluster.apply_config("wit", &document).unwrap();
    bed.cluster.wait_for_all_backends_up(SLOW_PATTERN_TIMEOUT).unwrap();

    bed.cluster.apply_config("lb1", &document.with_service(full)).unwrap();
    bed.cluster.wait_for_backend_health("full", "be1", "up", CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
    assert!(!bed.cluster.status("lb1").unwrap().has_warning("backend_busy"));

    bed.cluster.terminate("wit", CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
    bed.cluster.set_node_binary("wit", None);
    bed.cluster.start("wit").unwrap();
    assert!(wait_for_warning(&bed, "lb1", "backend_busy").contains("status 429"));
}
