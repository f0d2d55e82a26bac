//! Connects the history with the rest of the daemon.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use komainu_cluster::ClusterView;
use komainu_cluster::node_names::node_name;
use komainu_history::{ClientResults, History, Host, HostFuture};
use komainu_proto::admin;
use komainu_proto::cluster::{CountersAnswer, node_answer::Answer, node_query::Query};
use komainu_proto::diagnostics::Warning;
use komainu_proto::domain::NodeId;
use komainu_runtime::peers::query_peers;
use komainu_state::State;
use tonic::Status;

use super::{ownership, response, warnings};
use crate::api::context::Context;
use crate::api::query::query_node;

impl Context {
    /// Returns a handle to the history of events and traffic.
    pub fn history(&self) -> History {
        History {
            store: self.history_store.clone(),
            cluster: self.cluster.clone(),
            host: Arc::new(self.clone()),
            is_balancer: self.balancer.is_some(),
            data_dir: self.data_dir.clone(),
            daemon_started_at: self.daemon_started_at,
        }
    }
}

impl Host for Context {
    fn query_node(&self, node: NodeId, query: Query) -> HostFuture<'_, Result<Answer, Status>> {
        Box::pin(query_node(self, node, query))
    }

    fn query_peers(
        &self,
        peers: Vec<NodeId>,
        query: Query,
        timeout: Duration,
    ) -> HostFuture<'_, Vec<(NodeId, Answer)>> {
        Box::pin(query_peers(&self.cluster, peers, query, timeout))
    }

    fn counters(&self, with_peers: bool) -> HostFuture<'_, Vec<(NodeId, CountersAnswer)>> {
        match with_peers {
            true => Box::pin(response::query_all_counters(self)),
            false => {
                Box::pin(response::query_counters(self, vec![self.cluster.current_cluster_view().node.id]))
            }
        }
    }

    fn take_client_results(&self, state: &State) -> ClientResults {
        let Some(balancer) = &self.balancer else { return ClientResults::default() };
        ClientResults {
            response_times: balancer.proxy_statistics.response_times().take(state),
            outcomes: balancer.outcomes.totals(),
        }
    }

    fn owners(&self, view: &ClusterView) -> BTreeMap<String, String> {
        let owned =
            view.state.groups.iter().filter_map(|g| Some((g, ownership::effective_owner(g, view, None)?)));
        owned.map(|(group, owner)| (group.config.name.clone(), node_name(view, owner))).collect()
    }

    fn node_warnings(&self, view: &ClusterView) -> Vec<Warning> {
        self.node_conditions(view)
    }

    fn with_cluster_warnings(&self, view: &ClusterView, about_node: &[Warning]) -> Vec<admin::Warning> {
        warnings::with_cluster_conditions(view, about_node)
    }
}
