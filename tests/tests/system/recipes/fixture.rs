//! Provides a cluster with three server machines, and reads the code blocks of the manual's recipes
//! page.

use std::fmt::Display;
use std::fs;
use std::io;
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use komainu_lab::Host;
use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, wait_for};
use komainu_lab::process::Process;
use komainu_lab::topology::{SERVICE_SEGMENT, StandardTopology};
use komainu_tests::faults::cut_power;
use komainu_tests::kit::Client;
use komainu_tests::{GROUP_NAME, TestBed, TestCpuDemand, vip};

use crate::flow_sync::metric_value;
use crate::metrics::enable_metrics;

/// The server machines, which have the backend addresses of the recipes.
pub(super) const BACKEND_HOST_NAMES: [&str; 3] = ["srv1", "srv2", "srv3"];
/// How long a database may take to start, to copy its data or to elect a primary.
pub(super) const SERVER_START_TIMEOUT: Duration = Duration::from_secs(180);
const BALANCER_NAMES: [&str; 2] = ["lb1", "lb2"];
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) fn repository_path(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(path)
}

/// Returns the code blocks of the section whose heading starts with `heading`, in page order.
pub(super) fn code_blocks(heading: &str) -> Vec<String> {
    code_blocks_in("docs/recipes.md", heading)
}

/// Like [`code_blocks`], for the page at `path`.
pub(super) fn code_blocks_in(path: &str, heading: &str) -> Vec<String> {
    let page = fs::read_to_string(repository_path(path)).unwrap();
    let section = page.trim_start_matches("# ").split("\n## ").find(|section| section.starts_with(heading));
    let section = section.unwrap_or_else(|| panic!("{path} has no section {heading:?}"));
    let blocks = section.split("```").skip(1).step_by(2);
    blocks.map(|block| block.split_once('\n').unwrap().1.to_owned()).collect()
}

/// Repeats `attempt` until it succeeds, for at most `limit`.
pub(super) fn retry_until_success<T, E: Display>(
    what: &str,
    limit: Duration,
    mut attempt: impl FnMut() -> Result<T, E>,
) -> T {
    let found = wait_for(what, limit, || {
        attempt().map_err(|error| {
            std::thread::sleep(Duration::from_millis(50));
            error.to_string()
        })
    });
    found.unwrap_or_else(|error| panic!("{error}"))
}

/// Returns an error with `actual` unless it equals `expected`.
pub(super) fn require_equal<T: PartialEq<U> + std::fmt::Debug, U>(actual: T, expected: U) -> io::Result<()> {
    if actual == expected { Ok(()) } else { Err(io::Error::other(format!("got {actual:?}"))) }
}

pub(super) fn vip_with_port(port: u16) -> SocketAddr {
    (vip(0), port).into()
}

pub(super) fn client_on(from: &Host, to: SocketAddr) -> Client {
    Client::new(to).on(from).connect_timeout(CONNECT_TIMEOUT)
}

/// Waits on an idle connection, without sending anything, and returns the time at which it was
/// closed.
pub(super) fn wait_until_closed(stream: &TcpStream) -> Instant {
    stream.set_read_timeout(Some(CLUSTER_STATE_WAIT_TIMEOUT)).unwrap();
    let mut reader = stream;
    if let Err(error) = io::copy(&mut reader, &mut io::sink()) {
        assert_eq!(error.kind(), io::ErrorKind::ConnectionReset, "the idle connection was not closed");
    }
    Instant::now()
}

/// The time window within which a backend was marked down. The test polls `status`, so it knows
/// only the earliest and the latest possible time.
pub(super) struct FailureDetectionWindow {
    pub(super) earliest: Instant,
    pub(super) latest: Instant,
}

impl FailureDetectionWindow {
    /// Prints the delay from the backend being marked down until `event`, and asserts that it is
    /// within `limit`.
    pub(super) fn assert_event_delay_within(&self, what: &str, event: Instant, limit: Duration) {
        let (least, most) = (event.duration_since(self.latest), event.duration_since(self.earliest));
        println!("{what}: {least:.0?} to {most:.0?} after the backend was marked down");
        assert!(least <= limit, "{what}: took {least:?}, expected at most {limit:?}");
    }
}

/// Two balancers, a witness, a client and the machines in [`BACKEND_HOST_NAMES`].
pub(super) struct RecipeTestFixture {
    pub(super) test_bed: TestBed,
}

impl RecipeTestFixture {
    /// Creates the machines, but starts neither nodes nor servers.
    pub(super) fn new() -> RecipeTestFixture {
        let mut topology = StandardTopology::default().topology();
        // Rename the backend hosts, so that the lab does not start its own test servers on them.
        for (number, name) in (1..).zip(BACKEND_HOST_NAMES) {
            let host = topology.host_mut(&format!("be{number}"));
            host.name = name.to_owned();
            host.loopback_addresses.clear();
        }
        let lab = RecipeTestFixture { test_bed: TestBed::new_stopped(TestCpuDemand::Shared, topology) };
        enable_metrics(&lab.test_bed, &BALANCER_NAMES);
        fs::create_dir(lab.data_dir()).unwrap();
        lab
    }

    /// Returns the directory that all servers share.
    pub(super) fn data_dir(&self) -> PathBuf {
        self.test_bed.cluster.lab.dir().join("servers")
    }

    pub(super) fn host_ipv4_address(&self, host: &str) -> IpAddr {
        self.test_bed.host(host).ipv4_address(SERVICE_SEGMENT)
    }

    /// Connects the client to a port of the VIP.
    pub(super) fn connect(&self, port: u16) -> io::Result<TcpStream> {
        client_on(self.test_bed.client(), vip_with_port(port)).tcp_socket()
    }

    /// Connects the client directly to a server, bypassing the balancers.
    pub(super) fn connect_directly(&self, host: &str, port: u16) -> io::Result<TcpStream> {
        client_on(self.test_bed.client(), (self.host_ipv4_address(host), port).into()).tcp_socket()
    }

    /// Starts the nodes and applies a configuration from the recipes page. The configuration
    /// combines the page's VIP group with the services of the section `heading`.
    pub(super) fn apply_recipe(&mut self, heading: &str) {
        self.apply_services(&code_blocks(heading)[0]);
    }

    /// Starts the nodes, and applies the page's VIP group with `services`.
    pub(super) fn apply_services(&mut self, services: &str) {
        let cluster = &mut self.test_bed.cluster;
        cluster.start_all().unwrap();
        cluster.wait_until_cluster_formed(CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
        let configuration = format!("{}\n{services}", code_blocks("Recipes")[0]);
        let output =
            cluster.try_apply_config("lb1", &configuration).unwrap().require_success("apply").unwrap();
        print!("{}{}", output.stdout, output.stderr);
        self.owner();
    }

    pub(super) fn start_process(&self, host: &str, command: Command) -> Process {
        self.test_bed.host(host).start_process(host, command, &self.log_path(host)).unwrap()
    }

    /// Starts a script from `tests/servers`. Dropping the result kills all of the server's
    /// processes.
    pub(super) fn start_script(&self, host: &str, script: &str, arguments: &[&str]) -> Process {
        let mut command = Command::new(repository_path("tests/servers/enter.sh"));
        command.arg(self.data_dir()).arg(repository_path("tests/servers").join(script));
        command.args([host, &self.host_ipv4_address(host).to_string()]).args(arguments);
        self.start_process(host, command)
    }

    fn log_path(&self, host: &str) -> PathBuf {
        self.data_dir().join(format!("{host}.log"))
    }

    pub(super) fn server_log(&self, host: &str) -> String {
        String::from_utf8_lossy(&fs::read(self.log_path(host)).unwrap_or_default()).into_owned()
    }

    pub(super) fn owner(&self) -> String {
        self.test_bed.cluster.wait_for_owner(GROUP_NAME, CLUSTER_STATE_WAIT_TIMEOUT).unwrap()
    }

    pub(super) fn wait_for_backend_health(&self, service: &str, backend: &str, health: &str) {
        self.test_bed
            .cluster
            .wait_for_backend_health(service, backend, health, SERVER_START_TIMEOUT)
            .unwrap();
    }

    /// Waits until the health checks of both balancers find a backend healthy. `status` shows only
    /// the owner's result, but the standby's result takes effect after a failover.
    pub(super) fn wait_until_backend_healthy_everywhere(&self, service: &str, backend: &str) {
        let series = format!("komainu_check_up{{service=\"{service}\",backend=\"{backend}\"}}");
        for node in BALANCER_NAMES {
            retry_until_success(
                &format!("{node} to find {service}/{backend} healthy"),
                CLUSTER_STATE_WAIT_TIMEOUT,
                || require_equal(metric_value(&self.test_bed, node, &series), 1_u64),
            );
        }
    }

    /// Waits until `komainu status` reports no problem.
    pub(super) fn wait_until_healthy(&self) {
        retry_until_success("a healthy cluster", CLUSTER_STATE_WAIT_TIMEOUT, || {
            let status = self.test_bed.cluster.status("lb1").map_err(|error| error.to_string())?;
            let healthy = status.health.state == "healthy" && status.warnings.is_empty();
            if healthy { Ok(()) } else { Err(format!("{:?} {:?}", status.health, status.warnings)) }
        });
    }

    /// Causes a fault, and waits until the owner reports the backend as down.
    pub(super) fn cause_backend_failure(
        &self,
        service: &str,
        backend: &str,
        fault: impl FnOnce(),
    ) -> FailureDetectionWindow {
        let owner = self.owner();
        let mut earliest = Instant::now();
        fault();
        wait_for(&format!("{service}/{backend} to be down"), CLUSTER_STATE_WAIT_TIMEOUT, || {
            let polled = Instant::now();
            let status = self.test_bed.cluster.status(&owner).map_err(|error| error.to_string())?;
            if status.backend(service, backend).unwrap().health == "down" {
                return Ok(FailureDetectionWindow { earliest, latest: Instant::now() });
            }
            earliest = polled;
            Err("the backend is still up".to_owned())
        })
        .unwrap()
    }

    /// Makes a server drop the balancers' health checks. Clients come from the SNAT address, so
    /// they still reach the server.
    pub(super) fn block_health_checks(&self, host: &str) {
        self.filter_health_checks(host, "drop");
    }

    /// Makes a server refuse the health checks, as if the program that answers them had crashed.
    pub(super) fn refuse_health_checks(&self, host: &str) {
        self.filter_health_checks(host, "reject with tcp reset");
    }

    fn filter_health_checks(&self, host: &str, action: &str) {
        let balancers = format!("{}, {}", self.host_ipv4_address("lb1"), self.host_ipv4_address("lb2"));
        let chain = format!(
            "type filter hook input priority 0; ip saddr {{ {balancers} }} ip protocol tcp {action};"
        );
        self.run_nft(host, &format!("table ip checks {{ chain input {{ {chain} }}; }}"));
    }

    pub(super) fn unblock_health_checks(&self, host: &str) {
        self.run_nft(host, "delete table ip checks");
    }

    fn run_nft(&self, host: &str, rules: &str) {
        let output =
            self.test_bed.host(host).run_in_namespace(|| Command::new("nft").arg(rules).output()).unwrap();
        assert!(output.status.success(), "nft {rules}: {}", String::from_utf8_lossy(&output.stderr));
    }

    /// Waits until the owner's connections are synchronised to the standby. Then simulates a power
    /// failure of the owner and waits for the failover.
    pub(super) fn fail_over(&mut self) {
        let owner = self.owner();
        let cluster = &mut self.test_bed.cluster;
        cluster
            .wait_for_status(
                &owner,
                "the standby to have all connections",
                CLUSTER_STATE_WAIT_TIMEOUT,
                |status| status.group(GROUP_NAME).is_some_and(|group| group.standby_lag_flows == 0),
            )
            .unwrap();
        self.cut_owner_power();
    }

    /// Cuts the owner's power at once, and waits for the takeover.
    pub(super) fn cut_owner_power(&mut self) {
        let owner = self.owner();
        cut_power(&mut self.test_bed.cluster, &owner).unwrap();
        assert_ne!(self.owner(), owner);
    }
}

impl Drop for RecipeTestFixture {
    fn drop(&mut self) {
        if std::thread::panicking() {
            for host in BACKEND_HOST_NAMES {
                let log = self.server_log(host);
                let lines: Vec<&str> = log.lines().collect();
                eprintln!("--- {host}\n{}", lines[lines.len().saturating_sub(15)..].join("\n"));
            }
        }
    }
}
