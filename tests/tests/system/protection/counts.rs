//! `Retry-After`, the counts after a reload and a failover, and what the owner of a site learns about them.

use std::io::{self, Write};
use std::net::SocketAddr;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, wait_for};
use komainu_tests::kit::{Connection, Message, Request};
use komainu_tests::{GROUP_NAME, http_service, vip};
use serde_json::Value;

use super::fixture::{Site, Sites, address};
use super::{ATTACKER, OFFICE, VISITOR};
use crate::metrics::fetch_metrics;

const fn site(name: &'static str, keys: &'static str) -> Site {
    Site { name, keys, usual_lines: "" }
}

const LIMITED: Site = site(
    "limited",
    "[service.http]\nrequest_limits = ['10 per 1h', '/short 2 per 1s', '/short 2 per 3s']\nclient_requests = 2\nqueue_ms = 1000",
);
const STRICT: Site = site("strict", "client_rate = 1");
const OPEN: Site = site("open", "");
/// Nobody knows this user's password.
const STAFF: Site = site(
    "staff",
    "[service.http]\nusers = ['anna:$6$k$Y5zPZ4RSPI/O7CNlcQn4JUjMmLn0yTh7VtXp01ZnbwyxPQoLOidkPlsg2ijEukEs.xUdIDybBhCMCXGRegGmE0']",
);

fn retry_after(response: &Message) -> Duration {
    assert_eq!(response.status(), 429, "{response}");
    Duration::from_secs(response.header("Retry-After").unwrap().parse().unwrap())
}

fn guess(sites: &Sites) -> Message {
    sites.send(
        sites.address_of(STAFF),
        ATTACKER,
        &Request::get("/").header("Authorization: Basic YW5uYTp3cm9uZw=="),
    )
}

/// Returns the entry of `client usage` for one client.
fn usage(sites: &Sites, site: Site, host: u8) -> Value {
    let usage: Value = serde_json::from_str(&sites.run(&["client", "usage", site.name, "--json"])).unwrap();
    let mut clients = usage[0]["clients"].as_array().into_iter().flatten();
    clients.find(|client| client["client"] == address(host).to_string()).cloned().unwrap_or_default()
}

fn wait_for_usage(sites: &Sites, site: Site, host: u8, is_expected: impl Fn(&Value) -> bool) {
    wait_for(&format!("the usage of {}", site.name), CLUSTER_STATE_WAIT_TIMEOUT, || {
        let found: Value = usage(sites, site, host);
        is_expected(&found).then_some(()).ok_or(found.to_string())
    })
    .unwrap();
}

#[test]
fn retry_after_is_true_and_usage_names_the_clients() {
    let sites = Sites::start(&[LIMITED, STRICT, OPEN]);
    for (site, path, longest_wait_s) in [(LIMITED, "/short", 3), (STRICT, "/", 2)] {
        let send = || sites.send(sites.address_of(site), VISITOR, &Request::get(path));
        let rejection: Message = (0..8).map(|_| send()).find(|response| response.status() != 200).unwrap();
        let wait: Duration = retry_after(&rejection);
        assert!(wait <= Duration::from_secs(longest_wait_s), "{rejection}");
        thread::sleep(wait);
        assert_eq!(send().status(), 200, "{} after {wait:?}", site.name);
    }
    wait_for_usage(&sites, LIMITED, VISITOR, |own| {
        own["limited_by"] == "/short 2 per 3s" && own["limited_requests"] == 1
    });
    wait_for_usage(&sites, STRICT, VISITOR, |own| own["limited_by"] == "client_rate");

    // A site without limits shows what its clients use.
    assert_eq!(sites.count_served(sites.address_of(OPEN), OFFICE, &Request::get("/"), 12), 12);
    let _held: Vec<Connection> =
        (0..3).map(|_| sites.open(sites.address_of(OPEN), OFFICE, &Request::get("/hold"))).collect();
    wait_for_usage(&sites, OPEN, OFFICE, |own| own["peak_per_minute"] == 12 && own["peak_at_once"] == 3);
    sites.release_held_requests();
    assert!(sites.run(&["client", "usage"]).contains("1 by \"/short 2 per 3s\""));
    let (_, metrics) = fetch_metrics(&sites.bed, &sites.bed.wait_for_owner(), "");
    assert!(metrics.contains("komainu_http_limited_requests_total{service=\"limited\"} 1"), "{metrics}");
}

#[test]
fn counts_and_lock_out_survive_a_reload_and_a_failover() {
    let mut sites = Sites::start(&[LIMITED, STAFF]);
    let at: SocketAddr = sites.address_of(LIMITED);
    let page = Request::get("/");
    assert_eq!(sites.count_served(at, ATTACKER, &page, 11), 10);
    assert_eq!(sites.count_served(at, VISITOR, &page, 4), 4);
    let _held: [Connection; 2] = [(); 2].map(|()| sites.open(at, OFFICE, &Request::get("/hold")));
    sites.wait_for_requests("/hold", 2);
    assert_eq!(sites.status(at, OFFICE, &page), 429, "the wait for a turn ends after queue_ms");
    // All clients together may fail only five times per second.
    let is_counted = |_: &u32| {
        thread::sleep(Duration::from_millis(250));
        guess(&sites).status() == 401
    };
    assert_eq!((0..40).filter(is_counted).take(10).count(), 10);
    let lock_out_end: Instant = Instant::now() + retry_after(&guess(&sites));
    let assert_limited = |sites: &Sites| {
        assert!(retry_after(&sites.send(at, ATTACKER, &page)) > Duration::from_secs(3000));
        let left: Duration = lock_out_end.saturating_duration_since(Instant::now());
        let wait: Duration = retry_after(&guess(sites));
        assert!(wait.abs_diff(left) < Duration::from_secs(3), "{wait:?} instead of {left:?}");
    };

    let owner: String = sites.bed.wait_for_owner();
    let old_socket = http_service::control_socket(&sites.bed, &owner).unwrap();
    sites.run(&["service", "set", LIMITED.name, "http.response_ms=77000"]);
    wait_for("the reload", CLUSTER_STATE_WAIT_TIMEOUT, || {
        // Not one request passes while the processes change.
        assert_eq!(sites.status(at, ATTACKER, &page), 429);
        let socket = http_service::control_socket(&sites.bed, &owner)?;
        (socket != old_socket).then_some(()).ok_or("the old process runs".to_owned())
    })
    .unwrap();
    assert_limited(&sites);
    assert_eq!(sites.count_served(at, VISITOR, &page, 3), 3);
    sites.release_held_requests();
    assert_eq!(sites.status(at, OFFICE, &page), 200, "the held requests of the old process still count");

    let standby: String = sites.bed.other_balancer(&owner);
    wait_for_inherited_count(&sites, &standby, VISITOR, 7);
    sites.bed.cluster.kill_daemon_and_monitor(&owner);
    sites.bed.wait_for_owner_other_than(&owner);
    wait_for("the new owner to serve", CLUSTER_STATE_WAIT_TIMEOUT, || {
        let client = sites.client(at, OFFICE).timeout(Duration::from_secs(1));
        client.send(page.clone()).map(drop).map_err(|error| error.to_string())
    })
    .unwrap();
    assert_limited(&sites);
    assert_eq!(sites.count_served(at, VISITOR, &page, 5), 3);
}

#[test]
fn counts_follow_a_switchover_to_a_balancer_that_has_counted_the_client_too() {
    let sites = Sites::start(&[LIMITED]);
    let at: SocketAddr = sites.address_of(LIMITED);
    let page = Request::get("/");
    let first: String = sites.bed.wait_for_owner();
    let second: String = sites.bed.other_balancer(&first);
    let switch_over = |to: &str| {
        sites.run(&["switchover", GROUP_NAME, "--to", to]);
        http_service::wait_until_owner_proxies_locally(&sites.bed, LIMITED.name, vip(0));
    };
    assert_eq!(sites.count_served(at, VISITOR, &page, 2), 2);
    wait_for_inherited_count(&sites, &second, VISITOR, 2);
    switch_over(&second);
    assert_eq!(sites.count_served(at, VISITOR, &page, 5), 5);
    wait_for_inherited_count(&sites, &first, VISITOR, 7);
    switch_over(&first);
    // The balancer has the map, and gives up its own window with its next read of the tables.
    wait_for("the outdated entry to be removed", CLUSTER_STATE_WAIT_TIMEOUT, || {
        let socket = http_service::control_socket(&sites.bed, &first)?;
        let table: String =
            query(&socket, "show table service:limited").map_err(|error| error.to_string())?;
        table.contains("used:0").then_some(()).ok_or(table)
    })
    .unwrap();
    assert_eq!(sites.count_served(at, VISITOR, &page, 8), 3);
}

fn wait_for_inherited_count(sites: &Sites, node: &str, host: u8, expected: u64) {
    wait_for(&format!("{node} to get the counts"), CLUSTER_STATE_WAIT_TIMEOUT, || {
        let socket = http_service::control_socket(&sites.bed, node)?;
        let counts: Vec<u64> = inherited_counts(&socket, host).map_err(|error| error.to_string())?;
        counts.contains(&expected).then_some(()).ok_or(format!("{counts:?}"))
    })
    .unwrap();
}

fn query(socket: &Path, command: &str) -> io::Result<String> {
    let mut stream = UnixStream::connect(socket)?;
    writeln!(stream, "{command}")?;
    io::read_to_string(stream)
}

/// Returns the counts that the HAProxy process at `socket` has got for a client from other processes.
fn inherited_counts(socket: &Path, host: u8) -> io::Result<Vec<u64>> {
    let mut counts: Vec<u64> = Vec::new();
    for id in
        query(socket, "show map")?.lines().filter_map(|line| line.split(' ').next()?.parse::<u32>().ok())
    {
        let map: String = query(socket, &format!("show map #{id}"))?;
        let own = map.lines().filter(|line| line.contains(&format!(" {}/", address(host))));
        counts.extend(own.filter_map(|line| Some(line.rsplit(' ').next()?.parse::<u64>().ok()? >> 32)));
    }
    Ok(counts)
}
