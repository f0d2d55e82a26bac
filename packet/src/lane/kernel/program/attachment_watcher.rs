//! Notices when another process detaches the eBPF program from an interface, for example with
//! `tc qdisc del dev eth0 clsact` or `bpftool link detach`.
//!
//! The kernel sends no notification for a detached link, so the attachments are polled. Each query
//! takes the kernel's global network lock (RTNL) and may block. The queries therefore run on their
//! own thread, and the engine thread only reads a flag.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::sync::{Arc, Weak};
use std::time::Duration;

use super::link::BpfLink;
use crate::netlink::traffic_control;

/// The interval between two checks of each attachment.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The stack size of the thread. It is small because the daemon locks its memory.
const STACK_SIZE: usize = 128 << 10;

/// The state of one attachment of the eBPF program.
#[derive(Debug)]
pub struct AttachmentState {
    ifindex: u32,
    /// The BPF link, or `None` for a `clsact` filter. The reference is weak, because an open link
    /// keeps the program attached.
    link: Option<Weak<BpfLink>>,
    is_lost: AtomicBool,
}

impl AttachmentState {
    /// Creates the state of a program that has just been attached to the interface `ifindex`.
    pub fn new(ifindex: u32, link: Option<&Arc<BpfLink>>) -> Arc<AttachmentState> {
        Arc::new(AttachmentState { ifindex, link: link.map(Arc::downgrade), is_lost: AtomicBool::new(false) })
    }

    /// Returns whether the program was found to be detached.
    pub fn is_lost(&self) -> bool {
        self.is_lost.load(Ordering::Relaxed)
    }

    fn check(&self) -> io::Result<()> {
        let is_lost = match &self.link {
            Some(link) => link.upgrade().map_or(Ok(false), |link| link.is_defunct())?,
            None => !traffic_control::has_ingress_filter(self.ifindex)?,
        };
        self.is_lost.fetch_or(is_lost, Ordering::Relaxed);
        Ok(())
    }
}

/// A handle to the thread that checks the attachments. The thread exits when the handle is dropped.
#[derive(Debug)]
pub struct AttachmentWatcher(Sender<Weak<AttachmentState>>);

impl AttachmentWatcher {
    /// Starts the thread in the caller's network namespace.
    ///
    /// # Errors
    /// The thread cannot be created.
    pub fn start() -> io::Result<AttachmentWatcher> {
        let (sender, receiver) = channel();
        std::thread::Builder::new()
            .name("komainu-attach".to_owned())
            .stack_size(STACK_SIZE)
            .spawn(move || check_attachments(&receiver))?;
        Ok(AttachmentWatcher(sender))
    }

    /// Checks `attachment` periodically until it is dropped.
    pub fn watch(&self, attachment: &Arc<AttachmentState>) {
        // The thread keeps the receiver for as long as this sender exists.
        let _ = self.0.send(Arc::downgrade(attachment));
    }
}

fn check_attachments(added: &Receiver<Weak<AttachmentState>>) {
    let mut attachments: Vec<Weak<AttachmentState>> = Vec::new();
    loop {
        match added.recv_timeout(CHECK_INTERVAL) {
            Ok(attachment) => attachments.push(attachment),
            Err(RecvTimeoutError::Disconnected) => return,
            Err(RecvTimeoutError::Timeout) => {
                attachments.retain(|attachment| attachment.strong_count() > 0);
                for attachment in attachments.iter().filter_map(Weak::upgrade) {
                    if let Err(error) = attachment.check() {
                        tracing::debug!(%error, "failed to check whether the eBPF program is attached");
                    }
                }
            }
        }
    }
}
