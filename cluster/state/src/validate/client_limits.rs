//! Validates the keys that limit clients, and warns about a service that denies all clients.

use std::net::IpAddr;

use komainu_proto::diagnostics::ChangeWarning;
use komainu_proto::domain::{Http, Service};
use komainu_proto::keys::FieldPath;
use komainu_proto::network::Network;
use komainu_proto::network_entry::networks_in;

use super::{Validator, quote_for_error_message};
use crate::closed_service::{Closure, allowed_http_proxy, ipv6_network_that_denies_ipv4};
use crate::request_limit::RequestLimit;

/// Maximum number of `request_limits` in one service. Each adds rules, and 12 bytes for every client.
const MAX_REQUEST_LIMITS: usize = 8;
/// Maximum length of an entry of `request_limits` in bytes.
const MAX_REQUEST_LIMIT_LEN: usize = 1000;

impl Validator<'_> {
    pub(super) fn check_client_limits(&mut self) {
        for (i, service) in self.document.services.iter().enumerate() {
            if self.is_additional_vip_entry(i) {
                continue;
            }
            let path: FieldPath = self.service_path(i);
            if let Some(http) = &service.http {
                self.check_request_limits(&path.key("http").key("request_limits"), &http.request_limits);
                self.check_limit_prerequisites(&path.key("http"), http);
            }
            if !service.no_limit_from.is_empty() && !has_limit(service) {
                let data = ChangeWarning::ExemptionWithoutLimit { service: service.name.clone() };
                self.warn(path.key("no_limit_from"), "", data);
            }
            self.warn_if_closed(&path, service);
            self.warn_if_ipv4_is_denied_by_mistake(&path, service);
        }
    }

    fn check_request_limits(&mut self, path: &FieldPath, entries: &[String]) {
        if entries.len() > MAX_REQUEST_LIMITS {
            let reason = format!("a service can have at most {MAX_REQUEST_LIMITS} request limits");
            return self.reject(path, entries.len(), reason, "combine paths with /*");
        }
        for (i, entry) in entries.iter().enumerate() {
            if entry.len() > MAX_REQUEST_LIMIT_LEN {
                let reason = format!("an entry can have at most {MAX_REQUEST_LIMIT_LEN} bytes");
                self.reject(&path.index(i), format!("{} bytes", entry.len()), reason, "shorten it");
            } else if let Err(reason) = RequestLimit::parse(entry) {
                let action = "write an entry such as \"200 per 10s\" or \"POST /login 10 per 1m\"";
                self.reject(&path.index(i), quote_for_error_message(entry), reason, action);
            }
        }
    }

    fn check_limit_prerequisites(&mut self, path: &FieldPath, http: &Http) {
        if http.forwarded_only && http.forwarded_from.is_empty() {
            let reason = "without forwarded_from, the service would deny all clients";
            let action = "list the networks of your CDN or proxy in forwarded_from, or remove this key";
            self.reject(&path.key("forwarded_only"), true, reason, action);
        }
        if http.drop_abandoned && http.max_connections.is_none() {
            let reason = "without max_connections, the service has no queue";
            self.reject(&path.key("drop_abandoned"), true, reason, "add max_connections, or remove this key");
        }
    }

    fn warn_if_ipv4_is_denied_by_mistake(&mut self, path: &FieldPath, service: &Service) {
        let Some(network) = ipv6_network_that_denies_ipv4(service) else { return };
        let trusts_proxies =
            |http: &Http| !http.forwarded_from.is_empty() || !http.proxy_protocol_from.is_empty();
        let has_ipv4_clients: bool = service.addresses().iter().any(IpAddr::is_ipv4)
            || service.http.as_ref().is_some_and(trusts_proxies);
        let is_intended: bool =
            networks_in(&service.deny).any(|denied| denied == Network::MAPPED_IPV4.to_canonical());
        if has_ipv4_clients && !is_intended {
            let data = ChangeWarning::Ipv4DeniedByIpv6Network {
                service: service.name.clone(),
                network: network.to_string(),
            };
            self.warn(path.key("deny"), network, data);
        }
    }

    fn warn_if_closed(&mut self, path: &FieldPath, service: &Service) {
        // A check of a file alone does not know the lists, and the state machine has no time to search them.
        let names_list: bool = service
            .network_keys()
            .iter()
            .any(|(_, entries)| entries.iter().any(|entry| entry.list_name().is_some()));
        let searchable = self.context.address_lists.clone().filter(|_| self.context.may_search_lists);
        let lists = searchable.or_else(|| (!names_list).then(Default::default));
        // Otherwise this warning could appear beside the one that replaces it.
        let is_searched: bool = lists.is_some();
        if let Some(closure) = lists.and_then(|lists| Closure::find(service, &lists)) {
            self.warn(path.key(closure.key()), "", closure.to_warning(service));
        } else if let Some(entry) = allowed_http_proxy(service).filter(|_| is_searched) {
            let data =
                ChangeWarning::ProxyInAllow { service: service.name.clone(), network: entry.to_string() };
            self.warn(path.key("allow"), entry, data);
        }
    }
}

fn has_limit(service: &Service) -> bool {
    let limits_requests = |http: &Http| !http.request_limits.is_empty() || http.client_requests.is_some();
    service.client_rate.is_some() || service.http.as_ref().is_some_and(limits_requests)
}
