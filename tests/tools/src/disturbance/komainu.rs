//! A Komainu cluster whose node files come from `komainu setup`.

use std::fs;
use std::path::PathBuf;

use anyhow::{Context, Result};
use komainu_lab::cluster::{
    CLUSTER_STATE_WAIT_TIMEOUT, Cluster, ClusterConfigBuilder, Status, document, wait_for,
};
use komainu_lab::{Lab, addr};
use komainu_tests::chaos::ClusterType;
use komainu_tests::faults::Nodes;
use komainu_tests::node_setup::set_up_nodes;

use super::hooks;
use super::service::{Group, Service};
use super::site::{BALANCERS, Product, WITNESS, backends, other_balancer};

/// The value of the key `lane` that applies to a node file without that key.
pub const DEFAULT_DATA_PATH: &str = "auto";
const FIRST_NODE: &str = BALANCERS[0];
/// The key that makes a group wait for an unreachable owner. Releases up to 0.9.0 reject it.
const FAILOVER_DELAY_KEY: &str = "failover_delay_ms";
const FAILOVER_DELAY_MS: u32 = 3000;
/// The balancers swap their roles after at most this many rounds, because node IDs break ties in the
/// cluster protocol.
const MAX_ROUNDS_WITH_ONE_OWNER: usize = 4;

/// The settings of a Komainu site.
#[derive(Clone, Debug)]
pub struct KomainuVariant {
    /// The binary that the nodes run.
    pub binary: PathBuf,
    /// Whether the pair has a witness.
    pub cluster_type: ClusterType,
    /// The balancers' data path.
    pub data_path: String,
    /// Extra TOML tables for every node file.
    pub extra_node_config: String,
}

pub(super) struct KomainuNodes {
    cluster: Cluster,
    /// The error with which the binary has rejected the failover delay.
    failover_delay_rejection: Option<String>,
    /// The owner in the latest round.
    latest_owner: &'static str,
    /// The number of consecutive rounds in which that balancer has been the owner.
    rounds_with_latest_owner: usize,
}

impl KomainuNodes {
    pub fn start(lab: Lab, variant: &KomainuVariant) -> Result<KomainuNodes> {
        let cluster = Cluster::with_data_path(lab, variant.binary.clone(), Some(&variant.data_path))?;
        let mut nodes = KomainuNodes {
            cluster,
            failover_delay_rejection: None,
            latest_owner: FIRST_NODE,
            rounds_with_latest_owner: 0,
        };
        nodes.form_cluster(variant).inspect_err(|_| nodes.lab().keep_dir())?;
        Ok(nodes)
    }

    fn form_cluster(&mut self, variant: &KomainuVariant) -> Result<()> {
        set_up_nodes(&mut self.cluster, |cluster, node| edit_node_file(cluster, variant, node))?;
        self.cluster.wait_until_cluster_formed(CLUSTER_STATE_WAIT_TIMEOUT)?;
        self.failover_delay_rejection = apply_services(&self.cluster)?;
        self.wait_until_recovered()
    }

    /// Checks that all nodes report a healthy cluster with the same leader and the same owners.
    fn check_recovered(&self) -> Result<(), String> {
        let mut views = Vec::new();
        for node in self.cluster.node_names() {
            let status = self.cluster.status(&node).map_err(|error| error.to_string())?;
            if !is_healthy(&status) {
                return Err(format!("{node} reports {status:?}"));
            }
            let owners = Group::ALL.map(|group| status.owner(group.name()).map(str::to_owned));
            views.push((status.cluster.leader, owners));
        }
        if views.iter().all(|view| *view == views[0]) {
            Ok(())
        } else {
            Err(format!("the nodes report different leaders or owners: {views:?}"))
        }
    }

    /// Chooses the current owner of the group `web`, unless the other balancer is due.
    fn choose_owner(&mut self) -> Result<&'static str> {
        let status = self.cluster.status(FIRST_NODE)?;
        let has_moved = status.owner(Group::Web.name()) != Some(self.latest_owner);
        if has_moved || self.rounds_with_latest_owner >= MAX_ROUNDS_WITH_ONE_OWNER {
            self.latest_owner = other_balancer(self.latest_owner);
            self.rounds_with_latest_owner = 0;
        }
        self.rounds_with_latest_owner += 1;
        Ok(self.latest_owner)
    }

    fn move_groups_to(&self, owner: &str) -> Result<(), String> {
        let status = self.cluster.status(owner).map_err(|error| error.to_string())?;
        for group in Group::ALL.into_iter().filter(|group| status.owner(group.name()) != Some(owner)) {
            let arguments = ["switchover", group.name(), "--to", owner];
            self.cluster.cli_expect_success(owner, &arguments).map_err(|error| error.to_string())?;
        }
        Ok(())
    }
}

impl Product for KomainuNodes {
    fn lab(&self) -> &Lab {
        &self.cluster.lab
    }

    fn describe_settings(&self) -> String {
        let node_file = fs::read_to_string(self.cluster.node_file_path(FIRST_NODE)).unwrap_or_default();
        let timing = if node_file.contains("[timing]") { "a [timing] table" } else { "the default timing" };
        let delay = match &self.failover_delay_rejection {
            None => format!("the waiting group has {FAILOVER_DELAY_KEY} = {FAILOVER_DELAY_MS}"),
            Some(error) => format!("no group waits, because the binary rejected the key ({error})"),
        };
        format!("the nodes have {timing}, and {delay}")
    }

    fn wait_until_recovered(&self) -> Result<()> {
        Ok(wait_for("the cluster to recover", CLUSTER_STATE_WAIT_TIMEOUT, || self.check_recovered())?)
    }

    fn prepare_owner(&mut self) -> Result<&'static str> {
        let owner = self.choose_owner()?;
        wait_for("the switchovers", CLUSTER_STATE_WAIT_TIMEOUT, || self.move_groups_to(owner))?;
        wait_for("the hooks to run", CLUSTER_STATE_WAIT_TIMEOUT, || hooks::check_owner(self.lab(), owner))?;
        Ok(owner)
    }

    fn nodes(&mut self) -> &mut dyn Nodes {
        &mut self.cluster
    }
}

fn is_healthy(status: &Status) -> bool {
    let cluster = &status.cluster;
    let has_all_voters = cluster.members.iter().all(|member| member.alive && member.voter);
    let mut balancers = cluster.members.iter().filter(|member| member.name != WITNESS);
    let are_balancers_eligible = balancers.all(|member| member.fit == Some(true));
    let has_owners = Group::ALL.iter().all(|group| status.owner(group.name()).is_some());
    let has_quorum = cluster.leader.is_some() && !cluster.solo;
    has_quorum && has_all_voters && are_balancers_eligible && has_owners && status.all_backends_up()
}

/// Adds the hooks and the variant's settings to a file from `komainu setup`.
fn edit_node_file(cluster: &Cluster, variant: &KomainuVariant, node: &str) -> Result<()> {
    if node != WITNESS {
        let script = hooks::write_script(&cluster.lab, node)?;
        let hooks = format!("[hooks]\non_gain = \"{0}\"\non_loss = \"{0}\"\n", script.display());
        cluster.append_node_config(node, &hooks)?;
        if variant.data_path != DEFAULT_DATA_PATH {
            cluster.append_to_config_table(node, "service", &format!("lane = \"{}\"", variant.data_path))?;
        }
    }
    Ok(cluster.append_node_config(node, &variant.extra_node_config)?)
}

/// Applies the groups and services. If the binary rejects the failover delay, this function applies them
/// without the delay, and returns the binary's error message.
fn apply_services(cluster: &Cluster) -> Result<Option<String>> {
    let config = cluster_config(&cluster.lab, &format!("{FAILOVER_DELAY_KEY} = {FAILOVER_DELAY_MS}"));
    let output = cluster.try_apply_config(FIRST_NODE, &config.to_toml())?;
    let rejection = output.stderr.lines().find(|line| line.contains(FAILOVER_DELAY_KEY));
    if let Some(rejection) = rejection.filter(|_| !output.status.success()) {
        cluster.apply_config(FIRST_NODE, &cluster_config(&cluster.lab, ""))?;
        return Ok(Some(rejection.trim().to_owned()));
    }
    output.require_success("apply").context("failed to apply the services")?;
    Ok(None)
}

fn cluster_config(lab: &Lab, failover_delay_line: &str) -> ClusterConfigBuilder {
    let web = document::Group {
        name: Group::Web.name().to_owned(),
        vips: vec![Group::Web.vip()],
        snat_addresses: vec![addr::service_segment_addresses(addr::FIRST_SNAT_HOST_NUMBER)[0]],
        ..document::Group::default()
    };
    let floating = document::Group {
        name: Group::Floating.name().to_owned(),
        vips: vec![Group::Floating.vip()],
        extra_toml: format!("local = true\n{failover_delay_line}"),
        ..document::Group::default()
    };
    let mut config = ClusterConfigBuilder::default().with_group(web).with_group(floating);
    for service in [Service::Nat, Service::Http, Service::Tcp] {
        config = config.with_service(document::Service {
            name: service.name().to_owned(),
            group: Group::Web.name().to_owned(),
            address: service.address(),
            port_range_end: None,
            protocol: "tcp",
            mode: service.name(),
            extra_toml: String::new(),
            health_toml: "type = \"tcp\"\n".to_owned(),
            backends: backends(lab),
        });
    }
    config
}
