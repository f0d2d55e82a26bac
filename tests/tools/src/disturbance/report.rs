//! Formats the results of the disturbances as a table.

use std::fmt::Write as _;

use super::round::Measurements;
use super::service::{Group, Service};
use super::verdict::CaseResult;

const COLUMNS: [&str; 9] =
    ["disturbance", "site", "rounds", "broken", "hooks", "two owners", "nat gap", "http gap", "result"];
const LEGEND: &str = "\
broken: connections in nat/http/tcp/floating in all rounds, of ten each per round
hooks: runs for the groups web/floating in all rounds
two owners: rounds in which two hosts claimed a VIP
gap: median/maximum of the longest time without a new connection, in ms
";

pub(super) fn format_table(results: &[CaseResult<'_>]) -> String {
    let mut rows = vec![COLUMNS.map(str::to_owned)];
    rows.extend(results.iter().map(|result| format_row(result, results)));
    let width = |column: usize| rows.iter().map(|row| row[column].len()).max().unwrap_or_default();
    let widths: Vec<usize> = (0..COLUMNS.len()).map(width).collect();
    let mut table = String::new();
    for row in &rows {
        let cells: Vec<String> =
            row.iter().zip(&widths).map(|(cell, &width)| format!("{cell:<width$}")).collect();
        let _ = writeln!(table, "{}", cells.join("  ").trim_end());
    }
    table + LEGEND
}

fn format_row(result: &CaseResult<'_>, all: &[CaseResult<'_>]) -> [String; COLUMNS.len()] {
    let rounds = &result.rounds;
    let verdict = match result.failure(all) {
        Some(failure) => format!("FAILED ({failure})"),
        None if result.site.is_keepalived() => "baseline".to_owned(),
        None => "passed".to_owned(),
    };
    [
        result.disturbance.name.to_owned(),
        result.site.name(),
        rounds.len().to_string(),
        Service::ALL.map(|service| format_sum(rounds, |round| round.count_broken(service))).join("/"),
        Group::ALL.map(|group| format_sum(rounds, |round| round.count_hook_runs(group))).join("/"),
        rounds.iter().filter(|round| !round.split_brain_periods.is_empty()).count().to_string(),
        format_gaps(rounds, 0),
        format_gaps(rounds, 1),
        verdict,
    ]
}

fn format_sum(rounds: &[Measurements], count: impl Fn(&Measurements) -> usize) -> String {
    rounds.iter().map(count).sum::<usize>().to_string()
}

/// Formats the gaps of the service at `index` in [`Service::WITH_NEW_CONNECTIONS`].
fn format_gaps(rounds: &[Measurements], index: usize) -> String {
    let mut gaps: Vec<_> = rounds.iter().filter_map(|round| round.new_connection_gaps[index]).collect();
    gaps.sort();
    match gaps.last() {
        Some(longest) => format!("{}/{}", gaps[gaps.len() / 2].as_millis(), longest.as_millis()),
        None => "-".to_owned(),
    }
}
