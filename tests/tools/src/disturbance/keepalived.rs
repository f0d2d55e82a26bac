//! The baseline: keepalived and HAProxy with their default timing.
//!
//! `lb1` has the higher priority and preempts. nftables provides the service `nat`, because not every
//! kernel has IPVS. As by default with IPVS, the nodes do not synchronise their connections.

use std::fmt::Write as _;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::Result;
use komainu_lab::Lab;
use komainu_lab::topology::SERVICE_SEGMENT;
use komainu_tests::chaos::keepalived::AdvertInterval;
use komainu_tests::faults::Nodes;
use komainu_tests::haproxy::{self, DEBIAN_DEFAULTS};
use komainu_tests::iproute::ip_batch;
use komainu_tests::keepalived::{Instance, Pair, SCRIPTS_AS_ROOT};
use komainu_tests::nftables::load_nftables_rules;

use super::fault::random_duration;
use super::hooks;
use super::service::{BACKEND_PORT, Group, Service};
use super::site::{BALANCERS, GATEWAY, Product, backends};

/// The default of keepalived's `advert_int`.
pub const DEFAULT_ADVERT_INTERVAL: AdvertInterval = AdvertInterval(1000);
const MASTER: &str = BALANCERS[0];

pub(super) fn start(lab: Lab) -> Result<Pair> {
    let pair: Pair = Pair::start(lab, Group::ALL.map(Group::vip).to_vec(), prepare_node)?;
    pair.wait_until_recovered()?;
    Ok(pair)
}

impl Product for Pair {
    fn lab(&self) -> &Lab {
        &self.lab
    }

    fn describe_settings(&self) -> String {
        "keepalived and HAProxy use their defaults, and nftables provides nat".to_owned()
    }

    fn wait_until_recovered(&self) -> Result<()> {
        // The notify scripts cannot show the master, because keepalived runs them concurrently.
        Group::ALL.into_iter().try_for_each(|group| self.wait_for_master(group.vip(), MASTER))
    }

    fn prepare_owner(&mut self) -> Result<&'static str> {
        // After a split brain, the gateway can keep the backup's MAC address until its ARP entry expires.
        self.lab.host(GATEWAY).run_in_namespace(|| ip_batch(&[], "neighbour flush all\n"));
        // Recovery ends with an advertisement. The next fault must not always start in that phase.
        std::thread::sleep(random_duration(Duration::ZERO, Duration::from_millis(DEFAULT_ADVERT_INTERVAL.0)));
        Ok(MASTER)
    }

    fn nodes(&mut self) -> &mut dyn Nodes {
        self
    }
}

fn prepare_node(lab: &Lab, node: &str) -> Result<(String, Command)> {
    lab.host(node).set_sysctl("ipv4/ip_forward", "1")?;
    load_nftables_rules(lab.host(node), &nat_rules(lab))?;
    let config: String = keepalived_config(lab, node, &hooks::write_script(lab, node)?);
    Ok((config, haproxy::command(lab, node, &haproxy_config(lab))?))
}

fn keepalived_config(lab: &Lab, node: &str, script: &Path) -> String {
    let mut config: String = SCRIPTS_AS_ROOT.to_owned();
    for (group, router_id) in Group::ALL.into_iter().zip(51..) {
        let name: &str = group.name();
        let instance: Instance<'_> = Instance {
            name,
            interface: &lab.host(node).interface_on_segment(SERVICE_SEGMENT).name,
            router_id,
            priority: if node == MASTER { 101 } else { 100 },
            addresses: &group.vip().to_string(),
            lines: &format!(
                "notify_master \"{0} gain {name}\"\nnotify_backup \"{0} loss {name}\"",
                script.display()
            ),
        };
        config += &instance.to_string();
    }
    config
}

fn haproxy_config(lab: &Lab) -> String {
    let mut config: String = DEBIAN_DEFAULTS.to_owned();
    for service in [Service::Http, Service::Tcp] {
        let mode = service.name();
        let _ = writeln!(config, "listen {mode}\n  mode {mode}\n  bind :{}", service.address().port());
        for (name, address) in backends(lab) {
            let _ = writeln!(config, "  server {name} {address} check");
        }
    }
    config
}

/// Returns rules that, like IPVS, apply only while the node has the VIP.
fn nat_rules(lab: &Lab) -> String {
    let backends = backends(lab);
    let targets: Vec<String> = backends
        .iter()
        .enumerate()
        .map(|(index, (_, address))| format!("{index} : {}", address.ip()))
        .collect();
    let service = Service::Nat.address();
    format!(
        "table ip balance {{\n chain pre {{\n  type nat hook prerouting priority dstnat;\n  \
         ip daddr {vip} fib daddr type local tcp dport {port} dnat to numgen inc mod {count} map {{ {targets} }} : {BACKEND_PORT}\n }}\n \
         chain post {{\n  type nat hook postrouting priority srcnat;\n  ct status dnat masquerade\n }}\n}}\n",
        vip = service.ip(),
        port = service.port(),
        count = targets.len(),
        targets = targets.join(", "),
    )
}
