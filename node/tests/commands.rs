//! Runs the real binary to test the commands that need no daemon. The inputs are files and command
//! lines as people, editors and shells produce them.
#![allow(clippy::unwrap_used, reason = "a failed unwrap in a test helper fails the test")]

use std::fs::File;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, Output};
use std::time::Duration;

const EXAMPLE_SERVICES_TOML: &str = include_str!("../../deploy/examples/services.toml");
const EXAMPLE_NODE_TOML: &str = include_str!("../../deploy/examples/node.toml");

fn run_komainu(dir: &Path, args: &[&str]) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_komainu"));
    command.current_dir(dir).args(args).env_remove("KOMAINU_NODE").output().unwrap()
}

/// Runs a command, and returns its exit status and its combined output.
fn run_and_capture(dir: &Path, args: &[&str]) -> (Option<i32>, String) {
    let output = run_komainu(dir, args);
    let text = [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).unwrap()).concat();
    (output.status.code(), text)
}

fn replace_first_occurrence(text: &str, from: &str, to: &str) -> String {
    assert!(text.contains(from), "{from}");
    text.replacen(from, to, 1)
}

#[test]
fn configuration_is_accepted_in_common_encodings_and_spellings() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("services.toml");
    let utf16: Vec<u8> = "\u{feff}"
        .encode_utf16()
        .chain(EXAMPLE_SERVICES_TOML.encode_utf16())
        .flat_map(u16::to_le_bytes)
        .collect();
    let mut latin1 = b"# gr\xf6\xdfe\r\n".to_vec();
    latin1.extend(EXAMPLE_SERVICES_TOML.replace('\n', "\r\n").bytes());
    for (what, bytes) in [
        ("unchanged", EXAMPLE_SERVICES_TOML.as_bytes().to_vec()),
        ("a byte-order mark", format!("\u{feff}{EXAMPLE_SERVICES_TOML}").into_bytes()),
        ("PowerShell's UTF-16", utf16),
        ("a comment in another code page", latin1),
        (
            "curved quotes",
            replace_first_occurrence(EXAMPLE_SERVICES_TOML, "mode = \"nat\"", "mode = “nat”").into_bytes(),
        ),
        (
            "non-breaking spaces",
            replace_first_occurrence(EXAMPLE_SERVICES_TOML, "port = 80", "port\u{a0}=\u{a0}80").into_bytes(),
        ),
        ("a Markdown code block", format!("```toml\n{EXAMPLE_SERVICES_TOML}```\n").into_bytes()),
        (
            "upper-case keywords",
            replace_first_occurrence(EXAMPLE_SERVICES_TOML, "\"tcp\"", "\"TCP\"").into_bytes(),
        ),
        (
            "a backend by DNS name",
            replace_first_occurrence(EXAMPLE_SERVICES_TOML, "\"192.0.2.11\"", "\"be1.example.com\"")
                .into_bytes(),
        ),
        (
            "a space in an address",
            replace_first_occurrence(EXAMPLE_SERVICES_TOML, "\"192.0.2.11\"", "\"192.0.2.11\u{a0}\"")
                .into_bytes(),
        ),
    ] {
        std::fs::write(&file, bytes).unwrap();
        let (code, text) = run_and_capture(dir.path(), &["check", "-f", "services.toml"]);
        assert_eq!(code, Some(0), "{what}: {text}");
        assert!(text.contains("2 groups, 5 services, 8 backends"), "{what}: {text}");
    }
}

#[test]
fn each_configuration_error_gets_specific_advice() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("services.toml");
    for (from, to, words) in [
        ("mode = \"nat\"", "mode = nat", &["services.toml:21: ", "write mode = \"nat\""][..]),
        ("preempt = false", "preempt = yes", &["write preempt = true"]),
        ("\"192.0.2.11\"", "192.0.2.11", &["write address = \"192.0.2.11\""]),
        ("\"192.0.2.11\"", "\"192.0.2.11:8080\"", &["includes a port", "port = 8080"]),
        ("\"192.0.2.11\"", "\"192.0.2.011\"", &["octal", "write \"192.0.2.11\""]),
        ("mode = \"nat\"", "mode = \"natt\"", &["did you mean \"nat\"?"]),
        ("name = \"web\"", "name = “web", &["U+201C", "retype it"]),
        ("[[service]]", "[service]", &["services.toml:15: ", "write [[service]] for each entry"]),
        ("[[group]]", "id = 1\nrole = \"balancer\"\n[[group]]", &["node file"]),
    ] {
        std::fs::write(&file, replace_first_occurrence(EXAMPLE_SERVICES_TOML, from, to)).unwrap();
        let (code, text) = run_and_capture(dir.path(), &["check", "-f", "services.toml"]);
        assert_eq!(code, Some(1), "{to}: {text}");
        assert!(words.iter().all(|word| text.contains(word)), "{to}: not all of {words:?} in {text}");
        assert_eq!(text.lines().count(), 1, "{to}: {text}");
    }
}

#[test]
fn swapped_node_file_and_configuration_are_recognised() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("node.toml"), EXAMPLE_NODE_TOML).unwrap();
    std::fs::write(dir.path().join("services.toml"), EXAMPLE_SERVICES_TOML).unwrap();
    for (args, words) in [
        (
            &["check", "-c", "services.toml"][..],
            "contains a cluster configuration, but a node file is expected",
        ),
        (&["run", "-c", "services.toml"], "`komainu apply -f`"),
        (&["check", "-f", "node.toml"], "is a node file, not a cluster configuration"),
        // `apply` rejects a node's own configuration file before it contacts any node.
        (&["apply", "node.toml"], "is a node file, not a cluster configuration"),
    ] {
        let (code, text) = run_and_capture(dir.path(), args);
        assert_eq!(code, Some(1), "{args:?}: {text}");
        assert!(text.contains(words) && text.lines().count() == 1, "{args:?}: {text}");
    }
}

#[test]
fn invalid_usage_gets_a_tip_and_exit_status_2() {
    let dir = tempfile::tempdir().unwrap();
    for (args, tip) in [
        (&["drain", "web/be1"][..], "did you mean `komainu backend drain web/be1`?"),
        (&["backend", "drain", "web", "be1"], "did you mean `komainu backend drain web/be1`?"),
        (&["run", "node.toml"], "did you mean `komainu run -c node.toml`?"),
        (&["node", "remove", "lb1"], "did you mean `komainu node leave lb1`?"),
        (&["reload"], "`systemctl restart komainu`"),
    ] {
        let (code, text) = run_and_capture(dir.path(), args);
        assert_eq!(code, Some(2), "{args:?}: {text}");
        assert!(text.contains(tip), "{args:?}: {text}");
    }
    let (code, text) = run_and_capture(dir.path(), &["--version"]);
    assert!(code == Some(0) && !text.contains("tip"), "{text}");
}

#[test]
fn certificates_are_never_overwritten_and_keys_are_private() {
    let dir = tempfile::tempdir().unwrap();
    let (code, text) =
        run_and_capture(dir.path(), &["certificate", "node", "lb1", "192.0.2.1", "lb1.example.com"]);
    assert_eq!(code, Some(0), "{text}");
    assert!(text.contains("[admin]\nlisten = \"192.0.2.1:7801\"\n"), "{text}");
    let authority = std::fs::read(dir.path().join("ca.crt")).unwrap();
    let (code, text) = run_and_capture(dir.path(), &["certificate", "client", "alice"]);
    assert!(code == Some(0) && !text.contains("ca.key"), "{text}");
    assert_eq!(
        std::fs::read(dir.path().join("ca.crt")).unwrap(),
        authority,
        "the existing CA must be reused"
    );
    for (file, mode) in [("ca.key", 0o600), ("lb1.key", 0o600), ("alice.key", 0o600), ("lb1.crt", 0o644)] {
        let found = std::fs::metadata(dir.path().join(file)).unwrap().permissions().mode() & 0o777;
        assert_eq!(found & !mode, 0, "{file}: {found:o}");
    }
    for (args, words) in [
        (&["certificate", "client", "alice"][..], "alice.crt: the file already exists"),
        (&["certificate", "client", "../x"], "invalid certificate name"),
        (&["certificate", "client", "ca"], "invalid certificate name"),
        (&["certificate", "node", "lb2", "https://192.0.2.2"], "without https://"),
        (&["certificate", "node", "lb2", "192.0.2.2:7801"], "write \"192.0.2.2\""),
        (&["keygen", "-o", "."], "is a directory"),
    ] {
        let (code, text) = run_and_capture(dir.path(), args);
        assert!(code == Some(1) && text.contains(words), "{args:?}: {text}");
    }
    std::fs::remove_file(dir.path().join("ca.key")).unwrap();
    let (code, text) = run_and_capture(dir.path(), &["certificate", "client", "bob"]);
    assert!(code == Some(1) && text.contains("ca.key: is missing"), "{text}");
}

/// Returns a configuration with the given number of services, each with ten backends.
fn large_configuration(services: usize) -> String {
    let service = |s: usize| {
        let backend = |b: usize| {
            let (high, low) = (s / 256, s % 256);
            format!("[[service.backend]]\nname = \"b{b}\"\naddress = \"10.{b}.{high}.{low}\"\nport = 80\n")
        };
        let backends: String = (0..10).map(backend).collect();
        let port = 1000 + s;
        format!(
            "[[service]]\nname = \"s{s}\"\ngroup = \"web\"\nvip = \"192.0.2.100\"\nport = {port}\nmode = \"nat\"\n{backends}"
        )
    };
    let services: String = (0..services).map(service).collect();
    format!("[[group]]\nname = \"web\"\nvips = [\"192.0.2.100\"]\nsnat = [\"192.0.2.101\"]\n{services}")
}

/// Runs `komainu check` on a text. Returns whether it passed, the output, and the CPU time used.
#[allow(clippy::zombie_processes, reason = "wait4 reaps the child and returns its CPU time")]
fn check_config_and_measure_cpu(dir: &Path, text: &str) -> (bool, String, Duration) {
    std::fs::write(dir.join("site.toml"), text).unwrap();
    let output = File::create(dir.join("said")).unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_komainu"));
    command
        .current_dir(dir)
        .args(["check", "-f", "site.toml"])
        .stdout(output.try_clone().unwrap())
        .stderr(output);
    let pid = i32::try_from(command.spawn().unwrap().id()).unwrap();
    let mut status = 0;
    // SAFETY: an all-zero `rusage` is valid, and `wait4` writes only to `usage` and `status`.
    let usage = unsafe {
        let mut usage: libc::rusage = std::mem::zeroed();
        assert_eq!(libc::wait4(pid, &raw mut status, 0, &raw mut usage), pid);
        usage
    };
    let time = |t: libc::timeval| Duration::from_micros((t.tv_sec * 1_000_000 + t.tv_usec) as u64);
    let output = std::fs::read_to_string(dir.join("said")).unwrap();
    (status == 0, output, time(usage.ru_utime) + time(usage.ru_stime))
}

/// Regression test: parsing took 25 s of CPU time for 20,000 backends, and 102 s for 40,000. It
/// took minutes if a log file was passed by mistake.
#[test]
fn parse_time_is_linear_and_a_log_file_is_rejected_quickly() {
    let dir = tempfile::tempdir().unwrap();
    let (passed, output, took) = check_config_and_measure_cpu(dir.path(), &large_configuration(50));
    assert!(passed, "{output}");
    let large = large_configuration(400);
    let (passed, output, longer) = check_config_and_measure_cpu(dir.path(), &large);
    assert!(passed, "{output}");
    assert!(longer < took * 24, "{longer:?} for a file eight times the size of one that took {took:?}");

    let log = "Dec 22 10:00:00 be1 daemon[12]: started in 3 ms\n".repeat(large.len() / 24);
    let (passed, output, took) = check_config_and_measure_cpu(dir.path(), &log);
    assert!(!passed && output.contains("and later lines"), "{output}");
    assert!(output.lines().count() < 30, "{} lines", output.lines().count());
    assert!(took < longer * 2, "{took:?} for a log twice the size of a file that took {longer:?}");
}
