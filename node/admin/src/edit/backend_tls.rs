//! The edits that change how a service connects to its backends. Each set of edits covers the traffic and the check.

use komainu_config::pem;
use komainu_health::probe::site::SiteCheck;
use komainu_proto::admin::BackendCertificate;
use komainu_proto::domain::{BackendTls, CheckType, HealthCheck, Service};
use komainu_proto::host_pattern::{example_host, host_matches};
use x509_parser::extensions::{ParsedExtension, X509Extension};

use super::key_edit::KeyEdit;

/// Returns the edits for `backend_tls = "verified"`, if the balancers trust every backend without being told to.
pub fn verified_tls_edits(service: &Service, certificates: &[BackendCertificate]) -> Option<Vec<KeyEdit>> {
    if certificates.is_empty() || !certificates.iter().all(|certificate| certificate.is_trusted_by_system) {
        return None;
    }
    let proxy = service.http.clone().unwrap_or_default();
    let is_covered = |name: &String| certificates.iter().all(|certificate| covers(certificate, name));
    if proxy.backend_tls_name.is_none() && !proxy.hosts.is_empty() && proxy.hosts.iter().all(is_covered) {
        return Some(tls_edits(service, Some(BackendTls::Verified), None, None));
    }
    let dns_names = service.backends.iter().filter_map(|backend| backend.dns_name.clone());
    let name = server_name(service).into_iter().chain(dns_names).find(is_covered)?;
    Some(tls_edits(service, Some(BackendTls::Verified), Some(name), None))
}

/// Returns the edits that trust the certificates which the backends present. A backend that has not responded keeps
/// the trust that it has.
///
/// # Errors
/// Returns the reason why the proxy would reject a backend all the same.
pub fn pinned_tls_edits(
    service: &Service,
    certificates: &[BackendCertificate],
) -> Result<Vec<KeyEdit>, String> {
    let presented: Vec<&BackendCertificate> = certificates.iter().filter(|c| c.error.is_none()).collect();
    let Some(first) = presented.first() else {
        return Err(certificates.first().map_or("the service has no backends".to_owned(), |failed| {
            format!("failed to fetch the certificate of {}: {}", failed.endpoint, failed.error())
        }));
    };
    let is_covered = |name: &String| presented.iter().all(|certificate| covers(certificate, name));
    let needs_name = presented.iter().any(|certificate| certificate.needs_server_name);
    let dns_names =
        service.backends.iter().filter_map(|backend| backend.dns_name.clone()).filter(|_| needs_name);
    let name = server_name(service).into_iter().chain(dns_names).find(is_covered);
    if presented.iter().all(|certificate| certificate.is_trusted_by_system) {
        let own_names = first.names.iter().map(|name| example_host(name));
        let name = name.into_iter().chain(own_names).find(is_covered);
        let name = name.ok_or("the certificates of the backends have no name in common")?;
        return Ok(tls_edits(service, Some(BackendTls::Verified), Some(name), None));
    }
    let mut pins = if presented.len() < service.backends.len() { current_pins(service) } else { Vec::new() };
    for certificate in &presented {
        let obstacle = |reason: &str| format!("the certificate of {} {reason}", certificate.endpoint);
        let pin = certificate.pin.clone().ok_or_else(|| obstacle(certificate.pin_obstacle()))?;
        if certificate.needs_server_name && name.is_none() {
            return Err(obstacle(
                "needs a server name, and the backends have none in common; set backend_tls_name",
            ));
        }
        if !pins.contains(&pin) {
            pins.push(pin);
        }
    }
    if let Some(subject) = ambiguous_subject(&pins) {
        return Err(format!(
            "HAProxy cannot tell apart several certificates for {subject}, because they lack an authority key \
             identifier; give each backend a certificate with its own name, or all backends the same certificate"
        ));
    }
    Ok(tls_edits(service, Some(BackendTls::Pinned), name, Some(pins.concat())))
}

/// Returns the edits for TLS without verification.
pub fn unverified_tls_edits(service: &Service) -> Vec<KeyEdit> {
    let proxy = service.http.as_ref();
    tls_edits(
        service,
        Some(BackendTls::Unverified),
        proxy.and_then(|proxy| proxy.backend_tls_name.clone()),
        None,
    )
}

/// Returns the DNS name of the backends, if their certificates have that name and lack the site's.
pub fn own_server_name(service: &Service, certificates: &[BackendCertificate]) -> Option<String> {
    let presented = || certificates.iter().filter(|certificate| certificate.error.is_none());
    let is_covered = |name: &String| presented().all(|certificate| covers(certificate, name));
    let has_name = service.http.as_ref().is_some_and(|proxy| proxy.backend_tls_name.is_some());
    if has_name || presented().next().is_none() || server_name(service).is_some_and(|name| is_covered(&name))
    {
        return None;
    }
    service.backends.iter().filter_map(|backend| backend.dns_name.clone()).find(is_covered)
}

/// Returns the edits for connections without TLS.
pub fn plain_http_edits(service: &Service) -> Vec<KeyEdit> {
    tls_edits(service, None, None, None)
}

/// Returns whether the service has pinned this certificate.
pub fn is_pinned(service: &Service, certificate: &BackendCertificate) -> bool {
    certificate.pin.as_ref().is_some_and(|pin| current_pins(service).contains(pin))
}

/// Returns the name (SNI) for which the backends of a service present their certificates.
pub fn server_name(service: &Service) -> Option<String> {
    let proxy = service.http.as_ref()?;
    proxy.backend_tls_name.as_ref().or(proxy.hosts.iter().find(|host| !host.starts_with('*'))).cloned()
}

/// Returns the `http` or `https` check that comes closest to a `site` check, for nodes that lack that type. It does not
/// follow later edits.
pub fn fixed_site_check(service: &Service) -> HealthCheck {
    let health = HealthCheck { kind: CheckType::Site, ..service.health.clone() };
    let site = SiteCheck::of(&Service { health: health.clone(), ..service.clone() }).unwrap_or_default();
    let is_lenient = komainu_health::probe::site::has_no_expectation(&health);
    HealthCheck {
        kind: if site.uses_tls() { CheckType::Https } else { CheckType::Http },
        expect_status: if is_lenient { (200, 428) } else { health.expect_status },
        host: site.host,
        ..health
    }
}

fn covers(certificate: &BackendCertificate, host: &str) -> bool {
    certificate.names.iter().any(|name| host_matches(name, host))
}

/// Returns a subject under which OpenSSL would find only the first of several pinned certificates.
fn ambiguous_subject(pins: &[String]) -> Option<String> {
    let identify = |pin: &String| {
        let der = pem::parse_blocks(pin).first()?.der().ok()?;
        let (_, certificate) = x509_parser::parse_x509_certificate(&der).ok()?;
        let is_key_id = |extension: &X509Extension<'_>| {
            matches!(extension.parsed_extension(), ParsedExtension::AuthorityKeyIdentifier(_))
        };
        Some((certificate.subject().to_string(), certificate.extensions().iter().any(is_key_id)))
    };
    let identities: Vec<(String, bool)> = pins.iter().filter_map(identify).collect();
    let is_shared = |subject: &String| identities.iter().filter(|(other, _)| other == subject).count() > 1;
    identities
        .iter()
        .find(|(subject, has_key_id)| !has_key_id && is_shared(subject))
        .map(|(subject, _)| subject.clone())
}

fn current_pins(service: &Service) -> Vec<String> {
    let proxy = service.http.as_ref().filter(|proxy| proxy.backend_tls == Some(BackendTls::Pinned));
    let text = proxy.and_then(|proxy| proxy.backend_tls_ca.as_deref()).unwrap_or_default();
    pem::parse_blocks(text).iter().map(ToString::to_string).collect()
}

fn tls_edits(
    service: &Service,
    mode: Option<BackendTls>,
    name: Option<String>,
    ca: Option<String>,
) -> Vec<KeyEdit> {
    let edit = |(key, value): (&str, Option<String>)| {
        let key = format!("{}.{key}", service.mode.proxy_table());
        match value {
            Some(value) => KeyEdit::Set { key, value },
            None => KeyEdit::Unset { key },
        }
    };
    let keys = [
        ("backend_tls", mode.map(|mode| mode.to_string())),
        ("backend_tls_name", name),
        ("backend_tls_ca", ca),
    ];
    keys.into_iter().map(edit).chain(check_edit(service, mode.is_some())).collect()
}

/// Returns the edit of an `http` or `https` check that would use the wrong protocol on the backends' own port.
fn check_edit(service: &Service, uses_tls: bool) -> Option<KeyEdit> {
    let (wrong, right) =
        if uses_tls { (CheckType::Http, CheckType::Https) } else { (CheckType::Https, CheckType::Http) };
    let checks_own_port =
        service.backends.iter().all(|backend| backend.checked_port(&service.health) == backend.port);
    let edit = KeyEdit::Set { key: "health.type".to_owned(), value: right.to_string() };
    (service.health.kind == wrong && checks_own_port).then_some(edit)
}
