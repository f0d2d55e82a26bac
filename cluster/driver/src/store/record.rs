//! Keys and values of the log database. Each value has a checksum over both key and value. The
//! checksum therefore also detects a value that is stored under the wrong key.

use prost_raft::Message;
use raft::eraftpb::{Entry, HardState};

/// Key of this node's Raft ID.
pub(super) const RAFT_ID_KEY: &[u8] = b"m/raft_id";
/// Key of the Raft ID that was last retired. Earlier releases ignore it, and may write a new Raft ID
/// beside it.
pub(super) const RETIRED_RAFT_ID_KEY: &[u8] = b"m/retired";
/// Key of the highest term at the last retirement. Earlier releases ignore it.
pub(super) const ABANDONED_TERM_KEY: &[u8] = b"m/abandoned_term";
/// Key of the term, vote and commit index.
pub(super) const HARD_STATE_KEY: &[u8] = b"m/hard_state";
/// Key of the reference to the current snapshot file.
pub(super) const SNAPSHOT_KEY: &[u8] = b"m/snapshot";
/// Key of the sequence number of the latest write.
pub(super) const WRITE_SEQUENCE_KEY: &[u8] = b"m/sequence";
/// The database key prefix of Raft log entries. A large entry is split across several keys.
pub(super) const ENTRY_KEY_PREFIX: &[u8] = b"e/";
/// The maximum size of one piece of a Raft log entry. The sled database keeps up to 16 values in a
/// tree leaf, and moves leaves above 128 KiB into separate files. Those files need an extra fsync
/// and are rarely removed. Earlier releases wrote pieces of 16 KiB.
pub(super) const MAX_LOG_ENTRY_FRAGMENT_LEN: usize = 7 << 10;

/// Returns the database key for part number `piece` of the Raft log entry at `index`. Large entries
/// are split across several keys, which sort by log index and then by part number.
pub(super) fn entry_key(index: u64, piece: u32) -> [u8; 14] {
    let mut key = [0; 14];
    key[..2].copy_from_slice(ENTRY_KEY_PREFIX);
    key[2..10].copy_from_slice(&index.to_be_bytes());
    key[10..].copy_from_slice(&piece.to_be_bytes());
    key
}

/// Returns the log index and piece number of a key built by [`entry_key`].
pub(super) fn parse_entry_key(key: &[u8]) -> Option<(u64, u32)> {
    let rest: &[u8; 12] = key.strip_prefix(ENTRY_KEY_PREFIX)?.try_into().ok()?;
    let (index, piece) = rest.split_at(8);
    Some((u64::from_be_bytes(index.try_into().ok()?), u32::from_be_bytes(piece.try_into().ok()?)))
}

/// Returns the payload prefixed with its checksum.
pub(super) fn with_checksum(key: &[u8], payload: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(payload.len() + 4);
    out.extend_from_slice(&checksum(key, payload).to_be_bytes());
    out.extend_from_slice(payload);
    out
}

/// Verifies the checksum of a value and returns its payload.
pub(super) fn verify_checksum<'a>(key: &[u8], value: &'a [u8]) -> Result<&'a [u8], String> {
    match value.split_first_chunk::<4>() {
        Some((sum, payload)) if u32::from_be_bytes(*sum) == checksum(key, payload) => Ok(payload),
        _ => Err(format!("checksum mismatch in the database record {}", key.escape_ascii())),
    }
}

/// Returns the CRC-32 (IEEE 802.3) of the key and payload.
pub(super) fn checksum(key: &[u8], payload: &[u8]) -> u32 {
    let mut crc = crc32fast::Hasher::new();
    crc.update(key);
    crc.update(payload);
    crc.finalize()
}

/// Splits a Raft log entry into one or more pieces. The first byte of each piece indicates whether
/// more pieces follow.
pub(super) fn split_log_entry(entry: &Entry) -> Vec<Vec<u8>> {
    let bytes = entry.encode_to_vec();
    let count = bytes.len().div_ceil(MAX_LOG_ENTRY_FRAGMENT_LEN).max(1);
    (0..count)
        .map(|i| {
            let piece =
                &bytes[i * MAX_LOG_ENTRY_FRAGMENT_LEN..bytes.len().min((i + 1) * MAX_LOG_ENTRY_FRAGMENT_LEN)];
            [&[u8::from(i + 1 < count)][..], piece].concat()
        })
        .collect()
}

pub(super) fn decode_entry(bytes: &[u8]) -> Result<Entry, String> {
    Entry::decode(bytes).map_err(|e| format!("failed to decode a Raft log entry: {e}"))
}

pub(super) fn encode_hard_state(hard_state: &HardState) -> Vec<u8> {
    hard_state.encode_to_vec()
}

pub(super) fn decode_hard_state(bytes: &[u8]) -> Result<HardState, String> {
    HardState::decode(bytes).map_err(|e| format!("failed to decode the stored Raft term and vote: {e}"))
}
