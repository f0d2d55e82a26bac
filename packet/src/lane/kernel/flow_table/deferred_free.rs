//! Delays the reuse of a removed flow's record by an RCU grace period, because a running eBPF
//! program may still be reading it.
//!
//! A grace period takes about ten milliseconds, so a background thread waits once for a whole batch
//! of records. A fixed delay is not a good alternative. It would have to exceed the half second for
//! which a virtual CPU can be preempted, and in a flood on a fast machine most records would then be
//! waiting, which makes the table grow.

use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::thread::JoinHandle;

use super::background::{join_background_thread, spawn_background_thread};
use super::pool::FlowTableOuterBpfMaps;
use crate::lane::kernel::sys::insert_inner_map;

/// Removed flow records are freed in batches, with one RCU grace period per batch. This is the
/// minimum batch size.
const MIN_FREES_PER_RCU_GRACE_PERIOD: usize = 1024;

#[derive(Debug)]
pub(crate) struct DeferredFreeList {
    /// The records of removed flows for which no RCU grace period has started yet.
    records_awaiting_rcu_grace_period: Vec<u32>,
    /// The records of removed flows that can be reused once `grace_period_thread` has finished.
    records_in_rcu_grace_period: Vec<u32>,
    grace_period_thread: Option<JoinHandle<io::Result<()>>>,
    bpf_maps_of_maps: Arc<FlowTableOuterBpfMaps>,
    first_pool_block_fd: Arc<OwnedFd>,
}

impl DeferredFreeList {
    /// Creates an empty queue of flow records that are waiting to be freed. `first_block` must be
    /// the inner map at key 0 of `outer.pool_blocks`.
    pub(crate) fn new(outer: Arc<FlowTableOuterBpfMaps>, first_block: OwnedFd) -> DeferredFreeList {
        let (records, in_grace_period) = (Vec::new(), Vec::new());
        DeferredFreeList {
            records_awaiting_rcu_grace_period: records,
            records_in_rcu_grace_period: in_grace_period,
            grace_period_thread: None,
            bpf_maps_of_maps: outer,
            first_pool_block_fd: Arc::new(first_block),
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.records_awaiting_rcu_grace_period.len() + self.records_in_rcu_grace_period.len()
    }

    pub(crate) fn add(&mut self, record: u32) {
        self.records_awaiting_rcu_grace_period.push(record);
    }

    /// Moves the flow records whose RCU grace period has ended to `free`. Starts the next grace
    /// period early enough that the free records do not run out.
    pub(crate) fn reclaim(&mut self, free: &mut Vec<u32>) {
        if let Some(thread) = self.grace_period_thread.take_if(|thread| thread.is_finished()) {
            let freed = match join_background_thread(thread) {
                Ok(()) => &mut *free,
                Err(error) => {
                    tracing::debug!(%error, "failed to wait for an RCU grace period: removed flow records will be freed later");
                    &mut self.records_awaiting_rcu_grace_period
                }
            };
            freed.append(&mut self.records_in_rcu_grace_period);
        }
        if self.grace_period_thread.is_none()
            && self.records_awaiting_rcu_grace_period.len() >= free.len().max(MIN_FREES_PER_RCU_GRACE_PERIOD)
        {
            let (outer, map) = (Arc::clone(&self.bpf_maps_of_maps), Arc::clone(&self.first_pool_block_fd));
            // Overwrite an entry of the map of maps with its current value. The update returns only
            // after an RCU grace period.
            if let Ok(thread) = spawn_background_thread(move || insert_inner_map(&outer.pool_blocks, 0, &map))
            {
                self.grace_period_thread = Some(thread);
                std::mem::swap(
                    &mut self.records_awaiting_rcu_grace_period,
                    &mut self.records_in_rcu_grace_period,
                );
            }
        }
    }

    /// Waits for an RCU grace period, and moves all waiting flow records to `free`.
    pub(crate) fn reclaim_blocking(&mut self, free: &mut Vec<u32>) -> io::Result<()> {
        insert_inner_map(&self.bpf_maps_of_maps.pool_blocks, 0, &self.first_pool_block_fd)?;
        free.extend(self.take_all());
        Ok(())
    }

    /// Takes all flow records that are waiting to be freed, without waiting for an RCU grace
    /// period. The eBPF program must not be running.
    pub(crate) fn take_all(&mut self) -> impl Iterator<Item = u32> {
        self.records_awaiting_rcu_grace_period.drain(..).chain(self.records_in_rcu_grace_period.drain(..))
    }

    #[cfg(test)]
    pub(crate) fn contains(&self, record: u32) -> bool {
        self.records_awaiting_rcu_grace_period.contains(&record)
            || self.records_in_rcu_grace_period.contains(&record)
    }
}
