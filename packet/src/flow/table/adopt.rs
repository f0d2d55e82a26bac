//! Flow table operations for connection synchronisation and for flows that the eBPF program
//! created.

use std::net::IpAddr;
use std::time::Duration;

use super::FlowTable;
use super::InsertOutcome;
use super::TableFull;
use crate::flow::entry::{Flow, FlowEntry, FlowId, NewFlow, STATE_VERSION_MODULUS, StateChange, SyncStatus};
use crate::flow::key::FlowKey;
use crate::flow::marks::FlowMarks;
use crate::flow::origin::FlowOrigin;
use crate::flow::state::{Direction, IdleTimeouts, SegmentKind, State, TrackingState};
use crate::plan::Protocol;
use crate::time::BootTime;

impl FlowTable {
    /// Returns whether the record `id` still holds a flow that the eBPF program has reported. The engine
    /// may have removed that flow in favour of its own.
    pub fn record_holds(
        &self,
        id: FlowId,
        key: &FlowKey,
        backend: u32,
        snat_endpoint: (IpAddr, u16),
    ) -> bool {
        self.shared().is_some_and(|shared| shared.holds(id, key, backend, snat_endpoint))
    }

    /// Tracks the flow that the eBPF program has created in the record `id`. Evicts flows in the same way
    /// as [`Self::insert`].
    ///
    /// # Errors
    /// The table is full and every flow in it is confirmed.
    pub fn adopt_record(
        &mut self,
        id: FlowId,
        new: NewFlow,
        now: BootTime,
    ) -> Result<InsertOutcome, TableFull> {
        let state = TrackingState::new(new.first_segment_kind, new.backend_key.is_some());
        let evicted = self.find_flow_to_evict(state)?.map(|oldest| self.remove(oldest));
        self.store_entry(id, &new, state, now);
        self.entries.get_mut(id.0).mark_as_published();
        Ok(InsertOutcome { flow_id: id, evicted, has_replaced_unreported_flow: false })
    }

    /// Removes a flow that the eBPF program has created and the engine does not track.
    pub fn reject_record(&mut self, id: FlowId) {
        self.free_record(id, true);
    }

    /// Removes and returns a flow whose record the eBPF program has reused for a new connection.
    ///
    /// # Panics
    /// The flow has already been removed.
    pub fn remove_and_keep_record(&mut self, id: FlowId) -> Flow {
        self.timer_wheel.unlink(&mut self.entries, id.0);
        self.remove_entry(id)
    }

    /// Sets the state version of a flow that the eBPF program has just created.
    ///
    /// # Panics
    /// The flow has been removed.
    pub fn set_flow_state_version(&mut self, id: FlowId, version: u8) {
        self.entries.get_mut(id.0).state_version = version % STATE_VERSION_MODULUS;
    }

    /// Applies a state change from the eBPF program. `at` is the arrival time of the segment that
    /// caused the change. Returns `None` if `version` is not newer than the stored version, or if
    /// `bits` is not a valid state.
    ///
    /// # Panics
    /// The flow has been removed.
    pub fn apply_ebpf_flow_state_change(
        &mut self,
        id: FlowId,
        bits: u8,
        version: u8,
        idle: impl Into<IdleTimeouts>,
        at: BootTime,
    ) -> Option<StateChange> {
        let flow = self.entries.get(id.0);
        let ahead = version.wrapping_sub(flow.state_version) % STATE_VERSION_MODULUS;
        if ahead == 0 || ahead >= STATE_VERSION_MODULUS / 2 {
            return None;
        }
        let protocol = if flow.state() == State::Udp { Protocol::Udp } else { Protocol::Tcp };
        let after = TrackingState::from_bits(bits, flow.has_snat_binding(), protocol)?;
        Some(self.set_state(id, after, ahead, idle.into(), at))
    }

    /// Inserts a flow that another node sent in the synchronisation round `sync_round`. Neither of
    /// the flow's keys may be in the table already. `bits` is the flow's state
    /// ([`FlowEntry::encoded_state`]), and an invalid state returns `None`. A flow whose end is in doubt lingers.
    ///
    /// # Errors
    /// The table is full and every flow in it is confirmed.
    pub fn insert_flow_from_peer(
        &mut self,
        new: NewFlow,
        protocol: Protocol,
        bits: u8,
        sync_round: u32,
        now: BootTime,
    ) -> Result<Option<InsertOutcome>, TableFull> {
        let Some(tracking_state) = TrackingState::from_bits(bits, new.backend_key.is_some(), protocol) else {
            return Ok(None);
        };
        let inserted = self.insert_in_state(new, tracking_state.with_doubt_of_other_node(), now)?;
        let entry = inserted.flow_id.0;
        let flow = self.entries.get_mut(entry);
        flow.marks = FlowMarks::ADOPTED;
        flow.received_in_sync_round = sync_round;
        flow.sync_status = SyncStatus::Sent;
        if flow.has_doubtful_end() {
            flow.marks.set_was_confirmed();
            self.timer_wheel.unlink(&mut self.entries, entry);
            self.begin_to_linger(entry, new.idle_timeout);
        }
        Ok(Some(inserted))
    }

    /// Records that a new flow has taken over an untracked connection at an ACK without data.
    pub(crate) fn mark_as_begun_by_bare_ack(&mut self, id: FlowId) {
        self.marks_mut(id).set_began_with_bare_ack();
        let due_ns = self.get(id).next_expiry_check_ns();
        self.timer_wheel.unlink(&mut self.entries, id.0);
        self.timer_wheel.schedule(&mut self.entries, id.0, due_ns);
    }

    /// Sets [`FlowEntry::is_contested`], and tells the eBPF program. The flow counts as active at `now`.
    ///
    /// # Panics
    /// The flow has been removed.
    pub fn set_contested(&mut self, id: FlowId, is_contested: bool, now: BootTime) {
        let flow = self.entries.get_mut(id.0);
        if flow.is_contested() != is_contested {
            flow.set_contested(is_contested);
            flow.last_seen = flow.last_seen.max(now);
            self.write_state_for_ebpf(id);
        }
    }

    /// Gives a full-NAT flow to a new connection that the backend has accepted on the same ports.
    ///
    /// # Panics
    /// The flow has been removed.
    pub fn restart(&mut self, id: FlowId, origin: FlowOrigin, idle: Duration, now: BootTime) -> StateChange {
        let mut after = TrackingState::new(SegmentKind::Syn, true);
        after.has_backend_responded = self.get(id).has_backend_responded();
        self.set_origin(id, origin);
        self.set_state(id, after, 1, idle.into(), now)
    }

    /// Gives a TCP flow the state that it would have after a FIN from each side.
    ///
    /// # Panics
    /// The flow has been removed.
    pub fn close_as_if_by_both_fins(&mut self, id: FlowId, idle: Duration, now: BootTime) -> StateChange {
        let mut after = self.get(id).tracking_state();
        after.advance_for_segment(SegmentKind::Fin, Direction::ToBackend);
        after.advance_for_segment(SegmentKind::Fin, Direction::ToClient);
        self.set_state(id, after, 1, idle.into(), now)
    }

    /// Records that the flow was received again in the synchronisation round `sync_round`.
    ///
    /// # Panics
    /// The flow has been removed.
    pub fn set_received_in_sync_round(&mut self, id: FlowId, sync_round: u32) {
        let flow = self.entries.get_mut(id.0);
        flow.received_in_sync_round = sync_round;
        flow.marks.set_inherited();
    }

    /// Records that the flow is still active on another node, as reported in the synchronisation
    /// round `sync_round`. The flow is then kept for at least one more idle timeout.
    ///
    /// # Panics
    /// The flow has been removed.
    pub fn refresh_flow_from_peer(&mut self, id: FlowId, sync_round: u32, now: BootTime) {
        self.set_received_in_sync_round(id, sync_round);
        let flow = self.entries.get_mut(id.0);
        flow.last_seen = flow.last_seen.max(now);
    }

    /// Marks a flow that was received from another node as this node's own.
    ///
    /// # Panics
    /// The flow has been removed.
    pub fn mark_as_locally_owned(&mut self, id: FlowId) {
        self.entries.get_mut(id.0).mark_as_locally_owned();
    }

    /// Records what other nodes know about the flow.
    ///
    /// # Panics
    /// The flow has been removed.
    pub fn set_sync_status(&mut self, id: FlowId, status: SyncStatus) {
        self.entries.get_mut(id.0).sync_status = status;
    }

    /// Iterates over the flows at the table positions `from..to`. A flow never changes its
    /// position, so callers can scan the table in batches.
    pub fn iter_slot_range(&self, from: usize, to: usize) -> impl Iterator<Item = (FlowId, &FlowEntry)> {
        let ids = (from..to.min(self.entries.slot_count())).map(|place| FlowId(place as u32));
        ids.filter_map(|id| Some((id, self.flow_in_slot(id)?)))
    }

    /// Returns the number of flow table slots that have been allocated so far.
    pub fn allocated_slot_count(&self) -> usize {
        self.entries.slot_count()
    }
}

impl Flow {
    /// Returns whether this flow matches a flow from another node in backend, SNAT binding and
    /// state.
    pub(crate) fn matches_backend_snat_and_state(&self, new: &NewFlow, bits: u8) -> bool {
        self.has_same_backend_and_snat(new) && self.encoded_state_for_other_nodes() == bits
    }

    /// Returns whether `new`, a flow from another node, has the same backend and the same SNAT
    /// address and port as this flow.
    pub(crate) fn has_same_backend_and_snat(&self, new: &NewFlow) -> bool {
        self.backend_state_index == new.backend && self.backend_key() == new.backend_key
    }
}
