//! Chooses the size of each interface's receive ring.
//!
//! A site may have a hundred VLANs, most of which carry little traffic. Only the first two
//! interfaces therefore start with a full ring. Any other interface gets one with its first burst
//! of frames. The kernel cannot resize a ring that is in use, so the socket is replaced.

use std::collections::VecDeque;
use std::thread::JoinHandle;

use super::filter::SocketFilterSpec;
use super::ring::SlotSize;
use super::run::EngineThread;
use super::socket::{PacketSocket, SocketInterface};
use crate::lane::api::DataPathError;
use crate::port::Port;

/// A minimal ring is replaced once this many frames wait in it, which is an eighth of its slots.
pub(super) const BURST_FRAMES: usize = 16;
/// The maximum number of rings with large slots, which take 34 MB each. Further busy interfaces get
/// small slots.
const MAX_LARGE_RINGS: usize = 8;

/// The interfaces whose rings are about to be replaced.
#[derive(Debug, Default)]
pub(super) struct RingGrowth {
    waiting_ports: VecDeque<Port>,
    /// The ports that keep their minimal ring, because the kernel had no memory for a larger one.
    failed_ports: Vec<Port>,
    /// The thread that opens the socket for the first waiting port. Opening or closing a packet
    /// socket blocks for tens of milliseconds.
    opener: Option<JoinHandle<Result<PacketSocket, DataPathError>>>,
}

impl RingGrowth {
    /// Requests a full ring for an interface.
    pub(super) fn request(&mut self, port: Port) {
        if !self.waiting_ports.contains(&port) && !self.failed_ports.contains(&port) {
            self.waiting_ports.push_back(port);
        }
    }
}

/// Returns the kind of ring with which an interface starts.
pub(super) fn initial_slot_size(port: Port, has_fast_path: bool) -> SlotSize {
    match port {
        // Few large frames get past an eBPF program, which handles most bulk traffic itself.
        Port::SERVICE | Port::INSIDE if has_fast_path => SlotSize::Small,
        Port::SERVICE | Port::INSIDE => SlotSize::Large,
        _ => SlotSize::Minimal,
    }
}

impl EngineThread {
    /// Starts or finishes the replacement of the next minimal ring. Never blocks.
    pub(super) fn grow_rings(&mut self) {
        let Some(&port) = self.ring_growth.waiting_ports.front() else { return };
        if self.ring_growth.opener.is_none() {
            self.ring_growth.opener = self.open_socket_in_background(port);
        }
        let Some(opener) = self.ring_growth.opener.take_if(|opener| opener.is_finished()) else {
            if self.ring_growth.opener.is_none() {
                self.ring_growth.waiting_ports.pop_front();
            }
            return;
        };
        match opener.join() {
            Ok(Ok(socket)) => self.replace_socket(port, socket),
            failure => {
                let error = failure.ok().and_then(Result::err).map(|error| error.to_string());
                tracing::warn!(error, "failed to enlarge a receive ring: bursts of frames may be lost");
                self.ring_growth.failed_ports.push(port);
            }
        }
        self.ring_growth.waiting_ports.pop_front();
    }

    fn open_socket_in_background(
        &self,
        port: Port,
    ) -> Option<JoinHandle<Result<PacketSocket, DataPathError>>> {
        let old = self.sockets[port.index()].as_ref()?;
        let large_rings = self.sockets.iter().flatten().filter(|s| s.slot_size() == SlotSize::Large).count();
        let is_large = self.fast_path.is_none() && large_rings < MAX_LARGE_RINGS;
        let slot_size = if is_large { SlotSize::Large } else { SlotSize::Small };
        let (name, send_ifindex) = (old.interface_name().to_owned(), old.ifindex());
        let punt_device = self.fast_path.as_ref().and_then(|fast_path| fast_path.punt_device(port));
        let (receive_ifindex, slots) = (punt_device.unwrap_or(send_ifindex), self.rx_ring_slot_count);
        let open = move || {
            PacketSocket::open(
                &SocketInterface { name: &name, send_ifindex, receive_ifindex, slot_size },
                slots,
            )
        };
        std::thread::Builder::new().name("komainu-ring".to_owned()).spawn(open).ok()
    }

    /// Switches to the socket `new`. Both sockets accept frames between two system calls, so a frame
    /// may be forwarded twice, but none is lost.
    fn replace_socket(&mut self, port: Port, new: PacketSocket) {
        // The interface may have been created again in the meantime.
        let old = self.sockets[port.index()].as_ref().filter(|old| old.ifindex() == new.ifindex());
        let is_switched = old.is_some_and(|old| {
            new.set_filter(&self.filter_spec).is_ok() && old.set_filter(&SocketFilterSpec::default()).is_ok()
        });
        let mut unused = Some(new);
        if is_switched {
            while self.receive_batch(port) > 0 {}
            tracing::debug!(interface = self.interface_names[port.index()], "enlarged the receive ring");
            std::mem::swap(&mut self.sockets[port.index()], &mut unused);
            self.stats.rx_drops_of_closed_sockets += unused.as_mut().map_or(0, PacketSocket::ring_full_drops);
        }
        // If the thread cannot start, the socket is closed here.
        let _ = std::thread::Builder::new().name("komainu-ring".to_owned()).spawn(move || drop(unused));
    }
}
