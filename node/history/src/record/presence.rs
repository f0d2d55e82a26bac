//! Records for each five-minute time slot that this node ran, who owned the groups, and which nodes were unreachable.

use std::collections::{BTreeMap, HashMap};

use komainu_cluster::ClusterView;
use komainu_proto::cluster::CountersAnswer;
use komainu_proto::domain::NodeId;
use komainu_system::saturating_millis;

use super::line::{TIME_SLOT_DURATION_MS, TimeSlot};

/// Adds successive samples to the current time slot.
#[derive(Debug, Default)]
pub(crate) struct PresenceAccumulator {
    pub(crate) current_time_slot: TimeSlot,
    previous_drops: HashMap<NodeId, u64>,
}

impl PresenceAccumulator {
    /// Adds a sample that covers `elapsed_ms`. Returns the slot if it has ended.
    pub(crate) fn add_sample(
        &mut self,
        view: &ClusterView,
        owners: BTreeMap<String, String>,
        answers: &[(NodeId, CountersAnswer)],
        elapsed_ms: u64,
        wall_ms: u64,
    ) -> Option<TimeSlot> {
        let begin = wall_ms / TIME_SLOT_DURATION_MS * TIME_SLOT_DURATION_MS;
        let slot = &mut self.current_time_slot;
        if slot.at_ms == 0 {
            slot.at_ms = begin;
        }
        slot.sampled_ms += elapsed_ms;
        slot.owners = owners;
        for (node, answer) in answers {
            if let Some(before) = self.previous_drops.insert(*node, answer.turned_away) {
                // A counter that decreased was reset by a restart, so its whole value is new.
                slot.no_backend_drops += answer.turned_away.checked_sub(before).unwrap_or(answer.turned_away);
            }
        }
        for member in view.members.iter().filter(|m| m.raft_id.is_some() && !m.alive && elapsed_ms > 0) {
            let silent_ms = member.since_last_heartbeat.map_or(elapsed_ms, saturating_millis);
            *slot.unreachable_ms_by_node.entry(member.node.name.clone()).or_default() +=
                silent_ms.min(elapsed_ms);
        }
        let next = TimeSlot { at_ms: begin, ..TimeSlot::default() };
        (begin != slot.at_ms).then(|| std::mem::replace(slot, next))
    }
}
