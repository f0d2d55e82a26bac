use super::*;
use crate::plan::BackendPlan;

fn parse_ip(s: &str) -> IpAddr {
    s.parse().unwrap()
}

fn test_group_plan(id: u32) -> GroupPlan {
    GroupPlan {
        id,
        name: format!("g{id}"),
        vips: vec![parse_ip("192.0.2.100"), parse_ip("2001:db8::100")],
        inside_vips: vec![parse_ip("10.0.0.1")],
        snat_addresses: vec![parse_ip("192.0.2.101")],
        gateways: Vec::new(),
        backend_addresses: Vec::new(),
        all_active: false,
        local_delivery: None,
    }
}

fn test_backend_plan(id: u32, address: &str) -> BackendPlan {
    BackendPlan {
        id,
        name: format!("be{id}"),
        address: parse_ip(address),
        port: 80,
        weight: 1,
        previous_maglev_weight: 1,
        alive: true,
        dead_policy: None,
        hashed_address: None,
        is_removed_from_config: false,
    }
}

fn test_service_plan(id: u32, port: u16) -> ServicePlan {
    ServicePlan {
        id,
        name: format!("s{id}"),
        group_id: 1,
        vip: parse_ip("192.0.2.100"),
        port,
        last_port: None,
        protocol: Protocol::Tcp,
        mode: Mode::NatTransparent,
        scheduler: Scheduler::Maglev,
        dead_backend_policy: DeadBackendPolicy::Reset,
        track_udp: true,
        track_tcp: false,
        persistence: None,
        tcp_idle_timeout: Duration::from_secs(900),
        udp_idle_timeout: Duration::from_secs(60),
        backends: vec![test_backend_plan(1, "10.0.0.11"), test_backend_plan(2, "10.0.0.12")],
        client_rules: Vec::new(),
        client_lists: Vec::new(),
        shared_rate_limit: None,
        maintenance_clients: None,
        blocked_clients: Default::default(),
        has_udp_sessions: false,
        client_rate_limit: 0,
        unlimited_clients: Vec::new(),
        passive_checks: false,
        always_look_up_flows: false,
        maglev_keyed_by_address: (false, false),
    }
}

pub(crate) fn test_forwarding_plan() -> ForwardingPlan {
    ForwardingPlan { revision: 3, groups: vec![test_group_plan(1)], services: vec![test_service_plan(1, 80)] }
}

fn compile_error_for_modified_plan(change: impl FnOnce(&mut ForwardingPlan)) -> String {
    let mut plan = test_forwarding_plan();
    change(&mut plan);
    ForwardingTables::compile(plan, None).unwrap_err().to_string()
}

#[test]
fn lookups_find_addresses_services_and_backends() {
    let tables = ForwardingTables::compile(test_forwarding_plan(), None).unwrap();
    assert_eq!(tables.revision(), 3);
    assert_eq!(tables.find_service(parse_ip("192.0.2.100"), 80, Protocol::Tcp), Some(0));
    assert_eq!(tables.find_service(parse_ip("192.0.2.100"), 80, Protocol::Udp), None);
    assert_eq!(tables.find_transparent_nat_backend(parse_ip("10.0.0.12"), 80, Protocol::Tcp), Some((0, 1)));
    assert!(
        tables.is_transparent_backend(parse_ip("10.0.0.11"))
            && !tables.is_transparent_backend(parse_ip("10.0.0.13"))
    );
    assert_eq!(tables.services()[0].icmp_source_towards_backends, parse_ip("10.0.0.1"));
    assert!(tables.address_roles(parse_ip("192.0.2.100")).unwrap().is_vip);
    assert!(tables.address_roles(parse_ip("192.0.2.102")).is_none());
}

#[test]
fn invalid_plans_are_rejected_with_a_specific_reason() {
    let cases: [(&str, String); 9] = [
        (
            "snat",
            compile_error_for_modified_plan(|p| {
                p.services[0].mode = Mode::Nat;
                p.groups[0].snat_addresses.clear();
            }),
        ),
        (
            "same address, port",
            compile_error_for_modified_plan(|p| p.services.push(test_service_plan(2, 80))),
        ),
        (
            "cannot be distinguished",
            compile_error_for_modified_plan(|p| p.services.push(test_service_plan(2, 81))),
        ),
        (
            "same family",
            compile_error_for_modified_plan(|p| p.services[0].backends[0].address = parse_ip("2001:db8::1")),
        ),
        (
            "not a VIP of the service's group",
            compile_error_for_modified_plan(|p| p.services[0].vip = parse_ip("192.0.2.7")),
        ),
        ("no VIP group has this ID", compile_error_for_modified_plan(|p| p.services[0].group_id = 2)),
        (
            "does not rewrite ports",
            compile_error_for_modified_plan(|p| {
                p.services[0].mode = Mode::Dsr;
                p.services[0].backends[0].port = 8080;
            }),
        ),
        (
            "lease cell",
            compile_error_for_modified_plan(|p| {
                p.groups.push(GroupPlan {
                    vips: vec![],
                    inside_vips: vec![],
                    snat_addresses: vec![],
                    ..test_group_plan(1 + MAX_GROUPS as u32)
                })
            }),
        ),
        (
            "cannot be used as a backend",
            compile_error_for_modified_plan(|p| p.services[0].backends[0].address = parse_ip("192.0.2.101")),
        ),
    ];
    for (part, message) in cases {
        assert!(message.contains(part), "{message}");
    }
}

/// Returns a port-range service whose backends receive each packet on its original destination
/// port.
fn port_range_service(id: u32, port: u16, last: u16) -> ServicePlan {
    let mut service = ServicePlan { last_port: Some(last), ..test_service_plan(id, port) };
    service.backends.iter_mut().for_each(|b| b.port = 0);
    service
}

#[test]
fn single_port_takes_precedence_and_then_the_smallest_range() {
    let services =
        vec![test_service_plan(1, 80), port_range_service(2, 1, 65535), port_range_service(3, 5000, 5999)];
    let tables =
        ForwardingTables::compile(ForwardingPlan { services, ..test_forwarding_plan() }, None).unwrap();
    for (port, index) in [(80, 0), (81, 1), (4999, 1), (5000, 2), (5999, 2), (6000, 1), (65535, 1)] {
        assert_eq!(tables.find_service(parse_ip("192.0.2.100"), port, Protocol::Tcp), Some(index), "{port}");
        assert_eq!(
            tables.find_transparent_nat_backend(parse_ip("10.0.0.12"), port, Protocol::Tcp),
            Some((index, 1)),
            "{port}"
        );
    }
    assert_eq!(tables.find_service(parse_ip("192.0.2.100"), 5000, Protocol::Udp), None);
    assert_eq!(tables.find_service(parse_ip("192.0.2.100"), 0, Protocol::Tcp), None);
}

#[test]
fn conflicting_port_ranges_are_rejected() {
    let with = |services: Vec<ServicePlan>| compile_error_for_modified_plan(|p| p.services.extend(services));
    let elsewhere = |service: ServicePlan| {
        compile_error_for_modified_plan(|p| {
            p.groups[0].vips.push(parse_ip("192.0.2.103"));
            p.services.extend([
                port_range_service(2, 5000, 5999),
                ServicePlan { vip: parse_ip("192.0.2.103"), ..service },
            ]);
        })
    };
    let dsr = |mut service: ServicePlan| {
        service.mode = Mode::Dsr;
        service.backends[0].port = 80;
        service
    };
    let answering_from = |port: u16| {
        let mut service = test_service_plan(3, 7000);
        service.backends.iter_mut().for_each(|b| b.port = port);
        service
    };
    for (part, message) in [
        (
            "equals or partly overlaps",
            with(vec![port_range_service(2, 5000, 5999), port_range_service(3, 5000, 5999)]),
        ),
        (
            "equals or partly overlaps",
            with(vec![port_range_service(2, 5000, 5999), port_range_service(3, 5999, 6001)]),
        ),
        ("above the first port 90", with(vec![port_range_service(2, 90, 90)])),
        ("only mode nat", with(vec![dsr(port_range_service(2, 90, 99))])),
        ("cannot be distinguished", elsewhere(port_range_service(3, 5500, 5600))),
        ("cannot be distinguished", elsewhere(answering_from(5500))),
        // The single-port service on port 80 already uses this backend's port 80.
        ("cannot be distinguished", elsewhere(port_range_service(3, 70, 90))),
    ] {
        assert!(message.contains(part), "{part}: {message}");
    }
}

#[test]
fn previous_table_becomes_the_base_table_after_a_change() {
    let settled = ForwardingTables::compile(test_forwarding_plan(), None).unwrap();
    assert!(!settled.services()[0].is_in_maglev_transition());

    let mut drained = test_forwarding_plan();
    drained.services[0].backends[1].weight = 0;
    let moving = ForwardingTables::compile(drained, Some(&settled)).unwrap();
    let service = &moving.services()[0];
    assert!(service.is_in_maglev_transition());
    assert!(
        Arc::ptr_eq(
            service.previous_maglev_table.as_ref().unwrap(),
            &settled.services()[0].current_maglev_table
        ),
        "the previous Maglev table must be reused"
    );
    for hash in (0..u32::MAX).step_by(1 << 20) {
        let slot = service.backends_for_hash(hash);
        assert_eq!(slot.current_backend, Some(0));
        assert_eq!(
            slot.previous_table_backend,
            settled.services()[0].backends_for_hash(hash).current_backend
        );
    }
}

/// A client that uses HTTP on one port and HTTPS on another must reach the backend that holds its
/// session.
#[test]
fn services_with_the_same_backends_share_a_maglev_table_keyed_by_address() {
    let of = |id: u32, port: u16, by_address| {
        let backends = [14, 12, 13, 11].iter().zip(0..);
        let backend = |(host, n): (&u32, u32)| BackendPlan {
            port: 8000 + port,
            ..test_backend_plan(10 * id + n, &format!("10.0.0.{host}"))
        };
        let mut service = ServicePlan {
            scheduler: Scheduler::SourceIp,
            maglev_keyed_by_address: (by_address, by_address),
            backends: backends.map(backend).collect(),
            ..test_service_plan(id, port)
        };
        service.backends.rotate_left(id as usize % 4);
        service
    };
    let alike = |by_address| {
        let services = vec![of(1, 80, by_address), of(2, 443, by_address)];
        let tables =
            ForwardingTables::compile(ForwardingPlan { services, ..test_forwarding_plan() }, None).unwrap();
        let server = |service: &Service, client: SocketAddr| {
            let slot = service.backends_for_hash(service.maglev_hash(client, service.port));
            assert_eq!(slot.current_backend, slot.previous_table_backend);
            service.backends[usize::from(slot.current_backend.unwrap())].address
        };
        let clients = (0..200).map(|n| SocketAddr::new(parse_ip(&format!("198.51.100.{n}")), 1000 + n));
        clients
            .filter(|client| tables.services().iter().map(|s| server(s, *client)).is_sorted_by(|a, b| a == b))
            .count()
    };
    assert_eq!(alike(true), 200);
    assert!(alike(false) < 100, "tables built from backend IDs must differ");
    // Two ports on one address are two separate backends.
    let mut two = of(1, 80, true).backends;
    two[1].address = two[0].address;
    let ids: HashSet<u32> =
        weighted_backends_for_maglev(&two, true, |b| b.weight).iter().map(|m| m.id).collect();
    assert_eq!(ids.len(), 4);
}

#[test]
fn address_is_answered_on_the_port_of_its_network() {
    let tables = ForwardingTables::compile(test_forwarding_plan(), None).unwrap();
    let service = [(parse_ip("192.0.2.1"), 24)];
    let inside = [(parse_ip("10.0.0.2"), 24)];
    let port = |address: &str| {
        let networks: [&[(IpAddr, u8)]; 2] = [&service, &inside];
        tables
            .address_roles(parse_ip(address))
            .unwrap()
            .arp_reply_interface(parse_ip(address), |port| networks.get(port.index()).copied())
    };
    assert_eq!(port("192.0.2.100"), Some(Port::SERVICE));
    assert_eq!(port("10.0.0.1"), Some(Port::INSIDE));
    assert_eq!(port("192.0.2.101"), Some(Port::SERVICE), "a SNAT address belongs to the port on its network");
    let owned = tables.address_roles(parse_ip("10.0.0.1")).unwrap();
    let alone = |port| (port == Port::SERVICE).then_some(&service[..]);
    assert_eq!(
        owned.arp_reply_interface(parse_ip("10.0.0.1"), alone),
        Some(Port::SERVICE),
        "a node without an inside port uses the service port"
    );
}

#[test]
fn address_belongs_to_the_inside_network_that_contains_it() {
    let inside_vips = ["10.1.0.1", "10.2.0.1", "10.9.0.1"];
    let snat = ["10.1.0.5", "10.2.0.5", "192.0.2.5", "10.9.0.5"];
    let mut plan = test_forwarding_plan();
    plan.groups[0].inside_vips = inside_vips.map(parse_ip).to_vec();
    plan.groups[0].snat_addresses = snat.map(parse_ip).to_vec();
    let tables = ForwardingTables::compile(plan, None).unwrap();
    let networks = [
        vec![(parse_ip("192.0.2.1"), 24)],
        vec![(parse_ip("10.1.0.2"), 16)],
        // This interface has no address at the moment, as during renumbering.
        vec![],
        // The service interface's /13 network also contains the first inside network.
        vec![(parse_ip("10.0.0.2"), 13), (parse_ip("10.2.0.2"), 16)],
    ];
    let addresses = |port: Port| networks.get(port.index()).map(Vec::as_slice);
    let port = |address: &str| {
        tables.address_roles(parse_ip(address)).unwrap().arp_reply_interface(parse_ip(address), addresses)
    };
    assert_eq!(port("192.0.2.100"), Some(Port::SERVICE));
    assert_eq!(inside_vips.map(port), [Some(Port::INSIDE), Some(Port::ALL[3]), None]);
    // The first SNAT address is in two networks, so the node answers for it on every interface.
    assert_eq!(snat.map(port), [None, Some(Port::ALL[3]), Some(Port::SERVICE), None]);
}

#[test]
fn address_of_any_role_belongs_to_the_interface_whose_subnet_contains_it() {
    let ipv4 = |network: u8, host: u8| IpAddr::from([10, 0, network, host]);
    let ipv6 = |network: u8, host: u8| IpAddr::from([0xfd00, network.into(), 0, 0, 0, 0, 0, host.into()]);
    let link_local: IpAddr = "fe80::1".parse().unwrap();
    for count in 1..=3 {
        let subnets: Vec<_> = (0..count).map(|n| vec![(ipv4(n, 2), 24), (ipv6(n, 2), 64)]).collect();
        for network in 0..count {
            let group = GroupPlan {
                vips: vec![ipv4(network, 100), ipv6(network, 100)],
                inside_vips: vec![ipv4(network, 101), ipv6(network, 101), link_local],
                snat_addresses: vec![ipv4(network, 102), ipv6(network, 102)],
                ..test_group_plan(1)
            };
            for &address in group.vips.iter().chain(&group.inside_vips).chain(&group.snat_addresses) {
                let roles = AddressRoles::in_group(&group, address);
                let port =
                    roles.arp_reply_interface(address, |port| subnets.get(port.index()).map(Vec::as_slice));
                assert_eq!(port.map(Port::number), Some(network), "{address} with {count} interfaces");
            }
        }
    }
}
