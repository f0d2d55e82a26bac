//! Copies parts of the daily files into the traffic history, which lasts for 13 months and which the balancers share.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::Range;

use komainu_state::{AUTOMATIC_CHANGE_AUTHOR, EventKind, State};

use crate::record::line::{self, HistoryLine, TimeSlot, TrafficTotals};
use crate::series::layout::{BlockKey, IMPORT_TABLE, IMPORTED_ORIGIN, JOURNAL, SERVICES};
use crate::series::rollup;
use crate::series::row::{Row, Rows};
use crate::series::store::SeriesStore;

/// The size limit of one day's journal, which is about 500 entries.
const MAX_JOURNAL_BYTES: usize = 128 << 10;

/// Stores the outages, moves and changes among the lines of one day. Outages come first, for the availability.
pub(crate) fn write_journal(store: &mut SeriesStore, own: u64, day_ms: u64, text: &str) {
    let mut outages = BTreeMap::new();
    let mut events = Vec::new();
    for line in line::parse_lines_filtered(text, &(0..0), false) {
        match &line {
            // A later line with the same start extends the outage.
            HistoryLine::Outage(outage) => {
                _ = outages
                    .insert((outage.at_ms, outage.code.clone(), outage.subject.clone()), line.to_text())
            }
            HistoryLine::Event(event)
                if matches!(event.kind, EventKind::Owner | EventKind::Document)
                    || event.actor_and_reason().0 != AUTOMATIC_CHANGE_AUTHOR =>
            {
                events.push(line.to_text())
            }
            _ => {}
        }
    }
    let mut journal = String::new();
    for line in outages.values().chain(&events) {
        if journal.len() + line.len() <= MAX_JOURNAL_BYTES {
            journal += line;
        }
    }
    if !journal.is_empty() {
        // The daily file only grows, so its size tells which version is newer.
        store.write(BlockKey::at(JOURNAL, own, day_ms), text.len() as u64, journal.into_bytes());
    }
}

/// Returns the journals of all balancers for the days that begin in `period`.
pub(crate) fn read_journals(store: &mut SeriesStore, period: Range<u64>) -> Vec<HistoryLine> {
    let mut lines = Vec::new();
    for origin in store.origins() {
        for (key, _) in store.blocks(JOURNAL, origin, period.clone()) {
            lines.extend(line::parse_lines(&String::from_utf8_lossy(&store.read(key).unwrap_or_default())));
        }
    }
    lines
}

/// Imports the traffic that a release up to 0.9.0 has recorded in the lines of one day. Repeating it changes nothing.
pub(crate) fn import_traffic(store: &mut SeriesStore, own: u64, state: &State, text: &str) {
    let mut slots: BTreeMap<u64, TimeSlot> = BTreeMap::new();
    for line in
        text.lines().filter(|line| line.starts_with(line::TRAFFIC_SLOT_PREFIX)).flat_map(line::parse_lines)
    {
        if let HistoryLine::Slot(slot) = line {
            slots.entry(slot.at_ms).or_default().merge(slot);
        }
    }
    let keys: HashMap<&str, &str> =
        state.services.iter().map(|s| (s.config.name.as_str(), s.config.internal_name())).collect();
    let peers = &store.origins() - &BTreeSet::from([own, IMPORTED_ORIGIN]);
    for (at_ms, slot) in slots {
        let key = BlockKey::at(IMPORT_TABLE, IMPORTED_ORIGIN, at_ms);
        // A balancer that was upgraded earlier has recorded this node's traffic since then.
        let has_recorded = |peer: &u64| {
            [SERVICES[0], IMPORT_TABLE]
                .iter()
                .any(|table| !store.blocks(*table, *peer, key.start_ms..key.end_ms()).is_empty())
        };
        if peers.iter().any(has_recorded) {
            continue;
        }
        let mut rows = Rows::new();
        for (name, TrafficTotals(connections, bytes, errors, unavailable_ms)) in slot.services {
            let name = keys.get(name.as_str()).copied().unwrap_or(&name);
            rows.insert(
                name.to_owned(),
                Row { connections, bytes, errors, unavailable_ms, ..Row::default() },
            );
        }
        rollup::write_rows(store, key, slot.sampled_ms, rows);
    }
}
