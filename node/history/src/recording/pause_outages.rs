//! Detects outages that happened while this node's daemon or machine was paused.
//!
//! A paused owner cannot observe that its leases have expired. After it resumes, it finds a gap
//! between two polls instead. The report shortens or drops the outage if another balancer took over
//! in the meantime.

use std::time::Duration;

use komainu_cluster::{ClusterView, StallStats};
use komainu_proto::diagnostics::Warning;

use crate::record::outages::{MIN_OUTAGE_MS, Outage, POLL_INTERVAL};

/// A snapshot of this node's state, taken at each periodic check for outages.
#[derive(Clone, Debug)]
pub(super) struct Poll {
    unix_ms: u64,
    log_index: u64,
    owned_groups: Vec<String>,
    stalls: StallStats,
}

impl Poll {
    pub(super) fn from_view(view: &ClusterView, unix_ms: u64) -> Poll {
        let is_member = view.raft_id != 0;
        let owned = view.state.groups.iter().filter(|group| is_member && group.owner == Some(view.node.id));
        Poll {
            unix_ms,
            log_index: view.state.index,
            owned_groups: owned.map(|group| group.config.name.clone()).collect(),
            stalls: view.heartbeat_stall_stats,
        }
    }
}

/// Finds pauses in a series of polls.
#[derive(Debug, Default)]
pub(super) struct PauseDetector {
    /// The two latest polls, the older one first.
    recent_polls: [Option<Poll>; 2],
}

impl PauseDetector {
    /// Updates the groups of the latest poll, so that a pause just after a takeover counts too. Once the
    /// next poll is overdue, a change is ignored, because it may have come after the pause.
    pub(super) fn record_ownership(&mut self, change: Poll) {
        if let Some(latest) = &mut self.recent_polls[1]
            && change.unix_ms < latest.unix_ms + POLL_INTERVAL.as_millis() as u64
        {
            (latest.owned_groups, latest.log_index) = (change.owned_groups, change.log_index);
        }
    }

    /// Records the latest periodic snapshot of this node's state, and checks for a pause between
    /// the two previous snapshots. After a pause, returns an outage for each VIP group that this
    /// node owned.
    ///
    /// A gap counts only if the heartbeat thread stalled for as long, because an overloaded runtime
    /// or a step of the wall clock also causes gaps. The check is one poll late, because the first
    /// poll after a pause can run before the heartbeat thread has counted the stall.
    pub(super) fn record_poll(&mut self, poll: Poll) -> Vec<Outage> {
        let stalls = poll.stalls;
        let latest = self.recent_polls[1].clone();
        let [Some(before), Some(after)] = std::mem::replace(&mut self.recent_polls, [latest, Some(poll)])
        else {
            return Vec::new();
        };
        let at_ms = before.unix_ms + POLL_INTERVAL.as_millis() as u64;
        let pause_ms = after.unix_ms.saturating_sub(at_ms);
        let has_stalled = stalls.count > before.stalls.count
            && stalls.longest_duration + POLL_INTERVAL / 2 >= Duration::from_millis(pause_ms);
        if pause_ms < MIN_OUTAGE_MS || !has_stalled {
            return Vec::new();
        }
        let to_outage = |group: String| {
            let warning = Warning::GroupWithoutOwner { group };
            Outage {
                at_ms,
                until_ms: after.unix_ms,
                ongoing: false,
                code: warning.code().to_owned(),
                subject: warning.subject(),
                summary: warning.summary(),
                leader_lost_at: Some(before.log_index),
            }
        };
        before.owned_groups.into_iter().map(to_outage).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn poll(unix_ms: u64, owned_groups: &[&str], stall_s: u64) -> Poll {
        Poll {
            unix_ms,
            log_index: unix_ms,
            owned_groups: owned_groups.iter().map(ToString::to_string).collect(),
            stalls: StallStats { count: stall_s.min(1), longest_duration: Duration::from_secs(stall_s) },
        }
    }

    /// Polls the node's state at 1 s, 2 s, 13 s and 14 s, and returns the detected outages. Only
    /// the last poll reports the stall of `stall_s` seconds.
    fn outages_after_polling_gap(owned_groups: &[&str], stall_s: u64) -> Vec<(u64, u64)> {
        let mut detector = PauseDetector::default();
        let polls = [(1, 0), (2, 0), (13, 0), (14, stall_s)]
            .map(|(second, stall_s)| poll(second * 1000, owned_groups, stall_s));
        let outages = polls.into_iter().flat_map(|poll| detector.record_poll(poll));
        outages.map(|outage| (outage.at_ms, outage.until_ms)).collect()
    }

    #[test]
    fn gap_between_polls_is_an_outage_only_if_the_owner_sent_no_heartbeats() {
        assert_eq!(outages_after_polling_gap(&["web"], 10), [(3000, 13_000)]);
        assert_eq!(outages_after_polling_gap(&["web"], 0), []);
        assert_eq!(outages_after_polling_gap(&["web"], 1), []);
        assert_eq!(outages_after_polling_gap(&[], 10), []);
    }

    #[test]
    fn pause_concerns_the_groups_that_the_node_owned_when_it_began() {
        let mut detector = PauseDetector::default();
        detector.record_poll(poll(2000, &["lost before"], 0));
        detector.record_ownership(poll(2500, &["gained before"], 0));
        detector.record_ownership(poll(12_990, &["gained after"], 10));
        detector.record_poll(poll(13_000, &["gained after"], 10));
        let outages = detector.record_poll(poll(14_000, &["gained after"], 10));
        let found: Vec<_> = outages.iter().map(|o| (o.subject.as_str(), o.leader_lost_at)).collect();
        assert_eq!(found, [("gained before", Some(2500))]);
    }
}
