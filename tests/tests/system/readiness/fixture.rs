//! Builds the network and the cluster for one fault scenario.
//!
//! ```text
//!  far ── router ──service── lb1, lb2 ──inside── bi1, bi2
//!            └───────────────────────────┘ (replies in mode dsr)
//! ```
//!
//! Mode `dsr` with a VIP in the service subnet uses the backends `be1` and `be2` on the service
//! network instead.

use std::collections::BTreeMap;
use std::fs;
use std::net::{IpAddr, Ipv6Addr};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use komainu_lab::cluster::document::{Group, Service};
use komainu_lab::cluster::{
    CLUSTER_STATE_WAIT_TIMEOUT, ClusterConfigBuilder, Status, find_binary_under_test, wait_for,
};
use komainu_lab::process::Process;
use komainu_lab::standard::{BACKEND_HTTP_PORT, HTTP_PORT};
use komainu_lab::topology::{
    INSIDE_SEGMENT, RouteSpec, SERVICE_SEGMENT, StandardTopology, Topology, addr, dual_stack_link,
};
use komainu_lab::traffic::http;
use komainu_lab::traffic::server::{ListenSpec, Server};
use komainu_packet::lane::DataPathKind;
use komainu_tests::data_path_faults::StoppedEngineThread;
use komainu_tests::http_service::proxy_pids;
use komainu_tests::vip_probe::VipProbe;
use komainu_tests::{GROUP_NAME, TestBed, TestCpuDemand, bird, with_data_path};

use super::fault::HungProxy;
use super::hooks::RecordingHooks;
use super::matrix::{DeadlineStrictness, Family, Fault, Layout, Mode, Scenario};
use crate::floating_ip::programs::{WILDCARD_ADDRESSES, start_nginx};

pub const BALANCER_NAMES: [&str; 2] = ["lb1", "lb2"];
const INSIDE_BACKEND_NAMES: [&str; 2] = ["bi1", "bi2"];
pub const SERVICE_NETWORK_BACKEND_NAMES: [&str; 2] = ["be1", "be2"];
/// How long the client waits for one response. The timeout expires before the kernel would
/// retransmit a SYN.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(700);
/// How long the client waits for one response on a machine that may be overloaded.
const GENEROUS_REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
/// Lease and election times that are long enough that a stall of the test machine causes no
/// failover.
pub const LONG_LEASE_TIMING_TOML: &str =
    "[timing]\nbeat_ms = 200\nlease_ms = 1000\nelection_ms = [1500, 2000]\n";
/// The number of connections per round. With two active balancers, 99.6 % of the rounds use both.
const REQUESTS_PER_ROUND: usize = 9;
/// A script that runs the installed HAProxy.
pub const REAL_HAPROXY_WRAPPER_SCRIPT: &str = "#!/bin/sh\nexec /usr/sbin/haproxy.real \"$@\"\n";

/// A running cluster that serves one HTTP service to a client behind a router.
pub struct ReadinessFixture {
    /// This field comes first, so that the threads resume before their daemons are stopped.
    pub stopped_engine_threads: BTreeMap<String, StoppedEngineThread>,
    pub hung_proxies: Vec<HungProxy>,
    pub bird_processes: BTreeMap<String, Process>,
    /// nginx on each balancer, in mode [`Mode::Local`].
    pub tracked_programs: BTreeMap<String, Process>,
    _vip_servers: Vec<Server>,
    pub test_bed: TestBed,
    pub group_hooks: RecordingHooks,
    pub cluster_layout: Layout,
    /// Whether the backends are on the service network.
    pub is_one_armed: bool,
    pub vip: IpAddr,
    deadline_strictness: DeadlineStrictness,
}

/// Returns the IPv4 and IPv6 addresses of host number `host` in the second balancer's subnet.
fn second_rack_addresses(host: u8) -> [IpAddr; 2] {
    [[10, 30, 0, host].into(), Ipv6Addr::new(0xfd00, 0x30, 0, 0, 0, 0, 0, host.into()).into()]
}

fn backend_names(is_one_armed: bool) -> [&'static str; 2] {
    if is_one_armed { SERVICE_NETWORK_BACKEND_NAMES } else { INSIDE_BACKEND_NAMES }
}

fn topology_for_layout(layout: Layout, vip: IpAddr, is_one_armed: bool) -> Topology {
    let witness = layout != Layout::Pair;
    let mut topology: Topology = StandardTopology {
        service_segment_backend_count: if is_one_armed { 2 } else { 0 },
        inside_segment_backend_count: 2,
        has_remote_client: true,
        balancer_count: 2,
        has_witness: witness,
    }
    .into();
    topology.host_mut("router").links.push(dual_stack_link(
        INSIDE_SEGMENT,
        2,
        addr::inside_segment_addresses(addr::ROUTER_HOST_NUMBER),
    ));
    // The lab already prepares the backends on the service network for mode `dsr`.
    for name in INSIDE_BACKEND_NAMES {
        let backend = topology.host_mut(name);
        backend.routes =
            addr::inside_segment_addresses(addr::ROUTER_HOST_NUMBER).map(RouteSpec::default_via).to_vec();
        backend.loopback_addresses = vec![vip];
    }
    if layout.has_subnet_per_balancer() {
        let gateway =
            dual_stack_link(SERVICE_SEGMENT, 0, second_rack_addresses(addr::ROUTER_HOST_NUMBER)).addresses;
        topology.host_mut("router").links[0].addresses.extend(gateway);
        let second = topology.host_mut("lb2");
        second.links[0] =
            dual_stack_link(SERVICE_SEGMENT, 0, second_rack_addresses(addr::node_ip_host_part(2)));
        second.routes = second_rack_addresses(addr::ROUTER_HOST_NUMBER).map(RouteSpec::default_via).to_vec();
    }
    topology
}

/// Writes an executable script. It replaces the file by renaming, because the old one may be
/// running.
pub fn write_script(path: &Path, text: &str) {
    let new = path.with_extension("new");
    fs::write(&new, text).unwrap();
    fs::set_permissions(&new, fs::Permissions::from_mode(0o755)).unwrap();
    fs::rename(new, path).unwrap();
}

impl ReadinessFixture {
    /// Starts a site with the default health check settings.
    pub fn start(scenario: Scenario, deadlines: DeadlineStrictness) -> ReadinessFixture {
        let create =
            || ReadinessFixture::new_stopped(scenario.layout, scenario.mode, scenario.family, deadlines);
        let mut site = match scenario.fault {
            Fault::DataPathHung => with_data_path(DataPathKind::AfPacket, create),
            Fault::DataPathDetached => with_data_path(DataPathKind::Tc, create),
            _ => create(),
        };
        if scenario.fault == Fault::ProxyDead {
            BALANCER_NAMES.into_iter().for_each(|node| site.use_private_sbin(node));
        }
        site.form_cluster(scenario.mode, "", "");
        site
    }

    /// Starts a cluster with an IPv4 service in mode `nat` and fast health checks. `group_keys`
    /// holds additional TOML settings for the VIP group. A backend is marked down after `fall`
    /// failed checks.
    pub fn start_with_fast_checks(layout: Layout, group_keys: &str, fall: u32) -> ReadinessFixture {
        let mut site =
            ReadinessFixture::new_stopped(layout, Mode::Nat, Family::Ipv4, DeadlineStrictness::Generous);
        site.form_cluster(
            Mode::Nat,
            group_keys,
            &format!("interval_ms = 200\ntimeout_ms = 200\nfall = {fall}\n"),
        );
        site
    }

    fn new_stopped(
        layout: Layout,
        mode: Mode,
        family: Family,
        deadlines: DeadlineStrictness,
    ) -> ReadinessFixture {
        let is_one_armed = mode == Mode::Dsr && layout.has_on_link_vip();
        let vip = if layout.has_on_link_vip() {
            addr::service_segment_addresses(addr::FIRST_VIP_HOST_NUMBER)
        } else {
            bird::ROUTED_VIPS
        }[family as usize];
        let bed =
            TestBed::new_stopped(TestCpuDemand::MostlyIdle, topology_for_layout(layout, vip, is_one_armed));
        if deadlines == DeadlineStrictness::Generous {
            bed.cluster
                .node_names()
                .iter()
                .for_each(|node| bed.cluster.append_node_config(node, LONG_LEASE_TIMING_TOML).unwrap());
        }
        for (key, value) in [
            ("ipv4/fib_multipath_hash_policy", "1"),
            ("ipv6/fib_multipath_hash_policy", "1"),
            ("ipv4/conf/all/rp_filter", "0"),
            ("ipv4/conf/eth2/rp_filter", "0"),
        ] {
            bed.host("router").set_sysctl(key, value).unwrap();
        }
        let serve_vip =
            |name| Server::start(bed.host(name), name, &[ListenSpec::Http((vip, HTTP_PORT).into())]).unwrap();
        let _vip_servers = INSIDE_BACKEND_NAMES.into_iter().map(serve_vip).collect();
        let mut site = ReadinessFixture {
            stopped_engine_threads: BTreeMap::new(),
            hung_proxies: Vec::new(),
            bird_processes: BTreeMap::new(),
            tracked_programs: BTreeMap::new(),
            _vip_servers,
            group_hooks: RecordingHooks::install(&bed, &BALANCER_NAMES, (mode == Mode::Local).then_some(vip)),
            test_bed: bed,
            cluster_layout: layout,
            is_one_armed,
            vip,
            deadline_strictness: deadlines,
        };
        if layout.has_subnet_per_balancer() {
            site.test_bed.cluster.lab.partition("lb1", "lb2", SERVICE_SEGMENT).unwrap();
        }
        if layout.uses_bgp() {
            ["router", "lb1", "lb2"].into_iter().for_each(|host| site.start_bird(host));
        }
        for node in BALANCER_NAMES {
            let cluster = &site.test_bed.cluster;
            if layout.uses_bgp() {
                cluster.append_node_config(node, &bird::routing_config_section(&cluster.lab, node)).unwrap();
            }
            if layout == Layout::Cloud {
                site.install_owner_hook(node, true);
                let table = format!(
                    "[owner_hook]\nprogram = \"{}\"\ntimeout_ms = 5000\n",
                    site.host_file_path(node, "hook").display()
                );
                cluster.append_to_config_table(node, "service", "fabric = \"routed\"").unwrap();
                cluster.append_node_config(node, &table).unwrap();
            }
        }
        site
    }

    fn form_cluster(&mut self, mode: Mode, group_keys: &str, check_keys: &str) {
        let family = usize::from(self.vip.is_ipv6());
        let announce = if self.cluster_layout.uses_bgp() { "announce = \"route\"\n" } else { "" };
        let all_active = if self.cluster_layout.is_all_active() { "all_active = true\n" } else { "" };
        let group = Group {
            name: GROUP_NAME.to_owned(),
            vips: vec![self.vip],
            snat_addresses: (mode == Mode::Nat)
                .then_some(addr::inside_segment_addresses(addr::FIRST_SNAT_HOST_NUMBER)[family])
                .into_iter()
                .collect(),
            extra_toml: format!("{announce}{all_active}{group_keys}"),
            ..Group::default()
        };
        match mode {
            Mode::Nat => self.start_with_service(group, "nat", BACKEND_HTTP_PORT, check_keys),
            Mode::Dsr => self.start_with_service(group, "dsr", HTTP_PORT, check_keys),
            Mode::Http => self.start_with_service(group, "http", BACKEND_HTTP_PORT, check_keys),
            Mode::Local => self.start_with_local_delivery(group, check_keys),
        }
        self.vip_probe().wait_until_served();
        let is_ready =
            |s: &Status| !s.has_warning("node_not_ready") && !s.has_warning("standby_cannot_announce");
        for node in BALANCER_NAMES {
            self.test_bed
                .cluster
                .wait_for_status(node, "both balancers to be ready", CLUSTER_STATE_WAIT_TIMEOUT, is_ready)
                .unwrap();
            if mode == Mode::Http {
                let runs =
                    || (!proxy_pids(&self.test_bed, node).is_empty()).then_some(()).ok_or_else(String::new);
                wait_for("the proxy to start", CLUSTER_STATE_WAIT_TIMEOUT, runs).unwrap();
            }
            if self.cluster_layout.is_all_active() {
                wait_for("the route", CLUSTER_STATE_WAIT_TIMEOUT, || {
                    self.has_route(node).then_some(()).ok_or_else(String::new)
                })
                .unwrap();
            }
        }
    }

    /// Starts the cluster with one service in `mode`, whose backends listen on `port`.
    fn start_with_service(&mut self, group: Group, mode: &'static str, port: u16, check_keys: &str) {
        let family = usize::from(self.vip.is_ipv6());
        let segment_addresses =
            if self.is_one_armed { addr::service_segment_addresses } else { addr::inside_segment_addresses };
        let backends = backend_names(self.is_one_armed).into_iter().zip(addr::FIRST_BACKEND_HOST_NUMBER..);
        let service = Service {
            name: "web".to_owned(),
            group: GROUP_NAME.to_owned(),
            address: (self.vip, HTTP_PORT).into(),
            port_range_end: None,
            protocol: "tcp",
            mode,
            extra_toml: String::new(),
            health_toml: format!(
                "type = \"http\"\npath = \"/healthz\"\nport = {BACKEND_HTTP_PORT}\n{check_keys}"
            ),
            backends: backends
                .map(|(name, host)| (name.to_owned(), (segment_addresses(host)[family], port).into()))
                .collect(),
        };
        self.test_bed
            .form_cluster(|_| ClusterConfigBuilder::default().with_group(group).with_service(service));
    }

    /// Starts the cluster with a group that delivers to nginx on its owner.
    fn start_with_local_delivery(&mut self, mut group: Group, check_keys: &str) {
        BALANCER_NAMES.into_iter().for_each(|node| self.start_tracked_program(node));
        group.extra_toml +=
            &format!("local = true\n[[group.track]]\ntype = \"http\"\nport = {HTTP_PORT}\n{check_keys}");
        let cluster = &mut self.test_bed.cluster;
        cluster.start_all().unwrap();
        cluster.wait_until_cluster_formed(CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
        cluster.apply_config("lb1", &ClusterConfigBuilder::default().with_group(group)).unwrap();
        self.test_bed.wait_for_owner();
    }

    /// Starts the program that a group in mode [`Mode::Local`] tracks.
    pub fn start_tracked_program(&mut self, node: &str) {
        let nginx = start_nginx(&self.test_bed.cluster.lab, node, &WILDCARD_ADDRESSES);
        self.tracked_programs.insert(node.to_owned(), nginx);
    }

    /// Returns the path of one of a host's files in the lab's directory.
    pub fn host_file_path(&self, host: &str, name: &str) -> PathBuf {
        self.test_bed.cluster.lab.dir().join(host).join(name)
    }

    fn use_private_sbin(&mut self, node: &str) {
        let (sbin, wrapper) =
            (self.host_file_path(node, "sbin"), self.host_file_path(node, "komainu-with-sbin"));
        fs::create_dir_all(&sbin).unwrap();
        fs::copy("/usr/sbin/haproxy", sbin.join("haproxy.real")).unwrap();
        fs::copy("/usr/sbin/birdc", sbin.join("birdc")).unwrap();
        write_script(&sbin.join("haproxy"), REAL_HAPROXY_WRAPPER_SCRIPT);
        let mount = format!("mount --bind {} /usr/sbin && exec \"$0\" \"$@\"", sbin.display());
        let komainu = find_binary_under_test().unwrap();
        let unshare = "unshare --mount --propagation private";
        write_script(
            &wrapper,
            &format!("#!/bin/sh\nexec {unshare} sh -c '{mount}' {} \"$@\"\n", komainu.display()),
        );
        self.test_bed.cluster.set_node_binary(node, Some(wrapper));
    }

    /// Installs an owner hook that either requests the VIP from the mock cloud provider or fails.
    pub fn install_owner_hook(&self, node: &str, works: bool) {
        let request =
            format!("echo {node} > {}", self.test_bed.cluster.lab.dir().join("vip-holder").display());
        let body = if works { request.as_str() } else { "echo 'HTTP 401' >&2; exit 1" };
        write_script(&self.host_file_path(node, "hook"), &format!("#!/bin/sh\n{body}\n"));
    }

    /// Starts BIRD on a host, with the addresses of the second rack if there is one.
    pub fn start_bird(&mut self, host: &str) {
        let renumbered = match host {
            "router" if self.cluster_layout.has_subnet_per_balancer() => Some(addr::node_ip_host_part(2)),
            "lb2" if self.cluster_layout.has_subnet_per_balancer() => Some(addr::ROUTER_HOST_NUMBER),
            _ => None,
        };
        let edit = |text: String| {
            let pairs = renumbered
                .into_iter()
                .flat_map(|n| addr::service_segment_addresses(n).into_iter().zip(second_rack_addresses(n)));
            pairs.fold(text, |text, (old, new)| {
                text.replace(&format!("neighbor {old} "), &format!("neighbor {new} "))
            })
        };
        self.bird_processes.remove(host);
        self.bird_processes.insert(
            host.to_owned(),
            bird::start_bird_with_edited_config(&self.test_bed.cluster.lab, host, edit),
        );
    }

    /// Runs `ip` with these arguments on a host, for the VIP's address family. Returns its output.
    pub fn run_ip_command(&self, host: &str, args: &str) -> String {
        let mut ip = Command::new("ip");
        ip.arg(if self.vip.is_ipv4() { "-4" } else { "-6" }).args(args.split(' '));
        String::from_utf8(self.test_bed.host(host).run_in_namespace(|| ip.output()).unwrap().stdout).unwrap()
    }

    /// Returns a balancer's default route for the VIP's address family.
    pub fn default_route(&self, node: &str) -> RouteSpec {
        let is_in_second_rack = node == "lb2" && self.cluster_layout.has_subnet_per_balancer();
        let addresses =
            if is_in_second_rack { second_rack_addresses } else { addr::service_segment_addresses };
        RouteSpec::default_via(addresses(addr::ROUTER_HOST_NUMBER)[usize::from(self.vip.is_ipv6())])
    }

    /// Returns the number of balancers to which the router sends the VIP's traffic.
    pub fn count_next_hops_of_router(&self) -> usize {
        self.run_ip_command("router", &format!("route show {}", self.vip)).matches("via ").count()
    }

    /// Returns whether the balancer `node` has a route for the VIP. Only the kernel routing table
    /// that the routing daemon reads is checked.
    pub fn has_route(&self, node: &str) -> bool {
        self.run_ip_command(node, "route show table 177")
            .lines()
            .any(|line| line.starts_with(&format!("{} ", self.vip)))
    }

    /// Acts as the mock cloud provider: routes the VIP to the balancer whose owner hook has
    /// requested it.
    fn route_vip_to_requesting_balancer(&self) {
        let request = self.test_bed.cluster.lab.dir().join("vip-holder");
        let node = fs::read_to_string(request).unwrap_or_default();
        if BALANCER_NAMES.contains(&node.trim()) {
            let host = self.test_bed.host(node.trim());
            let via = if self.vip.is_ipv4() {
                host.ipv4_address(SERVICE_SEGMENT)
            } else {
                host.ipv6_address(SERVICE_SEGMENT)
            };
            self.run_ip_command("router", &format!("route replace {} via {via}", self.vip));
        }
    }

    /// Sends one round of requests from the client, and stops at the first failure.
    pub fn send_client_requests(&self) -> Result<(), String> {
        if self.cluster_layout == Layout::Cloud {
            self.route_vip_to_requesting_balancer();
        }
        let target = (self.vip, HTTP_PORT).into();
        let timeout = if self.deadline_strictness == DeadlineStrictness::Strict {
            REQUEST_TIMEOUT
        } else {
            GENEROUS_REQUEST_TIMEOUT
        };
        self.test_bed.host("far").run_in_namespace(|| {
            (0..REQUESTS_PER_ROUND).try_for_each(|_| match http::get(target, "/", timeout) {
                Ok(response) if response.status == 200 => Ok(()),
                Ok(response) => Err(format!("status {}", response.status)),
                Err(error) => Err(error.to_string()),
            })
        })
    }

    pub fn vip_probe(&self) -> VipProbe<'_> {
        VipProbe::new(self.vip.to_string(), || self.send_client_requests())
    }
}
