//! A cluster with many client addresses, and access to its metrics and warnings.

use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::process::Command;
use std::time::Duration;

use komainu_lab::cluster::document::Service;
use komainu_lab::cluster::{ClusterConfigBuilder, wait_for};
use komainu_lab::standard;
use komainu_lab::topology::{RouteSpec, SERVICE_SEGMENT, StandardTopology};
use komainu_tests::openmetrics::{MetricValuesBySeries, parse_metrics};
use komainu_tests::{GROUP_NAME, TestBed, TestCpuDemand, vip};
use socket2::{Domain, SockRef, Socket, Type};

use crate::metrics::{enable_metrics, fetch_metrics};

/// The time limit for a step that takes seconds on an idle machine.
pub const STEP_TIMEOUT: Duration = Duration::from_secs(120);
/// The network that one host answers for, as clients or as backends.
const LARGE_NETWORK: (Ipv4Addr, u8) = (Ipv4Addr::new(10, 64, 0, 0), 13);

/// Returns the value of `KOMAINU_OVERLOAD_{name}`.
pub fn setting(name: &str, default: u64) -> u64 {
    let name = format!("KOMAINU_OVERLOAD_{name}");
    std::env::var(&name).map_or(default, |text| text.parse().unwrap_or_else(|e| panic!("{name}: {e}")))
}

/// Returns how long an overload is held.
pub fn hold_time() -> Duration {
    Duration::from_secs(setting("SECONDS", 0))
}

/// Returns address number `n` of the large network.
pub fn large_network_address(n: u64) -> Ipv4Addr {
    Ipv4Addr::from_bits(LARGE_NETWORK.0.to_bits() + 1 + n as u32 % ((1 << (32 - LARGE_NETWORK.1)) - 2))
}

/// Gives `host` every address of the large network, and routes the balancers' packets there.
pub fn assign_large_network(bed: &TestBed, host: &str) {
    let mut ip = Command::new("ip");
    ip.args(["route", "add", "local", &format!("{}/{}", LARGE_NETWORK.0, LARGE_NETWORK.1), "dev", "lo"]);
    assert!(bed.host(host).run_in_namespace(|| ip.status()).unwrap().success());
    let via = bed.host(host).ipv4_address(SERVICE_SEGMENT);
    for balancer in ["lb1", "lb2"] {
        let destination = (LARGE_NETWORK.0.into(), LARGE_NETWORK.1);
        bed.host(balancer).add_route(RouteSpec { destination, via }).unwrap();
    }
}

/// Listens on every address of `be1`, with a queue that outlasts a pause of the accepting thread.
pub fn listen_on_backend(bed: &TestBed, port: u16) -> TcpListener {
    bed.host("be1").set_sysctl("core/somaxconn", "65535").unwrap();
    let listener = bed.host("be1").run_in_namespace(|| TcpListener::bind(("0.0.0.0", port))).unwrap();
    SockRef::from(&listener).listen(65_535).unwrap();
    listener.set_nonblocking(true).unwrap();
    listener
}

/// Starts to connect from client address number `client`. Call it in the client's namespace.
pub fn start_connection(client: u64, port: u16) -> TcpStream {
    let socket = Socket::new(Domain::IPV4, Type::STREAM.nonblocking(), None).unwrap();
    socket.bind(&SocketAddr::from((large_network_address(client), 0)).into()).unwrap();
    // The connection is still in progress. The first read reports a failure.
    let _ = socket.connect(&SocketAddr::from((vip(0), port)).into());
    socket.into()
}

/// A running cluster whose group has an owner but no services yet.
pub struct OverloadFixture {
    pub bed: TestBed,
    pub owner: String,
    epoch: u64,
}

impl OverloadFixture {
    pub fn start(max_flows: u64) -> OverloadFixture {
        let mut bed = TestBed::new_stopped(TestCpuDemand::Shared, StandardTopology::default());
        assign_large_network(&bed, "client");
        enable_metrics(&bed, &["lb1", "lb2"]);
        for node in ["lb1", "lb2"] {
            bed.cluster.append_to_config_table(node, "service", &format!("max_flows = {max_flows}")).unwrap();
        }
        bed.cluster.start_all().unwrap();
        bed.cluster.wait_until_cluster_formed(STEP_TIMEOUT).unwrap();
        let document = ClusterConfigBuilder::default().with_group(standard::web_group(&bed.cluster.lab));
        bed.cluster.apply_config("lb1", &document).unwrap();
        let owner = bed.wait_for_owner();
        let epoch = bed.cluster.status(&owner).unwrap().group(GROUP_NAME).unwrap().epoch;
        OverloadFixture { bed, owner, epoch }
    }

    /// Applies services without health checks, whose only backend is `be1`. Each tuple holds the port,
    /// the mode, the backend's port and further keys.
    pub fn apply(&self, services: &[(u16, &'static str, u16, &str)]) {
        let lab = &self.bed.cluster.lab;
        let mut document = ClusterConfigBuilder::default().with_group(standard::web_group(lab));
        for &(port, mode, backend_port, keys) in services {
            let mut service = standard::standard_service(
                lab,
                &format!("port{port}"),
                vip(0),
                port,
                "tcp",
                mode,
                backend_port,
            );
            service.backends.truncate(1);
            let (health_toml, extra_toml) = ("type = 'none'".to_owned(), keys.to_owned());
            document = document.with_service(Service { health_toml, extra_toml, ..service });
        }
        self.bed.cluster.apply_config(&self.owner, &document).unwrap();
        self.wait_until("the services to be installed", |metrics| {
            let has_proxy = services.iter().any(|(_, mode, ..)| *mode == "tcp");
            metrics.sum("komainu_installed_index") == metrics.sum("komainu_raft_applied_index")
                && (!has_proxy || metrics.sum("komainu_proxy_up{") == 2)
        });
    }

    /// Returns the owner's metrics.
    pub fn metrics(&self) -> Metrics {
        let accept = "accept: application/openmetrics-text\r\n";
        Metrics(parse_metrics(&fetch_metrics(&self.bed, &self.owner, accept).1).unwrap())
    }

    /// Waits until the owner's metrics meet a condition, and returns them.
    pub fn wait_until(&self, what: &str, condition: impl Fn(&Metrics) -> bool) -> Metrics {
        let check = || {
            let metrics = self.metrics();
            if condition(&metrics) { Ok(metrics) } else { Err(metrics.summary()) }
        };
        wait_for(what, STEP_TIMEOUT, check).unwrap()
    }

    /// Checks that `komainu status` shows the warning `code` with `remedy` in its text.
    pub fn assert_remedy(&self, code: &str, remedy: &str) {
        let status = self.bed.cluster.status(&self.owner).unwrap();
        assert!(status.warning(code).is_some_and(|w| w.text.contains(remedy)), "{:?}", status.warnings);
    }

    /// Waits until the warnings have ended, and checks that the group has never moved.
    pub fn assert_recovery(&self, codes: &[&str]) {
        self.wait_until("the warnings to end", |metrics| !codes.iter().any(|code| metrics.warns(code)));
        let status = self.bed.cluster.status(&self.owner).unwrap();
        assert_eq!(status.group(GROUP_NAME).unwrap().epoch, self.epoch, "the group has moved");
    }
}

/// One scrape of a node's metrics.
pub struct Metrics(MetricValuesBySeries);

impl Metrics {
    /// Returns the sum of the series whose names and labels begin with `prefix`.
    pub fn sum(&self, prefix: &str) -> u64 {
        self.0.iter().filter(|(name, _)| name.starts_with(prefix)).map(|(_, value)| *value as u64).sum()
    }

    pub fn used(&self, resource: &str) -> u64 {
        self.sum(&format!("komainu_capacity_used{{resource=\"{resource}\""))
    }

    pub fn limit(&self, resource: &str) -> u64 {
        self.sum(&format!("komainu_capacity_limit{{resource=\"{resource}\""))
    }

    pub fn drops(&self, reason: &str) -> u64 {
        self.sum(&format!("komainu_drops_total{{reason=\"{reason}\""))
    }

    /// Returns the sum of the data path's event counters whose names begin with `prefix`.
    pub fn events(&self, prefix: &str) -> u64 {
        self.sum(&format!("komainu_lane_events_total{{event=\"{prefix}"))
    }

    pub fn warns(&self, code: &str) -> bool {
        self.sum(&format!("komainu_warning{{code=\"{code}\"")) > 0
    }

    /// Returns the series that explain an overload, for messages.
    pub fn summary(&self) -> String {
        let families = ["capacity_used", "warning", "drops", "lane_events", "flow_sync_full", "proxy_up"];
        let is_shown =
            |name: &str| families.iter().any(|family| name.starts_with(&format!("komainu_{family}")));
        let shown = self.0.iter().filter(|(name, value)| **value > 0.0 && is_shown(name));
        shown.map(|(name, value)| format!("\n  {name} {value}")).collect()
    }
}
