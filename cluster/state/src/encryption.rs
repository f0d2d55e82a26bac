//! Encryption of traffic between nodes: the shared key, authenticated encryption and replay
//! protection.
//!
//! Messages are encrypted with XChaCha20-Poly1305 (draft-irtf-cfrg-xchacha-03) under the cluster
//! secret ([`crate::keyring`]). The nonce consists of 16 random bytes chosen at startup (the *session*) and a counter,
//! so it never repeats and needs no state on disk. The [`MessageKind`] and any other context that
//! both sides must agree on are authenticated as associated data, so a heartbeat cannot be passed
//! off as a response. The key identifies the cluster, so two clusters must not share one.
//!
//! A virtual machine that is reverted together with its memory does repeat session and counter. Version
//! 2 therefore mixes a keyed BLAKE2b hash of the message into the nonce, so that only equal messages
//! share one. A node sends that version once every node can read it.
//!
//! Layout in bytes: version (1), kind (1), session (16), counter (8, big endian), hash (4, only in
//! version 2), ciphertext, tag (16).

use std::collections::BTreeMap;
use std::fmt;
use std::fs::{File, OpenOptions};
use std::io::{Read, Write};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use arc_swap::ArcSwap;
use blake2::Blake2bMac;
use blake2::digest::Mac;
use blake2::digest::consts::U4;
use chacha20poly1305::XNonce;
use chacha20poly1305::aead::{Aead, Payload};

use crate::atomic_file::replace_file;
use crate::keyring::{Keyring, SECRET_LEN, Secret};

/// Maximum number of bytes read from a key file, so that a wrong path cannot load a huge file into
/// memory.
const MAX_KEY_FILE_LEN: u64 = 64 << 10;
const PLAIN_NONCE_VERSION: u8 = 1;
const HASHED_NONCE_VERSION: u8 = 2;
/// The replication format of the first release that reads messages of [`HASHED_NONCE_VERSION`].
pub const FIRST_FORMAT_WITH_HASHED_NONCES: u8 = 10;
/// After a revert, two different messages share a nonce with a probability of one in four billion.
const NONCE_HASH_LEN: usize = 4;
/// The number of retired secrets with which a locked-out node is recognised. Each costs a decryption.
const MAX_RETIRED_SECRETS_TRIED: usize = 16;
const SESSION_ID_LEN: usize = 16;
const HEADER_LEN: usize = 2 + SESSION_ID_LEN + 8;
const TAG_LEN: usize = 16;
/// The largest number of bytes that encryption adds to a message.
pub const ENCRYPTION_OVERHEAD: usize = HEADER_LEN + NONCE_HASH_LEN + TAG_LEN;
/// Size of the replay window in messages. It far exceeds normal reordering and fits in one `u64`.
const REPLAY_WINDOW_SIZE: u64 = 64;
/// Maximum number of sessions in a [`ReplayGuard`]. Each restart of a peer adds one, and the least
/// recently used session is evicted.
const MAX_REPLAY_TRACKED_SESSIONS: usize = 256;

/// This node's secrets. Clones share them, so a rotation reaches all of their users at once. The
/// `Debug` output hides the values.
#[derive(Clone)]
pub struct ClusterKey {
    keyring: Arc<ArcSwap<Keyring>>,
    hashes_nonces: Arc<AtomicBool>,
}

impl fmt::Debug for ClusterKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Key(..)")
    }
}

/// The reason why a key could not be loaded, saved or generated.
#[derive(Debug, thiserror::Error)]
pub enum KeyError {
    /// The key file could not be read or written.
    #[error("key file {}: {source}; {}", path.display(), key_file_advice(source.kind()))]
    Io {
        /// The key file.
        path: PathBuf,
        /// The operating system error.
        source: std::io::Error,
    },
    /// Other users have access to the key file.
    #[error("key file {}: permissions {mode:04o} allow access by other users; run: chmod 600 {}", path.display(), path.display())]
    InsecurePermissions {
        /// The key file.
        path: PathBuf,
        /// The file's permission bits.
        mode: u32,
    },
    /// The file does not contain a valid key.
    #[error("key file {}: {reason}; {}", path.display(), key_file_advice(std::io::ErrorKind::InvalidData))]
    InvalidFormat {
        /// The key file.
        path: PathBuf,
        /// A description of the problem.
        reason: &'static str,
    },
    /// The system's random number generator failed.
    #[error("failed to get random numbers from the operating system: {0}")]
    RngFailed(String),
}

/// Returns advice for an unusable key file. The advice suggests a new key only as a last resort,
/// because a node with a different key cannot join the existing cluster.
fn key_file_advice(kind: std::io::ErrorKind) -> &'static str {
    match kind {
        std::io::ErrorKind::PermissionDenied => {
            "the file must be owned by the user that komainu runs as; with the packaged systemd unit, run \"chown root\" on it"
        }
        _ => {
            "the key file must be the same on all nodes, so copy the file of another node of this cluster; \
             if no node has a key yet, generate one with `komainu keygen -o FILE`"
        }
    }
}

impl ClusterKey {
    /// Generates a random key.
    ///
    /// # Errors
    /// The system's random number generator failed.
    pub fn generate() -> Result<ClusterKey, KeyError> {
        let mut bytes = [0; SECRET_LEN];
        fill_random(&mut bytes)?;
        Ok(ClusterKey::from_bytes(bytes))
    }

    /// Creates a key from raw bytes, for tests and simulations.
    pub fn from_bytes(bytes: [u8; SECRET_LEN]) -> ClusterKey {
        ClusterKey::from_keyring(Keyring::new(Secret(bytes)))
    }

    fn from_keyring(keyring: Keyring) -> ClusterKey {
        ClusterKey { keyring: Arc::new(ArcSwap::from_pointee(keyring)), hashes_nonces: Arc::default() }
    }

    /// Returns the secrets as they are now.
    pub fn keyring(&self) -> Arc<Keyring> {
        self.keyring.load_full()
    }

    /// Writes `keyring` to the key file, and then starts to use it.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn replace_keyring(&self, keyring: Keyring, path: &Path) -> std::io::Result<()> {
        replace_file(path, keyring.to_text().as_bytes(), 0o600)?;
        self.keyring.store(Arc::new(keyring));
        Ok(())
    }

    /// Returns the contents of a key file, as printed by `komainu keygen`.
    pub fn to_text(&self) -> String {
        self.keyring.load().to_text()
    }

    /// Parses the contents of a key file.
    ///
    /// # Errors
    /// Returns a description of the problem.
    pub fn from_text(text: &str) -> Result<ClusterKey, &'static str> {
        Keyring::from_text(text).map(ClusterKey::from_keyring)
    }

    /// Reads a key file.
    ///
    /// # Errors
    /// The file is unreadable, is accessible to other users, or contains no valid key.
    pub fn load(path: &Path) -> Result<ClusterKey, KeyError> {
        let io = |source| KeyError::Io { path: path.to_owned(), source };
        let file = File::open(path).map_err(io)?;
        let mode = file.metadata().map_err(io)?.permissions().mode() & 0o7777;
        if mode & 0o077 != 0 {
            return Err(KeyError::InsecurePermissions { path: path.to_owned(), mode });
        }
        let mut bytes = Vec::new();
        file.take(MAX_KEY_FILE_LEN).read_to_end(&mut bytes).map_err(io)?;
        let text = komainu_proto::text::decode(&bytes).map_err(|_| "the file is not valid text");
        let key = text.and_then(|text| ClusterKey::from_text(&text));
        key.map_err(|reason| KeyError::InvalidFormat { path: path.to_owned(), reason })
    }

    /// Writes a new key file with mode 0600. An existing file is never overwritten, because that
    /// would cut this node off from the nodes that still have the old key.
    ///
    /// # Errors
    /// The file exists or cannot be written.
    pub fn save(&self, path: &Path) -> Result<(), KeyError> {
        let io = |source| KeyError::Io { path: path.to_owned(), source };
        let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path).map_err(io)?;
        file.write_all(self.to_text().as_bytes()).and_then(|()| file.sync_all()).map_err(io)
    }
}

/// Size of a nonce in bytes.
const NONCE_LEN: usize = 24;

impl ClusterKey {
    /// Encrypts a secret for storage in the replicated state. `what` is a label that must match on
    /// decryption. The nonce is random; at 24 bytes, collisions are negligible.
    ///
    /// # Errors
    /// The system's random number generator failed.
    pub fn encrypt_stored_secret(&self, what: &str, plain: &[u8]) -> Result<Vec<u8>, KeyError> {
        let mut nonce = [0; NONCE_LEN];
        fill_random(&mut nonce)?;
        let sealed = (self.keyring.load().current().cipher())
            .encrypt(&XNonce::from(nonce), Payload { msg: plain, aad: &stored_secret_aad(what) })
            .expect(
                "encrypting a stored secret cannot fail, because it is far below the cipher's limit of \
                 256 GiB",
            );
        Ok([&nonce[..], &sealed].concat())
    }

    /// Decrypts the output of [`ClusterKey::encrypt_stored_secret`]. Returns `None` if the label
    /// differs, or if this node has never had the secret.
    pub fn decrypt_stored_secret(&self, what: &str, sealed: &[u8]) -> Option<Vec<u8>> {
        let (nonce, body) = sealed.split_first_chunk::<NONCE_LEN>()?;
        let (aad, nonce) = (stored_secret_aad(what), &XNonce::from(*nonce));
        self.keyring
            .load()
            .all_secrets()
            .find_map(|secret| secret.cipher().decrypt(nonce, Payload { msg: body, aad: &aad }).ok())
    }

    /// Like [`ClusterKey::decrypt_stored_secret`], for data that comes from a client. A retired secret may have
    /// leaked, so only the current one counts.
    pub fn decrypt_with_current_secret(&self, what: &str, sealed: &[u8]) -> Option<Vec<u8>> {
        let (nonce, body) = sealed.split_first_chunk::<NONCE_LEN>()?;
        let payload = Payload { msg: body, aad: &stored_secret_aad(what) };
        self.keyring.load().current().cipher().decrypt(&XNonce::from(*nonce), payload).ok()
    }
}

/// Returns the associated data for a stored secret. It never equals the associated data of a
/// message ([`message_aad`]): a message has its version byte where this data has its first space.
fn stored_secret_aad(what: &str) -> Vec<u8> {
    [b"komainu kept ", what.as_bytes()].concat()
}

/// The type of an encrypted message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
#[repr(u8)]
pub enum MessageKind {
    /// A heartbeat (datagram).
    Heartbeat = 1,
    /// A Raft message that may be lost (datagram).
    RaftDatagram = 2,
    /// A chunk of a Raft message, sent on a gRPC stream.
    RaftStream = 3,
    /// A forwarded proposal or a query.
    Request = 4,
    /// The response to a request.
    Response = 5,
    /// A datagram with flow table changes for a standby.
    Flows = 6,
    /// A datagram that acknowledges flow table changes.
    FlowReport = 7,
    /// A notice that a process has exited (datagram).
    DeathNotice = 8,
    /// A notice to a node that still uses a retired secret (datagram).
    LockOut = 9,
}

impl MessageKind {
    fn from_byte(byte: u8) -> Option<MessageKind> {
        use MessageKind::{
            DeathNotice, FlowReport, Flows, Heartbeat, LockOut, RaftDatagram, RaftStream, Request, Response,
        };
        [Heartbeat, RaftDatagram, RaftStream, Request, Response, Flows, FlowReport, DeathNotice, LockOut]
            .into_iter()
            .find(|&k| k as u8 == byte)
    }
}

/// A random session ID that identifies one process. It changes at every start.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct SessionId(pub [u8; SESSION_ID_LEN]);

/// Encrypts and decrypts messages. Each cipher has its own session and counter, which must never be
/// shared between processes.
pub struct MessageCipher {
    key: ClusterKey,
    session_id: SessionId,
    nonce_counter: AtomicU64,
}

impl fmt::Debug for MessageCipher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Sealer").field("session", &self.session_id).finish_non_exhaustive()
    }
}

/// A decrypted and authenticated message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DecryptedMessage {
    /// The type of the message.
    pub kind: MessageKind,
    /// The session ID of the sender's cipher.
    pub sender_session_id: SessionId,
    /// The message counter, which is unique within the session.
    pub nonce_counter: u64,
    /// The plaintext.
    pub plaintext: Vec<u8>,
}

/// The reason why a message was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecryptError {
    /// The message is too short or has an unsupported version.
    #[error("the message is truncated or has an unsupported version")]
    Malformed,
    /// The message is not of the expected kind.
    #[error("the message has an unexpected type")]
    WrongKind,
    /// Authentication failed: the key or context differs, or the message was modified.
    #[error("failed to decrypt the message: it was encrypted with another key or modified in transit")]
    AuthenticationFailed,
    /// The message is a duplicate or is older than the replay window.
    #[error("the message is a replay or is too old")]
    Replayed,
}

impl MessageCipher {
    /// Creates a cipher with a new random session ID.
    ///
    /// # Errors
    /// The system's random number generator failed.
    pub fn new(key: &ClusterKey) -> Result<MessageCipher, KeyError> {
        let mut session = [0; SESSION_ID_LEN];
        fill_random(&mut session)?;
        Ok(MessageCipher {
            key: key.clone(),
            session_id: SessionId(session),
            nonce_counter: AtomicU64::new(0),
        })
    }

    /// Returns the random session ID that this cipher puts into every nonce.
    pub fn session_id(&self) -> SessionId {
        self.session_id
    }

    /// Returns the secret that encrypts the next message.
    pub fn current_secret(&self) -> Secret {
        self.key.keyring.load().current()
    }

    /// Sets whether every node reads hashed nonces. This applies to all ciphers with the same key.
    pub fn set_hashed_nonces(&self, are_readable: bool) {
        self.key.hashes_nonces.store(are_readable, Ordering::Relaxed);
    }

    /// Encrypts `plain`. `context` is additional associated data that both sides must know; it is
    /// not transmitted.
    pub fn encrypt(&self, kind: MessageKind, context: &[u8], plain: &[u8]) -> Vec<u8> {
        // A death notice is encrypted long before it is sent, and its receiver may be downgraded meanwhile.
        let is_hashed = self.key.hashes_nonces.load(Ordering::Relaxed) && kind != MessageKind::DeathNotice;
        let version = if is_hashed { HASHED_NONCE_VERSION } else { PLAIN_NONCE_VERSION };
        let (counter, secret) = (self.nonce_counter.fetch_add(1, Ordering::Relaxed), self.current_secret());
        let mut out = Vec::with_capacity(plain.len() + ENCRYPTION_OVERHEAD);
        out.extend_from_slice(&[version, kind as u8]);
        out.extend_from_slice(&self.session_id.0);
        out.extend_from_slice(&counter.to_be_bytes());
        let mut aad = message_aad(version, kind, context);
        if is_hashed {
            let hash = nonce_hash(&secret, &[&out, &aad.len().to_be_bytes(), &aad, plain]);
            out.extend_from_slice(&hash);
            // Otherwise a changed session and a matching change of the hash would give the same nonce.
            aad.extend_from_slice(&hash);
        }
        let sealed = secret.cipher().encrypt(&nonce_of(&out), Payload { msg: plain, aad: &aad }).expect(
            "encrypting a message cannot fail, because it is far below the cipher's limit of 256 GiB",
        );
        out.extend_from_slice(&sealed);
        out
    }

    /// Decrypts a message from any session.
    ///
    /// # Errors
    /// The message was not encrypted with the same key, kind and context.
    pub fn decrypt(
        &self,
        kind: MessageKind,
        context: &[u8],
        sealed: &[u8],
    ) -> Result<DecryptedMessage, DecryptError> {
        if self.peek_kind(sealed)? != kind {
            return Err(DecryptError::WrongKind);
        }
        let keyring = self.key.keyring.load();
        let plain = keyring.message_secrets().find_map(|secret| open(secret, kind, context, sealed));
        let plain = plain.ok_or(DecryptError::AuthenticationFailed)?;
        let (session, counter) = sealed[2..HEADER_LEN].split_at(SESSION_ID_LEN);
        let session = SessionId(session.try_into().map_err(|_| DecryptError::Malformed)?);
        let counter = u64::from_be_bytes(counter.try_into().map_err(|_| DecryptError::Malformed)?);
        Ok(DecryptedMessage { kind, sender_session_id: session, nonce_counter: counter, plaintext: plain })
    }

    /// Decrypts a message with one of the newest retired secrets, and returns that secret too. Such a
    /// message proves only that its sender has missed a rotation.
    pub fn decrypt_with_retired_secret(
        &self,
        kind: MessageKind,
        context: &[u8],
        sealed: &[u8],
    ) -> Option<(ClusterKey, Vec<u8>)> {
        let keyring = self.key.keyring.load();
        let mut retired = keyring.retired_secrets().iter().take(MAX_RETIRED_SECRETS_TRIED);
        retired.find_map(|secret| {
            open(secret, kind, context, sealed).map(|plain| (ClusterKey::from_bytes(secret.0), plain))
        })
    }

    /// Returns the kind in a message's header, without authenticating it.
    ///
    /// # Errors
    /// The header is invalid or has an unsupported version.
    pub fn peek_kind(&self, sealed: &[u8]) -> Result<MessageKind, DecryptError> {
        let (header, _) = split_header(sealed).ok_or(DecryptError::Malformed)?;
        MessageKind::from_byte(header[1]).ok_or(DecryptError::WrongKind)
    }
}

/// Splits a message into its header, and its ciphertext with the tag.
fn split_header(sealed: &[u8]) -> Option<(&[u8], &[u8])> {
    let header_len = match *sealed.first()? {
        PLAIN_NONCE_VERSION => HEADER_LEN,
        HASHED_NONCE_VERSION => HEADER_LEN + NONCE_HASH_LEN,
        _ => return None,
    };
    sealed.split_at_checked(header_len).filter(|(_, body)| body.len() >= TAG_LEN)
}

fn open(secret: &Secret, kind: MessageKind, context: &[u8], sealed: &[u8]) -> Option<Vec<u8>> {
    let (header, body) = split_header(sealed)?;
    let mut aad = message_aad(header[0], kind, context);
    aad.extend_from_slice(&header[HEADER_LEN..]);
    secret.cipher().decrypt(&nonce_of(header), Payload { msg: body, aad: &aad }).ok()
}

/// Returns the session and the counter of a header, with its hash mixed into the session.
fn nonce_of(header: &[u8]) -> XNonce {
    let mut nonce = XNonce::default();
    nonce.copy_from_slice(&header[2..HEADER_LEN]);
    nonce.iter_mut().zip(&header[HEADER_LEN..]).for_each(|(byte, hash)| *byte ^= hash);
    nonce
}

fn nonce_hash(secret: &Secret, parts: &[&[u8]]) -> [u8; NONCE_HASH_LEN] {
    let mut hasher = Blake2bMac::<U4>::new_with_salt_and_personal(Some(&secret.0), &[], b"komainu nonce")
        .expect("the key and the label are shorter than BLAKE2b allows");
    parts.iter().for_each(|part| hasher.update(part));
    hasher.finalize().into_bytes().into()
}

fn message_aad(version: u8, kind: MessageKind, context: &[u8]) -> Vec<u8> {
    [b"komainu", &[version, kind as u8][..], context].concat()
}

fn fill_random(into: &mut [u8]) -> Result<(), KeyError> {
    getrandom::fill(into).map_err(|e| KeyError::RngFailed(e.to_string()))
}

/// Rejects replayed messages by tracking the counters seen in each session.
#[derive(Debug, Default)]
pub struct ReplayGuard {
    window_by_session: BTreeMap<SessionId, ReplayWindow>,
    lru_clock: u64,
}

/// The highest counter seen, and a bitmap of the last [`REPLAY_WINDOW_SIZE`] counters in which bit
/// 0 stands for the highest counter.
#[derive(Debug)]
struct ReplayWindow {
    highest_counter: u64,
    seen_bitmap: u64,
    last_used: u64,
}

impl ReplayGuard {
    /// Accepts each message at most once.
    ///
    /// # Errors
    /// [`DecryptError::Replayed`] if the message is a duplicate or is older than the replay window.
    pub fn accept_unless_replayed(&mut self, message: &DecryptedMessage) -> Result<(), DecryptError> {
        self.lru_clock += 1;
        let (counter, used) = (message.nonce_counter, self.lru_clock);
        if let Some(window) = self.window_by_session.get_mut(&message.sender_session_id) {
            window.last_used = used;
            return window.accept(counter);
        }
        if self.window_by_session.len() >= MAX_REPLAY_TRACKED_SESSIONS
            && let Some(oldest) =
                self.window_by_session.iter().min_by_key(|(_, w)| w.last_used).map(|(s, _)| *s)
        {
            self.window_by_session.remove(&oldest);
        }
        self.window_by_session.insert(
            message.sender_session_id,
            ReplayWindow { highest_counter: counter, seen_bitmap: 1, last_used: used },
        );
        Ok(())
    }
}

impl ReplayWindow {
    fn accept(&mut self, counter: u64) -> Result<(), DecryptError> {
        if counter > self.highest_counter {
            let ahead = counter - self.highest_counter;
            self.seen_bitmap = if ahead < REPLAY_WINDOW_SIZE { self.seen_bitmap << ahead } else { 0 } | 1;
            self.highest_counter = counter;
            return Ok(());
        }
        let behind = self.highest_counter - counter;
        if behind >= REPLAY_WINDOW_SIZE || self.seen_bitmap & (1 << behind) != 0 {
            return Err(DecryptError::Replayed);
        }
        self.seen_bitmap |= 1 << behind;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY_FILE_PREFIX: &str = "komainu-key-1:";

    fn test_cipher(key: u8) -> MessageCipher {
        MessageCipher::new(&ClusterKey::from_bytes([key; 32])).expect("randomness")
    }

    #[test]
    fn encrypted_message_round_trips() {
        let (a, b) = (test_cipher(1), test_cipher(1));
        let sealed = a.encrypt(MessageKind::Heartbeat, b"x", b"hello");
        assert_eq!(sealed.len(), 5 + HEADER_LEN + TAG_LEN);
        let opened = b.decrypt(MessageKind::Heartbeat, b"x", &sealed).expect("opens");
        assert_eq!(
            (opened.plaintext.as_slice(), opened.sender_session_id, opened.nonce_counter),
            (&b"hello"[..], a.session_id(), 0)
        );
    }

    #[test]
    fn reverted_cipher_uses_another_nonce_for_another_message() {
        let (sender, receiver) = (test_cipher(1), test_cipher(1));
        sender.set_hashed_nonces(true);
        let [first, second] = [b"lease for lb1", b"lease for lb2"].map(|plain| {
            sender.nonce_counter.store(7, Ordering::Relaxed);
            let sealed = sender.encrypt(MessageKind::Heartbeat, b"x", plain);
            let opened = receiver.decrypt(MessageKind::Heartbeat, b"x", &sealed).unwrap();
            assert_eq!((&opened.plaintext[..], opened.sender_session_id), (&plain[..], sender.session_id()));
            sealed
        });
        // With one nonce, the equal parts of the messages would have equal ciphertexts.
        assert_ne!(split_header(&first).unwrap().1[..12], split_header(&second).unwrap().1[..12]);

        let mut in_other_session = first;
        [2, HEADER_LEN].into_iter().for_each(|at| in_other_session[at] ^= 1);
        assert!(receiver.decrypt(MessageKind::Heartbeat, b"x", &in_other_session).is_err());
    }

    #[test]
    fn wrong_key_kind_context_or_modified_byte_is_rejected() {
        let a = test_cipher(1);
        let sealed = a.encrypt(MessageKind::Request, b"x", b"hello");
        assert_eq!(
            test_cipher(2).decrypt(MessageKind::Request, b"x", &sealed),
            Err(DecryptError::AuthenticationFailed)
        );
        assert_eq!(a.decrypt(MessageKind::Request, b"y", &sealed), Err(DecryptError::AuthenticationFailed));
        assert_eq!(a.decrypt(MessageKind::Response, b"x", &sealed), Err(DecryptError::WrongKind));
        for at in 0..sealed.len() {
            let mut changed = sealed.clone();
            changed[at] ^= 1;
            assert!(a.decrypt(MessageKind::Request, b"x", &changed).is_err(), "byte {at}");
            assert!(a.decrypt(MessageKind::Request, b"x", &sealed[..at]).is_err(), "length {at}");
        }
    }

    #[test]
    fn nonces_never_repeat() {
        let a = test_cipher(1);
        let nonces: std::collections::BTreeSet<_> =
            (0..1000).map(|_| a.encrypt(MessageKind::Heartbeat, b"", b"")[2..HEADER_LEN].to_vec()).collect();
        assert_eq!(nonces.len(), 1000);
        assert_ne!(a.session_id(), test_cipher(1).session_id());
    }

    #[test]
    fn replay_guard_accepts_each_message_once_in_any_order() {
        let session = SessionId([7; 16]);
        let message = |counter| DecryptedMessage {
            kind: MessageKind::Heartbeat,
            sender_session_id: session,
            nonce_counter: counter,
            plaintext: Vec::new(),
        };
        let mut guard = ReplayGuard::default();
        for counter in [5, 3, 4, 70, 69, 10, 200] {
            assert_eq!(guard.accept_unless_replayed(&message(counter)), Ok(()), "{counter}");
            assert_eq!(
                guard.accept_unless_replayed(&message(counter)),
                Err(DecryptError::Replayed),
                "{counter} again"
            );
        }
        assert_eq!(
            guard.accept_unless_replayed(&message(136)),
            Err(DecryptError::Replayed),
            "older than the replay window"
        );
        assert_eq!(
            guard.accept_unless_replayed(&message(137)),
            Ok(()),
            "the oldest counter in the replay window"
        );
    }

    #[test]
    fn replay_guard_limits_its_sessions() {
        let mut guard = ReplayGuard::default();
        for i in 0..1000u16 {
            let mut session = [0; 16];
            session[..2].copy_from_slice(&i.to_be_bytes());
            let message = DecryptedMessage {
                kind: MessageKind::Heartbeat,
                sender_session_id: SessionId(session),
                nonce_counter: 0,
                plaintext: Vec::new(),
            };
            guard.accept_unless_replayed(&message).expect("new");
        }
        assert_eq!(guard.window_by_session.len(), MAX_REPLAY_TRACKED_SESSIONS);
    }

    #[test]
    fn key_file_round_trips_and_its_mode_is_checked() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("cluster.key");
        let key = ClusterKey::generate().expect("randomness");
        key.save(&path).expect("saved");
        assert_eq!(ClusterKey::load(&path).expect("loaded").keyring(), key.keyring());
        assert!(matches!(key.save(&path), Err(KeyError::Io { .. })), "never overwritten");
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o640)).expect("chmod");
        let error = ClusterKey::load(&path).expect_err("the file is group-readable").to_string();
        assert!(error.contains("0640") && error.contains("chmod 600"), "{error}");
    }

    #[test]
    fn invalid_key_text_is_rejected() {
        let good = ClusterKey::from_bytes([0xab; 32]).to_text();
        assert!(ClusterKey::from_text(&format!("# made today\n\n{good}")).is_ok());
        let hex = good.trim().strip_prefix(KEY_FILE_PREFIX).expect("prefix");
        let bad = [
            String::new(),
            hex.to_owned(),
            good[..70].to_owned(),
            format!("{good}{good}"),
            good.replace("ab", "é"),
        ];
        for text in bad {
            assert!(ClusterKey::from_text(&text).is_err(), "{text}");
        }
    }
}
