//! Sends requests exactly as they are written, and reports what a backend received.

use std::io::{Read, Write};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use komainu_lab::Host;
use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, wait_for};
use komainu_tests::TestBed;
use komainu_tests::kit::{Behaviour, Client, Connection, Reply};

/// A request with this header gets a body of 16 bytes, some time after its head.
pub const LATE_BODY_HEADER: &str = "Transfer-Encoding: chunked\r\n";

#[derive(Clone, Debug)]
pub struct Request {
    pub source: IpAddr,
    pub method: &'static str,
    pub host: String,
    pub path: String,
    /// A complete header line, or the empty string.
    pub header: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Response {
    /// 0 if the connection was closed without a response.
    pub status: u16,
    /// The port of the backend that responded.
    pub backend: Option<u16>,
    /// The request line that the backend received.
    pub request_line: String,
    /// The headers that the backend received, in lower case and sorted.
    pub request_headers: Vec<String>,
    /// `Location` and the `X-` headers of the response.
    pub response_headers: Vec<String>,
}

/// Starts a backend on `be1` that responds with its port and the head of the request.
pub fn start_echo_backend(bed: &TestBed, port: u16) {
    bed.serve(
        "be1",
        port,
        Behaviour::http(move |request| Reply::ok(&format!("echo {port}\r\n{}", request.head))),
    );
}

/// Connects from the current network namespace. Returns `None` if nothing listens.
pub fn connect(target: SocketAddr, source: IpAddr) -> Option<Connection> {
    Client::new(target).source(source).connect().ok()
}

/// Sends a request from the current network namespace. Returns `None` if nothing listens.
pub fn send(target: SocketAddr, request: &Request) -> Option<Response> {
    let mut stream = connect(target, request.source)?;
    let Request { method, host, path, header, .. } = request;
    let head = format!("{method} {path} HTTP/1.1\r\nHost: {host}\r\n{header}Connection: close\r\n\r\n");
    // A proxy that rejects the connection may reset it at any time.
    let mut bytes = Vec::new();
    let _ = stream.write_all(head.as_bytes());
    if header == LATE_BODY_HEADER {
        std::thread::sleep(Duration::from_millis(100));
        let _ = stream.write_all(b"10\r\n0123456789abcdef\r\n0\r\n\r\n");
    }
    let _ = stream.read_to_end(&mut bytes);
    let text = String::from_utf8_lossy(&bytes);
    let Some((head, body)) = text.split_once("\r\n\r\n") else { return Some(Response::default()) };
    let mut echo = body.strip_prefix("echo ").unwrap_or_default().lines();
    let sorted = |mut lines: Vec<String>| {
        lines.sort();
        lines
    };
    let is_compared = |line: &String| line.starts_with("x-") || line.starts_with("location:");
    Some(Response {
        status: head.split(' ').nth(1).unwrap().parse().unwrap(),
        backend: echo.next().map(|port| port.parse().unwrap()),
        request_line: echo.next().unwrap_or_default().to_owned(),
        request_headers: sorted(
            echo.map(str::to_lowercase)
                .filter(|line| !line.is_empty() && !line.starts_with("connection:"))
                .collect(),
        ),
        response_headers: sorted(head.lines().map(str::to_lowercase).filter(is_compared).collect()),
    })
}

/// Repeats a request from `client` until `is_expected` accepts the response.
pub fn wait_for_response(
    client: &Host,
    target: SocketAddr,
    request: &Request,
    is_expected: impl Fn(&Response) -> bool,
) {
    wait_for(&format!("the response from {target} to {request:?}"), CLUSTER_STATE_WAIT_TIMEOUT, || {
        match client.run_in_namespace(|| send(target, request)) {
            Some(response) if is_expected(&response) => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .unwrap();
}
