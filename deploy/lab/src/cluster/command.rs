//! Runs `komainu` CLI commands and collects their output.

use std::io::Read;
use std::process::{Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use crate::error::{LabError, Result};
use crate::netns::Namespace;
use crate::process::spawn_in_namespace;

/// The result of a finished CLI command.
#[derive(Clone, Debug)]
pub struct CliOutput {
    /// Exit status.
    pub status: ExitStatus,
    /// The command's standard output.
    pub stdout: String,
    /// The command's standard error.
    pub stderr: String,
}

impl CliOutput {
    /// Returns the output if the command succeeded.
    ///
    /// # Errors
    /// Fails if the exit status is not 0.
    pub fn require_success(self, command: &str) -> Result<CliOutput> {
        if self.status.success() {
            return Ok(self);
        }
        Err(LabError::CommandFailed {
            command: format!("komainu {command}"),
            status: self.status.to_string(),
            stderr: self.stderr,
        })
    }
}

/// Runs a command, inside `ns` if given, and waits up to `limit` for it to exit.
pub(crate) fn run_command(
    ns: Option<&Namespace>,
    mut command: Command,
    what: &str,
    limit: Duration,
) -> Result<CliOutput> {
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let failed = |e| LabError::from_io_error(format!("run komainu {what}"), e);
    let mut child = spawn_in_namespace(ns, command).map_err(failed)?;
    let reader = |stream: Option<Box<dyn Read + Send>>| {
        std::thread::spawn(move || {
            let mut text = Vec::new();
            if let Some(mut stream) = stream {
                let _ = stream.read_to_end(&mut text);
            }
            String::from_utf8_lossy(&text).into_owned()
        })
    };
    let stdout = reader(child.stdout.take().map(|s| Box::new(s) as _));
    let stderr = reader(child.stderr.take().map(|s| Box::new(s) as _));
    let deadline = Instant::now() + limit;
    let status = loop {
        if let Some(status) = child.try_wait().map_err(failed)? {
            break Some(status);
        }
        if Instant::now() > deadline {
            let _ = child.kill();
            let _ = child.wait();
            break None;
        }
        std::thread::sleep(Duration::from_millis(2));
    };
    let (stdout, stderr) = (stdout.join().unwrap_or_default(), stderr.join().unwrap_or_default());
    match status {
        Some(status) => Ok(CliOutput { status, stdout, stderr }),
        None => Err(LabError::Timeout {
            what: format!("`komainu {what}` to exit"),
            waited: limit,
            last: format!("{stdout}{stderr}"),
        }),
    }
}
