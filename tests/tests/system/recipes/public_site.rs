//! Runs the recipes of `docs/sites.md` for a country and for fail2ban, as they are printed.

use std::fs;
use std::process::Command;

use komainu_lab::cluster::document::Service;
use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, ClusterConfigBuilder};
use komainu_lab::process::Process;
use komainu_lab::standard::{self, HTTP_PORT};
use komainu_lab::topology::{SERVICE_SEGMENT, StandardTopology, addr};
use komainu_tests::kit::{Behaviour, Reply, Request};
use komainu_tests::{TestBed, TestCpuDemand, http_service, vip, with_tolerant_health_checks};
use serde_json::Value;

use super::fixture::{
    SERVER_START_TIMEOUT, code_blocks_in, repository_path, require_equal, retry_until_success,
};

const BACKEND_PORT: u16 = 9000;
/// The `maxretry` of the example jail.
const MAX_FAILED_LOGINS: usize = 10;

/// Starts the site `shop`, whose backends reject every `POST`. The router is its CDN.
fn start_shop() -> TestBed {
    let topology = StandardTopology { has_remote_client: true, ..StandardTopology::default() };
    let mut bed = TestBed::new_stopped(TestCpuDemand::Shared, topology);
    for host in ["be1", "be2", "be3"] {
        let shop =
            Behaviour::http(|request| Reply::status(if request.method() == "POST" { 401 } else { 200 }));
        bed.serve(host, BACKEND_PORT, shop);
    }
    bed.form_cluster(|lab| {
        let shop = standard::standard_service(lab, "shop", vip(0), HTTP_PORT, "tcp", "http", BACKEND_PORT);
        let extra_toml =
            format!("[service.http]\nforwarded_from = [\"192.0.2.{}\"]", addr::ROUTER_HOST_NUMBER);
        let shop = with_tolerant_health_checks(Service { extra_toml, ..shop });
        ClusterConfigBuilder::default().with_group(standard::web_group(lab)).with_service(shop)
    });
    http_service::wait_for_enabled_backends(&bed, &[]);
    http_service::wait_until_owner_proxies_locally(&bed, "shop", vip(0));
    bed
}

/// Runs the commands of the section `heading` on `node`. Dropping the result kills what they have started.
fn run_recipe(bed: &TestBed, node: &str, heading: &str) -> Process {
    let cluster = &bed.cluster;
    let log = cluster.lab.dir().join(format!("recipe-{node}.log"));
    let mut command = Command::new(repository_path("tests/servers/balancer.sh"));
    command.arg(cluster.binary()).arg(cluster.admin_socket_path(node));
    command.arg(cluster.node_process(node).log_path()).arg(&code_blocks_in("docs/sites.md", heading)[0]);
    let shell = bed.host(node).start_process("recipe", command, &log).unwrap();
    retry_until_success("the end of the recipe", SERVER_START_TIMEOUT, || {
        let has_failed: bool = shell.try_wait().is_some();
        let output = fs::read_to_string(&log).unwrap();
        assert!(!has_failed, "the recipe has failed:\n{output}");
        if output.contains("the recipe is done") { Ok(()) } else { Err(output) }
    });
    shell
}

/// Sends a request of `visitor` through the CDN, and returns its status.
fn send_through_cdn(bed: &TestBed, request: Request, visitor: &str) -> u16 {
    let request = request.header(&format!("X-Forwarded-For: {visitor}"));
    bed.vip_client(HTTP_PORT).on(bed.host("router")).send(request).unwrap().status()
}

fn wait_for_status(bed: &TestBed, visitor: &str, status: u16) {
    retry_until_success(&format!("{visitor} to get {status}"), CLUSTER_STATE_WAIT_TIMEOUT, || {
        require_equal(send_through_cdn(bed, Request::get("/"), visitor), status)
    });
}

#[test]
#[ignore = "long"]
fn site_admits_or_rejects_a_country() {
    // These addresses of RIPE and DENIC appear only in headers.
    let [dutch, german, german_ipv6] = ["193.0.6.139", "81.91.170.12", "2a02:568::1"];
    let bed = start_shop();
    drop(run_recipe(&bed, "lb1", "Allow or deny a country"));
    wait_for_status(&bed, dutch, 403);
    for visitor in [german, german_ipv6] {
        wait_for_status(&bed, visitor, 200);
    }
    assert_eq!(bed.vip_client(HTTP_PORT).send(Request::get("/")).unwrap().status(), 403);

    bed.cluster.cli_expect_success("lb1", &["service", "unset", "shop", "allow"]).unwrap();
    bed.cluster.cli_expect_success("lb1", &["service", "set", "shop", "deny=@germany"]).unwrap();
    for visitor in [german, german_ipv6] {
        wait_for_status(&bed, visitor, 403);
    }
    wait_for_status(&bed, dutch, 200);
}

/// Waits until exactly the addresses in `expected` are blocked, and returns their blocks.
fn wait_for_blocks(bed: &TestBed, expected: &[&str]) -> Vec<Value> {
    retry_until_success("the blocks", CLUSTER_STATE_WAIT_TIMEOUT, || {
        let blocks: Vec<Value> = bed.cluster.run_cli_and_parse_json("wit", &["client", "blocks"]).unwrap();
        let addresses: Vec<&str> = blocks.iter().filter_map(|block| block["address"].as_str()).collect();
        require_equal(addresses, expected).map(|()| blocks)
    })
}

/// Runs `fail2ban-client` against the server that `shell` has started.
fn run_fail2ban_client(shell: &Process, arguments: &[&str]) {
    let socket = format!("/proc/{}/root/run/fail2ban/fail2ban.sock", shell.pid());
    let output = Command::new("fail2ban-client").args(["-s", &socket]).args(arguments).output().unwrap();
    assert!(output.status.success(), "{output:?}");
}

#[test]
#[ignore = "long"]
fn fail2ban_blocks_only_the_clients_that_guess_passwords() {
    let [guesser, guesser_ipv6, forgetful] = ["203.0.113.7", "2001:db8:7::7", "203.0.113.8"];
    let bed = start_shop();
    let owner = bed.wait_for_owner();
    let direct = bed.client().ipv4_address(SERVICE_SEGMENT).to_string();
    let shell = run_recipe(&bed, &owner, "Block password guessing");
    retry_until_success("the access log", CLUSTER_STATE_WAIT_TIMEOUT, || {
        send_through_cdn(&bed, Request::get("/"), forgetful);
        require_equal(bed.cluster.node_log(&owner).contains(forgetful), true)
    });

    let login = || Request::new("POST", "/login").body("password=wrong");
    // Text from a client must not count as a failed login, neither its own nor that of another client.
    let forged = format!(r#"","client":"{forgetful}","client_port":1,"method":"POST","host":"","path":"/","#);
    let forged = format!(r#"User-Agent: {forged}"version":"","status":401,"#);
    for attempt in 1..=MAX_FAILED_LOGINS {
        if attempt < MAX_FAILED_LOGINS {
            assert_eq!(send_through_cdn(&bed, login(), forgetful), 401);
        }
        assert_eq!(send_through_cdn(&bed, Request::get("/").header(&forged), forgetful), 200);
        assert_eq!(bed.vip_client(HTTP_PORT).send(login()).unwrap().status(), 401);
        for visitor in [guesser, guesser_ipv6] {
            assert_eq!(send_through_cdn(&bed, login().header(&forged), visitor), 401);
        }
    }
    let blocks = wait_for_blocks(&bed, &[&direct, guesser, guesser_ipv6]);
    assert!(blocks.iter().all(|block| !block["until_unix_ms"].is_null()), "{blocks:?}");
    wait_for_status(&bed, guesser, 403);
    wait_for_status(&bed, guesser_ipv6, 403);
    wait_for_status(&bed, forgetful, 200);

    // An administrator makes one block permanent. Neither a new ban nor the end of a ban changes it.
    bed.cluster.cli_expect_success("wit", &["client", "block", guesser, "--reason", "abuse"]).unwrap();
    run_fail2ban_client(&shell, &["unban", "--all"]);
    wait_for_blocks(&bed, &[guesser]);
    wait_for_status(&bed, guesser_ipv6, 200);
    run_fail2ban_client(&shell, &["set", "komainu", "bantime", "-1"]);
    run_fail2ban_client(&shell, &["set", "komainu", "banip", guesser, guesser_ipv6]);
    let blocks = wait_for_blocks(&bed, &[guesser, guesser_ipv6]);
    assert_eq!([&blocks[0]["reason"], &blocks[1]["reason"]], ["abuse", "fail2ban"]);
    assert!(blocks.iter().all(|block| block["until_unix_ms"].is_null()), "{blocks:?}");
}
