//! Tells a node that it has missed a rotation of the secret.
//!
//! Such a node hears no other node, so it would take over as soon as the VIPs were free for a moment.
//! Nothing could then make it step down. A balancer that can read its heartbeat with a retired secret
//! therefore replies with a notice under that secret. The notice names the node's process, so it cannot
//! be replayed to another one.

use std::time::Duration;

use komainu_proto::domain::NodeId;
use komainu_protocol::gossip::Heartbeat;
use komainu_state::encryption::{MessageCipher, MessageKind};
use komainu_state::time::Instant;

use super::heartbeat_thread::receiver_aad;

/// At most this many undecryptable heartbeats are examined per [`EXAMINATION_WINDOW`], because anyone can
/// send them.
const MAX_EXAMINATIONS: u32 = 16;
const EXAMINATION_WINDOW: Duration = Duration::from_millis(200);

/// Creates the notices.
#[derive(Debug, Default)]
pub(super) struct LockOutNotices {
    window_started_at: Instant,
    examinations: u32,
}

impl LockOutNotices {
    /// Returns the sender of the undecryptable heartbeat `sealed` and the notice for it, if that sender
    /// uses a retired secret. `me` is this node.
    pub(super) fn reply_to(
        &mut self,
        cipher: &MessageCipher,
        me: NodeId,
        sealed: &[u8],
        now: Instant,
    ) -> Option<(NodeId, Vec<u8>)> {
        if now.duration_since(self.window_started_at) >= EXAMINATION_WINDOW {
            *self = LockOutNotices { window_started_at: now, examinations: 0 };
        }
        if self.examinations >= MAX_EXAMINATIONS {
            return None;
        }
        self.examinations += 1;
        let (retired, plain) =
            cipher.decrypt_with_retired_secret(MessageKind::Heartbeat, &receiver_aad(me), sealed)?;
        let beat = Heartbeat::decode(&plain).ok()?;
        let (node, cipher) = (beat.from.node(), MessageCipher::new(&retired).ok()?);
        Some((
            node,
            cipher.encrypt(MessageKind::LockOut, &receiver_aad(node), &beat.instance_id.to_be_bytes()),
        ))
    }
}

/// Returns the process that a decrypted notice names.
pub(super) fn decode_notice(plain: &[u8]) -> Option<u64> {
    plain.try_into().ok().map(u64::from_be_bytes)
}
