//! Adds samples to the finest tables, and sums up finished intervals in the coarser ones. Every node does that for
//! every origin, so the last minutes of a balancer that never returns are kept too.

use std::ops::Range;

use super::layout::{BACKENDS, BlockKey, MINUTE_MS, SERVICES, Table};
use super::row::{self, Row, Rows};
use super::store::SeriesStore;

/// An interval is summed up this long after its end, when the other balancers' last blocks have arrived.
const ROLLUP_DELAY_MS: u64 = 15_000;

/// The traffic between two readings of the counters.
#[derive(Clone, Debug, Default)]
pub struct Sample {
    /// A time between the two readings.
    pub at_ms: u64,
    pub duration_ms: u64,
    pub services: Rows,
    pub backends: Rows,
}

/// Adds a sample of the balancer `origin`.
pub fn add_sample(store: &mut SeriesStore, origin: u64, sample: Sample) {
    for (table, mut rows) in [(SERVICES[0], sample.services), (BACKENDS[0], sample.backends)] {
        let key = BlockKey::at(table, origin, sample.at_ms);
        visit_period(store, table, origin, key.start_ms..key.end_ms(), "", &mut |name, row| {
            row::add_row(&mut rows, name, row)
        });
        write_rows(store, key, store.weight(key) + sample.duration_ms, rows);
    }
}

/// Encodes and stores a block.
pub fn write_rows(store: &mut SeriesStore, key: BlockKey, weight: u64, mut rows: Rows) {
    if key.table.interval_ms() <= MINUTE_MS {
        rows.values_mut().for_each(|row| row.reset_peak(key.start_ms));
    }
    store.write(key, weight, row::encode_block(&rows, key.start_ms));
}

/// Brings the sums of all finished intervals up to date.
pub fn roll_up(store: &mut SeriesStore, now_ms: u64) {
    let mut unfinished = Vec::new();
    // Finer tables come first, and a new sum marks its own parent as outdated.
    while let Some(key) = store.outdated.pop_first() {
        let Some(finer) = key.table.finer() else { continue };
        if key.end_ms().saturating_add(ROLLUP_DELAY_MS) > now_ms && store.weight(key) == 0 {
            unfinished.push(key);
            continue;
        }
        let period = key.start_ms..key.end_ms();
        let available: u64 =
            store.blocks(finer, key.origin, period.clone()).iter().map(|(_, weight)| weight).sum();
        if available > store.weight(key) {
            let mut rows = Rows::new();
            let weight = visit_period(store, finer, key.origin, period, "", &mut |name, row| {
                row::add_row(&mut rows, name, row)
            });
            write_rows(store, key, weight, rows);
        }
    }
    store.outdated.extend(unfinished);
}

/// Visits the rows of one origin whose keys begin with `prefix`, and returns the recorded time. It reads the blocks of
/// `table` that lie within `period`, and finer blocks for the rest.
pub fn visit_period(
    store: &mut SeriesStore,
    table: Table,
    origin: u64,
    period: Range<u64>,
    prefix: &str,
    visit: &mut dyn FnMut(&str, &Row),
) -> u64 {
    let mut recorded_ms: u64 = 0;
    let mut gaps: Vec<Range<u64>> = Vec::new();
    let mut covered_until_ms = period.start;
    for (key, weight) in store.blocks(table, origin, period.clone()) {
        if key.end_ms() <= period.end
            && let Some(payload) = store.read(key)
        {
            row::decode_block(&payload, key.start_ms, prefix, &mut *visit);
            recorded_ms = recorded_ms.saturating_add(weight);
            gaps.push(covered_until_ms..key.start_ms);
            covered_until_ms = key.end_ms();
        }
    }
    gaps.push(covered_until_ms..period.end);
    let Some(finer) = table.finer() else { return recorded_ms };
    for gap in gaps.into_iter().filter(|gap| !gap.is_empty()) {
        recorded_ms = recorded_ms.saturating_add(visit_period(store, finer, origin, gap, prefix, visit));
    }
    recorded_ms
}
