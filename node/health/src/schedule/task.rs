//! The task that runs one check repeatedly, and passes its results to the backends that share it.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use komainu_proto::domain::CheckType;
use komainu_system::lock;
use rand::RngExt;
use rand::rngs::StdRng;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use super::{
    CheckSubscribers, DeduplicatedCheck, HealthCheckTaskContext, INTERVAL_JITTER_FRACTION,
    MAX_WAIT_FOR_INITIAL_CHECKS, WAIT_BEFORE_RELEASING_CHECK_PERMIT,
};
use crate::backend::CheckedBackend;
use crate::host::CheckedHost;
use crate::local_delay::LocalDelay;
use crate::probe::{CheckResult, Outcome, OverloadSign};

/// A connection is overdue if its second SYN gets no response either. The kernel sends that SYN after 1 s.
const CONNECTION_OVERDUE_AFTER: Duration = Duration::from_millis(1200);

/// Runs one check repeatedly. The task can be aborted at any await, because it counts and reports
/// each result without awaiting.
///
/// All checks that were added together hold a clone of `begins`, and each drops its clone when it
/// first runs.
pub(super) async fn run_check_task(
    common: Arc<HealthCheckTaskContext>,
    check: DeduplicatedCheck,
    subscribers: Arc<CheckSubscribers>,
    first: Duration,
    begins: watch::Sender<()>,
    mut rng: StdRng,
) {
    let interval = Duration::from_millis(check.check_settings.interval_ms.into());
    let mut next = Instant::now() + first;
    let second = random_start_delay(interval, &mut rng);
    let (mut begins, mut first_round) = (Some(begins), None::<watch::Receiver<()>>);
    let mut is_suspect = false;
    // The total time by which checks have started late. It accumulates only while the backend may
    // be changing between up and down. Later checks start early to make up for this delay.
    let mut late = Duration::ZERO;
    let mut local_delay = LocalDelay::new(&check);
    let mut host = CheckedHost::new(&*common.probe, &check);
    loop {
        let due = async {
            if let Some(mut round) = first_round.take() {
                // Wait until the first health checks of all new backends have started. The channel
                // closes at that point. It never carries a value.
                let _ = tokio::time::timeout(MAX_WAIT_FOR_INITIAL_CHECKS, round.changed()).await;
                next = Instant::now() + second;
            }
            tokio::time::sleep_until(next).await;
        };
        tokio::select! {
            () = due => {}
            () = subscribers.immediate_check_trigger.notified() => {}
        }
        let _in_flight = common.in_flight_permits.acquire().await.expect("the semaphore is never closed");
        if !is_suspect {
            tokio::time::sleep_until(common.check_rate_limiter.reserve_start_time()).await;
        }
        let permits = if is_suspect {
            &common.reserved_state_change_check_permits
        } else {
            &common.active_check_permits
        };
        let permit = permits.acquire().await.expect("the semaphore is never closed");
        let is_first = begins.take().map(|begins| first_round = Some(begins.subscribe())).is_some();
        let began = Instant::now();
        let current_check = local_delay.extend_timeout(&check);
        let result = {
            let mut probe = pin!(subscribers.run_check(&host, &current_check));
            let quick_result = local_delay.wait_at_most(WAIT_BEFORE_RELEASING_CHECK_PERMIT, &mut probe).await;
            drop(permit);
            match quick_result {
                Some(result) => result,
                None => local_delay.wait(probe).await,
            }
        };
        let took = began.elapsed();
        let mut result = local_delay.finish_check(result, took);
        if result.outcome == Outcome::Failed && !result.has_host_responded {
            Box::pin(subscribers.add_host_state(&mut result, &host)).await;
        }
        common.passed_check_count.fetch_add(u64::from(result.has_passed()), Ordering::Relaxed);
        let counts = common.should_count_result(&check, &result, began);
        if !is_suspect {
            late = Duration::ZERO;
        }
        late += began.saturating_duration_since(next);
        is_suspect = false;
        // Holding the lock ensures that a backend gets no result after it has been removed.
        for backend in lock(&subscribers.backends).values() {
            is_suspect |= lock(backend).record_result(&result, took, counts, &common.on_health_change);
        }
        let wait = match (is_first, is_suspect) {
            (true, _) => second,
            (false, true) => {
                let sooner = late.min(interval / 2);
                late -= sooner;
                add_jitter(interval, &mut rng) - sooner
            }
            (false, false) => add_jitter(interval, &mut rng),
        };
        if is_suspect {
            // The result contradicts the backend's health state, so the next check is urgent. Do
            // not postpone it until the other new backends have had their first checks.
            first_round = None;
        }
        // Measure the interval from the start of the check, so that slow responses do not reduce
        // the rate.
        next = began + wait;
        if check.check_settings.timeout_exceeds_interval() {
            // A check that outlasts its interval leaves no delay to make up for.
            next = next.max(Instant::now());
        }
        // The first round of checks is urgent, so the ping waits for a later one.
        let may_ping = host.needs_first_ping() && result.has_passed() && !is_first;
        if may_ping && (check.fails_early || subscribers.any(CheckedBackend::needs_host_state)) {
            Box::pin(host.send_first_ping()).await;
        }
    }
}

impl CheckSubscribers {
    /// Runs `check`. An overdue connection is recorded at once, because the timeout may be much longer.
    async fn run_check(&self, host: &CheckedHost<'_>, check: &DeduplicatedCheck) -> CheckResult {
        let settings = &check.check_settings;
        let uses_tcp = settings.kind.is_answered() && settings.kind != CheckType::Dns;
        let connected = Arc::new(Notify::new());
        let mut probe = pin!(host.run_check(check, connected.clone()));
        tokio::select! {
            biased;
            result = &mut probe => result,
            () = self.watch_connection(&connected), if uses_tcp && settings.timeout_exceeds_interval() => probe.await,
        }
    }

    async fn watch_connection(&self, connected: &Notify) {
        if tokio::time::timeout(CONNECTION_OVERDUE_AFTER, connected.notified()).await.is_err() {
            self.set_connection_overdue(true);
            connected.notified().await;
        }
        self.set_connection_overdue(false);
    }

    fn set_connection_overdue(&self, is_overdue: bool) {
        for backend in lock(&self.backends).values() {
            lock(backend).set_connection_overdue(is_overdue);
        }
    }

    fn any(&self, condition: fn(&CheckedBackend) -> bool) -> bool {
        lock(&self.backends).values().any(|backend| condition(&lock(backend)))
    }

    /// Probes the host after a check that got no sign of it, if a backend's connections depend on that.
    async fn add_host_state(&self, result: &mut CheckResult, host: &CheckedHost<'_>) {
        if self.any(CheckedBackend::needs_host_state) {
            result.has_host_responded = host.is_alive().await == Some(true);
        }
        let may_be_overloaded =
            result.overload == Some(OverloadSign::Timeout) && self.any(CheckedBackend::expects_overload);
        if may_be_overloaded && host.responds_to_ping().await {
            result.overload = Some(OverloadSign::NoResponse);
        }
    }
}

/// Returns a random delay between 20% and 100% of `interval`.
fn random_start_delay(interval: Duration, rng: &mut StdRng) -> Duration {
    interval.mul_f64(rng.random_range(0.2..1.0))
}

fn add_jitter(interval: Duration, rng: &mut StdRng) -> Duration {
    interval.mul_f64(rng.random_range(1.0 - INTERVAL_JITTER_FRACTION..=1.0 + INTERVAL_JITTER_FRACTION))
}
