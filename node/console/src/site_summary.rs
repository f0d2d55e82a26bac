//! The destination, the certificate and the protection of a service, in a few words for the table of services.

use komainu_proto::admin::{Certificate, HostCertificate, HostCertificateState};
use komainu_proto::domain::{Mode, Service};
use komainu_proto::host_pattern::host_matches;
use komainu_view::render::status::format_endpoint;

use crate::certificates::CertificateRow;
use crate::page::format_time_to_minute;

/// The cells that describe the settings of a service.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct SiteSummary {
    pub(super) destination: String,
    /// The CSS class of `certificate`. Only a problem is shown as a badge.
    pub(super) certificate_class: &'static str,
    pub(super) certificate: String,
    pub(super) protection: String,
}

impl SiteSummary {
    pub(super) fn new(
        config: &Service,
        certificates: &[Certificate],
        orders: &[HostCertificate],
    ) -> SiteSummary {
        let (certificate_class, certificate) = describe_certificate(config, certificates, orders);
        SiteSummary {
            destination: describe_destination(config),
            certificate_class,
            certificate,
            protection: describe_protection(config),
        }
    }
}

fn describe_destination(config: &Service) -> String {
    let http = config.http.as_ref();
    if let Some(target) = http.and_then(|http| http.redirect_to.as_ref()) {
        return format!("redirect to {target}");
    }
    let uses_https = config.mode == Mode::Http && http.is_some_and(|http| http.backend_tls.is_some());
    let scheme = if uses_https { "https://" } else { "" };
    if let Some(pool) = &config.backend_dns {
        return format!("{scheme}{pool}");
    }
    let Some(first) = config.backends.first() else {
        let responds = http.is_some_and(|http| !http.responses.is_empty() || !http.redirects.is_empty());
        return if responds { "fixed response" } else { "no backend" }.to_owned();
    };
    let host: String = first.dns_name.clone().unwrap_or_else(|| first.address.to_string());
    let endpoint: String = format_endpoint(&host, first.port.into());
    match config.backends.len() - 1 {
        0 => format!("{scheme}{endpoint}"),
        more => format!("{scheme}{endpoint} +{more}"),
    }
}

/// Returns the certificate that the proxy presents for a host name, or any certificate for a site without names.
pub(super) fn certificate_of_host<'c>(
    certificates: &'c [Certificate],
    host: Option<&String>,
) -> Option<&'c Certificate> {
    let covers =
        |c: &&Certificate| host.is_none_or(|host| c.hosts.iter().any(|name| host_matches(name, host)));
    certificates.iter().filter(covers).max_by_key(|c| (!c.stands_in, c.not_after_unix_ms))
}

/// Returns the order that is worst off among those of `hosts` that have no valid certificate.
pub(super) fn unissued_host<'h>(
    orders: &'h [HostCertificate],
    hosts: &[String],
) -> Option<&'h HostCertificate> {
    let unissued = orders.iter().filter(|order| order.certificate.is_empty() && hosts.contains(&order.host));
    unissued.max_by_key(|order| order.state)
}

/// Describes the certificate of the host name that is worst off.
fn describe_certificate(
    config: &Service,
    certificates: &[Certificate],
    orders: &[HostCertificate],
) -> (&'static str, String) {
    let Some(http) = config.http.as_ref().filter(|http| http.tls) else {
        let is_passthrough = config.http.as_ref().is_some_and(|http| http.tls_passthrough);
        return ("small", if is_passthrough { "passthrough" } else { "no TLS" }.to_owned());
    };
    match unissued_host(orders, &http.hosts).map(HostCertificate::state) {
        Some(HostCertificateState::WaitingForDns) => return ("badge warn", "waiting for DNS".to_owned()),
        Some(HostCertificateState::Ordering) => return ("badge wait", "ordering".to_owned()),
        Some(_) => return ("badge bad", "not issued".to_owned()),
        None => {}
    }
    let of_hosts = http.hosts.iter().map(|host| certificate_of_host(certificates, Some(host)));
    let worst = of_hosts.min_by_key(|found| found.map(|c| (!c.stands_in, c.not_after_unix_ms)));
    let Some(worst) = worst.unwrap_or_else(|| certificate_of_host(certificates, None)) else {
        return ("badge bad", "missing".to_owned());
    };
    let CertificateRow { class, state, .. } = CertificateRow::new(worst);
    match class {
        "good" if worst.next_order_unix_ms.is_some() => ("", "automatic".to_owned()),
        "good" => ("", format!("until {}", &format_time_to_minute(worst.not_after_unix_ms)[..10])),
        "bad" => ("badge bad", state.to_owned()),
        _ => ("badge warn", state.to_owned()),
    }
}

fn describe_protection(config: &Service) -> String {
    let http = config.http.as_ref();
    let kinds = [
        ("password", http.is_some_and(|http| !http.users.is_empty())),
        ("SSO", http.is_some_and(|http| http.auth_url.is_some())),
        ("mTLS", http.is_some_and(|http| http.client_ca.is_some() && !http.client_certificate_optional)),
        ("allow list", !config.allow.is_empty()),
        ("deny list", !config.deny.is_empty()),
        ("rate limit", config.client_rate.is_some()),
    ];
    let used: Vec<&str> = kinds.into_iter().filter_map(|(kind, is_used)| is_used.then_some(kind)).collect();
    used.join(", ")
}
