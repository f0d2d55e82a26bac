//! Full and slow disks.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use komainu_lab::cluster::Cluster;
use nix::mount::{MntFlags, MsFlags, mount, umount2};

use super::preload::FSYNC_DELAY_FILE;

const FILLER_FILE: &str = "filler";

/// A small file system that is unmounted on drop.
#[derive(Debug)]
pub struct SmallDisk(pub PathBuf);

impl SmallDisk {
    /// Mounts a disk of 16 MB.
    pub fn mount(at: &Path) -> SmallDisk {
        SmallDisk::mount_with_size(at, 16).unwrap()
    }

    pub fn mount_with_size(at: &Path, megabytes: u32) -> Result<SmallDisk> {
        let options: String = format!("size={megabytes}m");
        mount(Some("komainu-test"), at, Some("tmpfs"), MsFlags::empty(), Some(options.as_str()))
            .with_context(|| format!("failed to mount a tmpfs at {}", at.display()))?;
        Ok(SmallDisk(at.to_owned()))
    }

    pub fn fill(&self) {
        fill(&self.0).unwrap();
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // Detach lazily, because a node may still have files open.
        let _ = umount2(&self.0, MntFlags::MNT_DETACH);
    }
}

/// Takes all free space of the [`SmallDisk`] at `dir`, as another program's log file would.
pub(crate) fn fill(dir: &Path) -> Result<()> {
    let mut filler: File = File::options().create(true).append(true).open(dir.join(FILLER_FILE))?;
    match io::copy(&mut io::repeat(1), &mut filler) {
        Err(error) if error.kind() == ErrorKind::StorageFull => Ok(()),
        result => result.map(drop).context("failed to fill the disk"),
    }
}

/// Returns the space that [`fill`] has taken.
pub(crate) fn free(dir: &Path) -> Result<()> {
    fs::remove_file(dir.join(FILLER_FILE)).context("failed to free disk space")
}

/// Delays each `fsync` of these nodes, or ends the delay with `None`. The nodes must run with
/// [`PreloadLibrary::SlowFsync`](super::preload::PreloadLibrary::SlowFsync).
pub fn set_fsync_delay(cluster: &Cluster, nodes: &[String], delay_ms: Option<u32>) -> Result<()> {
    for node in nodes {
        let file: PathBuf = cluster.data_dir_path(node).join(FSYNC_DELAY_FILE);
        match delay_ms {
            Some(delay_ms) => fs::write(file, delay_ms.to_string())?,
            None => fs::remove_file(file)?,
        }
    }
    Ok(())
}
