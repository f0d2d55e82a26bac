//! Lets a group with a failover delay wait for an owner that has gone silent.
//!
//! The wait only postpones the leader's decision. The owner's lease expires as usual, so nothing here is part of
//! the [safety argument](crate::lease).

use std::collections::BTreeMap;
use std::time::Duration;

use komainu_proto::domain::NodeId;
use komainu_state::time::Instant;
use komainu_state::{GroupState, State};

use crate::gossip::PeerView;
use crate::lease::LeaseStateMachine;

/// An owner that is heard again within the delay gets this much more time to rejoin the leader's timeline.
const REJOIN_TIME: Duration = Duration::from_secs(1);
/// A new leader listens for the owner at least this long. After a blackout, the delay may have passed although
/// the owner's next heartbeat is about to arrive.
const MIN_LISTENING_TIME: Duration = Duration::from_millis(300);

/// The owners that may only have stalled.
#[derive(Debug, Default)]
pub(super) struct OwnerAbsences(BTreeMap<NodeId, Absence>);

/// A period in which an owner cannot get a lease.
#[derive(Clone, Copy, Debug)]
struct Absence {
    since: Instant,
    /// The time at which this leader has noticed the absence.
    noticed_at: Instant,
    /// The process that went silent, if this node has heard it.
    instance_id: Option<u64>,
    is_rejoining: bool,
    /// Whether that process is stopping, has exited or has been replaced.
    is_gone: bool,
}

impl OwnerAbsences {
    /// Follows the owners of the groups that have a failover delay.
    pub(super) fn update(&mut self, state: &State, lease_core: &LeaseStateMachine, now: Instant) {
        let waiting = state.groups.iter().filter(|group| !group.config.failover_delay().is_zero());
        let me = lease_core.gossip().raft_id().node();
        let earlier = std::mem::take(&mut self.0);
        for owner in waiting.filter_map(|group| group.owner).filter(|owner| *owner != me) {
            let peer = lease_core.peer(owner);
            let heard = peer.as_ref().filter(|peer| peer.alive);
            let is_rejoining = heard.is_some_and(|peer| !is_admitted(peer, state));
            if heard.is_some_and(|peer| peer.follows_leader) && !is_rejoining {
                continue;
            }
            let instance_id = peer.as_ref().map(|peer| peer.instance_id);
            let first = earlier.get(&owner);
            let is_replaced =
                first.and_then(|first| first.instance_id).is_some_and(|id| Some(id) != instance_id);
            let absence = Absence {
                since: first.map_or(now.saturating_sub(lease_core.silence_of(owner)), |first| first.since),
                noticed_at: first.map_or(now, |first| first.noticed_at),
                instance_id: first.map_or(instance_id, |first| first.instance_id),
                is_rejoining,
                is_gone: is_replaced
                    || peer.is_some_and(|peer| peer.stepping_down)
                    || lease_core.gossip().has_peer_process_exited(owner),
            };
            self.0.insert(owner, absence);
        }
    }

    /// Returns whether the group must stay with its absent owner for now.
    pub(super) fn is_owner_awaited(&self, group: &GroupState, state: &State, now: Instant) -> bool {
        let Some((owner, absence)) = group.owner.and_then(|owner| self.0.get_key_value(&owner)) else {
            return false;
        };
        let delay = group.config.failover_delay();
        let limit = if absence.is_rejoining { delay + REJOIN_TIME } else { delay };
        let is_wanted_elsewhere = group.wanted.is_some_and(|wanted| wanted.node != Some(*owner));
        let has_just_noticed = now.duration_since(absence.noticed_at) < MIN_LISTENING_TIME.min(delay);
        !delay.is_zero()
            && (now.duration_since(absence.since) < limit || has_just_noticed)
            && !absence.is_gone
            && !is_wanted_elsewhere
            && !state.drained.contains(owner)
    }
}

/// Returns whether the member list has the store with which the peer runs now.
fn is_admitted(peer: &PeerView, state: &State) -> bool {
    state.members.iter().any(|member| member.raft_id == peer.raft_id.0)
}
