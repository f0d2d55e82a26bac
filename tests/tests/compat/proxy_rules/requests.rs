//! Generates the clients and their requests.
//!
//! Most requests are ordinary or have exactly one oddity, because a rule that lets ordinary requests skip a check can
//! only be caught by a request that is otherwise ordinary.

use std::collections::BTreeMap;

use komainu_lab::topology::addr::service_segment_addresses;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use super::conversation::{ACME_TOKEN, ConnectionSettings, Conversation, Protocol, Request, TlsSettings};
use super::sites::{AUTHORIZATION, CLIENT_HOST_NUMBERS, Feature, Listener, MAIN_HOST, OTHER_HOST};
use super::{oddities, replies};

const MAX_REQUESTS_PER_CONNECTION: usize = 8;
/// With more wrong passwords, a service would begin to limit logins, which depends on the time.
const MAX_WRONG_PASSWORDS: usize = 4;
const ORDINARY_PATHS: &str = "/ / /index.html /static/app.3f2a.js /search?q=a+b&page=2 /admin /admin/users /api/items?id=7 \
                              /app /app/ /app/page?x=1 /login /a.php /old/page?x=1";
const BROWSER_HEADERS: [(&str, &str); 7] = [
    ("User-Agent", "Mozilla/5.0 (X11; Linux x86_64; rv:128.0) Gecko/20100101 Firefox/128.0"),
    ("Accept", "text/html,application/xhtml+xml,*/*;q=0.8"),
    ("Accept-Language", "en-US,en;q=0.5"),
    ("Accept-Encoding", "gzip, deflate, br"),
    ("Upgrade-Insecure-Requests", "1"),
    ("Sec-Fetch-Mode", "navigate"),
    ("Referer", "https://shop.example.com/"),
];

/// Returns one of the words in `choices`.
pub fn choose_word<'a>(rng: &mut StdRng, choices: &'a str) -> &'a str {
    choices.split_whitespace().collect::<Vec<_>>().choose(rng).unwrap()
}

pub struct RequestGenerator {
    rng: StdRng,
    has_acme_challenge: bool,
    wrong_passwords_by_port: BTreeMap<u16, usize>,
}

impl RequestGenerator {
    pub fn new(seed: u64) -> RequestGenerator {
        RequestGenerator {
            rng: StdRng::seed_from_u64(seed),
            has_acme_challenge: false,
            wrong_passwords_by_port: BTreeMap::new(),
        }
    }

    /// Makes some of the following requests name the token of a pending challenge.
    pub fn expect_acme_challenge(&mut self) {
        self.has_acme_challenge = true;
    }

    /// Returns `count` conversations, which go to the listeners in turn.
    pub fn conversations<'a>(&mut self, listeners: &'a [Listener], count: u64) -> Vec<Conversation<'a>> {
        listeners.iter().cycle().zip(0..count).map(|(listener, _)| self.conversation(listener)).collect()
    }

    fn conversation<'a>(&mut self, listener: &'a Listener) -> Conversation<'a> {
        let hosts = listener.host_names();
        let usual_host = hosts.choose(&mut self.rng).unwrap();
        let connection = self.connection(listener, usual_host);
        let mut requests = Vec::new();
        for _ in 0..self.rng.random_range(1..=MAX_REQUESTS_PER_CONNECTION) {
            let host =
                if self.rng.random_bool(0.8) { usual_host } else { hosts.choose(&mut self.rng).unwrap() };
            requests.push(self.request(listener, &connection, host));
        }
        Conversation { listener, connection, requests }
    }

    fn connection(&mut self, listener: &Listener, host: &str) -> ConnectionSettings {
        let rng = &mut self.rng;
        let [client, proxy, singled_out] = CLIENT_HOST_NUMBERS;
        let number = *[client, client, proxy, proxy, singled_out].choose(rng).unwrap();
        let redirects = listener.features().any(|feature| matches!(feature, Feature::RedirectFromHttp));
        let is_redirected = redirects && rng.random_bool(0.5);
        let port = if is_redirected { listener.redirect_port } else { listener.port };
        let addresses = [
            "TCP4 203.0.113.7 192.0.2.100",
            "TCP4 198.51.100.7 192.0.2.100",
            "TCP6 2001:db8:f::7 2001:db8::64",
        ];
        let proxy_header = format!("PROXY {} 40000 {port}\r\n", addresses.choose(rng).unwrap());
        let server_name = [Some(host), Some(host), Some(host), Some(MAIN_HOST), Some(OTHER_HOST), None];
        let tls = TlsSettings {
            server_name: server_name.choose(rng).unwrap().map(str::to_owned),
            has_client_certificate: rng.random_bool(0.7),
        };
        let protocols = [
            Protocol::Http10,
            Protocol::Http11,
            Protocol::Http11,
            Protocol::Http11,
            Protocol::Http2,
            Protocol::Http2,
        ];
        ConnectionSettings {
            source: service_segment_addresses(number)[listener.family],
            port,
            protocol: *protocols.choose(rng).unwrap(),
            proxy_header: (number == proxy && listener.has_key("proxy_protocol_from"))
                .then_some(proxy_header),
            tls: (listener.has_tls && !is_redirected).then_some(tls),
        }
    }

    fn request(&mut self, listener: &Listener, connection: &ConnectionSettings, host: &str) -> Request {
        let mut request = self.ordinary_request(connection, host);
        self.add_feature_headers(&mut request, listener);
        if self.has_acme_challenge && self.rng.random_bool(0.2) {
            request.target = format!("/.well-known/acme-challenge/{ACME_TOKEN}");
        }
        let ordinary_target: String = request.target.clone();
        for _ in 0..*[0, 0, 1, 1, 1, 1, 1, 2, 3].choose(&mut self.rng).unwrap() {
            oddities::add_oddity(&mut self.rng, &mut request, host);
        }
        // Up to release 0.11.0, `redirects` matched only one spelling of a path.
        let is_respelled: bool =
            ["//", "/.", ";", "\\", "%"].iter().any(|part| request.target.contains(part));
        if is_respelled && listener.has_key("redirects = [") {
            request.target = ordinary_target;
        }
        // HAProxy holds such a body until the tunnel exists, so the timeouts of the backend and the client would race.
        if request.method == "CONNECT" {
            request.body_length = 0;
        }
        // Whether HAProxy can repeat a request with a body depends on when the body arrives.
        let may_close = request.body_length == 0 || request.method == "POST";
        request.reply = replies::generate(&mut self.rng, may_close);
        request
    }

    fn ordinary_request(&mut self, connection: &ConnectionSettings, host: &str) -> Request {
        let rng = &mut self.rng;
        let mut request = Request {
            method: choose_word(rng, "GET GET GET GET GET GET HEAD POST").to_owned(),
            target: choose_word(rng, ORDINARY_PATHS).to_owned(),
            ..Request::default()
        };
        let authority =
            if rng.random_bool(0.2) { format!("{host}:{}", connection.port) } else { host.to_owned() };
        request.add_header("Host", &authority);
        for (name, value) in BROWSER_HEADERS.iter().take(rng.random_range(0..=BROWSER_HEADERS.len())) {
            request.add_header(name, value);
        }
        if rng.random_bool(0.5) {
            request.add_header("Connection", "keep-alive");
        }
        if request.method == "POST" {
            request.body_length = rng.random_range(0..200);
        }
        request
    }

    /// Adds the headers that are ordinary for a site with certain features.
    fn add_feature_headers(&mut self, request: &mut Request, listener: &Listener) {
        let rng = &mut self.rng;
        if rng.random_bool(0.7) {
            let sticky = if listener.has_key("cookie") {
                choose_word(rng, "SRV=be1 SRV=be2 SRV=gone a=b")
            } else {
                "a=b"
            };
            request.add_header("Cookie", &format!("session=valid; {sticky}"));
        }
        if rng.random_bool(0.2) {
            request.add_header(choose_word(rng, "X-Version X-Version X-Canary"), choose_word(rng, "1 2"));
        }
        if listener.has_key("forwarded_from") && rng.random_bool(0.6) {
            oddities::add_forwarded_for(rng, request);
        }
        if listener.has_key("users") && rng.random_bool(0.8) {
            let wrong_passwords = self.wrong_passwords_by_port.entry(listener.port).or_default();
            let is_wrong = *wrong_passwords < MAX_WRONG_PASSWORDS && rng.random_bool(0.1);
            *wrong_passwords += usize::from(is_wrong);
            request
                .add_header("Authorization", if is_wrong { "Basic YW5uYTp3cm9uZw==" } else { AUTHORIZATION });
        }
    }
}
