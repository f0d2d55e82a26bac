//! Komainu as the balancers of a site, with the node files of `komainu setup`.

use std::fmt::Write as _;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use komainu_lab::Lab;
use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, Cluster, Status, wait_for};
use komainu_tests::node_setup::set_up_nodes;

use super::network::{PROGRAM_PORT, vip};
use super::site::{Fault, Machine, Site, group_name};
use super::trial::Balancers;
use crate::komainu::check_toml;
use crate::model::Mode;
use crate::network::{BALANCER_HOST, INSIDE_VIP, SERVICE_PORT, SNAT_ADDRESS, backend_address, backend_host};

/// A binary, and what its configuration has.
#[derive(Clone, Copy)]
pub struct Variant<'a> {
    pub binary: &'a Path,
    /// Releases up to 0.9.0 reject `failover_delay_ms`.
    pub has_failover_delay: bool,
    /// Additional keys for each service.
    pub service_toml: &'a str,
}

/// Forms the cluster, and waits until every group is on its owner and both balancers are ready.
pub fn start(lab: Lab, site: &Site, variant: Variant<'_>) -> Result<Cluster> {
    let mut cluster = Cluster::new(lab, variant.binary.to_owned())?;
    set_up_nodes(&mut cluster, |_, _| Ok(()))?;
    cluster.wait_until_cluster_formed(CLUSTER_STATE_WAIT_TIMEOUT)?;
    cluster.try_apply_config(BALANCER_HOST, &configuration(site, variant)?)?.require_success("apply")?;
    wait_for("the groups and backends", CLUSTER_STATE_WAIT_TIMEOUT, || {
        move_groups_to_their_owners(&cluster, site).map_err(|error| format!("{error:#}"))
    })?;
    Ok(cluster)
}

impl Balancers for Cluster {
    fn owners(&self, site: &Site) -> Result<Vec<Machine>> {
        // A witness is in the majority even if the balancers have lost each other.
        let mut nodes = site.has_witness.then_some(Machine::Witness).into_iter().chain(Machine::BALANCERS);
        let lost = site.earlier_fault.as_ref().map(Fault::lost_machines).unwrap_or_default();
        let node = nodes.find(|node| !lost.contains(node)).context("no node is left")?;
        let status = self.status(&node.name())?;
        (0..site.groups.len()).map(|group| owner_of(&status, group)).collect()
    }

    fn logs(&self) -> Vec<(String, String)> {
        self.node_names().into_iter().map(|node| (node.clone(), self.node_log(&node))).collect()
    }
}

fn owner_of(status: &Status, group: usize) -> Result<Machine> {
    let owner = status.owner(&group_name(group));
    let balancer = Machine::BALANCERS.into_iter().find(|balancer| owner == Some(&balancer.name()));
    balancer.with_context(|| format!("{} has no owner", group_name(group)))
}

/// Fails until the cluster is healthy.
fn move_groups_to_their_owners(cluster: &Cluster, site: &Site) -> Result<()> {
    let status = cluster.status(BALANCER_HOST)?;
    for member in status.cluster.members.iter().filter(|member| member.name != Machine::Witness.name()) {
        ensure!(member.fit == Some(true), "{} is not eligible: {}", member.name, member.unfit_reason);
    }
    for service in &status.services {
        let up = service.backends.iter().filter(|backend| backend.health == "up").count();
        ensure!(up == site.active_backends(), "{up} backends of {} are up", service.name);
    }
    for (index, group) in site.groups.iter().enumerate() {
        let owner = Machine::Balancer(group.owner);
        if owner_of(&status, index)? != owner {
            cluster.cli_expect_success(
                BALANCER_HOST,
                &["switchover", &group_name(index), "--to", &owner.name()],
            )?;
        }
    }
    Ok(())
}

/// Returns the least that an administrator writes for this site.
fn configuration(site: &Site, variant: Variant<'_>) -> Result<String> {
    let mut toml = String::new();
    for (index, group) in site.groups.iter().enumerate() {
        writeln!(toml, "[[group]]\nname = \"{}\"\nvips = [\"{}\"]", group_name(index), vip(index))?;
        writeln!(toml, "prefer = \"{}\"", Machine::Balancer(group.owner).name())?;
        match group.mode {
            Some(Mode::Nat) => writeln!(toml, "snat = [\"{SNAT_ADDRESS}\"]")?,
            Some(Mode::NatTransparent) => writeln!(toml, "inside_vips = [\"{INSIDE_VIP}\"]")?,
            _ => {}
        }
        if group.has_floating_ip {
            writeln!(toml, "local = true\ntrack = [{{ type = \"tcp\", port = {PROGRAM_PORT} }}]")?;
        }
        if variant.has_failover_delay && group.failover_delay_ms > 0 {
            writeln!(toml, "failover_delay_ms = {}", group.failover_delay_ms)?;
        }
        if let Some(mode) = group.mode {
            toml += &service_table(site, index, mode, variant.service_toml)?;
        }
    }
    Ok(toml)
}

fn service_table(site: &Site, group: usize, mode: Mode, service_toml: &str) -> Result<String> {
    let name = group_name(group);
    let mut toml = format!("[[service]]\nname = \"{name}\"\ngroup = \"{name}\"\nvip = \"{}\"\n", vip(group));
    writeln!(toml, "port = {SERVICE_PORT}\nmode = \"{}\"\n{service_toml}", mode.keyword())?;
    if site.expects_one_backend() {
        writeln!(toml, "expected_backends = 1")?;
    }
    toml += &check_toml(site.check);
    for index in 0..site.backends {
        let address = backend_address(site.mode(), index);
        writeln!(toml, "[[service.backend]]\nname = \"{}\"", backend_host(index))?;
        writeln!(toml, "address = \"{address}\"\nport = {SERVICE_PORT}")?;
    }
    Ok(toml)
}
