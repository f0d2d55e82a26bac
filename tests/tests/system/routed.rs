//! VIPs announced by BGP. BIRD runs on two balancers and on the router between them and the
//! clients.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::process::Command;
use std::time::{Duration, Instant};

use komainu_lab::Lab;
use komainu_lab::cluster::document::Group;
use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, ClusterConfigBuilder, Status, wait_for};
use komainu_lab::process::Process;
use komainu_lab::standard::{self, BACKEND_HTTP_PORT, ECHO_PORT, HTTP_PORT};
use komainu_lab::topology::StandardTopology;
use komainu_lab::traffic::http::get;
use komainu_lab::traffic::stream::{UdpStream, UdpStreamReport, UdpStreamSettings};
use komainu_tests::bird::{self, ROUTED_VIPS};
use komainu_tests::faults::cut_power;
use komainu_tests::{GROUP_NAME, RESPONSE_TIMEOUT, TestBed, TestCpuDemand};
use nix::sys::signal::Signal;

mod lost_traffic;
mod switchover;

/// The maximum number of datagrams that may be lost to scheduling delays in a planned switchover.
const MAX_LOST_DATAGRAMS: u64 = 2;
/// Limit for the outage after the owner dies, on an overloaded machine.
const MAX_FAILOVER_OUTAGE: Duration = Duration::from_secs(4);

/// Returns HTTP and UDP echo services in mode `nat`, for both address families.
fn nat_services_config(lab: &Lab) -> ClusterConfigBuilder {
    let group = Group {
        vips: ROUTED_VIPS.to_vec(),
        extra_toml: "announce = \"route\"".to_owned(),
        ..standard::web_group(lab)
    };
    let mut document = ClusterConfigBuilder::default().with_group(group);
    for (vip, suffix) in ROUTED_VIPS.into_iter().zip(["", "6"]) {
        for (name, port, protocol, backend_port) in
            [("web", HTTP_PORT, "tcp", BACKEND_HTTP_PORT), ("echo", ECHO_PORT, "udp", ECHO_PORT)]
        {
            let name = format!("{name}{suffix}");
            document = document.with_service(standard::standard_service(
                lab,
                &name,
                vip,
                port,
                protocol,
                "nat",
                backend_port,
            ));
        }
    }
    document
}

/// Returns the number of VIPs in the routing table that the host exports to its routing daemon.
fn count_announced_vips(bed: &TestBed, host: &str) -> usize {
    let shown = bed.host(host).run_in_namespace(|| {
        ["-4", "-6"].map(|family| {
            let mut ip = Command::new("ip");
            ip.args([family, "route", "show", "table", "177"]).output().unwrap().stdout
        })
    });
    let shown = shown.map(|text| String::from_utf8(text).unwrap()).concat();
    ROUTED_VIPS.iter().filter(|vip| shown.lines().any(|line| line.starts_with(&format!("{vip} ")))).count()
}

/// Waits until the balancer `here` has routes for the VIPs and the balancer `there` has none.
fn wait_until_vip_routes_move(bed: &TestBed, here: &str, there: &str) {
    let check_routes = || match (count_announced_vips(bed, here), count_announced_vips(bed, there)) {
        (2, 0) => Ok(()),
        announced => Err(format!("{here} and {there} have {announced:?} routes")),
    };
    wait_for("the routes to follow the owner", CLUSTER_STATE_WAIT_TIMEOUT, check_routes).unwrap();
}

/// Runs `change`, which moves the group to the other balancer. Returns the traffic report of a
/// client behind the router.
fn measure_ownership_change(
    bed: &mut TestBed,
    what: &str,
    change: impl FnOnce(&mut TestBed, &str) -> Instant,
) -> UdpStreamReport {
    let before = bed.wait_for_owner();
    let to: SocketAddr = (ROUTED_VIPS[0], ECHO_PORT).into();
    let stream = UdpStream::start(bed.host("far"), to, UdpStreamSettings::default()).unwrap();
    assert!(
        stream.wait_for_replies(300, CLUSTER_STATE_WAIT_TIMEOUT),
        "{what}: no replies: {:?}",
        stream.report()
    );
    let at = change(bed, &before);
    let after = bed.wait_for_owner_other_than(&before);
    wait_until_vip_routes_move(bed, &after, &before);
    assert!(stream.wait_for_replies(300, CLUSTER_STATE_WAIT_TIMEOUT), "{what}: {:?}", stream.report());
    let report = stream.stop();
    println!(
        "{what}: {before} -> {after}, {} lost, {:?}",
        report.lost_datagrams(),
        report.longest_packet_loss_after(at)
    );
    assert!(report.longest_gap() < MAX_FAILOVER_OUTAGE, "{what}: {:?}", report.gaps);
    report
}

#[test]
fn bgp_routes_follow_the_owner_of_a_vip() {
    let mut bed = TestBed::new_stopped(
        TestCpuDemand::Exclusive,
        StandardTopology { has_remote_client: true, ..StandardTopology::default() },
    );
    let mut birds: BTreeMap<String, Process> = BTreeMap::new();
    for host in ["router", "lb1", "lb2"] {
        birds.insert(host.to_owned(), bird::start_bird(&bed.cluster.lab, host));
    }
    for node in ["lb1", "lb2"] {
        let section = bird::routing_config_section(&bed.cluster.lab, node);
        bed.cluster.append_node_config(node, &section).unwrap();
    }
    let owner = bed.form_cluster(nat_services_config);
    let answers = |bed: &TestBed| {
        for vip in ROUTED_VIPS {
            wait_for(&format!("a response from {vip}"), CLUSTER_STATE_WAIT_TIMEOUT, || {
                let answer =
                    bed.host("far").run_in_namespace(|| get((vip, HTTP_PORT).into(), "/", RESPONSE_TIMEOUT));
                answer.map_err(|e| e.to_string())
            })
            .unwrap();
        }
    };
    answers(&bed);

    // If the owner's routing daemon dies, a warning is raised and the VIP does not move.
    birds.remove(&owner);
    let status = bed
        .cluster
        .wait_for_status(&owner, "a warning about the routing daemon", CLUSTER_STATE_WAIT_TIMEOUT, |s| {
            s.warning("routes_not_announced").is_some_and(|w| w.text.contains("BIRD"))
        })
        .unwrap();
    assert_eq!(status.owner(GROUP_NAME), Some(owner.as_str()));
    birds.insert(owner.clone(), bird::start_bird(&bed.cluster.lab, &owner));
    let is_over = |s: &Status| {
        !s.has_warning("routes_not_announced")
            && !s.has_warning("standby_cannot_announce")
            && !s.has_warning("vip_not_exported")
    };
    bed.cluster.wait_for_status(&owner, "the warning to clear", CLUSTER_STATE_WAIT_TIMEOUT, is_over).unwrap();
    answers(&bed);

    // Try up to three times, because a stall of the test machine can cause loss too.
    let mut lost = (0..3).map(|_| {
        let ordered = measure_ownership_change(&mut bed, "switchover", |bed, _| {
            bed.cluster.cli_expect_success("lb1", &["switchover", GROUP_NAME]).unwrap();
            Instant::now()
        });
        ordered.lost_datagrams()
    });
    assert!(lost.any(|lost| lost <= MAX_LOST_DATAGRAMS), "every switchover lost datagrams");

    // The monitor process withdraws the routes of a daemon that is dead or paused.
    measure_ownership_change(&mut bed, "kill -9", |bed, owner| bed.cluster.sigkill(owner));
    bed.start_nodes();
    measure_ownership_change(&mut bed, "SIGSTOP", |bed, owner| {
        let (at, other) = (Instant::now(), bed.other_balancer(owner));
        bed.cluster.send_signal_to_node(owner, Signal::SIGSTOP);
        wait_until_vip_routes_move(bed, &other, owner);
        bed.cluster.send_signal_to_node(owner, Signal::SIGCONT);
        at
    });
    measure_ownership_change(&mut bed, "SIGTERM", |bed, owner| {
        let at = Instant::now();
        assert!(bed.cluster.terminate(owner, CLUSTER_STATE_WAIT_TIMEOUT).unwrap().success());
        at
    });
    bed.start_nodes();

    // After a power loss the router withdraws the routes when BFD times out.
    measure_ownership_change(&mut bed, "power off", |bed, owner| cut_power(&mut bed.cluster, owner).unwrap());
}
