//! Child processes that run inside a namespace and never outlive the lab.

use std::fs::File;
use std::os::fd::AsRawFd;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::mpsc::{Sender, channel};
use std::sync::{Mutex, OnceLock, PoisonError};
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::error::{LabError, Result};
use crate::netns::Namespace;

/// Polling interval while waiting for a process to exit.
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// A child process. Dropping it kills it with SIGKILL and reaps it.
#[derive(Debug)]
pub struct Process {
    name: String,
    pid: Pid,
    log_path: PathBuf,
    // The child process. Another process may reuse the PID after the child has been reaped. The
    // lock ensures that no signal is sent after that point.
    child: Mutex<Child>,
}

impl Process {
    /// Starts `command` inside `ns` with stdout and stderr appended to `log`.
    ///
    /// # Errors
    /// Fails if the executable or the log file cannot be opened.
    pub fn spawn(ns: &Namespace, name: &str, mut command: Command, log: &Path) -> Result<Process> {
        let doing = format!("start {name}");
        let out = File::options()
            .create(true)
            .append(true)
            .open(log)
            .map_err(|e| LabError::from_io_error(format!("open {}", log.display()), e))?;
        let err = out.try_clone().map_err(|e| LabError::from_io_error(&doing, e))?;
        command.stdin(Stdio::null()).stdout(out).stderr(err);
        let child = spawn_in_namespace(Some(ns), command).map_err(|e| LabError::from_io_error(&doing, e))?;
        let pid = Pid::from_raw(i32::try_from(child.id()).expect("a process id is a positive i32"));
        Ok(Process { name: name.to_owned(), pid, log_path: log.to_owned(), child: Mutex::new(child) })
    }

    /// Returns the name used in messages.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the process ID.
    pub fn pid(&self) -> i32 {
        self.pid.as_raw()
    }

    /// Returns the path of the process's log file.
    pub fn log_path(&self) -> &Path {
        &self.log_path
    }

    /// Sends a signal. Does nothing if the process has exited.
    pub fn signal(&self, signal: Signal) {
        let mut child = self.child.lock().unwrap_or_else(PoisonError::into_inner);
        if matches!(child.try_wait(), Ok(None)) {
            // The only possible error is ESRCH, if the process has just exited.
            let _ = kill(self.pid, signal);
        }
    }

    /// Returns the exit status if the process has exited.
    pub fn try_wait(&self) -> Option<ExitStatus> {
        self.child.lock().unwrap_or_else(PoisonError::into_inner).try_wait().ok().flatten()
    }

    /// Waits up to `limit` for the process to exit, and returns its exit status.
    pub fn wait(&self, limit: Duration) -> Option<ExitStatus> {
        let deadline = Instant::now() + limit;
        loop {
            if let Some(status) = self.try_wait() {
                return Some(status);
            }
            if Instant::now() >= deadline {
                return None;
            }
            std::thread::sleep(EXIT_POLL_INTERVAL);
        }
    }

    /// Kills the process with SIGKILL and reaps it. Returns the time just before the signal was
    /// sent.
    pub fn sigkill(&self) -> Instant {
        let at = Instant::now();
        self.signal(Signal::SIGKILL);
        self.wait(Duration::from_secs(10));
        at
    }
}

/// Returns the PIDs of a daemon's running monitor processes (`komainu executor`). A monitor
/// notifies the other nodes when the daemon dies.
pub fn monitor_pids(parent: i32) -> Vec<i32> {
    let processes = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    let pids = processes.filter_map(|entry| entry.file_name().to_str()?.parse::<i32>().ok());
    pids.filter(|pid| is_monitor(*pid) && parent_pid(*pid) == Some(parent)).collect()
}

/// Returns whether `pid` is a running monitor process (`komainu executor`).
pub fn is_monitor(pid: i32) -> bool {
    // `cmdline` is empty once the process has exited, even before it is reaped.
    let words = std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    matches!(words.split(|byte| *byte == 0).nth(1), Some(b"executor" | b"monitor"))
}

/// Returns whether the process `pid` exists and has not fully exited. A killed process counts as
/// existing until all its threads have gone and the kernel has released its resources.
pub fn process_exists(pid: i32) -> bool {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    let state = stat.rsplit_once(')').and_then(|(_, rest)| rest.split_whitespace().next());
    let threads = || std::fs::read_dir(format!("/proc/{pid}/task")).map_or(0, Iterator::count);
    state.is_some_and(|state| state != "Z" || threads() > 1)
}

fn parent_pid(pid: i32) -> Option<i32> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // The name is in parentheses and may contain any character: proc_pid_stat(5).
    stat.rsplit_once(')')?.1.split_whitespace().nth(1)?.parse().ok()
}

impl Drop for Process {
    fn drop(&mut self) {
        self.signal(Signal::SIGKILL);
        let child = self.child.get_mut().unwrap_or_else(PoisonError::into_inner);
        let _ = child.wait();
    }
}

/// Starts `command`, inside `ns` if given. The child is killed when this process exits or crashes.
pub(crate) fn spawn_in_namespace(ns: Option<&Namespace>, mut command: Command) -> std::io::Result<Child> {
    let fd = ns.map(Namespace::shared_fd);
    let parent = std::process::id();
    // SAFETY: between fork and exec the closure calls only prctl(2), getppid(2) and setns(2), which
    // are async-signal-safe, and it does not allocate. The closure owns the descriptor, so the
    // descriptor lives as long as the command.
    unsafe {
        command.pre_exec(move || {
            if libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL) != 0 {
                return Err(std::io::Error::last_os_error());
            }
            // The parent may have died before `PR_SET_PDEATHSIG` took effect.
            if libc::getppid() != parent as libc::pid_t {
                return Err(std::io::Error::from_raw_os_error(libc::ESRCH));
            }
            if let Some(fd) = &fd
                && libc::setns(fd.as_raw_fd(), libc::CLONE_NEWNET) != 0
            {
                return Err(std::io::Error::last_os_error());
            }
            Ok(())
        });
    }
    spawn_from_long_lived_thread(command)
}

type SpawnRequest = (Command, Sender<std::io::Result<Child>>);

/// Forks on a dedicated thread that lives as long as the process. The kernel sends the parent-death
/// signal when the forking *thread* exits (prctl(2)), and a test's thread may exit long before its
/// lab is dropped.
fn spawn_from_long_lived_thread(command: Command) -> std::io::Result<Child> {
    static SPAWN_REQUEST_SENDER: OnceLock<Mutex<Sender<SpawnRequest>>> = OnceLock::new();
    let parent = SPAWN_REQUEST_SENDER.get_or_init(|| {
        let (tx, rx) = channel::<SpawnRequest>();
        std::thread::Builder::new()
            .name("lab-parent".to_owned())
            .spawn(move || {
                for (mut command, reply) in rx {
                    let _ = reply.send(command.spawn());
                }
            })
            .expect("failed to spawn a thread");
        Mutex::new(tx)
    });
    let (tx, rx) = channel();
    parent
        .lock()
        .unwrap_or_else(PoisonError::into_inner)
        .send((command, tx))
        .expect("the forking thread runs until the process exits");
    rx.recv().expect("the forking thread replies to every request")
}
