//! Decides when to close the sessions of dead, disabled, removed and formerly active backends.
//! Otherwise clients would wait in vain, and transactions would stay open.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use komainu_proto::domain::{AdminState, Mode, Scheduler};
use komainu_state::{AllowedTraffic, BackendState, ServiceState, State};

use crate::proxy::abandoned_requests::MAX_REQUEST_AGE;
use crate::proxy::config::CONNECT_TIMEOUT_MS;
use crate::proxy::statistics::{ProxyStatistics, ServiceAndBackendName};

/// Interval between searches for sessions that old HAProxy processes have opened to unusable
/// backends.
const STALE_SESSION_SCAN_INTERVAL: Duration = Duration::from_secs(1);

/// Interval between searches for sessions that have reached [`MAX_REQUEST_AGE`].
const OLD_SESSION_SCAN_INTERVAL: Duration = Duration::from_secs(3600);

/// The backends whose sessions must be closed.
#[derive(Debug, Default)]
pub(super) struct SessionCloser {
    /// The time at which each backend's sessions will be closed. The entry is removed if the
    /// backend becomes usable again.
    session_close_time_by_backend: BTreeMap<ServiceAndBackendName, Instant>,
    /// The backends whose established sessions must be closed immediately.
    backends_to_disconnect_now: Vec<ServiceAndBackendName>,
    last_stale_session_scan_at: Option<Instant>,
    last_old_session_scan_at: Option<Instant>,
}

impl SessionCloser {
    /// Finds the backends that were usable in `before` but are unusable in `state`. Schedules their
    /// sessions to be closed.
    pub(super) fn schedule_session_closes<'a>(
        &mut self,
        before: impl Iterator<Item = &'a ServiceState>,
        state: &State,
    ) {
        self.session_close_time_by_backend.retain(|server, _| {
            !find_backend(state, server).is_some_and(|(s, b)| backend_may_keep_sessions(s, b))
        });
        let now = Instant::now();
        for service in before {
            let current_service = state.service_with_internal_name(service.config.internal_name());
            let is_active_backup = service.config.scheduler == Scheduler::ActiveBackup;
            for backend in service.configured_backends().filter(|b| backend_may_keep_sessions(service, b)) {
                let server =
                    (service.config.internal_name().to_owned(), backend.config.internal_name().to_owned());
                let current =
                    current_service.and_then(|s| Some((s, s.backend_with_internal_name(&server.1)?)));
                let address = |b: &BackendState| (b.config.address, b.config.port);
                let is_dead = match current {
                    Some((s, b)) if !backend_may_keep_sessions(s, b) => b.admin != AdminState::Disabled,
                    Some((_, b))
                        if !closes_sessions_immediately(service) || address(b) == address(backend) =>
                    {
                        continue;
                    }
                    _ if service.allowed_traffic_of_lost_backend().includes_open_connections() => continue,
                    // The requests of a service that has left the proxy get some time to finish.
                    None => current_service.is_none() && state.service_named(&service.config.name).is_some(),
                    Some(_) => false,
                };
                if is_dead && !is_active_backup {
                    self.backends_to_disconnect_now
                        .extend(closes_sessions_immediately(service).then(|| server.clone()));
                    self.session_close_time_by_backend.insert(server, now + time_for_retries(service));
                } else {
                    self.session_close_time_by_backend.insert(server, now);
                }
            }
        }
    }

    /// Closes the sessions that are due. The running process must already have its new servers.
    pub(super) fn close_due_sessions(&mut self, processes: &ProxyStatistics, state: &State) {
        let now = Instant::now();
        let due: Vec<_> = self
            .session_close_time_by_backend
            .extract_if(.., |_, at| *at <= now)
            .map(|(server, _)| server)
            .collect();
        if !due.is_empty() {
            processes.close_sessions(&due);
        }
        if !self.backends_to_disconnect_now.is_empty() {
            processes.close_established_sessions(&std::mem::take(&mut self.backends_to_disconnect_now));
        }
        if self
            .last_stale_session_scan_at
            .is_none_or(|at| now.duration_since(at) >= STALE_SESSION_SCAN_INTERVAL)
        {
            self.last_stale_session_scan_at = Some(now);
            close_sessions_to_unusable_backends(processes, state);
        }
        if now >= *self.last_old_session_scan_at.get_or_insert(now) + OLD_SESSION_SCAN_INTERVAL {
            self.last_old_session_scan_at = Some(now);
            close_old_sessions(processes, state);
        }
    }
}

/// Closes the sessions that would outlast the filter of `drop_abandoned`.
fn close_old_sessions(processes: &ProxyStatistics, state: &State) {
    let mut servers: Vec<ServiceAndBackendName> = Vec::new();
    for service in
        state.services.iter().filter(|s| s.config.http.as_ref().is_some_and(|http| http.drop_abandoned))
    {
        let names = service.configured_backends().map(|backend| backend.config.internal_name().to_owned());
        servers.extend(names.map(|backend| (service.config.internal_name().to_owned(), backend)));
    }
    if !servers.is_empty() {
        processes.close_old_sessions(servers, MAX_REQUEST_AGE);
    }
}

/// Closes the sessions that old HAProxy processes have opened to unusable backends. A process that
/// has stalled learns late that a server is disabled.
fn close_sessions_to_unusable_backends(processes: &ProxyStatistics, state: &State) {
    if state.services.iter().any(|service| closes_sessions_immediately(service)) {
        processes.close_sessions_on_unusable_servers(|(pool, server)| {
            let service = state.service_with_internal_name(pool).filter(|s| closes_sessions_immediately(s));
            service.is_some_and(|service| {
                !allowed_traffic_of_server(service, server).includes_open_connections()
            })
        });
    }
}

fn allowed_traffic_of_server(service: &ServiceState, server: &str) -> AllowedTraffic {
    match service.backend_with_internal_name(server) {
        Some(backend) => service.allowed_traffic(backend),
        None => service.allowed_traffic_of_lost_backend(),
    }
}

/// Returns whether a service closes established sessions immediately when their backend goes down
/// or changes its address. This applies to mode `tcp`, and to mode `http` with `active_backup`.
/// Other HTTP services give requests in progress some time to finish.
fn closes_sessions_immediately(service: &ServiceState) -> bool {
    match service.config.mode {
        Mode::Tcp => true,
        Mode::Http => service.config.scheduler == Scheduler::ActiveBackup,
        _ => false,
    }
}

/// Returns the time within which HAProxy retries a dead backend's pending connections on another
/// backend. Closing the dead backend's sessions afterwards does not affect those connections.
fn time_for_retries(service: &ServiceState) -> Duration {
    let configured = service.config.http.as_ref().and_then(|http| http.connect_ms);
    Duration::from_millis(configured.unwrap_or(0).max(CONNECT_TIMEOUT_MS).into())
}

/// Returns whether a backend may keep its sessions.
fn backend_may_keep_sessions(service: &ServiceState, backend: &BackendState) -> bool {
    service.allowed_traffic(backend).includes_open_connections()
}

fn find_backend<'a>(
    state: &'a State,
    (service, backend): &ServiceAndBackendName,
) -> Option<(&'a ServiceState, &'a BackendState)> {
    let service = state.service_with_internal_name(service)?;
    Some((service.as_ref(), service.backend_with_internal_name(backend)?))
}
