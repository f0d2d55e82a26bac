//! Turns the balancers' health check results into replicated health states (verdicts).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use komainu_proto::domain::{BackendId, GroupId, Health, NodeId, Role, ServiceId};
use komainu_state::api::{HealthObservation, HealthState};
use komainu_state::time::Instant;
use komainu_state::{BackendState, HealthUpdate, MAX_HEALTH_UPDATES_PER_COMMAND, ServiceState, State};

use super::initial_health::InitialHealthBatcher;
use crate::lease::LeaseStateMachine;
use crate::raft::RaftId;

/// The minimum time that the leader waits for a proposed health state to be applied before it
/// proposes that state again.
const PROPOSAL_RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// The maximum time that changes of backend health are batched. The leader batches them while its
/// previous Raft proposal is pending. A log entry costs about the same for one backend as for a
/// thousand.
const MAX_BATCH_DELAY: Duration = Duration::from_millis(20);

/// The interval between proposals while many backends come up or get their first health state. Every
/// command costs CPU time on each node, whatever its size.
const BULK_BATCH_INTERVAL: Duration = Duration::from_millis(100);
/// The number of first results from which [`BULK_BATCH_INTERVAL`] applies. It is more than a
/// heartbeat holds, so only the leader's own results wait. Those of other nodes would be replaced by
/// the next heartbeat.
const MIN_BULK_RESULTS: usize = 48;
/// [`BULK_BATCH_INTERVAL`] also applies to the leader's own passed checks while this many backends are not up.
/// A busy machine delivers those results one by one, and a command for each would slow the checks further.
const MIN_BULK_BACKENDS: usize = 1024;
/// The first replication format that has [`HealthUpdate::busy`].
const BUSY_BACKENDS_FORMAT: u8 = 8;

/// The applied and the proposed health states of all backends.
#[derive(Debug, Default)]
pub(super) struct HealthStateTracker {
    /// The group and the applied health state of each backend that has a health check.
    applied_states: BTreeMap<BackendId, (GroupId, HealthState)>,
    /// The services as they were at the last update of `applied_states`. They are kept to detect
    /// which services have changed.
    last_applied_services: BTreeMap<ServiceId, Arc<ServiceState>>,
    pending_proposals: BTreeMap<BackendId, PendingProposal>,
    /// Log index and time of the newest proposal.
    last_proposal: Option<(u64, Instant)>,
    /// The time of the newest proposal that was part of a bulk of results.
    last_bulk_proposal_at: Option<Instant>,
    initial_health_batcher: InitialHealthBatcher,
}

/// The newest health state that was proposed for a backend.
#[derive(Clone, Copy, Debug)]
struct PendingProposal {
    health: HealthState,
    proposed_at: Instant,
    /// Log index of the proposal.
    log_index: u64,
}

impl PendingProposal {
    /// Returns whether the proposal is still pending, or too recent to repeat. `applied` is the
    /// applied log index.
    fn is_pending(&self, applied: u64, now: Instant) -> bool {
        applied < self.log_index || now.duration_since(self.proposed_at) < PROPOSAL_RETRY_INTERVAL
    }
}

impl HealthStateTracker {
    /// Updates the applied health states from the services that have changed in `state`. Returns
    /// the changed health states, where `None` means that the backend was removed.
    pub(super) fn update_from_cluster_state(
        &mut self,
        state: &State,
    ) -> Vec<(BackendId, Option<HealthState>)> {
        let mut changed = Vec::new();
        for service in &state.services {
            let known = self.last_applied_services.get(&service.id);
            if known.is_some_and(|known| Arc::ptr_eq(known, service)) {
                continue;
            }
            let old = self.last_applied_services.insert(service.id, service.clone());
            let mut gone: BTreeSet<BackendId> =
                old.iter().flat_map(|old| health_checked_backends(old)).map(|b| b.id).collect();
            for backend in health_checked_backends(service) {
                gone.remove(&backend.id);
                let health = HealthState { health: backend.health, busy: backend.busy };
                let known = self.applied_states.insert(backend.id, (service.group, health));
                if known.is_none_or(|(_, known)| known != health) {
                    changed.push((backend.id, Some(health)));
                }
            }
            changed.extend(gone.into_iter().map(|id| (id, None)));
        }
        if self.last_applied_services.len() > state.services.len() {
            let current: BTreeSet<ServiceId> = state.services.iter().map(|s| s.id).collect();
            for (_, old) in self.last_applied_services.extract_if(.., |id, _| !current.contains(id)) {
                changed.extend(health_checked_backends(&old).map(|b| (b.id, None)));
            }
        }
        for (id, _) in changed.iter().filter(|(_, health)| health.is_none()) {
            self.applied_states.remove(id);
        }
        changed
    }

    /// Returns the group of a backend that has a health check.
    pub(super) fn group_of(&self, backend: BackendId) -> Option<GroupId> {
        self.applied_states.get(&backend).map(|(group, _)| *group)
    }

    /// Returns whether new health states should wait for the previous batch. `applied` is the
    /// applied log index.
    pub(super) fn should_delay_health_proposals(&self, applied: u64, now: Instant) -> bool {
        self.last_proposal
            .is_some_and(|(index, at)| applied < index && now.duration_since(at) < MAX_BATCH_DELAY)
            || self.last_bulk_proposal_at.is_some_and(|at| now.duration_since(at) < BULK_BATCH_INTERVAL)
    }

    /// Discards an owner's failed health checks if the fault may be in that owner's network path.
    /// Marking the backends down would reset their connections. A failover to another balancer
    /// preserves them.
    pub(super) fn drop_suspect_check_failures(
        &self,
        seen: &mut [(NodeId, Vec<HealthObservation>)],
        suspect_owners: &BTreeSet<(GroupId, NodeId)>,
    ) {
        if suspect_owners.is_empty() {
            return;
        }
        for (node, observations) in seen {
            observations.retain(|o| {
                let group = self.applied_states.get(&o.backend).map(|(group, _)| *group);
                o.health != Health::Down
                    || group.is_none_or(|group| !suspect_owners.contains(&(group, *node)))
            });
        }
    }

    /// Returns the health states that the leader should propose at log index `index`. They are
    /// based on the balancers' health check results from [`collect_check_results`]. The group's
    /// owner is the preferred source, and any live balancer is the fallback. `me` is the leader.
    pub(super) fn states_to_propose(
        &mut self,
        state: &State,
        seen: &[(NodeId, Vec<HealthObservation>)],
        me: NodeId,
        index: u64,
        now: Instant,
    ) -> Vec<HealthUpdate> {
        let selected = select_health_results_to_replicate(state, &self.applied_states, seen);
        let held = self.initial_health_batcher.backends_with_delayed_health_state(state, &selected, now);
        let waits = |id: &BackendId, health| {
            self.pending_proposals
                .get(id)
                .is_some_and(|p| p.health == health && p.is_pending(state.index, now))
        };
        let due = selected.into_iter().filter(|(id, o)| !held.contains(id) && !waits(id, o.state()));
        let due: Vec<HealthUpdate> = due
            .take(MAX_HEALTH_UPDATES_PER_COMMAND)
            .map(|(backend, o)| HealthUpdate {
                backend,
                health: o.health,
                busy: o.busy,
                reason: o.reason.clone(),
            })
            .collect();
        if !due.is_empty() {
            self.last_proposal = Some((index, now));
            let is_bulk: bool =
                self.has_bulk_of_first_results(state, seen) || self.brings_up_few_of_many(&due, seen, me);
            // After a full command, more results are already waiting.
            self.last_bulk_proposal_at =
                (is_bulk && due.len() < MAX_HEALTH_UPDATES_PER_COMMAND).then_some(now);
            let proposed = |v: &HealthUpdate| {
                let health = HealthState { health: v.health, busy: v.busy };
                (v.backend, PendingProposal { health, proposed_at: now, log_index: index })
            };
            self.pending_proposals.extend(due.iter().map(proposed));
            self.pending_proposals.retain(|_, p| p.is_pending(state.index, now));
        }
        due
    }

    /// Returns whether an owner has many results for backends that have no health state yet.
    fn has_bulk_of_first_results(&self, state: &State, seen: &[(NodeId, Vec<HealthObservation>)]) -> bool {
        seen.iter().any(|(node, observations)| {
            let applied = observations.iter().filter_map(|o| self.applied_states.get(&o.backend));
            let mut first_results = applied.filter(|(group, applied)| {
                applied.health == Health::Unknown
                    && state.group(*group).is_some_and(|g| g.owner == Some(*node))
            });
            first_results.nth(MIN_BULK_RESULTS - 1).is_some()
        })
    }

    /// Returns whether `due` has a passed check of the leader `me` while many backends are not up.
    fn brings_up_few_of_many(
        &self,
        due: &[HealthUpdate],
        seen: &[(NodeId, Vec<HealthObservation>)],
        me: NodeId,
    ) -> bool {
        let is_due = |backend: BackendId| due.binary_search_by_key(&backend, |update| update.backend).is_ok();
        let mut own_results = seen.iter().filter(|(node, _)| *node == me).flat_map(|(_, results)| results);
        let mut not_up = self.applied_states.values().filter(|(_, applied)| applied.health != Health::Up);
        own_results.any(|o| o.health == Health::Up && is_due(o.backend))
            && not_up.nth(MIN_BULK_BACKENDS - 1).is_some()
    }

    /// Forgets the pending proposals, because they failed or may be overwritten in the log.
    pub(super) fn clear_pending_proposals(&mut self) {
        self.pending_proposals.clear();
        self.last_proposal = None;
    }

    /// Clears the applied health states after the replicated state was reset.
    pub(super) fn clear_applied_states(&mut self) {
        self.applied_states.clear();
        self.last_applied_services.clear();
    }
}

/// Returns the backends of a service that have a replicated health state.
fn health_checked_backends(service: &ServiceState) -> impl Iterator<Item = &BackendState> {
    service.configured_backends().filter(move |_| service.has_health_check())
}

/// Returns the health check results that differ from the replicated health states, for each live
/// balancer. The results are copied, because the caller's lock blocks heartbeats.
pub(super) fn collect_check_results(
    state: &State,
    lease_core: &LeaseStateMachine,
    me: RaftId,
) -> Vec<(NodeId, Vec<HealthObservation>)> {
    let balancers = state.members.iter().filter(|m| m.node.role == Role::Balancer).map(|m| m.node.id);
    let seen = balancers.filter_map(|node| {
        if node == me.node() {
            return Some((
                node,
                lease_core
                    .gossip()
                    .unreplicated_check_results()
                    .take(MAX_HEALTH_UPDATES_PER_COMMAND)
                    .cloned()
                    .collect(),
            ));
        }
        let alive = lease_core.peer(node).is_some_and(|p| p.alive);
        alive.then(|| (node, lease_core.gossip().peer_health_check_results(node).to_vec()))
    });
    let mut seen: Vec<(NodeId, Vec<HealthObservation>)> = seen.collect();
    // While a member cannot read the flag, a busy backend counts as merely up or down.
    let has_busy = seen.iter().flat_map(|(_, observations)| observations).any(|o| o.busy);
    if has_busy && lease_core.gossip().unsupported_command_reason(&[BUSY_BACKENDS_FORMAT]).is_some() {
        seen.iter_mut().flat_map(|(_, observations)| observations).for_each(|o| o.busy = false);
    }
    seen
}

/// Selects one result for each backend whose replicated health state should change.
fn select_health_results_to_replicate<'a>(
    state: &State,
    verdicts: &BTreeMap<BackendId, (GroupId, HealthState)>,
    seen: &'a [(NodeId, Vec<HealthObservation>)],
) -> BTreeMap<BackendId, &'a HealthObservation> {
    let mut select_observations: BTreeMap<BackendId, &HealthObservation> = BTreeMap::new();
    let live_nodes: Vec<NodeId> = seen.iter().map(|(n, _)| *n).collect();
    for (node, observations) in seen {
        for o in observations {
            let Some(&(group, verdict)) = verdicts.get(&o.backend) else { continue };
            if o.health == Health::Unknown || verdict == o.state() {
                continue;
            }
            let owner = state.group(group).and_then(|g| g.owner).filter(|o| live_nodes.contains(o));
            // While a backend has no health state yet, any balancer's result is better than none.
            if owner.is_none_or(|o| o == *node) || verdict.health == Health::Unknown {
                let keep = owner == Some(*node) || !select_observations.contains_key(&o.backend);
                if keep {
                    select_observations.insert(o.backend, o);
                }
            }
        }
    }
    select_observations
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEADER: NodeId = NodeId(1);

    /// Proposes one result of `node` for the first of `count` backends, which have no health state yet.
    /// Returns the milliseconds for which the next proposal waits.
    fn wait_after_result(count: u32, node: NodeId, health: Health) -> Option<u64> {
        let mut tracker = HealthStateTracker::default();
        tracker
            .applied_states
            .extend((0..count).map(|n| (BackendId(n), (GroupId(1), Health::Unknown.into()))));
        let result = HealthObservation { backend: BackendId(0), health, busy: false, reason: String::new() };
        let proposed =
            tracker.states_to_propose(&State::default(), &[(node, vec![result])], LEADER, 1, Instant(0));
        assert_eq!(proposed.len(), 1);
        (0..1000).find(|ms| !tracker.should_delay_health_proposals(1, Instant(ms * 1_000_000)))
    }

    #[test]
    fn single_results_are_batched_while_many_backends_come_up() {
        assert_eq!(wait_after_result(2000, LEADER, Health::Up), Some(100));
    }

    #[test]
    fn other_single_results_delay_nothing() {
        assert_eq!(wait_after_result(1000, LEADER, Health::Up), Some(0));
        assert_eq!(wait_after_result(2000, LEADER, Health::Down), Some(0));
        // The next heartbeat would replace the results that wait.
        assert_eq!(wait_after_result(2000, NodeId(2), Health::Up), Some(0));
    }
}
