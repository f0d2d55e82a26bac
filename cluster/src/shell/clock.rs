//! The monotonic clock and the wall clock.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use nix::time::{ClockId, clock_gettime};

use crate::core::ClockReading;
use crate::time::Instant;

/// Reads `CLOCK_BOOTTIME`, which keeps running during suspend and is not affected by wall clock
/// steps (clock_gettime(2)). It stops only when a hypervisor pauses the virtual machine; see
/// `lease/pause.rs`.
pub(super) fn monotonic_now() -> Instant {
    let t = clock_gettime(ClockId::CLOCK_BOOTTIME).expect("CLOCK_BOOTTIME exists since Linux 2.6.39");
    Instant(t.tv_sec() as u64 * 1_000_000_000 + t.tv_nsec() as u64)
}

/// Returns the wall clock time in milliseconds since the Unix epoch.
pub fn unix_time_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or(Duration::ZERO).as_millis() as u64
}

/// Reads both the monotonic clock and the wall clock.
pub(super) fn read_clocks() -> ClockReading {
    ClockReading { monotonic: monotonic_now(), unix_time_ms: unix_time_ms() }
}
