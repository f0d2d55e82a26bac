//! A packet socket on one interface, with a receive ring and batched sending.
//!
//! The socket is used directly because pnet's datalink channel is not suitable for a real NIC. It
//! has no virtio-net header, so GSO frames would not be segmented and partial checksums would not
//! be completed. It also copies every frame, needs one system call per frame, and receives its own
//! output.
//!
//! Socket options:
//! - `PACKET_VNET_HDR` puts offload metadata in front of every frame, in both directions.
//! - `PACKET_IGNORE_OUTGOING` avoids copying the frames that the host itself sends.
//! - `PACKET_MR_ALLMULTI` receives solicitations for the VIPs, which are not configured on any
//!   kernel interface.
//! - `PACKET_QDISC_BYPASS` is deliberately not set. With it, the kernel drops GSO frames that the
//!   device cannot segment, and any frame that finds the device's queue full (`__dev_direct_xmit`).

use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};

use nix::sys::socket::{setsockopt, sockopt};

use super::filter::SocketFilterSpec;
use super::ring::{RingSlot, RxRing, SlotSize};
use super::sys::{self, FrameBuffer, SendBatch};
use crate::lane::api::DataPathError;

/// Size of the socket's send buffer: enough for a batch of GSO frames plus the kernel's overhead.
const SEND_BUFFER_BYTES: usize = 16 << 20;

/// The interface that a packet socket uses.
#[derive(Clone, Copy, Debug)]
pub struct SocketInterface<'a> {
    /// Name of the interface.
    pub name: &'a str,
    /// The index of the interface on which frames are sent.
    pub send_ifindex: u32,
    /// The index of the device on which frames are received. This is either the interface itself or
    /// a TAP device. The eBPF program uses the TAP device to pass frames to user space.
    pub receive_ifindex: u32,
    /// The kind of receive ring.
    pub slot_size: SlotSize,
}

/// An open packet socket.
#[derive(Debug)]
pub struct PacketSocket {
    interface_name: String,
    ifindex: u32,
    /// Whether the socket receives from a TAP device instead of the interface itself. The eBPF
    /// program uses that device to pass frames to user space.
    receives_from_tap_device: bool,
    ring: RxRing,
    slot_size: SlotSize,
    send_batch: SendBatch,
    fd: OwnedFd,
    ring_full_drops: u64,
}

/// The result of [`PacketSocket::send`].
#[derive(Debug, Default)]
pub struct SendResult {
    /// The number of frames that the kernel accepted.
    pub sent_frames: usize,
    /// The number of frames that the kernel rejected.
    pub failed_frames: usize,
    /// The error for the last rejected frame.
    pub error: Option<io::Error>,
}

impl PacketSocket {
    /// Opens a socket on an interface. Its filter initially rejects all frames.
    ///
    /// # Errors
    /// A system call failed. The error names the operation.
    pub fn open(attachment: &SocketInterface<'_>, slots: usize) -> Result<PacketSocket, DataPathError> {
        let SocketInterface { name, send_ifindex: index, receive_ifindex: listen, slot_size } = *attachment;
        let failed = |doing: &str| {
            let doing = format!("interface \"{name}\": {doing}");
            move |source| DataPathError::SystemCall { doing, source }
        };
        let fd = sys::open_packet_socket()
            .map_err(failed("failed to open a packet socket (needs CAP_NET_RAW)"))?;
        let option = |name, value| sys::set_packet_option(fd.as_fd(), name, value);
        option(libc::PACKET_VNET_HDR, 1).map_err(failed(
            "failed to enable PACKET_VNET_HDR, which is needed to forward GSO frames and partial checksums",
        ))?;
        option(libc::PACKET_IGNORE_OUTGOING, 1)
            .map_err(failed("failed to enable PACKET_IGNORE_OUTGOING (needs Linux 4.20)"))?;
        let mut nothing = SocketFilterSpec::default().to_bpf_program(false);
        sys::attach_filter(fd.as_fd(), &mut nothing).map_err(failed("failed to attach the socket filter"))?;
        let via_punt_device = listen != index;
        let ring =
            RxRing::new(fd.as_fd(), slots, slot_size).map_err(failed("failed to set up the receive ring"))?;
        if setsockopt(&fd, sockopt::SndBufForce, &SEND_BUFFER_BYTES).is_err() {
            setsockopt(&fd, sockopt::SndBuf, &SEND_BUFFER_BYTES)
                .map_err(|e| failed("failed to enlarge the send buffer")(e.into()))?;
        }
        let all_multicast = libc::packet_mreq {
            mr_ifindex: index as i32,
            mr_type: libc::PACKET_MR_ALLMULTI as u16,
            mr_alen: 0,
            mr_address: [0; 8],
        };
        sys::set_socket_option(fd.as_fd(), libc::SOL_PACKET, libc::PACKET_ADD_MEMBERSHIP, &all_multicast)
            .map_err(failed("failed to enable reception of all multicast frames"))?;
        sys::bind(fd.as_fd(), listen).map_err(failed("failed to bind the packet socket"))?;
        // Without an explicit address, frames would be sent on the device that the socket is bound
        // to.
        let batch = SendBatch::new(via_punt_device.then_some(index));
        Ok(PacketSocket {
            interface_name: name.to_owned(),
            ifindex: index,
            receives_from_tap_device: via_punt_device,
            ring,
            slot_size,
            send_batch: batch,
            fd,
            ring_full_drops: 0,
        })
    }

    /// Returns the name of the interface.
    pub fn interface_name(&self) -> &str {
        &self.interface_name
    }

    /// Returns the index that the interface had when the socket was opened.
    pub fn ifindex(&self) -> u32 {
        self.ifindex
    }

    /// Returns the kind of receive ring that the socket was opened with.
    pub fn slot_size(&self) -> SlotSize {
        self.slot_size
    }

    /// Returns the receive ring.
    pub fn ring(&mut self) -> &mut RxRing {
        &mut self.ring
    }

    /// See [`RxRing::frame_buffer`].
    pub fn frame_buffer(&self, slot: &RingSlot, len: usize) -> FrameBuffer {
        self.ring.frame_buffer(slot, len)
    }

    /// Replaces the socket filter with one that accepts the frames in `filter_spec`.
    ///
    /// # Errors
    /// The kernel rejects the filter.
    pub fn set_filter(&self, filter_spec: &SocketFilterSpec) -> io::Result<()> {
        sys::attach_filter(self.fd.as_fd(), &mut filter_spec.to_bpf_program(self.receives_from_tap_device))
    }

    /// Returns the number of frames lost to a full ring since the socket was opened.
    pub fn ring_full_drops(&mut self) -> u64 {
        if let Ok((_, lost)) = sys::take_statistics(self.fd.as_fd()) {
            self.ring_full_drops += u64::from(lost);
        }
        self.ring_full_drops
    }

    /// Takes the error pending on the socket.
    pub fn take_error(&self) -> Option<io::Error> {
        sys::take_error(self.fd.as_fd())
    }

    /// Sends frames without blocking. Each buffer holds a virtio-net header followed by a frame. If
    /// the kernel rejects one frame, the following frames are still sent.
    ///
    /// # Safety
    /// Every buffer must describe readable memory that is not written during the call.
    pub unsafe fn send(&mut self, pieces: &[FrameBuffer]) -> SendResult {
        let mut outcome = SendResult::default();
        let mut rest = pieces;
        while !rest.is_empty() {
            // SAFETY: the caller guarantees that the buffers in `pieces` are valid, and `rest` is a
            // suffix of `pieces`.
            match unsafe { self.send_batch.send(self.fd.as_fd(), rest) } {
                Ok(n) => {
                    outcome.sent_frames += n;
                    rest = &rest[n.min(rest.len())..];
                }
                Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
                Err(e) => {
                    // These errors concern the interface or the socket, so the remaining frames
                    // would fail too.
                    let all = matches!(
                        e.raw_os_error(),
                        Some(libc::ENETDOWN | libc::ENXIO | libc::ENODEV | libc::EAGAIN)
                    );
                    let n = if all { rest.len() } else { 1 };
                    outcome.failed_frames += n;
                    outcome.error = Some(e);
                    rest = &rest[n..];
                }
            }
        }
        outcome
    }
}

impl AsFd for PacketSocket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.fd.as_fd()
    }
}

impl AsRawFd for PacketSocket {
    fn as_raw_fd(&self) -> i32 {
        self.fd.as_raw_fd()
    }
}
