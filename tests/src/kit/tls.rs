//! TLS settings for clients and backends, from certificates in PEM format.

use std::sync::Arc;

use rustls::client::WantsClientCert;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, ClientConnection, ConfigBuilder, RootCertStore, ServerConfig};

use crate::pki::IssuedCertificate;

/// Returns the provider that the daemon uses too.
#[expect(deprecated, reason = "see node/system/src/tls.rs")]
pub fn crypto_provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

/// Returns the settings of a client that trusts only the CA certificate `ca_pem`.
pub fn trusting(ca_pem: &str) -> Arc<ClientConfig> {
    Arc::new(client_builder(ca_pem).with_no_client_auth())
}

/// Like [`trusting`], for a client that presents the certificate `own`.
pub fn trusting_and_presenting(ca_pem: &str, own: &IssuedCertificate) -> Arc<ClientConfig> {
    let (chain, key) = parse(own);
    Arc::new(client_builder(ca_pem).with_client_auth_cert(chain, key).unwrap())
}

/// Returns the settings of a server that presents the certificate `own`.
pub fn server(own: &IssuedCertificate) -> Arc<ServerConfig> {
    let (chain, key) = parse(own);
    let builder = ServerConfig::builder_with_provider(crypto_provider());
    let builder = builder.with_safe_default_protocol_versions().unwrap().with_no_client_auth();
    Arc::new(builder.with_single_cert(chain, key).unwrap())
}

/// Returns a client's TLS state before the handshake with the server `name`.
pub fn client_connection(config: &Arc<ClientConfig>, name: &str) -> ClientConnection {
    ClientConnection::new(config.clone(), ServerName::try_from(name.to_owned()).unwrap()).unwrap()
}

fn client_builder(ca_pem: &str) -> ConfigBuilder<ClientConfig, WantsClientCert> {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_slice(ca_pem.as_bytes()).unwrap()).unwrap();
    let builder = ClientConfig::builder_with_provider(crypto_provider());
    builder.with_safe_default_protocol_versions().unwrap().with_root_certificates(roots)
}

fn parse(issued: &IssuedCertificate) -> (Vec<CertificateDer<'static>>, PrivateKeyDer<'static>) {
    let certificate = CertificateDer::from_pem_slice(issued.cert.as_bytes()).unwrap();
    (vec![certificate], PrivateKeyDer::from_pem_slice(issued.key.as_bytes()).unwrap())
}
