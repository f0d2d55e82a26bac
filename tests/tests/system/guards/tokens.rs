//! Roles below `operator` do not see the tokens in visitors' paths.

use std::path::Path;
use std::process::Command;

use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, wait_for};
use komainu_lab::topology::SERVICE_SEGMENT;
use komainu_tests::TestBed;
use komainu_tests::kit::{Behaviour, Reply};

use super::Sites;

const TOKEN: &str = "purple-monkey";

fn tls_file(bed: &TestBed, name: &str) -> String {
    bed.cluster.lab.dir().join(Path::new("admin-tls").join(name)).display().to_string()
}

/// Lets `lb1` serve the remote admin API, and creates a certificate for each role.
fn enable_remote_api(bed: &mut TestBed) {
    let generate = |args: &[&str]| {
        let mut command = Command::new(bed.cluster.binary());
        let output =
            command.arg("certificate").args(args).args(["--dir", &tls_file(bed, "")]).output().unwrap();
        assert!(output.status.success(), "{output:?}");
    };
    let address: String = bed.host("lb1").ipv4_address(SERVICE_SEGMENT).to_string();
    generate(&["node", "lb1", &address]);
    for role in ["viewer", "manager", "operator"] {
        generate(&["client", role, "--role", role]);
    }
    let [certificate, key, ca] = ["lb1.crt", "lb1.key", "ca.crt"].map(|name| tls_file(bed, name));
    let section = format!(
        "[admin]\nlisten = \"{address}:7801\"\ncert_file = {certificate:?}\nkey_file = {key:?}\nclient_ca_file = {ca:?}\n"
    );
    bed.cluster.append_node_config("lb1", &section).unwrap();
}

fn run_as(bed: &TestBed, role: &str, args: &[&str]) -> String {
    let url = format!("https://{}:7801", bed.host("lb1").ipv4_address(SERVICE_SEGMENT));
    let [ca, certificate, key] =
        ["ca.crt", &format!("{role}.crt"), &format!("{role}.key")].map(|name| tls_file(bed, name));
    let connection: [&str; 9] =
        ["--json", "--node", &url, "--ca", &ca, "--cert", &certificate, "--key", &key];
    bed.cluster.run_cli_on_lab_host("client", &[args, &connection].concat()).unwrap().stdout
}

#[test]
fn only_operators_see_the_tokens_in_paths() {
    let sites = Sites::start(&[("shop", "")], Behaviour::always(Reply::status(500)), enable_remote_api);
    sites.request("shop", &format!("/password-reset/{TOKEN}"), &[]);
    let client: String = sites.bed.client().ipv4_address(SERVICE_SEGMENT).to_string();
    for command in [&["requests"][..], &["failures"], &["client", "show", &client]] {
        wait_for("the request to be listed", CLUSTER_STATE_WAIT_TIMEOUT, || {
            let listed: String = run_as(&sites.bed, "operator", command);
            if listed.contains(TOKEN) { Ok(()) } else { Err(listed) }
        })
        .unwrap();
        for role in ["viewer", "manager"] {
            let listed: String = run_as(&sites.bed, role, command);
            assert!(
                listed.contains("/password-reset/(hidden)") && !listed.contains(TOKEN),
                "{role}: {listed}"
            );
        }
    }
}
