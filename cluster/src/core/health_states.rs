//! Turns the balancers' health check results into replicated health states (verdicts).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use komainu_proto::domain::{BackendId, GroupId, Health, NodeId, Role, ServiceId};

use super::initial_health::InitialHealthBatcher;
use crate::api::HealthObservation;
use crate::lease::LeaseStateMachine;
use crate::raft::RaftId;
use crate::state::{BackendState, HealthUpdate, MAX_HEALTH_UPDATES_PER_COMMAND, ServiceState, State};
use crate::time::Instant;

/// The minimum time that the leader waits for a proposed health state to be applied before it
/// proposes that state again.
const PROPOSAL_RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// The maximum time that changes of backend health are batched. The leader batches them while its
/// previous Raft proposal is pending. A log entry costs about the same for one backend as for a
/// thousand.
const MAX_BATCH_DELAY: Duration = Duration::from_millis(20);

/// The applied and the proposed health states of all backends.
#[derive(Debug, Default)]
pub(super) struct HealthStateTracker {
    /// The group and the applied health state of each backend that has a health check.
    applied_states: BTreeMap<BackendId, (GroupId, Health)>,
    /// The services as they were at the last update of `applied_states`. They are kept to detect
    /// which services have changed.
    last_applied_services: BTreeMap<ServiceId, Arc<ServiceState>>,
    pending_proposals: BTreeMap<BackendId, PendingProposal>,
    /// Log index and time of the newest proposal.
    last_proposal: Option<(u64, Instant)>,
    initial_health_batcher: InitialHealthBatcher,
}

/// The newest health state that was proposed for a backend.
#[derive(Clone, Copy, Debug)]
struct PendingProposal {
    health: Health,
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
    pub(super) fn update_from_cluster_state(&mut self, state: &State) -> Vec<(BackendId, Option<Health>)> {
        let mut changed = Vec::new();
        let mut before = std::mem::take(&mut self.last_applied_services);
        for service in &state.services {
            let old = before.remove(&service.id);
            if old.as_ref().is_none_or(|old| !Arc::ptr_eq(old, service)) {
                let mut gone: BTreeSet<BackendId> =
                    old.iter().flat_map(|old| health_checked_backends(old)).map(|b| b.id).collect();
                for backend in health_checked_backends(service) {
                    gone.remove(&backend.id);
                    let known = self.applied_states.insert(backend.id, (service.group, backend.health));
                    if known.is_none_or(|(_, health)| health != backend.health) {
                        changed.push((backend.id, Some(backend.health)));
                    }
                }
                changed.extend(gone.into_iter().map(|id| (id, None)));
            }
            self.last_applied_services.insert(service.id, service.clone());
        }
        changed.extend(before.values().flat_map(|old| health_checked_backends(old)).map(|b| (b.id, None)));
        for (id, _) in changed.iter().filter(|(_, health)| health.is_none()) {
            self.applied_states.remove(id);
        }
        changed
    }

    /// Returns whether new health states should wait for the previous batch. `applied` is the
    /// applied log index.
    pub(super) fn should_delay_health_proposals(&self, applied: u64, now: Instant) -> bool {
        self.last_proposal
            .is_some_and(|(index, at)| applied < index && now.duration_since(at) < MAX_BATCH_DELAY)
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
    /// owner is the preferred source, and any live balancer is the fallback.
    pub(super) fn states_to_propose(
        &mut self,
        state: &State,
        seen: &[(NodeId, Vec<HealthObservation>)],
        index: u64,
        now: Instant,
    ) -> Vec<HealthUpdate> {
        let seen = select_health_results_to_replicate(state, &self.applied_states, seen);
        let held = self.initial_health_batcher.backends_with_delayed_health_state(state, &seen, now);
        let waits = |id: &BackendId, health| {
            self.pending_proposals
                .get(id)
                .is_some_and(|p| p.health == health && p.is_pending(state.index, now))
        };
        let due = seen.into_iter().filter(|(id, o)| !held.contains(id) && !waits(id, o.health));
        let due: Vec<HealthUpdate> = due
            .take(MAX_HEALTH_UPDATES_PER_COMMAND)
            .map(|(backend, o)| HealthUpdate { backend, health: o.health, reason: o.reason.clone() })
            .collect();
        if !due.is_empty() {
            self.last_proposal = Some((index, now));
            let proposed = |v: &HealthUpdate| {
                (v.backend, PendingProposal { health: v.health, proposed_at: now, log_index: index })
            };
            self.pending_proposals.extend(due.iter().map(proposed));
            self.pending_proposals.retain(|_, p| p.is_pending(state.index, now));
        }
        due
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
                    .unreplicated_check_results()
                    .take(MAX_HEALTH_UPDATES_PER_COMMAND)
                    .cloned()
                    .collect(),
            ));
        }
        let alive = lease_core.peer(node).is_some_and(|p| p.alive);
        alive.then(|| (node, lease_core.peer_health_check_results(node).to_vec()))
    });
    seen.collect()
}

/// Selects one result for each backend whose replicated health state should change.
fn select_health_results_to_replicate<'a>(
    state: &State,
    verdicts: &BTreeMap<BackendId, (GroupId, Health)>,
    seen: &'a [(NodeId, Vec<HealthObservation>)],
) -> BTreeMap<BackendId, &'a HealthObservation> {
    let mut select_observations: BTreeMap<BackendId, &HealthObservation> = BTreeMap::new();
    let live_nodes: Vec<NodeId> = seen.iter().map(|(n, _)| *n).collect();
    for (node, observations) in seen {
        for o in observations {
            let Some(&(group, verdict)) = verdicts.get(&o.backend) else { continue };
            if o.health == Health::Unknown || verdict == o.health {
                continue;
            }
            let owner = state.group(group).and_then(|g| g.owner).filter(|o| live_nodes.contains(o));
            // While a backend has no health state yet, any balancer's result is better than none.
            if owner.is_none_or(|o| o == *node) || verdict == Health::Unknown {
                let keep = owner == Some(*node) || !select_observations.contains_key(&o.backend);
                if keep {
                    select_observations.insert(o.backend, o);
                }
            }
        }
    }
    select_observations
}
