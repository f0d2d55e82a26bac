//! Writes random HAProxy configurations from the grammar that the importer claims, and requests for
//! them.

use std::net::IpAddr;

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use super::probe::{LATE_BODY_HEADER, Request};

/// Stands for the address of the original HAProxy, and for the VIP in the imported file.
pub const OWN_ADDRESS: &str = "OWN_ADDRESS";
/// The number of ports that one configuration may use.
pub const PORTS_PER_CASE: u16 = 20;
/// The number of backends of each kind. Their ports identify them.
pub const BACKEND_COUNT: u16 = 4;
pub const FIRST_HTTP_PORT: u16 = 20_000;
/// These backends reply to any data.
pub const FIRST_RAW_PORT: u16 = 20_100;
/// This port has a certificate that no CA has signed.
pub const TLS_PORT: u16 = 20_200;
/// This port insists on the server name [`BACKEND_NAME`].
pub const STRICT_TLS_PORT: u16 = 20_201;
/// This port insists on a PROXY header.
pub const PROXY_PORT: u16 = 20_202;
const CLOSED_PORT: u16 = 20_300;
pub const BACKEND_NAME: &str = "backend.example";
/// Further addresses of the client.
pub const STAFF: [[u8; 4]; 2] = [[192, 0, 2, 66], [192, 0, 2, 67]];
const REQUESTS_PER_CASE: usize = 24;

const HOSTS: [&str; 3] = ["www.example.com", "admin.example.com", "shop.example.org"];
/// Names that only a partial match covers.
const OTHER_HOSTS: [&str; 4] =
    ["db-admin.example.com", "a.admin.example.com", "other.example.com", "other.test"];
const PATHS: [&str; 7] = ["/", "/admin", "/admin/x", "/api/x.php", "/api/public", "/x.php", "/API/x"];
const ODD_PATHS: [&str; 6] = ["//admin", "/%61dmin", "/./admin", "/x/../admin", "/api//public", "/x%2ephp"];
/// Headers as programs send them.
const HEADERS: [&str; 4] = ["User-Agent: badbot", "User-Agent: Badbot", "X-Mode: beta", "X-Mode: Beta"];
const ODD_HEADERS: [&str; 3] = ["User-Agent: BADBOT", "User-Agent: a, badbot", "X-Mode: x, beta"];

/// A request, and which of its parts are spelled as an ordinary client would.
#[derive(Clone, Debug)]
pub struct Probe {
    pub request: Request,
    /// Whether the client sends only a TLS ClientHello with the host as its server name.
    pub is_tls: bool,
    pub has_odd_host: bool,
    pub has_odd_path: bool,
    /// Whether only a part of the host or of a header can match a rule.
    pub matches_in_part: bool,
}

/// One configuration.
pub struct Case {
    pub seed: u64,
    pub port: u16,
    pub text: String,
    pub probes: Vec<Probe>,
}

struct Generator {
    random: StdRng,
    seed: u64,
    backend: IpAddr,
}

/// Returns the configuration for `seed`, which listens on `port` and the ports after it.
pub fn generate(seed: u64, port: u16, client: IpAddr, backend: IpAddr) -> Case {
    let mut generator = Generator { random: StdRng::seed_from_u64(seed), seed, backend };
    let is_tls = generator.one_in(5);
    let proxies = if is_tls { generator.passthrough(port) } else { generator.http(port) };
    let text = format!("{}{proxies}{}", generator.defaults(is_tls), generator.overlapping_frontend(port));
    let mut probes: Vec<Probe> = (0..REQUESTS_PER_CASE).map(|_| generator.probe(client, is_tls)).collect();
    if text.contains("req.body_size") {
        (probes[0].request.method, probes[0].request.header) = ("POST", LATE_BODY_HEADER.to_owned());
    }
    Case { seed, port, text, probes }
}

impl Generator {
    fn one_in(&mut self, count: u32) -> bool {
        self.random.random_ratio(1, count)
    }

    fn pick<'a>(&mut self, choices: &[&'a str]) -> &'a str {
        choices.choose(&mut self.random).unwrap()
    }

    fn repeat(&mut self, most: usize, mut line: impl FnMut(&mut Generator) -> String) -> String {
        (0..self.random.random_range(0..=most)).map(|_| line(self)).collect()
    }

    fn backend_name(&mut self) -> String {
        format!("b{}-{}", self.seed, self.random.random_range(0..BACKEND_COUNT))
    }

    fn defaults(&mut self, is_tls: bool) -> String {
        format!(
            "defaults\n mode {}\n retries 0\n timeout connect 2s\n timeout client 9s\n timeout server 9s\n {}\n {}\n",
            if is_tls { "tcp" } else { "http" },
            self.pick(&["", "default-server inter 1s fall 1 rise 1", "default-server disabled"]),
            self.pick(&["", "option redispatch", "balance leastconn", "option dontlognull"]),
        )
    }

    fn bind(&mut self, port: u16) -> String {
        format!(" bind {}:{port}\n", self.pick(&["", "*", "0.0.0.0", OWN_ADDRESS]))
    }

    /// Returns a frontend that denies everything on an address that is more specific, or on other ports.
    fn overlapping_frontend(&mut self, port: u16) -> String {
        if !self.one_in(8) {
            return String::new();
        }
        let (first, length) =
            (port + u16::from(self.one_in(3)), if self.one_in(2) { 1 } else { PORTS_PER_CASE - 2 });
        let seed = self.seed;
        format!(
            "frontend g{seed}\n mode http\n bind {OWN_ADDRESS}:{first}-{}\n http-request deny\n default_backend g{seed}\n\
                 backend g{seed}\n mode http\n server a {}:{FIRST_HTTP_PORT}\n",
            first + length,
            self.backend
        )
    }

    fn source_test(&mut self) -> String {
        format!("src {}", self.pick(&["192.0.2.66", "192.0.2.66/31", "192.0.2.67 10.0.0.0/8"]))
    }

    fn name_test(&mut self, fetch: &str) -> String {
        let (flag, host) = (self.pick(&["", "-i", "-i"]), self.pick(&HOSTS));
        match self.random.random_range(0..8) {
            0 => format!("{fetch} {flag} -m end {host}"),
            1 => format!("{fetch} {flag} -m end .example.com"),
            2 => format!("{fetch} {flag} -m {} {host}", self.pick(&["beg", "sub", "dom"])),
            3 => format!("{fetch} {flag} {host} {}", self.pick(&HOSTS)),
            _ => format!("{fetch} {flag} {host}"),
        }
    }

    fn routing_test(&mut self) -> String {
        let flag = self.pick(&["", "", "-i"]);
        match self.random.random_range(0..9) {
            0..=3 => self.name_test("hdr(host)"),
            4 | 5 => format!(
                "{} {flag} {}",
                self.pick(&["path_beg", "path -m beg", "url_beg"]),
                self.pick(&["/admin", "/api/", "/api/public"])
            ),
            6 => format!("path {flag} /admin"),
            7 => format!("path_end {flag} .php"),
            _ => self
                .pick(&[
                    "hdr(user-agent) -i badbot",
                    "hdr(x-mode) beta",
                    "hdr(x-mode) -i BETA",
                    "hdr(x-mode) -m found",
                ])
                .to_owned(),
        }
    }

    fn condition(&mut self, mut test: impl FnMut(&mut Generator) -> String) -> String {
        let mut term = |g: &mut Generator| format!("{}{{ {} }}", if g.one_in(6) { "!" } else { "" }, test(g));
        let first = format!("{} {}", if self.one_in(10) { "unless" } else { "if" }, term(self));
        match self.random.random_range(0..6) {
            0 | 1 => format!("{first} {}", term(self)),
            2 => format!("{first} || {}", term(self)),
            _ => first,
        }
    }

    fn connection_rule(&mut self, stage: &str) -> String {
        let action = self.pick(&["reject", "reject", "accept"]);
        format!(" tcp-request {stage} {action} {}\n", self.condition(Generator::source_test))
    }

    fn access_rule(&mut self) -> String {
        if self.one_in(5) {
            return self.connection_rule("content");
        }
        let action =
            self.pick(&["deny", "deny", "deny deny_status 429", "allow", "redirect location /moved"]);
        let condition = self.condition(|g| if g.one_in(3) { g.source_test() } else { g.routing_test() });
        format!(" http-request {action} {condition}\n")
    }

    /// Returns the lines of a server, which are mostly plain, and otherwise have a check with options.
    fn http_server(&mut self, index: u16) -> String {
        let (backend, plain) = (self.backend, FIRST_HTTP_PORT + index);
        let server = |port: u16, options: &str| format!(" server a {backend}:{port} enabled {options}\n");
        let checked = |port: u16, options: &str| {
            " option httpchk GET /\n".to_owned()
                + &server(port, &format!("check inter 1s fall 1 rise 1 {options}"))
        };
        let name = format!("ssl verify none sni str({BACKEND_NAME})");
        match self.random.random_range(0..60) {
            0 => server(CLOSED_PORT, ""),
            1 => checked(CLOSED_PORT, ""),
            2 => checked(plain, &format!("port {TLS_PORT} check-ssl verify none")),
            3 => checked(
                plain,
                &format!(
                    "port {TLS_PORT} check-ssl verify required ca-file @system-ca check-sni {BACKEND_NAME}"
                ),
            ),
            4 => checked(STRICT_TLS_PORT, &format!("{name} check-sni {BACKEND_NAME}")),
            5 => checked(TLS_PORT, &format!("{name} port {plain}")),
            6 => checked(TLS_PORT, &format!("{name} no-check-ssl")),
            7 => checked(TLS_PORT, &name) + &format!(" http-check connect port {plain}\n"),
            8 => checked(PROXY_PORT, "send-proxy-v2"),
            9 => checked(plain, &format!("port {PROXY_PORT} check-send-proxy")),
            10 => format!(" server a {backend}:{plain}\n"),
            11 => server(plain, "weight 0"),
            _ => server(plain, ""),
        }
    }

    fn http(&mut self, port: u16) -> String {
        let mut text = format!("frontend f{1}\n{0}", self.bind(port), self.seed);
        if self.one_in(20) {
            text += " option http-buffer-request\n http-request deny deny_status 413 if { req.body_size gt 10 }\n";
        }
        let has_access_rules = self.one_in(2);
        if has_access_rules {
            text += &self.repeat(1, |g| g.connection_rule("connection"));
            text += &self.repeat(2, Generator::access_rule);
        }
        text += &self.repeat(4, |g| {
            format!(" use_backend {} {}\n", g.backend_name(), g.condition(Generator::routing_test))
        });
        if !self.one_in(4) {
            text += &format!(" default_backend {}\n", self.backend_name());
        }
        for index in 0..BACKEND_COUNT {
            let rules = if has_access_rules && self.one_in(3) { self.access_rule() } else { String::new() };
            text += &format!("backend b{1}-{index}\n{rules}{0}", self.http_server(index), self.seed);
        }
        text
    }

    fn passthrough(&mut self, port: u16) -> String {
        let mut text =
            format!("frontend f{1}\n{0} tcp-request inspect-delay 2s\n", self.bind(port), self.seed);
        text += &self.repeat(1, |g| g.connection_rule("connection"));
        text += " tcp-request content accept if { req.ssl_hello_type 1 }\n";
        for _ in 0..self.random.random_range(1..=3) {
            text +=
                &format!(" use_backend {} if {{ {} }}\n", self.backend_name(), self.name_test("req.ssl_sni"));
        }
        for index in 0..BACKEND_COUNT {
            let rules = if self.one_in(3) { self.connection_rule("content") } else { String::new() };
            let (seed, backend, port) = (self.seed, self.backend, FIRST_RAW_PORT + index);
            text += &format!("backend b{seed}-{index}\n{rules} server a {backend}:{port} enabled\n");
        }
        text
    }

    fn probe(&mut self, client: IpAddr, is_tls: bool) -> Probe {
        let source = *[client, client, STAFF[0].into(), STAFF[1].into()].choose(&mut self.random).unwrap();
        let [is_other_host, has_odd_host, has_odd_path, has_odd_header] =
            [self.one_in(3), !is_tls && self.one_in(5), !is_tls && self.one_in(5), !is_tls && self.one_in(8)];
        let mut host = self.pick(if is_other_host { &OTHER_HOSTS } else { &HOSTS }).to_owned();
        if has_odd_host {
            host = [host.to_uppercase(), format!("{host}:80"), format!("{host}.")]
                .choose(&mut self.random)
                .unwrap()
                .clone();
        }
        let path = self.pick(if has_odd_path { &ODD_PATHS } else { &PATHS }).to_owned();
        let header = match has_odd_header || self.one_in(3) {
            true => format!("{}\r\n", self.pick(if has_odd_header { &ODD_HEADERS } else { &HEADERS })),
            false => String::new(),
        };
        let request = Request { source, method: "GET", host, path, header };
        Probe {
            request,
            is_tls,
            has_odd_host,
            has_odd_path,
            matches_in_part: is_other_host || has_odd_header,
        }
    }
}
