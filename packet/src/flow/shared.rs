//! The interface to the eBPF program's flow table, in which the engine stores its flows on the `xdp`
//! and `tc` data paths.
//!
//! A flow's keys exist once, in a *record* of that table, and the record's number is the flow's
//! [`FlowId`]. The engine adds only what the program never reads, such as timers
//! ([`FlowEntry`]).
//!
//! A record is *published* if the program can find it. The half-open flows of a SYN flood are not
//! published, so that they do not disturb the index that every packet reads.

use std::fmt::Debug;
use std::net::IpAddr;

use super::entry::{Flow, FlowEntry, FlowId};
use super::key::{BackendKey, FlowKey};
use super::origin::FlowOrigin;
use crate::time::BootTime;

/// Says whether a record satisfies a condition that only the engine can check.
pub type RecordPredicate<'a> = &'a dyn Fn(FlowId) -> bool;

/// The flow records that the engine shares with the eBPF program. The table also contains the flows
/// that the program has created and not yet reported.
pub trait SharedFlowTable: Debug + Send {
    /// Returns the record that reserves `binding`, or else a free record. Returns `None` if there is no memory.
    fn allocate(&mut self, binding: Option<&BackendKey>) -> Option<FlowId>;

    /// Writes a flow into its record without publishing it.
    fn write_unpublished(&mut self, id: FlowId, flow: &Flow);

    /// Writes a flow into its record and publishes it. Flows with the same keys are removed, unless
    /// they are tracked by the engine.
    fn publish(&mut self, id: FlowId, flow: &Flow, is_tracked: RecordPredicate<'_>) -> Publication;

    /// Writes a published flow's new state.
    fn update(&mut self, id: FlowId, entry: &FlowEntry);

    /// Removes a flow and frees its record.
    fn free(&mut self, id: FlowId, is_published: bool);

    /// Returns the client-side key of a record.
    fn key(&self, id: FlowId) -> FlowKey;

    /// Returns the origin of the flow in a record.
    fn origin(&self, id: FlowId) -> FlowOrigin;

    /// Writes the origin of the flow in a record.
    fn set_origin(&mut self, id: FlowId, origin: FlowOrigin);

    /// Returns whether a record is published and holds this flow. `backend` is the index of the
    /// backend's runtime state.
    fn holds(&self, id: FlowId, key: &FlowKey, backend: u32, snat_endpoint: (IpAddr, u16)) -> bool;

    /// Returns when the eBPF program last forwarded a packet of a published flow.
    fn last_forwarded_at(&self, id: FlowId) -> BootTime;

    /// Returns a published record that has this key and is tracked by the engine.
    fn find(&self, key: &FlowKey, is_tracked: RecordPredicate<'_>) -> Option<FlowId>;

    /// Looks up `key` in the index, and returns the first published record that `has_key` accepts.
    fn find_by_backend_key(&self, key: &BackendKey, has_key: RecordPredicate<'_>) -> Option<FlowId>;

    /// Reserves a SNAT address and port for a new flow, so that the eBPF program does not assign them
    /// to another flow.
    fn reserve_snat_binding(&mut self, binding: &BackendKey) -> SnatReservation;

    /// Releases a reserved SNAT binding that no flow has taken.
    fn release_snat_binding(&mut self, binding: &BackendKey);

    /// Starts loading records into the CPU cache.
    fn prefetch_records(&self, _ids: &[FlowId]) {}

    /// Starts loading everything that the removal of these flows touches into the CPU cache.
    fn prefetch_for_removal(&self, _ids: &[FlowId]) {}

    /// Starts loading everything that the insertion of `new_keys`, and the insertion or update of
    /// `backend_keys`, touches into the CPU cache. Passes the records that will be used to `each`.
    fn prefetch_keys(&self, _new_keys: &[FlowKey], _backend_keys: &[BackendKey], _each: &dyn Fn(FlowId)) {}
}

/// Result of publishing a flow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Publication {
    /// The eBPF program can find the flow.
    Published,
    /// The flow has replaced one of the same client, which the eBPF program has created and not yet reported.
    ReplacedUnreportedFlow,
    /// The record stays unpublished, for example because the index is full.
    Unpublished,
}

/// Result of reserving a SNAT binding.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SnatReservation {
    /// The SNAT address and port are now reserved for the engine.
    Reserved,
    /// The eBPF program has already assigned the SNAT address and port to a flow. It has not yet
    /// reported that flow to the engine.
    AlreadyInUse,
    /// The shared table has no capacity for a reservation at the moment.
    NoCapacity,
}
