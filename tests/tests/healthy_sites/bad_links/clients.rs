//! The clients. Each one opens connection after connection from the same few ports.

use std::collections::BTreeSet;
use std::fmt;
use std::io::{self, Read, Write};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use anyhow::Result;
use komainu_lab::Lab;
use komainu_lab::topology::addr;
use komainu_tests::kit::{self, Rng};
use socket2::Socket;

use super::servers::Request;
use super::site::Site;

pub const CLIENT_HOST: &str = "far";
/// No connection begins after this time.
pub const RUN_TIME: Duration = Duration::from_secs(12);
const TCP_CLIENTS: u32 = 16;
const UDP_CLIENTS: u32 = 3;
const PORTS_PER_CLIENT: u16 = 3;
const FIRST_PORT: u16 = 20_000;
/// A client gives up after this time without progress. The link alone practically never causes that.
const TIMEOUT: Duration = Duration::from_secs(25);
/// This pause outlasts the 5 s for which a reset flow counts, and the latest copy of a packet.
const IDLE_MS: u32 = 9_000;
/// Clients send data in their SYN without a cookie.
const FAST_OPEN_WITHOUT_COOKIE: &str = "5";
const UDP_RETRY_INTERVAL: Duration = Duration::from_millis(400);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    ServerCloses,
    ClientCloses,
    ClientResets,
    /// The connection is idle until the server sends.
    LateResponse,
    /// The connection is idle until the client sends.
    LateRequest,
    Udp,
}

/// The result of one connection.
pub struct Connection {
    pub id: u32,
    kind: Kind,
    port: u16,
    pub started_at: Instant,
    pub opened_at: Option<Instant>,
    pub error: Option<io::Error>,
    start_time: Duration,
}

impl fmt::Display for Connection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let handshake = self.opened_at.map(|opened| opened - self.started_at);
        let Connection { kind, port, start_time, error, .. } = self;
        write!(f, "{kind:?} from port {port} at {start_time:.2?}, open after {handshake:.2?}: {error:?}")
    }
}

pub fn start(lab: &Lab, site: &Site) -> Result<JoinHandle<Vec<Connection>>> {
    let host = lab.host(CLIENT_HOST);
    host.set_sysctl("ipv4/tcp_fastopen", FAST_OPEN_WITHOUT_COOKIE)?;
    host.set_sysctl("ipv4/tcp_tw_reuse", "1")?;
    let site = *site;
    let run_all = move || {
        let started_at = Instant::now();
        let client = |number: u32| Client {
            site,
            number,
            rng: Rng::new(site.seed << 8 | u64::from(number)),
            started_at,
        };
        let threads: Vec<_> =
            (0..TCP_CLIENTS + UDP_CLIENTS).map(client).map(|client| thread::spawn(|| client.run())).collect();
        threads.into_iter().flat_map(|thread| thread.join().unwrap()).collect()
    };
    Ok(host.spawn_thread("clients", run_all))
}

struct Client {
    site: Site,
    number: u32,
    rng: Rng,
    started_at: Instant,
}

impl Client {
    fn run(mut self) -> Vec<Connection> {
        let mut connections = Vec::new();
        let mut port_index = 0;
        let mut kind = self.draw_kind();
        while self.started_at.elapsed() < RUN_TIME {
            let mut connection = Connection {
                id: self.number << 16 | connections.len() as u32,
                kind,
                port: FIRST_PORT + self.number as u16 * PORTS_PER_CLIENT + port_index,
                started_at: Instant::now(),
                opened_at: None,
                error: None,
                start_time: self.started_at.elapsed(),
            };
            let result = if kind == Kind::Udp {
                self.talk_udp(&mut connection)
            } else {
                self.talk_tcp(&mut connection)
            };
            // The client's own kernel may still hold the previous connection from this port.
            if result.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::AddrNotAvailable) {
                port_index = (port_index + 1) % PORTS_PER_CLIENT;
                thread::sleep(Duration::from_millis(30));
                continue;
            }
            connection.error = result.err();
            connections.push(connection);
            kind = self.draw_kind();
            thread::sleep(Duration::from_millis(self.rng.choose(&[0, 20, 200, 600])));
        }
        connections
    }

    fn draw_kind(&mut self) -> Kind {
        let kinds = [
            Kind::ServerCloses,
            Kind::ClientCloses,
            Kind::ClientResets,
            Kind::LateResponse,
            Kind::LateRequest,
        ];
        let idle_weight = u64::from(self.started_at.elapsed() < RUN_TIME / 2);
        match self.number < TCP_CLIENTS {
            true => kinds[self.rng.weighted_index(&[8, 3, 6, idle_weight, idle_weight])],
            false => Kind::Udp,
        }
    }

    fn kit_client(&self, port: u16) -> kit::Client {
        let source = addr::remote_segment_addresses(addr::CLIENT_HOST_NUMBER)[usize::from(self.site.is_ipv6)];
        kit::Client::new(self.site.service_address()).source(source).source_port(port)
    }

    fn talk_tcp(&mut self, connection: &mut Connection) -> io::Result<()> {
        let client = self.kit_client(connection.port).timeout(TIMEOUT).fast_open(self.site.has_fast_open);
        let mut stream = client.tcp_socket()?;
        let kind = connection.kind;
        let request_count = if kind == Kind::LateRequest { 2 } else { self.rng.choose(&[1, 1, 3]) };
        for number in 0..request_count {
            let is_last = number + 1 == request_count;
            if is_last && kind == Kind::LateRequest {
                thread::sleep(Duration::from_millis(IDLE_MS.into()));
            }
            let request = Request {
                connection: connection.id,
                number,
                delay_ms: if is_last && kind == Kind::LateResponse { IDLE_MS } else { 0 },
                response_len: self.rng.choose(&[100, 100, 6000]),
                server_closes: is_last && kind == Kind::ServerCloses,
            };
            stream.write_all(&request.to_bytes())?;
            connection.opened_at.get_or_insert_with(Instant::now);
            let mut response = vec![0; request.response_len as usize];
            stream.read_exact(&mut response)?;
            if response.iter().any(|byte| *byte != connection.id as u8) {
                return Err(io::Error::other("the response belongs to another connection"));
            }
        }
        match kind {
            Kind::ServerCloses => stream.read(&mut [0]).map(drop),
            Kind::ClientResets => Socket::from(stream).set_linger(Some(Duration::ZERO)),
            _ => Ok(()),
        }
    }

    /// Every datagram must get an answer in the end, and always from the same backend.
    fn talk_udp(&mut self, connection: &mut Connection) -> io::Result<()> {
        let socket = self.kit_client(connection.port).timeout(UDP_RETRY_INTERVAL).udp_socket()?;
        let mut backends = BTreeSet::new();
        for number in 0.. {
            let deadline = Instant::now() + TIMEOUT;
            let mut answer = [!number; 2];
            while answer[0] != number {
                if Instant::now() > deadline {
                    return Err(io::ErrorKind::TimedOut.into());
                }
                socket.send(&[number])?;
                while answer[0] != number && socket.recv(&mut answer).is_ok() {
                    backends.insert(answer[1]);
                }
            }
            connection.opened_at.get_or_insert_with(Instant::now);
            if self.started_at.elapsed() >= RUN_TIME {
                break;
            }
            thread::sleep(Duration::from_millis(200));
        }
        match backends.len() == 1 || self.site.schedules_each_datagram {
            true => Ok(()),
            false => Err(io::Error::other("the session changed its backend")),
        }
    }
}
