//! Tests the scripts of `[hooks]`, which run when a node gains or loses a VIP group.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;

use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, Status, wait_for};
use komainu_lab::process::process_exists;
use komainu_lab::topology::StandardTopology;
use komainu_proto::diagnostics::testing::assert_raised_and_cleared;
use komainu_tests::faults::{boot, cut_power};
use komainu_tests::{GROUP_NAME, TestBed, TestCpuDemand, standard_web_cluster_config, vip};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

const BALANCER_NAMES: [&str; 2] = ["lb1", "lb2"];

/// A hook script that logs its arguments and the reason for the call. If it is called incorrectly,
/// it logs a line that starts with `wrong` instead. If the file `hang` exists, the script hangs
/// once in a child process.
const HOOK_SCRIPT: &str = r#"#!/bin/sh
cd "$(dirname "$0")" || exit
echo $PPID > runner
exec 9> lock
flock -w 1 9 || echo "wrong order: $*" >> log
[ "$*" = "$(basename "$0") $KOMAINU_GROUP $KOMAINU_EPOCH" ] || echo "wrong arguments: $*" >> log
[ "$1" = "$KOMAINU_EVENT" ] || echo "wrong event: $KOMAINU_EVENT" >> log
echo "$KOMAINU_VIPS" > vips
rm hang 2> /dev/null && { sleep 120 & echo $! > child; }
echo "$* $KOMAINU_REASON" >> log
wait
"#;

fn hook_file_path(bed: &TestBed, node: &str, name: &str) -> PathBuf {
    bed.cluster.lab.dir().join(format!("{node}-hooks")).join(name)
}

fn read_hook_file(bed: &TestBed, node: &str, name: &str) -> String {
    fs::read_to_string(hook_file_path(bed, node, name)).unwrap_or_default()
}

fn install_hooks(bed: &TestBed, node: &str) {
    let [gain, loss] = ["gain", "loss"].map(|event| hook_file_path(bed, node, event));
    fs::create_dir(gain.parent().unwrap()).unwrap();
    for script in [&gain, &loss] {
        fs::write(script, HOOK_SCRIPT).unwrap();
        fs::set_permissions(script, fs::Permissions::from_mode(0o755)).unwrap();
    }
    let table = format!("[hooks]\non_gain = {gain:?}\non_loss = {loss:?}\ntimeout_ms = 3000\n");
    bed.cluster.append_node_config(node, &table).unwrap();
}

fn wait_for_hook(bed: &TestBed, node: &str, part: &str) {
    wait_for(&format!("the hook \"{part}\" on {node}"), CLUSTER_STATE_WAIT_TIMEOUT, || {
        let log = read_hook_file(bed, node, "log");
        if log.contains(part) { Ok(()) } else { Err(log) }
    })
    .unwrap();
}

fn ownership_loss_hook_log_line(epoch: u64, reason: &str) -> String {
    format!("loss {GROUP_NAME} {epoch} {reason}\n")
}

/// Waits until `node` owns the group and its gain hook has started, and returns the epoch.
fn wait_for_ownership_gain_hook(bed: &TestBed, node: &str) -> u64 {
    let is_owner = |status: &Status| status.owner(GROUP_NAME) == Some(node);
    bed.cluster
        .wait_for_status(node, "the node to own the group", CLUSTER_STATE_WAIT_TIMEOUT, is_owner)
        .unwrap();
    let epoch = bed.cluster.status(node).unwrap().group(GROUP_NAME).unwrap().epoch;
    wait_for_hook(bed, node, &format!("gain {GROUP_NAME} {epoch} acquired\n"));
    epoch
}

fn switch_over(bed: &TestBed, to: &str) {
    bed.cluster.cli_expect_success("wit", &["switchover", GROUP_NAME, "--to", to]).unwrap();
}

fn start_node_and_wait(bed: &mut TestBed, node: &str) {
    bed.cluster.start(node).unwrap();
    bed.cluster.wait_until_cluster_formed(CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
}

/// Kills a daemon together with the process that runs its hooks, as systemd does.
fn kill_daemon_and_hook_runner(bed: &mut TestBed, node: &str) {
    let runner = read_hook_file(bed, node, "runner").trim().parse().unwrap();
    bed.cluster.send_signal_to_node(node, Signal::SIGSTOP);
    kill(Pid::from_raw(runner), Signal::SIGKILL).unwrap();
    bed.cluster.sigkill(node);
}

/// Asserts that the gain hook and the loss hook of a VIP group run alternately. Exactly one loss
/// must follow each gain, and both must have the same epoch.
fn assert_hooks_alternate(log: &str) {
    let lines: Vec<&str> = log.lines().filter(|line| !line.ends_with(" start")).collect();
    for pair in lines.chunks(2) {
        let group_and_epoch = pair[0].strip_prefix("gain ").and_then(|rest| rest.strip_suffix("acquired"));
        let loss = format!("loss {}", group_and_epoch.unwrap_or_else(|| panic!("{log}")));
        assert!(pair.get(1).is_some_and(|line| line.starts_with(&loss)), "{log}");
    }
}

#[test]
fn gain_and_loss_hooks_run_on_switchover_pause_crash_and_shutdown() {
    let mut bed = TestBed::new_stopped(TestCpuDemand::Shared, StandardTopology::default());
    BALANCER_NAMES.iter().for_each(|node| install_hooks(&bed, node));
    let first = bed.form_cluster(standard_web_cluster_config);
    let second = bed.other_balancer(&first);
    let epoch = wait_for_ownership_gain_hook(&bed, &first);
    assert_eq!(read_hook_file(&bed, &first, "vips"), format!("{} {}\n", vip(0), vip(1)));
    wait_for_hook(&bed, &second, " start\n");

    // A hook that hangs is killed with its child, and the node keeps the group.
    fs::write(hook_file_path(&bed, &second, "hang"), "").unwrap();
    switch_over(&bed, &second);
    wait_for_hook(&bed, &first, &ownership_loss_hook_log_line(epoch, "moved"));
    let epoch = wait_for_ownership_gain_hook(&bed, &second);
    let has_timed_out = |s: &Status| s.warning("hook_failed").is_some_and(|w| w.text.contains("timed out"));
    let timed_out = bed
        .cluster
        .wait_for_status(&second, "the hook to time out", CLUSTER_STATE_WAIT_TIMEOUT, has_timed_out)
        .unwrap();
    let child: i32 = read_hook_file(&bed, &second, "child").trim().parse().unwrap();
    let is_gone = || if process_exists(child) { Err("it is running".to_owned()) } else { Ok(()) };
    wait_for("the hook's child to be killed", CLUSTER_STATE_WAIT_TIMEOUT, is_gone).unwrap();
    assert_eq!(wait_for_ownership_gain_hook(&bed, &second), epoch);

    // The node regains the VIP group while its loss hook still hangs. The gain hook must wait for
    // the loss hook.
    fs::write(hook_file_path(&bed, &second, "hang"), "").unwrap();
    switch_over(&bed, &first);
    wait_for_hook(&bed, &second, &ownership_loss_hook_log_line(epoch, "moved"));
    wait_for_ownership_gain_hook(&bed, &first);
    switch_over(&bed, &second);
    assert_eq!(bed.wait_for_owner_other_than(&first), second);
    let epoch = wait_for_ownership_gain_hook(&bed, &second);
    let is_cleared = |s: &Status| !s.has_warning("hook_failed");
    let cleared = bed
        .cluster
        .wait_for_status(&second, "the warning to end", CLUSTER_STATE_WAIT_TIMEOUT, is_cleared)
        .unwrap();
    assert_raised_and_cleared(
        "hook_failed",
        timed_out.warnings.iter().map(|w| &w.code),
        cleared.warnings.iter().map(|w| &w.code),
    );

    // Pause the owner until its lease expires. The hook for losing the VIP group must run while the
    // daemon is still paused.
    bed.cluster.send_signal_to_node(&second, Signal::SIGSTOP);
    wait_for_hook(&bed, &second, &ownership_loss_hook_log_line(epoch, "expired"));
    let epoch = wait_for_ownership_gain_hook(&bed, &first);
    bed.cluster.send_signal_to_node(&second, Signal::SIGCONT);
    bed.cluster.wait_until_cluster_formed(CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
    assert_eq!(bed.wait_for_owner(), first);

    // After the daemon crashes, the hook for losing the VIP group must run even though the daemon
    // is not restarted.
    bed.cluster.sigkill(&first);
    wait_for_hook(&bed, &first, &ownership_loss_hook_log_line(epoch, "crash"));
    let epoch = wait_for_ownership_gain_hook(&bed, &second);
    start_node_and_wait(&mut bed, &first);

    // After a power failure, the hook for losing the VIP group runs when the daemon next starts.
    cut_power(&mut bed.cluster, &second).unwrap();
    let lost_at_next_start = ownership_loss_hook_log_line(epoch, "crash");
    let epoch = wait_for_ownership_gain_hook(&bed, &first);
    assert!(!read_hook_file(&bed, &second, "log").contains(&lost_at_next_start));
    boot(&mut bed.cluster, &second).unwrap();
    bed.cluster.wait_until_cluster_formed(CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
    wait_for_hook(&bed, &second, &lost_at_next_start);

    // A clean stop waits for the loss hook.
    assert!(bed.cluster.terminate(&first, CLUSTER_STATE_WAIT_TIMEOUT).unwrap().success());
    let log = read_hook_file(&bed, &first, "log");
    assert!(log.ends_with(&ownership_loss_hook_log_line(epoch, "stop")), "{log}");

    // If systemd has killed all processes of the service, its `ExecStopPost` command runs the hook.
    let epoch = wait_for_ownership_gain_hook(&bed, &second);
    kill_daemon_and_hook_runner(&mut bed, &second);
    let node_file = bed.cluster.node_file_path(&second).to_str().unwrap();
    let output = bed.cluster.run_offline_cli_command(&second, &["cleanup", "-c", node_file]).unwrap();
    let log = read_hook_file(&bed, &second, "log");
    assert!(
        output.status.success() && log.ends_with(&ownership_loss_hook_log_line(epoch, "crash")),
        "{}\n{log}",
        output.stderr
    );

    BALANCER_NAMES.iter().for_each(|node| assert_hooks_alternate(&read_hook_file(&bed, node, "log")));
}
