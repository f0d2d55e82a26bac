//! Decides which client certificates the remote admin API trusts, and reloads the TLS files.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use komainu_cluster::ClusterView;
use komainu_config::files;
use komainu_config::node::RemoteAdminListenerConfig;
use rustls::client::danger::HandshakeSignatureValid;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, RootCertStore, ServerConfig,
    SignatureScheme,
};
use tokio::sync::watch;
use tracing::{info, warn};

use crate::audit::AUDIT_LOG_TARGET;
use crate::identity::CertificateIdentity;

/// The offered protocols in order of preference. gRPC needs HTTP/2, and scripts may use HTTP/1.1.
const ALPN: [&[u8]; 2] = [b"h2", b"http/1.1"];
/// How often the TLS files are checked for changes.
const RELOAD_INTERVAL: Duration = Duration::from_secs(1);

/// The contents of `cert_file`, `key_file` and `client_ca_file`.
#[derive(Clone, PartialEq, Eq)]
pub struct TlsFiles {
    certificate: String,
    key: String,
    client_ca: String,
}

impl TlsFiles {
    /// Reads the certificate, key and client CA files, or returns the reason why one of them is
    /// unusable.
    pub fn read(remote: &RemoteAdminListenerConfig) -> Result<Self, String> {
        let read = |path: &Path, kind| {
            files::read_pem(path, kind).map_err(|error| format!("{}: {error}", path.display()))
        };
        Ok(TlsFiles {
            certificate: read(&remote.cert_file, files::CERTIFICATE_LABEL)?,
            key: read(&remote.key_file, files::PRIVATE_KEY_LABEL)?,
            client_ca: read(&remote.client_ca_file, files::CERTIFICATE_LABEL)?,
        })
    }

    /// Builds the TLS settings from the files' contents. The verifier does not check for revocation
    /// unless `view` is given.
    pub fn load(
        &self,
        remote: &RemoteAdminListenerConfig,
        view: Option<watch::Receiver<Arc<ClusterView>>>,
    ) -> Result<TlsSettings, String> {
        let certificates = |text: &str, path: &Path| {
            CertificateDer::pem_slice_iter(text.as_bytes()).collect::<Result<Vec<_>, _>>().map_err(|error| {
                format!("{}: invalid certificate: {error}; expected a PEM file", path.display())
            })
        };
        let chain = certificates(&self.certificate, &remote.cert_file)?;
        let key = PrivateKeyDer::from_pem_slice(self.key.as_bytes()).map_err(|error| {
            format!("{}: invalid private key: {error}; expected a PEM file", remote.key_file.display())
        })?;
        let mut roots = RootCertStore::empty();
        for authority in certificates(&self.client_ca, &remote.client_ca_file)? {
            roots.add(authority).map_err(|error| {
                let path = remote.client_ca_file.display();
                format!(
                    "{path}: invalid CA certificate: {error}; expected the CA that signs client certificates"
                )
            })?;
        }
        let provider = Arc::new(komainu_system::tls::crypto_provider());
        let chains =
            WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider.clone())
                .build()
                .map_err(|error| format!("invalid client_ca_file: {error}; expected a CA certificate"))?;
        let verifier = Arc::new(AdminCertificateVerifier { chain_verifier: chains, cluster_view: view });
        let mut config = ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .expect("ring supports the default protocol versions")
            .with_client_cert_verifier(verifier.clone())
            .with_single_cert(chain, key)
            .map_err(|error| {
                format!("invalid cert_file or key_file: {error}; check that they belong together")
            })?;
        config.alpn_protocols = ALPN.map(<[u8]>::to_vec).into();
        Ok(TlsSettings { server_config: Arc::new(config), verifier })
    }
}

/// The TLS settings that were loaded from one version of the certificate, key and client CA files.
#[derive(Clone)]
pub struct TlsSettings {
    pub server_config: Arc<ServerConfig>,
    verifier: Arc<AdminCertificateVerifier>,
}

impl TlsSettings {
    /// Verifies the certificate chain of an established connection again, as in a new handshake.
    pub fn verify(&self, chain: &[CertificateDer<'_>]) -> Result<(), Error> {
        let (leaf, intermediates) = chain.split_first().ok_or(Error::NoCertificatesPresented)?;
        self.verifier.verify_client_cert(leaf, intermediates, UnixTime::now()).map(drop)
    }
}

/// Reloads the TLS settings whenever a certificate or key file changes, and sends them to the
/// `settings` channel. Returns when the channel has no receivers.
///
/// Unusable files leave the previous settings active, because a certificate and its key cannot be
/// replaced at the same instant.
pub async fn reload_on_change(
    remote: RemoteAdminListenerConfig,
    loaded: TlsFiles,
    view: watch::Receiver<Arc<ClusterView>>,
    settings: watch::Sender<TlsSettings>,
) {
    let mut previous = Ok(loaded);
    while !settings.is_closed() {
        komainu_system::ticks::next_tick(RELOAD_INTERVAL).await;
        let paths = remote.clone();
        let Ok(files) = tokio::task::spawn_blocking(move || TlsFiles::read(&paths)).await else { return };
        if files == previous {
            continue;
        }
        previous = files.clone();
        match files.and_then(|files| files.load(&remote, Some(view.clone()))) {
            Ok(new) => {
                settings.send_replace(new);
                info!(target: AUDIT_LOG_TARGET, "remote administration: reloaded the TLS files");
            }
            Err(error) => {
                warn!(target: AUDIT_LOG_TARGET, error, "remote administration: failed to reload the TLS files; the previous ones stay active");
            }
        }
    }
}

/// Accepts a client certificate if it chains to a trusted CA and is not revoked.
struct AdminCertificateVerifier {
    chain_verifier: Arc<dyn ClientCertVerifier>,
    cluster_view: Option<watch::Receiver<Arc<ClusterView>>>,
}

impl std::fmt::Debug for AdminCertificateVerifier {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("AdminCertificateVerifier").finish_non_exhaustive()
    }
}

impl ClientCertVerifier for AdminCertificateVerifier {
    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let verified = self.chain_verifier.verify_client_cert(leaf, intermediates, now)?;
        let client = CertificateIdentity::parse(leaf).ok_or(CertificateError::BadEncoding)?;
        if self
            .cluster_view
            .as_ref()
            .is_some_and(|view| view.borrow().state.is_revoked(&client.serial, &client.issuer))
        {
            return Err(CertificateError::Revoked.into());
        }
        Ok(verified)
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.chain_verifier.root_hint_subjects()
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.chain_verifier.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.chain_verifier.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.chain_verifier.supported_verify_schemes()
    }
}
