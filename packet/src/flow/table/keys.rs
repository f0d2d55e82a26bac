//! Stores the keys of flows, and finds flows by them.
//!
//! With an eBPF program, the keys are in the records of its table ([`SharedFlowTable`]), and its index
//! finds the published flows. Otherwise the engine stores the keys itself. The engine's own indexes
//! contain every flow that is not published.

use std::net::{IpAddr, SocketAddr};

use super::{FlowTable, TableFull};
use crate::engine::is_in_ebpf_snat_range;
use crate::flow::entry::{Flow, FlowEntry, FlowId};
use crate::flow::index::{HashIndex, folded_multiply, hash_secrets};
use crate::flow::key::{BackendKey, FlowKey, from_mapped_octets, to_mapped_octets};
use crate::flow::origin::FlowOrigin;
use crate::flow::shared::{Publication, SharedFlowTable, SnatReservation};
use crate::time::BootTime;

/// The number of flows for which the indexes are sized at first.
const INITIAL_INDEX_ENTRIES: usize = 1024;

/// A flow's origin, and its [`FlowKey`] without the service, which is part of the flow's entry.
#[derive(Clone, Copy, Debug)]
pub(super) struct ClientKey {
    address: [u8; 16],
    client_port: u16,
    service_port: u16,
    origin: FlowOrigin,
}

/// The place where the keys are stored. It also allocates the flow IDs.
#[derive(Debug)]
pub(super) enum FlowRecords {
    Own { keys: Vec<ClientKey>, free: Vec<FlowId> },
    Shared(Box<dyn SharedFlowTable>),
}

/// The indexes of the flows that are not published.
#[derive(Debug)]
pub(super) struct OwnIndexes {
    pub(super) by_client: HashIndex,
    pub(super) by_backend: HashIndex,
    pub(super) len: usize,
    hash_secret: [u64; 3],
}

impl OwnIndexes {
    pub(super) fn new(max_flows: usize, seed: u64) -> OwnIndexes {
        let index = || HashIndex::new(max_flows.min(INITIAL_INDEX_ENTRIES));
        OwnIndexes { by_client: index(), by_backend: index(), len: 0, hash_secret: hash_secrets(seed) }
    }

    fn insert(&mut self, id: FlowId, flow: &Flow) {
        self.by_client.insert(self.client_hash(&flow.key), id.0);
        if let Some(key) = &flow.backend_key {
            self.by_backend.insert(self.backend_hash(key), id.0);
        }
        self.len += 1;
    }

    pub(super) fn remove(&mut self, id: FlowId, flow: &Flow) {
        self.by_client.remove(self.client_hash(&flow.key), id.0);
        if let Some(key) = &flow.backend_key {
            self.by_backend.remove(self.backend_hash(key), id.0);
        }
        self.len -= 1;
    }

    #[inline]
    pub(super) fn client_hash(&self, key: &FlowKey) -> u32 {
        let [a, b, c] = self.hash_secret;
        let (high, low) = split_into_u64s(key.client.ip());
        let rest = u64::from(key.port) << 48 | u64::from(key.service) << 16 | u64::from(key.client.port());
        folded_multiply(folded_multiply(high ^ a, low ^ b) ^ rest, c) as u32
    }

    #[inline]
    pub(super) fn backend_hash(&self, key: &BackendKey) -> u32 {
        let [a, b, c] = self.hash_secret;
        let (backend_high, backend_low) = split_into_u64s(key.backend_address);
        let (snat_high, snat_low) = split_into_u64s(key.snat_address);
        let ports =
            u64::from(key.protocol) << 32 | u64::from(key.backend_port) << 16 | u64::from(key.snat_port);
        let hash = folded_multiply(backend_high ^ a, backend_low ^ b);
        let hash = folded_multiply(snat_high ^ hash ^ b, snat_low ^ c);
        folded_multiply(hash ^ ports, a) as u32
    }
}

#[inline]
fn split_into_u64s(address: IpAddr) -> (u64, u64) {
    let bits = u128::from_be_bytes(to_mapped_octets(address));
    ((bits >> 64) as u64, bits as u64)
}

/// Returns whether the eBPF program must be able to find a flow.
///
/// - It needs every flow without a SNAT port. Only then does a miss prove that a packet can be
///   forwarded by its hash.
/// - It needs every flow with a port of the lower range, because such a port belongs to the side that
///   first publishes it. The engine limits how many of them a flood can create.
/// - It passes a packet of a full-NAT service to the engine if it finds no flow. Flows with higher
///   ports can therefore wait until they are steady.
fn must_be_published(entry: &FlowEntry) -> bool {
    entry.snat_port().is_none_or(is_in_ebpf_snat_range) || entry.is_in_steady_state()
}

impl FlowTable {
    /// Stores all future flows in the eBPF program's table.
    ///
    /// # Panics
    /// The table is not empty.
    pub fn share_with(&mut self, shared: Box<dyn SharedFlowTable>) {
        assert!(self.is_empty(), "the flow table must be shared before the first flow");
        self.records = FlowRecords::Shared(shared);
    }

    #[inline]
    pub(super) fn shared(&self) -> Option<&dyn SharedFlowTable> {
        match &self.records {
            FlowRecords::Shared(shared) => Some(&**shared),
            FlowRecords::Own { .. } => None,
        }
    }

    /// Returns whether an eBPF program shares the table.
    pub fn is_shared(&self) -> bool {
        self.shared().is_some()
    }

    /// Returns whether any flow is hidden from the eBPF program.
    pub fn has_unpublished_flows(&self) -> bool {
        self.own_indexes.len > 0
    }

    /// Looks up a flow by its client-side key.
    #[inline]
    pub fn find(&self, key: &FlowKey) -> Option<FlowId> {
        let is_tracked = |id: FlowId| self.flow_in_slot(id).is_some();
        let published = self.shared().and_then(|shared| shared.find(key, &is_tracked));
        if published.is_some() || !self.has_unpublished_flows() {
            return published;
        }
        let hash = self.own_indexes.client_hash(key);
        self.own_indexes.by_client.find(hash, |entry| self.key(FlowId(entry)) == *key).map(FlowId)
    }

    /// Looks up a flow by its backend-side key.
    #[inline]
    pub fn find_by_backend_key(&self, key: &BackendKey) -> Option<FlowId> {
        let has_key = |id: FlowId| {
            self.flow_in_slot(id)
                .is_some_and(|entry| self.snat_pools.backend_key(entry).as_ref() == Some(key))
        };
        let published = self.shared().and_then(|shared| shared.find_by_backend_key(key, &has_key));
        if published.is_some() || !self.has_unpublished_flows() {
            return published;
        }
        let hash = self.own_indexes.backend_hash(key);
        self.own_indexes.by_backend.find(hash, |entry| has_key(FlowId(entry))).map(FlowId)
    }

    /// Returns a flow's client-side key.
    ///
    /// # Panics
    /// The flow has been removed.
    #[inline]
    pub fn key(&self, id: FlowId) -> FlowKey {
        match &self.records {
            FlowRecords::Shared(shared) => shared.key(id),
            FlowRecords::Own { keys, .. } => {
                let ClientKey { address, client_port, service_port, .. } = keys[id.flow_table_index()];
                let client = SocketAddr::new(from_mapped_octets(address), client_port);
                FlowKey { service: self.get(id).service, port: service_port, client }
            }
        }
    }

    /// Returns how a flow began.
    #[inline]
    pub fn origin(&self, id: FlowId) -> FlowOrigin {
        match &self.records {
            FlowRecords::Shared(shared) => shared.origin(id),
            FlowRecords::Own { keys, .. } => keys[id.flow_table_index()].origin,
        }
    }

    pub(super) fn set_origin(&mut self, id: FlowId, origin: FlowOrigin) {
        match &mut self.records {
            FlowRecords::Shared(shared) => shared.set_origin(id, origin),
            FlowRecords::Own { keys, .. } => keys[id.flow_table_index()].origin = origin,
        }
    }

    /// Returns a flow's backend-side key (full NAT only).
    ///
    /// # Panics
    /// The flow has been removed.
    #[inline]
    pub fn backend_key(&self, id: FlowId) -> Option<BackendKey> {
        self.snat_pools.backend_key(self.get(id))
    }

    /// Returns a copy of a flow together with its keys.
    ///
    /// # Panics
    /// The flow has been removed.
    #[inline]
    pub fn with_keys(&self, id: FlowId) -> Flow {
        Flow { entry: self.get(id).clone(), key: self.key(id), backend_key: self.backend_key(id) }
    }

    /// Returns the ID for a new flow.
    pub(super) fn allocate_record(&mut self, binding: Option<&BackendKey>) -> Result<FlowId, TableFull> {
        match &mut self.records {
            FlowRecords::Shared(shared) => shared.allocate(binding).ok_or(TableFull),
            FlowRecords::Own { keys, free } => Ok(free.pop().unwrap_or_else(|| {
                let origin = FlowOrigin::UNKNOWN;
                keys.push(ClientKey { address: [0; 16], client_port: 0, service_port: 0, origin });
                FlowId(keys.len() as u32 - 1)
            })),
        }
    }

    /// Writes the keys of a new flow into its record and into an index.
    pub(super) fn store_keys(
        &mut self,
        id: FlowId,
        key: FlowKey,
        backend_key: Option<BackendKey>,
    ) -> Publication {
        let flow = Flow { entry: self.get(id).clone(), key, backend_key };
        let publication: Publication =
            if must_be_published(&flow) { self.publish(id, &flow) } else { Publication::Unpublished };
        if publication != Publication::Unpublished {
            return publication;
        }
        match &mut self.records {
            FlowRecords::Shared(shared) => shared.write_unpublished(id, &flow),
            FlowRecords::Own { keys, .. } => {
                let stored = &mut keys[id.flow_table_index()];
                stored.address = to_mapped_octets(key.client.ip());
                stored.client_port = key.client.port();
                stored.service_port = key.port;
            }
        }
        self.own_indexes.insert(id, &flow);
        Publication::Unpublished
    }

    fn publish(&mut self, id: FlowId, flow: &Flow) -> Publication {
        let FlowRecords::Shared(shared) = &mut self.records else { return Publication::Unpublished };
        let publication: Publication =
            shared.publish(id, flow, &|other| self.entries.try_get(other.0).is_some());
        if publication != Publication::Unpublished {
            self.entries.get_mut(id.0).mark_as_published();
        }
        publication
    }

    pub(super) fn free_record(&mut self, id: FlowId, is_published: bool) {
        match &mut self.records {
            FlowRecords::Shared(shared) => shared.free(id, is_published),
            FlowRecords::Own { free, .. } => free.push(id),
        }
    }

    /// Shows the eBPF program a state that the engine has given to a flow. Unless the flow only becomes
    /// steady, call this before the triggering packet is forwarded or dropped.
    ///
    /// # Panics
    /// The flow has been removed.
    pub fn write_state_for_ebpf(&mut self, id: FlowId) {
        let FlowRecords::Shared(shared) = &mut self.records else { return };
        let entry = self.entries.get(id.0);
        if entry.is_published() {
            shared.update(id, entry);
        } else if must_be_published(entry) {
            let flow = self.with_keys(id);
            if self.publish(id, &flow) != Publication::Unpublished {
                self.own_indexes.remove(id, &flow);
            }
        }
    }

    /// Returns the time of a flow's last packet, whether the engine or the eBPF program forwarded it.
    ///
    /// Closed offloaded flows are included. The program uses the same timestamp to decide whether to
    /// reopen such a flow, and must not reopen it while the engine removes it.
    ///
    /// # Panics
    /// The flow has been removed.
    pub fn last_packet_at(&self, id: FlowId) -> BootTime {
        let entry = self.get(id);
        let may_be_forwarded = entry.is_offloaded() || entry.is_published() && entry.is_in_steady_state();
        match self.shared().filter(|_| may_be_forwarded) {
            Some(shared) => shared.last_forwarded_at(id).max(entry.last_seen),
            None => entry.last_seen,
        }
    }

    /// Reserves a SNAT binding for a new flow, if the eBPF program could also assign it.
    pub fn reserve_snat_binding(&mut self, binding: &BackendKey) -> SnatReservation {
        match &mut self.records {
            FlowRecords::Shared(shared) if is_in_ebpf_snat_range(binding.snat_port) => {
                shared.reserve_snat_binding(binding)
            }
            _ => SnatReservation::Reserved,
        }
    }

    /// Releases a reserved SNAT binding that no flow has taken.
    pub fn release_snat_binding(&mut self, binding: &BackendKey) {
        if let FlowRecords::Shared(shared) = &mut self.records {
            shared.release_snat_binding(binding);
        }
    }
}
