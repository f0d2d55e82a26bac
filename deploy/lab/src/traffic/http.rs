//! HTTP clients.

use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use super::pattern;
use crate::host::Host;

/// Maximum number of failures whose reason is recorded. Further failures are only counted.
const MAX_FAILURES_KEPT: usize = 32;
/// Maximum number of bytes read from an error response.
const MAX_ERROR_BODY_LEN: u64 = 1024;

/// An HTTP response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Response {
    /// Status code.
    pub status: u16,
    /// The server's name, from `X-Backend`.
    pub backend: String,
    /// The response body.
    pub body: Vec<u8>,
}

/// Requests `path` from `target` on a new connection from the calling thread's namespace. The whole
/// body is read into memory.
///
/// # Errors
/// Fails if the connection is refused, is reset or times out, or if the response is not HTTP.
pub fn get(target: SocketAddr, path: &str, timeout: Duration) -> io::Result<Response> {
    let (mut stream, head, mut body) = send_get(target, path, timeout)?;
    let length = head.content_length as usize;
    while body.len() < length {
        let mut buf = [0; 16 * 1024];
        match stream.read(&mut buf)? {
            0 => return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the response body is truncated")),
            n => body.extend_from_slice(&buf[..n]),
        }
    }
    Ok(Response { status: head.status, backend: head.backend, body })
}

/// Downloads `length` bytes of the test pattern from `target` and verifies each byte. Returns the
/// elapsed time.
///
/// # Errors
/// Fails like [`get`], or with `InvalidData` at the first wrong byte.
pub fn download(target: SocketAddr, length: u64, timeout: Duration) -> io::Result<Duration> {
    let start = Instant::now();
    let (mut stream, head, first) = send_get(target, &format!("/bytes/{length}"), timeout)?;
    if head.status != 200 || head.content_length != length {
        return Err(io::Error::other(format!(
            "unexpected response: status {}, Content-Length {}",
            head.status, head.content_length
        )));
    }
    let wrong = |at: u64| {
        io::Error::new(io::ErrorKind::InvalidData, format!("byte {at} does not match the test pattern"))
    };
    if let Some(at) = pattern::find_mismatch(0, &first) {
        return Err(wrong(at));
    }
    let mut done = first.len() as u64;
    let mut buf = vec![0; 256 * 1024];
    while done < length {
        if start.elapsed() > timeout {
            return Err(io::Error::new(
                io::ErrorKind::TimedOut,
                format!("received only {done} of {length} bytes in {timeout:?}"),
            ));
        }
        let n = stream.read(&mut buf)?;
        if n == 0 {
            return Err(io::Error::new(
                io::ErrorKind::UnexpectedEof,
                format!("the connection closed after {done} of {length} bytes"),
            ));
        }
        if let Some(at) = pattern::find_mismatch(done, &buf[..n]) {
            return Err(wrong(at));
        }
        done += n as u64;
    }
    if done > length {
        return Err(io::Error::new(
            io::ErrorKind::InvalidData,
            format!("received {done} bytes, expected {length}"),
        ));
    }
    Ok(start.elapsed())
}

/// Uploads `length` bytes of the test pattern to `target`, where [`super::server`] verifies each
/// byte. Returns the elapsed time.
///
/// # Errors
/// Fails like [`get`], or with `InvalidData` and the server's message if the data was corrupted.
pub fn upload(target: SocketAddr, length: u64, timeout: Duration) -> io::Result<Duration> {
    let start = Instant::now();
    let mut stream = connect(target, timeout)?;
    write!(
        stream,
        "PUT /bytes HTTP/1.1\r\nHost: lab\r\nContent-Length: {length}\r\nConnection: close\r\n\r\n"
    )?;
    let mut sent = 0;
    while sent < length {
        if start.elapsed() > timeout {
            return Err(io::Error::new(
                io::ErrorKind::TimedOut,
                format!("sent only {sent} of {length} bytes in {timeout:?}"),
            ));
        }
        let chunk = pattern::pattern_bytes_at_offset(sent, (length - sent).min(64 * 1024));
        stream.write_all(chunk)?;
        sent += chunk.len() as u64;
    }
    let (head, mut error_body) = read_head(&mut stream)?;
    if head.status != 200 {
        stream.take(MAX_ERROR_BODY_LEN).read_to_end(&mut error_body)?;
        let error_body = String::from_utf8_lossy(&error_body).into_owned();
        return Err(io::Error::new(
            io::ErrorKind::InvalidData,
            format!("status {}: {error_body}", head.status),
        ));
    }
    Ok(start.elapsed())
}

struct ResponseHead {
    status: u16,
    backend: String,
    content_length: u64,
}

fn send_get(
    target: SocketAddr,
    path: &str,
    timeout: Duration,
) -> io::Result<(TcpStream, ResponseHead, Vec<u8>)> {
    let mut stream = connect(target, timeout)?;
    let local = stream.local_addr()?;
    // Send the request in one write. A server that responds to a partial request would reject the
    // rest.
    let request = format!("GET {path} HTTP/1.1\r\nHost: lab\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes())?;
    // Include the local port, so that the connection can be found in a capture or a flow table.
    let (head, body) = read_head(&mut stream)
        .map_err(|e| io::Error::new(e.kind(), format!("connected from {local}: {e}")))?;
    Ok((stream, head, body))
}

fn connect(target: SocketAddr, timeout: Duration) -> io::Result<TcpStream> {
    let stream = TcpStream::connect_timeout(&target, timeout)?;
    stream.set_read_timeout(Some(timeout))?;
    stream.set_write_timeout(Some(timeout))?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

/// Reads and parses the response headers. Also returns any body bytes that were read with them.
fn read_head(stream: &mut TcpStream) -> io::Result<(ResponseHead, Vec<u8>)> {
    let mut data = Vec::new();
    loop {
        if let Some(at) = data.windows(4).position(|w| w == b"\r\n\r\n") {
            let body = data.split_off(at + 4);
            return Ok((parse_head(&String::from_utf8_lossy(&data))?, body));
        }
        let mut buf = [0; 4096];
        match stream.read(&mut buf)? {
            0 => {
                return Err(io::Error::new(
                    io::ErrorKind::UnexpectedEof,
                    "the connection closed before the response headers arrived",
                ));
            }
            n => data.extend_from_slice(&buf[..n]),
        }
    }
}

fn parse_head(text: &str) -> io::Result<ResponseHead> {
    let bad = || io::Error::new(io::ErrorKind::InvalidData, format!("invalid HTTP response: {text:.80}"));
    let mut lines = text.lines();
    let status =
        lines.next().and_then(|l| l.split(' ').nth(1)).and_then(|s| s.parse().ok()).ok_or_else(bad)?;
    let mut head = ResponseHead { status, backend: String::new(), content_length: 0 };
    for (key, value) in lines.filter_map(|l| l.split_once(": ")) {
        match key.to_ascii_lowercase().as_str() {
            "x-backend" => value.clone_into(&mut head.backend),
            "content-length" => head.content_length = value.parse().map_err(|_| bad())?,
            _ => {}
        }
    }
    Ok(head)
}

/// Counts of responses per backend and of failed requests.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RequestCounts {
    /// Number of responses with status 200, by backend.
    pub per_backend: BTreeMap<String, u64>,
    /// Number of failed requests.
    pub failed: u64,
    /// Error messages of the first failures.
    pub failures: Vec<String>,
    /// When the first failed request was started.
    pub first_failure_at: Option<Instant>,
    /// Longest time between two successful requests, or from the start to the first successful
    /// request.
    pub longest_success_gap: Duration,
}

impl RequestCounts {
    /// Returns the number of successful requests.
    pub fn success_count(&self) -> u64 {
        self.per_backend.values().sum()
    }

    /// Returns the number of successful requests served by `backend`.
    pub fn count_for_backend(&self, backend: &str) -> u64 {
        self.per_backend.get(backend).copied().unwrap_or_default()
    }

    fn record_result(&mut self, result: io::Result<Response>) -> bool {
        match result {
            Ok(r) if r.status == 200 => {
                *self.per_backend.entry(r.backend).or_default() += 1;
                return true;
            }
            Ok(r) => self.record_failure(format!("status {}", r.status)),
            Err(e) => self.record_failure(e.to_string()),
        }
        false
    }

    fn record_failure(&mut self, why: String) {
        self.failed += 1;
        if self.failures.len() < MAX_FAILURES_KEPT {
            self.failures.push(why);
        }
    }
}

/// Sends `count` sequential requests for `/`, each on a new connection.
pub fn send_requests(host: &Host, target: SocketAddr, count: u32, timeout: Duration) -> RequestCounts {
    host.run_in_namespace(|| {
        let mut request_counts = RequestCounts::default();
        for _ in 0..count {
            request_counts.record_result(get(target, "/", timeout));
        }
        request_counts
    })
}

/// A client that sends sequential requests until it is stopped.
#[derive(Debug)]
pub struct RequestLoop {
    stop_requested: Arc<AtomicBool>,
    counts: Arc<Mutex<RequestCounts>>,
    thread: Option<JoinHandle<()>>,
}

impl RequestLoop {
    /// Starts requesting `/` on a new connection at most once per `interval`. Each request fails
    /// after `timeout`.
    pub fn start(host: &Host, target: SocketAddr, interval: Duration, timeout: Duration) -> RequestLoop {
        RequestLoop::start_for_path("/", host, target, interval, timeout)
    }

    /// Like [`RequestLoop::start`], but requests `path`.
    pub fn start_for_path(
        path: &'static str,
        host: &Host,
        target: SocketAddr,
        interval: Duration,
        timeout: Duration,
    ) -> RequestLoop {
        let stop = Arc::new(AtomicBool::new(false));
        let request_counts = Arc::new(Mutex::new(RequestCounts::default()));
        let (stop_seen, shared) = (stop.clone(), request_counts.clone());
        let thread = host.spawn_thread("requests", move || {
            let mut last_success = Instant::now();
            while !stop_seen.load(Ordering::Relaxed) {
                let begun = Instant::now();
                let result = get(target, path, timeout);
                let mut request_counts = shared.lock().unwrap_or_else(PoisonError::into_inner);
                if request_counts.record_result(result) {
                    request_counts.longest_success_gap =
                        request_counts.longest_success_gap.max(last_success.elapsed());
                    last_success = Instant::now();
                } else {
                    request_counts.first_failure_at.get_or_insert(begun);
                }
                drop(request_counts);
                std::thread::sleep(interval.saturating_sub(begun.elapsed()));
            }
        });
        RequestLoop { stop_requested: stop, counts: request_counts, thread: Some(thread) }
    }

    /// Returns the counts since the previous call or the start, and resets them.
    pub fn take_counts(&self) -> RequestCounts {
        std::mem::take(&mut *self.counts.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Tells the client to stop after the current request, without waiting for it.
    pub fn request_stop(&self) {
        self.stop_requested.store(true, Ordering::Relaxed);
    }

    /// Stops the client and returns the counts since the last [`RequestLoop::take_counts`].
    pub fn stop(mut self) -> RequestCounts {
        self.stop_and_join();
        self.take_counts()
    }

    fn stop_and_join(&mut self) {
        self.request_stop();
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

impl Drop for RequestLoop {
    fn drop(&mut self) {
        self.stop_and_join();
    }
}
