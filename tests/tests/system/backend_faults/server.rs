//! A backend that fails on demand. It speaks HTTP over TCP, and answers datagrams.

use std::net::{IpAddr, Ipv6Addr};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use komainu_lab::Host;
use komainu_tests::kit::{self, Backend, Message, Reply};

/// The TCP and UDP port of every server.
pub const BACKEND_PORT: u16 = 2600;
/// A UDP port on which the servers receive but never answer.
pub const ONE_WAY_PORT: u16 = 2601;
const LONG_POLL_TIME: Duration = Duration::from_secs(20);

/// How a server treats ordinary requests. Unless it says otherwise, the check on `/healthz` passes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Behaviour {
    #[default]
    Healthy,
    ServerErrors,
    Hangs,
    /// Closes each connection without a response.
    Closes,
    /// Responds after this time.
    Slow(Duration),
    /// Responds to nothing until this time, not even to the check.
    PausedUntil(Instant),
    /// Serves its clients, but fails the check.
    FailsCheck,
}

pub struct FaultyServer {
    host: Host,
    address: IpAddr,
    behaviour: Arc<Mutex<Behaviour>>,
    /// The HTTP server comes first. The list is empty while the server is killed.
    backends: Vec<Backend>,
}

impl FaultyServer {
    pub fn start(host: &Host, segment: &str) -> FaultyServer {
        let address = host.ipv4_address(segment);
        let mut server =
            FaultyServer { host: host.clone(), address, behaviour: Arc::default(), backends: Vec::new() };
        server.restart();
        server
    }

    pub fn behave(&self, behaviour: Behaviour) {
        *self.behaviour.lock().unwrap() = behaviour;
    }

    /// Returns the requests since the last start whose request line contains `text`.
    pub fn requests_with(&self, text: &str) -> Vec<Message> {
        self.backends[0]
            .requests()
            .into_iter()
            .filter(|request| request.first_line().contains(text))
            .collect()
    }

    /// Closes all sockets, as the kernel does when a process is killed.
    pub fn kill(&mut self) {
        self.backends.clear();
    }

    pub fn restart(&mut self) {
        self.kill();
        let name = self.host.name().to_owned();
        let udp_reply = name.clone().into_bytes();
        let behaviour = self.behaviour.clone();
        let http = move |request: &Message| respond(request.path(), &name, *behaviour.lock().unwrap());
        for (address, behaviour) in [
            ((Ipv6Addr::UNSPECIFIED, BACKEND_PORT).into(), kit::Behaviour::http(http)),
            ((self.address, BACKEND_PORT).into(), kit::Behaviour::udp(move |_| Some(udp_reply.clone()))),
            ((self.address, ONE_WAY_PORT).into(), kit::Behaviour::udp(|_| None)),
        ] {
            self.backends.push(self.host.run_in_namespace(|| Backend::start(address, behaviour)).unwrap());
        }
    }
}

/// On every backend, `/fail` fails, `/missing` is not found, `/poll` waits, and `/close` gets no response.
/// After `/keep`, the connection stays open until the next request arrives, as if the server closed an idle
/// connection at that moment. `/not-on-NAME` fails on one backend.
fn respond(path: &str, name: &str, behaviour: Behaviour) -> Reply {
    let behaviour = match (behaviour, path.starts_with("/healthz")) {
        (Behaviour::FailsCheck, true) => Behaviour::ServerErrors,
        (Behaviour::PausedUntil(_), _) | (_, false) => behaviour,
        (_, true) => Behaviour::Healthy,
    };
    let delay = match behaviour {
        Behaviour::Hangs => return Reply::hang(),
        Behaviour::Closes => return Reply::close(),
        Behaviour::Slow(delay) => delay,
        Behaviour::PausedUntil(end) => end.saturating_duration_since(Instant::now()),
        _ => Duration::ZERO,
    };
    let fails = path.starts_with("/fail") || path.starts_with(&format!("/not-on-{name}"));
    let page =
        Reply::status(if behaviour == Behaviour::ServerErrors || fails { 500 } else { 200 }).body(name);
    let reply = match path {
        _ if path.starts_with("/poll") => return page.after(delay + LONG_POLL_TIME),
        _ if path.starts_with("/close") => Reply::close(),
        _ if path.starts_with("/missing") => Reply::status(404).body(name),
        _ if path.starts_with("/keep") => {
            let kept = Reply::raw(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n");
            kept.then(|connection| connection.next_line().map(drop))
        }
        _ => page,
    };
    reply.after(delay)
}
