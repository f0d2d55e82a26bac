//! The traffic of the last minutes, which all open pages share.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use komainu_admin::identity::Caller;
use komainu_history::{MINUTE_MS, SAMPLE_INTERVAL_MS, round_down};
use komainu_proto::admin::admin_server::Admin;
use komainu_proto::admin::{ReportRequest, ReportResponse, TrafficInterval};
use komainu_proto::domain::UserRole;
use komainu_state::time::unix_time_ms;
use tokio::sync::Mutex;

use crate::api::ApiClient;

const PERIOD_MS: u64 = 10 * MINUTE_MS;
/// An interval is shown this long after its end, when every balancer's part has arrived.
const DELAY_MS: u64 = 3000;
/// If the disk takes longer, the pages appear without traffic.
const READ_TIMEOUT: Duration = Duration::from_secs(2);

/// The recent traffic of the site, a service or a backend.
#[derive(Debug, Default)]
pub(super) struct RecentTraffic {
    pub(super) last_minute: TrafficInterval,
    pub(super) intervals: Vec<TrafficInterval>,
}

#[derive(Debug, Default)]
pub(super) struct LiveTraffic {
    pub(super) period: Range<u64>,
    pub(super) site: RecentTraffic,
    by_name: HashMap<(String, String), RecentTraffic>,
}

impl LiveTraffic {
    /// Returns the traffic of a backend, or of the whole service if `backend` is empty.
    pub(super) fn of(&self, service: &str, backend: &str) -> Option<&RecentTraffic> {
        self.by_name.get(&(service.to_owned(), backend.to_owned()))
    }

    fn entry(&mut self, service: &str, backend: String) -> &mut RecentTraffic {
        self.by_name.entry((service.to_owned(), backend)).or_default()
    }

    async fn read(&mut self, api: &ApiClient) {
        let until_ms = self.period.end;
        let minute = read_period(api, until_ms - MINUTE_MS..until_ms, Some(1)).await;
        self.site.last_minute = minute.intervals.first().copied().unwrap_or_default();
        for service in minute.services {
            self.entry(&service.service, String::new()).last_minute = service.total.unwrap_or_default();
            for backend in service.backends {
                self.entry(&service.service, backend.backend).last_minute = backend.total.unwrap_or_default();
            }
        }
        let minutes = read_period(api, self.period.clone(), None).await;
        self.site.intervals = minutes.intervals;
        for service in minutes.services {
            self.entry(&service.service, String::new()).intervals = service.intervals;
            for backend in service.backends {
                self.entry(&service.service, backend.backend).intervals = backend.intervals;
            }
        }
    }
}

async fn read_period(api: &ApiClient, period: Range<u64>, max_intervals: Option<u32>) -> ReportResponse {
    let request = ReportRequest {
        since_unix_ms: period.start,
        until_unix_ms: Some(period.end),
        max_intervals,
        dashboard: true,
        ..ReportRequest::default()
    };
    let caller = Caller::new("console".to_owned(), UserRole::Viewer);
    api.call(caller, request, |admin, request| async move { admin.report(request).await })
        .await
        .unwrap_or_default()
}

#[derive(Debug, Default)]
pub(super) struct LiveTrafficCache(Mutex<Arc<LiveTraffic>>);

impl LiveTrafficCache {
    /// Returns the traffic up to the last finished interval.
    pub(super) async fn get(&self, api: &ApiClient) -> Arc<LiveTraffic> {
        let mut cached = self.0.lock().await;
        let until_ms = round_down(unix_time_ms().saturating_sub(DELAY_MS), SAMPLE_INTERVAL_MS).max(PERIOD_MS);
        if cached.period.end != until_ms {
            let mut traffic =
                LiveTraffic { period: until_ms - PERIOD_MS..until_ms, ..LiveTraffic::default() };
            let _ = tokio::time::timeout(READ_TIMEOUT, traffic.read(api)).await;
            *cached = Arc::new(traffic);
        }
        cached.clone()
    }
}
