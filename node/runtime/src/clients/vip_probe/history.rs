//! Combines the recent probe results for one VIP and port into a verdict.

use std::collections::BTreeMap;

use komainu_proto::domain::{BackendId, ServiceId};

use super::connect::ProbeFailure;

/// Whether a service responds at its VIP, as seen from one node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServiceProbeResult {
    /// The service that was probed.
    pub service: ServiceId,
    /// Whether the service responds, or `None` if that is unknown.
    pub is_responding: Option<bool>,
    /// Whether the probes fail only on some backends.
    pub is_partial: bool,
    /// A description of the result.
    pub reason: String,
}

/// The number of consecutive failures after which a service or a backend counts as unresponsive.
const FAILURES_UNTIL_UNRESPONSIVE: u32 = 3;
/// The failure threshold for a service with several backends, when all failed VIP probes went to
/// the same backend. The service counts as unresponsive only after this many consecutive failures.
const SAME_BACKEND_FAILURES_UNTIL_UNRESPONSIVE: u32 = 8;
/// The failure counts of individual backends are reset after this many consecutive successful VIP
/// probes. It does not matter which backends these probes reached.
const SUCCESSES_TO_CLEAR_FAILURES: u32 = 32;

/// The state of a service according to its probes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum ServiceResponsiveness {
    /// There are too few results so far, or no probe could be sent.
    #[default]
    Unknown,
    /// Connections succeed.
    Responding,
    /// Connections succeed unless they go to one of these backends.
    SomeBackendsFail(Vec<BackendId>, ProbeFailure),
    /// All connections fail.
    NotResponding(ProbeFailure),
}

/// The recent probe results for one VIP and port.
#[derive(Clone, Debug, Default)]
pub struct ProbeHistory {
    consecutive_failures: u32,
    consecutive_successes: u32,
    has_succeeded: bool,
    newest_failure: Option<ProbeFailure>,
    /// The number of backends that accept new connections.
    backend_count: usize,
    /// The number of consecutive failed probes per backend. Only backends whose latest probe failed
    /// have an entry.
    failures_by_backend: BTreeMap<BackendId, u32>,
}

impl ProbeHistory {
    /// Adds the result of a probe. `backend` is the backend that received the connection, if that
    /// is known.
    pub fn add_result(&mut self, result: Result<(), ProbeFailure>, backend: Option<BackendId>) {
        match result {
            Ok(()) => {
                (self.consecutive_failures, self.consecutive_successes) =
                    (0, self.consecutive_successes.saturating_add(1));
                self.has_succeeded = true;
                if let Some(backend) = backend {
                    self.failures_by_backend.remove(&backend);
                }
                if self.consecutive_successes >= SUCCESSES_TO_CLEAR_FAILURES {
                    self.failures_by_backend.clear();
                }
            }
            // A local error says nothing about the service.
            Err(ProbeFailure::NotProbed(_)) => {}
            Err(failure) => {
                (self.consecutive_failures, self.consecutive_successes) =
                    (self.consecutive_failures.saturating_add(1), 0);
                self.newest_failure = Some(failure);
                if let Some(backend) = backend {
                    let failures = self.failures_by_backend.entry(backend).or_default();
                    *failures = failures.saturating_add(1);
                }
            }
        }
    }

    /// Sets the backends that accept new connections. Forgets the failures of all other backends.
    pub fn set_backends(&mut self, backends: &[BackendId]) {
        self.backend_count = backends.len();
        self.failures_by_backend.retain(|backend, _| backends.contains(backend));
    }

    /// Returns whether any probe has succeeded.
    pub fn has_succeeded(&self) -> bool {
        self.has_succeeded
    }

    /// Returns whether there are recent failures that further probes must confirm or clear.
    pub fn has_unconfirmed_failures(&self) -> bool {
        self.consecutive_failures > 0 || !self.failures_by_backend.is_empty()
    }

    /// Returns the state of the service according to the recent probe results.
    pub fn service_responsiveness(&self) -> ServiceResponsiveness {
        let failing: Vec<BackendId> = self
            .failures_by_backend
            .iter()
            .filter(|(_, failures)| **failures >= FAILURES_UNTIL_UNRESPONSIVE)
            .map(|(id, _)| *id)
            .collect();
        // Require more failures if they all involve one backend. With two backends, three
        // consecutive probes often reach the broken one by chance.
        let only_one_backend_fails = self.failures_by_backend.len() == 1 && self.backend_count > 1;
        let fall = if only_one_backend_fails {
            SAME_BACKEND_FAILURES_UNTIL_UNRESPONSIVE
        } else {
            FAILURES_UNTIL_UNRESPONSIVE
        };
        match &self.newest_failure {
            Some(failure) if self.consecutive_failures >= fall => {
                ServiceResponsiveness::NotResponding(failure.clone())
            }
            Some(failure) if !failing.is_empty() && self.has_succeeded => {
                ServiceResponsiveness::SomeBackendsFail(failing, failure.clone())
            }
            _ if self.has_succeeded => ServiceResponsiveness::Responding,
            _ => ServiceResponsiveness::Unknown,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds a probe history from a string: `.` is a success and `x` is a failure. A digit before
    /// a result identifies the backend.
    fn probe_history_from_string(results: &str) -> ProbeHistory {
        let (mut record, mut backend) = (ProbeHistory::default(), None);
        record.set_backends(&[1, 2, 3].map(BackendId));
        for result in results.chars() {
            match result {
                '.' => record.add_result(Ok(()), backend.take()),
                'x' => record.add_result(Err(ProbeFailure::TimedOut), backend.take()),
                digit => backend = digit.to_digit(10).map(BackendId),
            }
        }
        record
    }

    #[test]
    fn vip_is_reported_unresponsive_only_after_consecutive_probe_failures() {
        let partly =
            |id| ServiceResponsiveness::SomeBackendsFail(vec![BackendId(id)], ProbeFailure::TimedOut);
        for (results, verdict) in [
            ("", ServiceResponsiveness::Unknown),
            ("xx", ServiceResponsiveness::Unknown),
            ("xxx", ServiceResponsiveness::NotResponding(ProbeFailure::TimedOut)),
            ("xxx.", ServiceResponsiveness::Responding),
            (".xx.xx.", ServiceResponsiveness::Responding),
            ("1.2x1.2x1.", ServiceResponsiveness::Responding),
            ("1.2x1.2x1.2x", partly(2)),
            ("1.2x1.2x1.2x1.2x", partly(2)),
            ("1.2x2x2x", partly(2)),
            ("1.2x3x2x", ServiceResponsiveness::NotResponding(ProbeFailure::TimedOut)),
            ("2x2x2x2x2x2x2x2x", ServiceResponsiveness::NotResponding(ProbeFailure::TimedOut)),
            ("1.2x1.2x1.2x1.2.", ServiceResponsiveness::Responding),
            ("1x2x3x", ServiceResponsiveness::NotResponding(ProbeFailure::TimedOut)),
        ] {
            assert_eq!(probe_history_from_string(results).service_responsiveness(), verdict, "{results}");
        }
        let mut out = probe_history_from_string("2x2x1.2x1.");
        out.set_backends(&[BackendId(1)]);
        assert!(
            out.service_responsiveness() == ServiceResponsiveness::Responding
                && !out.has_unconfirmed_failures()
        );
    }

    #[test]
    fn local_error_does_not_count_as_a_failure() {
        let mut record = probe_history_from_string("xx");
        record.add_result(Err(ProbeFailure::NotProbed("no socket".to_owned())), None);
        assert_eq!(record.service_responsiveness(), ServiceResponsiveness::Unknown);
    }
}
