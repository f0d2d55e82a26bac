//! Passes on the check results that were held back.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use komainu_cluster::ClusterHandle;
use komainu_health::schedule::{CheckResultStreak, HealthChecker};
use komainu_proto::domain::{BackendId, Health};
use komainu_state::ServiceState;
use komainu_system::lock;

use super::{FailOpenGate, HeldResults};

/// The interval at which held results are examined.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Reports the held results for as long as the node runs.
pub async fn release_held_results(
    gate: Arc<FailOpenGate>,
    checker: Arc<HealthChecker>,
    cluster: ClusterHandle,
) {
    loop {
        // The checker calls `hold` under its own locks, so it must not be asked under this one.
        let held = lock(&gate.held).clone();
        if held.is_empty() {
            gate.has_results.notified().await;
            continue;
        }
        let (state, now) = (cluster.current_cluster_view().state.clone(), Instant::now());
        let streak = |id| checker.result_streak(id).unwrap_or_default();
        let waiting =
            state.services.iter().filter(|s| s.config.fail_open && must_wait(s, &held, streak, now));
        let waiting: HashSet<BackendId> = waiting.flat_map(|s| s.backends.iter().map(|b| b.id)).collect();
        {
            let mut current = lock(&gate.held);
            let released = current.extract_if(.., |id, _| held.contains_key(id) && !waiting.contains(id));
            let released: Vec<_> = released.map(|(_, (_, result))| result).collect();
            if !released.is_empty() {
                cluster.report_health_check_results(released);
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns whether the held results of a service must wait, because its other backends may be about to
/// change in the same way.
fn must_wait(
    service: &ServiceState,
    held: &HeldResults,
    streak: impl Fn(BackendId) -> CheckResultStreak,
    now: Instant,
) -> bool {
    let check = &service.config.health;
    let is_recovering = service.is_failing_open();
    let (from, to, threshold) = match is_recovering {
        true => (Health::Down, Health::Up, check.rise),
        false => (Health::Up, Health::Down, check.fall),
    };
    let changed_at = |id| held.get(&id).filter(|(_, result)| result.health == to).map(|(at, _)| *at);
    let affected = || service.backends_in_service().filter(|b| b.health == from);
    let Some(first_change_at) = affected().filter_map(|b| changed_at(b.id)).min() else { return false };
    let round = Duration::from_millis(u64::from(check.interval_ms) * 11 / 10 + u64::from(check.timeout_ms));
    let waited = now.duration_since(first_change_at);
    // With a threshold of 1, the others may not have been checked since the change.
    let may_follow = |of: CheckResultStreak| {
        (if is_recovering { of.consecutive_passes } else { of.consecutive_failures }) > 0
            || threshold == 1 && waited < round
    };
    let mut others =
        affected().filter(|b| changed_at(b.id).is_none()).map(|b| may_follow(streak(b.id))).peekable();
    waited < round * threshold
        && others.peek().is_some()
        && if is_recovering { others.any(|follows| follows) } else { others.all(|follows| follows) }
}
