//! Turns probe verdicts into warnings. Services with the same fault share one warning.

use std::collections::BTreeMap;
use std::net::IpAddr;

use komainu_cluster::ClusterView;
use komainu_cluster::node_names::node_name;
use komainu_proto::diagnostics::Warning;
use komainu_proto::domain::{BackendId, GroupId, Mode, Ports};
use komainu_state::{GroupState, ServiceState};
use komainu_system::distribution::{FIREWALLD_TRUST_COMMAND, firewalld_is_running};

use super::connect::ProbeFailure;
use super::history::ServiceResponsiveness;
use super::schedule::ProbeStatus;
use super::targets::ProbeTarget;

/// The maximum number of services that a warning lists.
const MAX_LISTED_SERVICES: usize = 5;

/// A fault that several services can share. One warning names all of them.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum ProbeFault {
    /// No host responds for the VIP.
    VipNotFound { vip: IpAddr, owner: String },
    /// All connections fail.
    AllBackendsFail { group: GroupId, reason: String, advice: String },
    /// The connections to some backends fail.
    SomeBackendsFail { service: String, reason: String, advice: String },
}

/// Returns a warning for each fault that the probes have found.
pub(super) fn build_probe_warnings<'a>(
    view: &ClusterView,
    verdicts: impl Iterator<Item = (&'a ProbeTarget, ProbeStatus)>,
) -> Vec<Warning> {
    let state = &view.state;
    let me = node_name(view, view.node.id);
    let mut services_by_fault: BTreeMap<ProbeFault, Vec<String>> = BTreeMap::new();
    for (target, known) in verdicts {
        // Most services work, so they are skipped before any lookup.
        if matches!(
            known,
            ProbeStatus::NotProbed(_)
                | ProbeStatus::Probed(ServiceResponsiveness::Unknown | ServiceResponsiveness::Responding)
        ) {
            continue;
        }
        let found = state.service(target.service).and_then(|s| Some((s, state.group(s.group)?)));
        let Some((service, group)) = found else { continue };
        let config = &service.config;
        let owner = group.owner.map_or_else(|| "its owner".to_owned(), |owner| node_name(view, owner));
        let fault = match known {
            ProbeStatus::VipUnclaimed => ProbeFault::VipNotFound { vip: config.vip, owner },
            ProbeStatus::Probed(ServiceResponsiveness::NotResponding(failure)) => {
                ProbeFault::AllBackendsFail {
                    group: group.id,
                    reason: format!("a connection from {me} {failure}"),
                    advice: router_troubleshooting_advice(target, &owner, &failure)
                        + &failure_advice(service, group, &owner, &failure),
                }
            }
            ProbeStatus::Probed(ServiceResponsiveness::SomeBackendsFail(backends, failure)) => {
                let names =
                    backends.iter().map(|id| backend_name(service, *id)).collect::<Vec<_>>().join(", ");
                ProbeFault::SomeBackendsFail {
                    service: config.name.clone(),
                    reason: format!(
                        "a connection from {me} to {names} {failure}, although the health check passes"
                    ),
                    advice: failure_advice(service, group, &owner, &failure),
                }
            }
            ProbeStatus::Probed(ServiceResponsiveness::Unknown | ServiceResponsiveness::Responding)
            | ProbeStatus::NotProbed(_) => continue,
        };
        let ports = Ports::new(config.port, config.last_port);
        services_by_fault.entry(fault).or_default().push(match config.vip {
            IpAddr::V4(vip) => format!("{} ({vip}:{ports})", config.name),
            IpAddr::V6(vip) => format!("{} ([{vip}]:{ports})", config.name),
        });
    }
    services_by_fault
        .into_iter()
        .map(|(fault, services)| build_fault_warning(fault, &me, &services))
        .collect()
}

fn build_fault_warning(fault: ProbeFault, me: &str, all: &[String]) -> Warning {
    let more = all.len().saturating_sub(MAX_LISTED_SERVICES);
    let mut services = all[..all.len() - more].join(", ");
    if more > 0 {
        services += &format!(" and {more} more");
    }
    match fault {
        ProbeFault::VipNotFound { vip, owner } => {
            Warning::VipNotFound { vip: vip.to_string(), node: me.to_owned(), owner, services }
        }
        ProbeFault::AllBackendsFail { reason, advice, .. } => {
            Warning::ServiceProbeFailed { services, reason, advice }
        }
        ProbeFault::SomeBackendsFail { reason, advice, .. } => {
            Warning::BackendProbeFailed { services, reason, advice }
        }
    }
}

fn backend_name(service: &ServiceState, id: BackendId) -> String {
    let found = service.backends.iter().find(|b| b.id == id);
    found.map_or_else(|| format!("backend {}", id.0), |b| b.config.name.clone())
}

/// Returns advice about the router if the probe went through one, and otherwise an empty string.
fn router_troubleshooting_advice(target: &ProbeTarget, owner: &str, failure: &ProbeFailure) -> String {
    match &target.spec {
        Ok(spec) if spec.is_routed && spec.is_sent_over_network && *failure != ProbeFailure::Refused => {
            format!("Check that the router has a route to the VIP through {owner}. ")
        }
        _ => String::new(),
    }
}

/// Returns the likely cause of a failed probe and advice on fixing it.
pub(crate) fn failure_advice(
    service: &ServiceState,
    group: &GroupState,
    owner: &str,
    failure: &ProbeFailure,
) -> String {
    let vip = service.config.vip;
    let of_family = |addresses: &[IpAddr]| {
        let all = addresses.iter().filter(|a| a.is_ipv4() == vip.is_ipv4()).map(IpAddr::to_string);
        all.collect::<Vec<_>>().join(", ")
    };
    match (service.config.mode, failure) {
        (Mode::Http | Mode::Tcp, ProbeFailure::Refused) => {
            format!("The proxy on {owner} is not listening: run `komainu status` there.")
        }
        // The balancers of a cluster normally have the same kind of firewall.
        (Mode::Http | Mode::Tcp, _) if firewalld_is_running() => {
            format!("firewalld on {owner} may block the proxy. Run `{FIREWALLD_TRUST_COMMAND}` there.")
        }
        (Mode::Http | Mode::Tcp, _) => {
            let (family, network) =
                if vip.is_ipv4() { PROXY_INTERNAL_SUBNETS[0] } else { PROXY_INTERNAL_SUBNETS[1] };
            format!(
                "A firewall on {owner} may block the proxy: allow {network} as a destination. With nftables, \
                 add `{family} daddr {network} accept` to the input chain."
            )
        }
        (_, ProbeFailure::Refused) => {
            "The backend listens on a different port than the service uses, or rejects this client."
                .to_owned()
        }
        (Mode::Nat, _) => format!(
            "The backends' replies must reach the SNAT address {}. It must be an unused address in a network \
             that balancers and backends share. Also check the firewalls.",
            of_family(&group.config.snat)
        ),
        (Mode::NatTransparent, _) => format!(
            "The backends must use {} as their default gateway. Also check the firewalls.",
            of_family(&group.config.inside_vips)
        ),
        _ => format!("Each backend needs {vip} on its loopback interface. Also check the firewalls."),
    }
}

/// The nftables family keyword and the internal network of the proxies, for IPv4 and IPv6.
const PROXY_INTERNAL_SUBNETS: [(&str, &str); 2] = [("ip", "240.0.0.0/8"), ("ip6", "fd6b:6f6d:6169::/48")];

#[cfg(test)]
mod tests {
    use komainu_proto::diagnostics::testing::assert_raised_and_cleared;

    use super::*;
    use crate::clients::vip_probe::history::ProbeHistory;
    use crate::testing::{owner_view, site_toml};

    #[test]
    fn failed_probes_are_reported_until_a_probe_succeeds() {
        let view = owner_view(&site_toml("nat", "192.0.2.11"));
        let (service, backends) = (view.state.services[0].id, [BackendId(1), BackendId(2)]);
        let target =
            ProbeTarget { service, is_proxied: false, backends: backends.into(), spec: Err("unused") };
        let warnings = |status| build_probe_warnings(&view, [(&target, status)].into_iter());
        let mut history = ProbeHistory::default();
        history.set_backends(&backends);
        let mut after_probes = |results: [bool; 2]| {
            for (backend, succeeds) in backends.into_iter().zip(results).cycle().take(6) {
                history.add_result(succeeds.then_some(()).ok_or(ProbeFailure::TimedOut), Some(backend));
            }
            warnings(ProbeStatus::Probed(history.service_responsiveness()))
        };
        assert_raised_and_cleared("service_probe_failed", after_probes([false; 2]), after_probes([true; 2]));
        assert_raised_and_cleared(
            "backend_probe_failed",
            after_probes([true, false]),
            after_probes([true; 2]),
        );
        assert_raised_and_cleared(
            "vip_not_found",
            warnings(ProbeStatus::VipUnclaimed),
            after_probes([true; 2]),
        );
    }
}
