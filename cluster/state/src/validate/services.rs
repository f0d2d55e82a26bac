//! Validates the settings that services have in every mode.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use komainu_proto::domain::{BackendTls, Encapsulation, HealthCheck, Mode, Service};
use komainu_proto::keys::FieldPath;
use komainu_proto::{health_keys, service_keys};

use super::{
    MAX_CLIENT_NETWORKS, MAX_NAME_LEN, MAX_PATH_OR_HOST_LEN, Validator, address_family_name, group_path,
    quote_for_error_message, request,
};

/// Maximum number of entries in `no_limit_from`.
const MAX_EXEMPT_NETWORKS: usize = 100;
/// The remedy for a key with too many networks.
pub(super) const USE_ADDRESS_LIST: &str =
    "load the networks with `komainu address-list load NAME FILE`, and write \"@NAME\" here";
/// Maximum length of a description in characters.
const MAX_DESCRIPTION_CHARS: usize = 200;

impl Validator<'_> {
    pub(super) fn check_services(&mut self) {
        let mut names = BTreeMap::new();
        let mut endpoints = BTreeMap::new();
        for (i, service) in self.document.services.iter().enumerate() {
            if self.has_reached_error_limit() {
                return;
            }
            let path = self.service_path(i);
            let place = self.original_service_indexes[i];
            self.check_name(&path.key("name"), &service.name);
            if let Some(first) = names.insert(service.name.as_str(), place).filter(|first| *first != place) {
                self.reject_duplicate_name(
                    &path.key("name"),
                    &service.name,
                    &FieldPath::of("service").index(first),
                );
            }
            self.check_port(&path.key("port"), service.port);
            // Services in mode `http` may share an endpoint, because they are routed by host and
            // path. `check_tcp_services` checks the endpoints in mode `tcp`.
            if !service.mode.is_proxied()
                && service.last_port.is_none()
                && let Some(first) =
                    endpoints.insert((service.vip, service.port, service.protocol), &service.name)
            {
                let value = format!("{}/{}", service.endpoint(), service.protocol);
                let reason = format!("service \"{first}\" has the same vip, port and protocol");
                self.reject(
                    &path,
                    value,
                    reason,
                    "change the vip, port or protocol, or merge the two services",
                );
            }
            self.check_forwarding_mode(&path, service, self.is_additional_vip_entry(i));
            if !self.is_additional_vip_entry(i) {
                self.check_vips(&path, service);
                self.check_description(&path, service);
            }
            service_keys!(ranges { self, &path, service });
            self.check_client_acls(&path, service);
            self.check_health_check_settings(&path.key("health"), &service.health);
            self.check_backends(&path, service);
            self.validate_health_check_protocol(&path.key("health"), &service.health);
            self.check_site_check(&path, service);
            self.check_pinned_certificates(&path, service);
            self.check_connection_settings(&path, service);
            self.check_backend_pool_settings(&path, service);
        }
    }

    fn check_description(&mut self, path: &FieldPath, service: &Service) {
        let Some(text) = &service.description else { return };
        if !(1..=MAX_DESCRIPTION_CHARS).contains(&text.chars().count()) || text.contains(char::is_control) {
            let reason = format!("expected one line of 1 to {MAX_DESCRIPTION_CHARS} characters");
            self.reject(
                &path.key("description"),
                quote_for_error_message(text),
                reason,
                "change the text, or remove this key",
            );
        }
    }

    /// Checks the `allow`, `deny` and `no_limit_from` lists.
    fn check_client_acls(&mut self, path: &FieldPath, service: &Service) {
        if service.no_limit_from.len() > MAX_EXEMPT_NETWORKS {
            let reason = format!("there can be at most {MAX_EXEMPT_NETWORKS} networks");
            self.reject(&path.key("no_limit_from"), service.no_limit_from.len(), reason, USE_ADDRESS_LIST);
        }
        let count = service.allow.len() + service.deny.len();
        if count > MAX_CLIENT_NETWORKS {
            let reason = format!(
                "the allow and deny lists together can have at most {MAX_CLIENT_NETWORKS} \
                 networks"
            );
            return self.reject(&path.key("deny"), count, reason, USE_ADDRESS_LIST);
        }
        // A trusted proxy can report clients of either family.
        let trusts_proxies = service
            .http
            .as_ref()
            .is_some_and(|http| !http.forwarded_from.is_empty() || !http.proxy_protocol_from.is_empty());
        let has_family =
            |is_ipv4| trusts_proxies || service.addresses().iter().any(|vip| vip.is_ipv4() == is_ipv4);
        let (has_ipv4, has_ipv6) = (has_family(true), has_family(false));
        for (list, networks) in [("allow", &service.allow), ("deny", &service.deny)] {
            for (i, entry) in networks.iter().enumerate() {
                let Some(network) = entry.network() else { continue };
                let is_reachable = if network.address().is_ipv4() { has_ipv4 } else { has_ipv6 };
                if !is_reachable {
                    let reason =
                        format!("clients of this address family cannot reach the service at {}", service.vip);
                    self.reject(&path.key(list).index(i), network, reason, "leave it out");
                }
            }
        }
        let allowed: BTreeSet<_> = service.allow.iter().collect();
        if let Some(i) = service.deny.iter().position(|network| allowed.contains(network)) {
            let network = &service.deny[i];
            self.reject(
                &path.key("deny").index(i),
                network,
                "the network is also in the allow list",
                "remove the network from allow or from deny",
            );
        }
    }

    /// Checks the `vips` list of a service.
    fn check_vips(&mut self, path: &FieldPath, service: &Service) {
        let path = path.key("vips");
        if !service.addresses().contains(&service.vip) {
            self.reject(
                &path,
                service.vip,
                "the service's vip is missing from vips",
                "add the address to the `vips` list, or remove the `vip` key",
            );
        }
        let mut known = BTreeSet::new();
        if let Some(vip) = service.vips.iter().find(|vip| !known.insert(**vip)) {
            self.reject(&path, vip, "the address is listed twice", "remove the duplicate");
        }
    }

    /// Validates a service's forwarding mode and VIP group. This runs once for each VIP of the
    /// service. `is_copy` is true for the second and later VIPs, and avoids checking the VIP list
    /// again.
    fn check_forwarding_mode(&mut self, path: &FieldPath, service: &Service, is_copy: bool) {
        let document = self.document;
        // Mode `tunnel` requires the key `encapsulation`, which deliberately has no default.
        // Earlier releases would reject mode `tunnel`. They do not know the key, so they never
        // receive such a service.
        match (service.mode, service.encapsulation) {
            (Mode::Tunnel, None) => {
                let reason = "mode tunnel requires an encapsulation";
                let action = format!("add encapsulation, one of {}", Encapsulation::words());
                self.reject(&path.key("mode"), service.mode, reason, action);
            }
            (Mode::Tunnel, _) | (_, None) => {}
            (_, Some(encapsulation)) => self.reject(
                &path.key("encapsulation"),
                encapsulation,
                format!("mode \"{}\" does not encapsulate packets", service.mode),
                "remove this key, or use mode tunnel",
            ),
        }
        let Some((i, group)) = document.groups.iter().enumerate().find(|(_, g)| g.name == service.group)
        else {
            let names = document.groups.iter().map(|g| g.name.as_str());
            let known: Vec<_> = names.filter(|name| name.len() <= MAX_NAME_LEN).take(10).collect();
            let action = format!("use one of: {}, or add the group", known.join(", "));
            self.reject(
                &path.key("group"),
                quote_for_error_message(&service.group),
                "there is no such group",
                action,
            );
            return;
        };
        let group_path = group_path(i, group);
        for vip in service.addresses().iter().filter(|vip| !is_copy && !group.vips.contains(vip)) {
            if self.has_reached_error_limit() {
                return;
            }
            let vips: Vec<_> = group.vips.iter().map(IpAddr::to_string).collect();
            let reason =
                format!("the address is not a VIP of group \"{}\" ({})", group.name, vips.join(", "));
            let field = if service.vips.is_empty() { "vip" } else { "vips" };
            self.reject(
                &path.key(field),
                vip,
                reason,
                format!("use one of these VIPs, or add the address to {group_path}.vips"),
            );
        }
        let family = address_family_name(service.vip);
        let lacks = |addresses: &[IpAddr]| !addresses.iter().any(|a| a.is_ipv4() == service.vip.is_ipv4());
        if service.mode == Mode::Nat && group.all_active {
            let reason = format!(
                "group \"{}\" is active/active, and in mode nat a backend's reply could reach the wrong balancer",
                group.name
            );
            let action =
                "use nat-transparent, dsr or http, or put the service into a group without all_active";
            self.reject(&path.key("mode"), service.mode, reason, action);
        }
        if service.mode == Mode::Nat && lacks(&group.snat) {
            let reason = format!(
                "group \"{}\" has no {family} address in snat, which mode nat needs as its source address",
                group.name
            );
            self.reject(&path.key("mode"), service.mode, reason, format!("add one to {group_path}.snat"));
        }
        if service.mode == Mode::NatTransparent && lacks(&group.inside_vips) {
            let reason = format!(
                "group \"{}\" has no {family} address in inside_vips to serve as the backends' gateway",
                group.name
            );
            self.reject(
                &path.key("mode"),
                service.mode,
                reason,
                format!("add one to {group_path}.inside_vips"),
            );
        }
    }

    /// Checks that `backend_tls = "pinned"` has certificates. The CAs of the system would admit any server.
    fn check_pinned_certificates(&mut self, path: &FieldPath, service: &Service) {
        let Some(proxy) = &service.http else { return };
        if proxy.backend_tls == Some(BackendTls::Pinned) && proxy.backend_tls_ca.is_none() {
            let table = service.mode.proxy_table();
            let action = format!(
                "put the backends' certificates into backend_tls_ca, or fetch them with `komainu service set NAME \
                 {table}.backend_tls=pinned`"
            );
            let reason = "no certificate is pinned";
            self.reject(&path.key(table).key("backend_tls"), BackendTls::Pinned, reason, action);
        }
    }

    /// Checks the port, the timing and the HTTP keys of a health check.
    pub(super) fn check_health_check_settings(&mut self, path: &FieldPath, h: &HealthCheck) {
        if h.port == Some(0) {
            self.check_port(&path.key("port"), 0);
        }
        health_keys!(ranges { self, path, h });
        let is_invalid_text =
            |text: &str| text.len() > MAX_PATH_OR_HOST_LEN || !text.chars().all(|c| c.is_ascii_graphic());
        if !h.path.starts_with('/') || is_invalid_text(&h.path) {
            let action = format!(
                "start it with / and use at most {MAX_PATH_OR_HOST_LEN} printable ASCII characters, without spaces"
            );
            self.reject(
                &path.key("path"),
                quote_for_error_message(&h.path),
                "the value is not a request path",
                action,
            );
        }
        if let Some(host) = &h.host
            && (host.is_empty() || is_invalid_text(host))
        {
            let action = "give a host name, or leave it out to use the backend's address";
            self.reject(
                &path.key("host"),
                quote_for_error_message(host),
                "the value is not a host name",
                action,
            );
        }
        for request::FieldError { field, value, reason, suggested_action: action } in
            request::find_http_errors(h, quote_for_error_message)
        {
            self.reject(&path.key(field), value, reason, action);
        }
        let (low, high) = h.expect_status;
        if !(100..=599).contains(&low) || !(100..=599).contains(&high) || low > high {
            let reason = "the value is not a range of HTTP statuses";
            self.reject(
                &path.key("expect_status"),
                format!("{low}-{high}"),
                reason,
                "use two status codes from 100 to 599, the lower one first",
            );
        }
    }
}
