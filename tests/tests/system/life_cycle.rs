//! A cluster through its life, by the manual's commands: secrets, names, addresses and machines change.

mod restore;
mod secret;
mod site;
mod witness;

use std::path::PathBuf;
use std::time::Duration;

use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, wait_for};
use komainu_lab::topology::CLUSTER_SEGMENT;
use komainu_tests::faults::{boot, cut_power};
use komainu_tests::{GROUP_NAME, TestCpuDemand};

use self::site::Site;

/// The longest gap that a planned step may cause. Only a test that has the machine to itself checks it.
const MAX_GAP: Duration = Duration::from_secs(1);

fn live_through_all_steps(mut site: Site, max_gap: Option<Duration>) {
    let step = |site: &mut Site, name: &str, action: &dyn Fn(&mut Site)| {
        let planned = site.measure_gap(action);
        let failover = site.measure_gap(&Site::cut_power_of_owner);
        println!("gap | {name} | {planned:.2?} | power loss afterwards {failover:.2?}");
        assert!(max_gap.is_none_or(|limit| planned <= limit), "{name}: {planned:?}");
        site.assert_user_and_certificate_exist();
    };
    step(&mut site, "pair", &|_| {});
    step(&mut site, "add a witness", &|site| site.join("wit", "3", &["--role", "witness"]));
    assert!(site.file("wit", "tls/ca.crt").exists() && !site.file("wit", "tls/ca.key").exists());
    step(&mut site, "rotate", &|site| drop(site.cli("lb2", &["secret", "rotate"])));

    let (old, new) = (site.bed.host("lb1").ipv4_address(CLUSTER_SEGMENT), site.spare_address());
    site.bed.host("lb1").add_address(CLUSTER_SEGMENT, [10, 74, 0, 9].into(), 32).unwrap();
    let unrouted = ["node", "renumber", "10.74.0.9", "--config", &site.path("lb1", "node.toml")];
    let refusal = site.bed.cluster.run_cli_on_lab_host("lb1", &unrouted).unwrap();
    assert!(refusal.stderr.contains("does not respond to 10.74.0.9"), "{}", refusal.stderr);
    site.bed.host("lb1").remove_address(CLUSTER_SEGMENT, [10, 74, 0, 9].into(), 32).unwrap();
    step(&mut site, "renumber", &|site| {
        site.bed.host("lb1").add_address(CLUSTER_SEGMENT, new, 32).unwrap();
        site.run_and_restart("lb1", &["node", "renumber", &new.to_string()]);
        site.bed.host("lb1").remove_address(CLUSTER_SEGMENT, old, 24).unwrap();
        site.bed.host("lb1").add_address(CLUSTER_SEGMENT, new, 24).unwrap();
        // The VIP once went down when another node restarted after this step.
        site.restart("lb2");
        site.restart("wit");
    });
    site.assert_nothing_mentions(&format!("{old}:"));
    let [ca, cert, key] = ["tls/ca.crt", "tls/admin.crt", "tls/admin.key"].map(|name| site.path("lb1", name));
    let remote =
        ["version", "--node", &format!("https://{new}:7801"), "--ca", &ca, "--cert", &cert, "--key", &key];
    site.bed.cluster.run_cli_on_lab_host("lb2", &remote).unwrap().require_success("version").unwrap();

    step(&mut site, "rename", &|site| site.run_and_restart("lb2", &["node", "rename", "east"]));
    site.assert_nothing_mentions("\"lb2\"");
    assert!(site.cli("lb1", &["export"]).contains("prefer = \"east\""));
    for (host, name) in [("lb1", "lb1"), ("lb2", "east"), ("wit", "wit")] {
        step(&mut site, &format!("replace {name}"), &|site| site.replace(host, name));
    }
    step(&mut site, "remove the witness", &|site| {
        site.bed.cluster.terminate("wit", CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
        site.cli("lb1", &["node", "leave", "wit", "--yes"]);
    });
    wait_for("a healthy pair", CLUSTER_STATE_WAIT_TIMEOUT, || {
        let status = site.bed.cluster.status("lb1").unwrap();
        // The test causes a failover after each step.
        let is_healthy = status.health.state == "healthy"
            || status.warnings.iter().all(|warning| warning.code == "repeated_failovers");
        (status.cluster.members.len() == 2 && is_healthy)
            .then_some(())
            .ok_or(format!("{:?}", status.warnings))
    })
    .unwrap();
}

#[test]
fn cluster_serves_and_fails_over_after_each_step_of_its_life() {
    live_through_all_steps(Site::set_up_pair(TestCpuDemand::Shared, None), None);
}

#[test]
fn restart_does_not_wait_for_connections_that_a_power_loss_has_ended() {
    let mut site = Site::set_up_pair(TestCpuDemand::Shared, None);
    let owner = site.owner();
    // The other balancer's proxy takes the connections until the owner's proxy is ready.
    let mut connection = wait_for("a connection to the owner's proxy", CLUSTER_STATE_WAIT_TIMEOUT, || {
        let connection = site.open_idle_connection();
        let sockets = site.client_sockets(&owner);
        if sockets.contains("ESTAB") { Ok(connection) } else { Err(sockets) }
    })
    .unwrap();
    // The owner tracks a connection to its own proxy only if the choice of the proxy has changed.
    for next_owner in [&site.bed.other_balancer(&owner), &owner] {
        site.cli(&owner, &["switchover", GROUP_NAME, "--to", next_owner]);
        wait_for("a tracked connection", CLUSTER_STATE_WAIT_TIMEOUT, || {
            connection.get_and_verify(1, |_| true).unwrap();
            let flows = site.cli(&owner, &["flows", "--backend", &owner]);
            flows.contains("established").then_some(()).ok_or(flows)
        })
        .unwrap();
        site.wait_until_whole();
    }

    cut_power(&mut site.bed.cluster, &owner).unwrap();
    assert_ne!(site.owner(), owner);
    boot(&mut site.bed.cluster, &owner).unwrap();
    site.wait_until_whole();

    site.run_and_restart(&owner, &["node", "rename", "east"]);
    let output = std::fs::read_to_string(site.file(&owner, "rename")).unwrap();
    assert!(!output.contains("waiting up to"), "{output}");
}

#[test]
fn site_whose_addresses_all_change_at_once_comes_together_again() {
    let mut site = Site::set_up_pair(TestCpuDemand::Shared, None);
    site.join("wit", "3", &["--role", "witness"]);
    let hosts = [("lb1", 1), ("lb2", 2), ("wit", 3)];
    for (host, id) in hosts {
        site.bed.cluster.terminate(host, CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
        let machine = site.bed.host(host);
        machine.remove_address(CLUSTER_SEGMENT, machine.ipv4_address(CLUSTER_SEGMENT), 24).unwrap();
        machine.add_address(CLUSTER_SEGMENT, [10, 74, 0, id].into(), 24).unwrap();
    }
    for (host, id) in hosts {
        let (address, file) = (format!("10.74.0.{id}"), site.path(host, "node.toml"));
        let renumber = |peers: &[String]| {
            let args = ["node", "renumber", &address, "--config", &file].into_iter();
            let args: Vec<&str> = args.chain(peers.iter().map(String::as_str)).collect();
            site.bed
                .cluster
                .run_cli_on_lab_host(host, &args)
                .unwrap()
                .require_success("renumber")
                .unwrap()
                .stderr
        };
        assert!(renumber(&[]).contains("--peer ID=ADDRESS"));
        let others = (1..=3).filter(|other| *other != id);
        renumber(&others.map(|other| format!("--peer={other}=10.74.0.{other}")).collect::<Vec<_>>());
    }
    site.bed.cluster.start_all().unwrap();
    site.wait_until_whole();
    site.cut_power_of_owner();
    site.assert_nothing_mentions("198.51.100.");
}

#[test]
#[ignore = "long"]
fn no_step_causes_a_gap_over_a_second() {
    live_through_all_steps(Site::set_up_pair(TestCpuDemand::Exclusive, None), Some(MAX_GAP));
}

#[test]
#[ignore = "long"]
fn cluster_that_the_previous_release_set_up_lives_as_long() {
    let release = PathBuf::from(concat!(env!("CARGO_MANIFEST_DIR"), "/../target/released/12/komainu"));
    let mut site = Site::set_up_pair(TestCpuDemand::Exclusive, Some(release));
    site.bed.cluster.set_binary(komainu_lab::cluster::find_binary_under_test().unwrap());
    site.restart("lb1");
    site.restart("lb2");
    live_through_all_steps(site, Some(MAX_GAP));
}
