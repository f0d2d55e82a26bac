//! Reads and changes the eBPF flow table by tuple and without an engine, for tests and benchmarks of
//! the eBPF program.

use std::collections::HashSet;
use std::io;

use super::growth_stage::FlowTableGrowthStage;
use super::table::{FlowTable, FlowTableState};
use crate::flow::BackendKey;
use crate::lane::kernel::abi::{FlowKey, FlowTableRecord, NOBODY};

impl FlowTable {
    /// Inserts a flow, together with its reply tuple if it has one. Other flows with the same tuples
    /// are replaced. Fails with `E2BIG` if the table is full.
    pub(crate) fn put_flow(
        &self,
        flow: &FlowTableRecord,
        reply_tuple: Option<&BackendKey>,
    ) -> io::Result<()> {
        let number = self.allocate(reply_tuple)?;
        self.publish(number, flow, reply_tuple, |_| false)
            .map(drop)
            .inspect_err(|_| self.lock_state().remove(number))
    }

    pub(crate) fn get(&self, key: &FlowKey) -> Option<FlowTableRecord> {
        let inner = self.lock_state();
        inner.read_flow_record(inner.find_by_client_tuple(key, |_| true)?)
    }

    /// Returns the flow that has this reply tuple, or the placeholder record that reserves the
    /// tuple.
    pub(crate) fn get_by_reply_tuple(&self, tuple: &BackendKey) -> Option<FlowTableRecord> {
        let inner = self.lock_state();
        // A CPU may have inserted the tuple too, and be about to withdraw it.
        inner.read_flow_record(
            self.find_after_concurrent_insert(|| inner.find_by_reply_tuple(tuple, |_| true))?,
        )
    }

    /// Removes the flows with these tuples. Returns whether there were any.
    pub(crate) fn remove(&self, client: Option<&FlowKey>, reply_tuple: Option<&BackendKey>) -> bool {
        let mut inner = self.lock_state();
        self.remove_all(&mut inner, |inner| inner.find_by_client_tuple(client?, |_| true))
            | self.remove_all(&mut inner, |inner| inner.find_by_reply_tuple(reply_tuple?, |_| true))
    }

    /// Returns the number of client tuples and the number of reply tuples.
    pub(crate) fn count_client_and_reply_tuples(&self) -> (usize, usize) {
        let inner = self.lock_state();
        let (mut clients, mut replies) = (0, 0);
        for slot in inner.used_index_slots() {
            let Some(flow) = inner.read_flow_record(slot as u32 - 1) else { continue };
            let of_client =
                flow.service != NOBODY && (slot >> 32) as u32 == inner.client_tuple_hash(&flow.key());
            *(if of_client { &mut clients } else { &mut replies }) += 1;
        }
        (clients, replies)
    }

    /// Removes all published flows. The eBPF program must not be creating flows during the call.
    pub(crate) fn clear(&self) -> io::Result<()> {
        let mut inner = self.lock_state();
        while !matches!(inner.growth_stage, FlowTableGrowthStage::Idle) {
            self.run_growth_step(&mut inner, true)?;
        }
        let records: HashSet<u32> =
            inner.used_index_slots().into_iter().map(|slot| slot as u32 - 1).collect();
        inner.index.clear();
        inner.clear_flow_cache();
        inner.free_flow_record_indexes.extend(records);
        let FlowTableState { free_flow_record_indexes: free, deferred_free_list: deferred, .. } = &mut *inner;
        free.extend(deferred.take_all());
        Ok(())
    }
}

impl FlowTableState {
    /// Returns the occupied elements of the flow hash table. During a resize, it merges those of
    /// the old and the new table without duplicates.
    fn used_index_slots(&self) -> HashSet<u64> {
        let (index, other) = self.primary_and_secondary_hash_tables();
        let indices = std::iter::once(index).chain(other);
        let lines =
            indices.flat_map(|index| (0..index.bucket_count).flat_map(|line| index.bucket_slots(line)));
        lines.filter(|slot| *slot as u32 != 0).collect()
    }
}
