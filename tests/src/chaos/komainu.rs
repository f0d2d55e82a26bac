//! Runs a cluster of the real Komainu binary for the chaos tests.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use anyhow::Result;
use komainu_lab::Lab;
use komainu_lab::cluster::document::Service;
use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, Cluster, ClusterConfigBuilder, Status};
use komainu_lab::standard::{self, BACKEND_HTTP_PORT, ECHO_PORT};
use komainu_lab::topology::{SERVICE_SEGMENT, StandardTopology, addr};
use komainu_lab::traffic::server::Server;

use super::cluster_type::ClusterType;
use super::product::{ProductUnderTest, ServiceModeAndAddress};
use crate::GROUP_NAME;
use crate::faults::Nodes;
use crate::faults::disk::SmallDisk;
use crate::faults::preload::{CLOCK_FILE_ENV_VAR, PreloadLibrary, WallClockControl};

/// Port of the `nat` service. The `nat-transparent` service uses the next port.
pub const NAT_PORT: u16 = 7007;
/// Health check settings. They are relaxed, because the health checks are not being measured.
pub(crate) const HEALTH_CHECK_TOML: &str = "type = \"http\"\npath = \"/healthz\"\nport = 8080\ninterval_ms = 500\ntimeout_ms = 400\nrise = 2\nfall = 3\n";
/// The TCP idle timeout. It also sets the duration of the Maglev table transition after a backend
/// change. The value is short to keep the rounds fast, but exceeds any pause on the measured
/// connections.
const TCP_IDLE_TIMEOUT_CONFIG_LINE: &str = "tcp_idle_ms = 8000";
/// Timeout for the transition from the old Maglev table to the new one after a backend change. The
/// test measures connections only after the transition, because the standby may lack some flows
/// until then.
const MAGLEV_TRANSITION_TIMEOUT: Duration = Duration::from_secs(12);
/// Number of backends per service. The lab has one more for cases that add a backend.
const BACKENDS_PER_SERVICE: u8 = 3;
/// The size of the tmpfs data directory for chaos cases that fill the disk.
const SMALL_DISK_MEGABYTES: u32 = 48;
/// Time within which the cluster reacts to a fault, with either timing profile.
const FAULT_REACTION_TIME: Duration = Duration::from_millis(600);
/// Time for a standby to receive the owner's flows.
const STANDBY_SYNC_TIMEOUT: Duration = Duration::from_millis(500);

/// The configuration of a cluster under test.
#[derive(Clone, Debug)]
pub struct TestClusterOptions {
    /// The binary that the nodes run.
    pub binary: PathBuf,
    /// The cluster type.
    pub cluster_type: ClusterType,
    /// The balancers' data path.
    pub data_path: String,
    /// Forwarding modes to create services for: any of `nat`, `dsr` and `nat-transparent`.
    pub forwarding_modes: Vec<String>,
    /// Whether health checks are enabled. Without them, a busy machine cannot make a backend appear
    /// down.
    pub health_checks_enabled: bool,
    /// Extra TOML tables for every node's configuration file.
    pub extra_node_config: String,
    /// Whether each data directory is a small, separate file system. This requires a private mount
    /// namespace.
    pub small_disks: bool,
    /// A library to load into every node with `LD_PRELOAD`.
    pub preload_library: Option<PreloadLibrary>,
}

/// A running Komainu cluster with its backends.
#[derive(Debug)]
pub struct KomainuCluster {
    /// The disks are unmounted before the lab removes its directory.
    _disks: Vec<SmallDisk>,
    cluster: Cluster,
    cluster_type: ClusterType,
    forwarding_modes: Vec<String>,
    health_checks_enabled: bool,
    _servers: std::collections::BTreeMap<String, Server>,
}

impl KomainuCluster {
    /// Builds the lab, starts the nodes and applies the configuration.
    ///
    /// # Errors
    /// Fails if any step fails or the cluster does not become healthy.
    pub fn start(setup: &TestClusterOptions) -> Result<KomainuCluster> {
        let inside_backends = if setup.forwarding_modes.iter().any(|m| m == "nat-transparent") {
            BACKENDS_PER_SERVICE + 1
        } else {
            0
        };
        let witness = setup.cluster_type == ClusterType::PairWithWitness;
        let lab = Lab::build(
            &StandardTopology {
                service_segment_backend_count: BACKENDS_PER_SERVICE + 1,
                inside_segment_backend_count: inside_backends,
                has_witness: witness,
                ..StandardTopology::default()
            }
            .topology(),
        )?;
        cap_tcp_retransmission_timeout(&lab)?;
        let servers = standard::start_backend_servers(&lab)?;
        let arbiter = lab.host("client").ipv4_address(SERVICE_SEGMENT);
        let mut cluster = Cluster::with_data_path(lab, setup.binary.clone(), Some(&setup.data_path))?;
        if let Some(preload) = &setup.preload_library {
            let library = preload.build(cluster.lab.dir())?;
            cluster.set_env("LD_PRELOAD", &library.display().to_string());
            if *preload == PreloadLibrary::WallClock {
                let file = WallClockControl::create(cluster.lab.dir())?;
                cluster.set_env(CLOCK_FILE_ENV_VAR, &file.display().to_string());
            }
        }
        let mut disks: Vec<SmallDisk> = Vec::new();
        for name in cluster.node_names() {
            cluster.append_node_config(&name, &setup.extra_node_config)?;
            if let Some(policy) = setup.cluster_type.pair_policy() {
                cluster.append_to_config_table(&name, "cluster", &format!("pair = \"{policy}\""))?;
                cluster.append_to_config_table(&name, "service", &format!("gateway = \"{arbiter}\""))?;
            }
            if setup.small_disks {
                disks.push(SmallDisk::mount_with_size(cluster.data_dir_path(&name), SMALL_DISK_MEGABYTES)?);
            }
        }
        cluster.start_all()?;
        cluster.wait_until_cluster_formed(CLUSTER_STATE_WAIT_TIMEOUT)?;
        let (shape, modes, checks) =
            (setup.cluster_type, setup.forwarding_modes.clone(), setup.health_checks_enabled);
        let mut komainu = KomainuCluster {
            _disks: disks,
            cluster,
            cluster_type: shape,
            forwarding_modes: modes,
            health_checks_enabled: checks,
            _servers: servers,
        };
        komainu.cluster.apply_config("lb1", &komainu.config_without_spare_backends(None))?;
        komainu.wait_until_healthy()?;
        Ok(komainu)
    }

    fn config_without_spare_backends(&self, port: Option<u16>) -> ClusterConfigBuilder {
        let mut document = self.config_with_spare_backends(port);
        for service in document.services_mut() {
            service.backends.retain(|(name, _)| !is_spare_backend(name));
        }
        document
    }

    /// Returns the cluster configuration with all backends, including the spare backends that chaos
    /// cases can add.
    fn config_with_spare_backends(&self, port: Option<u16>) -> ClusterConfigBuilder {
        let health = if self.health_checks_enabled { HEALTH_CHECK_TOML } else { "type = \"none\"\n" };
        config_for_forwarding_modes(&self.cluster.lab, &self.forwarding_modes, health, port)
    }
}

/// Returns a cluster configuration with a TCP and a UDP service for each forwarding mode in
/// `modes`. If `port` is given, a service named `extra` is added on that port.
pub fn config_for_forwarding_modes(
    lab: &Lab,
    modes: &[String],
    health: &str,
    port: Option<u16>,
) -> ClusterConfigBuilder {
    let vip = addr::service_segment_addresses(addr::FIRST_VIP_HOST_NUMBER)[0];
    let mut document = ClusterConfigBuilder::default().with_group(standard::web_group(lab));
    for mode in modes {
        let mode = forwarding_mode_as_static_str(mode);
        for protocol in ["tcp", "udp"] {
            let name = format!("{mode}-{protocol}");
            let mut service =
                standard::standard_service(lab, &name, vip, port_for_mode(mode), protocol, mode, ECHO_PORT);
            health.clone_into(&mut service.health_toml);
            TCP_IDLE_TIMEOUT_CONFIG_LINE.clone_into(&mut service.extra_toml);
            document = document.with_service(service);
        }
    }
    if let Some(port) = port {
        let mut service =
            standard::standard_service(lab, "extra", vip, port, "tcp", "nat", BACKEND_HTTP_PORT);
        health.clone_into(&mut service.health_toml);
        document = document.with_service(service);
    }
    document
}

/// Returns whether a backend is a spare (`be4` or `bi4`).
fn is_spare_backend(name: &str) -> bool {
    name.ends_with(&(BACKENDS_PER_SERVICE + 1).to_string())
}

fn forwarding_mode_as_static_str(mode: &str) -> &'static str {
    match mode {
        "dsr" => "dsr",
        "nat-transparent" => "nat-transparent",
        _ => "nat",
    }
}

pub fn port_for_mode(mode: &str) -> u16 {
    match mode {
        // With `dsr` the port is not translated, so the service must use the backend's port.
        "dsr" => ECHO_PORT,
        "nat-transparent" => NAT_PORT + 1,
        _ => NAT_PORT,
    }
}

/// Caps the TCP retransmission timeout at one second (Linux 6.15 and later). Connections then
/// resume soon after an outage, without a long exponential backoff. The cap does not affect whether
/// a connection survives.
pub fn cap_tcp_retransmission_timeout(lab: &Lab) -> Result<()> {
    for (_, host) in lab.hosts() {
        // Older kernels have no such setting.
        let _ = host.set_sysctl("ipv4/tcp_rto_max_ms", "1000");
    }
    Ok(())
}

impl ProductUnderTest for KomainuCluster {
    fn lab(&self) -> &Lab {
        &self.cluster.lab
    }

    fn nodes(&mut self) -> &mut dyn Nodes {
        &mut self.cluster
    }

    fn exclusive_addresses(&self) -> Vec<IpAddr> {
        let mut all = addr::service_segment_addresses(addr::FIRST_VIP_HOST_NUMBER).to_vec();
        all.extend(addr::service_segment_addresses(addr::FIRST_SNAT_HOST_NUMBER));
        all
    }

    fn service_targets(&self) -> Vec<ServiceModeAndAddress> {
        let vip = addr::service_segment_addresses(addr::FIRST_VIP_HOST_NUMBER)[0];
        self.forwarding_modes
            .iter()
            .map(|m| ServiceModeAndAddress {
                forwarding_mode: m.clone(),
                address: (vip, port_for_mode(m)).into(),
            })
            .collect()
    }

    fn wait_until_healthy(&mut self) -> Result<String> {
        self.cluster.start_all()?;
        self.cluster.wait_until_cluster_formed(CLUSTER_STATE_WAIT_TIMEOUT)?;
        let owner = self.cluster.wait_for_owner(GROUP_NAME, CLUSTER_STATE_WAIT_TIMEOUT)?;
        self.cluster.wait_for_all_backends_up(CLUSTER_STATE_WAIT_TIMEOUT)?;
        // Wait briefly for the standby to receive the owner's flows, and ignore a timeout. If a
        // lagging standby breaks connections, the test results should show it.
        let _ = self.cluster.wait_for_status(&owner, "the standby to catch up", STANDBY_SYNC_TIMEOUT, |s| {
            s.group(GROUP_NAME).is_some_and(|g| g.standby_lag_flows == 0)
        });
        Ok(owner)
    }

    fn wait_until_stable(&mut self, owner: &str) {
        // Ignore a timeout. On a busy machine, a health check may fail at any time and start a new
        // Maglev table transition.
        let _ = self.cluster.wait_for_status(
            owner,
            "all services to leave the transition",
            MAGLEV_TRANSITION_TIMEOUT,
            Status::all_weight_transitions_finished,
        );
    }

    fn fault_reaction_time(&self) -> Duration {
        FAULT_REACTION_TIME
    }

    fn outage_lasts_until_repair(&self) -> bool {
        self.cluster_type == ClusterType::PairWithSafetyPolicy
    }

    fn revert_changes(&mut self) -> Result<()> {
        self.cluster.apply_config("lb1", &self.config_without_spare_backends(None))?;
        // Enable drained backends explicitly. Applying a configuration does not change a backend's
        // administrative state.
        for service in self.cluster.status("lb1")?.services {
            for backend in service.backends.iter().filter(|b| b.admin != "enabled") {
                let name = format!("{}/{}", service.name, backend.name);
                self.cluster.cli_expect_success("lb1", &["backend", "enable", &name])?;
            }
        }
        Ok(())
    }

    fn data_path_name(&self) -> Option<String> {
        self.cluster.status("lb1").ok().map(|s| s.node.lane)
    }

    fn cluster(&mut self) -> Option<&mut Cluster> {
        Some(&mut self.cluster)
    }

    fn cluster_config(&self, port: Option<u16>) -> Option<ClusterConfigBuilder> {
        Some(self.config_without_spare_backends(port))
    }

    fn spare_backends(&self) -> Vec<(String, SocketAddr)> {
        let of = |s: &Service| {
            let (name, at) = s.backends.iter().find(|(name, _)| is_spare_backend(name))?;
            Some((format!("{}/{name}", s.name), *at))
        };
        self.config_with_spare_backends(None).services().iter().filter_map(of).collect()
    }

    fn log_tails(&self) -> String {
        self.cluster.log_tails()
    }
}
