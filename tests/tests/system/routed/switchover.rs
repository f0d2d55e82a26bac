//! In a planned switchover, the router may send a SYN to one balancer and its reply to the other.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use komainu_lab::Host;
use komainu_lab::cluster::document::Group;
use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, ClusterConfigBuilder, wait_for};
use komainu_lab::standard::{self, ECHO_PORT, HTTP_PORT};
use komainu_lab::topology::{SERVICE_SEGMENT, StandardTopology};
use komainu_lab::traffic::http::{RequestLoop, get};
use komainu_packet::lane::DataPathKind;
use komainu_tests::bird::{self, ROUTED_VIPS};
use komainu_tests::kit::{Client, Connection};
use komainu_tests::{
    GROUP_NAME, RESPONSE_TIMEOUT, TestBed, TestCpuDemand, with_data_path, with_tolerant_health_checks,
};

use super::lost_traffic::replace_route;
use super::{count_announced_vips, nat_services_config, wait_until_vip_routes_move};

const ROUTED_SNAT_ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 177, 0, 101));
const CONNECTIONS_PER_PATH: usize = 10;

fn unstarted_test_bed() -> TestBed {
    let topology = StandardTopology { has_remote_client: true, ..StandardTopology::default() };
    TestBed::new_stopped(TestCpuDemand::Shared, topology)
}

/// Returns how many SYNs a host has retransmitted.
fn count_retransmitted_syns(host: &Host) -> u64 {
    let text = host.run_in_namespace(|| std::fs::read_to_string("/proc/thread-self/net/netstat")).unwrap();
    let mut lines = text.lines().filter(|line| line.starts_with("TcpExt:")).map(|line| line.split(' '));
    let mut counters = lines.next().unwrap().zip(lines.next().unwrap());
    counters.find(|(name, _)| *name == "TCPSynRetrans").unwrap().1.parse().unwrap()
}

/// Opens a connection to the echo service, and waits for the backend's greeting.
fn connect(host: &Host) -> Connection {
    let session = Client::new((ROUTED_VIPS[0], ECHO_PORT).into()).on(host).open_session().unwrap();
    assert!(session.greeting.starts_with("be"));
    session.connection
}

/// Static routes stand in for BGP, so that the test decides which balancer gets which packets.
fn split_handshakes_need_no_second_syn() {
    let mut bed = unstarted_test_bed();
    for node in ["lb1", "lb2"] {
        bed.cluster.append_node_config(node, "[routing]\ndaemon = \"other\"\n").unwrap();
    }
    for node in bed.cluster.node_names() {
        bed.cluster.append_to_config_table(&node, "timing", "grace_ms = 4000").unwrap();
    }
    let former = bed.form_cluster(|lab| {
        let service =
            standard::standard_service(lab, "talk", ROUTED_VIPS[0], ECHO_PORT, "tcp", "nat", ECHO_PORT);
        let group = Group {
            vips: ROUTED_VIPS.to_vec(),
            snat_addresses: vec![ROUTED_SNAT_ADDRESS],
            extra_toml: "announce = \"route\"".to_owned(),
            ..standard::web_group(lab)
        };
        ClusterConfigBuilder::default().with_group(group).with_service(with_tolerant_health_checks(service))
    });
    let (successor, router, far) = (bed.other_balancer(&former), bed.host("router"), bed.host("far"));
    for scope in ["all", "eth0"] {
        router.set_sysctl(&format!("ipv4/conf/{scope}/send_redirects"), "0").unwrap();
    }
    let route_through = |requests: &str, replies: &str| {
        for (address, node) in [(ROUTED_VIPS[0], requests), (ROUTED_SNAT_ADDRESS, replies)] {
            replace_route(router, &format!("{address} via {}", bed.host(node).ipv4_address(SERVICE_SEGMENT)));
        }
    };
    route_through(&former, &former);
    let mut connections = vec![connect(far)];
    let retransmitted = count_retransmitted_syns(far);

    std::thread::scope(|scope| {
        scope.spawn(|| bed.cluster.cli_expect_success("wit", &["switchover", GROUP_NAME]).unwrap());
        wait_for("the new owner's routes", CLUSTER_STATE_WAIT_TIMEOUT, || {
            if count_announced_vips(&bed, &successor) == 2 { Ok(()) } else { Err(String::new()) }
        })
        .unwrap();
        for (requests, replies) in [(&former, &successor), (&successor, &former)] {
            route_through(requests, replies);
            for _ in 0..CONNECTIONS_PER_PATH {
                connections.push(connect(far));
                assert_eq!(count_retransmitted_syns(far), retransmitted, "with the SYN through {requests}");
            }
        }
    });

    // The new owner must know the connections as established, or they would expire while they are idle.
    route_through(&successor, &successor);
    wait_for("established connections", CLUSTER_STATE_WAIT_TIMEOUT, || {
        let flows = bed.cluster.cli_expect_success(&successor, &["flows"]).unwrap().stdout;
        if flows.matches("established").count() >= connections.len() { Ok(()) } else { Err(flows) }
    })
    .unwrap();
    for connection in &mut connections {
        connection.send("hello\n").unwrap();
        assert_eq!(connection.next_line().unwrap(), "hello");
    }
}

#[test]
fn split_handshakes_need_no_second_syn_on_tc() {
    with_data_path(DataPathKind::Tc, split_handshakes_need_no_second_syn);
}

#[test]
fn split_handshakes_need_no_second_syn_on_af_packet() {
    with_data_path(DataPathKind::AfPacket, split_handshakes_need_no_second_syn);
}

#[test]
#[ignore = "long"]
fn ten_switchovers_with_bird_delay_no_connection() {
    let mut bed = unstarted_test_bed();
    let _birds = ["router", "lb1", "lb2"].map(|host| bird::start_bird(&bed.cluster.lab, host));
    for node in ["lb1", "lb2"] {
        let section = bird::routing_config_section(&bed.cluster.lab, node);
        bed.cluster.append_node_config(node, &section).unwrap();
    }
    let mut owner = bed.form_cluster(nat_services_config);
    let (far, target) = (bed.host("far"), SocketAddr::new(ROUTED_VIPS[0], HTTP_PORT));
    wait_for("a response", CLUSTER_STATE_WAIT_TIMEOUT, || {
        far.run_in_namespace(|| get(target, "/", RESPONSE_TIMEOUT)).map_err(|e| e.to_string())
    })
    .unwrap();
    let retransmitted = count_retransmitted_syns(far);
    let requests = RequestLoop::start(far, target, Duration::from_millis(10), RESPONSE_TIMEOUT);
    for _ in 0..10 {
        wait_for("a switchover", CLUSTER_STATE_WAIT_TIMEOUT, || {
            bed.cluster.cli_expect_success("wit", &["switchover", GROUP_NAME]).map_err(|e| e.to_string())
        })
        .unwrap();
        let successor = bed.wait_for_owner_other_than(&owner);
        wait_until_vip_routes_move(&bed, &successor, &owner);
        owner = successor;
    }
    let (counts, delayed) = (requests.stop(), count_retransmitted_syns(far) - retransmitted);
    println!("{delayed} of {} connections needed a second SYN", counts.success_count());
    assert_eq!((counts.failed, delayed), (0, 0), "{counts:?}");
}
