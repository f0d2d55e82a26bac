//! The long-lived connections of one round.
//!
//! Every round opens new connections, so that all of them start on that round's owner.

use std::io;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use komainu_lab::Host;

use super::client::Client;
use super::service::Service;

const EXCHANGE_INTERVAL: Duration = Duration::from_millis(100);
/// The activities of each service's ten connections.
const ACTIVITIES: [(Activity, usize); 3] =
    [(Activity::Requests, 6), (Activity::Pushes, 2), (Activity::Idle, 2)];

/// The activity of a connection during a round.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Activity {
    /// The client sends HTTP requests with keep-alive.
    Requests,
    /// Both the client and the server send data by themselves.
    Pushes,
    /// The client sends one request before the disturbance, and one at the end of the round.
    Idle,
}

/// A connection that has failed in the client's view.
#[derive(Debug)]
pub(super) struct BrokenConnection {
    pub service: Service,
    pub activity: Activity,
    pub client_port: u16,
    pub noticed_at: Instant,
    pub error_kind: io::ErrorKind,
    pub reason: String,
}

/// The open connections to all services. Dropping this value closes them.
pub(super) struct Connections {
    /// Dropping a sender makes its thread run a last exchange.
    finish_senders: Vec<Sender<()>>,
    threads: Vec<JoinHandle<Option<BrokenConnection>>>,
}

/// A connection that has completed its first exchange.
struct Connection {
    service: Service,
    activity: Activity,
    client_port: u16,
    client: Client,
}

impl Connections {
    /// Opens the connections from `host`. A connection breaks if an exchange takes longer than `timeout`.
    pub fn open(host: &Host, timeout: Duration) -> Result<Connections> {
        let mut connections = Connections { finish_senders: Vec::new(), threads: Vec::new() };
        for service in Service::ALL {
            let opened = host.run_in_namespace(|| open_to_service(service, timeout));
            for connection in
                opened.with_context(|| format!("failed to connect to the service {}", service.name()))?
            {
                let (sender, receiver) = channel();
                connections.finish_senders.push(sender);
                connections.threads.push(std::thread::spawn(move || connection.run(&receiver)));
            }
        }
        Ok(connections)
    }

    /// Runs a last exchange on every connection, and returns the connections that have broken.
    pub fn finish(self) -> Vec<BrokenConnection> {
        drop(self.finish_senders);
        self.threads.into_iter().filter_map(|thread| thread.join().unwrap()).collect()
    }
}

fn open_to_service(service: Service, timeout: Duration) -> io::Result<Vec<Connection>> {
    let mut connections = Vec::new();
    for (activity, count) in ACTIVITIES {
        for _ in 0..count {
            let mut client = Client::connect(service.address(), timeout)?;
            if activity == Activity::Pushes {
                client.subscribe_to_pushes()?;
            }
            client.exchange()?;
            connections.push(Connection { service, activity, client_port: client.local_port()?, client });
        }
    }
    Ok(connections)
}

impl Connection {
    fn run(mut self, finish: &Receiver<()>) -> Option<BrokenConnection> {
        let error = self.exchange_until_finished(finish).err()?;
        Some(BrokenConnection {
            service: self.service,
            activity: self.activity,
            client_port: self.client_port,
            noticed_at: Instant::now(),
            error_kind: error.kind(),
            reason: error.to_string(),
        })
    }

    fn exchange_until_finished(&mut self, finish: &Receiver<()>) -> io::Result<()> {
        let pause = if self.activity == Activity::Idle { Duration::MAX } else { EXCHANGE_INTERVAL };
        while finish.recv_timeout(pause) == Err(RecvTimeoutError::Timeout) {
            self.client.exchange()?;
        }
        self.client.exchange()
    }
}
