//! Half-open TCP connections, which the backend application never sees.
//!
//! The probe withholds the final ACK of the handshake and closes the socket, so the backend gets a
//! reset instead. The backend's kernel has responded, but the application has accepted nothing. The
//! probe therefore causes no log line, no counted visit and no step towards MySQL's
//! `max_connect_errors`.

use std::fmt;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use komainu_health::probe::set_vip_probe_ttl;
use socket2::{Domain, Protocol, Socket, Type};
use tokio::net::{TcpSocket, TcpStream};

/// The connection timeout. The kernel retransmits a SYN after 1 s, so one lost packet does not fail
/// the probe.
pub const CONNECT_TIMEOUT: Duration = Duration::from_millis(1800);

/// The reason why a probe did not succeed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ProbeFailure {
    /// No response arrived before the timeout.
    TimedOut,
    /// The connection was reset.
    Refused,
    /// An ICMP error arrived, or this machine has no route. The string describes the error.
    Unreachable(String),
    /// A local error prevented the probe, so the result says nothing about the service.
    NotProbed(String),
}

/// Creates a socket and binds it to `from`. When the socket connects to `to`, the connection stays
/// half open.
///
/// # Errors
/// Fails if `from` is not a local address or no file descriptor is available.
pub fn create_probe_socket(from: IpAddr, to: SocketAddr) -> io::Result<TcpSocket> {
    let socket = Socket::new(Domain::for_address(to), Type::STREAM.nonblocking(), Some(Protocol::TCP))?;
    socket.bind(&SocketAddr::new(from, 0).into())?;
    set_vip_probe_ttl(&socket, to)?;
    // Delay the final ACK by up to 200 ms, while the kernel waits for data to send with it
    // (tcp(7)).
    socket.set_tcp_quickack(false)?;
    // Close with a reset instead of a FIN.
    socket.set_linger(Some(Duration::ZERO))?;
    Ok(TcpSocket::from_std_stream(socket.into()))
}

/// Connects to `to`. The handshake stays incomplete until the stream is dropped or 200 ms have
/// passed.
///
/// # Errors
/// Returns the reason why the connection failed.
pub async fn connect(socket: TcpSocket, to: SocketAddr) -> Result<TcpStream, ProbeFailure> {
    match tokio::time::timeout(CONNECT_TIMEOUT, socket.connect(to)).await {
        Ok(Ok(stream)) => Ok(stream),
        Ok(Err(error)) => Err(classify_connect_error(&error)),
        Err(_) => Err(ProbeFailure::TimedOut),
    }
}

fn classify_connect_error(error: &io::Error) -> ProbeFailure {
    match error.kind() {
        io::ErrorKind::ConnectionRefused | io::ErrorKind::ConnectionReset => ProbeFailure::Refused,
        io::ErrorKind::TimedOut => ProbeFailure::TimedOut,
        io::ErrorKind::HostUnreachable => ProbeFailure::Unreachable("host unreachable".to_owned()),
        io::ErrorKind::NetworkUnreachable => ProbeFailure::Unreachable("network unreachable".to_owned()),
        _ => ProbeFailure::NotProbed(error.to_string()),
    }
}

impl fmt::Display for ProbeFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ProbeFailure::TimedOut => f.write_str("timed out"),
            ProbeFailure::Refused => f.write_str("was refused"),
            ProbeFailure::Unreachable(why) => write!(f, "failed ({why})"),
            ProbeFailure::NotProbed(why) => write!(f, "could not be attempted ({why})"),
        }
    }
}
