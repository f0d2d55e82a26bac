//! Backends on several networks, including one behind a router, and a separate management network
//! for the nodes.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::process::Command;
use std::time::{Duration, Instant};

use komainu_lab::Lab;
use komainu_lab::cluster::document::{Group, Service};
use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, ClusterConfigBuilder, wait_for};
use komainu_lab::standard::{self, BACKEND_HTTP_PORT, ECHO_PORT, HTTP_PORT};
use komainu_lab::topology::{
    CLUSTER_SEGMENT, HostSpec, INSIDE_SEGMENT, RouteSpec, SERVICE_SEGMENT, StandardTopology, Topology, addr,
    dual_stack_link,
};
use komainu_lab::traffic::http::{get, send_requests};
use komainu_lab::traffic::pinger::Pingers;
use komainu_lab::traffic::server::{ListenSpec, Server};
use komainu_packet::segment::ArpNdpProber;
use komainu_tests::fixtures::forwarding::{FORWARDING_MODES, ports_for_mode, wait_for_backends};
use komainu_tests::pki::CertificateAuthority;
use komainu_tests::{
    RESPONSE_TIMEOUT, TestBed, TestCpuDemand, standard_web_cluster_config, vip, with_tolerant_health_checks,
};

use crate::flow_sync::wait_for_flow_sync;

/// Maps a host number to its IPv4 and IPv6 addresses on one network.
type HostNumberToAddressesFn = fn(u8) -> [IpAddr; 2];

/// Names of the additional network segments. The first two are the second and third inside
/// networks. The last is behind a router, which is attached to the third inside network.
const SECOND_INSIDE_SEGMENT: &str = "inside2";
const THIRD_INSIDE_SEGMENT: &str = "inside3";
const ROUTED_SEGMENT: &str = "behind";
/// The router's host number on both of its networks.
const ROUTER_HOST_NUMBER: u8 = 200;

fn second_backend_subnet_addresses(host: u8) -> [IpAddr; 2] {
    [IpAddr::from([10, 21, 0, host]), IpAddr::from([0xfd00, 0x21, 0, 0, 0, 0, 0, host.into()])]
}

fn third_backend_subnet_addresses(host: u8) -> [IpAddr; 2] {
    [IpAddr::from([10, 22, 0, host]), IpAddr::from([0xfd00, 0x22, 0, 0, 0, 0, 0, host.into()])]
}

fn routed_addresses(host: u8) -> [IpAddr; 2] {
    [IpAddr::from([10, 23, 0, host]), IpAddr::from([0xfd00, 0x23, 0, 0, 0, 0, 0, host.into()])]
}

/// One entry per backend: its name, its network segment, its subnet, and the subnet through which
/// the balancers reach it.
const BACKEND_NETWORK_SPECS: [(&str, &str, HostNumberToAddressesFn, HostNumberToAddressesFn); 5] = [
    ("be1", SERVICE_SEGMENT, addr::service_segment_addresses, addr::service_segment_addresses),
    ("bi1", INSIDE_SEGMENT, addr::inside_segment_addresses, addr::inside_segment_addresses),
    ("in2", SECOND_INSIDE_SEGMENT, second_backend_subnet_addresses, second_backend_subnet_addresses),
    ("in3", THIRD_INSIDE_SEGMENT, third_backend_subnet_addresses, third_backend_subnet_addresses),
    ("far3", ROUTED_SEGMENT, routed_addresses, third_backend_subnet_addresses),
];

/// Returns the standard topology plus two inside networks and one behind a router. Backends use the
/// inside VIP of their network as their gateway.
fn multi_network_topology() -> Topology {
    let mut t = StandardTopology {
        service_segment_backend_count: 1,
        inside_segment_backend_count: 1,
        ..StandardTopology::default()
    }
    .topology();
    t.segments.extend([SECOND_INSIDE_SEGMENT, THIRD_INSIDE_SEGMENT, ROUTED_SEGMENT].map(str::to_owned));
    for id in 1..=2 {
        let number = addr::node_ip_host_part(id);
        let lb = t.host_mut(&format!("lb{id}"));
        lb.links.extend([
            dual_stack_link(SECOND_INSIDE_SEGMENT, 3, second_backend_subnet_addresses(number)),
            dual_stack_link(THIRD_INSIDE_SEGMENT, 4, third_backend_subnet_addresses(number)),
        ]);
        let to = routed_addresses(0)
            .into_iter()
            .zip([addr::IPV4_AND_IPV6_PREFIX_LENGTHS.0, addr::IPV4_AND_IPV6_PREFIX_LENGTHS.1]);
        lb.routes.extend(
            to.zip(third_backend_subnet_addresses(ROUTER_HOST_NUMBER))
                .map(|(to, via)| RouteSpec { destination: to, via }),
        );
    }
    let by = |gateway: [IpAddr; 2]| gateway.map(RouteSpec::default_via).to_vec();
    let number = addr::FIRST_BACKEND_HOST_NUMBER;
    for (name, segment, own, gateway) in [
        (
            "in2",
            SECOND_INSIDE_SEGMENT,
            second_backend_subnet_addresses(number),
            second_backend_subnet_addresses(addr::FIRST_VIP_HOST_NUMBER),
        ),
        (
            "in3",
            THIRD_INSIDE_SEGMENT,
            third_backend_subnet_addresses(number),
            third_backend_subnet_addresses(addr::FIRST_VIP_HOST_NUMBER),
        ),
        ("far3", ROUTED_SEGMENT, routed_addresses(number), routed_addresses(ROUTER_HOST_NUMBER)),
    ] {
        let links = vec![dual_stack_link(segment, 0, own)];
        t.hosts.push(HostSpec { name: name.into(), links, routes: by(gateway), ..HostSpec::default() });
    }
    t.hosts.push(HostSpec {
        name: "rt3".into(),
        ip_forwarding: true,
        links: vec![
            dual_stack_link(THIRD_INSIDE_SEGMENT, 0, third_backend_subnet_addresses(ROUTER_HOST_NUMBER)),
            dual_stack_link(ROUTED_SEGMENT, 1, routed_addresses(ROUTER_HOST_NUMBER)),
        ],
        routes: by(third_backend_subnet_addresses(addr::FIRST_VIP_HOST_NUMBER)),
        ..HostSpec::default()
    });
    t
}

/// Returns HTTP and TCP echo services for every mode and address family, each with all backends
/// that the mode can reach.
fn multi_network_config(lab: &Lab) -> ClusterConfigBuilder {
    let on = |host: u8, networks: &[HostNumberToAddressesFn]| {
        networks.iter().flat_map(|net| net(host)).collect::<Vec<_>>()
    };
    let group = Group {
        inside_vips: on(
            addr::FIRST_VIP_HOST_NUMBER,
            &[
                addr::inside_segment_addresses,
                second_backend_subnet_addresses,
                third_backend_subnet_addresses,
            ],
        ),
        snat_addresses: on(
            addr::FIRST_SNAT_HOST_NUMBER,
            &[
                addr::service_segment_addresses,
                addr::inside_segment_addresses,
                second_backend_subnet_addresses,
                third_backend_subnet_addresses,
            ],
        ),
        ..standard::web_group(lab)
    };
    let mut document = ClusterConfigBuilder::default().with_group(group);
    for mode in ["nat", "nat-transparent", "dsr"] {
        for family in [0, 1] {
            let backend_http = if mode == "nat" { BACKEND_HTTP_PORT } else { HTTP_PORT };
            for (what, port, backend_port) in
                [("http", ports_for_mode(mode).0, backend_http), ("talk", ports_for_mode(mode).1, ECHO_PORT)]
            {
                let backends =
                    BACKEND_NETWORK_SPECS.iter().filter(|(name, ..)| mode_supports_backend(mode, name));
                let backends = backends.map(|(name, _, net, _)| {
                    ((*name).to_owned(), (net(addr::FIRST_BACKEND_HOST_NUMBER)[family], backend_port).into())
                });
                let service = Service {
                    name: format!("{what}-{mode}-{family}"),
                    backends: backends.collect(),
                    ..standard::standard_service(lab, "", vip(family), port, "tcp", mode, backend_port)
                };
                // Only the HTTP services in the NAT modes need fast health checks, to detect the
                // network failure. All other services get tolerant checks.
                let detects_failures = what == "http" && mode != "dsr";
                document = document.with_service(if detects_failures {
                    service
                } else {
                    with_tolerant_health_checks(service)
                });
            }
        }
    }
    document
}

/// Returns whether a service in `mode` can use the given backend.
fn mode_supports_backend(mode: &str, server: &str) -> bool {
    match mode {
        "nat" => true,
        "dsr" => server == "be1",
        _ => server != "be1",
    }
}

fn start_cluster() -> (TestBed, Vec<Server>) {
    let mut bed = TestBed::new_stopped(TestCpuDemand::Shared, multi_network_topology());
    let servers = BACKEND_NETWORK_SPECS.iter().skip(2).map(|(name, _, net, _)| {
        let listens = net(addr::FIRST_BACKEND_HOST_NUMBER).map(|ip| {
            [
                ListenSpec::Http((ip, BACKEND_HTTP_PORT).into()),
                ListenSpec::Http((ip, HTTP_PORT).into()),
                ListenSpec::TcpEcho((ip, ECHO_PORT).into()),
            ]
        });
        Server::start(bed.host(name), name, listens.as_flattened()).unwrap()
    });
    let servers = servers.collect();
    bed.form_cluster(multi_network_config);
    for mode in FORWARDING_MODES {
        let count =
            BACKEND_NETWORK_SPECS.iter().filter(|(name, ..)| mode_supports_backend(mode, name)).count();
        for family in [0, 1] {
            wait_for_backends(bed.client(), (vip(family), ports_for_mode(mode).0).into(), count);
        }
    }
    (bed, servers)
}

/// In every mode, each backend responds and sees the expected source address.
fn backends_on_several_networks_and_behind_a_router_are_reached_in_every_mode() {
    let (bed, _servers) = start_cluster();
    let client = bed.client();
    for mode in ["nat", "nat-transparent", "dsr"] {
        for family in [0, 1] {
            let at = SocketAddr::from((vip(family), ports_for_mode(mode).0));
            let counts = send_requests(client, at, 80, RESPONSE_TIMEOUT);
            let expected =
                BACKEND_NETWORK_SPECS.iter().filter(|(name, ..)| mode_supports_backend(mode, name)).count();
            assert_eq!(
                (counts.failed, counts.per_backend.len()),
                (0, expected),
                "{mode} at {at}: {counts:?}"
            );
            for _ in 0..10 {
                let seen = client.run_in_namespace(|| get(at, "/whoami", RESPONSE_TIMEOUT)).unwrap();
                let body = String::from_utf8(seen.body).unwrap();
                let peer: SocketAddr = body.split_whitespace().nth(1).unwrap().parse().unwrap();
                let (.., near) =
                    BACKEND_NETWORK_SPECS.iter().find(|(name, ..)| *name == seen.backend).unwrap();
                let own = if family == 0 {
                    client.ipv4_address(SERVICE_SEGMENT)
                } else {
                    client.ipv6_address(SERVICE_SEGMENT)
                };
                let expected = if mode == "nat" { near(addr::FIRST_SNAT_HOST_NUMBER)[family] } else { own };
                assert_eq!(peer.ip(), expected, "{mode} at {at}, by {}", seen.backend);
            }
        }
    }
    // The owner answers ARP and neighbour discovery for an address only on that address's network.
    let owner = bed.wait_for_owner();
    for (server, segment, net) in [
        ("in2", SECOND_INSIDE_SEGMENT, second_backend_subnet_addresses as HostNumberToAddressesFn),
        ("in3", THIRD_INSIDE_SEGMENT, third_backend_subnet_addresses),
    ] {
        let host = bed.host(server);
        let asked: Vec<IpAddr> = [
            addr::inside_segment_addresses as HostNumberToAddressesFn,
            second_backend_subnet_addresses,
            third_backend_subnet_addresses,
        ]
        .iter()
        .flat_map(|net| [net(addr::FIRST_VIP_HOST_NUMBER), net(addr::FIRST_SNAT_HOST_NUMBER)].concat())
        .chain([vip(0), vip(1)])
        .collect();
        let link = host.interface_on_segment(segment);
        let mut expected = [net(addr::FIRST_VIP_HOST_NUMBER), net(addr::FIRST_SNAT_HOST_NUMBER)].concat();
        expected.sort_unstable();
        // A stalled data path can miss a probe, so repeat the probe until all replies are
        // collected.
        let mut found: BTreeMap<IpAddr, [u8; 6]> = BTreeMap::new();
        wait_for(&format!("replies on {segment}"), CLUSTER_STATE_WAIT_TIMEOUT, || {
            found.extend(host.run_in_namespace(|| {
                let probe = ArpNdpProber::open(&link.name).unwrap();
                probe
                    .resolve_mac_addresses(link.mac, asked.iter().copied(), Duration::from_millis(600))
                    .unwrap()
            }));
            if found.len() >= expected.len() { Ok(()) } else { Err(format!("{found:02x?}")) }
        })
        .unwrap();
        assert_eq!(found.keys().copied().collect::<Vec<_>>(), expected, "{segment}");
        let mac = bed.host(&owner).interface_on_segment(segment).mac;
        assert!(found.values().all(|m| *m == mac), "{segment}: {found:02x?}");
    }
    let status = bed.cluster.status(&owner).unwrap();
    let shown: Vec<_> = status.node.interfaces.iter().map(|i| (&*i.name, &*i.network, i.up)).collect();
    let inside = ["eth1", "eth3", "eth4"].map(|name| (name, "inside", true));
    assert_eq!(shown, [&[("eth0", "service", true)][..], &inside].concat());
    assert!(!status.has_warning("inside_vip_outside_network"), "{:?}", status.notices);
}

/// Opens connections to every service in the NAT modes, and waits until the standby has their
/// flows.
fn open_synchronised_connections(bed: &TestBed) -> Vec<Pingers> {
    let start = |(mode, family)| {
        let at = SocketAddr::from((vip(family), ports_for_mode(mode).1));
        Pingers::start(bed.client(), at, 24, Duration::from_millis(50), RESPONSE_TIMEOUT).unwrap()
    };
    let held: Vec<Pingers> = [("nat", 0), ("nat", 1), ("nat-transparent", 0), ("nat-transparent", 1)]
        .into_iter()
        .map(start)
        .collect();
    for (i, pingers) in held.iter().enumerate() {
        let servers: std::collections::BTreeSet<_> =
            pingers.report().into_iter().map(|c| c.backend).collect();
        // Require only three of the five backends, because with 24 connections a backend
        // occasionally gets none.
        assert!(servers.len() > 2, "{i}: {servers:?}");
    }
    wait_for_flow_sync(bed, &bed.wait_for_owner());
    held
}

fn assert_connections_alive(held: &[Pingers], when: &str) {
    for pingers in held {
        assert!(pingers.wait_for_replies(3, CLUSTER_STATE_WAIT_TIMEOUT), "{when}: {:?}", pingers.report());
        let broken: Vec<_> = pingers.report().into_iter().filter(|c| c.error.is_some()).collect();
        assert!(broken.is_empty(), "{when}: {broken:?}");
    }
}

fn connections_to_all_networks_survive_a_failover() {
    let (mut bed, _servers) = start_cluster();
    let held = open_synchronised_connections(&bed);
    let owner = bed.wait_for_owner();
    bed.cluster.sigkill(&owner);
    bed.wait_for_owner_other_than(&owner);
    assert_connections_alive(&held, "after the owner was killed");
}

/// A node must hand over its VIP groups when it loses one of its networks. If all nodes lose the
/// same network, only the backends on that network go down. Regression test: in the second case the
/// standby counted as ineligible and did not replace a dead owner.
fn network_failure_affects_only_the_backends_on_that_network() {
    let (mut bed, _servers) = start_cluster();
    let held = open_synchronised_connections(&bed);
    let first = bed.wait_for_owner();
    bed.cluster.lab.unplug_cable(&first, SECOND_INSIDE_SEGMENT).unwrap();
    let other = bed.wait_for_owner_other_than(&first);
    assert_connections_alive(&held, "after one node lost a network");
    let link_down_status = bed.cluster.wait_for_status(
        &first,
        "the interface to be reported as down",
        CLUSTER_STATE_WAIT_TIMEOUT,
        |s| s.node.interfaces.iter().any(|i| i.name == "eth3" && !i.up),
    );
    let members = link_down_status.unwrap().cluster.members;
    let why = &members.iter().find(|m| m.name == first).unwrap().unfit_reason;
    assert!(why.contains("no link on eth3"), "{why}");
    drop(held);

    bed.cluster.lab.unplug_cable(&other, SECOND_INSIDE_SEGMENT).unwrap();
    let at = |mode| SocketAddr::from((vip(0), ports_for_mode(mode).0));
    let serves = |bed: &TestBed, servers: usize| {
        for (mode, fewer) in [("nat", 0), ("nat-transparent", 1)] {
            wait_for(&format!("{servers} backends in mode {mode}"), CLUSTER_STATE_WAIT_TIMEOUT, || {
                let counts = send_requests(bed.client(), at(mode), 60, Duration::from_millis(500));
                let good = (counts.failed, counts.per_backend.len()) == (0, servers - fewer);
                if good { Ok(()) } else { Err(format!("{counts:?}")) }
            })
            .unwrap();
        }
    };
    serves(&bed, 4);
    assert_eq!(bed.wait_for_owner(), other, "the group must not move to a node that lacks the same network");
    bed.cluster.sigkill(&other);
    assert_eq!(bed.wait_for_owner_other_than(&other), first);
    serves(&bed, 4);
    for node in ["lb1", "lb2"] {
        bed.cluster.lab.plug_cable(node, SECOND_INSIDE_SEGMENT).unwrap();
    }
    serves(&bed, 5);
}

/// An interface gets its address late, as with DHCP. The owner must then answer ARP on that
/// interface for the VIPs in the interface's subnet.
fn inside_vip_is_served_once_its_interface_gets_an_address() {
    let mut bed = TestBed::new_stopped(TestCpuDemand::Shared, multi_network_topology());
    for node in ["lb1", "lb2"] {
        let host = bed.host(node);
        host.remove_address(
            THIRD_INSIDE_SEGMENT,
            host.ipv4_address(THIRD_INSIDE_SEGMENT),
            addr::IPV4_AND_IPV6_PREFIX_LENGTHS.0,
        )
        .unwrap();
    }
    bed.form_cluster(standard_web_cluster_config);
    let group = Group {
        inside_vips: third_backend_subnet_addresses(addr::FIRST_VIP_HOST_NUMBER).to_vec(),
        ..standard::web_group(&bed.cluster.lab)
    };
    let document = standard_web_cluster_config(&bed.cluster.lab);
    let document = document
        .services()
        .iter()
        .cloned()
        .fold(ClusterConfigBuilder::default().with_group(group), ClusterConfigBuilder::with_service);
    bed.cluster.apply_config("lb1", &document).unwrap();
    let owner = bed.wait_for_owner();
    let says = |s: &komainu_lab::cluster::Status| {
        s.has_warning_for_subject(
            "inside_vip_outside_network",
            &third_backend_subnet_addresses(addr::FIRST_VIP_HOST_NUMBER)[0].to_string(),
        )
    };
    bed.cluster
        .wait_for_status(&owner, "a warning about the inside VIP", CLUSTER_STATE_WAIT_TIMEOUT, says)
        .unwrap();
    for node in ["lb1", "lb2"] {
        let host = bed.host(node);
        host.add_address(
            THIRD_INSIDE_SEGMENT,
            host.ipv4_address(THIRD_INSIDE_SEGMENT),
            addr::IPV4_AND_IPV6_PREFIX_LENGTHS.0,
        )
        .unwrap();
    }
    bed.cluster
        .wait_for_status(&owner, "the warning to clear", CLUSTER_STATE_WAIT_TIMEOUT, |s| !says(s))
        .unwrap();
    let answers = |server: &str, segment: &str| {
        let (host, asked) =
            (bed.host(server), third_backend_subnet_addresses(addr::FIRST_VIP_HOST_NUMBER)[0]);
        let link = host.interface_on_segment(segment);
        host.run_in_namespace(|| {
            let probe = ArpNdpProber::open(&link.name).unwrap();
            let found = probe.resolve_mac_addresses(link.mac, [asked], Duration::from_millis(400)).unwrap();
            found.contains_key(&asked)
        })
    };
    wait_for("the inside VIP to be answered only on its own network", CLUSTER_STATE_WAIT_TIMEOUT, || match (
        answers("in3", THIRD_INSIDE_SEGMENT),
        answers("in2", SECOND_INSIDE_SEGMENT),
    ) {
        (true, false) => Ok(()),
        other => Err(format!("{other:?}")),
    })
    .unwrap();
}

komainu_tests::system_on_every_lane!(
    backends_on_several_networks_and_behind_a_router_are_reached_in_every_mode;
    usually_on_tc:
    connections_to_all_networks_survive_a_failover,
    network_failure_affects_only_the_backends_on_that_network,
    inside_vip_is_served_once_its_interface_gets_an_address,
);

/// The pair uses a network without VIPs for administration, monitoring and cluster traffic. However
/// long that network is down, the VIP must stay with its owner, and the standby must not answer for
/// it.
#[test]
fn management_network_failure_causes_no_failover() {
    const METRICS_PORT: u16 = 7802;
    let mut topology =
        StandardTopology { balancer_count: 2, has_witness: false, ..StandardTopology::default() }.topology();
    let number = addr::cluster_segment_addresses(addr::CLIENT_HOST_NUMBER);
    let links = vec![dual_stack_link(CLUSTER_SEGMENT, 0, number)];
    topology.hosts.push(HostSpec { name: "ops".into(), links, ..HostSpec::default() });
    let mut bed = TestBed::new_stopped(TestCpuDemand::Exclusive, topology);
    let authority = CertificateAuthority::new("ours");
    let dir = bed.cluster.lab.dir().to_owned();
    std::fs::write(dir.join("ca.pem"), authority.certificate_pem()).unwrap();
    let gateway = bed.client().ipv4_address(SERVICE_SEGMENT);
    for node in ["lb1", "lb2"] {
        let address = bed.host(node).ipv4_address(CLUSTER_SEGMENT);
        let (cert, key) = authority.issue(node, &address.to_string()).write(&dir, node);
        let text = format!(
            "[admin]\nlisten = \"{address}:7801\"\ncert_file = {cert:?}\nkey_file = {key:?}\nclient_ca_file = {:?}\n\
             [metrics]\nlisten = \"{address}:{METRICS_PORT}\"\n[console]\nlisten = \"{address}:7803\"\n",
            dir.join("ca.pem")
        );
        bed.cluster.append_node_config(node, &text).unwrap();
        bed.cluster.append_to_config_table(node, "service", &format!("gateway = \"{gateway}\"")).unwrap();
        let file = bed.cluster.node_file_path(node).display().to_string();
        let checked = bed.cluster.run_offline_cli_command(node, &["check", "-c", &file]).unwrap();
        let complaints = checked.stdout.lines().filter(|l| l.contains("eth2") || l.contains("listen"));
        assert_eq!(complaints.filter(|l| !l.starts_with("ok")).collect::<Vec<_>>(), [""; 0], "{checked:?}");
        assert!(checked.status.success(), "{checked:?}");
    }
    let owner = bed.form_cluster(standard_web_cluster_config);
    let other = bed.other_balancer(&owner);

    // Connect from a host that is only on the management network.
    let alice = authority.issue("alice", "client").write(&dir, "alice");
    let url = format!("https://{}:7801", bed.host(&other).ipv4_address(CLUSTER_SEGMENT));
    let files = [&dir.join("ca.pem"), &alice.0, &alice.1].map(|p| p.display().to_string());
    let args = ["status", "--node", &url, "--ca", &files[0], "--cert", &files[1], "--key", &files[2]];
    bed.cluster.run_cli_on_lab_host("ops", &args).unwrap().require_success("status").unwrap();
    let fetch = |port: u16, scheme: &str| {
        let url = format!("{scheme}://{}:{port}/metrics", bed.host(&owner).ipv4_address(CLUSTER_SEGMENT));
        let run_curl =
            || Command::new("curl").args(["-sk", "-o", "/dev/null", "-w", "%{http_code}", &url]).output();
        String::from_utf8(bed.host("ops").run_in_namespace(run_curl).unwrap().stdout).unwrap()
    };
    assert_eq!(fetch(METRICS_PORT, "http"), "200");
    assert_ne!(fetch(7803, "https"), "000", "the console does not respond on the management network");

    let stream = bed.start_udp_stream();
    let begun = Instant::now();
    for node in ["lb1", "lb2"] {
        bed.cluster.lab.unplug_cable(node, CLUSTER_SEGMENT).unwrap();
    }
    std::thread::sleep(Duration::from_secs(3));
    assert!(stream.wait_for_replies(300, CLUSTER_STATE_WAIT_TIMEOUT), "{:?}", stream.report());
    for node in ["lb1", "lb2"] {
        let status = bed.cluster.status(node).unwrap();
        assert!(!status.cluster.solo, "{node}");
        let all_eligible = status.cluster.members.iter().all(|m| m.fit == Some(true));
        assert!(
            all_eligible,
            "the management network must not affect eligibility: {:?}",
            status.cluster.members
        );
    }
    assert_eq!(bed.vip_claims().count_claims_since(&other, begun), 0);
    println!("longest gap {:?}", stream.stop().longest_packet_loss_after(begun));
    for node in ["lb1", "lb2"] {
        bed.cluster.lab.plug_cable(node, CLUSTER_SEGMENT).unwrap();
    }
    bed.cluster.wait_until_cluster_formed(CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
    assert_eq!(bed.wait_for_owner(), owner);
}
