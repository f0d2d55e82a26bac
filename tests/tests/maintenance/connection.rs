//! A client's TCP connection or UDP session, and the outcome of a request.

use std::io::{self, BufReader, ErrorKind, Read, Write};
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::time::{Duration, Instant};

use komainu_tests::kit::{Client, Message};
use socket2::Socket;

use crate::action::Machine;
use crate::backend::QUERY;
use crate::cell::Protocol;
use crate::repeater::Repeater;
use crate::service::SORRY_PAGE;

const DATAGRAM_INTERVAL: Duration = Duration::from_millis(500);

/// One thread sends on all of these sessions.
static ACTIVE_SESSIONS: Mutex<Vec<Weak<Socket>>> = Mutex::new(Vec::new());

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Outcome {
    Served(Machine),
    /// Status 503 with the service's `sorry_page`.
    SorryPage,
    OtherHttpResponse(u16),
    Refused,
    Closed,
    NoResponse,
    OtherError(ErrorKind),
}

impl From<io::Error> for Outcome {
    fn from(error: io::Error) -> Outcome {
        match error.kind() {
            ErrorKind::ConnectionRefused => Outcome::Refused,
            ErrorKind::ConnectionReset | ErrorKind::BrokenPipe | ErrorKind::UnexpectedEof => Outcome::Closed,
            ErrorKind::TimedOut | ErrorKind::WouldBlock => Outcome::NoResponse,
            other => Outcome::OtherError(other),
        }
    }
}

pub struct HttpResponse {
    pub outcome: Outcome,
    pub cookie: Option<String>,
}

pub struct Connection {
    socket: Arc<Socket>,
    protocol: Protocol,
    timeout: Duration,
}

impl Connection {
    pub fn open(
        protocol: Protocol,
        from: Ipv4Addr,
        to: SocketAddr,
        timeout: Duration,
    ) -> io::Result<Connection> {
        let client = Client::new(to).source(from.into()).timeout(timeout);
        let socket = match protocol {
            Protocol::Tcp => Socket::from(client.tcp_socket()?),
            Protocol::Udp => Socket::from(client.timeout(DATAGRAM_INTERVAL).udp_socket()?),
        };
        Ok(Connection { socket: Arc::new(socket), protocol, timeout })
    }

    /// Keeps a UDP session active until it is dropped. A TCP connection stays idle.
    pub fn keep_active(&self) {
        static SENDER: OnceLock<Repeater> = OnceLock::new();
        if self.protocol == Protocol::Udp {
            ACTIVE_SESSIONS.lock().unwrap().push(Arc::downgrade(&self.socket));
            SENDER.get_or_init(|| Repeater::start(DATAGRAM_INTERVAL, send_on_active_sessions));
        }
    }

    /// Queries which machine is at the other end.
    pub fn query(&self) -> Outcome {
        if self.protocol == Protocol::Tcp {
            return self.query_after(&[]);
        }
        self.discard_earlier_replies();
        let start = Instant::now();
        loop {
            let outcome = self.query_after(&[]);
            if outcome != Outcome::NoResponse || start.elapsed() > self.timeout {
                return outcome;
            }
        }
    }

    /// Sends `preamble` and one query.
    pub fn query_after(&self, preamble: &[u8]) -> Outcome {
        let mut socket = &*self.socket;
        let mut reply = [0];
        let sent = socket.write_all(&[preamble, &[QUERY]].concat());
        match sent.and_then(|()| socket.read_exact(&mut reply)) {
            Ok(()) => Outcome::Served(Machine::ALL[usize::from(reply[0])]),
            Err(error) => error.into(),
        }
    }

    fn discard_earlier_replies(&self) {
        let mut socket = &*self.socket;
        socket.set_nonblocking(true).unwrap();
        while !socket.read(&mut [0]).is_err_and(|error| error.kind() == ErrorKind::WouldBlock) {}
        socket.set_nonblocking(false).unwrap();
    }

    pub fn send_http_request(&self, request: &str) -> io::Result<HttpResponse> {
        let mut stream = BufReader::new(&*self.socket);
        stream.get_mut().write_all(request.as_bytes())?;
        let mut response = Message::read_head(&mut stream)?;
        response.read_body(&mut stream)?;
        let status = response.status();
        let outcome = match response.header("x-machine") {
            Some(number) => Outcome::Served(Machine::ALL[number.parse::<usize>().unwrap()]),
            None if status == 503 && response.text().trim() == SORRY_PAGE => Outcome::SorryPage,
            None => Outcome::OtherHttpResponse(status),
        };
        Ok(HttpResponse { outcome, cookie: response.cookie().map(str::to_owned) })
    }
}

fn send_on_active_sessions() {
    let mut sessions = ACTIVE_SESSIONS.lock().unwrap();
    sessions.retain(|session| session.strong_count() > 0);
    for socket in sessions.iter().filter_map(Weak::upgrade) {
        // The next query shows whether the session has failed.
        let _ = socket.send(&[QUERY]);
    }
}
