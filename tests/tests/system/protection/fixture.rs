//! Sites that run both on Komainu and on a plain HAProxy, in front of one backend.

use std::fmt::Write as _;
use std::net::{IpAddr, SocketAddr};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex};
use std::thread;
use std::time::Duration;

use komainu_lab::cluster::document::Service;
use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, ClusterConfigBuilder, wait_for};
use komainu_lab::topology::{SERVICE_SEGMENT, StandardTopology, addr};
use komainu_lab::{Lab, Process, standard};
use komainu_tests::kit::{Backend, Behaviour, Client, Connection, Message, Reply, Request};
use komainu_tests::{TestBed, TestCpuDemand, http_service, vip};

use crate::metrics::enable_metrics;

const BACKEND_PORT: u16 = 9100;
const FIRST_SITE_PORT: u16 = 8100;
/// The host numbers of the addresses that the client host has besides its own.
const CLIENT_HOSTS: std::ops::RangeInclusive<u8> = 231..=235;
/// The backend's only worker needs this time for `/work`.
pub const WORK_TIME: Duration = Duration::from_millis(100);
/// A held request ends after this time, even if a failed test does not release it.
const MAX_HOLD_TIME: Duration = Duration::from_secs(60);

/// One site in both notations. The site with the name `tcp` has that mode.
#[derive(Clone, Copy)]
pub struct Site {
    pub name: &'static str,
    pub keys: &'static str,
    pub usual_lines: &'static str,
}

/// The number of times that the held requests have been released.
type Releases = Arc<(Mutex<u32>, Condvar)>;

pub struct Sites {
    pub backend: Arc<Backend>,
    sites: Vec<Site>,
    releases: Releases,
    _plain_haproxy: Process,
    pub bed: TestBed,
}

/// Returns the IPv4 address with this host number on the service network.
pub fn address(host: u8) -> IpAddr {
    addr::service_segment_addresses(host)[0]
}

fn backend_address(lab: &Lab) -> SocketAddr {
    SocketAddr::new(lab.host("be1").ipv4_address(SERVICE_SEGMENT), BACKEND_PORT)
}

fn service(lab: &Lab, name: &str, port: u16, keys: &str) -> Service {
    let mode: &str = if name == "tcp" { "tcp" } else { "http" };
    Service {
        extra_toml: keys.to_owned(),
        health_toml: "type = \"none\"".to_owned(),
        backends: vec![("app".to_owned(), backend_address(lab))],
        ..standard::standard_service(lab, name, vip(0), port, "tcp", mode, BACKEND_PORT)
    }
}

fn config(lab: &Lab, sites: &[Site]) -> ClusterConfigBuilder {
    let empty = ClusterConfigBuilder::default().with_group(standard::web_group(lab));
    let sites = (FIRST_SITE_PORT..).zip(sites);
    sites.fold(empty, |config, (port, site)| config.with_service(service(lab, site.name, port, site.keys)))
}

fn behaviour(releases: Releases) -> Behaviour {
    let worker = Mutex::new(());
    let has_closed = AtomicBool::new(false);
    Behaviour::http(move |request| {
        if request.path() == "/events" {
            let head = Reply::raw(b"HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\n\r\ndata: 1\n\n");
            return head.then(|connection| connection.read_until_closed().map(drop));
        }
        if request.path() == "/closes-every-second-time" && !has_closed.fetch_not(Ordering::SeqCst) {
            return Reply::close();
        }
        if request.path().starts_with("/hold") {
            let count = releases.0.lock().unwrap();
            let before: u32 = *count;
            drop(releases.1.wait_timeout_while(count, MAX_HOLD_TIME, |count| *count == before));
        } else if request.path().starts_with("/work") {
            let _turn = worker.lock().unwrap();
            thread::sleep(WORK_TIME);
        }
        let delay_ms: u64 = if request.path() == "/picture" { 20 } else { 0 };
        Reply::ok("page").after(Duration::from_millis(delay_ms))
    })
}

fn start_plain_haproxy(lab: &Lab, sites: &[Site]) -> Process {
    let mut text = "global\n  maxconn 2000\n".to_owned();
    for (port, site) in (FIRST_SITE_PORT..).zip(sites) {
        // HAProxy 2.6.12 needs `abortonclose` in the frontend too, which only inherits it.
        let (options, rules): (Vec<&str>, Vec<&str>) =
            site.usual_lines.lines().partition(|line| line.starts_with("option"));
        let _ = write!(
            text,
            "defaults\n  mode http\n  timeout connect 5s\n  timeout client 50s\n  timeout server 50s\n  timeout queue 30s\n{}\n\
             listen {}\n  bind :{port}\n{}\n  server app {}\n",
            options.join("\n"),
            site.name,
            rules.join("\n"),
            backend_address(lab)
        );
    }
    let path = lab.dir().join("plain-haproxy.cfg");
    std::fs::write(&path, text).unwrap();
    let mut command = Command::new("haproxy");
    command.arg("-db").arg("-f").arg(path);
    lab.host("be2").start_process("haproxy", command, &lab.dir().join("plain-haproxy.log")).unwrap()
}

impl Sites {
    pub fn start(sites: &[Site]) -> Sites {
        let mut bed = TestBed::new_stopped(TestCpuDemand::Shared, StandardTopology::default());
        for host in CLIENT_HOSTS {
            bed.client().add_address(SERVICE_SEGMENT, address(host), 24).unwrap();
        }
        enable_metrics(&bed, &["lb1", "lb2"]);
        let releases = Releases::default();
        let backend: Arc<Backend> = bed.serve("be1", BACKEND_PORT, behaviour(releases.clone()));
        let plain_haproxy: Process = start_plain_haproxy(&bed.cluster.lab, sites);
        bed.form_cluster(|lab| config(lab, sites));
        http_service::wait_for_enabled_backends(&bed, &[]);
        http_service::wait_until_owner_proxies_locally(&bed, sites[0].name, vip(0));
        Sites { backend, sites: sites.to_vec(), releases, _plain_haproxy: plain_haproxy, bed }
    }

    pub fn config(&self) -> ClusterConfigBuilder {
        config(&self.bed.cluster.lab, &self.sites)
    }

    pub fn service(&self, name: &str, port: u16, keys: &str) -> Service {
        service(&self.bed.cluster.lab, name, port, keys)
    }

    /// Returns the address of a site on Komainu.
    pub fn address_of(&self, site: Site) -> SocketAddr {
        let (port, _) =
            (FIRST_SITE_PORT..).zip(&self.sites).find(|(_, known)| known.name == site.name).unwrap();
        SocketAddr::new(vip(0), port)
    }

    /// Runs `day` on the plain HAProxy and on Komainu, and returns the visitors that each has served.
    pub fn run_on_both(&self, site: Site, day: impl Fn(SocketAddr) -> usize) -> [usize; 2] {
        let ours: SocketAddr = self.address_of(site);
        let plain = SocketAddr::new(self.bed.host("be2").ipv4_address(SERVICE_SEGMENT), ours.port());
        let served: [usize; 2] = [plain, ours].map(|at| {
            self.backend.take_requests();
            let served: usize = day(at);
            self.release_held_requests();
            served
        });
        println!("{}: HAProxy serves {}, and Komainu {}", site.name, served[0], served[1]);
        served
    }

    /// Asserts that Komainu serves all `honest` visitors, and at least as many as the plain HAProxy.
    pub fn compare(&self, site: Site, honest: usize, day: impl Fn(SocketAddr) -> usize) {
        let [plain, ours] = self.run_on_both(site, day);
        assert!(
            ours >= plain && ours == honest,
            "{}: HAProxy serves {plain}, and Komainu {ours} of {honest}",
            site.name
        );
    }

    pub fn client(&self, at: SocketAddr, host: u8) -> Client {
        Client::new(at).on(self.bed.client()).source(address(host))
    }

    /// Sends a request, and does not wait for the response.
    pub fn open(&self, at: SocketAddr, host: u8, request: &Request) -> Connection {
        self.client(at, host).open_with(request.encode().as_bytes()).unwrap()
    }

    pub fn send(&self, at: SocketAddr, host: u8, request: &Request) -> Message {
        self.open(at, host, request).read_response().unwrap()
    }

    pub fn status(&self, at: SocketAddr, host: u8, request: &Request) -> u16 {
        self.send(at, host, request).status()
    }

    /// Sends a request `count` times, and returns the number of responses with status 200.
    pub fn count_served(&self, at: SocketAddr, host: u8, request: &Request, count: usize) -> usize {
        (0..count).filter(|_| self.status(at, host, request) == 200).count()
    }

    /// Returns how many requests for `path` the backend has received.
    pub fn count_requests(&self, path: &str) -> usize {
        self.backend.requests().iter().filter(|request| request.path().ends_with(path)).count()
    }

    pub fn wait_for_requests(&self, path: &str, count: usize) {
        wait_for(&format!("{count} requests for {path}"), CLUSTER_STATE_WAIT_TIMEOUT, || {
            let received: usize = self.count_requests(path);
            (received >= count).then_some(()).ok_or(received.to_string())
        })
        .unwrap();
    }

    /// Lets the backend respond to the requests for `/hold` that it has now.
    pub fn release_held_requests(&self) {
        *self.releases.0.lock().unwrap() += 1;
        self.releases.1.notify_all();
    }

    /// Runs a command that must succeed, and returns all of its output.
    pub fn run(&self, command: &[&str]) -> String {
        let output = self.bed.cluster.cli_expect_success("wit", command).unwrap();
        output.stdout + &output.stderr
    }
}
