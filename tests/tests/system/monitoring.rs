//! Status, alerts and reports during outages, and checks before risky changes.

mod outages;
mod routed_probe;
mod sites;

use std::time::Duration;

use komainu_lab::cluster::wait_for;
use komainu_tests::TestBed;

/// The time limit for a fault to show in the status, on an overloaded machine.
const FAULT_DETECTION_TIMEOUT: Duration = Duration::from_secs(60);

/// Waits until `status --check` exits with `expected` and prints `text` on every running node.
/// `meanwhile` runs before each attempt.
fn wait_for_status_check(bed: &TestBed, expected: i32, text: &str, meanwhile: impl Fn()) {
    for node in bed.cluster.running_nodes() {
        wait_for(&format!("exit status {expected} and {text:?} on {node}"), FAULT_DETECTION_TIMEOUT, || {
            meanwhile();
            let output = bed.cluster.run_cli_on_node(&node, &["status", "--check"]).unwrap();
            let is_expected = output.status.code() == Some(expected) && output.stdout.contains(text);
            if is_expected { Ok(()) } else { Err(format!("{output:?}")) }
        })
        .unwrap();
    }
}

fn wait_until_healthy(bed: &TestBed) {
    wait_for_status_check(bed, 0, "KOMAINU OK - ", || ());
}
