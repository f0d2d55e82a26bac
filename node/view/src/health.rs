//! The overall health of the cluster. The command line, the console, the API, alerts and metrics
//! all format the result of [`assess_overall_health`].

use std::collections::BTreeSet;
use std::net::SocketAddr;

use komainu_proto::admin::{BackendStatus, OverallHealth, ServiceStatus, StatusResponse, Warning};
use komainu_proto::diagnostics::{ClientEffect, Severity, legacy};
use komainu_proto::domain::{AdminState, Health};
use komainu_proto::host_pattern::host_matches;
use komainu_state::{BackendState, ServiceState, State};

use crate::nouns::format_count;

komainu_proto::words! {
    /// How well the cluster serves its clients.
    HealthState, "health state" {
        /// Nothing needs attention.
        Healthy = "healthy",
        /// Clients are served, but something needs attention.
        Degraded = "degraded",
        /// The clients of at least one service are not served.
        Failing = "failing",
    }
}

/// Decides the overall health from the warnings and the number of failed backends. The headline
/// names the most serious problem, or its cause if another warning has found that.
pub fn assess_overall_health(warnings: &[Warning], failed_backends: u64) -> OverallHealth {
    let problems: Vec<&Warning> =
        warnings.iter().filter(|warning| warning.level() > Severity::Info).collect();
    // If several warnings are equally serious, the first one becomes the headline.
    let worst = problems.iter().rev().max_by_key(|warning| warning.level());
    let (state, headline) = match worst {
        None if failed_backends == 0 => (HealthState::Healthy, "No problems found.".to_owned()),
        None => (HealthState::Degraded, format!("{} down.", format_count(failed_backends, "backend"))),
        Some(worst) => {
            let state = if worst.level() == Severity::Critical {
                HealthState::Failing
            } else {
                HealthState::Degraded
            };
            let is_symptom = worst.client_effect() == ClientEffect::Symptom;
            let cause =
                problems.iter().find(|warning| is_symptom && warning.client_effect() == ClientEffect::Cause);
            let worst = cause.unwrap_or(worst);
            let others = problems.len() as u64 - 1;
            let more = if others > 0 {
                format!(" See also {}.", format_count(others, "other warning"))
            } else {
                String::new()
            };
            (state, format!("{}{more}", worst.summary))
        }
    };
    OverallHealth { state: state.as_str().to_owned(), headline }
}

/// Returns whether a backend counts as failed. A draining or disabled backend never counts as
/// failed, because it is under maintenance.
pub fn is_backend_failed(service: &ServiceState, backend: &BackendState) -> bool {
    service.is_backend_failed(backend) && backend.admin == AdminState::Enabled
}

/// Counts the failed backends in the replicated state. A backend that fails at several VIPs of its
/// service counts once. Kubernetes reports its own nodes and pods.
pub fn count_failed_backends(state: &State) -> u64 {
    let count = |vips: &[std::sync::Arc<ServiceState>]| {
        let failed = vips.iter().flat_map(|service| {
            service.configured_backends().filter(|backend| is_backend_failed(service, backend))
        });
        failed.map(|backend| &backend.config.name).collect::<std::collections::BTreeSet<_>>().len() as u64
    };
    state.per_vip_states_by_service().filter(|vips| !state.is_from_kubernetes(&vips[0])).map(count).sum()
}

/// Returns the failed backends of a service in a status response.
pub fn failed_backends(service: &ServiceStatus) -> impl Iterator<Item = &BackendStatus> {
    service.backends.iter().filter(|backend| {
        // Also check that the backend is enabled, because releases up to 0.4.0 do not set
        // `down_is_expected` for a backend under maintenance.
        let is_enabled = backend.admin == AdminState::Enabled.to_wire();
        backend.health == Health::Down.to_wire() && is_enabled && !backend.down_is_expected
    })
}

/// Returns whether a draining backend has no open connections left, and no sticky clients.
pub fn is_backend_drained(backend: &BackendStatus, counters_known: bool) -> bool {
    backend.admin == AdminState::Draining.to_wire()
        && counters_known
        && backend.flows == 0
        && backend.sticky_wait_ms() == 0
}

/// Returns the status of some services, with only the warnings that concern them.
///
/// A warning about another service or group does not concern them. Of the warnings about nodes and the cluster, only
/// the critical ones do.
pub fn narrow_to_services(mut status: StatusResponse, names: &[String]) -> StatusResponse {
    let terms_of = |service: &ServiceStatus| -> Vec<String> {
        let vips = service.vips.iter().chain([&service.vip]);
        let listeners =
            vips.filter_map(|vip| Some(SocketAddr::new(vip.parse().ok()?, service.port as u16).to_string()));
        listeners.chain([service.name.clone()]).collect()
    };
    let (own, others): (Vec<_>, Vec<_>) = status.services.into_iter().partition(|s| names.contains(&s.name));
    let own_terms: BTreeSet<String> = own.iter().flat_map(terms_of).collect();
    let mut other_terms: BTreeSet<String> = others.iter().flat_map(terms_of).collect();
    other_terms.extend(status.groups.iter().flat_map(|g| g.vips.iter().chain([&g.name])).cloned());
    other_terms.extend(status.certificates.iter().map(|certificate| certificate.name.clone()));
    status.groups.retain(|group| own.iter().any(|service| service.group == group.name));
    let is_own_group =
        |term: &str| status.groups.iter().any(|g| g.name == term || g.vips.iter().any(|vip| vip == term));
    let is_own_certificate = |term: &str| {
        let mut hosts = status.certificates.iter().filter(|c| c.name == term).flat_map(|c| &c.hosts);
        hosts.any(|host| own.iter().flat_map(|service| &service.hosts).any(|own| host_matches(host, own)))
    };
    status.warnings.retain(|warning| {
        let terms = || warning.subject.split([',', ' ']).filter_map(|word| word.split('/').next());
        // A group often has the name of its first service.
        let is_about_group = warning.details.iter().any(|detail| detail.name == "group");
        let is_own = |term: &str| match warning.code.contains("certificate") && is_own_certificate(term) {
            false if is_about_group => is_own_group(term),
            is_own_certificate => is_own_certificate || own_terms.contains(term),
        };
        terms().any(is_own)
            || warning.level() == Severity::Critical && !terms().any(|term| other_terms.contains(term))
    });
    status.notices = status.warnings.iter().map(|warning| warning.text.clone()).collect();
    let failed = own.iter().flat_map(failed_backends).count();
    status.health = Some(assess_overall_health(&status.warnings, failed as u64));
    StatusResponse { services: own, ..status }
}

/// Adds the warnings and the overall health to an old status response. Releases up to 0.4.0 send
/// neither.
pub fn add_health_to_legacy_status(mut status: StatusResponse) -> StatusResponse {
    if status.health.is_none() {
        status.warnings = legacy::response_warnings(&status.warnings, &status.notices);
        let failed = status.services.iter().flat_map(failed_backends).count();
        status.health = Some(assess_overall_health(&status.warnings, failed as u64));
    }
    status
}

#[cfg(test)]
mod tests {
    use komainu_proto::diagnostics::Warning as Condition;

    use super::*;

    #[test]
    fn one_service_has_only_its_own_problems_and_those_that_stop_the_cluster() {
        let service =
            |name: &str| ServiceStatus { name: name.into(), group: "web".into(), ..Default::default() };
        let group =
            |name: &str| komainu_proto::admin::GroupStatus { name: name.into(), ..Default::default() };
        let busy = |backend: &str| Condition::BackendBusy { backend: backend.into(), reason: String::new() };
        for (condition, expected) in [
            (busy("shop/be1"), "degraded"),
            (busy("web/be1"), "healthy"),
            (Condition::NodeUnreachable { node: "lb2".into() }, "healthy"),
            (Condition::GroupWithoutOwner { group: "web".into() }, "failing"),
            (Condition::GroupWithoutOwner { group: "db".into() }, "healthy"),
        ] {
            let status = StatusResponse {
                services: vec![service("web"), service("shop")],
                groups: vec![group("web"), group("db")],
                warnings: vec![condition.to_wire()],
                ..Default::default()
            };
            assert_eq!(
                narrow_to_services(status, &["shop".into()]).health.unwrap().state,
                expected,
                "{condition:?}"
            );
        }
    }

    #[test]
    fn most_serious_problem_decides_the_state_and_the_headline() {
        let info = Condition::ClusterForming { running: 2, nodes: 3 }.to_wire();
        let warning = Condition::NodeUnreachable { node: "lb2".into() }.to_wire();
        let critical = Condition::GroupWithoutOwner { group: "web".into() }.to_wire();
        assert_eq!(assess_overall_health(std::slice::from_ref(&info), 0).state, "healthy");
        assert_eq!(assess_overall_health(&[], 1).state, "degraded");
        let degraded = assess_overall_health(&[info, warning.clone()], 1);
        assert_eq!((degraded.state.as_str(), &degraded.headline), ("degraded", &warning.summary));
        let failing = assess_overall_health(&[warning, critical.clone()], 0);
        assert!(failing.state == "failing" && failing.headline.starts_with(&critical.summary), "{failing:?}");
    }
}
