//! Shares the exclusions with status, metrics and alerts.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Mutex;

use komainu_cluster::ClusterView;
use komainu_cluster::node_names::node_name;
use komainu_diagnosis::exclusion::{Cause, Symptom};
use komainu_packet::engine::Admission;
use komainu_proto::diagnostics::Warning;
use komainu_proto::domain::BackendId;
use komainu_state::ServiceState;
use komainu_system::lock;

use crate::clients::vip_probe::connect::ProbeFailure;
use crate::clients::vip_probe::warnings::failure_advice;

/// A backend that gets few or no new clients from this node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExcludedBackend {
    /// Whether the backend is excluded or on trial.
    pub admission: Admission,
    /// Why the backend was excluded.
    pub cause: Cause,
    /// When the exclusion began, in milliseconds since the Unix epoch.
    pub since_unix_ms: u64,
    /// Whether the exclusion has lasted long enough for a warning and an event.
    pub is_confirmed: bool,
}

/// The exclusions of this node.
#[derive(Debug, Default)]
pub struct SharedExclusions {
    current: Mutex<BTreeMap<BackendId, ExcludedBackend>>,
    /// How often each backend has been excluded.
    counts: Mutex<HashMap<BackendId, u64>>,
}

impl SharedExclusions {
    /// Returns the backends that are excluded or on trial.
    pub fn current(&self) -> BTreeMap<BackendId, ExcludedBackend> {
        lock(&self.current).clone()
    }

    /// Returns how often each backend has been excluded since the daemon started.
    pub fn counts(&self) -> HashMap<BackendId, u64> {
        lock(&self.counts).clone()
    }

    /// Replaces one source's exclusions, and counts the new ones. Only `existing` backends keep their counts.
    pub(super) fn publish(
        &self,
        before: &BTreeMap<BackendId, ExcludedBackend>,
        now: &BTreeMap<BackendId, ExcludedBackend>,
        existing: &HashSet<BackendId>,
    ) {
        let (mut current, mut counts) = (lock(&self.current), lock(&self.counts));
        current.retain(|id, _| !before.contains_key(id));
        current.extend(now.clone());
        counts.retain(|id, _| existing.contains(id));
        now.keys().filter(|id| !before.contains_key(id)).for_each(|id| *counts.entry(*id).or_default() += 1);
    }

    /// Returns the warnings about the confirmed exclusions.
    pub fn warnings(&self, view: &ClusterView) -> Vec<Warning> {
        let mut by_name = BTreeMap::new();
        for (id, excluded) in self.current().into_iter().filter(|(_, excluded)| excluded.is_confirmed) {
            let Some((service, backend)) = view.state.backend(id) else { continue };
            let name = format!("{}/{}", service.config.name, backend.config.name);
            by_name.entry(name).or_insert((service, excluded.cause));
        }
        let warnings = by_name.into_iter().flat_map(|(backend, (service, cause))| {
            cause.warnings(&service.config, backend, &hint(view, service, &cause))
        });
        warnings.collect()
    }
}

/// Returns advice on the path to a backend that accepts no clients.
fn hint(view: &ClusterView, service: &ServiceState, cause: &Cause) -> String {
    let is_not_accepted = matches!(cause, Cause::WorseThanSiblings { symptom: Symptom::NotAccepted, .. });
    match view.state.group(service.group) {
        Some(group) if is_not_accepted && !service.config.mode.is_proxied() => {
            let owner = node_name(view, view.node.id);
            let path = failure_advice(service, group, &owner, &ProbeFailure::TimedOut);
            format!(" Check that it listens on the service's port. {path}")
        }
        _ => String::new(),
    }
}
