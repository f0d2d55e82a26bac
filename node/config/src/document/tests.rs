//! Tests of the cluster configuration parser, its error messages, and the round trip through TOML.

use komainu_proto::domain::HashBy;
use komainu_state::{ValidationContext, validate};
use proptest::prelude::*;
use proptest::sample::select;

use super::*;

const VALID_CONFIG_TOML: &str = r#"
[[group]]
name = "web"
vips = ["192.0.2.100", "2001:db8::100"]
snat = ["192.0.2.101"]

[[service]]
name = "web"
group = "web"
vip = "192.0.2.100"
port = 80
mode = "nat"
[service.health]
type = "http"
path = "/healthz"
[[service.backend]]
name = "be1"
address = "192.0.2.11"
port = 8080
[[service.backend]]
name = "be2"
address = "192.0.2.12"
port = 8080
weight = 0
"#;

#[test]
fn omitted_keys_get_their_default_values() {
    let document = parse("s.toml", VALID_CONFIG_TOML).unwrap().document;
    let service = &document.services[0];
    assert_eq!(service.protocol, Protocol::Tcp);
    assert_eq!(service.scheduler, Scheduler::Maglev);
    assert_eq!(service.tcp_idle_ms, DEFAULT_TCP_IDLE_MS);
    assert_eq!(service.health.kind, CheckType::Http);
    assert_eq!(service.health.expect_status, (200, 399));
    assert_eq!((service.backends[0].weight, service.backends[1].weight), (1, 0));
    assert_eq!(service.backends[0].admin, None);
    assert!(!document.groups[0].preempt);
}

#[test]
fn single_expected_status_becomes_a_range() {
    let text = VALID_CONFIG_TOML.replace("path = \"/healthz\"", "expect_status = 204");
    assert_eq!(parse("s", &text).unwrap().document.services[0].health.expect_status, (204, 204));
}

#[test]
fn unknown_key_in_the_tcp_table_lists_only_keys_of_mode_tcp() {
    let text = VALID_CONFIG_TOML.replace("mode = \"nat\"", "mode = \"tcp\"\n[service.tcp]\nzzz = 1");
    let error = parse("s", &text).unwrap_err();
    assert_eq!(error.mistakes[0].suggested_fix, format!("valid keys are: {}", TCP_KEYS.join(", ")));
}

/// A test case. The first two elements are the text to replace and its replacement. The others
/// describe the expected error: line, field, value, part of the reason, and part of the suggested
/// fix.
type ErrorCase = (&'static str, &'static str, usize, &'static str, &'static str, &'static str, &'static str);

const ERROR_CASES: &[ErrorCase] = &[
    ("name = \"web\"\nvips", "vips", 2, "group[0].name", "", "missing", "add name"),
    (
        "vips = [",
        "vip = [",
        4,
        "group[0].vip",
        "[\"192.0.2.100\", \"2001:db8::100\"]",
        "not a known key",
        "did you mean \"vips\"?",
    ),
    ("2001:db8::100", "2001:db8::10g", 4, "group[0].vips[1]", "\"2001:db8::10g\"", "not an IP address", ""),
    ("[\"192.0.2.101\"]", "\"192.0.2.101\"", 5, "group[0].snat", "\"192.0.2.101\"", "not a list", "brackets"),
    (
        "snat = ",
        "preempt = \"yes\"\nsnat = ",
        5,
        "group[0].preempt",
        "\"yes\"",
        "neither true nor false",
        "true or false",
    ),
    ("port = 80\n", "port = 0\n", 11, "service[0].port", "0", "not a port", "1 to 65535"),
    ("port = 80\n", "port = 65536\n", 11, "service[0].port", "65536", "out of range", "0 to 65535"),
    (
        "mode = \"nat\"",
        "mode = \"natt\"",
        12,
        "service[0].mode",
        "\"natt\"",
        "not a valid value",
        "did you mean \"nat\"? (one of nat | nat-transparent | dsr | tunnel | http | tcp)",
    ),
    (
        "mode = \"nat\"",
        "mode = \"bridge\"",
        12,
        "service[0].mode",
        "\"bridge\"",
        "not a valid value",
        "use one of nat | nat-transparent | dsr | tunnel | http",
    ),
    ("mode = \"nat\"", "", 7, "service[0].mode", "", "missing", "add mode"),
    ("type = \"http\"", "type = \"ftp\"", 14, "service[0].health.type", "\"ftp\"", "not a valid value", ""),
    ("path = \"/healthz\"", "rise = 1.5", 15, "service[0].health.rise", "1.5", "whole number", ""),
    ("path = \"/healthz\"", "port = 0", 15, "service[0].health.port", "0", "not a port", "omit the key"),
    (
        "path = \"/healthz\"",
        "expect_status = [200]",
        15,
        "service[0].health.expect_status",
        "[200]",
        "not a range",
        "[lowest, highest]",
    ),
    (
        "path = \"/healthz\"",
        "intervall_ms = 1",
        15,
        "service[0].health.intervall_ms",
        "1",
        "not a known key",
        "did you mean \"interval_ms\"?",
    ),
    (
        "\"192.0.2.12\"",
        "\"be2.example:80\"",
        22,
        "service[0].backend[1].address",
        "\"be2.example:80\"",
        "not an IP address",
        "",
    ),
    ("weight = 0", "weight = -1", 24, "service[0].backend[1].weight", "-1", "out of range", ""),
    (
        "weight = 0",
        "admin = \"drain\"",
        24,
        "service[0].backend[1].admin",
        "\"drain\"",
        "not a valid value",
        "did you mean \"draining\"?",
    ),
    ("[[service]]", "[[services]]", 7, "services", "", "not a known key", "did you mean \"service\"?"),
];

#[test]
fn errors_include_line_field_value_reason_and_fix() {
    for (from, to, line, field, value, reason, action) in ERROR_CASES {
        assert!(VALID_CONFIG_TOML.contains(from), "{from}");
        let error = match from {
            // Subtable headers contain the parent's name, so they must be renamed too.
            &"[[service]]" => parse("s.toml", &VALID_CONFIG_TOML.replace("service", "services")),
            from => parse("s.toml", &VALID_CONFIG_TOML.replacen(from, to, 1)),
        }
        .expect_err(to);
        let found =
            error.mistakes.iter().find(|m| m.field == *field).unwrap_or_else(|| panic!("{to}: {error}"));
        assert_eq!(found.line, Some(*line), "{error}");
        assert_eq!(found.value.as_deref().unwrap_or(""), *value, "{error}");
        assert!(found.reason.contains(reason), "{error}");
        assert!(found.suggested_fix.contains(action), "{error}");
    }
}

#[test]
fn service_accepts_a_port_range() {
    let read = |port: &str| {
        parse("s.toml", &VALID_CONFIG_TOML.replacen("port = 80\n", &format!("port = {port}\n"), 1))
    };
    for (port, first, last) in
        [("\"80\"", 80, None), ("\"10000-20000\"", 10_000, Some(20_000)), ("\"all\"", 1, Some(65_535))]
    {
        let service = read(port).unwrap().document.services.remove(0);
        assert_eq!((service.port, service.last_port), (first, last), "{port}");
    }
    let error = read("\"9-7\"").unwrap_err();
    let mistake = &error.mistakes[0];
    assert_eq!(
        (mistake.line, mistake.field.as_str(), mistake.value.as_deref()),
        (Some(11), "service[0].port", Some("\"9-7\""))
    );
    assert!(mistake.reason.contains("ends before") && mistake.suggested_fix.contains("\"all\""), "{error}");
    // A backend's port is optional only if the service has a port range.
    let without = |port: &str| {
        let text = VALID_CONFIG_TOML.replacen("port = 80\n", &format!("port = {port}\n"), 1);
        parse("s.toml", &text.replace("port = 8080\n", ""))
    };
    assert_eq!(without("\"80-90\"").unwrap().document.services[0].backends[0].port, 0);
    let error = without("80").unwrap_err();
    assert_eq!((error.mistakes.len(), error.mistakes[0].field.as_str()), (2, "service[0].backend[0].port"));
}

#[test]
fn empty_file_is_rejected_but_empty_group_list_is_accepted() {
    for text in ["", "# all commented out\n"] {
        let error = parse("s.toml", text).unwrap_err().to_string();
        assert!(error.starts_with("s.toml: is empty") && error.contains("group = []"), "{error}");
    }
    assert_eq!(parse("s.toml", "group = []").unwrap().document, Document::default());
}

#[test]
fn field_paths_map_to_line_numbers() {
    let lines = parse("s.toml", VALID_CONFIG_TOML).unwrap().field_line_numbers;
    assert_eq!(lines.line_of_field("service[0] \"web\".backend[1] \"be2\".weight"), Some(24));
    assert_eq!(lines.line_of_field("service[0].vip"), Some(10));
    // An omitted field maps to the line of its table.
    assert_eq!(lines.line_of_field("service[0] \"web\".backend[0] \"be1\".weight"), Some(16));
    assert_eq!(lines.line_of_field("nonsense.name"), None);
}

fn any_name() -> impl Strategy<Value = String> {
    prop_oneof!["[a-z][a-z0-9-]{0,12}", Just("quote\" and \\ and ü".to_owned())]
}

fn any_addresses() -> impl Strategy<Value = Vec<IpAddr>> {
    proptest::collection::vec(
        prop_oneof![any::<[u8; 4]>().prop_map(IpAddr::from), any::<[u8; 16]>().prop_map(IpAddr::from)],
        1..3,
    )
}

prop_compose! {
    fn any_group()(name in any_name(), vips in any_addresses(), inside_vips in any_addresses(), snat in any_addresses(),
        prefer in proptest::option::of(any_name()), preempt in any::<bool>(),
        preempt_delay_ms in proptest::option::of(any::<u32>()), announce in select(Announce::ALL),
        all_active in any::<bool>(), checks in proptest::collection::vec(any_health(), 0..3)) -> Group
    {
        let tracked = |check| TrackedCheck { name: prefer.clone(), address: snat.get(1).copied(), check };
        let track = checks.into_iter().map(tracked).collect();
        let local_ports = vec!["udp/53".parse().unwrap(), "tcp/8000-8100".parse().unwrap()];
        Group {
            name, vips, inside_vips, snat, prefer, preempt, preempt_delay_ms, announce, all_active,
            withdraw_when_down: preempt, local: preempt, local_ports, track,
            subnets: vec!["10.79.0.0/24".parse().unwrap()],
            gateways: vec!["10.79.0.1".parse().unwrap(), "fe80::1".parse().unwrap()],
            track_required: preempt, track_primary: all_active,
            managed_by: preempt.then(|| "prod".to_owned()),
            console_host: preempt.then(|| "lb.example.com".to_owned()),
            manager_settings: preempt.then(|| "cluster=0123abcd".to_owned()),
            failover_delay_ms: preempt_delay_ms,
        }
    }
}

prop_compose! {
    fn any_health()(kind in select(CheckType::ALL), port in proptest::option::of(1..=u16::MAX), path in any_name(),
        host in proptest::option::of(any_name()), expect_status in any::<(u16, u16)>(), tls_verify in any::<bool>(),
        times in any::<(u32, u32, u32, u32)>(), headers in proptest::collection::vec(any_name(), 0..3),
        texts in proptest::array::uniform4(proptest::option::of(any_name()))) -> HealthCheck
    {
        let (interval_ms, timeout_ms, rise, fall) = times;
        let [method, body, expect_body, expect_body_regex] = texts;
        HealthCheck { steps: headers.clone(), args: headers.clone(), tls: tls_verify, user: host.clone(), database: body.clone(), script: method.clone(),
            password: host.clone().map(Password::new), role: tls_verify.then_some(ReplicationRole::Primary),
            kind, port, path, host, expect_status, tls_verify, method, headers, body, expect_body, expect_body_regex,
            interval_ms, timeout_ms, rise, fall }
    }
}

prop_compose! {
    fn any_backend()(name in any_name(), addresses in any_addresses(), port in 1..=u16::MAX, weight in any::<u32>(),
        admin in proptest::option::of(select(AdminState::ALL)), backup in any::<bool>()) -> Backend
    {
        Backend { name, address: addresses[0], port, weight, admin, backup, dns_name: backup.then(|| "app.example".to_owned()),
            internal_name: backup.then(|| "first".to_owned()),
            health_port: backup.then_some(port), addresses: if weight > 99 { addresses } else { Vec::new() } }
    }
}

prop_compose! {
    fn any_service()(names in (any_name(), any_name()), vips in any_addresses(), port in 1..=u16::MAX,
        words in (select(Protocol::ALL), select(Mode::ALL), select(Scheduler::ALL), select(DeadBackend::ALL),
            select(UdpFlows::ALL)),
        idle in any::<(u32, u32)>(), slow_start_ms in proptest::option::of(any::<u32>()), health in any_health(),
        backends in proptest::collection::vec(any_backend(), 0..3)) -> Service
    {
        let ((name, group), (protocol, mode, scheduler, dead_backend, udp_flows)) = (names, words);
        let (tcp_idle_ms, udp_idle_ms) = idle;
        let last_port = (port > 60_000 && port < u16::MAX).then_some(u16::MAX);
        // With a port range, backends may have no port (0).
        let backends = match last_port {
            Some(_) => backends.into_iter().map(|b| Backend { port: b.port / 2, ..b }).collect(),
            None => backends,
        };
        Service { name, group, encapsulation: (port > 99).then_some(Encapsulation::Gue), vip: vips[0], vips: if port > 99 { vips } else { Vec::new() }, port, last_port, protocol, mode, scheduler, dead_backend, udp_flows, tcp_idle_ms,
            udp_idle_ms, slow_start_ms, allow: vec!["10.0.0.0/8".parse().unwrap()], deny: Vec::new(), no_limit_from: vec!["@office".parse().unwrap()],
            client_rate: Some(50), health, backends,
            failback: port > 99, persistence_ms: slow_start_ms, persistence_prefix: Some(24), persistence_prefix6: Some(64),
            track_connections: port > 99, expected_backends: Some(1), backend_dns: Some("app.example:80".to_owned()), backend_dns_max: Some(9),
            passive_checks: port > 99, fail_open: port > 99, persistence_with: Some("web".to_owned()),
            description: Some("Anna's \"shop\"".to_owned()),
            hash_by: (port > 99).then_some(HashBy::Address), internal_name: (port > 99).then(|| "first".to_owned()),
            http: mode.is_proxied().then(|| Http {
                retries: Some(2), connect_ms: Some(500), paths_ignore_case: port > 99,
                sticky_by: Some("header:A".to_owned()), rewrite_redirects: port > 99, redirects: vec!["/a /b".to_owned()],
                client_certificate_optional: port > 99, client_certificate_header: Some("A".to_owned()),
                hosts: vec!["*.example.com".to_owned()], paths: vec!["/a'b".to_owned()], tls: port > 99, redirect_from: Some(port),
                cookie: None, request_headers: vec!["A: %'\\\"".to_owned()], response_headers: Vec::new(),
                backend_protocol: Some(BackendProtocol::H2), backend_tls: Some(BackendTls::Verified), backend_tls_name: Some("a.b".to_owned()),
                backend_tls_ca: Some("-----\na\n".to_owned()), backend_proxy_protocol: port > 99, max_connections: Some(u32::from(port)),
                proxy_protocol_from: vec!["10.0.0.0/8".parse().unwrap()], queue_ms: None, access_log: port > 99,
                client_ca: (port > 99).then(|| "-----\na\n".to_owned()), redirect_to: Some("https://a.b".to_owned()),
                forwarded_from: vec!["10.0.0.0/8".parse().unwrap()], response_ms: Some(u32::from(port)),
                client_ms: Some(u32::from(port)),
                users: vec![Login::new("anna:$6$'\"".to_owned())], auth_url: (port > 99).then(|| "http://a/b".to_owned()),
                tls_profile: (port > 99).then_some(TlsProfile::Old), client_crl: (port > 99).then(|| "-----\na\n".to_owned()),
                haproxy: vec!["a \"%[b]\" 'c' \\".to_owned()], backend_path: (port > 99).then(|| "/a'b".to_owned()),
                match_headers: vec!["A: %'\\\"".to_owned()], max_body_bytes: Some(u64::from(port)), tls_passthrough: port > 99,
                acme: port > 99, compression: port > 99, responses: vec!["/a 200 '\"".to_owned()], no_login_from: vec!["10.0.0.0/8".parse().unwrap()],
                request_limits: vec!["/a' 1 per 1s".to_owned()], client_requests: Some(u32::from(port)), forwarded_only: port > 99, drop_abandoned: port > 99,
                sorry_page: Some("<p>''' \\\"\"\"\n".to_owned()) }) }
    }
}

proptest! {
    #[test]
    fn exported_toml_parses_to_the_same_configuration(
        groups in proptest::collection::vec(any_group(), 0..3),
        services in proptest::collection::vec(any_service(), 0..3),
    ) {
        let document = Document { groups, services };
        let text = to_toml(&document);
        let back = parse("export", &text).map_err(|e| TestCaseError::fail(format!("{e}\n{text}")))?;
        prop_assert_eq!(back.document, document);
    }

    #[test]
    fn parser_never_panics(text in "[\\[\\]a-z=\" \n.0-9]{0,200}") {
        let _ = parse("any", &text);
    }
}

#[test]
fn hosts_are_normalised_to_lower_case_and_punycode() {
    for (written, asked) in [
        ("Shop.Example", "shop.example"),
        ("*.Bücher.example", "*.xn--bcher-kva.example"),
        ("例え.テスト", "xn--r8jz45g.xn--zckzah"),
        ("a b", "a b"),
        ("é\nglobal", "é\nglobal"),
    ] {
        assert_eq!(normalise_host(written), asked);
    }
}

#[test]
fn http_example_in_the_manual_is_valid() {
    const PAGE: &str = include_str!("../../../../docs/http.md");
    let example = PAGE.split("```toml\n").nth(1).unwrap().split("```").next().unwrap();
    let document = parse("services.toml", example).unwrap().document;
    assert_eq!(validate(&document, &ValidationContext::default()), Ok(vec![]));
    assert!(document.services.iter().all(|s| s.http.as_ref().is_some_and(|http| http.tls)));
}

#[test]
fn floating_ip_is_read_in_both_notations_and_its_errors_show_the_syntax() {
    let group = "[[group]]\nname = \"dns\"\nvips = [\"192.0.2.53\"]\nlocal = true\n";
    let read = |keys: &str| parse("s.toml", &format!("{group}{keys}")).map(|parsed| parsed.document);
    let document = read("track = [{ type = \"dns\", port = 53 }]").unwrap();
    assert_eq!(validate(&document, &ValidationContext::default()), Ok(vec![]));
    let tracked = &document.groups[0].track[0];
    assert_eq!(tracked.effective_name(), "dns/53");
    assert_eq!(tracked.endpoint().to_string(), "127.0.0.1:53");
    assert_eq!(read("[[group.track]]\ntype = \"dns\"\nport = 53").unwrap(), document);

    for (keys, field, fix) in [
        ("local_ports = [53]", "group[0].local_ports[0]", "udp/53"),
        ("local_ports = [\"tcp/80\", \"53\"]", "group[0].local_ports[1]", "udp/53"),
        ("track = [{ port = 80, adress = \"::1\" }]", "group[0].track[0].adress", "did you mean \"address\""),
        ("[group.track]\nport = 80", "group[0].track", "[[group.track]]"),
    ] {
        let errors = read(keys).unwrap_err().mistakes;
        assert!(
            matches!(&errors[..], [error] if error.field == field && error.suggested_fix.contains(fix)),
            "{keys}: {errors:?}"
        );
    }
}

#[test]
fn times_and_sizes_may_have_units() {
    let read = |interval: &str, size: &str| {
        let text = format!(
            "[[service]]\nname = 'a'\ngroup = 'a'\nvip = '192.0.2.1'\nport = 80\nmode = 'http'\n\
             health.interval_ms = '{interval}'\nhttp.max_body_bytes = '{size}'\n"
        );
        parse("services.toml", &text).map(|mut parsed| parsed.document.services.remove(0))
    };
    let service = read("5s", "100M").unwrap();
    assert_eq!((service.health.interval_ms, service.http.unwrap().max_body_bytes), (5000, Some(100 << 20)));
    for (interval, size, expected) in
        [("soon", "1K", "a time such as"), ("5s", "5s", "a size such as"), ("100d", "1K", "out of range")]
    {
        let error = read(interval, size).unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
}
