//! Reads the machine's resources and their usage from `/proc`.

use std::collections::BTreeMap;
use std::fs;
use std::time::{Duration, Instant};

use komainu_proto::admin::{NodeMachine, NodeTraffic};

/// The time between the two counter samples from which the current traffic rate is computed.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(250);

/// Returns CPU and memory information. Values that cannot be read are 0 or empty.
pub fn read_machine_info() -> NodeMachine {
    let text = |path: &str| fs::read_to_string(path).unwrap_or_default();
    let first = |path: &str| text(path).split_whitespace().next().and_then(|word| word.parse::<f64>().ok());
    let (memory, own) = (text("/proc/meminfo"), text("/proc/self/status"));
    NodeMachine {
        processors: std::thread::available_parallelism()
            .map_or(0, |n| u32::try_from(n.get()).unwrap_or(u32::MAX)),
        load: first("/proc/loadavg").unwrap_or(0.0),
        memory_bytes: parse_meminfo_bytes(&memory, "MemTotal:"),
        memory_available_bytes: parse_meminfo_bytes(&memory, "MemAvailable:"),
        daemon_memory_bytes: parse_meminfo_bytes(&own, "VmRSS:"),
        kernel: format!("Linux {}", text("/proc/sys/kernel/osrelease").trim()),
        uptime_ms: (first("/proc/uptime").unwrap_or(0.0) * 1000.0) as u64,
    }
}

/// Returns the size of the machine's memory, or 0 if it cannot be read.
pub fn total_memory_bytes() -> u64 {
    parse_meminfo_bytes(&fs::read_to_string("/proc/meminfo").unwrap_or_default(), "MemTotal:")
}

/// Returns the resident memory of a process without its mapped files, or 0 if it cannot be read.
pub fn private_memory_bytes(pid: u32) -> u64 {
    parse_meminfo_bytes(&fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default(), "RssAnon:")
}

/// Parses a line such as `MemTotal:  2033252 kB` and returns the value in bytes.
fn parse_meminfo_bytes(text: &str, name: &str) -> u64 {
    let line = text.lines().find_map(|line| line.strip_prefix(name));
    line.and_then(|line| line.split_whitespace().next()?.parse::<u64>().ok()).unwrap_or(0) * 1024
}

/// Returns the traffic of `interfaces`, given as pairs of interface and network name. Blocks for
/// [`SAMPLE_INTERVAL`] to measure the rates. Interfaces that no longer exist are omitted.
pub fn measure_traffic(interfaces: &[(String, String)]) -> Vec<NodeTraffic> {
    if interfaces.is_empty() {
        return Vec::new();
    }
    let sample = || {
        (parse_proc_net_dev(&fs::read_to_string("/proc/self/net/dev").unwrap_or_default()), Instant::now())
    };
    let (before, at) = sample();
    std::thread::sleep(SAMPLE_INTERVAL);
    let (now, then) = sample();
    let ms = u64::try_from((then - at).as_millis()).unwrap_or(0).max(1);
    let traffic = |(interface, network): &(String, String)| {
        let (before, now) = (before.get(interface)?, now.get(interface)?);
        let rate = |at: usize| now[at].saturating_sub(before[at]).saturating_mul(8000) / ms;
        Some(NodeTraffic {
            interface: interface.clone(),
            network: network.clone(),
            received_bytes: now[FIRST_RX_COLUMN],
            sent_bytes: now[FIRST_TX_COLUMN],
            received_bits_per_second: rate(FIRST_RX_COLUMN),
            sent_bits_per_second: rate(FIRST_TX_COLUMN),
            errors: now[FIRST_RX_COLUMN + 2] + now[FIRST_TX_COLUMN + 2],
            dropped: now[FIRST_RX_COLUMN + 3] + now[FIRST_TX_COLUMN + 3],
        })
    };
    interfaces.iter().filter_map(traffic).collect()
}

/// The indexes of the first receive column and the first transmit column in `/proc/net/dev`. The
/// next columns hold packets, errors and drops (proc_pid_net(5)).
const FIRST_RX_COLUMN: usize = 0;
const FIRST_TX_COLUMN: usize = 8;

fn parse_proc_net_dev(text: &str) -> BTreeMap<String, [u64; 12]> {
    let line = |line: &str| {
        let (name, numbers) = line.rsplit_once(':')?;
        let numbers: Vec<u64> = numbers.split_whitespace().filter_map(|number| number.parse().ok()).collect();
        Some((name.trim().to_owned(), *numbers.first_chunk::<12>()?))
    };
    text.lines().filter_map(line).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proc_files_are_parsed() {
        let text = "Inter-|   Receive  |  Transmit\n face |bytes packets errs drop fifo frame compressed multicast|bytes packets\n\
                    eth0.7: 100 2 3 4 0 0 0 0 900 10 11 12 0 0 0 0\n    lo: 1 1 0 0 0 0 0 0 1 1 0 0 0 0 0 0\n";
        let found = parse_proc_net_dev(text);
        assert_eq!(found.len(), 2);
        assert_eq!(
            (
                found["eth0.7"][FIRST_RX_COLUMN],
                found["eth0.7"][FIRST_TX_COLUMN],
                found["eth0.7"][FIRST_TX_COLUMN + 3]
            ),
            (100, 900, 12)
        );
        assert_eq!(
            parse_meminfo_bytes("MemFree: 1 kB\nMemTotal:      2033252 kB\n", "MemTotal:"),
            2_033_252 * 1024
        );
        let machine = read_machine_info();
        assert!(machine.processors > 0 && machine.memory_bytes > machine.daemon_memory_bytes);
        assert!(machine.daemon_memory_bytes > 0 && machine.uptime_ms > 0);
        assert_eq!(
            measure_traffic(&[("lo".to_owned(), "service".to_owned()), ("none".to_owned(), String::new())])
                .len(),
            1
        );
    }
}
