//! `komainu check` validates the node file and checks that this machine can run it. The daemon runs
//! the same checks at startup, and does not start if one fails.
//!
//! | module | purpose |
//! |---|---|
//! | [`report`] | findings and their output |
//! | [`cloud`] | detects the cloud provider |
//! | [`interface_lock`] | keeps two daemons from using one interface |
//! | [`document`] | validates a cluster configuration offline |
//! | `hooks` | checks the scripts that run with the daemon's privileges |
//! | `machine` | checks the clock, priority, resource limits and routing |
//! | `dirs_and_listeners` | checks directories and listen addresses |
//! | `proxy` | checks HAProxy, for services in mode `http` |
//! | `reply_routes` | checks the routing rules and interfaces that apply to VIPs |
//! | `routing` | checks the routing daemon, for routed VIPs |
//! | `systemd_unit` | applies the restrictions of the systemd unit |

pub mod cloud;
pub mod document;
pub mod interface_lock;
pub mod report;

mod dirs_and_listeners;
mod firewalld;
mod hooks;
mod machine;
mod proxy;
mod reply_routes;
mod routing;
mod systemd_unit;

use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use komainu_cluster::store;
use komainu_packet::lane::kernel::{self, DataPathChoice, EbpfPreflightLoadPolicy};
use komainu_packet::lane::user_space::{AfPacketConfig, OptionalInterfaces, Severity};
use komainu_packet::lane::{self, DataPathKind};
use komainu_packet::plan::Protocol;
use komainu_proto::diagnostics::Warning;

use komainu_config::node::{Fabric, LaneChoice, Pair};
use komainu_config::{ConfigError, NodeConfig};
use komainu_runtime::standalone::pair;
pub use report::{Finding, FindingLevel, MachineCheckCaller, Report};
pub use routing::ROUTING_DAEMON_CHECK_LABEL as ROUTING_DAEMON;

use cloud::Cloud;
use systemd_unit::SystemdUnit;

/// Returns a warning if the node uses a slower data path because the preferred one is unavailable.
pub fn slow_data_path_warning(choice: &komainu_packet::lane::kernel::DataPathChoice) -> Option<Warning> {
    Some(Warning::SlowerDataPath {
        data_path: choice.kind.as_str().to_owned(),
        preferred: choice.unavailable_preferred_data_path?.as_str().to_owned(),
        reason: choice.reason.clone(),
    })
}

/// Facts from the running daemon. The default value means that no daemon runs.
#[derive(Debug, Default)]
pub struct DaemonFacts {
    /// Whether the cluster has services in mode `http` or `tcp`.
    pub has_http: bool,
    /// The warnings of `komainu status`, if the cluster has a VIP group.
    pub warnings: Option<Vec<komainu_proto::admin::Warning>>,
}

/// Checks the node file and the machine. If a systemd unit runs the daemon with this file, the
/// checks use that unit's privileges.
pub fn check_node_file(path: &Path, daemon: &DaemonFacts) -> Report {
    let unit = SystemdUnit::for_node_file(path);
    let run = || match NodeConfig::load(path) {
        Ok(config) => {
            let mut report = run_checks(&config, MachineCheckCaller::Operator, unit.as_ref());
            if config.service_network.is_some() {
                report.findings.push(proxy::check_haproxy(unit.as_ref(), daemon.has_http));
                report.findings.extend(firewalld::check_firewalld());
                report.findings.extend(routing::check_routing_daemon(&config.routing));
                report.findings.extend(routing::check_uplinks(&config));
                report.findings.extend(reply_routes::check_reply_routes(&config, daemon.warnings.as_deref()));
            }
            report
        }
        Err(error) => Report { findings: config_error_findings(&error), data_path_choice: None },
    };
    match &unit {
        Some(unit) => unit.run_with_unit_restrictions(run),
        None => run(),
    }
}

/// Checks the machine against a valid node file, using the privileges of this process.
pub fn check_machine(config: &NodeConfig, asker: MachineCheckCaller) -> Report {
    run_checks(config, asker, None)
}

/// Returns the failures that prevent setting up a node here: addresses in use and unusable
/// directories.
pub fn setup_blockers(config: &NodeConfig) -> Vec<Finding> {
    let mut findings = Vec::new();
    dirs_and_listeners::check_directories(config, None, &mut findings);
    dirs_and_listeners::check_listeners(config, false, MachineCheckCaller::Operator, &mut findings);
    findings.retain(|finding| finding.level == FindingLevel::Fail);
    findings
}

/// Runs all machine checks. `unit` is the systemd unit that will run the daemon. The daemon itself
/// passes no unit.
fn run_checks(config: &NodeConfig, asker: MachineCheckCaller, unit: Option<&SystemdUnit>) -> Report {
    let mut findings =
        vec![Finding::ok("node file", format!("{} is valid", config.config_file_path.display()))];
    if let Some(unit) = unit {
        unit.check_unit(config, &mut findings);
    }
    let running = dirs_and_listeners::daemon_is_running(config);
    let trial = match asker {
        MachineCheckCaller::Operator => EbpfPreflightLoadPolicy::Load,
        MachineCheckCaller::Daemon => EbpfPreflightLoadPolicy::Skip,
    };
    let choice = choose_data_path(config, trial, asker);
    if let (Some(mut lane), Some(choice)) = (data_path_config(config), &choice) {
        // The daemon waits for a missing interface to appear. `komainu check` reports the interface
        // instead, because its name may be mistyped.
        if asker != MachineCheckCaller::Daemon {
            lane.optional_interfaces = OptionalInterfaces::None;
        }
        findings.push(match slow_data_path_warning(choice) {
            Some(warning) => Finding::warn("lane", warning.to_string(), ""),
            None => Finding::ok("lane", format!("{}: {}", choice.kind.as_str(), choice.reason)),
        });
        check_data_path(choice.kind, &lane, trial, &mut findings);
        machine::check_flow_table_memory(&lane, &mut findings);
        machine::check_bonds(&lane, &mut findings);
        machine::check_rp_filter(&lane, &mut findings);
        machine::check_default_route(&lane, &mut findings);
        check_network(config, &mut findings);
        // Skip this check if a daemon already runs with this node file. That daemon is expected to
        // hold the interface locks.
        if !running {
            findings.extend(interface_lock::check_interfaces_not_in_use(&data_path_interfaces(config)));
        }
    }
    findings.extend(hooks::check_hooks(config, asker, unit));
    check_two_node_setup(config, &mut findings);
    findings.extend(config.failover_timing.clock_slew_warning().map(|caution| {
        Finding::warn(
            format!("timing.{}", caution.field),
            format!("{}: {}", caution.value, caution.reason),
            "",
        )
    }));
    machine::check_clock(&mut findings);
    let mut limits = Vec::new();
    machine::check_realtime_priority(&mut limits);
    machine::check_memory_lock(&mut limits);
    machine::check_open_files(&mut limits);
    // A witness needs none of these privileges.
    findings
        .extend(limits.into_iter().filter(|finding| choice.is_some() || finding.level == FindingLevel::Ok));
    dirs_and_listeners::check_directories(config, unit, &mut findings);
    dirs_and_listeners::check_listeners(config, running, asker, &mut findings);
    Report { findings, data_path_choice: choice }
}

/// Returns the data path settings of this node, or `None` on a witness.
pub fn data_path_config(config: &NodeConfig) -> Option<AfPacketConfig> {
    let service = config.service_network.as_ref()?;
    let mut lane = AfPacketConfig::new(service.interface.clone(), config.inside_interfaces.clone());
    // The cluster needs the vote of a node that has run before.
    lane.optional_interfaces = match store::creator_node_id(&config.data_dir) {
        Some(_) => OptionalInterfaces::All,
        None => OptionalInterfaces::Further,
    };
    lane.announce_interval = service.gratuitous_arp_interval;
    lane.max_flows = service.max_flows;
    lane.daemon_listen_ports = wildcard_listener_ports(config);
    Some(lane)
}

/// Returns the ports on which the daemon listens with a wildcard address. These listeners also
/// accept connections to a local VIP. A balancer's cluster ports never use a wildcard address.
fn wildcard_listener_ports(config: &NodeConfig) -> Vec<(Protocol, u16)> {
    let admin = config.admin.as_ref().map(|admin| admin.listen);
    let console = config.console.as_ref().map(|console| console.listen);
    let listeners = [admin, console, config.metrics].into_iter().flatten();
    let is_wildcard = |address: &SocketAddr| address.ip().to_canonical().is_unspecified();
    listeners.filter(is_wildcard).map(|address| (Protocol::Tcp, address.port())).collect()
}

/// Returns whether a daemon is listening on this node file's admin socket.
pub fn daemon_is_running(config: &NodeConfig) -> bool {
    dirs_and_listeners::daemon_is_running(config)
}

/// Returns the data path's interfaces. A witness has none.
pub fn data_path_interfaces(config: &NodeConfig) -> Vec<&str> {
    let service = config.service_network.iter().map(|s| s.interface.as_str());
    service.chain(config.inside_interfaces.iter().map(String::as_str)).collect()
}

/// Returns the data path to run and the reason, or `None` on a witness. If the machine rejects the
/// configured data path, for example after a kernel update, the daemon falls back to the next best
/// one.
fn choose_data_path(
    config: &NodeConfig,
    trial: EbpfPreflightLoadPolicy,
    asker: MachineCheckCaller,
) -> Option<DataPathChoice> {
    let kind = match config.service_network.as_ref()?.data_path {
        LaneChoice::Auto => return Some(kernel::choose_data_path(&data_path_config(config)?, trial)),
        LaneChoice::Xdp => DataPathKind::Xdp,
        LaneChoice::Tc => DataPathKind::Tc,
        LaneChoice::AfPacket => DataPathKind::AfPacket,
    };
    Some(match asker {
        MachineCheckCaller::Operator => DataPathChoice::explicit(kind),
        MachineCheckCaller::Daemon => kernel::choose_configured_data_path(kind, &data_path_config(config)?),
    })
}

/// Checks the owner hook. Warns if ARP seems unable to move addresses on the service network.
fn check_network(config: &NodeConfig, findings: &mut Vec<Finding>) {
    let Some(service) = &config.service_network else { return };
    if let Some(hook) = &config.owner_hook {
        let program = hook.script_path.display();
        let runs = hook.script_path.metadata().is_ok_and(|file| file.is_file() && file.mode() & 0o111 != 0);
        findings.push(match runs {
            true => Finding::ok(
                "owner hook",
                format!(
                    "on failover, {program} moves the VIPs to the new \
                active node"
                ),
            ),
            false => {
                let text = format!(
                    "{program} is not an executable file, so addresses will not \
                 move on failover"
                );
                Finding::warn("owner hook", text, "correct the path, or make the file executable (chmod 755)")
            }
        });
    }
    if service.fabric_type == Fabric::Routed {
        return;
    }
    let subject = format!("interface {}", service.interface);
    let action = "set fabric = \"routed\" in [service], and see clouds.md for how to move addresses";
    if let Some(cloud) = Cloud::detect_for_interface(&service.interface) {
        let text = format!(
            "the interface is on a cloud network ({cloud}), where gratuitous ARP cannot move a VIP \
                to another node"
        );
        findings.push(Finding::warn(subject, text, action));
    } else if machine::has_gateway_without_ipv4_subnet(&service.interface) {
        let text = "the interface has only /32 addresses, so it has no neighbours; gratuitous ARP cannot move a VIP \
             to another node";
        findings.push(Finding::warn(subject, text, action));
    }
}

/// Reports how a node in a two-node cluster without a witness reacts when it loses its peer. Warns
/// if the node needs a gateway for that and has none.
fn check_two_node_setup(config: &NodeConfig, findings: &mut Vec<Finding>) {
    let Some(cluster) = config.cluster.as_ref().filter(|_| pair::is_two_node_cluster(config)) else { return };
    let text = match (cluster.two_node_policy, pair::gateway_to_probe(config, None)) {
        (Pair::Safety, _) => {
            "safety mode: if the peer is unreachable, this node does not take over until you run `komainu \
             node force`"
                .to_owned()
        }
        (Pair::Availability, Some(gateway)) => format!(
            "availability mode: if the peer is unreachable on every path, this node takes over in standalone \
             mode. It does so only if the gateway {gateway} responds and no other host claims a VIP"
        ),
        (Pair::Availability, None) => {
            let text = "availability mode is set, but without a gateway this node cannot tell a dead peer \
                from a local network failure. If the peer is unreachable, this node does not take over until \
                you run `komainu node force`";
            findings.push(Finding::warn("pair", text, "set gateway under [service] to the router's address"));
            return;
        }
    };
    findings.push(Finding::ok("pair", text));
}

fn config_error_findings(error: &ConfigError) -> Vec<Finding> {
    let finding = |m: &komainu_config::FieldError| {
        // Omit the suggested fix from the error text, because the finding stores it in a separate
        // field.
        let text = komainu_config::FieldError { suggested_fix: String::new(), ..m.clone() }.to_string();
        Finding::fail("node file", text, m.suggested_fix.clone())
    };
    error.mistakes.iter().map(finding).collect()
}

fn check_data_path(
    kind: DataPathKind,
    lane: &AfPacketConfig,
    trial: EbpfPreflightLoadPolicy,
    findings: &mut Vec<Finding>,
) {
    for found in lane::run_preflight_checks(kind, lane, trial) {
        let subject = match &found.interface {
            Some(name) => format!("interface {name}"),
            None => "data path".to_owned(),
        };
        // The data path's messages already include the remedy, so the action is empty.
        findings.push(match found.severity {
            Severity::Fatal => Finding::fail(subject, found.message, String::new()),
            Severity::Warn => Finding::warn(subject, found.message, String::new()),
            Severity::Note => Finding::ok(subject, found.message),
        });
    }
}

#[cfg(test)]
mod tests;
