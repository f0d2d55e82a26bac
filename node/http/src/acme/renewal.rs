//! Chooses when to renew a certificate: at the time that the CA suggests (ARI, RFC 9773), or else
//! after two thirds of its lifetime.

use std::ops::RangeInclusive;

use instant_acme::{Account, CertificateIdentifier};
use rand::RngExt as _;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;

/// Returns the default renewal time of a certificate that is issued at `now_ms`.
pub fn default_renewal_time_ms(now_ms: u64, ends_ms: u64) -> u64 {
    now_ms.saturating_add(ends_ms.saturating_sub(now_ms) / 3 * 2)
}

/// Picks a random time in the CA's suggested window.
///
/// The result lies between 25 % and 90 % of the certificate's lifetime, so that a CA that always
/// suggests "now" cannot cause an endless series of orders.
pub fn pick_renewal_time_ms(now_ms: u64, ends_ms: u64, window: RangeInclusive<u64>) -> u64 {
    let life = ends_ms.saturating_sub(now_ms);
    let (first, last) = (now_ms + life / 4, now_ms + life / 10 * 9);
    rand::rng().random_range(window).clamp(first, last)
}

/// Returns the ARI identifier of the first certificate in `pem`, or `None` if the certificate has
/// no authority key identifier.
pub fn ari_identifier(pem: &str) -> Option<CertificateIdentifier<'static>> {
    let own = CertificateDer::from_pem_slice(pem.as_bytes()).ok()?;
    CertificateIdentifier::try_from(&own).ok().map(CertificateIdentifier::into_owned)
}

/// Returns the renewal window that the CA suggests, in ms since the Unix epoch, if there is one.
pub async fn fetch_renewal_window(
    account: &Account,
    certificate: &CertificateIdentifier<'_>,
) -> Option<RangeInclusive<u64>> {
    let (info, _) = account.renewal_info(certificate).await.ok()?;
    let ms = |seconds: i64| u64::try_from(seconds).unwrap_or(0).saturating_mul(1000);
    let window = info.suggested_window;
    let (start, end) = (ms(window.start.unix_timestamp()), ms(window.end.unix_timestamp()));
    (start <= end).then_some(start..=end)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn renewal_time_is_clamped_to_the_certificate_lifetime() {
        assert_eq!(default_renewal_time_ms(1000, 91_000), 61_000);
        assert_eq!(pick_renewal_time_ms(1000, 101_000, 0..=0), 26_000);
        assert_eq!(pick_renewal_time_ms(1000, 101_000, u64::MAX..=u64::MAX), 91_000);
        assert!((50_000..=60_000).contains(&pick_renewal_time_ms(1000, 101_000, 50_000..=60_000)));
    }
}
