//! Balancers in separate subnets. The fault matrix covers the modes that work there.

use std::net::{IpAddr, Ipv6Addr};

use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, wait_for};
use komainu_lab::topology::{RouteSpec, SERVICE_SEGMENT, StandardTopology, Topology, addr, dual_stack_link};
use komainu_tests::bird::ROUTED_VIPS;
use komainu_tests::{TestBed, TestCpuDemand};

/// Returns the IPv4 and IPv6 addresses of host number `host` in the second balancer's subnet.
fn second_rack_addresses(host: u8) -> [IpAddr; 2] {
    [[10, 30, 0, host].into(), Ipv6Addr::new(0xfd00, 0x30, 0, 0, 0, 0, 0, host.into()).into()]
}

#[test]
fn apply_rejects_settings_that_need_a_common_subnet() {
    let mut topology: Topology =
        StandardTopology { has_remote_client: true, ..StandardTopology::default() }.into();
    let gateway = second_rack_addresses(addr::ROUTER_HOST_NUMBER);
    topology.host_mut("router").links[0]
        .addresses
        .extend(dual_stack_link(SERVICE_SEGMENT, 0, gateway).addresses);
    let second = topology.host_mut("lb2");
    second.links[0] = dual_stack_link(SERVICE_SEGMENT, 0, second_rack_addresses(addr::node_ip_host_part(2)));
    second.routes = gateway.map(RouteSpec::default_via).to_vec();
    let mut bed = TestBed::new_stopped(TestCpuDemand::MostlyIdle, topology);
    bed.start_nodes();

    let backend = bed.host("be1").ipv4_address(SERVICE_SEGMENT);
    let snat = addr::service_segment_addresses(addr::FIRST_SNAT_HOST_NUMBER)[0];
    let dry_run = |node: &str, vip: IpAddr, announce: &str, mode: &str| {
        let file = bed.cluster.lab.dir().join("racks.toml");
        let text = format!(
            "[[group]]\nname = \"web\"\nvips = [\"{vip}\"]\nsnat = [\"{snat}\"]\nannounce = \"{announce}\"\n\
             [[service]]\nname = \"web\"\ngroup = \"web\"\nvip = \"{vip}\"\nport = 80\nmode = \"{mode}\"\n\
             [[service.backend]]\nname = \"be1\"\naddress = \"{backend}\"\nport = 80\n"
        );
        std::fs::write(&file, text).unwrap();
        bed.cluster.run_cli_on_node(node, &["apply", "--dry-run", "-f", file.to_str().unwrap()]).unwrap()
    };
    let on_link_vip = addr::service_segment_addresses(addr::FIRST_VIP_HOST_NUMBER)[0];
    for (node, vip, announce, mode, reason) in [
        ("wit", on_link_vip, "arp", "dsr", "only lb1 is in this VIP's subnet"),
        ("lb1", ROUTED_VIPS[0], "route", "dsr", "which is not the case for lb2"),
        ("lb1", ROUTED_VIPS[0], "arp", "tcp", "the balancers share no subnet"),
        ("lb2", ROUTED_VIPS[0], "route", "nat", "replies would not reach lb2"),
    ] {
        // Retry, because configuration validation skips a balancer that responds too late.
        wait_for("the configuration to be rejected", CLUSTER_STATE_WAIT_TIMEOUT, || {
            let output = dry_run(node, vip, announce, mode);
            let is_rejected = !output.status.success() && output.stderr.contains(reason);
            is_rejected.then_some(()).ok_or_else(|| format!("{output:?}"))
        })
        .unwrap();
    }
    dry_run("lb1", ROUTED_VIPS[0], "route", "tcp").require_success("apply").unwrap();
}
