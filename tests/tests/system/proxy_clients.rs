//! Services in mode `http` with third-party software: WebSocket and gRPC clients and servers,
//! h2load and OpenSSL. `proxy_browser.rs` covers a browser and testssl.sh. All other proxy tests
//! use curl.

use std::io::{BufRead, BufReader, Write};
use std::net::{IpAddr, SocketAddr};
use std::process::{Command, Stdio};

use komainu_lab::cluster::document::Service;
use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, ClusterConfigBuilder, wait_for};
use komainu_lab::topology::SERVICE_SEGMENT;
use komainu_lab::{Lab, Process, standard};
use komainu_tests::grpc::{self, block_on_in_network_namespace};
use komainu_tests::http_service::{self, CA_FILE, assert_response_ends_with};
use komainu_tests::{GROUP_NAME, TestBed, vip, websocket, with_tolerant_health_checks};
use tonic::transport::{Certificate, ClientTlsConfig, Endpoint};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;

const GRPC_HOST: &str = "grpc.example";
const WEBSOCKET_HOST: &str = "sockets.example";
const GRPC_PORT: u16 = 9100;
const WEBSOCKET_PORT: u16 = 9200;

/// Returns a service with one backend on `be1` and a TCP health check.
fn single_backend_service(lab: &Lab, host: &str, port: u16, http: &str) -> Service {
    let name = host.split('.').next().unwrap();
    Service {
        health_toml: "type = \"tcp\"\ninterval_ms = 400\ntimeout_ms = 400\nfall = 20\n".to_owned(),
        backends: vec![(
            "be1".to_owned(),
            SocketAddr::new(lab.host("be1").ipv4_address(SERVICE_SEGMENT), port),
        )],
        ..http_service::https_service(lab, name, 0, &format!("hosts = [\"{host}\"]\n{http}"))
    }
}

fn build_cluster_config(lab: &Lab) -> ClusterConfigBuilder {
    ClusterConfigBuilder::default()
        .with_group(standard::web_group(lab))
        .with_service(single_backend_service(lab, GRPC_HOST, GRPC_PORT, "backend_protocol = \"h2\""))
        .with_service(single_backend_service(lab, WEBSOCKET_HOST, WEBSOCKET_PORT, ""))
        .with_service(with_tolerant_health_checks(http_service::https_service(
            lab,
            "shop",
            0,
            "hosts = [\"shop.example\"]",
        )))
}

/// Starts the cluster and the WebSocket server.
fn start_cluster() -> (TestBed, Process) {
    let mut server = None;
    let prepare = |bed: &mut TestBed| {
        let be1 = bed.host("be1");
        grpc::start_health_service(be1, GRPC_PORT);
        server = Some(websocket::start_echo_server(be1, WEBSOCKET_PORT, bed.cluster.lab.dir()));
    };
    let (bed, _) = http_service::start_cluster(
        &[GRPC_HOST, WEBSOCKET_HOST, "shop.example"],
        prepare,
        build_cluster_config,
    );
    (bed, server.unwrap())
}

#[test]
fn websockets_and_grpc_work_and_a_websocket_survives_a_switchover() {
    let (bed, _server) = start_cluster();
    let owner = bed.wait_for_owner();
    let ca = bed.cluster.lab.dir().join(CA_FILE);
    assert_h2load_succeeds(&bed);

    let authority = std::fs::read_to_string(&ca).unwrap();
    block_on_in_network_namespace(bed.client(), || async {
        // The channel connects to the VIP but uses the host name for SNI and `:authority`.
        let tls =
            ClientTlsConfig::new().ca_certificate(Certificate::from_pem(&authority)).domain_name(GRPC_HOST);
        let endpoint = Endpoint::from_shared(format!("https://{}", vip(0))).unwrap().tls_config(tls).unwrap();
        let channel =
            endpoint.origin(format!("https://{GRPC_HOST}").parse().unwrap()).connect().await.unwrap();
        let mut health = HealthClient::new(channel);
        for _ in 0..3 {
            let answer = health.check(HealthCheckRequest { service: "shop".to_owned() }).await.unwrap();
            assert_eq!(answer.into_inner().status(), ServingStatus::Serving);
        }
        let unknown = health.check(HealthCheckRequest { service: "none".to_owned() }).await.unwrap_err();
        assert_eq!(
            unknown.code(),
            tonic::Code::NotFound,
            "the status of a trailers-only response should be passed on"
        );
    });

    let mut command = websocket::client_command(WEBSOCKET_HOST, &vip(0).to_string(), &ca);
    command.stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut client = bed.client().run_in_namespace(|| command.spawn()).unwrap();
    let mut output_text = BufReader::new(client.stdout.take().unwrap()).lines();
    assert_eq!(output_text.next().unwrap().unwrap(), "held");
    bed.cluster.cli_expect_success("wit", &["switchover", GROUP_NAME]).unwrap();
    bed.wait_for_owner_other_than(&owner);
    client.stdin.take().unwrap().write_all(b"\n").unwrap();
    assert_eq!(output_text.next().unwrap().unwrap(), "done");
    assert!(client.wait().unwrap().success());
}

/// Sends many concurrent requests per connection, as browsers and gRPC clients do.
fn assert_h2load_succeeds(bed: &TestBed) {
    assert_response_ends_with(bed, vip(0), "https://shop.example/bytes/1000", &[], "\n200 2 ");
    let mut command = Command::new("h2load");
    command.args(["-n", "3000", "-c", "30", "-m", "10", &format!("--connect-to={}:443", vip(0))]);
    let output =
        bed.client().run_in_namespace(|| command.arg("https://shop.example/bytes/1000").output()).unwrap();
    let output_text = String::from_utf8_lossy(&output.stdout);
    for words in
        ["Application protocol: h2", "3000 succeeded, 0 failed, 0 errored, 0 timeout", "3000 2xx, 0 3xx"]
    {
        assert!(output_text.contains(words), "{words}: {output_text}");
    }
}

/// Returns the output of `openssl s_client` with the given options.
fn run_openssl_s_client(bed: &TestBed, at: IpAddr, options: &[&str]) -> String {
    let mut command = Command::new("openssl");
    command.args(["s_client", "-connect", &format!("{at}:443"), "-verify_return_error", "-CAfile"]);
    command.arg(bed.cluster.lab.dir().join(CA_FILE)).args(options).stdin(Stdio::null());
    let output = bed.client().run_in_namespace(|| command.output()).unwrap();
    String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned()
}

#[test]
fn proxy_accepts_only_modern_tls_versions_and_ciphers() {
    let (bed, _server) = start_cluster();
    let name = ["-servername", GRPC_HOST, "-verify_hostname", GRPC_HOST];
    let handshake = |more: &[&str]| run_openssl_s_client(&bed, vip(0), &[&name[..], more].concat());
    wait_for("a verified TLS connection", CLUSTER_STATE_WAIT_TIMEOUT, || match handshake(&[]) {
        output_text if output_text.contains("Verify return code: 0 (ok)") => Ok(()),
        output_text => Err(output_text),
    })
    .unwrap();
    let newest = handshake(&["-alpn", "h2"]);
    assert!(newest.contains("TLSv1.3") && newest.contains("ALPN protocol: h2"), "{newest}");
    let older = handshake(&["-tls1_2"]);
    assert!(older.contains("TLSv1.2") && older.contains("Cipher is ECDHE-"), "{older}");
    // Use security level 0, so that the OpenSSL client allows these old TLS versions and ciphers
    // and any rejection comes from the proxy.
    for refused in [
        &["-tls1_1", "-cipher", "ALL:@SECLEVEL=0"][..],
        &["-tls1", "-cipher", "ALL:@SECLEVEL=0"],
        &["-tls1_2", "-cipher", "AES128-SHA:AES256-GCM-SHA384:@SECLEVEL=0"],
        &["-tls1_2", "-cipher", "ECDHE-ECDSA-AES128-SHA:ECDHE-RSA-AES128-SHA:@SECLEVEL=0"],
    ] {
        let output_text = handshake(refused);
        assert!(output_text.contains("Cipher is (NONE)"), "{refused:?}: {output_text}");
    }
}
