//! Balanced services on a VIP with and without local delivery, clients on the owner, and backends on
//! the loopback address.

use std::net::SocketAddr;

use komainu_lab::Lab;
use komainu_lab::cluster::document::{Group, Service};
use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, ClusterConfigBuilder, wait_for};
use komainu_lab::standard::{self, BACKEND_HTTP_PORT, HTTP_PORT};
use komainu_lab::topology::{RouteSpec, SERVICE_SEGMENT, StandardTopology};
use komainu_lab::traffic::ping::ping;
use komainu_lab::traffic::server::{ListenSpec, Server};
use komainu_tests::{TestBed, TestCpuDemand, vip, with_tolerant_health_checks};

use super::fixture::{
    BALANCER_NAMES, CLIENT_ATTEMPT_TIMEOUT, switch_over, vips, wait_for_address_holder, wait_for_http,
};
use super::programs::{LOOPBACK_ADDRESSES, WILDCARD_ADDRESSES};

/// For each service: its port, its mode, whether its backend is the loopback address, and the
/// address families in which it exists.
const TEST_SERVICE_SPECS: [(u16, &str, bool, &[usize]); 5] = [
    (8081, "nat", false, &[0, 1]),
    (8082, "http", false, &[0, 1]),
    (8083, "nat", true, &[0]),
    (8084, "http", true, &[0, 1]),
    (8085, "tcp", true, &[0, 1]),
];

pub fn services_share_a_vip_with_local_delivery() {
    let topology = StandardTopology { service_segment_backend_count: 1, ..StandardTopology::default() };
    let mut bed = TestBed::new_stopped(TestCpuDemand::Shared, topology);
    let _servers = BALANCER_NAMES.map(|node| {
        let loopback = LOOPBACK_ADDRESSES.map(|ip| ListenSpec::Http(SocketAddr::new(ip, BACKEND_HTTP_PORT)));
        // Listen on wildcard sockets, which must not take traffic away from the load-balanced
        // services on the same ports. An IPv6 wildcard socket also accepts IPv4.
        let wildcard = [HTTP_PORT, TEST_SERVICE_SPECS[0].0, TEST_SERVICE_SPECS[1].0]
            .map(|port| ListenSpec::Http(SocketAddr::new(WILDCARD_ADDRESSES[1], port)));
        [
            Server::start(bed.host(node), &format!("{node}-loopback"), &loopback).unwrap(),
            Server::start(bed.host(node), node, &wildcard).unwrap(),
        ]
    });
    let first_owner = bed.form_cluster(|lab| build_cluster_config(lab, ""));
    assert_services_are_reachable(&bed, &first_owner);

    bed.cluster.apply_config("lb1", &build_cluster_config(&bed.cluster.lab, "local = true")).unwrap();
    assert_services_and_local_port_are_reachable(&bed, &first_owner);

    let owner = bed.other_balancer(&first_owner);
    switch_over(&bed, &owner);
    assert_services_and_local_port_are_reachable(&bed, &owner);

    bed.cluster.apply_config("lb1", &build_cluster_config(&bed.cluster.lab, "")).unwrap();
    wait_for_address_holder(&bed, None, &vips());
    assert_services_are_reachable(&bed, &owner);
    assert_balancer_routes_icmp(&bed, &owner);
}

/// Asserts that a balancer with proxied services routes ICMP between other hosts.
fn assert_balancer_routes_icmp(bed: &TestBed, node: &str) {
    let (router, target) = (bed.host(node), bed.host("be1").ipv4_address(SERVICE_SEGMENT));
    router.set_sysctl("ipv4/ip_forward", "1").unwrap();
    let route = RouteSpec { destination: (target, 32), via: router.ipv4_address(SERVICE_SEGMENT) };
    bed.client().add_route(route).unwrap();
    wait_for(&format!("an echo reply through {node}"), CLUSTER_STATE_WAIT_TIMEOUT, || {
        bed.client()
            .run_in_namespace(|| ping(target, 1, 56, CLIENT_ATTEMPT_TIMEOUT))
            .map_err(|e| e.to_string())
    })
    .unwrap();
}

fn build_cluster_config(lab: &Lab, group_keys: &str) -> ClusterConfigBuilder {
    let group = Group { extra_toml: group_keys.to_owned(), ..standard::web_group(lab) };
    let mut document = ClusterConfigBuilder::default().with_group(group);
    for (port, mode, is_loopback, families) in TEST_SERVICE_SPECS {
        for &family in families {
            let name = format!("{mode}-{port}-{family}");
            let mut service =
                standard::standard_service(lab, &name, vip(family), port, "tcp", mode, BACKEND_HTTP_PORT);
            if is_loopback {
                let backend =
                    ("here".to_owned(), SocketAddr::new(LOOPBACK_ADDRESSES[family], BACKEND_HTTP_PORT));
                service = Service { backends: vec![backend], ..service };
            }
            document = document.with_service(with_tolerant_health_checks(service));
        }
    }
    document
}

/// Asserts that a client and both balancers reach every service. A loopback backend must be the one
/// on `owner`.
fn assert_services_are_reachable(bed: &TestBed, owner: &str) {
    bed.cluster.wait_for_all_backends_up(CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
    for client in ["client", "lb1", "lb2"] {
        for (port, _, is_loopback, families) in TEST_SERVICE_SPECS {
            let expected = if is_loopback { format!("{owner}-loopback") } else { "be1".to_owned() };
            for &family in families {
                wait_for_http(bed, client, SocketAddr::new(vip(family), port), "/", &expected);
            }
        }
    }
}

fn assert_services_and_local_port_are_reachable(bed: &TestBed, owner: &str) {
    wait_for_address_holder(bed, Some(owner), &vips());
    for client in ["client", "lb1", "lb2"] {
        for ip in vips() {
            wait_for_http(bed, client, SocketAddr::new(ip, HTTP_PORT), "/", owner);
        }
    }
    assert_services_are_reachable(bed, owner);
}
