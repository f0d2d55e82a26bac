//! Copies frames between the two interfaces of a host, and delays, drops or repeats them on the way. Unlike netem,
//! a wire needs no kernel module and can hit one particular packet of a connection.
//!
//! The frames must have their final size and checksum, so all hosts need `Host::disable_checksum_offload`.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::io::Read;
use std::os::fd::{AsFd, AsRawFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use komainu_lab::Host;
use nix::poll::{PollFd, PollFlags, poll};
use nix::sys::socket::{LinkAddr, bind, setsockopt, sockopt};
use socket2::{Domain, Protocol, Socket, Type};

/// The buffer holds every frame of a burst while the wire waits for a CPU.
const RECEIVE_BUFFER_BYTES: usize = 4 << 20;
/// An Ethernet header and the lab's MTU.
const MAX_FRAME_BYTES: usize = 14 + 1500;
/// An idle wire notices within this time that it has been dropped.
const MAX_WAIT: Duration = Duration::from_millis(100);

/// A frame with its time of departure, its serial number and the index of its outgoing port.
type QueuedFrame = Reverse<(Instant, u64, usize, Vec<u8>)>;

/// A running wire. It stops when it is dropped.
pub struct Wire {
    is_stopped: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Wire {
    /// Starts the wire. `delays_ms` returns the delay of each copy of a frame, and nothing for a lost frame.
    pub fn start(host: &Host, delays_ms: impl FnMut(&[u8]) -> Vec<u64> + Send + 'static) -> Result<Wire> {
        let open = |port: usize| host.run_in_namespace(|| open_port(&host.interfaces()[port].name));
        let ports: [Socket; 2] = [open(0)?, open(1)?];
        let is_stopped: Arc<AtomicBool> = Arc::default();
        let stop_flag: Arc<AtomicBool> = is_stopped.clone();
        let thread: JoinHandle<()> = thread::spawn(move || copy_frames(&ports, delays_ms, &stop_flag));
        Ok(Wire { is_stopped, thread: Some(thread) })
    }
}

impl Drop for Wire {
    fn drop(&mut self) {
        self.is_stopped.store(true, Ordering::Relaxed);
        let _ = self.thread.take().map(JoinHandle::join);
    }
}

fn open_port(interface: &str) -> Result<Socket> {
    let all_protocols: Protocol = Protocol::from(i32::from((libc::ETH_P_ALL as u16).to_be()));
    let socket: Socket = Socket::new(Domain::PACKET, Type::RAW.nonblocking(), Some(all_protocols))?;
    let address: LinkAddr = nix::ifaddrs::getifaddrs()?
        .filter(|entry| entry.interface_name == interface)
        .find_map(|entry| entry.address?.as_link_addr().copied())
        .with_context(|| format!("failed to find the wire's interface {interface}"))?;
    bind(socket.as_raw_fd(), &address)?;
    setsockopt(&socket, sockopt::RcvBufForce, &RECEIVE_BUFFER_BYTES)?;
    // Until it was bound, the socket also received the frames of the other interface.
    while let Ok(1) = (&socket).read(&mut [0]) {}
    Ok(socket)
}

fn copy_frames(ports: &[Socket; 2], mut delays_ms: impl FnMut(&[u8]) -> Vec<u64>, is_stopped: &AtomicBool) {
    // The finite traffic of a test and the longest delay bound the length of the queue.
    let mut queue: BinaryHeap<QueuedFrame> = BinaryHeap::new();
    let mut serial_number: u64 = 0;
    let mut buffer: [u8; MAX_FRAME_BYTES] = [0; MAX_FRAME_BYTES];
    while !is_stopped.load(Ordering::Relaxed) {
        let wait: Duration =
            queue.peek().map_or(MAX_WAIT, |next| next.0.0.saturating_duration_since(Instant::now()));
        let mut fds: [PollFd<'_>; 2] =
            ports.each_ref().map(|port| PollFd::new(port.as_fd(), PollFlags::POLLIN));
        let _ = poll(&mut fds, wait.min(MAX_WAIT).as_micros().div_ceil(1000) as u16);
        for (index, mut port) in ports.iter().enumerate() {
            while let Ok(len) = port.read(&mut buffer) {
                for delay_ms in delays_ms(&buffer[..len]) {
                    serial_number += 1;
                    let due: Instant = Instant::now() + Duration::from_millis(delay_ms);
                    queue.push(Reverse((due, serial_number, 1 - index, buffer[..len].to_vec())));
                }
            }
        }
        while queue.peek().is_some_and(|next| next.0.0 <= Instant::now()) {
            let Reverse((_, _, index, frame)) = queue.pop().unwrap();
            // A full queue drops the frame, as it does in a switch.
            let _ = ports[index].send(&frame);
        }
    }
}
