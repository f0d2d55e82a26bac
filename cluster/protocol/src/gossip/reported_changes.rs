//! Remembers the changes that other nodes have and the leader may lack, whatever their timeline.

use std::collections::BTreeMap;
use std::time::Duration;

use komainu_proto::domain::NodeId;
use komainu_state::ChangeId;
use komainu_state::time::Instant;

use super::Gossip;
use super::heartbeat::Heartbeat;
use super::limits::MAX_PEERS;

/// A report counts for this long, plus the longest election timeout.
const REPORT_LIFETIME: Duration = Duration::from_secs(1);

/// Each node's change, with the times of its first and its latest report.
#[derive(Debug, Default)]
pub(crate) struct ReportedChanges(BTreeMap<NodeId, (ChangeId, Instant, Instant)>);

impl ReportedChanges {
    /// Records a heartbeat. A report is not withdrawn by a heartbeat without one, because a rejoining
    /// node has none for a moment.
    pub(crate) fn observe_heartbeat(&mut self, beat: &Heartbeat, now: Instant) {
        let Some(change) = beat.voting.as_ref().and_then(|report| report.change_that_leader_may_lack) else {
            return;
        };
        let earlier = self.0.remove(&beat.from.node()).filter(|(known, ..)| *known == change);
        if self.0.len() < MAX_PEERS {
            self.0.insert(beat.from.node(), (change, earlier.map_or(now, |(_, since, _)| since), now));
        }
    }
}

impl Gossip {
    /// Returns the changes that reachable nodes report, each with the time of its first report.
    pub(crate) fn reported_changes(&self) -> impl Iterator<Item = (NodeId, ChangeId, Instant)> + '_ {
        let lifetime = REPORT_LIFETIME + self.timing.max_election_timeout;
        let recent = self
            .reported_changes
            .0
            .iter()
            .filter(move |(_, (.., at))| self.now.duration_since(*at) < lifetime);
        recent.map(|(node, (change, since, _))| (*node, *change, *since))
    }
}
