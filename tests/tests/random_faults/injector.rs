//! Starts and ends overlapping faults in the lab.

use std::os::unix::process::ExitStatusExt;

use anyhow::{Context, Result, bail, ensure};
use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, Cluster};
use komainu_tests::chaos::store::{corrupt_log, revert_to_snapshot, truncate_log};
use komainu_tests::nftables::load_nftables_rules;
use nix::sys::signal::Signal;

use crate::schedule::{Fault, Link, Shutdown, StoreFault};

/// The number of bytes that a truncated log loses.
const TRUNCATED_BYTES: usize = 20;

/// The faults that are active in a cluster.
#[derive(Default)]
pub struct FaultInjector {
    active: Vec<Fault>,
}

impl FaultInjector {
    pub fn is_cut(&self, link: &Link) -> bool {
        self.active.iter().any(|fault| matches!(fault, Fault::Partition(links) if links.contains(link)))
    }

    pub fn is_frozen(&self, node: &str) -> bool {
        self.active.iter().any(|fault| matches!(fault, Fault::Freeze(frozen) if *frozen == node))
    }

    /// Returns whether the node is down or frozen.
    pub fn is_halted(&self, node: &str) -> bool {
        self.active.iter().any(|fault| fault.halted_node() == Some(node))
    }

    /// Fails if a daemon that should be running has exited.
    pub fn check_daemons(&self, cluster: &Cluster) -> Result<()> {
        for node in cluster.node_names().iter().filter(|node| !self.is_halted(node)) {
            if let Some(status) = cluster.node_process(node).try_wait() {
                bail!("{node} exited unexpectedly: {status}");
            }
        }
        Ok(())
    }

    pub fn start(&mut self, cluster: &mut Cluster, fault: &Fault) -> Result<()> {
        self.check_daemons(cluster)?;
        match fault {
            Fault::Down(node, Shutdown::Kill, _) => drop(cluster.sigkill(node)),
            // Other faults continue while the daemon shuts down.
            Fault::Down(node, Shutdown::CleanStop, _) => cluster.send_signal_to_node(node, Signal::SIGTERM),
            Fault::Down(node, Shutdown::PowerLoss, _) => {
                // Pause the daemon first, so that it cannot notice the lost links and step down.
                cluster.send_signal_to_node(node, Signal::SIGSTOP);
                for interface in cluster.lab.host(node).interfaces() {
                    cluster.lab.unplug_cable(node, &interface.segment)?;
                }
                cluster.kill_daemon_and_monitor(node);
            }
            Fault::Freeze(node) => cluster.send_signal_to_node(node, Signal::SIGSTOP),
            Fault::Partition(links) => {
                for link in links {
                    cluster.lab.partition_one_way(link.from, link.to, link.network)?;
                }
            }
            Fault::TcpBlocked(node) if !self.active.contains(fault) => {
                let port = cluster.cluster_address(node).port();
                let chain = |hook: &str| {
                    format!(
                        "chain {hook} {{ type filter hook {hook} priority 0; tcp dport {port} drop; \
                         tcp sport {port} drop; }}\n"
                    )
                };
                let rules = format!("table inet tcp_blocked {{\n{}{}}}\n", chain("input"), chain("output"));
                load_nftables_rules(cluster.lab.host(node), &rules)?;
            }
            Fault::TcpBlocked(_) => {}
        }
        self.active.push(fault.clone());
        Ok(())
    }

    /// Ends a fault. A link or a port stays blocked while another fault blocks it too.
    pub fn end(&mut self, cluster: &mut Cluster, fault: &Fault) -> Result<()> {
        let index =
            self.active.iter().position(|active| active == fault).context("the fault is not active")?;
        self.active.remove(index);
        match fault {
            Fault::Down(node, shutdown, _) => {
                if *shutdown == Shutdown::PowerLoss {
                    for interface in cluster.lab.host(node).interfaces() {
                        cluster.lab.plug_cable(node, &interface.segment)?;
                    }
                }
                wait_until_down(cluster, node)?;
                cluster.start(node)?;
            }
            Fault::Freeze(node) => cluster.send_signal_to_node(node, Signal::SIGCONT),
            Fault::Partition(links) => {
                for link in links.iter().filter(|link| !self.is_cut(link)) {
                    cluster.lab.set_packet_loss(link.from, link.to, link.network, 0.0)?;
                }
            }
            Fault::TcpBlocked(node) if !self.active.contains(fault) => {
                load_nftables_rules(cluster.lab.host(node), "delete table inet tcp_blocked\n")?;
            }
            Fault::TcpBlocked(_) => {}
        }
        Ok(())
    }
}

/// Waits for the end of a clean stop. Does nothing if the node was killed.
pub fn wait_until_down(cluster: &mut Cluster, node: &str) -> Result<()> {
    if cluster.running_nodes().iter().any(|running| running == node) {
        let status = cluster.node_process(node).wait(CLUSTER_STATE_WAIT_TIMEOUT);
        let status = status.with_context(|| format!("{node} did not exit after SIGTERM"))?;
        // A daemon that has only just started has no signal handler yet.
        let is_clean = status.success() || status.signal() == Some(Signal::SIGTERM as i32);
        ensure!(is_clean, "{node} exited with {status} after SIGTERM");
        // The process has exited, so this only removes it from the running nodes.
        cluster.sigkill(node);
    }
    Ok(())
}

/// Applies a fault to the store of a node that is down.
pub fn inject_store_fault(cluster: &mut Cluster, node: &str, fault: StoreFault, seed: u64) -> Result<()> {
    match fault {
        StoreFault::Corrupted => corrupt_log(cluster, node, seed),
        StoreFault::Truncated => truncate_log(cluster, node, TRUNCATED_BYTES),
        StoreFault::Emptied => Ok(cluster.wipe_data_dir(node)?),
        StoreFault::Reverted => revert_to_snapshot(cluster, node),
    }
}
