//! Decides when a cluster in which nothing happens may send fewer heartbeats.
//!
//! ```text
//!           every member has been settled         a follower that serves no group
//!           for 15 intervals                      receives the leader's heartbeat
//!   full ─────────────────────────────────▶ quiet ─────────────────────────────────▶ resting
//!     ▲                                       │                                         │
//!     └───────────────────────────────────────┴─────────────────────────────────────────┘
//!          a status changes, a heartbeat is late, or a peer is no longer settled
//! ```
//!
//! A *quiet* node does not wake its Raft thread in every interval. A *resting* node also has no
//! timer of its own: it replies to the leader's heartbeats, and writes to the other resting nodes
//! only every [`RESTING_PEER_INTERVAL`]. In between, the leader's heartbeats confirm that those nodes
//! are alive. The leader, and every follower that serves a group, send and receive a heartbeat per
//! peer and interval at every pace.
//!
//! The pace is no part of the [safety argument](super), because it only leaves out heartbeats. Every
//! member must agree to it ([`Heartbeat::is_settled`]), which release 0.6.0 never does.

use std::time::Duration;

use komainu_state::time::Instant;
use komainu_state::timing::Timing;

use super::heartbeat::Heartbeat;
use super::limits::peer_unreachable_timeout;
use super::peers::{PeerTable, ReceivedHeartbeat};
use crate::raft::RaftId;

/// Releases with this replication format or a later one can lower their pace.
pub(crate) const FIRST_FORMAT_WITH_PACING: u8 = 8;
/// A node is settled after this many heartbeat intervals without a disturbance. A changed status is
/// repeated that often, and a node that is throttled every 100 ms keeps the full pace.
const SETTLING_INTERVALS: u32 = 15;
/// The interval between the heartbeats of two resting nodes. They show that the direct path works.
const RESTING_PEER_INTERVAL: Duration = Duration::from_millis(250);

/// How many heartbeats and wake-ups a node leaves out. See the [module documentation](self).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Pace {
    Full,
    Quiet,
    Resting,
}

/// This node's pace, and the history that determines it.
#[derive(Debug)]
pub(crate) struct Pacing {
    timing: Timing,
    pub(crate) pace: Pace,
    disturbed_at: Instant,
    /// The latest time at which the cluster was known to be quiet.
    pub(crate) last_quiet_at: Instant,
    /// The first heartbeat that carried this node's present status.
    own_status: Option<Heartbeat>,
}

impl Pacing {
    pub(crate) fn new(timing: Timing, now: Instant) -> Pacing {
        Pacing {
            timing,
            pace: Pace::Full,
            disturbed_at: now,
            last_quiet_at: Instant::default(),
            own_status: None,
        }
    }

    /// Returns the age at which a heartbeat or its acknowledgement counts as lost.
    pub(crate) fn late_after(&self) -> Duration {
        self.timing.heartbeat_interval * 3 / 2
    }

    /// Restarts the time that this node needs to settle.
    pub(crate) fn record_disturbance(&mut self, now: Instant) {
        self.disturbed_at = now;
    }

    /// Returns whether this node has been undisturbed for long enough to agree to a lower pace.
    pub(crate) fn is_settled(&self, now: Instant) -> bool {
        now.duration_since(self.disturbed_at) >= self.timing.heartbeat_interval * SETTLING_INTERVALS
    }

    /// Records the status in one of this node's heartbeats, and returns whether it has changed.
    pub(crate) fn record_own_status(&mut self, beat: &Heartbeat) -> bool {
        let has_changed = !self.own_status.as_ref().is_some_and(|known| has_same_status(known, beat));
        if has_changed {
            self.own_status = Some(beat.clone());
        }
        has_changed
    }

    /// Returns whether this node has told its peers that it serves a group.
    pub(crate) fn is_serving(&self) -> bool {
        self.own_status.as_ref().is_some_and(serves_a_group)
    }

    /// Returns whether the members are exactly the voters, and all of them are alive and have applied
    /// the log up to `applied`. No other node may be sending heartbeats.
    pub(crate) fn is_cluster_complete(
        &self,
        peers: &PeerTable,
        voters: &[RaftId],
        (me, applied): (RaftId, u64),
        now: Instant,
    ) -> bool {
        let mut present = 1;
        for peer in peers.iter().filter(|p| p.is_alive(now, peer_unreachable_timeout(&self.timing))) {
            let is_in_step = |received: &ReceivedHeartbeat| {
                voters.contains(&received.heartbeat.from)
                    && received.heartbeat.applied_index == applied
                    && self.has_direct_path(received, now)
            };
            if !peer.last_heartbeat.as_ref().is_some_and(is_in_step) {
                return false;
            }
            present += 1;
        }
        voters.contains(&me) && voters.len() == present && peers.member_count() == present
    }

    /// Handles the leader's statement that every member has acknowledged its previous heartbeat. The
    /// statement replaces the heartbeats that resting nodes do not send to each other.
    pub(crate) fn confirm_resting_peers(&self, peers: &mut PeerTable, now: Instant) {
        if self.is_serving() {
            return;
        }
        for received in peers.iter_mut().filter_map(|p| p.last_heartbeat.as_mut()) {
            if !serves_a_group(&received.heartbeat) && self.has_direct_path(received, now) {
                received.confirmed_at = now;
            }
        }
    }

    /// Schedules the heartbeats that a resting node sends along with its reply to `leader`.
    pub(crate) fn schedule_resting_heartbeats(peers: &mut PeerTable, leader: RaftId, now: Instant) {
        for peer in peers.iter_mut().filter(|p| p.id != leader.node() && p.is_recipient()) {
            peer.heartbeat_due |= now.duration_since(peer.last_sent_at) >= RESTING_PEER_INTERVAL
                || peer.last_heartbeat.as_ref().is_some_and(|h| serves_a_group(&h.heartbeat));
        }
    }

    fn has_direct_path(&self, received: &ReceivedHeartbeat, now: Instant) -> bool {
        now.duration_since(received.received_at)
            <= RESTING_PEER_INTERVAL + peer_unreachable_timeout(&self.timing)
    }
}

fn serves_a_group(beat: &Heartbeat) -> bool {
    !beat.held_leases.is_empty() || beat.is_forwarding_active_active
}

/// Returns whether two heartbeats of one process say the same about their sender.
fn has_same_status(a: &Heartbeat, b: &Heartbeat) -> bool {
    // Every field is named, so that a new field needs a decision here.
    let Heartbeat {
        from,
        cluster_id,
        term,
        is_leader,
        leader,
        applied_index,
        installed_tables_log_index,
        health,
        stepping_down,
        chosen_founder_node,
        released_groups,
        held_leases,
        synced_standbys,
        groups_with_synced_flows,
        raft_log_history_id,
        store_write_count,
        is_forwarding_active_active,
        state_copy_index,
        is_starting_timeline,
        is_store_outdated,
        voting,
        // This changes only together with `applied_index`.
        history: _,
        // These never change within a process.
        instance_id: _,
        identity: _,
        version: _,
        timing: _,
        max_format_version: _,
        // These depend on the time or on the receiver.
        sent_at: _,
        is_reply: _,
        ack: _,
        leader_contact_deadline: _,
        lease_grants: _,
        lease_release_requests: _,
        health_check_results: _,
        diverged_log_heartbeat_ack: _,
        standing: _,
        receiver_process_and_store_ids: _,
        is_settled: _,
        contact_stamp_received_at: _,
    } = a;
    (*from, *cluster_id, *term, *is_leader, *leader) == (b.from, b.cluster_id, b.term, b.is_leader, b.leader)
        && (*applied_index, *installed_tables_log_index) == (b.applied_index, b.installed_tables_log_index)
        && (*raft_log_history_id, *store_write_count) == (b.raft_log_history_id, b.store_write_count)
        && (*stepping_down, *chosen_founder_node) == (b.stepping_down, b.chosen_founder_node)
        && *is_forwarding_active_active == b.is_forwarding_active_active
        && (*state_copy_index, *is_starting_timeline) == (b.state_copy_index, b.is_starting_timeline)
        && *is_store_outdated == b.is_store_outdated
        && voting.as_ref().zip(b.voting.as_ref()).is_none_or(|(a, b)| a.has_same_status(b))
        && *health == b.health
        && *released_groups == b.released_groups
        && held_leases.iter().map(|held| held.0).eq(b.held_leases.iter().map(|held| held.0))
        && *synced_standbys == b.synced_standbys
        && *groups_with_synced_flows == b.groups_with_synced_flows
}
