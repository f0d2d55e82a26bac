//! The application on the backends, with its releases and the faults of its check.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::Result;
use komainu_lab::topology::SERVICE_SEGMENT;
use komainu_lab::{Host, Lab};
use komainu_tests::kit::{Backend, Behaviour, Connection, Message, Reply};

use super::configuration::{SMALL_SITES_MACHINE, SMALL_SITES_PORT};
use super::ledger::{Kind, Ledger, Profile, Route};
use super::plan::{BALANCERS, CheckFault, Release, Service, Stickiness};
use crate::message::CHECK_PATH;
use crate::model::Mode;
use crate::network::backend_host;

/// A transfer moves one chunk of this many bytes in each interval.
pub const CHUNK_LEN: usize = 4096;
pub const CHUNK_INTERVAL: Duration = Duration::from_millis(250);
pub const LAST_CHUNK: &str = "0\r\n\r\n";
/// The line with which the server ends a listener's WebSocket.
pub const FAREWELL: &str = "bye";
const LONG_POLL_TIME: Duration = Duration::from_secs(8);
const PUSH_INTERVAL: Duration = Duration::from_secs(1);
const SLOW_START_TIME: Duration = Duration::from_secs(6);
const DOWNLOAD_HEAD: &str = "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n";

/// The server of each service on each machine.
pub struct Servers {
    hosts: Vec<Host>,
    site: Arc<SharedState>,
    running: BTreeMap<(usize, usize), Backend>,
    _small_sites: Backend,
}

struct SharedState {
    ledger: Arc<Ledger>,
    balancers: Vec<IpAddr>,
    /// The machine whose checks fail.
    check_fault: Mutex<Option<(usize, CheckFault)>>,
}

#[derive(Clone)]
struct Application {
    site: Arc<SharedState>,
    service: Service,
    machine: usize,
    release: Release,
    started: Instant,
}

impl Servers {
    pub fn new(lab: &Lab, ledger: &Arc<Ledger>) -> Result<Servers> {
        let hosts: Vec<Host> =
            (0..=SMALL_SITES_MACHINE).map(|index| lab.host(&backend_host(index)).clone()).collect();
        let balancers = (1..=BALANCERS).map(|id| lab.host(&format!("lb{id}")).ipv4_address(SERVICE_SEGMENT));
        let site = SharedState {
            ledger: ledger.clone(),
            balancers: balancers.collect(),
            check_fault: Mutex::default(),
        };
        let small_sites = Backend::start_with_priority(
            &hosts[SMALL_SITES_MACHINE],
            SMALL_SITES_PORT,
            Behaviour::always(Reply::ok("small")),
        )?;
        Ok(Servers { hosts, site: Arc::new(site), running: BTreeMap::new(), _small_sites: small_sites })
    }

    /// Starts a server, after stopping its predecessor.
    pub fn start(&mut self, service: Service, machine: usize, release: Release) -> Result<()> {
        self.stop(service, machine);
        let application =
            Application { site: self.site.clone(), service, machine, release, started: Instant::now() };
        let behaviour = Behaviour::tcp(move |connection| application.serve(connection));
        let backend = Backend::start_with_priority(&self.hosts[machine], service.backend_port(), behaviour)?;
        self.running.insert((service.index, machine), backend);
        Ok(())
    }

    /// Closes the listener and all connections of a server.
    pub fn stop(&mut self, service: Service, machine: usize) {
        self.running.remove(&(service.index, machine));
    }

    pub fn set_check_fault(&self, fault: Option<(usize, CheckFault)>) {
        *self.site.check_fault.lock().unwrap() = fault;
    }

    pub fn machine_with_broken_check(&self) -> Option<usize> {
        self.site.check_fault.lock().unwrap().map(|(machine, _)| machine)
    }
}

pub fn chunk() -> String {
    format!("{CHUNK_LEN:x}\r\n{}\r\n", "x".repeat(CHUNK_LEN))
}

/// Reads a body of such chunks, which a proxy may have split. Returns its length.
pub fn read_chunks(connection: &mut Connection) -> io::Result<usize> {
    let mut length = 0;
    loop {
        let line = connection.next_line()?;
        if line == "0" {
            return connection.next_line().map(|_| length);
        }
        length += if line.starts_with('x') { line.len() } else { 0 };
    }
}

impl Application {
    fn serve(&self, connection: &mut Connection) -> io::Result<()> {
        let peer = connection.socket().peer_addr()?.ip();
        let proxy = self.site.balancers.iter().position(|address| *address == peer);
        let route = Route { machine: self.machine, proxy };
        loop {
            let request = connection.read_request()?;
            if !self.respond(connection, &request, route)? {
                return Ok(());
            }
        }
    }

    /// Returns whether the connection takes another request.
    fn respond(&self, connection: &mut Connection, request: &Message, route: Route) -> io::Result<bool> {
        if request.path() == CHECK_PATH {
            return Reply::status(self.check_status()).send(connection);
        }
        let number = |name| request.header(name).and_then(|value| value.parse::<usize>().ok());
        // Komainu's own visits have neither header.
        let client = number("x-client").map(|id| self.site.ledger.clients[id]);
        let user = number("x-user").unwrap_or_default();
        if let Some(client) = client {
            self.site.ledger.record_arrival(client.id, user, route);
        }
        if self.release == Release::Bad && self.service.mode != Mode::Http {
            return Reply::reset().send(connection);
        }
        let status = self.page_status();
        let Some(client) = client.filter(|_| status == 200) else {
            // The rest of an upload would be taken for the next request.
            let reply = Reply::status(status);
            return if request.method() == "GET" { reply.keep_alive() } else { reply }.send(connection);
        };
        match client.kind {
            Kind::Visitor | Kind::Pool | Kind::IdlePool | Kind::Http2 => {
                self.page(request, user).send(connection)
            }
            Kind::LongPoll => {
                self.wait_unless_leaving(client, LONG_POLL_TIME);
                self.page(request, user).send(connection)
            }
            Kind::Session | Kind::IdleSession => self.answer_queries(connection, client, user, route),
            Kind::Listener => self.push_messages(connection, client),
            Kind::Download => self.send_download(connection, client),
            Kind::Upload => Reply::ok(&read_chunks(connection)?.to_string()).send(connection),
        }
    }

    fn check_fault(&self) -> Option<CheckFault> {
        let (machine, fault) = (*self.site.check_fault.lock().unwrap())?;
        (machine == self.machine).then_some(fault)
    }

    fn is_starting(&self) -> bool {
        self.release == Release::SlowStart && self.started.elapsed() < SLOW_START_TIME
    }

    fn check_status(&self) -> u16 {
        match self.check_fault() {
            _ if self.is_starting() => 502,
            Some(CheckFault::WrongStatus(status)) => status,
            Some(CheckFault::AllRequestsFail) => 500,
            Some(CheckFault::Declines) => 503,
            None => 200,
        }
    }

    fn page_status(&self) -> u16 {
        match self.check_fault() {
            _ if self.is_starting() => 502,
            _ if self.release == Release::Bad => 500,
            Some(CheckFault::AllRequestsFail) => 500,
            _ => 200,
        }
    }

    fn page(&self, request: &Message, user: usize) -> Reply {
        let page = Reply::ok("page").keep_alive();
        let session = format!("SESSION={user}-{}", self.machine);
        let has_session = request.header("cookie") == Some(&session);
        match self.service.stickiness {
            Stickiness::ApplicationCookie if !has_session => page.header(&format!("Set-Cookie: {session}")),
            _ => page,
        }
    }

    /// Returns whether the whole time has passed.
    fn wait_unless_leaving(&self, client: Profile, time: Duration) -> bool {
        let end = Instant::now() + time;
        while Instant::now() < end {
            sleep(CHUNK_INTERVAL);
            if self.site.ledger.must_leave(client.id) {
                return false;
            }
        }
        true
    }

    /// Answers each line with a status.
    fn answer_queries(
        &self,
        connection: &mut Connection,
        client: Profile,
        user: usize,
        route: Route,
    ) -> io::Result<bool> {
        Reply::websocket().send(connection)?;
        loop {
            connection.next_line()?;
            self.site.ledger.record_arrival(client.id, user, route);
            connection.send(&format!("{}\n", self.page_status()))?;
        }
    }

    fn push_messages(&self, connection: &mut Connection, client: Profile) -> io::Result<bool> {
        Reply::websocket().send(connection)?;
        while self.wait_unless_leaving(client, PUSH_INTERVAL) {
            connection.send("news\n")?;
        }
        connection.send(&format!("{FAREWELL}\n")).map(|()| false)
    }

    fn send_download(&self, connection: &mut Connection, client: Profile) -> io::Result<bool> {
        connection.send(DOWNLOAD_HEAD)?;
        while self.wait_unless_leaving(client, CHUNK_INTERVAL) {
            connection.send(&chunk())?;
        }
        connection.send(LAST_CHUNK).map(|()| true)
    }
}
