//! Switches hosts off and on.
//!
//! A network namespace outlives its processes, and its kernel would close their connections. A power loss
//! therefore stops all processes, so that none of them sees the rest, unplugs all cables, and only then kills
//! the processes. No other host can see the kernel state until the host boots, so the boot removes that state and
//! a measured failover does not compete with it for the CPU.
//!
//! A host boots without connections, neighbour entries and files in its `run` directory. A node also loses its
//! eBPF programs, VIPs and routes ([`Nodes::clear_kernel_state`](super::Nodes::clear_kernel_state)).
//!
//! A host keeps its files, even the unsynced writes, and the settings that a machine applies at boot: addresses,
//! sysctls and firewall rules. A server that is a thread of the test keeps its listening sockets.

use std::fs;
use std::path::PathBuf;
use std::process::{Command, Output};
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, wait_for};
use komainu_lab::{Host, Lab};
use nix::net::if_::InterfaceFlags;
use nix::sys::signal::Signal;

use crate::iproute::run_ip_batch;
use crate::machine::{Processes, RealtimePriority, kill_and_wait};

/// Cuts the power of hosts that have no node. Returns the time at which the fault began.
pub fn switch_off(lab: &Lab, hosts: &[&str]) -> Result<Instant> {
    let hosts: Vec<&Host> = hosts.iter().map(|name| lab.host(name)).collect();
    switch_off_with(lab, &hosts, || Ok(()))
}

/// Like [`switch_off`], but `drop_frames` silences the hosts first. Unplugging a cable waits for a kernel lock that
/// all labs share, and the eBPF program keeps forwarding meanwhile.
pub(super) fn switch_off_with(
    lab: &Lab,
    hosts: &[&Host],
    drop_frames: impl FnOnce() -> Result<()>,
) -> Result<Instant> {
    let processes: Processes = Processes::find(hosts)?;
    let priority: RealtimePriority = RealtimePriority::raise();
    let began_at: Instant = Instant::now();
    processes.signal(Signal::SIGSTOP);
    let silenced: Result<()> = drop_frames().and_then(|()| unplug_all_cables(lab, hosts));
    processes.signal(Signal::SIGKILL);
    drop(priority);
    processes.wait_until_gone()?;
    // A process may have started another one just before it stopped.
    kill_and_wait(hosts)?;
    silenced.map(|()| began_at)
}

/// Boots a host that has no node, and waits until its links are up.
pub fn switch_on(lab: &Lab, name: &str) -> Result<()> {
    let host: &Host = lab.host(name);
    abort_connections(host)?;
    // This also discards the resets of those connections, which wait for their neighbours' addresses.
    run_ip_batch(host, &[], "neighbour flush all\n")?;
    let run_dir: PathBuf = run_directory(lab, name);
    if run_dir.exists() {
        fs::remove_dir_all(&run_dir)?;
        fs::create_dir(&run_dir)?;
    }
    for interface in host.interfaces() {
        lab.plug_cable(name, &interface.segment)?;
    }
    let what: String = format!("the links of {name}");
    Ok(wait_for(&what, CLUSTER_STATE_WAIT_TIMEOUT, || host.run_in_namespace(|| check_carriers(host)))?)
}

/// Returns the directory that stands for `/run` on a host.
pub fn run_directory(lab: &Lab, host: &str) -> PathBuf {
    lab.dir().join(host).join("run")
}

/// Aborts all TCP connections of a host, also those whose process has ended. A thread that waits for one gets an error.
pub fn abort_connections(host: &Host) -> Result<()> {
    let abort = || Command::new("ss").args(["--kill", "--tcp", "--numeric", "state", "connected"]).output();
    let output: Output = host.run_in_namespace(abort).context("failed to run ss: install iproute2")?;
    ensure!(output.status.success(), "ss failed: {}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}

fn unplug_all_cables(lab: &Lab, hosts: &[&Host]) -> Result<()> {
    for host in hosts {
        for interface in host.interfaces() {
            lab.unplug_cable(host.name(), &interface.segment)?;
        }
    }
    Ok(())
}

/// The calling thread must be in the namespace of `host`.
fn check_carriers(host: &Host) -> Result<(), String> {
    for entry in nix::ifaddrs::getifaddrs().map_err(|error| error.to_string())? {
        let has_cable: bool =
            host.interfaces().iter().any(|interface| interface.name == entry.interface_name);
        if has_cable && !entry.flags.contains(InterfaceFlags::IFF_RUNNING) {
            return Err(format!("{} has no carrier", entry.interface_name));
        }
    }
    Ok(())
}
