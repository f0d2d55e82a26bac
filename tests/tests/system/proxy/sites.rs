//! Applies the example sites from the manual (`docs/sites.md`), changing only their addresses, and
//! sends requests to them.

use std::fs;
use std::io::Write;
use std::net::IpAddr;
use std::path::Path;
use std::process::{Command, Stdio};
use std::thread;

use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, ClusterConfigBuilder, wait_for};
use komainu_lab::topology::SERVICE_SEGMENT;
use komainu_lab::{Lab, standard};
use komainu_tests::http_service::{self, assert_response_ends_with, curl};
use komainu_tests::kit::{Behaviour, Message, Reply};
use komainu_tests::pki::CertificateAuthority;
use komainu_tests::{TestBed, grpc, vip};

const SITES_PAGE: &str = include_str!("../../../../docs/sites.md");
/// The manual page that contains the example of raw HAProxy directives.
const HTTP_PAGE: &str = include_str!("../../../../docs/http.md");
/// The services of the manual's recipe for oauth2-proxy, with that program on a separate machine.
const OAUTH2_PROXY_SERVICES: &str = r#"
[[service]]
name = "metrics"
group = "web"
vip = "192.0.2.100"
port = 443
mode = "http"
http = { hosts = ["metrics.example.com"], tls = true, auth_url = "http://10.0.0.51:4180/" }
backend = [{ name = "grafana", address = "10.0.0.52", port = 3000 }]

[[service]]
name = "metrics-login"
group = "web"
vip = "192.0.2.100"
port = 443
mode = "http"
http = { hosts = ["metrics.example.com"], paths = ["/oauth2"], tls = true }
backend = [{ name = "oauth2-proxy", address = "10.0.0.51", port = 4180 }]
"#;
const SITE_HOST_NAMES: [&str; 12] = [
    "www.example.com",
    "app.example.com",
    "auth.example.com",
    "intranet.example.com",
    "metrics.example.com",
    "cloud.example.com",
    "grpc.example.com",
    "closed.example.com",
    "staff.example.com",
    "partners.example.com",
    "old.example.com",
    "raw.example.com",
];
/// The backends in the manual's examples. Each entry holds the last octet of the address, and the
/// port. In the test, all backends run on `be1`, and [`backend_port`] returns their ports.
const EXAMPLE_BACKEND_ADDRESSES: [(u16, u16); 11] = [
    (11, 8080),
    (12, 8080),
    (21, 8080),
    (31, 80),
    (32, 3000),
    (41, 9091),
    (42, 8080),
    (51, 4180),
    (52, 3000),
    (61, 80),
    (71, 50051),
];
/// A port on which no server listens.
const CLOSED_PORT: u16 = 9499;

fn backend_port(server: u16) -> u16 {
    9500 + server
}

/// Echoes the request headers. Redirects `/login` and sets a cookie.
fn application_response(request: &Message) -> Reply {
    match request.path() {
        "/login" => {
            Reply::status(302).header("Location: /home?a=b").header("Set-Cookie: sid=1; Path=/; HttpOnly")
        }
        _ => Reply::ok(&request.head),
    }
}

/// Simulates Authelia's forward authentication (`handler_authz_impl_forwardauth.go`, 4.38).
fn authelia_response(request: &Message) -> Reply {
    let header = |name: &str| request.header(name).map(str::to_ascii_lowercase);
    if !request.head.starts_with("GET /api/authz/forward-auth ") {
        return Reply::ok("the page of Authelia");
    }
    let all = ["x-forwarded-method", "x-forwarded-proto", "x-forwarded-host", "x-forwarded-uri"].map(header);
    let [Some(method), Some(proto), Some(host), Some(uri)] = all else { return Reply::status(400) };
    if header("cookie").is_some_and(|cookie| cookie.contains("authelia_session=good")) {
        return Reply::ok("").header("Remote-User: anna").header("Remote-Groups: staff");
    }
    let login = format!("Location: https://auth.example.com/?rd={proto}://{host}{uri}&rm={method}");
    let is_browser = header("accept").is_some_and(|accept| accept.contains("text/html"));
    let refusal = if is_browser { Reply::status(302).header(&login) } else { Reply::status(401) };
    refusal.header("Set-Cookie: authelia_session=new; Path=/")
}

/// Simulates oauth2-proxy with a static upstream.
fn oauth2_proxy_response(request: &Message) -> Reply {
    if request.head.starts_with("GET /oauth2/") {
        return Reply::status(302).header("Location: https://github.com/login");
    }
    if !request.head.contains("_oauth2_proxy_0=good") {
        return Reply::status(403)
            .header("Content-Type: text/html")
            .body("<a href=/oauth2/start>Sign in</a>");
    }
    Reply::status(202)
        .header("X-Auth-Request-User: anna")
        .header("Set-Cookie: _oauth2_proxy_0=good; Path=/")
        .header("Set-Cookie: _oauth2_proxy_1=more; Path=/")
        .body("Authenticated")
}

/// Returns the manual's configuration plus services with basic authentication and mTLS. `staff`
/// contains the mTLS settings.
fn site_configuration(lab: &Lab, hash: &str, staff: &str) -> String {
    let be1 = lab.host("be1").ipv4_address(SERVICE_SEGMENT);
    let examples = SITES_PAGE.split("```toml\n").skip(1).filter_map(|part| part.split("```").next());
    // Use the lab's VIP group instead of the manual's first example, which defines the group.
    let mut text = ClusterConfigBuilder::default().with_group(standard::web_group(lab)).to_toml();
    text.extend(examples.skip(1).chain([OAUTH2_PROXY_SERVICES]));
    text = text.replace("192.0.2.100", &vip(0).to_string());
    text = text.replace("198.51.100.0/24", &lab.host("client").ipv4_address(SERVICE_SEGMENT).to_string());
    for (server, at) in EXAMPLE_BACKEND_ADDRESSES {
        let new = backend_port(server);
        text =
            text.replace(&format!("\"10.0.0.{server}\", port = {at} "), &format!("\"{be1}\", port = {new} "));
        text = text.replace(&format!("10.0.0.{server}:{at}"), &format!("{be1}:{new}"));
    }
    assert!(!text.contains("10.0.0."), "{text}");
    let (_, lines) = HTTP_PAGE.split_once("hosts = [\"raw.example.com\"]\ntls = true\n").unwrap();
    let (lines, _) = lines.split_once("```").unwrap();
    for (name, host, http) in [
        ("closed", "closed", format!("users = [\"anna:{hash}\"]")),
        ("away", "closed", format!("paths = [\"/away\"]\nauth_url = \"http://{be1}:{CLOSED_PORT}/\"")),
        ("staff", "staff", format!("tls_profile = \"modern\"\n{staff}")),
        ("partners", "partners", staff.to_owned()),
        ("old", "old", "tls_profile = \"old\"".to_owned()),
        ("raw", "raw", lines.to_owned()),
    ] {
        text += &format!(
            "[[service]]\nname = \"{name}\"\ngroup = \"web\"\nvip = \"{}\"\nport = 443\nmode = \"http\"\n\
             backend = [{{ name = \"a\", address = \"{be1}\", port = {} }}]\n\
             [service.http]\nhosts = [\"{host}.example.com\"]\ntls = true\n{http}\n",
            vip(0),
            backend_port(42)
        );
    }
    text
}

fn lowercase(answer: &str) -> String {
    answer.to_ascii_lowercase()
}

fn path_prefixes_are_rewritten(bed: &TestBed, at: IpAddr) {
    let url = |path: &str| format!("https://www.example.com{path}");
    let moved = "\n301 2 https://www.example.com/wiki/?a=b";
    assert_response_ends_with(bed, at, &url("/wiki?a=b"), &[], moved);
    let head =
        assert_response_ends_with(bed, at, &url("/wiki/a//b%2F?c=/wiki"), &["--path-as-is"], "\n200 2 ");
    assert!(head.starts_with("GET /a//b%2F?c=/wiki HTTP/1.1\r"), "{head}");
    assert!(lowercase(&head).contains("x-forwarded-prefix: /wiki\r"), "{head}");
    let sent = assert_response_ends_with(
        bed,
        at,
        &url("/wiki/login"),
        &["-i"],
        "\n302 2 https://www.example.com/wiki/home?a=b",
    );
    assert!(sent.contains("sid=1; Path=/wiki; HttpOnly"), "{sent}");
    // The following paths are routed to the `shop` service, which trusts the `X-Forwarded-For`
    // header from its CDN.
    let client = ["-H", "X-Forwarded-For: 203.0.113.9"];
    let head = assert_response_ends_with(bed, at, &url("/wikipedia"), &client, "\n200 2 ");
    assert!(
        head.starts_with("GET /wikipedia ") && lowercase(&head).contains("x-forwarded-for: 203.0.113.9\r"),
        "{head}"
    );
    for path in ["/%77iki/a", "/wiki/%2e%2e/a"] {
        let answer = assert_response_ends_with(bed, at, &url(path), &["--path-as-is"], " 2 ");
        assert!(answer.ends_with("\n404 2 ") || answer.ends_with("\n400 2 "), "{path}: {answer}");
    }
    let head = assert_response_ends_with(bed, at, "https://app.example.com/api/v1", &[], "\n200 2 ");
    assert!(head.starts_with("GET /v1 "), "{head}");
}

fn forward_authentication_is_enforced(bed: &TestBed, at: IpAddr) {
    let spoofed = ["-H", "Remote-User: root", "-H", "Remote_Groups: root", "-H", "X-Auth-Request-User: root"];
    let intranet = "https://intranet.example.com/a?b=c";
    let login = "\n302 2 https://auth.example.com/?rd=https://intranet.example.com/a?b=c&rm=get";
    assert_response_ends_with(bed, at, intranet, &["-H", "Accept: text/html"], login);
    // Use HTTP/1.1. With HTTP/2, HAProxy resets the stream if the body is still on its way, and
    // curl hides the response.
    assert_response_ends_with(
        bed,
        at,
        intranet,
        &[&["--http1.1", "-d", "body"][..], &spoofed].concat(),
        "\n401 1.1 ",
    );
    assert_response_ends_with(bed, at, intranet, &[&["-X", "POST"][..], &spoofed].concat(), "\n401 2 ");
    let known = [&["-b", "authelia_session=good", "-d", "body"][..], &spoofed].concat();
    let head = lowercase(&assert_response_ends_with(bed, at, intranet, &known, "\n200 2 "));
    assert!(head.starts_with("post /a?b=c ") && head.contains("remote-user: anna\r"), "{head}");
    assert!(!head.contains("root") && head.contains("remote-groups: staff\r"), "{head}");

    let metrics = "https://metrics.example.com/d/1";
    let page = assert_response_ends_with(bed, at, metrics, &spoofed, "\n403 2 ");
    assert!(page.contains("Sign in"), "{page}");
    assert_response_ends_with(
        bed,
        at,
        "https://metrics.example.com/oauth2/start",
        &[],
        "\n302 2 https://github.com/login",
    );
    let known = [&["-i", "-b", "_oauth2_proxy_0=good"][..], &spoofed].concat();
    let answer = lowercase(&assert_response_ends_with(bed, at, metrics, &known, "\n200 2 "));
    assert!(answer.contains("x-auth-request-user: anna\r") && !answer.contains("root"), "{answer}");
    assert!(
        answer.contains("_oauth2_proxy_0=good; path=/\r") && answer.contains("_oauth2_proxy_1=more"),
        "{answer}"
    );
    // If the authentication service is unreachable, all requests to this path are rejected.
    assert_response_ends_with(bed, at, "https://closed.example.com/away", &["--max-time", "15"], "\n503 2 ");
}

fn basic_authentication_is_enforced(bed: &TestBed, at: IpAddr, hash: &str) {
    let closed = "https://closed.example.com/";
    let with = |password: &str| curl(bed, at, closed, &["-u", &format!("anna:{password}")]).unwrap();
    let asked = assert_response_ends_with(bed, at, closed, &["-i"], "\n401 2 ");
    assert!(lowercase(&asked).contains("www-authenticate: basic realm=\"closed\""), "{asked}");
    let head = lowercase(&with("secret"));
    assert!(head.ends_with("\n200 2 ") && head.contains("x-forwarded-user: anna\r"), "{head}");
    assert!(!head.contains("authorization"), "{head}");
    // With two `Authorization` headers, a valid password must not authenticate a different user.
    let two = ["-H", "Authorization: Basic YmVydDp3cm9uZw==", "-H", "Authorization: Basic YW5uYTpzZWNyZXQ="];
    assert_response_ends_with(bed, at, closed, &two, "\n401 2 ");
    // Wrong passwords are limited to 10 per minute and 5 per second. An authenticated user is not
    // locked out.
    let wrong: Vec<String> = (0..16).map(|i| with(&format!("wrong{i}"))).collect();
    let unauthorized_count = wrong.iter().filter(|answer| answer.ends_with("\n401 2 ")).count();
    let refused = wrong.iter().filter(|answer| answer.ends_with("\n429 2 ")).count();
    assert!(
        (1..=12).contains(&unauthorized_count) && unauthorized_count + refused == wrong.len(),
        "{wrong:?}"
    );
    assert!(with("secret").ends_with("\n200 2 "));
    assert_response_ends_with(bed, at, "https://www.example.com/", &[], "\n200 2 ");
    for node in ["lb1", "lb2"] {
        assert!(!bed.cluster.node_log(node).contains(hash), "{node} has logged a hash");
    }
}

/// TLS versions and client certificate requirements are set per host.
fn tls_settings_apply_per_host(bed: &TestBed, at: IpAddr, anna: &[String; 4], bert: &[String; 4]) {
    let send_request = |host: &str, with: &[String], more: &[&str]| {
        let with: Vec<&str> = with.iter().map(String::as_str).chain(more.iter().copied()).collect();
        curl(bed, at, &format!("https://{host}.example.com/"), &with)
    };
    let head = lowercase(&send_request("staff", anna, &[]).unwrap());
    assert!(head.ends_with("\n200 2 ") && head.contains("x-ssl-client-cn: anna\r"), "{head}");
    let old = ["--tlsv1.0", "--tls-max", "1.0", "--ciphers", "ALL:@SECLEVEL=0"];
    for (host, with, more) in [
        ("staff", &[][..], &[][..]),
        ("staff", bert, &[]),
        ("staff", anna, &["--tls-max", "1.2"]),
        ("partners", &[], &["--tls-max", "1.2"]),
        ("www", &[], &old),
    ] {
        let answer = send_request(host, with, more);
        assert!(answer.is_err(), "{host} {more:?}: {answer:?}");
    }
    assert!(send_request("old", &[], &old).unwrap().ends_with("\n200 2 "));
    assert!(send_request("partners", anna, &["--tls-max", "1.2"]).unwrap().ends_with("\n200 2 "));
    let head = send_request("www", &[], &["-H", "X-SSL-Client-CN: anna"]).unwrap();
    assert!(head.ends_with("\n200 2 ") && !head.contains("anna"), "{head}");
    // A handshake for a host without mTLS must not give access to a host that requires it.
    let fronted = send_request("www", &[], &["--http1.1", "-H", "Host: staff.example.com"]).unwrap();
    assert!(fronted.ends_with("\n421 1.1 "), "{fronted}");
    // An SNI name that matches no certificate must not give access to a host with mTLS either.
    let request = "GET / HTTP/1.1\r\nHost: staff.example.com\r\nConnection: close\r\n\r\n";
    let mut dotted = Command::new("openssl");
    dotted.args(["s_client", "-tls1_3", "-ign_eof", "-servername", "staff.example.com.", "-connect"]);
    dotted.arg(format!("{at}:443")).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null());
    let mut dotted = bed.client().run_in_namespace(|| dotted.spawn()).unwrap();
    dotted.stdin.take().unwrap().write_all(request.as_bytes()).unwrap();
    let output_text = String::from_utf8_lossy(&dotted.wait_with_output().unwrap().stdout).into_owned();
    assert!(output_text.contains("HTTP/1.1 421 "), "{output_text}");
    // Regression test: old clients that send no SNI were rejected.
    for (host, end) in [("old", "\n200 1.1 "), ("staff", "\n421 1.1 ")] {
        let host = format!("Host: {host}.example.com");
        assert_response_ends_with(bed, at, &format!("https://{at}/"), &["-k", "--http1.1", "-H", &host], end);
    }
}

/// Raw HAProxy directives work as the manual describes, and unsafe directives are rejected.
fn raw_haproxy_directives_are_applied_and_validated(bed: &TestBed, at: IpAddr, text: &str) {
    let url = |path: &str| format!("https://raw.example.com{path}");
    assert_response_ends_with(bed, at, &url("/"), &[], "\n302 2 https://raw.example.com/start");
    assert_response_ends_with(bed, at, &url("/a"), &["-X", "TRACE"], "\n405 2 ");
    let head = lowercase(&assert_response_ends_with(
        bed,
        at,
        &url("/a.png"),
        &["-i", "-H", "X-Real-IP: 192.0.2.1"],
        "\n200 2 ",
    ));
    let client = bed.client().ipv4_address(SERVICE_SEGMENT);
    assert!(
        head.contains("cache-control: public, max-age=3600\r") && head.contains("x-request-id: "),
        "{head}"
    );
    assert!(
        head.contains(&format!("x-real-ip: {client}\r")) && !head.contains("x-real-ip: 192.0.2.1\r"),
        "{head}"
    );
    assert!(
        !lowercase(&assert_response_ends_with(bed, at, &url("/a"), &["-i"], "\n200 2 "))
            .contains("cache-control")
    );
    let first = "http-request redirect location /start code 302 if { path / }";
    for (line, words) in [
        ("http-request return status 200 content-type text/plain file /etc/passwd", "would read a file"),
        ("http-request deny if { path map(/etc/hostname) a }", "write -- before it"),
        ("http-request set-timeout server str(a),map_int(/etc/hostname)", "a time like 30s"),
        ("http-request set-timeout never 5s", "HAProxy: "),
        ("server evil 192.0.2.1:80", "a line must start with"),
    ] {
        let refused = bed.cluster.try_apply_config("lb1", &text.replace(first, line)).unwrap();
        let output_text = &refused.stderr;
        assert!(
            !refused.status.success()
                && output_text.contains(words)
                && output_text.contains("http.haproxy[0]"),
            "{line}: {output_text}"
        );
        assert!(!output_text.contains("/proc/"), "{output_text}");
    }
}

/// The error for an invalid user gives the reason and the field, but never the password or its
/// hash.
fn invalid_users_are_rejected(bed: &TestBed, text: &str, hash: &str) {
    let new = |to: &str| text.replace(&format!("anna:{hash}"), to);
    let (apr1, bcrypt) = ("$apr1$x$OeYIhRQkXXO7CRhrcbYfN/", format!("$2y$12${}", "a".repeat(53)));
    for (to, words) in [
        (format!("anna:{apr1}"), "that begin with $apr1$"),
        (format!("anna:{bcrypt}"), "other sites would wait"),
        ("anna:secret".to_owned(), "not a supported password hash"),
        ("secret".to_owned(), "does not begin with a name"),
        ("anna:(hidden)\", \"bert:(hidden)".to_owned(), "users[1]"),
    ] {
        let refused = bed.cluster.try_apply_config("lb1", &new(&to)).unwrap();
        let output_text = &refused.stderr;
        assert!(
            !refused.status.success() && output_text.contains(words) && output_text.contains("http.users["),
            "{to}: {output_text}"
        );
        assert!(!output_text.contains("secret") && !output_text.contains("CRhrcb"), "{output_text}");
    }
    // The placeholder `(hidden)` keeps the user's current password hash.
    let same = bed.cluster.try_apply_config("lb1", &new("anna:(hidden)")).unwrap();
    assert!(same.status.success() && !same.stdout.contains("users"), "{same:?}");
}

fn grpc_call_is_proxied(bed: &TestBed, at: IpAddr) {
    // The request is an empty `HealthCheckRequest`, and the response is `SERVING`. Each follows a
    // five-byte gRPC frame header.
    let request = bed.cluster.lab.dir().join("grpc-request");
    fs::write(&request, [0; 5]).unwrap();
    let body = format!("@{}", request.display());
    let call = ["-H", "Content-Type: application/grpc", "-H", "TE: trailers", "--data-binary", &body];
    let answer = assert_response_ends_with(
        bed,
        at,
        "https://grpc.example.com/grpc.health.v1.Health/Check",
        &call,
        "\n200 2 ",
    );
    assert!(answer.starts_with("\0\0\0\0\u{2}\u{8}\u{1}"), "{answer:?}");
}

/// The name of a feature, and a function that panics if the feature does not work.
type NamedFeatureTest<'a> = (&'a str, &'a (dyn Fn() + Sync));

/// Runs every check in order, even after a failure, and then fails with the names of the failed
/// checks. Each check runs on a thread with its name, so that its panic message identifies it.
fn run_all_checks(checks: &[NamedFeatureTest<'_>]) {
    let mut failed = Vec::new();
    for &(name, check) in checks {
        let thread = thread::Builder::new().name(name.to_owned());
        let passed = thread::scope(|scope| thread.spawn_scoped(scope, check).unwrap().join().is_ok());
        println!("{name}: {}", if passed { "ok" } else { "FAILED" });
        if !passed {
            failed.push(name);
        }
    }
    assert!(failed.is_empty(), "{} of {} checks failed: {}", failed.len(), checks.len(), failed.join(", "));
}

/// All features are checked on one cluster, to avoid starting a cluster for each.
#[test]
fn example_sites_from_the_manual_work() {
    let servers = |bed: &mut TestBed| {
        for (server, _) in EXAMPLE_BACKEND_ADDRESSES {
            let respond = match server {
                41 => authelia_response,
                51 => oauth2_proxy_response,
                71 => {
                    grpc::start_health_service(bed.host("be1"), backend_port(71));
                    continue;
                }
                _ => application_response,
            };
            bed.serve("be1", backend_port(server), Behaviour::http(respond));
        }
    };
    let first = |lab: &Lab| {
        let shop = http_service::https_service(lab, "shop", 0, "hosts = [\"www.example.com\"]");
        ClusterConfigBuilder::default().with_group(standard::web_group(lab)).with_service(shop)
    };
    let (bed, _) = http_service::start_cluster(&SITE_HOST_NAMES, servers, first);
    let hash = Command::new("openssl").args(["passwd", "-6", "-salt", "salt", "secret"]).output().unwrap();
    let hash = String::from_utf8(hash.stdout).unwrap().trim().to_owned();
    let authority = CertificateAuthority::new("staff authority");
    let client = |name: &str| {
        let (cert, key) = authority.issue(name, name).write(bed.cluster.lab.dir(), name);
        ["--cert".to_owned(), cert.display().to_string(), "--key".to_owned(), key.display().to_string()]
    };
    let (anna, bert) = (client("anna"), client("bert"));
    let revoked = authority.revocation_list(Path::new(&bert[1]));
    let staff = format!("client_ca = '''{}'''\nclient_crl = '''{revoked}'''", authority.certificate_pem());
    let text = site_configuration(&bed.cluster.lab, &hash, &staff);
    let old = http_service::all_proxy_pids(&bed);
    let applied = bed.cluster.try_apply_config("lb1", &text).unwrap();
    assert!(applied.status.success() && !applied.stdout.contains(&hash), "{applied:?}");
    bed.cluster.wait_for_all_backends_up(CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
    http_service::wait_until_proxies_are_replaced(&bed, &old);
    http_service::wait_for_enabled_backends(&bed, &[]);
    let at = vip(0);
    wait_for("the new sites to respond", CLUSTER_STATE_WAIT_TIMEOUT, || {
        match curl(&bed, at, "https://cloud.example.com/status.php", &[]) {
            Ok(answer) if answer.ends_with("\n200 2 ") => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .unwrap();

    run_all_checks(&[
        ("path prefixes", &|| path_prefixes_are_rewritten(&bed, at)),
        ("forward authentication", &|| forward_authentication_is_enforced(&bed, at)),
        ("basic authentication", &|| basic_authentication_is_enforced(&bed, at, &hash)),
        ("TLS per host", &|| tls_settings_apply_per_host(&bed, at, &anna, &bert)),
        ("raw HAProxy directives", &|| raw_haproxy_directives_are_applied_and_validated(&bed, at, &text)),
        ("gRPC", &|| grpc_call_is_proxied(&bed, at)),
        ("invalid users", &|| invalid_users_are_rejected(&bed, &text, &hash)),
    ]);
}
