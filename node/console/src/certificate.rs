//! The console's own TLS certificate, and its TLS settings.

use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::SystemTime;

use komainu_admin::authority::CertificateAndKey;
use komainu_config::node::Console;
use komainu_config::{NodeConfig, files};
use komainu_system::host;
use rcgen::{CertificateParams, DnType, ExtendedKeyUsagePurpose, KeyPair};
use rustls::ServerConfig;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use tokio_rustls::TlsAcceptor;

/// The file names of the self-signed certificate and its key in `data_dir`. The files are kept
/// across restarts, so that browsers keep trusting the certificate.
const SELF_SIGNED_CERT_KEY_FILENAMES: (&str, &str) = ("console.crt", "console.key");

/// The console's own certificate. It is loaded again when its file has changed, as it does with a new CA.
#[derive(Debug)]
pub(super) struct OwnCertificate {
    files: Option<(PathBuf, PathBuf)>,
    /// The certificate, and the modification time of its file.
    loaded: Mutex<(Arc<CertifiedKey>, Option<SystemTime>)>,
}

impl OwnCertificate {
    /// Loads the certificate.
    ///
    /// # Errors
    /// See [`load_own`].
    pub(super) fn load(config: &NodeConfig, console: &Console) -> Result<OwnCertificate, String> {
        let files = console.certificate_files.clone();
        let modified_at = files.as_ref().and_then(|(certificate, _)| modification_time(certificate));
        Ok(OwnCertificate { files, loaded: Mutex::new((load_own(config, console)?, modified_at)) })
    }

    /// Returns the newest certificate that has matched its key.
    pub(super) fn current(&self) -> Arc<CertifiedKey> {
        let mut loaded = komainu_system::lock(&self.loaded);
        if let Some((certificate, key)) = &self.files
            && let modified_at = modification_time(certificate)
            && modified_at != loaded.1
            && let Ok(new) = load(certificate, key)
        {
            *loaded = (new, modified_at);
        }
        loaded.0.clone()
    }
}

impl ResolvesServerCert for OwnCertificate {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.current())
    }
}

pub(super) fn modification_time(path: &Path) -> Option<SystemTime> {
    std::fs::metadata(path).and_then(|metadata| metadata.modified()).ok()
}

/// Returns the certificate from the node file, or a self-signed one if the node file names none.
///
/// # Errors
/// Returns a message for the user if a file cannot be read or written, or if the key does not match
/// the certificate.
fn load_own(config: &NodeConfig, console: &Console) -> Result<Arc<CertifiedKey>, String> {
    if let Some((cert_file, key_file)) = &console.certificate_files {
        return load(cert_file, key_file);
    }
    let cert_file = config.data_dir.join(SELF_SIGNED_CERT_KEY_FILENAMES.0);
    let key_file = config.data_dir.join(SELF_SIGNED_CERT_KEY_FILENAMES.1);
    // A file that is missing or damaged is generated again. An unreadable file may be intact.
    let is_unreadable = |path: &Path| File::open(path).is_err_and(|e| e.kind() != io::ErrorKind::NotFound);
    match load(&cert_file, &key_file) {
        Err(_) if !is_unreadable(&cert_file) && !is_unreadable(&key_file) => {
            generate_self_signed(config, console, &cert_file, &key_file)?;
            load(&cert_file, &key_file)
        }
        result => result,
    }
}

fn load(cert_file: &Path, key_file: &Path) -> Result<Arc<CertifiedKey>, String> {
    let pem = |path: &Path, kind| {
        files::read_pem(path, kind).map_err(|error| format!("console: {}: {error}", path.display()))
    };
    let unusable = |path: &Path, error: &dyn std::fmt::Display| {
        format!("console: {}: invalid PEM file: {error}", path.display())
    };
    let chain = CertificateDer::pem_slice_iter(pem(cert_file, files::CERTIFICATE_LABEL)?.as_bytes())
        .collect::<Result<Vec<_>, _>>()
        .map_err(|error| unusable(cert_file, &error))?;
    let key = PrivateKeyDer::from_pem_slice(pem(key_file, files::PRIVATE_KEY_LABEL)?.as_bytes())
        .map_err(|error| unusable(key_file, &error))?;
    CertifiedKey::from_der(chain, key, &komainu_system::tls::crypto_provider()).map(Arc::new).map_err(|error| {
        format!("console: failed to load cert_file and key_file: {error}; check that the key matches the certificate")
    })
}

/// Returns the TLS settings of a listener that presents the certificate which `certificates` selects.
pub(super) fn tls_acceptor(certificates: Arc<dyn ResolvesServerCert>) -> TlsAcceptor {
    let mut tls = ServerConfig::builder_with_provider(Arc::new(komainu_system::tls::crypto_provider()))
        .with_safe_default_protocol_versions()
        .expect("ring supports the default protocol versions")
        .with_no_client_auth()
        .with_cert_resolver(certificates);
    tls.alpn_protocols = vec![b"http/1.1".to_vec()];
    TlsAcceptor::from(Arc::new(tls))
}

/// Generates a key and a self-signed server certificate for `names`.
pub(super) fn self_signed(common_name: &str, names: Vec<String>) -> Result<CertificateAndKey, rcgen::Error> {
    let mut params = CertificateParams::new(names)?;
    params.distinguished_name.push(DnType::CommonName, common_name);
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
    Ok(CertificateAndKey { certificate: params.self_signed(&key)?.pem(), key: key.serialize_pem() })
}

/// Creates or replaces a file with the permissions `mode`.
pub(super) fn write_file(path: &Path, text: &str, mode: u32) -> io::Result<()> {
    std::fs::create_dir_all(path.parent().unwrap_or(Path::new("/")))?;
    match std::fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let mut file = OpenOptions::new().write(true).create_new(true).mode(mode).open(path)?;
    file.write_all(text.as_bytes())?;
    file.sync_all()
}

/// Generates a self-signed certificate for this machine's names and addresses.
fn generate_self_signed(
    config: &NodeConfig,
    console: &Console,
    cert_file: &Path,
    key_file: &Path,
) -> Result<(), String> {
    let mut names = vec![config.name.clone(), "localhost".to_owned()];
    let listen = console.listen.ip();
    if listen.is_unspecified() {
        names.extend(host::local_addresses().into_iter().map(|(_, address)| address.to_string()));
    } else {
        names.push(listen.to_string());
    }
    let failed = |error: rcgen::Error| {
        format!("console: failed to generate a certificate: {error}; set cert_file and key_file")
    };
    // A node name may contain characters that are invalid in a host name.
    let made = self_signed(&config.name, names.clone())
        .or_else(|_| self_signed(&config.name, names.split_off(1)))
        .map_err(failed)?;
    let write = |path: &Path, text: &str, mode| {
        write_file(path, text, mode).map_err(|error| {
            format!(
                "console: {}: failed to write: {error}; check data_dir, or set cert_file and key_file",
                path.display()
            )
        })
    };
    write(key_file, &made.key, 0o600)?;
    write(cert_file, &made.certificate, 0o644)?;
    tracing::info!(file = %cert_file.display(), "generated a self-signed certificate for the console; browsers will warn about it");
    Ok(())
}
