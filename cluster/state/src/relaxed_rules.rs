//! Detects configurations that an earlier release can decode but would reject as invalid.
//!
//! Every node validates a log entry itself, so an entry that only some nodes accept would make
//! their states diverge. A validation rule may therefore be relaxed only for configurations that
//! need the newest format. A new key usually ensures that ([`super::formats`]), but the rules in
//! this module have no new key.

use std::net::IpAddr;

use komainu_proto::domain::{Backend, Document, Http, Service};
use komainu_proto::former_defaults::FORMAT_OF_CURRENT_DEFAULTS;
use komainu_proto::network_entry::{lists_in, networks_in};

use super::fixed_response::has_newer_syntax;
use super::paths::has_exact_path_or_suffix;

/// The replication format of the first release that accepts backends with a loopback address.
const MIN_FORMAT_FOR_LOOPBACK_BACKENDS: u8 = 7;
/// The replication format of the first release that accepts exact paths and suffixes in `paths`.
const MIN_FORMAT_FOR_PATH_PATTERNS: u8 = 8;
/// The replication format of the first release that accepts unchanged texts in `responses`, and `paths_ignore_case`
/// without `paths`.
const MIN_FORMAT_FOR_UNCHANGED_TEXTS: u8 = 13;

/// A setting that is valid only because a validation rule was relaxed. Earlier releases reject it.
#[derive(Clone, Copy, Debug)]
pub(super) struct BackwardIncompatibleSetting {
    /// The replication format of the first release that accepts the setting.
    pub(super) min_replication_format: u8,
    /// The setting's path, with a description.
    pub(super) path: &'static str,
}

/// Searches `services` for a newer form of `responses` or `paths_ignore_case`.
fn newer_content_rule(services: &[Service]) -> Option<BackwardIncompatibleSetting> {
    let path: &str = services.iter().flat_map(|service| &service.http).find_map(|http| {
        if http.paths_ignore_case && http.paths.is_empty() {
            return Some("services[].http.paths_ignore_case without paths");
        }
        let is_newer: bool = http.responses.iter().any(|entry| has_newer_syntax(entry));
        is_newer.then_some("services[].http.responses with a colon or CRLF after the status")
    })?;
    Some(BackwardIncompatibleSetting { min_replication_format: MIN_FORMAT_FOR_UNCHANGED_TEXTS, path })
}

/// An address list, or its name in a key. Earlier releases cannot decode such an entry, although they know the key.
pub(super) const ADDRESS_LISTS: BackwardIncompatibleSetting =
    BackwardIncompatibleSetting { min_replication_format: 13, path: "address lists" };

fn names_address_list(service: &Service) -> bool {
    service.network_keys().into_iter().any(|(_, entries)| lists_in(entries).next().is_some())
}

/// Searches `services` for a health check whose timeout exceeds its interval.
pub(super) fn long_timeout_in_services<'a>(
    services: impl IntoIterator<Item = &'a Service>,
) -> Option<BackwardIncompatibleSetting> {
    let has_long_timeout = services.into_iter().any(|service| service.health.timeout_exceeds_interval());
    has_long_timeout.then_some(BackwardIncompatibleSetting {
        min_replication_format: FORMAT_OF_CURRENT_DEFAULTS,
        path: "services[].health.timeout_ms above interval_ms",
    })
}

fn long_timeout_in_document(document: &Document) -> Option<BackwardIncompatibleSetting> {
    let mut tracked_checks = document.groups.iter().flat_map(|group| &group.track);
    if tracked_checks.any(|tracked| tracked.check.timeout_exceeds_interval()) {
        let path = "groups[].track[].timeout_ms above interval_ms";
        return Some(BackwardIncompatibleSetting {
            min_replication_format: FORMAT_OF_CURRENT_DEFAULTS,
            path,
        });
    }
    long_timeout_in_services(&document.services)
}

/// Searches `services` for a setting that earlier releases reject. If there are several, returns
/// the one that needs the newest replication format.
fn setting_needing_newest_format(services: &[Service]) -> Option<BackwardIncompatibleSetting> {
    let (since, path) = if services.iter().flat_map(|s| &s.http).any(has_exact_path_or_suffix) {
        (MIN_FORMAT_FOR_PATH_PATTERNS, "services[].http.paths with an exact path or a suffix")
    } else if services.iter().any(has_loopback_backend) {
        (MIN_FORMAT_FOR_LOOPBACK_BACKENDS, "services[].backends[].address with a loopback address")
    } else if services.iter().any(has_acl_for_family_without_vip) {
        (6, "services[].allow or deny with an address family that no VIP has")
    } else if services.iter().any(|s| !s.mode.is_proxied() && !s.vips.is_empty()) {
        (5, "services[].vips outside mode http")
    } else if has_conflicting_catchall_client_ca(services) {
        (
            5,
            "services[].http.client_ca in a service without hosts, if another service on the port has a different client_ca",
        )
    } else {
        return None;
    };
    Some(BackwardIncompatibleSetting { min_replication_format: since, path })
}

/// Like [`setting_needing_newest_format`], but also searches the groups.
pub(super) fn document_setting_needing_newest_format(
    document: &Document,
) -> Option<BackwardIncompatibleSetting> {
    if document.services.iter().any(names_address_list) {
        return Some(ADDRESS_LISTS);
    }
    if let Some(setting) =
        newer_content_rule(&document.services).or_else(|| long_timeout_in_document(document))
    {
        return Some(setting);
    }
    let is_on_balancer =
        |host: IpAddr| host.is_loopback() || document.groups.iter().any(|g| g.vips.contains(&host));
    if document.services.iter().filter_map(auth_address).any(is_on_balancer) {
        let path = "services[].http.auth_url with a loopback address or a VIP";
        return Some(BackwardIncompatibleSetting { min_replication_format: 10, path });
    }
    let mut inside_vips = document.groups.iter().flat_map(|group| &group.inside_vips);
    if inside_vips.any(|vip| matches!(vip, IpAddr::V6(vip) if vip.is_unicast_link_local())) {
        let path = "groups[].inside_vips with a link-local address";
        return Some(BackwardIncompatibleSetting { min_replication_format: 8, path });
    }
    setting_needing_newest_format(&document.services)
}

/// Like [`setting_needing_newest_format`], for a service that is added alone.
pub(super) fn added_service_setting_needing_newest_format(
    service: &Service,
) -> Option<BackwardIncompatibleSetting> {
    if names_address_list(service) {
        return Some(ADDRESS_LISTS);
    }
    if let Some(setting) =
        newer_content_rule(std::slice::from_ref(service)).or_else(|| long_timeout_in_services([service]))
    {
        return Some(setting);
    }
    let path = "service.http.auth_url with a loopback address or a VIP";
    auth_address(service)
        .filter(|host| host.is_loopback() || service.addresses().contains(host))
        .map(|_| BackwardIncompatibleSetting { min_replication_format: 10, path })
        .or_else(|| setting_needing_newest_format(std::slice::from_ref(service)))
}

/// Returns whether `auth_url` names a VIP that is not the service's own. The command that adds the service
/// alone does not show that this address is a VIP, so earlier releases would decode the command and reject it.
pub(super) fn authenticates_at_another_vip(service: &Service, document: &Document) -> bool {
    auth_address(service).is_some_and(|host| {
        !service.addresses().contains(&host) && document.groups.iter().any(|group| group.vips.contains(&host))
    })
}

/// Returns the IPv4 address in the `auth_url` of a service.
fn auth_address(service: &Service) -> Option<IpAddr> {
    let (_, rest) = service.http.as_ref()?.auth_url.as_ref()?.split_once("://")?;
    rest.split([':', '/']).next()?.parse().ok()
}

/// Checks a new backend for a setting that earlier releases reject, and returns that setting.
pub(super) fn find_backward_incompatible_backend_setting(
    backend: &Backend,
) -> Option<BackwardIncompatibleSetting> {
    let is_loopback = backend.addresses.iter().chain([&backend.address]).any(|address| address.is_loopback());
    is_loopback.then_some(BackwardIncompatibleSetting {
        min_replication_format: MIN_FORMAT_FOR_LOOPBACK_BACKENDS,
        path: "backend.address with a loopback address",
    })
}

/// Returns whether any backend of the service has a loopback address. A backend's second address
/// counts only if the service has a VIP of the same address family. Earlier releases validate the
/// second address only in that case.
fn has_loopback_backend(service: &Service) -> bool {
    service.backends.iter().any(|backend| {
        backend.address.is_loopback()
            || backend.addresses.iter().any(|at| at.is_loopback() && service.has_vip_in_family_of(*at))
    })
}

/// Returns whether the `allow` or `deny` list contains a network whose address family matches none
/// of the service's VIPs. Clients in such a network can reach the service only through a trusted
/// proxy.
fn has_acl_for_family_without_vip(service: &Service) -> bool {
    let trusts_proxies =
        |http: &Http| !http.forwarded_from.is_empty() || !http.proxy_protocol_from.is_empty();
    service.http.as_ref().is_some_and(trusts_proxies)
        && networks_in(&service.allow)
            .chain(networks_in(&service.deny))
            .any(|network| !service.has_vip_in_family_of(network.address()))
}

/// Returns whether a catch-all service (one without `hosts`) conflicts with another service's
/// `client_ca`. Two services conflict if they share a VIP and port but have different `client_ca`
/// values.
pub(super) fn has_conflicting_catchall_client_ca(services: &[Service]) -> bool {
    let tls_services = || services.iter().filter_map(|s| Some((s, s.http.as_ref().filter(|http| http.tls)?)));
    let is_own =
        |http: &Http| http.hosts.is_empty() && http.client_ca.is_some() && http.tls_profile.is_some();
    tls_services().filter(|(_, http)| is_own(http)).any(|(service, http)| {
        let shares_endpoint = |other: &Service| {
            other.port == service.port
                && other.addresses().iter().any(|vip| service.addresses().contains(vip))
        };
        tls_services().any(|(other, theirs)| shares_endpoint(other) && theirs.client_ca != http.client_ca)
    })
}
