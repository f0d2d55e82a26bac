//! A stand-in for the eBPF program's flow table.

use std::collections::{BTreeMap, HashSet};
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard};

use crate::engine::FlowCache;
use crate::flow::{
    BackendKey, Flow, FlowEntry, FlowId, FlowKey, FlowOrigin, Publication, RecordPredicate, SharedFlowTable,
    SnatReservation,
};
use crate::time::BootTime;

/// A record without a key only reserves its binding.
#[derive(Clone, Debug, Default)]
pub struct MockRecord {
    pub key: Option<FlowKey>,
    pub binding: Option<BackendKey>,
    pub backend: u32,
    pub is_published: bool,
    pub is_steady: bool,
    pub last_seen: BootTime,
}

#[derive(Debug, Default)]
pub struct MockTable {
    pub records: BTreeMap<FlowId, MockRecord>,
    pub services_with_flow_lookup: HashSet<u32>,
    /// Whether the index is full, so that nothing can be published.
    pub is_index_full: bool,
    pub has_hidden_flows: bool,
    by_key: std::collections::HashMap<FlowKey, FlowId>,
    by_binding: std::collections::HashMap<BackendKey, FlowId>,
    origins: BTreeMap<FlowId, FlowOrigin>,
    next_id: u32,
}

impl MockTable {
    /// Adds a record, as the eBPF program does for a new flow.
    pub fn add(&mut self, record: MockRecord) -> FlowId {
        self.next_id += 1;
        self.put(FlowId(self.next_id), record);
        FlowId(self.next_id)
    }

    pub fn published_bindings(&self) -> Vec<BackendKey> {
        self.by_binding.keys().copied().collect()
    }

    fn put(&mut self, id: FlowId, record: MockRecord) {
        if record.is_published {
            self.by_key.extend(record.key.map(|key| (key, id)));
            self.by_binding.extend(record.binding.map(|binding| (binding, id)));
        }
        self.records.insert(id, record);
    }

    fn remove(&mut self, id: FlowId) -> MockRecord {
        let record = self.records.remove(&id).expect("a record must be freed only once");
        if record.is_published {
            record.key.map(|key| self.by_key.remove(&key));
            record.binding.map(|binding| self.by_binding.remove(&binding));
        }
        record
    }
}

#[derive(Clone, Debug, Default)]
pub struct MockEbpfProgram(Arc<Mutex<MockTable>>);

impl MockEbpfProgram {
    pub fn table(&self) -> MutexGuard<'_, MockTable> {
        self.0.lock().unwrap()
    }
}

fn record_of(flow: &Flow, is_published: bool) -> MockRecord {
    MockRecord {
        key: Some(flow.key()),
        binding: flow.backend_key(),
        backend: flow.backend_state_index,
        is_published,
        is_steady: flow.is_in_steady_state(),
        last_seen: flow.last_seen(),
    }
}

impl SharedFlowTable for MockEbpfProgram {
    fn allocate(&mut self, binding: Option<&BackendKey>) -> Option<FlowId> {
        let mut table = self.table();
        let holder = binding.and_then(|binding| table.by_binding.get(binding).copied());
        let reserved = holder.filter(|id| table.records[id].key.is_none());
        Some(reserved.unwrap_or_else(|| table.add(MockRecord::default())))
    }

    fn write_unpublished(&mut self, id: FlowId, flow: &Flow) {
        self.table().remove(id);
        self.table().put(id, record_of(flow, false));
    }

    fn publish(&mut self, id: FlowId, flow: &Flow, is_tracked: RecordPredicate<'_>) -> Publication {
        let mut table = self.table();
        if table.is_index_full {
            return Publication::Unpublished;
        }
        let has_replaced = table.by_key.get(&flow.key()).is_some_and(|other| *other != id);
        let by_binding = flow.backend_key().and_then(|key| table.by_binding.get(&key).copied());
        let others: HashSet<FlowId> =
            table.by_key.get(&flow.key()).copied().into_iter().chain(by_binding).collect();
        for other in others.into_iter().filter(|other| *other != id) {
            assert!(!is_tracked(other), "the engine tracks two flows with the same key");
            table.remove(other);
        }
        table.put(id, record_of(flow, true));
        if has_replaced { Publication::ReplacedUnreportedFlow } else { Publication::Published }
    }

    fn update(&mut self, id: FlowId, entry: &FlowEntry) {
        self.table().records.get_mut(&id).unwrap().is_steady = entry.is_in_steady_state();
    }

    fn free(&mut self, id: FlowId, is_published: bool) {
        assert_eq!(self.table().remove(id).is_published, is_published);
    }

    fn key(&self, id: FlowId) -> FlowKey {
        self.table().records[&id].key.unwrap()
    }

    fn origin(&self, id: FlowId) -> FlowOrigin {
        self.table().origins.get(&id).copied().unwrap_or(FlowOrigin::UNKNOWN)
    }

    fn set_origin(&mut self, id: FlowId, origin: FlowOrigin) {
        self.table().origins.insert(id, origin);
    }

    fn holds(&self, id: FlowId, key: &FlowKey, backend: u32, snat_endpoint: (IpAddr, u16)) -> bool {
        self.table().records.get(&id).is_some_and(|record| {
            let endpoint = record.binding.map(|binding| (binding.snat_address, binding.snat_port));
            record.is_published
                && (record.key, record.backend, endpoint) == (Some(*key), backend, Some(snat_endpoint))
        })
    }

    fn last_forwarded_at(&self, id: FlowId) -> BootTime {
        self.table().records[&id].last_seen
    }

    fn find(&self, key: &FlowKey, is_tracked: RecordPredicate<'_>) -> Option<FlowId> {
        self.table().by_key.get(key).copied().filter(|id| is_tracked(*id))
    }

    fn find_by_backend_key(&self, key: &BackendKey, has_key: RecordPredicate<'_>) -> Option<FlowId> {
        self.table().by_binding.get(key).copied().filter(|id| has_key(*id))
    }

    fn reserve_snat_binding(&mut self, binding: &BackendKey) -> SnatReservation {
        let mut table = self.table();
        if table.by_binding.contains_key(binding) {
            return SnatReservation::AlreadyInUse;
        }
        table.add(MockRecord { binding: Some(*binding), is_published: true, ..MockRecord::default() });
        SnatReservation::Reserved
    }

    fn release_snat_binding(&mut self, binding: &BackendKey) {
        let id = self.table().by_binding[binding];
        assert_eq!(self.table().remove(id).key, None);
    }
}

impl FlowCache for MockEbpfProgram {
    fn shared_flow_table(&self) -> Box<dyn SharedFlowTable> {
        Box::new(self.clone())
    }

    fn set_has_tracked_flows(&mut self, service: u32, consult: bool) {
        let services = &mut self.table().services_with_flow_lookup;
        let changed = if consult { services.insert(service) } else { services.remove(&service) };
        assert!(changed, "the program must be notified only of changes");
    }

    fn add_flow_hash(&mut self, service: u32, _hash: u32, is_published: bool) {
        let mut table = self.table();
        assert!(table.services_with_flow_lookup.contains(&service), "lookups must be enabled first");
        table.has_hidden_flows |= !is_published;
    }

    fn remove_flow_hash(&mut self, service: u32, _hash: u32) {
        assert!(self.table().services_with_flow_lookup.contains(&service), "lookups must be disabled last");
    }
}
