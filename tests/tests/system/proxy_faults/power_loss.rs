//! When a balancer loses power, the clients of its proxy are reset, although they send nothing.

use std::io::ErrorKind;
use std::time::Duration;

use komainu_lab::Lab;
use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, ClusterConfigBuilder, wait_for};
use komainu_lab::standard;
use komainu_lab::topology::{SERVICE_SEGMENT, StandardTopology};
use komainu_tests::faults::cut_power;
use komainu_tests::kit::{Behaviour, Client, Connection, Reply};
use komainu_tests::{GROUP_NAME, TestBed, TestCpuDemand, vip, with_tolerant_health_checks};
use serde_json::Value;

use crate::flow_sync::wait_for_flow_sync;

const BACKEND_PORT: u16 = 6200;
/// The mode, the address family and the port of each service.
const SERVICES: [(&str, usize, u16); 3] = [("http", 0, 6201), ("http", 1, 6202), ("tcp", 0, 6203)];
/// The heartbeats before the power loss may be this old, because a quiet cluster sends few.
const EARLIEST_RESET: Duration = Duration::from_millis(2500);
const LATEST_RESET: Duration = Duration::from_secs(4);

fn cluster_config(lab: &Lab) -> ClusterConfigBuilder {
    let config = ClusterConfigBuilder::default().with_group(standard::web_group(lab));
    SERVICES.iter().fold(config, |config, &(mode, family, port)| {
        let name = format!("{mode}-{port}");
        let service = standard::standard_service(lab, &name, vip(family), port, "tcp", mode, BACKEND_PORT);
        config.with_service(with_tolerant_health_checks(service))
    })
}

fn start_site(has_witness: bool) -> TestBed {
    let topology =
        StandardTopology { has_witness, service_segment_backend_count: 1, ..StandardTopology::default() };
    let mut bed = TestBed::new_stopped(TestCpuDemand::Exclusive, topology);
    let gateway = format!("gateway = \"{}\"", bed.client().ipv4_address(SERVICE_SEGMENT));
    for node in ["lb1", "lb2"] {
        bed.cluster.append_to_config_table(node, "service", &gateway).unwrap();
    }
    let behaviour = Behaviour::http(|request| match request.path() {
        "/wait" => Reply::hang(),
        "/socket" => Reply::raw(b"HTTP/1.1 101 Switching\r\nConnection: Upgrade\r\nUpgrade: chat\r\n\r\n")
            .then(|connection| connection.read_until_closed().map(drop)),
        _ => Reply::ok("page").keep_alive(),
    });
    bed.serve_at("be1", (std::net::Ipv6Addr::UNSPECIFIED, BACKEND_PORT).into(), behaviour);
    bed.form_cluster(cluster_config);
    bed
}

/// Waits until the proxy of `owner` gets the new connections.
fn wait_for_proxy(bed: &TestBed, owner: &str) {
    wait_for("the owner's proxy", CLUSTER_STATE_WAIT_TIMEOUT, || {
        let args = ["trace", "--service", "tcp-6203", "--from", "192.0.2.9:1"];
        let trace: Value = bed.cluster.run_cli_and_parse_json(owner, &args).map_err(|e| e.to_string())?;
        if trace["proxy"] == owner && trace["node"] == owner { Ok(()) } else { Err(trace.to_string()) }
    })
    .unwrap();
}

/// Returns an idle client, a listening client and a client that waits for a page, for each service.
fn open_silent_clients(bed: &TestBed) -> Vec<(String, Connection)> {
    let upgrade = "Connection: Upgrade\r\nUpgrade: chat\r\n";
    let mut clients = Vec::new();
    for (path, headers) in [("/wait", ""), ("/socket", upgrade), ("/idle", "")] {
        for (mode, family, port) in SERVICES {
            let client = Client::new((vip(family), port).into()).on(bed.client());
            let request = format!("GET {path} HTTP/1.1\r\nHost: a\r\n{headers}\r\n");
            let mut connection = client.open_with(request.as_bytes()).unwrap();
            if path != "/wait" {
                assert!(connection.read_response().unwrap().status() <= 200, "{mode} {path}");
            }
            clients.push((format!("{mode}-{port}{path}"), connection));
        }
    }
    clients
}

fn is_reset(connection: &Connection) -> bool {
    connection.socket().peer_addr().is_err_and(|error| error.kind() == ErrorKind::NotConnected)
}

fn lose_power(has_witness: bool, is_after_switchover: bool) {
    let mut bed = start_site(has_witness);
    let victim = bed.wait_for_owner();
    let survivor = if victim == "lb1" { "lb2" } else { "lb1" };
    wait_for_proxy(&bed, &victim);
    let clients = open_silent_clients(&bed);
    wait_for_flow_sync(&bed, &victim);
    let mut spared = Vec::new();
    if is_after_switchover {
        bed.cluster.cli_expect_success(survivor, &["switchover", GROUP_NAME, "--to", survivor]).unwrap();
        wait_for_proxy(&bed, survivor);
        spared = open_silent_clients(&bed);
    }

    let cut_at = cut_power(&mut bed.cluster, &victim).unwrap();

    wait_for("the resets", CLUSTER_STATE_WAIT_TIMEOUT, || {
        let open: Vec<_> = clients.iter().filter(|(_, c)| !is_reset(c)).map(|(name, _)| name).collect();
        let elapsed = cut_at.elapsed();
        assert!(open.len() == clients.len() || elapsed >= EARLIEST_RESET, "a reset after {elapsed:?}");
        assert!(elapsed < LATEST_RESET, "still open: {open:?}\n{}", bed.cluster.log_tails());
        if open.is_empty() { Ok(()) } else { Err(format!("{open:?}")) }
    })
    .unwrap();
    println!("all clients were reset after {:?}", cut_at.elapsed());
    assert!(!spared.iter().any(|(_, connection)| is_reset(connection)));
}

#[test]
fn silent_clients_of_the_owner_of_a_pair_are_reset() {
    lose_power(false, false);
}

#[test]
fn silent_clients_of_the_owner_with_a_witness_are_reset() {
    lose_power(true, false);
}

#[test]
fn silent_clients_of_the_former_owner_of_a_pair_are_reset() {
    lose_power(false, true);
}

#[test]
fn silent_clients_of_the_former_owner_with_a_witness_are_reset() {
    lose_power(true, true);
}
