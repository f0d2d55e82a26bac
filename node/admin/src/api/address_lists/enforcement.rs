//! Waits until the balancers enforce an update of an address list.

use std::time::Duration;

use komainu_proto::cluster::{DetailsQuery, node_answer::Answer, node_query::Query};
use komainu_proto::domain::NodeId;
use komainu_runtime::balancer::Balancer;
use tokio::time::{Instant, sleep, timeout};

use crate::api::context::Context;
use crate::api::query::query_node;
use crate::api::status::failures::balancers;

/// The longest wait for all balancers together. It allows for the largest list, and is shorter than a command's timeout.
const MAX_WAIT: Duration = Duration::from_secs(20);
/// The time limit for one query to a balancer.
const QUERY_TIMEOUT: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Returns the Raft log index up to which this node's data path and proxy enforce the address lists.
pub(in crate::api) fn enforced_index(balancer: &Balancer) -> u64 {
    let installed: u64 = balancer.data_path.data_path_state().installed_raft_log_index();
    match balancer.cluster_state().listeners.is_empty() {
        true => installed,
        false => installed.min(balancer.proxy_statistics.address_lists_raft_index()),
    }
}

/// Waits until every reachable balancer enforces the lists of the Raft log index `index`. Returns a note if one has not
/// confirmed that within [`MAX_WAIT`].
pub(super) async fn wait_until_enforced(context: &Context, index: u64) -> Option<String> {
    let deadline: Instant = Instant::now() + MAX_WAIT;
    loop {
        let view = context.cluster.current_cluster_view();
        let mut late: Vec<&str> = Vec::new();
        for (node, name, is_alive) in balancers(&view).collect::<Vec<_>>() {
            if is_alive && !enforces(context, node, index).await {
                late.push(name);
            }
        }
        if late.is_empty() {
            return None;
        }
        if Instant::now() >= deadline {
            let names: String = late.join(", ");
            let seconds: u64 = MAX_WAIT.as_secs();
            return Some(format!(
                "The list is stored, but after {seconds} s it is not yet confirmed as active on {names}."
            ));
        }
        sleep(POLL_INTERVAL).await;
    }
}

async fn enforces(context: &Context, node: NodeId, index: u64) -> bool {
    let query = query_node(context, node, Query::AddressListsIndex(DetailsQuery {}));
    matches!(timeout(QUERY_TIMEOUT, query).await, Ok(Ok(Answer::AddressListsIndex(enforced))) if enforced >= index)
}
