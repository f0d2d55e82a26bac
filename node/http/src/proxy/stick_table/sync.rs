//! Moves persistence entries between the [`PersistenceStore`], the HAProxy processes and the other
//! balancers. The supervisor thread calls this module on every tick.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::io;
use std::net::Ipv6Addr;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use komainu_cluster::ClusterHandle;
use komainu_proto::cluster::node_answer::Answer;
use komainu_proto::cluster::node_query::Query;
use komainu_proto::cluster::{NodeAnswer, NodeQuery, PersistenceQuery};
use komainu_proto::domain::NodeId;
use komainu_state::{ServiceState, State};
use komainu_system::lock;
use prost::Message;
use tokio::runtime::Handle;
use tokio::task::JoinHandle;

use super::store::{MAX_ENTRIES_PER_RESPONSE, PendingStickTableWrite, StickEntryOrigin, StickyClientEntry};
use super::{PersistenceStore, TABLE_NAME_PREFIX, table_name};
use crate::proxy::model::HaproxyConfigModel;
use crate::proxy::runtime_api;
use crate::proxy::servers::{BackendSectionFilePaths, HaproxyServers};
use crate::proxy::source_persistence::SourcePersistence;
use crate::proxy::statistics::ProxyStatistics;

/// The shortest interval between two reads of a stick table, and between two queries to a peer.
const SYNC_INTERVAL: Duration = Duration::from_millis(250);
/// The supervisor pauses after it has read all stick tables. The pause normally lasts this factor
/// times the duration of the reads. This bounds the CPU time for large tables.
const PAUSE_TO_READ_TIME_RATIO: u32 = 10;
/// The longest pause for each line that was read. On a busy machine, the reads mostly wait for the CPU, so
/// their duration overstates their cost.
const MAX_PAUSE_PER_LINE: Duration = Duration::from_micros(200);
/// The number of stick tables that are read with one line of commands.
const TABLES_PER_QUERY: usize = 32;
/// No further table joins a query that is expected to return this many lines.
const LINES_PER_QUERY: usize = 1000;
/// The pause is shortened to this fraction of a persistence timeout, or the entries of active clients
/// would expire on the standby.
const READS_PER_PERSISTENCE_TIMEOUT: u32 = 8;
/// The time budget for reading stick tables in one tick of the supervisor.
const TABLE_READ_BUDGET_PER_TICK: Duration = Duration::from_millis(20);
/// Maximum number of persistence entries that one tick of the supervisor writes to HAProxy.
const MAX_WRITES_PER_TICK: usize = 4096;
/// The number of entries that are written with one line of commands, which HAProxy limits in length.
const WRITES_PER_LINE: usize = 20;

/// The state of synchronising persistence entries with HAProxy and the other balancers.
pub struct StickTableSync {
    statistics: Arc<ProxyStatistics>,
    /// Maps the name of each service with persistence to its ID and persistence timeout.
    services: BTreeMap<String, (u32, Duration)>,
    /// The services whose stick tables have not yet been read in the current round.
    services_left_to_read: Vec<String>,
    /// The time that the current round has spent reading stick tables.
    time_spent_reading_tables: Duration,
    /// The number of lines in the latest read of each service's stick table.
    line_counts: BTreeMap<String, usize>,
    next_table_read_at: Instant,
    /// The stick tables of the running HAProxy process, by service name.
    tables: BTreeMap<String, HaproxyStickTableState>,
    peers: BTreeMap<NodeId, PeerSyncProgress>,
    next_peer_pull_at: Instant,
}

/// The stick table of one service in the running process.
struct HaproxyStickTableState {
    /// The path of the HAProxy map from client address to server. HAProxy uses this map until the
    /// stick table has been filled.
    fallback_client_map_path: Option<String>,
    is_fully_populated: bool,
    /// The clients that have moved to another server while they have an open connection. HAProxy
    /// refuses to replace their entries, so the fallback map overrides those until it can. The value
    /// is the ID of the server in the map.
    overridden_clients: BTreeMap<Ipv6Addr, u32>,
}

#[derive(Default)]
struct PeerSyncProgress {
    /// The peer's session ID, and the sequence number up to which its changes have been merged.
    last_merged_peer_position: Arc<Mutex<PersistenceQuery>>,
    task: Option<JoinHandle<()>>,
}

impl StickTableSync {
    /// Creates the state for a proxy without services.
    pub fn new(processes: Arc<ProxyStatistics>) -> StickTableSync {
        StickTableSync {
            statistics: processes,
            services: BTreeMap::new(),
            services_left_to_read: Vec::new(),
            time_spent_reading_tables: Duration::ZERO,
            line_counts: BTreeMap::new(),
            next_table_read_at: Instant::now(),
            tables: BTreeMap::new(),
            peers: BTreeMap::new(),
            next_peer_pull_at: Instant::now(),
        }
    }

    /// Adopts the settings of the proxied services.
    pub fn update_services(&mut self, services: &[Arc<ServiceState>]) {
        let with_persistence = services.iter().filter_map(|service| {
            let timeout =
                Duration::from_millis(SourcePersistence::from_service(&service.config)?.timeout_ms.into());
            Some((service.config.internal_name().to_owned(), (service.id.0, timeout)))
        });
        let services: BTreeMap<_, _> = with_persistence.collect();
        if services != self.services {
            self.stick_table_store().set_services(&services.values().copied().collect());
            self.line_counts.retain(|service, _| services.contains_key(service));
            self.services = services;
            // A peer may have sent persistence entries of a new service before this node knew the
            // service, so request all entries again.
            self.peers.clear();
        }
    }

    /// Requests the changed persistence entries from each other balancer whose proxy is up.
    pub fn pull_from_peers(&mut self, state: &State, own: NodeId, cluster: &ClusterHandle, runtime: &Handle) {
        if self.services.is_empty() || Instant::now() < self.next_peer_pull_at {
            return;
        }
        self.next_peer_pull_at = Instant::now() + SYNC_INTERVAL;
        self.peers.retain(|node, _| state.proxies.contains(node));
        for node in state.proxies.iter().filter(|node| **node != own) {
            let peer = self.peers.entry(*node).or_default();
            if peer.task.as_ref().is_none_or(JoinHandle::is_finished) {
                let store = self.statistics.stick_table_store().clone();
                peer.task = Some(runtime.spawn(pull_peer_changes(
                    cluster.clone(),
                    *node,
                    store,
                    peer.last_merged_peer_position.clone(),
                )));
            }
        }
    }

    /// Reads the stick tables that are due from the running HAProxy process at `socket`, and writes
    /// the persistence entries that the process lacks. `servers` lists the servers of that process.
    pub fn sync_with_process(&mut self, socket: &Path, servers: &HaproxyServers) {
        if self.services.is_empty() {
            return;
        }
        let started = Instant::now();
        if self.services_left_to_read.is_empty() && started >= self.next_table_read_at {
            (self.services_left_to_read, self.time_spent_reading_tables) =
                (self.services.keys().cloned().collect(), Duration::ZERO);
        }
        if !self.services_left_to_read.is_empty() {
            while started.elapsed() < TABLE_READ_BUDGET_PER_TICK && !self.services_left_to_read.is_empty() {
                let services = self.take_services_of_next_query();
                let line_counts = self.read_tables(socket, &services);
                self.line_counts.extend(line_counts);
                for service in &services {
                    self.retry_overridden_clients(socket, service);
                }
            }
            self.time_spent_reading_tables += started.elapsed();
            let shortest_timeout =
                self.services.values().map(|(_, timeout)| *timeout).min().unwrap_or_default();
            self.next_table_read_at = Instant::now()
                + pause_after_reads(
                    self.time_spent_reading_tables,
                    self.line_counts.values().sum(),
                    shortest_timeout,
                );
        }
        if self
            .write_pending_entries(socket, servers)
            .is_err_and(|error| error.kind() == io::ErrorKind::TimedOut)
        {
            // The process may resume, and has then missed some entries.
            self.stick_table_store().mark_all_as_pending_writes();
        }
        self.stick_table_store().finish_writes();
    }

    /// Reads all stick tables of the running HAProxy process at `socket` now.
    pub fn read_all_tables(&self, socket: &Path) {
        for service in self.services.keys() {
            self.read_tables(socket, std::slice::from_ref(service));
        }
    }

    /// Renders the stick table of `service` as a HAProxy map from client address to server name. A
    /// new HAProxy process loads this map at startup. `servers` lists the servers of that process.
    pub fn render_client_to_server_map(&self, service: &str, servers: &HaproxyServers) -> String {
        let Some((id, _)) = self.services.get(service) else { return String::new() };
        let names = server_names_by_id(service, servers);
        let mut map = String::new();
        for (client, server) in self.stick_table_store().clients_with_server_ids(*id) {
            if let Some(name) = names.get(&server) {
                let _ = writeln!(map, "{} {name}", client.to_canonical());
            }
        }
        map
    }

    /// Returns the path of each service's client-to-server map in the running process.
    pub fn client_map_paths(&self) -> BTreeMap<String, String> {
        let tables = self.tables.iter();
        tables
            .filter_map(|(name, table)| Some((name.clone(), table.fallback_client_map_path.clone()?)))
            .collect()
    }

    /// Writes all sticky clients to HAProxy's client-to-server maps just before the process at
    /// `socket` is stopped. A stopping process empties its stick tables. It must still route its
    /// accepted connections, and the next request on each keep-alive connection.
    pub fn write_client_maps_before_stop(
        &self,
        socket: &Path,
        map_paths: &BTreeMap<String, String>,
        servers: &HaproxyServers,
    ) {
        let mut commands = Vec::new();
        for (service, map) in map_paths {
            let clients = self.render_client_to_server_map(service, servers);
            commands.extend(clients.lines().map(|client| format!("add map {map} {client}")));
        }
        // Ignore errors, because a HAProxy process that does not respond here cannot route requests
        // either.
        let _ = runtime_api::execute_ignoring_rejections(socket, commands);
    }

    /// Schedules all persistence entries to be written to a HAProxy process that has just started
    /// with `model`.
    pub fn queue_entries_for_new_process(
        &mut self,
        model: &HaproxyConfigModel,
        locations: &[BackendSectionFilePaths],
    ) {
        let pools = model.pools.iter().zip(locations).filter(|(pool, _)| pool.persistence.is_some());
        let table = |files: &BackendSectionFilePaths| HaproxyStickTableState {
            fallback_client_map_path: files.persistence_map.clone(),
            is_fully_populated: false,
            overridden_clients: BTreeMap::new(),
        };
        self.tables = pools.map(|(pool, files)| (pool.name.clone(), table(files))).collect();
        self.stick_table_store().mark_all_as_pending_writes();
    }

    fn stick_table_store(&self) -> &PersistenceStore {
        self.statistics.stick_table_store()
    }

    fn take_services_of_next_query(&mut self) -> Vec<String> {
        let mut services = Vec::new();
        let mut lines = 0;
        while services.len() < TABLES_PER_QUERY
            && lines < LINES_PER_QUERY
            && let Some(service) = self.services_left_to_read.pop()
        {
            lines += self.line_counts.get(&service).unwrap_or(&LINES_PER_QUERY);
            services.push(service);
        }
        services
    }

    /// Merges the stick tables of some services into the store. Returns the number of lines of each.
    fn read_tables(&self, socket: &Path, services: &[String]) -> BTreeMap<String, usize> {
        let mut line_counts = BTreeMap::new();
        // The second filter finds connections that were opened before the daemon wrote the client's entry.
        // They extend the entry's lifetime, but must not change its server.
        for (filter, is_own_choice) in
            [("data.conn_cnt gt 0", true), ("data.conn_cnt eq 0 data.conn_cur gt 0", false)]
        {
            let commands: Vec<String> = services
                .iter()
                .map(|service| format!("show table {} {filter}", table_name(service)))
                .collect();
            let read_at = Instant::now();
            let response = runtime_api::query(socket, &commands.join(";")).unwrap_or_default();
            for (service, text) in
                split_tables(&response).filter(|(service, _)| self.services.contains_key(*service))
            {
                self.merge_table(service, text, read_at, StickEntryOrigin::RunningProcess, is_own_choice);
                *line_counts.entry(service.to_owned()).or_default() += text.lines().count();
            }
        }
        for service in services {
            let Some((id, _)) = self.services.get(service) else { continue };
            let read_at = Instant::now();
            let command = format!("show table {} data.conn_cur gt 0", table_name(service));
            for text in self.statistics.query_replaced_processes(&command) {
                self.merge_table(service, &text, read_at, StickEntryOrigin::OtherProcess, false);
            }
            self.stick_table_store().expire(*id);
        }
        line_counts
    }

    fn merge_table(
        &self,
        service: &str,
        text: &str,
        read_at: Instant,
        origin: StickEntryOrigin,
        is_own_choice: bool,
    ) {
        let Some(&(id, timeout)) = self.services.get(service) else { return };
        let entries = text.lines().filter_map(|line| parse_entry(line, read_at, timeout));
        let entries = entries.map(|(client, mut entry)| {
            entry.active_until = entry.active_until.filter(|_| is_own_choice);
            (client, entry)
        });
        self.stick_table_store().merge(id, entries, origin);
    }

    /// Queues the entries that HAProxy has refused to replace for another attempt.
    fn retry_overridden_clients(&mut self, socket: &Path, service: &str) {
        let (Some((id, _)), Some(table)) = (self.services.get(service), self.tables.get_mut(service)) else {
            return;
        };
        let Some(map) = &table.fallback_client_map_path else { return };
        let store = self.statistics.stick_table_store();
        let expired = table.overridden_clients.extract_if(.., |client, _| !store.mark_as_moved(*id, *client));
        let commands = expired.map(|(client, _)| format!("del map {map} {}", client.to_canonical()));
        let _ = runtime_api::execute_ignoring_rejections(socket, commands.collect());
    }

    fn write_pending_entries(&mut self, socket: &Path, servers: &HaproxyServers) -> io::Result<()> {
        let mut remaining = MAX_WRITES_PER_TICK;
        for (service, table) in &mut self.tables {
            let Some((id, _)) = self.services.get(service) else { continue };
            let writes = self.statistics.stick_table_store().take_pending_writes(*id, remaining);
            remaining -= writes.len();
            let mut commands = Vec::new();
            for writes in writes.chunks(WRITES_PER_LINE) {
                for (write, is_refused) in writes.iter().zip(write_entries(socket, service, writes)?) {
                    commands.extend(table.override_commands(write, is_refused, service, servers));
                }
            }
            if remaining > 0 && !std::mem::replace(&mut table.is_fully_populated, true) {
                commands.extend(table.fallback_client_map_path.iter().map(|map| format!("clear map {map}")));
                // No server has the ID 0, so the next attempt adds these clients to the map again.
                table.overridden_clients.values_mut().for_each(|server| *server = 0);
            }
            runtime_api::execute_ignoring_rejections(socket, commands)?;
            if remaining == 0 {
                break;
            }
        }
        Ok(())
    }
}

/// Splits the response to several `show table` commands into the service and the text of each table.
fn split_tables(response: &str) -> impl Iterator<Item = (&str, &str)> {
    response.split("# table: ").filter_map(|table| table.strip_prefix(TABLE_NAME_PREFIX)?.split_once(','))
}

/// Returns the pause between two rounds of reads. It is never shorter than the reads themselves.
fn pause_after_reads(read_time: Duration, lines: usize, shortest_timeout: Duration) -> Duration {
    let longest =
        MAX_PAUSE_PER_LINE.mul_f64(lines as f64).min(shortest_timeout / READS_PER_PERSISTENCE_TIMEOUT);
    (read_time * PAUSE_TO_READ_TIME_RATIO).min(longest).max(read_time).max(SYNC_INTERVAL)
}

impl HaproxyStickTableState {
    /// Returns the commands that add, change or remove a client's override after `write`.
    fn override_commands(
        &mut self,
        write: &PendingStickTableWrite,
        is_refused: bool,
        service: &str,
        servers: &HaproxyServers,
    ) -> Vec<String> {
        let wanted = is_refused.then_some(write.server_id);
        let is_unchanged =
            !write.has_server_changed || self.overridden_clients.get(&write.client).copied() == wanted;
        let Some(map) = self.fallback_client_map_path.as_ref().filter(|_| !is_unchanged) else {
            return Vec::new();
        };
        let client = write.client.to_canonical();
        let mut commands = vec![format!("del map {map} {client}")];
        self.overridden_clients.remove(&write.client);
        if let Some(id) = wanted {
            let name = server_names_by_id(service, servers).remove(&id);
            commands.extend(name.map(|name| format!("add map {map} {client} {name}")));
            self.overridden_clients.insert(write.client, name.map_or(0, |_| id));
        }
        commands
    }
}

fn server_names_by_id<'a>(service: &str, servers: &'a HaproxyServers) -> BTreeMap<u32, &'a String> {
    let own = servers.range((service.to_owned(), String::new())..).take_while(|((of, _), _)| of == service);
    own.filter_map(|((_, name), server)| Some((server.hash_ring_id?, name))).collect()
}

/// Writes entries to the stick table of `service`. Returns for each whether HAProxy refused to
/// remove the client's previous entry, which it does while a connection uses that entry.
fn write_entries(socket: &Path, service: &str, writes: &[PendingStickTableWrite]) -> io::Result<Vec<bool>> {
    let (table, mut commands) = (table_name(service), Vec::new());
    for PendingStickTableWrite { client, server_id, has_server_changed } in writes {
        if *has_server_changed {
            // Remove the old stick table entry first. HAProxy prefers an entry's server name to its
            // server ID, and the runtime API cannot change that name.
            commands.push(format!("clear table {table} key {client}"));
        }
        commands.push(format!("set table {table} key {client} data.server_id {server_id} data.conn_cnt 0"));
    }
    let response = runtime_api::query(socket, &commands.join(";"))?;
    // An empty line ends the output of each command, and a successful command prints nothing else.
    let mut lines = response.lines();
    let mut has_next_command_failed = || lines.by_ref().take_while(|line| !line.is_empty()).count() > 0;
    let is_refused = |write: &PendingStickTableWrite| {
        let is_refused = write.has_server_changed && has_next_command_failed();
        has_next_command_failed();
        is_refused
    };
    Ok(writes.iter().map(is_refused).collect())
}

/// Fetches and merges the persistence entries that `node` has changed since `position`. After an
/// error, the next call continues from the position that was reached.
async fn pull_peer_changes(
    cluster: ClusterHandle,
    node: NodeId,
    store: Arc<PersistenceStore>,
    position: Arc<Mutex<PersistenceQuery>>,
) {
    loop {
        let query = *lock(&position);
        let (request, requested_at) = (NodeQuery { query: Some(Query::Persistence(query)) }, Instant::now());
        let Ok(response) = cluster.query_node(node, request.encode_to_vec().into()).await else { return };
        let Ok(NodeAnswer { answer: Some(Answer::Persistence(answer)) }) = NodeAnswer::decode(response)
        else {
            return;
        };
        store.merge_response(&answer, requested_at);
        *lock(&position) = PersistenceQuery { session: answer.session, sequence: answer.sequence };
        if answer.entries.len() < MAX_ENTRIES_PER_RESPONSE {
            return;
        }
    }
}

/// Parses a line of `show table` (HAProxy's management guide, section 9.3). Returns `None` for
/// other lines, and for a client that has no server yet.
fn parse_entry(line: &str, read_at: Instant, timeout: Duration) -> Option<(Ipv6Addr, StickyClientEntry)> {
    let word = |name: &str| line.split(' ').find_map(|word| word.strip_prefix(name));
    let number = |name: &str| word(name)?.parse::<u32>().ok();
    let server = number("server_id=").filter(|server| *server > 0)?;
    let remaining = Duration::from_millis(number("exp=")?.into());
    let active_until = (!remaining.is_zero()).then(|| read_at + remaining);
    let expires_at = read_at + if number("conn_cur=")? > 0 { timeout } else { remaining };
    Some((word("key=")?.parse().ok()?, StickyClientEntry { server_id: server, active_until, expires_at }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entry_with_an_open_connection_has_the_full_timeout() {
        let (now, timeout) = (Instant::now(), Duration::from_secs(60));
        let parse = |fields: &str| {
            parse_entry(&format!("0x7f: key=::ffff:192.0.2.5 use=0 {fields} server_key=a"), now, timeout)
        };
        let (client, soon) = ("::ffff:192.0.2.5".parse().unwrap(), now + Duration::from_millis(1800));
        let idle = StickyClientEntry { server_id: 9, active_until: Some(soon), expires_at: soon };
        assert_eq!(parse("exp=1800 server_id=9 conn_cnt=2 conn_cur=0"), Some((client, idle)));
        let open = StickyClientEntry { server_id: 9, active_until: None, expires_at: now + timeout };
        assert_eq!(parse("exp=0 server_id=9 conn_cnt=2 conn_cur=1"), Some((client, open)));
        assert_eq!(parse("exp=1800 server_id=0 conn_cnt=1 conn_cur=1"), None);
        assert_eq!(parse_entry("# table: persistence:a, type: ipv6, size:100, used:3", now, timeout), None);
    }

    #[test]
    fn busy_machine_does_not_delay_the_next_read_of_small_tables() {
        let read_time = Duration::from_millis(600);
        assert_eq!(pause_after_reads(read_time, 1000, Duration::from_secs(1800)), read_time);
    }

    #[test]
    fn missing_table_does_not_shift_the_entries_of_the_others() {
        let response =
            "No such table\n\n# table: persistence:b, used:1\nkey=1\n\n# table: persistence:c, used:0\n";
        assert_eq!(Vec::from_iter(split_tables(response)), [("b", " used:1\nkey=1\n\n"), ("c", " used:0\n")]);
    }

    #[test]
    fn slow_reads_do_not_let_short_lived_entries_expire() {
        let pause = |read_ms, timeout_s| {
            pause_after_reads(Duration::from_millis(read_ms), 100_000, Duration::from_secs(timeout_s))
                .as_millis()
        };
        assert_eq!(
            [pause(1, 16), pause(1500, 16), pause(1500, 1800), pause(1500, 1)],
            [250, 2000, 15_000, 1500]
        );
    }
}
