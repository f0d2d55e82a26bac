//! Lists the balancers that could own a group. [`super::selection`] compares them.

use komainu_proto::domain::{NodeId, Role};
use komainu_state::api::{NodeFaults, SelfHealth};
use komainu_state::time::Instant;
use komainu_state::{GroupState, Member, State};

use super::candidate::OwnerCandidate;
use super::{MAX_FORWARDING_TABLE_LAG, OwnershipDirector};
use crate::gossip::VoteObstacle;
use crate::lease::LeaseStateMachine;

/// Returns whether a peer has no group and could not store the entry that assigns one. A node of a pair
/// that prefers availability needs no disk for that.
fn cannot_take_a_first_group(node: NodeId, state: &State, lease_core: &LeaseStateMachine) -> bool {
    lease_core.gossip().attendance(node).obstacle == Some(VoteObstacle::CannotWrite)
        && state.groups.iter().all(|group| group.owner != Some(node))
        && !(state.is_pair()
            && lease_core.voting_report_of(node).is_some_and(|report| report.continues_alone))
}

/// Returns whether this leader is a ready balancer, or is followed by one.
pub(super) fn reaches_ready_balancer(state: &State, lease_core: &LeaseStateMachine) -> bool {
    state.members.iter().filter(|m| m.node.role == Role::Balancer).any(|m| {
        let is_reached = m.raft_id == lease_core.gossip().raft_id().0
            || lease_core.peer(m.node.id).is_some_and(|p| p.alive && p.follows_leader);
        is_reached
            && lease_core.gossip().health_of(m.node.id).is_some_and(SelfHealth::is_ready_for_every_group)
    })
}

/// Returns whether this leader is in contact with a balancer that `successor` could not give a group to.
pub(super) fn would_lose_a_balancer(
    successor: NodeId,
    state: &State,
    lease_core: &LeaseStateMachine,
) -> bool {
    let Some(report) = lease_core.voting_report_of(successor) else { return false };
    report.members_out_of_contact.iter().any(|node| {
        state.member(*node).is_some_and(|member| member.node.role == Role::Balancer)
            && lease_core.peer(*node).is_some_and(|peer| peer.alive && peer.follows_leader)
    })
}

impl OwnershipDirector {
    /// Returns the log index that a new owner's forwarding tables must have reached.
    fn min_log_index_for_new_owner(&self, now: Instant) -> u64 {
        self.applied_index_history
            .front()
            .filter(|(at, _)| now.duration_since(*at) >= MAX_FORWARDING_TABLE_LAG)
            .map_or(0, |(_, index)| *index)
    }

    /// Returns the balancers that follow this leader and that clients can reach. This node comes first,
    /// because it can serve soonest.
    pub(super) fn operational_nodes(
        &self,
        state: &State,
        lease_core: &LeaseStateMachine,
        now: Instant,
    ) -> Vec<OwnerCandidate> {
        let floor = self.min_log_index_for_new_owner(now);
        let balancers = state.members.iter().filter(|m| m.node.role == Role::Balancer);
        let staying = balancers.filter(|m| !self.leaving_nodes.contains(&m.node.id));
        let mut operational: Vec<OwnerCandidate> = Vec::new();
        for member in staying {
            let Some((faults, installed)) = faults_and_installed_index(member, state, lease_core) else {
                continue;
            };
            operational.push(OwnerCandidate {
                node: member.node.id,
                faults,
                is_stable_enough_to_preempt: false,
                has_recent_forwarding_tables: installed >= floor,
            });
        }
        let me = lease_core.gossip().raft_id().node();
        operational.sort_by_key(|candidate| (candidate.node != me, candidate.node));
        operational
    }

    /// Records since when each node has been eligible. A node is eligible unless it is drained, or another
    /// node has fewer faults.
    pub(super) fn track_eligibility(&mut self, operational: &[OwnerCandidate], state: &State, now: Instant) {
        self.fewest_faults = operational.iter().map(|candidate| candidate.faults).min();
        let (mut eligible, _) = split_off_drained(operational, state);
        eligible.retain(|candidate| Some(candidate.faults) == self.fewest_faults);
        self.eligible_since.retain(|node, _| eligible.iter().any(|candidate| candidate.node == *node));
        for candidate in eligible {
            self.eligible_since.entry(candidate.node).or_insert(now);
        }
    }

    /// Returns whether no operational balancer has fewer faults than a node with this health.
    pub(super) fn is_healthy_enough_to_serve(&self, health: &SelfHealth) -> bool {
        health.node_faults().is_some_and(|faults| self.fewest_faults.is_none_or(|fewest| faults <= fewest))
    }

    /// Returns the candidates for `group`, and the drained nodes that own it only as a last resort.
    pub(super) fn candidates(
        &self,
        group: &GroupState,
        operational: &[OwnerCandidate],
        state: &State,
        now: Instant,
    ) -> (Vec<OwnerCandidate>, Vec<OwnerCandidate>) {
        let delay = self.flap_damping.preempt_delay(group, now);
        let (mut candidates, drained) = split_off_drained(operational, state);
        for candidate in &mut candidates {
            let since = self.eligible_since.get(&candidate.node);
            candidate.is_stable_enough_to_preempt = since.is_some_and(|at| now.duration_since(*at) >= delay);
        }
        (candidates, drained)
    }
}

/// Returns a balancer's faults and the log index of its forwarding tables, or `None` if it can take no group.
fn faults_and_installed_index(
    member: &Member,
    state: &State,
    lease_core: &LeaseStateMachine,
) -> Option<(NodeFaults, u64)> {
    let gossip = lease_core.gossip();
    if member.raft_id == gossip.raft_id().0 {
        let faults = gossip.self_health().node_faults().filter(|_| !gossip.is_stepping_down())?;
        return Some((faults, lease_core.held().installed_tables_log_index()));
    }
    let peer = lease_core.peer(member.node.id)?;
    let is_following = peer.alive && peer.follows_leader && peer.raft_id.0 == member.raft_id;
    if !is_following || peer.stepping_down || cannot_take_a_first_group(member.node.id, state, lease_core) {
        return None;
    }
    Some((peer.health.node_faults()?, peer.installed_tables_log_index))
}

/// Returns the undrained nodes and the drained nodes. If all nodes are drained, none counts as drained.
fn split_off_drained(nodes: &[OwnerCandidate], state: &State) -> (Vec<OwnerCandidate>, Vec<OwnerCandidate>) {
    let is_drained = |candidate: &OwnerCandidate| state.drained.contains(&candidate.node);
    let are_all_drained = nodes.iter().all(is_drained);
    nodes.iter().copied().partition(|candidate| are_all_drained || !is_drained(candidate))
}
