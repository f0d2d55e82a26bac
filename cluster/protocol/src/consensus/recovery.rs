//! Recovers a cluster in which too few stores are left for a quorum.
//!
//! A node that lost its store rejoins under a new Raft id, and a quorum of the old ids must admit
//! it. If too many stores are lost at once, no such quorum exists any more. The node with the best
//! remaining state then starts a new timeline, as in standalone mode, and admits the others.
//!
//! Safety: the node must hear every member, so no quorum can exist in another partition. All nodes
//! compare the same ranks, so only one of them recovers. A newer state on another node is not lost,
//! because that node offers it after rejoining ([`super::state_copies`]).

use std::collections::BTreeSet;
use std::time::Duration;

use komainu_proto::domain::NodeId;
use komainu_state::rules::SafetyRule;
use komainu_state::time::Instant;

use super::divergence;
use super::replica::Replica;
use crate::gossip::PeerView;
use crate::raft::RaftId;

/// How long a quorum must have been impossible. Restarted nodes need a moment to apply their logs,
/// and late heartbeats of earlier processes must have arrived.
const MIN_RECOVERY_DELAY: Duration = Duration::from_secs(1);

/// Decides when this node recovers the cluster.
#[derive(Debug, Default)]
pub(super) struct Recovery {
    needed_since: Option<Instant>,
}

impl Recovery {
    /// Returns whether this node must now start a timeline from its own state.
    pub(super) fn is_due(&mut self, replica: &Replica) -> bool {
        let now = replica.now.monotonic;
        let Some(peer_count) = peers_if_recovery_is_needed(replica) else {
            self.needed_since = None;
            return false;
        };
        let delay = MIN_RECOVERY_DELAY.max(replica.config.timing.max_election_timeout * 2);
        let since = *self.needed_since.get_or_insert(now);
        peer_count == 0 || now.duration_since(since) >= delay
    }
}

/// Returns the number of other nodes, if the cluster needs a recovery and this node must do it.
fn peers_if_recovery_is_needed(replica: &Replica) -> Option<usize> {
    let (me, has_store) = (replica.raft_id, replica.cluster_id != 0);
    let lease_core = replica.lock_lease_state_machine();
    if lease_core.leader_status().leader().is_some()
        || replica.pending_writes.has_failed()
        || lease_core.gossip().is_stepping_down()
    {
        return None;
    }
    let state = replica.own_state().filter(|state| state.member(me.node()).is_some())?;
    let members = state.members.iter().map(|m| m.node.id);
    let configured = replica.config.peers.iter().filter(|p| !state.is_former_member(p.id, p.address));
    let others: BTreeSet<NodeId> =
        members.chain(configured.map(|p| p.id)).filter(|n| *n != me.node()).collect();
    let peers: Vec<PeerView> =
        lease_core.peers().filter(|p| p.alive && others.contains(&p.identity.id)).collect();
    let own_vote = (replica.is_voter() && !lease_core.gossip().is_barred_from_voting()).then_some(me.0);
    // Some voter has every committed entry, unless the voters were restored from backups. They can
    // then win no election, because the other members still hold that entry.
    let lacks_applied_entry = |id: RaftId| {
        let last_index = lease_core.voting_report_of(id.node()).and_then(|report| report.last_log_index);
        last_index.is_some_and(|index| index < replica.applied_state.index)
    };
    let have_voters_forgotten = has_store && replica.voters().all(lacks_applied_entry);
    drop(lease_core);
    if peers.len() < others.len() && !SafetyRule::RecoverWithAll.is_disabled() {
        return None;
    }
    let can_vote = |peer: &&PeerView| {
        replica.conf_state.voters.contains(&peer.raft_id.0)
            && !peer.is_store_outdated
            && !divergence::has_diverged(replica, peer)
    };
    let votes: Vec<u64> = peers.iter().filter(can_vote).map(|p| p.raft_id.0).chain(own_vote).collect();
    let has_quorum = votes.len() * 2 > replica.conf_state.voters.len()
        && replica.conf_state.voters_outgoing.iter().all(|id| votes.contains(id));
    // A store ranks above a copy of the state, because a node without one cannot judge the votes.
    let rank = |peer: &PeerView| match peer.cluster_id {
        0 => (false, peer.state_copy_index.unwrap_or_default(), peer.identity.id),
        _ => (true, peer.applied_index, peer.identity.id),
    };
    let is_best =
        peers.iter().all(|peer| rank(peer) < (has_store, state.index, me.node()) && !peer.is_leader);
    ((!has_quorum || have_voters_forgotten) && is_best).then_some(others.len())
}
