//! Tests the probes against real sockets on the loopback interface.

mod site;

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, UdpSocket};

use super::*;

const LOOPBACK_ADDRESSES: [IpAddr; 2] = [IpAddr::V4(Ipv4Addr::LOCALHOST), IpAddr::V6(Ipv6Addr::LOCALHOST)];

fn health_check_of_type(kind: CheckType) -> HealthCheck {
    HealthCheck { kind, timeout_ms: 2000, ..HealthCheck::default() }
}

async fn run_check(address: SocketAddr, check: &HealthCheck) -> CheckResult {
    NetworkProber::new().check(address, check, false).await
}

async fn read_request(stream: &mut (impl AsyncReadExt + Unpin)) -> String {
    let mut request = Vec::new();
    while !request.ends_with(b"\r\n\r\n") {
        let byte = stream.read_u8().await.unwrap();
        request.push(byte);
    }
    String::from_utf8(request).unwrap()
}

/// Starts a server that sends `response` on every connection. The channel yields the requests.
async fn http_server(
    ip: IpAddr,
    response: &'static [u8],
) -> (SocketAddr, tokio::sync::mpsc::Receiver<String>) {
    let listener = TcpListener::bind((ip, 0)).await.unwrap();
    let address = listener.local_addr().unwrap();
    let (tx, rx) = tokio::sync::mpsc::channel(16);
    tokio::spawn(async move {
        loop {
            let (mut stream, _) = listener.accept().await.unwrap();
            let request = read_request(&mut stream).await;
            let _ = stream.write_all(response).await;
            let _ = tx.send(request).await;
        }
    });
    (address, rx)
}

/// Returns an address on which no server is listening.
async fn closed_port(ip: IpAddr) -> SocketAddr {
    TcpListener::bind((ip, 0)).await.unwrap().local_addr().unwrap()
}

fn assert_passed(result: &CheckResult, begins: &str) {
    assert!(result.has_passed() && result.reason.starts_with(begins), "{result:?}, expected {begins}…");
}

fn assert_failed(result: &CheckResult, reason: &str) {
    assert!(!result.has_passed() && result.reason == reason, "{result:?}, expected {reason}");
}

#[tokio::test]
async fn tcp_connects_or_is_refused() {
    for ip in LOOPBACK_ADDRESSES {
        let listener = TcpListener::bind((ip, 0)).await.unwrap();
        assert_passed(
            &run_check(listener.local_addr().unwrap(), &health_check_of_type(CheckType::Tcp)).await,
            "connected in ",
        );
        assert_failed(
            &run_check(closed_port(ip).await, &health_check_of_type(CheckType::Tcp)).await,
            "connection refused",
        );
    }
}

#[tokio::test]
async fn http_check_verifies_the_status() {
    for ip in LOOPBACK_ADDRESSES {
        let (address, _rx) = http_server(ip, b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nhi").await;
        assert_passed(&run_check(address, &health_check_of_type(CheckType::Http)).await, "200 OK in ");
        let (address, _rx) =
            http_server(ip, b"HTTP/1.1 503 Service Unavailable\r\ncontent-length: 0\r\n\r\n").await;
        assert_failed(
            &run_check(address, &health_check_of_type(CheckType::Http)).await,
            "status 503, expected 200–399",
        );
        let only_503 = HealthCheck { expect_status: (503, 503), ..health_check_of_type(CheckType::Http) };
        assert_passed(&run_check(address, &only_503).await, "503 Service Unavailable in ");
        assert_failed(
            &run_check(closed_port(ip).await, &health_check_of_type(CheckType::Http)).await,
            "connection refused",
        );
    }
}

#[tokio::test]
async fn status_429_from_a_vault_standby_is_a_replica_and_otherwise_a_full_server() {
    const VAULT_PATH: &str = "/v1/sys/health";
    for (path, content_type, body, is_standby) in [
        (VAULT_PATH, "application/json", r#"{"sealed":false,"standby":true}"#, true),
        // The response to `HEAD` has no body.
        (VAULT_PATH, "application/json", "", true),
        ("/v1/sys/health?perfstandbyok=true", "application/json", "", true),
        ("/healthz", "application/json", r#"{ "standby": true }"#, true),
        ("/healthz", "application/json", r#"{"standby":false,"performance_standby":true}"#, false),
        ("/healthz", "application/json", "", false),
        ("/v1/sys/health?standbyok=true", "application/json", "", false),
        (VAULT_PATH, "application/json", r#"{"errors":["rate limit quota exceeded"]}"#, false),
        (VAULT_PATH, "text/html", "", false),
    ] {
        let response =
            format!("HTTP/1.1 429 Too Many Requests\r\nContent-Type: {content_type}\r\n\r\n{body}");
        let (address, _rx) = http_server(LOOPBACK_ADDRESSES[0], response.leak().as_bytes()).await;
        let check = HealthCheck { path: path.to_owned(), ..health_check_of_type(CheckType::Http) };
        let result = run_check(address, &check).await;
        let expected = match is_standby {
            true => (Outcome::Failed, None, true),
            false => (Outcome::Inconclusive, Some(OverloadSign::Full), false),
        };
        assert_eq!((result.outcome, result.overload, result.has_found_replica()), expected, "{path} {body}");
    }
}

#[tokio::test]
async fn full_server_that_keeps_the_connection_open_does_not_delay_the_check() {
    let listener = TcpListener::bind((LOOPBACK_ADDRESSES[0], 0)).await.unwrap();
    let server = async {
        let (mut stream, _) = listener.accept().await.unwrap();
        stream.write_all(b"HTTP/1.1 429 Too Many Requests\r\n\r\n").await.unwrap();
        stream
    };
    let check = health_check_of_type(CheckType::Http);
    let (result, _open) = tokio::join!(run_check(listener.local_addr().unwrap(), &check), server);
    assert!(result.is_full() && result.reason.starts_with("status 429"), "{result:?}");
}

#[tokio::test]
async fn http_sends_path_and_host() {
    let (address, mut rx) = http_server(LOOPBACK_ADDRESSES[0], b"HTTP/1.1 204 No Content\r\n\r\n").await;
    let named = HealthCheck {
        path: "/healthz?deep=1".to_owned(),
        host: Some("www.example.org".to_owned()),
        ..health_check_of_type(CheckType::Http)
    };
    assert_passed(&run_check(address, &named).await, "204 No Content in ");
    let request = rx.recv().await.unwrap().to_lowercase();
    assert!(request.starts_with("get /healthz?deep=1 http/1.1\r\n"), "{request}");
    assert!(request.contains("host: www.example.org\r\n"), "{request}");
    run_check(address, &health_check_of_type(CheckType::Http)).await;
    let request = rx.recv().await.unwrap().to_lowercase();
    assert!(request.contains(&format!("host: {address}\r\n")), "{request}");
}

#[tokio::test]
async fn non_http_response_fails_with_a_reason() {
    for (response, reason) in [
        (
            &b"SSH-2.0-OpenSSH_9.2\r\n\r\n\r\n"[..],
            "the response is not HTTP: it starts with \"SSH-2.0-OpenSSH_9.2\"",
        ),
        (b"", "connection closed without a response"),
    ] {
        let (address, _rx) = http_server(LOOPBACK_ADDRESSES[0], response).await;
        assert_failed(&run_check(address, &health_check_of_type(CheckType::Http)).await, reason);
    }
}

/// These nonstandard responses pass the health check, although HTTP libraries reject them. The
/// tests of the `response` module have the full list.
#[tokio::test]
async fn nonstandard_responses_pass() {
    const LONG_HEADER: &[u8] = b"x-long: 0123456789012345678901234567890123456789\r\n";
    let giant: &'static [u8] =
        [&b"HTTP/1.1 200 OK\r\n"[..], &LONG_HEADER.repeat(4000), b"\r\nbody"].concat().leak();
    for response in [
        &b"ICY 200 OK\r\nicy-name:radio\r\n\r\n\xff\xfb"[..],
        b"HTTP/0.9 200 OK\n\nbody",
        b"HTTP/1.1 200\r\nodd header\r\n\r\n",
        b"HTTP/1.0 200 OK",
        b"HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 200 OK\r\n\r\n",
        b"HTTP/1.1 200 OK\r\ncontent-length: 9\r\ncontent-length: 7\r\ntransfer-encoding: odd\r\n\r\n",
        b"<html>no head at all</html>",
        giant,
    ] {
        let (address, _rx) = http_server(LOOPBACK_ADDRESSES[0], response).await;
        assert_passed(&run_check(address, &health_check_of_type(CheckType::Http)).await, "200 OK in ");
    }
}

/// The server responds and closes the connection before it has read the request.
#[tokio::test]
async fn response_before_the_request_is_evaluated() {
    let listener = TcpListener::bind((LOOPBACK_ADDRESSES[0], 0)).await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        let (mut stream, _) = listener.accept().await.unwrap();
        stream.write_all(b"HTTP/1.0 503 Busy\r\n\r\n").await.unwrap();
    });
    assert_failed(
        &run_check(address, &health_check_of_type(CheckType::Http)).await,
        "status 503, expected 200–399",
    );
}

#[tokio::test]
async fn path_and_host_cannot_inject_header_lines() {
    let (address, _rx) = http_server(LOOPBACK_ADDRESSES[0], b"HTTP/1.1 200 OK\r\n\r\n").await;
    let http = health_check_of_type(CheckType::Http);
    for wrong in [
        HealthCheck { path: "/ HTTP/1.1\r\nx: y".to_owned(), ..http.clone() },
        HealthCheck { host: Some("a\r\nx: y".to_owned()), ..http },
    ] {
        let result = run_check(address, &wrong).await;
        assert!(!result.has_passed() && !result.reason.contains("timeout"), "{result:?}");
    }
}

/// Reads a request, including a body of `Content-Length` bytes.
async fn read_whole_request(stream: &mut TcpStream) -> String {
    let head = read_request(stream).await;
    let length =
        head.lines().find_map(|l| l.strip_prefix("Content-Length: ")).map_or(0, |n| n.parse().unwrap());
    let mut body = vec![0; length];
    stream.read_exact(&mut body).await.unwrap();
    head + std::str::from_utf8(&body).unwrap()
}

#[tokio::test]
async fn http_check_sends_a_custom_request_and_verifies_the_body() {
    let listener = TcpListener::bind((LOOPBACK_ADDRESSES[0], 0)).await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        loop {
            let (mut stream, _) = listener.accept().await.unwrap();
            let request = read_whole_request(&mut stream).await;
            // Echo the request in two chunks, and keep the connection open.
            let (a, b) = request.split_at(request.len() / 2);
            let body = format!("{:x}\r\n{a}\r\n{:x}\r\n{b}\r\n0\r\n\r\n", a.len(), b.len());
            let head = "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n";
            let _ = stream.write_all(format!("{head}{body}").as_bytes()).await;
            tokio::spawn(async move { while stream.read(&mut [0; 8]).await.is_ok_and(|n| n > 0) {} });
        }
    });
    let own = HealthCheck {
        method: Some("POST".to_owned()),
        path: "/rpc".to_owned(),
        headers: vec!["X-Token: abc".to_owned()],
        body: Some("{\"method\":\"health\"}".to_owned()),
        ..health_check_of_type(CheckType::Http)
    };
    let expecting = |text: &str| HealthCheck { expect_body: Some(text.to_owned()), ..own.clone() };
    assert_passed(&run_check(address, &expecting("POST /rpc HTTP/1.1\r\n")).await, "200 OK in ");
    assert_passed(&run_check(address, &expecting("X-Token: abc")).await, "200 OK in ");
    assert_passed(&run_check(address, &expecting("{\"method\":\"health\"}")).await, "200 OK in ");
    let missing = run_check(address, &expecting("all well")).await;
    assert!(!missing.has_passed(), "{missing:?}");
    assert!(
        missing
            .reason
            .starts_with("the response body does not contain \"all well\"; it starts with \"POST /rpc"),
        "{missing:?}"
    );
    let pattern = |text: &str| HealthCheck { expect_body_regex: Some(text.to_owned()), ..own.clone() };
    assert_passed(&run_check(address, &pattern(r#"(?s)^POST.*"health"\}$"#)).await, "200 OK in ");
    assert!(!run_check(address, &pattern("^GET")).await.has_passed());
}

/// The check does not search the part of a body that exceeds the size limit.
#[tokio::test]
async fn a_body_is_read_up_to_its_limit() {
    let long = [&b"HTTP/1.1 200 OK\r\n\r\n"[..], &vec![b'x'; body::MAX_BODY_BYTES], b"late"].concat();
    let (address, _rx) = http_server(LOOPBACK_ADDRESSES[0], long.leak()).await;
    let late = HealthCheck { expect_body: Some("late".to_owned()), ..health_check_of_type(CheckType::Http) };
    assert!(
        run_check(address, &late).await.reason.starts_with("the response body does not contain \"late\"")
    );
    let in_time =
        HealthCheck { expect_body: Some("xxx".to_owned()), ..health_check_of_type(CheckType::Http) };
    assert_passed(&run_check(address, &in_time).await, "200 OK in ");
}

#[tokio::test]
async fn endless_headers_fail_before_the_timeout() {
    let listener = TcpListener::bind((LOOPBACK_ADDRESSES[0], 0)).await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        let (mut stream, _) = listener.accept().await.unwrap();
        let _ = stream.write_all(b"HTTP/1.1 200 OK\r\n").await;
        while stream.write_all(b"x-more: yes, there is always more to come\r\n").await.is_ok() {}
    });
    let result = run_check(address, &health_check_of_type(CheckType::Http)).await;
    assert!(!result.has_passed(), "{result:?}");
    assert!(!result.reason.starts_with("timeout"), "{result:?}");
}

#[tokio::test]
async fn endless_body_does_not_delay_the_result() {
    let listener = TcpListener::bind((LOOPBACK_ADDRESSES[0], 0)).await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        let (mut stream, _) = listener.accept().await.unwrap();
        let _ = stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 1000000000\r\n\r\n").await;
        std::future::pending::<()>().await;
    });
    assert_passed(&run_check(address, &health_check_of_type(CheckType::Http)).await, "200 OK in ");
}

#[tokio::test]
async fn missing_response_times_out() {
    let listener = TcpListener::bind((LOOPBACK_ADDRESSES[0], 0)).await.unwrap();
    let address = listener.local_addr().unwrap();
    for kind in [CheckType::Http, CheckType::Https, CheckType::Grpc] {
        let hasty = HealthCheck { timeout_ms: 40, ..health_check_of_type(kind) };
        assert_failed(&run_check(address, &hasty).await, "timeout after 40 ms");
    }
    let silent = UdpSocket::bind((LOOPBACK_ADDRESSES[0], 0)).await.unwrap();
    let hasty = HealthCheck { timeout_ms: 40, ..health_check_of_type(CheckType::Dns) };
    assert_failed(&run_check(silent.local_addr().unwrap(), &hasty).await, "timeout after 40 ms");
}

#[tokio::test]
async fn a_dropped_probe_closes_its_connection() {
    let listener = TcpListener::bind((LOOPBACK_ADDRESSES[0], 0)).await.unwrap();
    let address = listener.local_addr().unwrap();
    let probe = tokio::spawn(async move { run_check(address, &health_check_of_type(CheckType::Http)).await });
    let (mut stream, _) = listener.accept().await.unwrap();
    read_request(&mut stream).await;
    probe.abort();
    assert_eq!(stream.read(&mut [0; 1]).await.unwrap_or(0), 0, "the connection must be closed");
}

#[tokio::test]
async fn udp_check_fails_only_for_a_closed_port() {
    for ip in LOOPBACK_ADDRESSES {
        let server = UdpSocket::bind((ip, 0)).await.unwrap();
        let address = server.local_addr().unwrap();
        let quick = HealthCheck { timeout_ms: 50, ..health_check_of_type(CheckType::Udp) };
        assert_passed(&run_check(address, &quick).await, "not refused within 50 ms");
        let echo = tokio::spawn(async move {
            let mut buffer = [0; 100];
            loop {
                let (len, from) = server.recv_from(&mut buffer).await.unwrap();
                server.send_to(&buffer[..len], from).await.unwrap();
            }
        });
        assert_passed(&run_check(address, &health_check_of_type(CheckType::Udp)).await, "responded in ");
        echo.abort();
        let _ = echo.await;
        assert_failed(&run_check(address, &health_check_of_type(CheckType::Udp)).await, "port unreachable");
    }
}

#[tokio::test]
async fn dns_check_verifies_the_response_code() {
    let server = UdpSocket::bind((LOOPBACK_ADDRESSES[0], 0)).await.unwrap();
    let address = server.local_addr().unwrap();
    tokio::spawn(async move {
        let mut buffer = [0; 600];
        loop {
            let (len, from) = server.recv_from(&mut buffer).await.unwrap();
            buffer[2] |= 0x80;
            let is_root = buffer[12] == 0;
            buffer[3] = if is_root { 5 } else { buffer[13] - b'0' };
            // The check must ignore a datagram that is not a response to its query.
            server.send_to(b"stray", from).await.unwrap();
            server.send_to(&buffer[..len], from).await.unwrap();
        }
    });
    let named =
        |name: &str| HealthCheck { host: Some(name.to_owned()), ..health_check_of_type(CheckType::Dns) };
    assert_passed(&run_check(address, &named("0.example")).await, "responded in ");
    assert_failed(&run_check(address, &named("2.example")).await, "DNS response: server failure");
    assert_failed(&run_check(address, &named("3.example")).await, "DNS response: no such name");
    assert_passed(
        &run_check(address, &health_check_of_type(CheckType::Dns)).await,
        "DNS response: refused in ",
    );
}

#[tokio::test]
async fn grpc_check_requires_the_status_serving() {
    for ip in LOOPBACK_ADDRESSES {
        let listener = TcpListener::bind((ip, 0)).await.unwrap();
        let address = listener.local_addr().unwrap();
        let (reporter, service) = tonic_health::server::health_reporter();
        tokio::spawn(
            tonic::transport::Server::builder()
                .add_service(service)
                .serve_with_incoming(tokio_stream::wrappers::TcpListenerStream::new(listener)),
        );
        assert_passed(&run_check(address, &health_check_of_type(CheckType::Grpc)).await, "SERVING in ");
        reporter.set_service_status("", tonic_health::ServingStatus::NotServing).await;
        assert_failed(&run_check(address, &health_check_of_type(CheckType::Grpc)).await, "NOT_SERVING");
        assert_failed(
            &run_check(closed_port(ip).await, &health_check_of_type(CheckType::Grpc)).await,
            "connection refused",
        );
    }
}

#[tokio::test]
async fn icmp_check_passes_on_loopback() {
    for ip in LOOPBACK_ADDRESSES {
        let result = run_check(SocketAddr::new(ip, 0), &health_check_of_type(CheckType::Icmp)).await;
        assert_passed(&result, "echo reply in ");
    }
}

const TEST_SERVER_CERTIFICATE: &[u8] = include_bytes!("testdata/server.pem");
const TEST_SERVER_KEY: &[u8] = include_bytes!("testdata/server.key");

/// An expired X.509 version 1 certificate that is signed with SHA-1.
const EXPIRED_V1_CERTIFICATE: &[u8] = include_bytes!("testdata/old.pem");
const EXPIRED_V1_KEY: &[u8] = include_bytes!("testdata/old.key");

/// Presents a certificate without parsing it, unlike `with_single_cert`.
#[derive(Debug)]
struct FixedCertificateResolver(Arc<rustls::sign::CertifiedKey>);

impl rustls::server::ResolvesServerCert for FixedCertificateResolver {
    fn resolve(&self, _: rustls::server::ClientHello<'_>) -> Option<Arc<rustls::sign::CertifiedKey>> {
        Some(self.0.clone())
    }
}

/// Starts an HTTPS server that responds with 200. The channel yields the requested server names
/// (SNI).
async fn tls_server(
    certificate: &[u8],
    key: &[u8],
    versions: &[&'static rustls::SupportedProtocolVersion],
) -> (SocketAddr, tokio::sync::mpsc::Receiver<Option<String>>) {
    let provider = Arc::new(komainu_system::tls::crypto_provider());
    let key = provider.key_provider.load_private_key(PrivateKeyDer::from_pem_slice(key).unwrap()).unwrap();
    let chain = CertificateDer::pem_slice_iter(certificate).collect::<Result<_, _>>().unwrap();
    let config = rustls::ServerConfig::builder_with_provider(provider)
        .with_protocol_versions(versions)
        .unwrap()
        .with_no_client_auth()
        .with_cert_resolver(Arc::new(FixedCertificateResolver(Arc::new(rustls::sign::CertifiedKey::new(
            chain, key,
        )))));
    let acceptor = tokio_rustls::TlsAcceptor::from(Arc::new(config));
    let listener = TcpListener::bind((LOOPBACK_ADDRESSES[0], 0)).await.unwrap();
    let address = listener.local_addr().unwrap();
    let (tx, rx) = tokio::sync::mpsc::channel(16);
    tokio::spawn(async move {
        loop {
            let (stream, _): (TcpStream, _) = listener.accept().await.unwrap();
            let Ok(mut stream) = acceptor.accept(stream).await else { continue };
            let name = stream.get_ref().1.server_name().map(str::to_owned);
            read_request(&mut stream).await;
            let _ = stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n").await;
            let _ = tx.send(name).await;
        }
    });
    (address, rx)
}

#[tokio::test]
async fn https_check_accepts_any_certificate_without_tls_verify() {
    let (address, mut names) =
        tls_server(TEST_SERVER_CERTIFICATE, TEST_SERVER_KEY, rustls::ALL_VERSIONS).await;
    let https = health_check_of_type(CheckType::Https);
    let named = HealthCheck { host: Some("check.example".to_owned()), ..https.clone() };
    assert_passed(&run_check(address, &https).await, "200 OK in ");
    assert_eq!(names.recv().await.unwrap(), None);
    assert_passed(&run_check(address, &named).await, "200 OK in ");
    assert_eq!(names.recv().await.unwrap().as_deref(), Some("check.example"));

    let probe = NetworkProber::with_root_certificates(tls::RootCertificateSource::Certificate(
        CertificateDer::from_pem_slice(TEST_SERVER_CERTIFICATE).unwrap(),
    ));
    let verified = HealthCheck { tls_verify: true, ..named };
    assert_passed(&probe.check(address, &verified, false).await, "200 OK in ");
    let other_name = HealthCheck { host: Some("other.example".to_owned()), ..verified.clone() };
    let result = probe.check(address, &other_name, false).await;
    assert!(!result.has_passed() && result.reason.starts_with("TLS: invalid peer certificate"), "{result:?}");

    let probe = NetworkProber::without_root_certificates();
    let result = probe.check(address, &verified, false).await;
    assert!(!result.has_passed() && result.reason.starts_with("no root certificates"), "{result:?}");
}

#[tokio::test]
async fn https_check_accepts_obsolete_certificates_without_tls_verify() {
    for version in [&rustls::version::TLS12, &rustls::version::TLS13] {
        let (address, _names) = tls_server(EXPIRED_V1_CERTIFICATE, EXPIRED_V1_KEY, &[version]).await;
        assert_passed(&run_check(address, &health_check_of_type(CheckType::Https)).await, "200 OK in ");
        let probe = NetworkProber::with_root_certificates(tls::RootCertificateSource::Certificate(
            CertificateDer::from_pem_slice(TEST_SERVER_CERTIFICATE).unwrap(),
        ));
        let verified = HealthCheck { tls_verify: true, ..health_check_of_type(CheckType::Https) };
        let result = probe.check(address, &verified, false).await;
        assert!(
            !result.has_passed() && result.reason.starts_with("TLS: invalid peer certificate"),
            "{result:?}"
        );
    }
}

#[tokio::test]
async fn https_check_reports_obsolete_tls_versions() {
    let listener = TcpListener::bind((LOOPBACK_ADDRESSES[0], 0)).await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        loop {
            let (mut stream, _) = listener.accept().await.unwrap();
            // Send the fatal alert protocol_version (RFC 5246 §7.2).
            let _ = stream.read(&mut [0; 2048]).await;
            let _ = stream.write_all(&[21, 3, 1, 0, 2, 2, 70]).await;
        }
    });
    let result = run_check(address, &health_check_of_type(CheckType::Https)).await;
    assert!(!result.has_passed() && result.reason.contains("only versions before TLS 1.2"), "{result:?}");
    assert!(result.reason.contains("type = \"tcp\""), "{result:?}");
}

#[tokio::test]
async fn https_check_of_a_plaintext_server_reports_a_tls_error() {
    let listener = TcpListener::bind((LOOPBACK_ADDRESSES[0], 0)).await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        let (mut stream, _) = listener.accept().await.unwrap();
        let _ = stream.write_all(b"220 mail.example ESMTP\r\n").await;
        std::future::pending::<()>().await;
    });
    let result = run_check(address, &health_check_of_type(CheckType::Https)).await;
    assert!(!result.has_passed() && result.reason.starts_with("TLS: "), "{result:?}");
}
