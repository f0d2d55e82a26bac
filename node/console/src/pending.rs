//! The banner for a configuration change that awaits confirmation. It reports the health of the
//! changed services.

use std::collections::{HashMap, HashSet};

use askama::Template;
use komainu_admin::api::no_backend;
use komainu_admin::edit;
use komainu_cluster::state::State;
use komainu_proto::admin::{BackendStatus, ServiceStatus, StatusResponse};
use komainu_proto::domain::{AdminState, CheckType, Document, Health, Service};
use komainu_view::render::time;

/// The maximum number of failures that the banner lists.
const MAX_LISTED_FAILURES: usize = 5;
/// A time margin in milliseconds. After a configuration change, the cluster needs this time to
/// start new health checks and replicate their results.
const HEALTH_CHECK_STARTUP_MARGIN_MS: u64 = 2_000;

/// The banner with the countdown and the buttons *Confirm* and *Roll back*.
#[derive(Clone, Debug, Template)]
#[template(path = "pending.html")]
pub(super) struct UnconfirmedChangeBanner {
    pub(super) revision: u64,
    /// The names of the added and changed services.
    pub(super) services: Vec<String>,
    left_ms: u64,
    failures: Vec<String>,
    /// Whether a changed service is still waiting for health check results. This is true while a
    /// backend's health is unknown or may predate the configuration change.
    is_checking: bool,
    /// The CSRF token of a user who may confirm or roll back.
    csrf: Option<String>,
}

impl UnconfirmedChangeBanner {
    /// Returns the change that waits for confirmation, if there is one.
    pub(super) fn from_status(
        status: &StatusResponse,
        state: &State,
        csrf: Option<&str>,
    ) -> Option<UnconfirmedChangeBanner> {
        let pending = state.pending.as_ref()?;
        let timer = status.cluster.as_ref().and_then(|cluster| cluster.pending_confirm.as_ref());
        let left_ms =
            timer.filter(|t| t.revision == pending.revision).map_or(pending.within_ms, |t| t.left_ms);
        let current = state.revision(pending.revision).map(|revision| &revision.document);
        let services =
            current.map(|current| changed_services(&pending.previous, current)).unwrap_or_default();
        let changed =
            || status.services.iter().filter(|service| services.binary_search(&service.name).is_ok());
        let failures = changed().filter_map(|service| {
            describe_missing_backends(state, service)
                .or_else(|| describe_service_failure(status, service, pending.started_ms))
        });
        let failures = failures.take(MAX_LISTED_FAILURES).collect();
        let elapsed_ms = pending.within_ms.saturating_sub(left_ms);
        let is_checking = changed().count() < services.len()
            || current
                .is_some_and(|current| elapsed_ms < failure_detection_time_ms(&pending.previous, current))
            || changed().flat_map(|service| &service.backends).any(|b| b.health == Health::Unknown.to_wire());
        let csrf = csrf.map(str::to_owned);
        Some(UnconfirmedChangeBanner {
            revision: pending.revision,
            services,
            left_ms,
            failures,
            is_checking,
            csrf,
        })
    }

    fn left(&self) -> String {
        time::format_duration(self.left_ms / 1000 * 1000)
    }
}

/// Returns the sorted names of the services that are new, changed, or in a changed group.
fn changed_services(previous: &Document, current: &Document) -> Vec<String> {
    let changed_groups: Vec<&str> = current
        .groups
        .iter()
        .filter(|group| !previous.groups.contains(group))
        .map(|g| g.name.as_str())
        .collect();
    let in_changed_group =
        current.services.iter().filter(|service| changed_groups.contains(&service.group.as_str()));
    let changes = edit::diff_documents(previous, current);
    let changed = edit::changed_services(&changes).into_iter().map(str::to_owned);
    let mut names: Vec<String> =
        changed.chain(in_changed_group.map(|service| service.name.clone())).collect();
    names.sort_unstable();
    names.dedup();
    names
}

/// Returns how long the new or changed health checks need to detect a dead backend. Detection takes
/// `fall` failed checks. Until then, a backend's `up` state may still come from the old health
/// check.
fn failure_detection_time_ms(previous: &Document, current: &Document) -> u64 {
    let previous: HashMap<&str, &Service> = previous.services.iter().map(|s| (s.name.as_str(), s)).collect();
    let checked = current.services.iter().filter(|service| service.health.kind != CheckType::None);
    let changed = checked
        .filter(|new| previous.get(new.name.as_str()).is_none_or(|old| has_changed_health_checks(old, new)));
    let times = changed.map(|service| {
        let check = &service.health;
        // The first check starts at once, and jitter lengthens each interval by up to 10%.
        let intervals_ms = u64::from(check.fall.saturating_sub(1)) * u64::from(check.interval_ms) * 11 / 10;
        intervals_ms + u64::from(check.timeout_ms) + HEALTH_CHECK_STARTUP_MARGIN_MS
    });
    times.max().unwrap_or(0)
}

/// Returns whether a change alters the health check of a service, or the addresses that it checks.
fn has_changed_health_checks(old: &Service, new: &Service) -> bool {
    let uses_proxy_protocol = |s: &Service| s.http.as_ref().is_some_and(|http| http.backend_proxy_protocol);
    let known: HashSet<_> = old.backends.iter().map(|b| (b.all_addresses(), b.port)).collect();
    old.health != new.health
        || old.mode != new.mode
        || old.backend_dns != new.backend_dns
        || uses_proxy_protocol(old) != uses_proxy_protocol(new)
        || new.backends.iter().any(|b| !known.contains(&(b.all_addresses(), b.port)))
}

/// Returns an error message if a service needs backends and has none.
fn describe_missing_backends(state: &State, service: &ServiceStatus) -> Option<String> {
    if !service.backends.is_empty() {
        return None;
    }
    let reason = no_backend::unavailable_reason(state.service_named(&service.name)?)?;
    Some(format!("{} has no available backend: {reason}", service.name))
}

/// Describes why a service is failing after a configuration change. A backend is ignored if it was
/// already down or is expected to be down, like a database replica. Such a backend is reported only
/// if the service has no available backend.
fn describe_service_failure(
    status: &StatusResponse,
    service: &ServiceStatus,
    applied_unix_ms: u64,
) -> Option<String> {
    let name = &service.name;
    let enabled =
        || service.backends.iter().filter(|b| b.admin == AdminState::Enabled.to_wire() && b.weight > 0);
    let is_down = |backend: &&BackendStatus| backend.health == Health::Down.to_wire();
    if !service.backends.is_empty() && enabled().all(|backend| is_down(&backend)) {
        let reason =
            enabled().next().map_or("all backends are disabled, draining or have weight 0", |b| &b.reason);
        return Some(format!("{name} has no available backend: {reason}"));
    }
    let is_new =
        |backend: &&BackendStatus| backend.health_since_unix_ms.is_none_or(|since| since >= applied_unix_ms);
    if let Some(backend) = enabled().filter(is_down).filter(|b| !b.down_is_expected).find(is_new) {
        return Some(format!("{name}/{} went down: {}", backend.name, backend.reason));
    }
    if service.answered == Some(false) {
        return Some(format!("{name} does not respond on its VIP: {}", service.answer));
    }
    let group = status.groups.iter().find(|group| group.name == service.group);
    group.filter(|group| group.owner.is_none()).map(|group| format!("The group {} has no owner.", group.name))
}

#[cfg(test)]
mod tests {
    use komainu_cluster::state::{Change, Command};
    use komainu_config::document;
    use komainu_proto::admin::{ClusterStatus, PendingConfirm};

    use super::*;

    const TEST_CONFIG_TOML: &str = r#"
        [[group]]
        name = "web"
        vips = ["192.0.2.100"]
        [[service]]
        name = "shop"
        group = "web"
        vip = "192.0.2.100"
        port = 80
        mode = "http"
        health = { type = "http", path = "/healthz", interval_ms = 4000 }
        backend = [{ name = "be1", address = "192.0.2.11", port = 8080, weight = 1 }]
    "#;

    /// Applies [`TEST_CONFIG_TOML`], and then applies it again with the text `from` replaced by
    /// `to`. Returns the confirmation banner `elapsed_ms` after the change. The backend is still up
    /// at that time.
    fn banner_after_config_change(from: &str, to: &str, elapsed_ms: u64) -> String {
        const CONFIRM_TIMEOUT_MS: u64 = 120_000;
        let mut state = State::default();
        for (index, text, confirm_within_ms) in [
            (1, TEST_CONFIG_TOML.to_owned(), None),
            (2, TEST_CONFIG_TOML.replace(from, to), Some(CONFIRM_TIMEOUT_MS)),
        ] {
            let document = document::parse("services.toml", &text).unwrap().document;
            let change = Change::Apply { document, if_revision: None, confirm_within_ms };
            state.apply(index, &Command::from_leader(0, change)).unwrap();
        }
        let backend = BackendStatus {
            weight: 1,
            admin: AdminState::Enabled.to_wire(),
            health: Health::Up.to_wire(),
            ..BackendStatus::default()
        };
        let service =
            ServiceStatus { name: "shop".to_owned(), backends: vec![backend], ..ServiceStatus::default() };
        let timer = PendingConfirm {
            revision: state.revision,
            left_ms: CONFIRM_TIMEOUT_MS - elapsed_ms,
            rollback_to: 1,
        };
        let cluster = ClusterStatus { pending_confirm: Some(timer), ..ClusterStatus::default() };
        let status =
            StatusResponse { cluster: Some(cluster), services: vec![service], ..StatusResponse::default() };
        UnconfirmedChangeBanner::from_status(&status, &state, None).unwrap().render().unwrap()
    }

    #[test]
    fn banner_reports_running_checks_until_a_changed_check_can_have_failed() {
        const HEALTH_CHECKS_PENDING_TEXT: &str = "are still running";
        const NO_FAILURES_TEXT: &str = "No changed service is failing.";
        for (from, to, elapsed_ms, expected) in [
            ("/healthz", "/missing", 9_000, HEALTH_CHECKS_PENDING_TEXT),
            ("/healthz", "/missing", 12_000, NO_FAILURES_TEXT),
            ("192.0.2.11", "192.0.2.12", 9_000, HEALTH_CHECKS_PENDING_TEXT),
            ("weight = 1", "weight = 2", 0, NO_FAILURES_TEXT),
        ] {
            let banner = banner_after_config_change(from, to, elapsed_ms);
            assert!(banner.contains(expected), "{to} after {elapsed_ms} ms: {banner}");
        }
    }

    #[test]
    fn only_outages_and_backends_that_failed_after_the_change_count_as_failures() {
        let backend = |health: Health, since: u64| BackendStatus {
            name: "be".to_owned(),
            weight: 1,
            admin: AdminState::Enabled.to_wire(),
            health: health.to_wire(),
            health_since_unix_ms: Some(since),
            reason: "status 500".to_owned(),
            ..BackendStatus::default()
        };
        let replica = BackendStatus { down_is_expected: true, ..backend(Health::Down, 101) };
        for (backends, expected) in [
            (vec![backend(Health::Up, 101), replica], None),
            (vec![backend(Health::Up, 0), backend(Health::Down, 99)], None),
            (vec![backend(Health::Unknown, 100)], None),
            (vec![backend(Health::Up, 0), backend(Health::Down, 101)], Some("web/be went down: status 500")),
            (vec![backend(Health::Down, 99)], Some("web has no available backend: status 500")),
        ] {
            let service = ServiceStatus { name: "web".to_owned(), backends, ..ServiceStatus::default() };
            assert_eq!(
                describe_service_failure(&StatusResponse::default(), &service, 100).as_deref(),
                expected
            );
        }
    }
}
