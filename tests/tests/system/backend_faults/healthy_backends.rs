//! The passive checks leave backends alone that are slow or fail only one client, and the connections
//! that they move last.

use std::thread::sleep;
use std::time::{Duration, Instant};

use komainu_lab::cluster::document::{Service, http_check_toml};
use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, wait_for};
use komainu_lab::topology::SERVICE_SEGMENT;
use komainu_tests::TestCpuDemand;
use komainu_tests::kit::Client;
use komainu_tests::nftables::load_nftables_rules;

use super::client::{Action, Clients};
use super::server::{BACKEND_PORT, Behaviour};
use super::site::{PAGES, SPARE_HOST, Site, VICTIMS, service};
use super::{exclusions, failures};

/// Starts a service in each mode that sees responses, with an HTTP check that outlasts a short pause.
fn start_checked_site(keys: &str) -> Site {
    Site::start(TestCpuDemand::Shared, |lab| {
        let checked = |service: Service| Service {
            health_toml: http_check_toml(BACKEND_PORT, 1500),
            extra_toml: keys.to_owned(),
            ..service
        };
        vec![checked(service(lab, "web", "http", 81)), checked(service(lab, "forwarded", "nat", 82))]
    })
}

fn assert_no_exclusion_while(behaviour: impl FnOnce() -> Behaviour) {
    let site = start_checked_site("");
    let clients = ["web", "forwarded"].map(|name| site.start_clients(name, 50, PAGES));
    sleep(Duration::from_secs(1));
    site.servers[0].behave(behaviour());
    sleep(Duration::from_secs(5));
    for visits in clients.map(Clients::stop) {
        assert!(failures(&visits).is_empty(), "{:?}", failures(&visits));
        assert!(visits.iter().any(|visit| visit.took > Duration::from_millis(1500)));
    }
    assert_eq!(exclusions(&site), [""; 0]);
}

#[test]
fn backend_that_pauses_is_not_excluded() {
    assert_no_exclusion_while(|| Behaviour::PausedUntil(Instant::now() + Duration::from_millis(2500)));
}

#[test]
fn backend_that_is_slow_after_a_cold_start_is_not_excluded() {
    assert_no_exclusion_while(|| Behaviour::Slow(Duration::from_secs(2)));
}

#[test]
fn failing_checks_of_a_service_that_fails_open_exclude_nobody() {
    let site = start_checked_site("fail_open = true");
    site.servers.iter().for_each(|server| server.behave(Behaviour::FailsCheck));
    // A client that connects and sends nothing looks like a stall.
    let _idle = site.start_clients("forwarded", 3, Action::Idle);
    site.wait_for_status("fail_open", |status| {
        status.has_warning_for_subject("service_fails_open", "forwarded")
    });
    assert_eq!(exclusions(&site), [""; 0]);
}

fn filter_input(site: &Site, host: &str, rule: &str) {
    let rules = format!("table inet t {{ chain in {{ type filter hook input priority 0; {rule}; }}; }}");
    load_nftables_rules(site.bed.host(host), &rules).unwrap();
}

#[test]
fn one_client_cannot_exclude_a_backend_for_the_others() {
    let site = Site::start(TestCpuDemand::Shared, |lab| {
        let modes =
            [("transparent", "nat-transparent", 81), ("direct", "dsr", BACKEND_PORT), ("web", "http", 82)];
        modes.map(|(name, mode, port)| service(lab, name, mode, port)).to_vec()
    });
    let banned = site.bed.host(SPARE_HOST);
    for (host, _) in VICTIMS {
        let address = banned.ipv4_address(SERVICE_SEGMENT);
        filter_input(
            &site,
            host,
            &format!("ip saddr {address} tcp dport {BACKEND_PORT} reject with tcp reset"),
        );
    }
    let others = ["transparent", "direct", "web"].map(|name| site.start_clients(name, 15, PAGES));
    sleep(Duration::from_secs(1));
    let of_banned = [("transparent", PAGES), ("direct", PAGES), ("web", Action::Requests(&["/not-on-be1"]))]
        .map(|(name, action)| Clients::start(banned, site.address(name), 100, action));
    sleep(Duration::from_secs(6));
    let [_, direct, web] = of_banned.map(Clients::stop);
    assert_eq!(exclusions(&site), [""; 0]);
    assert!(failures(&direct).len() > 50 && failures(&web).len() > 50, "the ban must have had an effect");
    assert!(others.map(Clients::stop).iter().all(|visits| failures(visits).is_empty()));
}

#[test]
fn connections_survive_a_lost_or_refused_syn_and_then_the_idle_timeout_and_a_restart_of_all_balancers() {
    let mut site = Site::start(TestCpuDemand::Shared, |lab| {
        let brief = |service: Service| Service { extra_toml: "tcp_idle_ms = 1000".to_owned(), ..service };
        vec![brief(service(lab, "transparent", "nat-transparent", 81))]
    });
    let client = site.bed.client().ipv4_address(SERVICE_SEGMENT);
    let syn = format!("ip saddr {client} tcp flags & (syn | ack) == syn");
    filter_input(&site, "bi1", &format!("{syn} reject with tcp reset"));
    // The second backend loses the first SYN of each connection.
    let lose_first = format!(
        "table inet t {{ set seen {{ type inet_service; flags dynamic; }}; chain in {{ type filter hook input \
         priority 0; {syn} tcp sport != @seen add @seen {{ tcp sport }} drop; }}; }}"
    );
    load_nftables_rules(site.bed.host("bi2"), &lose_first).unwrap();
    let client =
        Client::new(site.address("transparent")).on(site.bed.client()).timeout(CLUSTER_STATE_WAIT_TIMEOUT);
    let connect = || client.connect().unwrap();
    let streams =
        std::thread::scope(|scope| [(); 24].map(|()| scope.spawn(connect)).map(|t| t.join().unwrap()));
    sleep(Duration::from_secs(3));

    // A client cannot see the idle timeout, so the restart follows without a packet in between.
    let balancers = ["lb1", "lb2"];
    balancers.iter().for_each(|node| _ = site.bed.cluster.kill_daemon_and_monitor(node));
    balancers.iter().for_each(|node| site.bed.cluster.start(node).unwrap());
    wait_for("new clients to be served", 3 * CLUSTER_STATE_WAIT_TIMEOUT, || {
        let clients = Clients::start(site.bed.host(SPARE_HOST), site.address("transparent"), 10, PAGES);
        sleep(Duration::from_millis(300));
        let visits = clients.stop();
        if !visits.is_empty() && failures(&visits).is_empty() { Ok(()) } else { Err(format!("{visits:?}")) }
    })
    .unwrap();
    let responses = streams.map(|mut stream| {
        let result = stream.send("GET / HTTP/1.1\r\n\r\n").and_then(|()| stream.read_until_closed());
        result.map_err(|error| error.to_string())
    });
    assert!(
        responses.iter().all(|r| r.as_ref().is_ok_and(|text| text.starts_with("HTTP/1.1 200"))),
        "{responses:?}"
    );
}
