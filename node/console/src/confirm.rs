//! The page on which a user confirms a configuration change. An unconfirmed change is rolled back
//! automatically.

use std::collections::HashMap;
use std::sync::Arc;

use askama::Template;
use axum::extract::State;
use axum::response::{IntoResponse, Redirect, Response};
use komainu_admin::edit::format_difference;
use komainu_proto::admin::{
    ChangeResponse, ClientTraffic, GroupStatus, ServiceStatus, StatusResponse, TrafficComparison,
};
use komainu_proto::domain::{Document, Mode};
use komainu_state::{ConfigItem, Difference, compare_documents};

use crate::auto_refresh::AutoRefreshFragment;
use crate::console_state::ConsoleState;
use crate::form::FormFields;
use crate::page::{self, ErrorPage, LoggedInUser, PageLayout};
use crate::page_layout::auto_refresh_banner;
use crate::pending::UnconfirmedChangeBanner;
use crate::readiness::{Progress, Readiness, ReadinessFacts};
use crate::service_view;

/// The maximum number of backends of each service that the page shows.
const MAX_LISTED_BACKENDS: usize = 20;
/// The maximum number of changed services that the page describes. Those with problems come first.
const MAX_DESCRIBED_SERVICES: usize = 3;
/// The maximum number of lines of the diff, and of rows of traffic.
const MAX_LISTED_LINES: usize = 5;

/// The banner that is shown after a pending configuration change was confirmed or rolled back.
const NO_PENDING_CHANGE_HTML: &str = "<p class=\"verdict off\" role=\"status\">The change was confirmed or rolled back. \
    See the <a href=\"/history\">history</a>.</p>";

/// The time within which a change must be confirmed, as one of [`ConfirmTimeout::CHOICES`].
#[derive(Clone, Copy, Debug)]
pub(super) struct ConfirmTimeout(usize);

impl ConfirmTimeout {
    /// The form value, the label and the minutes of each choice. The first is the default.
    const CHOICES: [(&'static str, &'static str, Option<u64>); 5] = [
        ("2m", "2 minutes", Some(2)),
        ("10m", "10 minutes", Some(10)),
        ("30m", "30 minutes", Some(30)),
        ("1h", "1 hour", Some(60)),
        ("", "never roll back", None),
    ];

    /// Reads the field `within`. A missing or unknown value selects the default.
    pub(super) fn from_form(fields: &FormFields) -> ConfirmTimeout {
        let chosen = fields.0.get("within").and_then(|value| Self::CHOICES.iter().position(|c| c.0 == value));
        ConfirmTimeout(chosen.unwrap_or(0))
    }

    pub(super) fn as_millis(self) -> Option<u64> {
        Self::CHOICES[self.0].2.map(|minutes| minutes * 60_000)
    }

    /// Returns the value, the label and the selection state of each option.
    pub(super) fn options(self) -> Vec<(&'static str, &'static str, bool)> {
        Self::CHOICES.iter().enumerate().map(|(i, choice)| (choice.0, choice.1, i == self.0)).collect()
    }
}

#[derive(Template)]
#[template(path = "confirm.html")]
struct ConfirmPage {
    layout: PageLayout,
    live_fragment: AutoRefreshFragment,
}

#[derive(Template)]
#[template(path = "confirm_live.html")]
struct PendingChangeFragment {
    pending: Option<UnconfirmedChangeBanner>,
    /// The number and the description of the current revision.
    current: Option<(u64, String)>,
    /// The first lines of the diff. Only an operator gets them, because they may contain secrets.
    diff: Vec<String>,
    more_differences: usize,
    /// The state of the first services that the change adds or edits.
    states: Vec<Readiness>,
    /// The backends of those services.
    services: Vec<service_view::ServiceView>,
    /// The number of further changed services, and how many of them have a problem.
    more_services: (usize, usize),
    traffic: Vec<TrafficRow>,
    /// The new and changed groups with local delivery.
    groups: Vec<GroupStatus>,
    /// Always false, so that the backend tables on the confirmation page show no action buttons.
    is_operator: bool,
}

/// What the clients of one service got before and after the change.
struct TrafficRow {
    service: String,
    before: String,
    after: String,
}

/// Describes traffic, such as `2xx: 90 · 5xx: 4`.
fn describe_traffic(traffic: Option<ClientTraffic>, is_http: bool) -> String {
    let ClientTraffic { served, redirected, client_errors, server_errors, unanswered, .. } =
        traffic.unwrap_or_default();
    let labels = match is_http {
        true => ["2xx", "3xx", "4xx", "5xx", "no reply"],
        false => ["served", "redirected", "denied", "failed", "no visible reply"],
    };
    let counts = labels.into_iter().zip([served, redirected, client_errors, server_errors, unanswered]);
    let parts: Vec<String> =
        counts.filter(|(_, n)| *n > 0).map(|(label, n)| format!("{label}: {n}")).collect();
    if parts.is_empty() { "no traffic".to_owned() } else { parts.join(" · ") }
}

/// Redirects to the confirmation page after a change that must be confirmed, and otherwise to
/// `next`.
pub(super) async fn redirect_after_apply(
    site: &ConsoleState,
    visitor: &LoggedInUser,
    change: &ChangeResponse,
    next: &str,
) -> Response {
    site.api.invalidate_status().await;
    let notice = match (change.applied, change.confirm_within_ms) {
        (true, Some(_)) => return Redirect::to("/confirm").into_response(),
        (true, None) => format!("Revision {} is applied.", change.revision),
        (false, _) => "The configuration is unchanged.".to_owned(),
    };
    site.sessions.set_flash_message(&visitor.session_token, notice);
    Redirect::to(next).into_response()
}

pub(super) async fn show_page(
    State(site): State<Arc<ConsoleState>>,
    visitor: LoggedInUser,
    fields: FormFields,
) -> Result<Response, ErrorPage> {
    let (status, state) = (site.api.status().await?, site.api.replicated_state());
    let pending = UnconfirmedChangeBanner::from_status(&status, &state, visitor.csrf_token_if_operator());
    let compared = status.verdict.iter().flat_map(|verdict| &verdict.services);
    let has_traffic = |compared: &&TrafficComparison| {
        [compared.before, compared.after].iter().flatten().any(|traffic| traffic.total() > 0)
    };
    let traffic = compared.filter(has_traffic).take(MAX_LISTED_LINES).map(|compared| {
        let config = state.service_named(&compared.service).map(|service| &service.config);
        let is_http =
            config.is_some_and(|c| c.mode == Mode::Http && !c.http.iter().any(|h| h.tls_passthrough));
        TrafficRow {
            service: compared.service.clone(),
            before: describe_traffic(compared.before, is_http),
            after: describe_traffic(compared.after, is_http),
        }
    });
    let groups = status.groups.iter().filter(|group| {
        state.pending.as_ref().zip(state.group_named(&group.name)).is_some_and(|(pending, group)| {
            group.config.delivers_to_host_stack() && !pending.previous.groups.contains(&group.config)
        })
    });
    let document: Document = state.pending.as_ref().map(|_| state.document()).unwrap_or_default();
    let differences: Vec<Difference<'_>> =
        state.pending.iter().flat_map(|pending| compare_documents(&pending.previous, &document)).collect();
    let visits = site.visits.latest(&site.api).await;
    let mut changed =
        changed_services(&differences, &status, &ReadinessFacts::new(&status, &state, &visits), &visitor);
    let others = changed.split_off(MAX_DESCRIBED_SERVICES.min(changed.len()));
    let troubled = others.iter().filter(|(_, readiness)| readiness.progress() < Progress::Done).count();
    let lists_backends = |(_, readiness): &&(&ServiceStatus, Readiness)| {
        changed.len() == 1 || readiness.progress() == Progress::Missing
    };
    let services = changed.iter().filter(lists_backends).filter(|(service, _)| !service.backends.is_empty());
    let services =
        services.map(|(service, _)| service_view::ServiceView::new(service, None, MAX_LISTED_BACKENDS));
    let diff = differences.iter().take(if visitor.is_operator() { MAX_LISTED_LINES } else { 0 });
    let live_fragment = PendingChangeFragment {
        pending,
        current: state.revision(state.revision).map(|current| (current.revision, current.how.clone())),
        more_differences: differences.len() - diff.len(),
        diff: diff.map(format_difference).collect(),
        services: services.collect(),
        states: changed.into_iter().map(|(_, readiness)| readiness).collect(),
        more_services: (others.len(), troubled),
        traffic: traffic.collect(),
        groups: groups.cloned().collect(),
        is_operator: false,
    };
    let live_fragment = AutoRefreshFragment::render("/confirm", &[], &live_fragment)?.with_poll_interval(1);
    if let Some(part) = live_fragment.poll_response(&fields) {
        return Ok(part);
    }
    // The auto-refreshing part of this page already shows the pending change's banner.
    let layout = PageLayout { pending_banner: None, ..site.page_layout(&visitor, "confirm").await };
    Ok(page::render_html_response(&ConfirmPage { layout, live_fragment }))
}

/// Returns the services that a change adds or edits, each with its state, worst first.
fn changed_services<'s>(
    differences: &[Difference<'_>],
    status: &'s StatusResponse,
    facts: &ReadinessFacts<'_>,
    visitor: &LoggedInUser,
) -> Vec<(&'s ServiceStatus, Readiness)> {
    let mut is_new_by_name: HashMap<&str, bool> = HashMap::new();
    for difference in differences {
        let item =
            if let Difference::Changed(changed) = difference { changed.new } else { difference.item() };
        if let ConfigItem::Service(service) | ConfigItem::Backend(service, _) = item {
            let is_new = matches!(difference, Difference::Added(ConfigItem::Service(_)));
            *is_new_by_name.entry(&service.name).or_default() |= is_new;
        }
    }
    let changed = status.services.iter().filter_map(|service| {
        let is_new: bool = *is_new_by_name.get(service.name.as_str())?;
        let readiness: Readiness = facts.judge(service, visitor)?;
        Some((service, if is_new { readiness } else { readiness.shortened() }))
    });
    let mut changed: Vec<(&ServiceStatus, Readiness)> = changed.collect();
    changed.sort_by_key(|(_, readiness)| readiness.progress());
    changed
}

/// Refreshes the banner that other pages show while a change waits for confirmation.
pub(super) async fn refresh_banner(
    State(site): State<Arc<ConsoleState>>,
    visitor: LoggedInUser,
    fields: FormFields,
) -> Result<Response, ErrorPage> {
    let part = site
        .pending_banner(&visitor)
        .await
        .unwrap_or_else(|| auto_refresh_banner(NO_PENDING_CHANGE_HTML.to_owned()));
    Ok(part.poll_response(&fields).unwrap_or_else(|| Redirect::to("/confirm").into_response()))
}
