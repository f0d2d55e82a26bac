//! Times a random sample of the requests, from the moment at which HAProxy accepts the headers until the response
//! begins. The same sample lists the [latest requests](super::recent_requests). The time includes the queue, the connection, retries and timeouts.
//!
//! HAProxy's statistics have only a mean. Its log cannot add a sample of the successful requests to the failed ones
//! without formatting a line for every request, and it reports a download only at its end. The `debug` converter
//! writes to the same pipe, and has neither problem.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::net::IpAddr;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use komainu_diagnosis::traffic::response_times::ResponseTimeHistogram;
use komainu_proto::admin::RecentRequest;
use komainu_state::State;
use komainu_state::time::unix_time_ms;
use komainu_system::lock;

use super::limits::usage::UsageLog;
use super::recent_requests::{RecentRequests, describe_target};
use super::sample_rate::VARIABLE as SAMPLES_PER_SECOND;

const LINE_PREFIX: &str = "[debug] timing: type=str <";
/// The fields for the list of requests. Only the last one has text from the client that may contain the separator.
const REQUEST_FIELDS: &str = "%[status]|%[src]|%[capture.req.method,field(1,|),bytes(0,20)]|%[var(txn.host),field(1,|),bytes(0,100)]|%[capture.req.uri,field(1,?),bytes(0,400)]";
/// The upper bounds of the buckets for Prometheus, in ms. One more bucket has the longer times.
pub const METRIC_BOUNDS_MS: [u64; 13] =
    [5, 10, 25, 50, 100, 250, 500, 1000, 2500, 5000, 10_000, 30_000, 60_000];

/// Values by the internal names of a service and a backend. The backend is empty for requests that got none.
pub type ByBackend<T> = BTreeMap<(String, String), T>;

/// Writes the rules of a `backend` section. They must precede all rules that can respond to a request.
pub(super) fn render_rules(out: &mut String) {
    // A sampled request stands for `txn.timing_weight` requests.
    let _ = write!(
        out,
        "  http-request set-var(txn.timing_weight) be_sess_rate,div({SAMPLES_PER_SECOND}),add(1)\n  \
         http-request set-var(txn.timing) date(0,us) if {{ rand,mod(txn.timing_weight) -m int 0 }}\n  \
         http-after-response set-var-fmt(txn.timing) %b|%s|%[var(txn.timing_weight)]|%[date(0,us),sub(txn.timing)]|{REQUEST_FIELDS} \
         if {{ var(txn.timing) -m found }}\n  \
         http-after-response set-var(txn.timing) var(txn.timing),debug(timing,stderr)\n"
    );
}

/// The estimated response times of one backend since the daemon started.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ResponseTimeTotals {
    /// The number of responses in each bucket of [`METRIC_BOUNDS_MS`].
    pub counts: [u64; METRIC_BOUNDS_MS.len() + 1],
    /// The sum of all times.
    pub sum_us: u64,
}

/// The response times that the HAProxy processes have reported.
#[derive(Debug, Default)]
pub struct ResponseTimeLog {
    unread: Mutex<ByBackend<ResponseTimeHistogram>>,
    totals: Mutex<ByBackend<ResponseTimeTotals>>,
    sample_count: AtomicU64,
    /// The latest requests of the sample.
    pub recent_requests: RecentRequests,
    /// What the clients in the sample use, and who is being limited.
    pub client_usage: UsageLog,
}

impl ResponseTimeLog {
    /// Records a line of HAProxy's output. Returns `false` if it is a line of another kind.
    pub(super) fn record(&self, line: &str) -> bool {
        let Some(sample) = line.strip_prefix(LINE_PREFIX) else { return false };
        self.sample_count.fetch_add(1, Ordering::Relaxed);
        // A time is negative, and so invalid, if the clock was set back.
        self.record_sample(sample);
        true
    }

    /// Returns the number of samples since the daemon started.
    pub(super) fn sample_count(&self) -> u64 {
        self.sample_count.load(Ordering::Relaxed)
    }

    fn record_sample(&self, sample: &str) -> Option<()> {
        let mut fields = sample.strip_suffix('>')?.splitn(9, '|');
        let service = fields.next()?.strip_prefix("service:")?;
        let backend = fields.next().filter(|name| !name.starts_with(['<', '-'])).unwrap_or_default();
        let weight = u64::from(fields.next()?.parse::<u32>().ok()?);
        let time_us: u64 = fields.next()?.parse().ok()?;
        let status: u32 = fields.next()?.parse().ok()?;
        let [client, method, host, target] = [(); 4].map(|()| fields.next().unwrap_or_default());
        let client: IpAddr = client.parse::<IpAddr>().ok()?.to_canonical();
        self.client_usage.record_request(
            service,
            client,
            Duration::from_micros(time_us),
            weight as u32,
            Instant::now(),
        );
        self.recent_requests.add(RecentRequest {
            at_unix_ms: unix_time_ms(),
            service: service.to_owned(),
            client: client.to_string(),
            method: method.to_owned(),
            path: describe_target(host, target),
            status,
            backend: backend.to_owned(),
            duration_us: time_us,
            weight: weight as u32,
        });
        // The proxy's own redirects and rejections say nothing about the service's speed.
        if backend.is_empty() && status < 500 {
            return Some(());
        }
        let key = (service.to_owned(), backend.to_owned());
        lock(&self.unread).entry(key.clone()).or_default().record(time_us, weight);
        let mut all = lock(&self.totals);
        let totals = all.entry(key).or_default();
        totals.counts[METRIC_BOUNDS_MS.partition_point(|bound| bound * 1000 < time_us)] += weight;
        totals.sum_us = totals.sum_us.saturating_add(time_us.saturating_mul(weight));
        Some(())
    }

    /// Returns the times since the previous call, and drops the totals of backends that `state` no longer has.
    /// There must be only one caller.
    pub fn take(&self, state: &State) -> ByBackend<ResponseTimeHistogram> {
        let mut known: BTreeSet<(&str, &str)> = BTreeSet::new();
        for service in state.services.iter().filter(|service| service.config.mode.is_proxied()) {
            let backends = service.configured_backends().map(|backend| backend.config.internal_name());
            known.extend(backends.chain([""]).map(|backend| (service.config.internal_name(), backend)));
        }
        self.recent_requests.retain_services(|service| known.contains(&(service, "")));
        self.client_usage.retain_services(|service| known.contains(&(service, "")));
        lock(&self.totals).retain(|(service, backend), _| known.contains(&(service, backend)));
        std::mem::take(&mut *lock(&self.unread))
    }

    /// Returns the times since the daemon started.
    pub fn totals(&self) -> ByBackend<ResponseTimeTotals> {
        lock(&self.totals).clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sample_counts_with_its_weight() {
        let log = ResponseTimeLog::default();
        for sample in ["be1|40|5000", "be1|1|2500001", "be1|1|-7", "<NOSRV>|1|30000000"] {
            assert!(log.record(&format!("{LINE_PREFIX}service:web|{sample}|503|192.0.2.7|GET|a|/>")));
        }
        log.record(&format!("{LINE_PREFIX}service:web|<NOSRV>|1|9|403|192.0.2.7|GET|a|/b|c>"));
        assert_eq!(log.recent_requests.list(|request| request.status == 403)[0].path, "a/b|c");
        assert!(!log.record("[WARNING] something else"));
        let backend = ("web".to_owned(), "be1".to_owned());
        let totals = &log.totals()[&backend];
        assert_eq!(totals.counts, [40, 0, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 0]);
        assert_eq!(totals.sum_us, 2_700_001);
        let taken = log.take(&State::default());
        assert_eq!(taken[&backend].percentile_us(95), Some(5000));
        assert_eq!(taken[&("web".to_owned(), String::new())].percentile_us(50), Some(31_500_000));
        assert!(log.totals().is_empty(), "the service is not in the state");
    }
}
