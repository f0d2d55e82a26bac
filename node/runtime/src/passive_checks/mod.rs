//! Passive health checks: a backend that fails real clients gets no new ones for a while.
//!
//! An exclusion is local to this node, needs no quorum, and closes no connection.
//! `docs/internals/passive-checks.md` gives the reasons for the rules.
//!
//! | module | purpose |
//! |---|---|
//! | `trigger` | decides when traffic calls for an extra health check |
//! | `evidence` | compares a backend with its siblings |
//! | `failed_clients` | tells the failures of many clients from those of one |
//! | `pool` | excludes, tries and readmits the backends of one service |
//! | `report` | shares the exclusions with status, metrics and alerts |

mod evidence;
mod failed_clients;
mod pool;
mod report;
#[cfg(test)]
mod tests;
mod trigger;

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use komainu_health::probe::Outcome;
use komainu_packet::engine::Admission;
use komainu_proto::domain::{BackendId, CheckType, Scheduler, Service, ServiceId};
use komainu_state::time::unix_time_ms;
use komainu_state::{AUTOMATIC_CHANGE_AUTHOR, Change, ServiceState, State};
use tokio::sync::Notify;
use tokio::task::JoinSet;

pub use self::evidence::{Symptom, Tally};
use self::failed_clients::FailedClientsByBackend;
pub(crate) use self::failed_clients::failed_clients_by_backend;
pub use self::pool::Cause;
use self::pool::{Pool, PoolSettings};
pub use self::report::{ExcludedBackend, SharedExclusions};
use crate::balancer::Balancer;
use crate::health_targets::check_target;
use crate::outcomes::{Outcomes, Source};
use crate::planner;

/// The most extra checks that run at once. Further ones count as passed.
const MAX_CONCURRENT_CHECKS: usize = 128;

/// The result of an extra check, with the reason if it failed.
type ExtraCheckResult = (ServiceId, BackendId, Option<String>);

struct WatchedService {
    state: Arc<ServiceState>,
    /// The epoch of the service's group. After a failover, the evidence no longer applies.
    epoch: u64,
    pool: Pool,
}

/// Runs the passive checks of the services of one source.
pub(crate) struct PassiveCheckRunner {
    balancer: Arc<Balancer>,
    source: Source,
    services: BTreeMap<ServiceId, WatchedService>,
    checks: JoinSet<ExtraCheckResult>,
    published: BTreeMap<BackendId, ExcludedBackend>,
    /// The admissions that the source has confirmed, or `None` after a failed update.
    applied: Option<BTreeMap<BackendId, Admission>>,
}

impl PassiveCheckRunner {
    pub(crate) fn new(balancer: Arc<Balancer>, source: Source) -> PassiveCheckRunner {
        PassiveCheckRunner {
            balancer,
            source,
            services: BTreeMap::new(),
            checks: JoinSet::new(),
            published: BTreeMap::new(),
            applied: Some(BTreeMap::new()),
        }
    }

    pub(crate) fn needs_frequent_samples(&self, now: Instant) -> bool {
        self.services.values().any(|service| service.pool.needs_frequent_samples(now))
    }

    /// Judges the outcomes since the previous call, and applies the result.
    pub(crate) async fn observe(
        &mut self,
        state: &State,
        sample: (&HashMap<BackendId, Outcomes>, &FailedClientsByBackend),
        now: Instant,
    ) {
        self.follow_state(state, now);
        let checker = &self.balancer.health_checker;
        let usual_time =
            |id| checker.status(id).map_or(Duration::ZERO, |status| status.mean_check_duration());
        for (&service, WatchedService { state, pool, .. }) in &mut self.services {
            for id in pool.observe(sample, usual_time, now) {
                let backend = state.backends.iter().find(|b| b.id == id);
                let Some(backend) = backend.filter(|_| self.checks.len() < MAX_CONCURRENT_CHECKS) else {
                    pool.record_check(id, None, now);
                    continue;
                };
                let (checker, target) = (checker.clone(), check_target(&state.config, &backend.config));
                self.checks.spawn(async move {
                    let failure =
                        checker.check_reachability(&target).await.filter(|r| r.outcome == Outcome::Failed);
                    (service, id, failure.map(|result| result.reason))
                });
            }
        }
        self.apply().await;
    }

    /// Waits until `deadline` or `interruption`, and applies the results of extra checks as they arrive.
    pub(crate) async fn wait_for_check_results(&mut self, deadline: Instant, interruption: &Notify) {
        loop {
            let (service, backend, failure) = tokio::select! {
                Some(Ok(result)) = self.checks.join_next() => result,
                () = tokio::time::sleep_until(deadline.into()) => return,
                () = interruption.notified() => return,
            };
            if let Some(watched) = self.services.get_mut(&service) {
                watched.pool.record_check(backend, failure, Instant::now());
                self.apply().await;
            }
        }
    }

    fn follow_state(&mut self, state: &State, now: Instant) {
        let mut known = std::mem::take(&mut self.services);
        for service in self.source.services(state).filter(|s| may_exclude(&s.config) && s.backends.len() > 1)
        {
            let epoch = state.group(service.group).map_or(0, |group| group.epoch);
            let watched = match known.remove(&service.id).filter(|watched| watched.epoch == epoch) {
                Some(watched) if Arc::ptr_eq(&watched.state, service) => watched,
                earlier => {
                    let mut pool = earlier.map_or_else(|| Pool::new(now), |watched| watched.pool);
                    let backends = service.configured_backends().filter(|b| service.weight(b) > 0);
                    pool.configure(pool_settings(service), &backends.map(|b| b.id).collect(), now);
                    WatchedService { state: service.clone(), epoch, pool }
                }
            };
            self.services.insert(service.id, watched);
        }
    }

    /// Passes the exclusions to the source, and reports the changes.
    async fn apply(&mut self) {
        let exclusions = self.services.values().flat_map(|service| service.pool.exclusions());
        let admissions: BTreeMap<_, _> =
            exclusions.map(|(id, exclusion)| (id, exclusion.admission())).collect();
        if self.applied.as_ref() != Some(&admissions) {
            self.applied = self.set_admissions(&admissions).await.then_some(admissions);
        }
        self.report_changes();
    }

    async fn set_admissions(&self, admissions: &BTreeMap<BackendId, Admission>) -> bool {
        if self.source == Source::DataPath {
            let (lane, by_id) =
                (self.balancer.lane().clone(), admissions.iter().map(|(id, a)| (id.0, *a)).collect());
            return tokio::task::spawn_blocking(move || lane.set_admissions(by_id)).await.unwrap_or(false);
        }
        let by_name = self.services.values().flat_map(|WatchedService { state, .. }| {
            let named = |b: &komainu_state::BackendState| {
                Some(((state.config.name.clone(), b.config.name.clone()), *admissions.get(&b.id)?))
            };
            state.backends.iter().filter_map(named)
        });
        self.balancer.proxy_supervisor.set_admissions(by_name.collect());
        true
    }

    fn report_changes(&mut self) {
        let (mut current, mut events) = (BTreeMap::new(), Vec::new());
        let mut newly_excluded = Vec::new();
        for WatchedService { state, pool, .. } in self.services.values_mut() {
            events.extend(
                pool.take_readmitted().into_iter().map(|(id, reason)| (id, false, reason.to_owned())),
            );
            for (id, exclusion) in pool.exclusions() {
                let before = self.published.get(&id);
                newly_excluded.extend(before.is_none().then_some(id));
                if exclusion.is_confirmed && !before.is_some_and(|before| before.is_confirmed) {
                    events.push((id, true, exclusion.cause.describe(&state.config)));
                }
                let excluded = ExcludedBackend {
                    admission: exclusion.admission(),
                    cause: exclusion.cause.clone(),
                    since_unix_ms: before.map_or_else(unix_time_ms, |b| b.since_unix_ms),
                    is_confirmed: exclusion.is_confirmed,
                };
                current.insert(id, excluded);
            }
        }
        if !newly_excluded.is_empty() {
            let state = self.balancer.cluster_state();
            let existing: HashSet<BackendId> =
                state.services.iter().flat_map(|s| &s.backends).map(|b| b.id).collect();
            newly_excluded
                .iter()
                .for_each(|id| self.balancer.exclusions.count(*id, |id| existing.contains(&id)));
        }
        if current != self.published {
            self.balancer.exclusions.publish(self.source, current.clone());
            self.published = current;
        }
        for (backend, is_excluded, reason) in events {
            self.record_event(backend, is_excluded, reason);
        }
    }

    fn record_event(&self, backend: BackendId, is_excluded: bool, reason: String) {
        let (cluster, state) = (self.balancer.cluster.clone(), self.balancer.cluster_state());
        let name =
            state.backend(backend).map(|(s, b)| b.health_event_subject(&s.config.name)).unwrap_or_default();
        match is_excluded {
            true => tracing::warn!(backend = name, reason, "the backend is excluded"),
            false => tracing::info!(backend = name, reason, "the backend is readmitted"),
        }
        let change = Change::BackendExclusion { node: self.balancer.config.id, backend, is_excluded, reason };
        // The event is lost without a quorum, and while a node runs an earlier release.
        tokio::spawn(async move { cluster.propose(change, AUTOMATIC_CHANGE_AUTHOR).await.is_ok() });
    }
}

/// Returns whether the backends of a service can be excluded. In the proxy, `maglev` ties each client
/// address to a backend.
fn may_exclude(service: &Service) -> bool {
    planner::has_passive_checks(service)
        && !(service.mode.is_proxied() && service.scheduler == Scheduler::Maglev)
}

fn pool_settings(service: &ServiceState) -> PoolSettings {
    let config = &service.config;
    let has_cookie = config.http.as_ref().is_some_and(|http| http.cookie.is_some());
    // The checks of a service that fails open say nothing. The proxy cannot tell a slow backend from an
    // unreachable one, and neither can a script.
    let is_script_for_proxy = config.mode.is_proxied() && config.health.kind == CheckType::Script;
    let has_usable_check = service.has_health_check() && !service.is_failing_open() && !is_script_for_proxy;
    PoolSettings {
        is_sticky: has_cookie || config.persistence_ms.is_some(),
        check_interval: has_usable_check.then(|| Duration::from_millis(config.health.interval_ms.into())),
    }
}
