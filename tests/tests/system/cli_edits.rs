//! A site can be built, changed and inspected from the command line without editing a file.

use std::panic::{AssertUnwindSafe, catch_unwind};

use komainu_lab::StandardTopology;
use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, wait_for};
use komainu_lab::standard::{self, BACKEND_HTTP_PORT, HTTP_PORT};
use komainu_lab::topology::addr;
use komainu_lab::traffic::http::send_requests;
use komainu_tests::{RESPONSE_TIMEOUT, TestBed, TestCpuDemand, vip};
use serde_json::{Value, json};

type TestCaseFn = fn(&TestBed);

/// Runs a command line on lb1, expects `code` as its exit status, and returns all its output.
fn run_cli(bed: &TestBed, code: i32, line: &str) -> String {
    let output = bed.cluster.run_cli_on_node("lb1", &line.split(' ').collect::<Vec<_>>()).unwrap();
    assert_eq!(output.status.code(), Some(code), "komainu {line}: {output:?}");
    output.stdout + &output.stderr
}

fn run_cli_json(bed: &TestBed, line: &str) -> Value {
    bed.cluster.run_cli_and_parse_json("lb1", &line.split(' ').collect::<Vec<_>>()).unwrap()
}

#[track_caller]
fn assert_contains(text: &str, parts: &[&str]) {
    for part in parts {
        assert!(text.contains(part), "expected {part:?} in:\n{text}");
    }
}

fn config_revision(bed: &TestBed) -> u64 {
    run_cli_json(bed, "export")["revision"].as_u64().unwrap()
}

fn wait_until_served(bed: &TestBed, port: u16) {
    wait_for(&format!("responses on port {port}"), CLUSTER_STATE_WAIT_TIMEOUT, || {
        let counts = send_requests(bed.client(), (vip(0), port).into(), 5, RESPONSE_TIMEOUT);
        if counts.failed == 0 { Ok(()) } else { Err(format!("{counts:?}")) }
    })
    .unwrap();
}

#[test]
fn cli_commands_alone_configure_a_working_service_on_an_empty_cluster() {
    let mut bed = TestBed::new_stopped(TestCpuDemand::Shared, StandardTopology::default());
    bed.cluster.start_all().unwrap();
    bed.cluster.wait_until_cluster_formed(CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
    let (vip, snat) = (vip(0), addr::service_segment_addresses(addr::FIRST_SNAT_HOST_NUMBER)[0]);
    let add_group = format!("group add web --vip {vip} --snat {snat}");

    assert_contains(&run_cli(&bed, 0, &format!("{add_group} --dry-run")), &["+ group \"web\"", "dry run"]);
    assert_eq!(config_revision(&bed), 0);
    run_cli(&bed, 0, &add_group);
    assert_contains(&run_cli(&bed, 1, &add_group), &["already exists"]);
    assert_contains(&run_cli(&bed, 1, &format!("group add other --vip {vip}")), &["group \"other\".vips"]);

    let backend =
        standard::standard_service(&bed.cluster.lab, "web", vip, HTTP_PORT, "tcp", "nat", BACKEND_HTTP_PORT)
            .backends[0]
            .1;
    let add_service = format!("service add web --group web --vip {vip} --port {HTTP_PORT} --mode nat");
    run_cli(&bed, 0, &format!("{add_service} --backend be1={backend}"));
    wait_until_served(&bed, HTTP_PORT);
    run_cli(&bed, 0, "service set web port=8081");
    wait_until_served(&bed, 8081);

    let history = run_cli(&bed, 0, "history");
    assert_contains(&history, &["added group web", "added service web", "changed service web (port)"]);
}

#[test]
fn cli_edits_and_shows_individual_service_settings() {
    let bed = TestBed::start_web_cluster(TestCpuDemand::Shared);
    let checks: [(&str, TestCaseFn); 8] = [
        ("set and unset", set_and_unset_change_only_the_named_keys),
        ("invalid edits", invalid_edits_name_the_key_and_change_nothing),
        ("concurrent edits", concurrent_edits_are_never_lost),
        ("list and show", service_output_includes_http_and_health_settings),
        ("export", export_without_defaults_applies_without_changes),
        ("misspelt names", misspelt_names_get_a_suggestion),
        ("drained backend", drained_backend_is_labelled_and_survives_edits),
        ("data path", status_explains_the_data_path_only_on_request),
    ];
    let failed = checks.iter().filter(|(_, check)| catch_unwind(AssertUnwindSafe(|| check(&bed))).is_err());
    let failed: Vec<&str> = failed.map(|(name, _)| *name).collect();
    assert!(failed.is_empty(), "failed checks: {failed:?}");
}

fn set_and_unset_change_only_the_named_keys(bed: &TestBed) {
    let before = run_cli_json(bed, "export");
    let set = "service set web health.expect_status=200-204 deny=203.0.113.0/24,198.51.100.7";
    assert_contains(&run_cli(bed, 0, &format!("{set} --dry-run")), &["health.expect_status", "dry run"]);
    assert_eq!(run_cli_json(bed, "export"), before);

    run_cli(bed, 0, set);
    let changed = config_revision(bed);
    let shown = run_cli(bed, 0, &format!("history {changed}"));
    assert_contains(&shown, &["~ service \"web\".health.expect_status: [200, 399] -> [200, 204]"]);
    let changes = run_cli_json(bed, &format!("history {changed}"))["changes"].clone();
    let keys: Vec<&Value> = changes.as_array().unwrap().iter().map(|change| &change["key"]).collect();
    assert_eq!(keys, ["deny", "health.expect_status"]);
    assert_eq!(
        run_cli_json(bed, "history")[0]["summary"],
        "changed service web (deny, health.expect_status)"
    );

    run_cli(bed, 0, "service unset web deny health.expect_status");
    assert_eq!(run_cli_json(bed, "export")["document"], before["document"]);
}

fn invalid_edits_name_the_key_and_change_nothing(bed: &TestBed) {
    let before = config_revision(bed);
    for (line, expected) in [
        ("service set web helth.path=/x", "did you mean \"health.path\"?"),
        ("service set web port=81 health.rise=often", "health.rise = \"often\""),
        ("service set web health.interval_ms=1", "service \"web\".health.interval_ms"),
        ("service set web http.tls=true", "service \"web\".http"),
        ("service unset web mode", "mode: "),
        ("service set web port=81 --if-revision 999", "--if-revision 999"),
        ("history 999", "revision \"999\""),
    ] {
        assert_contains(&run_cli(bed, 1, line), &[expected]);
    }
    assert_eq!(config_revision(bed), before);
}

/// Each `service set` sends the whole configuration. Without a revision check, one edit would undo
/// a concurrent edit.
fn concurrent_edits_are_never_lost(bed: &TestBed) {
    let cluster = &bed.cluster;
    let edits = [("lb1", "web"), ("lb2", "web6"), ("lb1", "talk"), ("lb2", "talk6")];
    for rate in [100_001, 100_002, 100_003] {
        let value = format!("client_rate={rate}");
        let outputs = std::thread::scope(|scope| {
            let value = value.as_str();
            let start = |(node, service): (&'static str, &'static str)| {
                scope.spawn(move || {
                    cluster.run_cli_on_node(node, &["service", "set", service, value]).unwrap()
                })
            };
            edits.map(start).map(|thread| thread.join().unwrap())
        });
        assert!(outputs.iter().any(|output| output.status.success()), "{outputs:?}");
        for output in outputs.iter().filter(|output| !output.status.success()) {
            // Accept either conflict message. A follower that has not applied the concurrent edit
            // yet returns the Raft leader's error, which is worded differently.
            let is_conflict =
                ["changed concurrently", "if_revision"].iter().any(|m| output.stderr.contains(m));
            assert!(is_conflict, "{output:?}");
        }
        for node in ["lb1", "lb2"] {
            wait_for("exactly the successful edits to be active", CLUSTER_STATE_WAIT_TIMEOUT, || {
                let export: Value = cluster.run_cli_and_parse_json(node, &["export"]).unwrap();
                let services = export["document"]["services"].as_array().unwrap();
                let active = edits.map(|(_, name)| {
                    services.iter().any(|service| service["name"] == name && service["client_rate"] == rate)
                });
                let succeeded = outputs.each_ref().map(|output| output.status.success());
                if active == succeeded { Ok(()) } else { Err(format!("{active:?}, {outputs:?}")) }
            })
            .unwrap();
        }
    }
}

fn service_output_includes_http_and_health_settings(bed: &TestBed) {
    run_cli(bed, 0, &format!("service add shop --group web --vip {} --port 8443 --mode http", vip(0)));
    let hosts = "http.hosts=shop.example.com,www.example.com";
    run_cli(
        bed,
        0,
        &format!("service set shop {hosts} http.paths=/cart health.type=http health.path=/ready"),
    );
    let listed = run_cli(bed, 0, "service list");
    let row = listed.lines().find(|row| row.starts_with("shop ")).unwrap();
    assert_contains(row, &["http /ready", " off ", "shop.example.com, www.example.com", "/cart"]);

    run_cli(bed, 0, "service set shop http.paths= http.tls_passthrough=true deny=203.0.113.0/24");
    let shown = run_cli(bed, 0, "service show shop");
    assert_contains(&shown, &["shop.example.com, www.example.com", "passthrough", "GET /ready", "fall 3"]);
    assert_contains(&shown, &["access control", "denies 203.0.113.0/24"]);
    let shop = run_cli_json(bed, "service show shop");
    assert_eq!(shop["hosts"], json!(["shop.example.com", "www.example.com"]));
    assert_eq!((&shop["port"], &shop["tls_passthrough"]), (&json!(8443), &json!(true)));
    assert_eq!(shop["health_check"]["path"], "/ready");
}

fn export_without_defaults_applies_without_changes(bed: &TestBed) {
    let (full, compact) = (run_cli(bed, 0, "export"), run_cli(bed, 0, "export --no-defaults"));
    assert!(full.contains("udp_idle_ms") && !compact.contains("udp_idle_ms"), "{compact}");
    assert!(compact.lines().count() * 2 < full.lines().count(), "{compact}");
    let applied = bed.cluster.try_apply_config("lb1", &compact).unwrap().require_success("apply").unwrap();
    assert_contains(&applied.stdout, &["nothing to change"]);
}

fn misspelt_names_get_a_suggestion(bed: &TestBed) {
    // Add enough services that `postgres` is not among the first ten, because the cluster's own
    // error message lists only ten names.
    for port in 9001..9006 {
        run_cli(
            bed,
            0,
            &format!("service add s{port} --group web --vip {} --port {port} --mode nat", vip(0)),
        );
    }
    run_cli(bed, 0, &format!("service add postgres --group web --vip {} --port 5432 --mode nat", vip(0)));
    for (line, suggestion) in [
        ("service show postgers", "postgres"),
        ("service set postgers port=1", "postgres"),
        ("service remove postgers", "postgres"),
        ("status --service postgers", "postgres"),
        ("backend list postgers", "postgres"),
        ("backend drain postgers/be1", "postgres"),
        ("flows --service postgers", "postgres"),
        ("report --service postgers", "postgres"),
        ("backend weight talk/be11 2", "talk/be1"),
        ("switchover wbe", "web"),
        ("node drain lb22", "lb2"),
    ] {
        let error = run_cli(bed, 1, line);
        assert_contains(&error, &[&format!("did you mean \"{suggestion}\"?")]);
        assert!(!error.contains("s9005"), "the list of names is not bounded: {error}");
    }
}

fn drained_backend_is_labelled_and_survives_edits(bed: &TestBed) {
    run_cli(bed, 0, "backend drain talk/be1 --wait");
    wait_for("the backend to be shown as drained", CLUSTER_STATE_WAIT_TIMEOUT, || {
        let listed = run_cli(bed, 0, "backend list talk");
        if listed.contains(" drained ") { Ok(()) } else { Err(listed) }
    })
    .unwrap();
    run_cli(bed, 0, "service set talk backend.be1.weight=7");
    let backend = &run_cli_json(bed, "backend list talk")[0];
    assert_eq!((&backend["admin"], &backend["weight"]), (&json!("draining"), &json!(7)));
}

fn status_explains_the_data_path_only_on_request(bed: &TestBed) {
    let reason = bed.cluster.status("lb1").unwrap().node.lane_reason;
    assert!(!reason.is_empty() && !run_cli(bed, 0, "status").contains(&reason), "{reason}");
    assert_contains(&run_cli(bed, 0, "status --all"), &[&reason]);
    assert_contains(&run_cli(bed, 0, "node show"), &[&reason]);
}
