//! Detects when the heartbeat thread runs late.
//!
//! The heartbeat thread has real-time priority and blocks on nothing but its socket and timer. If
//! it runs late, the machine or one of its CPUs has stalled, for example because of CPU steal in a
//! virtual machine, an interrupt or firmware. A stall can make leases expire, so stalls are counted
//! and logged.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use komainu_state::time::{Instant, unix_time_ms};

/// Minimum interval between log messages about stalls. A new longest stall is always logged.
const MIN_LOG_INTERVAL: Duration = Duration::from_secs(1);
/// With a long lease, a stall above this length is still worth an event, because clients notice it.
const MAX_UNREPORTED_STALL: Duration = Duration::from_secs(1);

/// A stall that is worth an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecentStall {
    pub duration: Duration,
    pub ended_at_unix_ms: u64,
}

/// Statistics of the heartbeat thread's stalls since the process started. Only stalls longer than
/// half the lease duration are counted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StallStats {
    pub count: u64,
    /// Duration of the longest stall.
    pub longest_duration: Duration,
}

/// Stall counters that the heartbeat thread writes and any thread may read.
#[derive(Debug, Default)]
pub(super) struct StallCounters {
    count: AtomicU64,
    longest_stall_ns: AtomicU64,
    /// The longest stall since [`StallCounters::take_unreported`] was last called.
    unreported_stall_ns: AtomicU64,
    /// The end of that stall in Unix milliseconds.
    unreported_stall_ended_at_ms: AtomicU64,
}

impl StallCounters {
    /// Counts a pause in which both the machine and its clock stopped, such as a VM pause.
    pub(super) fn record_clock_pause(&self, time: Duration) {
        self.record_stall(time);
    }

    /// Counts a stall, and returns whether it is the longest one so far.
    fn record_stall(&self, time: Duration) -> bool {
        let stall_ns = u64::try_from(time.as_nanos()).unwrap_or(u64::MAX);
        self.count.fetch_add(1, Ordering::Relaxed);
        if stall_ns > self.unreported_stall_ns.load(Ordering::Relaxed) {
            self.unreported_stall_ended_at_ms.store(unix_time_ms(), Ordering::Relaxed);
            self.unreported_stall_ns.store(stall_ns, Ordering::Release);
        }
        self.longest_stall_ns.fetch_max(stall_ns, Ordering::Relaxed) < stall_ns
    }

    /// Returns the longest stall since the previous call, if it has outlasted a lease or a second.
    pub(super) fn take_unreported(&self, lease_duration: Duration) -> Option<RecentStall> {
        let duration = Duration::from_nanos(self.unreported_stall_ns.swap(0, Ordering::Acquire));
        let ended_at_unix_ms = self.unreported_stall_ended_at_ms.load(Ordering::Relaxed);
        (duration > lease_duration.min(MAX_UNREPORTED_STALL))
            .then_some(RecentStall { duration, ended_at_unix_ms })
    }

    pub(super) fn stats(&self) -> StallStats {
        StallStats {
            count: self.count.load(Ordering::Relaxed),
            longest_duration: Duration::from_nanos(self.longest_stall_ns.load(Ordering::Relaxed)),
        }
    }
}

/// Detects stalls from within the heartbeat thread and rate-limits their logging.
#[derive(Debug)]
pub(super) struct StallDetector<'a> {
    counters: &'a StallCounters,
    lease_duration: Duration,
    last_logged_at: Option<Instant>,
    last_iteration_ended_at: Instant,
}

impl StallDetector<'_> {
    pub(super) fn new(counters: &StallCounters, lease: Duration) -> StallDetector<'_> {
        StallDetector {
            counters,
            lease_duration: lease,
            last_logged_at: None,
            last_iteration_ended_at: Instant::default(),
        }
    }

    /// Records one loop iteration; `due` is its scheduled start time. If the iteration stalled and
    /// the stall should be logged, returns the stall's duration.
    pub(super) fn record_loop_iteration(
        &mut self,
        due: Instant,
        began: Instant,
        ended: Instant,
    ) -> Option<Duration> {
        // A stall within the previous iteration has already been counted.
        let due = due.max(std::mem::replace(&mut self.last_iteration_ended_at, ended));
        let stall = began.duration_since(due).max(ended.duration_since(began));
        if stall * 2 <= self.lease_duration {
            return None;
        }
        let is_longest = self.counters.record_stall(stall);
        let again = self.last_logged_at.is_none_or(|at| ended.duration_since(at) >= MIN_LOG_INTERVAL);
        if !again && !is_longest {
            return None;
        }
        self.last_logged_at = Some(ended);
        Some(stall)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEASE_DURATION: Duration = Duration::from_millis(80);

    #[test]
    fn stalls_over_half_a_lease_are_counted_and_logged_once_a_second() {
        let counters = StallCounters::default();
        let mut watch = StallDetector::new(&counters, LEASE_DURATION);
        let at = |ms: u64| Instant(ms * 1_000_000);
        let ms = |ms| Some(Duration::from_millis(ms));
        // A datagram woke the thread before its deadline.
        assert_eq!(watch.record_loop_iteration(at(1020), at(1010), at(1011)), None);
        assert_eq!(watch.record_loop_iteration(at(1020), at(1060), at(1060)), None);
        assert_eq!(counters.stats(), StallStats::default());
        assert_eq!(watch.record_loop_iteration(at(1100), at(1141), at(1141)), ms(41));
        assert_eq!(
            watch.record_loop_iteration(at(1200), at(1241), at(1241)),
            None,
            "the stall is within the log interval"
        );
        assert_eq!(
            watch.record_loop_iteration(at(1300), at(1300), at(1390)),
            ms(90),
            "a new longest stall, inside the iteration"
        );
        assert_eq!(watch.record_loop_iteration(at(2400), at(2450), at(2450)), ms(50));
        assert_eq!(counters.stats(), StallStats { count: 4, longest_duration: Duration::from_millis(90) });
    }

    #[test]
    fn stall_within_an_iteration_is_reported_once() {
        let counters = StallCounters::default();
        let mut watch = StallDetector::new(&counters, LEASE_DURATION);
        let at = |ms: u64| Instant(ms * 1_000_000);
        watch.record_loop_iteration(at(1000), at(1000), at(3000));
        let slow_lease = Duration::from_millis(2300);
        assert_eq!(counters.take_unreported(slow_lease).unwrap().duration, Duration::from_secs(2));
        watch.record_loop_iteration(at(1020), at(3000), at(3000));
        assert_eq!(counters.take_unreported(LEASE_DURATION), None);
    }
}
