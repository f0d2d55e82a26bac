//! The traffic history: a slow backend is found afterwards, and a whole site fits one screen.

use std::net::SocketAddr;
use std::time::{Duration, SystemTime};

use komainu_lab::cluster::document::Service;
use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, ClusterConfigBuilder, wait_for};
use komainu_lab::standard::{self, BACKEND_HTTP_PORT};
use komainu_lab::topology::{SERVICE_SEGMENT, addr};
use komainu_lab::traffic::http;
use komainu_tests::kit::{Behaviour, Reply};
use komainu_tests::{TestBed, TestCpuDemand, http_service, vip, with_tolerant_health_checks};
use serde_json::Value;

use crate::console::{browser_script_command, start_cluster};

const PAGE_PORT: u16 = 9100;
const NORMAL_MS: u64 = 20;
const SLOW_MS: u64 = 2500;

/// Serves pages that each take `ms`.
fn pages_after(ms: u64) -> Behaviour {
    Behaviour::always(Reply::ok("").after(Duration::from_millis(ms)))
}

/// Sends three requests a second, without waiting for the responses.
fn send_requests_for(bed: &TestBed, seconds: u64) {
    let client = bed.client();
    std::thread::scope(|scope| {
        for _ in 0..3 * seconds {
            scope.spawn(|| {
                let response = client
                    .run_in_namespace(|| http::get((vip(0), 80).into(), "/", CLUSTER_STATE_WAIT_TIMEOUT));
                assert_eq!(response.unwrap().status, 200);
            });
            std::thread::sleep(Duration::from_secs(1) / 3);
        }
    });
}

/// A crash may cost the current interval: a node without its files begins it again, and may replace the peer's copy.
fn wait_for_next_sample_interval() {
    const INTERVAL_MS: u64 = 10_000;
    let now_ms = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_millis() as u64;
    std::thread::sleep(Duration::from_millis(INTERVAL_MS - now_ms % INTERVAL_MS));
}

fn report(bed: &TestBed, node: &str) -> Value {
    let report: Value = bed.cluster.run_cli_and_parse_json(node, &["report", "--service", "shop"]).unwrap();
    report["services"][0].clone()
}

/// Makes `be2` slow for `seconds`, kills both balancers in turn, and checks every node's report. Returns the start
/// of the slowest minute.
fn find_slow_backend_after_restarts(seconds: u64) -> (TestBed, u64) {
    let mut bed = start_cluster(TestCpuDemand::MostlyIdle, "");
    let [_, second, _] = ["be1", "be2", "be3"].map(|host| bed.serve(host, PAGE_PORT, pages_after(NORMAL_MS)));
    let owner = bed.form_cluster(|lab| {
        let shop = with_tolerant_health_checks(standard::standard_service(
            lab,
            "shop",
            vip(0),
            80,
            "tcp",
            "http",
            PAGE_PORT,
        ));
        let shop = Service { extra_toml: "scheduler = \"round_robin\"".to_owned(), ..shop };
        ClusterConfigBuilder::default().with_group(standard::web_group(lab)).with_service(shop)
    });
    http_service::wait_for_enabled_backends(&bed, &[]);
    http_service::wait_until_owner_proxies_locally(&bed, "shop", vip(0));
    send_requests_for(&bed, seconds / 4);
    let began_ms = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_millis() as u64;
    second.behave(pages_after(SLOW_MS));
    send_requests_for(&bed, seconds);
    second.behave(pages_after(NORMAL_MS));
    send_requests_for(&bed, seconds / 4);
    let sent = 3 * (seconds + seconds / 2);
    let standby = bed.other_balancer(&owner);
    wait_for("the standby to have all requests", CLUSTER_STATE_WAIT_TIMEOUT, || {
        let total = &report(&bed, &standby)["total"];
        if total["connections"] == sent { Ok(()) } else { Err(total.to_string()) }
    })
    .unwrap();
    let mut peak_at_ms = 0;
    for node in [&owner, &standby] {
        bed.cluster.kill_daemon_and_monitor(node);
        bed.wait_for_owner_other_than(node);
        assert_eq!(report(&bed, "wit")["total"]["connections"], sent, "while {node} is down");
        if *node == owner {
            for file in std::fs::read_dir(bed.cluster.data_dir_path(node).join("traffic")).unwrap() {
                std::fs::write(file.unwrap().path(), "damaged").unwrap();
            }
            wait_for_next_sample_interval();
        }
        bed.cluster.start(node).unwrap();
        bed.cluster.wait_until_cluster_formed(CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
        let service = wait_for("the restarted node to have its history", CLUSTER_STATE_WAIT_TIMEOUT, || {
            let service = report(&bed, node);
            let total = &service["total"]["connections"];
            if *total == sent {
                Ok(service)
            } else {
                Err(format!("{node} reports {total} of {sent} requests"))
            }
        })
        .unwrap();
        let times = &service["backends"][0]["total"]["response_times"];
        peak_at_ms = times["peak_at_unix_ms"].as_u64().unwrap();
        assert_eq!(service["backends"][0]["backend"], "be2", "{service}");
        assert!(times["peak_us"].as_u64().unwrap().abs_diff(SLOW_MS * 1000) <= SLOW_MS * 200, "{times}");
        assert!(peak_at_ms.abs_diff(began_ms) <= 60_000, "{times}");
    }
    let text = bed.cluster.cli_expect_success("lb1", &["report"]).unwrap().stdout;
    println!("{text}");
    assert!(text.contains("slowest backend: shop/be2, with a 95th percentile of 2.5 s"), "{text}");
    let csv = bed.cluster.cli_expect_success("lb2", &["report", "--csv"]).unwrap().stdout;
    assert!(csv.lines().any(|row| row.contains("\"shop\"") && row.ends_with(",2500")), "{csv}");
    (bed, peak_at_ms)
}

#[test]
fn report_names_a_slow_backend_after_failovers_restarts_and_damage() {
    find_slow_backend_after_restarts(4);
}

fn run_browser(bed: &TestBed, part: &str, value: u64) {
    let mut command = browser_script_command(bed, "console.cjs");
    command.env("PARTS", part).env("VALUE", value.to_string());
    assert!(
        bed.client().run_in_namespace(|| command.status().unwrap()).success(),
        "see target/console/last-*.png"
    );
}

#[test]
#[ignore = "needs a browser"]
fn two_slow_minutes_are_found_with_three_clicks() {
    let (bed, peak_at_ms) = find_slow_backend_after_restarts(120);
    run_browser(&bed, "slow-backend", peak_at_ms);
}

#[test]
#[ignore = "needs a browser"]
fn overview_of_sixty_services_fits_one_screen() {
    const SERVICE_COUNT: u16 = 60;
    let bed = start_cluster(TestCpuDemand::Shared, "");
    let lab = &bed.cluster.lab;
    let dead = SocketAddr::new(addr::service_segment_addresses(99)[0], BACKEND_HTTP_PORT);
    let mut config = ClusterConfigBuilder::default().with_group(standard::web_group(lab));
    for number in 0..SERVICE_COUNT {
        let mode = if number % 3 == 0 { "nat" } else { "http" };
        let mut service = standard::standard_service(
            lab,
            &format!("site-{number}"),
            vip(0),
            10_000 + number,
            "tcp",
            mode,
            BACKEND_HTTP_PORT,
        );
        service.health_toml = "type = \"tcp\"".to_owned();
        service.backends.extend((number % 12 == 11).then(|| ("dead".to_owned(), dead)));
        config = config.with_service(service);
    }
    bed.cluster.apply_config("lb1", &config).unwrap();
    bed.cluster.wait_for_backend_health("site-59", "dead", "down", CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
    let drained = bed.host("be3").ipv4_address(SERVICE_SEGMENT).to_string();
    bed.cluster.cli_expect_success("lb1", &["backend", "drain", &drained]).unwrap();
    run_browser(&bed, "large-site", SERVICE_COUNT.into());
}
