//! A stream of new connections, which measures how long a service does not serve new clients.

use std::net::SocketAddr;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::time::{Duration, Instant};

use komainu_lab::Host;

use super::client::Client;

/// An attempt ends before TCP retransmits its SYN, because later attempts find the end of a gap sooner.
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(900);

/// A client that opens connections at a fixed rate, and sends one request on each. It stops when dropped.
pub(super) struct NewConnections {
    _stop_sender: Sender<()>,
    /// The times at which attempts have received their responses.
    successes: Receiver<Instant>,
}

impl NewConnections {
    pub fn start(host: &Host, address: SocketAddr, interval: Duration) -> NewConnections {
        let (stop_sender, stop_receiver) = channel();
        let (success_sender, successes) = channel();
        host.spawn_thread("connect", move || {
            start_attempts(address, interval, &stop_receiver, &success_sender)
        });
        NewConnections { _stop_sender: stop_sender, successes }
    }

    /// Waits for one more success, and returns the longest time without a success since `start`. Returns
    /// `None` if the service serves no new connection within `timeout`.
    pub fn longest_gap_since(self, start: Instant, timeout: Duration) -> Option<Duration> {
        let mut times: Vec<Instant> = self.successes.try_iter().filter(|at| *at > start).collect();
        times.push(start);
        times.push(self.successes.recv_timeout(timeout).ok()?);
        times.sort();
        times.windows(2).map(|pair| pair[1] - pair[0]).max()
    }
}

fn start_attempts(address: SocketAddr, interval: Duration, stop: &Receiver<()>, successes: &Sender<Instant>) {
    while stop.recv_timeout(interval) == Err(RecvTimeoutError::Timeout) {
        let successes = successes.clone();
        // The new thread inherits the network namespace.
        std::thread::spawn(move || attempt(address, &successes));
    }
}

fn attempt(address: SocketAddr, successes: &Sender<Instant>) {
    let result = Client::connect(address, ATTEMPT_TIMEOUT).and_then(|mut client| client.exchange());
    if result.is_ok() {
        // Sending fails only if the round has ended.
        let _ = successes.send(Instant::now());
    }
}
