//! The root certificates that this machine trusts.

use rustls::RootCertStore;
use rustls::pki_types::CertificateDer;

/// Returns the system's root certificates, or the ones in `SSL_CERT_FILE` and `SSL_CERT_DIR` if
/// either variable is set. Certificates that rustls cannot use are skipped.
///
/// # Errors
/// Fails if there is no usable certificate.
pub fn load_root_certificates() -> Result<Vec<CertificateDer<'static>>, String> {
    let mut found = rustls_native_certs::load_native_certs();
    found.certs.retain(|root| RootCertStore::empty().add(root.clone()).is_ok());
    match (found.certs.is_empty(), found.errors.first()) {
        (false, _) => Ok(found.certs),
        (true, Some(error)) => Err(format!("failed to load the trusted root certificates: {error}")),
        (true, None) => {
            Err("found no root certificates: install ca-certificates, or check SSL_CERT_FILE".to_owned())
        }
    }
}

/// Replaces the rustls error with advice if a server uses a CA certificate as its server
/// certificate. `openssl req -x509` creates such certificates by default. Other errors are returned
/// unchanged.
pub fn explain_ca_certificate_error(reason: String) -> String {
    match reason.contains("CaUsedAsEndEntity") {
        true => "the server presents a CA certificate: create it with -addext basicConstraints=critical,CA:FALSE, \
                 or use one that the CA has signed"
            .to_owned(),
        false => reason,
    }
}
