//! Derives warnings from this node's view of the cluster, and merges them with the warnings of the
//! other nodes.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::time::Duration;

use komainu_cluster::node_names::{member_name_or_id, node_name};
use komainu_cluster::{ClusterHandle, ClusterView, MemberView};
use komainu_proto::admin;
use komainu_proto::cluster::{NoticesQuery, node_answer::Answer, node_query::Query};
use komainu_proto::diagnostics::{Warning, legacy};
use komainu_proto::domain::Role;
use komainu_runtime::peers::query_peers;
use komainu_state::time::unix_time_ms;
use komainu_system::saturating_millis;
use komainu_view::health;

use super::closed_services;
use super::maintenance::{Maintenance, downgrade_warning_caused_by_switchover};
use super::multi_vip_status;
use super::ownership::effective_owner;
use crate::api::context::Context;
use crate::api::service_maintenance;

/// How long a status request or a scrape waits for the warnings of a peer.
const PEER_QUERY_TIMEOUT: Duration = Duration::from_millis(800);

/// Returns the one list of conditions that this node detects, about the cluster and about itself.
/// Status, alerts, metrics and the outage history filter this list. Some of the checks read the
/// disk, so do not call this from an async task.
pub fn conditions(context: &Context, view: &ClusterView) -> Vec<admin::Warning> {
    with_cluster_conditions(view, &context.node_conditions(view))
}

/// Returns the [`conditions`]. If the disk stalls for longer than `timeout`, a warning replaces
/// those of the daemon and the balancer.
pub(crate) async fn conditions_within(
    context: &Context,
    view: &ClusterView,
    timeout: Duration,
) -> Vec<admin::Warning> {
    let (context, copy) = (context.clone(), view.clone());
    match tokio::time::timeout(timeout, tokio::task::spawn_blocking(move || conditions(&context, &copy)))
        .await
    {
        Ok(Ok(conditions)) => conditions,
        _ => {
            let unavailable = Warning::WarningsUnavailable { timeout_ms: saturating_millis(timeout) };
            with_cluster_conditions(view, &[view.warnings.clone(), vec![unavailable]].concat())
        }
    }
}

/// Joins the conditions of the cluster with `about_node`, the result of
/// [`Context::node_conditions`].
pub(super) fn with_cluster_conditions(view: &ClusterView, about_node: &[Warning]) -> Vec<admin::Warning> {
    let about_cluster = cluster_warnings(view).into_iter().chain(alert_delivery_failure_warnings(view));
    let about_node = about_node.iter().map(|warning| with_reporting_node(&view.node.name, warning.to_wire()));
    about_cluster.map(|warning| warning.to_wire()).chain(about_node).collect()
}

fn with_reporting_node(node: &str, warning: admin::Warning) -> admin::Warning {
    admin::Warning { nodes: vec![node.to_owned()], ..warning }
}

/// Queries the other reachable members for their warnings. If a member does not respond in time,
/// the result includes a warning about that member.
pub async fn query_peer_warnings(cluster: &ClusterHandle, view: &ClusterView) -> Vec<admin::Warning> {
    let peers =
        || view.members.iter().filter(|m| m.alive && m.raft_id.is_some() && m.node.id != view.node.id);
    let ids: Vec<_> = peers().map(|peer| peer.node.id).collect();
    let responses = query_peers(cluster, ids, Query::Notices(NoticesQuery {}), PEER_QUERY_TIMEOUT).await;
    let mut all = Vec::new();
    for MemberView { node, .. } in peers() {
        match responses.iter().find(|(id, _)| *id == node.id) {
            Some((_, Answer::Notices(answer))) => {
                let own = legacy::response_warnings(&answer.warnings, &answer.notices).into_iter();
                all.extend(
                    own.chain(answer.peer_warnings.clone()).map(|w| with_reporting_node(&node.name, w)),
                );
            }
            // The peer is starting, or runs an older release that does not support this query.
            Some(_) => {}
            None => all.push(Warning::PeerWarningsUnavailable { node: node.name.clone() }.to_wire()),
        }
    }
    all
}

/// Merges this node's warnings with those of its peers, the most serious first. A warning that
/// several nodes report appears once.
pub fn merge_warnings(
    view: &ClusterView,
    own: &[admin::Warning],
    of_peers: &[admin::Warning],
) -> Vec<admin::Warning> {
    let mut merged: Vec<admin::Warning> = Vec::new();
    let mut positions = HashMap::new();
    for warning in own.iter().chain(of_peers) {
        let at =
            *positions.entry((&warning.code, &warning.subject, &warning.summary)).or_insert(merged.len());
        match merged.get_mut(at) {
            None => merged.push(warning.clone()),
            Some(known) if known.nodes.is_empty() => {}
            Some(known) => known.nodes.extend(warning.nodes.iter().cloned()),
        }
    }
    let maintenance = Maintenance::from_cluster_view(view);
    for warning in &mut merged {
        warning.nodes.sort();
        warning.nodes.dedup();
        maintenance.downgrade_warning_caused_by_maintenance(warning);
        downgrade_warning_caused_by_switchover(
            warning,
            view.state.events.iter().map(|e| &**e),
            unix_time_ms(),
        );
        prepend_reporting_node_names(view, warning);
    }
    // Without a quorum, the other critical warnings are only symptoms.
    merged.sort_by_key(|warning| (Reverse(warning.level()), warning.code != "quorum_impossible"));
    merged
}

/// Prefixes a warning with the names of the nodes that reported it, because the text may refer to
/// "this node".
fn prepend_reporting_node_names(view: &ClusterView, warning: &mut admin::Warning) {
    let is_local = warning.nodes.iter().all(|node| *node == view.node.name);
    let mut alive = view.members.iter().filter(|member| member.alive && member.raft_id.is_some());
    let is_shared =
        !warning.subject.is_empty() && alive.all(|member| warning.nodes.contains(&member.node.name));
    if !is_local && !is_shared {
        let prefix = warning.nodes.join(", ") + ": ";
        warning.text.insert_str(0, &prefix);
        warning.summary.insert_str(0, &prefix);
    }
}

/// Returns the overall health for the result of [`merge_warnings`].
pub fn overall_health(view: &ClusterView, warnings: &[admin::Warning]) -> admin::OverallHealth {
    health::assess_overall_health(warnings, health::count_failed_backends(&view.state))
}

/// Returns the warnings about the cluster as a whole. Root causes are listed before their effects.
pub fn cluster_warnings(view: &ClusterView) -> Vec<Warning> {
    // The other nodes are not unreachable then, and may be serving.
    if view.leader.is_none() && view.has_secret_mismatch() && !view.state_or_copy().members.is_empty() {
        return vec![Warning::NoLeaderWithThisSecret {}];
    }
    if let Some(warning) = cluster_not_formed_warning(view) {
        return vec![warning];
    }
    // The state is then out of date, so this node cannot tell which VIPs are served.
    if let Some(warning) = super::redundancy::leader_unreachable_warning(view) {
        return std::iter::once(warning).chain(membership_warnings(view)).collect();
    }
    let mut warnings: Vec<Warning> = no_leader_warning(view).into_iter().collect();
    warnings.extend(conflict_warnings(view));
    warnings.extend(membership_warnings(view));
    warnings.extend(super::redundancy::redundancy_warnings(view));
    warnings.extend(no_standby_warnings(view));
    warnings.extend(preferred_node_warnings(view));
    warnings.extend(balancer_not_ready_warnings(view));
    warnings.extend(super::repeated_failovers::warnings(&view.state, unix_time_ms()));
    let unowned = view.state.groups.iter().filter(|group| effective_owner(group, view, None).is_none());
    warnings.extend(unowned.map(|group| Warning::GroupWithoutOwner { group: group.config.name.clone() }));
    warnings.extend(service_warnings(view));
    warnings.extend(closed_services::warnings(&view.state));
    warnings.extend(komainu_health::warnings::backend_warnings(&view.state));
    warnings.extend(super::verdict::rollback_warning(view));
    warnings.extend(super::cutover::former_holder_warnings(&view.state));
    service_maintenance::remove_explained_warnings(&mut warnings, &view.state);
    warnings
}

/// Returns a warning for each group whose `prefer` names no node.
fn preferred_node_warnings(view: &ClusterView) -> impl Iterator<Item = Warning> + '_ {
    // A node that has not joined yet may have the name.
    let has_all_names =
        view.state.joining.is_empty() && view.members.iter().all(|member| member.raft_id.is_some());
    view.state.groups.iter().filter(move |_| has_all_names).filter_map(|group| {
        let node = group.config.prefer.clone().filter(|name| view.state.member_named(name).is_none())?;
        Some(Warning::PreferredNodeMissing { group: group.config.name.clone(), node })
    })
}

/// Returns a warning for each kept state that no administrator has reviewed.
fn conflict_warnings(view: &ClusterView) -> impl Iterator<Item = Warning> + '_ {
    let unreviewed = view.state.conflicts.iter().filter(|conflict| !conflict.is_reviewed);
    unreviewed
        .map(|conflict| Warning::StateConflict { id: conflict.id, node: node_name(view, conflict.node) })
}

/// Returns the warnings about peers that are unreachable or not members.
pub(crate) fn membership_warnings(view: &ClusterView) -> Vec<Warning> {
    let peers = view.members.iter().filter(|member| member.node.id != view.node.id);
    peers.filter_map(|member| warning_about_peer(view, member)).collect()
}

/// Returns the warnings about services that have too few backends or no running proxy.
fn service_warnings(view: &ClusterView) -> Vec<Warning> {
    let state = &view.state;
    let has_proxy = view.members.iter().any(|m| m.alive && state.proxies.contains(&m.node.id));
    let no_proxy = (!state.listeners.is_empty() && !has_proxy).then_some(Warning::NoProxyAvailable {});
    no_proxy.into_iter().chain(multi_vip_status::service_warnings(state)).collect()
}

/// Returns a warning if the configured nodes have not formed a cluster yet, or if this node has lost
/// its store and no cluster has admitted it again.
pub(super) fn cluster_not_formed_warning(view: &ClusterView) -> Option<Warning> {
    let nodes = view.members.len() as u64;
    if let Some(copy) = &view.state_copy {
        let revision = copy.revision;
        return Some(match view.leader {
            Some(leader) => Warning::StateNotReceived { leader: node_name(view, leader), revision },
            None => Warning::WaitingForMembers { revision },
        });
    }
    if !view.state.members.is_empty() || view.leader.is_some() {
        return None;
    }
    if view.has_lost_state || nodes < 2 {
        return view.has_lost_state.then_some(Warning::StateLost {});
    }
    let (running, needed) = (view.members.iter().filter(|member| member.alive).count() as u64, nodes / 2 + 1);
    if running >= needed {
        return Some(Warning::ClusterForming { running, nodes });
    }
    let missing = view.members.iter().filter(|member| !member.alive);
    let missing: Vec<String> = missing
        .map(|member| format!("node {} at {}", member_name_or_id(member), member.node.address))
        .collect();
    Some(Warning::ClusterNotFormed { running, nodes, needed, missing: missing.join(", ") })
}

fn no_leader_warning(view: &ClusterView) -> Option<Warning> {
    if view.leader.is_some() {
        return None;
    }
    let voters = || view.state.members.iter().filter(|member| member.voter);
    let is_alive = |id| view.members.iter().any(|member| member.node.id == id && member.alive);
    let unreachable = voters().filter(|member| !is_alive(member.node.id)).count() as u64;
    let voters = voters().count() as u64;
    Some(if voters > 2 && unreachable * 2 >= voters {
        Warning::QuorumLost { unreachable, voters }
    } else {
        Warning::NoLeader {}
    })
}

fn warning_about_peer(view: &ClusterView, peer: &MemberView) -> Option<Warning> {
    let is_joining = view.state.joining.iter().any(|joining| joining.node.id == peer.node.id);
    // Treat the peer as a member while there is no Raft leader. This node may not have learned yet
    // that the peer joined.
    let belongs = peer.raft_id.is_some() || view.leader.is_none() || is_joining;
    let has_same_name =
        |other: &MemberView| other.node.id != peer.node.id && other.node.name == peer.node.name;
    let node = member_name_or_id(peer);
    match (peer.alive, belongs) {
        (true, true) => None,
        // The peer has the same name as another node, so the cluster cannot admit it. The peer
        // reports the duplicate name itself, and no warning is needed here.
        (true, false) if view.members.iter().any(has_same_name) => None,
        (true, false) => Some(Warning::NodeNotMember { node, command: peer.node.join_command() }),
        (false, true) => Some(Warning::NodeUnreachable { node }),
        (false, false) => {
            Some(Warning::ConfiguredPeerMissing { node, address: peer.node.address.to_string() })
        }
    }
}

/// Returns a warning for each VIP group owner that has no usable standby.
fn no_standby_warnings(view: &ClusterView) -> impl Iterator<Item = Warning> {
    let owns =
        |member: &&MemberView| view.state.groups.iter().any(|group| group.owner == Some(member.node.id));
    let owners = view.members.iter().filter(|member| view.leader.is_some() && member.alive).filter(owns);
    owners.filter_map(|owner| {
        let balancers = view
            .members
            .iter()
            .filter(|member| member.raft_id.is_some() && member.node.role == Role::Balancer);
        let reasons: Vec<String> = balancers
            .filter(|member| member.node.id != owner.node.id)
            .map(|standby| no_standby_reason(standby, owner))
            .collect::<Option<_>>()?;
        (!reasons.is_empty())
            .then(|| Warning::NoStandby { node: member_name_or_id(owner), reason: reasons.join(", ") })
    })
}

/// Returns a warning for each balancer that is not ready to own a VIP group. The warning appears
/// only if another balancer passes the group's readiness checks.
fn balancer_not_ready_warnings(view: &ClusterView) -> impl Iterator<Item = Warning> {
    let balancers = view.members.iter().filter(|m| m.raft_id.is_some() && m.node.role == Role::Balancer);
    balancers.flat_map(move |member| {
        view.state.groups.iter().filter_map(move |group| {
            let failing = match view.members.iter().any(|other| lacks_gateway_of(member, other)) {
                true => view.failing_readiness_signals(member.node.id, group.id),
                false => view.failing_signals_if_peer_readier(member.node.id, group.id)?,
            };
            let reason = failing.to_string();
            Some(Warning::NodeNotReady {
                node: member_name_or_id(member),
                group: group.config.name.clone(),
                reason,
            })
        })
    })
}

/// Returns the reason why a balancer cannot take over a VIP group. An unreachable gateway counts
/// only if the owner reaches its own. Otherwise the balancer can still take over.
fn no_standby_reason(balancer: &MemberView, owner: &MemberView) -> Option<String> {
    if !balancer.alive {
        return Some(format!("node {} is unreachable", member_name_or_id(balancer)));
    }
    let health =
        balancer.health.as_ref().filter(|health| !health.can_serve() || lacks_gateway_of(balancer, owner))?;
    Some(format!("node {} is ineligible: {}", member_name_or_id(balancer), health.describe_ineligibility()))
}

/// Returns whether `balancer` does not reach its gateway while `other` does.
fn lacks_gateway_of(balancer: &MemberView, other: &MemberView) -> bool {
    let reaches_gateway =
        |member: &MemberView| member.health.as_ref().filter(|_| member.alive)?.gateway_reachable;
    reaches_gateway(balancer) == Some(false) && reaches_gateway(other) == Some(true)
}

/// Returns a warning for each alert receiver whose latest delivery failed. These warnings trigger
/// no alert, because that alert could not be delivered either.
fn alert_delivery_failure_warnings(view: &ClusterView) -> impl Iterator<Item = Warning> {
    let failing = view.state.receivers().iter().filter(|receiver| !receiver.trouble.is_empty());
    failing.map(|receiver| Warning::AlertReceiverFailing {
        receiver: receiver.name.clone(),
        target: receiver.shown.clone(),
        reason: receiver.trouble.clone(),
    })
}

#[cfg(test)]
pub(crate) mod tests;
