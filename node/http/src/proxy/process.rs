//! Runs HAProxy as an unprivileged, confined child process, and reads its log.

use std::fs::File;
use std::io::{self, BufRead, BufReader, PipeReader, Read, Write};
use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use komainu_proto::keys::FieldPath;
use komainu_state::ConfigProblem;
use komainu_system::child::{Child, switch_user};
use komainu_system::{lock, logging};
use nix::fcntl::{FcntlArg, fcntl};
use nix::sys::memfd::{MFdFlags, memfd_create};
use nix::unistd::User;

use super::confinement::Ruleset;
use super::failure_log::{FailureLog, LogLine};

const HAPROXY_BINARY: &str = "haproxy";
/// The directory in which Debian installs HAProxy. Not every `PATH` includes it.
const HAPROXY_DIRECTORY: &str = "/usr/sbin";
/// The users that HAProxy may run as, in order of preference. The HAProxy package creates the
/// first.
const HAPROXY_USER_CANDIDATES: [&str; 2] = ["haproxy", "nobody"];
/// Maximum time to wait for the last log lines of a process that has exited.
const LOG_DRAIN_TIMEOUT: Duration = Duration::from_secs(2);
/// The size of the pipe that holds HAProxy's log.
const LOG_PIPE_BYTES: usize = 1 << 20;
/// Response times and floods of failures are read in batches, so that HAProxy need not wake the reader for each line.
const PAUSE_IN_FLOOD: Duration = Duration::from_millis(10);
/// What HAProxy 2 and 3 say when a request ends while a Lua action sleeps.
const CANCELLED_LUA_ACTION: [&str; 2] = ["on expired timeout", "yield not allowed"];
/// How much free memory glibc keeps at the end of a heap (mallopt(3)). The default is only four of HAProxy's
/// buffers, so a busy proxy would return memory to the kernel and fault it in again for most requests.
const KEPT_FREE_HEAP_BYTES: usize = 8 << 20;
/// How many freed small objects of each size glibc keeps for a thread. Sixteen buffers fill HAProxy's own cache, so a
/// busy proxy frees most of its small objects.
const CACHED_OBJECTS_PER_SIZE: u32 = 256;
/// Maximum number of alerts that are kept for each process.
const MAX_KEPT_HAPROXY_ALERTS: usize = 20;
/// Time limit for a configuration check, which loads every certificate. The limit is shorter than
/// the CLI's 20 s timeout, so that the user sees why the check failed.
const CHECK_TIMEOUT: Duration = Duration::from_secs(15);
/// The additional time for each `backend` section. It is shorter than the CLI's for each service.
const CHECK_TIME_PER_BACKEND: Duration = Duration::from_millis(35);

/// Creates an in-memory file that contains `text`.
///
/// # Errors
/// Fails if memory or file descriptors are exhausted.
pub fn create_in_memory_file(name: &str, text: &str) -> io::Result<OwnedFd> {
    let fd = memfd_create(name, MFdFlags::MFD_CLOEXEC)?;
    let mut file = File::from(fd);
    file.write_all(text.as_bytes())?;
    Ok(file.into())
}

/// Returns the path under which HAProxy opens an inherited file or socket.
pub fn fd_path(fd: &OwnedFd) -> String {
    format!("/proc/self/fd/{}", fd.as_raw_fd())
}

/// An error that HAProxy has printed as an `[ALERT]` line.
#[derive(Clone, Debug)]
pub struct HaproxyAlert {
    /// The line of the HAProxy configuration that the alert refers to, counted from 1.
    pub config_line_number: Option<usize>,
    /// The text, without the process ID and the location.
    pub message: String,
    /// Whether this is only a warning that a condition will never match.
    is_warning: bool,
}

impl HaproxyAlert {
    /// Parses a log line. Returns `None` for other lines and for HAProxy's final summary.
    fn parse(log_line: &str) -> Option<HaproxyAlert> {
        let is_warning = log_line.starts_with("[WARNING]") && log_line.contains("will never match");
        let (_, text) = log_line.split_once(if is_warning { "[WARNING]" } else { "[ALERT]" })?;
        let text = text.split_once(") : ").map_or(text, |(_, text)| text);
        if text.contains("Error(s) found") || text.contains("Fatal errors") {
            return None;
        }
        let location = || {
            let (number, rest) = text.split_once("[/proc/self/fd/")?.1.split_once(':')?.1.split_once(']')?;
            Some((Some(number.parse().ok()?), rest.trim_start_matches([' ', ':'])))
        };
        let (line, message) = location().unwrap_or((None, text));
        Some(HaproxyAlert { config_line_number: line, message: message.trim().to_owned(), is_warning })
    }
}

/// Runs `haproxy -c` on `config` and returns the alerts. `config` may refer to `files`. The list is
/// empty if HAProxy accepts the configuration, or if this node cannot run HAProxy (normal for a
/// witness).
///
/// # Errors
/// Returns a message if the check times out, crashes, or fails without an alert.
pub fn check_config(config: &str, files: &[&OwnedFd]) -> Result<Vec<HaproxyAlert>, String> {
    Ok(run_check(config, files)?.into_iter().filter(|alert| !alert.is_warning).collect())
}

/// Returns the numbers of the lines of `config` with a condition that will never match, according
/// to `haproxy -c`.
pub fn lines_that_never_match(config: &str) -> Vec<usize> {
    let warnings = run_check(config, &[]).unwrap_or_default().into_iter().filter(|alert| alert.is_warning);
    warnings.filter_map(|warning| warning.config_line_number).collect()
}

fn run_check(config: &str, files: &[&OwnedFd]) -> Result<Vec<HaproxyAlert>, String> {
    let started = create_in_memory_file("komainu-proxy", config)
        .and_then(|file| HaproxyProcess::start(&file, files, None));
    let mut process = match started {
        Ok(process) => process,
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::PermissionDenied) => {
            tracing::debug!(%error, "skipping the configuration check because this node cannot run HAProxy");
            return Ok(Vec::new());
        }
        Err(error) => return Err(format!("failed to start HAProxy: {error}")),
    };
    let backends: u32 = config.matches("\nbackend ").count().try_into().unwrap_or(u32::MAX);
    let limit: Duration = CHECK_TIMEOUT + CHECK_TIME_PER_BACKEND * backends;
    let status = process.wait(limit).map_err(|error| match error.kind() {
        io::ErrorKind::TimedOut => format!("HAProxy did not finish within {} s", limit.as_secs()),
        _ => format!("failed to wait for HAProxy: {error}"),
    })?;
    let mut messages = process.messages_after_exit();
    messages.retain(|message| message.is_warning == status.success());
    if messages.is_empty() && !status.success() {
        return Err(format!("HAProxy failed without an error message ({status})"));
    }
    Ok(messages)
}

/// Returns the error for a configuration whose [`check_config`] did not complete.
pub fn unfinished_config_check_error(reason: &str) -> ConfigProblem {
    ConfigProblem {
        path: FieldPath::of("service"),
        value: "mode = \"http\"".to_owned(),
        reason: format!("failed to check the configuration: {reason}"),
        action: "try again when this node is less busy, or send the change to another node".to_owned(),
    }
}

/// A HAProxy process, and the alerts that it has printed.
#[derive(Debug)]
pub struct HaproxyProcess {
    /// The child process.
    pub child: Child,
    alerts: Arc<Mutex<Vec<HaproxyAlert>>>,
    log_reader: JoinHandle<()>,
}

impl HaproxyProcess {
    /// Starts HAProxy with `config`. The process inherits `inherited` under the same descriptor
    /// numbers, and stops gracefully when the calling thread exits. Without a log for `failures`, it only
    /// checks the configuration.
    ///
    /// # Errors
    /// Fails if HAProxy is not installed or cannot be started.
    pub fn start(
        config: &OwnedFd,
        inherited: &[&OwnedFd],
        failures: Option<Arc<FailureLog>>,
    ) -> io::Result<HaproxyProcess> {
        let only_check = failures.is_none();
        let (mut child, stderr) =
            spawn(&find_haproxy_binary().ok_or(io::ErrorKind::NotFound)?, config, inherited, only_check)?;
        let alerts = Arc::new(Mutex::new(Vec::new()));
        let log_reader = {
            let alerts = alerts.clone();
            let thread = std::thread::Builder::new().name("komainu-proxy-log".to_owned());
            // HAProxy drops lines while the pipe is full. The default size is enough for most purposes.
            let _ = fcntl(&stderr, FcntlArg::F_SETPIPE_SZ(LOG_PIPE_BYTES as i32));
            thread.spawn(move || {
                read_log(BufReader::with_capacity(LOG_PIPE_BYTES / 16, stderr), &alerts, failures.as_deref())
            })
        };
        match log_reader {
            Ok(log_reader) => Ok(HaproxyProcess { child, alerts, log_reader }),
            Err(error) => {
                // Kill HAProxy, because it would otherwise keep accepting connections without a
                // supervisor.
                let _ = child.kill().and_then(|()| child.wait());
                Err(error)
            }
        }
    }

    /// Waits for the process to exit, and kills it after `limit`.
    pub(super) fn wait(&mut self, limit: Duration) -> io::Result<ExitStatus> {
        let until = Instant::now() + limit;
        loop {
            if let Some(status) = self.child.try_wait()? {
                return Ok(status);
            }
            if Instant::now() > until {
                self.kill();
                self.child.wait()?;
                return Err(io::ErrorKind::TimedOut.into());
            }
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    /// Returns the alerts of a process that has exited, after its log has been read to the end.
    pub fn alerts_after_exit(&self) -> Vec<HaproxyAlert> {
        self.messages_after_exit().into_iter().filter(|alert| !alert.is_warning).collect()
    }

    fn messages_after_exit(&self) -> Vec<HaproxyAlert> {
        let until = Instant::now() + LOG_DRAIN_TIMEOUT;
        while !self.log_reader.is_finished() && Instant::now() < until {
            std::thread::sleep(Duration::from_millis(2));
        }
        lock(&self.alerts).clone()
    }

    /// Stops the process gracefully: it accepts no new connections, and exits after its last one.
    pub fn stop_gracefully(&self) {
        self.signal(nix::sys::signal::Signal::SIGUSR1);
    }

    /// Kills the process immediately.
    pub fn kill(&self) {
        self.signal(nix::sys::signal::Signal::SIGKILL);
    }

    fn signal(&self, signal: nix::sys::signal::Signal) {
        // The signal cannot reach an unrelated process, because the process ID is not reused until
        // the child has been reaped.
        if let Ok(id) = i32::try_from(self.child.id())
            && let Err(error) = nix::sys::signal::kill(nix::unistd::Pid::from_raw(id), signal)
        {
            tracing::warn!(%error, %signal, "failed to send a signal to the proxy");
        }
    }
}

/// Copies HAProxy's standard error to the daemon's log, and collects the alerts.
fn read_log(
    mut stderr: BufReader<impl Read>,
    alerts: &Mutex<Vec<HaproxyAlert>>,
    failures: Option<&FailureLog>,
) {
    let mut bytes = Vec::new();
    while stderr.read_until(b'\n', &mut bytes).is_ok_and(|len| len > 0) {
        let line = String::from_utf8_lossy(&bytes).trim_end().to_owned();
        bytes.clear();
        if failures.is_some_and(|log| log.response_times.record(&line)) {
            if stderr.buffer().is_empty() {
                std::thread::sleep(PAUSE_IN_FLOOD);
            }
            continue;
        }
        if let Some((failures, line)) = failures.zip(LogLine::split(&line)) {
            if let Some(json) = line.access_log_entry() {
                logging::enqueue_access_log_entry(&failures.translate_access_log(json));
            }
            if !failures.record(line) && stderr.buffer().is_empty() {
                std::thread::sleep(PAUSE_IN_FLOOD);
            }
            continue;
        }
        // HAProxy reports an error when a client cancels a request that waits for its turn.
        if line.contains("'wait_for_turn': ") && CANCELLED_LUA_ACTION.iter().any(|text| line.contains(text)) {
            continue;
        }
        if failures.is_some_and(|log| !log.is_of_site_copy) {
            tracing::info!(target: "komainu::proxy", "{line}");
        }
        let Some(alert) = HaproxyAlert::parse(&line) else { continue };
        let mut alerts = lock(alerts);
        if alerts.iter().filter(|kept| kept.is_warning == alert.is_warning).count() < MAX_KEPT_HAPROXY_ALERTS
        {
            alerts.push(alert);
        }
    }
}

/// Returns the path of the HAProxy binary. The daemon searches `PATH` itself, because the account
/// that runs HAProxy may lack access to some directories.
pub fn find_haproxy_binary() -> Option<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let mut locations = std::env::split_paths(&path)
        .chain([HAPROXY_DIRECTORY.into()])
        .map(|place| place.join(HAPROXY_BINARY));
    // Accept only an absolute path, because HAProxy starts with `/` as its working directory.
    locations.find(|program| program.is_absolute() && program.is_file())
}

fn spawn(
    program: &Path,
    config: &OwnedFd,
    inherited: &[&OwnedFd],
    only_check: bool,
) -> io::Result<(Child, PipeReader)> {
    let user = if nix::unistd::geteuid().is_root() { haproxy_uid_and_gid()? } else { None };
    let fds: Vec<RawFd> = inherited.iter().chain([&config]).map(|fd| fd.as_raw_fd()).collect();
    let ruleset = Ruleset::new(program)?;
    // HAProxy gets none of the daemon's variables, which may hold credentials for hooks.
    let environment: [&str; 2] = [
        &format!("MALLOC_TRIM_THRESHOLD_={KEPT_FREE_HEAP_BYTES}"),
        &format!("GLIBC_TUNABLES=glibc.malloc.tcache_count={CACHED_OBJECTS_PER_SIZE}"),
    ];
    let arguments: [&str; 3] = [if only_check { "-c" } else { "-db" }, "-f", &fd_path(config)];
    let prepare = move || {
        // SAFETY: the block makes only system calls, whose arguments are numbers and constant strings.
        unsafe {
            // The proxy must not inherit the daemon's protection from the OOM killer.
            let score = libc::open(c"/proc/self/oom_score_adj".as_ptr(), libc::O_WRONLY | libc::O_CLOEXEC);
            if score >= 0 {
                libc::write(score, c"0".as_ptr().cast(), 1);
                libc::close(score);
            }
            if let Some((uid, gid)) = user {
                switch_user(uid, gid)?;
            }
            // A daemon that is not root holds ambient capabilities, which exec would preserve.
            libc::prctl(libc::PR_CAP_AMBIENT, libc::PR_CAP_AMBIENT_CLEAR_ALL, 0, 0, 0);
            // Set the parent-death signal after switching the user, because the switch resets that
            // signal.
            libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGUSR1);
            if libc::prctl(libc::PR_SET_NO_NEW_PRIVS, 1_usize, 0_usize, 0_usize, 0_usize) != 0 {
                return Err(io::Error::last_os_error());
            }
            for fd in &fds {
                if libc::fcntl(*fd, libc::F_SETFD, 0) != 0 {
                    return Err(io::Error::last_os_error());
                }
            }
        }
        ruleset.as_ref().map_or(Ok(()), Ruleset::enforce)
    };
    // SAFETY: the closure makes only system calls.
    unsafe { Child::start(program, &arguments, &environment, prepare) }
}

/// Returns the user and group ID that HAProxy runs with if the daemon is root.
///
/// # Errors
/// Fails if neither `haproxy` nor `nobody` exists.
pub fn haproxy_uid_and_gid() -> io::Result<Option<(libc::uid_t, libc::gid_t)>> {
    for name in HAPROXY_USER_CANDIDATES {
        if let Some(user) = User::from_name(name)? {
            return Ok(Some((user.uid.as_raw(), user.gid.as_raw())));
        }
    }
    Err(io::Error::new(
        io::ErrorKind::PermissionDenied,
        "neither the user haproxy nor the user nobody exists",
    ))
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[test]
    fn haproxy_starts_without_a_fork() {
        thread_local!(static FORKS: Cell<u32> = const { Cell::new(0) });
        extern "C" fn count_fork() {
            FORKS.set(FORKS.get() + 1);
        }
        // SAFETY: the handler only changes a thread-local number.
        assert_eq!(unsafe { libc::pthread_atfork(Some(count_fork), None, None) }, 0);
        let alerts = check_config("no-such-section\n", &[]).unwrap();
        assert_eq!(alerts[0].config_line_number, Some(1));
        assert_eq!(FORKS.get(), 0);
    }
}
