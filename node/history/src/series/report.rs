//! Sums up the traffic of a period: in total, by month and over time.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};
use std::ops::Range;

use komainu_diagnosis::traffic::response_times::bucket_time_us;
use komainu_proto::admin::{
    BackendReport, ReportRequest, ReportResponse, ResponseTimes, ServiceReport, TimeSpan, TrafficInterval,
    TrafficPoint,
};
use komainu_state::State;
use komainu_view::render::time::start_of_next_month;
use komainu_view::traffic::to_service_traffic;

use super::layout::{
    BACKENDS, DAY_MS, IMPORT_TABLE, IMPORTED_ORIGIN, MINUTE_MS, Resolutions, SAMPLE_INTERVAL_MS, SERVICES,
    round_down,
};
use super::rollup::visit_period;
use super::row::{self, Row, Rows};
use super::sampler::backend_key;
use super::store::SeriesStore;

/// The highest value of `max_intervals`, which allows every hour of 13 months.
pub const MAX_INTERVALS: u32 = 10_000;
const DEFAULT_INTERVALS: u32 = 300;
const MAX_DASHBOARD_INTERVALS: u32 = 30;
const MAX_BACKENDS_WITH_INTERVALS: usize = 5;
/// The possible lengths of an interval in seconds. Longer intervals are whole days.
const STEPS_SECONDS: [u64; 13] = [10, 20, 30, 60, 120, 300, 600, 900, 1800, 3600, 7200, 21_600, 43_200];
/// A shorter gap in the records is not reported.
const MIN_GAP_MS: u64 = 5 * MINUTE_MS;

/// The sums of all balancers for one period.
pub struct PeriodSums {
    period: Range<u64>,
    recorded_ms: u64,
    pub rows: Rows,
}

/// Sums up the rows whose keys begin with `prefix`.
pub fn sum_period(
    store: &mut SeriesStore,
    tables: Resolutions,
    period: Range<u64>,
    prefix: &str,
) -> PeriodSums {
    sum_groups(store, tables, period, prefix, |key| key)
}

/// Like [`sum_period`], but adds each row to the sum that `group_of` names.
fn sum_groups(
    store: &mut SeriesStore,
    tables: Resolutions,
    period: Range<u64>,
    prefix: &str,
    group_of: fn(&str) -> &str,
) -> PeriodSums {
    let [.., coarsest] = tables;
    let mut rows = Rows::new();
    let mut longest_ms: u64 = 0;
    let mut imported_ms: u64 = 0;
    for origin in store.origins() {
        let recorded_ms = visit_period(store, coarsest, origin, period.clone(), prefix, &mut |key, row| {
            row::add_row(&mut rows, group_of(key), row)
        });
        match origin {
            IMPORTED_ORIGIN => imported_ms = recorded_ms,
            _ => longest_ms = longest_ms.max(recorded_ms),
        }
    }
    PeriodSums { period, recorded_ms: longest_ms.saturating_add(imported_ms), rows }
}

impl PeriodSums {
    fn to_interval(&self, row: &Row, now_ms: u64) -> TrafficInterval {
        let mean = |seconds: u64| (seconds as f64 * 1000.0 / self.recorded_ms.max(1) as f64).round() as u64;
        TrafficInterval {
            from_unix_ms: self.period.start,
            until_unix_ms: self.period.end.min(now_ms),
            recorded_ms: self.recorded_ms,
            // A client that is turned away fails without a connection, but it belongs to the total.
            connections: row.connections.max(row.errors.saturating_add(row.failed_connections)),
            bytes: row.bytes,
            errors: row.errors,
            failed_connections: row.failed_connections,
            unavailable_ms: row.unavailable_ms,
            open: mean(row.open_seconds),
            queued: mean(row.queued_seconds),
            response_times: response_times(row),
        }
    }

    /// Returns the figures of one key, which are 0 without a row. Returns `None` if nothing was recorded.
    fn interval_of(&self, key: &str, now_ms: u64) -> Option<TrafficInterval> {
        (self.recorded_ms > 0)
            .then(|| self.to_interval(self.rows.get(key).unwrap_or(&Row::default()), now_ms))
    }
}

fn response_times(row: &Row) -> Option<ResponseTimes> {
    let (peak_bucket, peak_at_unix_ms) = row.peak?;
    Some(ResponseTimes {
        median_us: row.response_times.percentile_us(50)?,
        p95_us: row.response_times.percentile_us(95)?,
        peak_us: bucket_time_us(peak_bucket),
        peak_at_unix_ms,
    })
}

/// Divides `period` at the times that `next_boundary` returns.
fn divide(period: &Range<u64>, next_boundary: impl Fn(u64) -> u64) -> Vec<Range<u64>> {
    let starts = std::iter::successors(Some(period.start), |start| Some(next_boundary(*start)));
    starts
        .take_while(|start| *start < period.end)
        .map(|start| start..next_boundary(start).min(period.end))
        .collect()
}

/// Returns the current names of the services and backends that were renamed, by the keys of their rows.
fn current_names(state: &State) -> HashMap<String, &str> {
    let mut names = HashMap::new();
    for service in &state.services {
        names.extend(service.config.internal_name.clone().map(|key| (key, service.config.name.as_str())));
        for backend in service.configured_backends().filter(|backend| backend.config.internal_name.is_some())
        {
            names.insert(
                backend_key(service.config.internal_name(), backend.config.internal_name()),
                &backend.config.name,
            );
        }
    }
    names
}

struct TrafficQuery<'a> {
    store: &'a mut SeriesStore,
    request: &'a ReportRequest,
    now_ms: u64,
    /// The key of the requested service.
    service_key: Option<&'a str>,
    names: HashMap<String, &'a str>,
    /// The reports by the keys of their services.
    services: BTreeMap<String, ServiceReport>,
}

/// Returns a response with the services, the intervals and the gaps of `requested`. The period is widened to the
/// resolution at which it is still stored.
pub fn build(
    store: &mut SeriesStore,
    state: &State,
    request: &ReportRequest,
    requested: Range<u64>,
    now_ms: u64,
) -> ReportResponse {
    let service_key = request
        .service
        .as_deref()
        .map(|name| state.service_named(name).map_or(name, |s| s.config.internal_name()));
    let mut query = TrafficQuery {
        store,
        request,
        now_ms,
        service_key,
        names: current_names(state),
        services: BTreeMap::new(),
    };
    let resolution_ms = query.resolution_ms(&requested);
    let end_resolution_ms = query.resolution_ms(&(requested.end..requested.end + 1));
    let period =
        round_down(requested.start, resolution_ms)..requested.end.next_multiple_of(end_resolution_ms);
    let step_ms = query.step_ms(requested.end - requested.start, resolution_ms);
    let steps = match request.max_intervals {
        Some(1) => vec![period.clone()],
        _ => divide(&period, |start| round_down(start, step_ms) + step_ms),
    };
    query.add_totals_and_months(&period);
    let intervals = query.add_service_intervals(&steps);
    query.add_backends(&period, &steps);
    if request.max_intervals.is_none() {
        query.add_five_minute_points(&period);
    }
    ReportResponse {
        since_unix_ms: requested.start,
        until_unix_ms: requested.end,
        gaps: find_gaps(query.store, &requested, now_ms),
        services: query.services.into_values().collect(),
        intervals,
        ..ReportResponse::default()
    }
}

impl TrafficQuery<'_> {
    /// Returns the shortest interval that is stored for all of `period`.
    fn resolution_ms(&self, period: &Range<u64>) -> u64 {
        let kept =
            SERVICES.into_iter().find(|table| self.store.kept_since_ms(*table, self.now_ms) <= period.start);
        let by_age = kept.map_or(DAY_MS, |table| table.interval_ms());
        let slots = round_down(period.start, IMPORT_TABLE.interval_ms())..period.end;
        let has_imports =
            !self.request.dashboard && !self.store.blocks(IMPORT_TABLE, IMPORTED_ORIGIN, slots).is_empty();
        by_age.max(if has_imports { IMPORT_TABLE.interval_ms() } else { SAMPLE_INTERVAL_MS })
    }

    fn step_ms(&self, duration_ms: u64, resolution_ms: u64) -> u64 {
        let limit = if self.request.dashboard { MAX_DASHBOARD_INTERVALS } else { MAX_INTERVALS };
        let count = self.request.max_intervals.unwrap_or(DEFAULT_INTERVALS).clamp(1, limit);
        // The caller reads the clock slightly earlier than the node, which must not double the step.
        let shortest_ms = (round_down(duration_ms, SAMPLE_INTERVAL_MS) / u64::from(count)).max(resolution_ms);
        let mut steps = STEPS_SECONDS.into_iter().map(|seconds| seconds * 1000);
        steps.find(|step_ms| *step_ms >= shortest_ms).unwrap_or(shortest_ms.next_multiple_of(DAY_MS))
    }

    fn sum_services(&mut self, period: &Range<u64>) -> PeriodSums {
        let mut sums = sum_period(self.store, SERVICES, period.clone(), self.service_key.unwrap_or_default());
        sums.rows.retain(|key, _| self.service_key.is_none_or(|wanted| wanted == key));
        sums
    }

    fn add_totals_and_months(&mut self, period: &Range<u64>) {
        let mut total = PeriodSums { period: period.clone(), recorded_ms: 0, rows: Rows::new() };
        for month in divide(period, start_of_next_month) {
            let sums = self.sum_services(&month);
            total.recorded_ms += sums.recorded_ms;
            for (key, row) in &sums.rows {
                row::add_row(&mut total.rows, key, row);
                let from_unix_ms = month.start.max(total.rows[key].first_ms);
                let interval = TrafficInterval { from_unix_ms, ..sums.to_interval(row, self.now_ms) };
                self.services.entry(key.clone()).or_default().months.push(interval);
            }
        }
        for (key, row) in &total.rows {
            let report = self.services.entry(key.clone()).or_default();
            report.service = self.names.get(key).copied().unwrap_or(key).to_owned();
            report.total =
                Some(TrafficInterval { from_unix_ms: row.first_ms, ..total.to_interval(row, self.now_ms) });
        }
    }

    /// Returns the intervals of all services together.
    fn add_service_intervals(&mut self, steps: &[Range<u64>]) -> Vec<TrafficInterval> {
        let mut together = Vec::new();
        let is_detailed = self.request.dashboard || self.service_key.is_some();
        for step in steps {
            let sums = match is_detailed {
                true => self.sum_services(step),
                false => sum_groups(self.store, SERVICES, step.clone(), "", |_| "all"),
            };
            let mut all = Row::default();
            sums.rows.values().for_each(|row| all.add(row));
            all.unavailable_ms = 0;
            together.extend((sums.recorded_ms > 0).then(|| sums.to_interval(&all, self.now_ms)));
            if is_detailed {
                for (key, report) in &mut self.services {
                    report.intervals.extend(sums.interval_of(key, self.now_ms));
                }
            }
        }
        together
    }

    fn add_backends(&mut self, period: &Range<u64>, steps: &[Range<u64>]) {
        let prefix = self.service_key.map(|service| backend_key(service, "")).unwrap_or_default();
        let totals = sum_period(self.store, BACKENDS, period.clone(), &prefix);
        let mut slowest_first: Vec<(&String, &Row)> = totals.rows.iter().collect();
        slowest_first.sort_by_cached_key(|(_, row)| {
            Reverse((
                row.peak.map(|(bucket, _)| bucket),
                row.response_times.percentile_bucket(95),
                row.connections,
            ))
        });
        let is_detailed = self.request.dashboard || self.service_key.is_some();
        let mut with_intervals: Vec<(&str, &str, usize)> = Vec::new();
        for (key, row) in slowest_first {
            let Some((service, backend)) = key.split_once('/') else { continue };
            let Some(report) = self.services.get_mut(service) else { continue };
            let backend = self.names.get(key).copied().unwrap_or(backend).to_owned();
            let position = report.backends.len();
            if (position > 0 && !is_detailed)
                || self.request.backend.as_ref().is_some_and(|wanted| *wanted != backend)
            {
                continue;
            }
            if self.request.dashboard || (is_detailed && position < MAX_BACKENDS_WITH_INTERVALS) {
                with_intervals.push((key, service, position));
            }
            report.backends.push(BackendReport {
                backend,
                total: Some(totals.to_interval(row, self.now_ms)),
                intervals: Vec::new(),
            });
        }
        for step in steps.iter().filter(|_| !with_intervals.is_empty()) {
            let sums = sum_period(self.store, BACKENDS, step.clone(), &prefix);
            for (key, service, position) in &with_intervals {
                if let Some(report) = self.services.get_mut(*service) {
                    report.backends[*position].intervals.extend(sums.interval_of(key, self.now_ms));
                }
            }
        }
    }

    fn add_five_minute_points(&mut self, period: &Range<u64>) {
        let Some(key) = self.service_key else { return };
        let step_ms = IMPORT_TABLE.interval_ms();
        let since_ms =
            round_down(period.start, step_ms).max(self.store.kept_since_ms(IMPORT_TABLE, self.now_ms));
        for step in divide(&(since_ms..period.end), |start| start + step_ms) {
            let interval = self.sum_services(&step).interval_of(key, self.now_ms).unwrap_or_default();
            if let Some(report) = self.services.get_mut(key) {
                report.points.push(TrafficPoint {
                    from_unix_ms: step.start,
                    traffic: Some(to_service_traffic(&interval)),
                });
            }
        }
    }
}

/// Returns the parts of `period` in which no balancer has recorded anything.
fn find_gaps(store: &SeriesStore, period: &Range<u64>, now_ms: u64) -> Vec<TimeSpan> {
    let mut covered: Vec<(u64, u64)> = vec![(period.end, period.end)];
    for origin in store.origins() {
        for table in SERVICES {
            // A coarse block hides the gaps within it, so it counts only where the finer ones have expired.
            let finer = table.finer().filter(|_| table > IMPORT_TABLE);
            let until_ms =
                finer.map_or(period.end, |finer| store.kept_since_ms(finer, now_ms).min(period.end));
            let blocks = store.blocks(table, origin, round_down(period.start, table.interval_ms())..until_ms);
            covered.extend(blocks.iter().map(|(key, _)| (key.start_ms, key.end_ms())));
        }
    }
    covered.sort_unstable();
    let mut gaps = Vec::new();
    let mut from_unix_ms = period.start;
    for (start_ms, end_ms) in covered {
        if start_ms >= from_unix_ms + MIN_GAP_MS {
            gaps.push(TimeSpan { from_unix_ms, until_unix_ms: Some(start_ms) });
        }
        from_unix_ms = from_unix_ms.max(end_ms);
    }
    gaps
}
