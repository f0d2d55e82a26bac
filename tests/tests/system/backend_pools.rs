//! Tests the `active_backup` scheduler, `expected_backends`, and backend pools from DNS.

mod active_backup;
mod dns;
mod name_server;
mod srv;

use std::io;

use komainu_lab::cluster::CLUSTER_STATE_WAIT_TIMEOUT;
use komainu_tests::TestBed;
use komainu_tests::kit::Session;
use komainu_tests::vip_probe::VipProbe;
use serde_json::Value;

/// Returns a service from the output of `status --json`.
fn service_status(bed: &TestBed, node: &str, service: &str) -> Value {
    let status: Value = bed.cluster.run_cli_and_parse_json(node, &["status"]).unwrap();
    status["services"].as_array().unwrap().iter().find(|s| s["name"] == service).unwrap().clone()
}

/// Waits until a batch of new connections to `port` reaches exactly the backends in `hosts`, and
/// returns those connections.
#[track_caller]
fn wait_until_served_by(bed: &TestBed, port: u16, hosts: &[&str]) -> Vec<Session> {
    let probe = VipProbe::new(format!("{hosts:?} on port {port}"), || {
        let sessions: io::Result<Vec<Session>> =
            (0..10 * hosts.len()).map(|_| bed.vip_client(port).open_session()).collect();
        let sessions = sessions.map_err(|error| error.to_string())?;
        let reached: std::collections::BTreeSet<&str> =
            sessions.iter().map(|s| s.greeting.as_str()).collect();
        if reached != hosts.iter().copied().collect() {
            return Err(format!("the connections reached {reached:?}"));
        }
        Ok(sessions)
    });
    probe.within(CLUSTER_STATE_WAIT_TIMEOUT * 2).wait_until_served()
}
