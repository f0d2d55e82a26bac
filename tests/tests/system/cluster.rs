//! Cluster configuration, membership and storage.

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

use komainu_lab::cluster::{
    CLUSTER_STATE_WAIT_TIMEOUT, Cluster, ClusterConfigBuilder, NodeSpec, find_binary_under_test, wait_for,
};
use komainu_lab::topology::StandardTopology;
use komainu_lab::traffic::http::send_requests;
use komainu_lab::vip_monitor::VipMonitor;
use komainu_lab::{Lab, standard};
use komainu_tests::faults::disk::SmallDisk;
use komainu_tests::kit::{Client, Request};
use komainu_tests::{
    GROUP_NAME, RELAXED_TIMING_TOML, RESPONSE_TIMEOUT, TestBed, TestCpuDemand, TestRunPermit,
    VIP_PROBE_INTERVAL, configured_data_path, http_address, standard_web_cluster_config, vip,
    with_tolerant_health_checks,
};

/// Returns the standard configuration ([`standard_web_cluster_config`]) with health checks that tolerate a busy
/// test machine.
pub fn web_config_with_lenient_checks(lab: &Lab) -> ClusterConfigBuilder {
    let mut document = standard_web_cluster_config(lab);
    for service in document.services_mut() {
        *service = with_tolerant_health_checks(service.clone());
    }
    document
}

/// Starts a cluster whose health checks tolerate a busy test machine ([`web_config_with_lenient_checks`]).
pub fn start_with_lenient_health_checks(machine: TestCpuDemand) -> TestBed {
    TestBed::start(machine, StandardTopology::default(), web_config_with_lenient_checks)
}

/// Waits until the data path uses all three backends, which is shortly after `status` shows them
/// up.
pub fn wait_until_all_backends_serve(bed: &TestBed) {
    bed.send_requests_until("every backend to serve", |counts| {
        counts.failed == 0 && counts.per_backend.len() == 3
    });
}

fn export_config(bed: &TestBed, name: &str) -> String {
    bed.cluster.cli_expect_success(name, &["export"]).unwrap().stdout
}

#[test]
fn configuration_survives_a_restart_of_the_whole_cluster() {
    let mut bed = start_with_lenient_health_checks(TestCpuDemand::Shared);
    bed.cluster.cli_expect_success("lb1", &["backend", "drain", "web/be2"]).unwrap();
    let before = export_config(&bed, "lb1");
    let revision = bed.cluster.status("lb1").unwrap().cluster.revision;
    // Stop the cluster once with SIGKILL and once gracefully.
    for gracefully in [false, true] {
        for name in bed.cluster.node_names() {
            if gracefully {
                bed.cluster.terminate(&name, CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
            } else {
                bed.cluster.sigkill(&name);
            }
        }
        bed.start_nodes();
        for name in bed.cluster.node_names() {
            bed.cluster
                .wait_for_status(&name, "the configuration to be restored", CLUSTER_STATE_WAIT_TIMEOUT, |s| {
                    s.cluster.revision >= revision
                })
                .unwrap();
            // Retry the export, because the node may not have applied the backend drain yet.
            // Waiting for the revision is not enough, because a drain creates none.
            wait_for(&format!("{name} to export the same configuration"), CLUSTER_STATE_WAIT_TIMEOUT, || {
                let exported = export_config(&bed, &name);
                if exported == before { Ok(()) } else { Err(exported) }
            })
            .unwrap();
        }
        bed.wait_for_owner();
        bed.cluster.wait_for_all_backends_up(CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
        let counts = send_requests(bed.client(), http_address(0), 40, RESPONSE_TIMEOUT);
        assert_eq!((counts.failed, counts.count_for_backend("be2")), (0, 0), "{counts:?}");
    }
}

#[test]
fn killing_nodes_during_writes_loses_no_acknowledged_change() {
    let mut bed = TestBed::start_web_cluster(TestCpuDemand::Shared);
    let acknowledged = AtomicU32::new(0);
    let tried = AtomicU32::new(0);
    let stop = AtomicBool::new(false);
    let socket_of = |name: &str| format!("unix:{}/{name}/run/admin.sock", bed.cluster.lab.dir().display());
    let sockets = ["lb1", "lb2", "wit"].map(socket_of);
    let binary = find_binary_under_test().unwrap();
    std::thread::scope(|scope| {
        // This thread keeps increasing a backend's weight. If the final weight is lower than the
        // last acknowledged weight, the cluster has lost a change.
        let writer = scope.spawn(|| {
            for weight in 1..=1000_u32 {
                if stop.load(Ordering::Relaxed) {
                    break;
                }
                let via = &sockets[weight as usize % sockets.len()];
                tried.store(weight, Ordering::SeqCst);
                let done = std::process::Command::new(&binary)
                    .args(["backend", "weight", "web/be1", &weight.to_string(), "--node", via])
                    .output()
                    .unwrap();
                if done.status.success() {
                    acknowledged.store(weight, Ordering::SeqCst);
                }
            }
        });
        for round in 0..9 {
            let victim = ["lb1", "lb2", "wit"][round % 3];
            let before = acknowledged.load(Ordering::SeqCst);
            wait_for("another change to be acknowledged", CLUSTER_STATE_WAIT_TIMEOUT, || {
                let now = acknowledged.load(Ordering::SeqCst);
                if now > before || tried.load(Ordering::SeqCst) >= 1000 {
                    Ok(())
                } else {
                    Err(format!("{now}"))
                }
            })
            .unwrap();
            bed.cluster.sigkill(victim);
            bed.cluster.start(victim).unwrap();
            bed.cluster.wait_until_cluster_formed(CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
        }
        stop.store(true, Ordering::Relaxed);
        writer.join().unwrap();
    });
    // Finally kill all nodes at once.
    for name in bed.cluster.node_names() {
        bed.cluster.sigkill(&name);
    }
    bed.start_nodes();
    let (least, most) = (acknowledged.load(Ordering::SeqCst), tried.load(Ordering::SeqCst));
    assert!(least > 5, "only {least} changes were acknowledged");
    for name in bed.cluster.node_names() {
        wait_for(&format!("{name} to have the last change"), CLUSTER_STATE_WAIT_TIMEOUT, || {
            let weight = weight_of_be1(&bed, &name);
            if (least..=most).contains(&weight) {
                Ok(())
            } else {
                Err(format!("the weight is {weight}, expected {least}..={most}"))
            }
        })
        .unwrap();
    }
}

fn weight_of_be1(bed: &TestBed, name: &str) -> u32 {
    let all: serde_json::Value =
        bed.cluster.run_cli_and_parse_json(name, &["backend", "list", "web"]).unwrap();
    let backends = all.as_array().or_else(|| all["backends"].as_array()).expect("a list of backends");
    let be1 = backends.iter().find(|b| b["name"] == "be1").expect("be1");
    be1["weight"].as_u64().expect("a number") as u32
}

#[test]
fn single_node_serves_and_keeps_its_configuration_across_a_restart() {
    let alone = StandardTopology { balancer_count: 1, has_witness: false, ..StandardTopology::default() };
    let mut bed = TestBed::start(TestCpuDemand::Shared, alone, web_config_with_lenient_checks);
    wait_until_all_backends_serve(&bed);
    for _ in 0..2 {
        let status = bed.cluster.status("lb1").unwrap();
        assert_eq!(status.cluster.quorum, "single", "{status:?}");
        for family in [0, 1] {
            let counts = send_requests(bed.client(), http_address(family), 30, RESPONSE_TIMEOUT);
            assert!(counts.failed == 0 && counts.per_backend.len() == 3, "{counts:?}");
        }
        bed.cluster.sigkill("lb1");
        bed.cluster.start("lb1").unwrap();
        bed.cluster.wait_until_cluster_formed(CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
        bed.wait_for_owner();
        bed.cluster.wait_for_all_backends_up(CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
    }
}

/// Regression test: a single node with a full disk reported that a majority of nodes was
/// unreachable, and `check` advised granting write permission.
#[test]
fn full_disk_is_reported_by_the_failed_command_and_by_komainu_check() {
    let alone = StandardTopology { balancer_count: 1, has_witness: false, ..StandardTopology::default() };
    let mut bed = TestBed::new_stopped(TestCpuDemand::Shared, alone);
    let disk = SmallDisk::mount(bed.cluster.data_dir_path("lb1"));
    bed.form_cluster(standard_web_cluster_config);
    disk.fill();
    // Use up the node's reserve too.
    std::fs::write(disk.0.join("reserve"), "").unwrap();
    disk.fill();
    // A few more changes may fit into disk space that the Raft log has already allocated.
    let change = |weight: u32| {
        let output = bed
            .cluster
            .run_cli_on_node("lb1", &["backend", "weight", "web/be1", &weight.to_string()])
            .unwrap();
        (!output.status.success()).then_some(output.stderr)
    };
    let refused: Vec<String> = (1..=1000).filter_map(change).take(2).collect();
    assert_eq!(refused.len(), 2);
    for error in refused {
        assert!(error.contains("node lb1") && error.contains("the disk is full; make room"), "{error}");
        assert!(!error.contains("majority"), "{error}");
    }
    let file = bed.cluster.node_file_path("lb1").display().to_string();
    let checked = bed.cluster.run_offline_cli_command("lb1", &["check", "-c", &file]).unwrap();
    assert_eq!(checked.status.code(), Some(1), "{checked:?}");
    let line = checked.stdout.lines().find(|l| l.starts_with("fail")).unwrap();
    assert!(line.contains("data_dir") && line.contains("free some space"), "{line}");
}

#[test]
fn trace_predicts_the_backend_of_a_flow() {
    let bed = start_with_lenient_health_checks(TestCpuDemand::Shared);
    wait_until_all_backends_serve(&bed);
    let target = http_address(0);
    for _ in 0..10 {
        let mut connection = Client::new(target).on(bed.client()).connect().unwrap();
        let response = Request::get("/whoami").header("Connection: close").send_on(&mut connection).unwrap();
        let backend = response.header("X-Backend").unwrap();
        let local = connection.socket().local_addr().unwrap();
        connection.read_until_closed().unwrap();
        drop(connection);
        let args = ["trace", "--service", "web", "--from", &local.to_string()];
        let trace: serde_json::Value = bed.cluster.run_cli_and_parse_json("wit", &args).unwrap();
        assert_eq!(trace["new"], backend, "{trace} for {local}");
    }
    let mut document = web_config_with_lenient_checks(&bed.cluster.lab);
    document.services_mut()[0].extra_toml += "scheduler = \"round_robin\"\n";
    bed.cluster.apply_config("lb1", &document).unwrap();
    let args = ["trace", "--service", "web", "--from", "198.51.100.7:1"];
    wait_for(
        "the witness and the owner's data path to have the new scheduler",
        CLUSTER_STATE_WAIT_TIMEOUT,
        || {
            let shown = bed.cluster.cli_expect_success("wit", &args).unwrap().stdout;
            if shown.contains("a new flow goes to the backend whose turn it is,") {
                Ok(())
            } else {
                Err(shown)
            }
        },
    )
    .unwrap();
}

#[test]
fn nodes_leave_and_join_while_the_others_serve() {
    let three = StandardTopology { balancer_count: 3, has_witness: true, ..StandardTopology::default() };
    let _permit = TestRunPermit::acquire(TestCpuDemand::Shared);
    let lab = Lab::build(&three.topology()).unwrap();
    let _servers = standard::start_backend_servers(&lab).unwrap();
    let watch = VipMonitor::start(&lab, &[vip(0), vip(1)], VIP_PROBE_INTERVAL).unwrap();
    let mut cluster =
        Cluster::new_empty_cluster(lab, find_binary_under_test().unwrap(), configured_data_path().as_deref())
            .unwrap();
    let founders = [("lb1", 1), ("lb2", 2), ("wit", 3)];
    let peers_of = |own: &str| -> Vec<(String, u64)> {
        founders.iter().filter(|(h, _)| *h != own).map(|(h, id)| ((*h).to_owned(), *id)).collect()
    };
    for (host, id) in founders {
        let spec = NodeSpec {
            host: host.into(),
            id,
            is_witness: host == "wit",
            peers: peers_of(host),
            extra_toml: RELAXED_TIMING_TOML.to_owned(),
        };
        cluster.add_node(&spec).unwrap();
    }
    cluster.start_all().unwrap();
    cluster.wait_until_cluster_formed(CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
    let document = web_config_with_lenient_checks(&cluster.lab);
    cluster.apply_config("lb1", &document).unwrap();
    cluster.wait_for_owner(GROUP_NAME, CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
    cluster.wait_for_all_backends_up(CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
    let stream = komainu_lab::traffic::stream::UdpStream::start(
        cluster.lab.host("client"),
        komainu_tests::udp_echo_address(0),
        komainu_lab::traffic::stream::UdpStreamSettings::default(),
    )
    .unwrap();
    assert!(stream.wait_for_replies(200, CLUSTER_STATE_WAIT_TIMEOUT));

    // Add `lb3` to the cluster.
    let address = cluster.cluster_address("lb3").to_string();
    let spec = NodeSpec {
        host: "lb3".into(),
        id: 4,
        is_witness: false,
        peers: peers_of("lb3"),
        extra_toml: RELAXED_TIMING_TOML.to_owned(),
    };
    cluster.add_node(&spec).unwrap();
    cluster.start("lb3").unwrap();
    // `node join` waits 10 s for the new node's first heartbeat. On a busy machine, loading the
    // eBPF program alone can take that long.
    cluster.wait_for_log_line("lb3", &["data path started"], CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
    cluster.cli_expect_success("wit", &["node", "join", "4", "lb3", &address]).unwrap();
    cluster.wait_until_cluster_formed(CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
    cluster.wait_for_all_backends_up(CLUSTER_STATE_WAIT_TIMEOUT).unwrap();

    // The new node can become the owner.
    cluster.cli_expect_success("lb1", &["switchover", GROUP_NAME, "--to", "lb3"]).unwrap();
    wait_for("lb3 to own the group", CLUSTER_STATE_WAIT_TIMEOUT, || {
        match cluster.wait_for_owner(GROUP_NAME, CLUSTER_STATE_WAIT_TIMEOUT) {
            Ok(owner) if owner == "lb3" => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .unwrap();
    assert!(stream.wait_for_replies(200, CLUSTER_STATE_WAIT_TIMEOUT));

    // Remove `lb1`; traffic must continue. If `lb1` is the leader, it may leave before it can
    // respond. Even then, `node leave` must not fail with "no such member".
    cluster.cli_expect_success("wit", &["node", "leave", "lb1"]).unwrap();
    for name in ["lb2", "lb3", "wit"] {
        cluster
            // The removed node still runs and sends heartbeats, but it is no longer a voter.
            .wait_for_status(name, "lb1 to stop being a voter", CLUSTER_STATE_WAIT_TIMEOUT, |s| {
                s.cluster.members.iter().all(|m| m.name != "lb1" || !m.voter)
            })
            .unwrap();
    }
    cluster.sigkill("lb1");
    assert_eq!(cluster.wait_for_owner(GROUP_NAME, CLUSTER_STATE_WAIT_TIMEOUT).unwrap(), "lb3");
    // The remaining cluster still tolerates the loss of one node.
    cluster.sigkill("lb3");
    assert_eq!(cluster.wait_for_owner(GROUP_NAME, CLUSTER_STATE_WAIT_TIMEOUT).unwrap(), "lb2");
    assert!(stream.wait_for_replies(200, CLUSTER_STATE_WAIT_TIMEOUT));
    watch.stop().assert_one_owner();
}

#[test]
fn node_that_lost_its_disk_rejoins_as_a_new_member() {
    let mut bed = TestBed::start_web_cluster(TestCpuDemand::Shared);
    let owner = bed.wait_for_owner();
    let victim = bed.other_balancer(&owner);
    bed.cluster.sigkill(&victim);
    bed.cluster.wipe_data_dir(&victim).unwrap();
    bed.cluster.start(&victim).unwrap();
    bed.cluster.wait_until_cluster_formed(CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
    assert_eq!(export_config(&bed, &victim), export_config(&bed, &owner));
    bed.cluster.wait_for_all_backends_up(CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
    bed.cluster.sigkill(&owner);
    assert_eq!(bed.wait_for_owner_other_than(&owner), victim);
    assert!(bed.start_udp_stream().wait_for_replies(100, CLUSTER_STATE_WAIT_TIMEOUT));
}

#[test]
fn cluster_without_quorum_stops_serving_when_the_lease_expires() {
    let mut bed = TestBed::start_web_cluster(TestCpuDemand::Shared);
    let owner = bed.wait_for_owner();
    let other = bed.other_balancer(&owner);
    let stream = bed.start_udp_stream();
    bed.cluster.sigkill("wit");
    bed.cluster.sigkill(&other);
    wait_for("the owner to stop answering for the VIP", CLUSTER_STATE_WAIT_TIMEOUT, || {
        let claims = bed.probe_vips_and_count_claims(75);
        if claims == 0 { Ok(()) } else { Err(format!("{claims} claims")) }
    })
    .unwrap();
    // Wait separately for the node to report that there is no leader, which happens only after its
    // lease has expired.
    bed.cluster
        .wait_for_status(&owner, "the leader to be lost", CLUSTER_STATE_WAIT_TIMEOUT, |s| {
            s.cluster.leader.is_none()
        })
        .unwrap();
    let shown = bed.cluster.cli_expect_success(&owner, &["status", "--all"]).unwrap().stdout;
    let group = shown.lines().find(|line| line.starts_with(&format!("{GROUP_NAME} "))).unwrap();
    assert_eq!(group.split_whitespace().nth(1), Some("none"), "{shown}");
    assert!(shown.contains("has no leader") && !shown.contains("no standby"), "{shown}");
    bed.cluster.start("wit").unwrap();
    assert_eq!(bed.wait_for_owner(), owner);
    assert!(stream.wait_for_replies(300, CLUSTER_STATE_WAIT_TIMEOUT));

    // Regression test: if the owner was one of the dead nodes, the surviving node reported it as
    // the owner indefinitely.
    bed.cluster.start(&other).unwrap();
    bed.cluster.wait_until_cluster_formed(CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
    bed.cluster.sigkill("wit");
    bed.cluster.sigkill(&owner);
    bed.cluster
        .wait_for_status(&other, "the group to have no owner", CLUSTER_STATE_WAIT_TIMEOUT, |s| {
            s.owner(GROUP_NAME).is_none()
        })
        .unwrap();
    let shown = bed.cluster.cli_expect_success(&other, &["status"]).unwrap().stdout;
    assert!(shown.contains("[group_without_owner]"), "{shown}");
}
