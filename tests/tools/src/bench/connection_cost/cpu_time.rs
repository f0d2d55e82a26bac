//! Reads the CPU time of the kernel, the owner and the standby.
//!
//! The kernel forwards frames on the thread that injects them, and continues on `ksoftirqd`.
//! Conntrack's garbage collection and RCU callbacks run on other kernel threads. The kernel's share
//! is therefore the time of the injecting thread and of all kernel threads.

use std::collections::BTreeMap;
use std::fs;
use std::time::Duration;

use anyhow::{Result, ensure};
use nix::time::ClockId;

use crate::bench::idle::cpu_time;

/// The process ID of `kthreadd`, the parent of all kernel threads.
const KERNEL_THREAD_PARENT: &str = "2";

/// The CPU times that have been used until one moment.
pub(super) struct CpuTimeSample {
    pacing_thread: Duration,
    kernel_threads: BTreeMap<i32, Duration>,
    /// The time of this process's other threads, which include those of a data path without a daemon.
    other_own_threads: Duration,
    owner_and_standby: [Duration; 2],
}

impl CpuTimeSample {
    /// Takes a sample. `daemons` holds the processes of the owner and of the standby.
    pub(super) fn take(pacing_thread: Duration, daemons: [Vec<i32>; 2]) -> Result<CpuTimeSample> {
        let kernel_threads = kernel_thread_times()?;
        let process = Duration::from(ClockId::CLOCK_PROCESS_CPUTIME_ID.now()?);
        let this_thread = Duration::from(ClockId::CLOCK_THREAD_CPUTIME_ID.now()?);
        Ok(CpuTimeSample {
            pacing_thread,
            kernel_threads,
            other_own_threads: process.saturating_sub(this_thread + pacing_thread),
            owner_and_standby: [cpu_time(&daemons[0])?, cpu_time(&daemons[1])?],
        })
    }

    /// Returns the time that the kernel, the owner and the standby have used since `before`.
    pub(super) fn since(&self, before: &CpuTimeSample) -> [Duration; 3] {
        let used = |(pid, time): (&i32, &Duration)| {
            time.saturating_sub(before.kernel_threads.get(pid).copied().unwrap_or_default())
        };
        let kernel_threads: Duration = self.kernel_threads.iter().map(used).sum();
        let [owner, standby] = [0, 1].map(|i| self.owner_and_standby[i] - before.owner_and_standby[i]);
        let own = self.other_own_threads.saturating_sub(before.other_own_threads);
        [kernel_threads + (self.pacing_thread - before.pacing_thread), owner + own, standby]
    }
}

fn kernel_thread_times() -> Result<BTreeMap<i32, Duration>> {
    let (mut times, mut has_softirq_thread) = (BTreeMap::new(), false);
    for entry in fs::read_dir("/proc")?.flatten() {
        let Some(pid) = entry.file_name().to_str().and_then(|name| name.parse().ok()) else { continue };
        // A process may end while the list is read. The parent follows the name and the state.
        let stat = fs::read_to_string(entry.path().join("stat")).unwrap_or_default();
        if stat.rsplit_once(") ").and_then(|(_, rest)| rest.split(' ').nth(1)) == Some(KERNEL_THREAD_PARENT) {
            has_softirq_thread |= stat.contains("(ksoftirqd/");
            times.extend(cpu_time(&[pid]).ok().map(|time| (pid, time)));
        }
    }
    ensure!(has_softirq_thread, "/proc shows no kernel threads: run the benchmark outside a container");
    Ok(times)
}
