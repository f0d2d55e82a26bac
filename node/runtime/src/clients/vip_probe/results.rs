//! Shares the VIP probe results with status, metrics and alerts.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard};

use komainu_cluster::ClusterView;
use komainu_proto::diagnostics::Warning;
use komainu_proto::domain::ServiceId;
use komainu_system::lock;

use super::history::ServiceProbeResult;
use super::schedule::ProbeSchedule;
use super::warnings;

/// The results of this node's VIP probes, shared between the probing task and its readers.
#[derive(Debug, Default)]
pub struct SharedVipProbeResults {
    schedule: Mutex<ProbeSchedule>,
    local_delivery_warnings: Mutex<Vec<Warning>>,
}

impl SharedVipProbeResults {
    /// Returns the result for every service that this node is responsible for probing.
    pub fn service_results(&self) -> Vec<ServiceProbeResult> {
        self.lock_schedule().service_results()
    }

    /// Returns the number of probes for each service. The backend counters include these probes as
    /// connections.
    pub fn probe_counts(&self) -> BTreeMap<ServiceId, u64> {
        self.lock_schedule().probe_counts()
    }

    /// Returns a warning for each fault that the probes show.
    pub fn warnings(&self, view: &ClusterView) -> Vec<Warning> {
        let of_probes = warnings::build_probe_warnings(view, self.lock_schedule().target_statuses());
        let of_local_delivery = self.local_delivery_warnings().clone();
        [of_probes, of_local_delivery].concat()
    }

    pub(super) fn lock_schedule(&self) -> MutexGuard<'_, ProbeSchedule> {
        lock(&self.schedule)
    }

    pub(super) fn local_delivery_warnings(&self) -> MutexGuard<'_, Vec<Warning>> {
        lock(&self.local_delivery_warnings)
    }
}
