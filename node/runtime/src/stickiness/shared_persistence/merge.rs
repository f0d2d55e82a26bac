//! Decides which machine a client has when the tables of several services disagree.

use std::collections::HashMap;
use std::net::IpAddr;
use std::time::{Duration, Instant};

/// An entry with less time left is not copied, so that copies cannot keep each other alive.
const MIN_LIFETIME: Duration = Duration::from_millis(500);

/// The machine of each client in one table, and the time at which the entry expires.
pub(super) type Assignments = HashMap<IpAddr, (IpAddr, Instant)>;

/// Follows the tables of one set of services. The latest assignment wins, and the latest expiry.
#[derive(Debug, Default)]
pub(super) struct TableMerger {
    /// The machines that each table has had since the previous round.
    seen: Vec<HashMap<IpAddr, IpAddr>>,
    agreed: Assignments,
}

impl TableMerger {
    /// Returns the entries to write to each table. The first `read_only` tables get none. Of two new
    /// assignments, that of the earlier table wins.
    pub(super) fn merge(
        &mut self,
        tables: &[Assignments],
        read_only: usize,
        now: Instant,
    ) -> Vec<Assignments> {
        self.seen.resize_with(tables.len(), HashMap::new);
        let before = std::mem::take(&mut self.agreed);
        for (table, seen) in tables.iter().zip(&self.seen).rev() {
            for (client, &(machine, expires_at)) in table {
                let first = before.get(client).map_or(machine, |(agreed, _)| *agreed);
                let agreed = self.agreed.entry(*client).or_insert((first, expires_at));
                let is_new = seen.get(client) != Some(&machine);
                *agreed = (if is_new { machine } else { agreed.0 }, agreed.1.max(expires_at));
            }
        }
        let writes = tables.iter().zip(&mut self.seen).enumerate().map(|(index, (table, seen))| {
            let is_outdated = |(client, (machine, expires_at)): &(&IpAddr, &(IpAddr, Instant))| {
                let lifetime = expires_at.saturating_duration_since(now);
                index >= read_only
                    && lifetime >= MIN_LIFETIME
                    && table
                        .get(client)
                        .is_none_or(|(own, until)| own != machine || *until + lifetime / 8 < *expires_at)
            };
            let writes: Assignments = self.agreed.iter().filter(is_outdated).map(|(c, e)| (*c, *e)).collect();
            *seen = table.iter().chain(&writes).map(|(client, (machine, _))| (*client, *machine)).collect();
            writes
        });
        writes.collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn latest_assignment_and_latest_expiry_reach_the_other_table() {
        let (mut merger, now) = (TableMerger::default(), Instant::now());
        let table = |entry: Option<(u8, u64)>| -> Assignments {
            let entry = entry
                .map(|(machine, seconds)| ([10, 0, 0, machine].into(), now + Duration::from_secs(seconds)));
            entry.map(|entry| (IpAddr::from([198, 51, 100, 1]), entry)).into_iter().collect()
        };
        for (tables, read_only, writes) in [
            ([Some((1, 80)), None], 0, [None, Some((1, 80))]),
            ([Some((1, 80)), Some((1, 79))], 0, [None, None]),
            ([Some((1, 40)), Some((1, 80))], 0, [Some((1, 80)), None]),
            // A flow that is still open keeps the old entry fresh, but does not take the client back.
            ([Some((2, 75)), Some((1, 80))], 0, [None, Some((2, 80))]),
            ([Some((2, 80)), Some((3, 80))], 1, [None, None]),
            ([Some((2, 80)), Some((3, 80))], 0, [Some((3, 80)), None]),
            ([Some((3, 0)), None], 0, [None, None]),
        ] {
            let found = merger.merge(&tables.map(table), read_only, now);
            assert_eq!(found, writes.map(table), "{tables:?}");
        }
    }
}
