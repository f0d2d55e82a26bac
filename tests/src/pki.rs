//! Certificates for tests.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use rcgen::{
    BasicConstraints, Certificate, CertificateParams, CertificateRevocationListParams,
    CertificateSigningRequestParams, DnType, IsCa, Issuer, KeyIdMethod, KeyPair, RevokedCertParams,
};
use time::OffsetDateTime;

/// A certificate authority.
pub struct CertificateAuthority {
    certificate: Certificate,
    issuer: Issuer<'static, KeyPair>,
}

/// A certificate and its private key.
#[derive(Clone, Debug)]
pub struct IssuedCertificate {
    /// The certificate in PEM format.
    pub cert: String,
    /// The private key in PEM format.
    pub key: String,
}

impl CertificateAuthority {
    /// Creates a self-signed CA with the common name `name`.
    pub fn new(name: &str) -> CertificateAuthority {
        let mut params = CertificateParams::new(Vec::new()).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.distinguished_name.push(DnType::CommonName, name);
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let certificate = params.self_signed(&key).unwrap();
        CertificateAuthority { certificate, issuer: Issuer::new(params, key) }
    }

    /// Returns the CA certificate in PEM format.
    pub fn certificate_pem(&self) -> String {
        self.certificate.pem()
    }

    /// Signs a certificate signing request and returns the certificate in PEM format.
    pub fn sign(&self, request: &CertificateSigningRequestParams) -> String {
        request.signed_by(&self.issuer).unwrap().pem()
    }

    /// Issues a certificate with the common name `name` and the subject alternative name `subject`,
    /// which is an IP address or a host name.
    pub fn issue(&self, name: &str, subject: &str) -> IssuedCertificate {
        // The year 4096 is rcgen's default expiry.
        self.issue_with_expiry_year(name, subject, 4096)
    }

    /// Issues a certificate that expires at the start of `year`.
    pub fn issue_with_expiry_year(&self, name: &str, subject: &str, year: i32) -> IssuedCertificate {
        self.issue_with_validity(name, subject, None, rcgen::date_time_ymd(year, 1, 1))
    }

    /// Issues a certificate that expires `life` from now.
    pub fn issue_with_lifetime(&self, name: &str, subject: &str, life: Duration) -> IssuedCertificate {
        self.issue_with_validity(name, subject, None, OffsetDateTime::now_utc() + life)
    }

    /// Issues a certificate that became valid `age` ago and expires `left` from now.
    pub fn issue_backdated(
        &self,
        name: &str,
        subject: &str,
        age: Duration,
        left: Duration,
    ) -> IssuedCertificate {
        let now = OffsetDateTime::now_utc();
        self.issue_with_validity(name, subject, Some(now - age), now + left)
    }

    /// Returns a certificate revocation list (CRL) that revokes the certificate in the file
    /// `revoked`. The CRL's next update was due yesterday.
    pub fn revocation_list(&self, revoked: &Path) -> String {
        self.revocation_list_due_in(revoked, -1)
    }

    /// Returns such a CRL whose next update is due in `days`.
    pub fn revocation_list_due_in(&self, revoked: &Path, days: i64) -> String {
        let mut serial = Command::new("openssl");
        serial.args(["x509", "-noout", "-serial", "-in"]).arg(revoked);
        let serial = String::from_utf8(serial.output().unwrap().stdout).unwrap();
        let digits = serial.trim().strip_prefix("serial=").unwrap();
        let bytes =
            (0..digits.len()).step_by(2).map(|at| u8::from_str_radix(&digits[at..at + 2], 16).unwrap());
        let [before, next_update] =
            [-2, days].map(|days| OffsetDateTime::now_utc() + time::Duration::days(days));
        let entry = RevokedCertParams {
            serial_number: bytes.collect::<Vec<u8>>().into(),
            revocation_time: before,
            reason_code: None,
            invalidity_date: None,
        };
        let list = CertificateRevocationListParams {
            this_update: before,
            next_update,
            crl_number: 1.into(),
            issuing_distribution_point: None,
            revoked_certs: vec![entry],
            key_identifier_method: KeyIdMethod::Sha256,
        };
        list.signed_by(&self.issuer).unwrap().pem().unwrap()
    }

    fn issue_with_validity(
        &self,
        name: &str,
        subject: &str,
        begin: Option<OffsetDateTime>,
        end: OffsetDateTime,
    ) -> IssuedCertificate {
        let mut params = CertificateParams::new(vec![subject.to_owned()]).unwrap();
        params.distinguished_name.push(DnType::CommonName, name);
        params.not_before = begin.unwrap_or(params.not_before);
        params.not_after = end;
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let cert = params.signed_by(&key, &self.issuer).unwrap().pem();
        IssuedCertificate { cert, key: key.serialize_pem() }
    }
}

impl IssuedCertificate {
    /// Writes the certificate and the key to `name.pem` and `name.key` in `dir`, and returns both
    /// paths.
    pub fn write(&self, dir: &Path, name: &str) -> (PathBuf, PathBuf) {
        let (cert, key) = (dir.join(format!("{name}.pem")), dir.join(format!("{name}.key")));
        std::fs::write(&cert, &self.cert).unwrap();
        std::fs::write(&key, &self.key).unwrap();
        (cert, key)
    }
}
