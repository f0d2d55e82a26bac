//! Tests of the cases in which the replies deliberately differ from the kernel's routing, and of the
//! gateways. `tests/tests/data_path/routes.rs` compares everything else with the kernel.

use std::sync::Arc;

use super::*;
use crate::netlink::{AttachedXdpMode, Link, PolicyRouting, Route, Routes, Rule, RuleAction};
use crate::plan::LocalDelivery;

const SERVICE: u32 = 1;
const DMZ: u32 = 2;
const UNLISTED: u32 = 3;
const IFINDEXES: [Option<u32>; 2] = [Some(SERVICE), Some(DMZ)];
const CLIENT: &str = "203.0.113.7";

fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

fn via(ifindex: u32, gateway: &str) -> RouteTarget {
    RouteTarget::Gateway { ifindex, address: ip(gateway) }
}

fn default_route(via: RouteTarget) -> Route {
    Route { network: ip("0.0.0.0"), prefix_len: 0, metric: 0, via }
}

/// Returns a host with a DMZ, whose rule `from 10.79.0.0/24` selects a table with `routes`.
fn host_with_table(routes: &[Route]) -> NetworkSnapshot {
    let link = |index| Link {
        index,
        name: format!("eth{index}"),
        mac: None,
        is_ethernet: true,
        admin_up: true,
        carrier: true,
        mtu: 1500,
        gro_max_len: 0,
        xdp_state: AttachedXdpMode::None,
        is_in_vrf: false,
    };
    let rule = Rule {
        priority: 100,
        is_ipv4: true,
        source: Some(Prefix::new(ip("10.79.0.0"), 24)),
        destination: None,
        needs_interface: false,
        needs_mark: false,
        per_packet_selector: None,
        is_inverted: false,
        action: RuleAction::Lookup { table: 100, suppressed_prefix_len: None },
    };
    let tables = HashMap::from([(100, Routes::new(routes.iter().copied()))]);
    NetworkSnapshot {
        links: Arc::new([SERVICE, DMZ, UNLISTED].map(link).into()),
        addresses: Arc::new(vec![
            (SERVICE, ip("192.0.2.2"), 24),
            (DMZ, ip("10.79.0.2"), 24),
            (DMZ, ip("fd00:79::2"), 64),
        ]),
        routes: Arc::new(Routes::new([default_route(via(SERVICE, "192.0.2.1"))])),
        policy_routing: Arc::new(PolicyRouting { rules: vec![rule], tables, ..PolicyRouting::default() }),
        ..NetworkSnapshot::default()
    }
}

fn group(vips: &[&str], gateways: &[&str]) -> GroupPlan {
    GroupPlan {
        id: 1,
        name: "dmz".to_owned(),
        vips: vips.iter().map(|vip| ip(vip)).collect(),
        inside_vips: Vec::new(),
        snat_addresses: Vec::new(),
        gateways: gateways.iter().map(|gateway| ip(gateway)).collect(),
        backend_addresses: Vec::new(),
        all_active: false,
        local_delivery: None,
    }
}

fn routes_of_dmz_vip(host: &NetworkSnapshot) -> ReplyRoutes {
    ReplyRoutes::new(&[group(&["10.79.0.100"], &[])], host, &IFINDEXES)
}

fn problems(routes: &ReplyRoutes) -> Vec<String> {
    routes.groups().flat_map(|group| &group.problems).map(|(_, problem)| problem.to_string()).collect()
}

#[test]
fn each_vip_uses_the_gateway_of_its_subnet_instead_of_a_rule() {
    let vips = ["192.0.2.100", "10.79.0.100", "fd00:79::100", "198.51.100.100", "10.80.0.100"];
    let prefix_lens = vec![(ip("10.80.0.100"), 24)];
    let group = GroupPlan {
        local_delivery: Some(LocalDelivery { all_ports_and_protocols: true, ports: Vec::new(), prefix_lens }),
        ..group(&vips, &["10.99.0.1", "10.79.0.2", "10.79.0.1", "fe80::1", "10.80.0.1"])
    };
    let routes =
        ReplyRoutes::new(&[group], &host_with_table(&[default_route(via(DMZ, "10.79.0.9"))]), &IFINDEXES);
    for (vip, client, expected) in [
        ("192.0.2.100", CLIENT, via(SERVICE, "192.0.2.1")),
        ("10.79.0.100", CLIENT, via(DMZ, "10.79.0.1")),
        ("10.79.0.100", "192.0.2.7", via(DMZ, "10.79.0.1")),
        ("10.79.0.100", "10.79.0.7", RouteTarget::OnLink { ifindex: DMZ }),
        ("fd00:79::100", "2001:db8::7", via(DMZ, "fe80::1")),
        ("198.51.100.100", CLIENT, via(DMZ, "10.79.0.1")),
        ("10.80.0.100", CLIENT, via(SERVICE, "10.80.0.1")),
    ] {
        assert_eq!(routes.route(ip(vip), ip(client)), Some(expected), "from {vip} to {client}");
        assert_eq!(routes.has_own_default_route(ip(vip)), vip != "192.0.2.100", "{vip}");
    }
    assert_eq!(routes.group(1).unwrap().unused_gateways, [ip("10.99.0.1"), ip("10.79.0.2")]);
}

#[test]
fn inside_vip_takes_no_link_local_gateway() {
    let local = LocalDelivery { all_ports_and_protocols: true, ports: Vec::new(), prefix_lens: Vec::new() };
    let group = GroupPlan {
        local_delivery: Some(local),
        inside_vips: vec![ip("fd00:79::100")],
        ..group(&["2001:db8::100"], &["fe80::1"])
    };
    let routes = ReplyRoutes::new(&[group], &host_with_table(&[]), &IFINDEXES);
    let users: Vec<IpAddr> = routes.group(1).unwrap().gateways.iter().map(|(vip, _)| *vip).collect();
    assert_eq!(users, [ip("2001:db8::100")]);
}

#[test]
fn neighbours_of_the_vip_are_reached_directly_although_the_table_has_only_a_default_route() {
    let routes = routes_of_dmz_vip(&host_with_table(&[default_route(via(DMZ, "10.79.0.1"))]));
    assert_eq!(routes.route(ip("10.79.0.100"), ip(CLIENT)), Some(via(DMZ, "10.79.0.1")));
    assert_eq!(routes.route(ip("10.79.0.100"), ip("10.79.0.7")), Some(RouteTarget::OnLink { ifindex: DMZ }));
    assert_eq!(routes.policies()[0].routes.len(), 2, "the main table must not be copied");
    assert_eq!(problems(&routes), [""; 0]);
}

#[test]
fn route_through_an_unlisted_interface_is_reported_and_the_main_table_is_used() {
    let routes =
        routes_of_dmz_vip(&host_with_table(&[default_route(RouteTarget::OnLink { ifindex: UNLISTED })]));
    assert_eq!(routes.route(ip("10.79.0.100"), ip(CLIENT)), Some(via(SERVICE, "192.0.2.1")));
    assert!(routes.policies()[0].routes.contains(&(Prefix::new(ip(CLIENT), 0), via(SERVICE, "192.0.2.1"))));
    assert!(problems(&routes)[0].contains("table 100 has a route through eth3"));
}

#[test]
fn table_without_a_route_for_the_client_falls_through_to_the_main_table() {
    let offices = Route { network: ip("10.8.0.0"), prefix_len: 16, ..default_route(via(DMZ, "10.79.0.1")) };
    let routes = routes_of_dmz_vip(&host_with_table(&[offices]));
    assert_eq!(routes.route(ip("10.79.0.100"), ip("10.8.0.7")), Some(via(DMZ, "10.79.0.1")));
    assert_eq!(routes.route(ip("10.79.0.100"), ip(CLIENT)), Some(via(SERVICE, "192.0.2.1")));
    assert_eq!(problems(&routes), [""; 0]);
}

#[test]
fn rule_that_discards_replies_is_followed_and_reported_if_it_affects_the_default_route() {
    let blocked = Prefix::new(ip(CLIENT), 24);
    for (destination, expected) in
        [(None, vec![ReplyRouteProblem::DiscardedDefaultRoute]), (Some(blocked), vec![])]
    {
        let mut host = host_with_table(&[]);
        let rules = &mut Arc::make_mut(&mut host.policy_routing).rules;
        rules.push(Rule { priority: 101, destination, action: RuleAction::Reject, ..rules[0] });
        let routes = routes_of_dmz_vip(&host);
        assert_eq!(routes.route(ip("10.79.0.100"), ip(CLIENT)), Some(RouteTarget::Unreachable));
        assert_eq!(problems(&routes), Vec::from_iter(expected.iter().map(ToString::to_string)));
        let without_vips = find_problems_in_subnets(&host, &IFINDEXES);
        assert_eq!(Vec::from_iter(without_vips.into_iter().map(|(_, problem)| problem)), expected);
    }
}

#[test]
fn vrf_and_source_specific_route_are_reported() {
    let mut host = host_with_table(&[]);
    let route = (crate::netlink::MAIN_TABLE_ID, Prefix::new(ip("fd00:79::"), 64));
    Arc::make_mut(&mut host.policy_routing).source_specific_routes.push(route);
    let routes = ReplyRoutes::new(&[group(&["10.79.0.100", "fd00:79::100"], &[])], &host, &IFINDEXES);
    assert!(matches!(&problems(&routes)[..], [only] if only.contains("fd00:79::/64")));

    Arc::make_mut(&mut host.links)[1].is_in_vrf = true;
    assert!(problems(&routes_of_dmz_vip(&host))[0].contains("eth2 belongs to a VRF"));
    let vrf = ReplyRouteProblem::Vrf { interface: "eth2".to_owned() };
    assert_eq!(find_problems_in_subnets(&host, &IFINDEXES), [(Prefix::new(ip("10.79.0.0"), 24), vrf)]);
}

#[test]
fn table_that_is_too_large_for_the_ebpf_program_is_still_followed() {
    let route = |n| Route {
        network: std::net::Ipv4Addr::from_bits(0x6400_0000 + n as u32).into(),
        prefix_len: 32,
        ..default_route(via(DMZ, "10.79.0.1"))
    };
    let routes = routes_of_dmz_vip(&host_with_table(&Vec::from_iter((0..=MAX_LISTED_ROUTES).map(route))));
    assert_eq!(routes.policies()[0].routes, []);
    assert_eq!(routes.route(ip("10.79.0.100"), ip("100.0.0.7")), Some(via(DMZ, "10.79.0.1")));
}

#[test]
fn rule_for_a_mark_is_reported_only_if_it_leads_to_the_network_of_the_vip() {
    let tunnel = RouteTarget::OnLink { ifindex: UNLISTED };
    for (target, vip, is_reported) in [
        (via(DMZ, "10.79.0.1"), "10.79.0.100", true),
        (via(DMZ, "10.79.0.1"), "192.0.2.100", false),
        (via(SERVICE, "192.0.2.9"), "192.0.2.100", false),
        (tunnel, "10.79.0.100", false),
    ] {
        let mut host = host_with_table(&[default_route(target)]);
        let rule = &mut Arc::make_mut(&mut host.policy_routing).rules[0];
        (rule.source, rule.needs_mark) = (None, true);
        let routes = ReplyRoutes::new(&[group(&[vip], &[])], &host, &IFINDEXES);
        assert_eq!(
            problems(&routes).concat().contains("rule 100 uses fwmark"),
            is_reported,
            "{target:?} {vip}"
        );
        assert_eq!(routes.route(ip(vip), ip(CLIENT)), Some(via(SERVICE, "192.0.2.1")));
    }
}

#[test]
fn empty_table_is_reported_only_if_the_replies_leave_through_another_network() {
    let emptied = |host: &NetworkSnapshot| routes_of_dmz_vip(host).emptied_table(ip("10.79.0.100"));
    let own_gateway = [default_route(via(DMZ, "10.79.0.1"))];
    assert_eq!(emptied(&host_with_table(&own_gateway)), None);
    let mut host = host_with_table(&[]);
    assert_eq!(emptied(&host), Some(100));
    host.routes = Arc::new(Routes::new(own_gateway));
    assert_eq!(emptied(&host), None);
}
