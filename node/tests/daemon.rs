//! Tests how the real daemon behaves towards systemd, scripts and signals. The tests run a single
//! witness, which needs neither root nor a network interface.
#![allow(clippy::unwrap_used, reason = "a failed unwrap in a test helper fails the test")]

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::unix::net::{UnixDatagram, UnixStream};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::time::{Duration, Instant};

use komainu_proto::diagnostics::testing::assert_raised_and_cleared;
use nix::sys::signal::{SigHandler, Signal, kill, signal};
use nix::unistd::Pid;

/// The timeout for every step. It is long because the machine may be busy.
const TEST_STEP_TIMEOUT: Duration = Duration::from_secs(60);

struct DaemonFixture {
    dir: tempfile::TempDir,
    metrics_address: SocketAddr,
}

impl DaemonFixture {
    fn new() -> DaemonFixture {
        // This port was free a moment ago, and the kernel does not hand it out again soon.
        let metrics = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
        let fixture = DaemonFixture { dir: tempfile::tempdir().unwrap(), metrics_address: metrics };
        fixture.write_file("node.toml", &fixture.node_file());
        fixture
    }

    fn node_file(&self) -> String {
        let (dir, metrics) = (self.dir.path().display(), self.metrics_address);
        format!(
            "id = 3\nname = \"w\"\nrole = \"witness\"\ndata_dir = \"{dir}/data\"\nrun_dir = \"{dir}/run\"\n\
             [metrics]\nlisten = \"{metrics}\"\n"
        )
    }

    fn path_in_temp_dir(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn write_file(&self, name: &str, text: &str) {
        std::fs::write(self.path_in_temp_dir(name), text).unwrap();
    }

    fn komainu_command(&self, word: &str) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_komainu"));
        command.arg(word).arg("-c").arg(self.path_in_temp_dir("node.toml"));
        command.env_remove("NOTIFY_SOCKET").env_remove("WATCHDOG_USEC").env_remove("JOURNAL_STREAM");
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        command
    }

    /// Starts a daemon. Also returns the socket that receives its systemd notifications.
    fn start_daemon(&self, configure: impl FnOnce(&mut Command)) -> (Daemon, NotifySocket) {
        let socket = UnixDatagram::bind(self.path_in_temp_dir("notify")).unwrap();
        socket.set_read_timeout(Some(TEST_STEP_TIMEOUT)).unwrap();
        let mut command = self.komainu_command("run");
        command.env("NOTIFY_SOCKET", self.path_in_temp_dir("notify"));
        configure(&mut command);
        let child = command.spawn().unwrap();
        (Daemon(child), NotifySocket(socket))
    }

    fn get_metrics_page(&self, path: &str) -> String {
        let mut stream = TcpStream::connect(self.metrics_address).unwrap();
        stream.set_read_timeout(Some(TEST_STEP_TIMEOUT)).unwrap();
        let request = format!("GET {path} HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).unwrap();
        let mut answer = String::new();
        stream.read_to_string(&mut answer).unwrap();
        answer
    }

    fn admin_socket_path(&self) -> PathBuf {
        self.path_in_temp_dir("run/admin.sock")
    }

    /// Runs a command against the daemon.
    fn run_cli(&self, args: &[&str]) -> Output {
        let mut command = Command::new(env!("CARGO_BIN_EXE_komainu"));
        command.args(args).env("KOMAINU_NODE", format!("unix:{}", self.admin_socket_path().display()));
        command.env("HOME", self.dir.path()).stdin(Stdio::null()).output().unwrap()
    }

    /// Runs a command that must succeed, and returns its output.
    fn run_cli_ok(&self, args: &[&str]) -> String {
        let output = self.run_cli(args);
        assert_eq!(output.status.code(), Some(0), "{args:?}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    /// Waits until the status has or lacks the warning `code`, and returns the codes in that status.
    fn wait_for_warning(&self, code: &str, is_expected: bool) -> Vec<String> {
        let mut codes = Vec::new();
        wait_until(&format!("{code} in the status: {is_expected}"), || {
            codes = self.warning_codes();
            // The status lacks the node's warnings if it cannot collect them in time.
            let has = |code: &str| codes.iter().any(|found| found == code);
            has(code) == is_expected && !has("warnings_unavailable")
        });
        codes
    }

    fn warning_codes(&self) -> Vec<String> {
        let status: serde_json::Value =
            serde_json::from_str(&self.run_cli_ok(&["status", "--json"])).unwrap();
        let warnings = status["warnings"].as_array().into_iter().flatten();
        warnings.map(|warning| warning["code"].as_str().unwrap().to_owned()).collect()
    }

    /// Calls the API until the daemon drops log lines. The daemon must log at level `trace`, and
    /// nothing may read its log. Each API call logs about 150 lines.
    fn overflow_log_queue(&self) {
        wait_until("lines to be dropped", || {
            self.run_cli_ok(&["version"]);
            self.dropped_log_lines() > 0
        });
    }

    fn dropped_log_lines(&self) -> u64 {
        let page = self.get_metrics_page("/metrics");
        let value = page.lines().find_map(|l| l.strip_prefix("komainu_log_lines_dropped_total "));
        value.unwrap_or_else(|| panic!("{page}")).parse().unwrap()
    }
}

/// A running daemon, which is killed on drop, even if the test fails.
struct Daemon(Child);

impl Daemon {
    fn signal(&self, signal: Signal) {
        kill(Pid::from_raw(self.0.id() as i32), signal).unwrap();
    }

    /// Waits for the daemon to exit, and returns its exit status and its log.
    fn wait_for_exit(mut self) -> (Option<i32>, String) {
        let mut log = String::new();
        self.0.stderr.take().unwrap().read_to_string(&mut log).unwrap();
        (self.0.wait().unwrap().code(), log)
    }

    fn is_running(&mut self) -> bool {
        self.0.try_wait().unwrap().is_none()
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

struct NotifySocket(UnixDatagram);

impl NotifySocket {
    /// Waits for a notification that contains this line.
    fn wait_for_notification(&self, line: &str) {
        self.wait_for_all_notifications(&[line]);
    }

    /// Waits until each of these lines has arrived, in any order.
    fn wait_for_all_notifications(&self, lines: &[&str]) {
        let end = Instant::now() + TEST_STEP_TIMEOUT;
        let mut awaited = lines.to_vec();
        let mut message = [0; 1024];
        while !awaited.is_empty() {
            assert!(Instant::now() < end, "{awaited:?} never came");
            let len = self.0.recv(&mut message).unwrap_or_else(|e| panic!("{awaited:?} never came: {e}"));
            let message = String::from_utf8_lossy(&message[..len]);
            awaited.retain(|line| message.lines().all(|l| l != *line));
        }
    }
}

fn wait_until(what: &str, mut holds: impl FnMut() -> bool) {
    let end = Instant::now() + TEST_STEP_TIMEOUT;
    while !holds() {
        assert!(Instant::now() < end, "{what}: not within {TEST_STEP_TIMEOUT:?}");
        std::thread::sleep(Duration::from_millis(20));
    }
}

fn stderr_as_string(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

#[test]
fn daemon_notifies_systemd_serves_requests_and_shuts_down_cleanly() {
    let fixture = DaemonFixture::new();
    let (mut daemon, notified) = fixture.start_daemon(|_| {});
    // Accept the notifications in any order, because on a busy machine the node may become the
    // leader before it reports that it is ready.
    notified.wait_for_all_notifications(&["READY=1", "STATUS=witness; leader w"]);
    assert!(fixture.get_metrics_page("/healthz").starts_with("HTTP/1.1 200 "));
    wait_until("ready as its own leader", || {
        fixture.get_metrics_page("/readyz").starts_with("HTTP/1.1 200 ")
    });
    let metrics = fixture.get_metrics_page("/metrics");
    assert!(metrics.contains("komainu_raft_is_leader 1\n"), "{metrics}");
    assert!(metrics.contains("komainu_node_info{node=\"w\",role=\"witness\""), "{metrics}");

    daemon.signal(Signal::SIGHUP);
    assert!(fixture.get_metrics_page("/healthz").starts_with("HTTP/1.1 200 "));
    assert!(daemon.is_running(), "SIGHUP ends nothing");

    daemon.signal(Signal::SIGTERM);
    notified.wait_for_notification("STOPPING=1");
    let (code, log) = daemon.wait_for_exit();
    assert_eq!(code, Some(0), "{log}");
    assert!(log.contains("ignoring SIGHUP") && log.contains("stopped"), "{log}");
    assert!(!fixture.admin_socket_path().exists());
}

#[test]
fn daemon_pings_the_systemd_watchdog() {
    let fixture = DaemonFixture::new();
    let (daemon, notified) = fixture.start_daemon(|c| {
        c.env("WATCHDOG_USEC", "200000");
    });
    for _ in 0..3 {
        notified.wait_for_notification("WATCHDOG=1");
    }
    daemon.signal(Signal::SIGINT);
    assert_eq!(daemon.wait_for_exit().0, Some(0), "SIGINT stops in order, too");
}

#[test]
fn daemon_restarts_after_sigkill() {
    let fixture = DaemonFixture::new();
    let (mut daemon, notified) = fixture.start_daemon(|_| {});
    notified.wait_for_notification("READY=1");
    daemon.0.kill().unwrap();
    daemon.0.wait().unwrap();
    std::fs::remove_file(fixture.path_in_temp_dir("notify")).unwrap();
    let (daemon, notified) = fixture.start_daemon(|_| {});
    notified.wait_for_notification("READY=1");
    daemon.signal(Signal::SIGTERM);
    assert_eq!(daemon.wait_for_exit().0, Some(0));
}

#[test]
fn second_daemon_exits_and_the_first_keeps_running() {
    let fixture = DaemonFixture::new();
    let (mut daemon, notified) = fixture.start_daemon(|_| {});
    notified.wait_for_notification("READY=1");
    let second = fixture.komainu_command("run").output().unwrap();
    assert_eq!(second.status.code(), Some(1));
    assert!(
        stderr_as_string(&second).contains("another komainu is running here"),
        "{}",
        stderr_as_string(&second)
    );
    assert!(daemon.is_running());
    UnixStream::connect(fixture.admin_socket_path()).expect("the first one's socket is still its own");
    let check = fixture.komainu_command("check").output().unwrap();
    assert_eq!(
        check.status.code(),
        Some(0),
        "asking is no fault: {}",
        String::from_utf8_lossy(&check.stdout)
    );
}

#[test]
fn every_line_of_the_json_log_is_json() {
    let fixture = DaemonFixture::new();
    fixture.write_file("node.toml", &format!("{}[log]\nformat = \"json\"\n", fixture.node_file()));
    let (daemon, notified) = fixture.start_daemon(|c| {
        c.env("KOMAINU_LOG", "debug");
    });
    notified.wait_for_notification("READY=1");
    daemon.signal(Signal::SIGTERM);
    let (code, log) = daemon.wait_for_exit();
    assert_eq!(code, Some(0));
    let lines: Vec<serde_json::Value> =
        log.lines().map(|l| serde_json::from_str(l).unwrap_or_else(|e| panic!("{l}: {e}"))).collect();
    assert!(lines.iter().any(|l| l["message"] == "started" && l["name"] == "w"), "{log}");
    assert!(lines.iter().any(|l| l["level"] == "DEBUG"), "the environment goes before the file");
}

/// Log lines carry a priority prefix only if they go to the journal. `journalctl -p warning` needs
/// that prefix.
#[test]
fn log_lines_have_a_priority_prefix_only_in_the_journal() {
    for is_journal in [true, false] {
        let fixture = DaemonFixture::new();
        let (mut log, end) = std::io::pipe().unwrap();
        let (mut daemon, notified) = fixture.start_daemon(|c| {
            let file = nix::sys::stat::fstat(&end).unwrap();
            let inode = if is_journal { file.st_ino } else { file.st_ino + 1 };
            c.env("JOURNAL_STREAM", format!("{}:{inode}", file.st_dev));
            c.env("KOMAINU_LOG", "komainu=loud").stderr(end);
        });
        notified.wait_for_notification("READY=1");
        daemon.signal(Signal::SIGTERM);
        daemon.0.wait().unwrap();
        let mut text = String::new();
        log.read_to_string(&mut text).unwrap();
        let line = |words: &str| text.lines().find(|l| l.contains(words)).unwrap_or_else(|| panic!("{text}"));
        let (warning, started) = (line("using log.filter from the node file"), line("started"));
        if is_journal {
            assert!(warning.starts_with("<4>") && started.starts_with("<6>"), "{text}");
        } else {
            assert!(!text.contains("<4>") && !text.contains("<6>"), "{text}");
        }
    }
}

const ONE_GROUP_CONFIG_TOML: &str = "[[group]]\nname = \"web\"\nvips = [\"192.0.2.100\"]\n";

/// Regression test: logging blocked when the log's reader stalled. A stopped terminal or a full
/// pipe therefore blocked configuration changes, health checks and `status`.
#[test]
fn unread_log_drops_lines_without_blocking_the_daemon() {
    let fixture = DaemonFixture::new();
    let (mut daemon, notified) = fixture.start_daemon(|c| {
        c.env("KOMAINU_LOG", "trace");
    });
    notified.wait_for_notification("STATUS=witness; leader w");
    fixture.overflow_log_queue();
    fixture.write_file("services.toml", ONE_GROUP_CONFIG_TOML);
    fixture.run_cli_ok(&["apply", "-f", fixture.path_in_temp_dir("services.toml").to_str().unwrap()]);
    let unread = fixture.wait_for_warning("log_lines_lost", true);

    // Resume reading the log. The daemon then logs how many lines were lost.
    let stderr = daemon.0.stderr.take().unwrap();
    let mut lines = BufReader::new(stderr).lines();
    let printed = lines.find(|l| l.as_ref().unwrap().contains("lines of this log are missing here"));
    let printed = printed.unwrap().unwrap();
    assert!(printed.contains("lines="), "{printed}");
    let rest = std::thread::spawn(move || lines.map_while(Result::ok).last());
    assert_raised_and_cleared("log_lines_lost", unread, fixture.wait_for_warning("log_lines_lost", false));
    daemon.signal(Signal::SIGTERM);
    assert_eq!(daemon.0.wait().unwrap().code(), Some(0));
    let last = rest.join().unwrap().unwrap();
    assert!(last.contains("stopped"), "what is said before the end comes out: {last}");
}

#[test]
fn shutdown_does_not_wait_for_a_blocked_log() {
    let fixture = DaemonFixture::new();
    let (mut daemon, notified) = fixture.start_daemon(|c| {
        c.env("KOMAINU_LOG", "trace");
    });
    notified.wait_for_notification("READY=1");
    fixture.overflow_log_queue();
    daemon.signal(Signal::SIGTERM);
    wait_until("the end", || !daemon.is_running());
    assert_eq!(daemon.0.wait().unwrap().code(), Some(0));
}

/// Regression test: one task both installed changes and notified systemd. That task blocked when
/// the notification socket was full.
#[test]
fn full_notification_socket_does_not_block_changes() {
    let fixture = DaemonFixture::new();
    let (mut daemon, _unread) = fixture.start_daemon(|c| {
        let filler = UnixDatagram::unbound().unwrap();
        filler.set_nonblocking(true).unwrap();
        filler.connect(fixture.path_in_temp_dir("notify")).unwrap();
        while filler.send(b"X=1").is_ok() {}
        c.env("WATCHDOG_USEC", "20000");
    });
    wait_until("the pages", || TcpStream::connect(fixture.metrics_address).is_ok());
    wait_until("ready as its own leader", || {
        fixture.get_metrics_page("/readyz").starts_with("HTTP/1.1 200 ")
    });
    fixture.write_file("services.toml", ONE_GROUP_CONFIG_TOML);
    fixture.run_cli_ok(&["apply", "-f", fixture.path_in_temp_dir("services.toml").to_str().unwrap()]);
    daemon.signal(Signal::SIGTERM);
    wait_until("the end", || !daemon.is_running());
    let (code, log) = daemon.wait_for_exit();
    assert_eq!(code, Some(0), "{log}");
}

const SERVICE_TOML: &str = "[[group]]\nname = \"web\"\nvips = [\"192.0.2.100\"]\nsnat = [\"192.0.2.101\"]\n\
     [[service]]\nname = \"web\"\ngroup = \"web\"\nvip = \"192.0.2.100\"\nport = 80\nmode = \"nat\"\n";

fn backend_toml(n: u8) -> String {
    format!("[[service.backend]]\nname = \"be{n}\"\naddress = \"192.0.2.{}\"\nport = 80\n", 10 + n)
}

/// Regression test: there was no warning when an operator or a truncated file removed the last
/// backend of a service.
#[test]
fn service_without_available_backends_gets_a_warning() {
    let fixture = DaemonFixture::new();
    let (_daemon, notified) = fixture.start_daemon(|_| {});
    notified.wait_for_notification("STATUS=witness; leader w");
    let whole = format!("{SERVICE_TOML}{}{}", backend_toml(1), backend_toml(2));
    let apply = |text: &str, more: &[&str]| {
        fixture.write_file("services.toml", text);
        let path = fixture.path_in_temp_dir("services.toml");
        let output = fixture.run_cli(&[&["apply", path.to_str().unwrap()], more].concat());
        assert_eq!(output.status.code(), Some(0), "{output:?}");
        stderr_as_string(&output)
    };
    let warns = |output: &Output| {
        stderr_as_string(output).contains("warning: service[0] \"web\": takes no new connections")
    };
    let noticed = || fixture.run_cli_ok(&["status"]).contains("[no_backend_available]");
    assert_eq!(apply(&whole, &[]), "");
    assert!(!warns(&fixture.run_cli(&["backend", "disable", "web/be1"])) && !noticed());
    let last = fixture.run_cli(&["backend", "drain", "web/be2"]);
    assert!(warns(&last) && stderr_as_string(&last).contains("be1 is disabled, be2 is draining"), "{last:?}");
    assert!(noticed());
    assert!(!warns(&fixture.run_cli(&["backend", "enable", "web/be2"])) && !noticed());
    for more in [&["--dry-run"][..], &[]] {
        let printed = apply(SERVICE_TOML, more);
        assert!(printed.contains("services.toml:5: ") && printed.contains("it has no backend"), "{printed}");
    }
    assert!(noticed());
}

/// Regression test: a backend was disabled and then removed. After a restore, it received traffic
/// again.
#[test]
fn a_disabled_backend_that_is_restored_stays_disabled() {
    let fixture = DaemonFixture::new();
    let (_daemon, notified) = fixture.start_daemon(|_| {});
    notified.wait_for_notification("STATUS=witness; leader w");
    fixture.write_file("services.toml", &format!("{SERVICE_TOML}{}{}", backend_toml(1), backend_toml(2)));
    fixture.run_cli_ok(&["apply", "-f", fixture.path_in_temp_dir("services.toml").to_str().unwrap()]);
    fixture.run_cli_ok(&["backend", "disable", "web/be1"]);
    let admin = |name: &str| {
        let list: serde_json::Value =
            serde_json::from_str(&fixture.run_cli_ok(&["backend", "list", "--json"])).unwrap();
        let found = list.as_array().unwrap().iter().find(|b| b["name"] == name).unwrap();
        found["admin"].as_str().unwrap().to_owned()
    };
    for remove in [&["backend", "remove", "web/be1"][..], &["service", "remove", "web"]] {
        fixture.run_cli_ok(remove);
        let restored = fixture.run_cli(&["restore", "1"]);
        assert!(stderr_as_string(&restored).contains("is restored as disabled"), "{restored:?}");
        assert_eq!((admin("be1").as_str(), admin("be2").as_str()), ("disabled", "enabled"), "{remove:?}");
    }
}

/// Regression test: the status did not say which nodes were missing from a new cluster.
#[test]
fn first_of_three_nodes_reports_the_missing_nodes() {
    let fixture = DaemonFixture::new();
    let key = fixture.path_in_temp_dir("cluster.key");
    fixture.run_cli_ok(&["keygen", "-o", key.to_str().unwrap()]);
    let ports: Vec<TcpListener> = (0..3).map(|_| TcpListener::bind("127.0.0.1:0").unwrap()).collect();
    let [own, two, three] = [0, 1, 2].map(|n| ports[n].local_addr().unwrap());
    drop(ports);
    fixture.write_file(
        "node.toml",
        &format!(
            "{}[cluster]\nlisten = \"{own}\"\nsecret_file = {key:?}\n[[cluster.peer]]\nid = 1\naddress = \"{two}\"\n\
             [[cluster.peer]]\nid = 2\naddress = \"{three}\"\n",
            fixture.node_file()
        ),
    );
    let (_daemon, notified) = fixture.start_daemon(|_| {});
    notified.wait_for_notification("READY=1");
    let status = fixture.run_cli_ok(&["status", "--all"]);
    assert!(status.contains("it needs 2 of its 3 nodes and has 1"), "{status}");
    assert!(
        status.contains(&format!("node 1 at {two}")) && status.contains("a majority of the voters"),
        "{status}"
    );
    assert!(!status.contains("node node"), "{status}");
}

/// Runs the two commands that the manual gives for setting up remote administration.
#[test]
fn node_and_client_certificates_enable_remote_administration() {
    let fixture = DaemonFixture::new();
    let dir = fixture.path_in_temp_dir("tls");
    let dir = dir.to_str().unwrap();
    let made = fixture.run_cli_ok(&["certificate", "node", "w", "127.0.0.1", "--dir", dir]);
    fixture.run_cli_ok(&["certificate", "client", "alice", "--dir", dir]);
    let listen = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    let section = &made[made.find("[admin]").unwrap()..];
    let section = section.replace("/etc/komainu", dir).replace("127.0.0.1:7801", &listen.to_string());
    fixture.write_file("node.toml", &format!("{}{section}", fixture.node_file()));
    let (_daemon, notified) = fixture.start_daemon(|_| {});
    notified.wait_for_notification("STATUS=witness; leader w");
    fixture.write_file("services.toml", ONE_GROUP_CONFIG_TOML);
    let ask = |name: &str, args: &[&str]| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_komainu"));
        command.args(args).args(["--node", &format!("https://{listen}"), "--ca", &format!("{dir}/ca.crt")]);
        command.args(["--cert", &format!("{dir}/{name}.crt"), "--key", &format!("{dir}/{name}.key")]);
        command.output().unwrap()
    };
    let applied = ask("alice", &["apply", fixture.path_in_temp_dir("services.toml").to_str().unwrap()]);
    assert_eq!(applied.status.code(), Some(0), "{applied:?}");
    assert!(fixture.run_cli_ok(&["history"]).contains("cn alice"));
    // A node's server certificate grants no admin access.
    let refused = ask("w", &["history"]);
    assert_eq!(refused.status.code(), Some(1), "{refused:?}");
}

#[test]
fn invalid_file_is_rejected_with_field_value_and_line() {
    let fixture = DaemonFixture::new();
    fixture.write_file("node.toml", &fixture.node_file().replace("id = 3", "id = 0"));
    for word in ["run", "check"] {
        let output = fixture.komainu_command(word).output().unwrap();
        assert_eq!(output.status.code(), Some(1), "{word}");
        let printed = format!("{}{}", stderr_as_string(&output), String::from_utf8_lossy(&output.stdout));
        assert!(printed.contains("node.toml:1") && printed.contains("id = 0"), "{word}: {printed}");
    }
    assert!(
        !fixture.path_in_temp_dir("data").exists() && !fixture.path_in_temp_dir("run").exists(),
        "and nothing was made"
    );
}

/// Regression test: `check` accepted a `data_dir` that held another node's store, although `run`
/// rejected that directory.
#[test]
fn check_and_run_reject_the_store_of_another_node() {
    let fixture = DaemonFixture::new();
    let (daemon, notified) = fixture.start_daemon(|_| {});
    notified.wait_for_notification("STATUS=witness; leader w");
    let refused = |word: &str| {
        let output = fixture.komainu_command(word).output().unwrap();
        let printed = format!("{}{}", stderr_as_string(&output), String::from_utf8_lossy(&output.stdout));
        assert_eq!(output.status.code(), Some(1), "{word}: {printed}");
        assert!(printed.contains("belongs to node 3, but this is node 2"), "{word}: {printed}");
    };
    fixture.write_file("node.toml", &fixture.node_file().replace("id = 3", "id = 2"));
    // The daemon has the store open, and the check must not disturb it.
    refused("check");
    daemon.signal(Signal::SIGTERM);
    let (code, log) = daemon.wait_for_exit();
    assert_eq!(code, Some(0), "{log}");
    refused("check");
    refused("run");
    fixture.write_file("node.toml", &fixture.node_file());
    assert_eq!(fixture.komainu_command("check").output().unwrap().status.code(), Some(0));
}

#[test]
fn check_json_output_agrees_with_the_exit_status() {
    let fixture = DaemonFixture::new();
    let ask = |fixture: &DaemonFixture| {
        let output = fixture.komainu_command("check").arg("--json").output().unwrap();
        let json: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
        (output.status.code(), json)
    };
    let (code, json) = ask(&fixture);
    assert_eq!((code, &json["ok"]), (Some(0), &serde_json::json!(true)), "{json}");
    let _taken = TcpListener::bind(fixture.metrics_address).unwrap();
    let (code, json) = ask(&fixture);
    assert_eq!((code, &json["ok"]), (Some(1), &serde_json::json!(false)), "{json}");
    let failed = |f: &&serde_json::Value| f["level"] == "fail";
    let failures: Vec<_> = json["findings"].as_array().unwrap().iter().filter(failed).collect();
    assert_eq!(failures.len(), 1, "{json}");
    assert_eq!(failures[0]["subject"], "metrics.listen");
}

#[test]
fn occupied_metrics_port_prevents_the_first_start() {
    let fixture = DaemonFixture::new();
    let _taken = TcpListener::bind(fixture.metrics_address).unwrap();
    let output = fixture.komainu_command("run").output().unwrap();
    assert_eq!(output.status.code(), Some(1));
    let last = BufReader::new(&output.stderr[..]).lines().last().unwrap().unwrap();
    assert!(
        last.contains("metrics.listen") && last.contains("failed to listen on"),
        "{}",
        stderr_as_string(&output)
    );
    assert!(!is_data_dir_populated(&fixture.path_in_temp_dir("data")), "no store was made");
}

/// Regression test: a busy port or a missing certificate prevented a node from starting, even if
/// the node had served clients before. The listener then came back only after another restart.
#[test]
fn restarted_node_runs_without_unavailable_listeners_and_opens_them_later() {
    let fixture = DaemonFixture::new();
    let free = || TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    let (console, admin) = (free(), free());
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let certificate = rcgen::CertificateParams::new(vec!["w".to_owned()]).unwrap().self_signed(&key).unwrap();
    fixture.write_file("w.crt", &certificate.pem());
    fixture.write_file("w.key", &key.serialize_pem());
    let dir = fixture.dir.path().display();
    let files = format!("cert_file = \"{dir}/w.crt\"\nkey_file = \"{dir}/w.key\"\n");
    let pages = format!(
        "[console]\nlisten = \"{console}\"\n{files}[admin]\nlisten = \"{admin}\"\n{files}client_ca_file = \"{dir}/w.crt\"\n"
    );
    fixture.write_file("node.toml", &format!("{}{pages}", fixture.node_file()));
    let stop = |daemon: Daemon| {
        daemon.signal(Signal::SIGTERM);
        let (code, log) = daemon.wait_for_exit();
        assert_eq!(code, Some(0), "{log}");
        log
    };
    let serve = |address: SocketAddr| {
        let since = Instant::now();
        while let Err(error) = TcpStream::connect(address) {
            assert!(since.elapsed() < TEST_STEP_TIMEOUT, "{address}: {error}");
            std::thread::sleep(Duration::from_millis(100));
        }
    };
    let (daemon, notified) = fixture.start_daemon(|_| {});
    notified.wait_for_notification("STATUS=witness; leader w");
    serve(console);
    serve(admin);
    stop(daemon);

    std::fs::remove_file(fixture.path_in_temp_dir("notify")).unwrap();
    std::fs::rename(fixture.path_in_temp_dir("w.crt"), fixture.path_in_temp_dir("elsewhere")).unwrap();
    let taken = TcpListener::bind(fixture.metrics_address).unwrap();
    let (daemon, notified) = fixture.start_daemon(|_| {});
    notified.wait_for_notification("STATUS=witness; leader w");
    assert!(TcpStream::connect(console).is_err() && TcpStream::connect(admin).is_err());
    std::fs::rename(fixture.path_in_temp_dir("elsewhere"), fixture.path_in_temp_dir("w.crt")).unwrap();
    drop(taken);
    for address in [console, admin, fixture.metrics_address] {
        serve(address);
    }
    assert!(fixture.get_metrics_page("/healthz").contains("alive"));
    let log = stop(daemon);
    for missing in ["metrics.listen", "admin.listen", "console: "] {
        let printed = |line: &str| line.contains(missing) && line.contains("This node runs without it");
        assert!(log.lines().any(printed), "{missing}: {log}");
    }
}

fn is_data_dir_populated(data_dir: &Path) -> bool {
    data_dir.exists() && std::fs::read_dir(data_dir).unwrap().next().is_some()
}

#[test]
fn failed_write_is_reported_until_the_daemon_restarts() {
    let fixture = DaemonFixture::new();
    let (daemon, notified) = fixture.start_daemon(|command| {
        // A write beyond the file size limit must fail instead of killing the daemon.
        // SAFETY: between fork and exec the closure only calls signal(2), and installs no handler.
        unsafe { command.pre_exec(|| Ok(signal(Signal::SIGXFSZ, SigHandler::SigIgn).map(drop)?)) };
    });
    notified.wait_for_notification("STATUS=witness; leader w");
    let limit = Command::new("prlimit").args(["--fsize=0", "--pid", &daemon.0.id().to_string()]).status();
    assert!(limit.unwrap().success());
    fixture.write_file("services.toml", ONE_GROUP_CONFIG_TOML);
    fixture.run_cli(&["apply", "-f", fixture.path_in_temp_dir("services.toml").to_str().unwrap()]);
    let failed = fixture.wait_for_warning("store_failed", true);

    drop(daemon);
    std::fs::remove_file(fixture.path_in_temp_dir("notify")).unwrap();
    let (_daemon, notified) = fixture.start_daemon(|_| {});
    notified.wait_for_notification("STATUS=witness; leader w");
    assert_raised_and_cleared("store_failed", failed, fixture.warning_codes());
}

#[test]
fn killed_monitor_process_is_reported_until_its_successor_runs() {
    let fixture = DaemonFixture::new();
    let key = fixture.path_in_temp_dir("cluster.key");
    fixture.run_cli_ok(&["keygen", "-o", key.to_str().unwrap()]);
    let listen = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    let cluster = format!("[cluster]\nlisten = \"{listen}\"\nsecret_file = {key:?}\n");
    fixture.write_file("node.toml", &(fixture.node_file() + &cluster));
    let (daemon, notified) = fixture.start_daemon(|_| {});
    notified.wait_for_notification("READY=1");
    // The monitor is the only child of a witness. Each kill doubles the delay before its restart,
    // so the warning soon lasts long enough for a slow machine.
    let mut killed = Vec::new();
    wait_until("the warning", || {
        for thread in std::fs::read_dir(format!("/proc/{}/task", daemon.0.id())).unwrap().flatten() {
            let children = std::fs::read_to_string(thread.path().join("children")).unwrap_or_default();
            for child in children.split_whitespace() {
                let _ = kill(Pid::from_raw(child.parse().unwrap()), Signal::SIGKILL);
            }
        }
        killed = fixture.warning_codes();
        killed.iter().any(|code| code == "no_monitor_process")
    });
    let restarted = fixture.wait_for_warning("no_monitor_process", false);
    assert_raised_and_cleared("no_monitor_process", killed, restarted);
}
