//! Tests how a node shuts down on a signal.

use std::io::Write;
use std::os::unix::net::UnixStream;

use komainu_lab::cluster::CLUSTER_STATE_WAIT_TIMEOUT;
use komainu_tests::{TestBed, TestCpuDemand};
use nix::sys::signal::Signal;

/// A graceful shutdown cannot finish if no other node can take over. A second signal then ends the
/// process.
#[test]
fn second_signal_terminates_the_node_immediately() {
    for (first, second) in [(Signal::SIGTERM, Signal::SIGTERM), (Signal::SIGINT, Signal::SIGINT)] {
        let bed = TestBed::start_web_cluster(TestCpuDemand::Shared);
        let owner = bed.wait_for_owner();
        // Prolong the shutdown with an admin API request whose body never arrives. The node waits
        // two seconds for that request, in addition to one second for its peers.
        let socket = bed.cluster.lab.dir().join(&owner).join("run/admin.sock");
        let mut unfinished = UnixStream::connect(socket).unwrap();
        let head = "POST /v1/Status HTTP/1.1\r\nhost: localhost\r\ncontent-type: application/json\r\ncontent-length: 2\r\n\r\n";
        unfinished.write_all(head.as_bytes()).unwrap();
        for other in bed.cluster.node_names().iter().filter(|n| **n != owner) {
            bed.cluster.send_signal_to_node(other, Signal::SIGSTOP);
        }
        bed.cluster.send_signal_to_node(&owner, first);
        bed.cluster
            .wait_for_log_line(&owner, &["stopping: handing over"], CLUSTER_STATE_WAIT_TIMEOUT)
            .unwrap();
        bed.cluster.send_signal_to_node(&owner, second);
        let status =
            bed.cluster.node_process(&owner).wait(CLUSTER_STATE_WAIT_TIMEOUT).expect("the node should exit");
        let log = bed.cluster.node_log(&owner);
        assert_eq!(status.code(), Some(1), "{log}");
        assert!(log.contains("received a second signal"), "{log}");
        assert!(!log.contains("exiting anyway"), "{log}");
        for other in bed.cluster.node_names().iter().filter(|n| **n != owner) {
            bed.cluster.send_signal_to_node(other, Signal::SIGCONT);
        }
    }
}
