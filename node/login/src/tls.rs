//! Verifies the certificate of a provider.
//!
//! With the administrator's own certificates, two rules follow OpenSSL instead of the public web: a server's own
//! certificate can be trusted directly, and a certificate without alternative names is valid for its common name.
//! Samba and `openssl req -x509` create such certificates.

use std::sync::Arc;

use komainu_system::trust_store;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{self, WebPkiSupportedAlgorithms};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};
use x509_parser::certificate::X509Certificate;

/// The maximum length of the trusted certificates in bytes. Debian's whole bundle has about 220 KiB.
const MAX_CA_LEN: usize = 384 << 10;

#[derive(Debug)]
struct PrivateTrust {
    certificates: Vec<CertificateDer<'static>>,
    roots: RootCertStore,
    algorithms: WebPkiSupportedAlgorithms,
}

pub(crate) fn check_ca(ca: &str) -> Result<(), String> {
    if ca.is_empty() { Ok(()) } else { parse_certificates(ca).map(drop) }
}

/// Returns a configuration that trusts the certificates in `ca`, or the system's if it is empty.
pub(crate) fn client_config(ca: &str) -> Result<ClientConfig, String> {
    let provider = Arc::new(komainu_system::tls::crypto_provider());
    let algorithms = provider.signature_verification_algorithms;
    let builder = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(|error| error.to_string())?;
    let mut roots = RootCertStore::empty();
    if ca.is_empty() {
        roots.add_parsable_certificates(trust_store::load_root_certificates()?);
        return Ok(builder.with_root_certificates(roots).with_no_client_auth());
    }
    let certificates = parse_certificates(ca)?;
    roots.add_parsable_certificates(certificates.clone());
    let verifier = Arc::new(PrivateTrust { certificates, roots, algorithms });
    Ok(builder.dangerous().with_custom_certificate_verifier(verifier).with_no_client_auth())
}

fn parse_certificates(ca: &str) -> Result<Vec<CertificateDer<'static>>, String> {
    let all: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(ca.as_bytes()).collect();
    all.ok()
        .filter(|all| !all.is_empty() && ca.len() <= MAX_CA_LEN)
        .ok_or_else(|| format!("ca: expected PEM certificates of at most {MAX_CA_LEN} bytes"))
}

fn has_only_common_name(certificate: &X509Certificate<'_>, name: &ServerName<'_>) -> bool {
    let mut common_names = certificate.subject().iter_common_name().filter_map(|common| common.as_str().ok());
    matches!(certificate.subject_alternative_name(), Ok(None))
        && common_names.any(|common| common.eq_ignore_ascii_case(&name.to_str()))
}

/// The check of a chain applies these constraints only to alternative names.
fn may_constrain_names(der: &CertificateDer<'_>) -> bool {
    !x509_parser::parse_x509_certificate(der).is_ok_and(|(_, ca)| matches!(ca.name_constraints(), Ok(None)))
}

impl ServerCertVerifier for PrivateTrust {
    fn verify_server_cert(
        &self,
        presented: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let parsed = ParsedCertificate::try_from(presented)?;
        let (_, fields) =
            x509_parser::parse_x509_certificate(presented).map_err(|_| CertificateError::BadEncoding)?;
        if !self.certificates.iter().any(|trusted| trusted.as_ref() == presented.as_ref()) {
            verify_server_cert_signed_by_trust_anchor(
                &parsed,
                &self.roots,
                intermediates,
                now,
                self.algorithms.all,
            )?;
        } else if !fields.validity().is_valid() {
            return Err(CertificateError::Expired.into());
        }
        if !has_only_common_name(&fields, name)
            || intermediates.iter().chain(&self.certificates).any(may_constrain_names)
        {
            verify_server_name(&parsed, name)?;
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        crypto::verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        crypto::verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
