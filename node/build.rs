//! Sets `KOMAINU_BUILD` to a hash of the source files, which distinguishes two builds of the same
//! version. The same source gives the same hash on every machine and CPU architecture, and git is
//! not needed. Also links debug binaries at a fixed address.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

/// The source files and directories of the binary, relative to this crate. The crates below this one are
/// found automatically.
const SOURCE_PATHS: [&str; 14] = [
    "../Cargo.lock",
    "../Cargo.toml",
    "../cluster/driver/src",
    "../cluster/networks/src",
    "../cluster/protocol/src",
    "../cluster/state/formats",
    "../cluster/state/src",
    "../deploy/lab/src",
    "../packet/bpf",
    "../packet/src",
    "../packet/types/src",
    "../proto/komainu",
    "../proto/src",
    "src",
];
/// The directory of the Kubernetes controller, which is not part of the binary.
const CONTROLLER_DIRECTORY: &str = "kubernetes";

fn main() -> io::Result<()> {
    let mut files = Vec::new();
    for source in SOURCE_PATHS {
        collect_source_files(Path::new(source), &mut files)?;
    }
    for entry in fs::read_dir(".")? {
        let directory = entry?.path();
        if directory.join("Cargo.toml").is_file() && !directory.ends_with(CONTROLLER_DIRECTORY) {
            collect_source_files(&directory.join("src"), &mut files)?;
        }
    }
    files.sort();
    let mut hash = FnvHasher::default();
    for file in files {
        // Watch individual files, so that changing a test does not rebuild this crate. A new file
        // is still detected, because an existing file must change to refer to it.
        println!("cargo:rerun-if-changed={}", file.display());
        hash.add(file.to_string_lossy().as_bytes());
        hash.add(&fs::read(&file)?);
    }
    println!("cargo:rustc-env=KOMAINU_BUILD={:08x}", (hash.0 ^ hash.0 >> 32) as u32);
    // Relocating the large debug binary takes much of a command's time, and the system tests run
    // thousands of commands. Release builds stay position-independent.
    if std::env::var("PROFILE").is_ok_and(|profile| profile == "debug") {
        println!("cargo:rustc-link-arg-bins=-no-pie");
    }
    Ok(())
}

fn collect_source_files(path: &Path, into: &mut Vec<PathBuf>) -> io::Result<()> {
    if path.is_dir() {
        for entry in fs::read_dir(path)? {
            collect_source_files(&entry?.path(), into)?;
        }
    } else if !path.components().any(|part| part.as_os_str() == "tests" || part.as_os_str() == "tests.rs") {
        into.push(path.to_owned());
    }
    Ok(())
}

/// A 64-bit FNV-1a hash. It identifies builds and is not cryptographically secure.
struct FnvHasher(u64);

impl Default for FnvHasher {
    fn default() -> Self {
        FnvHasher(0xcbf2_9ce4_8422_2325)
    }
}

impl FnvHasher {
    fn add(&mut self, bytes: &[u8]) {
        // The length prefix separates the end of one file from the name of the next.
        for byte in bytes.len().to_le_bytes().iter().chain(bytes) {
            self.0 = (self.0 ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01b3);
        }
    }
}
