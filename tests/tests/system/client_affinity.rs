//! Which backend and which SNAT address the connections of one client get.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use komainu_lab::cluster::document::Service;
use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, ClusterConfigBuilder, wait_for};
use komainu_lab::standard::{self, BACKEND_HTTP_PORT};
use komainu_lab::topology::{SERVICE_SEGMENT, StandardTopology, addr};
use komainu_lab::traffic::http::get;
use komainu_tests::kit::{Client, Request};
use komainu_tests::{RESPONSE_TIMEOUT, TestBed, TestCpuDemand, vip, with_tolerant_health_checks};

const FIRST_CLIENT_HOST_NUMBER: u8 = 200;
const FIRST_PORT: u16 = 8000;
const PERSISTENCE_TOML: &str = "persistence_ms = 1800000";

/// Starts a cluster with two SNAT addresses in each family. Each element of `settings` gives one
/// `nat` service in each family, on consecutive ports.
fn start_cluster(settings: &[&str]) -> TestBed {
    TestBed::start(TestCpuDemand::MostlyIdle, StandardTopology::default(), |lab| {
        let mut group = standard::web_group(lab);
        group.snat_addresses.extend(addr::service_segment_addresses(addr::FIRST_SNAT_HOST_NUMBER + 1));
        let mut document = ClusterConfigBuilder::default().with_group(group);
        for (port, keys) in (FIRST_PORT..).zip(settings) {
            for family in 0..2 {
                let name = format!("web-{port}-{family}");
                document = document.with_service(with_tolerant_health_checks(Service {
                    extra_toml: (*keys).to_owned(),
                    ..standard::standard_service(
                        lab,
                        &name,
                        vip(family),
                        port,
                        "tcp",
                        "nat",
                        BACKEND_HTTP_PORT,
                    )
                }));
            }
        }
        document
    })
}

/// Adds `count` addresses to the client host, and waits until the first service works.
fn add_clients(bed: &TestBed, family: usize, count: u8) -> Vec<IpAddr> {
    wait_for("a response", CLUSTER_STATE_WAIT_TIMEOUT, || {
        let response =
            bed.client().run_in_namespace(|| get((vip(family), FIRST_PORT).into(), "/", RESPONSE_TIMEOUT));
        response.map_err(|e| e.to_string())
    })
    .unwrap();
    let add = |number| {
        let address = addr::service_segment_addresses(FIRST_CLIENT_HOST_NUMBER + number)[family];
        bed.client().add_address(SERVICE_SEGMENT, address, [24, 64][family]).unwrap();
        address
    };
    (0..count).map(add).collect()
}

/// Makes one request from `client`. Returns the backend's name and the source address that it saw.
fn request_from(bed: &TestBed, client: IpAddr, target: SocketAddr) -> (String, IpAddr) {
    let response =
        Client::new(target).on(bed.client()).source(client).send(Request::get("/whoami")).unwrap().text();
    let words: Vec<&str> = response.split(' ').collect();
    (words[0].to_owned(), words[1].parse::<SocketAddr>().unwrap().ip())
}

#[test]
fn least_conn_spreads_the_persistent_clients_of_a_quiet_service() {
    let bed = start_cluster(&[&format!("scheduler = \"least_conn\"\n{PERSISTENCE_TOML}")]);
    let target = SocketAddr::new(vip(0), FIRST_PORT);
    // The data path learns that a backend is up shortly after `status` does, so use new clients until
    // the last backend has been chosen.
    let mut clients = add_clients(&bed, 0, 54).into_iter();
    let mut next_backend = || request_from(&bed, clients.next().expect("be3 is never chosen"), target).0;
    while next_backend() != "be3" {}
    let mut counts: BTreeMap<String, u32> = BTreeMap::new();
    let owner = bed.wait_for_owner();
    for _ in 0..30 {
        wait_for("a quiet service", CLUSTER_STATE_WAIT_TIMEOUT, || {
            let flows = bed.cluster.cli_expect_success(&owner, &["flows"]).unwrap().stdout;
            flows.lines().skip(1).all(|flow| flow.contains("closing")).then_some(()).ok_or(flows)
        })
        .unwrap();
        *counts.entry(next_backend()).or_default() += 1;
    }
    // A connection of the VIP probe takes its backend out of one turn.
    assert!(counts.len() == 3 && counts.values().all(|count| *count >= 7), "{counts:?}");
}

#[test]
fn client_keeps_its_snat_address_with_source_ip_or_persistence() {
    // The eBPF program creates the flows of the first service, and the engine those of the others.
    let settings =
        ["scheduler = \"source_ip\"", PERSISTENCE_TOML, "scheduler = \"source_ip\"\nclient_rate = 1000"];
    let bed = start_cluster(&settings);
    for family in 0..2 {
        let mut used = BTreeSet::new();
        for client in add_clients(&bed, family, 8) {
            let ports = (FIRST_PORT..).take(settings.len()).flat_map(|port| [port; 4]);
            let sources: BTreeSet<IpAddr> =
                ports.map(|port| request_from(&bed, client, SocketAddr::new(vip(family), port)).1).collect();
            assert_eq!(sources.len(), 1, "{client} came from {sources:?}");
            used.extend(sources);
        }
        assert_eq!(used.len(), 2, "all clients came from {used:?}");
    }
}
