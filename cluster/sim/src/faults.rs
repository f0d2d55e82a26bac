//! Executes a simulation run: injects the faults of a fault plan, then checks that the cluster
//! recovers.

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use komainu_proto::domain::{GroupId, Role};
use komainu_protocol::consensus::Request;
use komainu_protocol::pair::TwoNodePartitionPolicy;
use komainu_state::timing::Timing;

use super::conditions::NetworkAndDiskConditions;
use super::history::{self, FIRST_HISTORY_SEED};
use super::machine::Machine;
use super::plan::{Action, FaultPlan};
use super::random::Random;
use super::readiness::BackendPaths;
use super::time::{MS, SimTime};
use super::world::World;

/// How long the cluster may take to recover after the last fault.
const MAX_RECOVERY_TIME: SimTime = 6_000 * MS;
/// How long a two-node cluster may take to recover. It needs longer than other clusters, because a
/// starting node waits for its peer. A node must also rejoin after losing its store or stepping
/// down.
const MAX_PAIR_RECOVERY_TIME: SimTime = 12_000 * MS;
/// How long flow synchronisation may take after the cluster has recovered. Peers exchange reports
/// every second and time out after 3.5 s.
const MAX_FLOW_SYNC_TIME: SimTime = 6_000 * MS;
/// Only one simulation run in this many encodes its heartbeats to bytes. The other runs pass them
/// as structs, and a test verifies that the result is the same.
const ENCODE_HEARTBEATS_EVERY_N_RUNS: u64 = 8;
/// One in this many simulation runs ends with a readiness fault. The cluster can detect such a
/// fault only by comparing the balancers' readiness.
const READINESS_FAULT_EVERY_N_RUNS: u64 = 256;
/// Maximum number of machines in a run, including the ones that join.
const MAX_MACHINES: u64 = 7;

/// The kinds of violation, from most to least severe.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ViolationKind {
    /// A safety invariant was violated, for example by two owners.
    Safety,
    /// A node panicked.
    Crash,
    /// The cluster did not recover in time.
    Liveness,
    /// A group stayed with an owner that could not serve it, or moved too often.
    Readiness,
}

/// The reason why a simulation run failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// The kind of violation.
    pub kind: ViolationKind,
    /// A description of the violation.
    pub text: String,
}

impl From<String> for Violation {
    /// The invariant checks return plain strings, which are all safety violations.
    fn from(text: String) -> Violation {
        Violation { kind: ViolationKind::Safety, text }
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = match self.kind {
            ViolationKind::Safety => "safety",
            ViolationKind::Crash => "crash",
            ViolationKind::Liveness => "liveness",
            ViolationKind::Readiness => "readiness",
        };
        write!(f, "{kind}: {}", self.text)
    }
}

pub(super) fn liveness_violation(text: impl Into<String>) -> Violation {
    Violation { kind: ViolationKind::Liveness, text: text.into() }
}

/// Runs a fault plan. With `verbose`, the returned `World` contains a transcript.
///
/// # Panics
/// If a node panics.
pub fn run_fault_plan(plan: &FaultPlan, verbose: bool) -> (World, Result<(), Violation>) {
    let mut w = build_world(plan, verbose);
    let result = run_fault_plan_in_world(&mut w, plan);
    (w, result)
}

/// Builds the simulated cluster in which a fault plan starts.
pub(super) fn build_world(plan: &FaultPlan, verbose: bool) -> World {
    let mut w = World::new(plan.world_seed, &plan.roles, plan.timing_profile.timing());
    w.verbose = verbose;
    w.first_group_is_active_active = plan.all_active;
    // A short delay lets both kinds of absence occur within a run: those that it outlasts, and longer ones.
    w.failover_delay_ms = (plan.seed % 5 == 2).then_some(600);
    w.encode_heartbeats = verbose || plan.seed.is_multiple_of(ENCODE_HEARTBEATS_EVERY_N_RUNS);
    // A short timeout lets the votes move within a run. Its own generator keeps the other faults as they are.
    let absence_timeout = Duration::from_millis(Random(plan.seed ^ 0xab5e_4ce0).between(300, 4_000));
    w.machines.values_mut().for_each(|machine| machine.absence_timeout = absence_timeout);
    if let Some(policy) = plan.pair_policy {
        w.configure_pair(policy);
    }
    if plan.has_flows {
        w.start_client_flows(plan.seed);
    }
    w
}

/// Runs the fault plan of one seed. With `verbose`, the returned `World` contains a transcript.
///
/// # Errors
/// The violation that was found.
pub fn run_seed(seed: u64, verbose: bool) -> (World, Result<(), Violation>) {
    run_fault_plan(&FaultPlan::generate(seed), verbose)
}

/// Runs a fault plan in an existing simulated cluster. See [`run_fault_plan`].
pub(super) fn run_fault_plan_in_world(w: &mut World, plan: &FaultPlan) -> Result<(), Violation> {
    let ids: Vec<u64> = w.machines.keys().copied().collect();
    for (&id, &ppm) in ids.iter().zip(&plan.drift_ppm) {
        w.machine(id).clock_drift_ppm = ppm;
    }
    // Start the nodes within about a second and without faults. Other tests cover cluster
    // formation.
    for &id in &ids {
        w.start_node(id)?;
        let duration = w.random.below(300 * MS);
        w.run_for(duration)?;
    }
    let formed = w.run_until(w.now + MAX_RECOVERY_TIME, |w| {
        w.leader()
            .and_then(|l| w.node_process(l))
            .is_some_and(|p| p.raft_core.voters().count() == w.machines.len())
    })?;
    if !formed {
        return Err(liveness_violation("the cluster did not form"));
    }
    let leader = w.leader().unwrap_or(1);
    w.submit_config_change(leader, plan.group_count)?;
    if !w.run_until(w.now + MAX_RECOVERY_TIME, |w| w.invariant_checker.acknowledged_change_count() > 0)? {
        return Err(liveness_violation("the first change was not acknowledged"));
    }
    let is_history_run = plan.seed >= FIRST_HISTORY_SEED;
    if is_history_run {
        w.begin_history_run()?;
    }
    w.network_and_disk_conditions = plan.conditions;
    for step in &plan.steps {
        w.run_for(step.delay)?;
        if is_history_run {
            w.before_history_step();
        }
        perform_fault_plan_action(w, plan, &step.action)?;
    }
    if is_history_run {
        return history::finish(w);
    }
    stop_faults(w)?;
    check_recovery(w, plan)?;
    if plan.seed.is_multiple_of(READINESS_FAULT_EVERY_N_RUNS)
        && let Some(text) = BackendPaths::new(w).check_random_backend_path_fault(w)?
    {
        return Err(Violation { kind: ViolationKind::Readiness, text });
    }
    Ok(())
}

/// Forms a cluster without faults, in which each of `groups` groups has an owner.
///
/// # Errors
/// The cluster did not form.
pub fn form_cluster(seed: u64, roles: &[Role], groups: u32) -> Result<World, String> {
    form_cluster_with_timing(seed, roles, groups, Timing::default())
}

/// Like [`form_cluster`], with custom timing.
///
/// # Errors
/// The cluster did not form.
pub fn form_cluster_with_timing(
    seed: u64,
    roles: &[Role],
    groups: u32,
    timing: Timing,
) -> Result<World, String> {
    let mut w = World::new(seed, roles, timing);
    w.verbose = true;
    (1..=roles.len() as u64).try_for_each(|id| w.start_node(id))?;
    let whole = |w: &World| {
        w.leader()
            .and_then(|l| w.node_process(l))
            .is_some_and(|p| p.raft_core.voters().count() == w.machines.len())
    };
    let elections = timing.max_election_timeout.as_nanos() as SimTime * 4 * roles.len() as SimTime;
    if !w.run_until(MAX_RECOVERY_TIME.max(elections), whole)? {
        return Err(format!("the cluster did not form:\n{}", w.transcript.join("\n")));
    }
    let leader = w.leader().unwrap_or(1);
    w.submit_config_change(leader, groups)?;
    w.run_for((500 * MS).max(timing.lease_duration.as_nanos() as SimTime))?;
    if (1..=groups).any(|g| w.group_owner(GroupId(g)).is_none()) {
        return Err(format!("groups without an owner:\n{}", w.transcript.join("\n")));
    }
    Ok(w)
}

fn perform_fault_plan_action(w: &mut World, plan: &FaultPlan, action: &Action) -> Result<(), String> {
    let ids: Vec<u64> = w.machines.keys().copied().collect();
    match action {
        Action::Kill { node, restart_after, .. } | Action::PowerOff { node, restart_after }
            if w.node_process(*node).is_some() =>
        {
            match action {
                Action::Kill { notice_after: Some(after), .. } => w.kill_with_death_notice(*node, *after),
                Action::Kill { .. } => w.kill_node(*node),
                _ => {
                    w.log(*node, || "loses power".to_owned());
                    w.power_off(*node);
                }
            }
            if let Some(after) = restart_after {
                // The node may have promised not to vote for a while. After a quick restart, it
                // must remember that promise or wait for the promise to expire.
                w.run_for(*after)?;
                w.start_node(*node)?;
            }
        }
        Action::KillLeader { notice_after, restart_after } => {
            let Some(leader) = w.leader() else { return Ok(()) };
            w.kill_with_death_notice(leader, *notice_after);
            if let Some(after) = restart_after {
                w.run_for(*after)?;
                w.start_node(leader)?;
            }
        }
        Action::Kill { node, .. } | Action::PowerOff { node, .. } => w.start_node(*node)?,
        Action::Freeze { node, duration } if w.node_process(*node).is_some() => {
            w.freeze_process(*node, *duration)
        }
        Action::Suspend { node, duration, card_queue } if w.node_process(*node).is_some() => {
            w.suspend_machine(*node, *duration, *card_queue)
        }
        Action::Cut { .. } | Action::Split { .. } if !w.cut_links.is_empty() && w.random.below(2) == 0 => {
            w.log(0, || "all links are restored".to_owned());
            w.cut_links.clear();
        }
        Action::Cut { from, to, one_way } => {
            let how = if *one_way { "does not reach" } else { "is cut from" };
            w.log(*from, || format!("{how} n{to}"));
            w.cut_links.insert((*from, *to));
            if !one_way {
                w.cut_links.insert((*to, *from));
            }
        }
        Action::DropIncoming { node } => {
            w.log(*node, || "receives nothing".to_owned());
            w.cut_links.extend(ids.iter().filter(|id| *id != node).map(|id| (*id, *node)));
        }
        Action::Split { half } => {
            w.log(0, || format!("{half:?} are cut from the rest"));
            for (&a, &b) in half.iter().flat_map(|a| ids.iter().map(move |b| (a, b))) {
                if !half.contains(&b) {
                    w.cut_links.extend([(a, b), (b, a)]);
                }
            }
        }
        Action::ToggleEligibility { node } => {
            let was_eligible = w.machine(*node).is_eligible_to_own;
            w.set_node_ownership_eligibility(*node, !was_eligible)?;
        }
        Action::Switchover { to } => {
            if let Some(leader) = w.leader() {
                w.log(leader, || format!("is asked to move g0 to {to:?}"));
                w.switchover(leader, "g0", *to)?;
            }
        }
        Action::StepDown { node, within } if w.node_process(*node).is_some() => {
            w.log(*node, || "is stopped".to_owned());
            if let Some(p) = w.node_process(*node) {
                p.lease_core.lock().update_local_status(|status| status.stepping_down = true);
            }
            let until = w.now + within;
            w.run_until(until, |w| w.node_process(*node).is_none_or(|p| p.raft_core.has_stepped_down()))?;
            w.kill_node(*node);
            w.start_node(*node)?;
        }
        // Lose a disk only while all nodes are healthy voters: losing two of three disks destroys
        // the cluster.
        Action::LoseDisk { node } if can_lose_a_disk(w) => {
            w.log(*node, || "loses its disk".to_owned());
            w.power_off(*node);
            w.machine(*node).disk.simulate_disk_loss();
            w.start_node(*node)?;
        }
        Action::CorruptStore { node } if can_lose_a_disk(w) => {
            w.log(*node, || "finds its store damaged and sets it aside".to_owned());
            w.kill_node(*node);
            w.machine(*node).disk.simulate_disk_loss();
            w.start_node(*node)?;
        }
        Action::SlowDisk { node, fsync, duration } => {
            w.log(*node, || format!("writes in {} ms for {} ms", fsync / MS, duration / MS));
            w.slow_down_disk(*node, *fsync, *duration);
        }
        Action::Drift { node, ppm } => {
            w.log(*node, || format!("has a clock that is off by {ppm} ppm from now on"));
            let t = w.now;
            w.machine(*node).set_clock_drift(t, *ppm);
            w.wake_node(*node);
        }
        Action::WallClock { node, ms } => {
            w.log(*node, || format!("has its wall clock set by {ms} ms"));
            w.machine(*node).wall_clock_offset_ms += ms;
        }
        Action::ChangeTiming { node, timing, notice_after } => {
            w.restart_with_timing(*node, *timing, *notice_after)?
        }
        Action::RunEarlierRelease { node } => w.restart_with_release(*node, true)?,
        Action::Join => {
            let id = ids.len() as u64 + 1;
            let Some(leader) = w.leader().filter(|_| id <= MAX_MACHINES) else { return Ok(()) };
            let all: Vec<u64> = (1..=id).collect();
            let machine = Machine::new(id, Role::Balancer, &all, plan.timing_profile.timing());
            let node = machine.identity.clone();
            w.machines.insert(id, machine);
            w.log(leader, || format!("is asked to admit n{id}"));
            w.start_node(id)?;
            w.submit_request(leader, Request::Join { node, requested_by: "operator".to_owned() })?;
        }
        // Never remove a node from a pair: the single remaining node could not survive the loss of
        // its disk.
        Action::Leave { node }
            if plan.roles.len() >= 3 && w.removed_nodes.is_empty() && can_lose_a_disk(w) =>
        {
            let Some(leader) = w.leader() else { return Ok(()) };
            w.removed_nodes.insert(*node);
            w.log(leader, || format!("is asked to remove n{node}"));
            let node = komainu_proto::domain::NodeId(*node);
            w.submit_request(leader, Request::Leave { node, requested_by: "operator".to_owned() })?;
        }
        Action::CutServiceNetwork { .. } | Action::SplitPair
            if !w.service_network.cut_links.is_empty() && w.random.below(2) == 0 =>
        {
            w.log(0, || "all links are restored".to_owned());
            w.restore_links();
        }
        Action::CutServiceNetwork { from, one_way } => {
            let to = 3 - from;
            let how = if *one_way { "does not reach" } else { "is cut from" };
            w.log(*from, || format!("{how} n{to} on the service network"));
            w.service_network.cut_links.insert((*from, to));
            if !one_way {
                w.service_network.cut_links.insert((to, *from));
            }
        }
        Action::SplitPair => {
            w.log(0, || "the pair is partitioned on both networks".to_owned());
            w.split_pair();
        }
        Action::ToggleGateway { node } => {
            let gone = w.service_network.nodes_without_gateway.insert(*node)
                || !w.service_network.nodes_without_gateway.remove(node);
            w.log(*node, || format!("{} its gateway", if gone { "loses" } else { "finds" }));
        }
        Action::LoseDisk { node }
            if plan.pair_policy == Some(TwoNodePartitionPolicy::Availability)
                && super::pairs::pair_can_lose_a_disk(w) =>
        {
            w.log(*node, || "loses its disk".to_owned());
            w.power_off(*node);
            w.machine(*node).disk.simulate_disk_loss();
            w.start_node(*node)?;
        }
        Action::History(action) => history::perform(w, action)?,
        Action::Change { node, leader } => {
            let asked = w.leader().filter(|_| *leader).unwrap_or(*node);
            w.submit_config_change(asked, plan.group_count)?;
        }
        _ => {}
    }
    Ok(())
}

/// Returns whether the cluster can survive the loss of one more disk: all nodes run and know each
/// other as voters.
///
/// The voters must also be recorded on disk. A node that knows them only in memory and restarts
/// would request the vote of the previously lost store, and if two of three nodes do so, no
/// majority can form.
fn can_lose_a_disk(w: &World) -> bool {
    let running: Vec<_> = w.machines.values().filter_map(|m| m.process.as_ref()).collect();
    let own: BTreeSet<_> = running.iter().map(|p| p.raft_core.raft_id()).collect();
    w.machines.len() >= 3
        && running.len() == w.machines.len()
        && running.iter().all(|p| p.raft_core.voters().collect::<BTreeSet<_>>() == own)
        && w.machines.values().all(|m| m.voters_on_disk(w.now) == own)
}

pub(super) fn stop_faults(w: &mut World) -> Result<(), String> {
    w.log(0, || "all faults stop".to_owned());
    w.stop_client_flows();
    w.network_and_disk_conditions = NetworkAndDiskConditions::HEALTHY;
    w.restore_links();
    let ids: Vec<u64> = w.machines.keys().copied().collect();
    for id in ids {
        (w.machine(id).fsync_duration_override, w.machine(id).disk_stalled_until) = (None, 0);
        if !w.machine(id).is_eligible_to_own {
            w.set_node_ownership_eligibility(id, true)?;
        }
        if w.machine(id).runs_earlier_release {
            w.restart_with_release(id, false)?;
        }
        if w.node_process(id).is_none() {
            w.start_node(id)?;
        }
        w.resume_node(id)?;
    }
    Ok(())
}

fn check_recovery(w: &mut World, plan: &FaultPlan) -> Result<(), Violation> {
    let until = w.disks_idle_at()
        + if plan.pair_policy.is_some() { MAX_PAIR_RECOVERY_TIME } else { MAX_RECOVERY_TIME };
    let groups: Vec<GroupId> = (1..=plan.group_count).map(GroupId).collect();
    let whole = |w: &World| {
        let Some(state) = w.leader().and_then(|l| w.node_process(l)).map(|p| p.raft_core.applied_state())
        else {
            return false;
        };
        // A node whose clock was paused may still consider its expired lease valid. Do not count
        // such a node as an owner.
        groups.iter().all(|g| w.group_owner(*g).is_some_and(|n| !w.machines[&n].has_undetected_pause(w.now)))
            && (plan.pair_policy.is_none() || super::pairs::is_pair_healthy(w))
            && state.held.is_empty()
            && state.members.iter().all(|m| {
                w.node_process(m.node.id.0).is_some_and(|p| p.raft_core.raft_id().0 == m.raft_id && p.raft_core.applied_state().index == state.index)
            })
            // Every original node that was not removed must be a voter.
            && w.machines.keys().all(|id| {
                w.removed_nodes.contains(id) || state.members.iter().any(|m| m.node.id.0 == *id && m.voter) || *id > plan.roles.len() as u64
            })
    };
    if !w.run_until(until, whole)? {
        let ids: Vec<u64> = w.machines.keys().copied().collect();
        let owners: Vec<_> = groups.iter().map(|g| w.group_owner(*g)).collect();
        let indexes: Vec<_> = ids
            .iter()
            .map(|id| w.node_process(*id).map(|p| (p.raft_core.applied_state().index, p.raft_core.term())))
            .collect();
        for id in ids {
            let progress = w.node_process(id).map(|p| p.raft_core.describe_replication_progress());
            w.log(id, || format!("{progress:?}"));
        }
        return Err(liveness_violation(format!(
            "the cluster did not recover in time: leader {:?}, owners {owners:?}, index and term {indexes:?}",
            w.leader()
        )));
    }
    // The cluster must also stay healthy.
    let before: Vec<_> = groups.iter().map(|g| w.group_owner(*g)).collect();
    w.run_for(300 * MS)?;
    // An earlier switchover may still be in progress while the leader waits for a slow write.
    if !w.run_until(w.disks_idle_at() + 500 * MS, |w| groups.iter().all(|g| w.group_owner(*g).is_some()))? {
        let owners: Vec<_> = groups.iter().map(|g| w.group_owner(*g)).collect();
        return Err(liveness_violation(format!(
            "a group lost its owner after recovery: owners are {owners:?} and were {before:?}"
        )));
    }
    if let Some(p) = w.leader().and_then(|l| w.node_process(l)) {
        let state = p.raft_core.applied_state().clone();
        w.invariant_checker.check_no_change_lost(&state)?;
    }
    if !w.run_until(w.disks_idle_at() + MAX_FLOW_SYNC_TIME, World::flow_tables_match)? {
        return Err(liveness_violation(format!(
            "the standbys do not have the owners' flows: {}",
            w.describe_flows()
        )));
    }
    if !w.run_until(w.disks_idle_at() + MAX_FLOW_SYNC_TIME, World::all_balancers_forward)? {
        return Err(liveness_violation("not every balancer forwards for the all_active group"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use komainu_state::rules::SafetyRule;

    use super::super::cli::for_each_seed;
    use super::super::event::MAX_BACKLOG_DATAGRAMS;
    use super::*;
    use crate::rare_faults::scenario_for;

    /// Number of seeds that `cargo test` runs. `make test` runs more.
    const SEED_COUNT: u64 = 200;

    /// Checks that the simulator can find bugs: disabling any of these rules is detected within a
    /// few seeds. The tests below cover other rules with targeted scenarios, and
    /// `make sim MUTATE=1` checks all rules.
    #[test]
    fn random_runs_detect_disabled_core_rules() {
        for rule in [
            SafetyRule::QuorumLease,
            SafetyRule::Promise,
            SafetyRule::InstalledFirst,
            SafetyRule::PersistFirst,
            SafetyRule::OneStepALease,
        ] {
            assert!(
                violation_is_detected(rule, 1..=1_000, |seed| run_seed(seed, false)
                    .1
                    .map_err(|v| v.to_string())),
                "{rule:?}"
            );
        }
    }

    /// Runs the seeds with the safety rule disabled, and returns whether any run fails. The first
    /// ten seeds also run with the rule enabled. The function panics if one of those ten runs
    /// fails.
    fn violation_is_detected(
        rule: SafetyRule,
        mut seeds: std::ops::RangeInclusive<u64>,
        run: impl Fn(u64) -> Result<(), String> + std::panic::RefUnwindSafe,
    ) -> bool {
        for seed in seeds.clone().take(10) {
            run(seed).unwrap_or_else(|what| panic!("{rule:?} enabled, seed {seed}: {what}"));
        }
        let found = seeds.find_map(|seed| {
            let result = std::panic::catch_unwind(|| rule.run_while_disabled(|| run(seed)));
            Some((seed, result.unwrap_or_else(|_| Err("a node panicked".to_owned())).err()?))
        });
        println!("{rule:?}: {found:?}");
        found.is_some()
    }

    /// An owner is paused together with its clock until another node has taken over its group.
    #[test]
    fn disabling_paused_clock_rule_is_detected() {
        for card_queue in [MAX_BACKLOG_DATAGRAMS, 0] {
            let run = |seed| {
                let mut w = form_cluster(seed, &[Role::Balancer, Role::Balancer, Role::Witness], 1)?;
                w.run_for(seed * MS)?;
                let owner = w.group_owner(GroupId(1)).ok_or("no owner")?;
                w.suspend_machine(owner, 5_000 * MS, card_queue);
                w.run_for(5_300 * MS)
            };
            assert!(violation_is_detected(SafetyRule::PausedClock, 1..=20, run), "{card_queue}");
        }
    }

    #[test]
    fn fixed_scenarios_detect_disabled_lease_rules() {
        for rule in [
            SafetyRule::StartWait,
            SafetyRule::GrantWithinLease,
            SafetyRule::RetireFirst,
            SafetyRule::ReleaseFirst,
            SafetyRule::OneProcess,
        ] {
            assert!(violation_is_detected(rule, 1..=100, scenario_for(rule).unwrap()), "{rule:?}");
        }
    }

    #[test]
    fn any_number_of_nodes_form_one_cluster() {
        for nodes in 1..=7 {
            for seed in 0..20 {
                let mut w = World::new(seed, &vec![Role::Balancer; nodes], Timing::default());
                w.network_and_disk_conditions.delay = (1 + seed) * MS;
                (1..=nodes as u64).for_each(|id| w.start_node(id).unwrap());
                w.run_for(5_000 * MS).unwrap();
                let voters = |id| w.node_process(id).unwrap().raft_core.voters().collect::<Vec<_>>();
                assert_eq!(voters(1).len(), nodes, "{nodes} nodes, seed {seed}");
                assert!((1..=nodes as u64).all(|id| voters(id) == voters(1)), "{nodes} nodes, seed {seed}");
            }
        }
    }

    #[test]
    fn three_nodes_form_a_cluster() {
        let mut w = World::new(1, &[Role::Balancer, Role::Balancer, Role::Witness], Timing::default());
        w.verbose = true;
        (1..=3).for_each(|id| w.start_node(id).unwrap());
        w.run_for(1_000 * MS).unwrap();
        println!("{}", w.transcript.join("\n"));
        for id in 1..=3 {
            let p = w.node_process(id).unwrap();
            println!(
                "{id}: empty {} {:?}",
                p.raft_core.is_store_empty(),
                p.lease_core.lock().peers().collect::<Vec<_>>()
            );
        }
        assert_eq!(w.node_process(1).unwrap().raft_core.voters().count(), 3);
    }

    /// Seeds that once found a bug in the cluster:
    /// - 336: a leader never removed the membership entry of its own lost store.
    /// - 612: datagrams from a peer's previous process were acknowledged to its new process.
    /// - 105: a previous owner removed flows that its successor had sent.
    /// - 6172839: changes from a previous owner were deferred until its successor stopped
    ///   forwarding, and then removed flows that the successor had seen.
    /// - 959: a leader that had been halted learned of its successor from a heartbeat that did not
    ///   count yet, and granted itself its groups again.
    /// - 26662: a late heartbeat from a peer's previous process erased the data about the peer's
    ///   clock.
    /// - 32620: a node that had lost one group during a halt kept serving another.
    /// - 1002: a node that was halted during an election used a grant that had waited in its queue.
    /// - 4545: a full sync from before a peer began to forward counted as a copy of its flows.
    /// - 30012711: the full sync of a former owner that had been halted removed newer flows.
    /// - 2199023255779: two timelines each created a group with the same ID.
    ///
    /// Seeds that found a bug in the simulator:
    /// - 6000246: grants from a leader with a halted clock were tolerated only if the newer epoch
    ///   had already been seen.
    /// - 6065530: a second disk was lost while only one node's disk recorded the replacement of the
    ///   first.
    /// - 10317324: the cluster counted as recovered because of a lease that lasted only due to a
    ///   halted clock, and failed the check when that lease expired.
    /// - 5920, 7018, 14190: replies sent after the halt, and clocks that had been halted too, were
    ///   accepted as proof of a pause.
    /// - 381: a leader did not count as being in contact with itself.
    #[rustfmt::skip]
    const REGRESSION_SEEDS: &[u64] = &[
        336, 612, 105, 6_000_246, 6_172_839, 6_065_530, 10_317_324, 959, 5_920, 7_018, 14_190, 26_662,
        32_620, 381, 1_002, 4_545, 30_012_711, 2_199_023_255_779,
    ];

    #[test]
    fn regression_seeds_pass() {
        for &seed in REGRESSION_SEEDS {
            run_seed(seed, false).1.unwrap_or_else(|v| panic!("seed {seed}: {v}"));
        }
    }

    #[test]
    fn random_runs_violate_no_invariant() {
        let number = |name| std::env::var(name).ok().and_then(|s: String| s.parse::<u64>().ok());
        let (first, seeds) = (number("SEED").unwrap_or(1), number("SEEDS").unwrap_or(SEED_COUNT));
        let lines = number("LINES").unwrap_or(60) as usize;
        let failed = Mutex::new(Vec::new());
        let threads = std::thread::available_parallelism().map_or(1, usize::from);
        for_each_seed(first..first + seeds, threads, |seed| {
            let run = |verbose| std::panic::catch_unwind(|| run_seed(seed, verbose));
            let result = run(false)
                .map_or_else(|_| Err("a node panicked".to_owned()), |(_, r)| r.map_err(|v| v.to_string()));
            let Err(what) = result else { return true };
            let transcript = run(true).map_or_else(|_| Vec::new(), |(w, _)| w.transcript);
            let tail = transcript.len().saturating_sub(lines);
            let mut failed = failed.lock().unwrap();
            failed.push(format!("seed {seed}: {what}\n{}", transcript[tail..].join("\n")));
            failed.len() < 3
        });
        let failed = failed.into_inner().unwrap();
        assert!(failed.is_empty(), "{}", failed.join("\n\n"));
    }
}
