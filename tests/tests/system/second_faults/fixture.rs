//! A cluster with three kinds of service, the clients that judge it, and the faults.

use std::net::{Ipv6Addr, SocketAddr};
use std::time::{Duration, Instant};

use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, ClusterConfigBuilder, Status};
use komainu_lab::standard::{self, BACKEND_HTTP_PORT, HTTP_PORT};
use komainu_lab::topology::{SERVICE_SEGMENT, StandardTopology};
use komainu_lab::traffic::http::get;
use komainu_lab::traffic::server::{ListenSpec, Server};
use komainu_tests::faults::disk::SmallDisk;
use komainu_tests::http_service::{CA_FILE, https_service, issue_pem_bundle};
use komainu_tests::https::{HttpsConnection, RequestRepeater, tls_config_with_ca};
use komainu_tests::pki::CertificateAuthority;
use komainu_tests::vip_probe::VipProbe;
use komainu_tests::{GROUP_NAME, RELAXED_TIMING_TOML, TestBed, TestCpuDemand, vip};

pub const WITNESS: &str = "wit";
const BALANCERS: [&str; 2] = ["lb1", "lb2"];
const HOST_NAME: &str = "www.example.test";
/// The port of the program that runs on both balancers behind the floating IP.
const FLOATING_PORT: u16 = 8081;
/// The timeout of one request. It limits the resolution of a measured gap.
pub const REQUEST_TIMEOUT: Duration = Duration::from_millis(100);
/// Clients count as served after this many rounds of requests in a row have succeeded.
const STEADY_ROUNDS: usize = 15;
/// If this variable is set, each test has the machine to itself and uses the default timing.
const MEASURE_ENV_VAR: &str = "KOMAINU_MEASURE_GAPS";
/// The longest wait for a status. A broken disk shows only at its next test.
const STATUS_TIMEOUT: Duration = Duration::from_secs(60);
/// The timing that the manual recommends for machines that stall all the time.
pub const SLOW_TIMING_TOML: &str = "[timing]\nprofile = \"slow\"\n";

/// The kinds of cluster.
#[derive(Clone, Copy, PartialEq)]
pub enum Kind {
    Witness,
    /// A cluster with a witness and `no_quorum = "standalone"`.
    WitnessOrStandalone,
    Pair,
    SafetyPair,
}

/// A running cluster. `owner` and `standby` name the balancers as they were before the first fault.
pub struct Site {
    pub bed: TestBed,
    pub owner: String,
    pub standby: String,
    pub programs: Vec<Server>,
    disks: Vec<SmallDisk>,
}

type Client = Box<dyn FnMut() -> bool + Send>;

impl Site {
    pub fn start(kind: Kind) -> Site {
        Site::start_with(kind, |_| {})
    }

    /// Like [`Site::start`], but with the `[timing]` table `timing`, which is empty for the defaults.
    pub fn start_with_timing(kind: Kind, timing: &str) -> Site {
        Site::start_with(kind, |bed| {
            for path in bed.cluster.node_names().iter().map(|node| bed.cluster.node_file_path(node)) {
                let text = std::fs::read_to_string(path).unwrap().replace(RELAXED_TIMING_TOML, "");
                std::fs::write(path, text + timing).unwrap();
            }
        })
    }

    /// Like [`Site::start`], but calls `prepare` before the nodes start.
    pub fn start_with(kind: Kind, prepare: impl FnOnce(&TestBed)) -> Site {
        let has_witness = matches!(kind, Kind::Witness | Kind::WitnessOrStandalone);
        let demand = if is_measuring() { TestCpuDemand::Exclusive } else { TestCpuDemand::Shared };
        let mut bed =
            TestBed::new_stopped(demand, StandardTopology { has_witness, ..StandardTopology::default() });
        let gateway = format!("gateway = \"{}\"", bed.client().ipv4_address(SERVICE_SEGMENT));
        let policy = match kind {
            Kind::WitnessOrStandalone => "no_quorum = \"standalone\"",
            Kind::SafetyPair => "pair = \"safety\"",
            Kind::Witness | Kind::Pair => "",
        };
        for node in BALANCERS {
            bed.cluster.append_to_config_table(node, "service", &gateway).unwrap();
            bed.cluster.append_to_config_table(node, "cluster", policy).unwrap();
        }
        let disks =
            bed.cluster.node_names().iter().map(|n| SmallDisk::mount(bed.cluster.data_dir_path(n))).collect();
        let listen = [ListenSpec::Http((Ipv6Addr::UNSPECIFIED, FLOATING_PORT).into())];
        let programs = BALANCERS.map(|node| Server::start(bed.host(node), node, &listen).unwrap()).into();
        prepare(&bed);
        bed.start_nodes();
        add_certificate(&bed);
        bed.cluster.apply_config("lb1", &cluster_config(&bed)).unwrap();
        bed.cluster.wait_for_all_backends_up(CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
        let mut site = Site { bed, owner: String::new(), standby: String::new(), programs, disks };
        site.vip_probe().wait_until_served();
        site.wait_until_whole();
        site
    }

    /// Waits until every running node votes, the owner leads, and the standby can take over.
    pub fn wait_until_whole(&mut self) {
        self.bed.cluster.wait_until_cluster_formed(CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
        self.owner = self.bed.wait_for_owner();
        self.standby = self.bed.other_balancer(&self.owner);
        self.wait_for_status(&self.owner, "the owner to lead and have a standby", |s| {
            s.cluster.leader == Some(s.node.id)
                && !s.has_warning("standalone_mode")
                && !s.has_warning("node_not_ready")
                && !s.has_warning("no_standby")
        });
    }

    #[track_caller]
    pub fn wait_for_status(&self, node: &str, what: &str, is_done: impl Fn(&Status) -> bool) -> Status {
        self.bed.cluster.wait_for_status(node, what, STATUS_TIMEOUT, is_done).unwrap()
    }

    /// Waits until the status on `node` has the warning `code`, and returns its text.
    #[track_caller]
    pub fn wait_for_warning(&self, node: &str, code: &str) -> String {
        self.wait_for_status(node, code, |s| s.has_warning(code)).warning(code).unwrap().text.clone()
    }

    /// Waits until the owner predicts these effects for a crash and for a clean stop of `node`.
    #[track_caller]
    pub fn wait_for_prediction(&self, node: &str, if_crashed: &str, if_stopped: &str) {
        self.wait_for_status(&self.owner, &format!("{if_crashed} and {if_stopped} for {node}"), |s| {
            s.cluster
                .members
                .iter()
                .any(|m| (&*m.name, &*m.if_crashed, &*m.if_stopped) == (node, if_crashed, if_stopped))
        });
    }

    /// Kills a daemon and its monitor process, so that no death notice is sent. The host keeps running.
    pub fn crash(&mut self, node: &str) {
        self.bed.cluster.kill_daemon_and_monitor(node);
    }

    pub fn stop(&mut self, node: &str) {
        assert!(self.bed.cluster.terminate(node, CLUSTER_STATE_WAIT_TIMEOUT).unwrap().success());
    }

    /// Makes every synced write to a node's store fail, as a disk that has turned read-only would.
    pub fn break_disk(&self, node: &str) {
        let disk = self.disks.iter().find(|disk| disk.0 == self.bed.cluster.data_dir_path(node)).unwrap();
        // Only a file without blocks needs free space to be written again.
        for _ in 0..2 {
            for file in ["reserve", "store/written"] {
                std::fs::File::options().write(true).open(disk.0.join(file)).unwrap().set_len(0).unwrap();
            }
            disk.fill();
        }
    }

    fn clients(&self) -> [Client; 3] {
        let tls = tls_config_with_ca(&self.bed.cluster.lab.dir().join(CA_FILE));
        // A busy machine may take much longer than the timeout that a measurement needs.
        let timeout = if is_measuring() { REQUEST_TIMEOUT } else { REQUEST_TIMEOUT * 10 };
        let https = move || {
            HttpsConnection::open(HOST_NAME, &tls, timeout).and_then(|mut c| c.get_and_verify(1, |_| true))
        };
        let http =
            |to: SocketAddr| move || get(to, "/", timeout).is_ok_and(|response| response.status == 200);
        [
            Box::new(move || https().is_ok()),
            Box::new(http((vip(0), HTTP_PORT).into())),
            Box::new(http((vip(1), FLOATING_PORT).into())),
        ]
    }

    /// Returns whether HTTPS, `nat` and the floating IP each answer one request.
    pub fn answers(&self) -> [bool; 3] {
        let mut clients = self.clients();
        self.bed.client().run_in_namespace(|| clients.each_mut().map(|request| request()))
    }

    /// Waits until all three services answer steadily.
    #[track_caller]
    pub fn vip_probe(&self) -> VipProbe<'_> {
        let probe = VipProbe::new("HTTPS, nat and the floating IP", || {
            let answers = self.answers();
            if answers != [true; 3] {
                return Err(format!("{answers:?}\n{}", self.bed.cluster.log_tails()));
            }
            std::thread::sleep(REQUEST_TIMEOUT);
            Ok(())
        });
        probe.in_a_row(STEADY_ROUNDS)
    }

    /// Applies `fault`, checks that clients are served afterwards, and prints the longest gaps.
    #[track_caller]
    pub fn survive(&mut self, name: &str, fault: impl FnOnce(&mut Site)) {
        let clients = self.clients().into_iter().filter(|_| is_measuring());
        let clients: Vec<_> =
            clients.map(|request| RequestRepeater::start(self.bed.client(), request)).collect();
        let began = Instant::now();
        fault(self);
        let took = began.elapsed();
        self.vip_probe().wait_until_served();
        if let [https, nat, floating] = clients.into_iter().map(RequestRepeater::stop).collect::<Vec<_>>()[..]
        {
            println!(
                "gap | {name} | HTTPS {https:.2?}, nat {nat:.2?}, floating IP {floating:.2?} | step {took:.2?}"
            );
        }
    }

    /// Checks that nothing is served and that the status on `node` names `node force`, and runs it.
    #[track_caller]
    pub fn force_after_outage(&self, node: &str) {
        self.wait_for_status(node, "a warning that names node force", |s| {
            // `no_redundancy` names the command too, but while the cluster still serves.
            s.warnings.iter().any(|w| w.code != "no_redundancy" && w.text.contains("komainu node force"))
        });
        assert_eq!(self.answers(), [false; 3]);
        crate::pair::fixture::force_standalone_mode(&self.bed, node);
        self.vip_probe().wait_until_served();
    }
}

fn is_measuring() -> bool {
    std::env::var_os(MEASURE_ENV_VAR).is_some()
}

fn add_certificate(bed: &TestBed) {
    let (authority, dir) = (CertificateAuthority::new("web authority"), bed.cluster.lab.dir());
    std::fs::write(dir.join(CA_FILE), authority.certificate_pem()).unwrap();
    let file = dir.join("site.pem");
    std::fs::write(&file, issue_pem_bundle(&authority, HOST_NAME, HOST_NAME)).unwrap();
    bed.cluster
        .cli_expect_success("lb1", &["certificate", "add", "site", &file.display().to_string()])
        .unwrap();
}

pub fn cluster_config(bed: &TestBed) -> ClusterConfigBuilder {
    let lab = &bed.cluster.lab;
    let mut group = standard::web_group(lab);
    assert_eq!(group.name, GROUP_NAME);
    group.extra_toml = format!(
        "local_ports = [\"tcp/{FLOATING_PORT}\"]\ntrack = [{{ type = \"tcp\", port = {FLOATING_PORT} }}]"
    );
    ClusterConfigBuilder::default()
        .with_group(group)
        .with_service(https_service(lab, "site", 0, ""))
        .with_service(standard::standard_service(
            lab,
            "web",
            vip(0),
            HTTP_PORT,
            "tcp",
            "nat",
            BACKEND_HTTP_PORT,
        ))
}
