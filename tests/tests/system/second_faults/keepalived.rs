//! Measures keepalived's gaps for the same failures. It has no witness, so only the last step counts.

use std::io::Read;
use std::net::SocketAddr;
use std::time::Duration;

use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, wait_for};
use komainu_lab::topology::SERVICE_SEGMENT;
use komainu_tests::chaos::keepalived::{AdvertInterval, KeepalivedPair};
use komainu_tests::chaos::product::ProductUnderTest;
use komainu_tests::faults::{Nodes, boot, cut_power};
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

#[test]
#[ignore = "long"]
fn keepalived_serves_after_the_same_failures() {
    // The kernel would keep forwarding without keepalived, so a node crashes with its host.
    type Failure = fn(&mut dyn Nodes, &str, &str);
    let failures: [(&str, Failure); 6] = [
        ("the standby stops", |pair, _, standby| pair.stop_daemon(standby).unwrap()),
        ("the standby crashes", |pair, _, standby| _ = cut_power(pair, standby).unwrap()),
        ("the owner stops", |pair, owner, _| pair.stop_daemon(owner).unwrap()),
        ("the owner crashes", |pair, owner, _| _ = cut_power(pair, owner).unwrap()),
        ("the standby receives nothing", |pair, owner, standby| {
            pair.lab().partition_one_way("client", standby, SERVICE_SEGMENT).unwrap();
            pair.lab().partition_one_way(owner, standby, SERVICE_SEGMENT).unwrap();
        }),
        ("only one balancer boots", |pair, owner, standby| {
            [standby, owner].into_iter().for_each(|node| _ = cut_power(pair, node).unwrap());
            boot(pair, standby).unwrap();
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
        fail(pair.nodes(), &owner, if owner == "lb1" { "lb2" } else { "lb1" });
        std::thread::sleep(OBSERVATION_TIME);
        wait_for(&format!("keepalived to serve after {name}"), CLUSTER_STATE_WAIT_TIMEOUT, is_served)
            .unwrap();
        println!("gap | keepalived: {name} | nat {:.2?}", client.stop());
    }
}
