//! Samples this balancer's counters for the traffic history.

use std::time::{Duration, Instant};

use komainu_state::time::unix_time_ms;
use komainu_system::saturating_millis;

use crate::handle::History;
use crate::record::line::HistoryLine;
use crate::series::layout::{MINUTE_MS, SAMPLE_INTERVAL_MS};
use crate::series::rollup;
use crate::series::sampler::Reading;
use crate::store::SamplingState;

/// The minimum time before a report causes another sample.
const MIN_SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// The maximum duration of a sample. A suspended machine has observed nothing.
const MAX_SAMPLE_MS: u64 = 2 * MINUTE_MS;
/// How long the daemon waits for its last sample when it shuts down.
const FINAL_SAMPLE_TIMEOUT: Duration = Duration::from_secs(1);

impl History {
    /// Writes the traffic of the last seconds before the daemon exits.
    pub async fn record_final_sample(&self) {
        let write = async {
            sample(self, &mut *self.store.sampling.lock().await, false).await;
            self.store.series.run(|_| ()).await
        };
        let _ = tokio::time::timeout(FINAL_SAMPLE_TIMEOUT, write).await;
    }
}

/// Sleeps until `delay_ms` after the end of an interval. The intervals follow the wall clock, so that all balancers
/// have the same ones.
pub(crate) async fn wait_for_end_of_interval(delay_ms: u64) {
    let passed_ms = unix_time_ms().saturating_sub(delay_ms) % SAMPLE_INTERVAL_MS;
    tokio::time::sleep(Duration::from_millis(SAMPLE_INTERVAL_MS - passed_ms)).await;
}

/// Takes a sample at the end of every interval. Never returns.
pub(crate) async fn sample_periodically(history: &History) {
    loop {
        sample(history, &mut *history.store.sampling.lock().await, true).await;
        wait_for_end_of_interval(0).await;
    }
}

/// Brings the history up to date for a report.
pub(crate) async fn sample_now(history: &History) {
    let mut sampling = history.store.sampling.lock().await;
    if sampling.last_sample_at.is_none_or(|at| at.elapsed() >= MIN_SAMPLE_INTERVAL) {
        sample(history, &mut sampling, true).await;
    }
}

/// Does nothing on a witness. The counters of the other balancers tell how many connections were their probes.
async fn sample(history: &History, sampling: &mut SamplingState, with_peers: bool) {
    if !history.is_balancer {
        return;
    }
    let view = history.cluster.current_cluster_view();
    let own = view.node.id;
    let started_at = Instant::now();
    let now_ms = unix_time_ms();
    let answers = history.host.counters(with_peers).await;
    if answers.iter().all(|(node, _)| *node != own) {
        return;
    }
    let previous = sampling.last_sample_at.replace(started_at).unwrap_or(history.daemon_started_at);
    let elapsed_ms = saturating_millis(started_at - previous).min(MAX_SAMPLE_MS);
    let sample = sampling.sampler.sample(Reading {
        state: &view.state,
        own,
        now_ms,
        elapsed_ms,
        answers: &answers,
        clients: history.host.take_client_results(&view.state),
    });
    history.store.series.submit(move |store| rollup::add_sample(store, own.0, sample));
    if !with_peers {
        return;
    }
    let owners = history.host.owners(&view);
    if let Some(slot) = sampling.presence.add_sample(&view, owners, &answers, elapsed_ms, now_ms) {
        history.store.queue_lines_for_writing(vec![HistoryLine::Slot(slot)]);
    }
    history.store.set_current_time_slot(&sampling.presence.current_time_slot);
}
