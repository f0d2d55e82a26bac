//! Stops and kills all processes of a lab host, as a hypervisor does with a virtual machine.

use std::fs;
use std::io::Write;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result};
use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, wait_for};
use komainu_lab::process::process_exists;
use komainu_lab::traffic::set_realtime_priority;
use komainu_lab::{Host, Lab};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

/// A script that kills the processes in its arguments if its input ends without a line.
const WATCHDOG_SCRIPT: &str = r#"read -r line || kill -KILL "$@""#;

/// The processes that run in the network namespaces of some hosts.
///
/// A stopped process cannot react to the death of its parent. A watchdog therefore kills these processes
/// if this program dies before it has dropped this value.
pub struct Processes {
    pids: Vec<Pid>,
    watchdog: Child,
}

impl Processes {
    /// Finds the processes that run now.
    ///
    /// # Errors
    /// Fails if `/proc` cannot be read or the watchdog does not start.
    pub fn find(hosts: &[&Host]) -> Result<Processes> {
        let pids = find_pids(hosts)?;
        let mut command = Command::new("sh");
        command.args(["-c", WATCHDOG_SCRIPT, "watchdog"]).args(pids.iter().map(Pid::to_string));
        // A process group of its own protects the watchdog from Ctrl-C.
        command.stdin(Stdio::piped()).process_group(0);
        let watchdog = command.spawn().context("failed to start the watchdog")?;
        Ok(Processes { pids, watchdog })
    }

    /// Sends `signal` to each process.
    pub fn signal(&self, signal: Signal) {
        for pid in &self.pids {
            // The only possible error is that the process has exited.
            let _ = kill(*pid, signal);
        }
    }

    /// Kills the processes. They are stopped first, so that none of them reacts to the death of another.
    pub fn kill(&self) {
        self.signal(Signal::SIGSTOP);
        self.signal(Signal::SIGKILL);
    }

    /// Waits until the killed processes have released their sockets and locks.
    pub(crate) fn wait_until_gone(&self) -> Result<()> {
        Ok(wait_for("the killed processes to exit", CLUSTER_STATE_WAIT_TIMEOUT, || {
            let remaining: Option<&Pid> = self.pids.iter().find(|pid| process_exists(pid.as_raw()));
            remaining.map_or(Ok(()), |pid| Err(format!("process {pid} exists")))
        })?)
    }
}

impl Drop for Processes {
    fn drop(&mut self) {
        if let Some(mut input) = self.watchdog.stdin.take() {
            let _ = input.write_all(b"\n");
        }
        let _ = self.watchdog.wait();
    }
}

/// Kills all processes of a lab that ends. The children of its daemons would otherwise wait for their connections.
pub fn kill_all_processes(lab: &Lab) {
    let hosts: Vec<&Host> = lab.hosts().map(|(_, host)| host).collect();
    if let Ok(processes) = Processes::find(&hosts) {
        processes.kill();
    }
}

/// Kills all processes of these hosts, and waits until they are gone.
pub(crate) fn kill_and_wait(hosts: &[&Host]) -> Result<()> {
    if find_pids(hosts)?.is_empty() {
        return Ok(());
    }
    let processes: Processes = Processes::find(hosts)?;
    processes.kill();
    processes.wait_until_gone()
}

/// The calling thread has real-time priority until it drops this value, so that a busy machine does not delay it.
pub(crate) struct RealtimePriority {
    usual_policy: libc::c_int,
    usual_parameters: libc::sched_param,
}

impl RealtimePriority {
    pub(crate) fn raise() -> RealtimePriority {
        let mut usual_parameters: libc::sched_param = libc::sched_param { sched_priority: 0 };
        // SAFETY: both calls only query the calling thread, and the pointer is to a live local.
        let usual_policy: libc::c_int = unsafe {
            libc::sched_getparam(0, &raw mut usual_parameters);
            libc::sched_getscheduler(0)
        };
        set_realtime_priority();
        RealtimePriority { usual_policy, usual_parameters }
    }
}

impl Drop for RealtimePriority {
    fn drop(&mut self) {
        // SAFETY: the call reads the struct, and changes only the scheduling of the calling thread.
        unsafe { libc::sched_setscheduler(0, self.usual_policy, &raw const self.usual_parameters) };
    }
}

fn find_pids(hosts: &[&Host]) -> Result<Vec<Pid>> {
    let mut namespaces = Vec::new();
    for host in hosts {
        namespaces.push(fs::read_link(host.namespace().path())?);
    }
    let mut pids = Vec::new();
    for entry in fs::read_dir("/proc")?.flatten() {
        let Ok(pid) = entry.file_name().to_string_lossy().parse() else { continue };
        if fs::read_link(entry.path().join("ns/net")).is_ok_and(|namespace| namespaces.contains(&namespace)) {
            pids.push(Pid::from_raw(pid));
        }
    }
    // The main thread of this program may have entered a host.
    pids.retain(|pid| *pid != Pid::this());
    Ok(pids)
}
