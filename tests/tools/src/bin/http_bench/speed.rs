//! Compares the request rate and the proxy's CPU time with those of the proxies that a user would otherwise run.
//!
//! Each system has its own lab with the same addresses and the same backend. The load generators of the labs take
//! turns, and every ratio comes from one such round.

mod peers;
mod systems;
mod table;
mod workload;

use std::fs;

use anyhow::{Context, Result, ensure};
use komainu_packet::lane::DataPathKind;
use komainu_tests::with_data_path;

use self::systems::System;
use self::table::{Column, Sample, Table};
use self::workload::Workload::{
    self, Close, File, Http, Http2, Https, HttpsFile, NatClose, Spread, Tcp, TcpFile,
};
use crate::turns::{self, PausedLoad};

const MANY_SITES: usize = 300;

pub struct Options {
    pub rounds: usize,
    pub seconds: usize,
    /// A row runs if its name contains one of these texts, or if there are none.
    pub rows: Vec<String>,
    /// The binary of another build.
    pub baseline: Option<String>,
}

/// The systems that run side by side.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Comparison {
    OneSite,
    ManySites,
    XdpWithTc,
    /// The baseline is the same cluster without an address list.
    AddressList(DataPathKind),
}
use Comparison::{AddressList, ManySites, OneSite, XdpWithTc};

const ROWS: [(&str, Comparison, Workload); 20] = [
    ("1 site, HTTP", OneSite, Http),
    ("1 site, HTTPS", OneSite, Https),
    ("1 site, HTTP/2", OneSite, Http2),
    ("1 site, one HTTP request per connection", OneSite, Close),
    ("1 site, files of 1 MB, HTTP", OneSite, File),
    ("1 site, files of 1 MB, HTTPS", OneSite, HttpsFile),
    ("300 sites, HTTP", ManySites, Http),
    ("300 sites, HTTPS", ManySites, Https),
    ("300 sites, HTTP/2", ManySites, Http2),
    ("300 sites, HTTPS to all in turn", ManySites, Spread),
    ("`xdp`, mode `http`", XdpWithTc, Http),
    ("`xdp`, mode `http`, files of 1 MB", XdpWithTc, File),
    ("`xdp`, mode `tcp`", XdpWithTc, Tcp),
    ("`xdp`, mode `tcp`, files of 1 MB", XdpWithTc, TcpFile),
    ("`tc` with a list, HTTP", AddressList(DataPathKind::Tc), Http),
    ("`tc` with a list, one HTTP request per connection", AddressList(DataPathKind::Tc), Close),
    ("`tc` with a list, the same in mode `nat`", AddressList(DataPathKind::Tc), NatClose),
    ("`xdp` with a list, HTTP", AddressList(DataPathKind::Xdp), Http),
    ("`xdp` with a list, one HTTP request per connection", AddressList(DataPathKind::Xdp), Close),
    ("`xdp` with a list, the same in mode `nat`", AddressList(DataPathKind::Xdp), NatClose),
];

/// Measures the selected rows, and prints them as a table.
pub fn run_speed_bench(options: &Options) -> Result<()> {
    let is_selected =
        |name: &str| options.rows.is_empty() || options.rows.iter().any(|text| name.contains(text));
    let rows: Vec<_> = ROWS.iter().filter(|(name, ..)| is_selected(name)).collect();
    ensure!(!rows.is_empty(), "no row matches --rows: the rows are {:#?}", ROWS.map(|(name, ..)| name));
    let mut table = Table::default();
    for rows in rows.chunk_by(|one, other| one.1 == other.1) {
        let systems = start_systems(rows[0].1, options)?;
        for (name, _, workload) in rows {
            let measure = |_| measure_round(&systems, *workload, options.seconds).context(*name);
            let rounds = (0..options.rounds).map(measure).collect::<Result<Vec<_>>>()?;
            table.add_row(name, &rounds);
        }
    }
    println!(
        "\nKomainu's request rate / its proxy's CPU time per request, relative to each other system. \
         Medians of {} rounds of {} s.\n\n{table}",
        options.rounds, options.seconds
    );
    Ok(())
}

/// Starts the build under test, followed by the systems that it is compared with.
fn start_systems(comparison: Comparison, options: &Options) -> Result<Vec<System>> {
    if comparison == XdpWithTc {
        return Ok(vec![
            System::start_without_offloads(Column::Own, DataPathKind::Xdp)?,
            System::start_without_offloads(Column::Tc, DataPathKind::Tc)?,
        ]);
    }
    if let AddressList(data_path) = comparison {
        let start = |column| with_data_path(data_path, || System::start_komainu(column, None, 1));
        return Ok(vec![start(Column::Own)?.with_address_list(), start(Column::Baseline)?]);
    }
    let site_count = if comparison == ManySites { MANY_SITES } else { 1 };
    let own = System::start_komainu(Column::Own, None, site_count)?;
    let certificate = fs::read_to_string(own.certificate_path())?;
    let mut systems = vec![own];
    for column in [Column::Haproxy, Column::HaproxyWithRetry, Column::Nginx] {
        systems.push(System::start_peer(column, site_count, &certificate)?);
    }
    if let Some(binary) = options.baseline.as_deref().filter(|_| comparison == OneSite) {
        systems.push(System::start_komainu(Column::Baseline, Some(binary), site_count)?);
    }
    Ok(systems)
}

/// Loads each system for `seconds` in total.
fn measure_round(systems: &[System], workload: Workload, seconds: usize) -> Result<Vec<Sample>> {
    let total_seconds = seconds * systems.len();
    let mut loads = Vec::new();
    let mut cpu_times_before = Vec::new();
    for system in systems {
        cpu_times_before.push(system.proxy_cpu_time()?);
        let command = workload.command(system.lab().dir(), system.site_count, total_seconds)?;
        loads.push(PausedLoad::start(system.lab(), command)?);
    }
    turns::run_in_turns(&mut loads, total_seconds)?;
    let mut samples = Vec::new();
    for ((system, load), before) in systems.iter().zip(&loads).zip(cpu_times_before) {
        let result = load.result(false).context(system.column.title())?;
        let cpu_us = (system.proxy_cpu_time()? - before).as_secs_f64() * 1e6 / result.requests;
        samples.push(Sample { column: system.column, rate: result.rate(), cpu_us });
    }
    Ok(samples)
}
