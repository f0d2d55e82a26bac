//! Health checks that inspect responses: custom requests and expectations, non-conforming but
//! healthy servers, and greeting banners.

use std::io::BufRead;
use std::net::{SocketAddr, UdpSocket};
use std::process::Command;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use komainu_lab::Host;
use komainu_lab::cluster::document::Service;
use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, Status};
use komainu_lab::topology::SERVICE_SEGMENT;
use komainu_tests::kit::{Behaviour, Reply};
use komainu_tests::{
    GROUP_NAME, TestBed, TestCpuDemand, standard_web_cluster_config, toml_with_extra_service, vip,
};
use rustls::ServerConfig;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;

const BACKEND_BASE_PORT: u16 = 9000;
const HEALTH_CHECK_TOML: &str = r#"type = "http"
method = "POST"
path = "/rpc"
headers = ["X-Token: secret", "Content-Type: application/json"]
body = '{"method":"health"}'
expect_body_regex = '"state":\s*"(ok|degraded)"'
interval_ms = 400
timeout_ms = 400
rise = 1
fall = 2
"#;

/// Responds with status 200 and `body` as one chunk.
fn chunked_page(body: &str) -> Behaviour {
    let head = "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n";
    Behaviour::always(Reply::raw(format!("{head}{:x}\r\n{body}\r\n0\r\n\r\n", body.len()).as_bytes()))
}

/// Waits until the health check reason of `backend` in the service `extra` contains `words`. Each
/// node shows the result of its own latest check, which may lag behind the cluster's health state.
fn wait_for_health_reason(bed: &TestBed, backend: &str, words: &str) {
    let shows = |s: &Status| s.backend("extra", backend).is_some_and(|b| b.reason.contains(words));
    bed.cluster
        .wait_for_status(
            "lb1",
            &format!("the reason of {backend} to contain {words}"),
            CLUSTER_STATE_WAIT_TIMEOUT,
            shows,
        )
        .unwrap();
}

/// Neither backend replies to the UDP probe. The backend whose host is offline must be marked down,
/// and the other must stay up.
#[test]
fn udp_check_marks_an_offline_host_down_and_a_silent_backend_up() {
    let bed = TestBed::start_web_cluster(TestCpuDemand::Shared);
    let backends = ["be1", "be2"].map(|name| {
        let host = bed.host(name);
        let at = SocketAddr::new(host.ipv4_address(SERVICE_SEGMENT), BACKEND_BASE_PORT);
        (name, at, host.run_in_namespace(|| UdpSocket::bind(at)).unwrap())
    });
    let ignores_pings = |host: &Host| {
        host.run_in_namespace(|| std::fs::write("/proc/sys/net/ipv4/icmp_echo_ignore_all", "1")).unwrap();
    };
    ignores_pings(bed.host("be1"));
    // Without a `health` table, the check uses the service's protocol.
    let document = toml_with_extra_service(&bed.cluster.lab, |service| {
        service.protocol = "udp";
        service.health_toml = String::new();
        service.backends = backends.iter().map(|(name, at, _)| ((*name).to_owned(), *at)).collect();
    });
    let document = document.replace("[service.health]\n\n", "");
    bed.cluster.try_apply_config("lb1", &document).unwrap().require_success("apply").unwrap();
    for name in ["be1", "be2"] {
        bed.cluster.wait_for_backend_health("extra", name, "up", CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
    }
    let interface = bed.host("be2").interface_on_segment(SERVICE_SEGMENT).name.clone();
    let down = || Command::new("ip").args(["link", "set", &interface, "down"]).status().unwrap();
    assert!(bed.host("be2").run_in_namespace(down).success());
    bed.cluster.wait_for_backend_health("extra", "be2", "down", CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
    wait_for_health_reason(&bed, "be2", "neither ping nor ARP");
    wait_for_health_reason(&bed, "be1", "not refused");
}

/// Two services share a backend. One health check request serves both, and the response body
/// decides the health state in both.
#[test]
fn http_check_is_shared_between_services_and_matches_the_response_body() {
    let bed = TestBed::start_web_cluster(TestCpuDemand::Shared);
    let page = bed.serve("be1", BACKEND_BASE_PORT, chunked_page(r#"{"state": "ok"}"#));
    let server = page.address();
    let service = |name: &str, port: u16| Service {
        name: name.to_owned(),
        group: GROUP_NAME.to_owned(),
        address: (vip(0), port).into(),
        port_range_end: None,
        protocol: "tcp",
        mode: "nat",
        extra_toml: String::new(),
        health_toml: HEALTH_CHECK_TOML.to_owned(),
        backends: vec![("rpc".to_owned(), server)],
    };
    let document = standard_web_cluster_config(&bed.cluster.lab)
        .with_service(service("one", 9001))
        .with_service(service("two", 9002));
    bed.cluster.apply_config("lb1", &document).unwrap();
    let both = |health: &str| {
        for name in ["one", "two"] {
            bed.cluster.wait_for_backend_health(name, "rpc", health, CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
        }
    };
    both("up");
    let began = Instant::now();
    let request = page.take_requests().pop().unwrap();
    assert_eq!(request.first_line(), "POST /rpc HTTP/1.1");
    assert!(request.head.contains("\r\nX-Token: secret\r\n"), "{request:?}");
    assert_eq!(request.text(), r#"{"method":"health"}"#);

    // Each of the two balancers checks 2.5 times per second. Separate checks per service would make
    // 40 requests in 4 s.
    std::thread::sleep(Duration::from_secs(4));
    let requests = page.take_requests().len();
    let elapsed = began.elapsed();
    assert!(
        requests >= 8 && requests as f64 <= 6.5 * elapsed.as_secs_f64(),
        "{requests} requests in {elapsed:?}"
    );

    page.behave(chunked_page(r#"{"state": "lost"}"#));
    both("down");
    // A backend that stays down shows the latest reason, not the first.
    page.behave(chunked_page(r#"{"state": "broken"}"#));
    let newest = |s: &Status| {
        let reason = &s.backend("two", "rpc").unwrap().reason;
        reason.contains("does not match") && reason.contains("broken")
    };
    bed.cluster
        .wait_for_status("lb1", "the latest failure reason", CLUSTER_STATE_WAIT_TIMEOUT, newest)
        .unwrap();
    page.behave(chunked_page(r#"{"state": "degraded"}"#));
    both("up");

    // `export` returns the health check as it was applied.
    let exported = bed.cluster.cli_expect_success("lb2", &["export"]).unwrap().stdout;
    for line in HEALTH_CHECK_TOML.lines().filter(|l| l.starts_with("method") || l.starts_with("body")) {
        assert!(exported.contains(line), "{line} is not in {exported}");
    }
}

/// Responses that browsers accept but HTTP libraries reject.
const NONCONFORMING_RESPONSES: [&[u8]; 6] = [
    b"ICY 200 OK\r\nicy-name: radio\r\n\r\n\xff\xfb",
    b"HTTP/1.0 200\nno colon\n\nbare line feeds",
    b"\xef\xbb\xbfHTTP/1.1 200 OK\r\n\r\nbehind a byte-order mark",
    b"HTTP/1.1 200 OK\r\ncontent-length: 5\r\ncontent-length: 6\r\n\r\nhello",
    b"HTTP/1.1 100 Continue\r\n\r\nHTTP/0.9 200 OK\n\n",
    b"<html>no head at all</html>",
];

/// For each server: its greeting banner, the command with which the health check ends the session,
/// and the expected health state.
const SERVER_BANNER_TEST_CASES: [(&str, &str, &str); 4] = [
    ("220-mx.example\r\n220 ESMTP\r\n", "QUIT\r\n", "up"),
    ("* OK IMAP4rev1 ready\r\n", "1 LOGOUT\r\n", "up"),
    ("SSH-2.0-OpenSSH_9.2\r\n", "", "up"),
    ("421 4.3.2 Shutting down\r\n", "", "down"),
];

#[test]
fn checks_accept_nonconforming_http_responses_and_interpret_greetings() {
    let bed = TestBed::start_web_cluster(TestCpuDemand::Shared);
    let host = bed.host("be1");
    let server = |i: usize| {
        (format!("odd{i}"), SocketAddr::new(host.ipv4_address(SERVICE_SEGMENT), BACKEND_BASE_PORT + i as u16))
    };
    let servers: Vec<(String, SocketAddr)> = (0..NONCONFORMING_RESPONSES.len()).map(server).collect();
    for ((_, at), response) in servers.iter().zip(NONCONFORMING_RESPONSES) {
        bed.serve_at("be1", *at, Behaviour::always(Reply::raw(response)));
    }
    let document = toml_with_extra_service(&bed.cluster.lab, |service| {
        service.health_toml = "type = \"http\"\ninterval_ms = 400\ntimeout_ms = 400\n".to_owned();
        service.backends = servers.clone();
    });
    bed.cluster.try_apply_config("lb1", &document).unwrap().require_success("apply").unwrap();
    for (name, _) in &servers {
        bed.cluster.wait_for_backend_health("extra", name, "up", CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
    }

    let servers: Vec<(String, SocketAddr)> = (10..10 + SERVER_BANNER_TEST_CASES.len()).map(server).collect();
    let greeting = servers.iter().zip(SERVER_BANNER_TEST_CASES).map(|((_, at), (greeting, ..))| {
        let (goodbye_channel, goodbyes) = mpsc::channel();
        let server = Behaviour::tcp(move |connection| {
            let mut goodbye = String::new();
            let _ = connection.send(greeting);
            let _ = connection.read_line(&mut goodbye);
            goodbye_channel.send(goodbye).map_err(std::io::Error::other)
        });
        bed.serve_at("be1", *at, server);
        goodbyes
    });
    let greeting: Vec<mpsc::Receiver<String>> = greeting.collect();
    let document = toml_with_extra_service(&bed.cluster.lab, |service| {
        // Use a timeout that outlasts a stall of the test machine, because a health check that
        // times out does not send the expected QUIT or LOGOUT command.
        service.health_toml =
            "type = \"greeting\"\ninterval_ms = 2000\ntimeout_ms = 2000\nfall = 1\n".to_owned();
        service.backends = servers.clone();
    });
    bed.cluster.try_apply_config("lb1", &document).unwrap().require_success("apply").unwrap();
    for (((name, _), (greeting, goodbye, health)), goodbye_channel) in
        servers.iter().zip(SERVER_BANNER_TEST_CASES).zip(&greeting)
    {
        bed.cluster.wait_for_backend_health("extra", name, health, CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
        let last = greeting.lines().last().unwrap();
        wait_for_health_reason(&bed, name, &format!("\"{last}"));
        assert_eq!(goodbye_channel.recv_timeout(CLUSTER_STATE_WAIT_TIMEOUT).unwrap(), goodbye, "{greeting}");
    }
}

/// An expired X.509 version 1 certificate with a SHA-1 signature, as found on old appliances.
const LEGACY_SHA1_CERTIFICATE: &[u8] = include_bytes!("../../../node/health/src/probe/testdata/old.pem");
const LEGACY_CERTIFICATE_KEY: &[u8] = include_bytes!("../../../node/health/src/probe/testdata/old.key");

/// Presents a certificate without parsing it.
#[derive(Debug)]
struct FixedCertificateResolver(Arc<CertifiedKey>);

impl ResolvesServerCert for FixedCertificateResolver {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.0.clone())
    }
}

#[test]
fn backend_with_a_legacy_certificate_is_up_unless_tls_verify_is_set() {
    let bed = TestBed::start_web_cluster(TestCpuDemand::Shared);
    let provider = komainu_tests::kit::tls::crypto_provider();
    let key = PrivateKeyDer::from_pem_slice(LEGACY_CERTIFICATE_KEY).unwrap();
    let key = provider.key_provider.load_private_key(key).unwrap();
    let chain = CertificateDer::pem_slice_iter(LEGACY_SHA1_CERTIFICATE).collect::<Result<_, _>>().unwrap();
    let config = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_cert_resolver(Arc::new(FixedCertificateResolver(Arc::new(CertifiedKey::new(chain, key)))));
    let at = bed
        .serve("be1", BACKEND_BASE_PORT, Behaviour::always(Reply::ok("")).over_tls(Arc::new(config)))
        .address();
    let document = |verify: bool| {
        toml_with_extra_service(&bed.cluster.lab, |service| {
            service.health_toml =
                format!("type = \"https\"\ntls_verify = {verify}\ninterval_ms = 500\ntimeout_ms = 500\n");
            service.backends = vec![("old".to_owned(), at)];
        })
    };
    for (verify, health) in [(false, "up"), (true, "down")] {
        bed.cluster.try_apply_config("lb1", &document(verify)).unwrap().require_success("apply").unwrap();
        bed.cluster.wait_for_backend_health("extra", "old", health, CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
    }
}
