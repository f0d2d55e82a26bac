//! The clients, which stay connected throughout the life of the site and write their losses into the ledger.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::net::IpAddr;
use std::sync::Arc;
use std::thread::sleep;
use std::time::{Duration, Instant};

use komainu_lab::Host;
use komainu_tests::kit::{Client, Connection, Message};
use rustls::ClientConfig;

use super::channel::{Channel, Http2Connection, PageRequest};
use super::ledger::{Cause, Kind, Ledger, Profile};
use super::plan::Service;
use super::servers::{CHUNK_INTERVAL, CHUNK_LEN, FAREWELL, LAST_CHUNK, chunk, read_chunks};
use crate::model::Mode;
use crate::network::{VIP, user_addresses};

/// A client gives up if nothing arrives for this long. It is longer than a long poll that the proxy has to repeat.
const PATIENCE: Duration = Duration::from_secs(20);
const BUSY_PAUSE: Duration = Duration::from_millis(400);
const IDLE_PAUSE: Duration = Duration::from_secs(25);
const VISIT_PAUSE: Duration = Duration::from_millis(200);
/// Each lasting client is the user with its own number. The visitors are the users from this number on.
const FIRST_VISITOR: usize = 100;
/// This many visitors return again and again.
const RETURNING_VISITORS: usize = 12;
/// If the site has new users, one of this many visits is theirs.
const VISITS_PER_NEW_USER: usize = 3;
/// New users take the remaining addresses in turn.
const NEW_USER_ADDRESSES: usize = 140;

const KINDS: [Kind; 10] = [
    Kind::Visitor,
    Kind::Pool,
    Kind::Pool,
    Kind::IdlePool,
    Kind::LongPoll,
    Kind::Session,
    Kind::IdleSession,
    Kind::Listener,
    Kind::Download,
    Kind::Upload,
];

/// A website also has these clients. After a reload, the idle ones stay with the old proxy process for a while.
const WEBSITE_KINDS: [Kind; 5] =
    [Kind::Http2, Kind::IdlePool, Kind::IdlePool, Kind::IdlePool, Kind::IdlePool];

pub fn profiles(services: &[Service]) -> Vec<Profile> {
    let mut profiles = Vec::new();
    for &service in services {
        let further_kinds = WEBSITE_KINDS.into_iter().filter(|_| service.mode == Mode::Http);
        for kind in KINDS.into_iter().chain(further_kinds) {
            profiles.push(Profile { id: profiles.len(), service, kind });
        }
    }
    profiles
}

pub fn is_returning_visitor(user: usize) -> bool {
    (FIRST_VISITOR..FIRST_VISITOR + RETURNING_VISITORS).contains(&user)
}

pub fn user_address(user: usize) -> IpAddr {
    let first_new_user = FIRST_VISITOR + RETURNING_VISITORS;
    let index =
        user.checked_sub(first_new_user).map_or(user, |new| first_new_user + new % NEW_USER_ADDRESSES);
    user_addresses().nth(index).unwrap()
}

/// Starts every client of the ledger on `host`. They run until the ledger is closed.
pub fn start(host: &Host, ledger: &Arc<Ledger>, tls: &Arc<ClientConfig>, has_new_users: bool) {
    for &profile in &ledger.clients {
        let client = LastingClient {
            profile,
            ledger: ledger.clone(),
            tls: tls.clone(),
            has_new_users,
            user: profile.id,
            visits: 0,
            cookies: BTreeMap::new(),
        };
        host.spawn_thread("client", move || client.run());
    }
}

impl From<io::Error> for Cause {
    fn from(error: io::Error) -> Cause {
        match error.kind() {
            ErrorKind::WouldBlock | ErrorKind::TimedOut => Cause::Timeout,
            _ => Cause::Broken(error.to_string()),
        }
    }
}

fn closed_while_idle() -> Cause {
    Cause::Broken("closed while idle".to_owned())
}

fn expect_status(response: &Message, status: u16) -> Result<(), Cause> {
    if response.status() == status { Ok(()) } else { Err(Cause::Status(response.status())) }
}

struct LastingClient {
    profile: Profile,
    ledger: Arc<Ledger>,
    tls: Arc<ClientConfig>,
    has_new_users: bool,
    user: usize,
    visits: usize,
    /// The cookie of each user.
    cookies: BTreeMap<usize, String>,
}

impl LastingClient {
    fn run(mut self) {
        while !self.ledger.is_closed() {
            self.ledger.record_new_connection(self.profile.id);
            if let Err(cause) = self.use_one_connection() {
                self.ledger.record_loss(self.profile.id, cause);
            }
            self.ledger.record_new_connection(self.profile.id);
            // A website gets enough requests from its pools, and each new connection costs a TLS handshake.
            sleep(if self.profile.service.mode == Mode::Http { BUSY_PAUSE } else { VISIT_PAUSE });
        }
    }

    /// Returns `Ok` if the connection has ended in an orderly way.
    fn use_one_connection(&mut self) -> Result<(), Cause> {
        match self.profile.kind {
            Kind::Visitor => self.visit(),
            Kind::Pool | Kind::LongPoll => self.request_pages(&mut self.client().connect()?, BUSY_PAUSE),
            Kind::IdlePool => self.request_pages(&mut self.client().connect()?, IDLE_PAUSE),
            Kind::Http2 => {
                let host = self.profile.service.host_name();
                let mut connection =
                    Http2Connection::open(self.client().tcp_socket()?, &self.tls, &host, PATIENCE)?;
                self.request_pages(&mut connection, BUSY_PAUSE)
            }
            Kind::Session => self.send_queries(BUSY_PAUSE),
            Kind::IdleSession => self.send_queries(Duration::MAX),
            Kind::Listener => self.listen(),
            Kind::Download => self.download(),
            Kind::Upload => self.upload(),
        }
    }

    fn client(&self) -> Client {
        let service = &self.profile.service;
        let client =
            Client::new((VIP, service.port()).into()).source(user_address(self.user)).timeout(PATIENCE);
        if service.mode == Mode::Http { client.tls(&self.tls, &service.host_name()) } else { client }
    }

    fn request(&self) -> PageRequest {
        let mut headers = vec![("x-client", self.profile.id.to_string()), ("x-user", self.user.to_string())];
        headers.extend(self.cookies.get(&self.user).map(|cookie| ("cookie", cookie.clone())));
        PageRequest { host: self.profile.service.host_name(), path: format!("/?user={}", self.user), headers }
    }

    fn must_leave(&self) -> bool {
        self.ledger.must_leave(self.profile.id)
    }

    fn visit(&mut self) -> Result<(), Cause> {
        self.visits += 1;
        let round = self.visits / VISITS_PER_NEW_USER;
        self.user = match self.has_new_users && self.visits.is_multiple_of(VISITS_PER_NEW_USER) {
            true => FIRST_VISITOR + RETURNING_VISITORS + round,
            false => FIRST_VISITOR + self.visits % RETURNING_VISITORS,
        };
        self.get_page(&mut self.client().connect()?).map(drop)
    }

    /// Returns whether the connection takes another request. Like a pool, it does so after an error status too.
    fn get_page(&mut self, channel: &mut dyn Channel) -> Result<bool, Cause> {
        let page = channel.get(&self.request())?;
        if page.status != 200 {
            self.ledger.record_loss(self.profile.id, Cause::Status(page.status));
        }
        self.cookies.extend(page.cookie.map(|cookie| (self.user, cookie)));
        Ok(!page.is_last)
    }

    fn request_pages(&mut self, channel: &mut dyn Channel, pause: Duration) -> Result<(), Cause> {
        // A website may close an idle connection at any time. The other modes have no reason to.
        let may_be_closed = self.profile.service.mode == Mode::Http;
        let mut is_reused = false;
        loop {
            let arrivals = self.ledger.count_arrivals_of(self.profile.id);
            let result = self.get_page(channel);
            let has_arrived = self.ledger.count_arrivals_of(self.profile.id) > arrivals;
            match result {
                // The request has crossed the close. Browsers send it again on a new connection.
                Err(Cause::Broken(_)) if may_be_closed && is_reused && !has_arrived => return Ok(()),
                Err(cause) => return Err(cause),
                Ok(false) => return Ok(()),
                Ok(true) => is_reused = true,
            }
            if !self.stays_open_for(channel, pause) {
                return if may_be_closed { Ok(()) } else { Err(closed_while_idle()) };
            }
            if self.must_leave() {
                return Ok(());
            }
        }
    }

    /// Waits for `time`, or until the client must leave. Returns whether the connection is still open.
    fn stays_open_for(&self, channel: &mut dyn Channel, time: Duration) -> bool {
        let start = Instant::now();
        while start.elapsed() < time && !self.must_leave() {
            if !channel.stays_open_for(BUSY_PAUSE) {
                return false;
            }
        }
        true
    }

    fn open_websocket(&self) -> Result<Connection, Cause> {
        let request = self.request().to_http1("GET").websocket();
        let mut connection = self.client().connect()?;
        expect_status(&request.send_on(&mut connection)?, 101)?;
        Ok(connection)
    }

    /// The last query shows whether the connection of an idle session has survived.
    fn send_queries(&self, pause: Duration) -> Result<(), Cause> {
        let mut connection = self.open_websocket()?;
        loop {
            if !self.stays_open_for(&mut connection, pause) {
                return Err(closed_while_idle());
            }
            connection.send("query\n")?;
            let status = connection.next_line()?.parse().unwrap_or_default();
            if status != 200 {
                self.ledger.record_loss(self.profile.id, Cause::Status(status));
            }
            if self.must_leave() {
                return Ok(());
            }
        }
    }

    fn listen(&self) -> Result<(), Cause> {
        let mut connection = self.open_websocket()?;
        while connection.next_line()? != FAREWELL {}
        Ok(())
    }

    fn download(&self) -> Result<(), Cause> {
        let mut connection = self.client().open_with(self.request().to_http1("GET").encode().as_bytes())?;
        expect_status(&Message::read_head(&mut connection)?, 200)?;
        match read_chunks(&mut connection)? {
            length if length.is_multiple_of(CHUNK_LEN) => Ok(()),
            length => {
                Err(Cause::Broken(format!("the download has ended within a chunk, after {length} bytes")))
            }
        }
    }

    fn upload(&self) -> Result<(), Cause> {
        let request = self.request().to_http1("POST").header("Transfer-Encoding: chunked");
        let mut connection = self.client().open_with(request.encode().as_bytes())?;
        let mut length = 0;
        while !self.must_leave() {
            if !connection.receives_nothing_for(CHUNK_INTERVAL) {
                return Err(Cause::Status(connection.read_response()?.status()));
            }
            connection.send(&chunk())?;
            length += CHUNK_LEN;
        }
        connection.send(LAST_CHUNK)?;
        let response = connection.read_response()?;
        expect_status(&response, 200)?;
        match response.text() {
            received if received == length.to_string() => Ok(()),
            received => Err(Cause::Broken(format!("the backend has received {received} of {length} bytes"))),
        }
    }
}
