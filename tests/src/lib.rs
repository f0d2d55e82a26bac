//! Shared fixtures for the system tests: a cluster of the real binary in a lab, real backends, and
//! a monitor that records which node answers for each VIP.
//!
//! In addition to its own assertions, every test fails if two nodes ever answered for the same VIP
//! at the same time.

// Only tests call this code, so a setup failure may simply panic and fail the test.
#![allow(clippy::unwrap_used)]

pub mod acme;
pub mod address_list;
pub mod bird;
pub mod chaos;
pub mod data_path;
pub mod data_path_faults;
pub mod faults;
pub mod fixtures;
pub mod grpc;
pub mod haproxy;
pub mod http_service;
pub mod https;
pub mod iproute;
pub mod keepalived;
pub mod kit;
pub mod machine;
pub mod nftables;
pub mod node_setup;
pub mod offline_data_path;
pub mod open_files;
pub mod openmetrics;
pub mod pairwise;
pub mod pebble;
pub mod pki;
pub mod test_scheduler;
pub mod tunnel_endpoint;
pub mod tunnel_service;
pub mod vip_probe;
pub mod websocket;

use std::cell::Cell;
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use komainu_lab::cluster::document::Service;
use komainu_lab::cluster::{
    CLUSTER_STATE_WAIT_TIMEOUT, Cluster, ClusterConfigBuilder, find_binary_under_test,
};
use komainu_lab::pcap::Capture;
use komainu_lab::standard::{self, BACKEND_HTTP_PORT, ECHO_PORT, HTTP_PORT};
use komainu_lab::topology::{SERVICE_SEGMENT, StandardTopology, Topology, addr};
use komainu_lab::traffic::http::{RequestCounts, send_requests};
use komainu_lab::traffic::server::Server;
use komainu_lab::traffic::stream::{UdpStream, UdpStreamSettings};
use komainu_lab::vip_monitor::{VipClaimLog, VipMonitor};
use komainu_lab::{Host, Lab};
use komainu_packet::lane::DataPathKind;

use self::kit::{Backend, Behaviour, Client};
pub use self::test_scheduler::{TestCpuDemand, TestRunPermit};
use self::vip_probe::VipProbe;

/// Interval between the ARP and neighbour discovery probes that the VIP monitor sends for each VIP.
pub const VIP_PROBE_INTERVAL: Duration = Duration::from_millis(4);
/// How long a client waits for one response.
pub const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// A `[timing]` table with 1.5 s leases and a minimum election timeout of 2.5 s. These long values
/// let a test observe that a node waits for the lease and for the election timeout.
pub const LONG_LEASE_AND_ELECTION_TOML: &str =
    "[timing]\nbeat_ms = 20\nlease_ms = 1500\nelection_ms = [2500, 3000]\n";
/// A `[timing]` table with three times the default values, so that an owner does not lose its lease
/// when another test briefly occupies the CPUs.
pub const RELAXED_TIMING_TOML: &str = "[timing]\nbeat_ms = 60\nlease_ms = 240\nelection_ms = [360, 540]\n";
/// `lease_ms` of [`RELAXED_TIMING_TOML`].
pub const RELAXED_LEASE_DURATION: Duration = Duration::from_millis(240);
/// Text that a node logs when it is notified that a peer's daemon has died (a death notice).
pub const PEER_EXITED_LOG_MESSAGE: &str = "the komainu process of another node has exited";
/// Name of the VIP group of [`standard_web_cluster_config`].
pub const GROUP_NAME: &str = "web";
/// If this environment variable is set, the service network is captured to a pcap file in each
/// lab's directory. Only useful together with `KOMAINU_LAB_KEEP`.
const PACKET_CAPTURE_ENV_VAR: &str = "KOMAINU_LAB_PCAP";

/// Environment variable that sets the default data path of the tests: `af_packet`, `tc` or `xdp`.
/// Use the variable to run the whole suite on another data path. A test can override this default.
const DATA_PATH_ENV_VAR: &str = "KOMAINU_TEST_LANE";

std::thread_local! {
    static SELECTED_DATA_PATH: Cell<Option<DataPathKind>> = const { Cell::new(None) };
}

/// Runs a test in which all nodes use the data path `lane`.
pub fn with_data_path<R>(lane: DataPathKind, test: impl FnOnce() -> R) -> R {
    SELECTED_DATA_PATH.set(Some(lane));
    let result = test();
    SELECTED_DATA_PATH.set(None);
    result
}

/// Returns the data path name for the `lane` key of the node configuration files. The name comes
/// from [`with_data_path`] or from the environment. `None` means `auto`.
pub fn configured_data_path() -> Option<String> {
    SELECTED_DATA_PATH
        .get()
        .map(|lane| lane.as_str().to_owned())
        .or_else(|| std::env::var(DATA_PATH_ENV_VAR).ok())
}

/// Generates one test per data path from each test function. The [`TestBed`]s of each generated
/// test use that data path.
///
/// The functions after `usually_on_tc:` test behaviour that the data paths share. Their tests for
/// `af_packet` and `xdp` are ignored, and `make suite NAME=data-paths` runs them.
#[macro_export]
macro_rules! system_on_every_lane {
    ($($name:ident),* $(,)? $(; usually_on_tc: $($shared:ident),+ $(,)?)?) => {
        $crate::system_on_every_lane!(@lane af_packet, AfPacket, $($name)* $($(#[ignore = "repeats a test on another data path"] $shared)+)?);
        $crate::system_on_every_lane!(@lane tc, Tc, $($name)* $($($shared)+)?);
        $crate::system_on_every_lane!(@lane xdp, Xdp, $($name)* $($(#[ignore = "repeats a test on another data path"] $shared)+)?);
    };
    (@lane $lane:ident, $kind:ident, $($(#[$attribute:meta])* $name:ident)+) => {
        mod $lane {
            $(#[test]
            $(#[$attribute])*
            fn $name() {
                komainu_tests::with_data_path(komainu_packet::lane::DataPathKind::$kind, super::$name);
            })+
        }
    };
}

/// A test bed: a cluster with its lab, backends and VIP monitor. Dropping it asserts that no VIP
/// ever had two owners.
#[derive(Debug)]
pub struct TestBed {
    vip_monitor: Option<VipMonitor>,
    _capture: Option<Capture>,
    /// The nodes. The lab is in `cluster.lab`.
    pub cluster: Cluster,
    /// The backend servers, by host name.
    pub backends: BTreeMap<String, Server>,
    /// The backends that the test has started with [`TestBed::serve`].
    own_backends: Mutex<Vec<Arc<Backend>>>,
    _run_permit: TestRunPermit,
}

impl TestBed {
    /// Creates the network namespaces, the backends and the node configuration files, but starts no
    /// node. If other tests may run at the same time, the nodes use [`RELAXED_TIMING_TOML`].
    pub fn new_stopped(machine: TestCpuDemand, topology: impl Into<Topology>) -> TestBed {
        let run_permit = TestRunPermit::acquire(machine);
        komainu_lab::clean_up_on_signals();
        let lab = Lab::build(&topology.into()).unwrap();
        let servers = standard::start_backend_servers(&lab).unwrap();
        let capture = std::env::var_os(PACKET_CAPTURE_ENV_VAR)
            .map(|_| Capture::start(&lab, SERVICE_SEGMENT, &lab.dir().join("service.pcap")).unwrap());
        let mut vips = addr::service_segment_addresses(addr::FIRST_VIP_HOST_NUMBER).to_vec();
        vips.extend(addr::service_segment_addresses(addr::FIRST_SNAT_HOST_NUMBER));
        let watch = VipMonitor::start(&lab, &vips, VIP_PROBE_INTERVAL).unwrap();
        let cluster = Cluster::with_data_path(
            lab,
            find_binary_under_test().unwrap(),
            configured_data_path().as_deref(),
        )
        .unwrap();
        if machine != TestCpuDemand::Exclusive {
            cluster
                .node_names()
                .iter()
                .for_each(|node| cluster.append_node_config(node, RELAXED_TIMING_TOML).unwrap());
        }
        TestBed {
            vip_monitor: Some(watch),
            _capture: capture,
            cluster,
            backends: servers,
            own_backends: Mutex::default(),
            _run_permit: run_permit,
        }
    }

    /// Like [`Self::new_stopped`], but with long leases, so that a stall of the test machine causes no
    /// failover.
    pub fn with_long_leases(topology: StandardTopology) -> TestBed {
        let bed = TestBed::new_stopped(TestCpuDemand::Shared, topology);
        for node in bed.cluster.node_names() {
            bed.cluster.append_node_config(&node, LONG_LEASE_AND_ELECTION_TOML).unwrap();
        }
        bed
    }

    /// Creates a test bed, starts the nodes, applies `document`, and waits until the group has an
    /// owner and every backend is up.
    pub fn start(
        machine: TestCpuDemand,
        topology: impl Into<Topology>,
        document: impl FnOnce(&Lab) -> ClusterConfigBuilder,
    ) -> TestBed {
        let mut bed = TestBed::new_stopped(machine, topology);
        bed.form_cluster(document);
        bed
    }

    /// Starts all nodes, applies `document`, and waits until the group has an owner and every
    /// backend is up. Returns the owner's name.
    pub fn form_cluster(&mut self, document: impl FnOnce(&Lab) -> ClusterConfigBuilder) -> String {
        self.start_nodes();
        let document = document(&self.cluster.lab);
        self.cluster.apply_config("lb1", &document).unwrap();
        let owner = self.wait_for_owner();
        self.cluster.wait_for_all_backends_up(CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
        owner
    }

    /// Starts all nodes, and waits until they have formed a cluster.
    #[track_caller]
    pub fn start_nodes(&mut self) {
        self.cluster.start_all().unwrap();
        self.cluster.wait_until_cluster_formed(CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
    }

    /// Starts the default test bed: [`standard_web_cluster_config`] on the standard topology.
    pub fn start_web_cluster(machine: TestCpuDemand) -> TestBed {
        TestBed::start(machine, StandardTopology::default(), standard_web_cluster_config)
    }

    /// Returns the lab host called `name`.
    pub fn host(&self, name: &str) -> &Host {
        self.cluster.lab.host(name)
    }

    /// Returns the client host on the service network.
    pub fn client(&self) -> &Host {
        self.host("client")
    }

    /// Returns a client on the client host for `port` of the IPv4 VIP.
    pub fn vip_client(&self, port: u16) -> Client {
        Client::new((vip(0), port).into()).on(self.client())
    }

    /// Starts a backend on the IPv4 address that `host` has on the service network. The backend runs
    /// as long as the test bed.
    pub fn serve(&self, host: &str, port: u16, behaviour: Behaviour) -> Arc<Backend> {
        self.serve_at(host, (self.host(host).ipv4_address(SERVICE_SEGMENT), port).into(), behaviour)
    }

    /// Like [`Self::serve`], on any address of `host`.
    pub fn serve_at(&self, host: &str, address: SocketAddr, behaviour: Behaviour) -> Arc<Backend> {
        let backend = self.host(host).run_in_namespace(|| Backend::start(address, behaviour));
        let backend =
            backend.unwrap_or_else(|error| panic!("failed to listen on {address} of {host}: {error}"));
        let backend = Arc::new(backend);
        self.own_backends.lock().unwrap().push(backend.clone());
        backend
    }

    /// Waits until all running nodes report the same owner of the group, and returns its name.
    pub fn wait_for_owner(&self) -> String {
        self.cluster.wait_for_owner(GROUP_NAME, CLUSTER_STATE_WAIT_TIMEOUT).unwrap()
    }

    /// Waits until a node other than `old` owns the group, and returns its name.
    pub fn wait_for_owner_other_than(&self, old: &str) -> String {
        komainu_lab::cluster::wait_for(
            &format!("an owner other than {old}"),
            CLUSTER_STATE_WAIT_TIMEOUT,
            || match self.cluster.wait_for_owner(GROUP_NAME, CLUSTER_STATE_WAIT_TIMEOUT) {
                Ok(owner) if owner != old => Ok(owner),
                Ok(owner) => Err(format!("{owner} is still the owner")),
                Err(e) => Err(e.to_string()),
            },
        )
        .unwrap()
    }

    /// Returns the name of the balancer that is not `node`.
    pub fn other_balancer(&self, node: &str) -> String {
        if node == "lb1" { "lb2".to_owned() } else { "lb1".to_owned() }
    }

    /// Sends batches of 60 requests to the IPv4 HTTP service until the predicate `good` accepts a
    /// batch's results. The retries cover a short delay: `status` shows a configuration change
    /// before the data path applies it.
    pub fn send_requests_until(&self, what: &str, good: impl Fn(&RequestCounts) -> bool) -> RequestCounts {
        self.send_requests_to_until(http_address(0), what, good)
    }

    /// Like [`Self::send_requests_until`], for the HTTP service at `address`.
    pub fn send_requests_to_until(
        &self,
        address: SocketAddr,
        what: &str,
        good: impl Fn(&RequestCounts) -> bool,
    ) -> RequestCounts {
        komainu_lab::cluster::wait_for(what, CLUSTER_STATE_WAIT_TIMEOUT, || {
            let tally = send_requests(self.client(), address, 60, RESPONSE_TIMEOUT);
            if good(&tally) { Ok(tally) } else { Err(format!("{address}: {tally:?}")) }
        })
        .unwrap()
    }

    /// Returns a probe for five responses in a row from the HTTP service on `port` of the IPv4 VIP.
    pub fn vip_probe(&self, port: u16) -> VipProbe<'_> {
        let target = SocketAddr::new(vip(0), port);
        let probe = VipProbe::new(target.to_string(), move || {
            let counts = send_requests(self.client(), target, 1, Duration::from_secs(1));
            if counts.failed == 0 { Ok(()) } else { Err(format!("{:?}", counts.failures)) }
        });
        probe.in_a_row(5)
    }

    /// Starts sending one datagram per millisecond to the echo service, and waits until replies
    /// arrive.
    pub fn start_udp_stream(&self) -> UdpStream {
        let stream =
            UdpStream::start(self.client(), udp_echo_address(0), UdpStreamSettings::default()).unwrap();
        assert!(
            stream.wait_for_replies(300, CLUSTER_STATE_WAIT_TIMEOUT),
            "the UDP stream received no replies: {:?}",
            stream.report()
        );
        stream
    }

    /// Waits until the VIP monitor has probed each VIP `rounds` more times. Returns the number of
    /// ARP and neighbour discovery messages that claimed a VIP during that time.
    pub fn probe_vips_and_count_claims(&self, rounds: u64) -> usize {
        let watch = self.vip_monitor.as_ref().expect("the VIP monitor has already been stopped");
        let before = watch.claim_log().claims.len();
        assert!(
            watch.wait_for_probes(rounds, CLUSTER_STATE_WAIT_TIMEOUT),
            "timed out waiting for the VIP monitor to send its probes"
        );
        watch.claim_log().claims.len() - before
    }

    /// Stops the VIP monitor and returns its log. After this call, two simultaneous owners no
    /// longer fail the test automatically, so the test must check the log itself.
    pub fn stop_vip_monitor(&mut self) -> VipClaimLog {
        self.vip_monitor.take().expect("the VIP monitor has already been stopped").stop()
    }

    /// Returns the ARP and neighbour discovery messages in which nodes have claimed a VIP so far.
    pub fn vip_claims(&self) -> VipClaimLog {
        self.vip_monitor.as_ref().expect("the VIP monitor has already been stopped").claim_log()
    }
}

impl Drop for TestBed {
    fn drop(&mut self) {
        let Some(watch) = self.vip_monitor.take() else { return };
        let wire = watch.stop();
        if !std::thread::panicking() {
            wire.assert_one_owner();
        }
    }
}

/// Returns the standard topology with `count` backends on the service network.
pub fn topology_with_backends(count: u8) -> StandardTopology {
    StandardTopology { service_segment_backend_count: count, ..StandardTopology::default() }
}

/// Returns the first VIP of an address family: 0 is IPv4, 1 is IPv6.
pub fn vip(family: usize) -> IpAddr {
    addr::service_segment_addresses(addr::FIRST_VIP_HOST_NUMBER)[family]
}

/// Returns the address of the HTTP service in [`standard_web_cluster_config`].
pub fn http_address(family: usize) -> SocketAddr {
    (vip(family), HTTP_PORT).into()
}

/// Returns the address of the TCP echo service in [`standard_web_cluster_config`].
pub fn tcp_echo_address(family: usize) -> SocketAddr {
    (vip(family), ECHO_PORT).into()
}

/// Returns the address of the UDP echo service in [`standard_web_cluster_config`].
pub fn udp_echo_address(family: usize) -> SocketAddr {
    (vip(family), ECHO_PORT).into()
}

/// Returns a cluster configuration with `nat` services for IPv4 and IPv6: `web` and `web6` (HTTP),
/// `talk` and `talk6` (TCP echo), `echo` and `echo6` (UDP echo).
pub fn standard_web_cluster_config(lab: &Lab) -> ClusterConfigBuilder {
    let mut document = ClusterConfigBuilder::default().with_group(standard::web_group(lab));
    for (family, suffix) in ["", "6"].into_iter().enumerate() {
        for (name, port, protocol, backend_port) in [
            ("web", HTTP_PORT, "tcp", BACKEND_HTTP_PORT),
            ("talk", ECHO_PORT, "tcp", ECHO_PORT),
            ("echo", ECHO_PORT, "udp", ECHO_PORT),
        ] {
            document = document.with_service(standard::standard_service(
                lab,
                &format!("{name}{suffix}"),
                vip(family),
                port,
                protocol,
                "nat",
                backend_port,
            ));
        }
    }
    document
}

/// Changes a service so that its backends are marked down only after 20 consecutive failed checks.
/// On a busy machine a healthy backend can fail three checks, which would reset its connections.
pub fn with_tolerant_health_checks(service: Service) -> Service {
    let health = service.health_toml.replace("fall = 3", "fall = 20");
    Service { health_toml: health, ..service }
}

/// Returns [`standard_web_cluster_config`] as TOML, with one extra IPv4 service that `change` has modified.
pub fn toml_with_extra_service(lab: &Lab, change: impl FnOnce(&mut Service)) -> String {
    let mut service = standard::standard_service(lab, "extra", vip(0), 8081, "tcp", "nat", BACKEND_HTTP_PORT);
    change(&mut service);
    standard_web_cluster_config(lab).with_service(service).to_toml()
}
