//! Applies the configurations of the tutorial and the migration guides, exactly as they are
//! printed, and sends requests through the VIP. The examples use the lab's addresses.

use std::collections::BTreeSet;
use std::fs;

use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, wait_for};
use komainu_lab::standard::BACKEND_HTTP_PORT;
use komainu_lab::topology::{SERVICE_SEGMENT, StandardTopology};
use komainu_lab::traffic::server::{ListenSpec, Server};
use komainu_tests::faults::cut_power;
use komainu_tests::pki::CertificateAuthority;
use komainu_tests::{TestBed, TestCpuDemand, http_service, vip};

const TUTORIAL_PAGE: &str = include_str!("../../../docs/tutorial.md");
const KEEPALIVED_MIGRATION_PAGE: &str = include_str!("../../../docs/migrate-keepalived.md");
const HAPROXY_MIGRATION_PAGE: &str = include_str!("../../../docs/migrate-haproxy.md");
const LOADMASTER_MIGRATION_PAGE: &str = include_str!("../../../docs/migrate-loadmaster.md");

const SITE_HOST_NAME: &str = "www.example.com";
const HTTP_URL: &str = "http://www.example.com/";
const HTTPS_URL: &str = "https://www.example.com/";
/// Requests per round. A round must be large enough to reach every backend that is in rotation.
/// Otherwise the test could overlook a backend that wrongly receives traffic.
const REQUESTS_PER_ROUND: usize = 40;

#[test]
fn tutorial_site_survives_a_drain_a_switchover_and_a_power_failure() {
    // The tutorial has two balancers and a router, and runs the web servers on the balancers.
    let topology = StandardTopology {
        has_witness: false,
        has_remote_client: true,
        service_segment_backend_count: 0,
        ..StandardTopology::default()
    };
    let mut bed = TestBed::new_stopped(TestCpuDemand::Shared, topology);
    let _web_servers = ["lb1", "lb2"].map(|node| {
        let host = bed.host(node);
        Server::start(
            host,
            node,
            &[ListenSpec::Http((host.ipv4_address(SERVICE_SEGMENT), BACKEND_HTTP_PORT).into())],
        )
        .unwrap()
    });
    apply_example(&mut bed, TUTORIAL_PAGE);
    wait_for_backends(&bed, HTTPS_URL, &[], &["lb1", "lb2"]);

    let advice = run_tutorial_command(&bed, "backend drain www.example.com/web1 --wait");
    assert!(advice.contains("`komainu node drain lb1`") && !advice.contains("can be stopped"), "{advice}");
    let address = bed.host("lb1").ipv4_address(SERVICE_SEGMENT).to_string();
    let machine = || bed.cluster.cli_expect_success("lb2", &["machine", "show", &address]).unwrap().stdout;
    assert!(!machine().contains("can be stopped"), "{}", machine());
    bed.cluster.cli_expect_success("lb1", &["node", "drain", "lb1"]).unwrap();
    wait_for("the drained balancer to be safe to stop", CLUSTER_STATE_WAIT_TIMEOUT, || {
        Some(machine()).filter(|text| text.contains("can be stopped")).ok_or_else(machine)
    })
    .unwrap();
    bed.cluster.cli_expect_success("lb1", &["node", "enable", "lb1"]).unwrap();
    wait_for_backends(&bed, HTTPS_URL, &[], &["lb2"]);
    run_tutorial_command(&bed, "backend enable www.example.com/web1");

    let first_owner = wait_for_tutorial_owner(&bed, "");
    run_tutorial_command(&bed, "switchover www.example.com");
    let second_owner = wait_for_tutorial_owner(&bed, &first_owner);
    wait_for_backends(&bed, HTTPS_URL, &[], &["lb1", "lb2"]);

    cut_power(&mut bed.cluster, &second_owner).unwrap();
    assert_eq!(wait_for_tutorial_owner(&bed, &second_owner), first_owner);
    wait_for_backends(&bed, HTTPS_URL, &[], &[&first_owner]);
}

#[test]
fn keepalived_example_balances_and_falls_back_to_the_sorry_server() {
    let bed = start_cluster_with_manual_example(KEEPALIVED_MIGRATION_PAGE);
    wait_for_backends(&bed, HTTP_URL, &[], &["be1", "be2"]);
    for backend in ["be1", "be2"] {
        bed.backends[backend].set_healthy(false);
    }
    wait_for_backends(&bed, HTTP_URL, &[], &["be3"]);
}

#[test]
fn haproxy_example_terminates_tls_redirects_and_routes_by_path() {
    let bed = start_cluster_with_manual_example(HAPROXY_MIGRATION_PAGE);
    wait_for_backends(&bed, HTTPS_URL, &[], &["be1", "be2"]);
    wait_for_backends(&bed, "https://www.example.com/api/items", &[], &["be3"]);
    assert_redirect_and_cookie(&bed);
}

#[test]
fn loadmaster_example_serves_both_virtual_services() {
    let bed = start_cluster_with_manual_example(LOADMASTER_MIGRATION_PAGE);
    wait_for_backends(&bed, HTTPS_URL, &[], &["be1", "be2"]);
    wait_for_backends(&bed, HTTP_URL, &["--connect-to", &format!("::{}:8080", vip(0))], &["be3"]);
    assert_redirect_and_cookie(&bed);
}

fn start_cluster_with_manual_example(page: &str) -> TestBed {
    let mut bed = TestBed::new_stopped(TestCpuDemand::Shared, StandardTopology::default());
    apply_example(&mut bed, page);
    bed
}

/// Starts the nodes, adds a certificate for [`SITE_HOST_NAME`], and applies the page's first TOML example.
fn apply_example(bed: &mut TestBed, page: &str) {
    bed.start_nodes();

    let authority = CertificateAuthority::new("example CA");
    let dir = bed.cluster.lab.dir();
    let certificate = dir.join("www.pem");
    fs::write(dir.join(http_service::CA_FILE), authority.certificate_pem()).unwrap();
    fs::write(&certificate, http_service::issue_pem_bundle(&authority, SITE_HOST_NAME, SITE_HOST_NAME))
        .unwrap();
    bed.cluster
        .cli_expect_success("lb1", &["certificate", "add", "www", certificate.to_str().unwrap()])
        .unwrap();

    let (_, rest) = page.split_once("```toml\n").unwrap();
    let (example, _) = rest.split_once("```").unwrap();
    bed.cluster.try_apply_config("lb1", example).unwrap().require_success("apply").unwrap();
    bed.cluster.wait_for_all_backends_up(CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
}

/// Waits until a node other than `former` owns the tutorial's group, which is named after its site.
fn wait_for_tutorial_owner(bed: &TestBed, former: &str) -> String {
    wait_for("another owner", CLUSTER_STATE_WAIT_TIMEOUT, || {
        let owner = bed.cluster.wait_for_owner(SITE_HOST_NAME, CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
        if owner == former { Err(owner) } else { Ok(owner) }
    })
    .unwrap()
}

fn run_tutorial_command(bed: &TestBed, command: &str) -> String {
    assert!(
        TUTORIAL_PAGE.contains(&format!("komainu {command}\n")),
        "the tutorial lacks `komainu {command}`"
    );
    bed.cluster.cli_expect_success("lb1", &command.split(' ').collect::<Vec<_>>()).unwrap().stdout
}

/// Waits until a round of requests for `url` is answered by exactly the `expected` lab servers,
/// each of which responds with its name.
fn wait_for_backends(bed: &TestBed, url: &str, curl_options: &[&str], expected: &[&str]) {
    let expected: BTreeSet<String> = expected.iter().map(|name| (*name).to_owned()).collect();
    wait_for(&format!("responses for {url} from {expected:?}"), CLUSTER_STATE_WAIT_TIMEOUT, || {
        let mut seen = BTreeSet::new();
        for _ in 0..REQUESTS_PER_ROUND {
            let response = http_service::curl(bed, vip(0), url, curl_options)?;
            seen.insert(response.lines().next().unwrap_or_default().to_owned());
        }
        if seen == expected { Ok(()) } else { Err(format!("responses came from {seen:?}")) }
    })
    .unwrap();
}

/// Asserts that HTTP is redirected to HTTPS, and that HTTPS responses set the persistence cookie.
fn assert_redirect_and_cookie(bed: &TestBed) {
    http_service::assert_response_ends_with(bed, vip(0), HTTP_URL, &[], HTTPS_URL);
    let response = http_service::curl(bed, vip(0), HTTPS_URL, &["--include"]).unwrap();
    assert!(response.to_ascii_lowercase().contains("set-cookie: server="), "{response}");
}
