//! Validates a configuration, with or without a cluster.
//!
//! The replicated state machine validates every configuration, but all nodes must reach the same
//! result there. It therefore cannot use facts about a machine, HAProxy, or limits that earlier
//! releases lack. The node that receives a change checks these first, so that a rejected change
//! never becomes a log entry.

use std::net::IpAddr;

use komainu_config::ignored_keys::ignored_key_warnings;
use komainu_health::patterns;
use komainu_http::{client_ca, proxy};
use komainu_packet::lane::kernel::abi;
use komainu_packet::lane::{DataPathKind, SharedPacketDataPath};
use komainu_proto::diagnostics::{ChangeWarning, FieldWarning};
use komainu_proto::domain::{Document, Mode, Role};
use komainu_runtime::backends::backend_dns;
use komainu_state::encryption::ClusterKey;
use komainu_state::{ConfigProblem, State, ValidationContext, validate};
use komainu_system::host;

use super::address_in_use::AddressConflicts;
use super::size_limits;
use crate::api::context::Context;
use crate::api::status::no_backend;

/// The checks that [`validate_offline`] omits.
pub const CHECKS_THAT_NEED_A_CLUSTER: &str = "roles, node names, certificates, address lists, DNS names, addresses in use, the balancers' subnets and changed health checks";

/// What validation knows about the cluster and its networks.
#[derive(Default)]
pub(super) struct ClusterFacts {
    known: ValidationContext,
    /// The addresses of the balancers, each with the balancer's name.
    balancers: Vec<(IpAddr, String)>,
    subnet_problems: Vec<ConfigProblem>,
    /// This node's data path. A witness has none, and assumes that the balancers use eBPF.
    data_path: Option<DataPathKind>,
}

impl ClusterFacts {
    /// Collects the facts on this node. `conflicts` is `None` if the addresses of the backends are
    /// not all known, so that they cannot be compared with the subnets.
    pub(super) fn collect(
        context: &Context,
        state: &State,
        document: &Document,
        conflicts: Option<AddressConflicts>,
    ) -> ClusterFacts {
        let view = context.cluster.current_cluster_view();
        let mut addresses = Vec::new();
        let is_tolerated =
            |address: &IpAddr| conflicts.as_ref().is_some_and(|found| found.tolerated.contains(address));
        for (interface, address) in
            host::local_addresses().into_iter().filter(|(_, address)| !is_tolerated(address))
        {
            addresses.push((address, &view.node, format!("has it on its interface {interface}")));
        }
        for node in view.members.iter().map(|member| &member.node).chain([&view.node]) {
            addresses.push((node.address.ip(), node, "uses it for cluster traffic".to_owned()));
        }
        // Validation rejects a loopback address with a more specific message.
        addresses.retain(|(address, ..)| !address.is_loopback());
        let mut known = ValidationContext::from_state(state).with_list_search();
        if let Some(subnets) =
            conflicts.as_ref().and(context.data_path()).and_then(|lane| local_subnets(lane, document))
        {
            known = known.with_local_subnets(subnets);
        }
        let AddressConflicts { in_use, subnet_problems, .. } = conflicts.unwrap_or_default();
        let machines =
            addresses.iter().map(|(address, node, usage)| (*address, format!("node {} {usage}", node.name)));
        let balancers = addresses.iter().filter(|(_, node, _)| node.role == Role::Balancer);
        ClusterFacts {
            known: known.with_machine_addresses(in_use.into_iter().chain(machines).collect()),
            balancers: balancers.map(|(address, node, _)| (*address, node.name.clone())).collect(),
            subnet_problems,
            data_path: context.data_path().map(|lane| lane.kind()),
        }
    }
}

/// The errors in a configuration, by the check that found them.
pub(super) enum InvalidConfig {
    /// Each error names a key, and may repeat its value.
    Settings(Vec<ConfigProblem>),
    /// The errors are about the proxy, and may quote any part of its configuration.
    Proxy(Vec<ConfigProblem>),
}

/// Validates a configuration as `komainu apply` does, except for [`CHECKS_THAT_NEED_A_CLUSTER`], and
/// returns its warnings. If this machine has HAProxy, the function blocks while HAProxy checks the
/// proxied services and their custom lines.
///
/// # Errors
/// Returns the errors that `komainu apply` would report for a cluster without a configuration.
pub fn validate_offline(document: &Document) -> Result<Vec<FieldWarning>, Vec<ConfigProblem>> {
    size_limits::check_address_counts(document)?;
    let (mut document, state) = (document.clone(), State::default());
    client_ca::enable_per_host_ca(&mut document);
    backend_dns::assign_placeholder_addresses(&mut document);
    let pattern_errors = || patterns::regex_compile_errors(&document);
    let mut warnings = validate_config(&document, &state, ClusterFacts::default(), None, pattern_errors)
        .map_err(|(InvalidConfig::Settings(problems) | InvalidConfig::Proxy(problems))| problems)?;
    warnings.retain(|warning| !matches!(warning.data, Some(ChangeWarning::PreferredNodeUnknown { .. })));
    warnings.extend(no_backend::no_backend_warnings_for_config(&document, &state));
    Ok(warnings)
}

/// Validates a configuration that would replace the one in `state`, and returns its warnings.
/// Blocks while HAProxy runs. `pattern_errors` compiles the regular expressions, which the daemon
/// does for only one change at a time.
pub(super) fn validate_config(
    document: &Document,
    state: &State,
    facts: ClusterFacts,
    secret: Option<&ClusterKey>,
    pattern_errors: impl FnOnce() -> Vec<ConfigProblem>,
) -> Result<Vec<FieldWarning>, InvalidConfig> {
    let no_problems = |problems: Vec<ConfigProblem>| if problems.is_empty() { Ok(()) } else { Err(problems) };
    // Validation copies each service once per VIP, so the size is checked first.
    no_problems(size_limits::size_limit_problems(state, document)).map_err(InvalidConfig::Settings)?;
    let mut warnings = validate(document, &facts.known).map_err(InvalidConfig::Settings)?;
    let of_backends = host::local_backend_errors(document, &facts.balancers);
    no_problems([of_backends, pattern_errors(), facts.subnet_problems].concat())
        .map_err(InvalidConfig::Settings)?;
    warnings.extend(ignored_key_warnings(document));
    // Check the custom lines first, because an error for the whole proxy configuration would not
    // identify the line.
    no_problems(proxy::config::custom_lines::custom_line_errors(document))
        .and_then(|()| no_problems(proxy::check::check_document(document, &state.certificates, secret)))
        .map_err(InvalidConfig::Proxy)?;
    let forwarded = document.services.iter().filter(|s| !s.mode.is_proxied());
    warnings.extend(ebpf_capacity_warning(facts.data_path, forwarded.map(|s| s.backends.len()).sum()));
    warnings.extend(proxy::config::custom_lines::custom_line_warnings(document));
    warnings.extend(proxy::ca_validation::crl_issuer_warnings(document));
    warnings.extend(proxy::ca_validation::locked_out_client_warnings(document));
    warnings.extend(super::tracked_ports::undelivered_port_warnings(document, state));
    Ok(warnings)
}

/// Returns a warning if the number of backends exceeds the capacity of the eBPF maps.
fn ebpf_capacity_warning(lane: Option<DataPathKind>, backends: usize) -> Option<FieldWarning> {
    (lane != Some(DataPathKind::AfPacket) && backends > abi::BACKENDS as usize).then(|| {
        let data = ChangeWarning::EbpfCapacityExceeded {
            backends: backends as u64,
            limit: u64::from(abi::BACKENDS),
        };
        FieldWarning::new("service.backend", backends, data)
    })
}

/// Returns this node's local subnets, or `None` if a `dsr` service uses an address family without a
/// local subnet. An interface without an address has no known subnet. Link-local addresses (RFC
/// 3927, RFC 4291 §2.5.6) are ignored because every network segment has them.
fn local_subnets(lane: &SharedPacketDataPath, document: &Document) -> Option<Vec<(IpAddr, u8)>> {
    let is_on_one_segment = |address: &IpAddr| match address {
        IpAddr::V4(v4) => !v4.is_link_local(),
        IpAddr::V6(v6) => !v6.is_unicast_link_local(),
    };
    let mut segments: Vec<(IpAddr, u8)> = lane.links().into_iter().flat_map(|link| link.addresses).collect();
    segments.retain(|(address, _)| is_on_one_segment(address));
    let known = |vip: IpAddr| segments.iter().any(|(address, _)| address.is_ipv4() == vip.is_ipv4());
    let mut dsr = document.services.iter().filter(|s| s.mode == Mode::Dsr);
    let all_known = dsr.all(|s| s.addresses().iter().all(|vip| known(*vip)));
    all_known.then_some(segments)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn too_many_backends_for_ebpf_cause_a_warning_unless_af_packet_is_used() {
        let room = abi::BACKENDS as usize;
        assert_eq!(ebpf_capacity_warning(Some(DataPathKind::Tc), room), None);
        assert!(
            ebpf_capacity_warning(Some(DataPathKind::Tc), room + 1)
                .unwrap()
                .reason
                .contains("16384 backends")
        );
        assert!(ebpf_capacity_warning(None, room + 1).is_some());
        assert_eq!(ebpf_capacity_warning(Some(DataPathKind::AfPacket), room + 1), None);
    }
}
