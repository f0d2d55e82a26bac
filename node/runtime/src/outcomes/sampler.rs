//! Reads the counters of the data path and of the proxy.

use std::sync::Arc;
use std::time::{Duration, Instant};

use komainu_state::State;
use komainu_system::lock;

use super::Source;
use super::failure_list::Failure;
use super::traffic::{DataPathReader, ProxyReader, Reading};
use crate::balancer::Balancer;
use crate::passive_checks::{PassiveCheckRunner, failed_clients_by_backend};

/// The interval between samples while clients arrive. It decides how many of them meet a fault.
const BUSY_INTERVAL: Duration = Duration::from_millis(50);

const IDLE_INTERVAL: Duration = Duration::from_secs(1);

/// With many backends the intervals grow by these times per backend, which bounds the CPU time.
const BUSY_INTERVAL_PER_BACKEND: Duration = Duration::from_micros(300);

const IDLE_INTERVAL_PER_BACKEND: Duration = Duration::from_millis(3);

/// Samples the counters for as long as the node runs.
pub async fn run_sampler(balancer: Arc<Balancer>) {
    let (mut data_path, mut proxy) = (DataPathReader::default(), ProxyReader::default());
    let read_data_path = move |balancer: &Balancer, state: &State| {
        // The listeners of proxied services are in the data path too.
        let (counters, failures) = state.services.first().and_then(|_| balancer.lane().poll_clients())?;
        let reading =
            data_path.advance(state, (&counters, balancer.vip_probes.probe_counts()), Instant::now());
        Some((
            reading,
            failures.iter().filter_map(|failure| Failure::from_data_path(state, failure)).collect(),
        ))
    };
    let read_proxy = move |balancer: &Balancer, state: &State| {
        // Requests that fail late in a replaced process say nothing about the present state.
        let statistics = &balancer.proxy_statistics;
        let (process, now) =
            (state.listeners.first().and_then(|_| statistics.poll_newest_process(state))?, Instant::now());
        lock(&balancer.outcomes.ledger).error_streaks.add_sample_if_due(&process.backends, state, now);
        Some((
            proxy.advance(state, &process, now),
            statistics.failure_log().take().into_iter().map(Failure::from).collect(),
        ))
    };
    tokio::join!(
        follow_source(&balancer, Source::DataPath, read_data_path),
        follow_source(&balancer, Source::Proxy, read_proxy)
    );
}

/// `read` may block. It returns `None` if the source does not respond, or if it has no services.
async fn follow_source(
    balancer: &Arc<Balancer>,
    source: Source,
    mut read: impl FnMut(&Balancer, &State) -> Option<(Reading, Vec<Failure>)> + Send + 'static,
) {
    let (outcomes, mut passive_checks) =
        (&balancer.outcomes, PassiveCheckRunner::new(balancer.clone(), source));
    loop {
        let (state, started_at) = (balancer.cluster_state(), Instant::now());
        let (of_balancer, of_state) = (balancer.clone(), state.clone());
        let sample = move || {
            let (reading, failures) = read(&of_balancer, &of_state).unwrap_or_default();
            let failed_clients = failed_clients_by_backend(&of_state, &failures);
            lock(&of_balancer.outcomes.ledger).add(&of_state, &reading, failures, Instant::now());
            (read, reading.backends, failed_clients)
        };
        // A panic aborts the process, so the task fails only when the runtime shuts down.
        let Ok((returned, backends, failed_clients)) = tokio::task::spawn_blocking(sample).await else {
            return;
        };
        read = returned;
        outcomes.sampled_at.send_modify(|all| all[source as usize] = Some(started_at));
        let (now, count) = (Instant::now(), backends.len() as u32);
        passive_checks.observe(&state, (&backends, &failed_clients), now).await;
        let interval = match passive_checks.needs_frequent_samples(now) {
            true => BUSY_INTERVAL.max(BUSY_INTERVAL_PER_BACKEND * count),
            false => IDLE_INTERVAL.max(IDLE_INTERVAL_PER_BACKEND * count),
        };
        passive_checks
            .wait_for_check_results(now + interval, &outcomes.sample_requests[source as usize])
            .await;
    }
}
