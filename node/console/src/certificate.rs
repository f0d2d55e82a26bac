//! The console's own TLS certificate.

use std::fs::OpenOptions;
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::sync::Arc;

use komainu_config::node::Console;
use komainu_config::{NodeConfig, files};
use komainu_system::host;
use rcgen::{CertificateParams, DnType, ExtendedKeyUsagePurpose, KeyPair};
use rustls::ServerConfig;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

/// The file names of the self-signed certificate and its key in `data_dir`. The files are kept
/// across restarts, so that browsers keep trusting the certificate.
const SELF_SIGNED_CERT_KEY_FILENAMES: (&str, &str) = ("console.crt", "console.key");

/// Returns the TLS configuration with the certificate from the node file, or with a self-signed
/// certificate if the node file names none.
///
/// # Errors
/// Returns a message for the user if a file cannot be read or written, or if the key does not match
/// the certificate.
pub(super) fn tls_server_config(config: &NodeConfig, console: &Console) -> Result<ServerConfig, String> {
    let own = (
        config.data_dir.join(SELF_SIGNED_CERT_KEY_FILENAMES.0),
        config.data_dir.join(SELF_SIGNED_CERT_KEY_FILENAMES.1),
    );
    let (cert_file, key_file) = match &console.certificate_files {
        Some(files) => files,
        None => {
            if !own.0.exists() || !own.1.exists() {
                generate_self_signed(config, console, &own.0, &own.1)?;
            }
            &own
        }
    };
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
    let mut tls = ServerConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()))
        .with_safe_default_protocol_versions()
        .expect("ring supports the default protocol versions")
        .with_no_client_auth()
        .with_single_cert(chain, key)
        .map_err(|error| {
            format!("console: failed to load cert_file and key_file: {error}; check that the key matches the certificate")
        })?;
    tls.alpn_protocols = vec![b"http/1.1".to_vec()];
    Ok(tls)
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
    let params =
        CertificateParams::new(names.clone()).or_else(|_| CertificateParams::new(names.split_off(1)));
    let mut params = params.map_err(failed)?;
    params.distinguished_name.push(DnType::CommonName, config.name.as_str());
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    let key = KeyPair::generate().map_err(failed)?;
    let made = params.self_signed(&key).map_err(failed)?;
    let write = |path: &Path, text: &str, mode| {
        let written = (|| {
            std::fs::create_dir_all(path.parent().unwrap_or(Path::new("/")))?;
            // An interrupted start may have left one of the two files behind.
            match std::fs::remove_file(path) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                _ => {}
            }
            let mut file = OpenOptions::new().write(true).create_new(true).mode(mode).open(path)?;
            file.write_all(text.as_bytes())?;
            file.sync_all()
        })();
        written.map_err(|error| {
            format!(
                "console: {}: failed to write: {error}; check data_dir, or set cert_file and key_file",
                path.display()
            )
        })
    };
    write(key_file, &key.serialize_pem(), 0o600)?;
    write(cert_file, &made.pem(), 0o644)?;
    tracing::info!(file = %cert_file.display(), "generated a self-signed certificate for the console; browsers will warn about it");
    Ok(())
}
