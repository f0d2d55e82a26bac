//! Restricts HAProxy's file access with Landlock (landlock(7), Linux 5.13 or later).
//!
//! The process can open the in-memory files that it inherits, system programs and libraries, and a
//! few public files in `/etc`. It cannot write to any file. Landlock needs no privilege and no
//! namespace, so it works under the systemd unit. It does not hide whether a file exists.

use std::fs::{self, OpenOptions};
use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::sync::Once;

use super::upgrade_detection;

// These values and structures are those of <linux/landlock.h>.
const CREATE_RULESET_VERSION: libc::c_uint = 1;
const RULE_PATH_BENEATH: libc::c_uint = 1;
const ACCESS_FS_EXECUTE: u64 = 1;
const ACCESS_FS_WRITE_FILE: u64 = 1 << 1;
const ACCESS_FS_READ_FILE: u64 = 1 << 2;
const ACCESS_FS_READ_DIR: u64 = 1 << 3;
/// All access rights of Landlock ABI version 1.
const LANDLOCK_V1_ACCESS_RIGHTS: u64 = (1 << 13) - 1;
/// The right to truncate files, which is available from Landlock ABI version 3 (Linux 6.2).
const ACCESS_FS_TRUNCATE: u64 = 1 << 14;

#[repr(C, packed)]
struct PathBeneath {
    allowed_access: u64,
    parent_fd: RawFd,
}

/// Directories with programs and libraries. `haproxy` may be a wrapper script, and OpenSSL and the
/// C library load modules at run time.
const BINARY_AND_LIBRARY_DIRECTORIES: [&str; 10] = [
    "/bin",
    "/sbin",
    "/lib",
    "/lib64",
    "/usr/bin",
    "/usr/sbin",
    "/usr/lib",
    "/usr/lib64",
    "/usr/local/sbin",
    "/usr/local/lib",
];
/// Directories with trusted CA certificates. HAProxy uses them to verify backends and
/// authentication services.
const CA_DIRECTORIES: [&str; 2] = ["/etc/ssl/certs", "/etc/pki/tls/certs"];
/// Settings of the dynamic loader, OpenSSL and the resolver, and the CPU topology.
const SYSTEM_FILES: [&str; 15] = [
    "/etc/ld.so.cache",
    "/etc/ssl/openssl.cnf",
    "/etc/pki/tls/openssl.cnf",
    "/etc/crypto-policies",
    "/usr/share/crypto-policies",
    "/proc/sys/crypto/fips_enabled",
    "/etc/resolv.conf",
    "/etc/hosts",
    "/etc/host.conf",
    "/etc/gai.conf",
    "/etc/nsswitch.conf",
    "/etc/localtime",
    "/dev/urandom",
    "/sys/devices/system/cpu",
    "/sys/devices/system/node",
];

/// Returns why HAProxy cannot be confined on this machine, or `None` if it can.
pub fn unavailable_reason() -> Option<String> {
    let error = abi_version().err()?;
    let remedy = match error.raw_os_error() {
        Some(libc::EPERM) => "add the landlock_* system calls to SystemCallFilter= in the systemd unit",
        _ => "use Linux 5.13 or later with landlock in its lsm= boot parameter",
    };
    Some(format!(
        "Landlock is not available ({error}). Only file permissions restrict which files HAProxy can read. \
         To enable the Landlock sandbox, {remedy}"
    ))
}

fn abi_version() -> io::Result<libc::c_long> {
    // SAFETY: with this flag the call reads no memory and only returns a number.
    check_syscall_result(unsafe {
        libc::syscall(
            libc::SYS_landlock_create_ruleset,
            std::ptr::null::<u64>(),
            0_usize,
            CREATE_RULESET_VERSION,
        )
    })
}

/// A Landlock ruleset for one HAProxy process.
pub(super) struct Ruleset(OwnedFd);

impl Ruleset {
    /// Builds the ruleset for `program`. If Landlock is not available, logs a warning once and
    /// returns `None`. Even without Landlock, the process runs unprivileged and with an empty
    /// environment.
    ///
    /// # Errors
    /// Fails if Landlock is available but the ruleset cannot be created.
    pub(super) fn new(program: &Path) -> io::Result<Option<Ruleset>> {
        let Ok(version) = abi_version() else {
            static UNAVAILABLE_WARNING: Once = Once::new();
            UNAVAILABLE_WARNING.call_once(|| tracing::warn!("{}", unavailable_reason().unwrap_or_default()));
            return Ok(None);
        };
        let handled = if version >= 3 {
            LANDLOCK_V1_ACCESS_RIGHTS | ACCESS_FS_TRUNCATE
        } else {
            LANDLOCK_V1_ACCESS_RIGHTS
        };
        // SAFETY: the first version of `struct landlock_ruleset_attr` consists of this one field.
        let fd = check_syscall_result(unsafe {
            libc::syscall(libc::SYS_landlock_create_ruleset, &raw const handled, size_of::<u64>(), 0_u32)
        })?;
        // SAFETY: the call returned a new descriptor, which nothing else owns.
        let ruleset = Ruleset(unsafe { OwnedFd::from_raw_fd(fd as RawFd) });
        let directories = BINARY_AND_LIBRARY_DIRECTORIES.iter().map(Into::into);
        for path in upgrade_detection::binary_and_libraries(program).into_iter().chain(directories) {
            ruleset.allow(&path, ACCESS_FS_READ_FILE | ACCESS_FS_EXECUTE)?;
        }
        for path in SYSTEM_FILES.iter().chain(&CA_DIRECTORIES) {
            ruleset.allow(Path::new(path), ACCESS_FS_READ_FILE | ACCESS_FS_READ_DIR)?;
        }
        // Most entries of these directories are symbolic links to files elsewhere.
        for entry in CA_DIRECTORIES.iter().flat_map(fs::read_dir).flatten().flatten() {
            if entry.path().is_file() {
                ruleset.allow(&entry.path(), ACCESS_FS_READ_FILE)?;
            }
        }
        ruleset.allow(Path::new("/dev/null"), ACCESS_FS_READ_FILE | ACCESS_FS_WRITE_FILE)?;
        Ok(Some(ruleset))
    }

    /// Allows `rights` on a file, or on everything below a directory. Ignores a missing path.
    fn allow(&self, path: &Path, rights: u64) -> io::Result<()> {
        let Ok(file) = OpenOptions::new().read(true).custom_flags(libc::O_PATH).open(path) else {
            return Ok(());
        };
        let allowed_access = if file.metadata()?.is_dir() { rights } else { rights & !ACCESS_FS_READ_DIR };
        let rule = PathBeneath { allowed_access, parent_fd: file.as_raw_fd() };
        // SAFETY: `rule` has the layout that the kernel expects, and both descriptors are open.
        let result = unsafe {
            libc::syscall(
                libc::SYS_landlock_add_rule,
                self.0.as_raw_fd(),
                RULE_PATH_BENEATH,
                &raw const rule,
                0_u32,
            )
        };
        check_syscall_result(result).map(drop)
    }

    /// Confines the calling process, which must have set `no_new_privs`. This function is
    /// async-signal-safe.
    pub(super) fn enforce(&self) -> io::Result<()> {
        // SAFETY: the call takes only numbers.
        check_syscall_result(unsafe {
            libc::syscall(libc::SYS_landlock_restrict_self, self.0.as_raw_fd(), 0_u32)
        })
        .map(drop)
    }
}

fn check_syscall_result(result: libc::c_long) -> io::Result<libc::c_long> {
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(result) }
}
