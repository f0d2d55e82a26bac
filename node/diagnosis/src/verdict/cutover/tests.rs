use komainu_proto::admin::{ClientTraffic, SiteVisit};
use komainu_proto::cluster::{ChangeObservation, PortState, ServiceObservation};
use komainu_proto::domain::{Http, Mode};
use komainu_proto::failure::FailureReason::{self, BadRequest, ClientTls, Denied, NoService};
use komainu_proto::visit::VisitOutcome;

use super::*;
use crate::failure::Failure;
use crate::failure::tests::failure;
use crate::verdict::{Scope, ServiceFacts, judge};

const VIP: [u8; 4] = [192, 0, 2, 100];
const LISTENER: &str = "192.0.2.100:443";

/// The website `shop` at `shop.example`, which one balancer has served for 10 s since its take-over.
struct Case {
    site: TakenSite,
    node: ChangeObservation,
    holder_ports: Vec<(u16, PortState)>,
}

fn website(name: &str, hosts: &[&str]) -> Service {
    let http = Http { hosts: hosts.iter().map(ToString::to_string).collect(), ..Http::default() };
    Service {
        name: name.into(),
        vip: VIP.into(),
        port: 443,
        mode: Mode::Http,
        http: Some(http),
        ..Service::default()
    }
}

fn serving(served: u64) -> Case {
    let after = Some(ClientTraffic { served, ..ClientTraffic::default() });
    let shop = ServiceObservation { name: "shop".into(), after, probe_passes: true, ..Default::default() };
    let services = vec![website("shop", &["shop.example"])];
    Case {
        site: TakenSite { vips: vec![VIP.into()], services, ..TakenSite::default() },
        node: ChangeObservation {
            before_ms: 60_000,
            after_ms: 10_000,
            services: vec![shop],
            ..Default::default()
        },
        holder_ports: Vec::new(),
    }
}

impl Case {
    fn with(mut self, edit: impl FnOnce(&mut Case)) -> Case {
        edit(&mut self);
        self
    }

    /// Adds `count` failures, which come from `clients` addresses in turn.
    fn rejecting(
        mut self,
        (count, clients): (u8, u8),
        place: &str,
        reason: FailureReason,
        host: &str,
    ) -> Case {
        let of_client = |n: u8| Failure {
            client: ([203, 0, 113, n % clients], 40_000).into(),
            request: format!("GET {host}/cart"),
            ..failure(place, reason)
        };
        self.node.rejected_clients.extend(list_rejected_clients((0..count).map(of_client).collect(), 10_000));
        self
    }

    /// Adds `count` attempts of one client on a port without a service.
    fn knocking(mut self, count: u64, port: u16, on_holder: PortState) -> Case {
        let (address, place) = ("203.0.113.0".to_owned(), format!("192.0.2.100:{port}"));
        self.node.closed_port_clients.push(UnservedClient { address, place, count, ..Default::default() });
        self.holder_ports.push((port, on_holder));
        self
    }

    /// Adds the site `wiki`, whose visit is broken and whose `count` requests have all failed.
    fn with_broken_site(mut self, count: u64) -> Case {
        let after = Some(ClientTraffic { server_errors: count, ..ClientTraffic::default() });
        self.site.services.push(website("wiki", &["wiki.example"]));
        self.node.services.push(ServiceObservation { name: "wiki".into(), after, ..Default::default() });
        let result = VisitOutcome::Broken.to_string();
        self.node.site_visits.push(SiteVisit { service: "wiki".into(), result, ..Default::default() });
        self
    }

    fn scanning(self, count: u64) -> Case {
        [21, 23, 3389].into_iter().fold(self, |case, port| case.knocking(count, port, PortState::Closed))
    }

    fn certified(self, name: &str) -> Case {
        self.with(|case| case.site.certified_names.push(name.to_owned()))
    }

    fn allowing_nobody(self) -> Case {
        self.with(|case| case.site.services[0].allow = vec!["10.0.0.0/8".parse().unwrap()])
    }

    #[track_caller]
    fn expect(&self, verdict: Verdict, text: &str) {
        let mut observations =
            Observations { current: [(1, self.node.clone())].into(), ..Default::default() };
        for port in ports_to_probe(&observations) {
            let known = self.holder_ports.iter().find(|(number, _)| *number == port.address.port());
            observations.holder_ports.extend(known.map(|(_, state)| (port, *state)));
        }
        let facts = |service: &ServiceObservation| ServiceFacts {
            name: service.name.clone(),
            is_changed: true,
            is_visited: self.node.site_visits.iter().any(|visit| visit.service == service.name),
            ..Default::default()
        };
        let scope = Scope {
            services: self.node.services.iter().map(facts).collect(),
            taken_site: Some(self.site.clone()),
            changes_routing: true,
            ..Scope::default()
        };
        let found = judge(&scope, &observations);
        assert!(
            found.verdict == verdict && found.findings.iter().any(|f| f.text.contains(text)),
            "{found:?}"
        );
        assert_eq!(found.cutover.is_harmed, verdict == Verdict::Bad);
    }

    #[track_caller]
    fn expect_good(&self) {
        self.expect(Verdict::Good, "shop");
    }
}

#[test]
fn clients_of_a_missing_port_are_harmed_if_the_old_balancer_has_it() {
    serving(0)
        .knocking(50, 80, PortState::Open)
        .expect(Verdict::Bad, "No service has port 80 of 192.0.2.100");
    serving(9000).knocking(5, 80, PortState::Open).expect(Verdict::Bad, "has that port open");
    serving(0).knocking(50, 80, PortState::Untested).expect(Verdict::Bad, "50 connections");
    serving(100).scanning(2).knocking(50, 80, PortState::Open).expect(Verdict::Bad, "port 80");
    serving(100).knocking(50, 80, PortState::Untested).expect_good();
    serving(0).knocking(50, 80, PortState::Closed).knocking(50, 81, PortState::Silent).expect_good();
}

#[test]
fn broken_site_harms_clients_only_if_it_has_a_large_share_of_them() {
    serving(0).with_broken_site(54).expect(Verdict::Bad, "wiki: 54 of 54 requests got a server error");
    serving(100).with_broken_site(30).expect(Verdict::Bad, "wiki: 30 of 30 requests");
    serving(100).with_broken_site(10).expect(Verdict::Good, "wiki did not work before");
    serving(10).with_broken_site(4).expect(Verdict::Good, "wiki did not work before");
}

#[test]
fn few_unserved_clients_delay_a_good_verdict_only_at_first() {
    let case = serving(100).knocking(2, 80, PortState::Open);
    case.expect(Verdict::Unknown, "port 80");
    case.with(|case| case.node.after_ms = WINDOW_MS).expect_good();
    let early =
        serving(0).rejecting((30, 1), LISTENER, ClientTls, "").with(|case| case.node.after_ms = 2_000);
    early.expect(Verdict::Unknown, "TLS handshake");
}

#[test]
fn port_scanner_harms_neither_a_busy_nor_an_idle_site() {
    for served in [0, 100] {
        serving(served).knocking(500, 22, PortState::Open).expect_good();
        let scanned = || serving(served).scanning(40).knocking(45, 9100, PortState::Open);
        scanned().expect_good();
        scanned().rejecting((40, 1), LISTENER, ClientTls, "").expect_good();
        scanned().rejecting((40, 1), LISTENER, NoService, "192.0.2.100").expect_good();
        scanned().allowing_nobody().rejecting((40, 1), "shop", Denied, "").expect_good();
    }
}

#[test]
fn visitors_of_a_missing_host_name_are_harmed() {
    let visited = |served, clients, host| serving(served).rejecting((40, clients), LISTENER, NoService, host);
    visited(0, 1, "blog.test").expect(Verdict::Bad, "host name of 40 requests for blog.test");
    visited(0, 1, "shop.example").certified("shop.example").expect(Verdict::Bad, "the paths of 40 requests");
    visited(100, 3, "blog.test").expect(Verdict::Bad, "blog.test");
    visited(9000, 1, "blog.test").certified("blog.test").expect(Verdict::Bad, "blog.test");
    for similar in ["www.shop.example", "shpo.example", "shops.example", "sop.example"] {
        visited(9000, 1, similar).expect(Verdict::Bad, similar);
    }
}

#[test]
fn crawler_with_a_foreign_host_name_harms_nobody() {
    let crawled =
        |served, clients, host| serving(served).rejecting((100, clients), LISTENER, NoService, host);
    crawled(10, 1, "other.example").certified("*.example").expect_good();
    crawled(0, 1, "other.example").certified("shop.example").expect_good();
    crawled(9000, 20, "other.example").expect_good();
    crawled(10, 20, "192.0.2.100").expect_good();
    crawled(10, 1, "shop.example").certified("shop.example").expect_good();
    serving(10).rejecting((100, 1), LISTENER, ClientTls, "").expect_good();
    let with_catch_all = serving(10).with(|case| case.site.services.push(website("rest", &[])));
    with_catch_all.rejecting((100, 5), "rest", Denied, "other.example").expect_good();
    serving(10).rejecting((100, 5), "192.0.2.200:443", NoService, "shop.example").expect_good();
}

#[test]
fn clients_outside_allow_are_harmed_unless_deny_names_them() {
    let denying = |served| serving(served).allowing_nobody().rejecting((40, 1), "shop", Denied, "");
    denying(0).expect(Verdict::Bad, "such as 203.0.113.0: the client is in neither allow nor deny");
    denying(40).expect(Verdict::Bad, "neither allow nor deny");
    denying(1000).expect_good();
    denying(0)
        .with(|case| case.site.services[0].deny = vec!["203.0.113.0/24".parse().unwrap()])
        .expect_good();

    let in_mode_tcp = |served| {
        serving(served).allowing_nobody().with(|case| {
            case.site.services[0].mode = Mode::Tcp;
            case.node.denied_after = 40;
        })
    };
    in_mode_tcp(0).expect(Verdict::Bad, "40 connections were denied");
    in_mode_tcp(40).expect_good();
    in_mode_tcp(0).with(|case| case.node.denied_before = 240).expect_good();
}

#[test]
fn wrong_tls_setting_harms_the_clients_of_its_port() {
    serving(0).rejecting((40, 1), LISTENER, ClientTls, "").expect(Verdict::Bad, "TLS handshake");
    serving(0).rejecting((40, 1), LISTENER, BadRequest, "").expect(Verdict::Bad, "the request is invalid");
    serving(40).rejecting((40, 3), LISTENER, ClientTls, "").expect(Verdict::Bad, "TLS handshake");
    let rejecting_backends = |served| {
        serving(served).with(|case| case.node.services[0].after.as_mut().unwrap().client_errors = 125)
    };
    rejecting_backends(0).expect(Verdict::Bad, "has rejected 125");
    rejecting_backends(20).expect_good();
}

#[test]
fn traffic_of_a_rehearsal_is_no_baseline() {
    let rehearsed = serving(20).with(|case| {
        let before = Some(ClientTraffic { served: 6000, ..ClientTraffic::default() });
        case.node.services[0].before = before;
        case.node.services[0].lowest_rate_before = 100.0;
        case.node.unmatched_after = 500;
    });
    rehearsed.expect_good();
}
