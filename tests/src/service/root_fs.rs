//! The root file systems of the tested distributions.

use std::fmt;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};

/// Directory in which the root file systems and the package are cached.
pub const CACHE_DIR: &str = "target/service";
/// Packages to preinstall: systemd as PID 1, `ip` for debugging, and the recommended dependencies
/// of Komainu's package. The container cannot reach a package mirror to install them later.
const PREINSTALLED_PACKAGES: &str = "systemd,systemd-sysv,dbus,iproute2,haproxy";

/// A Debian release, chosen for its systemd version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DebianRelease {
    /// The release's code name.
    pub codename: &'static str,
    /// The release's systemd version.
    pub systemd_version: u32,
}

/// The releases to test.
pub const DEBIAN_RELEASES: [DebianRelease; 2] = [
    DebianRelease { codename: "bookworm", systemd_version: 252 },
    DebianRelease { codename: "trixie", systemd_version: 257 },
];

impl fmt::Display for DebianRelease {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} (systemd {})", self.codename, self.systemd_version)
    }
}

impl DebianRelease {
    /// Returns the release's root file system, which is built from Debian packages on first use.
    ///
    /// # Errors
    /// Fails if mmdebstrap is missing or fails. The error includes its output.
    pub fn root_file_system(&self) -> Result<PathBuf> {
        let tree = Path::new(CACHE_DIR).join(self.codename);
        // Discard a cached root file system that was built with a different package list.
        let list = tree.with_extension("packages");
        if fs::read_to_string(&list).unwrap_or_default() != PREINSTALLED_PACKAGES && tree.is_dir() {
            fs::remove_dir_all(&tree)?;
        }
        if !tree.is_dir() {
            println!("{self}: downloading packages (first run only, about a minute)");
            fs::create_dir_all(CACHE_DIR)?;
            // Build under a temporary name, so that an incomplete root file system is never used.
            let unfinished = tree.with_extension("unfinished");
            if unfinished.exists() {
                fs::remove_dir_all(&unfinished)?;
            }
            let made = Command::new("mmdebstrap")
                .args(["--quiet", "--variant=minbase", "--include", PREINSTALLED_PACKAGES, self.codename])
                .arg(&unfinished)
                .stdin(Stdio::null())
                .output()
                .context("failed to run mmdebstrap: install it with \"deploy/setup.sh service\"")?;
            ensure!(made.status.success(), "mmdebstrap failed: {}", String::from_utf8_lossy(&made.stderr));
            fs::write(&list, PREINSTALLED_PACKAGES)?;
            fs::rename(&unfinished, &tree)?;
        }
        Ok(tree.canonicalize()?)
    }
}
