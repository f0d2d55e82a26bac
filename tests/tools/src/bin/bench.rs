//! The binary behind `make bench`, which runs the benchmarks in `komainu_tools::bench`.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use komainu_lab::cluster::find_binary_under_test;
use komainu_lab::{Host, Lab, StandardTopology};
use komainu_packet::lane::DataPathKind;
use komainu_packet::lane::user_space::{AfPacketConfig, DEFAULT_RING_SLOTS};
use komainu_tests::data_path::{self, LeaseRenewer};
use komainu_tools::bench::measure::Metric;
use komainu_tools::bench::pair::Binaries;
use komainu_tools::bench::paths::{BenchNetwork, large_forwarding_plan};
use komainu_tools::bench::rate_sweep::SweepReport;
use komainu_tools::bench::report::{self, BenchResult};
use komainu_tools::bench::wire::{CpuLayout, Forwarder, TrafficLoad, XdpGeneratorBenchmark};
use komainu_tools::bench::{
    baseline_program, connection_cost, engine_thread, flood, idle, memory, program, rate_sweep, return_path,
    saturation,
};

const USAGE: &str = "usage: bench [--quick] [--docs] [--only METRIC[/PATH],…] [--runs N] [--ms N] [--slots N]
             [--rate N] [--baseline FILE] [--baseline-bench FILE]
  --quick   take about a quarter of the time: use 3 runs of 250 ms instead of 5 runs of 1 s, and skip
            the slowest benchmarks (flow_memory, tcp_bulk_back, wire_packets_200k, wire_packets_1m)
  --docs    also write target/bench/benchmarks.md, which explains each result
  --only    run only these metrics and write no files: program_ns, syn_flood_ns, flow_memory,
            cpu_at_rest, idle, engine_thread, tcp_bulk, tcp_bulk_one_processor, tcp_bulk_back,
            udp_packets, tcp_connections, wire_packets, wire_packets_200k, wire_packets_1m,
            wire_connections, wire_udp_flows, scaling_packets, scaling_connections, connection_cost,
            pair_packets, pair_connections, rate_sweep;
            for tcp_bulk and the metrics after it, METRIC/PATH selects a single result
  --runs    number of rounds; noisy metrics get more: 2N+1 for tcp_bulk… and …_connections,
            4N+1 for syn_flood_ns, and 10N+1 shorter ones for wire_packets… and pair_packets;
            connection_cost has N-2 rounds of a fixed length, and at least one
  --ms      duration of one run in milliseconds
  --slots   number of slots in each of the data path's receive rings
  --rate    highest number of short connections per second that connection_cost offers (default
            100000); it is lowered until every system can take it
  --baseline        another release build of komainu, for comparison in idle, connection_cost,
                    pair_packets, pair_connections and rate_sweep
  --baseline-bench  another build of this program, which takes turns with it in program_ns";
/// The slow benchmarks that `--quick` skips.
const SLOW_METRICS: [&str; 5] = [
    memory::METRIC_PREFIX,
    memory::FLOOD_METRIC_PREFIX,
    Metric::TcpBulkToClient.name(),
    "wire_packets_200k",
    "wire_packets_1m",
];
/// Number of services in the large forwarding plan, and number of backends per service.
const LARGE_SERVICE_AND_BACKEND_COUNTS: (u16, u16) = (1000, 100);
/// Result names of the measurements in [`measure_idle_and_reconfiguration_cost`].
const FORWARDING_PLAN_UPDATE_METRIC: &str = "plan_change";
const IDLE_CPU_METRIC: &str = "cpu_at_rest";
/// The benchmarks that use the XDP traffic generator. Each entry has the result name, the kind of
/// traffic, the unit, and the divisor that converts a rate to that unit.
const XDP_GENERATOR_BENCHMARKS: [(&str, TrafficLoad, &str, f64); 5] = [
    ("wire_packets", TrafficLoad::EstablishedConnections(10_000), "Mpps", 1e6),
    // 200 000 connections fit into the default conntrack limit of 262 144.
    ("wire_packets_200k", TrafficLoad::EstablishedConnections(200_000), "Mpps", 1e6),
    ("wire_packets_1m", TrafficLoad::EstablishedConnections(1_000_000), "Mpps", 1e6),
    ("wire_connections", TrafficLoad::NewConnections, "connections/s", 1.0),
    ("wire_udp_flows", TrafficLoad::NewUdpFlows, "flows/s", 1.0),
];
/// The benchmarks that compare two CPUs with one. Each has the same fields as in
/// [`XDP_GENERATOR_BENCHMARKS`].
const CPU_SCALING_BENCHMARKS: [(&str, TrafficLoad, &str, f64); 2] = [
    ("scaling_packets", TrafficLoad::EstablishedConnections(10_000), "Mpps", 1e6),
    ("scaling_connections", TrafficLoad::NewConnections, "connections/s", 1.0),
];
/// The benchmarks that run a pair of daemons. Each has the same fields as in [`XDP_GENERATOR_BENCHMARKS`].
const PAIR_BENCHMARKS: [(&str, TrafficLoad, &str, f64); 2] = [
    ("pair_packets", TrafficLoad::EstablishedConnections(10_000), "Mpps", 1e6),
    ("pair_connections", TrafficLoad::NewConnections, "connections/s", 1.0),
];
/// Number of rounds per run for the `wire_packets` benchmarks. `--runs` sets the number of runs.
const PACKET_ROUNDS_PER_RUN: usize = 10;
/// Number of rounds per run for `wire_connections`. This benchmark uses fewer and longer rounds
/// than `wire_packets`, because a proxy needs time to ramp up.
const CONNECTION_ROUNDS_PER_RUN: usize = 2;
/// Duration of the idle CPU measurement.
const IDLE_DURATION: Duration = Duration::from_secs(3);

#[derive(Debug)]
struct Options {
    run_count: usize,
    round_duration: Duration,
    write_markdown_page: bool,
    skip_slow_benchmarks: bool,
    /// The benchmarks selected by `--only`. Empty means all.
    selected_benchmarks: Vec<String>,
    packet_ring_slot_count: usize,
    connection_rate: u32,
    baseline_binary: Option<PathBuf>,
    baseline_bench: Option<PathBuf>,
}

impl Options {
    /// Returns whether any result of `metric` is selected.
    fn is_metric_selected(&self, metric: &str) -> bool {
        if self.selected_benchmarks.is_empty() {
            return !self.skip_slow_benchmarks || !SLOW_METRICS.contains(&metric);
        }
        self.selected_benchmarks.iter().any(|only| only.split('/').next() == Some(metric))
    }

    /// Returns whether the result `metric/path` is selected.
    fn is_path_selected(&self, metric: &str, path: &str) -> bool {
        let is_it = |only: &String| only == metric || *only == format!("{metric}/{path}");
        self.selected_benchmarks.is_empty() || self.selected_benchmarks.iter().any(is_it)
    }

    /// Returns the number of rounds for `load`, and the duration of each system's turn. Background load changes
    /// within seconds, and many short rounds spread it evenly over all systems.
    fn rounds(&self, load: TrafficLoad) -> (usize, Duration) {
        let rounds_per_run: usize = match load {
            TrafficLoad::EstablishedConnections(_) => PACKET_ROUNDS_PER_RUN,
            TrafficLoad::NewConnections | TrafficLoad::NewUdpFlows => CONNECTION_ROUNDS_PER_RUN,
        };
        (rounds_per_run * self.run_count + 1, self.round_duration / rounds_per_run as u32)
    }
}

fn main() -> ExitCode {
    // The memory benchmark runs each case in a child process by calling this binary with
    // `--memory-of`.
    let mut args = std::env::args().skip(1);
    if let (Some("--memory-of"), Some(name)) = (args.next().as_deref(), args.next()) {
        return match memory::run_memory_benchmark(&name) {
            Ok(mib) => {
                println!("{mib}");
                ExitCode::SUCCESS
            }
            Err(e) => {
                eprintln!("{e:#}");
                ExitCode::FAILURE
            }
        };
    }
    match parse_options().and_then(|o| run_selected_benchmarks(&o)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(e) => {
            eprintln!("bench: {e:#}");
            ExitCode::FAILURE
        }
    }
}

fn run_selected_benchmarks(options: &Options) -> Result<()> {
    if cfg!(debug_assertions) {
        bail!("this is a debug build, whose results would be meaningless: run \"make bench\"");
    }
    let mut lines = Vec::new();
    if let Some(baseline) = &options.baseline_bench
        && options.is_metric_selected(program::METRIC_PREFIX)
    {
        print_progress("comparing the eBPF program's cost per packet with the baseline");
        lines = baseline_program::compare_program_times(baseline, options.run_count, options.round_duration)?;
    } else if options.is_metric_selected(program::METRIC_PREFIX) {
        print_progress("measuring the eBPF program's cost per packet");
        // Short runs skip the large flow counts, because inserting millions of flows is slow.
        let flows = if options.run_count < 5 { &program::FLOW_COUNTS[..2] } else { &program::FLOW_COUNTS };
        let packets = program::packet_count_for_duration(options.round_duration / 4);
        lines = program::measure_all_forwarding_modes(flows, options.run_count, packets)?;
        lines.extend(return_path::measure_reply_packet_cost(options.run_count, packets)?);
    }
    if options.is_metric_selected(flood::METRIC_PREFIX) {
        print_progress("measuring the effect of a SYN flood");
        // Use more rounds, because the median of five was sometimes off by 15 %.
        let runs = if options.skip_slow_benchmarks { options.run_count } else { 4 * options.run_count + 1 };
        lines.extend(flood::measure_syn_flood(
            runs,
            program::packet_count_for_duration(options.round_duration / 4),
        )?);
    }
    if options.is_metric_selected(memory::METRIC_PREFIX)
        || options.is_metric_selected(memory::FLOOD_METRIC_PREFIX)
    {
        print_progress("measuring the memory used by flows");
        lines.extend(memory::run_all_memory_benchmarks(&std::env::current_exe()?)?);
    }
    if options.is_metric_selected(FORWARDING_PLAN_UPDATE_METRIC)
        || options.is_metric_selected(IDLE_CPU_METRIC)
    {
        print_progress("measuring forwarding plan changes and idle CPU time");
        lines.extend(measure_idle_and_reconfiguration_cost(options)?);
    }
    if options.is_metric_selected(idle::METRIC_PREFIX) {
        print_progress("measuring the CPU time and memory of idle daemons");
        let (binary, baseline) = (find_binary_under_test()?, options.baseline_binary.as_deref());
        lines.extend(idle::measure_idle_daemons(&binary, baseline, options.run_count, IDLE_DURATION)?);
    }
    if options.is_metric_selected(engine_thread::METRIC_PREFIX) {
        print_progress("measuring the engine thread's maximum rates");
        lines.extend(engine_thread::measure_engine_thread(options.run_count)?);
    }
    if Metric::ALL.iter().any(|m| options.is_metric_selected(m.name())) {
        let stage = BenchNetwork::build(options.packet_ring_slot_count)?;
        lines.extend(measure_end_to_end(&stage, options)?);
        for lane in &stage.data_paths {
            let (name, counters) = (lane.kind().as_str(), lane.counters());
            for (reason, n) in counters.drops.iter().filter(|(_, n)| *n > 0) {
                println!("data path {name}: {n} frames dropped: {reason}");
            }
            for (event, n) in counters.events.iter().filter(|(event, n)| *n > 0 && event.starts_with("up_")) {
                println!("data path {name}: {n} frames passed to user space: {event}");
            }
            lane.stop();
        }
    }
    for (metric, load, unit, one) in XDP_GENERATOR_BENCHMARKS {
        if options.is_metric_selected(metric) {
            print_progress(metric);
            lines.extend(measure_with_xdp_generator(options, metric, load, unit, one)?);
        }
    }
    for (metric, load, unit, one) in CPU_SCALING_BENCHMARKS {
        if options.is_metric_selected(metric) {
            print_progress(metric);
            lines.extend(measure_cpu_scaling(options, metric, load, unit, one)?);
        }
    }
    if options.is_metric_selected(connection_cost::METRIC_PREFIX) {
        let binary = find_binary_under_test().ok();
        let settings = connection_cost::Settings {
            binary: binary.as_deref(),
            baseline: options.baseline_binary.as_deref(),
            rate: options.connection_rate,
            rounds: options.run_count.saturating_sub(2).max(1),
        };
        let is_selected = |path: &str| options.is_path_selected(connection_cost::METRIC_PREFIX, path);
        lines.extend(connection_cost::measure_connection_cost(settings, is_selected)?);
    }
    for (metric, load, unit, one) in PAIR_BENCHMARKS {
        if options.is_metric_selected(metric) {
            lines.extend(measure_pairs(options, metric, load, (unit, one))?);
        }
    }
    let sweep: SweepReport = sweep_rates(options)?;
    lines.extend(sweep.results);
    print!("{}", report::markdown_table(&lines));
    if options.selected_benchmarks.is_empty() {
        report::write_json(&lines, Path::new("target/bench/results.json"))?;
        if options.write_markdown_page {
            fs::write(
                "target/bench/benchmarks.md",
                report::render_markdown_page(&lines, "make bench ARGS=--docs"),
            )?;
        }
    }
    ensure!(sweep.faults.is_empty(), "clients were harmed below saturation:\n{}", sweep.faults.join("\n"));
    Ok(())
}

/// Measures the highest packet or connection rates of real daemons with a standby.
fn measure_pairs(
    options: &Options,
    metric: &str,
    load: TrafficLoad,
    unit: (&'static str, f64),
) -> Result<Vec<BenchResult>> {
    let current: PathBuf = find_binary_under_test()?;
    let binaries: Binaries<'_> = Binaries { current: &current, baseline: options.baseline_binary.as_deref() };
    let (rounds, turn) = options.rounds(load);
    let settings: saturation::Settings<'_> =
        saturation::Settings { metric, load, unit, binaries, rounds, turn };
    saturation::measure_pairs(settings, |path| options.is_path_selected(metric, path))
}

/// Runs the sweep of the connection rate, if it is selected.
fn sweep_rates(options: &Options) -> Result<SweepReport> {
    if !options.is_metric_selected(rate_sweep::METRIC_PREFIX) {
        return Ok(SweepReport::default());
    }
    let current: PathBuf = find_binary_under_test()?;
    let binaries: Binaries<'_> = Binaries { current: &current, baseline: options.baseline_binary.as_deref() };
    let is_selected = |path: &str| options.is_path_selected(rate_sweep::METRIC_PREFIX, path);
    rate_sweep::sweep_rates(binaries, options.round_duration, is_selected)
}

/// Prints progress to stderr, because a full run takes most of an hour.
fn print_progress(what: &str) {
    eprintln!("bench: {what}");
}

/// Runs the end-to-end benchmarks between client and server on every path.
fn measure_end_to_end(stage: &BenchNetwork, options: &Options) -> Result<Vec<BenchResult>> {
    let mut lines = Vec::new();
    for metric in Metric::ALL.into_iter().filter(|m| options.is_metric_selected(m.name())) {
        let wanted = |path: &str| options.is_path_selected(metric.name(), path);
        let paths: Vec<_> =
            stage.paths.iter().filter(|p| wanted(&p.name) && metric.is_supported_by(p)).collect();
        let mut values: BTreeMap<&str, Vec<f64>> = BTreeMap::new();
        let rounds = metric.measurement_round_count(options.run_count);
        for round in 1..=rounds {
            print_progress(&format!("{} on {} paths, round {round} of {rounds}", metric.name(), paths.len()));
            for path in &paths {
                values.entry(&path.name).or_default().push(metric.measure(
                    &stage.lab,
                    path,
                    options.round_duration,
                )?);
            }
        }
        for path in &paths {
            let full = |name: &str| format!("{}/{name}", metric.name());
            let peers: Vec<_> =
                path.baseline_path_names.iter().filter_map(|p| Some((full(p), values.get(p)?))).collect();
            let ours = &values[path.name.as_str()];
            if peers.is_empty() {
                lines.push(BenchResult::new(full(&path.name), metric.unit(), ours, None));
            }
            for (name, theirs) in peers {
                lines.push(BenchResult::new(full(&path.name), metric.unit(), ours, Some((name, theirs))));
            }
        }
    }
    Ok(lines)
}

/// Measures each data path without traffic: its idle CPU time, and the time to apply a forwarding
/// plan that changes many services.
fn measure_idle_and_reconfiguration_cost(options: &Options) -> Result<Vec<BenchResult>> {
    let (services, backends) = LARGE_SERVICE_AND_BACKEND_COUNTS;
    let (mut rest, mut changes) = (Vec::new(), Vec::new());
    for kind in [DataPathKind::AfPacket, DataPathKind::Tc, DataPathKind::Xdp] {
        let topology = StandardTopology {
            service_segment_backend_count: 1,
            inside_segment_backend_count: 0,
            balancer_count: 1,
            ..StandardTopology::default()
        };
        let lab = Lab::build(&topology.topology())?;
        let lane = data_path::start_data_path(&lab, "lb1", kind, AfPacketConfig::new("eth0", None))?;
        lane.install_plan(data_path::dsr_plan(80))?;
        let renewer = LeaseRenewer::start(Arc::clone(&lane));
        rest.push(BenchResult::new(
            format!("{IDLE_CPU_METRIC}/{}", kind.as_str()),
            "ms/s",
            &[measure_idle_cpu(lab.host("lb1"))?],
            None,
        ));
        drop(renewer);
        let mut milliseconds = Vec::new();
        for revision in 0..options.run_count as u64 {
            // Alternate the weight, so that every service's lookup table changes.
            for weight in [1, 2] {
                let plan =
                    large_forwarding_plan(2 * revision + u64::from(weight) + 1, services, backends, weight);
                let start = Instant::now();
                lane.install_plan(plan)?;
                let took = start.elapsed();
                if weight == 2 {
                    milliseconds.push(took.as_secs_f64() * 1000.0);
                }
            }
        }
        lane.stop();
        changes.push(BenchResult::new(
            format!("{FORWARDING_PLAN_UPDATE_METRIC}/{}", kind.as_str()),
            "ms",
            &milliseconds,
            None,
        ));
    }
    rest.extend(changes);
    Ok(rest)
}

/// Measures packets or connections per second through each data path, with both endpoints simulated
/// in XDP.
fn measure_with_xdp_generator(
    options: &Options,
    metric: &str,
    load: TrafficLoad,
    unit: &'static str,
    one: f64,
) -> Result<Vec<BenchResult>> {
    let full = |name: &str| format!("{metric}/{name}");
    let wanted = |path: &Forwarder| options.is_path_selected(metric, &path.name());
    let (mut paths, mut wires) = (Vec::new(), Vec::new());
    for path in Forwarder::forwarders_supporting_load(load).into_iter().filter(wanted) {
        let name = full(&path.name());
        if let Some(reason) = path.reason_to_skip()? {
            println!("skipping {name}, which \"make vm-bench\" can measure: {reason}");
            continue;
        }
        let wire = XdpGeneratorBenchmark::build(path, load, CpuLayout::ForwardOnCpuZero)
            .with_context(|| name.clone())?;
        paths.push(path);
        wires.push((name, wire));
    }
    let rates = measure_forwarders_in_turn(options, metric, load, one, &mut wires)?;
    let values =
        |name: &str| paths.iter().zip(&rates).find(|(path, _)| path.name() == name).map(|(_, values)| values);
    let mut lines = Vec::new();
    for (path, ours) in paths.iter().zip(&rates) {
        let mut peers: Vec<_> = path.baseline_forwarders().into_iter().map(Forwarder::name).collect();
        peers.retain(|peer| values(peer).is_some());
        if peers.is_empty() {
            lines.push(BenchResult::new(full(&path.name()), unit, ours, None));
        }
        for peer in peers {
            let theirs = values(&peer).map(|theirs| (full(&peer), theirs.as_slice()));
            lines.push(BenchResult::new(full(&path.name()), unit, ours, theirs));
        }
    }
    Ok(lines)
}

/// Measures each data path on one CPU and on two.
fn measure_cpu_scaling(
    options: &Options,
    metric: &str,
    load: TrafficLoad,
    unit: &'static str,
    one: f64,
) -> Result<Vec<BenchResult>> {
    let mut lines = Vec::new();
    if thread::available_parallelism()?.get() < 2 {
        println!("skipping {metric}: it needs two CPUs");
        return Ok(lines);
    }
    let wanted = |path: &Forwarder| options.is_path_selected(metric, &path.name());
    for path in Forwarder::forwarders_for_cpu_scaling_benchmark(load).into_iter().filter(wanted) {
        let prefix = format!("{metric}/{}", path.name());
        let mut layouts = vec![("one_cpu", CpuLayout::OneCpu), ("two_cpus", CpuLayout::TwoCpus)];
        if load == TrafficLoad::NewConnections && !path.uses_direct_server_return() {
            layouts.push(("two_cpus_crossed", CpuLayout::TwoCpusCrossed));
        }
        let mut wires = Vec::new();
        for (name, layout) in layouts {
            let name = format!("{prefix}/{name}");
            let wire = XdpGeneratorBenchmark::build(path, load, layout).with_context(|| name.clone())?;
            wires.push((name, wire));
        }
        let rates = measure_forwarders_in_turn(options, &prefix, load, one, &mut wires)?;
        for (index, ((name, _), ours)) in wires.iter().zip(&rates).enumerate() {
            let single = (index > 0).then(|| (wires[0].0.clone(), rates[0].as_slice()));
            lines.push(BenchResult::new(name.clone(), unit, ours, single));
        }
        if let Some((name, wire)) = wires.get(2) {
            let percent = 100.0 * wire.share_of_crossed_replies()?;
            lines.push(BenchResult::new(format!("{name}/crossed_replies"), "%", &[percent], None));
        }
    }
    Ok(lines)
}

/// Measures the benchmark setups in `wires` in turn, for several rounds. Returns the rates by setup
/// and round. `one` is the divisor for the reported unit, such as 1e6 for Mpps.
fn measure_forwarders_in_turn(
    options: &Options,
    metric: &str,
    load: TrafficLoad,
    one: f64,
    wires: &mut [(String, XdpGeneratorBenchmark)],
) -> Result<Vec<Vec<f64>>> {
    let (rounds, time) = options.rounds(load);
    let mut rates = vec![Vec::new(); wires.len()];
    for round in 1..=rounds {
        if (round - 1) % rounds.div_ceil(options.run_count.max(1)) == 0 {
            print_progress(&format!("{metric}, round {round} of {rounds}"));
        }
        for ((name, wire), values) in wires.iter_mut().zip(&mut rates) {
            values.push(wire.measure_rate(time).with_context(|| name.clone())? / one);
        }
    }
    for (name, wire) in wires.iter() {
        let drops = wire.format_drop_counters();
        if !drops.is_empty() {
            println!("{name} dropped frames:{drops}");
        }
    }
    Ok(rates)
}

/// Returns the CPU time that the data path's idle threads use, in milliseconds per second.
fn measure_idle_cpu(host: &Host) -> Result<f64> {
    // Wait until the kernel has finished confirming recently used neighbours.
    thread::sleep(Duration::from_millis(500));
    let before = data_path::data_path_cpu_time(host)?;
    thread::sleep(IDLE_DURATION);
    Ok((data_path::data_path_cpu_time(host)? - before).as_secs_f64() * 1000.0 / IDLE_DURATION.as_secs_f64())
}

fn parse_options() -> Result<Options> {
    let mut options = Options {
        run_count: 5,
        round_duration: Duration::from_secs(1),
        write_markdown_page: false,
        skip_slow_benchmarks: false,
        selected_benchmarks: vec![],
        packet_ring_slot_count: DEFAULT_RING_SLOTS,
        connection_rate: connection_cost::DEFAULT_RATE,
        baseline_binary: None,
        baseline_bench: None,
    };
    let mut args = std::env::args().skip(1);
    while let Some(arg) = args.next() {
        let mut value = || match args.next() {
            Some(v) => Ok(v),
            None => bail!("{arg} needs a value\n{USAGE}"),
        };
        match arg.as_str() {
            "--quick" => {
                (options.skip_slow_benchmarks, options.run_count, options.round_duration) =
                    (true, 3, Duration::from_millis(250));
            }
            "--docs" => options.write_markdown_page = true,
            "--only" => options.selected_benchmarks = value()?.split(',').map(str::to_owned).collect(),
            "--runs" => options.run_count = value()?.parse()?,
            "--ms" => options.round_duration = Duration::from_millis(value()?.parse()?),
            "--slots" => options.packet_ring_slot_count = value()?.parse()?,
            "--baseline" => options.baseline_binary = Some(value()?.into()),
            "--baseline-bench" => options.baseline_bench = Some(value()?.into()),
            "--rate" => {
                let rate = value()?.parse().ok().filter(|rate| (1000..=500_000).contains(rate));
                options.connection_rate = rate.context("--rate needs a number from 1000 to 500000")?;
            }
            _ => bail!("unknown option {arg}\n{USAGE}"),
        }
    }
    Ok(options)
}
