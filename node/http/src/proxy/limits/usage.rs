//! Records what the clients of each site use, and who is being limited.
//!
//! The requests come from the sample of [`response_times`](crate::proxy::response_times), and the rejections from
//! the log of failures. The record therefore costs a site no rule, and exists before the site has a limit.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::net::IpAddr;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use komainu_system::lock;

use super::window::client_of;

/// The time that the record covers, unless a site has more than [`MAX_SAMPLES_PER_SERVICE`] in it.
const PERIOD: Duration = Duration::from_secs(600);
/// The sample of a busy site reaches this size in 80 s.
const MAX_SAMPLES_PER_SERVICE: usize = 4096;
/// The most limited clients that are kept of one service.
const MAX_LIMITED_CLIENTS: usize = 1024;
/// The daemon reads the proxy's log in batches, so shorter requests seem to overlap even if they came in turn.
const MIN_OVERLAPPING_TIME: Duration = Duration::from_millis(20);

#[derive(Clone, Copy, Debug)]
struct Sample {
    client: IpAddr,
    started_at: Instant,
    /// When the response began.
    ended_at: Instant,
    /// The number of requests for which the sample stands.
    weight: u32,
}

/// The responses with status 429 that a client has got without a pause of [`PERIOD`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rejections {
    /// Their number.
    pub count: u64,
    /// The time of the latest one.
    pub last_at: Instant,
    /// The limit behind the latest one, for [`describe_limit`](super::describe_limit).
    pub limit_code: String,
}

/// What one client has used of a site.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct UsageOfClient {
    /// The most requests in any 10 s.
    pub peak_per_10s: u32,
    /// The most requests in any minute.
    pub peak_per_minute: u32,
    /// The most requests that have waited for their responses at once.
    pub peak_at_once: u32,
    /// The client's rejections, if it has been limited.
    pub rejections: Option<Rejections>,
}

/// What the clients have used of a site.
#[derive(Clone, Debug, Default)]
pub struct UsageOfSite {
    /// The clients, by the result of [`client_of`].
    pub clients: HashMap<IpAddr, UsageOfClient>,
    /// The time that the peaks cover.
    pub period: Duration,
    /// Whether the sample has left out requests.
    pub is_estimate: bool,
}

#[derive(Debug, Default)]
struct SiteRecord {
    samples: VecDeque<Sample>,
    limited: HashMap<IpAddr, Rejections>,
    /// The rejections since the daemon started.
    limited_requests: u64,
}

/// The records, by the internal name of their service.
#[derive(Debug, Default)]
pub struct UsageLog(Mutex<BTreeMap<String, SiteRecord>>);

impl UsageLog {
    /// Records a sampled request whose response begins `now`.
    pub(in crate::proxy) fn record_request(
        &self,
        service: &str,
        client: IpAddr,
        time: Duration,
        weight: u32,
        now: Instant,
    ) {
        let mut sites = lock(&self.0);
        let samples = &mut sites.entry(service.to_owned()).or_default().samples;
        while samples.len() >= MAX_SAMPLES_PER_SERVICE
            || samples.front().is_some_and(|oldest| now > oldest.ended_at + PERIOD)
        {
            samples.pop_front();
        }
        let started_at: Instant = now.checked_sub(time).unwrap_or(now);
        samples.push_back(Sample { client: client_of(client), started_at, ended_at: now, weight });
    }

    /// Records a response with status 429.
    pub(in crate::proxy) fn record_rejection(
        &self,
        service: &str,
        client: IpAddr,
        limit_code: &str,
        now: Instant,
    ) {
        let mut sites = lock(&self.0);
        let site: &mut SiteRecord = sites.entry(service.to_owned()).or_default();
        site.limited_requests += 1;
        let client: IpAddr = client_of(client);
        let earlier = site.limited.remove(&client).filter(|earlier| now <= earlier.last_at + PERIOD);
        if site.limited.len() >= MAX_LIMITED_CLIENTS {
            // The older half goes at once, so that a crowd does not cause a search for every request.
            let mut all: Vec<(IpAddr, Rejections)> = site.limited.drain().collect();
            all.sort_unstable_by_key(|(_, rejections)| rejections.last_at);
            site.limited.extend(all.drain(MAX_LIMITED_CLIENTS / 2..));
        }
        let count: u64 = earlier.map_or(0, |earlier| earlier.count) + 1;
        site.limited.insert(client, Rejections { count, last_at: now, limit_code: limit_code.to_owned() });
    }

    pub(in crate::proxy) fn retain_services(&self, exists: impl Fn(&str) -> bool) {
        lock(&self.0).retain(|service, _| exists(service));
    }

    /// Returns the number of rejections since the daemon started, by the internal name of the service.
    pub fn limited_requests(&self) -> BTreeMap<String, u64> {
        lock(&self.0).iter().map(|(service, site)| (service.clone(), site.limited_requests)).collect()
    }

    /// Returns the usage of the service with this internal name.
    pub fn of_site(&self, service: &str, now: Instant) -> UsageOfSite {
        let copy = lock(&self.0).get(service).map(|site| (site.samples.clone(), site.limited.clone()));
        let (samples, limited) = copy.unwrap_or_default();
        let oldest: Option<&Sample> = samples.front().filter(|_| samples.len() >= MAX_SAMPLES_PER_SERVICE);
        let period: Duration = oldest.map_or(PERIOD, |oldest| PERIOD.min(now - oldest.ended_at));
        let mut usage = UsageOfSite { period, ..UsageOfSite::default() };
        let mut by_client: HashMap<IpAddr, Vec<Sample>> = HashMap::new();
        for sample in samples.into_iter().filter(|sample| now <= sample.ended_at + PERIOD) {
            usage.is_estimate |= sample.weight > 1;
            by_client.entry(sample.client).or_default().push(sample);
        }
        for (client, mut own) in by_client {
            own.sort_unstable_by_key(|sample| sample.started_at);
            let peaks = UsageOfClient {
                peak_per_10s: peak_in_window(&own, Duration::from_secs(10)),
                peak_per_minute: peak_in_window(&own, Duration::from_secs(60)),
                peak_at_once: peak_at_once(&own),
                rejections: None,
            };
            usage.clients.insert(client, peaks);
        }
        for (client, rejections) in limited.into_iter().filter(|(_, own)| now <= own.last_at + PERIOD) {
            usage.clients.entry(client).or_default().rejections = Some(rejections);
        }
        usage
    }
}

/// Returns the most requests in a window. The first sample counts as one request, because the others for which it
/// stands may belong to any client.
fn peak_in_window(by_start: &[Sample], window: Duration) -> u32 {
    let (mut first, mut later_weights, mut peak) = (0, 0u32, 1);
    for sample in by_start.iter().skip(1) {
        later_weights += sample.weight;
        while sample.started_at >= by_start[first].started_at + window {
            first += 1;
            later_weights -= by_start[first].weight;
        }
        peak = peak.max(1 + later_weights);
    }
    peak
}

fn peak_at_once(by_start: &[Sample]) -> u32 {
    let lasting =
        || by_start.iter().filter(|sample| sample.ended_at - sample.started_at >= MIN_OVERLAPPING_TIME);
    let mut ends: Vec<Instant> = lasting().map(|sample| sample.ended_at).collect();
    ends.sort_unstable();
    let open_at = |(position, sample): (usize, &Sample)| {
        position + 1 - ends.partition_point(|end| *end < sample.started_at)
    };
    lasting().enumerate().map(open_at).max().unwrap_or(by_start.len().min(1)) as u32
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn peaks_are_those_of_the_busiest_window() {
        let log = UsageLog::default();
        let start: Instant = Instant::now() + 10 * SECOND;
        for (host, end_s) in [(1, 0), (2, 1), (3, 2), (4, 30), (5, 100)] {
            let client: IpAddr = format!("2001:db8::{host}").parse().unwrap();
            log.record_request("a", client, SECOND * 3 / 2, 1, start + end_s * SECOND);
        }
        log.record_request("a", [192, 0, 2, 7].into(), SECOND, 500, start + 100 * SECOND);
        let usage: UsageOfSite = log.of_site("a", start + 100 * SECOND);
        let peaks = |client: &str| {
            let own: &UsageOfClient = &usage.clients[&client.parse().unwrap()];
            (own.peak_per_10s, own.peak_per_minute, own.peak_at_once)
        };
        assert_eq!(peaks("2001:db8::"), (3, 4, 2));
        assert_eq!(peaks("192.0.2.7"), (1, 1, 1), "one sample of a busy site makes its client look busy");
        assert!(usage.is_estimate);
        assert!(log.of_site("a", start + 101 * SECOND + PERIOD).clients.is_empty());
    }

    #[test]
    fn short_requests_that_are_logged_together_do_not_count_as_concurrent() {
        let log = UsageLog::default();
        let now: Instant = Instant::now() + SECOND;
        for _ in 0..12 {
            log.record_request("a", [192, 0, 2, 7].into(), Duration::from_millis(1), 1, now);
        }
        assert_eq!(log.of_site("a", now).clients[&IpAddr::from([192, 0, 2, 7])].peak_at_once, 1);
    }

    #[test]
    fn crowd_of_limited_clients_is_counted_but_not_kept() {
        let log = UsageLog::default();
        let start = Instant::now();
        for client in 0..5000u32 {
            let now: Instant = start + Duration::from_millis(client.into());
            log.record_rejection("a", client.to_be_bytes().into(), "client_rate", now);
            log.record_rejection("a", [192, 0, 2, 7].into(), "client_rate", now);
        }
        let usage: UsageOfSite = log.of_site("a", start + 5 * SECOND);
        assert!(usage.clients.len() <= MAX_LIMITED_CLIENTS);
        assert_eq!(usage.clients[&IpAddr::from([192, 0, 2, 7])].rejections.as_ref().unwrap().count, 5000);
        assert_eq!(log.limited_requests()["a"], 10_000);
    }
}
