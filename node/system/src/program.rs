//! Runs external programs: the administrator's hooks, and the command-line clients of other
//! daemons.
//!
//! Such a program may hang, print without limit or start child processes. The daemon enforces a
//! timeout, keeps only the end of the output, and kills the program's whole process group.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use nix::sys::memfd::{MFdFlags, memfd_create};
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::process::{Child, Command};

/// The number of bytes kept from the end of a program's output, where errors usually appear.
const OUTPUT_TAIL_LEN: usize = 4096;
/// The maximum output size of a program whose output the caller needs, in bytes.
const MAX_OUTPUT_LEN: usize = 256 * 1024;
/// The maximum number of characters of output that are quoted in an error message.
const MAX_QUOTED_OUTPUT_CHARS: usize = 300;
/// How long to wait for remaining output after the program exits. A background child may keep the
/// pipe open.
const OUTPUT_DRAIN_TIMEOUT: Duration = Duration::from_millis(200);
/// The `oom_score_adj` of external programs. It makes the kernel's OOM killer kill them before
/// other processes.
const CHILD_OOM_SCORE_ADJ: &str = "500";
/// The nice value of programs that run often, such as health check scripts.
const SCRIPT_NICENESS: i32 = 5;

/// What happens to the background children of a program that exits within its time limit.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ChildProcessPolicy {
    KillOnExit,
    KeepRunning,
}

/// Kills a program's process group when dropped.
pub struct KillProcessGroupOnDrop(Pid);

impl KillProcessGroupOnDrop {
    /// Creates a guard for `child`, which must be the leader of its own process group. Returns
    /// `None` if the child has already been reaped.
    pub fn for_child(child: &Child) -> Option<KillProcessGroupOnDrop> {
        let id = i32::try_from(child.id()?).ok()?;
        // Raising the OOM score needs no privilege. It fails harmlessly if the program has already
        // exited.
        let _ = std::fs::write(format!("/proc/{id}/oom_score_adj"), CHILD_OOM_SCORE_ADJ);
        Some(KillProcessGroupOnDrop(Pid::from_raw(id)))
    }

    /// Lowers the priority of the process group, so that packet forwarding and the daemon get the
    /// CPU first.
    pub fn lower_priority(&self) {
        // SAFETY: `setpriority` takes and returns plain numbers.
        unsafe { libc::setpriority(libc::PRIO_PGRP, self.0.as_raw() as libc::id_t, SCRIPT_NICENESS) };
    }
}

impl Drop for KillProcessGroupOnDrop {
    fn drop(&mut self) {
        // ESRCH means that all processes have already exited.
        let _ = killpg(self.0, Signal::SIGKILL);
    }
}

/// Runs `program` and waits for it to exit. Dropping the future kills the program.
///
/// # Errors
/// Fails if the program cannot be started, exits with an error, or exceeds `limit`. The message
/// includes its last line of output.
pub async fn run_program_with_timeout(
    program: &Path,
    args: &[&str],
    env: &[(&str, &str)],
    limit: Duration,
) -> Result<(), String> {
    let mut command = Command::new(program);
    command.args(args).envs(env.iter().copied()).stdin(Stdio::null());
    run_to_completion(program, command, OUTPUT_TAIL_LEN, limit, ChildProcessPolicy::KillOnExit)
        .await
        .map(drop)
}

/// Runs `program` like [`run_program_with_timeout`]. If the program exits within `limit`, its
/// background children keep running. The program itself is killed if the thread that started it
/// exits.
///
/// # Errors
/// Fails like [`run_program_with_timeout`].
pub async fn run_without_killing_children(
    program: &Path,
    args: &[&str],
    env: &[(&str, &str)],
    limit: Duration,
) -> Result<(), String> {
    let mut command = Command::new(program);
    command.args(args).envs(env.iter().copied()).stdin(Stdio::null());
    let die_with_parent = || nix::sys::prctl::set_pdeathsig(Signal::SIGKILL).map_err(io::Error::from);
    // SAFETY: between fork and exec the closure only calls prctl(2), and it does not allocate.
    unsafe { command.pre_exec(die_with_parent) };
    run_to_completion(program, command, OUTPUT_TAIL_LEN, limit, ChildProcessPolicy::KeepRunning)
        .await
        .map(drop)
}

/// Runs `program` like [`run_program_with_timeout`] and returns its standard output. If `user` is given, the program
/// runs with that user ID and group ID.
///
/// # Errors
/// Fails like [`run_program_with_timeout`], or if the output exceeds [`MAX_OUTPUT_LEN`].
pub async fn run_and_read_stdout(
    program: &Path,
    args: &[&str],
    user: Option<(u32, u32)>,
    limit: Duration,
) -> Result<String, String> {
    let mut command = match user {
        Some((user, group)) => command_of_user(program, user, group),
        None => Command::new(program),
    };
    command.args(args).stdin(Stdio::null());
    read_stdout(program, command, limit).await
}

/// Lets `setpriv` change the user, because `Command::uid` would [fork the daemon](crate::child).
fn command_of_user(program: &Path, user: u32, group: u32) -> Command {
    let mut command = Command::new("setpriv");
    command.args([format!("--reuid={user}"), format!("--regid={group}")]);
    command.args(["--clear-groups", "--"]).arg(program);
    command
}

/// Runs `program` like [`run_and_read_stdout`], with `input` on its standard input and only the
/// variables in `env`. The input is never on a disk, so it may be secret.
///
/// # Errors
/// Fails like [`run_and_read_stdout`].
pub async fn run_with_input(
    program: &Path,
    input: &[u8],
    env: &[(&str, String)],
    limit: Duration,
) -> Result<String, String> {
    let file = file_in_memory(input).map_err(|error| describe_spawn_error(program, &error))?;
    let mut command = Command::new(program);
    command.env_clear().envs(env.iter().cloned()).stdin(file);
    read_stdout(program, command, limit).await
}

fn file_in_memory(content: &[u8]) -> io::Result<File> {
    let file = File::from(memfd_create(c"input", MFdFlags::MFD_CLOEXEC)?);
    file.write_all_at(content, 0)?;
    Ok(file)
}

async fn read_stdout(program: &Path, command: Command, limit: Duration) -> Result<String, String> {
    let output_tail =
        run_to_completion(program, command, MAX_OUTPUT_LEN, limit, ChildProcessPolicy::KillOnExit).await?;
    if output_tail.len() > MAX_OUTPUT_LEN {
        return Err(format!("{} printed more than {} KB", program.display(), MAX_OUTPUT_LEN / 1024));
    }
    Ok(String::from_utf8_lossy(&output_tail).into_owned())
}

/// Runs `command` until it exits, and returns the end of its standard output. At least the last
/// `kept` bytes are returned.
async fn run_to_completion(
    program: &Path,
    mut command: Command,
    kept: usize,
    limit: Duration,
    children: ChildProcessPolicy,
) -> Result<Vec<u8>, String> {
    let name = program.display();
    command.current_dir("/").process_group(0);
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().map_err(|error| describe_spawn_error(program, &error))?;
    let group = KillProcessGroupOnDrop::for_child(&child);
    let (mut output_tail, mut error_tail) = (Vec::new(), Vec::new());
    let mut output = child.stdout.take().zip(child.stderr.take());
    let read_output = async {
        if let Some((stdout, stderr)) = &mut output {
            tokio::join!(
                read_stream_tail(stdout, &mut output_tail, kept),
                read_stream_tail(stderr, &mut error_tail, OUTPUT_TAIL_LEN)
            );
        }
    };
    let work = async {
        tokio::pin!(read_output);
        let mut is_output_closed = false;
        let status = loop {
            tokio::select! {
                status = child.wait() => break status,
                () = &mut read_output, if !is_output_closed => is_output_closed = true,
            }
        };
        if !is_output_closed {
            let _ = tokio::time::timeout(OUTPUT_DRAIN_TIMEOUT, read_output).await;
        }
        status
    };
    let ended = tokio::time::timeout(limit, work).await;
    if children == ChildProcessPolicy::KeepRunning && ended.is_ok() {
        std::mem::forget(group);
        // Keep reading the output pipes. If they were closed, a background child process would die
        // of SIGPIPE when it writes to them.
        if let Some((stdout, stderr)) = output {
            tokio::spawn(discard_output(stdout));
            tokio::spawn(discard_output(stderr));
        }
    }
    let last_output = last_line(&error_tail).or_else(|| last_line(&output_tail));
    let last_output = last_output.map(|line| format!(": {line}")).unwrap_or_default();
    match ended {
        Ok(Ok(status)) if status.success() => Ok(output_tail),
        Ok(Ok(status)) => Err(format!("{name} {}{last_output}", describe_exit(status))),
        Ok(Err(error)) => Err(format!("failed to wait for {name}: {error}")),
        Err(_) => Err(format!("{name} timed out after {} s and was killed{last_output}", limit.as_secs())),
    }
}

fn describe_spawn_error(program: &Path, error: &io::Error) -> String {
    let advice = match error.kind() {
        io::ErrorKind::NotFound => {
            "no such file: either the script or the interpreter in its #! line is \
                                    missing"
        }
        io::ErrorKind::PermissionDenied => "permission denied; make the file executable with chmod 755",
        _ if error.raw_os_error() == Some(nix::libc::ENOEXEC) => {
            "the script's first line must name an interpreter, such as #!/bin/sh"
        }
        _ => return format!("failed to start {}: {error}", program.display()),
    };
    format!("failed to start {}: {advice}", program.display())
}

/// Describes how a program failed, as in `failed with status 2`.
pub fn describe_exit(status: ExitStatus) -> String {
    status
        .code()
        .map_or_else(|| format!("was terminated ({status})"), |code| format!("failed with status {code}"))
}

/// Reads until the end of the stream, so that the program never blocks, and keeps at least the last
/// `len` bytes.
async fn read_stream_tail(mut from: impl AsyncRead + Unpin, kept: &mut Vec<u8>, len: usize) {
    let mut piece = [0; OUTPUT_TAIL_LEN];
    while let Ok(read @ 1..) = from.read(&mut piece).await {
        kept.extend_from_slice(&piece[..read]);
        if kept.len() > 2 * len {
            // Keep one extra byte, so that the caller can detect truncation.
            kept.drain(..kept.len() - len - 1);
        }
    }
}

async fn discard_output(mut from: impl AsyncRead + Unpin) {
    let _ = tokio::io::copy(&mut from, &mut tokio::io::sink()).await;
}

/// Returns the last non-empty line, with control characters replaced by spaces.
fn last_line(output: &[u8]) -> Option<String> {
    let text = String::from_utf8_lossy(output);
    let line = text.lines().rev().map(str::trim).find(|line| !line.is_empty())?;
    let plain = line.chars().map(|c| if c.is_control() { ' ' } else { c });
    Some(plain.take(MAX_QUOTED_OUTPUT_CHARS).collect())
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::fs;
    use std::time::Instant;

    use super::*;

    async fn run_shell_script(text: &str, limit_ms: u64) -> Result<(), String> {
        let (shell, limit) = (Path::new("/bin/sh"), Duration::from_millis(limit_ms));
        run_program_with_timeout(shell, &["-c", text, "hook", "add"], &[("KOMAINU_GROUP", "web")], limit)
            .await
    }

    #[tokio::test]
    async fn error_includes_the_last_line_of_output() {
        assert_eq!(run_shell_script("test \"$1 $KOMAINU_GROUP\" = \"add web\"", 5000).await, Ok(()));
        let text = "echo working; echo 'HTTP 429: \u{1b}[31mslow down' >&2; echo >&2; exit 3";
        let failed = run_shell_script(text, 5000).await.unwrap_err();
        assert_eq!(failed, "/bin/sh failed with status 3: HTTP 429:  [31mslow down");
        let endless =
            run_shell_script("yes megabytes | head -c 3000000; kill -TERM $$", 20_000).await.unwrap_err();
        assert!(
            endless.starts_with("/bin/sh was terminated") && endless.ends_with(": megabytes"),
            "{endless}"
        );
        for (program, advice) in [("/no/such/hook", "no such file"), ("/etc/passwd", "chmod 755")] {
            let error = run_program_with_timeout(Path::new(program), &[], &[], Duration::from_secs(1))
                .await
                .unwrap_err();
            assert!(error.contains(advice), "{error}");
        }
    }

    #[tokio::test]
    async fn output_is_returned_completely_or_not_at_all() {
        let script_output = async |text: &str| {
            run_and_read_stdout(Path::new("/bin/sh"), &["-c", text], None, Duration::from_secs(20)).await
        };
        assert_eq!(script_output("echo a; echo b").await.unwrap(), "a\nb\n");
        assert_eq!(script_output("yes | head -c 200000").await.unwrap().len(), 200_000);
        assert!(script_output("yes | head -c 300000").await.unwrap_err().contains("more than"));
        assert!(script_output("yes | head -c 3000000").await.unwrap_err().contains("more than"));
        assert!(script_output("echo a; exit 1").await.is_err());
    }

    #[tokio::test]
    async fn program_of_another_user_starts_without_a_fork() {
        thread_local!(static FORKS: Cell<u32> = const { Cell::new(0) });
        extern "C" fn count_fork() {
            FORKS.set(FORKS.get() + 1);
        }
        // SAFETY: the handler only changes a thread-local number.
        assert_eq!(unsafe { libc::pthread_atfork(Some(count_fork), None, None) }, 0);
        let args = ["-c", "id -u; id -G; grep CapPrm /proc/self/status"];
        let output =
            run_and_read_stdout(Path::new("sh"), &args, Some((65534, 65533)), Duration::from_secs(20));
        assert_eq!(output.await.unwrap(), "65534\n65533\nCapPrm:\t0000000000000000\n");
        assert_eq!(FORKS.get(), 0);
    }

    #[tokio::test]
    async fn kept_background_child_survives_and_may_print() {
        let dir = tempfile::tempdir().unwrap();
        let text =
            "cd \"$0\"; (until [ -e go ] || [ ! -d \"$0\" ]; do sleep 0.02; done; echo late && touch done) &";
        let (args, limit) = (["-c", text, dir.path().to_str().unwrap()], Duration::from_secs(30));
        assert_eq!(run_without_killing_children(Path::new("/bin/sh"), &args, &[], limit).await, Ok(()));
        fs::write(dir.path().join("go"), "").unwrap();
        let begun = Instant::now();
        while !dir.path().join("done").exists() {
            assert!(begun.elapsed() < limit, "the background child did not survive");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    #[tokio::test]
    async fn hanging_program_is_killed_with_its_children() {
        let begun = Instant::now();
        let file = tempfile::NamedTempFile::new().unwrap();
        let hung =
            run_shell_script(&format!("sleep 60 & echo $! > {}; sleep 60", file.path().display()), 700).await;
        assert!(hung.unwrap_err().contains("timed out"));
        // A background child keeps the pipe open, but does not delay the result.
        assert_eq!(run_shell_script("sleep 60 &", 30_000).await, Ok(()));
        let id = fs::read_to_string(file.path()).unwrap();
        let state = || fs::read_to_string(format!("/proc/{}/stat", id.trim())).unwrap_or_default();
        while !state().is_empty() && !state().contains(") Z ") {
            assert!(begun.elapsed() < Duration::from_secs(30), "{}", state());
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }
}
