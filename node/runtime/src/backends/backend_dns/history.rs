//! Decides when an address has really been removed from a DNS name.
//!
//! One response without the address proves little. Consul returns three random records of a
//! service, cloud providers return a few addresses of a larger set, and a cache repeats such a
//! partial response until it expires.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use super::lookup::RecordsByEndpoint;

/// The number of consecutive lookup rounds that must lack an address before it counts as removed
/// from DNS.
const MISSED_LOOKUPS_BEFORE_REMOVAL: u32 = 3;
/// The minimum time for which an address must be absent from DNS before it counts as removed. It
/// gives new backends time to pass their first health checks before the old ones are drained.
const MIN_ABSENCE_BEFORE_REMOVAL: Duration = Duration::from_secs(9);
/// Some name servers return a rotating subset of a name's addresses. An address then counts as
/// removed once it is missing from this many different responses. If each response has 3 of 10
/// addresses, the chance of a false removal is about one in a million.
const ROTATING_DNS_MISSES_UNTIL_REMOVAL: u32 = 40;
/// Some name servers return a rotating subset of a name's addresses. An address that stays missing
/// for this long counts as removed, regardless of the number of responses.
const ROTATING_DNS_REMOVAL_TIMEOUT: Duration = Duration::from_secs(600);
/// How long to remember that an address disappeared from the DNS responses, or that the responses
/// rotated.
const HISTORY_RETENTION: Duration = Duration::from_secs(3600);
/// The maximum number of disappeared addresses that are remembered for one DNS name.
const MAX_REMEMBERED_ADDRESSES: usize = 1000;

/// The recent responses for one DNS name.
#[derive(Debug, Default)]
pub(super) struct DnsResponseHistory {
    /// The endpoints in the latest response.
    latest_endpoints: BTreeSet<SocketAddr>,
    /// The time at which each endpoint last disappeared from the responses.
    endpoint_disappeared_at: BTreeMap<SocketAddr, Instant>,
    /// The times of the last two DNS record rotations, oldest first. A rotation means that one
    /// address reappears in the response while another disappears.
    last_record_rotation_times: [Option<Instant>; 2],
    /// The endpoints that backends use but that were missing from the latest round of DNS lookups.
    missing_endpoints: BTreeMap<SocketAddr, MissingAddress>,
}

#[derive(Clone, Copy, Debug)]
struct MissingAddress {
    missing_since: Instant,
    missed_lookup_rounds: u32,
    /// The number of responses that differed from the response before them.
    changed_response_count: u32,
}

impl DnsResponseHistory {
    /// Records the responses of one round of DNS lookups.
    pub(super) fn record(
        &mut self,
        responses: &[RecordsByEndpoint],
        in_use: &BTreeSet<SocketAddr>,
        now: Instant,
    ) {
        self.endpoint_disappeared_at.retain(|_, at| now.duration_since(*at) < HISTORY_RETENTION);
        let mut different_responses = 0;
        for response in responses {
            let current: BTreeSet<SocketAddr> = response.keys().copied().collect();
            let has_returned = current
                .difference(&self.latest_endpoints)
                .any(|at| self.endpoint_disappeared_at.contains_key(at));
            // A DNS name whose only address is switched back and forth does not count as rotating.
            if has_returned && current.len() > 1 && !self.latest_endpoints.is_subset(&current) {
                self.last_record_rotation_times = [self.last_record_rotation_times[1], Some(now)];
            }
            let room = MAX_REMEMBERED_ADDRESSES.saturating_sub(self.endpoint_disappeared_at.len());
            self.endpoint_disappeared_at
                .extend(self.latest_endpoints.difference(&current).take(room).map(|at| (*at, now)));
            different_responses += u32::from(current != self.latest_endpoints);
            self.latest_endpoints = current;
        }
        let absent = in_use.iter().filter(|at| responses.iter().all(|response| !response.contains_key(at)));
        let absences = absent.map(|at| {
            let first =
                MissingAddress { missing_since: now, missed_lookup_rounds: 0, changed_response_count: 0 };
            let mut absence = self.missing_endpoints.get(at).copied().unwrap_or(first);
            absence.missed_lookup_rounds = absence.missed_lookup_rounds.saturating_add(1);
            absence.changed_response_count =
                absence.changed_response_count.saturating_add(different_responses);
            (*at, absence)
        });
        self.missing_endpoints = absences.collect();
    }

    /// Returns whether `endpoint` is missing from DNS but is still within its grace period before
    /// removal. A backend that is down (`is_down`) has no connections to lose. It therefore gets no
    /// extra time when the DNS responses rotate.
    pub(super) fn is_in_grace_period(&self, endpoint: SocketAddr, is_down: bool, now: Instant) -> bool {
        let Some(absence) = self.missing_endpoints.get(&endpoint) else { return false };
        let absent_for = now.duration_since(absence.missing_since);
        let is_rotating =
            self.last_record_rotation_times[0].is_some_and(|at| now.duration_since(at) < HISTORY_RETENTION);
        let may_be_chance = absence.changed_response_count < ROTATING_DNS_MISSES_UNTIL_REMOVAL
            && absent_for < ROTATING_DNS_REMOVAL_TIMEOUT;
        absence.missed_lookup_rounds < MISSED_LOOKUPS_BEFORE_REMOVAL
            || absent_for < MIN_ABSENCE_BEFORE_REMOVAL
            || (is_rotating && may_be_chance && !is_down)
    }
}

#[cfg(test)]
mod tests {
    use komainu_state::PoolRecord;

    use super::*;

    fn test_endpoint(host: u8) -> SocketAddr {
        SocketAddr::from(([192, 0, 2, host], 80))
    }

    /// The response history of a simulated DNS name, and a simulated clock. A backend uses test
    /// endpoint 1.
    struct SimulatedDnsName(DnsResponseHistory, Instant);

    impl SimulatedDnsName {
        fn new() -> SimulatedDnsName {
            SimulatedDnsName(DnsResponseHistory::default(), Instant::now())
        }

        /// Simulates `rounds` DNS lookups that all return `hosts`. Returns whether test endpoint 1
        /// then counts as removed.
        fn is_endpoint_gone_after_lookups(&mut self, rounds: usize, hosts: &[u8]) -> bool {
            let record = |host: &u8| PoolRecord { endpoint: test_endpoint(*host), priority: 0, weight: 1 };
            let response: RecordsByEndpoint = hosts.iter().map(record).map(|r| (r.endpoint, r)).collect();
            for _ in 0..rounds {
                self.1 += Duration::from_secs(5);
                self.0.record(std::slice::from_ref(&response), &[test_endpoint(1)].into(), self.1);
            }
            !hosts.contains(&1) && !self.0.is_in_grace_period(test_endpoint(1), false, self.1)
        }

        fn with_rotating_records() -> SimulatedDnsName {
            let mut name = SimulatedDnsName::new();
            for hosts in [[1, 2], [2, 3], [1, 3], [1, 2]] {
                name.is_endpoint_gone_after_lookups(1, &hosts);
            }
            name
        }
    }

    #[test]
    fn address_counts_as_removed_after_three_dns_lookup_rounds_without_it() {
        let mut name = SimulatedDnsName::new();
        for _ in 0..3 {
            assert!(!name.is_endpoint_gone_after_lookups(1, &[1, 2, 3]));
            assert!(!name.is_endpoint_gone_after_lookups(2, &[2, 3]));
            assert!(name.is_endpoint_gone_after_lookups(1, &[2, 3]));
        }
    }

    #[test]
    fn cached_partial_response_keeps_a_healthy_address_for_ten_minutes() {
        let mut name = SimulatedDnsName::with_rotating_records();
        assert!(!name.is_endpoint_gone_after_lookups(120, &[2, 3]));
        assert!(
            !name.0.is_in_grace_period(test_endpoint(1), true, name.1),
            "a backend that is down gets no extra time"
        );
        assert!(name.is_endpoint_gone_after_lookups(1, &[2, 3]));
    }

    #[test]
    fn address_counts_as_removed_when_many_different_dns_responses_lack_it() {
        let mut name = SimulatedDnsName::with_rotating_records();
        let rounds = (0..100).position(|round| name.is_endpoint_gone_after_lookups(1, &[2, 3 + round % 2]));
        assert_eq!(rounds, Some(39));
    }

    #[test]
    fn single_address_that_is_switched_back_and_forth_is_followed_promptly() {
        let mut name = SimulatedDnsName::new();
        for _ in 0..4 {
            name.is_endpoint_gone_after_lookups(1, &[1]);
            assert!(name.is_endpoint_gone_after_lookups(3, &[2]));
        }
    }
}
