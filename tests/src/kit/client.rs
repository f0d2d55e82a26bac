//! A client for TCP, UDP and HTTP, with or without TLS.

use std::io::{self, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use komainu_lab::Host;
use nix::sys::socket::{setsockopt, sockopt};
use rustls::ClientConfig;
use socket2::{Domain, Socket, Type};

use super::connection::Connection;
use super::message::Message;
use super::tls;
use crate::RESPONSE_TIMEOUT;

const MAX_DATAGRAM_LEN: usize = 65_535;

/// The settings with which a test connects to one address.
#[derive(Clone)]
pub struct Client {
    target: SocketAddr,
    host: Option<Host>,
    source: SocketAddr,
    connect_timeout: Duration,
    timeout: Duration,
    tls: Option<(Arc<ClientConfig>, String)>,
    has_fast_open: bool,
}

impl Client {
    /// Returns a client in the calling thread's namespace, which waits for [`RESPONSE_TIMEOUT`].
    pub fn new(target: SocketAddr) -> Client {
        let any: IpAddr =
            if target.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
        Client {
            target,
            host: None,
            source: SocketAddr::new(any, 0),
            connect_timeout: RESPONSE_TIMEOUT,
            timeout: RESPONSE_TIMEOUT,
            tls: None,
            has_fast_open: false,
        }
    }

    /// Connects from the lab host `host`.
    pub fn on(self, host: &Host) -> Client {
        Client { host: Some(host.clone()), ..self }
    }

    /// Sets the source address.
    pub fn source(mut self, address: IpAddr) -> Client {
        self.source.set_ip(address);
        self
    }

    /// Sets the source port, which connections to different targets can share.
    pub fn source_port(mut self, port: u16) -> Client {
        self.source.set_port(port);
        self
    }

    /// Sets the time limit for connecting, and for each read and write.
    pub fn timeout(self, timeout: Duration) -> Client {
        Client { connect_timeout: timeout, timeout, ..self }
    }

    /// Sets the time limit for connecting alone.
    pub fn connect_timeout(self, connect_timeout: Duration) -> Client {
        Client { connect_timeout, ..self }
    }

    /// Sends the first data in the SYN, so that the handshake happens with the first write (TCP Fast Open).
    pub fn fast_open(self, has_fast_open: bool) -> Client {
        Client { has_fast_open, ..self }
    }

    /// Uses TLS, and expects a certificate for `name`.
    pub fn tls(self, config: &Arc<ClientConfig>, name: &str) -> Client {
        Client { tls: Some((config.clone(), name.to_owned())), ..self }
    }

    /// Sends `request` on a new connection. Returns the response when the server has closed the connection.
    pub fn send(&self, request: Request) -> io::Result<Message> {
        let mut connection = self.connect()?;
        let response = request.header("Connection: close").send_on(&mut connection)?;
        connection.read_until_closed()?;
        Ok(response)
    }

    /// Sends exactly `text` on a new connection, and returns all that arrives until the server closes it.
    pub fn send_raw(&self, text: &str) -> io::Result<String> {
        self.open_with(text.as_bytes())?.read_until_closed()
    }

    /// Opens a connection. The TLS handshake happens with the first read or write.
    pub fn connect(&self) -> io::Result<Connection> {
        let tls = self.tls.as_ref().map(|(config, name)| tls::client_connection(config, name).into());
        Ok(Connection::new(Arc::new(self.tcp_socket()?), tls))
    }

    /// Opens a connection, and sends `bytes`.
    pub fn open_with(&self, bytes: &[u8]) -> io::Result<Connection> {
        let mut connection = self.connect()?;
        connection.write_all(bytes)?;
        Ok(connection)
    }

    /// Opens a connection, and waits for the line with which the server greets.
    pub fn open_session(&self) -> io::Result<Session> {
        let mut connection = self.connect()?;
        let greeting = connection.next_line()?;
        Ok(Session { connection, greeting })
    }

    /// Sends `datagram` from a new socket, and returns the reply.
    pub fn query(&self, datagram: &[u8]) -> io::Result<Vec<u8>> {
        let socket = self.udp_socket()?;
        socket.send(datagram)?;
        let mut reply = vec![0; MAX_DATAGRAM_LEN];
        let length = socket.recv(&mut reply)?;
        Ok(reply[..length].to_vec())
    }

    /// Returns a connected TCP socket, without a buffer and without TLS.
    pub fn tcp_socket(&self) -> io::Result<TcpStream> {
        let socket = self.connected_socket(Type::STREAM)?;
        socket.set_tcp_nodelay(true)?;
        Ok(socket.into())
    }

    /// Returns a connected UDP socket, which accepts only replies from the target.
    pub fn udp_socket(&self) -> io::Result<UdpSocket> {
        Ok(self.connected_socket(Type::DGRAM)?.into())
    }

    fn connected_socket(&self, kind: Type) -> io::Result<Socket> {
        let open = || Socket::new(Domain::for_address(self.target), kind, None);
        let socket = self.host.as_ref().map_or_else(open, |host| host.run_in_namespace(open))?;
        let has_port = self.source.port() != 0;
        if has_port || !self.source.ip().is_unspecified() {
            socket.set_reuse_address(has_port)?;
            socket.bind(&self.source.into())?;
        }
        if self.has_fast_open && kind == Type::STREAM {
            setsockopt(&socket, sockopt::TcpFastOpenConnect, &true)?;
        }
        socket.connect_timeout(&self.target.into(), self.connect_timeout)?;
        socket.set_read_timeout(Some(self.timeout))?;
        socket.set_write_timeout(Some(self.timeout))?;
        Ok(socket)
    }
}

/// A connection to a server that greets with one line, such as the lab's TCP echo server.
#[derive(Debug)]
pub struct Session {
    /// The connection, after the greeting.
    pub connection: Connection,
    /// The greeting without its line break. The lab's servers greet with their name.
    pub greeting: String,
}

impl Session {
    /// Returns whether the server still echoes a line.
    pub fn is_working(&mut self) -> bool {
        self.connection.echoes("ping")
    }
}

/// An HTTP/1.1 request.
#[derive(Clone, Debug)]
pub struct Request {
    method: String,
    path: String,
    host: String,
    headers: String,
    body: String,
}

impl Request {
    /// Returns a request for the host `a`.
    pub fn new(method: &str, path: &str) -> Request {
        Request {
            method: method.to_owned(),
            path: path.to_owned(),
            host: "a".to_owned(),
            headers: String::new(),
            body: String::new(),
        }
    }

    /// Returns a `GET` request for the host `a`.
    pub fn get(path: &str) -> Request {
        Request::new("GET", path)
    }

    /// Sets the header `Host`.
    pub fn host(self, host: &str) -> Request {
        Request { host: host.to_owned(), ..self }
    }

    /// Adds the header `line`, such as `Cookie: a=b`.
    pub fn header(mut self, line: &str) -> Request {
        self.headers.extend([line, "\r\n"]);
        self
    }

    /// Asks for a WebSocket, with the example key of RFC 6455, section 1.3.
    pub fn websocket(self) -> Request {
        let upgrade: Request = self.header("Connection: Upgrade").header("Upgrade: websocket");
        upgrade.header("Sec-WebSocket-Version: 13").header("Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==")
    }

    /// Sets the body and its length.
    pub fn body(self, body: &str) -> Request {
        Request { body: body.to_owned(), ..self.header(&format!("Content-Length: {}", body.len())) }
    }

    /// Sends the request on an open connection, and reads the response. The connection stays open.
    pub fn send_on(&self, connection: &mut Connection) -> io::Result<Message> {
        connection.send(&self.encode())?;
        if self.method == "HEAD" { Message::read_head(connection) } else { connection.read_response() }
    }

    /// Returns the text that a client sends.
    pub fn encode(&self) -> String {
        let Request { method, path, host, headers, body } = self;
        format!("{method} {path} HTTP/1.1\r\nHost: {host}\r\n{headers}\r\n{body}")
    }
}
