//! A cluster that health-checks servers on one machine, with one service for each test case.

use std::fs::{self, Permissions};
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use komainu_lab::Host;
use komainu_lab::cluster::document::Service;
use komainu_lab::cluster::{ClusterConfigBuilder, wait_for};
use komainu_lab::process::Process;
use komainu_lab::standard;
use komainu_lab::topology::{SERVICE_SEGMENT, StandardTopology};
use komainu_tests::kit::Behaviour;
use komainu_tests::pki::CertificateAuthority;
use komainu_tests::tunnel_endpoint::TunnelEndpoint;
use komainu_tests::{GROUP_NAME, TestBed, TestCpuDemand, vip};
use tempfile::TempDir;

/// The password of all users on the servers. In the settings of a [`HealthCheckCase`], the word
/// `PASSWORD` expands to the `password` key with this value.
pub(super) const SERVER_USER_PASSWORD: &str = "sécret pass";
/// The longest wait for a server to start or for a check result.
pub(super) const WAIT_TIMEOUT: Duration = Duration::from_secs(180);
/// The interval and timeout of most health checks. The timeout is long, because a check that timed
/// out on a busy machine would leave an error in the server's log. The long interval delays
/// nothing, because the first check runs at once.
const LONG_TIMEOUT_MS: u32 = 40_000;
const SHORT_TIMEOUT_MS: u32 = 4000;

/// A health check and its expected result.
#[derive(Clone)]
pub(super) struct HealthCheckCase {
    port: u16,
    check_settings: String,
    mode: &'static str,
    protocol: &'static str,
    service_settings: String,
    timeout_ms: u32,
    expected_health: &'static str,
    expected_reason: &'static str,
    expects_busy: bool,
}

/// Returns a health check of `port` that must pass. Semicolons separate the lines of `keys`.
pub(super) fn passing_check(port: u16, keys: &str) -> HealthCheckCase {
    let keys = keys.replace("; ", "\n").replace("PASSWORD", &format!("password = '{SERVER_USER_PASSWORD}'"));
    HealthCheckCase {
        port,
        check_settings: keys,
        mode: "nat",
        protocol: "tcp",
        service_settings: String::new(),
        timeout_ms: LONG_TIMEOUT_MS,
        expected_health: "up",
        expected_reason: "",
        expects_busy: false,
    }
}

/// Returns a health check of `port` that must fail with a reason that contains `reason`.
pub(super) fn failing_check(port: u16, keys: &str, reason: &'static str) -> HealthCheckCase {
    HealthCheckCase { expected_health: "down", expected_reason: reason, ..passing_check(port, keys) }
}

/// Returns a health check of `port` that must find the server up but busy.
pub(super) fn busy_check(port: u16, keys: &str, reason: &'static str) -> HealthCheckCase {
    HealthCheckCase { expects_busy: true, expected_reason: reason, ..passing_check(port, keys) }
}

impl HealthCheckCase {
    pub(super) fn in_mode(self, mode: &'static str) -> HealthCheckCase {
        let extra = if mode == "tunnel" { "encapsulation = 'ipip'" } else { "" };
        HealthCheckCase { mode, service_settings: extra.to_owned(), ..self }
    }

    /// Shortens the health check's interval and timeout, for a test case that must wait for a
    /// second check or for a timeout.
    pub(super) fn with_short_timeout(self) -> HealthCheckCase {
        HealthCheckCase { timeout_ms: SHORT_TIMEOUT_MS, ..self }
    }

    pub(super) fn over_udp(self) -> HealthCheckCase {
        HealthCheckCase { protocol: "udp", ..self }
    }

    pub(super) fn with_proxy_protocol(self, mode: &'static str) -> HealthCheckCase {
        HealthCheckCase {
            mode,
            service_settings: format!("[service.{mode}]\nbackend_proxy_protocol = true"),
            ..self
        }
    }
}

pub(super) struct HealthCheckFixture {
    servers: Vec<Process>,
    _tunnel: TunnelEndpoint,
    pub(super) test_bed: TestBed,
    /// The directory with the servers' data and the health check scripts. Unlike the lab's
    /// directory, every user can read it.
    pub(super) directory: TempDir,
}

impl HealthCheckFixture {
    /// Starts the cluster, and writes `server.pem` and `server.key` for the servers.
    pub(super) fn start() -> HealthCheckFixture {
        let mut bed = TestBed::new_stopped(
            TestCpuDemand::Shared,
            StandardTopology { service_segment_backend_count: 1, ..StandardTopology::default() },
        );
        let directory = TempDir::new().unwrap();
        let (certificate, key) = CertificateAuthority::new("checks")
            .issue("db.example", "db.example")
            .write(directory.path(), "server");
        for path in [directory.path(), &certificate, &key] {
            fs::set_permissions(path, Permissions::from_mode(0o755)).unwrap();
        }
        for node in ["lb1", "lb2"] {
            bed.cluster
                .append_node_config(node, &format!("[health]\nscript_dir = {:?}\n", directory.path()))
                .unwrap();
        }
        let tunnel = TunnelEndpoint::open(bed.host("be1"), [vip(0), vip(1)]).unwrap();
        bed.cluster.start_all().unwrap();
        bed.cluster.wait_until_cluster_formed(WAIT_TIMEOUT).unwrap();
        HealthCheckFixture { servers: Vec::new(), _tunnel: tunnel, test_bed: bed, directory }
    }

    pub(super) fn host(&self) -> &Host {
        self.test_bed.host("be1")
    }

    pub(super) fn connect(&self, port: u16) -> TcpStream {
        let attempt = || {
            self.host()
                .run_in_namespace(|| TcpStream::connect(("127.0.0.1", port)))
                .map_err(|e| e.to_string())
        };
        wait_for(&format!("a server on port {port}"), WAIT_TIMEOUT, attempt).unwrap()
    }

    /// Starts a mock server on every IPv4 address of the backend host.
    pub(super) fn serve(&self, port: u16, behaviour: Behaviour) {
        self.test_bed.serve_at(self.host().name(), ([0, 0, 0, 0], port).into(), behaviour);
    }

    /// Starts a server, and waits until it has logged `ready`.
    pub(super) fn start_server(&mut self, name: &str, command: Command, ready: &[&str]) {
        let server = self.host().start_process(name, command, &self.log_path(name)).unwrap();
        self.servers.push(server);
        for text in ready {
            self.wait_for_log(name, text, 1);
        }
    }

    /// Starts the script `NAME.sh` in this directory, like [`HealthCheckFixture::start_server`].
    pub(super) fn start_packaged_server(&mut self, name: &str, ready: &[&str]) {
        let tests = Path::new(env!("CARGO_MANIFEST_DIR"));
        let mut command = Command::new(tests.join("servers/enter.sh"));
        command.arg(self.directory.path()).arg(tests.join(format!("tests/system/protocol_checks/{name}.sh")));
        self.start_server(name, command, ready);
    }

    fn log_path(&self, name: &str) -> PathBuf {
        self.directory.path().join(format!("{name}.log"))
    }

    pub(super) fn read_log(&self, name: &str) -> String {
        String::from_utf8_lossy(&fs::read(self.log_path(name)).unwrap()).into_owned()
    }

    pub(super) fn wait_for_log(&self, name: &str, text: &str, times: usize) {
        let logged = wait_for(&format!("{name} to log {text:?} {times} times"), WAIT_TIMEOUT, || {
            let log = self.read_log(name);
            if log.matches(text).count() >= times { Ok(()) } else { Err(log) }
        });
        logged.unwrap_or_else(|error| panic!("{error}"));
    }

    pub(super) fn document(&self, cases: &[HealthCheckCase]) -> String {
        let mut document =
            ClusterConfigBuilder::default().with_group(standard::web_group(&self.test_bed.cluster.lab));
        for (i, case) in (0..).zip(cases) {
            let keeps_port = ["dsr", "tunnel"].contains(&case.mode);
            // Put the balancers' addresses on the service's deny list. This disables their
            // end-to-end VIP probes, except in the proxy modes. Otherwise a probe from a stalled
            // balancer could complete its TCP handshake and appear in the server's log.
            let [lb1, lb2] =
                ["lb1", "lb2"].map(|node| self.test_bed.host(node).ipv4_address(SERVICE_SEGMENT));
            document = document.with_service(Service {
                name: format!("case{i}"),
                group: GROUP_NAME.to_owned(),
                address: (vip(0), if keeps_port { case.port } else { 20_000 + i }).into(),
                port_range_end: None,
                protocol: case.protocol,
                mode: case.mode,
                extra_toml: format!("deny = ['{lb1}', '{lb2}']\n{}", case.service_settings),
                health_toml: format!(
                    "interval_ms = {0}\ntimeout_ms = {0}\nrise = 1\nfall = 1\n{1}",
                    case.timeout_ms, case.check_settings
                ),
                backends: vec![(
                    "be1".to_owned(),
                    (self.host().ipv4_address(SERVICE_SEGMENT), case.port).into(),
                )],
            });
        }
        document.to_toml()
    }

    /// Applies one service for each case, and waits until all have their expected result.
    pub(super) fn verify_cases(&self, cases: &[HealthCheckCase]) {
        self.test_bed
            .cluster
            .try_apply_config("lb1", &self.document(cases))
            .unwrap()
            .require_success("apply")
            .unwrap();
        self.wait_for_results(cases);
    }

    /// Waits until the service of each test case has its expected health check result. If the wait
    /// times out, the error lists every case with a wrong result.
    pub(super) fn wait_for_results(&self, cases: &[HealthCheckCase]) {
        let owner = self.test_bed.wait_for_owner();
        let verified = wait_for("the expected check results", WAIT_TIMEOUT, || {
            let status = self.test_bed.cluster.status(&owner).map_err(|error| error.to_string())?;
            let mut wrong = String::new();
            for (
                i,
                HealthCheckCase {
                    port,
                    check_settings: keys,
                    mode,
                    expected_health: health,
                    expected_reason: reason,
                    expects_busy,
                    ..
                },
            ) in cases.iter().enumerate()
            {
                let backend = status.backend(&format!("case{i}"), "be1");
                let is_busy = status.has_warning_for_subject("backend_busy", &format!("case{i}/be1"));
                if is_busy != *expects_busy
                    || !backend
                        .is_some_and(|backend| backend.health == *health && backend.reason.contains(reason))
                {
                    wrong += &format!(
                        "\ncase{i}, {mode}, port {port}, {keys:?}: expected {health} {reason:?}, got {backend:?} (busy: {is_busy})"
                    );
                }
            }
            if wrong.is_empty() { Ok(()) } else { Err(wrong) }
        });
        verified.unwrap_or_else(|error| panic!("{error}"));
    }
}
