//! Classifies the edit of one service by what it can do to clients.

use komainu_proto::domain::{AdminState, Backend, Health, Http, Scheduler, Service};
use komainu_proto::host_pattern::hosts_overlap;
use komainu_state::{ReplacedCertificate, ServiceState};

/// Clients that pause for this long are common, and the verdict does not wait to see them.
const USUAL_IDLE_MS: u32 = 60_000;
const USUAL_CLIENT_PAUSE_MS: u32 = 5_000;

fn http(service: &Service) -> Http {
    service.http.clone().unwrap_or_default()
}

/// Returns the settings by which clients find a service.
pub(super) fn routing(service: &Service) -> impl PartialEq {
    let Http { hosts, paths, paths_ignore_case, match_headers, redirect_from, .. } = http(service);
    let endpoint = (service.addresses().to_vec(), service.ports(), service.protocol, service.mode);
    (endpoint, hosts, paths, paths_ignore_case, match_headers, redirect_from)
}

/// Returns the settings that decide which clients may connect.
pub(super) fn admission(service: &Service) -> impl PartialEq {
    (service.allow.clone(), service.deny.clone(), service.client_rate, http(service).proxy_protocol_from)
}

/// Returns the limits and rules at which the proxy itself rejects a request.
pub(super) fn limits(service: &Service) -> impl PartialEq {
    let Http { max_body_bytes, haproxy, users, auth_url, responses, no_login_from, .. } = http(service);
    let Http { request_limits, client_requests, forwarded_only, .. } = http(service);
    (
        service.allow.clone(),
        service.client_rate,
        (request_limits, client_requests, service.no_limit_from.clone()),
        forwarded_only.then(|| http(service).forwarded_from),
        max_body_bytes,
        haproxy,
        users,
        auth_url,
        responses,
        no_login_from,
    )
}

/// Returns the settings with which the proxy itself can redirect a request.
pub(super) fn redirects(service: &Service) -> impl PartialEq {
    let Http { redirect_from, redirect_to, redirects, auth_url, haproxy, .. } = http(service);
    (redirect_from, redirect_to, redirects, auth_url, haproxy)
}

/// Returns the key of a timeout that an edit has lowered to less than a usual pause.
pub(super) fn shortened_timeout(old: &Service, new: &Service) -> Option<&'static str> {
    let client_ms = |service: &Service| http(service).client_ms.unwrap_or(u32::MAX);
    let timeouts = [
        ("tcp_idle_ms", old.tcp_idle_ms, new.tcp_idle_ms, USUAL_IDLE_MS),
        ("client_ms", client_ms(old), client_ms(new), USUAL_CLIENT_PAUSE_MS),
    ];
    timeouts.into_iter().find(|(_, was, is, usual)| is < was && is < usual).map(|(key, ..)| key)
}

/// Returns the settings of the TLS handshake with clients.
pub(super) fn client_tls(service: &Service) -> impl PartialEq {
    let Http {
        tls, tls_passthrough, tls_profile, client_ca, client_crl, client_certificate_optional, ..
    } = http(service);
    (tls, tls_passthrough, tls_profile, client_ca, client_crl, client_certificate_optional)
}

/// Returns whether an edit can affect the other services on the same VIP and port.
pub(super) fn affects_listener(old: &Service, new: &Service) -> bool {
    let shared = |service: &Service| {
        let Http { forwarded_from, client_ms, users, auth_url, haproxy, backend_path, .. } = http(service);
        (forwarded_from, client_ms, users, auth_url, haproxy, backend_path)
    };
    routing(old) != routing(new)
        || admission(old) != admission(new)
        || client_tls(old) != client_tls(new)
        || shared(old) != shared(new)
}

/// Returns whether an edit concerns who may connect, or what other clients and pages get. A visit passes all access
/// rules, and requests only the first page under each name.
pub(super) fn has_change_that_visits_miss(old: &Service, new: &Service) -> bool {
    let loses_host = http(old).hosts.iter().any(|host| !http(new).hosts.contains(host));
    let with_old_hosts = Service { http: Some(Http { hosts: http(old).hosts, ..http(new) }), ..new.clone() };
    let timing = |service: &Service| {
        let Http { client_ms, response_ms, queue_ms, max_connections, .. } = http(service);
        (client_ms, response_ms, queue_ms, max_connections)
    };
    loses_host
        || http(old).hosts.is_empty() != http(new).hosts.is_empty()
        || routing(old) != routing(&with_old_hosts)
        || admission(old) != admission(new)
        || limits(old) != limits(new)
        || client_tls(old) != client_tls(new)
        || timing(old) != timing(new)
}

/// Returns whether the only edit is that `deny` has more entries.
pub(super) fn only_denies_more(old: &Service, new: &Service) -> bool {
    new.deny.len() > old.deny.len()
        && old.deny.iter().all(|network| new.deny.contains(network))
        && (Service { deny: old.deny.clone(), ..new.clone() }) == *old
}

/// Returns whether an edit has left the backends alone. `old` has the administrative state of each
/// backend whose state the edit has changed.
pub(super) fn has_same_backends(old: &Service, new: &Service) -> bool {
    old.backends == new.backends && (old.addresses(), old.scheduler) == (new.addresses(), new.scheduler)
}

/// Returns whether a service ties its clients to their backends, so that a new backend may get none.
pub(super) fn ties_clients(config: &Service) -> bool {
    let is_tied_by_scheduler = match config.scheduler {
        Scheduler::RoundRobin | Scheduler::LeastConn => false,
        Scheduler::Maglev => config.mode.is_proxied(),
        Scheduler::SourceIp | Scheduler::SourceIpShared | Scheduler::ActiveBackup => true,
    };
    is_tied_by_scheduler || config.remembers_clients()
}

/// Returns the backends that are new since `old`, and that may get clients.
pub(super) fn new_backends(old: &Service, state: &ServiceState) -> Vec<String> {
    let is_known =
        |new: &Backend| old.backends.iter().any(|b| (b.address, b.port) == (new.address, new.port));
    let candidates = state.configured_backends().filter(|b| {
        !b.is_discovered()
            && b.admin == AdminState::Enabled
            && state.health(b) == Health::Up
            && !is_known(&b.config)
    });
    candidates.filter(|b| state.weight(b) > 0).map(|b| b.config.name.clone()).collect()
}

/// Returns whether the clients of a service may get the uploaded certificate, or got the replaced one.
pub(super) fn may_use_certificate(service: &Service, replaced: &ReplacedCertificate) -> bool {
    let Http { tls, hosts, .. } = http(service);
    let mut names =
        replaced.previous.iter().chain([&replaced.new]).flat_map(|certificate| &certificate.hosts);
    tls && (hosts.is_empty() || names.any(|name| hosts.iter().any(|host| hosts_overlap(name, host))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fixed_responses_and_login_exceptions_are_limits() {
        let with = |http: Http| Service { http: Some(http), ..Service::default() };
        let plain = with(Http::default());
        let responding = with(Http { responses: vec!["/old 403".to_owned()], ..Http::default() });
        let open = with(Http { no_login_from: vec!["10.0.0.0/8".parse().unwrap()], ..Http::default() });
        assert!(limits(&responding) != limits(&plain) && limits(&open) != limits(&plain));
    }
}
