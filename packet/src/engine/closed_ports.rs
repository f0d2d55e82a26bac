//! Remembers the SNAT ports of connections that closed on the owner before they were synchronised.
//!
//! The backend may keep such a connection in TIME_WAIT, and would then delay another client's SYN from
//! the same port. A standby has no flow for the connection, so it only *marks* the port with the time at
//! which it becomes free. After a failover, new flows avoid marked ports.
//!
//! All combinations of backend and SNAT address share one table, each from its own offset on. A port can
//! therefore appear marked although it is free, but never the reverse. The eBPF program reads the same
//! table (`packet/bpf/snat.h`).
//!
//! A mark does not say whose it is, so a list of the recent reports lets this node pass them on to a node that
//! starts later.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use super::flow_cache::FlowCache;
use crate::flow::{BackendKey, TIME_WAIT_TIMEOUT};
use crate::hash::hash_flow;
use crate::lane::kernel::abi::{CLOSED_PORT_TIME_SHIFT, CLOSED_PORT_WORDS, MAX_CLOSED_PORT_TICKS};
use crate::prefetch::prefetch;
use crate::tables::HASH_SEED;
use crate::time::BootTime;

const _: () =
    assert!((TIME_WAIT_TIMEOUT.as_nanos() >> CLOSED_PORT_TIME_SHIFT) + 3 <= MAX_CLOSED_PORT_TICKS as u128);

/// The memory of the table. Each word holds the 16-bit marks of four ports, and 0 is no mark.
pub trait ClosedPortMemory: Send {
    /// Returns the word at `index`, which is below [`CLOSED_PORT_WORDS`].
    fn word(&self, index: u32) -> &AtomicU64;

    /// Tells the eBPF program whether any mark may be valid.
    fn set_in_use(&self, _is_in_use: bool) {}
}

impl ClosedPortMemory for Vec<AtomicU64> {
    fn word(&self, index: u32) -> &AtomicU64 {
        &self[index as usize]
    }
}

/// The list of reports takes at most 16 MiB, which covers 17,000 connections a second. Beyond that, it loses the
/// oldest ports.
const MAX_LISTED_PORTS: usize = 1 << 20;
/// Maximum number of reports that one call removes from the list.
const MAX_UNLISTED_PER_CALL: usize = 16_384;

/// A reported port, in a form that other nodes understand. Without padding, its time fits into the same 16 bytes.
#[derive(Clone, Copy, Debug)]
#[repr(C, packed(2))]
pub(super) struct ListedPort {
    pub(super) service: u32,
    pub(super) backend: u32,
    pub(super) service_port: u16,
    /// The position of the SNAT address in the service's list.
    pub(super) snat_index: u16,
    pub(super) snat_port: u16,
}

#[derive(Default)]
pub(crate) struct ClosedPorts {
    /// The recent reports with the lower bits of their time in ticks, oldest first.
    listed: VecDeque<(ListedPort, u16)>,
    /// The number of reports that have left the list.
    unlisted_count: usize,
    /// The memory is allocated for the first mark.
    memory: Option<Box<dyn ClosedPortMemory>>,
    /// The time at which the last mark expires.
    in_use_until: Option<BootTime>,
}

impl ClosedPorts {
    /// Marks a port for `duration`, but at most for [`TIME_WAIT_TIMEOUT`]. Returns whether it had no mark.
    pub(super) fn mark(
        &mut self,
        binding: &BackendKey,
        duration: Duration,
        now: BootTime,
        ebpf: Option<&dyn FlowCache>,
    ) -> bool {
        let memory = self.memory.get_or_insert_with(|| {
            let own = || Box::new((0..CLOSED_PORT_WORDS).map(|_| AtomicU64::new(0)).collect::<Vec<_>>());
            ebpf.and_then(FlowCache::closed_port_memory).unwrap_or_else(|| own())
        });
        let end = ticks(now.plus(duration.min(TIME_WAIT_TIMEOUT))) + 1;
        let (word, shift) = locate(&**memory, binding);
        let remaining = remaining_ticks(word, shift, now);
        if remaining.is_none_or(|left| ticks(now) + u64::from(left) < end) {
            write_mark(word, shift, (end as u16).max(1));
        }
        if self.in_use_until.is_none() {
            memory.set_in_use(true);
        }
        self.in_use_until = self.in_use_until.max(Some(BootTime(end << CLOSED_PORT_TIME_SHIFT)));
        remaining.is_none()
    }

    /// Adds a port that has just got its first mark to the list. Nodes pass their lists back and forth, so a
    /// repeated report must not be added.
    pub(super) fn list(&mut self, port: ListedPort, now: BootTime) {
        let is_full = self.listed.len() >= MAX_LISTED_PORTS;
        self.unlisted_count += usize::from(self.listed.pop_front_if(|_| is_full).is_some());
        self.listed.push_back((port, ticks(now) as u16));
    }

    /// Returns when the oldest report leaves the list.
    fn oldest_report_expires_at(&self) -> Option<BootTime> {
        let (newest, (_, tick)) = (ticks(self.in_use_until?), self.listed.front()?);
        let listed_at = newest - u64::from((newest as u16).wrapping_sub(*tick));
        Some(BootTime((listed_at + 1) << CLOSED_PORT_TIME_SHIFT).plus(TIME_WAIT_TIMEOUT))
    }

    /// Returns up to `count` listed ports from the position `from` on, and the next position unless the list
    /// ends there. A port keeps its position when older ones leave the list.
    pub(super) fn listed_ports(
        &self,
        from: usize,
        count: usize,
    ) -> (impl Iterator<Item = ListedPort>, Option<usize>) {
        let start = from.saturating_sub(self.unlisted_count).min(self.listed.len());
        let next = (start + count < self.listed.len()).then_some(self.unlisted_count + start + count);
        (self.listed.range(start..).take(count).map(|(port, _)| *port), next)
    }

    /// Returns for how many more ticks of about a second a port is marked, or `None` if it is not.
    pub(super) fn remaining_ticks(&self, binding: &BackendKey, now: BootTime) -> Option<u16> {
        self.in_use_until?;
        let (word, shift) = locate(self.memory.as_deref()?, binding);
        remaining_ticks(word, shift, now)
    }

    /// Removes the mark of a port that is reused early.
    pub(super) fn unmark(&mut self, binding: &BackendKey) {
        if let Some((word, shift)) = self.memory.as_deref().map(|memory| locate(memory, binding)) {
            write_mark(word, shift, 0);
        }
    }

    /// Starts loading a port's mark into the CPU cache.
    pub(super) fn prefetch(&self, binding: &BackendKey) {
        if let Some(memory) = self.memory.as_deref() {
            prefetch(locate(memory, binding).0);
        }
    }

    /// Returns when [`Self::expire`] should be called next.
    pub(super) fn next_deadline(&self) -> Option<BootTime> {
        self.in_use_until.into_iter().chain(self.oldest_report_expires_at()).min()
    }

    /// Removes old reports, and stops the lookups once all marks have expired.
    pub(super) fn expire(&mut self, now: BootTime) {
        for _ in 0..MAX_UNLISTED_PER_CALL {
            if self.oldest_report_expires_at().is_none_or(|at| at > now) {
                break;
            }
            self.listed.pop_front();
            self.unlisted_count += 1;
        }
        if self.in_use_until.take_if(|until| *until <= now).is_some()
            && let Some(memory) = &self.memory
        {
            memory.set_in_use(false);
            self.unlisted_count += std::mem::take(&mut self.listed).len();
        }
    }
}

fn ticks(time: BootTime) -> u64 {
    time.0 >> CLOSED_PORT_TIME_SHIFT
}

/// Returns the word that contains a port's mark, and the mark's bit offset in it.
fn locate<'a>(memory: &'a dyn ClosedPortMemory, binding: &BackendKey) -> (&'a AtomicU64, u32) {
    let BackendKey { protocol, backend_address, backend_port, snat_address, snat_port } = *binding;
    let offset = hash_flow(HASH_SEED, backend_address, backend_port, snat_address, 0, protocol);
    let place = offset.wrapping_add(snat_port.into());
    (memory.word(place / 4 % CLOSED_PORT_WORDS), place % 4 * 16)
}

/// Expired marks are not erased. Their time wraps around after 19 hours, and makes a few ports appear
/// marked.
fn remaining_ticks(word: &AtomicU64, shift: u32, now: BootTime) -> Option<u16> {
    let mark = (word.load(Ordering::Relaxed) >> shift) as u16;
    let left = mark.wrapping_sub(ticks(now) as u16);
    (mark != 0 && (1..=MAX_CLOSED_PORT_TICKS).contains(&left)).then_some(left)
}

fn write_mark(word: &AtomicU64, shift: u32, mark: u16) {
    let others = word.load(Ordering::Relaxed) & !(0xffff << shift);
    word.store(others | u64::from(mark) << shift, Ordering::Relaxed);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn binding(snat_port: u16) -> BackendKey {
        let (backend_address, snat_address) = ([10, 0, 0, 1].into(), [10, 0, 0, 2].into());
        BackendKey { protocol: 6, backend_address, backend_port: 80, snat_address, snat_port }
    }

    #[test]
    fn mark_lasts_through_time_wait_also_when_the_clock_wraps() {
        for start in
            (65_470..65_540).map(|ticks: u64| BootTime(ticks << CLOSED_PORT_TIME_SHIFT | 999_999_999))
        {
            let mut ports = ClosedPorts::default();
            ports.mark(&binding(2000), Duration::MAX, start, None);
            // A shorter mark must not replace a longer one.
            ports.mark(&binding(2000), Duration::from_secs(1), start, None);
            let marked = |seconds: u64| {
                let now = start.plus(Duration::from_secs(seconds));
                [1999, 2000, 2001].map(|port| ports.remaining_ticks(&binding(port), now).is_some())
            };
            assert_eq!(
                [marked(0), marked(62), marked(65)],
                [[false, true, false], [false, true, false], [false; 3]]
            );
        }
    }
}
