//! Starts a child process that needs preparation, without `fork`.
//!
//! The standard library calls `fork` for a command with `pre_exec` or `uid`. glibc then locks all arenas of its
//! allocator, and the kernel locks and write-protects the daemon's memory. If a CPU limit or other load stops the
//! forking thread, the heartbeat thread waits for it, and the VIPs can fail over. Like `posix_spawn`, this module
//! lets the child share the daemon's memory until `exec`.

use std::ffi::{CString, c_char};
use std::fs::File;
use std::io::{self, PipeReader, Read, Write};
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::ExitStatus;
use std::sync::Mutex;

use nix::errno::Errno;
use nix::sched::{CloneFlags, clone};
use nix::sys::prctl;
use nix::sys::signal::{SigSet, SigmaskHow, Signal, kill};
use nix::unistd::Pid;

use crate::lock;

/// The size of the stack on which the child runs until `exec`.
const STACK_BYTES: usize = 64 << 10;
/// The exit status of a child that could not run its program.
const FAILED_TO_START: isize = 127;

/// Lets only one child at a time share the daemon's memory.
static STARTING: Mutex<()> = Mutex::new(());

/// A child process. Dropping it neither kills nor reaps the process.
#[derive(Debug)]
pub struct Child {
    pid: Pid,
    status: Option<ExitStatus>,
}

impl Child {
    /// Runs `program` in `/`, after `prepare` has run in the child. `environment` has all its variables, as
    /// `NAME=value`. Standard input and output are `/dev/null`, and the pipe is the child's standard error.
    ///
    /// # Errors
    /// Fails if `prepare` fails, or if the program cannot be started.
    ///
    /// # Safety
    /// `prepare` runs in the daemon's memory. It must not write to that memory, allocate, lock or panic. It must
    /// change its user with [`switch_user`], because libc's functions would act on the daemon's threads.
    pub unsafe fn start(
        program: &Path,
        arguments: &[&str],
        environment: &[&str],
        prepare: impl Fn() -> io::Result<()>,
    ) -> io::Result<(Child, PipeReader)> {
        let path: CString = CString::new(program.as_os_str().as_bytes())?;
        let arguments: Vec<CString> = [vec![path.clone()], c_strings(arguments)?].concat();
        let environment: Vec<CString> = c_strings(environment)?;
        let (argv, envp) = (pointers(&arguments), pointers(&environment));
        let null: File = File::options().read(true).write(true).open("/dev/null")?;
        let (stderr, stderr_writer) = io::pipe()?;
        let streams: [RawFd; 3] = [null.as_raw_fd(), null.as_raw_fd(), stderr_writer.as_raw_fd()];
        let exec = |signal_mask: &SigSet| -> io::Result<()> {
            // SAFETY: the strings and their null-terminated arrays outlive the calls, which only read them.
            unsafe {
                for (target, source) in (0..).zip(streams) {
                    Errno::result(libc::dup2(source, target))?;
                }
                // The child's user may lack access to the daemon's directory, and HAProxy returns to its initial one.
                Errno::result(libc::chdir(c"/".as_ptr()))?;
                prepare()?;
                reset_signal_handlers();
                signal_mask.thread_set_mask()?;
                libc::execve(path.as_ptr(), argv.as_ptr(), envp.as_ptr());
            }
            Err(io::Error::last_os_error())
        };
        let _only_one = lock(&STARTING);
        // When the child changes its user, the kernel closes the shared memory to that user, and to core dumps.
        let was_dumpable: bool = prctl::get_dumpable()?;
        // SAFETY: `exec` makes only system calls, and the caller vouches for `prepare`.
        let child: io::Result<Child> = unsafe { run_until_exec(exec) };
        let _ = prctl::set_dumpable(was_dumpable);
        Ok((child?, stderr))
    }

    /// Returns the process ID.
    pub fn id(&self) -> u32 {
        self.pid.as_raw().unsigned_abs()
    }

    /// Kills the process, unless it has been reaped.
    ///
    /// # Errors
    /// Fails if the daemon may not signal the process.
    pub fn kill(&mut self) -> io::Result<()> {
        if self.status.is_none() {
            kill(self.pid, Signal::SIGKILL)?;
        }
        Ok(())
    }

    /// Returns the exit status, or `None` while the process is running.
    ///
    /// # Errors
    /// Fails if other code has reaped the process.
    pub fn try_wait(&mut self) -> io::Result<Option<ExitStatus>> {
        self.reap(libc::WNOHANG)
    }

    /// Waits for the process to exit.
    ///
    /// # Errors
    /// Fails like [`Child::try_wait`].
    pub fn wait(&mut self) -> io::Result<ExitStatus> {
        loop {
            if let Some(status) = self.reap(0)? {
                return Ok(status);
            }
        }
    }

    fn reap(&mut self, options: libc::c_int) -> io::Result<Option<ExitStatus>> {
        if self.status.is_none() {
            let mut status: libc::c_int = 0;
            // SAFETY: the call writes only to `status`.
            match Errno::result(unsafe { libc::waitpid(self.pid.as_raw(), &raw mut status, options) }) {
                Ok(0) | Err(Errno::EINTR) => {}
                Ok(_) => self.status = Some(ExitStatus::from_raw(status)),
                Err(error) => return Err(error.into()),
            }
        }
        Ok(self.status)
    }
}

/// Changes the user and group of the calling thread, and removes its supplementary groups.
///
/// # Errors
/// Fails if the thread lacks the privilege.
pub fn switch_user(uid: libc::uid_t, gid: libc::gid_t) -> io::Result<()> {
    // SAFETY: the calls take only numbers, and an empty list.
    unsafe {
        Errno::result(libc::syscall(libc::SYS_setgroups, 0_usize, std::ptr::null::<libc::gid_t>()))?;
        Errno::result(libc::syscall(libc::SYS_setgid, gid))?;
        Errno::result(libc::syscall(libc::SYS_setuid, uid))?;
    }
    Ok(())
}

/// Runs `exec` in a child with all signals blocked, and passes it the caller's signal mask. When this function
/// returns, the child no longer shares the daemon's memory.
///
/// # Safety
/// `exec` has the restrictions of `prepare` in [`Child::start`].
unsafe fn run_until_exec(exec: impl Fn(&SigSet) -> io::Result<()>) -> io::Result<Child> {
    let (mut failure, failure_writer) = io::pipe()?;
    let mut stack: Vec<u8> = vec![0; STACK_BYTES];
    // The daemon's signal handlers must not run in the child.
    let signal_mask: SigSet = SigSet::all().thread_swap_mask(SigmaskHow::SIG_SETMASK)?;
    let run_child = || -> isize {
        let code: Option<i32> = exec(&signal_mask).err().and_then(|error| error.raw_os_error());
        let _ = (&failure_writer).write(&code.unwrap_or(libc::EINVAL).to_ne_bytes());
        FAILED_TO_START
    };
    let flags: CloneFlags = CloneFlags::CLONE_VM | CloneFlags::CLONE_VFORK;
    // SAFETY: this thread sleeps until the child has called `exec` or exited, so the stack outlives its use.
    let cloned = unsafe { clone(Box::new(run_child), &mut stack, flags, Some(libc::SIGCHLD)) };
    let _ = signal_mask.thread_set_mask();
    let mut child = Child { pid: cloned?, status: None };
    // The kernel wakes this thread just before the child leaves the memory, and closes the pipe after that.
    drop(failure_writer);
    let mut code: [u8; 4] = [0; 4];
    if failure.read_exact(&mut code).is_err() {
        return Ok(child);
    }
    child.wait()?;
    Err(io::Error::from_raw_os_error(i32::from_ne_bytes(code)))
}

/// Restores the default action of every signal that has a handler, and of SIGPIPE, which Rust ignores.
fn reset_signal_handlers() {
    for signal in 1..=libc::SIGRTMAX() {
        // SAFETY: zeroes are a valid action, and the calls access only that action.
        unsafe {
            let mut action: libc::sigaction = std::mem::zeroed();
            libc::sigaction(signal, std::ptr::null(), &raw mut action);
            if action.sa_sigaction != libc::SIG_IGN || signal == libc::SIGPIPE {
                libc::signal(signal, libc::SIG_DFL);
            }
        }
    }
}

fn c_strings(texts: &[&str]) -> io::Result<Vec<CString>> {
    texts.iter().map(|text| Ok(CString::new(*text)?)).collect()
}

fn pointers(strings: &[CString]) -> Vec<*const c_char> {
    strings.iter().map(|string| string.as_ptr()).chain([std::ptr::null()]).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn start_shell(script: &str, prepare: impl Fn() -> io::Result<()>) -> io::Result<(Child, PipeReader)> {
        // SAFETY: the tests' closures make only system calls.
        unsafe { Child::start(Path::new("/bin/sh"), &["-c", script], &["GIVEN=yes"], prepare) }
    }

    #[test]
    fn child_changes_its_user_and_the_daemon_stays_as_it_was() {
        let script = "cat; echo hidden; echo $(id -u) $(id -G) $PWD $GIVEN $HOME >&2; exit 3";
        let mask = SigSet::thread_get_mask().unwrap();
        let (mut child, stderr) = start_shell(script, || switch_user(65534, 65533)).unwrap();
        assert_eq!(io::read_to_string(stderr).unwrap(), "65534 65533 / yes\n");
        assert_eq!(child.wait().unwrap().code(), Some(3));
        assert_eq!(child.try_wait().unwrap().unwrap().code(), Some(3));
        assert!(nix::unistd::geteuid().is_root());
        assert_eq!(SigSet::thread_get_mask().unwrap(), mask);
        let _no_child_starts = lock(&STARTING);
        assert!(prctl::get_dumpable().unwrap());
    }

    #[test]
    fn failure_before_the_program_runs_is_returned() {
        let denied = start_shell("true", || Err(Errno::EPERM.into())).unwrap_err();
        assert_eq!(denied.kind(), io::ErrorKind::PermissionDenied);
        // SAFETY: the closure does nothing.
        let missing = unsafe { Child::start(Path::new("/no/such/program"), &[], &[], || Ok(())) };
        assert_eq!(missing.unwrap_err().kind(), io::ErrorKind::NotFound);
    }

    #[test]
    fn signals_end_the_child() {
        let (mut child, _stderr) = start_shell("kill -PIPE $$", || Ok(())).unwrap();
        assert_eq!(child.wait().unwrap().signal(), Some(libc::SIGPIPE));
        let (mut child, _stderr) = start_shell("exec sleep 60", || Ok(())).unwrap();
        assert_eq!(child.try_wait().unwrap(), None);
        child.kill().unwrap();
        assert_eq!(child.wait().unwrap().signal(), Some(libc::SIGKILL));
        child.kill().unwrap();
    }
}
