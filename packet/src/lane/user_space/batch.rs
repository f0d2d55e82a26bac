//! Collects outgoing frames so that one system call can send many of them.

use std::io;

use super::ring::RingSlot;
use super::socket::PacketSocket;
use super::sys::FrameBuffer;
use crate::engine::LeaseRequiredToSend;
use crate::lane::virtio_net::VNET_HDR_LEN;
use crate::lease::LeaseTable;
use crate::port::Port;
use crate::time::BootTime;

/// Maximum number of frames in a transmit batch. Larger batches would save few additional system
/// calls, and their frames would block slots of the receive ring for longer.
pub const MAX_BATCH_FRAMES: usize = 64;

/// The data path's sockets, indexed by [`Port`]. A socket is `None` while its interface is missing.
pub type PortSockets = Vec<Option<PacketSocket>>;

/// A batch of frames that are waiting to be sent.
#[derive(Debug, Default)]
pub struct TxBatch {
    items: Vec<BatchEntry>,
    /// Storage for the frames that are not in a receive ring, each preceded by its virtio-net
    /// header.
    copied_frame_bytes: Vec<u8>,
    frame_buffers: Vec<FrameBuffer>,
}

#[derive(Debug)]
struct BatchEntry {
    egress: Port,
    lease_condition: LeaseRequiredToSend,
    storage: FrameStorage,
}

#[derive(Debug)]
enum FrameStorage {
    /// The frame was rewritten in place in the receive ring of `ingress`.
    RingSlot { ingress: Port, slot: RingSlot },
    /// The frame is stored in the batch's own buffer.
    Buffered { start: usize, len: usize },
}

/// The result of sending a batch.
#[derive(Debug, Default)]
pub struct FlushResult {
    /// The number of frames that the kernel accepted.
    pub sent_frames: usize,
    /// The number of frames that were dropped because their lease had expired.
    pub lease_expired_drops: usize,
    /// The number of frames that the kernel rejected or whose interface is missing.
    pub failed_frames: usize,
    /// The error for the last rejected frame.
    pub error: Option<io::Error>,
}

impl TxBatch {
    /// Returns whether the batch is full and needs a [`TxBatch::flush`].
    pub fn is_full(&self) -> bool {
        self.items.len() >= MAX_BATCH_FRAMES
    }

    /// Returns whether there is nothing to send.
    pub fn is_empty(&self) -> bool {
        self.items.is_empty()
    }

    /// Adds a frame that was rewritten in its ring slot. The slot must not be released before the
    /// next flush.
    pub fn push_ring_slot(
        &mut self,
        ingress: Port,
        slot: RingSlot,
        egress: Port,
        lease_condition: LeaseRequiredToSend,
    ) {
        self.items.push(BatchEntry {
            egress,
            lease_condition,
            storage: FrameStorage::RingSlot { ingress, slot },
        });
    }

    /// Adds a complete frame without offload metadata.
    pub fn push_frame(&mut self, frame: &[u8], egress: Port, lease_condition: LeaseRequiredToSend) {
        let start = self.copied_frame_bytes.len();
        self.copied_frame_bytes.extend_from_slice(&[0; VNET_HDR_LEN]);
        self.copied_frame_bytes.extend_from_slice(frame);
        self.items.push(BatchEntry {
            egress,
            lease_condition,
            storage: FrameStorage::Buffered { start, len: frame.len() + VNET_HDR_LEN },
        });
    }

    /// Adds a frame that is already preceded by its virtio-net header.
    pub fn push_with_vnet_header(
        &mut self,
        bytes: &[u8],
        egress: Port,
        lease_condition: LeaseRequiredToSend,
    ) {
        let start = self.copied_frame_bytes.len();
        self.copied_frame_bytes.extend_from_slice(bytes);
        self.items.push(BatchEntry {
            egress,
            lease_condition,
            storage: FrameStorage::Buffered { start, len: bytes.len() },
        });
    }

    /// Sends all frames whose lease is still valid at `now`, which must be the current time.
    ///
    /// The leases are checked again because any amount of time may have passed since the engine
    /// checked them: the process may have been stopped, or the whole machine paused.
    pub fn flush(
        &mut self,
        sockets: &mut [Option<PacketSocket>],
        leases: &LeaseTable,
        now: BootTime,
    ) -> FlushResult {
        let mut flushed = FlushResult::default();
        if self.is_empty() {
            return flushed;
        }
        const { assert!(Port::MAX_INTERFACES <= u128::BITS as usize) };
        let mut remaining_ports = self.items.iter().fold(0u128, |used, item| used | 1 << item.egress.index());
        while remaining_ports != 0 {
            let egress = Port::ALL[remaining_ports.trailing_zeros() as usize];
            remaining_ports &= remaining_ports - 1;
            self.frame_buffers.clear();
            for item in self.items.iter().filter(|i| i.egress == egress) {
                if !item.lease_condition.is_satisfied(leases, now) {
                    flushed.lease_expired_drops += 1;
                    continue;
                }
                self.frame_buffers.push(match &item.storage {
                    FrameStorage::Buffered { start, len } => FrameBuffer {
                        start_ptr: self.copied_frame_bytes[*start..*start + *len].as_ptr(),
                        len: *len,
                    },
                    FrameStorage::RingSlot { ingress, slot } => match &sockets[ingress.index()] {
                        Some(socket) => socket.frame_buffer(slot, slot.len()),
                        None => continue,
                    },
                });
            }
            let Some(socket) = &mut sockets[egress.index()] else {
                flushed.failed_frames += self.frame_buffers.len();
                continue;
            };
            if self.frame_buffers.is_empty() {
                continue;
            }
            // SAFETY: each frame buffer points into the batch's buffer or into a ring slot. The
            // batch's buffer is not modified during the call. Ring slots are released only after
            // the flush.
            let sent = unsafe { socket.send(&self.frame_buffers) };
            flushed.sent_frames += sent.sent_frames;
            flushed.failed_frames += sent.failed_frames;
            flushed.error = sent.error.or(flushed.error);
        }
        self.items.clear();
        self.copied_frame_bytes.clear();
        flushed
    }
}
