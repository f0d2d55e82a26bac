//! Local delivery to nginx and dnsmasq, tracking, and the choice of ports.

use std::net::{IpAddr, SocketAddr, TcpStream};
use std::process::Command;
use std::thread::sleep;
use std::time::Duration;

use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, Status, wait_for};
use komainu_lab::standard::{ECHO_PORT, HTTP_PORT};
use komainu_lab::topology::{SERVICE_SEGMENT, addr};
use komainu_lab::traffic::http::{download, upload};
use komainu_lab::traffic::ping::ping;
use komainu_lab::traffic::server::{ListenSpec, Server};
use komainu_tests::fixtures::forwarding::assert_fragmented_datagrams_are_answered;
use komainu_tests::nftables::load_nftables_rules;
use komainu_tests::{GROUP_NAME, RESPONSE_TIMEOUT, TestBed, TestCpuDemand, udp_echo_address, vip};
use nix::sys::signal::Signal;

use super::fixture::{
    BALANCER_NAMES, CLIENT_ATTEMPT_TIMEOUT, NO_RESPONSE_WAIT, apply_vip_group_config,
    host_address_in_same_family, start_nginx_and_dnsmasq, start_with_local_delivery, tracked_checks_toml,
    unstarted_test_bed_without_backends, vips, wait_for_address_holder, wait_for_http, wait_for_log_entry,
    wait_until_healthy, wait_until_served,
};
use super::programs::{DNS_PORT, LOOPBACK_ADDRESSES, WILDCARD_ADDRESSES, resolve_over_udp, start_nginx};

/// Health check settings that are tolerant enough that a short stall of the test machine does not
/// move the VIP.
const LENIENT_HEALTH_CHECK_TOML: &str = "interval_ms = 400, timeout_ms = 400, rise = 1, fall = 5";
/// Twice the detection time of [`LENIENT_HEALTH_CHECK_TOML`].
const HEALTH_OBSERVATION_TIME: Duration = Duration::from_secs(4);
const TRANSFER_PORT: u16 = 8000;
const METRICS_PORT: u16 = 7802;
const CONSOLE_PORT: u16 = 7803;

pub fn vip_follows_programs_that_bind_to_it() {
    let mut bed = unstarted_test_bed_without_backends(TestCpuDemand::MostlyIdle);
    let owner = start_with_local_delivery(&mut bed);
    let standby = bed.other_balancer(&owner);
    // Also listen on the loopback address, because the health checks of tracked programs connect to
    // it.
    let addresses = [vip(0), vip(1), LOOPBACK_ADDRESSES[0]];
    let programs = start_nginx_and_dnsmasq(&bed, &addresses);
    assert_all_hosts_are_served(&bed, &owner);
    assert_large_packets_arrive(&bed, &owner);
    apply_vip_group_config(&bed, &tracked_checks_toml(LENIENT_HEALTH_CHECK_TOML));
    wait_until_healthy(&bed);
    assert_blocked_port_is_reported(&bed, &owner);

    // If a tracked program fails on every balancer, the VIP must not move, and the other program
    // must remain reachable.
    let epoch = || bed.cluster.status("wit").unwrap().group(GROUP_NAME).unwrap().epoch;
    let first_epoch = epoch();
    programs[&standby].nginx.sigkill();
    let is_reported = |status: &Status| status.has_warning("node_not_ready");
    bed.cluster
        .wait_for_status("wit", "a warning about the standby", CLUSTER_STATE_WAIT_TIMEOUT, is_reported)
        .unwrap();
    programs[&owner].nginx.sigkill();
    sleep(HEALTH_OBSERVATION_TIME);
    assert_eq!(
        epoch(),
        first_epoch,
        "{}",
        bed.cluster.cli_expect_success("wit", &["events"]).unwrap().stdout
    );
    vips().into_iter().for_each(|ip| wait_for_dns_over_udp(&bed, ip));

    // The VIP moves to the only balancer on which the program works.
    let _nginx = start_nginx(&bed.cluster.lab, &standby, &addresses);
    assert_eq!(bed.wait_for_owner_other_than(&owner), standby);
    assert_all_hosts_are_served(&bed, &standby);
}

pub fn wildcard_programs_receive_only_the_configured_ports() {
    let mut bed = unstarted_test_bed_without_backends(TestCpuDemand::MostlyIdle);
    for node in BALANCER_NAMES {
        let metrics = format!("[metrics]\nlisten = \"[::]:{METRICS_PORT}\"\n");
        bed.cluster.append_node_config(node, &metrics).unwrap();
        let console = format!("[console]\nlisten = \"0.0.0.0:{CONSOLE_PORT}\"\n");
        bed.cluster.append_node_config(node, &console).unwrap();
    }
    let programs = start_nginx_and_dnsmasq(&bed, &WILDCARD_ADDRESSES);
    let first_owner = start_with_local_delivery(&mut bed);
    apply_vip_group_config(&bed, &tracked_checks_toml(LENIENT_HEALTH_CHECK_TOML));
    assert_all_hosts_are_served(&bed, &first_owner);
    wait_until_healthy(&bed);

    // Simulate a hung program. The kernel still accepts connections and datagrams for it.
    programs[&first_owner].dnsmasq.signal(Signal::SIGSTOP);
    let owner = bed.wait_for_owner_other_than(&first_owner);
    assert_all_hosts_are_served(&bed, &owner);
    programs[&first_owner].dnsmasq.signal(Signal::SIGCONT);

    for (ip, port) in [(vip(0), CONSOLE_PORT), (vip(0), METRICS_PORT), (vip(1), METRICS_PORT)] {
        assert_closed_only_on_the_vip(&bed, &owner, ip, port);
    }

    // One of Komainu's own ports is reachable on the VIP only if it is listed individually, not if
    // it is part of a port range.
    apply_vip_group_config(
        &bed,
        "local_ports = [\"udp/53\", \"tcp/79-81\", \"tcp/7802\", \"tcp/7803-7810\"]",
    );
    for ip in vips() {
        wait_for_port(&bed, SocketAddr::new(ip, METRICS_PORT), true);
        wait_for_port(&bed, SocketAddr::new(ip, DNS_PORT), false);
        wait_for_http(&bed, "client", SocketAddr::new(ip, HTTP_PORT), "/", &owner);
        wait_for_dns_over_udp(&bed, ip);
        wait_for_ping(&bed, ip);
        assert_closed_only_on_the_vip(&bed, &owner, ip, DNS_PORT);
    }
    assert_closed_only_on_the_vip(&bed, &owner, vip(0), CONSOLE_PORT);

    // Without local delivery, the VIP answers ping and nothing else.
    apply_vip_group_config(&bed, "");
    wait_for_address_holder(&bed, None, &vips());
    for ip in vips() {
        wait_for_ping(&bed, ip);
        assert_closed_only_on_the_vip(&bed, &owner, ip, HTTP_PORT);
        let response = bed.client().run_in_namespace(|| resolve_over_udp(ip, "off", NO_RESPONSE_WAIT));
        assert!(response.is_err(), "dnsmasq still answers at {ip}");
    }

    apply_vip_group_config(&bed, "local = true");
    assert_interface_faults_are_handled(&bed, &owner);
}

/// Checks three interface faults. If the TUN device is down, the owner must bring it up again. If
/// the device is deleted, the owner must give up the VIP group. A balancer without the VIP's subnet
/// must not be ready.
fn assert_interface_faults_are_handled(bed: &TestBed, owner: &str) {
    let run_ip = |args: &str| {
        let output =
            bed.host(owner).run_in_namespace(|| Command::new("ip").args(args.split(' ')).output()).unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    };
    wait_for_address_holder(bed, Some(owner), &vips());
    run_ip("link set kmhost0 down");
    wait_for("kmhost0 to be up again", CLUSTER_STATE_WAIT_TIMEOUT, || {
        let links = run_ip("link show up");
        if links.contains("kmhost0") { Ok(()) } else { Err(links) }
    })
    .unwrap();
    wait_until_served(bed, "client", owner, &vips());

    let standby = bed.other_balancer(owner);
    let (host, prefix_len) = (bed.host(&standby), addr::IPV4_AND_IPV6_PREFIX_LENGTHS.1);
    let address = host.ipv6_address(SERVICE_SEGMENT);
    wait_until_healthy(bed);
    host.remove_address(SERVICE_SEGMENT, address, prefix_len).unwrap();
    let is_reported = |status: &Status| status.has_warning("node_not_ready");
    bed.cluster
        .wait_for_status("wit", "a warning about the lost subnet", CLUSTER_STATE_WAIT_TIMEOUT, is_reported)
        .unwrap();
    host.add_address(SERVICE_SEGMENT, address, prefix_len).unwrap();
    wait_until_healthy(bed);

    run_ip("link delete kmhost0");
    assert_eq!(bed.wait_for_owner_other_than(owner), standby);
    wait_until_served(bed, "client", &standby, &vips());
}

/// Blocks the DNS port of the VIP with a firewall rule on the owner. The owner's local health check
/// misses this block. Asserts that the standby's VIP probe detects it.
fn assert_blocked_port_is_reported(bed: &TestBed, owner: &str) {
    let standby = bed.host(&bed.other_balancer(owner)).ipv4_address(SERVICE_SEGMENT);
    wait_for_log_entry(bed, owner, "dnsmasq", &format!(" example.com from {standby}"));
    let rules = format!(
        "table ip blocked {{\nchain incoming {{\ntype filter hook input priority 0;\n\
         ip daddr {} udp dport {DNS_PORT} drop\n}}\n}}\n",
        vip(0)
    );
    load_nftables_rules(bed.host(owner), &rules).unwrap();
    let is_reported =
        |status: &Status| status.has_warning_for_subject("local_delivery_probe_failed", &vip(0).to_string());
    bed.cluster.wait_for_status("wit", "a failed probe", CLUSTER_STATE_WAIT_TIMEOUT, is_reported).unwrap();
    load_nftables_rules(bed.host(owner), "delete table ip blocked\n").unwrap();
    wait_until_healthy(bed);
}

/// Asserts that only `owner` has the VIPs, and that its programs serve a client and both balancers.
fn assert_all_hosts_are_served(bed: &TestBed, owner: &str) {
    wait_for_address_holder(bed, Some(owner), &vips());
    for client in ["client", "lb1", "lb2"] {
        wait_until_served(bed, client, owner, &vips());
    }
}

/// Asserts that fragmented datagrams and bulk TCP transfers arrive intact in both directions.
fn assert_large_packets_arrive(bed: &TestBed, owner: &str) {
    for (family, ip) in vips().into_iter().enumerate() {
        let transfers = SocketAddr::new(ip, TRANSFER_PORT);
        let listens = [ListenSpec::UdpEcho(SocketAddr::new(ip, ECHO_PORT)), ListenSpec::Http(transfers)];
        let _server = Server::start(bed.host(owner), owner, &listens).unwrap();
        assert_fragmented_datagrams_are_answered(bed.client(), udp_echo_address(family), 4);
        bed.client().run_in_namespace(|| download(transfers, 4 << 20, RESPONSE_TIMEOUT)).unwrap();
        bed.client().run_in_namespace(|| upload(transfers, 4 << 20, RESPONSE_TIMEOUT)).unwrap();
    }
}

/// Asserts that a TCP port is open on the owner's own address, but not on the VIP `ip`.
fn assert_closed_only_on_the_vip(bed: &TestBed, owner: &str, ip: IpAddr, port: u16) {
    wait_for_port(
        bed,
        SocketAddr::new(host_address_in_same_family(bed.host(owner), SERVICE_SEGMENT, ip), port),
        true,
    );
    let target = SocketAddr::new(ip, port);
    let connection = bed.client().run_in_namespace(|| TcpStream::connect_timeout(&target, NO_RESPONSE_WAIT));
    assert!(connection.is_err(), "{target} accepts connections");
}

fn wait_for_port(bed: &TestBed, target: SocketAddr, is_open: bool) {
    let timeout = if is_open { CLIENT_ATTEMPT_TIMEOUT } else { NO_RESPONSE_WAIT };
    wait_for(
        &format!("{target} to be {}", if is_open { "open" } else { "closed" }),
        CLUSTER_STATE_WAIT_TIMEOUT,
        || {
            let connection = bed.client().run_in_namespace(|| TcpStream::connect_timeout(&target, timeout));
            if connection.is_ok() == is_open { Ok(()) } else { Err(format!("{connection:?}")) }
        },
    )
    .unwrap();
}

fn wait_for_dns_over_udp(bed: &TestBed, ip: IpAddr) {
    wait_for(&format!("a DNS response from {ip}"), CLUSTER_STATE_WAIT_TIMEOUT, || {
        bed.client()
            .run_in_namespace(|| resolve_over_udp(ip, "any", CLIENT_ATTEMPT_TIMEOUT))
            .map_err(|e| e.to_string())
    })
    .unwrap();
}

fn wait_for_ping(bed: &TestBed, ip: IpAddr) {
    wait_for(&format!("an echo reply from {ip}"), CLUSTER_STATE_WAIT_TIMEOUT, || {
        bed.client().run_in_namespace(|| ping(ip, 1, 56, CLIENT_ATTEMPT_TIMEOUT)).map_err(|e| e.to_string())
    })
    .unwrap();
}
