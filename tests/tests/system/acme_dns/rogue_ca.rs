//! Tests certificate orders against a mock ACME CA. This CA sends a challenge for a host name that
//! the cluster did not order.

use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, Mutex};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, wait_for};
use komainu_lab::topology::{SERVICE_SEGMENT, StandardTopology};
use komainu_tests::pki::CertificateAuthority;
use komainu_tests::{RESPONSE_TIMEOUT, TestBed, TestCpuDemand};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ServerConfig, ServerConnection, StreamOwned};
use serde_json::{Value, json};

use super::write_executable;

/// The payloads of the new-order requests that the CA has received.
type ReceivedAcmeOrders = Arc<Mutex<Vec<Value>>>;

/// Starts the mock CA on the client host, and creates an ACME account with it.
fn start_ca(bed: &TestBed) -> ReceivedAcmeOrders {
    let address = bed.client().ipv4_address(SERVICE_SEGMENT);
    let authority = CertificateAuthority::new("mock CA");
    let issued = authority.issue("mock CA server", &address.to_string());
    let chain = vec![CertificateDer::from_pem_slice(issued.cert.as_bytes()).unwrap()];
    let key = PrivateKeyDer::from_pem_slice(issued.key.as_bytes()).unwrap();
    let tls = ServerConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()));
    let tls = tls.with_safe_default_protocol_versions().unwrap().with_no_client_auth();
    let tls = Arc::new(tls.with_single_cert(chain, key).unwrap());
    let listener = bed.client().run_in_namespace(|| TcpListener::bind((address, 14_000))).unwrap();
    let (url, orders) = (format!("https://{address}:14000"), ReceivedAcmeOrders::default());
    let (directory, received) = (format!("{url}/directory"), orders.clone());
    std::thread::spawn(move || {
        for stream in listener.incoming().map_while(Result::ok) {
            stream.set_read_timeout(Some(RESPONSE_TIMEOUT)).unwrap();
            handle_request(
                StreamOwned::new(ServerConnection::new(tls.clone()).unwrap(), stream),
                &url,
                &received,
            );
        }
    });
    let root = bed.cluster.lab.dir().join("root.pem").display().to_string();
    fs::write(&root, authority.certificate_pem()).unwrap();
    bed.cluster
        .cli_expect_success(
            "lb1",
            &["certificate", "account", "--agree-terms", "--directory", &directory, "--root", &root],
        )
        .unwrap();
    orders
}

/// Responds to one ACME request, without verifying its signature.
fn handle_request(
    stream: StreamOwned<ServerConnection, TcpStream>,
    url: &str,
    orders: &ReceivedAcmeOrders,
) -> Option<()> {
    let mut reader = BufReader::new(stream);
    let head: Vec<String> =
        reader.by_ref().lines().map_while(Result::ok).take_while(|line| !line.is_empty()).collect();
    let length =
        head.iter().find_map(|line| line.to_lowercase().strip_prefix("content-length: ")?.parse().ok());
    let mut body = vec![0; length.unwrap_or(0)];
    reader.read_exact(&mut body).ok()?;
    let path = head.first()?.split(' ').nth(1)?;
    if path == "/new-order" {
        let payload =
            URL_SAFE_NO_PAD.decode(serde_json::from_slice::<Value>(&body).ok()?["payload"].as_str()?).ok()?;
        orders.lock().unwrap().push(serde_json::from_slice(&payload).ok()?);
    }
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
    let stream = reader.get_mut();
    let headers = format!(
        "Connection: close\r\nReplay-Nonce: nonce\r\nLocation: {url}/order\r\nContent-Length: {}",
        body.len()
    );
    write!(stream, "HTTP/1.1 200 OK\r\n{headers}\r\n\r\n{body}").ok()?;
    stream.conn.send_close_notify();
    stream.flush().ok()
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
    bed.cluster.start_all().unwrap();
    bed.cluster.wait_until_cluster_formed(CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
    let orders = start_ca(&bed);
    let last_profile = || orders.lock().unwrap().last().unwrap()["profile"].clone();
    let (host, rejected) = (["--host", "intern.example"], "not a host of this order");

    assert_order_fails_with(&bed, "plain", &host, rejected);
    assert!(!calls.exists(), "{:?}", fs::read_to_string(&calls));
    assert_eq!(last_profile(), Value::Null);

    assert_order_fails_with(&bed, "short", &[host, ["--profile", "shortlived"]].concat(), rejected);
    assert_eq!(last_profile(), "shortlived");
    // An order keeps its ACME profile if `--profile` is omitted.
    assert_order_fails_with(&bed, "short", &[], rejected);
    assert_eq!(orders.lock().unwrap().len(), 3);
    assert_eq!(last_profile(), "shortlived");
    assert_order_fails_with(&bed, "short", &["--profile", "eternal"], "does not offer the profile");
}
