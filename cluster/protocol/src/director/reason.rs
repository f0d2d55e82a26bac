//! Explains changes of ownership for the event log.

use komainu_proto::domain::NodeId;
use komainu_state::{Change, GroupState, OWNER_UNREACHABLE_REASON, STANDALONE_TAKEOVER_REASON, State};

use super::OwnershipDirector;
use crate::lease::LeaseStateMachine;

impl OwnershipDirector {
    /// Returns the reason why the owner of `group` changes.
    pub(super) fn owner_change_reason(
        &self,
        group: &GroupState,
        state: &State,
        change: &Change,
        lease_core: &LeaseStateMachine,
    ) -> String {
        let Some(owner) = group.owner else {
            let alone = state.solo.as_ref().and_then(|solo| state.member(solo.node));
            return alone
                .map_or_else(String::new, |m| format!("{} {STANDALONE_TAKEOVER_REASON}", m.node.name));
        };
        let target = match change {
            Change::Assign { node, .. } => Some(*node),
            _ => None,
        };
        let name =
            |node: NodeId| state.member(node).map_or_else(|| node.0.to_string(), |m| m.node.name.clone());
        let (alive, stepping_down, health) = if owner == lease_core.gossip().raft_id().node() {
            (true, lease_core.gossip().is_stepping_down(), Some(lease_core.gossip().self_health().clone()))
        } else {
            let peer = lease_core.peer(owner);
            let alive = peer.as_ref().is_some_and(|p| p.alive && p.follows_leader);
            (alive, peer.as_ref().is_some_and(|p| p.stepping_down), peer.map(|p| p.health))
        };
        let wanted =
            group.wanted.as_ref().is_some_and(|w| w.node == target || w.excluded_node == Some(owner));
        let prefers = |to: NodeId| group.config.preempt && group.config.prefer.as_deref() == Some(&name(to));
        let owner_name = name(owner);
        if let Some(signals) = self.readiness_based_owner_selector.replacement_reason(group) {
            return format!("{owner_name} is not ready: {signals}");
        }
        match target {
            _ if self.leaving_nodes.contains(&owner) => format!("{owner_name} is leaving the cluster"),
            _ if stepping_down => format!("{owner_name} was stopped"),
            _ if !alive => format!("{owner_name} {OWNER_UNREACHABLE_REASON}"),
            Some(to) if to == owner => format!("{owner_name} was restarted"),
            _ if health.as_ref().is_some_and(|health| !self.is_healthy_enough_to_serve(health)) => {
                format!("{owner_name} is ineligible: {}", health.unwrap_or_default().describe_ineligibility())
            }
            Some(to) if state.drained.contains(&owner) && !state.drained.contains(&to) => {
                format!("{owner_name} is drained")
            }
            Some(to) if wanted => format!("switchover to {}", name(to)),
            Some(to) if prefers(to) => format!("{} is preferred", name(to)),
            _ => format!("{owner_name} was restarted"),
        }
    }
}
