//! Lets several load generators take short turns.
//!
//! The speed of a shared machine changes within seconds, by more than two builds differ. Short turns affect
//! all systems alike.

use std::fs;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use komainu_lab::{Lab, Process};
use komainu_tests::RESPONSE_TIMEOUT;
use nix::sys::signal::Signal;

use crate::cpu::{self, CpuMeter, CpuUsage};
use crate::load::word_after_label;

/// This duration is no multiple of a daemon's timers.
const TURN: Duration = Duration::from_millis(93);

/// Runs `loads` until all have exited, which they must do after `seconds`.
pub fn run_in_turns(loads: &mut [PausedLoad], seconds: usize) -> Result<()> {
    let deadline = Instant::now() + Duration::from_secs(seconds as u64) + RESPONSE_TIMEOUT;
    loads.iter_mut().try_for_each(PausedLoad::begin_round)?;
    while loads.iter().any(PausedLoad::is_running) {
        ensure!(Instant::now() < deadline, "a load generator did not exit in time");
        loads.iter_mut().try_for_each(PausedLoad::take_turn)?;
    }
    loads.iter_mut().try_for_each(PausedLoad::subtract_idle_daemons)
}

/// A process of `wrk` or `h2load` that runs only in its turns.
pub struct PausedLoad {
    generator: Process,
    active_time: Duration,
    cpu_meter: CpuMeter,
    /// The CPU time that was used in this load's turns.
    cpu: CpuUsage,
    round_start: Instant,
    cpu_at_round_start: CpuUsage,
}

pub struct LoadResult {
    pub requests: f64,
    pub cpu: CpuUsage,
    active_time: Duration,
}

impl LoadResult {
    /// Returns the requests per second of the turns. The rate that a generator prints includes the pauses.
    pub fn rate(&self) -> f64 {
        self.requests / self.active_time.as_secs_f64()
    }

    /// Returns the CPU time of the proxy and the daemons for one request.
    pub fn cpu_us(&self) -> f64 {
        (self.cpu.proxy + self.cpu.daemons) * 1e6 / self.requests
    }
}

impl PausedLoad {
    /// Starts `command` on the lab's client.
    pub fn start(lab: &Lab, command: Command, cpu_meter: CpuMeter) -> Result<PausedLoad> {
        let log = lab.dir().join("load.log");
        fs::write(&log, "")?;
        let generator = lab
            .host("client")
            .start_process("the load generator", command, &log)
            .context("install the load generators with \"deploy/setup.sh bench\"")?;
        generator.signal(Signal::SIGSTOP);
        Ok(PausedLoad {
            generator,
            active_time: Duration::ZERO,
            cpu_meter,
            cpu: CpuUsage::default(),
            round_start: Instant::now(),
            cpu_at_round_start: CpuUsage::default(),
        })
    }

    /// Returns the result, or an error if the client got unexpected responses.
    pub fn result(&self, must_fail: bool) -> Result<LoadResult> {
        let text = fs::read_to_string(self.generator.log_path())?;
        let (requests, has_failed) = match word_after_label(&text, "status codes:") {
            Some(successful) => (Some(successful), !text.contains(" 0 failed, 0 errored")),
            None => (
                text.lines().find_map(|line| Some(line.split_once(" requests in ")?.0)),
                text.contains("Non-2xx"),
            ),
        };
        let requests: f64 = requests.and_then(|number| number.trim().parse().ok()).unwrap_or_default();
        ensure!(requests > 0.0 && has_failed == must_fail, "unexpected output of the load generator: {text}");
        if let Some(errors) = text.lines().find(|line| line.contains("Socket errors")) {
            println!("{errors}");
        }
        Ok(LoadResult { requests, cpu: self.cpu, active_time: self.active_time })
    }

    fn is_running(&self) -> bool {
        self.generator.try_wait().is_none()
    }

    fn begin_round(&mut self) -> Result<()> {
        self.round_start = Instant::now();
        self.cpu_at_round_start = self.cpu_meter.read()?;
        Ok(())
    }

    fn take_turn(&mut self) -> Result<()> {
        if !self.is_running() {
            return Ok(());
        }
        let before: CpuUsage = self.cpu_meter.read()?;
        let start: Instant = Instant::now();
        self.generator.signal(Signal::SIGCONT);
        self.generator.wait(TURN);
        self.generator.signal(Signal::SIGSTOP);
        // The requests that are under way belong to this turn.
        cpu::wait_for_idle_machine()?;
        self.active_time += start.elapsed();
        self.cpu += self.cpu_meter.read()? - before;
        Ok(())
    }

    /// Leaves the daemons only the CPU time that the load has added. Heartbeats and timers cost the same at any
    /// request rate, and the other turns show how much that is.
    fn subtract_idle_daemons(&mut self) -> Result<()> {
        let idle_time: Duration = self.round_start.elapsed().saturating_sub(self.active_time);
        let whole_round: CpuUsage = self.cpu_meter.read()? - self.cpu_at_round_start;
        // A load that runs alone has no other turns.
        if idle_time >= self.active_time / 2 {
            let idle_share: f64 = (whole_round.daemons - self.cpu.daemons) / idle_time.as_secs_f64();
            self.cpu.daemons -= idle_share * self.active_time.as_secs_f64();
        }
        Ok(())
    }
}
