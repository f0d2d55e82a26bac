//! Services in mode `http`: HTTPS through the VIP and the proxies on both balancers.

mod messages;
mod request_obfuscation;
mod safeguards;
mod sites;

use std::net::SocketAddr;
use std::time::Duration;

use komainu_lab::Lab;
use komainu_lab::cluster::document::Service;
use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, ClusterConfigBuilder, wait_for};
use komainu_lab::standard;
use komainu_lab::topology::SERVICE_SEGMENT;
use komainu_lab::traffic::http::get;
use komainu_tests::http_service::{self, assert_response_ends_with, curl};
use komainu_tests::https::{self, HttpsConnection, RequestRepeater, check_connections_survive_switchovers};
use komainu_tests::{
    GROUP_NAME, TestBed, TestCpuDemand, http_address, standard_web_cluster_config, vip,
    with_tolerant_health_checks,
};

/// The host whose backend echoes the request headers.
const HEADER_ECHO_HOST: &str = "heads.example";
const SITE_HOST_NAMES: [&str; 3] = ["shop.example", "*.api.example", HEADER_ECHO_HOST];

fn build_cluster_config(lab: &Lab) -> ClusterConfigBuilder {
    let mut document = ClusterConfigBuilder::default().with_group(standard::web_group(lab));
    // Include a Layer 4 service next to the HTTP services.
    let talk = standard_web_cluster_config(lab).services().iter().find(|s| s.name == "talk").cloned();
    document = document.with_service(with_tolerant_health_checks(talk.unwrap()));
    let shop = http_service::https_service(
        lab,
        "shop",
        0,
        "hosts = [\"shop.example\"]\nredirect_from = 80\ncookie = \"SRV\"",
    );
    let extra = format!("vips = [\"{}\", \"{}\"]\n{}", vip(0), vip(1), shop.extra_toml);
    document = document.with_service(with_tolerant_health_checks(Service { extra_toml: extra, ..shop }));
    document = document.with_service(with_tolerant_health_checks(http_service::https_service(
        lab,
        "any6",
        1,
        "redirect_from = 80",
    )));
    let heads =
        SocketAddr::new(lab.host("be1").ipv4_address(SERVICE_SEGMENT), http_service::HEADER_ECHO_PORT);
    let http = format!(
        "hosts = [\"{HEADER_ECHO_HOST}\"]\nrequest_headers = [\"X-Odd: 100%% 'a' \\\"b\\\" %[src] #c\", \"Accept:\"]"
    );
    let api = http_service::https_service(lab, "api", 0, "hosts = [\"*.api.example\"]\npaths = [\"/who\"]");
    document.with_service(with_tolerant_health_checks(api)).with_service(Service {
        health_toml: "type = \"none\"".to_owned(),
        backends: vec![("heads".to_owned(), heads)],
        ..http_service::https_service(lab, "heads", 0, &http)
    })
}

fn start_cluster() -> TestBed {
    let heads = |bed: &mut TestBed| http_service::start_header_echo_backend(bed);
    http_service::start_cluster(&SITE_HOST_NAMES, heads, build_cluster_config).0
}

fn assert_all_sites_are_served(bed: &TestBed) {
    let (v4, v6) = (vip(0), vip(1));
    for at in [v4, v6] {
        assert_response_ends_with(bed, at, "https://shop.example/whoami", &["--http1.1"], "\n200 1.1 ");
        assert_response_ends_with(bed, at, "https://shop.example/whoami", &["--http2"], "\n200 2 ");
        assert_response_ends_with(
            bed,
            at,
            "http://shop.example/a?b=c",
            &[],
            "\n301 1.1 https://shop.example/a?b=c",
        );
    }
    let by_address = ["-H", "Host: [2001:db8::1]:80"];
    assert_response_ends_with(
        bed,
        v6,
        "http://shop.example/a?b=c",
        &by_address,
        "\n301 1.1 https://[2001:db8::1]/a?b=c",
    );
    // SNI selects a different certificate, and host and path select a different service.
    assert_response_ends_with(bed, v4, "https://x.api.example/whoami", &[], "\n200 2 ");
    assert_response_ends_with(
        bed,
        v4,
        "https://x.api.example/other",
        &[],
        "no service has this host and path\n404 2 ",
    );
    let head = assert_response_ends_with(
        bed,
        v4,
        &format!("https://{HEADER_ECHO_HOST}/"),
        &["-H", "X-Forwarded-For: 1.2.3.4"],
        "\n200 2 ",
    );
    let head = head.to_ascii_lowercase();
    let own = bed.client().ipv4_address(SERVICE_SEGMENT);
    let odd = "x-odd: 100%% 'a' \"b\" %[src] #c\r".to_owned();
    for line in [format!("x-forwarded-for: {own}\r"), "x-forwarded-proto: https\r".to_owned(), odd] {
        assert!(head.contains(&line), "{line}: {head}");
    }
    assert!(!head.contains("1.2.3.4"), "a spoofed X-Forwarded-For header was passed on: {head}");
    assert!(!head.contains("accept:"), "a header configured without a value should be removed: {head}");
}

#[test]
fn https_is_served_through_the_vip_by_either_balancer() {
    let mut bed = start_cluster();
    let first = bed.wait_for_owner();
    assert_all_sites_are_served(&bed);

    // A sticky session cookie keeps the client on its backend, whichever balancer serves it.
    let jar = bed.cluster.lab.dir().join("cookies").display().to_string();
    let with_jar = ["-c", &jar, "-b", &jar];
    let server = assert_response_ends_with(&bed, vip(0), "https://shop.example/", &with_jar, "\n200 2 ");
    bed.cluster.cli_expect_success("wit", &["switchover", GROUP_NAME]).unwrap();
    let second = bed.wait_for_owner_other_than(&first);
    assert_all_sites_are_served(&bed);
    for _ in 0..6 {
        assert_eq!(
            assert_response_ends_with(&bed, vip(0), "https://shop.example/", &with_jar, "\n200 2 "),
            server
        );
    }

    // A witness runs no HAProxy, so `komainu upgrade` must not wait for connections to drain there.
    wait_for("the request to restart the witness", CLUSTER_STATE_WAIT_TIMEOUT, || {
        let upgrade = bed.cluster.run_cli_on_node("wit", &["upgrade", "--timeout", "1s"]).unwrap();
        if upgrade.stderr.contains("restart it now") { Ok(()) } else { Err(upgrade.stderr) }
    })
    .unwrap();

    bed.cluster.sigkill(&second);
    assert_eq!(bed.wait_for_owner_other_than(&second), first);
    wait_for("requests to be served again", CLUSTER_STATE_WAIT_TIMEOUT, || {
        curl(&bed, vip(0), "https://shop.example/", &[])
    })
    .unwrap();
    assert_all_sites_are_served(&bed);
}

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
