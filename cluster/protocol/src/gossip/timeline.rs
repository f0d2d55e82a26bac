//! Handles heartbeats from nodes whose Raft log has diverged. When a node enters standalone mode
//! ([`crate::pair`]), it starts a new branch of the log history, called a timeline. When two
//! diverged nodes regain contact, one of them yields: it ends all leases immediately, and the Raft
//! thread retires its store.
//!
//! Only the node on the lower timeline decides which one, so that two views of the same moment cannot
//! make both yield or both stay. It *insists* if its side has the better [`Standing`], and yields otherwise.
//! The node on the higher timeline yields only to a node that insists.
//!
//! A heartbeat that does not echo one of this process could be an old datagram, so it decides nothing.

use std::collections::BTreeMap;
use std::time::Duration;

use komainu_proto::domain::NodeId;
use komainu_state::rules::SafetyRule;
use komainu_state::time::Instant;
use komainu_state::timing::Timing;

use super::heartbeat::{Heartbeat, HeartbeatAck};
use super::limits::MAX_PEERS;
use super::standing::Standing;

/// The shortest silence that ends a meeting of two timelines. It exceeds the round trip to a distant witness.
const MIN_MEETING_TIMEOUT: Duration = Duration::from_secs(2);

/// Tracks this node's log history (timeline). It also stores the heartbeats of nodes whose history
/// has diverged in standalone mode.
#[derive(Debug, Default)]
pub(crate) struct LogDivergenceTracker {
    /// The ID of the log history (timeline) that this node's store belongs to.
    pub(crate) own_log_history_id: u64,
    /// The newest heartbeat of each node that is on another timeline.
    diverged_peer_heartbeats: BTreeMap<NodeId, DivergedPeerHeartbeat>,
    /// The node whose Raft log will replace this node's diverged log, together with the ID of the
    /// winning log history.
    winning_node_and_log_history: Option<(NodeId, u64)>,
}

/// The newest heartbeat from a node whose log history (timeline) has diverged from this node's.
#[derive(Clone, Copy, Debug)]
struct DivergedPeerHeartbeat {
    /// This node's timeline at that time, and the sender's.
    timelines: (u64, u64),
    ack: HeartbeatAck,
    received_at: Instant,
    /// Whether this node has demanded that the sender gives up its higher timeline.
    is_insisted_against: bool,
}

/// This node's reaction to a heartbeat from a different log history (timeline).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DivergedLogAction {
    /// This node starts to abandon its log history in favour of the sender's.
    StartYielding,
    /// This node keeps its lower timeline, and tells the sender at once to yield.
    Insist,
    /// The sender's timeline is higher, but no action is needed now. Either this node has already
    /// decided, or the sender has not received a heartbeat from this process yet.
    HigherTimelineSeen,
    /// This node announces its addresses again, because clients may have cached the other node's
    /// MAC address.
    ReannounceVips,
    /// This node only replies to the heartbeat.
    ReplyOnly,
}

impl LogDivergenceTracker {
    /// Returns an acknowledgement of the newest heartbeat from `node`, if that node's Raft log has
    /// diverged from this node's.
    pub(crate) fn heartbeat_ack_for(&self, node: NodeId) -> Option<HeartbeatAck> {
        self.diverged_peer_heartbeats.get(&node).map(|m| m.ack)
    }

    /// Returns when the newest heartbeat of `node` arrived, if that node's Raft log has diverged
    /// from this node's.
    pub(crate) fn last_heard_at(&self, node: NodeId) -> Option<Instant> {
        self.diverged_peer_heartbeats.get(&node).map(|m| m.received_at)
    }

    /// Returns the node whose Raft log replaces this node's log, together with the ID of the
    /// winning log history (timeline).
    pub(crate) fn winning_node_and_log_history(&self) -> Option<(NodeId, u64)> {
        self.winning_node_and_log_history
    }

    /// Records that this node will replace its Raft store with a copy from `node`. Returns `false`
    /// if this node had already begun to replace its store.
    pub(crate) fn start_adopting_peer_log(&mut self, node: NodeId, timeline: u64) -> bool {
        let begins = self.winning_node_and_log_history.is_none();
        self.winning_node_and_log_history.get_or_insert((node, timeline));
        begins
    }

    /// Returns whether this node demands that `node` gives up its higher timeline.
    pub(crate) fn insists_against(&self, node: NodeId) -> bool {
        self.diverged_peer_heartbeats.get(&node).is_some_and(|known| known.is_insisted_against)
    }

    /// Records a heartbeat from a node of this cluster whose Raft log has diverged. Returns how to
    /// react, or `None` if the heartbeat is outdated. `echoed_at` is the send time of this process's
    /// heartbeat that the sender has received, and `own` is the standing of this node's side.
    pub(crate) fn handle_diverged_peer_heartbeat(
        &mut self,
        beat: &Heartbeat,
        echoed_at: Option<Instant>,
        own: Standing,
        timing: &Timing,
        now: Instant,
    ) -> Option<DivergedLogAction> {
        let node = beat.from.node();
        let before = self.diverged_peer_heartbeats.get(&node).copied();
        if before.is_some_and(|m| m.ack.instance_id == beat.instance_id && beat.sent_at <= m.ack.sent_at) {
            return None;
        }
        if self.diverged_peer_heartbeats.len() >= MAX_PEERS && before.is_none() {
            self.diverged_peer_heartbeats.pop_first();
        }
        let timelines = (self.own_log_history_id, beat.raft_log_history_id);
        let same_meeting = before.filter(|known| {
            known.timelines == timelines
                && known.ack.instance_id == beat.instance_id
                && now.duration_since(known.received_at) < meeting_timeout(timing)
        });
        let is_higher = beat.raft_log_history_id > self.own_log_history_id;
        // The sender may act on this decision at any time during the meeting, so it is never taken back.
        let insists = same_meeting.is_some_and(|known| known.is_insisted_against)
            || is_higher
                && echoed_at.is_some()
                && beat.standing.is_some_and(|theirs| own > theirs.standing)
                && self.winning_node_and_log_history.is_none()
                && !SafetyRule::ServingSideLeads.is_disabled();
        let must_yield = echoed_at.is_some_and(|echoed_at| match is_higher {
            true => !insists && !SafetyRule::YieldToHigher.is_disabled(),
            false => {
                beat.standing.is_some_and(|theirs| theirs.insists)
                    && now.duration_since(echoed_at) < meeting_timeout(timing)
            }
        });
        let ack = HeartbeatAck { instance_id: beat.instance_id, sent_at: beat.sent_at, term: beat.term };
        let heard = DivergedPeerHeartbeat { timelines, ack, received_at: now, is_insisted_against: insists };
        self.diverged_peer_heartbeats.insert(node, heard);
        Some(if must_yield && self.start_adopting_peer_log(node, beat.raft_log_history_id) {
            DivergedLogAction::StartYielding
        } else if insists && same_meeting.is_none_or(|known| !known.is_insisted_against) {
            DivergedLogAction::Insist
        } else if is_higher {
            DivergedLogAction::HigherTimelineSeen
        } else if same_meeting.is_none() {
            DivergedLogAction::ReannounceVips
        } else {
            DivergedLogAction::ReplyOnly
        })
    }

    /// Records that `node` has the same log history (timeline) as this node. Returns whether the
    /// two had diverged before.
    pub(crate) fn clear_peer_log_divergence(&mut self, node: NodeId) -> bool {
        self.diverged_peer_heartbeats.remove(&node).is_some()
    }
}

/// Returns the silence that ends a meeting of two timelines. A demand to yield is valid for equally long after
/// the heartbeat that it echoes, so it has expired when its sender may decide again.
fn meeting_timeout(timing: &Timing) -> Duration {
    MIN_MEETING_TIMEOUT.max(timing.max_election_timeout)
}
