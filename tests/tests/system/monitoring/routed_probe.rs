//! The standby probes a routed VIP through the router.

use std::process::Command;

use komainu_lab::Lab;
use komainu_lab::cluster::document::Group;
use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, ClusterConfigBuilder, Status, wait_for};
use komainu_lab::standard::{self, BACKEND_HTTP_PORT, HTTP_PORT};
use komainu_lab::topology::{SERVICE_SEGMENT, StandardTopology, addr};
use komainu_tests::bird::ROUTED_VIPS;
use komainu_tests::{LONG_LEASE_AND_ELECTION_TOML, TestBed, TestCpuDemand, with_tolerant_health_checks};
use serde_json::Value;

use super::{FAULT_DETECTION_TIMEOUT, wait_for_status_check};

fn routed_vip_config(lab: &Lab) -> ClusterConfigBuilder {
    config_with_announce_method(lab, "route")
}

fn config_with_announce_method(lab: &Lab, announce: &str) -> ClusterConfigBuilder {
    let group = Group {
        vips: ROUTED_VIPS.to_vec(),
        extra_toml: format!("announce = \"{announce}\""),
        ..standard::web_group(lab)
    };
    let service = |name, vip| {
        with_tolerant_health_checks(standard::standard_service(
            lab,
            name,
            vip,
            HTTP_PORT,
            "tcp",
            "nat",
            BACKEND_HTTP_PORT,
        ))
    };
    ClusterConfigBuilder::default()
        .with_group(group)
        .with_service(service("web", ROUTED_VIPS[0]))
        .with_service(service("web6", ROUTED_VIPS[1]))
}

fn wait_until_all_probes_succeed(bed: &TestBed) {
    wait_for("the probes to succeed", FAULT_DETECTION_TIMEOUT, || {
        let status: Value = bed.cluster.run_cli_and_parse_json("wit", &["status"]).unwrap();
        let results = status["services"].as_array().unwrap().iter().map(|s| (&s["answered"], &s["answer"]));
        let failed: Vec<_> = results.filter(|(answered, _)| **answered != true).collect();
        if failed.is_empty() { Ok(()) } else { Err(format!("{failed:?}")) }
    })
    .unwrap();
}

/// Adds or deletes the router's static routes to the VIPs through `owner`.
fn change_static_vip_routes(bed: &TestBed, action: &str, owner: &str) {
    let next_hops =
        [bed.host(owner).ipv4_address(SERVICE_SEGMENT), bed.host(owner).ipv6_address(SERVICE_SEGMENT)];
    for (vip, next_hop) in ROUTED_VIPS.iter().zip(next_hops) {
        let args = ["route", action, &vip.to_string(), "via", &next_hop.to_string()];
        assert!(
            bed.host("router").run_in_namespace(|| Command::new("ip").args(args).status()).unwrap().success()
        );
    }
}

/// HAProxy has an internal IPv6 address on the service interface. The standby must not use that
/// address as the source address when it probes a VIP.
fn proxy_addresses_are_not_interface_addresses(bed: &TestBed) {
    let lab = &bed.cluster.lab;
    let port = HTTP_PORT + 1;
    let proxied =
        standard::standard_service(lab, "proxied", ROUTED_VIPS[1], port, "tcp", "tcp", BACKEND_HTTP_PORT);
    bed.cluster
        .apply_config("lb1", &routed_vip_config(lab).with_service(with_tolerant_health_checks(proxied)))
        .unwrap();
    wait_until_all_probes_succeed(bed);
    for node in ["lb1", "lb2"] {
        let status: Value = bed.cluster.run_cli_and_parse_json(node, &["status"]).unwrap();
        let addresses = status["node"]["interfaces"][0]["addresses"].to_string();
        let own = bed.host(node).ipv6_address(SERVICE_SEGMENT).to_string();
        assert!(addresses.contains(&own) && !addresses.contains("fd6b:6f6d:6169:"), "{addresses}");
    }
}

/// When the router loses its routes to the VIPs, the VIPs must be reported as unreachable, even
/// though earlier connections succeeded.
fn change_to_arp_without_a_route_is_reported(bed: &TestBed, owner: &str) {
    change_static_vip_routes(bed, "del", owner);
    // Flush the standby's route cache, so that an earlier ICMP redirect does not make its probes
    // bypass the router.
    for family in ["-4", "-6"] {
        let flush = || Command::new("ip").args([family, "route", "flush", "cache"]).status();
        assert!(bed.host(&bed.other_balancer(owner)).run_in_namespace(flush).unwrap().success());
    }
    bed.cluster.apply_config("lb1", &config_with_announce_method(&bed.cluster.lab, "arp")).unwrap();
    let is_named = |s: &Status| s.has_warning_for_subject("vip_outside_network", &ROUTED_VIPS[0].to_string());
    bed.cluster
        .wait_for_status("wit", "a warning about the VIP", CLUSTER_STATE_WAIT_TIMEOUT, is_named)
        .unwrap();
    wait_for_status_check(bed, 2, "Check that the router has a route to the VIP", || ());
    change_static_vip_routes(bed, "add", owner);
    wait_until_all_probes_succeed(bed);
}

#[test]
fn routed_vip_without_a_route_on_the_router_is_reported_as_failing() {
    let mut bed = TestBed::new_stopped(
        TestCpuDemand::MostlyIdle,
        StandardTopology {
            has_remote_client: true,
            inside_segment_backend_count: 1,
            ..StandardTopology::default()
        },
    );
    // A stall of the test machine must not move the VIP group, because the router has static routes
    // to the current owner.
    bed.cluster
        .node_names()
        .iter()
        .for_each(|node| bed.cluster.append_node_config(node, LONG_LEASE_AND_ELECTION_TOML).unwrap());
    bed.form_cluster(routed_vip_config);
    wait_for_status_check(&bed, 2, "Check that the router has a route to the VIP", || ());

    let owner = bed.wait_for_owner();
    change_static_vip_routes(&bed, "add", &owner);
    wait_until_all_probes_succeed(&bed);
    proxy_addresses_are_not_interface_addresses(&bed);
    change_to_arp_without_a_route_is_reported(&bed, &owner);

    // A VIP in the subnet of the cluster network must raise a warning, because no client can reach
    // it there.
    let misplaced = addr::cluster_segment_addresses(addr::FIRST_SNAT_HOST_NUMBER)[0];
    let group = Group { name: "misplaced".to_owned(), vips: vec![misplaced], ..Group::default() };
    bed.cluster.apply_config("lb1", &routed_vip_config(&bed.cluster.lab).with_group(group)).unwrap();
    let is_named =
        |s: &Status| s.has_warning_for_subject("vip_on_unlisted_interface", &misplaced.to_string());
    bed.cluster
        .wait_for_status("wit", "a warning about the misplaced VIP", CLUSTER_STATE_WAIT_TIMEOUT, is_named)
        .unwrap();

    // Without a standby, the owner probes its own data path.
    let standby = bed.other_balancer(&owner);
    bed.cluster.terminate(&standby, CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
    wait_until_all_probes_succeed(&bed);
}
