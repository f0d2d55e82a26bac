//! Compares the request rate and the CPU time with those of the proxies that a user would otherwise run.
//!
//! Each system has its own lab with the same addresses and the same backend. The load generators of the labs take
//! turns, and every ratio comes from one such round.

pub mod column;
pub mod peers;
pub mod rows;
mod systems;
mod table;
mod workload;

use std::fs;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use komainu_packet::lane::DataPathKind;
use komainu_tests::with_data_path;

use self::column::Column;
use self::rows::{Comparison, ROWS, Row, RowFilter};
use self::systems::System;
use self::table::{RowResult, Sample};
use self::workload::Workload;
use crate::programs::Program;
use crate::turns::{self, LoadResult, PausedLoad};

const MANY_SITES: usize = 300;
const CORE_ROUNDS: usize = 9;
/// The other rows and the secondary systems run in every third of these rounds.
const SECONDARY_ROUND_INTERVAL: usize = 3;

pub struct Options {
    /// The number of rounds of every row and system.
    pub rounds: Option<usize>,
    pub seconds: usize,
    /// A row runs if it matches one of these filters, or if there are none.
    pub rows: Vec<RowFilter>,
    /// The selection from [`Column::optional`].
    pub systems: Vec<Column>,
    /// The binary of another build.
    pub baseline: Option<String>,
}

impl Options {
    fn selects_row(&self, row: &Row) -> bool {
        self.rows.is_empty() || self.rows.iter().any(|filter| filter.matches(row))
    }

    fn selects_system(&self, column: Column) -> bool {
        match column {
            Column::Own | Column::Tc | Column::WithoutList => true,
            Column::Baseline => self.baseline.is_some(),
            Column::BaselineWithoutRetries => {
                self.baseline.is_some() && self.systems.contains(&Column::OwnWithoutRetries)
            }
            _ => self.systems.contains(&column),
        }
    }
}

/// Measures the selected rows, and prints them as tables.
pub fn run_speed_bench(mut options: Options) -> Result<()> {
    let rows: Vec<&Row> = ROWS.iter().filter(|row| options.selects_row(row)).collect();
    ensure!(!rows.is_empty(), "no row matches: the rows are {:#?}", ROWS.each_ref().map(|row| row.name));
    options.systems.retain(|column| column.optional_program().is_none_or(Program::report_presence));
    let mut results: Vec<RowResult> = Vec::new();
    for rows in rows.chunk_by(|one, other| one.comparison == other.comparison) {
        let systems: Vec<System> = start_systems(rows, &options)?;
        for row in rows {
            let result: RowResult = measure_row(row, &systems, &options).context(row.name)?;
            result.print_details();
            results.push(result);
        }
    }
    table::print_tables(&results);
    Ok(())
}

/// Starts the build under test, followed by the systems that `rows` compare it with.
fn start_systems(rows: &[&Row], options: &Options) -> Result<Vec<System>> {
    let comparison: Comparison = rows[0].comparison;
    let mut systems: Vec<System> = Vec::new();
    for &column in comparison.columns() {
        if options.selects_system(column) && rows.iter().any(|row| row.includes(column)) {
            let system: Result<System> = start_system(comparison, column, systems.first(), options);
            systems.push(system.with_context(|| format!("failed to start {}", column.title()))?);
        }
    }
    Ok(systems)
}

/// Starts one system. A peer uses the certificate of `own`.
fn start_system(
    comparison: Comparison,
    column: Column,
    own: Option<&System>,
    options: &Options,
) -> Result<System> {
    let is_baseline: bool = matches!(column, Column::Baseline | Column::BaselineWithoutRetries);
    let binary: Option<&str> = options.baseline.as_deref().filter(|_| is_baseline);
    let site_count: usize = if comparison == Comparison::ManySites { MANY_SITES } else { 1 };
    let start_komainu = || System::start_komainu(column, binary, site_count);
    match (comparison, column) {
        (Comparison::XdpWithTc, Column::Tc) => {
            System::start_without_offloads(column, binary, DataPathKind::Tc)
        }
        (Comparison::XdpWithTc, _) => System::start_without_offloads(column, binary, DataPathKind::Xdp),
        (Comparison::AddressList(data_path), Column::Own) => {
            Ok(with_data_path(data_path, start_komainu)?.with_address_list())
        }
        (Comparison::AddressList(data_path), _) => with_data_path(data_path, start_komainu),
        _ if Column::SUBJECTS.contains(&column) => start_komainu(),
        _ => {
            let own: &System = own.context("the build under test must start first")?;
            System::start_peer(column, site_count, &fs::read_to_string(own.certificate_path())?)
        }
    }
}

fn measure_row(row: &Row, systems: &[System], options: &Options) -> Result<RowResult> {
    let mut rounds: Vec<Vec<Sample>> = Vec::new();
    for round in 0..options.rounds.unwrap_or(CORE_ROUNDS) {
        let is_complete: bool = options.rounds.is_some() || round.is_multiple_of(SECONDARY_ROUND_INTERVAL);
        if !is_complete && !row.is_core {
            continue;
        }
        let mut selected: Vec<&System> =
            systems.iter().filter(|system| row.includes(system.column)).collect();
        selected.retain(|system| is_complete || !system.column.is_secondary());
        // No system may gain from always following the same other one.
        if !round.is_multiple_of(2) {
            selected.reverse();
        }
        rounds.push(measure_round(&selected, row.workload, options.seconds)?);
    }
    Ok(RowResult { name: row.name, rounds })
}

/// Loads each system for `seconds` in total.
fn measure_round(systems: &[&System], workload: Workload, seconds: usize) -> Result<Vec<Sample>> {
    let total_seconds: usize = seconds * systems.len();
    let mut loads: Vec<PausedLoad> = Vec::new();
    for system in systems {
        let command: Command = workload.command(system.lab().dir(), system.site_count, total_seconds)?;
        loads.push(PausedLoad::start(system.lab(), command, system.cpu_meter.clone())?);
    }
    turns::run_in_turns(&mut loads, total_seconds)?;
    let mut samples: Vec<Sample> = Vec::new();
    for (system, load) in systems.iter().zip(&loads) {
        let result: LoadResult = load.result(false).context(system.column.title())?;
        samples.push(Sample { column: system.column, result });
    }
    Ok(samples)
}
