//! Puts the events of the history in order. The log index decides, because the nodes' clocks differ. Only events
//! that are not in the cluster's log are placed by their time.

use komainu_state::timeline::timeline_of_index;
use komainu_state::{Event, State};

/// Sorts `events` by their log index. Removes and returns those of a timeline that has yielded to a lower one,
/// which would otherwise follow all later events.
pub(super) fn sort_and_take_abandoned(events: &mut Vec<Event>, state: &State) -> Vec<Event> {
    events.sort_by_key(|event| event.index);
    events.extract_if(.., |event| is_abandoned(event, state)).collect()
}

fn is_abandoned(event: &Event, state: &State) -> bool {
    let Some(oldest) = state.events.front() else { return false };
    timeline_of_index(event.index) > timeline_of_index(oldest.index)
        && state.events.binary_search_by_key(&event.index, |known| known.index).is_err()
}

/// Inserts `event` after the last one of `events` that is not newer.
pub(super) fn insert_by_time(events: &mut Vec<Event>, event: Event) {
    let earlier = events.iter().rposition(|known| known.wall_ms <= event.wall_ms);
    events.insert(earlier.map_or(0, |position| position + 1), event);
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use komainu_proto::diagnostics::EventData;
    use komainu_state::EventKind;

    use super::*;

    #[test]
    fn events_of_an_abandoned_timeline_are_placed_by_their_time() {
        let event = |index, wall_ms| {
            Event::new(index, wall_ms, "", EventKind::Member, "lb1", EventData::NodeEnabled {})
        };
        let replicated = [event(5, 100), event(6, 300), event(9 << 32, 400)];
        let mut state = State::default();
        state.events = replicated.iter().cloned().map(Arc::new).collect();
        let mut events = [&replicated[..], &[event(1, 10), event(3 << 32, 200)]].concat();
        for abandoned in sort_and_take_abandoned(&mut events, &state) {
            insert_by_time(&mut events, abandoned);
        }
        assert_eq!(events.iter().map(|event| event.wall_ms).collect::<Vec<_>>(), [10, 100, 200, 300, 400]);
    }
}
