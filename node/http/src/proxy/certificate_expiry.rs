//! Decides when to warn that a certificate expires. Lifetimes range from one day to a year, so the
//! warning period depends on the lifetime.

use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use x509_parser::prelude::{FromDer, X509Certificate};

/// The maximum time in ms between the first expiry warning and the expiry of a certificate: 30
/// days.
pub const MAX_WARNING_PERIOD_MS: u64 = 30 * 86_400_000;

/// Returns how many ms before a certificate's expiry the warning starts: a quarter of its lifetime,
/// up to [`MAX_WARNING_PERIOD_MS`].
pub fn warning_period_ms(begins_ms: u64, ends_ms: u64) -> u64 {
    (ends_ms.saturating_sub(begins_ms) / 4).min(MAX_WARNING_PERIOD_MS)
}

/// Returns the start of validity of the first certificate in a PEM text, in Unix milliseconds.
pub fn not_before_ms(pem: &str) -> Option<u64> {
    let der = CertificateDer::from_pem_slice(pem.as_bytes()).ok()?;
    let (_, certificate) = X509Certificate::from_der(&der).ok()?;
    u64::try_from(certificate.validity().not_before.timestamp()).ok()?.checked_mul(1000)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warning_period_is_a_quarter_of_the_lifetime_up_to_30_days() {
        const HOUR_MS: u64 = 3_600_000;
        for (days, before) in
            [(1, 6 * HOUR_MS), (45, 270 * HOUR_MS), (90, 540 * HOUR_MS), (398, MAX_WARNING_PERIOD_MS)]
        {
            assert_eq!(warning_period_ms(1000, 1000 + days * 24 * HOUR_MS), before, "{days} days");
        }
    }
}
