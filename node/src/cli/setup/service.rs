//! Installs the systemd unit if no package has done so, and enables, starts and restarts it.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use komainu_config::node::DEFAULT_NODE_FILE_PATH;

use crate::cli::CliError;

/// The unit file as shipped.
const UNIT_TEMPLATE: &str = include_str!("../../../../deploy/komainu.service");
/// The path of the binary in [`UNIT_TEMPLATE`].
const BINARY_PATH_IN_UNIT_TEMPLATE: &str = "/usr/local/bin/komainu";
/// The path for a locally installed unit (systemd.unit(5)).
const UNIT_FILE: &str = "/etc/systemd/system/komainu.service";
/// This directory exists if the machine was booted with systemd (sd_booted(3)).
const SYSTEMD_RUNTIME_DIR: &str = "/run/systemd/system";

/// A script that disables Debian's own HAProxy service if that service is unused. The Komainu
/// package also runs the script. Setup repeats it, because HAProxy may have been installed after
/// Komainu.
const DISABLE_UNUSED_HAPROXY_SCRIPT: &str = include_str!("../../../../deploy/deb/unused-haproxy.sh");

/// Enables and starts the systemd service for the node file at `config`. Error messages suggest the
/// command `instead`, which writes the files without starting the service.
///
/// # Errors
/// The machine does not run systemd, the service cannot access the binary, or the service fails to
/// start.
pub fn enable_and_start_systemd_unit(config: &Path, instead: &str) -> Result<(), CliError> {
    let manual_start_error = |why: &str| {
        CliError::new(format!(
            "{why}; run `{instead}` and start the daemon yourself: komainu run -c {}",
            config.display()
        ))
    };
    if !Path::new(SYSTEMD_RUNTIME_DIR).exists() {
        return Err(manual_start_error("this machine does not run systemd"));
    }
    if config != Path::new(DEFAULT_NODE_FILE_PATH) {
        return Err(manual_start_error(&format!("the systemd service reads only {DEFAULT_NODE_FILE_PATH}")));
    }
    if systemctl(&["cat", "komainu.service"]).is_err() {
        let program = std::env::current_exe()
            .map_err(|error| manual_start_error(&format!("failed to locate the komainu binary: {error}")))?;
        let unit = unit_text_for_binary(&program).ok_or_else(|| {
            CliError::new(format!(
                "{}: the systemd service cannot start a binary from this directory; first run: sudo install {} {BINARY_PATH_IN_UNIT_TEMPLATE}",
                program.display(),
                program.display()
            ))
        })?;
        fs::write(UNIT_FILE, unit)
            .map_err(|error| CliError::new(format!("failed to write {UNIT_FILE}: {error}; run as root")))?;
        systemctl(&["daemon-reload"])?;
    }
    // Komainu works even if this script fails.
    let _ = Command::new("sh").args(["-c", DISABLE_UNUSED_HAPROXY_SCRIPT]).status();
    systemctl(&["enable", "--now", "komainu.service"])
}

/// Returns whether the daemon is running as a systemd service.
pub fn is_systemd_unit_running() -> bool {
    Path::new(SYSTEMD_RUNTIME_DIR).exists() && systemctl(&["is-active", "--quiet", "komainu.service"]).is_ok()
}

/// Restarts the service and waits until it is ready.
///
/// # Errors
/// The service fails to start.
pub fn restart_systemd_unit() -> Result<(), CliError> {
    systemctl(&["restart", "komainu.service"])
}

/// Returns the shipped unit file, with `program` as the path of the binary. Returns `None` if the
/// unit's sandbox would hide that path.
fn unit_text_for_binary(program: &Path) -> Option<String> {
    let system = ["/usr/bin", "/usr/sbin", "/usr/local/bin", "/usr/local/sbin", "/opt"];
    let reached = system.iter().any(|dir| program.starts_with(dir)) && program.file_name()? == "komainu";
    let path: PathBuf = program.to_owned();
    reached.then(|| UNIT_TEMPLATE.replace(BINARY_PATH_IN_UNIT_TEMPLATE, &path.display().to_string()))
}

fn systemctl(args: &[&str]) -> Result<(), CliError> {
    let failed = |why: String| {
        CliError::new(format!(
            "systemctl {}: {why}; see `systemctl status komainu` and `journalctl -u komainu`",
            args.join(" ")
        ))
    };
    let output = Command::new("systemctl").args(args).output().map_err(|error| failed(error.to_string()))?;
    if output.status.success() {
        return Ok(());
    }
    Err(failed(String::from_utf8_lossy(&output.stderr).trim().replace('\n', "; ")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unit_uses_the_path_of_the_installed_binary() {
        let unit = unit_text_for_binary(Path::new("/usr/bin/komainu")).unwrap();
        assert!(unit.contains("ExecStart=/usr/bin/komainu run"), "{unit}");
        assert!(!unit.contains(BINARY_PATH_IN_UNIT_TEMPLATE));
        assert_eq!(unit_text_for_binary(Path::new("/home/me/komainu/target/release/komainu")), None);
        assert_eq!(unit_text_for_binary(Path::new("/usr/bin/other")), None);
    }
}
