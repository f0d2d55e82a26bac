//! Captures frames on all ports of a segment's switch. Each frame is captured once, on ingress. The
//! capture also records which host sent the frame.

use std::collections::BTreeMap;
use std::io;
use std::mem;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::time::{Duration, Instant, SystemTime};

use crate::error::{LabError, Result};
use crate::lab::Lab;

/// Which frames a packet capture records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TapFilter {
    /// Only ARP and ICMPv6 frames.
    ArpAndIcmpv6,
    /// All frames.
    All,
}

/// A frame as it entered the switch.
#[derive(Debug)]
pub struct CapturedFrame<'a> {
    /// The host on whose port the frame arrived.
    pub host: &'a str,
    /// When the kernel received the frame.
    pub received_at: Instant,
    /// The receive time as wall-clock time.
    pub wall_time: SystemTime,
    /// The whole frame.
    pub frame: &'a [u8],
}

/// A packet capture on one segment.
#[derive(Debug)]
pub struct Tap {
    socket: OwnedFd,
    hosts_by_port: BTreeMap<i32, String>,
    // Simultaneous readings of the monotonic clock and the wall clock. The capture uses this pair
    // to convert the kernel's wall-clock timestamps to `Instant`s. A step of the wall clock makes
    // the converted times wrong, but does not reorder the frames.
    monotonic_and_wall_clock_pair: (Instant, SystemTime),
    buffer: Vec<u8>,
    read_until: Instant,
}

/// The timeout of one [`Tap::next_frame`] call. It lets the caller check regularly for a stop
/// request.
const RECEIVE_TIMEOUT: Duration = Duration::from_millis(50);
/// Size of the socket buffer that holds frames while the capturing thread waits for a CPU.
const RECEIVE_BUFFER_BYTES: libc::c_int = 8 * 1024 * 1024;

impl Tap {
    /// Starts capturing on every port of `segment`.
    ///
    /// # Errors
    /// Fails if a raw socket cannot be opened.
    pub fn open(lab: &Lab, segment: &str, frame_filter: TapFilter) -> Result<Tap> {
        let ports: BTreeMap<i32, String> = lab
            .hosts()
            .flat_map(|(name, host)| host.interfaces().iter().map(move |l| (name, l)))
            .filter(|(_, l)| l.segment == segment)
            .map(|(name, l)| (l.switch_port_index() as i32, name.to_owned()))
            .collect();
        let socket = lab.switch_namespace().run(|| open_socket(frame_filter)).map_err(|e| {
            LabError::from_io_error(format!("capture on segment {segment} (needs CAP_NET_RAW)"), e)
        })?;
        Ok(Tap {
            socket,
            hosts_by_port: ports,
            monotonic_and_wall_clock_pair: (Instant::now(), SystemTime::now()),
            buffer: vec![0; 128 * 1024],
            read_until: Instant::now(),
        })
    }

    /// Returns the time up to which [`Tap::next_frame`] has returned the captured frames.
    pub fn read_until(&self) -> Instant {
        self.read_until
    }

    /// Returns the next frame, or `None` if no matching frame arrives within a short timeout.
    pub fn next_frame(&mut self) -> Option<CapturedFrame<'_>> {
        // SAFETY: all-zero is a valid value of these plain structs.
        let mut from: libc::sockaddr_ll = unsafe { mem::zeroed() };
        // SAFETY: all-zero is a valid `msghdr`.
        let mut header: libc::msghdr = unsafe { mem::zeroed() };
        let mut control = [0_u64; 16];
        let mut part = libc::iovec { iov_base: self.buffer.as_mut_ptr().cast(), iov_len: self.buffer.len() };
        header.msg_name = (&raw mut from).cast();
        header.msg_namelen = mem::size_of::<libc::sockaddr_ll>() as u32;
        header.msg_iov = &raw mut part;
        header.msg_iovlen = 1;
        header.msg_control = control.as_mut_ptr().cast();
        header.msg_controllen = mem::size_of_val(&control) as _;
        let timeout_at: Instant = Instant::now() + RECEIVE_TIMEOUT;
        // SAFETY: every pointer in `header` is to a live local or to `self.buffer`, with its true
        // length.
        let n = unsafe { libc::recvmsg(self.socket.as_raw_fd(), &raw mut header, 0) };
        if n < 0 && io::Error::last_os_error().kind() == io::ErrorKind::WouldBlock {
            self.read_until = timeout_at;
        }
        if n <= 0 {
            return None;
        }
        let wall = receive_timestamp(&header).unwrap_or_else(SystemTime::now);
        let at = match wall.duration_since(self.monotonic_and_wall_clock_pair.1) {
            Ok(later) => self.monotonic_and_wall_clock_pair.0 + later,
            Err(e) => self
                .monotonic_and_wall_clock_pair
                .0
                .checked_sub(e.duration())
                .unwrap_or(self.monotonic_and_wall_clock_pair.0),
        };
        self.read_until = at;
        if from.sll_pkttype == libc::PACKET_OUTGOING {
            return None;
        }
        let host = self.hosts_by_port.get(&from.sll_ifindex)?;
        Some(CapturedFrame { host, received_at: at, wall_time: wall, frame: &self.buffer[..n as usize] })
    }
}

/// Extracts the kernel's receive timestamp from the control messages (socket(7), `SO_TIMESTAMPNS`).
fn receive_timestamp(header: &libc::msghdr) -> Option<SystemTime> {
    // SAFETY: `header` was filled by recvmsg and its control buffer is alive; the macros stay
    // within it.
    unsafe {
        let mut message = libc::CMSG_FIRSTHDR(header);
        while !message.is_null() {
            if (*message).cmsg_level == libc::SOL_SOCKET && (*message).cmsg_type == libc::SCM_TIMESTAMPNS {
                let t: libc::timespec = std::ptr::read_unaligned(libc::CMSG_DATA(message).cast());
                return Some(SystemTime::UNIX_EPOCH + Duration::new(t.tv_sec as u64, t.tv_nsec as u32));
            }
            message = libc::CMSG_NXTHDR(header, message);
        }
    }
    None
}

fn open_socket(frame_filter: TapFilter) -> io::Result<OwnedFd> {
    let protocol = i32::from((libc::ETH_P_ALL as u16).to_be());
    // SAFETY: socket(2) takes no pointers, and nothing else owns the returned descriptor.
    let socket = unsafe {
        let fd = libc::socket(libc::AF_PACKET, libc::SOCK_RAW | libc::SOCK_CLOEXEC, protocol);
        if fd < 0 {
            return Err(io::Error::last_os_error());
        }
        OwnedFd::from_raw_fd(fd)
    };
    set_socket_option(&socket, libc::SO_TIMESTAMPNS, &1_i32)?;
    set_socket_option(&socket, libc::SO_RCVBUFFORCE, &RECEIVE_BUFFER_BYTES)?;
    let wait = libc::timeval { tv_sec: 0, tv_usec: RECEIVE_TIMEOUT.as_micros() as i64 };
    set_socket_option(&socket, libc::SO_RCVTIMEO, &wait)?;
    if frame_filter == TapFilter::ArpAndIcmpv6 {
        // A classic BPF filter (kernel networking/filter) that accepts ARP frames and ICMPv6 frames
        // without IPv6 extension headers. It keeps the first 256 bytes of each frame.
        let op = |code: u32, jt: u8, jf: u8, k: u32| libc::sock_filter { code: code as u16, jt, jf, k };
        let (load_half, load_byte) = (0x28, 0x30);
        let (jump_equal, accept_bytes) = (0x15, 0x06);
        let mut code = [
            op(load_half, 0, 0, 12),
            op(jump_equal, 3, 0, libc::ETH_P_ARP as u32),
            op(jump_equal, 0, 3, libc::ETH_P_IPV6 as u32),
            op(load_byte, 0, 0, 20),
            op(jump_equal, 0, 1, libc::IPPROTO_ICMPV6 as u32),
            op(accept_bytes, 0, 0, 256),
            op(accept_bytes, 0, 0, 0),
        ];
        let program = libc::sock_fprog { len: code.len() as u16, filter: code.as_mut_ptr() };
        set_socket_option(&socket, libc::SO_ATTACH_FILTER, &program)?;
    }
    Ok(socket)
}

fn set_socket_option<T>(socket: &OwnedFd, option: libc::c_int, value: &T) -> io::Result<()> {
    // SAFETY: `value` lives through the call and its size is passed.
    let result = unsafe {
        libc::setsockopt(
            socket.as_raw_fd(),
            libc::SOL_SOCKET,
            option,
            (value as *const T).cast(),
            mem::size_of::<T>() as u32,
        )
    };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}
