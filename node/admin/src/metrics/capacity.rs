//! Metrics for the usage and the limits of a balancer's resources.

use komainu_runtime::forwarding::capacity::Usage;

use super::family::{MetricDefinition, MetricFamily, add_family};
use super::snapshot::MetricsSnapshot;

pub(super) fn add_metrics(s: &MetricsSnapshot, into: &mut Vec<MetricFamily>) {
    let samples = |value: fn(&Usage) -> u64| {
        let all = s.data_path.iter().flat_map(|d| &d.capacity);
        all.map(move |usage| (vec![usage.resource.label().to_owned()], value(usage) as f64))
    };
    let used = MetricDefinition::gauge(
        "komainu_capacity_used",
        &["resource"],
        "Usage of `flows`, `snat_ports`, `persistence_entries`, `proxy_persistence_entries`, \
         `proxy_connections`, `old_proxy_processes`, `proxy_ports` or `flow_sync_queue`. The value is that of \
         the fullest backend, service or standby. \
         `proxy_ports` is absent while the proxy has few connections.",
    );
    add_family(used, samples(|usage| usage.used), into);
    let limit = MetricDefinition::gauge(
        "komainu_capacity_limit",
        &["resource"],
        "The usage at which the resource runs short.",
    );
    add_family(limit, samples(|usage| usage.limit), into);
}
