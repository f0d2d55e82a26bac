//! Limits the old HAProxy processes that keep their connections after reloads.
//!
//! One long connection keeps a whole process alive. The limit follows the memory that the processes
//! use, so that connections are closed only to protect the machine.

use komainu_system::load::{private_memory_bytes, total_memory_bytes};
use komainu_system::lock;

use super::ProxyStatistics;

/// This many old processes are always allowed.
const MIN_OLD_PROCESSES: u64 = 16;
/// The most old processes. Each one costs the daemon a thread and five queries a second.
const MAX_OLD_PROCESSES: u64 = 128;
/// Between these limits, the old processes may use one part in this many of the machine's memory.
const MEMORY_SHARE_DIVISOR: u64 = 4;

impl ProxyStatistics {
    /// Returns the number of old processes that still have connections, and their limit.
    pub fn old_processes_and_limit(&self) -> (u64, u64) {
        let pids: Vec<u32> = lock(&self.replaced_processes).iter().map(|process| process.pid).collect();
        let count = pids.len() as u64;
        if count == 0 {
            return (0, MAX_OLD_PROCESSES);
        }
        let used: u64 = pids.into_iter().map(private_memory_bytes).sum();
        (count, process_limit(used / count, total_memory_bytes()))
    }

    /// Returns the ID and the connections of the process that must be killed, if there are too many.
    pub(in crate::proxy) fn surplus_old_process(&self) -> Option<(u32, u32)> {
        let (count, limit) = self.old_processes_and_limit();
        let processes = lock(&self.replaced_processes);
        let polled = processes.iter().filter_map(|process| Some((process.pid, process.connections?)));
        polled.min_by_key(|(_, connections)| *connections).filter(|_| count > limit)
    }
}

fn process_limit(bytes_per_process: u64, machine_bytes: u64) -> u64 {
    let affordable = (machine_bytes / MEMORY_SHARE_DIVISOR).checked_div(bytes_per_process);
    affordable.unwrap_or(MAX_OLD_PROCESSES).clamp(MIN_OLD_PROCESSES, MAX_OLD_PROCESSES)
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixStream;

    use super::*;
    use crate::proxy::runtime_api::RuntimeApiSession;
    use crate::proxy::statistics::ReplacedProcess;

    #[test]
    fn limit_follows_the_size_of_the_processes() {
        let limit = |mebibytes: u64| process_limit(mebibytes << 20, 4 << 30);
        assert_eq!([0, 4, 20, 500].map(limit), [128, 128, 51, 16]);
    }

    #[test]
    fn process_with_the_fewest_connections_is_killed_only_beyond_the_limit() {
        let statistics = ProxyStatistics::default();
        // Linux has no process IDs this high, so these processes use no memory.
        let first_pid = 1 << 30;
        for number in 0..=MAX_OLD_PROCESSES as u32 {
            assert_eq!(statistics.surplus_old_process(), None);
            lock(&statistics.replaced_processes).push(ReplacedProcess {
                pid: first_pid + number,
                runtime_api_session: RuntimeApiSession::new(UnixStream::pair().unwrap().0),
                connections: (number < 100).then_some(if number == 7 { 1 } else { 40 }),
                last_statistics: Vec::new(),
                sessions_to_close: Vec::new(),
            });
        }
        assert_eq!(statistics.surplus_old_process(), Some((first_pid + 7, 1)));
    }
}
