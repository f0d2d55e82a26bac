//! Resolves a conflict automatically if it is clear which of the two states to keep.
//!
//! A [merge](super::merge) keeps the leader's state active if both sides seem to have changes of their
//! own. That is wrong in two cases. An outdated node may only have drained or enabled something, as an
//! update script does after a reboot. Its state may also be older than the other side's whole lineage. The
//! leader then merges a state that includes both lineages instead of the offered state. Every release
//! adopts such a state in the same way.

use std::sync::Arc;

use komainu_proto::diagnostics::EventData;
use komainu_proto::domain::NodeId;

use super::events::Event;
use super::limits::MAX_CONFLICTS;
use super::lineage::ChangeId;
use super::model::State;
use super::saved::{BackendMaintenance, Conflict, MAX_SAVED_EVENTS, SavedState};

impl State {
    /// Returns the state to merge when `node` offers `offered` at `wall_ms`.
    pub fn reconcile(&self, node: NodeId, offered: SavedState, wall_ms: u64) -> SavedState {
        if self.lineage.includes(&offered.lineage) || offered.lineage.includes(&self.lineage) {
            return offered;
        }
        let active = self.to_saved_state();
        let combined = replay_drains(&active, &offered)
            .or_else(|| replay_drains(&offered, &active))
            .or_else(|| self.replace_if_outdated(node, &offered, wall_ms));
        let Some(mut combined) = combined else { return offered };
        Arc::make_mut(&mut combined.lineage).record(ChangeId::new(self.index + 1, wall_ms), Vec::new());
        combined
    }

    /// Returns `offered` if it is so far ahead that the lineages have nothing in common, and this state
    /// has not changed in standalone mode. No lineage can prove that this state is merely old,
    /// so it is kept as a conflict that raises no warning.
    fn replace_if_outdated(&self, node: NodeId, offered: &SavedState, wall_ms: u64) -> Option<SavedState> {
        let is_far_ahead = offered.lineage.is_full()
            && offered.lineage.changes_since_fork_from(&self.lineage).is_none()
            && offered.revision >= self.revision;
        if !is_far_ahead || !self.is_unchanged_since_going_alone() || offered.conflicts.len() >= MAX_CONFLICTS
        {
            return None;
        }
        let mut combined = offered.clone();
        let id = offered.conflicts.last().map_or(0, |newest| newest.id + 1).max(offered.revision);
        let (node, state) = (
            self.solo.as_ref().map_or(node, |solo| solo.node),
            SavedState { conflicts: Vec::new(), ..self.to_saved_state() },
        );
        combined.conflicts.push(Arc::new(Conflict { id, node, wall_ms, is_reviewed: true, state }));
        Arc::make_mut(&mut combined.lineage).record(self.lineage.newest_change()?, Vec::new());
        Some(combined)
    }

    fn is_unchanged_since_going_alone(&self) -> bool {
        let is_start = |event: &Event| matches!(event.data, EventData::StandaloneStarted { .. });
        let is_change = |event: &Event| self.lineage.contains(ChangeId::of_event(event));
        match &self.solo {
            Some(solo) => !solo.has_operator_changes,
            None => self.events.iter().rfind(|e| is_start(e) || is_change(e)).is_some_and(|e| is_start(e)),
        }
    }
}

/// Returns `base` with the own changes of `side`, if they only drain, disable or enable, and if `base`
/// has not decided otherwise for the same node or backend.
fn replay_drains(side: &SavedState, base: &SavedState) -> Option<SavedState> {
    let changes = side.lineage.changes_since_fork_from(&base.lineage)?;
    let events: Vec<&Arc<Event>> =
        side.events.iter().filter(|e| changes.contains(&ChangeId::of_event(e))).collect();
    let is_complete = events.len() < MAX_SAVED_EVENTS
        && changes.iter().all(|id| events.iter().any(|event| ChangeId::of_event(event) == *id));
    if !is_complete {
        return None;
    }
    let mut combined = base.clone();
    for event in events {
        let has_changed = match event.data {
            EventData::NodeDrained {} | EventData::NodeEnabled {} => {
                copy_node_drain(side, &mut combined, &event.subject)?
            }
            EventData::BackendAdminChanged { .. } => copy_maintenance(side, &mut combined, &event.subject),
            _ => return None,
        };
        let is_contrary = |other: &Arc<Event>| {
            other.subject == event.subject && !side.lineage.contains(ChangeId::of_event(other))
        };
        if has_changed && base.events.iter().any(is_contrary) {
            return None;
        }
        combined.events.push(event.clone());
    }
    let lineage = Arc::make_mut(&mut combined.lineage);
    changes.into_iter().for_each(|id| lineage.record(id, Vec::new()));
    Some(combined)
}

/// Copies whether the node `name` is drained. Returns whether that changes `to`.
fn copy_node_drain(from: &SavedState, to: &mut SavedState, name: &str) -> Option<bool> {
    let node = from.members.iter().find(|member| member.node.name == name)?.node.id;
    let (is_drained, was_drained) = (from.drained.contains(&node), to.drained.contains(&node));
    to.drained.retain(|other| *other != node);
    to.drained.extend(is_drained.then_some(node));
    to.drained.sort_unstable();
    Some(is_drained != was_drained)
}

/// Copies the administrative state of the backend `SERVICE/BACKEND`. Returns whether that changes `to`.
fn copy_maintenance(from: &SavedState, to: &mut SavedState, subject: &str) -> bool {
    let is_subject = |m: &BackendMaintenance| subject.split_once('/') == Some((&m.service, &m.backend));
    let new = from.maintenance.iter().find(|m| is_subject(m));
    let old = to.maintenance.iter().position(is_subject).map(|at| to.maintenance.remove(at));
    to.maintenance.extend(new.cloned());
    old.map(|m| m.admin) != new.map(|m| m.admin)
}
