//! Shares the exclusions with status, metrics and alerts, and describes their evidence.

use std::collections::{BTreeMap, HashMap};
use std::sync::Mutex;

use komainu_cluster::ClusterView;
use komainu_cluster::node_names::node_name;
use komainu_packet::engine::Admission;
use komainu_proto::diagnostics::Warning;
use komainu_proto::domain::{BackendId, Mode, Protocol, Service};
use komainu_state::ServiceState;
use komainu_system::lock;

use super::evidence::Symptom;
use super::pool::Cause;
use crate::outcomes::Source;
use crate::vip_probe::connect::ProbeFailure;
use crate::vip_probe::warnings::failure_advice;

/// From this failure rate, an excluded backend also gets the warning that it fails nearly always.
const NEARLY_ALL: f64 = 0.9;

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

impl Cause {
    /// Describes the evidence for an exclusion in `service`.
    pub fn describe(&self, service: &Service) -> String {
        let attempts = match (service.mode, service.protocol) {
            (Mode::Http, _) => "requests",
            (_, Protocol::Udp) => "flows",
            _ => "connections",
        };
        match self {
            Cause::FailedCheck(reason) => format!("it failed a client, and then a health check ({reason})"),
            Cause::Silence(count) => format!("{count} {attempts} in a row and a health check got no answer"),
            Cause::WorseThanSiblings { symptom, own, siblings, .. } => {
                let what = match symptom {
                    Symptom::NotAccepted if service.mode == Mode::Http => {
                        "failed to connect or had to be repeated"
                    }
                    Symptom::NotAccepted => "were refused or got no answer",
                    Symptom::Errors => "got a server error",
                    Symptom::Stalls => "got no response",
                };
                let (bad, total) = (own.bad, own.total());
                format!(
                    "{bad} of {total} {attempts} {what}, but {} of {} on the other backends",
                    siblings.bad,
                    siblings.total()
                )
            }
        }
    }
}

/// The exclusions of this node.
#[derive(Debug, Default)]
pub struct SharedExclusions {
    by_source: Mutex<BTreeMap<Source, BTreeMap<BackendId, ExcludedBackend>>>,
    /// How often each backend has been excluded.
    counts: Mutex<HashMap<BackendId, u64>>,
}

impl SharedExclusions {
    /// Returns the backends that are excluded or on trial.
    pub fn current(&self) -> BTreeMap<BackendId, ExcludedBackend> {
        lock(&self.by_source).values().flatten().map(|(id, excluded)| (*id, excluded.clone())).collect()
    }

    /// Returns how often each backend has been excluded since the daemon started.
    pub fn counts(&self) -> HashMap<BackendId, u64> {
        lock(&self.counts).clone()
    }

    pub(super) fn publish(&self, source: Source, exclusions: BTreeMap<BackendId, ExcludedBackend>) {
        lock(&self.by_source).insert(source, exclusions);
    }

    /// Counts an exclusion, and forgets the backends for which `exists` is false.
    pub(super) fn count(&self, backend: BackendId, exists: impl Fn(BackendId) -> bool) {
        let mut counts = lock(&self.counts);
        counts.retain(|id, _| exists(*id));
        *counts.entry(backend).or_default() += 1;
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
            let error_rate = error_rate_warning(&service.config, backend.clone(), &cause);
            let (evidence, advice) = (cause.describe(&service.config), advice(view, service, &cause));
            [Some(Warning::BackendExcluded { backend, evidence, advice }), error_rate]
        });
        warnings.flatten().collect()
    }
}

/// Returns the warning that the backend's error rate would raise if it still got clients.
fn error_rate_warning(service: &Service, backend: String, cause: &Cause) -> Option<Warning> {
    let Cause::WorseThanSiblings { symptom, own, .. } = cause else { return None };
    match (service.mode, symptom) {
        _ if own.failure_rate() < NEARLY_ALL => None,
        (Mode::Http, Symptom::Errors) => Some(Warning::BackendReturnsErrors { backend, errors: own.bad }),
        (Mode::Tcp, Symptom::NotAccepted) => {
            Some(Warning::BackendConnectionsFail { backend, errors: own.bad })
        }
        _ => None,
    }
}

fn advice(view: &ClusterView, service: &ServiceState, cause: &Cause) -> String {
    let is_not_accepted = matches!(cause, Cause::WorseThanSiblings { symptom: Symptom::NotAccepted, .. });
    let hint = match view.state.group(service.group) {
        Some(group) if is_not_accepted && !service.config.mode.is_proxied() => {
            let owner = node_name(view, view.node.id);
            let path = failure_advice(service, group, &owner, &ProbeFailure::TimedOut);
            format!(" Check that it listens on the service's port. {path}")
        }
        _ => String::new(),
    };
    format!("Repair or drain the backend. It returns by itself when it serves clients again.{hint}")
}
