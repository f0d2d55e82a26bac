//! A pair that `komainu setup` has created, with an HTTPS and a `nat` service, and a user.

use std::io::Write;
use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;

use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, ClusterConfigBuilder, Status, wait_for};
use komainu_lab::standard::{self, BACKEND_HTTP_PORT, HTTP_PORT};
use komainu_lab::topology::{CLUSTER_SEGMENT, SERVICE_SEGMENT, StandardTopology};
use komainu_lab::traffic::http::get;
use komainu_tests::faults::{boot, cut_power};
use komainu_tests::fixtures::setup::run_setup;
use komainu_tests::http_service::{CA_FILE, https_service, issue_pem_bundle};
use komainu_tests::https::{HttpsConnection, RequestRepeater, tls_config_with_ca};
use komainu_tests::pki::CertificateAuthority;
use komainu_tests::vip_probe::VipProbe;
use komainu_tests::{
    GROUP_NAME, RELAXED_TIMING_TOML, TestBed, TestCpuDemand, vip, with_tolerant_health_checks,
};
use serde_json::Value;

const HOST_NAME: &str = "www.example.test";

pub struct Site {
    pub bed: TestBed,
    request_timeout: Duration,
}

impl Site {
    /// Sets up `lb1` and `lb2`, with the binary `release` if there is one.
    pub fn set_up_pair(demand: TestCpuDemand, release: Option<PathBuf>) -> Site {
        let mut bed = TestBed::new_stopped(demand, StandardTopology::default());
        release.into_iter().for_each(|binary| bed.cluster.set_binary(binary));
        let is_measuring = demand == TestCpuDemand::Exclusive;
        let mut site =
            Site { bed, request_timeout: Duration::from_millis(if is_measuring { 100 } else { 1000 }) };
        site.bed.cluster.node_names().iter().for_each(|host| site.erase(host));
        site.set_up("lb1", "lb1", &["--peer", &site.bed.cluster.cluster_address("lb2").to_string()]);
        if !is_measuring {
            site.bed.cluster.append_node_config("lb1", RELAXED_TIMING_TOML).unwrap();
        }
        site.bed.cluster.start("lb1").unwrap();
        site.wait_for_status("lb1", "a response", |_| true);
        site.join("lb2", "2", &[]);

        let (authority, lab) = (CertificateAuthority::new("web authority"), &site.bed.cluster.lab);
        std::fs::write(lab.dir().join(CA_FILE), authority.certificate_pem()).unwrap();
        std::fs::write(lab.dir().join("site.pem"), issue_pem_bundle(&authority, HOST_NAME, HOST_NAME))
            .unwrap();
        site.add_certificate();
        let mut add = Command::new(site.bed.cluster.binary());
        add.args(["user", "add", "alice", "--role", "operator"]);
        add.env("KOMAINU_NODE", format!("unix:{}", site.path("lb1", "run/admin.sock")));
        let mut add = add.stdin(Stdio::piped()).stdout(Stdio::null()).spawn().unwrap();
        add.stdin.take().unwrap().write_all(b"correct horse battery\n").unwrap();
        assert!(add.wait().unwrap().success());
        let mut group = standard::web_group(lab);
        group.extra_toml = "prefer = \"lb2\"".to_owned();
        let nat = standard::standard_service(lab, "web", vip(0), HTTP_PORT, "tcp", "nat", BACKEND_HTTP_PORT);
        let services = [https_service(lab, "site", 0, ""), nat].map(with_tolerant_health_checks);
        let document = ClusterConfigBuilder::default().with_group(group);
        site.bed
            .cluster
            .apply_config("lb1", &services.into_iter().fold(document, ClusterConfigBuilder::with_service))
            .unwrap();
        site.vip_probe().wait_until_served();
        site.wait_until_whole();
        site
    }

    pub fn add_certificate(&self) {
        let file = self.bed.cluster.lab.dir().join("site.pem");
        self.cli("lb1", &["certificate", "add", "site", file.to_str().unwrap(), "--yes"]);
    }

    #[track_caller]
    pub fn cli(&self, host: &str, args: &[&str]) -> String {
        self.bed.cluster.cli_expect_success(host, args).unwrap().stdout
    }

    pub fn file(&self, host: &str, name: &str) -> PathBuf {
        self.bed.cluster.node_file_path(host).with_file_name(name)
    }

    pub fn path(&self, host: &str, name: &str) -> String {
        self.file(host, name).display().to_string()
    }

    /// Returns an unused address on the cluster network.
    pub fn spare_address(&self) -> IpAddr {
        let IpAddr::V4(used) = self.bed.host("lb1").ipv4_address(CLUSTER_SEGMENT) else { unreachable!() };
        Ipv4Addr::from(u32::from(used) | 0xc0).into()
    }

    pub fn erase(&self, host: &str) {
        std::fs::remove_dir_all(self.file(host, "")).unwrap();
        std::fs::create_dir(self.file(host, "")).unwrap();
    }

    pub fn set_up(&self, host: &str, name: &str, options: &[&str]) {
        let gateway = self.bed.client().ipv4_address(SERVICE_SEGMENT).to_string();
        let network = if host == "wit" { &[][..] } else { &["--interface", "eth0", "--gateway", &gateway] };
        run_setup(&self.bed, host, name, &[options, network].concat()).require_success("setup").unwrap();
    }

    /// Returns a join code from a running balancer other than `host`.
    pub fn invite(&self, host: &str, node: &str, options: &[&str]) -> String {
        let invite = [&["node", "invite", node], options].concat();
        let invited: Value =
            self.bed.cluster.run_cli_and_parse_json(&self.bed.other_balancer(host), &invite).unwrap();
        invited["code"].as_str().unwrap().to_owned()
    }

    pub fn join(&mut self, host: &str, id: &str, options: &[&str]) {
        let listen = self.bed.cluster.cluster_address(host).to_string();
        self.set_up(host, host, &["--join", &self.invite(host, id, options), "--listen", &listen]);
        self.start(host);
    }

    pub fn start(&mut self, host: &str) {
        self.bed.cluster.start(host).unwrap();
        self.wait_until_whole();
    }

    pub fn restart(&mut self, host: &str) {
        self.bed.cluster.terminate(host, CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
        self.start(host);
    }

    /// Retires the machine `host`, and sets up a new one as the node `name`.
    pub fn replace(&mut self, host: &str, name: &str) {
        self.bed.cluster.terminate(host, CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
        self.erase(host);
        self.wait_for_status(&self.bed.other_balancer(host), "a leader without the node", |status| {
            let is_leader = |id| status.cluster.leader == Some(id);
            status.cluster.members.iter().any(|m| m.name == name && !m.alive && !is_leader(m.id))
                && status.cluster.leader.is_some()
        });
        self.set_up(host, name, &["--join", &self.invite(host, name, &[]), "--replace", name]);
        self.start(host);
    }

    /// Runs a command that waits for a restart of the daemon, which the lab's machines lack systemd for.
    pub fn run_and_restart(&mut self, host: &str, args: &[&str]) {
        let (mut command, log) = (Command::new(self.bed.cluster.binary()), self.file(host, args[1]));
        command.args(args).arg("-c").arg(self.bed.cluster.node_file_path(host));
        let running = self.bed.host(host).start_process("command", command, &log).unwrap();
        let text = || std::fs::read_to_string(&log).unwrap_or_default();
        let asks = || text().contains("restart it now").then_some(()).ok_or_else(text);
        wait_for("the request to restart", CLUSTER_STATE_WAIT_TIMEOUT, asks).unwrap();
        self.restart(host);
        assert!(
            running.wait(CLUSTER_STATE_WAIT_TIMEOUT).is_some_and(|status| status.success()),
            "{}",
            text()
        );
    }

    #[track_caller]
    pub fn wait_for_status(&self, host: &str, what: &str, is_done: impl Fn(&Status) -> bool) -> Status {
        self.bed.cluster.wait_for_status(host, what, CLUSTER_STATE_WAIT_TIMEOUT, is_done).unwrap()
    }

    /// Waits until every running node is a member, and any of them could be restarted.
    #[track_caller]
    pub fn wait_until_whole(&self) {
        let running = self.bed.cluster.running_nodes();
        for host in &running {
            self.wait_for_status(host, "all nodes to vote", |status| {
                status.cluster.members.iter().filter(|m| m.alive && m.voter).count() >= running.len()
                    && !["node_not_ready", "no_standby"].iter().any(|code| status.has_warning(code))
            });
            // `upgrade --check` examines the proxies only if a node still needs the upgrade.
            wait_for("every proxy to run", CLUSTER_STATE_WAIT_TIMEOUT, || {
                let list = self.cli(host, &["node", "list", "--json"]);
                let members: Vec<serde_json::Value> = serde_json::from_str(&list).unwrap();
                members
                    .iter()
                    .all(|m| m["alive"] == false || m["proxy_serves"] != false)
                    .then_some(())
                    .ok_or(list)
            })
            .unwrap();
        }
        wait_for("a cluster that is ready for a restart", CLUSTER_STATE_WAIT_TIMEOUT, || {
            let check = self.bed.cluster.run_cli_on_node("lb1", &["upgrade", "--check"]).unwrap();
            check.status.success().then_some(()).ok_or(check.stderr)
        })
        .unwrap();
    }

    pub fn owner(&self) -> String {
        wait_for("an owner", CLUSTER_STATE_WAIT_TIMEOUT, || {
            let owns = |host: &String| {
                self.bed.cluster.status(host).is_ok_and(|s| s.owner(GROUP_NAME) == Some(&s.node.name))
            };
            self.bed.cluster.running_nodes().into_iter().find(owns).ok_or("no node owns the group".to_owned())
        })
        .unwrap()
    }

    /// Checks that the standby serves after a power loss of the owner, and starts the owner again.
    pub fn cut_power_of_owner(&mut self) {
        let owner = self.owner();
        cut_power(&mut self.bed.cluster, &owner).unwrap();
        assert_ne!(self.owner(), owner);
        self.vip_probe().wait_until_served();
        boot(&mut self.bed.cluster, &owner).unwrap();
        self.wait_until_whole();
    }

    /// Returns an HTTPS connection that has completed one request.
    pub fn open_idle_connection(&self) -> HttpsConnection {
        let tls = tls_config_with_ca(&self.bed.cluster.lab.dir().join(CA_FILE));
        let open = || HttpsConnection::open(HOST_NAME, &tls, CLUSTER_STATE_WAIT_TIMEOUT);
        let mut connection = self.bed.client().run_in_namespace(open).unwrap();
        connection.get_and_verify(1, |_| true).unwrap();
        connection
    }

    /// Returns the kernel's list of the TCP connections between `host` and the client.
    pub fn client_sockets(&self, host: &str) -> String {
        let client = self.bed.client().ipv4_address(SERVICE_SEGMENT).to_string();
        let list = || Command::new("ss").args(["-Htn", "dst", &client]).output();
        String::from_utf8(self.bed.host(host).run_in_namespace(list).unwrap().stdout).unwrap()
    }

    fn clients(&self) -> [Box<dyn FnMut() -> bool + Send>; 2] {
        let (tls, timeout) =
            (tls_config_with_ca(&self.bed.cluster.lab.dir().join(CA_FILE)), self.request_timeout);
        let https = move || {
            HttpsConnection::open(HOST_NAME, &tls, timeout).and_then(|mut c| c.get_and_verify(1, |_| true))
        };
        let nat = move || {
            get((vip(0), HTTP_PORT).into(), "/", timeout).is_ok_and(|response| response.status == 200)
        };
        [Box::new(move || https().is_ok()), Box::new(nat)]
    }

    #[track_caller]
    pub fn vip_probe(&self) -> VipProbe<'_> {
        VipProbe::new("HTTPS and nat", || {
            let mut clients = self.clients();
            let host = self.bed.client();
            let is_served =
                host.run_in_namespace(|| (0..5).all(|_| clients.iter_mut().all(|request| request())));
            is_served.then_some(()).ok_or_else(|| self.bed.cluster.log_tails())
        })
    }

    /// Performs `action`, and returns the longest time without a response. A shared machine measures nothing.
    pub fn measure_gap(&mut self, action: &dyn Fn(&mut Site)) -> Duration {
        let clients = self.clients().into_iter().filter(|_| self.request_timeout < Duration::from_secs(1));
        let clients: Vec<_> =
            clients.map(|request| RequestRepeater::start(self.bed.client(), request)).collect();
        action(self);
        self.vip_probe().wait_until_served();
        self.wait_until_whole();
        clients.into_iter().map(RequestRepeater::stop).max().unwrap_or_default()
    }

    pub fn assert_user_and_certificate_exist(&self) {
        for host in self.bed.cluster.running_nodes() {
            assert!(self.cli(&host, &["user", "list"]).contains("alice"), "{host}");
            assert!(self.cli(&host, &["certificate", "list"]).contains(HOST_NAME), "{host}");
        }
    }

    /// Checks the node files, the status and the configuration of all nodes.
    pub fn assert_nothing_mentions(&self, old: &str) {
        for host in self.bed.cluster.running_nodes() {
            let file = std::fs::read_to_string(self.bed.cluster.node_file_path(&host)).unwrap();
            let text = file + &self.cli(&host, &["status", "--json"]) + &self.cli(&host, &["export"]);
            assert!(!text.contains(old), "{host} mentions {old}: {text}");
        }
    }
}
