//! Finds the certificates that cover a host name, and the unused certificates.

use std::sync::Arc;

use komainu_proto::host_pattern::host_matches;
use komainu_state::encryption::ClusterKey;
use komainu_state::{Certificate, CertificateOrder, State};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use x509_parser::prelude::{FromDer, X509Certificate};

use crate::proxy::{certificate, certificate_expiry};

/// The start of the name under which a manual order's previous certificate is kept for the hosts
/// that its renewal has left out.
pub const KEPT_CERTIFICATE_PREFIX: &str = "kept~";
/// The lifetime that is assumed for a certificate that this node cannot decrypt.
const ASSUMED_LIFETIME_MS: u64 = 90 * 86_400_000;

/// Returns whether one of `names` is `host` or a wildcard for it.
pub fn covers(names: &[String], host: &str) -> bool {
    names.iter().any(|name| host_matches(name, host))
}

/// Returns the certificate that the CA has issued for `order`.
pub fn issued_certificate<'a>(state: &'a State, order: &CertificateOrder) -> Option<&'a Arc<Certificate>> {
    state.certificates.iter().find(|certificate| certificate.name == order.name && !certificate.stands_in)
}

/// Returns the certificate that clients get for `host`: a valid automatic one, or else the one that expires
/// last. It may have expired.
pub fn best_certificate<'a>(state: &'a State, host: &str) -> Option<&'a Arc<Certificate>> {
    let covering = state.certificates.iter().filter(|c| !c.stands_in && covers(&c.hosts, host));
    covering.max_by_key(|c| (c.is_automatic() && c.not_after_ms > certificate::now_ms(), c.not_after_ms))
}

/// Returns whether certificates that expire later cover all hosts of `old`.
pub fn has_successors(state: &State, old: &Certificate) -> bool {
    let later = || state.certificates.iter().filter(|c| !c.stands_in && c.not_after_ms > old.not_after_ms);
    old.hosts.iter().all(|host| later().any(|new| covers(&new.hosts, host)))
}

/// Returns whether a certificate is its own issuer, so that no client trusts it by default.
pub fn is_self_signed(secret: &ClusterKey, stored: &Certificate) -> bool {
    let pem = certificate::decrypt_certificate(secret, stored);
    let Some(der) = pem.and_then(|pem| CertificateDer::from_pem_slice(pem.as_bytes()).ok()) else {
        return false;
    };
    X509Certificate::from_der(&der).is_ok_and(|(_, own)| own.subject().as_raw() == own.issuer().as_raw())
}

/// Returns the time from the start of a certificate's validity to its expiry.
pub fn lifetime_ms(secret: &ClusterKey, stored: &Certificate) -> u64 {
    let pem = certificate::decrypt_certificate(secret, stored);
    let begins_ms = pem.and_then(|pem| certificate_expiry::not_before_ms(&pem));
    begins_ms.map_or(ASSUMED_LIFETIME_MS, |begins_ms| stored.not_after_ms.saturating_sub(begins_ms))
}

/// Returns whether the cluster has obtained a certificate that it no longer renews.
pub fn is_retired(state: &State, certificate: &Certificate) -> bool {
    let order = state.certificate_order(&certificate.name);
    certificate.name.starts_with(KEPT_CERTIFICATE_PREFIX)
        || (certificate.is_automatic() && order.is_none_or(|order| order.hosts.is_empty()))
}

/// Returns the host names of the TLS services and the console that depend on `certificate`.
pub fn dependent_hosts<'a>(
    state: &'a State,
    certificate: &'a Certificate,
) -> impl Iterator<Item = &'a String> {
    let all_http = state.services.iter().filter_map(|service| service.config.http.as_ref());
    let of_sites = all_http.filter(|http| http.tls).flat_map(|http| &http.hosts);
    let of_consoles = state.groups.iter().filter_map(|group| group.config.console_host.as_ref());
    of_sites.chain(of_consoles).filter(move |host| {
        covers(&certificate.hosts, host)
            && best_certificate(state, host).is_some_and(|best| best.name == certificate.name)
    })
}

/// Returns whether a certificate is stored only because one of its host names may return.
pub fn is_unused(state: &State, certificate: &Certificate) -> bool {
    is_retired(state, certificate) && dependent_hosts(state, certificate).next().is_none()
}

/// Returns whether a retired certificate can be deleted, because it has expired or a later one
/// covers each of its hosts.
pub fn is_obsolete(state: &State, certificate: &Certificate, now_ms: u64) -> bool {
    // A service with TLS and without automatic certificates is invalid if there is no certificate at all.
    let mut all_http = state.services.iter().filter_map(|service| service.config.http.as_ref());
    let is_required = state.certificates.len() == 1 && all_http.any(|http| http.tls && !http.acme);
    !is_required && (certificate.not_after_ms <= now_ms || has_successors(state, certificate))
}
