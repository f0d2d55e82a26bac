//! Checks whether any thread of a process can still run.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fs;
use std::io;
use std::path::PathBuf;

/// The flag `PF_EXITING` (the kernel's `include/linux/sched.h`) in field 9 of `/proc/PID/stat`
/// (proc_pid_stat(5)). A thread with this flag never returns to user space.
const PF_EXITING: u64 = 0x4;
/// The index of the flags field, counted from the end of the parenthesised command name.
const PROC_STAT_FLAGS_FIELD_INDEX: usize = 6;

/// The threads of a process.
#[derive(Debug)]
pub(super) struct ProcessThreads {
    /// The directory `/proc/PID/task`.
    proc_task_dir: PathBuf,
}

impl ProcessThreads {
    /// Creates a handle for checking the threads of process `pid`. The process must not be reaped
    /// during the checks, because its PID could then be reused.
    pub(super) fn for_process(pid: i32) -> ProcessThreads {
        ProcessThreads { proc_task_dir: format!("/proc/{pid}/task").into() }
    }

    /// Returns true if no thread can run again, and false if one can or the state is unknown.
    ///
    /// A thread may create another thread after the list is read and then exit. The list is
    /// therefore read twice, so that a new thread shows up in the second list. A process that is
    /// being killed cannot create threads (see copy_process() in the kernel's `kernel/fork.c`).
    pub(super) fn have_all_exited(&self) -> bool {
        let Some(first) = self.ids_if_all_exiting() else { return false };
        self.ids_if_all_exiting().is_some_and(|second| second.is_subset(&first))
    }

    /// Returns the IDs of all threads if every one of them is exiting.
    fn ids_if_all_exiting(&self) -> Option<BTreeSet<OsString>> {
        let entries = fs::read_dir(&self.proc_task_dir).ok()?;
        let threads: BTreeSet<OsString> =
            entries.map(|e| Some(e.ok()?.file_name())).collect::<Option<_>>()?;
        let ending =
            |thread: &OsString| match fs::read_to_string(self.proc_task_dir.join(thread).join("stat")) {
                Ok(stat) => is_exiting(&stat),
                Err(e) => is_thread_gone_error(&e),
            };
        // The main thread is listed until the process is reaped, so an empty list is not valid.
        (!threads.is_empty() && threads.iter().all(ending)).then_some(threads)
    }
}

fn is_thread_gone_error(e: &io::Error) -> bool {
    e.kind() == io::ErrorKind::NotFound || e.raw_os_error() == Some(libc::ESRCH)
}

/// Returns whether a line from `/proc/PID/task/TID/stat` has the exiting flag. The command name may
/// contain any character, including parentheses.
fn is_exiting(stat: &str) -> bool {
    let flags =
        stat.rsplit_once(')').and_then(|(_, rest)| rest.split_whitespace().nth(PROC_STAT_FLAGS_FIELD_INDEX));
    flags.and_then(|f| f.parse::<u64>().ok()).is_some_and(|flags| flags & PF_EXITING != 0)
}

#[cfg(test)]
mod tests {
    use std::process::{Command, Stdio};
    use std::time::{Duration, Instant};

    use super::*;

    #[test]
    fn stat_line_is_parsed_with_any_command_name() {
        let line = |name: &str, flags: u64| format!("12 ({name}) S 1 12 12 0 -1 {flags} 7 0 4 0");
        assert!(is_exiting(&line("x", 0x40_4144)));
        assert!(!is_exiting(&line("x", 0x40_4140)));
        assert!(is_exiting(&line("a) 4 (b", 4)));
        assert!(!is_exiting(&line("a) 4 4 4 4 4 4 4 (b", 0)));
        for broken in ["", "12", "12 (x", "12 (x) S 1", "12 (x) S 1 12 12 0 -1 much 7"] {
            assert!(!is_exiting(broken), "{broken}");
        }
    }

    #[test]
    fn threads_count_as_ended_only_for_an_unreaped_dead_process() {
        assert!(!ProcessThreads::for_process(std::process::id() as i32).have_all_exited());
        let mut child =
            Command::new("sleep").arg("100").stdin(Stdio::null()).spawn().expect("failed to start sleep");
        let threads = ProcessThreads::for_process(child.id() as i32);
        assert!(!threads.have_all_exited());
        child.kill().expect("failed to kill the child");
        let begun = Instant::now();
        while !threads.have_all_exited() {
            assert!(begun.elapsed() < Duration::from_secs(10), "the child's threads did not exit");
            std::thread::yield_now();
        }
        child.wait().expect("failed to reap the child");
        // The process has been reaped, so its PID may be reused and the state is unknown.
        assert!(!threads.have_all_exited());
    }
}
