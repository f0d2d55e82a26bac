//! The `NodeShow` call, which returns the details of any node in the cluster.

use std::time::Duration;

use komainu_cluster::node_names::node_name;
use komainu_cluster::{ClusterView, MemberView};
use komainu_http::proxy::version;
use komainu_proto::admin::{NodeShowRequest, NodeShowResponse};
use komainu_proto::cluster::{CountersAnswer, DetailsQuery, node_answer::Answer, node_query::Query};
use komainu_proto::diagnostics::legacy;
use komainu_proto::domain::{NodeId, Role, UserRole};
use komainu_state::api::NodeIdentity;
use komainu_system::logging;
use komainu_system::{host, load};
use prost::Message;
use tonic::{Code, Status};

use super::ownership;
use super::response;
use crate::api::context::Context;
use crate::api::errors;
use crate::api::query::query_node;

/// How long to wait for the node's response.
const QUERY_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns the details of the local node. This reads files and blocks briefly, so do not call it
/// from an async task.
pub fn local_node_details(context: &Context) -> NodeShowResponse {
    let view = context.cluster.current_cluster_view();
    let warnings = context.node_conditions(&view);
    NodeShowResponse {
        node: Some(response::local_node_status(context, &view)),
        machine: Some(load::read_machine_info()),
        traffic: load::measure_traffic(&interface_networks(context, &view)),
        haproxy: if view.node.role == Role::Balancer { version::describe_version() } else { String::new() },
        notices: warnings.iter().map(ToString::to_string).collect(),
        warnings: warnings.iter().map(|warning| warning.to_wire()).collect(),
        log: logging::recent_lines(),
        ..NodeShowResponse::default()
    }
}

/// Returns the name and the network (`service`, `inside` or `cluster`) of each interface that the
/// node uses.
fn interface_networks(context: &Context, view: &ClusterView) -> Vec<(String, String)> {
    let data_path_interfaces =
        response::interfaces_to_wire(context.data_path().map(|lane| lane.links()).unwrap_or_default());
    let mut all: Vec<(String, String)> =
        data_path_interfaces.into_iter().map(|i| (i.name, i.network)).collect();
    let address = view.node.address.ip();
    let cluster = host::local_addresses().into_iter().find(|(_, own)| *own == address).map(|(name, _)| name);
    if let Some(name) = cluster.filter(|name| all.iter().all(|(known, _)| known != name)) {
        all.push((name, "cluster".to_owned()));
    }
    all
}

/// Handles `NodeShow`. Viewers do not get the log, because it may contain sensitive data.
///
/// # Errors
/// Fails if the node is unknown.
pub async fn show_node(
    context: &Context,
    NodeShowRequest { node }: NodeShowRequest,
    role: UserRole,
) -> Result<NodeShowResponse, Status> {
    let view = context.cluster.current_cluster_view();
    let id = if node.is_empty() { view.node.id } else { find_node(&view, &node)? };
    let member = response::member_statuses(&view).into_iter().find(|m| m.id == id.0).unwrap_or_default();
    let (mut shown, no_answer) = if member.alive {
        let query = query_node(context, id, Query::Details(DetailsQuery {}));
        match tokio::time::timeout(QUERY_TIMEOUT, query).await {
            Ok(Ok(Answer::Details(bytes))) => {
                (NodeShowResponse::decode(&*bytes).unwrap_or_default(), String::new())
            }
            Ok(Err(error)) if error.code() != Code::FailedPrecondition => {
                (NodeShowResponse::default(), error.message().to_owned())
            }
            Ok(_) => {
                let why = format!(
                    "the node runs version {}, which does not report details; upgrade it",
                    member.version
                );
                (NodeShowResponse::default(), why)
            }
            Err(_) => {
                let why = format!("the node did not respond within {} s", QUERY_TIMEOUT.as_secs());
                (NodeShowResponse::default(), why)
            }
        }
    } else {
        (NodeShowResponse::default(), "the node is unreachable".to_owned())
    };
    shown.warnings = legacy::response_warnings(&shown.warnings, &shown.notices);
    if role < UserRole::Operator {
        shown.log.clear();
    }
    let counters = response::query_all_counters(context).await;
    let owned = view.state.groups.iter().filter(|g| ownership::effective_owner(g, &view, None) == Some(id));
    shown.owns = owned.map(|g| g.config.name.clone()).collect();
    let seen = view.members.iter().find(|m| m.node.id == id);
    shown.lacks = seen.map(|seen| reasons_node_cannot_take_over(&view, seen, &counters)).unwrap_or_default();
    Ok(NodeShowResponse { member: Some(member), no_answer, ..shown })
}

/// Returns whether `name` is the node's name or its ID.
pub fn matches_name_or_id(node: &NodeIdentity, name: &str) -> bool {
    node.name == name || node.id.0.to_string() == name
}

/// Looks up a node by name or ID.
///
/// # Errors
/// Fails if the node is unknown.
pub fn find_node(view: &ClusterView, name: &str) -> Result<NodeId, Status> {
    let found = view.members.iter().find(|m| m.node.name == name);
    let found =
        found.or_else(|| view.members.iter().find(|m| matches_name_or_id(&m.node, name))).map(|m| m.node.id);
    found.ok_or_else(|| errors::not_found("node", name, view.members.iter().map(|m| m.node.name.as_str())))
}

/// Returns the reasons that would keep a balancer from taking over a VIP group without dropping
/// connections.
fn reasons_node_cannot_take_over(
    view: &ClusterView,
    member: &MemberView,
    counters: &[(NodeId, CountersAnswer)],
) -> Vec<String> {
    if member.node.role != Role::Balancer {
        return Vec::new();
    }
    if !member.alive {
        return vec!["the node is unreachable".to_owned()];
    }
    let mut lacks = Vec::new();
    match &member.health {
        None => lacks.push("the node has not yet reported whether it is eligible to own VIPs".to_owned()),
        Some(health) if !health.is_eligible() => {
            lacks.push(format!("the node is ineligible: {}", health.describe_ineligibility()))
        }
        Some(_) => {}
    }
    if member.raft_id.is_none() && view.leader.is_some() {
        lacks.push(format!("the node is not a member of the cluster; run `{}`", member.node.join_command()));
    } else if let Some(obstacle) = view.redundancy.get(&member.node.id).and_then(|r| r.obstacle) {
        lacks.push(format!(
            "the node cannot vote, because {}",
            super::redundancy::describe_obstacle(obstacle)
        ));
    } else if !member.is_voter {
        lacks.push("the node has no vote, because it is catching up or another node is absent".to_owned());
    }
    let owners =
        view.state.groups.iter().filter_map(|g| Some((g, ownership::effective_owner(g, view, None)?)));
    for (group, owner) in owners.filter(|(_, owner)| *owner != member.node.id) {
        if let Some(signals) = view.failures_blocking_switchover(group, member.node.id) {
            lacks.push(format!("the node is not ready to serve group {}: {signals}", group.config.name));
        }
        let Some((_, answer)) = counters.iter().find(|(node, _)| *node == owner) else { continue };
        if !answer.followers.iter().any(|f| f.node == member.node.id.0 && f.caught_up) {
            let (group, owner) = (&group.config.name, node_name(view, owner));
            lacks.push(format!(
                "the connections of group {group} are not fully synchronised from {owner} yet"
            ));
        }
    }
    if !view.state.listeners.is_empty() && !view.state.proxies.contains(&member.node.id) {
        lacks.push(
            "the node's HTTP proxy is down, so services in mode `http` would use another balancer's proxy"
                .to_owned(),
        );
    }
    lacks
}
