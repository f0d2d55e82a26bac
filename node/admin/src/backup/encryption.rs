//! The backup file format, which is encrypted with a passphrase.
//!
//! | Bytes | Contents |
//! |---|---|
//! | 17 | [`BACKUP_FILE_MAGIC`] |
//! | 16 | Salt |
//! | 24 | Nonce |
//! | Remainder | XChaCha20-Poly1305 ciphertext (draft-irtf-cfrg-xchacha-03) |
//!
//! The header is the associated data. The key is derived with Argon2id, using the parameters that
//! RFC 9106 §4 recommends for limited memory.

use argon2::{Algorithm, Argon2, Params, Version};
use chacha20poly1305::aead::{Aead, Payload};
use chacha20poly1305::{KeyInit, XChaCha20Poly1305, XNonce};

/// The first bytes of every backup file.
pub const BACKUP_FILE_MAGIC: &[u8; 17] = b"komainu backup 1\n";
const SALT_LEN: usize = 16;
const NONCE_LEN: usize = 24;
const KEY_LEN: usize = 32;
/// The memory cost of the key derivation, in KiB.
const ARGON2_MEMORY_KIB: u32 = 64 << 10;
const ARGON2_PASSES: u32 = 3;
const ARGON2_LANES: u32 = 4;

/// Encrypts `plain` with a passphrase.
///
/// # Errors
/// Fails if the system provides no random numbers or not enough memory.
pub fn encrypt(plain: &[u8], passphrase: &str) -> Result<Vec<u8>, String> {
    let (mut salt, mut nonce) = ([0; SALT_LEN], XNonce::default());
    for random in [&mut salt[..], &mut nonce[..]] {
        getrandom::fill(random).map_err(|error| format!("failed to generate random numbers: {error}"))?;
    }
    let payload = Payload { msg: plain, aad: BACKUP_FILE_MAGIC };
    let sealed = derive_cipher(passphrase, &salt)?.encrypt(&nonce, payload);
    let sealed = sealed.map_err(|_| "the backup is too large to encrypt".to_owned())?;
    Ok([BACKUP_FILE_MAGIC.as_slice(), &salt, &nonce, &sealed].concat())
}

/// Decrypts the output of [`encrypt`].
///
/// # Errors
/// Fails if the file is not a backup, the passphrase is wrong, or the file is damaged.
pub fn decrypt(file: &[u8], passphrase: &str) -> Result<Vec<u8>, String> {
    let Some(rest) = file.strip_prefix(BACKUP_FILE_MAGIC.as_slice()) else {
        return Err(match file.starts_with(&BACKUP_FILE_MAGIC[..BACKUP_FILE_MAGIC.len() - 2]) {
            true => {
                "the backup was created by a newer version of Komainu; open it with that version".to_owned()
            }
            false => "the file is not a backup; expected a file from `komainu backup create`".to_owned(),
        });
    };
    let cut = || "is truncated; use another copy".to_owned();
    let (salt, rest) = rest.split_at_checked(SALT_LEN).ok_or_else(cut)?;
    let (nonce, sealed) = rest.split_first_chunk::<NONCE_LEN>().ok_or_else(cut)?;
    let payload = Payload { msg: sealed, aad: BACKUP_FILE_MAGIC };
    let opened = derive_cipher(passphrase, salt)?.decrypt(&XNonce::from(*nonce), payload);
    opened.map_err(|_| "failed to decrypt: the passphrase is wrong, or the file is damaged".to_owned())
}

fn derive_cipher(passphrase: &str, salt: &[u8]) -> Result<XChaCha20Poly1305, String> {
    let mut key = [0; KEY_LEN];
    let derived =
        Params::new(ARGON2_MEMORY_KIB, ARGON2_PASSES, ARGON2_LANES, Some(KEY_LEN)).and_then(|params| {
            let argon2 = Argon2::new(Algorithm::Argon2id, Version::V0x13, params);
            argon2.hash_password_into(passphrase.as_bytes(), salt, &mut key)
        });
    derived.map_err(|error| format!("failed to derive a key from the passphrase: {error}"))?;
    Ok(XChaCha20Poly1305::new(&key.into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wrong_passphrase_and_damaged_files_are_rejected() {
        let file = encrypt(b"a secret", "correct horse").unwrap();
        assert_eq!(decrypt(&file, "correct horse").unwrap(), b"a secret");
        assert!(!file.windows(8).any(|window| window == b"a secret"));
        assert_ne!(file, encrypt(b"a secret", "correct horse").unwrap());
        assert!(decrypt(&file, "battery staple").unwrap_err().contains("passphrase is wrong"));
        let mut damaged = file.clone();
        damaged[40] ^= 1;
        assert!(decrypt(&damaged, "correct horse").unwrap_err().contains("damaged"));
        assert!(decrypt(&file[..30], "correct horse").unwrap_err().contains("truncated"));
        assert!(decrypt(b"[[group]]", "x").unwrap_err().contains("is not a backup"));
        let newer = [b"komainu backup 2\n".as_slice(), &file[BACKUP_FILE_MAGIC.len()..]].concat();
        assert!(decrypt(&newer, "correct horse").unwrap_err().contains("newer version"));
    }
}
