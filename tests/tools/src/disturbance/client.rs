//! One client connection to the [server](super::server).

use std::io;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use komainu_tests::kit::{self, Connection, Message, Request};

use super::server::{PUSH_PATH, PUSH_PREFIX};

/// A connection that checks every response.
pub(super) struct Client {
    connection: Connection,
    timeout: Duration,
    request_count: u64,
    /// The number of pushed lines that have arrived, if the connection has been upgraded.
    push_count: Option<u64>,
}

impl Client {
    /// Connects from the calling thread's network namespace. `timeout` also applies to each exchange.
    pub fn connect(address: SocketAddr, timeout: Duration) -> io::Result<Client> {
        let connection: Connection = kit::Client::new(address).timeout(timeout).connect()?;
        Ok(Client { connection, timeout, request_count: 0, push_count: None })
    }

    pub fn local_port(&self) -> io::Result<u16> {
        Ok(self.connection.socket().local_addr()?.port())
    }

    /// Upgrades the connection, so that the server also sends data by itself.
    pub fn subscribe_to_pushes(&mut self) -> io::Result<()> {
        self.request(&Request::get(PUSH_PATH).websocket(), "101")?;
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
        if self.push_count.is_none() {
            return expect_text(&self.request(&Request::get(&message), "200")?.text(), &message);
        }
        self.connection.send(&format!("{message}\n"))?;
        expect_text(&self.read_response_line()?, &message)
    }

    fn request(&mut self, request: &Request, expected_status: &str) -> io::Result<Message> {
        let response: Message = request.send_on(&mut self.connection)?;
        expect_text(&response.status().to_string(), expected_status).map(|()| response)
    }

    /// Returns the next line that is not a push, and checks the order of the pushes before it.
    fn read_response_line(&mut self) -> io::Result<String> {
        let deadline = Instant::now() + self.timeout;
        // Pushes would keep the socket's timeout from expiring if only the response is missing.
        while Instant::now() < deadline {
            let line = self.connection.next_line()?;
            let Some(push_count) = &mut self.push_count else { return Ok(line) };
            let Some(number) = line.strip_prefix(PUSH_PREFIX) else { return Ok(line) };
            expect_text(number, &push_count.to_string())?;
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
