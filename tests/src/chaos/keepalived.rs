//! The baseline for comparison: keepalived (VRRPv3) with nftables DNAT and conntrackd on both
//! machines, in the same lab.
//!
//! The setup follows keepalived's documentation and favours it wherever there is a choice. It has
//! real-time priority and no preemption. conntrackd uses a dedicated link and writes flows directly
//! into the standby's kernel. Both nodes use the same connection hash, in case conntrackd missed a
//! flow.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::net::IpAddr;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::Result;
use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, Cluster, ClusterConfigBuilder, wait_for};
use komainu_lab::standard::{self, ECHO_PORT};
use komainu_lab::topology::{CLUSTER_SEGMENT, SERVICE_SEGMENT, StandardTopology, addr};
use komainu_lab::traffic::server::Server;
use komainu_lab::vip_monitor::VipMonitor;
use komainu_lab::{Host, Lab};

use super::komainu::{NAT_PORT, cap_tcp_retransmission_timeout};
use super::product::{ProductUnderTest, ServiceModeAndAddress};
use crate::VIP_PROBE_INTERVAL;
use crate::faults::Nodes;
use crate::faults::power::run_directory;
use crate::keepalived::{BALANCERS, Instance, Pair};
use crate::nftables::load_nftables_rules;

/// Number of backends of the single service.
const BACKEND_COUNT: u8 = 3;
/// Time to wait for conntrackd to synchronise flows to the standby.
const CONNTRACKD_SYNC_DELAY: Duration = Duration::from_millis(300);

/// The VRRP advertisement interval in milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AdvertInterval(pub u64);

impl AdvertInterval {
    /// The intervals to compare: the default, and two faster ones that are used in practice.
    pub const ALL: [AdvertInterval; 3] = [AdvertInterval(1000), AdvertInterval(100), AdvertInterval(20)];

    /// Returns the label used in the results.
    pub fn label(self) -> String {
        format!("keepalived-{}ms", self.0)
    }

    /// Returns the advertisement interval that has this label.
    pub fn from_label(label: &str) -> Option<AdvertInterval> {
        AdvertInterval::ALL.into_iter().find(|a| a.label() == label)
    }
}

/// A running keepalived pair.
#[derive(Debug)]
pub struct KeepalivedPair {
    pair: Pair,
    advert_interval: AdvertInterval,
    _servers: BTreeMap<String, Server>,
}

impl KeepalivedPair {
    /// Builds the lab and starts both nodes.
    ///
    /// # Errors
    /// Fails if a required tool is missing (`deploy/setup.sh chaos` installs them) or does not
    /// start.
    pub fn start(advert: AdvertInterval) -> Result<KeepalivedPair> {
        KeepalivedPair::start_with_config_lines(advert, |_, _| String::new())
    }

    /// Like [`KeepalivedPair::start`], but adds `lines` to each node's `vrrp_instance`.
    ///
    /// # Errors
    /// Fails like [`KeepalivedPair::start`].
    pub fn start_with_config_lines(
        advert: AdvertInterval,
        lines: impl Fn(&Lab, &str) -> String,
    ) -> Result<KeepalivedPair> {
        let sizes = StandardTopology {
            service_segment_backend_count: BACKEND_COUNT,
            has_witness: false,
            ..StandardTopology::default()
        };
        let mut topology = sizes.topology();
        for host in &mut topology.hosts {
            host.ip_forwarding = host.name.starts_with("lb");
        }
        let lab = Lab::build(&topology)?;
        cap_tcp_retransmission_timeout(&lab)?;
        let servers = standard::start_backend_servers(&lab)?;
        let prepare = |lab: &Lab, node: &str| {
            configure_kernel(lab, node)?;
            Ok((keepalived_conf(lab, node, advert, &lines(lab, node)), conntrackd_command(lab, node)?))
        };
        let pair: Pair = Pair::start(lab, vip_and_snat_addresses().to_vec(), prepare)?;
        let mut started: KeepalivedPair = KeepalivedPair { pair, advert_interval: advert, _servers: servers };
        started.wait_until_healthy()?;
        Ok(started)
    }

    /// Returns how long a VRRP backup waits for advertisements before it takes over (RFC 5798
    /// §6.1). The result rounds the skew time up and adds a margin.
    fn takeover_time(&self) -> Duration {
        Duration::from_millis(self.advert_interval.0) * 4 + Duration::from_millis(200)
    }
}

fn configure_kernel(lab: &Lab, node: &str) -> Result<()> {
    let host: &Host = lab.host(node);
    for key in ["all", &host.interface_on_segment(SERVICE_SEGMENT).name] {
        // Clients and backends share one network, so a router would otherwise send them ICMP
        // redirects.
        host.set_sysctl(&format!("ipv4/conf/{key}/send_redirects"), "0")?;
    }
    // Relax TCP connection tracking. After a failover, this node must accept packets of
    // connections that were opened through the other node.
    host.set_sysctl("netfilter/nf_conntrack_tcp_be_liberal", "1")?;
    load_nftables_rules(host, &nftables_rules(lab))
}

fn keepalived_conf(lab: &Lab, node: &str, advert: AdvertInterval, lines: &str) -> String {
    let [vip, snat] = vip_and_snat_addresses();
    let instance: Instance<'_> = Instance {
        name: "service",
        interface: &lab.host(node).interface_on_segment(SERVICE_SEGMENT).name,
        router_id: 51,
        priority: if node == BALANCERS[0] { 150 } else { 100 },
        addresses: &format!("{vip}/24\n{snat}/24"),
        lines: &format!("nopreempt\nadvert_int {}\n{lines}", advert.0 as f64 / 1000.0),
    };
    format!(
        "global_defs {{\nrouter_id {node}\nscript_user root\nvrrp_version 3\nvrrp_rt_priority 50\n\
         vrrp_rlimit_rttime 2000000\n}}\n{instance}"
    )
}

/// Writes the configuration of conntrackd, and returns the command that uses it.
fn conntrackd_command(lab: &Lab, node: &str) -> Result<Command> {
    let path: PathBuf = lab.dir().join(format!("conntrackd-{node}.conf"));
    std::fs::write(&path, conntrackd_conf(lab, node))?;
    let mut command: Command = Command::new("conntrackd");
    command.arg("-C").arg(path);
    Ok(command)
}

fn conntrackd_conf(lab: &Lab, name: &str) -> String {
    let other = if name == "lb1" { "lb2" } else { "lb1" };
    let own = lab.host(name).ipv4_address(CLUSTER_SEGMENT);
    let peer = lab.host(other).ipv4_address(CLUSTER_SEGMENT);
    let file = |what: &str| run_directory(lab, name).join(what).display().to_string();
    format!(
        "Sync {{\n  Mode FTFW {{\n    DisableExternalCache yes\n    StartupResync yes\n  }}\n  \
         UDP {{\n    IPv4_address {own}\n    IPv4_Destination_Address {peer}\n    Port 3780\n    Interface {}\n    \
         SndSocketBuffer 1249280\n    RcvSocketBuffer 1249280\n    Checksum on\n  }}\n}}\n\
         General {{\n  HashSize 32768\n  HashLimit 131072\n  LogFile off\n  LockFile {}\n  UNIX {{\n    Path {}\n  }}\n  \
         NetlinkBufferSize 2097152\n  NetlinkBufferSizeMaxGrowth 8388608\n  \
         Filter From Userspace {{\n    Protocol Accept {{\n      TCP\n      UDP\n    }}\n    \
         Address Ignore {{\n      IPv4_address 127.0.0.1\n      IPv4_address {own}\n      IPv4_address {peer}\n    }}\n  }}\n}}\n",
        lab.host(name).interface_on_segment(CLUSTER_SEGMENT).name,
        file("conntrackd.lock"),
        file("conntrackd.sock"),
    )
}

fn nftables_rules(lab: &Lab) -> String {
    let [vip, snat] = vip_and_snat_addresses();
    let backends: Vec<IpAddr> =
        (1..=BACKEND_COUNT).map(|n| lab.host(&format!("be{n}")).ipv4_address(SERVICE_SEGMENT)).collect();
    let map: Vec<String> = backends.iter().enumerate().map(|(i, b)| format!("{i} : {b}")).collect();
    let mut rules =
        String::from("table ip balance {\n chain pre {\n  type nat hook prerouting priority dstnat;\n");
    for protocol in ["tcp", "udp"] {
        let _ = writeln!(
            rules,
            "  ip daddr {vip} {protocol} dport {NAT_PORT} dnat to jhash ip saddr . {protocol} sport mod {BACKEND_COUNT} map {{ {} }} : {ECHO_PORT}",
            map.join(", ")
        );
    }
    let _ = writeln!(
        rules,
        " }}\n chain post {{\n  type nat hook postrouting priority srcnat;\n  ct status dnat snat to {snat}\n }}\n}}"
    );
    rules
}

/// Returns the VIP and the SNAT address, both of which belong to the master.
fn vip_and_snat_addresses() -> [IpAddr; 2] {
    [
        addr::service_segment_addresses(addr::FIRST_VIP_HOST_NUMBER)[0],
        addr::service_segment_addresses(addr::FIRST_SNAT_HOST_NUMBER)[0],
    ]
}

impl ProductUnderTest for KeepalivedPair {
    fn lab(&self) -> &Lab {
        &self.pair.lab
    }

    fn nodes(&mut self) -> &mut dyn Nodes {
        &mut self.pair
    }

    fn exclusive_addresses(&self) -> Vec<IpAddr> {
        vip_and_snat_addresses().to_vec()
    }

    fn service_targets(&self) -> Vec<ServiceModeAndAddress> {
        vec![ServiceModeAndAddress {
            forwarding_mode: "nat".to_owned(),
            address: (vip_and_snat_addresses()[0], NAT_PORT).into(),
        }]
    }

    fn wait_until_healthy(&mut self) -> Result<String> {
        BALANCERS.into_iter().try_for_each(|node| self.pair.start_daemon(node))?;
        // Identify the VRRP master by its ARP replies for the VIP. Observe for a full VRRP takeover
        // time, so that a newly started backup has received advertisements.
        let vip = vip_and_snat_addresses()[0];
        let window = self.takeover_time();
        let watch = VipMonitor::start(self.lab(), &[vip], VIP_PROBE_INTERVAL)?;
        let mut since = Instant::now();
        let owner = wait_for("exactly one VRRP master", CLUSTER_STATE_WAIT_TIMEOUT, || {
            let seen = watch.hosts_claiming_vip_since(vip, since);
            if since.elapsed() < window {
                return Err(format!("{seen:?} answered for the VIP so far"));
            }
            since = Instant::now();
            match seen.len() {
                1 => seen.into_iter().next().ok_or_else(String::new),
                _ => Err(format!("{seen:?} answered for the VIP")),
            }
        })?;
        Ok(owner)
    }

    fn wait_until_stable(&mut self, owner: &str) {
        // Request a resync, because conntrackd may have sent its initial request before the link
        // was up.
        for node in BALANCERS.into_iter().filter(|node| *node != owner) {
            if let Ok(mut command) = conntrackd_command(self.lab(), node) {
                let _ = self.lab().host(node).run_in_namespace(|| command.arg("-n").output());
            }
        }
        std::thread::sleep(CONNTRACKD_SYNC_DELAY);
    }

    fn fault_reaction_time(&self) -> Duration {
        (self.takeover_time() + Duration::from_millis(500)).max(Duration::from_secs(1))
    }

    fn cluster(&mut self) -> Option<&mut Cluster> {
        None
    }

    fn cluster_config(&self, _: Option<u16>) -> Option<ClusterConfigBuilder> {
        None
    }

    fn log_tails(&self) -> String {
        self.pair.log_tails()
    }
}
