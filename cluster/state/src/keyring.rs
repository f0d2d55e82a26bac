//! The contents of a key file: the cluster secret, and the secrets that it has replaced.
//!
//! A rotation has three steps, and every node completes one before any node starts the next:
//! [`Keyring::accept`], [`Keyring::activate`] and [`Keyring::retire_others`]. Any two nodes can
//! therefore read each other's messages at every moment. No step forgets a secret, because stored
//! private keys stay encrypted with the secret of their time.

use std::fmt;

use chacha20poly1305::aead::{Aead, Payload};
use chacha20poly1305::{KeyInit, XChaCha20Poly1305, XNonce};

use crate::formats::FIRST_REPLICATION_FORMAT;

/// The replication format of the first release that reads a key file with several secrets.
const FIRST_FORMAT_WITH_ROTATION: u8 = 9;
/// The length of a secret in bytes.
pub const SECRET_LEN: usize = 32;
/// The maximum number of secrets in a key file. It allows a monthly rotation for 40 years.
pub const MAX_SECRETS: usize = 500;
/// The prefix of a secret in a key file.
const SECRET_PREFIX: &str = "komainu-key-1:";
const ACCEPTED_LABEL: &str = "accepted ";
const RETIRED_LABEL: &str = "retired ";

/// One secret. Its `Debug` output hides the value.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Secret(pub [u8; SECRET_LEN]);

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(..)")
    }
}

impl Secret {
    pub(crate) fn cipher(&self) -> XChaCha20Poly1305 {
        XChaCha20Poly1305::new(&self.0.into())
    }

    /// Returns a value that identifies the secret without revealing it.
    pub fn fingerprint(&self) -> Vec<u8> {
        let empty = Payload { msg: &[], aad: b"komainu fingerprint" };
        self.cipher().encrypt(&XNonce::default(), empty).expect("encrypting an empty message cannot fail")
    }

    fn parse(text: &str) -> Result<Secret, &'static str> {
        let hex =
            text.strip_prefix(SECRET_PREFIX).ok_or("expected the key to start with \"komainu-key-1:\"")?;
        if hex.len() != 2 * SECRET_LEN || !hex.bytes().all(|b| b.is_ascii_hexdigit()) {
            return Err("expected the key to have 64 hexadecimal digits after its prefix");
        }
        let mut bytes = [0; SECRET_LEN];
        for (at, byte) in bytes.iter_mut().enumerate() {
            *byte =
                u8::from_str_radix(&hex[2 * at..2 * at + 2], 16).map_err(|_| "the key is not hexadecimal")?;
        }
        Ok(Secret(bytes))
    }

    fn to_line(self, label: &str) -> String {
        let hex: String = self.0.iter().map(|b| format!("{b:02x}")).collect();
        format!("{label}{SECRET_PREFIX}{hex}\n")
    }
}

/// The secrets of one node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Keyring {
    /// The secret that encrypts messages and stored data.
    current: Secret,
    /// The other secrets that decrypt messages. The list is empty unless a rotation is unfinished.
    accepted: Vec<Secret>,
    /// The secrets that decrypt only stored data, newest first.
    retired: Vec<Secret>,
}

impl Keyring {
    /// Creates a keyring with one secret.
    pub fn new(current: Secret) -> Keyring {
        Keyring { current, accepted: Vec::new(), retired: Vec::new() }
    }

    /// Parses a key file. Blank lines and lines that start with `#` are skipped.
    ///
    /// # Errors
    /// Returns a description of the problem.
    pub fn from_text(text: &str) -> Result<Keyring, &'static str> {
        let (mut current, mut accepted, mut retired) = (Vec::new(), Vec::new(), Vec::new());
        for line in text.lines().map(str::trim).filter(|l| !l.is_empty() && !l.starts_with('#')) {
            match (line.strip_prefix(ACCEPTED_LABEL), line.strip_prefix(RETIRED_LABEL)) {
                (Some(secret), _) => accepted.push(Secret::parse(secret)?),
                (_, Some(secret)) => retired.push(Secret::parse(secret)?),
                _ => current.push(line),
            }
        }
        let [current] = current[..] else { return Err("expected exactly one line with a key") };
        Ok(Keyring { current: Secret::parse(current)?, accepted, retired })
    }

    /// Returns the text of the key file.
    pub fn to_text(&self) -> String {
        let mut text = self.current.to_line("");
        text.extend(self.accepted.iter().map(|secret| secret.to_line(ACCEPTED_LABEL)));
        if !self.retired.is_empty() {
            text += "# A retired secret admits no node. Keep these lines: stored private keys need them.\n";
            text.extend(self.retired.iter().map(|secret| secret.to_line(RETIRED_LABEL)));
        }
        text
    }

    /// Returns the secret that encrypts messages and stored data.
    pub fn current(&self) -> Secret {
        self.current
    }

    /// Returns the secrets that decrypt messages, starting with the current one.
    pub(crate) fn message_secrets(&self) -> impl Iterator<Item = &Secret> {
        std::iter::once(&self.current).chain(&self.accepted)
    }

    /// Returns the secrets that decrypt only stored data, newest first.
    pub(crate) fn retired_secrets(&self) -> &[Secret] {
        &self.retired
    }

    /// Returns all secrets, starting with the current one.
    pub fn all_secrets(&self) -> impl Iterator<Item = &Secret> {
        self.message_secrets().chain(&self.retired)
    }

    /// Returns the replication format of the first release that can read this key file.
    pub fn required_format(&self) -> u8 {
        if self.all_secrets().count() > 1 { FIRST_FORMAT_WITH_ROTATION } else { FIRST_REPLICATION_FORMAT }
    }

    /// Returns whether more than one secret admits a node.
    pub fn is_rotation_unfinished(&self) -> bool {
        !self.accepted.is_empty()
    }

    /// Starts to accept messages with `new`. Secrets from interrupted rotations are retired, unless
    /// a node still sends with them. `in_use` has the fingerprints of the nodes' current secrets.
    pub fn accept(&mut self, new: Secret, in_use: &[Vec<u8>]) {
        let (kept, unused): (Vec<Secret>, Vec<Secret>) =
            self.accepted.iter().partition(|secret| in_use.contains(&secret.fingerprint()));
        self.retired.splice(..0, unused);
        self.accepted = kept;
        self.accepted.push(new);
    }

    /// Encrypts with the accepted secret `new` from now on, and keeps accepting the former one.
    pub fn activate(&mut self, new: Secret) {
        if let Some(accepted) = self.accepted.iter_mut().find(|secret| **secret == new) {
            std::mem::swap(accepted, &mut self.current);
        }
    }

    /// Accepts only messages with the current secret from now on.
    pub fn retire_others(&mut self) {
        self.retired.splice(..0, std::mem::take(&mut self.accepted));
    }
}
