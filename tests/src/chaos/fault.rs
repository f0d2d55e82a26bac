//! Plays each chaos case with the shared [faults](crate::faults).

use std::fs;
use std::net::IpAddr;
use std::os::unix::process::ExitStatusExt;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, Cluster, ClusterConfigBuilder, wait_for};
use komainu_lab::topology::{CLUSTER_SEGMENT, INSIDE_SEGMENT, SERVICE_SEGMENT};
use komainu_lab::traffic::connection_pool::ConnectionPool;
use komainu_lab::traffic::stream::UdpStream;
use komainu_lab::vip_monitor::VipMonitor;
use nix::sys::signal::Signal;

use super::case::ChaosCase;
use super::product::ProductUnderTest;
use crate::GROUP_NAME;
use crate::faults::memory_pressure::MemoryCgroup;
use crate::faults::preload::WallClockControl;
use crate::faults::store::corrupt_files;
use crate::faults::{Fault, Link, Nodes, disk, hosts_on};

/// After a fault, a single owner must serve clients again within this time. The same limit applies
/// after the fault is repaired.
pub const RECOVERY_TIMEOUT: Duration = Duration::from_secs(10);
/// Number of datagrams that must be answered before service counts as restored.
const REPLIES_TO_CONFIRM_RECOVERY: u64 = 200;
/// How long a killed node stays down.
const KILLED_NODE_DOWNTIME: Duration = Duration::from_millis(600);
/// How long network partitions and unplugged cables last.
const PARTITION_DURATION: Duration = Duration::from_secs(2);
/// How long a switch port drops all traffic. The VIP must have moved by then.
const BLOCKED_PORT_DURATION: Duration = Duration::from_secs(5);
/// The duration of the memory pressure, and the delay before a killed memory hog process is
/// restarted.
const MEMORY_PRESSURE_DURATION: Duration = Duration::from_secs(2);
const MEMORY_HOG_RESTART_DELAY: Duration = Duration::from_millis(100);
/// How long disks are full or slow.
const DISK_FAULT_DURATION: Duration = Duration::from_secs(2);
/// How far the wall clock is set back, and for how long.
const WALL_CLOCK_BACKWARD_STEP: Duration = Duration::from_secs(3600);
const WRONG_CLOCK_DURATION: Duration = Duration::from_secs(2);
/// Extra delay of each fsync when one disk is slow.
const FSYNC_DELAY_MS: u32 = 300;
/// Extra delay of each fsync when all disks are slow.
const ALL_NODES_FSYNC_DELAY_MS: u32 = 700;
/// Number of link flaps, and how long the link is down and up in each.
const LINK_FLAP_COUNT: u32 = 6;
const FLAP_DOWN_TIME: Duration = Duration::from_millis(150);
const FLAP_UP_TIME: Duration = Duration::from_millis(350);
/// Some chaos cases change the configuration by adding a service. This is the lowest port that the
/// added service uses.
const EXTRA_SERVICE_PORT: u16 = 8100;
/// Maximum delay in milliseconds between starting `apply` and killing the leader.
const MAX_KILL_DELAY_MS: u64 = 60;

/// The state of one round of a case.
pub struct FaultInjectionRound<'a> {
    /// The product under test.
    pub product_under_test: &'a mut dyn ProductUnderTest,
    /// The owner before the fault.
    pub owner_before_fault: String,
    /// The balancer that was not the owner before the fault.
    pub other_balancer: String,
    /// Records which node answers ARP and neighbour discovery for each VIP.
    pub vip_monitor: &'a VipMonitor,
    /// The client's UDP stream.
    pub udp_stream: &'a UdpStream,
    /// The pools of long-lived TCP connections, one per forwarding mode.
    pub connection_pools: Vec<&'a ConnectionPool>,
    /// The time at which the fault was injected. Set by [`FaultInjectionRound::run`].
    pub injected_at: Instant,
    /// The time at which the repair of a network fault started.
    pub repair_started_at: Option<Instant>,
    /// Number of the round.
    pub round_number: usize,
    /// Descriptions of failed checks.
    pub failures: Vec<String>,
    /// Other observations, which do not fail the case.
    pub non_fatal_observations: Vec<String>,
}

impl FaultInjectionRound<'_> {
    /// Runs `case`: injects the fault, waits, and repairs it.
    ///
    /// # Errors
    /// Fails if the case cannot be run or service is not restored.
    pub fn run(&mut self, case: ChaosCase) -> Result<()> {
        let owner = self.owner_before_fault.clone();
        match case {
            ChaosCase::KillOwner => self.kill_and_restart(&owner),
            ChaosCase::KillOwnerAfterBackendChange => self.kill_after_backend_change(&owner),
            ChaosCase::KillLeader => self.kill_leader(),
            ChaosCase::KillWitness => self.kill_and_restart("wit"),
            ChaosCase::KillOwnerThenSuccessor => {
                self.kill_and_restart(&owner)?;
                let first = self.injected_at;
                let second = self
                    .product_under_test
                    .wait_until_healthy()
                    .context("the cluster did not recover after the first kill")?;
                self.kill_and_restart(&second)?;
                self.injected_at = first;
                Ok(())
            }
            ChaosCase::PowerOff => self.take_down(&Fault::power_loss(&owner)),
            ChaosCase::Pause100Ms => self.pause_process(&owner, Duration::from_millis(100)),
            ChaosCase::Pause1S => self.pause_process(&owner, Duration::from_secs(1)),
            ChaosCase::Pause3S => self.pause_process(&owner, Duration::from_secs(3)),
            ChaosCase::Pause10S => self.pause_process(&owner, Duration::from_secs(10)),
            ChaosCase::ServiceLinkDown => self.unplug_cables(&owner, &[SERVICE_SEGMENT]),
            ChaosCase::ClusterLinkDown => self.unplug_cables(&owner, &[CLUSTER_SEGMENT]),
            ChaosCase::DeadSwitchPort => {
                let fault: Fault =
                    Fault::dead_switch_port(self.product_under_test.lab(), &owner, SERVICE_SEGMENT);
                self.disturb_network(&fault, BLOCKED_PORT_DURATION)
            }
            ChaosCase::AllLinksDown => {
                self.unplug_cables(&owner, &[SERVICE_SEGMENT, INSIDE_SEGMENT, CLUSTER_SEGMENT])
            }
            ChaosCase::OwnerCannotReceive => self.partition_node(&owner, true, false),
            ChaosCase::OwnerCannotSend => self.partition_node(&owner, false, true),
            ChaosCase::OwnerPartitioned => self.partition_node(&owner, true, true),
            ChaosCase::LinkFlap => self.flap_link(&owner),
            ChaosCase::SimultaneousBoot => self.restart_all_at_once(),
            ChaosCase::RollingRestart => self.rolling_restart(),
            ChaosCase::Upgrade => self.upgrade(),
            ChaosCase::Switchover => self.switchover(),
            ChaosCase::KillLeaderInApply => self.kill_leader_during_config_apply(),
            ChaosCase::DiskFull => self.inject_disk_full(&owner),
            ChaosCase::SlowDisk => self.inject_slow_disk(&owner),
            ChaosCase::PowerOffSlowDisks => self.power_off_with_slow_disks(&owner),
            ChaosCase::StoreCorrupt => self.corrupt_store(&owner),
            ChaosCase::ClockSetBack => self.set_clock_back(&owner),
            ChaosCase::MemoryPressure => self.apply_memory_pressure(&owner),
        }
    }

    fn nodes(&mut self) -> &mut dyn Nodes {
        self.product_under_test.nodes()
    }

    /// Returns the node to send CLI commands to: the witness if there is one, otherwise the
    /// balancer that was the standby before the fault.
    fn node_for_cli_commands(&mut self) -> String {
        let witness = self.nodes().names().into_iter().find(|n| n == "wit");
        witness.unwrap_or_else(|| self.other_balancer.clone())
    }

    /// Leaves the fault in place for `least` or for the load balancer's reaction time, whichever is
    /// longer. Then waits until clients are served again. If the outage is expected to last until
    /// the repair, the function does not wait for clients to be served.
    fn wait_with_fault_active(&self, least: Duration) -> Result<()> {
        let until = self.injected_at + least.max(self.product_under_test.fault_reaction_time());
        std::thread::sleep(until.saturating_duration_since(Instant::now()));
        if self.product_under_test.outage_lasts_until_repair() { Ok(()) } else { self.wait_until_served() }
    }

    /// Waits until clients are served.
    ///
    /// # Errors
    /// Times out after [`RECOVERY_TIMEOUT`].
    pub fn wait_until_served(&self) -> Result<()> {
        if self.udp_stream.wait_for_replies(REPLIES_TO_CONFIRM_RECOVERY, RECOVERY_TIMEOUT) {
            return Ok(());
        }
        bail!(
            "service was not restored within {RECOVERY_TIMEOUT:?}; last gap: {:?}",
            self.udp_stream.report().gaps.last()
        )
    }

    fn kill_and_restart(&mut self, node: &str) -> Result<()> {
        self.take_down(&Fault::Crash(node.to_owned()))
    }

    /// Injects a fault that ends a daemon, and repairs it when the clients are served again.
    fn take_down(&mut self, fault: &Fault) -> Result<()> {
        self.injected_at = fault.inject(self.nodes())?;
        let result: Result<()> = self.wait_with_fault_active(KILLED_NODE_DOWNTIME);
        fault.repair(self.nodes())?;
        result
    }

    /// Kills a daemon, and starts it again at once.
    fn restart_after_crash(&mut self, node: &str) -> Result<()> {
        let crash: Fault = Fault::Crash(node.to_owned());
        crash.inject(self.nodes())?;
        crash.repair(self.nodes())
    }

    /// Drains one backend of each service, adds another, and then kills `node`. Half of the
    /// connections are opened before the change and half after it.
    fn kill_after_backend_change(&mut self, node: &str) -> Result<()> {
        let node_for_cli_commands = self.node_for_cli_commands();
        let spares = self.product_under_test.spare_backends();
        let cluster = komainu_cluster(self.product_under_test)?;
        let drained: Vec<String> = cluster
            .status(&node_for_cli_commands)?
            .services
            .iter()
            .filter_map(|s| Some(format!("{}/{}", s.name, s.backends.first()?.name)))
            .collect();
        if let Some(before) = cluster
            .status(&node_for_cli_commands)?
            .services
            .iter()
            .flat_map(|s| &s.backends)
            .find(|b| b.admin != "enabled")
        {
            bail!("backend {} is already {} before the drain", before.name, before.admin);
        }
        for backend in &drained {
            cluster.cli_expect_success(&node_for_cli_commands, &["backend", "drain", backend])?;
        }
        for (backend, at) in &spares {
            cluster
                .cli_expect_success(&node_for_cli_commands, &["backend", "add", backend, &at.to_string()])?;
        }
        cluster.wait_for_all_backends_up(CLUSTER_STATE_WAIT_TIMEOUT)?;
        cluster.wait_for_status(
            node,
            "the backend change to take effect",
            CLUSTER_STATE_WAIT_TIMEOUT,
            |s| !s.all_weight_transitions_finished(),
        )?;
        self.replace_half_of_the_connections()?;
        self.kill_and_restart(node)
    }

    /// Replaces every other long-lived connection with a new one.
    fn replace_half_of_the_connections(&self) -> Result<()> {
        for pool in &self.connection_pools {
            pool.close_every_second_connection();
            pool.open_missing_connections(CLUSTER_STATE_WAIT_TIMEOUT)?;
        }
        Ok(())
    }

    fn power_off_with_slow_disks(&mut self, node: &str) -> Result<()> {
        let names: Vec<String> = self.nodes().names();
        self.set_fsync_delay(&names, Some(ALL_NODES_FSYNC_DELAY_MS))?;
        let result: Result<()> = self.take_down(&Fault::power_loss(node));
        self.set_fsync_delay(&names, None)?;
        result
    }

    fn set_fsync_delay(&mut self, nodes: &[String], delay_ms: Option<u32>) -> Result<()> {
        disk::set_fsync_delay(komainu_cluster(self.product_under_test)?, nodes, delay_ms)
    }

    fn pause_process(&mut self, node: &str, time: Duration) -> Result<()> {
        let freeze: Fault = Fault::Freeze(node.to_owned());
        self.injected_at = freeze.inject(self.nodes())?;
        std::thread::sleep(time);
        freeze.repair(self.nodes())?;
        self.wait_with_fault_active(time + Duration::from_millis(700))
    }

    fn disturb_network(&mut self, fault: &Fault, duration: Duration) -> Result<()> {
        self.injected_at = fault.inject(self.nodes())?;
        let result: Result<()> = self.wait_with_fault_active(duration);
        self.repair_started_at = Some(Instant::now());
        fault.repair(self.nodes())?;
        result
    }

    fn unplug_cables(&mut self, node: &str, segments: &[&str]) -> Result<()> {
        let mut networks: Vec<String> = network_segments_of_node(self.product_under_test, node);
        networks.retain(|network| segments.contains(&network.as_str()));
        self.disturb_network(&Fault::Unplugged(node.to_owned(), networks), PARTITION_DURATION)
    }

    /// Drops frames between `node` and the other nodes: to it (`inbound`), from it (`outbound`), or
    /// both.
    fn partition_node(&mut self, node: &str, inbound: bool, outbound: bool) -> Result<()> {
        let names: Vec<String> = self.nodes().names();
        let is_peer = |host: &&str| *host != node && names.iter().any(|name| name == host);
        let mut links: Vec<Link> = Vec::new();
        for network in network_segments_of_node(self.product_under_test, node) {
            for peer in hosts_on(self.product_under_test.lab(), &network).filter(is_peer) {
                links.extend(inbound.then(|| Link::new(peer, node, &network)));
                links.extend(outbound.then(|| Link::new(node, peer, &network)));
            }
        }
        self.disturb_network(&Fault::Partition(links), PARTITION_DURATION)
    }

    fn flap_link(&mut self, node: &str) -> Result<()> {
        let unplugged: Fault = Fault::unplugged(node, SERVICE_SEGMENT);
        self.injected_at = Instant::now();
        for _ in 0..LINK_FLAP_COUNT {
            unplugged.inject(self.nodes())?;
            std::thread::sleep(FLAP_DOWN_TIME);
            unplugged.repair(self.nodes())?;
            std::thread::sleep(FLAP_UP_TIME);
        }
        self.wait_with_fault_active((FLAP_DOWN_TIME + FLAP_UP_TIME) * LINK_FLAP_COUNT)
    }

    fn restart_all_at_once(&mut self) -> Result<()> {
        let crashes: Vec<Fault> = self.nodes().names().into_iter().map(Fault::Crash).collect();
        self.injected_at = Instant::now();
        crashes.iter().try_for_each(|crash| crash.inject(self.nodes()).map(drop))?;
        std::thread::sleep(Duration::from_millis(500));
        crashes.iter().try_for_each(|crash| crash.repair(self.nodes()))?;
        self.wait_until_served()
    }

    fn rolling_restart(&mut self) -> Result<()> {
        let mut nodes = self.nodes().names();
        // Restart the standby first and the owner second, so that the VIP group moves to a node
        // that has already been restarted.
        nodes.retain(|n| *n != self.owner_before_fault && *n != self.other_balancer);
        nodes.insert(0, self.owner_before_fault.clone());
        nodes.insert(0, self.other_balancer.clone());
        self.injected_at = Instant::now();
        for node in &nodes {
            self.nodes().stop_daemon(node)?;
            self.nodes().start_daemon(node)?;
            self.product_under_test.wait_until_healthy()?;
        }
        self.wait_until_served()
    }

    /// Switches to a new copy of the binary and restarts every node.
    fn upgrade(&mut self) -> Result<()> {
        let cluster = komainu_cluster(self.product_under_test)?;
        // Alternate between two file names, because a running binary cannot be overwritten.
        let names = ["komainu-a", "komainu-b"].map(|name| cluster.lab.dir().join(name));
        let [a, b] = names;
        let file = if cluster.binary() == a { b } else { a };
        if file.exists() {
            fs::remove_file(&file)?;
        }
        fs::copy(cluster.binary(), &file).context("failed to copy the binary")?;
        cluster.set_binary(file.clone());
        self.rolling_restart()?;
        let file = fs::canonicalize(file)?;
        let cluster = komainu_cluster(self.product_under_test)?;
        for node in cluster.running_nodes() {
            let runs = fs::read_link(format!("/proc/{}/exe", cluster.node_process(&node).pid()))?;
            if runs != file {
                self.failures.push(format!("{node} runs {}, expected {}", runs.display(), file.display()));
            }
        }
        Ok(())
    }

    fn apply_memory_pressure(&mut self, node: &str) -> Result<()> {
        let cluster = komainu_cluster(self.product_under_test)?;
        let mut pids = vec![cluster.node_process(node).pid()];
        pids.extend(cluster.monitor_pid(node));
        let log = cluster.lab.dir().join("hog.log");
        let cgroup = MemoryCgroup::with_processes(&pids)?;
        self.injected_at = Instant::now();
        let until = self.injected_at + MEMORY_PRESSURE_DURATION;
        let mut killed = 0;
        while Instant::now() < until {
            let hog = cluster.lab.host(node).start_process("hog", cgroup.memory_hog_command(), &log)?;
            match hog.wait(until.saturating_duration_since(Instant::now())) {
                Some(status) if status.signal() == Some(Signal::SIGKILL as i32) => killed += 1,
                Some(status) => bail!("the memory hog exited unexpectedly: {status}"),
                None => {}
            }
            std::thread::sleep(MEMORY_HOG_RESTART_DELAY);
        }
        drop(cgroup);
        if killed == 0 {
            bail!("the cgroup never ran out of memory");
        }
        self.non_fatal_observations.push(format!("memory ran out {killed} times"));
        self.wait_until_served()?;
        // The OOM killer may kill the daemon instead of the memory hog, if the daemon is allocating
        // memory at that moment. Restart the daemon, as systemd would.
        match komainu_cluster(self.product_under_test)?.node_process(node).try_wait() {
            None => Ok(()),
            Some(status) if status.signal() == Some(Signal::SIGKILL as i32) => {
                self.non_fatal_observations.push(format!("the OOM killer killed {node}"));
                self.restart_after_crash(node)
            }
            Some(status) => bail!("{node} exited unexpectedly: {status}"),
        }
    }

    fn switchover(&mut self) -> Result<()> {
        self.injected_at = Instant::now();
        let node_for_cli_commands = self.node_for_cli_commands();
        komainu_cluster(self.product_under_test)?
            .cli_expect_success(&node_for_cli_commands, &["switchover", GROUP_NAME])?;
        self.wait_for_takeover()?;
        // Wait longer than the one-second grace period in which the old owner keeps forwarding
        // after a switchover.
        self.wait_with_fault_active(Duration::from_millis(1300))
    }

    fn wait_for_takeover(&self) -> Result<()> {
        let vip = self.vip();
        wait_for(&format!("{} to answer for the VIP", self.other_balancer), RECOVERY_TIMEOUT, || match self
            .vip_monitor
            .latest_claim(vip)
        {
            Some((host, at)) if host == self.other_balancer && at >= self.injected_at => Ok(()),
            last => Err(format!("{last:?}")),
        })?;
        Ok(())
    }

    fn kill_leader(&mut self) -> Result<()> {
        let leader = leader_name(komainu_cluster(self.product_under_test)?)?;
        if leader == self.owner_before_fault {
            self.injected_at = Instant::now();
            komainu_cluster(self.product_under_test)?
                .cli_expect_success("wit", &["switchover", GROUP_NAME])?;
            self.wait_for_takeover()?;
        }
        self.kill_and_restart(&leader)
    }

    fn kill_leader_during_config_apply(&mut self) -> Result<()> {
        // Make the configuration differ in every round: give the extra test service a new port, or
        // omit it in every third round.
        let port = (!self.round_number.is_multiple_of(3))
            .then(|| EXTRA_SERVICE_PORT + (self.round_number % 100) as u16);
        let text = self.document(port)?.to_toml();
        let cluster = komainu_cluster(self.product_under_test)?;
        let before = cluster.status("wit")?.cluster.revision;
        let leader = leader_name(cluster)?;
        let delay = Duration::from_millis((self.round_number as u64 * 7) % MAX_KILL_DELAY_MS);
        // Apply the change through a surviving node. The case tests replication, not the CLI's
        // connection to the killed node.
        let asked = if leader == "wit" { "lb1" } else { "wit" };
        let shared: &Cluster = cluster;
        let (at, answer) = std::thread::scope(|scope| {
            let applying = scope.spawn(|| shared.try_apply_config(asked, &text));
            std::thread::sleep(delay);
            let at = Instant::now();
            shared.send_signal_to_node(&leader, Signal::SIGKILL);
            (at, applying.join())
        });
        self.injected_at = at;
        self.nodes().wait_for_exit(&leader)?;
        let acknowledged = match answer {
            Ok(output) => output?.status.success(),
            Err(_) => bail!("the thread that ran apply panicked"),
        };
        self.wait_with_fault_active(KILLED_NODE_DOWNTIME)?;
        self.nodes().start_daemon(&leader)?;
        self.product_under_test.wait_until_healthy()?;
        let cluster = komainu_cluster(self.product_under_test)?;
        let documents = wait_for_config_convergence(cluster)?;
        let has = |p: u16| documents.contains(&format!("port = {p}"));
        let in_force = port.map_or_else(|| !documents.contains("\"extra\""), has);
        let after = cluster.status("wit")?.cluster.revision;
        if acknowledged && !in_force {
            self.failures.push("an acknowledged configuration change was lost".to_owned());
        }
        if after > before + 1 {
            self.failures.push(format!("one change raised the revision from {before} to {after}"));
        }
        Ok(())
    }

    fn inject_disk_full(&mut self, node: &str) -> Result<()> {
        let dir = komainu_cluster(self.product_under_test)?.data_dir_path(node).to_owned();
        self.injected_at = Instant::now();
        disk::fill(&dir)?;
        // `apply` may get no response if the node with the full disk is the leader.
        if let Err(e) = self.apply_config_change() {
            self.non_fatal_observations.push(format!("{e:#}"));
        }
        let result = self.wait_with_fault_active(DISK_FAULT_DURATION);
        disk::free(&dir)?;
        result?;
        // After a failed write, a node stops using its store until it is restarted.
        self.restart_after_crash(node)?;
        self.product_under_test.wait_until_healthy()?;
        wait_for_config_convergence(komainu_cluster(self.product_under_test)?).map(drop)
    }

    fn inject_slow_disk(&mut self, node: &str) -> Result<()> {
        self.injected_at = Instant::now();
        self.set_fsync_delay(&[node.to_owned()], Some(FSYNC_DELAY_MS))?;
        let changed = self.apply_config_change();
        let result = changed.and_then(|()| self.wait_with_fault_active(DISK_FAULT_DURATION));
        self.set_fsync_delay(&[node.to_owned()], None)?;
        result
    }

    fn set_clock_back(&mut self, node: &str) -> Result<()> {
        let cluster = komainu_cluster(self.product_under_test)?;
        let clock = WallClockControl::open(cluster.lab.dir())?;
        let pid = cluster.node_process(node).pid();
        self.injected_at = Instant::now();
        clock.set_back(pid, WALL_CLOCK_BACKWARD_STEP)?;
        let changed = self.apply_config_change();
        let result = changed.and_then(|()| self.wait_with_fault_active(WRONG_CLOCK_DURATION));
        let asked = clock.restore()?;
        result?;
        if asked == 0 {
            bail!("{node} never read the wall clock while it was set back");
        }
        self.non_fatal_observations.push(format!("the node read the wall clock {asked} times"));
        // Keep observing the cluster, because correcting the wall clock makes the time jump a
        // second time.
        self.wait_with_fault_active(WRONG_CLOCK_DURATION * 2)?;
        wait_for_config_convergence(komainu_cluster(self.product_under_test)?).map(drop)
    }

    /// Applies a changed configuration through the witness.
    fn apply_config_change(&mut self) -> Result<()> {
        let port = EXTRA_SERVICE_PORT + (self.round_number % 100) as u16;
        let document = self.document(Some(port))?;
        Ok(komainu_cluster(self.product_under_test)?.apply_config("wit", &document)?)
    }

    fn corrupt_store(&mut self, node: &str) -> Result<()> {
        self.injected_at = Fault::Crash(node.to_owned()).inject(self.nodes())?;
        self.wait_with_fault_active(KILLED_NODE_DOWNTIME)?;
        let dir = komainu_cluster(self.product_under_test)?.data_dir_path(node).to_owned();
        let changed = corrupt_files(&dir, self.round_number as u64)?;
        if changed == 0 {
            bail!("found no data to corrupt in {}", dir.display());
        }
        self.nodes().start_daemon(node)
    }

    fn document(&self, port: Option<u16>) -> Result<ClusterConfigBuilder> {
        self.product_under_test.cluster_config(port).context("this case is for Komainu only")
    }

    fn vip(&self) -> IpAddr {
        self.product_under_test.exclusive_addresses()[0]
    }
}

fn komainu_cluster(product: &mut dyn ProductUnderTest) -> Result<&mut Cluster> {
    product.cluster().context("this case is for Komainu only")
}

fn network_segments_of_node(product: &dyn ProductUnderTest, node: &str) -> Vec<String> {
    product.lab().host(node).interfaces().iter().map(|l| l.segment.clone()).collect()
}

/// Returns the name of the leader.
fn leader_name(cluster: &Cluster) -> Result<String> {
    Ok(wait_for("a leader", CLUSTER_STATE_WAIT_TIMEOUT, || {
        let status = cluster.status("wit").map_err(|e| e.to_string())?;
        let leader = status.cluster.leader.ok_or("no leader is known")?;
        let member = status.cluster.members.iter().find(|m| m.id == leader && m.alive);
        member.map(|m| m.name.clone()).ok_or_else(|| format!("the leader {leader} is not a live member"))
    })?)
}

/// Waits until all nodes have the same configuration, and returns it.
fn wait_for_config_convergence(cluster: &Cluster) -> Result<String> {
    Ok(wait_for("every node to have the same configuration", RECOVERY_TIMEOUT, || {
        let mut all = Vec::new();
        for name in cluster.running_nodes() {
            let output = cluster.cli_expect_success(&name, &["export"]).map_err(|e| e.to_string())?;
            all.push(output.stdout);
        }
        let first = all.first().cloned().unwrap_or_default();
        if all.iter().all(|d| *d == first) { Ok(first) } else { Err(all.join("\n----\n")) }
    })?)
}
