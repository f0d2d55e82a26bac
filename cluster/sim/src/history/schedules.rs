//! The steps of fixed schedules, and the schedules whose faults random plans hardly ever produce.

use std::sync::Arc;

use komainu_proto::domain::{GroupId, Role};
use komainu_protocol::pair::TwoNodePartitionPolicy::{self, Availability, Safety};
use komainu_protocol::store::Store;
use komainu_state::rules::SafetyRule;
use komainu_state::timing::Timing;
use komainu_state::{Change, State};

use super::HistoryAction::{self, *};
use super::run::heal_and_check;
use super::{changes, perform};
use crate::rare_faults::Scenario;
use crate::time::MS;
use crate::world::World;

const GROUP: GroupId = GroupId(1);
/// A node of a pair that boots this much earlier than its peer continues alone, in ms.
pub(super) const BOOT_GAP_MS: u64 = 6_000;

pub(super) type Outcome = Result<(), String>;

/// Forms a pair with this policy, or a pair with a witness. Every disk has a backup.
pub(super) fn form(seed: u64, policy: Option<TwoNodePartitionPolicy>) -> Result<World, String> {
    let roles = [Role::Balancer, Role::Balancer, Role::Witness];
    let mut w = World::new(seed, &roles[..if policy.is_some() { 2 } else { 3 }], Timing::default());
    w.encode_heartbeats = false;
    policy.inspect(|policy| w.configure_pair(*policy));
    (1..=w.machines.len() as u64).try_for_each(|node| w.start_node(node))?;
    w.run_for(600 * MS)?;
    w.submit_config_change(w.leader().ok_or("no leader")?, 1)?;
    w.run_for(100 * MS)?;
    w.begin_history_run()?;
    Ok(w)
}

/// Performs an action, and then waits for `ms`.
pub(super) fn step(w: &mut World, action: HistoryAction, ms: u64) -> Outcome {
    perform(w, &action)?;
    w.run_for(ms * MS)?;
    w.note_saved_markers();
    Ok(())
}

/// Has `node`, which must lead, add a service and remove the user `removed`.
pub(super) fn change(w: &mut World, node: u64, removed: &str) -> Outcome {
    w.node_process(node).filter(|p| p.raft_core.is_leader()).ok_or(format!("n{node} does not lead"))?;
    w.submit_marked_change(node, |_, number| Some(Change::ServiceAdd { service: changes::service(number) }))?;
    w.submit_marked_change(node, |_, _| Some(Change::UserRemove { name: removed.to_owned() }))?;
    w.run_for(100 * MS)?;
    w.note_saved_markers();
    Ok(())
}

pub(super) fn heal(w: &mut World) -> Result<Arc<State>, String> {
    heal_and_check(w)
        .map_err(|violation| violation.to_string())?
        .ok_or("every copy of the state is gone".to_owned())
}

/// Returns the schedule that needs `rule`, unless random plans cover the rule. The seed selects a node.
pub(crate) fn scenario_for(rule: SafetyRule) -> Option<Scenario> {
    Some(match rule {
        SafetyRule::ListenAfterStall => |seed| stall_a_deaf_owner(1 + seed % 2),
        SafetyRule::ProbeFirst => |seed| boot_without_heartbeats(1 + seed % 2),
        SafetyRule::YieldIsFinal => |seed| yield_during_a_slow_write(1 + seed % 2),
        SafetyRule::NoCleanStopWhileStarting => |seed| stop_during_a_slow_write(1 + seed % 2),
        SafetyRule::DeferToDeafPeer => |seed| boot_a_deaf_node(1 + seed % 2),
        SafetyRule::DetectDivergence => |seed| boot_a_restored_node_first(1 + seed % 2),
        _ => return None,
    })
}

/// A node boots and exchanges no heartbeats with its serving peer, but its probes reach that peer.
pub(super) fn boot_without_heartbeats(node: u64) -> Outcome {
    let mut w = form(1, Some(Availability))?;
    w.power_off(node);
    w.run_for(500 * MS)?;
    w.service_network.carries_backup_heartbeats = false;
    step(&mut w, Block { node, tcp: false }, 0)?;
    step(&mut w, Start { node }, BOOT_GAP_MS)?;
    (w.group_owner(GROUP) == Some(3 - node)).then_some(()).ok_or("the owner has changed".to_owned())
}

/// The restored node starts a timeline with the number that it had used before.
pub(super) fn boot_a_restored_node_first(restored: u64) -> Outcome {
    let mut w = form(1, Some(Availability))?;
    step(&mut w, Stop { node: 3 - restored, restarts: false, is_isolated: false }, 300)?;
    step(&mut w, BackUp { node: restored }, 0)?;
    step(&mut w, Start { node: 3 - restored }, 1_000)?;
    change(&mut w, restored, "ann")?;
    step(&mut w, PowerOffAll, 0)?;
    step(&mut w, Revert { node: restored }, 0)?;
    step(&mut w, Start { node: restored }, BOOT_GAP_MS)?;
    heal(&mut w).map(drop)
}

/// The heartbeat thread yields while the write of the node's own timeline is pending, and the Raft
/// thread sees the write first.
pub(super) fn yield_during_a_slow_write(slow: u64) -> Outcome {
    let mut w = form(1, Some(Availability))?;
    step(&mut w, StallDisk { node: slow, duration: 700 * MS }, 0)?;
    step(&mut w, Isolate { node: slow, one_way: false }, 500)?;
    step(&mut w, StallRaftThread { node: slow, duration: 400 * MS }, 0)?;
    // An eligible owner would insist on its timeline, which hides the fault.
    (1..=2).try_for_each(|node| w.set_node_ownership_eligibility(node, false))?;
    step(&mut w, Heal, 1_000)?;
    let is_unchanged =
        w.machines[&(3 - slow)].hooks.runs.len() <= 1 && w.group_owner(GROUP) == Some(3 - slow);
    (1..=2).try_for_each(|node| w.set_node_ownership_eligibility(node, true))?;
    heal(&mut w)?;
    is_unchanged.then_some(()).ok_or("both nodes have yielded".to_owned())
}

/// Both nodes stop cleanly, and the second one is still writing its timeline.
pub(super) fn stop_during_a_slow_write(slow: u64) -> Outcome {
    let mut w = form(1, Some(Safety))?;
    step(&mut w, Stop { node: 3 - slow, restarts: false, is_isolated: false }, 0)
        .and_then(|()| heal(&mut w))?;
    let stopping = &w.node_process(3 - slow).ok_or("not running")?.lease_core;
    stopping.lock().update_local_status(|status| status.stepping_down = true);
    w.run_for(1_500 * MS)?;
    step(&mut w, StallDisk { node: slow, duration: 20_000 * MS }, 0)?;
    step(&mut w, Stop { node: 3 - slow, restarts: true, is_isolated: false }, 500)?;
    // The hanging write reaches the disk after all.
    let writes = w.node_process(slow).ok_or("not running")?.pending_writes.clone();
    let mut disk = w.machine(slow).disk.clone();
    writes.iter().try_for_each(|(write, _)| disk.write(write)).map_err(|error| error.to_string())?;
    // The daemon exits before it would bypass the disk.
    w.node_process(slow)
        .ok_or("not running")?
        .lease_core
        .lock()
        .update_local_status(|status| status.stepping_down = true);
    w.run_for(1_000 * MS)?;
    w.kill_with_death_notice(slow, 0);
    w.run_for(250 * MS)?;
    step(&mut w, Isolate { node: slow, one_way: false }, 0)?;
    (w.machine(slow).disk, w.machine(slow).disk_stalled_until) = (disk, 0);
    step(&mut w, Start { node: slow }, 2_000)?;
    heal(&mut w).map(drop)
}

/// A node boots and receives nothing from its serving peer.
pub(super) fn boot_a_deaf_node(deaf: u64) -> Outcome {
    let mut w = form(1, Some(Availability))?;
    w.power_off(deaf);
    w.run_for(500 * MS)?;
    step(&mut w, Isolate { node: deaf, one_way: true }, 0)?;
    step(&mut w, Start { node: deaf }, BOOT_GAP_MS)?;
    step(&mut w, Stop { node: 3 - deaf, restarts: true, is_isolated: false }, 2_000)?;
    w.group_owner(GROUP).ok_or("no node serves")?;
    heal(&mut w).map(drop)
}

/// An owner that receives nothing stalls for so long that its peer takes over.
pub(super) fn stall_a_deaf_owner(deaf: u64) -> Outcome {
    [false, true].into_iter().try_for_each(|raft_resumes_first| stall_and_resume(deaf, raft_resumes_first))
}

fn stall_and_resume(deaf: u64, raft_resumes_first: bool) -> Outcome {
    let mut w = form(1, Some(Availability))?;
    step(&mut w, Isolate { node: deaf, one_way: true }, 1_000)?;
    let expect_owner = |w: &World, node: u64| {
        (w.group_owner(GROUP) == Some(node)).then_some(()).ok_or(format!("n{node} does not serve"))
    };
    expect_owner(&w, deaf)?;
    w.freeze_process(deaf, 800 * MS);
    w.run_for(799 * MS)?;
    expect_owner(&w, 3 - deaf)?;
    if raft_resumes_first {
        w.machine(deaf).paused_until = w.now;
        w.run_raft_timers(deaf);
    }
    let both_serve = |w: &World| w.machines.values().all(|m| m.valid_lease_epoch(GROUP, w.now).is_some());
    if w.run_until(w.now + 2_000 * MS, both_serve)? {
        return Err(format!("n{deaf} serves beside its peer"));
    }
    expect_owner(&w, deaf)
}
