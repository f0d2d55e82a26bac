//! One end of a TCP connection, with or without TLS.

use std::io::{self, BufRead, BufReader, ErrorKind, Read, Write};
use std::net::TcpStream;
use std::sync::Arc;
use std::time::Duration;

use super::message::Message;

/// A buffered connection. Dropping it closes the socket.
#[derive(Debug)]
pub struct Connection(BufReader<Transport>);

#[derive(Debug)]
struct Transport {
    socket: Arc<TcpStream>,
    tls: Option<Box<rustls::Connection>>,
}

impl Connection {
    pub(super) fn new(socket: Arc<TcpStream>, tls: Option<rustls::Connection>) -> Connection {
        Connection(BufReader::new(Transport { socket, tls: tls.map(Box::new) }))
    }

    /// Returns the socket, for its addresses and options, or to close one direction.
    pub fn socket(&self) -> &TcpStream {
        &self.0.get_ref().socket
    }

    /// Returns the certificate that the peer has presented, in DER format.
    pub fn peer_certificate(&self) -> Option<Vec<u8>> {
        Some(self.0.get_ref().tls.as_ref()?.peer_certificates()?.first()?.to_vec())
    }

    /// Sends `text` in one piece.
    pub fn send(&mut self, text: &str) -> io::Result<()> {
        self.write_all(text.as_bytes())
    }

    /// Reads one line, and returns it without the line break. The end of the stream is an error.
    pub fn next_line(&mut self) -> io::Result<String> {
        let mut line = Vec::new();
        self.read_until(b'\n', &mut line)?;
        let line = line.strip_suffix(b"\n").ok_or(ErrorKind::UnexpectedEof)?;
        Ok(String::from_utf8_lossy(line.strip_suffix(b"\r").unwrap_or(line)).into_owned())
    }

    /// Sends the line `text`, and returns whether it comes back.
    pub fn echoes(&mut self, text: &str) -> bool {
        self.send(&format!("{text}\n")).is_ok() && self.next_line().is_ok_and(|line| line == text)
    }

    /// Returns everything that arrives until the peer closes the connection. A reset is an error.
    pub fn read_until_closed(&mut self) -> io::Result<String> {
        let mut bytes = Vec::new();
        self.read_to_end(&mut bytes)?;
        Ok(String::from_utf8_lossy(&bytes).into_owned())
    }

    /// Waits without sending, and returns whether a close or a reset arrives before any data.
    pub fn is_closed_by_peer(&mut self) -> bool {
        match self.fill_buf() {
            Ok(data) => data.is_empty(),
            Err(error) => error.kind() == ErrorKind::ConnectionReset,
        }
    }

    /// Returns whether the connection stays open and receives no data for the duration `time`.
    pub fn receives_nothing_for(&mut self, time: Duration) -> bool {
        let usual_timeout = self.socket().read_timeout().unwrap();
        self.socket().set_read_timeout(Some(time)).unwrap();
        let is_silent = self.fill_buf().is_err_and(|error| error.kind() == ErrorKind::WouldBlock);
        self.socket().set_read_timeout(usual_timeout).unwrap();
        is_silent
    }

    /// Reads an HTTP request. A chunked body stays unread, so that a response can overtake it.
    pub fn read_request(&mut self) -> io::Result<Message> {
        let mut request = Message::read_head(self)?;
        if !request.is_chunked() {
            request.read_body(self)?;
        }
        Ok(request)
    }

    /// Reads an HTTP response. A body without a length ends with the connection.
    pub fn read_response(&mut self) -> io::Result<Message> {
        let mut response = Message::read_head(self)?;
        let has_body = !matches!(response.status(), 100..200 | 204 | 304);
        if has_body && !response.read_body(self)? {
            self.read_to_end(&mut response.body)?;
        }
        Ok(response)
    }

    /// Ends the TLS session, if one has been established.
    pub(super) fn close(mut self) -> io::Result<()> {
        let Some(tls) = self.0.get_mut().tls.as_mut().filter(|tls| !tls.is_handshaking()) else {
            return Ok(());
        };
        tls.send_close_notify();
        self.flush()
    }
}

impl Read for Connection {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.read(buffer)
    }
}

impl BufRead for Connection {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        self.0.fill_buf()
    }

    fn consume(&mut self, amount: usize) {
        self.0.consume(amount);
    }
}

impl Write for Connection {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        self.0.get_mut().with_stream(|stream| stream.write(data))
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.get_mut().with_stream(|stream| stream.flush())
    }
}

trait Stream: Read + Write {}
impl<T: Read + Write> Stream for T {}

impl Transport {
    fn with_stream<R>(&mut self, action: impl FnOnce(&mut dyn Stream) -> R) -> R {
        let mut socket = &*self.socket;
        match self.tls.as_deref_mut() {
            None => action(&mut socket),
            Some(rustls::Connection::Client(tls)) => action(&mut rustls::Stream::new(tls, &mut socket)),
            Some(rustls::Connection::Server(tls)) => action(&mut rustls::Stream::new(tls, &mut socket)),
        }
    }
}

impl Read for Transport {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.with_stream(|stream| stream.read(buffer))
    }
}
