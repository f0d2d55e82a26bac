//! The handle to the history, and what the history needs from the daemon.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use komainu_cluster::{ClusterHandle, ClusterView};
use komainu_proto::admin;
use komainu_proto::cluster::{CountersAnswer, node_answer::Answer, node_query::Query};
use komainu_proto::diagnostics::Warning;
use komainu_proto::domain::{NodeId, Role};
use komainu_state::State;
use tonic::Status;

use crate::series::sampler::ClientResults;
use crate::store::HistoryStore;

/// A handle to the history of the cluster, as this node reaches it.
#[derive(Clone)]
pub struct History {
    /// This node's files.
    pub store: Arc<HistoryStore>,
    /// The handle to the cluster layer.
    pub cluster: ClusterHandle,
    /// The rest of the daemon.
    pub host: Arc<dyn Host>,
    /// Whether this node has a data path. A witness records no traffic.
    pub is_balancer: bool,
    /// The node's data directory.
    pub data_dir: PathBuf,
    /// When the daemon was started.
    pub daemon_started_at: Instant,
}

/// The result of an asynchronous method of [`Host`].
pub type HostFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// The observations and the queries that the daemon provides to the history.
pub trait Host: Send + Sync {
    /// Queries one node. The error is `FAILED_PRECONDITION` if the node rejects the query.
    fn query_node(&self, node: NodeId, query: Query) -> HostFuture<'_, Result<Answer, Status>>;

    /// Queries several nodes at once, and returns the responses that arrive within `timeout`.
    fn query_peers(
        &self,
        peers: Vec<NodeId>,
        query: Query,
        timeout: Duration,
    ) -> HostFuture<'_, Vec<(NodeId, Answer)>>;

    /// Returns the counters of this balancer, and with `with_peers` those of the other balancers that respond.
    fn counters(&self, with_peers: bool) -> HostFuture<'_, Vec<(NodeId, CountersAnswer)>>;

    /// Returns what this balancer's clients got. The response times then start again from zero.
    fn take_client_results(&self, state: &State) -> ClientResults;

    /// Returns the name of each VIP group that has an owner, and the name of that owner.
    fn owners(&self, view: &ClusterView) -> BTreeMap<String, String>;

    /// Returns the warnings about this node. It may block on the disk.
    fn node_warnings(&self, view: &ClusterView) -> Vec<Warning>;

    /// Returns the warnings about the cluster, followed by `about_node`.
    fn with_cluster_warnings(&self, view: &ClusterView, about_node: &[Warning]) -> Vec<admin::Warning>;
}

impl History {
    pub(crate) fn replicated_state(&self) -> Arc<State> {
        self.cluster.cluster_view_watch().borrow().state.clone()
    }

    /// Returns the other balancers that are reachable.
    pub(crate) fn other_balancers(&self) -> Vec<NodeId> {
        let view = self.cluster.current_cluster_view();
        let others = view
            .members
            .iter()
            .filter(|m| m.alive && m.node.role == Role::Balancer && m.node.id != view.node.id);
        others.map(|member| member.node.id).collect()
    }
}
