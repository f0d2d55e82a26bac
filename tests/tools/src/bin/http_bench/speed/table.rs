//! Formats the results as the Markdown tables of `docs/performance.md`.

use komainu_tools::bench::report::median;

use super::column::Column;
use crate::cpu::CpuUsage;
use crate::turns::LoadResult;

/// The result of one system in one round.
pub struct Sample {
    pub column: Column,
    pub result: LoadResult,
}

pub struct RowResult {
    pub name: &'static str,
    /// The first round has all systems of the row.
    pub rounds: Vec<Vec<Sample>>,
}

/// Prints a table for each build of Komainu that has run.
pub fn print_tables(rows: &[RowResult]) {
    println!(
        "\nEach table has one system's request rate / CPU time per request, and the same two values relative to \
         the other systems.\nThe CPU time is that of the proxy, and what the load adds to both balancers' daemons. \
         Ratios are medians of the rounds."
    );
    for subject in Column::SUBJECTS {
        print_table(subject, rows);
    }
}

fn print_table(subject: Column, rows: &[RowResult]) {
    let rows: Vec<&RowResult> = rows.iter().filter(|row| row.has(subject)).collect();
    if rows.is_empty() {
        return;
    }
    let mut others: Vec<Column> = subject.compared_systems();
    others.retain(|other| rows.iter().any(|row| row.has(*other)));
    let titles: String = others.iter().map(|other| format!(" {} |", other.title())).collect();
    println!("\n| Load | {} |{titles}", subject.title());
    println!("|---|{}", "---:|".repeat(1 + others.len()));
    for row in rows {
        let rate: f64 = median(&row.values(subject, LoadResult::rate));
        let cpu_us: f64 = median(&row.values(subject, LoadResult::cpu_us));
        let cells: String = others.iter().map(|other| row.ratio_cell(subject, *other)).collect();
        println!("| {} | {rate:.0} / {cpu_us:.0} µs |{cells}", row.name);
    }
}

impl RowResult {
    /// Prints the rounds of each system, and the parts of its CPU time.
    pub fn print_details(&self) {
        println!("{}", self.name);
        for column in self.rounds[0].iter().map(|sample| sample.column) {
            let rates: Vec<f64> = self.values(column, LoadResult::rate);
            let times: Vec<f64> = self.values(column, LoadResult::cpu_us);
            println!("  {:23} {rates:.0?} requests/s, {times:.1?} µs", column.title());
            println!("  {:23} {}", "", self.describe_cpu_time(column));
        }
    }

    fn describe_cpu_time(&self, column: Column) -> String {
        let mut usage: CpuUsage = CpuUsage::default();
        let mut requests: f64 = 0.0;
        for result in self.results(column) {
            usage += result.cpu;
            requests += result.requests;
        }
        let microseconds = |seconds: f64| seconds * 1e6 / requests;
        let percent = |part: f64, whole: f64| if whole > 0.0 { 100.0 * part / whole } else { 0.0 };
        format!(
            "proxy {:.1} µs ({:.0}% kernel), daemons {:.1} µs, whole machine {:.1} µs ({:.0}% kernel)",
            microseconds(usage.proxy),
            percent(usage.sampled_proxy.kernel, usage.sampled_proxy.total),
            microseconds(usage.daemons),
            microseconds(usage.machine.total),
            percent(usage.machine.kernel, usage.machine.total),
        )
    }

    fn ratio_cell(&self, subject: Column, other: Column) -> String {
        if !self.has(other) {
            return " |".to_owned();
        }
        let rate: f64 = self.median_ratio(subject, other, LoadResult::rate);
        let cpu_time: f64 = self.median_ratio(subject, other, LoadResult::cpu_us);
        format!(" {rate:.2} / {cpu_time:.2} |")
    }

    /// Returns the median of the rounds in which both systems have run.
    fn median_ratio(&self, subject: Column, other: Column, value: fn(&LoadResult) -> f64) -> f64 {
        let ratio = |round: &[Sample]| Some(value(find(round, subject)?) / value(find(round, other)?));
        let ratios: Vec<f64> = self.rounds.iter().filter_map(|round| ratio(round)).collect();
        median(&ratios)
    }

    fn has(&self, column: Column) -> bool {
        self.results(column).next().is_some()
    }

    fn values(&self, column: Column, value: fn(&LoadResult) -> f64) -> Vec<f64> {
        self.results(column).map(value).collect()
    }

    fn results(&self, column: Column) -> impl Iterator<Item = &LoadResult> {
        self.rounds.iter().filter_map(move |round| find(round, column))
    }
}

fn find(round: &[Sample], column: Column) -> Option<&LoadResult> {
    round.iter().find(|sample| sample.column == column).map(|sample| &sample.result)
}
