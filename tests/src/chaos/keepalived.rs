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
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, Cluster, ClusterConfigBuilder, wait_for};
use komainu_lab::standard::{self, ECHO_PORT};
use komainu_lab::topology::{CLUSTER_SEGMENT, SERVICE_SEGMENT, StandardTopology, addr};
use komainu_lab::traffic::server::Server;
use komainu_lab::vip_monitor::VipMonitor;
use komainu_lab::{Lab, Process};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::komainu::{NAT_PORT, cap_tcp_retransmission_timeout};
use super::product::{ProductUnderTest, ServiceModeAndAddress};
use crate::VIP_PROBE_INTERVAL;

/// The two nodes and their VRRP priorities.
const NODE_PRIORITIES: [(&str, u8); 2] = [("lb1", 150), ("lb2", 100)];
/// Number of backends of the single service.
const BACKEND_COUNT: u8 = 3;
/// Time to wait for conntrackd to synchronise flows to the standby.
const CONNTRACKD_SYNC_DELAY: Duration = Duration::from_millis(300);
/// Number of lines shown from each log.
const LOG_TAIL_LINES: usize = 20;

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

/// The files and processes of one keepalived node.
#[derive(Debug)]
struct KeepalivedNode {
    dir: PathBuf,
    keepalived_process: Option<Process>,
    conntrackd_process: Option<Process>,
}

/// A running keepalived pair.
#[derive(Debug)]
pub struct KeepalivedPair {
    // Declared before `lab`, so that the processes are killed before their network is removed.
    nodes: BTreeMap<String, KeepalivedNode>,
    lab: Lab,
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
        let mut pair =
            KeepalivedPair { nodes: BTreeMap::new(), lab, advert_interval: advert, _servers: servers };
        for (name, priority) in NODE_PRIORITIES {
            let lines = lines(&pair.lab, name);
            pair.configure_node(name, priority, &lines)?;
        }
        for (name, _) in NODE_PRIORITIES {
            pair.start_node(name)?;
        }
        pair.wait_until_healthy()?;
        Ok(pair)
    }

    fn configure_node(&mut self, name: &str, priority: u8, lines: &str) -> Result<()> {
        let dir = self.lab.dir().join(name);
        std::fs::create_dir_all(&dir)?;
        let host = self.lab.host(name);
        for key in ["all", &host.interface_on_segment(SERVICE_SEGMENT).name] {
            // Clients and backends share one network, so a router would otherwise send them ICMP
            // redirects.
            host.set_sysctl(&format!("ipv4/conf/{key}/send_redirects"), "0")?;
        }
        // Relax TCP connection tracking. After a failover, this node must accept packets of
        // connections that were opened through the other node.
        host.set_sysctl("netfilter/nf_conntrack_tcp_be_liberal", "1")?;
        std::fs::write(dir.join("keepalived.conf"), self.keepalived_conf(name, priority, lines))?;
        std::fs::write(dir.join("conntrackd.conf"), self.conntrackd_conf(name, &dir))?;
        std::fs::write(dir.join("rules.nft"), self.nftables_rules())?;
        self.run_command(name, "nft", &["-f", &dir.join("rules.nft").display().to_string()])?;
        self.nodes.insert(
            name.to_owned(),
            KeepalivedNode { dir, keepalived_process: None, conntrackd_process: None },
        );
        Ok(())
    }

    fn keepalived_conf(&self, name: &str, priority: u8, lines: &str) -> String {
        let interface = &self.lab.host(name).interface_on_segment(SERVICE_SEGMENT).name;
        let [vip, snat] = vip_and_snat_addresses();
        format!(
            "global_defs {{\n  router_id {name}\n  script_user root\n  vrrp_version 3\n  vrrp_rt_priority 50\n  vrrp_rlimit_rttime 2000000\n}}\n\
             vrrp_instance service {{\n  interface {interface}\n  virtual_router_id 51\n  state BACKUP\n  nopreempt\n  \
             priority {priority}\n  advert_int {}\n  \
             virtual_ipaddress {{\n    {vip}/24 dev {interface}\n    {snat}/24 dev {interface}\n  }}\n{lines}}}\n",
            self.advert_interval.0 as f64 / 1000.0
        )
    }

    fn conntrackd_conf(&self, name: &str, dir: &Path) -> String {
        let other = if name == "lb1" { "lb2" } else { "lb1" };
        let own = self.lab.host(name).ipv4_address(CLUSTER_SEGMENT);
        let peer = self.lab.host(other).ipv4_address(CLUSTER_SEGMENT);
        let file = |what: &str| dir.join(what).display().to_string();
        format!(
            "Sync {{\n  Mode FTFW {{\n    DisableExternalCache yes\n    StartupResync yes\n  }}\n  \
             UDP {{\n    IPv4_address {own}\n    IPv4_Destination_Address {peer}\n    Port 3780\n    Interface {}\n    \
             SndSocketBuffer 1249280\n    RcvSocketBuffer 1249280\n    Checksum on\n  }}\n}}\n\
             General {{\n  HashSize 32768\n  HashLimit 131072\n  LogFile {}\n  LockFile {}\n  UNIX {{\n    Path {}\n  }}\n  \
             NetlinkBufferSize 2097152\n  NetlinkBufferSizeMaxGrowth 8388608\n  \
             Filter From Userspace {{\n    Protocol Accept {{\n      TCP\n      UDP\n    }}\n    \
             Address Ignore {{\n      IPv4_address 127.0.0.1\n      IPv4_address {own}\n      IPv4_address {peer}\n    }}\n  }}\n}}\n",
            self.lab.host(name).interface_on_segment(CLUSTER_SEGMENT).name,
            file("conntrackd.log"),
            file("conntrackd.lock"),
            file("conntrackd.sock"),
        )
    }

    fn nftables_rules(&self) -> String {
        let [vip, snat] = vip_and_snat_addresses();
        let backends: Vec<IpAddr> = (1..=BACKEND_COUNT)
            .map(|n| self.lab.host(&format!("be{n}")).ipv4_address(SERVICE_SEGMENT))
            .collect();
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

    /// Runs a command inside a node's host and waits for it to exit.
    fn run_command(&self, node: &str, program: &str, args: &[&str]) -> Result<()> {
        let output =
            self.lab.host(node).run_in_namespace(|| Command::new(program).args(args).output()).with_context(
                || format!("failed to run {program}: install it with \"deploy/setup.sh chaos\""),
            )?;
        if !output.status.success() {
            bail!(
                "{program} {} failed on {node}: {}",
                args.join(" "),
                String::from_utf8_lossy(&output.stderr)
            );
        }
        Ok(())
    }

    fn node(&self, name: &str) -> &KeepalivedNode {
        self.nodes.get(name).unwrap_or_else(|| panic!("the keepalived pair has no node \"{name}\""))
    }

    fn node_mut(&mut self, name: &str) -> &mut KeepalivedNode {
        self.nodes.get_mut(name).unwrap_or_else(|| panic!("the keepalived pair has no node \"{name}\""))
    }

    /// Returns the PID of keepalived's VRRP child process, from its PID file.
    fn vrrp_pid(&self, name: &str) -> Option<Pid> {
        let node = self.node(name);
        let parent = node.keepalived_process.as_ref()?.pid();
        let pid: i32 = std::fs::read_to_string(node.dir.join("vrrp.pid")).ok()?.trim().parse().ok()?;
        // The PID file may be stale, so check that the process is a child of our keepalived.
        let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
        let of: i32 = stat.rsplit_once(')')?.1.split_whitespace().nth(1)?.parse().ok()?;
        (of == parent).then(|| Pid::from_raw(pid))
    }

    fn send_signal(&self, name: &str, signal: Signal) {
        // Signal keepalived's VRRP child process first. If its parent died first, the child would
        // receive SIGTERM and shut down cleanly.
        if let Some(vrrp_pid) = self.vrrp_pid(name) {
            let _ = kill(vrrp_pid, signal);
        }
        if let Some(process) = &self.node(name).keepalived_process {
            process.signal(signal);
        }
    }

    /// Returns how long a VRRP backup waits for advertisements before it takes over (RFC 5798
    /// §6.1). The result rounds the skew time up and adds a margin.
    fn takeover_time(&self) -> Duration {
        Duration::from_millis(self.advert_interval.0) * 4 + Duration::from_millis(200)
    }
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
        &self.lab
    }

    fn nodes(&self) -> Vec<String> {
        NODE_PRIORITIES.iter().map(|(name, _)| (*name).to_owned()).collect()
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
        for (name, _) in NODE_PRIORITIES {
            self.start_node(name)?;
        }
        // Identify the VRRP master by its ARP replies for the VIP. Observe for a full VRRP takeover
        // time, so that a newly started backup has received advertisements.
        let vip = vip_and_snat_addresses()[0];
        let window = self.takeover_time();
        let watch = VipMonitor::start(&self.lab, &[vip], VIP_PROBE_INTERVAL)?;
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
        for (node, _) in NODE_PRIORITIES.iter().filter(|(node, _)| *node != owner) {
            let config = self.node(node).dir.join("conntrackd.conf").display().to_string();
            let _ = self.run_command(node, "conntrackd", &["-C", &config, "-n"]);
        }
        std::thread::sleep(CONNTRACKD_SYNC_DELAY);
    }

    fn kill(&mut self, node: &str) -> Instant {
        let at = Instant::now();
        self.send_signal(node, Signal::SIGKILL);
        if let Some(process) = self.node_mut(node).keepalived_process.take() {
            process.wait(CLUSTER_STATE_WAIT_TIMEOUT);
        }
        at
    }

    fn pause(&self, node: &str) {
        self.send_signal(node, Signal::SIGSTOP);
    }

    fn resume(&self, node: &str) {
        self.send_signal(node, Signal::SIGCONT);
    }

    fn stop_node(&mut self, node: &str) -> Result<()> {
        if let Some(process) = self.node_mut(node).keepalived_process.take() {
            process.signal(Signal::SIGTERM);
            process
                .wait(CLUSTER_STATE_WAIT_TIMEOUT)
                .with_context(|| format!("keepalived on {node} did not exit"))?;
        }
        Ok(())
    }

    fn start_node(&mut self, node: &str) -> Result<()> {
        let dir = self.node(node).dir.clone();
        let file = |what: &str| dir.join(what).display().to_string();
        if self.node(node).conntrackd_process.is_none() {
            let _ = std::fs::remove_file(dir.join("conntrackd.lock"));
            let _ = std::fs::remove_file(dir.join("conntrackd.sock"));
            let mut command = Command::new("conntrackd");
            command.args(["-C", &file("conntrackd.conf")]);
            let process =
                self.lab.host(node).start_process("conntrackd", command, &dir.join("conntrackd.out"))?;
            self.node_mut(node).conntrackd_process = Some(process);
        }
        if self.node(node).keepalived_process.is_none() {
            // Remove stale PID files. If the PID has been reused, keepalived would think it is
            // already running.
            let _ = std::fs::remove_file(dir.join("keepalived.pid"));
            let _ = std::fs::remove_file(dir.join("vrrp.pid"));
            let mut command = Command::new("keepalived");
            command.args(["--dont-fork", "--log-console", "--vrrp", "--use-file", &file("keepalived.conf")]);
            command.args(["--pid", &file("keepalived.pid"), "--vrrp_pid", &file("vrrp.pid")]);
            let process =
                self.lab.host(node).start_process("keepalived", command, &dir.join("keepalived.out"))?;
            self.node_mut(node).keepalived_process = Some(process);
        }
        for process in
            [&self.node(node).conntrackd_process, &self.node(node).keepalived_process].into_iter().flatten()
        {
            if let Some(status) = process.try_wait() {
                bail!("{} on {node} exited ({status}): {}", process.name(), self.log_tails());
            }
        }
        Ok(())
    }

    fn clear_kernel_state(&mut self, node: &str) -> Result<()> {
        if let Some(process) = self.node_mut(node).conntrackd_process.take() {
            process.sigkill();
        }
        for address in vip_and_snat_addresses() {
            // Removing the VIP fails harmlessly if the node was not the master.
            let _ = self.lab.host(node).remove_address(SERVICE_SEGMENT, address, 24);
        }
        self.run_command(node, "conntrack", &["-F"])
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
        let mut text = String::new();
        for (name, node) in &self.nodes {
            for file in ["keepalived.out", "conntrackd.out", "conntrackd.log"] {
                let log = std::fs::read_to_string(node.dir.join(file)).unwrap_or_default();
                let lines: Vec<&str> = log.lines().collect();
                let tail = lines[lines.len().saturating_sub(LOG_TAIL_LINES)..].join("\n");
                let _ = writeln!(text, "---- {name} {file}\n{tail}");
            }
        }
        text
    }
}

impl Drop for KeepalivedPair {
    fn drop(&mut self) {
        let names: Vec<String> = self.nodes.keys().cloned().collect();
        for name in names {
            self.kill(&name);
        }
    }
}
