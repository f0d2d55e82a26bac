//! Delays the synchronisation of new TCP connections, because many close within milliseconds.
//!
//! Other nodes never get a flow for such a connection. For a full-NAT connection they get only the report
//! of its end, from which they learn its SNAT port (`closed_ports`).

use std::collections::VecDeque;
use std::time::Duration;

use super::flow_tracker::FlowTracker;
use super::flow_update::{FlowRecord, FlowUpdate};
use crate::flow::{FlowId, State, SyncStatus};
use crate::time::BootTime;

/// A confirmed connection that is still open after this time is sent as an urgent update. A connection
/// that is older than 20 ms thus survives a failover.
pub(super) const FIRST_SYNC_DELAY: Duration = Duration::from_millis(18);
/// Deadlines are rounded down to a multiple of this, because each batch wakes several threads on both nodes.
/// It is half of the delay, so a flow event that waits for the next multiple still meets its deadline.
pub(crate) const SYNC_STEP_NS: u64 = 9_000_000;
/// If fewer flows are due, younger ones are sent with them. This many fit into one datagram, whose headers
/// would otherwise cost more than the flows.
const MIN_FLOWS_PER_BATCH: usize = 40;

/// The flows that have been delayed, in the order of their deadlines. Some may have closed since.
#[derive(Debug, Default)]
pub(super) struct YoungFlows(VecDeque<(BootTime, FlowId)>);

impl YoungFlows {
    pub(super) fn next_deadline(&self) -> Option<BootTime> {
        self.0.front().map(|(deadline, _)| *deadline)
    }
}

impl FlowTracker {
    /// Delays the synchronisation of a flow that has just been confirmed, unless other nodes need it at
    /// once. Returns whether it did.
    pub(super) fn delay_first_sync(&mut self, id: FlowId) -> bool {
        let flow = self.flow_table.get(id);
        let service = self.service_and_backend_states.service(flow.service());
        let may_wait = flow.state() == State::Established
            && !(flow.is_synced() || service.may_deviate_from_maglev || service.is_active_active)
            && self.outbox.as_ref().is_some_and(|outbox| outbox.may_omit_short_flows());
        if may_wait {
            let deadline = flow.last_seen().plus(FIRST_SYNC_DELAY).0;
            self.young_flows.0.push_back((BootTime(deadline - deadline % SYNC_STEP_NS), id));
            self.flow_table.set_sync_status(id, SyncStatus::Delayed);
        }
        may_wait
    }

    /// Synchronises the delayed flows that are due at `now` and have not closed.
    pub(super) fn sync_young_flows(&mut self, now: BootTime) {
        let Some(outbox) = &mut self.outbox else { return };
        let mut count = 0;
        let mut last = None;
        while let Some((_, id)) = self
            .young_flows
            .0
            .pop_front_if(|(deadline, _)| *deadline <= now || (1..MIN_FLOWS_PER_BATCH).contains(&count))
        {
            // If another delayed flow has taken the slot, that flow is sent early.
            if self.flow_table.flow_in_slot(id).is_some_and(|flow| flow.sync_status() == SyncStatus::Delayed)
            {
                let record =
                    FlowRecord::from_flow(&self.service_and_backend_states, &self.flow_table.with_keys(id));
                if let Some(previous) = last.replace(record) {
                    outbox.send(FlowUpdate::Tracked(previous));
                }
                self.flow_table.set_sync_status(id, SyncStatus::Sent);
                count += 1;
            }
        }
        // An urgent update takes all earlier ones with it.
        if let Some(record) = last {
            outbox.send(FlowUpdate::TrackedUrgent(record));
        }
    }
}
