//! Judges from a peer's heartbeats whether that peer could take part in a quorum.
//!
//! A heartbeat proves only that its sender runs. A voter must also hear the other nodes, write to its
//! disk and receive the log. Nothing here is part of the [safety argument](super): a wrong judgement
//! only makes the leader propose a change of voters that was not needed.

use std::time::Duration;

use komainu_state::time::Instant;

use super::heartbeat::Heartbeat;

/// A peer is deaf if it has echoed no heartbeat for this long, plus three heartbeat intervals and the
/// round trip.
const DEAFNESS_TIMEOUT: Duration = Duration::from_secs(1);
/// A peer does not replicate if it lacks an entry that this node has had for this long.
const MAX_REPLICATION_LAG: Duration = Duration::from_secs(5);
/// The round trip is the shortest one in this and the previous window, so that stalls do not count.
const ROUND_TRIP_WINDOW: Duration = Duration::from_millis(500);

/// The reason why a node cannot take part in a quorum.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VoteObstacle {
    /// No heartbeats arrive from the node.
    Unreachable,
    /// The node sends heartbeats, but does not receive this node's.
    Deaf,
    /// The node's disk rejects writes or does not complete them.
    CannotWrite,
    /// The node does not receive or apply new log entries.
    NotReplicating,
}

impl VoteObstacle {
    /// Returns whether the obstacle may lie on the path between two nodes only.
    pub fn is_lack_of_contact(self) -> bool {
        matches!(self, VoteObstacle::Unreachable | VoteObstacle::Deaf)
    }
}

/// This node's judgement of a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Attendance {
    /// Why the peer cannot take part in a quorum with this node.
    pub obstacle: Option<VoteObstacle>,
    /// How long the peer has had no obstacle.
    pub present_for: Duration,
    /// How long the peer has had an obstacle. Lack of contact counts only while no other member is in
    /// contact with the peer.
    pub absent_for: Duration,
    /// How long the peer has been shutting down.
    pub stopping_for: Option<Duration>,
    /// The send time of this node's newest heartbeat that the peer has received.
    pub answered_at: Option<Instant>,
    /// The round trip to the peer, once it has been measured.
    pub round_trip: Option<Duration>,
    /// Whether the peer's acknowledgements arrive too late to renew a lease.
    pub is_too_far: bool,
}

/// The evidence from one peer's heartbeats.
#[derive(Debug, Default)]
pub(crate) struct Contact {
    /// The send time of this node's newest heartbeat that the peer has received.
    answered_at: Option<Instant>,
    /// The shortest round trips of the previous and the current window.
    round_trips: [Option<Duration>; 2],
    window_started_at: Instant,
    /// The index that the peer must apply to catch up, and since when it has lacked that entry.
    lag: Option<(u64, Instant)>,
    cannot_write: bool,
    stopping_since: Option<Instant>,
    /// The latest times at which the peer was known to be present and absent.
    present_at: Instant,
    absent_at: Instant,
}

impl Contact {
    /// Records a heartbeat. `instance_id` is that of this node, and `expected_index` is the log index
    /// that the peer should apply.
    pub(crate) fn observe_heartbeat(
        &mut self,
        beat: &Heartbeat,
        (instance_id, expected_index): (u64, u64),
        is_first_in_a_row: bool,
        now: Instant,
    ) {
        let known = beat.receiver_process_and_store_ids.map(|known| (known.instance_id, known.last_sent_at));
        let acked = beat.ack.map(|ack| (ack.instance_id, ack.sent_at));
        let stamp = beat.leader_contact_deadline.map(|c| (c.instance_id, c.receiver_heartbeat_sent_at));
        let own = |echo: Option<(u64, Instant)>| echo.filter(|e| e.0 == instance_id).map(|e| e.1);
        self.answered_at = self.answered_at.max(own(known)).max(own(acked)).max(own(stamp));
        if let Some((sent_at, report)) = own(known).zip(beat.voting.as_ref()) {
            self.record_round_trip(now.duration_since(sent_at).saturating_sub(report.echo_delay), now);
        }
        self.cannot_write = beat.voting.as_ref().is_some_and(|report| report.cannot_write);
        self.stopping_since = beat.stepping_down.then(|| self.stopping_since.unwrap_or(now));
        let earlier = self.lag.filter(|(index, _)| beat.applied_index < (*index).min(expected_index));
        self.lag = earlier
            .filter(|_| !is_first_in_a_row)
            .or((beat.applied_index < expected_index).then_some((expected_index, now)));
        let is_present = self.obstacle(beat.timing.heartbeat_interval, now).is_none();
        if is_present {
            self.present_at = now;
        }
        if !is_present || is_first_in_a_row {
            self.absent_at = now;
        }
    }

    /// Records that another member is in contact with this peer, while this node is not.
    pub(crate) fn record_indirect_contact(&mut self, now: Instant) {
        self.present_at = now;
    }

    fn record_round_trip(&mut self, sample: Duration, now: Instant) {
        if now.duration_since(self.window_started_at) >= ROUND_TRIP_WINDOW {
            (self.round_trips, self.window_started_at) = ([self.round_trips[1], None], now);
        }
        self.round_trips[1] = Some(self.round_trips[1].map_or(sample, |shortest| shortest.min(sample)));
    }

    fn round_trip(&self) -> Option<Duration> {
        self.round_trips[0].zip(self.round_trips[1]).map(|(previous, current)| previous.min(current))
    }

    /// Returns the obstacle of a peer whose heartbeats arrive.
    pub(crate) fn obstacle(&self, interval: Duration, now: Instant) -> Option<VoteObstacle> {
        let timeout = DEAFNESS_TIMEOUT + interval * 3 + self.round_trip().unwrap_or_default();
        if self.answered_at.is_none_or(|at| now.duration_since(at) >= timeout) {
            Some(VoteObstacle::Deaf)
        } else if self.cannot_write {
            Some(VoteObstacle::CannotWrite)
        } else {
            let is_lagging = self.lag.is_some_and(|(_, at)| now.duration_since(at) >= MAX_REPLICATION_LAG);
            is_lagging.then_some(VoteObstacle::NotReplicating)
        }
    }

    /// Returns the judgement for a peer with this `obstacle`. This process began at `started_at`.
    pub(crate) fn attendance(
        &self,
        obstacle: Option<VoteObstacle>,
        max_round_trip: Duration,
        started_at: Instant,
        now: Instant,
    ) -> Attendance {
        let (present_for, absent_for) = match obstacle {
            None => (now.duration_since(self.absent_at), Duration::ZERO),
            Some(_) => (Duration::ZERO, now.duration_since(self.present_at.max(started_at))),
        };
        let round_trip =
            self.round_trip().filter(|_| !obstacle.is_some_and(VoteObstacle::is_lack_of_contact));
        let is_too_far = round_trip.is_some_and(|time| time > max_round_trip);
        let (stopping_for, answered_at) =
            (self.stopping_since.map(|at| now.duration_since(at)), self.answered_at);
        Attendance { obstacle, present_for, absent_for, stopping_for, answered_at, round_trip, is_too_far }
    }
}
