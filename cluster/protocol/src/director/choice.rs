//! Chooses a group's owner among the remaining candidates.

use std::collections::BTreeMap;

use komainu_proto::domain::NodeId;
use komainu_state::{GroupState, State};

use super::candidate::OwnerCandidate;

/// Counts the groups that each node owns.
pub(super) fn groups_per_node(state: &State) -> BTreeMap<NodeId, usize> {
    let mut load = BTreeMap::new();
    for owner in state.groups.iter().filter_map(|g| g.owner) {
        *load.entry(owner).or_default() += 1;
    }
    load
}

/// Selects a standby that still has the flows of a restarted owner. Skips a standby if an operator
/// has moved the group away from it.
pub(super) fn choose_synced_standby(
    group: &GroupState,
    synced: &[NodeId],
    candidates: &[OwnerCandidate],
    load: &BTreeMap<NodeId, usize>,
) -> Option<NodeId> {
    let switchover = group.wanted.as_ref();
    let is_wanted = |node: NodeId| {
        switchover.is_none_or(|w| w.node.is_none_or(|n| n == node) && w.excluded_node != Some(node))
    };
    let ready = candidates
        .iter()
        .filter(|c| c.has_recent_forwarding_tables && synced.contains(&c.node) && is_wanted(c.node));
    ready.map(|c| c.node).min_by_key(|node| (load.get(node).copied().unwrap_or(0), *node))
}

/// Selects a group's owner in the order that the [parent module](super) lists. Returns `None` if no
/// node can own the group.
pub(super) fn choose_owner(
    group: &GroupState,
    prefer: Option<NodeId>,
    candidates: &[OwnerCandidate],
    load: &BTreeMap<NodeId, usize>,
    followers: Option<&[NodeId]>,
) -> Option<NodeId> {
    let find_eligible = |node: NodeId| candidates.iter().find(|c| c.node == node);
    // A node with outdated forwarding tables cannot become the owner, but can remain the owner.
    let ready = |node: NodeId| {
        find_eligible(node).filter(|c| c.has_recent_forwarding_tables || group.owner == Some(node))
    };
    let wanted = group.wanted.as_ref();
    if let Some(node) = wanted.and_then(|w| w.node).filter(|n| ready(*n).is_some()) {
        return Some(node);
    }
    // A switchover without a target node excludes the group's previous owner, unless that node is
    // the only candidate.
    let not = wanted.filter(|w| w.node.is_none()).and_then(|w| w.excluded_node);
    let owner = group.owner.filter(|o| find_eligible(*o).is_some());
    if let Some(c) = prefer.filter(|n| Some(*n) != not).and_then(ready)
        && (owner.is_none() || (group.config.preempt && c.is_stable_enough_to_preempt && wanted.is_none()))
    {
        return Some(c.node);
    }
    if let Some(owner) = owner.filter(|o| Some(*o) != not) {
        return Some(owner);
    }
    let best = |ready_only: bool| {
        candidates
            .iter()
            .filter(|c| Some(c.node) != not && (c.has_recent_forwarding_tables || !ready_only))
            // Prefer a standby that has the owner's flows, even if the owner is dead. Then prefer
            // the node with the fewest groups.
            .min_by_key(|c| {
                let lacks = followers.is_some_and(|f| !f.contains(&c.node));
                (lacks, load.get(&c.node).copied().unwrap_or(0))
            })
            .map(|c| c.node)
    };
    best(true).or(owner).or_else(|| best(false)).or(not.filter(|n| find_eligible(*n).is_some()))
}

#[cfg(test)]
mod tests {
    use komainu_proto::domain::{Group, GroupId};
    use komainu_state::SwitchoverTarget;

    use super::*;

    fn test_group(owner: Option<u64>) -> GroupState {
        GroupState {
            id: GroupId(1),
            config: Group {
                name: "web".to_owned(),
                vips: Vec::new(),
                inside_vips: Vec::new(),
                snat: Vec::new(),
                ..Group::default()
            },
            owner: owner.map(NodeId),
            epoch: 3,
            assigned_index: 1,
            wanted: None,
            generation: None,
        }
    }

    fn eligible_candidates(nodes: &[u64]) -> Vec<OwnerCandidate> {
        nodes
            .iter()
            .map(|&n| OwnerCandidate {
                faults: Default::default(),
                node: NodeId(n),
                is_stable_enough_to_preempt: true,
                has_recent_forwarding_tables: true,
            })
            .collect()
    }

    fn chosen_owner(group: &GroupState, prefer: Option<u64>, candidates: &[OwnerCandidate]) -> Option<u64> {
        choose_owner(group, prefer.map(NodeId), candidates, &BTreeMap::new(), None).map(|n| n.0)
    }

    #[test]
    fn an_owner_keeps_its_group() {
        assert_eq!(chosen_owner(&test_group(Some(2)), None, &eligible_candidates(&[1, 2])), Some(2));
        assert_eq!(chosen_owner(&test_group(Some(2)), Some(1), &eligible_candidates(&[1, 2])), Some(2));
    }

    #[test]
    fn preferred_node_takes_unowned_groups_and_preempts_if_enabled() {
        assert_eq!(chosen_owner(&test_group(None), Some(2), &eligible_candidates(&[1, 2])), Some(2));
        assert_eq!(chosen_owner(&test_group(Some(3)), Some(2), &eligible_candidates(&[1, 2])), Some(2));
        let mut g = test_group(Some(1));
        g.config.preempt = true;
        assert_eq!(chosen_owner(&g, Some(2), &eligible_candidates(&[1, 2])), Some(2));
        // The preferred node does not preempt before its delay has passed, or against an operator's
        // switchover.
        let mut unsteady = eligible_candidates(&[1, 2]);
        unsteady[1].is_stable_enough_to_preempt = false;
        assert_eq!(chosen_owner(&g, Some(2), &unsteady), Some(1));
        g.wanted = Some(SwitchoverTarget { node: Some(NodeId(1)), excluded_node: None, index: 1 });
        assert_eq!(chosen_owner(&g, Some(2), &eligible_candidates(&[1, 2])), Some(1));
    }

    #[test]
    fn switchover_overrides_the_preferred_node() {
        let mut g = test_group(Some(1));
        g.wanted = Some(SwitchoverTarget { node: Some(NodeId(2)), excluded_node: None, index: 1 });
        assert_eq!(chosen_owner(&g, Some(1), &eligible_candidates(&[1, 2])), Some(2));
        assert_eq!(chosen_owner(&g, Some(1), &eligible_candidates(&[1])), Some(1));
        g.wanted = Some(SwitchoverTarget { node: None, excluded_node: Some(NodeId(1)), index: 1 });
        assert_eq!(chosen_owner(&g, Some(1), &eligible_candidates(&[1, 2, 3])), Some(2));
        assert_eq!(chosen_owner(&g, Some(1), &eligible_candidates(&[1])), Some(1));
    }

    #[test]
    fn least_loaded_node_is_chosen_without_a_preference() {
        let load = BTreeMap::from([(NodeId(1), 2), (NodeId(2), 1)]);
        assert_eq!(
            choose_owner(&test_group(None), None, &eligible_candidates(&[1, 2]), &load, None),
            Some(NodeId(2))
        );
    }

    #[test]
    fn group_of_a_dead_owner_moves_to_the_standby_with_its_flows() {
        let load = BTreeMap::from([(NodeId(1), 2), (NodeId(2), 1)]);
        let (owned, here) = (test_group(Some(3)), eligible_candidates(&[1, 2]));
        assert_eq!(choose_owner(&owned, None, &here, &load, Some(&[NodeId(1)])), Some(NodeId(1)));
        // A node without the flows is better than no owner.
        assert_eq!(choose_owner(&owned, None, &here, &load, Some(&[])), Some(NodeId(2)));
    }

    #[test]
    fn outdated_tables_exclude_a_new_owner_but_not_the_current_one() {
        let mut old = eligible_candidates(&[1, 2]);
        old[0].has_recent_forwarding_tables = false;
        assert_eq!(chosen_owner(&test_group(Some(1)), None, &old), Some(1));
        assert_eq!(chosen_owner(&test_group(None), None, &old), Some(2));
        // A node with outdated forwarding tables is better than no owner.
        old[1].has_recent_forwarding_tables = false;
        assert_eq!(chosen_owner(&test_group(None), None, &old), Some(1));
        assert_eq!(chosen_owner(&test_group(None), None, &[]), None);
    }
}
