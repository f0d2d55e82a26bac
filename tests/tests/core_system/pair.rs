//! One balancer of a pair without a witness fails and returns.

use komainu_lab::cluster::{CLUSTER_STATE_WAIT_TIMEOUT, wait_for};
use komainu_lab::topology::{CLUSTER_SEGMENT, SERVICE_SEGMENT};
use komainu_tests::fixtures::pair::{
    apply_service_named_for_node, has_service, start_pair, wait_for_standalone_mode,
};

#[test]
fn survivor_enters_standalone_mode_and_leaves_it_when_its_peer_returns() {
    let mut bed = start_pair("availability");
    let owner = bed.wait_for_owner();
    let other = bed.other_balancer(&owner);
    assert_eq!(bed.cluster.status(&owner).unwrap().cluster.quorum, "pair-availability");
    let refused = bed.cluster.run_cli_on_node(&other, &["node", "force", "--yes"]).unwrap();
    assert!(!refused.status.success() && refused.stderr.contains("is reachable"), "{refused:?}");

    let stream = bed.start_udp_stream();
    for network in [SERVICE_SEGMENT, CLUSTER_SEGMENT] {
        bed.cluster.lab.unplug_cable(&owner, network).unwrap();
    }
    let died = bed.cluster.sigkill(&owner);
    wait_for_standalone_mode(&bed, &other, true);
    assert!(stream.wait_for_replies(300, CLUSTER_STATE_WAIT_TIMEOUT), "{:?}", stream.report());
    println!("replaced after {:?}", stream.stop().longest_packet_loss_after(died));
    let status = bed.cluster.status(&other).unwrap();
    assert!(status.has_warning("standalone_mode"), "{:?}", status.notices);
    let service = apply_service_named_for_node(&bed, &other);

    for network in [SERVICE_SEGMENT, CLUSTER_SEGMENT] {
        bed.cluster.lab.plug_cable(&owner, network).unwrap();
    }
    bed.cluster.start(&owner).unwrap();
    bed.cluster.wait_until_cluster_formed(CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
    wait_for_standalone_mode(&bed, &other, false);
    wait_for("the returning node to receive the change", CLUSTER_STATE_WAIT_TIMEOUT, || {
        if has_service(&bed, &owner, &service) { Ok(()) } else { Err("not yet".to_owned()) }
    })
    .unwrap();
    assert_eq!(bed.wait_for_owner(), other);
    assert!(bed.start_udp_stream().wait_for_replies(100, CLUSTER_STATE_WAIT_TIMEOUT));
}
