//! BPF links, which attach a program to an interface (bpf(2), `linux/bpf.h`). A link that is pinned
//! in a bpffs outlives the process, and its program can be replaced atomically.

use std::ffi::CString;
use std::io;
use std::mem::size_of;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use crate::netlink::traffic_control::Direction;

const OBJ_PIN: u32 = 6;
const OBJ_GET: u32 = 7;
const OBJ_GET_INFO: u32 = 15;
const PROG_QUERY: u32 = 16;
const LINK_CREATE: u32 = 28;
const LINK_UPDATE: u32 = 29;
const LINK_DETACH: u32 = 34;

/// Flags that position a program in a tcx chain. `BPF_F_BEFORE` alone selects the head.
const BPF_F_BEFORE: u32 = 1 << 3;
const BPF_F_AFTER: u32 = 1 << 4;
const BPF_F_ID: u32 = 1 << 5;
/// The maximum length of a tcx chain (`BPF_MPROG_MAX`).
const MAX_TCX_PROGRAMS: usize = 64;

/// The point at which a link attaches its program.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AttachPoint {
    /// XDP in the driver.
    XdpNative,
    /// Generic XDP, for drivers without XDP support (`XDP_FLAGS_SKB_MODE`).
    XdpGeneric,
    /// The tc ingress hook through a tcx link (Linux 6.6 and later).
    Tcx,
    /// The tc egress hook through a tcx link.
    TcxEgress,
}

impl AttachPoint {
    /// Returns the tcx hook for a direction.
    pub fn tcx(direction: Direction) -> AttachPoint {
        match direction {
            Direction::Ingress => AttachPoint::Tcx,
            Direction::Egress => AttachPoint::TcxEgress,
        }
    }

    /// Returns `BPF_XDP`, `BPF_TCX_INGRESS` or `BPF_TCX_EGRESS`.
    fn attach_type(self) -> u32 {
        match self {
            AttachPoint::XdpNative | AttachPoint::XdpGeneric => 37,
            AttachPoint::Tcx => 46,
            AttachPoint::TcxEgress => 47,
        }
    }

    /// Returns `XDP_FLAGS_DRV_MODE`, `XDP_FLAGS_SKB_MODE`, or the flag for the head of a tcx chain.
    fn flags(self) -> u32 {
        match self {
            AttachPoint::XdpNative => 1 << 2,
            AttachPoint::XdpGeneric => 1 << 1,
            AttachPoint::Tcx | AttachPoint::TcxEgress => BPF_F_BEFORE,
        }
    }

    /// Returns `BPF_LINK_TYPE_XDP` or `BPF_LINK_TYPE_TCX`.
    fn link_type(self) -> u32 {
        match self {
            AttachPoint::XdpNative | AttachPoint::XdpGeneric => 6,
            AttachPoint::Tcx | AttachPoint::TcxEgress => 11,
        }
    }
}

/// An open BPF link.
#[derive(Debug)]
pub struct BpfLink(OwnedFd);

#[repr(C)]
struct LinkCreateAttributes {
    prog_fd: u32,
    target_ifindex: u32,
    attach_type: u32,
    flags: u32,
    relative_id: u32,
}

/// The kernel writes to the last field, so none may be left out.
#[repr(C)]
#[derive(Default)]
struct QueryAttributes {
    target_ifindex: u32,
    attach_type: u32,
    _flags: [u32; 2],
    prog_ids: u64,
    count: u32,
    _pad: u32,
    _other_arrays: [u64; 3],
    _revision: u64,
}

#[repr(C)]
struct LinkUpdateAttributes {
    link_fd: u32,
    new_prog_fd: u32,
    flags: u32,
    old_prog_fd: u32,
}

#[repr(C)]
struct PinAttributes {
    pathname: u64,
    bpf_fd: u32,
    file_flags: u32,
}

#[repr(C)]
struct BpfObjectInfoAttributes {
    bpf_fd: u32,
    info_len: u32,
    info: u64,
}

/// The first fields of `struct bpf_link_info`. XDP links and tcx links have `ifindex` at the same
/// offset.
#[repr(C)]
#[derive(Default)]
struct LinkInfo {
    kind: u32,
    id: u32,
    prog_id: u32,
    _pad: u32,
    ifindex: u32,
    _rest: [u32; 3],
}

impl BpfLink {
    /// Attaches `program` to an interface. At a tcx hook, it runs before all other programs, any of
    /// which could end the chain. Dropping the link detaches the program, unless the link is pinned.
    ///
    /// # Errors
    /// The bpf(2) call failed. `EBUSY` or `EEXIST` means that another program is attached, and
    /// `EOPNOTSUPP` that the driver does not support XDP.
    pub fn create(program: BorrowedFd<'_>, ifindex: u32, point: AttachPoint) -> io::Result<BpfLink> {
        let mut attributes = LinkCreateAttributes {
            prog_fd: raw_fd_u32(program),
            target_ifindex: ifindex,
            attach_type: point.attach_type(),
            flags: point.flags(),
            relative_id: 0,
        };
        // SAFETY: the attributes hold no pointer.
        unsafe { bpf_syscall_fd(LINK_CREATE, &mut attributes) }.map(BpfLink)
    }

    /// Attaches `program` to a tcx hook, directly after the program with the ID `predecessor`.
    ///
    /// # Errors
    /// The bpf(2) call failed, with `ENOENT` if `predecessor` is not attached there.
    pub fn create_after(
        program: BorrowedFd<'_>,
        ifindex: u32,
        point: AttachPoint,
        predecessor: u32,
    ) -> io::Result<BpfLink> {
        let mut attributes = LinkCreateAttributes {
            prog_fd: raw_fd_u32(program),
            target_ifindex: ifindex,
            attach_type: point.attach_type(),
            flags: BPF_F_AFTER | BPF_F_ID,
            relative_id: predecessor,
        };
        // SAFETY: the attributes hold no pointer.
        unsafe { bpf_syscall_fd(LINK_CREATE, &mut attributes) }.map(BpfLink)
    }

    /// Detaches the program at once. Removing the pin and closing the link would detach it only later, because
    /// another process may have the link open, such as a child between `fork` and `exec`.
    ///
    /// # Errors
    /// The bpf(2) call failed.
    pub fn detach(&self) -> io::Result<()> {
        // SAFETY: the only attribute is the descriptor of the link.
        unsafe { bpf_syscall(LINK_DETACH, &mut raw_fd_u32(self.0.as_fd())) }.map(drop)
    }

    /// Returns the ID of the link's program.
    ///
    /// # Errors
    /// The descriptor is not a link.
    pub fn program_id(&self) -> io::Result<u32> {
        Ok(self.info()?.prog_id)
    }

    /// Returns whether the kernel supports links for `point`, without attaching anything.
    pub fn is_supported(program: BorrowedFd<'_>, point: AttachPoint) -> bool {
        // No interface has index 0, so this call always fails. The error `ENODEV` shows that the
        // kernel supports this kind of link.
        let outcome = BpfLink::create(program, 0, point);
        outcome.is_err_and(|e| e.raw_os_error() == Some(libc::ENODEV))
    }

    /// Opens the link that is pinned at `path`.
    ///
    /// # Errors
    /// The bpf(2) call failed, with `ENOENT` if nothing is pinned there.
    pub fn open_pinned(path: &Path) -> io::Result<BpfLink> {
        let path = CString::new(path.as_os_str().as_bytes())?;
        let mut attributes = PinAttributes { pathname: path.as_ptr() as u64, bpf_fd: 0, file_flags: 0 };
        // SAFETY: `path` is NUL-terminated and outlives the call.
        unsafe { bpf_syscall_fd(OBJ_GET, &mut attributes) }.map(BpfLink)
    }

    /// Pins the link at `path`, so that it outlives the process.
    ///
    /// # Errors
    /// `path` already exists (`EEXIST`) or is not in a bpffs.
    pub fn pin(&self, path: &Path) -> io::Result<()> {
        let path = CString::new(path.as_os_str().as_bytes())?;
        let mut attributes = PinAttributes {
            pathname: path.as_ptr() as u64,
            bpf_fd: raw_fd_u32(self.0.as_fd()),
            file_flags: 0,
        };
        // SAFETY: `path` is NUL-terminated and outlives the call.
        unsafe { bpf_syscall(OBJ_PIN, &mut attributes) }.map(drop)
    }

    /// Atomically replaces the link's program.
    ///
    /// # Errors
    /// The bpf(2) call failed, with `ENOLINK` if the interface is gone.
    pub fn replace_program(&self, program: BorrowedFd<'_>) -> io::Result<()> {
        let mut attributes = LinkUpdateAttributes {
            link_fd: raw_fd_u32(self.0.as_fd()),
            new_prog_fd: raw_fd_u32(program),
            flags: 0,
            old_prog_fd: 0,
        };
        // SAFETY: the attributes hold no pointer.
        unsafe { bpf_syscall(LINK_UPDATE, &mut attributes) }.map(drop)
    }

    /// Returns the index of the interface that the link is attached to. Returns `None` if the
    /// interface is gone or the link's type does not match `point`.
    ///
    /// # Errors
    /// The descriptor is not a link.
    pub fn attached_ifindex(&self, point: AttachPoint) -> io::Result<Option<u32>> {
        let info = self.info()?;
        Ok((info.kind == point.link_type() && info.ifindex != 0).then_some(info.ifindex))
    }

    /// Returns whether the link no longer attaches anything, because it was detached or its
    /// interface is gone.
    ///
    /// # Errors
    /// The descriptor is not a link.
    pub fn is_defunct(&self) -> io::Result<bool> {
        Ok(self.info()?.ifindex == 0)
    }

    fn info(&self) -> io::Result<LinkInfo> {
        let mut info = LinkInfo::default();
        let mut attributes = BpfObjectInfoAttributes {
            bpf_fd: raw_fd_u32(self.0.as_fd()),
            info_len: size_of::<LinkInfo>() as u32,
            info: std::ptr::from_mut(&mut info) as u64,
        };
        // SAFETY: `info` has `info_len` bytes and outlives the call.
        unsafe { bpf_syscall(OBJ_GET_INFO, &mut attributes) }?;
        Ok(info)
    }
}

/// Returns the IDs of the programs at a tcx hook, in the order in which they run.
///
/// # Errors
/// The bpf(2) call failed. A kernel without tcx is not an error.
pub fn tcx_program_ids(ifindex: u32, direction: Direction) -> io::Result<Vec<u32>> {
    let mut ids = vec![0; MAX_TCX_PROGRAMS];
    let mut attributes = QueryAttributes {
        target_ifindex: ifindex,
        attach_type: AttachPoint::tcx(direction).attach_type(),
        prog_ids: ids.as_mut_ptr() as u64,
        count: MAX_TCX_PROGRAMS as u32,
        ..QueryAttributes::default()
    };
    // SAFETY: `ids` has `count` elements and outlives the call.
    match unsafe { bpf_syscall(PROG_QUERY, &mut attributes) } {
        Ok(_) => ids.truncate(attributes.count as usize),
        Err(e) if matches!(e.raw_os_error(), Some(libc::EINVAL | libc::ENOENT)) => ids.clear(),
        Err(e) => return Err(e),
    }
    Ok(ids)
}

fn raw_fd_u32(fd: BorrowedFd<'_>) -> u32 {
    fd.as_raw_fd() as u32
}

/// # Safety
/// `attributes` must be a prefix of `union bpf_attr` for this command, and the pointers in it valid
/// for the call.
unsafe fn bpf_syscall<T>(command: u32, attributes: &mut T) -> io::Result<i32> {
    // SAFETY: the caller guarantees that the attributes are valid. The kernel treats the rest of
    // the union as zero.
    let r = unsafe { libc::syscall(libc::SYS_bpf, command, std::ptr::from_mut(attributes), size_of::<T>()) };
    if r < 0 { Err(io::Error::last_os_error()) } else { Ok(r as i32) }
}

/// # Safety
/// The requirements of [`bpf_syscall`] apply, and the command must return a new file descriptor.
unsafe fn bpf_syscall_fd<T>(command: u32, attributes: &mut T) -> io::Result<OwnedFd> {
    // SAFETY: the caller guarantees that the attributes are valid.
    let fd = unsafe { bpf_syscall(command, attributes) }?;
    // SAFETY: the kernel has just returned this descriptor, so it has no other owner.
    Ok(unsafe { OwnedFd::from_raw_fd(fd) })
}
