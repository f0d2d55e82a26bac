//! Damages, copies and restores the data directory of a node.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, Cluster, wait_for};
use nix::sys::signal::Signal;

/// The directory of the Raft log, below a node's data directory.
const LOG_DIR: &str = "store/log";

/// Flips bits in the log of a stopped node.
///
/// # Errors
/// Fails if the node has no log.
pub fn corrupt_log(cluster: &Cluster, node: &str, seed: u64) -> Result<()> {
    let flips = corrupt_files(&cluster.data_dir_path(node).join(LOG_DIR), seed)?;
    ensure!(flips > 0, "found no data to corrupt in the log of {node}");
    Ok(())
}

/// Removes the last `bytes` bytes from the log of a stopped node, as a disk does that loses a synced
/// write. Zeros at the end of the file are unused space and do not count.
///
/// # Errors
/// Fails if the node has no log.
pub fn truncate_log(cluster: &Cluster, node: &str, bytes: usize) -> Result<()> {
    let path = cluster.data_dir_path(node).join(LOG_DIR).join("db");
    let log = fs::read(&path).with_context(|| format!("failed to read {}", path.display()))?;
    let used = log.iter().rposition(|byte| *byte != 0).context("the log is empty")? + 1;
    Ok(fs::write(&path, &log[..used.saturating_sub(bytes)])?)
}

/// Returns the damaged stores that a node has moved aside.
///
/// # Errors
/// Fails if the data directory cannot be read.
pub fn quarantined_stores(cluster: &Cluster, node: &str) -> Result<Vec<PathBuf>> {
    let entries = fs::read_dir(cluster.data_dir_path(node))?.flatten();
    let damaged = entries.filter(|entry| entry.file_name().to_string_lossy().starts_with("store.bad-"));
    Ok(damaged.map(|entry| entry.path()).collect())
}

/// Copies the data directory of a running node, and replaces the node's previous snapshot. The
/// daemon is paused meanwhile, so that the copy is as consistent as a hypervisor's snapshot.
///
/// # Errors
/// Fails if the daemon does not pause or the files cannot be copied.
pub fn take_snapshot(cluster: &Cluster, node: &str) -> Result<()> {
    let stat = format!("/proc/{}/stat", cluster.node_process(node).pid());
    cluster.send_signal_to_node(node, Signal::SIGSTOP);
    wait_for(&format!("{node} to pause"), CLUSTER_STATE_WAIT_TIMEOUT, || {
        let stat = fs::read_to_string(&stat).map_err(|e| e.to_string())?;
        if stat.contains(") T ") { Ok(()) } else { Err(stat) }
    })?;
    let copied = replace_directory(cluster.data_dir_path(node), &snapshot_path(cluster, node));
    cluster.send_signal_to_node(node, Signal::SIGCONT);
    copied
}

/// Replaces the data directory of a stopped node with the copy from [`take_snapshot`].
///
/// # Errors
/// Fails if the node has no snapshot.
pub fn revert_to_snapshot(cluster: &Cluster, node: &str) -> Result<()> {
    replace_directory(&snapshot_path(cluster, node), cluster.data_dir_path(node))
}

/// Flips random bits in all files under `dir`, and returns the number of flips.
pub(crate) fn corrupt_files(dir: &Path, seed: u64) -> Result<u64> {
    let mut changed = 0;
    let mut x = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            changed += corrupt_files(&entry.path(), x)?;
            continue;
        }
        let mut bytes = fs::read(entry.path())?;
        // Corrupt only non-zero bytes, because most of a sparse database file is unused.
        let used: Vec<usize> = (0..bytes.len()).filter(|&i| bytes[i] != 0).collect();
        if used.is_empty() {
            continue;
        }
        for _ in 0..(used.len() / 512 + 8) {
            // xorshift64 (Marsaglia 2003).
            x ^= x << 13;
            x ^= x >> 7;
            x ^= x << 17;
            let at = used[x as usize % used.len()];
            bytes[at] ^= 1 << (x >> 32 & 7);
            changed += 1;
        }
        fs::write(entry.path(), bytes)?;
    }
    Ok(changed)
}

fn snapshot_path(cluster: &Cluster, node: &str) -> PathBuf {
    cluster.data_dir_path(node).with_extension("snapshot")
}

fn replace_directory(from: &Path, to: &Path) -> Result<()> {
    if to.exists() {
        fs::remove_dir_all(to)?;
    }
    let status = Command::new("cp").arg("-a").arg(from).arg(to).status().context("failed to run cp")?;
    ensure!(status.success(), "failed to copy {} to {}: {status}", from.display(), to.display());
    Ok(())
}
