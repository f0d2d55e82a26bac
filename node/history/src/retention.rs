//! Decides which files of the history are old enough to be deleted, without trusting the clock.
//!
//! Each file covers one period, such as a day, and periods are numbered from the Unix epoch. The files confirm the
//! clock's time if there is one for every period of the retention before it. A clock that has jumped leaves a gap,
//! which closes only when the retention has really passed.

use std::collections::BTreeSet;

/// A node that was stopped leaves gaps too. It keeps this many times the usual number of files beyond the retention.
const UNCONFIRMED_FILES_FACTOR: usize = 3;

/// Returns the periods whose files can be deleted. `retained` is the number of periods that the retention needs
/// before the `current` one.
pub(crate) fn expired_periods(stored: &BTreeSet<u64>, current: u64, retained: u64) -> Vec<u64> {
    // One more file is kept, because a jump into the next period leaves no gap.
    let first_kept = current.saturating_sub(retained + 1);
    let is_clock_confirmed = (first_kept..current).all(|period| stored.contains(&period));
    let usual_count = retained as usize + 2;
    let spared = if is_clock_confirmed { 0 } else { UNCONFIRMED_FILES_FACTOR * usual_count };
    stored.range(..first_kept).rev().skip(spared).copied().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const RETAINED: u64 = 14;
    const TODAY: u64 = 20_000;

    /// Writes a file and deletes the expired ones on each of the clock's days.
    fn run(stored: &mut BTreeSet<u64>, days: impl IntoIterator<Item = u64>) {
        for day in days {
            stored.insert(day);
            for expired in expired_periods(stored, day, RETAINED) {
                stored.remove(&expired);
            }
        }
    }

    fn has_retention_until(stored: &BTreeSet<u64>, day: u64) -> bool {
        (day - RETAINED..=day).all(|day| stored.contains(&day))
    }

    #[test]
    fn no_jump_of_the_clock_deletes_a_retained_file() {
        let mut stored = BTreeSet::new();
        run(&mut stored, TODAY - 100..=TODAY);
        for day in (0..40).map(|offset| TODAY - 20 + offset).chain([0, TODAY + 4000]) {
            let mut stored = stored.clone();
            run(&mut stored, [day, TODAY]);
            assert!(has_retention_until(&stored, TODAY), "a jump to day {day}");
        }
        run(&mut stored, (1..=20).map(|jump| TODAY + 16 * jump));
        assert!(has_retention_until(&stored, TODAY), "one jump after the other");
    }

    #[test]
    fn clock_that_stays_wrong_deletes_only_what_has_really_expired() {
        for start in [TODAY + 400, 0] {
            let mut stored = BTreeSet::new();
            run(&mut stored, TODAY - 100..=TODAY);
            run(&mut stored, start..start + RETAINED);
            assert!(has_retention_until(&stored, TODAY));
            run(&mut stored, start + RETAINED..start + 100);
            assert!(stored.len() <= 2 * (RETAINED as usize + 2), "{stored:?}");
            run(&mut stored, (TODAY + 100..=TODAY + 200).chain([TODAY + 700]));
            assert!(has_retention_until(&stored, TODAY + 200), "the clock was right for a while");
        }
    }

    #[test]
    fn retention_ends_with_and_without_gaps() {
        let mut stored = BTreeSet::new();
        run(&mut stored, (0..500).map(|day| TODAY + 2 * day));
        assert_eq!(stored.len(), 48 + 8);
        run(&mut stored, TODAY + 1000..TODAY + 1016);
        assert_eq!(stored, (TODAY + 1000..TODAY + 1016).collect());
    }
}
