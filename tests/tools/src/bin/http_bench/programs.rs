//! Finds the optional programs of the benchmarks.

use std::env;
use std::ffi::OsString;
use std::path::PathBuf;
use std::process::{Command, Output};

use anyhow::{Context, Result};

/// A program whose absence only removes its own results.
#[derive(Clone, Copy)]
pub struct Program {
    name: &'static str,
    version_argument: &'static str,
    remedy: &'static str,
}

pub const CADDY: Program = Program {
    name: "caddy",
    version_argument: "version",
    remedy: "run \"deploy/setup.sh bench\", or get a newer release from https://caddyserver.com",
};
pub const TRAEFIK: Program = Program {
    name: "traefik",
    version_argument: "version",
    remedy: "install conda-forge's package traefik, or a binary from https://github.com/traefik/traefik/releases",
};
pub const CHROMIUM: Program =
    Program { name: "chromium", version_argument: "--version", remedy: "run \"deploy/setup.sh browser\"" };
pub const KEEPALIVED: Program =
    Program { name: "keepalived", version_argument: "--version", remedy: "run \"deploy/setup.sh chaos\"" };

impl Program {
    /// Returns the absolute path of the program, or an error that says how to get it.
    pub fn find(self) -> Result<PathBuf> {
        let directories: OsString = env::var_os("PATH").unwrap_or_default();
        let path: PathBuf = env::split_paths(&directories)
            .map(|directory| directory.join(self.name))
            .find(|path| path.is_file())
            .with_context(|| format!("failed to find {} on PATH: {}", self.name, self.remedy))?;
        Ok(std::path::absolute(path)?)
    }

    /// Prints the program's version and returns true, or prints how to get the program and returns false.
    pub fn report_presence(self) -> bool {
        match self.version() {
            Ok(version) => {
                println!("{}: {version}", self.name);
                true
            }
            Err(error) => {
                println!("The results that need {} are left out: {error:#}", self.name);
                false
            }
        }
    }

    fn version(self) -> Result<String> {
        let output: Output = Command::new(self.find()?).arg(self.version_argument).output()?;
        let bytes: Vec<u8> = [output.stdout, output.stderr].concat();
        Ok(String::from_utf8_lossy(&bytes).lines().next().unwrap_or_default().to_owned())
    }
}
