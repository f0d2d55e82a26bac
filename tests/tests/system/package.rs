//! Tests the Debian package's effect on other system services.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

/// Runs the Debian package's script with a fake `systemctl`, and returns the `systemctl disable`
/// commands that the script ran. The script sees the HAProxy files as unmodified Debian defaults,
/// unless `prepare` replaces them.
fn systemctl_commands(prepare: &str) -> String {
    let dir = tempfile::tempdir().unwrap();
    let program = |name: &str, text: &str| {
        let path = dir.path().join(name);
        fs::write(&path, format!("#!/bin/sh\n{text}\n")).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).unwrap();
    };
    program(
        "systemctl",
        "case \"$*\" in *show*) echo FragmentPath=/lib/systemd/system/haproxy.service;; *disable*) echo \"$*\" >>\"${0%/*}/said\";; esac",
    );
    program("dpkg-query", "cat \"${0%/*}/files\"");
    program("own.cfg", "");
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/deb/unused-haproxy.sh");
    // The mounts are private to this shell, so the machine's files are not changed.
    let shell = format!(
        "set -e; cd {}; md5sum /etc/default/haproxy /etc/haproxy/haproxy.cfg | sed 's/^\\(.*\\)  \\(.*\\)$/ \\2 \\1/' >files
         mkdir -p run/systemd/system; mount --bind run /run; {prepare}; PATH=$PWD:$PATH; . {script}",
        dir.path().display(),
    );
    let mut command = Command::new("unshare");
    let ran = command.args(["--mount", "--propagation", "private", "sh", "-c", &shell]).output().unwrap();
    assert!(ran.status.success(), "{ran:?}");
    fs::read_to_string(dir.path().join("said")).unwrap_or_default()
}

/// Regression test: an upgrade of HAProxy restarted the unused `haproxy` service.
#[test]
fn debian_haproxy_service_is_disabled_only_if_it_is_unconfigured() {
    assert_eq!(systemctl_commands(":"), "--quiet disable --now haproxy.service\n");
    assert_eq!(systemctl_commands("mount --bind own.cfg /etc/haproxy/haproxy.cfg"), "");
    assert_eq!(systemctl_commands("mount --bind own.cfg /etc/default/haproxy"), "");
}
