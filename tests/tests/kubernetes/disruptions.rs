//! The requests of clients while pods, nodes, balancers, the API server or the controllers go away.

use std::net::{IpAddr, SocketAddr};
use std::thread::sleep;
use std::time::{Duration, Instant};

use komainu_lab::traffic::connection_pool::ConnectionPool;
use komainu_lab::traffic::http::{RequestCounts, RequestLoop};
use komainu_tests::faults::{cut_power, power};
use serde_json::json;

use crate::fixture::{BALANCERS, MODE_ANNOTATION, Site, port, retry, service};

const REQUEST_INTERVAL: Duration = Duration::from_millis(50);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Two failed checks at intervals of 1 s with their jitter, the timeout of the second, and replication.
const DETECTION_TIME: Duration = Duration::from_secs(4);
/// The standby may not know a connection that is younger than this.
const FLOW_SYNC_DELAY: Duration = Duration::from_millis(20);

/// Sends requests to each VIP while `disrupt` runs. Returns the result of `disrupt`, and the counts of each VIP.
fn count_requests<T>(
    site: &mut Site,
    vips: &[IpAddr],
    what: &str,
    disrupt: impl FnOnce(&mut Site) -> T,
) -> (T, Vec<RequestCounts>) {
    let start = |vip: &IpAddr| {
        RequestLoop::start(site.bed.client(), (*vip, 80).into(), REQUEST_INTERVAL, REQUEST_TIMEOUT)
    };
    let clients: Vec<RequestLoop> = vips.iter().map(start).collect();
    let result = disrupt(site);
    sleep(DETECTION_TIME);
    let all_counts: Vec<RequestCounts> = clients.into_iter().map(RequestLoop::stop).collect();
    for (vip, counts) in vips.iter().zip(&all_counts) {
        println!(
            "{what}: {} of {} requests to {vip} failed",
            counts.failed,
            counts.failed + counts.success_count()
        );
        assert!(counts.success_count() > 10, "{what}: {counts:?}");
    }
    (result, all_counts)
}

/// Sends requests to each VIP while `disrupt` runs, and asserts that none fails.
pub(crate) fn assert_unnoticed(
    site: &mut Site,
    vips: &[IpAddr],
    what: &str,
    disrupt: impl FnOnce(&mut Site),
) {
    let ((), all_counts) = count_requests(site, vips, what, disrupt);
    assert!(all_counts.iter().all(|counts| counts.failed == 0), "{what}: {all_counts:?}");
}

/// Cuts the power of the owner during requests. Only a request whose connection it could not synchronise may fail.
fn assert_power_loss_spares_synchronised_requests(site: &mut Site, vips: &[IpAddr]) {
    let owner = site.owner();
    let (unsynchronised, all_counts) = count_requests(site, vips, "power loss of the balancer", |site| {
        sleep(Duration::from_secs(1));
        let began = Instant::now();
        cut_power(&mut site.bed.cluster, &owner).unwrap();
        let ended = Instant::now();
        site.kill(&owner, "controller");
        began - FLOW_SYNC_DELAY..ended
    });
    for counts in all_counts {
        let is_excused = counts.first_failure_at.is_some_and(|begun| unsynchronised.contains(&begun));
        assert_eq!(counts.failed, u64::from(is_excused), "{unsynchronised:?}: {counts:?}");
    }
}

fn open_connections(site: &Site, vips: &[IpAddr]) -> Vec<ConnectionPool> {
    let open = |vip: &IpAddr| {
        let pool = ConnectionPool::start(
            site.bed.client(),
            SocketAddr::new(*vip, 7),
            10,
            Duration::from_millis(200),
        )
        .unwrap();
        pool.open_missing_connections(REQUEST_TIMEOUT).unwrap();
        pool
    };
    vips.iter().map(open).collect()
}

fn assert_alive(pools: Vec<ConnectionPool>) {
    for report in pools.iter().map(|pool| pool.check_liveness(REQUEST_TIMEOUT)) {
        assert_eq!(report.alive, 10, "{report:?}");
    }
}

fn node_of_pod(site: &Site) -> String {
    site.kubectl("get pods -l app=web -o jsonpath={.items[0].spec.nodeName}")
}

#[test]
#[ignore = "needs Kubernetes"]
fn clients_of_the_local_policy_notice_only_the_power_loss_of_a_node() {
    let site = &mut Site::start();
    site.deploy("web", 1);
    let spec =
        json!({ "externalTrafficPolicy": "Local", "ports": [port("TCP", 80, 8080), port("TCP", 7, 7)] });
    site.apply(
        &["nat", "dsr"].map(|mode| service(mode, "web", json!({ MODE_ANNOTATION: mode }), spec.clone())),
    );
    let vips = &["nat", "dsr"].map(|name| site.vips(name)[0]);
    for vip in vips {
        site.vip_probe((*vip, 80)).wait_until_served();
    }
    site.wait_until_healthy();
    let (_, writes_to_kubernetes) = site.write_counts();

    assert_unnoticed(site, vips, "rolling update", |site| {
        let (connections, node) = (open_connections(site, vips), node_of_pod(site));
        site.kubectl("rollout restart deployment/web");
        retry("the old pod to terminate", || {
            let pods = site.kubectl("get pods");
            pods.contains("Terminating").then_some(()).ok_or(pods)
        });
        // The node is now down, but its pod has not exited yet.
        sleep(DETECTION_TIME);
        assert_alive(connections);
        site.wait_for_pods("web", 1);
        assert_ne!(node_of_pod(site), node);
    });
    site.deploy("web", 2);
    assert_unnoticed(site, vips, "node drain", |site| _ = site.kubectl("drain node1"));
    site.kubectl("uncordon node1");
    assert_unnoticed(site, vips, "restart of the API server", |site| {
        site.kill("plane", "api");
        sleep(DETECTION_TIME);
        site.start_control_plane("api");
        site.kubectl("get --raw /readyz");
    });
    assert_unnoticed(site, vips, "new pods without controllers", |site| {
        BALANCERS.into_iter().for_each(|balancer| site.kill(balancer, "controller"));
        site.deploy("web", 1);
        site.deploy("web", 2);
    });
    assert_unnoticed(site, vips, "start of the controllers without an API server", |site| {
        site.kill("plane", "api");
        BALANCERS.into_iter().for_each(|balancer| site.start_controller(balancer));
        sleep(DETECTION_TIME);
        site.start_control_plane("api");
        site.kubectl("get --raw /readyz");
    });
    // Komainu learns which nodes have a serving pod, but none of this is worth an event.
    assert_eq!(site.write_counts().1, writes_to_kubernetes);

    let connections = open_connections(site, vips);
    assert_power_loss_spares_synchronised_requests(site, vips);
    assert_alive(connections);
    site.apply(&[service("late", "web", json!({}), json!({}))]);
    site.vip_probe((site.vips("late")[0], 80)).wait_until_served();

    power::switch_off(&site.bed.cluster.lab, &["node2"]).unwrap();
    sleep(DETECTION_TIME);
    assert_unnoticed(site, vips, "after the checks have found a node's power loss", |_| {});
}
