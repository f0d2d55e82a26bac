//! Keeps a node that lacks CPU time from blaming its backends for timeouts.
//!
//! A timeout does not count if this node caused most of the wait. The next check then gets more time
//! and always counts, so that an overloaded node still detects a dead backend.

use std::borrow::Cow;
use std::time::Duration;

use tokio::time::{Instant, timeout_at};

use crate::probe::{CheckResult, Outcome};
use crate::schedule::DeduplicatedCheck;

/// Shorter delays are ordinary on a busy machine.
const MIN_EXCUSED_DELAY: Duration = Duration::from_millis(50);
/// The most time that is added to a timeout. It limits how much later a dead backend is detected.
const MAX_EXTRA_TIME: Duration = Duration::from_secs(2);
/// How often a waiting check measures the delay within its timeout.
const MEASUREMENTS_PER_TIMEOUT: u32 = 4;

/// Measures how late this node runs the task of one check.
pub(crate) struct LocalDelay {
    timeout: Duration,
    /// The sum of the delays in the current check.
    measured: Duration,
    /// The time that is added to the timeout of the current check.
    extra_time: Duration,
}

impl LocalDelay {
    pub(crate) fn new(check: &DeduplicatedCheck) -> LocalDelay {
        let timeout = Duration::from_millis(check.check_settings.timeout_ms.into());
        LocalDelay { timeout, measured: Duration::ZERO, extra_time: Duration::ZERO }
    }

    /// Returns `check` with the timeout for its next run.
    pub(crate) fn extend_timeout<'a>(&self, check: &'a DeduplicatedCheck) -> Cow<'a, DeduplicatedCheck> {
        let mut check = Cow::Borrowed(check);
        if !self.extra_time.is_zero() {
            let timeout_ms = &mut check.to_mut().check_settings.timeout_ms;
            *timeout_ms = timeout_ms.saturating_add(self.extra_time.as_millis() as u32);
        }
        check
    }

    /// Returns the result of `probe`, or `None` if it takes longer than `limit`.
    pub(crate) async fn wait_at_most(
        &mut self,
        limit: Duration,
        probe: impl Future<Output = CheckResult>,
    ) -> Option<CheckResult> {
        let deadline = Instant::now() + limit;
        let result = timeout_at(deadline, probe).await.ok();
        self.measured += deadline.elapsed();
        result
    }

    /// Returns the result of `probe`.
    pub(crate) async fn wait(&mut self, mut probe: impl Future<Output = CheckResult> + Unpin) -> CheckResult {
        let step = (self.timeout / MEASUREMENTS_PER_TIMEOUT).max(MIN_EXCUSED_DELAY);
        loop {
            if let Some(result) = self.wait_at_most(step, &mut probe).await {
                return result;
            }
        }
    }

    /// Ends the current check. Returns its result, which is inconclusive if this node caused the timeout.
    pub(crate) fn finish_check(&mut self, result: CheckResult, took: Duration) -> CheckResult {
        let delay = std::mem::take(&mut self.measured);
        let had_extra_time = !std::mem::take(&mut self.extra_time).is_zero();
        let has_timed_out = result.outcome == Outcome::Failed && took >= self.timeout;
        if !has_timed_out || delay < MIN_EXCUSED_DELAY.max(self.timeout / 2) {
            return result;
        }
        // The request and the response can each meet such a delay.
        self.extra_time = (2 * delay).min(MAX_EXTRA_TIME);
        if had_extra_time {
            return result;
        }
        CheckResult::inconclusive(format!(
            "this node stalled for {} ms: {}",
            delay.as_millis(),
            result.reason
        ))
    }
}
