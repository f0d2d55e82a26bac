//! Runs the [passive health checks](komainu_diagnosis::exclusion): it makes their extra checks, passes their
//! exclusions to the data path or the proxy, and reports them.

mod report;

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use komainu_cluster::ClusterHandle;
use komainu_diagnosis::exclusion::PassiveChecks;
use komainu_diagnosis::traffic::{Reading, Source};
use komainu_health::probe::Outcome;
use komainu_health::schedule::HealthChecker;
use komainu_http::proxy::ProxySupervisor;
use komainu_packet::engine::Admission;
use komainu_packet::lane::SharedPacketDataPath;
use komainu_proto::domain::{BackendId, ServiceId};
use komainu_state::time::unix_time_ms;
use komainu_state::{AUTOMATIC_CHANGE_AUTHOR, Change, State};
use tokio::sync::Notify;
use tokio::task::JoinSet;

pub use self::report::{ExcludedBackend, SharedExclusions};
use crate::backends::health_targets::check_target;
use crate::readiness::find_backends_to_avoid;

/// The most extra checks that run at once. Further ones count as passed.
const MAX_CONCURRENT_CHECKS: usize = 128;

/// The component that gives new clients to the backends.
pub enum Scheduling {
    /// The data path does that in the modes that forward packets.
    DataPath(SharedPacketDataPath),
    /// The proxy does that in the modes `http` and `tcp`.
    Proxy(Arc<ProxySupervisor>),
}

/// Runs the passive checks of the services of one source.
pub struct PassiveCheckRunner {
    cluster: ClusterHandle,
    checker: Arc<HealthChecker>,
    shared: Arc<SharedExclusions>,
    scheduling: Scheduling,
    rules: PassiveChecks,
    /// The running extra checks. Each returns the reason if it has failed.
    checks: JoinSet<((ServiceId, BackendId), Option<String>)>,
    published: BTreeMap<BackendId, ExcludedBackend>,
    /// The admissions that the source has confirmed, or `None` after a failed update.
    applied: Option<BTreeMap<BackendId, Admission>>,
    previous_sample_at: Instant,
}

impl PassiveCheckRunner {
    /// Creates a runner that publishes its exclusions in `shared`.
    pub fn new(
        cluster: ClusterHandle,
        checker: Arc<HealthChecker>,
        shared: Arc<SharedExclusions>,
        scheduling: Scheduling,
    ) -> PassiveCheckRunner {
        let source =
            if matches!(scheduling, Scheduling::Proxy(_)) { Source::Proxy } else { Source::DataPath };
        let (rules, checks, published, applied) =
            (PassiveChecks::new(source), JoinSet::new(), BTreeMap::new(), Some(BTreeMap::new()));
        PassiveCheckRunner {
            cluster,
            checker,
            shared,
            scheduling,
            rules,
            checks,
            published,
            applied,
            previous_sample_at: Instant::now(),
        }
    }

    pub(crate) fn cluster_state(&self) -> Arc<State> {
        self.cluster.cluster_view_watch().borrow().state.clone()
    }

    /// Judges a sample, and applies the result. Returns whether the next sample should follow soon.
    pub(crate) async fn observe(&mut self, state: &State, reading: &Reading, now: Instant) -> bool {
        self.report_accepted_clients(reading, now);
        let usual_time =
            |id| self.checker.status(id).map_or(Duration::ZERO, |status| status.mean_check_duration());
        for ids in self.rules.observe(state, reading, usual_time, now) {
            let found = (self.checks.len() < MAX_CONCURRENT_CHECKS).then(|| state.backend(ids.1)).flatten();
            let Some((service, backend)) = found else {
                self.rules.record_check(ids, None, now);
                continue;
            };
            let (checker, target) = (self.checker.clone(), check_target(&service.config, &backend.config));
            self.checks.spawn(async move {
                let failure =
                    checker.check_reachability(&target).await.filter(|r| r.outcome == Outcome::Failed);
                (ids, failure.map(|result| result.reason))
            });
        }
        self.apply().await;
        self.rules.needs_frequent_samples(now)
    }

    /// Names the backends that accept new clients to the health checker. Requests that finish during a
    /// graceful stop count as accepted too, but every new attempt is then refused.
    fn report_accepted_clients(&mut self, reading: &Reading, now: Instant) {
        let sample_began_at = std::mem::replace(&mut self.previous_sample_at, now);
        for (backend, outcomes) in &reading.backends {
            if outcomes.accepted > outcomes.errors && outcomes.started > outcomes.refused {
                self.checker.record_accepted_client(*backend, sample_began_at.into());
            }
        }
    }

    /// Waits until `deadline` or `interruption`, and applies the results of extra checks as they arrive.
    pub(crate) async fn wait_for_check_results(&mut self, deadline: Instant, interruption: &Notify) {
        loop {
            let (ids, failure) = tokio::select! {
                Some(Ok(result)) = self.checks.join_next() => result,
                () = tokio::time::sleep_until(deadline.into()) => return,
                () = interruption.notified() => return,
            };
            self.rules.record_check(ids, failure, Instant::now());
            self.apply().await;
        }
    }

    /// Passes the exclusions to the source, and reports the changes.
    async fn apply(&mut self) {
        let mut admissions: BTreeMap<_, _> =
            self.rules.exclusions().map(|(_, b, exclusion)| (b.id, exclusion.admission())).collect();
        // The proxy learns of these backends from the readiness checks.
        if matches!(self.scheduling, Scheduling::DataPath(_)) {
            let unreachable = find_backends_to_avoid(&self.cluster.current_cluster_view(), &self.checker);
            admissions.extend(unreachable.into_iter().map(|id| (id, Admission::Excluded)));
        }
        if self.applied.as_ref() != Some(&admissions) {
            self.applied = self.set_admissions(&admissions).await.then_some(admissions);
        }
        self.report_changes();
    }

    async fn set_admissions(&self, admissions: &BTreeMap<BackendId, Admission>) -> bool {
        match &self.scheduling {
            Scheduling::DataPath(lane) => {
                let (lane, by_id) = (lane.clone(), admissions.iter().map(|(id, a)| (id.0, *a)).collect());
                tokio::task::spawn_blocking(move || lane.set_admissions(by_id)).await.unwrap_or(false)
            }
            Scheduling::Proxy(supervisor) => {
                let by_name = self
                    .rules
                    .exclusions()
                    .map(|(s, b, e)| ((s.config.name.clone(), b.config.name.clone()), e.admission()));
                supervisor.set_admissions(by_name.collect());
                true
            }
        }
    }

    fn report_changes(&mut self) {
        for (id, reason) in self.rules.take_readmitted() {
            self.record_event(id, false, reason.to_owned());
        }
        let mut current = BTreeMap::new();
        for (service, backend, exclusion) in self.rules.exclusions() {
            let before = self.published.get(&backend.id);
            if exclusion.is_confirmed && !before.is_some_and(|before| before.is_confirmed) {
                self.record_event(backend.id, true, exclusion.cause.describe(&service.config));
            }
            let excluded = ExcludedBackend {
                admission: exclusion.admission(),
                cause: exclusion.cause.clone(),
                since_unix_ms: before.map_or_else(unix_time_ms, |b| b.since_unix_ms),
                is_confirmed: exclusion.is_confirmed,
            };
            current.insert(backend.id, excluded);
        }
        if current != self.published {
            let existing: HashSet<BackendId> =
                self.cluster_state().services.iter().flat_map(|s| &s.backends).map(|b| b.id).collect();
            self.shared.publish(&self.published, &current, &existing);
            self.published = current;
        }
    }

    fn record_event(&self, backend: BackendId, is_excluded: bool, reason: String) {
        let (cluster, view) = (self.cluster.clone(), self.cluster.current_cluster_view());
        let name = view
            .state
            .backend(backend)
            .map(|(s, b)| b.health_event_subject(&s.config.name))
            .unwrap_or_default();
        match is_excluded {
            true => tracing::warn!(backend = name, reason, "the backend is excluded"),
            false => tracing::info!(backend = name, reason, "the backend is readmitted"),
        }
        let change = Change::BackendExclusion { node: view.node.id, backend, is_excluded, reason };
        // The event is lost without a quorum, and while a node runs an earlier release.
        tokio::spawn(async move { cluster.propose(change, AUTOMATIC_CHANGE_AUTHOR).await.is_ok() });
    }
}
