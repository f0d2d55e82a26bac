//! Fixed scenarios for the safety rules whose faults the random plans hardly ever produce.

use komainu_proto::domain::{GroupId, Role};
use komainu_state::rules::SafetyRule;
use komainu_state::timing::Timing;

use super::faults::{form_cluster, form_cluster_with_timing};
use super::readiness::BackendPaths;
use super::time::MS;
use super::timing_change::SLOW_TIMING;
use super::world::World;

/// Runs with a seed, and returns the violated invariant as its error.
pub(super) type Scenario = fn(u64) -> Result<(), String>;

/// Returns the scenario that needs `rule`, unless random plans cover the rule.
pub(super) fn scenario_for(rule: SafetyRule) -> Option<Scenario> {
    match rule {
        SafetyRule::GrantWithinLease => Some(partition_leader_together_with_an_owner),
        SafetyRule::StartWait => Some(restart_the_witness_during_a_partition),
        SafetyRule::RetireFirst => Some(retire_a_leader_between_partitioned_owners),
        SafetyRule::ReleaseFirst => Some(move_a_group_from_a_deaf_owner),
        SafetyRule::OneProcess => Some(report_an_exit_after_the_restart),
        SafetyRule::NothingGranted => Some(kill_leader_with_owner_cut_off),
        SafetyRule::ReadyOwner => Some(cut_balancers_off_from_the_backends),
        SafetyRule::VoterTiming => Some(isolate_leader_that_is_slower_than_its_voters),
        SafetyRule::FreshGrant => Some(halt_an_owner_during_an_election),
        _ => super::history::scenario_for(rule).or_else(|| super::second_faults::scenario_for(rule)),
    }
}

fn cut_links(w: &mut World, a: &[u64], b: &[u64]) {
    w.cut_links.extend(a.iter().flat_map(|&a| b.iter().flat_map(move |&b| [(a, b), (b, a)])));
}

/// A partition separates the leader and a group's owner from the majority. The owner still receives
/// the leader's heartbeats.
fn partition_leader_together_with_an_owner(seed: u64) -> Result<(), String> {
    let roles = [Role::Balancer, Role::Balancer, Role::Balancer, Role::Witness, Role::Witness];
    let mut w = form_cluster(seed, &roles, 3)?;
    let leader = w.leader().ok_or("no leader")?;
    let owner = (1..=3).find(|n| *n != leader && w.group_owner(GroupId(*n as u32)).is_some()).unwrap_or(1);
    let rest: Vec<u64> = (1..=5).filter(|n| ![leader, owner].contains(n)).collect();
    cut_links(&mut w, &[leader, owner], &rest);
    w.run_for(400 * MS)
}

/// The link between the leader and the other balancer is cut. The witness can still reach both.
/// The witness then restarts.
fn restart_the_witness_during_a_partition(seed: u64) -> Result<(), String> {
    let mut w = form_cluster(seed, &[Role::Balancer, Role::Balancer, Role::Witness], 1)?;
    cut_links(&mut w, &[1], &[2]);
    w.run_for((150 + seed * 7) * MS)?;
    // Cut this link too. Otherwise the leader's next heartbeat would again keep the witness
    // from voting.
    cut_links(&mut w, &[1], &[3]);
    w.kill_node(3);
    w.start_node(3)?;
    w.run_for(300 * MS)
}

/// Each of three nodes owns a group. The leader steps down while the other two nodes cannot
/// reach each other.
fn retire_a_leader_between_partitioned_owners(seed: u64) -> Result<(), String> {
    let mut w = form_cluster(seed, &[Role::Balancer; 3], 3)?;
    let leader = w.leader().ok_or("no leader")?;
    let others: Vec<u64> = (1..=3).filter(|n| *n != leader).collect();
    cut_links(&mut w, &others[..1], &others[1..]);
    w.run_for(100 * MS)?;
    if let Some(p) = w.node_process(leader) {
        p.lease_core.lock().update_local_status(|status| status.stepping_down = true);
    }
    w.run_for(4_000 * MS)
}

/// A group is moved away from an owner that no longer receives the leader's messages.
fn move_a_group_from_a_deaf_owner(seed: u64) -> Result<(), String> {
    let mut w = form_cluster(seed, &[Role::Balancer, Role::Balancer, Role::Witness], 1)?;
    let leader = w.leader().ok_or("no leader")?;
    let other = (1..=2).find(|n| *n != leader).ok_or("no other balancer")?;
    w.switchover(leader, "g0", Some(other))?;
    w.run_for((100 + seed) * MS)?;
    if w.leader() != Some(leader) || w.group_owner(GroupId(1)) != Some(other) {
        return Err(format!("n{leader} is no longer the leader, or n{other} does not own the group"));
    }
    w.cut_links.insert((leader, other));
    w.switchover(leader, "g0", Some(leader))?;
    w.run_for(300 * MS)
}

/// A daemon exits and restarts, and its monitor process reports the exit late. By then, the
/// restarted daemon owns the group again.
fn report_an_exit_after_the_restart(seed: u64) -> Result<(), String> {
    let mut w = form_cluster(seed, &[Role::Balancer, Role::Balancer, Role::Witness], 1)?;
    let owner = w.group_owner(GroupId(1)).ok_or("no owner")?;
    w.kill_with_death_notice(owner, 1_000 * MS);
    w.run_for(20 * MS)?;
    w.start_node(owner)?;
    // Drop all traffic to the restarted daemon at about the time of the late exit report.
    // The daemon then keeps answering ARP/ND until its lease expires.
    w.run_for((940 + seed % 40) * MS)?;
    w.cut_links.extend((1..=3).filter(|n| *n != owner).map(|n| (n, owner)));
    w.run_for(300 * MS)
}

/// Kills the leader while the next leader cannot reach the owner of a VIP group. That owner holds a
/// lease from the killed leader. Fails if an invariant is violated.
pub(super) fn kill_leader_with_owner_cut_off(seed: u64) -> Result<(), String> {
    let roles = [Role::Balancer, Role::Balancer, Role::Witness, Role::Balancer, Role::Witness];
    let mut w = form_cluster(seed, &roles, 3)?;
    let Some(leader) = w.leader().filter(|l| [1, 2, 4].contains(l)) else { return Ok(()) };
    let others: Vec<u64> = [1, 2, 4].into_iter().filter(|n| *n != leader).collect();
    for (group, to) in ["g0", "g1", "g2"].into_iter().zip([leader, others[0], others[1]]) {
        w.switchover(leader, group, Some(to))?;
    }
    w.run_for(1_500 * MS)?;
    w.cut_links.extend([(others[0], others[1]), (others[1], others[0])]);
    w.run_for(70 * MS)?;
    w.kill_with_death_notice(leader, MS / 5);
    w.run_for(1_000 * MS)
}

/// The seed selects the balancers that lose their path to the backends.
fn cut_balancers_off_from_the_backends(seed: u64) -> Result<(), String> {
    let mut w = form_cluster(seed, &[Role::Balancer, Role::Balancer, Role::Witness], 1)?;
    BackendPaths::new(&mut w).check_random_backend_path_fault(&mut w)?.map_or(Ok(()), Err)
}

/// The voters restart with a shorter election timeout than the leader's lease, and then lose the leader.
fn isolate_leader_that_is_slower_than_its_voters(seed: u64) -> Result<(), String> {
    let mut w =
        form_cluster_with_timing(seed, &[Role::Balancer, Role::Balancer, Role::Witness], 1, SLOW_TIMING)?;
    w.run_for(8_000 * MS)?;
    let leader = w.leader().ok_or("no leader")?;
    let voters: Vec<u64> = (1..=3).filter(|n| *n != leader).collect();
    for voter in &voters {
        w.restart_with_timing(*voter, Timing::default(), Some(0))?;
    }
    w.run_for(5_000 * MS)?;
    cut_links(&mut w, &[leader], &voters);
    w.run_for(500 * MS)
}

/// The leader fails, and an owner is halted just before the next leader's first heartbeats arrive.
/// The seed selects the moment.
fn halt_an_owner_during_an_election(seed: u64) -> Result<(), String> {
    let roles = [Role::Balancer, Role::Balancer, Role::Balancer, Role::Witness, Role::Witness];
    for card_queue in [8, 16, 32] {
        let mut w = form_cluster(seed, &roles, 3)?;
        let leader = w.leader().ok_or("no leader")?;
        let mut owners = (1..=3).filter_map(|group| w.group_owner(GroupId(group)));
        let owner = owners.find(|owner| *owner != leader).ok_or("only the leader owns groups")?;
        w.power_off(leader);
        w.run_for((80 + seed % 10 * 10) * MS)?;
        w.suspend_machine(owner, 600 * MS, card_queue);
        w.run_for(900 * MS)?;
    }
    Ok(())
}

#[test]
fn halted_owner_ignores_the_grant_that_waited_in_its_queue() {
    let run = || (1..=10).try_for_each(halt_an_owner_during_an_election);
    assert_eq!(run(), Ok(()));
    assert!(SafetyRule::FreshGrant.run_while_disabled(run).is_err());
}
