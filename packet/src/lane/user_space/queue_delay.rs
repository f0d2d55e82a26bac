//! Detects that the engine cannot keep up with its queue, for example under a CPU quota.
//!
//! Above a certain rate of new connections, the eBPF program schedules them, which saves the engine much time. The
//! engine counts only the connections that it has processed, so a slow engine would notice that rate too late.

use std::time::Duration;

use crate::time::BootTime;

/// A queue with this many frames is long. It overflows at eight times that length.
const LONG_QUEUE_FRAMES: usize = 256;
/// A queue that is short again within this time has only held a burst.
const MAX_BURST_DURATION: Duration = Duration::from_millis(10);

#[derive(Debug, Default)]
pub(super) struct QueueDelay {
    last_short_at: BootTime,
}

impl QueueDelay {
    /// Records the length of the queue, and returns whether the engine has fallen behind.
    pub(super) fn observe(&mut self, queued_frames: usize, now: BootTime) -> bool {
        if queued_frames < LONG_QUEUE_FRAMES {
            self.last_short_at = now;
        }
        now.since(self.last_short_at) > MAX_BURST_DURATION
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the verdicts for queue lengths at the given milliseconds.
    fn verdicts<const N: usize>(lengths: [(u64, usize); N]) -> [bool; N] {
        let mut delay = QueueDelay::default();
        lengths.map(|(ms, frames)| delay.observe(frames, BootTime(ms * 1_000_000)))
    }

    #[test]
    fn engine_is_behind_from_a_pause_until_its_queue_is_short() {
        assert_eq!(verdicts([(100, 0), (150, 1000), (170, 400), (180, 64)]), [false, true, true, false]);
    }

    #[test]
    fn short_burst_is_no_delay() {
        assert_eq!(verdicts([(100, 64), (101, 1400), (109, 300), (110, 0)]), [false; 4]);
    }

    #[test]
    fn pause_of_a_quiet_site_is_no_delay() {
        assert_eq!(verdicts([(100, 0), (2100, 200)]), [false; 2]);
    }
}
