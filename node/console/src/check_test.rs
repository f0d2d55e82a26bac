//! The *Test* button: runs a service's health check once and shows each backend's response.
//!
//! A test probes the applied backends, or the backends that an operator has typed into a form. Its
//! results do not affect their health state. It builds and runs its checks with the same functions
//! as the trial health checks of `komainu apply`.

use std::borrow::Cow;
use std::collections::HashSet;
use std::sync::Arc;
use std::time::Instant;

use askama::Template;
use axum::extract::State;
use axum::response::Response;
use komainu_admin::api::errors;
use komainu_admin::edit::describe_check;
use komainu_health::probe::{CheckResult, NetworkProber, Outcome};
use komainu_health::schedule::{CheckTarget, HealthChecker};
use komainu_proto::domain::{Document, Service};
use komainu_runtime::backends::health_targets::check_target;
use komainu_state::api::HealthObservation;
use komainu_state::{ServiceState, State as ClusterState};
use tokio::runtime::Handle;
use tonic::Status;

use crate::console_state::ConsoleState;
use crate::page::{self, ErrorPage, LoggedInUser, PageLayout};
use crate::posted_form::PostedForm;

/// The maximum number of backend addresses that one run of the *Test* button probes.
const MAX_TESTED_BACKENDS: usize = 16;
/// The maximum timeout of a manual health check test, in milliseconds. A longer configured timeout
/// is reduced to this value.
const MAX_CHECK_TIMEOUT_MS: u32 = 5_000;

/// The result of one health check.
#[derive(Debug)]
pub(super) struct CheckOutcome {
    pub(super) backend: String,
    pub(super) address: String,
    /// The CSS class of the label that shows whether the check passed.
    pub(super) class: &'static str,
    pub(super) verdict: &'static str,
    pub(super) response: String,
    pub(super) duration_ms: u128,
}

#[derive(Template)]
#[template(path = "check_test.html")]
struct HealthCheckTestPage {
    layout: PageLayout,
    service: String,
    backend: String,
    check: String,
    check_outcomes: Vec<CheckOutcome>,
}

/// Tests the backend that the form names, or the backends of the service if it names none.
pub(super) async fn submit_health_check_test(
    State(site): State<Arc<ConsoleState>>,
    posted: PostedForm,
) -> Result<Response, ErrorPage> {
    let (service, backend) =
        (posted.fields.get("service").to_owned(), posted.fields.get("backend").to_owned());
    let only = Some(backend.as_str()).filter(|name| !name.is_empty());
    let check_outcomes = run_health_check_on_backends(&site, &posted.user, &service, only, None).await?;
    let state = site.api.replicated_state();
    let check = state.service_named(&service).map(|s| describe_check(&s.config.health)).unwrap_or_default();
    let layout = site.page_layout(&posted.user, "service").await;
    Ok(page::render_html_response(&HealthCheckTestPage { layout, service, backend, check, check_outcomes }))
}

/// Runs a service's health check from this node. It tests either one backend or the first
/// [`MAX_TESTED_BACKENDS`] backends. `edited` is a validated configuration, with the name that the
/// service has in it. It replaces the service's settings and backends. `service` is empty for a
/// service that has not been applied yet.
///
/// # Errors
/// The user may not apply `edited`, the service or backend does not exist, the DNS name of a backend
/// cannot be resolved, or another test is running.
pub(super) async fn run_health_check_on_backends(
    site: &ConsoleState,
    visitor: &LoggedInUser,
    service: &str,
    backend: Option<&str>,
    edited: Option<(&Document, &str)>,
) -> Result<Vec<CheckOutcome>, Status> {
    if !visitor.is_operator() {
        return Err(Status::permission_denied("Testing a health check needs the role operator."));
    }
    let state = site.api.replicated_state();
    let names = state.services.iter().map(|s| s.config.name.as_str());
    if edited.is_none() && state.service_named(service).is_none() {
        return Err(errors::not_found("service", service, names));
    }
    let busy = |_| Status::unavailable("Another health check test is running. Try again in a few seconds.");
    let _permit = site.health_check_test_semaphore.try_acquire().map_err(busy)?;

    let mut authorized = None;
    if let Some((document, name)) = edited {
        let document = site.api.authorize_trial(visitor.api_caller(), document.into()).await?;
        authorized = document.services.into_iter().find(|service| service.name == name);
    }
    let targets = check_targets(&state, service, backend, authorized.as_ref());
    if targets.is_empty() {
        let service = edited.map_or(service, |(_, name)| name);
        let missing = if backend.is_some() { "no such backend" } else { "no backends" };
        return Err(Status::not_found(format!("The service {service} has {missing} to test.")));
    }
    let checker = health_checker(site).await?;
    let mut running = tokio::task::JoinSet::new();
    for (backend, target) in targets {
        let checker = checker.clone();
        running.spawn(async move {
            let started = Instant::now();
            let result = checker.check_once(&target).await;
            let result = result.unwrap_or_else(|| CheckResult::passed("not checked"));
            let (class, verdict) = match result.outcome {
                Outcome::Passed => ("good", "passed"),
                Outcome::Failed => ("bad", "failed"),
                Outcome::Inconclusive => ("warn", "inconclusive"),
            };
            CheckOutcome {
                backend,
                address: target.address.to_string(),
                class,
                verdict,
                response: result.reason,
                duration_ms: started.elapsed().as_millis(),
            }
        });
    }
    let mut outcomes = running.join_all().await;
    outcomes.sort_by(|a, b| a.backend.cmp(&b.backend));
    Ok(outcomes)
}

/// Returns the backends to test, each with its name and health check target. The list covers every
/// VIP of the service.
fn check_targets(
    state: &ClusterState,
    service: &str,
    backend: Option<&str>,
    edited: Option<&Service>,
) -> Vec<(String, CheckTarget)> {
    let configs: Vec<Service> = match (edited, state.service_named(service)) {
        (Some(edited), Some(applied)) => {
            add_discovered_backends(edited, applied).split_by_vip().map(Cow::into_owned).collect()
        }
        (Some(new), None) => new.split_by_vip().map(Cow::into_owned).collect(),
        (None, _) => {
            let at_vips = state.services.iter().filter(|s| s.config.name == service);
            let with_backends = at_vips.map(|applied| Service {
                backends: applied.configured_backends().map(|b| b.config.clone()).collect(),
                ..applied.config.clone()
            });
            with_backends.collect()
        }
    };
    let mut targets = Vec::new();
    for mut config in configs {
        config.health.timeout_ms = config.health.timeout_ms.min(MAX_CHECK_TIMEOUT_MS);
        let chosen = config.backends.iter().filter(|b| backend.is_none_or(|name| name == b.name));
        let chosen = chosen.take(MAX_TESTED_BACKENDS - targets.len());
        targets.extend(chosen.map(|b| (b.name.clone(), check_target(&config, b))));
    }
    targets
}

/// Completes an edited service for a health check test. The form lacks the DNS-discovered
/// backends, so they are copied from `applied`. New and changed backends come first, because
/// only [`MAX_TESTED_BACKENDS`] backends are tested.
fn add_discovered_backends(edited: &Service, applied: &ServiceState) -> Service {
    let mut service = edited.clone();
    let known: HashSet<_> =
        applied.configured_backends().map(|b| (b.config.address, b.config.port)).collect();
    service.backends.sort_by_key(|b| known.contains(&(b.address, b.port)));
    if service.backend_dns == applied.config.backend_dns {
        let discovered = applied.configured_backends().filter(|b| b.discovery.is_some());
        service.backends.extend(discovered.map(|b| b.config.clone()));
    }
    service
}

/// Returns this node's health checker. A witness has none, so it gets a temporary one.
async fn health_checker(site: &ConsoleState) -> Result<Arc<HealthChecker>, Status> {
    if let Some(balancer) = &site.api.context().balancer {
        return Ok(balancer.health_checker.clone());
    }
    // Create the health check prober on a blocking thread, because it reads the system's CA
    // certificates from disk.
    let probe =
        tokio::task::spawn_blocking(NetworkProber::new).await.map_err(|e| Status::internal(e.to_string()))?;
    let probe = Arc::new(probe.with_script_dir(site.config.health_script_dir.clone()));
    let ignore_health = Arc::new(|_: &str, _: HealthObservation| {});
    Ok(Arc::new(HealthChecker::new(Handle::current(), probe, ignore_health, 0)))
}

#[cfg(test)]
mod tests {
    use komainu_config::document;
    use komainu_proto::domain::{Backend, Http};
    use komainu_state::{Change, Command};

    use super::*;

    #[test]
    fn edited_settings_and_backends_are_tested() {
        let text = r#"
            [[group]]
            name = "web"
            vips = ["192.0.2.100"]
            [[service]]
            name = "a"
            group = "web"
            vip = "192.0.2.100"
            port = 80
            mode = "http"
            health = { type = "redis", password = "opensesame" }
            backend = [{ name = "be1", address = "192.0.2.11", port = 8080 }]
        "#;
        let document = document::parse("services.toml", text).unwrap().document;
        let mut edited = document.services[0].clone();
        let applied = check_target(&edited, &edited.backends[0]);
        let mut state = ClusterState::default();
        let change = Change::Apply { document, if_revision: None, confirm_within_ms: None };
        state.apply(1, &Command::from_leader(0, change)).unwrap();
        assert_eq!(check_targets(&state, "a", None, None), [("be1".to_owned(), applied.clone())]);
        assert!(check_targets(&state, "a", Some("be2"), None).is_empty());

        edited.http = Some(Http { backend_proxy_protocol: true, ..Http::default() });
        edited.health.timeout_ms = 60_000;
        let mut expected = CheckTarget { proxy_protocol: true, ..applied };
        expected.check_settings.timeout_ms = MAX_CHECK_TIMEOUT_MS;
        assert_eq!(check_targets(&state, "a", Some("be1"), Some(&edited)), [("be1".to_owned(), expected)]);

        let be1 = edited.backends[0].clone();
        edited.backends.push(Backend { name: "be2".to_owned(), port: 81, ..be1 });
        let tested = |edited: &Service| -> Vec<String> {
            check_targets(&state, "a", None, Some(edited))
                .iter()
                .map(|(_, t)| t.address.to_string())
                .collect()
        };
        assert_eq!(tested(&edited), ["192.0.2.11:81", "192.0.2.11:8080"]);
        edited.backends.remove(0);
        assert_eq!(tested(&edited), ["192.0.2.11:81"]);
    }
}
