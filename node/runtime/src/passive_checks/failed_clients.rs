//! Tells the failures of many clients from those of one client.
//!
//! A backend may ban one client, or fail on one client's requests, and still serve all other clients.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv6Addr};

use komainu_proto::domain::BackendId;
use komainu_proto::failure::FailureReason;
use komainu_state::State;

use super::evidence::Symptom;
use crate::outcomes::Failure;

/// The most addresses that are counted separately. A new one replaces the one with the fewest failures.
const MAX_ADDRESSES: usize = 16;
/// One IPv6 client can use any address of its /64 network.
const IPV6_CLIENT_MASK: u128 = u128::MAX << 64;

/// A failure whose client is known. Under load, these are only a sample of all failures.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FailedClient {
    pub(super) symptom: Symptom,
    /// `None` if the service has no other client, so that this one stands for all of them.
    pub(super) address: Option<IpAddr>,
    /// Whether the backend was only too slow.
    pub(super) is_timeout: bool,
}

/// The failed clients of each backend in one sample.
pub(crate) type FailedClientsByBackend = HashMap<BackendId, Vec<FailedClient>>;

/// Assigns the failures that a backend has caused to that backend.
pub(crate) fn failed_clients_by_backend(state: &State, failures: &[Failure]) -> FailedClientsByBackend {
    let mut by_name: HashMap<&str, HashMap<&str, Vec<FailedClient>>> = HashMap::new();
    for failure in failures {
        let symptom = match failure.reason {
            FailureReason::Refused
            | FailureReason::Unreachable
            | FailureReason::ConnectTimeout
            | FailureReason::BackendTls => Symptom::NotAccepted,
            FailureReason::ServerError | FailureReason::BadResponse | FailureReason::ResponseTimeout => {
                Symptom::Errors
            }
            _ => continue,
        };
        let address = (!failure.is_only_client).then_some(match failure.client.ip() {
            IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() & IPV6_CLIENT_MASK).into(),
            address => address,
        });
        let of_backend = by_name.entry(&failure.service).or_default().entry(&failure.backend).or_default();
        let is_timeout =
            matches!(failure.reason, FailureReason::ConnectTimeout | FailureReason::ResponseTimeout);
        of_backend.push(FailedClient { symptom, address, is_timeout });
    }
    let mut by_id = FailedClientsByBackend::new();
    for service in state.services.iter().take_while(|_| !by_name.is_empty()) {
        let Some(of_service) = by_name.get(service.config.name.as_str()) else { continue };
        let clients = |backend: &komainu_state::BackendState| {
            Some((backend.id, of_service.get(backend.config.name.as_str())?.clone()))
        };
        by_id.extend(service.backends.iter().filter_map(clients));
    }
    by_id
}

/// The failures of one backend by client address.
#[derive(Clone, Debug, Default)]
pub(super) struct FailuresByClient {
    total: u64,
    /// The part of `total` that does not count against the backend.
    excused: u64,
    by_address: Vec<(IpAddr, u64)>,
}

impl FailuresByClient {
    pub(super) fn add(&mut self, client: &FailedClient) {
        self.total += 1;
        let Some(address) = client.address else { return };
        match self.by_address.iter_mut().find(|(known, _)| *known == address) {
            Some((_, count)) => *count += 1,
            None => {
                self.by_address.sort_by_key(|(_, count)| std::cmp::Reverse(*count));
                self.by_address.truncate(MAX_ADDRESSES - 1);
                self.by_address.push((address, 1));
            }
        }
    }

    pub(super) fn add_excused(&mut self) {
        self.total += 1;
        self.excused += 1;
    }

    /// Returns how many of `failures` are left without the excused ones and those of the client that has
    /// failed most often. None are left if no client is known.
    pub(super) fn without_worst_client(&self, failures: u64) -> u64 {
        let worst = self.by_address.iter().map(|(_, count)| *count).max().unwrap_or(0);
        (failures * (self.total - self.excused - worst)).checked_div(self.total).unwrap_or(0)
    }
}
