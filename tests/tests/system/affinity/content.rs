//! A URL parameter, a header, the application's cookie and the RDP routing token select the backend.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::sync::atomic::{AtomicU32, Ordering};

use komainu_lab::Lab;
use komainu_lab::cluster::ClusterConfigBuilder;
use komainu_lab::cluster::document::Service;
use komainu_lab::standard::{self, ECHO_PORT};
use komainu_lab::topology::SERVICE_SEGMENT;
use komainu_tests::kit::{Behaviour, Reply, Request};
use komainu_tests::{TestBed, http_service, vip, with_tolerant_health_checks};

use super::{kill_owner, wait_for_entries_to_be_copied};

const APPLICATION_PORT: u16 = 9000;
const RDP_PORT: u16 = 3389;
const BACKENDS: [&str; 3] = ["be1", "be2", "be3"];
const HTTP_SERVICES: [(&str, u16, &str); 4] = [
    ("documents", 81, "url_param:WOPISrc"),
    ("tenants", 82, "header:X-Tenant"),
    ("sessions", 83, "cookie:saplb_*"),
    ("pages", 84, "cookie:saplb_*"),
];

fn site_config(lab: &Lab, extra: &str) -> ClusterConfigBuilder {
    let mut services = vec![Service {
        extra_toml: "tcp = { sticky_by = 'rdp_token' }".to_owned(),
        ..standard::standard_service(lab, "desktops", vip(0), RDP_PORT, "tcp", "tcp", ECHO_PORT)
    }];
    services.extend(HTTP_SERVICES.map(|(name, port, by)| Service {
        extra_toml: format!("[service.http]\nsticky_by = '{by}'\n{extra}"),
        ..standard::standard_service(lab, name, vip(0), port, "tcp", "http", APPLICATION_PORT)
    }));
    services.push(http_service::https_service(lab, "secure", 0, ""));
    let config = ClusterConfigBuilder::default().with_group(standard::web_group(lab));
    services.into_iter().map(with_tolerant_health_checks).fold(config, ClusterConfigBuilder::with_service)
}

/// Each backend responds with its name, and gives a client without a cookie a new session.
fn start_applications(bed: &mut TestBed) {
    static SESSIONS: AtomicU32 = AtomicU32::new(0);
    for name in BACKENDS {
        let application = Behaviour::http(move |request| {
            if request.head.contains("saplb_") {
                return Reply::ok(name);
            }
            let session = SESSIONS.fetch_add(1, Ordering::Relaxed);
            Reply::ok(name).header(&format!("Set-Cookie: saplb_*=s{session}; Path=/"))
        });
        bed.serve(name, APPLICATION_PORT, application);
    }
}

/// A request: its port, its path, and a header.
type Visit = (u16, String, String);

fn get(bed: &TestBed, (port, path, header): &Visit) -> io::Result<String> {
    Ok(bed.vip_client(*port).send(Request::get(path).header(header))?.to_string())
}

fn backend_of(response: &str) -> String {
    response.rsplit('\n').next().unwrap().to_owned()
}

/// Sends an X.224 connection request with `cookie`, and returns the backend's greeting.
fn connect_desktop(bed: &TestBed, cookie: &str) -> String {
    let len = 19 + cookie.len() as u8;
    let request =
        [&[3, 0, 0, len, len - 5, 0xe0, 0, 0, 0, 0, 0], cookie.as_bytes(), &[1, 0, 8, 0, 3, 0, 0, 0]]
            .concat();
    let began = std::time::Instant::now();
    let name = bed.vip_client(RDP_PORT).open_with(&request).unwrap().next_line().unwrap();
    assert!(began.elapsed().as_secs() < 5, "the proxy has waited for a token");
    name
}

fn assert_routing_tokens_are_followed(bed: &TestBed) {
    for name in BACKENDS.into_iter().flat_map(|name| [name; 2]) {
        let IpAddr::V4(address) = bed.host(name).ipv4_address(SERVICE_SEGMENT) else { unreachable!() };
        let token =
            format!("Cookie: msts={}.{}.0000\r\n", address.to_bits().swap_bytes(), ECHO_PORT.swap_bytes());
        assert_eq!(connect_desktop(bed, &token), name);
    }
    assert_ne!(connect_desktop(bed, ""), connect_desktop(bed, "Cookie: mstshash=anna\r\n"));
}

#[test]
fn values_keep_their_backend_when_another_returns_and_after_a_reload_and_a_failover() {
    let (mut bed, _) =
        http_service::start_cluster(&["www.example.com"], start_applications, |lab| site_config(lab, ""));
    let set_state = |bed: &TestBed, command: &str, backend: &str| {
        for (service, ..) in HTTP_SERVICES {
            bed.cluster
                .cli_expect_success("lb1", &["backend", command, &format!("{service}/{backend}")])
                .unwrap();
        }
        wait_for_entries_to_be_copied();
    };
    set_state(&bed, "disable", "be1");
    let (plain, mut expected) = ("Accept: */*".to_owned(), Vec::new());
    for n in 0..20 {
        let document =
            get(&bed, &(81, format!("/cool?WOPISrc=https%3A%2F%2Fa%2F{n}"), plain.clone())).unwrap();
        expected
            .push(((81, format!("/ws?token=1&WOPISrc=https://a/{n}"), plain.clone()), backend_of(&document)));
        let tenant = (82, "/".to_owned(), format!("X-Tenant: t{n}"));
        expected.push((tenant.clone(), backend_of(&get(&bed, &tenant).unwrap())));
        // The client sends its cookie for the first time after the failover.
        let login = get(&bed, &(83, "/".to_owned(), plain.clone())).unwrap();
        let cookie = &login[login.find("saplb_").unwrap()..login.find("; Path").unwrap()];
        expected.push(((83, "/".to_owned(), format!("Cookie: a=b; {cookie}")), backend_of(&login)));
        if n >= 14 {
            expected.push(((84, "/".to_owned(), format!("Cookie: {cookie}")), backend_of(&login)));
        }
    }
    assert_eq!(
        BTreeSet::from_iter(expected.iter().map(|((port, ..), backend)| (port, backend))).len(),
        8,
        "{expected:?}"
    );
    let assert_backends = |bed: &TestBed, count: usize| {
        for (request, backend) in &expected[..count] {
            assert_eq!(backend_of(&get(bed, request).unwrap()), *backend, "{request:?}");
        }
    };
    set_state(&bed, "enable", "be1");
    set_state(&bed, "drain", "be2");
    assert_backends(&bed, 20);
    assert_routing_tokens_are_followed(&bed);
    let without_value = (0..6).map(|_| backend_of(&get(&bed, &(81, "/".to_owned(), plain.clone())).unwrap()));
    assert_eq!(BTreeSet::from_iter(without_value).len(), 2);

    let old = http_service::all_proxy_pids(&bed);
    bed.cluster.apply_config("lb1", &site_config(&bed.cluster.lab, "response_ms = 70000")).unwrap();
    assert_backends(&bed, 20);
    http_service::wait_until_proxies_are_replaced(&bed, &old);
    assert_backends(&bed, 40);
    kill_owner(&mut bed, |bed| get(bed, &expected[0].0).map(drop).map_err(|error| error.to_string()));
    // The reverse order differs from the one in which round robin would reach the same backends.
    for (request, backend) in expected.iter().rev() {
        assert_eq!(backend_of(&get(&bed, request).unwrap()), *backend, "{request:?}");
    }
    assert_routing_tokens_are_followed(&bed);
}
