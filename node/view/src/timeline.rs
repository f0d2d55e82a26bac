//! Merges the changes, outages and moves of a report into one timeline.

use komainu_proto::admin::{ClientOutage, Event, ReportResponse, TimelineEntry};

use crate::render::format_count;
use crate::render::report::merge_ownership_periods;
use crate::render::time::format_duration;

/// An outage is linked to a change that was made at most this long before it.
const MAX_CAUSE_DELAY_MS: u64 = 120_000;
/// The maximum number of entries. The newest are kept.
const MAX_ENTRIES: usize = 1000;

komainu_proto::words! {
    /// The kind of an entry in the timeline.
    TimelineKind, "kind of timeline entry" {
        /// An operator changed something, or a change was confirmed.
        Change = "change",
        /// The cluster rolled a change back.
        Rollback = "rollback",
        /// Clients were not served.
        Outage = "outage",
        /// A changed tracked check failed, which does not show that clients were affected.
        Check = "check",
        /// A group got another owner.
        Move = "move",
        /// The passive health checks of a balancer excluded a backend.
        Exclusion = "exclusion",
    }
}

/// Returns the timeline of a report, oldest first. `changes` are the events to list, including
/// automatic rollbacks.
pub fn build_timeline(report: &ReportResponse, changes: &[Event]) -> Vec<TimelineEntry> {
    let listed = changes.iter().filter(|event| event.code != "confirmation_pending");
    let mut entries: Vec<TimelineEntry> = listed.map(change_entry).collect();
    entries.extend(report.client_outages.iter().map(|outage| outage_entry(outage, changes)));
    for pair in merge_ownership_periods(&report.owners).windows(2) {
        let (from, to) = (&pair[0], &pair[1]);
        if from.group == to.group && !to.owner.is_empty() {
            let origin = if from.owner.is_empty() { String::new() } else { format!(" from {}", from.owner) };
            let why = if to.why.is_empty() { String::new() } else { format!(": {}", to.why) };
            entries.push(TimelineEntry {
                at_unix_ms: to.from_unix_ms,
                kind: TimelineKind::Move.to_string(),
                text: format!("group {} moved{origin} to {}{why}", to.group, to.owner),
                subject: to.group.clone(),
                ..TimelineEntry::default()
            });
        }
    }
    entries.sort_by_key(|entry| entry.at_unix_ms);
    entries.split_off(entries.len().saturating_sub(MAX_ENTRIES))
}

/// Returns the entry of an outage, linked to the configuration change that preceded it.
pub fn outage_entry(outage: &ClientOutage, changes: &[Event]) -> TimelineEntry {
    let mut earlier = changes.iter().rev().filter(|event| event.at_unix_ms <= outage.from_unix_ms);
    let cause = earlier
        .find(|event| event.code == "configuration_changed")
        .filter(|event| outage.from_unix_ms - event.at_unix_ms <= MAX_CAUSE_DELAY_MS);
    TimelineEntry {
        at_unix_ms: outage.from_unix_ms,
        kind: TimelineKind::Outage.to_string(),
        text: outage.summary.clone(),
        until_unix_ms: outage.until_unix_ms,
        revision: cause.and_then(revision_of),
        after_change_ms: cause.map(|event| outage.from_unix_ms - event.at_unix_ms),
        ..TimelineEntry::default()
    }
}

/// Describes the length of an outage, such as `for 12 s`. It is empty for other entries.
pub fn describe_duration(entry: &TimelineEntry) -> String {
    match (entry.kind.parse(), entry.until_unix_ms) {
        (_, Some(until)) => format!("for {}", format_duration(until.saturating_sub(entry.at_unix_ms))),
        (Ok(TimelineKind::Outage | TimelineKind::Check | TimelineKind::Exclusion), None) => {
            "ongoing".to_owned()
        }
        _ => String::new(),
    }
}

/// Counts the problems that only the timeline records, such as `2 automatic rollbacks`.
pub fn summarize_timeline(timeline: &[TimelineEntry]) -> impl Iterator<Item = String> {
    let problems =
        [(TimelineKind::Rollback, "automatic rollback"), (TimelineKind::Exclusion, "backend exclusion")];
    problems.into_iter().filter_map(|(kind, noun)| {
        let count = timeline.iter().filter(|entry| entry.kind == kind.as_str()).count();
        (count > 0).then(|| format_count(count as u64, noun))
    })
}

fn change_entry(event: &Event) -> TimelineEntry {
    let kind =
        if event.code == "revision_rolled_back" { TimelineKind::Rollback } else { TimelineKind::Change };
    let subject = if event.subject.is_empty() { String::new() } else { format!("{}: ", event.subject) };
    let why = if event.why.is_empty() { String::new() } else { format!(": {}", event.why) };
    TimelineEntry {
        at_unix_ms: event.at_unix_ms,
        kind: kind.to_string(),
        text: format!("{subject}{}{why}", event.text),
        who: event.who.clone(),
        subject: event.subject.clone(),
        revision: revision_of(event),
        ..TimelineEntry::default()
    }
}

fn revision_of(event: &Event) -> Option<u64> {
    event.details.iter().find(|detail| detail.name == "revision")?.number
}

#[cfg(test)]
mod tests {
    use komainu_proto::admin::Ownership;
    use komainu_proto::diagnostics::EventData;

    use super::*;

    #[test]
    fn timeline_is_in_order_and_links_only_outages_that_follow_a_change_closely() {
        let event = |seconds: u64, data: EventData| Event {
            at_unix_ms: seconds * 1000,
            code: data.code().to_owned(),
            details: data.wire_details(),
            ..Event::default()
        };
        let outage = |seconds: u64| ClientOutage { from_unix_ms: seconds * 1000, ..ClientOutage::default() };
        let owner = |name: &str, seconds: u64| Ownership {
            owner: name.to_owned(),
            from_unix_ms: seconds * 1000,
            ..Ownership::default()
        };
        let report = ReportResponse {
            client_outages: vec![outage(5), outage(14), outage(500)],
            owners: vec![owner("lb1", 0), owner("lb2", 501)],
            ..ReportResponse::default()
        };
        let changes = [
            event(10, EventData::ConfigurationChanged { revision: 24, action: "apply".into(), changes: 1 }),
            event(10, EventData::ConfirmationPending { revision: 24, seconds: 10 }),
            event(20, EventData::RevisionRolledBack { revision: 24, reason: String::new() }),
        ];
        let timeline = build_timeline(&report, &changes);
        let found: Vec<_> =
            timeline.iter().map(|e| (e.kind.as_str(), e.revision, e.after_change_ms)).collect();
        let expected = [
            ("outage", None, None),
            ("change", Some(24), None),
            ("outage", Some(24), Some(4000)),
            ("rollback", Some(24), None),
            ("outage", None, None),
            ("move", None, None),
        ];
        assert_eq!(found, expected);
    }
}
