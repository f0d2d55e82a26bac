//! The server behind every service. It runs as a process of its own, so that a stun can stop it.
//!
//! The server responds to an HTTP request with the request's path. After a WebSocket handshake, it
//! echoes lines and also pushes numbered lines.

use std::io::{self, Write};
use std::net::{Ipv4Addr, Shutdown, TcpStream};
use std::process::Command;
use std::thread;
use std::time::Duration;

use komainu_tests::kit::{Backend, Behaviour, Connection, Message, Reply};

/// The option that makes the binary `chaos` call [`serve`].
pub const SERVE_OPTION: &str = "--serve";
/// The path of the WebSocket handshake.
pub(super) const PUSH_PATH: &str = "/push";
/// The start of every pushed line. The line's number follows.
pub(super) const PUSH_PREFIX: &str = "push ";
const PUSH_INTERVAL: Duration = Duration::from_millis(100);
/// The server closes connections whose peer has disappeared after this time. No round lasts as long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);

/// Returns the command that runs the server on `port`.
pub(super) fn command(port: u16) -> Command {
    // This path stays valid if a build replaces the binary during the run.
    let mut command = Command::new("/proc/self/exe");
    command.arg(SERVE_OPTION).arg(port.to_string());
    command
}

/// Serves on `port` until the process is killed.
///
/// # Errors
/// Fails if the port cannot be bound.
pub fn serve(port: u16) -> io::Result<()> {
    let _backend: Backend =
        Backend::start((Ipv4Addr::UNSPECIFIED, port).into(), Behaviour::tcp(serve_connection))?;
    loop {
        thread::park();
    }
}

fn serve_connection(connection: &mut Connection) -> io::Result<()> {
    connection.socket().set_nodelay(true)?;
    connection.socket().set_read_timeout(Some(IDLE_TIMEOUT))?;
    loop {
        let request: Message = connection.read_request()?;
        if request.path() == PUSH_PATH {
            return Reply::websocket().then(echo_and_push).send(connection).map(drop);
        }
        Reply::ok(request.path()).keep_alive().send(connection)?;
    }
}

fn echo_and_push(connection: &mut Connection) -> io::Result<()> {
    let push_stream: TcpStream = connection.socket().try_clone()?;
    thread::spawn(move || push_lines(push_stream));
    while let Ok(line) = connection.next_line() {
        connection.send(&format!("{line}\n"))?;
    }
    connection.socket().shutdown(Shutdown::Both)
}

fn push_lines(mut stream: TcpStream) -> io::Result<()> {
    for number in 0..u64::MAX {
        thread::sleep(PUSH_INTERVAL);
        stream.write_all(format!("{PUSH_PREFIX}{number}\n").as_bytes())?;
    }
    Ok(())
}
