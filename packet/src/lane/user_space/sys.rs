//! Wrappers for the system calls of the packet socket. This module and `ring` contain most of the
//! data path's `unsafe` code.
//!
//! The constants and layouts come from packet(7), `linux/if_packet.h`, `linux/virtio_net.h` and
//! `linux/ethtool.h`.

use std::ffi::c_int;
use std::io;
use std::mem::{size_of, size_of_val};
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd};
use std::ptr::NonNull;

use nix::errno::Errno;
use nix::sys::socket::{MsgFlags, recv};

/// Opens a raw packet socket that receives nothing until [`bind`].
///
/// # Errors
/// `EPERM` without `CAP_NET_RAW`.
pub fn open_packet_socket() -> io::Result<OwnedFd> {
    // SAFETY: the call takes no pointers.
    let fd = unsafe {
        libc::socket(libc::AF_PACKET, libc::SOCK_RAW | libc::SOCK_CLOEXEC | libc::SOCK_NONBLOCK, 0)
    };
    if fd < 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: the kernel has just returned this descriptor, so it has no other owner.
    Ok(unsafe { OwnedFd::from_raw_fd(fd) })
}

/// Binds the socket to one interface and all EtherTypes, which starts reception.
///
/// # Errors
/// The interface is gone or down.
pub fn bind(fd: BorrowedFd<'_>, ifindex: u32) -> io::Result<()> {
    let address = libc::sockaddr_ll {
        sll_family: libc::AF_PACKET as u16,
        sll_protocol: (libc::ETH_P_ALL as u16).to_be(),
        sll_ifindex: ifindex as c_int,
        sll_hatype: 0,
        sll_pkttype: 0,
        sll_halen: 0,
        sll_addr: [0; 8],
    };
    // SAFETY: the pointer and length describe `address`, which outlives the call.
    let r = unsafe {
        libc::bind(
            fd.as_raw_fd(),
            (&raw const address).cast(),
            size_of::<libc::sockaddr_ll>() as libc::socklen_t,
        )
    };
    if r < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// Reads the next queued frame into `buffer` without blocking, and returns its full length. The
/// part that does not fit is discarded.
///
/// # Errors
/// recv(2) failed.
pub fn receive(fd: BorrowedFd<'_>, buffer: &mut [u8]) -> io::Result<usize> {
    loop {
        match recv(fd.as_raw_fd(), buffer, MsgFlags::MSG_DONTWAIT | MsgFlags::MSG_TRUNC) {
            // If the interface went down, the kernel returns `ENETDOWN` once and leaves the frame
            // queued.
            Err(Errno::ENETDOWN | Errno::EINTR) => {}
            result => return result.map_err(io::Error::from),
        }
    }
}

/// Sets a socket option to a plain value.
///
/// # Errors
/// setsockopt(2) failed.
pub fn set_socket_option<T: Copy>(
    fd: BorrowedFd<'_>,
    level: c_int,
    name: c_int,
    value: &T,
) -> io::Result<()> {
    // SAFETY: the pointer and length describe `value`, a plain value that outlives the call.
    let r = unsafe {
        libc::setsockopt(
            fd.as_raw_fd(),
            level,
            name,
            (value as *const T).cast(),
            size_of_val(value) as libc::socklen_t,
        )
    };
    if r < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// Sets an integer option of a packet socket.
///
/// # Errors
/// setsockopt(2) failed.
pub fn set_packet_option(fd: BorrowedFd<'_>, name: c_int, value: c_int) -> io::Result<()> {
    set_socket_option(fd, libc::SOL_PACKET, name, &value)
}

/// Attaches a classic BPF filter to the socket, atomically replacing the previous one.
///
/// # Errors
/// The kernel rejects the filter.
pub fn attach_filter(fd: BorrowedFd<'_>, program: &mut [libc::sock_filter]) -> io::Result<()> {
    let len = u16::try_from(program.len()).map_err(|_| io::Error::from(io::ErrorKind::InvalidInput))?;
    let head = libc::sock_fprog { len, filter: program.as_mut_ptr() };
    set_socket_option(fd, libc::SOL_SOCKET, libc::SO_ATTACH_FILTER, &head)
}

/// Returns how many frames the socket has seen and dropped since the last call. The kernel resets
/// both counters (`PACKET_STATISTICS` in packet(7)).
///
/// # Errors
/// getsockopt(2) failed.
pub fn take_statistics(fd: BorrowedFd<'_>) -> io::Result<(u32, u32)> {
    let mut stats = libc::tpacket_stats { tp_packets: 0, tp_drops: 0 };
    let mut len = size_of::<libc::tpacket_stats>() as libc::socklen_t;
    // SAFETY: the pointer and length describe `stats`, which the kernel fills with two integers.
    let r = unsafe {
        libc::getsockopt(
            fd.as_raw_fd(),
            libc::SOL_PACKET,
            libc::PACKET_STATISTICS,
            (&raw mut stats).cast(),
            &raw mut len,
        )
    };
    if r < 0 { Err(io::Error::last_os_error()) } else { Ok((stats.tp_packets, stats.tp_drops)) }
}

/// Returns and clears the socket's pending error (`SO_ERROR`), such as `ENETDOWN` after its
/// interface went down.
pub fn take_error(fd: BorrowedFd<'_>) -> Option<io::Error> {
    let mut code: c_int = 0;
    let mut len = size_of::<c_int>() as libc::socklen_t;
    // SAFETY: the pointer and length describe `code`.
    let r = unsafe {
        libc::getsockopt(
            fd.as_raw_fd(),
            libc::SOL_SOCKET,
            libc::SO_ERROR,
            (&raw mut code).cast(),
            &raw mut len,
        )
    };
    match (r, code) {
        (0, 0) => None,
        (0, code) => Some(io::Error::from_raw_os_error(code)),
        _ => Some(io::Error::last_os_error()),
    }
}

/// Excludes a mapping from child processes, so that fork(2) does not copy its page tables. During
/// such a copy, a thread blocks as soon as it touches a new page. This would also stall the thread
/// that renews leases.
pub fn exclude_from_fork(base: NonNull<u8>, len: usize) {
    // SAFETY: the caller has mapped this range, and the advice changes nothing in this process. If
    // the call fails, forks merely keep copying the mapping.
    unsafe { libc::madvise(base.as_ptr().cast(), len, libc::MADV_DONTFORK) };
}

/// Memory that is shared with the kernel. It is unmapped on drop.
#[derive(Debug)]
pub struct RingMapping {
    base: NonNull<u8>,
    len: usize,
}

// SAFETY: the mapping is plain memory without thread affinity, and the owner of the `RingMapping`
// is its only user in this process.
unsafe impl Send for RingMapping {}

impl RingMapping {
    /// Maps the first `len` bytes of the socket's ring.
    ///
    /// # Errors
    /// mmap(2) failed.
    pub fn new(fd: BorrowedFd<'_>, len: usize) -> io::Result<RingMapping> {
        // SAFETY: the kernel chooses the address of the new mapping, so it does not overlap
        // existing memory.
        let p = unsafe {
            libc::mmap(
                std::ptr::null_mut(),
                len,
                libc::PROT_READ | libc::PROT_WRITE,
                libc::MAP_SHARED | libc::MAP_POPULATE,
                fd.as_raw_fd(),
                0,
            )
        };
        if p == libc::MAP_FAILED {
            return Err(io::Error::last_os_error());
        }
        let base = NonNull::new(p.cast()).ok_or_else(|| io::Error::other("mmap returned address 0"))?;
        exclude_from_fork(base, len);
        Ok(RingMapping { base, len })
    }

    /// Returns the start of the mapping.
    pub fn base(&self) -> NonNull<u8> {
        self.base
    }

    /// Returns the length of the mapping in bytes.
    pub fn len(&self) -> usize {
        self.len
    }
}

impl Drop for RingMapping {
    fn drop(&mut self) {
        // SAFETY: this is exactly the range that `new` mapped, and no reference into it outlives
        // `self`.
        unsafe { libc::munmap(self.base.as_ptr().cast(), self.len) };
    }
}

/// A pointer and a length that describe one frame to send.
#[derive(Clone, Copy, Debug)]
pub struct FrameBuffer {
    /// The address of the first byte.
    pub start_ptr: *const u8,
    /// The length in bytes.
    pub len: usize,
}

// SAFETY: the value is only an address and a length, and dereferencing it requires an unsafe call.
unsafe impl Send for FrameBuffer {}

/// Reusable arrays for sendmmsg(2).
#[derive(Debug)]
pub struct SendBatch {
    /// The interface to send on, if it differs from the device that the socket is bound to.
    egress_address: Option<libc::sockaddr_ll>,
    iovecs: Vec<libc::iovec>,
    message_headers: Vec<libc::mmsghdr>,
}

// SAFETY: the pointers in the arrays are written and read only within one call of `send`.
unsafe impl Send for SendBatch {}

impl SendBatch {
    /// Creates the arrays for sending on the interface `ifindex`, or on the socket's bound device
    /// if it is `None`.
    pub fn new(ifindex: Option<u32>) -> SendBatch {
        let to = ifindex.map(|index| libc::sockaddr_ll {
            sll_family: libc::AF_PACKET as u16,
            // With `ETH_P_ALL` the kernel uses the frame's own EtherType, as it does for a bound
            // socket.
            sll_protocol: (libc::ETH_P_ALL as u16).to_be(),
            sll_ifindex: index as c_int,
            sll_hatype: 0,
            sll_pkttype: 0,
            sll_halen: 6,
            sll_addr: [0; 8],
        });
        SendBatch { egress_address: to, iovecs: Vec::new(), message_headers: Vec::new() }
    }

    /// Sends each buffer as one frame without blocking. Returns how many frames were sent, counted
    /// from the start of `pieces`.
    ///
    /// # Safety
    /// Every buffer must describe readable memory that is not written during the call.
    ///
    /// # Errors
    /// The first frame could not be sent (see sendmsg(2)).
    pub unsafe fn send(&mut self, fd: BorrowedFd<'_>, pieces: &[FrameBuffer]) -> io::Result<usize> {
        self.iovecs.clear();
        self.message_headers.clear();
        self.iovecs.extend(
            pieces.iter().map(|p| libc::iovec { iov_base: p.start_ptr.cast_mut().cast(), iov_len: p.len }),
        );
        for piece in &mut self.iovecs {
            // SAFETY: `msghdr` is plain data for which all zero bytes mean "no address, no control
            // data".
            let mut head: libc::msghdr = unsafe { std::mem::zeroed() };
            if let Some(to) = &mut self.egress_address {
                head.msg_name = std::ptr::from_mut(to).cast();
                head.msg_namelen = size_of::<libc::sockaddr_ll>() as libc::socklen_t;
            }
            head.msg_iov = piece;
            head.msg_iovlen = 1;
            self.message_headers.push(libc::mmsghdr { msg_hdr: head, msg_len: 0 });
        }
        // SAFETY: the count is the length of `message_headers`. Each header points to one entry of
        // `iovecs` and possibly to `egress_address`, neither of which moves during the call. The
        // caller guarantees the validity of the memory that the buffers describe.
        let n = unsafe {
            libc::sendmmsg(
                fd.as_raw_fd(),
                self.message_headers.as_mut_ptr(),
                self.message_headers.len() as u32,
                libc::MSG_DONTWAIT as _,
            )
        };
        if n < 0 { Err(io::Error::last_os_error()) } else { Ok(n as usize) }
    }
}

/// `struct ethtool_value`.
#[repr(C)]
struct EthtoolValue {
    command: u32,
    data: u32,
}

/// Runs an ethtool command that takes and returns one 32-bit value.
///
/// # Errors
/// `EOPNOTSUPP` if the driver does not support the command, or `EPERM` for a change without
/// `CAP_NET_ADMIN`.
pub fn ethtool_value(interface: &str, command: u32, data: u32) -> io::Result<u32> {
    let mut value = EthtoolValue { command, data };
    // SAFETY: commands of this kind read and write exactly one `ethtool_value`.
    unsafe { ethtool_ioctl(interface, (&raw mut value).cast()) }?;
    Ok(value.data)
}

/// Runs an ethtool command.
///
/// # Safety
/// `command` must point to the complete structure that this ethtool command reads and writes.
unsafe fn ethtool_ioctl(interface: &str, command: *mut libc::c_char) -> io::Result<()> {
    // SAFETY: `ifreq` is plain data for which all zero bytes are valid.
    let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
    let name = interface.as_bytes();
    if name.len() >= request.ifr_name.len() {
        return Err(io::Error::from(io::ErrorKind::InvalidInput));
    }
    for (to, from) in request.ifr_name.iter_mut().zip(name) {
        *to = *from as _;
    }
    request.ifr_ifru.ifru_data = command;
    // SAFETY: the call takes no pointers.
    let fd = unsafe { libc::socket(libc::AF_INET, libc::SOCK_DGRAM | libc::SOCK_CLOEXEC, 0) };
    if fd < 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: the kernel has just returned this descriptor, so it has no other owner.
    let fd = unsafe { OwnedFd::from_raw_fd(fd) };
    // SAFETY: `request` outlives the call, and the caller guarantees the same for the target of
    // `command`.
    let r = unsafe { libc::ioctl(fd.as_raw_fd(), libc::SIOCETHTOOL as _, &raw mut request) };
    if r < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// The first fields of `struct ethtool_drvinfo`, padded to its full size.
#[repr(C)]
struct DriverInfo {
    command: u32,
    driver: [u8; 32],
    _rest: [u8; 160],
}

/// Returns the name of an interface's driver (`ETHTOOL_GDRVINFO`).
///
/// # Errors
/// `EOPNOTSUPP` if the driver does not report its name.
pub fn driver_name(interface: &str) -> io::Result<String> {
    const ETHTOOL_GDRVINFO: u32 = 0x3;
    let mut info = DriverInfo { command: ETHTOOL_GDRVINFO, driver: [0; 32], _rest: [0; 160] };
    // SAFETY: the command reads and writes one `ethtool_drvinfo`, of 196 bytes.
    unsafe { ethtool_ioctl(interface, (&raw mut info).cast()) }?;
    let name = info.driver.iter().take_while(|b| **b != 0).copied().collect();
    String::from_utf8(name).map_err(io::Error::other)
}
