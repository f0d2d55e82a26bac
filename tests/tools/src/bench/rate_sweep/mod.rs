//! Raises the rate of a pair's new connections from 100 a second to saturation, and judges what the clients get.
//!
//! With a standby, the engine schedules `round_robin` and `least_conn` below 10,000 connections a second, and
//! the eBPF program above that (`packet/bpf/schedule.h`). Further steps therefore cross that threshold
//! repeatedly, and give the owner's daemon only a share of a CPU. That daemon has the second CPU to
//! itself, as on a balancer of its own. The other nodes share the first CPU with the generator.

mod clients;
#[path = "../../../../tests/system/overload/cpu_limit.rs"]
mod cpu_limit;

use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use komainu_packet::lane::DataPathKind;
use komainu_packet::plan::Mode;

use self::clients::{Clients, MAX_WAIT, Outcome, Phase};
use self::cpu_limit::CpuLimit;
use super::generator::{GeneratorSettings, all_backends};
use super::idle::cpu_time;
use super::measure::{keep_off_first_cpu, keep_on_first_cpu};
use super::pair::{Binaries, Pair, PairService};
use super::report::BenchResult;
use super::wire::{CpuLayout, Forwarder, STATEFUL_SCHEDULERS, TrafficLoad};

/// Name of this benchmark, and prefix of its result names.
pub const METRIC_PREFIX: &str = "rate_sweep";
/// The new connections per second. The last rate is just below the daemon's fixed limit.
const RATES: [u32; 9] = [100, 1000, 5000, 9000, 15_000, 50_000, 100_000, 200_000, 400_000];
/// The shares of a CPU that a limited daemon gets, in percent.
const HALF_A_CPU: u64 = 50;
const FIFTH_OF_A_CPU: u64 = 20;
const LIMITED_RATES: [u32; 3] = [1000, 5000, 9000];
/// One cycle around the threshold. The engine takes over again a second after the rate has fallen.
const CROSSING: [Phase; 2] = [
    Phase { rate: 5000, duration: Duration::from_millis(1200) },
    Phase { rate: 20_000, duration: Duration::from_millis(400) },
];
const CROSSING_CYCLES: usize = 3;
/// The pause after a step above the threshold, so that every step starts with the engine scheduling.
const REST: Duration = Duration::from_millis(1100);
const THRESHOLD: u32 = 10_000;
/// The forwarding CPU is saturated if it starts less than this share of a step's connections.
const MIN_STARTED_SHARE: f64 = 0.95;

/// The results of the benchmark.
#[derive(Debug, Default)]
pub struct SweepReport {
    /// The figures of every step.
    pub results: Vec<BenchResult>,
    /// The steps below saturation in which a client of the current build failed or stalled.
    pub faults: Vec<String>,
}

struct Step {
    name: String,
    phases: Vec<Phase>,
    /// The share of a CPU that the owner's daemon gets, unless it has no limit.
    cpu_percent: Option<u64>,
}

impl Step {
    fn duration(&self) -> Duration {
        self.phases.iter().map(|phase| phase.duration).sum()
    }

    fn exceeds_threshold(&self) -> bool {
        self.phases.iter().any(|phase| phase.rate > THRESHOLD)
    }

    /// A fifth of a CPU saturates the engine near the threshold, so such a step only shows what an overload does.
    fn overloads_daemon(&self) -> bool {
        self.cpu_percent == Some(FIFTH_OF_A_CPU) && self.exceeds_threshold()
    }
}

/// A pair and its clients.
struct System {
    name: String,
    pair: Pair,
    clients: Clients,
    is_saturated: bool,
    rests_until: Instant,
}

/// The result of one step on one system.
struct Measurement {
    outcome: Outcome,
    /// The CPU time of the owner's and of the standby's daemon, as a share of one CPU.
    cpu_shares: [f64; 2],
    throttled_percent: Option<u64>,
}

/// Sweeps the paths whose names `is_selected` accepts. Each constant rate lasts for `step_duration`.
///
/// # Errors
/// Fails if a pair does not start, or completes no handshake in a step.
pub fn sweep_rates(
    binaries: Binaries<'_>,
    step_duration: Duration,
    is_selected: impl Fn(&str) -> bool,
) -> Result<SweepReport> {
    let mut report: SweepReport = SweepReport::default();
    for forwarder in forwarders().into_iter().filter(|forwarder| is_selected(&forwarder.name())) {
        eprintln!("bench: {METRIC_PREFIX}/{}", forwarder.name());
        let mut systems: Vec<System> = Vec::new();
        for (name, binary) in binaries.named(forwarder) {
            systems.push(System::start(&name, binary, forwarder).context(name)?);
        }
        for step in steps(step_duration) {
            for (index, system) in systems.iter_mut().enumerate().filter(|(_, system)| !system.is_saturated) {
                let name: String = format!("{METRIC_PREFIX}/{}/{}", system.name, step.name);
                let measured: Measurement = system.measure(&step).with_context(|| name.clone())?;
                report.results.extend(measured.results(&name, &step)?);
                let Some(fault) = system.judge(&name, &step, &measured.outcome)? else { continue };
                println!("{fault}");
                report.faults.extend((index == 0 && !step.overloads_daemon()).then_some(fault));
            }
        }
    }
    Ok(report)
}

fn forwarders() -> Vec<Forwarder> {
    // Maglev never involves the engine, and so shows the generator's own share of the wait.
    let mut forwarders: Vec<Forwarder> = vec![Forwarder::Komainu(DataPathKind::Tc, Mode::Nat)];
    for kind in [DataPathKind::Tc, DataPathKind::Xdp] {
        for mode in [Mode::Nat, Mode::Dsr] {
            forwarders
                .extend(STATEFUL_SCHEDULERS.map(|scheduler| Forwarder::Scheduled(kind, mode, scheduler)));
        }
    }
    forwarders
}

/// Returns the steps. The rates that may saturate a system come last, because they end its sweep.
fn steps(duration: Duration) -> Vec<Step> {
    let step = |name: &str, phases: Vec<Phase>, cpu_percent: Option<u64>| {
        let suffix: String = cpu_percent.map(|percent| format!("_cpu_{percent}")).unwrap_or_default();
        Step { name: format!("{name}{suffix}"), phases, cpu_percent }
    };
    let constant = |rate: u32, cpu: Option<u64>| step(&rate.to_string(), vec![Phase { rate, duration }], cpu);
    let crossing = |cpu: Option<u64>| step("crossing", CROSSING.repeat(CROSSING_CYCLES), cpu);
    let (low, high) = RATES.split_at(RATES.partition_point(|rate| *rate < CROSSING[1].rate));
    let mut steps: Vec<Step> = low.iter().map(|rate| constant(*rate, None)).collect();
    steps.extend(LIMITED_RATES.map(|rate| constant(rate, Some(FIFTH_OF_A_CPU))));
    steps.extend([None, Some(HALF_A_CPU), Some(FIFTH_OF_A_CPU)].map(crossing));
    steps.extend(high.iter().map(|rate| constant(*rate, None)));
    steps
}

impl System {
    fn start(name: &str, binary: &Path, forwarder: Forwarder) -> Result<System> {
        let service: PairService<'_> = PairService { forwarder, backends: &all_backends(), timeout: None };
        // In a shared veth queue, a backlog that the engine sends at once would push the other CPU's frames out.
        let settings: GeneratorSettings =
            forwarder.generator_settings(TrafficLoad::NewConnections, CpuLayout::TwoCpus);
        let (pair, generator) = Pair::start(binary, service, settings)?;
        let [owner, standby, witness] = pair.pids();
        keep_off_first_cpu(owner)?;
        keep_on_first_cpu(standby)?;
        keep_on_first_cpu(witness)?;
        Ok(System {
            name: name.to_owned(),
            pair,
            clients: Clients::new(generator)?,
            is_saturated: false,
            rests_until: Instant::now(),
        })
    }

    fn measure(&mut self, step: &Step) -> Result<Measurement> {
        thread::sleep(self.rests_until.saturating_duration_since(Instant::now()));
        let [owner, standby, _] = self.pair.pids();
        let limit: Option<CpuLimit> = step.cpu_percent.map(|percent| CpuLimit::new(owner, percent));
        let before: [Duration; 2] = [cpu_time(&[owner])?, cpu_time(&[standby])?];
        let outcome: Outcome = self.clients.run(self.pair.host(), &step.phases)?;
        let used: [Duration; 2] = [cpu_time(&[owner])? - before[0], cpu_time(&[standby])? - before[1]];
        if step.exceeds_threshold() {
            self.rests_until = Instant::now() + REST;
        }
        Ok(Measurement {
            outcome,
            cpu_shares: used.map(|time| time.div_duration_f64(step.duration())),
            throttled_percent: limit.as_ref().map(CpuLimit::throttled_percent),
        })
    }

    /// Describes the harm to the clients, if there was any below saturation.
    fn judge(&mut self, name: &str, step: &Step, outcome: &Outcome) -> Result<Option<String>> {
        let offered: u32 = step.phases.iter().map(|phase| phase.connections()).sum();
        if (outcome.started as f64) < MIN_STARTED_SHARE * f64::from(offered) {
            let drops: String = self.pair.format_drop_counters()?;
            println!(
                "{name}: saturated, with {} of {offered} connections started; dropped frames so far:{drops}",
                outcome.started
            );
            self.is_saturated = true;
            return Ok(None);
        }
        let longest: Duration = outcome.waits.percentile(100).unwrap_or_default();
        if outcome.failed == 0 && longest <= MAX_WAIT {
            return Ok(None);
        }
        Ok(Some(format!(
            "{name}: {} of {} connections failed, and the longest wait was {longest:.1?}; dropped frames so far:{}",
            outcome.failed,
            outcome.started,
            self.pair.format_drop_counters()?
        )))
    }
}

impl Measurement {
    fn results(&self, name: &str, step: &Step) -> Result<Vec<BenchResult>> {
        let mut values: Vec<(&str, &'static str, f64)> = vec![
            ("rate", "connections/s", self.outcome.started as f64 / step.duration().as_secs_f64()),
            ("failed", "connections", self.outcome.failed as f64),
            ("owner", "% of a CPU", self.cpu_shares[0] * 100.0),
            ("standby", "% of a CPU", self.cpu_shares[1] * 100.0),
        ];
        for (quantity, percent) in [("wait_p50", 50), ("wait_p99", 99), ("wait_max", 100)] {
            let wait: Option<Duration> = self.outcome.waits.percentile(percent);
            let wait: Duration = wait.with_context(|| format!("{name}: no handshake was completed"))?;
            values.push((quantity, "µs", wait.as_secs_f64() * 1e6));
        }
        values
            .extend(self.throttled_percent.map(|percent| ("throttled", "% of the periods", percent as f64)));
        let result =
            |(quantity, unit, value)| BenchResult::new(format!("{name}/{quantity}"), unit, &[value], None);
        Ok(values.into_iter().map(result).collect())
    }
}
