//! Converts the balancers' cumulative counters into the rows of a sample.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use komainu_diagnosis::traffic::response_times::ResponseTimeHistogram;
use komainu_diagnosis::traffic::statistics::PROXY_PSEUDO_BACKEND_ID;
use komainu_proto::admin::ClientTraffic;
use komainu_proto::cluster::{BackendCounters, CountersAnswer};
use komainu_proto::diagnostics::EventData;
use komainu_proto::domain::{Health, Mode, NodeId};
use komainu_state::{ServiceState, State};

use super::layout::SAMPLE_INTERVAL_MS;
use super::rollup::Sample;
use super::row::{self, Row};

/// The maximum size in bytes of a VIP probe's TCP handshake, in both directions together.
const MAX_VIP_PROBE_BYTES: u64 = 400;
/// A probe that the owner has not counted yet is subtracted from the next sample. At most this many wait, because
/// some probes never reach the owner.
const MAX_CARRIED_OVER_VIP_PROBES: u64 = 2;

/// One reading of all counters.
pub struct Reading<'a> {
    pub state: &'a State,
    /// The ID of this node.
    pub own: NodeId,
    pub now_ms: u64,
    /// The time since the previous reading.
    pub elapsed_ms: u64,
    /// The counters of the balancers that have responded.
    pub answers: &'a [(NodeId, CountersAnswer)],
    pub clients: ClientResults,
}

/// The outcomes of this node's clients.
#[derive(Debug, Default)]
pub struct ClientResults {
    /// The response times since the previous reading, by the internal names of the service and the backend. The
    /// backend is empty for requests that got none.
    pub response_times: BTreeMap<(String, String), ResponseTimeHistogram>,
    /// The cumulative outcomes, by service name.
    pub outcomes: BTreeMap<String, ClientTraffic>,
}

/// Remembers the previous reading.
#[derive(Debug, Default)]
pub struct Sampler {
    /// Each node's counters, by service ID and backend ID.
    counters: HashMap<NodeId, HashMap<(u32, u32), BackendCounters>>,
    /// Each node's number of VIP probes, by service ID.
    probes: HashMap<NodeId, HashMap<u32, u64>>,
    /// The probes that are not in the counters yet, by the internal name of the service.
    probes_to_subtract: HashMap<String, u64>,
    outcomes: BTreeMap<String, ClientTraffic>,
}

/// Returns the increase of a counter. A counter that decreased was reset, so its whole value is new.
fn increase(now: u64, before: u64) -> u64 {
    now.checked_sub(before).unwrap_or(now)
}

/// Returns the key of a backend's row.
pub fn backend_key(service: &str, backend: &str) -> String {
    format!("{service}/{backend}")
}

impl Sampler {
    /// Returns the traffic since the previous reading. Every service has a row, which shows that it existed.
    pub fn sample(&mut self, reading: Reading<'_>) -> Sample {
        let at_ms = reading.now_ms.saturating_sub(reading.elapsed_ms.min(SAMPLE_INTERVAL_MS) / 2);
        let mut sample = Sample { at_ms, duration_ms: reading.elapsed_ms.max(1), ..Sample::default() };
        // One balancer also records for those of an earlier release.
        let recorders = reading.answers.iter().filter(|(_, answer)| answer.records_own_traffic);
        let is_deputy = recorders.map(|(node, _)| *node).min() == Some(reading.own);
        for (node, answer) in reading.answers {
            self.count_probes(reading.state, *node, answer);
            if *node == reading.own || (is_deputy && !answer.records_own_traffic) {
                self.add_counters(&reading, *node, answer, &mut sample);
                add_unavailable_time(&reading, *node, answer, &mut sample);
            } else {
                self.counters.remove(node);
            }
        }
        for ((service, backend), response_times) in reading.clients.response_times {
            let row = Row { response_times, ..Row::default() };
            row::add_row(&mut sample.services, &service, &row);
            if !backend.is_empty() {
                row::add_row(&mut sample.backends, &backend_key(&service, &backend), &row);
            }
        }
        for config in reading.state.services.iter().map(|service| &service.config) {
            let row = sample.services.entry(config.internal_name().to_owned()).or_default();
            if let Some(outcomes) =
                reading.clients.outcomes.get(&config.name).filter(|_| config.mode != Mode::Http)
            {
                let before = self.outcomes.get(&config.name).map_or(0, |before| before.server_errors);
                row.failed_connections = increase(outcomes.server_errors, before);
            }
        }
        self.outcomes = reading.clients.outcomes;
        self.subtract_probes(&mut sample);
        self.forget_probes_of_other_owners(reading.state, reading.own);
        sample.backends.retain(|_, row| *row != Row::default());
        sample
    }

    fn add_counters(
        &mut self,
        reading: &Reading<'_>,
        node: NodeId,
        answer: &CountersAnswer,
        sample: &mut Sample,
    ) {
        let mut current: HashMap<(u32, u32), BackendCounters> =
            answer.backends.iter().map(|b| ((b.service, b.backend), *b)).collect();
        // The counters of this node have begun at 0, with its daemon.
        let Some(previous) = self.counters.remove(&node).or_else(|| (node == reading.own).then(HashMap::new))
        else {
            self.counters.insert(node, current);
            return;
        };
        let in_maintenance = services_in_maintenance_since(
            reading.state,
            reading.now_ms.saturating_sub(2 * reading.elapsed_ms),
        );
        for service in &reading.state.services {
            let name = service.config.internal_name();
            let backends = service.backends.iter().map(|b| (b.id.0, Some(b.config.internal_name())));
            for (id, backend) in backends.chain([(PROXY_PSEUDO_BACKEND_ID, None)]) {
                let key = (service.id.0, id);
                let before = previous.get(&key).copied().unwrap_or_default();
                let Some(now) = current.get(&key) else {
                    // A busy data path reports nothing, and its totals must not count as new afterwards.
                    current.insert(key, before);
                    continue;
                };
                let mut row = counter_increase(now, &before);
                row.open_seconds =
                    (open_connections(reading.state, service, node, now) * reading.elapsed_ms + 500) / 1000;
                row.queued_seconds = (now.queued * reading.elapsed_ms + 500) / 1000;
                match backend {
                    Some(backend) => {
                        let mut of_backend = row.clone();
                        if service.config.mode == Mode::Http {
                            // The service counts these requests by the proxy's own error responses.
                            let failed = increase(now.failed_responses, before.failed_responses);
                            of_backend.connections += failed;
                            of_backend.errors += failed;
                        }
                        row::add_row(&mut sample.backends, &backend_key(name, backend), &of_backend);
                    }
                    None if in_maintenance.contains(service.config.name.as_str()) => row.errors = 0,
                    None => {}
                }
                row::add_row(&mut sample.services, name, &row);
            }
        }
        self.counters.insert(node, current);
    }

    fn count_probes(&mut self, state: &State, node: NodeId, answer: &CountersAnswer) {
        let Some(before) = self.probes.insert(node, answer.probes.clone()) else { return };
        for service in &state.services {
            let Some(made) = answer.probes.get(&service.id.0) else { continue };
            let new = increase(*made, before.get(&service.id.0).copied().unwrap_or(0));
            *self.probes_to_subtract.entry(service.config.internal_name().to_owned()).or_default() += new;
        }
    }

    /// A standby never sees the probes, and must not subtract them from its first clients after a failover.
    fn forget_probes_of_other_owners(&mut self, state: &State, own: NodeId) {
        for service in &state.services {
            let owner = state.group(service.group).and_then(|group| group.owner);
            if owner.is_some_and(|owner| owner != own) {
                self.probes_to_subtract.remove(service.config.internal_name());
            }
        }
    }

    /// Subtracts the balancers' own probe connections, which are not client traffic.
    fn subtract_probes(&mut self, sample: &mut Sample) {
        self.probes_to_subtract.retain(|name, probes| {
            let Some(row) = sample.services.get_mut(name) else { return false };
            let counted = row.connections.min(*probes);
            row.connections -= counted;
            // A probe that finds no backend is a failure without a connection.
            let failed = row.failed_connections.min(*probes - counted);
            row.failed_connections -= failed;
            *probes = (*probes - counted - failed).min(MAX_CARRIED_OVER_VIP_PROBES);
            if row.connections == 0 && row.bytes <= counted * MAX_VIP_PROBE_BYTES {
                row.bytes = 0;
                let prefix = backend_key(name, "");
                for (_, backend) in sample
                    .backends
                    .range_mut(prefix.clone()..)
                    .take_while(|(key, _)| key.starts_with(&prefix))
                {
                    backend.connections = 0;
                    backend.bytes = 0;
                }
            }
            *probes > 0
        });
    }
}

fn counter_increase(now: &BackendCounters, before: &BackendCounters) -> Row {
    let [now, before] = [now, before].map(|b| [b.new_flows, b.bytes + b.return_bytes, b.answers_5xx]);
    let was_reset = now.iter().zip(&before).any(|(now, before)| now < before);
    let [connections, bytes, errors] =
        if was_reset { now } else { std::array::from_fn(|i| now[i] - before[i]) };
    Row { connections, bytes, errors, ..Row::default() }
}

/// Returns the connections that count for `node`. The other balancers have copies of the owner's tracked connections.
fn open_connections(state: &State, service: &ServiceState, node: NodeId, counters: &BackendCounters) -> u64 {
    match state.group(service.group) {
        _ if service.config.mode.is_proxied() => counters.active,
        Some(group) if group.owner == Some(node) => counters.active,
        Some(group) if group.config.all_active => counters.active.saturating_sub(counters.flows),
        _ => 0,
    }
}

/// Marks the services whose probes fail on `node`, and the backends that are down in the groups that it owns.
fn add_unavailable_time(reading: &Reading<'_>, node: NodeId, answer: &CountersAnswer, sample: &mut Sample) {
    let failing = answer.answers.iter().filter(|probe| probe.answered == Some(false) && !probe.is_partial);
    let failing: BTreeSet<u32> = failing.map(|probe| probe.service).collect();
    for service in reading.state.services.iter().filter(|service| !service.is_in_maintenance()) {
        let name = service.config.internal_name();
        if failing.contains(&service.id.0) {
            sample.services.entry(name.to_owned()).or_default().unavailable_ms = reading.elapsed_ms;
        }
        let is_owner = reading.state.group(service.group).is_some_and(|group| group.owner == Some(node));
        for backend in service.configured_backends().filter(|b| is_owner && service.health(b) == Health::Down)
        {
            let key = backend_key(name, backend.config.internal_name());
            sample.backends.entry(key).or_default().unavailable_ms = reading.elapsed_ms;
        }
    }
}

/// Returns the services that have been in maintenance at any time since `wall_ms`.
fn services_in_maintenance_since(state: &State, wall_ms: u64) -> BTreeSet<&str> {
    let ongoing = state.services.iter().filter(|s| s.is_in_maintenance()).map(|s| s.config.name.as_str());
    let ended = state
        .events
        .iter()
        .filter(|e| e.wall_ms >= wall_ms && matches!(e.data, EventData::MaintenanceEnded {}));
    ongoing.chain(ended.map(|event| event.subject.as_str())).collect()
}
