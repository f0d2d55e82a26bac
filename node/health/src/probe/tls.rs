//! TLS for `https` checks and for checks with `tls`.
//!
//! Certificates are verified only if the check sets `tls_verify`, because backends often have
//! self-signed certificates and a health check tests availability, not identity. Verification uses
//! the system's trust store, to which administrators can add a private CA.

use std::net::IpAddr;
use std::sync::Arc;

use komainu_system::trust_store;
use rustls::client::Resumption;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{
    AlertDescription, ClientConfig, DigitallySignedStruct, InvalidMessage, PeerIncompatible, RootCertStore,
    SignatureScheme,
};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use super::outcome::describe_io_error;

/// The source of root certificates for checks with `tls_verify`.
#[derive(Clone, Debug)]
pub(super) enum RootCertificateSource {
    /// There are no root certificates, so checks with `tls_verify` fail.
    None,
    /// The system's trust store.
    System,
    /// A single root certificate, for tests.
    #[cfg(test)]
    Certificate(CertificateDer<'static>),
}

/// The client's choices in one TLS handshake.
#[derive(Clone, Copy, Debug)]
pub(super) struct Handshake<'a> {
    /// The name to send (SNI), if any.
    pub(super) server_name: Option<&'a str>,
    /// Whether the system must trust the certificate.
    pub(super) verifies: bool,
    pub(super) offers_http2: bool,
}

/// The TLS client configurations with and without certificate verification.
#[derive(Clone, Debug)]
pub(super) struct TlsClientConfigs {
    without_verification: Arc<ClientConfig>,
    with_verification: Result<Arc<ClientConfig>, String>,
}

impl TlsClientConfigs {
    pub(super) fn new(roots: RootCertificateSource) -> Self {
        let provider = Arc::new(komainu_system::tls::crypto_provider());
        let builder = || {
            ClientConfig::builder_with_provider(provider.clone())
                .with_safe_default_protocol_versions()
                .expect("ring supports the default protocol versions")
        };
        let unverified = builder()
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(AcceptAnyCertificate(provider.clone())))
            .with_no_client_auth();
        let verifying = load_root_certificates(roots)
            .map(|roots| Arc::new(builder().with_root_certificates(roots).with_no_client_auth()));
        TlsClientConfigs { without_verification: Arc::new(unverified), with_verification: verifying }
    }

    /// Performs the TLS handshake. `host` is sent as the server name (SNI). If `verify` is set, the
    /// certificate must match `host`, or `address` if there is no host.
    pub(super) async fn connect<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        stream: S,
        address: IpAddr,
        host: Option<&str>,
        verify: bool,
    ) -> Result<TlsStream<S>, String> {
        handshake(self.config(verify)?, stream, address, host).await
    }

    /// Performs a full handshake, in which the backend presents its current certificate.
    pub(super) async fn connect_without_resumption<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        stream: S,
        address: IpAddr,
        Handshake { server_name, verifies, offers_http2 }: Handshake<'_>,
    ) -> Result<TlsStream<S>, String> {
        let mut config = Arc::unwrap_or_clone(self.config(verifies)?);
        config.resumption = Resumption::disabled();
        config.alpn_protocols.extend(offers_http2.then(|| b"h2".to_vec()));
        handshake(Arc::new(config), stream, address, server_name).await
    }

    fn config(&self, verify: bool) -> Result<Arc<ClientConfig>, String> {
        if verify { self.with_verification.clone() } else { Ok(self.without_verification.clone()) }
    }
}

async fn handshake<S: AsyncRead + AsyncWrite + Unpin>(
    config: Arc<ClientConfig>,
    stream: S,
    address: IpAddr,
    host: Option<&str>,
) -> Result<TlsStream<S>, String> {
    let name = match host {
        Some(host) => ServerName::try_from(without_port(host).to_owned())
            .map_err(|_| format!("invalid host \"{host}\": expected a DNS name or an IP address"))?,
        None => ServerName::IpAddress(address.into()),
    };
    TlsConnector::from(config).connect(name, stream).await.map_err(|e| match as_rustls_error(&e) {
        Some(tls) => format!("TLS: {}", describe_tls_error(tls)),
        None => format!("TLS: {}", describe_io_error(&e)),
    })
}

/// Describes a TLS error for the user. Adds advice if the backend supports only TLS versions before
/// 1.2 or ciphers without forward secrecy, which rustls lacks.
fn describe_tls_error(error: &rustls::Error) -> String {
    let what = match error {
        rustls::Error::PeerIncompatible(PeerIncompatible::ServerDoesNotSupportTls12Or13)
        | rustls::Error::AlertReceived(AlertDescription::ProtocolVersion) => {
            "the backend supports only versions before TLS 1.2"
        }
        rustls::Error::AlertReceived(
            AlertDescription::HandshakeFailure | AlertDescription::InsufficientSecurity,
        ) => {
            "the backend rejected the handshake: it may support only versions before TLS 1.2, or only legacy \
             ciphers (no ECDHE or no AEAD)"
        }
        rustls::Error::InvalidMessage(InvalidMessage::InvalidContentType) => {
            return "the backend does not speak TLS on this port".to_owned();
        }
        other => return other.to_string(),
    };
    format!("{what}, which this check does not support; use type = \"tcp\" without tls")
}

fn as_rustls_error(error: &std::io::Error) -> Option<&rustls::Error> {
    error.get_ref().and_then(|e| e.downcast_ref())
}

/// Strips the port, and the brackets of an IPv6 address: `example.org:8443` becomes `example.org`.
fn without_port(host: &str) -> &str {
    if let Some(rest) = host.strip_prefix('[') {
        return rest.split(']').next().unwrap_or(rest);
    }
    match host.split_once(':') {
        Some((name, port)) if !port.contains(':') => name,
        _ => host,
    }
}

fn load_root_certificates(source: RootCertificateSource) -> Result<RootCertStore, String> {
    let certificates = match source {
        RootCertificateSource::None => return Err("no root certificates were loaded".to_owned()),
        RootCertificateSource::System => {
            trust_store::load_root_certificates().map_err(|error| format!("tls_verify: {error}"))?
        }
        #[cfg(test)]
        RootCertificateSource::Certificate(certificate) => vec![certificate],
    };
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(certificates);
    Ok(roots)
}

/// Accepts any certificate and any handshake signature.
///
/// The signature proves that the server has the certificate's key, which is meaningless if any
/// certificate is accepted. Verifying it would require parsing the certificate, and rustls rejects
/// X.509 version 1, small keys and SHA-1.
#[derive(Debug)]
struct AcceptAnyCertificate(Arc<CryptoProvider>);

impl ServerCertVerifier for AcceptAnyCertificate {
    fn verify_server_cert(
        &self,
        _end_entity: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _cert: &CertificateDer<'_>,
        _dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _message: &[u8],
        _cert: &CertificateDer<'_>,
        _dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        let mut schemes = self.0.signature_verification_algorithms.supported_schemes();
        // Some old servers support only SHA-1 signatures.
        schemes.extend([SignatureScheme::ECDSA_SHA1_Legacy, SignatureScheme::RSA_PKCS1_SHA1]);
        schemes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn port_is_stripped_from_the_host() {
        for (host, name) in [
            ("example.org", "example.org"),
            ("example.org:8443", "example.org"),
            ("[2001:db8::1]:443", "2001:db8::1"),
            ("2001:db8::1", "2001:db8::1"),
            ("192.0.2.1:1", "192.0.2.1"),
        ] {
            assert_eq!(without_port(host), name);
        }
    }
}
