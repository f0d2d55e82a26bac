//! Faults that are specific to the eBPF data paths: forwarding for too long after the daemon has
//! died, and leaving state in the kernel.

pub(crate) mod proxy;
mod proxy_speed;

use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use komainu_lab::cluster::{
    CLUSTER_STATE_WAIT_TIMEOUT, Cluster, ClusterConfigBuilder, find_binary_under_test,
};
use komainu_lab::topology::{SERVICE_SEGMENT, StandardTopology};
use komainu_lab::traffic::pattern;
use komainu_lab::traffic::stream::{UdpStream, UdpStreamSettings};
use komainu_lab::{Lab, standard};
use komainu_packet::lane::DataPathKind;
use komainu_tests::{
    GROUP_NAME, RELAXED_LEASE_DURATION, TestBed, TestCpuDemand, TestRunPermit, http_service,
    standard_web_cluster_config, udp_echo_address, vip, with_data_path,
};

use crate::flow_sync::metric_value;
use crate::metrics::enable_metrics;

/// Tolerance added to the lease duration for a busy machine.
const TIMING_TOLERANCE: Duration = Duration::from_millis(150);

/// Returns the directory in which the BPF links of a host's network namespace are pinned.
fn bpf_pin_directory(bed: &TestBed, host: &str) -> PathBuf {
    use std::os::unix::fs::MetadataExt;
    let namespace =
        bed.host(host).run_in_namespace(|| std::fs::metadata("/proc/thread-self/ns/net").unwrap().ino());
    PathBuf::from(format!("/sys/fs/bpf/komainu/net-{namespace}"))
}

/// Returns the names of the interfaces that the data path created on a host.
fn data_path_devices(bed: &TestBed, host: &str) -> Vec<String> {
    bed.host(host).run_in_namespace(|| {
        let all = nix::net::if_::if_nameindex().unwrap();
        let names = all.iter().map(|i| i.name().to_string_lossy().into_owned());
        names.filter(|name| name.starts_with("komainu")).collect()
    })
}

fn with_cluster_on_data_path(lane: DataPathKind, test: impl FnOnce(&mut TestBed)) {
    with_data_path(lane, || test(&mut TestBed::start_web_cluster(TestCpuDemand::Shared)));
}

const KERNEL_DATA_PATHS: [DataPathKind; 2] = [DataPathKind::Tc, DataPathKind::Xdp];

#[test]
fn status_and_check_commands_explain_the_choice_of_data_path() {
    for (lane, mode) in
        [(DataPathKind::AfPacket, "ring+vnet_hdr"), (DataPathKind::Tc, "tcx"), (DataPathKind::Xdp, "native")]
    {
        with_cluster_on_data_path(lane, |bed| {
            let node = bed.cluster.status("lb1").unwrap().node;
            assert_eq!((node.lane.as_str(), node.lane_mode.as_str()), (lane.as_str(), mode));
            assert_eq!(node.lane_reason, "configured in the node file");
        });
    }
    // Automatic selection prefers `tc` on a veth, because XDP would disable its offloads.
    let _permit = TestRunPermit::acquire(TestCpuDemand::Shared);
    let lab = Lab::build(
        &StandardTopology { service_segment_backend_count: 0, ..StandardTopology::default() }.topology(),
    )
    .unwrap();
    let mut cluster = Cluster::with_data_path(lab, find_binary_under_test().unwrap(), Some("auto")).unwrap();
    let file = cluster.node_file_path("lb1").display().to_string();
    let checked = cluster.run_offline_cli_command("lb1", &["check", "-c", &file]).unwrap();
    assert!(checked.status.success(), "{checked:?}");
    let line = checked.stdout.lines().find(|l| l.contains("lane")).unwrap_or_else(|| panic!("{checked:?}"));
    assert!(line.contains("tc: eth0 (veth)"), "{line}");
    assert!(checked.stdout.contains("tcx"), "{checked:?}");
    assert!(checked.stdout.contains("the kernel accepts the fence"), "{checked:?}");
    cluster.start_all().unwrap();
    cluster.wait_until_cluster_formed(CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
    // Regression test: the eBPF program was loaded two extra times to probe for kernel support,
    // which tripled the startup time.
    let log = cluster.node_log("lb1");
    assert_eq!(log.matches("program loaded").count(), 1, "{log}");
    let node = cluster.status("lb1").unwrap().node;
    assert_eq!((node.lane.as_str(), node.lane_mode.as_str()), ("tc", "tcx"));
    assert!(node.lane_reason.contains("offloads"), "{node:?}");
    let shown = cluster.cli_expect_success("lb1", &["status", "--all"]).unwrap().stdout;
    assert!(shown.contains(&node.lane_reason), "{shown}");
}

/// Regression test: the eBPF program never got the routes and neighbours that existed before the
/// daemon started, unless the kernel reported them again. After a crash and a restart, every reply
/// to a client went through user space.
#[test]
fn restarted_daemon_forwards_in_the_kernel_again() {
    for lane in KERNEL_DATA_PATHS {
        with_data_path(lane, || {
            let mut bed = TestBed::new_stopped(TestCpuDemand::Shared, StandardTopology::default());
            enable_metrics(&bed, &["lb1", "lb2"]);
            let owner = bed.form_cluster(standard_web_cluster_config);
            let stream = bed.start_udp_stream();
            bed.cluster.sigkill(&owner);
            bed.wait_for_owner_other_than(&owner);
            bed.cluster.start(&owner).unwrap();
            bed.cluster.wait_until_cluster_formed(CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
            bed.cluster
                .wait_for_status(
                    "wit",
                    "the restarted node to be eligible",
                    CLUSTER_STATE_WAIT_TIMEOUT,
                    |s| s.cluster.members.iter().any(|m| m.name == owner && m.fit == Some(true)),
                )
                .unwrap();
            bed.cluster.cli_expect_success("wit", &["switchover", GROUP_NAME, "--to", &owner]).unwrap();
            assert_eq!(bed.wait_for_owner_other_than(&bed.other_balancer(&owner)), owner);
            stream.stop();
            let stream = bed.start_udp_stream();
            let punted = || metric_value(&bed, &owner, "komainu_lane_events_total{event=\"up_neighbour\"}");
            let before = punted();
            assert!(stream.wait_for_replies(500, CLUSTER_STATE_WAIT_TIMEOUT));
            let up = punted() - before;
            assert!(up < 100, "{up} of about 500 replies went through user space ({})", lane.as_str());
            stream.stop();
        });
    }
}

/// Regression test: every packet between clients and the proxy went through user space, which cost
/// a third of the request rate.
#[test]
fn tc_program_forwards_local_proxy_traffic_without_user_space() {
    const SITE_HOST_NAME: &str = "shop.example";
    let document = |lab: &Lab| {
        let family =
            |family, name| http_service::https_service(lab, name, family, "hosts = [\"shop.example\"]");
        ClusterConfigBuilder::default()
            .with_group(standard::web_group(lab))
            .with_service(family(0, "shop"))
            .with_service(family(1, "shop6"))
    };
    let metrics = |bed: &mut TestBed| enable_metrics(bed, &["lb1", "lb2"]);
    with_data_path(DataPathKind::Tc, || {
        let (bed, _) = http_service::start_cluster(&[SITE_HOST_NAME], metrics, document);
        let owner = bed.wait_for_owner();
        let frames = || {
            let count = |way| {
                metric_value(
                    &bed,
                    &owner,
                    &format!("komainu_lane_events_total{{event=\"frames_{way}_host\"}}"),
                )
            };
            count("to") + count("from")
        };
        let file = bed.cluster.lab.dir().join("upload");
        std::fs::write(&file, pattern::pattern_bytes_at_offset(0, 500_000)).unwrap();
        for family in 0..2 {
            let transfer = || {
                http_service::assert_response_ends_with(
                    &bed,
                    vip(family),
                    "https://shop.example/bytes/10000000",
                    &["-o", "/dev/null"],
                    "\n200 2 ",
                );
                let upload = ["-T", &file.display().to_string()];
                http_service::assert_response_ends_with(
                    &bed,
                    vip(family),
                    "https://shop.example/bytes",
                    &upload,
                    "\n200 2 ",
                );
            };
            transfer();
            let before = frames();
            (0..10).for_each(|_| transfer());
            let slow = frames() - before;
            // Allow a few frames, because connection setup and teardown pass through user space
            // shortly after the node has become the owner. If the payload did too, there would be
            // hundreds of frames per transfer.
            assert!(slow < 20 * 10, "{slow} frames passed through user space");
        }
    });
}

/// Regression test: after a crash, the XDP program stayed attached without a lease. The next daemon
/// used the `af_packet` data path, and the old program hid all VIP traffic from it.
#[test]
fn restart_on_another_data_path_removes_the_ebpf_program_left_by_a_crash() {
    with_cluster_on_data_path(DataPathKind::Xdp, |bed| {
        for name in ["lb1", "lb2"] {
            let file = bed.cluster.node_file_path(name).to_owned();
            bed.cluster.sigkill(name);
            assert!(bpf_pin_directory(bed, name).exists(), "the program should stay pinned after a crash");
            let text = std::fs::read_to_string(&file).unwrap();
            std::fs::write(&file, text.replace("lane = \"xdp\"", "lane = \"af_packet\"")).unwrap();
            bed.cluster.start(name).unwrap();
            bed.cluster.wait_until_cluster_formed(CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
            assert_eq!(bed.cluster.status(name).unwrap().node.lane, "af_packet");
            assert!(!bpf_pin_directory(bed, name).exists(), "{name}");
        }
        bed.wait_for_owner();
        assert!(bed.start_udp_stream().wait_for_replies(100, CLUSTER_STATE_WAIT_TIMEOUT));
    });
}

#[test]
fn graceful_shutdown_leaves_no_bpf_pins_or_network_devices() {
    for lane in KERNEL_DATA_PATHS {
        with_cluster_on_data_path(lane, |bed| {
            let owner = bed.wait_for_owner();
            assert!(
                bpf_pin_directory(bed, &owner).exists(),
                "{lane:?}: nothing is pinned while the daemon runs"
            );
            assert_eq!(data_path_devices(bed, &owner).len(), usize::from(lane == DataPathKind::Tc));
            assert!(bed.cluster.terminate(&owner, CLUSTER_STATE_WAIT_TIMEOUT).unwrap().success());
            assert!(!bpf_pin_directory(bed, &owner).exists(), "{lane:?}");
            assert_eq!(data_path_devices(bed, &owner), Vec::<String>::new());
        });
    }
}

#[test]
fn ebpf_program_of_a_killed_owner_stops_at_lease_expiry_and_cleanup_removes_it() {
    for lane in KERNEL_DATA_PATHS {
        with_cluster_on_data_path(lane, |bed| {
            let owner = bed.wait_for_owner();
            // This client has a static neighbour entry for the killed owner and ignores
            // announcements.
            let pinned_client = bed.host("watch");
            pinned_client
                .set_neighbour(
                    SERVICE_SEGMENT,
                    vip(0),
                    bed.host(&owner).interface_on_segment(SERVICE_SEGMENT).mac,
                )
                .unwrap();
            let stream =
                UdpStream::start(pinned_client, udp_echo_address(0), UdpStreamSettings::default()).unwrap();
            assert!(stream.wait_for_replies(100, CLUSTER_STATE_WAIT_TIMEOUT), "{:?}", stream.report());
            let killed = bed.cluster.sigkill(&owner);
            bed.wait_for_owner_other_than(&owner);
            std::thread::sleep(RELAXED_LEASE_DURATION + TIMING_TOLERANCE + Duration::from_millis(500));
            let report = stream.stop();
            let silence = report.gaps.last().expect("the killed owner should have stopped forwarding");
            assert!(
                silence.started_at <= killed + RELAXED_LEASE_DURATION + TIMING_TOLERANCE
                    && silence.lost >= 500,
                "{lane:?}: forwarded without a lease; killed at {killed:?}: {report:?}"
            );
            let claim_log = bed.vip_claims();
            let last = claim_log.last_claim_by_host(&owner).map_or(killed, |c| c.received_at);
            assert!(
                last <= killed + RELAXED_LEASE_DURATION + TIMING_TOLERANCE,
                "{lane:?}: answered {:?} after the daemon was killed",
                last - killed
            );

            assert!(
                bpf_pin_directory(bed, &owner).exists(),
                "{lane:?}: the program should stay pinned after a crash"
            );
            let file = bed.cluster.node_file_path(&owner).display().to_string();
            let cleaned = bed.cluster.run_offline_cli_command(&owner, &["cleanup", "-c", &file]).unwrap();
            assert!(cleaned.status.success(), "{cleaned:?}");
            assert!(!bpf_pin_directory(bed, &owner).exists(), "{lane:?}");
        });
    }
}

/// Regression test: `cleanup` looked only at the interfaces in the node configuration file. If the
/// configured interface had changed since a crash, it missed the leftover eBPF programs. Given
/// another node's file, it removed a running daemon's pinned BPF link.
#[test]
fn cleanup_removes_only_orphaned_programs_regardless_of_the_configured_interface() {
    for lane in KERNEL_DATA_PATHS {
        with_cluster_on_data_path(lane, |bed| {
            let file = bed.cluster.node_file_path("lb1").to_owned();
            let text = std::fs::read_to_string(&file).unwrap();
            let other = bed.cluster.lab.dir().join("other.toml");
            let cleanup = |bed: &TestBed, text: &str| {
                std::fs::write(&other, text).unwrap();
                let cleaned = bed
                    .cluster
                    .run_offline_cli_command("lb1", &["cleanup", "-c", &other.display().to_string()])
                    .unwrap();
                assert!(cleaned.status.success(), "{lane:?}: {cleaned:?}");
                cleaned.stdout
            };
            // Create a node configuration file with the same interface but a different `run_dir`,
            // in which no daemon is running.
            let not_running = text.replacen("/run\"", "/run-of-another\"", 1);
            assert_ne!(not_running, text);
            assert_eq!(cleanup(bed, &not_running), "nothing to clean up\n", "{lane:?}");
            assert!(bpf_pin_directory(bed, "lb1").exists(), "{lane:?}: a running daemon has lost its pin");

            bed.cluster.sigkill("lb1");
            assert!(
                bpf_pin_directory(bed, "lb1").exists(),
                "{lane:?}: the program should stay pinned after a crash"
            );
            let moved = text.replace("interface = \"eth0\"", "interface = \"eth7\"");
            assert_ne!(moved, text);
            assert!(cleanup(bed, &moved).starts_with("removed "), "{lane:?}");
            assert!(!bpf_pin_directory(bed, "lb1").exists(), "{lane:?}");
        });
    }
}

/// Regression test: a second daemon replaced the eBPF program of a running daemon. The VIP stayed
/// unreachable even after the second daemon had exited. Meanwhile, the first daemon still reported
/// itself as an eligible owner.
#[test]
fn second_daemon_cannot_use_the_interface_of_a_running_daemon() {
    for lane in KERNEL_DATA_PATHS {
        with_cluster_on_data_path(lane, |bed| {
            let owner = bed.wait_for_owner();
            let stream = bed.start_udp_stream();
            let dir = bed.cluster.lab.dir().join("second");
            std::fs::create_dir_all(&dir).unwrap();
            let file = dir.join("node.toml");
            for second in [lane, DataPathKind::AfPacket] {
                let text = format!(
                    "id = 9\nname = \"second\"\nrole = \"balancer\"\ndata_dir = \"{0}/data\"\nrun_dir = \"{0}/run\"\n\
                     [service]\ninterface = \"eth0\"\nlane = \"{1}\"\n",
                    dir.display(),
                    second.as_str()
                );
                std::fs::write(&file, text).unwrap();
                let path = file.display().to_string();
                let refused = bed.cluster.run_offline_cli_command(&owner, &["check", "-c", &path]).unwrap();
                assert_eq!(refused.status.code(), Some(1), "{refused:?}");
                let output_text = refused.stdout + &refused.stderr;
                assert!(output_text.contains("interface eth0: another running komainu"), "{output_text}");
                let mut command = Command::new(bed.cluster.binary());
                command.args(["run", "-c", &path]);
                let log = dir.join("log");
                let process = bed.host(&owner).start_process("second", command, &log).unwrap();
                let ended = process.wait(CLUSTER_STATE_WAIT_TIMEOUT);
                let output_text = std::fs::read_to_string(&log).unwrap();
                assert_eq!(ended.and_then(|status| status.code()), Some(1), "{output_text}");
                assert!(output_text.contains("interface eth0: another running komainu"), "{output_text}");
            }
            // The first daemon's node file still passes the check, and the daemon keeps forwarding.
            let own = bed.cluster.node_file_path(&owner).display().to_string();
            let checked = bed.cluster.run_offline_cli_command(&owner, &["check", "-c", &own]).unwrap();
            assert!(checked.status.success(), "{checked:?}");
            assert!(
                stream.wait_for_replies(300, CLUSTER_STATE_WAIT_TIMEOUT),
                "{lane:?}: {:?}",
                stream.report()
            );
            assert_eq!(bed.wait_for_owner(), owner);
        });
    }
}

#[test]
fn restart_replaces_the_ebpf_program_left_by_a_crash() {
    for lane in KERNEL_DATA_PATHS {
        with_cluster_on_data_path(lane, |bed| {
            for _ in 0..2 {
                let owner = bed.wait_for_owner();
                let stream = bed.start_udp_stream();
                bed.cluster.sigkill(&owner);
                bed.cluster.start(&owner).unwrap();
                bed.cluster.wait_until_cluster_formed(CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
                bed.wait_for_owner();
                assert!(
                    stream.wait_for_replies(300, CLUSTER_STATE_WAIT_TIMEOUT),
                    "{lane:?}: {:?}",
                    stream.report()
                );
            }
            let pinned = std::fs::read_dir(bpf_pin_directory(bed, "lb1")).unwrap().count();
            // XDP has a tc program beside it.
            assert_eq!(pinned, if lane == DataPathKind::Xdp { 2 } else { 1 }, "{lane:?}");
        });
    }
}
