//! Path MTU discovery. Every mode that routes must rewrite the ICMP error and forward it to the
//! sender, so that the transfer continues with smaller segments.
//!
//! Every transfer first fails at the full segment size: both endpoints have an MTU of 1500 and
//! advertise a matching MSS, and only a link between them has a smaller MTU. Without the ICMP error
//! the connection would hang.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use komainu_lab::cluster::document::Group;
use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, ClusterConfigBuilder, wait_for};
use komainu_lab::standard::{self, BACKEND_HTTP_PORT, HTTP_PORT};
use komainu_lab::topology::{
    CLUSTER_SEGMENT, HostSpec, INSIDE_SEGMENT, REMOTE_SEGMENT, RouteSpec, SERVICE_SEGMENT, StandardTopology,
    Topology, addr, dual_stack_link,
};
use komainu_lab::traffic::http::{download, get, upload};
use komainu_lab::traffic::ping::ping;
use komainu_lab::traffic::server::{ListenSpec, Server};
use komainu_lab::{Host, Lab};
use komainu_tests::bird::ROUTED_VIPS;
use komainu_tests::fixtures::forwarding::{
    FORWARDING_MODES, ports_for_mode, start_all_modes_cluster, wait_for_backends,
};
use komainu_tests::{RESPONSE_TIMEOUT, TestBed, TestCpuDemand, vip, with_tolerant_health_checks};

/// The MTU of the bottleneck link. It is above the IPv6 minimum.
const SMALL_MTU: u32 = 1300;
/// The transfer size, which is large enough to have dozens of full segments in flight.
const TRANSFER_BYTES: u64 = 2 << 20;
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(30);

/// Returns how many ICMP "fragmentation needed" or "packet too big" errors the kernel of `host` has
/// sent.
fn count_icmp_too_big_sent(host: &Host, family: usize) -> u64 {
    count_icmp_too_big(host, family, "Out")
}

/// Returns the kernel's count of ICMP "fragmentation needed" or "packet too big" errors.
/// `direction` is `In` or `Out`.
fn count_icmp_too_big(host: &Host, family: usize, direction: &str) -> u64 {
    let read = |path: &str| host.run_in_namespace(|| std::fs::read_to_string(path)).unwrap();
    if family == 1 {
        let text = read("/proc/thread-self/net/snmp6");
        let line = text.lines().find_map(|l| l.strip_prefix(&format!("Icmp6{direction}PktTooBigs"))).unwrap();
        return line.trim().parse().unwrap();
    }
    let text = read("/proc/thread-self/net/snmp");
    let mut lines = text.lines().filter(|l| l.starts_with("Icmp:"));
    let (names, values) = (lines.next().unwrap(), lines.next().unwrap());
    let column = names.split(' ').position(|n| n == format!("{direction}DestUnreachs")).unwrap();
    values.split(' ').nth(column).unwrap().parse().unwrap()
}

fn path_mtu_towards_the_client_is_discovered_in_every_mode() {
    let bed = start_all_modes_cluster();
    // Reduce the MTU of the router's link to the client.
    let router = bed.host("router");
    router.set_mtu(REMOTE_SEGMENT, SMALL_MTU).unwrap();
    for mode in FORWARDING_MODES {
        for family in [0, 1] {
            let at: SocketAddr = (vip(family), ports_for_mode(mode).0).into();
            let before = count_icmp_too_big_sent(router, family);
            bed.host("far")
                .run_in_namespace(|| download(at, TRANSFER_BYTES, TRANSFER_TIMEOUT))
                .unwrap_or_else(|e| panic!("{mode} to {at} over the small MTU link: {e}"));
            assert!(
                count_icmp_too_big_sent(router, family) > before,
                "{mode} to {at}: the router sent no ICMP error"
            );
        }
    }
}

/// Network segments behind routers: one reached from the service network, and one from the inside
/// network.
const ROUTED_SEGMENT: &str = "back";
const ROUTED_INSIDE_SEGMENT: &str = "iback";
/// The host number of the routers to those segments, on the balancers' side.
const ROUTER_HOST_NUMBER: u8 = 200;

fn routed_addresses(host: u8) -> [IpAddr; 2] {
    [IpAddr::from([10, 30, 0, host]), IpAddr::from([0xfd00, 0x30, 0, 0, 0, 0, 0, host.into()])]
}

fn routed_backend_subnet_addresses(host: u8) -> [IpAddr; 2] {
    [IpAddr::from([10, 40, 0, host]), IpAddr::from([0xfd00, 0x40, 0, 0, 0, 0, 0, host.into()])]
}

/// Returns a topology with backend `far1` behind router `rt1` on the service network, and `far2`
/// behind `rt2` on the inside network. The links from the routers to the backends have a small MTU.
fn topology_with_backends_behind_routers() -> Topology {
    let mut t = Topology::from(StandardTopology {
        service_segment_backend_count: 0,
        inside_segment_backend_count: 1,
        ..StandardTopology::default()
    });
    for (number, own, behind, net, near, routes) in [
        (
            1,
            SERVICE_SEGMENT,
            ROUTED_SEGMENT,
            routed_addresses as fn(u8) -> [IpAddr; 2],
            addr::service_segment_addresses(ROUTER_HOST_NUMBER),
            Vec::new(),
        ),
        (
            2,
            INSIDE_SEGMENT,
            ROUTED_INSIDE_SEGMENT,
            routed_backend_subnet_addresses,
            addr::inside_segment_addresses(ROUTER_HOST_NUMBER),
            addr::inside_segment_addresses(addr::FIRST_VIP_HOST_NUMBER).map(RouteSpec::default_via).to_vec(),
        ),
    ] {
        t.segments.push(behind.into());
        let mut narrow = dual_stack_link(behind, 1, net(addr::ROUTER_HOST_NUMBER));
        narrow.mtu = Some(SMALL_MTU);
        t.hosts.push(HostSpec {
            name: format!("rt{number}"),
            ip_forwarding: true,
            links: vec![dual_stack_link(own, 0, near), narrow],
            routes,
            ..HostSpec::default()
        });
        t.hosts.push(HostSpec {
            name: format!("far{number}"),
            links: vec![dual_stack_link(behind, 0, net(addr::FIRST_BACKEND_HOST_NUMBER))],
            routes: net(addr::ROUTER_HOST_NUMBER).map(RouteSpec::default_via).to_vec(),
            ..HostSpec::default()
        });
        for balancer in ["lb1", "lb2"] {
            let [v4, v6] = net(0);
            let to = [(v4, addr::IPV4_AND_IPV6_PREFIX_LENGTHS.0), (v6, addr::IPV4_AND_IPV6_PREFIX_LENGTHS.1)];
            let routes = to.into_iter().zip(near).map(|(to, via)| RouteSpec { destination: to, via });
            t.host_mut(balancer).routes.extend(routes);
        }
    }
    t
}

fn path_mtu_towards_the_backend_is_discovered_in_both_nat_modes() {
    let mut servers = Vec::new();
    let document = |lab: &Lab| {
        let mut document = ClusterConfigBuilder::default().with_group(standard::web_group(lab));
        for (mode, host, [v4, v6]) in [
            ("nat", "far1", routed_addresses(addr::FIRST_BACKEND_HOST_NUMBER)),
            ("nat-transparent", "far2", routed_backend_subnet_addresses(addr::FIRST_BACKEND_HOST_NUMBER)),
        ] {
            let listens = [v4, v6].map(|ip| ListenSpec::Http((ip, BACKEND_HTTP_PORT).into()));
            servers.push(Server::start(lab.host(host), host, &listens).unwrap());
            for (family, ip) in [v4, v6].into_iter().enumerate() {
                let name = format!("{mode}-{family}");
                let port = ports_for_mode(mode).0;
                let mut service =
                    standard::standard_service(lab, &name, vip(family), port, "tcp", mode, BACKEND_HTTP_PORT);
                service.backends = vec![(host.to_owned(), (ip, BACKEND_HTTP_PORT).into())];
                document = document.with_service(with_tolerant_health_checks(service));
            }
        }
        document
    };
    let bed = TestBed::start(TestCpuDemand::Shared, topology_with_backends_behind_routers(), document);
    // A client caches the path MTU to the VIP, so each mode uses a different client.
    for (mode, router, client) in [("nat", "rt1", "client"), ("nat-transparent", "rt2", "watch")] {
        for family in [0, 1] {
            let at: SocketAddr = (vip(family), ports_for_mode(mode).0).into();
            wait_for_backends(bed.host(client), at, 1);
            let router = bed.host(router);
            let before = count_icmp_too_big_sent(router, family);
            bed.host(client)
                .run_in_namespace(|| upload(at, TRANSFER_BYTES, TRANSFER_TIMEOUT))
                .unwrap_or_else(|e| panic!("{mode} to {at} over the small MTU link: {e}"));
            assert!(
                count_icmp_too_big_sent(router, family) > before,
                "{mode} to {at}: the router sent no ICMP error"
            );
        }
    }
}

fn balancer_reports_its_own_smaller_mtu_to_the_client() {
    let only_inside = StandardTopology {
        service_segment_backend_count: 0,
        inside_segment_backend_count: 2,
        ..StandardTopology::default()
    };
    let bed = TestBed::start(TestCpuDemand::Shared, only_inside, |lab| {
        let service = |family: usize| {
            let port = ports_for_mode("nat-transparent").0;
            let name = format!("http-{family}");
            with_tolerant_health_checks(standard::standard_service(
                lab,
                &name,
                vip(family),
                port,
                "tcp",
                "nat-transparent",
                BACKEND_HTTP_PORT,
            ))
        };
        ClusterConfigBuilder::default()
            .with_group(standard::web_group(lab))
            .with_service(service(0))
            .with_service(service(1))
    });
    for balancer in ["lb1", "lb2"] {
        bed.host(balancer).set_mtu(INSIDE_SEGMENT, SMALL_MTU).unwrap();
    }
    let owner = bed.wait_for_owner();
    let too_big = || bed.cluster.status(&owner).unwrap().drops.get("too_big").copied().unwrap_or_default();
    for family in [0, 1] {
        let at: SocketAddr = (vip(family), ports_for_mode("nat-transparent").0).into();
        wait_for_backends(bed.client(), at, 2);
        let before = too_big();
        bed.client()
            .run_in_namespace(|| upload(at, TRANSFER_BYTES, TRANSFER_TIMEOUT))
            .unwrap_or_else(|e| panic!("to {at} over the small MTU link: {e}"));
        assert!(too_big() > before, "to {at}: no packet was dropped as too big");
    }
}

fn icmp_reaches_the_proxy_of_another_active_balancer() {
    let topology = StandardTopology {
        service_segment_backend_count: 1,
        has_remote_client: true,
        ..StandardTopology::default()
    };
    let mut bed = TestBed::new_stopped(TestCpuDemand::Shared, topology);
    for node in ["lb1", "lb2"] {
        bed.cluster.append_node_config(node, "[routing]\ndaemon = \"other\"\n").unwrap();
    }
    bed.form_cluster(|lab| {
        let extra_toml = "announce = \"route\"\nall_active = true".to_owned();
        let group = Group {
            vips: ROUTED_VIPS.to_vec(),
            snat_addresses: Vec::new(),
            extra_toml,
            ..standard::web_group(lab)
        };
        let service = |name, vip| {
            with_tolerant_health_checks(standard::standard_service(
                lab,
                name,
                vip,
                HTTP_PORT,
                "tcp",
                "http",
                BACKEND_HTTP_PORT,
            ))
        };
        let document = ClusterConfigBuilder::default().with_group(group);
        document.with_service(service("web", ROUTED_VIPS[0])).with_service(service("web6", ROUTED_VIPS[1]))
    });
    let (router, lb1, lb2, far) = (bed.host("router"), bed.host("lb1"), bed.host("lb2"), bed.host("far"));
    router.set_mtu(REMOTE_SEGMENT, SMALL_MTU).unwrap();
    // The router sends everything to lb1, which passes half of the connections to the proxy of lb2.
    let next_hops = [lb1.ipv4_address(SERVICE_SEGMENT), lb1.ipv6_address(SERVICE_SEGMENT)];
    let other_addresses = [lb1.ipv4_address(CLUSTER_SEGMENT), lb1.ipv6_address(CLUSTER_SEGMENT)];
    for (family, host_prefix_len) in [(0, 32), (1, 128)] {
        for to in [ROUTED_VIPS[family], other_addresses[family]] {
            router
                .add_route(RouteSpec { destination: (to, host_prefix_len), via: next_hops[family] })
                .unwrap();
        }
        let at = SocketAddr::new(ROUTED_VIPS[family], HTTP_PORT);
        wait_for("ten responses in a row", CLUSTER_STATE_WAIT_TIMEOUT, || {
            (0..10).try_for_each(|_| match far.run_in_namespace(|| get(at, "/", RESPONSE_TIMEOUT)) {
                Ok(response) if response.status == 200 => Ok(()),
                Ok(response) => Err(format!("status {}", response.status)),
                Err(error) => Err(error.to_string()),
            })
        })
        .unwrap();
        let before = count_icmp_too_big(lb2, family, "In");
        wait_for("a download from the proxy of lb2", CLUSTER_STATE_WAIT_TIMEOUT, || {
            far.run_in_namespace(|| download(at, 128 << 10, TRANSFER_TIMEOUT))
                .unwrap_or_else(|e| panic!("from {at} over the small MTU link: {e}"));
            let has_error = count_icmp_too_big(lb2, family, "In") > before;
            has_error.then_some(()).ok_or_else(|| "lb2 has received no ICMP error".to_owned())
        })
        .unwrap();
        // Ping the balancer's address on the cluster network. This address resembles HAProxy's
        // address, because neither belongs to a data path interface.
        router.run_in_namespace(|| ping(other_addresses[family], 1, 56, RESPONSE_TIMEOUT)).unwrap();
    }
}

komainu_tests::system_on_every_lane!(
    icmp_reaches_the_proxy_of_another_active_balancer,
    path_mtu_towards_the_client_is_discovered_in_every_mode,
    path_mtu_towards_the_backend_is_discovered_in_both_nat_modes,
    balancer_reports_its_own_smaller_mtu_to_the_client,
);
