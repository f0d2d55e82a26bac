//! Tests certificate orders against a mock ACME CA. This CA sends a challenge for a host name that
//! the cluster did not order.

use std::fs;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, wait_for};
use komainu_lab::topology::{SERVICE_SEGMENT, StandardTopology};
use komainu_tests::kit::{Backend, Behaviour, Message, Reply, tls};
use komainu_tests::pki::CertificateAuthority;
use komainu_tests::{TestBed, TestCpuDemand};
use serde_json::{Value, json};

use super::write_executable;

/// Starts the mock CA on the client host, and creates an ACME account with it.
fn start_ca(bed: &TestBed) -> Arc<Backend> {
    let address = bed.client().ipv4_address(SERVICE_SEGMENT);
    let authority = CertificateAuthority::new("mock CA");
    let config = tls::server(&authority.issue("mock CA server", &address.to_string()));
    let url = format!("https://{address}:14000");
    let directory = format!("{url}/directory");
    let ca = bed.serve(
        "client",
        14_000,
        Behaviour::http(move |request| respond(request.path(), &url)).over_tls(config),
    );
    let root = bed.cluster.lab.dir().join("root.pem").display().to_string();
    fs::write(&root, authority.certificate_pem()).unwrap();
    bed.cluster
        .cli_expect_success(
            "lb1",
            &["certificate", "account", "--agree-terms", "--directory", &directory, "--root", &root],
        )
        .unwrap();
    ca
}

/// Returns the payloads of the new-order requests that the CA has received.
fn received_orders(ca: &Backend) -> Vec<Value> {
    let payload = |request: &Message| {
        let signed: Value = serde_json::from_slice(&request.body).ok()?;
        serde_json::from_slice(&URL_SAFE_NO_PAD.decode(signed["payload"].as_str()?).ok()?).ok()
    };
    ca.requests().iter().filter(|request| request.path() == "/new-order").filter_map(payload).collect()
}

/// Responds to one ACME request, without verifying its signature.
fn respond(path: &str, url: &str) -> Reply {
    let at = |path: &str| format!("{url}/{path}");
    let response = match path {
        "/directory" => json!({
            "newNonce": at("nonce"), "newAccount": at("account"), "newOrder": at("new-order"),
            "meta": { "profiles": { "shortlived": "Six days" } },
        }),
        "/new-order" | "/order" => {
            json!({ "status": "pending", "authorizations": [at("authorization")], "finalize": at("finalize") })
        }
        "/authorization" => json!({
            "status": "pending",
            "identifier": { "type": "dns", "value": "intern.example\nother.example" },
            "challenges": [{ "type": "dns-01", "url": at("challenge"), "token": "token", "status": "pending" }],
        }),
        _ => json!({ "status": "valid" }),
    };
    let body = if path == "/nonce" { String::new() } else { response.to_string() };
    Reply::ok(&body).header("Replay-Nonce: nonce").header(&format!("Location: {url}/order"))
}

/// Orders a certificate and waits until its error contains `expected`.
fn assert_order_fails_with(bed: &TestBed, name: &str, options: &[&str], expected: &str) {
    bed.cluster
        .cli_expect_success("lb1", &[&["certificate", "order", name, "--dns"][..], options].concat())
        .unwrap();
    wait_for(&format!("the error {expected:?}"), CLUSTER_STATE_WAIT_TIMEOUT, || {
        let all: Vec<Value> = bed.cluster.run_cli_and_parse_json("lb1", &["certificate", "list"]).unwrap();
        let has_error =
            |c: &Value| c["name"] == name && c["order_error"].as_str().is_some_and(|e| e.contains(expected));
        if all.iter().any(has_error) { Ok(()) } else { Err(format!("{all:?}")) }
    })
    .unwrap();
}

#[test]
fn dns_command_runs_only_for_requested_hosts_and_the_order_names_the_acme_profile() {
    let mut bed = TestBed::new_stopped(TestCpuDemand::Shared, StandardTopology::default());
    let (command, calls) = (bed.cluster.lab.dir().join("dns"), bed.cluster.lab.dir().join("calls"));
    write_executable(
        &command,
        &format!("#!/bin/sh\necho \"$@\" >>{}\necho \"called with $2\" >&2\nexit 1\n", calls.display()),
    );
    bed.cluster.append_node_config("lb1", &format!("\n[acme]\ndns_command = {command:?}\n")).unwrap();
    bed.start_nodes();
    let ca = start_ca(&bed);
    let last_profile = || received_orders(&ca).last().unwrap()["profile"].clone();
    let (host, rejected) = (["--host", "intern.example"], "not a host of this order");

    assert_order_fails_with(&bed, "plain", &host, rejected);
    assert!(!calls.exists(), "{:?}", fs::read_to_string(&calls));
    assert_eq!(last_profile(), Value::Null);

    assert_order_fails_with(&bed, "short", &[host, ["--profile", "shortlived"]].concat(), rejected);
    assert_eq!(last_profile(), "shortlived");
    // An order keeps its ACME profile if `--profile` is omitted.
    assert_order_fails_with(&bed, "short", &[], rejected);
    assert_eq!(received_orders(&ca).len(), 3);
    assert_eq!(last_profile(), "shortlived");
    assert_order_fails_with(&bed, "short", &["--profile", "eternal"], "does not offer the profile");
}
