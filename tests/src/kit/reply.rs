//! The response of a backend to one HTTP request, or its failure to respond.

use std::io::{self, Write};
use std::sync::Arc;
use std::time::Duration;

use socket2::SockRef;

use super::connection::Connection;

pub(super) type ConnectionHandler = Arc<dyn Fn(&mut Connection) -> io::Result<()> + Send + Sync>;

/// A response or a failure to respond. By default, the backend then closes the connection.
#[derive(Clone, Default)]
pub struct Reply {
    /// Without a status, the backend sends only the body.
    status: Option<u16>,
    headers: String,
    body: Vec<u8>,
    delay: Duration,
    keeps_alive: bool,
    sequel: Option<ConnectionHandler>,
}

impl Reply {
    /// Responds with status 200 and `body`.
    pub fn ok(body: &str) -> Reply {
        Reply::status(200).body(body)
    }

    /// Responds with `status` and an empty body.
    pub fn status(status: u16) -> Reply {
        Reply { status: Some(status), ..Reply::default() }
    }

    /// Sends exactly `bytes`, which need not be valid HTTP.
    pub fn raw(bytes: &[u8]) -> Reply {
        Reply { body: bytes.to_vec(), ..Reply::default() }
    }

    /// Accepts a [`Request::websocket`](super::Request::websocket). A proxy does not parse the data that follows,
    /// so that data needs no framing.
    pub fn websocket() -> Reply {
        Reply::raw(
            b"HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\
              Sec-WebSocket-Accept: s3pPLMBiTxaQ9kYGzzhZRbK+xOo=\r\n\r\n",
        )
    }

    /// Closes the connection without a response.
    pub fn close() -> Reply {
        Reply::default()
    }

    /// Resets the connection without a response.
    pub fn reset() -> Reply {
        Reply::close().then(|connection| SockRef::from(connection.socket()).set_linger(Some(Duration::ZERO)))
    }

    /// Sends nothing until the client closes the connection.
    pub fn hang() -> Reply {
        Reply::close().then(|connection| connection.read_until_closed().map(drop))
    }

    /// Adds the header `line`, such as `Location: /`.
    pub fn header(mut self, line: &str) -> Reply {
        self.headers.extend([line, "\r\n"]);
        self
    }

    /// Sets the body.
    pub fn body(self, body: &str) -> Reply {
        Reply { body: body.into(), ..self }
    }

    /// Waits for `delay` first.
    pub fn after(self, delay: Duration) -> Reply {
        Reply { delay, ..self }
    }

    /// Keeps the connection open for the next request.
    pub fn keep_alive(self) -> Reply {
        Reply { keeps_alive: true, ..self }
    }

    /// Passes the connection to `sequel` afterwards, for example for a slow body or after an upgrade.
    pub fn then(self, sequel: impl Fn(&mut Connection) -> io::Result<()> + Send + Sync + 'static) -> Reply {
        Reply { sequel: Some(Arc::new(sequel)), ..self }
    }

    /// Sends the reply, and returns whether the connection takes another request.
    pub fn send(&self, connection: &mut Connection) -> io::Result<bool> {
        std::thread::sleep(self.delay);
        connection.write_all(&[self.head().as_bytes(), &self.body].concat())?;
        if let Some(sequel) = &self.sequel {
            sequel(connection)?;
        }
        Ok(self.keeps_alive)
    }

    fn head(&self) -> String {
        let Some(status) = self.status else { return String::new() };
        let reason = if status == 200 { "OK" } else { "Status" };
        let close = if self.keeps_alive { "" } else { "Connection: close\r\n" };
        let length = self.body.len();
        format!("HTTP/1.1 {status} {reason}\r\n{}{close}Content-Length: {length}\r\n\r\n", self.headers)
    }
}
