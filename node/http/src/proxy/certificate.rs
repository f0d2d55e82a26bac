//! Validates, describes and encrypts the certificates of HTTP services.

use std::fmt;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use komainu_config::pem::{self, PemBlock};
use komainu_proto::diagnostics::{ChangeWarning, Warning};
use komainu_state::encryption::{ClusterKey, KeyError};
pub use komainu_state::time::unix_time_ms as now_ms;
use komainu_state::{Certificate, MAX_ENCRYPTED_CERTIFICATE_LEN, State};
use rcgen::{CertificateParams, DistinguishedName, DnType, KeyPair};
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::X509Certificate;
use x509_parser::public_key::PublicKey;

use super::certificate_expiry;
use super::chain::{self, CertificateChain};

/// Maximum stored length of an issuer's name in characters: twice the longest common name (RFC 5280
/// appendix A.1).
const MAX_ISSUER_LEN: usize = 128;

/// The OIDs of `md5WithRSAEncryption`, `sha1WithRSAEncryption`, `ecdsa-with-SHA1` and
/// `dsa-with-sha1`.
const WEAK_SIGNATURES: [&str; 4] =
    ["1.2.840.113549.1.1.4", "1.2.840.113549.1.1.5", "1.2.840.10045.4.1", "1.2.840.10040.4.3"];
/// Size in bits of the largest elliptic curve that all browsers support.
const MAX_BROWSER_EC_KEY_BITS: usize = 384;
/// Minimum size of an RSA key in bits.
const MIN_RSA_BITS: usize = 2048;

/// The prefix of the description that [`describe_key_type`] returns for an RSA key, as in `RSA
/// 2048`.
pub const RSA_KEY_DESCRIPTION_PREFIX: &str = "RSA";

/// The maximum length in bytes of a certificate chain and its private key in PEM format. After
/// encryption and Base64 encoding, the text must fit into [`MAX_ENCRYPTED_CERTIFICATE_LEN`].
const MAX_PEM_LEN: usize = MAX_ENCRYPTED_CERTIFICATE_LEN / 4 * 3 - 1024;

/// A validated certificate with its chain and key.
#[derive(Clone, PartialEq, Eq)]
pub struct ValidatedCertificateChain {
    /// The host names that the certificate covers, in lower case.
    pub hosts: Vec<String>,
    /// The expiry time in Unix milliseconds.
    pub not_after_ms: u64,
    /// The name of the issuer.
    pub issuer: String,
    /// Warnings about problems that do not make the certificate unusable.
    pub warnings: Vec<ChangeWarning>,
    /// The chain and the key as canonical PEM text.
    pub pem: String,
}

/// The debug output omits the private key.
impl fmt::Debug for ValidatedCertificateChain {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Inspected").field("hosts", &self.hosts).finish_non_exhaustive()
    }
}

/// Validates a certificate chain and its private key, both in PEM format.
///
/// # Errors
/// Returns a message for the user if the certificate cannot be used.
pub fn validate_chain_and_key(
    chain: &str,
    key: &str,
    now_ms: u64,
) -> Result<ValidatedCertificateChain, String> {
    let chain = CertificateChain::new(chain, key)?;
    let parsed = chain::parse_certificates(&chain.certificates)?;
    let own = parsed
        .first()
        .ok_or("the chain holds no certificate: use the PEM file that contains the certificate")?;
    let ms = |seconds: i64| u64::try_from(seconds).unwrap_or(0).saturating_mul(1000);
    let (begins, ends) =
        (ms(own.validity().not_before.timestamp()), ms(own.validity().not_after.timestamp()));
    if ends <= now_ms {
        return Err(format!(
            "the certificate expired on {}: use a renewed certificate",
            own.validity().not_after
        ));
    }
    let mut warnings = Vec::new();
    if begins > now_ms {
        warnings.push(ChangeWarning::UploadNotYetValid { not_before: own.validity().not_before.to_string() });
    }
    if ends < now_ms.saturating_add(certificate_expiry::warning_period_ms(begins, ends)) {
        warnings.push(ChangeWarning::UploadExpiresSoon { not_after: own.validity().not_after.to_string() });
    }
    if let Some((certificate, what)) = parsed.iter().find_map(|c| Some((c, describe_weak_cryptography(c)?))) {
        return Err(format!(
            "the certificate of \"{}\" is too weak for clients and HAProxy: {what}. Request a new \
             certificate. If it is a root certificate, remove it from the chain instead",
            certificate.subject()
        ));
    }
    if parsed.len() == 1 && own.issuer() != own.subject() {
        warnings.push(ChangeWarning::UploadChainIncomplete { issuer: own.issuer().to_string() });
    }
    let hosts = subject_alt_names(own);
    if hosts.is_empty() {
        warnings.push(ChangeWarning::UploadWithoutHosts {});
    }
    if let Ok(PublicKey::EC(key)) = own.public_key().parsed()
        && key.key_size() > MAX_BROWSER_EC_KEY_BITS
    {
        warnings.push(ChangeWarning::UploadCurveUnsupported {});
    }
    let pem = chain.to_pem();
    if pem.len() > MAX_PEM_LEN {
        let (len, most) = (pem.len() >> 10, MAX_PEM_LEN >> 10);
        return Err(format!(
            "the certificate chain and key take {len} KB, and the limit is {most} KB: remove unneeded certificates"
        ));
    }
    Ok(ValidatedCertificateChain { hosts, not_after_ms: ends, issuer: issuer_name(own), warnings, pem })
}

/// Returns the private key for a certificate in `chain`. Each item of `stored` is a decrypted certificate.
///
/// # Errors
/// Returns a message for the user if `chain` is invalid.
pub fn find_stored_key(
    chain: &str,
    mut stored: impl Iterator<Item = String>,
) -> Result<Option<String>, String> {
    let uploaded = chain::read_certificates(chain)?;
    let uploaded = chain::parse_certificates(&uploaded)?;
    Ok(stored.find_map(|text| {
        let certificates = chain::read_certificates(&text).ok()?;
        let parsed = chain::parse_certificates(&certificates).ok()?;
        let public_key = &parsed.first()?.public_key().subject_public_key;
        let is_same_key = uploaded.iter().any(|new| new.public_key().subject_public_key == *public_key);
        is_same_key.then(|| pem::filter_by_label(&text, pem::PRIVATE_KEY_LABEL))
    }))
}

/// Describes a certificate's weak signature or key, if it has one. OpenSSL rejects these at
/// security level 2 (SSL_CTX_set_security_level(3)). A single weak certificate prevents HAProxy
/// from starting.
fn describe_weak_cryptography(certificate: &X509Certificate<'_>) -> Option<&'static str> {
    let signature = certificate.signature_algorithm.algorithm.to_id_string();
    // A weak signature algorithm is harmless in a self-signed certificate, because its signature is
    // never verified.
    if certificate.issuer() != certificate.subject() && WEAK_SIGNATURES.contains(&signature.as_str()) {
        return Some("the signature uses SHA-1 or MD5");
    }
    match certificate.public_key().parsed() {
        Ok(PublicKey::RSA(key)) if key.key_size() < MIN_RSA_BITS => {
            Some("the RSA key has less than 2048 bits")
        }
        _ => None,
    }
}

/// Returns the organization and common name of the issuer, on one line.
fn issuer_name(certificate: &X509Certificate<'_>) -> String {
    let name = certificate.issuer();
    let both = [name.iter_organization().next(), name.iter_common_name().next()];
    let texts: Vec<&str> = both.iter().flatten().filter_map(|part| part.as_str().ok()).collect();
    texts.join(" ").chars().filter(|c| !c.is_control()).take(MAX_ISSUER_LEN).collect()
}

/// Returns the subject alternative names that clients match against the host (RFC 9525 §6.3).
fn subject_alt_names(certificate: &X509Certificate<'_>) -> Vec<String> {
    let Ok(Some(names)) = certificate.subject_alternative_name() else { return Vec::new() };
    let host = |name: &GeneralName<'_>| match name {
        GeneralName::DNSName(name) => Some(name.to_ascii_lowercase()),
        GeneralName::IPAddress(bytes) => match bytes.len() {
            4 => <[u8; 4]>::try_from(*bytes).ok().map(|b| std::net::IpAddr::from(b).to_string()),
            16 => <[u8; 16]>::try_from(*bytes).ok().map(|b| std::net::IpAddr::from(b).to_string()),
            _ => None,
        },
        _ => None,
    };
    names.value.general_names.iter().filter_map(host).collect()
}

/// Encrypts the chain and key for storage under `name`.
///
/// # Errors
/// Fails if the system provides no random numbers.
pub fn encrypt_certificate(
    secret: &ClusterKey,
    name: &str,
    inspected: &ValidatedCertificateChain,
) -> Result<Certificate, KeyError> {
    let sealed = STANDARD
        .encode(secret.encrypt_stored_secret(&encryption_context_label(name), inspected.pem.as_bytes())?);
    let ValidatedCertificateChain { hosts, not_after_ms, issuer, .. } = inspected.clone();
    Ok(Certificate { name: name.to_owned(), hosts, not_after_ms, issuer, stands_in: false, sealed })
}

/// Returns a copy of a stored certificate under another name, or `None` if it cannot be decrypted.
pub fn copy_certificate(secret: &ClusterKey, original: &Certificate, name: &str) -> Option<Certificate> {
    let pem = decrypt_certificate(secret, original)?;
    let sealed = secret.encrypt_stored_secret(&encryption_context_label(name), pem.as_bytes()).ok()?;
    Some(Certificate { name: name.to_owned(), sealed: STANDARD.encode(sealed), ..original.clone() })
}

/// Creates a self-signed placeholder, which is served until an ordered certificate has been issued.
///
/// # Errors
/// Fails if a host name is invalid, or if the system provides no random numbers.
pub fn create_placeholder_certificate(
    secret: &ClusterKey,
    name: &str,
    hosts: &[String],
) -> Result<Certificate, String> {
    let inspected = generate_self_signed(hosts)?;
    let sealed = encrypt_certificate(secret, name, &inspected).map_err(|error| error.to_string())?;
    Ok(Certificate { stands_in: true, issuer: String::new(), ..sealed })
}

/// Generates a self-signed certificate for `hosts`. HAProxy needs at least one certificate to
/// start.
///
/// # Errors
/// Fails for the same reasons as [`create_placeholder_certificate`].
pub fn generate_self_signed(hosts: &[String]) -> Result<ValidatedCertificateChain, String> {
    let failed = |error: rcgen::Error| format!("failed to generate a certificate for these hosts: {error}");
    let mut params = CertificateParams::new(hosts.to_vec()).map_err(failed)?;
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, "not issued yet");
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).map_err(failed)?;
    let chain = params.self_signed(&key).map_err(failed)?.pem();
    validate_chain_and_key(&chain, &key.serialize_pem(), now_ms())
}

/// Decrypts the chain and key into one PEM text. Returns `None` if they were encrypted with another
/// secret.
pub fn decrypt_certificate(secret: &ClusterKey, certificate: &Certificate) -> Option<String> {
    let sealed = STANDARD.decode(&certificate.sealed).ok()?;
    let text = String::from_utf8(
        secret.decrypt_stored_secret(&encryption_context_label(&certificate.name), &sealed)?,
    )
    .ok()?;
    // Releases up to 0.2.0 stored the text as it was uploaded, which OpenSSL may be unable to read.
    Some(pem::parse_blocks(&text).iter().map(PemBlock::to_string).collect())
}

/// Returns the key type and size of the first certificate in a PEM text, such as `ECDSA P-256` or
/// `RSA 2048`.
pub fn describe_key_type(pem: &str) -> Option<String> {
    let ders = chain::read_certificates(pem).ok()?;
    let parsed = chain::parse_certificates(&ders).ok()?;
    match parsed.first()?.public_key().parsed().ok()? {
        PublicKey::RSA(key) => Some(format!("{RSA_KEY_DESCRIPTION_PREFIX} {}", key.key_size())),
        PublicKey::EC(key) => Some(match key.key_size() {
            0..=256 => "ECDSA P-256".to_owned(),
            257..=384 => "ECDSA P-384".to_owned(),
            _ => "ECDSA P-521".to_owned(),
        }),
        _ => None,
    }
}

/// Returns whether the first certificate in a PEM text has an RSA key.
pub fn is_rsa(pem: &str) -> bool {
    describe_key_type(pem).is_some_and(|kind| kind.starts_with(RSA_KEY_DESCRIPTION_PREFIX))
}

fn encryption_context_label(name: &str) -> String {
    format!("certificate {name}")
}

/// Returns whether a certificate expires soon enough to raise a warning. The warning period depends
/// on the certificate's lifetime. If this node cannot decrypt the certificate to read the lifetime,
/// the longest warning period applies.
pub fn expires_soon(certificate: &Certificate, secret: Option<&ClusterKey>, now_ms: u64) -> bool {
    let left = certificate.not_after_ms.saturating_sub(now_ms);
    // Compare with the longest warning period first, so that only certificates close to expiry need
    // to be decrypted.
    left < certificate_expiry::MAX_WARNING_PERIOD_MS && {
        let pem = secret.and_then(|secret| decrypt_certificate(secret, certificate));
        let begins = pem.and_then(|pem| certificate_expiry::not_before_ms(&pem));
        left < begins.map_or(certificate_expiry::MAX_WARNING_PERIOD_MS, |begins| {
            certificate_expiry::warning_period_ms(begins, certificate.not_after_ms)
        })
    }
}

/// Returns a warning for each TLS service with a host that no certificate covers.
pub fn missing_certificate_warnings(state: &State) -> impl Iterator<Item = Warning> {
    let services = state.hosts_without_certificate().into_iter();
    services.map(|(service, hosts)| {
        let more = if hosts.len() > 1 { format!(" and {} more", hosts.len() - 1) } else { String::new() };
        Warning::CertificateMissing { service: service.to_string(), hosts: format!("{}{more}", hosts[0]) }
    })
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use rcgen::{BasicConstraints, IsCa, Issuer};

    use komainu_proto::diagnostics::testing::assert_raised_and_cleared;
    use komainu_proto::domain::{GroupId, ServiceId};
    use komainu_state::ServiceState;

    use super::*;

    /// Creates a CA named `authority` and a certificate for `host`. Returns the certificate, the CA
    /// certificate and the certificate's key.
    fn issue_test_certificate(authority: &str, host: &str) -> (String, String, String) {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, authority);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let own = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let ca = params.self_signed(&own).unwrap().pem();
        let issuer = Issuer::new(params, own);
        let mut params = CertificateParams::new(vec![host.to_owned()]).unwrap();
        params.distinguished_name.push(DnType::CommonName, host);
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        (params.signed_by(&key, &issuer).unwrap().pem(), ca, key.serialize_pem())
    }

    #[test]
    fn inspection_reports_each_kind_of_invalid_certificate() {
        let (own, ca, key) = issue_test_certificate("a", "*.Example.com");
        let (_, other_ca, other_key) = issue_test_certificate("b", "b.example");
        let now = now_ms();
        let good = validate_chain_and_key(&(own.clone() + &ca), &key, now).unwrap();
        assert_eq!((good.hosts, good.warnings), (vec!["*.example.com".to_owned()], vec![]));
        // The result is the same if the PEM blocks are reordered, duplicated or mixed with
        // unrelated certificates and keys.
        let mixed =
            validate_chain_and_key(&(ca.clone() + &other_ca + &own + &own), &(other_key.clone() + &key), now)
                .unwrap();
        assert_eq!(mixed.pem, good.pem);
        assert!(good.issuer.ends_with('a'), "{}", good.issuer);
        let alone = validate_chain_and_key(&own, &key, now).unwrap();
        assert!(alone.warnings[0].summary().contains("fullchain"), "{:?}", alone.warnings);
        let wrong = |chain: &str, key: &str, now, text: &str| {
            let error = validate_chain_and_key(chain, key, now).unwrap_err();
            assert!(error.contains(text), "{error}");
        };
        wrong(&own, &other_key, now, "another certificate");
        wrong(&(own.clone() + &other_ca), &key, now, "was issued by");
        wrong(&own, &key, u64::MAX, "expired on");
        wrong("", &key, now, "holds no certificate");
        wrong(&own, "nonsense", now, "failed to read the key");
    }

    /// A certificate that a CA signed with `openssl req -x509 -sha1`.
    const SHA1_CERTIFICATE: &str = "-----BEGIN CERTIFICATE-----
MIIBbzCCARegAwIBAgIUH26tdRSwOHLkDLz+YLdDELGKhkgwCQYHKoZIzj0EATAR
MQ8wDQYDVQQDDAZvbGQgY2EwHhcNMjYxMjIyMDkxMjU5WhcNMjcwMjEwMDkxMjU5
WjAMMQowCAYDVQQDDAFhMFkwEwYHKoZIzj0CAQYIKoZIzj0DAQcDQgAE8W5uLo/X
NWozFbAjaJ/xqMfogL4gvz9O0VsNgI9nMu5VNe4ksN8uS5TMpqqu2HnBvrlsP8tw
vCpzkWBZrIs6pqNTMFEwHQYDVR0OBBYEFOhd6OrrwYjFaOE8vHI8Vd7JuDrpMB8G
A1UdIwQYMBaAFOc5QSi64usTsjFar7XdWvqUHIJWMA8GA1UdEwEB/wQFMAMBAf8w
CQYHKoZIzj0EAQNHADBEAiA/qyiUw7lwR/qmq5e/8yz7l9BTgkvEgVJ4xUUgVNTX
pAIgSCNJ6fNllmcxZlIMC30Qn1oYnggmPODuOP2xtbCTQrM=
-----END CERTIFICATE-----
";
    /// A certificate from `openssl req -x509 -newkey rsa:1024`.
    const RSA_1024_CERTIFICATE: &str = "-----BEGIN CERTIFICATE-----
MIIB9DCCAV2gAwIBAgIUVbDQjoptpL9HwX577eSNbwk2uZQwDQYJKoZIhvcNAQEL
BQAwDDEKMAgGA1UEAwwBYjAeFw0yNjEyMjIwOTEyNTlaFw0yNzAyMTAwOTEyNTla
MAwxCjAIBgNVBAMMAWIwgZ8wDQYJKoZIhvcNAQEBBQADgY0AMIGJAoGBAKTkUGvw
E4en/dGEIxNzfZneakyP/gSK2JnVurnsqV/XHFbRQ8tMjrGAMvPjC8ogRKk0wr83
d1ZfypnxFVqbukZ8A0ebokArfEk1xMVbAkacG+mRgFxRpqvFvkDJxHM+7fvjQeAZ
QrItO1IZfpf7oUseBiR/i+Hk/Dr5SoihZcgRAgMBAAGjUzBRMB0GA1UdDgQWBBRc
FRoZ/XH0loZHegIHxLRi2GWJADAfBgNVHSMEGDAWgBRcFRoZ/XH0loZHegIHxLRi
2GWJADAPBgNVHRMBAf8EBTADAQH/MA0GCSqGSIb3DQEBCwUAA4GBAJFf56sXp3T+
1RttHxgBC4fhs7/Hfm3EJVYm6e4ar5RJ8wifnkbP7kaH9DYoc3qzBrvpiPOiJBGL
gwkmFZtaq1VzLgvDFB9ZE28vQFMz51zG/PrOlogO3HAzTpeFeCYoCUjuAIcqKqF3
kDikNnDkSWQF65NnHGUJf6q1l9qpsDFv
-----END CERTIFICATE-----
";

    #[test]
    fn weak_signatures_and_keys_are_detected() {
        let (own, ca, _) = issue_test_certificate("a", "a.example");
        let all = chain::read_certificates(&(own + &ca + SHA1_CERTIFICATE + RSA_1024_CERTIFICATE)).unwrap();
        let found: Vec<_> = chain::parse_certificates(&all)
            .unwrap()
            .iter()
            .map(|c| describe_weak_cryptography(c).unwrap_or_default())
            .collect();
        assert!(
            found[..2] == ["", ""] && found[2].contains("SHA-1") && found[3].contains("RSA"),
            "{found:?}"
        );
    }

    #[test]
    fn decryption_requires_the_same_secret_and_name() {
        let (own, ca, key) = issue_test_certificate("a", "a.example");
        let secret = ClusterKey::from_bytes([7; 32]);
        let inspected = validate_chain_and_key(&(own.clone() + &ca), &key, now_ms()).unwrap();
        let sealed = encrypt_certificate(&secret, "a", &inspected).unwrap();
        let shown = format!("{sealed:?}");
        assert!(!shown.contains("PRIVATE") && !shown.contains(key.lines().nth(1).unwrap()));
        assert_eq!(decrypt_certificate(&secret, &sealed).as_ref(), Some(&inspected.pem));
        // Earlier releases encrypted the text without normalising it.
        let glued = ValidatedCertificateChain {
            pem: inspected.pem.replace("-----\n-----", "----------"),
            ..inspected.clone()
        };
        assert_ne!(glued.pem, inspected.pem);
        assert_eq!(
            decrypt_certificate(&secret, &encrypt_certificate(&secret, "a", &glued).unwrap()).as_ref(),
            Some(&inspected.pem)
        );
        assert_eq!(decrypt_certificate(&ClusterKey::from_bytes([8; 32]), &sealed), None);
        assert_eq!(decrypt_certificate(&secret, &Certificate { name: "b".to_owned(), ..sealed }), None);
        let own =
            create_placeholder_certificate(&secret, "c", &["a.example".to_owned(), "b.example".to_owned()])
                .unwrap();
        assert!(
            own.stands_in && own.hosts.len() == 2 && decrypt_certificate(&secret, &own).is_some(),
            "{own:?}"
        );
    }

    #[test]
    fn missing_or_old_certificate_is_reported_until_a_new_one_is_added() {
        let text = "[[service]]\nname = \"shop\"\ngroup = \"web\"\nvip = \"192.0.2.100\"\nport = 443\nmode = \"http\"\n\
                http = { hosts = [\"shop.example\"], tls = true }\n\
                [[group]]\nname = \"web\"\nvips = [\"192.0.2.100\"]\n";
        let config =
            komainu_config::document::parse("services.toml", text).unwrap().document.services.remove(0);
        let (id, group, backends) = (ServiceId(1), GroupId(1), Vec::new());
        let mut state = State::default();
        state.services.push(Arc::new(ServiceState {
            id,
            group,
            config,
            backends,
            transition: None,
            is_further: false,
            is_verifying: false,
            maintenance: None,
        }));
        let missing: Vec<Warning> = missing_certificate_warnings(&state).collect();
        let secret = ClusterKey::from_bytes([7; 32]);
        let added = create_placeholder_certificate(&secret, "shop", &["shop.example".to_owned()]).unwrap();
        state.certificates.push(Arc::new(added));
        assert_raised_and_cleared("certificate_missing", missing, missing_certificate_warnings(&state));
    }
}
