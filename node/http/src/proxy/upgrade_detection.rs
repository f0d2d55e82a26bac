//! Detects that HAProxy or one of its libraries was upgraded while a process runs.
//!
//! A package upgrade replaces the files, but a running process keeps using the deleted ones, and so
//! lacks security fixes that the administrator considers installed. Libraries are included because
//! most such fixes are in OpenSSL.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use super::process;

/// The HAProxy binary and its libraries, as they were when a process started.
#[derive(Debug, Default)]
pub(super) struct HaproxyBinaryFileVersions(Vec<(PathBuf, FileIdentity)>);

/// The device, inode and modification time of a file, or `None` if it does not exist.
type FileIdentity = Option<(u64, u64, i64)>;

fn file_identity(file: &PathBuf) -> FileIdentity {
    fs::metadata(file).ok().map(|file| (file.dev(), file.ino(), file.mtime()))
}

/// Returns the paths of `program` and its shared libraries.
pub(super) fn binary_and_libraries(program: &Path) -> Vec<PathBuf> {
    // With this variable the dynamic loader lists the libraries instead of running the program
    // (ld.so(8)).
    let mut loader = Command::new(program);
    loader.env_clear().env("LD_TRACE_LOADED_OBJECTS", "1").stdin(Stdio::null()).stderr(Stdio::null());
    let listed = loader.output().map(|output| output.stdout).unwrap_or_default();
    let listed = String::from_utf8_lossy(&listed);
    let library = |line: &str| Some(PathBuf::from(line.split_once(" => ")?.1.split(" (").next()?));
    listed.lines().filter_map(library).chain([program.to_owned()]).collect()
}

impl HaproxyBinaryFileVersions {
    /// Records the files that are installed now.
    pub(super) fn snapshot() -> HaproxyBinaryFileVersions {
        let Some(program) = process::find_haproxy_binary() else {
            return HaproxyBinaryFileVersions::default();
        };
        HaproxyBinaryFileVersions(
            binary_and_libraries(&program)
                .into_iter()
                .map(|file| (file.clone(), file_identity(&file)))
                .collect(),
        )
    }

    /// Returns whether any of the files has been replaced since the snapshot was taken.
    pub(super) fn is_outdated(&self) -> bool {
        // Ignore a missing file, because the upgrade is probably still in progress.
        self.0.iter().any(|(file, then)| file_identity(file).is_some_and(|now| Some(now) != *then))
    }
}
