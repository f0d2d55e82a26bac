//! Remembers the recent SYNs of untracked connections, so that the engine recognises a repeated one.
//!
//! The table is direct-mapped and lossy, and the eBPF program shares it (`packet/bpf/progress.h`).
//! An entry holds a flow hash in its upper half, and the time of the SYN in its lower half.
//!
//! The first half of the table holds unanswered SYNs without data. The second half holds SYNs with
//! data (TCP Fast Open), whose entries only other such SYNs replace.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::lane::kernel::abi::{ACCEPTED_TABLE_LEN, SYN_TABLE_LEN, SYN_TIME_SHIFT};
use crate::time::BootTime;

/// The memory of a [`SynTable`] and of the table of accepted connections (`progress/accepted.rs`).
pub trait SynTableMemory: Send {
    /// Returns the entry at `index`, which is below [`SYN_TABLE_LEN`].
    fn syn_entry(&self, index: u32) -> &AtomicU64;

    /// Returns the accepted connection at `index`, which is below [`ACCEPTED_TABLE_LEN`].
    fn accepted_entry(&self, index: u32) -> &AtomicU64;
}

impl SynTableMemory for Vec<AtomicU64> {
    fn syn_entry(&self, index: u32) -> &AtomicU64 {
        &self[index as usize]
    }

    fn accepted_entry(&self, index: u32) -> &AtomicU64 {
        &self[(SYN_TABLE_LEN + index) as usize]
    }
}

/// Whether a SYN carries data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SynKind {
    Plain,
    WithData,
}

pub(super) struct SynTable(pub(super) Box<dyn SynTableMemory>);

impl Default for SynTable {
    fn default() -> SynTable {
        let entries: Vec<AtomicU64> =
            (0..SYN_TABLE_LEN + ACCEPTED_TABLE_LEN).map(|_| AtomicU64::new(0)).collect();
        SynTable(Box::new(entries))
    }
}

impl SynTable {
    /// Records a SYN, unless it repeats a recorded one.
    pub(super) fn record(&self, hash: u32, kind: SynKind, now: BootTime) {
        if self.age(hash, kind, now).is_none() {
            self.entry(hash, kind).store(tag(hash) << 32 | u64::from(coarse_time(now)), Ordering::Relaxed);
        }
    }

    /// Removes the SYN without data that has this hash.
    pub(super) fn forget(&self, hash: u32) {
        let entry = self.entry(hash, SynKind::Plain);
        if entry.load(Ordering::Relaxed) >> 32 == tag(hash) {
            entry.store(0, Ordering::Relaxed);
        }
    }

    /// Returns how long ago the first SYN with this hash was forwarded, if it is still recorded.
    pub(super) fn age(&self, hash: u32, kind: SynKind, now: BootTime) -> Option<Duration> {
        let entry = self.entry(hash, kind).load(Ordering::Relaxed);
        // The difference is negative if the eBPF program has read the clock later than the caller.
        let units = (coarse_time(now).wrapping_sub(entry as u32) as i32).max(0) as u64;
        (entry >> 32 == tag(hash)).then(|| Duration::from_nanos(units << SYN_TIME_SHIFT))
    }

    fn entry(&self, hash: u32, kind: SynKind) -> &AtomicU64 {
        let half = SYN_TABLE_LEN / 2;
        self.0.syn_entry((hash >> 1) % half + if kind == SynKind::WithData { half } else { 0 })
    }
}

/// Returns the upper half of an entry, which is never 0.
fn tag(hash: u32) -> u64 {
    u64::from(hash | 1)
}

fn coarse_time(now: BootTime) -> u32 {
    (now.0 >> SYN_TIME_SHIFT) as u32
}
