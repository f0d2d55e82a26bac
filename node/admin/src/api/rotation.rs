//! The call that replaces the cluster secret. It decides which nodes take part in the
//! [rotation](crate::secret_rotation).

use std::time::Duration;

use komainu_cluster::node_names::node_name;
use komainu_cluster::{ClusterView, MemberView};
use komainu_proto::admin::{SecretRotateRequest, SecretRotateResponse};
use komainu_proto::cluster::{RotationQuery, node_answer::Answer, node_query::Query};
use komainu_proto::domain::{NodeId, Role};
use tonic::Status;

use super::context::Context;
use super::query::query_node;
use super::status::elections::view_after_election;
use crate::secret_rotation::Rotation;

/// How long a node may take for one step, which includes a write to its disk.
const STEP_TIMEOUT: Duration = Duration::from_secs(5);

/// Rotates the secret, and first the CA if the request says so. With `skip_unreachable`, members that do not respond are locked out.
///
/// # Errors
/// Fails if the cluster has no leader, or if a member does not complete a step.
pub async fn rotate(context: Context, request: SecretRotateRequest) -> Result<SecretRotateResponse, Status> {
    let SecretRotateRequest { skip_unreachable, replace_ca } = request;
    context.encryption_key("this node has no cluster secret")?;
    let view = view_after_election(&context.cluster).await;
    if view.leader.is_none() {
        return Err(Status::failed_precondition(
            "the cluster has no leader, so this node may not know all members; see `komainu status`",
        ));
    }
    if replace_ca && view.node.role == Role::Witness {
        return Err(Status::failed_precondition(
            "a witness must not see the key of the CA; run the command on a balancer",
        ));
    }
    let members: Vec<&MemberView> = view.members.iter().filter(|m| m.raft_id.is_some()).collect();
    let name = |id: NodeId| node_name(&view, id);
    let ask = |node: NodeId, query: RotationQuery| {
        let (context, name) = (context.clone(), name(node));
        async move {
            match tokio::time::timeout(STEP_TIMEOUT, query_node(&context, node, Query::Rotation(query))).await
            {
                Ok(Ok(Answer::Rotation(answer))) => Ok(answer),
                Ok(Ok(_)) => Err(Status::internal(format!("{name}: the response has the wrong type"))),
                Ok(Err(status)) => Err(status),
                Err(_) => Err(Status::unavailable(format!("{name}: no response in time"))),
            }
        }
    };
    let alive: Vec<NodeId> = members.iter().filter(|m| m.alive).map(|m| m.node.id).collect();
    let rotation = Rotation::begin(&alive, &ask).await?;
    let (present, absent): (Vec<&MemberView>, Vec<&MemberView>) =
        members.iter().partition(|m| rotation.includes(m.node.id));
    let names = |members: &[&MemberView]| members.iter().map(|m| m.node.name.clone()).collect::<Vec<_>>();
    let may_go_on = absent.is_empty() || skip_unreachable && keeps_quorum(&view, &present, &absent);
    if !may_go_on {
        let remedy = match skip_unreachable {
            true => "The other nodes need it for their quorum, so repair its connection first",
            false => "Start it, or use --skip-unreachable to lock it out until it gets a join code",
        };
        return Err(Status::failed_precondition(format!(
            "the secret was not changed, because {} does not respond. {remedy}",
            names(&absent).join(" and ")
        )));
    }
    if let Some(node) = rotation.node_that_keeps_ca().filter(|_| replace_ca) {
        return Err(Status::failed_precondition(format!(
            "nothing was changed, because {} runs a release that cannot replace the CA; upgrade it first",
            name(node)
        )));
    }
    let complete = async {
        if !replace_ca {
            return rotation.complete(&ask).await.map(|()| false);
        }
        let ca_replaced = rotation.replace_ca(&ask).await?;
        let ids: Vec<NodeId> = present.iter().map(|m| m.node.id).collect();
        let second = Rotation::begin(&ids, &ask).await?;
        if let Some(lost) = ids.iter().find(|id| !second.includes(**id)) {
            return Err(Status::unavailable(format!("{} no longer responds", name(*lost))));
        }
        second.complete(&ask).await.map(|()| ca_replaced)
    };
    let ca_replaced = complete.await.map_err(|status| {
        Status::aborted(format!(
            "the rotation was interrupted ({}). The cluster keeps working, but the old secret may still be \
             valid; run `komainu secret rotate{}` again",
            status.message(),
            if replace_ca { " --replace-ca" } else { "" }
        ))
    })?;
    Ok(SecretRotateResponse { nodes: names(&present), skipped_nodes: names(&absent), ca_replaced })
}

/// Returns whether the cluster keeps its leader without the `absent` members.
fn keeps_quorum(view: &ClusterView, present: &[&MemberView], absent: &[&MemberView]) -> bool {
    let voters = |members: &[&MemberView]| members.iter().filter(|m| m.is_voter).count();
    present.iter().any(|m| Some(m.node.id) == view.leader)
        && (absent.iter().all(|m| !m.alive) || voters(present) > voters(absent))
}
