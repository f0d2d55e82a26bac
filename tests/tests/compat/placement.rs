//! Tests that hashed clients keep their machines in the upgrade from 0.9.0, and in the edits after it.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};

use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, ClusterConfigBuilder, wait_for};
use komainu_lab::standard::{self, ECHO_PORT};
use komainu_lab::topology::{RouteSpec, SERVICE_SEGMENT, StandardTopology};
use komainu_tests::iproute::ip_batch;
use komainu_tests::kit::Client;
use komainu_tests::{TestBed, TestCpuDemand, vip};

use super::upgrade::release_binary;

const NODES: [&str; 3] = ["lb1", "lb2", "wit"];
const BACKENDS: [&str; 3] = ["be1", "be2", "be3"];
const SHARED_PROXY: (u16, &str, &str) = (7001, "tcp", "source_ip_shared");
const OLD_SERVICES: [(u16, &str, &str); 3] =
    [SHARED_PROXY, (7002, "tcp", "source_ip"), (7003, "nat", "source_ip")];
const NEW_SERVICE: (u16, &str, &str) = (7004, "nat", "source_ip_shared");

fn clients() -> impl Iterator<Item = IpAddr> {
    (1..=15).flat_map(|n| {
        [IpAddr::from([198, 18, 0, n]), Ipv6Addr::new(0xfd18, 0, 0, n.into(), 0, 0, 0, 1).into()]
    })
}

fn add_clients(bed: &TestBed) {
    let commands: String = clients().map(|client| format!("address add {client} dev lo\n")).collect();
    bed.client().run_in_namespace(|| ip_batch(&[], &commands));
    let client = bed.client();
    for (network, via) in [
        ("198.18.0.0", client.ipv4_address(SERVICE_SEGMENT)),
        ("fd18::", client.ipv6_address(SERVICE_SEGMENT)),
    ] {
        for node in ["lb1", "lb2"] {
            bed.host(node).add_route(RouteSpec { destination: (network.parse().unwrap(), 16), via }).unwrap();
        }
    }
}

/// Returns dual-stack services. The names of the services and backends begin with `prefix`.
fn config_toml(bed: &TestBed, prefix: &str, services: &[(u16, &str, &str)]) -> String {
    let mut toml =
        ClusterConfigBuilder::default().with_group(standard::web_group(&bed.cluster.lab)).to_toml();
    for (port, mode, scheduler) in services {
        toml += &format!(
            "[[service]]\nname = '{prefix}{port}'\ngroup = 'web'\nvips = ['{}', '{}']\nport = {port}\nmode = '{mode}'\n\
             scheduler = '{scheduler}'\nhealth.type = 'none'\n",
            vip(0),
            vip(1)
        );
        for name in BACKENDS {
            let ipv4 = bed.host(name).ipv4_address(SERVICE_SEGMENT);
            toml += &format!(
                "[[service.backend]]\nname = '{prefix}{name}'\naddress = '{ipv4}'\nport = {ECHO_PORT}\n"
            );
            if *mode == "nat" {
                toml +=
                    &format!("addresses = ['{ipv4}', '{}']\n", bed.host(name).ipv6_address(SERVICE_SEGMENT));
            }
        }
    }
    toml
}

/// Applies the services, and returns the warnings.
fn apply(bed: &TestBed, prefix: &str, services: &[(u16, &str, &str)]) -> String {
    let toml = config_toml(bed, prefix, services);
    bed.cluster.try_apply_config("lb1", &toml).unwrap().require_success("apply").unwrap().stderr
}

fn machine_of(client: IpAddr, port: u16) -> io::Result<String> {
    let target = SocketAddr::new(vip(client.is_ipv6().into()), port);
    Ok(Client::new(target).source(client).open_session()?.greeting)
}

/// Returns the machine of each client, once all of them are served.
fn machines(bed: &TestBed, port: u16) -> Vec<String> {
    let reach_all = || clients().map(|client| machine_of(client, port)).collect::<io::Result<_>>();
    let attempt = || bed.client().run_in_namespace(reach_all).map_err(|error| error.to_string());
    wait_for("all clients to be served", CLUSTER_STATE_WAIT_TIMEOUT, attempt).unwrap()
}

#[test]
#[ignore = "needs release 0.9.0"]
fn upgrade_rename_and_a_new_neighbour_move_no_client() {
    let mut bed = TestBed::new_stopped(TestCpuDemand::Shared, StandardTopology::default());
    add_clients(&bed);
    NODES.iter().for_each(|node| bed.cluster.set_node_binary(node, Some(release_binary("10"))));
    bed.start_nodes();
    apply(&bed, "old", &OLD_SERVICES);
    let placement = |bed: &TestBed| OLD_SERVICES.map(|(port, ..)| machines(bed, port));
    let before = placement(&bed);
    assert_eq!(before.concat().iter().collect::<BTreeSet<_>>().len(), BACKENDS.len());

    for node in NODES {
        bed.cluster.terminate(node, CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
        bed.cluster.set_node_binary(node, None);
        bed.cluster.start(node).unwrap();
        bed.cluster.wait_until_cluster_formed(CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
    }
    assert_eq!(placement(&bed), before, "after the upgrade");

    // The proxy has loaded the change once it serves the marker.
    let marker = (7005, "tcp", "round_robin");
    let warnings = apply(&bed, "new", &[&OLD_SERVICES[..], &[NEW_SERVICE, marker]].concat());
    machines(&bed, marker.0);
    assert_eq!(placement(&bed), before, "after the edit");

    // The advice makes the proxy and the data path agree for both address families.
    assert!(warnings.contains("hash_by = \"ipv4_address\""), "{warnings}");
    bed.cluster.cli_expect_success("lb1", &["service", "set", "new7001", "hash_by=ipv4_address"]).unwrap();
    wait_for("one machine for each client", CLUSTER_STATE_WAIT_TIMEOUT, || {
        let [proxied, forwarded] = [SHARED_PROXY.0, NEW_SERVICE.0].map(|port| machines(&bed, port));
        (proxied == forwarded).then_some(()).ok_or(format!("{proxied:?} {forwarded:?}"))
    })
    .unwrap();
}
