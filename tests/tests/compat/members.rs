//! Nodes that were removed from the cluster.

use komainu_lab::cluster::CLUSTER_STATE_WAIT_TIMEOUT;
use komainu_tests::{GROUP_NAME, TestBed, TestCpuDemand};

use super::wait_for_warning;

/// Regression test: neither the cluster nor the removed node showed a warning, and the removed node
/// reported itself as a voter and as the owner.
#[test]
fn node_removed_while_down_shows_a_warning_and_can_rejoin() {
    let mut bed = TestBed::start_web_cluster(TestCpuDemand::Shared);
    let gone = bed.wait_for_owner();
    let stays = bed.other_balancer(&gone);
    bed.cluster.sigkill(&gone);
    bed.wait_for_owner_other_than(&gone);
    bed.cluster.cli_expect_success(&stays, &["node", "leave", &gone]).unwrap();
    bed.cluster.start(&gone).unwrap();

    let here = wait_for_warning(&bed, &gone, "node_removed");
    let there = wait_for_warning(&bed, &stays, "node_not_member");
    let status = bed.cluster.status(&gone).unwrap();
    let own = status.cluster.members.iter().find(|m| m.name == gone).unwrap();
    assert!(!own.voter && status.owner(GROUP_NAME) != Some(&*gone), "{status:?}");

    // The cluster's warning and the removed node's warning must suggest the same `komainu node
    // join` command, and that command must work.
    let command = |notice: &str| {
        let quoted = notice.split('`').find(|part| part.starts_with("komainu node join"));
        quoted.unwrap().strip_prefix("komainu ").unwrap().to_owned()
    };
    assert_eq!(command(&here), command(&there));
    let words: Vec<String> = command(&there).split(' ').map(str::to_owned).collect();
    let words: Vec<&str> = words.iter().map(String::as_str).collect();
    bed.cluster.cli_expect_success(&stays, &words).unwrap();
    bed.cluster.wait_until_cluster_formed(CLUSTER_STATE_WAIT_TIMEOUT).unwrap();
    for node in [&gone, &stays] {
        let quiet = |s: &komainu_lab::cluster::status::Status| {
            !s.has_warning("node_not_member") && !s.has_warning("not_admitted")
        };
        bed.cluster.wait_for_status(node, "the warning to clear", CLUSTER_STATE_WAIT_TIMEOUT, quiet).unwrap();
    }
}
