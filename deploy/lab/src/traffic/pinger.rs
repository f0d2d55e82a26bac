//! Long-lived TCP connections that continuously exchange data to detect when they break.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use crate::error::{LabError, Result};
use crate::host::Host;

/// The state and statistics of one connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PingerReport {
    /// Name of the backend that accepted the connection.
    pub backend: String,
    /// Client's address and port.
    pub local_address: SocketAddr,
    /// Number of pings that were answered.
    pub reply_count: u64,
    /// Longest round-trip time.
    pub longest_rtt: Duration,
    /// The error, if the connection broke before [`Pingers`] was dropped.
    pub error: Option<String>,
}

/// Open connections to a TCP echo server. They close when dropped.
#[derive(Debug)]
pub struct Pingers {
    stop_requested: Arc<AtomicBool>,
    connections: Vec<(Arc<Mutex<PingerReport>>, JoinHandle<()>)>,
}

impl Pingers {
    /// Opens `count` connections from `host` to `target`. Each sends 8 bytes every `interval` and
    /// waits up to `timeout` for the echo.
    ///
    /// # Errors
    /// Fails if a connection is refused or receives no greeting.
    pub fn start(
        host: &Host,
        target: SocketAddr,
        count: usize,
        interval: Duration,
        timeout: Duration,
    ) -> Result<Pingers> {
        let stop = Arc::new(AtomicBool::new(false));
        let mut pingers = Pingers { stop_requested: stop.clone(), connections: Vec::with_capacity(count) };
        for _ in 0..count {
            let (stream, backend) = host
                .run_in_namespace(|| open_connection(target, timeout))
                .map_err(|e| LabError::from_io_error(format!("open a connection to {target}"), e))?;
            let local = stream
                .local_addr()
                .map_err(|e| LabError::from_io_error("read the socket's local address", e))?;
            let pinger_report = PingerReport {
                backend,
                local_address: local,
                reply_count: 0,
                longest_rtt: Duration::ZERO,
                error: None,
            };
            let shared = Arc::new(Mutex::new(pinger_report));
            let (state, stop) = (shared.clone(), stop.clone());
            let thread =
                host.spawn_thread("pinger", move || ping_until_stopped(stream, &state, &stop, interval));
            pingers.connections.push((shared, thread));
        }
        Ok(pingers)
    }

    /// Returns the current state of each connection.
    pub fn report(&self) -> Vec<PingerReport> {
        self.connections
            .iter()
            .map(|(c, _)| c.lock().unwrap_or_else(PoisonError::into_inner).clone())
            .collect()
    }

    /// Waits up to `limit` until each unbroken connection has received `count` more replies.
    /// Returns `false` on timeout.
    pub fn wait_for_replies(&self, count: u64, limit: Duration) -> bool {
        let before = self.report();
        let deadline = Instant::now() + limit;
        while Instant::now() < deadline {
            let now = self.report();
            if before
                .iter()
                .zip(&now)
                .all(|(b, n)| n.error.is_some() || n.reply_count >= b.reply_count + count)
            {
                return true;
            }
            std::thread::sleep(Duration::from_millis(5));
        }
        false
    }

    /// Closes the connections and returns their final state.
    pub fn stop(mut self) -> Vec<PingerReport> {
        let report = self.stop_and_join();
        debug_assert!(self.connections.is_empty());
        report
    }

    fn stop_and_join(&mut self) -> Vec<PingerReport> {
        self.stop_requested.store(true, Ordering::Relaxed);
        self.connections
            .drain(..)
            .map(|(pinger_report, thread)| {
                let _ = thread.join();
                pinger_report.lock().unwrap_or_else(PoisonError::into_inner).clone()
            })
            .collect()
    }
}

impl Drop for Pingers {
    fn drop(&mut self) {
        self.stop_and_join();
    }
}

fn open_connection(target: SocketAddr, timeout: Duration) -> io::Result<(TcpStream, String)> {
    let mut stream = TcpStream::connect_timeout(&target, timeout)?;
    stream.set_nodelay(true)?;
    stream.set_read_timeout(Some(timeout))?;
    stream.set_write_timeout(Some(timeout))?;
    let mut name = Vec::new();
    let mut byte = [0];
    loop {
        stream.read_exact(&mut byte)?;
        if byte[0] == b'\n' {
            return Ok((stream, String::from_utf8_lossy(&name).into_owned()));
        }
        name.push(byte[0]);
    }
}

fn ping_until_stopped(
    mut stream: TcpStream,
    state: &Mutex<PingerReport>,
    stop: &AtomicBool,
    interval: Duration,
) {
    let mut number = 0_u64;
    while !stop.load(Ordering::Relaxed) {
        let sent_at = Instant::now();
        let result = ping(&mut stream, number);
        let mut state = state.lock().unwrap_or_else(PoisonError::into_inner);
        match result {
            Ok(()) => {
                state.reply_count += 1;
                state.longest_rtt = state.longest_rtt.max(sent_at.elapsed());
            }
            Err(e) => {
                state.error = Some(format!("{e} after {:?}", sent_at.elapsed()));
                return;
            }
        }
        drop(state);
        number += 1;
        std::thread::sleep(interval);
    }
}

fn ping(stream: &mut TcpStream, number: u64) -> io::Result<()> {
    let payload = number.to_be_bytes();
    stream.write_all(&payload)?;
    let mut answer = [0; 8];
    stream.read_exact(&mut answer)?;
    if answer == payload {
        Ok(())
    } else {
        Err(io::Error::other("the echoed data differs from the data sent"))
    }
}
