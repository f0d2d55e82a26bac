//! Tests that the daemon's own TCP listeners are reachable through a service only if the service
//! configures their ports explicitly.

use std::io::{ErrorKind, Read};
use std::net::SocketAddr;
use std::time::Duration;

use komainu_lab::Lab;
use komainu_lab::cluster::document::Service;
use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, ClusterConfigBuilder, wait_for};
use komainu_lab::standard;
use komainu_lab::topology::{SERVICE_SEGMENT, StandardTopology};
use komainu_tests::kit::{Client, Request};
use komainu_tests::pki::CertificateAuthority;
use komainu_tests::{TestBed, TestCpuDemand, vip};

const BALANCER_NAMES: [&str; 2] = ["lb1", "lb2"];
const ADMIN_PORT: u16 = 7801;
const METRICS_PORT: u16 = 7802;
const CONSOLE_PORT: u16 = 7803;
/// The port of the VIP on which the metrics endpoint is published deliberately.
const VIP_METRICS_PORT: u16 = 80;
const TIMEOUT: Duration = Duration::from_secs(2);

/// Returns a `nat` service whose only backend is `node`. Backend port 0 keeps the client's port.
fn nat_service_with_node_backend(lab: &Lab, node: &str, name: &str, port: u16, backend_port: u16) -> Service {
    let backend = SocketAddr::new(lab.host(node).ipv4_address(SERVICE_SEGMENT), backend_port);
    Service {
        health_toml: "type = \"none\"\n".to_owned(),
        backends: vec![(node.to_owned(), backend)],
        ..standard::standard_service(lab, name, vip(0), port, "tcp", "nat", backend_port)
    }
}

fn config_forwarding_all_ports(lab: &Lab, node: &str) -> ClusterConfigBuilder {
    let service =
        Service { port_range_end: Some(u16::MAX), ..nat_service_with_node_backend(lab, node, "all", 1, 0) };
    ClusterConfigBuilder::default().with_group(standard::web_group(lab)).with_service(service)
}

/// Sends a plain HTTP request. Returns `true` if the listener sends any reply, even a TLS alert,
/// and `false` if it closes the connection without one.
fn listener_replies_to_http_request(address: SocketAddr) -> std::io::Result<bool> {
    let mut stream = Client::new(address).timeout(TIMEOUT).connect()?;
    let sent = stream.send(&Request::get("/healthz").host("lab").encode());
    match sent.and_then(|()| stream.read(&mut [0])) {
        Ok(length) => Ok(length > 0),
        Err(error) if matches!(error.kind(), ErrorKind::ConnectionReset | ErrorKind::BrokenPipe) => Ok(false),
        Err(error) => Err(error),
    }
}

fn wait_for_listener(bed: &TestBed, address: SocketAddr, replies: bool) {
    let what = format!("{address} to {}", if replies { "reply" } else { "close the connection" });
    wait_for(&what, CLUSTER_STATE_WAIT_TIMEOUT, || {
        match bed.client().run_in_namespace(|| listener_replies_to_http_request(address)) {
            Ok(replied) if replied == replies => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .unwrap();
}

#[test]
fn port_range_does_not_publish_the_daemons_listeners() {
    let mut bed = TestBed::new_stopped(TestCpuDemand::Shared, StandardTopology::default());
    let (authority, dir) = (CertificateAuthority::new("lab"), bed.cluster.lab.dir().to_owned());
    let ca = dir.join("ca.pem");
    std::fs::write(&ca, authority.certificate_pem()).unwrap();
    for node in BALANCER_NAMES {
        let address = bed.host(node).ipv4_address(SERVICE_SEGMENT);
        let (cert, key) = authority.issue(node, &address.to_string()).write(&dir, node);
        // The metrics endpoint has a dual-stack socket, which reports IPv4 peers as mapped addresses.
        let tables = format!(
            "[metrics]\nlisten = \"[::]:{METRICS_PORT}\"\n[console]\nlisten = \"{address}:{CONSOLE_PORT}\"\n\
             [admin]\nlisten = \"{address}:{ADMIN_PORT}\"\ncert_file = {cert:?}\nkey_file = {key:?}\n\
             client_ca_file = {ca:?}\n"
        );
        bed.cluster.append_node_config(node, &tables).unwrap();
    }
    bed.start_nodes();

    // One of the two backends is the owner itself, and the other is the standby.
    for node in BALANCER_NAMES {
        let (lab, address) = (&bed.cluster.lab, bed.host(node).ipv4_address(SERVICE_SEGMENT));
        bed.cluster.apply_config("lb1", &config_forwarding_all_ports(lab, node)).unwrap();
        bed.wait_for_owner();
        for port in [METRICS_PORT, CONSOLE_PORT, ADMIN_PORT] {
            wait_for_listener(&bed, (address, port).into(), true);
            wait_for_listener(&bed, (vip(0), port).into(), false);
        }

        let published = nat_service_with_node_backend(lab, node, "metrics", VIP_METRICS_PORT, METRICS_PORT);
        bed.cluster
            .apply_config("lb1", &config_forwarding_all_ports(lab, node).with_service(published))
            .unwrap();
        wait_for_listener(&bed, (vip(0), VIP_METRICS_PORT).into(), true);
        wait_for_listener(&bed, (vip(0), CONSOLE_PORT).into(), false);
    }
}
