//! Polls for a condition with a timeout.

use std::time::{Duration, Instant};

use crate::error::{LabError, Result};

/// The minimum pause between two polls.
const MIN_POLL_PAUSE: Duration = Duration::from_millis(20);
/// The maximum pause between two polls. Below this limit, each pause lasts five times as long as the
/// previous poll took. Most polls start a process, so polling without a pause would take CPU time
/// from the nodes under test.
const MAX_POLL_PAUSE: Duration = Duration::from_millis(200);

/// Calls `check` repeatedly until it returns `Ok`. Its `Err` value describes the current state.
///
/// # Errors
/// Times out after `limit`. The error contains the last state seen.
pub fn wait_for<T>(
    what: &str,
    limit: Duration,
    mut check: impl FnMut() -> std::result::Result<T, String>,
) -> Result<T> {
    let start = Instant::now();
    loop {
        let attempt_start = Instant::now();
        match check() {
            Ok(value) => return Ok(value),
            Err(last) if start.elapsed() >= limit => {
                return Err(LabError::Timeout { what: what.to_owned(), waited: limit, last });
            }
            Err(_) => std::thread::sleep((5 * attempt_start.elapsed()).clamp(MIN_POLL_PAUSE, MAX_POLL_PAUSE)),
        }
    }
}
