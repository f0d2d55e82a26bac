//! Checks of the cluster's safety invariants.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use komainu_proto::domain::{GroupId, NodeId};
use komainu_protocol::raft::RaftId;
use komainu_state::State;
use komainu_state::time::Instant;
use komainu_state::timeline::log_branch_base_ownership_epoch;

use super::machine::Machine;
use super::time::SimTime;

/// Number of recent states that are kept for comparison with slower nodes.
const MAX_RECENT_CLUSTER_STATES: usize = 512;

/// The history against which the invariants are checked.
#[derive(Default)]
pub struct InvariantChecker {
    /// For each VIP group: the highest ownership epoch, and the node that answered ARP/ND in that
    /// epoch. The Raft log history can diverge, so each branch (timeline) has its own entry.
    highest_ownership_epochs: BTreeMap<(GroupId, u64), (u64, NodeId)>,
    /// Recent states by cluster ID and log index. The states of different clusters are not
    /// compared.
    cluster_states_by_log_index: BTreeMap<(u64, u64), Arc<State>>,
    /// For each Raft leader: its term, its voter set, and the time of its last voter change.
    voter_sets_by_leader: BTreeMap<NodeId, (u64, Vec<RaftId>, Option<Instant>)>,
    /// The revision and author of every acknowledged change.
    acknowledged_changes: Vec<(u64, String)>,
    /// Whether a store has lost writes, so that log indexes and epochs may be used again.
    pub has_forgotten_writes: bool,
}

impl InvariantChecker {
    /// Checks that at most one node answers ARP/ND for each VIP group at time `t`, and that epochs
    /// never decrease. `may_share` says whether a machine may answer beside another one.
    pub fn check_leases(
        &mut self,
        machines: &BTreeMap<u64, Machine>,
        t: SimTime,
        may_share: impl Fn(&Machine) -> bool,
    ) -> Result<(), String> {
        let groups: BTreeSet<GroupId> =
            machines.values().flat_map(|m| m.data_path_leases.keys().copied()).collect();
        for group in groups {
            let timeline = |epoch: u64| epoch / log_branch_base_ownership_epoch(1);
            let holders: Vec<(NodeId, u64)> = machines
                .values()
                .filter(|m| !m.has_undetected_pause(t))
                .filter_map(|m| Some((m.identity.id, m.valid_lease_epoch(group, t)?)))
                .collect();
            if holders.len() > 1 && !holders.iter().all(|(node, _)| may_share(&machines[&node.0])) {
                return Err(format!("group {} has more than one owner: {holders:?}", group.0));
            }
            for (node, epoch) in holders.into_iter().filter(|_| !self.has_forgotten_writes) {
                let highest =
                    self.highest_ownership_epochs.entry((group, timeline(epoch))).or_insert((epoch, node));
                if epoch < highest.0 || (epoch == highest.0 && node != highest.1) {
                    return Err(format!(
                        "group {}: node {} answers under epoch {epoch} after node {} answered under epoch {}",
                        group.0, node.0, highest.1.0, highest.0
                    ));
                }
                *highest = (epoch, node);
            }
        }
        Ok(())
    }

    /// Checks that a Raft leader does not change its voter set too quickly. `within` is the minimum
    /// interval between two changes, measured on the leader's own clock.
    pub fn check_voter_changes(
        &mut self,
        node: NodeId,
        core: &komainu_protocol::consensus::RaftStateMachine,
        now: Instant,
        within: Duration,
    ) -> Result<(), String> {
        if !core.is_leader() {
            self.voter_sets_by_leader.remove(&node);
            return Ok(());
        }
        let voters: Vec<_> = core.voters().collect();
        let seen =
            self.voter_sets_by_leader.entry(node).or_insert_with(|| (core.term(), voters.clone(), None));
        if seen.0 != core.term() {
            *seen = (core.term(), voters, None);
        } else if seen.1 != voters {
            if let Some(at) = seen.2.filter(|at| now.duration_since(*at) < within) {
                let ms = now.duration_since(at).as_millis();
                return Err(format!("node {} changes the voters twice within {ms} ms", node.0));
            }
            *seen = (core.term(), voters, Some(now));
        }
        Ok(())
    }

    /// Forgets the voters of a node whose disk was reverted, because it may lead in that term again.
    pub fn forget_voters_of(&mut self, node: NodeId) {
        self.voter_sets_by_leader.remove(&node);
    }

    /// Checks that all nodes of a cluster have the same state at the same log index.
    pub fn check_state_agreement(
        &mut self,
        node: NodeId,
        cluster: u64,
        state: &Arc<State>,
    ) -> Result<(), String> {
        match self.cluster_states_by_log_index.get(&(cluster, state.index)) {
            _ if self.has_forgotten_writes => Ok(()),
            Some(known) if **known != **state => Err(format!(
                "node {} has a different state at index {} than the other nodes",
                node.0, state.index
            )),
            Some(_) => Ok(()),
            None => {
                self.cluster_states_by_log_index.insert((cluster, state.index), Arc::clone(state));
                while self.cluster_states_by_log_index.len() > MAX_RECENT_CLUSTER_STATES {
                    self.cluster_states_by_log_index.pop_first();
                }
                Ok(())
            }
        }
    }

    /// Records that a change was acknowledged.
    pub fn record_acknowledged_change(&mut self, revision: u64, who: String) {
        self.acknowledged_changes.push((revision, who));
    }

    /// Returns the number of acknowledged changes.
    pub fn acknowledged_change_count(&self) -> usize {
        self.acknowledged_changes.len()
    }

    /// Checks that no acknowledged configuration change was lost. Each change must be in the history
    /// of the active state or of a state that is kept as a conflict. The check skips changes that are
    /// older than the retained history.
    pub fn check_no_change_lost(&self, state: &State) -> Result<(), String> {
        let first = state.history.front().map_or(0, |r| r.revision);
        let kept = || state.conflicts.iter().flat_map(|conflict| &conflict.state.events);
        for (revision, who) in self.acknowledged_changes.iter().filter(|(revision, _)| *revision >= first) {
            let mut kept_revisions = state.conflicts.iter().filter_map(|c| c.state.find_revision(*revision));
            match state.revision(*revision) {
                Some(r) if r.who == *who => {}
                _ if kept().any(|event| event.who == *who) => {}
                // A change that came from an earlier merge has a revision in the conflict, but no event.
                _ if kept_revisions.any(|kept| kept.who == *who) => {}
                found => {
                    return Err(format!(
                        "revision {revision} was acknowledged to {who}, but its author in the state is {:?}",
                        found.map(|r| &r.who)
                    ));
                }
            }
        }
        Ok(())
    }
}
