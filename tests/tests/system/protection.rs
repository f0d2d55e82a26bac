//! The bad days of a public site: crawlers, slow clients, password guessing and crowds. Most cases run on Komainu and
//! on a plain HAProxy with the usual lines, and Komainu must serve at least as many honest visitors.

mod counts;
mod fixture;
mod queue;

use std::net::SocketAddr;
use std::process::Command;
use std::thread;

use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, Status, wait_for};
use komainu_tests::kit::{Connection, Request};

use self::fixture::{Site, Sites, address};

const ATTACKER: u8 = 231;
const OFFICE: u8 = 232;
const VISITOR: u8 = 233;
const CDN: u8 = 234;
const OTHER_CDN: u8 = 235;

/// A browser gets all pictures although it may hold only 4 requests, which keeps a slow client from filling the backend.
const PICTURES: Site = Site {
    name: "pictures",
    keys: "[service.http]\nrequest_limits = ['200 per 10s']\nclient_requests = 4\nmax_connections = 10",
    usual_lines: "stick-table type ip size 1k expire 1m store http_req_rate(10s)\nhttp-request track-sc0 src\n\
                  http-request deny deny_status 429 if { sc_http_req_rate(0) gt 200 }\ndefault-server maxconn 10",
};
const SLOW: Site = Site {
    name: "slow",
    keys: PICTURES.keys,
    usual_lines: "stick-table type ip size 1k expire 1m store conn_cur\nhttp-request track-sc0 src\n\
                  http-request deny deny_status 429 if { sc_conn_cur(0) gt 4 }\ndefault-server maxconn 10",
};
const LOGIN: Site = Site {
    name: "login",
    keys: "[service.http]\nrequest_limits = ['200 per 10s', 'POST /login 10 per 1m']",
    usual_lines: "stick-table type ip size 1k expire 2m store http_req_rate(1m)\n\
                  http-request track-sc0 src if METH_POST { path /login }\n\
                  http-request deny deny_status 429 if { sc_http_req_rate(0) gt 10 }",
};
const INTRANET: Site = Site {
    name: "intranet",
    keys: "client_rate = 20\nno_limit_from = ['192.0.2.232']\n[service.http]\nrequest_limits = ['5 per 1m']\nclient_requests = 1",
    usual_lines: "stick-table type ip size 1k expire 2m store http_req_rate(1m)\n\
                  http-request track-sc0 src unless { src 192.0.2.232 }\n\
                  http-request deny deny_status 429 if { sc_http_req_rate(0) gt 5 }",
};
const BEHIND_CDN: Site = Site {
    name: "cdn",
    keys: "deny = ['203.0.113.66']\n[service.http]\nforwarded_from = ['192.0.2.234']\nforwarded_only = true\nrequest_limits = ['3 per 1m']",
    usual_lines: "http-request deny unless { src 192.0.2.234 }\nhttp-request set-src req.hdr_ip(X-Forwarded-For)\n\
                  http-request deny if { src 203.0.113.66 }",
};
const DATABASE: Site =
    Site { name: "tcp", keys: "client_rate = 1\nno_limit_from = ['192.0.2.232']", usual_lines: "" };

#[test]
fn limits_serve_as_many_honest_visitors_as_haproxy() {
    let sites = Sites::start(&[PICTURES, SLOW, LOGIN, INTRANET, BEHIND_CDN, DATABASE]);
    sites.compare(PICTURES, 60, |at| load_pictures(&sites, at));
    sites.compare(SLOW, 26, |at| visit_beside_slow_client(&sites, at));
    sites.compare(LOGIN, 5, |at| log_in_beside_guesser(&sites, at));
    sites.compare(INTRANET, 157, |at| {
        assert_eq!(sites.count_served(at, VISITOR, &Request::get("/"), 8), 5);
        sites.count_served(at, OFFICE, &Request::get("/"), 157)
    });
    sites.compare(BEHIND_CDN, 20, |at| visit_through_cdn(&sites, at));
    office_has_no_connection_rate(&sites);
    streams_leave_capacity_for_pages(&sites);
    clients_behind_cdn_have_their_own_limits(&sites);
    site_behind_cdn_is_independent_of_its_neighbours(&sites);
    site_that_denies_all_clients_is_reported(&sites);
}

/// Requests 60 pictures at once over HTTP/2.
fn load_pictures(sites: &Sites, at: SocketAddr) -> usize {
    let mut command = Command::new("h2load");
    command.args(["-n", "60", "-c", "1", "-m", "60", &format!("http://{at}/picture")]);
    let output = sites.bed.client().run_in_namespace(|| command.output()).unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    let served = text.split_once("status codes: ").and_then(|(_, rest)| rest.split(' ').next()?.parse().ok());
    served.unwrap_or_else(|| panic!("{output:?}"))
}

fn visit_beside_slow_client(sites: &Sites, at: SocketAddr) -> usize {
    let _held: Vec<Connection> = (0..30).map(|_| sites.open(at, ATTACKER, &Request::get("/hold"))).collect();
    sites.wait_for_requests("/hold", 4);
    let served: usize = sites.count_served(at, VISITOR, &Request::get("/"), 26);
    assert_eq!(sites.count_requests("/hold"), 4);
    served
}

fn log_in_beside_guesser(sites: &Sites, at: SocketAddr) -> usize {
    let login = Request::new("POST", "/login").body("password=1");
    assert_eq!(sites.count_served(at, ATTACKER, &login, 30), 10);
    if at == sites.address_of(LOGIN) {
        for (method, path) in
            [("POST", "//login"), ("POST", "/%6cogin?a"), ("POST", "/login/"), ("post", "/login")]
        {
            assert_eq!(
                sites.status(at, ATTACKER, &Request::new(method, path).body("a")),
                429,
                "{method} {path}"
            );
        }
        assert_eq!(sites.status(at, ATTACKER, &Request::get("/login")), 200);
    }
    let logs_in = || {
        sites.status(at, OFFICE, &Request::get("/login")) == 200
            && sites.status(at, OFFICE, &login) == 200
            && sites.count_served(at, OFFICE, &Request::get("/"), 10) == 10
    };
    thread::scope(|scope| [(); 5].map(|()| scope.spawn(logs_in)).map(|colleague| colleague.join().unwrap()))
        .into_iter()
        .filter(|has_logged_in| *has_logged_in)
        .count()
}

fn on_behalf_of(visitor: &str) -> Request {
    Request::get("/").header(&format!("X-Forwarded-For: {visitor}"))
}

fn visit_through_cdn(sites: &Sites, at: SocketAddr) -> usize {
    assert_eq!(sites.status(at, ATTACKER, &Request::get("/")), 403);
    assert_eq!(sites.status(at, ATTACKER, &on_behalf_of(&address(CDN).to_string())), 403);
    assert_eq!(sites.status(at, CDN, &on_behalf_of("203.0.113.66")), 403);
    (1..=20).filter(|host| sites.status(at, CDN, &on_behalf_of(&format!("203.0.113.{host}"))) == 200).count()
}

fn office_has_no_connection_rate(sites: &Sites) {
    let served = |host: u8| {
        let client = sites.client(sites.address_of(DATABASE), host);
        (0..20).filter(|_| client.send(Request::get("/")).is_ok()).count()
    };
    assert_eq!(served(OFFICE), 20);
    assert!(served(VISITOR) < 20);
}

fn streams_leave_capacity_for_pages(sites: &Sites) {
    let at: SocketAddr = sites.address_of(PICTURES);
    let upgrade = Request::get("/hold").header("Connection: upgrade").header("Upgrade: websocket");
    let upgrade: Request = upgrade.header("Sec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==");
    sites.backend.take_requests();
    let _tabs: Vec<Connection> = (0..4).map(|_| sites.open(at, OFFICE, &upgrade)).collect();
    sites.wait_for_requests("/hold", 4);
    assert_eq!(sites.status(at, OFFICE, &upgrade), 429);
    assert_eq!(sites.count_served(at, OFFICE, &Request::get("/"), 3), 3);
    // These event streams have no `Accept` header.
    let mut streams: Vec<Connection> =
        (0..4).map(|_| sites.open(at, VISITOR, &Request::get("/events"))).collect();
    streams.iter_mut().for_each(|stream| assert!(stream.next_line().unwrap().contains(" 200 ")));
    assert_eq!(sites.count_served(at, VISITOR, &Request::get("/"), 3), 3);
    sites.release_held_requests();
}

fn clients_behind_cdn_have_their_own_limits(sites: &Sites) {
    let served =
        |visitor: &str| sites.count_served(sites.address_of(BEHIND_CDN), CDN, &on_behalf_of(visitor), 4);
    let visitors = [
        "2001:db8:1::1",
        "2001:db8:1::2",
        "2001:db8:2::1",
        "::ffff:198.51.100.1",
        "198.51.100.1",
        "::ffff:198.51.100.2",
    ];
    assert_eq!(visitors.map(served), [3, 0, 3, 3, 0, 3]);
}

fn site_behind_cdn_is_independent_of_its_neighbours(sites: &Sites) {
    let at: SocketAddr = sites.address_of(BEHIND_CDN);
    let neighbour =
        format!("[service.http]\nhosts = ['open.example']\nforwarded_from = ['{}']", address(OTHER_CDN));
    let config = sites.config().with_service(sites.service("open", at.port(), &neighbour));
    let applied = sites.bed.cluster.try_apply_config("lb1", &config.to_toml()).unwrap();
    assert!(applied.status.success(), "{applied:?}");
    wait_for("the neighbour to serve direct clients", CLUSTER_STATE_WAIT_TIMEOUT, || {
        let status: u16 = sites.status(at, VISITOR, &Request::get("/").host("open.example"));
        (status == 200).then_some(()).ok_or(status.to_string())
    })
    .unwrap();
    assert_eq!(sites.status(at, OTHER_CDN, &on_behalf_of("203.0.113.100")), 403);
    assert_eq!(sites.status(at, CDN, &on_behalf_of("203.0.113.100")), 200);
    assert_eq!(sites.status(at, VISITOR, &Request::get("/.well-known/acme-challenge/komainu-visit")), 204);
    // The command fails if the visit does.
    sites.run(&["visit", BEHIND_CDN.name]);
}

fn site_that_denies_all_clients_is_reported(sites: &Sites) {
    let has_warning = |expected: bool| {
        let is_expected = |status: &Status| status.has_warning("service_admits_nobody") == expected;
        sites
            .bed
            .cluster
            .wait_for_status("lb1", "the warning to change", CLUSTER_STATE_WAIT_TIMEOUT, is_expected)
            .unwrap();
    };
    has_warning(false);
    let output = sites.run(&["service", "set", BEHIND_CDN.name, &format!("allow={}", address(CDN)), "--yes"]);
    assert!(output.contains("denies all clients") && output.contains("forwarded_only = true"), "{output}");
    has_warning(true);
    sites.run(&["service", "set", BEHIND_CDN.name, "allow=203.0.113.0/24", "--yes"]);
    has_warning(false);
}
