//! Moves windows between the [`WindowStore`], HAProxy and the other balancers. The supervisor thread calls this
//! module on every tick.
//!
//! HAProxy 2.6 cannot write the arrays of a stick table through its runtime API. A process therefore gets the windows
//! of other processes in a map, and continues one at its client's next request. A new process loads that map before
//! it accepts a connection.

use std::collections::BTreeMap;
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
/// The pause after reading the tables or writing the map is this factor longer than the work. This bounds the CPU
/// time for large tables.
const PAUSE_TO_WORK_RATIO: u32 = 20;
/// The longest such pause. On a busy machine, the work mostly waits for the CPU.
const MAX_PAUSE: Duration = Duration::from_secs(10);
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
    }

    /// Reads the tables of the running process at `socket`, and updates its map, when each is due.
    pub fn sync_with_process(&mut self, socket: &Path) {
        let Some(map_path) = &self.map_path else { return };
        let started_at = Instant::now();
        if started_at >= self.next_write_at && self.is_map_outdated.swap(false, Ordering::Relaxed) {
            if runtime_api::replace_map(socket, map_path, &self.render_map()).is_err() {
                self.is_map_outdated.store(true, Ordering::Relaxed);
            }
            self.next_write_at = end_of_pause(started_at);
        } else if started_at >= self.next_read_at {
            self.read_tables(socket);
            self.next_read_at = end_of_pause(started_at);
        }
    }

    /// Reads the tables of the running process at `socket` now.
    pub fn read_tables(&self, socket: &Path) {
        let commands: Vec<String> = self.tables.keys().map(|table| format!("show table {table}")).collect();
        for some in commands.chunks(TABLES_PER_QUERY) {
            let Ok(response) = runtime_api::query(socket, &some.join(";")) else { return };
            let (now, unix_ms) = (Instant::now(), unix_time_ms());
            let mut windows: Vec<(WindowKey, Window)> = Vec::new();
            for (table, lines) in response.split("# table: ").filter_map(|text| text.split_once(',')) {
                let Some(limits) = self.tables.get(table) else { continue };
                windows.extend(lines.lines().flat_map(|line| parse_entry(line, limits, now, unix_ms)));
            }
            self.store.merge(windows, now);
        }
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

fn end_of_pause(work_started_at: Instant) -> Instant {
    Instant::now() + (work_started_at.elapsed() * PAUSE_TO_WORK_RATIO).clamp(SYNC_INTERVAL, MAX_PAUSE)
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
