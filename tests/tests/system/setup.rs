//! `komainu setup` on unconfigured machines, and join codes.

use std::net::{SocketAddr, TcpListener};
use std::path::Path;
use std::time::Duration;

use komainu_lab::cluster::status::Status;
use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, CliOutput, wait_for};
use komainu_lab::topology::{CLUSTER_SEGMENT, SERVICE_SEGMENT, StandardTopology};
use komainu_lab::traffic::http::RequestLoop;
use komainu_tests::https::tls_config_with_ca;
use komainu_tests::kit::{Client, Request};
use komainu_tests::{
    GROUP_NAME, RELAXED_TIMING_TOML, RESPONSE_TIMEOUT, TestBed, TestCpuDemand, http_address,
};

use crate::cluster::{wait_until_all_backends_serve, web_config_with_lenient_checks};

/// Returns a lab whose machines have no node file.
pub fn unconfigured_test_bed() -> TestBed {
    let bed = TestBed::new_stopped(TestCpuDemand::Shared, StandardTopology::default());
    for node in bed.cluster.node_names() {
        std::fs::remove_file(bed.cluster.node_file_path(&node)).unwrap();
    }
    bed
}

/// Runs `komainu setup` on `node` without starting the daemon, because the lab has no systemd.
pub fn run_setup(bed: &TestBed, node: &str, name: &str, options: &[&str]) -> CliOutput {
    let args = setup_arguments(bed, node, name, options);
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    bed.cluster.run_offline_cli_command(node, &args).unwrap()
}

/// Returns the command line arguments for [`run_setup`].
pub fn setup_arguments(bed: &TestBed, node: &str, name: &str, options: &[&str]) -> Vec<String> {
    let file = bed.cluster.node_file_path(node).display().to_string();
    let data = bed.cluster.data_dir_path(node).display().to_string();
    let run = bed.cluster.node_file_path(node).with_file_name("run").display().to_string();
    let mut args = vec!["setup", "--yes", "--no-start", "--config", &file];
    if !options.contains(&"--replace") {
        args.extend(["--name", name]);
    }
    args.extend(["--data-dir", &data, "--run-dir", &run]);
    args.extend(options);
    args.into_iter().map(str::to_owned).collect()
}

/// Sets up and starts the first machine. Also returns the service interface of `lb2` and a join
/// code for `lb2`.
pub fn start_first_machine() -> (TestBed, String, String) {
    set_up_first_machine(&[("--peer", "lb2"), ("--witness", "wit")])
}

/// Like [`start_first_machine`], but with the given peer options.
fn set_up_first_machine(others: &[(&str, &str)]) -> (TestBed, String, String) {
    let mut bed = unconfigured_test_bed();
    let interface = bed.host("lb1").interface_on_segment(SERVICE_SEGMENT).name.clone();
    let mut options = vec!["--interface".to_owned(), interface];
    // The node derives its own cluster address from the peers' addresses, which are not on the
    // service network.
    for (option, host) in others {
        options.extend([(*option).to_owned(), bed.cluster.cluster_address(host).to_string()]);
    }
    let options: Vec<&str> = options.iter().map(String::as_str).collect();
    run_setup(&bed, "lb1", "lb1", &options).require_success("setup").unwrap();
    // Add the relaxed `[timing]` settings to the first node only. The join codes pass them on to
    // the other machines.
    bed.cluster.append_node_config("lb1", RELAXED_TIMING_TOML).unwrap();
    bed.cluster.start("lb1").unwrap();
    bed.cluster.wait_for_status("lb1", "the node to respond", CLUSTER_STATE_WAIT_TIMEOUT, |_| true).unwrap();
    let interface = bed.host("lb2").interface_on_segment(SERVICE_SEGMENT).name.clone();
    let balancer = create_join_code(&bed, "2", "balancer");
    (bed, interface, balancer)
}

/// Sets up each of the three machines with one command and applies a configuration. Also returns
/// the group's owner.
fn set_up_all_machines() -> (TestBed, String) {
    let (mut bed, interface, balancer) = start_first_machine();
    run_setup(&bed, "lb2", "lb2", &["--join", &balancer, "--interface", &interface])
        .require_success("setup")
        .unwrap();
    // The `komainu setup` command on the first machine has already specified this node's role.
    // Without `--role`, the join code gets that role.
    let witness: serde_json::Value =
        bed.cluster.run_cli_and_parse_json("lb1", &["node", "invite", "3"]).unwrap();
    assert_eq!(witness["role"], "witness");
    run_setup(&bed, "wit", "wit", &["--join", witness["code"].as_str().unwrap()])
        .require_success("setup")
        .unwrap();
    let owner = bed.form_cluster(web_config_with_lenient_checks);
    (bed, owner)
}

pub fn create_join_code(bed: &TestBed, id: &str, role: &str) -> String {
    let invited: serde_json::Value =
        bed.cluster.run_cli_and_parse_json("lb1", &["node", "invite", id, "--role", role]).unwrap();
    invited["code"].as_str().unwrap().to_owned()
}

#[test]
fn one_command_per_machine_sets_up_a_pair_with_a_witness() {
    let (bed, owner) = set_up_all_machines();

    // Every node, including the ones that joined, has certificates for remote administration.
    let tls = bed.cluster.node_file_path("lb1").with_file_name("tls");
    let [ca, cert, key] = ["ca.crt", "admin.crt", "admin.key"].map(|f| tls.join(f).display().to_string());
    for node in ["lb1", "lb2", "wit"] {
        let url = format!("https://{}:7801", bed.host(node).ipv4_address(CLUSTER_SEGMENT));
        let args = ["status", "--node", &url, "--ca", &ca, "--cert", &cert, "--key", &key];
        let status =
            bed.cluster.run_cli_on_lab_host("lb2", &args).unwrap().require_success("status").unwrap();
        assert!(status.stdout.contains(&owner), "{}", status.stdout);
        // The console presents a certificate from the same CA.
        let console = (bed.host(node).ipv4_address(CLUSTER_SEGMENT), 7803).into();
        let answer = bed.host("lb1").run_in_namespace(|| https_get(console, &tls.join("ca.crt"), "/login"));
        assert!(answer.contains("komainu user add"), "{node}: {answer}");
    }
}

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

/// Fetches a page over HTTPS. The server must present a certificate for `address` from the CA in
/// `authority`.
fn https_get(address: SocketAddr, authority: &Path, path: &str) -> String {
    let client = Client::new(address).timeout(CLUSTER_STATE_WAIT_TIMEOUT);
    let mut connection =
        client.tls(&tls_config_with_ca(authority), &address.ip().to_string()).connect().unwrap();
    let response = Request::get(path).host(&address.to_string()).send_on(&mut connection);
    response.map(|response| response.to_string()).unwrap_or_default()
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
