//! Notices when this node may have missed the ends of connections that other nodes forwarded.

use std::collections::{BTreeMap, BTreeSet};

use komainu_proto::domain::{GroupId, NodeId};
use komainu_protocol::flowsync::GroupOwnership;
use komainu_state::encryption::SessionId;

#[derive(Debug, Default)]
pub(super) struct LostReportDetector {
    pub(super) active_active_groups: BTreeSet<GroupId>,
    /// The latest epoch under which this node has forwarded for each group.
    epochs: BTreeMap<GroupId, u64>,
    /// The session of each reachable peer, which changes when the peer restarts.
    sessions: BTreeMap<NodeId, SessionId>,
    has_peer_restarted: bool,
}

impl LostReportDetector {
    /// Returns the groups that this node has taken over since the previous call, and its active/active groups
    /// if a peer has failed. A lease that only lapsed for a moment is no takeover.
    pub(super) fn affected_groups(
        &mut self,
        owned: &[GroupOwnership],
        is_reachable: impl Fn(NodeId) -> bool,
    ) -> Vec<u32> {
        let peer_count = self.sessions.len();
        self.sessions.retain(|peer, _| is_reachable(*peer));
        let has_lost_peer = std::mem::take(&mut self.has_peer_restarted) || self.sessions.len() < peer_count;
        let affected = owned.iter().filter(|o| {
            let is_new = self.epochs.insert(o.group, o.ownership_epoch) != Some(o.ownership_epoch);
            is_new || has_lost_peer && self.active_active_groups.contains(&o.group)
        });
        affected.map(|o| o.group.0).collect()
    }

    /// Records the session of a reachable peer's report.
    pub(super) fn record_session(&mut self, peer: NodeId, session: SessionId) {
        self.has_peer_restarted |=
            self.sessions.insert(peer, session).is_some_and(|before| before != session);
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
        // Each peer is a node ID and a session.
        let mut step = |owned: &[(u32, u64)], peers: &[(u64, u8)]| {
            for (peer, session) in peers {
                detector.record_session(NodeId(*peer), SessionId([*session; _]));
            }
            let own = |&(group, ownership_epoch)| GroupOwnership { group: GroupId(group), ownership_epoch };
            let owned: Vec<_> = owned.iter().map(own).collect();
            detector.affected_groups(&owned, |node| peers.iter().any(|(peer, _)| *peer == node.0))
        };
        assert_eq!(step(&[(1, 5), (2, 0)], &[(7, 0)]), [1, 2]);
        assert!(step(&[(2, 0)], &[(7, 0), (8, 0)]).is_empty());
        assert!(step(&[(1, 5), (2, 0)], &[(7, 0), (8, 0)]).is_empty());
        assert_eq!(step(&[(1, 5), (2, 0)], &[(8, 0)]), [2]);
        assert_eq!(step(&[(1, 7), (2, 0)], &[(8, 0)]), [1]);
        assert_eq!(step(&[(1, 7), (2, 0)], &[(8, 1)]), [2]);
    }
}
