//! The password exchanges of `mysql_native_password` (MariaDB's default) and
//! `caching_sha2_password` (MySQL's default).

use ring::digest::{self, Algorithm, SHA1_FOR_LEGACY_USE_ONLY as SHA1, SHA1_OUTPUT_LEN, SHA256};
use x509_parser::num_bigint::BigUint;
use x509_parser::pem::parse_x509_pem;
use x509_parser::prelude::FromDer;
use x509_parser::public_key::PublicKey;
use x509_parser::x509::SubjectPublicKeyInfo;

/// The accepted sizes of the server's RSA key in bits. MySQL generates 2048.
const RSA_KEY_BITS: std::ops::RangeInclusive<u64> = 1024..=8192;
/// The maximum size of the public exponent in bits, which bounds the time for an encryption.
const MAX_EXPONENT_BITS: u64 = 32;

/// A supported authentication plugin.
#[derive(Clone, Copy)]
pub(super) enum AuthPlugin {
    Native,
    CachingSha2,
}

impl AuthPlugin {
    pub(super) fn from_name(name: &[u8]) -> Option<AuthPlugin> {
        [AuthPlugin::Native, AuthPlugin::CachingSha2]
            .into_iter()
            .find(|plugin| plugin.name().as_bytes() == name)
    }

    pub(super) fn name(self) -> &'static str {
        match self {
            AuthPlugin::Native => "mysql_native_password",
            AuthPlugin::CachingSha2 => "caching_sha2_password",
        }
    }

    /// Returns the response to the server's `nonce`, which proves knowledge of the password.
    pub(super) fn scramble(self, password: &str, nonce: &[u8]) -> Vec<u8> {
        if password.is_empty() {
            return Vec::new();
        }
        let algorithm = match self {
            AuthPlugin::Native => &SHA1,
            AuthPlugin::CachingSha2 => &SHA256,
        };
        let hashed = hash_concatenated(algorithm, &[password.as_bytes()]);
        let stored = hash_concatenated(algorithm, &[&hashed]);
        let parts: [&[u8]; 2] = match self {
            AuthPlugin::Native => [nonce, &stored],
            AuthPlugin::CachingSha2 => [&stored, nonce],
        };
        xor(&hashed, &hash_concatenated(algorithm, &parts))
    }
}

/// Encrypts the NUL-terminated password with the server's RSA key. The key is in PEM format. On
/// connections without TLS, `caching_sha2_password` requires this encryption for each user's first
/// login since the server started.
///
/// The scheme is RSAES-OAEP with SHA-1 (RFC 8017 §7.1.1), which `ring` does not provide.
pub(super) fn encrypt_password(password: &[u8], nonce: &[u8], public_key: &[u8]) -> Result<Vec<u8>, String> {
    let (modulus, exponent) = parse_public_key(public_key).ok_or(
        "the server sent no usable RSA key to encrypt the password: set tls = true in the health check",
    )?;
    let key_len = modulus.bits().div_ceil(8) as usize;
    let padding_len = key_len
        .checked_sub(password.len() + 2 * SHA1_OUTPUT_LEN + 2)
        .ok_or("the password is too long for the server's RSA key: set tls = true")?;
    let block = [hash_concatenated(&SHA1, &[]), vec![0; padding_len], vec![1], xor(password, nonce)].concat();
    let seed: [u8; SHA1_OUTPUT_LEN] = rand::random();
    let masked_block = apply_mgf1_mask(&block, &seed);
    let message = [apply_mgf1_mask(&seed, &masked_block), masked_block].concat();
    let encrypted = BigUint::from_bytes_be(&message).modpow(&exponent, &modulus).to_bytes_be();
    Ok([vec![0; key_len - encrypted.len()], encrypted].concat())
}

/// Returns the modulus and the exponent of an RSA key.
fn parse_public_key(pem: &[u8]) -> Option<(BigUint, BigUint)> {
    let (_, pem) = parse_x509_pem(pem).ok()?;
    let (_, info) = SubjectPublicKeyInfo::from_der(&pem.contents).ok()?;
    let PublicKey::RSA(key) = info.parsed().ok()? else { return None };
    let (modulus, exponent) = (BigUint::from_bytes_be(key.modulus), BigUint::from_bytes_be(key.exponent));
    (RSA_KEY_BITS.contains(&modulus.bits()) && exponent.bits() <= MAX_EXPONENT_BITS)
        .then_some((modulus, exponent))
}

/// Masks `data` with the output of MGF1 for `seed` (RFC 8017 §B.2.1).
fn apply_mgf1_mask(data: &[u8], seed: &[u8]) -> Vec<u8> {
    let mask = (0_u32..).flat_map(|counter| hash_concatenated(&SHA1, &[seed, &counter.to_be_bytes()]));
    data.iter().zip(mask).map(|(byte, mask)| byte ^ mask).collect()
}

fn hash_concatenated(algorithm: &'static Algorithm, parts: &[&[u8]]) -> Vec<u8> {
    digest::digest(algorithm, &parts.concat()).as_ref().to_vec()
}

/// XORs `data` with `key`, which is repeated as often as needed.
fn xor(data: &[u8], key: &[u8]) -> Vec<u8> {
    data.iter().zip(key.iter().cycle()).map(|(byte, key)| byte ^ key).collect()
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn openssl_decrypts_the_password() {
        let directory = tempfile::TempDir::new().unwrap();
        let openssl = |arguments: &str| {
            let output =
                Command::new("openssl").args(arguments.split(' ')).current_dir(&directory).output().unwrap();
            assert!(output.status.success(), "{output:?}");
            output.stdout
        };
        openssl("genpkey -algorithm RSA -out key.pem");
        let public_key = openssl("pkey -in key.pem -pubout");
        std::fs::write(
            directory.path().join("sent"),
            encrypt_password(b"abc\0", &[1, 2], &public_key).unwrap(),
        )
        .unwrap();
        let decrypted = openssl("pkeyutl -decrypt -inkey key.pem -pkeyopt rsa_padding_mode:oaep -in sent");
        assert_eq!(decrypted, [b'a' ^ 1, b'b' ^ 2, b'c' ^ 1, 2]);
        assert!(encrypt_password(&[1; 215], &[1], &public_key).unwrap_err().contains("too long"));
        assert!(
            encrypt_password(b"abc\0", &[1], &public_key[..100]).unwrap_err().contains("no usable RSA key")
        );
    }
}
