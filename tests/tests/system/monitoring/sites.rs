//! The health of HTTP services, and the checks before a change to one.

use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use komainu_lab::Lab;
use komainu_lab::cluster::document::{Service, http_check_toml};
use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, ClusterConfigBuilder, wait_for};
use komainu_lab::standard::{self, CHECK_INTERVAL_MS};
use komainu_lab::topology::SERVICE_SEGMENT;
use komainu_tests::kit::{Behaviour, Reply};
use komainu_tests::pki::CertificateAuthority;
use komainu_tests::{TestBed, http_service, vip};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};

use super::{wait_for_status_check, wait_until_healthy};

const SITE_HOST_NAME: &str = "shop.example";
const BACKEND_PORT: u16 = 9320;
const BACKEND_NAMES: [&str; 2] = ["be1", "be2"];

fn build_cluster_config(lab: &Lab) -> ClusterConfigBuilder {
    let backends = BACKEND_NAMES
        .map(|name| (name.to_owned(), (lab.host(name).ipv4_address(SERVICE_SEGMENT), BACKEND_PORT).into()));
    let shop = Service {
        health_toml: http_check_toml(BACKEND_PORT, CHECK_INTERVAL_MS),
        backends: backends.to_vec(),
        ..http_service::https_service(lab, "shop", 0, &format!("hosts = [\"{SITE_HOST_NAME}\"]"))
    };
    ClusterConfigBuilder::default()
        .with_group(standard::web_group(lab))
        .with_service(komainu_tests::with_tolerant_health_checks(shop))
}

#[test]
fn overall_health_reflects_http_errors_and_risky_changes_are_checked_first() {
    // The number of backends that fail every request except the health check.
    let broken = Arc::new(AtomicUsize::new(0));
    let start_backends = |bed: &mut TestBed| {
        for (position, name) in BACKEND_NAMES.into_iter().enumerate() {
            let broken = broken.clone();
            let backend = Behaviour::http(move |request| {
                let path = request.path();
                let is_broken = position < broken.load(Ordering::SeqCst) && !path.starts_with("/healthz");
                if is_broken || path.starts_with("/broken") { Reply::status(503) } else { Reply::ok("ok") }
            });
            bed.serve(name, BACKEND_PORT, backend);
        }
    };
    let (bed, authority) =
        http_service::start_cluster(&[SITE_HOST_NAME], start_backends, build_cluster_config);
    wait_until_healthy(&bed);
    server_errors_are_reported(&bed, &broken);
    // This step kills HAProxy, so run it before the steps whose configuration changes reload
    // HAProxy.
    warning_of_one_node_is_visible_from_every_node(&bed);
    certificate_in_use_is_replaced_only_after_a_prompt(&bed, &authority);
    changed_health_check_is_tested_before_apply(&bed);
    removing_a_group_ends_its_reported_outages(&bed);
}

fn server_errors_are_reported(bed: &TestBed, broken: &AtomicUsize) {
    let request = || _ = http_service::curl(bed, vip(0), &format!("https://{SITE_HOST_NAME}/"), &[]);
    let find_outage = || {
        let report: Value = bed.cluster.run_cli_and_parse_json("wit", &["report"]).unwrap();
        let outages = report["client_outages"].as_array().unwrap();
        let is_listed =
            outages.iter().any(|o| o["code"] == "service_returns_errors" && o["subject"] == "shop");
        if is_listed { Ok(()) } else { Err(report.to_string()) }
    };
    broken.store(2, Ordering::SeqCst);
    wait_for_status_check(bed, 2, "critical service_returns_errors", request);
    // Wait for the outage to be listed. Nodes check for outages once per second, and record one
    // only after seeing it twice.
    wait_for("the report to list the ongoing outage", CLUSTER_STATE_WAIT_TIMEOUT, find_outage).unwrap();
    broken.store(1, Ordering::SeqCst);
    wait_for_status_check(bed, 1, "Backend shop/be1 passes its health check", request);
    broken.store(0, Ordering::SeqCst);
    wait_for_status_check(bed, 0, "backends_up=2;;;0;2", request);
    find_outage().expect("the report must still list the outage after its end");
}

fn certificate_in_use_is_replaced_only_after_a_prompt(bed: &TestBed, authority: &CertificateAuthority) {
    let write = |host: &str| {
        let file = bed.cluster.lab.dir().join(format!("{host}.pem"));
        std::fs::write(&file, http_service::issue_pem_bundle(authority, host, host)).unwrap();
        file.display().to_string()
    };
    let (own, foreign) = (write(SITE_HOST_NAME), write("other.example"));
    let stored_host = || {
        bed.cluster.run_cli_and_parse_json::<Value>("lb1", &["certificate", "list"]).unwrap()[0]["hosts"][0]
            .clone()
    };
    let at_terminal = |response: &str, options: &str| {
        let program = bed.cluster.binary().display();
        let socket = bed.cluster.node_file_path("lb1").with_file_name("run").join("admin.sock");
        let command =
            format!("{program} certificate add site0 {foreign} {options} --node unix:{}", socket.display());
        let script = format!("echo {response} | script -qec '{command}' /dev/null");
        String::from_utf8(Command::new("sh").args(["-c", &script]).output().unwrap().stdout).unwrap()
    };

    let preview: Value = bed
        .cluster
        .run_cli_and_parse_json("wit", &["certificate", "add", "site0", &foreign, "--dry-run"])
        .unwrap();
    assert_eq!(
        preview["warning_codes"],
        json!(["certificate_in_use", "certificate_hosts_lost"]),
        "{preview}"
    );
    let declined = at_terminal("n", "");
    assert!(
        declined.contains("Continue?") && declined.contains(&format!("would cover {SITE_HOST_NAME}")),
        "{declined}"
    );
    assert_eq!(stored_host(), SITE_HOST_NAME);
    for (response, options) in [("y", ""), ("n", "--yes")] {
        let output = at_terminal(response, options);
        assert_eq!(stored_host(), "other.example", "{output}");
        // A script has no terminal and gets no prompt.
        bed.cluster.cli_expect_success("lb1", &["certificate", "add", "site0", &own]).unwrap();
        assert_eq!(stored_host(), SITE_HOST_NAME);
    }
}

fn warning_of_one_node_is_visible_from_every_node(bed: &TestBed) {
    let standby = bed.other_balancer(&bed.wait_for_owner());
    for proxy in http_service::proxy_pids(bed, &standby) {
        let _ = kill(Pid::from_raw(proxy), Signal::SIGKILL);
    }
    wait_for_status_check(bed, 1, "warning proxy_restarted", || ());
    let status =
        bed.cluster.wait_for_status("wit", "the standby's warning", CLUSTER_STATE_WAIT_TIMEOUT, |s| {
            s.has_warning("proxy_restarted")
        });
    let text = status.unwrap().warning("proxy_restarted").unwrap().text.clone();
    assert!(text.starts_with(&format!("{standby}: ")), "{text}");
}

fn changed_health_check_is_tested_before_apply(bed: &TestBed) {
    let apply = |path: &str, options: &[&str]| {
        let file = bed.cluster.lab.dir().join("changed.toml");
        let toml = build_cluster_config(&bed.cluster.lab).to_toml().replace("/healthz", path);
        // Lengthen the health check's timeout, so that a slow backend on an overloaded machine does
        // not fail when `apply` tests the new check.
        let toml = toml
            .replace(&format!("_ms = {CHECK_INTERVAL_MS}"), "_ms = 2000")
            .replace("fall = 20", "fall = 1");
        std::fs::write(&file, toml).unwrap();
        let args = [&["apply", "-f", file.to_str().unwrap()], options].concat();
        bed.cluster.run_cli_and_parse_json::<Value>("wit", &args).unwrap()
    };
    let harmless = apply("/healthz?full", &["--dry-run"]);
    assert!(harmless["warning_codes"] == json!([]) && harmless["costs_clients"] == false, "{harmless}");
    let dry_run = apply("/broken", &["--dry-run"]);
    assert!(
        dry_run["warning_codes"] == json!(["health_check_fails"]) && dry_run["costs_clients"] == true,
        "{dry_run}"
    );
    let applied = apply("/broken", &[]);
    assert!(
        applied["applied"] == true && applied["warnings"][0]["reason"].as_str().unwrap().contains("503"),
        "{applied}"
    );
    wait_for_status_check(bed, 2, "KOMAINU CRITICAL - All backends of service shop are down", || ());
}

fn removing_a_group_ends_its_reported_outages(bed: &TestBed) {
    bed.cluster.try_apply_config("lb1", "group = []").unwrap().require_success("apply").unwrap();
    wait_for("all periods in the report to end", CLUSTER_STATE_WAIT_TIMEOUT, || {
        let report = bed.cluster.cli_expect_success("lb1", &["report", "--all"]).unwrap().stdout;
        if report.contains("ongoing") { Err(report) } else { Ok(()) }
    })
    .unwrap();
}
