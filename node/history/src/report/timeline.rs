//! Adds the timeline to a report, with the details that only the configuration history has.

use komainu_proto::admin::{self, ClientOutage, ReportResponse, TimelineEntry};
use komainu_proto::diagnostics::EventData;
use komainu_proto::domain::Document;
use komainu_state::{Event, State, compare_documents};
use komainu_view::change_summary::summarize;
use komainu_view::timeline::{TimelineKind, build_timeline, outage_entry};

use crate::record::line;

/// Completes the timeline of `report`. `changes` are the events to list, oldest first.
pub(super) fn add_timeline(report: &mut ReportResponse, changes: &[&Event], state: &State) {
    let changes: Vec<admin::Event> = changes.iter().map(|event| describe_change(event, state)).collect();
    let checks: Vec<ClientOutage> = report
        .client_outages
        .extract_if(.., |outage| is_caused_by_changed_check(outage, &changes, state))
        .collect();
    report.timeline.extend(build_timeline(report, &changes));
    let check_entry =
        |outage| TimelineEntry { kind: TimelineKind::Check.to_string(), ..outage_entry(outage, &changes) };
    report.timeline.extend(checks.iter().map(check_entry));
    report.timeline.sort_by_key(|entry| entry.at_unix_ms);
}

/// Converts an event. A change of the configuration names its keys, but no values.
fn describe_change(event: &Event, state: &State) -> admin::Event {
    if let Some(rollback) = event.as_automatic_rollback() {
        return line::event_to_wire(&rollback);
    }
    let mut described = line::event_to_wire(event);
    if let EventData::ConfigurationChanged { revision, action, .. } = &event.data
        && let Some((old, new)) = documents_around(state, *revision)
    {
        let summary = summarize(&compare_documents(old, new));
        described.text = format!("revision {revision}: {action}, {summary}");
    }
    described
}

/// Returns whether a tracked check failed just after it was itself changed. The check is then more
/// likely wrong than the program, so the failure does not count as an outage.
fn is_caused_by_changed_check(outage: &ClientOutage, changes: &[admin::Event], state: &State) -> bool {
    let cause =
        outage_entry(outage, changes).revision.filter(|_| outage.code == "tracked_check_failed_on_owner");
    let Some((old, new)) = cause.and_then(|revision| documents_around(state, revision)) else { return false };
    let group = outage.subject.split(' ').next().unwrap_or_default();
    let [old, new] =
        [old, new].map(|document| document.groups.iter().find(|g| g.name == group).map(|g| &g.track));
    // With `track_required`, the group loses its owner, and that outage is recorded separately.
    old.is_some() && old != new
}

fn documents_around(state: &State, revision: u64) -> Option<(&Document, &Document)> {
    Some((&state.revision_before(revision)?.document, &state.revision(revision)?.document))
}
