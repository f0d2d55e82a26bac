//! One fixed schedule for each way in which a cluster once lost changes or had two owners.

use std::sync::Arc;

use komainu_proto::domain::{GroupId, Role};

use super::HistoryAction::{self, *};
use super::run::{check_takeover, force, heal_and_check};
use super::{FIRST_HISTORY_SEED, changes, perform};
use crate::pair::TwoNodePartitionPolicy::{self, Availability, Safety};
use crate::rules::SafetyRule;
use crate::sim::time::MS;
use crate::sim::{World, faults};
use crate::state::{Change, State};
use crate::timing::Timing;

const GROUP: GroupId = GroupId(1);
/// A node of a pair that boots this much earlier than its peer continues alone, in ms.
pub(super) const BOOT_GAP_MS: u64 = 6_000;

type Outcome = Result<(), String>;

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

/// Asserts that `scenario` passes for both nodes, and fails for one of them without each of `rules`.
fn assert_needs(rules: &[SafetyRule], scenario: fn(u64) -> Outcome) {
    for node in [1, 2] {
        assert_eq!(scenario(node), Ok(()), "node {node}");
    }
    for rule in rules {
        assert!(rule.run_while_disabled(|| [1, 2].map(scenario)).iter().any(Result::is_err), "{rule:?}");
    }
}

#[test]
fn changes_of_a_survivor_outlast_an_outdated_node_that_boots_first() {
    assert_needs(&[SafetyRule::OfferState, SafetyRule::AdoptNewer], |survivor| {
        let mut w = form(1, Some(Availability))?;
        w.power_off(3 - survivor);
        w.run_for(500 * MS)?;
        change(&mut w, survivor, "ann")?;
        step(&mut w, PowerOffAll, 0)?;
        step(&mut w, Start { node: 3 - survivor }, BOOT_GAP_MS)?;
        heal(&mut w).map(drop)
    });
}

/// The restored node starts a timeline with the number that it had used before.
#[test]
fn newer_state_outlasts_a_restored_node_that_boots_first() {
    assert_needs(&[SafetyRule::DetectDivergence], |restored| {
        let mut w = form(1, Some(Availability))?;
        step(&mut w, Stop { node: 3 - restored, restarts: false, is_isolated: false }, 300)?;
        step(&mut w, BackUp { node: restored }, 0)?;
        step(&mut w, Start { node: 3 - restored }, 1_000)?;
        change(&mut w, restored, "ann")?;
        step(&mut w, PowerOffAll, 0)?;
        step(&mut w, Revert { node: restored }, 0)?;
        step(&mut w, Start { node: restored }, BOOT_GAP_MS)?;
        heal(&mut w).map(drop)
    });
}

#[test]
fn conflict_keeps_both_states_and_no_removed_user() {
    let rules = [
        SafetyRule::KeepConflict,
        SafetyRule::RemovedAccess,
        SafetyRule::UniqueRevisions,
        SafetyRule::YieldToHigher,
    ];
    assert_needs(&rules, |first| {
        let mut w = form(first, Some(Availability))?;
        step(&mut w, Isolate { node: 1, one_way: false }, 1_000)?;
        change(&mut w, first, "ann")?;
        change(&mut w, 3 - first, "bob")?;
        let state = heal(&mut w)?;
        let id = state.conflicts.first().ok_or("no conflict is kept")?.id;
        w.submit_marked_change(w.leader().ok_or("no leader")?, |_, _| Some(Change::ConflictRestore { id }))?;
        let restored = heal(&mut w)?;
        (restored.document() == state.conflicts[0].state.document)
            .then_some(())
            .ok_or("not restored".to_owned())
    });
}

#[test]
fn rejoining_node_takes_over_although_the_replacement_of_its_store_never_arrives() {
    assert_needs(&[SafetyRule::KeepUntilReplaced], |standby| {
        for restarts_again in [false, true] {
            let mut w = form(1, Some(Availability))?;
            step(&mut w, Block { node: standby, tcp: true }, 0)?;
            step(&mut w, Stop { node: standby, restarts: true, is_isolated: false }, 1_000)?;
            if restarts_again {
                w.power_off(standby);
            }
            check_takeover(&mut w, standby).map_err(|violation| violation.to_string())?;
            heal(&mut w)?;
        }
        Ok(())
    });
}

/// The heartbeat thread yields while the write of the node's own timeline is pending, and the Raft
/// thread sees the write first.
#[test]
fn node_that_has_yielded_does_not_activate_its_pending_timeline() {
    assert_needs(&[SafetyRule::YieldIsFinal], |slow| {
        let mut w = form(1, Some(Availability))?;
        step(&mut w, StallDisk { node: slow, duration: 700 * MS }, 0)?;
        step(&mut w, Isolate { node: slow, one_way: false }, 500)?;
        step(&mut w, StallRaftThread { node: slow, duration: 400 * MS }, 0)?;
        step(&mut w, Heal, 1_000)?;
        let is_unchanged =
            w.machines[&(3 - slow)].hooks.runs.len() <= 1 && w.group_owner(GROUP) == Some(3 - slow);
        heal(&mut w)?;
        is_unchanged.then_some(()).ok_or("both nodes have yielded".to_owned())
    });
}

#[test]
fn damaged_stores_never_found_an_empty_cluster_and_recover_from_the_last_good_state() {
    assert_needs(&[SafetyRule::NoEmptyFounding, SafetyRule::LastGoodState], |intact_count| {
        let mut w = form(1, None)?;
        step(&mut w, PowerOffAll, 0)?;
        (intact_count..=3).try_for_each(|node| step(&mut w, Damage { node }, 0))?;
        [2, 3].into_iter().try_for_each(|node| step(&mut w, Start { node }, 2_000))?;
        w.leader().map_or(Ok(()), |node| Err(format!("n{node} leads an empty cluster")))?;
        heal(&mut w).map(drop)
    });
}

#[test]
fn stop_during_a_pending_switch_to_standalone_mode_is_not_clean() {
    assert_needs(&[SafetyRule::NoCleanStopWhileStarting], |slow| {
        let mut w = form(1, Some(Safety))?;
        step(&mut w, Stop { node: 3 - slow, restarts: false, is_isolated: false }, 0)
            .and_then(|()| heal(&mut w))?;
        let stopping = &w.node_process(3 - slow).ok_or("not running")?.lease_core;
        stopping.lock().set_stepping_down(true);
        w.run_for(1_500 * MS)?;
        step(&mut w, StallDisk { node: slow, duration: 20_000 * MS }, 0)?;
        step(&mut w, Stop { node: 3 - slow, restarts: true, is_isolated: false }, 500)?;
        // The hanging write reaches the disk after all.
        let writes = w.node_process(slow).ok_or("not running")?.pending_writes.clone();
        let mut disk = w.machine(slow).disk.clone();
        writes.iter().for_each(|(write, _)| crate::store::Store::write(&mut disk, write).unwrap());
        step(&mut w, Stop { node: slow, restarts: false, is_isolated: true }, 0)?;
        (w.machine(slow).disk, w.machine(slow).disk_stalled_until) = (disk, 0);
        step(&mut w, Start { node: slow }, 2_000)?;
        heal(&mut w).map(drop)
    });
}

#[test]
fn node_that_hears_a_deaf_owner_does_not_serve_beside_it() {
    assert_needs(&[SafetyRule::DeferToDeafPeer], |deaf| {
        let mut w = form(1, Some(Availability))?;
        w.power_off(deaf);
        w.run_for(500 * MS)?;
        step(&mut w, Isolate { node: deaf, one_way: true }, 0)?;
        step(&mut w, Start { node: deaf }, BOOT_GAP_MS)?;
        step(&mut w, Stop { node: 3 - deaf, restarts: true, is_isolated: false }, 2_000)?;
        w.group_owner(GROUP).ok_or("no node serves")?;
        heal(&mut w).map(drop)
    });
}

#[test]
fn forcing_a_witness_that_is_cut_off_loses_no_change_of_the_majority() {
    assert_needs(&[SafetyRule::OfferState], |seed| {
        let mut w = form(seed, None)?;
        step(&mut w, Isolate { node: 3, one_way: false }, 1_000)?;
        let leader = w.leader().ok_or("no leader")?;
        change(&mut w, leader, "ann")?;
        force(&mut w, 3)?.then_some(()).ok_or("the witness cannot be forced")?;
        w.run_for(500 * MS)?;
        heal(&mut w).map(drop)
    });
}

/// A node that has not heard an absent member must not take it for the oldest release.
#[test]
fn absent_member_blocks_no_command_after_a_cold_start() {
    let mut w = form(1, None).unwrap();
    step(&mut w, PowerOffAll, 0).unwrap();
    [2, 3].into_iter().for_each(|node| step(&mut w, Start { node }, 1_000).unwrap());
    let (leader, serial) = (w.leader().unwrap(), "A1".to_owned());
    let revoke = Change::AdminCertificateRevoke { serial, issuer: String::new(), name: String::new() };
    w.submit_marked_change(leader, |_, _| Some(revoke)).unwrap();
    w.run_for(100 * MS).unwrap();
    assert!(w.node_process(leader).unwrap().raft_core.applied_state().is_revoked("A1", ""));
}

#[test]
fn random_runs_violate_no_invariant() {
    let seeds =
        std::env::var("SEEDS").ok().and_then(|seeds| seeds.parse::<u64>().ok()).map_or(50, |all| all / 10);
    for seed in (1..=seeds).map(|seed| FIRST_HISTORY_SEED + seed) {
        assert_eq!(faults::run_seed(seed, false).1, Ok(()), "run `make sim SEEDS=1 SEED={seed}`");
    }
}
