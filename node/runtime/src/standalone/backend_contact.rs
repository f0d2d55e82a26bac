//! Finds out whether a balancer that has lost its peers still reaches any backend.
//!
//! The answer is needed within one probe of the service network, and a health check may take much longer. A few
//! backends therefore also get a ping, and an ARP or neighbour discovery request. Any response counts.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use komainu_health::probe::NetworkProber;
use komainu_health::schedule::HealthChecker;
use komainu_proto::domain::{CheckType, Health, HealthCheck};
use komainu_state::State;
use tokio::task::JoinSet;

/// The number of machines that are probed directly. All others count through their health checks.
const MAX_PROBED_MACHINES: usize = 8;

/// The evidence from one period of probing.
pub(crate) struct BackendContact {
    checker: Arc<HealthChecker>,
    /// Some backends that passed this node's health checks when the period began.
    addresses: Vec<IpAddr>,
    passed_checks_at_start: u64,
    has_response: bool,
}

impl BackendContact {
    /// Begins a period, and starts the health checks of the probed backends.
    pub(crate) fn begin(state: &State, checker: Arc<HealthChecker>) -> BackendContact {
        let passed_checks_at_start = checker.passed_check_count();
        let mut addresses: Vec<IpAddr> = Vec::new();
        let checked = state.services.iter().filter(|service| service.has_health_check());
        for backend in checked.flat_map(|service| service.configured_backends()) {
            if addresses.len() == MAX_PROBED_MACHINES {
                break;
            }
            let address = backend.config.address;
            if !addresses.contains(&address)
                && checker.status(backend.id).is_some_and(|s| s.health == Health::Up)
            {
                addresses.push(address);
                checker.check_now(backend.id);
            }
        }
        BackendContact { checker, addresses, passed_checks_at_start, has_response: false }
    }

    /// Returns the addresses to probe, which are none once a backend has responded.
    pub(crate) fn addresses_to_probe(&self) -> &[IpAddr] {
        if self.has_response { &[] } else { &self.addresses }
    }

    /// Pings the backends until one responds, for at most `timeout`.
    pub(crate) async fn ping(&mut self, timeout: Duration) {
        let prober = NetworkProber::without_root_certificates();
        let check = HealthCheck {
            kind: CheckType::Icmp,
            timeout_ms: timeout.as_millis() as u32,
            ..HealthCheck::default()
        };
        let mut pings = JoinSet::new();
        for &address in self.addresses_to_probe() {
            let prober = prober.clone();
            let check = check.clone();
            pings.spawn(async move {
                prober.check(SocketAddr::new(address, 0), &check, false).await.has_passed()
            });
        }
        while !self.has_response
            && let Some(result) = pings.join_next().await
        {
            self.has_response = result.unwrap_or(false);
        }
    }

    /// Records that a backend has answered ARP or neighbour discovery.
    pub(crate) fn record_response(&mut self) {
        self.has_response = true;
    }

    /// Returns whether any backend has responded in this period, or `None` if none was up at its start.
    pub(crate) fn has_responded(&self) -> Option<bool> {
        let has_passed_check = self.checker.passed_check_count() > self.passed_checks_at_start;
        (!self.addresses.is_empty()).then_some(self.has_response || has_passed_check)
    }
}
