//! Critical conditions of a balancer reach both `komainu status` and `komainu report`.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, wait_for};
use komainu_lab::topology::StandardTopology;
use komainu_proto::diagnostics::testing::assert_raised_and_cleared;
use komainu_tests::{TestBed, TestCpuDemand};
use serde_json::Value;

const GROUP_TOML: &str = "[[group]]\nname = \"web\"\nvips = [\"192.0.2.100\"]\n";

/// Makes `node` start in a mount namespace of its own, in which each path shows another file.
pub fn replace_files_of_node(bed: &mut TestBed, node: &str, files: &[(&str, &Path)]) {
    let mounts: Vec<String> =
        files.iter().map(|(path, file)| format!("mount --bind {} {path} && ", file.display())).collect();
    let script = format!(
        "#!/bin/sh\nexec unshare --mount --propagation private sh -c '{}exec \"$0\" \"$@\"' {} \"$@\"\n",
        mounts.concat(),
        bed.cluster.binary().display()
    );
    let program = bed.cluster.lab.dir().join(format!("komainu-{node}"));
    fs::write(&program, script).unwrap();
    fs::set_permissions(&program, Permissions::from_mode(0o755)).unwrap();
    bed.cluster.set_node_binary(node, Some(program));
}

/// Starts a cluster in which `nodes` cannot use the file `path`.
fn start_without_file(nodes: &[&str], path: &str) -> TestBed {
    let mut bed = TestBed::new_stopped(TestCpuDemand::MostlyIdle, StandardTopology::default());
    for node in nodes {
        replace_files_of_node(&mut bed, node, &[(path, Path::new("/dev/null"))]);
    }
    bed.start_nodes();
    bed
}

/// Applies `faulty`, and waits for the warning `code` and its outage. Then applies `repaired`, and
/// waits for the warning to clear. Returns the warning codes after each step.
fn assert_outage_is_reported(bed: &TestBed, code: &str, faulty: &str, repaired: &str) -> [Vec<String>; 2] {
    [(faulty, true), (repaired, false)].map(|(toml, is_faulty)| {
        bed.cluster.try_apply_config("wit", toml).unwrap().require_success("apply").unwrap();
        wait_for(
            &format!("{code} in the status: {is_faulty}, and in the report"),
            CLUSTER_STATE_WAIT_TIMEOUT,
            || {
                let status = bed.cluster.status("wit").unwrap();
                let has_warning = status.has_warning(code);
                let report: Value = bed.cluster.run_cli_and_parse_json("wit", &["report"]).unwrap();
                let outages = &report["client_outages"];
                let is_reported = outages.as_array().unwrap().iter().any(|outage| outage["code"] == code);
                if has_warning == is_faulty && is_reported {
                    Ok(status.warnings.into_iter().map(|warning| warning.code).collect())
                } else {
                    Err(format!("warning: {has_warning}, {outages}"))
                }
            },
        )
        .unwrap()
    })
}

#[test]
fn suspended_service_is_a_warning_and_an_outage() {
    // A node without HAProxy accepts a line that only HAProxy finds invalid.
    let bed = start_without_file(&["wit"], "/usr/sbin/haproxy");
    let config = |timeout: &str| {
        format!(
            "{GROUP_TOML}[[service]]\nname = \"shop\"\ngroup = \"web\"\nvip = \"192.0.2.100\"\nport = 80\nmode = \"http\"\n\
             backend = [{{ name = \"be1\", address = \"192.0.2.11\", port = 8080 }}]\n\
             http = {{ haproxy = [\"http-request set-timeout tunnel {timeout}\"] }}\n"
        )
    };
    let [invalid, corrected] =
        assert_outage_is_reported(&bed, "service_suspended", &config("2x"), &config("2h"));
    assert_raised_and_cleared("service_suspended", invalid, corrected);
}

#[test]
fn failed_local_delivery_on_the_owner_is_a_warning_and_an_outage() {
    let bed = start_without_file(&["lb1", "lb2"], "/dev/net/tun");
    assert_outage_is_reported(
        &bed,
        "local_delivery_failed_on_owner",
        &format!("{GROUP_TOML}local = true\n"),
        GROUP_TOML,
    );
}
