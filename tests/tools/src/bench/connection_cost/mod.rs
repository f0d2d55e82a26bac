//! Measures the CPU time of all threads per new `nat` connection, in a steady state.
//!
//! The generator opens connections at a fixed rate, and closes each one with a FIN from both sides after
//! a few milliseconds or seconds. Closed connections expire soon, so the table reaches its final size
//! during the warm-up. From then on, as many connections expire as are opened. The latency of the
//! handshakes is measured afterwards, at half of the rate that the owner could handle with one CPU.
//!
//! If a system cannot take a rate, all systems are measured again at a lower one, so that they stay comparable.
//!
//! | module | contents |
//! |---|---|
//! | `balancer` | the measured systems: nftables, a cluster of daemons, or only a data path |
//! | `conntrackd` | the standby for nftables |
//! | `cpu_time` | the CPU time of the kernel, the owner and the standby |
//! | `pacer` | the rate of new connections |

mod balancer;
mod conntrackd;
mod cpu_time;
mod pacer;

use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use komainu_packet::lane::DataPathKind;
use komainu_packet::plan::Mode;

use self::balancer::{Balancer, Deployment};
use self::cpu_time::CpuTimeSample;
use self::pacer::{BURST_INTERVAL, Pacer};
use super::conntrack::RaisedConntrackLimit;
use super::generator::GeneratorCounter;
use super::measure::keep_off_first_cpu;
use super::report::BenchResult;
use super::wire::{Forwarder, STATEFUL_SCHEDULERS, ServiceFeature};

/// Name of this benchmark, and prefix of its result names.
pub const METRIC_PREFIX: &str = "connection_cost";
/// The default number of connections that the generator offers per second.
pub const DEFAULT_RATE: u32 = 100_000;
/// The most connections per second that conntrackd is offered. It falls behind at the full rate.
const MAX_CONNTRACKD_RATE: u32 = 10_000;
/// Below the full rate, conntrack removes expired entries late and in large batches. Its warm-up and its
/// measurement then each take this much longer.
const CONNTRACK_EXTRA_DURATION: Duration = Duration::from_secs(8);
/// The duration of the latency measurement.
const LATENCY_DURATION: Duration = Duration::from_secs(1);
/// The duration of a measurement. Flows expire in batches, so it must cover many of those.
const MEASUREMENT_DURATION: Duration = Duration::from_secs(3);
/// A measurement fails if the table has not returned to its size after this time.
const MAX_MEASUREMENT_DURATION: Duration = Duration::from_secs(60);
/// The table may grow or shrink by this share of the measured connections.
const MAX_TABLE_SIZE_CHANGE: f64 = 0.15;

/// A rate that a system cannot take is lowered to this many percent, but not below [`MIN_RATE`].
const LOWER_RATE_PERCENT: u32 = 60;
const MIN_RATE: u32 = 1000;

/// The error for a rate that a system cannot take on this machine.
#[derive(Debug)]
struct Overload(String);

impl std::fmt::Display for Overload {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for Overload {}

/// The life of the connections.
#[derive(Clone, Copy, Debug)]
struct Workload {
    /// The end of the names of the results.
    suffix: &'static str,
    lifetime: Duration,
    /// The timeout of idle and of closed connections. The default for closed ones is one minute in Komainu
    /// and two minutes in conntrack.
    timeout: Duration,
    /// The number of connections offered per second.
    rate: u32,
    /// Whether the rate is that of an ordinary site, where fixed costs dominate. Only the default data path is
    /// measured then.
    is_ordinary: bool,
}

fn workloads(full_rate: u32) -> [Workload; 4] {
    let short = Workload {
        suffix: "",
        lifetime: BURST_INTERVAL,
        timeout: Duration::from_secs(1),
        rate: full_rate,
        is_ordinary: false,
    };
    let (lifetime, timeout) = (Duration::from_secs(3), Duration::from_secs(5));
    [
        Workload { suffix: "_1k", rate: 1000, is_ordinary: true, ..short },
        Workload { suffix: "_10k", rate: 10_000, is_ordinary: true, ..short },
        short,
        Workload { suffix: "_long", lifetime, timeout, rate: full_rate / 3, ..short },
    ]
}

impl Workload {
    /// Returns the time for the table to reach its final size.
    fn warm_up(&self) -> Duration {
        self.lifetime + self.timeout + Duration::from_millis(2500)
    }
}

/// The settings of the benchmark.
#[derive(Clone, Copy, Debug)]
pub struct Settings<'a> {
    /// The `komainu` binary, if there is one. Only the paths without daemons can run without it.
    pub binary: Option<&'a Path>,
    /// Another `komainu` binary to compare with.
    pub baseline: Option<&'a Path>,
    /// The highest number of short connections offered per second.
    pub rate: u32,
    /// How often each path is measured.
    pub rounds: usize,
}

/// A system to measure, with the names of the systems to compare it with.
struct MeasuredPath<'a> {
    name: String,
    forwarder: Forwarder,
    deployment: Deployment<'a>,
    workload: Workload,
    peers: Vec<String>,
}

/// The result of one measurement. Times are in microseconds per connection.
#[derive(Clone, Copy, Debug)]
struct ConnectionCost {
    connections_per_second: f64,
    kernel: f64,
    owner: f64,
    standby: f64,
}

/// The times from SYN to SYN-ACK, in microseconds.
#[derive(Clone, Copy, Debug)]
struct Latency {
    connections_per_second: f64,
    median: f64,
    p99: f64,
}

type Round = (ConnectionCost, Latency);

/// Measures the paths whose names `is_selected` accepts.
///
/// # Errors
/// Fails if a system does not start, or cannot take even the lowest rate.
pub fn measure_connection_cost(
    settings: Settings<'_>,
    is_selected: impl Fn(&str) -> bool,
) -> Result<Vec<BenchResult>> {
    let mut results = Vec::new();
    for mut workload in workloads(settings.rate) {
        results.extend(loop {
            let mut paths = all_paths(settings, workload);
            paths.retain(|path| is_selected(&path.name));
            let lower_rate = workload.rate * LOWER_RATE_PERCENT / 100;
            match measure_in_turn(&paths, settings.rounds) {
                Err(error) if error.is::<Overload>() && lower_rate >= MIN_RATE => {
                    eprintln!("bench: {error:#}; starting again with {lower_rate} connections a second");
                    workload.rate = lower_rate;
                }
                measured => break measured?,
            }
        });
    }
    Ok(results)
}

fn measure_in_turn(paths: &[MeasuredPath<'_>], rounds: usize) -> Result<Vec<BenchResult>> {
    let mut costs = vec![Vec::new(); paths.len()];
    for round in 1..=rounds {
        for (path, costs) in paths.iter().zip(&mut costs) {
            eprintln!("bench: {METRIC_PREFIX}/{}, round {round} of {rounds}", path.name);
            let measured = measure_once(path);
            costs.push(measured.with_context(|| format!("{METRIC_PREFIX}/{}", path.name))?);
        }
    }
    Ok(summarise(paths, &costs))
}

fn all_paths(settings: Settings<'_>, workload: Workload) -> Vec<MeasuredPath<'_>> {
    let full_name =
        |forwarder: Forwarder, suffix: &str| format!("{}{}{suffix}", forwarder.name(), workload.suffix);
    let plain = |kind| Forwarder::Komainu(kind, Mode::Nat);
    let mut paths = Vec::new();
    let mut add = |forwarder: Forwarder, deployment, suffix: &str| {
        let name = full_name(forwarder, suffix);
        let mut peers = ["", "_conntrackd"].map(|suffix| full_name(Forwarder::Nftables, suffix)).to_vec();
        peers.truncate(peers.iter().position(|peer| *peer == name).unwrap_or(peers.len()));
        peers.push(format!("{name}_baseline"));
        if let Forwarder::With(kind, ..) = forwarder {
            peers.push(full_name(plain(kind), suffix));
        }
        paths.push(MeasuredPath { name, forwarder, deployment, workload, peers });
    };
    if !workload.is_ordinary {
        add(Forwarder::Nftables, Deployment::Kernel, "");
    }
    add(Forwarder::Nftables, Deployment::KernelWithStandby, "_conntrackd");
    let mut forwarders: Vec<Forwarder> = Vec::new();
    for kind in [DataPathKind::Tc, DataPathKind::Xdp] {
        forwarders.push(plain(kind));
        forwarders
            .extend(STATEFUL_SCHEDULERS.map(|scheduler| Forwarder::Scheduled(kind, Mode::Nat, scheduler)));
        if workload.is_ordinary {
            break;
        }
    }
    if !workload.is_ordinary {
        let features: [ServiceFeature; 2] = [ServiceFeature::Persistence, ServiceFeature::AllowList];
        forwarders.extend(features.map(|feature| Forwarder::With(DataPathKind::Xdp, Mode::Nat, feature)));
    }
    for forwarder in forwarders {
        add(forwarder, Deployment::Cluster(settings.binary), "");
        if settings.baseline.is_some() {
            add(forwarder, Deployment::Cluster(settings.baseline), "_baseline");
        }
    }
    if !workload.is_ordinary {
        add(plain(DataPathKind::Xdp), Deployment::DataPathOnly, "_data_path_only");
    }
    paths
}

fn measure_once(path: &MeasuredPath<'_>) -> Result<Round> {
    let Workload { lifetime, timeout, rate, .. } = path.workload;
    let (max_rate, extra_duration) = match path.deployment {
        Deployment::Kernel if rate < DEFAULT_RATE => (u32::MAX, CONNTRACK_EXTRA_DURATION),
        Deployment::KernelWithStandby => (MAX_CONNTRACKD_RATE, CONNTRACK_EXTRA_DURATION),
        _ => (u32::MAX, Duration::ZERO),
    };
    let rate = rate.min(max_rate);
    let connections_in = |time: Duration| (f64::from(rate) * time.as_secs_f64()).ceil() as u32;
    let (balancer, generator) = Balancer::start(path.forwarder, path.deployment, timeout)?;
    balancer.all_pids().into_iter().try_for_each(keep_off_first_cpu)?;
    let _conntrack_limit = match path.deployment {
        Deployment::Kernel => {
            RaisedConntrackLimit::raise_to(connections_in(lifetime + timeout + CONNTRACK_EXTRA_DURATION))?
        }
        _ => None,
    };
    let pacer = Pacer::new(generator, connections_in(lifetime))?;
    let cost = thread::scope(|scope| {
        let pacing = scope.spawn(|| balancer.host().run_in_namespace(|| pacer.run_bursts(rate)));
        thread::sleep(path.workload.warm_up() + extra_duration);
        let cost = measure_steady_state(&balancer, &pacer, MEASUREMENT_DURATION + extra_duration);
        pacer.stop_bursts();
        pacing.join().expect("the generator's thread panicked").and(cost)
    })?;
    let half_load = 1e6 / (cost.kernel + cost.owner) / 2.0;
    let times = balancer.host().run_in_namespace(|| pacer.measure_handshakes(half_load, LATENCY_DURATION))?;
    let percentile = |percent: u64| -> Result<f64> {
        let time: Duration = times.percentile(percent).context("no handshake was completed at half load")?;
        Ok(time.as_secs_f64() * 1e6)
    };
    let connections_per_second = times.count() as f64 / LATENCY_DURATION.as_secs_f64();
    Ok((cost, Latency { connections_per_second, median: percentile(50)?, p99: percentile(99)? }))
}

fn measure_steady_state(balancer: &Balancer, pacer: &Pacer, duration: Duration) -> Result<ConnectionCost> {
    let sample = || -> Result<(u64, u64, CpuTimeSample, Instant)> {
        let (generator, pacing_time) = &*pacer.lock();
        Ok((
            generator.read_total(GeneratorCounter::Started)?,
            generator.read_total(GeneratorCounter::Closed)?,
            CpuTimeSample::take(*pacing_time, balancer.daemon_pids())?,
            Instant::now(),
        ))
    };
    // Reading the table's state takes CPU time, so it happens outside the measured time.
    let table_before = balancer.table_state()?;
    let (started_before, closed_before, cpu_before, start) = sample()?;
    let is_steady = |flows: f64, closed: u64| {
        (flows - table_before.flows).abs() <= MAX_TABLE_SIZE_CHANGE * (closed - closed_before) as f64
    };
    thread::sleep(duration);
    // A table that is cleaned in large batches may need longer to return to its earlier size.
    let ((started, closed, cpu, end), table) = loop {
        let (now, table) = (sample()?, balancer.table_state()?);
        if is_steady(table.flows, now.1) || start.elapsed() > MAX_MEASUREMENT_DURATION {
            break (now, table);
        }
        thread::sleep(Duration::from_secs(1));
    };
    let has_steady_state = table.flows > 0.0 && is_steady(table.flows, closed);

    let (started, closed) = ((started - started_before) as f64, (closed - closed_before) as f64);
    ensure!(
        closed > 0.0 && closed >= 0.99 * started,
        Overload(format!("only {closed} of {started} connections were completed"))
    );
    ensure!(
        has_steady_state,
        Overload(format!(
            "there is no steady state: the table went from {} to {} entries during {closed} connections",
            table_before.flows, table.flows
        ))
    );
    table.ensure_standby_kept_up(&table_before, closed)?;
    let [kernel, owner, standby] = cpu.since(&cpu_before).map(|time| time.as_secs_f64() * 1e6 / closed);
    Ok(ConnectionCost {
        connections_per_second: closed / (end - start).as_secs_f64(),
        kernel,
        owner,
        standby,
    })
}

/// Returns the parts of each path's cost, its connections per second of CPU time, and its latency.
fn summarise(paths: &[MeasuredPath<'_>], costs: &[Vec<Round>]) -> Vec<BenchResult> {
    type Quantity = (&'static str, &'static str, fn(&Round) -> f64);
    let parts: [Quantity; 7] = [
        ("rate", "connections/s", |(cost, _)| cost.connections_per_second),
        ("kernel", "µs", |(cost, _)| cost.kernel),
        ("owner", "µs", |(cost, _)| cost.owner),
        ("standby", "µs", |(cost, _)| cost.standby),
        ("half_load", "connections/s", |(_, latency)| latency.connections_per_second),
        ("latency_p50", "µs", |(_, latency)| latency.median),
        ("latency_p99", "µs", |(_, latency)| latency.p99),
    ];
    let daemons: Quantity = ("daemons", "µs", |(cost, _)| cost.owner + cost.standby);
    let totals: [Quantity; 2] = [
        ("one_machine", "connections/CPU s", |(cost, _)| 1e6 / (cost.kernel + cost.owner)),
        ("with_standby", "connections/CPU s", |(cost, _)| 1e6 / (cost.kernel + cost.owner + cost.standby)),
    ];
    let mut lines = Vec::new();
    for (index, path) in paths.iter().enumerate() {
        let peers: Vec<usize> = (0..paths.len()).filter(|i| path.peers.contains(&paths[*i].name)).collect();
        let baseline = paths.iter().position(|other| other.name == format!("{}_baseline", path.name));
        let compared = parts
            .iter()
            .map(|part| (part, &[][..]))
            .chain([(&daemons, baseline.as_slice())])
            .chain(totals.iter().map(|all| (all, &peers[..])));
        for ((quantity, unit, value), peers) in compared {
            let name = |index: usize| format!("{METRIC_PREFIX}/{}/{quantity}", paths[index].name);
            let values = |index: usize| costs[index].iter().map(value).collect::<Vec<f64>>();
            if peers.is_empty() {
                lines.push(BenchResult::new(name(index), unit, &values(index), None));
            }
            for &peer in peers {
                lines.push(BenchResult::new(
                    name(index),
                    unit,
                    &values(index),
                    Some((name(peer), &values(peer))),
                ));
            }
        }
    }
    lines
}
