//! Gives the engine the eBPF program's flow table as the place for its flows.

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::table::FlowTable;
use crate::engine::is_in_ebpf_snat_range;
use crate::flow::{
    BackendKey, Flow, FlowEntry, FlowId, FlowKey, FlowOrigin, Publication, RecordPredicate, SharedFlowTable,
    SnatReservation,
};
use crate::lane::kernel::abi::{self, FlowTableRecord, Plain};
use crate::lane::kernel::maps::BpfMaps;
use crate::prefetch::prefetch;
use crate::time::BootTime;

#[derive(Debug)]
pub(super) struct EbpfFlowRecords(pub(super) Arc<BpfMaps>);

impl EbpfFlowRecords {
    fn table(&self) -> &FlowTable {
        self.0.flow_table()
    }
}

/// Returns a record with a flow's state and without its keys.
fn encode_state(entry: &FlowEntry) -> FlowTableRecord {
    let flag = |on: bool, flag: u8| if on { flag } else { 0 };
    // The engine must see every packet while it resets a connection, so the flow is no longer
    // offloaded. The flow stays published to keep its SNAT port reserved.
    let is_offloaded = entry.may_be_offloaded() && !entry.is_resetting();
    FlowTableRecord {
        // Clear the lowest bit, because the eBPF program interprets an odd `last_seen` as the expiry
        // time of a flow cache entry.
        last_seen: entry.last_seen().0 & !1,
        backend: entry.backend_state_index,
        flags: flag(entry.is_in_steady_state(), abi::FLOW_STEADY)
            | flag(entry.snat_port().is_some(), abi::FLOW_BOUND)
            | flag(is_offloaded, abi::FLOW_OFFLOADED | entry.state_version() << abi::FLOW_VERSION_SHIFT),
        progress: entry.encoded_state(),
        snat_port: entry.snat_port().unwrap_or(0).to_be_bytes(),
        ..FlowTableRecord::zeroed()
    }
}

fn encode_flow(flow: &Flow) -> FlowTableRecord {
    let abi::FlowKey { client, service, client_port, .. } = (&flow.key()).into();
    let snat = flow.backend_key().map_or([0; 16], |key| abi::wide(key.snat_address));
    FlowTableRecord { snat, client, service, client_port, ..encode_state(flow) }
}

impl SharedFlowTable for EbpfFlowRecords {
    fn allocate(&mut self, binding: Option<&BackendKey>) -> Option<FlowId> {
        let allocated = self.table().allocate(binding.filter(|key| is_in_ebpf_snat_range(key.snat_port)));
        allocated
            .inspect_err(|error| tracing::debug!(%error, "failed to allocate a flow record"))
            .ok()
            .map(FlowId)
    }

    fn write_unpublished(&mut self, id: FlowId, flow: &Flow) {
        self.table().lock_state().write_record(id.0, &encode_flow(flow));
    }

    fn publish(&mut self, id: FlowId, flow: &Flow, is_tracked: RecordPredicate<'_>) -> Publication {
        let is_tracked = |number: u32| is_tracked(FlowId(number));
        let published =
            self.table().publish(id.0, &encode_flow(flow), flow.backend_key().as_ref(), is_tracked);
        published
            .inspect_err(|error| tracing::debug!(%error, "failed to add a flow to the eBPF flow index"))
            .unwrap_or(Publication::Unpublished)
    }

    fn update(&mut self, id: FlowId, entry: &FlowEntry) {
        self.table().lock_state().write_state(id.0, &encode_state(entry));
    }

    fn free(&mut self, id: FlowId, is_published: bool) {
        let mut state = self.table().lock_state();
        if is_published {
            state.remove(id.0);
        } else {
            state.defer_free(id.0);
        }
    }

    fn key(&self, id: FlowId) -> FlowKey {
        (&self.table().read(id.0).key()).into()
    }

    fn origin(&self, id: FlowId) -> FlowOrigin {
        let state = self.table().lock_state();
        let origin = state.origin_word(id.0).map(|(word, shift)| word.load(Ordering::Relaxed) >> shift);
        FlowOrigin(origin.unwrap_or(0) as u32)
    }

    fn set_origin(&mut self, id: FlowId, origin: FlowOrigin) {
        let state = self.table().lock_state();
        let Some((word, shift)) = state.origin_word(id.0) else { return };
        // The eBPF program may be writing the other half of the word.
        let replace = |old: u64| Some(old & !(u64::from(u32::MAX) << shift) | u64::from(origin.0) << shift);
        let _ = word.try_update(Ordering::Relaxed, Ordering::Relaxed, replace);
    }

    fn holds(&self, id: FlowId, key: &FlowKey, backend: u32, (snat, snat_port): (IpAddr, u16)) -> bool {
        let record = self.table().read(id.0);
        record.marks & abi::FLOW_MARK_INSERTED != 0
            && (record.backend, record.snat, record.snat_port)
                == (backend, abi::wide(snat), snat_port.to_be_bytes())
            && record.key() == key.into()
    }

    fn last_forwarded_at(&self, id: FlowId) -> BootTime {
        BootTime(self.table().read(id.0).last_seen)
    }

    fn find(&self, key: &FlowKey, is_tracked: RecordPredicate<'_>) -> Option<FlowId> {
        self.table()
            .lock_state()
            .find_by_client_tuple(&key.into(), |number| is_tracked(FlowId(number)))
            .map(FlowId)
    }

    fn find_by_backend_key(&self, key: &BackendKey, has_key: RecordPredicate<'_>) -> Option<FlowId> {
        let state = self.table().lock_state();
        state.find(state.reply_tuple_hash(key), |number| has_key(FlowId(number))).map(FlowId)
    }

    fn reserve_snat_binding(&mut self, binding: &BackendKey) -> SnatReservation {
        // A packet that matches a reserved SNAT port finds no complete flow, and is passed to user
        // space.
        match self.table().reserve_reply_tuple(binding) {
            Ok(true) => SnatReservation::Reserved,
            Ok(false) => SnatReservation::AlreadyInUse,
            Err(error) => {
                tracing::debug!(%error, "failed to reserve a SNAT port in the eBPF flow table");
                SnatReservation::NoCapacity
            }
        }
    }

    fn release_snat_binding(&mut self, binding: &BackendKey) {
        let mut state = self.table().lock_state();
        if let Some(number) = state.find_reservation(binding) {
            state.remove(number);
        }
    }

    fn prefetch_records(&self, ids: &[FlowId]) {
        let state = self.table().lock_state();
        ids.iter().for_each(|id| state.prefetch_record(id.0));
    }

    fn prefetch_for_removal(&self, ids: &[FlowId]) {
        // The buckets follow from the record, so all records are requested first.
        self.prefetch_records(ids);
        let state = self.table().lock_state();
        for flow in ids.iter().filter_map(|id| state.read_flow_record(id.0)) {
            state.prefetch_bucket(state.client_tuple_hash(&flow.key()));
            state.prefetch_bucket(flow.reply_hash);
        }
    }

    fn prefetch_keys(&self, new_keys: &[FlowKey], backend_keys: &[BackendKey], each: &dyn Fn(FlowId)) {
        // Each step needs the result of the one before, so it is done for all keys before the next.
        let state = self.table().lock_state();
        let hashes: Vec<u32> = backend_keys.iter().map(|key| state.reply_tuple_hash(key)).collect();
        hashes.iter().for_each(|hash| state.prefetch_bucket(*hash));
        new_keys.iter().for_each(|key| state.prefetch_bucket(state.client_tuple_hash(&key.into())));
        let numbers: Vec<u32> = hashes.into_iter().filter_map(|hash| state.find(hash, |_| true)).collect();
        for number in numbers.iter().chain(state.free_flow_record_indexes.iter().rev().take(new_keys.len())) {
            state.prefetch_record(*number);
            each(FlowId(*number));
        }
        for flow in numbers.into_iter().filter_map(|number| state.read_flow_record(number)) {
            prefetch(state.flow_cache_line_and_key(&flow).0);
        }
    }
}
