//! Tests configurations that earlier releases can decode but would reject. Those releases must
//! never receive such a configuration.

use komainu_proto::domain::{HealthCheck, Http, TlsProfile, TrackedCheck};

use super::*;

fn apply_document_change(document: &Document) -> Change {
    Change::Apply { document: document.clone(), if_revision: None, confirm_within_ms: None }
}

fn add_service_change(service: &Service) -> Change {
    Change::ServiceAdd { service: Box::new(service.clone()) }
}

fn required_replication_format(change: Change) -> u8 {
    Command::from_leader(0, change).encode()[0]
}

#[test]
fn unchanged_text_and_case_without_paths_need_format_13() {
    for (entry, paths_ignore_case, format) in [
        ("/a 200 b: c", false, 12),
        ("/a 200: b", false, 13),
        ("/a 200\r\nb", false, 13),
        ("/a 403", true, 13),
    ] {
        let mut d = three_backend_document();
        d.services[0].http =
            Some(Http { responses: vec![entry.to_owned()], paths_ignore_case, ..Http::default() });
        for change in [apply_document_change(&d), add_service_change(&d.services[0])] {
            assert_eq!(required_replication_format(change), format, "{entry:?}");
        }
    }
}

#[test]
fn several_vips_outside_mode_http_need_format_5() {
    let mut d = three_backend_document();
    d.groups[0].vips.push(ip("192.0.2.101"));
    d.services[0].vips = vec![ip("192.0.2.100"), ip("192.0.2.101")];
    for change in [apply_document_change(&d), add_service_change(&d.services[0])] {
        assert_eq!(change.first_unsupported_setting(4).as_deref(), Some("services[].vips outside mode http"));
        assert_eq!((change.first_unsupported_setting(5), required_replication_format(change)), (None, 5));
    }

    // The state needs the newer format while any revision in the history has a service with several
    // VIPs.
    let mut m = TestStateMachine::new();
    m.apply_document(d);
    m.apply_document(Document::default());
    assert_eq!(m.state.encode()[0], 5);
}

#[test]
fn default_client_ca_needs_format_5_only_if_the_port_has_a_different_one() {
    let site = |name: &str, port, http| Service {
        mode: Mode::Http,
        http: Some(http),
        ..test_service(name, "web", 100, port)
    };
    let tls = Http { tls: true, ..Http::default() };
    let client_ca = Some("-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n".to_owned());
    let closed =
        site("closed", 443, Http { client_ca, tls_profile: Some(TlsProfile::Modern), ..tls.clone() });
    let open = |port| site("open", port, Http { hosts: vec!["shop.example".to_owned()], ..tls.clone() });
    let with = |other| Document { services: vec![closed.clone(), other], ..three_backend_document() };
    assert_eq!(
        [8443, 443].map(|port| required_replication_format(apply_document_change(&with(open(port))))),
        [4, 5]
    );

    // Earlier releases see a conflict between the two services. They can still decode a command
    // that adds only the second service. This release must therefore reject that command too.
    let mut m = TestStateMachine::new();
    let certificate = Certificate {
        name: "shop".to_owned(),
        hosts: vec!["shop.example".to_owned()],
        not_after_ms: START_WALL_MS * 2,
        issuer: String::new(),
        stands_in: false,
        sealed: "00".to_owned(),
    };
    m.apply_ok(Change::CertificatePut { certificate });
    m.apply_document(Document { services: vec![closed.clone()], ..three_backend_document() });
    assert!(
        m.expect_rejection(add_service_change(&open(443)))
            .to_string()
            .contains("apply the whole configuration")
    );
    m.apply_ok(add_service_change(&open(8443)));
    m.apply_document(with(open(443)));
    assert_eq!(m.state.encode()[0], 5);
}

#[test]
fn acls_for_another_address_family_behind_a_trusted_proxy_need_format_6() {
    let mut d = three_backend_document();
    let http = Http { forwarded_from: vec!["198.51.100.0/24".parse().unwrap()], ..Http::default() };
    (d.services[0].mode, d.services[0].http) = (Mode::Http, Some(http));
    d.services[0].deny = vec!["203.0.113.0/24".parse().unwrap()];
    assert_eq!(apply_document_change(&d).first_unsupported_setting(5), None);
    d.services[0].deny.push("2001:db8::/32".parse().unwrap());
    for change in [apply_document_change(&d), add_service_change(&d.services[0])] {
        assert!(change.first_unsupported_setting(5).is_some_and(|path| path.contains("allow or deny")));
        assert_eq!(required_replication_format(change), 6);
    }
}

#[test]
fn loopback_backends_and_local_delivery_need_format_7() {
    let mut d = three_backend_document();
    d.services[0].backends[0].address = ip("127.0.0.1");
    let add_backend =
        Change::BackendAdd { service: "web".to_owned(), backend: d.services[0].backends[0].clone() };
    for change in [apply_document_change(&d), add_service_change(&d.services[0]), add_backend] {
        assert!(change.first_unsupported_setting(6).is_some_and(|path| path.contains("loopback")));
        assert_eq!(required_replication_format(change), 7);
    }
    let mut m = TestStateMachine::new();
    m.apply_document(d);
    assert_eq!(m.state.encode()[0], 7);

    let edits: [fn(&mut Group); 3] = [
        |group| group.local = true,
        |group| group.local_ports.push("udp/53".parse().unwrap()),
        |group| group.track.push(TrackedCheck { check: HealthCheck::former_default(), ..Default::default() }),
    ];
    for edit in edits {
        let mut d = three_backend_document();
        edit(&mut d.groups[0]);
        assert_eq!(required_replication_format(apply_document_change(&d)), 7);
    }
}

#[test]
fn auth_url_needs_format_10_only_if_it_names_the_balancer() {
    let site = |host: &str| Service {
        mode: Mode::Http,
        http: Some(Http { auth_url: Some(format!("http://{host}:4180/")), ..Http::default() }),
        ..test_service("site", "web", 100, 8000)
    };
    let format = |host| required_replication_format(add_service_change(&site(host)));
    assert_eq!(["192.0.2.9", "127.0.0.1", "192.0.2.100"].map(format), [4, 10, 10]);

    let mut document = three_backend_document();
    document.groups[0].vips.push(ip("192.0.2.101"));
    document.services.push(test_service("auth", "web", 101, 4180));
    let mut m = TestStateMachine::new();
    m.apply_document(document.clone());
    let rejection = m.expect_rejection(add_service_change(&site("192.0.2.101")));
    assert!(rejection.to_string().contains("apply the whole configuration"), "{rejection}");
    document.services.push(site("192.0.2.101"));
    assert_eq!(required_replication_format(apply_document_change(&document)), 10);
    m.apply_document(document);
}

#[test]
fn user_who_must_enrol_a_second_factor_needs_format_10() {
    let (role, password) = (komainu_proto::domain::UserRole::Admin, PasswordHash::new("hash".to_owned()));
    let add = Change::UserAdd { name: "ann".to_owned(), role, password, totp: Some(SecondFactor::default()) };
    assert!(add.first_unsupported_setting(9).is_some());
    assert_eq!(required_replication_format(add), 10);
}

#[test]
fn timeout_above_the_interval_needs_format_11() {
    let mut document = three_backend_document();
    document.services[0].health.timeout_ms = 1000;
    assert_eq!(required_replication_format(apply_document_change(&document)), 1);

    document.services[0].health.timeout_ms = 1001;
    let mut machine = TestStateMachine::new();
    machine.apply_document(document.clone());
    assert_eq!(machine.state.encode()[0], 11);
    let managed = Change::ManagedServices(crate::ManagedChange {
        group: "web".to_owned(),
        services: document.services.clone(),
        remove: Vec::new(),
        remove_others: false,
        if_generation: None,
    });
    let offered = Box::new(machine.state.to_saved_state());
    let merge = Change::Merge { node: NodeId(2), offered, lineage: Default::default() };
    for change in
        [apply_document_change(&document), add_service_change(&document.services[0]), managed, merge]
    {
        assert_eq!(required_replication_format(change), 11);
    }
}
