//! Backends that fail their clients: redispatch, passive health checks, retries, `fail_open`, and
//! what Komainu then says.

mod awkward_traffic;
mod benchmark;
mod client;
mod client_outcomes;
mod healthy_backends;
mod healthy_proxy;
mod outages;
mod server;
mod silent_backends;
mod site;

use std::time::Duration;

use komainu_lab::cluster::document::{Service, http_check_toml};
use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, ClusterConfigBuilder, Status, wait_for};
use komainu_lab::standard::{self, BACKEND_HTTP_PORT, ECHO_PORT};
use komainu_lab::topology::StandardTopology;
use komainu_lab::traffic::http::send_requests;
use komainu_lab::traffic::pinger::Pingers;
use komainu_tests::{RESPONSE_TIMEOUT, TestBed, TestCpuDemand, system_on_every_lane, vip};

use self::client::{Action, Visit};
use self::server::{BACKEND_PORT, Behaviour};
use self::site::{PAGES, Site, VICTIMS, service};

system_on_every_lane!(connections_that_a_backend_does_not_accept_move_and_survive_a_failover);

const PING_INTERVAL: Duration = Duration::from_millis(100);
/// A health check that would take minutes to mark a backend down.
const SLUGGISH_CHECK: &str = "interval_ms = 10000\nfall = 10";

fn owner_metrics(site: &Site) -> String {
    crate::metrics::fetch_metrics(&site.bed, &site.bed.wait_for_owner(), "").1
}

/// Returns the metrics of the backends that the owner has ever excluded.
fn exclusions(site: &Site) -> Vec<String> {
    let metrics = owner_metrics(site);
    let counts: Vec<&str> =
        metrics.lines().filter(|line| line.starts_with("komainu_backend_exclusions")).collect();
    assert_eq!(counts.len(), 3 * site.services.len(), "{metrics}");
    counts
        .into_iter()
        .filter(|line| !line.ends_with(" 0") && !line.ends_with(" 0.0"))
        .map(str::to_owned)
        .collect()
}

fn failures(visits: &[Visit]) -> Vec<&String> {
    visits.iter().filter_map(|visit| visit.result.as_ref().err()).collect()
}

fn connections_that_a_backend_does_not_accept_move_and_survive_a_failover() {
    let targets = [("nat", 0, 71), ("nat", 1, 71), ("nat-transparent", 0, 72), ("nat-transparent", 1, 72)];
    let topology = StandardTopology {
        service_segment_backend_count: 4,
        inside_segment_backend_count: 4,
        ..Default::default()
    };
    let mut bed = TestBed::start(TestCpuDemand::Shared, topology, |lab| {
        let unchecked = |name: &str, (mode, family, port)| Service {
            health_toml: "type = 'none'".to_owned(),
            ..standard::standard_service(lab, name, vip(family), port, "tcp", mode, ECHO_PORT)
        };
        let off =
            Service { extra_toml: "passive_checks = false".to_owned(), ..unchecked("off", ("nat", 0, 73)) };
        let services = targets.map(|target| unchecked(&format!("{}-{}", target.0, target.1), target));
        let document = ClusterConfigBuilder::default().with_group(standard::web_group(lab)).with_service(off);
        services.into_iter().fold(document, ClusterConfigBuilder::with_service)
    });
    let open = |bed: &TestBed, family, port| {
        // Eight clients connect side by side, because a silent backend makes each wait for its third SYN.
        let start =
            || Pingers::start(bed.client(), (vip(family), port).into(), 4, PING_INTERVAL, RESPONSE_TIMEOUT);
        std::thread::scope(|scope| {
            [(); 8]
                .map(|()| scope.spawn(start))
                .into_iter()
                .map(|t| t.join().unwrap())
                .collect::<Result<Vec<_>, _>>()
        })
    };
    // This also resolves the backends' link-layer addresses.
    for (_, family, port) in targets {
        open(&bed, family, port).unwrap();
    }
    // One backend of each service refuses, and another one is silent.
    ["be1", "bi1"].iter().for_each(|name| bed.backends.get_mut(*name).unwrap().kill());
    assert!(open(&bed, 0, 73).is_err(), "without passive checks, a client sees the refusal");
    let silent = [("be2", VICTIMS[0].1), ("bi2", VICTIMS[1].1)];
    silent.iter().for_each(|(host, segment)| bed.cluster.lab.block_switch_port(host, segment).unwrap());
    let connections = std::thread::scope(|scope| {
        let bed = &bed;
        targets
            .map(|(_, family, port)| scope.spawn(move || open(bed, family, port)))
            .map(|t| t.join().unwrap())
    });
    let failed_attempts =
        || bed.cluster.run_cli_and_parse_json::<serde_json::Value>("wit", &["failures", "--limit", "1000"]);
    let connections =
        connections.map(|opened| opened.unwrap_or_else(|error| panic!("{error}: {:?}", failed_attempts())));

    // The repaired backends would get these connections if the new owner hashed them again.
    ["be1", "bi1"].iter().for_each(|name| bed.backends.get_mut(*name).unwrap().restart().unwrap());
    silent.iter().for_each(|(host, segment)| bed.cluster.lab.unblock_switch_port(host, segment).unwrap());
    let owner = bed.wait_for_owner();
    let is_synchronised =
        |status: &Status| status.group("web").is_some_and(|group| group.standby_lag_flows == 0);
    bed.cluster
        .wait_for_status(&owner, "flow synchronisation", CLUSTER_STATE_WAIT_TIMEOUT, is_synchronised)
        .unwrap();
    bed.cluster.sigkill(&owner);
    bed.wait_for_owner_other_than(&owner);
    let connections = connections.into_iter().zip(targets);
    for (pingers, target) in connections.flat_map(|(all, target)| all.into_iter().map(move |p| (p, target))) {
        let have_replies = pingers.wait_for_replies(3, CLUSTER_STATE_WAIT_TIMEOUT);
        let reports = pingers.stop();
        assert!(
            have_replies && reports.iter().all(|report| report.error.is_none()),
            "{target:?}: {reports:?}"
        );
    }
}

#[test]
fn sick_backend_is_excluded_with_its_evidence_and_returns_when_it_is_repaired() {
    let mut site = Site::start(TestCpuDemand::Shared, |lab| {
        let sluggish = |service: Service| Service { health_toml: SLUGGISH_CHECK.to_owned(), ..service };
        let with = |service: Service, keys: &str| Service { extra_toml: keys.to_owned(), ..service };
        vec![
            service(lab, "web", "http", 81),
            with(service(lab, "writer", "http", 82), "scheduler = 'active_backup'"),
            service(lab, "forwarded", "nat", 83),
            sluggish(service(lab, "direct", "dsr", BACKEND_PORT)),
            sluggish(service(lab, "udp", "nat", 53)),
        ]
    });
    let is_excluded = |status: &Status, name: &str| {
        status.has_warning_for_subject("backend_excluded", &format!("{name}/be1"))
    };
    let assert_all_served = |site: &Site, name: &str, action| {
        let visits = site.clients(name, 50, action, 0.6);
        // A trial may have begun, and costs two clients.
        assert!(failures(&visits).len() <= 3 && visits.len() > 10, "{name}: {visits:?}");
    };

    site.servers[0].behave(Behaviour::ServerErrors);
    let clients = ["web", "writer"].map(|name| site.start_clients(name, 50, PAGES));
    let status = site.wait_for_status("an exclusion", |status| is_excluded(status, "web"));
    assert_all_served(&site, "web", PAGES);
    assert!(!is_excluded(&status, "writer") && status.backend("web", "be1").unwrap().health == "up");
    let list = site.cli(&["backend", "list", "web"]);
    assert!(list.contains("up but excluded") && list.contains("requests got a server error"), "{list}");
    assert!(owner_metrics(&site).contains("komainu_backend_excluded{service=\"web\",backend=\"be1\"} 1"));
    let [pages, writes] = clients;
    assert!(writes.stop().iter().all(|visit| visit.result.is_err()), "the writer must not switch");
    site.servers[0].behave(Behaviour::Healthy);
    site.wait_for_status("the end of the exclusion", |status| !is_excluded(status, "web"));
    drop(pages);
    wait_for("both events", CLUSTER_STATE_WAIT_TIMEOUT, || {
        let events = site.cli(&["events"]);
        if events.contains("excluded on") && events.contains("readmitted on") { Ok(()) } else { Err(events) }
    })
    .unwrap();

    site.servers[0].behave(Behaviour::Hangs);
    let clients = site.start_clients("forwarded", 50, PAGES);
    site.wait_for_status("the exclusion of a backend that hangs", |status| is_excluded(status, "forwarded"));
    drop(clients);

    site.kill_victims();
    let clients = [("direct", PAGES), ("udp", Action::Datagram)]
        .map(|(name, action)| site.start_clients(name, 50, action));
    site.wait_for_status("the exclusion of a dead backend", |status| {
        is_excluded(status, "direct") && is_excluded(status, "udp")
    });
    drop(clients);
    assert_all_served(&site, "direct", PAGES);
    assert_all_served(&site, "udp", Action::Datagram);
}

#[test]
fn service_that_fails_open_keeps_its_connections_while_all_checks_fail() {
    let bed = TestBed::start(TestCpuDemand::Shared, StandardTopology::default(), |lab| {
        let failing_open = |name: &str, port, mode, backend_port| Service {
            extra_toml: "fail_open = true".to_owned(),
            health_toml: http_check_toml(BACKEND_HTTP_PORT, 700),
            ..standard::standard_service(lab, name, vip(0), port, "tcp", mode, backend_port)
        };
        let services = [
            failing_open("talk", ECHO_PORT, "nat", ECHO_PORT),
            failing_open("web", 80, "http", BACKEND_HTTP_PORT),
        ];
        services.into_iter().fold(
            ClusterConfigBuilder::default().with_group(standard::web_group(lab)),
            ClusterConfigBuilder::with_service,
        )
    });
    let owner = bed.wait_for_owner();
    let wait = |what, condition: &dyn Fn(&Status) -> bool| {
        bed.cluster.wait_for_status(&owner, what, CLUSTER_STATE_WAIT_TIMEOUT, condition).unwrap();
    };
    bed.cluster.cli_expect_success(&owner, &["backend", "drain", "web/be3"]).unwrap();
    bed.send_requests_until("the drain", |counts| counts.failed == 0 && counts.per_backend.len() == 2);
    let connections =
        Pingers::start(bed.client(), (vip(0), ECHO_PORT).into(), 24, PING_INTERVAL, RESPONSE_TIMEOUT)
            .unwrap();

    bed.backends.values().for_each(|server| server.set_healthy(false));
    wait("both services to fail open", &|status| {
        ["talk", "web"].iter().all(|name| status.has_warning_for_subject("service_fails_open", name))
    });
    let counts = send_requests(bed.client(), (vip(0), 80).into(), 30, RESPONSE_TIMEOUT);
    assert_eq!(
        (counts.failed, counts.per_backend.len(), counts.count_for_backend("be3")),
        (0, 2, 0),
        "{counts:?}"
    );
    bed.backends.values().for_each(|server| server.set_healthy(true));
    wait("the checks to pass", &Status::all_backends_up);
    assert!(connections.wait_for_replies(3, CLUSTER_STATE_WAIT_TIMEOUT), "{:?}", connections.report());
    assert!(connections.stop().iter().all(|report| report.error.is_none()));

    bed.backends["be1"].set_healthy(false);
    bed.send_requests_until("one failed check to count", |counts| counts.count_for_backend("be2") == 60);
}
