//! One client connection to the [server](super::server).

use std::io::{self, BufReader};
use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use super::server::{PUSH_PATH, PUSH_PREFIX, WEBSOCKET_KEY, read_head, read_line, send};

/// A connection that checks every response.
pub(super) struct Client {
    reader: BufReader<TcpStream>,
    timeout: Duration,
    request_count: u64,
    /// The number of pushed lines that have arrived, if the connection has been upgraded.
    push_count: Option<u64>,
}

impl Client {
    /// Connects from the calling thread's network namespace. `timeout` also applies to each exchange.
    pub fn connect(address: SocketAddr, timeout: Duration) -> io::Result<Client> {
        let stream = TcpStream::connect_timeout(&address, timeout)?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(timeout))?;
        Ok(Client { reader: BufReader::new(stream), timeout, request_count: 0, push_count: None })
    }

    pub fn local_port(&self) -> io::Result<u16> {
        Ok(self.reader.get_ref().local_addr()?.port())
    }

    /// Upgrades the connection, so that the server also sends data by itself.
    pub fn subscribe_to_pushes(&mut self) -> io::Result<()> {
        let headers = format!(
            "Connection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\nSec-WebSocket-Key: {WEBSOCKET_KEY}\r\n"
        );
        self.request(PUSH_PATH, &headers, "101")?;
        self.push_count = Some(0);
        Ok(())
    }

    /// Sends a new message and waits until the server has returned it.
    pub fn exchange(&mut self) -> io::Result<()> {
        match self.send_and_receive() {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                Err(io::Error::new(io::ErrorKind::TimedOut, format!("no response within {:?}", self.timeout)))
            }
            result => result,
        }
    }

    fn send_and_receive(&mut self) -> io::Result<()> {
        self.request_count += 1;
        let message = format!("/{}", self.request_count);
        match self.push_count {
            Some(_) => send(self.reader.get_ref(), &format!("{message}\n"))?,
            None => self.request(&message, "", "200")?,
        }
        let response = self.read_response_line()?;
        expect_text(response.trim_end(), &message)
    }

    fn request(&mut self, path: &str, headers: &str, expected_status: &str) -> io::Result<()> {
        send(self.reader.get_ref(), &format!("GET {path} HTTP/1.1\r\nHost: example.com\r\n{headers}\r\n"))?;
        let status_line = read_head(&mut self.reader)?;
        expect_text(status_line.split(' ').nth(1).unwrap_or_default(), expected_status)
    }

    /// Returns the next line that is not a push, and checks the order of the pushes before it.
    fn read_response_line(&mut self) -> io::Result<String> {
        let deadline = Instant::now() + self.timeout;
        // Pushes would keep the socket's timeout from expiring if only the response is missing.
        while Instant::now() < deadline {
            let line = read_line(&mut self.reader)?;
            let Some(push_count) = &mut self.push_count else { return Ok(line) };
            let Some(number) = line.strip_prefix(PUSH_PREFIX) else { return Ok(line) };
            expect_text(number.trim_end(), &push_count.to_string())?;
            *push_count += 1;
        }
        Err(io::ErrorKind::WouldBlock.into())
    }
}

fn expect_text(received: &str, expected: &str) -> io::Result<()> {
    if received == expected {
        return Ok(());
    }
    Err(io::Error::new(
        io::ErrorKind::InvalidData,
        format!("expected {expected:?}, but received {received:?}"),
    ))
}
