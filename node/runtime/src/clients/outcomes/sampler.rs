//! Reads the counters of the data path and of the proxy. Each source has its own loop, so a proxy that hangs
//! does not delay the other modes.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use komainu_diagnosis::failure::Failure;
use komainu_diagnosis::traffic::maintenance::MaintenanceFilter;
use komainu_diagnosis::traffic::{DataPathCounters, DataPathReader, ProxyReader, Reading, Source};
use komainu_http::proxy::ProxyStatistics;
use komainu_packet::drops::Reason;
use komainu_packet::lane::{Counters, FlowFailure, FlowFailureReason, SharedPacketDataPath};
use komainu_packet::time::BootTime;
use komainu_proto::domain::ServiceId;
use komainu_proto::failure::FailureReason;
use komainu_state::State;
use komainu_state::time::unix_time_ms;
use komainu_system::{lock, saturating_millis};

use super::SharedOutcomes;
use super::slow_query::SlowQuery;
use crate::clients::passive_checks::PassiveCheckRunner;
use crate::clients::vip_probe::SharedVipProbeResults;

/// The interval between samples while clients arrive. It decides how many of them meet a fault.
const BUSY_INTERVAL: Duration = Duration::from_millis(50);

const IDLE_INTERVAL: Duration = Duration::from_secs(1);

/// With many backends the intervals grow by these times per backend, which bounds the CPU time.
const BUSY_INTERVAL_PER_BACKEND: Duration = Duration::from_micros(300);

const IDLE_INTERVAL_PER_BACKEND: Duration = Duration::from_millis(3);

/// Samples the data path for as long as the node runs.
pub async fn sample_data_path(
    (lane, probes): (SharedPacketDataPath, Arc<SharedVipProbeResults>),
    outcomes: Arc<SharedOutcomes>,
    passive_checks: PassiveCheckRunner,
) {
    let mut reader = DataPathReader::default();
    let read = move |state: &Arc<State>| {
        // The listeners of proxied services are in the data path too.
        let (counters, failures) = state.services.first().and_then(|_| lane.poll_clients())?;
        let failures = failures.iter().filter_map(|failure| name_failure(state, failure)).collect();
        Some(reader.advance(
            state,
            select_counters(counters, probes.probe_counts()),
            failures,
            Instant::now(),
        ))
    };
    follow_source(Source::DataPath, read, outcomes, passive_checks).await;
}

/// Samples the proxy for as long as the node runs.
pub async fn sample_proxy(
    statistics: Arc<ProxyStatistics>,
    outcomes: Arc<SharedOutcomes>,
    passive_checks: PassiveCheckRunner,
) {
    let (mut reader, mut departed_clients) = (ProxyReader::default(), SlowQuery::new(BUSY_INTERVAL));
    let read = move |state: &Arc<State>| {
        // Requests that fail late in a replaced process say nothing about the present state.
        let (mut process, now) =
            (state.listeners.first().and_then(|_| statistics.poll_newest_process(state))?, Instant::now());
        // The count lists every socket, which can take seconds, and is due just when a backend stops answering.
        process.departed_clients = departed_clients.poll(reader.has_waiting_clients(now).then(|| {
            let (statistics, state) = (statistics.clone(), state.clone());
            move || statistics.count_departed_clients(&state)
        }));
        Some(reader.advance(state, &process, statistics.failure_log().take(), now))
    };
    follow_source(Source::Proxy, read, outcomes, passive_checks).await;
}

/// `read` may block. It returns `None` if the source does not respond, or if it has no services.
async fn follow_source(
    source: Source,
    mut read: impl FnMut(&Arc<State>) -> Option<Reading> + Send + 'static,
    outcomes: Arc<SharedOutcomes>,
    mut passive_checks: PassiveCheckRunner,
) {
    let mut maintenance = MaintenanceFilter::default();
    let mut read = move |state: &Arc<State>| {
        let mut reading = read(state)?;
        maintenance.apply(state, &mut reading, Instant::now());
        Some(reading)
    };
    loop {
        let (state, started_at) = (passive_checks.cluster_state(), Instant::now());
        let (shared, of_state) = (outcomes.clone(), state.clone());
        let sample = move || {
            let reading = read(&of_state).unwrap_or_default();
            lock(&shared.ledger).add(&of_state, &reading, Instant::now());
            (read, reading)
        };
        // A panic aborts the process, so the task fails only when the runtime shuts down.
        let Ok((returned, reading)) = tokio::task::spawn_blocking(sample).await else { return };
        read = returned;
        outcomes.sampled_at.send_modify(|all| all[source as usize] = Some(started_at));
        let (now, count) = (Instant::now(), reading.backends.len() as u32);
        let interval = match passive_checks.observe(&state, &reading, now).await {
            true => BUSY_INTERVAL.max(BUSY_INTERVAL_PER_BACKEND * count),
            false => IDLE_INTERVAL.max(IDLE_INTERVAL_PER_BACKEND * count),
        };
        passive_checks
            .wait_for_check_results(now + interval, &outcomes.sample_requests[source as usize])
            .await;
    }
}

fn select_counters(counters: Counters, probes: BTreeMap<ServiceId, u64>) -> DataPathCounters {
    let mut turned_away: HashMap<u32, u64> = HashMap::new();
    for (service, reason, count) in &counters.rejections {
        if !matches!(reason, FlowFailureReason::Denied | FlowFailureReason::RateLimited) {
            *turned_away.entry(*service).or_default() += count;
        }
    }
    let total =
        |name: &str| counters.drops.iter().find(|(known, _)| *known == name).map_or(0, |(_, count)| *count);
    let [unmatched, denied, over_rate, unroutable] =
        [Reason::NoService, Reason::ClientDenied, Reason::ClientRate, Reason::NoRoute]
            .map(|why| total(why.as_str()));
    let drops = [unmatched, denied + over_rate, total("ring_full"), unroutable];
    let shed_packets = counters.shed_frames.into_iter().collect();
    DataPathCounters { backends: counters.backends, turned_away, shed_packets, probes, drops }
}

fn name_failure(state: &State, failure: &FlowFailure) -> Option<Failure> {
    let service = state.service(ServiceId(failure.service))?;
    let backend = service.backends.iter().find(|b| Some(b.id.0) == failure.backend);
    Some(Failure {
        at_unix_ms: unix_time_ms().saturating_sub(saturating_millis(BootTime::now().since(failure.at))),
        client: failure.client,
        service: service.config.name.clone(),
        backend: backend.map(|b| b.config.name.clone()).unwrap_or_default(),
        reason: match failure.reason {
            FlowFailureReason::Refused => FailureReason::Refused,
            FlowFailureReason::Unreachable | FlowFailureReason::NoRoute => FailureReason::Unreachable,
            FlowFailureReason::Unanswered => FailureReason::ConnectTimeout,
            FlowFailureReason::NoBackend => FailureReason::NoBackend,
            FlowFailureReason::Denied => FailureReason::Denied,
            FlowFailureReason::RateLimited => FailureReason::RateLimited,
            FlowFailureReason::NoCapacity => FailureReason::NoCapacity,
        },
        explanation: String::new(),
        status: 0,
        request: String::new(),
        was_retried: failure.is_redispatched,
        is_only_client: false,
    })
}
