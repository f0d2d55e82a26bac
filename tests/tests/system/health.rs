//! UDP health checks, node eligibility, and other hosts that use a VIP.

use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::time::{Duration, Instant};

use komainu_lab::cluster::document::Service;
use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, wait_for};
use komainu_lab::mac_string;
use komainu_lab::topology::{SERVICE_SEGMENT, StandardTopology};
use komainu_tests::{GROUP_NAME, TestBed, TestCpuDemand, standard_web_cluster_config, vip};

/// Checks four closed ports on one host. Its kernel sends only one ICMP port unreachable per
/// second, so the other probes get no reply.
#[test]
fn backends_on_closed_udp_ports_of_one_host_are_marked_down_and_stay_down() {
    let bed = TestBed::start_web_cluster(TestCpuDemand::MostlyIdle);
    let server = bed.host("be1").ipv4_address(SERVICE_SEGMENT);
    // Restore the kernel's default ICMP rate limit, which the lab disables.
    bed.host("be1").run_in_namespace(|| std::fs::write("/proc/sys/net/ipv4/icmp_ratelimit", "1000").unwrap());
    let ports = 6001..=6004u16;
    let closed = Service {
        name: "closed".to_owned(),
        group: GROUP_NAME.to_owned(),
        address: (vip(0), 6000).into(),
        port_range_end: None,
        protocol: "udp",
        mode: "nat",
        extra_toml: String::new(),
        health_toml: "type = \"udp\"\ninterval_ms = 400\ntimeout_ms = 300\nrise = 2\nfall = 3\n".to_owned(),
        backends: ports.clone().map(|port| (format!("p{port}"), SocketAddr::new(server, port))).collect(),
    };
    bed.cluster
        .apply_config("lb1", &standard_web_cluster_config(&bed.cluster.lab).with_service(closed))
        .unwrap();
    let names: Vec<String> = ports.map(|port| format!("p{port}")).collect();
    for name in &names {
        bed.cluster.wait_for_backend_health("closed", name, "down", CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
    }
    let stay = |names: &[String], duration: Duration| {
        let until = Instant::now() + duration;
        while Instant::now() < until {
            let status = bed.cluster.status("lb1").unwrap();
            for name in names {
                let backend = status.backend("closed", name).unwrap();
                assert_eq!(backend.health, "down", "{name}: {}", backend.reason);
            }
            std::thread::sleep(Duration::from_millis(50));
        }
    };
    stay(&names, Duration::from_secs(8));
    // Open one of the UDP ports, but do not reply to the health check probes.
    let socket = bed.host("be1").run_in_namespace(|| UdpSocket::bind((server, 6001)).unwrap());
    bed.cluster.wait_for_backend_health("closed", "p6001", "up", CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
    stay(&names[1..], Duration::from_secs(3));
    drop(socket);
    bed.cluster.wait_for_backend_health("closed", "p6001", "down", CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
}

fn start_with_gateway(gateway: IpAddr) -> TestBed {
    let mut bed = TestBed::new_stopped(TestCpuDemand::Shared, StandardTopology::default());
    for node in ["lb1", "lb2"] {
        bed.cluster.append_to_config_table(node, "service", &format!("gateway = \"{gateway}\"")).unwrap();
    }
    bed.form_cluster(standard_web_cluster_config);
    bed
}

/// Waits until both balancers are eligible to own VIP groups, or both are ineligible if `is_eligible` is
/// false.
fn wait_for_ownership_eligibility(bed: &TestBed, is_eligible: bool) {
    bed.cluster
        .wait_for_status(
            "wit",
            "both balancers to report the expected eligibility",
            CLUSTER_STATE_WAIT_TIMEOUT,
            |s| s.cluster.members.iter().filter(|m| m.fit == Some(is_eligible)).count() == 2,
        )
        .unwrap();
}

#[test]
fn gateway_that_ignores_ping_counts_as_reachable() {
    let client = StandardTopology::default().topology().host_mut("client").links[0].addresses[0].0;
    let bed = start_with_gateway(client);
    bed.host("client").set_sysctl("ipv4/icmp_echo_ignore_all", "1").unwrap();
    // Wait longer than it takes to declare the gateway unreachable.
    std::thread::sleep(Duration::from_secs(3));
    wait_for_ownership_eligibility(&bed, true);
    bed.cluster.lab.unplug_cable("client", SERVICE_SEGMENT).unwrap();
    wait_for_ownership_eligibility(&bed, false);
    bed.cluster.lab.plug_cable("client", SERVICE_SEGMENT).unwrap();
    wait_for_ownership_eligibility(&bed, true);
}

/// If no node can reach the gateway, the failed gateway check puts no node at a disadvantage.
/// Switchover and failover must work as usual.
#[test]
fn failover_works_when_no_node_reaches_the_gateway() {
    let mut bed = start_with_gateway(IpAddr::from([192, 0, 2, 250]));
    wait_for_ownership_eligibility(&bed, false);
    let owner = bed.wait_for_owner();
    let other = bed.other_balancer(&owner);
    bed.cluster.cli_expect_success("wit", &["switchover", GROUP_NAME, "--to", &other]).unwrap();
    assert_eq!(bed.wait_for_owner_other_than(&owner), other);
    bed.cluster.sigkill(&other);
    assert_eq!(bed.wait_for_owner_other_than(&other), owner);
    assert!(bed.start_udp_stream().wait_for_replies(100, CLUSTER_STATE_WAIT_TIMEOUT));
}

/// Simulates a mistyped VIP that is the address of a running host.
#[test]
fn vip_used_by_another_host_is_rejected_with_its_mac_address() {
    let bed = TestBed::start_web_cluster(TestCpuDemand::Shared);
    let client = bed.client().interface_on_segment(SERVICE_SEGMENT);
    let own = standard_web_cluster_config(&bed.cluster.lab).to_toml();
    let document = |address: IpAddr| format!("{own}\n[[group]]\nname = \"typo\"\nvips = [\"{address}\"]\n");
    for address in [bed.client().ipv4_address(SERVICE_SEGMENT), bed.client().ipv6_address(SERVICE_SEGMENT)] {
        // The witness is not on the service network, so it asks a balancer to probe for the
        // address.
        for node in ["lb1", "wit"] {
            let refused = bed.cluster.try_apply_config(node, &document(address)).unwrap();
            assert!(!refused.status.success(), "{refused:?}");
            for part in [address.to_string(), mac_string(client.mac), "is in use by another host".to_owned()]
            {
                assert!(refused.stderr.contains(&part), "{node}: {part} is not in {}", refused.stderr);
            }
        }
    }
    let free = document(IpAddr::from([192, 0, 2, 201]));
    bed.cluster.try_apply_config("wit", &free).unwrap().require_success("apply").unwrap();
    // An active VIP that this cluster answers for is not an address conflict.
    bed.cluster.wait_for_owner("typo", CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
    for node in ["lb1", "lb2"] {
        bed.cluster.try_apply_config(node, &free).unwrap().require_success("apply again").unwrap();
    }
}

#[test]
fn status_names_a_machine_that_claims_a_vip() {
    let mut bed = TestBed::start_web_cluster(TestCpuDemand::Shared);
    let owner = bed.wait_for_owner();
    // This test creates a second host with the VIP on purpose, so disable the single-owner check.
    bed.stop_vip_monitor();
    let client = bed.client();
    client.add_address(SERVICE_SEGMENT, vip(0), 24).unwrap();
    let mac = mac_string(client.interface_on_segment(SERVICE_SEGMENT).mac);
    let mut next = 210u8;
    wait_for("status to name the other machine", CLUSTER_STATE_WAIT_TIMEOUT, || {
        // Trigger an ARP request for an unused address, with the VIP as the sender address.
        next = if next == 250 { 210 } else { next + 1 };
        client.run_in_namespace(|| {
            let socket = UdpSocket::bind((vip(0), 0)).unwrap();
            match socket.send_to(b"x", (IpAddr::from([192, 0, 2, next]), 9)) {
                Err(e) if e.kind() != ErrorKind::HostUnreachable => panic!("{e}"),
                _ => {}
            }
        });
        let notices = bed.cluster.status(&owner).unwrap().notices;
        let named = notices.iter().any(|n| n.contains(&mac) && n.contains(&vip(0).to_string()));
        if named { Ok(()) } else { Err(format!("{notices:?}")) }
    })
    .unwrap();
}

/// The link of the preferred node flaps, with equal up and down times.
#[test]
fn flapping_link_causes_a_limited_number_of_failovers() {
    let mut bed = TestBed::new_stopped(TestCpuDemand::MostlyIdle, StandardTopology::default());
    bed.form_cluster(standard_web_cluster_config);
    let plain = standard_web_cluster_config(&bed.cluster.lab).to_toml();
    let preferring = plain.replacen(
        "[[group]]\n",
        "[[group]]\nprefer = \"lb1\"\npreempt = true\npreempt_delay_ms = 500\n",
        1,
    );
    bed.cluster.try_apply_config("wit", &preferring).unwrap().require_success("apply").unwrap();
    let epoch = |bed: &TestBed| bed.cluster.status("wit").unwrap().group(GROUP_NAME).unwrap().epoch;
    wait_for("the preferred node to own the group", CLUSTER_STATE_WAIT_TIMEOUT, || {
        let owner = bed.wait_for_owner();
        if owner == "lb1" { Ok(()) } else { Err(owner) }
    })
    .unwrap();
    let before = epoch(&bed);
    for _ in 0..8 {
        bed.cluster.lab.unplug_cable("lb1", SERVICE_SEGMENT).unwrap();
        std::thread::sleep(Duration::from_millis(800));
        bed.cluster.lab.plug_cable("lb1", SERVICE_SEGMENT).unwrap();
        std::thread::sleep(Duration::from_millis(800));
    }
    let moves = epoch(&bed) - before;
    assert!((1..=5).contains(&moves), "the group moved {moves} times");
    wait_for("the group to move back", Duration::from_secs(60), || {
        let owner = bed.wait_for_owner();
        if owner == "lb1" { Ok(()) } else { Err(owner) }
    })
    .unwrap();
}
