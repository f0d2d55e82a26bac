//! The parts of a balancer that the readiness reporter uses.

use std::sync::Arc;

use komainu_health::schedule::HealthChecker;
use komainu_http::proxy::ProxySupervisor;
use komainu_packet::lane::SharedPacketDataPath;

use super::tracked::TrackedChecks;
use super::warnings::FailedTrials;
use crate::announcement::owner_hook::OwnerHookProgressTracker;
use crate::announcement::routing::monitor::RoutingMonitor;
use crate::connectivity::Connectivity;
use crate::forwarding::installer::DataPathAdapter;

/// Each field is the balancer's field of the same name.
pub struct ReadinessSources {
    pub(crate) data_path: Arc<DataPathAdapter>,
    pub(crate) proxy_supervisor: Arc<ProxySupervisor>,
    pub(crate) health_checker: Arc<HealthChecker>,
    pub(crate) tracked_checks: Arc<TrackedChecks>,
    pub(crate) owner_hook_progress: Arc<OwnerHookProgressTracker>,
    pub(crate) routing_monitor: Arc<RoutingMonitor>,
    pub(crate) connectivity: Arc<Connectivity>,
    pub(crate) failed_trials: Arc<FailedTrials>,
}

impl ReadinessSources {
    pub(super) fn lane(&self) -> &SharedPacketDataPath {
        self.data_path.data_path()
    }
}
