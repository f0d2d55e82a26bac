//! Narrows the candidates for a group by comparing their [readiness](crate::readiness).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use komainu_proto::domain::{GroupId, NodeId};

use super::Candidate;
use crate::lease::{GroupOwnership, LeaseCore};
use crate::readiness::{GroupReadiness, ReadinessSignal, ReadinessSignals};
use crate::rules::SafetyRule;
use crate::state::{GroupState, State};
use crate::time::Instant;

/// The maximum time for which an owner's failed health checks are held back while another balancer
/// reaches the backends. With the default check settings, the group moves within this time.
const MAX_HEALTH_STATE_DELAY: Duration = Duration::from_secs(4);

/// The leader's record of the owners that are less ready than another balancer.
#[derive(Debug, Default)]
pub(super) struct ReadinessSelection {
    outperformed_owners: BTreeMap<GroupId, OutperformedOwner>,
    /// For each group, the epoch and the time since which the owner has reached fewer backends than
    /// another candidate.
    suspect_health_checks: BTreeMap<GroupId, (u64, Instant)>,
    /// For each group, the drained nodes that were candidates in the previous decision.
    drained_candidates: BTreeMap<GroupId, Vec<NodeId>>,
}

/// A group's owner that is clearly less ready to serve the group than another candidate.
#[derive(Clone, Copy, Debug)]
struct OutperformedOwner {
    epoch: u64,
    since: Instant,
    failing_signals: ReadinessSignals,
    /// Whether the difference in readiness has lasted long enough to move the group.
    must_be_replaced: bool,
}

/// A candidate with its readiness for one group.
#[derive(Clone, Copy, Debug)]
struct RatedCandidate {
    candidate: Candidate,
    /// `None` if the node reports no readiness, or reports it for another revision. Such a node is
    /// neither better nor worse than any other.
    readiness: Option<GroupReadiness>,
    /// Whether the node reports readiness at all. Releases up to 0.4.0 do not.
    reports_readiness: bool,
}

impl RatedCandidate {
    fn new(candidate: Candidate, group: GroupId, state: &State, lease_core: &LeaseCore) -> RatedCandidate {
        let reported = lease_core.readiness_of(candidate.node);
        let readiness = reported.and_then(|r| r.for_group(group, state.revision));
        RatedCandidate { candidate, readiness, reports_readiness: reported.is_some() }
    }

    /// Returns whether this node is clearly more ready than `other`, and its forwarding tables are
    /// recent enough to replace `other`.
    fn outperforms(&self, other: &RatedCandidate) -> bool {
        self.candidate.has_recent_tables
            && self.readiness.zip(other.readiness).is_some_and(|(a, b)| a.is_clearly_better_than(&b))
    }

    fn has_failed_trial(&self) -> bool {
        self.readiness.is_some_and(|r| r.has_failed_trial)
    }

    fn may_preempt(&self, owner: &RatedCandidate) -> bool {
        !(self.reports_readiness && owner.reports_readiness)
            || self.readiness.zip(owner.readiness).is_some_and(|(a, b)| a.is_as_ready_as(&b))
    }
}

/// Returns whether `standby` is not selected because its last trial failed, and another candidate
/// without a failed trial can have the group. A switchover or preemption still tries the standby.
fn is_passed_over(
    standby: &RatedCandidate,
    candidates: &[RatedCandidate],
    group: &GroupState,
    state: &State,
) -> bool {
    let node = standby.candidate.node;
    if !standby.has_failed_trial() || group.owner == Some(node) {
        return false;
    }
    let is_owner = |c: &RatedCandidate| group.owner == Some(c.candidate.node);
    let preferred = group.config.prefer.as_deref().and_then(|name| state.member_named(name));
    let is_requested = match group.wanted {
        Some(wanted) => wanted.node == Some(node),
        None => {
            group.config.preempt
                && preferred.is_some_and(|m| m.node.id == node)
                && candidates.iter().any(is_owner)
        }
    };
    let excluded = group.wanted.and_then(|wanted| wanted.excluded_node);
    let is_alternative = |c: &RatedCandidate| {
        !c.has_failed_trial()
            && (c.candidate.has_recent_tables || is_owner(c))
            && excluded != Some(c.candidate.node)
    };
    !is_requested && candidates.iter().any(is_alternative)
}

impl ReadinessSelection {
    /// Returns the candidates without those for which a clearly better candidate exists. The owner
    /// is removed only after its [comparison delay](GroupReadiness::comparison_delay). A `drained`
    /// node is added if it is clearly better than all `candidates`.
    pub(super) fn best_candidates(
        &mut self,
        group: &GroupState,
        candidates: Vec<Candidate>,
        drained: &[Candidate],
        state: &State,
        lease_core: &LeaseCore,
        now: Instant,
    ) -> Vec<Candidate> {
        if SafetyRule::ReadyOwner.is_disabled() {
            return candidates;
        }
        let rate = |c: &Candidate| RatedCandidate::new(*c, group.id, state, lease_core);
        let is_owner = |c: &RatedCandidate| group.owner == Some(c.candidate.node);
        let mut rated: Vec<RatedCandidate> = candidates.iter().map(rate).collect();
        let earlier_reserves = self.drained_candidates.remove(&group.id).unwrap_or_default();
        let is_needed = |reserve: &RatedCandidate| {
            // A drained node that took the group as a last resort keeps it until another node has
            // finished recovering.
            let has_stepped_in = is_owner(reserve) && earlier_reserves.contains(&reserve.candidate.node);
            let is_recovering = |c: &RatedCandidate| {
                has_stepped_in
                    && c.readiness.zip(reserve.readiness).is_some_and(|(a, b)| !a.is_as_ready_as(&b))
            };
            rated.iter().all(|c| reserve.outperforms(c) || is_recovering(c))
        };
        let reserves: Vec<RatedCandidate> = drained.iter().map(rate).filter(is_needed).collect();
        if !reserves.is_empty() {
            self.drained_candidates.insert(group.id, reserves.iter().map(|c| c.candidate.node).collect());
        }
        rated.extend(reserves);
        let owner = rated.iter().copied().find(is_owner);
        self.track_health_checks(group, owner, &rated, now);
        let is_displaced = self.track_owner(group, owner, &rated, lease_core, now);
        let remains = |c: &&RatedCandidate| match is_owner(c) {
            true => !is_displaced,
            false => !rated.iter().any(|other| other.outperforms(c) && !(is_displaced && is_owner(other))),
        };
        let remaining: Vec<RatedCandidate> = rated.iter().filter(remains).copied().collect();
        let narrowed =
            remaining.iter().filter(|c| !is_passed_over(c, &remaining, group, state)).map(|c| Candidate {
                is_stable: c.candidate.is_stable && owner.is_none_or(|owner| c.may_preempt(&owner)),
                ..c.candidate
            });
        let mut narrowed: Vec<Candidate> = narrowed.collect();
        if narrowed.is_empty() {
            // The better node has gone, and an unready owner is better than none.
            narrowed.extend(owner.map(|owner| owner.candidate));
        }
        narrowed
    }

    /// Updates the record of the group's owner, and returns whether the owner must be replaced.
    fn track_owner(
        &mut self,
        group: &GroupState,
        owner: Option<RatedCandidate>,
        rated: &[RatedCandidate],
        lease_core: &LeaseCore,
        now: Instant,
    ) -> bool {
        let known = self.outperformed_owners.remove(&group.id).filter(|known| known.epoch == group.epoch);
        let Some(owner) = owner else { return false };
        let ownership = GroupOwnership { group: group.id, epoch: group.epoch };
        let better = rated.iter().find(|c| c.outperforms(&owner)).and_then(|c| c.readiness);
        let record = match (known, better.zip(owner.readiness)) {
            // An owner that has released the group no longer measures some signals, and may look
            // ready. The handover continues regardless.
            (Some(known), _)
                if known.must_be_replaced && lease_core.is_released_by(owner.candidate.node, ownership) =>
            {
                known
            }
            (_, Some((better, own))) => {
                let since = known.map_or(now, |known| known.since);
                let is_displaced = now.duration_since(since) >= own.failover_delay(&better);
                OutperformedOwner {
                    epoch: group.epoch,
                    since,
                    failing_signals: own.signals_worse_than(&better),
                    must_be_replaced: is_displaced,
                }
            }
            (_, None) => return false,
        };
        self.outperformed_owners.insert(group.id, record);
        record.must_be_replaced
    }

    fn track_health_checks(
        &mut self,
        group: &GroupState,
        owner: Option<RatedCandidate>,
        rated: &[RatedCandidate],
        now: Instant,
    ) {
        let known = self.suspect_health_checks.remove(&group.id).filter(|(epoch, _)| *epoch == group.epoch);
        let own =
            owner.and_then(|o| o.readiness).filter(|r| r.unready_signals.contains(ReadinessSignal::Backends));
        let mut all = rated.iter().filter_map(|c| c.readiness);
        if own.is_some_and(|own| all.any(|other| !own.is_as_ready_as(&other))) {
            self.suspect_health_checks.insert(group.id, known.unwrap_or((group.epoch, now)));
        }
    }

    /// Returns the readiness signals that fail on the group's owner, if the owner is being replaced
    /// because of them.
    pub(super) fn replacement_reason(&self, group: &GroupState) -> Option<ReadinessSignals> {
        self.outperformed_owners.get(&group.id).filter(|o| o.must_be_replaced).map(|o| o.failing_signals)
    }

    /// Returns the groups that may be about to move because their owner has lost its path to the
    /// backends, each with that owner.
    pub(super) fn suspect_health_checks(&self, state: &State, now: Instant) -> BTreeSet<(GroupId, NodeId)> {
        let recent = self
            .suspect_health_checks
            .iter()
            .filter(|(_, (_, since))| now.duration_since(*since) < MAX_HEALTH_STATE_DELAY);
        recent.filter_map(|(id, _)| Some((*id, state.group(*id)?.owner?))).collect()
    }

    /// Forgets the groups that no longer exist.
    pub(super) fn retain_existing_groups(&mut self, state: &State) {
        self.outperformed_owners.retain(|id, _| state.group(*id).is_some());
        self.drained_candidates.retain(|id, _| state.group(*id).is_some());
        self.suspect_health_checks.retain(|id, _| state.group(*id).is_some());
    }
}
