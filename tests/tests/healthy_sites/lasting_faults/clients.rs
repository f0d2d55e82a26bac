//! The clients of each measure. They run until they are dropped.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::{self, sleep};
use std::time::{Duration, Instant};

use anyhow::Result;
use komainu_lab::traffic::ping::ping;
use komainu_lab::traffic::set_realtime_priority;
use komainu_lab::{Host, Lab};
use komainu_tests::faults::power::abort_connections;
use komainu_tests::kit::{Client, Connection, Message, Request};
use socket2::SockRef;

use super::judge::{Measure, Probe, Target, measures};
use super::network::{PROGRAM_PORT, vip};
use super::site::Site;
use super::timeline::Timeline;
use crate::message::BACKEND_HEADER;
use crate::model::schedule::USERS;
use crate::network::{CLIENT_HOST, SERVICE_PORT, user_addresses};

const PAGE_PATH: &str = "/page";
/// The interval between two pings or new connections, which is also the resolution of the measures.
const PROBE_INTERVAL: Duration = Duration::from_millis(200);
/// A new connection fails if it has no response after this time.
const PATIENCE: Duration = Duration::from_secs(2);
/// A connection of a pool waits for longer than any trial lasts.
const POOL_PATIENCE: Duration = Duration::from_secs(600);
/// The pause before each request or reconnection in a pool.
const POOL_PAUSE: Duration = Duration::from_millis(500);
/// A pool has this many connections to each server.
const POOL_CONNECTIONS_PER_SERVER: usize = 2;
/// A VIP may be silent for this long without an interruption. This is below the lag that it may have.
const MAX_VIP_SILENCE: Duration = Duration::from_secs(1);
/// A client of a service may be without a response for this long.
const MAX_SILENCE: Duration = Duration::from_secs(3);
/// These settings keep TCP from giving up during a fault, and set the keepalive interval to 5 s.
const TCP_SETTINGS: [(&str, &str); 5] = [
    ("ipv4/tcp_syn_retries", "127"),
    ("ipv4/tcp_retries2", "255"),
    ("ipv4/tcp_keepalive_probes", "127"),
    ("ipv4/tcp_keepalive_time", "5"),
    ("ipv4/tcp_keepalive_intvl", "5"),
];

type SharedTimeline = Arc<Mutex<Timeline>>;

pub struct Clients {
    /// A pool has a timeline for each connection, and the other measures have one.
    timelines: BTreeMap<Measure, Vec<SharedTimeline>>,
    host: Host,
    is_stopped: Arc<AtomicBool>,
}

/// The address that clients connect to, and what they expect from it.
#[derive(Clone, Copy)]
struct Destination {
    address: SocketAddr,
    /// Whether the balancer's error page counts as a service, because no backend will be left.
    accepts_error_page: bool,
}

/// A connection of a pool. It has no timeout and ignores error statuses, so only its end replaces it.
struct PoolMember {
    source: IpAddr,
    destination: Destination,
    /// The backend on which the first connection must be, so that every fault hits the pool.
    first_backend: Option<usize>,
    has_keepalive: bool,
    timeline: SharedTimeline,
}

impl Clients {
    pub fn start(lab: &Lab, site: &Site) -> Result<Clients> {
        let host = lab.host(CLIENT_HOST);
        configure_tcp(host)?;
        let mut clients =
            Clients { timelines: BTreeMap::new(), host: host.clone(), is_stopped: Arc::default() };
        for measure in measures(site) {
            clients.start_measure(site, measure);
        }
        Ok(clients)
    }

    /// Returns for each measure since when all of its clients have been served, if they are served now.
    pub fn served_since(&self, now: Instant) -> BTreeMap<Measure, Option<Instant>> {
        let latest_start = |timelines: &[SharedTimeline]| {
            let starts = timelines.iter().map(|timeline| timeline.lock().unwrap().served_since(now));
            starts.collect::<Option<Vec<_>>>()?.into_iter().max()
        };
        self.timelines.iter().map(|(measure, timelines)| (*measure, latest_start(timelines))).collect()
    }

    fn start_measure(&mut self, site: &Site, measure: Measure) {
        match measure.probe {
            // The new connections to the program also show whether a floating IP responds.
            Probe::Vip if site.groups[measure.group].has_floating_ip => {}
            Probe::Vip => {
                let timeline = self.add_timeline(measure, MAX_VIP_SILENCE);
                self.spawn(move |is_stopped| send_pings(vip(measure.group), &timeline, is_stopped));
            }
            Probe::NewConnections(target) => {
                let timeline = self.add_timeline(measure, MAX_SILENCE);
                let vip_measure = Measure { probe: Probe::Vip, ..measure };
                let vip_timeline =
                    (target == Target::Program).then(|| self.add_timeline(vip_measure, MAX_VIP_SILENCE));
                let destination = Destination::new(site, measure.group, target);
                self.spawn(move |is_stopped| {
                    open_new_connections(destination, &timeline, vip_timeline, is_stopped)
                });
            }
            Probe::Pool(target) => {
                let servers = if target == Target::Service { site.active_backends() } else { 1 };
                for (number, source) in
                    user_addresses().take(servers * POOL_CONNECTIONS_PER_SERVER).enumerate()
                {
                    let member = PoolMember {
                        source,
                        destination: Destination::new(site, measure.group, target),
                        first_backend: (target == Target::Service).then_some(number % servers),
                        has_keepalive: site.has_keepalive,
                        timeline: self.add_timeline(measure, MAX_SILENCE),
                    };
                    self.spawn(move |is_stopped| member.run(is_stopped));
                }
            }
        }
    }

    fn spawn(&self, client: impl FnOnce(&AtomicBool) + Send + 'static) {
        let is_stopped = self.is_stopped.clone();
        self.host.spawn_thread("client", move || {
            // A client that waits for the CPU would report an interruption.
            set_realtime_priority();
            client(&is_stopped);
        });
    }

    fn add_timeline(&mut self, measure: Measure, max_silence: Duration) -> SharedTimeline {
        let timeline = Arc::new(Mutex::new(Timeline::new(max_silence)));
        self.timelines.entry(measure).or_default().push(timeline.clone());
        timeline
    }
}

impl Drop for Clients {
    fn drop(&mut self) {
        self.is_stopped.store(true, Ordering::Relaxed);
        // Without this, the waiting connections of a pool end only after their patience.
        let _ = abort_connections(&self.host);
    }
}

impl Destination {
    fn new(site: &Site, group: usize, target: Target) -> Destination {
        let port = if target == Target::Service { SERVICE_PORT } else { PROGRAM_PORT };
        let accepts_error_page = target == Target::Service && site.loses_all_backends();
        Destination { address: SocketAddr::new(vip(group), port), accepts_error_page }
    }

    fn accepts(self, response: &Message) -> bool {
        self.accepts_error_page || response.status() == 200
    }

    fn connect(self, source: IpAddr, patience: Duration) -> Option<Connection> {
        Client::new(self.address).source(source).timeout(patience).connect().ok()
    }

    fn request_on_new_connection(self, source: IpAddr) -> Option<(Connection, Message)> {
        let start = Instant::now();
        let mut connection = self.connect(source, PATIENCE)?;
        connection.socket().set_read_timeout(Some(PATIENCE.checked_sub(start.elapsed())?)).ok()?;
        let response = Request::get(PAGE_PATH).send_on(&mut connection).ok()?;
        Some((connection, response))
    }
}

impl PoolMember {
    fn run(self, is_stopped: &AtomicBool) {
        let mut connection = self.open_first_connection(is_stopped);
        while !is_stopped.load(Ordering::Relaxed) {
            if let Some(connection) = connection {
                self.send_requests(connection, is_stopped);
            }
            record(&self.timeline, false);
            sleep(POOL_PAUSE);
            let is_running = !is_stopped.load(Ordering::Relaxed);
            connection = is_running.then(|| self.destination.connect(self.source, POOL_PATIENCE)).flatten();
        }
    }

    fn open_first_connection(&self, is_stopped: &AtomicBool) -> Option<Connection> {
        while !is_stopped.load(Ordering::Relaxed) {
            let Some((connection, response)) = self.destination.request_on_new_connection(self.source) else {
                sleep(PROBE_INTERVAL);
                continue;
            };
            let backend = response.header(BACKEND_HEADER).and_then(|index| index.parse().ok());
            if self.first_backend.is_none() || self.first_backend == backend {
                return Some(connection);
            }
            drop(connection);
            sleep(if backend.is_some() { Duration::from_millis(10) } else { PROBE_INTERVAL });
        }
        None
    }

    /// Sends requests until the connection ends.
    fn send_requests(&self, mut connection: Connection, is_stopped: &AtomicBool) {
        SockRef::from(connection.socket()).set_keepalive(self.has_keepalive).unwrap();
        connection.socket().set_read_timeout(Some(POOL_PATIENCE)).unwrap();
        while !is_stopped.load(Ordering::Relaxed)
            && let Ok(response) = Request::get(PAGE_PATH).send_on(&mut connection)
        {
            record(&self.timeline, self.destination.accepts(&response));
            sleep(POOL_PAUSE);
        }
    }
}

fn configure_tcp(host: &Host) -> Result<()> {
    for (key, value) in TCP_SETTINGS {
        host.set_sysctl(key, value)?;
    }
    // The exponential backoff would turn a wait of 30 s into one of 51 s. Linux has this limit since 6.15.
    let _ = host.set_sysctl("ipv4/tcp_rto_max_ms", "1000");
    Ok(())
}

fn record(timeline: &Mutex<Timeline>, is_served: bool) {
    timeline.lock().unwrap().record(Instant::now(), is_served);
}

fn send_pings(vip: IpAddr, timeline: &SharedTimeline, is_stopped: &AtomicBool) {
    for number in (0..=u16::MAX).take_while(|_| !is_stopped.load(Ordering::Relaxed)) {
        let start = Instant::now();
        let is_answered = ping(vip, number, 0, PROBE_INTERVAL).is_ok();
        sleep(PROBE_INTERVAL.saturating_sub(start.elapsed()));
        if is_answered {
            record(timeline, true);
        }
    }
}

/// `vip_timeline` records only the responses, so that a late timeout does not count against the VIP.
fn open_new_connections(
    destination: Destination,
    timeline: &SharedTimeline,
    vip_timeline: Option<SharedTimeline>,
    is_stopped: &AtomicBool,
) {
    for source in user_addresses().take(USERS).cycle().take_while(|_| !is_stopped.load(Ordering::Relaxed)) {
        let (timeline, vip_timeline) = (timeline.clone(), vip_timeline.clone());
        // The new thread inherits the network namespace and the priority.
        thread::spawn(move || {
            let result = destination.request_on_new_connection(source);
            let is_served = result.is_some_and(|(_, response)| destination.accepts(&response));
            record(&timeline, is_served);
            if let Some(vip_timeline) = vip_timeline.filter(|_| is_served) {
                record(&vip_timeline, true);
            }
        });
        sleep(PROBE_INTERVAL);
    }
}
