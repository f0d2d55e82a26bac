//! keepalived and HAProxy as the balancers of a site, with their default timing. HAProxy's mode `tcp` stands
//! for the layer 4 modes, because not every kernel has IPVS.

use std::fmt::Write as _;

use anyhow::Result;
use komainu_lab::Lab;
use komainu_lab::topology::SERVICE_SEGMENT;
use komainu_tests::haproxy::{self, DEBIAN_DEFAULTS};
use komainu_tests::keepalived::{Instance, Pair, SCRIPTS_AS_ROOT};

use super::network::{PROGRAM_PORT, healthy_site, vip};
use super::site::{Machine, Site, group_name};
use super::trial::Balancers;
use crate::model::Mode;
use crate::network::SERVICE_PORT;
use crate::plain::haproxy::{GLOBAL_SECTION, server_lines};

const FIRST_ROUTER_ID: usize = 51;

/// Starts both nodes, and waits until every VIP is on its owner alone.
pub fn start(lab: Lab, site: &Site) -> Result<Pair> {
    let pair = Pair::start(lab, (0..site.groups.len()).map(vip).collect(), |lab, node| {
        Ok((
            keepalived_configuration(lab, site, node),
            haproxy::command(lab, node, &haproxy_configuration(site)?)?,
        ))
    })?;
    for (group, master) in pair.owners(site)?.into_iter().enumerate() {
        pair.wait_for_master(vip(group), &master.name())?;
    }
    Ok(pair)
}

impl Balancers for Pair {
    /// Returns the masters before any fault. After a split, the other node is a master too.
    fn owners(&self, site: &Site) -> Result<Vec<Machine>> {
        Ok(site.groups.iter().map(|group| Machine::Balancer(group.owner)).collect())
    }

    fn logs(&self) -> Vec<(String, String)> {
        Vec::new()
    }
}

/// Most sites run their script every 2 s. A second failure confirms the first one.
fn keepalived_configuration(lab: &Lab, site: &Site, node: &str) -> String {
    let mut text = format!(
        "{SCRIPTS_AS_ROOT}vrrp_script program {{\n  \
         script \"/bin/bash -c '</dev/tcp/127.0.0.1/{PROGRAM_PORT}'\"\n  interval 2\n  fall 2\n}}\n"
    );
    for (index, group) in site.groups.iter().enumerate() {
        let instance = Instance {
            name: &group_name(index),
            interface: &lab.host(node).interface_on_segment(SERVICE_SEGMENT).name,
            router_id: FIRST_ROUTER_ID + index,
            priority: if node == Machine::Balancer(group.owner).name() { 101 } else { 100 },
            addresses: &vip(index).to_string(),
            lines: if group.has_floating_ip { "track_script {\nprogram\n}" } else { "" },
        };
        text += &instance.to_string();
    }
    text
}

fn haproxy_configuration(site: &Site) -> Result<String> {
    let mut text = format!("{GLOBAL_SECTION}{DEBIAN_DEFAULTS}");
    for (index, group) in site.groups.iter().enumerate() {
        let Some(mode) = group.mode else { continue };
        let mode = if mode == Mode::Http { Mode::Http } else { Mode::Tcp };
        // `transparent` lets the backup bind to a VIP that it does not have.
        writeln!(text, "listen {}\n  bind {}:{SERVICE_PORT} transparent", group_name(index), vip(index))?;
        writeln!(text, "  mode {}\n  option redispatch", mode.keyword())?;
        text += &server_lines(&healthy_site(site), SERVICE_PORT)?;
    }
    Ok(text)
}
