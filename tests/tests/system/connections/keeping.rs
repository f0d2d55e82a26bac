//! By default, a backend that fails its check keeps its connections for as long as its host responds.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use komainu_lab::Lab;
use komainu_lab::cluster::document::Service;
use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, ClusterConfigBuilder, wait_for};
use komainu_lab::standard::{self, ECHO_PORT};
use komainu_tests::faults::power;
use komainu_tests::nftables::load_nftables_rules;
use komainu_tests::{GROUP_NAME, RESPONSE_TIMEOUT, TestBed, topology_with_backends, vip};

use crate::flow_sync::wait_for_flow_sync;

/// The mode and port of each service. Each exists for IPv4 and IPv6.
const SERVICES: [(&str, u16); 3] = [("nat", 5001), ("tcp", 5002), ("dsr", ECHO_PORT)];
const FAMILIES: [usize; 2] = [0, 1];
/// Three checks must time out first, and the client's retransmissions then come at long intervals.
const RESET_TIMEOUT: Duration = Duration::from_secs(40);

fn build_cluster_config(lab: &Lab) -> ClusterConfigBuilder {
    let mut config = ClusterConfigBuilder::default().with_group(standard::web_group(lab));
    for family in FAMILIES {
        for (mode, port) in SERVICES {
            let name = format!("{mode}-{family}");
            let service = standard::standard_service(lab, &name, vip(family), port, "tcp", mode, ECHO_PORT);
            config = config.with_service(Service { health_toml: "type = 'tcp'\n".to_owned(), ..service });
        }
    }
    config
}

fn connect(bed: &TestBed, address: SocketAddr) -> io::Result<TcpStream> {
    let stream = bed.client().run_in_namespace(|| TcpStream::connect_timeout(&address, RESPONSE_TIMEOUT))?;
    stream.set_read_timeout(Some(RESET_TIMEOUT))?;
    exchange(&stream)?;
    Ok(stream)
}

/// Sends a byte, and reads until it has come back.
fn exchange(mut stream: &TcpStream) -> io::Result<()> {
    stream.write_all(b"?")?;
    let mut received = [0];
    while received != *b"?" {
        stream.read_exact(&mut received)?;
    }
    Ok(())
}

fn open_sessions(bed: &TestBed) -> Vec<(SocketAddr, TcpStream)> {
    let mut sessions = Vec::new();
    for family in FAMILIES {
        for (mode, port) in SERVICES {
            let address = SocketAddr::from((vip(family), port));
            let stream = wait_for(mode, CLUSTER_STATE_WAIT_TIMEOUT, || {
                connect(bed, address).map_err(|e| e.to_string())
            });
            sessions.push((address, stream.unwrap()));
        }
    }
    sessions
}

fn add_firewall_rule(bed: &TestBed, rule: &str) {
    let rules =
        format!("table inet test {{\nchain input {{\ntype filter hook input priority 0\n{rule}\n}}\n}}\n");
    load_nftables_rules(bed.host("be1"), &rules).unwrap();
}

/// Gives the backend's new connections the nftables verdict `verdict`, and waits until it is down.
fn stop_accepting(bed: &TestBed, verdict: &str) {
    add_firewall_rule(bed, &format!("tcp dport {ECHO_PORT} tcp flags & (syn | ack) == syn {verdict}"));
    for family in FAMILIES {
        for (mode, _) in SERVICES {
            let service = format!("{mode}-{family}");
            bed.cluster.wait_for_backend_health(&service, "be1", "down", RESET_TIMEOUT).unwrap();
        }
    }
}

fn assert_only_open_sessions_are_served(bed: &TestBed, sessions: &[(SocketAddr, TcpStream)]) {
    for (address, stream) in sessions {
        wait_for("a new client to be rejected", CLUSTER_STATE_WAIT_TIMEOUT, || {
            match connect(bed, *address) {
                Err(error) if !is_timeout(&error) => Ok(()),
                other => Err(format!("{address}: {other:?}")),
            }
        })
        .unwrap();
        exchange(stream).unwrap_or_else(|error| panic!("the session at {address} was cut: {error}"));
    }
}

fn assert_power_loss_ends_sessions(bed: &TestBed, sessions: &[(SocketAddr, TcpStream)]) {
    power::switch_off(&bed.cluster.lab, &["be1"]).unwrap();
    for (address, stream) in sessions {
        let error = exchange(stream).unwrap_err();
        assert!(!is_timeout(&error), "the session at {address} still waits");
    }
}

fn is_timeout(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::TimedOut | ErrorKind::WouldBlock)
}

#[test]
fn sessions_survive_a_graceful_stop_and_a_switchover_and_end_with_the_host() {
    let mut bed = TestBed::with_long_leases(topology_with_backends(1));
    let owner = bed.form_cluster(build_cluster_config);
    let sessions = open_sessions(&bed);
    let shown = bed.cluster.cli_expect_success(&owner, &["service", "show", "nat-0"]).unwrap();

    stop_accepting(&bed, "reject with tcp reset");
    assert_only_open_sessions_are_served(&bed, &sessions);
    assert!(shown.stdout.contains("keep_if_reachable"), "{shown:?}");
    assert!(!bed.cluster.status(&owner).unwrap().has_warning("backend_busy"));

    wait_for_flow_sync(&bed, &owner);
    bed.cluster.cli_expect_success(&owner, &["switchover", GROUP_NAME]).unwrap();
    bed.wait_for_owner_other_than(&owner);
    assert_only_open_sessions_are_served(&bed, &sessions);
    assert_power_loss_ends_sessions(&bed, &sessions);
}

/// The firewall of Windows drops ping, and connections to a closed port.
#[test]
fn firewalled_host_keeps_its_sessions_after_a_cold_start_without_the_standby() {
    let mut bed = TestBed::with_long_leases(topology_with_backends(1));
    add_firewall_rule(&bed, "icmp type echo-request drop\nicmpv6 type echo-request drop");
    bed.form_cluster(build_cluster_config);
    for node in bed.cluster.node_names() {
        bed.cluster.kill_daemon_and_monitor(&node);
    }
    for node in ["lb1", "wit"] {
        bed.cluster.start(node).unwrap();
    }
    bed.wait_for_owner_other_than("lb2");
    let sessions = open_sessions(&bed);

    stop_accepting(&bed, "drop");
    assert_only_open_sessions_are_served(&bed, &sessions);
    assert_power_loss_ends_sessions(&bed, &sessions);
}
