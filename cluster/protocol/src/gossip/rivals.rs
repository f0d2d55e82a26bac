//! Detects a node that serves another timeline and cannot be told to stop.
//!
//! Two timelines normally meet through an exchange of heartbeats, and one of them yields
//! ([`super::timeline`]). In a one-way partition, only one node hears the other. The node that hears
//! must then stop serving, whichever timeline is higher, because only it knows of the conflict. It
//! keeps its store, and resumes when the other node is no longer heard.

use std::collections::BTreeMap;

use komainu_proto::domain::{NodeId, Role};
use komainu_state::rules::SafetyRule;
use komainu_state::time::Instant;
use komainu_state::timing::Timing;

use super::heartbeat::Heartbeat;
use super::limits::MAX_PEERS;
use crate::pair::peer_loss_timeout;

/// Tracks which nodes serve another timeline, and whether they hear this node.
#[derive(Debug, Default)]
pub(crate) struct Rivals {
    contacts: BTreeMap<NodeId, Contact>,
}

#[derive(Clone, Copy, Debug)]
struct Contact {
    heard_at: Instant,
    /// The send time of this node's newest heartbeat that the peer has received, or else the time at
    /// which the peer's heartbeats resumed.
    answered_at: Instant,
    /// Whether the peer serves another timeline or is about to.
    is_rival: bool,
}

impl Rivals {
    /// Records a heartbeat. Returns whether its sender is a rival that does not hear this node.
    /// `instance_id` identifies this node's process.
    pub(crate) fn observe_heartbeat(
        &mut self,
        beat: &Heartbeat,
        is_on_other_timeline: bool,
        instance_id: u64,
        timing: &Timing,
        now: Instant,
    ) -> bool {
        let node = beat.from.node();
        let is_recent = |contact: &Contact| now.duration_since(contact.heard_at) < peer_loss_timeout(timing);
        if self.contacts.len() >= MAX_PEERS && !self.contacts.contains_key(&node) {
            self.contacts.pop_first();
        }
        let acks = [beat.ack, beat.diverged_log_heartbeat_ack].into_iter().flatten();
        let echoes = acks
            .map(|ack| (ack.instance_id, ack.sent_at))
            .chain(beat.receiver_process_and_store_ids.map(|known| (known.instance_id, known.last_sent_at)));
        let echoed_at = echoes.filter(|(id, _)| *id == instance_id).map(|(_, sent_at)| sent_at).max();
        let earlier = self.contacts.get(&node).filter(|contact| is_recent(contact));
        let answered_at =
            earlier.map_or(now, |contact| contact.answered_at).max(echoed_at.unwrap_or_default());
        let can_serve = beat.identity.role == Role::Balancer && beat.health.is_eligible();
        let is_rival = (beat.is_starting_timeline || is_on_other_timeline && beat.is_leader) && can_serve
            || is_on_other_timeline && !beat.held_leases.is_empty();
        let is_rival = is_rival && !SafetyRule::DeferToDeafPeer.is_disabled();
        self.contacts.insert(node, Contact { heard_at: now, answered_at, is_rival });
        is_rival && now.duration_since(answered_at) >= timing.lease_duration
    }

    /// Returns a rival that was heard a moment ago.
    pub(crate) fn current(&self, timing: &Timing, now: Instant) -> Option<NodeId> {
        let is_current =
            |c: &Contact| c.is_rival && now.duration_since(c.heard_at) < peer_loss_timeout(timing);
        self.contacts.iter().find(|(_, contact)| is_current(contact)).map(|(node, _)| *node)
    }
}
