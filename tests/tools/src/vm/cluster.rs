//! A cluster whose balancers are virtual machines. The witness, clients and backends run in the
//! lab.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use komainu_lab::cluster::{Cluster, Status, wait_for};
use komainu_lab::pcap::Capture;
use komainu_lab::topology::{CLUSTER_SEGMENT, SERVICE_SEGMENT, StandardTopology};
use komainu_lab::traffic::http;
use komainu_lab::traffic::server::Server;
use komainu_lab::{Host, Lab, Process, standard};
use komainu_tests::GROUP_NAME;
use komainu_tests::chaos::komainu::{
    cap_tcp_retransmission_timeout, config_for_forwarding_modes, port_for_mode,
};

use super::appliance::Appliance;
use super::initramfs::{self, KOMAINU_PATH};
use super::kernel::Kernel;
use super::machine::{Accelerator, Disk, VirtualMachine, VmFiles};
use super::{disk, interfaces};

/// The hosts that are virtual machines.
pub const BALANCER_NAMES: [&str; 2] = ["lb1", "lb2"];
/// Lease duration in the default timing profile.
pub const DEFAULT_LEASE: Duration = Duration::from_millis(80);
/// Health check settings that an emulated VM on a busy host can meet.
const HEALTH_CHECK_TOML: &str = "type = \"http\"\npath = \"/healthz\"\nport = 8080\ninterval_ms = 2000\ntimeout_ms = 1900\nrise = 1\nfall = 3\n";
/// The node that CLI commands are sent to. It runs on the host, and no case affects it.
const WITNESS_NODE_NAME: &str = "wit";
/// Timeout for the cluster to form or to recover from a fault. An emulated Debian VM takes minutes
/// to boot.
const CLUSTER_READY_TIMEOUT: Duration = Duration::from_secs(400);
/// How long to wait for the transition from an old Maglev table to a new one. Some flows are
/// tracked only during a transition, so waiting leaves fewer flows to synchronise to the standby. A
/// timeout is not an error, because on a busy host a failed health check can start a new transition
/// at any time.
const MAGLEV_TRANSITION_TIMEOUT: Duration = Duration::from_secs(15);
/// Name of the directory that contains a node's admin socket. It is next to the node's
/// configuration file, and its contents do not survive a reboot.
const RUN_DIR: &str = "run";
/// Port of the VMs' metrics endpoint.
const METRICS_PORT: u16 = 7802;
/// Timeout for fetching the metrics.
const METRICS_TIMEOUT: Duration = Duration::from_secs(5);
/// If this environment variable is set, the service network is captured to the lab's directory, as
/// in the system tests.
const PACKET_CAPTURE_ENV_VAR: &str = "KOMAINU_LAB_PCAP";

/// The configuration of a VM cluster.
#[derive(Clone, Debug)]
pub struct VmClusterSetup {
    /// The binary on every node.
    pub binary: PathBuf,
    /// The kernel for minimal VMs, which contain only the binary.
    pub kernel: Kernel,
    /// Directory with the qcow2 image, the OVA and the package. If set, the VMs boot from these
    /// images and are set up as a user would.
    pub image_dir: Option<PathBuf>,
    /// Whether the VMs use KVM or emulation.
    pub accelerator: Accelerator,
    /// The balancers' data path. VMs booted from an image select it automatically.
    pub data_path: String,
    /// Lease duration in milliseconds. The other `[timing]` values are scaled from the default
    /// profile by the same factor.
    pub lease_ms: u64,
    /// Forwarding modes to create services for: `nat`, `dsr` or both.
    pub forwarding_modes: Vec<String>,
}

/// A running cluster. Dropping it kills the VMs.
#[derive(Debug)]
pub struct VmCluster {
    machines: BTreeMap<String, VirtualMachine>,
    appliance: Option<Appliance>,
    _capture: Option<Capture>,
    _servers: BTreeMap<String, Server>,
    forwarding_modes: Vec<String>,
    cluster: Cluster,
}

impl VmCluster {
    /// Builds the lab, boots the VMs and applies the cluster configuration.
    ///
    /// # Errors
    /// Fails if any step fails. The error includes the last lines of the VMs' consoles.
    pub fn start(setup: &VmClusterSetup) -> Result<VmCluster> {
        let lab = Lab::build(&StandardTopology::default().topology())?;
        cap_tcp_retransmission_timeout(&lab)?;
        let servers = standard::start_backend_servers(&lab)?;
        let capture = match std::env::var_os(PACKET_CAPTURE_ENV_VAR) {
            Some(_) => Some(Capture::start(&lab, SERVICE_SEGMENT, &lab.dir().join("service.pcap"))?),
            None => None,
        };
        let cluster = Cluster::new(lab, setup.binary.clone())?;
        let mut vms = VmCluster {
            machines: BTreeMap::new(),
            appliance: None,
            _capture: capture,
            _servers: servers,
            forwarding_modes: setup.forwarding_modes.clone(),
            cluster,
        };
        vms.form_cluster(setup).map_err(|e| e.context(vms.log_tails()))?;
        Ok(vms)
    }

    fn form_cluster(&mut self, setup: &VmClusterSetup) -> Result<()> {
        let began = Instant::now();
        match &setup.image_dir {
            None => self.start_minimal_vms(setup)?,
            Some(made) => self.set_up_from_images(setup, made)?,
        }
        self.cluster.start(WITNESS_NODE_NAME)?;
        self.wait_for_all_voters()?;
        self.cluster.apply_config(
            WITNESS_NODE_NAME,
            &config_for_forwarding_modes(self.lab(), &self.forwarding_modes, HEALTH_CHECK_TOML, None),
        )?;
        self.wait_until_healthy()?;
        eprintln!("the VIP was served {:.0} s after the VMs were started", began.elapsed().as_secs_f32());
        Ok(())
    }

    /// Boots minimal VMs that contain only the binary and its files.
    fn start_minimal_vms(&mut self, setup: &VmClusterSetup) -> Result<()> {
        for name in self.cluster.node_names() {
            self.cluster.append_node_config(&name, &timing_config_section(setup.lease_ms))?;
        }
        let dir = self.lab().dir().to_owned();
        let initramfs = dir.join("initramfs");
        fs::write(&initramfs, initramfs::build(&setup.kernel, &[], &setup.binary, KOMAINU_PATH, &dir)?)?;
        for name in BALANCER_NAMES {
            self.cluster.append_node_config(name, &self.metrics_config_section(name))?;
            self.cluster.append_to_config_table(
                name,
                "service",
                &format!("lane = \"{}\"", setup.data_path),
            )?;
            let disk = Disk { file: self.create_disk(name)?, format: "raw" };
            self.power_on_vm(name, setup, Some((setup.kernel.image.clone(), initramfs.clone())), vec![disk])?;
        }
        Ok(())
    }

    fn power_on_vm(
        &mut self,
        name: &str,
        setup: &VmClusterSetup,
        kernel: Option<(PathBuf, PathBuf)>,
        disks: Vec<Disk>,
    ) -> Result<()> {
        let parts = VmFiles { kernel, disks, dir: self.lab().dir().to_owned() };
        let mut machine = VirtualMachine::new(self.lab().host(name), parts, setup.accelerator)?;
        machine.start()?;
        self.machines.insert(name.to_owned(), machine);
        Ok(())
    }

    /// Boots the VMs from the disk images in the directory `made`, and sets them up as the manual
    /// describes. cloud-init runs `komainu setup` on the first VM. The other nodes join with the
    /// join codes that this command prints.
    fn set_up_from_images(&mut self, setup: &VmClusterSetup, made: &Path) -> Result<()> {
        let appliance = Appliance::new(made, self.lab().host(WITNESS_NODE_NAME), self.lab().dir())?;
        let [lb1, lb2] = BALANCER_NAMES.map(|name| self.lab().host(name).clone());
        let address = |name: &str| self.lab().host(name).ipv4_address(CLUSTER_SEGMENT);
        let first = format!(
            "komainu setup --yes --peer {} --witness {}",
            address(lb2.name()),
            address(WITNESS_NODE_NAME)
        );
        for (number, (host, command)) in [(&lb1, Some(&*first)), (&lb2, None)].into_iter().enumerate() {
            let disks = appliance.create_disks(host, number, command)?;
            self.power_on_vm(host.name(), setup, None, disks)?;
        }
        let result = self.join_appliances(&appliance, setup);
        self.appliance = Some(appliance);
        result
    }

    /// Joins the second VM and the witness to the first VM, and restarts the VMs' daemons with the timing of `setup`.
    fn join_appliances(&self, appliance: &Appliance, setup: &VmClusterSetup) -> Result<()> {
        let [lb1, lb2] = BALANCER_NAMES.map(|name| self.lab().host(name).clone());
        for host in [&lb1, &lb2] {
            appliance.wait_for_cloud_init(host)?;
        }
        let system = appliance
            .run_shell(&lb1, "uname -r; systemctl --version | head -n 1; cut -d . -f 1 /proc/uptime")?;
        eprintln!(
            "kernel, systemd version, and seconds until cloud-init had set up the first node: \
             {}",
            system.trim().replace('\n', ", ")
        );
        let codes = appliance.join_codes(&lb1)?;
        let [balancer, witness] = &codes[..] else { bail!("expected two join codes, got {codes:?}") };
        appliance.run_shell(&lb2, &format!("sudo komainu setup --yes --join {balancer}"))?;
        self.join_witness(witness)?;

        // Emulated VMs need longer leases and timeouts. These settings must be the same on every
        // node, so stop all nodes to change them.
        for host in [&lb1, &lb2] {
            let lines = timing_config_section(setup.lease_ms) + &self.metrics_config_section(host.name());
            let append = format!("echo '{lines}' | sudo tee -a /etc/komainu/node.toml");
            appliance.run_shell(host, &format!("sudo systemctl stop komainu && {append}"))?;
        }
        self.cluster.append_node_config(WITNESS_NODE_NAME, &timing_config_section(setup.lease_ms))?;
        for host in [&lb1, &lb2] {
            appliance.run_shell(host, "sudo systemctl start komainu")?;
        }
        Ok(())
    }

    /// Joins the witness, which runs as a plain process without a VM or systemd.
    fn join_witness(&self, code: &str) -> Result<()> {
        let file = self.cluster.node_file_path(WITNESS_NODE_NAME);
        fs::remove_file(file)?;
        let paths = [
            file.to_owned(),
            self.cluster.data_dir_path(WITNESS_NODE_NAME).to_owned(),
            file.with_file_name(RUN_DIR),
        ];
        let [file, data, run] = paths.map(|path| path.display().to_string());
        let mut args = vec!["setup", "--yes", "--no-start", "--name", WITNESS_NODE_NAME, "--join", code];
        args.extend(["--config", &file, "--data-dir", &data, "--run-dir", &run]);
        self.cluster.run_offline_cli_command(WITNESS_NODE_NAME, &args)?.require_success("setup")?;
        Ok(())
    }

    /// Reinstalls the package on a balancer and starts its upgrade.
    ///
    /// # Errors
    /// Fails if the VM was not booted from an image, or if apt fails.
    pub fn start_upgrade(&self, name: &str) -> Result<Process> {
        let appliance = self.appliance.as_ref().context("only VMs booted from an image can be upgraded")?;
        appliance.start_upgrade(self.lab().host(name))
    }

    /// Waits for an upgrade to succeed.
    ///
    /// # Errors
    /// Fails if the upgrade fails or times out. The error includes its output.
    pub fn wait_for_upgrade(&self, upgrade: &Process) -> Result<()> {
        let ended = upgrade.wait(CLUSTER_READY_TIMEOUT).is_some_and(|status| status.success());
        ensure!(
            ended,
            "komainu upgrade failed: {}",
            fs::read_to_string(upgrade.log_path()).unwrap_or_default()
        );
        Ok(())
    }

    /// Creates a balancer's disk, which contains its start script and the files named in its
    /// configuration.
    fn create_disk(&self, name: &str) -> Result<PathBuf> {
        let dir = self.lab().dir();
        let contents = dir.join(format!("{name}.files"));
        let (node_file, data) = (self.cluster.node_file_path(name), self.cluster.data_dir_path(name));
        let copy = |path: &Path| -> Result<()> {
            let to = contents.join(path.strip_prefix(dir)?);
            fs::create_dir_all(to.parent().context("the path has no parent directory")?)?;
            // `fs::copy` keeps the permissions, and a key must be readable only by its owner.
            fs::copy(path, to).with_context(|| format!("failed to copy {}", path.display()))?;
            Ok(())
        };
        copy(node_file)?;
        copy(&dir.join("cluster.key"))?;
        fs::create_dir_all(contents.join(data.strip_prefix(dir)?))?;
        fs::create_dir_all(contents.join(name).join(RUN_DIR))?;
        fs::write(contents.join("start"), render_start_script(self.lab().host(name), dir, node_file))?;
        let image = dir.join(format!("{name}.disk"));
        disk::create_image(&image, &contents)?;
        Ok(image)
    }

    /// Returns the lab.
    pub fn lab(&self) -> &Lab {
        &self.cluster.lab
    }

    /// Returns a balancer's VM.
    ///
    /// # Panics
    /// Panics if there is no VM with that name.
    pub fn machine(&mut self, name: &str) -> &mut VirtualMachine {
        self.machines.get_mut(name).unwrap_or_else(|| panic!("the cluster has no VM \"{name}\""))
    }

    /// Returns each forwarding mode with the address of its TCP and UDP echo service.
    pub fn echo_service_addresses_by_mode(&self) -> Vec<(String, SocketAddr)> {
        self.forwarding_modes
            .iter()
            .map(|mode| (mode.clone(), (komainu_tests::vip(0), port_for_mode(mode)).into()))
            .collect()
    }

    /// Returns the cluster status as reported by the witness.
    ///
    /// # Errors
    /// Fails if the witness does not respond.
    pub fn status(&self) -> Result<Status> {
        Ok(self.cluster.status(WITNESS_NODE_NAME)?)
    }

    /// Waits until every node is a live voter, the group has an owner, and every backend is up.
    /// Returns the owner's name.
    ///
    /// # Errors
    /// Fails on timeout.
    pub fn wait_until_healthy(&self) -> Result<String> {
        self.wait_for_all_voters()?;
        let status = self.cluster.wait_for_status(
            WITNESS_NODE_NAME,
            "an owner, and every backend up",
            CLUSTER_READY_TIMEOUT,
            |s| s.owner(GROUP_NAME).is_some() && !s.services.is_empty() && s.all_backends_up(),
        )?;
        Ok(status.owner(GROUP_NAME).context("the group has no owner")?.to_owned())
    }

    fn wait_for_all_voters(&self) -> Result<()> {
        self.cluster.wait_for_status(
            WITNESS_NODE_NAME,
            "every node to be a voter",
            CLUSTER_READY_TIMEOUT,
            |s| {
                let votes =
                    |name: &str| s.cluster.members.iter().any(|m| m.name == name && m.alive && m.voter);
                s.cluster.leader.is_some() && BALANCER_NAMES.into_iter().all(votes)
            },
        )?;
        Ok(())
    }

    /// Waits for a limited time until no service is in a Maglev table transition.
    pub fn wait_until_maglev_tables_settle(&self) {
        let _ = self.cluster.wait_for_status(
            WITNESS_NODE_NAME,
            "all services to leave the transition",
            MAGLEV_TRANSITION_TIMEOUT,
            Status::all_weight_transitions_finished,
        );
    }

    /// Waits until the standby has received all flows from `owner`.
    ///
    /// # Errors
    /// Fails on timeout.
    pub fn wait_for_flow_sync(&self, owner: &str) -> Result<()> {
        let lag = format!("komainu_flow_sync_lag_flows{{node=\"{}\"}}", other_balancer(owner));
        wait_for("the standby to have the owner's flows", CLUSTER_READY_TIMEOUT, || {
            match self.metric_value(owner, &lag) {
                Ok(0.0) => Ok(()),
                Ok(lag) => Err(format!("the standby is missing {lag} flows")),
                Err(e) => Err(format!("{e:#}")),
            }
        })?;
        Ok(())
    }

    /// Returns the value of a series from a balancer's metrics endpoint.
    ///
    /// # Errors
    /// Fails if the VM does not respond or does not have the series.
    pub fn metric_value(&self, name: &str, series: &str) -> Result<f64> {
        let target = self.metrics_address(name);
        let page = self
            .lab()
            .host(WITNESS_NODE_NAME)
            .run_in_namespace(|| http::get(target, "/metrics", METRICS_TIMEOUT))?;
        let page = String::from_utf8_lossy(&page.body).into_owned();
        let value = page.lines().find_map(|line| line.strip_prefix(series)?.strip_prefix(' '));
        let Some(value) = value else { bail!("{name} has no metric {series}") };
        value.parse().with_context(|| format!("invalid value for {series}: {value}"))
    }

    /// Returns the `[metrics]` table for a node's configuration file.
    fn metrics_config_section(&self, name: &str) -> String {
        format!("[metrics]\nlisten = \"{}\"\n", self.metrics_address(name))
    }

    fn metrics_address(&self, name: &str) -> SocketAddr {
        (self.lab().host(name).ipv4_address(CLUSTER_SEGMENT), METRICS_PORT).into()
    }

    /// Returns the last lines of the VMs' consoles and journals, and of the witness's log.
    pub fn log_tails(&self) -> String {
        let mut text = String::new();
        for (name, machine) in &self.machines {
            let _ = writeln!(text, "---- console of {name}\n{}", machine.console_tail());
            if let Some(appliance) = &self.appliance {
                let _ = writeln!(
                    text,
                    "---- journal of {name}\n{}",
                    appliance.journal_tail(self.lab().host(name))
                );
            }
        }
        text + &self.cluster.log_tails()
    }

    /// Copies the VMs' console logs to `dir`, with file names that start with `prefix`.
    ///
    /// # Errors
    /// Fails if the files cannot be written.
    pub fn save_vm_console_logs(&self, dir: &Path, prefix: &str) -> Result<()> {
        for (name, machine) in &self.machines {
            fs::copy(machine.console_log_path(), dir.join(format!("{prefix}-{name}.console")))?;
        }
        Ok(())
    }
}

/// Returns the name of the other balancer.
pub fn other_balancer(name: &str) -> &'static str {
    if name == BALANCER_NAMES[0] { BALANCER_NAMES[1] } else { BALANCER_NAMES[0] }
}

/// Returns a `[timing]` table with the default profile scaled to a lease of `lease_ms`.
fn timing_config_section(lease_ms: u64) -> String {
    let times = |default: u64| default * lease_ms / 80;
    let (beat, shortest, longest) = (times(20), times(120), times(180));
    format!("[timing]\nbeat_ms = {beat}\nlease_ms = {lease_ms}\nelection_ms = [{shortest}, {longest}]\n")
}

/// Returns the script that a VM runs after mounting its disk. The script gives the VM the names and
/// addresses of the lab host. It then runs the daemon as the systemd unit file would.
fn render_start_script(host: &Host, dir: &Path, node_file: &Path) -> String {
    let (name, dir, node_file) = (host.name(), dir.display(), node_file.display());
    let mut script =
        format!("hostname {name}\nulimit -n 65536\nmkdir -p {dir}\nmount --bind /machine {dir}\n");
    let _ = writeln!(script, "mount -t tmpfs tmpfs {dir}/{name}/{RUN_DIR}");
    script += &interfaces::render_setup_script(host);
    let _ = write!(
        script,
        "while :; do\n    RUST_BACKTRACE=1 {KOMAINU_PATH} run -c {node_file}\n    \
         echo \"{KOMAINU_PATH} has ended with status $?\"\n    {KOMAINU_PATH} cleanup -c {node_file}\n    sleep 1\ndone\n"
    );
    script
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn heartbeat_and_election_timeouts_scale_with_the_lease() {
        assert_eq!(
            timing_config_section(80),
            "[timing]\nbeat_ms = 20\nlease_ms = 80\nelection_ms = [120, 180]\n"
        );
        assert_eq!(
            timing_config_section(400),
            "[timing]\nbeat_ms = 100\nlease_ms = 400\nelection_ms = [600, 900]\n"
        );
    }
}
