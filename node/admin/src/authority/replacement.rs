//! Replaces the CA in a node's files, for `komainu secret rotate --replace-ca`.
//!
//! A node keeps its private keys and only gets new certificates for them. The daemon can therefore start
//! after any one of the writes, and an interrupted replacement can be repeated. Certificates of other
//! CAs stay as they are.

use std::fs;
use std::path::{Path, PathBuf};

use komainu_config::NodeConfig;
use komainu_config::files::{CERTIFICATE_LABEL, read_pem};
use komainu_proto::cluster::{CaFiles, NewCa};
use komainu_state::atomic_file::replace_file;
use rcgen::{PKCS_ECDSA_P256_SHA256, PublicKeyData, SignatureAlgorithm};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use x509_parser::prelude::{FromDer, X509Certificate};

use super::{
    CA_COMMON_NAME, CA_FILE_NAMES, CertificateAuthority, CertificatePurpose, names_in_own_certificate,
};
use crate::identity::common_name;

const END_OF_CERTIFICATE: &str = "-----END CERTIFICATE-----";

/// The files of one node that may depend on the CA.
#[derive(Clone, Debug, Default)]
pub struct AuthorityPaths {
    /// The `client_ca_file`, if the node has remote administration.
    trusted: Option<PathBuf>,
    /// The certificates of the admin API and the console.
    certificates: Vec<PathBuf>,
}

impl AuthorityPaths {
    pub fn of_node(config: &NodeConfig) -> Self {
        let console =
            config.console.iter().flat_map(|console| &console.certificate_files).map(|(file, _)| file);
        let mut certificates: Vec<PathBuf> =
            config.admin.iter().map(|a| &a.cert_file).chain(console).cloned().collect();
        certificates.dedup();
        AuthorityPaths {
            trusted: config.admin.as_ref().map(|admin| admin.client_ca_file.clone()),
            certificates,
        }
    }

    /// Describes the files for the node that issues the new certificates.
    pub fn describe(&self) -> CaFiles {
        let trusted = self.trusted.as_deref().and_then(read_certificates).unwrap_or_default();
        CaFiles {
            trusts_ca: blocks(&trusted).any(is_own_ca),
            has_key: self.beside_trusted(CA_FILE_NAMES.1).is_some_and(|key| key.exists()),
            certificates: self.own_certificates().map(|(_, text)| text).collect(),
        }
    }

    /// Writes the new CA and the node's new certificates. Does nothing on a node with another CA.
    ///
    /// # Errors
    /// Returns which file could not be written.
    pub fn install(&self, new: &NewCa) -> Result<(), String> {
        let Some(trusted) = self.trusted.as_ref().filter(|_| self.describe().trusts_ca) else {
            return Ok(());
        };
        let key = self.beside_trusted(CA_FILE_NAMES.1).filter(|_| !new.key.is_empty());
        key.iter().try_for_each(|path| write(path, &new.key, 0o600))?;
        // `client_ca_file` may be a bundle beside `ca.crt`.
        for path in
            self.beside_trusted(CA_FILE_NAMES.0).iter().filter(|path| *path != trusted).chain([trusted])
        {
            if let Some(old) = read_certificates(path).filter(|old| blocks(old).any(is_own_ca)) {
                let others: String = blocks(&old).filter(|block| !is_own_ca(block)).collect();
                write(path, &format!("{}{}\n", new.certificate, others.trim()), 0o644)?;
            }
        }
        let mut certificates = self.own_certificates().zip(&new.node_certificates);
        certificates.try_for_each(|((path, _), text)| write(path, text, 0o644))
    }

    fn beside_trusted(&self, name: &str) -> Option<PathBuf> {
        self.trusted.as_ref().map(|file| file.with_file_name(name))
    }

    /// Returns the files that hold nothing but a certificate from Komainu's CA.
    fn own_certificates(&self) -> impl Iterator<Item = (&PathBuf, String)> {
        let texts = self.certificates.iter().filter_map(|path| Some((path, read_certificates(path)?)));
        texts.filter(|(_, text)| !text.contains("PRIVATE KEY") && NodeCertificate::parse(text).is_some())
    }
}

impl CertificateAuthority {
    /// Returns what replaces the `files` of a node. Only a node that has the old key gets the new one.
    ///
    /// # Errors
    /// A certificate cannot be issued.
    pub fn replacement_for(&self, files: &CaFiles) -> Result<NewCa, String> {
        let reissue = |old: &String| {
            let old = NodeCertificate::parse(old).ok_or("a node sent an invalid certificate")?;
            self.sign(CertificatePurpose::Node, &old.name, &old.addresses, None, &old)
        };
        Ok(NewCa {
            certificate: self.certificate_and_key.certificate.clone(),
            key: if files.has_key { self.certificate_and_key.key.clone() } else { String::new() },
            node_certificates: files.certificates.iter().map(reissue).collect::<Result<_, _>>()?,
        })
    }
}

/// The contents of a node's certificate from Komainu's CA.
struct NodeCertificate {
    name: String,
    addresses: Vec<String>,
    public_key: Vec<u8>,
}

impl NodeCertificate {
    fn parse(pem: &str) -> Option<NodeCertificate> {
        let der = CertificateDer::from_pem_slice(pem.as_bytes()).ok()?;
        let (_, certificate) = X509Certificate::from_der(&der).ok()?;
        let public_key = certificate.public_key().subject_public_key.data.to_vec();
        let parsed = NodeCertificate {
            name: common_name(&der)?,
            addresses: names_in_own_certificate(&certificate)?,
            public_key,
        };
        (parsed.subject_public_key_info() == certificate.public_key().raw).then_some(parsed)
    }
}

impl PublicKeyData for NodeCertificate {
    fn der_bytes(&self) -> &[u8] {
        &self.public_key
    }

    /// Komainu generates only keys of this type.
    fn algorithm(&self) -> &'static SignatureAlgorithm {
        &PKCS_ECDSA_P256_SHA256
    }
}

fn read_certificates(path: &Path) -> Option<String> {
    read_pem(path, CERTIFICATE_LABEL).ok()
}

/// Splits a PEM file after each certificate.
fn blocks(text: &str) -> impl Iterator<Item = &str> {
    text.split_inclusive(END_OF_CERTIFICATE)
}

fn is_own_ca(pem: &str) -> bool {
    let der = CertificateDer::from_pem_slice(pem.as_bytes()).ok();
    der.and_then(|der| common_name(&der)).as_deref() == Some(CA_COMMON_NAME)
}

/// Replaces a file. An existing file keeps its permissions instead of `mode`.
fn write(path: &Path, text: &str, mode: u32) -> Result<(), String> {
    use std::os::unix::fs::PermissionsExt;
    let mode = fs::metadata(path).map_or(mode, |old| old.permissions().mode() & 0o777);
    replace_file(path, text.as_bytes(), mode).map_err(|error| {
        format!(
            "failed to write {}: {error}; the daemon must be able to write to that directory",
            path.display()
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replacement_keeps_the_nodes_key_and_other_cas_and_gives_a_witness_no_key() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        let (old, new) =
            (CertificateAuthority::generate().unwrap(), CertificateAuthority::generate().unwrap());
        let company = rcgen::generate_simple_self_signed(["company".to_owned()]).unwrap().cert.pem();
        let node = old.issue_for_node("wit", &[[192, 0, 2, 3].into()]).unwrap();
        fs::write(path("ca.crt"), format!("{company}{}", old.certificate_and_key.certificate)).unwrap();
        fs::write(path("node.crt"), &node.certificate).unwrap();
        fs::write(path("console.crt"), &company).unwrap();
        let paths = AuthorityPaths {
            trusted: Some(path("ca.crt")),
            certificates: vec![path("console.crt"), path("node.crt")],
        };

        paths.install(&new.replacement_for(&paths.describe()).unwrap()).unwrap();
        let read = |name: &str| fs::read_to_string(path(name)).unwrap();
        assert_eq!(read("ca.crt"), format!("{}{company}", new.certificate_and_key.certificate));
        assert!(
            read("console.crt") == company
                && read("node.crt") != node.certificate
                && !path("ca.key").exists()
        );
        let [before, after] =
            [node.certificate, read("node.crt")].map(|pem| NodeCertificate::parse(&pem).unwrap());
        assert_eq!(
            (before.name, before.addresses, before.public_key),
            (after.name, after.addresses, after.public_key)
        );
    }
}
