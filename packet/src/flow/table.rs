//! The bounded flow table, indexed by client-side and backend-side key. It allocates memory only
//! when it grows beyond its previous peak size.

use std::num::NonZeroU8;
use std::time::Duration;

use self::keys::{FlowRecords, OwnIndexes};
use super::entry::{Flow, FlowEntry, FlowId, NewFlow, STATE_VERSION_MODULUS, StateChange};
use super::marks::FlowMarks;
use super::origin::{FlowOrigin, Position, Segment};
use super::queues::EvictionQueues;
use super::shared::Publication;
use super::slab::FlowSlab;
use super::snat_pools::{NO_POOL, SnatPools};
use super::state::{
    Direction, IdleTimeouts, MAX_CONNECTION_RESET_DURATION, SegmentKind, State, TrackingState,
};
use super::wheel::TimerWheel;
use crate::counters::SnatPoolUsage;
use crate::time::BootTime;

/// The result of inserting a flow.
#[derive(Debug)]
pub struct InsertOutcome {
    /// The ID of the inserted flow.
    pub flow_id: FlowId,
    /// The unconfirmed flow that was evicted for the new entry, if any.
    pub evicted: Option<Flow>,
    /// Whether the eBPF program has created a flow with the same key at the same time.
    pub has_replaced_unreported_flow: bool,
}

/// What happened to a flow when its idle timer expired.
#[derive(Debug)]
pub enum ExpiryOutcome {
    /// The flow was removed from the table.
    Removed(Flow),
    /// The flow now counts as closed but stays in the table
    /// ([`PRESUMED_CLOSED_TIMEOUT`](super::state::PRESUMED_CLOSED_TIMEOUT)).
    PresumedClosed(FlowId, StateChange),
    /// The flow counts as closed and has begun to linger ([`FlowEntry::is_lingering`]).
    Lingers(FlowId, StateChange),
}

/// What may become of a flow whose idle timeout has passed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reprieve {
    /// The flow is removed.
    None,
    /// The flow stays for one more idle timeout.
    Stays,
    /// If the flow's end is not proven, it lingers until it has been idle for this time.
    MayLinger(Duration),
}

/// Number of flows that are sampled to find an idle flow to evict from a full table. If 10 % of the
/// flows are idle, about one search in thirty fails.
const EVICTION_SAMPLE_SIZE: usize = 32;
/// The distance between the flow table positions that are sampled for eviction: 2^32 divided by the
/// golden ratio. Any 32 consecutive samples are spread evenly (Knuth, "The Art of Computer
/// Programming" 3, §6.4, theorem S), so a block of adjacent idle flows is found as quickly as
/// scattered ones.
const EVICTION_SAMPLE_STEP: u32 = 0x9e37_79b9;
/// Minimum idle time before an established flow may be evicted from a full table. It is the minimum
/// UDP timeout of RFC 4787 (REQ-5), and longer than typical application keepalive intervals.
pub const MIN_IDLE_FOR_EVICTION: Duration = Duration::from_secs(120);

/// Minimum idle time before a closed flow gives up its SNAT port early. It leaves time for the last
/// ACK and for a retransmitted FIN.
const MIN_IDLE_FOR_PORT_REUSE: Duration = Duration::from_secs(1);

/// Error: the table is full and contains only confirmed flows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the flow table is full of established flows")]
pub struct TableFull;

/// A bounded table of tracked flows with idle timeouts and eviction.
#[derive(Debug)]
pub struct FlowTable {
    entries: FlowSlab,
    records: FlowRecords,
    own_indexes: OwnIndexes,
    timer_wheel: TimerWheel,
    eviction_queues: EvictionQueues,
    snat_pools: SnatPools,
    /// Position of the last sample in the search for idle flows, as a fraction of 2^32.
    idle_flow_sample_position: u32,
    len: usize,
    capacity: usize,
}

impl FlowTable {
    /// Creates a table for at most `max` flows, with hashes keyed by `seed`.
    pub fn new(max: usize, seed: u64) -> FlowTable {
        let max = max.max(1);
        FlowTable {
            entries: FlowSlab::default(),
            records: FlowRecords::Own { keys: Vec::new(), free: Vec::new() },
            own_indexes: OwnIndexes::new(max, seed),
            timer_wheel: TimerWheel::new(),
            eviction_queues: EvictionQueues::for_table_capacity(max),
            snat_pools: SnatPools::default(),
            idle_flow_sample_position: 0,
            len: 0,
            capacity: max,
        }
    }

    /// Returns the number of tracked flows.
    pub fn len(&self) -> usize {
        self.len
    }

    /// Returns whether the table is empty.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Returns the table's capacity.
    pub fn capacity(&self) -> usize {
        self.capacity
    }

    /// Returns how many more flows fit if all unconfirmed flows are evicted.
    pub fn available_capacity(&self) -> usize {
        self.capacity - (self.len - self.eviction_queues.len())
    }

    /// Returns the flow with this ID.
    ///
    /// # Panics
    /// The flow has been removed.
    #[inline]
    pub fn get(&self, id: FlowId) -> &FlowEntry {
        self.entries.get(id.0)
    }

    /// Returns the flow that is currently stored at the position `id`, if any. Another flow may
    /// have taken that position since the original flow was removed.
    #[inline]
    pub fn flow_in_slot(&self, id: FlowId) -> Option<&FlowEntry> {
        self.entries.try_get(id.0)
    }

    /// Closes a flow and marks it with [`FlowEntry::is_resetting`]. The flow then counts as this node's
    /// own.
    ///
    /// # Panics
    /// The flow has been removed.
    pub fn mark_flow_as_resetting(&mut self, id: FlowId, now: BootTime) -> StateChange {
        let flow = self.entries.get_mut(id.0);
        flow.mark_as_resetting();
        flow.mark_as_locally_owned();
        self.update_for_packet(id, SegmentKind::Rst, Direction::ToBackend, MAX_CONNECTION_RESET_DURATION, now)
    }

    /// Gives access to [`FlowEntry::marks`].
    ///
    /// # Panics
    /// The flow has been removed.
    pub fn marks_mut(&mut self, id: FlowId) -> &mut FlowMarks {
        &mut self.entries.get_mut(id.0).marks
    }

    /// Sets [`FlowEntry::persistence_prefix_len`].
    ///
    /// # Panics
    /// The flow has been removed.
    pub fn set_persistence_prefix(&mut self, id: FlowId, prefix_len: Option<NonZeroU8>) {
        self.entries.get_mut(id.0).persistence_prefix_len = prefix_len;
    }

    /// Inserts a flow. Neither of its keys may be in the table already.
    ///
    /// If the table is full, the oldest unconfirmed flow is evicted, and a half-open flow only if
    /// there is no other. A new half-open flow also evicts the oldest half-open flow once their
    /// limit is reached.
    ///
    /// # Errors
    /// The table is full and every flow in it is confirmed.
    pub fn insert(&mut self, new: NewFlow, now: BootTime) -> Result<InsertOutcome, TableFull> {
        let state = TrackingState::new(new.first_segment_kind, new.backend_key.is_some());
        self.insert_in_state(new, state, now)
    }

    fn insert_in_state(
        &mut self,
        new: NewFlow,
        state: TrackingState,
        now: BootTime,
    ) -> Result<InsertOutcome, TableFull> {
        debug_assert!(self.find(&new.key).is_none(), "the flow is already in the table");
        let oldest = self.find_flow_to_evict(state)?;
        let flow_id = self.allocate_record(new.backend_key.as_ref())?;
        let evicted = oldest.map(|oldest| self.remove(oldest));
        self.store_entry(flow_id, &new, state, now);
        self.set_origin(
            flow_id,
            if state.state == State::Udp { FlowOrigin::at_time(now) } else { new.origin },
        );
        let publication: Publication = self.store_keys(flow_id, new.key, new.backend_key);
        let has_replaced_unreported_flow: bool = publication == Publication::ReplacedUnreportedFlow;
        Ok(InsertOutcome { flow_id, evicted, has_replaced_unreported_flow })
    }

    /// Returns the flow that has to make room for a new flow in this state, if any.
    fn find_flow_to_evict(&self, state: TrackingState) -> Result<Option<FlowId>, TableFull> {
        if self.eviction_queues.exceeds_half_open_limit(state) {
            Ok(self.eviction_queues.oldest_half_open().map(FlowId))
        } else if self.len == self.capacity {
            self.eviction_queues.next_to_evict().map(|oldest| Some(FlowId(oldest))).ok_or(TableFull)
        } else {
            Ok(None)
        }
    }

    /// Stores a flow's entry, and adds it to the timer wheel and the queues. The table must not be full.
    fn store_entry(&mut self, id: FlowId, new: &NewFlow, state: TrackingState, now: BootTime) {
        if self.len == 0 {
            self.timer_wheel.skip_to_time(now.0);
        }
        let pool = new.backend_key.map_or(NO_POOL, |key| self.snat_pools.find_or_create(&key));
        let entry = FlowEntry::new(new, state, pool, now);
        let due_ns = entry.next_expiry_check_ns();
        self.entries.insert(id.0, entry);
        self.timer_wheel.schedule(&mut self.entries, id.0, due_ns);
        self.eviction_queues.push(&mut self.entries, id.0);
        self.snat_pools.add(&mut self.entries, id.0);
        self.len += 1;
    }

    /// Updates a flow for one of its packets and returns the state change.
    ///
    /// # Panics
    /// The flow has been removed.
    #[inline]
    pub fn update_for_packet(
        &mut self,
        id: FlowId,
        segment: SegmentKind,
        direction: Direction,
        idle: impl Into<IdleTimeouts>,
        now: BootTime,
    ) -> StateChange {
        self.update_for_packet_at(id, (segment, Position::Near), direction, idle, now)
    }

    /// Like [`Self::update_for_packet`], for a packet that may belong to another connection.
    ///
    /// # Panics
    /// The flow has been removed.
    #[inline]
    pub fn update_for_packet_at(
        &mut self,
        id: FlowId,
        (segment, position): (SegmentKind, Position),
        direction: Direction,
        idle: impl Into<IdleTimeouts>,
        now: BootTime,
    ) -> StateChange {
        let mut after = self.entries.get(id.0).tracking_state();
        after.advance_for_segment_at(segment, direction, position);
        self.set_state(id, after, 1, idle.into(), now)
    }

    /// Returns the position of a packet in a flow. Most packets get `Near` without a look at the flow's origin,
    /// because their position makes no difference.
    ///
    /// # Panics
    /// The flow has been removed.
    #[inline]
    pub fn position_of(&self, id: FlowId, segment: Segment) -> Position {
        match segment.kind {
            SegmentKind::Udp | SegmentKind::Syn => Position::Near,
            SegmentKind::OtherTcp if self.get(id).is_confirmed_by_traffic() => Position::Near,
            _ => self.origin(id).position_of(segment),
        }
    }

    /// Sets a flow's state after a packet that arrived at `now`. If the state changes, `versions`
    /// is added to the flow's version counter.
    fn set_state(
        &mut self,
        id: FlowId,
        after: TrackingState,
        versions: u8,
        idle: IdleTimeouts,
        now: BootTime,
    ) -> StateChange {
        let flow = self.entries.get_mut(id.0);
        flow.last_seen = flow.last_seen.max(now);
        let before = flow.tracking_state();
        if before != after {
            flow.set_tracking_state(after);
            self.snat_pools.set_lingering(flow, false);
            if before.is_confirmed_by_traffic {
                flow.marks.set_was_confirmed();
            }
            flow.state_version = flow.state_version.wrapping_add(versions) % STATE_VERSION_MODULUS;
        }
        flow.set_idle_timeout(idle);
        let (due, due_ns) = (flow.timer_links.due_tick, flow.next_expiry_check_ns());
        if before != after {
            self.eviction_queues.requeue(&mut self.entries, id.0, before);
        }
        self.snat_pools.update(&mut self.entries, id.0);
        // Compare the whole tracking state and not only the connection state, because a flow that
        // stays `Closed` can still get a shorter idle timeout.
        if before != after && self.timer_wheel.would_fire_after_deadline(due, due_ns) {
            self.timer_wheel.unlink(&mut self.entries, id.0);
            self.timer_wheel.schedule(&mut self.entries, id.0, due_ns);
        }
        StateChange { before, after }
    }

    /// Removes a flow and returns it.
    ///
    /// # Panics
    /// The flow has already been removed.
    pub fn remove(&mut self, id: FlowId) -> Flow {
        self.timer_wheel.unlink(&mut self.entries, id.0);
        self.remove_flow_without_timer(id)
    }

    /// Handles the next flow whose idle timeout expired before `now`. Each examined flow or timer
    /// tick costs one unit of `budget`. If the result is `None` and budget remains, no flow has
    /// expired.
    ///
    /// - `seen` is called before a flow is removed, and returns when it was last active on another node.
    /// - `leaves` returns whether to remove a flow although it is active. It is called at least
    ///   once per idle timeout.
    /// - `reprieve` returns whether to keep an idle flow.
    /// - `stays` receives each of this node's own flows that is still active.
    pub fn expire_next_flow(
        &mut self,
        now: BootTime,
        budget: &mut usize,
        mut seen: impl FnMut(&mut FlowEntry) -> Option<BootTime>,
        leaves: impl Fn(&FlowEntry) -> bool,
        reprieve: impl Fn(&FlowEntry) -> Reprieve,
        mut stays: impl FnMut(&Flow),
    ) -> Option<ExpiryOutcome> {
        if self.len == 0 {
            self.timer_wheel.skip_to_time(now.0);
            return None;
        }
        while let Some(entry) = self.timer_wheel.pop_expired(&mut self.entries, now.0, budget) {
            if leaves(self.entries.get(entry)) {
                return Some(ExpiryOutcome::Removed(self.remove_flow_without_timer(FlowId(entry))));
            }
            let is_own = self.entries.get(entry).received_in_sync_round == 0;
            let mut due_ns = self.entries.get(entry).next_expiry_check_ns();
            if due_ns <= now.0 {
                let last_packet_at = self.last_packet_at(FlowId(entry));
                let flow = self.entries.get_mut(entry);
                // A timestamp from the eBPF program may be ahead of `now`, and must not keep a flow
                // alive forever.
                let last_active_at = seen(flow).unwrap_or(last_packet_at).min(now);
                flow.last_seen = flow.last_seen.max(last_active_at);
                due_ns = flow.next_expiry_check_ns();
            }
            if due_ns > now.0 {
                if is_own {
                    stays(&self.with_keys(FlowId(entry)));
                }
                self.timer_wheel.schedule(&mut self.entries, entry, due_ns);
                continue;
            }
            let flow = self.entries.get_mut(entry);
            let deadline_ns = flow.expires_at_ns();
            let after = flow.presumed_closed_state().filter(|_| deadline_ns > now.0);
            let Some(after) = after else {
                let reprieve = reprieve(flow);
                if reprieve == Reprieve::Stays {
                    let due_ns = now.plus(flow.idle_timeout()).0;
                    self.timer_wheel.schedule(&mut self.entries, entry, due_ns);
                    continue;
                }
                if let Reprieve::MayLinger(timeout) = reprieve
                    && flow.may_linger()
                    && now.since(flow.last_seen) < timeout
                {
                    return Some(ExpiryOutcome::Lingers(FlowId(entry), self.begin_to_linger(entry, timeout)));
                }
                return Some(ExpiryOutcome::Removed(self.remove_flow_without_timer(FlowId(entry))));
            };
            let before = flow.tracking_state();
            flow.set_tracking_state(after);
            self.eviction_queues.requeue(&mut self.entries, entry, before);
            self.timer_wheel.schedule(&mut self.entries, entry, deadline_ns);
            return Some(ExpiryOutcome::PresumedClosed(FlowId(entry), StateChange { before, after }));
        }
        None
    }

    /// Closes a flow that has no timer, and keeps it until it has been idle for `timeout`.
    fn begin_to_linger(&mut self, entry: u32, timeout: Duration) -> StateChange {
        let flow = self.entries.get_mut(entry);
        let before = flow.tracking_state();
        let mut after = before;
        after.state = State::Closed;
        flow.set_tracking_state(after);
        self.snat_pools.set_lingering(flow, true);
        flow.set_idle_timeout(timeout.into());
        let due_ns = flow.expires_at_ns();
        self.eviction_queues.requeue(&mut self.entries, entry, before);
        self.snat_pools.update(&mut self.entries, entry);
        self.timer_wheel.schedule(&mut self.entries, entry, due_ns);
        StateChange { before, after }
    }

    /// Samples some flows and returns the one that has been idle longest, if it has been idle for
    /// at least [`MIN_IDLE_FOR_EVICTION`]. Each call samples different flows.
    pub fn find_longest_idle(&mut self, now: BootTime) -> Option<FlowId> {
        let places = self.entries.slot_count();
        let mut idlest: Option<(BootTime, FlowId)> = None;
        for _ in 0..EVICTION_SAMPLE_SIZE.min(places) {
            self.idle_flow_sample_position =
                self.idle_flow_sample_position.wrapping_add(EVICTION_SAMPLE_STEP);
            let place = (self.idle_flow_sample_position as usize * places) >> 32;
            let id = FlowId(place as u32);
            let Some(last) = self.flow_in_slot(id).map(|_| self.last_packet_at(id)) else { continue };
            if now.since(last) >= MIN_IDLE_FOR_EVICTION && idlest.is_none_or(|(before, _)| last < before) {
                idlest = Some((last, id));
            }
        }
        idlest.map(|(_, id)| id)
    }

    /// Returns a closed flow to remove if the SNAT address of the flow `id` is short of ports for
    /// that flow's backend.
    pub fn find_snat_port_to_reclaim(&mut self, id: FlowId, now: BootTime) -> Option<FlowId> {
        let oldest = self.snat_pools.oldest_closed_if_short(self.get(id))?;
        if now.since(self.last_packet_at(oldest)) >= MIN_IDLE_FOR_PORT_REUSE {
            return Some(oldest);
        }
        // A closed flow that keeps receiving segments must not shield the flows behind it.
        self.snat_pools.relist(&mut self.entries, oldest.0);
        None
    }

    /// Returns the combination of SNAT address and backend that has the most ports in use.
    pub fn fullest_snat_pool(&self) -> Option<SnatPoolUsage> {
        self.snat_pools.fullest()
    }

    /// Returns the time at which [`Self::expire_next_flow`] should be called next, or `None` if the
    /// table is empty.
    pub fn next_deadline(&self) -> Option<BootTime> {
        (self.len > 0).then(|| BootTime(self.timer_wheel.deadline_ns()))
    }

    /// Iterates over all flows in arbitrary order.
    pub fn iter(&self) -> impl Iterator<Item = (FlowId, &FlowEntry)> {
        self.iter_slot_range(0, usize::MAX)
    }

    fn remove_flow_without_timer(&mut self, id: FlowId) -> Flow {
        let flow = self.remove_entry(id);
        self.free_record(id, flow.is_published());
        flow
    }

    /// Removes a flow that has no timer, but does not free its record.
    fn remove_entry(&mut self, id: FlowId) -> Flow {
        let (key, backend_key) = (self.key(id), self.backend_key(id));
        self.eviction_queues.unlink(&mut self.entries, id.0);
        self.snat_pools.remove(&mut self.entries, id.0);
        let flow = Flow { entry: self.entries.remove(id.0), key, backend_key };
        if !flow.is_published() {
            self.own_indexes.remove(id, &flow);
        }
        self.len -= 1;
        flow
    }
}

mod adopt;
mod keys;
mod prefetch;
#[cfg(test)]
mod tests;
