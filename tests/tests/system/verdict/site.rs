//! A cluster with one working service of any mode, a configuration that tests edit key by key, and
//! clients that record what they get.

use std::collections::BTreeMap;
use std::io::{self, BufRead, BufReader};
use std::net::UdpSocket;
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use komainu_lab::Host;
use komainu_lab::cluster::CLUSTER_STATE_WAIT_TIMEOUT;
use komainu_lab::topology::StandardTopology;
use komainu_tests::http_service::issue_pem_bundle;
use komainu_tests::kit::{Behaviour, Client, Message, Request, tls};
use komainu_tests::pki::CertificateAuthority;
use komainu_tests::vip_probe::VipProbe;
use komainu_tests::{TestBed, TestCpuDemand, vip};
use serde_json::Value;

const HOST: &str = "shop.example";
/// The interval between the requests of the main client.
const REQUEST_INTERVAL: Duration = Duration::from_millis(100);
/// With `KOMAINU_BACKGROUND_ERRORS=1`, about 2 % of the requests get a server error.
const BACKGROUND_ERROR_INTERVAL: Duration = Duration::from_secs(4);
const REQUEST_TIMEOUT: Duration = Duration::from_millis(1500);
/// This is too short for a second SYN, which could succeed after a rollback.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(900);
/// The port of [`database`].
pub const DATABASE_PORT: u16 = 6379;

/// How clients reach the site.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    Http,
    Https,
    Tcp,
    Nat,
    Udp,
    Dsr,
    Transparent,
    Tunnel,
    FloatingIp,
}

/// A configuration as TOML values by key. A key of the group starts with `group.`, a key of its
/// tracked check with `track.`, a key of both backends with `backend.`, and a key of the second
/// backend with `be2.`. Other keys belong to the service `shop`. `more` is appended as it is.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Config(BTreeMap<String, String>);

impl Config {
    /// Returns a working configuration, which denies the host `watch`.
    pub fn working(kind: Kind) -> Config {
        let group = Config::default().with("group.name = 'web'; group.vips = ['192.0.2.100']");
        let service = group.with(
            "group.snat = ['192.0.2.150']; name = 'shop'; group = 'web'; vip = '192.0.2.100'; port = 80; \
             deny = ['192.0.2.9/32']; health.type = 'http'; health.path = '/healthz'; health.interval_ms = 2000; \
             health.timeout_ms = 2000; health.rise = 1; health.fall = 2; backend.port = 8080; \
             backend.address = '192.0.2.11'; be2.address = '192.0.2.12'",
        );
        let http = service.with("mode = 'http'; http.hosts = ['shop.example']");
        match kind {
            Kind::Http => http,
            Kind::Https => http.with("port = 443; http.tls = true"),
            Kind::Tcp => service.with("mode = 'tcp'"),
            Kind::Nat => service.with("mode = 'nat'"),
            Kind::Udp => service.with("mode = 'nat'; protocol = 'udp'; port = 53; backend.port = 7; health.port = 8080"),
            Kind::Dsr => service.with("mode = 'dsr'; backend.port = 80"),
            Kind::Tunnel => service.with("mode = 'tunnel'; encapsulation = 'ipip'; backend.port = 80"),
            Kind::Transparent => service.with(
                "mode = 'nat-transparent'; group.inside_vips = ['10.20.0.100']; backend.address = '10.20.0.11'; \
                 be2.address = '10.20.0.12'",
            ),
            Kind::FloatingIp => group.with(
                "group.local_ports = ['udp/53', 'tcp/53']; track.type = 'dns'; track.port = 53; track.timeout_ms = 1000",
            ),
        }
    }

    /// Returns a copy with `edits` applied. They have the form `key = value; key = value`, and the
    /// value `-` removes a key.
    pub fn with(&self, edits: &str) -> Config {
        let mut edited = self.clone();
        for (key, value) in edits.split("; ").map(|edit| edit.split_once(" = ").unwrap()) {
            match value {
                "-" => edited.0.retain(|known, _| known != key && !known.starts_with(&format!("{key}."))),
                value => _ = edited.0.insert(key.to_owned(), value.to_owned()),
            }
        }
        edited
    }

    pub fn to_toml(&self) -> String {
        const PREFIXES: [&str; 5] = ["group.", "track.", "backend.", "be2.", "more"];
        let table = |prefix: &str| -> BTreeMap<&str, &String> {
            let is_own =
                |key: &str| !prefix.is_empty() || !PREFIXES.iter().any(|other| key.starts_with(other));
            let own = self.0.iter().filter(|(key, _)| is_own(key));
            own.filter_map(|(key, value)| Some((key.strip_prefix(prefix)?, value))).collect()
        };
        let (be1, be2) = ("'be1'".to_owned(), "'be2'".to_owned());
        let (mut first, mut second) = (BTreeMap::from([("name", &be1)]), table("backend."));
        first.extend(table("backend."));
        second.extend([("name", &be2)].into_iter().chain(table("be2.")));
        let mut tables = vec![("group", table("group.")), ("group.track", table("track."))];
        if self.0.contains_key("name") {
            tables.extend([("service", table("")), ("service.backend", first), ("service.backend", second)]);
        }
        let mut text = String::new();
        for (header, keys) in tables.into_iter().filter(|(_, keys)| !keys.is_empty()) {
            text += &format!("[[{header}]]\n");
            text.extend(keys.into_iter().map(|(key, value)| format!("{key} = {value}\n")));
        }
        text + self.0.get("more").map_or("", String::as_str)
    }
}

/// The start of each request, and whether it was served.
type RequestLog = Mutex<Vec<(Instant, bool)>>;

pub struct Site {
    pub bed: TestBed,
    pub authority: Arc<CertificateAuthority>,
    /// The clients stop when this log is dropped.
    log: Arc<RequestLog>,
}

/// A running `komainu apply --verify`.
pub struct Verification {
    pub process: Child,
    /// When the command reported that the change is active.
    pub applied_at: Instant,
    /// The warnings of the review.
    pub warnings: String,
    /// Kept open, because the command prints its progress.
    _stderr: BufReader<std::process::ChildStderr>,
}

impl Verification {
    /// Waits for the command, and returns its exit status and the verdict that it prints.
    pub fn finish(self) -> (i32, Value) {
        let output = self.process.wait_with_output().unwrap();
        let mut printed: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
        (output.status.code().unwrap(), printed["verdict"].take())
    }
}

impl Site {
    /// Starts a cluster without a configuration.
    pub fn start(has_witness: bool) -> Site {
        let topology = StandardTopology {
            service_segment_backend_count: 2,
            inside_segment_backend_count: 2,
            has_witness,
            ..StandardTopology::default()
        };
        let mut bed = TestBed::new_stopped(TestCpuDemand::Shared, topology);
        bed.start_nodes();
        Site::on(bed)
    }

    /// Adds a certificate and the programs that the configurations need to a running cluster.
    pub fn on(bed: TestBed) -> Site {
        let authority = Arc::new(CertificateAuthority::new("Example CA"));
        let file = bed.cluster.lab.dir().join("shop.pem");
        std::fs::write(&file, issue_pem_bundle(&authority, HOST, HOST)).unwrap();
        bed.cluster
            .cli_expect_success("lb1", &["certificate", "add", "shop", file.to_str().unwrap()])
            .unwrap();
        ["lb1", "lb2"].iter().for_each(|node| start_name_server(bed.host(node)));
        bed.serve("be1", DATABASE_PORT, database("master"));
        bed.serve("be2", DATABASE_PORT, database("slave"));
        Site { bed, authority, log: Arc::default() }
    }

    /// Applies the working configuration of `kind`, and replaces the clients by those of `kind`.
    /// Beside the main client, there are ordinary 404s and a denied client at random times.
    pub fn switch_to(&mut self, kind: Kind) {
        self.log = Arc::default();
        let steady = || REQUEST_INTERVAL;
        let random = || {
            Duration::from_millis(
                u64::from(std::hash::BuildHasher::hash_one(&std::hash::RandomState::new(), 0) as u8) * 5,
            )
        };
        self.start_client("client", kind, (HOST, "/after/5"), steady, true);
        if kind != Kind::FloatingIp {
            self.start_client("watch", kind, (HOST, "/"), random, false);
        }
        if matches!(kind, Kind::Http | Kind::Https) {
            self.start_client("client", kind, (HOST, "/missing"), random, false);
            if std::env::var("KOMAINU_BACKGROUND_ERRORS").is_ok_and(|value| !value.is_empty()) {
                self.start_client("client", kind, (HOST, "/error"), || BACKGROUND_ERROR_INTERVAL, false);
            }
            self.start_client("client", kind, ("unknown.example", "/"), random, false);
        }
        self.apply(&Config::working(kind));
        // The balancers must have seen steady traffic.
        self.vip_probe(80).wait_until_served();
    }

    /// Starts an HTTP client that requests another host name once a second.
    pub fn start_visitor_of(&self, host: &'static str) {
        self.start_client("client", Kind::Http, (host, "/"), || Duration::from_secs(1), false);
    }

    fn start_client(
        &self,
        host: &str,
        kind: Kind,
        target: (&'static str, &'static str),
        pause: fn() -> Duration,
        is_logged: bool,
    ) {
        let (log, authority) = (Arc::downgrade(&self.log), self.authority.clone());
        // A thread inherits the network namespace of its parent.
        self.bed.host(host).run_in_namespace(|| {
            std::thread::spawn(move || {
                while log.strong_count() > 0 {
                    let (log, authority, started) = (log.clone(), authority.clone(), Instant::now());
                    std::thread::spawn(move || {
                        let is_served = request(kind, target, &authority).unwrap_or(false);
                        if let Some(log) = log.upgrade().filter(|_| is_logged) {
                            log.lock().unwrap().push((started, is_served));
                        }
                    });
                    std::thread::sleep(pause());
                }
            })
        });
    }

    /// Returns a probe for `count` new requests in a row that the running client was served.
    pub fn vip_probe(&self, count: usize) -> VipProbe<'_> {
        let since = Instant::now();
        let probe = VipProbe::new("the site", move || {
            let log = self.log.lock().unwrap();
            let new = log.iter().rev().filter(|(at, _)| *at > since);
            let served = new.take_while(|(_, is_served)| *is_served).count();
            if served >= count { Ok(()) } else { Err(format!("{served} requests in a row")) }
        });
        probe.within(2 * CLUSTER_STATE_WAIT_TIMEOUT)
    }

    /// Returns how many requests of a period failed, and how many there were.
    pub fn failures(&self, period: std::ops::Range<Instant>) -> (usize, usize) {
        std::thread::sleep(
            (period.end + REQUEST_TIMEOUT + REQUEST_INTERVAL).saturating_duration_since(Instant::now()),
        );
        let log = self.log.lock().unwrap();
        let within = log.iter().filter(|(at, _)| period.contains(at));
        (within.clone().filter(|(_, is_served)| !is_served).count(), within.count())
    }

    pub fn apply(&self, config: &Config) {
        self.bed
            .cluster
            .try_apply_config("lb1", &config.to_toml())
            .unwrap()
            .require_success("apply")
            .unwrap();
    }

    /// Writes a configuration to a file, and returns its path.
    pub fn write(&self, config: &Config) -> String {
        let file = self.bed.cluster.lab.dir().join("change.toml");
        std::fs::write(&file, config.to_toml()).unwrap();
        file.display().to_string()
    }

    /// Runs a command with `--verify` on `node` until the change is active.
    ///
    /// # Errors
    /// Returns the messages of a command that applied nothing.
    pub fn verify(&self, node: &str, args: &[&str]) -> Result<Verification, String> {
        let socket = format!("unix:{}", self.bed.cluster.admin_socket_path(node).display());
        let mut command = Command::new(self.bed.cluster.binary());
        command.args(args).args(["--verify", "--json", "--node", &socket]);
        let mut process =
            command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        let (mut stderr, mut warnings) = (BufReader::new(process.stderr.take().unwrap()), String::new());
        while stderr.read_line(&mut warnings).unwrap() > 0 {
            if warnings.contains("the cluster verifies it") {
                return Ok(Verification { process, applied_at: Instant::now(), warnings, _stderr: stderr });
            }
        }
        process.wait().unwrap();
        Err(warnings)
    }
}

/// Sends one request or query to the VIP, and returns whether it was served.
fn request(kind: Kind, (host, path): (&str, &str), authority: &CertificateAuthority) -> io::Result<bool> {
    let client =
        |port| Client::new((vip(0), port).into()).timeout(REQUEST_TIMEOUT).connect_timeout(CONNECT_TIMEOUT);
    let client = match kind {
        Kind::Udp | Kind::FloatingIp => return Ok(!client(53).query(&[0; 17])?.is_empty()),
        Kind::Https => client(443).tls(&tls::trusting(&authority.certificate_pem()), HOST),
        _ => client(80),
    };
    let request = Request::get(path).host(host).header("Connection: close");
    let mut connection = client.open_with(request.encode().as_bytes())?;
    let status = Message::read_head(&mut connection)?.status();
    let _ = connection.read_until_closed();
    Ok(status == 200)
}

/// Starts a program on a balancer that responds to every DNS query to 127.0.0.1 and to the VIP.
fn start_name_server(host: &Host) {
    host.set_sysctl("ipv4/ip_nonlocal_bind", "1").unwrap();
    for address in [[127, 0, 0, 1].into(), vip(0)] {
        let socket = host.run_in_namespace(|| UdpSocket::bind((address, 53))).unwrap();
        std::thread::spawn(move || {
            let mut message = [0; 512];
            while let Ok((len, client)) = socket.recv_from(&mut message) {
                // This flag turns the query into a response.
                message[2] |= 0x80;
                let _ = socket.send_to(&message[..len], client);
            }
        });
    }
}

/// Returns a program that responds to the `redis` check, with the password `right` and `role`.
fn database(role: &'static str) -> Behaviour {
    Behaviour::tcp(move |connection| {
        loop {
            match connection.next_line()?.as_str() {
                "right" | "QUIT" => connection.send("+OK\r\n")?,
                "wrong" => connection.send("-WRONGPASS invalid password\r\n")?,
                "PING" => connection.send("+PONG\r\n")?,
                "replication" => {
                    connection.send(&format!("${}\r\nrole:{role}\r\n", "role:".len() + role.len()))?
                }
                _ => {}
            }
        }
    })
}

/// Returns the TOML of a service `db` with a primary and a replica.
pub fn database_service(password: &str) -> String {
    format!(
        "[[service]]\nname = 'db'\ngroup = 'web'\nvip = '192.0.2.100'\nport = {DATABASE_PORT}\nmode = 'nat'\n\
         health = {{ type = 'redis', role = 'primary', password = '{password}', timeout_ms = 1000 }}\n\
         backend = [{{ name = 'be1', address = '192.0.2.11', port = {DATABASE_PORT} }}, \
         {{ name = 'be2', address = '192.0.2.12', port = {DATABASE_PORT} }}]\n"
    )
}
