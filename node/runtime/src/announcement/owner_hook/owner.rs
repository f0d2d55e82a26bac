//! Runs the owner hook for each group whose lease this node holds.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use komainu_cluster::{ClusterHandle, ClusterView};
use komainu_config::node::OwnerHook;
use komainu_proto::domain::GroupId;
use komainu_system::program;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, MissedTickBehavior};

use super::OwnerHookProgressTracker;
use super::schedule::{OwnedGroup, OwnerHookSchedule};

/// The interval between lease checks. It is small compared with an address move, which takes a
/// second even at the fastest cloud provider.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Runs the owner hook whenever it is due. Never returns.
pub async fn run_owner_hook_loop(
    hook: OwnerHook,
    delivery: Arc<OwnerHookProgressTracker>,
    cluster: ClusterHandle,
) {
    let mut schedule = OwnerHookSchedule::new(hook.interval);
    let mut runs = JoinSet::new();
    let mut running: BTreeMap<GroupId, (OwnedGroup, AbortHandle)> = BTreeMap::new();
    let mut ticks = tokio::time::interval(POLL_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            _ = ticks.tick() => schedule.set_owned_groups(owned_groups(&cluster.current_cluster_view()), Instant::now()),
            // An aborted run of the hook has no result.
            Some(ended) = runs.join_next() => if let Ok((owned, result)) = ended {
                log_result(&owned, &result);
                schedule.record_result(&owned, result, Instant::now());
            }
        }
        running.retain(|_, (owned, run)| {
            let wanted = schedule.is_hook_run_still_valid(owned) && !run.is_finished();
            if !wanted {
                run.abort();
            }
            wanted
        });
        for owned in schedule.start_due_runs(Instant::now()) {
            let (hook, of) = (hook.clone(), owned.clone());
            let run = runs.spawn(async move {
                let result = run_hook_once(&hook, &of).await;
                (of, result)
            });
            running.insert(owned.group, (owned, run));
        }
        delivery.set_vip_move_progress(schedule.vip_move_progress_of_groups().cloned().collect());
    }
}

fn log_result(owned: &OwnedGroup, result: &Result<(), String>) {
    let (group, epoch) = (&owned.name, owned.ownership_epoch);
    match result {
        Ok(()) => {
            tracing::debug!(
                group,
                epoch,
                "the owner hook confirmed that the VIP group's addresses are assigned to this node"
            )
        }
        Err(reason) => tracing::warn!(group, epoch, reason, "the owner hook failed"),
    }
}

/// Returns the groups for which this node has a valid lease.
fn owned_groups(view: &ClusterView) -> Vec<OwnedGroup> {
    let held = view.leases.iter().filter(|l| l.node == view.node.id && !l.time_left.is_zero());
    let owned = held.filter_map(|lease| {
        let config = &view.state.group(lease.group)?.config;
        let (name, vips, snat) = (config.name.clone(), config.vips.clone(), config.snat.clone());
        Some(OwnedGroup {
            group: lease.group,
            ownership_epoch: lease.ownership_epoch,
            name,
            vips,
            snat_addresses: snat,
        })
    });
    owned.collect()
}

async fn run_hook_once(hook: &OwnerHook, owned: &OwnedGroup) -> Result<(), String> {
    let list = |addresses: &[IpAddr]| {
        let texts: Vec<String> = addresses.iter().map(IpAddr::to_string).collect();
        texts.join(" ")
    };
    let (epoch, vips, snat) =
        (owned.ownership_epoch.to_string(), list(&owned.vips), list(&owned.snat_addresses));
    let env = [
        ("KOMAINU_GROUP", owned.name.as_str()),
        ("KOMAINU_EPOCH", epoch.as_str()),
        ("KOMAINU_VIPS", vips.as_str()),
        ("KOMAINU_SNAT", snat.as_str()),
    ];
    program::run_program_with_timeout(&hook.script_path, &[], &env, hook.timeout).await
}
