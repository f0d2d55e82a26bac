//! Keeps a former owner forwarding until the new owner's hook has moved the addresses.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use komainu_cluster::{ClusterHandle, ClusterView};
use komainu_proto::cluster::{MovesQuery, node_answer::Answer, node_query::Query};
use komainu_proto::domain::{GroupId, NodeId};

use crate::forwarding::installer::DataPathAdapter;
use crate::peers::query_peer;

/// The interval at which a former owner polls the new owner. The former owner keeps forwarding for
/// a grace period anyway. This interval plus [`QUERY_TIMEOUT`] is shorter than the default grace
/// period.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The time limit for the new owner's response.
const QUERY_TIMEOUT: Duration = Duration::from_millis(500);

/// Keeps the data path informed of the groups whose addresses are moving to another owner. Never
/// returns.
pub async fn track_outgoing_vip_moves(path: Arc<DataPathAdapter>, cluster: ClusterHandle) {
    // A new owner confirms when it has received a VIP group's addresses. This map holds the latest
    // confirmed epoch of each group.
    let mut arrived: BTreeMap<GroupId, u64> = BTreeMap::new();
    loop {
        let view = cluster.cluster_view_watch().borrow().clone();
        let moving = groups_moving_to_new_owner(&view, &path, &arrived);
        path.set_groups_changing_owner(moving.iter().map(|(group, ..)| *group).collect());
        let mut owners: Vec<NodeId> = moving.iter().filter_map(|(_, _, owner)| *owner).collect();
        owners.sort_unstable();
        owners.dedup();
        for owner in owners {
            let of_owner = moving.iter().filter(|(_, _, of)| *of == Some(owner));
            let forwarded_groups = of_owner.clone().map(|(group, ..)| group.0).collect();
            let answer = query_vip_move_progress(&cluster, owner, MovesQuery { forwarded_groups }).await;
            for (group, epoch, _) in of_owner {
                if has_vip_move_completed(answer.as_ref(), *group, *epoch) {
                    arrived.insert(*group, *epoch);
                }
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns the VIP groups that this node used to own, if their traffic may still arrive here. Each
/// item includes the group's current epoch and owner.
fn groups_moving_to_new_owner(
    view: &ClusterView,
    path: &DataPathAdapter,
    arrived: &BTreeMap<GroupId, u64>,
) -> Vec<(GroupId, u64, Option<NodeId>)> {
    let past_leases = path.data_path_state().leases();
    let moved = view.state.groups.iter().filter(|g| g.owner != Some(view.node.id));
    moved
        .filter(|g| past_leases.iter().any(|held| held.group == g.id && held.ownership_epoch < g.epoch))
        .filter(|g| arrived.get(&g.id).is_none_or(|epoch| *epoch < g.epoch))
        .map(|g| (g.id, g.epoch, g.owner))
        .collect()
}

/// Queries an owner for the progress of its address moves. Returns `None` if the owner is
/// unreachable.
pub async fn query_vip_move_progress(
    cluster: &ClusterHandle,
    owner: NodeId,
    query: MovesQuery,
) -> Option<Answer> {
    query_peer(cluster, owner, Query::Moves(query), QUERY_TIMEOUT).await
}

/// Returns whether the new owner confirms that it received the VIP group's addresses in `epoch` or
/// later. The move also counts as complete if the owner rejects the query. Such an owner has no
/// hook or runs an older release.
pub fn has_vip_move_completed(answer: Option<&Answer>, group: GroupId, epoch: u64) -> bool {
    match answer {
        Some(Answer::Moves(answer)) => {
            answer.moves.iter().any(|m| m.group == group.0 && m.epoch >= epoch && m.here)
        }
        Some(_) => true,
        None => false,
    }
}

#[cfg(test)]
mod tests {
    use komainu_proto::cluster::{GroupMove, MovesAnswer};

    use super::*;

    #[test]
    fn address_move_completes_when_the_new_owner_confirms_it_or_has_no_hook() {
        let moved = |epoch, here| {
            let moves = vec![GroupMove { group: 1, epoch, here }];
            Some(Answer::Moves(MovesAnswer { moves }))
        };
        for (answer, arrived) in [
            (moved(3, true), true),
            (moved(4, true), true),
            (moved(3, false), false),
            (moved(2, true), false),
            (Some(Answer::Moves(MovesAnswer { moves: vec![] })), false),
            (Some(Answer::Refused("this version does not know the question".to_owned())), true),
            (None, false),
        ] {
            assert_eq!(has_vip_move_completed(answer.as_ref(), GroupId(1), 3), arrived, "{answer:?}");
        }
    }
}
