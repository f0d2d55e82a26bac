//! The configurations under test. A listener combines a layout of hosts and paths with some features.

use std::net::IpAddr;

use komainu_tests::vip;
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;

pub const MAIN_HOST: &str = "shop.example.com";
pub const OTHER_HOST: &str = "other.example.com";
/// The host numbers of the clients: an ordinary one, a trusted proxy, and one that access rules single out.
pub const CLIENT_HOST_NUMBERS: [u8; 3] = [10, 60, 61];
/// The credentials of the user in [`FEATURES`].
pub const AUTHORIZATION: &str = "Basic YW5uYTprb21haW51";
/// The port of the service for `auth_url`.
pub const AUTH_PORT: u16 = 9999;
const FIRST_PORT: u16 = 8000;
const FIRST_REDIRECT_PORT: u16 = 7000;
const MANY_SITES: usize = 12;

/// The routing keys of each site of a listener. The features of the catalogue go to the first site.
const LAYOUTS: [&[&str]; 11] = [
    &["hosts = ['shop.example.com']"],
    &["hosts = ['shop.example.com', 'www.example.com']", "hosts = ['other.example.com']"],
    &[""],
    &["hosts = ['shop.example.com']", "hosts = ['*.example.com']", ""],
    &["hosts = ['*.example.com']", "hosts = ['other.example.com']"],
    &[
        "hosts = ['shop.example.com']\npaths = ['/admin', '/api/']",
        "hosts = ['shop.example.com']",
        "hosts = ['other.example.com']",
    ],
    &["hosts = ['shop.example.com']\npaths = ['/api/']", "hosts = ['*.example.com']\npaths = ['/app']", ""],
    &["paths = ['/admin']", "", "hosts = ['other.example.com']"],
    &[
        "hosts = ['shop.example.com']\npaths = ['=/login', '*.php']",
        "hosts = ['shop.example.com']\npaths = ['/admin']\npaths_ignore_case = true",
        "hosts = ['shop.example.com', 'other.example.com']",
    ],
    &[
        "hosts = ['shop.example.com']\nmatch_headers = ['X-Version: 2', 'X-Canary:']",
        "hosts = ['shop.example.com']",
        "hosts = ['other.example.com']\nmatch_headers = ['X-Forwarded-Proto: https', 'X-Version: 2']",
    ],
    &[
        "hosts = ['shop.example.com']\npaths = ['/app']\nbackend_path = '/'",
        "hosts = ['shop.example.com']\npaths = ['/api/']\nbackend_path = '/v2/'",
        "hosts = ['other.example.com']\nbackend_path = '/inner'",
    ],
];

/// Settings that the rules of a site depend on.
#[derive(Clone, Copy, Debug)]
pub enum Feature {
    /// Keys of `[[service]]`.
    Service(&'static str),
    /// Keys of `[service.http]`.
    Http(&'static str),
    /// Keys of `[service.http]` that need TLS. The lab replaces `{ca}` with its CA certificate.
    Tls(&'static str),
    /// The arguments of `komainu service maintenance`.
    Maintenance(&'static [&'static str]),
    RedirectFromHttp,
    /// Another service on the same port, with `tls_passthrough`.
    PassthroughNeighbour,
}
use Feature::{Http, Maintenance, Service, Tls};

/// A site has at most one feature of each group. Words in braces stand for addresses of the listener's family.
const FEATURES: [&[Feature]; 14] = [
    &[
        Http("forwarded_from = ['{proxy}', '198.51.100.0/24']"),
        Http("proxy_protocol_from = ['{proxy}']"),
    ],
    &[
        Service("deny = ['{singled out}', '{remote network}']"),
        Service("allow = ['{own network}']\ndeny = ['{singled out}']"),
        Service("client_rate = 1000000"),
    ],
    &[
        Http(
            "users = ['anna:$6$komainubench$mfkFHl5cbpEc8lyNRLepM3g3FfLCd.ecafXIiRxCWImKuj359Wju1cy0BpobXJ64G8WsT1p7yQXdazgap13E81']",
        ),
        Http("auth_url = 'http://192.0.2.11:9999/check'"),
    ],
    &[
        Http("redirects = ['/ /start', '/old/* /new/* 301', '/login https://login.example.com/ 307']"),
        Http("rewrite_redirects = true"),
    ],
    &[Http("request_headers = ['X-Environment: production', 'X-Real-IP:', 'X-Forwarded-Proto: https']")],
    &[Http("response_headers = ['Strict-Transport-Security: max-age=60', 'Server:', 'Cache-Control: no-cache']")],
    &[
        Http("cookie = 'SRV'"),
        Http("sticky_by = 'header:X-Version'"),
        Http("sticky_by = 'cookie:session'"),
        Service("persistence_ms = 600000"),
        Service("scheduler = 'source_ip'"),
    ],
    &[
        Http(
            "haproxy = [
                'http-request deny deny_status 403 if { var(txn.sent_host) -m str other.example.com. SHOP.EXAMPLE.COM }',
                'http-request set-header X-Sent-Host %[var(txn.sent_host)]',
                'http-request set-var(txn.own_path) path,bytes(0,20)',
                'http-response set-header X-Path %[var(txn.own_path)]',
                'http-after-response set-header X-Sent-Host %[var(txn.sent_host)]',
            ]",
        ),
        // These lines show their place among the other rules.
        Http(
            "haproxy = [
                'http-request deny deny_status 405 if METH_TRACE || METH_CONNECT',
                'http-request set-header X-Real-IP %[src]',
                'http-request set-header X-Seen %[req.fhdr(host)]|%[req.fhdr(x-forwarded-for)]|%[req.fhdr(forwarded)]',
                'http-request add-header X-Seen %[req.fhdr(x-forwarded-user)]|%[req.fhdr(x-environment)]|%[req.fhdr(x_real_ip)]',
                'http-request add-header X-Seen %[req.fhdr(x-forwarded-proto)]|%[req.fhdr(upgrade)]|%[path,bytes(0,20)]',
                'http-request del-header X-Forwarded-Port',
                'http-response set-header X-Location %[res.fhdr(location)]',
                'http-response set-header Location http://shop.example.com/moved if { status 404 }',
                'compression algo gzip',
                'compression type text/css',
            ]",
        ),
        // These variables are not documented, but nothing keeps a line from reading them.
        Http(
            "haproxy = [
                'http-request set-header X-Variables %[var(txn.host)]|%[var(txn.authority)]',
                'http-request set-header Host inner.example.com',
            ]",
        ),
    ],
    &[Maintenance(&[]), Maintenance(&["--allow", "192.0.2.10/32", "--allow", "2001:db8::a/128"])],
    &[Http("max_body_bytes = 1000"), Http("access_log = true"), Http("sorry_page = '<h1>Soon</h1>'")],
    &[Http("retries = 0"), Http("retries = 1")],
    &[
        Tls("client_ca = '''{ca}'''"),
        Tls("client_ca = '''{ca}'''\nclient_certificate_optional = true\nclient_certificate_header = 'X-Client-Cert'"),
        Tls("tls_profile = 'modern'"),
    ],
    &[Feature::RedirectFromHttp, Feature::PassthroughNeighbour],
    &[Http("redirect_to = 'https://www.example.com'")],
];

/// The services on one VIP and port.
#[derive(Debug)]
pub struct Listener {
    /// The address family: 0 is IPv4, 1 is IPv6.
    pub family: usize,
    pub port: u16,
    pub has_tls: bool,
    /// The port of [`Feature::RedirectFromHttp`].
    pub redirect_port: u16,
    pub sites: Vec<Site>,
}

#[derive(Debug)]
pub struct Site {
    pub routing_keys: String,
    pub features: Vec<Feature>,
}

impl Feature {
    fn needs_tls(self) -> bool {
        matches!(self, Tls(_) | Feature::RedirectFromHttp | Feature::PassthroughNeighbour)
    }
}

impl Site {
    pub fn has_key(&self, key: &str) -> bool {
        let is_key = |feature: &Feature| matches!(feature, Http(keys) | Tls(keys) if keys.starts_with(key));
        self.features.iter().any(is_key)
    }
}

impl Listener {
    /// Returns the listener with this index in its configuration. The first two use the usual ports.
    fn new(index: usize, has_tls: bool, layout: &[&str]) -> Listener {
        let number = u16::try_from(index).unwrap();
        let usual_port = if has_tls { 443 } else { 80 };
        let site = |keys: &&str| Site { routing_keys: (*keys).to_owned(), features: Vec::new() };
        Listener {
            family: usize::from(index % 5 == 4),
            port: if index < 2 { usual_port } else { FIRST_PORT + number },
            has_tls,
            redirect_port: FIRST_REDIRECT_PORT + number,
            sites: layout.iter().map(site).collect(),
        }
    }

    pub fn vip(&self) -> IpAddr {
        vip(self.family)
    }

    pub fn has_key(&self, key: &str) -> bool {
        self.sites.iter().any(|site| site.has_key(key))
    }

    pub fn features(&self) -> impl Iterator<Item = Feature> {
        self.sites.iter().flat_map(|site| site.features.iter().copied())
    }

    pub fn has_passthrough(&self) -> bool {
        self.features().any(|feature| matches!(feature, Feature::PassthroughNeighbour))
    }

    /// Returns a host name for each entry of `hosts`, and an unknown one for a default service.
    pub fn host_names(&self) -> Vec<String> {
        let of_site = |site: &Site| -> Vec<String> {
            let Some(line) = site.routing_keys.lines().find(|line| line.starts_with("hosts")) else {
                return vec!["unknown.example.com".to_owned()];
            };
            line.split('\'').skip(1).step_by(2).map(|host| host.replace('*', "any")).collect()
        };
        self.sites.iter().flat_map(of_site).collect()
    }
}

/// Returns one site without features, with and without TLS.
pub fn simplest() -> Vec<Listener> {
    vec![Listener::new(0, false, LAYOUTS[0]), Listener::new(1, true, LAYOUTS[0])]
}

/// Returns a listener for each layout and for each feature. The parity of `seed` decides which ones use TLS.
pub fn catalogue(seed: u64) -> Vec<Listener> {
    let mut listeners = simplest();
    let mut add = |layout: &[&str], features: &[Feature]| {
        let index = listeners.len();
        let has_tls =
            features.iter().any(|feature| feature.needs_tls()) || (index as u64 + seed).is_multiple_of(2);
        let mut listener = Listener::new(index, has_tls, layout);
        listener.sites[0].features = features.to_vec();
        listeners.push(listener);
    };
    for layout in &LAYOUTS[2..] {
        add(layout, &[]);
    }
    let many: Vec<String> = (0..MANY_SITES).map(|n| format!("hosts = ['site{n}.example.com']")).collect();
    add(&many.iter().map(String::as_str).collect::<Vec<_>>(), &[]);
    for feature in FEATURES.concat() {
        add(LAYOUTS[1], &[feature]);
    }
    // Access rules make the validation of paths stricter, and they apply to the address that a proxy has forwarded.
    let [forwarded_from, deny, users] = [0, 1, 2].map(|group| FEATURES[group][0]);
    add(LAYOUTS[5], &[users]);
    add(LAYOUTS[8], &[deny, forwarded_from]);
    listeners
}

/// Returns `count` listeners with random layouts and features.
pub fn generate(rng: &mut StdRng, count: u16) -> Vec<Listener> {
    let mut listeners = simplest();
    for index in listeners.len()..usize::from(count) {
        let mut listener = Listener::new(index, rng.random_bool(0.6), LAYOUTS.choose(rng).unwrap());
        // Access rules for a whole listener would make the data path drop the client's packets.
        listener
            .sites
            .push(Site { routing_keys: "hosts = ['open.example.com']".to_owned(), features: Vec::new() });
        let (_, sites) = listener.sites.split_last_mut().unwrap();
        // The last group excludes most other keys.
        for features in &FEATURES[..FEATURES.len() - 1] {
            let feature = *features.choose(rng).unwrap();
            if rng.random_bool(0.7) || (feature.needs_tls() && !listener.has_tls) {
                continue;
            }
            let index = if rng.random_bool(0.5) { 0 } else { rng.random_range(0..sites.len()) };
            // The services of one host must have the same TLS settings.
            let selected = if matches!(feature, Tls(_)) { 0..sites.len() } else { index..index + 1 };
            sites[selected].iter_mut().for_each(|site| site.features.push(feature));
        }
        listeners.push(listener);
    }
    listeners
}
