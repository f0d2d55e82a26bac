//! The generator's histogram of the times from a SYN to its SYN-ACK.

use std::time::Duration;

/// These mirror `TICK_NS` and `STEPS_PER_DOUBLING` in `wire.c`.
const TICK_NS: u64 = 64;
const STEPS_PER_DOUBLING: u64 = 32;

/// The number of handshakes in each step of a logarithmic scale.
#[derive(Debug)]
pub(super) struct HandshakeTimes(Vec<u32>);

impl HandshakeTimes {
    pub(super) fn new(counts: Vec<u32>) -> HandshakeTimes {
        HandshakeTimes(counts)
    }

    pub(super) fn count(&self) -> u64 {
        self.0.iter().copied().map(u64::from).sum()
    }

    /// Returns the time that `percent` of the handshakes did not exceed, or `None` if there were none. It is
    /// rounded up to the end of its step.
    pub(super) fn percentile(&self, percent: u64) -> Option<Duration> {
        let rank: u64 = (self.count() * percent).div_ceil(100).max(1);
        let mut seen: u64 = 0;
        for (step, count) in (0..).zip(&self.0) {
            seen += u64::from(*count);
            if seen >= rank {
                return Some(end_of_step(step));
            }
        }
        None
    }
}

fn end_of_step(step: u64) -> Duration {
    let doublings: u64 = (step / STEPS_PER_DOUBLING).saturating_sub(1);
    let ticks: u64 = (step - doublings * STEPS_PER_DOUBLING + 1) << doublings;
    Duration::from_nanos(ticks * TICK_NS)
}
