//! Interface to the eBPF program's copy of the tracked flows.

use crate::flow::{BackendKey, Flow, FlowKey};
use crate::time::BootTime;

/// A data path's copy of the tracked flows. All methods are called on the engine's thread.
pub trait FlowCache: Send {
    /// Adds a newly tracked flow. `hash` is the hash of the flow's 5-tuple, whichever scheduler the
    /// service uses. This is called before the engine returns its verdict on the packet that
    /// created the flow.
    fn insert_flow(&mut self, flow: &Flow, hash: u32);

    /// Updates a flow that entered or left a steady state, in which ordinary packets do not change
    /// it ([`Flow::is_in_steady_state`]). For an offloaded flow, every state change is reported.
    /// This is called before the engine returns its verdict on the packet that caused the change.
    fn update_flow(&mut self, flow: &Flow);

    /// Returns whether the eBPF program tracks this flow's state itself. The program holds every
    /// offloaded flow, whether or not it is steady.
    fn is_offloaded(&self, _flow: &Flow) -> bool {
        false
    }

    /// Reserves a SNAT binding for a flow that is about to be tracked. This is called only for SNAT
    /// ports in the range from which the eBPF program also allocates.
    fn reserve_snat_binding(&mut self, _name: &BackendKey) -> SnatReservation {
        SnatReservation::Reserved
    }

    /// Releases a reserved SNAT binding.
    fn release_snat_binding(&mut self, _name: &BackendKey) {}

    /// Reports that the engine now tracks a flow that the eBPF program created and already holds.
    fn on_offloaded_flow_tracked(&mut self, flow: &Flow, hash: u32) {
        self.insert_flow(flow, hash);
    }

    /// Reports that the engine removed a flow because the eBPF program created a new flow with the
    /// same keys. The new flow must stay in the cache.
    fn on_flow_replaced(&mut self, flow: &Flow, hash: u32) {
        self.remove_flow(flow, hash);
    }

    /// Reports that the engine cannot track a flow that the eBPF program created.
    fn reject_offloaded_flow(&mut self, _key: &FlowKey, _backend: &BackendKey) {}

    /// Removes a flow that is no longer tracked.
    fn remove_flow(&mut self, flow: &Flow, hash: u32);

    /// Returns when the eBPF program last forwarded a packet of this flow, if it has forwarded any.
    fn last_forwarded_at(&self, flow: &Flow) -> Option<BootTime>;

    /// Sets whether the service with state number `service` has any tracked flows. `true` is
    /// reported before the first [`FlowCache::insert_flow`] for the service, and `false` after the
    /// last [`FlowCache::remove_flow`].
    fn set_has_tracked_flows(&mut self, service: u32, consult: bool);
}

/// Result of reserving a SNAT binding.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SnatReservation {
    /// The SNAT address and port are now reserved for the engine.
    Reserved,
    /// The eBPF program has assigned the SNAT address and port to a flow that it has not reported
    /// to the engine yet.
    AlreadyInUse,
    /// The flow cache has no capacity for a SNAT port reservation at the moment.
    NoCapacity,
}

/// Returns when the eBPF program last forwarded a packet of `flow`, or `None` if the program cannot
/// forward this flow.
///
/// This includes closed offloaded flows. The program uses the same timestamp to decide whether to
/// reopen such a flow, and must not reopen it while the engine removes it.
pub(crate) fn last_seen_in_cache(cache: &dyn FlowCache, flow: &Flow) -> Option<BootTime> {
    if flow.is_in_steady_state() || cache.is_offloaded(flow) { cache.last_forwarded_at(flow) } else { None }
}
