use komainu_config::document;
use komainu_proto::domain::{AdminState, CheckType, Document, Role};
use komainu_state::compare_documents;
use komainu_view::change_summary::summarize;

use super::*;

const SAMPLE_CLUSTER_CONFIG_TOML: &str = r#"[[group]]
name = "web"
vips = ["192.0.2.100", "2001:db8::100"]
snat = ["192.0.2.101"]

[[service]]
name = "shop"
group = "web"
vip = "192.0.2.100"
port = 443
mode = "http"
backend = [
    { name = "be1", address = "192.0.2.11", port = 8080 },
    { name = "be.2", address = "192.0.2.12", port = 8080, weight = 3 },
]

[service.health]
type = "http"
path = "/healthz"

[service.http]
hosts = ["shop.example.com"]
tls = true
users = ["admin:$6$salt$first"]

[[service]]
name = "dns"
group = "web"
vip = "192.0.2.100"
port = 53
protocol = "udp"
mode = "nat"
"#;

fn parse(text: &str) -> Document {
    document::parse("test.toml", text).unwrap_or_else(|error| panic!("{error}\n{text}")).document
}

/// Edits a service. An argument without `=` unsets the key.
fn edit_service_with_args(
    document: &Document,
    service: &str,
    arguments: &[&str],
) -> Result<Document, EditError> {
    let to_edit = |argument: &&str| match argument.split_once('=') {
        Some((key, value)) => KeyEdit::Set { key: key.to_owned(), value: value.to_owned() },
        None => KeyEdit::Unset { key: (*argument).to_owned() },
    };
    edit_service(document, service, &arguments.iter().map(to_edit).collect::<Vec<_>>())
}

fn document_diff_lines(old: &Document, new: &Document) -> Vec<String> {
    compare_documents(old, new).iter().map(format_difference).collect()
}

#[test]
fn compact_export_reproduces_a_file_without_defaults() {
    assert_eq!(to_compact_toml(&parse(SAMPLE_CLUSTER_CONFIG_TOML)), SAMPLE_CLUSTER_CONFIG_TOML);
}

#[test]
fn compact_export_parses_back_to_the_same_configuration() {
    let site = parse(SAMPLE_CLUSTER_CONFIG_TOML);
    let long_list = format!("allow={}", (0..40).map(|n| format!("10.0.{n}.0/24,")).collect::<String>());
    let variants: [(&str, &[&str]); 7] = [
        ("shop", &["scheduler=maglev", "udp_idle_ms=5000", "http.sorry_page=<p>\"a\"\n# 'b' \\</p>\n"]),
        ("shop", &["http.hosts", "http.tls", "http.users", "health"]),
        ("shop", &["vips=192.0.2.100,2001:db8::100", "backend.be1.addresses=192.0.2.11,2001:db8::11"]),
        ("shop", &["backend.be1.dns_name=be1.example.com", "health.expect_status=204"]),
        ("dns", &["health.type=tcp", "scheduler=round_robin"]),
        ("dns", &["health.rise=5", "port=all"]),
        ("dns", &[&long_list]),
    ];
    for (service, arguments) in variants {
        let document = edit_service_with_args(&site, service, arguments).unwrap();
        assert_ne!(document, site);
        assert_eq!(parse(&to_compact_toml(&document)), document, "{arguments:?}");
    }
    assert_eq!(parse(&to_compact_toml(&Document::default())), Document::default());
}

#[test]
fn administrative_states_are_exported_only_on_request_and_are_not_changes() {
    let site = parse(SAMPLE_CLUSTER_CONFIG_TOML);
    let mut drained = site.clone();
    drained.services[0].backends[0].admin = Some(AdminState::Draining);
    assert!(to_compact_toml(&drained).starts_with("# shop/be1 "));
    assert_eq!(parse(&to_compact_toml(&drained)), site);
    assert_eq!(parse(&to_compact_toml_with_admin_states(&drained)), drained);
    let mut revision = drained.clone();
    revision.clear_admin_states();
    assert!(compare_documents(&site, &revision).is_empty());
    assert_eq!(edit_service_with_args(&drained, "shop", &[]).unwrap(), site);
    let renamed = edit_service_with_args(&drained, "shop", &["name=store"]).unwrap();
    assert_eq!(renamed.services[0].backends[0].admin, Some(AdminState::Draining));
}

#[test]
fn edits_change_only_the_named_keys() {
    let site = parse(SAMPLE_CLUSTER_CONFIG_TOML);
    for (argument, expected) in [
        ("health.path=/a=b", r#".health.path: "/healthz" -> "/a=b""#),
        ("health.path", r#".health.path: "/healthz" -> "/""#),
        ("health.expect_status=200-204", ".health.expect_status: [200, 399] -> [200, 204]"),
        ("port=8443", ".port: 443 -> 8443"),
        ("http.cookie=123", r#".http.cookie: not set -> "123""#),
        ("http.tls=false", ".http.tls: true -> not set"),
        ("http.paths=/a,/b", r#".http.paths: not set -> ["/a", "/b"]"#),
        ("http.request_headers=Vary: a, b", r#".http.request_headers: not set -> ["Vary: a, b"]"#),
        (r#"http.match_headers=["A: 1", "B: 2"]"#, r#".http.match_headers: not set -> ["A: 1", "B: 2"]"#),
        ("http.users=admin:$6$salt$second", r#".http.users: ["admin"] -> ["admin"] (changed)"#),
        ("backend.be.2.weight", r#".backend "be.2".weight: 3 -> 1"#),
    ] {
        let edited = edit_service_with_args(&site, "shop", &[argument]).unwrap();
        assert_eq!(document_diff_lines(&site, &edited), [format!("~ service \"shop\"{expected}")]);
    }
    for arguments in [["health.rise=5"], ["health.type"], ["health"]] {
        assert_eq!(
            edit_service_with_args(&site, "dns", &arguments).unwrap().services[1].health.kind,
            CheckType::Udp
        );
    }
    assert_eq!(edit_service_with_args(&site, "dns", &["http.tls", "vips"]).unwrap(), site);
}

#[test]
fn every_listed_key_is_known_to_the_parser() {
    let site = parse(SAMPLE_CLUSTER_CONFIG_TOML);
    for key in service_key_names() {
        let mode: &[&str] = if key.starts_with("tcp.") { &["mode=tcp", "http"] } else { &[] };
        let accepts = |value: &&str| {
            edit_service_with_args(&site, "shop", &[mode, &[format!("{key}={value}").as_str()]].concat())
                .is_ok()
        };
        let values = ["1", "true", "192.0.2.1", "udp", "http", "maglev", "gue", "keep", "hash", "h2"];
        assert!(values.iter().chain(&["verified", "modern", "primary", "address"]).any(accepts), "{key}");
    }
}

#[test]
fn errors_name_the_key_and_suggest_a_similar_one() {
    let site = parse(SAMPLE_CLUSTER_CONFIG_TOML);
    for (service, arguments, expected) in [
        ("shop", &["helth.path=/"][..], r#"unknown key "helth.path"; did you mean "health.path"?"#),
        ("shop", &["hosts=a"], r#"did you mean "http.hosts"?"#),
        ("shop", &["intervl_ms"], r#"did you mean "health.interval_ms"?"#),
        ("shop", &["zzz=1"], "lists the keys"),
        ("shop", &["health.rise=often"], r#"health.rise = "often": "#),
        ("shop", &["http.hosts=[a"], "http.hosts: invalid list"),
        ("shop", &["backend.be1.port=70000"], "backend.be1.port = 70000: "),
        ("shop", &["backend.be11.port=1"], r#"did you mean "be1"?"#),
        ("shop", &["port=1", "port=2"], "port: the key is given twice"),
        ("shop", &["mode"], "mode: "),
        ("shpo", &["port=1"], r#"did you mean "shop"?"#),
    ] {
        let message = edit_service_with_args(&site, service, arguments).unwrap_err().to_string();
        assert!(message.contains(expected) && !message.contains("service["), "{arguments:?}: {message}");
        assert!(!message.contains("without quotes"), "{arguments:?}: {message}");
    }
}

#[test]
fn change_summary_names_services_and_keys_and_has_a_bounded_length() {
    let site = parse(SAMPLE_CLUSTER_CONFIG_TOML);
    let mut new =
        edit_service_with_args(&site, "shop", &["health.path=/fail", "http.hosts=a.example.com"]).unwrap();
    new.services[0].backends.pop();
    new.services.pop();
    let found = compare_documents(&site, &new);
    assert_eq!(
        summarize(&found),
        "changed service shop (health.path, http.hosts); removed backend shop/be.2; removed service dns"
    );

    let mut many = site.clone();
    many.services.extend((0..100).map(|n| {
        let mut service = site.services[1].clone();
        service.name = format!("s{n}");
        service
    }));
    let summary = summarize(&compare_documents(&site, &many));
    assert_eq!(summary, "added service s0; added service s1; added service s2; and 97 more");

    let mut reordered = site.clone();
    reordered.services.reverse();
    assert_eq!(summarize(&compare_documents(&site, &reordered)), "changed order (services)");
}

#[test]
fn health_check_and_tls_settings_are_described_on_one_line() {
    let site = edit_service_with_args(
        &parse(SAMPLE_CLUSTER_CONFIG_TOML),
        "shop",
        &["health.interval_ms=1500", "http.redirect_from=80"],
    )
    .unwrap();
    let shop = &site.services[0];
    assert_eq!(
        describe_check(&shop.health),
        "http GET /healthz, expects status 200-399, every 1500 ms, timeout 2 s, rise 2, fall 3"
    );
    assert_eq!(describe_tls(shop.http.as_ref().unwrap()), "terminated, redirect from port 80");
}

#[test]
fn diff_names_the_changed_keys_of_a_tcp_mode_service() {
    let old = edit_service_with_args(
        &parse(SAMPLE_CLUSTER_CONFIG_TOML),
        "shop",
        &["mode=tcp", "http", "tcp.retries=1"],
    )
    .unwrap();
    let new = edit_service_with_args(&old, "shop", &["tcp.retries=2"]).unwrap();
    assert_eq!(document_diff_lines(&old, &new), [r#"~ service "shop".tcp.retries: 1 -> 2"#]);
}

#[test]
fn diff_has_the_values_of_lists_and_of_keys_that_a_file_omits_or_moves() {
    let site = parse(SAMPLE_CLUSTER_CONFIG_TOML);
    let edit = |old, arguments: &[&str]| edit_service_with_args(old, "shop", arguments).unwrap();
    let tcp = edit(&site, &["mode=tcp", "http", "tcp.retries=1"]);
    let lines = document_diff_lines(&site, &tcp);
    assert!(lines.contains(&r#"~ service "shop".tcp.tls: true -> not set"#.to_owned()), "{lines:?}");

    let mut new = site.clone();
    let shop = &mut new.services[0];
    shop.vip = "2001:db8::100".parse().unwrap();
    shop.vips = vec![shop.vip];
    shop.backends.reverse();
    assert_eq!(
        document_diff_lines(&site, &new),
        [
            r#"~ service "shop".vip: "192.0.2.100" -> "2001:db8::100""#,
            r#"~ service "shop".vips: not set -> ["2001:db8::100"]"#,
            r#"~ service "shop".backends: ["be1", "be.2"] -> ["be.2", "be1"]"#,
        ]
    );
}

#[test]
fn changes_hide_the_password_of_a_health_check() {
    let site = parse(SAMPLE_CLUSTER_CONFIG_TOML);
    let first = edit_service_with_args(&site, "shop", &["health.password=first"]).unwrap();
    let second = edit_service_with_args(&site, "shop", &["health.password=second"]).unwrap();
    assert_eq!(
        document_diff_lines(&site, &first),
        [r#"~ service "shop".health.password: not set -> (hidden)"#]
    );
    assert_eq!(
        document_diff_lines(&first, &second),
        [r#"~ service "shop".health.password: (hidden) -> (hidden) (changed)"#]
    );
}

#[test]
fn only_a_witness_is_rejected_as_the_preferred_node() {
    let members = [("lb1", Role::Balancer), ("lb2", Role::Balancer), ("wit", Role::Witness)];
    assert_eq!(check_preferred_node("lb2", &members), Ok(()));
    // An unknown name is accepted, because that node may join later. The cluster only warns about
    // it.
    assert_eq!(check_preferred_node("lb3", &members), Ok(()));
    assert_eq!(
        check_preferred_node("wit", &members).unwrap_err(),
        r#""wit" is a witness, which cannot own a group; choose a balancer: lb1, lb2"#
    );
}

#[test]
fn tracked_checks_are_exported_on_one_line_and_compared_without_their_passwords() {
    let text = r#"[[group]]
name = "cache"
vips = ["192.0.2.100"]
local = true
track = [{ type = "redis", port = 6379, password = "first" }]
"#;
    let read = |text: &str| document::parse("services.toml", text).unwrap().document;
    assert_eq!(to_compact_toml(&read(text)), text);
    let old = read(text);
    let new = read(&text.replace("first", "second"));
    let changes = compare_documents(&old, &new);
    assert_eq!(summarize(&changes), "changed group cache (track.redis/6379.password)");
    assert!(!format_difference(&changes[0]).contains("first"), "{changes:?}");
}
