//! Warns about a group that keeps moving because its owners go silent.

use std::collections::BTreeMap;

use komainu_proto::diagnostics::Warning;
use komainu_state::State;

/// The period in which moves are counted. The text of the warning names it.
const PERIOD_MS: u64 = 600_000;
/// A backup pauses each of two balancers once, so two moves are no sign of a fault.
const MIN_MOVES: u64 = 3;

/// Returns a warning for each group that has moved too often in the period before `now_ms`.
pub(super) fn warnings(state: &State, now_ms: u64) -> Vec<Warning> {
    let recent = state.events.iter().rev().take_while(|event| now_ms.abs_diff(event.wall_ms) < PERIOD_MS);
    let mut moves_by_group: BTreeMap<&str, u64> = BTreeMap::new();
    for event in recent.filter(|event| event.is_takeover_from_silent_owner()) {
        *moves_by_group.entry(&event.subject).or_default() += 1;
    }
    moves_by_group.retain(|group, moves| *moves >= MIN_MOVES && state.group_named(group).is_some());
    let warning = |(group, moves): (&str, u64)| Warning::RepeatedFailovers { group: group.to_owned(), moves };
    moves_by_group.into_iter().map(warning).collect()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use komainu_proto::diagnostics::EventData;
    use komainu_proto::diagnostics::testing::assert_raised_and_cleared;
    use komainu_proto::domain::{Document, Group};
    use komainu_state::{Change, Command, Event, EventKind};

    use super::*;

    /// Returns a state in which the group `web` has moved once a minute, for each of the `reasons`.
    fn state_after_moves(reasons: &[&str]) -> State {
        let group = Group { name: "web".to_owned(), vips: vec![[192, 0, 2, 100].into()], ..Group::default() };
        let document = Document { groups: vec![group], services: Vec::new() };
        let apply = Change::Apply { document, if_revision: None, confirm_within_ms: None };
        let mut state = State::default();
        state.apply(1, &Command::from_leader(0, apply)).unwrap();
        for (minute, reason) in (1..).zip(reasons) {
            let who = format!("{}: {reason}", komainu_state::AUTOMATIC_CHANGE_AUTHOR);
            let data = EventData::GroupAssigned { node: "lb1".to_owned(), epoch: minute };
            state.events.push_back(Arc::new(Event::new(
                minute + 1,
                minute * 60_000,
                &who,
                EventKind::Owner,
                "web",
                data,
            )));
        }
        state
    }

    #[test]
    fn third_move_from_a_silent_owner_raises_the_warning_for_ten_minutes() {
        let state =
            state_after_moves(&["lb1 is unreachable", "lb1 is in standalone mode", "lb1 is unreachable"]);
        assert_raised_and_cleared("repeated_failovers", warnings(&state, 659_999), warnings(&state, 660_000));
    }

    #[test]
    fn maintenance_and_a_backup_of_both_balancers_raise_no_warning() {
        let reasons = [
            "lb1 is unreachable",
            "lb2 is unreachable",
            "switchover to lb2",
            "lb2 was stopped",
            "lb1 is drained",
            "lb1 is preferred",
        ];
        assert_eq!(warnings(&state_after_moves(&reasons), 400_000), []);
    }
}
