//! Notices when this node may have missed the ends of connections that other nodes forwarded.

use std::collections::{BTreeMap, BTreeSet};

use komainu_proto::domain::{GroupId, NodeId};
use komainu_protocol::flowsync::GroupOwnership;

#[derive(Debug, Default)]
pub(super) struct LostReportDetector {
    pub(super) active_active_groups: BTreeSet<GroupId>,
    /// The latest epoch under which this node has forwarded for each group.
    epochs: BTreeMap<GroupId, u64>,
    synchronised_peers: Vec<NodeId>,
}

impl LostReportDetector {
    /// Returns the groups that this node has taken over since the previous call, and its active/active groups
    /// if a peer has failed. A lease that only lapsed for a moment is no takeover.
    pub(super) fn affected_groups(
        &mut self,
        owned: &[GroupOwnership],
        synchronised_peers: Vec<NodeId>,
    ) -> Vec<u32> {
        let has_lost_peer = self.synchronised_peers.iter().any(|peer| !synchronised_peers.contains(peer));
        self.synchronised_peers = synchronised_peers;
        let affected = owned.iter().filter(|o| {
            let is_new = self.epochs.insert(o.group, o.ownership_epoch) != Some(o.ownership_epoch);
            is_new || has_lost_peer && self.active_active_groups.contains(&o.group)
        });
        affected.map(|o| o.group.0).collect()
    }

    /// Forgets the groups that have been removed.
    pub(super) fn retain_groups(&mut self, exists: impl Fn(GroupId) -> bool) {
        self.epochs.retain(|group, _| exists(*group));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn takeover_or_a_lost_active_peer_counts_but_a_lapse_or_a_lost_standby_does_not() {
        let mut detector =
            LostReportDetector { active_active_groups: [GroupId(2)].into(), ..Default::default() };
        let mut step = |owned: &[(u32, u64)], peers: &[u64]| {
            let own = |&(group, ownership_epoch)| GroupOwnership { group: GroupId(group), ownership_epoch };
            detector.affected_groups(
                &owned.iter().map(own).collect::<Vec<_>>(),
                peers.iter().copied().map(NodeId).collect(),
            )
        };
        assert_eq!(step(&[(1, 5), (2, 0)], &[7]), [1, 2]);
        assert!(step(&[(2, 0)], &[7, 8]).is_empty());
        assert!(step(&[(1, 5), (2, 0)], &[7, 8]).is_empty());
        assert_eq!(step(&[(1, 5), (2, 0)], &[8]), [2]);
        assert_eq!(step(&[(1, 7), (2, 0)], &[8]), [1]);
    }
}
