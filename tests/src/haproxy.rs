//! Runs a plain HAProxy on a lab host, for comparisons and take-overs.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use anyhow::Result;
use komainu_lab::{Lab, Process};

/// The timeouts of the file in Debian's package. HAProxy itself has no default timeouts.
pub const DEBIAN_DEFAULTS: &str =
    "defaults\n  timeout connect 5s\n  timeout client 50s\n  timeout server 50s\n  balance roundrobin\n";

/// Writes `config` to a file for `host`, and returns the command that runs HAProxy with it in the foreground.
pub fn command(lab: &Lab, host: &str, config: &str) -> Result<Command> {
    let path: PathBuf = lab.dir().join(format!("haproxy-{host}.cfg"));
    fs::write(&path, config)?;
    let mut command: Command = Command::new("haproxy");
    // Without a limit, HAProxy allocates memory for as many connections as it may open files.
    command.args(["-db", "-n", "2000", "-f"]).arg(path);
    Ok(command)
}

/// Starts HAProxy on `host`. Dropping the process kills it.
pub fn start(lab: &Lab, host: &str, config: &str) -> Result<Process> {
    let log: PathBuf = lab.dir().join(format!("haproxy-{host}.log"));
    Ok(lab.host(host).start_process("haproxy", command(lab, host, config)?, &log)?)
}
