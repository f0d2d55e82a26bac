//! Gives each CPU a *grant*: a quota of flows that the eBPF program may create on that CPU, and
//! free flow records to store them in.
//!
//! The eBPF program uses a CPU's granted records in order. If it fails to insert a flow, it abandons
//! the record. Other CPUs may already have found that record through its reply tuple, so it is freed
//! only after an RCU grace period, like the record of a removed flow.

use std::mem::offset_of;
use std::sync::atomic::{AtomicU64, Ordering};

use super::table::{FlowTable, PerCpuFlowReservationCounts};
use crate::lane::kernel::abi::{CpuFlowState, Grant, MAX_RESERVED_RECORDS_PER_CPU, Tally};

impl FlowTable {
    /// Returns the number of flow records that are reserved for the eBPF program but not used yet,
    /// summed over all CPUs.
    pub(crate) fn count_unused_reserved_flow_records(&self) -> u32 {
        let unused_granted_records = self.cpu_memory.flows.iter().map(|(cpu, _)| {
            let given =
                self.reserved_flow_counter_for_cpu(cpu).map_or(0, |given| given.load(Ordering::Relaxed));
            given.saturating_sub(self.flow_records_used_by_cpu(cpu)) as u32
        });
        unused_granted_records.sum()
    }

    /// Returns the word at byte offset `at` of a CPU's [`Grant`].
    fn grant_word(&self, cpu: u32, at: usize) -> Option<&AtomicU64> {
        self.cpu_memory.flows.get(cpu)?.word_at(0, offset_of!(CpuFlowState, grant) + at)
    }

    fn reserved_flow_counter_for_cpu(&self, cpu: u32) -> Option<&AtomicU64> {
        self.grant_word(cpu, offset_of!(Grant, given))
    }

    /// Reads the counter at byte offset `at` of a CPU's [`Tally`].
    fn read_cpu_counter_at_offset(&self, cpu: u32, at: usize) -> u64 {
        self.cpu_counters.word_at(cpu, at).map_or(0, |cpu_counter| cpu_counter.load(Ordering::Acquire))
    }

    fn flow_records_used_by_cpu(&self, cpu: u32) -> u64 {
        self.read_cpu_counter_at_offset(cpu, offset_of!(Tally, taken))
    }

    /// Finds the flow records of failed eBPF insertions on `cpu`, and queues them for freeing.
    /// Returns the number of records that this CPU had allocated at the start of the call.
    fn reclaim_abandoned_flow_records(&self, cpu: u32, seen: &PerCpuFlowReservationCounts) -> u64 {
        // Read the count of allocated records before the count of failed insertions. The eBPF
        // program increments the two counters in the opposite order. The second count therefore
        // includes every failure among the allocated records.
        let taken = self.flow_records_used_by_cpu(cpu);
        let abandoned_records = self.read_cpu_counter_at_offset(cpu, offset_of!(Tally, abandoned_records));
        let examined = seen.flow_records_checked_for_reclaim.swap(taken, Ordering::Relaxed);
        if abandoned_records != seen.abandoned_flow_records.load(Ordering::Relaxed) {
            let mut inner = self.lock_state();
            for n in examined..taken {
                let (Some(word), shift) = self.locate_flow_reservation_in_ring(cpu, n) else { continue };
                let record = (word.load(Ordering::Relaxed) >> shift) as u32;
                if inner.reclaim_record_of_failed_insert(record) {
                    seen.abandoned_flow_records.fetch_add(1, Ordering::Relaxed);
                }
            }
        }
        taken
    }

    /// Renews the quota of `cpu`, so that the eBPF program may create `more` new flows there.
    /// `acknowledged` is the number of flows that the engine has already received from this CPU.
    /// The call also reserves records for the new flows, if enough are free.
    pub(crate) fn reserve_flow_records_for_cpu(&self, cpu: u32, acknowledged: u64, more: u64) {
        let Some(seen) = self.cpu_reservation_accounting.get(cpu as usize) else { return };
        let Some(given) = self.reserved_flow_counter_for_cpu(cpu) else { return };
        let Some(allowed) = self.grant_word(cpu, offset_of!(Grant, most)) else { return };
        let taken = self.reclaim_abandoned_flow_records(cpu, seen);
        let most = acknowledged + more;
        let made = self.read_cpu_counter_at_offset(cpu, offset_of!(Tally, made));
        let to = taken + most.saturating_sub(made).min(MAX_RESERVED_RECORDS_PER_CPU as u64);
        let mut at = given.load(Ordering::Relaxed);
        if at < to {
            let mut inner = self.lock_state();
            // The flow table has reached its maximum size, so also use the spare records beyond its
            // nominal capacity. Use only half of the spare records, because the rest may be waiting
            // for an RCU grace period.
            let extra_records = if inner.capacity == self.max_capacity {
                inner.record_count().saturating_sub(inner.capacity) / 2
            } else {
                0
            };
            let limit = inner.capacity + extra_records;
            while at < to
                && inner.allocated_flow_record_count() < limit
                && let Some(record) = inner.allocate_flow_record()
            {
                if let (Some(word), shift) = self.locate_flow_reservation_in_ring(cpu, at) {
                    let others = word.load(Ordering::Relaxed) & !(u64::from(u32::MAX) << shift);
                    word.store(others | u64::from(record) << shift, Ordering::Relaxed);
                }
                at += 1;
            }
            given.store(at, Ordering::Release);
        }
        allowed.store(most, Ordering::Release);
    }

    /// Returns whether the eBPF program may be writing a new flow into this record right now. That
    /// is possible if the record is next in some CPU's ring of reserved records. A lookup can find
    /// such a record while the insertion is still in progress.
    pub(crate) fn is_ebpf_insert_in_progress(&self, number: u32) -> bool {
        self.cpu_memory.flows.iter().any(|(cpu, _)| {
            let (taken, given) = (
                self.flow_records_used_by_cpu(cpu),
                self.reserved_flow_counter_for_cpu(cpu).map_or(0, |given| given.load(Ordering::Acquire)),
            );
            let (word, shift) = self.locate_flow_reservation_in_ring(cpu, taken);
            taken < given && word.is_some_and(|word| (word.load(Ordering::Relaxed) >> shift) as u32 == number)
        })
    }

    /// Locates the n-th element in a CPU's ring of reserved flow records. Returns the 64-bit word
    /// that contains the element, and its bit offset in that word.
    pub(crate) fn locate_flow_reservation_in_ring(&self, cpu: u32, n: u64) -> (Option<&AtomicU64>, usize) {
        let place = offset_of!(Grant, records) + 4 * (n % MAX_RESERVED_RECORDS_PER_CPU as u64) as usize;
        (self.grant_word(cpu, place), place % 8 * 8)
    }
}

#[cfg(test)]
mod tests {
    use crate::lane::kernel::abi::ABANDONED_RECORD;
    use crate::lane::kernel::program::hook::Hook;
    use crate::lane::kernel::program::loader::LoadedEbpfProgram;
    use crate::lane::kernel::program::sizes::MapCapacities;

    use super::*;

    /// If the eBPF program fails to insert a flow, the flow's record must not be reused
    /// immediately. Another CPU may still be writing to it.
    #[test]
    fn abandoned_record_waits_for_a_grace_period() {
        let kernel =
            LoadedEbpfProgram::load(Hook::Xdp, MapCapacities::default()).unwrap_or_else(|e| panic!("{e}"));
        let table = kernel.maps().flow_table();
        table.reserve_flow_records_for_cpu(0, 0, 10);
        let (used, unused_granted_records) =
            (table.flow_count(&table.lock_state()), table.count_unused_reserved_flow_records());
        let record = |n| {
            table
                .locate_flow_reservation_in_ring(0, n)
                .0
                .map_or(0, |word| word.load(Ordering::SeqCst) >> (32 * (n % 2)))
        };
        let abandoned_records = record(1) as u32;
        // Simulate the eBPF program creating one flow and failing to insert a second one.
        let count = |at, n| table.cpu_counters.word_at(0, at).unwrap().store(n, Ordering::SeqCst);
        table.lock_state().flow_record_atomic_words(abandoned_records)[1]
            .store(ABANDONED_RECORD, Ordering::SeqCst);
        count(offset_of!(Tally, abandoned_records), 1);
        count(offset_of!(Tally, taken), 2);
        count(offset_of!(Tally, made), 1);
        table.reserve_flow_records_for_cpu(0, 1, 9);
        assert!(table.lock_state().deferred_free_list.contains(abandoned_records));
        assert_eq!(
            (table.flow_count(&table.lock_state()), table.count_unused_reserved_flow_records()),
            (used + 1, unused_granted_records - 1)
        );
        table.reserve_flow_records_for_cpu(0, 1, 9);
        assert_eq!(
            table.flow_count(&table.lock_state()),
            used + 1,
            "an abandoned record must be reclaimed only once"
        );
    }
}
