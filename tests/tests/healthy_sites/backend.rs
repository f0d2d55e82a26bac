//! The server on a backend, with the quirks of its process.

use std::collections::{HashMap, HashSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use komainu_lab::Host;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpSocket};
use tokio::sync::Semaphore;
use tokio::time::timeout;

use crate::clock::{Clock, sleep_ms};
use crate::message::{BACKEND_HEADER, Head, ID_HEADER, STATUS_HEADER, Stream, WORK_HEADER};
use crate::model::schedule::UNCOUNTED_ID;
use crate::model::{Quirk, Refusal};

/// A backlog that no site fills.
const LONG_BACKLOG: u32 = 1024;
/// A rate limit admits this many clients at once. This is the default of nftables.
pub const RATE_LIMIT_BURST: u64 = 5;
/// The response to the example key of RFC 6455, which the clients send.
const WEBSOCKET_HEADERS: &str =
    "connection: upgrade\r\nupgrade: websocket\r\nsec-websocket-accept: s3pPLMBiTxaQ9kYGzzhZRbK+xOo=\r\n";

/// The state that the backends of one run share.
#[derive(Default)]
pub struct Application {
    pub banned_address: OnceLock<IpAddr>,
    /// How often each request has run.
    runs: Mutex<HashMap<usize, u32>>,
    /// The requests that have met a [`Quirk::OccasionalClose`].
    closed_requests: Mutex<HashSet<usize>>,
}

impl Application {
    pub fn requests_that_ran_twice(&self) -> usize {
        self.runs.lock().unwrap().values().filter(|runs| **runs > 1).count()
    }

    fn record_run(&self, id: usize) {
        *self.runs.lock().unwrap().entry(id).or_default() += 1;
    }
}

pub struct Backend {
    index: usize,
    quirks: Vec<Quirk>,
    clock: Clock,
    application: Arc<Application>,
    workers: Semaphore,
    /// The time at which the rate limit will have forgotten all admitted requests.
    rate_limit_clear_ms: Mutex<u64>,
}

impl Backend {
    /// Starts the server in the current runtime.
    pub fn start(
        host: &Host,
        port: u16,
        index: usize,
        quirks: &[Quirk],
        clock: &Clock,
        application: &Arc<Application>,
    ) -> io::Result<()> {
        let short_backlog = quirks.iter().find_map(|quirk| match *quirk {
            Quirk::ShortBacklog { scope, backlog, accept_ms } if scope.includes(index) => {
                Some((u32::from(backlog), accept_ms))
            }
            _ => None,
        });
        let (backlog, accept_ms) = short_backlog.unwrap_or((LONG_BACKLOG, 0));
        let workers = quirks.iter().find_map(|quirk| match *quirk {
            Quirk::FullWorkers { workers, .. } => Some(workers),
            _ => None,
        });
        let backend = Arc::new(Backend {
            index,
            quirks: quirks.to_vec(),
            clock: clock.clone(),
            application: application.clone(),
            workers: Semaphore::new(workers.unwrap_or(Semaphore::MAX_PERMITS)),
            rate_limit_clear_ms: Mutex::new(0),
        });
        tokio::spawn(backend.accept_connections(listen(host, port, backlog)?, accept_ms));
        Ok(())
    }

    async fn accept_connections(self: Arc<Self>, listener: TcpListener, accept_ms: u64) {
        loop {
            let (stream, peer) = tokio::select! {
                biased;
                accepted = listener.accept() => accepted.expect("failed to accept a connection"),
                () = self.wait_for_graceful_stop() => return,
            };
            self.wait_while_paused().await;
            let backend = self.clone();
            tokio::spawn(async move {
                stream.set_nodelay(true)?;
                backend.serve(BufReader::new(stream), peer.ip()).await
            });
            sleep_ms(accept_ms).await;
        }
    }

    async fn wait_for_graceful_stop(&self) {
        for quirk in &self.quirks {
            if let Quirk::GracefulStop { at_ms } = *quirk
                && self.index == 0
            {
                return self.clock.sleep_until(at_ms).await;
            }
        }
        std::future::pending().await
    }

    async fn serve(&self, mut stream: Stream, peer: IpAddr) -> io::Result<()> {
        if self.ban_of(peer) == Some(Refusal::Close) {
            return Ok(());
        }
        self.greet(&mut stream).await?;
        let mut is_upgraded = false;
        loop {
            let head = Head::read(&mut stream).await?;
            self.wait_while_paused().await;
            head.skip_body(&mut stream).await?;
            if head.is_health_check() {
                return stream.write_all(self.respond_to_check().await.as_bytes()).await;
            }
            is_upgraded |= head.header::<String>("upgrade").is_some();
            let Some(response) = self.respond(&head, peer).await else { return Ok(()) };
            stream.write_all(response.as_bytes()).await?;
            if !is_upgraded && !self.keeps_alive(&mut stream).await {
                return Ok(());
            }
        }
    }

    async fn greet(&self, stream: &mut Stream) -> io::Result<()> {
        for quirk in &self.quirks {
            if let Quirk::LateGreeting { scope, ms } = *quirk {
                if scope.includes(self.index) && self.clock.now_ms().is_some() {
                    sleep_ms(ms).await;
                }
                stream.write_all(b"220 ready\r\n\r\n").await?;
            }
        }
        Ok(())
    }

    /// Returns the response, or `None` if the server closes the connection instead.
    async fn respond(&self, head: &Head, peer: IpAddr) -> Option<String> {
        let client = head.header("x-forwarded-for").unwrap_or(peer);
        match self.ban_of(client).or_else(|| self.apply_rate_limit()) {
            Some(Refusal::Status(status)) => {
                return Some(format!("HTTP/1.1 {status} Refused\r\ncontent-length: 0\r\n\r\n"));
            }
            Some(_) => return None,
            None => {}
        }
        if head.is_visit() {
            self.run_page(0).await;
            return Some("HTTP/1.1 200 Page\r\ncontent-length: 4\r\n\r\npage".to_owned());
        }
        let id: usize = head.header(ID_HEADER)?;
        if id != UNCOUNTED_ID && self.application.banned_address.get() != Some(&client) {
            let closes = self.closes_without_response(id);
            // A GET without a response has had no effect, so a balancer may repeat it.
            if !closes || head.is_post() {
                self.application.record_run(id);
            }
            if closes {
                return None;
            }
        }
        self.run_page(head.header(WORK_HEADER)?).await;
        let status: u16 = head.header(STATUS_HEADER)?;
        let rest = if status == 101 {
            format!("{WEBSOCKET_HEADERS}\r\n")
        } else {
            "content-length: 4\r\n\r\npage".into()
        };
        Some(format!("HTTP/1.1 {status} Page\r\n{BACKEND_HEADER}: {}\r\n{rest}", self.index))
    }

    async fn respond_to_check(&self) -> String {
        self.run_page(0).await;
        let is_due =
            |quirk: &Quirk| matches!(*quirk, Quirk::NotReady { at_ms } if self.clock.now_ms() >= Some(at_ms));
        let status = if self.index == 0 && self.quirks.iter().any(is_due) { 503 } else { 200 };
        format!("HTTP/1.1 {status} Check\r\nconnection: close\r\ncontent-length: 0\r\n\r\n")
    }

    async fn run_page(&self, work_ms: u64) {
        let _worker = self.workers.acquire().await;
        sleep_ms(self.shortest_page_ms().max(work_ms)).await;
        self.wait_while_paused().await;
    }

    /// Returns whether the server reads another request from the connection.
    async fn keeps_alive(&self, stream: &mut Stream) -> bool {
        for quirk in &self.quirks {
            if let Quirk::KeepAliveTimeout { after_ms, race_ms } = *quirk
                && timeout(Duration::from_millis(after_ms), stream.fill_buf()).await.is_err()
            {
                sleep_ms(race_ms).await;
                return false;
            }
        }
        true
    }

    async fn wait_while_paused(&self) {
        let Some(now) = self.clock.now_ms() else { return };
        for quirk in &self.quirks {
            if let Quirk::Pause { scope, during } = quirk
                && scope.includes(self.index)
                && let Some(pause) = during.iter().find(|pause| pause.contains(&now))
            {
                self.clock.sleep_until(pause.end).await;
            }
        }
    }

    fn shortest_page_ms(&self) -> u64 {
        let page_ms = self.quirks.iter().find_map(|quirk| match *quirk {
            Quirk::ColdStart { scope, until_ms, page_ms } if scope.includes(self.index) => {
                (self.clock.now_ms()? < until_ms).then_some(page_ms)
            }
            Quirk::SlowSpell { scope, ref during, page_ms } if scope.includes(self.index) => {
                during.contains(&self.clock.now_ms()?).then_some(page_ms)
            }
            _ => None,
        });
        page_ms.unwrap_or(0)
    }

    fn closes_without_response(&self, id: usize) -> bool {
        self.quirks
            .iter()
            .any(|quirk| matches!(*quirk, Quirk::OccasionalClose { every } if id.is_multiple_of(every)))
            && self.application.closed_requests.lock().unwrap().insert(id)
    }

    fn ban_of(&self, client: IpAddr) -> Option<Refusal> {
        self.quirks.iter().find_map(|quirk| match *quirk {
            Quirk::Ban { scope, refusal } if scope.includes(self.index) => {
                (self.application.banned_address.get() == Some(&client)).then_some(refusal)
            }
            _ => None,
        })
    }

    /// Counts a request against the server's own rate limit, and returns the refusal if it exceeds it.
    fn apply_rate_limit(&self) -> Option<Refusal> {
        let (cost_ms, refusal) = self.quirks.iter().find_map(|quirk| match *quirk {
            Quirk::RateLimit { per_second, refusal } if !refusal.is_by_firewall() => {
                Some((1000 / per_second, refusal))
            }
            _ => None,
        })?;
        let now = self.clock.now_ms()?;
        let mut clear_ms = self.rate_limit_clear_ms.lock().unwrap();
        let with_request = now.max(*clear_ms) + cost_ms;
        if with_request > now + RATE_LIMIT_BURST * cost_ms {
            return Some(refusal);
        }
        *clear_ms = with_request;
        None
    }
}

fn listen(host: &Host, port: u16, backlog: u32) -> io::Result<TcpListener> {
    let socket = host.run_in_namespace(TcpSocket::new_v4)?;
    socket.bind(SocketAddr::from((Ipv4Addr::UNSPECIFIED, port)))?;
    socket.listen(backlog)
}
