//! Active-active groups behind an ECMP router. No established connection may break when a balancer
//! joins or leaves, even right after a change of backends.

mod racks;

use std::collections::BTreeMap;
use std::net::{IpAddr, TcpStream};
use std::process::Command;
use std::str::FromStr;
use std::time::{Duration, Instant};

use komainu_lab::cluster::document::{Group, Service, http_check_toml};
use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, ClusterConfigBuilder, wait_for};
use komainu_lab::process::Process;
use komainu_lab::standard::{self, CHECK_INTERVAL_MS, ECHO_PORT};
use komainu_lab::topology::{INSIDE_SEGMENT, SERVICE_SEGMENT, StandardTopology, Topology};
use komainu_lab::traffic::churn::{ChurnClient, ChurnReport};
use komainu_lab::traffic::connection_pool::ConnectionPool;
use komainu_lab::traffic::server::{ListenSpec, Server};
use komainu_tests::bird::{self, ROUTED_VIPS};
use komainu_tests::faults::{boot, cut_power};
use komainu_tests::nftables::load_nftables_rules;
use komainu_tests::tunnel_endpoint::TunnelEndpoint;
use komainu_tests::{GROUP_NAME, TestBed, TestCpuDemand, with_tolerant_health_checks};
use nix::sys::signal::Signal;

/// For each service: its name, forwarding mode, port and the name prefix of its backends.
const TEST_SERVICE_SPECS: [(&str, &str, u16, &str); 3] = [
    ("direct", "dsr", ECHO_PORT, "be"),
    ("through", "nat-transparent", ECHO_PORT + 1, "bi"),
    ("tunnelled", "tunnel", ECHO_PORT + 2, "be"),
];
/// The port on which backends are health-checked through their tunnels.
const HEALTH_CHECK_PORT: u16 = 8001;
/// Interval at which a long-lived connection exchanges a byte.
const ECHO_EXCHANGE_INTERVAL: Duration = Duration::from_secs(2);
/// Connect timeout for new connections. It allows for two lost SYNs.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of new connections per service that may be reset when a balancer joins or leaves.
/// During a transition, a route change can reset a connection whose handshake is in progress. See
/// "Active/active groups" in `docs/internals/routing.md`.
const MAX_INTERRUPTED_HANDSHAKES: u64 = 1;

/// Balancers behind a router, and the clients that connect through them.
struct EcmpFixture {
    test_bed: TestBed,
    bird_processes: BTreeMap<String, Process>,
    connection_pools: Vec<(&'static str, ConnectionPool)>,
    _servers: Vec<(Server, TunnelEndpoint)>,
}

/// Returns a configuration in which each service has `servers` backends.
fn config_with_backend_count(bed: &TestBed, servers: usize) -> ClusterConfigBuilder {
    cluster_config_with_vips(bed, servers, &ROUTED_VIPS)
}

/// Like [`config_with_backend_count`], but the group has only the given VIPs. The services use the first one.
fn cluster_config_with_vips(bed: &TestBed, servers: usize, vips: &[IpAddr]) -> ClusterConfigBuilder {
    edited_config(bed, servers, vips, |service| service)
}

fn edited_config(
    bed: &TestBed,
    servers: usize,
    vips: &[IpAddr],
    edit: fn(Service) -> Service,
) -> ClusterConfigBuilder {
    let lab = &bed.cluster.lab;
    let extra = "announce = \"route\"\nall_active = true".to_owned();
    let group = Group {
        vips: vips.to_vec(),
        snat_addresses: Vec::new(),
        extra_toml: extra,
        ..standard::web_group(lab)
    };
    TEST_SERVICE_SPECS.iter().fold(
        ClusterConfigBuilder::default().with_group(group),
        |document, (name, mode, port, _)| {
            let is_tunnel = *mode == "tunnel";
            let own_port = if is_tunnel { *port } else { ECHO_PORT };
            let mut service =
                standard::standard_service(lab, name, ROUTED_VIPS[0], *port, "tcp", mode, own_port);
            if is_tunnel {
                service.extra_toml = "encapsulation = \"ipip\"".to_owned();
                service.health_toml = http_check_toml(HEALTH_CHECK_PORT, CHECK_INTERVAL_MS);
            }
            service.backends.truncate(servers);
            document.with_service(edit(with_tolerant_health_checks(service)))
        },
    )
}

impl EcmpFixture {
    /// Starts a cluster with `balancers` active balancers, and prepares a spare balancer that can
    /// join later.
    fn start_cluster(machine: TestCpuDemand, balancers: u8) -> EcmpFixture {
        EcmpFixture::start_cluster_with(machine, balancers, |service| service)
    }

    /// Like [`EcmpFixture::start_cluster`], with `edit` applied to each service.
    fn start_cluster_with(
        machine: TestCpuDemand,
        balancers: u8,
        edit: fn(Service) -> Service,
    ) -> EcmpFixture {
        let sizes = StandardTopology {
            service_segment_backend_count: 4,
            inside_segment_backend_count: 4,
            has_remote_client: true,
            balancer_count: balancers + 1,
            has_witness: false,
        };
        let mut topology: Topology = sizes.into();
        for n in 1..=sizes.service_segment_backend_count {
            topology.host_mut(&format!("be{n}")).loopback_addresses.extend(ROUTED_VIPS);
        }
        let mut bed = TestBed::new_stopped(machine, topology);
        let router = bed.host("router");
        // Include ports in the ECMP hash, because there is only one client address.
        router.set_sysctl("ipv4/fib_multipath_hash_policy", "1").unwrap();
        // The user-space tunnel endpoint does not accept packets with offloaded checksums.
        bed.host("far").disable_checksum_offload().unwrap();
        let listens = [
            ListenSpec::TcpEcho((ROUTED_VIPS[0], ECHO_PORT).into()),
            ListenSpec::TcpEcho((ROUTED_VIPS[0], ECHO_PORT + 2).into()),
            ListenSpec::Http((ROUTED_VIPS[0], HEALTH_CHECK_PORT).into()),
        ];
        let servers = (1..=sizes.service_segment_backend_count).map(|n| {
            let host = bed.host(&format!("be{n}"));
            (Server::start(host, "vip", &listens).unwrap(), TunnelEndpoint::open(host, ROUTED_VIPS).unwrap())
        });
        let servers = servers.collect();
        // The node names are sorted by node ID.
        let names = bed.cluster.node_names();
        let mut birds = BTreeMap::new();
        for host in names.iter().map(String::as_str).chain(["router"]) {
            birds.insert(host.to_owned(), bird::start_bird(&bed.cluster.lab, host));
        }
        for node in &names {
            let section = bird::routing_config_section(&bed.cluster.lab, node);
            bed.cluster.append_node_config(node, &section).unwrap();
        }
        let (last, first) = names.split_last().unwrap();
        for node in first {
            // Remove the last balancer from every node file, because it is added later by
            // `node join`.
            let file = bed.cluster.node_file_path(node);
            let known = std::fs::read_to_string(file).unwrap();
            let address = bed.cluster.cluster_address(last);
            let peer = format!("[[cluster.peer]]\nid = {}\naddress = \"{address}\"\n", names.len());
            assert!(known.contains(&peer), "{known}");
            std::fs::write(file, known.replace(&peer, "")).unwrap();
            bed.cluster.start(node).unwrap();
        }
        bed.cluster.wait_until_cluster_formed(CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
        bed.cluster.apply_config("lb1", &edited_config(&bed, 3, &ROUTED_VIPS, edit)).unwrap();
        bed.cluster.wait_for_all_backends_up(CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
        let site = EcmpFixture {
            test_bed: bed,
            bird_processes: birds,
            connection_pools: Vec::new(),
            _servers: servers,
        };
        site.wait_for_active_balancers(balancers.into());
        site
    }

    /// Starts a cluster, and opens `held` long-lived connections per forwarding mode: half before a
    /// backend change and half after it.
    fn start(machine: TestCpuDemand, balancers: u8, held: usize) -> EcmpFixture {
        let mut site = EcmpFixture::start_cluster(machine, balancers);
        site.open_connections(held / 2);
        // After this change the Maglev tables map some existing connections to a different backend.
        site.test_bed.cluster.apply_config("lb1", &config_with_backend_count(&site.test_bed, 4)).unwrap();
        for (service, _, _, kind) in TEST_SERVICE_SPECS {
            site.test_bed
                .cluster
                .cli_expect_success("lb1", &["backend", "drain", &format!("{service}/{kind}1")])
                .unwrap();
        }
        site.test_bed.cluster.wait_for_all_backends_up(CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
        site.open_connections(held - held / 2);
        site
    }

    /// Opens `count` more long-lived connections per mode.
    fn open_connections(&mut self, count: usize) {
        for (service, _, port, _) in TEST_SERVICE_SPECS {
            let pool = ConnectionPool::start(
                self.test_bed.host("far"),
                (ROUTED_VIPS[0], port).into(),
                count,
                ECHO_EXCHANGE_INTERVAL,
            )
            .unwrap();
            pool.open_missing_connections(CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
            self.connection_pools.push((service, pool));
        }
    }

    /// Waits until `count` balancers report that they are active, and the router has a route to
    /// each.
    fn wait_for_active_balancers(&self, count: usize) {
        let asked = self.test_bed.cluster.running_nodes().remove(0);
        let forwards = |s: &komainu_lab::cluster::Status| s.groups.iter().any(|g| g.active.len() == count);
        self.test_bed
            .cluster
            .wait_for_status(
                &asked,
                &format!("{count} balancers to forward"),
                CLUSTER_STATE_WAIT_TIMEOUT,
                forwards,
            )
            .unwrap();
        wait_for(&format!("{count} routes"), CLUSTER_STATE_WAIT_TIMEOUT, || match self.next_hop_count() {
            ways if ways == count => Ok(()),
            ways => Err(format!("the router has {ways} routes")),
        })
        .unwrap();
    }

    /// Returns the number of next hops that the router has for the first VIP.
    fn next_hop_count(&self) -> usize {
        let shown = self.test_bed.host("router").run_in_namespace(|| {
            Command::new("ip")
                .args(["-4", "route", "show", &ROUTED_VIPS[0].to_string()])
                .output()
                .unwrap()
                .stdout
        });
        String::from_utf8(shown).unwrap().matches("via ").count()
    }

    /// Calls `event` to inject a fault or change the cluster. Asserts that no existing connection
    /// breaks, and that no new connection fails except for [`MAX_INTERRUPTED_HANDSHAKES`]. Finally
    /// restarts every balancer that `event` removed.
    fn assert_connections_survive(
        &mut self,
        what: &str,
        event: impl FnOnce(&mut EcmpFixture),
    ) -> Vec<ChurnReport> {
        let before = self.next_hop_count();
        let new = TEST_SERVICE_SPECS.map(|(_, _, port, _)| {
            let every = Duration::from_millis(
                number_from_env("KOMAINU_EVERY_MS", 10) * TEST_SERVICE_SPECS.len() as u64,
            );
            ChurnClient::start(
                self.test_bed.host("far"),
                (ROUTED_VIPS[0], port).into(),
                every,
                CONNECT_TIMEOUT,
            )
            .unwrap()
        });
        let began = Instant::now();
        event(self);
        self.assert_no_connection_broke(what);
        let reports: Vec<ChurnReport> =
            new.into_iter().map(ChurnClient::stop_after_pending_connects).collect();
        for (report, (service, ..)) in reports.iter().zip(TEST_SERVICE_SPECS) {
            println!(
                "{what}: {service}: {} of {} new connections failed, none for {:?}; {} were late, begun within {:?}; {:?} in all",
                report.failed,
                report.attempted,
                report.longest_connect_gap,
                report.syn_retransmit_times.len(),
                report
                    .syn_retransmit_times
                    .iter()
                    .max()
                    .zip(report.syn_retransmit_times.iter().min())
                    .map(|(last, first)| *last - *first),
                began.elapsed()
            );
            let only_resets = report.failures.iter().all(|error| error.starts_with("Connection reset"));
            assert!(
                report.failed <= MAX_INTERRUPTED_HANDSHAKES && only_resets,
                "{what}: {service}: {report:?}"
            );
        }
        let running = self.test_bed.cluster.running_nodes().len();
        for node in self.test_bed.cluster.node_names().into_iter().take(before.max(running)) {
            // BIRD ends only with the power of its host.
            if !self.bird_processes.contains_key(&node) {
                boot(&mut self.test_bed.cluster, &node).unwrap();
            }
            self.test_bed.cluster.start(&node).unwrap();
            self.bird_processes
                .entry(node.clone())
                .or_insert_with(|| bird::start_bird(&self.test_bed.cluster.lab, &node));
        }
        self.wait_for_active_balancers(before.max(running));
        self.assert_no_connection_broke(&format!("{what}, after recovery"));
        reports
    }

    fn assert_no_connection_broke(&self, what: &str) {
        for (service, pool) in &self.connection_pools {
            let liveness = pool.check_liveness(CLUSTER_STATE_WAIT_TIMEOUT);
            println!(
                "{what}: {service}: {} alive, {} broken, {} silent",
                liveness.alive, liveness.broken, liveness.unresponsive
            );
            assert_eq!((liveness.broken, liveness.unresponsive), (0, 0), "{what}: {service}: {liveness:?}");
        }
    }

    /// Returns the group's owner if `owner` is set, and otherwise another balancer.
    fn pick_balancer(&self, owner: bool) -> String {
        let now = self.test_bed.cluster.wait_for_owner(GROUP_NAME, CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
        if owner {
            now
        } else {
            self.test_bed.cluster.running_nodes().into_iter().find(|name| *name != now).unwrap()
        }
    }

    /// Kills a balancer, removes a VIP, and restarts the balancer at once. The balancer must
    /// announce the remaining VIP again.
    fn restart_after_vip_removal(&mut self, is_owner: bool) {
        let (victim, survivor) = (self.pick_balancer(is_owner), self.pick_balancer(!is_owner));
        let count = self.test_bed.cluster.running_nodes().len();
        self.test_bed.cluster.apply_config(&survivor, &config_with_backend_count(&self.test_bed, 4)).unwrap();
        self.test_bed.cluster.sigkill(&victim);
        let reduced = cluster_config_with_vips(&self.test_bed, 4, &ROUTED_VIPS[..1]);
        // The killed balancer may have been the Raft leader.
        wait_for("the VIP to be removed", CLUSTER_STATE_WAIT_TIMEOUT, || {
            self.test_bed.cluster.apply_config(&survivor, &reduced).map_err(|error| error.to_string())
        })
        .unwrap();
        self.test_bed.cluster.start(&victim).unwrap();
        self.test_bed.cluster.wait_until_cluster_formed(CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
        self.wait_for_active_balancers(count);
    }

    /// Adds the lab's last balancer to the cluster.
    fn join_last_balancer(&mut self) {
        let names = self.test_bed.cluster.node_names();
        let (number, name) = (names.len().to_string(), names.last().unwrap());
        let address = self.test_bed.cluster.cluster_address(name).to_string();
        let joined =
            self.test_bed.cluster.run_cli_on_node("lb1", &["node", "join", &number, name, &address]).unwrap();
        assert!(joined.stderr.contains("will join as soon as it sends heartbeats"), "{joined:?}");
        self.test_bed.cluster.start(name).unwrap();
        let count = self.test_bed.cluster.running_nodes().len();
        self.test_bed.cluster.wait_until_cluster_formed(CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
        self.wait_for_active_balancers(count);
    }
}

/// Connections must survive when one balancer is killed, one joins, and one is stopped.
#[test]
fn connections_survive_balancers_joining_and_leaving() {
    let mut site = EcmpFixture::start(TestCpuDemand::Exclusive, 3, 120);
    site.assert_connections_survive("the owner is killed", |site| {
        let owner = site.pick_balancer(true);
        site.test_bed.cluster.sigkill(&owner);
    });
    for is_owner in [false, true] {
        site.assert_connections_survive("a balancer restarts after missing the removal of a VIP", |site| {
            site.restart_after_vip_removal(is_owner)
        });
    }
    site.assert_connections_survive("a fourth balancer joins", EcmpFixture::join_last_balancer);
    site.assert_connections_survive("a balancer is stopped", |site| {
        let other = site.pick_balancer(false);
        assert!(site.test_bed.cluster.terminate(&other, CLUSTER_STATE_WAIT_TIMEOUT).unwrap().success());
    });
}

/// Without a backend change, all balancers select the same backend and need no shared state.
/// The passive checks are off, because they would exclude the backends once clients have failed.
#[test]
fn balancer_avoids_a_backend_that_only_it_cannot_reach() {
    let active_checks_only = |service: Service| Service {
        extra_toml: format!("{}\npassive_checks = false", service.extra_toml),
        health_toml: service.health_toml.replace("fall = 20", "fall = 3"),
        ..service
    };
    let site = EcmpFixture::start_cluster_with(TestCpuDemand::Shared, 3, active_checks_only);
    let (bed, faulty) = (&site.test_bed, site.pick_balancer(false));
    bed.cluster.lab.partition(&faulty, "be1", SERVICE_SEGMENT).unwrap();
    bed.cluster.lab.partition(&faulty, "bi1", INSIDE_SEGMENT).unwrap();
    // Without the exclusion, a ninth of the connections would fail.
    let connect =
        |port: u16| TcpStream::connect_timeout(&(ROUTED_VIPS[0], port).into(), Duration::from_secs(1));
    for (service, _, port, _) in TEST_SERVICE_SPECS {
        wait_for(&format!("all connections of {service} to succeed"), CLUSTER_STATE_WAIT_TIMEOUT, || {
            let all = || (0..150).try_for_each(|_| connect(port).map(drop));
            bed.host("far").run_in_namespace(all).map_err(|error| error.to_string())
        })
        .unwrap();
    }
    site.wait_for_active_balancers(3);
}

#[test]
fn route_changes_fail_no_new_connection_while_the_backends_are_unchanged() {
    const ROUTE_CHANGE_COUNT: usize = 1000;
    const ROUTE_CHANGE_INTERVAL: Duration = Duration::from_millis(3);
    const NEW_CONNECTION_INTERVAL: Duration = Duration::from_millis(5);
    // Backends whose first checks pass at different times would start a transition.
    let unchecked = |service| Service { health_toml: "type = 'none'".to_owned(), ..service };
    let site = EcmpFixture::start_cluster_with(TestCpuDemand::Exclusive, 3, unchecked);
    let bed = &site.test_bed;
    let clients = TEST_SERVICE_SPECS.map(|(service, _, port, _)| {
        let target = (ROUTED_VIPS[0], port).into();
        (
            service,
            ChurnClient::start(bed.host("far"), target, NEW_CONNECTION_INTERVAL, CONNECT_TIMEOUT).unwrap(),
        )
    });
    let balancers = bed.cluster.running_nodes();
    for balancer in balancers.iter().cycle().take(ROUTE_CHANGE_COUNT) {
        let (vip, next_hop) = (ROUTED_VIPS[0], bed.host(balancer).ipv4_address(SERVICE_SEGMENT));
        // The low metric gives this route precedence over BIRD's route.
        let arguments = format!("route replace {vip} via {next_hop} metric 1");
        let replace_route = || Command::new("ip").args(arguments.split(' ')).status().unwrap();
        assert!(bed.host("router").run_in_namespace(replace_route).success());
        std::thread::sleep(ROUTE_CHANGE_INTERVAL);
    }
    for (service, client) in clients {
        let report = client.stop_after_pending_connects();
        assert!(report.failed == 0 && report.opened >= 100, "{service}: {report:?}");
    }
}

/// Returns the number in an environment variable, or `otherwise` if it is not set.
fn number_from_env<N: FromStr>(variable: &str, otherwise: N) -> N {
    std::env::var(variable).ok().and_then(|n| n.parse().ok()).unwrap_or(otherwise)
}

/// Applies every kind of balancer failure. `KOMAINU_HELD` sets the connections per mode (default
/// 1000), and `KOMAINU_BALANCERS` the number of balancers (default 4).
#[test]
#[ignore = "long"]
fn thousand_connections_survive_every_kind_of_balancer_failure() {
    let mut site = EcmpFixture::start(
        TestCpuDemand::Exclusive,
        number_from_env("KOMAINU_BALANCERS", 4),
        number_from_env("KOMAINU_HELD", 1000),
    );
    for owner in [false, true] {
        let who = if owner { "the owner" } else { "another" };
        site.assert_connections_survive(&format!("{who} is killed"), |site| {
            let name = site.pick_balancer(owner);
            site.test_bed.cluster.sigkill(&name);
        });
        site.assert_connections_survive(&format!("{who} loses power"), |site| {
            let name = site.pick_balancer(owner);
            cut_power(&mut site.test_bed.cluster, &name).unwrap();
            site.bird_processes.remove(&name);
        });
        site.assert_connections_survive(&format!("{who} is paused for 5 s"), |site| {
            let name = site.pick_balancer(owner);
            site.test_bed.cluster.send_signal_to_node(&name, Signal::SIGSTOP);
            std::thread::sleep(Duration::from_secs(5));
            site.test_bed.cluster.send_signal_to_node(&name, Signal::SIGCONT);
        });
        site.assert_connections_survive(&format!("{who} is upgraded"), |site| {
            let name = site.pick_balancer(owner);
            assert!(site.test_bed.cluster.terminate(&name, CLUSTER_STATE_WAIT_TIMEOUT).unwrap().success());
        });
    }
    site.assert_connections_survive("another balancer joins", EcmpFixture::join_last_balancer);
}

/// Measures, for comparison, how many connections break when a node leaves a setup like that of
/// MetalLB or kube-vip. In that setup, routers spread connections over the nodes, and each node
/// picks a random backend and tracks the connection only locally.
#[test]
#[ignore = "benchmark"]
fn node_local_random_selection_breaks_connections_when_a_node_leaves() {
    const NODE_COUNT: u8 = 4;
    let held = number_from_env("KOMAINU_HELD", 1000);
    let sizes = StandardTopology {
        service_segment_backend_count: 4,
        has_remote_client: true,
        balancer_count: NODE_COUNT,
        ..StandardTopology::default()
    };
    let bed = TestBed::new_stopped(TestCpuDemand::Exclusive, sizes);
    let router = bed.host("router");
    router.set_sysctl("ipv4/fib_multipath_hash_policy", "1").unwrap();
    let servers: Vec<String> =
        (1..=4).map(|n| format!("{}", bed.host(&format!("be{n}")).ipv4_address(SERVICE_SEGMENT))).collect();
    let random_targets: Vec<String> =
        servers.iter().enumerate().map(|(n, address)| format!("{n} : {address}")).collect();
    let rules = format!(
        "table ip nodes {{\nchain incoming {{\ntype nat hook prerouting priority dstnat;\nip daddr {} tcp dport {ECHO_PORT} dnat to numgen random mod 4 map {{ {} }}\n}}\n\
         chain outgoing {{\ntype nat hook postrouting priority srcnat;\nmasquerade\n}}\n}}\n",
        ROUTED_VIPS[0],
        random_targets.join(", ")
    );
    let nodes: Vec<String> = (1..=NODE_COUNT).map(|n| format!("lb{n}")).collect();
    for node in &nodes {
        let host = bed.host(node);
        host.set_sysctl("ipv4/ip_forward", "1").unwrap();
        load_nftables_rules(host, &rules).unwrap();
    }
    let spread_over = |nodes: &[String]| {
        let mut ip = Command::new("ip");
        ip.args(["route", "replace", &ROUTED_VIPS[0].to_string()]);
        for node in nodes {
            ip.args(["nexthop", "via", &bed.host(node).ipv4_address(SERVICE_SEGMENT).to_string()]);
        }
        assert!(router.run_in_namespace(|| ip.status().unwrap().success()));
    };
    spread_over(&nodes);
    let pool = ConnectionPool::start(
        bed.host("far"),
        (ROUTED_VIPS[0], ECHO_PORT).into(),
        held,
        ECHO_EXCHANGE_INTERVAL,
    )
    .unwrap();
    pool.open_missing_connections(CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
    assert_eq!(pool.check_liveness(CLUSTER_STATE_WAIT_TIMEOUT).alive, held);
    spread_over(&nodes[1..]);
    let liveness = pool.check_liveness(CLUSTER_STATE_WAIT_TIMEOUT);
    println!(
        "one of {NODE_COUNT} nodes leaves: {} of {held} connections survive, {} break, {} hang",
        liveness.alive, liveness.broken, liveness.unresponsive
    );
    assert!(liveness.alive < held);
}
