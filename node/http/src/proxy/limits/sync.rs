//! Moves windows between the [`WindowStore`], HAProxy and the other balancers. The supervisor thread calls this
//! module on every tick.
//!
//! HAProxy 2.6 cannot write the arrays of a stick table through its runtime API. A process therefore gets the windows
//! of other processes in a map, and continues one at its client's next request. A new process loads that map before
//! it accepts a connection. If a process has a window of its own with fewer requests, its entry is removed, so that
//! it continues the fuller window too. That happens when a group returns, or moves faster than the counts.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use komainu_cluster::ClusterHandle;
use komainu_proto::cluster::node_answer::Answer;
use komainu_proto::cluster::node_query::Query;
use komainu_proto::cluster::{NodeAnswer, NodeQuery};
use komainu_proto::domain::NodeId;
use komainu_state::State;
use komainu_state::time::unix_time_ms;
use prost::Message;
use tokio::runtime::Handle;
use tokio::task::JoinHandle;

use super::rules::table_name;
use super::store::{Window, WindowKey, WindowStore};
use super::window::{WindowLimit, client_of, window_limits};
use crate::proxy::model::HaproxyConfigModel;
use crate::proxy::runtime_api;

/// The shortest interval between two reads of the tables, and between two queries to another balancer.
const SYNC_INTERVAL: Duration = Duration::from_millis(500);
/// The pause after reading the tables or writing the map, for each line. It is many times longer than the work, which
/// bounds the CPU time for large tables. The duration of the work is no measure, because it grows on a busy machine.
const PAUSE_PER_LINE: Duration = Duration::from_micros(150);
/// The longest such pause, which also follows a failure.
const MAX_PAUSE: Duration = Duration::from_secs(10);
/// A window of another process replaces the own one only if it lasts at least this much longer.
const MIN_TIME_LEFT_TO_REPLACE: Duration = Duration::from_secs(1);
/// The most entries that are removed after one read of the tables.
const MAX_REMOVED_ENTRIES: usize = 1024;
/// The number of tables that are read with one line of commands.
const TABLES_PER_QUERY: usize = 32;

/// The state of the exchange.
pub struct WindowSync {
    store: Arc<WindowStore>,
    /// The limits in each table of the running process.
    tables: BTreeMap<String, Vec<WindowLimit>>,
    /// The path of the map in the running process, if it has one.
    map_path: Option<String>,
    /// Whether the store has windows of other processes that the map lacks.
    is_map_outdated: Arc<AtomicBool>,
    next_read_at: Instant,
    next_write_at: Instant,
    next_pull_at: Instant,
    /// The latest merged version of each other balancer, and the query that is in progress.
    peers: BTreeMap<NodeId, (Arc<AtomicU64>, Option<JoinHandle<()>>)>,
}

/// The result of reading all tables of a process.
#[derive(Default)]
struct Reading {
    line_count: usize,
    /// The commands that remove the entries which lag behind another process.
    removals: Vec<String>,
}

impl WindowSync {
    /// Creates the state for a proxy without services.
    pub fn new(store: Arc<WindowStore>) -> WindowSync {
        WindowSync {
            store,
            tables: BTreeMap::new(),
            map_path: None,
            is_map_outdated: Arc::default(),
            next_read_at: Instant::now(),
            next_write_at: Instant::now(),
            next_pull_at: Instant::now(),
            peers: BTreeMap::new(),
        }
    }

    /// Returns the map for a new process.
    pub fn render_map(&self) -> String {
        self.store.render_map(Instant::now(), unix_time_ms())
    }

    /// Follows a process that has just started with `model`.
    pub fn follow_new_process(&mut self, model: &HaproxyConfigModel, map_path: Option<String>) {
        let tables = model
            .pools
            .iter()
            .map(|pool| (table_name(&pool.name), window_limits(&pool.name, &pool.proxy_settings)));
        self.tables = tables.filter(|(_, limits)| !limits.is_empty()).collect();
        self.map_path = map_path;
        // The previous process has served clients while the new one started.
        self.is_map_outdated.store(true, Ordering::Relaxed);
        self.next_write_at = Instant::now();
        self.next_read_at = Instant::now();
    }

    /// Reads the tables of the running process at `socket`, and updates its map, when each is due.
    pub fn sync_with_process(&mut self, socket: &Path) {
        if self.map_path.is_none() {
            return;
        }
        let now: Instant = Instant::now();
        if now >= self.next_write_at && self.is_map_outdated.load(Ordering::Relaxed) {
            self.write_map(socket);
        } else if now >= self.next_read_at {
            let reading: Option<Reading> = self.merge_tables(socket).ok();
            self.next_read_at = end_of_pause(reading.as_ref().map(|reading| reading.line_count));
            let removals: Vec<String> = reading.map(|reading| reading.removals).unwrap_or_default();
            // The map must have every window of an entry before that entry is removed.
            if !removals.is_empty() && self.write_map(socket) {
                // HAProxy keeps an entry that a request is using. The next read finds it again.
                let _ = runtime_api::execute_ignoring_rejections(socket, removals);
            }
        }
    }

    /// Replaces the map of the running process at `socket`, and returns whether that has succeeded.
    fn write_map(&mut self, socket: &Path) -> bool {
        let Some(map_path) = &self.map_path else { return false };
        self.is_map_outdated.store(false, Ordering::Relaxed);
        let map: String = self.render_map();
        let is_written: bool = runtime_api::replace_map(socket, map_path, &map).is_ok();
        self.is_map_outdated.fetch_or(!is_written, Ordering::Relaxed);
        self.next_write_at = end_of_pause(is_written.then(|| map.lines().count()));
        is_written
    }

    /// Reads the tables of the running process at `socket` now.
    pub fn read_tables(&self, socket: &Path) {
        let _ = self.merge_tables(socket);
    }

    fn merge_tables(&self, socket: &Path) -> io::Result<Reading> {
        let mut reading: Reading = Reading::default();
        let commands: Vec<String> = self.tables.keys().map(|table| format!("show table {table}")).collect();
        for some in commands.chunks(TABLES_PER_QUERY) {
            let response: String = runtime_api::query(socket, &some.join(";"))?;
            reading.line_count += response.lines().count();
            let (now, unix_ms) = (Instant::now(), unix_time_ms());
            let mut windows: Vec<(WindowKey, Window)> = Vec::new();
            for (table, lines) in response.split("# table: ").filter_map(|text| text.split_once(',')) {
                let Some(limits) = self.tables.get(table) else { continue };
                let own: Vec<(WindowKey, Window)> =
                    lines.lines().flat_map(|line| parse_entry(line, limits, now, unix_ms)).collect();
                let behind = self.store.clients_ahead_of(&own, now + MIN_TIME_LEFT_TO_REPLACE);
                reading.removals.extend(behind.into_iter().map(|client| removal_command(table, client)));
                windows.extend(own);
            }
            self.store.merge(windows, now);
        }
        reading.removals.truncate(MAX_REMOVED_ENTRIES);
        Ok(reading)
    }

    /// Requests the windows of each other balancer whose proxy is up.
    pub fn pull_from_peers(&mut self, state: &State, own: NodeId, cluster: &ClusterHandle, runtime: &Handle) {
        if self.tables.is_empty() || Instant::now() < self.next_pull_at {
            return;
        }
        self.next_pull_at = Instant::now() + SYNC_INTERVAL;
        self.peers.retain(|node, _| state.proxies.contains(node));
        for node in state.proxies.iter().copied().filter(|node| *node != own) {
            let (version, task) = self.peers.entry(node).or_default();
            if task.as_ref().is_none_or(JoinHandle::is_finished) {
                let is_map_outdated: Arc<AtomicBool> = self.is_map_outdated.clone();
                let pull =
                    pull_windows(cluster.clone(), node, self.store.clone(), version.clone(), is_map_outdated);
                *task = Some(runtime.spawn(pull));
            }
        }
    }
}

/// Returns the end of the pause after work on a number of lines, or after a failure.
fn end_of_pause(line_count: Option<usize>) -> Instant {
    let pause: Duration = line_count.map_or(MAX_PAUSE, |count| PAUSE_PER_LINE * count as u32);
    Instant::now() + pause.clamp(SYNC_INTERVAL, MAX_PAUSE)
}

fn removal_command(table: &str, client: IpAddr) -> String {
    match client {
        IpAddr::V4(address) => format!("clear table {table} key {}", address.to_ipv6_mapped()),
        IpAddr::V6(address) => format!("clear table {table} key {address}"),
    }
}

async fn pull_windows(
    cluster: ClusterHandle,
    node: NodeId,
    store: Arc<WindowStore>,
    version: Arc<AtomicU64>,
    is_map_outdated: Arc<AtomicBool>,
) {
    let request = NodeQuery { query: Some(Query::LimitWindows(version.load(Ordering::Relaxed))) };
    let requested_at = Instant::now();
    let Ok(response) = cluster.query_node(node, request.encode_to_vec().into()).await else { return };
    // An earlier release rejects the query.
    let Ok(NodeAnswer { answer: Some(Answer::LimitWindows(answer)) }) = NodeAnswer::decode(response) else {
        return;
    };
    version.store(answer.version, Ordering::Relaxed);
    if !answer.windows.is_empty() && store.merge_shared(&answer, requested_at, Instant::now()) {
        is_map_outdated.store(true, Ordering::Relaxed);
    }
}

/// Returns the open windows in a line of `show table`. `unix_ms` is the time `now`.
fn parse_entry(line: &str, limits: &[WindowLimit], now: Instant, unix_ms: u64) -> Vec<(WindowKey, Window)> {
    let fields: Vec<(&str, &str)> = line.split(' ').filter_map(|word| word.split_once('=')).collect();
    let element = |array: &str, index: usize| -> Option<u32> {
        let is_wanted = |name: &str| name.strip_prefix(array).is_some_and(|rest| rest.parse() == Ok(index));
        fields.iter().find(|(name, _)| is_wanted(name))?.1.parse().ok()
    };
    let client: Option<IpAddr> = fields.first().and_then(|(_, key)| key.parse().ok());
    let window = |limit: &WindowLimit| {
        let end: u32 = element("gpt", limit.end_tag()).filter(|end| *end != 0)?;
        let left_ms: u32 =
            Some(end.wrapping_sub(unix_ms as u32)).filter(|left| *left <= limit.max_left_ms())?;
        let count: u32 = element("gpc", limit.counter())?.wrapping_sub(element("gpt", limit.base_tag())?);
        let ends_at: Instant = now + Duration::from_millis(left_ms.into());
        Some(((limit.id, client_of(client?)), Window { ends_at, count, allowed: limit.allowed }))
    };
    limits.iter().filter_map(window).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entry_has_a_window_for_each_limit_that_is_open() {
        let limits = [0, 1, 2].map(|position| WindowLimit {
            id: position as u64,
            position,
            allowed: 10,
            window_ms: 60_000,
        });
        let line = "0x7f: key=::ffff:192.0.2.7 use=0 exp=59996 shard=0 conn_cur=0 gpt0=500 gpt1=4294967294 gpt2=0 gpt3=0 \
                    gpt4=4294966000 gpt5=0 gpc0=9 gpc1=1 gpc2=0 gpc3=8 gpc0_rate(1000)=1";
        let now = Instant::now();
        // The lower 32 bits of the clock wrap around within the first window, which has inherited two requests.
        let windows = parse_entry(line, &limits, now, (7 << 32) - 500);
        let expected = Window { ends_at: now + Duration::from_secs(1), count: 3, allowed: 10 };
        assert_eq!(windows, [((0, IpAddr::from([192, 0, 2, 7])), expected)]);
        assert_eq!(parse_entry(" type: ipv6, size:65536, used:1", &limits, now, 0), []);
    }
}
