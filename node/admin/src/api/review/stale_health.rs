//! Holds a plain `backend enable` back while the stored health is that of the backend's former release.
//!
//! A backend stays up until `fall` checks have failed. An update can stop it and end within that time, so the
//! backend would get clients while it starts. `backend enable --verify` has its own fresh check.

use std::collections::BTreeMap;
use std::time::Duration;

use komainu_proto::cluster::{CheckTrialQuery, node_answer::Answer, node_query::Query};
use komainu_proto::domain::{AdminState, CheckType, Document, Health, NodeId, Service};
use komainu_state::{Change, DeploymentTarget, State};

use crate::api::context::Context;
use crate::api::query::query_node;

/// The longest wait. It is longer than the default `fall` takes, and shorter than a command's timeout.
const MAX_WAIT: Duration = Duration::from_secs(10);
/// The pause between two checks of a failing backend.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Waits until each backend that `change` enables has passed a check, or is no longer up.
pub(super) async fn wait_until_current(context: &Context, change: &Change) {
    let Some(target) = enabled_target(change) else { return };
    let wait = async {
        while has_stale_health(context, &target).await {
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    };
    let _ = tokio::time::timeout(MAX_WAIT, wait).await;
}

fn enabled_target(change: &Change) -> Option<DeploymentTarget> {
    match change {
        Change::BackendAdmin { service, backend, admin: AdminState::Enabled, .. } => {
            Some(DeploymentTarget::Backend { service: service.clone(), backend: backend.clone() })
        }
        Change::MachineAdmin { address, admin: AdminState::Enabled, .. } => {
            Some(DeploymentTarget::Machine(*address))
        }
        _ => None,
    }
}

/// Only a failed check counts, so that neither a slow check nor an unreachable owner prolongs the wait.
async fn has_stale_health(context: &Context, target: &DeploymentTarget) -> bool {
    let trials: BTreeMap<NodeId, Document> = plan_checks(&context.replicated_state(), target);
    for (owner, trial) in trials {
        let query = Query::CheckTrial(CheckTrialQuery { document: Some((&trial).into()) });
        if let Ok(Answer::CheckTrial(answer)) = query_node(context, owner, query).await
            && answer.failures.iter().any(|failure| failure.reason.is_some())
        {
            return true;
        }
    }
    false
}

/// Returns, for each owner, one service for each returning backend that would get clients at once.
fn plan_checks(state: &State, target: &DeploymentTarget) -> BTreeMap<NodeId, Document> {
    let mut trials: BTreeMap<NodeId, Document> = BTreeMap::new();
    for (service, backend) in state.backends_of_target(target).unwrap_or_default() {
        let needs_check: bool = backend.admin != AdminState::Enabled
            && service.health(backend) == Health::Up
            && service.config.health.kind != CheckType::None;
        // A service without another backend is better off with one that may work.
        let has_other_backend: bool =
            service.backends_in_service().any(|other| service.is_treated_as_up(other));
        let owner: Option<NodeId> = state.group(service.group).and_then(|group| group.owner);
        if let Some(owner) = owner.filter(|_| needs_check && has_other_backend) {
            let checked = Service { backends: vec![backend.config.clone()], ..service.config.clone() };
            trials.entry(owner).or_default().services.push(checked);
        }
    }
    trials
}
