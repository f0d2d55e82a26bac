//! A node without a lease answers no ARP or neighbour discovery for a VIP, delivers nothing to it,
//! and sends nothing from it.

use std::collections::BTreeSet;
use std::fs::{self, Permissions};
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::os::unix::fs::PermissionsExt;
use std::time::{Duration, Instant};

use komainu_lab::Host;
use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, wait_for};
use komainu_lab::standard::HTTP_PORT;
use komainu_lab::topology::{CLUSTER_SEGMENT, SERVICE_SEGMENT, addr};
use komainu_lab::traffic::http::get;
use komainu_tests::nftables::load_nftables_rules;
use komainu_tests::{TestBed, TestCpuDemand};
use nix::sys::signal::Signal;

use super::fixture::{
    BALANCER_NAMES, NO_RESPONSE_WAIT, host_address_in_same_family, start_nginx_and_dnsmasq,
    start_with_local_delivery, unstarted_test_bed_without_backends, vips, wait_for_address_holder,
    wait_until_healthy, wait_until_served,
};
use super::other_filters::count_tcx_programs;
use super::programs::WILDCARD_ADDRESSES;
use super::router::run_command;

/// The host that has a static neighbour entry for the VIP, which points to the node under test.
const STALE_ARP_CLIENT_HOST: &str = "watch";
/// The last part of an IP address that no host uses. A datagram to that address triggers an ARP
/// request or a neighbour solicitation.
const UNUSED_HOST_NUMBER: u8 = 77;
/// A socket counts as drained once it has received nothing for this long.
const SOCKET_DRAIN_TIMEOUT: Duration = Duration::from_millis(50);
/// Labels of the datagrams that use the node's own address instead of the VIP. Fencing does not
/// block them. Once they have arrived, the VIP datagrams have had enough time to arrive too.
const NON_VIP_DATAGRAM_LABELS: [&str; 2] = ["from the own address", "to the own address"];
/// The datagrams that only a node with a lease may send or receive.
const VIP_DATAGRAM_LABELS: [&str; 4] = [
    "from a socket on the VIP",
    "through source NAT",
    "to the VIP from a client",
    "to the VIP from the node",
];

#[derive(Clone, Copy, Debug)]
pub enum Fault {
    Killed,
    KilledWithMonitor,
    Paused,
    Partitioned,
}

impl Fault {
    pub const ALL: [Fault; 4] = [Fault::Paused, Fault::Killed, Fault::Partitioned, Fault::KilledWithMonitor];

    pub fn inject(self, bed: &mut TestBed, node: &str) {
        match self {
            Fault::Killed => _ = bed.cluster.sigkill(node),
            Fault::KilledWithMonitor => _ = bed.cluster.kill_daemon_and_monitor(node),
            Fault::Paused => bed.cluster.send_signal_to_node(node, Signal::SIGSTOP),
            Fault::Partitioned => bed.cluster.lab.block_switch_port(node, CLUSTER_SEGMENT).unwrap(),
        }
    }

    fn repair(self, bed: &mut TestBed, node: &str) {
        match self {
            Fault::Killed | Fault::KilledWithMonitor => bed.cluster.start(node).unwrap(),
            Fault::Paused => bed.cluster.send_signal_to_node(node, Signal::SIGCONT),
            Fault::Partitioned => bed.cluster.lab.unblock_switch_port(node, CLUSTER_SEGMENT).unwrap(),
        }
        bed.cluster.wait_until_cluster_formed(CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
    }
}

pub fn node_without_a_lease_is_fenced() {
    let mut bed = unstarted_test_bed_without_backends(TestCpuDemand::MostlyIdle);
    let _programs = start_nginx_and_dnsmasq(&bed, &WILDCARD_ADDRESSES);
    BALANCER_NAMES.into_iter().for_each(|node| add_snat_to_vip_rules(bed.host(node)));
    let first_owner = start_with_local_delivery(&mut bed);
    let standby = bed.other_balancer(&first_owner);
    for ip in vips() {
        FencingTestSockets::open(&bed, &standby, ip).assert_fenced(&bed, "as the standby");
    }

    for fault in Fault::ALL {
        wait_until_healthy(&bed);
        let old = bed.wait_for_owner();
        let new = bed.other_balancer(&old);
        // Create the sockets now, so that they and their conntrack entries already exist when the
        // fault occurs.
        let probes = vips().map(|ip| FencingTestSockets::open(&bed, &old, ip));
        probes.iter().for_each(FencingTestSockets::wait_until_all_paths_work);

        let injected = Instant::now();
        fault.inject(&mut bed, &old);
        let takeover =
            wait_for(&format!("{fault:?}: {new} to take over"), CLUSTER_STATE_WAIT_TIMEOUT, || {
                bed.vip_claims()
                    .first_claim_since(&new, injected)
                    .map(|c| c.received_at)
                    .ok_or_else(String::new)
            })
            .unwrap();
        probes.iter().for_each(|probe| probe.assert_fenced(&bed, &format!("{fault:?}")));
        wait_until_served(&bed, "client", &new, &vips());
        assert!(bed.probe_vips_and_count_claims(25) > 0, "{fault:?}: no node answers for the VIPs");
        let claims = bed.vip_claims();
        assert_eq!(
            claims.count_claims_since(&old, takeover),
            0,
            "{fault:?}: {old} claimed a VIP after the takeover, last in {:?}",
            claims.last_claim_by_host(&old)
        );

        fault.repair(&mut bed, &old);
        let owner = bed.wait_for_owner();
        wait_for_address_holder(&bed, Some(&owner), &vips());
        wait_until_served(&bed, &old, &owner, &vips());
    }
}

/// In a container or under `ip netns exec`, the BPF file system and its pinned links disappear with
/// the daemon and its monitor process.
pub fn fence_outlives_a_private_bpf_file_system() {
    let mut bed = unstarted_test_bed_without_backends(TestCpuDemand::MostlyIdle);
    let wrapper = bed.cluster.lab.dir().join("komainu-with-private-bpffs");
    let script = format!(
        "#!/bin/sh\nexec unshare --mount --propagation private \
         sh -c 'mount -t bpf bpf /sys/fs/bpf && exec \"$0\" \"$@\"' {} \"$@\"\n",
        bed.cluster.binary().display()
    );
    fs::write(&wrapper, script).unwrap();
    fs::set_permissions(&wrapper, Permissions::from_mode(0o755)).unwrap();
    for node in BALANCER_NAMES {
        bed.cluster.set_node_binary(node, Some(wrapper.clone()));
        add_snat_to_vip_rules(bed.host(node));
    }
    start_with_local_delivery(&mut bed);

    // In the last round, the owner is a daemon that has replaced the filters of a killed one.
    for fault in [Fault::KilledWithMonitor, Fault::Killed, Fault::KilledWithMonitor] {
        wait_until_healthy(&bed);
        let old = bed.wait_for_owner();
        wait_for_address_holder(&bed, Some(&old), &vips());
        if matches!(fault, Fault::Killed) {
            remove_egress_filters_and_wait_for_repair(bed.host(&old));
        }
        let probes = vips().map(|ip| FencingTestSockets::open(&bed, &old, ip));
        probes.iter().for_each(FencingTestSockets::wait_until_all_paths_work);

        fault.inject(&mut bed, &old);
        bed.wait_for_owner_other_than(&old);
        wait_for("the pinned links to disappear", CLUSTER_STATE_WAIT_TIMEOUT, || {
            let count = count_tcx_programs(bed.host(&old));
            if count == 0 { Ok(()) } else { Err(format!("{count} programs are attached")) }
        })
        .unwrap();
        probes.iter().for_each(|probe| probe.assert_no_datagram_passes(&format!("{fault:?}")));
        fault.repair(&mut bed, &old);
    }
}

fn remove_egress_filters_and_wait_for_repair(node: &Host) {
    run_command(node, "tc filter del dev eth0 egress");
    wait_for("the daemon to restore its filter", CLUSTER_STATE_WAIT_TIMEOUT, || {
        let filters = run_command(node, "tc filter show dev eth0 egress");
        if filters.contains("komainu") { Ok(()) } else { Err(filters) }
    })
    .unwrap();
}

/// Adds an nftables SNAT rule for outgoing packets on the service interface. The rule matches the
/// node's cluster network address as the source, and replaces it with the VIP.
fn add_snat_to_vip_rules(node: &Host) {
    let interface = &node.interface_on_segment(SERVICE_SEGMENT).name;
    for (family, ip) in ["ip", "ip6"].into_iter().zip(vips()) {
        let source = host_address_in_same_family(node, CLUSTER_SEGMENT, ip);
        let rules = format!(
            "table {family} outgoing {{\nchain out {{\ntype nat hook postrouting priority srcnat;\n\
             {family} saddr {source} oifname \"{interface}\" snat to {ip}\n}}\n}}\n"
        );
        load_nftables_rules(node, &rules).unwrap();
    }
}

/// Sockets that send datagrams to and from one VIP on one node. Each datagram's payload is a label
/// for the network path that it tests.
struct FencingTestSockets {
    node: String,
    vip: IpAddr,
    /// For each datagram: the name of its path, its socket and its destination.
    senders: Vec<(&'static str, UdpSocket, SocketAddr)>,
    client_receiver: UdpSocket,
    node_receiver: UdpSocket,
}

impl FencingTestSockets {
    fn open(bed: &TestBed, name: &str, vip: IpAddr) -> FencingTestSockets {
        let (node, client, stale) = (bed.host(name), bed.client(), bed.host(STALE_ARP_CLIENT_HOST));
        let family = usize::from(vip.is_ipv6());
        let address = |host: &Host| host_address_in_same_family(host, SERVICE_SEGMENT, vip);
        let mac = |host: &Host| host.interface_on_segment(SERVICE_SEGMENT).mac;
        // Add static neighbour entries, so that no test datagram depends on ARP or neighbour
        // discovery.
        stale.set_neighbour(SERVICE_SEGMENT, vip, mac(node)).unwrap();
        node.set_neighbour(SERVICE_SEGMENT, address(client), mac(client)).unwrap();

        let bind = |host: &Host, ip: IpAddr| {
            let socket = host.run_in_namespace(|| UdpSocket::bind((ip, 0))).unwrap();
            socket.set_read_timeout(Some(SOCKET_DRAIN_TIMEOUT)).unwrap();
            socket
        };
        let (client_receiver, node_receiver) =
            (bind(client, address(client)), bind(node, WILDCARD_ADDRESSES[family]));
        let to_client = client_receiver.local_addr().unwrap();
        let to_node = |ip: IpAddr| SocketAddr::new(ip, node_receiver.local_addr().unwrap().port());
        let to_unused = SocketAddr::new(addr::service_segment_addresses(UNUSED_HOST_NUMBER)[family], 9);
        let senders = vec![
            ("to an unresolved neighbour", bind(node, vip), to_unused),
            (VIP_DATAGRAM_LABELS[0], bind(node, vip), to_client),
            (
                VIP_DATAGRAM_LABELS[1],
                bind(node, host_address_in_same_family(node, CLUSTER_SEGMENT, vip)),
                to_client,
            ),
            (VIP_DATAGRAM_LABELS[2], bind(stale, address(stale)), to_node(vip)),
            (VIP_DATAGRAM_LABELS[3], bind(node, address(node)), to_node(vip)),
            (NON_VIP_DATAGRAM_LABELS[0], bind(node, address(node)), to_client),
            (NON_VIP_DATAGRAM_LABELS[1], bind(stale, address(stale)), to_node(address(node))),
        ];
        FencingTestSockets { node: name.to_owned(), vip, senders, client_receiver, node_receiver }
    }

    /// Repeatedly sends all test datagrams until every label in `awaited` has been received. Each
    /// label names the network path that its datagram tests. Returns all received labels. The
    /// payload prefix `round` distinguishes these datagrams from those of earlier calls.
    fn send_until_received(&self, round: &str, awaited: &[&str]) -> BTreeSet<String> {
        let mut arrived = BTreeSet::new();
        let what = format!("datagrams {awaited:?} for {} on {}", self.vip, self.node);
        wait_for(&what, CLUSTER_STATE_WAIT_TIMEOUT, || {
            for (path, socket, destination) in &self.senders {
                // Ignore errors, because sending may fail when the kernel blocks a datagram from a
                // node without a lease.
                let _ = socket.send_to(format!("{round}{path}").as_bytes(), destination);
            }
            let mut buffer = [0; 128];
            for receiver in [&self.client_receiver, &self.node_receiver] {
                while let Ok((length, source)) = receiver.recv_from(&mut buffer) {
                    let text = String::from_utf8_lossy(&buffer[..length]);
                    let Some(path) = text.strip_prefix(round) else { continue };
                    if VIP_DATAGRAM_LABELS[..2].contains(&path) {
                        assert_eq!(source.ip(), self.vip, "the datagram {path} has the wrong source");
                    }
                    arrived.insert(path.to_owned());
                }
            }
            let is_complete = awaited.iter().all(|path| arrived.contains(*path));
            if is_complete { Ok(()) } else { Err(format!("{arrived:?} arrived")) }
        })
        .unwrap();
        arrived
    }

    fn wait_until_all_paths_work(&self) {
        self.send_until_received("open: ", &VIP_DATAGRAM_LABELS);
    }

    fn assert_no_datagram_passes(&self, when: &str) {
        let mut leaks = self.send_until_received("fenced: ", &NON_VIP_DATAGRAM_LABELS);
        leaks.retain(|path| !NON_VIP_DATAGRAM_LABELS.contains(&path.as_str()));
        assert!(leaks.is_empty(), "{when}: {} passed datagrams for {}: {leaks:?}", self.node, self.vip);
    }

    fn assert_fenced(&self, bed: &TestBed, when: &str) {
        self.assert_no_datagram_passes(when);
        let target = SocketAddr::new(self.vip, HTTP_PORT);
        for client in [STALE_ARP_CLIENT_HOST, self.node.as_str()] {
            let response = bed.host(client).run_in_namespace(|| get(target, "/", NO_RESPONSE_WAIT));
            assert!(
                !response.is_ok_and(|response| response.backend == self.node),
                "{when}: nginx on {} answered {client} at {target}",
                self.node
            );
        }
    }
}
