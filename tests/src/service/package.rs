//! The Debian package of the binary under test.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};

use super::root_fs::CACHE_DIR;

/// Builds the package in the same way as `make deb`, and returns its path.
///
/// # Errors
/// Fails if a tool is missing or fails. The error includes the tool's output.
pub fn build_package(binary: &Path) -> Result<PathBuf> {
    let made = Command::new("deploy/deb/build.sh")
        .arg(binary)
        .arg(CACHE_DIR)
        .output()
        .context("failed to run deploy/deb/build.sh: run this from the repository's root directory")?;
    ensure!(made.status.success(), "deploy/deb/build.sh failed: {}", String::from_utf8_lossy(&made.stderr));
    Ok(PathBuf::from(String::from_utf8_lossy(&made.stdout).trim()))
}
