//! Owner hooks, for cloud networks that ignore ARP. A hook is an external program that moves a
//! group's addresses through the cloud provider's API.
//!
//! | Module | Contents |
//! |---|---|
//! | [`schedule`] | Decides when the hook runs for each group. |
//! | [`owner`] | Runs the hook while this node holds the lease, and terminates it when the lease ends. |
//! | [`former_owner`] | Keeps a former owner forwarding until the new owner's hook has confirmed the move. |
//! | `undelivered` | Detects that neither the owner nor a former owner receives a group's traffic. |
//!
//! Leases never wait for a hook. During a move, two nodes may forward for a group, but the network
//! delivers each packet to only one of them.

pub mod former_owner;
pub mod owner;
pub mod schedule;
mod undelivered;

use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use komainu_cluster::ClusterView;
use komainu_cluster::node_names::node_name;
use komainu_config::NodeConfig;
use komainu_config::node::Fabric;
use komainu_proto::cluster::{GroupMove, MovesAnswer, MovesQuery};
use komainu_proto::diagnostics::Warning;
use komainu_proto::domain::GroupId;
use komainu_system::lock;
use schedule::AddressMoveProgress;
use tokio::time::Instant;
use undelivered::UndeliveredTrafficDetector;

/// The duration after which `status` reports an address move by the owner hook as slow.
const SLOW_VIP_MOVE_THRESHOLD: Duration = Duration::from_secs(15);

/// Tracks the owner hook's progress in moving VIP group addresses to this node. It also records
/// whether the network is routed.
#[derive(Debug, Default)]
pub struct OwnerHookProgressTracker {
    is_routed_network: bool,
    has_hook: bool,
    move_progress: Mutex<Vec<AddressMoveProgress>>,
    undelivered_traffic: Mutex<UndeliveredTrafficDetector>,
}

impl OwnerHookProgressTracker {
    /// Creates the tracker from the node file's settings.
    pub fn new(config: &NodeConfig) -> Self {
        let routed = config.service_network.as_ref().is_some_and(|s| s.fabric_type == Fabric::Routed);
        OwnerHookProgressTracker {
            is_routed_network: routed,
            has_hook: config.owner_hook.is_some(),
            move_progress: Mutex::default(),
            undelivered_traffic: Mutex::default(),
        }
    }

    /// Returns whether the network is routed and answers ARP requests itself. An ARP reply then
    /// does not indicate a duplicate address.
    pub fn is_routed(&self) -> bool {
        self.is_routed_network
    }

    /// Returns the progress of the address moves for the groups that this node owns. It is empty
    /// without an owner hook.
    pub fn move_progress(&self) -> Vec<AddressMoveProgress> {
        self.lock().clone()
    }

    /// Returns the response to a former owner's query: the progress of the address moves. Returns
    /// `None` if this node has no owner hook.
    pub fn answer_moves_query(&self, query: &MovesQuery) -> Option<MovesAnswer> {
        let forwarded = query.forwarded_groups.iter().copied().map(GroupId);
        self.undelivered_traffic().record_forwarding_by_former_owner(forwarded, Instant::now());
        let as_sent = |p: &AddressMoveProgress| GroupMove {
            group: p.owned_group.group.0,
            epoch: p.owned_group.ownership_epoch,
            here: p.is_confirmed,
        };
        self.has_hook.then(|| MovesAnswer { moves: self.lock().iter().map(as_sent).collect() })
    }

    /// Returns a warning for each owned group whose addresses are not confirmed to be on this node.
    pub fn warnings(&self, view: &ClusterView) -> Vec<Warning> {
        let me = node_name(view, view.node.id);
        self.lock().iter().filter_map(|progress| vip_move_warning(progress, &me)).collect()
    }

    /// Returns a critical warning for each owned group whose traffic no balancer forwards.
    pub fn outage_warnings(&self, view: &ClusterView) -> Vec<Warning> {
        // A former owner that runs an older release does not say which groups it forwards.
        if view.warnings.iter().any(|warning| matches!(warning, Warning::MixedReleases { .. })) {
            return Vec::new();
        }
        let (moves, now) = (self.move_progress(), Instant::now());
        let detector = self.undelivered_traffic();
        let undelivered = moves.into_iter().filter(|progress| detector.is_undelivered(progress, now));
        undelivered
            .map(|progress| Warning::AddressesNotDelivered {
                group: progress.owned_group.name,
                node: view.node.name.clone(),
            })
            .collect()
    }

    fn undelivered_traffic(&self) -> MutexGuard<'_, UndeliveredTrafficDetector> {
        lock(&self.undelivered_traffic)
    }

    fn set_vip_move_progress(&self, moves: Vec<AddressMoveProgress>) {
        self.undelivered_traffic().record_confirmed_moves(&moves);
        *self.lock() = moves;
    }

    fn lock(&self) -> MutexGuard<'_, Vec<AddressMoveProgress>> {
        self.move_progress.lock().expect("a panic aborts the process, so the lock is never poisoned")
    }
}

fn vip_move_warning(progress: &AddressMoveProgress, me: &str) -> Option<Warning> {
    let AddressMoveProgress {
        owned_group: owned,
        is_confirmed: here,
        consecutive_hook_failures: failures,
        last_error: reason,
        owner_since: since,
        ..
    } = progress;
    let (group, node, seconds) = (owned.name.clone(), me.to_owned(), since.elapsed().as_secs());
    let (reason, failures) = (reason.clone(), u64::from(*failures));
    Some(match (here, failures) {
        (true, 0) => return None,
        (true, _) => Warning::OwnerHookUnconfirmed { group, node, reason, failures },
        (false, 0) if since.elapsed() < SLOW_VIP_MOVE_THRESHOLD => {
            Warning::AddressesMoving { group, node, seconds }
        }
        (false, 0) => Warning::OwnerHookSlow { group, node, seconds },
        (false, _) => Warning::OwnerHookFailed { group, node, seconds, reason, failures },
    })
}

#[cfg(test)]
mod tests {
    use komainu_proto::diagnostics::testing::assert_raised_and_cleared;

    use super::schedule::{OwnedGroup, OwnerHookSchedule};
    use super::*;
    use crate::testing::{group_toml, owner_view};

    #[test]
    fn warning_lasts_until_the_owner_hook_confirms_the_address_move() {
        let owned = OwnedGroup {
            group: GroupId(1),
            ownership_epoch: 3,
            name: "web".to_owned(),
            vips: vec![],
            snat_addresses: vec![],
        };
        let mut schedule = OwnerHookSchedule::new(Duration::from_secs(30));
        let now = Instant::now();
        schedule.set_owned_groups(vec![owned.clone()], now);
        let warning = |schedule: &OwnerHookSchedule| {
            schedule.vip_move_progress_of_groups().find_map(|p| vip_move_warning(p, "lb1"))
        };
        assert_eq!(warning(&schedule).unwrap().code(), "addresses_moving");
        schedule.start_due_runs(now);
        schedule.record_result(&owned, Err("/hook failed with status 3: HTTP 401".to_owned()), now);
        let failed = warning(&schedule).unwrap();
        assert!(failed.code() == "owner_hook_failed" && failed.to_string().contains("HTTP 401"), "{failed}");
        schedule.record_result(&owned, Ok(()), now);
        assert_eq!(warning(&schedule), None);
        schedule.record_result(&owned, Err("HTTP 500".to_owned()), now);
        assert_eq!(warning(&schedule).unwrap().code(), "owner_hook_unconfirmed");
    }

    #[test]
    fn warnings_about_an_address_move_clear_when_the_owner_hook_succeeds() {
        let view = owner_view(&group_toml("192.0.2.100", ""));
        let owned = OwnedGroup {
            group: GroupId(1),
            ownership_epoch: 3,
            name: "web".to_owned(),
            vips: vec![],
            snat_addresses: vec![],
        };
        // Returns the warnings of a move before the first result of the hook, and after each result.
        let warnings_of_move = |age: Duration, successes: &[bool]| {
            let (tracker, now) = (OwnerHookProgressTracker::default(), Instant::now());
            let report = |schedule: &OwnerHookSchedule| {
                tracker.set_vip_move_progress(schedule.vip_move_progress_of_groups().cloned().collect());
                [tracker.warnings(&view), tracker.outage_warnings(&view)].concat()
            };
            let mut schedule = OwnerHookSchedule::new(Duration::from_secs(30));
            schedule.set_owned_groups(vec![owned.clone()], now - age);
            schedule.start_due_runs(now);
            let mut steps = vec![report(&schedule)];
            for succeeds in successes {
                schedule.record_result(&owned, succeeds.then_some(()).ok_or("HTTP 500".to_owned()), now);
                steps.push(report(&schedule));
            }
            steps
        };
        let steps = warnings_of_move(Duration::ZERO, &[true, false, true]);
        assert_raised_and_cleared("addresses_moving", &steps[0], &steps[1]);
        assert_raised_and_cleared("owner_hook_unconfirmed", &steps[2], &steps[3]);
        let steps = warnings_of_move(SLOW_VIP_MOVE_THRESHOLD, &[false, true]);
        assert_raised_and_cleared("owner_hook_slow", &steps[0], &steps[2]);
        assert_raised_and_cleared("owner_hook_failed", &steps[1], &steps[2]);
        assert_raised_and_cleared("addresses_not_delivered", &steps[1], &steps[2]);
    }
}
