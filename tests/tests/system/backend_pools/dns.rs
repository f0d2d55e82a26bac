//! Tests backend pools from DNS, and backends configured by host name, with an unreliable name
//! server.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, ClusterConfigBuilder, Status, wait_for};
use komainu_lab::standard::{self, ECHO_PORT};
use komainu_lab::topology::SERVICE_SEGMENT;
use komainu_tests::kit::Session;
use komainu_tests::{TestBed, topology_with_backends, vip};

use super::name_server::{NameServer, Records};
use super::{service_status, wait_until_served_by};

const BACKEND_HOST_NAMES: [&str; 10] =
    ["be1", "be2", "be3", "be4", "be5", "be6", "be7", "be8", "be9", "be10"];

/// A cheap TCP health check whose timeout outlasts a stall of the test machine.
const HEALTH_CHECK_TOML: &str = "type = \"tcp\"\ninterval_ms = 2000\ntimeout_ms = 2000\nrise = 1\nfall = 3\n";

// The VIP ports of the test services, one for each DNS scenario.
const PARTIAL_DNS_POOL_SERVICE_PORT: u16 = 1;
const PARTIAL_DNS_HOSTNAME_SERVICE_PORT: u16 = 2;
const CHANGING_BACKEND_POOL_PORT: u16 = 3;
const FAILING_POOL_PORT: u16 = 4;
const SRV_POOL_PORT: u16 = 5;
const CHANGING_ADDRESS_SERVICE_PORT: u16 = 6;
const SHRINKING_DNS_SERVICE_PORT: u16 = 7;

/// A cluster in which each balancer has its own name server.
struct DnsFixture {
    test_bed: TestBed,
    name_servers: [NameServer; 2],
    document: String,
}

impl DnsFixture {
    fn start() -> DnsFixture {
        let mut bed = TestBed::with_long_leases(topology_with_backends(10));
        let name_servers = ["lb1", "lb2"].map(|node| NameServer::start(&mut bed, node));
        let pool = |name: &str| format!("backend_dns = \"{name}\"");
        let named = |name: &str, count: usize| {
            let backend = |n| format!("{{ name = \"b{n}\", address = \"{name}\", port = {ECHO_PORT} }}");
            format!("backend = [{}]", (0..count).map(backend).collect::<Vec<_>>().join(", "))
        };
        let lab = &bed.cluster.lab;
        let mut document = ClusterConfigBuilder::default().with_group(standard::web_group(lab));
        for (name, port, mode, backends) in [
            ("partial", PARTIAL_DNS_POOL_SERVICE_PORT, "nat", pool("partial.test:7")),
            ("partial-names", PARTIAL_DNS_HOSTNAME_SERVICE_PORT, "nat", named("partial.test", 3)),
            ("scaled", CHANGING_BACKEND_POOL_PORT, "nat", pool("scaled.test:7")),
            ("failing", FAILING_POOL_PORT, "nat", pool("failing.test:7")),
            ("srv", SRV_POOL_PORT, "tcp", pool("_echo._tcp.test")),
            ("moving", CHANGING_ADDRESS_SERVICE_PORT, "nat", named("moving.test", 1)),
            ("shrinking", SHRINKING_DNS_SERVICE_PORT, "nat", named("shrinking.test", 2)),
        ] {
            let mut service = standard::standard_service(lab, name, vip(0), port, "tcp", mode, ECHO_PORT);
            service.health_toml = HEALTH_CHECK_TOML.to_owned();
            service.backends.clear();
            service.extra_toml = format!("scheduler = \"round_robin\"\n{backends}");
            document = document.with_service(service);
        }
        bed.start_nodes();
        DnsFixture { test_bed: bed, name_servers, document: document.to_toml() }
    }

    fn host_addresses(&self, hosts: &[&str]) -> Vec<IpAddr> {
        hosts.iter().map(|host| self.test_bed.host(host).ipv4_address(SERVICE_SEGMENT)).collect()
    }

    fn publish_records(&self, name: &'static str, records: &Records) {
        self.name_servers.iter().for_each(|server| server.set_records(name, records.clone()));
    }

    fn publish_dns_address_records(&self, name: &'static str, hosts: &[&str]) {
        self.publish_records(name, &Records::AllAddresses(self.host_addresses(hosts)));
    }

    fn wait_for_status(&self, what: &str, holds: impl Fn(&Status) -> bool) {
        wait_for(what, CLUSTER_STATE_WAIT_TIMEOUT * 2, || {
            let status = self.test_bed.cluster.status("lb2").map_err(|error| error.to_string())?;
            if holds(&status) { Ok(()) } else { Err(format!("{status:?}")) }
        })
        .unwrap();
    }

    fn config_revision(&self) -> u64 {
        self.test_bed.cluster.status("lb2").unwrap().cluster.revision
    }

    fn assert_apply_changes_nothing(&self, document: &str) {
        let before = self.config_revision();
        let output = self
            .test_bed
            .cluster
            .try_apply_config("lb2", document)
            .unwrap()
            .require_success("apply")
            .unwrap();
        assert_eq!(self.config_revision(), before, "{output:?}");
    }

    /// Publishes all DNS records and applies the cluster configuration. Returns open connections to
    /// the backends, which must survive the rest of the test.
    fn populate_backend_pools(&self) -> Vec<Session> {
        self.publish_records(
            "partial.test",
            &Records::ThreeRandomAddresses(self.host_addresses(&BACKEND_HOST_NAMES)),
        );
        for name in ["scaled.test", "failing.test", "shrinking.test"] {
            self.publish_dns_address_records(name, &["be1", "be2"]);
        }
        self.publish_dns_address_records("moving.test", &["be1"]);
        for (name, host) in [("a.test", "be5"), ("b.test", "be6"), ("c.test", "be7")] {
            self.publish_dns_address_records(name, &[host]);
        }
        let targets =
            vec![(10, 3, ECHO_PORT, "a.test"), (10, 1, ECHO_PORT, "b.test"), (20, 1, ECHO_PORT, "c.test")];
        self.publish_records("_echo._tcp.test", &Records::Srv(targets));
        self.test_bed
            .cluster
            .try_apply_config("lb1", &self.document)
            .unwrap()
            .require_success("apply")
            .unwrap();
        self.test_bed.wait_for_owner();

        let mut sessions =
            wait_until_served_by(&self.test_bed, PARTIAL_DNS_POOL_SERVICE_PORT, &BACKEND_HOST_NAMES);
        self.test_bed.cluster.wait_for_all_backends_up(CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
        sessions
            .extend((0..30).map(|_| {
                self.test_bed.vip_client(PARTIAL_DNS_HOSTNAME_SERVICE_PORT).open_session().unwrap()
            }));
        for port in [FAILING_POOL_PORT, SHRINKING_DNS_SERVICE_PORT] {
            sessions.extend(wait_until_served_by(&self.test_bed, port, &["be1", "be2"]));
        }
        // Measure the backend weights on the second batch of connections only. HAProxy may add the
        // service's second backend in the middle of the first batch.
        wait_until_served_by(&self.test_bed, SRV_POOL_PORT, &["be5", "be6"]);
        let weighted = wait_until_served_by(&self.test_bed, SRV_POOL_PORT, &["be5", "be6"]);
        let heavier = weighted.iter().filter(|session| session.greeting == "be5").count();
        assert!((13..=17).contains(&heavier), "weight 3 of 4 got {heavier} of 20 connections");
        sessions.extend(weighted);
        sessions
    }

    /// Changes the DNS records of all test services at once, so that the test waits only once for
    /// the changes. One change removes a backend from the pool `scaled`. Returns connections that
    /// were opened to that pool before the removal.
    fn change_dns_records(&self) -> Vec<Session> {
        let before = wait_until_served_by(&self.test_bed, CHANGING_BACKEND_POOL_PORT, &["be1", "be2"]);
        // The first balancer normally proposes all DNS changes to the cluster. Its lookups fail
        // here, so the second balancer must propose them.
        for (name, hosts) in [("scaled.test", &["be2", "be3"][..]), ("moving.test", &["be4"][..])] {
            self.name_servers[0].set_records(name, Records::ServFail);
            self.name_servers[1].set_records(name, Records::AllAddresses(self.host_addresses(hosts)));
        }
        self.publish_records("failing.test", &Records::ServFail);
        self.publish_dns_address_records("shrinking.test", &["be2"]);
        self.publish_records("b.test", &Records::ServFail);
        self.publish_records(
            "_echo._tcp.test",
            &Records::Srv(vec![(20, 1, ECHO_PORT, "b.test"), (20, 1, ECHO_PORT, "c.test")]),
        );

        wait_until_served_by(&self.test_bed, CHANGING_BACKEND_POOL_PORT, &["be2", "be3"]);
        wait_until_served_by(&self.test_bed, CHANGING_ADDRESS_SERVICE_PORT, &["be4"]);
        wait_until_served_by(&self.test_bed, SRV_POOL_PORT, &["be6", "be7"]);
        self.wait_for_status("a warning", |status| {
            status.has_warning_for_subject("backend_pool_unresolved", "failing")
        });
        wait_until_served_by(&self.test_bed, FAILING_POOL_PORT, &["be1", "be2"]);
        before
    }
}

#[track_caller]
fn assert_sessions_alive(sessions: &mut [Session]) {
    let broken = sessions.iter_mut().map(Session::is_working).filter(|works| !works).count();
    assert_eq!(broken, 0, "of {} connections", sessions.len());
}

#[test]
fn pools_follow_dns_without_breaking_connections() {
    let mut site = DnsFixture::start();
    let mut sessions = site.populate_backend_pools();
    sessions.extend(site.change_dns_records());
    site.wait_for_status("the move of the named backend", |status| status.cluster.revision >= 2);
    assert_eq!(
        site.config_revision(),
        2,
        "only the apply and the move of the named backend create revisions"
    );

    site.assert_apply_changes_nothing(&site.document);
    let exported = site.test_bed.cluster.cli_expect_success("lb2", &["export"]).unwrap().stdout;
    assert!(exported.contains("backend_dns") && !exported.contains("dns-"), "{exported}");
    site.assert_apply_changes_nothing(&exported);
    site.test_bed.cluster.cli_expect_success("lb2", &["restore", "1"]).unwrap();
    assert_sessions_alive(&mut sessions);

    let withdrawn = format!("dns-{}-{ECHO_PORT}", site.host_addresses(&["be1"])[0]);
    let scaled = service_status(&site.test_bed, "lb2", "scaled");
    let backend = scaled["backends"].as_array().unwrap().iter().find(|b| b["name"] == withdrawn.as_str());
    assert!(backend.is_some_and(|b| b["discovered"] == true && b["withdrawn"] == true), "{scaled}");
    site.test_bed.backends.get_mut("be1").unwrap().kill();
    site.wait_for_status("its removal", |status| status.backend("scaled", &withdrawn).is_none());
    site.wait_for_status("the same address in another pool", |s| s.backend("failing", &withdrawn).is_some());
}

#[test]
#[ignore = "long"]
fn connections_survive_minutes_of_partial_dns_responses_and_a_failover() {
    let mut site = DnsFixture::start();
    let mut sessions = site.populate_backend_pools();
    let started = Instant::now();
    while started.elapsed() < Duration::from_secs(120) {
        assert_sessions_alive(&mut sessions);
        site.assert_apply_changes_nothing(&site.document);
        std::thread::sleep(Duration::from_secs(5));
    }
    let events = site.test_bed.cluster.cli_expect_success("lb2", &["events"]).unwrap().stdout;
    assert!(events.contains("added") && !events.contains("draining"), "{events}");
    assert_eq!(site.config_revision(), 1);

    site.test_bed.cluster.sigkill("lb1");
    site.test_bed.wait_for_owner_other_than("lb1");
    site.publish_dns_address_records("scaled.test", &["be1", "be2", "be3"]);
    wait_until_served_by(&site.test_bed, CHANGING_BACKEND_POOL_PORT, &["be1", "be2", "be3"]);
    wait_until_served_by(&site.test_bed, PARTIAL_DNS_POOL_SERVICE_PORT, &BACKEND_HOST_NAMES);
}
