//! Metrics for the proxies and certificates of services in mode `http`.

use komainu_http::acme::coverage;
use komainu_http::proxy::PROXY_PSEUDO_BACKEND_ID;
use komainu_http::proxy::response_times::METRIC_BOUNDS_MS;
use komainu_proto::domain::{BackendId, Health, Mode, ServiceId};
use prometheus_client::registry::Unit;

use super::family::{MetricDefinition, MetricFamily, add_family, bool_to_metric_value};
use super::snapshot::MetricsSnapshot;

pub(super) fn add_metrics(s: &MetricsSnapshot, into: &mut Vec<MetricFamily>) {
    let state = &s.cluster_view.state;
    let serves = MetricDefinition::gauge(
        "komainu_proxy_up",
        &["node"],
        "1 if the HTTP proxy on the balancer serves requests. Absent without services in mode http.",
    );
    let listener = state.listeners.first().into_iter().flat_map(|l| l.configured_backends());
    add_family(
        serves,
        listener.map(|b| (vec![b.config.name.clone()], bool_to_metric_value(b.health == Health::Up))),
        into,
    );
    add_backend_metrics(s, into);
    into.push(response_time_histogram(s));
    add_limited_requests(s, into);
    let in_use: Vec<_> =
        state.certificates.iter().filter(|c| !c.stands_in && !coverage::is_unused(state, c)).collect();
    let orders = || state.orders.iter().filter(|order| !order.is_automatic || !order.hosts.is_empty());
    let ends = MetricDefinition::gauge(
        "komainu_certificate_end",
        &["certificate"],
        "Expiry of the certificate as Unix time.",
    )
    .with_unit(Unit::Seconds);
    let all = in_use.iter();
    let all = all.map(|c| (vec![c.name.clone()], c.not_after_ms as f64 / 1000.0));
    add_family(ends, all, into);
    let near = MetricDefinition::gauge(
        "komainu_certificate_ends_soon",
        &["certificate"],
        "1 if the certificate is in the last quarter of its lifetime and expires within 30 days.",
    );
    let all = in_use.iter();
    add_family(
        near,
        all.map(|c| (vec![c.name.clone()], bool_to_metric_value(s.expiring_certificates.contains(&c.name)))),
        into,
    );
    let issuer = MetricDefinition::gauge(
        "komainu_certificate_issuer",
        &["certificate", "issuer"],
        "Always 1. The label holds the certificate's issuer. Absent until the certificate is issued.",
    );
    let issued = in_use.iter();
    add_family(issuer, issued.map(|c| (vec![c.name.clone(), c.issuer.clone()], 1.0)), into);
    let next = MetricDefinition::gauge(
        "komainu_certificate_next_order",
        &["certificate"],
        "Unix time of the next ACME order. Absent for certificates that were added manually.",
    )
    .with_unit(Unit::Seconds);
    add_family(next, orders().map(|o| (vec![o.name.clone()], o.next_ms as f64 / 1000.0)), into);
    let failures = MetricDefinition::gauge(
        "komainu_certificate_failed_orders",
        &["certificate"],
        "Failed ACME orders since the certificate was last issued.",
    );
    add_family(failures, orders().map(|o| (vec![o.name.clone()], f64::from(o.failures))), into);
}

/// Adds the backend metrics that exist only in mode `http`. `families.rs` has the backend metrics
/// that all modes share.
fn add_backend_metrics(s: &MetricsSnapshot, into: &mut Vec<MetricFamily>) {
    let http = s.data_path.iter().flat_map(|d| &d.http_counters);
    let named = http.filter_map(|of| {
        let service = s.cluster_view.state.service(ServiceId(of.service_id))?;
        let backend = match of.backend_id {
            // The proxy generates some responses itself. They are counted under the backend label
            // `-`, which means "no backend".
            PROXY_PSEUDO_BACKEND_ID => "-".to_owned(),
            id => service.configured_backends().find(|b| b.id == BackendId(id))?.config.name.clone(),
        };
        Some((vec![service.config.name.clone(), backend], of.statistics, service.config.mode))
    });
    let backends: Vec<_> = named.collect();
    let of_http = || backends.iter().filter(|(.., mode)| *mode != Mode::Tcp);
    let answers = MetricDefinition::counter(
        "komainu_http_answers",
        &["service", "backend", "status"],
        "HTTP responses through this node's proxy, by status class. The backend label is a hyphen for responses that the proxy generated.",
    );
    let by_status = of_http().flat_map(|(labels, counts, _)| {
        (1..).zip(counts.responses_by_class).map(|(digit, count)| {
            let labels = labels.iter().cloned().chain([format!("{digit}xx")]).collect();
            (labels, count as f64)
        })
    });
    add_family(answers, by_status, into);
    let queue = MetricDefinition::gauge(
        "komainu_http_queue",
        &["service", "backend"],
        "Requests, or connections in mode tcp, that are queued for the backend in this node's proxy.",
    );
    add_family(
        queue,
        backends.iter().map(|(labels, counts, _)| (labels.clone(), counts.queued_requests as f64)),
        into,
    );
    let time = MetricDefinition::gauge(
        "komainu_http_response",
        &["service", "backend"],
        "Mean time to the start of the backend's response, over the last 1024 requests through this node's proxy.",
    );
    let times =
        of_http().map(|(labels, counts, _)| (labels.clone(), counts.mean_response_ms as f64 / 1000.0));
    add_family(time.with_unit(Unit::Seconds), times, into);
}

fn add_limited_requests(s: &MetricsSnapshot, into: &mut Vec<MetricFamily>) {
    let definition = MetricDefinition::counter(
        "komainu_http_limited_requests",
        &["service"],
        "Requests that this node's proxy has rejected with status 429, because their client has exceeded a limit.",
    );
    let services = s.cluster_view.state.per_vip_states_by_service().map(|vips| &vips[0].config);
    let counts = services.filter_map(|service| {
        let count: Option<u64> = s.data_path.as_ref()?.limited_requests.get(service.internal_name()).copied();
        let count: u64 = count.or((service.mode == Mode::Http).then_some(0))?;
        Some((vec![service.name.clone()], count as f64))
    });
    add_family(definition, counts, into);
}

fn response_time_histogram(s: &MetricsSnapshot) -> MetricFamily {
    let definition = MetricDefinition::histogram(
        "komainu_http_response_time",
        &["service", "backend"],
        "Histogram of the time until the response begins, including the queue, in this node's proxy. Above 50 requests per second and service, it is estimated from a sample.",
    );
    let definition = definition.with_unit(Unit::Seconds);
    let mut family = MetricFamily { definition, samples: Vec::new(), buckets: Vec::new() };
    let Some(data_path) = &s.data_path else { return family };
    let bounds = METRIC_BOUNDS_MS.map(|ms| ms as f64 / 1000.0);
    for service in s.cluster_view.state.per_vip_states_by_service().map(|vips| &vips[0]) {
        let backends =
            service.configured_backends().map(|b| (b.config.internal_name(), b.config.name.as_str()));
        for (internal_name, name) in backends.chain([("", "-")]) {
            let key = (service.config.internal_name().to_owned(), internal_name.to_owned());
            let Some(totals) = data_path.response_times.get(&key) else { continue };
            family
                .samples
                .push((vec![service.config.name.clone(), name.to_owned()], totals.sum_us as f64 / 1e6));
            family.buckets.push(bounds.into_iter().chain([f64::INFINITY]).zip(totals.counts).collect());
        }
    }
    family
}
