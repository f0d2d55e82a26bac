//! The parts of a balancer that the observer reads.

use std::sync::Arc;

use komainu_cluster::ClusterHandle;
use komainu_http::proxy::ProxyStatistics;
use komainu_runtime::balancer::Balancer;
use komainu_runtime::clients::outcomes::SharedOutcomes;
use komainu_runtime::clients::passive_checks::SharedExclusions;
use komainu_runtime::clients::vip_probe::SharedVipProbeResults;
use komainu_runtime::readiness::TrackedChecks;

/// Each field is the balancer's field of the same name.
pub struct ObservedSources {
    pub(super) cluster: ClusterHandle,
    pub(super) proxy_statistics: Arc<ProxyStatistics>,
    pub(super) outcomes: Arc<SharedOutcomes>,
    pub(super) exclusions: Arc<SharedExclusions>,
    pub(super) vip_probes: Arc<SharedVipProbeResults>,
    pub(super) tracked_checks: Arc<TrackedChecks>,
}

impl From<&Balancer> for ObservedSources {
    fn from(balancer: &Balancer) -> ObservedSources {
        ObservedSources {
            cluster: balancer.cluster.clone(),
            proxy_statistics: balancer.proxy_statistics.clone(),
            outcomes: balancer.outcomes.clone(),
            exclusions: balancer.exclusions.clone(),
            vip_probes: balancer.vip_probes.clone(),
            tracked_checks: balancer.tracked_checks.clone(),
        }
    }
}
