//! A site can be built, changed and inspected from the command line without editing a file.

use komainu_lab::StandardTopology;
use komainu_lab::standard::{self, BACKEND_HTTP_PORT, HTTP_PORT};
use komainu_lab::topology::addr;
use komainu_tests::{TestBed, TestCpuDemand, vip};
use serde_json::Value;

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

#[test]
fn cli_commands_alone_configure_a_working_service_on_an_empty_cluster() {
    let mut bed = TestBed::new_stopped(TestCpuDemand::Shared, StandardTopology::default());
    bed.start_nodes();
    let (vip, snat) = (vip(0), addr::service_segment_addresses(addr::FIRST_SNAT_HOST_NUMBER)[0]);
    let add_group = format!("group add web --vip {vip} --snat {snat}");

    assert_contains(&run_cli(&bed, 0, &format!("{add_group} --dry-run")), &["+ group \"web\"", "dry run"]);
    assert_eq!(config_revision(&bed), 0);
    run_cli(&bed, 0, &add_group);
    assert_contains(&run_cli(&bed, 1, &add_group), &["already exists"]);
    assert_contains(&run_cli(&bed, 1, &format!("group add other --vip {vip}")), &["group \"other\".vips"]);

    let web =
        standard::standard_service(&bed.cluster.lab, "web", vip, HTTP_PORT, "tcp", "nat", BACKEND_HTTP_PORT);
    let (backend, other) = (web.backends[0].1, web.backends[1].1);
    let add_service = format!("service add web --group web --vip {vip} --port {HTTP_PORT} --mode nat");
    run_cli(&bed, 0, &format!("{add_service} --backend be1={backend}"));
    bed.vip_probe(HTTP_PORT).wait_until_served();
    run_cli(&bed, 0, "service set web port=8081");
    bed.vip_probe(8081).wait_until_served();

    let history = run_cli(&bed, 0, "history");
    assert_contains(&history, &["added group web", "added service web", "changed service web (port)"]);

    let trial =
        |code, address: String| run_cli(&bed, code, &format!("backend add web/new {address} --dry-run"));
    assert_contains(&trial(0, other.to_string()), &["dry run", "web/new passes the health check"]);
    assert_contains(&trial(1, format!("{}:1", other.ip())), &["web/new fails the health check", "refused"]);

    // The short form finds the group, names the backends, and reports their first checks.
    let short = format!(
        "service add site --host a.example --vip {vip} --backend {backend} --backend {}:1",
        other.ip()
    );
    assert_contains(
        &run_cli(&bed, 0, &short),
        &[&format!("be1 at {backend} passes"), ":1 fails its health check"],
    );

    assert!(!run_cli(&bed, 0, "export").contains("failover_delay_ms"));
    let floating_ip = addr::service_segment_addresses(addr::FIRST_VIP_HOST_NUMBER + 1)[0];
    assert_contains(
        &run_cli(&bed, 0, &format!("group add dns --vip {floating_ip} --local")),
        &["waits 3000 ms"],
    );
    assert_contains(&run_cli(&bed, 0, "export"), &["failover_delay_ms = 3000"]);
}
