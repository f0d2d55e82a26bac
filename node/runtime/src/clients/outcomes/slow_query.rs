//! Runs a query whose cost grows with the load beside the sampling loop, so that the passive checks continue.

use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use nix::time::ClockId;

const MIN_PAUSE: Duration = Duration::from_millis(500);

/// The pause after a query is this many times its CPU time. The elapsed time would include the wait for a CPU,
/// so a busy machine would query too rarely to notice an outage.
const PAUSE_RATIO: u32 = 50;

/// Runs one query at a time, with a pause after each.
pub(super) struct SlowQuery<T> {
    /// How long the call that starts a query waits for its result.
    max_wait: Duration,
    /// Receives the result, and the end of the following pause.
    running: Option<Receiver<(T, Instant)>>,
    paused_until: Instant,
}

impl<T: Send + 'static> SlowQuery<T> {
    pub(super) fn new(max_wait: Duration) -> SlowQuery<T> {
        SlowQuery { max_wait, running: None, paused_until: Instant::now() }
    }

    /// Starts `query` unless an earlier one runs or has just run. Returns each result once, when it is ready.
    pub(super) fn poll(&mut self, query: Option<impl FnOnce() -> T + Send + 'static>) -> Option<T> {
        let mut wait = Duration::ZERO;
        if let Some(query) = query.filter(|_| self.running.is_none() && Instant::now() >= self.paused_until) {
            (self.running, wait) = (Some(start(query)), self.max_wait);
        }
        let receiver = self.running.take()?;
        match receiver.recv_timeout(wait) {
            Ok((result, paused_until)) => {
                self.paused_until = paused_until;
                Some(result)
            }
            Err(error) => {
                self.running = (error == RecvTimeoutError::Timeout).then_some(receiver);
                None
            }
        }
    }
}

fn start<T: Send + 'static>(query: impl FnOnce() -> T + Send + 'static) -> Receiver<(T, Instant)> {
    let (sender, receiver) = mpsc::channel();
    tokio::task::spawn_blocking(move || {
        let cpu_time_before = thread_cpu_time();
        let result = query();
        let pause = MIN_PAUSE.max(thread_cpu_time().saturating_sub(cpu_time_before) * PAUSE_RATIO);
        let _ = sender.send((result, Instant::now() + pause));
    });
    receiver
}

fn thread_cpu_time() -> Duration {
    ClockId::CLOCK_THREAD_CPUTIME_ID.now().map(Duration::from).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    const LONG: Duration = Duration::from_secs(10);
    const NO_QUERY: Option<fn() -> u32> = None;

    #[tokio::test]
    async fn quick_result_arrives_at_once_and_is_followed_by_a_pause() {
        let (mut queries, started_at) = (SlowQuery::new(LONG), Instant::now());
        assert_eq!(queries.poll(Some(|| 1)), Some(1));
        assert!(queries.poll(Some(|| 2)).is_none() || started_at.elapsed() >= MIN_PAUSE);
    }

    #[tokio::test]
    async fn slow_query_does_not_block_the_caller_and_its_result_arrives_once() {
        let (mut queries, (finish, finished)) = (SlowQuery::new(Duration::from_millis(1)), mpsc::channel());
        assert_eq!(queries.poll(Some(move || finished.recv_timeout(LONG).unwrap_or(0))), None);
        assert_eq!(queries.poll(Some(|| 2)), None);
        finish.send(1).unwrap();
        let result = (0..LONG.as_millis()).find_map(|_| {
            std::thread::sleep(Duration::from_millis(1));
            queries.poll(NO_QUERY)
        });
        assert_eq!((result, queries.poll(NO_QUERY)), (Some(1), None));
    }
}
