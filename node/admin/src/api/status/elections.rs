//! Waits for an election to end, so that a request does not take it for a fault.
//!
//! Leadership follows the owner, so even a planned switchover leaves the nodes without a leader for a
//! few milliseconds.

use std::time::{Duration, Instant};

use komainu_cluster::{ClusterHandle, ClusterView};

/// An election takes a few round trips and disk writes. A longer lack of a leader is reported.
const MAX_WAIT: Duration = Duration::from_millis(250);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Returns this node's view of the cluster, after waiting up to [`MAX_WAIT`] for a leader.
pub(crate) async fn view_after_election(cluster: &ClusterHandle) -> ClusterView {
    wait_for_election(|| cluster.current_cluster_view(), MAX_WAIT).await
}

async fn wait_for_election(mut read_view: impl FnMut() -> ClusterView, timeout: Duration) -> ClusterView {
    let deadline = Instant::now() + timeout;
    loop {
        let view = read_view();
        if !may_be_electing(&view) || Instant::now() >= deadline {
            return view;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn may_be_electing(view: &ClusterView) -> bool {
    let mut peers = view.members.iter().filter(|member| member.node.id != view.node.id);
    view.leader.is_none() && peers.any(|peer| peer.alive && peer.is_voter)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::status::warnings::tests::healthy_view;

    fn leaderless_view() -> ClusterView {
        ClusterView { leader: None, ..healthy_view() }
    }

    async fn finds_leader(views: Vec<ClusterView>, timeout: Duration) -> bool {
        let mut views = views.into_iter();
        let view = wait_for_election(|| views.next().unwrap(), timeout).await;
        view.leader.is_some()
    }

    #[tokio::test]
    async fn only_a_short_election_is_awaited() {
        let minute = Duration::from_secs(60);
        let election = vec![leaderless_view(), leaderless_view(), healthy_view()];
        assert!(finds_leader(election.clone(), minute).await);
        assert!(!finds_leader(election, POLL_INTERVAL).await);

        let mut alone = leaderless_view();
        alone.members[1..].iter_mut().for_each(|member| member.alive = false);
        assert!(!finds_leader(vec![alone, healthy_view()], minute).await);
    }
}
