//! A lab's working directory. It is removed when the lab ends. After a crash, the next lab removes
//! it.

use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Mutex, PoisonError};

use crate::error::{LabError, Result};

/// A lab's working directory, which is the only part of a lab that survives a crash. Its name
/// identifies the owning process, so that the next lab can tell whether the owner is still running.
#[derive(Debug)]
pub(crate) struct WorkDir {
    path: PathBuf,
    keep_on_drop: AtomicBool,
}

/// Directories of this process's labs, for [`clean_up_on_signals`].
static ACTIVE_WORK_DIRS: Mutex<Vec<PathBuf>> = Mutex::new(Vec::new());

/// Installs handlers for SIGINT, SIGTERM and SIGHUP that remove the lab directories and then exit.
/// The kernel cleans up everything else when the process exits.
pub fn clean_up_on_signals() {
    use tokio::signal::unix::{SignalKind, signal};
    static INSTALL_HANDLERS_ONCE: std::sync::Once = std::sync::Once::new();
    INSTALL_HANDLERS_ONCE.call_once(|| {
        let waiting = std::thread::Builder::new().name("lab-signals".to_owned()).spawn(|| {
            let Ok(runtime) = tokio::runtime::Builder::new_current_thread().enable_all().build() else {
                return;
            };
            let number = runtime.block_on(async {
                let (Ok(mut interrupt), Ok(mut terminate), Ok(mut hangup)) = (
                    signal(SignalKind::interrupt()),
                    signal(SignalKind::terminate()),
                    signal(SignalKind::hangup()),
                ) else {
                    return std::future::pending().await;
                };
                tokio::select! {
                    _ = interrupt.recv() => libc::SIGINT,
                    _ = terminate.recv() => libc::SIGTERM,
                    _ = hangup.recv() => libc::SIGHUP,
                }
            });
            for dir in ACTIVE_WORK_DIRS.lock().unwrap_or_else(PoisonError::into_inner).iter() {
                remove_with_mounts(dir);
            }
            // Use the exit status that a shell reports for a process killed by this signal.
            std::process::exit(128 + number);
        });
        drop(waiting);
    });
}

const DIR_PREFIX: &str = "komainu-lab-";

impl WorkDir {
    /// Creates a working directory, and removes any left by crashed labs.
    pub(crate) fn create() -> Result<WorkDir> {
        static NEXT_DIR_NUMBER: AtomicU32 = AtomicU32::new(0);
        let base = std::env::temp_dir();
        remove_stale_dirs(&base);
        let pid = std::process::id();
        let started = process_start_time(pid).unwrap_or_default();
        let number = NEXT_DIR_NUMBER.fetch_add(1, Ordering::Relaxed);
        let path = base.join(format!("{DIR_PREFIX}{pid}-{started}-{number}"));
        // Use the same mode as home directories on Debian.
        let made = DirBuilder::new().mode(0o700).create(&path);
        made.map_err(|e| LabError::from_io_error(format!("create {}", path.display()), e))?;
        ACTIVE_WORK_DIRS.lock().unwrap_or_else(PoisonError::into_inner).push(path.clone());
        Ok(WorkDir { path, keep_on_drop: AtomicBool::new(false) })
    }

    /// Returns the directory's path.
    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Keeps the directory when this value is dropped, by renaming it to [`preserved_dir_path`].
    pub(crate) fn keep_on_drop(&self) {
        self.keep_on_drop.store(true, Ordering::Relaxed);
    }
}

impl Drop for WorkDir {
    fn drop(&mut self) {
        if self.keep_on_drop.load(Ordering::Relaxed) {
            // Rename the directory so that the next lab does not remove it as a leftover.
            let _ = std::fs::rename(&self.path, preserved_dir_path(&self.path));
        } else {
            let _ = std::fs::remove_dir_all(&self.path);
        }
    }
}

/// Removes a directory in which an interrupted test may have left file systems mounted.
fn remove_with_mounts(dir: &Path) {
    let mounts = std::fs::read_to_string("/proc/self/mounts").unwrap_or_default();
    let mount_points = mounts.lines().filter_map(|line| line.split(' ').nth(1)).map(Path::new);
    for mount_point in mount_points.filter(|point| point.starts_with(dir)) {
        let _ = nix::mount::umount2(mount_point, nix::mount::MntFlags::MNT_DETACH);
    }
    let _ = std::fs::remove_dir_all(dir);
}

/// Returns the path to which a kept directory is renamed.
pub(crate) fn preserved_dir_path(path: &Path) -> PathBuf {
    let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
    path.with_file_name(format!("komainu-failed-{}", name.trim_start_matches(DIR_PREFIX)))
}

fn remove_stale_dirs(base: &Path) {
    let Ok(entries) = std::fs::read_dir(base) else { return };
    for entry in entries.flatten() {
        let name = entry.file_name();
        let Some(rest) = name.to_str().and_then(|n| n.strip_prefix(DIR_PREFIX)) else { continue };
        let mut parts = rest.split('-').map(str::parse::<u64>);
        let (Some(Ok(pid)), Some(Ok(started)), Some(Ok(_)), None) =
            (parts.next(), parts.next(), parts.next(), parts.next())
        else {
            continue;
        };
        // PIDs are reused, so also compare the process start time.
        if process_start_time(pid as u32) != Some(started) {
            remove_with_mounts(&entry.path());
        }
    }
}

/// Returns the start time of a process in clock ticks since boot (proc_pid_stat(5), field 22), or
/// `None` if the process does not exist.
fn process_start_time(pid: u32) -> Option<u64> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // The second field is a name in parentheses that may contain spaces.
    stat.rsplit_once(')')?.1.split_whitespace().nth(19)?.parse().ok()
}
