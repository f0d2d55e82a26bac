//! Runs a cluster of the real binary in the lab. It writes the node configuration files, manages
//! the processes, and talks to the nodes only through the CLI.

mod command;
mod conditions;
pub mod document;
mod files;
pub mod status;
mod wait;

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde::de::DeserializeOwned;

pub use self::command::CliOutput;
use self::command::run_command;
pub use self::document::ClusterConfigBuilder;
pub use self::status::Status;
pub use self::wait::wait_for;
use crate::error::{LabError, Result};
use crate::lab::Lab;
use crate::process::{Process, is_monitor, monitor_pids};
use crate::topology::{CLUSTER_SEGMENT, INSIDE_SEGMENT, SERVICE_SEGMENT};

/// Port for gRPC between nodes and for heartbeats.
const CLUSTER_PORT: u16 = 7800;
/// Timeout for one CLI command. Commands that wait for a condition have shorter timeouts of their
/// own.
const CLI_TIMEOUT: Duration = Duration::from_secs(40);
/// Number of lines of each log that are shown after a failure.
const LOG_TAIL_LINES: usize = 60;
/// Environment variable that names a binary to test instead of the one just built.
const BINARY_ENV_VAR: &str = "KOMAINU_BIN";
/// If this environment variable is set, the files of every lab are kept.
const KEEP_FILES_ENV_VAR: &str = "KOMAINU_LAB_KEEP";

/// Timeout for waiting until the cluster reaches a state. On an idle machine, this takes less than
/// a second.
pub const CLUSTER_STATE_WAIT_TIMEOUT: Duration = Duration::from_secs(30);

/// The nodes in a lab. Dropping the cluster kills them. If it is dropped during a panic, their logs
/// are printed and kept.
#[derive(Debug)]
pub struct Cluster {
    // This field is declared before `lab`, so that it is dropped first. The node processes are then
    // killed before their network is removed.
    nodes: BTreeMap<String, Node>,
    binary: PathBuf,
    key_path: PathBuf,
    /// The value of the `lane` key, which selects the data path in each node's configuration file.
    /// `None` uses the default.
    data_path: Option<String>,
    node_env_vars: Vec<(String, String)>,
    cli_timeout: Duration,
    /// The lab that the nodes run in.
    pub lab: Lab,
}

/// A node of the cluster: its files, and its process while it runs.
#[derive(Debug)]
struct Node {
    host: String,
    id: u64,
    config_path: PathBuf,
    run_dir: PathBuf,
    data_dir: PathBuf,
    log_path: PathBuf,
    /// Overrides the cluster's binary for this node.
    binary: Option<PathBuf>,
    process: Option<Process>,
}

/// The settings of a node that cannot be derived from the lab.
#[derive(Clone, Debug)]
pub struct NodeSpec {
    /// Name of the lab host, which is also the node's name.
    pub host: String,
    /// Node ID.
    pub id: u64,
    /// Whether the node is a witness.
    pub is_witness: bool,
    /// Host names and node IDs of the other nodes.
    pub peers: Vec<(String, u64)>,
    /// Extra TOML tables for the node's configuration file.
    pub extra_toml: String,
}

impl Cluster {
    /// Creates a cluster with a node on every balancer and witness host of `lab`. No node is
    /// started.
    ///
    /// # Errors
    /// Fails if the binary is missing or the files cannot be written.
    pub fn new(lab: Lab, binary: PathBuf) -> Result<Cluster> {
        Self::with_data_path(lab, binary, None)
    }

    /// Like [`Cluster::new`], but all nodes use the data path `lane`. For `xdp`, it also prepares
    /// the lab's network.
    ///
    /// # Errors
    /// Fails like [`Cluster::new`], or if the kernel rejects the preparation for XDP.
    pub fn with_data_path(lab: Lab, binary: PathBuf, lane: Option<&str>) -> Result<Cluster> {
        let hosts: Vec<String> = lab.hosts().map(|(name, _)| name.to_owned()).collect();
        let members: Vec<(String, u64)> =
            hosts.iter().filter(|h| h.starts_with("lb") || *h == "wit").cloned().zip(1..).collect();
        let mut cluster = Cluster::new_empty_cluster(lab, binary, lane)?;
        for (host, id) in &members {
            cluster.add_node(&NodeSpec {
                host: host.clone(),
                id: *id,
                is_witness: host == "wit",
                peers: members.iter().filter(|(other, _)| other != host).cloned().collect(),
                extra_toml: String::new(),
            })?;
        }
        Ok(cluster)
    }

    /// Creates a cluster key and a cluster without nodes. Nodes added later use the data path
    /// `lane`. For `xdp`, it also prepares the network of every balancer in the lab.
    ///
    /// # Errors
    /// Fails if the binary is missing, the key cannot be generated, or the kernel rejects the
    /// preparation for XDP.
    pub fn new_empty_cluster(lab: Lab, binary: PathBuf, lane: Option<&str>) -> Result<Cluster> {
        if !binary.is_file() {
            return Err(LabError::NoBinary { path: binary });
        }
        if lane == Some("xdp") {
            let balancers: Vec<&str> =
                lab.hosts().map(|(name, _)| name).filter(|h| h.starts_with("lb")).collect();
            lab.prepare_for_xdp(&balancers)?;
        }
        let key = lab.dir().join("cluster.key");
        let lane = lane.map(str::to_owned);
        let cluster = Cluster {
            nodes: BTreeMap::new(),
            binary,
            key_path: key,
            data_path: lane,
            node_env_vars: Vec::new(),
            cli_timeout: CLI_TIMEOUT,
            lab,
        };
        let key = cluster.key_path.display().to_string();
        cluster.run_cli(None, &["keygen", "--output", &key])?.require_success("keygen")?;
        Ok(cluster)
    }

    /// Adds a node and writes its files, without starting it.
    ///
    /// # Errors
    /// Fails if the files cannot be written.
    pub fn add_node(&mut self, spec: &NodeSpec) -> Result<()> {
        let dir = self.lab.dir().join(&spec.host);
        let node = Node {
            host: spec.host.clone(),
            id: spec.id,
            config_path: dir.join("node.toml"),
            run_dir: dir.join("run"),
            data_dir: dir.join("data"),
            log_path: dir.join("log"),
            binary: None,
            process: None,
        };
        for dir in [&dir, &node.run_dir, &node.data_dir] {
            std::fs::create_dir_all(dir)
                .map_err(|e| LabError::from_io_error(format!("create {}", dir.display()), e))?;
        }
        write_file(&node.config_path, &self.render_node_file(spec, &node))?;
        self.nodes.insert(spec.host.clone(), node);
        Ok(())
    }

    fn render_node_file(&self, spec: &NodeSpec, node: &Node) -> String {
        let host = self.lab.host(&spec.host);
        let mut t = format!(
            "id = {}\nname = \"{}\"\nrole = \"{}\"\ndata_dir = \"{}\"\nrun_dir = \"{}\"\n",
            spec.id,
            spec.host,
            if spec.is_witness { "witness" } else { "balancer" },
            node.data_dir.display(),
            node.run_dir.display()
        );
        if !spec.is_witness {
            let _ =
                writeln!(t, "[service]\ninterface = \"{}\"", host.interface_on_segment(SERVICE_SEGMENT).name);
            if let Some(lane) = &self.data_path {
                let _ = writeln!(t, "lane = \"{lane}\"");
            }
            // The names of all inside network segments start with `INSIDE_SEGMENT`.
            let inside = host.interfaces().iter().filter(|l| l.segment.starts_with(INSIDE_SEGMENT));
            let inside: Vec<&str> = inside.map(|l| l.name.as_str()).collect();
            let _ = match &inside[..] {
                [] => Ok(()),
                [one] => writeln!(t, "[inside]\ninterface = \"{one}\""),
                several => writeln!(t, "[inside]\ninterfaces = {several:?}"),
            };
        }
        if !spec.peers.is_empty() {
            let own = self.cluster_address(&spec.host);
            let _ =
                writeln!(t, "[cluster]\nlisten = \"{own}\"\nsecret_file = \"{}\"", self.key_path.display());
            for (peer, id) in &spec.peers {
                let _ =
                    writeln!(t, "[[cluster.peer]]\nid = {id}\naddress = \"{}\"", self.cluster_address(peer));
            }
        }
        t.push_str(&spec.extra_toml);
        t
    }

    /// Returns the address on which the node on `host` listens for the other nodes.
    pub fn cluster_address(&self, host: &str) -> SocketAddr {
        (self.lab.host(host).ipv4_address(CLUSTER_SEGMENT), CLUSTER_PORT).into()
    }

    /// Returns the names of all nodes, running or not.
    pub fn node_names(&self) -> Vec<String> {
        self.nodes.keys().cloned().collect()
    }

    /// Returns the names of the running nodes.
    pub fn running_nodes(&self) -> Vec<String> {
        self.nodes.iter().filter(|(_, n)| n.process.is_some()).map(|(name, _)| name.clone()).collect()
    }

    /// Starts a node. Does nothing if the node is already running.
    ///
    /// # Errors
    /// Fails if the binary cannot be started.
    pub fn start(&mut self, name: &str) -> Result<()> {
        let node = self.node(name);
        if node.process.is_some() {
            return Ok(());
        }
        let mut command = Command::new(node.binary.as_ref().unwrap_or(&self.binary));
        command.arg("run").arg("-c").arg(&node.config_path);
        // Use the lab directory as the working directory only for the current build. Releases up to
        // 0.2.0 need a working directory that other users can access, and the lab directory is
        // private.
        if node.binary.is_none() && std::env::var_os(BINARY_ENV_VAR).is_none() {
            command.current_dir(self.lab.dir());
        }
        command.env("RUST_LOG", std::env::var("RUST_LOG").unwrap_or_else(|_| "info".to_owned()));
        command.env("RUST_BACKTRACE", "1").env_remove("NOTIFY_SOCKET");
        command.envs(self.node_env_vars.iter().map(|(k, v)| (k, v)));
        let process = self.lab.host(&node.host).start_process(name, command, &node.log_path)?;
        self.node_mut(name).process = Some(process);
        Ok(())
    }

    /// Makes a node run a different binary, such as an earlier release, from its next start. `None`
    /// reverts to the cluster's binary.
    pub fn set_node_binary(&mut self, name: &str, binary: Option<PathBuf>) {
        self.node_mut(name).binary = binary;
    }

    /// Starts every node that is not running.
    ///
    /// # Errors
    /// Fails if the binary cannot be started.
    pub fn start_all(&mut self) -> Result<()> {
        for name in self.node_names() {
            self.start(&name)?;
        }
        Ok(())
    }

    /// Returns the process of a node.
    ///
    /// # Panics
    /// Panics if the node is not running.
    pub fn node_process(&self, name: &str) -> &Process {
        self.node(name).process.as_ref().unwrap_or_else(|| panic!("node \"{name}\" is not running"))
    }

    /// Returns the PID of a node's monitor process, or `None` if no monitor is running. The monitor
    /// notifies the other nodes when the daemon dies.
    pub fn monitor_pid(&self, name: &str) -> Option<i32> {
        monitor_pids(self.node_process(name).pid()).first().copied()
    }

    /// Kills a node and its monitor process with SIGKILL. As in a power failure, the other nodes
    /// get no notification. Returns the time of the signal.
    pub fn kill_daemon_and_monitor(&mut self, name: &str) -> Instant {
        let Some(process) = self.node_mut(name).process.take() else { return Instant::now() };
        for monitor in monitor_pids(process.pid()) {
            // Kill the monitor process. Pausing it with SIGSTOP would not be enough, because the
            // kernel resumes stopped processes when their parent exits. `kill` can only fail if the
            // monitor has already exited.
            let _ = kill(Pid::from_raw(monitor), Signal::SIGKILL);
            let signalled = Instant::now();
            while is_monitor(monitor) {
                assert!(
                    signalled.elapsed() < CLUSTER_STATE_WAIT_TIMEOUT,
                    "monitor process {monitor} of {name} is still running after SIGKILL"
                );
                std::thread::sleep(Duration::from_millis(1));
            }
        }
        process.sigkill()
    }

    /// Kills a node with SIGKILL, after which its monitor process notifies the other nodes that the
    /// daemon has died. Returns the time of the signal.
    pub fn sigkill(&mut self, name: &str) -> Instant {
        let process = self.node_mut(name).process.take();
        process.map_or_else(Instant::now, |p| p.sigkill())
    }

    /// Sends SIGTERM to a node, waits for it to exit, and returns its exit status.
    ///
    /// # Errors
    /// Fails if the node is still running after `limit`. The node is then killed.
    pub fn terminate(&mut self, name: &str, limit: Duration) -> Result<ExitStatus> {
        let log = self.node(name).log_path.clone();
        let process =
            self.node_mut(name).process.take().unwrap_or_else(|| panic!("node \"{name}\" is not running"));
        process.signal(Signal::SIGTERM);
        process.wait(limit).ok_or_else(|| LabError::Timeout {
            what: format!("{name} to exit after SIGTERM"),
            waited: limit,
            last: read_last_lines(&log, LOG_TAIL_LINES),
        })
    }

    /// Sends a signal to a running node.
    pub fn send_signal_to_node(&self, name: &str, signal: Signal) {
        self.node_process(name).signal(signal);
    }

    /// Empties a stopped node's data directory to simulate the loss of its disk.
    ///
    /// # Errors
    /// Fails if the files cannot be removed.
    pub fn wipe_data_dir(&mut self, name: &str) -> Result<()> {
        let node = self.node(name);
        assert!(node.process.is_none(), "node \"{name}\" must be stopped first");
        let dir = &node.data_dir;
        std::fs::remove_dir_all(dir)
            .and_then(|()| std::fs::create_dir(dir))
            .map_err(|e| LabError::from_io_error(format!("empty {}", dir.display()), e))
    }

    /// Sets the time limit of each CLI command from now on.
    pub fn set_cli_timeout(&mut self, limit: Duration) {
        self.cli_timeout = limit;
    }

    /// Runs a CLI command against a node's admin socket and returns its output, whatever the exit
    /// status.
    ///
    /// # Errors
    /// Fails if the command cannot be started or times out.
    pub fn run_cli_on_node(&self, name: &str, args: &[&str]) -> Result<CliOutput> {
        let socket = format!("unix:{}", self.node(name).run_dir.join("admin.sock").display());
        let mut all = args.to_vec();
        all.extend(["--node", &socket]);
        self.run_cli(Some(&self.node(name).host), &all)
    }

    /// Runs an offline CLI command, such as `komainu check`, in the network namespace of node
    /// `name`. The command does not contact any daemon.
    ///
    /// # Errors
    /// Fails if the command cannot be started or times out.
    pub fn run_offline_cli_command(&self, name: &str, args: &[&str]) -> Result<CliOutput> {
        self.run_cli(Some(&self.node(name).host), args)
    }

    /// Runs a CLI command on any host of the lab. `args` must specify the node to contact.
    ///
    /// # Errors
    /// Fails if the command cannot be started or times out.
    pub fn run_cli_on_lab_host(&self, host: &str, args: &[&str]) -> Result<CliOutput> {
        self.run_cli(Some(host), args)
    }

    /// Like [`Cluster::run_cli_on_node`], but treats a non-zero exit status as an error.
    ///
    /// # Errors
    /// Fails if the command cannot be started, times out or exits with an error.
    pub fn cli_expect_success(&self, name: &str, args: &[&str]) -> Result<CliOutput> {
        self.run_cli_on_node(name, args)?.require_success(&args.join(" "))
    }

    /// Like [`Cluster::cli_expect_success`], but adds `--json` and parses the output.
    ///
    /// # Errors
    /// Fails if the command fails or its output cannot be parsed as `T`.
    pub fn run_cli_and_parse_json<T: DeserializeOwned>(&self, name: &str, args: &[&str]) -> Result<T> {
        let mut all = args.to_vec();
        all.push("--json");
        let output = self.cli_expect_success(name, &all)?;
        serde_json::from_str(&output.stdout).map_err(|e| LabError::InvalidOutput {
            command: all.join(" "),
            reason: e.to_string(),
            output: output.stdout,
        })
    }

    /// Returns the cluster status as reported by one node.
    ///
    /// # Errors
    /// Fails if the node does not respond.
    pub fn status(&self, name: &str) -> Result<Status> {
        self.run_cli_and_parse_json(name, &["status"])
    }

    /// Writes `toml` to a file and runs `komainu apply` against a node. A rejected configuration is
    /// returned as output, not as an error.
    ///
    /// # Errors
    /// Fails if the command cannot be run.
    pub fn try_apply_config(&self, name: &str, toml: &str) -> Result<CliOutput> {
        let file = self.lab.dir().join(format!("apply-{name}.toml"));
        write_file(&file, toml)?;
        self.run_cli_on_node(name, &["apply", "-f", &file.display().to_string()])
    }

    /// Applies a cluster configuration through a node.
    ///
    /// # Errors
    /// Fails if the configuration is rejected.
    pub fn apply_config(&self, name: &str, document: &ClusterConfigBuilder) -> Result<()> {
        self.try_apply_config(name, &document.to_toml())?.require_success("apply").map(drop)
    }

    /// Returns a node's whole log.
    pub fn node_log(&self, name: &str) -> String {
        std::fs::read_to_string(&self.node(name).log_path).unwrap_or_default()
    }

    /// Returns the last lines of every node's log, and the drop counters of each running node.
    pub fn log_tails(&self) -> String {
        let mut text = String::new();
        for (name, node) in &self.nodes {
            let _ = writeln!(
                text,
                "---- {name} (id {})\n{}",
                node.id,
                read_last_lines(&node.log_path, LOG_TAIL_LINES)
            );
            if node.process.is_some() {
                let _ = match self.status(name) {
                    Ok(mut status) => {
                        status.drops.retain(|_, count| *count > 0);
                        writeln!(text, "drops: {:?}", status.drops)
                    }
                    Err(e) => writeln!(text, "failed to get the status: {e}"),
                };
            }
        }
        text
    }

    fn run_cli(&self, host: Option<&str>, args: &[&str]) -> Result<CliOutput> {
        let mut command = Command::new(&self.binary);
        command.args(args).env_remove("KOMAINU_NODE");
        run_command(host.map(|h| self.lab.host(h).namespace()), command, &args.join(" "), self.cli_timeout)
    }

    fn node(&self, name: &str) -> &Node {
        self.nodes.get(name).unwrap_or_else(|| panic!("the cluster has no node \"{name}\""))
    }

    fn node_mut(&mut self, name: &str) -> &mut Node {
        self.nodes.get_mut(name).unwrap_or_else(|| panic!("the cluster has no node \"{name}\""))
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("{}", self.log_tails());
        }
        if std::thread::panicking() || std::env::var_os(KEEP_FILES_ENV_VAR).is_some() {
            eprintln!(
                "the nodes' files are kept in {}",
                crate::workdir::preserved_dir_path(self.lab.dir()).display()
            );
            self.lab.keep_dir();
        }
    }
}

/// Returns the path of the binary under test: `KOMAINU_BIN` if it is set, and otherwise the binary of
/// this build.
///
/// # Errors
/// Fails if the binary does not exist.
pub fn find_binary_under_test() -> Result<PathBuf> {
    if let Some(path) = std::env::var_os(BINARY_ENV_VAR) {
        let path = std::path::absolute(path).unwrap_or_default();
        return if path.is_file() { Ok(path) } else { Err(LabError::NoBinary { path }) };
    }
    find_binary_of_this_build()
}

/// Looks for `komainu` next to the running executable, and then in the directories above it.
///
/// # Errors
/// Fails if the binary does not exist.
pub fn find_binary_of_this_build() -> Result<PathBuf> {
    let own =
        std::env::current_exe().map_err(|e| LabError::from_io_error("find the running executable", e))?;
    // The running executable is, for example, target/debug/bench or target/debug/build/PACKAGE/HASH/out/TEST.
    let near = own.ancestors().skip(1).take(5).map(|dir| dir.join("komainu"));
    let mut last = own.clone();
    for path in near {
        if path.is_file() {
            return Ok(path);
        }
        last = path;
    }
    Err(LabError::NoBinary { path: last })
}

fn write_file(path: &Path, text: &str) -> Result<()> {
    std::fs::write(path, text).map_err(|e| LabError::from_io_error(format!("write {}", path.display()), e))
}

fn read_last_lines(path: &Path, lines: usize) -> String {
    let text = std::fs::read_to_string(path).unwrap_or_default();
    let all: Vec<&str> = text.lines().collect();
    all[all.len().saturating_sub(lines)..].join("\n")
}
