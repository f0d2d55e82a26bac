//! A client that opens TCP connections at a fixed rate, without waiting for earlier attempts to
//! complete.

use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;

use crate::error::{LabError, Result};
use crate::host::Host;

/// Maximum number of failures whose reason is recorded. Further failures are only counted.
const MAX_FAILURES_KEPT: usize = 8;
/// Maximum number of concurrent connection attempts. The limit bounds the number of file
/// descriptors. It is high enough for a long outage at the usual connection rate.
const MAX_PENDING_CONNECTS: usize = 2000;

/// A connection that takes longer than this to establish is assumed to have retransmitted its SYN.
const SYN_RETRANSMIT_THRESHOLD: Duration = Duration::from_millis(900);

/// The results of a [`ChurnClient`].
#[derive(Clone, Debug, Default)]
pub struct ChurnReport {
    /// Number of connection attempts.
    pub attempted: u64,
    /// Number of connections that were established and received the server's greeting.
    pub opened: u64,
    /// Number of connections that were refused or reset, or timed out before the greeting.
    pub failed: u64,
    /// Error messages of the first failures.
    pub failures: Vec<String>,
    /// Longest period in which no connection was established.
    pub longest_connect_gap: Duration,
    /// The start time of each connection that had to retransmit its SYN. The times are measured
    /// from the start of the client.
    pub syn_retransmit_times: Vec<Duration>,
}

#[derive(Debug)]
struct ChurnState {
    report: ChurnReport,
    started_at: Instant,
    /// The time at which the latest connection was established. It is `None` after the client has
    /// stopped opening new connections.
    last_connected_at: Option<Instant>,
    pending_connects: usize,
}

impl ChurnState {
    /// Updates the longest gap between two successful connections. Call this when a connection is
    /// established, and when the client stops opening new connections.
    fn update_longest_gap(&mut self, last: Option<Instant>) {
        if let Some(before) = self.last_connected_at {
            self.report.longest_connect_gap = self.report.longest_connect_gap.max(before.elapsed());
            self.last_connected_at = last;
        }
    }
}

/// A running client that opens TCP connections at a fixed rate. It stops when dropped.
#[derive(Debug)]
pub struct ChurnClient {
    state: Arc<Mutex<ChurnState>>,
    stop_requested: Arc<AtomicBool>,
    /// Whether stopping waits for pending attempts to complete.
    finish_connects_before_stopping: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl ChurnClient {
    /// Starts a connection to `target` every `interval`. Each attempt fails after `timeout`.
    ///
    /// # Errors
    /// Fails if the Tokio runtime cannot be created.
    pub fn start(
        host: &Host,
        target: SocketAddr,
        interval: Duration,
        timeout: Duration,
    ) -> Result<ChurnClient> {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .map_err(|e| LabError::from_io_error("start a client's runtime", e))?;
        let start = Instant::now();
        let state = ChurnState {
            report: ChurnReport::default(),
            started_at: start,
            last_connected_at: Some(start),
            pending_connects: 0,
        };
        let state = Arc::new(Mutex::new(state));
        let (stop, wait_for_pending) = (Arc::<AtomicBool>::default(), Arc::<AtomicBool>::default());
        let (shared, stopped, waits) = (state.clone(), stop.clone(), wait_for_pending.clone());
        let thread = host.spawn_thread("churn", move || {
            lock_state(&shared).last_connected_at = Some(Instant::now());
            runtime.block_on(async {
                let mut pace = tokio::time::interval(interval);
                pace.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Skip);
                while !stopped.load(Ordering::Relaxed) {
                    pace.tick().await;
                    let mut state = lock_state(&shared);
                    if state.pending_connects < MAX_PENDING_CONNECTS {
                        state.pending_connects += 1;
                        state.report.attempted += 1;
                        tokio::spawn(attempt_connection(target, timeout, shared.clone()));
                    }
                }
                lock_state(&shared).update_longest_gap(None);
                // This loop ends because every attempt has a timeout.
                while waits.load(Ordering::Relaxed) && lock_state(&shared).pending_connects > 0 {
                    pace.tick().await;
                }
            });
        });
        Ok(ChurnClient {
            state,
            stop_requested: stop,
            finish_connects_before_stopping: wait_for_pending,
            thread: Some(thread),
        })
    }

    /// Stops the client and returns its results. Pending attempts count as neither opened nor
    /// failed.
    pub fn stop(mut self) -> ChurnReport {
        self.stop_and_join();
        lock_state(&self.state).report.clone()
    }

    /// Stops the client after all pending attempts have completed, and returns its results.
    pub fn stop_after_pending_connects(self) -> ChurnReport {
        self.finish_connects_before_stopping.store(true, Ordering::Relaxed);
        self.stop()
    }

    fn stop_and_join(&mut self) {
        self.stop_requested.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

impl Drop for ChurnClient {
    fn drop(&mut self) {
        self.stop_and_join();
    }
}

fn lock_state(state: &Mutex<ChurnState>) -> std::sync::MutexGuard<'_, ChurnState> {
    state.lock().unwrap_or_else(PoisonError::into_inner)
}

async fn attempt_connection(target: SocketAddr, timeout: Duration, state: Arc<Mutex<ChurnState>>) {
    let begun = Instant::now();
    let result = match tokio::time::timeout(timeout, connect_and_read_greeting(target)).await {
        Ok(result) => result,
        Err(_) => Err(io::Error::new(
            io::ErrorKind::TimedOut,
            format!("no greeting from the server within {timeout:?}"),
        )),
    };
    let mut state = lock_state(&state);
    state.pending_connects -= 1;
    match result {
        Ok(()) => {
            state.report.opened += 1;
            state.update_longest_gap(Some(Instant::now()));
            if begun.elapsed() > SYN_RETRANSMIT_THRESHOLD {
                let at = begun - state.started_at;
                state.report.syn_retransmit_times.push(at);
            }
        }
        Err(e) => {
            state.report.failed += 1;
            if state.report.failures.len() < MAX_FAILURES_KEPT {
                state.report.failures.push(e.to_string());
            }
        }
    }
}

/// Connects, reads the server's greeting, and closes the connection.
async fn connect_and_read_greeting(target: SocketAddr) -> io::Result<()> {
    let mut stream = TcpStream::connect(target).await?;
    while stream.read_u8().await? != b'\n' {}
    Ok(())
}
