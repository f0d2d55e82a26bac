//! The proxy's retries, reloads and log leave healthy backends and their clients alone.

use std::thread::sleep;
use std::time::Duration;

use komainu_lab::cluster::document::Service;
use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, ClusterConfigBuilder, wait_for};
use komainu_lab::standard::{self, BACKEND_HTTP_PORT, ECHO_PORT};
use komainu_lab::topology::StandardTopology;
use komainu_lab::traffic::pinger::Pingers;
use komainu_tests::http_service::{proxy_pids, wait_until_owner_proxies_locally};
use komainu_tests::kit::Client;
use komainu_tests::nftables::load_nftables_rules;
use komainu_tests::{RESPONSE_TIMEOUT, TestBed, TestCpuDemand, vip};

use super::server::{BACKEND_PORT, Behaviour};
use super::site::{Site, service};

const STICKY: &str = "cookie = 'server'\nresponse_ms = 1000";
const BACKENDS: [&str; 3] = ["be1", "be2", "be3"];

/// Starts a site with one website. It has no health check, so that only the proxy reacts.
fn start_website(http: &str) -> Site {
    Site::start(TestCpuDemand::MostlyIdle, |lab| {
        let (extra_toml, health_toml) = (format!("[service.http]\n{http}"), "type = 'none'".to_owned());
        vec![Service { extra_toml, health_toml, ..service(lab, "web", "http", 81) }]
    })
}

/// Sends a request from a new client, and returns the whole response.
fn send(site: &Site, request: &str, headers: &str) -> String {
    let client = Client::new(site.address("web")).on(site.bed.client()).timeout(Duration::from_secs(30));
    let text = format!("{request} HTTP/1.1\r\n{headers}\r\nContent-Length: 0\r\nConnection: close\r\n\r\n");
    client.send_raw(&text).unwrap()
}

/// Sends ten requests at once while the firewalls of `hosts` apply `action` to all packets for `outage`.
/// Returns the responses.
fn responses_across_outage(
    site: &Site,
    hosts: &[&str],
    (action, outage): (&str, Duration),
    headers: &str,
) -> [String; 10] {
    let load =
        |rules: &str| hosts.iter().for_each(|host| load_nftables_rules(site.bed.host(host), rules).unwrap());
    load(&format!(
        "table inet t {{ chain in {{ type filter hook input priority 0; tcp dport {BACKEND_PORT} {action}; }}; }}"
    ));
    std::thread::scope(|scope| {
        let clients = [(); 10].map(|()| scope.spawn(|| send(site, "GET /", headers)));
        sleep(outage);
        load("flush ruleset");
        clients.map(|client| client.join().unwrap())
    })
}

#[test]
fn slow_page_runs_once_and_its_user_keeps_the_backend() {
    let site = start_website(STICKY);
    let response = send(&site, "GET /poll", "Host: a\r\nCookie: server=be1");
    assert!(response.starts_with("HTTP/1.1 504") && !response.contains("server="), "{response}");
    let runs: Vec<usize> = site.servers.iter().map(|server| server.requests_with("/poll").len()).collect();
    assert_eq!(runs, [1, 0, 0, 0, 0, 0]);
}

#[test]
fn first_post_of_a_client_does_not_meet_an_idle_connection_that_closes() {
    let site = start_website("");
    for _ in 0..5 {
        BACKENDS.iter().for_each(|_| _ = send(&site, "GET /keep", "Host: a"));
        let response = send(&site, "POST /order", "Host: a");
        assert!(response.starts_with("HTTP/1.1 200"), "{response}");
    }
}

#[test]
fn closed_connection_repeats_only_safe_requests_without_a_session_even_after_a_timeout() {
    let site = start_website(STICKY);
    assert!(send(&site, "GET /poll", "Host: a").starts_with("HTTP/1.1 504"));
    site.servers[0].behave(Behaviour::Closes);
    // Round robin sends at least one of three requests to the first backend.
    for (request, failures) in [("GET /page", 0), ("POST /order", 1)] {
        let responses = BACKENDS.map(|_| send(&site, request, "Host: a"));
        assert_eq!(
            responses.iter().filter(|r| !r.starts_with("HTTP/1.1 200")).count(),
            failures,
            "{responses:?}"
        );
        assert!(!site.servers[0].requests_with(request).is_empty());
    }
    assert_eq!(site.servers.iter().map(|server| server.requests_with("/order").len()).sum::<usize>(), 3);
    let response = send(&site, "GET /cart", "Host: a\r\nCookie: server=be1");
    assert!(response.starts_with("HTTP/1.1 502") && !response.contains("server="), "{response}");
}

#[test]
fn clients_are_served_after_all_backends_have_accepted_nothing_for_six_seconds() {
    let responses =
        responses_across_outage(&start_website(""), &BACKENDS, ("drop", Duration::from_secs(6)), "Host: a");
    assert!(responses.iter().all(|response| response.starts_with("HTTP/1.1 200")), "{responses:#?}");
}

#[test]
fn sticky_users_stay_while_their_backend_is_briefly_unreachable_or_refuses() {
    let (site, headers) = (start_website(STICKY), "Host: a\r\nCookie: server=be1");
    // The first outage ends between the SYN at 2 s, which only newer kernels send, and the SYN at 3 s.
    for (action, ms) in [("drop", 2200), ("reject with tcp reset", 300)] {
        let responses =
            responses_across_outage(&site, &["be1"], (action, Duration::from_millis(ms)), headers);
        assert!(responses.iter().all(|response| response.ends_with("be1")), "{action}: {responses:#?}");
    }
}

#[test]
fn client_cannot_forge_a_line_of_the_access_log() {
    let site = start_website("access_log = true");
    let forged = r#"{"at_unix_ms":1,"service":"forged"}"#;
    for host in [format!("[ {forged}"), format!(r#"["""{forged}""""#)] {
        assert!(send(&site, "GET /", &format!("Host: {host}")).starts_with("HTTP/1.1 400"));
    }
    send(&site, r#"GET /last"""x"#, "Host: a\r\nUser-Agent: (KHTML, like Gecko)");
    let entries = wait_for("the access log", CLUSTER_STATE_WAIT_TIMEOUT, || {
        let log = ["lb1", "lb2"].map(|node| site.bed.cluster.node_log(node)).concat();
        let entries: Vec<String> =
            log.lines().filter(|line| line.starts_with('{')).map(str::to_owned).collect();
        if entries.iter().any(|entry| entry.contains("/last")) { Ok(entries) } else { Err(log) }
    });
    let entries = entries.unwrap();
    assert!(entries.iter().any(|entry| entry.contains("(KHTML, like Gecko)")), "{entries:?}");
    for entry in entries {
        let json: serde_json::Value = serde_json::from_str(&entry).unwrap_or_else(|_| panic!("{entry}"));
        assert_eq!(json["service"], "web", "{entry}");
    }
}

/// Starts a database in mode `tcp` beside a website. Returns the cluster and its owner.
fn start_database_and_website() -> (TestBed, String) {
    let bed = TestBed::start(TestCpuDemand::Shared, StandardTopology::default(), |lab| {
        database_and_website(lab, 0)
    });
    wait_until_owner_proxies_locally(&bed, "database", vip(0));
    let owner = bed.wait_for_owner();
    (bed, owner)
}

fn database_and_website(lab: &komainu_lab::Lab, version: u32) -> ClusterConfigBuilder {
    let unchecked = |name: &str, port, mode, backend_port| Service {
        health_toml: "type = 'none'".to_owned(),
        ..standard::standard_service(lab, name, vip(0), port, "tcp", mode, backend_port)
    };
    let extra_toml = format!("[service.http]\nresponse_ms = {}", 10_000 + version);
    ClusterConfigBuilder::default()
        .with_group(standard::web_group(lab))
        .with_service(unchecked("database", ECHO_PORT, "tcp", ECHO_PORT))
        .with_service(Service { extra_toml, ..unchecked("web", 80, "http", BACKEND_HTTP_PORT) })
}

/// Opens a connection to the database, and then changes the website. Returns the connection, and what the
/// command has printed.
fn connect_and_reload(bed: &TestBed, (owner, node): (&str, &str), version: u32) -> (Pingers, String) {
    let target = (vip(0), ECHO_PORT).into();
    let connection =
        Pingers::start(bed.client(), target, 1, Duration::from_secs(1), 5 * RESPONSE_TIMEOUT).unwrap();
    let (before, file) = (proxy_pids(bed, owner), bed.cluster.lab.dir().join("changed.toml"));
    std::fs::write(&file, database_and_website(&bed.cluster.lab, version).to_toml()).unwrap();
    let output =
        bed.cluster.cli_expect_success(node, &["apply", "--yes", "-f", file.to_str().unwrap()]).unwrap();
    wait_for("the reload", CLUSTER_STATE_WAIT_TIMEOUT, || {
        let reloads =
            bed.cluster.status(owner).map(|_| proxy_pids(bed, owner)).map_err(|error| error.to_string())?;
        if reloads.iter().any(|pid| !before.contains(pid)) { Ok(()) } else { Err(format!("{reloads:?}")) }
    })
    .unwrap();
    (connection, output.stdout + &output.stderr)
}

#[test]
fn changes_to_a_website_do_not_close_the_connections_of_a_database() {
    let (bed, owner) = start_database_and_website();
    let mut connections = Vec::new();
    // A connection may reach the process before or after a reload, so the processes are counted.
    while proxy_pids(&bed, &owner).len() < 20 && connections.len() < 40 {
        connections.push(connect_and_reload(&bed, (&owner, &owner), connections.len() as u32 + 1).0);
    }
    assert!(proxy_pids(&bed, &owner).len() >= 20);
    assert!(connections[0].wait_for_replies(2, CLUSTER_STATE_WAIT_TIMEOUT), "{:?}", connections[0].report());
    let reports: Vec<_> = connections.iter().flat_map(Pingers::report).collect();
    assert!(reports.iter().all(|report| report.error.is_none()), "{reports:?}");
}

#[test]
#[ignore = "long"]
fn change_warns_before_a_reload_closes_connections() {
    let (bed, owner) = start_database_and_website();
    let (standby, mut connections, mut has_warned) = (bed.other_balancer(&owner), Vec::new(), false);
    while !bed.cluster.node_log(&owner).contains("killing an old proxy process") {
        assert!(connections.len() < 300, "the old processes have no limit");
        let (connection, output) = connect_and_reload(&bed, (&owner, &standby), connections.len() as u32 + 1);
        connections.push(connection);
        let warns = output.contains("too many old proxy processes");
        assert!(connections.len() > 12 || !warns, "{output}");
        has_warned |= warns;
    }
    assert!(has_warned);
    let warnings = bed.cluster.status(&owner).unwrap().warnings;
    assert!(format!("{warnings:?}").contains("old_proxy_processes_high"), "{warnings:?}");
}
