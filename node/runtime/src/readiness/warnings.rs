//! Warns about faults of this node that comparing its readiness with that of the other nodes would
//! not reveal.

use std::sync::{Mutex, PoisonError};

use komainu_cluster::shell::ClusterView;
use komainu_health::schedule::HealthChecker;
use komainu_proto::diagnostics::Warning;
use komainu_proto::domain::{AdminState, Health};
use komainu_view::node_names::node_name;

/// This node warns about a backend after `fall` plus this many failed health checks. If the backend
/// fails for all balancers, the owner has marked it down by then.
const EXTRA_FAILED_CHECKS: u32 = 2;

/// Holds the warnings about the groups that this node failed to serve when it was last active.
#[derive(Debug, Default)]
pub struct FailedTrials(Mutex<Vec<Warning>>);

impl FailedTrials {
    /// Returns one warning for each VIP group that this node failed to serve when it was last
    /// active.
    pub fn warnings(&self) -> Vec<Warning> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(super) fn set_warnings(&self, warnings: Vec<Warning>) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = warnings;
    }
}

/// Adds a warning for each backend of an `all_active` group that fails this node's health checks
/// but still gets clients from this node. Removes any warning that claims that such a backend
/// passes its health check.
pub fn add_backend_warnings(warnings: &mut Vec<Warning>, view: &ClusterView, checker: &HealthChecker) {
    let me = view.node.id;
    for group in view.state.groups.iter().filter(|g| g.config.all_active && g.owner != Some(me)) {
        if !view.forwarding_nodes(group).contains(&me) {
            continue;
        }
        for service in view.state.services.iter().filter(|s| s.group == group.id && s.has_health_check()) {
            let limit = service.config.health.fall.saturating_add(EXTRA_FAILED_CHECKS);
            let failing = service.configured_backends().filter(|b| {
                b.admin == AdminState::Enabled
                    && b.config.weight > 0
                    && b.health == Health::Up
                    && checker.result_streak(b.id).is_some_and(|streak| streak.consecutive_failures >= limit)
            });
            for backend in failing {
                let name = format!("{}/{}", service.config.name, backend.config.name);
                warnings.retain(|warning| match warning {
                    Warning::BackendConnectionsFail { backend, .. }
                    | Warning::BackendReturnsErrors { backend, .. } => *backend != name,
                    _ => true,
                });
                warnings.push(Warning::BackendFailsOnNode { node: node_name(view, me), backend: name });
            }
        }
    }
}
