//! Selects the cryptography of the daemon's own TLS connections. HAProxy serves the websites with OpenSSL.

use rustls::crypto::CryptoProvider;

/// Returns the provider that uses ring.
#[expect(deprecated, reason = "the alternative, aws-lc-rs, would add a large C library to every build")]
pub fn crypto_provider() -> CryptoProvider {
    rustls::crypto::ring::default_provider()
}
