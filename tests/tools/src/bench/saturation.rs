//! Measures the highest rates of a pair, with the traffic of [`super::wire`].
//!
//! Idle daemons use CPU time too, so only one group of systems runs at a time. Its members take turns with
//! nftables, and with the same services of a baseline binary.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};
use komainu_packet::lane::DataPathKind;
use komainu_packet::plan::Mode;

use super::pair::{Binaries, OWNER, Pair, STANDBY};
use super::report::BenchResult;
use super::wire::{
    CpuLayout, Forwarder, MODES, STATEFUL_SCHEDULERS, ServiceFeature, TrafficLoad, XdpGeneratorBenchmark,
};

/// The settings of the benchmark.
#[derive(Clone, Copy, Debug)]
pub struct Settings<'a> {
    /// The prefix of the result names.
    pub metric: &'a str,
    /// The traffic.
    pub load: TrafficLoad,
    /// The unit of the results, and the divisor that converts a rate to it.
    pub unit: (&'static str, f64),
    /// The daemons to measure.
    pub binaries: Binaries<'a>,
    /// The number of rounds.
    pub rounds: usize,
    /// The time for which each system forwards in a round.
    pub turn: Duration,
}

/// A running system, with its rate in each round.
struct System {
    name: String,
    /// The systems to compare it with.
    peers: Vec<String>,
    wire: XdpGeneratorBenchmark,
    rates: Vec<f64>,
}

/// Measures the paths whose names `is_selected` accepts.
///
/// # Errors
/// Fails if a system does not start or forwards nothing, or if a standby does not catch up afterwards.
pub fn measure_pairs(settings: Settings<'_>, is_selected: impl Fn(&str) -> bool) -> Result<Vec<BenchResult>> {
    let mut results: Vec<BenchResult> = Vec::new();
    for mut group in groups(settings.load) {
        group.retain(|forwarder| is_selected(&forwarder.name()));
        let Some(first) = group.first() else { continue };
        eprintln!("bench: {}/{}", settings.metric, first.name());
        let mut systems: Vec<System> = start_systems(settings, &group)?;
        measure_in_turn(settings, &mut systems)?;
        results.extend(summarise(settings, &systems, *first));
    }
    Ok(results)
}

fn groups(load: TrafficLoad) -> Vec<Vec<Forwarder>> {
    let mut groups: Vec<Vec<Forwarder>> =
        [Mode::Dsr, Mode::Nat].map(|mode| vec![Forwarder::Komainu(DataPathKind::AfPacket, mode)]).to_vec();
    for kind in [DataPathKind::Tc, DataPathKind::Xdp] {
        for mode in [Mode::Dsr, Mode::Nat] {
            let mut group: Vec<Forwarder> = vec![Forwarder::Komainu(kind, mode)];
            group.push(Forwarder::With(kind, mode, ServiceFeature::AddressList));
            group.extend((mode == Mode::Dsr).then_some(Forwarder::With(
                kind,
                mode,
                ServiceFeature::Tracking,
            )));
            groups.push(group);
        }
        // Only a connection's first packet meets the scheduler.
        for scheduler in STATEFUL_SCHEDULERS.into_iter().filter(|_| load == TrafficLoad::NewConnections) {
            groups.extend(MODES.map(|mode| vec![Forwarder::Scheduled(kind, mode, scheduler)]));
        }
    }
    groups
}

/// Starts nftables, followed by the pairs.
fn start_systems(settings: Settings<'_>, group: &[Forwarder]) -> Result<Vec<System>> {
    let wire: XdpGeneratorBenchmark =
        XdpGeneratorBenchmark::build(Forwarder::Nftables, settings.load, CpuLayout::ForwardOnCpuZero)?;
    let mut systems: Vec<System> =
        vec![System { name: Forwarder::Nftables.name(), peers: Vec::new(), wire, rates: Vec::new() }];
    for &forwarder in group {
        let mut builds: Vec<(String, &Path)> = settings.binaries.named(forwarder);
        // The results of a setting are compared with the same binary without it.
        if matches!(forwarder, Forwarder::With(..)) {
            builds.truncate(1);
        }
        for (name, binary) in builds {
            let wire: XdpGeneratorBenchmark =
                XdpGeneratorBenchmark::build_pair(forwarder, settings.load, binary)
                    .with_context(|| name.clone())?;
            let mut peers: Vec<String> =
                forwarder.baseline_forwarders().into_iter().map(Forwarder::name).collect();
            peers.push(format!("{name}_baseline"));
            systems.push(System { name, peers, wire, rates: Vec::new() });
        }
    }
    Ok(systems)
}

fn measure_in_turn(settings: Settings<'_>, systems: &mut [System]) -> Result<()> {
    // The first round lets the tables grow, and does not count.
    for round in 0..=settings.rounds {
        for system in systems.iter_mut() {
            let rate: f64 = system.wire.measure_rate(settings.turn).with_context(|| system.name.clone())?;
            system.rates.extend((round > 0).then_some(rate / settings.unit.1));
        }
        // The expiry of a system's flows slows its successor, so the order changes.
        systems[1..].reverse();
    }
    for system in systems.iter() {
        let Some(pair) = system.wire.pair() else { continue };
        let work: String = describe_work(pair).with_context(|| system.name.clone())?;
        println!("{}/{}: {work}", settings.metric, system.name);
    }
    Ok(())
}

/// Describes what the standby has received and what the owner has dropped.
fn describe_work(pair: &Pair) -> Result<String> {
    pair.wait_for_standby()?;
    let adopted: f64 = pair.metric(STANDBY, "komainu_flow_sync_flows_total{what=\"adopted\"}")?;
    let full: f64 = pair.metric(OWNER, "komainu_flow_sync_full_total")?;
    let drops: String = pair.format_drop_counters()?;
    let drops: &str = if drops.is_empty() { " none" } else { &drops };
    Ok(format!("{adopted} updates adopted, {full} full synchronisations, dropped frames:{drops}"))
}

fn summarise(settings: Settings<'_>, systems: &[System], first: Forwarder) -> Vec<BenchResult> {
    let full_name = |system: &System| match system.wire.pair() {
        Some(_) => format!("{}/{}", settings.metric, system.name),
        None => format!("{}/{}_beside_{}", settings.metric, system.name, first.name()),
    };
    let mut results: Vec<BenchResult> = Vec::new();
    for system in systems {
        if system.peers.is_empty() {
            results.push(BenchResult::new(full_name(system), settings.unit.0, &system.rates, None));
        }
        for peer in systems.iter().filter(|peer| system.peers.contains(&peer.name)) {
            let theirs: (String, &[f64]) = (full_name(peer), &peer.rates);
            results.push(BenchResult::new(full_name(system), settings.unit.0, &system.rates, Some(theirs)));
        }
    }
    results
}
