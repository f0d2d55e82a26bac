//! The certificate that every balancer presents on the management addresses.
//!
//! A browser remembers an accepted warning for one certificate only, so different certificates
//! would interrupt an open page at a failover. The first node that needs a certificate generates
//! it, the other nodes adopt it, and each keeps it in its `data_dir`.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use komainu_admin::authority::{CA_FILE_NAMES, CertificateAuthority, CertificatePurpose};
use komainu_admin::shared_console::SharedConsole;
use komainu_config::NodeConfig;
use komainu_proto::cluster::ConsoleCertificate;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::server::{ClientHello, ParsedCertificate, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use tokio_rustls::TlsAcceptor;

use super::MAX_ADDRESSES;
use crate::certificate::{self, OwnCertificate};

/// The file in `data_dir`. Its first line has the generation and the addresses, and PEM follows.
const FILE_NAME: &str = "console-shared.pem";
const COMMON_NAME: &str = "Komainu console";

/// Generates, stores and loads the shared certificate.
pub(super) struct SharedCertificate<'s> {
    shared: &'s SharedConsole,
    file: PathBuf,
    /// The certificate that this node presents and has stored.
    adopted: Option<ConsoleCertificate>,
    /// The certificate that the node file names.
    configured: Option<Arc<OwnCertificate>>,
    /// The directory of that certificate, in which `komainu setup` also stores the cluster's CA.
    ca_dir: Option<PathBuf>,
    /// When the certificate was issued. A newer CA file means that the CA has been replaced.
    issued_at: Option<SystemTime>,
}

impl<'s> SharedCertificate<'s> {
    /// Loads the stored certificate, if there is one, into `shared`.
    pub(super) fn load(config: &NodeConfig, shared: &'s SharedConsole, own: Arc<OwnCertificate>) -> Self {
        let file = config.data_dir.join(FILE_NAME);
        let files = config.console.as_ref().and_then(|console| console.certificate_files.as_ref());
        let ca_dir = files.and_then(|(certificate, _)| certificate.parent()).map(Path::to_owned);
        let ca_modified_at = ca_modification_time(ca_dir.as_deref());
        let issued_at = certificate::modification_time(&file).or(ca_modified_at);
        let adopted = read_file(&file);
        if let Some(stored) = &adopted {
            shared.offer_certificate(stored.clone());
        }
        SharedCertificate { shared, file, adopted, configured: files.map(|_| own), ca_dir, issued_at }
    }

    /// Returns whether another node has sent a newer certificate.
    pub(super) fn is_replaced(&self) -> bool {
        self.shared.certificate() != self.adopted
    }

    /// Generates a certificate unless the current one is valid for all of `addresses`. Returns
    /// whether it did.
    pub(super) fn generate_unless_valid_for(&mut self, addresses: &BTreeSet<IpAddr>) -> bool {
        let current = self.shared.certificate().unwrap_or_default();
        let mut names: Vec<String> = addresses.iter().map(IpAddr::to_string).collect();
        let is_valid = names.iter().all(|name| current.addresses.contains(name));
        let ca_modified_at = ca_modification_time(self.ca_dir.as_deref());
        if names.is_empty() || (is_valid && ca_modified_at <= self.issued_at) {
            return false;
        }
        self.issued_at = self.issued_at.max(ca_modified_at);
        // Keep the other addresses. Otherwise, nodes whose consoles have different ports would keep
        // replacing each other's certificates.
        let others: Vec<String> = current.addresses.into_iter().filter(|a| !names.contains(a)).collect();
        names.extend(others.into_iter().take(MAX_ADDRESSES));
        let ca = self.ca_dir.as_ref().and_then(|dir| CertificateAuthority::load(dir).ok().flatten());
        let generated = match ca {
            Some(ca) => ca.issue(CertificatePurpose::Node, COMMON_NAME, &names),
            None => certificate::self_signed(COMMON_NAME, names.clone()).map_err(|error| error.to_string()),
        };
        match &generated {
            Ok(pair) => self.shared.offer_certificate(ConsoleCertificate {
                generation: current.generation.saturating_add(1),
                addresses: names,
                pem: format!("{}{}", pair.certificate, pair.key),
            }),
            Err(error) => tracing::warn!("console: no certificate for the management address: {error}"),
        }
        generated.is_ok()
    }

    /// Stores the newest certificate, and returns the TLS settings for `addresses`. `named` has the PEM
    /// text of the certificate for each `console_host`.
    pub(super) fn adopt_newest(
        &mut self,
        addresses: &BTreeSet<IpAddr>,
        named: &BTreeMap<String, String>,
    ) -> Option<TlsAcceptor> {
        let newest = self.shared.certificate()?;
        if self.adopted.as_ref() != Some(&newest) {
            let text = format!("{} {}\n{}", newest.generation, newest.addresses.join(" "), newest.pem);
            if let Err(error) = certificate::write_file(&self.file, &text, 0o600) {
                tracing::warn!("console: failed to write {}: {error}", self.file.display());
            }
        }
        let shared = parse_pem(&self.adopted.insert(newest).pem)?;
        let (configured, addresses) = (self.configured.as_ref().map(|own| own.current()), addresses.clone());
        let named = named.iter().filter_map(|(host, pem)| Some((host.clone(), parse_pem(pem)?))).collect();
        Some(certificate::tls_acceptor(Arc::new(CertificateChoice { named, configured, shared, addresses })))
    }
}

fn ca_modification_time(dir: Option<&Path>) -> Option<SystemTime> {
    certificate::modification_time(&dir?.join(CA_FILE_NAMES.0))
}

/// Presents the cluster's certificate for a `console_host`. For another name, it presents the certificate
/// from the node file if that is valid for the name, and otherwise the shared certificate.
#[derive(Debug)]
struct CertificateChoice {
    named: BTreeMap<String, Arc<CertifiedKey>>,
    configured: Option<Arc<CertifiedKey>>,
    shared: Arc<CertifiedKey>,
    addresses: BTreeSet<IpAddr>,
}

impl ResolvesServerCert for CertificateChoice {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        if let Some(named) = hello.server_name().and_then(|name| self.named.get(&name.to_ascii_lowercase())) {
            return Some(named.clone());
        }
        // A browser sends no server name if the URL has an IP address.
        let fits = |certificate: &&Arc<CertifiedKey>| match hello.server_name().map(ServerName::try_from) {
            Some(Ok(name)) => is_valid_for(certificate, &name),
            _ => self.addresses.iter().all(|ip| is_valid_for(certificate, &ServerName::from(*ip))),
        };
        Some(self.configured.as_ref().filter(fits).unwrap_or(&self.shared).clone())
    }
}

fn is_valid_for(certificate: &CertifiedKey, name: &ServerName<'_>) -> bool {
    let parsed = certificate.end_entity_cert().and_then(ParsedCertificate::try_from);
    parsed.is_ok_and(|parsed| rustls::client::verify_server_name(&parsed, name).is_ok())
}

fn parse_pem(pem: &str) -> Option<Arc<CertifiedKey>> {
    let chain = CertificateDer::pem_slice_iter(pem.as_bytes()).collect::<Result<_, _>>().ok()?;
    let key = PrivateKeyDer::from_pem_slice(pem.as_bytes()).ok()?;
    CertifiedKey::from_der(chain, key, &komainu_system::tls::crypto_provider()).ok().map(Arc::new)
}

/// Reads the stored certificate. A damaged file counts as missing, so that it is replaced.
fn read_file(path: &Path) -> Option<ConsoleCertificate> {
    let text = fs::read_to_string(path).ok()?;
    let (first_line, pem) = text.split_once('\n').filter(|(_, pem)| parse_pem(pem).is_some())?;
    let mut words = first_line.split(' ');
    let generation = words.next()?.parse().ok()?;
    Some(ConsoleCertificate {
        generation,
        addresses: words.map(str::to_owned).collect(),
        pem: pem.to_owned(),
    })
}
