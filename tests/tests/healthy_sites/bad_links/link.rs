//! The bad link between the clients and their router. It needs no netem in the kernel.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::io::Read;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use anyhow::Result;
use etherparse::{SlicedPacket, TransportSlice};
use komainu_lab::Lab;
use komainu_tests::kit::Rng;
use nix::poll::{PollFd, PollFlags, poll};
use socket2::Socket;

use super::site::{LinkFaults, Site};
use crate::wire::{MAX_FRAME_BYTES, open_port};

pub const LINK_HOST: &str = "link";
const MAX_LATE_COPY_MS: u64 = 3000;
const MAX_REORDERING_MS: u64 = 300;
const MAX_WAIT: Duration = Duration::from_millis(200);

/// A frame with its time of departure, its serial number and the index of its outgoing port.
type QueuedFrame = Reverse<(Instant, u64, usize, Vec<u8>)>;

pub struct Link {
    is_stopped: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Link {
    pub fn start(lab: &Lab, site: &Site) -> Result<Link> {
        let host = lab.host(LINK_HOST);
        let open = |port: usize| host.run_in_namespace(|| open_port(&host.interfaces()[port].name));
        let ports = [open(0)?, open(1)?];
        let is_stopped = Arc::new(AtomicBool::new(false));
        let (site, stop) = (*site, Arc::clone(&is_stopped));
        let thread = thread::spawn(move || copy_frames(&ports, &site, &stop));
        Ok(Link { is_stopped, thread: Some(thread) })
    }
}

impl Drop for Link {
    fn drop(&mut self) {
        self.is_stopped.store(true, Ordering::Relaxed);
        let _ = self.thread.take().map(JoinHandle::join);
    }
}

fn copy_frames(ports: &[Socket; 2], site: &Site, is_stopped: &AtomicBool) {
    let mut rng = Rng::new(!site.seed);
    let mut queue = BinaryHeap::<QueuedFrame>::new();
    let mut serial_number = 0;
    let mut buffer = [0; MAX_FRAME_BYTES];
    while !is_stopped.load(Ordering::Relaxed) {
        let wait = queue.peek().map_or(MAX_WAIT, |next| next.0.0.saturating_duration_since(Instant::now()));
        let mut fds = ports.each_ref().map(|port| PollFd::new(port.as_fd(), PollFlags::POLLIN));
        let _ = poll(&mut fds, wait.min(MAX_WAIT).as_micros().div_ceil(1000) as u16);
        for (index, mut port) in ports.iter().enumerate() {
            while let Ok(len) = port.read(&mut buffer) {
                for delay_ms in draw_delays(&mut rng, site.faults, &buffer[..len]) {
                    serial_number += 1;
                    let due = Instant::now() + Duration::from_millis(delay_ms);
                    queue.push(Reverse((due, serial_number, 1 - index, buffer[..len].to_vec())));
                }
            }
        }
        while queue.peek().is_some_and(|next| next.0.0 <= Instant::now()) {
            let Reverse((_, _, index, frame)) = queue.pop().unwrap();
            let _ = ports[index].send(&frame);
        }
    }
}

/// Returns the delay of each copy of a frame that arrives, in milliseconds.
fn draw_delays(rng: &mut Rng, faults: LinkFaults, frame: &[u8]) -> Vec<u64> {
    let (may_be_held, may_come_late) =
        match SlicedPacket::from_ethernet(frame).ok().and_then(|packet| packet.transport) {
            // Even a single server runs the data in a SYN again if it comes after its connection (RFC 7413, section 6.1).
            Some(TransportSlice::Tcp(tcp)) if tcp.syn() && !tcp.payload().is_empty() => (false, false),
            Some(TransportSlice::Tcp(tcp)) => (true, tcp.syn() || tcp.fin() || tcp.rst()),
            Some(TransportSlice::Udp(_)) => (true, false),
            _ => return vec![0],
        };
    let mut happens = |chance: u64| rng.random_below(1000) < chance;
    let [is_lost, is_repeated, is_repeated_late, is_held] =
        [faults.loss, faults.repetition, faults.late_repetition, faults.reordering].map(&mut happens);
    if is_lost {
        return Vec::new();
    }
    let delay_ms =
        faults.delay_ms + if is_held && may_be_held { rng.random_below(MAX_REORDERING_MS) } else { 0 };
    let mut delays = vec![delay_ms];
    delays.extend(is_repeated.then_some(delay_ms));
    delays.extend((is_repeated_late && may_come_late).then(|| delay_ms + rng.random_below(MAX_LATE_COPY_MS)));
    delays
}
