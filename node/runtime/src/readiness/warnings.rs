//! Warns about this node's faults that a comparison of the nodes' readiness would miss.

use std::sync::Mutex;

use komainu_cluster::ClusterView;
use komainu_cluster::node_names::node_name;
use komainu_health::schedule::HealthChecker;
use komainu_proto::diagnostics::Warning;
use komainu_system::lock;

use super::backends::find_locally_failing_backends;

/// Holds the warnings about the groups that this node failed to serve or is in backoff for.
#[derive(Debug, Default)]
pub struct FailedTrials(Mutex<Vec<Warning>>);

impl FailedTrials {
    /// Returns the warnings of the latest measurement.
    pub fn warnings(&self) -> Vec<Warning> {
        lock(&self.0).clone()
    }

    pub(super) fn set_warnings(&self, warnings: Vec<Warning>) {
        *lock(&self.0) = warnings;
    }
}

/// Adds a warning for each backend that is marked up but fails this balancer's own health checks.
/// This applies to `all_active` groups. Removes existing warnings about the backend, if they imply
/// that its health check passes.
pub fn add_backend_warnings(warnings: &mut Vec<Warning>, view: &ClusterView, checker: &HealthChecker) {
    let me = view.node.id;
    for (service_name, backend_name) in find_locally_failing_backends(view, checker) {
        let service = view.state.services.iter().find(|s| s.config.name == service_name);
        let group = service.and_then(|service| view.state.group(service.group));
        if !group.is_some_and(|group| view.forwarding_nodes(group).contains(&me)) {
            continue;
        }
        let name = format!("{service_name}/{backend_name}");
        warnings.retain(|warning| match warning {
            Warning::BackendConnectionsFail { backend, .. }
            | Warning::BackendReturnsErrors { backend, .. } => *backend != name,
            _ => true,
        });
        warnings.push(Warning::BackendFailsOnNode { node: node_name(view, me), backend: name });
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::Ordering;

    use komainu_health::schedule::CheckTarget;
    use komainu_proto::diagnostics::testing::assert_raised_and_cleared;
    use komainu_proto::domain::Health;
    use komainu_state::api::HealthObservation;

    use super::*;
    use crate::backends::health_targets::check_target;
    use crate::testing::{SwitchableProbe, group_toml, poll_warnings, service_toml, standby_view};

    #[tokio::test]
    async fn backend_that_fails_only_on_this_node_is_reported_until_its_check_passes() {
        let group = group_toml("192.0.2.100", "announce = \"route\"\nall_active = true");
        let mut view = standby_view(&(group + &service_toml("dsr", "192.0.2.11")));
        view.members[0].forwards_active_active_groups = true;
        let service = Arc::make_mut(&mut Arc::make_mut(&mut view.state).services[0]);
        service.backends[0].health = Health::Up;
        let (id, target) =
            (service.backends[0].id, check_target(&service.config, &service.backends[0].config));
        let probe = Arc::new(SwitchableProbe::default());
        let report = Arc::new(|_: &str, _: HealthObservation| {});
        let checker = HealthChecker::new(tokio::runtime::Handle::current(), probe.clone(), report, 1);
        checker.set_targets(vec![CheckTarget { backend: id, ..target }]);
        let warnings = || {
            checker.check_now(id);
            let mut warnings = Vec::new();
            add_backend_warnings(&mut warnings, &view, &checker);
            warnings
        };
        let faulty = poll_warnings(true, warnings).await;
        // The service has no other backend, so its clients must stay on the fast path.
        assert!(crate::readiness::find_backends_to_avoid(&view, &checker).is_empty());
        probe.passes.store(true, Ordering::SeqCst);
        assert_raised_and_cleared("backend_fails_on_node", faulty, poll_warnings(false, warnings).await);
    }
}
