//! Narrows the candidates for a group. This is the only place in which the leader compares their faults and
//! their [readiness](komainu_state::readiness).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use komainu_proto::domain::{GroupId, NodeId};
use komainu_state::readiness::{GroupReadiness, ReadinessSignal, ReadinessSignals};
use komainu_state::rules::SafetyRule;
use komainu_state::time::Instant;
use komainu_state::{GroupState, State};

use super::candidate::OwnerCandidate;
use crate::lease::{GroupOwnership, LeaseStateMachine};

/// An owner's health checks may fail while another balancer still reaches the backends. The leader
/// holds back such failures for at most this time. With the default check settings, the group moves
/// within this time: the wait begins with the first timeout, and two more take about 4.5 s.
const MAX_BACKEND_DOWN_DELAY: Duration = Duration::from_secs(7);

/// A group moves if only another node has reached its gateway for this long. Nodes probe at different times,
/// so one may notice a router restart about 0.5 s before another.
const GATEWAY_LOSS_FAILOVER_DELAY: Duration = Duration::from_secs(1);

/// The leader's record of the owners that are less ready than another balancer.
#[derive(Debug, Default)]
pub(super) struct ReadinessBasedOwnerSelector {
    less_ready_owners: BTreeMap<GroupId, LessReadyOwner>,
    /// The VIP groups whose owner reaches fewer backends than another candidate does. Each value
    /// holds the ownership epoch and the time at which this condition began.
    suspect_health_checks: BTreeMap<GroupId, (u64, Instant)>,
    /// For each VIP group, the drained nodes that were candidates when the leader last selected its
    /// owner.
    drained_candidates: BTreeMap<GroupId, Vec<NodeId>>,
}

/// An owner that is clearly less ready than another candidate to serve its group.
#[derive(Clone, Copy, Debug)]
struct LessReadyOwner {
    ownership_epoch: u64,
    less_ready_since: Instant,
    failing_signals: ReadinessSignals,
    /// Whether the difference in readiness has lasted long enough to move the group.
    must_be_replaced: bool,
}

/// The respect in which one candidate is clearly worse than another.
#[derive(Clone, Copy, Debug)]
struct Disadvantage {
    /// The time for which an owner may be worse before it loses the group.
    failover_delay: Duration,
    /// This is empty for a fault of the whole node.
    failing_signals: ReadinessSignals,
}

/// A candidate with its readiness for one group.
#[derive(Clone, Copy, Debug)]
struct CandidateWithReadiness {
    candidate: OwnerCandidate,
    /// The node's readiness for the group, or `None` if the node reports none for the current
    /// configuration revision. A node with `None` ranks neither above nor below any other node.
    readiness: Option<GroupReadiness>,
    /// Whether the node reports readiness at all. Releases up to 0.4.0 do not.
    reports_readiness: bool,
}

impl CandidateWithReadiness {
    fn new(
        candidate: OwnerCandidate,
        group: GroupId,
        state: &State,
        lease_core: &LeaseStateMachine,
    ) -> CandidateWithReadiness {
        let reported = lease_core.gossip().readiness_of(candidate.node);
        let readiness = reported.and_then(|r| r.for_group(group, state.revision));
        CandidateWithReadiness { candidate, readiness, reports_readiness: reported.is_some() }
    }

    /// Returns whether this node should replace `other` as the owner.
    fn is_clearly_more_ready_than(&self, other: &CandidateWithReadiness) -> bool {
        other.disadvantage_against(self).is_some()
    }

    /// Returns the disadvantage that moves a group soonest, if `other` has fewer faults of the whole node.
    /// With equal faults, `other` needs recent forwarding tables, and must be certain to serve more services.
    fn disadvantage_against(&self, other: &CandidateWithReadiness) -> Option<Disadvantage> {
        let faults = self.candidate.faults;
        let other_faults = other.candidate.faults;
        if faults < other_faults {
            return None;
        }
        let of_node = (faults > other_faults).then(|| Disadvantage {
            failover_delay: match faults.lacks_link == other_faults.lacks_link {
                true => GATEWAY_LOSS_FAILOVER_DELAY,
                false => Duration::ZERO,
            },
            failing_signals: ReadinessSignals::default(),
        });
        let both =
            self.readiness.zip(other.readiness).filter(|_| other.candidate.has_recent_forwarding_tables);
        let of_group =
            both.filter(|(own, better)| better.is_clearly_better_than(own)).map(|(own, better)| {
                Disadvantage {
                    failover_delay: own.failover_delay(&better),
                    failing_signals: own.readiness_checks_worse_than(&better),
                }
            });
        of_node.into_iter().chain(of_group).min_by_key(|disadvantage| disadvantage.failover_delay)
    }

    fn failed_last_ownership_attempt(&self) -> bool {
        self.readiness.is_some_and(|r| r.failed_last_ownership_attempt)
    }

    fn may_preempt(&self, owner: &CandidateWithReadiness) -> bool {
        !(self.reports_readiness && owner.reports_readiness)
            || self.readiness.zip(owner.readiness).is_some_and(|(a, b)| a.is_as_ready_as(&b))
    }
}

/// Returns whether owner selection skips `standby`. A standby is skipped if its last attempt to
/// serve the group failed and another candidate has no such failure. A switchover or preemption can
/// still select the standby.
fn is_skipped_after_owner_failure(
    standby: &CandidateWithReadiness,
    candidates: &[CandidateWithReadiness],
    group: &GroupState,
    state: &State,
) -> bool {
    let node = standby.candidate.node;
    if !standby.failed_last_ownership_attempt() || group.owner == Some(node) {
        return false;
    }
    let is_owner = |c: &CandidateWithReadiness| group.owner == Some(c.candidate.node);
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
    let is_alternative = |c: &CandidateWithReadiness| {
        !c.failed_last_ownership_attempt()
            && (c.candidate.has_recent_forwarding_tables || is_owner(c))
            && excluded != Some(c.candidate.node)
    };
    !is_requested && candidates.iter().any(is_alternative)
}

/// Returns whether `track_required` allows `node` to own the group. A serving owner remains allowed
/// until a tracked check has failed, whereas a new owner must be known to pass all of them.
fn meets_track_requirement(
    node: NodeId,
    group: &GroupState,
    state: &State,
    lease_core: &LeaseStateMachine,
) -> bool {
    if !group.config.track_required {
        return true;
    }
    let readiness =
        lease_core.gossip().readiness_of(node).and_then(|r| r.for_group(group.id, state.revision));
    let ownership = GroupOwnership { group: group.id, ownership_epoch: group.epoch };
    match group.owner == Some(node) && !lease_core.held().is_group_released_by_node(node, ownership) {
        true => !readiness.is_some_and(|r| r.failing_signals.contains(ReadinessSignal::Track)),
        false => readiness.is_some_and(|r| !r.unready_signals.contains(ReadinessSignal::Track)),
    }
}

impl ReadinessBasedOwnerSelector {
    /// Returns the candidates, except those that are clearly less ready than another. The owner is
    /// removed only after its failover delay. A `drained` node is
    /// added if it is clearly more ready than all `candidates`.
    pub(super) fn best_candidates(
        &mut self,
        group: &GroupState,
        candidates: Vec<OwnerCandidate>,
        drained: &[OwnerCandidate],
        state: &State,
        lease_core: &LeaseStateMachine,
        now: Instant,
    ) -> Vec<OwnerCandidate> {
        if SafetyRule::ReadyOwner.is_disabled() {
            return candidates;
        }
        let rate = |c: &OwnerCandidate| CandidateWithReadiness::new(*c, group.id, state, lease_core);
        let is_owner = |c: &CandidateWithReadiness| group.owner == Some(c.candidate.node);
        let is_allowed = |c: &&OwnerCandidate| meets_track_requirement(c.node, group, state, lease_core);
        let mut rated: Vec<CandidateWithReadiness> = candidates.iter().filter(is_allowed).map(rate).collect();
        let earlier_reserves = self.drained_candidates.remove(&group.id).unwrap_or_default();
        let is_needed = |reserve: &CandidateWithReadiness| {
            // A drained node may have become the owner as a last resort. It keeps the VIP group
            // until another node has fully recovered.
            let has_stepped_in = is_owner(reserve) && earlier_reserves.contains(&reserve.candidate.node);
            let is_recovering = |c: &CandidateWithReadiness| {
                has_stepped_in
                    && c.readiness.zip(reserve.readiness).is_some_and(|(a, b)| !a.is_as_ready_as(&b))
            };
            rated.iter().all(|c| reserve.is_clearly_more_ready_than(c) || is_recovering(c))
        };
        let reserves: Vec<CandidateWithReadiness> =
            drained.iter().filter(is_allowed).map(rate).filter(is_needed).collect();
        if !reserves.is_empty() {
            self.drained_candidates.insert(group.id, reserves.iter().map(|c| c.candidate.node).collect());
        }
        rated.extend(reserves);
        let owner = rated.iter().copied().find(is_owner);
        self.track_health_checks(group, owner, &rated, now);
        let is_displaced = self.track_owner_readiness(group, owner, &rated, lease_core, now);
        self.record_failed_track_requirement(group, state, lease_core, now);
        let excludes = |other: &CandidateWithReadiness, c: &CandidateWithReadiness| match is_owner(other) {
            true if is_displaced => other.candidate.faults < c.candidate.faults,
            _ => other.is_clearly_more_ready_than(c),
        };
        let remains = |c: &&CandidateWithReadiness| match is_owner(c) {
            true => !is_displaced,
            false => !rated.iter().any(|other| excludes(other, c)),
        };
        let remaining: Vec<CandidateWithReadiness> = rated.iter().filter(remains).copied().collect();
        let narrowed = remaining
            .iter()
            .filter(|c| !is_skipped_after_owner_failure(c, &remaining, group, state))
            .map(|c| OwnerCandidate {
                is_stable_enough_to_preempt: c.candidate.is_stable_enough_to_preempt
                    && owner.is_none_or(|owner| c.may_preempt(&owner)),
                ..c.candidate
            });
        let mut narrowed: Vec<OwnerCandidate> = narrowed.collect();
        if narrowed.is_empty() {
            // The more ready node is no longer available, so keep the current owner. An unready
            // owner is better than none.
            narrowed.extend(owner.map(|owner| owner.candidate));
        }
        narrowed
    }

    /// Tracks whether the VIP group's owner is less ready than another candidate. Returns `true` if
    /// the owner must be replaced.
    fn track_owner_readiness(
        &mut self,
        group: &GroupState,
        owner: Option<CandidateWithReadiness>,
        rated: &[CandidateWithReadiness],
        lease_core: &LeaseStateMachine,
        now: Instant,
    ) -> bool {
        let known =
            self.less_ready_owners.remove(&group.id).filter(|known| known.ownership_epoch == group.epoch);
        let Some(owner) = owner else { return false };
        let ownership = GroupOwnership { group: group.id, ownership_epoch: group.epoch };
        let disadvantages = rated.iter().filter_map(|other| owner.disadvantage_against(other));
        let record = match (known, disadvantages.min_by_key(|disadvantage| disadvantage.failover_delay)) {
            // An owner that has released the group stops measuring some readiness conditions, so it
            // may appear ready again. The handover continues regardless.
            (Some(known), _)
                if known.must_be_replaced
                    && lease_core.held().is_group_released_by_node(owner.candidate.node, ownership) =>
            {
                known
            }
            (_, Some(disadvantage)) => {
                let since = known.map_or(now, |known| known.less_ready_since);
                let is_displaced = now.duration_since(since) >= disadvantage.failover_delay;
                LessReadyOwner {
                    ownership_epoch: group.epoch,
                    less_ready_since: since,
                    failing_signals: disadvantage.failing_signals,
                    must_be_replaced: is_displaced,
                }
            }
            (_, None) => return false,
        };
        self.less_ready_owners.insert(group.id, record);
        record.must_be_replaced
    }

    /// Marks the owner for replacement at once if it fails a check that the group requires.
    fn record_failed_track_requirement(
        &mut self,
        group: &GroupState,
        state: &State,
        lease_core: &LeaseStateMachine,
        now: Instant,
    ) {
        let Some(owner) = group.owner.filter(|_| group.config.track_required) else { return };
        let readiness =
            lease_core.gossip().readiness_of(owner).and_then(|r| r.for_group(group.id, state.revision));
        if let Some(own) = readiness.filter(|r| r.failing_signals.contains(ReadinessSignal::Track)) {
            let record = LessReadyOwner {
                ownership_epoch: group.epoch,
                less_ready_since: now,
                failing_signals: own.failing_signals,
                must_be_replaced: true,
            };
            self.less_ready_owners.insert(group.id, record);
        }
    }

    fn track_health_checks(
        &mut self,
        group: &GroupState,
        owner: Option<CandidateWithReadiness>,
        rated: &[CandidateWithReadiness],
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

    /// Returns the readiness conditions that the group's owner fails, if they are the reason for
    /// its replacement.
    pub(super) fn replacement_reason(&self, group: &GroupState) -> Option<ReadinessSignals> {
        let replaced = self.less_ready_owners.get(&group.id).filter(|owner| owner.must_be_replaced)?;
        Some(replaced.failing_signals).filter(|signals| !signals.is_empty())
    }

    /// Returns the (group, owner) pairs in which the owner has lost its path to the backends. These
    /// groups may be about to move.
    pub(super) fn suspect_health_checks(&self, state: &State, now: Instant) -> BTreeSet<(GroupId, NodeId)> {
        let recent = self
            .suspect_health_checks
            .iter()
            .filter(|(_, (_, since))| now.duration_since(*since) < MAX_BACKEND_DOWN_DELAY);
        recent.filter_map(|(id, _)| Some((*id, state.group(*id)?.owner?))).collect()
    }

    /// Forgets the groups that no longer exist.
    pub(super) fn retain_existing_groups(&mut self, state: &State) {
        self.less_ready_owners.retain(|id, _| state.group(*id).is_some());
        self.drained_candidates.retain(|id, _| state.group(*id).is_some());
        self.suspect_health_checks.retain(|id, _| state.group(*id).is_some());
    }
}
