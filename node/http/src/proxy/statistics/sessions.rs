//! Lists and closes client sessions in the running HAProxy process, and in the old processes that reloads
//! have replaced. HAProxy closes both the client's connection and the backend's.

use std::collections::HashSet;
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use super::{ProxyStatistics, ReplacedProcess, ServiceAndBackendName, lock, query_statistics};
use crate::proxy::runtime_api::{self, RuntimeApiSession};

/// The placeholder server name that `show sess` prints for a session that is still queued.
const QUEUED_SESSION_SERVER_NAME: &str = "<none>";
/// A backend connection is established if its state number is at least this value (HAProxy's
/// `SC_ST_RDY`).
const MIN_ESTABLISHED_CONNECTION_STATE: u8 = 7;

/// A line of `show sess` (HAProxy's management guide, section 9.3).
#[derive(Debug, PartialEq, Eq)]
struct HaproxySession<'a> {
    id: &'a str,
    service: &'a str,
    server: &'a str,
    /// The client's address and port, as HAProxy writes them.
    source: &'a str,
    /// Whether the backend has not accepted the connection yet.
    is_connecting: bool,
    age: Duration,
}

impl HaproxySession<'_> {
    /// Returns `None` unless the line describes a session of a service.
    fn parse(line: &str) -> Option<HaproxySession<'_>> {
        let (id, words) = line.split_once(':')?;
        let word = |name: &str| words.split(' ').find_map(|word| word.strip_prefix(name));
        let state = word("scb=[").and_then(|rest| rest.split(',').next()?.parse::<u8>().ok());
        let is_connecting = state.is_some_and(|state| state < MIN_ESTABLISHED_CONNECTION_STATE);
        // An old process may know a backend that has moved by a name such as `be1:3fa2`.
        let server = word("srv=")?.split(':').next()?;
        let source = word("src=").unwrap_or_default();
        let age: Duration = parse_age(word("age=").unwrap_or_default());
        Some(HaproxySession { id, service: word("be=service:")?, server, source, is_connecting, age })
    }

    fn client(&self) -> Option<SocketAddr> {
        // An IPv6 address has no brackets.
        let (address, port) = self.source.rsplit_once(':')?;
        Some(SocketAddr::new(address.parse().ok()?, port.parse().ok()?))
    }

    fn uses_any_server(&self, servers: &[ServiceAndBackendName]) -> bool {
        servers.iter().any(|(service, server)| service == self.service && server == self.server)
    }
}

/// A connection or request that is open in the proxy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProxySession {
    /// The client's address and port.
    pub client: SocketAddr,
    /// The internal name of the service.
    pub service: String,
    /// The internal name of the backend, or `None` while the session is in the queue.
    pub backend: Option<String>,
    /// Whether the backend has not accepted the connection yet.
    pub is_connecting: bool,
    /// The time since the session began.
    pub age: Duration,
}

impl ProxySession {
    fn parse(line: &str) -> Option<ProxySession> {
        let session = HaproxySession::parse(line)?;
        Some(ProxySession {
            client: session.client()?,
            service: session.service.to_owned(),
            backend: (session.server != QUEUED_SESSION_SERVER_NAME).then(|| session.server.to_owned()),
            is_connecting: session.is_connecting,
            age: session.age,
        })
    }
}

/// Parses a time such as `2m5s`.
fn parse_age(text: &str) -> Duration {
    let seconds = text.split_inclusive(['d', 'h', 'm', 's']).filter_map(|part| {
        let (number, unit) = part.split_at_checked(part.len() - 1)?;
        let units = [("d", 86_400), ("h", 3600), ("m", 60), ("s", 1)];
        Some(number.parse::<u64>().ok()? * units.iter().find(|(name, _)| *name == unit)?.1)
    });
    Duration::from_secs(seconds.sum())
}

/// Selects the client sessions that a HAProxy process must close.
#[derive(Clone, Debug)]
pub(super) enum SessionFilter {
    /// All sessions of these servers.
    All(Vec<ServiceAndBackendName>),
    /// The sessions that these servers have accepted.
    Established(Vec<ServiceAndBackendName>),
    /// The sessions of these clients with these servers.
    Clients(Vec<ServiceAndBackendName>, HashSet<SocketAddr>),
    /// The sessions of these servers that have at least this age.
    Old(Vec<ServiceAndBackendName>, Duration),
}

impl SessionFilter {
    fn matches(&self, session: &HaproxySession<'_>) -> bool {
        match self {
            SessionFilter::All(servers) => session.uses_any_server(servers),
            SessionFilter::Established(servers) => session.uses_any_server(servers) && !session.is_connecting,
            SessionFilter::Old(servers, age) => session.uses_any_server(servers) && session.age >= *age,
            SessionFilter::Clients(servers, clients) => {
                session.uses_any_server(servers)
                    && session.client().is_some_and(|client| clients.contains(&client))
            }
        }
    }
}

impl ReplacedProcess {
    /// Closes the sessions that the pending filters select. After an error, they stay pending.
    pub(super) fn close_sessions_marked_for_closing(&mut self) -> io::Result<()> {
        if !self.sessions_to_close.is_empty() {
            close_matching_sessions(&mut self.runtime_api_session, |session| {
                self.sessions_to_close.iter().any(|filter| filter.matches(session))
            })?;
            self.sessions_to_close.clear();
        }
        Ok(())
    }
}

impl ProxyStatistics {
    /// Lists the open sessions of all HAProxy processes. This function blocks while it polls them.
    ///
    /// # Errors
    /// Fails if the newest process does not respond.
    pub fn list_sessions(&self) -> io::Result<Vec<ProxySession>> {
        let newest = lock(&self.process_registry).newest_runtime_api_socket.clone();
        let mut lists = self.query_replaced_processes("show sess");
        lists.extend(newest.map(|socket| runtime_api::query(&socket, "show sess")).transpose()?);
        Ok(lists.iter().flat_map(|list| list.lines()).filter_map(ProxySession::parse).collect())
    }

    /// Closes the client sessions of `servers` in all HAProxy processes.
    pub(in crate::proxy) fn close_sessions(&self, servers: &[ServiceAndBackendName]) {
        let filter = SessionFilter::All(servers.to_vec());
        self.close_sessions_in_newest_process(&filter);
        self.close_sessions_in_old_processes(&filter);
    }

    /// Like [`ProxyStatistics::close_sessions`], but spares the sessions that are still connecting,
    /// because HAProxy retries them on another backend.
    pub(in crate::proxy) fn close_established_sessions(&self, servers: &[ServiceAndBackendName]) {
        let filter = SessionFilter::Established(servers.to_vec());
        self.close_sessions_in_newest_process(&filter);
        self.close_sessions_in_old_processes(&filter);
    }

    /// Closes the sessions of `servers` that have at least the given age, in all HAProxy processes.
    pub(in crate::proxy) fn close_old_sessions(&self, servers: Vec<ServiceAndBackendName>, age: Duration) {
        let filter = SessionFilter::Old(servers, age);
        self.close_sessions_in_newest_process(&filter);
        self.close_sessions_in_old_processes(&filter);
    }

    /// Closes sessions that [`ProxyStatistics::list_sessions`] has returned. This function blocks.
    pub fn close_listed_sessions(&self, sessions: &[ProxySession]) {
        let servers = sessions.iter().filter_map(|s| Some((s.service.clone(), s.backend.clone()?)));
        let servers: HashSet<ServiceAndBackendName> = servers.collect();
        if servers.is_empty() {
            return;
        }
        let clients = sessions.iter().map(|session| session.client).collect();
        let filter = SessionFilter::Clients(Vec::from_iter(servers), clients);
        self.close_sessions_in_newest_process(&filter);
        self.close_sessions_in_old_processes(&filter);
    }

    /// Closes the sessions that the newest process should have closed while it stalled.
    pub(in crate::proxy) fn repeat_missed_closes(&self) {
        let missed = std::mem::take(&mut lock(&self.process_registry).missed_closes);
        missed.iter().for_each(|filter| self.close_sessions_in_newest_process(filter));
    }

    /// In old HAProxy processes, closes the established sessions of each server for which
    /// `is_unusable` returns `true`.
    pub(in crate::proxy) fn close_sessions_on_unusable_servers(
        &self,
        is_unusable: impl Fn(&ServiceAndBackendName) -> bool,
    ) {
        for process in lock(&self.replaced_processes).iter_mut() {
            // Query the statistics first, because they are much shorter than the list of sessions.
            let statistics =
                query_statistics(&mut process.runtime_api_session).unwrap_or_default().into_iter();
            let in_use =
                statistics.filter(|(_, counts)| counts.active_requests > 0).map(|(server, _)| server);
            let servers: Vec<ServiceAndBackendName> = in_use.filter(&is_unusable).collect();
            if !servers.is_empty() {
                let _ = close_matching_sessions(&mut process.runtime_api_session, |s| {
                    s.uses_any_server(&servers) && !s.is_connecting
                });
            }
        }
    }

    fn close_sessions_in_newest_process(&self, filter: &SessionFilter) {
        let Some(socket) = lock(&self.process_registry).newest_runtime_api_socket.clone() else { return };
        // A command fails harmlessly if the process started after the backend was removed.
        let result = shutdown_commands(&socket, filter)
            .and_then(|commands| runtime_api::execute_ignoring_rejections(&socket, commands));
        if result.is_err() {
            lock(&self.process_registry).missed_closes.push(filter.clone());
        }
    }

    fn close_sessions_in_old_processes(&self, filter: &SessionFilter) {
        for process in lock(&self.replaced_processes).iter_mut() {
            process.sessions_to_close.push(filter.clone());
            // If the old HAProxy process does not respond, the next poll tries again to close these
            // sessions.
            let _ = process.close_sessions_marked_for_closing();
        }
    }
}

/// Returns the commands that close the selected sessions of the running process at `socket`.
fn shutdown_commands(socket: &Path, filter: &SessionFilter) -> io::Result<Vec<String>> {
    let servers = match filter {
        SessionFilter::All(servers) => return Ok(servers.iter().map(shutdown_command).collect()),
        SessionFilter::Established(servers)
        | SessionFilter::Clients(servers, _)
        | SessionFilter::Old(servers, _) => servers,
    };
    let list = runtime_api::query(socket, "show sess")?;
    let sessions = list.lines().filter_map(HaproxySession::parse).filter(|s| s.uses_any_server(servers));
    let (due, spared): (Vec<_>, Vec<_>) = sessions.partition(|session| filter.matches(session));
    // HAProxy searches all sessions for each ID, so prefer the command for a whole server.
    Ok(match spared.is_empty() && !matches!(filter, SessionFilter::Old(..)) {
        true => servers.iter().map(shutdown_command).collect(),
        false => due.iter().map(|session| format!("shutdown session {}", session.id)).collect(),
    })
}

fn shutdown_command((service, server): &ServiceAndBackendName) -> String {
    format!("shutdown sessions server service:{service}/{server}")
}

/// Closes sessions one by one, because an old process may know their server by another name.
fn close_matching_sessions(
    process: &mut RuntimeApiSession,
    is_due: impl Fn(&HaproxySession<'_>) -> bool,
) -> io::Result<()> {
    let list = process.query("show sess")?;
    for session in list.lines().filter_map(HaproxySession::parse).filter(|session| is_due(session)) {
        process.query(&format!("shutdown session {}", session.id))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sessions_are_parsed_with_their_server_and_state() {
        let line = "0x55e2: proto=tcpv4 src=192.0.2.1:1 fe=listener-0 be=service:shop srv=be1 ts=00 scf=[8,0h,fd=11]";
        for (end, is_connecting) in [(" scb=[8,1h,fd=12]", false), (" scb=[5,1h,fd=12]", true), ("", false)] {
            let (line, server) =
                (format!("{line}{end}"), |name: &str| [("shop".to_owned(), name.to_owned())]);
            let session = HaproxySession::parse(&line).unwrap();
            assert_eq!(
                session,
                HaproxySession {
                    id: "0x55e2",
                    service: "shop",
                    server: "be1",
                    source: "192.0.2.1:1",
                    is_connecting,
                    age: session.age
                }
            );
            assert!(session.uses_any_server(&server("be1")) && !session.uses_any_server(&server("be")));
        }
        let open =
            ProxySession::parse("0x2: proto=tcpv6 src=2001:db8::7:41 be=service:db srv=<none> age=1m5s")
                .unwrap();
        assert_eq!(
            (open.client.to_string().as_str(), open.backend, open.age.as_secs()),
            ("[2001:db8::7]:41", None, 65)
        );
        assert_eq!(HaproxySession::parse("0x1: proto=unix_stream fe=GLOBAL be=<NONE> srv=<none>"), None);
    }
}
