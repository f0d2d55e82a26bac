//! A node with a floating IP is still an ordinary Linux host and router.

use std::net::{IpAddr, Ipv6Addr, SocketAddr, SocketAddrV6};
use std::process::Command;
use std::time::Instant;

use komainu_lab::cluster::document::{Group, Service};
use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, ClusterConfigBuilder, Status, wait_for};
use komainu_lab::standard::{self, BACKEND_HTTP_PORT, HTTP_PORT};
use komainu_lab::topology::{INSIDE_SEGMENT, REMOTE_SEGMENT, SERVICE_SEGMENT, StandardTopology, addr};
use komainu_lab::traffic::ping::ping;
use komainu_lab::traffic::server::{ListenSpec, Server};
use komainu_lab::{Host, Lab, Process};
use komainu_tests::nftables::load_nftables_rules;
use komainu_tests::{GROUP_NAME, TestBed, TestCpuDemand, vip, with_tolerant_health_checks};

use super::fixture::{
    BALANCER_NAMES, CLIENT_ATTEMPT_TIMEOUT, host_address_in_same_family, switch_over,
    unstarted_test_bed_without_backends, vips, wait_for_address_holder, wait_for_http, wait_until_healthy,
};
use super::gateway::gateway_topology;
use super::programs::WILDCARD_ADDRESSES;

/// The port of the load-balanced services.
pub const BALANCED_PORT: u16 = 8081;
const INSIDE_VIPS: [IpAddr; 2] = addr::inside_segment_addresses(addr::FIRST_VIP_HOST_NUMBER);
const GATEWAY_VIPS: [IpAddr; 2] = addr::service_segment_addresses(addr::FIRST_VIP_HOST_NUMBER + 10);
/// VIPs without local delivery.
const BALANCED_VIPS: [IpAddr; 2] = addr::service_segment_addresses(addr::FIRST_VIP_HOST_NUMBER + 1);
const LINK_LOCAL_VIP: Ipv6Addr = Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 1);

/// Runs a command whose words are separated by spaces, and returns its output.
pub fn run_command(host: &Host, command: &str) -> String {
    let words: Vec<&str> = command.split(' ').collect();
    let output = host.run_in_namespace(|| Command::new(words[0]).args(&words[1..]).output()).unwrap();
    assert!(output.status.success(), "{command}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// Returns a group with local delivery, and a `nat` service on its IPv4 VIP.
pub fn floating_ip_with_nat_service(lab: &Lab) -> ClusterConfigBuilder {
    let service =
        standard::standard_service(lab, "web", vip(0), BALANCED_PORT, "tcp", "nat", BACKEND_HTTP_PORT);
    ClusterConfigBuilder::default()
        .with_group(Group { extra_toml: "local = true".to_owned(), ..standard::web_group(lab) })
        .with_service(with_tolerant_health_checks(service))
}

/// Starts a web server on the wildcard address of each balancer.
fn start_local_servers(bed: &TestBed) -> [Server; 2] {
    let listen = [ListenSpec::Http(SocketAddr::new(WILDCARD_ADDRESSES[1], HTTP_PORT))];
    BALANCER_NAMES.map(|node| Server::start(bed.host(node), node, &listen).unwrap())
}

/// Returns a gateway on lb1, and a floating IP and a load-balanced VIP on lb2.
fn groups_on_both_balancers(lab: &Lab) -> ClusterConfigBuilder {
    let group = |name: &str, vips: [IpAddr; 2], owner: &str, keys: &str| Group {
        name: name.to_owned(),
        vips: vips.to_vec(),
        preferred_owner: Some(owner.to_owned()),
        extra_toml: format!("preempt = true\n{keys}"),
        ..Group::default()
    };
    let snat_addresses = addr::inside_segment_addresses(addr::FIRST_SNAT_HOST_NUMBER).to_vec();
    let mut document = ClusterConfigBuilder::default()
        .with_group(Group {
            inside_vips: INSIDE_VIPS.to_vec(),
            ..group("gateway", GATEWAY_VIPS, "lb1", "local = true")
        })
        .with_group(group(GROUP_NAME, vips(), "lb2", "local = true"))
        .with_group(Group { snat_addresses, ..group("balanced", BALANCED_VIPS, "lb2", "") });
    for (name, ip) in ["web", "web6"].into_iter().zip(BALANCED_VIPS) {
        let backend = host_address_in_same_family(lab.host("bi2"), INSIDE_SEGMENT, ip);
        document = document.with_service(with_tolerant_health_checks(Service {
            group: "balanced".to_owned(),
            backends: vec![("bi2".to_owned(), SocketAddr::new(backend, BACKEND_HTTP_PORT))],
            ..standard::standard_service(lab, name, ip, BALANCED_PORT, "tcp", "nat", BACKEND_HTTP_PORT)
        }));
    }
    document
}

pub fn node_with_a_floating_ip_is_an_ordinary_router() {
    let mut bed = TestBed::new_stopped(TestCpuDemand::MostlyIdle, gateway_topology());
    let _servers = start_local_servers(&bed);
    bed.form_cluster(groups_on_both_balancers);
    wait_for_address_holder(&bed, Some("lb1"), &INSIDE_VIPS);
    wait_for_address_holder(&bed, Some("lb2"), &vips());
    let assert_lan_reaches_vips = || {
        for (floating, balanced) in vips().into_iter().zip(BALANCED_VIPS) {
            wait_for_http(&bed, "bi1", SocketAddr::new(floating, HTTP_PORT), "/", "lb2");
            wait_for_http(&bed, "bi1", SocketAddr::new(balanced, BALANCED_PORT), "/", "bi2");
            wait_for(&format!("an echo reply from {floating}"), CLUSTER_STATE_WAIT_TIMEOUT, || {
                let reply =
                    bed.host("bi1").run_in_namespace(|| ping(floating, 1, 56, CLIENT_ATTEMPT_TIMEOUT));
                reply.map_err(|e| e.to_string())
            })
            .unwrap();
        }
    };
    // Without source NAT, the owner replies directly on the inside network.
    assert_lan_reaches_vips();

    // With source NAT, the replies from the VIP pass through the gateway, which has no lease for it.
    for (family, network, ip) in
        [("ip", "10.20.0.0/24", GATEWAY_VIPS[0]), ("ip6", "fd00:20::/64", GATEWAY_VIPS[1])]
    {
        let rules = format!(
            "table {family} gateway {{\nchain out {{\ntype nat hook postrouting priority srcnat;\n\
             {family} saddr {network} oifname \"eth0\" snat to {ip}\n}}\n}}\n"
        );
        load_nftables_rules(bed.host("lb1"), &rules).unwrap();
    }
    assert_lan_reaches_vips();
    let body = wait_for_http(&bed, "bi1", SocketAddr::new(vip(0), HTTP_PORT), "/whoami", "lb2");
    assert!(body.contains(&GATEWAY_VIPS[0].to_string()), "{body}");
    wait_until_healthy(&bed);
}

pub fn vip_is_an_address_of_its_interface_only() {
    let topology = StandardTopology { service_segment_backend_count: 1, ..StandardTopology::default() };
    let mut bed = TestBed::new_stopped(TestCpuDemand::MostlyIdle, topology);
    let _servers = start_local_servers(&bed);
    let owner = bed.form_cluster(floating_ip_with_nat_service);
    wait_for_address_holder(&bed, Some(&owner), &vips());

    // Give the owner a second port in the LAN. The VIP monitor attributes its frames to be1, whose
    // switch port it shares.
    let (node, pid) = (bed.host(&owner), bed.cluster.node_process(&owner).pid());
    run_command(bed.host("be1"), &format!("ip link add lan2 link eth0 netns {pid} type macvlan"));
    run_command(node, "ip address add 192.0.2.77/24 dev lan2 metric 100");
    run_command(node, "ip link set lan2 up");
    wait_for("only one interface to answer ARP", CLUSTER_STATE_WAIT_TIMEOUT, || {
        let since = Instant::now();
        assert!(bed.probe_vips_and_count_claims(25) > 0, "no node answers for the VIPs");
        match bed.vip_claims().count_claims_since("be1", since) {
            0 => Ok(()),
            claims => Err(format!("the second port has claimed the VIP {claims} times")),
        }
    })
    .unwrap();

    // Replies from the VIP may leave through the second port. The ARP request for their next hop must
    // work, and must not claim the VIP.
    let since = Instant::now();
    let client = bed.client().ipv4_address(SERVICE_SEGMENT);
    run_command(node, &format!("ip route add {client} dev lan2"));
    run_command(node, "ip neighbour flush dev lan2");
    wait_for_http(&bed, "client", SocketAddr::new(vip(0), HTTP_PORT), "/", &owner);
    run_command(node, &format!("ip route del {client} dev lan2"));
    wait_for_http(&bed, "client", SocketAddr::new(vip(0), BALANCED_PORT), "/", "be1");
    assert_eq!(bed.vip_claims().count_claims_since("be1", since), 0);
    // The second port could answer in the moment before the fence was attached to it.
    bed.stop_vip_monitor();
}

/// strongSwan, dnsmasq and strong host rules look for an address on the interface of its packets.
#[test]
fn vip_is_on_the_real_interface_and_leaves_it_with_the_daemon() {
    let topology = StandardTopology { service_segment_backend_count: 1, ..StandardTopology::default() };
    let mut bed = TestBed::new_stopped(TestCpuDemand::MostlyIdle, topology);
    let _servers = start_local_servers(&bed);
    for node in BALANCER_NAMES {
        let rules = "table inet strong {\nchain incoming {\ntype filter hook prerouting priority 0;\n\
             iifname \"eth0\" fib daddr . iif type != { local, broadcast, multicast } drop\n}\n}\n";
        load_nftables_rules(bed.host(node), rules).unwrap();
    }
    let owner = bed.form_cluster(floating_ip_with_nat_service);
    let assert_served_by = |bed: &TestBed, node: &str| {
        for ip in vips() {
            wait_for_http(bed, "client", SocketAddr::new(ip, HTTP_PORT), "/", node);
        }
    };
    assert_served_by(&bed, &owner);
    wait_until_healthy(&bed);

    // A network manager removes the addresses that it does not know. Routes from the VIP must survive.
    let node = bed.host(&owner);
    run_command(node, &format!("ip route add 203.0.113.0/24 dev eth0 src {}", vip(0)));
    run_command(node, &format!("ip address del {}/32 dev eth0", vip(0)));
    assert_served_by(&bed, &owner);
    assert!(run_command(node, "ip route").contains("203.0.113.0/24"));
    let route = run_command(node, &format!("ip route get {}", bed.client().ipv4_address(SERVICE_SEGMENT)));
    assert!(route.contains(&format!("src {} ", node.ipv4_address(SERVICE_SEGMENT))), "{route}");

    // The monitor process removes the addresses of a dead daemon.
    let successor = bed.other_balancer(&owner);
    bed.cluster.sigkill(&owner);
    wait_for_address_holder(&bed, Some(&successor), &vips());
    assert_served_by(&bed, &successor);

    // If the monitor dies too, `komainu cleanup` removes them.
    bed.cluster.kill_daemon_and_monitor(&successor);
    let file = bed.cluster.node_file_path(&successor).display().to_string();
    let cleanup = bed.cluster.run_offline_cli_command(&successor, &["cleanup", "-c", &file]).unwrap();
    assert!(cleanup.status.success(), "{cleanup:?}");
    wait_for_address_holder(&bed, None, &vips());
}

/// The upstream router has the same link-local address on the service network.
#[test]
fn link_local_vip_is_the_router_of_the_inside_network() {
    let mut bed = TestBed::new_stopped(TestCpuDemand::MostlyIdle, gateway_topology());
    let _servers = start_local_servers(&bed);
    let far = SocketAddr::new(bed.host("far").ipv6_address(REMOTE_SEGMENT), HTTP_PORT);
    let _far_server = Server::start(bed.host("far"), "far", &[ListenSpec::Http(far)]).unwrap();
    run_command(bed.host("router"), &format!("ip address add {LINK_LOCAL_VIP}/64 dev eth0"));
    run_command(bed.host("router"), &format!("ip route add fd00:20::/64 via {}", vip(1)));
    for host in ["lb1", "lb2", "bi1"] {
        run_command(bed.host(host), &format!("ip -6 route replace default via {LINK_LOCAL_VIP} dev eth0"));
    }
    bed.start_nodes();
    let document = ClusterConfigBuilder::default().with_group(Group {
        name: GROUP_NAME.to_owned(),
        vips: vips().to_vec(),
        inside_vips: vec![INSIDE_VIPS[1], LINK_LOCAL_VIP.into()],
        extra_toml: "local = true".to_owned(),
        ..Group::default()
    });
    bed.cluster.apply_config("lb1", &document).unwrap();
    let first_owner = bed.wait_for_owner();
    let scope = bed.host("bi1").run_in_namespace(|| nix::net::if_::if_nametoindex("eth0")).unwrap();
    let router = SocketAddr::from(SocketAddrV6::new(LINK_LOCAL_VIP, HTTP_PORT, 0, scope));
    let assert_router_is = |owner: &str| {
        wait_for_address_holder(&bed, Some(owner), &[LINK_LOCAL_VIP.into()]);
        wait_for_http(&bed, "bi1", router, "/", owner);
        wait_for_http(&bed, "bi1", far, "/", "far");
        wait_until_healthy(&bed);
    };
    assert_router_is(&first_owner);
    let second_owner = bed.other_balancer(&first_owner);
    switch_over(&bed, &second_owner);
    assert_router_is(&second_owner);
}

/// Starts strongSwan on `host` with one IKEv2 connection, and MOBIKE at its default. Returns the
/// process and the URI of its control socket.
fn start_strongswan(bed: &TestBed, host: &str, local: IpAddr, remote: IpAddr) -> (Process, String) {
    let path = |name: &str| bed.cluster.lab.dir().join(format!("{host}-{name}"));
    let uri = format!("unix://{}", path("charon.vici").display());
    let settings = format!(
        "charon {{\nload = random nonce aes sha1 sha2 hmac kdf gmp kernel-netlink socket-default vici\n\
         filelog {{\nstderr {{\nike = 2\n}}\n}}\nplugins {{\nvici {{\nsocket = {uri}\n}}\n}}\n}}\n"
    );
    let connection = format!(
        "connections {{\nvpn {{\nlocal_addrs = {local}\nremote_addrs = {remote}\n\
         proposals = aes128-sha256-modp2048\nlocal {{\nauth = psk\n}}\nremote {{\nauth = psk\n}}\n}}\n}}\n\
         secrets {{\nike {{\nsecret = only-for-this-test\n}}\n}}\n"
    );
    std::fs::write(path("strongswan.conf"), settings).unwrap();
    std::fs::write(path("swanctl.conf"), connection).unwrap();
    // Each instance needs its own directory for the PID file.
    let mut command = Command::new("unshare");
    command.args(["--mount", "sh", "-c", "mount -t tmpfs tmpfs /run && exec /usr/lib/ipsec/charon"]);
    command.env("STRONGSWAN_CONF", path("strongswan.conf"));
    let process = bed.host(host).start_process("charon", command, &path("charon.log")).unwrap();
    wait_for(
        "strongSwan (packages strongswan-charon and strongswan-swanctl)",
        CLUSTER_STATE_WAIT_TIMEOUT,
        || {
            let mut load = Command::new("swanctl");
            let output = load
                .args(["--load-all", "--uri", &uri, "--file"])
                .arg(path("swanctl.conf"))
                .output()
                .unwrap();
            if output.status.success() { Ok(()) } else { Err(format!("{output:?}")) }
        },
    )
    .unwrap();
    (process, uri)
}

#[test]
#[ignore = "needs strongSwan"]
fn strongswan_stays_on_the_vip_after_a_routing_change() {
    let topology = StandardTopology { service_segment_backend_count: 1, ..StandardTopology::default() };
    let mut bed = TestBed::new_stopped(TestCpuDemand::MostlyIdle, topology);
    let owner = bed.form_cluster(floating_ip_with_nat_service);
    wait_for_address_holder(&bed, Some(&owner), &vips());
    let (node, partner) = (bed.host(&owner), bed.client().ipv4_address(SERVICE_SEGMENT));
    let _partner = start_strongswan(&bed, "client", partner, vip(0));
    let (charon, uri) = start_strongswan(&bed, &owner, vip(0), partner);
    run_command(node, &format!("swanctl --initiate --ike vpn --timeout 20 --uri {uri}"));
    run_command(node, "ip route add 203.0.113.0/24 dev eth0");
    let log = wait_for("strongSwan to check its path", CLUSTER_STATE_WAIT_TIMEOUT, || {
        let log = std::fs::read_to_string(charon.log_path()).unwrap();
        if log.contains("keeping connection path") || log.contains("old path is not available") {
            Ok(log)
        } else {
            Err(log)
        }
    })
    .unwrap();
    assert!(!log.contains("old path is not available"), "{log}");
}

#[test]
fn floating_ip_that_is_alone_in_its_subnet_serves_its_neighbours() {
    let mut bed = unstarted_test_bed_without_backends(TestCpuDemand::Shared);
    let _servers = start_local_servers(&bed);
    let floating: [IpAddr; 2] = ["10.79.0.1", "fd00:79::1"].map(|text| text.parse().unwrap());
    for (address, prefix_len) in [("10.79.0.9", 24), ("fd00:79::9", 64)] {
        bed.client().add_address(SERVICE_SEGMENT, address.parse().unwrap(), prefix_len).unwrap();
    }
    bed.start_nodes();
    let apply = |keys: &str| {
        let extra_toml = format!("local = true\n{keys}");
        let group =
            Group { name: GROUP_NAME.to_owned(), vips: floating.to_vec(), extra_toml, ..Group::default() };
        bed.cluster.apply_config("lb1", &ClusterConfigBuilder::default().with_group(group)).unwrap();
    };
    apply("");
    let is_reported = |status: &Status| status.has_warning("floating_ip_without_route");
    bed.cluster.wait_for_status("lb1", "the warning", CLUSTER_STATE_WAIT_TIMEOUT, is_reported).unwrap();
    apply("subnets = [\"10.79.0.0/24\", \"fd00:79::/64\"]");
    let first = bed.wait_for_owner();
    for owner in [first.clone(), BALANCER_NAMES.iter().find(|node| **node != first).unwrap().to_string()] {
        if owner != first {
            switch_over(&bed, &owner);
        }
        for address in floating {
            wait_for_http(&bed, "client", SocketAddr::new(address, HTTP_PORT), "/", &owner);
        }
        wait_until_healthy(&bed);
    }
    wait_for("the former owner to lose its routes", CLUSTER_STATE_WAIT_TIMEOUT, || {
        let routes = run_command(bed.host(&first), "ip route show table all");
        if routes.contains("10.79.0.0/24") || routes.contains("fd00:79::/64") { Err(routes) } else { Ok(()) }
    })
    .unwrap();
}
