//! Runs `ip` commands.

use std::io::Write;
use std::process::{Command, Output, Stdio};

use anyhow::{Result, ensure};
use komainu_lab::Host;

/// Runs the `ip` commands in `lines` in the calling thread's network namespace, and returns their
/// output, one line for each object. `options` come before `-batch`.
pub fn try_ip_batch(options: &[&str], lines: &str) -> Output {
    let mut command = Command::new("ip");
    command.args(options).args(["-oneline", "-batch", "-"]);
    let mut child =
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut input = child.stdin.take().unwrap();
    std::thread::scope(|scope| {
        // The command stops reading at its first error.
        scope.spawn(move || input.write_all(lines.as_bytes()));
        child.wait_with_output().unwrap()
    })
}

/// Like [`try_ip_batch`], but panics if a command fails.
#[track_caller]
pub fn ip_batch(options: &[&str], lines: &str) -> String {
    let output = try_ip_batch(options, lines);
    assert!(output.status.success(), "{}in:\n{lines}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

/// Runs the `ip` commands in `lines` on `host`.
pub fn run_ip_batch(host: &Host, options: &[&str], lines: &str) -> Result<()> {
    let output: Output = host.run_in_namespace(|| try_ip_batch(options, lines));
    ensure!(output.status.success(), "{}in:\n{lines}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}
