//! Selects the graphs of the site, a service or a backend.

use std::sync::Arc;
use std::time::Duration;

use askama::Template;
use axum::extract::State;
use axum::response::Response;
use komainu_history::{DAY_MS, HOUR_MS, MINUTE_MS};
use komainu_proto::admin::ReportResponse;
use komainu_proto::domain::Mode;
use komainu_state::State as ClusterState;
use komainu_state::time::unix_time_ms;
use komainu_view::traffic::error_count;

use crate::api::call;
use crate::console_state::ConsoleState;
use crate::form::FormFields;
use crate::graph::{Graph, Line, Unit, rate};
use crate::graph_marks::entries_for_service;
use crate::page::{self, LoggedInUser};
use crate::period::ReportPeriod;

/// A page appears without its graphs after this time, so that a slow disk does not keep anyone from draining a backend.
const READ_TIMEOUT: Duration = Duration::from_secs(3);
/// The values of the query parameter `span`, with their labels and lengths.
const SPANS: [(&str, &str, u64); 3] = [
    ("minutes", "Last 10 minutes", 10 * MINUTE_MS),
    ("hour", "Last hour", HOUR_MS),
    ("day", "Last day", DAY_MS),
];

/// The graphs on the page of a service or backend, which refresh automatically.
#[derive(Template)]
#[template(path = "graphs.html")]
pub(super) struct RecentGraphs {
    subject_query: String,
    span: &'static str,
    graphs: Vec<Graph>,
    /// Why there are no graphs.
    problem: String,
}

impl RecentGraphs {
    /// Reads the graphs of one backend, or of the whole service if `backend` is empty.
    pub(super) async fn read(
        site: &ConsoleState,
        visitor: &LoggedInUser,
        service: &str,
        backend: &str,
        span: &str,
    ) -> RecentGraphs {
        let (span, _, length_ms) = SPANS.into_iter().find(|(name, ..)| *name == span).unwrap_or(SPANS[1]);
        let until_ms = unix_time_ms();
        let period =
            ReportPeriod { service, backend, since_ms: until_ms.saturating_sub(length_ms), until_ms };
        let (graphs, problem) =
            match tokio::time::timeout(READ_TIMEOUT, call!(site, visitor, report, period.to_request())).await
            {
                Ok(Ok(report)) => (draw_graphs(&report, period, &site.api.replicated_state()), String::new()),
                Ok(Err(error)) => (Vec::new(), error.message().to_owned()),
                Err(_) => (Vec::new(), "The traffic history is slow to respond.".to_owned()),
            };
        RecentGraphs { subject_query: period.subject_query(), span, graphs, problem }
    }

    /// Returns the name and the label of each span, and whether it is selected.
    fn spans(&self) -> [(&'static str, &'static str, bool); 3] {
        SPANS.map(|(name, label, _)| (name, label, name == self.span))
    }
}

/// Returns only the graphs, for a page that refreshes them.
pub(super) async fn show_graphs(
    State(site): State<Arc<ConsoleState>>,
    visitor: LoggedInUser,
    fields: FormFields,
) -> Response {
    let graphs =
        RecentGraphs::read(&site, &visitor, fields.get("service"), fields.get("backend"), fields.get("span"))
            .await;
    page::render_html_response(&graphs)
}

/// Returns the graphs that have a meaning for the subject of `period`.
pub(super) fn draw_graphs(
    report: &ReportResponse,
    period: ReportPeriod<'_>,
    state: &ClusterState,
) -> Vec<Graph> {
    let backends = report
        .services
        .first()
        .filter(|_| !period.service.is_empty())
        .map_or(&[][..], |service| &service.backends);
    let intervals = match backends.first() {
        _ if period.backend.is_empty() => &report.intervals[..],
        backend => backend.map_or(&[][..], |backend| &backend.intervals),
    };
    let [new_title, error_title, open_title] =
        match state.service_named(period.service).map(|service| service.config.mode) {
            Some(Mode::Http) => ["Requests", "Error responses (5xx)", "Requests in progress"],
            Some(_) => ["New connections", "Failed connections", "Open connections"],
            None => ["Requests and connections", "Errors", "Open requests and connections"],
        };
    let times = vec![
        Line::new("median", intervals, |i| Some(i.response_times?.median_us as f64)),
        Line::new("95th percentile", intervals, |i| Some(i.response_times?.p95_us as f64)),
    ];
    let compared = backends.iter().filter(|_| backends.len() > 1);
    let by_backend = compared
        .map(|b| Line::new(&b.backend, &b.intervals, |i| Some(i.response_times?.peak_us as f64)))
        .collect();
    // A graph that is not essential is left out while all of its values are 0.
    let all: [(&str, Unit, bool, Vec<Line>); 7] = [
        ("Response time", Unit::Microseconds, false, times),
        ("Peak p95 by backend", Unit::Microseconds, false, by_backend),
        (new_title, Unit::PerSecond, true, vec![Line::new("", intervals, |i| rate(i, i.connections))]),
        (
            error_title,
            Unit::PerSecond,
            period.backend.is_empty(),
            vec![Line::new("", intervals, |i| rate(i, error_count(i)))],
        ),
        (open_title, Unit::Count, true, vec![Line::new("", intervals, |i| Some(i.open as f64))]),
        (
            "Traffic",
            Unit::BitsPerSecond,
            true,
            vec![Line::new("", intervals, |i| rate(i, i.bytes.saturating_mul(8)))],
        ),
        ("Queue", Unit::Count, false, vec![Line::new("", intervals, |i| Some(i.queued as f64))]),
    ];
    let timeline = entries_for_service(&report.timeline, period.service, state);
    let shown = all
        .into_iter()
        .filter(|(_, _, is_essential, lines)| *is_essential || !lines.iter().all(Line::is_zero));
    shown
        .map(|(title, unit, _, lines)| {
            Graph::new(title, unit, &lines, &period.range(), &timeline, &period.subject_query())
        })
        .collect()
}
