//! The `site` check, which sends a request as the proxy would send one for a visitor.
//!
//! The configuration stores only the type. The host name, the headers, TLS and the HTTP version are derived from the
//! service whenever it changes, so the check cannot disagree with the traffic.

use komainu_proto::domain::{BackendProtocol, BackendTls, CheckType, HealthCheck, Http, Service};
use komainu_proto::host_pattern::example_host;
use komainu_proto::http::split_header;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::Instant;

use super::body::expects_body;
use super::endpoint::CheckEndpoint;
use super::http::send_and_check_response;
use super::pins::PinnedCertificates;
use super::tcp::connect;
use super::tls::{Handshake, TlsClientConfigs};
use super::{http2, request};
use crate::patterns::CheckPatterns;

const HTTP_PORT: u16 = 80;
const HTTPS_PORT: u16 = 443;

/// The settings that a `site` check takes from its service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct SiteCheck {
    /// The `Host` header, or `None` for the backend's address.
    pub host: Option<String>,
    /// Whether visitors send exactly this host. Otherwise a backend may reject it and still serve them.
    is_host_certain: bool,
    /// The path that replaces `/`, if the site serves only some paths.
    start_path: Option<String>,
    /// The headers that the proxy adds to requests.
    headers: Vec<String>,
    /// The TLS settings, if the backends use TLS.
    tls: Option<SiteTls>,
    uses_http2: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct SiteTls {
    server_name: Option<String>,
    pins: Option<PinnedCertificates>,
}

impl SiteCheck {
    /// Returns `None` if the service has another type of check.
    pub fn of(service: &Service) -> Option<SiteCheck> {
        if service.health.kind != CheckType::Site {
            return None;
        }
        let no_settings = Http::default();
        let http = service.http.as_ref().unwrap_or(&no_settings);
        let exact_host = service.health.host.clone().or_else(|| visitors_host(service, http));
        let wildcard_host = http.hosts.first().map(|host| example_host(host));
        let host = exact_host.clone().or(wildcard_host);
        let rewritten_host = rewritten_host(http).filter(|_| service.health.host.is_none());
        Some(SiteCheck {
            is_host_certain: exact_host.is_some() || rewritten_host.is_some(),
            tls: SiteTls::of(http, host.clone()),
            host: rewritten_host.or(host),
            start_path: start_path(http),
            headers: added_headers(http, &service.health),
            uses_http2: http.backend_protocol == Some(BackendProtocol::H2),
        })
    }

    /// Returns whether the check uses TLS.
    pub fn uses_tls(&self) -> bool {
        self.tls.is_some()
    }

    pub(super) async fn probe(
        &self,
        server: &CheckEndpoint<'_>,
        check: &HealthCheck,
        configs: &TlsClientConfigs,
        patterns: &CheckPatterns,
    ) -> Result<String, String> {
        let result = self.connect_and_exchange(server, check, configs, patterns).await;
        result.map_err(|reason| match reason.split_once(", expected ") {
            Some((status, _)) if has_no_expectation(check) && status.starts_with("status ") => {
                format!("{status}, expected a page, a login or 404")
            }
            _ => reason,
        })
    }

    async fn connect_and_exchange(
        &self,
        server: &CheckEndpoint<'_>,
        check: &HealthCheck,
        configs: &TlsClientConfigs,
        patterns: &CheckPatterns,
    ) -> Result<String, String> {
        let started = Instant::now();
        let headers = [self.headers.as_slice(), &check.headers].concat();
        let check = HealthCheck { host: self.host.clone(), headers, ..check.clone() };
        let stream = connect(server).await?;
        let Some(tls) = &self.tls else {
            return self.exchange(stream, server, &check, patterns, started).await;
        };
        let handshake = Handshake {
            server_name: tls.server_name.as_deref(),
            verifies: check.tls_verify,
            offers_http2: self.uses_http2,
        };
        let stream = configs.connect_without_resumption(stream, server.address.ip(), handshake).await?;
        if let Some(pins) = &tls.pins {
            pins.check_chain(stream.get_ref().1.peer_certificates().unwrap_or_default())?;
        }
        self.exchange(stream, server, &check, patterns, started).await
    }

    async fn exchange(
        &self,
        stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
        server: &CheckEndpoint<'_>,
        check: &HealthCheck,
        patterns: &CheckPatterns,
        started: Instant,
    ) -> Result<String, String> {
        let is_lenient = has_no_expectation(check);
        let path = self.start_path.as_ref().filter(|_| is_lenient).unwrap_or(&check.path).clone();
        let check = &HealthCheck { path, ..check.clone() };
        let tolerates = |status| is_lenient && self.shows_running_application(status);
        if !self.uses_http2 {
            let default_port = if self.uses_tls() { HTTPS_PORT } else { HTTP_PORT };
            let request = request::encode(server.address, default_port, check)?;
            return send_and_check_response(
                stream,
                &request,
                check,
                tolerates,
                patterns,
                server.progress,
                started,
            )
            .await;
        }
        let response = match http2::exchange(stream, server.address, self.uses_tls(), check).await? {
            Some(response) => response,
            // Some gRPC servers reject every other request in this way.
            None if is_lenient => return Ok("responds in HTTP/2".to_owned()),
            None => return Err("the backend reset the HTTP/2 stream".to_owned()),
        };
        let replay = tokio::io::join(response.as_slice(), tokio::io::sink());
        send_and_check_response(replay, &[], check, tolerates, patterns, server.progress, started).await
    }

    /// Returns whether a client error comes from an application that works, such as a login or a missing start page.
    fn shows_running_application(&self, status: u16) -> bool {
        match status {
            // The backend rejects the host name, or expects TLS. The prefix of an API may be no valid request either.
            400 | 421 => !self.is_host_certain || self.start_path.is_some(),
            // The backend is busy.
            429 => false,
            _ => (400..500).contains(&status),
        }
    }
}

impl SiteTls {
    fn of(http: &Http, host: Option<String>) -> Option<SiteTls> {
        let name = http.backend_tls_name.clone();
        match http.backend_tls {
            Some(BackendTls::Pinned) => {
                let pins = PinnedCertificates::from_pem(http.backend_tls_ca.as_deref().unwrap_or_default());
                Some(SiteTls { server_name: name, pins: Some(pins) })
            }
            None if !http.tls_passthrough => None,
            _ => Some(SiteTls { server_name: name.or(host), pins: None }),
        }
    }
}

/// Returns whether the administrator has said nothing about the page that the check must get.
pub fn has_no_expectation(check: &HealthCheck) -> bool {
    let usual = HealthCheck::default();
    check.path == usual.path && check.expect_status == usual.expect_status && !expects_body(check)
}

/// Returns the `Host` header of a visitor, unless the site has only wildcards or no host names.
fn visitors_host(service: &Service, http: &Http) -> Option<String> {
    let name = http.hosts.iter().find(|host| !host.starts_with('*'))?;
    let default_port = if http.clients_use_tls() { HTTPS_PORT } else { HTTP_PORT };
    Some(if service.port == default_port { name.clone() } else { format!("{name}:{}", service.port) })
}

/// Returns the first path that the site routes, as a backend gets it, unless that is `/`.
fn start_path(http: &Http) -> Option<String> {
    let first = http.paths.iter().map(|path| path.trim_start_matches('=')).find(|path| path.starts_with('/'));
    http.backend_path.as_deref().or(first).filter(|path| *path != "/").map(str::to_owned)
}

fn set_headers(http: &Http) -> impl Iterator<Item = (&str, &str)> {
    http.request_headers.iter().filter_map(|line| split_header(line))
}

fn rewritten_host(http: &Http) -> Option<String> {
    let host = set_headers(http).filter(|(name, _)| name.eq_ignore_ascii_case("host")).last();
    host.map(|(_, value)| value.to_owned()).filter(|value| !value.is_empty())
}

/// Returns the headers that the proxy sets, without those that the check sets itself.
fn added_headers(http: &Http, check: &HealthCheck) -> Vec<String> {
    let scheme = if http.tls { "https" } else { "http" };
    let mut headers = Vec::from_iter((!http.tls_passthrough).then_some(("X-Forwarded-Proto", scheme)));
    for (name, value) in set_headers(http) {
        headers.retain(|(known, _)| !known.eq_ignore_ascii_case(name));
        headers.push((name, value));
    }
    let own_names = || check.headers.iter().filter_map(|line| split_header(line)).map(|(name, _)| name);
    let is_replaced = |name: &str| own_names().chain(["host"]).any(|own| own.eq_ignore_ascii_case(name));
    headers.retain(|(name, value)| !value.is_empty() && !is_replaced(name));
    headers.into_iter().map(|(name, value)| format!("{name}: {value}")).collect()
}
