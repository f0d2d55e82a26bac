//! Measures keepalived's gaps for the same failures. It has no witness, so only the last step counts.

use std::io::Read;
use std::net::SocketAddr;
use std::time::Duration;

use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, wait_for};
use komainu_lab::topology::SERVICE_SEGMENT;
use komainu_tests::chaos::keepalived::{AdvertInterval, KeepalivedPair};
use komainu_tests::chaos::product::ProductUnderTest;
use komainu_tests::https::RequestRepeater;
use komainu_tests::kit::Client;
use komainu_tests::{TestCpuDemand, TestRunPermit};

use super::fixture::REQUEST_TIMEOUT;

/// keepalived's default interval.
const ADVERT_INTERVAL: AdvertInterval = AdvertInterval(1000);
/// How long the client keeps asking after a failure. This exceeds keepalived's takeover time.
const OBSERVATION_TIME: Duration = Duration::from_secs(5);

fn is_echoed(service: SocketAddr) -> bool {
    let connection = Client::new(service).timeout(REQUEST_TIMEOUT).open_with(b"hello\n");
    connection.and_then(|mut connection| connection.read_exact(&mut [0])).is_ok()
}

/// The kernel would keep forwarding without keepalived, so a crash also unplugs the node.
fn crash(pair: &mut KeepalivedPair, node: &str) {
    pair.pause(node);
    for interface in pair.lab().host(node).interfaces() {
        pair.lab().unplug_cable(node, &interface.segment).unwrap();
    }
    pair.kill(node);
    pair.clear_kernel_state(node).unwrap();
}

#[test]
#[ignore = "long"]
fn keepalived_serves_after_the_same_failures() {
    type Failure = fn(&mut KeepalivedPair, &str, &str);
    let failures: [(&str, Failure); 6] = [
        ("the standby stops", |pair, _, standby| pair.stop_node(standby).unwrap()),
        ("the standby crashes", |pair, _, standby| crash(pair, standby)),
        ("the owner stops", |pair, owner, _| pair.stop_node(owner).unwrap()),
        ("the owner crashes", |pair, owner, _| crash(pair, owner)),
        ("the standby receives nothing", |pair, owner, standby| {
            pair.lab().partition_one_way("client", standby, SERVICE_SEGMENT).unwrap();
            pair.lab().partition_one_way(owner, standby, SERVICE_SEGMENT).unwrap();
        }),
        ("only one balancer boots", |pair, owner, standby| {
            [standby, owner].into_iter().for_each(|node| crash(pair, node));
            for interface in pair.lab().host(standby).interfaces() {
                pair.lab().plug_cable(standby, &interface.segment).unwrap();
            }
            pair.start_node(standby).unwrap();
        }),
    ];
    let _permit = TestRunPermit::acquire(TestCpuDemand::Exclusive);
    for (name, fail) in failures {
        let mut pair = KeepalivedPair::start(ADVERT_INTERVAL).unwrap();
        let owner = pair.wait_until_healthy().unwrap();
        let (service, host) = (pair.service_targets()[0].address, pair.lab().host("client").clone());
        let is_served = || host.run_in_namespace(|| is_echoed(service)).then_some(()).ok_or_else(String::new);
        wait_for("keepalived to serve", CLUSTER_STATE_WAIT_TIMEOUT, is_served).unwrap();
        let client = RequestRepeater::start(&host, move || is_echoed(service));
        fail(&mut pair, &owner, if owner == "lb1" { "lb2" } else { "lb1" });
        std::thread::sleep(OBSERVATION_TIME);
        wait_for(&format!("keepalived to serve after {name}"), CLUSTER_STATE_WAIT_TIMEOUT, is_served)
            .unwrap();
        println!("gap | keepalived: {name} | nat {:.2?}", client.stop());
    }
}
