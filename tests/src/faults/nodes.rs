//! The daemons on which faults act.

use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;

use anyhow::{Context, Result, anyhow, ensure};
use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, Cluster};
use komainu_lab::{Host, Lab};
use komainu_packet::lane::kernel::remove_abandoned_programs;
use komainu_packet::lane::remove_fence;
use nix::sys::signal::Signal;

use crate::iproute::run_ip_batch;

/// Removes the routes and rules of Komainu, which have the protocols 107 and 108, and the routes of BIRD.
const FLUSH_ROUTES: &str = "route flush table all protocol 107\nroute flush table all protocol 108\n\
    route flush table all protocol bird\nrule flush protocol 107\nrule flush protocol 108\n";

/// The nodes of one product in their lab. A node has the name of its host.
pub trait Nodes {
    fn lab(&self) -> &Lab;

    /// Returns the names of all nodes, running or not.
    fn names(&self) -> Vec<String>;

    /// Starts a daemon, unless it is running.
    fn start_daemon(&mut self, node: &str) -> Result<()>;

    /// Sends a signal to a daemon, if it is running.
    fn signal_daemon(&self, node: &str, signal: Signal);

    /// Waits until a daemon has exited. Returns `None` if it was not running.
    fn wait_for_exit(&mut self, node: &str) -> Result<Option<ExitStatus>>;

    /// Removes what the dead processes of a node have left in the kernel of their host.
    fn clear_kernel_state(&mut self, node: &str) -> Result<()>;

    /// Stops a daemon with SIGTERM, and fails unless it exits successfully.
    fn stop_daemon(&mut self, node: &str) -> Result<()> {
        self.signal_daemon(node, Signal::SIGTERM);
        let status: ExitStatus =
            self.wait_for_exit(node)?.with_context(|| format!("{node} is not running"))?;
        ensure!(status.success(), "{node} exited with {status} after SIGTERM");
        Ok(())
    }

    /// Waits for the end of a [`Fault::CleanStop`](super::Fault::CleanStop), if one is under way.
    fn wait_until_down(&mut self, node: &str) -> Result<()> {
        let Some(status) = self.wait_for_exit(node)? else { return Ok(()) };
        // A daemon that has only just started has no signal handler yet.
        let is_clean: bool = status.success() || status.signal() == Some(Signal::SIGTERM as i32);
        ensure!(is_clean, "{node} exited with {status} after SIGTERM");
        Ok(())
    }
}

impl Nodes for Cluster {
    fn lab(&self) -> &Lab {
        &self.lab
    }

    fn names(&self) -> Vec<String> {
        self.node_names()
    }

    fn start_daemon(&mut self, node: &str) -> Result<()> {
        Ok(self.start(node)?)
    }

    fn signal_daemon(&self, node: &str, signal: Signal) {
        if is_running(self, node) {
            self.send_signal_to_node(node, signal);
        }
    }

    fn wait_for_exit(&mut self, node: &str) -> Result<Option<ExitStatus>> {
        if !is_running(self, node) {
            return Ok(None);
        }
        let status: Option<ExitStatus> = self.node_process(node).wait(CLUSTER_STATE_WAIT_TIMEOUT);
        // This call removes the node from the running nodes.
        self.sigkill(node);
        status.map(Some).with_context(|| format!("{node} did not exit"))
    }

    fn clear_kernel_state(&mut self, node: &str) -> Result<()> {
        let host: &Host = self.lab.host(node);
        host.run_in_namespace(remove_abandoned_programs).map_err(|error| anyhow!(error))?;
        host.run_in_namespace(remove_fence).context("failed to remove the fence")?;
        ["-4", "-6"].into_iter().try_for_each(|family| run_ip_batch(host, &[family], FLUSH_ROUTES))
    }
}

fn is_running(cluster: &Cluster, node: &str) -> bool {
    cluster.running_nodes().iter().any(|running| running == node)
}
