//! Detects that a group's traffic reaches no balancer that forwards it.
//!
//! Until the owner hook has moved the addresses, clients depend on the former owner. A former owner
//! that still forwards a group says so in each of its queries to the new owner. One that has died or
//! restarted does not.

use std::collections::BTreeMap;
use std::time::Duration;

use komainu_proto::domain::GroupId;
use tokio::time::Instant;

use super::schedule::AddressMoveProgress;

/// How long a move may go on without a query from a former owner before it counts as an outage. A
/// former owner sends several queries per second.
const MAX_FORMER_OWNER_SILENCE: Duration = Duration::from_secs(3);

/// The evidence that the traffic of this node's groups is forwarded.
#[derive(Debug, Default)]
pub(super) struct UndeliveredTrafficDetector {
    /// When a former owner last said that it forwards the group.
    forwarded_at: BTreeMap<GroupId, Instant>,
    /// The latest epoch in which this node's hook confirmed the group's addresses.
    confirmed_epochs: BTreeMap<GroupId, u64>,
}

impl UndeliveredTrafficDetector {
    pub(super) fn record_forwarding_by_former_owner(
        &mut self,
        groups: impl Iterator<Item = GroupId>,
        now: Instant,
    ) {
        self.forwarded_at.retain(|_, at| now.duration_since(*at) < MAX_FORMER_OWNER_SILENCE);
        self.forwarded_at.extend(groups.map(|group| (group, now)));
    }

    pub(super) fn record_confirmed_moves(&mut self, moves: &[AddressMoveProgress]) {
        let confirmed = moves.iter().filter(|progress| progress.is_confirmed).map(|p| &p.owned_group);
        self.confirmed_epochs.extend(confirmed.map(|owned| (owned.group, owned.ownership_epoch)));
    }

    /// Returns whether the group's addresses are neither on this node nor on a former owner that
    /// forwards them.
    pub(super) fn is_undelivered(&self, progress: &AddressMoveProgress, now: Instant) -> bool {
        let owned = &progress.owned_group;
        // The hook starts over within an epoch when an address is added. The other addresses stay
        // on this node.
        let has_arrived = self.confirmed_epochs.get(&owned.group) == Some(&owned.ownership_epoch);
        let last_forwarded_at = self
            .forwarded_at
            .get(&owned.group)
            .map_or(progress.owner_since, |at| progress.owner_since.max(*at));
        !has_arrived && now.duration_since(last_forwarded_at) >= MAX_FORMER_OWNER_SILENCE
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::announcement::owner_hook::schedule::{OwnedGroup, OwnerHookSchedule};

    #[test]
    fn traffic_is_undelivered_only_without_a_former_owner_and_before_the_first_confirmation() {
        let mut owned = OwnedGroup {
            group: GroupId(1),
            ownership_epoch: 3,
            name: "web".to_owned(),
            vips: vec![],
            snat_addresses: vec![],
        };
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut schedule = OwnerHookSchedule::new(Duration::from_secs(30));
        let mut detector = UndeliveredTrafficDetector::default();
        let progress =
            |schedule: &OwnerHookSchedule| schedule.vip_move_progress_of_groups().next().unwrap().clone();

        schedule.set_owned_groups(vec![owned.clone()], start);
        assert!(!detector.is_undelivered(&progress(&schedule), at(2)));
        assert!(detector.is_undelivered(&progress(&schedule), at(3)));

        detector.record_forwarding_by_former_owner([GroupId(1)].into_iter(), at(5));
        detector.record_forwarding_by_former_owner([GroupId(2)].into_iter(), at(7));
        assert!(!detector.is_undelivered(&progress(&schedule), at(7)));
        assert!(detector.is_undelivered(&progress(&schedule), at(8)));

        schedule.record_result(&owned, Ok(()), at(9));
        detector.record_confirmed_moves(&[progress(&schedule)]);
        owned.vips.push([192, 0, 2, 101].into());
        schedule.set_owned_groups(vec![owned.clone()], at(10));
        assert!(!detector.is_undelivered(&progress(&schedule), at(20)));

        owned.ownership_epoch = 5;
        schedule.set_owned_groups(vec![owned], at(30));
        assert!(detector.is_undelivered(&progress(&schedule), at(40)));
    }
}
