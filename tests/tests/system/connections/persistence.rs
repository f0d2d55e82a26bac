//! Source IP persistence keeps clients on their backends through backend changes and failovers.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, BufRead, BufReader};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream};
use std::ops::Range;
use std::process::Command;

use komainu_lab::Lab;
use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, ClusterConfigBuilder, wait_for};
use komainu_lab::standard::{self, ECHO_PORT};
use komainu_lab::topology::{RouteSpec, StandardTopology, addr};
use komainu_tests::faults::{boot, cut_power};
use komainu_tests::kit::Client;
use komainu_tests::{
    GROUP_NAME, TestBed, TestCpuDemand, configured_data_path, vip, with_tolerant_health_checks,
};

use crate::flow_sync::wait_for_flow_sync;

/// The mode, port and scheduler of the services, each of which exists for both address families.
const TEST_SERVICE_SPECS: [(&str, u16, &str); 3] =
    [("nat", 71, "maglev"), ("nat-transparent", 72, "least_conn"), ("dsr", ECHO_PORT, "round_robin")];
/// Prefix lengths of the IPv4 and IPv6 networks that contain all clients.
const CLIENT_PREFIX_LENS: [u8; 2] = [16, 64];

/// Returns the range of client numbers. All data paths use the same persistence table, so only
/// `xdp` is tested with 1000 clients.
fn client_index_range() -> Range<u16> {
    0..if configured_data_path().as_deref() == Some("xdp") { 1000 } else { 120 }
}

/// Returns the address of client `n`. All clients are on the host `far`.
fn client_address(n: u16, family: usize) -> IpAddr {
    match family {
        0 => Ipv4Addr::from_bits(0x0a63_0000 + u32::from(n)).into(),
        _ => Ipv6Addr::new(0xfd00, 0x99, 0, 0, 0, 0, 0, n).into(),
    }
}

fn add_client_networks(bed: &TestBed) {
    bed.host("far").set_sysctl("ipv6/ip_nonlocal_bind", "1").unwrap();
    for (family, prefix_len) in CLIENT_PREFIX_LENS.into_iter().enumerate() {
        let network = client_address(0, family);
        let args = ["route", "add", "local", &format!("{network}/{prefix_len}"), "dev", "lo"];
        assert!(
            bed.host("far").run_in_namespace(|| Command::new("ip").args(args).status()).unwrap().success()
        );
        let route = RouteSpec {
            destination: (network, prefix_len),
            via: addr::remote_segment_addresses(addr::CLIENT_HOST_NUMBER)[family],
        };
        bed.host("router").add_route(route).unwrap();
    }
}

/// Returns a cluster configuration in which each service has only its first `backends` backends.
fn config_with_backend_count(lab: &Lab, backends: usize) -> ClusterConfigBuilder {
    let mut document = ClusterConfigBuilder::default().with_group(standard::web_group(lab));
    for (mode, port, scheduler) in TEST_SERVICE_SPECS {
        for family in [0, 1] {
            let mut service = standard::standard_service(
                lab,
                &format!("{mode}{family}"),
                vip(family),
                port,
                "tcp",
                mode,
                ECHO_PORT,
            );
            service.backends.truncate(backends);
            service.extra_toml = format!("scheduler = \"{scheduler}\"\npersistence_ms = 600000");
            document = document.with_service(with_tolerant_health_checks(service));
        }
    }
    document
}

/// Connects client `n` to its service, and returns the connection and the name of its backend.
fn connect_client_to_service(n: u16) -> io::Result<(TcpStream, String)> {
    let family = usize::from(n % 2);
    let at =
        SocketAddr::from((vip(family), TEST_SERVICE_SPECS[usize::from(n / 2) % TEST_SERVICE_SPECS.len()].1));
    let stream = Client::new(at).source(client_address(n + 1, family)).tcp_socket()?;
    let mut name = String::new();
    BufReader::new(&stream).read_line(&mut name)?;
    Ok((stream, name.trim().to_owned()))
}

/// Returns the backend that each client reaches.
fn backends_by_client(bed: &TestBed, clients: impl Iterator<Item = u16> + Send) -> BTreeMap<u16, String> {
    bed.host("far").run_in_namespace(|| {
        let mut backends = BTreeMap::new();
        let mut open = Vec::new();
        for n in clients {
            let (stream, name) = wait_for("a connection", CLUSTER_STATE_WAIT_TIMEOUT, || {
                connect_client_to_service(n).map_err(|e| format!("client {n}: {e}"))
            })
            .unwrap();
            backends.insert(n, name);
            // `least_conn` spreads only connections that are open at the same time.
            open.push(stream);
            if open.len() == 60 {
                open.clear();
            }
        }
        backends
    })
}

/// Asserts that every client still reaches its backend in `before`. The clients connect in reverse
/// order, so that round robin cannot repeat its choices by chance.
fn assert_no_client_moves(bed: &TestBed, before: &BTreeMap<u16, String>, when: &str) {
    let after = backends_by_client(bed, client_index_range().rev());
    let moved: Vec<u16> = client_index_range().filter(|n| before[n] != after[n]).collect();
    assert!(moved.is_empty(), "{} clients moved when {when}: {moved:?}", moved.len());
}

/// Waits until clients that have never connected reach all six backends.
fn wait_for_new_clients_on_all_backends(bed: &TestBed, unused: &mut impl Iterator<Item = u16>) {
    wait_for("new clients to reach all backends", CLUSTER_STATE_WAIT_TIMEOUT, || {
        let clients: Vec<u16> = unused.by_ref().take(60).collect();
        let reached: BTreeSet<String> = backends_by_client(bed, clients.into_iter()).into_values().collect();
        if reached.len() == 6 { Ok(()) } else { Err(format!("{reached:?}")) }
    })
    .unwrap();
}

fn no_client_moves_when_backends_change_or_the_owner_fails() {
    let topology = StandardTopology {
        service_segment_backend_count: 3,
        inside_segment_backend_count: 3,
        has_remote_client: true,
        ..StandardTopology::default()
    };
    let mut bed = TestBed::new_stopped(TestCpuDemand::Shared, topology);
    add_client_networks(&bed);
    let owner = bed.form_cluster(|lab| config_with_backend_count(lab, 2));
    let mut unused = client_index_range().end..u16::MAX;
    let first = backends_by_client(&bed, client_index_range());
    assert_eq!(first.values().collect::<BTreeSet<_>>().len(), 4);

    bed.cluster.apply_config("lb1", &config_with_backend_count(&bed.cluster.lab, 3)).unwrap();
    bed.cluster.wait_for_all_backends_up(CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
    wait_for_new_clients_on_all_backends(&bed, &mut unused);
    assert_no_client_moves(&bed, &first, "a backend was added");

    // Only the clients of the disabled backend move, and they do not move back.
    let set_first_backend = |action: &[&str]| {
        for backend in ["nat0/be1", "nat1/be1", "dsr0/be1", "dsr1/be1"] {
            bed.cluster
                .cli_expect_success(&owner, &[&["backend"][..], action, &[backend][..]].concat())
                .unwrap();
        }
    };
    set_first_backend(&["disable", "--yes"]);
    let second = wait_for("the clients to leave the disabled backend", CLUSTER_STATE_WAIT_TIMEOUT, || {
        let now = backends_by_client(&bed, client_index_range());
        if now.values().any(|name| name == "be1") { Err("be1 still has clients".to_owned()) } else { Ok(now) }
    })
    .unwrap();
    assert!(first.iter().all(|(n, name)| name == "be1" || *name == second[n]));
    set_first_backend(&["enable"]);
    wait_for_new_clients_on_all_backends(&bed, &mut unused);
    assert_no_client_moves(&bed, &second, "a backend returned");

    let owner = bed.wait_for_owner();
    wait_for_flow_sync(&bed, &owner);
    cut_power(&mut bed.cluster, &owner).unwrap();
    let standby = bed.wait_for_owner_other_than(&owner);
    assert_no_client_moves(&bed, &second, "the owner lost power");

    // No client has an open connection, so the persistence entries themselves must be synchronised
    // to the restarted balancer.
    boot(&mut bed.cluster, &owner).unwrap();
    bed.cluster.wait_until_cluster_formed(CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
    // Wait until the standby has received all flows, because the `switchover` command waits only a
    // few seconds for flow synchronisation.
    wait_for_flow_sync(&bed, &standby);
    wait_for("a switchover", CLUSTER_STATE_WAIT_TIMEOUT, || {
        bed.cluster
            .cli_expect_success(&standby, &["switchover", GROUP_NAME, "--to", &owner])
            .map_err(|e| e.to_string())
    })
    .unwrap();
    bed.wait_for_owner_other_than(&standby);
    assert_no_client_moves(&bed, &second, "a restarted balancer took over");
}

komainu_tests::system_on_every_lane!(
    ; usually_on_tc:
    no_client_moves_when_backends_change_or_the_owner_fails,
);
