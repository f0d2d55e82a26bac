//! For comparison, runs keepalived against the same mock cloud provider. The usual notify script
//! calls the API once when its node becomes the master.

use std::os::unix::fs::PermissionsExt;
use std::sync::OnceLock;
use std::time::Duration;

use komainu_lab::Lab;
use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, wait_for};
use komainu_tests::TestCpuDemand;
use komainu_tests::chaos::keepalived::{AdvertInterval, KeepalivedPair};
use komainu_tests::chaos::product::ProductUnderTest;
use komainu_tests::faults::Fault;
use komainu_tests::nftables::load_nftables_rules;

use super::cloud::SimulatedCloud;
use super::{Rng, fault_round_count, group_addresses};

/// The notify script, as found in the tutorials of hosting providers.
const NOTIFY_SCRIPT: &str = "for id in 0 1; do\n  curl -s -X POST -H \"Authorization: Bearer $TOKEN\" -H 'Content-Type: application/json' \\\n    \
                      -d \"{\\\"server\\\":$SERVER}\" \"$API/floating_ips/$id/actions/assign\"\ndone\n";
/// A firewall rule that drops VRRP between the machines and passes all other traffic.
const DROP_VRRP_RULE: &str =
    "table ip split { chain in { type filter hook input priority -300; ip protocol 112 drop; }; }";

/// Returns the keepalived configuration line that makes `node` call the API of `cloud`.
fn notify_config_line(lab: &Lab, cloud: &SimulatedCloud, node: &str) -> String {
    let script = lab.dir().join(format!("{node}-notify-master"));
    std::fs::write(&script, format!("#!/bin/sh\n{}{NOTIFY_SCRIPT}", cloud.cloud_env_contents(node))).unwrap();
    std::fs::set_permissions(&script, std::fs::Permissions::from_mode(0o755)).unwrap();
    format!("  notify_master \"{}\"\n", script.display())
}

/// Prints how often the addresses end up on the wrong machine, for `docs/clouds.md`. No API call is
/// rejected or lost in this test.
#[test]
#[ignore = "needs keepalived, and takes 10 s for each of KOMAINU_MOVES rounds"]
fn keepalived_notify_script_leaves_addresses_on_the_wrong_machine() {
    let _permit = komainu_tests::TestRunPermit::acquire(TestCpuDemand::Shared);
    komainu_lab::clean_up_on_signals();
    let cloud = OnceLock::new();
    let mut pair = KeepalivedPair::start_with_config_lines(AdvertInterval(100), |lab, node| {
        let movable = || group_addresses("web").map(|a| (a, "web".to_owned())).to_vec();
        notify_config_line(lab, cloud.get_or_init(|| SimulatedCloud::start(lab, movable())), node)
    })
    .unwrap();
    let cloud = cloud.get().unwrap();
    let no_call = || {
        let calls = ["lb1", "lb2"].iter().any(|node| cloud.has_pending_call_from(node));
        if calls { Err("calls are pending".to_owned()) } else { Ok(()) }
    };
    let (mut random, mut wrong) = (Rng::new(), 0);
    for round in 0..fault_round_count() {
        let master = pair.wait_until_healthy().unwrap();
        wait_for("all API calls to complete", CLUSTER_STATE_WAIT_TIMEOUT, no_call).unwrap();
        cloud.assign_addresses("web", &master);
        for node in ["lb1", "lb2"] {
            cloud.delay_calls_from(node, Duration::from_millis(random.random_below(3000)));
        }
        let fault = ["restart", "pause", "split", "death"][random.random_below(4) as usize];
        let duration = Duration::from_millis(200 + random.random_below(2000));
        match fault {
            "restart" => pair.nodes().stop_daemon(&master).unwrap(),
            "pause" => {
                let freeze = Fault::Freeze(master);
                freeze.inject(pair.nodes()).unwrap();
                std::thread::sleep(duration);
                freeze.repair(pair.nodes()).unwrap();
            }
            "split" => {
                let nft = |rule: &str| {
                    for node in ["lb1", "lb2"] {
                        load_nftables_rules(pair.lab().host(node), rule).unwrap();
                    }
                };
                nft(DROP_VRRP_RULE);
                std::thread::sleep(duration);
                nft("delete table ip split");
            }
            _ => _ = Fault::Crash(master).inject(pair.nodes()).unwrap(),
        }
        // `wait_until_healthy` restarts any keepalived process that has exited.
        pair.wait_until_healthy().unwrap();
        wait_for("all API calls to complete", CLUSTER_STATE_WAIT_TIMEOUT, no_call).unwrap();
        let (master, holder) = (pair.wait_until_healthy().unwrap(), cloud.address_holder("web"));
        let is_wrong = holder.as_ref() != Some(&master);
        wrong += u64::from(is_wrong);
        println!(
            "{round}: {fault} for {duration:?}: the master is {master}, the addresses are at {holder:?}"
        );
    }
    println!("{wrong} of {} rounds ended with the addresses on the wrong machine", fault_round_count());
    assert!(wrong > 0, "the addresses were always at the master");
}
