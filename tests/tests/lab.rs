//! Tests the network namespace lab, on which the other tests rely.

// A failed setup step should fail the test, so helpers may call `unwrap`.
#![allow(clippy::unwrap_used)]

use std::io::{ErrorKind, Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, UdpSocket};
use std::os::fd::OwnedFd;
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::time::{Duration, Instant};

use komainu_lab::cluster::wait_for;
use komainu_lab::topology::{CLUSTER_SEGMENT, SERVICE_SEGMENT};
use komainu_lab::traffic::http;
use komainu_lab::traffic::pinger::Pingers;
use komainu_lab::traffic::server::{ListenSpec, Server};
use komainu_lab::traffic::set_realtime_priority;
use komainu_lab::traffic::stream::{UdpStream, UdpStreamSettings};
use komainu_lab::vip_monitor::VipMonitor;
use komainu_lab::{Lab, StandardTopology, addr};
use komainu_tests::faults::power;
use komainu_tests::kit::Client;
use nix::sched::{CpuSet, sched_getcpu, sched_setaffinity};
use nix::unistd::Pid;

const TIMEOUT: Duration = Duration::from_secs(20);

const DELIVERY_TIMEOUT: Duration = Duration::from_millis(60);

/// Returns whether a datagram from `from` reaches `to` immediately. A datagram that is delayed, or
/// dropped by a port that has just come up, counts as lost.
fn datagram_reaches(
    lab: &Lab,
    from: &str,
    to: &str,
    segment: &str,
    address: fn(&Lab, &str, &str) -> IpAddr,
) -> bool {
    let target = address(lab, to, segment);
    let receiver = lab.host(to).run_in_namespace(|| UdpSocket::bind((target, 0)).unwrap());
    receiver.set_read_timeout(Some(DELIVERY_TIMEOUT)).unwrap();
    let at = receiver.local_addr().unwrap();
    let source = address(lab, from, segment);
    let sender = lab.host(from).run_in_namespace(|| UdpSocket::bind((source, 0)).unwrap());
    sender.send_to(b"x", at).unwrap();
    receiver.recv(&mut [0; 8]).is_ok()
}

/// Like [`datagram_reaches`], but retries to allow for neighbour resolution, which the kernel
/// repeats once per second.
fn eventually_reaches(
    lab: &Lab,
    from: &str,
    to: &str,
    segment: &str,
    address: fn(&Lab, &str, &str) -> IpAddr,
) -> bool {
    let deadline = Instant::now() + Duration::from_secs(10);
    while Instant::now() < deadline {
        if datagram_reaches(lab, from, to, segment, address) {
            return true;
        }
    }
    false
}

fn host_ipv4(lab: &Lab, host: &str, segment: &str) -> IpAddr {
    lab.host(host).ipv4_address(segment)
}

fn host_ipv6(lab: &Lab, host: &str, segment: &str) -> IpAddr {
    lab.host(host).ipv6_address(segment)
}

#[test]
fn hosts_on_a_segment_reach_each_other_over_ipv4_and_ipv6() {
    let lab = Lab::build(&StandardTopology::default().topology()).unwrap();
    assert!(eventually_reaches(&lab, "client", "be1", SERVICE_SEGMENT, host_ipv4));
    assert!(eventually_reaches(&lab, "client", "be1", SERVICE_SEGMENT, host_ipv6));
    assert!(eventually_reaches(&lab, "lb1", "wit", CLUSTER_SEGMENT, host_ipv4));
    assert!(eventually_reaches(&lab, "wit", "lb2", CLUSTER_SEGMENT, host_ipv6));
}

#[test]
fn partition_separates_only_the_two_given_hosts() {
    let lab = Lab::build(&StandardTopology::default().topology()).unwrap();
    lab.partition("lb1", "lb2", CLUSTER_SEGMENT).unwrap();
    for family in [host_ipv4, host_ipv6] {
        assert!(!datagram_reaches(&lab, "lb1", "lb2", CLUSTER_SEGMENT, family));
        assert!(!datagram_reaches(&lab, "lb2", "lb1", CLUSTER_SEGMENT, family));
        assert!(eventually_reaches(&lab, "lb1", "wit", CLUSTER_SEGMENT, family));
        assert!(eventually_reaches(&lab, "wit", "lb2", CLUSTER_SEGMENT, family));
        assert!(eventually_reaches(&lab, "lb1", "lb2", SERVICE_SEGMENT, family));
    }
    lab.heal_partition("lb1", "lb2", CLUSTER_SEGMENT).unwrap();
    assert!(eventually_reaches(&lab, "lb1", "lb2", CLUSTER_SEGMENT, host_ipv4));
}

#[test]
fn one_way_partition_blocks_only_one_direction() {
    let lab = Lab::build(&StandardTopology::default().topology()).unwrap();
    // Resolve neighbours before the one-way partition, because ARP needs both directions.
    assert!(
        eventually_reaches(&lab, "lb1", "lb2", CLUSTER_SEGMENT, host_ipv4)
            && eventually_reaches(&lab, "lb2", "lb1", CLUSTER_SEGMENT, host_ipv4)
    );
    lab.partition_one_way("lb1", "lb2", CLUSTER_SEGMENT).unwrap();
    assert!(!datagram_reaches(&lab, "lb1", "lb2", CLUSTER_SEGMENT, host_ipv4));
    assert!(eventually_reaches(&lab, "lb2", "lb1", CLUSTER_SEGMENT, host_ipv4));
}

#[test]
fn packet_loss_matches_the_configured_rate() {
    let lab = Lab::build(&StandardTopology::default().topology()).unwrap();
    assert!(eventually_reaches(&lab, "lb1", "lb2", CLUSTER_SEGMENT, host_ipv4));
    lab.set_packet_loss("lb1", "lb2", CLUSTER_SEGMENT, 0.5).unwrap();
    let got = (0..40).filter(|_| datagram_reaches(&lab, "lb1", "lb2", CLUSTER_SEGMENT, host_ipv4)).count();
    assert!((5..=35).contains(&got), "{got} of 40 arrived");
}

#[test]
fn unplugged_host_is_unreachable_until_it_is_plugged_in() {
    let lab = Lab::build(&StandardTopology::default().topology()).unwrap();
    lab.unplug_cable("be1", SERVICE_SEGMENT).unwrap();
    assert!(!datagram_reaches(&lab, "client", "be1", SERVICE_SEGMENT, host_ipv4));
    lab.plug_cable("be1", SERVICE_SEGMENT).unwrap();
    assert!(eventually_reaches(&lab, "client", "be1", SERVICE_SEGMENT, host_ipv4));
    lab.host("be1").set_link_up(SERVICE_SEGMENT, false).unwrap();
    lab.host("be1").set_link_up(SERVICE_SEGMENT, true).unwrap();
    assert!(eventually_reaches(&lab, "client", "be1", SERVICE_SEGMENT, host_ipv6));
}

#[test]
fn host_that_loses_power_closes_no_connection_and_boots_without_them() {
    let lab = Lab::build(&StandardTopology::default().topology()).unwrap();
    let address = SocketAddr::new(host_ipv4(&lab, "be1", SERVICE_SEGMENT), 9000);
    let listener = lab.host("be1").run_in_namespace(|| TcpListener::bind(address)).unwrap();
    let mut connection = Client::new(address).on(lab.host("client")).connect().unwrap();
    // The command holds the only descriptor of the accepted connection.
    let mut command = Command::new("sleep");
    command.arg("60").stdin(OwnedFd::from(listener.accept().unwrap().0));
    let mut server = lab.host("be1").run_in_namespace(move || command.spawn()).unwrap();

    power::switch_off(&lab, &["be1"]).unwrap();
    assert!(!server.wait().unwrap().success());
    power::switch_on(&lab, "be1").unwrap();

    // A socket that had survived would repeat its FIN in this time.
    assert!(connection.receives_nothing_for(Duration::from_secs(2)));
    connection.send("ping").unwrap();
    assert_eq!(connection.next_line().unwrap_err().kind(), ErrorKind::ConnectionReset);
}

#[test]
fn clients_behind_the_router_reach_the_service_segment() {
    let lab =
        Lab::build(&StandardTopology { has_remote_client: true, ..StandardTopology::default() }.topology())
            .unwrap();
    for target in
        [lab.host("be1").ipv4_address(SERVICE_SEGMENT), lab.host("be1").ipv6_address(SERVICE_SEGMENT)]
    {
        let listener =
            lab.host("be1").run_in_namespace(|| TcpListener::bind(SocketAddr::new(target, 80)).unwrap());
        let mut there = lab
            .host("far")
            .run_in_namespace(|| {
                std::net::TcpStream::connect_timeout(&listener.local_addr().unwrap(), Duration::from_secs(5))
            })
            .unwrap();
        let (mut here, from) = listener.accept().unwrap();
        assert_eq!(
            from.ip(),
            if target.is_ipv4() { "203.0.113.10" } else { "2001:db8:0:f::a" }.parse::<IpAddr>().unwrap()
        );
        there.write_all(b"hello").unwrap();
        let mut buf = [0; 5];
        here.read_exact(&mut buf).unwrap();
        assert_eq!(&buf, b"hello");
    }
}

#[test]
fn test_servers_and_clients_count_requests_and_losses() {
    let lab = Lab::build(&StandardTopology::default().topology()).unwrap();
    let host = lab.host("be1");
    for ip in [host.ipv4_address(SERVICE_SEGMENT), host.ipv6_address(SERVICE_SEGMENT)] {
        let at = |port| SocketAddr::new(ip, port);
        let listens = [ListenSpec::Http(at(80)), ListenSpec::TcpEcho(at(7)), ListenSpec::UdpEcho(at(7))];
        let mut server = Server::start(host, "be1", &listens).unwrap();
        let client = lab.host("client");

        let counts = http::send_requests(client, at(80), 5, TIMEOUT);
        assert_eq!((counts.count_for_backend("be1"), counts.failed), (5, 0), "{counts:?}");
        assert_eq!(server.counts().requests, 5);
        client.run_in_namespace(|| http::download(at(80), 5_000_001, TIMEOUT)).unwrap();
        assert_eq!(client.run_in_namespace(|| http::get(at(80), "/healthz", TIMEOUT)).unwrap().status, 200);
        server.set_healthy(false);
        assert_eq!(client.run_in_namespace(|| http::get(at(80), "/healthz", TIMEOUT)).unwrap().status, 503);

        let pingers = Pingers::start(client, at(7), 2, Duration::from_millis(5), TIMEOUT).unwrap();
        let stream = UdpStream::start(
            client,
            at(7),
            UdpStreamSettings { flow_count: 3, ..UdpStreamSettings::default() },
        )
        .unwrap();
        assert!(stream.wait_for_replies(50, TIMEOUT) && pingers.wait_for_replies(5, TIMEOUT));
        server.kill();
        // Keep the server down until the stream has lost datagrams.
        let before = stream.report().lost_datagrams();
        wait_for("datagrams to be lost", TIMEOUT, || match stream.report().lost_datagrams() - before {
            lost if lost >= 40 => Ok(()),
            lost => Err(format!("{lost}")),
        })
        .unwrap();
        assert!(pingers.wait_for_replies(1, TIMEOUT));
        assert!(pingers.stop().iter().all(|c| c.backend == "be1" && c.error.is_some()));
        server.restart().unwrap();
        assert!(stream.wait_for_replies(50, TIMEOUT));
        let report = stream.stop();
        assert_eq!(report.per_backend.keys().collect::<Vec<_>>(), ["be1"]);
        assert!(
            report.lost_datagrams() >= 40 && report.longest_gap() >= Duration::from_millis(20),
            "{report:?}"
        );
    }
}

#[test]
fn server_restarts_while_a_child_process_holds_its_sockets() {
    let lab = Lab::build(&StandardTopology::default().topology()).unwrap();
    let host = lab.host("be1");
    let at = SocketAddr::new(host.ipv4_address(SERVICE_SEGMENT), 7);
    let mut server = Server::start(host, "be1", &[ListenSpec::TcpEcho(at), ListenSpec::UdpEcho(at)]).unwrap();
    let mut child = Command::new("true");
    let pause = Duration::from_millis(300);
    let (start_signal, mut begun) =
        nix::unistd::pipe().map(|(read, write)| (write, std::fs::File::from(read))).unwrap();
    // SAFETY: between fork and exec the closure only writes to a pipe and sleeps.
    unsafe {
        child.pre_exec(move || {
            nix::unistd::write(&start_signal, b"!")?;
            std::thread::sleep(pause);
            Ok(())
        });
    }
    let starting = std::thread::spawn(move || child.status().unwrap());
    begun.read_exact(&mut [0]).unwrap();
    server.kill();
    server.restart().unwrap();
    assert!(starting.join().unwrap().success());
}

#[test]
fn vip_monitor_detects_owners_and_backends_do_not_claim_the_vip() {
    let lab = Lab::build(&StandardTopology::default().topology()).unwrap();
    let vips = addr::service_segment_addresses(addr::FIRST_VIP_HOST_NUMBER);
    let watch = VipMonitor::start(&lab, &vips, Duration::from_millis(2)).unwrap();
    assert!(watch.wait_for_probes(20, TIMEOUT));
    assert!(watch.claim_log().claims.is_empty(), "{:?}", watch.claim_log().claims);

    let (v4, v6) = (vips[0], vips[1]);
    let claims = |host: &str, vip| {
        let deadline = Instant::now() + TIMEOUT;
        while Instant::now() < deadline {
            if watch.claim_log().claims.iter().filter(|c| c.host == host && c.vip == vip).count() > 10 {
                return true;
            }
            std::thread::sleep(Duration::from_millis(5));
        }
        false
    };
    lab.host("lb1").add_address(SERVICE_SEGMENT, v4, 24).unwrap();
    lab.host("lb1").add_address(SERVICE_SEGMENT, v6, 64).unwrap();
    assert!(claims("lb1", v4) && claims("lb1", v6));
    watch.claim_log().assert_one_owner();
    lab.host("lb2").add_address(SERVICE_SEGMENT, v4, 24).unwrap();
    assert!(claims("lb2", v4));
    assert!(
        watch.stop().total_split_brain_ms() > 0,
        "the watch did not detect two hosts with the same address"
    );
}

#[test]
fn process_runs_in_its_host_namespace_and_is_killed_on_drop() {
    let lab = Lab::build(&StandardTopology::default().topology()).unwrap();
    let log = lab.dir().join("sh.log");
    let mut command = std::process::Command::new("/bin/sh");
    command.args(["-c", "cat /proc/net/fib_trie; exec sleep 1000"]);
    let process = lab.host("be2").start_process("sh", command, &log).unwrap();
    let deadline = Instant::now() + TIMEOUT;
    while !std::fs::read_to_string(&log).unwrap().contains("192.0.2.12") {
        assert!(Instant::now() < deadline, "{}", std::fs::read_to_string(&log).unwrap());
        std::thread::sleep(Duration::from_millis(5));
    }
    let alive = format!("/proc/{}", process.pid());
    assert!(std::fs::exists(&alive).unwrap());
    drop(process);
    assert!(!std::fs::exists(&alive).unwrap());
    let dir = lab.dir().to_owned();
    drop(lab);
    assert!(!dir.exists());
}

/// A claim that the monitor has not read yet could be that of a second owner.
#[test]
fn vip_monitor_reports_claims_although_its_capture_waits_for_a_cpu() {
    let lab = Lab::build(&StandardTopology::default().topology()).unwrap();
    let vip = addr::service_segment_addresses(addr::FIRST_VIP_HOST_NUMBER)[0];
    lab.host("lb1").add_address(SERVICE_SEGMENT, vip, 24).unwrap();
    let since = Instant::now();
    let (claimants, running_log, final_log) = lab.host("lb1").run_in_namespace(|| {
        // The capture inherits this CPU, and runs only while this thread sleeps.
        let mut cpus = CpuSet::new();
        cpus.set(sched_getcpu().unwrap()).unwrap();
        sched_setaffinity(Pid::from_raw(0), &cpus).unwrap();
        let watch = VipMonitor::start(&lab, &[vip], Duration::ZERO).unwrap();
        set_realtime_priority();
        // A datagram to an unused address causes an ARP request that has the VIP as its sender.
        let socket = UdpSocket::bind((vip, 0)).unwrap();
        let claim = |number: u8| {
            let unused = addr::service_segment_addresses(200 + number)[0];
            socket.send_to(b"x", (unused, 9)).unwrap();
        };
        claim(0);
        let claimants = watch.hosts_claiming_vip_since(vip, since);
        (1..10).for_each(claim);
        let running_log = watch.claim_log();
        (10..30).for_each(claim);
        (claimants, running_log, watch.stop())
    });
    assert!(claimants.contains("lb1"), "{claimants:?}");
    assert!(running_log.claims.len() >= 10, "{running_log:?}");
    assert!(final_log.claims.len() >= 30, "{final_log:?}");
}
