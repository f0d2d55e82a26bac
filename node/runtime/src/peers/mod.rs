//! Sends queries to other nodes.

pub mod node_addresses;

use std::time::Duration;

use komainu_cluster::ClusterHandle;
use komainu_proto::cluster::{NodeAnswer, NodeQuery, node_answer::Answer, node_query::Query};
use komainu_proto::domain::NodeId;
use prost::Message;

/// Returns the response of `node`, which may be this node. Returns `None` if no response arrives
/// within `timeout`.
pub async fn query_peer(
    cluster: &ClusterHandle,
    node: NodeId,
    query: Query,
    timeout: Duration,
) -> Option<Answer> {
    let request = NodeQuery { query: Some(query) }.encode_to_vec().into();
    let response = tokio::time::timeout(timeout, cluster.query_node(node, request)).await;
    NodeAnswer::decode(response.ok()?.ok()?).ok()?.answer
}

/// Queries several nodes at once, and returns the responses that arrive within `timeout`, sorted by
/// node ID.
pub async fn query_peers(
    cluster: &ClusterHandle,
    nodes: impl IntoIterator<Item = NodeId>,
    query: Query,
    timeout: Duration,
) -> Vec<(NodeId, Answer)> {
    let mut queries = tokio::task::JoinSet::new();
    for node in nodes {
        let (cluster, query) = (cluster.clone(), query.clone());
        queries.spawn(async move { Some((node, query_peer(&cluster, node, query, timeout).await?)) });
    }
    let mut responses: Vec<_> = queries.join_all().await.into_iter().flatten().collect();
    responses.sort_by_key(|(node, _)| *node);
    responses
}
