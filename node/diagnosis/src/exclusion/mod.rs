//! Passive health checks: a backend that fails real clients gets no new ones for a while.
//!
//! An exclusion is local to one balancer, needs no quorum, and closes no connection.
//!
//! | module | purpose |
//! |---|---|
//! | `trigger` | decides when traffic calls for an extra health check |
//! | `evidence` | compares a backend with its siblings |
//! | `pool` | excludes, tries and readmits the backends of one service |

mod evidence;
mod pool;
#[cfg(test)]
mod tests;
mod trigger;

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use komainu_proto::diagnostics::Warning;
use komainu_proto::domain::{BackendId, CheckType, Mode, Protocol, Scheduler, Service, ServiceId};
use komainu_state::{BackendState, ServiceState, State};

pub use self::evidence::Symptom;
pub use self::pool::{Cause, Exclusion};
use self::pool::{Pool, PoolSettings};
use crate::failure::Failure;
use crate::finding::{Finding, Subject};
use crate::traffic::{Reading, Source, has_http_responses};

#[derive(Debug)]
struct WatchedService {
    state: Arc<ServiceState>,
    /// The epoch of the service's group. After a failover, the evidence no longer applies.
    epoch: u64,
    pool: Pool,
}

/// The passive checks of the services that one source counts.
#[derive(Debug)]
pub struct PassiveChecks {
    source: Source,
    services: BTreeMap<ServiceId, WatchedService>,
}

impl PassiveChecks {
    /// Creates the checks without any exclusion.
    pub fn new(source: Source) -> PassiveChecks {
        PassiveChecks { source, services: BTreeMap::new() }
    }

    /// Returns whether clients arrive so often that the next sample should follow soon.
    pub fn needs_frequent_samples(&self, now: Instant) -> bool {
        self.services.values().any(|service| service.pool.needs_frequent_samples(now))
    }

    /// Judges a sample, and returns the backends that need an extra health check. `usual_check_time` returns how
    /// long a backend's check normally takes.
    pub fn observe(
        &mut self,
        state: &State,
        reading: &Reading,
        usual_check_time: impl Fn(BackendId) -> Duration,
        now: Instant,
    ) -> Vec<(ServiceId, BackendId)> {
        self.follow_state(state, now);
        let mut due = Vec::new();
        for (&service, WatchedService { state, pool, .. }) in &mut self.services {
            let mut failed: HashMap<BackendId, Vec<&Failure>> = HashMap::new();
            for failure in
                reading.failures.iter().filter(|f| f.service == state.config.name && Symptom::of(f).is_some())
            {
                let backend = state.backends.iter().find(|backend| backend.config.name == failure.backend);
                backend.into_iter().for_each(|backend| failed.entry(backend.id).or_default().push(failure));
            }
            due.extend(
                pool.observe((&reading.backends, &failed), &usual_check_time, now)
                    .into_iter()
                    .map(|id| (service, id)),
            );
        }
        due
    }

    /// Records the result of an extra check. `failure` is the reason if it failed.
    pub fn record_check(
        &mut self,
        (service, backend): (ServiceId, BackendId),
        failure: Option<String>,
        now: Instant,
    ) {
        if let Some(watched) = self.services.get_mut(&service) {
            watched.pool.record_check(backend, failure, now);
        }
    }

    /// Returns the backends that are excluded or on trial.
    pub fn exclusions(&self) -> impl Iterator<Item = (&ServiceState, &BackendState, &Exclusion)> {
        self.services.values().flat_map(|WatchedService { state, pool, .. }| {
            let backend = |id: BackendId| state.backends.iter().find(|backend| backend.id == id);
            pool.exclusions().filter_map(move |(id, exclusion)| Some((&**state, backend(id)?, exclusion)))
        })
    }

    /// Returns the backends whose confirmed exclusion has ended since the previous call, with the reason.
    pub fn take_readmitted(&mut self) -> Vec<(BackendId, &'static str)> {
        self.services.values_mut().flat_map(|service| service.pool.take_readmitted()).collect()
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
                    Symptom::Errors if has_http_responses(service) => "got a server error",
                    Symptom::Errors | Symptom::Stalls => "got no response",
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

    /// Returns the warnings about the confirmed exclusion of `backend`, which is named `SERVICE/BACKEND`. They
    /// include the one that its failures would raise if it still got clients.
    pub fn warnings(&self, service: &Service, backend: String, hint: &str) -> Vec<Warning> {
        let of_failures = match *self {
            Cause::WorseThanSiblings { symptom, own, .. }
                if service.mode.is_proxied() && symptom != Symptom::Stalls =>
            {
                let counts_requests = has_http_responses(service) && symptom == Symptom::Errors;
                let subject = Subject::Backend(backend.clone());
                Finding { subject, cause: Default::default(), effect: own, counts_requests }.into_warning()
            }
            _ => None,
        };
        let advice =
            format!("Repair or drain the backend. It returns by itself when it serves clients again.{hint}");
        [Warning::BackendExcluded { backend, evidence: self.describe(service), advice }]
            .into_iter()
            .chain(of_failures)
            .collect()
    }
}

/// Returns whether a service has passive checks. They never apply to a scheduler that ties a client to a backend.
pub fn has_passive_checks(service: &Service) -> bool {
    use Scheduler::{ActiveBackup, SourceIp, SourceIpShared};
    service.passive_checks && !matches!(service.scheduler, ActiveBackup | SourceIp | SourceIpShared)
}

/// Returns whether the backends of a service can be excluded. In the proxy, `maglev` ties each client
/// address to a backend.
fn may_exclude(service: &Service) -> bool {
    has_passive_checks(service) && !(service.mode.is_proxied() && service.scheduler == Scheduler::Maglev)
}

fn pool_settings(service: &ServiceState) -> PoolSettings {
    let config = &service.config;
    // The checks of a service that fails open say nothing. The proxy cannot tell a slow backend from an
    // unreachable one, and neither can a script.
    let is_script_for_proxy = config.mode.is_proxied() && config.health.kind == CheckType::Script;
    let has_usable_check = service.has_health_check() && !service.is_failing_open() && !is_script_for_proxy;
    PoolSettings {
        is_sticky: config.remembers_clients(),
        check_interval: has_usable_check.then(|| Duration::from_millis(config.health.interval_ms.into())),
    }
}
