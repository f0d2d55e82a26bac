//! The history pages: the list of revisions and events, and the changes of one revision.

use std::collections::VecDeque;
use std::ops::RangeBounds;
use std::sync::Arc;
use std::time::Duration;

use askama::Template;
use axum::extract::{Path, State};
use axum::response::Response;
use komainu_admin::api::service::AdminService;
use komainu_admin::api::{errors, password_masking, token_masking};
use komainu_admin::edit;
use komainu_proto::admin::admin_server::Admin;
use komainu_proto::admin::{EventsRequest, ExportRequest, ExportResponse, HistoryRequest};
use komainu_proto::domain;
use komainu_state::{State as ClusterState, compare_documents};
use komainu_view::change_summary::summarize;
use similar::{ChangeTag, TextDiff};
use tokio_stream::StreamExt;
use tonic::Status;

use crate::api::call;
use crate::conflicts::{self, ConflictRow};
use crate::console_state::ConsoleState;
use crate::page::{self, ErrorPage, LoggedInUser, PageLayout, format_time_to_second};

/// The maximum number of events that the page shows, newest first.
const MAX_LISTED_EVENTS: usize = 200;
/// The maximum number of lines of a diff that a page shows.
const MAX_DIFF_LINES: usize = 2000;
/// The time limit for finding a minimal diff. After it, a longer diff is shown.
const DIFF_TIMEOUT: Duration = Duration::from_millis(500);
/// The number of context lines around each change.
const DIFF_CONTEXT_LINES: usize = 3;

#[derive(Template)]
#[template(path = "history.html")]
struct HistoryPage {
    layout: PageLayout,
    conflicts: Vec<ConflictRow>,
    is_admin: bool,
    entries: Vec<RevisionEntry>,
    events: Vec<EventRow>,
}

#[derive(Template)]
#[template(path = "revision.html")]
struct RevisionPage {
    layout: PageLayout,
    entry: RevisionEntry,
    /// The previous revision, if it is still in the history.
    previous_revision: Option<u64>,
    /// The changed settings, one per line.
    diff: Vec<String>,
    lines: Vec<DiffLine>,
    is_active: bool,
}

/// One revision in the history.
#[derive(Clone, Debug)]
pub(super) struct RevisionEntry {
    pub(super) revision: u64,
    pub(super) created_at: String,
    pub(super) author: String,
    /// The operation that created the revision, such as `apply`.
    pub(super) operation: String,
    /// A summary of the changed settings.
    pub(super) summary: String,
}

struct EventRow {
    time: String,
    actor: String,
    subject: String,
    text: String,
}

/// One line of a diff.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct DiffLine {
    /// The CSS class: `add`, `del`, `same` or `gap`.
    pub(super) class: &'static str,
    /// `+`, `-` or a space, so that the diff is readable without colours.
    pub(super) sign: char,
    pub(super) text: String,
}

pub(super) async fn show_page(
    State(site): State<Arc<ConsoleState>>,
    visitor: LoggedInUser,
) -> Result<Response, ErrorPage> {
    let entries = list_revisions(&site, &visitor, ..).await?;
    let request = EventsRequest::default();
    let call = |admin: Arc<AdminService>, request| async move {
        let mut stream = admin.events(request).await?.into_inner();
        let mut newest = VecDeque::new();
        while let Some(event) = stream.next().await {
            newest.push_front(event?);
            newest.truncate(MAX_LISTED_EVENTS);
        }
        Ok(tonic::Response::new(newest))
    };
    let events = site.api.call(visitor.api_caller(), request, call).await?;
    let events = events.into_iter().map(|event| EventRow {
        time: format_time_to_second(event.at_unix_ms),
        actor: event.who,
        subject: event.subject,
        text: if event.why.is_empty() { event.text } else { format!("{}: {}", event.text, event.why) },
    });
    Ok(page::render_html_response(&HistoryPage {
        layout: site.page_layout(&visitor, "history").await,
        conflicts: conflicts::list_rows(&site, &visitor).await?,
        is_admin: visitor.role >= domain::UserRole::Admin,
        entries,
        events: events.collect(),
    }))
}

pub(super) async fn show_revision(
    State(site): State<Arc<ConsoleState>>,
    visitor: LoggedInUser,
    Path(number): Path<String>,
) -> Result<Response, ErrorPage> {
    let state = site.api.replicated_state();
    let Some(revision) = number.parse().ok().and_then(|number| state.revision(number)) else {
        let known: Vec<String> = state.history.iter().map(|known| known.revision.to_string()).collect();
        return Err(errors::not_found("revision", &number, known.iter().map(String::as_str)).into());
    };
    let number = revision.revision;
    let entry = list_revisions(&site, &visitor, number..=number).await?.pop();
    let entry = entry.ok_or_else(|| {
        Status::not_found("This revision is no longer stored in the configuration history.")
    })?;
    let before = state.revision_before(number).map(|before| before.revision);
    let new_text = config_text_for_editor(&site.export_config(&visitor, Some(number)).await?)?;
    let old_text = match before {
        Some(before) => config_text_for_editor(&site.export_config(&visitor, Some(before)).await?)?,
        None => String::new(),
    };
    // The diff shows configuration values, so mask access tokens for users with the `viewer` role.
    let visible = |number: u64| {
        let mut document =
            if number == 0 { domain::Document::default() } else { state.revision(number)?.document.clone() };
        if !visitor.is_operator() {
            token_masking::hide_secrets(&mut document);
        }
        Some(document)
    };
    let old = visible(before.unwrap_or(number.saturating_sub(1)));
    let new = visible(number);
    let changed = old.as_ref().zip(new.as_ref()).map(|(old, new)| compare_documents(old, new));
    let diff = changed.iter().flatten().take(MAX_DIFF_LINES).map(edit::format_difference).collect();
    let lines = diff_texts(old_text, new_text).await;
    let layout = site.page_layout(&visitor, "history").await;
    Ok(page::render_html_response(&RevisionPage {
        layout,
        entry,
        previous_revision: before,
        diff,
        lines,
        is_active: number == state.revision,
    }))
}

/// Returns the revisions whose numbers are in `range`, newest first.
pub(super) async fn list_revisions(
    site: &ConsoleState,
    visitor: &LoggedInUser,
    range: impl RangeBounds<u64>,
) -> Result<Vec<RevisionEntry>, ErrorPage> {
    let mut listed = call!(site, visitor, history, HistoryRequest {}).await?.entries;
    listed.retain(|entry| range.contains(&entry.revision));
    let state = site.api.replicated_state();
    let entry = move |entry: komainu_proto::admin::HistoryEntry| RevisionEntry {
        revision: entry.revision,
        created_at: format_time_to_second(entry.at_unix_ms),
        author: entry.who,
        summary: summarize_revision(&state, entry.revision).unwrap_or_else(|| entry.what.clone()),
        operation: entry.what,
    };
    // Comparing large configurations takes time, and must not block other pages.
    let entries =
        tokio::task::spawn_blocking(move || listed.into_iter().map(entry).collect::<Vec<_>>()).await;
    Ok(entries.map_err(|error| Status::internal(error.to_string()))?)
}

/// Summarises the changes of a revision, or returns `None` if the previous revision is no longer stored.
fn summarize_revision(state: &ClusterState, revision: u64) -> Option<String> {
    let new = &state.revision(revision)?.document;
    let empty = domain::Document::default();
    let old = if revision <= 1 { &empty } else { &state.revision_before(revision)?.document };
    Some(summarize(&compare_documents(old, new)))
}

/// Returns the diff between two texts, with context lines.
pub(super) async fn diff_texts(old: String, new: String) -> Vec<DiffLine> {
    // A long diff takes time, and must not block other pages.
    tokio::task::spawn_blocking(move || compute_diff(&old, &new)).await.unwrap_or_default()
}

fn compute_diff(old: &str, new: &str) -> Vec<DiffLine> {
    let diff = TextDiff::configure().timeout(DIFF_TIMEOUT).diff_lines(old, new);
    let mut lines = Vec::new();
    for (i, group) in diff.grouped_ops(DIFF_CONTEXT_LINES).iter().enumerate() {
        if i > 0 {
            lines.push(DiffLine { class: "gap", sign: ' ', text: "…".to_owned() });
        }
        for change in group.iter().flat_map(|op| diff.iter_changes(op)) {
            if lines.len() >= MAX_DIFF_LINES {
                let text = format!("… only the first {MAX_DIFF_LINES} lines are shown");
                lines.push(DiffLine { class: "gap", sign: ' ', text });
                return lines;
            }
            let (class, sign) = match change.tag() {
                ChangeTag::Equal => ("same", ' '),
                ChangeTag::Insert => ("add", '+'),
                ChangeTag::Delete => ("del", '-'),
            };
            lines.push(DiffLine { class, sign, text: change.value().trim_end_matches('\n').to_owned() });
        }
    }
    lines
}

/// Returns a configuration as TOML for the editor, without defaults and password hashes.
pub(super) fn config_text_for_editor(export: &ExportResponse) -> Result<String, Status> {
    Ok(edit::to_compact_toml(&document_from_export(export)?))
}

fn document_from_export(export: &ExportResponse) -> Result<domain::Document, Status> {
    let mut document = domain::Document::try_from(&export.document.clone().unwrap_or_default())
        .map_err(|error| Status::internal(error.to_string()))?;
    password_masking::hide_passwords(&mut document);
    Ok(document)
}

impl ConsoleState {
    /// Exports the configuration of a revision, by default the active one.
    pub(super) async fn export_config(
        &self,
        visitor: &LoggedInUser,
        revision: Option<u64>,
    ) -> Result<ExportResponse, Status> {
        call!(self, visitor, export, ExportRequest { revision }).await
    }

    /// Returns a revision's number and its configuration for the editor. The configuration omits
    /// password hashes and the backends' administrative states. Applying the configuration
    /// therefore leaves those values unchanged.
    pub(super) async fn editable_config(
        &self,
        visitor: &LoggedInUser,
        revision: Option<u64>,
    ) -> Result<(u64, domain::Document), Status> {
        let export = self.export_config(visitor, revision).await?;
        let mut document = document_from_export(&export)?;
        document.clear_admin_states();
        Ok((export.revision, document))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn diff_shows_changed_lines_with_context() {
        let old: String = (0..20).map(|i| format!("line {i}\n")).collect();
        let new = old.replace("line 9\n", "line nine\n");
        let lines = compute_diff(&old, &new);
        let changed: Vec<(char, &str)> =
            lines.iter().filter(|l| l.class != "same").map(|l| (l.sign, l.text.as_str())).collect();
        assert_eq!(changed, [('-', "line 9"), ('+', "line nine")]);
        assert_eq!(lines.len(), 2 + 2 * DIFF_CONTEXT_LINES);
        assert_eq!(compute_diff(&old, &old), []);
    }
}
