//! Remote administration, which always requires mutual TLS.

use std::io::{ErrorKind, Read};
use std::net::{SocketAddr, TcpStream};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, CliOutput, Status};
use komainu_lab::topology::{CLUSTER_SEGMENT, SERVICE_SEGMENT, StandardTopology};
use komainu_lab::traffic::pinger::Pingers;
use komainu_tests::grpc::{block_on_in_network_namespace, connect_tls};
use komainu_tests::kit::Client;
use komainu_tests::pki::{CertificateAuthority, IssuedCertificate};
use komainu_tests::{RESPONSE_TIMEOUT, TestBed, TestCpuDemand, tcp_echo_address};
use tonic_health::pb::{HealthCheckRequest, health_client::HealthClient};

use crate::cluster::{wait_until_all_backends_serve, web_config_with_lenient_checks};

const ADMIN_API_PORT: u16 = 7801;
const PEER_PORT: u16 = 7800;
/// The number of idle connections that the test opens. These connections may delay another client
/// by at most [`MAX_CLIENT_DELAY`]. That limit is shorter than the TLS handshake timeout.
const IDLE_CONNECTION_COUNT: usize = 161;
const MAX_CLIENT_DELAY: Duration = Duration::from_secs(4);

/// Starts a cluster whose balancers serve the admin API on the service network. Also returns the CA
/// that they trust.
fn start_cluster() -> (TestBed, CertificateAuthority) {
    let mut bed = TestBed::new_stopped(TestCpuDemand::Shared, StandardTopology::default());
    let ours = CertificateAuthority::new("ours");
    let dir = bed.cluster.lab.dir().to_owned();
    std::fs::write(dir.join("ca.pem"), ours.certificate_pem()).unwrap();
    for node in ["lb1", "lb2"] {
        let address = bed.host(node).ipv4_address(SERVICE_SEGMENT);
        let (cert, key) = ours.issue(node, &address.to_string()).write(&dir, node);
        let text = format!(
            "[admin]\nlisten = \"{address}:{ADMIN_API_PORT}\"\ncert_file = {cert:?}\nkey_file = {key:?}\nclient_ca_file = {:?}\n",
            dir.join("ca.pem")
        );
        bed.cluster.append_node_config(node, &text).unwrap();
    }
    bed.start_nodes();
    let document = web_config_with_lenient_checks(&bed.cluster.lab);
    bed.cluster.apply_config("lb1", &document).unwrap();
    (bed, ours)
}

fn admin_address(bed: &TestBed, node: &str) -> SocketAddr {
    (bed.host(node).ipv4_address(SERVICE_SEGMENT), ADMIN_API_PORT).into()
}

/// Runs the CLI on the client host against a balancer.
fn run_remote_cli(
    bed: &TestBed,
    node: &str,
    ca: &Path,
    (cert, key): &(PathBuf, PathBuf),
    args: &[&str],
) -> CliOutput {
    let url = format!("https://{}", admin_address(bed, node));
    let paths = [ca, cert, key].map(|p| p.display().to_string());
    let mut all = args.to_vec();
    all.extend(["--node", &url, "--ca", &paths[0], "--cert", &paths[1], "--key", &paths[2]]);
    bed.cluster.run_cli_on_lab_host("client", &all).unwrap()
}

/// Waits until `node` logs that it rejected a connection from the client host for `reason`.
fn wait_for_rejection_log(bed: &TestBed, node: &str, reason: &str) {
    let peer = format!("{}:", bed.client().ipv4_address(SERVICE_SEGMENT));
    bed.cluster
        .wait_for_log_line(node, &["rejected a client", &peer, reason], CLUSTER_STATE_WAIT_TIMEOUT)
        .unwrap();
}

#[test]
fn trusted_certificate_allows_remote_administration_through_either_balancer() {
    let (bed, ours) = start_cluster();
    let dir = bed.cluster.lab.dir();
    let alice = ours.issue("alice", "client").write(dir, "alice");
    let query_node = || {
        let asked = Instant::now();
        let status = run_remote_cli(&bed, "lb1", &dir.join("ca.pem"), &alice, &["history"]);
        assert!(status.status.success(), "{status:?}");
        asked.elapsed()
    };
    let usual = query_node();
    // Regression test: a client waited 24 s for the handshakes of idle connections to time out.
    let at = admin_address(&bed, "lb1");
    let silent = bed.client().run_in_namespace(|| {
        (0..IDLE_CONNECTION_COUNT).map(|_| TcpStream::connect_timeout(&at, RESPONSE_TIMEOUT)).collect()
    });
    let silent: std::io::Result<Vec<TcpStream>> = silent;
    let took = query_node();
    assert!(took < usual + MAX_CLIENT_DELAY, "{took:?}, {usual:?} before");
    drop(silent.unwrap());
    // Regression test: unauthenticated connections to the peer port were never closed.
    let peers = SocketAddr::new(bed.host("lb1").ipv4_address(CLUSTER_SEGMENT), PEER_PORT);
    let connect = |_| TcpStream::connect_timeout(&peers, RESPONSE_TIMEOUT).unwrap();
    let silent: Vec<TcpStream> =
        bed.host("lb2").run_in_namespace(|| (0..IDLE_CONNECTION_COUNT).map(connect).collect());
    let mut oldest = &silent[0];
    oldest.set_read_timeout(Some(RESPONSE_TIMEOUT)).unwrap();
    let closed = oldest.read_to_end(&mut Vec::new());
    assert!(closed.as_ref().map_or_else(|e| e.kind() != ErrorKind::WouldBlock, |_| true), "{closed:?}");
    query_node();
    drop(silent);
    for (node, weight) in [("lb1", "5"), ("lb2", "6")] {
        let ca = dir.join("ca.pem");
        let change = run_remote_cli(&bed, node, &ca, &alice, &["backend", "weight", "web/be1", weight]);
        assert!(change.status.success(), "{change:?}");
        let history = run_remote_cli(&bed, node, &ca, &alice, &["history"]);
        let newest = history.stdout.lines().nth(1).unwrap_or_default().to_owned();
        assert!(newest.contains("cn alice"), "{history:?}");
    }
    assert!(!bed.cluster.node_log("lb2").contains("rejected a client"));
}

#[test]
fn client_without_a_trusted_certificate_is_rejected_and_logged() {
    let (bed, ours) = start_cluster();
    let theirs = CertificateAuthority::new("theirs");
    let dir = bed.cluster.lab.dir();
    let (ca, their_ca) = (dir.join("ca.pem"), dir.join("their-ca.pem"));
    std::fs::write(&their_ca, theirs.certificate_pem()).unwrap();
    let before = bed.cluster.cli_expect_success("lb1", &["export"]).unwrap().stdout;
    let drain = ["backend", "weight", "web/be1", "9"];

    let mallory = theirs.issue("mallory", "client").write(dir, "mallory");
    let refused = run_remote_cli(&bed, "lb1", &ca, &mallory, &drain);
    assert_eq!(refused.status.code(), Some(1), "{refused:?}");
    wait_for_rejection_log(&bed, "lb1", "not issued by a CA");

    // A CA with the same name but a different key is not trusted.
    let namesake = CertificateAuthority::new("ours").issue("mallory", "client").write(dir, "namesake");
    let refused = run_remote_cli(&bed, "lb1", &ca, &namesake, &drain);
    assert_eq!(refused.status.code(), Some(1), "{refused:?}");

    let alice = ours.issue("alice", "client").write(dir, "alice");
    let refused = run_remote_cli(&bed, "lb1", &their_ca, &alice, &drain);
    assert_eq!(refused.status.code(), Some(1), "the client should reject an untrusted node: {refused:?}");
    wait_for_rejection_log(&bed, "lb1", "rejected this node");

    let url = format!("https://{}", admin_address(&bed, "lb1"));
    let query_node = |client: Option<IssuedCertificate>| {
        let (url, ca) = (&url, ours.certificate_pem());
        block_on_in_network_namespace(bed.client(), || async move {
            // With TLS 1.3 a client learns that it was rejected only when it reads (RFC 8446
            // §4.4.2.4).
            let channel = connect_tls(url, &ca, client.as_ref()).await?;
            let answer = HealthClient::new(channel).check(HealthCheckRequest::default()).await;
            answer.map_err(|e| e.to_string())
        })
    };
    query_node(None).expect_err("a client without a certificate should be rejected");
    wait_for_rejection_log(&bed, "lb1", "no certificate");
    query_node(Some(ours.issue("bob", "client")))
        .expect("a client with a trusted certificate should be accepted");

    for plaintext_request in
        [&b"GET / HTTP/1.1\r\nHost: lb1\r\n\r\n"[..], b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"]
    {
        let client = Client::new(admin_address(&bed, "lb1")).on(bed.client());
        let mut answer = Vec::new();
        // A reset counts as a rejection, like a normal close.
        let _ = client.open_with(plaintext_request).unwrap().read_to_end(&mut answer);
        // The response is at most a TLS alert, which has content type 21 (RFC 8446 §6).
        assert!(answer.first().is_none_or(|&first| first == 21), "{answer:?}");
    }
    wait_for_rejection_log(&bed, "lb1", "did not use TLS");
    assert_eq!(bed.cluster.cli_expect_success("lb1", &["export"]).unwrap().stdout, before);
}

/// Runs the maintenance script from the manual, changing only its addresses.
#[test]
fn maintenance_script_from_the_manual_drains_and_re_enables_a_machine() {
    const API_MANUAL_PAGE: &str = include_str!("../../../docs/api.md");
    let (bed, ours) = start_cluster();
    bed.wait_for_owner();
    bed.cluster.wait_for_all_backends_up(CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
    wait_until_all_backends_serve(&bed);
    let dir = bed.cluster.lab.dir();
    let admin = ours.issue("admin", "client");
    for (name, text) in
        [("ca.crt", &ours.certificate_pem()), ("admin.crt", &admin.cert), ("admin.key", &admin.key)]
    {
        std::fs::write(dir.join(name), text).unwrap();
    }
    // A fake `ssh` replaces the maintenance work on the machine.
    let (ssh, worked) = (dir.join("ssh"), dir.join("worked"));
    std::fs::write(&ssh, "#!/bin/sh\necho \"$@\" >worked\n").unwrap();
    std::fs::set_permissions(&ssh, std::fs::Permissions::from_mode(0o755)).unwrap();
    let path = format!("{}:{}", dir.display(), std::env::var("PATH").unwrap());

    let machine = bed.host("be1").ipv4_address(SERVICE_SEGMENT).to_string();
    let written = API_MANUAL_PAGE.split("```").find(|block| block.contains("can_be_stopped")).unwrap();
    let mut script = written.strip_prefix("sh\n").unwrap().to_owned();
    for (example, here) in [
        ("machine=192.0.2.11\n", format!("machine={machine}\n")),
        ("192.0.2.2:7801", admin_address(&bed, "lb1").to_string()),
    ] {
        assert!(script.contains(example), "{example}: {script}");
        script = script.replace(example, &here);
    }

    let connections =
        Pingers::start(bed.client(), tcp_echo_address(0), 48, Duration::from_millis(50), RESPONSE_TIMEOUT);
    let connections = connections.unwrap();
    assert!(connections.report().iter().any(|c| c.backend == "be1"));
    let is = |admin: &str| {
        // The IPv6 services use a different backend address, so they are not affected.
        let all = |s: &Status| {
            ["web", "talk", "echo"].iter().all(|service| s.backend(service, "be1").unwrap().admin == admin)
        };
        bed.cluster.wait_for_status("lb2", admin, CLUSTER_STATE_WAIT_TIMEOUT, all).unwrap();
    };
    let client = bed.client();
    let run = || Command::new("sh").args(["-c", &script]).current_dir(dir).env("PATH", &path).output();
    let output = std::thread::scope(|scope| {
        let running = scope.spawn(|| client.run_in_namespace(run));
        is("draining");
        assert!(connections.wait_for_replies(10, CLUSTER_STATE_WAIT_TIMEOUT));
        assert!(!worked.exists(), "the script did not wait for the connections");
        drop(connections);
        running.join().unwrap().unwrap()
    });
    assert!(output.status.success() && output.stderr.is_empty(), "{output:?}");
    assert_eq!(std::fs::read_to_string(&worked).unwrap(), format!("root@{machine} apt-get -y upgrade\n"));
    is("enabled");
}

#[test]
fn remote_login_set_does_not_take_the_clusters_ca_for_the_providers() {
    let (bed, ours) = start_cluster();
    let dir = bed.cluster.lab.dir();
    let credentials = ours.issue("admin", "admin.example").write(dir, "admin");
    let line = "login set oidc --issuer https://sso.invalid --client-id lb --admin staff";
    let words: Vec<&str> = line.split(' ').collect();
    run_remote_cli(&bed, "lb1", &dir.join("ca.pem"), &credentials, &words).require_success(line).unwrap();
    let methods = bed.cluster.cli_expect_success("lb1", &["login", "list"]).unwrap().stdout;
    assert!(methods.contains("the system's"), "{methods}");
}
