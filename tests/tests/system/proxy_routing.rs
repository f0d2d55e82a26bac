//! Services in mode `http`: routing by header or SNI, request size limits, and backend persistence.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{Read, Write};
use std::net::{IpAddr, SocketAddr};
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use komainu_lab::cluster::document::Service;
use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, ClusterConfigBuilder, wait_for};
use komainu_lab::standard::{self, BACKEND_HTTP_PORT};
use komainu_lab::topology::SERVICE_SEGMENT;
use komainu_lab::{Lab, Process};
use komainu_tests::http_service::{self, assert_response_ends_with, curl, curl_from_host};
use komainu_tests::kit::tls;
use komainu_tests::pki::CertificateAuthority;
use komainu_tests::{GROUP_NAME, TestBed, vip, with_tolerant_health_checks};
use rustls::Stream;

/// Returns a service that adds its name as a request header, and whose backend echoes the request
/// headers.
fn header_echo_service(lab: &Lab, name: &str, family: usize, http: &str) -> Service {
    let server =
        SocketAddr::new(lab.host("be1").ipv4_address(SERVICE_SEGMENT), http_service::HEADER_ECHO_PORT);
    Service {
        health_toml: "type = \"none\"".to_owned(),
        backends: vec![("heads".to_owned(), server)],
        ..http_service::https_service(
            lab,
            name,
            family,
            &format!("request_headers = [\"X-Service: {name}\"]\n{http}"),
        )
    }
}

fn header_routing_cluster_config(lab: &Lab) -> ClusterConfigBuilder {
    let shop = "hosts = [\"shop.example\"]";
    let client = lab.host("client").ipv6_address(SERVICE_SEGMENT);
    let known = format!("forwarded_from = [\"{client}\"]");
    let same = with_tolerant_health_checks(http_service::https_service(
        lab,
        "same",
        1,
        &format!("hosts = [\"same.example\"]\n{known}"),
    ));
    let spare = http_service::https_service(lab, "spare", 0, "hosts = [\"spare.example\"]");
    let backup = format!(
        "[[service.backend]]\nname = \"be3\"\naddress = \"{}\"\nport = {BACKEND_HTTP_PORT}\nbackup = true",
        lab.host("be3").ipv4_address(SERVICE_SEGMENT)
    );
    ClusterConfigBuilder::default()
        .with_group(standard::web_group(lab))
        .with_service(header_echo_service(lab, "shop", 0, shop))
        .with_service(header_echo_service(lab, "beta", 0, &format!("{shop}\nmatch_headers = [\"X-Beta:\"]")))
        .with_service(header_echo_service(
            lab,
            "odd",
            0,
            &format!("{shop}\nmatch_headers = [\"X-Odd: }} 'a' %[src] \\\"b\\\"\"]"),
        ))
        .with_service(header_echo_service(
            lab,
            "api",
            0,
            &format!("{shop}\npaths = [\"/api\"]\nmax_body_bytes = 10"),
        ))
        .with_service(header_echo_service(
            lab,
            "api2",
            0,
            &format!("{shop}\npaths = [\"/api/v2\"]\nmatch_headers = [\"X-Version: 2\", \"X-Version: 3\"]"),
        ))
        .with_service(header_echo_service(
            lab,
            "some",
            0,
            "hosts = [\"*.example\"]\nmatch_headers = [\"X-Some:\"]",
        ))
        .with_service(header_echo_service(lab, "any", 0, "match_headers = [\"X-Any: yes\"]"))
        .with_service(Service {
            extra_toml: format!("scheduler = \"source_ip\"\n{}", same.extra_toml),
            ..same
        })
        .with_service(Service {
            extra_toml: format!("{}\n{backup}", spare.extra_toml),
            backends: spare.backends.iter().filter(|(name, _)| name != "be3").cloned().collect(),
            ..spare
        })
}

fn assert_routing_by_header(bed: &TestBed) {
    for (url, headers, service) in [
        ("https://shop.example/", &[][..], "shop"),
        ("https://shop.example/", &["X-Beta;"], "beta"),
        ("https://shop.example/", &["x-beta: whatever"], "beta"),
        ("https://shop.example/", &["X-Odd: } 'a' %[src] \"b\"", "X-Beta2: a"], "odd"),
        ("https://shop.example/", &["X-Odd: } 'a' %[src]"], "shop"),
        // If several services match, the first in the configuration wins.
        ("https://shop.example/", &["X-Odd: } 'a' %[src] \"b\"", "X-Beta: a"], "beta"),
        // A longer path match takes precedence over a header match. The request must still meet all
        // other conditions of the service with the longer path.
        ("https://shop.example/api/v2/a", &["X-Version: 3"], "api2"),
        ("https://shop.example/api/v2/a", &["X-Version: 1", "X-Version: 2"], "api2"),
        ("https://shop.example/api/v2/a", &["X-Version: 1", "X-Beta: a"], "api"),
        ("https://other.example/", &["X-Some: a", "X-Any: yes"], "some"),
        ("https://other.example/", &["X-Any: yes"], "any"),
    ] {
        let headers: Vec<&str> = headers.iter().flat_map(|header| ["-H", header]).collect();
        for version in ["--http1.1", "--http2"] {
            let head = assert_response_ends_with(bed, vip(0), url, &[&headers[..], &[version]].concat(), "");
            let named = head.to_ascii_lowercase().contains(&format!("x-service: {service}\r"));
            assert!(named, "{url} {headers:?} should be routed to {service}: {head}");
        }
    }
    assert_response_ends_with(bed, vip(0), "https://other.example/", &["-H", "X-Any: yes, no"], "\n404 2 ");
}

fn assert_large_requests_are_rejected(bed: &TestBed) {
    let send_request = |path: &str, len: usize, more: &[&str]| {
        let body = "a".repeat(len);
        let url = format!("https://shop.example{path}");
        curl(bed, vip(0), &url, &[&["-d", &body], more].concat()).unwrap()
    };
    for version in ["--http1.1", "--http2"] {
        for (path, len, status) in [("/api", 10, " 200 "), ("/api", 11, " 413 "), ("/", 11, " 200 ")] {
            let answer = send_request(path, len, &[version]).replace('\n', " ");
            assert!(answer.contains(status), "{version} {path} {len}: {answer}");
        }
    }
    let chunks = ["--http1.1", "-H", "Transfer-Encoding: chunked"];
    let answer = send_request("/api", 11, &chunks);
    assert!(answer.ends_with("the request is too large\n413 1.1 "), "{answer}");
}

fn assert_forwarded_header_is_set(bed: &TestBed) {
    let (v4, v6) = (bed.client().ipv4_address(SERVICE_SEGMENT), bed.client().ipv6_address(SERVICE_SEGMENT));
    let spoofed_header = ["-H", "Forwarded: for=203.0.113.1"];
    let forwarded = |at: IpAddr, url: &str, more: &[&str]| -> Vec<String> {
        let head = assert_response_ends_with(bed, at, url, &[&spoofed_header[..], more].concat(), "")
            .to_ascii_lowercase();
        head.lines().filter_map(|line| Some(line.strip_prefix("forwarded: ")?.trim().to_owned())).collect()
    };
    let expected = format!("for={v4};proto=https;host=\"shop.example\"");
    assert_eq!(forwarded(vip(0), "https://shop.example/", &[]), [expected]);
    // A crafted `Host` header cannot inject parameters into `Forwarded`.
    let host = ["--http1.1", "-H", "X-Any: yes", "-H", "Host: a\";for=\"b"];
    assert_response_ends_with(bed, vip(0), "https://other.example/", &host, "invalid host\n400 1.1 ");
    let expected = format!("for=\"[{v6}]\";proto=\"https\";host=\"heads.example\"");
    assert_eq!(forwarded(vip(1), "https://heads.example/", &[]), [expected]);

    // The request passed through several trusted proxies, the first of which received plain HTTP.
    // The addresses that the client put at the start of the header are ignored.
    let way = format!("X-Forwarded-For: 203.0.113.9, 198.51.100.7, {v6}, {v6}");
    let known = ["-H", "X-Forwarded-Proto: http", "-H", &way];
    let head =
        assert_response_ends_with(bed, vip(1), "https://heads.example/", &known, "").to_ascii_lowercase();
    for line in ["x-forwarded-for: 198.51.100.7\r", "x-forwarded-proto: http\r", "x-forwarded-port: 80\r"] {
        assert!(head.contains(line), "{line}: {head}");
    }
}

/// Returns the backend that the service `same` selects for each of 20 clients, keyed by the last
/// octet of the client address.
fn backends_by_client(bed: &TestBed) -> BTreeMap<u8, String> {
    let send_request = |client: u8| {
        // This service trusts the lab's client as an upstream proxy.
        let client = format!("X-Forwarded-For: 198.51.100.{client}");
        curl(bed, vip(1), "https://same.example/", &["-H", &client]).unwrap()
    };
    (1..=20).map(|client| (client, send_request(client))).collect()
}

#[test]
fn headers_select_the_service_and_clients_keep_their_backend() {
    const HOSTS: [&str; 5] =
        ["shop.example", "other.example", "same.example", "spare.example", "heads.example"];
    let document = |lab: &Lab| {
        let known = format!("forwarded_from = [\"{}\"]", lab.host("client").ipv6_address(SERVICE_SEGMENT));
        header_routing_cluster_config(lab).with_service(header_echo_service(
            lab,
            "heads6",
            1,
            &format!("hosts = [\"heads.example\"]\n{known}"),
        ))
    };
    let prepare = |bed: &mut TestBed| http_service::start_header_echo_backend(bed);
    let (mut bed, _) = http_service::start_cluster(&HOSTS, prepare, document);
    assert_routing_by_header(&bed);
    assert_large_requests_are_rejected(&bed);
    assert_forwarded_header_is_set(&bed);

    // With `source_ip` each client has a fixed backend, and both balancers select the same one.
    let before = backends_by_client(&bed);
    assert!(
        before.values().collect::<BTreeSet<_>>().len() > 1,
        "all clients have the same backend: {before:?}"
    );
    assert_eq!(backends_by_client(&bed), before);
    let owner = bed.wait_for_owner();
    bed.cluster.cli_expect_success("wit", &["switchover", GROUP_NAME]).unwrap();
    bed.wait_for_owner_other_than(&owner);
    assert_eq!(backends_by_client(&bed), before);

    let send_request =
        |bed: &TestBed| curl(bed, vip(0), "https://spare.example/", &["--max-time", "20"]).unwrap();
    let six = |bed: &TestBed| (0..6).map(|_| send_request(bed)).collect::<BTreeSet<_>>();
    let usual = BTreeSet::from(["be1\n\n200 2 ".to_owned(), "be2\n\n200 2 ".to_owned()]);
    assert_eq!(six(&bed), usual);
    for name in ["be1", "be2"] {
        bed.backends.get_mut(name).unwrap().kill();
    }
    wait_for("the backup backend to serve", CLUSTER_STATE_WAIT_TIMEOUT, || match send_request(&bed) {
        answer if answer == "be3\n\n200 2 " => Ok(()),
        answer => Err(answer),
    })
    .unwrap();
    assert_eq!(six(&bed).len(), 1);
    for name in ["be1", "be2"] {
        bed.backends.get_mut(name).unwrap().restart().unwrap();
    }
    wait_for("the primary backends to serve again", CLUSTER_STATE_WAIT_TIMEOUT, || match six(&bed) {
        answers if answers == usual => Ok(()),
        answers => Err(format!("{answers:?}")),
    })
    .unwrap();
}

/// Sends a ClientHello in two TCP segments, then a request. Returns the response.
fn request_with_split_client_hello(bed: &TestBed, authority: &CertificateAuthority) -> String {
    let mut tls = tls::client_connection(&tls::trusting(&authority.certificate_pem()), "own.example");
    let mut hello = Vec::new();
    tls.write_tls(&mut hello).unwrap();

    let mut stream = bed.vip_client(443).tcp_socket().unwrap();
    for piece in [&hello[..40], &hello[40..]] {
        stream.write_all(piece).unwrap();
        std::thread::sleep(Duration::from_millis(200));
    }
    let mut both = Stream::new(&mut tls, &mut stream);
    both.write_all(b"GET / HTTP/1.1\r\nHost: own.example\r\nConnection: close\r\n\r\n").unwrap();
    let mut answer = Vec::new();
    // The server may close the connection without a TLS `close_notify`.
    let _ = both.read_to_end(&mut answer);
    String::from_utf8_lossy(&answer).into_owned()
}

#[test]
fn tls_passthrough_and_tls_termination_share_a_listener() {
    const HOSTS: [&str; 2] = ["shop.example", "shop.own.example"];
    /// The port of the backends that terminate TLS themselves and expect the PROXY protocol.
    const PASSTHROUGH_PORT: u16 = 9501;
    let own = CertificateAuthority::new("authority of the servers");
    let passed = |lab: &Lab, name: &str, family: usize, more: &str, http: &str| Service {
        extra_toml: format!(
            "{more}\n[service.http]\ntls_passthrough = true\nbackend_proxy_protocol = true\n{http}\n"
        ),
        health_toml: "type = \"https\"\ninterval_ms = 400\ntimeout_ms = 400\nfall = 20\n".to_owned(),
        backends: vec![(
            "own".to_owned(),
            SocketAddr::new(lab.host("be2").ipv4_address(SERVICE_SEGMENT), PASSTHROUGH_PORT),
        )],
        ..standard::standard_service(lab, name, vip(family), 443, "tcp", "http", PASSTHROUGH_PORT)
    };
    let document = |lab: &Lab| {
        let hosts = "hosts = [\"own.example\", \"*.own.example\"]";
        let client = lab.host("client").ipv4_address(SERVICE_SEGMENT);
        ClusterConfigBuilder::default()
            .with_group(standard::web_group(lab))
            .with_service(header_echo_service(
                lab,
                "shop",
                0,
                "hosts = [\"shop.example\", \"shop.own.example\"]",
            ))
            .with_service(passed(lab, "own", 0, "", &format!("{hosts}\nredirect_from = 80")))
            .with_service(passed(lab, "own6", 1, "", hosts))
            .with_service(passed(
                lab,
                "closed",
                0,
                &format!("deny = [\"{client}\"]"),
                "hosts = [\"closed.example\"]",
            ))
    };
    let mut servers: Vec<Process> = Vec::new();
    let prepare = |bed: &mut TestBed| {
        http_service::start_header_echo_backend(bed);
        let (be2, dir) = (bed.host("be2"), bed.cluster.lab.dir());
        std::fs::write(dir.join("own.pem"), own.certificate_pem()).unwrap();
        std::fs::write(dir.join("own-full.pem"), http_service::issue_pem_bundle(&own, "own", "own.example"))
            .unwrap();
        let config = format!(
            "defaults\n  mode http\n  timeout client 9s\nfrontend a\n  bind {}:{PASSTHROUGH_PORT} accept-proxy ssl crt {} alpn http/1.1\n  \
             http-request return status 200 content-type text/plain lf-string \"its own, for %[src]\"\n",
            be2.ipv4_address(SERVICE_SEGMENT),
            dir.join("own-full.pem").display()
        );
        std::fs::write(dir.join("own.cfg"), config).unwrap();
        let mut haproxy = Command::new("/usr/sbin/haproxy");
        haproxy.args(["-db", "-f"]).arg(dir.join("own.cfg"));
        servers.push(be2.start_process("haproxy", haproxy, &dir.join("haproxy.log")).unwrap());
    };
    let (bed, _) = http_service::start_cluster(&HOSTS, prepare, document);
    let (v4, v6) = (bed.client().ipv4_address(SERVICE_SEGMENT), bed.client().ipv6_address(SERVICE_SEGMENT));
    let ca = bed.cluster.lab.dir().join("own.pem");
    // With TLS passthrough, the backends present their own certificates instead of the cluster's.
    let send_request =
        |at: IpAddr, url: &str, more: &[&str]| curl_from_host(bed.client(), &ca, at, url, more);
    let its_own = format!("its own, for {v4}\n200 1.1 ");
    wait_for("the passthrough backend to respond", CLUSTER_STATE_WAIT_TIMEOUT, || {
        match send_request(vip(0), "https://own.example/", &[]) {
            Ok(answer) if answer == its_own => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .unwrap();
    assert_eq!(send_request(vip(0), "https://a.own.example/", &["-k"]).unwrap(), its_own);
    assert_eq!(
        send_request(vip(1), "https://own.example/", &[]).unwrap(),
        format!("its own, for {v6}\n200 1.1 ")
    );
    assert_eq!(send_request(vip(0), "http://own.example/a", &[]).unwrap(), "\n301 1.1 https://own.example/a");
    assert!(request_with_split_client_hello(&bed, &own).ends_with(&format!("its own, for {v4}")));
    // A denied client is rejected, as is an unknown SNI name on a listener that only passes TLS
    // through.
    for (at, url) in [(vip(0), "https://closed.example/"), (vip(1), "https://shop.example/")] {
        send_request(at, url, &["-k"]).unwrap_err();
    }

    // On the same listener the proxy terminates TLS for other hosts, with its own certificate,
    // HTTP/2 and `X-Forwarded-For`.
    for url in ["https://shop.example/", "https://shop.own.example/"] {
        let head = assert_response_ends_with(&bed, vip(0), url, &[], "\n200 2 ").to_ascii_lowercase();
        assert!(head.contains(&format!("x-forwarded-for: {v4}\r")), "{head}");
    }
    let misdirected_host = ["-H", "Host: own.example"];
    assert_response_ends_with(
        &bed,
        vip(0),
        "https://shop.example/",
        &misdirected_host,
        "requires a separate connection\n421 2 ",
    );

    // Requests keep succeeding while the proxy processes are replaced.
    let toml = document(&bed.cluster.lab).to_toml();
    let (ended, asked) = (AtomicBool::new(false), AtomicUsize::new(0));
    std::thread::scope(|scope| {
        let asking = scope.spawn(|| {
            while !ended.load(Ordering::Relaxed) {
                assert_eq!(send_request(vip(0), "https://own.example/", &[]).unwrap(), its_own);
                assert_response_ends_with(&bed, vip(0), "https://shop.example/", &[], "\n200 2 ");
                asked.fetch_add(1, Ordering::Relaxed);
            }
        });
        for round in 0..3 {
            let changed = toml.replace("X-Service: shop", &format!("X-Service: shop{round}"));
            bed.cluster.try_apply_config("lb1", &changed).unwrap().require_success("apply").unwrap();
            let named = format!("x-service: shop{round}\r");
            wait_for("the change to take effect", CLUSTER_STATE_WAIT_TIMEOUT, || {
                match curl(&bed, vip(0), "https://shop.example/", &[]) {
                    Ok(answer) if answer.to_ascii_lowercase().contains(&named) => Ok(()),
                    other => Err(format!("{other:?}")),
                }
            })
            .unwrap();
            wait_for("the client to keep pace", CLUSTER_STATE_WAIT_TIMEOUT, || {
                match asked.load(Ordering::Relaxed) {
                    count if count > round + 1 || asking.is_finished() => Ok(()),
                    count => Err(format!("{count} rounds of requests")),
                }
            })
            .unwrap();
        }
        ended.store(true, Ordering::Relaxed);
        asking.join().unwrap();
    });
    assert!(asked.load(Ordering::Relaxed) > 3, "{asked:?}");

    let status = http_service::wait_for_status_with_counters(&bed);
    let services = status["services"].as_array().unwrap();
    let own = services.iter().find(|service| service["name"] == "own").unwrap();
    assert!(own["backends"][0]["new_flows"].as_u64() >= Some(4), "{own}");
    for (from, to, words) in [
        ("\"*.own.example\"", "\"shop.example\"", "cannot be both terminated and passed through"),
        (
            "tls_passthrough = true",
            "tls_passthrough = true\ncookie = \"A\"",
            "the proxy cannot read requests",
        ),
    ] {
        let refused = bed.cluster.try_apply_config("lb1", &toml.replace(from, to)).unwrap();
        assert!(!refused.status.success() && refused.stderr.contains(words), "{refused:?}");
    }
}
