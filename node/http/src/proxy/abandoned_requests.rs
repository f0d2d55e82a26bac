//! Implements `drop_abandoned`, which takes a request out of the queue when its client has left.
//!
//! A client that leaves sends the same FIN as one that only closes its sending side, and HAProxy's `abortonclose`
//! aborts both, also on the backend. Without that option, HAProxy does not read an HTTP/1 connection while its request
//! waits. The daemon therefore asks the kernel when each connection was closed, and writes these times into a stick
//! table. The filter in `script.lua` drops a queued request if its connection was closed well after the request.
//!
//! If a request ends just after HAProxy has assigned it a free slot, HAProxy does not reassign the slot. The queue then
//! stalls until another request completes. The filter avoids this race, and the daemon restarts the queues regularly.

use std::collections::{HashMap, HashSet};
use std::fmt::Write as _;
use std::net::SocketAddr;
use std::path::Path;
use std::time::{Duration, Instant};

use komainu_state::time::unix_time_ms;
use komainu_system::tcp_sockets::traffic::{self, SocketActivity};

use super::model::{HaproxyConfigModel, Pool};
use super::runtime_api;
use super::servers::HaproxyServers;

/// The table from a client's address and port to the lower 32 bits of the Unix time in ms at which it has closed.
const TABLE: &str = "closed-connections";
/// The most connections in [`TABLE`], which exceeds HAProxy's limit of connections.
const MAX_CLOSED_CONNECTIONS: u32 = 65_536;
/// A client that closes within this time after its request only half-closes. It covers one lost FIN.
const HALF_CLOSE_TIME: Duration = Duration::from_millis(500);
/// The filter stores the Unix time in seconds here while a request is queued.
const QUEUE_VARIABLE: &str = "proc.last_queued";
/// The queue counts as empty when the variable is this old. The filter runs at least once per second.
const QUEUE_MEMORY_S: u64 = 3;
/// The filter cannot cancel its timer, so it sets it to nearly the longest time that HAProxy accepts. HAProxy 3 would
/// hang if the timer expired.
const FILTER_TIMER: Duration = Duration::from_secs((24 * 24 + 12) * 3600);
/// A request that lasts this long is closed, so that it cannot outlast [`FILTER_TIMER`].
pub(super) const MAX_REQUEST_AGE: Duration = Duration::from_secs(24 * 24 * 3600);
/// The interval of the checks for a queue.
const IDLE_INTERVAL: Duration = Duration::from_millis(150);
/// The pause after listing the connections is this factor longer than the work, but at most [`MAX_PAUSE`].
const PAUSE_TO_WORK_RATIO: u32 = 5;
const MAX_PAUSE: Duration = Duration::from_secs(1);
/// The interval at which free slots are offered to the queues again.
const QUEUE_RESTART_INTERVAL: Duration = Duration::from_secs(1);
/// The pause after the kernel has refused to list the connections.
const PAUSE_AFTER_ERROR: Duration = Duration::from_secs(60);

/// Returns whether any service has `drop_abandoned`.
pub(super) fn is_enabled(model: &HaproxyConfigModel) -> bool {
    model.pools.iter().any(|pool| pool.proxy_settings.drop_abandoned)
}

/// Writes the section with the table.
pub(super) fn render_table(out: &mut String, model: &HaproxyConfigModel) {
    if is_enabled(model) {
        let _ = writeln!(
            out,
            "backend {TABLE}\n  stick-table type string len 48 size {MAX_CLOSED_CONNECTIONS} expire 10s store gpt0"
        );
    }
}

/// Writes the lines of a `backend` section. They must follow all rules that can wait.
pub(super) fn render_filter(out: &mut String, pool: &Pool) {
    if !pool.proxy_settings.drop_abandoned {
        return;
    }
    let _ = write!(
        out,
        "  http-request set-var(txn.admitted_ms) date(0,ms)\n  filter lua.queue {TABLE} {QUEUE_VARIABLE} {} {}\n",
        HALF_CLOSE_TIME.as_millis(),
        FILTER_TIMER.as_millis()
    );
    // HAProxy adds the filter for compression by itself only if there is no other.
    if out.rsplit("\nbackend ").next().is_some_and(|section| section.contains("\n  compression ")) {
        *out += "  filter compression\n";
    }
}

/// Reports closed connections to the running process while it has a queue.
#[derive(Debug, Default)]
pub(super) struct ClosedConnections {
    next_check_at: Option<Instant>,
    queues_restarted_at: Option<Instant>,
    /// The connections that have been reported, and that the proxy has not closed yet.
    reported: HashSet<SocketAddr>,
    /// The open connections that were waiting silently, each with whether the latest list lacked it.
    waiting: HashMap<SocketAddr, bool>,
}

impl ClosedConnections {
    /// Updates the table of the process at `socket`, which listens on `listeners`, if that is due.
    pub(super) fn report(
        &mut self,
        socket: &Path,
        listeners: &[SocketAddr],
        model: &HaproxyConfigModel,
        servers: &HaproxyServers,
    ) {
        let started_at = Instant::now();
        if self.next_check_at.is_some_and(|at| started_at < at) {
            return;
        }
        if !has_queue(socket) {
            *self = ClosedConnections { next_check_at: Some(started_at + IDLE_INTERVAL), ..Self::default() };
            return;
        }
        let mut connections: Vec<SocketActivity> = match traffic::list_activity() {
            Ok(connections) => connections,
            Err(error) => {
                tracing::warn!(
                    "failed to list the TCP connections, so drop_abandoned works only for HTTP/2: {error}"
                );
                self.next_check_at = Some(started_at + PAUSE_AFTER_ERROR);
                return;
            }
        };
        let now_ms: u64 = unix_time_ms();
        connections.retain(|connection| listeners.contains(&connection.local));
        let command = |(peer, age): (SocketAddr, Duration)| {
            let closed_ms = now_ms.saturating_sub(age.as_millis() as u64) as u32;
            format!("set table {TABLE} key {}:{} data.gpt0 {closed_ms}", peer.ip(), peer.port())
        };
        let mut commands: Vec<String> =
            self.take_newly_closed(&connections).into_iter().map(command).collect();
        if self.queues_restarted_at.is_none_or(|at| at.elapsed() >= QUEUE_RESTART_INTERVAL) {
            self.queues_restarted_at = Some(started_at);
            commands.extend(queue_restart_commands(model, servers));
        }
        // The ping deals with a process that stalls.
        let _ = runtime_api::execute_ignoring_rejections(socket, commands);
        self.next_check_at = Some(Instant::now() + MAX_PAUSE.min(started_at.elapsed() * PAUSE_TO_WORK_RATIO));
    }

    /// Returns each connection that its client has closed or reset since the previous call, with the time since then.
    fn take_newly_closed(&mut self, connections: &[SocketActivity]) -> Vec<(SocketAddr, Duration)> {
        let mut newly_closed: Vec<(SocketAddr, Duration)> = Vec::new();
        let reported: HashSet<SocketAddr> = std::mem::take(&mut self.reported);
        let mut vanished: HashMap<SocketAddr, bool> = std::mem::take(&mut self.waiting);
        for connection in connections {
            vanished.remove(&connection.peer);
            if connection.is_closed_by_peer {
                self.reported.insert(connection.peer);
                if !reported.contains(&connection.peer) {
                    newly_closed.push((connection.peer, connection.since_last_segment));
                }
            } else if connection.since_last_data >= HALF_CLOSE_TIME {
                self.waiting.insert(connection.peer, false);
            }
        }
        // A reset removes a connection from the list, but the kernel may also skip one while others come and go.
        for (peer, was_missing) in vanished {
            match was_missing {
                true => newly_closed.push((peer, Duration::ZERO)),
                false => _ = self.waiting.insert(peer, true),
            }
        }
        newly_closed
    }
}

/// Returns commands that set each backend's limit to its current value, which makes HAProxy fill the free slots.
fn queue_restart_commands(model: &HaproxyConfigModel, servers: &HaproxyServers) -> Vec<String> {
    let dropping_pools = model.pools.iter().filter(|pool| pool.proxy_settings.drop_abandoned);
    let limits: HashMap<&str, u32> = dropping_pools
        .filter_map(|pool| Some((pool.name.as_str(), pool.proxy_settings.max_connections?)))
        .collect();
    let command = |(service, backend): &(String, String)| {
        let limit: u32 = *limits.get(service.as_str())?;
        Some(format!("set maxconn server service:{service}/{backend} {limit}"))
    };
    servers.keys().filter_map(command).collect()
}

fn has_queue(socket: &Path) -> bool {
    let response: String =
        runtime_api::query(socket, &format!("get var {QUEUE_VARIABLE}")).unwrap_or_default();
    let queued_at_s: Option<u64> = response.split(['<', '>']).nth(1).and_then(|value| value.parse().ok());
    queued_at_s.is_some_and(|at| at.abs_diff(unix_time_ms() / 1000) <= QUEUE_MEMORY_S)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn connection(port: u16, is_closed_by_peer: bool, silence: Duration) -> SocketActivity {
        SocketActivity {
            local: ([240, 0, 0, 1], 80).into(),
            peer: ([192, 0, 2, 7], port).into(),
            is_closed_by_peer,
            since_last_data: silence,
            since_last_segment: silence,
        }
    }

    #[test]
    fn later_acknowledgement_does_not_move_the_time_of_a_close() {
        let mut known = ClosedConnections::default();
        let closed: SocketActivity = connection(1, true, SECOND);
        assert_eq!(known.take_newly_closed(&[closed]), [(closed.peer, SECOND)]);
        assert_eq!(known.take_newly_closed(&[connection(1, true, Duration::ZERO)]), []);
    }

    #[test]
    fn waiting_connection_is_reset_once_two_lists_lack_it() {
        let mut known = ClosedConnections::default();
        let (reset, skipped) = (connection(1, false, SECOND), connection(2, false, SECOND));
        assert_eq!(known.take_newly_closed(&[reset, skipped, connection(3, false, Duration::ZERO)]), []);
        assert_eq!(known.take_newly_closed(&[]), []);
        assert_eq!(known.take_newly_closed(&[skipped]), [(reset.peer, Duration::ZERO)]);
        assert_eq!(known.take_newly_closed(&[]), []);
    }
}
