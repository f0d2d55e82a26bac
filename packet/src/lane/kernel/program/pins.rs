//! Manages the pinned links in `/sys/fs/bpf/komainu/net-<namespace>/<interface>-<hook>`.
//! The links of the fence are in the same directory, as `fence-<interface index>-<direction>`.
//!
//! The directory is named after the inode number of the network namespace, because interface names
//! are unique only within a namespace. Several nodes on one machine can therefore each have their
//! own `eth0`.

use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};

use nix::mount::{MsFlags, mount};
use nix::sys::stat::{major, minor};
use nix::sys::statfs::{BPF_FS_MAGIC, statfs};
use nix::sys::statvfs::{FsFlags, statvfs};

use super::claim::claimed_interfaces;
use super::hook::Hook;
use super::link::BpfLink;
use crate::netlink::traffic_control::Direction;

/// The standard mount point of the bpffs.
const BPFFS_MOUNT_POINT: &str = "/sys/fs/bpf";
/// Komainu's directory in the bpffs.
pub const PIN_ROOT: &str = "/sys/fs/bpf/komainu";
/// The inode number of the machine's initial PID namespace (`PROC_PID_INIT_INO`).
const INITIAL_PID_NAMESPACE_INODE: u64 = 0xefff_fffc;

/// Mounts the bpffs unless it is already mounted.
///
/// # Errors
/// The bpffs is not mounted and cannot be mounted.
pub fn mount_bpffs() -> io::Result<()> {
    if is_bpffs_mounted() {
        return Ok(());
    }
    let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC;
    mount(Some("bpf"), BPFFS_MOUNT_POINT, Some("bpf"), flags, Some("mode=0700")).map_err(|e| {
        let e = io::Error::from(e);
        io::Error::new(
            e.kind(),
            format!(
                "no BPF file system (bpffs) is mounted at {BPFFS_MOUNT_POINT}, and mounting it failed: {e}; run \
                 \"mount -t bpf bpf {BPFFS_MOUNT_POINT}\""
            ),
        )
    })
}

/// Returns whether a bpffs is mounted.
pub fn is_bpffs_mounted() -> bool {
    statfs(BPFFS_MOUNT_POINT).is_ok_and(|s| s.filesystem_type() == BPF_FS_MAGIC)
}

/// Returns whether the bpffs is read-only for the calling thread, which prevents pinning. A service
/// sandbox can cause this even if the mount is writable for other processes.
pub fn is_bpffs_read_only() -> bool {
    statvfs(BPFFS_MOUNT_POINT).is_ok_and(|s| s.flags().contains(FsFlags::ST_RDONLY))
}

/// Returns whether pins are certain to outlive this process, because the machine's init process has
/// mounted the same bpffs. A bpffs that exists only in a container or under `ip netns exec` is
/// destroyed with the last process of its mount namespace, which detaches all pinned links.
pub fn is_bpffs_permanent() -> bool {
    let check = || -> io::Result<bool> {
        // In any other PID namespace, process 1 can be killed together with this process.
        Ok(std::fs::metadata("/proc/self/ns/pid")?.ino() == INITIAL_PID_NAMESPACE_INODE
            && has_mount_of_device(
                &String::from_utf8_lossy(&std::fs::read("/proc/1/mountinfo")?),
                std::fs::metadata(BPFFS_MOUNT_POINT)?.dev(),
            ))
    };
    check().unwrap_or(false)
}

/// Returns whether a mount table in the format of proc_pid_mountinfo(5) has the file system `device`.
fn has_mount_of_device(mount_table: &str, device: u64) -> bool {
    let device = format!("{}:{}", major(device), minor(device));
    mount_table.lines().any(|line| line.split(' ').nth(2) == Some(&device))
}

/// Returns the pin directory for the calling thread's network namespace. The directory may not
/// exist.
///
/// # Errors
/// The namespace cannot be determined.
pub fn namespace_pin_directory() -> io::Result<PathBuf> {
    let namespace = std::fs::metadata("/proc/thread-self/ns/net")?.ino();
    Ok(Path::new(PIN_ROOT).join(format!("net-{namespace}")))
}

/// Creates a directory and its parents unless they exist.
///
/// # Errors
/// mkdir(2) failed.
pub fn create_directory(directory: &Path) -> io::Result<()> {
    std::fs::DirBuilder::new().recursive(true).mode(0o700).create(directory)
}

/// Returns the path at which an interface's link is pinned. The bpffs does not allow dots in names,
/// so they are replaced with `+`.
pub fn link_pin_path(directory: &Path, interface: &str, hook: Hook) -> PathBuf {
    let name = escape_for_bpffs(interface);
    directory.join(match hook {
        Hook::Xdp => format!("{name}-xdp"),
        Hook::Tc => format!("{name}-tc"),
    })
}

/// Returns the path at which a link of the fence is pinned.
///
/// # Errors
/// The namespace cannot be determined.
pub fn fence_pin_path(ifindex: u32, direction: Direction) -> io::Result<PathBuf> {
    let direction = if direction == Direction::Ingress { "ingress" } else { "egress" };
    Ok(namespace_pin_directory()?.join(format!("fence-{ifindex}-{direction}")))
}

fn escape_for_bpffs(interface: &str) -> String {
    interface.replace('.', "+")
}

/// Returns the abandoned BPF links in this network namespace. A pinned link is abandoned if no
/// running process has claimed its interface. The links of the fence are never abandoned, because
/// they must stay until the daemon restarts.
///
/// # Errors
/// The pins or the claims cannot be read.
pub fn abandoned_pins() -> io::Result<Vec<PathBuf>> {
    let pinned = match std::fs::read_dir(namespace_pin_directory()?) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        pinned => pinned?.collect::<io::Result<Vec<_>>>()?,
    };
    // List the pinned links before the claimed interfaces. A daemon claims an interface before it
    // pins a link. With this order, the link of a starting daemon never appears abandoned.
    let claimed: Vec<String> =
        claimed_interfaces()?.iter().map(|interface| escape_for_bpffs(interface)).collect();
    let is_abandoned = |pin: &PathBuf| {
        let name = pin.file_name().unwrap_or_default().to_string_lossy();
        name.rsplit_once('-').is_some_and(|(interface, hook)| {
            matches!(hook, "tc" | "xdp") && claimed.iter().all(|c| c != interface)
        })
    };
    Ok(pinned.into_iter().map(|pin| pin.path()).filter(is_abandoned).collect())
}

/// Removes the pinned links of both hooks for `interfaces` in this namespace. Returns their number.
///
/// # Errors
/// unlink(2) failed.
pub fn remove_pins(interfaces: &[&str]) -> io::Result<usize> {
    let directory = namespace_pin_directory()?;
    let mut removed = 0;
    for interface in interfaces {
        for hook in [Hook::Xdp, Hook::Tc] {
            removed += usize::from(remove_link(&link_pin_path(&directory, interface, hook))?);
        }
    }
    remove_empty_directories(&directory);
    Ok(removed)
}

/// Returns whether a link is pinned for any of `interfaces` in this namespace.
pub fn has_pinned_link(interfaces: &[&str]) -> bool {
    let Ok(directory) = namespace_pin_directory() else { return false };
    interfaces
        .iter()
        .any(|i| [Hook::Xdp, Hook::Tc].iter().any(|hook| link_pin_path(&directory, i, *hook).exists()))
}

/// Removes the pin at `path`, and detaches its link at once. Returns whether the pin existed.
///
/// # Errors
/// The same as for [`unlink`].
pub fn remove_link(path: &Path) -> io::Result<bool> {
    let link: Option<BpfLink> = BpfLink::open_pinned(path).ok();
    let existed: bool = unlink(path)?;
    if let Some(link) = link {
        // The link is already detached if its interface is gone.
        let _ = link.detach();
    }
    Ok(existed)
}

/// Removes a pin and returns whether it existed. Its link stays attached until the last descriptor is closed.
///
/// # Errors
/// unlink(2) failed for a reason other than a missing file.
pub fn unlink(path: &Path) -> io::Result<bool> {
    match std::fs::remove_file(path) {
        Ok(()) => Ok(true),
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(e) => Err(e),
    }
}

/// Removes `directory` and its parent if they are empty.
pub fn remove_empty_directories(directory: &Path) {
    // Removal fails for a directory that is not empty, which is intended.
    let _ = std::fs::remove_dir(directory);
    let _ = std::fs::remove_dir(PIN_ROOT);
}

/// Removes the pinned BPF links of deleted interfaces, in all network namespaces. Such links remain
/// if a namespace is deleted before its node has been stopped. Removing them frees the eBPF program
/// and its maps.
pub fn remove_defunct_links() {
    let Ok(directories) = std::fs::read_dir(PIN_ROOT) else { return };
    for directory in directories.flatten() {
        let Ok(pins) = std::fs::read_dir(directory.path()) else { continue };
        for pin in pins.flatten() {
            if BpfLink::open_pinned(&pin.path()).and_then(|l| l.is_defunct()).unwrap_or(false) {
                let _ = unlink(&pin.path());
            }
        }
        let _ = std::fs::remove_dir(directory.path());
    }
}

#[cfg(test)]
mod tests {
    use nix::sys::stat::makedev;

    use super::*;

    #[test]
    fn another_bpffs_at_the_same_path_is_not_the_mounted_one() {
        let table = "24 29 0:22 / /sys rw shared:7 - sysfs sysfs rw\n\
                     35 24 0:300 / /sys/fs/bpf rw shared:11 - bpf bpf rw,mode=700\n";
        assert!(has_mount_of_device(table, makedev(0, 300)));
        assert!(!has_mount_of_device(table, makedev(0, 30)));
    }
}
