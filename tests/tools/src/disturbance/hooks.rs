//! A script that logs its runs. It serves as Komainu's hooks and as keepalived's notify scripts.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;

use anyhow::Result;
use komainu_lab::Lab;

use super::service::Group;
use super::site::BALANCERS;

/// The name of the script's log in a node's directory.
pub(super) const HOOK_LOG: &str = "hooks";

/// Writes the script for `node`, and returns its path. The script's arguments are `gain` or `loss`, and
/// the name of the group.
pub(super) fn write_script(lab: &Lab, node: &str) -> Result<PathBuf> {
    let dir = lab.dir().join(node);
    fs::create_dir_all(&dir)?;
    let log = dir.join(HOOK_LOG);
    let script = dir.join("hook.sh");
    let line = format!("$2 $1 on {node} at $(date -u +%T.%3N) $KOMAINU_REASON");
    fs::write(&script, format!("#!/bin/sh\necho \"{line}\" >>'{}'\n", log.display()))?;
    fs::set_permissions(&script, fs::Permissions::from_mode(0o755))?;
    Ok(script)
}

/// Returns the lines of `log` that belong to `group`.
pub(super) fn runs_of_group(log: &str, group: Group) -> impl Iterator<Item = &str> {
    log.lines().filter(move |line| line.split(' ').next() == Some(group.name()))
}

/// Checks that the latest hook runs show `owner` as the only owner of both groups.
pub(super) fn check_owner(lab: &Lab, owner: &str) -> Result<(), String> {
    for node in BALANCERS {
        let log = fs::read_to_string(lab.dir().join(node).join(HOOK_LOG)).unwrap_or_default();
        let expected_event = if node == owner { "gain" } else { "loss" };
        for group in Group::ALL {
            let last_run = runs_of_group(&log, group).last().unwrap_or_default();
            if last_run.split(' ').nth(1) != Some(expected_event) {
                return Err(format!("the last hook run of {} on {node} is {last_run:?}", group.name()));
            }
        }
    }
    Ok(())
}
