//! Detects nodes whose log has diverged although they seem to be on the same timeline.
//!
//! Raft assumes that no disk forgets. A node that was restored from a backup can be a quorum again,
//! alone or with another restored node. It then uses log indexes, terms and timeline numbers a second
//! time. Raft would mix the two logs without noticing, so each heartbeat carries a digest of the
//! sender's applied history. Nodes that have diverged exchange no Raft messages. The node that does
//! not lead rejoins, and offers its state ([`super::state_copies`]).

use std::collections::BTreeSet;

use komainu_proto::domain::NodeId;
use komainu_state::rules::SafetyRule;
use komainu_state::{ChangeId, MAX_EVENTS, State};

use super::replica::Replica;
use crate::gossip::{ForeignActivity, HistoryDigest, PeerView};
use crate::raft::RaftId;

/// The number of events in a digest. With only the newest event, a divergence would be hidden as
/// soon as both nodes had applied one common entry.
const EVENTS_PER_DIGEST: usize = 32;

/// Returns the digest of the applied history, for this node's heartbeats.
pub(super) fn own_digest(replica: &Replica) -> Option<HistoryDigest> {
    let state = &replica.applied_state;
    let term = replica.raft.raft.raft_log.term(state.index).unwrap_or_default();
    let events = digest_of_events(state, state.index)?;
    (state.index > 0).then_some(HistoryDigest { term, events })
}

/// Returns a hash of the newest events up to log index `index`, or `None` if they have expired. All
/// releases store the same events, and their times differ between two histories.
fn digest_of_events(state: &State, index: u64) -> Option<u32> {
    let end = state.events.partition_point(|event| event.index <= index);
    if end < EVENTS_PER_DIGEST && state.events.len() >= MAX_EVENTS {
        return None;
    }
    let mut hasher = crc32fast::Hasher::new();
    for event in state.events.range(end.saturating_sub(EVENTS_PER_DIGEST)..end) {
        hasher.update(&ChangeId::of_event(event).0.to_be_bytes());
    }
    Some(hasher.finalize())
}

/// Returns whether `peer` has applied an entry that does not belong to this node's history.
pub(super) fn has_diverged(replica: &Replica, peer: &PeerView) -> bool {
    let (state, raft, index) = (&replica.applied_state, &replica.raft.raft, peer.applied_index);
    let is_comparable = (peer.cluster_id, peer.timeline) == (replica.cluster_id, state.timeline)
        && !SafetyRule::DetectDivergence.is_disabled();
    let Some(theirs) = peer.history.filter(|_| is_comparable) else { return false };
    // A leader's log has every entry that was committed up to its term.
    let must_have_entry = index <= state.index || replica.is_leader() && peer.term <= raft.term;
    let has_other_term = |own: u64| own != 0 && theirs.term != 0 && own != theirs.term;
    must_have_entry
        && (index > raft.raft_log.last_index()
            || raft.raft_log.term(index).is_ok_and(has_other_term)
            || index <= state.index && digest_of_events(state, index).is_some_and(|own| own != theirs.events))
}

/// Returns whether the node with this Raft id has diverged, or `None` if it has sent no heartbeat.
pub(super) fn has_raft_peer_diverged(replica: &Replica, id: RaftId) -> Option<bool> {
    let peer = replica.lock_lease_state_machine().peer(id.node()).filter(|peer| peer.raft_id == id)?;
    Some(has_diverged(replica, &peer))
}

/// Tells diverged followers to rejoin, and makes this node rejoin a leader that it cannot follow.
pub(super) fn check_peers(replica: &Replica) {
    let peers: Vec<PeerView> = replica.lock_lease_state_machine().peers().filter(|p| p.alive).collect();
    let diverged: Vec<&PeerView> = peers.iter().filter(|peer| has_diverged(replica, peer)).collect();
    let mut lease_core = replica.lock_lease_state_machine();
    let ids = diverged.iter().map(|peer| peer.raft_id).collect();
    lease_core.update_store_status(replica.now.monotonic, |store| store.diverged_peers = ids);
    for leader in diverged.iter().filter(|peer| peer.is_leader) {
        lease_core.yield_to_diverged_leader(leader.raft_id, leader.term);
    }
    // Nodes whose disks were replaced can found a new cluster while they cannot hear the only voter
    // of the old one. That voter serves, so they join it as long as they have nothing to lose.
    let state = &replica.applied_state;
    let mut foreign = lease_core.gossip().nodes_in_other_cluster(replica.now.monotonic);
    if replica.cluster_id != 0
        && state.revision == 0
        && state.lineage.is_empty()
        && let Some((node, _)) = foreign.iter().find(|(_, activity)| *activity == ForeignActivity::OwnsGroups)
    {
        return lease_core.start_replacing_store(*node);
    }
    // If such nodes are a majority of the members, and this node has no quorum without them, its
    // cluster can never have a quorum again.
    let members: BTreeSet<NodeId> = state.members.iter().map(|m| m.node.id).collect();
    foreign.retain(|(node, _)| members.contains(node));
    if foreign.len() * 2 > members.len()
        && lease_core.leader_status().leader().is_none()
        && let Some((node, _)) = foreign.iter().find(|(_, activity)| *activity != ForeignActivity::Idle)
    {
        lease_core.start_replacing_store(*node);
    }
}
