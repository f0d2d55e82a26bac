//! Encrypts a secret for the holder of a one-time X25519 key.

use komainu_state::encryption::ClusterKey;
use komainu_state::keyring::SECRET_LEN;
use ring::agreement::{EphemeralPrivateKey, UnparsedPublicKey, X25519, agree_ephemeral};
use ring::hkdf::{HKDF_SHA256, Salt};
use ring::rand::SystemRandom;

const PURPOSE: &str = "cluster secret";

/// A private key for one exchange.
pub(super) struct OneTimeKey {
    private: EphemeralPrivateKey,
    pub(super) public: Vec<u8>,
}

impl OneTimeKey {
    pub(super) fn generate() -> Result<OneTimeKey, String> {
        let failed = |_| "failed to generate a key".to_owned();
        let private = EphemeralPrivateKey::generate(&X25519, &SystemRandom::new()).map_err(failed)?;
        Ok(OneTimeKey { public: private.compute_public_key().map_err(failed)?.as_ref().to_vec(), private })
    }

    /// Decrypts the output of [`seal`].
    pub(super) fn open(self, public_key: &[u8], sealed: &[u8]) -> Option<Vec<u8>> {
        self.shared_key(public_key)?.decrypt_stored_secret(PURPOSE, sealed)
    }

    fn shared_key(self, other: &[u8]) -> Option<ClusterKey> {
        let mut both = [&self.public[..], other];
        both.sort_unstable();
        let extract = |shared: &[u8]| Salt::new(HKDF_SHA256, PURPOSE.as_bytes()).extract(shared);
        let material =
            agree_ephemeral(self.private, &UnparsedPublicKey::new(&X25519, other), extract).ok()?;
        let mut key = [0; SECRET_LEN];
        material.expand(&both, HKDF_SHA256).ok()?.fill(&mut key).ok()?;
        Some(ClusterKey::from_bytes(key))
    }
}

/// Encrypts `secret` for the holder of `public_key`. Returns the sender's public key and the ciphertext.
pub(super) fn seal(secret: &[u8], public_key: &[u8]) -> Result<(Vec<u8>, Vec<u8>), String> {
    let own = OneTimeKey::generate()?;
    let public = own.public.clone();
    let key = own.shared_key(public_key).ok_or("a node sent an invalid public key")?;
    Ok((public, key.encrypt_stored_secret(PURPOSE, secret).map_err(|error| error.to_string())?))
}
