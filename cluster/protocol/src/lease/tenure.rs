//! Decides whether this node *has* a group, as the programs on its host see it. The gain and loss
//! hooks and the host's VIP addresses all follow this one state machine.
//!
//! A *tenure* is one uninterrupted period in which the node has the group. Unlike a lease, it
//! continues through an election, and through a new epoch that keeps the owner.
//!
//! ```text
//!                              a lease becomes valid
//!   not held ───────────────────────────────────────────────────────────▶ held
//!       ▲                                                                   │
//!       └───────────────────────────────────────────────────────────────────┘
//!         moved:    the group has another owner or none, or may have had one in a skipped epoch
//!         expired:  there has been no lease for longer than an election and the failover delay take
//!         removed:  the group no longer exists
//! ```
//!
//! The tenure of a group with a failover delay also continues while this node rejoins another timeline, because
//! that timeline's leader may have kept the group for it.
//!
//! A tenure permits nothing and is no part of the [safety argument](super): the data path and the
//! fence check the lease for every packet.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use komainu_proto::domain::{GroupId, NodeId};
use komainu_state::time::Instant;
use komainu_state::timeline::{is_base_epoch, timeline_of_epoch};

use super::held_groups::{GroupOwnerAssignment, LocalGroupLeases};

/// The reason why a tenure ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TenureEnd {
    /// The group has left this node.
    Moved,
    /// This node has had no lease for too long.
    Expired,
    /// The group was removed from the cluster configuration.
    Removed,
}

/// The beginning or the end of a tenure. The two alternate for each group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TenureChange {
    /// The tenure with this number has begun.
    Began(u64),
    /// The current tenure has ended.
    Ended(TenureEnd),
}

/// This node's tenures of one group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct GroupTenure {
    /// The number of the current tenure, which is unique within the process. It is `None` if this
    /// node does not have the group.
    pub current: Option<u64>,
    /// The reason why the most recent finished tenure ended.
    pub last_end: Option<TenureEnd>,
    /// The newest epoch of the latest tenure.
    pub ownership_epoch: u64,
    /// The time at which the newest lease expires or has ended.
    pub lease_ends_at: Instant,
    began_at: Instant,
    failover_delay: Duration,
    /// The last epoch of the latest tenure on the previous timeline.
    epoch_on_previous_timeline: Option<u64>,
    /// Whether this node has given up its store, and has not received the new assignments yet.
    is_rejoining: bool,
}

impl GroupTenure {
    /// Returns why the current tenure ends, if it does. `assignments` are empty while this node has no store.
    fn end_reason(
        &self,
        (me, group): (NodeId, GroupId),
        assignments: &BTreeMap<GroupId, GroupOwnerAssignment>,
        max_lease_gap: Duration,
        now: Instant,
    ) -> Option<TenureEnd> {
        let expires_at = self.lease_ends_at.saturating_add(max_lease_gap + self.failover_delay);
        match assignments.get(&group) {
            None if !(self.is_rejoining && assignments.is_empty()) => Some(TenureEnd::Removed),
            Some(a) if a.owner != Some(me) || self.may_have_left_before(a.ownership_epoch) => {
                Some(TenureEnd::Moved)
            }
            _ => (now >= expires_at).then_some(TenureEnd::Expired),
        }
    }

    /// Returns whether another node may have owned the group between this tenure's epoch and `epoch`.
    fn may_have_left_before(&self, epoch: u64) -> bool {
        if self.is_rejoining {
            let was_own = epoch == self.ownership_epoch || Some(epoch) == self.epoch_on_previous_timeline;
            return !was_own && !is_base_epoch(epoch);
        }
        // Otherwise the epoch jumps to a new timeline only when this node itself enters standalone mode.
        epoch > self.ownership_epoch + 1
            && timeline_of_epoch(epoch) == timeline_of_epoch(self.ownership_epoch)
    }

    /// Continues the tenure under `epoch`.
    fn continue_in_epoch(&mut self, epoch: u64) {
        if timeline_of_epoch(epoch) != timeline_of_epoch(self.ownership_epoch) {
            self.epoch_on_previous_timeline = Some(self.ownership_epoch);
        }
        self.ownership_epoch = epoch;
        self.is_rejoining = false;
    }
}

/// The tenures of all groups that this process has held.
#[derive(Debug, Default)]
pub(super) struct Tenures {
    groups: BTreeMap<GroupId, GroupTenure>,
    last_number: u64,
    /// The groups that wait for a silent owner, each with its delay.
    pub(super) failover_delays: BTreeMap<GroupId, Duration>,
    /// The changes that the heartbeat thread has not passed to the data path yet.
    pub(super) changes: VecDeque<(GroupId, TenureChange)>,
}

impl Tenures {
    pub(super) fn groups(&self) -> &BTreeMap<GroupId, GroupTenure> {
        &self.groups
    }

    /// Returns when the oldest of the current tenures began.
    pub(super) fn oldest_began_at(&self) -> Option<Instant> {
        self.groups.values().filter(|tenure| tenure.current.is_some()).map(|tenure| tenure.began_at).min()
    }

    /// Begins and ends tenures to match the assignments and leases of the node `me`. A tenure
    /// outlasts its lease by `max_lease_gap` and the group's failover delay.
    pub(super) fn update(
        &mut self,
        me: NodeId,
        leases: &LocalGroupLeases,
        max_lease_gap: Duration,
        now: Instant,
    ) {
        let assignments = leases.assignments();
        for (&group, tenure) in self.groups.iter_mut().filter(|(_, tenure)| tenure.current.is_some()) {
            if let Some(end) = tenure.end_reason((me, group), assignments, max_lease_gap, now) {
                tenure.current = None;
                tenure.last_end = Some(end);
                self.changes.push_back((group, TenureChange::Ended(end)));
                continue;
            }
            if let Some(assignment) = assignments.get(&group) {
                tenure.continue_in_epoch(assignment.ownership_epoch);
            }
            // The lease may have been ended early. A valid one is entered again below.
            tenure.lease_ends_at = tenure.lease_ends_at.min(now);
        }
        // A node has no assignments while it replaces its store. It must still be able to say why
        // it has lost its groups.
        self.groups.retain(|group, _| assignments.is_empty() || assignments.contains_key(group));
        for (group, lease) in leases.data_path_leases().filter(|(_, lease)| lease.answer_arp_until > now) {
            let tenure = self.groups.entry(group).or_default();
            if tenure.current.is_none() {
                self.last_number += 1;
                *tenure = GroupTenure {
                    current: Some(self.last_number),
                    last_end: tenure.last_end,
                    began_at: now,
                    ..GroupTenure::default()
                };
                self.changes.push_back((group, TenureChange::Began(self.last_number)));
            }
            tenure.ownership_epoch = lease.ownership_epoch;
            tenure.lease_ends_at = lease.answer_arp_until;
            tenure.failover_delay = self.failover_delays.get(&group).copied().unwrap_or_default();
        }
    }

    /// Ends the tenures of the groups without a failover delay, because this node yields to another node's
    /// log history.
    pub(super) fn begin_rejoining(&mut self) {
        for (&group, tenure) in self.groups.iter_mut().filter(|(_, tenure)| tenure.current.is_some()) {
            if tenure.failover_delay.is_zero() {
                tenure.current = None;
                tenure.last_end = Some(TenureEnd::Moved);
                self.changes.push_back((group, TenureChange::Ended(TenureEnd::Moved)));
            } else {
                tenure.is_rejoining = true;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use komainu_state::ownership::GroupOwnership;
    use komainu_state::timeline::log_branch_base_ownership_epoch;

    use super::TenureChange::{Began, Ended};
    use super::TenureEnd::{Expired, Moved, Removed};
    use super::*;

    #[test]
    fn tenure_ends_only_if_the_group_leaves_or_the_lease_stays_away() {
        let (me, group, standalone) = (NodeId(1), GroupId(1), log_branch_base_ownership_epoch(4) + 1);
        let mut leases = LocalGroupLeases::new(me, Duration::ZERO, 0);
        leases.set_installed_tables_log_index(1);
        let mut tenures = Tenures::default();
        // Each row has the time, the owner with its epoch, and whether an 80 ms lease is granted.
        for (what, ms, assigned, is_granted, expected) in [
            ("assigned without a lease", 0, Some((1, 1)), false, &[][..]),
            ("first lease", 10, Some((1, 1)), true, &[Began(1)]),
            ("short gap", 1080, Some((1, 1)), false, &[]),
            ("end of the short gap", 1085, Some((1, 1)), true, &[]),
            ("next epoch", 1100, Some((1, 2)), true, &[]),
            ("skipped epoch", 1120, Some((1, 4)), true, &[Ended(Moved), Began(2)]),
            ("standalone mode", 1140, Some((1, standalone)), true, &[]),
            ("long stall", 2220, Some((1, standalone)), true, &[Ended(Expired), Began(3)]),
            ("other owner", 2240, Some((2, standalone + 1)), false, &[Ended(Moved)]),
            ("back again", 2260, Some((1, standalone + 2)), true, &[Began(4)]),
            ("group removed", 2280, None, false, &[Ended(Removed)]),
        ] {
            let now = Instant(ms * 1_000_000);
            let assignment = |(owner, ownership_epoch)| {
                (group, GroupOwnerAssignment { owner: Some(NodeId(owner)), ownership_epoch, log_index: 1 })
            };
            leases.set_assignments(assigned.map(assignment).into_iter().collect());
            if let Some((_, ownership_epoch)) = assigned.filter(|_| is_granted) {
                let until = now.saturating_add(Duration::from_millis(80));
                leases.record_lease_grant(GroupOwnership { group, ownership_epoch }, until);
            }
            leases.refresh_leases(now, &mut VecDeque::new());
            tenures.update(me, &leases, Duration::from_secs(1), now);
            let changes: Vec<TenureChange> = tenures.changes.drain(..).map(|(_, change)| change).collect();
            assert_eq!(changes, expected, "{what}");
        }
    }
}
