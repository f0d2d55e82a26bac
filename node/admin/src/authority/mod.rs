//! The certificate authority (CA) for remote administration, which `komainu certificate` and
//! `komainu setup` create.
//!
//! The CA and node certificates never expire, because only the cluster's own clients trust them.
//! Client certificates expire and can be revoked. A node certificate is valid for server
//! authentication only, so a stolen one grants no admin access.

pub mod expiry;
pub mod replacement;

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use komainu_config::files::{CERTIFICATE_LABEL, PRIVATE_KEY_LABEL, read_pem};
use komainu_proto::domain::UserRole;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, PublicKeyData,
};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use x509_parser::prelude::{FromDer, GeneralName, X509Certificate};

use crate::identity::{CertificateRole, MANAGER_ROLE, ROLE_OU_PREFIX, common_name};

/// The common name of every CA that Komainu creates.
const CA_COMMON_NAME: &str = "komainu authority";
/// The file names of the CA's certificate and private key.
pub const CA_FILE_NAMES: (&str, &str) = ("ca.crt", "ca.key");
/// The maximum length of a common name (RFC 5280 appendix A.1, ub-common-name).
const MAX_NAME_LEN: usize = 64;
/// The default lifetime of a client certificate, in days.
pub const DEFAULT_CLIENT_CERT_DAYS: u16 = 730;

/// Whether a certificate identifies a node or a client of the admin API.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CertificatePurpose {
    /// The server certificate of a node's admin API.
    Node,
    /// The client certificate of a user with this role.
    Client(UserRole),
    /// The client certificate of the manager of VIP groups.
    Manager,
}

impl From<CertificateRole> for CertificatePurpose {
    fn from(role: CertificateRole) -> Self {
        match role {
            CertificateRole::User(role) => CertificatePurpose::Client(role),
            CertificateRole::Manager => CertificatePurpose::Manager,
        }
    }
}

/// A certificate and its private key, both in PEM format.
#[derive(Clone, PartialEq, Eq)]
pub struct CertificateAndKey {
    /// The certificate in PEM format.
    pub certificate: String,
    /// The private key in PEM format.
    pub key: String,
}

impl std::fmt::Debug for CertificateAndKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Pair").finish_non_exhaustive()
    }
}

/// A CA that can issue certificates.
#[derive(Debug)]
pub struct CertificateAuthority {
    issuer: Issuer<'static, KeyPair>,
    /// The CA's own certificate and private key.
    pub certificate_and_key: CertificateAndKey,
}

impl CertificateAuthority {
    /// Generates a new CA.
    ///
    /// # Errors
    /// Fails if the system provides no random numbers.
    pub fn generate() -> Result<Self, String> {
        let params = ca_params();
        let own =
            KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).map_err(certificate_generation_error)?;
        let certificate = params.self_signed(&own).map_err(certificate_generation_error)?.pem();
        let pair = CertificateAndKey { certificate, key: own.serialize_pem() };
        Ok(CertificateAuthority { issuer: Issuer::new(params, own), certificate_and_key: pair })
    }

    /// Loads the CA from `dir`, or returns `None` if the directory contains no CA.
    ///
    /// # Errors
    /// Fails if one of the two files is missing or invalid, or if another tool created the CA.
    pub fn load(dir: &Path) -> Result<Option<Self>, String> {
        let (certificate, key) = (dir.join(CA_FILE_NAMES.0), dir.join(CA_FILE_NAMES.1));
        let missing = |missing: &PathBuf, there: &PathBuf| {
            let (missing, there) = (missing.display(), there.display());
            format!(
                "{missing}: is missing, but {there} exists; restore the missing CA file, or use another directory"
            )
        };
        match (certificate.exists(), key.exists()) {
            (false, false) => return Ok(None),
            (true, true) => {}
            (true, false) => return Err(missing(&key, &certificate)),
            (false, true) => return Err(missing(&certificate, &key)),
        }
        let read = |path: &Path, kind| read_pem(path, kind).map_err(|e| format!("{}: {e}", path.display()));
        let pair = CertificateAndKey {
            certificate: read(&certificate, CERTIFICATE_LABEL)?,
            key: read(&key, PRIVATE_KEY_LABEL)?,
        };
        CertificateAuthority::from_certificate_and_key(pair)
            .map(Some)
            .map_err(|error| format!("{}: {error}", dir.display()))
    }

    /// Loads a CA from its certificate and private key. For example, a joining node receives both
    /// from the cluster.
    ///
    /// # Errors
    /// Fails if the key is invalid or another tool created the CA.
    pub fn from_certificate_and_key(pair: CertificateAndKey) -> Result<Self, String> {
        let der = CertificateDer::from_pem_slice(pair.certificate.as_bytes()).ok();
        if der.and_then(|der| common_name(&der)).as_deref() != Some(CA_COMMON_NAME) {
            return Err(
                "the CA was not created by Komainu; issue certificates with that CA's own tool, or use another directory"
                    .to_owned(),
            );
        }
        let own = KeyPair::from_pem(&pair.key).map_err(|error| format!("invalid CA key: {error}"))?;
        Ok(CertificateAuthority { issuer: Issuer::new(ca_params(), own), certificate_and_key: pair })
    }

    /// Issues a certificate for `name` with the default lifetime. The certificate is valid for the
    /// IP addresses and host names in `addresses`.
    ///
    /// # Errors
    /// Fails if an address is not valid in a certificate.
    pub fn issue(
        &self,
        purpose: CertificatePurpose,
        name: &str,
        addresses: &[String],
    ) -> Result<CertificateAndKey, String> {
        let days = (purpose != CertificatePurpose::Node).then_some(DEFAULT_CLIENT_CERT_DAYS);
        self.issue_with_lifetime(purpose, name, addresses, days)
    }

    /// Issues the certificate of the node `name`, which listens on `addresses`.
    ///
    /// # Errors
    /// Fails if the name is not valid in a certificate.
    pub fn issue_for_node(&self, name: &str, addresses: &[IpAddr]) -> Result<CertificateAndKey, String> {
        let names: Vec<String> = addresses.iter().map(ToString::to_string).chain([name.to_owned()]).collect();
        self.issue(CertificatePurpose::Node, &format!("node-{name}"), &names)
    }

    /// Issues a successor of the node certificate `old`, in which each of the `replacements` turns
    /// one name or address into another. Returns `None` if `old` comes from another issuer.
    pub fn reissue_for_node(
        &self,
        old: &str,
        name: &str,
        replacements: &[(String, String)],
    ) -> Option<Result<CertificateAndKey, String>> {
        let der = CertificateDer::from_pem_slice(old.as_bytes()).ok()?;
        let names = names_in_own_certificate(&X509Certificate::from_der(&der).ok()?.1)?.into_iter();
        let replace = |name: String| {
            replacements.iter().find(|(old, _)| *old == name).map_or(name, |(_, new)| new.clone())
        };
        Some(self.issue(
            CertificatePurpose::Node,
            &format!("node-{name}"),
            &names.map(replace).collect::<Vec<_>>(),
        ))
    }

    /// Issues a certificate that expires after `days`, or never if `days` is `None`.
    ///
    /// # Errors
    /// Fails if an address is not valid in a certificate.
    pub fn issue_with_lifetime(
        &self,
        purpose: CertificatePurpose,
        name: &str,
        addresses: &[String],
        days: Option<u16>,
    ) -> Result<CertificateAndKey, String> {
        let own =
            KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).map_err(certificate_generation_error)?;
        let certificate = self.sign(purpose, name, addresses, days, &own)?;
        Ok(CertificateAndKey { certificate, key: own.serialize_pem() })
    }

    fn sign(
        &self,
        purpose: CertificatePurpose,
        name: &str,
        addresses: &[String],
        days: Option<u16>,
        key: &impl PublicKeyData,
    ) -> Result<String, String> {
        let mut params = CertificateParams::new(addresses).map_err(|error| {
            format!(
                "{}: invalid address for a certificate: {error}; expected IP addresses or host names",
                addresses.join(" ")
            )
        })?;
        params.distinguished_name.push(DnType::CommonName, name);
        // A certificate for the `admin` role has no organizational unit. Every release grants full
        // access to such a certificate.
        let role = match purpose {
            CertificatePurpose::Node | CertificatePurpose::Client(UserRole::Admin) => None,
            CertificatePurpose::Client(role) => Some(role.as_str()),
            CertificatePurpose::Manager => Some(MANAGER_ROLE),
        };
        if let Some(role) = role {
            params.distinguished_name.push(DnType::OrganizationalUnitName, format!("{ROLE_OU_PREFIX}{role}"));
        }
        if let Some(days) = days {
            let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
            params.not_after =
                rcgen::date_time_ymd(1970, 1, 1) + Duration::from_secs(now + u64::from(days) * 86_400);
        }
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![match purpose {
            CertificatePurpose::Node => ExtendedKeyUsagePurpose::ServerAuth,
            CertificatePurpose::Client(_) | CertificatePurpose::Manager => {
                ExtendedKeyUsagePurpose::ClientAuth
            }
        }];
        Ok(params.signed_by(key, &self.issuer).map_err(certificate_generation_error)?.pem())
    }
}

/// Returns the host names and addresses in a certificate, if a CA of Komainu has issued it.
fn names_in_own_certificate(certificate: &X509Certificate<'_>) -> Option<Vec<String>> {
    let is_own = certificate.issuer().to_string().ends_with(CA_COMMON_NAME);
    let alternatives = certificate.subject_alternative_name().ok()?.filter(|_| is_own)?;
    let names = alternatives.value.general_names.iter().filter_map(|name| match *name {
        GeneralName::DNSName(name) => Some(name.to_owned()),
        GeneralName::IPAddress(bytes) => {
            let v4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
            v4.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from)).ok().map(|ip| ip.to_string())
        }
        _ => None,
    });
    Some(names.collect())
}

/// Checks that `name` is valid both as a common name and as a file name.
///
/// # Errors
/// Returns a message that lists the allowed characters.
pub fn check_name(name: &str) -> Result<(), String> {
    let is_valid = (1..=MAX_NAME_LEN).contains(&name.len())
        && name.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.' | '@'))
        && !name.starts_with(['.', '-'])
        && name != "ca";
    if is_valid {
        return Ok(());
    }
    Err(format!(
        "{name:?}: invalid certificate name; use 1 to {MAX_NAME_LEN} letters, digits, '-', '_', '.' or '@' (\"ca\" is reserved for the CA)"
    ))
}

fn ca_params() -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, CA_COMMON_NAME);
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params
}

fn certificate_generation_error(error: rcgen::Error) -> String {
    format!("failed to generate the certificate: {error}")
}
