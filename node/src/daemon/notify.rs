//! Sends sd_notify(3) messages to systemd from a separate thread.
//!
//! A service manager that hangs or has crashed stops reading its socket, and a direct write would
//! block once the socket is full.

use std::io;
use std::sync::OnceLock;
use std::time::Duration;

use komainu_system::output_queue::{OutputQueue, QueueLimits};
use sd_notify::NotifyState;

/// The capacity of the notification queue. Later messages supersede earlier ones, so a small queue
/// is enough. It must hold a state change, a status line and a few watchdog pings.
const QUEUE_LIMITS: QueueLimits = QueueLimits { max_messages: 16, max_bytes: 64 << 10 };
/// How long the exiting process waits for systemd to read the queued messages.
const FLUSH_TIMEOUT: Duration = Duration::from_millis(200);

static NOTIFICATION_QUEUE: OnceLock<Option<OutputQueue>> = OnceLock::new();

/// Queues `state` for sending, in call order. Never blocks.
pub(super) fn send(state: &[NotifyState<'_>]) {
    let outbox = NOTIFICATION_QUEUE.get_or_init(|| {
        std::env::var_os("NOTIFY_SOCKET")?;
        match OutputQueue::start("komainu-notify", QUEUE_LIMITS, send_to_systemd, |_| {}) {
            Ok(outbox) => Some(outbox),
            Err(error) => {
                tracing::warn!("failed to notify systemd: {error}");
                None
            }
        }
    });
    if let Some(outbox) = outbox {
        let lines: Vec<String> = state.iter().map(ToString::to_string).collect();
        outbox.push(lines.join("\n").into_bytes());
    }
}

/// Waits a bounded time for the queued messages to be sent. Call this before the process exits.
pub(super) fn flush() {
    if let Some(Some(outbox)) = NOTIFICATION_QUEUE.get() {
        outbox.flush(FLUSH_TIMEOUT, FLUSH_TIMEOUT);
    }
}

fn send_to_systemd(message: &[u8]) -> io::Result<()> {
    let text = std::str::from_utf8(message).map_err(io::Error::other)?;
    let sent = sd_notify::notify(&[NotifyState::Custom(text)]);
    if let Err(error) = &sent {
        tracing::debug!("failed to notify systemd: {error}");
    }
    sent
}
