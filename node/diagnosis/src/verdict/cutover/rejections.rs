//! Judges the clients that reach a port of the site, and that `allow`, TLS or another setting then rejects.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use komainu_proto::cluster::UnservedClient;
use komainu_proto::domain::{Mode, Service};
use komainu_proto::failure::FailureReason;

use super::host_names::hosts_of;
use super::{Crowd, ServedClients, Suspicion, TakenSite, WINDOW_MS};
use crate::failure::Failure;
use crate::traffic::has_http_responses;

/// The most entries that a balancer reports. It keeps the latest failures.
const MAX_REPORTED_FAILURES: usize = 1000;
/// A client that is asked for its password usually comes back with it.
const STATUS_UNAUTHORIZED: u32 = 401;

/// Why a crowd was rejected.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Cause {
    NotInAllow,
    Password,
    Other(FailureReason),
}

/// Sums up those `failures` in which the balancer has rejected the client.
pub fn list_rejected_clients(mut failures: Vec<Failure>, now_unix_ms: u64) -> Vec<UnservedClient> {
    use FailureReason::{BadRequest, ClientTls, Denied, NoService, RateLimited};
    failures.retain(|failure| {
        matches!(failure.reason, Denied | RateLimited | NoService | BadRequest | ClientTls)
    });
    failures.sort_by_key(|failure| Reverse(failure.at_unix_ms));
    let mut clients = BTreeMap::new();
    for failure in failures.iter().take(MAX_REPORTED_FAILURES) {
        let target = failure.request.split_once(' ').filter(|_| failure.reason == NoService);
        let host = target.and_then(|(_, target)| target.split('/').next()).unwrap_or_default();
        let key = (failure.client.ip(), &failure.service, failure.reason, failure.status, host);
        let client = clients.entry(key).or_insert_with(|| UnservedClient {
            address: failure.client.ip().to_string(),
            place: failure.service.clone(),
            reason: failure.reason.to_string(),
            status: failure.status.into(),
            host: host.to_owned(),
            ..UnservedClient::default()
        });
        client.count += 1;
        client.age_ms = now_unix_ms.saturating_sub(failure.at_unix_ms);
    }
    clients.into_values().collect()
}

/// Returns the taken services at a place, which is the name of a service or the address of a listener.
pub(super) fn services_at<'a>(site: &'a TakenSite, place: &str) -> Vec<&'a Service> {
    let listener = place.parse::<SocketAddr>().ok().filter(|at| site.vips.contains(&at.ip()));
    let is_there = |service: &&Service| {
        let redirect_port = service.http.as_ref().and_then(|http| http.redirect_from);
        let has_listener = |at: SocketAddr| {
            service.addresses().contains(&at.ip())
                && (service.port == at.port() || redirect_port == Some(at.port()))
        };
        service.name == place || listener.is_some_and(has_listener)
    };
    site.services.iter().filter(is_there).collect()
}

pub(super) fn suspicions(
    served: &ServedClients<'_>,
    rejected: &[&UnservedClient],
    scanners: &BTreeSet<&str>,
) -> Vec<Suspicion> {
    let mut crowds: BTreeMap<(&str, Cause), Crowd<'_>> = BTreeMap::new();
    for client in rejected.iter().filter(|client| !scanners.contains(client.address.as_str())) {
        if let Some(cause) = find_cause(served.site, client) {
            crowds.entry((&client.place, cause)).or_default().add(client);
        }
    }
    let mut suspicions: Vec<Suspicion> = crowds
        .iter()
        .filter_map(|((place, cause), crowd)| judge_crowd(served, place, *cause, crowd))
        .collect();
    let has_no_record = |service: &&Service| rejected.iter().all(|client| client.place != service.name);
    for service in served.site.services.iter().filter(has_no_record).filter(|s| served.count(s) == 0) {
        suspicions.extend(rejections_by_backends(served, service));
        suspicions.extend(unrecorded_denials(served, service).filter(|_| scanners.is_empty()));
    }
    suspicions
}

/// Returns `None` if the rejection is intended, or belongs to another rule.
fn find_cause(site: &TakenSite, client: &UnservedClient) -> Option<Cause> {
    let reason: FailureReason =
        client.reason.parse().ok().filter(|reason| *reason != FailureReason::NoService)?;
    let address: IpAddr = client.address.parse().ok()?;
    let service = site.services.iter().find(|service| service.name == client.place);
    match service.filter(|service| !site.address_lists.allows_client(service, address)) {
        Some(service) if site.address_lists.contains(&service.deny, address) => None,
        Some(_) => Some(Cause::NotInAllow),
        None if client.status == STATUS_UNAUTHORIZED => Some(Cause::Password),
        None => Some(Cause::Other(reason)),
    }
}

fn judge_crowd(
    served: &ServedClients<'_>,
    place: &str,
    cause: Cause,
    crowd: &Crowd<'_>,
) -> Option<Suspicion> {
    let services = services_at(served.site, place);
    if services.iter().all(|service| service.name == place && only_gets_foreign_hosts(served, service)) {
        return None;
    }
    let serves_nobody = services.iter().all(|service| served.count(service) == 0);
    let (is_large, is_many) = (served.is_large(crowd), crowd.has_many_addresses());
    let is_outage = serves_nobody && (is_large || is_many);
    let (is_suspect, reason) = match cause {
        Cause::NotInAllow => (is_outage || is_large, "the client is in neither allow nor deny"),
        Cause::Password => (is_outage, "no password is accepted"),
        Cause::Other(reason) => (is_outage || is_large && is_many, reason.description()),
    };
    let (count, example) = (crowd.count, crowd.an_address());
    let text = format!("{place} has rejected {count} attempts of clients such as {example}: {reason}.");
    is_suspect.then(|| Suspicion { place: place.to_owned(), count, is_certain: false, text })
}

/// Returns whether a service merely catches the requests that the working websites beside it leave over.
fn only_gets_foreign_hosts(served: &ServedClients<'_>, service: &Service) -> bool {
    let has_hosts = |service: &Service| !hosts_of(service).is_empty();
    has_http_responses(service) && !has_hosts(service) && served.is_any_of(has_hosts)
}

/// Finds a website whose backends reject every request, as they do if they expect TLS or another path.
fn rejections_by_backends(served: &ServedClients<'_>, service: &Service) -> Option<Suspicion> {
    let count = served.totals.services.get(&service.name)?.after.client_errors;
    let text = format!("{} has served none of its clients, and has rejected {count} (4xx).", service.name);
    suspect_by_counter(served, service, count, text).filter(|_| !only_gets_foreign_hosts(served, service))
}

/// Finds a wrong `allow` in mode `tcp`, where the proxy only counts the rejected connections.
fn unrecorded_denials(served: &ServedClients<'_>, service: &Service) -> Option<Suspicion> {
    let (before, after) = served.totals.denied;
    let count = after.saturating_sub(served.totals.predict(before) as u64);
    let text = format!(
        "{} has served no client, and {count} connections were denied. Check its allow.",
        service.name
    );
    suspect_by_counter(served, service, count, text)
        .filter(|_| service.mode == Mode::Tcp && !service.allow.is_empty())
}

/// `total` has grown since the take-over, so only its share of the latest period counts.
fn suspect_by_counter(
    served: &ServedClients<'_>,
    service: &Service,
    total: u64,
    text: String,
) -> Option<Suspicion> {
    let watched_ms = served.totals.after_ms;
    let count = total * WINDOW_MS / watched_ms.max(WINDOW_MS);
    let suspicion = Suspicion { place: service.name.clone(), count, is_certain: false, text };
    (count > 0 && served.is_large_share(total, watched_ms)).then_some(suspicion)
}
