//! Validates the hosts, paths and TLS settings of services in mode `http`. Also detects conflicts
//! between services that share a listener.

use std::borrow::Cow;
use std::collections::{BTreeMap, HashSet};
use std::net::SocketAddr;
use std::sync::LazyLock;

use komainu_proto::diagnostics::ChangeWarning;
use komainu_proto::domain::{BackendTls, Http, Mode, Protocol, Service, TlsProfile};
use komainu_proto::host_pattern::covering_wildcard;
use komainu_proto::http::{FRAMING_HEADERS, is_url, parse_header_match, split_header};
use komainu_proto::http_keys;
use komainu_proto::keys::FieldPath;
use komainu_proto::network_entry::networks_in;

use super::{State, Validator, quote_for_error_message};
use crate::fixed_response::FixedResponse;
use crate::paths;
use crate::redirect::PathRedirect;

/// Maximum number of host names in one service.
const MAX_HOSTS: usize = 1000;
/// Maximum number of paths in one service.
const MAX_PATHS: usize = 100;
/// Maximum number of host and path combinations in all services. Each is an entry in the proxy's
/// routing map.
const MAX_ROUTES: usize = 10_000;
/// Maximum length of a host name (RFC 1035 §2.3.4).
const MAX_HOST_LEN: usize = 253;
/// Maximum length of a path.
const MAX_PATH_LEN: usize = 1024;
/// Maximum total length of the request or response headers that a service adds. They must fit into
/// HAProxy's `tune.maxrewrite` (`node/http/src/proxy/config.rs`).
const MAX_ADDED_HEADERS_TOTAL_LEN: usize = 4096;
/// Maximum length of a cookie name.
const MAX_COOKIE_LEN: usize = 64;

/// Maximum number of `match_headers` in one service.
const MAX_HEADER_MATCHERS_PER_SERVICE: usize = 20;
/// Maximum number of path and header combinations in all services. The proxy evaluates one rule for
/// each.
const MAX_HEADER_RULES: usize = 1000;

/// Maximum length of a sorry page. With its headers it must fit into HAProxy's `tune.bufsize`
/// (`node/http/src/proxy/config.rs`).
const MAX_SORRY_PAGE_LEN: usize = 16_384;
/// Maximum length of a URL.
pub(super) const MAX_URL_LEN: usize = 2048;
/// Maximum length of the PEM text in `client_ca`, `client_crl` and `backend_tls_ca`.
const MAX_CA_LEN: usize = 65_536;
/// Maximum number of networks in `proxy_protocol_from` and in `forwarded_from`.
const MAX_TRUSTED_PROXY_NETWORKS: usize = 100;
/// Maximum number of `redirects` in one service. The proxy evaluates them in turn.
const MAX_REDIRECTS: usize = 100;
/// Maximum length of an entry of `redirects` in bytes.
const MAX_REDIRECT_LEN: usize = 1000;
/// Maximum number of `responses` in one service, and their total length in bytes.
const MAX_FIXED_RESPONSES: usize = 100;
const MAX_FIXED_RESPONSES_LEN: usize = 65_536;
/// Maximum number of custom HAProxy lines in one service.
const MAX_CUSTOM_HAPROXY_LINES: usize = 100;
/// Maximum length of a custom HAProxy line in bytes.
const MAX_CUSTOM_HAPROXY_LINE_LEN: usize = 1000;

/// The keys that cannot be combined with `tls_passthrough`.
const KEYS_WITHOUT_PASSTHROUGH: &str = "\
    tls paths backend_path users auth_url match_headers cookie request_headers response_headers \
    max_body_bytes sorry_page response_ms client_ms backend_protocol backend_tls client_ca client_crl \
    haproxy tls_profile redirect_to redirects forwarded_from access_log sticky_by rewrite_redirects \
    compression responses no_login_from request_limits client_requests forwarded_only drop_abandoned";

/// The settings of a service without an `http` table, which matches all hosts and paths.
static DEFAULT_HTTP_SETTINGS: LazyLock<Http> = LazyLock::new(Http::default);

/// The combined settings of all HTTP services on one VIP and port. Validation collects them to find
/// conflicts. Each setting is stored with a service name for error messages.
#[derive(Default)]
struct Listener<'a> {
    /// Whether clients use TLS on this VIP and port.
    tls: Option<(bool, &'a str)>,
    /// The distinct `client_ca` values. Each has a flag that is true if all services with that
    /// value have a `tls_profile`.
    client_ca: BTreeMap<Option<&'a str>, (&'a str, bool)>,
    /// The TLS settings of each host.
    tls_by_host: BTreeMap<&'a str, (TlsSettings<'a>, &'a str)>,
    /// Whether each host uses TLS passthrough.
    passthrough_by_host: BTreeMap<&'a str, (bool, &'a str)>,
    /// Maps each route (host, path and header) to the name of its service.
    routes: BTreeMap<Route<'a>, &'a str>,
}

/// The values of `tls_profile`, `client_ca`, `client_crl` and `client_certificate_optional`.
type TlsSettings<'a> = (Option<TlsProfile>, Option<&'a str>, Option<&'a str>, bool);

/// A host, a path prefix, and an optional required header.
type Route<'a> = (&'a str, Cow<'a, str>, Option<(String, String)>);

impl Validator<'_> {
    pub(super) fn check_http_services(&mut self) {
        let document = self.document;
        let mut listeners: BTreeMap<SocketAddr, Listener<'_>> = BTreeMap::new();
        let (mut count, mut header_rules) = (0, 0);
        for (i, service) in document.services.iter().enumerate() {
            let path = self.service_path(i);
            let http = match (&service.http, service.mode) {
                (Some(_), mode) if !mode.is_proxied() => {
                    let action = "set mode = \"http\", or remove this table";
                    self.reject(&path.key("http"), mode, "this table is valid only in mode \"http\"", action);
                    continue;
                }
                (_, Mode::Http) => service.http.clone().unwrap_or_default(),
                _ => continue,
            };
            if service.protocol != Protocol::Tcp {
                let reason = "mode \"http\" supports only TCP";
                self.reject(&path.key("protocol"), service.protocol, reason, "remove it");
            }
            self.check_http_fields(&path.key("http"), service, &http);
            count += http.hosts.len().max(1) * http.paths.len().max(1);
            header_rules += http.paths.len().max(1) * http.match_headers.len();
        }
        if header_rules > MAX_HEADER_RULES {
            let reason = format!(
                "all services together can have at most {MAX_HEADER_RULES} combinations of path and \
                     header"
            );
            return self.reject(
                &FieldPath::of("service").key("http"),
                header_rules,
                reason,
                "use fewer paths in services with match_headers",
            );
        }
        if count > MAX_ROUTES {
            let reason = format!(
                "all services together can have at most {MAX_ROUTES} combinations of host \
                 and path"
            );
            return self.reject(
                &FieldPath::of("service").key("http"),
                count,
                reason,
                "use *.example.com, or fewer paths",
            );
        }
        for (i, service) in document.services.iter().enumerate().filter(|(_, s)| s.mode == Mode::Http) {
            self.check_shared_listeners(&self.service_path(i), service, &mut listeners);
        }
    }

    fn check_http_fields(&mut self, path: &FieldPath, service: &Service, http: &Http) {
        for (field, count, limit) in [
            ("hosts", http.hosts.len(), MAX_HOSTS),
            ("paths", http.paths.len(), MAX_PATHS),
            ("match_headers", http.match_headers.len(), MAX_HEADER_MATCHERS_PER_SERVICE),
        ] {
            if count > limit {
                let reason = format!("a service can have at most {limit} entries in this list");
                self.reject(&path.key(field), count, reason, "use several services");
            }
        }
        for (j, host) in http.hosts.iter().enumerate().filter(|(_, host)| !is_valid_host(host)) {
            let action =
                "use a lower-case name like www.example.com or *.example.com, without scheme, port or path";
            self.reject(
                &path.key("hosts").index(j),
                quote_for_error_message(host),
                "invalid host name",
                action,
            );
        }
        for (j, prefix) in http.paths.iter().enumerate().filter(|(_, path)| !is_valid_path_pattern(path)) {
            let action = format!(
                "start the path with / (a prefix), =/ (an exact path) or * (a suffix), and use at most {MAX_PATH_LEN} printable ASCII characters, without spaces, ? or #"
            );
            self.reject(
                &path.key("paths").index(j),
                quote_for_error_message(prefix),
                "invalid path prefix",
                action,
            );
        }
        if http.backend_path.is_some() && (http.paths_ignore_case || paths::has_exact_path_or_suffix(http)) {
            let reason = "backend_path replaces only a prefix that is matched with regard to case";
            let action = "move exact paths, suffixes and paths_ignore_case to a service without backend_path";
            self.reject(&path.key("backend_path"), "", reason, action);
        }
        if http.paths_ignore_case && http.paths.is_empty() && !paths::has_own_path_rules(http) {
            let reason = "this key has no effect without paths";
            self.reject(&path.key("paths_ignore_case"), true, reason, "add paths, or remove this key");
        }
        let has_literal_star = |path: &str| !path.starts_with('*') && path.contains('*');
        for (j, prefix) in http.paths.iter().enumerate().filter(|(_, path)| has_literal_star(path)) {
            let data =
                ChangeWarning::PathWildcardLiteral { service: service.name.clone(), path: prefix.clone() };
            self.warn(path.key("paths").index(j), quote_for_error_message(prefix), data);
        }
        if let Some(backend_path) = http.backend_path.as_ref().filter(|path| !is_valid_path(path)) {
            let action = "use \"/\", or the path that the backends expect, such as \"/shop\"";
            self.reject(
                &path.key("backend_path"),
                quote_for_error_message(backend_path),
                "invalid path",
                action,
            );
        }
        for (j, text) in
            http.match_headers.iter().enumerate().filter(|(_, text)| !is_valid_header_matcher(text))
        {
            let action = format!(
                "write \"Name: value\", or \"Name:\" to match any value; use at most {MAX_PATH_LEN} \
                 printable ASCII characters; the name may contain only A-Z a-z 0-9 - _"
            );
            self.reject(
                &path.key("match_headers").index(j),
                quote_for_error_message(text),
                "invalid header",
                action,
            );
        }
        for (field, headers) in
            [("request_headers", &http.request_headers), ("response_headers", &http.response_headers)]
        {
            let len: usize = headers.iter().map(|text| text.len() + 2).sum();
            if len > MAX_ADDED_HEADERS_TOTAL_LEN {
                let reason = format!(
                    "the headers have {len} characters in total, and the limit is {MAX_ADDED_HEADERS_TOTAL_LEN}"
                );
                self.reject(&path.key(field), headers.len(), reason, "remove or shorten some headers");
            }
            for (j, text) in headers.iter().enumerate().filter(|(_, text)| !is_valid_header(text)) {
                let action = "write \"Name: value\" in printable ASCII characters";
                self.reject(
                    &path.key(field).index(j),
                    quote_for_error_message(text),
                    "invalid header",
                    action,
                );
            }
            for (j, text) in headers.iter().enumerate() {
                let path = path.key(field).index(j);
                let Some((name, value)) = split_header(text) else { continue };
                if FRAMING_HEADERS.iter().any(|own| name.eq_ignore_ascii_case(own)) {
                    let reason = "this header controls message framing, so only the proxy may set it";
                    self.reject(&path, quote_for_error_message(text), reason, "remove it");
                }
                if value.contains("%[") {
                    let data = ChangeWarning::HeaderVariableLiteral {
                        service: service.name.clone(),
                        key: format!("http.{field}"),
                        header: name.to_owned(),
                    };
                    self.warn(path, quote_for_error_message(text), data);
                }
            }
        }
        if let Some(cookie) = http.cookie.as_ref().filter(|cookie| !is_valid_cookie(cookie)) {
            let action = format!("use 1 to {MAX_COOKIE_LEN} of A-Z a-z 0-9 - _");
            self.reject(&path.key("cookie"), quote_for_error_message(cookie), "invalid cookie name", action);
        }
        if let Some(port) = http.redirect_from {
            let path = path.key("redirect_from");
            self.check_port(&path, port);
            if !http.clients_use_tls() {
                self.reject(
                    &path,
                    port,
                    "a redirect to HTTPS requires tls = true or tls_passthrough = true",
                    "remove it",
                );
            }
            if port == service.port {
                self.reject(&path, port, "the service itself uses this port", "use another port, usually 80");
            }
        }
        if http.haproxy.len() > MAX_CUSTOM_HAPROXY_LINES
            || http.haproxy.iter().any(|line| line.len() > MAX_CUSTOM_HAPROXY_LINE_LEN)
        {
            let reason = format!(
                "there can be at most {MAX_CUSTOM_HAPROXY_LINES} lines of {MAX_CUSTOM_HAPROXY_LINE_LEN} bytes"
            );
            self.reject(
                &path.key("haproxy"),
                http.haproxy.len(),
                reason,
                "remove some lines, or move the rules to the backends",
            );
        }
        self.check_backend_settings(path, http);
        self.check_client_settings(path, service, http);
        self.check_tls_passthrough(path, http);
        self.check_basic_auth_users(path, service, http);
        self.check_auth_url(path, http);
        self.check_certificates_exist(path, service, http);
    }

    /// Rejects TLS termination if the cluster has no certificates. Warns about hosts that no
    /// certificate covers.
    pub(super) fn check_certificates_exist(&mut self, path: &FieldPath, service: &Service, http: &Http) {
        let Some(certificates) = self.context.certificate_hosts.as_ref().filter(|_| http.tls && !http.acme)
        else {
            return;
        };
        let all_http = self.document.services.iter().filter_map(|service| service.http.as_ref());
        let automatic: Vec<&String> =
            all_http.filter(|http| http.acme).flat_map(|http| &http.hosts).collect();
        if certificates.is_empty() && automatic.is_empty() {
            let action = "add a certificate first: `komainu certificate add NAME CHAIN.pem KEY.pem`, or `komainu certificate order NAME --host \
                          HOST`; in mode http, acme = true orders it automatically";
            let reason = "the cluster has no certificate";
            // Report this only once, because it applies to every service with TLS.
            if self.problems.iter().all(|problem| problem.reason != reason) {
                self.reject(&path.key("tls"), true, reason, action);
            }
            return;
        }
        let names = to_lowercase_host_names(certificates.iter().flatten().chain(automatic));
        let missing = hosts_without_certificate_coverage(http, &names);
        if let Some(first) = missing.first() {
            let data = ChangeWarning::HostWithoutCertificate {
                service: service.name.clone(),
                host: (*first).to_owned(),
                hosts: missing.len() as u64,
            };
            self.warn(path.key("hosts"), first, data);
        }
    }

    /// Validates the settings for connections to backends, the PEM texts, and the numeric ranges.
    pub(super) fn check_backend_settings(&mut self, path: &FieldPath, http: &Http) {
        let tls = [
            ("backend_tls_name", http.backend_tls_name.as_ref(), http.backend_tls.is_some()),
            (
                "backend_tls_ca",
                http.backend_tls_ca.as_ref(),
                matches!(http.backend_tls, Some(BackendTls::Verified | BackendTls::Pinned)),
            ),
        ];
        for (field, text, has_effect) in tls {
            if text.is_some() && !has_effect {
                let reason = "this key has no effect without backend_tls = \"verified\"";
                self.reject(&path.key(field), "", reason, "set backend_tls, or remove this key");
            }
        }
        if let Some(name) =
            http.backend_tls_name.as_ref().filter(|name| name.starts_with('*') || !is_valid_host(name))
        {
            let action = "use the name in the backends' certificates, such as app.example.com";
            self.reject(
                &path.key("backend_tls_name"),
                quote_for_error_message(name),
                "invalid host name",
                action,
            );
        }
        for (field, text, label, what) in [
            ("backend_tls_ca", &http.backend_tls_ca, "CERTIFICATE", "certificates"),
            ("client_ca", &http.client_ca, "CERTIFICATE", "certificates"),
            ("client_crl", &http.client_crl, "X509 CRL", "CRLs"),
        ] {
            let Some(ca) = text else { continue };
            if ca.len() > MAX_CA_LEN || !ca.contains(&format!("-----BEGIN {label}-----")) {
                let reason = format!(
                    "expected one or more {what} in PEM format, with at most {MAX_CA_LEN} characters"
                );
                let action = "paste the contents of the PEM file between triple quotes";
                self.reject(&path.key(field), format!("{} characters", ca.len()), reason, action);
            }
        }
        http_keys!(ranges { self, path, http });
    }

    /// Checks a service with `tls_passthrough`. The proxy cannot read its requests, so settings
    /// that depend on them are rejected.
    fn check_tls_passthrough(&mut self, path: &FieldPath, http: &Http) {
        if !http.tls_passthrough {
            return;
        }
        if http.hosts.is_empty() {
            let reason = "TLS passthrough routes by server name (SNI), and the service has no hosts";
            self.reject(&path.key("tls_passthrough"), true, reason, "add hosts = [\"www.example.com\"]");
        }
        let changed = http.changed_fields();
        let unsupported = KEYS_WITHOUT_PASSTHROUGH.split_whitespace();
        for field in unsupported.filter(|key| changed.iter().any(|(name, _)| name == key)) {
            let reason =
                "with tls_passthrough = true the backends terminate TLS, so the proxy cannot read requests";
            let action = "remove this key, or replace tls_passthrough with tls = true";
            self.reject(&path.key(field), "", reason, action);
        }
    }

    /// Validates the client-facing settings: the sorry page, redirects, client TLS and trusted
    /// proxies.
    pub(super) fn check_client_settings(&mut self, path: &FieldPath, service: &Service, http: &Http) {
        if let Some(page) = &http.sorry_page {
            let path = path.key("sorry_page");
            let is_wrong_url =
                is_url(page) && (page.len() > MAX_URL_LEN || !page.bytes().all(|b| b.is_ascii_graphic()));
            if is_wrong_url {
                let action = format!(
                    "use at most {MAX_URL_LEN} printable ASCII characters without spaces; the text of a page must not start with http:// or https://"
                );
                self.reject(&path, quote_for_error_message(page), "invalid URL", action);
            }
            if page.starts_with('/') && !page.contains(char::is_whitespace) {
                let action = "give the text of the page, or a URL to redirect to";
                self.reject(
                    &path,
                    quote_for_error_message(page),
                    "this looks like a file name, which clients would receive as the text of the page",
                    action,
                );
            }
            if page.is_empty() || page.len() > MAX_SORRY_PAGE_LEN {
                let reason = format!("the page must have 1 to {MAX_SORRY_PAGE_LEN} bytes");
                self.reject(
                    &path,
                    format!("{} bytes", page.len()),
                    reason,
                    "change the page, or give a URL to redirect to",
                );
            }
        }
        self.check_path_redirects(&path.key("redirects"), &http.redirects);
        self.check_fixed_responses(&path.key("responses"), &http.responses);
        if !http.no_login_from.is_empty() && http.users.is_empty() && http.auth_url.is_none() {
            let reason = "this key has no effect without users or auth_url";
            self.reject(&path.key("no_login_from"), "", reason, "add a user, or remove this key");
        }
        if let Some(url) = http.redirect_to.as_ref().filter(|url| !is_redirect_target(url)) {
            let action =
                "use a URL like https://www.example.com, with an optional path and without a trailing /";
            self.reject(&path.key("redirect_to"), quote_for_error_message(url), "invalid URL prefix", action);
        }
        if http.client_ca.is_some() && !http.clients_use_tls() {
            let reason = "client certificates require TLS";
            self.reject(&path.key("client_ca"), "", reason, "add tls = true, or remove this key");
        }
        if http.client_crl.is_some() && http.client_ca.is_none() {
            let reason = "a CRL has no effect without client_ca";
            self.reject(&path.key("client_crl"), "", reason, "add client_ca, or remove this key");
        }
        self.check_client_certificate_keys(path, http);
        if let Some(profile) = http.tls_profile.filter(|_| !http.clients_use_tls()) {
            let reason = "this service does not use TLS";
            self.reject(&path.key("tls_profile"), profile, reason, "add tls = true, or remove this key");
        }
        for (field, networks) in [
            ("proxy_protocol_from", &http.proxy_protocol_from),
            ("forwarded_from", &http.forwarded_from),
            ("no_login_from", &http.no_login_from),
        ] {
            if networks.len() > MAX_TRUSTED_PROXY_NETWORKS {
                let reason = format!("there can be at most {MAX_TRUSTED_PROXY_NETWORKS} networks");
                let action = super::services::USE_ADDRESS_LIST;
                self.reject(&path.key(field), networks.len(), reason, action);
            }
        }
        let path = path.key("proxy_protocol_from");
        let others =
            networks_in(&http.proxy_protocol_from).find(|n| !service.has_vip_in_family_of(n.address()));
        if let Some(network) = others {
            let reason =
                format!("the service listens on {}, which is in a different address family", service.vip);
            self.reject(&path, network, reason, "remove it");
        }
    }

    fn check_fixed_responses(&mut self, path: &FieldPath, entries: &[String]) {
        if entries.len() > MAX_FIXED_RESPONSES
            || entries.iter().map(String::len).sum::<usize>() > MAX_FIXED_RESPONSES_LEN
        {
            let reason = format!(
                "a service can have at most {MAX_FIXED_RESPONSES} responses with {MAX_FIXED_RESPONSES_LEN} bytes in total"
            );
            return self.reject(path, entries.len(), reason, "serve the pages from a backend");
        }
        for (i, entry) in entries.iter().enumerate() {
            if entry.len() > MAX_SORRY_PAGE_LEN {
                let reason = format!("an entry can have at most {MAX_SORRY_PAGE_LEN} bytes");
                self.reject(&path.index(i), format!("{} bytes", entry.len()), reason, "shorten it");
            } else if let Err(reason) = FixedResponse::parse(entry) {
                let action = "write an entry such as \"/ping 200 ok\" or \"/* 404 <h1>Not found</h1>\"";
                self.reject(&path.index(i), quote_for_error_message(entry), reason, action);
            }
        }
    }

    fn check_path_redirects(&mut self, path: &FieldPath, entries: &[String]) {
        if entries.len() > MAX_REDIRECTS {
            let reason = format!("a service can have at most {MAX_REDIRECTS} redirects");
            return self.reject(path, entries.len(), reason, "combine entries with /*");
        }
        for (i, entry) in entries.iter().enumerate() {
            if entry.len() > MAX_REDIRECT_LEN {
                let reason = format!("an entry can have at most {MAX_REDIRECT_LEN} bytes");
                self.reject(&path.index(i), format!("{} bytes", entry.len()), reason, "shorten it");
            } else if let Err(reason) = PathRedirect::parse(entry) {
                let action = "write an entry such as \"/ /start\" or \"/old/* /new/* 301\"";
                self.reject(&path.index(i), quote_for_error_message(entry), reason, action);
            }
        }
    }

    /// Checks a service against the other services on the same VIP and port. All of them must use
    /// mode `http` and agree on TLS. No two of them may have the same route.
    fn check_shared_listeners<'a>(
        &mut self,
        path: &FieldPath,
        service: &'a Service,
        listeners: &mut BTreeMap<SocketAddr, Listener<'a>>,
    ) {
        let document = self.document;
        let http = service.http.as_ref().unwrap_or(&DEFAULT_HTTP_SETTINGS);
        for at in State::listen_addresses(service) {
            let own = at.port() == service.port;
            let field = if own { path.key("port") } else { path.key("http").key("redirect_from") };
            let other = document.services.iter().find(|s| {
                let alone = !s.mode.is_proxied() && s.protocol == Protocol::Tcp && s.last_port.is_none();
                alone && (s.vip, s.port) == (at.ip(), at.port())
            });
            if let Some(other) = other {
                let reason =
                    format!("service \"{}\" in mode \"{}\" already uses {at}", other.name, other.mode);
                self.reject(&field, at.port(), reason, "move one of the services to another port or VIP");
                continue;
            }
            let listener = listeners.entry(at).or_default();
            let tls = own && http.clients_use_tls();
            if let Some((other, name)) = listener.tls.filter(|(other, _)| *other != tls) {
                let describe_tls = |tls| if tls { "TLS" } else { "no TLS" };
                let reason = format!(
                    "service \"{name}\" uses {} at {at}, but this service uses {}",
                    describe_tls(other),
                    describe_tls(tls)
                );
                self.reject(&field, at.port(), reason, "move one of the services to another port");
                continue;
            }
            listener.tls = Some((tls, &service.name));
            let client_ca = http.client_ca.as_deref().filter(|_| own);
            let is_passthrough = own && http.tls_passthrough;
            // Services on one port may have different client CAs only if they set `tls_profile`.
            // The admin API adds that key automatically (`node/http/src/client_ca.rs`). Earlier
            // releases allow only one `client_ca` per port, but they never receive a configuration
            // with the unknown key `tls_profile`.
            let is_by_host = http.tls_profile.is_some();
            let others =
                listener.client_ca.iter().filter(|(other, _)| !is_passthrough && **other != client_ca);
            let mut others = others.filter(|(other, (_, by_host))| {
                (client_ca.is_some() && !is_by_host) || (other.is_some() && !by_host)
            });
            if let Some((_, (name, _))) = others.next() {
                let reason = format!(
                    "service \"{name}\" has a different client_ca, or none, at {at}, where both listen"
                );
                let action =
                    "apply the whole configuration with `komainu apply`, which sets client_ca per host";
                self.reject(&path.key("http").key("client_ca"), "", reason, action);
                continue;
            }
            if !is_passthrough {
                let all = listener.client_ca.entry(client_ca).or_insert((&service.name, true));
                all.1 &= is_by_host;
            }
            let hosts = if http.hosts.is_empty() {
                vec!["*"]
            } else {
                http.hosts.iter().map(String::as_str).collect()
            };
            if own && http.tls {
                let profile = http.tls_profile.filter(|profile| *profile != TlsProfile::Intermediate);
                let tls = (profile, client_ca, http.client_crl.as_deref(), http.client_certificate_optional);
                let other = hosts.iter().find_map(|host| {
                    let (other, name) = listener.tls_by_host.insert(host, (tls, &service.name))?;
                    (other != tls).then_some((*host, name))
                });
                if let Some((host, name)) = other {
                    // TLS settings cannot differ by path, because the handshake precedes the
                    // request.
                    let reason = format!(
                        "service \"{name}\" has the same host with a different tls_profile, client_ca, client_crl or \
                         client_certificate_optional"
                    );
                    let action = "use the same TLS settings in both services, or different hosts";
                    self.reject(&path.key("http").key("hosts"), host, reason, action);
                    continue;
                }
            }
            let paths = paths::path_prefixes_to_match(http);
            let conflict = hosts.iter().find_map(|host| {
                let (other, name) =
                    listener.passthrough_by_host.insert(host, (is_passthrough, &service.name))?;
                (other != is_passthrough).then_some((*host, name))
            });
            if let Some((host, name)) = conflict {
                let reason = format!(
                    "service \"{name}\" has the same host, and TLS for one host cannot be both terminated and passed through"
                );
                let action = "remove the host from one service, or set tls_passthrough in both";
                self.reject(&path.key("http").key("hosts"), host, reason, action);
                continue;
            }
            let headers: Vec<_> = match http.match_headers.as_slice() {
                [] => vec![None],
                all => all.iter().map(|text| parse_header_match(text)).collect(),
            };
            let taken = hosts
                .iter()
                .flat_map(|host| paths.iter().map(|path| (*host, path)))
                .flat_map(|(host, path)| {
                    headers.iter().map(move |header| (host, path.clone(), header.clone()))
                })
                .find_map(|route| {
                    let taken = format!("{}{}", route.0, route.1.trim_end_matches('?'));
                    Some((taken, listener.routes.insert(route, &service.name)?))
                });
            if let Some((taken, first)) = taken {
                let reason = match first == service.name {
                    true => "the service lists this host and path twice".to_owned(),
                    false => format!("service \"{first}\" already has this host and path at {at}"),
                };
                let action = "use each host and path in only one service, or distinguish the services with match_headers";
                self.reject(&path.key("http"), taken, reason, action);
            }
        }
    }
}

/// Returns whether `host` is a lower-case host name (RFC 952, RFC 1123 §2.1), a wildcard, or an
/// IPv4 address. Underscores are allowed because real names contain them.
fn is_valid_host(host: &str) -> bool {
    let name = host.strip_prefix("*.").unwrap_or(host);
    let label = |label: &str| {
        (1..=63).contains(&label.len())
            && label.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || matches!(b, b'-' | b'_'))
    };
    host.len() <= MAX_HOST_LEN && name.split('.').all(label)
}

/// Returns whether `entry` is a valid entry of `paths`: a prefix, an exact path or a suffix.
fn is_valid_path_pattern(entry: &str) -> bool {
    match entry.strip_prefix('*') {
        Some(suffix) => !suffix.is_empty() && !suffix.contains('*') && is_valid_path(&format!("/{suffix}")),
        None => is_valid_path(entry.strip_prefix('=').unwrap_or(entry)),
    }
}

fn is_valid_path(path: &str) -> bool {
    path.starts_with('/')
        && path.len() <= MAX_PATH_LEN
        && path.bytes().all(|b| b.is_ascii_graphic() && !matches!(b, b'?' | b'#'))
}

/// Returns whether `url` is an HTTP or HTTPS URL that can serve as a base for a path.
fn is_redirect_target(url: &str) -> bool {
    let rest = url.strip_prefix("https://").or_else(|| url.strip_prefix("http://"));
    let fits = |rest: &str| !rest.is_empty() && !rest.starts_with(['/', ':']) && !rest.ends_with('/');
    rest.is_some_and(fits)
        && url.len() <= MAX_URL_LEN
        && url.bytes().all(|b| b.is_ascii_graphic() && !matches!(b, b'?' | b'#'))
}

/// Returns whether `text` is a valid header line (RFC 9110 §5).
fn is_valid_header(text: &str) -> bool {
    let token = |b: u8| b.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(&b);
    text.bytes().all(|b| matches!(b, b' '..=b'~'))
        && split_header(text).is_some_and(|(name, _)| !name.is_empty() && name.bytes().all(token))
}

/// Returns whether `text` is valid in `match_headers`. The header name becomes an argument in a
/// HAProxy rule, so it may contain only letters, digits, `-` and `_`.
fn is_valid_header_matcher(text: &str) -> bool {
    let name = |name: &str| name.bytes().all(|b| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'_'));
    text.len() <= MAX_PATH_LEN
        && is_valid_header(text)
        && split_header(text).is_some_and(|(found, _)| name(found))
}

fn is_valid_cookie(cookie: &str) -> bool {
    (1..=MAX_COOKIE_LEN).contains(&cookie.len())
        && cookie.bytes().all(|b| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'_'))
}

/// Returns certificate host names in lower case, as [`hosts_without_certificate_coverage`] expects them.
fn to_lowercase_host_names<'a>(names: impl Iterator<Item = &'a String>) -> HashSet<String> {
    names.map(|name| name.to_ascii_lowercase()).collect()
}

/// Returns the hosts that match none of the certificate host names in `names`. A wildcard matches
/// exactly one label (RFC 9525 §6.3).
fn hosts_without_certificate_coverage<'a>(http: &'a Http, names: &HashSet<String>) -> Vec<&'a str> {
    let lacks = |host: &&str| {
        let host = host.to_ascii_lowercase();
        !names.contains(&host) && !covering_wildcard(&host).is_some_and(|wildcard| names.contains(&wildcard))
    };
    http.hosts.iter().map(String::as_str).filter(lacks).collect()
}

impl State {
    /// Returns each TLS service that has hosts without a matching certificate, with those hosts.
    /// Hosts that wait for an automatic certificate do not count.
    pub fn hosts_without_certificate(&self) -> Vec<(&str, Vec<&str>)> {
        let mut names = to_lowercase_host_names(self.certificates.iter().flat_map(|c| &c.hosts));
        names.extend(
            self.automatic_hosts()
                .into_keys()
                .filter(|host| super::is_orderable_host(host))
                .map(str::to_owned),
        );
        let services = self.services.iter().filter_map(|s| {
            let http = s.config.http.as_ref().filter(|http| http.tls)?;
            Some((s.config.name.as_str(), hosts_without_certificate_coverage(http, &names)))
        });
        services.filter(|(_, hosts)| !hosts.is_empty()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_hosts_paths_headers_and_cookies_are_rejected() {
        for host in ["www.example.com", "*.example.com", "192.0.2.1", "a", "_x.example"] {
            assert!(is_valid_host(host), "{host}");
        }
        let hostile = [
            "",
            "*",
            "*.",
            "a b",
            "a.example/",
            "a.example:80",
            "a.example\nglobal",
            "a\"b",
            "a'b",
            "a\\b",
            "é.example",
            "A.example",
            "a..b",
            "%[env(HOME)]",
        ];
        for host in hostile {
            assert!(!is_valid_host(host), "{host:?}");
        }
        assert!(is_valid_path("/") && is_valid_path("/api/v1-%20'\""));
        for path in ["", "api", "/a b", "/a\nb", "/a?b", "/é", "/a#b"] {
            assert!(!is_valid_path(path), "{path:?}");
        }
        assert!(is_valid_header("X-A: 'b' %[src] \\") && is_valid_header("X-Empty:"));
        for text in ["", "X-A", "X A: b", ": b", "X-A: b\nX-B: c", "X-A: é", "X-A : b"] {
            assert!(!is_valid_header(text), "{text:?}");
        }
        assert!(is_valid_header_matcher("X-Beta:") && is_valid_header_matcher("X-Version: } %[src] 'a'"));
        for text in ["X-Beta", "X(a): b", "X'a: b", "X.a,b: c", "X-A: b\nX-B: c"] {
            assert!(!is_valid_header_matcher(text), "{text:?}");
        }
        assert!(
            is_valid_cookie("SRV_1")
                && !is_valid_cookie("a;b")
                && !is_valid_cookie("")
                && !is_valid_cookie("a b")
        );
    }

    #[test]
    fn each_invalid_http_key_is_reported_by_name() {
        let refused = |change: fn(&mut Http)| -> Vec<String> {
            let mut http = Http::default();
            change(&mut http);
            let service = Service {
                name: "a".to_owned(),
                group: "g".to_owned(),
                vip: [192, 0, 2, 1].into(),
                port: 80,
                mode: Mode::Http,
                http: Some(http),
                ..Service::default()
            };
            let group = komainu_proto::domain::Group {
                name: "g".to_owned(),
                vips: vec![[192, 0, 2, 1].into()],
                ..Default::default()
            };
            let document = komainu_proto::domain::Document { groups: vec![group], services: vec![service] };
            let problems = super::super::validate(&document, &Default::default()).err().unwrap_or_default();
            problems.iter().map(|p| p.path.rsplit('.').next().unwrap_or_default().to_owned()).collect()
        };
        let none: Vec<String> = vec![];
        assert_eq!(refused(|_| ()), none);
        type TestCase = (fn(&mut Http), &'static str);
        let all: [TestCase; 28] = [
            (|h| h.response_headers = vec!["content-length: 5".to_owned()], "response_headers[0]"),
            (|h| h.request_headers = vec!["Transfer-Encoding:".to_owned()], "request_headers[0]"),
            (|h| h.sorry_page = Some("/etc/haproxy/errors/503.http".to_owned()), "sorry_page"),
            (|h| h.max_body_bytes = Some(0), "max_body_bytes"),
            (|h| h.max_body_bytes = Some((1 << 40) + 1), "max_body_bytes"),
            (|h| h.match_headers = vec!["X-A".to_owned()], "match_headers[0]"),
            (|h| h.match_headers = vec!["X-A:".to_owned(), "x-a:".to_owned()], "http"),
            (|h| h.tls_passthrough = true, "tls_passthrough"),
            (
                |h| {
                    (h.tls_passthrough, h.hosts) = (true, vec!["a.example".to_owned()]);
                    h.cookie = Some("a".to_owned());
                },
                "cookie",
            ),
            (|h| h.response_ms = Some(0), "response_ms"),
            (|h| h.client_ms = Some(3_600_001), "client_ms"),
            (|h| h.forwarded_from = vec!["10.0.0.0/8".parse().unwrap(); 101], "forwarded_from"),
            (|h| h.redirect_to = Some("www.example.com".to_owned()), "redirect_to"),
            (|h| h.redirect_to = Some("https://www.example.com/".to_owned()), "redirect_to"),
            (|h| h.redirect_to = Some("https://a.example\r\nSet-Cookie: b".to_owned()), "redirect_to"),
            (|h| h.redirect_to = Some("https://a.example/?b=".to_owned()), "redirect_to"),
            (|h| h.client_ca = Some("-----BEGIN CERTIFICATE-----".to_owned()), "client_ca"),
            (|h| h.sorry_page = Some(String::new()), "sorry_page"),
            (|h| h.sorry_page = Some("x".repeat(MAX_SORRY_PAGE_LEN + 1)), "sorry_page"),
            (|h| h.sorry_page = Some("https://a.example/ b\r\nSet-Cookie: c".to_owned()), "sorry_page"),
            (|h| h.max_connections = Some(0), "max_connections"),
            (|h| h.queue_ms = Some(600_001), "queue_ms"),
            (|h| h.backend_tls_name = Some("a.example".to_owned()), "backend_tls_name"),
            (
                |h| {
                    (h.backend_tls, h.backend_tls_name) = (Some(BackendTls::Verified), Some("a b".to_owned()))
                },
                "backend_tls_name",
            ),
            (
                |h| (h.backend_tls, h.backend_tls_ca) = (Some(BackendTls::Verified), Some("x".to_owned())),
                "backend_tls_ca",
            ),
            (|h| h.backend_tls_ca = Some("-----BEGIN CERTIFICATE-----".to_owned()), "backend_tls_ca"),
            (|h| h.proxy_protocol_from = vec!["2001:db8::/32".parse().unwrap()], "proxy_protocol_from"),
            (|h| h.proxy_protocol_from = vec!["10.0.0.0/8".parse().unwrap(); 101], "proxy_protocol_from"),
        ];
        for (change, field) in all {
            assert_eq!(refused(change), [field]);
        }
        assert_eq!(refused(|h| h.sorry_page = Some("<h1>Soon</h1>\n".to_owned())), none);
        assert_eq!(refused(|h| h.redirect_to = Some("https://www.example.com:8443/shop".to_owned())), none);
    }

    #[test]
    fn wildcard_certificate_covers_exactly_one_label() {
        let lacks = |name: &str, host: &str| {
            let http = Http { hosts: vec![host.to_owned()], ..Http::default() };
            !hosts_without_certificate_coverage(&http, &to_lowercase_host_names([name.to_owned()].iter()))
                .is_empty()
        };
        assert!(!lacks("*.example.com", "www.example.com") && !lacks("Example.com", "example.com"));
        assert!(lacks("*.example.com", "example.com") && lacks("*.example.com", "a.b.example.com"));
    }
}
