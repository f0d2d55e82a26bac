//! The server behind every service. It runs as a process of its own, so that a stun can stop it.
//!
//! The server responds to an HTTP request with the request's path. After a WebSocket handshake, it
//! echoes lines and also pushes numbered lines. The lines have no WebSocket framing, because a proxy
//! does not parse an upgraded connection.

use std::io::{self, BufRead, BufReader, Write};
use std::net::{Ipv4Addr, Shutdown, TcpListener, TcpStream};
use std::process::Command;
use std::thread;
use std::time::Duration;

/// The option that makes the binary `chaos` call [`serve`].
pub const SERVE_OPTION: &str = "--serve";
/// The path of the WebSocket handshake.
pub(super) const PUSH_PATH: &str = "/push";
/// The start of every pushed line. The line's number follows.
pub(super) const PUSH_PREFIX: &str = "push ";
/// The handshake's key and the matching response are the example in RFC 6455 §1.3.
pub(super) const WEBSOCKET_KEY: &str = "dGhlIHNhbXBsZSBub25jZQ==";
const UPGRADE_RESPONSE: &str = "HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\
    Sec-WebSocket-Accept: s3pPLMBiTxaQ9kYGzzhZRbK+xOo=\r\n\r\n";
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
    let listener = TcpListener::bind((Ipv4Addr::UNSPECIFIED, port))?;
    for stream in listener.incoming().flatten() {
        // The result is ignored, because only the client judges a connection.
        thread::spawn(move || serve_connection(&stream));
    }
    Ok(())
}

fn serve_connection(stream: &TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    stream.set_read_timeout(Some(IDLE_TIMEOUT))?;
    let mut reader = BufReader::new(stream);
    loop {
        let head = read_head(&mut reader)?;
        let path = head.split(' ').nth(1).unwrap_or_default();
        if path == PUSH_PATH {
            send(stream, UPGRADE_RESPONSE)?;
            return echo_and_push(reader);
        }
        send(stream, &format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{path}\n", path.len() + 1))?;
    }
}

fn echo_and_push(mut reader: BufReader<&TcpStream>) -> io::Result<()> {
    let stream = *reader.get_ref();
    let push_stream = stream.try_clone()?;
    thread::spawn(move || push_lines(&push_stream));
    while let Ok(line) = read_line(&mut reader) {
        send(stream, &line)?;
    }
    stream.shutdown(Shutdown::Both)
}

fn push_lines(stream: &TcpStream) -> io::Result<()> {
    for number in 0..u64::MAX {
        thread::sleep(PUSH_INTERVAL);
        send(stream, &format!("{PUSH_PREFIX}{number}\n"))?;
    }
    Ok(())
}

pub(super) fn send(mut stream: &TcpStream, text: &str) -> io::Result<()> {
    stream.write_all(text.as_bytes())
}

/// Reads one line with its line break. The end of the stream is an error.
pub(super) fn read_line(reader: &mut impl BufRead) -> io::Result<String> {
    let mut line = String::new();
    reader.read_line(&mut line)?;
    if !line.ends_with('\n') {
        return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the peer closed the connection"));
    }
    Ok(line)
}

/// Reads the head of an HTTP message, and returns its first line.
pub(super) fn read_head(reader: &mut impl BufRead) -> io::Result<String> {
    let first_line = read_line(reader)?;
    while read_line(reader)? != "\r\n" {}
    Ok(first_line)
}
