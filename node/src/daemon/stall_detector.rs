//! Aborts the process if its async runtime stalls.
//!
//! Health checks, the admin API and log replication run on the runtime, while heartbeats and leases
//! have their own threads. A node with a stalled runtime could therefore keep its groups forever
//! without applying any change. systemd's watchdog detects this too, but this watchdog also works
//! without systemd.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use komainu_cluster::shell::ClusterHandle;

/// The interval between checks of the runtime's progress.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The process is aborted after this many consecutive checks without progress. The detector counts
/// checks instead of elapsed time, so pausing the machine or the process causes no false alarm.
const MAX_CHECKS_WITHOUT_PROGRESS: u32 = 10;

/// Starts watching the current Tokio runtime for the rest of its life.
///
/// # Errors
/// Fails if the thread cannot be started.
pub(super) fn start_stall_detector(cluster: ClusterHandle) -> io::Result<()> {
    let progress = Arc::new(AtomicU64::new(0));
    let task_progress = progress.clone();
    tokio::spawn(async move {
        let mut ticks = tokio::time::interval(CHECK_INTERVAL / 2);
        loop {
            ticks.tick().await;
            let cluster = cluster.clone();
            // Reading the cluster view also tests that the cluster layer responds and that a
            // blocking thread is available.
            if tokio::task::spawn_blocking(move || drop(cluster.current_cluster_view())).await.is_err() {
                return;
            }
            task_progress.fetch_add(1, Ordering::Relaxed);
        }
    });
    std::thread::Builder::new().name("komainu-watch".to_owned()).spawn(move || {
        let mut watch = StallDetector::default();
        // Loop until the Tokio runtime shuts down. A task on that runtime holds the only other
        // reference to `progress`.
        while Arc::strong_count(&progress) > 1 {
            std::thread::sleep(CHECK_INTERVAL);
            if watch.is_stalled(progress.load(Ordering::Relaxed)) && Arc::strong_count(&progress) > 1 {
                tracing::error!(
                    "health checks and the admin API have stalled for {MAX_CHECKS_WITHOUT_PROGRESS} s; aborting the \
                     process so that another node takes over"
                );
                komainu_system::logging::flush();
                std::process::abort();
            }
        }
    })?;
    Ok(())
}

#[derive(Default)]
struct StallDetector {
    last_progress_counter: u64,
    stalled_checks: u32,
}

impl StallDetector {
    /// Records the progress counter and returns whether the runtime has stalled.
    fn is_stalled(&mut self, progress: u64) -> bool {
        self.stalled_checks =
            if progress == self.last_progress_counter { self.stalled_checks + 1 } else { 0 };
        self.last_progress_counter = progress;
        self.stalled_checks >= MAX_CHECKS_WITHOUT_PROGRESS
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_consecutive_checks_without_progress_count_as_a_stall() {
        let mut watch = StallDetector::default();
        assert!((1..MAX_CHECKS_WITHOUT_PROGRESS).all(|_| !watch.is_stalled(0)));
        assert!(!watch.is_stalled(1));
        assert!((1..MAX_CHECKS_WITHOUT_PROGRESS).all(|_| !watch.is_stalled(1)));
        assert!(watch.is_stalled(1));
    }
}
