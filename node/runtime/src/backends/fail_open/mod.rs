//! Reports the health changes of a `fail_open` service together, if all its backends change.
//!
//! The checks of the backends do not run at the same instant. If each result were reported at once,
//! the first backends would lose their connections before the last check fails, and all clients
//! would crowd on the last one. The same would happen when the checks pass again.

pub mod release;

use std::collections::{BTreeMap, HashSet};
use std::sync::Mutex;
use std::time::Instant;

use komainu_proto::domain::BackendId;
use komainu_state::State;
use komainu_state::api::HealthObservation;
use komainu_system::lock;
use tokio::sync::Notify;

type HeldResults = BTreeMap<BackendId, (Instant, HealthObservation)>;

/// Holds back the health check results of `fail_open` services.
#[derive(Debug, Default)]
pub struct FailOpenGate {
    /// The backends of the services with `fail_open`.
    backends: Mutex<HashSet<BackendId>>,
    held: Mutex<HeldResults>,
    has_results: Notify,
}

impl FailOpenGate {
    pub(crate) fn follow_state(&self, state: &State) {
        let services = state.services.iter().filter(|service| service.config.fail_open);
        *lock(&self.backends) = services.flat_map(|service| service.backends.iter().map(|b| b.id)).collect();
    }

    /// Holds a result, or returns it if it can be reported at once.
    pub(crate) fn hold(&self, result: HealthObservation) -> Option<HealthObservation> {
        let mut held = lock(&self.held);
        if !held.contains_key(&result.backend) && !lock(&self.backends).contains(&result.backend) {
            return Some(result);
        }
        held.insert(result.backend, (Instant::now(), result));
        self.has_results.notify_one();
        None
    }
}
