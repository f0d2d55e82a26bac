//! A client for HAProxy's runtime API.

use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::{Duration, Instant};

/// Timeout for a response. HAProxy responds from memory, so a longer delay means that it stalls.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum length in bytes of a line of commands, which must fit into one buffer (`tune.bufsize`).
const MAX_LINE_LEN: usize = 8 << 10;
/// Fragments of the responses to successful commands. Most commands print nothing on success.
const SUCCESS_MESSAGES: [&str; 4] =
    ["New server registered.", "by 'stats socket command'", "nothing changed", "already shut down"];

/// Checks that the HAProxy process responds on its runtime API.
///
/// # Errors
/// Fails if there is no response within [`RESPONSE_TIMEOUT`].
pub fn ping(socket: &Path) -> io::Result<()> {
    query(socket, "show version").map(drop)
}

/// Executes runtime API commands in order.
///
/// # Errors
/// Fails if the process does not respond or rejects a command.
pub(super) fn execute(socket: &Path, commands: Vec<String>) -> io::Result<()> {
    for line in join_commands(commands) {
        let response = query(socket, &line)?;
        let succeeded =
            |line: &str| line.is_empty() || SUCCESS_MESSAGES.iter().any(|known| line.contains(known));
        if let Some(error) = response.lines().map(str::trim).find(|line| !succeeded(line)) {
            return Err(io::Error::other(error.to_owned()));
        }
    }
    Ok(())
}

/// Executes runtime API commands in order, and ignores the ones that HAProxy rejects.
///
/// # Errors
/// Fails if the process does not respond.
pub(super) fn execute_ignoring_rejections(socket: &Path, commands: Vec<String>) -> io::Result<()> {
    join_commands(commands).try_for_each(|line| query(socket, &line).map(drop))
}

/// Turns the error of a command that HAProxy has rejected into a success. The errors of the connection remain.
pub(super) fn ignore_rejection(result: io::Result<()>) -> io::Result<()> {
    result.or_else(|error| if error.kind() == io::ErrorKind::Other { Ok(()) } else { Err(error) })
}

/// Closes all frontends for good. Their connections continue, and the servers can still be changed.
///
/// # Errors
/// Fails if the process does not respond or rejects a command.
pub(super) fn close_frontends(socket: &Path) -> io::Result<()> {
    // The type mask 1 selects the frontends.
    let statistics = query(socket, "show stat -1 1 -1")?;
    let frontends = statistics.lines().filter_map(|line| line.split_once(",FRONTEND,"));
    execute(socket, frontends.map(|(name, _)| format!("shutdown frontend {name}")).collect())
}

/// Stores CA certificates under `name`, for the option `ca-file` of servers that are added later.
///
/// # Errors
/// Fails if the process does not respond.
pub(super) fn load_ca_certificates(socket: &Path, name: &str, pem: &str) -> io::Result<()> {
    if query(socket, &format!("show ssl ca-file {name}"))?.contains("Serial:") {
        return Ok(());
    }
    let commands = [
        format!("new ssl ca-file {name}"),
        format!("set ssl ca-file {name} <<\n{}", without_empty_lines(pem)),
        format!("commit ssl ca-file {name}"),
    ];
    commands.iter().try_for_each(|command| query(socket, command).map(drop))
}

/// Returns `text` as the payload of a command. An empty line would end the payload that follows `<<`.
fn without_empty_lines(text: &str) -> String {
    text.lines().filter(|line| !line.trim().is_empty()).flat_map(|line| [line, "\n"]).collect()
}

/// Joins commands into as few lines as possible.
fn join_commands(commands: Vec<String>) -> impl Iterator<Item = String> {
    let mut commands = commands.into_iter().peekable();
    std::iter::from_fn(move || {
        let mut line = commands.next()?;
        while let Some(next) = commands.next_if(|next| line.len() + next.len() < MAX_LINE_LEN) {
            line.push(';');
            line += &next;
        }
        Some(line)
    })
}

/// Maximum combined length in bytes of a certificate chain and its key. Both must fit into one
/// buffer (`tune.bufsize`) together with the runtime API command.
const MAX_PEM_LEN: usize = 28 << 10;

/// Replaces the chain and key that were loaded from `file`. Existing connections continue, and new
/// ones get the new certificate.
///
/// # Errors
/// Fails if the process does not respond or rejects the certificate.
pub fn set_certificate(socket: &Path, file: &str, pem: &str) -> io::Result<()> {
    let pem = without_empty_lines(pem);
    if pem.len() > MAX_PEM_LEN {
        return Err(io::Error::other("the certificate is too long for HAProxy's runtime API"));
    }
    for command in [format!("set ssl cert {file} <<\n{pem}"), format!("commit ssl cert {file}")] {
        let response = query(socket, &command)?;
        if !["Transaction created", "Success"].iter().any(|word| response.contains(word)) {
            let _ = query(socket, &format!("abort ssl cert {file}"));
            return Err(io::Error::other(response.trim().to_owned()));
        }
    }
    Ok(())
}

/// Updates a HAProxy map, which `file` identifies. `from` holds the current entries, and `to` holds
/// the new ones. Keys and values must be single words.
///
/// # Errors
/// Fails if the process does not respond or rejects a command.
pub fn update_map(
    socket: &Path,
    file: &str,
    from: &BTreeMap<String, String>,
    to: &BTreeMap<String, String>,
) -> io::Result<()> {
    let gone = from.keys().filter(|key| !to.contains_key(*key)).map(|key| format!("del map {file} {key}"));
    let new = to.iter().filter(|(key, _)| !from.contains_key(*key));
    execute(socket, gone.chain(new.map(|(k, v)| format!("add map {file} {k} {v}"))).collect())
}

/// Replaces all entries of the map `file` at once with the lines of `text`.
///
/// # Errors
/// Fails if the process does not respond or rejects a command.
pub(super) fn replace_map(socket: &Path, file: &str, text: &str) -> io::Result<()> {
    let version: u32 = parse_map_version(&query(socket, &format!("prepare map {file}"))?)?;
    for command in commands_to_fill_map(file.to_owned(), version, text.split_inclusive('\n')) {
        execute(socket, vec![command])?;
    }
    execute(socket, vec![format!("commit map @{version} {file}")])
}

/// Returns the version in the response to `prepare map`.
///
/// # Errors
/// Fails if HAProxy has rejected the command.
pub(super) fn parse_map_version(response: &str) -> io::Result<u32> {
    let version = response.trim().strip_prefix("New version created: ").and_then(|text| text.parse().ok());
    version.ok_or_else(|| io::Error::other(response.trim().to_owned()))
}

/// Returns the commands that add `lines` to a prepared version of the map `file`. Each line ends with a line break.
pub(super) fn commands_to_fill_map(
    file: String,
    version: u32,
    lines: impl Iterator<Item = impl AsRef<str>>,
) -> impl Iterator<Item = String> {
    let mut lines = lines.peekable();
    std::iter::from_fn(move || {
        lines.peek()?;
        let mut command = format!("add map @{version} {file} <<\n");
        while let Some(line) = lines.next_if(|_| command.len() < MAX_LINE_LEN) {
            command += line.as_ref();
        }
        Some(command)
    })
}

/// A persistent connection to the runtime API. A stopping HAProxy process keeps
/// serving this connection and cannot exit while it is open. The connection stays usable after a
/// timeout, and shows without blocking whether the process responds again.
#[derive(Debug)]
pub(super) struct RuntimeApiSession {
    stream: UnixStream,
    /// The incomplete response to the last command. `None` if no response is outstanding.
    partial_response: Option<Vec<u8>>,
    /// The time of the first failure in the current series of failed queries. `None` if the latest
    /// query succeeded.
    failing_since: Option<Instant>,
}

/// The prompt that ends every response in interactive mode.
const PROMPT: &[u8] = b"\n> ";

impl RuntimeApiSession {
    /// Returns a session on a connection that has no response outstanding.
    pub(super) fn new(stream: UnixStream) -> RuntimeApiSession {
        RuntimeApiSession { stream, partial_response: None, failing_since: None }
    }

    /// Connects and enters interactive mode.
    ///
    /// # Errors
    /// Fails if the process does not respond.
    pub(super) fn open(socket: &Path) -> io::Result<RuntimeApiSession> {
        let mut session = RuntimeApiSession::new(connect(socket)?);
        session.query("prompt")?;
        Ok(session)
    }

    /// Connects to a process that stalls. Queries fail until the process resumes.
    ///
    /// # Errors
    /// Fails if the process has closed its socket.
    pub(super) fn open_without_waiting(socket: &Path) -> io::Result<RuntimeApiSession> {
        let mut stream = connect(socket)?;
        writeln!(stream, "prompt")?;
        Ok(RuntimeApiSession {
            stream,
            partial_response: Some(Vec::new()),
            failing_since: Some(Instant::now()),
        })
    }

    /// Returns whether the latest query has succeeded.
    pub(super) fn is_responsive(&self) -> bool {
        self.failing_since.is_none()
    }

    /// Sends a command and returns the response.
    ///
    /// # Errors
    /// Fails with [`io::ErrorKind::TimedOut`] if the process does not respond. Until the late
    /// response arrives, further calls fail at once and send nothing. Any other error means that
    /// the session is lost.
    pub(super) fn query(&mut self, command: &str) -> io::Result<String> {
        let result = self.discard_late_response().and_then(|()| {
            self.partial_response = Some(Vec::new());
            writeln!(self.stream, "{command}")?;
            self.read_response()
        });
        self.failing_since = result.is_err().then(|| self.failing_since.unwrap_or_else(Instant::now));
        result.map_err(describe_timeout)
    }

    /// Returns how long queries have been failing without a success, as of `now`.
    pub(super) fn time_spent_failing(&self, now: Instant) -> Duration {
        self.failing_since.map_or(Duration::ZERO, |since| now.saturating_duration_since(since))
    }

    /// Reads the outstanding response, if there is one. Fails without blocking if no further part
    /// of that response has arrived.
    fn discard_late_response(&mut self) -> io::Result<()> {
        if self.partial_response.is_none() {
            return Ok(());
        }
        self.stream.set_nonblocking(true)?;
        let result = self.read_next_response_bytes();
        self.stream.set_nonblocking(false)?;
        result?;
        self.read_response().map(drop)
    }

    /// Reads up to the prompt, and returns the text before it.
    fn read_response(&mut self) -> io::Result<String> {
        loop {
            if let Some(response) = self.partial_response.take_if(|response| response.ends_with(PROMPT)) {
                return Ok(String::from_utf8_lossy(&response[..response.len() - PROMPT.len()]).into_owned());
            }
            self.read_next_response_bytes()?;
        }
    }

    fn read_next_response_bytes(&mut self) -> io::Result<()> {
        let mut buffer = [0; 16384];
        match self.stream.read(&mut buffer) {
            Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
            Ok(len) => self.partial_response.get_or_insert_default().extend_from_slice(&buffer[..len]),
            // A read with a timeout is interrupted when the daemon is paused and resumed.
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
        Ok(())
    }
}

/// Converts `EAGAIN` to a descriptive timeout error. A socket returns `EAGAIN` when its timeout
/// expires.
fn describe_timeout(error: io::Error) -> io::Error {
    match error.kind() {
        io::ErrorKind::WouldBlock => io::Error::new(
            io::ErrorKind::TimedOut,
            format!("timed out after {} s", RESPONSE_TIMEOUT.as_secs()),
        ),
        _ => error,
    }
}

fn connect(socket: &Path) -> io::Result<UnixStream> {
    let stream = UnixStream::connect(socket)?;
    stream.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
    stream.set_write_timeout(Some(RESPONSE_TIMEOUT))?;
    Ok(stream)
}

/// Sends a command on a new connection and returns the response.
///
/// # Errors
/// Fails if the process does not respond.
pub(super) fn query(socket: &Path, command: &str) -> io::Result<String> {
    let mut stream = connect(socket)?;
    writeln!(stream, "{command}").map_err(describe_timeout)?;
    let mut response = String::new();
    stream.read_to_string(&mut response).map_err(describe_timeout)?;
    Ok(response)
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader};

    use super::*;

    #[test]
    fn session_skips_a_late_response_and_sends_nothing_before_it() {
        let (stream, mut process) = UnixStream::pair().unwrap();
        stream.set_read_timeout(Some(Duration::from_millis(10))).unwrap();
        let mut session = RuntimeApiSession::new(stream);
        process.write_all(b"late\n").unwrap();
        assert_eq!(session.query("first").unwrap_err().to_string(), "timed out after 2 s");

        let (timeout, started) = (Duration::from_secs(30), Instant::now());
        session.stream.set_read_timeout(Some(timeout)).unwrap();
        assert_eq!(session.query("second").unwrap_err().kind(), io::ErrorKind::TimedOut);
        assert!(started.elapsed() < timeout / 2, "the query waited for the outstanding response");
        assert!(session.time_spent_failing(started + timeout) >= timeout);

        process.write_all(b"> ").unwrap();
        let responder = std::thread::spawn(move || {
            let commands: Vec<String> =
                BufReader::new(&process).lines().take(2).map(Result::unwrap).collect();
            process.write_all(b"timely\n> ").unwrap();
            commands
        });
        assert_eq!(session.query("third").unwrap(), "timely");
        assert_eq!(responder.join().unwrap(), ["first", "third"]);
        assert_eq!(session.time_spent_failing(started + timeout), Duration::ZERO);
    }
}
