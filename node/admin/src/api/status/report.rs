//! Checks the requests for a report and for past events, and passes them to the history.

use std::ops::Range;

use komainu_history::{MAX_INTERVALS, RETENTION_MS};
use komainu_proto::admin::{Event, EventsRequest, ReportRequest, ReportResponse};
use komainu_state::time::unix_time_ms;
use tonic::Status;

use crate::api::context::Context;
use crate::api::errors;

/// Handles `Report`.
///
/// # Errors
/// Fails if the request is invalid, or if the disk does not respond.
pub async fn build_report(context: &Context, request: ReportRequest) -> Result<ReportResponse, Status> {
    let period = clamp_to_retention_period(Some(request.since_unix_ms), request.until_unix_ms)?;
    validate_request(&request)?;
    let history = context.history();
    if !history.is_balancer
        && let Some(report) = history.report_of_balancer(&request).await
    {
        return Ok(report);
    }
    let traffic = history.traffic_report(request.clone(), period.clone()).await.ok_or_else(|| {
        Status::unavailable(
            "failed to read the traffic history in time; check this node's disk, or query another node",
        )
    })?;
    reject_unknown_names(context, &request, &traffic)?;
    if request.dashboard {
        return Ok(traffic);
    }
    let report = history.complete_report(request, period, traffic).await;
    report.map_err(|error| Status::internal(format!("failed to build the report: {error}")))
}

/// Returns whether a request asks for events that may exist only in the history on disk.
pub fn request_needs_history_on_disk(request: &EventsRequest) -> bool {
    request.since_unix_ms.is_some() || request.until_unix_ms.is_some() || request.newest.is_some()
}

/// Returns the events of the requested period, oldest first.
///
/// # Errors
/// Fails if the period is empty.
pub async fn events_in_period(context: &Context, request: &EventsRequest) -> Result<Vec<Event>, Status> {
    let period = clamp_to_retention_period(request.since_unix_ms, request.until_unix_ms)?;
    let newest = request.newest.map(|newest| newest as usize);
    Ok(context.history().events_in_period(period, newest).await)
}

fn validate_request(request: &ReportRequest) -> Result<(), Status> {
    if let Some(count) = request.max_intervals.filter(|count| !(1..=MAX_INTERVALS).contains(count)) {
        return Err(errors::invalid_argument(
            "max_intervals",
            count,
            "is out of range",
            "choose a number from 1 to 10000",
        ));
    }
    match &request.backend {
        Some(backend) if request.service.is_none() => {
            Err(errors::invalid_argument("backend", backend, "needs a service", "name the service too"))
        }
        _ => Ok(()),
    }
}

/// A service or backend that was removed can still be examined in a period in which it existed.
fn reject_unknown_names(
    context: &Context,
    request: &ReportRequest,
    traffic: &ReportResponse,
) -> Result<(), Status> {
    let Some(name) = &request.service else { return Ok(()) };
    let state = context.replicated_state();
    let service = state.service_named(name);
    if service.is_none() && traffic.services.is_empty() {
        return Err(errors::not_found(
            "service",
            name,
            state.per_vip_states_by_service().map(|s| s[0].config.name.as_str()),
        ));
    }
    let known: Vec<&str> =
        service.iter().flat_map(|s| s.configured_backends()).map(|b| b.config.name.as_str()).collect();
    let has_records = traffic.services.iter().any(|service| !service.backends.is_empty());
    match request.backend.as_deref() {
        Some(backend) if !has_records && !known.contains(&backend) => {
            Err(errors::not_found("backend", backend, known.into_iter()))
        }
        _ => Ok(()),
    }
}

/// Clamps a requested period to the retention period, which ends now.
fn clamp_to_retention_period(since_ms: Option<u64>, until_ms: Option<u64>) -> Result<Range<u64>, Status> {
    let now = unix_time_ms();
    // Add 1 ms to include events of the current millisecond.
    let until = until_ms.unwrap_or(u64::MAX).min(now + 1);
    let since = since_ms.unwrap_or(0).max(now.saturating_sub(RETENTION_MS));
    if since < until {
        return Ok(since..until);
    }
    let reason = match since_ms > Some(now) {
        true => "the report period starts in the future",
        false => {
            "the report period must start before `until_unix_ms`, and must not have ended more than 13 \
            months ago"
        }
    };
    Err(errors::invalid_argument(
        "since_unix_ms",
        since_ms.unwrap_or(0),
        reason,
        "choose a period within the last 13 months",
    ))
}
