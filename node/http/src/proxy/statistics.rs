//! Collects per-backend statistics from this node's HAProxy processes.
//!
//! A process that a reload has replaced is polled until its last request has finished. Its totals
//! are then kept, so counters never decrease, not even after a crash or a failed poll. A replaced process that stalls keeps its
//! runtime API session, and gets the commands to close connections when it responds again.

mod departed_clients;
mod frontends;
mod held_requests;
mod process_limit;
mod sessions;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

pub use komainu_diagnosis::traffic::statistics::{
    BackendStatistics, BackendStatisticsEntry, PROXY_PSEUDO_BACKEND_ID, ProcessStatistics,
};
use komainu_packet::lane::BackendCounters;
use komainu_state::State;
use komainu_system::lock;

pub use self::sessions::ProxySession;
use self::sessions::SessionFilter;
use super::connection_usage::{self, ProxyUsage};
use super::failure_log::FailureLog;
use super::limits::store::WindowStore;
use super::response_times::ResponseTimeLog;
use super::runtime_api::RuntimeApiSession;
use super::servers::backend_of_server;
use super::stick_table::PersistenceStore;

/// A service name and a backend name. An empty backend name stands for [`PROXY_PSEUDO_BACKEND_ID`].
pub(super) type ServiceAndBackendName = (String, String);

/// An unresponsive HAProxy process is killed this long after its first timeout.
pub(super) const MAX_UNRESPONSIVE_TIME: Duration = Duration::from_secs(8);
/// How long an old HAProxy process may take to exit after its runtime API connection was lost.
const PROCESS_EXIT_TIMEOUT: Duration = Duration::from_secs(2);

/// The type mask 7 selects servers (4), HAProxy backends (2) and frontends (1).
const SHOW_ALL_STATISTICS: &str = "show stat -1 7 -1";

/// The statistics of all HAProxy processes, shared between the supervisor and the API.
#[derive(Debug, Default)]
pub struct ProxyStatistics {
    /// This lock is never held during I/O.
    process_registry: Mutex<HaproxyProcessRegistry>,
    /// Old HAProxy processes that still have connections. This lock is held while the processes are
    /// polled. Take it before `process_registry`.
    replaced_processes: Mutex<Vec<ReplacedProcess>>,
    stick_table_store: Arc<PersistenceStore>,
    limit_windows: Arc<WindowStore>,
    failure_log: Arc<FailureLog>,
}

#[derive(Debug, Default)]
struct HaproxyProcessRegistry {
    /// The runtime API socket of the newest HAProxy process.
    newest_runtime_api_socket: Option<PathBuf>,
    /// The number of times that a new HAProxy process has replaced the previous one.
    process_replacement_count: u64,
    /// The newest HAProxy process uses the backends from the cluster state at this Raft log index.
    applied_raft_index: u64,
    /// The newest HAProxy process has the whole configuration of the cluster state at this index.
    loaded_raft_index: u64,
    /// Every HAProxy process that responds has the address lists of the cluster state at this index.
    address_lists_raft_index: u64,
    /// The per-backend totals of all exited HAProxy processes. Removed backends are dropped from
    /// this map.
    exited_process_totals: BTreeMap<ServiceAndBackendName, BackendStatistics>,
    /// The latest statistics of the newest process. They stand in for a poll that fails, and become its
    /// final statistics if it dies.
    newest_statistics: Vec<(ServiceAndBackendName, BackendStatistics)>,
    /// The sessions that the newest process could not be told to close, because it stalled. The list stays short,
    /// because such a process is soon replaced.
    missed_closes: Vec<SessionFilter>,
}

impl HaproxyProcessRegistry {
    fn add_final_statistics(&mut self, last: Vec<(ServiceAndBackendName, BackendStatistics)>) {
        for (name, counts) in last {
            add_backend_totals(self.exited_process_totals.entry(name).or_default(), &counts);
        }
    }

    /// Keeps the result of a poll of the process `generation`, unless a later poll has finished first.
    fn remember(&mut self, generation: u64, polled: &[(ServiceAndBackendName, BackendStatistics)]) {
        let progress = |all: &[(ServiceAndBackendName, BackendStatistics)]| -> u64 {
            all.iter()
                .map(|(_, counts)| counts.requests + counts.connect_attempts + counts.received_bytes)
                .sum()
        };
        let is_current =
            generation == self.process_replacement_count && self.newest_runtime_api_socket.is_some();
        if is_current && progress(polled) >= progress(&self.newest_statistics) {
            self.newest_statistics = polled.to_vec();
        }
    }
}

/// The process that a new one replaces.
#[derive(Clone, Copy, Debug)]
pub(super) struct PreviousProcess {
    pub(super) pid: u32,
    /// Whether it has responded to its latest ping.
    pub(super) is_responsive: bool,
}

#[derive(Debug)]
struct ReplacedProcess {
    pid: u32,
    runtime_api_session: RuntimeApiSession,
    /// The client connections at the last poll, or `None` before the first one.
    connections: Option<u32>,
    /// The statistics from the last poll.
    last_statistics: Vec<(ServiceAndBackendName, BackendStatistics)>,
    /// The pending filters, which select the client sessions to close in this old HAProxy process.
    /// The list stays short, because an unresponsive process is killed after
    /// [`MAX_UNRESPONSIVE_TIME`].
    sessions_to_close: Vec<SessionFilter>,
}

impl ReplacedProcess {
    /// Opens a session to the process. If the process stalls, it accepts the session when it resumes.
    fn connect(socket: &Path, previous: PreviousProcess) -> io::Result<ReplacedProcess> {
        let opened = previous.is_responsive.then(|| RuntimeApiSession::open(socket).ok()).flatten();
        let mut session = opened.map_or_else(|| RuntimeApiSession::open_without_waiting(socket), Ok)?;
        Ok(ReplacedProcess {
            pid: previous.pid,
            last_statistics: query_statistics(&mut session).unwrap_or_default(),
            runtime_api_session: session,
            connections: None,
            sessions_to_close: Vec::new(),
        })
    }

    /// Closes the selected client sessions of this old HAProxy process. Returns whether the process
    /// still has client connections. If none remain, this method also reads the final statistics.
    fn poll(&mut self) -> io::Result<bool> {
        self.close_sessions_marked_for_closing()?;
        let count = |line: &str| line.strip_prefix("CurrConns: ")?.trim().parse::<u32>().ok();
        self.connections = self.runtime_api_session.query("show info")?.lines().find_map(count);
        let is_busy = self.connections > Some(0);
        if !is_busy {
            self.last_statistics = query_statistics(&mut self.runtime_api_session)?;
        }
        Ok(is_busy)
    }
}

impl ProxyStatistics {
    /// Registers a new HAProxy process. Call this before stopping the previous process.
    ///
    /// # Errors
    /// Fails if no session to the previous process can be opened. The new process is registered
    /// nevertheless.
    pub(super) fn register_new_process(
        &self,
        newest: Option<&Path>,
        previous: Option<PreviousProcess>,
    ) -> io::Result<()> {
        let socket = lock(&self.process_registry).newest_runtime_api_socket.clone();
        let previous =
            socket.zip(previous).map(|(socket, old)| ReplacedProcess::connect(&socket, old)).transpose();
        let mut old = lock(&self.replaced_processes);
        let mut known = lock(&self.process_registry);
        let last = std::mem::take(&mut known.newest_statistics);
        let missed_closes = std::mem::take(&mut known.missed_closes);
        let result = match previous {
            Ok(Some(mut process)) => {
                if process.last_statistics.is_empty() {
                    process.last_statistics = last;
                }
                process.sessions_to_close = missed_closes;
                old.push(process);
                Ok(())
            }
            unreachable => {
                known.add_final_statistics(last);
                unreachable.map(drop)
            }
        };
        known.newest_runtime_api_socket = newest.map(Path::to_owned);
        known.process_replacement_count += 1;
        result
    }

    /// Records that the newest HAProxy process has applied all backend changes up to Raft log index
    /// `index`.
    pub(super) fn set_applied_raft_index(&self, index: u64) {
        lock(&self.process_registry).applied_raft_index = index;
    }

    /// Returns the Raft log index up to which HAProxy has applied the changes of backends.
    pub fn applied_raft_index(&self) -> u64 {
        lock(&self.process_registry).applied_raft_index
    }

    /// Records that the newest HAProxy process needs no reload for the state at Raft log index `index`.
    pub(super) fn set_loaded_raft_index(&self, index: u64) {
        lock(&self.process_registry).loaded_raft_index = index;
    }

    /// Returns the Raft log index up to which HAProxy has loaded all changes.
    pub fn loaded_raft_index(&self) -> u64 {
        lock(&self.process_registry).loaded_raft_index
    }

    /// Records that the HAProxy processes have the address lists of the state at Raft log index `index`.
    pub(super) fn set_address_lists_raft_index(&self, index: u64) {
        lock(&self.process_registry).address_lists_raft_index = index;
    }

    /// Returns the Raft log index up to which HAProxy enforces the address lists.
    pub fn address_lists_raft_index(&self) -> u64 {
        lock(&self.process_registry).address_lists_raft_index
    }

    /// Records that the newest HAProxy process has died.
    pub(super) fn unregister_newest_process(&self) {
        let mut known = lock(&self.process_registry);
        let last = std::mem::take(&mut known.newest_statistics);
        known.add_final_statistics(last);
        known.newest_runtime_api_socket = None;
    }

    /// Returns whether the replaced process `pid` has responded to its latest query.
    pub(super) fn does_old_process_respond(&self, pid: u32) -> bool {
        lock(&self.replaced_processes)
            .iter()
            .any(|old| old.pid == pid && old.runtime_api_session.is_responsive())
    }

    /// Records that the replaced process `pid` has exited.
    pub(super) fn remove_exited_process(&self, pid: u32) {
        let mut old = lock(&self.replaced_processes);
        for process in old.extract_if(.., |process| process.pid == pid) {
            self.add_final_statistics(process.last_statistics);
        }
    }

    /// Returns whether the replaced process `pid` may still have clients.
    pub(super) fn has_old_process(&self, pid: u32) -> bool {
        lock(&self.replaced_processes).iter().any(|old| old.pid == pid)
    }

    /// Returns whether an old process has failed to respond to its latest query.
    pub fn has_unresponsive_old_process(&self) -> bool {
        lock(&self.replaced_processes).iter().any(|old| !old.runtime_api_session.is_responsive())
    }

    /// Closes the runtime API session of each old HAProxy process that neither has clients nor
    /// `accepts_clients`. Call this periodically.
    ///
    /// Returns the IDs of these processes, which the caller must stop. An ID comes with an error if
    /// the process can no longer be controlled at the time `now`, and the caller must then kill it.
    pub(super) fn release_old_processes(
        &self,
        now: Instant,
        accepts_clients: impl Fn(u32) -> bool,
    ) -> Vec<(u32, io::Result<()>)> {
        let mut released = Vec::new();
        lock(&self.replaced_processes).retain_mut(|process| {
            match process.poll() {
                Ok(is_busy) if is_busy || accepts_clients(process.pid) => return true,
                Ok(_) => released.push((process.pid, Ok(()))),
                Err(error) => {
                    let limit = if error.kind() == io::ErrorKind::TimedOut {
                        MAX_UNRESPONSIVE_TIME
                    } else {
                        PROCESS_EXIT_TIMEOUT
                    };
                    if process.runtime_api_session.time_spent_failing(now) < limit {
                        return true;
                    }
                    released.push((process.pid, Err(error)));
                }
            }
            self.add_final_statistics(std::mem::take(&mut process.last_statistics));
            false
        });
        released
    }

    /// Sends a command to each replaced process, and returns the responses.
    pub(super) fn query_replaced_processes(&self, command: &str) -> Vec<String> {
        lock(&self.replaced_processes)
            .iter_mut()
            .filter_map(|process| process.runtime_api_session.query(command).ok())
            .collect()
    }

    /// Sends a command to the replaced process `pid`, and returns the response.
    ///
    /// # Errors
    /// Fails if the process does not respond or is exiting.
    pub(super) fn query_replaced_process(&self, pid: u32, command: &str) -> io::Result<String> {
        let mut processes = lock(&self.replaced_processes);
        let process = processes.iter_mut().find(|process| process.pid == pid);
        process.ok_or(io::ErrorKind::NotFound)?.runtime_api_session.query(command)
    }

    /// Returns the daemon's copy of the stick tables, which survives HAProxy reloads and restarts.
    pub fn stick_table_store(&self) -> &Arc<PersistenceStore> {
        &self.stick_table_store
    }

    /// Returns the daemon's copy of the windows in which limits count requests.
    pub fn limit_windows(&self) -> &Arc<WindowStore> {
        &self.limit_windows
    }

    /// Returns the failures that the HAProxy processes have logged.
    pub fn failure_log(&self) -> &Arc<FailureLog> {
        &self.failure_log
    }

    /// Returns the response times that the HAProxy processes have sampled.
    pub fn response_times(&self) -> &ResponseTimeLog {
        &self.failure_log.response_times
    }

    /// Returns how close the newest HAProxy process is to its limits. This function blocks while it
    /// polls the process.
    pub fn poll_usage(&self) -> Option<ProxyUsage> {
        let socket = lock(&self.process_registry).newest_runtime_api_socket.clone()?;
        connection_usage::query(&socket)
    }

    /// Adds the final statistics of a process to the totals.
    fn add_final_statistics(&self, last: Vec<(ServiceAndBackendName, BackendStatistics)>) {
        lock(&self.process_registry).add_final_statistics(last);
    }

    /// Returns the current statistics of the backends in `state`. This function blocks while it
    /// polls the processes.
    pub fn poll_backends(&self, state: &State) -> Vec<BackendStatisticsEntry> {
        let all = self.poll_all_processes();
        let proxied = state.services.iter().filter(|s| s.config.mode.is_proxied());
        let servers = proxied.flat_map(|s| s.configured_backends().map(move |b| (s, b)));
        // Drop the totals of removed backends, which would accumulate for ever under autoscaling.
        let known: BTreeSet<(&str, &str)> =
            servers.map(|(s, b)| (s.config.internal_name(), b.config.internal_name())).collect();
        let is_known = |service: &str, server: &str| match server {
            "" => state.service_with_internal_name(service).is_some(),
            _ => known.contains(&(service, server)),
        };
        lock(&self.process_registry)
            .exited_process_totals
            .retain(|(service, server), _| is_known(service, server));
        entries_with_ids(all, state)
    }

    /// Returns the statistics of the newest process alone. Requests that fail late in a replaced
    /// process say nothing about the current configuration. This function blocks while it polls.
    pub fn poll_newest_process(&self, state: &State) -> Option<ProcessStatistics> {
        let (socket, generation) = {
            let known = lock(&self.process_registry);
            (known.newest_runtime_api_socket.clone()?, known.process_replacement_count)
        };
        let text = RuntimeApiSession::open(&socket).ok()?.query(SHOW_ALL_STATISTICS).ok()?;
        let polled = parse_show_stat(&text);
        lock(&self.process_registry).remember(generation, &polled);
        let backends = entries_with_ids(polled.into_iter().collect(), state);
        Some(ProcessStatistics {
            generation,
            backends,
            frontends: frontends::parse(&text),
            departed_clients: None,
        })
    }

    fn poll_all_processes(&self) -> BTreeMap<ServiceAndBackendName, BackendStatistics> {
        loop {
            let (newest, replaced) = {
                let known = lock(&self.process_registry);
                (known.newest_runtime_api_socket.clone(), known.process_replacement_count)
            };
            // No lock is held here, because a hung process would block all other callers.
            let new =
                newest.and_then(|socket| query_statistics(&mut RuntimeApiSession::open(&socket).ok()?).ok());
            // Hold this lock until `exited_process_totals` has been read. Otherwise a process that
            // exits meanwhile would be counted twice.
            let mut old = lock(&self.replaced_processes);
            poll_replaced_processes(&mut old);
            let mut known = lock(&self.process_registry);
            if known.process_replacement_count != replaced {
                // A reload happened meanwhile. Start again, or the process that was just replaced
                // would be counted twice.
                continue;
            }
            new.into_iter().for_each(|polled| known.remember(replaced, &polled));
            let mut all = known.exited_process_totals.clone();
            let of_old = old.iter().flat_map(|process| process.last_statistics.iter().cloned());
            for (name, counts) in of_old.chain(known.newest_statistics.iter().cloned()) {
                let sum = all.entry(name).or_default();
                add_backend_totals(sum, &counts);
                sum.active_requests += counts.active_requests;
                sum.queued_requests += counts.queued_requests;
                // Use the mean response time of the newest HAProxy process instead of a sum. That
                // process is visited last, so its value overwrites the others.
                sum.mean_response_ms = counts.mean_response_ms;
            }
            return all;
        }
    }
}

/// Polls the statistics of the replaced processes. One that does not respond keeps its last values.
fn poll_replaced_processes(old: &mut [ReplacedProcess]) {
    for process in old {
        if let Ok(counts) = query_statistics(&mut process.runtime_api_session) {
            process.last_statistics = counts;
        }
    }
}

/// Converts statistics to the counters that the data path uses in the other modes. A request counts
/// as a flow, and no flow is synchronised to the standby.
pub fn to_backend_counters(of: &BackendStatisticsEntry) -> BackendCounters {
    BackendCounters {
        service: of.service_id,
        backend: of.backend_id,
        bytes: of.statistics.sent_bytes,
        return_bytes: of.statistics.received_bytes,
        new_flows: of.statistics.requests,
        active_flows: of.statistics.active_requests + of.statistics.queued_requests,
        ..BackendCounters::default()
    }
}

fn add_backend_totals(to: &mut BackendStatistics, of: &BackendStatistics) {
    to.requests += of.requests;
    to.last_request_at = to.last_request_at.max(of.last_request_at);
    to.sent_bytes += of.sent_bytes;
    to.received_bytes += of.received_bytes;
    to.connect_attempts += of.connect_attempts;
    to.failed_connect_attempts += of.failed_connect_attempts;
    to.balanced_requests += of.balanced_requests;
    to.failed_responses += of.failed_responses;
    for (sum, more) in to.responses_by_class.iter_mut().zip(of.responses_by_class) {
        *sum += more;
    }
}

/// Returns an entry for each proxied service and backend in `state`.
fn entries_with_ids(
    mut all: BTreeMap<ServiceAndBackendName, BackendStatistics>,
    state: &State,
) -> Vec<BackendStatisticsEntry> {
    let proxied = || state.services.iter().filter(|s| s.config.mode.is_proxied());
    let servers = proxied()
        .flat_map(|s| s.configured_backends().map(move |b| (s, b.id.0, b.config.internal_name().to_owned())));
    let own = proxied().map(|s| (s, PROXY_PSEUDO_BACKEND_ID, String::new()));
    let entries = servers.chain(own).map(|(service, backend_id, name)| BackendStatisticsEntry {
        service_id: service.id.0,
        backend_id,
        statistics: all.remove(&(service.config.internal_name().to_owned(), name)).unwrap_or_default(),
    });
    entries.collect()
}

fn query_statistics(
    process: &mut RuntimeApiSession,
) -> io::Result<Vec<(ServiceAndBackendName, BackendStatistics)>> {
    Ok(parse_show_stat(&process.query(SHOW_ALL_STATISTICS)?))
}

/// Parses the CSV output of `show stat`, whose first line names the columns (HAProxy's management
/// guide, section 9.1).
fn parse_show_stat(text: &str) -> Vec<(ServiceAndBackendName, BackendStatistics)> {
    let mut lines = text.lines();
    let names: Vec<&str> = lines.next().unwrap_or_default().trim_start_matches("# ").split(',').collect();
    let at = |name: &str| names.iter().position(|n| *n == name).unwrap_or(usize::MAX);
    let (service, server) = (at("pxname"), at("svname"));
    let numbers = ["scur", "qcur", "stot", "bin", "bout", "rtime"].map(at);
    let answers = ["hrsp_1xx", "hrsp_2xx", "hrsp_3xx", "hrsp_4xx", "hrsp_5xx"].map(at);
    let failures = ["econ", "wretr", "wredis"].map(at);
    let (balanced, failed_responses, queue_ms) = (at("lbtot"), at("eresp"), at("qtime"));
    let (last_request, http_only, now) = (at("lastsess"), at("hrsp_2xx"), Instant::now());
    let server = |line: &str| {
        // Only columns after the ones used here can contain quoted commas.
        let values: Vec<&str> = line.split(',').collect();
        let number = |at: usize| values.get(at).and_then(|value| value.parse().ok()).unwrap_or(0);
        let [active, queued, requests, bytes, return_bytes, response_ms] = numbers.map(number);
        let backend = backend_of_server(values.get(server)?);
        let name = (values.get(service)?.strip_prefix("service:")?.to_owned(), backend.to_owned());
        let answers = answers.map(number);
        let is_http = values.get(http_only).is_some_and(|value| !value.is_empty());
        // The value is -1 before the first request.
        let idle_seconds: Option<u64> = values.get(last_request).and_then(|value| value.parse().ok());
        // HAProxy's `econ` counter includes only a client's last failed connection attempt. Each
        // earlier failed attempt is counted as a retry or a redispatch of its server, and also in
        // that server's `stot`.
        let [final_failures, retries, redispatches] = failures.map(number);
        let failed_attempts = final_failures + if name.1 == "BACKEND" { 0 } else { retries + redispatches };
        Some((
            name,
            BackendStatistics {
                active_requests: active,
                queued_requests: queued,
                requests: if is_http { answers.iter().sum() } else { requests },
                last_request_at: idle_seconds.and_then(|idle| now.checked_sub(Duration::from_secs(idle))),
                sent_bytes: bytes,
                received_bytes: return_bytes,
                responses_by_class: answers,
                mean_response_ms: response_ms,
                mean_queue_ms: number(queue_ms),
                connect_attempts: requests,
                failed_connect_attempts: failed_attempts,
                balanced_requests: number(balanced),
                failed_responses: number(failed_responses),
            },
        ))
    };
    let (services, mut servers): (Vec<_>, Vec<_>) =
        lines.filter_map(server).partition(|((_, server), _)| server == "BACKEND");
    // Count the responses that the proxy generated itself: subtract the servers' responses from the
    // service's total.
    let mut of_servers: BTreeMap<&str, [u64; 5]> = BTreeMap::new();
    for ((service, _), server) in &servers {
        let sums = of_servers.entry(service).or_default();
        sums.iter_mut().zip(server.responses_by_class).for_each(|(sum, n)| *sum += n);
    }
    let own = services.into_iter().map(|((service, _), all)| {
        let of_servers = of_servers.get(service.as_str()).copied().unwrap_or_default();
        let answers: [u64; 5] =
            std::array::from_fn(|i| all.responses_by_class[i].saturating_sub(of_servers[i]));
        (
            (service, String::new()),
            BackendStatistics {
                responses_by_class: answers,
                requests: answers.iter().sum(),
                queued_requests: all.queued_requests,
                connect_attempts: all.connect_attempts,
                failed_connect_attempts: all.failed_connect_attempts,
                ..BackendStatistics::default()
            },
        )
    });
    let own: Vec<_> = own.collect();
    servers.extend(own);
    servers
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixStream;

    use super::*;

    #[test]
    fn statistics_are_parsed_by_column_name() {
        let text = "# pxname,svname,qcur,scur,stot,bin,bout,hrsp_1xx,hrsp_2xx,hrsp_3xx,hrsp_4xx,hrsp_5xx,rtime,econ,wretr,wredis,lbtot,eresp,\n\
                    service:shop,be1,2,3,47,500,600,0,30,4,5,1,7,1,2,4,33,2,\n\nservice:shop,be2,,,,,,,,,,,,\n\
                    service:shop,BACKEND,9,3,50,500,600,0,30,4,6,8,7,3,2,4,\n";
        let counts = BackendStatistics {
            active_requests: 3,
            queued_requests: 2,
            requests: 40,
            last_request_at: None,
            sent_bytes: 500,
            received_bytes: 600,
            responses_by_class: [0, 30, 4, 5, 1],
            mean_response_ms: 7,
            mean_queue_ms: 0,
            connect_attempts: 47,
            failed_connect_attempts: 7,
            balanced_requests: 33,
            failed_responses: 2,
        };
        let name = |server: &str| ("shop".to_owned(), server.to_owned());
        let own = BackendStatistics {
            queued_requests: 9,
            responses_by_class: [0, 0, 0, 1, 7],
            requests: 8,
            connect_attempts: 50,
            failed_connect_attempts: 3,
            ..BackendStatistics::default()
        };
        assert_eq!(
            parse_show_stat(text),
            [(name("be1"), counts), (name("be2"), BackendStatistics::default()), (name(""), own)]
        );
        assert_eq!(parse_show_stat(""), []);
    }

    #[test]
    fn totals_never_fall_after_a_failed_poll_or_a_crash() {
        let (counted, server) = (ProxyStatistics::default(), ("shop".to_owned(), "be1".to_owned()));
        let poll = |generation, requests| {
            let polled = [(server.clone(), BackendStatistics { requests, ..BackendStatistics::default() })];
            lock(&counted.process_registry).remember(generation, &polled);
            // The socket does not exist, so this poll fails.
            counted.poll_all_processes()[&server].requests
        };
        counted.register_new_process(Some(Path::new("/nonexistent")), None).unwrap();
        assert_eq!([poll(1, 40), poll(1, 30)], [40, 40]);
        counted.unregister_newest_process();
        assert_eq!(poll(1, 45), 40);
        counted.register_new_process(Some(Path::new("/nonexistent")), None).unwrap();
        assert_eq!(poll(2, 5), 45);
    }

    #[test]
    fn old_haproxy_process_is_abandoned_if_its_runtime_api_stalls_or_closes() {
        for (is_lost, limit) in [(false, MAX_UNRESPONSIVE_TIME), (true, PROCESS_EXIT_TIMEOUT)] {
            let (stream, peer) = UnixStream::pair().unwrap();
            stream.set_read_timeout(Some(Duration::from_millis(10))).unwrap();
            if is_lost {
                peer.shutdown(std::net::Shutdown::Both).unwrap();
            }
            let server = ("shop".to_owned(), "be1".to_owned());
            let last = vec![(
                server.clone(),
                BackendStatistics { active_requests: 1, requests: 5, ..BackendStatistics::default() },
            )];
            let counted = ProxyStatistics::default();
            lock(&counted.replaced_processes).push(ReplacedProcess {
                pid: 7,
                runtime_api_session: RuntimeApiSession::new(stream),
                connections: None,
                last_statistics: last,
                sessions_to_close: Vec::new(),
            });
            let counts = || {
                counted
                    .poll_all_processes()
                    .get(&server)
                    .map(|counts| (counts.active_requests, counts.requests))
            };

            assert!(counted.release_old_processes(Instant::now() + limit / 2, |_| false).is_empty());
            assert_eq!(counts(), Some((1, 5)));
            let uncontrolled = counted.release_old_processes(Instant::now() + limit, |_| false);
            assert!(matches!(uncontrolled[..], [(7, Err(_))]), "{uncontrolled:?}");
            assert_eq!(counts(), Some((0, 5)));
        }
    }

    #[test]
    fn totals_of_removed_servers_are_dropped() {
        let counted = ProxyStatistics::default();
        counted.add_final_statistics(vec![(
            ("shop".to_owned(), "be1".to_owned()),
            BackendStatistics::default(),
        )]);
        assert_eq!(counted.poll_backends(&State::default()), []);
        assert!(lock(&counted.process_registry).exited_process_totals.is_empty());
    }
}
