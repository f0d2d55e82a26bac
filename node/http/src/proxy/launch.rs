//! Opens the listening sockets, and starts a HAProxy process that inherits them.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpListener};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::FileTypeExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use socket2::{Domain, Protocol, SockAddr, Socket, Type};

use super::failure_log::FailureLog;
use super::files::HaproxyAuxiliaryFiles;
use super::model::HaproxyConfigModel;
use super::passthrough::InterFrontendSocket;
use super::process::{self, HaproxyProcess};
use super::servers::HaproxyServers;
use super::start_deadline::StartDeadline;
use super::{config, hash_cost};

/// The CPU time that HAProxy may use to start. Loading thousands of certificates takes seconds.
const START_CPU_TIME: Duration = Duration::from_secs(20);
/// A safety factor for slow machines. The limit for a start is [`START_CPU_TIME`] plus this
/// factor times the estimated password hashing time.
const PASSWORD_HASH_TIME_SAFETY_FACTOR: u32 = 10;
/// Length of the accept queue of each listening socket.
const LISTEN_BACKLOG: i32 = 4096;

/// The sockets that every HAProxy process inherits, keyed by the proxy's internal address.
pub(super) struct ListenSockets<'a> {
    /// The sockets that accept client connections.
    pub(super) client_sockets: &'a BTreeMap<SocketAddr, OwnedFd>,
    /// The sockets between the SNI frontend and the HTTP frontend, for listeners with TLS
    /// passthrough.
    pub(super) sni_to_http_sockets: &'a BTreeMap<SocketAddr, InterFrontendSocket>,
}

/// A HAProxy process that is loading its configuration. Dropping this value kills the process.
pub(super) struct StartingHaproxyProcess {
    /// `None` once [`StartingHaproxyProcess::poll`] has returned a result.
    process: Option<HaproxyProcess>,
    /// A runtime API connection with a pending command. The response to that command shows that
    /// HAProxy is ready.
    readiness_probe: UnixStream,
    runtime_api_socket: PathBuf,
    deadline: StartDeadline,
}

impl StartingHaproxyProcess {
    /// Returns the process if it is ready, an error message if it failed, or `None` if it is still
    /// loading.
    pub(super) fn poll(&mut self) -> Option<Result<HaproxyProcess, String>> {
        let process = self.process.as_mut()?;
        let reason = if !matches!(process.child.try_wait(), Ok(None)) {
            let alerts: Vec<String> =
                process.alerts_after_exit().into_iter().map(|alert| alert.message).collect();
            if alerts.is_empty() {
                "HAProxy exited without an error message".to_owned()
            } else {
                alerts.join("; ")
            }
        } else if self.readiness_probe.read(&mut [0; 256]).is_ok_and(|len| len > 0) {
            return self.process.take().map(Ok);
        } else if self.deadline.has_passed(process.child.id(), Instant::now()) {
            "HAProxy did not load its configuration in time".to_owned()
        } else {
            return None;
        };
        self.abort();
        Some(Err(format!("the proxy does not start: {reason}")))
    }

    /// Blocks until the process is ready or has failed.
    pub(super) fn wait(&mut self) -> Result<HaproxyProcess, String> {
        loop {
            if let Some(result) = self.poll() {
                return result;
            }
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    fn abort(&mut self) {
        if let Some(mut process) = self.process.take() {
            let _ = process.child.kill().and_then(|()| process.child.wait());
            let _ = std::fs::remove_file(&self.runtime_api_socket);
        }
    }
}

impl Drop for StartingHaproxyProcess {
    fn drop(&mut self) {
        self.abort();
    }
}

/// Starts a HAProxy process whose runtime API listens at `control`.
///
/// # Errors
/// Returns a message if HAProxy is missing or cannot be started.
pub(super) fn start_haproxy(
    model: &HaproxyConfigModel,
    servers: &HaproxyServers,
    binds: &[SocketAddr],
    files: &HaproxyAuxiliaryFiles,
    sockets: &ListenSockets<'_>,
    (control, failures): (&Path, &Arc<FailureLog>),
) -> Result<StartingHaproxyProcess, String> {
    let failed = |error: io::Error| match error.kind() {
        io::ErrorKind::NotFound => format!(
            "HAProxy is not installed, so this node cannot run services in mode \"http\" or \"tcp\". Other \
             services are not affected. To fix this, {}",
            super::version::install_advice()
        ),
        io::ErrorKind::PermissionDenied => format!(
            "failed to start HAProxy as an unprivileged user ({error}). This node cannot run services in \
             mode \"http\" or \"tcp\". Use the systemd unit of this release, which grants CAP_SETUID, \
             CAP_SETGID and CAP_KILL"
        ),
        _ => format!("failed to start the proxy: {error}"),
    };
    let _ = std::fs::remove_file(control);
    let api: OwnedFd = UnixListener::bind(control).map_err(failed)?.into();
    let mut probe = UnixStream::connect(control).map_err(failed)?;
    probe.write_all(b"show version\n").and_then(|()| probe.set_nonblocking(true)).map_err(failed)?;
    let listens: Vec<&OwnedFd> = binds.iter().filter_map(|at| sockets.client_sockets.get(at)).collect();
    let hops = || {
        model
            .listeners
            .values()
            .zip(binds)
            .map(|(l, at)| sockets.sni_to_http_sockets.get(at).filter(|_| l.has_passthrough()))
    };
    let number = |fd: &OwnedFd| format!("fd@{}", fd.as_raw_fd());
    let ends = |hop: &InterFrontendSocket| {
        (number(&hop.listen_fd), format!("unix@{}", process::fd_path(&hop.connect_fd)))
    };
    let ways = listens.iter().map(|fd| number(fd)).zip(hops().map(|hop| hop.map(ends)));
    let locations = files.config_paths(Some(number(&api)), ways);
    let text = config::render(model, &locations, servers);
    let config = process::create_in_memory_file("komainu-proxy", &text).map_err(failed)?;
    let hops = hops().flatten().flat_map(|hop| [&hop.listen_fd, &hop.connect_fd]);
    let all: Vec<&OwnedFd> = files.inherited_fds().chain(listens).chain(hops).chain([&api]).collect();
    let process = Some(HaproxyProcess::start(&config, &all, Some(failures.clone())).map_err(failed)?);
    let hash_time = hash_cost::total_hash_time(model) * PASSWORD_HASH_TIME_SAFETY_FACTOR;
    let deadline = StartDeadline::new(START_CPU_TIME + hash_time, Instant::now());
    Ok(StartingHaproxyProcess {
        process,
        readiness_probe: probe,
        runtime_api_socket: control.to_owned(),
        deadline,
    })
}

/// Removes the runtime API sockets that the processes of a killed daemon have left in `run_dir`.
pub(super) fn remove_stale_sockets(run_dir: &Path) {
    for file in std::fs::read_dir(run_dir).into_iter().flatten().flatten() {
        let name: String = file.file_name().to_string_lossy().into_owned();
        let number: Option<&str> = name.trim_start_matches("proxy-").strip_suffix(".sock");
        let is_socket: bool = file.file_type().is_ok_and(|kind| kind.is_socket());
        if is_socket
            && number.is_some_and(|number| number.parse::<u32>().is_ok())
            && !is_listening(&file.path())
        {
            let _ = std::fs::remove_file(file.path());
        }
    }
}

/// The socket does not block, because a stalled process may have a full accept queue.
fn is_listening(path: &Path) -> bool {
    let connect = || {
        let socket: Socket = Socket::new(Domain::UNIX, Type::STREAM, None)?;
        socket.set_nonblocking(true)?;
        socket.connect(&SockAddr::unix(path)?)
    };
    !connect().is_err_and(|error| error.kind() == io::ErrorKind::ConnectionRefused)
}

/// Opens the sockets of a listener, unless they are open already.
///
/// # Errors
/// Fails if a socket cannot be created or bound.
pub(super) fn open_listener_sockets(
    at: SocketAddr,
    has_passthrough: bool,
    run_dir: &Path,
    listens: &mut BTreeMap<SocketAddr, OwnedFd>,
    hops: &mut BTreeMap<SocketAddr, InterFrontendSocket>,
) -> io::Result<()> {
    if let Entry::Vacant(place) = listens.entry(at) {
        place.insert(bind_listener(at)?);
    }
    if has_passthrough && let Entry::Vacant(place) = hops.entry(at) {
        place.insert(InterFrontendSocket::new(run_dir)?);
    }
    Ok(())
}

fn bind_listener(at: SocketAddr) -> io::Result<OwnedFd> {
    let socket = Socket::new(Domain::for_address(at), Type::STREAM, Some(Protocol::TCP))?;
    socket.set_reuse_address(true)?;
    if at.is_ipv6() {
        socket.set_only_v6(true)?;
    }
    socket.set_nonblocking(true)?;
    socket.bind(&at.into())?;
    socket.listen(LISTEN_BACKLOG)?;
    Ok(TcpListener::from(socket).into())
}
