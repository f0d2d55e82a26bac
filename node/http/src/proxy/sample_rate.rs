//! Limits the [sample of requests](super::response_times) of all services together.
//!
//! A sampled request costs the proxy and the daemon about a third more. Each service has the same highest rate of
//! samples, and the daemon lowers that rate while many services are busy. A quieter service keeps all its requests.

use std::fmt::Write as _;
use std::path::Path;
use std::time::{Duration, Instant};

use super::runtime_api;

/// HAProxy's variable for the most samples per second and service.
pub(super) const VARIABLE: &str = "proc.samples_per_second";
const MAX_PER_SERVICE: u32 = 50;
const MIN_PER_SERVICE: u32 = 2;
/// The rate of a service is lowered above this number of samples per second, which ten busy services reach.
const MAX_TOTAL: u32 = 500;
const ADJUSTMENT_INTERVAL: Duration = Duration::from_secs(1);

/// Writes the line of the `global` section. HAProxy searches its variables in the order of their creation.
pub(super) fn render_variable(out: &mut String) {
    let _ = writeln!(out, "  set-var {VARIABLE} int({MAX_PER_SERVICE})");
}

/// The highest rate of samples of each service.
#[derive(Debug)]
pub(super) struct SampleRate {
    per_service: u32,
    adjusted_at: Instant,
    /// The number of samples at that time.
    sample_count: u64,
    /// Whether the running process may have another rate than the one with which every process starts.
    is_lowered_in_process: bool,
}

impl SampleRate {
    pub(super) fn new() -> SampleRate {
        SampleRate {
            per_service: MAX_PER_SERVICE,
            adjusted_at: Instant::now(),
            sample_count: 0,
            is_lowered_in_process: false,
        }
    }

    /// Updates the process at `socket`, if that is due. `sample_count` is the number of all samples so far.
    pub(super) fn adjust(&mut self, socket: &Path, sample_count: u64) {
        let elapsed: Duration = self.adjusted_at.elapsed();
        if elapsed < ADJUSTMENT_INTERVAL {
            return;
        }
        let total: f64 = sample_count.saturating_sub(self.sample_count) as f64 / elapsed.as_secs_f64();
        self.per_service = next_rate(self.per_service, total as u32);
        self.adjusted_at = Instant::now();
        self.sample_count = sample_count;
        let is_lowered: bool = self.per_service < MAX_PER_SERVICE;
        if !is_lowered && !self.is_lowered_in_process {
            return;
        }
        let command: String = format!("experimental-mode on; set var {VARIABLE} int({})", self.per_service);
        // The ping deals with a process that stalls.
        let has_failed: bool = runtime_api::query(socket, &command).is_err();
        self.is_lowered_in_process = is_lowered || has_failed;
    }
}

/// Returns the rate of a service after `per_service` has resulted in `total` samples per second.
fn next_rate(per_service: u32, total: u32) -> u32 {
    let proportional: u32 = per_service * MAX_TOTAL / total.max(1);
    // A pause of the traffic must not let the next second take every request again.
    proportional.min(per_service * 2).clamp(MIN_PER_SERVICE, MAX_PER_SERVICE)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the rates of eight seconds in which the services have these numbers of requests.
    fn rates(mut per_service: u32, requests: &[u32]) -> Vec<u32> {
        let mut step = || {
            let samples = |count: &u32| f64::from(*count) / f64::from(count / per_service + 1);
            let total: f64 = requests.iter().map(samples).sum();
            per_service = next_rate(per_service, total as u32);
            per_service
        };
        (0..8).map(|_| step()).collect()
    }

    #[test]
    fn many_busy_services_share_the_limit() {
        assert_eq!(rates(MAX_PER_SERVICE, &[1000; 100]), [5; 8]);
        assert_eq!(rates(MAX_PER_SERVICE, &[40; 300]), [MIN_PER_SERVICE; 8]);
    }

    #[test]
    fn few_busy_services_do_not_thin_out_the_others() {
        let requests = [[100_000; 5].as_slice(), &[40; 3], &[1; 100]].concat();
        assert_eq!(rates(MAX_PER_SERVICE, &requests), [MAX_PER_SERVICE; 8]);
    }

    #[test]
    fn rate_recovers_after_the_load() {
        assert_eq!(rates(MIN_PER_SERVICE, &[]), [4, 8, 16, 32, 50, 50, 50, 50]);
    }
}
