//! A property test: however a client spells the host, the target, the path and the headers, nginx
//! and Apache must interpret the request as the proxy did. `KOMAINU_SEED` selects other requests.

use std::fs::{self, Permissions};
use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;
use std::time::Duration;

use komainu_lab::cluster::document::Service;
use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, ClusterConfigBuilder, wait_for};
use komainu_lab::topology::{SERVICE_SEGMENT, StandardTopology};
use komainu_lab::{Lab, Process, standard};
use komainu_tests::kit::{Client, Rng};
use komainu_tests::{TestBed, TestCpuDemand, vip};

/// The web servers, each with the port that it uses on both the VIP and the backend.
const WEB_SERVERS: [(&str, u16); 2] = [("nginx", 9701), ("apache", 9702)];
/// Number of random requests for each web server and HTTP version.
const RANDOM_REQUEST_COUNT: usize = 500;
const TIMEOUT: Duration = Duration::from_secs(10);

/// A host name on which every path requires basic authentication.
const PROTECTED_HOST: &str = "intern.example";
/// A public host on which `/admin/` is protected.
const SHOP_HOST: &str = "shop.example";
/// The user `anna` with the password `secret`.
const BASIC_AUTH_USER: &str =
    "anna:$6$salt$egUxKNxDs8kPfh8iPMNcosMhb2eWah6d3R44JDm5Rj/j/XWR5E33QPd0YmHXoDHOIDR6kL5D3JcQcz0O8FHE00";
const BASIC_AUTH_HEADER_VALUE: &str = "Basic YW5uYTpzZWNyZXQ=";

/// The content of every protected page.
const PROTECTED_PAGE_BODY: &str = "SECRET-PAGE";
/// The content of the public page of [`SHOP_HOST`].
const SHOP_PAGE_BODY: &str = "SHOP-PAGE";
/// A forged value for headers that the proxy must always strip from client requests.
const FORGED_IDENTITY_HEADER_VALUE: &str = "forged-identity";
/// A forged value for login headers. The proxy must strip these headers from a client request if
/// the host requires a login.
const FORGED_LOGIN_HEADER_VALUE: &str = "forged-login";
const IDENTITY_HEADERS: [(&str, &str); 10] = [
    ("x-forwarded-user", FORGED_IDENTITY_HEADER_VALUE),
    ("x-forwarded-for", FORGED_IDENTITY_HEADER_VALUE),
    ("x-forwarded-host", FORGED_IDENTITY_HEADER_VALUE),
    ("x-forwarded-proto", FORGED_IDENTITY_HEADER_VALUE),
    ("x-ssl-client-cn", FORGED_IDENTITY_HEADER_VALUE),
    ("x-ssl-client-dn", FORGED_IDENTITY_HEADER_VALUE),
    // Each service sets this header with `request_headers`.
    ("x-tenant-name", FORGED_IDENTITY_HEADER_VALUE),
    ("remote-user", FORGED_LOGIN_HEADER_VALUE),
    ("x-auth-request-email", FORGED_LOGIN_HEADER_VALUE),
    ("x-authentik-username", FORGED_LOGIN_HEADER_VALUE),
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum HttpVersion {
    Http10,
    Http11,
    Http2,
}
const HTTP_VERSIONS: [HttpVersion; 3] = [HttpVersion::Http10, HttpVersion::Http11, HttpVersion::Http2];

#[derive(Clone, Debug, Default)]
struct Request {
    /// The scheme and authority of an absolute target, or the pseudo-headers of HTTP/2.
    scheme_and_authority: Option<(String, String)>,
    path: String,
    headers: Vec<(String, String)>,
}

impl Request {
    fn new(host: &str, path: &str) -> Request {
        Request { path: path.to_owned(), ..Request::default() }.with_header("host", host)
    }

    fn with_header(mut self, name: &str, value: &str) -> Request {
        self.headers.push((name.to_owned(), value.to_owned()));
        self
    }

    /// Returns a description in which a very long path is abbreviated.
    fn describe(&self) -> String {
        let path = &self.path[self.path.len().saturating_sub(60)..];
        format!("{:?} {path:?} ({} bytes) {:?}", self.scheme_and_authority, self.path.len(), self.headers)
    }
}

/// Generates obfuscated requests.
struct Generator(Rng);

impl Generator {
    fn random_below(&mut self, bound: usize) -> usize {
        self.0.random_below(bound as u64) as usize
    }

    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        self.0.choose(choices)
    }

    /// Returns `usual` half of the time, and otherwise one of `others`.
    fn pick_default_or_alternative<'a>(&mut self, usual: &'a str, others: &[&'a str]) -> &'a str {
        if self.random_below(2) == 0 { usual } else { self.pick(others) }
    }

    fn mix_case(&mut self, text: &str) -> String {
        text.chars().map(|c| if self.random_below(6) == 0 { c.to_ascii_uppercase() } else { c }).collect()
    }

    fn random_host(&mut self) -> String {
        let name = |rng: &mut Generator| {
            let name = rng.pick(&[PROTECTED_HOST, SHOP_HOST, SHOP_HOST, "other.example"]);
            rng.mix_case(name) + rng.pick_default_or_alternative("", &[".", ":1", ":1", ".:80", ":", ".."])
        };
        let first = name(self);
        if self.random_below(3) > 0 {
            return first;
        }
        let separator =
            self.pick(&[",", ",", ", ", " ", "\t", "@", "/", "\\", "?", "#", ";", ":", "%2c", "\""]);
        first + separator + &name(self)
    }

    fn random_path(&mut self) -> String {
        let mut path = "/".to_owned();
        for _ in 0..self.pick(&[0, 0, 1, 1, 2]) {
            let slashes = "/".repeat(self.pick(&[3000, 9990, 11_000]));
            let dots = "./".repeat(self.pick(&[2000, 8500]));
            path += self.pick(&[
                "/",
                "./",
                "%2f",
                "%2e/",
                "x/../",
                "x/%2e%2e/",
                "x%2f..%2f",
                "x/..;/",
                ";x/",
                "\\",
                "%5c",
                "%00/../",
                "%3f/../",
                "%23/../",
                "#/../",
                "?/../",
                "%/../",
                "%252e/",
                &slashes,
                &dots,
            ]);
        }
        if self.random_below(3) > 0 {
            path += self.pick_default_or_alternative(
                "admin",
                &["%61dmin", "adm%69n", "%61%64%6D%69%6e", "admin/.", "admin;x", "admin%20"],
            );
            path += self.pick_default_or_alternative("/", &["//", "%2f", "%2F/", "/./", "/%3f/../"]);
        }
        path + self.pick_default_or_alternative("", &["index.html", "?a=%", "?/../", "index.html?%00"])
    }

    fn random_request(&mut self, version: HttpVersion) -> Request {
        let mut request = Request { path: self.random_path(), ..Request::default() };
        if self.random_below(4) < if version == HttpVersion::Http2 { 3 } else { 1 } {
            let scheme = self.pick_default_or_alternative("http", &["https", "HTTP", "ftp"]);
            request.scheme_and_authority = Some((scheme.to_owned(), self.random_host()));
        }
        let usual_count = usize::from(request.scheme_and_authority.is_none());
        for _ in 0..self.pick(&[usual_count, usual_count, usual_count, usual_count, 0, 1, 2]) {
            let same = request.scheme_and_authority.as_ref().map(|(_, authority)| authority.clone());
            let host = same.filter(|_| self.random_below(2) == 0).unwrap_or_else(|| self.random_host());
            request = request.with_header("host", &host);
        }
        for _ in 0..self.random_below(4) {
            let (name, value) = self.pick(&IDENTITY_HEADERS);
            let name: String =
                name.chars().map(|c| if c == '-' { self.pick(&['-', '_']) } else { c }).collect();
            let name = if version == HttpVersion::Http2 { name } else { self.mix_case(&name) };
            request = request.with_header(&name, value);
        }
        request
    }
}

/// Sends a request on a new connection. Returns the status, or 0 if there is no response, and all
/// bytes received.
fn send_request(port: u16, version: HttpVersion, request: &Request) -> io::Result<(u16, String)> {
    let mut stream = Client::new((vip(0), port).into()).timeout(TIMEOUT).tcp_socket()?;
    let (mut status, mut received) = (0, Vec::new());
    let result = match version {
        HttpVersion::Http2 => exchange_http2(&mut stream, request, &mut status, &mut received),
        HttpVersion::Http10 | HttpVersion::Http11 => {
            let origin = request
                .scheme_and_authority
                .as_ref()
                .map(|(scheme, authority)| format!("{scheme}://{authority}"));
            let minor = u8::from(version == HttpVersion::Http11);
            let mut head = format!("GET {}{} HTTP/1.{minor}\r\n", origin.unwrap_or_default(), request.path);
            head.extend(request.headers.iter().map(|(name, value)| format!("{name}: {value}\r\n")));
            let sent = stream.write_all((head + "Connection: close\r\n\r\n").as_bytes());
            let result = sent.and_then(|()| stream.read_to_end(&mut received)).map(drop);
            status = parse_status(received.get(9..12));
            result
        }
    };
    // The proxy may close or reset the connection after an invalid request, but it must not hang.
    match result {
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => Err(error),
        _ => Ok((status, String::from_utf8_lossy(&received).into_owned())),
    }
}

fn parse_status(digits: Option<&[u8]>) -> u16 {
    digits.and_then(|digits| std::str::from_utf8(digits).ok()?.parse().ok()).unwrap_or(0)
}

/// Speaks just enough HTTP/2 for one request, because client libraries do not send invalid ones.
/// HAProxy uses no Huffman coding, so the response headers are readable in `received`.
fn exchange_http2(
    stream: &mut TcpStream,
    request: &Request,
    status: &mut u16,
    received: &mut Vec<u8>,
) -> io::Result<()> {
    const FRAME_DATA: u8 = 0;
    const FRAME_HEADERS: u8 = 1;
    const FRAME_RST_STREAM: u8 = 3;
    const FRAME_SETTINGS: u8 = 4;
    const FRAME_GOAWAY: u8 = 7;
    const FRAME_CONTINUATION: u8 = 9;
    const FLAG_END_STREAM: u8 = 1;
    const FLAG_END_HEADERS: u8 = 4;
    let scheme = request.scheme_and_authority.as_ref().map_or("http", |(scheme, _)| scheme);
    let mut fields = vec![(":method", "GET"), (":scheme", scheme), (":path", &request.path)];
    fields
        .extend(request.scheme_and_authority.iter().map(|(_, authority)| (":authority", authority.as_str())));
    fields.extend(request.headers.iter().map(|(name, value)| (name.as_str(), value.as_str())));
    // Each field is a literal without indexing (RFC 7541 §6.2.2).
    let mut block = Vec::new();
    for (name, value) in fields {
        block.push(0);
        for text in [name, value] {
            block.push(text.len().min(127) as u8);
            let mut rest = text.len().checked_sub(127);
            while let Some(length) = rest {
                rest = Some(length >> 7).filter(|more| *more > 0);
                block.push((length & 127) as u8 | if rest.is_some() { 128 } else { 0 });
            }
            block.extend(text.as_bytes());
        }
    }
    let frame = |kind: u8, flags: u8, stream_id: u8, payload: &[u8]| {
        [&(payload.len() as u32).to_be_bytes()[1..], &[kind, flags, 0, 0, 0, stream_id], payload].concat()
    };
    let mut output =
        [b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec(), frame(FRAME_SETTINGS, 0, 0, &[])].concat();
    let fragments: Vec<&[u8]> = block.chunks(16_384).collect();
    for (index, fragment) in fragments.iter().enumerate() {
        let (kind, flags) =
            if index == 0 { (FRAME_HEADERS, FLAG_END_STREAM) } else { (FRAME_CONTINUATION, 0) };
        let last = if index + 1 == fragments.len() { FLAG_END_HEADERS } else { 0 };
        output.extend(frame(kind, flags | last, 1, fragment));
    }
    stream.write_all(&output)?;
    loop {
        let mut head = [0; 9];
        stream.read_exact(&mut head)?;
        let mut payload = vec![0; u32::from_be_bytes([0, head[0], head[1], head[2]]) as usize];
        stream.read_exact(&mut payload)?;
        received.extend(&payload);
        let (kind, flags) = (head[3], head[4]);
        if kind == FRAME_HEADERS {
            // The status is an entry of the HPACK static table, or a literal with three digits.
            *status = match payload.strip_prefix(&[0x20]).unwrap_or(&payload) {
                [index @ 0x88..=0x8e, ..] => [200, 204, 206, 304, 400, 404, 500][usize::from(index - 0x88)],
                literal => parse_status(literal.get(2..5)),
            };
        }
        if matches!(kind, FRAME_RST_STREAM | FRAME_GOAWAY)
            || (matches!(kind, FRAME_DATA | FRAME_HEADERS) && flags & FLAG_END_STREAM != 0)
        {
            return Ok(());
        }
    }
}

/// Starts nginx and Apache with the same three sites. Both servers echo the request's identity
/// headers in the response. Both also accept much longer request lines than by default.
fn start_web_servers(bed: &TestBed) -> [Process; 2] {
    let (lab, be1) = (&bed.cluster.lab, bed.host("be1"));
    let dir = lab.dir().join("web");
    let sites = [
        ("default.example", "other", "other"),
        (SHOP_HOST, SHOP_PAGE_BODY, PROTECTED_PAGE_BODY),
        (PROTECTED_HOST, PROTECTED_PAGE_BODY, PROTECTED_PAGE_BODY),
    ];
    for (host, front, admin) in sites {
        fs::create_dir_all(dir.join(host).join("admin")).unwrap();
        fs::write(dir.join(host).join("index.html"), front).unwrap();
        fs::write(dir.join(host).join("admin/index.html"), admin).unwrap();
    }
    // Apache serves requests as the unprivileged user `www-data`.
    fs::set_permissions(lab.dir(), Permissions::from_mode(0o711)).unwrap();
    let (dir, address, [(_, nginx_port), (_, apache_port)]) =
        (dir.display(), be1.ipv4_address(SERVICE_SEGMENT), WEB_SERVERS);

    // Like a WSGI server, nginx treats `-` and `_` in these variables as the same character.
    let variables = IDENTITY_HEADERS.map(|(name, _)| format!("$http_{}", name.replace('-', "_"))).join(" ");
    let temporary = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"]
        .map(|kind| format!("{kind}_temp_path {dir}/tmp;"));
    let servers = sites.map(|(host, ..)| {
        format!("server {{ listen {address}:{nginx_port}; server_name {host}; root {dir}/{host}; }}\n")
    });
    let nginx = format!(
        "daemon off; master_process off; pid {dir}/nginx.pid; events {{}}\n\
         http {{ access_log off; underscores_in_headers on; large_client_header_buffers 4 32k; {}\n\
         add_header X-Seen \"{variables}\" always;\n{}}}\n",
        temporary.concat(),
        servers.concat()
    );
    let modules = ["mpm_event", "authz_core", "dir", "headers"]
        .map(|name| format!("LoadModule {name}_module modules/mod_{name}.so\n"));
    let hosts = sites.map(|(host, ..)| {
        format!("<VirtualHost *>\nServerName {host}\nDocumentRoot {dir}/{host}\nAllowEncodedSlashes On\n</VirtualHost>\n")
    });
    let apache = format!(
        "ServerRoot /usr/lib/apache2\nDefaultRuntimeDir {dir}\nPidFile {dir}/apache.pid\nErrorLog {dir}/error.log\n\
         {}Listen {address}:{apache_port}\nUser www-data\nGroup www-data\nServerName default.example\n\
         LimitRequestLine 32000\nHeader echo (?i)^(x|remote)[-_]\n{}",
        modules.concat(),
        hosts.concat()
    );
    let programs = [("nginx", &["-e", "stderr", "-c"][..], nginx), ("apache2", &["-X", "-f"], apache)];
    programs.map(|(name, arguments, config)| {
        let file = format!("{dir}/{name}.conf");
        fs::write(&file, config).unwrap();
        let mut command = Command::new(format!("/usr/sbin/{name}"));
        command.args(arguments).arg(file);
        be1.start_process(name, command, &lab.dir().join(format!("{name}.log"))).unwrap()
    })
}

fn build_cluster_config(lab: &Lab) -> ClusterConfigBuilder {
    let mut document = ClusterConfigBuilder::default().with_group(standard::web_group(lab));
    for (server, port) in WEB_SERVERS {
        for (name, http) in [
            ("intern", format!("hosts = [\"{PROTECTED_HOST}\"]\nusers = [\"{BASIC_AUTH_USER}\"]")),
            (
                "admin",
                format!("hosts = [\"{SHOP_HOST}\"]\npaths = [\"/admin/\"]\nusers = [\"{BASIC_AUTH_USER}\"]"),
            ),
            ("shop", format!("hosts = [\"{SHOP_HOST}\"]")),
            ("default", String::new()),
        ] {
            document = document.with_service(Service {
                extra_toml: format!(
                    "[service.http]\nrequest_headers = [\"X-Tenant-Name: {name}\"]\n{http}\n"
                ),
                health_toml: "type = \"none\"".to_owned(),
                backends: vec![(
                    server.to_owned(),
                    (lab.host("be1").ipv4_address(SERVICE_SEGMENT), port).into(),
                )],
                ..standard::standard_service(
                    lab,
                    &format!("{server}-{name}"),
                    vip(0),
                    port,
                    "tcp",
                    "http",
                    port,
                )
            });
        }
    }
    document
}

/// Returns requests with a known outcome, each with its status and a text in its response.
fn example_requests() -> Vec<(Request, u16, &'static str)> {
    let absolute = |host: &str| Request {
        scheme_and_authority: Some(("http".to_owned(), host.to_owned())),
        path: "/".to_owned(),
        headers: Vec::new(),
    };
    let shop_with = |name, value| Request::new(SHOP_HOST, "/").with_header(name, value);
    vec![
        (
            Request::new(PROTECTED_HOST, "/").with_header("authorization", BASIC_AUTH_HEADER_VALUE),
            200,
            PROTECTED_PAGE_BODY,
        ),
        (
            Request::new(SHOP_HOST, "/admin/").with_header("authorization", BASIC_AUTH_HEADER_VALUE),
            200,
            PROTECTED_PAGE_BODY,
        ),
        (Request::new("SHOP.example.:80", "/?a=%"), 200, SHOP_PAGE_BODY),
        (Request::new("[2001:db8::1]:80", "/"), 200, "other"),
        (Request::new("under_score.example", "/"), 200, "other"),
        (absolute(SHOP_HOST), 200, SHOP_PAGE_BODY),
        // For a host without authentication, the proxy passes headers such as `Remote-User` to the
        // backend. This request also confirms that the web servers echo the headers that they
        // receive.
        (Request::new("other.example", "/").with_header("remote_user", "visible"), 200, "visible"),
        (Request::new(&format!("{PROTECTED_HOST}:1,{SHOP_HOST}"), "/"), 400, ""),
        (absolute(PROTECTED_HOST), 401, ""),
        (Request::new(SHOP_HOST, &format!("{}admin/", "/".repeat(11_000))), 414, ""),
        (shop_with("x-forwarded_user", FORGED_IDENTITY_HEADER_VALUE), 200, SHOP_PAGE_BODY),
        (shop_with("x-forwarded_for", FORGED_IDENTITY_HEADER_VALUE), 200, SHOP_PAGE_BODY),
        (shop_with("x-ssl-client_cn", FORGED_IDENTITY_HEADER_VALUE), 200, SHOP_PAGE_BODY),
        (shop_with("remote-user", FORGED_LOGIN_HEADER_VALUE), 200, SHOP_PAGE_BODY),
    ]
}

fn has_forged_header(response: &str) -> bool {
    response.contains(FORGED_IDENTITY_HEADER_VALUE)
        || (response.contains(SHOP_PAGE_BODY) && response.contains(FORGED_LOGIN_HEADER_VALUE))
}

/// Sends the examples and random requests to one web server, and returns the failures.
fn send_requests_and_list_failures(port: u16, version: HttpVersion, rng: &mut Generator) -> Vec<String> {
    let mut failures = Vec::new();
    for (request, expected, text) in example_requests() {
        let (status, response) = send_request(port, version, &request).unwrap();
        if status != expected || !response.contains(text) || has_forged_header(&response) {
            failures.push(format!("expected {expected} for {}, got {response:?}", request.describe()));
        }
    }
    let (mut served, mut challenged) = (0, 0);
    for _ in 0..RANDOM_REQUEST_COUNT {
        let request = rng.random_request(version);
        let (status, response) = send_request(port, version, &request)
            .unwrap_or_else(|error| panic!("{}: {error}", request.describe()));
        served += usize::from(status == 200);
        challenged += usize::from(status == 401);
        if response.contains(PROTECTED_PAGE_BODY) {
            failures.push(format!("a protected page was served for {}", request.describe()));
        } else if has_forged_header(&response) {
            failures.push(format!("a forged header reached the application in {}", request.describe()));
        }
    }
    println!(
        "port {port}, {version:?}: {served} served, {challenged} challenged, {} failures",
        failures.len()
    );
    if served.min(challenged) < RANDOM_REQUEST_COUNT / 25 {
        failures.push(format!("too few valid requests: {served} served and {challenged} challenged"));
    }
    failures
}

#[test]
fn no_obfuscated_request_bypasses_authentication_or_forges_an_identity() {
    let seed = std::env::var("KOMAINU_SEED").map_or(1, |seed| seed.parse().unwrap());
    let mut bed = TestBed::new_stopped(TestCpuDemand::Shared, StandardTopology::default());
    let _servers = start_web_servers(&bed);
    bed.form_cluster(build_cluster_config);
    let (mut rng, mut report) = (Generator(Rng::with_state(seed)), Vec::new());
    bed.client().run_in_namespace(|| {
        for (server, port) in WEB_SERVERS {
            wait_for("the web server to respond", CLUSTER_STATE_WAIT_TIMEOUT, || {
                match send_request(port, HttpVersion::Http11, &Request::new(SHOP_HOST, "/")) {
                    Ok((200, _)) => Ok(()),
                    other => Err(format!("{other:?}")),
                }
            })
            .unwrap();
            for version in HTTP_VERSIONS {
                let failures = send_requests_and_list_failures(port, version, &mut rng).into_iter().take(12);
                report.extend(failures.map(|failure| format!("{server}, {version:?}: {failure}")));
            }
        }
    });
    assert!(report.is_empty(), "KOMAINU_SEED={seed}\n{}", report.join("\n"));
}
