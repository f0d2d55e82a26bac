//! Reads the CPU time that a system and the whole machine use.

use std::fs;
use std::ops::{AddAssign, Sub};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use komainu_tools::bench::idle::cpu_time;

/// The unit of the times in `/proc`, which is fixed on x86-64 and arm64.
const TICK_SECONDS: f64 = 0.01;
/// The limit of [`wait_for_idle_machine`], which a machine with other work always reaches.
const IDLE_TIMEOUT: Duration = Duration::from_millis(40);
const IDLE_POLL_INTERVAL: Duration = Duration::from_micros(300);

/// The processes of one system.
#[derive(Clone, Default)]
pub struct CpuMeter {
    pub proxy_pids: Vec<i32>,
    /// Komainu's daemons on both balancers.
    pub daemon_pids: Vec<i32>,
}

/// CPU time in seconds. The kernel samples it at each timer tick, so only long sums are accurate.
#[derive(Clone, Copy, Default)]
pub struct SampledTime {
    pub total: f64,
    pub kernel: f64,
}

/// CPU times in seconds.
#[derive(Clone, Copy, Default)]
pub struct CpuUsage {
    pub proxy: f64,
    pub daemons: f64,
    pub sampled_proxy: SampledTime,
    /// All processes and interrupts, including the client and the backend.
    pub machine: SampledTime,
}

impl CpuMeter {
    /// Returns the CPU time since the start of the processes.
    pub fn read(&self) -> Result<CpuUsage> {
        let mut sampled_proxy: SampledTime = SampledTime::default();
        for pid in &self.proxy_pids {
            sampled_proxy += read_process_time(*pid)?;
        }
        Ok(CpuUsage {
            proxy: cpu_time(&self.proxy_pids)?.as_secs_f64(),
            daemons: cpu_time(&self.daemon_pids)?.as_secs_f64(),
            sampled_proxy,
            machine: read_machine_time()?,
        })
    }
}

/// Waits until no other thread of the machine can run.
pub fn wait_for_idle_machine() -> Result<()> {
    let start: Instant = Instant::now();
    while start.elapsed() < IDLE_TIMEOUT {
        std::thread::sleep(IDLE_POLL_INTERVAL);
        // The fourth field is the number of runnable threads, a slash, and the number of all threads.
        if fs::read_to_string("/proc/loadavg")?.contains(" 1/") {
            break;
        }
    }
    Ok(())
}

fn read_process_time(pid: i32) -> Result<SampledTime> {
    let text: String = fs::read_to_string(format!("/proc/{pid}/stat"))?;
    let after_name: &str = text.rsplit_once(')').context("invalid /proc/PID/stat")?.1;
    // These are the fields 14 and 15 of proc_pid_stat(5).
    let [user, kernel]: [f64; 2] = parse_ticks(after_name, 11)?;
    Ok(SampledTime { total: user + kernel, kernel })
}

fn read_machine_time() -> Result<SampledTime> {
    let text: String = fs::read_to_string("/proc/stat")?;
    let [user, nice, system, _idle, _iowait, irq, softirq]: [f64; 7] = parse_ticks(&text, 1)?;
    let kernel: f64 = system + irq + softirq;
    Ok(SampledTime { total: user + nice + kernel, kernel })
}

/// Returns the `N` numbers that follow the first `skipped` words, in seconds.
fn parse_ticks<const N: usize>(text: &str, skipped: usize) -> Result<[f64; N]> {
    let mut words = text.split_whitespace().skip(skipped);
    let mut times: [f64; N] = [0.0; N];
    for time in &mut times {
        let ticks: f64 = words.next().context("expected more CPU times in /proc")?.parse()?;
        *time = ticks * TICK_SECONDS;
    }
    Ok(times)
}

impl AddAssign for SampledTime {
    fn add_assign(&mut self, other: SampledTime) {
        self.total += other.total;
        self.kernel += other.kernel;
    }
}

impl Sub for SampledTime {
    type Output = SampledTime;

    fn sub(self, earlier: SampledTime) -> SampledTime {
        SampledTime { total: self.total - earlier.total, kernel: self.kernel - earlier.kernel }
    }
}

impl AddAssign for CpuUsage {
    fn add_assign(&mut self, other: CpuUsage) {
        self.proxy += other.proxy;
        self.daemons += other.daemons;
        self.sampled_proxy += other.sampled_proxy;
        self.machine += other.machine;
    }
}

impl Sub for CpuUsage {
    type Output = CpuUsage;

    fn sub(self, earlier: CpuUsage) -> CpuUsage {
        CpuUsage {
            proxy: self.proxy - earlier.proxy,
            daemons: self.daemons - earlier.daemons,
            sampled_proxy: self.sampled_proxy - earlier.sampled_proxy,
            machine: self.machine - earlier.machine,
        }
    }
}
