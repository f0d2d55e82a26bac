//! Decides from this node's own health checks whether it can reach a service's backends.
//!
//! The nodes run their checks at different times. So when a backend fails for all of them, or
//! flaps, one node sees it first. The results "reachable" and "unreachable" therefore both need
//! [`MIN_CONSECUTIVE_CHECK_RESULTS`] equal checks in a row. They span more than a check interval, so
//! every other node has seen the same event at least once by then, and none appears to be clearly
//! better. If timeouts delay the checks, a connection that stays overdue for such a span has the same effect.

use std::time::Duration;

use komainu_cluster::ClusterView;
use komainu_health::schedule::{CheckResultStreak, HealthChecker};
use komainu_http::proxy::servers::ServiceAndBackendNameSet;
use komainu_proto::domain::{AdminState, BackendId, Health, HealthCheck};
use komainu_state::{BackendState, ServiceState};

/// The number of consecutive equal results that decide whether a backend is reachable.
const MIN_CONSECUTIVE_CHECK_RESULTS: u32 = 3;
/// A backend counts as locally failing after `fall` plus this many failed health checks. If the
/// backend fails for all balancers, the margin gives the owner time to mark it down.
const FAILED_CHECKS_BEYOND_FALL: u32 = 2;

/// Whether a node reaches at least one backend of a service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum BackendReachability {
    Reachable,
    Uncertain,
    Unreachable,
}

/// Returns whether this node can reach the backends of a service. A service without health checks
/// or enabled backends counts as reachable.
pub(super) fn service_reachability(
    service: &ServiceState,
    streak: impl Fn(BackendId) -> Option<CheckResultStreak>,
) -> BackendReachability {
    if !service.has_health_check() {
        return BackendReachability::Reachable;
    }
    let used =
        service.configured_backends().filter(|b| b.admin == AdminState::Enabled && b.config.weight > 0);
    reachability_from_check_streaks(used.map(|b| streak(b.id).unwrap_or_default()), &service.config.health)
}

/// Returns the backends that fail this node's health checks although the owner considers them up.
/// Only `all_active` groups are examined.
pub(super) fn find_locally_failing_backends(
    view: &ClusterView,
    checker: &HealthChecker,
) -> ServiceAndBackendNameSet {
    let failing = services_checked_by_another_node(view).flat_map(|service| {
        let backends = service.configured_backends().filter(|b| fails_only_here(service, b, checker));
        backends.map(|b| (service.config.name.clone(), b.config.name.clone()))
    });
    failing.collect()
}

/// Returns those of [`find_locally_failing_backends`] whose new connections the data path can give to
/// another backend. If a service has no other backend, the checks may be blocked although the clients are not.
pub(crate) fn find_backends_to_avoid(view: &ClusterView, checker: &HealthChecker) -> Vec<BackendId> {
    let mut avoided = Vec::new();
    for service in services_checked_by_another_node(view).filter(|s| !s.config.mode.is_proxied()) {
        let (failing, others): (Vec<_>, Vec<_>) =
            service.configured_backends().partition(|b| fails_only_here(service, b, checker));
        let is_reachable = |b: &BackendState| {
            checker.result_streak(b.id).is_some_and(|streak| streak.consecutive_passes > 0)
        };
        if !failing.is_empty() && others.iter().any(|b| is_reachable(b) && service.weight(b) > 0) {
            avoided.extend(failing.iter().map(|b| b.id));
        }
    }
    avoided
}

/// Returns the services of the `all_active` groups whose owner is another node.
fn services_checked_by_another_node(view: &ClusterView) -> impl Iterator<Item = &ServiceState> {
    let groups = view.state.groups.iter().filter(|g| g.config.all_active && g.owner != Some(view.node.id));
    let services = groups.flat_map(|group| view.state.services.iter().filter(|s| s.group == group.id));
    services.map(|service| &**service).filter(|service| service.has_health_check())
}

fn fails_only_here(service: &ServiceState, backend: &BackendState, checker: &HealthChecker) -> bool {
    let limit = service.config.health.fall.saturating_add(FAILED_CHECKS_BEYOND_FALL);
    backend.admin == AdminState::Enabled
        && backend.config.weight > 0
        && backend.health == Health::Up
        && checker.result_streak(backend.id).is_some_and(|streak| streak.consecutive_failures >= limit)
}

/// Returns the number of passes that make a backend reachable again. They must outlast a timeout,
/// because another node may still be waiting for a check that began before the backend recovered.
fn passes_after_failure(check: &HealthCheck) -> u32 {
    let intervals_per_timeout = check.timeout_ms.div_ceil(check.interval_ms.max(1));
    MIN_CONSECUTIVE_CHECK_RESULTS + intervals_per_timeout.saturating_sub(1)
}

/// Returns whether a backend has failed for so long that every other node would have noticed a shared fault.
fn keeps_failing(streak: CheckResultStreak, check: &HealthCheck) -> bool {
    let needed_failures = check.fall.max(MIN_CONSECUTIVE_CHECK_RESULTS);
    if streak.consecutive_failures >= needed_failures {
        return true;
    }
    // A long timeout is meant for a slow backend. It must not keep a group on a node that is cut off.
    let interval = Duration::from_millis(check.interval_ms.into());
    // This time ends halfway between the last two failures that a short timeout would give.
    let needed_silence = interval * (needed_failures - 2) + interval / 2;
    streak.consecutive_failures > 0
        && streak.connection_overdue_since.is_some_and(|since| since.elapsed() >= needed_silence)
}

fn reachability_from_check_streaks(
    streaks: impl Iterator<Item = CheckResultStreak>,
    check: &HealthCheck,
) -> BackendReachability {
    let mut path = None;
    for streak in streaks {
        let needed_passes = if streak.has_ever_failed { passes_after_failure(check) } else { 1 };
        if streak.consecutive_passes >= needed_passes && streak.connection_overdue_since.is_none() {
            return BackendReachability::Reachable;
        }
        let is_broken = keeps_failing(streak, check) && path != Some(BackendReachability::Uncertain);
        path =
            Some(if is_broken { BackendReachability::Unreachable } else { BackendReachability::Uncertain });
    }
    path.unwrap_or(BackendReachability::Reachable)
}

#[cfg(test)]
mod tests {
    use super::BackendReachability::{Reachable, Uncertain, Unreachable};
    use super::*;

    fn parse_check_result_streak(results: &str) -> CheckResultStreak {
        let trailing = |result| results.chars().rev().take_while(|c| *c == result).count() as u32;
        CheckResultStreak {
            consecutive_passes: trailing('+'),
            consecutive_failures: trailing('-'),
            has_ever_failed: results.contains('-'),
            connection_overdue_since: None,
        }
    }

    #[tokio::test(start_paused = true)]
    async fn overdue_connection_makes_a_backend_uncertain_and_then_unreachable() {
        for (results, fall, silence_ms, expected) in [
            ("+-", 3, 1400, Uncertain),
            ("+-", 3, 1500, Unreachable),
            ("+-", 1, 1400, Uncertain),
            ("+-", 5, 3400, Uncertain),
            ("+-", 5, 3500, Unreachable),
            ("+++", 3, 0, Uncertain),
            ("+++", 3, 5000, Uncertain),
        ] {
            let check = HealthCheck { fall, ..HealthCheck::default() };
            let mut streak = parse_check_result_streak(results);
            streak.connection_overdue_since = Some(tokio::time::Instant::now());
            tokio::time::advance(Duration::from_millis(silence_ms)).await;
            let found = reachability_from_check_streaks(std::iter::once(streak), &check);
            assert_eq!(found, expected, "{results}, fall {fall}, silence {silence_ms}");
        }
    }

    #[test]
    fn recovery_must_outlast_a_long_timeout() {
        let check = HealthCheck { timeout_ms: 3000, ..HealthCheck::default() };
        for (results, expected) in [("---++++", Uncertain), ("---+++++", Reachable)] {
            let streaks = std::iter::once(parse_check_result_streak(results));
            assert_eq!(reachability_from_check_streaks(streaks, &check), expected);
        }
    }

    #[test]
    fn backends_are_unreachable_only_if_all_of_them_keep_failing() {
        for (backends, fall, expected) in [
            (&[][..], 3, Reachable),
            (&[""], 3, Uncertain),
            (&["+"], 3, Reachable),
            (&["+++-"], 1, Uncertain),
            (&["+---"], 1, Unreachable),
            (&["+---"], 4, Uncertain),
            (&["---++"], 3, Uncertain),
            (&["---+++"], 3, Reachable),
            (&["---", "+++"], 3, Reachable),
            (&["+--", "---"], 3, Uncertain),
            (&["---", "---"], 3, Unreachable),
        ] {
            let check = HealthCheck { fall, timeout_ms: 1000, ..HealthCheck::default() };
            assert_eq!(
                reachability_from_check_streaks(
                    backends.iter().map(|b| parse_check_result_streak(b)),
                    &check
                ),
                expected,
                "{backends:?}"
            );
        }
    }
}
