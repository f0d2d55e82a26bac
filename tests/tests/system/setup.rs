//! `komainu setup` on unconfigured machines, and join codes.

use std::net::TcpListener;
use std::time::Duration;

use komainu_lab::cluster::status::Status;
use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, wait_for};
use komainu_lab::topology::{CLUSTER_SEGMENT, SERVICE_SEGMENT, StandardTopology};
use komainu_lab::traffic::http::RequestLoop;
use komainu_tests::fixtures::setup::{
    create_join_code, run_setup, set_up_all_machines, set_up_first_machine,
};
use komainu_tests::{GROUP_NAME, RESPONSE_TIMEOUT, TestBed, TestCpuDemand, http_address};

use crate::cluster::{wait_until_all_backends_serve, web_config_with_lenient_checks};

/// Regression test: `node join` had already added a node. A request for that node's join code then
/// failed, and the error advised running `node join`.
#[test]
fn witness_can_be_added_later_with_a_join_code() {
    let (mut bed, interface, balancer) = set_up_first_machine(&[("--peer", "lb2")]);
    run_setup(&bed, "lb2", "lb2", &["--join", &balancer, "--interface", &interface])
        .require_success("setup")
        .unwrap();
    bed.cluster.start("lb2").unwrap();
    bed.cluster.wait_until_cluster_formed(CLUSTER_STATE_WAIT_TIMEOUT).unwrap();

    let address = bed.cluster.cluster_address("wit").to_string();
    let join = ["node", "join", "3", "wit", &address, "--role", "witness"];
    let waits = bed.cluster.run_cli_on_node("lb1", &join).unwrap();
    assert!(waits.status.code() == Some(1) && waits.stderr.contains("komainu node invite 3"), "{waits:?}");
    // The node's role is already known, so the role requested for the join code is ignored.
    let code = create_join_code(&bed, "3", "balancer");
    let other = run_setup(&bed, "wit", "other", &["--join", &code]);
    assert!(other.status.code() == Some(1) && other.stderr.contains("--name wit"), "{other:?}");
    run_setup(&bed, "wit", "wit", &["--join", &code]).require_success("setup").unwrap();
    bed.cluster.start("wit").unwrap();
    bed.cluster.wait_until_cluster_formed(CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
    let members: serde_json::Value = bed.cluster.run_cli_and_parse_json("lb2", &["node", "list"]).unwrap();
    let witness = members.as_array().unwrap().iter().find(|m| m["name"] == "wit").unwrap();
    assert!(witness["role"] == "witness" && witness["voter"] == true, "{members}");
}

#[test]
fn join_code_alone_adds_a_node_that_the_cluster_does_not_know() {
    let (mut bed, interface, balancer) = set_up_first_machine(&[("--peer", "lb2")]);
    run_setup(&bed, "lb2", "lb2", &["--join", &balancer, "--interface", &interface])
        .require_success("setup")
        .unwrap();
    bed.cluster.start("lb2").unwrap();
    bed.cluster.wait_until_cluster_formed(CLUSTER_STATE_WAIT_TIMEOUT).unwrap();

    let code = create_join_code(&bed, "3", "witness");
    run_setup(&bed, "wit", "wit", &["--join", &code]).require_success("setup").unwrap();
    bed.cluster.start("wit").unwrap();
    bed.cluster.wait_until_cluster_formed(CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
    let members: serde_json::Value = bed.cluster.run_cli_and_parse_json("lb2", &["node", "list"]).unwrap();
    let witness = members.as_array().unwrap().iter().find(|m| m["name"] == "wit").unwrap();
    assert!(witness["role"] == "witness" && witness["voter"] == true, "{members}");
}

/// Deletes all files of `node`, to simulate a new machine with the same address.
fn wipe_node(bed: &TestBed, node: &str) {
    let dir = bed.cluster.node_file_path(node).parent().unwrap().to_owned();
    std::fs::remove_dir_all(&dir).unwrap();
    std::fs::create_dir(&dir).unwrap();
}

/// Replaces a dead `lb2` with a new machine while `lb1` serves, then fails over to the new machine.
fn replace_lb2(bed: &mut TestBed) {
    if bed.wait_for_owner() != "lb1" {
        bed.cluster.cli_expect_success("lb1", &["switchover", GROUP_NAME, "--to", "lb1"]).unwrap();
    }
    let interface = bed.host("lb2").interface_on_segment(SERVICE_SEGMENT).name.clone();
    let document = bed.cluster.cli_expect_success("lb1", &["export"]).unwrap().stdout;
    wait_until_all_backends_serve(bed);
    let load = RequestLoop::start(bed.client(), http_address(0), Duration::from_millis(5), RESPONSE_TIMEOUT);
    bed.cluster.kill_daemon_and_monitor("lb2");
    let silent = |s: &Status| s.cluster.members.iter().any(|m| m.name == "lb2" && !m.alive);
    // A dead leader is still reported for a few milliseconds after it has become unreachable. The
    // survivor of a pair becomes the leader when it enters standalone mode.
    let has_new_leader = |s: &Status| {
        silent(s)
            && s.cluster.leader.is_some_and(|id| id != 2)
            && (s.cluster.solo || s.cluster.members.len() > 2)
    };
    bed.cluster
        .wait_for_status("lb1", "a leader other than lb2", CLUSTER_STATE_WAIT_TIMEOUT, has_new_leader)
        .unwrap();
    let shown = bed.cluster.cli_expect_success("lb1", &["node", "invite", "lb2"]).unwrap().stdout;
    assert!(shown.contains("--replace lb2"), "{shown}");
    let code = create_join_code(bed, "2", "balancer");

    let refused = |bed: &TestBed, replace: &str, code: &str, expected_error: &str| {
        let options = ["--join", code, "--replace", replace, "--interface", &interface];
        let output = run_setup(bed, "lb2", replace, &options);
        assert!(
            output.status.code() == Some(1) && output.stderr.contains(expected_error),
            "{expected_error}: {output:?}"
        );
    };
    // A node that was only down briefly cannot be replaced.
    bed.cluster.start("lb2").unwrap();
    bed.cluster.wait_for_status("lb1", "lb2 to be back", CLUSTER_STATE_WAIT_TIMEOUT, |s| !silent(s)).unwrap();
    let file = bed.cluster.node_file_path("lb2").to_owned();
    let aside = file.with_extension("aside");
    std::fs::rename(&file, &aside).unwrap();
    refused(bed, "lb2", &code, "is alive at");
    std::fs::rename(&aside, &file).unwrap();
    bed.cluster.kill_daemon_and_monitor("lb2");
    bed.cluster
        .wait_for_status("lb1", "a leader other than lb2", CLUSTER_STATE_WAIT_TIMEOUT, has_new_leader)
        .unwrap();
    wipe_node(bed, "lb2");
    refused(bed, "lb9", &code, "no node lb9 to replace");
    refused(bed, "lb2", &code[1..], "invalid join code");
    // A port conflict is reported before the cluster is changed.
    let taken = bed.host("lb2").run_in_namespace(|| {
        TcpListener::bind((bed.host("lb2").ipv4_address(CLUSTER_SEGMENT), 7803)).unwrap()
    });
    refused(bed, "lb2", &code, "7803 (TCP):");
    drop(taken);
    let ids = |s: &Status| s.cluster.members.iter().map(|m| (m.name.clone(), m.id)).collect::<Vec<_>>();
    assert!(ids(&bed.cluster.status("lb1").unwrap()).contains(&("lb2".to_owned(), 2)));

    let options = ["--join", &code, "--replace", "lb2", "--interface", &interface];
    run_setup(bed, "lb2", "lb2", &options).require_success("setup --replace").unwrap();
    // Simulate a setup that is interrupted before the daemon starts and is then repeated.
    wipe_node(bed, "lb2");
    run_setup(bed, "lb2", "lb2", &options).require_success("setup --replace").unwrap();
    bed.cluster.start("lb2").unwrap();
    bed.cluster.wait_until_cluster_formed(CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
    let status = bed.cluster.status("lb1").unwrap();
    let members = ids(&status);
    let new = members.iter().find(|(name, _)| name == "lb2").unwrap().1;
    assert!(new > 3 || members.len() == 2 && new == 3, "{members:?}");
    assert!(members.iter().all(|(_, id)| *id != 2), "{members:?}");
    assert!(!status.notices.iter().any(|n| n.to_lowercase().contains("node 2")), "{:?}", status.notices);
    assert_eq!(bed.cluster.cli_expect_success("lb2", &["export"]).unwrap().stdout, document);
    let counts = load.take_counts();
    assert_eq!((counts.failed, bed.wait_for_owner().as_str()), (0, "lb1"), "{counts:?}");

    // The new node can take over like the one that it replaced.
    wait_for("the new standby to have the owner's flows", CLUSTER_STATE_WAIT_TIMEOUT, || {
        let behind =
            bed.cluster.status("lb1").unwrap().warning("standby_not_synchronised").map(|w| w.text.clone());
        behind.map_or(Ok(()), Err)
    })
    .unwrap();
    bed.cluster.sigkill("lb1");
    assert_eq!(bed.wait_for_owner_other_than("lb1"), "lb2");
    bed.send_requests_until("the new node to serve", |counts| counts.failed == 0);
}

#[test]
fn new_machine_replaces_a_dead_node_without_an_outage() {
    let (mut bed, _) = set_up_all_machines();
    replace_lb2(&mut bed);
}

/// The survivor of a pair runs in standalone mode. The dead node is then still a cluster member,
/// but the Raft configuration no longer contains it. Replacing the dead node must work in that
/// state too.
#[test]
fn new_machine_replaces_a_dead_node_in_a_pair() {
    let topology = StandardTopology { balancer_count: 2, has_witness: false, ..StandardTopology::default() };
    let mut bed = TestBed::new_stopped(TestCpuDemand::Shared, topology);
    let gateway = bed.client().ipv4_address(SERVICE_SEGMENT);
    for node in ["lb1", "lb2"] {
        bed.cluster.append_to_config_table(node, "service", &format!("gateway = \"{gateway}\"")).unwrap();
    }
    bed.form_cluster(web_config_with_lenient_checks);
    replace_lb2(&mut bed);
}
