//! `komainu setup` on three unconfigured machines.

use std::net::SocketAddr;
use std::path::Path;

use komainu_lab::cluster::CLUSTER_STATE_WAIT_TIMEOUT;
use komainu_lab::topology::CLUSTER_SEGMENT;
use komainu_tests::fixtures::setup::set_up_all_machines;
use komainu_tests::https::tls_config_with_ca;
use komainu_tests::kit::{Client, Request};

#[test]
fn one_command_per_machine_sets_up_a_pair_with_a_witness() {
    let (bed, owner) = set_up_all_machines();

    // Every node, including the ones that joined, has certificates for remote administration.
    let tls = bed.cluster.node_file_path("lb1").with_file_name("tls");
    let [ca, cert, key] = ["ca.crt", "admin.crt", "admin.key"].map(|f| tls.join(f).display().to_string());
    for node in ["lb1", "lb2", "wit"] {
        let url = format!("https://{}:7801", bed.host(node).ipv4_address(CLUSTER_SEGMENT));
        let args = ["status", "--node", &url, "--ca", &ca, "--cert", &cert, "--key", &key];
        let status =
            bed.cluster.run_cli_on_lab_host("lb2", &args).unwrap().require_success("status").unwrap();
        assert!(status.stdout.contains(&owner), "{}", status.stdout);
        // The console presents a certificate from the same CA.
        let console = (bed.host(node).ipv4_address(CLUSTER_SEGMENT), 7803).into();
        let answer = bed.host("lb1").run_in_namespace(|| https_get(console, &tls.join("ca.crt"), "/login"));
        assert!(answer.contains("komainu user add"), "{node}: {answer}");
    }
}

/// Fetches a page over HTTPS. The server must present a certificate for `address` from the CA in
/// `authority`.
fn https_get(address: SocketAddr, authority: &Path, path: &str) -> String {
    let client = Client::new(address).timeout(CLUSTER_STATE_WAIT_TIMEOUT);
    let mut connection =
        client.tls(&tls_config_with_ca(authority), &address.ip().to_string()).connect().unwrap();
    let response = Request::get(path).host(&address.to_string()).send_on(&mut connection);
    response.map(|response| response.to_string()).unwrap_or_default()
}
