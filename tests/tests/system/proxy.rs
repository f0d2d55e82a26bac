//! Services in mode `http`: HTTPS through the VIP and the proxies on both balancers.

mod messages;
mod request_obfuscation;
mod safeguards;
mod sites;

use std::time::Duration;

use komainu_lab::Lab;
use komainu_lab::cluster::CLUSTER_STATE_WAIT_TIMEOUT;
use komainu_lab::traffic::http::get;
use komainu_tests::fixtures::https_sites::start_cluster;
use komainu_tests::http_service;
use komainu_tests::https::{self, HttpsConnection, RequestRepeater, check_connections_survive_switchovers};
use komainu_tests::{TestCpuDemand, http_address, standard_web_cluster_config};

/// `KOMAINU_HELD` sets the number of open connections; `make http-bench` uses 1000.
#[test]
fn switchover_breaks_no_https_connection_or_download() {
    let count = std::env::var("KOMAINU_HELD").ok().and_then(|n| n.parse().ok()).unwrap_or(200);
    let broken = check_connections_survive_switchovers(&start_cluster(), "shop.example", count);
    assert!(broken.is_empty(), "{broken:?}");
}

/// The client connects repeatedly. This timeout applies separately to each step of one connection
/// attempt.
const CONNECTION_STEP_TIMEOUT: Duration = Duration::from_millis(100);
/// The default of `lease_ms`. A dead daemon's eBPF program keeps forwarding until the lease
/// expires, whereas its proxy exits immediately.
const DEFAULT_LEASE: Duration = Duration::from_millis(80);
/// Tolerance for a busy machine.
const TIMING_TOLERANCE: Duration = Duration::from_millis(150);

#[test]
fn https_failover_takes_at_most_one_lease_longer_than_layer_4_failover() {
    const SITE_HOST_NAME: &str = "shop.example";
    let document = |lab: &Lab| {
        standard_web_cluster_config(lab).with_service(http_service::https_service(
            lab,
            "shop",
            0,
            "hosts = [\"shop.example\"]",
        ))
    };
    let (mut bed, _) = http_service::start_cluster_with_machine_usage(
        TestCpuDemand::Exclusive,
        &[SITE_HOST_NAME],
        |_| (),
        document,
    );
    let config = https::tls_config_with_ca(&bed.cluster.lab.dir().join(http_service::CA_FILE));
    let mut longer = Vec::new();
    for round in 0..3 {
        let owner = bed.wait_for_owner();
        let config = config.clone();
        let plain = RequestRepeater::start(bed.client(), || {
            get(http_address(0), "/", CONNECTION_STEP_TIMEOUT).is_ok_and(|answer| answer.status == 200)
        });
        let tls = RequestRepeater::start(bed.client(), move || {
            HttpsConnection::open(SITE_HOST_NAME, &config, CONNECTION_STEP_TIMEOUT)
                .and_then(|mut c| c.get_and_verify(100, |_| true))
                .is_ok()
        });
        std::thread::sleep(Duration::from_millis(300));
        bed.cluster.sigkill(&owner);
        let other = bed.wait_for_owner_other_than(&owner);
        std::thread::sleep(Duration::from_millis(500));
        let (plain, tls) = (plain.stop(), tls.stop());
        println!("{owner} killed: outage of {tls:?} for HTTPS, {plain:?} for mode nat");
        longer.push(tls.saturating_sub(plain));
        http_service::wait_for_proxy_down(&bed, &owner);
        bed.cluster.start(&owner).unwrap();
        bed.cluster.wait_until_cluster_formed(CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
        assert_eq!(bed.wait_for_owner(), other);
        http_service::wait_for_proxy_up(&bed, &owner, 2 + round / 2);
    }
    longer.sort();
    assert!(longer[1] <= DEFAULT_LEASE + TIMING_TOLERANCE, "{longer:?}");
}
