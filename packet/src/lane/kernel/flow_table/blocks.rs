//! Adds blocks of memory to the flow table's maps of maps.
//!
//! The kernel clears a BPF array when it creates it, and some kernels let no other thread use the CPU meanwhile.
//! That takes over 4 ms for each MiB if a hypervisor must first supply the memory. After 10 ms the eBPF program
//! treats the engine as stalled (`packet/bpf/schedule.h`), so the pool and the index consist of small blocks.

use std::io;
use std::os::fd::OwnedFd;
use std::thread::{self, ScopedJoinHandle};

use crate::lane::kernel::sys::insert_inner_map;

/// The number of threads that insert blocks at the same time.
const MAX_CONCURRENT_INSERTIONS: usize = 32;

/// Stores each block under its key in `outer`.
///
/// Every insertion waits for an RCU grace period, on older kernels even within a batch. Each therefore gets its own
/// thread, so that the waits overlap.
pub(super) fn insert_blocks<'a>(
    outer: &OwnedFd,
    blocks: impl IntoIterator<Item = (u32, &'a OwnedFd)>,
) -> io::Result<()> {
    let blocks: Vec<(u32, &OwnedFd)> = blocks.into_iter().collect();
    blocks.chunks(MAX_CONCURRENT_INSERTIONS).try_for_each(|batch| insert_concurrently(outer, batch))
}

fn insert_concurrently(outer: &OwnedFd, blocks: &[(u32, &OwnedFd)]) -> io::Result<()> {
    thread::scope(|scope| {
        let mut insertions: Vec<ScopedJoinHandle<'_, io::Result<()>>> = Vec::new();
        for &(key, block) in blocks {
            let insert = move || insert_inner_map(outer, key, block);
            match thread::Builder::new().spawn_scoped(scope, insert) {
                Ok(insertion) => insertions.push(insertion),
                // The process may have reached its limit of threads.
                Err(_) => insert()?,
            }
        }
        insertions.into_iter().try_for_each(|insertion| {
            insertion.join().unwrap_or_else(|_| Err(io::Error::other("a thread of the flow table panicked")))
        })
    })
}
