//! The memory-mapped receive ring of a packet socket (TPACKET_V2, see
//! `Documentation/networking/packet_mmap.rst`).
//!
//! Version 3 is not used because it delivers whole blocks, and delivers a partly filled block only
//! after a timeout of at least a millisecond. That exceeds the latency budget of a frame. The cost
//! of version 2 is that every slot must be large enough for the largest GSO frame.
//!
//! A slot contains, in this order: `tpacket2_hdr`, `sockaddr_ll`, headroom for additional headers,
//! the virtio-net header, and the frame. The last two are adjacent, so a frame that was rewritten
//! in place can be sent directly from its slot.
//!
//! Slots are taken in order, and are all released together after their batch has been sent.

use std::io;
use std::os::fd::BorrowedFd;
use std::ptr::NonNull;
use std::sync::atomic::{AtomicU32, Ordering};

use super::sys::{self, FrameBuffer, RingMapping};
use crate::lane::virtio_net::VNET_HDR_LEN;

/// Size of a ring block in bytes, a power of two. It is deliberately too large for the page
/// allocator, so that the kernel uses vmalloc and can reschedule between pages. With smaller
/// blocks, a kernel without preemption (`CONFIG_PREEMPT_NONE`) zeroes the whole ring without
/// yielding the CPU. In a virtual machine that can take 50 to 100 ms, and blocks even the real-time
/// thread that renews leases.
const RING_BLOCK_BYTES: usize = 8 << 20;
/// The largest allocation of the page allocator, with `MAX_PAGE_ORDER` 10
/// (`include/linux/mmzone.h`) and 4 KiB pages.
const MAX_PAGE_ALLOCATION_BYTES: usize = 4096 << 10;
const _: () = assert!(RING_BLOCK_BYTES > MAX_PAGE_ALLOCATION_BYTES);
/// The number of frame slots in one block of the receive ring. This is the largest number for which
/// a slot still holds a 64 KiB packet, a link-layer header with a VLAN tag, and the slot's own
/// headers.
pub const SLOTS_PER_BLOCK: usize = 127;
/// The size of a receive ring slot in bytes, a multiple of `TPACKET_ALIGNMENT`.
pub const RING_SLOT_BYTES: usize =
    RING_BLOCK_BYTES / SLOTS_PER_BLOCK / libc::TPACKET_ALIGNMENT * libc::TPACKET_ALIGNMENT;
/// Bytes reserved before the virtio-net header, so that a VLAN tag or an outer header can be added
/// in place.
pub const HEADROOM: usize = 64;
/// The largest frame that is guaranteed to fit into a slot: a 64 KiB packet with an Ethernet
/// header.
pub const MAX_FRAME_LEN: usize = 65536 + 14;

const _: () =
    assert!(RING_SLOT_BYTES >= MAX_FRAME_LEN + libc::TPACKET2_HDRLEN + 16 + 16 + HEADROOM + VNET_HDR_LEN);

/// A frame in the ring, valid until [`RxRing::release_slots`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RingSlot {
    /// Offset of the frame's first byte in the mapping.
    frame_offset: usize,
    /// The number of bytes of the frame that are in the slot.
    len: usize,
    /// Whether the frame was longer than the slot.
    pub truncated: bool,
    /// The VLAN tag (priority and VLAN ID) that the kernel removed from the frame.
    pub vlan: Option<u16>,
}

impl RingSlot {
    /// Returns the length of the frame in bytes.
    pub fn len(&self) -> usize {
        self.len
    }
}

/// The receive ring of one packet socket.
#[derive(Debug)]
pub struct RxRing {
    mapping: RingMapping,
    slot_count: usize,
    /// The index of the next slot to check for a frame.
    next_slot: usize,
    /// The number of slots before `next_slot` that have been taken and not released yet.
    unreleased_slots: usize,
}

impl RxRing {
    /// Creates the ring on a socket that is not bound yet. `slots` is rounded up to whole blocks.
    ///
    /// # Errors
    /// The kernel is out of memory or rejects a socket option.
    pub fn new(fd: BorrowedFd<'_>, slots: usize) -> io::Result<RxRing> {
        sys::set_packet_option(fd, libc::PACKET_VERSION, libc::tpacket_versions::TPACKET_V2 as _)?;
        sys::set_packet_option(fd, libc::PACKET_RESERVE, HEADROOM as _)?;
        let blocks = slots.div_ceil(SLOTS_PER_BLOCK).max(1);
        let slots = blocks * SLOTS_PER_BLOCK;
        let request = libc::tpacket_req {
            tp_block_size: RING_BLOCK_BYTES as u32,
            tp_block_nr: blocks as u32,
            tp_frame_size: RING_SLOT_BYTES as u32,
            tp_frame_nr: slots as u32,
        };
        sys::set_socket_option(fd, libc::SOL_PACKET, libc::PACKET_RX_RING, &request)?;
        Ok(RxRing {
            mapping: RingMapping::new(fd, blocks * RING_BLOCK_BYTES)?,
            slot_count: slots,
            next_slot: 0,
            unreleased_slots: 0,
        })
    }

    /// Takes the next received frame, if there is one.
    pub fn take_frame(&mut self) -> Option<RingSlot> {
        if self.unreleased_slots == self.slot_count {
            return None;
        }
        let base = self.slot_offset(self.next_slot);
        if self.slot_status(base).load(Ordering::Acquire) & libc::TP_STATUS_USER == 0 {
            return None;
        }
        // SAFETY: `base` is the start of a slot, which is aligned to TPACKET_ALIGNMENT and begins
        // with this header. The status bit shows that the kernel has finished writing the slot and
        // will not touch it until it is released.
        let head: libc::tpacket2_hdr = unsafe { self.ptr_at(base).cast::<libc::tpacket2_hdr>().read() };
        self.next_slot = (self.next_slot + 1) % self.slot_count;
        self.unreleased_slots += 1;

        let mac = usize::from(head.tp_mac);
        // The kernel's header is trusted, but the offset and the length are still clamped so that a
        // wrong value cannot produce an out-of-bounds pointer.
        let room = RING_SLOT_BYTES.saturating_sub(mac);
        let len =
            if mac < VNET_HDR_LEN + libc::TPACKET2_HDRLEN { 0 } else { (head.tp_snaplen as usize).min(room) };
        let vlan = (head.tp_status & libc::TP_STATUS_VLAN_VALID != 0).then_some(head.tp_vlan_tci);
        Some(RingSlot {
            frame_offset: base + mac.min(RING_SLOT_BYTES),
            len,
            truncated: head.tp_len > head.tp_snaplen,
            vlan,
        })
    }

    /// Returns the virtio-net header and the frame of a slot that has been taken and not released
    /// yet.
    pub fn header_and_frame_mut(&mut self, slot: &RingSlot) -> (&mut [u8; VNET_HDR_LEN], &mut [u8]) {
        assert!(
            slot.frame_offset >= VNET_HDR_LEN && slot.frame_offset + slot.len <= self.mapping.len(),
            "a received frame must lie within the memory of the receive ring"
        );
        // SAFETY: the assertion checked that both are inside the mapping, and they do not overlap.
        // The slot belongs to us until `release_slots`, and `&mut self` ensures that there are no
        // other references into the ring.
        unsafe {
            let frame = self.ptr_at(slot.frame_offset);
            let head = frame.sub(VNET_HDR_LEN);
            (
                &mut *head.as_ptr().cast::<[u8; VNET_HDR_LEN]>(),
                std::slice::from_raw_parts_mut(frame.as_ptr(), slot.len),
            )
        }
    }

    /// Returns the memory to send for a slot: the virtio-net header and the first `len` bytes of
    /// the frame. It is valid until [`RxRing::release_slots`].
    pub fn frame_buffer(&self, slot: &RingSlot, len: usize) -> FrameBuffer {
        assert!(
            slot.frame_offset >= VNET_HDR_LEN
                && len <= slot.len
                && slot.frame_offset + slot.len <= self.mapping.len()
        );
        // SAFETY: the assertion checked that the pointer stays inside the mapping.
        let base = unsafe { self.ptr_at(slot.frame_offset).sub(VNET_HDR_LEN) };
        FrameBuffer { start_ptr: base.as_ptr(), len: len + VNET_HDR_LEN }
    }

    /// Returns all taken slots to the kernel, which invalidates their [`RingSlot`] values.
    pub fn release_slots(&mut self) {
        let first = (self.next_slot + self.slot_count - self.unreleased_slots) % self.slot_count;
        for i in 0..self.unreleased_slots {
            let base = self.slot_offset((first + i) % self.slot_count);
            self.slot_status(base).store(libc::TP_STATUS_KERNEL, Ordering::Release);
        }
        self.unreleased_slots = 0;
    }

    /// Returns the offset of a slot in the mapping. Slots do not cross block boundaries.
    fn slot_offset(&self, index: usize) -> usize {
        index / SLOTS_PER_BLOCK * RING_BLOCK_BYTES + index % SLOTS_PER_BLOCK * RING_SLOT_BYTES
    }

    fn ptr_at(&self, offset: usize) -> NonNull<u8> {
        debug_assert!(offset <= self.mapping.len());
        // SAFETY: callers pass offsets within the mapping or its end.
        unsafe { self.mapping.base().add(offset) }
    }

    fn slot_status(&self, slot_base: usize) -> &AtomicU32 {
        // SAFETY: the first field of a slot is the 32-bit status word, aligned to 16; the kernel
        // and we access it by atomic loads and stores only.
        unsafe { AtomicU32::from_ptr(self.ptr_at(slot_base).cast::<u32>().as_ptr()) }
    }
}
