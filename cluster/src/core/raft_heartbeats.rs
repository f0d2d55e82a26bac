//! Decides which followers the leader sends a Raft heartbeat to.
//!
//! A Raft heartbeat tells a follower who leads and what is committed, and its response restarts a
//! stalled replication. Election timeouts, promises and leases depend only on the heartbeats of
//! [`crate::lease`]. A follower that has stored and applied the whole log therefore learns nothing
//! from a Raft heartbeat, which would wake two threads on each side.

use std::collections::BTreeMap;

/// The number of ticks for which a follower must be up to date before its Raft heartbeats are
/// reduced. A follower that has restarted or tried to campaign learns the leader in this time.
const UP_TO_DATE_TICKS_BEFORE_IDLE: u64 = 25;
/// The number of ticks between two Raft heartbeats to a follower that stays up to date.
const IDLE_INTERVAL_TICKS: u64 = 10;

/// Tracks how long each follower has been up to date.
#[derive(Debug, Default)]
pub(super) struct RaftHeartbeatSchedule {
    /// The ID of each follower's process and its consecutive up-to-date ticks, by Raft id.
    up_to_date_ticks_by_follower: BTreeMap<u64, (u64, u64)>,
}

impl RaftHeartbeatSchedule {
    /// Records a tick, given the Raft id and the process ID of each follower that is up to date.
    pub(super) fn record_tick(&mut self, followers: impl Iterator<Item = (u64, u64)>) {
        let before = std::mem::take(&mut self.up_to_date_ticks_by_follower);
        for (raft_id, instance_id) in followers {
            let same_process = before.get(&raft_id).filter(|(instance, _)| *instance == instance_id);
            let ticks = same_process.map_or(0, |(_, ticks)| *ticks) + 1;
            self.up_to_date_ticks_by_follower.insert(raft_id, (instance_id, ticks));
        }
    }

    /// Returns whether the follower gets a Raft heartbeat in the current tick.
    pub(super) fn is_due(&self, raft_id: u64) -> bool {
        self.up_to_date_ticks_by_follower.get(&raft_id).is_none_or(|&(_, ticks)| {
            ticks <= UP_TO_DATE_TICKS_BEFORE_IDLE || ticks.is_multiple_of(IDLE_INTERVAL_TICKS)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FOLLOWER_RAFT_ID: u64 = 2;

    /// Runs `ticks` ticks and counts the follower's Raft heartbeats. `instance_id` is `None` while
    /// the follower is not up to date.
    fn count_heartbeats(schedule: &mut RaftHeartbeatSchedule, instance_id: Option<u64>, ticks: u64) -> u64 {
        let mut heartbeats = 0;
        for _ in 0..ticks {
            schedule.record_tick(instance_id.map(|id| (FOLLOWER_RAFT_ID, id)).into_iter());
            heartbeats += u64::from(schedule.is_due(FOLLOWER_RAFT_ID));
        }
        heartbeats
    }

    #[test]
    fn only_a_follower_that_stays_up_to_date_gets_fewer_raft_heartbeats() {
        let mut schedule = RaftHeartbeatSchedule::default();
        assert_eq!(count_heartbeats(&mut schedule, None, 100), 100);
        // The follower catches up, falls behind for one tick, and then restarts.
        for (instance_id, falls_behind) in [(7, true), (7, false), (8, false)] {
            assert_eq!(
                count_heartbeats(&mut schedule, Some(instance_id), UP_TO_DATE_TICKS_BEFORE_IDLE),
                UP_TO_DATE_TICKS_BEFORE_IDLE
            );
            assert_eq!(count_heartbeats(&mut schedule, Some(instance_id), 10 * IDLE_INTERVAL_TICKS), 10);
            if falls_behind {
                assert_eq!(count_heartbeats(&mut schedule, None, 1), 1);
            }
        }
    }
}
