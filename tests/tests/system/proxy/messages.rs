//! Services in mode `http` pass requests and responses of both old and modern clients and servers.
//! The proxy's own responses are consistent with the service's settings.

use std::io::{BufRead, Read, Write};
use std::net::SocketAddr;
use std::time::{Duration, Instant, UNIX_EPOCH};

use komainu_lab::cluster::ClusterConfigBuilder;
use komainu_lab::cluster::document::Service;
use komainu_lab::topology::SERVICE_SEGMENT;
use komainu_lab::{Lab, standard};
use komainu_tests::http_service::{self, assert_response_ends_with};
use komainu_tests::kit::{Behaviour, Connection, Message, Reply, Request};
use komainu_tests::{TestBed, vip, with_tolerant_health_checks};

const SITE_HOST_NAMES: [&str; 5] =
    ["heads.example", "odd.example", "moved.example", "down.example", "pair.example"];
const MALFORMED_HEADERS_PORT: u16 = 9301;
const STREAMING_PORT: u16 = 9302;
const LARGE_RESPONSE_PORT: u16 = 9303;
/// Ports of the services without TLS. The last one has a short client timeout.
const PLAIN_HTTP_PORTS: [u16; 3] = [8081, 8082, 8083];
/// The size of the response from [`LARGE_RESPONSE_PORT`]. It exceeds all buffers on the path.
const LARGE_RESPONSE_LEN: usize = 48 << 20;
/// Two durations for the client timeout test. The first is the `client_ms` of the last service in
/// [`PLAIN_HTTP_PORTS`]. The second is how long, at least, the test client pauses while reading the
/// response.
const CLIENT_TIMEOUT: Duration = Duration::from_millis(300);
const CLIENT_READ_PAUSE: Duration = Duration::from_millis(1500);
/// How long Linux may delay a small TCP write. The streaming backend sends its messages at a longer
/// interval than this.
const SMALL_WRITE_DELAY: Duration = Duration::from_millis(200);
const MESSAGES_PER_RESPONSE: usize = 12;
const MESSAGE_INTERVAL: Duration = Duration::from_millis(250);
/// At least this many streamed messages must arrive with less delay than [`SMALL_WRITE_DELAY`]. If
/// the proxy buffered the response, it would delay every message but the last. A stall of the test
/// machine delays only a few messages.
const MIN_UNDELAYED_MESSAGES: usize = 3;

/// Returns a service for `name`.example with one backend on `be1` and no health check.
fn single_backend_service(lab: &Lab, name: &str, port: u16, http: &str) -> Service {
    Service {
        health_toml: "type = \"none\"".to_owned(),
        backends: vec![(
            "be1".to_owned(),
            SocketAddr::new(lab.host("be1").ipv4_address(SERVICE_SEGMENT), port),
        )],
        ..http_service::https_service(lab, name, 0, &format!("hosts = [\"{name}.example\"]\n{http}"))
    }
}

/// Returns a service without TLS that serves every host name on its own port.
fn plain_http_service(lab: &Lab, at: u16, port: u16, http: &str) -> Service {
    let service = single_backend_service(lab, &format!("plain{at}"), port, "");
    Service { address: (vip(0), at).into(), extra_toml: format!("[service.http]\n{http}\n"), ..service }
}

fn build_cluster_config(lab: &Lab) -> ClusterConfigBuilder {
    let own = "response_headers = [\"X-Frame-Options: DENY\", \"Cache-Control: max-age=60\"]";
    // Both services use the same cookie name but different backends.
    let pair = |name: &str, more: &str| {
        let service = http_service::https_service(
            lab,
            name,
            0,
            &format!("hosts = [\"pair.example\"]\ncookie = \"SRV\"\n{more}"),
        );
        let servers = service.backends.iter().map(|(server, at)| (format!("{name}-{server}"), *at));
        with_tolerant_health_checks(Service { backends: servers.collect(), ..service })
    };
    ClusterConfigBuilder::default()
        .with_group(standard::web_group(lab))
        .with_service(single_backend_service(
            lab,
            "heads",
            http_service::HEADER_ECHO_PORT,
            &format!("max_body_bytes = 3\n{own}"),
        ))
        .with_service(single_backend_service(lab, "odd", MALFORMED_HEADERS_PORT, own))
        .with_service(Service {
            backends: Vec::new(),
            ..single_backend_service(
                lab,
                "moved",
                MALFORMED_HEADERS_PORT,
                &format!("redirect_to = \"https://a.example\"\n{own}"),
            )
        })
        .with_service(single_backend_service(lab, "down", 9399, &format!("sorry_page = \"soon\"\n{own}")))
        .with_service(pair("shop", ""))
        .with_service(pair("basket", "paths = [\"/after/\"]"))
        .with_service(plain_http_service(lab, PLAIN_HTTP_PORTS[0], STREAMING_PORT, ""))
        .with_service(plain_http_service(lab, PLAIN_HTTP_PORTS[1], LARGE_RESPONSE_PORT, ""))
        .with_service(plain_http_service(
            lab,
            PLAIN_HTTP_PORTS[2],
            LARGE_RESPONSE_PORT,
            &format!("client_ms = {}", CLIENT_TIMEOUT.as_millis()),
        ))
}

/// Responds with invalid header names or very many headers.
fn respond_with_malformed_headers(request: &Message) -> Reply {
    let odd = match request.path() {
        "/many" => (0..120).map(|i| format!("X-{i}: a\r\n")).collect(),
        "/size" => "X-Größe: a\r\n".to_owned(),
        _ => "Cache Control: none\r\nX/Odd(1): a\r\nX-Good: yes\r\n".to_owned(),
    };
    odd.lines().fold(Reply::ok("ok"), Reply::header)
}

/// Sends the current time as chunks, with a pause before each.
fn stream_messages(connection: &mut Connection) -> std::io::Result<()> {
    for _ in 0..MESSAGES_PER_RESPONSE {
        std::thread::sleep(MESSAGE_INTERVAL);
        let text = format!("{:020}\n", now_us());
        write!(connection, "{:x}\r\n{text}\r\n", text.len())?;
    }
    connection.send("0\r\n\r\n")
}

fn start_backends(bed: &mut TestBed) {
    http_service::start_header_echo_backend(bed);
    bed.serve("be1", MALFORMED_HEADERS_PORT, Behaviour::http(respond_with_malformed_headers));
    let chunked = Reply::raw(b"HTTP/1.1 200 OK\r\nConnection: close\r\nTransfer-Encoding: chunked\r\n\r\n");
    bed.serve("be1", STREAMING_PORT, Behaviour::always(chunked.then(stream_messages)));
    bed.serve("be1", LARGE_RESPONSE_PORT, Behaviour::http(|_| Reply::ok(&"a".repeat(LARGE_RESPONSE_LEN))));
}

/// Returns the time in microseconds on a clock that the server and the client share.
fn now_us() -> u64 {
    UNIX_EPOCH.elapsed().unwrap().as_micros() as u64
}

fn send_plain_request(bed: &TestBed, port: u16) -> Connection {
    bed.vip_client(port).open_with(Request::get("/").header("Connection: close").encode().as_bytes()).unwrap()
}

/// An upgrade to h2c or TLS would give the client a connection on which the proxy no longer
/// inspects requests.
fn upgrades_to_h2c_and_tls_are_stripped(bed: &TestBed) {
    let upgrade = |to: &str| {
        let more = [
            "--http1.1",
            "-H",
            "Connection: Upgrade, HTTP2-Settings",
            "-H",
            "HTTP2-Settings: AAMAAABk",
            "-H",
            to,
        ];
        assert_response_ends_with(bed, vip(0), "https://heads.example/", &more, "\n200 1.1 ")
            .to_ascii_lowercase()
    };
    for to in ["Upgrade: h2c", "Upgrade: foo, H2C", "Upgrade: TLS/1.0, HTTP/1.1"] {
        let head = upgrade(to);
        // Search the `Upgrade` header for the forbidden protocols. HAProxy 3.0 removes those
        // protocols from the header, but keeps the header itself.
        let offers = |line: &str| {
            line.starts_with("upgrade:") && ["h2", "http/", "tls/"].iter().any(|p| line.contains(p))
        };
        assert!(
            !head.lines().any(|line| line.starts_with("http2-settings:") || offers(line)),
            "{to}: {head}"
        );
        assert!(to.contains("foo") || !head.contains("upgrade"), "{to}: {head}");
    }
    assert!(upgrade("Upgrade: chat").contains("\nupgrade: chat\r"));
}

fn header_names_keep_their_conventional_case(bed: &TestBed) {
    let more = ["--http1.1", "-i", "-H", "soapaction: \"a\""];
    let answer = assert_response_ends_with(bed, vip(0), "https://heads.example/", &more, "\n200 1.1 ");
    for line in [
        "Content-Length: ",
        "X-Frame-Options: DENY",
        "SOAPAction: \"a\"",
        "Host: heads.example",
        "X-Forwarded-For: ",
    ] {
        assert!(answer.contains(&format!("\n{line}")), "{line}: {answer}");
    }
}

fn nonconforming_response_headers_are_handled(bed: &TestBed) {
    let send_request = |path: &str, more: &[&str], end: &str| {
        assert_response_ends_with(
            bed,
            vip(0),
            &format!("https://odd.example{path}"),
            &[&["-i"], more].concat(),
            end,
        )
    };
    let old = send_request("/", &["--http1.1"], "ok\n200 1.1 ").to_ascii_lowercase();
    assert!(old.contains("\ncache control: none\r") && old.contains("\nx/odd(1): a\r"), "{old}");
    // Invalid header names are removed for HTTP/2, where they would reset the stream.
    let new = send_request("/", &[], "ok\n200 2 ");
    assert!(new.contains("\nx-good: yes\r") && !new.contains("odd"), "{new}");
    send_request("/size", &[], "\n502 2 ");
    for version in ["--http1.1", "--http2"] {
        let many = send_request("/many", &[version], " ").to_ascii_lowercase();
        assert!(many.contains("\nx-119: a\r"), "{many}");
    }
}

fn proxy_responses_include_the_configured_headers(bed: &TestBed) {
    for (url, more, end, cached) in [
        ("https://heads.example/", &["-d", "four"][..], "\n413 2 ", "max-age=60"),
        ("https://moved.example/a?b", &[], "\n301 2 https://a.example/a?b", "max-age=60"),
        // A POST request gets status 308, so that the client sends the body again. With HTTP/2,
        // HAProxy resets the stream if the body is still on its way, and curl hides the response.
        ("https://moved.example/a?b", &["-X", "POST"], "\n308 2 https://a.example/a?b", "max-age=60"),
        (
            "https://moved.example/a?b",
            &["--http1.1", "-d", "four"],
            "\n308 1.1 https://a.example/a?b",
            "max-age=60",
        ),
        ("https://down.example/", &["--max-time", "20"], "soon\n503 2 ", "no-store"),
    ] {
        let answer =
            assert_response_ends_with(bed, vip(0), url, &[&["-i"], more].concat(), end).to_ascii_lowercase();
        for line in ["x-frame-options: deny".to_owned(), format!("cache-control: {cached}")] {
            assert_eq!(answer.matches(&format!("\n{line}\r")).count(), 1, "{line}: {answer}");
        }
    }
}

/// Two services share a host name and a cookie name, but have different backends.
fn services_on_one_host_have_independent_sticky_sessions(bed: &TestBed) {
    let jar = bed.cluster.lab.dir().join("pair").display().to_string();
    let send_request = |path: &str| {
        assert_response_ends_with(
            bed,
            vip(0),
            &format!("https://pair.example{path}"),
            &["-c", &jar, "-b", &jar],
            "\n200 2 ",
        )
    };
    let both = || (send_request("/"), send_request("/after/1"));
    let first = both();
    for _ in 0..4 {
        assert_eq!(both(), first);
    }
}

fn small_messages_are_not_delayed(bed: &TestBed) {
    let lines = send_plain_request(bed, PLAIN_HTTP_PORTS[0]).lines().map_while(Result::ok);
    let sent = lines.filter(|line| line.len() == 20).filter_map(|line| line.parse().ok());
    let mut late: Vec<Duration> =
        sent.map(|sent| Duration::from_micros(now_us().saturating_sub(sent))).collect();
    late.sort();
    assert_eq!(late.len(), MESSAGES_PER_RESPONSE);
    assert!(late[MIN_UNDELAYED_MESSAGES - 1] < SMALL_WRITE_DELAY, "{late:?}");
}

/// Tests the client timeout with two clients that pause before they read a large response. The
/// callback `meanwhile` runs during the pause. Afterwards, the downloads keep the data path busy
/// and would delay other requests.
fn client_timeout_limits_how_long_a_client_may_pause(bed: &TestBed, meanwhile: impl FnOnce()) {
    let mut streams = [PLAIN_HTTP_PORTS[1], PLAIN_HTTP_PORTS[2]].map(|port| send_plain_request(bed, port));
    let paused = Instant::now();
    meanwhile();
    std::thread::sleep(CLIENT_READ_PAUSE.saturating_sub(paused.elapsed()));
    let [tolerant, hurried] = streams.each_mut().map(|stream| {
        let mut got = Vec::new();
        // A truncated response may end with a reset.
        let _ = stream.read_to_end(&mut got);
        got.len()
    });
    assert!(tolerant > LARGE_RESPONSE_LEN && hurried < LARGE_RESPONSE_LEN, "{tolerant} {hurried}");
}

#[test]
fn proxy_handles_unusual_requests_and_responses() {
    let (bed, _) = http_service::start_cluster(&SITE_HOST_NAMES, start_backends, build_cluster_config);
    client_timeout_limits_how_long_a_client_may_pause(&bed, || {
        std::thread::scope(|scope| {
            for check in [
                header_names_keep_their_conventional_case,
                upgrades_to_h2c_and_tls_are_stripped,
                nonconforming_response_headers_are_handled,
                proxy_responses_include_the_configured_headers,
                services_on_one_host_have_independent_sticky_sessions,
                small_messages_are_not_delayed,
            ] {
                let bed = &bed;
                scope.spawn(move || check(bed));
            }
        })
    });
}
