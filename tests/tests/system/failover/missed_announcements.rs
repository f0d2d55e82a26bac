//! Tests the recovery of a neighbour that missed the VIP announcements after a failover.

use std::process::Command;
use std::time::{Duration, Instant};

use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, wait_for};
use komainu_lab::mac_string;
use komainu_lab::topology::SERVICE_SEGMENT;
use komainu_lab::traffic::stream::{UdpStream, UdpStreamSettings};
use komainu_tests::{GROUP_NAME, TestBed, TestCpuDemand, udp_echo_address, vip};

/// The approximate delay after a failover until the new owner's VIP announcements (gratuitous ARP)
/// pause for a long time. The owner announces at 12.1 s, and not again until 20.9 s.
const TIME_UNTIL_VIP_ANNOUNCEMENTS_PAUSE: Duration = Duration::from_secs(12);
/// Time limit for recovery. It ends well before the next scheduled announcement.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(4);

/// Regression test: a router kept sending to the former owner for up to a minute.
#[test]
fn neighbour_that_missed_a_failover_gets_a_new_announcement() {
    let bed = TestBed::start_web_cluster(TestCpuDemand::MostlyIdle);
    let owner = bed.wait_for_owner();
    bed.cluster.cli_expect_success("wit", &["switchover", GROUP_NAME]).unwrap();
    let after = bed.wait_for_owner_other_than(&owner);
    wait_for("a pause between announcements", CLUSTER_STATE_WAIT_TIMEOUT, || {
        let claim_log = bed.vip_claims();
        let all = claim_log.announcements(&after, vip(0));
        let over = all.first().zip(all.last()).map(|(first, last)| last.received_at - first.received_at);
        if over.is_some_and(|t| t >= TIME_UNTIL_VIP_ANNOUNCEMENTS_PAUSE) {
            Ok(())
        } else {
            Err(format!("{over:?}"))
        }
    })
    .unwrap();

    let client = bed.client();
    let interface = client.interface_on_segment(SERVICE_SEGMENT).name.as_str();
    let mac = mac_string(bed.host(&owner).interface_on_segment(SERVICE_SEGMENT).mac);
    // The client's kernel ignores updates to a neighbour entry that is younger than `locktime`.
    client.set_sysctl(&format!("ipv4/neigh/{interface}/locktime"), "0").unwrap();
    for family in [0, 1] {
        let vip = vip(family).to_string();
        let entry = ["neigh", "replace", &vip, "lladdr", &mac, "nud", "reachable", "dev", interface];
        assert!(client.run_in_namespace(|| Command::new("ip").args(entry).status()).unwrap().success());
    }
    let began = Instant::now();
    let streams = [0, 1].map(|family| {
        UdpStream::start(client, udp_echo_address(family), UdpStreamSettings::default()).unwrap()
    });
    let wait_for_replies = |count: u64| {
        for stream in &streams {
            assert!(stream.wait_for_replies(count, CLUSTER_STATE_WAIT_TIMEOUT), "{:?}", stream.report());
        }
    };
    wait_for_replies(1);
    let took = began.elapsed();
    println!("served after {took:?}");
    assert!(took < RECOVERY_TIMEOUT, "{took:?}");
    wait_for_replies(300);
}
