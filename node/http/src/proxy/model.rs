//! Derives the proxy's listeners, routes and pools from the services. The derivation is a pure
//! function, so every node gets the same result.

mod cookies;
mod login_hosts;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;

use komainu_proto::affinity::StickyBy;
use komainu_proto::domain::{Backend, Document, HashBy, Http, Mode, Scheduler, Service, TlsProfile};
use komainu_proto::http::{DEFAULT_CLIENT_TIMEOUT_MS, parse_header_match};
use komainu_proto::network_entry::NetworkEntry;
use komainu_state::placement::SourceHashes;
use komainu_state::{State, paths};

use self::cookies::CookieNames;
use super::address_lists::{self, AddressMaps, MapContent, MapName};
use super::config::custom_lines;
use super::maintenance::MaintenanceAcls;
use super::source_persistence::SourcePersistence;

/// Everything that determines HAProxy's configuration, except backends and certificates.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HaproxyConfigModel {
    /// The listeners, keyed by VIP and port.
    pub listeners: BTreeMap<SocketAddr, Listener>,
    /// One pool (a HAProxy `backend` section) for each service.
    pub pools: Vec<Pool>,
    /// The list of blocked clients that a new HAProxy process loads. It is empty until a process starts.
    pub blocked_clients: String,
    /// The map of the limits' open windows that a new HAProxy process loads. It is empty until a process starts.
    pub inherited_windows: String,
    /// The maps of address lists that a new HAProxy process loads. Each is empty until a process starts.
    pub address_maps: AddressMaps,
}

/// The settings and routes of one VIP and port.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Listener {
    /// The name of the service in mode `tcp` that gets all connections, or `None` for HTTP.
    pub tcp_service: Option<String>,
    /// Whether the proxy terminates TLS.
    pub terminates_tls: bool,
    /// Networks whose connections begin with the PROXY protocol.
    pub proxy_protocol_sources: BTreeSet<NetworkEntry>,
    /// Networks of HTTP proxies whose `X-Forwarded-*` headers are trusted.
    pub trusted_proxies: BTreeSet<NetworkEntry>,
    /// Whether any service on this listener needs the address of the trusted proxy that has sent a request.
    pub records_proxy_address: bool,
    /// Whether any service on this listener has an access log.
    pub access_log: bool,
    /// The TLS settings for hosts that are not in `tls_by_host`.
    pub default_tls: Arc<FrontendTlsSettings>,
    /// The TLS settings of each host. This map is empty if all hosts have the same settings.
    pub tls_by_host: BTreeMap<String, Arc<FrontendTlsSettings>>,
    /// The client inactivity timeout in ms. `None` selects the default.
    pub client_timeout_ms: Option<u32>,
    /// Whether any service on this listener has access rules. Such a listener validates paths more
    /// strictly.
    pub restricts_access: bool,
    /// The lower-case names of the headers in which services on this listener forward client certificates.
    pub certificate_headers: BTreeSet<String>,
    /// The generated variables that custom lines on this listener read, without the prefix `txn.`.
    pub variables_in_custom_lines: BTreeSet<String>,
    /// The services on this listener that admit only some clients or users.
    pub protected_services: BTreeSet<String>,
    /// The routes, keyed by host and [`paths::PathPattern`]. A host may be a wildcard such as `*.example.com`,
    /// or `*` for the default.
    pub routes: BTreeMap<(String, String), Route>,
}

/// The settings for TLS between clients and the proxy.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct FrontendTlsSettings {
    /// The protocol versions and ciphers. `None` means [`TlsProfile::Intermediate`].
    pub profile: Option<TlsProfile>,
    /// The CA certificates, in PEM format, that client certificates must chain to. With `None`,
    /// clients need no certificate.
    pub client_ca: Option<String>,
    /// The certificate revocation lists, in PEM format.
    pub client_crl: Option<String>,
    /// Whether clients without a certificate are admitted.
    pub is_client_certificate_optional: bool,
}

impl FrontendTlsSettings {
    fn from_http_settings(http: &Http) -> FrontendTlsSettings {
        FrontendTlsSettings {
            profile: http.tls_profile.filter(|profile| *profile != TlsProfile::Intermediate),
            client_ca: http.client_ca.clone(),
            client_crl: http.client_crl.clone(),
            is_client_certificate_optional: http.client_certificate_optional,
        }
    }

    /// Returns whether these settings are stricter than the defaults, and therefore reject some
    /// clients.
    fn is_stricter_than_default(&self) -> bool {
        self.client_ca.is_some() || self.profile == Some(TlsProfile::Modern)
    }
}

/// A header that a request must have, as a lower-case name and a value. An empty value matches any
/// value.
pub type HeaderMatch = (String, String);

/// The destinations of the requests for one host and path prefix.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Route {
    /// The targets that require a header, in configuration order. The first match wins.
    pub header_based_route_targets: Vec<(HeaderMatch, RouteTarget)>,
    /// The target for requests that match no header condition. If it is `None`, routing continues
    /// with a shorter path prefix or a wildcard host.
    pub default_target: Option<RouteTarget>,
}

/// The destination of a request.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RouteTarget {
    /// The backends of the named service.
    Pool(String),
    /// The named service uses TLS passthrough, so the HTTP frontend must not serve its requests.
    Passthrough(String),
    /// A redirect to HTTPS on this port.
    TlsRedirect(u16),
}

/// The settings of one service, which become a HAProxy backend.
/// [`HaproxyServers`](super::servers::HaproxyServers) holds the servers separately, because they
/// can change without a reload.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pool {
    /// The internal name of the service.
    pub name: String,
    /// The load balancing algorithm.
    pub scheduler: Scheduler,
    /// The idle timeout in ms of a service in mode `tcp`, or `None` in mode `http`.
    pub tcp_idle_ms: Option<u32>,
    /// The settings of source IP persistence, if the service has it.
    pub persistence: Option<SourcePersistence>,
    /// The map that a new HAProxy process loads, if the service uses the data path's hash. It is empty until
    /// a process starts.
    pub shared_hash_map: Option<String>,
    /// The lists with which a new HAProxy process turns clients away. It is `None` until a process starts.
    pub maintenance: Option<MaintenanceAcls>,
    /// The proxy settings of the service. `hosts` and `match_headers` are empty here, because the
    /// listeners hold them. `paths` is empty too, unless the service has a `backend_path`.
    pub proxy_settings: Http,
    /// The client ACL and rate limit.
    pub client_policy: ClientPolicy,
    /// Whether clients can arrive through another proxy, so that the data path does not see their addresses.
    pub has_indirect_clients: bool,
    /// Whether the host of a request must equal the server name of the TLS handshake.
    pub requires_matching_sni: bool,
    /// Whether this service shares a host name with any service that requires authentication
    /// (`users` or `auth_url`).
    pub shares_hostname_with_protected_service: bool,
    /// The reason why the service responds to every request with status 503, or `None` if it works
    /// normally.
    pub suspension_reason: Option<ServiceSuspensionReason>,
}

/// The reason why a service cannot enforce its access rules, and therefore serves no requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ServiceSuspensionReason {
    /// One of the service's custom HAProxy lines is invalid.
    InvalidCustomLine,
    /// The service waits for a new HAProxy process, which is still loading the password hashes.
    LoadingPasswordHashes,
}

impl Pool {
    /// Returns whether the service is in mode `tcp`.
    pub fn is_tcp(&self) -> bool {
        self.tcp_idle_ms.is_some()
    }

    /// Returns the service's affinity by content.
    pub fn sticky_by(&self) -> Option<StickyBy> {
        StickyBy::parse(self.proxy_settings.sticky_by.as_deref()?)
    }

    /// Makes the service respond with status 503, and drops the settings that could delay or
    /// prevent the start of HAProxy.
    pub fn suspend(&mut self, reason: ServiceSuspensionReason) {
        self.suspension_reason = Some(reason);
        self.proxy_settings.users.clear();
        self.proxy_settings.haproxy.clear();
    }
}

/// The client ACL and rate limit of a service.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClientPolicy {
    /// Allowed networks.
    pub allowed_networks: Vec<NetworkEntry>,
    /// Denied networks. The most specific network in either list decides. A client that matches
    /// neither list is allowed only if `allow` is empty.
    pub denied_networks: Vec<NetworkEntry>,
    /// The per-client limit of requests per second. In mode `tcp`, it limits connections per
    /// second.
    pub rate_limit: Option<u32>,
    /// The clients to which `client_rate`, `request_limits` and `client_requests` do not apply.
    pub no_limit_from: Vec<NetworkEntry>,
}

/// Returns the VIP and port of each listener, in ascending order.
pub fn listener_addresses(state: &State) -> impl Iterator<Item = SocketAddr> {
    state.listeners.iter().map(|listener| SocketAddr::new(listener.config.vip, listener.config.port))
}

impl HaproxyConfigModel {
    /// Builds the HAProxy model from a configuration document. The document need not have been
    /// applied.
    pub fn from_document(document: &Document) -> HaproxyConfigModel {
        HaproxyConfigModel::new(document.services.iter().map(|s| (s, s.backends.iter().collect())))
    }

    /// Builds the model of the active configuration.
    pub fn from_state(state: &State) -> HaproxyConfigModel {
        let mut model = HaproxyConfigModel::new(
            state.services.iter().map(|s| (&s.config, s.configured_backends().map(|b| &b.config).collect())),
        );
        // A listener without a service responds only to ACME challenges.
        for at in listener_addresses(state) {
            model.listeners.entry(at).or_default();
        }
        if address_lists::needs_maintenance_map(state) {
            model.address_maps.insert(MapName::Maintenance, MapContent::new());
        }
        model
    }

    fn new<'a>(services: impl Iterator<Item = (&'a Service, Vec<&'a Backend>)>) -> HaproxyConfigModel {
        let (mut model, mut cookies) = (HaproxyConfigModel::default(), CookieNames::default());
        let (any, mut tls) = (["*".to_owned()], Vec::new());
        let services: Vec<_> = services.collect();
        let hashes = SourceHashes::new(&services);
        for (service, backends) in services.into_iter().filter(|(s, _)| s.mode.is_proxied()) {
            let is_tcp = service.mode == Mode::Tcp;
            let http = service.http.clone().unwrap_or_default();
            let clients = ClientPolicy {
                allowed_networks: service.allow.clone(),
                denied_networks: service.deny.clone(),
                rate_limit: service.client_rate,
                no_limit_from: service.no_limit_from.clone(),
            };
            model.address_maps.extend(address_lists::maps_named_by(service));
            let mut own_tls = Vec::new();
            for at in State::listen_addresses(service) {
                let own = at.port() == service.port;
                let target = match own {
                    true if http.tls_passthrough => {
                        RouteTarget::Passthrough(service.internal_name().to_owned())
                    }
                    true => RouteTarget::Pool(service.internal_name().to_owned()),
                    false => RouteTarget::TlsRedirect(service.port),
                };
                let listener = model.listeners.entry(at).or_default();
                listener.tcp_service = is_tcp.then(|| service.internal_name().to_owned());
                listener.terminates_tls |= own && http.tls;
                listener.proxy_protocol_sources.extend(http.proxy_protocol_from.iter().cloned());
                listener.trusted_proxies.extend(http.forwarded_from.iter().cloned());
                listener.access_log |= http.access_log;
                listener.records_proxy_address |= http.forwarded_only || http.drop_abandoned;
                listener
                    .certificate_headers
                    .extend(http.client_certificate_header.iter().map(|name| name.to_ascii_lowercase()));
                listener.variables_in_custom_lines.extend(custom_lines::generated_variables(&http.haproxy));
                let is_confined_to_path = http.backend_path.as_ref().is_some_and(|path| path != "/");
                let has_access_rules = !http.users.is_empty()
                    || http.auth_url.is_some()
                    || !http.haproxy.is_empty()
                    || http.forwarded_only
                    || !http.request_limits.is_empty();
                listener.restricts_access |=
                    is_confined_to_path || has_access_rules || clients != ClientPolicy::default();
                let has_login = !http.users.is_empty() || http.auth_url.is_some();
                if has_login || http.forwarded_only || !service.allow.is_empty() || !service.deny.is_empty() {
                    listener.protected_services.insert(service.internal_name().to_owned());
                }
                if own {
                    listener.client_timeout_ms =
                        listener.client_timeout_ms.max(http.client_ms.or(Some(DEFAULT_CLIENT_TIMEOUT_MS)));
                }
                if own && http.tls {
                    let tls = Arc::new(FrontendTlsSettings::from_http_settings(&http));
                    let hosts = if http.hosts.is_empty() { &any[..] } else { &http.hosts };
                    listener.tls_by_host.extend(hosts.iter().map(|host| (host.clone(), tls.clone())));
                    own_tls.push((at, tls));
                }
                let headers: Vec<HeaderMatch> =
                    http.match_headers.iter().filter_map(|h| parse_header_match(h)).collect();
                for at in host_path_pairs(&http) {
                    let route = listener.routes.entry(at).or_default();
                    if headers.is_empty() {
                        route.default_target = Some(target.clone());
                    }
                    route
                        .header_based_route_targets
                        .extend(headers.iter().map(|header| (header.clone(), target.clone())));
                }
            }
            // Use no sticky cookie with the scheduler `active_backup`, because clients must move
            // when the active backend changes.
            let cookie = cookies
                .assign_name(service, &backends)
                .filter(|_| service.scheduler != Scheduler::ActiveBackup);
            let paths = if http.backend_path.is_some() { http.paths.clone() } else { Vec::new() };
            model.pools.push(Pool {
                name: service.internal_name().to_owned(),
                scheduler: service.scheduler,
                tcp_idle_ms: is_tcp.then_some(service.tcp_idle_ms),
                persistence: SourcePersistence::from_service(service),
                shared_hash_map: (hashes.of(service) != HashBy::Id).then(String::new),
                maintenance: None,
                proxy_settings: Http { hosts: Vec::new(), paths, match_headers: Vec::new(), cookie, ..http },
                client_policy: clients,
                has_indirect_clients: false,
                requires_matching_sni: false,
                shares_hostname_with_protected_service: false,
                suspension_reason: None,
            });
            tls.push(own_tls);
        }
        for listener in model.listeners.values_mut() {
            let mut all = listener.tls_by_host.values();
            let first = all.next().cloned().unwrap_or_default();
            if all.all(|other| *other == first) {
                (listener.default_tls, listener.tls_by_host) = (first, BTreeMap::new());
            } else {
                listener.default_tls = listener.tls_by_host.remove("*").unwrap_or_default();
            }
        }
        let on_login_hosts = login_hosts::services_on_login_protected_hosts(&model);
        let behind_proxies = model.services_behind_proxies();
        for (pool, own) in model.pools.iter_mut().zip(tls) {
            pool.has_indirect_clients = behind_proxies.contains(&pool.name);
            pool.shares_hostname_with_protected_service = on_login_hosts.contains(&pool.name);
            pool.requires_matching_sni = own.iter().any(|(at, tls)| {
                let differs =
                    model.listeners.get(at).is_some_and(|listener| !listener.tls_by_host.is_empty());
                differs && tls.is_stricter_than_default()
            });
        }
        model
    }

    /// Returns the services on the listeners that learn the addresses of clients from other proxies.
    fn services_behind_proxies(&self) -> BTreeSet<String> {
        let listeners = self.listeners.values().filter(|listener| {
            !listener.trusted_proxies.is_empty() || !listener.proxy_protocol_sources.is_empty()
        });
        let services = listeners.flat_map(Listener::route_targets).filter_map(|target| match target {
            RouteTarget::Pool(name) | RouteTarget::Passthrough(name) => Some(name.clone()),
            RouteTarget::TlsRedirect(_) => None,
        });
        services.collect()
    }

    /// Returns whether any listener terminates TLS.
    pub fn terminates_tls(&self) -> bool {
        self.listeners.values().any(|listener| listener.terminates_tls)
    }

    /// Returns whether any service needs [`super::config::LUA_SCRIPT`].
    pub fn needs_lua_script(&self) -> bool {
        self.pools.iter().any(|pool| {
            pool.proxy_settings.backend_path.is_some()
                || pool.proxy_settings.auth_url.is_some()
                || pool.proxy_settings.client_requests.is_some()
                || pool.proxy_settings.drop_abandoned
                || pool.shared_hash_map.is_some()
        })
    }
}

impl Listener {
    /// Returns whether any host requests a client certificate.
    pub fn requires_client_certificates(&self) -> bool {
        self.tls_by_host.values().chain([&self.default_tls]).any(|tls| tls.client_ca.is_some())
    }

    /// Returns whether any route depends on the path.
    pub fn routes_by_path(&self) -> bool {
        self.routes.keys().any(|(_, path)| path != "/")
    }

    /// Returns whether any host uses TLS passthrough.
    pub fn has_passthrough(&self) -> bool {
        self.route_targets().any(|target| matches!(target, RouteTarget::Passthrough(_)))
    }

    /// Returns the HTTPS ports that this listener redirects to.
    pub fn tls_redirect_ports(&self) -> BTreeSet<u16> {
        let port = |target: &RouteTarget| match target {
            RouteTarget::TlsRedirect(port) => Some(*port),
            RouteTarget::Pool(_) | RouteTarget::Passthrough(_) => None,
        };
        self.route_targets().filter_map(port).collect()
    }

    /// Returns the targets of all routes.
    pub fn route_targets(&self) -> impl Iterator<Item = &RouteTarget> {
        self.routes.values().flat_map(|route| {
            route.header_based_route_targets.iter().map(|(_, to)| to).chain(&route.default_target)
        })
    }
}

fn host_path_pairs(http: &Http) -> impl Iterator<Item = (String, String)> + '_ {
    let hosts = if http.hosts.is_empty() { vec!["*".to_owned()] } else { http.hosts.clone() };
    let paths = paths::path_prefixes_to_match(http);
    hosts
        .into_iter()
        .flat_map(move |host| paths.clone().into_iter().map(move |path| (host.clone(), path.into_owned())))
}
