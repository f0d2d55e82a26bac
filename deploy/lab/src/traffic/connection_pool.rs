//! Many long-lived TCP connections to an echo server, all on one thread. Each connection
//! periodically exchanges one byte.

use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::{Semaphore, mpsc, watch};

use crate::error::{LabError, Result};
use crate::host::Host;

/// Maximum number of concurrent connection attempts. Opening all at once would only test the
/// servers' listen backlog.
const MAX_CONCURRENT_CONNECTS: usize = 32;
/// Timeout for one connection attempt. A lost SYN is retransmitted after one second.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Polling interval while waiting for a condition.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The time over which a liveness check staggers its probes, as a fraction of the ping interval.
/// Staggering keeps the connections from all sending at once.
const PROBE_STAGGER_FRACTION_OF_INTERVAL: f64 = 0.15;
/// Maximum number of distinct failure reasons that are recorded. Further failures are only counted.
const MAX_FAILURE_REASONS: usize = 4;

/// The state of one connection.
#[derive(Clone, Debug)]
enum ConnectionState {
    /// The connection has not been opened yet, or the client has closed it.
    Closed,
    /// A connection attempt is in progress.
    Opening,
    /// The connection is established, and `id` identifies it. `last_passed_check` is the sequence
    /// number of the last liveness check that the connection passed.
    Alive { id: u64, last_passed_check: u64 },
    /// The connection failed with this error before the client closed it.
    Broken(String),
}

/// The result of probing every connection in the pool to see whether it still responds.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LivenessReport {
    /// Number of connections that responded.
    pub alive: usize,
    /// Number of connections that failed before the client closed them.
    pub broken: usize,
    /// Number of open connections that did not respond in time.
    pub unresponsive: usize,
    /// Error messages of the first failures.
    pub failure_reasons: Vec<String>,
}

type ConnectionStates = Arc<Mutex<Vec<ConnectionState>>>;

/// A pool of long-lived connections. Dropping it closes them.
#[derive(Debug)]
pub struct ConnectionPool {
    connections: ConnectionStates,
    liveness_check_sender: watch::Sender<u64>,
    connect_request_sender: Option<mpsc::UnboundedSender<usize>>,
    thread: Option<JoinHandle<()>>,
}

impl ConnectionPool {
    /// Creates a pool of `size` connections from `host` to `target`. Call
    /// [`ConnectionPool::open_missing_connections`] to open them. Each open connection exchanges
    /// one byte every `interval`.
    ///
    /// # Errors
    /// Fails if the Tokio runtime cannot be created.
    pub fn start(host: &Host, target: SocketAddr, size: usize, interval: Duration) -> Result<ConnectionPool> {
        let states: ConnectionStates = Arc::new(Mutex::new(vec![ConnectionState::Closed; size]));
        let (check_sender, check_receiver) = watch::channel(0);
        let (open_requests, taken) = mpsc::unbounded_channel();
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .map_err(|e| LabError::from_io_error("start the connection pool's runtime", e))?;
        let shared = states.clone();
        let thread = host.spawn_thread("crowd", move || {
            runtime.block_on(run_connection_pool(target, interval, &shared, check_receiver, taken));
            // The tokio runtime is dropped here, which cancels all connection tasks and closes
            // their sockets.
        });
        Ok(ConnectionPool {
            connections: states,
            liveness_check_sender: check_sender,
            connect_request_sender: Some(open_requests),
            thread: Some(thread),
        })
    }

    /// Opens missing and broken connections until all are open.
    ///
    /// # Errors
    /// Times out after `limit`.
    pub fn open_missing_connections(&self, limit: Duration) -> Result<()> {
        let deadline = Instant::now() + limit;
        loop {
            let mut missing = Vec::new();
            let mut opening = 0;
            for (number, state) in self.lock().iter_mut().enumerate() {
                match state {
                    ConnectionState::Closed | ConnectionState::Broken(_) => {
                        *state = ConnectionState::Opening;
                        missing.push(number);
                    }
                    ConnectionState::Opening => opening += 1,
                    ConnectionState::Alive { .. } => {}
                }
            }
            if missing.is_empty() && opening == 0 {
                return Ok(());
            }
            for number in &missing {
                let open_requests =
                    self.connect_request_sender.as_ref().expect("the sender is only taken on drop");
                let _ = open_requests.send(*number);
            }
            if Instant::now() > deadline {
                return Err(LabError::Timeout {
                    what: "all connections of the pool to open".to_owned(),
                    waited: limit,
                    last: format!("{} connections are not open", missing.len() + opening),
                });
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Sends a byte on every connection and waits up to `limit` until each open connection has
    /// responded.
    pub fn check_liveness(&self, limit: Duration) -> LivenessReport {
        let mut check_number = 0;
        self.liveness_check_sender.send_modify(|c| {
            *c += 1;
            check_number = *c;
        });
        let deadline = Instant::now() + limit;
        loop {
            let report = self.liveness_report(check_number);
            if report.unresponsive == 0 || Instant::now() > deadline {
                return report;
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Closes every second connection. [`ConnectionPool::open_missing_connections`] then replaces
    /// the closed connections.
    pub fn close_every_second_connection(&self) {
        for state in self.lock().iter_mut().step_by(2) {
            *state = ConnectionState::Closed;
        }
    }

    /// Closes all connections, so that [`ConnectionPool::open_missing_connections`] replaces them.
    pub fn close_all(&self) {
        self.lock().fill(ConnectionState::Closed);
    }

    /// Closes the connections that did not respond to the latest liveness check, so that
    /// [`ConnectionPool::open_missing_connections`] replaces them.
    pub fn close_unresponsive(&self) {
        let check_number = *self.liveness_check_sender.borrow();
        for state in self.lock().iter_mut() {
            if matches!(state, ConnectionState::Alive { last_passed_check: answered, .. } if *answered < check_number)
            {
                *state = ConnectionState::Closed;
            }
        }
    }

    fn liveness_report(&self, check_number: u64) -> LivenessReport {
        let mut report = LivenessReport::default();
        for state in self.lock().iter() {
            match state {
                ConnectionState::Alive { last_passed_check: answered, .. } if *answered >= check_number => {
                    report.alive += 1
                }
                ConnectionState::Alive { .. } | ConnectionState::Opening => report.unresponsive += 1,
                ConnectionState::Broken(why) => {
                    report.broken += 1;
                    if report.failure_reasons.len() < MAX_FAILURE_REASONS
                        && !report.failure_reasons.contains(why)
                    {
                        report.failure_reasons.push(why.clone());
                    }
                }
                ConnectionState::Closed => {}
            }
        }
        report
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, Vec<ConnectionState>> {
        self.connections.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for ConnectionPool {
    fn drop(&mut self) {
        self.connect_request_sender = None;
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

async fn run_connection_pool(
    target: SocketAddr,
    interval: Duration,
    states: &ConnectionStates,
    check_receiver: watch::Receiver<u64>,
    mut open_requests: mpsc::UnboundedReceiver<usize>,
) {
    let connect_permits = Arc::new(Semaphore::new(MAX_CONCURRENT_CONNECTS));
    let size = states.lock().unwrap_or_else(PoisonError::into_inner).len().max(1);
    let mut id = 0;
    while let Some(number) = open_requests.recv().await {
        id += 1;
        let (states, check_receiver, connect_permits) =
            (states.clone(), check_receiver.clone(), connect_permits.clone());
        // Spread the connections' traffic evenly over the interval.
        let phase = interval.mul_f64(number as f64 / size as f64);
        tokio::spawn(async move {
            let opened = {
                let _permit = connect_permits.acquire().await;
                tokio::time::timeout(CONNECT_TIMEOUT, open_connection(target)).await
            };
            let Ok(Ok(stream)) = opened else {
                set_connection_state(&states, number, ConnectionState::Closed);
                return;
            };
            set_connection_state(&states, number, ConnectionState::Alive { id, last_passed_check: 0 });
            let slot =
                PooledConnectionHandle { connections: states, index_in_pool: number, connection_id: id };
            if let Some(why) =
                ping_until_connection_closes(stream, &slot, check_receiver, interval, phase).await
            {
                slot.update_state(|state| *state = ConnectionState::Broken(why));
            }
        });
    }
}

fn set_connection_state(states: &ConnectionStates, number: usize, state: ConnectionState) {
    states.lock().unwrap_or_else(PoisonError::into_inner)[number] = state;
}

async fn open_connection(target: SocketAddr) -> io::Result<TcpStream> {
    let mut stream = TcpStream::connect(target).await?;
    stream.set_nodelay(true)?;
    // Read the server's greeting, which is its name and a newline.
    while stream.read_u8().await? != b'\n' {}
    Ok(stream)
}

/// A handle to one connection in the pool. It includes the connection's ID, because a replacement
/// connection may later take the same index in the pool.
struct PooledConnectionHandle {
    connections: ConnectionStates,
    index_in_pool: usize,
    connection_id: u64,
}

impl PooledConnectionHandle {
    /// Updates the connection's state unless the connection has been closed or replaced. Returns
    /// whether the state was updated.
    fn update_state(&self, change: impl FnOnce(&mut ConnectionState)) -> bool {
        let mut states = self.connections.lock().unwrap_or_else(PoisonError::into_inner);
        let state = &mut states[self.index_in_pool];
        let is_current = matches!(state, ConnectionState::Alive { id, .. } if *id == self.connection_id);
        if is_current {
            change(state);
        }
        is_current
    }
}

/// Exchanges data until the connection breaks, and returns the error. Returns `None` if the client
/// closed the connection.
async fn ping_until_connection_closes(
    mut stream: TcpStream,
    slot: &PooledConnectionHandle,
    mut check_receiver: watch::Receiver<u64>,
    interval: Duration,
    phase: Duration,
) -> Option<String> {
    let mut wait = phase;
    loop {
        tokio::select! {
            () = tokio::time::sleep(wait) => {}
            _ = check_receiver.changed() => tokio::time::sleep(phase.mul_f64(PROBE_STAGGER_FRACTION_OF_INTERVAL)).await,
        }
        wait = interval;
        let check_number = *check_receiver.borrow_and_update();
        let sent_at = Instant::now();
        if let Err(e) = send_and_await_echo_byte(&mut stream).await {
            return Some(format!("{e}, {} ms after a byte was sent", sent_at.elapsed().as_millis()));
        }
        let is_still_open = slot.update_state(|state| {
            *state = ConnectionState::Alive { id: slot.connection_id, last_passed_check: check_number }
        });
        if !is_still_open {
            return None;
        }
    }
}

async fn send_and_await_echo_byte(stream: &mut TcpStream) -> io::Result<()> {
    stream.write_all(b"?").await?;
    match stream.read_u8().await? {
        b'?' => Ok(()),
        other => Err(io::Error::other(format!("the server echoed the unexpected byte {other}"))),
    }
}
