//! The one driver of keepalived. A test supplies only the configuration.
//!
//! [`Keepalived`] runs on one host of any lab. A [`Pair`] has a lab of its own, and is subject to the shared
//! [faults](crate::faults).

use std::collections::BTreeMap;
use std::fmt;
use std::fs;
use std::net::{IpAddr, UdpSocket};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Output};

use anyhow::{Context, Result, bail, ensure};
use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, wait_for};
use komainu_lab::{Host, Lab, Process};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::faults::Nodes;
use crate::faults::power::run_directory;
use crate::iproute::run_ip_batch;

/// The hosts of a [`Pair`].
pub const BALANCERS: [&str; 2] = ["lb1", "lb2"];
/// The log of keepalived and its companions, in the directory of their host.
pub const LOG_FILE: &str = "keepalived.log";
/// The section that lets keepalived run the scripts of a test.
pub const SCRIPTS_AS_ROOT: &str = "global_defs {\nscript_user root\n}\n";
const CONFIG_FILE: &str = "keepalived.conf";
const INSTALL_HINT: &str = "install it with \"deploy/setup.sh chaos\"";
/// The number of lines that are shown from each log.
const LOG_TAIL_LINES: usize = 40;

/// A `vrrp_instance` section, which `Display` writes.
pub struct Instance<'a> {
    pub name: &'a str,
    pub interface: &'a str,
    pub router_id: usize,
    pub priority: u8,
    /// The lines of `virtual_ipaddress`.
    pub addresses: &'a str,
    /// Any further lines.
    pub lines: &'a str,
}

impl fmt::Display for Instance<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Instance { name, interface, router_id, priority, addresses, lines } = self;
        writeln!(f, "vrrp_instance {name} {{\nstate BACKUP\ninterface {interface}")?;
        writeln!(f, "virtual_router_id {router_id}\npriority {priority}")?;
        writeln!(f, "virtual_ipaddress {{\n{addresses}\n}}\n{lines}\n}}")
    }
}

/// keepalived on one host. Dropping it kills it.
#[derive(Debug)]
pub struct Keepalived {
    host: Host,
    dir: PathBuf,
    process: Option<Process>,
}

impl Keepalived {
    /// Writes the configuration file, and starts nothing.
    pub fn configure(lab: &Lab, host: &str, config: &str) -> Result<Keepalived> {
        fs::create_dir_all(run_directory(lab, host))?;
        let keepalived: Keepalived =
            Keepalived { host: lab.host(host).clone(), dir: lab.dir().join(host), process: None };
        fs::write(keepalived.config_path(), config)?;
        Ok(keepalived)
    }

    pub fn config_path(&self) -> PathBuf {
        self.dir.join(CONFIG_FILE)
    }

    /// Starts VRRP, unless it is running.
    pub fn start(&mut self) -> Result<()> {
        if self.process.is_some() {
            return Ok(());
        }
        self.process = Some(self.start_program(keepalived_command(&self.dir))?);
        Ok(())
    }

    /// Stops keepalived cleanly, so that it gives up its addresses.
    pub fn stop(&mut self) -> Result<()> {
        self.signal(Signal::SIGTERM);
        self.wait_for_exit().map(drop)
    }

    fn start_program(&self, command: Command) -> Result<Process> {
        let name: String = command.get_program().to_string_lossy().into_owned();
        let process = self.host.start_process(&name, command, &self.dir.join(LOG_FILE));
        process.with_context(|| format!("failed to run {name}: {INSTALL_HINT}"))
    }

    /// The parent passes SIGTERM on to its VRRP process. Any other signal goes to that child first, because the
    /// child would shut down cleanly after the death of its parent.
    fn signal(&self, signal: Signal) {
        if let Some(child) = self.vrrp_pid().filter(|_| signal != Signal::SIGTERM) {
            // The only possible error is that the child has exited.
            let _ = kill(child, signal);
        }
        self.process.iter().for_each(|process| process.signal(signal));
    }

    fn vrrp_pid(&self) -> Option<Pid> {
        let pid: i32 = fs::read_to_string(self.dir.join("vrrp.pid")).ok()?.trim().parse().ok()?;
        // The PID file may be stale, so the process must be a child of this keepalived.
        let stat: String = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
        let parent: i32 = stat.rsplit_once(')')?.1.split_whitespace().nth(1)?.parse().ok()?;
        (parent == self.process.as_ref()?.pid()).then(|| Pid::from_raw(pid))
    }

    fn wait_for_exit(&mut self) -> Result<Option<ExitStatus>> {
        let Some(process) = self.process.take() else { return Ok(None) };
        let status: Option<ExitStatus> = process.wait(CLUSTER_STATE_WAIT_TIMEOUT);
        status.map(Some).with_context(|| format!("keepalived on {} did not exit", self.host.name()))
    }
}

impl Drop for Keepalived {
    fn drop(&mut self) {
        self.signal(Signal::SIGKILL);
    }
}

/// Returns the command that runs VRRP in the foreground, with the file `keepalived.conf` in `dir`.
pub fn keepalived_command(dir: &Path) -> Command {
    let mut command: Command = Command::new("keepalived");
    command.args(["--dont-fork", "--log-console", "--no-syslog", "--vrrp"]);
    command.arg("--use-file").arg(dir.join(CONFIG_FILE));
    for (option, file) in [("--pid", "keepalived.pid"), ("--vrrp_pid", "vrrp.pid")] {
        // keepalived does not start if another process has reused the PID in a stale file.
        let _ = fs::remove_file(dir.join(file));
        command.arg(option).arg(dir.join(file));
    }
    command
}

/// Returns whether `host` has the address `vip`.
pub fn has_address(host: &Host, vip: IpAddr) -> bool {
    host.run_in_namespace(|| UdpSocket::bind((vip, 0)).is_ok())
}

/// keepalived on both [`BALANCERS`], each with a companion such as HAProxy or conntrackd.
#[derive(Debug)]
pub struct Pair {
    /// The processes are dropped before their network.
    members: BTreeMap<String, Member>,
    vips: Vec<IpAddr>,
    pub lab: Lab,
}

#[derive(Debug)]
struct Member {
    keepalived: Keepalived,
    companion_command: Command,
    /// The companion survives the faults of keepalived, and ends only with the power of its host.
    companion: Option<Process>,
}

impl Pair {
    /// Starts both nodes. `prepare` returns the configuration of a node, and the command of its companion.
    pub fn start(
        lab: Lab,
        vips: Vec<IpAddr>,
        prepare: impl Fn(&Lab, &str) -> Result<(String, Command)>,
    ) -> Result<Pair> {
        let mut members: BTreeMap<String, Member> = BTreeMap::new();
        for node in BALANCERS {
            let (config, companion_command) = prepare(&lab, node)?;
            let keepalived: Keepalived = Keepalived::configure(&lab, node, &config)?;
            members.insert(node.to_owned(), Member { keepalived, companion_command, companion: None });
        }
        let mut pair: Pair = Pair { members, vips, lab };
        BALANCERS.into_iter().try_for_each(|node| pair.start_daemon(node))?;
        Ok(pair)
    }

    /// Waits until only `master` has the address `vip`.
    pub fn wait_for_master(&self, vip: IpAddr, master: &str) -> Result<()> {
        Ok(wait_for(&format!("{master} to be the master of {vip}"), CLUSTER_STATE_WAIT_TIMEOUT, || {
            let holders: Vec<&str> =
                BALANCERS.into_iter().filter(|node| has_address(self.lab.host(node), vip)).collect();
            if holders == [master] { Ok(()) } else { Err(format!("{holders:?} have the address")) }
        })?)
    }

    /// Returns the last lines of both logs.
    pub fn log_tails(&self) -> String {
        let tail = |(name, member): (&String, &Member)| {
            let log: String = fs::read_to_string(member.keepalived.dir.join(LOG_FILE)).unwrap_or_default();
            let lines: Vec<&str> = log.lines().collect();
            format!("---- {name}\n{}\n", lines[lines.len().saturating_sub(LOG_TAIL_LINES)..].join("\n"))
        };
        self.members.iter().map(tail).collect()
    }

    fn member(&mut self, node: &str) -> Result<&mut Member> {
        self.members.get_mut(node).with_context(|| format!("the keepalived pair has no node \"{node}\""))
    }
}

impl Nodes for Pair {
    fn lab(&self) -> &Lab {
        &self.lab
    }

    fn names(&self) -> Vec<String> {
        self.members.keys().cloned().collect()
    }

    fn start_daemon(&mut self, node: &str) -> Result<()> {
        let member: &mut Member = self.member(node)?;
        if member.companion.is_none() {
            let mut command: Command = Command::new(member.companion_command.get_program());
            command.args(member.companion_command.get_args());
            member.companion = Some(member.keepalived.start_program(command)?);
        }
        member.keepalived.start()?;
        let mut processes = member.companion.iter().chain(&member.keepalived.process);
        let exit: Option<(String, ExitStatus)> =
            processes.find_map(|process| Some((process.name().to_owned(), process.try_wait()?)));
        if let Some((name, status)) = exit {
            bail!("{name} on {node} exited ({status}): {}", self.log_tails());
        }
        Ok(())
    }

    fn signal_daemon(&self, node: &str, signal: Signal) {
        self.members.get(node).into_iter().for_each(|member| member.keepalived.signal(signal));
    }

    fn wait_for_exit(&mut self, node: &str) -> Result<Option<ExitStatus>> {
        self.members.get_mut(node).map_or(Ok(None), |member| member.keepalived.wait_for_exit())
    }

    fn clear_kernel_state(&mut self, node: &str) -> Result<()> {
        self.member(node)?.companion = None;
        let host: &Host = self.lab.host(node);
        self.vips.iter().try_for_each(|vip| run_ip_batch(host, &[], &format!("address flush to {vip}\n")))?;
        let flush = || Command::new("conntrack").arg("--flush").output();
        let output: Output = host
            .run_in_namespace(flush)
            .with_context(|| format!("failed to run conntrack: {INSTALL_HINT}"))?;
        ensure!(output.status.success(), "conntrack failed: {}", String::from_utf8_lossy(&output.stderr));
        Ok(())
    }
}
