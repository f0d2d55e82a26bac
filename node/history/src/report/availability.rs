//! Completes the services of a report with the recorded outages. The sampled probes are not enough, because they miss
//! short outages, and those in which no balancer runs.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::Range;

use komainu_proto::admin::{ServiceReport, ServiceTraffic, TrafficInterval};
use komainu_state::State;
use komainu_view::traffic::to_service_traffic;

use crate::record::line::TIME_SLOT_DURATION_MS;
use crate::record::outages::{self, Outage};

/// Raises each unreachable time to that of the outages, and sorts the services with the most errors first.
pub(super) fn complete_services(
    services: Vec<ServiceReport>,
    outages: &[Outage],
    state: &State,
    period: &Range<u64>,
    only_service: Option<&str>,
) -> Vec<ServiceReport> {
    let has_records = !services.is_empty();
    let mut by_name: BTreeMap<String, ServiceReport> =
        services.into_iter().map(|report| (report.service.clone(), report)).collect();
    let configs = state.services.iter().map(|service| &service.config);
    for config in configs.filter(|config| only_service.is_none_or(|wanted| wanted == config.name)) {
        let unreachable = outages::unreachable_periods(outages, config);
        // A service without records did not exist yet, unless nothing at all was recorded.
        if !has_records && !unreachable.is_empty() {
            let total = TrafficInterval {
                from_unix_ms: period.start,
                until_unix_ms: period.end,
                ..TrafficInterval::default()
            };
            by_name.entry(config.name.clone()).or_insert_with(|| ServiceReport {
                service: config.name.clone(),
                total: Some(total),
                ..ServiceReport::default()
            });
        }
        let Some(report) = by_name.get_mut(&config.name) else { continue };
        for interval in report.total.iter_mut().chain(&mut report.months).chain(&mut report.intervals) {
            let of_outages = overlap_ms(&unreachable, interval.from_unix_ms..interval.until_unix_ms);
            interval.unavailable_ms = interval.unavailable_ms.max(of_outages);
        }
        for point in &mut report.points {
            let of_outages =
                overlap_ms(&unreachable, point.from_unix_ms..point.from_unix_ms + TIME_SLOT_DURATION_MS);
            let traffic = point.traffic.get_or_insert_default();
            traffic.unanswered_ms = traffic.unanswered_ms.max(of_outages);
        }
    }
    let mut services: Vec<ServiceReport> = by_name.into_values().collect();
    for report in &mut services {
        report.traffic = report.total.as_ref().map(to_service_traffic);
        report.points.retain(|point| point.traffic != Some(ServiceTraffic::default()));
    }
    services
        .sort_by_key(|report| Reverse(report.traffic.map(|t| (t.errors, t.unanswered_ms, t.connections))));
    services
}

/// `periods` are sorted and do not overlap.
fn overlap_ms(periods: &[(u64, u64)], interval: Range<u64>) -> u64 {
    let first = periods.partition_point(|(_, until)| *until <= interval.start);
    let overlapping = periods[first..].iter().take_while(|(from, _)| *from < interval.end);
    overlapping.map(|(from, until)| interval.end.min(*until).saturating_sub(interval.start.max(*from))).sum()
}
