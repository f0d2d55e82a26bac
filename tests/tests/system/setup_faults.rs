//! Failures of `komainu setup`. It reports the cause and the remedy, and leaves the machine
//! unchanged.

use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use komainu_lab::cluster::status::Status;
use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, CliOutput, find_binary_of_this_build};
use komainu_lab::topology::{CLUSTER_SEGMENT, SERVICE_SEGMENT};
use komainu_tests::TestBed;
use komainu_tests::fixtures::setup::{
    create_join_code, run_setup, setup_arguments, start_first_machine, unconfigured_test_bed,
};

/// Returns all files under `dir`.
fn list_files(dir: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(dir).unwrap().flatten().map(|e| e.path());
    entries.flat_map(|path| if path.is_dir() { list_files(&path) } else { vec![path] }).collect()
}

fn list_node_files(bed: &TestBed, node: &str) -> Vec<PathBuf> {
    list_files(bed.cluster.node_file_path(node).parent().unwrap())
}

/// Runs `komainu setup` like [`run_setup`], but lets `change` modify the command first.
fn set_up_with_modified_command(
    bed: &TestBed,
    node: &str,
    options: &[&str],
    binary: &Path,
    change: impl Fn(&mut Command) + Sync,
) -> CliOutput {
    let args = setup_arguments(bed, node, node, options);
    let output = bed.host(node).run_in_namespace(|| {
        let mut command = Command::new(binary);
        command.args(&args).stdin(Stdio::null());
        change(&mut command);
        command.output().unwrap()
    });
    let text = |bytes: Vec<u8>| String::from_utf8(bytes).unwrap();
    CliOutput { status: output.status, stdout: text(output.stdout), stderr: text(output.stderr) }
}

#[test]
fn failed_setup_gives_advice_and_leaves_no_files() {
    let (mut bed, interface, good) = start_first_machine();
    let refused = |bed: &TestBed, node: &str, name: &str, options: &[&str], messages: &[&str]| {
        let output = run_setup(bed, node, name, options);
        println!("{options:?}\n{}", output.stderr);
        assert_eq!(output.status.code(), Some(1), "{options:?}: {output:?}");
        for words in messages {
            assert!(output.stderr.contains(words), "{options:?}: {words}: {}", output.stderr);
        }
    };
    refused(&bed, "lb1", "lb1", &[], &["this machine is already set up", "komainu node invite"]);
    refused(&bed, "lb2", "lb2", &["--join", &good[1..]], &["invalid join code", "copy the whole line"]);
    refused(&bed, "lb2", "lb1", &["--join", &good], &["is taken", "--name"]);
    // Using a join code on the wrong machine does not consume it.
    refused(&bed, "wit", "wit", &["--join", &good], &["another machine", "use it there"]);
    let join = ["--join", &good, "--interface", &interface];
    refused(
        &bed,
        "lb2",
        "lb2",
        &["--join", &good, "--interface", "eth77"],
        &["no interface \"eth77\"; expected one of:"],
    );
    // The intended machine may use the join code again, but not with a different name.
    refused(&bed, "lb2", "lb9", &join, &["was used by lb2", "komainu node invite 2"]);
    let empty = bed.host("lb2").run_in_namespace(|| {
        Command::new("ip")
            .args(["link", "add", "empty0", "type", "veth", "peer", "name", "empty1"])
            .status()
            .unwrap()
            .success()
    });
    assert!(empty);
    let without = ["--join", &good, "--interface", "empty0"];
    refused(&bed, "lb2", "lb2", &without, &["empty0 has no address", &interface]);
    for port in [7800, 7801, 7803] {
        let listener = bed.host("lb2").run_in_namespace(|| {
            TcpListener::bind((bed.host("lb2").ipv4_address(CLUSTER_SEGMENT), port)).unwrap()
        });
        refused(&bed, "lb2", "lb2", &join, &[&format!("{port} (TCP):"), "find it with `ss -lpn`"]);
        drop(listener);
    }
    let newer = create_join_code(&bed, "2", "balancer");
    refused(&bed, "lb2", "lb2", &join, &["does not know this code", "komainu node invite 2"]);
    bed.cluster.sigkill("lb1");
    let join = ["--join", &newer, "--interface", &interface];
    refused(&bed, "lb2", "lb2", &join, &["failed to connect", "komainu is running there"]);
    for node in ["lb2", "wit"] {
        assert_eq!(list_node_files(&bed, node), [] as [PathBuf; 0]);
    }
    bed.cluster.start("lb1").unwrap();
    bed.cluster.wait_for_status("lb1", "the node to respond", CLUSTER_STATE_WAIT_TIMEOUT, |_| true).unwrap();
    // A join code expires when the daemon that issued it exits.
    let output = run_setup(&bed, "lb2", "lb2", &join);
    assert!(output.stderr.contains("does not know this code"), "{output:?}");
    let newest = create_join_code(&bed, "2", "balancer");
    let join = ["--join", &newest, "--interface", &interface];
    // An earlier setup has made this machine a separate cluster. Joining must fail while files from
    // that setup remain. The old CA would lock out the administrators of the joined cluster.
    run_setup(&bed, "lb2", "lb2", &["--interface", &interface]).require_success("setup").unwrap();
    std::fs::remove_file(bed.cluster.node_file_path("lb2")).unwrap();
    let others = ["/cluster.key", "/tls/node-lb2.crt", "/tls/node-lb2.key", "/tls/ca.crt", "/tls/ca.key"];
    refused(&bed, "lb2", "lb2", &join, &others);
    let is_other = |file: &&PathBuf| others.iter().any(|other| file.display().to_string().ends_with(other));
    list_node_files(&bed, "lb2").iter().filter(is_other).for_each(|file| std::fs::remove_file(file).unwrap());
    run_setup(&bed, "lb2", "lb2", &join).require_success("setup").unwrap();
    let authority =
        |node| std::fs::read(bed.cluster.node_file_path(node).with_file_name("tls/ca.crt")).unwrap();
    assert!(authority("lb1") == authority("lb2"));
    bed.cluster.start("lb2").unwrap();
    let present = |s: &Status| s.cluster.members.iter().filter(|m| m.alive).count() == 2;
    bed.cluster
        .wait_for_status("lb1", "the second balancer to join", CLUSTER_STATE_WAIT_TIMEOUT, present)
        .unwrap();
}

/// The machine's network has never been configured.
#[test]
fn setup_without_an_ip_address_advises_configuring_the_network() {
    let bed = unconfigured_test_bed();
    let args = setup_arguments(&bed, "lb1", "lb1", &[]);
    let mut command = Command::new("unshare");
    let output = command.arg("--net").arg(bed.cluster.binary()).args(args).output().unwrap();
    let messages = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(
        output.status.code() == Some(1) && messages.contains("configure its network first"),
        "{messages}"
    );
    assert_eq!(list_node_files(&bed, "lb1"), [] as [PathBuf; 0]);
}

/// Neither clock skew nor a version mismatch prevents a machine from joining.
#[test]
fn setup_warns_about_clock_skew_and_a_version_mismatch() {
    const CLOCK_SKEW_SHIM_C_CODE: &str = r#"
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>
int clock_gettime(clockid_t clock, struct timespec *now) {
    int failed = syscall(SYS_clock_gettime, clock, now);
    if (!failed && clock == CLOCK_REALTIME) now->tv_sec += 7200;
    return failed;
}
"#;
    let (bed, interface, code) = start_first_machine();
    let dir = bed.cluster.lab.dir().to_owned();
    let (source, ahead) = (dir.join("ahead.c"), dir.join("ahead.so"));
    std::fs::write(&source, CLOCK_SKEW_SHIM_C_CODE).unwrap();
    let mut compiler = Command::new("cc");
    compiler.args(["-shared", "-fPIC", "-D_GNU_SOURCE", "-o"]).arg(&ahead).arg(&source);
    assert!(compiler.status().unwrap().success());
    // Patch the binary to report a later version. The new version string must have the same length.
    // An optimised binary does not contain the string in one piece, so this patches the debug build.
    let (own, later) = (env!("CARGO_PKG_VERSION"), "9.99.9");
    assert_eq!(own.len(), later.len());
    let other = dir.join("later-komainu");
    let pattern = format!("s/{}/{later}/g", own.replace('.', "\\."));
    // Let a child process write the new binary. If the test process opened the file for writing, a
    // parallel test's child could inherit the descriptor. The kernel would then refuse to execute
    // the binary.
    let mut sed = Command::new("sh");
    sed.env("LC_ALL", "C")
        .args(["-c", "sed \"$0\" \"$1\" > \"$2\"", &pattern])
        .arg(find_binary_of_this_build().unwrap())
        .arg(&other);
    assert!(sed.status().unwrap().success());
    std::fs::set_permissions(&other, std::fs::Permissions::from_mode(0o755)).unwrap();

    let options = ["--join", &code, "--interface", &interface];
    let joined = set_up_with_modified_command(&bed, "lb2", &options, &other, |command| {
        command.env("LD_PRELOAD", &ahead);
    });
    let messages = joined.require_success("setup").unwrap().stderr;
    println!("{messages}");
    for words in [
        "start chrony",
        "this machine has komainu 9.99.9",
        &format!("the other machine has {own}"),
        "install the same",
    ] {
        assert!(messages.contains(words), "{words}: {messages}");
    }
    // The reported clock difference includes the time that the response took to arrive.
    assert!((7199..7210).any(|seconds| messages.contains(&format!("{seconds} s apart"))), "{messages}");
    assert!(bed.cluster.node_file_path("lb2").exists());
}

/// Regression test: the files of an interrupted setup were mistaken for those of another cluster or
/// of a completed setup.
#[test]
fn interrupted_setup_can_be_run_again() {
    let bed = unconfigured_test_bed();
    let file = bed.cluster.node_file_path("lb1").to_owned();
    let unfinished = file.with_file_name("setup.unfinished");
    let interface = bed.host("lb1").interface_on_segment(SERVICE_SEGMENT).name.clone();
    let own = bed.cluster.cluster_address("lb1").to_string();
    let options = ["--interface", &interface, "--listen", &own];
    let args = setup_arguments(&bed, "lb1", "lb1", &options);
    // Kill the setup once while it writes its first files, and once while it verifies them.
    for until in [&unfinished, &file] {
        let mut killed = false;
        for _ in 0..20 {
            let mut child = bed.host("lb1").run_in_namespace(|| {
                let mut command = Command::new(bed.cluster.binary());
                command.args(&args).stdin(Stdio::null()).stderr(Stdio::null()).stdout(Stdio::null());
                command.spawn().unwrap()
            });
            while !until.exists() && child.try_wait().unwrap().is_none() {
                std::thread::yield_now();
            }
            child.kill().unwrap();
            child.wait().unwrap();
            killed = unfinished.exists();
            if killed {
                break;
            }
            // The setup finished before it was killed, so try again.
            list_node_files(&bed, "lb1").iter().for_each(|path| std::fs::remove_file(path).unwrap());
        }
        assert!(killed, "the setup always finished before it could be killed");
        let output = run_setup(&bed, "lb1", "lb1", &options).require_success("setup").unwrap();
        assert!(output.stderr.contains("was interrupted"), "{output:?}");
        assert!(file.exists() && !unfinished.exists());
        let again = run_setup(&bed, "lb1", "lb1", &options);
        assert!(again.stderr.contains("this machine is already set up"), "{again:?}");
        list_node_files(&bed, "lb1").iter().for_each(|path| std::fs::remove_file(path).unwrap());
    }
}
