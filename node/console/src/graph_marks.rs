//! Selects the entries of a timeline that the graphs of one service mark.

use komainu_proto::admin::TimelineEntry;
use komainu_proto::domain::{Group, Service};
use komainu_state::State;
use komainu_view::timeline::TimelineKind;

/// Returns the entries that concern `service`, or all entries if it is empty.
pub(super) fn entries_for_service(
    timeline: &[TimelineEntry],
    service: &str,
    state: &State,
) -> Vec<TimelineEntry> {
    let Some(config) = state.service_named(service).map(|found| &found.config) else {
        return timeline.to_vec();
    };
    let concerns = |entry: &&TimelineEntry| match (entry.kind.parse(), entry.revision) {
        // A revision that has left the history may have changed any service.
        (Ok(TimelineKind::Change | TimelineKind::Rollback), Some(revision)) => {
            changes_service(state, revision, service).unwrap_or(true)
        }
        (Ok(TimelineKind::Change | TimelineKind::Rollback), None) => {
            entry.subject.split('/').next() == Some(service)
        }
        // The report of an earlier release has no subjects.
        (Ok(TimelineKind::Move), _) => entry.subject.is_empty() || entry.subject == config.group,
        _ => true,
    };
    timeline.iter().filter(concerns).cloned().collect()
}

/// Returns whether a revision changed a service or its group, or `None` if the history does not say.
fn changes_service(state: &State, revision: u64, name: &str) -> Option<bool> {
    let settings = |revision: u64| -> Option<(Option<&Service>, Option<&Group>)> {
        let document = &state.revision(revision)?.document;
        let service = document.services.iter().find(|service| service.name == name);
        let group = document.groups.iter().find(|group| service.is_some_and(|s| s.group == group.name));
        Some((service, group))
    };
    let before = if revision == 1 { (None, None) } else { settings(revision.checked_sub(1)?)? };
    Some(settings(revision)? != before)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use komainu_proto::domain::{GroupId, ServiceId};
    use komainu_state::ServiceState;

    use super::*;

    #[test]
    fn entries_are_selected_by_their_subject_and_not_by_their_text() {
        let config = Service { name: "to".to_owned(), group: "moved".to_owned(), ..Service::default() };
        let mut state = State::default();
        state.services.push(Arc::new(ServiceState {
            id: ServiceId(1),
            group: GroupId(1),
            config,
            backends: Vec::new(),
            transition: None,
            is_further: false,
            maintenance: None,
            is_verifying: false,
        }));
        let entry = |kind: TimelineKind, subject: &str| TimelineEntry {
            kind: kind.to_string(),
            subject: subject.to_owned(),
            text: "group other moved to lb2".to_owned(),
            ..TimelineEntry::default()
        };
        let timeline = [
            entry(TimelineKind::Move, "other"),
            entry(TimelineKind::Move, "moved"),
            entry(TimelineKind::Change, "shop/to"),
            entry(TimelineKind::Change, "to/be1"),
        ];
        let marked = entries_for_service(&timeline, "to", &state);
        assert_eq!(marked.iter().map(|entry| &entry.subject).collect::<Vec<_>>(), ["moved", "to/be1"]);
    }
}
