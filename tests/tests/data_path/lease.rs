//! Without a lease the data path must not forward packets, answer ARP or neighbour discovery, or
//! announce VIPs.

use std::io::Read;
use std::net::{IpAddr, UdpSocket};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use komainu_lab::topology::addr;
use komainu_lab::{Lab, StandardTopology};
use komainu_packet::lane::DataPathKind;
use komainu_packet::lane::kernel::ArpNdpSuppressor;
use komainu_packet::lane::user_space::AfPacketConfig;
use komainu_packet::lease::Lease;
use komainu_packet::plan::ForwardingPlan;
use komainu_packet::time::BootTime;
use komainu_tests::data_path::{self, GROUP_ID, LEASE_DURATION, LeaseRenewer};
use nix::sys::signal::Signal;
use socket2::{Domain, Socket, Type};

const UDP_SERVICE_PORT: u16 = 5353;
/// The maximum time between the data path's lease check and the arrival of the frame at the
/// receiver.
const MAX_TRANSIT_TIME: Duration = Duration::from_millis(50);

fn build_lab() -> Lab {
    let topology = StandardTopology {
        service_segment_backend_count: 1,
        inside_segment_backend_count: 0,
        has_remote_client: false,
        balancer_count: 1,
        has_witness: false,
    };
    Lab::build(&topology.topology()).unwrap()
}

fn forwarding_plan() -> ForwardingPlan {
    data_path::dsr_plan(UDP_SERVICE_PORT)
}

/// Sends one datagram per millisecond to the VIP until the returned flag is cleared.
fn start_udp_stream(lab: &Lab) -> Arc<AtomicBool> {
    let is_running = Arc::new(AtomicBool::new(true));
    let seen = Arc::clone(&is_running);
    let vip = addr::service_segment_addresses(addr::FIRST_VIP_HOST_NUMBER)[0];
    lab.host("client").spawn_thread("stream", move || {
        let socket =
            UdpSocket::bind((addr::service_segment_addresses(addr::CLIENT_HOST_NUMBER)[0], 0)).unwrap();
        while seen.load(Ordering::Relaxed) {
            let _ = socket.send_to(b"tick", (vip, UDP_SERVICE_PORT));
            std::thread::sleep(Duration::from_millis(1));
        }
    });
    is_running
}

/// Opens a UDP socket on `be1` that receives the traffic to the VIP.
fn open_backend_socket(lab: &Lab) -> UdpSocket {
    let vip = addr::service_segment_addresses(addr::FIRST_VIP_HOST_NUMBER)[0];
    let socket = lab.host("be1").run_in_namespace(|| UdpSocket::bind((vip, UDP_SERVICE_PORT))).unwrap();
    socket.set_read_timeout(Some(Duration::from_millis(500))).unwrap();
    socket
}

/// Opens a packet socket on the host `watch` that captures all frames.
fn open_capture_socket(lab: &Lab) -> Socket {
    let all = libc::ETH_P_ALL as u16;
    lab.host("watch")
        .run_in_namespace(|| Socket::new(Domain::PACKET, Type::RAW, Some(i32::from(all.to_be()).into())))
        .unwrap()
}

fn read_frames(socket: &Socket, quiet: Duration) -> Vec<Vec<u8>> {
    socket.set_read_timeout(Some(quiet)).unwrap();
    let mut out = Vec::new();
    let mut buffer = [0; 2048];
    while let Ok(n) = (&mut &*socket).read(&mut buffer) {
        out.push(buffer[..n].to_vec());
    }
    out
}

/// Returns whether the frame claims `address` for its sender, by ARP or by a neighbour
/// advertisement.
fn frame_claims_address(frame: &[u8], address: IpAddr) -> bool {
    match address {
        IpAddr::V4(a) => frame.get(12..14) == Some(&[8, 6]) && frame.get(28..32) == Some(&a.octets()),
        IpAddr::V6(a) => {
            frame.get(12..14) == Some(&[0x86, 0xdd])
                && frame.get(54) == Some(&136)
                && frame.get(62..78) == Some(&a.octets())
        }
    }
}

fn forwarding_stops_when_the_lease_expires(kind: DataPathKind) {
    let lab = build_lab();
    let lane = data_path::start_data_path(&lab, "lb1", kind, AfPacketConfig::new("eth0", None)).unwrap();
    lane.install_plan(forwarding_plan()).unwrap();
    let server = open_backend_socket(&lab);
    let until = BootTime::now().plus(Duration::from_millis(700));
    lane.set_lease(GROUP_ID, Lease { ownership_epoch: 1, arp_reply_until: until, forward_until: until });
    lane.announce_vips(GROUP_ID);
    let is_running = start_udp_stream(&lab);

    let (mut count, mut last) = (0, BootTime(0));
    while server.recv(&mut [0; 16]).is_ok() {
        count += 1;
        last = BootTime::now();
    }
    assert!(count > 100, "only {count} datagrams arrived during the lease");
    assert!(
        last < until.plus(MAX_TRANSIT_TIME),
        "a datagram arrived {:?} after the lease expired",
        last.since(until)
    );

    // Forwarding resumes with the next lease, without any other call.
    let until = BootTime::now().plus(Duration::from_secs(60));
    lane.set_lease(GROUP_ID, Lease { ownership_epoch: 2, arp_reply_until: until, forward_until: until });
    assert!(server.recv(&mut [0; 16]).is_ok());
    is_running.store(false, Ordering::Relaxed);
    assert!(lane.counters().drops.iter().any(|(reason, n)| *reason == "no_lease" && *n > 100));
}

fn vips_are_announced_immediately_and_repeatedly_but_only_with_a_lease(kind: DataPathKind) {
    let lab = build_lab();
    let lane = data_path::start_data_path(&lab, "lb1", kind, AfPacketConfig::new("eth0", None)).unwrap();
    lane.install_plan(forwarding_plan()).unwrap();
    let capture = open_capture_socket(&lab);
    lane.announce_vips(GROUP_ID);
    let silent = read_frames(&capture, Duration::from_millis(1500));
    let vips = addr::service_segment_addresses(addr::FIRST_VIP_HOST_NUMBER);
    assert!(
        !silent.iter().any(|f| vips.iter().any(|a| frame_claims_address(f, *a))),
        "announced without a lease"
    );

    let renewer = LeaseRenewer::start(Arc::clone(&lane));
    lane.announce_vips(GROUP_ID);
    let start = BootTime::now();
    let mut seen: Vec<Vec<BootTime>> = vec![Vec::new(); 2];
    while BootTime::now().since(start) < Duration::from_millis(2600) {
        for frame in read_frames(&capture, Duration::from_millis(20)) {
            for (family, address) in vips.iter().enumerate() {
                if frame_claims_address(&frame, *address) {
                    seen[family].push(BootTime::now());
                }
            }
        }
    }
    for (family, times) in seen.iter().enumerate() {
        let first = times.first().expect("the VIP should have been announced").since(start);
        assert!(first < Duration::from_millis(300), "family {family}: the first announcement took {first:?}");
        assert!(times.len() >= 3, "family {family}: announced {} times", times.len());
    }
    drop(renewer);
}

fn arp_and_nd_for_the_vip_are_answered_only_with_a_lease(kind: DataPathKind) {
    let lab = build_lab();
    let lane = data_path::start_data_path(&lab, "lb1", kind, AfPacketConfig::new("eth0", None)).unwrap();
    lane.install_plan(forwarding_plan()).unwrap();
    let capture = open_capture_socket(&lab);
    let trigger_resolution = |family: usize| {
        lab.host("client").run_in_namespace(|| {
            let s = UdpSocket::bind((addr::service_segment_addresses(addr::CLIENT_HOST_NUMBER)[family], 0))
                .unwrap();
            s.send_to(b"x", (addr::service_segment_addresses(addr::FIRST_VIP_HOST_NUMBER)[family], 9))
                .unwrap();
        });
    };
    trigger_resolution(0);
    trigger_resolution(1);
    read_frames(&capture, Duration::from_millis(1200));
    let answered = |name: &str| {
        let events = lane.counters().events;
        events.iter().find(|(n, _)| *n == name).map_or(0, |(_, n)| *n)
    };
    assert_eq!((answered("arp_answered"), answered("nd_answered")), (0, 0));

    let _renewer = LeaseRenewer::start(Arc::clone(&lane));
    let start = BootTime::now();
    while answered("arp_answered") == 0 || answered("nd_answered") == 0 {
        assert!(
            BootTime::now().since(start) < Duration::from_secs(5),
            "ARP or neighbour discovery for the VIP was not answered"
        );
        trigger_resolution(0);
        trigger_resolution(1);
        std::thread::sleep(Duration::from_millis(100));
    }
}

/// Tests `ArpNdpSuppressor`, which stops the eBPF program's ARP and neighbour discovery replies.
/// When a daemon dies, its monitor process applies this suppression and then notifies the other
/// nodes.
fn ebpf_program_keeps_forwarding_while_arp_and_nd_replies_are_suppressed(kind: DataPathKind) {
    let lab = build_lab();
    let lane = data_path::start_data_path(&lab, "lb1", kind, AfPacketConfig::new("eth0", None)).unwrap();
    lane.install_plan(forwarding_plan()).unwrap();
    let until = BootTime::now().plus(Duration::from_secs(60));
    lane.set_lease(GROUP_ID, Lease { ownership_epoch: 1, arp_reply_until: until, forward_until: until });
    let Some(leases) = lane.lease_map_fd() else {
        assert_eq!(kind, DataPathKind::AfPacket, "only the user-space data path has no lease map");
        return;
    };
    let server = open_backend_socket(&lab);
    let is_running = start_udp_stream(&lab);
    assert!(server.recv(&mut [0; 16]).is_ok());
    let answered = || {
        let events = lane.counters().events;
        let count = |name| events.iter().find(|(n, _)| *n == name).map_or(0, |(_, n)| *n);
        count("arp_answered") + count("nd_answered")
    };
    assert!(answered() > 0);

    ArpNdpSuppressor::new(leases).unwrap().stop_replies();
    let before = answered();
    // Clients that have cached the MAC address are still served.
    for _ in 0..200 {
        server.recv(&mut [0; 16]).unwrap();
    }
    // New ARP requests and neighbour solicitations get no reply.
    let trigger_resolution = || {
        lab.host("watch").run_in_namespace(|| {
            for family in [0, 1] {
                let s = UdpSocket::bind((
                    addr::service_segment_addresses(addr::VIP_MONITOR_HOST_NUMBER)[family],
                    0,
                ))
                .unwrap();
                s.send_to(b"x", (addr::service_segment_addresses(addr::FIRST_VIP_HOST_NUMBER)[family], 9))
                    .unwrap();
            }
        });
    };
    let capture = open_capture_socket(&lab);
    trigger_resolution();
    read_frames(&capture, Duration::from_millis(300));
    assert_eq!(answered(), before);
    is_running.store(false, Ordering::Relaxed);
    // Confirm that the requests do arrive: with a new lease they are answered.
    lane.set_lease(GROUP_ID, Lease { ownership_epoch: 2, arp_reply_until: until, forward_until: until });
    let start = BootTime::now();
    while answered() < before + 2 {
        assert!(
            BootTime::now().since(start) < Duration::from_secs(5),
            "ARP or neighbour discovery for the VIP was not answered"
        );
        trigger_resolution();
        std::thread::sleep(Duration::from_millis(100));
    }
}

fn paused_process_forwards_no_queued_frames_when_it_resumes(kind: DataPathKind) {
    let lab = build_lab();
    if kind == DataPathKind::Xdp {
        lab.prepare_for_xdp(&["lb1"]).unwrap();
    }
    // The child process runs a data path and a lease renewal thread. The data path serves one UDP
    // service in mode `dsr` on `UDP_SERVICE_PORT`.
    let mut command = Command::new(env!("CARGO_BIN_EXE_lane-child"));
    command.args([&UDP_SERVICE_PORT.to_string(), kind.as_str()]);
    let log = lab.dir().join("child.log");
    let child = lab.host("lb1").start_process("lane", command, &log).unwrap();
    let server = open_backend_socket(&lab);
    let is_running = start_udp_stream(&lab);

    // Wait until the child forwards, which shows that its lease is being renewed.
    let start = BootTime::now();
    while server.recv(&mut [0; 16]).is_err() {
        assert!(
            BootTime::now().since(start) < Duration::from_secs(10),
            "{}",
            std::fs::read_to_string(&log).unwrap_or_default()
        );
    }
    child.signal(Signal::SIGSTOP);
    // Sleep until the lease has expired; no event signals that, and a longer sleep is harmless.
    // Meanwhile, frames queue up in the paused process's receive ring. None of them may be
    // forwarded after it resumes, not even frames that arrived while the lease was valid.
    std::thread::sleep(LEASE_DURATION * 3);
    server.set_nonblocking(true).unwrap();
    while server.recv(&mut [0; 16]).is_ok() {}
    server.set_nonblocking(false).unwrap();

    child.signal(Signal::SIGCONT);
    server.set_read_timeout(Some(Duration::from_millis(700))).unwrap();
    let late = server.recv(&mut [0; 16]);
    is_running.store(false, Ordering::Relaxed);
    assert!(late.is_err(), "a datagram was forwarded without a lease");
}

komainu_tests::on_every_lane!(
    forwarding_stops_when_the_lease_expires,
    vips_are_announced_immediately_and_repeatedly_but_only_with_a_lease,
    arp_and_nd_for_the_vip_are_answered_only_with_a_lease,
    ebpf_program_keeps_forwarding_while_arp_and_nd_replies_are_suppressed,
    paused_process_forwards_no_queued_frames_when_it_resumes,
);
