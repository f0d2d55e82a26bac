//! Access control in mode `http`: ACLs, rate limits, client certificates, and routing that a
//! crafted request cannot bypass.

use std::fs;
use std::io::Write;
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use komainu_lab::cluster::document::Service;
use komainu_lab::cluster::{
    CLUSTER_STATE_WAIT_TIMEOUT, ClusterConfigBuilder, find_binary_under_test, wait_for,
};
use komainu_lab::topology::SERVICE_SEGMENT;
use komainu_lab::{Lab, standard};
use komainu_tests::http_service::{self, assert_response_ends_with, curl};
use komainu_tests::kit::{Behaviour, Reply};
use komainu_tests::pki::CertificateAuthority;
use komainu_tests::{TestBed, vip};

/// `bücher.example` in Punycode, as clients send it.
const IDN_HOST: &str = "xn--bcher-kva.example";
const SITE_HOST_NAMES: [&str; 7] = [
    "shop.example",
    "team.example",
    "busy.example",
    "old.example",
    IDN_HOST,
    "staff.example",
    "slow.example",
];
/// The port of a backend that responds long after the timeout of its service.
const SLOW_BACKEND_PORT: u16 = 9001;
/// The rate limit of the service `busy`, in requests per second and client.
const REQUEST_RATE_LIMIT: usize = 5;

/// Returns a service whose backend echoes the request headers. `more` contains additional
/// service-level settings.
fn header_echo_service(lab: &Lab, name: &str, family: usize, more: &str, http: &str) -> Service {
    let service = http_service::https_service(lab, name, family, http);
    let server =
        SocketAddr::new(lab.host("be1").ipv4_address(SERVICE_SEGMENT), http_service::HEADER_ECHO_PORT);
    Service {
        extra_toml: format!("{more}\n{}", service.extra_toml),
        health_toml: "type = \"none\"".to_owned(),
        backends: vec![("heads".to_owned(), server)],
        ..service
    }
}

fn access_control_config(lab: &Lab, staff: &CertificateAuthority) -> ClusterConfigBuilder {
    let client = lab.host("client").ipv4_address(SERVICE_SEGMENT);
    let around = "192.0.2.0/24";
    let shop = "hosts = [\"shop.example\"]";
    let moved = "hosts = [\"old.example\"]\nredirect_to = \"https://shop.example/100%25\"";
    ClusterConfigBuilder::default()
        .with_group(standard::web_group(lab))
        .with_service(header_echo_service(lab, "shop", 0, "", &format!("{shop}\nredirect_from = 80")))
        .with_service(Service {
            backends: vec![(
                "slow".to_owned(),
                SocketAddr::new(lab.host("be1").ipv4_address(SERVICE_SEGMENT), SLOW_BACKEND_PORT),
            )],
            ..header_echo_service(lab, "slow", 0, "", "hosts = [\"slow.example\"]\nresponse_ms = 300")
        })
        .with_service(header_echo_service(
            lab,
            "office",
            0,
            &format!("deny = [\"{client}\"]"),
            &format!("{shop}\npaths = [\"/admin\"]"),
        ))
        .with_service(header_echo_service(
            lab,
            "team",
            0,
            &format!("allow = [\"{client}\"]\ndeny = [\"{around}\"]"),
            "hosts = [\"team.example\"]",
        ))
        .with_service(header_echo_service(
            lab,
            "others",
            0,
            "allow = [\"198.51.100.0/24\"]",
            "hosts = [\"team.example\"]\npaths = [\"/others\"]",
        ))
        .with_service(header_echo_service(
            lab,
            "busy",
            0,
            &format!("client_rate = {REQUEST_RATE_LIMIT}"),
            "hosts = [\"busy.example\"]",
        ))
        .with_service(Service { backends: Vec::new(), ..header_echo_service(lab, "old", 0, "", moved) })
        .with_service(header_echo_service(lab, "books", 0, "", "hosts = [\"Bücher.example\"]"))
        .with_service(header_echo_service(
            lab,
            "staff",
            1,
            "",
            &format!(
                "hosts = [\"staff.example\"]\nforwarded_from = [\"{}\"]\nclient_ca = '''{}'''",
                lab.host("client").ipv6_address(SERVICE_SEGMENT),
                staff.certificate_pem()
            ),
        ))
}

fn assert_acls_cannot_be_bypassed(bed: &TestBed) {
    let at = vip(0);
    assert_response_ends_with(bed, at, "https://shop.example/", &[], "\n200 2 ");
    assert_response_ends_with(bed, at, "https://team.example/", &[], "\n200 2 ");
    assert_response_ends_with(bed, at, "https://team.example/others", &[], "\n403 2 ");
    // However the client encodes the path, the proxy matches the path that the backend would see.
    for path in [
        "/admin",
        "/admin/users?a=b",
        "/%61dmin",
        "/%61%64%6D%69%6e/users",
        "//admin",
        "/%2fadmin",
        "/./admin",
        "/%2e/.//admin",
        "/admin/.",
    ] {
        assert_response_ends_with(
            bed,
            at,
            &format!("https://shop.example{path}"),
            &["--path-as-is"],
            "\n403 2 ",
        );
    }
    for path in [
        "/x/../admin",
        "/x/%2e%2e/admin",
        "/x%2f..%2fadmin",
        "/x/..",
        "/%00/../admin",
        "/%/%2e%2e/admin",
        "/%61dmin%",
        "/x/..;/admin",
        "/;x/admin",
        "/x%5c..%5Cadmin",
    ] {
        assert_response_ends_with(
            bed,
            at,
            &format!("https://shop.example{path}"),
            &["--path-as-is"],
            "\n400 2 ",
        );
    }
    let odd = ["/./Packages", "//a//b/./?c=//d", "/image/https%3A%2F%2Fa.example%2Fb%3Fc", "/cart;id=1"];
    let usual = ["/100%", "/100%25/a+b", "/x/..a/.../b..", "/.well-known/a.", "/%C3%BC"];
    let on_shop = usual.iter().chain(&odd).map(|path| ("shop.example", *path));
    // On a host without path rules, the proxy passes any path to the backend.
    let elsewhere = ["/x/../admin", "//admin", "/x%5c..%5Cadmin", "/;x/admin"].map(|path| (IDN_HOST, path));
    for (host, path) in on_shop.chain(elsewhere) {
        let head = assert_response_ends_with(
            bed,
            at,
            &format!("https://{host}{path}"),
            &["--path-as-is"],
            "\n200 2 ",
        );
        assert!(
            head.starts_with(&format!("GET {path} HTTP/1.1\r")),
            "the backend should receive the path unchanged: {head}"
        );
    }
    // A crafted `Host` header cannot reach another service's path.
    for host in ["shop.example/x", "shop.example%2Fx", "other.example"] {
        let host = format!("Host: {host}");
        let answer = curl(bed, at, "https://shop.example/admin", &["--http1.1", "-H", &host]).unwrap();
        assert!(["\n400 1.1 ", "\n404 1.1 "].iter().any(|end| answer.ends_with(end)), "{host}: {answer}");
    }
    for host in ["SHOP.example", "shop.example:443", "shop.example."] {
        let host = format!("Host: {host}");
        assert_response_ends_with(
            bed,
            at,
            "https://shop.example/",
            &["--http1.1", "-H", &host],
            "\n200 1.1 ",
        );
    }
    assert_response_ends_with(bed, at, &format!("https://{IDN_HOST}/"), &[], "\n200 2 ");
    let moved = "\n301 2 https://shop.example/100%25/a?b=c";
    assert_response_ends_with(bed, at, "https://old.example/a?b=c", &[], moved);
}

fn assert_spoofed_headers_are_replaced(bed: &TestBed) {
    let spoofed = ["X-Forwarded-Host: bank.example", "X-SSL-Client-CN: root", "X-SSL-Client-DN: CN=root"];
    let spoofed: Vec<&str> = spoofed.iter().flat_map(|spoofed_header| ["-H", spoofed_header]).collect();
    let head = assert_response_ends_with(bed, vip(0), "https://shop.example/", &spoofed, "\n200 2 ")
        .to_ascii_lowercase();
    assert!(head.contains("x-forwarded-host: shop.example\r"), "{head}");
    assert!(!head.contains("root") && !head.contains("bank"), "a spoofed header was passed on: {head}");
}

fn assert_rate_limit_returns_429(bed: &TestBed) {
    let send_request = || curl(bed, vip(0), "https://busy.example/", &["-i"]).unwrap();
    let began = Instant::now();
    let answers: Vec<String> = (0..REQUEST_RATE_LIMIT * 4).map(|_| send_request()).collect();
    let took = began.elapsed();
    let refused: Vec<&String> = answers.iter().filter(|a| a.ends_with("\n429 2 ")).collect();
    let good = answers.iter().filter(|a| a.ends_with("\n200 2 ")).count();
    assert_eq!(good + refused.len(), answers.len(), "{answers:?}");
    let most = REQUEST_RATE_LIMIT * (took.as_secs() as usize + 2);
    assert!((REQUEST_RATE_LIMIT..=most).contains(&good), "{good} requests were served in {took:?}");
    assert!(refused.iter().all(|a| a.to_ascii_lowercase().contains("retry-after: 1\r")), "{refused:?}");
    assert!(!refused.is_empty() || took > Duration::from_secs(3), "{took:?}");
    // Other services are not limited, and the limit lifts after a moment.
    assert_response_ends_with(bed, vip(0), "https://shop.example/", &[], "\n200 2 ");
    let answered = || Some(send_request()).filter(|a| a.ends_with("\n200 2 ")).ok_or("429".to_owned());
    wait_for("the rate limit to lift", CLUSTER_STATE_WAIT_TIMEOUT, answered).unwrap();
}

/// An invalid configuration is rejected with an error that names the field.
fn assert_invalid_settings_are_rejected(bed: &TestBed, document: &str) {
    let revision = bed.cluster.status("lb1").unwrap().cluster.revision;
    let long = format!("{}.example", "a.".repeat(130));
    let label = format!("{}.example", "a".repeat(64));
    let hosts = [
        "a\\\"b.example",
        "a\\\\b.example",
        "%[env(HOME)]",
        "#a.example",
        "a b.example",
        &long,
        &label,
        "é\\n.example",
    ];
    let own = "hosts = [\"shop.example\"]\nredirect_from";
    assert!(document.contains(own), "{document}");
    let mut wrong: Vec<(String, &str)> = (hosts.iter())
        .map(|host| (document.replace(own, &format!("hosts = [\"{host}\"]\nredirect_from")), "http.hosts[0]"))
        .collect();
    let authority = "-----BEGIN CERTIFICATE-----\nbm9uZQ==\n-----END CERTIFICATE-----\n";
    for (line, field) in [
        (format!("client_ca = '''{authority}'''"), "http.client_ca"),
        (format!("backend_tls = \"verified\"\nbackend_tls_ca = '''{authority}'''"), "http.backend_tls_ca"),
        ("redirect_to = \"https://a.example\\r\\nSet-Cookie: b\"".to_owned(), "http.redirect_to"),
    ] {
        // Add the setting to every service of this host, because services with the same host must
        // have the same client CA.
        let host = "hosts = [\"shop.example\"]";
        wrong.push((document.replace(host, &format!("{line}\n{host}")), field));
    }
    for (text, field) in wrong {
        let refused = bed.cluster.try_apply_config("lb1", &text).unwrap();
        let reported = refused.stderr.contains(field) && !refused.stderr.contains("/proc/");
        assert!(!refused.status.success() && reported, "{field}: {refused:?}");
    }
    assert_eq!(bed.cluster.status("lb1").unwrap().cluster.revision, revision);
}

/// Sends an incomplete request. Returns how long the proxy took to respond, and the response.
fn send_incomplete_request(bed: &TestBed) -> (Duration, String) {
    let mut connection = bed.vip_client(80).timeout(Duration::from_secs(30)).connect().unwrap();
    let began = Instant::now();
    connection.send("GET / HTTP/1.1\r\nHost: shop.exa").unwrap();
    let answer = connection.read_until_closed().unwrap();
    (began.elapsed(), answer)
}

/// An expired certificate affects only its own host.
fn assert_expired_certificate_is_reported(bed: &TestBed, authority: &CertificateAuthority) {
    let brief = authority.issue_with_lifetime("brief", "brief.example", Duration::from_secs(8));
    let file = bed.cluster.lab.dir().join("brief.pem");
    fs::write(&file, brief.cert + &authority.certificate_pem() + &brief.key).unwrap();
    let file = file.display().to_string();
    let added = bed.cluster.cli_expect_success("lb1", &["certificate", "add", "brief", &file]).unwrap();
    assert!(added.stderr.contains("expires on"), "{added:?}");
    wait_for("the certificate to expire", CLUSTER_STATE_WAIT_TIMEOUT, || {
        match curl(bed, vip(0), "https://brief.example/", &[]) {
            Err(why) if why.contains("expired") => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .unwrap();
    let warnings = bed.cluster.status("lb2").unwrap().warnings;
    assert!(warnings.iter().any(|w| w.code == "certificate_expired" && w.subject == "brief"), "{warnings:?}");
    assert_response_ends_with(bed, vip(0), "https://shop.example/", &[], "\n200 2 ");
}

/// Runs `komainu check` on `lb1` and returns the output line about HAProxy. A fake HAProxy reports
/// `version`. `None` simulates a missing HAProxy.
fn preflight_output_about_haproxy(bed: &TestBed, version: Option<&str>) -> String {
    let sbin = bed.cluster.lab.dir().join("other-sbin");
    let _ = fs::remove_dir_all(&sbin);
    fs::create_dir(&sbin).unwrap();
    if let Some(version) = version {
        fs::write(sbin.join("haproxy"), format!("#!/bin/sh\necho 'HAProxy version {version} 2020/01/01'\n"))
            .unwrap();
        fs::set_permissions(sbin.join("haproxy"), fs::Permissions::from_mode(0o755)).unwrap();
    }
    let mut command = Command::new("unshare");
    command.args(["--mount", "--propagation", "private", "sh", "-c"]);
    command
        .args(["mount --bind \"$0\" /usr/sbin && exec \"$@\""])
        .arg(&sbin)
        .arg(find_binary_under_test().unwrap());
    command.args(["check", "-c"]).arg(bed.cluster.node_file_path("lb1"));
    let output = bed.host("lb1").run_in_namespace(|| command.output()).unwrap();
    let reported = String::from_utf8_lossy(&output.stdout).into_owned();
    reported
        .lines()
        .find(|line| line.contains("haproxy:"))
        .map_or_else(|| panic!("{output:?}"), str::to_owned)
}

/// A TLS session from a service without mTLS cannot be resumed on a service that requires it.
fn assert_session_resumption_cannot_bypass_mtls(bed: &TestBed) {
    let file = bed.cluster.lab.dir().join("session").display().to_string();
    let send_request = |family: usize, host: &str, more: &[&str]| {
        let mut command = Command::new("openssl");
        let at = SocketAddr::new(vip(family), 443).to_string();
        command.args(["s_client", "-connect", &at, "-servername", host, "-ign_eof"]).args(more);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null());
        let mut client = bed.client().run_in_namespace(|| command.spawn()).unwrap();
        let request = format!("GET / HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n");
        // The client may already have exited if the handshake was rejected.
        let _ = client.stdin.take().unwrap().write_all(request.as_bytes());
        String::from_utf8_lossy(&client.wait_with_output().unwrap().stdout).into_owned()
    };
    for version in ["-tls1_2", "-tls1_3"] {
        let _ = fs::remove_file(&file);
        let open = send_request(0, "shop.example", &[version, "-sess_out", &file]);
        assert!(open.contains("HTTP/1.1 200 OK"), "{open}");
        // The session file does not exist if the server offered no TLS session to resume.
        let with = if fs::exists(&file).unwrap() { vec![version, "-sess_in", &file] } else { vec![version] };
        let guarded = send_request(1, "staff.example", &with);
        assert!(!guarded.contains("HTTP/1.1 ") && !guarded.contains("Reused, "), "{guarded}");
    }
}

#[test]
fn access_control_is_enforced_and_cannot_be_bypassed() {
    let (staff, strangers) =
        (CertificateAuthority::new("staff authority"), CertificateAuthority::new("other authority"));
    let heads = |bed: &mut TestBed| {
        http_service::start_header_echo_backend(bed);
        bed.serve(
            "be1",
            SLOW_BACKEND_PORT,
            Behaviour::always(Reply::ok("late").after(Duration::from_secs(4))),
        );
    };
    let (bed, authority) =
        http_service::start_cluster(&SITE_HOST_NAMES, heads, |lab| access_control_config(lab, &staff));
    let slow_client = std::thread::scope(|scope| {
        let slow_client = scope.spawn(|| send_incomplete_request(&bed));
        assert_expired_certificate_is_reported(&bed, &authority);
        assert_acls_cannot_be_bypassed(&bed);
        assert_spoofed_headers_are_replaced(&bed);
        assert_rate_limit_returns_429(&bed);
        slow_client.join().unwrap()
    });
    let (took, answer) = slow_client;
    assert!(answer.starts_with("HTTP/1.1 408 ") && took < Duration::from_secs(20), "{took:?}: {answer}");
    assert_response_ends_with(&bed, vip(0), "https://slow.example/", &[], "\n504 2 ");
    for (len, end) in [(23 << 10, "\n200 1.1 "), (32 << 10, "\n400 1.1 ")] {
        let long = format!("X-Long: {}", "a".repeat(len));
        assert_response_ends_with(&bed, vip(0), "https://shop.example/", &["--http1.1", "-H", &long], end);
    }
    assert_invalid_settings_are_rejected(&bed, &access_control_config(&bed.cluster.lab, &staff).to_toml());

    assert!(
        preflight_output_about_haproxy(&bed, Some("2.6.12-1"))
            .starts_with("ok    haproxy: HAProxy 2.6.12 is")
    );
    for (version, words) in
        [(None, "is not installed, so this node cannot serve"), (Some("2.2.9"), "2.2.9 is too old")]
    {
        let reported = preflight_output_about_haproxy(&bed, version);
        assert!(reported.starts_with("warn") && reported.contains(words), "{reported}");
    }

    let dir = bed.cluster.lab.dir();
    let send_request = |authority: Option<&CertificateAuthority>| {
        let (cert, key) = authority.unwrap_or(&strangers).issue("alice", "alice").write(dir, "alice");
        let (cert, key) = (cert.display().to_string(), key.display().to_string());
        let shown = ["--cert", &cert, "--key", &key];
        let more = if authority.is_some() { &shown[..] } else { &[] };
        // This service trusts the client as an upstream proxy.
        let forwarded = ["-H", "X-Forwarded-For: 203.0.113.1, 198.51.100.9", "-H", "X-Forwarded-Proto: http"];
        curl(&bed, vip(1), "https://staff.example/", &[more, &forwarded].concat())
    };
    let head = send_request(Some(&staff)).unwrap().to_ascii_lowercase();
    for line in [
        "x-ssl-client-cn: alice",
        "x-ssl-client-dn: cn=alice",
        "x-forwarded-for: 198.51.100.9",
        "x-forwarded-proto: http",
        "forwarded: for=198.51.100.9;proto=\"http\";host=\"staff.example\"",
    ] {
        assert!(head.contains(&format!("{line}\r")), "{line}: {head}");
    }
    assert_session_resumption_cannot_bypass_mtls(&bed);
    for wrong in [None, Some(&strangers)] {
        // The error is not checked, because curl may see the connection close before it reads the
        // TLS alert.
        send_request(wrong).unwrap_err();
    }
}
