//! TUN and TAP devices (`Documentation/networking/tuntap.rst`). A device disappears when the
//! process that created it exits for any reason.

use std::ffi::c_int;
use std::fs::{File, OpenOptions};
use std::io;
use std::os::fd::{AsFd, AsRawFd, FromRawFd, OwnedFd};
use std::os::unix::fs::OpenOptionsExt;

/// `_IOW('T', 202, int)` (linux/if_tun.h).
const TUNSETIFF: libc::Ioctl = 0x4004_54ca_u32 as libc::Ioctl;
/// `_IOW('T', 208, unsigned int)`.
const TUNSETOFFLOAD: libc::Ioctl = 0x4004_54d0_u32 as libc::Ioctl;

/// A TUN or TAP device. Dropping it deletes the device.
#[derive(Debug)]
pub struct TunTapDevice {
    /// The interface index.
    pub ifindex: u32,
    /// The interface name.
    pub name: String,
    /// The user-space end of the device, in non-blocking mode.
    pub file: File,
}

impl TunTapDevice {
    /// Creates a device in the caller's network namespace. The kernel replaces `%d` in `name` with
    /// the lowest free number. `flags` are the driver's `IFF_*` flags.
    ///
    /// # Errors
    /// `/dev/net/tun` is missing, or the kernel rejects the request (`EPERM` without
    /// `CAP_NET_ADMIN`).
    pub fn new(name: &str, flags: c_int) -> io::Result<TunTapDevice> {
        let mut options = OpenOptions::new();
        options.read(true).write(true).custom_flags(libc::O_NONBLOCK);
        let file = options.open("/dev/net/tun").map_err(|e| {
            io::Error::new(
                e.kind(),
                format!("failed to open /dev/net/tun: {e} (run \"modprobe tun\" if the driver is a module)"),
            )
        })?;
        let mut request = new_ifreq(name);
        request.ifr_ifru.ifru_flags = flags as i16;
        ioctl(&file, TUNSETIFF, &mut request)?;
        let name: Vec<u8> = request.ifr_name.iter().take_while(|b| **b != 0).map(|b| *b as u8).collect();
        let name = String::from_utf8(name).map_err(io::Error::other)?;
        let index = nix::net::if_::if_nametoindex(name.as_str())?;
        Ok(TunTapDevice { ifindex: index, name, file })
    }

    /// Declares the offloads (`TUN_F_*`) that the user-space end supports.
    ///
    /// # Errors
    /// The kernel does not support all of these offloads.
    pub fn set_offloads(&self, offloads: u32) -> io::Result<()> {
        // SAFETY: this command takes a plain number.
        let r = unsafe { libc::ioctl(self.file.as_raw_fd(), TUNSETOFFLOAD, libc::c_ulong::from(offloads)) };
        if r < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
    }

    /// Sets the device's MTU in bytes.
    ///
    /// # Errors
    /// The driver rejects the MTU.
    pub fn set_mtu(&self, mtu: c_int) -> io::Result<()> {
        let mut request = new_ifreq(&self.name);
        request.ifr_ifru.ifru_mtu = mtu;
        ioctl(&open_ioctl_socket()?, libc::SIOCSIFMTU as libc::Ioctl, &mut request)
    }

    /// Brings the device up, with ARP disabled.
    ///
    /// # Errors
    /// The kernel rejects the request.
    pub fn bring_up(&self) -> io::Result<()> {
        let mut request = new_ifreq(&self.name);
        request.ifr_ifru.ifru_flags = (libc::IFF_UP | libc::IFF_NOARP) as i16;
        ioctl(&open_ioctl_socket()?, libc::SIOCSIFFLAGS as libc::Ioctl, &mut request)
    }
}

/// Opens a socket for interface ioctls.
fn open_ioctl_socket() -> io::Result<OwnedFd> {
    // SAFETY: the call takes no pointers.
    let fd = unsafe { libc::socket(libc::AF_INET, libc::SOCK_DGRAM | libc::SOCK_CLOEXEC, 0) };
    if fd < 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: the kernel has just returned this descriptor, so it has no other owner.
    Ok(unsafe { OwnedFd::from_raw_fd(fd) })
}

fn new_ifreq(name: &str) -> libc::ifreq {
    // SAFETY: `ifreq` is plain data for which all zero bytes are valid.
    let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
    // Leave the last byte as the NUL terminator.
    for (to, from) in request.ifr_name[..libc::IFNAMSIZ - 1].iter_mut().zip(name.as_bytes()) {
        *to = *from as _;
    }
    request
}

fn ioctl(fd: &impl AsFd, command: libc::Ioctl, request: &mut libc::ifreq) -> io::Result<()> {
    // SAFETY: `request` outlives the call; the commands used here read and write one `ifreq`.
    let r = unsafe { libc::ioctl(fd.as_fd().as_raw_fd(), command, std::ptr::from_mut(request)) };
    if r < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}
